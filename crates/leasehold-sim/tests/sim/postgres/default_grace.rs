//! The client's rules for the default grace period, after the promotion of a standby that lacks a lock.

use std::rc::Rc;
use std::time::Duration;

use leasehold::admin::Record;
use leasehold::clock::{claim_id, sleep};
use leasehold::store::{Acquired, Claim, Held, Name, Renewal, Revoked};
use leasehold::{Mode, Released, Result};
use leasehold_sim::backend::{Backend as _, add};
use leasehold_sim::network::silence;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted;
use leasehold_sim::stores::postgres::{Postgres, Replication};

const DIRECT: bool = false;
const POOLED: bool = true;

/// Two clients, of a primary whose standby has the record of its timeline.
async fn start(is_pooled: bool) -> (Rc<Postgres>, Rc<Process>, Rc<Process>) {
    let postgres = Postgres::start_with(Replication::Asynchronous, is_pooled);
    let layout = add(postgres.clone());
    let (one, other) = (Process::start(layout.clone()).await, Process::start(layout).await);
    sleep(secs(1)).await;
    (postgres, one, other)
}

fn fail_over(postgres: &Postgres, is_pooled: bool) {
    if is_pooled {
        postgres.cluster.fail_over_behind_pooler();
    } else {
        postgres.cluster.fail_over(secs(60));
    }
}

fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), claim_id(), secs(60))
}

async fn acquire(process: &Rc<Process>, claim: &Claim) -> Result<Acquired> {
    let claim = claim.clone();
    process.run(async move |process| process.store.acquire(&claim).await).await
}

async fn take(process: &Rc<Process>, claim: &Claim) -> Held {
    let Ok(Acquired::Granted(grant)) = acquire(process, claim).await else { panic!("not granted") };
    Held::new(claim, &grant)
}

async fn grace_left(process: &Rc<Process>, name: &str) -> Duration {
    acquire(process, &claim(name)).await.unwrap_err().grace_left().expect("a grace period")
}

/// Holds the lock `a` for half a minute. Returns whether it still had it at the end.
fn job(process: &Rc<Process>, mode: Mode, ttl: Duration) -> impl Future<Output = bool> + use<> {
    process.run(async move |process| {
        let guard = process.locks.mutex("a").mode(mode).ttl(ttl).lock().await.unwrap();
        sleep(secs(30)).await;
        guard.unlock().await.is_ok_and(|released| released == Released::Released)
    })
}

/// `before` runs just before the failover.
fn holder_survives(is_pooled: bool, ttl: Duration, before: fn(&Postgres, &Process)) {
    scripted(async move {
        let (postgres, holder, rival) = start(is_pooled).await;
        postgres.cluster.cut_off_standby(true);
        let job = job(&holder, Mode::Exclusive, ttl);
        sleep(secs(4)).await;
        before(&postgres, &holder);
        fail_over(&postgres, is_pooled);
        sleep(ms(100)).await;
        grace_left(&rival, "a").await;
        sleep(secs(8)).await;
        assert!(matches!(acquire(&rival, &claim("a")).await, Ok(Acquired::Busy(_))));
        assert!(job.await);
    });
}

#[test]
fn guard_keeps_its_lock_from_a_rival_that_has_reconnected() {
    holder_survives(DIRECT, secs(30), |_, _| {});
}

#[test]
fn guard_keeps_its_lock_behind_a_pooler_that_closes_no_connection() {
    holder_survives(POOLED, secs(30), |_, _| {});
}

#[test]
fn guard_with_a_long_ttl_notices_that_its_pooler_has_moved() {
    holder_survives(POOLED, secs(3600), |_, _| {});
}

#[test]
fn guard_with_a_long_ttl_notices_a_silent_primary() {
    holder_survives(DIRECT, secs(3600), |postgres, holder| {
        silence(holder.machine, postgres.cluster.primary());
    });
}

#[test]
fn heartbeat_admits_no_waiter_during_the_period() {
    scripted(async {
        let (postgres, holder, waiter) = start(POOLED).await;
        let (short, queued) =
            (Claim::new(Name::new("a").unwrap(), claim_id(), secs(3)), claim("a").with_queue(true));
        let mut held = take(&holder, &short).await;
        held.extend = Some(secs(60));
        let Ok(Acquired::Queued(ticket)) = acquire(&waiter, &queued).await else { panic!("not queued") };
        let woken = waiter.run(async move |process| process.store.wait_for_grant(&ticket).await);
        // The grant flushes the waiter's row.
        take(&holder, &claim("b")).await;
        postgres.cluster.cut_off_standby(true);
        let renewals = holder.run(async move |process| process.store.renew(&[held]).await).await;
        assert!(matches!(renewals[..], [Ok(Renewal::Renewed(_))]));
        sleep(secs(4)).await;
        // The standby shows the waiter behind a lease that has ended.
        fail_over(&postgres, POOLED);
        grace_left(&waiter, "c").await;
        woken.await;
        assert_eq!(postgres.holds(&queued.name), []);
    });
}

#[test]
fn reader_that_was_revoked_does_not_return_beside_its_revoker() {
    scripted(async {
        let (postgres, reader, operator) = start(DIRECT).await;
        let job = job(&reader, Mode::Shared, secs(3600));
        sleep(secs(4)).await;
        let by = claim("a").with_mode(Mode::Shared);
        let victim =
            Claim::new(by.name.clone(), postgres.holds(&by.name)[0].id, by.ttl).with_mode(Mode::Shared);
        let (victim, revoker) = (take(&operator, &victim).await, by.clone());
        let revoked = operator.run(async move |process| process.store.revoke(&victim, &revoker).await).await;
        assert!(matches!(revoked, Ok(Revoked::Revoked(_))));
        fail_over(&postgres, DIRECT);
        sleep(secs(5)).await;
        assert_eq!(postgres.holds(&by.name).iter().map(|hold| hold.id).collect::<Vec<_>>(), [by.id]);
        assert!(!job.await);
    });
}

#[test]
fn note_neither_starts_nor_awaits_the_period() {
    scripted(async {
        let (postgres, writer, rival) = start(DIRECT).await;
        let write = || {
            writer.run(async |process| {
                process.locks.write_note("a", "done", &Record::default(), secs(60)).await.unwrap();
            })
        };
        fail_over(&postgres, DIRECT);
        sleep(ms(100)).await;
        write().await;
        sleep(secs(20)).await;
        assert!(grace_left(&rival, "a").await > secs(5));
        grace_left(&writer, "a").await;
        write().await;
        assert!(grace_left(&rival, "a").await > secs(4));
    });
}

#[test]
fn renewal_starts_the_period_and_a_restart_causes_no_other() {
    scripted(async {
        let (postgres, holder, other) = start(DIRECT).await;
        let job = job(&holder, Mode::Exclusive, secs(30));
        sleep(secs(1)).await;
        fail_over(&postgres, DIRECT);
        sleep(secs(9)).await;
        take(&other, &claim("b")).await;
        postgres.cluster.restart(ms(100));
        sleep(secs(1)).await;
        take(&other, &claim("c")).await;
        assert!(job.await);
    });
}
