//! `with_key` releases its key however the work ends, and never that of another task.

use std::fmt::Arguments;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use leasehold::keyed::{KeyedFuture, KeyedLocks, KeyedMutex, with_key};
use leasehold::testing::World;
use leasehold::{ErrorKind, FencingToken, Locks, NoneIfBusy, Released, clock};
use leasehold_chaos::servers::RedisServer;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::common::{in_time, inject_panic, isolate, memory, ms, secs, started, warnings};

/// A user's implementation, whose release needs several polls, and calls a function before it takes effect.
#[derive(Debug)]
struct Slow(KeyedLocks, fn());

impl KeyedMutex for Slow {
    fn acquire(&self, key: Arguments<'_>) -> KeyedFuture<'_, FencingToken> {
        self.0.acquire(key)
    }

    fn release(&self, _: Arguments<'_>) -> KeyedFuture<'_, Released> {
        panic!("released without the token")
    }

    fn release_only(&self, key: Arguments<'_>, token: FencingToken) -> KeyedFuture<'_, Released> {
        let key = key.to_string();
        Box::pin(async move {
            self.1();
            clock::sleep(ms(20)).await;
            self.0.release_only(key, token).await
        })
    }

    fn extend(&self, key: Arguments<'_>, ttl: Duration) -> KeyedFuture<'_, Duration> {
        self.0.extend(key, ttl)
    }
}

/// Gives up long before the key would expire.
async fn assert_released(locks: &Locks) {
    in_time("the release", locks.mutex("a").run(async |_| ())).await.unwrap();
}

/// Returns a call whose work has begun, and never ends.
async fn working(keys: &Arc<dyn KeyedMutex>) -> KeyedFuture<'static, ()> {
    let (begin, begun) = oneshot::channel();
    let mut call = Box::pin(with_key(keys, "a", async move |_| {
        begin.send(()).unwrap();
        pending::<()>().await;
    }));
    tokio::select! { ended = &mut call => panic!("{ended:?}"), _ = begun => {} }
    call
}

struct Service {
    keys: Arc<dyn KeyedMutex>,
    total: u32,
}

impl Service {
    async fn add(&mut self, text: &str) -> anyhow::Result<u32> {
        with_key(&self.keys, &"a".to_owned(), async |_| {
            self.total += text.parse::<u32>()?;
            Ok(self.total)
        })
        .await?
    }
}

#[tokio::test]
async fn key_is_released_however_the_work_ends() {
    let locks = memory().1;
    let needs_runtime = Slow(KeyedLocks::new(&locks), || drop(Handle::current()));
    for keys in [Arc::new(KeyedLocks::new(&locks)) as Arc<dyn KeyedMutex>, Arc::new(needs_runtime)] {
        for (text, expected) in [("7", Some(8)), ("no number", None)] {
            let mut service = Service { keys: keys.clone(), total: 1 };
            assert_eq!(tokio::spawn(async move { service.add(text).await }).await.unwrap().ok(), expected);
            assert!(locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
        }

        assert!(tokio::spawn(with_key(&keys, "a", async |_| inject_panic())).await.unwrap_err().is_panic());
        assert_released(&locks).await;

        let call = working(&keys).await;
        assert!(locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_none());
        drop(started(with_key(&keys, "a", async |_| panic!("the key is busy"))));
        std::thread::spawn(|| drop(call)).join().unwrap();
        assert_released(&locks).await;

        // This cancels the call during its release.
        let (finish, finished) = oneshot::channel();
        tokio::select! { biased; _ = finished => {}, _ = with_key(&keys, "a", async |_| finish.send(())) => {} }
        assert_released(&locks).await;
    }
}

#[test]
fn cancelled_call_releases_without_tokio() {
    let locks = memory().1;
    let keys: Arc<dyn KeyedMutex> = Arc::new(Slow(KeyedLocks::new(&locks), || ()));
    drop(pollster::block_on(working(&keys)));
    pollster::block_on(assert_released(&locks));
}

#[test]
#[ignore = "needs redis"]
fn cancelled_call_releases_although_its_runtime_shuts_down() {
    let server = RedisServer::start();
    let locks = pollster::block_on(leasehold::connect(&server.url())).unwrap();
    let keys: Arc<dyn KeyedMutex> = Arc::new(KeyedLocks::new(&locks));
    for is_cancelled_by_shutdown in [false, true] {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let call = runtime.block_on(working(&keys));
        if is_cancelled_by_shutdown {
            runtime.spawn(call);
        } else {
            drop(call);
        }
        drop(runtime);
        pollster::block_on(assert_released(&locks));
    }
}

#[tokio::test]
async fn panic_of_both_the_work_and_the_release_does_not_abort() {
    isolate!();
    let keys = Arc::new(Slow(KeyedLocks::in_memory().unwrap(), || inject_panic()));
    assert!(tokio::spawn(with_key(&keys, "a", async |_| inject_panic())).await.unwrap_err().is_panic());
}

#[tokio::test]
async fn work_that_outlasts_its_lock_fails_and_leaves_the_next_holder_alone() {
    let world = World::new();
    let keys = Arc::new(KeyedLocks::new(&world.locks()).renew_for(secs(60)));
    let late = with_key(&keys, "a", async |token| {
        world.advance(secs(61)).await;
        assert!(keys.acquire("a").await.unwrap() > token);
    });
    let error = late.await.unwrap_err();
    assert_eq!((error.kind(), error.name().unwrap().as_bytes()), (ErrorKind::Lost, &b"a"[..]));
    assert!(error.to_string().starts_with("the work finished"), "{error}");
    assert_eq!(keys.release("a").await.unwrap(), Released::Released);
}

#[tokio::test]
async fn key_is_renewed_while_the_work_runs_but_not_after_a_bare_acquire() {
    let world = World::new();
    let is_held = async |name| world.locks().mutex(name).try_lock().await.none_if_busy().unwrap().is_none();
    let plain = KeyedLocks::new(&world.locks());
    let all: [Arc<dyn KeyedMutex>; 2] = [Arc::new(plain.clone()), Arc::new(Slow(plain.clone(), || ()))];
    for keys in all {
        let work = with_key(&keys, "a", async |_| {
            plain.acquire("bare").await.unwrap();
            world.advance(secs(600)).await;
            Err::<(), _>([is_held("a").await, is_held("bare").await])
        });
        assert_eq!(work.await.unwrap(), Err([true, false]));
        assert!(!is_held("a").await);
    }
}

#[tokio::test]
async fn key_that_a_wrapper_fails_to_release_expires() {
    isolate!();
    let world = World::new();
    let keys = Arc::new(Slow(KeyedLocks::new(&world.locks()), || inject_panic()));
    assert!(tokio::spawn(with_key(&keys, "a", async |_| ())).await.unwrap_err().is_panic());
    world.advance(secs(121)).await;
    assert!(world.locks().mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
}

#[tokio::test]
async fn failed_release_does_not_hide_a_known_loss() {
    let world = World::new();
    let keys = Arc::new(KeyedLocks::new(&world.locks()));
    let work = with_key(&keys, "a", async |_| {
        world.lose("a");
        world.advance(secs(25)).await;
        world.unavailable(true);
    });
    assert_eq!(work.await.unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test]
async fn failed_release_keeps_the_result_of_the_work() {
    let world = World::new();
    let keys = Arc::new(KeyedLocks::new(&world.locks()));
    let work = with_key(&keys, "a", async |_| {
        world.unavailable(true);
        "its own error".parse::<u8>()
    });
    assert!(work.await.unwrap().is_err());
    world.unavailable(false);
    world.advance(secs(10)).await;
    assert!(world.locks().mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
}

#[tokio::test]
async fn only_dropped_work_warns_and_does_not_flood_the_log() {
    isolate!();
    let warnings = warnings();
    let keys = Arc::new(KeyedLocks::in_memory().unwrap());
    with_key(&keys, "a", async |_| drop(started(with_key(&keys, "a", async |_| ())))).await.unwrap();
    assert_eq!(warnings(), [""; 0]);
    for order in 0..100 {
        drop(started(with_key(&keys, format!("order\n{order}"), async |_| pending::<()>().await)));
    }
    let lines = warnings();
    assert_eq!(lines.len(), 3, "{lines:?}");
    assert!(lines[0].contains("work was dropped") && lines[0].contains("lock=order\\u{a}0"), "{lines:?}");
}
