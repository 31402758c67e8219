//! The history and the records of a job. The help offers them under `jobs`; `leasehold once` is their earlier name.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::Subcommand;
use leasehold::once::Run;
use leasehold::store::Name;
use leasehold::{Locks, Result};
use serde_json::Value;

use crate::inspect::pattern::Pattern;
use crate::once::{self, history};
use crate::output::style::table;
use crate::output::text::{self, escaped};
use crate::output::{json, log, stray};
use crate::{exit, parse};

#[derive(Debug, Subcommand)]
pub(crate) enum OnceCommand {
    /// Shows the last 20 runs of a job and its last failure, newest first
    #[command(after_help = "Example:\n  leasehold once history nightly-backup")]
    History {
        /// The lock
        name: OsString,

        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
    },
    /// Exits 0 only if a job has succeeded recently, and otherwise says why not
    #[command(after_help = CHECK_HELP)]
    Check {
        /// The lock
        name: OsString,

        /// How long ago the last success may have ended
        #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
        within: Duration,

        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
    /// Lists the records that keep jobs from running again. On Redis this scans all keys, unlike `history`
    #[command(after_help = "Example:\n  leasehold once ls 'nightly-*'")]
    Ls {
        /// A name prefix, or a pattern with * or ?
        #[arg(default_value = "")]
        pattern: OsString,

        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
    },
    /// Deletes the records of a job, so that it runs again
    #[command(after_help = "Example:\n  leasehold once clear import --slot orders-17.csv")]
    Clear {
        /// The lock
        name: OsString,

        /// Only the record of the run with this --slot
        #[arg(long, value_name = "KEY", value_parser = once::args::slot)]
        slot: Option<String>,
    },
}

const CHECK_HELP: &str = "\
Exit codes:
  0     the job has succeeded in that time
  1     it has not, or has no history
  125   the store could not be read

Example:
  leasehold once check nightly-backup --within 26h";

pub(crate) async fn run(store: &str, command: &OnceCommand) -> Result<(String, u8)> {
    let text = match command {
        OnceCommand::History { name, json } => {
            let (name, locks) = open(store, name).await?;
            show_history(&locks, &name, *json).await?
        }
        OnceCommand::Check { name, within, json } => {
            let (name, locks) = open(store, name).await?;
            return check(&locks, &name, *within, *json).await;
        }
        OnceCommand::Ls { pattern, json } => list_records(store, pattern, *json).await?,
        OnceCommand::Clear { name, slot } => clear(store, name, slot.as_deref(), false).await?.0,
    };
    Ok((text, 0))
}

pub(super) async fn open(store: &str, name: &OsString) -> Result<(Name, Locks)> {
    let name = Name::new(name.as_encoded_bytes())?;
    stray::warn(std::slice::from_ref(&name));
    Ok((name, crate::inspect::connect(store).await?))
}

pub(super) async fn show_history(locks: &Locks, name: &Name, json: bool) -> Result<String> {
    let found = locks.history(name.as_bytes()).await?;
    if found.runs().is_empty() {
        let message = explain_empty_history(locks, name).await;
        if !json {
            return Ok(message + "\n");
        }
        // Under cron, any output becomes a mail.
        if io::stderr().is_terminal() {
            log(&message);
        }
    }
    Ok(if json {
        json::lines(
            found.runs().iter().map(|run| json::merged(json::named(name, "name"), serde_json::json!(run))),
        )
    } else {
        history::table(&found)
    })
}

async fn explain_empty_history(locks: &Locks, name: &Name) -> String {
    let why = match locks.job(name.as_bytes()).await {
        Ok(Some(_)) => "the job is known, but has no recorded run".into(),
        Ok(None) => "no job has this name. `leasehold jobs` lists the jobs, and `run` with \
                     --cron, --once-per or --record adds one"
            .into(),
        Err(error) => text::cause(&error),
    };
    format!("{name} has no history in {}: {why}", text::store(locks))
}

async fn check(locks: &Locks, name: &Name, within: Duration, json: bool) -> Result<(String, u8)> {
    let found = locks.history(name.as_bytes()).await?;
    let is_ok = found.succeeded_within(within);
    let text = if json {
        let (last, success) = (found.runs().first(), found.last_success());
        let failures = leasehold::internal::failures(&found);
        let fields = serde_json::json!({ "ok": is_ok, "last_run": last, "last_success": success, "failures": failures });
        json::line(&json::merged(json::named(name, "name"), fields))
    } else {
        history::verdict(name, &found, within, &text::store(locks)) + "\n"
    };
    Ok((text, if is_ok { 0 } else { exit::MISMATCH }))
}

fn warn_of_partial_scan(locks: &Locks) {
    if !locks.guarantees().lists_all_notes {
        log("warning: the result may be incomplete: a scan through a proxy may not reach every shard");
    }
}

pub(super) async fn list_records(store: &str, pattern: &OsString, json: bool) -> Result<String> {
    let (locks, pattern) = (&crate::inspect::connect(store).await?, Pattern::new(pattern));
    let mut runs = locks.recorded_runs().await?;
    warn_of_partial_scan(locks);
    runs.retain(|run| pattern.is_match(run.name()));
    Ok(if json {
        json::lines(runs.iter().map(to_json))
    } else if runs.is_empty() {
        format!("no records of --cron or --once-per found in {}\n", text::store(locks))
    } else {
        table(&["NAME", "ONCE PER", "STARTED", "HOST", "EXIT"], &runs.iter().map(row).collect::<Vec<_>>())
    })
}

/// Also returns the number of runs whose records it has deleted.
pub(super) async fn clear(
    store: &str,
    name: &OsString,
    slot: Option<&str>,
    json: bool,
) -> Result<(String, usize)> {
    let (name, locks) = open(store, name).await?;
    let store = text::store(&locks);
    let count = locks.clear_runs(name.as_bytes(), slot).await?;
    if slot.is_none() {
        warn_of_partial_scan(&locks);
    }
    let text = match count {
        count if json => {
            json::line(&json::merged(json::named(&name, "name"), serde_json::json!({ "cleared": count })))
        }
        0 => format!("no record of {name} to clear in {store}\n"),
        1 => format!("cleared 1 record of {name} in {store}\n"),
        count => format!("cleared {count} records of {name} in {store}\n"),
    };
    Ok((text, count))
}

fn to_json(run: &Run) -> Value {
    let mut object = json::named(run.name(), "name");
    object["once_per_ms"] = run.period().map(json::millis).into();
    json::merged(object, serde_json::json!(run))
}

fn row(run: &Run) -> Vec<String> {
    let slot = || run.slot().map_or_else(|| "tick".into(), |key| format!("slot {}", escaped(key)));
    vec![
        run.name().to_string(),
        run.period().map_or_else(slot, text::duration),
        run.started().map_or_else(|| "-".into(), |time| humantime::format_rfc3339_seconds(time).to_string()),
        escaped(run.host()),
        run.code().to_string(),
    ]
}
