//! Several callers change the same note of a job at once.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::{join, join_all};
use leasehold::admin::{LockView, Page, Query, Record};
use leasehold::clock::{now, sleep};
use leasehold::once::{DAY, JobState};
use leasehold::store::{Acquired, Claim, Store};
use leasehold::{ErrorKind, Locks, Result};
use leasehold_sim::process::Process;
use leasehold_sim::random::secs;
use leasehold_sim::stores::STORES;
use leasehold_sim::{report, scripted};

use crate::hooked::{Hooked, Hooks};
use crate::setup::on_memory;

const HOSTS: usize = 24;

fn simultaneous_pauses_never_lift_the_pause(store: &str) {
    let start = STORES.iter().find(|kind| kind.name == store).unwrap().start;
    scripted(async move {
        report::set_tracing(false);
        let layout = start();
        let hosts = join_all((0..HOSTS).map(|_| Process::start(layout.clone()))).await;
        let monitor = Process::start(layout).await;
        let watching = monitor.run(async move |monitor| {
            monitor.locks.pause_job("a", secs(600), "first").await.unwrap();
            let is_done = Cell::new(false);
            let extend = async |host: std::rc::Rc<Process>| host.locks.pause_job("a", secs(900), "").await;
            let pausing = async {
                let results = join_all(hosts.iter().map(|host| host.run(extend))).await;
                is_done.set(true);
                results
            };
            let looking = async {
                while !is_done.get() {
                    assert!(monitor.locks.note("a", "leasehold-orders").await.unwrap().is_some());
                }
            };
            let (results, ()) = join(pausing, looking).await;
            assert!(results.iter().all(Result::is_ok), "{results:?}");
            assert_eq!(monitor.locks.job("a").await.unwrap().unwrap().state, JobState::Paused);
        });
        watching.await;
    });
}

#[test]
fn simultaneous_pauses_never_lift_the_pause_on_memory() {
    simultaneous_pauses_never_lift_the_pause("memory");
}

#[test]
#[ignore = "needs cpu-time"]
fn simultaneous_pauses_never_lift_the_pause_on_any_server() {
    for store in ["redis", "sentinel", "cluster", "postgres", "etcd", "consul", "kubernetes"] {
        simultaneous_pauses_never_lift_the_pause(store);
    }
}

/// A store on which a rival always comes first.
#[derive(Debug)]
struct Contested {
    store: Arc<dyn Store>,
    rival: Locks,
    turns: AtomicU32,
}

impl Contested {
    fn locks(process: &Process) -> Locks {
        let (store, rival) = (process.store.clone(), process.locks.clone());
        Locks::over(Arc::new(Hooked(Self { store, rival, turns: AtomicU32::new(0) }))).unwrap()
    }
}

#[async_trait::async_trait]
impl Hooks for Contested {
    fn inner(&self) -> &dyn Store {
        &*self.store
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let page = self.store.inspect(query).await;
        sleep(secs(1)).await;
        let reason = format!("rival {}", self.turns.fetch_add(1, Ordering::Relaxed));
        self.rival.pause_job("a", DAY, &reason).await?;
        page
    }

    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.rival.write_note("a", "memo", &Record::default(), DAY).await?;
        self.store.acquire(claim).await
    }
}

#[test]
fn change_that_always_comes_second_gives_up_in_time_and_writes_nothing() {
    on_memory(async |_, process| {
        process.locks.pause_job("a", DAY, "first").await.unwrap();
        let began = now();
        let error = Contested::locks(&process).resume_job("a").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Busy, "{error}");
        assert!((secs(30)..secs(32)).contains(&now().since(began)));
        assert!(process.locks.job("a").await.unwrap().unwrap().pause.unwrap().reason.starts_with("rival"));
    });
}

#[test]
fn write_that_gives_up_leaves_the_rivals_note() {
    on_memory(async |_, process| {
        let written = Contested::locks(&process).write_note("a", "memo", &Record::default(), DAY).await;
        assert_eq!(written.unwrap_err().kind(), ErrorKind::Busy);
        assert!(process.locks.note("a", "memo").await.unwrap().is_some());
    });
}
