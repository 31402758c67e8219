//! The option `grace`, with all locks in one slot.

use leasehold::admin::Severity;
use leasehold::{Locks, Mode, NoneIfBusy};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use pollster::block_on;

use crate::support::faults::{HOUR, connect, lock_soon, unlock};

/// A cluster whose first grace is over, the master of its locks, and a client.
fn serving() -> (Cluster, usize, Locks) {
    let cluster = Cluster::without_replicas(&[]).without_failover();
    let home = cluster.home("0");
    cluster.end_grace(home, HOUR);
    let locks = connect(&format!("{}?prefix={{0}}&grace=60m", cluster.url()));
    (cluster, home, locks)
}

fn assert_in_grace(locks: &Locks) {
    eventually("the store replies", || {
        block_on(locks.mutex("free").try_lock()).none_if_busy().unwrap_err().grace_left().is_some()
    });
}

#[test]
fn every_mode_is_reclaimed_after_a_loss_and_a_migration() {
    let (cluster, home, locks) = serving();
    let holds = [
        ("x", Mode::Exclusive),
        ("s", Mode::Shared),
        ("s", Mode::Shared),
        ("p", Mode::Permit { count: 1, of: 2 }),
    ];
    let guards = holds.map(|(name, mode)| lock_soon(&locks.mutex(name).mode(mode).ttl(HOUR)));
    let away = (home + 1) % 3;
    cluster.nodes[home].cli(&["FLUSHALL"]);
    cluster.migrate_slot(cluster.slot(b"0"), home, away);
    assert_in_grace(&locks);
    for guard in &guards {
        block_on(guard.extend(HOUR)).unwrap();
    }
    cluster.end_grace(away, HOUR);
    for guard in guards {
        assert!(block_on(locks.mutex(guard.name().as_bytes()).try_lock()).none_if_busy().unwrap().is_none());
        unlock(guard);
    }
}

#[test]
fn renewals_do_not_obstruct_a_migration_and_a_slot_that_returns_starts_a_grace() {
    let (cluster, home, locks) = serving();
    let (slot, away) = (cluster.slot(b"0"), (home + 1) % 3);
    let (guard, record) = (lock_soon(&locks.mutex("x").ttl(HOUR)), "leasehold:{0}:grace");
    let first_record = cluster.nodes[home].cli(&["GET", record]);
    cluster.begin_move(slot, home, away);
    cluster.move_keys(slot, home, away, |key| key != record);
    block_on(guard.extend(HOUR)).unwrap();
    // This fails if the other node has a record too.
    assert_eq!(cluster.move_keys(slot, home, away, |_| true), 1);
    cluster.end_move(slot, away);
    unlock(guard);
    let epoch = |node: usize| {
        cluster.nodes[node]
            .cli(&["CLUSTER", "INFO"])
            .lines()
            .find(|it| it.contains("current_epoch"))
            .map(str::to_owned)
    };
    eventually("both nodes know the new epoch", || epoch(home) == epoch(away));
    cluster.nodes[away].cli(&["SET", record, &first_record]);
    cluster.migrate_slot(slot, away, home);
    assert_in_grace(&locks);
}

#[test]
fn doctor_advises_the_option_only_with_a_hash_tag_and_verifies_it() {
    let (cluster, _, _) = serving();
    for (options, expected) in [
        ("", "hash tag in the prefix"),
        ("?prefix={other}", "add grace=30s"),
        ("?prefix={0}", "other clients have declared"),
        ("?prefix={0}&grace=60m", "this long to reclaim"),
    ] {
        let findings = block_on(leasehold::admin::diagnose(&(cluster.url() + options)));
        let grace = findings.iter().find(|it| it.is("grace"));
        assert!(format!("{grace:?}").contains(expected), "{grace:?}");
        assert!(
            findings.iter().any(|it| it.is("probe lock") && it.severity == Severity::Good),
            "{findings:#?}"
        );
    }
}
