//! A master, two replicas and three sentinels. They fail over only when the schedule says so, because a
//! failover at any other time would lose locks without an excuse.

use std::rc::Rc;

use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::sentinel::{Deployment, MASTER, url_via};
use leasehold_chaos::servers::RedisServer;

use super::redis::leftovers;
use crate::history::network::Network;
use crate::history::schedule::ServerFault::{Freeze, Kill, StepDown};
use crate::history::schedule::{Fault, Faults, NetworkFault, Scope, ServerFault};
use crate::history::setup::{Exception, LOCKS, Meanwhile, Servers, Setup};

struct Sentinel(Deployment, Rc<Network>);

pub(crate) fn start() -> Setup {
    let deployment = Deployment::start().without_failover();
    let ports: Vec<_> =
        deployment.sentinels.iter().chain(&deployment.servers).map(RedisServer::port).collect();
    let network = Network::announcing(&ports);
    let faults = Faults::new(
        &[Kill, Freeze, StepDown],
        &[Scope::Clients],
        &[Fault::Server(Kill), Fault::Network(NetworkFault::Partition, Scope::Clients)],
    );
    Setup::new(Sentinel(deployment, Rc::clone(&network)), network, faults)
}

impl Sentinel {
    fn down_after(&self, millis: &str) {
        for sentinel in &self.0.sentinels {
            assert_eq!(sentinel.cli(&["SENTINEL", "SET", MASTER, "down-after-milliseconds", millis]), "OK");
        }
    }
}

impl Servers for Sentinel {
    fn url(&self, client: usize) -> String {
        url_via(&self.1.ports(client)[..self.0.sentinels.len()])
    }

    fn suffer(&mut self, fault: ServerFault, _: usize, meanwhile: Meanwhile<'_>) -> Option<Exception> {
        let (old, from) = (self.0.master(), boot_nanos());
        match fault {
            Kill => self.0.servers[old].kill9(),
            Freeze => self.0.servers[old].pause(),
            _ => drop(self.0.fail_over()),
        }
        if fault != StepDown {
            self.down_after("1500");
            self.0.promoted(old);
            self.down_after("60000");
        }
        meanwhile(&|_| true);
        match fault {
            Kill => self.0.revive(old),
            Freeze => self.0.servers[old].resume(),
            _ => {}
        }
        // Until then the old master still grants locks to whoever asks it.
        self.0.settle();
        Some(Exception { locks: (0..LOCKS).collect(), from, until: boot_nanos() })
    }

    fn leftovers(&self) -> Vec<String> {
        leftovers(&self.0.servers[self.0.master()])
    }
}
