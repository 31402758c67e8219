//! Asks for the slot map, and decides what the URL's hosts lead to once no known node answers.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use redis::{Pipeline, Value};

use super::map::SlotMap;
use crate::clock;
use crate::stores::redis::client::Client;
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::error::{self, Rejection};
use crate::stores::redis::config::address::Endpoint;
use crate::stores::redis::format::reply;
use crate::stores::redis::state::identity::NodeIds;
use crate::types::{Error, Result};

/// What one node says about its cluster.
#[derive(Clone, Debug)]
pub(super) struct Report {
    pub(super) map: SlotMap,
    pub(super) ids: NodeIds,
    /// False also for a partitioned node, whose map may be outdated.
    pub(super) is_healthy: bool,
}

impl Report {
    pub(super) fn questions() -> Pipeline {
        redis::pipe().cmd("CLUSTER").arg("SLOTS").cmd("CLUSTER").arg("INFO").to_owned()
    }

    pub(super) fn parse(client: &Client, asked: &Endpoint, replies: Vec<Value>) -> Result<Self> {
        let mut replies = replies.into_iter();
        let slots = replies.next().unwrap_or_default();
        if Rejection::matches(&slots, Rejection::is_not_a_cluster) {
            return Err(Error::rejected("the server is not a cluster node")
                .on_store(&client.context.location)
                .advise("use redis:// for a single server"));
        }
        let slots = client.check_reply(slots)?;
        let map = SlotMap::parse(&slots, asked).ok_or_else(|| error::unexpected(&slots))?;
        let info = replies.next().as_ref().and_then(reply::text).unwrap_or_default();
        Ok(Self { map, ids: NodeIds::of(&slots), is_healthy: info.contains("cluster_state:ok") })
    }
}

/// Looks the seeds up again, and asks each of their addresses on a new connection. Returns the report of the `known`
/// cluster if any has one, or else that of a cluster at more than half of the addresses. One that fails counts against
/// that, because a reused address must not win over a client that is cut off from the others.
pub(super) async fn of_seeds(seeds: Vec<(Endpoint, Arc<Client>)>, known: NodeIds) -> Option<Report> {
    let queries: Vec<_> = seeds.iter().map(|(seed, client)| ask_seed(client, seed)).collect();
    let answers: Vec<_> = join_all(queries).await.into_iter().flatten().collect();
    let mut reports: Vec<&Report> = answers.iter().flatten().collect();
    reports.sort_by_key(|report| !report.is_healthy);
    let prevails = |report: &&Report| {
        let votes = reports.iter().filter(|other| report.ids.admit(&other.ids)).count();
        2 * votes > answers.len()
    };
    let own = reports.iter().copied().find(|report| known.admit(&report.ids));
    own.or_else(|| reports.iter().copied().find(prevails)).cloned()
}

/// Returns an answer for each address of the seed.
async fn ask_seed(client: &Client, seed: &Endpoint) -> Vec<Option<Report>> {
    let (context, resolver) = (&client.context, &client.context.dialler.resolver);
    let peers = clock::timeout_at(context.deadline(), resolver.resolve(&seed.host, seed.port)).await;
    // A pod's name does not exist while it restarts, so that counts as a failure too.
    let Some(Ok(peers)) = peers else { return vec![None] };
    let queries = peers.into_iter().map(|peer| async move { (peer, ask_peer(client, seed, peer).await) });
    let mut answers = join_all(queries).await;
    // A name can list each server under IPv4 and IPv6, of which only one may work.
    let family = answers.iter().min_by_key(|(_, report)| report.is_none()).map(|(peer, _)| peer.is_ipv4());
    answers.retain(|(peer, report)| report.is_some() || Some(peer.is_ipv4()) == family);
    answers.into_iter().map(|(_, report)| report).collect()
}

/// `None` also for a node that knows no slots.
pub(super) async fn ask_peer(client: &Client, seed: &Endpoint, peer: SocketAddr) -> Option<Report> {
    let context = &client.context;
    let ask = async {
        let connection = Connection::open(context, &context.config.address, Some(peer)).await?;
        Report::parse(client, seed, connection.ask(&Report::questions()).await?)
    };
    let report = clock::timeout_at(context.dial_deadline(context.timeout()), ask).await?.ok();
    report.filter(|report| report.map.covered() > 0)
}
