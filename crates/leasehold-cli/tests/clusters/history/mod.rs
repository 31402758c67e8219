//! Holders keep their locks through each fault of a cluster, while rivals wait and try. [`leasehold_chaos::history`]
//! judges what they saw. `LEASEHOLD_TEST_ROUNDS` repeats the faults, and `LEASEHOLD_TEST_SEED` chooses the calls.

#[path = "../../../../leasehold/tests/every_store/history/callers.rs"]
mod callers;
mod client;
mod faults;
mod plain;
mod run;
mod sites;

use std::time::Duration;

use faults::Fault::{
    self, AgentLeaves, Blackout, Crash, CutFromPeers, Deafen, Freeze, LosePackets, Promotion, Restart,
    RestartAll, Split, StallDisk, Vanish,
};
use leasehold_chaos::etcd::Version;
use leasehold_chaos::network::{Host, Network};
use run::{run, run_with_ttl};
use sites::Grace;
use sites::consul::{Agents, Consul};
use sites::etcd::Etcd;
use sites::kubernetes::Kubernetes;
use sites::postgres::Postgres;
use sites::redis::{Quorum, Sentinel, Shards};

/// Less than half of the default TTL, so that holders must outlast the fault even if nothing works.
const BRIEF: Duration = Duration::from_secs(10);
/// More than the default TTL.
const LONG: Duration = Duration::from_secs(40);

#[test]
#[ignore = "needs etcd, strace"]
fn etcd_leader_stalls_for_longer_than_the_ttl() {
    let start = |net: &Network, _: &[Host]| Etcd::start(net, Version::V3_4);
    run_with_ttl(Duration::from_secs(10), start, &[(StallDisk, Duration::from_secs(13))]);
}

#[test]
#[ignore = "needs consul, strace"]
fn consul_agent_of_a_holder_leaves() {
    let start = |net: &Network, clients: &[Host]| Consul::start(net, 1, Agents::On(clients), "");
    run_with_ttl(Duration::from_secs(10), start, &[(AgentLeaves, Duration::from_secs(1))]);
}

const ETCD: &[(Fault, Duration)] = &[
    (StallDisk, LONG),
    (Freeze, LONG),
    (Split, LONG),
    (Deafen, LONG),
    (Vanish, LONG),
    (Crash, BRIEF),
    (RestartAll, Duration::ZERO),
    (Blackout, BRIEF),
    (LosePackets, LONG),
];

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_etcd_3_4() {
    run(|net, _| Etcd::start(net, Version::V3_4), ETCD);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_etcd_3_5() {
    run(|net, _| Etcd::start(net, Version::V3_5), ETCD);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_etcd_3_7() {
    run(|net, _| Etcd::start(net, Version::V3_7), ETCD);
}

const CONSUL: &[(Fault, Duration)] = &[
    (AgentLeaves, BRIEF),
    (Crash, BRIEF),
    (Split, LONG),
    (Deafen, BRIEF),
    (Vanish, LONG),
    (RestartAll, Duration::ZERO),
    (Blackout, BRIEF),
];

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_consul() {
    run(|net, clients| Consul::start(net, 3, Agents::On(clients), ""), CONSUL);
}

/// Autopilot removes the servers that fail, which are also the holders' agents.
#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_consul_servers() {
    run(
        |net, _| Consul::start(net, 3, Agents::Servers, ""),
        &[(Split, LONG), (Vanish, LONG), (Freeze, LONG)],
    );
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_consul_without_durable_sessions() {
    run(|net, clients| Consul::start(net, 3, Agents::On(clients), "?durable_sessions=no"), CONSUL);
}

const REDIS: &[(Fault, Duration)] =
    &[(Blackout, BRIEF), (Restart, BRIEF), (Split, LONG), (Freeze, LONG), (Deafen, LONG), (Vanish, LONG)];
const REDIS_WITH_GRACE: &[(Fault, Duration)] = &[(Restart, BRIEF), (Crash, LONG), (Vanish, LONG)];

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_sentinel() {
    run(|net, _| Sentinel::start(net, Grace::Off), REDIS);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_sentinel_with_grace() {
    run(|net, _| Sentinel::start(net, Grace::On), REDIS_WITH_GRACE);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_cluster() {
    run(|net, _| Shards::start(net, Grace::Off), REDIS);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_cluster_with_grace() {
    run(|net, _| Shards::start(net, Grace::On), REDIS_WITH_GRACE);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_quorum() {
    let faults = [(Blackout, BRIEF), (Split, LONG), (Freeze, LONG), (Vanish, LONG), (RestartAll, BRIEF)];
    run(|net, _| Quorum::start(net, Grace::Off), &faults);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_quorum_with_grace() {
    run(|net, _| Quorum::start(net, Grace::On), &[(RestartAll, BRIEF), (Restart, BRIEF), (Vanish, LONG)]);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_postgres() {
    let faults = [
        (Restart, BRIEF),
        (Vanish, BRIEF),
        (Freeze, LONG),
        (Split, LONG),
        (Deafen, BRIEF),
        (Promotion, LONG),
    ];
    run(|net, _| Postgres::start(net, Grace::Off), &faults);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_postgres_with_grace() {
    run(|net, _| Postgres::start(net, Grace::On), &[(Promotion, LONG), (Restart, BRIEF), (Blackout, BRIEF)]);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn on_kubernetes() {
    let faults = [(Restart, BRIEF), (Split, LONG), (Vanish, LONG), (Freeze, LONG), (CutFromPeers, LONG)];
    run(Kubernetes::start, &faults);
}
