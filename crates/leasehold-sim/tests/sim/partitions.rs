//! Partitions around a Redis master, with fixed seeds. Each test needs one of the rules for a master that is cut off.

use leasehold::clock::host::Branch;
use leasehold_sim::partitions::Fault::{
    self, Freeze, IsolatedShard, Isolation, IsolationWithReplica, Maintenance, MaintenanceWithOneSentinel,
    MaintenanceWithoutSentinels, NoSentinels, OtherShard, RestartingSentinel,
};
use leasehold_sim::partitions::Scenario;
use leasehold_sim::random::secs;

fn scenario(fault: Fault) -> Scenario {
    Scenario {
        fault,
        length: secs(40),
        ttl: secs(30),
        detection: secs(5),
        has_grace: false,
        awaited_replicas: 0,
    }
}

/// Returns how often the runs have reached `branch`.
#[track_caller]
fn passes(store: &'static str, scenario: Scenario, seeds: u64, branch: Branch) -> u64 {
    let run = |seed| {
        let report = scenario.run(store, seed);
        assert_eq!(report.failure, None, "seed {seed}");
        assert!(report.grants > 10, "seed {seed} has {} grants", report.grants);
        report.branches.get(&branch).copied().unwrap_or(0)
    };
    (0..seeds).map(run).sum()
}

#[test]
fn isolated_master_leaves_one_holder() {
    for store in ["sentinel", "cluster"] {
        assert!(passes(store, scenario(Isolation), 1, Branch::LockOnCutOffMaster) > 0, "{store}");
    }
}

#[test]
fn holder_of_a_long_lease_hears_that_its_master_is_cut_off() {
    for store in ["sentinel", "cluster"] {
        let long = Scenario { ttl: secs(3600), ..scenario(Isolation) };
        assert!(passes(store, long, 1, Branch::LockOnCutOffMaster) > 0, "{store}");
    }
}

#[test]
fn master_that_keeps_a_replica_leaves_one_holder() {
    assert!(passes("cluster", scenario(IsolationWithReplica), 1, Branch::LockOnCutOffMaster) > 0);
    assert!(passes("sentinel", scenario(IsolationWithReplica), 1, Branch::MasterCutOff) > 0);
}

#[test]
fn master_that_keeps_the_awaited_replica_leaves_one_holder() {
    let awaiting =
        Scenario { length: secs(60), has_grace: true, awaited_replicas: 1, ..scenario(IsolationWithReplica) };
    assert!(passes("sentinel", awaiting, 1, Branch::MasterCutOff) > 0);
}

#[test]
fn master_that_resumes_leaves_one_holder() {
    assert!(passes("sentinel", scenario(Freeze), 4, Branch::MasterCutOff) > 0);
}

#[test]
fn restarting_sentinel_vouches_for_no_master() {
    assert!(passes("sentinel", scenario(RestartingSentinel), 1, Branch::MasterCutOff) > 0);
}

#[test]
fn replicated_lock_survives_a_short_partition() {
    for ttl in [30, 3600].map(secs) {
        let short = Scenario { length: secs(10), ttl, ..scenario(Isolation) };
        assert!(passes("sentinel", short, 1, Branch::MasterCutOff) > 0);
        passes("cluster", short, 1, Branch::LockOnCutOffMaster);
    }
}

#[test]
fn missing_replicas_or_sentinels_stop_no_lock() {
    for fault in [Maintenance, MaintenanceWithoutSentinels, MaintenanceWithOneSentinel, NoSentinels] {
        let brief = Scenario { length: secs(12), ..scenario(fault) };
        assert_eq!(passes("sentinel", brief, 1, Branch::MasterCutOff), 0, "{fault:?}");
    }
}

#[test]
fn cluster_that_cannot_replace_the_master_does_not_cut_it_off() {
    for fault in [OtherShard, IsolatedShard] {
        assert_eq!(passes("cluster", scenario(fault), 1, Branch::LockOnCutOffMaster), 0, "{fault:?}");
    }
}
