//! Three Consul servers, each the agent of some clients. Faults hit the leader.

use std::rc::Rc;
use std::time::Duration;

use leasehold_chaos::consul::{ConsulAgent, ConsulCluster};
use leasehold_chaos::history::Caller;
use leasehold_chaos::proxy::Proxy;

use crate::history::network::{Link, Network};
use crate::history::schedule::ServerFault::{Freeze, Kill};
use crate::history::schedule::{Fault, Faults, Scope, ServerFault};
use crate::history::setup::{Exception, Meanwhile, Servers, Setup};

/// Removing a dead server would end its sessions early, and could leave too few voters for the next fault.
const KEEP_DEAD_SERVERS: &str = r#""autopilot": {"cleanup_dead_servers": false}"#;

struct Consul(ConsulCluster, Rc<Network>);

pub(crate) fn start() -> Setup {
    let builder = ConsulAgent::builder().session_ttl_min(Duration::from_secs(1));
    let cluster = builder.setting(KEEP_DEAD_SERVERS).start_cluster();
    let ports: Vec<_> = cluster.agents.iter().map(ConsulAgent::port).collect();
    let link = |port| Link::Plain(Proxy::start_http(port), |command| command.contains("/v1/txn"));
    let network = Network::start(2, &ports, link);
    let faults =
        Faults::new(&[Kill, Freeze], &[Scope::Clients], &[Fault::Server(Kill), Fault::Server(Freeze)]);
    let setup = Setup::new(Consul(cluster, Rc::clone(&network)), network, faults);
    // A dead waiter leaves after about 20 s, and an election restarts that count.
    Setup { ttl: Duration::from_secs(2), patience: Duration::from_secs(60), ..setup }
}

/// Only the mutex has no queue. The other locks wait 20 s for each waiter that is cut off, too long to
/// wait for in every fault.
fn has_no_queue(caller: Caller) -> bool {
    caller.lock == 0
}

impl Servers for Consul {
    fn url(&self, client: usize) -> String {
        format!("consul://127.0.0.1:{}?lock_delay=0s", self.1.ports(client)[client % 3])
    }

    fn suffer(&mut self, fault: ServerFault, _: usize, meanwhile: Meanwhile<'_>) -> Option<Exception> {
        let leader = self.0.leader();
        let agent = &mut self.0.agents[leader];
        if fault == Freeze {
            agent.pause();
        } else {
            agent.kill9();
        }
        meanwhile(&|caller| caller.client % 3 != leader && has_no_queue(caller));
        if fault == Freeze {
            agent.resume();
        } else {
            agent.restart();
        }
        self.0.leader();
        None
    }

    fn spares(&self, _: Fault, _: usize, caller: Caller) -> bool {
        has_no_queue(caller)
    }
}
