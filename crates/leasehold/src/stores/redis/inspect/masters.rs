//! The check of `leasehold doctor` that a server's name leads to only one master.

use std::sync::Arc;

use futures_util::FutureExt as _;

use crate::clock::task::spawn_on;
use crate::stores::common::every_address::{Difference, Peer, Survey};
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::connection::context::ServerContext;
use crate::stores::redis::client::guarantees::ServerInfo;
use crate::stores::redis::config::address::Endpoint;
use crate::types::{Check, Error, Finding, Result};

/// Nothing, unless something is wrong. It never fails, because the proxies of one store can each have a run id.
pub(super) async fn findings(context: &Arc<ServerContext>) -> Vec<Finding> {
    let Some(Endpoint { host, port }) = Endpoint::of(&context.config.address) else { return Vec::new() };
    let this = context.clone();
    let task = spawn_on(&context.runtime, async move {
        let survey = Survey::of(vec![(host, port)], &this.config.setup.turns, this.timeout()).await;
        let (difference, notes) = survey.compare(&|peer| run_id(&this, peer).boxed(), String::ne).await;
        let warning = difference.map(|Difference { one, other, .. }| {
            Check("masters").warning(
                format!("{one} and {other} are masters with different run ids"),
                "unless they are proxies of one store, a lock can have a holder on each: use a name that leads to \
                 only one master",
            )
        });
        warning.into_iter().chain(notes).collect()
    });
    task.await.unwrap_or_default()
}

async fn run_id(context: &Arc<ServerContext>, peer: Peer) -> Result<Option<String>> {
    let connection = Connection::open(context, &context.config.address, Some(peer.address)).await?;
    let info = ServerInfo::parse(&connection.ask(redis::pipe().cmd("INFO")).await?);
    if info.is_replica() {
        return Ok(None);
    }
    let id = info.master_id().ok_or_else(|| Error::rejected("it does not report a run id (INFO)"))?;
    Ok(Some(id.to_owned()))
}
