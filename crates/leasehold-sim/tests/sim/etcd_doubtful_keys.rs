//! A claim on etcd finds a key that a late request or another process has written.

use std::time::Duration;

use leasehold::Mode;
use leasehold::clock::sleep;
use leasehold::store::{Acquired, Claim, ClaimId, Held, Name, Renewal};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::machine::elapsed;
use leasehold_sim::process::Process;
use leasehold_sim::random::secs;
use leasehold_sim::stores::etcd::Etcd;

use crate::claims::take;
use crate::etcd::{deliver, granted, name, step, strand};
use crate::setup::{enqueue, holders, on_one};

const TTL: Duration = secs(60);

/// Runs `script` in a process. The second one is another.
pub(crate) fn on_two(script: impl AsyncFnOnce(&Etcd, &Process, &Process) + 'static) {
    on_one(
        || Etcd::with_members(1),
        async |etcd, process| script(&etcd, &process, &*Process::start(process.layout.clone()).await).await,
    );
}

/// A claim on the process's shared lease.
fn claim(name: &str) -> Claim {
    crate::claims::claim(name, TTL).with_renewals(true)
}

#[test]
fn claim_that_another_process_has_released_is_stopped_by_its_tombstone() {
    on_two(async |etcd, process, other| {
        let mine = claim("a");
        other.store.release(&Held::unanswered(&mine)).await.unwrap();
        assert!(process.store.acquire(&mine).await.unwrap_err().needs_new_claim());
        assert_eq!(etcd.keys(&name()), [] as [std::vec::Vec<u8>; 0]);
    });
}

/// The waiter cannot know when that lease ends.
#[test]
fn withdrawal_does_not_grant_a_key_that_another_process_has_moved_to_its_own_lease() {
    on_two(async |etcd, process, other| {
        let holder = take(&*other.store, &claim("a")).await;
        let mine = claim("a").with_queue(true);
        let waiter = Held::queued(&mine, enqueue(&*process.store, &mine).await.session);
        other.store.release(&holder).await.unwrap();
        let mut handle = Held::unanswered(&mine);
        handle.token = other.locks.show("a").await.unwrap().holder.unwrap().token;
        handle.extend = Some(TTL * 2);
        assert!(matches!(other.store.renew(&[handle]).await[..], [Ok(Renewal::Renewed(_))]));
        assert!(process.store.withdraw(&waiter).await.unwrap_err().needs_new_claim());
        process.store.release(&waiter).await.unwrap();
        assert_eq!(etcd.holds(&name()), []);
    });
}

#[test]
fn key_that_a_late_request_creates_on_an_abandoned_lease_is_replaced() {
    on_two(async |etcd, process, _| {
        let (store, mine) = (&*process.store, claim("a"));
        let _shares_the_lease = granted(store, &claim("b")).await;
        sleep(secs(15)).await;
        let late = strand(etcd, store.acquire(&mine)).await;
        // The lease ends for the client, but the server keeps it.
        let lease_end = etcd.holds(&Name::new("b").unwrap())[0].until;
        sleep(secs(1)).await;
        let _ = etcd.stall_revocations();
        sleep((lease_end + secs(1)).saturating_sub(elapsed())).await;
        // The claim deletes its key, and asks for a new lease.
        let mut call = store.acquire(&mine);
        step(&mut call).await;
        step(&mut call).await;
        deliver(late).await;
        assert_eq!(holders(etcd, &name()), [mine.id]);
        let on_old_lease = etcd.holds(&name())[0].until;
        assert!(matches!(call.await, Ok(Acquired::Granted(_))));
        assert_eq!(etcd.keys(&name()).len(), 1);
        assert!(etcd.holds(&name())[0].until > on_old_lease + secs(10), "the key is on the old lease");
    });
}

/// With a second slot, its late request could give it two keys.
#[test]
fn unanswered_reader_whose_slot_is_taken_needs_a_new_id() {
    on_two(async |etcd, process, other| {
        let (store, mine) = (&*process.store, claim("a").with_mode(Mode::Shared));
        let _shares_the_lease = granted(store, &claim("b")).await;
        let late = strand(etcd, store.acquire(&mine)).await;
        // The last bytes of an id choose the slot.
        let mut id = *mine.id.as_bytes();
        id[8] ^= 1;
        let rival = Claim::new(name(), ClaimId::from_bytes(id), TTL).with_mode(Mode::Shared);
        let rival = take(&*other.store, &rival).await;
        assert!(store.acquire(&mine).await.unwrap_err().needs_new_claim());
        store.release(&Held::unanswered(&mine)).await.unwrap();
        assert_eq!(holders(etcd, &name()), [rival.id]);
        other.store.release(&rival).await.unwrap();
        deliver(late).await;
        assert_eq!(etcd.keys(&name()), [] as [std::vec::Vec<u8>; 0]);
    });
}
