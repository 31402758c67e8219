//! `jobs history`, `jobs records` and `jobs clear`: what the store remembers of a job's runs.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};

use leasehold::once::Run;
use leasehold::store::Name;
use leasehold::{Locks, Result};
use serde_json::Value;

use crate::exit;
use crate::inspect::pattern::Pattern;
use crate::once::history;
use crate::output::style::table;
use crate::output::text::{self, escaped};
use crate::output::{json, log, stray};

pub(crate) async fn open(store: &str, name: &OsString) -> Result<(Name, Locks)> {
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

pub(super) async fn clear(
    store: &str,
    name: &OsString,
    slot: Option<&str>,
    json: bool,
) -> Result<(String, u8)> {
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
    Ok((text, if count == 0 { exit::MISMATCH } else { 0 }))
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
