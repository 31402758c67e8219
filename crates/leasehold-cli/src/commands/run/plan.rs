//! Validates the flags of `run` and derives its plan.

use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use leasehold::once::Schedule;

use super::args::RunArgs;
use crate::child::{self, OnLost, StopPolicy};
use crate::lock::numbers;
use crate::lock::process_info::ProcessInfo;
use crate::lock::request::LockRequest;

/// The flags of `run`, and the values derived from them.
#[derive(Debug)]
pub(crate) struct RunPlan {
    pub(crate) args: RunArgs,
    pub(crate) lock: LockRequest,
    /// The program and its arguments, with `-c` expanded.
    pub(crate) command: Vec<OsString>,
    pub(crate) policy: StopPolicy,
    pub(crate) once: Option<Schedule>,
    /// For a job of a crontab: its variables, for the command alone. The last one of a name counts.
    pub(crate) crontab: Option<Vec<(String, String)>>,
    pub(crate) call: Option<Call>,
}

/// What the cron runner adds to a run.
#[derive(Debug)]
pub(crate) struct Call {
    /// Whether `cron` is stopping. The run asks once, when it has got its lock.
    pub(crate) is_withdrawn: Arc<AtomicBool>,
}

impl RunPlan {
    /// The error is a usage message.
    pub(crate) fn check(mut args: RunArgs) -> Result<Self, String> {
        args.max_time.take_if(|limit| limit.is_zero());
        // A configured default yields to these flags.
        args.kill_leftovers &= !args.leave_running && !args.wait_for_children;
        let program = args.command.first().map_or("sh -c".into(), |program| program.to_string_lossy());
        let mut info = ProcessInfo::this_process(&program, args.on_ask.is_some());
        // An inner run could outlive such a hold, so it must not re-enter it.
        info.process.take_if(|_| args.leave_running);
        if args.campaign && args.on_lost == OnLost::Ignore {
            return Err(
                "--campaign restarts a command that was stopped, but --on-lost ignore stops nothing: \
                        use --on-lost term"
                    .into(),
            );
        }
        if args.campaign {
            args.lock.wait.get_or_insert(Duration::MAX);
        }
        info.slot.clone_from(&args.once.slot);
        let mut lock = LockRequest::check(&args.lock, info)?;
        if args.campaign {
            lock.is_candidate = true;
            lock.options = leasehold::internal::as_candidate(lock.options);
        }
        if args.numbered {
            numbers::check(&lock)?;
            lock.is_numbered = true;
        }
        let once = args.once.apply(&mut lock)?;
        let mut policy = StopPolicy::fit(args.on_lost, args.kill_after, lock.ttl)?;
        policy.waits_for_children = args.wait_for_children;
        policy.is_scheduled = once.is_some();
        if args.kill_leftovers {
            policy.linger_for_work = Duration::ZERO;
        }
        let command = match &args.shell_command {
            Some(text) => child::shell(text),
            None => args.command.clone(),
        };
        Ok(Self { args, lock, command, policy, once, crontab: None, call: None })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{Cli, Command};
    use crate::lock::request::WaitLimit;

    fn plan(flags: &[&str]) -> Result<RunPlan, String> {
        let all = ["leasehold", "run", "x"].iter().chain(flags).chain(&["--", "true"]);
        match Cli::try_parse_from(all).map_err(|error| error.to_string())?.command {
            Command::Run(args) => RunPlan::check(*args),
            _ => unreachable!("the subcommand is run"),
        }
    }

    #[test]
    fn default_policy_fits_every_usable_ttl() {
        for millis in [35, 50, 100, 1000, 10_000, 30_000, 3_600_000] {
            let plan = plan(&["--ttl", &format!("{millis}ms")]).unwrap();
            let StopPolicy { kill_after, margin, .. } = plan.policy;
            assert!(kill_after + margin <= plan.lock.ttl * 6 / 10, "{millis} ms");
        }
        assert_eq!(plan(&[]).unwrap().policy.kill_after, Duration::from_secs(5));
        assert_eq!(plan(&["--ttl", "6s"]).unwrap().policy.kill_after, Duration::from_secs(1));
    }

    #[test]
    fn excessive_kill_after_is_rejected_with_the_maximum() {
        assert!(plan(&["-k", "17s"]).is_ok());
        let error = plan(&["-k", "18s"]).unwrap_err();
        assert!(error.contains("17s at most"), "{error}");
        for ttl in ["0s", "1ms", "33ms", "2years"] {
            assert!(plan(&["--ttl", ttl]).is_err(), "{ttl}");
        }
    }

    #[test]
    fn wait_flags_select_the_wait_limit() {
        assert_eq!(plan(&[]).unwrap().lock.wait_limit, WaitLimit::Forever);
        assert_eq!(plan(&["-n"]).unwrap().lock.wait_limit, WaitLimit::None);
        assert_eq!(plan(&["-w", "0"]).unwrap().lock.wait_limit, WaitLimit::None);
        assert_eq!(plan(&["-w", "2s"]).unwrap().lock.wait_limit, WaitLimit::For(Duration::from_secs(2)));
        assert_eq!(plan(&["-w", "forever"]).unwrap().lock.wait_limit, WaitLimit::Forever);
        assert!(plan(&["-n", "-w", "2s"]).is_err());
    }
}
