//! The servers of a Consul cluster.

use super::agent::{ConsulAgent, SETTLE_TIMEOUT};
use crate::within;

/// The servers of a cluster, killed on drop.
#[derive(Debug)]
pub struct ConsulCluster {
    /// The servers.
    pub agents: Vec<ConsulAgent>,
}

impl ConsulCluster {
    /// Starts three servers with the default options.
    #[must_use]
    #[track_caller]
    pub fn start() -> Self {
        ConsulAgent::builder().start_cluster()
    }

    /// Waits until the running servers agree on a leader, and returns its index.
    #[track_caller]
    pub fn leader(&self) -> usize {
        self.leader_seen_by(0..self.agents.len())
    }

    /// Like [`leader`](Self::leader), but ignores the server `old`.
    #[track_caller]
    pub fn leader_after(&self, old: usize) -> usize {
        self.leader_seen_by((0..self.agents.len()).filter(|number| *number != old))
    }

    /// Waits until every server is a voter. A server that was down for long regains its vote about ten
    /// seconds after it returns. Until then the cluster tolerates no further failure.
    #[track_caller]
    pub fn wait_for_all_voters(&self) {
        within(SETTLE_TIMEOUT, "every server has a vote", || {
            // A former leader may not know yet that it was removed, so ask them all.
            self.agents.iter().filter(|agent| agent.is_running()).all(|agent| {
                let reply = agent.call("GET", "/v1/operator/raft/configuration", "");
                reply.body.matches("\"Voter\":true").count() == self.agents.len()
            })
        });
    }

    #[track_caller]
    fn leader_seen_by(&self, numbers: impl Iterator<Item = usize>) -> usize {
        let numbers: Vec<_> = numbers.filter(|number| self.agents[*number].is_running()).collect();
        let mut leader = None;
        within(SETTLE_TIMEOUT, "the running servers agree on a leader and are ready", || {
            let seen: Vec<_> = numbers.iter().map(|number| self.agents[*number].leader()).collect();
            leader = numbers.iter().copied().find(|number| seen[0] == self.agents[*number].raft_address());
            leader.is_some()
                && seen.iter().all(|other| *other == seen[0])
                && numbers.iter().all(|number| self.agents[*number].is_ready())
        });
        leader.expect("the wait succeeded")
    }
}
