//! The keyed API: locks by key, without guards.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use leasehold::keyed::{KeyedLocks, KeyedMutex};
use leasehold::store::{Acquired, Claim, Store};
use leasehold::testing::World;
use leasehold::{ErrorKind, FencingToken, Locks, NoneIfBusy, Owner, Released, Result, clock, connect};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;

use crate::common::{ms, secs};
use crate::granting::Granting;
use crate::support::hooked::{Hooked, Hooks};

fn keyed() -> KeyedLocks {
    KeyedLocks::in_memory().unwrap()
}

#[tokio::test]
async fn injected_keyed_mutex_locks_by_formatted_key() {
    let locks: Arc<dyn KeyedMutex> = Arc::new(keyed().tries(2, ms(10)));
    let tenant = 7;
    let first = locks.acquire(format_args!("tenant:{tenant}")).await.unwrap();
    let busy = locks.acquire(format_args!("tenant:7")).await.unwrap_err();
    assert_eq!(busy.kind(), ErrorKind::Busy);
    let text = busy.to_string();
    assert!(text.contains("tenant:7") && text.contains("tried 2 times, 10ms apart"), "{text}");
    locks.acquire(format_args!("tenant:{}", 8)).await.unwrap();
    assert_eq!(locks.release(format_args!("tenant:{tenant}")).await.unwrap(), Released::Released);
    assert_eq!(locks.release(format_args!("tenant:{tenant}")).await.unwrap(), Released::NotHeld);
    let second = locks.acquire(format_args!("tenant:{tenant}")).await.unwrap();
    assert!(second > first);
    for bad in ["", "leasehold:x", &"x".repeat(513)] {
        assert_eq!(locks.acquire(format_args!("{bad}")).await.unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(locks.release(format_args!("{bad}")).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn default_ttl_is_a_minute_and_default_wait_five_seconds() {
    let server = RedisServer::start();
    let locks = connect(&server.url()).await.unwrap();
    let (one, other) = (KeyedLocks::new(&locks), KeyedLocks::new(&connect(&server.url()).await.unwrap()));
    let asked = clock::now();
    one.acquire(format_args!("k")).await.unwrap();
    let left: u64 = server.cli(&["PTTL", "k"]).parse().unwrap();
    assert!(left <= 60_000 && ms(left) + clock::now().since(asked) > ms(59_900), "{left}");
    let start = clock::now();
    let busy = other.acquire(format_args!("k")).await.unwrap_err();
    let waited = clock::now().since(start);
    assert!(waited >= ms(4_700), "{waited:?}");
    assert!(busy.to_string().contains("tried 20 times, 250ms apart"), "{busy}");
    one.release(format_args!("k")).await.unwrap();
    other.acquire(format_args!("k")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_sharing_a_key_exclude_each_other() {
    let locks: Arc<dyn KeyedMutex> = Arc::new(keyed().tries(2_000, ms(5)));
    let counter = Arc::new(AtomicU64::new(0));
    let tasks: Vec<_> = (0..64)
        .map(|_| {
            let (locks, counter) = (locks.clone(), counter.clone());
            tokio::spawn(async move {
                locks.acquire(format_args!("counter")).await.unwrap();
                let seen = counter.load(Ordering::Relaxed);
                tokio::task::yield_now().await;
                counter.store(seen + 1, Ordering::Relaxed);
                assert_eq!(locks.release(format_args!("counter")).await.unwrap(), Released::Released);
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(counter.load(Ordering::Relaxed), 64);
}

#[tokio::test]
async fn release_with_a_stale_token_leaves_the_next_hold_intact() {
    let world = World::new();
    let locks = KeyedLocks::new(&world.locks()).ttl(ms(50));
    let old = locks.acquire("k").await.unwrap();
    world.advance(ms(80)).await;
    let new = locks.acquire("k").await.unwrap();
    assert_eq!(locks.release_only("k", old).await.unwrap(), Released::NotHeld);
    assert_eq!(locks.release_only("k", new).await.unwrap(), Released::Released);
}

#[tokio::test]
async fn key_stays_locked_while_extended_or_renewed() {
    let world = World::new();
    let keyed = || KeyedLocks::new(&world.locks()).ttl(ms(60)).tries(1, ms(1));
    let locks = keyed();
    locks.acquire("k").await.unwrap();
    let left = locks.extend("k", secs(60)).await.unwrap();
    assert!(left > secs(50));
    world.advance(ms(100)).await;
    assert_eq!(locks.acquire("k").await.unwrap_err().kind(), ErrorKind::Busy);
    assert_eq!(locks.release("k").await.unwrap(), Released::Released);
    let lost = locks.extend("k", ms(60)).await.unwrap_err();
    assert_eq!(lost.kind(), ErrorKind::Lost);

    let renewed = keyed().renew_for(ms(600));
    renewed.acquire("k").await.unwrap();
    world.advance(ms(200)).await;
    assert_eq!(renewed.len(), 1, "renewed");
    assert_eq!(renewed.acquire("k").await.unwrap_err().kind(), ErrorKind::Busy);
    world.advance(ms(500)).await;
    assert!(renewed.is_empty(), "the maximum hold has passed");
}

#[tokio::test]
async fn deadlock_between_keyed_owners_is_reported() {
    let locks = keyed();
    let (one, other) = (locks.owner(&Owner::new("one")), locks.owner(&Owner::new("other")));
    one.acquire("a").await.unwrap();
    other.acquire("b").await.unwrap();
    let (first, second) = tokio::join!(
        async {
            let reply = one.acquire("b").await;
            one.release("a").await.unwrap();
            reply
        },
        async {
            let reply = other.acquire("a").await;
            other.release("b").await.unwrap();
            reply
        }
    );
    let (failed, outcome): (Vec<_>, Vec<_>) = [first, second].into_iter().partition(Result::is_err);
    assert_eq!((failed.len(), outcome.len()), (1, 1));
    let error = failed.into_iter().next().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock, "{error}");
}

#[tokio::test]
async fn cancelled_keyed_acquire_leaves_nothing_behind() {
    let locks = keyed().tries(1, ms(1));
    for polls in 1..6 {
        let mut acquiring = locks.acquire("k");
        let mut cx = Context::from_waker(Waker::noop());
        let done = (0..polls).any(|_| acquiring.as_mut().poll(&mut cx).is_ready());
        drop(acquiring);
        if done {
            assert_eq!(locks.release("k").await.unwrap(), Released::Released);
        }
        let patient = locks.clone().tries(200, ms(10));
        patient.acquire("k").await.unwrap();
        patient.release("k").await.unwrap();
        assert!(locks.is_empty());
    }
}

/// Delays the reply to the first grant until the key has been granted a second time.
#[derive(Debug, Default)]
struct DelayedFirstGrant(Granting);

#[async_trait]
impl Hooks for DelayedFirstGrant {
    fn inner(&self) -> &dyn Store {
        &self.0
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let granted = self.0.acquire(claim).await;
        if matches!(&granted, Ok(Acquired::Granted(grant)) if grant.token.get() == 1) {
            while self.0.0.load(Ordering::Relaxed) < 2 {
                tokio::task::yield_now().await;
            }
            clock::sleep(ms(100)).await;
        }
        granted
    }
}

#[tokio::test]
async fn superseded_grant_is_lost_and_does_not_replace_the_newer_one() {
    let locks = KeyedLocks::new(&Locks::over(Arc::new(Hooked(DelayedFirstGrant::default()))).unwrap());
    // A different TTL keeps the two out of the same local queue.
    let others = locks.clone().ttl(ms(50_000));
    let (late, next) = tokio::join!(locks.acquire("k"), others.acquire("k"));
    let error = late.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
    assert!(error.to_string().contains("`k`") || error.to_string().contains('k'), "{error}");
    assert_eq!(locks.len(), 1, "the newer hold remains");
    assert!(locks.extend("k", ms(50_000)).await.unwrap() > Duration::ZERO);
    assert_eq!(next.unwrap(), FencingToken::new(2));
}

#[test]
#[ignore = "needs redis"]
fn dropping_the_last_handle_releases_all_keys() {
    let server = RedisServer::start();
    let locks = leasehold::blocking::connect(&server.url()).unwrap();
    {
        let keyed = KeyedLocks::new(&pollster::block_on(connect(&server.url())).unwrap());
        pollster::block_on(keyed.acquire("k")).unwrap();
        assert!(locks.mutex("k").try_lock().none_if_busy().unwrap().is_none());
    }
    eventually("the key is released", || locks.show("k").unwrap().holder.is_none());
}

#[test]
fn futures_are_send_even_if_the_key_is_not() {
    fn assert_send<T>(_: impl Future<Output = T> + Send) {}
    let locks = keyed();
    let key = std::rc::Rc::new("not Send");
    assert_send(locks.acquire(format_args!("{key}")));
    let mut future: Pin<Box<dyn Future<Output = Result<Released>> + Send + '_>> =
        locks.release(format_args!("{key}"));
    let Poll::Ready(reply) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("releasing a key that is not held needs no request");
    };
    assert_eq!(reply.unwrap(), Released::NotHeld);
}

#[tokio::test]
async fn injected_locks_take_strings_in_a_spawned_task() {
    use leasehold::keyed::KeyedMutexExt as _;

    let locks: Arc<dyn KeyedMutex> = Arc::new(keyed().tries(1, ms(1)));
    let task = tokio::spawn(async move {
        let key = format!("tenant:{}", 7);
        let token = locks.acquire("tenant:7").await.unwrap();
        assert_eq!(locks.acquire(&key).await.unwrap_err().kind(), ErrorKind::Busy);
        assert!(locks.extend(key.as_str(), secs(600)).await.unwrap() > secs(60));
        assert_eq!(locks.release_only(key.clone(), token).await.unwrap(), Released::Released);
        let acquired = <dyn KeyedMutex>::acquire(&*locks, format_args!("{key}"));
        acquired.await.unwrap();
        let extended = locks.extend(format_args!("{key}"), secs(1));
        extended.await.unwrap();
        locks.release(key).await.unwrap()
    });
    assert_eq!(task.await.unwrap(), Released::Released);

    let with_bounds: Arc<dyn KeyedMutex + Send + Sync> = Arc::new(keyed());
    with_bounds.acquire("tenant:7").await.unwrap();
}
