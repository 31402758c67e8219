//! `cron --run`: one call for the latest tick of one job, in the caller's own process.

use std::ffi::OsString;

use super::call::run_arguments;
use super::crontab::Crontab;
use crate::child::{self, RunnerContext};
use crate::commands::run::run_job;
use crate::exit::{ExitStatus, Failure};
use crate::output::log;
use crate::output::shell::quoted;
use crate::output::text::{self, escaped};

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
    // Without that flag, the call is refused if the job is stored in another zone, as the runner's would be.
    let is_kept =
        |flag: &&String| *flag != "--retry-failed" && (job.has_zone || !flag.starts_with("--time-zone="));
    let mut flags: Vec<_> = job.flags.iter().filter(is_kept).cloned().collect();
    flags.extend(["--retry-failed", "--may-be-late"].map(String::from));
    let mut variables = [inherited, job.variables()].concat();
    let mut args = run_arguments(name, &flags, &job.command, &mut variables)?;
    args.once.fails_if_paused = true;
    if context.is_none() {
        log(&format!(
            "calling {} as {}, in {} and with your environment, which can differ from the cron runner's",
            job.name,
            escaped(&child::user_name()),
            escaped(&std::env::current_dir()?.to_string_lossy())
        ));
    }
    run_job(store, args, variables, argv, context)
}
