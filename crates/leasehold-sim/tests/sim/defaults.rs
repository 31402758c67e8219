//! Calls with default settings, which must give neither a second holder nor a false success.

use std::sync::Arc;

use leasehold::clock::sleep;
use leasehold::keyed::{KeyedLocks, with_key};
use leasehold::once::{Begun, DAY, Outcome, Schedule};
use leasehold::{Error, ErrorKind, Locks};
use leasehold_sim::network::Fate::Refused;
use leasehold_sim::network::script;
use leasehold_sim::random::secs;

use crate::setup::on_memory;

async fn is_held(locks: &Locks) -> bool {
    locks.show("a").await.unwrap().holder.is_some()
}

#[test]
fn with_key_holds_its_key_for_as_long_as_its_work() {
    on_memory(async |_, process| {
        let (keys, locks) = (Arc::new(KeyedLocks::new(&process.locks)), process.locks.clone());
        let work = with_key(&keys, "a", async move |_| {
            sleep(secs(600)).await;
            is_held(&locks).await
        });
        assert!(work.await.unwrap());
        assert!(!is_held(&process.locks).await);
    });
}

#[test]
fn lock_that_is_leaked_during_an_outage_lasts_for_its_lease() {
    on_memory(async |node, process| {
        let guard = process.locks.mutex("a").ttl(secs(100)).lock().await.unwrap();
        script(node.machine, [Refused]);
        guard.leak().await.unwrap_err();
        sleep(secs(90)).await;
        assert!(is_held(&process.locks).await);
        sleep(secs(20)).await;
        assert!(!is_held(&process.locks).await);
    });
}

#[test]
fn tick_that_has_failed_is_an_error_for_the_next_caller() {
    on_memory(async |_, process| {
        let (job, daily) = (process.locks.mutex("a"), Schedule::every(DAY).unwrap());
        assert!(matches!(
            Box::pin(job.run_once(&daily, async |_| Err::<(), _>(()))).await.unwrap(),
            Outcome::Ran(_)
        ));
        let next = Box::pin(job.run_once(&daily, async |_| Ok::<_, Error>(()))).await.unwrap();
        assert_eq!(next.into_result().unwrap_err().kind(), ErrorKind::RunFailed);
    });
}

#[test]
fn run_that_may_have_finished_is_retried_only_on_request() {
    on_memory(async |_, process| {
        let job = process.locks.mutex("a");
        let yearly = Schedule::cron_in("@yearly", "UTC").unwrap().retry_failed(true);
        let Begun::Due(guard, mut run) = Box::pin(job.begin_once(&yearly)).await.unwrap() else { panic!() };
        run.mark_unconfirmed();
        Box::pin(run.finish(guard, 121)).await.unwrap();
        let next = Box::pin(job.run_once(&yearly, async |_| Ok::<_, Error>(()))).await.unwrap();
        assert!(
            matches!(&next, Outcome::Skipped(past) if past.run.may_have_finished() && !past.run.was_stopped())
        );
        assert_eq!(next.into_result().unwrap_err().kind(), ErrorKind::RunFailed);
        let rerun = leasehold::internal::as_rerun(yearly);
        assert!(matches!(
            Box::pin(job.run_once(&rerun, async |_| Ok::<_, ()>(()))).await,
            Ok(Outcome::Ran(_))
        ));
    });
}

#[test]
fn slot_counts_from_its_end_only_if_it_outlasts_its_period() {
    on_memory(async |_, process| {
        let slot = Schedule::every(secs(100)).unwrap().slot("v8").unwrap();
        for (name, takes, remembered) in [("slow", 150, 100), ("quick", 40, 60)] {
            let job = process.locks.mutex(name);
            let runs = async || {
                let work = job.run_once(&slot, async |_| {
                    sleep(secs(takes)).await;
                    Ok::<_, ()>(())
                });
                matches!(Box::pin(work).await.unwrap(), Outcome::Ran(_))
            };
            assert!(runs().await, "{name}");
            sleep(secs(remembered - 5)).await;
            assert!(!runs().await, "{name}");
            sleep(secs(10)).await;
            assert!(runs().await, "{name}");
        }
    });
}

#[test]
fn call_without_a_zone_is_refused_if_the_job_has_another() {
    on_memory(async |_, process| {
        let (job, ours) = (process.locks.mutex("a"), Schedule::cron("0 2 * * *").unwrap());
        // No host is expected in this zone.
        let theirs = Schedule::cron_in("0 2 * * *", "Australia/Eucla").unwrap();
        assert!(matches!(
            Box::pin(job.run_once(&theirs, async |_| Ok::<_, ()>(()))).await.unwrap(),
            Outcome::Ran(_)
        ));
        let second = Box::pin(job.run_once(&ours, async |_| Ok::<_, ()>(()))).await;
        assert_eq!(second.unwrap_err().kind(), ErrorKind::Invalid);
    });
}
