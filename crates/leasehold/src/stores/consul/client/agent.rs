//! What the agent reports about itself and the cluster, and the guarantees that follow.

use std::time::Duration;

use reqwest::StatusCode;
use serde_json::Value as Json;

use super::config::ConsulConfig;
use super::connection::Client;
use crate::types::text::duration::parse_duration;
use crate::types::{Error, ErrorKind, Guarantees, Persistence, Result};

/// Consul's default bounds on a session's TTL.
const MIN_TTL: Duration = Duration::from_secs(10);
const MAX_TTL: Duration = Duration::from_secs(24 * 3600);
/// Allows for a typical leader election and the granularity of Consul's timers.
const ELECTION_SLACK: Duration = Duration::from_secs(10);

/// Reads the agent's self-description. Returns `None` if the token lacks permission.
pub(crate) async fn describe(client: &Client) -> Result<Option<Json>> {
    match client.get(&["agent", "self"], &[]).await {
        Ok(reply) if reply.status == StatusCode::OK => reply.json().map(Some),
        Ok(reply) => {
            let message =
                format!("the server is not a Consul agent: {} {}", reply.status.as_u16(), reply.text());
            Err(Error::rejected(message).on_store(&client.location))
        }
        // Probably a missing permission. Any worse problem also fails the next request, which needs none.
        Err(error) if error.kind() == ErrorKind::Rejected => Ok(None),
        Err(error) => Err(error),
    }
}

/// The leader's address, empty if there is none.
pub(crate) async fn leader(client: &Client) -> Result<String> {
    client.get(&["status", "leader"], &[]).await?.json()
}

pub(crate) async fn guarantees(client: &Client, config: &ConsulConfig) -> Result<Guarantees> {
    let (agent, lock_delay) = (describe(client).await?, config.lock_delay);
    if leader(client).await?.is_empty() {
        let error = Error::unavailable("Consul has no leader at the moment");
        return Err(error.on_store(&client.location));
    }
    let at = |path: &str| agent.as_ref().and_then(|agent| agent.pointer(path));
    let version = at("/Config/Version").and_then(Json::as_str).unwrap_or("of unknown version");
    let mut guarantees = Guarantees::strict(format!("Consul {version}"));
    // A client agent cannot report on the servers' disks, but stock servers sync every entry.
    guarantees.persistence = match at("/DebugConfig/DevMode").and_then(Json::as_bool) {
        Some(true) => Persistence::None,
        Some(false) => Persistence::Durable,
        None => Persistence::Unknown,
    };
    guarantees.least_ttl = MIN_TTL;
    // The minimum is a server setting, so only a server agent knows whether it was changed.
    if at("/Config/Server").and_then(Json::as_bool) == Some(true) {
        let min_ttl = at("/DebugConfig/SessionTTLMin").and_then(Json::as_str);
        let min_ttl = min_ttl.and_then(|text| parse_duration(text).ok());
        guarantees.least_ttl = min_ttl.filter(|min_ttl| !min_ttl.is_zero()).unwrap_or(MIN_TTL);
    }
    // Without a session, a note can last as long as on any other store.
    guarantees.longer_note_ttl = Some(guarantees.most_ttl);
    guarantees.most_ttl = MAX_TTL;
    // The leader expires a session after twice its TTL, and the lock-delay follows.
    guarantees.slack = lock_delay.configured().unwrap_or_default() + ELECTION_SLACK;
    // The default lock-delay is one more TTL. This overestimates for TTLs above 60 s.
    guarantees.slack_ttls = if lock_delay.configured().is_some() { 1 } else { 2 };
    guarantees.lock_delay = Some(lock_delay.for_ttl(MAX_TTL)).filter(|delay| !delay.is_zero());
    guarantees.all_modes = true;
    guarantees.takes_ballots = false;
    guarantees.knows_waiters = false;
    guarantees.has_advisory_queue = true;
    Ok(guarantees)
}
