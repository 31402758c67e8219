//! Faults in a fixed order.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::clock::host::Branch;
use leasehold::clock::{claim_id, now, sleep};
use leasehold::store::{Acquired, Claim, Held, Name, Woken};
use leasehold::{ErrorKind, Released, Result};
use leasehold_sim::backend::{Backend as _, Layout, add};
use leasehold_sim::network::{Direction, Gate, connections};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::postgres::{Postgres, Replication};
use leasehold_sim::{scripted, scripted_with_grace};

async fn start(replication: Replication) -> (Rc<Postgres>, Rc<Process>, Rc<Process>) {
    let postgres = Postgres::start_with(replication, false);
    let layout: Layout = add(postgres.clone());
    (postgres, Process::start(layout.clone()).await, Process::start(layout).await)
}

fn claim(ttl: Duration) -> Claim {
    Claim::new(Name::new("a").unwrap(), claim_id(), ttl)
}

fn acquire(process: &Rc<Process>, claim: &Claim) -> impl Future<Output = Result<Acquired>> + use<> {
    let claim = claim.clone();
    process.run(async move |process| process.store.acquire(&claim).await)
}

async fn take(process: &Rc<Process>, claim: &Claim) -> Held {
    let Ok(Acquired::Granted(grant)) = acquire(process, claim).await else { panic!("not granted") };
    Held::new(claim, &grant)
}

async fn release(process: &Rc<Process>, held: Held) {
    process.run(async move |process| process.store.release(&held).await).await.unwrap();
}

async fn outlast_the_default_grace(process: &Rc<Process>) {
    sleep(ms(100)).await;
    sleep(acquire(process, &claim(secs(60))).await.unwrap_err().grace_left().unwrap() + ms(100)).await;
}

fn first_connection(process: &Process) -> Gate {
    connections(process.machine)[0]
}

#[test]
fn acquire_that_arrives_after_its_release_has_no_effect() {
    scripted(async {
        let (postgres, process, _) = start(Replication::None).await;
        let claim = claim(secs(60));
        first_connection(&process).hold(Direction::Up);
        assert_eq!(acquire(&process, &claim).await.unwrap_err().kind(), ErrorKind::Unknown);
        release(&process, Held::unanswered(&claim)).await;
        first_connection(&process).open(Direction::Up);
        sleep(secs(1)).await;
        assert_eq!(postgres.holds(&claim.name), []);
    });
}

#[test]
fn lease_of_a_late_hand_off_ends_before_the_server_frees_the_lock() {
    scripted(async {
        let (postgres, holder, waiter) = start(Replication::None).await;
        let (held, claim) = (take(&holder, &claim(secs(60))).await, claim(secs(20)).with_queue(true));
        let Ok(Acquired::Queued(ticket)) = acquire(&waiter, &claim).await else { panic!("not queued") };
        let woken = waiter.run(async move |process| process.store.wait_for_grant(&ticket).await);
        first_connection(&waiter).hold(Direction::Down);
        release(&holder, held).await;
        sleep(secs(1)).await;
        first_connection(&waiter).open(Direction::Down);
        let Woken::Granted { grant, sent } = woken.await else { panic!("not granted") };
        let end = waiter.machine.true_time(sent.boot.plus(grant.ttl));
        assert!(end <= postgres.holds(&claim.name)[0].until);
    });
}

#[test]
fn release_skips_a_waiter_whose_connection_has_closed() {
    scripted(async {
        let (postgres, holder, waiter) = start(Replication::None).await;
        let held = take(&holder, &claim(secs(60))).await;
        let [skipped, next] = [(); 2].map(|()| claim(secs(60)).with_queue(true));
        for (process, claim) in [(&waiter, &skipped), (&holder, &next)] {
            assert!(matches!(acquire(process, claim).await, Ok(Acquired::Queued(_))));
        }
        // Its next request times out, so it closes the connection.
        first_connection(&waiter).hold(Direction::Down);
        assert!(acquire(&waiter, &skipped).await.is_err());
        sleep(ms(100)).await;
        release(&holder, held).await;
        assert_eq!(
            (postgres.holds(&next.name)[0].id, postgres.waiters(&next.name)),
            (next.id, vec![skipped.id])
        );
    });
}

#[test]
fn release_after_a_restart_serves_a_waiter_that_has_not_reconnected() {
    scripted(async {
        let (postgres, holder, waiter) = start(Replication::None).await;
        let held = take(&holder, &claim(secs(60))).await;
        let [first, next] = [(); 2].map(|()| claim(secs(60)).with_queue(true));
        for (process, claim) in [(&waiter, &first), (&holder, &next)] {
            assert!(matches!(acquire(process, claim).await, Ok(Acquired::Queued(_))));
        }
        sleep(secs(1)).await;
        waiter.machine.pause(secs(4));
        postgres.cluster.restart(secs(1));
        sleep(secs(2)).await;
        release(&holder, held).await;
        assert_eq!(postgres.holds(&first.name)[0].id, first.id);
    });
}

#[test]
fn grant_that_the_synchronous_standby_lacks_is_not_reported() {
    let report = scripted(async {
        let (postgres, process, other) = start(Replication::Synchronous).await;
        postgres.cluster.cut_off_standby(true);
        let reply = acquire(&process, &claim(secs(60)));
        sleep(ms(100)).await;
        postgres.cluster.cancel_statements();
        assert_eq!(reply.await.unwrap_err().kind(), ErrorKind::Unknown);
        postgres.cluster.fail_over(secs(10));
        outlast_the_default_grace(&other).await;
        take(&other, &claim(secs(60))).await;
    });
    assert_eq!(report.branches[&Branch::UnreplicatedCommit], 1);
}

#[test]
fn guard_survives_the_promotion_of_a_standby_that_lacks_its_lock() {
    scripted_with_grace(secs(30), async {
        let (postgres, holder, rival) = start(Replication::Asynchronous).await;
        sleep(secs(31)).await;
        postgres.cluster.cut_off_standby(true);
        let job = holder.run(async |process| {
            let guard = process.locks.mutex("a").ttl(secs(30)).lock().await.unwrap();
            sleep(secs(90)).await;
            guard.unlock().await.unwrap()
        });
        sleep(secs(1)).await;
        postgres.cluster.fail_over(secs(10));
        sleep(secs(1)).await;
        assert!(acquire(&rival, &claim(secs(30))).await.unwrap_err().grace_left().is_some());
        sleep(secs(31)).await;
        assert!(matches!(acquire(&rival, &claim(secs(30))).await, Ok(Acquired::Busy(_))));
        assert_eq!(job.await, Released::Released);
    });
}

#[test]
fn crash_undoes_only_the_release_of_a_short_lease() {
    for (ttl, holds) in [(secs(50), 1), (secs(70), 0)] {
        scripted(async move {
            let (postgres, process, _) = start(Replication::None).await;
            let claim = claim(ttl);
            release(&process, take(&process, &claim).await).await;
            postgres.cluster.restart(ms(100));
            assert_eq!(postgres.holds(&claim.name).len(), holds);
        });
    }
}

#[test]
fn claim_whose_release_was_undone_gets_its_former_token() {
    scripted(async {
        let (postgres, process, _) = start(Replication::Synchronous).await;
        let claim = claim(secs(50));
        let held = take(&process, &claim).await;
        release(&process, held.clone()).await;
        postgres.cluster.fail_over(secs(10));
        outlast_the_default_grace(&process).await;
        assert_eq!(take(&process, &claim).await.token, held.token);
    });
}

#[test]
fn answered_release_of_a_long_lease_survives_a_failover_although_its_first_commit_was_cancelled() {
    scripted(async {
        let (postgres, process, _) = start(Replication::Synchronous).await;
        let claim = claim(secs(600));
        let held = take(&process, &claim).await;
        postgres.cluster.cut_off_standby(true);
        let released = process.run(async move |process| {
            while process.store.release(&held).await.is_err() {
                sleep(ms(500)).await;
            }
        });
        sleep(secs(10)).await;
        postgres.cluster.fail_over(secs(10));
        released.await;
        assert_eq!(postgres.holds(&claim.name), []);
    });
}

#[test]
fn waiter_that_is_woken_and_not_polled_loses_the_lock_after_one_lease() {
    scripted(async {
        let (_, holder, waiter) = start(Replication::None).await;
        let (held, hung) = (take(&holder, &claim(secs(60))).await, claim(secs(5)).with_queue(true));
        let Ok(Acquired::Queued(ticket)) = acquire(&waiter, &hung).await else { panic!("not queued") };
        let (resume, resumed) = tokio::sync::oneshot::channel();
        let woken = waiter.run(async move |process| {
            let mut wait = process.store.wait_for_grant(&ticket);
            assert!(futures_util::FutureExt::now_or_never(&mut wait).is_none());
            resumed.await.unwrap();
            wait.await
        });
        release(&holder, held).await;
        let released = now();
        holder.run(async |process| drop(process.locks.mutex("a").lock().await.unwrap())).await;
        assert!((ms(4900)..ms(5100)).contains(&now().since(released)));
        resume.send(()).unwrap();
        assert!(matches!(woken.await, Woken::Look));
    });
}

#[test]
fn busy_callers_that_begin_at_different_times_come_to_share_their_commits() {
    scripted(async {
        let (_postgres, process, _) = start(Replication::None).await;
        let cycles = |number: u32| {
            process.run(async move |process| {
                sleep(ms(1) * number / 7).await;
                let (mutex, began) = (process.locks.mutex(number.to_string()), now());
                for _ in 0..100 {
                    assert_eq!(mutex.lock().await.unwrap().unlock().await.unwrap(), Released::Released);
                }
                now().since(began)
            })
        };
        let alone = cycles(0).await;
        let slowest = join_all((0..8).map(cycles)).await.into_iter().max().unwrap();
        // Two groups that take turns would need twice as long.
        assert!(slowest < alone * 3 / 2, "{slowest:?} against {alone:?}");
    });
}

#[test]
fn lease_that_a_heartbeat_finds_counts_from_its_request() {
    scripted(async {
        // Behind a pooler, no notification announces the grant.
        let postgres = Postgres::start_with(Replication::None, true);
        let layout = add(postgres.clone());
        let (holder, waiter) = (Process::start(layout.clone()).await, Process::start(layout).await);
        let (held, claim) = (take(&holder, &claim(secs(60))).await, claim(secs(20)).with_queue(true));
        let Ok(Acquired::Queued(ticket)) = acquire(&waiter, &claim).await else { panic!("not queued") };
        let woken = waiter.run(async move |process| process.store.wait_for_grant(&ticket).await);
        first_connection(&waiter).hold(Direction::Down);
        release(&holder, held).await;
        sleep(secs(1)).await;
        first_connection(&waiter).open(Direction::Down);
        let Woken::Granted { grant, sent } = woken.await else { panic!("not granted") };
        let end = waiter.machine.true_time(sent.boot.plus(grant.ttl));
        assert!(end <= postgres.holds(&claim.name)[0].until);
    });
}

#[test]
fn hand_off_from_before_the_latest_request_is_no_grant() {
    scripted(async {
        let (_postgres, other, waiter) = start(Replication::None).await;
        let (held, mine) = (take(&other, &claim(secs(60))).await, claim(secs(20)).with_queue(true));
        assert!(matches!(acquire(&waiter, &mine).await, Ok(Acquired::Queued(_))));
        sleep(ms(100)).await;
        // The claim gets the lock and loses it, and is resent before it hears of either.
        first_connection(&waiter).hold(Direction::Down);
        release(&other, held).await;
        release(&other, Held::queued(&mine, 0)).await;
        take(&other, &claim(secs(60))).await;
        let resent = acquire(&waiter, &mine);
        sleep(ms(100)).await;
        first_connection(&waiter).open(Direction::Down);
        let Ok(Acquired::Queued(ticket)) = resent.await else { panic!("not queued") };
        let woken = waiter.run(async move |process| process.store.wait_for_grant(&ticket).await).await;
        assert!(matches!(woken, Woken::Look), "{woken:?}");
    });
}

#[test]
fn released_waiter_leaves_the_queue() {
    scripted(async {
        let (postgres, holder, waiter) = start(Replication::None).await;
        take(&holder, &claim(secs(60))).await;
        let mine = claim(secs(60)).with_queue(true);
        let Ok(Acquired::Queued(ticket)) = acquire(&waiter, &mine).await else { panic!("not queued") };
        release(&waiter, Held::queued(&mine, ticket.session)).await;
        assert_eq!(postgres.waiters(&mine.name), []);
    });
}

#[test]
fn read_that_waits_for_a_rewrite_sees_the_holder() {
    scripted(async {
        let (postgres, holder, reader) = start(Replication::None).await;
        let held = take(&holder, &claim(secs(60))).await;
        postgres.cluster.is_rewriting.set(true);
        let view = reader.run(async |process| process.locks.show("a").await).await.unwrap();
        assert_eq!(view.holder.and_then(|holder| holder.id), Some(held.id));
    });
}
