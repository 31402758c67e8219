//! Orders of events that the etcd client must survive.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};
use leasehold::admin::Broken;
use leasehold::clock::{claim_id, now, sleep, timeout_at};
use leasehold::store::{Acquired, Claim, Grant, Held, Name, Renewal, Store};
use leasehold::{ErrorKind, Guard, Mode};
use leasehold_sim::backend::{Backend as _, add};
use leasehold_sim::checks::{self, Belief};
use leasehold_sim::machine::Machine;
use leasehold_sim::network::Direction::Up;
use leasehold_sim::network::{self, Gate};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted;
use leasehold_sim::stores::etcd::recording::{Origin, record};
use leasehold_sim::stores::etcd::{Etcd, Version};

use crate::setup::enqueue;

pub(crate) const TTL: Duration = secs(6);

pub(crate) async fn start<const N: usize>() -> (Rc<Etcd>, [Rc<Process>; N]) {
    let etcd = Etcd::with_members(1);
    let (layout, mut processes) = (add(etcd.clone()), Vec::new());
    for _ in 0..N {
        processes.push(Process::start(layout.clone()).await);
    }
    (etcd, processes.try_into().unwrap())
}

pub(crate) fn name() -> Name {
    Name::new("a").unwrap()
}

pub(crate) fn lock(process: &Rc<Process>) -> impl Future<Output = Guard> + use<> {
    process.run(async |process| process.locks.mutex("a").ttl(TTL).lock().await.unwrap())
}

pub(crate) async fn unlock(process: &Rc<Process>, guard: Guard) {
    process.run(async move |_| assert!(guard.unlock().await.is_ok())).await;
}

/// Breaks the only holder's lock, and leaves it to the breaker's lease.
async fn break_lock(operator: &Rc<Process>) {
    let broken = operator.run(async |operator| {
        let holder = operator.locks.show("a").await.unwrap().holder.unwrap();
        checks::breaking(&name(), holder.id.unwrap());
        operator.locks.break_lock("a", holder.token.unwrap(), "a test", TTL).await.unwrap()
    });
    assert!(matches!(broken.await, Broken::Broken(_)));
}

/// A waiter sends the read that confirms its hand-off, and stalls while its lock is broken and its lease is
/// kept alive.
fn stall_during_the_confirming_read(mode: Mode) {
    scripted(async move {
        let (_etcd, [holder, waiter]) = start().await;
        let held = lock(&holder).await;
        let script = waiter.run(async move |waiter| {
            let mutex = waiter.locks.mutex("a").mode(mode).ttl(TTL);
            let mut call = pin!(mutex.lock());
            assert!(timeout_at(now().plus(ms(500)), &mut call).await.is_none());
            unlock(&holder, held).await;
            sleep(ms(50)).await;
            assert!((&mut call).now_or_never().is_none());
            sleep(ms(50)).await;
            break_lock(&holder).await;
            let broken_at = now();
            // After half a lease, the waiter would resubmit its claim instead.
            sleep(TTL / 3).await;
            let guard = call.await.unwrap();
            assert!(guard.valid_until() < broken_at.plus(TTL), "the lease outlasts the breaker's delay");
        });
        script.await;
    });
}

#[test]
fn handed_off_lease_counts_from_before_the_confirming_read() {
    stall_during_the_confirming_read(Mode::Exclusive);
}

#[test]
fn admitted_readers_lease_counts_from_before_the_confirming_read() {
    stall_during_the_confirming_read(Mode::Shared);
}

#[test]
fn waiter_that_is_not_polled_loses_its_place_after_one_lease() {
    for (mode, renew) in [(Mode::Exclusive, true), (Mode::Exclusive, false), (Mode::Shared, true)] {
        scripted(async move {
            let (etcd, [holder, hung, next]) = start().await;
            let held = lock(&holder).await;
            let script = hung.run(async move |hung| {
                // This keeps the shared lease alive.
                let _other = hung.locks.mutex("b").ttl(TTL).lock().await.unwrap();
                let mutex = hung.locks.mutex("a").mode(mode).ttl(TTL).renew(renew);
                let mut call = pin!(mutex.lock());
                assert!(timeout_at(now().plus(ms(500)), &mut call).await.is_none());
                let (first, granted) = (etcd.waiters(&name())[0], lock(&next));
                sleep(ms(50)).await;
                unlock(&holder, held).await;
                let woken_at = now();
                let guard =
                    timeout_at(woken_at.plus(TTL + secs(2)), granted).await.expect("it blocks the lock");
                assert!(now() >= woken_at.plus(TTL), "it loses its place too early");
                assert!(timeout_at(now().plus(ms(500)), &mut call).await.is_none(), "it queues again");
                assert_ne!(etcd.waiters(&name()), [first]);
                unlock(&next, guard).await;
                drop(Belief::of(&call.await.unwrap(), &hung.layout).grant());
            });
            script.await;
        });
    }
}

#[test]
fn waiter_that_is_polled_keeps_its_place_for_many_leases() {
    scripted(async {
        let (etcd, [holder, waiter]) = start().await;
        let held = lock(&holder).await;
        let granted = waiter.run(async |waiter| waiter.locks.mutex("a").ttl(secs(2)).lock().await.unwrap());
        sleep(ms(100)).await;
        let queued = etcd.waiters(&name());
        sleep(secs(60)).await;
        unlock(&holder, held).await;
        let guard = granted.await;
        assert_eq!([guard.claim_id()], *queued);
        unlock(&waiter, guard).await;
    });
}

/// Runs `script` on the only process, with a claim on a shared lease.
pub(crate) fn with_claim(script: impl AsyncFnOnce(&Etcd, &dyn Store, Claim) + 'static) {
    scripted(async {
        let (etcd, [process]) = start().await;
        process.run(async move |process| script(&etcd, &*process.store, claim("a", secs(60))).await).await;
    });
}

fn claim(name: &str, ttl: Duration) -> Claim {
    Claim::new(Name::new(name).unwrap(), claim_id(), ttl).with_renewals(true)
}

pub(crate) async fn granted(store: &dyn Store, claim: &Claim) -> Grant {
    let reply = store.acquire(claim).await;
    let Ok(Acquired::Granted(grant)) = reply else { panic!("{reply:?}") };
    grant
}

#[test]
fn release_that_begins_before_the_claim_has_a_key_leaves_none() {
    with_claim(async |etcd, store, claim| {
        let held = Held::unanswered(&claim);
        let (mut acquire, mut release) = (store.acquire(&claim), store.release(&held));
        // Both wait for a lease, and the acquire continues first.
        assert!((&mut acquire).now_or_never().is_none() && (&mut release).now_or_never().is_none());
        assert!(acquire.await.is_err());
        assert!(release.await.is_ok());
        assert_eq!(etcd.holds(&name()), []);
    });
}

#[test]
fn grant_on_an_old_lease_allows_for_the_drift_since_its_start() {
    with_claim(async |_, store, claim| {
        let _ = granted(store, &claim.clone().with_renewals(false)).await;
        sleep(secs(50)).await;
        let left = granted(store, &claim).await.ttl;
        assert!((secs(9)..=ms(9500)).contains(&left), "{left:?}");
    });
}

#[test]
fn holder_that_resends_its_claim_to_a_full_server_keeps_its_key() {
    with_claim(async |etcd, store, claim| {
        let _ = granted(store, &claim).await;
        etcd.set_full(true);
        assert_eq!(store.acquire(&claim).await.unwrap_err().kind(), ErrorKind::Rejected);
        assert_eq!(etcd.holds(&name()).len(), 1);
    });
}

#[test]
fn move_to_an_old_lease_with_a_longer_ttl_does_not_shorten_the_hold() {
    with_claim(async |etcd, store, mine| {
        let _ = granted(store, &claim("b", secs(61))).await;
        sleep(secs(19)).await;
        let mut held = Held::new(&mine, &granted(store, &mine).await);
        let before = etcd.holds(&name())[0].until;
        held.extend = Some(secs(61));
        assert!(matches!(store.renew(&[held]).await[..], [Ok(Renewal::Renewed(_))]));
        assert!(etcd.holds(&name())[0].until >= before);
    });
}

#[test]
fn caller_that_stalls_while_it_reads_a_long_queue_delays_no_other() {
    with_claim(async |etcd, store, first| {
        let _ = granted(store, &first).await;
        let waiter = || claim("a", secs(60)).with_queue(true);
        for _ in 0..9 {
            drop(store.acquire(&waiter()).await.unwrap());
        }
        let stalled = waiter();
        let mut call = store.acquire(&stalled);
        // The polls ask for a lease, join the queue, and begin to read it.
        for _ in 0..3 {
            assert!((&mut call).now_or_never().is_none());
            sleep(ms(50)).await;
        }
        assert_eq!(etcd.waiters(&name()).last(), Some(&stalled.id));
        let reply = store.acquire(&waiter()).await;
        assert!(matches!(&reply, Ok(Acquired::Queued(ticket)) if ticket.ahead() == Some(10)), "{reply:?}");
    });
}

#[test]
fn claim_whose_key_is_deleted_before_it_reads_a_long_queue_is_not_granted() {
    scripted(async {
        let (etcd, [others, process]) = start().await;
        let waiter = || claim("a", secs(60)).with_queue(true);
        let crowd = others.run(async move |others| {
            for _ in 0..10 {
                drop(others.store.acquire(&waiter()).await.unwrap());
            }
        });
        crowd.await;
        let script = process.run(async move |process| {
            let mine = waiter();
            let mut call = process.store.acquire(&mine);
            // The polls ask for a lease and join the queue.
            for _ in 0..2 {
                assert!((&mut call).now_or_never().is_none());
                sleep(ms(50)).await;
            }
            assert_eq!(etcd.waiters(&name()).last(), Some(&mine.id));
            etcd.delete_keys(&name());
            let reply = call.await;
            assert!(matches!(reply, Ok(Acquired::Queued(_))), "{reply:?}");
        });
        script.await;
    });
}

/// A late request then finds the key, instead of creating a second one.
#[test]
fn claim_that_continues_on_a_new_lease_keeps_its_key() {
    with_claim(async |etcd, store, mine| {
        // The claim joins a lease that has less than its TTL left.
        let _ = granted(store, &claim("b", mine.ttl)).await;
        sleep(secs(5)).await;
        let _ = granted(store, &mine).await;
        let (before, end) = (etcd.keys(&name()), etcd.holds(&name())[0].until);
        sleep(secs(57)).await;
        let _ = granted(store, &mine).await;
        assert!(etcd.holds(&name())[0].until > end, "it has a new lease");
        assert_eq!(etcd.keys(&name()), before);
    });
}

#[test]
fn reaped_claim_needs_a_new_id() {
    with_claim(async |etcd, store, claim| {
        let _ = granted(store, &claim).await;
        sleep(claim.ttl + secs(2)).await;
        assert_eq!(etcd.holds(&name()), []);
        assert!(store.acquire(&claim).await.unwrap_err().needs_new_claim());
    });
}

#[test]
fn resent_claim_gets_no_lease_beyond_the_target_of_a_failed_move() {
    with_claim(async |etcd, store, mine| {
        let (other, longer) = (claim("b", mine.ttl), claim("c", secs(61)));
        let extended = |claim, grant, ttl| {
            let mut held = Held::new(claim, &grant);
            held.extend = Some(ttl);
            [held]
        };
        let moving = extended(&mine, granted(store, &mine).await, longer.ttl);
        let staying = extended(&other, granted(store, &other).await, other.ttl);
        let _ = granted(store, &longer).await;
        // To the client, a move that fails like this may still happen.
        etcd.set_full(true);
        assert!(store.renew(&moving).await[0].is_err());
        etcd.set_full(false);
        sleep(secs(40)).await;
        assert!(matches!(store.renew(&staying).await[..], [Ok(Renewal::Renewed(_))]));
        let left = granted(store, &mine).await.ttl;
        assert!((secs(15)..=secs(21)).contains(&left), "{left:?}");
    });
}

#[test]
fn extension_that_meets_a_break_succeeds_or_reports_the_loss() {
    for delay in 0..12 {
        scripted(async move {
            let (_etcd, [holder, operator]) = start().await;
            let guard = lock(&holder).await;
            let extension = holder.run(async move |_| {
                sleep(ms(delay)).await;
                (guard.extend(TTL * 20).await.map_err(|error| error.kind()), guard)
            });
            let ((reply, _guard), ()) = join(extension, break_lock(&operator)).await;
            assert!(matches!(reply, Ok(_) | Err(ErrorKind::Lost)), "{reply:?} after {delay} ms");
        });
    }
}

#[test]
fn extension_succeeds_although_the_idle_lease_for_its_ttl_was_revoked() {
    scripted(async {
        let (etcd, [process]) = start().await;
        let guard = lock(&process).await;
        let script = process.run(async move |process| {
            process.locks.mutex("b").ttl(secs(20)).lock().await.unwrap().unlock().await.unwrap();
            assert_eq!(etcd.revoke_leases(20), 1);
            assert!(guard.extend(secs(20)).await.unwrap() > secs(19));
        });
        script.await;
    });
}

/// Lets `call` send its next request, and waits for the reply without reading it.
pub(crate) async fn step(call: &mut (impl Future + Unpin)) {
    assert!(call.now_or_never().is_none());
    sleep(ms(50)).await;
}

/// Lets `call` send its next request and give up on it. The request arrives when the returned gates are opened.
pub(crate) async fn strand(etcd: &Etcd, mut call: BoxFuture<'_, leasehold::Result<Acquired>>) -> Vec<Gate> {
    let gates = network::connections(Machine::current());
    for gate in &gates {
        gate.hold(Up);
    }
    assert!(timeout_at(now().plus(ms(50)), &mut call).await.is_none());
    // The server must not hear that the request was cancelled.
    network::silence(Machine::current(), etcd.servers()[0]);
    assert_eq!(call.await.unwrap_err().kind(), ErrorKind::Unknown);
    // The client moves to a new connection.
    sleep(secs(10)).await;
    gates
}

pub(crate) async fn deliver(gates: Vec<Gate>) {
    for gate in gates {
        gate.open(Up);
    }
    sleep(ms(100)).await;
}

#[test]
fn late_request_is_stopped_by_its_tombstone_or_else_removed_afterwards() {
    for loses_tombstone in [false, true] {
        with_claim(async move |etcd, store, mine| {
            let _shares_the_lease = granted(store, &claim("b", mine.ttl)).await;
            let late = strand(etcd, store.acquire(&mine)).await;
            store.release(&Held::unanswered(&mine)).await.unwrap();
            if loses_tombstone {
                assert_eq!(etcd.revoke_leases(3600), 1);
            }
            deliver(late).await;
            assert_eq!(etcd.holds(&name()).len(), usize::from(loses_tombstone));
            sleep(secs(12)).await;
            assert_eq!(etcd.holds(&name()), []);
        });
    }
}

/// The withdrawal would delete the key of a later grant.
#[test]
fn claim_whose_withdrawal_may_still_arrive_needs_a_new_id() {
    with_claim(async |etcd, store, mine| {
        let _shares_the_lease = granted(store, &claim("b", mine.ttl)).await;
        // A claim that a full server refuses is withdrawn.
        etcd.set_full(true);
        let mut call = store.acquire(&mine);
        assert!((&mut call).now_or_never().is_none());
        sleep(ms(50)).await;
        strand(etcd, call).await;
        etcd.set_full(false);
        assert!(store.acquire(&mine).await.unwrap_err().needs_new_claim());
    });
}

#[test]
fn waiter_that_is_resent_during_an_outage_still_expires() {
    scripted(async {
        let (etcd, [holder, process]) = start().await;
        let _held = lock(&holder).await;
        let script = process.run(async move |process| {
            let _keeps_the_lease_alive = process.locks.mutex("b").ttl(TTL).lock().await.unwrap();
            let mine = claim("a", TTL).with_queue(true);
            enqueue(&*process.store, &mine).await;
            network::take_down(etcd.servers()[0], secs(3));
            sleep(ms(50)).await;
            assert_eq!(process.store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unavailable);
            sleep(TTL * 4).await;
            assert_eq!(etcd.waiters(&name()), []);
        });
        script.await;
    });
}

#[test]
fn lock_is_renewed_on_every_version() {
    for version in [Version::V3_5, Version::V3_7] {
        record(Origin { version, revision: 1 }, || {
            with_claim(async |_, store, mine| {
                let held = Held::new(&mine, &granted(store, &mine).await);
                assert!(matches!(store.renew(&[held]).await[..], [Ok(Renewal::Renewed(_))]));
            });
        });
    }
}
