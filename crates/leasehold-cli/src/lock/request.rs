//! The flags that select locks and set their options, and the request that they describe.

use std::collections::HashSet;
use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use leasehold::admin::{MAX_RECORD_BYTES, Record};
use leasehold::clock::Instant;
use leasehold::store::{MAX_PERMITS, Name};
use leasehold::{Error, LockOptions, Mode, Owner};

use super::enclosing::{Enclosing, Hold};
use super::process_info::{ProcessInfo, WITHIN};
use crate::output::stray;
use crate::{exit, parse};

/// The flags shared by all subcommands that acquire locks.
#[derive(Args, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct LockArgs {
    /// The lock name: 1 to 512 bytes, compared exactly. Further names are like --and, but must not name a program
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<OsString>,

    /// Take this lock too (may be repeated). Several locks are acquired together or not at all
    #[arg(long, value_name = "NAME")]
    pub(crate) and: Vec<OsString>,

    #[command(flatten)]
    mode: ModeArgs,

    /// Give up immediately if the lock is held
    #[arg(short, long, aliases = ["nb", "nonblocking"], conflicts_with = "wait")]
    pub(crate) nonblock: bool,

    /// Give up after this long, or never with "forever". Also waits for a store that is down. The default is
    /// to wait forever for the lock but not for the store. A lock that is handed over at the last moment is accepted up
    /// to 100 ms late (longer for several locks or a quorum); a store slower than 100 ms needs --max-queue under overload
    #[arg(short, long, visible_alias = "timeout", value_name = "DURATION", value_parser = parse::wait_limit)]
    pub(crate) wait: Option<Duration>,

    /// Give up at once if N others are already waiting, with the exit code of a busy lock. Stores without a queue, such
    /// as Consul and Kubernetes, ignore this with a warning. Conflicts with -n
    #[arg(long, value_name = "N", value_parser = queue_limit, allow_negative_numbers = true)]
    #[arg(conflicts_with = "nonblock")]
    max_queue: Option<u32>,

    /// Exit code when the lock was not acquired in time
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = exit::BUSY)]
    pub(crate) conflict_exit_code: u8,

    /// Exit 0 silently when the lock was not acquired in time
    #[arg(long, conflicts_with = "conflict_exit_code")]
    pub(crate) quiet_if_busy: bool,

    /// Print only errors and warnings: nothing while waiting, or when a scheduled job is skipped because it is paused
    /// or already succeeded
    #[arg(short, long)]
    pub(crate) quiet: bool,

    /// Print how long it took to acquire the lock
    #[arg(long)]
    verbose: bool,

    /// The length of the lease, and so the longest that others wait after a crash. The lease is renewed ten
    /// times per TTL. The default is at most the grace in the store's URL
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse::duration)]
    pub(crate) ttl: Duration,

    /// Whether that is from the command line.
    #[arg(skip)]
    pub(crate) has_ttl_flag: bool,

    /// Allow a --ttl above the grace in the store's URL. After a restart or failover, the lock can then get a second holder
    #[arg(long)]
    beyond_grace: bool,

    /// The purpose of the lock, shown to others
    #[arg(long, value_name = "TEXT")]
    pub(crate) label: Option<String>,

    /// Identifies the unit of work, for deadlock detection. Use one unique value for all locks that it
    /// acquires [default: that of an enclosing run]
    #[arg(long, value_name = "TEXT", value_parser = parse::owner)]
    pub(crate) owner: Option<Owner>,

    /// Metadata shown to others (may be repeated)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::key_value)]
    pub(crate) meta: Vec<(String, String)>,

    /// Probable mistakes that only the whole command line shows.
    #[arg(skip)]
    pub(crate) warnings: Vec<String>,
}

#[derive(Args, Debug)]
struct ModeArgs {
    /// Hold the lock as a reader: together with others that use --shared, and with nobody else
    #[arg(short, long, conflicts_with = "permits")]
    shared: bool,

    /// Hold the lock alone, which is the default
    #[arg(short = 'x', short_alias = 'e', long, conflicts_with = "permits", overrides_with = "shared")]
    exclusive: bool,

    /// Use the lock as a semaphore: take one of N permits, so that at most N hold it at a time. Use the same N
    /// everywhere
    #[arg(long, value_name = "N", value_parser = permits, allow_negative_numbers = true)]
    permits: Option<u32>,

    /// With --permits: take this many of them, all or none [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = count, allow_negative_numbers = true)]
    take: Option<u32>,
}

impl ModeArgs {
    fn mode(&self) -> Result<Mode, String> {
        match (self.permits, self.take) {
            (Some(of), Some(count)) if count > of => {
                Err(format!("--take {count} can never be granted with --permits {of}: take at most {of}"))
            }
            (Some(of), count) => Ok(Mode::Permit { count: count.unwrap_or(1), of }),
            (None, Some(_)) => Err("--take needs --permits N, the number of permits that exist".into()),
            (None, None) if self.shared && !self.exclusive => Ok(Mode::Shared),
            (None, None) => Ok(Mode::Exclusive),
        }
    }
}

fn count(text: &str) -> Result<u32, String> {
    permits(text).map_err(|_| "expected the number of permits to take, from 1 to that of --permits".into())
}

fn permits(text: &str) -> Result<u32, String> {
    let limit = text.parse().ok().filter(|limit| (1..=MAX_PERMITS).contains(limit));
    limit.ok_or_else(|| format!("expected the number of holders to allow at a time, from 1 to {MAX_PERMITS}"))
}

fn queue_limit(text: &str) -> Result<u32, String> {
    text.parse().map_err(|_| format!("expected the number of waiters to allow, from 0 to {}", u32::MAX))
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
    /// Those that only `--verbose` shows, such as that about the grant.
    pub(crate) grant: bool,
}

/// The longest TTL that any store supports.
pub(crate) const MAX_TTL: Duration = Duration::from_secs(366 * 24 * 3600);

/// The validated form of [`LockArgs`].
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct LockRequest {
    /// Without duplicates, in the order given.
    pub(crate) names: Vec<Name>,
    pub(crate) mode: Mode,
    pub(crate) wait_limit: WaitLimit,
    pub(crate) max_queue: Option<u32>,
    /// Whether to wait for an unreachable store too.
    pub(crate) waits_for_store: bool,
    pub(crate) busy_code: u8,
    pub(crate) quiet: Quiet,
    /// Whether this process will renew the locks.
    pub(crate) is_renewed: bool,
    pub(crate) ttl: Duration,
    pub(crate) options: LockOptions,
    /// How long the store must be able to retain notes.
    pub(crate) note_retention: Duration,
    /// Whether to refuse a store that may evict the locks, which only renewals make unlikely.
    pub(crate) refuses_eviction: bool,
    /// Whether each permit comes with a [number](super::numbers).
    pub(crate) is_numbered: bool,
    /// Whether signals are meant for the caller, as with `hold --stdin`.
    pub(crate) ignores_signals: bool,
    /// Whether it waits as the standby of a service, as with `--campaign`.
    pub(crate) is_candidate: bool,
    /// Whether it is a call of `leasehold cron`, which has warned about the store itself.
    pub(crate) is_tick: bool,
    /// The runs that wait for this process.
    pub(crate) enclosing: Enclosing,
    /// What the record says about this process, as far as it has room.
    metadata: Vec<(String, String)>,
    /// The `--owner`, or else that of an enclosing run.
    pub(crate) owner: Option<Owner>,
    /// Probable mistakes in the arguments.
    pub(crate) warnings: Vec<String>,
}

impl LockRequest {
    /// The error is a usage message.
    pub(crate) fn check(args: &LockArgs, mut info: ProcessInfo) -> Result<Self, String> {
        let mut names: Vec<Name> = Vec::with_capacity(args.names.len());
        let mut seen = HashSet::new();
        for name in args.names.iter().chain(&args.and) {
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
        let waits_for_store = wait_limit != WaitLimit::None && args.wait.is_some();
        let enclosing = Enclosing::inherited();
        let owner = args.owner.clone().or_else(|| enclosing.owner());
        // A wait with a limit ends by itself, so nobody needs to give up for it.
        if wait_limit == WaitLimit::Forever {
            info.within = enclosing.holds();
        }
        let is_renewed = !info.is_handle();
        let metadata = metadata(args, owner.as_ref(), info);
        Ok(Self {
            warnings: stray::warning(&names).into_iter().chain(args.warnings.clone()).collect(),
            names,
            mode: args.mode.mode()?,
            wait_limit,
            max_queue: args.max_queue,
            waits_for_store,
            busy_code: if args.quiet_if_busy { 0 } else { args.conflict_exit_code },
            quiet: Quiet { progress: args.quiet, busy: args.quiet_if_busy, grant: !args.verbose },
            is_renewed,
            options: options(args, owner.as_ref(), metadata.clone(), waits_for_store),
            metadata,
            ttl: args.ttl,
            note_retention: Duration::ZERO,
            refuses_eviction: false,
            is_numbered: false,
            is_tick: false,
            ignores_signals: false,
            is_candidate: false,
            enclosing,
            owner,
        })
    }

    /// The enclosing holds that cannot end before this process's wait does, and the options that publish them.
    pub(crate) fn stuck_holds(&self) -> (Vec<Hold>, LockOptions) {
        let (is_endless, options) = (self.wait_limit == WaitLimit::Forever, self.options.clone());
        let holds = if is_endless { self.enclosing.waiting_holds() } else { Vec::new() };
        match serde_json::to_string(&holds) {
            Ok(text) if self.metadata.iter().any(|(key, _)| key == WITHIN) => {
                (holds, options.metadata(WITHIN, text))
            }
            _ => (holds, options),
        }
    }

    /// The deadline for a wait that began at `started`.
    pub(crate) fn deadline(&self, started: Instant) -> Instant {
        match self.wait_limit {
            WaitLimit::None => started,
            WaitLimit::For(span) => started.plus(span),
            WaitLimit::Forever => Instant::FAR,
        }
    }

    /// Whether the wait continues after this error of the store.
    pub(crate) fn outlasts(&self, error: &Error) -> bool {
        match error.grace_left() {
            Some(_) => self.wait_limit != WaitLimit::None,
            None => self.waits_for_store && error.is_transient(),
        }
    }

    /// The deadline for reaching the store; `None` means no retries.
    pub(crate) fn store_deadline(&self, started: Instant) -> Option<Instant> {
        self.waits_for_store.then(|| self.deadline(started))
    }
}

/// The one place where flags become library options.
fn options(
    args: &LockArgs,
    owner: Option<&Owner>,
    metadata: Vec<(String, String)>,
    waits_for_store: bool,
) -> LockOptions {
    let mut options =
        LockOptions::new().ttl(args.ttl).beyond_grace(args.beyond_grace).wait_for_store(waits_for_store);
    if let Some(limit) = args.max_queue {
        options = options.max_queue(limit);
    }
    if let Some(label) = &args.label {
        options = options.label(label);
    }
    if let Some(owner) = owner {
        options = options.owner(owner);
    }
    if args.owner.is_none() {
        // Parallel inner runs share an owner, so one that waits for another would seem to wait for itself.
        options = options.deadlock_after(Duration::MAX);
    }
    for (key, value) in metadata {
        options = options.metadata(key, value);
    }
    options
}

/// The user's metadata, and ours if the record has room for it.
fn metadata(args: &LockArgs, owner: Option<&Owner>, info: ProcessInfo) -> Vec<(String, String)> {
    let record = Record {
        owner: owner.map(Owner::to_string),
        label: args.label.clone(),
        metadata: args.meta.iter().cloned().chain(info.into_metadata()).collect(),
        ..Record::of_this_process()
    };
    if record.encode().len() <= MAX_RECORD_BYTES {
        record.metadata.into_iter().collect()
    } else {
        args.meta.clone()
    }
}
#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Library options and the flags that set them.
    const FLAGS: &[(&str, &str)] = &[
        ("ttl", "ttl"),
        ("beyond_grace", "beyond-grace"),
        ("label", "label"),
        ("max_queue", "max-queue"),
        ("metadata", "meta"),
        ("owner", "owner"),
        ("wait_for_store", "wait"),
    ];

    /// Library options and the reasons why they have no flag.
    const WITHOUT_FLAG: &[(&str, &str)] = &[
        ("renew", "the subcommand decides: `run` and `hold` renew, `acquire` does not"),
        ("max_hold", "`run --max-time` stops the command first instead of letting the lease expire"),
        ("max_wait", "--wait is passed to `lock_for`, because it also covers connecting"),
        ("on_wait", "a callback, which the command uses to report holders"),
        ("on_outage", "a callback, which the command uses to report the store's errors"),
        ("tell_after", "the command reports every wait as soon as it starts"),
        ("retry", "tunes polling; next to starting a process, the default is fast enough"),
        ("fairness", "the command always uses a `MutexSet`, which has no such method"),
        ("deadlock_after", "--owner enables detection, and the default delay is short"),
        ("replicas", "only counts acknowledgements, for a caller that inspects the guard"),
        ("require_replicas", "specific to Redis, whereas every flag works on every store"),
        ("replicas_on_disk", "only modifies the two options above"),
    ];

    #[test]
    fn every_library_option_has_a_flag_or_a_reason() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../leasehold/src/api/options.rs");
        let source = std::fs::read_to_string(path).unwrap();
        let methods =
            source.lines().filter_map(|line| line.trim().strip_prefix("pub fn ")?.split(['(', '<']).next());
        let options: BTreeSet<_> = methods.filter(|name| !["new", "options"].contains(name)).collect();
        let listed: BTreeSet<_> = FLAGS.iter().chain(WITHOUT_FLAG).map(|(option, _)| *option).collect();
        assert_eq!(options, listed, "add a flag to `LockArgs`, or a reason to `WITHOUT_FLAG`");

        let command = LockArgs::augment_args(clap::Command::new("test"));
        for (_, flag) in FLAGS {
            assert!(command.get_arguments().any(|argument| argument.get_long() == Some(flag)), "{flag}");
        }
    }
}
