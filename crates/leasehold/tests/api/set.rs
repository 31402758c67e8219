//! Lock sets (all or nothing) and stripes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leasehold::admin::Query;
use leasehold::keyed::MAX_STRIPES;
use leasehold::store::{Acquired, Claim, Held, Store};
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::testing::World;
use leasehold::{
    Error, ErrorKind, Fairness, Guard, Locks, Loss, NoneIfBusy, Owner, Released, Retry, Status, clock,
    connect,
};
use leasehold_chaos::servers::RedisServer;

use crate::common::{memory, ms, secs, spawn_lock, started, until, view_of};
use crate::support::hooked::{Hooked, Hooks};
use crate::support::yielding::{Yielding, drop_after};

/// The names of all locks in use, separated by spaces.
async fn held(store: &dyn Store) -> String {
    let query = Query::Prefix { prefix: vec![], after: None, limit: 2_000 };
    let views = store.inspect(&query).await.unwrap().items;
    views.iter().map(|view| view.name.to_string()).collect::<Vec<_>>().join(" ")
}

async fn waiters(store: &dyn Store, name: &str) -> u64 {
    view_of(store, name).await.waiters
}

#[tokio::test]
async fn set_keeps_the_requested_order_drops_duplicates_and_releases_together() {
    let (store, locks) = memory();
    let set = locks.all(["c", "a", "c", "b", "a"]).label("why");
    let start = clock::now();
    let guards = set.lock().await.unwrap();
    let names: Vec<_> = guards.guards().iter().map(|guard| guard.name().to_string()).collect();
    assert_eq!(names, ["c", "a", "b"]);
    let tokens: Vec<_> = guards.guards().iter().map(Guard::fencing_token).collect();
    assert_eq!(guards.fencing_tokens(), tokens);
    assert_eq!(held(&*store).await, "a b c");
    assert_eq!(guards.status(), Status::Held);
    let earliest = guards.guards().iter().map(Guard::valid_until).min().unwrap();
    assert_eq!(guards.valid_until(), earliest);
    assert!(earliest > start.plus(secs(29)) && guards.remaining() < secs(30));
    let record = locks.show("b").await.unwrap().holder.unwrap().record.unwrap();
    assert_eq!(record.label.as_deref(), Some("why"));
    assert!(set.try_lock().await.none_if_busy().unwrap().is_none());
    assert!(guards.extend(ms(90_000)).await.unwrap() > ms(80_000));
    let replies = guards.unlock().await;
    let names: Vec<_> = replies.iter().map(|(name, _)| name.to_string()).collect();
    assert_eq!(names, ["c", "a", "b"]);
    assert!(replies.iter().all(|(_, reply)| matches!(reply, Ok(Released::Released))), "{replies:?}");
    assert_eq!(held(&*store).await, "");
    drop(set.try_lock().await.unwrap());
    until("the dropped set is released", || async { held(&*store).await.is_empty() }).await;
}

#[tokio::test]
async fn invalid_sets_and_stripes_are_rejected_before_any_io() {
    let (store, locks) = memory();
    assert_eq!(locks.all(["a", ""]).try_lock().await.none_if_busy().unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(locks.all(["a", "b"]).ttl(ms(1)).lock().await.unwrap_err().kind(), ErrorKind::Invalid);
    for stripes in [0, MAX_STRIPES + 1, u32::MAX] {
        let error = locks.striped("a", stripes).stripe_for("key").lock().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("stripes"), "{error}");
    }
    assert_eq!(locks.striped("", 2).stripe_for("key").lock().await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(store.calls(Verb::Acquire), 0);
}

#[tokio::test]
async fn busy_set_leaves_nothing_behind() {
    let (store, locks) = memory();
    let _busy = locks.mutex("m").lock().await.unwrap();
    let set = locks.all(["z", "a", "m"]);
    assert!(set.try_lock().await.none_if_busy().unwrap().is_none());
    assert_eq!(held(&*store).await, "m", "released before try_lock returns");
    assert!(set.lock_for(ms(50)).await.none_if_busy().unwrap().is_none());
    assert_eq!((held(&*store).await.as_str(), waiters(&*store, "m").await), ("m", 0));
    for set in [set.clone().retry(Retry::never()), set.clone().max_wait(ms(50))] {
        let error = set.lock().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Busy);
        assert_eq!((held(&*store).await.as_str(), waiters(&*store, "m").await), ("m", 0));
    }
}

#[tokio::test]
async fn waiting_set_holds_only_smaller_names() {
    let (store, locks) = memory();
    let busy = locks.all(["c", "e"]).lock().await.unwrap().into_guards();
    let set = locks.all(["f", "e", "d", "c", "b", "a"]);
    let waiter = tokio::spawn(async move { set.lock().await.unwrap() });
    let mut busy = busy.into_iter();
    for (next, kept) in [("c", "a b c e"), ("e", "a b c d e")] {
        until(next, || async { waiters(&*store, next).await == 1 && held(&*store).await == kept }).await;
        assert!(
            locks.mutex("f").try_lock().await.none_if_busy().unwrap().is_some(),
            "larger names stay free"
        );
        until("f is free", || async { !held(&*store).await.contains('f') }).await;
        assert_eq!(busy.next().unwrap().unlock().await.unwrap(), Released::Released);
    }
    let guards = waiter.await.unwrap();
    assert_eq!((guards.guards().len(), guards.status()), (6, Status::Held));
    assert_eq!(guards.guards()[0].name().to_string(), "f");
}

#[tokio::test]
async fn lock_lost_while_waiting_for_another_is_reacquired() {
    let world = World::new();
    let (store, locks) = (world.store(), world.locks());
    let busy = locks.mutex("b").lock().await.unwrap();
    let set = locks.all(["a", "b", "c"]).ttl(ms(2_000)).renew(false);
    let waiter = tokio::spawn(async move { set.lock().await.unwrap() });
    world.settle().await;
    assert_eq!(waiters(store, "b").await, 1);
    let first = locks.show("a").await.unwrap().holder.unwrap().token.unwrap();
    world.advance(ms(2_100)).await;
    assert_eq!(held(store).await, "b", "a has expired");
    assert_eq!(busy.unlock().await.unwrap(), Released::Released);
    let guards = world.until(waiter).await.unwrap();
    assert_eq!(guards.status(), Status::Held);
    assert!(guards.fencing_tokens()[0] > first);
}

/// Delays the second claim for `c` until `a` is free.
#[derive(Debug)]
struct SlowAtC(Arc<MemoryStore>, AtomicUsize);

#[async_trait::async_trait]
impl Hooks for SlowAtC {
    fn inner(&self) -> &dyn Store {
        &*self.0
    }
    async fn acquire(&self, claim: &Claim) -> leasehold::Result<Acquired> {
        if claim.name.as_bytes() == b"c" && self.1.fetch_add(1, Ordering::AcqRel) == 1 {
            until("a expires", || async { !held(&*self.0).await.contains('a') }).await;
        }
        self.0.acquire(claim).await
    }
}

#[tokio::test]
async fn lock_lost_during_the_last_attempt_is_reacquired() {
    let store = Arc::new(MemoryStore::new());
    let locks = Locks::over(Arc::new(Hooked(SlowAtC(store.clone(), AtomicUsize::new(0))))).unwrap();
    let busy = locks.mutex("b").lock().await.unwrap();
    let set = locks.all(["a", "b", "c"]).ttl(ms(3_000)).renew(false);
    let waiter = tokio::spawn(async move { set.lock().await.unwrap() });
    until("the set waits for b", || async { waiters(&*store, "b").await == 1 }).await;
    let first = locks.show("a").await.unwrap().holder.unwrap().token.unwrap();
    // Make the lease of b expire well after that of a.
    clock::sleep(ms(1_500)).await;
    assert_eq!(busy.unlock().await.unwrap(), Released::Released);
    let guards = waiter.await.unwrap();
    assert_eq!(guards.status(), Status::Held);
    assert!(guards.fencing_tokens()[0] > first);
}

#[tokio::test]
async fn error_on_one_lock_releases_all() {
    let (store, locks) = memory();
    store.inject(Verb::Acquire, [Fault::Refuse]);
    let error = locks.all(["a", "b", "c"]).lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert_eq!(held(&*store).await, "");
    // The same holds for an error while queueing.
    let busy = locks.mutex("b").lock().await.unwrap();
    let set = locks.all(["a", "b", "c"]).max_queue(0);
    let error = set.lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::QueueFull);
    assert_eq!(held(&*store).await, "b");
    drop(busy);
}

#[tokio::test]
async fn first_loss_is_reported_by_name_and_cancels_the_work() {
    let (store, locks) = memory();
    let guards = locks.all(["b", "a"]).ttl(ms(5_000)).lock().await.unwrap();
    let (watch, lost) = (guards.changed(), guards.lost());
    // Remove one lock without its holder's knowledge.
    let taken = &guards.guards()[0];
    let claim = Claim::new(taken.name().clone(), taken.claim_id(), ms(500));
    assert_eq!(store.release(&Held::queued(&claim, 0)).await.unwrap(), Released::Released);
    watch.await;
    let (name, loss) = lost.await;
    assert_eq!((name.to_string().as_str(), loss), ("b", Loss::Removed));
    assert_eq!(guards.guards()[1].status(), Status::Held);
    assert_eq!((guards.status(), guards.remaining()), (Status::Lost, Duration::ZERO));
    let replies: Vec<_> = guards.unlock().await.into_iter().map(|(_, reply)| reply.unwrap()).collect();
    assert_eq!(replies, [Released::NotHeld, Released::Released]);

    let set = locks.all(["d", "c"]);
    assert_eq!(set.run(async |held| held.guards().len()).await.unwrap(), 2);
    assert_eq!(held(&*store).await, "");
    let stopped = set.run(async |_| {
        store.forget_everything();
        std::future::pending::<()>().await;
    });
    let error = stopped.await.unwrap_err();
    assert!(error.kind() == ErrorKind::Lost && error.name().is_some(), "{error}");
}

#[tokio::test]
async fn dropping_a_set_at_any_await_leaves_nothing() {
    let store = Arc::new(MemoryStore::new());
    let locks = Locks::over(Yielding::over(&store)).unwrap();
    // Once with all locks free, once with a lock that is released during the wait.
    for busy in [None, Some("b")] {
        let mut completed = 0;
        // The keeper's thread releases the blocker, which takes an unpredictable number of polls.
        for polls in (0..120).chain((7..22).map(|doubled| 1_usize << doubled)) {
            if polls >= 120 && completed > 0 {
                break;
            }
            let blocker = match busy {
                Some(name) => Some(locks.mutex(name).lock().await.unwrap()),
                None => None,
            };
            let set = locks.all(["c", "a", "b"]).retry(Retry::constant(ms(1)));
            let work = async {
                let (guards, ()) = tokio::join!(set.lock(), async {
                    for _ in 0..polls / 2 {
                        tokio::task::yield_now().await;
                    }
                    drop(blocker);
                });
                for (_, reply) in guards.unwrap().unlock().await {
                    reply.unwrap();
                }
            };
            completed += usize::from(drop_after(polls, work).await);
            until("all free", || async {
                held(&*store).await.is_empty() && waiters(&*store, "b").await == 0
            })
            .await;
        }
        assert!((1..120).contains(&completed), "{completed} of 120 completed");
    }
    locks.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis"]
async fn overlapping_sets_neither_deadlock_nor_starve() {
    let server = RedisServer::start();
    let mut tasks = Vec::new();
    let inside: Arc<[AtomicUsize; 6]> = Arc::default();
    for worker in 0..8_u64 {
        // To the store, each worker is a separate process.
        let locks = connect(&server.url()).await.unwrap();
        let inside = inside.clone();
        tasks.push(tokio::spawn(async move {
            for round in 0..25 {
                let mut names: Vec<usize> = (0..6).collect();
                let shift = usize::try_from(worker * 7 + round).unwrap() % 6;
                names.rotate_left(shift);
                if worker % 2 == 0 {
                    names.reverse();
                }
                names.truncate(2 + shift % 4);
                let guards = locks.all(names.iter().map(|n| format!("lock-{n}"))).lock().await.unwrap();
                for n in &names {
                    assert_eq!(inside[*n].fetch_add(1, Ordering::SeqCst), 0, "two holders of {n}");
                }
                tokio::task::yield_now().await;
                for n in &names {
                    inside[*n].fetch_sub(1, Ordering::SeqCst);
                }
                for (name, reply) in guards.unlock().await {
                    assert_eq!(reply.unwrap(), Released::Released, "{name}");
                }
            }
        }));
    }
    let all = async {
        for task in tasks {
            task.await.unwrap();
        }
    };
    let done = clock::timeout_at(clock::now().plus(secs(120)), all).await;
    assert!(done.is_some(), "a worker is stuck: {}", server.cli(&["KEYS", "*"]));
}

#[tokio::test]
async fn deadlock_between_a_set_and_a_held_lock_is_detected() {
    let (store, locks) = memory();
    let [one, other] = ["one", "other"].map(Owner::new);
    let z = locks.mutex("z").owner(&one).lock().await.unwrap();
    let set = locks.all(["a", "z"]).owner(&other);
    let waiting = tokio::spawn(async move { set.lock().await.map(drop) });
    until("the set waits for z", || async { waiters(&*store, "z").await == 1 }).await;
    let error = locks.all(["b", "a"]).owner(&one).deadlock_after(ms(20)).lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock);
    assert_eq!(held(&*store).await, "a z", "b was not kept");
    drop(z);
    waiting.await.unwrap().unwrap();
}

#[tokio::test]
async fn sets_and_local_hand_offs_exclude_each_other() {
    let (store, locks) = memory();
    let local = locks.mutex("a").fairness(Fairness::LocalFirst { max: 100 });
    let first = local.lock().await.unwrap();
    let next = spawn_lock(local.clone());
    let set = {
        let set = locks.all(["a", "b"]);
        tokio::spawn(async move { set.lock().await.unwrap() })
    };
    until("the set is queued", || async { waiters(&*store, "a").await == 1 }).await;
    let token = first.fencing_token();
    assert_eq!(first.unlock().await.unwrap(), Released::Released);
    let second = next.await.unwrap().unwrap();
    assert_eq!(second.fencing_token().get(), token.get() + 1, "a local hand-off overtakes the set");
    assert_eq!(second.unlock().await.unwrap(), Released::Released);
    let guards = set.await.unwrap();
    assert!(guards.fencing_tokens()[0] > token);
    assert!(local.try_lock().await.none_if_busy().unwrap().is_none());
}

#[tokio::test]
async fn set_of_stripes_gets_no_local_hand_off() {
    let (store, locks) = memory();
    let stripes = locks.striped("a", 1).options(|each| each.fairness(Fairness::LocalFirst { max: 100 }));
    let first = stripes.stripe_for("one").lock().await.unwrap();
    let set = stripes.all_for(["one", "other"]);
    let waiting = tokio::spawn(async move { set.lock().await.unwrap() });
    until("the set is queued", || async { waiters(&*store, "a:0").await == 1 }).await;
    let id = first.claim_id();
    assert_eq!(first.unlock().await.unwrap(), Released::Released);
    assert_ne!(waiting.await.unwrap().guards()[0].claim_id(), id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis"]
async fn a_thousand_free_names_take_few_commands() {
    let server = RedisServer::start();
    let locks = connect(&format!("{}?timeout=30s", server.url())).await.unwrap();
    let calls = || {
        let stats = server.cli(&["INFO", "commandstats"]);
        let of = |line: &str| line.split_once("calls=")?.1.split(',').next()?.parse::<u64>().ok();
        stats.lines().filter(|line| line.starts_with("cmdstat_eval")).filter_map(of).sum::<u64>()
    };
    let (before, start) = (calls(), leasehold::clock::now());
    // Claims gather only while others are in flight, so a server that is faster than this thread would get more commands.
    server.pause();
    let locking = started(locks.all((0..1000).map(|n| format!("n{n}"))).ttl(secs(600)).lock());
    server.resume();
    let guards = locking.await.unwrap();
    let taken = calls() - before;
    assert_eq!(guards.guards().len(), 1000);
    server.pause();
    let unlocking = started(guards.unlock());
    server.resume();
    assert!(unlocking.await.iter().all(|(_, reply)| matches!(reply, Ok(Released::Released))));
    let released = calls() - before - taken;
    println!("1,000 names: {taken} commands to acquire, {released} to release");
    // A direct socket also writes what it has gathered every 10 ms.
    let few = 1..=100 + 100 * (leasehold::clock::now().since(start).as_secs() + 1);
    assert!(few.contains(&taken) && few.contains(&released), "{taken} and {released}");
    assert_eq!(server.cli(&["EVAL", "return #redis.call('KEYS', 'n*')", "0"]).trim(), "0");
}

#[tokio::test]
async fn keys_of_one_stripe_exclude_each_other_and_share_a_guard() {
    let (store, locks) = memory();
    let coupons = locks.striped("coupon", 16).options(|each| each.label("redeem"));
    let others: Vec<_> = (0..1000).map(|n| format!("key {n}")).collect();
    let same = others.iter().find(|key| coupons.stripe_of(key) == coupons.stripe_of("a")).unwrap();
    let other = others.iter().find(|key| coupons.stripe_of(key) != coupons.stripe_of("a")).unwrap();
    let guard = coupons.stripe_for("a").lock().await.unwrap();
    assert_eq!(held(&*store).await, format!("coupon:{}", coupons.stripe_of("a")));
    let record = locks.show("coupon:12").await.unwrap().holder.unwrap().record.unwrap();
    assert_eq!(record.label.as_deref(), Some("redeem"));
    assert!(coupons.stripe_for(same).try_lock().await.none_if_busy().unwrap().is_none());
    assert!(coupons.stripe_for(other).try_lock().await.none_if_busy().unwrap().is_some());
    drop(guard);
    let guards = coupons.all_for(["a", same, other]).lock().await.unwrap();
    assert_eq!(guards.guards().len(), 2);
}

#[test]
fn blocking_api_has_sets_and_stripes() {
    let locks = leasehold::blocking::connect("memory:").unwrap();
    let set = locks.all(["b", "a", "b"]).ttl(ms(10_000)).label("why");
    let guards = set.lock().unwrap();
    assert!(
        set.try_lock().none_if_busy().unwrap().is_none()
            && set.lock_for(ms(10)).none_if_busy().unwrap().is_none()
    );
    assert_eq!((guards.fencing_tokens().len(), guards.status()), (2, Status::Held));
    assert!(guards.remaining() < ms(10_000));
    assert!(guards.unlock().iter().all(|(_, reply)| matches!(reply, Ok(Released::Released))));
    assert_eq!(set.run(|held| held.fencing_tokens().len()).unwrap(), 2);
    let error = set.clone().ttl(ms(50)).renew(false).run(leasehold::blocking::GuardSet::lost).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost);
    let striped = locks.striped("s", 2).options(|each| each.ttl(ms(10_000)));
    let guard = striped.stripe_for("key").lock().unwrap();
    assert!(guard.name().to_string().starts_with("s:") && striped.stripes() == 2);
}

#[tokio::test]
async fn waiting_set_survives_a_short_outage() {
    for faults in [1, 7] {
        let (store, locks) = memory();
        let first = locks.mutex("a").lock().await.unwrap();
        let set = locks.all(["a", "b", "c"]);
        let acquiring =
            tokio::spawn(async move { set.lock().await.map(|guards| guards.fencing_tokens().len()) });
        until("the set is queued", || async { waiters(&*store, "a").await == 1 }).await;
        // An attempt on `b` and `c` is two calls, so the outage covers part of one attempt or several.
        store.inject(Verb::Acquire, std::iter::repeat_n(Fault::Refuse, faults));
        first.unlock().await.unwrap();
        assert_eq!(acquiring.await.unwrap().unwrap(), 3, "after {faults} faults");
        until("all are released", || async { held(&*store).await.is_empty() }).await;
    }
}

#[tokio::test]
async fn outage_fails_a_waiting_set_after_thirty_seconds_and_a_new_one_at_once() {
    let world = World::new();
    let locks = world.locks();
    let first = locks.mutex("a").lock().await.unwrap();
    let set = locks.all(["a", "b", "c"]).ttl(ms(700));
    let acquiring = tokio::spawn(async move { set.lock().await.map(|guards| guards.fencing_tokens().len()) });
    world.settle().await;
    world.store().inject(Verb::Acquire, std::iter::repeat_n(Fault::Refuse, 100_000));
    let start = world.now();
    first.unlock().await.unwrap();
    assert_eq!(world.until(acquiring).await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(world.now().since(start) >= ms(30_000), "{:?}", world.now().since(start));
    world.settle().await;
    assert_eq!(held(world.store()).await, "", "all are released");

    let (store, locks) = memory();
    store.inject(Verb::Acquire, [Fault::Refuse]);
    assert_eq!(locks.all(["a", "b"]).lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(store.calls(Verb::Acquire), 2, "one request per lock");
}

/// Fails only claims that would queue, like a read-only master or a broken connection for push messages.
#[derive(Debug)]
struct QueueUnavailable(Arc<MemoryStore>);

#[async_trait::async_trait]
impl Hooks for QueueUnavailable {
    fn inner(&self) -> &dyn Store {
        &*self.0
    }
    async fn acquire(&self, claim: &Claim) -> leasehold::Result<Acquired> {
        if claim.queue {
            return Err(Error::new(ErrorKind::Unavailable, "cannot queue"));
        }
        self.0.acquire(claim).await
    }
}

#[tokio::test]
async fn set_gives_up_after_thirty_seconds_if_only_queueing_fails() {
    let (store, others) = memory();
    let locks = Locks::over(Arc::new(Hooked(QueueUnavailable(store.clone())))).unwrap();
    let busy = others.mutex("b").lock().await.unwrap();
    let start = clock::now();
    let set = locks.all(["a", "b", "c"]).ttl(ms(500));
    let completed = clock::timeout_at(start.plus(secs(90)), set.lock()).await;
    let error = completed.expect("the set never gave up").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(clock::now().since(start) >= ms(30_000), "gave up too early");
    assert_eq!(held(&*store).await, "b");
    drop(busy);
}

#[tokio::test]
async fn waiting_set_that_times_out_during_an_outage_reports_it() {
    let (store, locks) = memory();
    let first = locks.mutex("a").lock().await.unwrap();
    let set = locks.all(["a", "b"]);
    let acquiring =
        tokio::spawn(
            async move { set.lock_for(ms(4_000)).await.none_if_busy().map(|guards| guards.is_some()) },
        );
    until("the set is queued", || async { waiters(&*store, "a").await == 1 }).await;
    store.inject(Verb::Acquire, std::iter::repeat_n(Fault::Refuse, 100_000));
    first.unlock().await.unwrap();
    assert_eq!(acquiring.await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    until("all are released", || async { held(&*store).await.is_empty() }).await;
}

#[tokio::test]
async fn zero_max_wait_makes_one_attempt() {
    let locks = Locks::over(Yielding::over(&Arc::new(MemoryStore::new()))).unwrap();
    let mutex = locks.mutex("a").max_wait(Duration::ZERO);
    let guard = mutex.lock().await.unwrap();
    assert_eq!(mutex.lock().await.unwrap_err().kind(), ErrorKind::Busy);
    assert!(mutex.lock_for(ms(10_000)).await.none_if_busy().unwrap().is_none());
    guard.unlock().await.unwrap();
    let set = locks.all(["a", "b"]).max_wait(Duration::ZERO);
    let guards = set.lock().await.unwrap();
    assert_eq!(set.lock().await.unwrap_err().kind(), ErrorKind::Busy);
    drop(guards);
}

#[tokio::test]
async fn empty_set_is_free_and_never_lost() {
    let none = memory().1.all::<&str>([]);
    let guards = none.lock().await.unwrap();
    assert!(guards.status() == Status::Held && !guards.remaining().is_zero());
    assert_eq!(none.try_run(async |_| 17).await.unwrap(), Some(17));
}
