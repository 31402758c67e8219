//! All sentinels are asked now and then: the one that is listened to may be on the smaller side of a split.

use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::ProtocolVersion;
use tokio::task::JoinSet;

use super::super::connection::{Connector, OwnedConnection};
use super::{Master, open, query_master};
use crate::clock;

/// How often all sentinels are polled: two small commands each, on a persistent connection.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Polls all sentinels, because the subscribed one may be on the minority side of a partition.
pub(super) async fn survey(connector: Weak<Connector>) {
    let mut connections: Vec<Option<OwnedConnection>> = Vec::new();
    loop {
        clock::sleep(POLL_INTERVAL * 3 / 4 + clock::jitter(POLL_INTERVAL / 2)).await;
        let Some(alive) = connector.upgrade() else { return };
        let sentinels = alive.sentinels().map_or(0, |sentinels| sentinels.hosts.len());
        connections.resize_with(sentinels, || None);
        let mut asked = JoinSet::new();
        for (number, connection) in connections.iter_mut().map(Option::take).enumerate() {
            let alive = alive.clone();
            asked.spawn(async move { (number, poll(&alive, number, connection).await) });
        }
        let mut replies = Vec::new();
        while let Some(reply) = asked.join_next().await {
            if let Ok((number, Some((connection, master)))) = reply {
                connections[number] = Some(connection);
                replies.push(master);
            }
        }
        for master in replies.iter().filter(|master| master.epoch > 0) {
            alive.on_report(master, false);
        }
        alive.on_poll(&replies, sentinels);
    }
}

async fn poll(
    connector: &Arc<Connector>,
    number: usize,
    existing: Option<OwnedConnection>,
) -> Option<(OwnedConnection, Master)> {
    let deadline = clock::now().plus(connector.timeout() / 2);
    let mut connection = match existing {
        Some(connection) => connection,
        None => open(connector, number, ProtocolVersion::RESP2, None, deadline).await.ok()?.ok()?,
    };
    let master = query_master(connector, &mut connection, deadline).await.ok()?;
    Some((connection, master))
}
