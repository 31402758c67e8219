//! Three etcd members. Faults hit the leader.

use std::rc::Rc;
use std::time::Duration;

use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::etcd::{EtcdCluster, EtcdServer};
use leasehold_chaos::grpc::GrpcProxy;

use crate::history::network::{Link, Network, hosts};
use crate::history::schedule::ServerFault::{Freeze, Kill, LoseData, StepDown};
use crate::history::schedule::{Fault, Faults, NetworkFault, Scope, ServerFault};
use crate::history::setup::{Exception, LOCKS, Meanwhile, Servers, Setup};

struct Etcd(EtcdCluster, Rc<Network>);

pub(crate) fn start() -> Setup {
    let cluster = EtcdCluster::start();
    let ports: Vec<_> = cluster.members.iter().map(EtcdServer::port).collect();
    let network = Network::start(2, &ports, |port| Link::Grpc(GrpcProxy::start(port)));
    let mut faults = Faults::new(
        &[Kill, Freeze, StepDown, LoseData],
        &[Scope::Clients],
        &[
            Fault::Server(Kill),
            Fault::Server(Freeze),
            Fault::Server(StepDown),
            Fault::Server(LoseData),
            Fault::Network(NetworkFault::Partition, Scope::Clients),
        ],
    );
    faults.all.retain(|fault| !matches!(fault, Fault::Network(NetworkFault::SlowReplies, _)));
    let setup = Setup::new(Etcd(cluster, Rc::clone(&network)), network, faults);
    Setup { ttl: Duration::from_secs(2), ..setup }
}

/// Does what a careless administrator might: revokes leases, compacts, and deletes all keys.
fn remove_everything(member: &EtcdServer) {
    for lease in member.etcdctl(&["lease", "list"]).lines().skip(1).take(4) {
        // The lease may have ended since it was listed.
        if let Err(why) = member.try_etcdctl(&["lease", "revoke", lease.trim()]) {
            assert!(why.contains("lease not found"), "{why}");
        }
    }
    let fields = member.etcdctl(&["put", "revision", "", "-w", "fields"]);
    let revision = fields.lines().find_map(|line| line.strip_prefix("\"Revision\" : ")).unwrap();
    member.etcdctl(&["compaction", revision]);
    member.etcdctl(&["del", "", "--prefix"]);
}

impl Servers for Etcd {
    fn url(&self, client: usize) -> String {
        let mut ports = self.1.ports(client);
        ports.rotate_left(client % 3);
        format!("etcd://{}", hosts(&ports))
    }

    fn suffer(&mut self, fault: ServerFault, _: usize, meanwhile: Meanwhile<'_>) -> Option<Exception> {
        let (leader, from) = (self.0.leader(), boot_nanos());
        let member = &mut self.0.members[leader];
        match fault {
            Kill => member.kill9(),
            Freeze => member.pause(),
            StepDown => member.stop(),
            LoseData => {
                remove_everything(member);
                return Some(Exception { locks: (0..LOCKS).collect(), from, until: boot_nanos() });
            }
        }
        meanwhile(&|_| true);
        if fault == Freeze {
            member.resume();
        } else {
            member.restart();
        }
        self.0.wait_until_healthy();
        None
    }
}
