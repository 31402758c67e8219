//! The holder changes during a break, a takeover or the stop of a job, or before a job's time limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join;
use leasehold::admin::{Broken, LockView, Page, Query};
use leasehold::clock::{now, sleep};
use leasehold::once::{Begun, DAY, Entry, Outcome, RunLog, Schedule};
use leasehold::store::{Claim, Held, Store};
use leasehold::{ErrorKind, Guard, Locks, Result, Status};
use leasehold_sim::network::Fate::{Delivered, Slow};
use leasehold_sim::network::{script, take_down};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted;
use tokio::sync::Notify;

use crate::claims::{nodes, on, quorum};
use crate::etcd::name;
use crate::hooked::{Hooked, Hooks};
use crate::setup::{holders, on_memory};

const TTL: Duration = secs(10);

async fn lock(process: &Process) -> Guard {
    process.locks.mutex("a").ttl(TTL).lock().await.unwrap()
}

#[test]
fn break_spares_a_holder_that_arrives_between_its_read_and_its_revocation() {
    on_memory(async |memory, process| {
        let first = lock(&process).await;
        script(memory.machine, [Delivered, Slow(ms(200))]);
        let broken = process.locks.break_lock("a", first.fencing_token(), "hangs", TTL);
        let change = async {
            sleep(ms(100)).await;
            first.unlock().await.unwrap();
            lock(&process).await
        };
        let (broken, next) = join(broken, change).await;
        let Ok(Broken::HolderChanged(holder)) = broken else { panic!("{broken:?}") };
        assert_eq!(holder.token, Some(next.fencing_token()));
        assert_eq!(holders(&*memory, &name()), [next.claim_id()]);
        assert_eq!(process.locks.note("a", "break").await.unwrap(), None);
    });
}

#[test]
fn takeover_whose_lease_ends_before_its_confirmation_gives_no_guard() {
    on_memory(async |memory, process| {
        let handle = lock(&process).await.hand_over().await.unwrap();
        // A read, the revocation, another read, and the renewal that confirms it.
        script(memory.machine, [Delivered, Delivered, Delivered, Slow(ms(1500))]);
        let rival = async {
            sleep(ms(1200)).await;
            process.locks.mutex("a").try_lock().await.expect("the lease is over")
        };
        let (taken, rival) = join(process.locks.mutex("a").ttl(secs(1)).take_over(&handle), rival).await;
        assert_eq!(taken.unwrap_err().kind(), ErrorKind::Lost);
        sleep(ms(100)).await;
        assert_eq!(holders(&*memory, &name()), [rival.claim_id()]);
    });
}

/// Stalls before the third read of the lock. `stop_job` has then read it for the history and for the holder's token,
/// and is about to break it.
#[derive(Debug)]
struct StallingBeforeBreak {
    store: Arc<dyn Store>,
    reads: AtomicUsize,
    stalled: Notify,
}

#[async_trait]
impl Hooks for StallingBeforeBreak {
    fn inner(&self) -> &dyn Store {
        &*self.store
    }
    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        if matches!(query, Query::One(asked) if *asked == name())
            && self.reads.fetch_add(1, Ordering::Relaxed) == 2
        {
            self.stalled.notify_one();
            sleep(ms(100)).await;
        }
        self.store.inspect(query).await
    }
}

/// Stops the job, and runs `change` just before the break.
async fn stop_during<T>(process: &Process, change: impl Future<Output = T>) -> (Result<Option<Entry>>, T) {
    let (store, reads, stalled) = (process.store.clone(), AtomicUsize::new(0), Notify::new());
    let store = Arc::new(Hooked(StallingBeforeBreak { store, reads, stalled }));
    let operator = Locks::over(store.clone()).unwrap();
    join(Box::pin(operator.stop_job("a", "")), async {
        store.stalled.notified().await;
        change.await
    })
    .await
}

#[test]
fn stop_spares_the_next_holder_of_the_lock() {
    on_memory(async |memory, process| {
        let guard = lock(&process).await;
        let _log = Box::pin(RunLog::start(&guard)).await.unwrap();
        let change = async {
            guard.unlock().await.unwrap();
            lock(&process).await
        };
        let (stopped, next) = Box::pin(stop_during(&process, change)).await;
        let error = stopped.unwrap_err();
        assert!(error.kind() == ErrorKind::Busy && error.to_string().contains("no longer has"), "{error}");
        assert_eq!(holders(&*memory, &name()), [next.claim_id()]);
    });
}

#[test]
fn stop_succeeds_although_a_node_leaves_and_the_quorum_shows_another_token() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |process| {
            let guard = lock(&process).await;
            let _log = Box::pin(RunLog::start(&guard)).await.unwrap();
            // Each of these nodes gets the lock again, with a token of its own.
            for node in &nodes[..2] {
                take_down(node.machine, TTL * 2);
                sleep(TTL * 6).await;
            }
            let shown = async || process.locks.show("a").await.unwrap().holder.unwrap().token;
            let change = async {
                let before = shown().await;
                take_down(nodes[1].machine, TTL * 6);
                assert_ne!(shown().await, before);
            };
            let (stopped, ()) = Box::pin(stop_during(&process, change)).await;
            assert!(stopped.unwrap().is_some());
            assert_eq!(guard.status(), Status::Lost);
        })
        .await;
    });
}

#[test]
fn time_limit_of_a_lost_run_does_not_overwrite_the_result_of_its_successor() {
    // The first renewal comes after about a second.
    for (limit, has_noticed) in [(secs(5), true), (ms(500), false)] {
        on_memory(async move |_, process| {
            let (job, slot) = (process.locks.mutex("a"), Schedule::every(DAY).unwrap().slot("v8").unwrap());
            let (limited, began) = (job.clone().max_hold(limit), now());
            let begun = Box::pin(limited.begin_once(&slot)).await.unwrap();
            let Begun::Due(stuck, _run) = begun else { panic!("it is due") };
            process
                .store
                .release(&Held::unanswered(&Claim::new(name(), stuck.claim_id(), TTL)))
                .await
                .unwrap();
            let run = async || Box::pin(job.run_once(&slot, async |_| Ok::<_, ()>(()))).await.unwrap();
            assert!(matches!(run().await, Outcome::Ran(_)));
            sleep(began.plus(limit).since(now())).await;
            assert_eq!(stuck.status() == Status::Lost, has_noticed);
            sleep(secs(10)).await;
            assert!(matches!(run().await, Outcome::Skipped(past) if past.run.code() == 0));
        });
    }
}
