//! Whether a host name leads to two primaries, and whether two nodes of a quorum are one server.

use std::sync::Arc;

use futures_util::FutureExt as _;

use crate::clock;
use crate::clock::task::spawn_on;
use crate::stores::common::every_address::{Peer, Survey};
use crate::stores::postgres::client::{Connection, Connector, START_TIME};
use crate::stores::postgres::config::Host;
use crate::stores::postgres::format::rows::column;
use crate::types::{Check, Finding, Severity};

/// Returns the verdict `by_host` and its note, which come from one address of each host, unless the other addresses
/// show worse.
pub(super) async fn primaries(
    connector: &Arc<Connector>,
    (by_host, note): (Option<Finding>, Option<Finding>),
) -> Vec<Finding> {
    if by_host.as_ref().is_some_and(|finding| finding.severity == Severity::Failure) {
        return by_host.into_iter().chain(note).collect();
    }
    let this = connector.clone();
    let task = spawn_on(&connector.runtime, async move { by_address(&this).await });
    let (found, notes) = task.await.unwrap_or_default();
    let note = note.filter(|note| notes.iter().all(|other| other.check != note.check));
    found.or(by_host).into_iter().chain(note).chain(notes).collect()
}

async fn by_address(connector: &Connector) -> (Option<Finding>, Vec<Finding>) {
    let config = &connector.config;
    let hosts: Vec<&Host> = config.hosts.iter().filter(|host| host.socket().is_none()).collect();
    let name = |host: &Host| host.address.map_or_else(|| host.name.clone(), |address| address.to_string());
    let names = hosts.iter().map(|host| (name(host), host.port)).collect();
    let mut survey = Survey::of(names, &config.setup.turns, config.timeout).await;
    if survey.peers.windows(2).all(|pair| pair[0].host != pair[1].host) {
        // Each has been asked already.
        survey.clear();
    }
    let ask = |Peer { host, address, .. }| {
        let host = Host { address: Some(address.ip()), port: address.port(), ..hosts[host].clone() };
        connector.start_time_of_primary(host).boxed()
    };
    let (difference, notes) = survey.compare(&ask, String::ne).await;
    let advice = "stop the old primary, or take its address out of the name";
    (difference.map(|it| it.finding(Check("primaries"), "servers that both accept writes", advice)), notes)
}

/// What tells this server from the other nodes of its quorum.
pub(super) async fn server_id(connector: &Connector, connection: &Connection) -> Option<Finding> {
    if !connector.config.setup.is_in_quorum {
        return None;
    }
    let deadline = clock::now().plus(connector.config.timeout);
    let rows = connection.query(START_TIME, &[], deadline).await.ok()?;
    Some(Finding::server_id(column(rows.first()?, "started").ok()?))
}
