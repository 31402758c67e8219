//! Notices a new period on behalf of holders whose next renewal would come too late for it.

use std::sync::{Arc, Weak};

use futures_util::future::join;

use crate::clock::task::spawn_boxed;
use crate::clock::{self, Instant};
use crate::store::grace::default::Watched;
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::connection::connector::Connector;
use crate::stores::redis::format::reply;
use crate::types::Held;

impl Connector {
    /// Keeps asking the server on this connection, while any of the `renewed` locks is far from its next renewal.
    pub(crate) fn watch_over<'a>(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        slot: u16,
        renewed: impl IntoIterator<Item = &'a Held>,
    ) {
        if self.context.config.grace.is_default() && connection.gate.watched.add(renewed) {
            let watched = connection.gate.watched.clone();
            spawn_boxed(
                &self.context.runtime,
                watch(Arc::downgrade(self), Arc::downgrade(connection), watched, slot),
            );
        }
    }
}

/// Ends with the connection. All locks are then renewed on the next one.
async fn watch(connector: Weak<Connector>, connection: Weak<Connection>, watched: Arc<Watched>, slot: u16) {
    while watched.next().await {
        let open = connection.upgrade().filter(|connection| connection.is_open());
        let Some((connector, connection)) = connector.upgrade().zip(open) else { return };
        if connection.has_silent_shard() {
            continue;
        }
        let context = &connector.context;
        context.hurry_dials();
        // A lock whose slot has moved depends on another master, which nobody is watching.
        context.shared.map_watched.notify_one();
        let question = connector.default_grace(&connection, slot, Instant::FAR);
        let (answer, ()) = join(question, connection.check_for_holder(Instant::FAR)).await;
        if answer.is_err() {
            context.shared.map_stale.notify_one();
        }
        if !matches!(answer, Ok(None)) || context.shared.is_cluster && is_cluster_down(&connection).await {
            context.shared.request_revalidation();
        }
    }
}

/// With `cluster-allow-reads-when-down`, a master in a minority still answers the question about its period.
async fn is_cluster_down(connection: &Connection) -> bool {
    let question = redis::pipe().cmd("CLUSTER").arg("INFO").to_owned();
    let replies = clock::timeout_at(connection.context.deadline(), connection.ask(&question)).await;
    let info = replies.and_then(|replies| reply::text(replies.ok()?.first()?));
    info.is_some_and(|info| info.contains("cluster_state:fail"))
}
