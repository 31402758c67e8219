//! The command line: global flags and the list of subcommands.

mod ask;
mod breaking;
mod config;
mod handed;
mod hold;
mod metrics;
mod once;
mod run;
mod top;
mod watch;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use leasehold::Owner;

use crate::plan::{OnAsk, OnLost};

pub(crate) use self::{
    ask::AskArgs,
    breaking::BreakArgs,
    config::{ConfigArgs, ConfigCommand},
    handed::{AcquireArgs, ReleaseArgs, RenewArgs},
    hold::{HoldArgs, HoldOnAsk},
    metrics::MetricsArgs,
    once::{OnceArgs, OnceCommand},
    run::RunArgs,
    top::TopArgs,
    watch::WatchArgs,
};

/// Runs commands under a distributed lock, and shows who holds what.
///
/// Locks live in a store: Redis or Valkey, etcd, Consul, or a local file that needs no server. A lock is a
/// lease that is renewed while it is held. Each holder gets a fencing token, a number larger than that of any
/// earlier holder.
#[derive(Debug, Parser)]
#[command(name = "leasehold", version, after_help = HELP, max_term_width = 100)]
pub(crate) struct Cli {
    /// The store: redis://host:6379, etcd://host:2379, consul://host:8500, sqlite:/path/to/file and others
    ///
    /// Defaults to LEASEHOLD_STORE, then to the configuration file, then to this user's embedded store. Keep
    /// passwords in the variable or the file, because all local users can read a command line.
    /// `sqlite:~/file` is relative to the home directory. Other relative paths are accepted only on the
    /// command line.
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) store: Option<String>,

    /// Read defaults from this file only [default: LEASEHOLD_CONFIG, or the files listed by `leasehold config
    /// path`]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,

    /// With deny, reject a store that other hosts cannot see, such as the default file
    #[arg(long, global = true, value_name = "POLICY", default_value = "allow")]
    pub(crate) local_store: LocalStore,

    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LocalStore {
    Allow,
    Deny,
}

const HELP: &str = "\
Exit codes:
  64    invalid arguments
  122   the command was stopped at its --max-time
  123   the lock was lost
  124   the lock was not acquired in time
  125   Leasehold failed

Environment:
  LEASEHOLD_STORE     the store, like --store
  LEASEHOLD_CONFIG    the configuration file, like --config
  `leasehold config --help` lists the others

Examples:
  leasehold run nightly-backup -- ./backup.sh       one at a time on this machine
  leasehold run -n nightly-backup -- ./backup.sh    exit 124 if it is already running
  leasehold --store redis://db:6379 run deploy -- make deploy
  leasehold ls                                      who holds what
  leasehold doctor                                  check the store";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Runs a command while holding a lock
    Run(Box<RunArgs>),
    /// Holds a lock until it is signalled or another process exits
    Hold(HoldArgs),
    /// Acquires a lock, leaves it held, and prints a handle for renewing and releasing it
    Acquire(AcquireArgs),
    /// Extends locks that were taken by `acquire`
    Renew(RenewArgs),
    /// Releases locks that were taken by `acquire`
    Release(ReleaseArgs),
    /// Asks the holder of a lock to release it
    Ask(AskArgs),
    /// Takes a lock away from a stuck holder
    Break(BreakArgs),
    /// Lists the locks that are held
    Ls(LsArgs),
    /// Shows a lock's holder, token and queue, or the wait-for graph
    Show(ShowArgs),
    /// Waits until a lock is free, has a given holder, or has a newer token, without acquiring it
    Wait(WaitArgs),
    /// Prints a line whenever a lock's holder or number of waiters changes
    Watch(WatchArgs),
    /// Shows who holds what, live and full-screen
    Top(TopArgs),
    /// Checks whether a fencing token is still the newest for its lock
    Check(CheckArgs),
    /// Checks whether the store is suitable for locks, and explains each finding
    Doctor(DoctorArgs),
    /// Lists or clears the records of `run --once-per`
    #[command(
        subcommand,
        after_help = "Examples:\n  leasehold once ls\n  leasehold once clear nightly-backup"
    )]
    Once(OnceCommand),
    /// Shows the settings from configuration files and the environment
    Config(ConfigArgs),
    /// Prints the completions for a shell
    #[command(after_help = "Example:\n  leasehold completions bash > /etc/bash_completion.d/leasehold")]
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Prints the manual page, or writes one page per command to a directory
    #[command(after_help = "Examples:\n  leasehold man | man -l -\n  leasehold man /usr/share/man/man1")]
    Man {
        /// The output directory; by default the main page goes to standard output
        directory: Option<PathBuf>,
    },
}

/// The flags shared by all subcommands that acquire locks.
#[derive(Args, Debug)]
pub(crate) struct LockArgs {
    /// The lock name: 1 to 512 bytes, compared exactly. Several locks are acquired together or not at all
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<OsString>,

    /// Give up immediately if the lock is held
    #[arg(short, long, conflicts_with = "wait")]
    pub(crate) nonblock: bool,

    /// Give up after this long, or never with "forever". Also waits for a store that is down. The default is
    /// to wait forever for the lock but not for the store
    #[arg(short, long, value_name = "DURATION", value_parser = wait_limit)]
    pub(crate) wait: Option<Duration>,

    /// Exit code when the lock was not acquired in time
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = crate::exit::BUSY)]
    pub(crate) conflict_exit_code: u8,

    /// Exit 0 silently when the lock was not acquired in time
    #[arg(long, conflicts_with = "conflict_exit_code")]
    pub(crate) quiet_if_busy: bool,

    /// Print nothing while waiting, or if the job already succeeded (--once-per); errors are still printed
    #[arg(short, long)]
    pub(crate) quiet: bool,

    /// The length of the lease, and so the longest that others wait after a crash. The lease is renewed ten
    /// times per TTL
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(crate) ttl: Duration,

    /// The purpose of the lock, shown to others
    #[arg(long, value_name = "TEXT")]
    pub(crate) label: Option<String>,

    /// Identifies the unit of work, for deadlock detection. Use one unique value for all locks that it
    /// acquires
    #[arg(long, value_name = "TEXT", value_parser = owner)]
    pub(crate) owner: Option<Owner>,

    /// Metadata shown to others (may be repeated)
    #[arg(long = "meta", value_name = "KEY=VALUE", value_parser = key_value)]
    pub(crate) metadata: Vec<(String, String)>,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  leasehold ls\n  leasehold ls 'tenant:*:report'\n  leasehold ls --json | jq .name"
)]
pub(crate) struct LsArgs {
    /// A name prefix, or a pattern with * or ?
    #[arg(default_value = "")]
    pub(crate) pattern: OsString,

    /// Also show tokens and the time left, and do not truncate
    #[arg(short, long)]
    pub(crate) long: bool,

    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  leasehold show nightly-backup\n  leasehold show --graph\n  leasehold show --json nightly-backup | jq .queue"
)]
pub(crate) struct ShowArgs {
    /// Locks, or patterns with * or ?; optional with --graph
    #[arg(required_unless_present = "graph", value_name = "NAME")]
    pub(crate) names: Vec<OsString>,

    /// Draw the wait-for graph and mark cycles
    #[arg(long)]
    pub(crate) graph: bool,

    /// Print one JSON object for each lock, or one with the nodes and edges of the graph
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
#[command(
    after_help = WAIT_HELP,
    group = ArgGroup::new("until").required(true).args(["free", "held_by", "token_above"])
)]
pub(crate) struct WaitArgs {
    /// The lock
    pub(crate) name: OsString,

    /// Until it is free
    #[arg(long)]
    pub(crate) free: bool,

    /// Until it is held by this owner, process (HOST:PID), host or claim, as `show` prints them
    #[arg(long, value_name = "WHO")]
    pub(crate) held_by: Option<String>,

    /// Until a larger token has been granted
    #[arg(long, value_name = "N")]
    pub(crate) token_above: Option<u64>,

    /// Give up after this long, or never with "forever". Also waits for a store that is down at the start
    #[arg(short, long, value_name = "DURATION", value_parser = wait_limit)]
    pub(crate) wait: Option<Duration>,

    /// Exit code on timeout
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = crate::exit::BUSY)]
    pub(crate) conflict_exit_code: u8,

    /// Print the state of the lock as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

const WAIT_HELP: &str = "\
Polls about once a second and does not queue, so the lock may be held again by the time this exits. For \
mutual exclusion, use `leasehold run`.

Exit codes:
  0     the condition is met
  64    invalid arguments
  124   timed out (see -E)
  125   Leasehold failed

Examples:
  leasehold wait deploy --free && echo 'no deployment running'
  leasehold wait nightly-backup --token-above 17 -w 1h    until it has run again";

#[derive(Args, Debug)]
#[command(after_help = CHECK_HELP)]
pub(crate) struct CheckArgs {
    /// The lock
    pub(crate) name: OsString,

    /// The fencing token, which `run` passes in LEASEHOLD_TOKEN
    #[arg(long, value_name = "N")]
    pub(crate) token: u64,

    /// Print the result and the state of the lock as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

const CHECK_HELP: &str = "\
The token can become stale right after the check. A resource that compares tokens itself is safer.

Exit codes:
  0     no newer token was granted
  1     the token is stale, was broken (`leasehold break`), or cannot be verified
  64    invalid arguments
  125   Leasehold failed

Example:
  leasehold check nightly-backup --token \"$LEASEHOLD_TOKEN\" && mv report.tmp report";

#[derive(Args, Debug)]
#[command(
    after_help = "Exit codes:\n  0   locks work here, perhaps with warnings\n  1   they do not\n\nExample:\n  leasehold --store redis://db:6379 doctor"
)]
pub(crate) struct DoctorArgs {
    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

fn duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    if text.contains('M') {
        return Err("M means months; write 10m for ten minutes".into());
    }
    // A bare number means seconds, as for flock and timeout.
    match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).or_else(|_| span(text)),
        Err(_) => span(text),
    }
}

fn span(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text)
        .map_err(|error| format!("{error}; expected a duration such as 30s, 250ms or 1m30s"))
}

/// A duration, or "forever" ([`Duration::MAX`]), which overrides a configured limit.
fn wait_limit(text: &str) -> Result<Duration, String> {
    if text == "forever" { Ok(Duration::MAX) } else { duration(text) }
}

fn reason(text: &str) -> Result<String, String> {
    if text.trim().is_empty() { Err("give a reason; the holder will see it".into()) } else { Ok(text.into()) }
}

fn owner(text: &str) -> Result<Owner, String> {
    Owner::existing(text).map_err(|bad| bad.to_string())
}

fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    if key.is_empty() {
        return Err("the key is empty".into());
    }
    Ok((key.into(), value.into()))
}

fn on_lost(text: &str) -> Result<OnLost, String> {
    match text {
        "term" => Ok(OnLost::Signal(OnLost::TERM)),
        "kill" => Ok(OnLost::Kill),
        "ignore" => Ok(OnLost::Ignore),
        signal => match crate::child::signal_number(signal) {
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
            1..=OnAsk::MAX_BYTES => Ok(OnAsk::Exec(text.into())),
            _ => Err(format!("more than {} bytes: put it into a script", OnAsk::MAX_BYTES)),
        };
    }
    match (text, crate::child::signal_number(text)) {
        ("tell", _) => Ok(OnAsk::Tell),
        (_, Some(number)) => Ok(OnAsk::Signal(number)),
        (_, None) => Err("expected tell, a signal such as TERM or USR1, or exec:COMMAND".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_definitions_are_consistent() {
        use clap::CommandFactory as _;
        Cli::command().debug_assert();
    }

    /// The source of the integration tests, split after each function and table.
    fn test_chunks() -> Vec<String> {
        let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/command");
        let files = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        let files = files.filter(|path| path.extension().is_some_and(|extension| extension == "rs"));
        let texts: Vec<String> = files.map(|path| std::fs::read_to_string(path).unwrap()).collect();
        texts
            .iter()
            .flat_map(|text| text.split("\n}\n").flat_map(|chunk| chunk.split("\n];\n")))
            // That test names the flags without exercising them.
            .filter(|chunk| !chunk.contains("fn help_completions_and_manual"))
            .map(str::to_owned)
            .collect()
    }

    /// The flags that no test passes to `command`.
    fn untested(command: &clap::Command, calls: &[&str], chunks: &[String]) -> Vec<String> {
        let of_command: Vec<&String> =
            chunks.iter().filter(|chunk| calls.iter().any(|call| chunk.contains(call))).collect();
        let is_given = |flag: &str| {
            of_command.iter().any(|chunk| {
                // As a separate argument, as `--flag=value`, or inside a shell command.
                ["\"", "=", " "].iter().any(|after| chunk.contains(&format!("{flag}{after}")))
            })
        };
        let options = command.get_arguments().filter(|argument| !argument.is_global_set());
        options
            .filter_map(|option| {
                option
                    .get_long()
                    .map(|long| format!("--{long}"))
                    .or_else(|| option.get_short().map(|short| format!("-{short}")))
            })
            .filter(|flag| !["--help", "--version"].contains(&flag.as_str()) && !is_given(flag))
            .collect()
    }

    #[test]
    fn every_flag_is_used_by_a_test() {
        use clap::CommandFactory as _;
        let chunks = test_chunks();
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            let word = format!("\"{name}\"");
            let calls = match name {
                "run" => vec![&*word, "place.start(", "$L run", "\\\"$0\\\" run"],
                "hold" => vec![&*word, "hold(&place"],
                _ => vec![&*word],
            };
            assert_eq!(untested(command, &calls, &chunks), [""; 0], "options of {name} without a test");
            for subcommand in command.get_subcommands() {
                let word = format!("\"{}\"", subcommand.get_name());
                assert_eq!(
                    untested(subcommand, &[&word], &chunks),
                    [""; 0],
                    "options of {name} {}",
                    subcommand.get_name()
                );
            }
        }
        for global in ["--store", "--config", "--local-store"] {
            assert!(chunks.iter().any(|chunk| chunk.contains(&format!("\"{global}\""))), "{global}");
        }
    }

    #[test]
    fn durations_accept_seconds_and_reject_months() {
        assert_eq!(duration("10m"), Ok(Duration::from_secs(600)));
        assert_eq!([duration("5"), duration(" 0.25")], [5000, 250].map(|ms| Ok(Duration::from_millis(ms))));
        for bad in ["1M30s", "-1", "nan", "inf", ""] {
            assert!(duration(bad).is_err(), "{bad}");
        }
        let error = duration("10M").unwrap_err();
        assert!(error.contains("10m for ten minutes"), "{error}");
    }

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
        for bad in ["", "exec:", "ignore", "0", &format!("exec:{}", "x".repeat(OnAsk::MAX_BYTES + 1))] {
            assert!(on_ask(bad).is_err(), "{bad}");
        }
        assert!(reason(" \n").is_err() && reason("why").is_ok());
    }
}
