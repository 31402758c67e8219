//! Consul servers with their lock-delay and Autopilot's cleanup.

use std::time::Duration;

use leasehold_chaos::consul::{ConsulAgent, ConsulCluster};
use leasehold_chaos::network::{Host, Network};
use leasehold_chaos::within;

use super::{Exception, SETTLE_TIMEOUT, Server, Topology};
use crate::history::faults::Fault;

/// The agents that the clients use.
#[derive(Clone, Copy)]
pub(crate) enum Agents<'a> {
    Servers,
    On(&'a [Host]),
}

pub(crate) struct Consul {
    servers: ConsulCluster,
    agents: Vec<ConsulAgent>,
    options: &'static str,
}

impl Consul {
    pub(crate) fn start(net: &Network, servers: usize, agents: Agents<'_>, options: &'static str) -> Self {
        let servers = ConsulAgent::builder().start_on(&net.hosts("consul", servers));
        let agents = match agents {
            Agents::Servers => Vec::new(),
            Agents::On(hosts) => hosts.iter().map(|host| servers.agents[0].start_client_on(host)).collect(),
        };
        Self { servers, agents, options }
    }

    fn agent_of(&self, client: usize) -> &ConsulAgent {
        self.agents.get(client).unwrap_or_else(|| &self.servers.agents[client])
    }
}

impl Topology for Consul {
    fn url(&self, client: usize) -> String {
        self.agent_of(client).url() + self.options
    }

    fn plain_writes(&self, client: usize) -> Vec<String> {
        vec![format!("curl -f -X PUT {}/v1/kv/plain", self.agent_of(client).address())]
    }

    fn hosts(&self) -> Vec<Host> {
        self.servers.agents.iter().map(|server| server.host().clone()).collect()
    }

    fn leader(&mut self) -> usize {
        self.servers.leader()
    }

    fn servers_on(&mut self, host: usize) -> Vec<&mut dyn Server> {
        vec![&mut self.servers.agents[host]]
    }

    fn settle(&mut self) {
        within(SETTLE_TIMEOUT, "all agents have joined", || {
            self.servers.rejoin() && self.agents.iter().all(ConsulAgent::is_ready)
        });
        self.servers.wait_for_all_voters();
    }

    fn suffer_own_fault(&mut self, leader: usize, wait: &dyn Fn()) {
        let (leader, agent) = (&self.servers.agents[leader], &mut self.agents[0]);
        // Leaves time for a claim to arrive while the sessions are being ended.
        let slow = leader.slow_disk(Duration::from_millis(150));
        agent.terminate();
        within(SETTLE_TIMEOUT, "the agent has left", || {
            !leader.ask("GET", "/v1/catalog/nodes?stale", "").contains(&agent.node())
        });
        // Otherwise it could still tell its holders.
        agent.kill9();
        slow.heal();
        wait();
        agent.restart();
    }

    fn exception(&self, fault: Fault) -> Option<Exception> {
        let ends_sessions = fault == Fault::AgentLeaves && self.options.contains("durable_sessions=no");
        ends_sessions.then_some(Exception::FirstClientLoses)
    }
}
