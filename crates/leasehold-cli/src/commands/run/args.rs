//! The flags of `run`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgAction, ArgGroup, Args};

use crate::child::{self, Hook, OnLost, SignalTarget};
use crate::lock::request::LockArgs;
use crate::once::args::OnceArgs;
use crate::parse;
use crate::telemetry::args::MetricsArgs;

#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  leasehold run nightly-backup -- ./backup.sh",
    after_long_help = RUN_HELP,
    mut_args = super::help::arrange,
    override_usage = "leasehold run [OPTIONS] NAME [--and NAME]... -- COMMAND...\n       \
                      leasehold run [OPTIONS] NAME [--and NAME]... -c TEXT",
    group = ArgGroup::new("what").required(true).args(["shell_command", "command"])
)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(crate) lock: LockArgs,

    /// The time between signalling the command and killing it. If set, it also limits the wait for processes that outlive
    /// the command after a forwarded SIGTERM [default: 5s, or a sixth of the TTL if
    /// that is shorter]
    #[arg(short, long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) kill_after: Option<Duration>,

    /// Stop the command after this long (SIGTERM, then SIGKILL after --kill-after) and exit 122; 0 means no limit
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) max_time: Option<Duration>,

    /// When the command exits, release the lock and let its background processes keep running without the lock, like
    /// flock -o. By default they are stopped, and the run fails with 121 unless all of them were daemons
    #[arg(short = 'o', long, alias = "close")]
    pub(crate) leave_running: bool,

    /// Hold the lock until the command's background processes have exited too, up to --max-time. Their exit codes are
    /// ignored. On macOS, this covers only the command's process group
    #[arg(long, conflicts_with_all = ["leave_running", "reentrant"])]
    pub(crate) wait_for_children: bool,

    /// Stop the command's background processes without failing the run, because they are only helpers
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", hide_default_value = true, default_missing_value = "true")]
    #[arg(action = ArgAction::Set, value_parser = parse::boolean)]
    #[arg(conflicts_with_all = ["leave_running", "wait_for_children"])]
    pub(crate) kill_leftovers: bool,

    /// If enclosing runs already hold all the locks, exclusively or in the same mode, run the command under
    /// them. They must use this version of Leasehold, without --leave-running
    #[arg(long, conflicts_with_all = ["cron", "once_per", "max_time", "record"])]
    pub(crate) reentrant: bool,

    /// With --permits N: give the command a number from 0 to N-1 that no other holder has, in its
    /// environment
    #[arg(long, conflicts_with = "reentrant")]
    pub(crate) numbered: bool,

    /// Elect a leader: after a lost lock, wait for it again and restart the command, instead of exiting 123.
    /// Implies --wait forever, unless -n or -w limits each wait
    #[arg(long, conflicts_with = "reentrant")]
    pub(crate) campaign: bool,

    /// Keep the lock at least this long, even if the command ends sooner
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) hold_at_least: Option<Duration>,

    /// How to stop the command if the lock is lost: term, kill, ignore, or a signal name or number. The exit
    /// code is 123 in each case
    #[arg(long, value_name = "ACTION", default_value = "term", value_parser = on_lost)]
    pub(crate) on_lost: OnLost,

    /// Which processes receive forwarded signals such as SIGTERM. A lost lock and --max-time always stop all of them
    #[arg(long, value_name = "WHOM", default_value = "group")]
    pub(crate) signal_to: SignalTarget,

    #[command(flatten)]
    pub(crate) once: OnceArgs,

    /// Listen for `leasehold ask`, at a cost of ten requests per TTL. tell: print the request; SIGNAL: send
    /// this signal to the command; exec:TEXT: run TEXT with /bin/sh alongside it
    #[arg(long, value_name = "tell|SIGNAL|exec:TEXT", value_parser = on_ask)]
    pub(crate) on_ask: Option<OnAsk>,

    #[command(flatten)]
    pub(crate) metrics: MetricsArgs,

    /// Write events to this open file descriptor, one JSON object per line
    #[arg(long, value_name = "FD", value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) status_fd: Option<i32>,

    /// Write messages to standard error as JSON objects, one per line
    #[arg(long)]
    pub(crate) json: bool,

    /// Print the plan (store, lock, lease, action on loss) without running anything
    #[arg(long)]
    pub(crate) explain: bool,

    /// Run this text with /bin/sh instead of a command
    #[arg(short = 'c', long = "command", value_name = "TEXT")]
    pub(crate) shell_command: Option<OsString>,

    /// The command and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

const RUN_HELP: &str = "\
Exit codes:
  the command's own, or 128+N if signal N ended it
  (with --cron or --once-per: 128+N also if it exited 0 after termination signal N)
  (with --cron or --once-per: the code of the earlier run, or 0 if a job without --slot is paused)
  0     it succeeded, and the lock was held throughout
  64    invalid arguments
  121   it exited 0, but left work in the background, which was stopped
  122   the command was stopped at its --max-time
  123   the lock was lost while it ran
  124   the lock was not acquired in time (see -E)
  125   Leasehold failed before the command started, or could not record its run; or --record or --slot met a pause
  126   the command cannot be executed
  127   the command or its interpreter was not found

Environment:
  LEASEHOLD_NAME           the lock's name; unset with several locks
  LEASEHOLD_TOKEN          the fencing token; unset with several locks
  LEASEHOLD_OWNER          the unique id of this acquisition, not --owner; unset with several locks
  LEASEHOLD_NAMES          the name of each lock, one per line
  LEASEHOLD_TOKENS         the fencing token of each lock, in the same order
  LEASEHOLD_OWNERS         the id of each acquisition, in the same order
  LEASEHOLD_TTL_MS         the TTL in milliseconds
  LEASEHOLD_TICK           with --cron or --once-per: the tick or period start, in RFC 3339
  LEASEHOLD_PERMIT_NUMBER  with --numbered: the number; with --take, several with commas
  LEASEHOLD_LOST_FD        a descriptor that becomes readable when the lock is lost; not on Windows
  LEASEHOLD_STORE          under `leasehold cron`: the store's URL, without a config file's password; otherwise only inherited
  LEASEHOLD_CRON_CONFIG    under `leasehold cron`: that config file, from which nested commands read the password
  LEASEHOLD_ASK_BY         in the script of --on-ask exec: who asked for the lock
  LEASEHOLD_ASK_WHY        in the script of --on-ask exec: the reason
  LEASEHOLD_ENCLOSING      for nested runs: the owner and the locks of the outer runs, and whether they chose a store
  LEASEHOLD_COMMAND_PIDS   for nested runs: the process ids of the outer commands; not on Windows
  LEASEHOLD_RUNNERS        for nested runs: the ids of the outer runs; not on Linux

Examples:
  leasehold run nightly-backup -- ./backup.sh
  leasehold run -w 10s --ttl 20s deploy -- make deploy
  leasehold run lock:account:3 --and lock:account:17 -- ./transfer.sh
  leasehold run --permits 4 resize -- ./resize.sh
  leasehold run --permits 4 --numbered gpu -c './train --gpu $LEASEHOLD_PERMIT_NUMBER'
  leasehold run --campaign scheduler -- ./scheduler
  leasehold run --shared catalog -- ./export.sh
  leasehold run --explain --ttl 10s deploy -- make deploy
  leasehold run -q --cron '0 3 * * *' --time-zone UTC nightly-backup -- ./backup.sh
  leasehold run -n --quiet-if-busy report -c 'make-report > report.tmp && mv report.tmp report'";

/// How `run` responds to `leasehold ask`, in addition to printing the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OnAsk {
    Tell,
    /// Send this signal to the command.
    Signal(i32),
    /// Run this shell script alongside the command.
    Exec(String),
}

fn on_lost(text: &str) -> Result<OnLost, String> {
    match text.to_ascii_lowercase().as_str() {
        "term" => Ok(OnLost::Signal(OnLost::TERM)),
        "kill" => Ok(OnLost::Kill),
        "ignore" => Ok(OnLost::Ignore),
        signal => match child::signal_number(signal) {
            Some(OnLost::KILL) => Ok(OnLost::Kill),
            Some(number) => Ok(OnLost::Signal(number)),
            None => Err("expected term, kill, ignore, or a signal such as INT, SIGUSR1 or 10".into()),
        },
    }
}

fn on_ask(text: &str) -> Result<OnAsk, String> {
    if let Some(text) = text.strip_prefix("exec:") {
        return match text.len() {
            0 => Err("exec: needs a command".into()),
            1..=Hook::MAX_SCRIPT_BYTES => Ok(OnAsk::Exec(text.into())),
            _ => Err(format!("more than {} bytes: put it into a script", Hook::MAX_SCRIPT_BYTES)),
        };
    }
    match (text, child::signal_number(text)) {
        ("tell", _) => Ok(OnAsk::Tell),
        (_, Some(number)) => Ok(OnAsk::Signal(number)),
        (_, None) => Err("expected tell, a signal such as TERM or USR1, or exec:COMMAND".into()),
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::parse::reason;

    #[test]
    fn on_lost_accepts_keywords_and_signals() {
        assert_eq!(on_lost("term"), Ok(OnLost::Signal(15)));
        assert_eq!(on_lost("USR1"), Ok(OnLost::Signal(10)));
        assert_eq!(on_lost("sigint"), Ok(OnLost::Signal(2)));
        assert_eq!(on_lost("9"), Ok(OnLost::Kill));
        assert_eq!(on_lost("KILL"), Ok(OnLost::Kill));
        for bad in ["", "TERMINATE", "0", "-1", "65", "1000"] {
            assert!(on_lost(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn on_ask_accepts_tell_signals_and_scripts() {
        assert_eq!(on_ask("tell"), Ok(OnAsk::Tell));
        assert_eq!(on_ask("sigusr1"), Ok(OnAsk::Signal(10)));
        assert_eq!(on_ask("exec:echo $LEASEHOLD_NAME"), Ok(OnAsk::Exec("echo $LEASEHOLD_NAME".into())));
        for bad in ["", "exec:", "ignore", "0", &format!("exec:{}", "x".repeat(Hook::MAX_SCRIPT_BYTES + 1))] {
            assert!(on_ask(bad).is_err(), "{bad}");
        }
        assert!(reason(" \n").is_err() && reason("why").is_ok());
    }
}
