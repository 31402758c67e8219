//! `cron --run`: one call for the latest tick of one job, in the caller's own process.

use std::ffi::OsString;
use std::time::UNIX_EPOCH;

use leasehold::clock;
use leasehold::once::Outlook;

use super::call::run_arguments;
use super::crontab::Crontab;
use super::job::Job;
use crate::child::{self, RunnerContext};
use crate::commands::run::run_job;
use crate::exit::{ExitStatus, Failure};
use crate::inspect::connect;
use crate::output::log;
use crate::output::shell::quoted;
use crate::output::text::{self, escaped};
use crate::runtime::block_on_before_front;

const MAX_LISTED: usize = 100;

/// `inherited` are the variables that the runner would add to those of the file.
pub(super) fn run(
    store: &str,
    crontab: &Crontab,
    name: &str,
    inherited: &[(String, String)],
    argv: &[OsString],
    context: Option<RunnerContext>,
) -> Result<ExitStatus, Failure> {
    let Some(job) = crontab.jobs.iter().find(|job| job.name.as_bytes() == name.as_bytes()) else {
        let names = text::list(crontab.jobs.iter().map(|job| quoted(job.name.as_bytes())), MAX_LISTED);
        let name = quoted(name.as_bytes());
        return Err(Failure::usage(format!("the file has no job {name}; its jobs are: {names}")));
    };
    let mut flags = job.flags.clone();
    // Without a window, a call just before a tick leaves that one to the runner.
    flags.extend(["--may-be-late", "--tick-window=0"].map(String::from));
    let mut variables = [inherited, job.variables()].concat();
    let mut args = run_arguments(name, &flags, &job.command, &mut variables)?;
    args.once.fails_if_paused = true;
    if context.is_none() {
        block_on_before_front(check_schedule(store, job))??;
        log(&format!(
            "calling {} as {}, in {} and with your environment, which can differ from the cron runner's",
            job.name,
            escaped(&child::user_name()),
            escaped(&std::env::current_dir()?.to_string_lossy())
        ));
    }
    run_job(store, args, variables, argv, context)
}

/// Another line has other ticks, so a stale copy of the file would repeat a run, and replace the stored schedule.
async fn check_schedule(store: &str, job: &Job) -> Result<(), Failure> {
    let tick = job.period_at(UNIX_EPOCH + clock::wall()).start;
    let read = async { connect(store).await?.outlook(job.name.as_bytes(), &job.schedule, tick).await };
    match Box::pin(read).await {
        Ok(Outlook { refusal: Some(error), .. }) => Err(error.into()),
        Ok(Outlook { disagreement: Some(what), .. }) => Err(Failure::usage(format!(
            "nothing was run, because {what}; use the runners' file, or reload them with this one"
        ))),
        Err(error) if error.is_transient() => Err(error.into()),
        // The call reports any other error, unless it is about a schema that it creates.
        _ => Ok(()),
    }
}
