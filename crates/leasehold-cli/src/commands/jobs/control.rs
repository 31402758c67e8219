//! `jobs pause`, `resume` and `forget`.

use std::ffi::OsString;
use std::time::Duration;

use leasehold::store::Name;
use leasehold::{ErrorKind, Locks, Result};
use serde_json::{Value, json};

use super::list::find;
use super::records::open;
use crate::exit;
use crate::inspect::pattern::Pattern;
use crate::output::{json, log, text};

#[derive(Clone, Copy)]
pub(super) enum Change<'a> {
    Pause { span: Duration, reason: &'a str, is_quiet: bool },
    Resume,
    Forget,
}

/// A job that cannot be changed is reported, and does not keep the others from it.
pub(super) async fn change_all(
    store: &str,
    pattern: &OsString,
    change: Change<'_>,
    json: bool,
) -> Result<(String, u8)> {
    let (name, locks) = open(store, pattern).await?;
    let mut names = select(&locks, &name, &Pattern::new(pattern)).await?;
    if names.is_empty() && matches!(change, Change::Forget) {
        // A job that has left the list can still have notes.
        names.push(name.clone());
    }
    let (mut output, mut code) = (String::new(), 0);
    for name in &names {
        match apply(&locks, name, change).await {
            Ok(changed) => output.extend(changed.map(|(text, fields)| line(name, &text, fields, json))),
            Err(error) => {
                log(&error.to_string());
                code = exit::for_error(&error);
                if error.kind() != ErrorKind::Rejected {
                    break;
                }
            }
        }
    }
    let warns = matches!(change, Change::Pause { is_quiet: false, .. }) && !output.is_empty();
    if let Some(warning) = locks.pause_warning().filter(|_| warns) {
        log(&format!("warning: {warning}"));
    }
    if output.is_empty() && code == 0 {
        log(&format!("nothing was done: no job matches {name} in {}", text::store(&locks)));
        code = exit::MISMATCH;
    }
    if matches!(change, Change::Pause { is_quiet: true, .. }) && !json {
        output.clear();
    }
    Ok((output, code))
}

/// The job of exactly this name, or else those that its wildcards match. A mere prefix selects nothing, so that
/// pausing `backup` leaves `backup-check` alone.
async fn select(locks: &Locks, name: &Name, pattern: &Pattern) -> Result<Vec<Name>> {
    match locks.job(name.as_bytes()).await {
        Ok(None) if pattern.has_wildcards() => {
            let list = find(locks, pattern, false).await?;
            Ok(list
                .jobs
                .into_iter()
                .map(|job| job.name)
                .chain(list.damaged.into_iter().map(|job| job.name))
                .collect())
        }
        Ok(None) => Ok(Vec::new()),
        Err(error) if error.kind() != ErrorKind::Rejected => Err(error),
        // These commands are also the cure for a damaged job.
        Ok(Some(_)) | Err(_) => Ok(vec![name.clone()]),
    }
}

async fn apply(locks: &Locks, name: &Name, change: Change<'_>) -> Result<Option<(String, Value)>> {
    let name = name.as_bytes();
    Ok(match change {
        Change::Pause { span, reason, .. } => {
            let pause = locks.pause_job(name, span, reason).await?;
            Some((format!("is {pause}"), json!({ "pause": pause })))
        }
        Change::Resume => {
            let was_paused = locks.resume_job(name).await?;
            Some((
                if was_paused { "is resumed" } else { "was not paused" }.into(),
                json!({ "resumed": was_paused }),
            ))
        }
        Change::Forget => {
            locks.forget_job(name).await?.then(|| ("is forgotten".into(), json!({ "forgotten": true })))
        }
    })
}

pub(super) fn line(name: &Name, text: &str, fields: Value, json: bool) -> String {
    if json {
        json::line(&json::merged(json::named(name, "name"), fields))
    } else {
        format!("{name} {text}\n")
    }
}
