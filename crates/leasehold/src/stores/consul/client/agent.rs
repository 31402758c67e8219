//! What the agent reports about itself and the cluster, and the guarantees that follow.

use std::time::Duration;

use reqwest::StatusCode;
use serde_json::Value as Json;

use super::config::ConsulConfig;
use super::connection::Client;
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
        let min_ttl = at("/DebugConfig/SessionTTLMin").and_then(Json::as_str).and_then(parse_duration);
        guarantees.least_ttl = min_ttl.filter(|min_ttl| !min_ttl.is_zero()).unwrap_or(MIN_TTL);
    }
    // Without a session, a note can last as long as on any other store.
    guarantees.longer_note_ttl = config.has_durable_jobs.then_some(guarantees.most_ttl);
    guarantees.notes_end_with_sessions = !config.has_durable_jobs;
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

/// Parses a duration in Go's format: `1m30s`, `1.5s`, `250ms`.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    let (mut total, mut rest) = (Duration::ZERO, text);
    while !rest.is_empty() {
        let number = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let unit = rest[number..].find(|c: char| c.is_ascii_digit()).map_or(rest.len(), |unit| number + unit);
        let seconds = match &rest[number..unit] {
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 0.001,
            _ => return None,
        };
        let part = Duration::try_from_secs_f64(rest[..number].parse::<f64>().ok()? * seconds).ok()?;
        total = total.checked_add(part)?;
        rest = &rest[unit..];
    }
    (!text.is_empty()).then_some(total)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::arbitrary::{check, mutated_text, number};

    #[test]
    fn go_durations_are_parsed() {
        let millis = |text| parse_duration(text).map(|duration| duration.as_millis());
        assert_eq!(
            ["1.5s", "10s", "1m30s", "1h0m0s", "250ms", "0s"].map(millis),
            [1500, 10_000, 90_000, 3_600_000, 250, 0].map(Some)
        );
        assert_eq!(["s", "1", "1d", "-1s", "1e999s", "1..5s", ".s"].map(millis), [None; 7]);
        assert_eq!(parse_duration(&"999999999999999h".repeat(6)), None, "overflow");
    }

    #[test]
    fn go_duration_round_trips_and_other_text_is_rejected() {
        check(5_000, |random| {
            let millis = number(random) % 100_000_000;
            let seconds = Duration::from_millis(millis % 60_000).as_secs_f64();
            let text = match millis {
                1..1_000 => format!("{millis}ms"),
                0 | 1_000..60_000 => format!("{seconds}s"),
                60_000..3_600_000 => format!("{}m{seconds}s", millis / 60_000),
                _ => format!("{}h{}m{seconds}s", millis / 3_600_000, millis / 60_000 % 60),
            };
            assert_eq!(parse_duration(&text), Some(Duration::from_millis(millis)), "{text}");
            let text = mutated_text(random, &text);
            let is_plausible = text.ends_with(['h', 'm', 's'])
                && text.chars().all(|c| c.is_ascii_digit() || ".hms".contains(c));
            assert!(parse_duration(&text).is_none() || is_plausible, "{text:?}");
        });
    }
}
