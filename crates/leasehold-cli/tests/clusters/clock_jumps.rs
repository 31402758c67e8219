//! The wall clock of an etcd or Consul server jumps while locks are held.

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::http;
use leasehold_chaos::network::Network;
use leasehold_chaos::wall_clock::WallClock;

use crate::jobs::{Job, leasehold};

const THREE_DAYS: i64 = 3 * 86_400 * 1_000_000;

/// The day according to the server.
fn day(port: u16) -> String {
    let head = http::request(port, "GET", "/version", &[], "").unwrap().head;
    head.split_once("Date: ").unwrap().1[..3].to_owned()
}

/// A jump must neither end a live holder's lease, nor keep that of a dead holder from ending.
fn leases_ignore_jumps(net: &Network, clock: &WallClock, url: &str, port: u16) {
    let hold = |arguments: &[&str]| {
        let job = Job::start(net.local(), url, arguments);
        job.wait_until_working();
        job
    };
    let live = hold(&["live"]);
    for offset in [THREE_DAYS, -THREE_DAYS] {
        let name = format!("dead{offset}");
        let (dead, before) = (hold(&["--ttl=10s", &name]), day(port));
        let token = dead.token();
        drop(dead);
        clock.set_offset(offset);
        assert_ne!(day(port), before, "the clock has not jumped");
        // By now the server has looked for expired leases.
        assert!(hold(&[&name]).token() > token);
        let rival = leasehold(net.local(), url).args(["run", "-n", "live", "--", "true"]).output().unwrap();
        assert_eq!(rival.status.code(), Some(124), "{rival:?}");
    }
    assert_eq!(live.finish(), 0);
}

#[test]
#[ignore = "preloads a library: scripts/test clusters"]
fn on_etcd() {
    let Some(net) = Network::isolated() else { return };
    let folder = tempfile::tempdir().unwrap();
    let clock = WallClock::new(folder.path());
    let server = EtcdServer::builder().program(clock.for_go("etcd-3.5")).start();
    leases_ignore_jumps(&net, &clock, &server.url(), server.port());
}

#[test]
#[ignore = "preloads a library: scripts/test clusters"]
fn on_consul() {
    let Some(net) = Network::isolated() else { return };
    let folder = tempfile::tempdir().unwrap();
    let clock = WallClock::new(folder.path());
    let agent = ConsulAgent::builder().program(clock.for_go("consul")).start();
    leases_ignore_jumps(&net, &clock, &agent.url(), agent.port());
}
