//! Elections, in simulated time.

use std::sync::{Arc, Mutex};

use leasehold::admin::Broken;
use leasehold::testing::World;
use leasehold::{DEFAULT_TTL, Guard, LockOptions, Locks, Name, blocking};
use tokio::sync::{Semaphore, oneshot};

use crate::common::{memory, secs};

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
