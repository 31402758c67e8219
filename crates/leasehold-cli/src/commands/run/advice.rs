//! What to do about unfinished work. The fix differs between a command line and a crontab.

use leasehold::once::Schedule;

use super::job_end::Doubt;
use super::plan::RunPlan;
use crate::child::{describe_process, signal_name};
use crate::once::{clear_command, unconfirmed, unconfirmed_in_crontab};

/// Lists `count` background processes, of which these pids and names are known.
pub(super) fn name_leftovers(known: &[(i32, String)], count: u32) -> String {
    let names = known.iter().map(|(pid, name)| describe_process(*pid, name)).collect::<Vec<_>>().join(", ");
    match (count as usize).saturating_sub(known.len()) {
        0 if known.is_empty() => "a process".into(),
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

/// When background processes were stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// After the command's own exit, and the run fails because of them.
    Failure,
    /// After the command's own exit, without changing the result.
    Exit,
    /// After a termination signal to `run`.
    Signal,
    /// After one from `--on-ask`.
    Ask,
}

/// The end of the message about background processes that were stopped.
pub(super) fn for_leftovers(plan: &RunPlan, known: &[(i32, String)], occasion: Occasion) -> String {
    match occasion {
        Occasion::Signal if plan.args.kill_after.is_none() => {
            return "; only programs that get the forwarded signal may take their time: use `timeout --foreground`, \
                    avoid setsid and `--signal-to command`, or add --wait-for-children"
                .into();
        }
        Occasion::Signal | Occasion::Ask => {
            return "; if a program needs more time to stop, raise --kill-after".into();
        }
        Occasion::Failure | Occasion::Exit => {}
    }
    if plan.args.leave_running || plan.args.wait_for_children || plan.args.kill_leftovers {
        return String::new();
    }
    let place = match plan.crontab {
        Some(_) => format!("in the \"# leasehold:\" comment of {}, ", plan.lock.names[0]),
        None => String::new(),
    };
    let ssh = if known.iter().any(|(_, name)| name == "ssh") {
        ". If that ssh was a shared connection, as under Ansible, its other users were cut off: give ssh \
         `-o ControlMaster=no -o ControlPath=none`, or use --leave-running"
    } else {
        ""
    };
    let wait = "--wait-for-children to let background work finish under the lock";
    if occasion == Occasion::Failure {
        format!(
            ", so the run has failed; {place}add {wait}, --leave-running for a service, or --kill-leftovers for a \
             helper that may be stopped{ssh}"
        )
    } else {
        format!("; {place}add {wait}, or --leave-running for a service{ssh}")
    }
}

/// The reminder of a process that keeps the lock held after the command has exited.
pub(super) fn for_awaited(pid: i32, name: &str, was_told_to_stop: bool) -> String {
    let why = if was_told_to_stop {
        "which has not exited after SIGTERM (--kill-after limits this wait)"
    } else {
        "left running by the command (--wait-for-children)"
    };
    format!("still waiting for {}, {why}", describe_process(pid, name))
}

/// How to repeat a scheduled job that has failed although it exited 0.
pub(super) fn for_doubt(plan: &RunPlan, doubt: Doubt) -> String {
    let name = &plan.lock.names[0];
    let advice = if plan.crontab.is_some() {
        unconfirmed_in_crontab(name)
    } else {
        unconfirmed(&clear_command(name, plan.once.as_ref().and_then(Schedule::slot_key)))
    };
    match doubt {
        Doubt::Leftovers => format!("the command exited 0; {advice}"),
        Doubt::Signal(number) => {
            let signal = signal_name(number.into());
            format!(
                "the command exited 0 after signal {signal}, so the run has failed; {advice}. An interrupted command \
                 that exits with a nonzero code can be retried"
            )
        }
    }
}
