//! Examples of 0.1.9, which the sweeps must catch. Only their work is replaced.

use std::time::Duration;

use axum::http::StatusCode;
use leasehold::{ErrorKind, Locks};

use super::Event::{Busy, HangUp, HangUpInQueue, Loss, ReleaseFails, Shutdown, Sigterm, WorkFails};
use super::{handler, job, leader};
use crate::ledger::Ledger;

#[test]
fn example_that_does_nothing_fails_every_event() {
    handler("lock", &handler::EVENTS, async |_, _| true);
    job("lock", &job::EVENTS, async |_, _| true);
    leader("lock", &leader::EVENTS, async |_, _, _| true);
}

#[test]
fn refund_pays_twice_after_a_hang_up_and_hides_a_failure() {
    async fn refund(locks: &Locks, pay_out: impl Future<Output = ()>) -> leasehold::Result<StatusCode> {
        let order = locks.mutex("lock:order:7").max_wait(Duration::from_secs(1));
        match order.run(async |_held| pay_out.await).await {
            Ok(()) => Ok(StatusCode::OK),
            Err(error) if error.kind() == ErrorKind::Busy => Ok(StatusCode::CONFLICT),
            Err(error) if error.is_transient() => Ok(StatusCode::SERVICE_UNAVAILABLE),
            Err(error) => Err(error),
        }
    }
    handler("lock:order:7", &[HangUp, Shutdown, WorkFails], async |locks, ledger| {
        let pay_out = async { drop(ledger.write_once().await) };
        refund(&locks, pay_out).await.is_ok_and(|status| status.is_success())
    });
}

#[test]
fn spawned_run_pays_twice_at_a_shutdown() {
    async fn pay(locks: &Locks, ledger: Ledger) -> anyhow::Result<()> {
        let lock = locks.mutex("lock:order:7");
        let payment =
            lock.max_wait(Duration::from_secs(5)).max_queue(10).run(async move |_| ledger.write_once().await);
        tokio::spawn(payment).await??
    }
    handler("lock:order:7", &[Shutdown, HangUpInQueue], async |locks, ledger| {
        pay(&locks, ledger).await.is_ok()
    });
}

#[test]
fn coupon_is_an_error_if_only_its_unlock_fails() {
    async fn issue(locks: &Locks, ledger: Ledger) -> anyhow::Result<()> {
        let coupon = locks.mutex("lock:coupon:spring").max_wait(Duration::from_secs(1)).max_queue(20);
        let guard = coupon.lock().await?;
        ledger.write_once().await?;
        guard.unlock().await?;
        Ok(())
    }
    let failures = [HangUp, Shutdown, ReleaseFails];
    handler("lock:coupon:spring", &failures, async |locks, ledger| issue(&locks, ledger).await.is_ok());
}

#[test]
fn first_election_hands_over_during_a_write() {
    async fn lead(locks: &Locks, ledger: &Ledger, shutdown: impl Future) -> anyhow::Result<()> {
        let schedule = async || -> anyhow::Result<()> {
            ledger.clone().write_once().await?;
            std::future::pending().await
        };
        let election = locks.election("scheduler").ttl(Duration::from_secs(10)).label("10.0.0.7:8080");
        election.run_until(shutdown, async |_term| schedule().await).await?.transpose()?;
        Ok(())
    }
    leader("scheduler", &[Sigterm], async |locks, ledger, shutdown| {
        lead(&locks, &ledger, shutdown).await.is_ok()
    });
}

#[test]
fn graceful_leader_takes_an_error_for_a_shutdown() {
    leader("scheduler", &[WorkFails], async |locks, ledger, shutdown| {
        let (period, grace) = (Duration::from_secs(60), Duration::from_secs(20));
        let leading = locks.election("scheduler").run_gracefully(shutdown, grace, async |_term, stop| {
            while !stop.is_requested() {
                ledger.clone().write_once().await?;
                stop.sleep(period).await;
            }
            anyhow::Ok(())
        });
        leading.await.is_ok()
    });
}

#[test]
fn job_that_watches_for_a_loss_reports_it_as_a_success() {
    async fn bill(locks: &Locks, ledger: Ledger) -> anyhow::Result<()> {
        let guard = locks.mutex("bill").lock().await?;
        tokio::select! {
            loss = guard.lost() => eprintln!("stopped: {loss}"),
            result = ledger.write_once() => {
                result?;
                guard.unlock().await?;
            }
        }
        Ok(())
    }
    job("bill", &[Loss, ReleaseFails], async |locks, ledger| bill(&locks, ledger).await.is_ok());
}

#[test]
fn job_that_gives_up_reports_it_as_a_success() {
    async fn report(locks: &Locks, ledger: Ledger) -> anyhow::Result<()> {
        let report = locks.mutex("report").max_wait(Duration::from_secs(5));
        match report.run(async |_| ledger.write_once().await).await {
            Err(error) if error.kind() == ErrorKind::Busy => println!("{error}"),
            result => result??,
        }
        Ok(())
    }
    job("report", &[Busy], async |locks, ledger| report(&locks, ledger).await.is_ok());
}
