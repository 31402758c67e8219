//! Extensions that are no longer polled, because the executor is blocked or the caller is busy.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leasehold::Released;
use leasehold::keyed::KeyedLocks;
use leasehold::stores::memory::{Fault, Verb};

use crate::common::{assert_renewed_for, holder_of, in_time, secs, started, until};
use crate::gated::Gated;

const TTL: Duration = secs(2);

#[tokio::test]
async fn unpolled_extension_does_not_block_renewal() {
    let (store, locks) = Gated::open();
    let guard = locks.mutex("a").ttl(TTL).lock().await.unwrap();
    store.block_renewals().await;
    let extension = started(guard.extend(TTL));
    store.wait_for_renewal().await;
    store.renewals.add_permits(1);
    in_time("renewals", assert_renewed_for(&guard, 2 * TTL)).await;
    // The result is still available.
    assert!(extension.await.unwrap() > Duration::ZERO);
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
}

#[tokio::test]
async fn cancelled_extension_neither_blocks_renewal_nor_extends_the_lease() {
    let (store, locks) = Gated::open();
    let guard = locks.mutex("a").ttl(TTL).lock().await.unwrap();
    store.block_renewals().await;
    let extension = started(guard.extend(60 * TTL));
    store.wait_for_renewal().await;
    drop(extension);
    store.renewals.add_permits(1);
    in_time("renewals", assert_renewed_for(&guard, 2 * TTL)).await;
    assert!(guard.remaining() <= TTL, "the extension was never confirmed: {:?}", guard.remaining());
    assert_eq!(in_time("the unlock", guard.unlock()).await.unwrap(), Released::Released);
}

#[tokio::test]
async fn key_is_released_despite_an_unpolled_extension_and_nothing_is_sent_afterwards() {
    let (store, locks) = Gated::open();
    let keys = Arc::new(KeyedLocks::new(&locks).ttl(TTL));
    keys.acquire("a").await.unwrap();
    store.block_renewals().await;
    // The first extension loses its reply, so it reveals nothing about the lock.
    store.memory.inject(Verb::Renew, [Fault::LoseReply]);
    let (one, two) = (
        started(keys.extend("a", 2 * TTL)),
        // This one waits behind the first.
        started(keys.extend("a", 2 * TTL)),
    );
    store.wait_for_renewal().await;
    let (sender, released) = tokio::sync::oneshot::channel();
    let releasing = keys.clone();
    tokio::spawn(async move { sender.send(releasing.release("a").await) });
    // The release is sent at once; only its caller waits for the extension in flight.
    until("the key is free", || async { holder_of(&store.memory, "a").await.is_none() }).await;
    store.renewals.add_permits(1);
    assert_eq!(in_time("the release", released).await.unwrap().unwrap(), Released::Released);
    assert_eq!(in_time("the first", one).await.unwrap_err().kind(), leasehold::ErrorKind::Unknown);
    assert_eq!(in_time("the second", two).await.unwrap_err().kind(), leasehold::ErrorKind::Lost);
    assert_eq!(store.renewals_started.load(Ordering::SeqCst), 1);
}
