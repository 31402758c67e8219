//! A quorum is down when a majority of its nodes are.

use std::sync::Arc;

use crate::clock;
use crate::stores::quorum::client::node::{Node, timed_out};
use crate::stores::quorum::client::race::Call;
use crate::stores::quorum::state::{NEEDED_NODE_TIMEOUT, Quorum};
use crate::types::{Error, Name, Reachability, Result};

impl Quorum {
    /// `Down` without a majority. Never `Silent`, because the return of any one node may end the outage.
    pub(crate) fn reachability(&self, name: &Name) -> Reachability {
        if self.nodes.iter().filter(|node| node.is_in_service()).count() >= self.majority {
            return Reachability::Connected;
        }
        // A node is also set aside if it is merely slow.
        let outage = |node: &Arc<Node>| match node.opened() {
            Some(store) => store.reachability(name).into_outage(),
            None => Some(node.reason()),
        };
        let failures: Vec<_> = self.nodes.iter().map(outage).collect();
        if failures.iter().filter(|failure| failure.is_none()).count() >= self.majority {
            return Reachability::Connected;
        }
        Reachability::Down(self.unreachable(&failures))
    }

    /// Learns whether lost connections mean an outage. A waiter hears only from its queue node, which may be the last one alive.
    pub(crate) async fn check_connections(&self, name: &Name) {
        let stores = self.nodes.iter().filter_map(|node| node.opened());
        if stores.filter(|store| store.reachability(name).is_connected()).count() < self.majority {
            let _recorded = self.reconnect(name).await;
        }
    }

    /// Waits until a majority is connected, for as long as three rounds of votes could take.
    pub(crate) async fn reconnect(&self, name: &Name) -> Result<()> {
        let connect = |node: &Arc<Node>| {
            let name = name.clone();
            Call::with(node, |node| async move {
                let call = node.begin_call();
                let reply = async { node.store().await?.reconnect(&name).await }.await;
                // The vote reports a rejection.
                reply.err().filter(Error::is_transient).inspect(|error| node.record_failure(call, error))
            })
        };
        let mut race = self.race(self.nodes.iter().map(connect).collect());
        let deadline = clock::now().plus(NEEDED_NODE_TIMEOUT * 3);
        let mut failures = vec![Some(timed_out()); self.nodes.len()];
        while let Some((index, failure)) = race.next_before(deadline).await {
            failures[index] = failure;
            if failures.iter().filter(|failure| failure.is_none()).count() >= self.majority {
                return Ok(());
            }
        }
        Err(self.unreachable(&failures))
    }
}
