//! The check of `leasehold doctor` that all hosts of the URL belong to one cluster.

use std::sync::Arc;

use futures_util::FutureExt as _;

use crate::clock::task::spawn_on;
use crate::store::connect::setup::Turns;
use crate::stores::common::every_address::{Peer, Survey};
use crate::stores::etcd::client::connection::Client;
use crate::stores::etcd::client::transport::host_of;
use crate::types::{Check, Finding};

/// Nothing, unless something is wrong. Equal ids prove nothing: clusters with the same initial settings get the same.
pub(super) async fn findings(client: &Arc<Client>, turns: Turns) -> Vec<Finding> {
    let this = client.clone();
    let task = spawn_on(&client.runtime, async move {
        let hosts =
            this.endpoints.iter().map(|it| (host_of(it).to_owned(), it.port_u16().unwrap_or_default()));
        let survey = Survey::of(hosts.collect(), &turns, this.timeout).await;
        let ask = |peer: Peer| this.cluster_at(peer.host, peer.address).boxed();
        let (difference, note) = survey.compare(&ask, String::ne).await;
        let advice = "list only the members of one cluster in the URL, and check what its names resolve to";
        let found = difference.map(|it| it.finding(Check("clusters"), "clusters", advice));
        found.into_iter().chain(note).collect()
    });
    task.await.unwrap_or_default()
}
