//! `jobs declare`.

use std::ffi::OsString;

use clap::{Arg, Args};
use leasehold::{Error, Result};
use serde_json::json;

use super::control::line;
use super::records::open;
use crate::once::args::OnceArgs;
use crate::output::text;

#[derive(Args, Debug)]
#[command(mut_args = arrange, mut_group("schedule", |group| group.required(true)))]
pub(super) struct DeclareArgs {
    /// The job
    name: OsString,

    #[command(flatten)]
    pub(super) once: OnceArgs,
}

pub(super) const HELP: &str = "\
Declare a job when you add it to your scheduler or change its schedule. Only future runs can then make it overdue, and \
its \"off schedule\" warning is cleared. Declaring the same schedule again does not postpone the overdue deadline. The \
next run replaces the declared schedule and --overdue-after with its own, so give both the same options.

Example:
  leasehold jobs declare report --cron '0 3 * * *' --time-zone Europe/Berlin";

/// The options of a job can be copied from its `run`, but the help lists only those that are stored.
fn arrange(argument: Arg) -> Arg {
    match argument.get_long().unwrap_or_default() {
        "cron" => argument.help("The job's cron expression"),
        "once-per" => argument.help("The length of the job's periods"),
        "slot" | "record" | "retry-failed" | "tick-window" | "allow-eviction" | "may-be-late" => {
            argument.hide(true)
        }
        _ => argument,
    }
}

pub(super) async fn run(store: &str, args: &DeclareArgs, json: bool) -> Result<(String, u8)> {
    let schedule = args.once.schedule().map_err(Error::invalid)?;
    let (name, locks) = open(store, &args.name).await?;
    let is_new = Box::pin(locks.declare_job(name.as_bytes(), &schedule)).await?;
    let what = if is_new { "now has" } else { "keeps" };
    let limit = args.once.overdue_after.map_or("without --overdue-after".into(), |limit| {
        format!("with --overdue-after {}", text::duration(limit))
    });
    let text = format!("{what} the schedule {schedule}, {limit}, in {}", text::store(&locks));
    Ok((line(&name, &text, json!({ "schedule": schedule.to_string(), "changed": is_new }), json), 0))
}
