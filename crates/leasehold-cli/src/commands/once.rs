//! `leasehold once check`: whether a job has succeeded within a given time.

use std::ffi::OsString;
use std::time::Duration;

use clap::Subcommand;
use leasehold::Result;

use super::jobs::records::open;
use crate::once::history;
use crate::output::{json, text};
use crate::{exit, parse};

#[derive(Debug, Subcommand)]
pub(crate) enum OnceCommand {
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
}

const CHECK_HELP: &str = "\
Exit codes:
  0     the job has succeeded in that time
  1     it has not, or has no history
  125   the store could not be read

Example:
  leasehold once check nightly-backup --within 26h";

pub(crate) async fn run(store: &str, command: &OnceCommand) -> Result<(String, u8)> {
    let &OnceCommand::Check { ref name, within, json } = command;
    let (name, locks) = &open(store, name).await?;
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
