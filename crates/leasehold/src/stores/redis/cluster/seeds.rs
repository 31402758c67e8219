//! The check of `leasehold doctor` that all hosts of the URL belong to one cluster.

use std::sync::Arc;

use futures_util::FutureExt as _;

use super::nodes::Nodes;
use super::survey::ask_peer;
use crate::clock::task::spawn_on;
use crate::stores::common::every_address::{Peer, Survey};
use crate::stores::redis::state::identity::NodeIds;
use crate::types::{Check, Error, Finding, Result};

/// Nothing, unless something is wrong.
pub(super) async fn findings(nodes: &Arc<Nodes>) -> Vec<Finding> {
    let this = nodes.clone();
    let task = spawn_on(&nodes.runtime, async move {
        let hosts = this.config.seeds.iter().map(|seed| (seed.host.clone(), seed.port)).collect();
        let survey = Survey::of(hosts, &this.config.node.setup.turns, this.config.node.timeout).await;
        let ask = |peer| node_ids(&this, peer).boxed();
        let (difference, notes) = survey.compare(&ask, |one, other| !one.admit(other)).await;
        let advice = "list only the nodes of one cluster in the URL, and check what its names resolve to";
        let found =
            difference.map(|it| it.finding(Check("clusters"), "clusters, with no node in common", advice));
        found.into_iter().chain(notes).collect()
    });
    task.await.unwrap_or_default()
}

/// A node that is cut off or has just restarted may list only itself, but then says that its cluster is down.
async fn node_ids(nodes: &Nodes, peer: Peer) -> Result<Option<NodeIds>> {
    let seed = &nodes.config.seeds[peer.host];
    let report = ask_peer(&nodes.at(seed).store.client, seed, peer.address).await;
    let report =
        report.ok_or_else(|| Error::unavailable("it is down, refuses this user, or knows no slots"))?;
    if !report.is_healthy || !report.ids.are_known() {
        return Err(Error::rejected("it does not report a healthy cluster (CLUSTER INFO) with node ids"));
    }
    Ok(Some(report.ids))
}
