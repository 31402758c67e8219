//! The check of `leasehold doctor` that all hosts of the URL belong to one cluster.

use std::sync::Arc;

use futures_util::FutureExt as _;

use crate::clock::task::spawn_on;
use crate::store::connect::setup::Turns;
use crate::stores::common::every_address::{Peer, Survey};
use crate::stores::etcd::client::connection::Client;
use crate::stores::etcd::client::transport::host_of;
use crate::types::{Check, Error, Finding, Result};

/// Nothing, unless something is wrong. Equal ids prove nothing: clusters with the same initial settings get the same.
pub(super) async fn findings(client: &Arc<Client>, turns: Turns) -> Vec<Finding> {
    let this = client.clone();
    let task = spawn_on(&client.runtime, async move {
        let hosts =
            this.endpoints.iter().map(|it| (host_of(it).to_owned(), it.port_u16().unwrap_or_default()));
        let survey = Survey::of(hosts.collect(), &turns, this.timeout).await;
        let ask = |peer| cluster_id(&this, peer).boxed();
        let (difference, notes) = survey.compare(&ask, String::ne).await;
        let advice = "list only the members of one cluster in the URL, and check what its names resolve to";
        let found = difference.map(|it| it.finding(Check("clusters"), "clusters", advice));
        found.into_iter().chain(notes).collect()
    });
    task.await.unwrap_or_default()
}

async fn cluster_id(client: &Client, peer: Peer) -> Result<Option<String>> {
    let id = client.cluster_at(peer.host, peer.address).await?;
    id.map(Some).ok_or_else(|| Error::rejected("it does not show its cluster id to this user"))
}
