//! Health and configuration checks for `leasehold doctor`. They only read, and need no special privileges.

mod addresses;
mod database;
mod grace;
mod shedlock;

use tokio_postgres::Row;

use crate::stores::common::every_address::not_compared;
use crate::stores::common::round_trip;
use crate::stores::postgres::config::Host;
use crate::stores::postgres::format::rows::{column, malformed};
use crate::stores::postgres::schema::Surroundings;
use crate::stores::postgres::state::shared::StoreContext;
use crate::types::{Check, Error, Finding, Guarantees, Persistence, Result, Severity};

const OLDEST_TESTED_VERSION: i32 = 130_000;
const OLD_SNAPSHOT_MINUTES: i64 = 10;
const OLD_SNAPSHOT_TRANSACTIONS: i32 = 100_000;

pub(crate) async fn diagnose(shared: &StoreContext, guarantees: &Guarantees) -> Vec<Finding> {
    findings(shared, guarantees).await.unwrap_or_else(round_trip::unreachable)
}

/// Says so if a restore has taken the locks with it. The other checks could leave errors in the server's log.
pub(crate) async fn explain_removal(shared: &StoreContext) -> Option<String> {
    let config = &shared.connector.config;
    let connection = shared.connector.connection(shared.deadline()).await.ok()?;
    let found = Surroundings::read(&connection, config).await.ok()?;
    let finding = database::replacement(&config.schema, shared.first_schema.get().copied(), &found)?;
    Some(format!("{}; {}", finding.found, finding.meaning))
}

async fn findings(shared: &StoreContext, guarantees: &Guarantees) -> Result<Vec<Finding>> {
    let (connector, deadline) = (&shared.connector, || shared.deadline());
    let connection = connector.connection(deadline()).await?;
    let mut findings = vec![
        Check("reach").good(&connector.location, "the server responds"),
        round_trip::check(|| connection.query("SELECT", &[], deadline())).await?,
        waiting(guarantees),
    ];
    findings.extend(connection.failed_handshake.as_ref().map(unencrypted));
    // Behind Pgpool-II, notifications are missing only if the pool is full. Asking would then time out.
    if connection.is_pooled || guarantees.fifo && is_behind_pgpool(shared).await {
        findings.push(pooler(guarantees));
    }
    let rows = connection.query(include_str!("../../sql/diagnose.sql"), &[], deadline()).await;
    let has_standby = rows.iter().flatten().any(|row| !matches!(column(row, "standbys"), Ok(0_i64)));
    let may_forget =
        guarantees.persistence != Persistence::Durable || has_standby && guarantees.lost_at_failover;
    let server = rows.and_then(|rows| check_server(rows.first().ok_or_else(malformed)?, guarantees));
    let database = database::check(&connection, &connector.config, shared.first_schema.get().copied()).await;
    for result in [server, database] {
        findings.extend(result.unwrap_or_else(|error| {
            let meaning = "the server's settings could not be checked; locks may still work";
            vec![Check("settings").warning(error, meaning)]
        }));
    }
    let has_several_hosts = connector.config.hosts.len() > 1;
    let by_host = if has_several_hosts { primaries(connector.start_times().await?) } else { (None, None) };
    findings.extend(addresses::primaries(connector, by_host).await);
    findings.extend(addresses::server_id(connector, &connection).await);
    findings.extend(grace::check(shared, &connection, may_forget).await);
    findings.extend(shedlock::check(&connection, &connector.config).await);
    Ok(findings)
}

/// Pgpool-II can announce the server's own process ID, so its sessions look direct.
async fn is_behind_pgpool(shared: &StoreContext) -> bool {
    // On the shared connection, the pooler's own reply could overtake the server's reply to an earlier request.
    let Ok(connection) = shared.connector.dedicated().await else { return false };
    connection.is_pgpool(shared.deadline()).await
}

fn check_server(row: &Row, guarantees: &Guarantees) -> Result<Vec<Finding>> {
    Ok(vec![
        version(column(row, "version_number")?, column(row, "version")?),
        role(column(row, "is_read_only")?),
        fsync(column(row, "fsync")?),
        synchronous_commit(column(row, "synchronous_commit")?),
        standbys(
            column(row, "standbys")?,
            column(row, "synchronous_standbys")?,
            column(row, "has_synchronous")?,
            guarantees,
        ),
        old_snapshots(row)?,
        autovacuum(column(row, "autovacuum")?),
    ])
}

/// The verdict on the hosts that have given their start times, and a note on those that have not.
fn primaries(answers: Vec<(Host, Result<Option<String>>)>) -> (Option<Finding>, Option<Finding>) {
    let (mut writable, mut failures) = (Vec::new(), Vec::new());
    for (host, answer) in answers {
        match answer {
            Ok(started) => writable.extend(started.map(|started| (host, started))),
            Err(error) => failures.push((host, error)),
        }
    }
    // A server that refuses to tell is up, and may be a second primary.
    let has_refusal = failures.iter().any(|(_, error)| !error.is_transient());
    let verdict = compare_start_times(&writable).filter(|it| it.severity != Severity::Good || !has_refusal);
    (verdict, not_compared(&failures))
}

/// Hosts with the same start time are ways to one server.
fn compare_start_times(writable: &[(Host, String)]) -> Option<Finding> {
    let (check, (_, first)) = (Check("primaries"), writable.first()?);
    let hosts = writable.iter().map(|(host, _)| host.to_string()).collect::<Vec<_>>().join(", ");
    if writable.iter().all(|(_, started)| started == first) {
        return Some(check.good(hosts, "of the servers that answered, only one accepts writes"));
    }
    let meaning = "clients use the first that answers, so a lock can have a holder on each, or calls hang on one \
                   that cannot commit: stop the old primary";
    Some(check.failure(format!("several servers accept writes: {hosts}"), meaning))
}

fn waiting(guarantees: &Guarantees) -> Finding {
    if guarantees.fifo {
        let meaning = "waiters are woken at once";
        return Check("waiting").good("a test notification arrived", meaning);
    }
    let meaning = "waiters poll; the cause is a pooler in transaction mode, or no free second connection for \
                   the test: for faster hand-offs, connect directly";
    Check("waiting").warning("a test notification did not arrive", meaning)
}

fn unencrypted(failed_handshake: &Error) -> Finding {
    let meaning = "TLS failed, so the connection is not encrypted: fix that, and set sslmode=require to rule out \
                   this fallback";
    Check("encryption").warning(failed_handshake, meaning)
}

/// Notifications arrive only through a pooler in session mode.
fn pooler(guarantees: &Guarantees) -> Finding {
    if guarantees.fifo {
        Check("pooler").note(
            "a pooler in session mode",
            "every process keeps a server connection, even while it waits, so waiters can starve the holder's \
             job: give Leasehold a pool or role of its own, with two connections per process",
        )
    } else {
        Check("pooler").note(
            "a pooler in transaction mode, or a full pool",
            "renewals wait while other queries fill the pool, and locks can expire: give Leasehold a pool or \
             role of its own, with two connections in transaction mode, or two per process in session mode",
        )
    }
}

fn version(number: i32, name: &str) -> Finding {
    let severity = if number < OLDEST_TESTED_VERSION { Severity::Warning } else { Severity::Good };
    Check("version").rated(severity, name, "Leasehold is tested with PostgreSQL 13 to 18")
}

fn role(is_read_only: bool) -> Finding {
    if is_read_only {
        let meaning = "locks cannot be acquired or renewed: connect to the primary, and check \
                       default_transaction_read_only";
        return Check("role").failure("a standby, or read-only", meaning);
    }
    Check("role").good("primary", "it accepts writes")
}

fn fsync(is_on: bool) -> Finding {
    if is_on {
        return Check("fsync").good("on", "held locks survive a power failure");
    }
    let meaning = "after a power failure a held lock can be granted again: set fsync = on";
    Check("fsync").warning("off", meaning)
}

fn synchronous_commit(value: &str) -> Finding {
    let (severity, meaning) = match value {
        "on" | "remote_apply" => (Severity::Good, "commits wait for the disk and for synchronous standbys"),
        _ => (Severity::Note, "grants and renewals override it with on; your own fenced writes do not"),
    };
    Check("synchronous_commit").rated(severity, value, meaning)
}

fn standbys(
    connected: i64,
    synchronous_names: &str,
    has_synchronous: Option<bool>,
    guarantees: &Guarantees,
) -> Finding {
    let check = Check("standbys");
    let found = format!("{connected} connected, synchronous_standby_names = '{synchronous_names}'");
    match (connected, synchronous_names, has_synchronous) {
        (0, "", _) => check.note(found, "locks are unavailable while this server is down"),
        (_, "", _) if guarantees.grace.is_some() => check.note(
            found,
            "holders reclaim their locks after a failover, if the old primary has stopped; it can still forget \
             that a --once-per job has run",
        ),
        (_, "", _) if guarantees.default_grace => check.warning(
            found,
            "replication is asynchronous, so after a failover the lock of a holder that is frozen or cut off can be \
             granted again: set synchronous_standby_names, or fence your writes",
        ),
        (_, "", _) => check.warning(
            found,
            "replication is asynchronous, so after a failover a held lock can be granted again: set \
             synchronous_standby_names, or fence your writes",
        ),
        (0, ..) | (.., Some(false)) => {
            check.failure(found, "grants and renewals time out until a synchronous standby connects")
        }
        (.., None) => check.note(
            found,
            "grants need a synchronous standby; only a role with pg_read_all_stats sees if one is connected",
        ),
        (.., Some(true)) => check.good(found, "held locks survive a failover to a synchronous standby"),
    }
}

fn old_snapshots(row: &Row) -> Result<Finding> {
    let owner: &str = column(row, "snapshot_owner")?;
    let minutes: Option<i64> = column(row, "snapshot_minutes")?;
    let transactions: i32 = column(row, "snapshot_transactions")?;
    let found = match minutes {
        Some(minutes @ OLD_SNAPSHOT_MINUTES..) => format!("{owner} has been open for {minutes} minutes"),
        _ if transactions >= OLD_SNAPSHOT_TRANSACTIONS => {
            format!("{owner} is {transactions} transactions old")
        }
        _ => {
            return Ok(Check("old snapshots").good("none seen", "dead rows can be removed"));
        }
    };
    let meaning = "dead rows cannot be removed, so the tables grow and busy locks slow down: end it";
    Ok(Check("old snapshots").warning(found, meaning))
}

fn autovacuum(is_on: bool) -> Finding {
    if is_on {
        return Check("autovacuum").good("on", "the tables stay small");
    }
    let meaning = "the tables grow until they are vacuumed: turn on autovacuum and track_counts";
    Check("autovacuum").warning("off", meaning)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_before_13_get_a_warning() {
        assert_eq!(version(120_022, "12.22").severity, Severity::Warning);
        assert_eq!(version(130_000, "13.0").severity, Severity::Good);
    }
}
