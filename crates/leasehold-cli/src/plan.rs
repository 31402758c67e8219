//! Validates the flags of `run` and derives its plan.

use std::collections::HashSet;
use std::ffi::OsString;
use std::time::Duration;

use leasehold::clock::Instant;
use leasehold::{MAX_RECORD_BYTES, Name, Owner, Record};

use crate::about::ProcessInfo;
use crate::args::{LockArgs, MetricsArgs, OnceArgs, RunArgs};
use crate::once::{Once, Periods};

/// What happens to the command when the lock is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnLost {
    /// Send this signal, then kill after the grace period.
    Signal(i32),
    Kill,
    /// Let it run. Only the exit code shows the loss.
    Ignore,
}

impl OnLost {
    /// The number of SIGTERM.
    pub(crate) const TERM: i32 = 15;
    /// The number of SIGKILL.
    pub(crate) const KILL: i32 = 9;
}

/// How `run` responds to `leasehold ask`, in addition to printing the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OnAsk {
    Tell,
    /// Send this signal to the command.
    Signal(i32),
    /// Run this shell script alongside the command.
    Exec(String),
}

impl OnAsk {
    pub(crate) const MAX_BYTES: usize = 4096;
}

/// How the command is stopped before its lease expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StopPolicy {
    pub(crate) on_lost: OnLost,
    /// The grace period between the first signal and the kill.
    pub(crate) kill_after: Duration,
    /// The time between the kill and lease expiry, for the processes to die and be reaped.
    pub(crate) margin: Duration,
    /// How long descendants may keep running after the command exits.
    pub(crate) linger: Duration,
}

impl StopPolicy {
    /// How often to repeat the kill while processes remain.
    pub(crate) const KILL_INTERVAL: Duration = Duration::from_millis(10);

    /// Fits the policy to the TTL. At least 40% of it is reserved for renewals, which occur every 10%, so
    /// that a few slow replies do not stop the command.
    fn fit(on_lost: OnLost, kill_after: Option<Duration>, ttl: Duration) -> Result<Self, String> {
        let margin = (ttl / 10).clamp(Duration::from_millis(20), Duration::from_secs(1));
        let max = (ttl * 6 / 10).saturating_sub(margin);
        if max.is_zero() {
            return Err(format!("--ttl {} is too short to run a command; use at least 1s", human(ttl)));
        }
        let kill_after = kill_after.unwrap_or_else(|| (ttl / 6).min(Duration::from_secs(5)).min(max));
        if kill_after > max {
            return Err(format!(
                "--kill-after {} does not fit into --ttl {}: the command must be dead before the lock passes on, \
                 so it can have {} at most",
                human(kill_after),
                human(ttl),
                human(max)
            ));
        }
        Ok(Self { on_lost, kill_after, margin, linger: kill_after.min(Duration::from_secs(1)) })
    }
}

/// How long to wait for the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitLimit {
    None,
    For(Duration),
    Forever,
}

/// Which messages are suppressed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quiet {
    /// Those about waiting, and about a job that already succeeded.
    pub(crate) progress: bool,
    /// Those about other holders.
    pub(crate) busy: bool,
}

/// The longest TTL that any store supports.
const MAX_TTL: Duration = Duration::from_secs(366 * 24 * 3600);

/// The validated form of [`LockArgs`].
#[derive(Clone, Debug)]
pub(crate) struct LockRequest {
    /// Without duplicates, in the order given.
    pub(crate) names: Vec<Name>,
    pub(crate) wait_limit: WaitLimit,
    /// Whether to wait for an unreachable store too.
    pub(crate) waits_for_store: bool,
    pub(crate) busy_code: u8,
    pub(crate) quiet: Quiet,
    /// Whether this process will renew the locks.
    pub(crate) is_renewed: bool,
    pub(crate) ttl: Duration,
    pub(crate) label: Option<String>,
    pub(crate) owner: Option<Owner>,
    pub(crate) metadata: Vec<(String, String)>,
    /// How long the store must be able to retain notes.
    pub(crate) note_retention: Duration,
}

impl LockRequest {
    /// The error is a usage message.
    pub(crate) fn check(args: LockArgs, info: ProcessInfo) -> Result<Self, String> {
        let mut names: Vec<Name> = Vec::with_capacity(args.names.len());
        let mut seen = HashSet::new();
        for name in &args.names {
            let name = Name::new(name.as_encoded_bytes()).map_err(|bad| bad.to_string())?;
            if seen.insert(name.clone()) {
                names.push(name);
            }
        }
        if names.len() > 1 && names.iter().any(|name| name.as_bytes().contains(&b'\n')) {
            return Err("with several locks, no name may contain a line break".into());
        }
        if args.ttl > MAX_TTL {
            return Err("--ttl is more than 366 days".into());
        }
        let wait_limit = match (args.nonblock, args.wait) {
            (true, _) => WaitLimit::None,
            (false, Some(span)) if span.is_zero() => WaitLimit::None,
            (false, None | Some(Duration::MAX)) => WaitLimit::Forever,
            (false, Some(span)) => WaitLimit::For(span),
        };
        Ok(Self {
            names,
            wait_limit,
            waits_for_store: wait_limit != WaitLimit::None && args.wait.is_some(),
            busy_code: if args.quiet_if_busy { 0 } else { args.conflict_exit_code },
            quiet: Quiet { progress: args.quiet, busy: args.quiet_if_busy },
            is_renewed: !info.is_handle(),
            metadata: metadata(&args, info),
            ttl: args.ttl,
            label: args.label,
            owner: args.owner,
            note_retention: Duration::ZERO,
        })
    }

    /// The deadline for a wait that began at `started`.
    pub(crate) fn deadline(&self, started: Instant) -> Instant {
        match self.wait_limit {
            WaitLimit::None => started,
            WaitLimit::For(span) => started.plus(span),
            WaitLimit::Forever => Instant::FAR,
        }
    }

    /// The deadline for reaching the store; `None` means no retries.
    pub(crate) fn store_deadline(&self, started: Instant) -> Option<Instant> {
        self.waits_for_store.then(|| self.deadline(started))
    }
}

/// The user's metadata, and ours if the record has room for it.
fn metadata(args: &LockArgs, info: ProcessInfo) -> Vec<(String, String)> {
    let record = Record {
        owner: args.owner.as_ref().map(Owner::to_string),
        label: args.label.clone(),
        metadata: args.metadata.iter().cloned().chain(info.into_metadata()).collect(),
        ..Record::of_this_process()
    };
    if record.encode().len() <= MAX_RECORD_BYTES {
        record.metadata.into_iter().collect()
    } else {
        args.metadata.clone()
    }
}

/// Everything that `run` needs to know.
#[derive(Clone, Debug)]
pub(crate) struct RunPlan {
    pub(crate) lock: LockRequest,
    pub(crate) command: Vec<OsString>,
    pub(crate) policy: StopPolicy,
    pub(crate) hold_at_least: Duration,
    pub(crate) max_time: Option<Duration>,
    pub(crate) leaves_running: bool,
    pub(crate) is_reentrant: bool,
    /// Whether the command is run once only for some time or purpose.
    pub(crate) once: Option<Once>,
    /// What is done when somebody asks for the lock; `None`: nobody listens.
    pub(crate) on_ask: Option<OnAsk>,
    pub(crate) metrics: MetricsArgs,
    pub(crate) status_fd: Option<i32>,
    pub(crate) json: bool,
}

impl RunPlan {
    /// Checks the flags against each other.
    ///
    /// # Errors
    /// What is wrong with them, for the user.
    pub(crate) fn check(args: RunArgs) -> Result<Self, String> {
        let program = args.command.first().map_or("sh -c".into(), |program| program.to_string_lossy());
        let mut info = ProcessInfo::this_process(&program, args.on_ask.is_some());
        // An inner run could outlive such a hold, so it must not re-enter it.
        info.process.take_if(|_| args.leave_running);
        let mut lock = LockRequest::check(args.lock, info)?;
        let once = once(args.once, lock.names.len())?;
        lock.note_retention = once.as_ref().map_or(Duration::ZERO, |once| once.per);
        let policy = StopPolicy::fit(args.on_lost, args.kill_after, lock.ttl)?;
        let command = match args.shell_command {
            Some(text) => vec!["/bin/sh".into(), "-c".into(), text],
            None => args.command,
        };
        Ok(Self {
            lock,
            command,
            policy,
            hold_at_least: args.hold_at_least.unwrap_or_default(),
            max_time: args.max_time.filter(|span| !span.is_zero()),
            leaves_running: args.leave_running,
            is_reentrant: args.reentrant,
            once,
            on_ask: args.on_ask,
            metrics: args.metrics,
            status_fd: args.status_fd,
            json: args.json,
        })
    }
}

fn once(args: OnceArgs, locks: usize) -> Result<Option<Once>, String> {
    let Some(per) = args.once_per else { return Ok(None) };
    if locks > 1 {
        return Err("--once-per takes exactly one lock".into());
    }
    if per > MAX_TTL {
        return Err("--once-per is more than 366 days".into());
    }
    let periods = Periods::new(per, args.time_zone, args.period_start.as_deref())?;
    Ok(Some(Once { per, periods, key: args.slot, retry_failed: args.retry_failed }))
}

/// Lists names for a message.
pub(crate) fn title(names: &[Name]) -> String {
    const SHOWN: usize = 20;
    let shown = names.iter().take(SHOWN).map(Name::to_string).collect::<Vec<_>>().join(", ");
    if names.len() > SHOWN { format!("{shown} and {} more", names.len() - SHOWN) } else { shown }
}

/// Formats a duration to the millisecond, or to the second from one minute up.
pub(crate) fn human(span: Duration) -> String {
    let millis = Duration::from_millis(u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
    let rounded =
        if span >= Duration::from_secs(60) { Duration::from_secs(millis.as_secs()) } else { millis };
    humantime::format_duration(rounded).to_string()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Cli, Command};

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

    #[test]
    fn durations_are_rounded_for_display() {
        assert_eq!(human(Duration::from_nanos(1_234_567_890)), "1s 234ms");
        assert_eq!(human(Duration::from_millis(61_234)), "1m 1s");
        assert_eq!(human(Duration::ZERO), "0s");
    }
}
