//! Slots that migrate between nodes while their locks are held or waited for.

use std::sync::Arc;
use std::time::Duration;

use leasehold::admin::{Query, Record};
use leasehold::store::{Acquired, Held, Replication, Store, Ticket};
use leasehold::{ErrorKind, NoneIfBusy, Released};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use pollster::block_on;

use crate::helpers::{assert_no_subscribers, store};
use crate::support::faults::{Waiter, connect, entries, lock, lock_soon, ms, queue_len, unlock};
use crate::support::redis::{acquire_free, call_count, serve_in_any_order, serve_in_order, side_key};
use crate::support::redis_server::claim;

const TTL: Duration = Duration::from_secs(30);

#[test]
fn moved_slots_are_found_with_one_slot_map_refresh() {
    let cluster = Cluster::without_replicas(&[]);
    let locks = connect(&cluster.url());
    let names: Vec<_> = (0..20).map(|number| cluster.name_at(0, &format!("given-{number}-"))).collect();
    // A renewal would discover the move too early.
    let guards: Vec<_> =
        names.iter().map(|name| lock(&locks.mutex(name).ttl(ms(10_000)).renew(false))).collect();
    for name in &names {
        cluster.migrate_slot(cluster.slot(name.as_bytes()), 0, 1);
    }
    let map_requests = || cluster.nodes.iter().map(|node| call_count(node, "cluster|slots")).sum::<u64>();
    let before = map_requests();
    let mut guards = guards.into_iter();
    unlock(guards.next().unwrap());
    eventually("the slot map is requested", || map_requests() > before);
    guards.for_each(unlock);
    // The first release is redirected, as are any sent before the new map is applied.
    assert!((1..=10).contains(&cluster.errors("MOVED")), "{}", cluster.errors("MOVED"));
    let so_far = cluster.errors("MOVED");
    for name in &names {
        block_on(lock(&locks.mutex(name)).unlock()).unwrap();
    }
    assert_eq!(cluster.errors("MOVED"), so_far, "the slot map is up to date");
}

#[test]
fn lock_in_a_migrating_slot_stays_exclusive_and_can_be_released() {
    let cluster = Cluster::without_replicas(&[]);
    let (locks, others) = (connect(&cluster.url()), connect(&cluster.url()));
    let name = cluster.name_at(0, "moving-");
    let slot = cluster.slot(name.as_bytes());
    let guard = lock(&locks.mutex(&name));
    cluster.begin_move(slot, 0, 2);
    // Nothing has moved yet.
    block_on(guard.extend(TTL)).unwrap();
    assert!(block_on(others.mutex(&name).try_lock()).none_if_busy().unwrap().is_none());
    assert!(cluster.move_keys(slot, 0, 2, |_| true) >= 2);
    block_on(guard.extend(TTL)).unwrap();
    assert!(block_on(others.mutex(&name).try_lock()).none_if_busy().unwrap().is_none());
    assert!(cluster.errors("ASK") >= 2, "requests were redirected");
    assert_eq!(cluster.errors("MOVED"), 0, "ASK does not change the slot map");
    let token = guard.fencing_token();
    unlock(guard);
    cluster.end_move(slot, 2);
    let next = lock_soon(&others.mutex(&name));
    assert!(next.fencing_token() > token);
    assert_eq!(cluster.nodes[2].cli(&["EXISTS", &name]), "1");
}

#[test]
fn partly_migrated_lock_is_retried_and_then_unavailable() {
    let cluster = Cluster::without_replicas(&[]);
    let (locks, others) = (connect(&cluster.url()), connect(&cluster.url()));
    let name = cluster.name_at(0, "parted-");
    let slot = cluster.slot(name.as_bytes());
    let guard = lock(&locks.mutex(&name));
    cluster.begin_move(slot, 0, 1);
    let fence = side_key(&name, "fence");
    assert_eq!(cluster.move_keys(slot, 0, 1, |key| key == fence), 1);
    let error = block_on(others.mutex(&name).try_lock()).none_if_busy().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("moving") && error.to_string().contains(&name), "{error}");
    let tried = cluster.errors("TRYAGAIN");
    assert!(tried >= 3, "the request was retried: {tried}");
    // A held lock can still be renewed and released, which needs only one key at a time.
    block_on(guard.extend(TTL)).unwrap();
    let trying = std::thread::spawn({
        let mutex = connect(&format!("{}?timeout=20s", cluster.url())).mutex(&name);
        move || block_on(mutex.try_lock()).none_if_busy()
    });
    eventually("the claim is retried", || cluster.errors("TRYAGAIN") > tried + 3);
    cluster.move_keys(slot, 0, 1, |_| true);
    cluster.end_move(slot, 1);
    assert!(trying.join().unwrap().unwrap().is_none(), "the lock is busy once all keys have moved");
    unlock(guard);
}

#[test]
fn waiters_keep_their_positions_when_the_slot_moves() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "line-");
    let slot = cluster.slot(name.as_bytes());
    let new = || connect(&cluster.url()).mutex(&name).ttl(ms(6_000));
    let holder = lock(&new());
    let waiters: Vec<_> = (0..3).map(|_| Waiter::start(&new())).collect();
    cluster.migrate_slot(slot, 0, 1);
    assert_eq!(queue_len(&cluster.nodes[1], &name), 3);
    // The waiters discover the move unprompted.
    eventually("the waiters subscribe at the new node", || {
        let channels = cluster.nodes[1].cli(&["PUBSUB", "SHARDCHANNELS", "leasehold:shard:*"]);
        channels.lines().count() == 3
    });
    eventually("the queue entries name the new channels", || {
        let line = entries(&cluster.nodes[1], &name).join("\n");
        let channels = cluster.nodes[1].cli(&["PUBSUB", "SHARDCHANNELS"]);
        channels.lines().all(|channel| line.contains(channel))
    });
    assert_eq!(queue_len(&cluster.nodes[1], &name), 3, "no waiter is queued twice");
    serve_in_order(holder, waiters);
    eventually("nothing is left", || {
        cluster.nodes[1].cli(&["EXISTS", &name, &side_key(&name, "queue"), &side_key(&name, "alive")]) == "0"
    });
    assert_no_subscribers(&cluster);
}

#[test]
fn waiter_subscribed_at_the_old_node_is_not_handed_the_lock() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "elsewhere-");
    let slot = cluster.slot(name.as_bytes());
    let holder = lock(&connect(&cluster.url()).mutex(&name).ttl(TTL));
    // The waiter stays subscribed at the old node until its next refresh, in three seconds.
    let waiter = Waiter::start(&connect(&cluster.url()).mutex(&name).ttl(TTL));
    cluster.begin_move(slot, 0, 1);
    cluster.move_keys(slot, 0, 1, |_| true);
    unlock(holder);
    cluster.end_move(slot, 1);
    // The new node sees no subscriber, although a message could still reach the waiter through the old node.
    let other = connect(&cluster.url());
    let guard = block_on(other.mutex(&name).try_lock()).expect("no waiter is reachable yet");
    let token = guard.fencing_token();
    eventually("the waiter subscribes at the new node", || {
        !cluster.nodes[1].cli(&["PUBSUB", "SHARDCHANNELS"]).is_empty()
    });
    assert!(!waiter.has_ended(), "two holders");
    unlock(guard);
    assert!(waiter.guard().fencing_token() > token);
}

#[test]
fn waiters_get_a_lock_released_during_migration() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "on-its-way-");
    let slot = cluster.slot(name.as_bytes());
    let new = || connect(&cluster.url()).mutex(&name).ttl(ms(3_000));
    let holder = lock(&new());
    let (first, second) = (Waiter::start(&new()), Waiter::start(&new()));
    cluster.begin_move(slot, 0, 2);
    cluster.move_keys(slot, 0, 2, |_| true);
    let token = holder.fencing_token();
    unlock(holder);
    // A free lock is not granted during migration, because its last token could be on either node.
    let tried = cluster.errors("TRYAGAIN");
    eventually("the waiters retry", || cluster.errors("TRYAGAIN") > tried + 2);
    assert!(!first.has_ended() && !second.has_ended());
    cluster.end_move(slot, 2);
    // The order is undefined: the first waiter to reach the new node wins.
    serve_in_any_order(token, vec![first, second]);
    assert_no_subscribers(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_and_migrated_waits_leave_no_state() {
    let cluster = Cluster::without_replicas(&[]);
    let store = store(&cluster).await;
    let name = cluster.name_at(0, "given-up-");
    let held = acquire_free(&*store, &claim(&name)).await;
    let waiters: Vec<_> = (0..20).map(|_| claim(&name).with_queue(true)).collect();
    for waiter in &waiters {
        assert!(matches!(store.acquire(waiter).await.unwrap(), Acquired::Queued(_)));
    }
    let slot = cluster.slot(name.as_bytes());
    cluster.begin_move(slot, 0, 1);
    let fence = side_key(&name, "fence");
    assert_eq!(cluster.move_keys(slot, 0, 1, |key| key == fence), 1);
    // A claim resubmitted during the migration fails but stays queued.
    let error = store.acquire(&waiters[0]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    cluster.move_keys(slot, 0, 1, |_| true);
    cluster.end_move(slot, 1);
    for (position, waiter) in waiters.iter().enumerate() {
        let Acquired::Queued(ticket) = store.acquire(waiter).await.unwrap() else { panic!("not queued") };
        assert_eq!(ticket.ahead(), Some(position as u64), "the position is unchanged");
    }
    assert_eq!(queue_len(&cluster.nodes[1], &name), 20);
    for waiter in &waiters {
        assert_eq!(store.release(&Held::queued(waiter, 0)).await.unwrap(), Released::HeldByOther);
    }
    assert_eq!(queue_len(&cluster.nodes[1], &name), 0);
    assert_eq!(store.release(&held).await.unwrap(), Released::Released);
    tokio::task::block_in_place(|| {
        eventually("no state is left", || store.remembered() == 0);
        assert_no_subscribers(&cluster);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_does_not_make_migrate_fail_when_its_slot_returns() {
    let cluster = Cluster::without_replicas(&[]);
    let store = store(&cluster).await;
    let name = cluster.name_at(0, "back-again-");
    let slot = cluster.slot(name.as_bytes());
    acquire_free(&*store, &claim(&name)).await;
    let waiter = claim(&name).with_queue(true);
    assert!(matches!(store.acquire(&waiter).await.unwrap(), Acquired::Queued(_)));
    cluster.migrate_slot(slot, 0, 1);
    assert!(matches!(store.acquire(&waiter).await.unwrap(), Acquired::Queued(_)));
    // The heartbeat that the process wrote on the first node is the last key to return there.
    cluster.begin_move(slot, 1, 0);
    cluster.move_keys(slot, 1, 0, |key| !key.contains(":heard:"));
    // The claim succeeds only if that heartbeat has expired meanwhile.
    if let Err(error) = store.acquire(&waiter).await {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    }
    // This panics on `BUSYKEY`.
    cluster.move_keys(slot, 1, 0, |_| true);
    cluster.end_move(slot, 0);
    assert!(matches!(store.acquire(&waiter).await.unwrap(), Acquired::Queued(_)));
    assert_eq!(queue_len(&cluster.nodes[0], &name), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_waiter_queues_for_a_lock_that_has_moved() {
    let cluster = Cluster::without_replicas(&[]);
    let store = store(&cluster).await;
    let name = cluster.name_at(0, "moved-");
    let slot = cluster.slot(name.as_bytes());
    acquire_free(&*store, &claim(&name)).await;
    let [first, second] = [(); 2].map(|()| claim(&name).with_queue(true));
    assert!(matches!(store.acquire(&first).await.unwrap(), Acquired::Queued(_)));
    cluster.begin_move(slot, 0, 1);
    cluster.move_keys(slot, 0, 1, |_| true);
    let Acquired::Queued(ticket) = store.acquire(&second).await.unwrap() else { panic!("not queued") };
    assert_eq!(ticket.ahead(), Some(1));
    cluster.end_move(slot, 1);
    assert_eq!(queue_len(&cluster.nodes[1], &name), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_awaited_while_the_slot_migrates() {
    let cluster = Cluster::start();
    let store = store(&cluster).await;
    let name = cluster.name_at(0, "moving-");
    let slot = cluster.slot(name.as_bytes());
    let mut held = acquire_free(&*store, &claim(&name)).await;
    held.extend = Some(TTL);
    let replication = Replication::new(1, ms(5_000));
    cluster.begin_move(slot, 0, 1);
    assert_eq!(store.replicate(&held, &replication).await.unwrap(), 1, "the keys have not moved yet");
    assert!(cluster.move_keys(slot, 0, 1, |_| true) >= 2);
    let asked = cluster.errors("ASK");
    assert_eq!(store.replicate(&held, &replication).await.unwrap(), 1);
    assert!(cluster.errors("ASK") > asked, "the request was redirected");
    let too_many = Replication::new(9, ms(2_000));
    assert_eq!(store.replicate(&held, &too_many).await.unwrap(), 1, "the actual count is reported");
    assert_eq!(store.release(&held).await.unwrap(), Released::Released);
    cluster.end_move(slot, 1);
    let gone = store.replicate(&held, &replication).await;
    assert_eq!(gone.unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(flavor = "multi_thread")]
async fn waits_of_an_owner_are_tracked_while_its_slot_migrates() {
    let cluster = Cluster::without_replicas(&[]);
    let store = store(&cluster).await;
    let owner = cluster.name_at(0, "leasehold:owner::unit-").split_off("leasehold:owner::".len());
    let slot = cluster.slot(format!("leasehold:owner::{owner}").as_bytes());
    let record: Arc<str> = Record { owner: Some(owner.clone()), ..Record::default() }.encode().into();
    // The locks are on two other nodes, in slots that do not move.
    let names = [cluster.name_at(1, "one-"), cluster.name_at(2, "two-")];
    let mut tickets: Vec<Ticket> = Vec::new();
    for name in &names {
        acquire_free(&*store, &claim(name)).await;
        let waits = claim(name).with_queue(true).with_record(record.clone());
        match store.acquire(&waits).await {
            Ok(Acquired::Queued(ticket)) => tickets.push(ticket),
            other => panic!("{other:?}"),
        }
    }
    store.announce(&tickets[0], &owner).await.unwrap();
    cluster.begin_move(slot, 0, 1);
    assert_eq!(cluster.move_keys(slot, 0, 1, |_| true), 1, "the owner's key is in that slot");
    let waits = async || {
        let page = store.inspect(&Query::Waits { owner: owner.clone() }).await.unwrap();
        page.items.len()
    };
    assert_eq!(waits().await, 1);
    store.announce(&tickets[1], &owner).await.unwrap();
    assert_eq!(waits().await, 2);
    assert_eq!(cluster.errors("MOVED"), 0, "no request was redirected back");
}
