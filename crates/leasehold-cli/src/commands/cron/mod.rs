//! `leasehold cron`: runs a crontab on several hosts, and each tick of each line on one of them.
//!
//! `docs/adr/0029-cron-runner.md` has the reasons for its design.

mod agenda;
mod call;
mod comment;
mod crontab;
mod job;
mod note;
mod output;
mod runner;
mod store;

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

pub(crate) use self::call::make as make_call;
use self::crontab::{Crontab, Source};
use self::job::Defaults;
use crate::config::settings::Settings;
use crate::exit::{self, ExitStatus, Failure};
use crate::once::next_ticks;
use crate::output::{finish, log, print};
use crate::runtime::block_on;
use crate::{child, parse};

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct CronArgs {
    /// The crontab, without a column for the user
    file: PathBuf,

    /// Read the file, print each job's next ticks, and exit. No store is needed
    #[arg(long)]
    pub(crate) check: bool,

    /// At the start, run a job's latest tick if nobody has started it and it is younger than this; 0 means never
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse::duration)]
    catch_up: Duration,
}

const HELP: &str = "\
The comment directly above a line names its job. It may also have these options of `run`: --max-time, \
--kill-after, --ttl, --label, --retry-failed, --overdue-after and --allow-eviction.

  CRON_TZ=Europe/Berlin
  SHELL=/bin/bash
  # leasehold: --max-time 2h --retry-failed backup
  0 3 * * *  set -o pipefail; pg_dump app | gzip > /backups/app.gz

Signals:
  HUP         read the file again
  TERM, INT   start nothing more, and exit once the running jobs have ended; they get a second signal

Exit codes:
  0     it was told to stop, or --check found no mistake
  64    invalid arguments, or a mistake in the file
  125   Leasehold failed; a store that is down is waited for

Examples:
  leasehold cron --check /etc/leasehold/crontab
  leasehold --store redis://db cron /etc/leasehold/crontab";

pub(crate) fn run(store: &str, args: &CronArgs, settings: &Settings) -> Result<ExitStatus, Failure> {
    let source = Source::new(args.file.clone(), Defaults::of(store, settings));
    let crontab = match source.read() {
        Ok(crontab) => crontab,
        Err(mistakes) => {
            for mistake in mistakes {
                log(&mistake);
            }
            return Ok(exit::USAGE.into());
        }
    };
    crontab.warnings.iter().for_each(|warning| log(warning));
    if args.check {
        return finish(print(&preview(&crontab)), 0);
    }
    child::check_system_calls().map_err(|why| Failure::Exit(exit::FAILURE, why))?;
    block_on(Box::pin(runner::run(store, source, crontab.jobs, args.catch_up)))??;
    Ok(0.into())
}

fn preview(crontab: &Crontab) -> String {
    const SHOWN: usize = 3;
    let mut text = String::new();
    for job in &crontab.jobs {
        let _ = writeln!(text, "{}: {}", job.name, job.schedule);
        for tick in next_ticks(&job.schedule).into_iter().take(SHOWN) {
            let _ = writeln!(text, "  {}", job.schedule.local_time(tick));
        }
    }
    text
}
