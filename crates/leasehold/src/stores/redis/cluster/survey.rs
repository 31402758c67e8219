//! Asks for the slot map, and decides what the URL's hosts lead to once no known node answers.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use redis::{Pipeline, Value};

use super::map::SlotMap;
use crate::clock;
use crate::stores::redis::address::Endpoint;
use crate::stores::redis::client::Client;
use crate::stores::redis::connection::Connection;
use crate::stores::redis::error::{self, Rejection};
use crate::stores::redis::identity::NodeIds;
use crate::stores::redis::reply;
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

/// What is at one address of a seed.
enum Answer {
    Cluster(Report),
    Nothing,
    /// The known cluster may still be there.
    Silence,
}

/// Looks the seeds up again, and asks each of their addresses on a new connection. Returns the report of the `known`
/// cluster if any has one. Otherwise returns that of the cluster which most answers are from, unless more addresses
/// are silent: one reused address must not win over a client that is cut off from the others.
pub(super) async fn of_seeds(seeds: Vec<(Endpoint, Arc<Client>)>, known: NodeIds) -> Option<Report> {
    let queries: Vec<_> = seeds.iter().map(|(seed, client)| ask_seed(client, seed)).collect();
    let (mut reports, mut silent) = (Vec::new(), 0);
    for answer in join_all(queries).await.into_iter().flatten() {
        match answer {
            Answer::Cluster(report) => reports.push(report),
            Answer::Nothing => {}
            Answer::Silence => silent += 1,
        }
    }
    reports.sort_by_key(|report| !report.is_healthy);
    let prevails = |report: &&Report| {
        let votes = reports.iter().filter(|other| report.ids.admit(&other.ids)).count();
        2 * votes > reports.len() && votes >= silent
    };
    let own = reports.iter().find(|report| known.admit(&report.ids));
    own.or_else(|| reports.iter().find(prevails)).cloned()
}

async fn ask_seed(client: &Client, seed: &Endpoint) -> Vec<Answer> {
    let (context, resolver) = (&client.context, &client.context.dialler.resolver);
    match clock::timeout_at(context.deadline(), resolver.resolve(&seed.host, seed.port)).await {
        Some(Ok(peers)) => join_all(peers.into_iter().map(|peer| ask_peer(client, seed, peer))).await,
        Some(Err(_)) if resolver.outage(&seed.host).is_none() => Vec::new(),
        _ => vec![Answer::Silence],
    }
}

async fn ask_peer(client: &Client, seed: &Endpoint, peer: SocketAddr) -> Answer {
    let context = &client.context;
    let ask = async {
        let connection = Connection::open(context, &context.config.address, Some(peer)).await?;
        Report::parse(client, seed, connection.ask(&Report::questions()).await?)
    };
    match clock::timeout_at(context.dial_deadline(context.timeout()), ask).await {
        Some(Ok(report)) if report.map.covered() > 0 => Answer::Cluster(report),
        Some(_) => Answer::Nothing,
        None => Answer::Silence,
    }
}
