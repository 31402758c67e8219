//! Finds a member that can commit, for a starting client.

use std::sync::Arc;
use std::time::Duration;

use super::client::connection::Client;
use super::state::leases::Leases;
use crate::clock::{self, Instant};
use crate::types::{Error, Result};

/// The pause between attempts. An election takes a second or two.
const PAUSE: Duration = Duration::from_millis(200);
/// The minimum TTL with etcd's default election timeout.
const DEFAULT_LEAST_TTL: Duration = Duration::from_secs(2);

/// Returns the member's version and the cluster's minimum TTL.
///
/// A member can report a leader that has died, or that does not hear it. Only a write shows that, and the client
/// moves to the next member when one fails.
pub(super) async fn probe(client: &Arc<Client>, leases: &Leases) -> Result<(Option<String>, Duration)> {
    let until = clock::now().plus(client.connect_timeout());
    // The first attempt has limits of its own, and its error names the cause.
    let (mut limit, mut first_error) = (Instant::FAR, None);
    loop {
        let started = clock::now();
        let error = match client.connection(limit).await {
            Ok(connection) => match least_ttl(leases, client.deadline(None).min(limit)).await {
                Ok(ttl) => return Ok((connection.version.clone(), ttl)),
                // A full database grants no lease, but locks can still be read and released. If the default is
                // too low, etcd lengthens the leases that it grants later, so no holder outlives its key.
                Err(error) if is_full(&error) => return Ok((connection.version.clone(), DEFAULT_LEAST_TTL)),
                Err(error) => error,
            },
            // A login hangs until the members have noticed that their leader is gone.
            Err(error)
                if first_error.is_some()
                    || is_election(&error)
                    || clock::now().since(started) >= client.timeout =>
            {
                error
            }
            Err(error) => return Err(error),
        };
        if !error.is_transient() {
            return Err(error);
        }
        let error = first_error.get_or_insert(error);
        if clock::now().plus(PAUSE) >= until {
            return Err(error.clone());
        }
        clock::sleep(PAUSE).await;
        limit = until;
    }
}

/// etcd rounds a TTL up to 1.5 election timeouts, so a one-second lease reveals the minimum.
pub(super) async fn least_ttl(leases: &Leases, deadline: Instant) -> Result<Duration> {
    let lease = leases.grant(Duration::from_secs(1), deadline).await?;
    leases.revoke(&lease);
    Ok(lease.ttl())
}

fn is_full(error: &Error) -> bool {
    error.to_string().contains("space exceeded")
}

/// Whether any member gave that reason. etcd's messages are part of its API.
fn is_election(error: &Error) -> bool {
    let reasons = error.to_string();
    ["no leader", "leader changed"].iter().any(|reason| reasons.contains(reason))
}
