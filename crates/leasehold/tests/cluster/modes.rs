//! Readers and permit holders in a cluster.

use leasehold::ErrorKind;
use leasehold::admin::Query;
use leasehold::store::{Held, Mode, Replication};
use leasehold::stores::redis::{ClusterConfig, ClusterStore};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use pollster::block_on;

use crate::support::faults::{Waiter, connect, ms, unlock};
use crate::support::modes_client::{Client, LONG, ONE_OF_TWO, assert_nothing_left};
use crate::support::redis::side_key;
use crate::support::redis_server::runtime;

fn client(cluster: &Cluster, name: &str) -> Client {
    let config = ClusterConfig::from_url(&cluster.url()).unwrap();
    Client { store: block_on(ClusterStore::connect(config, runtime())).unwrap(), name: name.into() }
}

#[test]
fn partly_migrated_group_is_unavailable_and_loses_no_member() {
    let cluster = Cluster::without_replicas(&[]).without_failover();
    for kind in ["lock", "members", "leases"] {
        let name = cluster.name_at(0, kind);
        let (client, slot) = (client(&cluster, &name), cluster.slot(name.as_bytes()));
        let held = [Mode::Permit { count: 1, of: 4 }; 4].map(|mode| client.hold(mode, LONG));
        cluster.begin_move(slot, 0, 1);
        assert!(client.renews(&held[0]));
        client.release(&held[3]);
        let moved = if kind == "lock" { name.clone() } else { side_key(&name, kind) };
        assert_eq!(cluster.move_keys(slot, 0, 1, |key| key == moved), 1);
        let error = block_on(client.store.renew(&held[..1])).remove(0).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{kind}: {error}");
        let error = block_on(client.store.acquire(&client.claim(ONE_OF_TWO, LONG))).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{kind}: {error}");
        cluster.move_keys(slot, 0, 1, |_| true);
        assert!(client.renews(&held[0]));
        client.release(&held[2]);
        cluster.end_move(slot, 1);
        assert!(client.is_busy(ONE_OF_TWO));
        client.release(&held[1]);
        client.release(&held[0]);
    }
    cluster.nodes.iter().for_each(assert_nothing_left);
}

#[test]
fn permit_released_during_a_migration_goes_to_the_waiter() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "a");
    let (client, slot) = (client(&cluster, &name), cluster.slot(name.as_bytes()));
    let [first, second] = [ONE_OF_TWO; 2].map(|mode| client.hold(mode, LONG));
    let waiter = Waiter::start(&connect(&cluster.url()).mutex(&name).mode(ONE_OF_TWO));
    cluster.begin_move(slot, 0, 1);
    client.release(&first);
    cluster.move_keys(slot, 0, 1, |_| true);
    cluster.end_move(slot, 1);
    let guard = waiter.guard();
    assert!(client.renews(&second) && client.is_busy(ONE_OF_TWO));
    unlock(guard);
}

#[test]
fn replicated_permits_and_their_waiter_survive_a_failover() {
    let mut cluster = Cluster::start();
    let name = cluster.name_at(0, "a");
    let client = client(&cluster, &name);
    let held = [ONE_OF_TWO; 2].map(|mode| client.hold(mode, LONG));
    let waiter = Waiter::start(&connect(&cluster.url()).mutex(&name).mode(ONE_OF_TWO));
    let replicate = |timeout| block_on(client.store.replicate(&held[0], &Replication::new(1, timeout)));
    assert_eq!(replicate(ms(20_000)).unwrap(), 1);
    cluster.nodes[0].kill9();
    eventually("the replica takes over", || block_on(client.store.renew(&held)).iter().all(Result::is_ok));
    assert!(held.iter().all(|held| client.renews(held)) && !waiter.has_ended());
    client.release(&held[0]);
    assert!(Some(waiter.guard().fencing_token()) > held[1].token);
    // The new master has no replica, so this waits for the whole timeout.
    assert_eq!(replicate(ms(100)).unwrap_err().kind(), ErrorKind::Lost);
}

#[test]
fn groups_of_any_name_stay_listed_for_their_longest_lease() {
    let cluster = Cluster::without_replicas(&[]);
    let clients = ["a", "a{b}", "a{} }"].map(|name| client(&cluster, name));
    for client in &clients {
        for ttl in [LONG, 3_000] {
            assert!(client.renews(&client.hold(Mode::Shared, ttl)), "{}", client.name);
        }
    }
    eventually("the short leases expire", || clients.iter().all(|client| client.holder_count() == 1));
    let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
    assert_eq!(block_on(clients[0].store.inspect(&all)).unwrap().items.len(), 3);
}

fn listed(client: &Client) -> usize {
    let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
    block_on(client.store.inspect(&all)).unwrap().items.len()
}

/// Renews with a short TTL, and waits until that TTL has passed on the server. Returns whether the lock was renewed.
fn renew_briefly(client: &Client, mut held: Held) -> bool {
    held.extend = Some(ms(100));
    let is_renewed = client.renews(&held);
    let timer = Client { store: client.store.clone(), name: format!("{{{}}}timer", client.name) };
    timer.hold(Mode::Exclusive, 300);
    eventually("the short TTL passes", || timer.holder_count() == 0);
    is_renewed
}

#[test]
fn lock_stays_listed_after_a_renewal_with_a_shorter_ttl() {
    let cluster = Cluster::without_replicas(&[]);
    for (number, mode) in [Mode::Exclusive, Mode::Shared, ONE_OF_TWO].into_iter().enumerate() {
        let client = client(&cluster, &format!("lock-{number}"));
        assert!(renew_briefly(&client, client.hold(mode, LONG)));
        eventually(&format!("{mode:?} is listed"), || listed(&client) == number + 1);
    }
}

#[test]
fn lock_stays_listed_after_a_renewal_by_its_previous_holder() {
    let cluster = Cluster::without_replicas(&[]);
    let client = client(&cluster, "a");
    let previous = client.hold(Mode::Exclusive, LONG);
    client.release(&previous);
    assert!(client.renews(&client.hold(Mode::Exclusive, LONG)));
    eventually("the lock is listed", || listed(&client) == 1);
    assert!(!renew_briefly(&client, previous));
    assert_eq!(listed(&client), 1);
}
