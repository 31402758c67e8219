//! Changes of etcd's leader, and the moves to new leases that protect locks from a deposed one.

use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use leasehold::admin::{Handle, Query};
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Held, Renewal, Revoked, Store};
use leasehold::{ErrorKind, Mode, Status};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::checks::Belief;
use leasehold_sim::machine::elapsed;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted;
use leasehold_sim::stores::etcd::Etcd;

use crate::claims::claim;
use crate::etcd::{TTL, granted, lock, name, start, unlock, with_claim};
use crate::goodput::ONE_OF_THREE;
use crate::setup::{holders, on_one};

async fn stall(etcd: &Etcd) {
    let timers = etcd.stall_leader();
    sleep(TTL * 2).await;
    etcd.resume(timers);
}

async fn renew(store: &dyn Store, held: &Held) {
    let reply = store.renew(std::slice::from_ref(held)).await;
    assert!(matches!(reply[..], [Ok(Renewal::Renewed(left))] if left > secs(59)), "{reply:?}");
}

async fn handle_of(process: &Rc<Process>) -> Handle {
    let guard = lock(process).await;
    process.run(async move |_| guard.hand_over().await.unwrap()).await
}

fn renew_handle(process: &Rc<Process>, handle: &Handle) -> impl Future<Output = ()> + use<> {
    let handle = handle.clone();
    process.run(async move |process| {
        let reply = process.locks.renew(&handle, TTL).await;
        assert!(matches!(reply, Ok(Renewal::Renewed(TTL))), "{reply:?}");
    })
}

#[test]
fn holder_keeps_its_lock_when_a_deposed_leader_returns() {
    for mode in [Mode::Exclusive, Mode::Shared, ONE_OF_THREE] {
        on_one(Etcd::start, async move |etcd, process| {
            let guard = process.locks.mutex("a").mode(mode).ttl(TTL).lock().await.unwrap();
            for _ in 0..3 {
                stall(&etcd).await;
                assert_eq!(
                    (guard.status(), holders(&*etcd, &name())),
                    (Status::Held, vec![guard.claim_id()])
                );
            }
            let shown = process.locks.show("a").await.unwrap().holder.unwrap();
            assert_eq!((shown.token, etcd.leases()), (Some(guard.fencing_token()), 1));
        });
    }
}

#[test]
fn waiter_keeps_its_place_and_gets_a_lease_that_a_deposed_leader_cannot_end() {
    for (mode, renew) in [(Mode::Exclusive, true), (Mode::Exclusive, false), (Mode::Shared, true)] {
        scripted(async move {
            let (etcd, [holder, waiter]) = start().await;
            let held = lock(&holder).await;
            let granted = waiter.run(async move |waiter| {
                let guard = waiter.locks.mutex("a").mode(mode).ttl(TTL).renew(renew).lock().await.unwrap();
                (Belief::of(&guard, &waiter.layout).grant(), guard)
            });
            sleep(ms(100)).await;
            let queued = etcd.waiters(&name());
            stall(&etcd).await;
            assert_eq!(etcd.waiters(&name()), queued);
            let timers = etcd.stall_leader();
            sleep(TTL * 2).await;
            let next_token = held.fencing_token().get() + 1;
            unlock(&holder, held).await;
            let (_belief, guard) = timeout_at(now().plus(ms(100)), granted).await.expect("a prompt hand-off");
            etcd.resume(timers);
            assert_eq!((holders(&*etcd, &name()), guard.fencing_token().get()), (queued, next_token));
        });
    }
}

#[test]
fn new_lock_does_not_rely_on_a_pooled_lease_of_the_deposed_leader() {
    scripted(async {
        let (etcd, [process]) = start().await;
        unlock(&process, lock(&process).await).await;
        let timers = etcd.stall_leader();
        sleep(TTL + secs(1)).await;
        let guard = lock(&process).await;
        etcd.resume(timers);
        assert_eq!(holders(&*etcd, &name()), [guard.claim_id()]);
    });
}

#[test]
fn lease_whose_grant_is_answered_after_an_election_is_replaced() {
    with_claim(async |etcd, store, mine| {
        etcd.delay_next_grant(ms(500));
        let election = async {
            sleep(ms(250)).await;
            etcd.stall_leader()
        };
        let (grant, timers) = join(granted(store, &mine), election).await;
        sleep(secs(30)).await;
        renew(store, &Held::new(&mine, &grant)).await;
        sleep(secs(35)).await;
        etcd.resume(timers);
        assert_eq!(holders(etcd, &name()), [mine.id]);
    });
}

#[test]
fn keep_alive_after_the_end_of_a_lease_does_not_count() {
    with_claim(async |etcd, store, mine| {
        let mine = mine.with_renewals(false);
        let held = Held::new(&mine, &granted(store, &mine).await);
        sleep(secs(50)).await;
        let timers = etcd.stall_revocations();
        sleep(secs(12)).await;
        renew(store, &held).await;
        etcd.resume(timers);
        assert_eq!(holders(etcd, &name()), [mine.id]);
    });
}

#[test]
fn repeated_revocation_promises_no_time_that_a_deposed_leader_can_end() {
    with_claim(async |etcd, store, mine| {
        let (held, by) = (Held::new(&mine, &granted(store, &mine).await), claim("a", secs(60)));
        let _ = store.revoke(&held, &by).await.unwrap();
        let timers = etcd.stall_leader();
        sleep(secs(30)).await;
        assert!(matches!(store.revoke(&held, &by).await, Ok(Revoked::Revoked(left)) if left > secs(59)));
        sleep(secs(35)).await;
        etcd.resume(timers);
        assert_eq!(holders(etcd, &name()), [by.id]);
    });
}

#[test]
fn full_server_renews_a_lock_only_until_the_next_election() {
    with_claim(async |etcd, store, mine| {
        let held = [Held::new(&mine, &granted(store, &mine).await)];
        etcd.set_full(true);
        renew(store, &held[0]).await;
        etcd.stall_leader();
        assert_eq!(store.renew(&held).await.remove(0).unwrap_err().kind(), ErrorKind::Rejected);
        etcd.set_full(false);
        renew(store, &held[0]).await;
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn concurrent_renewals_of_a_handle_outlast_a_deposed_leader_and_leave_one_lease() {
    scripted(async {
        let (etcd, processes) = start::<4>().await;
        let handle = handle_of(&processes[0]).await;
        let timers = etcd.stall_leader();
        for _ in 0..15 {
            join_all(processes.iter().chain(&processes).map(|process| renew_handle(process, &handle))).await;
            sleep(ms(500)).await;
        }
        assert_eq!(etcd.leases(), 1);
        etcd.resume(timers);
        assert_eq!(holders(&*etcd, &name()), [handle.claim_id()]);
        renew_handle(&processes[0], &handle).await;
        let newcomer = Process::start(processes[0].layout.clone()).await;
        newcomer.run(async move |it| assert!(it.locks.release(&handle).await.is_ok())).await;
        sleep(ms(50)).await;
        assert_eq!(etcd.leases(), 0);
    });
}

#[test]
fn delayed_move_of_a_handle_does_not_shorten_a_later_renewal() {
    scripted(async {
        let (etcd, [first, second]) = start().await;
        let handle = handle_of(&first).await;
        etcd.delay_next_grant(ms(1500));
        let delayed = renew_handle(&second, &handle);
        sleep(secs(1)).await;
        let renewed_at = elapsed();
        renew_handle(&first, &handle).await;
        delayed.await;
        assert!(etcd.holds(&name())[0].until + ms(100) >= renewed_at + TTL);
    });
}

#[test]
fn shorter_renewal_of_a_handle_does_not_shorten_its_lease() {
    scripted(async {
        let (etcd, [first, second]) = start().await;
        let handle = handle_of(&first).await;
        let before = etcd.holds(&name())[0].until;
        let _ = second.run(async move |second| second.locks.renew(&handle, secs(2)).await.unwrap()).await;
        assert!(etcd.holds(&name())[0].until >= before);
    });
}

#[test]
fn keep_alive_goes_to_another_member_after_each_timeout() {
    on_one(
        || Etcd::with_members(3),
        async |etcd, process| {
            let mine = claim("a", secs(60));
            let held = [Held::new(&mine, &granted(&*process.store, &mine).await)];
            etcd.hang_keep_alives(&etcd.servers()[..2]);
            for _ in 0..2 {
                assert!(process.store.renew(&held).await[0].is_err());
            }
            renew(&*process.store, &held[0]).await;
        },
    );
}

#[test]
fn lock_that_moves_while_it_is_inspected_shows_its_remaining_time() {
    scripted(async {
        let (_etcd, [holder, operator]) = start().await;
        let handle = handle_of(&holder).await;
        let script = operator.run(async move |operator| {
            let query = Query::One(name());
            let mut call = operator.store.inspect(&query);
            assert!((&mut call).now_or_never().is_none());
            sleep(ms(50)).await;
            renew_handle(&holder, &handle).await;
            let shown = call.await.unwrap().items.remove(0).holder.unwrap();
            assert!(shown.remaining > Some(TTL / 2), "{shown:?}");
        });
        script.await;
    });
}

#[test]
fn many_locks_move_to_several_leases() {
    with_claim(async |etcd, store, _| {
        let mut held = Vec::new();
        for number in 0..401 {
            let mine = claim(&format!("lock-{number}"), secs(60)).with_renewals(true);
            held.push(Held::new(&mine, &granted(store, &mine).await));
        }
        etcd.stall_leader();
        assert!(store.renew(&held).await.iter().all(|reply| matches!(reply, Ok(Renewal::Renewed(_)))));
        sleep(secs(2)).await;
        assert_eq!(etcd.leases(), 3);
    });
}
