//! etcd goes back to a backup, or starts empty, while its clients remember the queue.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use leasehold::Mode::{self, Exclusive, Shared};
use leasehold::clock::{claim_id, now, sleep, timeout_at};
use leasehold::store::{Acquired, Claim, Held, Renewal, Revoked, Store, Ticket, Withdrawal, Woken};
use leasehold::{ErrorKind, NoneIfBusy, Result};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::checks::Belief;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::etcd::recording::{Origin, record};
use leasehold_sim::stores::etcd::{Backup, Etcd, Version};
use leasehold_sim::{network, report};

use crate::claims::{claim, take};
use crate::etcd::name;
use crate::goodput::ONE_OF_THREE;
use crate::setup::{enqueue, holders, on_one};

const MODES: [Mode; 3] = [Exclusive, Shared, ONE_OF_THREE];
const WAITERS: usize = 14;

fn start() -> Rc<Etcd> {
    Etcd::with_members(1)
}

fn waiter(mode: Mode) -> Claim {
    claim("a", secs(60)).with_mode(mode).with_renewals(true).with_queue(true)
}

async fn restore(etcd: &Etcd, backup: Option<Backup>) {
    etcd.restore(backup, Duration::ZERO);
    sleep(ms(50)).await;
}

/// The cluster loses a long queue. Its waiters must queue again and take turns, with a few requests each.
/// `writes` precede their return. The lost keys had the revisions from 202 on.
fn crowd_takes_turns(modes: &'static [Mode], processes: usize, has_backup: bool, writes: usize) {
    let run = || {
        on_one(start, async move |etcd, first| {
            report::set_tracing(false);
            let backup = has_backup.then(|| etcd.backup());
            etcd.write_elsewhere(200);
            take(&*first.store, &claim("a", secs(600))).await;
            let processes = join_all((0..processes).map(|_| Process::start(first.layout.clone()))).await;
            let mut turns = Vec::new();
            for (process, &mode) in processes.iter().cycle().zip(modes.iter().cycle()).take(WAITERS) {
                turns.push(process.run(async move |process| {
                    let guard = process.locks.mutex("a").mode(mode).lock().await.unwrap();
                    let believed = Belief::of(&guard, &process.layout).grant();
                    sleep(ms(300)).await;
                    drop(believed);
                    guard.unlock().await.unwrap();
                }));
                sleep(ms(50)).await;
            }
            assert_eq!(etcd.waiters(&name()).len(), WAITERS);
            etcd.restore(backup, Duration::ZERO);
            etcd.write_elsewhere(writes);
            assert!(timeout_at(now().plus(secs(15)), join_all(turns)).await.is_some(), "{modes:?} stall");
        });
    };
    let requests = record(Origin { version: Version::V3_5, revision: 1 }, run).len() - 200 - writes;
    assert!(requests < 50 * WAITERS, "{requests} requests for {modes:?}");
}

#[test]
fn processes_take_turns_after_the_cluster_is_rebuilt() {
    crowd_takes_turns(&[Exclusive], WAITERS, false, 0);
}

#[test]
fn tasks_take_turns_after_a_restore() {
    crowd_takes_turns(&[Exclusive], 1, true, 0);
}

/// By the earlier queue, the ninth waiter is then behind more keys than it tracks, and no later one reads a new queue.
#[test]
fn tasks_take_turns_if_they_return_at_the_revisions_of_the_lost_queue() {
    crowd_takes_turns(&[Exclusive], 1, false, 201);
}

#[test]
#[ignore = "needs cpu-time"]
fn readers_writers_and_permits_take_turns_after_a_restore() {
    for processes in [1, WAITERS] {
        crowd_takes_turns(&[Exclusive, Shared, Shared], processes, true, 0);
        crowd_takes_turns(&[ONE_OF_THREE], processes, false, 0);
    }
}

/// Queues a claim that has seen the holder leave. A restore then brings that holder back, and the only other key ahead
/// is deleted. Returns the holder and the claim.
async fn behind_a_forgotten_key(etcd: &Etcd, store: &dyn Store, mode: Mode) -> (Held, Claim, Ticket) {
    let first = take(store, &waiter(Exclusive)).await;
    let (second, own) = (waiter(Exclusive), waiter(mode));
    let second = Held::queued(&second, enqueue(store, &second).await.session);
    let ticket = enqueue(store, &own).await;
    let backup = etcd.backup();
    store.release(&first).await.unwrap();
    assert!(timeout_at(now().plus(ms(100)), store.wait_for_grant(&ticket)).await.is_none());
    restore(etcd, Some(backup)).await;
    store.release(&second).await.unwrap();
    assert_eq!((holders(etcd, &name()), etcd.waiters(&name())), (vec![first.id], vec![own.id]));
    (first, own, ticket)
}

/// Waits like `Locks`, which resubmits a claim when it is told to.
async fn wait(store: &dyn Store, claim: &Claim, ticket: &Ticket) {
    while !matches!(store.wait_for_grant(ticket).await, Woken::Granted { .. }) {
        if matches!(store.acquire(claim).await.unwrap(), Acquired::Granted(_)) {
            return;
        }
    }
}

fn waits_for_a_restored_key(mode: Mode) {
    on_one(start, async move |etcd, process| {
        let store = &*process.store;
        let (first, own, ticket) = behind_a_forgotten_key(&etcd, store, mode).await;
        assert!(timeout_at(now().plus(secs(10)), wait(store, &own, &ticket)).await.is_none(), "{mode}");
        let served = timeout_at(now().plus(ms(100)), wait(store, &own, &ticket));
        let (released, served) = join(store.release(&first), served).await;
        assert!(released.is_ok() && served.is_some(), "{mode}");
    });
}

#[test]
fn exclusive_waiter_waits_for_a_key_that_a_restore_brings_back() {
    waits_for_a_restored_key(Exclusive);
}

#[test]
fn member_waits_for_a_key_that_a_restore_brings_back() {
    waits_for_a_restored_key(Shared);
    waits_for_a_restored_key(ONE_OF_THREE);
}

#[test]
fn waiter_that_gives_up_behind_a_restored_key_leaves() {
    for mode in MODES {
        on_one(start, async move |etcd, process| {
            let (first, own, ticket) = behind_a_forgotten_key(&etcd, &*process.store, mode).await;
            let withdrawal = process.store.withdraw(&Held::queued(&own, ticket.session)).await;
            assert_eq!(withdrawal.unwrap(), Withdrawal::Left, "{mode}");
            assert_eq!((holders(&*etcd, &name()), etcd.waiters(&name())), (vec![first.id], vec![]));
        });
    }
}

/// Returns a claim that holds the lock, and a backup in which it waits.
async fn granted_after_a_backup(etcd: &Etcd, store: &dyn Store, mode: Mode) -> (Claim, Held, Backup) {
    let (first, own) = (take(store, &waiter(Exclusive)).await, waiter(mode));
    let ticket = enqueue(store, &own).await;
    let backup = etcd.backup();
    store.release(&first).await.unwrap();
    let Woken::Granted { grant, .. } = store.wait_for_grant(&ticket).await else { panic!() };
    let held = Held::new(&own, &grant);
    (own, held, backup)
}

#[test]
fn holder_that_is_resent_waits_if_the_backup_shows_it_waiting() {
    for mode in MODES {
        on_one(start, async move |etcd, process| {
            let (own, _, backup) = granted_after_a_backup(&etcd, &*process.store, mode).await;
            restore(&etcd, Some(backup)).await;
            enqueue(&*process.store, &own).await;
        });
    }
}

#[test]
fn handle_is_lost_if_the_backup_shows_it_waiting() {
    for mode in MODES {
        on_one(start, async move |etcd, process| {
            let first = take(&*process.store, &waiter(Exclusive)).await;
            let mutex = process.locks.mutex("a").mode(mode).renew(false);
            let (guard, backup) = join(mutex.lock(), async {
                sleep(ms(100)).await;
                let backup = etcd.backup();
                process.store.release(&first).await.unwrap();
                backup
            })
            .await;
            let handle = guard.unwrap().hand_over().await.unwrap();
            let renew = |user: &Rc<Process>| {
                let handle = handle.clone();
                user.run(async move |user| user.locks.renew(&handle, secs(30)).await.unwrap())
            };
            let [earlier, later] = [(); 2].map(|()| Process::start(process.layout.clone()));
            let (earlier, later) = join(earlier, later).await;
            assert!(matches!(renew(&earlier).await, Renewal::Renewed(_)));
            restore(&etcd, Some(backup)).await;
            for user in [&later, &earlier, &process] {
                assert_eq!(renew(user).await, Renewal::Lost, "{mode}");
            }
        });
    }
}

/// Restores the backup after `call` has had this many replies.
async fn restore_during<T>(
    etcd: &Etcd,
    backup: Backup,
    replies: usize,
    call: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut call = std::pin::pin!(call);
    for _ in 0..replies {
        assert!((&mut call).now_or_never().is_none());
        sleep(ms(50)).await;
    }
    restore(etcd, Some(backup)).await;
    call.await
}

#[test]
fn take_over_fails_if_a_restore_follows_its_read() {
    on_one(start, async |etcd, process| {
        let (_, held, backup) = granted_after_a_backup(&etcd, &*process.store, Exclusive).await;
        let heir = Claim::new(name(), claim_id(), secs(60)).with_renewals(true);
        let reply = restore_during(&etcd, backup, 1, process.store.revoke(&held, &heir)).await;
        assert_eq!(reply.unwrap(), Revoked::HeldByOther);
    });
}

#[test]
fn try_lock_beside_a_nested_name_is_busy_if_a_restore_follows_its_read() {
    on_one(start, async |etcd, process| {
        let store = &*process.store;
        take(store, &claim("a/nested", secs(60)).with_renewals(true)).await;
        let first = take(store, &claim("a", secs(60))).await;
        let backup = etcd.backup();
        store.release(&first).await.unwrap();
        let own = claim("a", secs(60)).with_renewals(true);
        let reply = restore_during(&etcd, backup, 2, store.acquire(&own)).await;
        assert!(matches!(&reply, Ok(Acquired::Busy(holder)) if holder.id == Some(first.id)), "{reply:?}");
        assert_eq!(etcd.waiters(&name()), []);
    });
}

/// The key would expire with the earlier lease, long before the later one.
#[test]
fn holder_that_is_resent_is_not_granted_on_a_lease_that_it_has_left() {
    on_one(start, async |etcd, process| {
        let (store, own) = (&*process.store, claim("a", secs(10)).with_renewals(true));
        let mut held = take(store, &own).await;
        let backup = etcd.backup();
        held.extend = Some(secs(600));
        assert!(matches!(store.renew(&[held]).await[..], [Ok(Renewal::Renewed(_))]));
        restore(&etcd, Some(backup)).await;
        assert!(store.acquire(&own).await.unwrap_err().needs_new_claim());
    });
}

/// The client takes the earlier lease for unused, and would revoke it.
#[test]
fn holder_that_moves_while_it_is_resent_is_not_granted_on_the_earlier_lease() {
    on_one(start, async |etcd, process| {
        let (store, own) = (&*process.store, claim("a", secs(60)).with_renewals(true));
        let mut held = take(store, &own).await;
        let backup = etcd.backup();
        network::take_down(etcd.servers()[0], Duration::ZERO);
        sleep(ms(50)).await;
        // The call notes the claim's lease, and waits for a connection.
        let mut resent = store.acquire(&own);
        assert!((&mut resent).now_or_never().is_none());
        held.extend = Some(secs(600));
        assert!(matches!(store.renew(&[held]).await[..], [Ok(Renewal::Renewed(_))]));
        restore(&etcd, Some(backup)).await;
        assert!(resent.await.unwrap_err().needs_new_claim());
    });
}

#[test]
fn move_that_spans_a_restore_leaves_another_claim_with_the_same_key_and_revision_alone() {
    for replies in 1..=4 {
        on_one(start, async move |etcd, process| {
            let store = &*process.store;
            let renewed = |name, ttl| claim(name, secs(ttl)).with_renewals(true);
            take(store, &renewed("shares-the-lease", 60)).await;
            take(store, &renewed("has-the-target", 600)).await;
            let backup = etcd.backup();
            let mut earlier = take(store, &renewed("a", 60)).await;
            earlier.extend = Some(secs(600));
            let mut moving = store.renew(std::slice::from_ref(&earlier));
            for _ in 0..replies {
                assert!((&mut moving).now_or_never().is_none());
                sleep(ms(50)).await;
            }
            store.release(&earlier).await.unwrap();
            restore(&etcd, Some(backup)).await;
            assert_eq!(take(store, &renewed("a", 60)).await.token, earlier.token);
            drop(moving.await);
            assert!(etcd.holds(&name())[0].until < secs(300), "it has moved after {replies} replies");
        });
    }
}

#[test]
fn max_queue_counts_the_present_queue_although_an_earlier_one_is_cached() {
    on_one(start, async |etcd, process| {
        let store = &*process.store;
        let other = Process::start(process.layout.clone()).await;
        etcd.write_elsewhere(200);
        // These claims are never heard of again, and keep the cache in use.
        join_all((0..12).map(async |_| drop(store.acquire(&waiter(Exclusive)).await.unwrap()))).await;
        restore(&etcd, None).await;
        let crowd = other.run(async |other| {
            join_all((0..10).map(async |_| drop(other.store.acquire(&waiter(Exclusive)).await.unwrap())))
                .await
        });
        crowd.await;
        let refused = process.locks.mutex("a").max_queue(9).lock_for(secs(1)).await.none_if_busy();
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::QueueFull);
    });
}

#[test]
fn permits_that_are_admitted_together_share_their_proofs() {
    const CROWD: u32 = 60;
    let steps = |is_released: bool| {
        let run = || {
            on_one(start, async move |_, process| {
                report::set_tracing(false);
                let store = &*process.store;
                let first = take(store, &waiter(Exclusive)).await;
                let permit = || waiter(Mode::Permit { count: 1, of: CROWD });
                let tickets = join_all((0..CROWD).map(async |_| enqueue(store, &permit()).await)).await;
                let waits = join_all(tickets.iter().map(|ticket| store.wait_for_grant(ticket)));
                let release = async {
                    sleep(ms(100)).await;
                    if is_released {
                        store.release(&first).await.unwrap();
                    }
                };
                let (woken, ()) = join(timeout_at(now().plus(secs(1)), waits), release).await;
                let are_granted = |all: Vec<_>| all.iter().all(|it| matches!(it, Woken::Granted { .. }));
                assert_eq!(woken.is_some_and(are_granted), is_released);
            });
        };
        record(Origin { version: Version::V3_5, revision: 1 }, run).len()
    };
    let admission = steps(true) - steps(false);
    assert!(admission < 15, "{admission} requests");
}
