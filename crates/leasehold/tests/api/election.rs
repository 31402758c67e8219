//! Elections, in simulated time.

use std::sync::{Arc, Mutex};

use leasehold::admin::{Broken, DEFAULT_TTL};
use leasehold::store::Name;
use leasehold::testing::World;
use leasehold::{Election, Guard, LockOptions, Locks, blocking};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;

use crate::common::{memory, ms, secs};

/// Work that panics if two leaders do it at once.
#[derive(Clone)]
struct Office {
    seat: Arc<Semaphore>,
    terms: Arc<Mutex<Vec<&'static str>>>,
}

impl Office {
    fn new() -> Self {
        Self { seat: Arc::new(Semaphore::new(1)), terms: Arc::default() }
    }

    /// Campaigns until the result is dropped.
    fn candidate(&self, locks: &Locks, name: &'static str) -> oneshot::Sender<()> {
        let (office, election, (stop, stopped)) =
            (self.clone(), locks.election("leader").options(LockOptions::new()), oneshot::channel());
        let work = async move |_: &Guard| {
            let _seat = office.seat.try_acquire().expect("two leaders at once");
            office.terms.lock().unwrap().push(name);
            std::future::pending::<()>().await;
        };
        tokio::spawn(async move { election.run_until(stopped, work).await.unwrap() });
        stop
    }

    fn terms(&self) -> String {
        self.terms.lock().unwrap().join(" ")
    }
}

#[tokio::test]
async fn leader_that_is_cut_off_stops_first_and_campaigns_again_after_a_long_outage() {
    let (world, office) = (World::new(), Office::new());
    let (here, there) = (world.locks(), world.locks());
    let _first = office.candidate(&here, "a");
    world.advance(secs(1)).await;
    let second = office.candidate(&there, "b");
    world.cut_off(&here, true);
    world.advance(4 * DEFAULT_TTL).await;
    world.cut_off(&here, false);
    world.advance(secs(10)).await;
    assert_eq!(office.terms(), "a b");
    drop(second);
    world.advance(secs(1)).await;
    assert_eq!(office.terms(), "a b a", "handed over on shutdown");
}

#[tokio::test]
async fn candidate_that_shuts_down_leaves_the_queue() {
    let (world, office) = (World::new(), Office::new());
    let locks = world.locks();
    let _term = locks.election("leader").campaign().await.unwrap();
    let candidate = office.candidate(&locks, "a");
    world.advance(secs(1)).await;
    assert_eq!(locks.show("leader").await.unwrap().waiters, 1);
    drop(candidate);
    world.advance(secs(1)).await;
    assert_eq!(locks.show("leader").await.unwrap().waiters, 0);
}

#[tokio::test]
async fn result_of_a_lost_term_is_discarded() {
    let (store, locks) = memory();
    let count = std::cell::Cell::new(0);
    let work = || {
        let terms = count.get() + 1;
        count.set(terms);
        if terms % 2 == 1 {
            store.lose(&Name::new("leader").unwrap());
        }
        terms
    };
    assert_eq!(locks.election("leader").run(async |_| work()).await.unwrap(), 2);
    assert_eq!(blocking::Locks::from(locks.clone()).election("leader").run(|_| work()).unwrap(), 4);
    assert_eq!(locks.election("leader").leader().await.unwrap(), None);
}

#[tokio::test]
async fn observer_sees_terms_and_survives_an_outage_but_ignores_renewals_and_breakers() {
    let world = World::new();
    let locks = world.locks();
    let election = locks.election("leader");
    let mut leaders = election.observe();
    let term = election.campaign().await.unwrap();
    assert_eq!(leaders.changed().await.unwrap().unwrap().token, Some(term.fencing_token()));
    world.unavailable(true);
    assert!(world.until(leaders.changed()).await.unwrap_err().is_transient());
    world.unavailable(false);
    let next = tokio::spawn(async move { leaders.changed().await });
    world.advance(DEFAULT_TTL).await;
    assert!(!next.is_finished());
    let broken = locks.break_lock("leader", term.fencing_token(), "stuck", secs(60)).await.unwrap();
    assert!(matches!(broken, Broken::Broken(_)));
    assert_eq!(world.until(next).await.unwrap().unwrap(), None);
}

#[tokio::test]
async fn candidate_that_loses_every_term_at_once_does_not_spin() {
    let world = World::new();
    let election = world.locks().election("leader").max_hold(secs(0));
    let _candidate = tokio::spawn(async move { election.run(async |_| ()).await });
    world.advance(secs(1)).await;
    assert!((2..=11).contains(&world.store().calls(leasehold::testing::Verb::Acquire)));
}

/// A candidate whose steps take 10 s and come 50 s apart.
struct Periodic {
    locks: Locks,
    election: Election,
    shutdown: oneshot::Sender<()>,
    ended: JoinHandle<Option<&'static str>>,
}

impl Periodic {
    /// Writes `(` to `steps` when a step begins, and `)` when it ends.
    fn start(world: &World, steps: &Arc<Mutex<String>>, grace: u64) -> Self {
        let (locks, steps, (shutdown, signal)) = (world.locks(), steps.clone(), oneshot::channel());
        let (election, clock) = (locks.election("leader"), locks.clock().clone());
        let candidate = election.clone();
        let ended = tokio::spawn(async move {
            let run = candidate.run_gracefully(signal, secs(grace), async |_term, stop| {
                while !stop.is_requested() {
                    steps.lock().unwrap().push('(');
                    clock.sleep(secs(10)).await;
                    steps.lock().unwrap().push(')');
                    stop.sleep(secs(50)).await;
                }
                "stopped"
            });
            run.await.unwrap()
        });
        Self { locks, election, shutdown, ended }
    }

    /// The result, and the seconds that it took.
    async fn stop(self, world: &World) -> (Option<&'static str>, u64) {
        let start = world.now();
        drop(self.shutdown);
        (world.until(self.ended).await.unwrap(), world.now().since(start).as_secs())
    }
}

#[tokio::test]
async fn shutdown_lets_a_step_finish_within_the_grace_period() {
    // After how long the shutdown comes, the grace period, and what follows.
    for (after, grace, ended, expected) in
        [(3, 20, (Some("stopped"), 7), "()("), (3, 4, (None, 4), "(("), (15, 20, (Some("stopped"), 0), "()(")]
    {
        let (world, steps) = (World::new(), Arc::default());
        let leader = Periodic::start(&world, &steps, grace);
        world.settle().await;
        let [next, last] = [(); 2].map(|()| Periodic::start(&world, &steps, grace));
        world.advance(secs(after)).await;
        assert_eq!(last.stop(&world).await, (None, 0), "a standby needs no grace");
        assert_eq!(leader.stop(&world).await, ended);
        world.settle().await;
        assert_eq!((steps.lock().unwrap().as_str(), next.election.is_leader()), (expected, true));
    }
}

#[tokio::test]
async fn grace_period_ends_work_that_only_sleeps() {
    let world = World::new();
    let (election, clock) = (world.locks().election("leader"), world.locks().clock().clone());
    let run = election.run_gracefully(clock.sleep(secs(5)), ms(20), async |_term, stop| {
        for _ in 0..1000 {
            stop.sleep(secs(1)).await;
        }
    });
    assert_eq!(world.until(Box::pin(run)).await.unwrap(), None);
}

#[tokio::test]
async fn graceful_leader_has_a_second_term_unless_it_is_stopping() {
    let (world, steps) = (World::new(), Arc::default());
    let leader = Periodic::start(&world, &steps, 20);
    world.advance(secs(1)).await;
    world.lose("leader");
    world.advance(secs(1)).await;
    assert_eq!(*steps.lock().unwrap(), "((");
    drop(leader.shutdown);
    world.advance(secs(1)).await;
    assert!(leader.election.is_leader(), "during the grace period");
    world.lose("leader");
    assert_eq!(world.until(leader.ended).await.unwrap(), None);
    assert_eq!(*steps.lock().unwrap(), "((");
}

#[tokio::test]
async fn killed_leader_does_nothing_more_and_is_replaced_after_its_lease() {
    let (world, steps) = (World::new(), Arc::default());
    let leader = Periodic::start(&world, &steps, 20);
    world.settle().await;
    let standby = Periodic::start(&world, &steps, 20);
    world.advance(secs(61)).await;
    world.kill(&leader.locks);
    leader.ended.abort();
    world.advance(secs(20)).await;
    assert_eq!(*steps.lock().unwrap(), "()(", "the dropped guard releases nothing");
    world.advance(secs(25)).await;
    assert_eq!((steps.lock().unwrap().as_str(), standby.election.is_leader()), ("()(()", true));
    let resume = std::panic::AssertUnwindSafe(|| world.resume(&leader.locks));
    assert!(std::panic::catch_unwind(resume).is_err());
}

#[tokio::test]
async fn is_leader_follows_the_terms_of_a_handle_and_its_clones() {
    let world = World::new();
    let locks = world.locks();
    let election = locks.election("leader");
    assert!(!election.is_leader());
    let term = election.clone().options(LockOptions::new()).label("a").campaign().await.unwrap();
    assert!(election.is_leader() && !locks.election("leader").is_leader());
    let _lost = term.lost();
    term.unlock().await.unwrap();
    assert!(!election.is_leader());
    let _term = election.try_campaign().await.unwrap();
    assert!(election.is_leader());
    world.pause(&locks);
    world.advance(DEFAULT_TTL).await;
    assert!(!election.is_leader(), "the lease has expired");

    let election = blocking::connect("memory:").unwrap().election("leader");
    assert!(election.run(|_| election.is_leader()).unwrap() && !election.is_leader());
}
