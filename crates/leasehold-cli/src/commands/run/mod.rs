//! `leasehold run`: runs a command while holding locks.

mod advice;
pub(crate) mod args;
mod exit_status;
mod explain;
mod help;
mod hook;
mod job_end;
mod late;
mod loss;
mod plan;
mod runner;
mod unstartable;

use std::ffi::OsString;
use std::fs::File;
use std::time::SystemTime;

use self::args::RunArgs;
pub(crate) use self::plan::Call;
use self::plan::RunPlan;
use crate::child::{self, RunnerContext};
use crate::exit::{self, ExitStatus, Failure};
use crate::lock::connect;
use crate::lock::enclosing::Enclosing;
use crate::lock::nested::reenter;
use crate::lock::reporter::Reporter;
use crate::output::{finish, log, print, text};
use crate::runtime::{block_on, block_on_before_front};

/// `context` is set if this process is the runner behind a front.
pub(crate) fn run(
    store: &str,
    args: RunArgs,
    argv: &[OsString],
    context: Option<RunnerContext>,
) -> Result<ExitStatus, Failure> {
    let plan = plan_for(store, args)?;
    if plan.args.explain {
        plan.lock.warnings.iter().for_each(|warning| log(warning));
        return finish(print(&explain::run(store, &plan).map_err(Failure::usage)?), 0);
    }
    if let Err((code, why)) = child::find_program(&plan.command[0]) {
        log(&why);
        return Ok(block_on(unstartable::record(store, &plan, code))?);
    }
    if plan.args.reentrant
        && context.is_none()
        && let Some(variables) = block_on_before_front(reenter(store, &plan.lock))??
    {
        Reporter::new(&plan.lock, plan.args.json).warn_about(&plan.lock);
        let mut command = child::command_for(&plan.command);
        child::set_variables(&variables, &mut command);
        return Ok(child::exec(&mut command).into());
    }
    supervise(store, &plan, argv, context)
}

/// A job of a crontab, started by hand. Unlike `run`, it has `variables`, and retries a run that may have finished.
pub(crate) fn run_job(
    store: &str,
    args: RunArgs,
    variables: Vec<(String, String)>,
    argv: &[OsString],
    context: Option<RunnerContext>,
) -> Result<ExitStatus, Failure> {
    let mut plan = plan_for(store, args)?;
    plan.once = plan.once.map(leasehold::internal::as_rerun);
    plan.crontab = Some(variables);
    child::find_program(&plan.command[0]).map_err(|(code, why)| Failure::Exit(code, why))?;
    supervise(store, &plan, argv, context)
}

fn plan_for(store: &str, args: RunArgs) -> Result<RunPlan, Failure> {
    let mut plan = RunPlan::check(args).map_err(Failure::Flags)?;
    plan.lock.enclosing.has_chosen_store = Enclosing::is_store_chosen() || !connect::is_default(store);
    Ok(plan)
}

fn supervise(
    store: &str,
    plan: &RunPlan,
    argv: &[OsString],
    context: Option<RunnerContext>,
) -> Result<ExitStatus, Failure> {
    child::check_system_calls().map_err(|why| Failure::Exit(exit::FAILURE, why))?;
    if context.is_none()
        && let Some(status) = child::run_front(argv, plan.policy, &text::names(&plan.lock.names))?
    {
        return Ok(status);
    }
    let context = context.map_or_else(RunnerContext::direct, Ok)?;
    block_on(runner::run(store, plan, context))?
}

/// A run for `leasehold cron`, which names the tick and reads the `events`.
pub(crate) fn run_tick(
    store: &str,
    args: RunArgs,
    variables: Vec<(String, String)>,
    tick: SystemTime,
    call: Call,
    events: File,
    context: RunnerContext,
) -> Result<ExitStatus, Failure> {
    let mut plan = plan_for(store, args)?;
    plan.once = plan.once.map(|schedule| schedule.for_tick(tick)).transpose()?;
    (plan.crontab, plan.call) = (Some(variables), Some(call));
    plan.lock.is_tick = true;
    let mut reporter = Reporter::new(&plan.lock, false);
    reporter.copy_events_to(events)?;
    Ok(block_on(runner::run_reporting(store, &plan, context, &reporter))?)
}
