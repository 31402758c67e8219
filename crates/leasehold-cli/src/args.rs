//! The flags, as text. What they mean together is checked in `plan`.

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
/// A lock is taken in a store: Redis or Valkey, etcd, Consul, or, with no server at all, a file on this machine.
/// It is a lease that is renewed while it is held, and each holder gets a number (the fencing token) that is larger
/// than that of every holder before it.
#[derive(Debug, Parser)]
#[command(name = "leasehold", version, after_help = HELP, max_term_width = 100)]
pub(crate) struct Cli {
    /// Where the locks are: redis://host:6379, etcd://host:2379, consul://host:8500, sqlite:/path/to/file and others
    ///
    /// Without it the environment variable LEASEHOLD_STORE, without that a configuration file, and without that the
    /// embedded file of this user. A password is better kept in one of these than on a command line, which everybody on
    /// the machine can read. `sqlite:~/file` is in the home folder; a path that is not absolute begins at the current
    /// folder, on a command line, and is refused anywhere else.
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) store: Option<String>,

    /// Take defaults from this file only; without it from the one that LEASEHOLD_CONFIG names, and without that from
    /// those that `leasehold config path` shows
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,

    /// With deny, refuse a store that other hosts cannot see, such as the default file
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
  64    wrong arguments
  122   the command was stopped at its --max-time
  123   the lock was lost
  124   the lock was not acquired in time
  125   Leasehold failed

Environment:
  LEASEHOLD_STORE     the store, like --store
  LEASEHOLD_CONFIG    the configuration file, like --config
  `leasehold config --help` lists the others

Examples:
  leasehold run nightly-backup -- ./backup.sh       one at a time on this machine; wait for the turn
  leasehold run -n nightly-backup -- ./backup.sh    give up at once if it runs already (exit code 124)
  leasehold --store redis://db:6379 run deploy -- make deploy
  leasehold ls                                      who holds what
  leasehold doctor                                  is the store fit for locks?";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Runs a command while holding a lock
    Run(Box<RunArgs>),
    /// Holds a lock until it is signalled or another process exits
    Hold(HoldArgs),
    /// Takes a lock, leaves it held, and prints a handle to renew and release it with
    Acquire(AcquireArgs),
    /// Extends locks that were taken by `acquire`
    Renew(RenewArgs),
    /// Releases locks that were taken by `acquire`
    Release(ReleaseArgs),
    /// Asks the holder of a lock to release it
    Ask(AskArgs),
    /// Takes a lock from a holder that is stuck
    Break(BreakArgs),
    /// Lists the locks that are held
    Ls(LsArgs),
    /// Shows one lock: who holds it, since when, with which token, and who waits; or who waits for whom
    Show(ShowArgs),
    /// Waits until a lock is free, is held by somebody, or has a newer token; takes nothing
    Wait(WaitArgs),
    /// Prints a line for each thing that happens to a lock: acquired, passed on, ended, more or fewer waiters
    Watch(WatchArgs),
    /// Shows who holds what, live and full-screen
    Top(TopArgs),
    /// Says whether a fencing token is still the newest of its lock: fencing for shell scripts
    Check(CheckArgs),
    /// Checks whether the store is fit for locks, and explains each finding
    Doctor(DoctorArgs),
    /// Lists or clears the records of `run --once-per`
    #[command(
        subcommand,
        after_help = "Examples:\n  leasehold once ls\n  leasehold once clear nightly-backup"
    )]
    Once(OnceCommand),
    /// Shows the defaults that files and environment set
    Config(ConfigArgs),
    /// Prints the completions for a shell
    #[command(after_help = "Example:\n  leasehold completions bash > /etc/bash_completion.d/leasehold")]
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Prints the manual page, or writes one page for each command into a folder
    #[command(after_help = "Examples:\n  leasehold man | man -l -\n  leasehold man /usr/share/man/man1")]
    Man {
        /// The folder; without it the main page goes to standard output
        folder: Option<PathBuf>,
    },
}

/// Which locks are wanted, and how long to wait for them.
#[derive(Args, Debug)]
pub(crate) struct WantedArgs {
    /// The lock: 1 to 512 bytes, compared byte for byte; or several, which are taken together, all or none
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<OsString>,

    /// Give up at once if somebody else holds the lock
    #[arg(short, long, conflicts_with = "wait")]
    pub(crate) nonblock: bool,

    /// Give up after this long, or never with "forever". Also waits for a store that is down.
    /// By default the lock is waited for forever, and the store not at all
    #[arg(short, long, value_name = "DURATION", value_parser = patience)]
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

    /// How long the lock lasts if nobody renews it: the longest that others wait after a crash. It is renewed every
    /// tenth of this time
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(crate) ttl: Duration,

    /// Why the lock is taken, shown to others
    #[arg(long, value_name = "TEXT")]
    pub(crate) label: Option<String>,

    /// The unit of work that takes the lock, for deadlock detection: give the same text to every lock that it takes,
    /// and to no other unit of work
    #[arg(long, value_name = "TEXT", value_parser = owner)]
    pub(crate) owner: Option<Owner>,

    /// Something else to show to others (may be repeated)
    #[arg(long = "meta", value_name = "KEY=VALUE", value_parser = key_value)]
    pub(crate) metadata: Vec<(String, String)>,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  leasehold ls\n  leasehold ls 'tenant:*:report'\n  leasehold ls --json | jq .name"
)]
pub(crate) struct LsArgs {
    /// Only names that begin with this, or match it if it has a * or ?
    #[arg(default_value = "")]
    pub(crate) pattern: OsString,

    /// Show tokens and the time left too, and shorten nothing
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

    /// Draw who waits for whom, and mark circles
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

    /// Until nobody holds it
    #[arg(long)]
    pub(crate) free: bool,

    /// Until it is held by this owner, process (HOST:PID), host or claim, as `show` prints them
    #[arg(long, value_name = "WHO")]
    pub(crate) held_by: Option<String>,

    /// Until a token larger than this was granted
    #[arg(long, value_name = "N")]
    pub(crate) token_above: Option<u64>,

    /// Give up after this long, or never with "forever". Also waits for a store that is down at the start
    #[arg(short, long, value_name = "DURATION", value_parser = patience)]
    pub(crate) wait: Option<Duration>,

    /// Exit code when the time was up first
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = crate::exit::BUSY)]
    pub(crate) conflict_exit_code: u8,

    /// Print the state of the lock as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

const WAIT_HELP: &str = "\
It polls about once a second and does not queue: by the time it exits, somebody may have taken the lock. To do
something while nobody else does, use `leasehold run`.

Exit codes:
  0     the condition is met
  64    wrong arguments
  124   the time was up first (see -E)
  125   Leasehold failed

Examples:
  leasehold wait deploy --free && echo 'nobody deploys'
  leasehold wait nightly-backup --token-above 17 -w 1h    until it has run again";

#[derive(Args, Debug)]
#[command(after_help = CHECK_HELP)]
pub(crate) struct CheckArgs {
    /// The lock
    pub(crate) name: OsString,

    /// The fencing token, as `run` gave it in LEASEHOLD_TOKEN
    #[arg(long, value_name = "N")]
    pub(crate) token: u64,

    /// Print the answer, and the state of the lock, as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

const CHECK_HELP: &str = "\
It looks once. What is written right after may still come too late: a resource that compares tokens itself is safer.

Exit codes:
  0     no newer token was granted
  1     a newer one was, or this one was broken (`leasehold break`), or this cannot be shown
  64    wrong arguments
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
    humantime::parse_duration(text).map_err(|error| format!("{error}; write 30s, 250ms or 1m30s"))
}

/// For ever is [`Duration::MAX`]: where a default is set, there must be a way back.
fn patience(text: &str) -> Result<Duration, String> {
    if text == "forever" { Ok(Duration::MAX) } else { duration(text) }
}

/// Text that says something.
fn filled(text: &str) -> Result<String, String> {
    if text.trim().is_empty() { Err("give a reason; the holder will see it".into()) } else { Ok(text.into()) }
}

fn owner(text: &str) -> Result<Owner, String> {
    Owner::existing(text).map_err(|bad| bad.to_string())
}

fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE")?;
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
            None => Err("write term, kill, ignore, or a signal such as INT, SIGUSR1 or 10".into()),
        },
    }
}

fn on_ask(text: &str) -> Result<OnAsk, String> {
    if let Some(text) = text.strip_prefix("exec:") {
        return match text.len() {
            0 => Err("exec: needs a command".into()),
            1..=OnAsk::MOST_BYTES => Ok(OnAsk::Exec(text.into())),
            _ => Err(format!("more than {} bytes: put it into a script", OnAsk::MOST_BYTES)),
        };
    }
    match (text, crate::child::signal_number(text)) {
        ("tell", _) => Ok(OnAsk::Tell),
        (_, Some(number)) => Ok(OnAsk::Signal(number)),
        (_, None) => Err("write tell, a signal such as TERM or USR1, or exec: and what to run".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_do_not_contradict_each_other() {
        use clap::CommandFactory as _;
        Cli::command().debug_assert();
    }

    /// The test functions and tables of the tests folder, each with what stands before it.
    fn pieces_of_tests() -> Vec<String> {
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/command");
        let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
        let files = files.filter(|path| path.extension().is_some_and(|extension| extension == "rs"));
        let texts: Vec<String> = files.map(|path| std::fs::read_to_string(path).unwrap()).collect();
        texts
            .iter()
            .flat_map(|text| text.split("\n}\n").flat_map(|piece| piece.split("\n];\n")))
            // It only looks for the words of options in the help.
            .filter(|piece| !piece.contains("fn help_completions_and_manual"))
            .map(str::to_owned)
            .collect()
    }

    /// The options that no test gives to its command.
    fn untested(command: &clap::Command, calls: &[&str], pieces: &[String]) -> Vec<String> {
        let of_command: Vec<&String> =
            pieces.iter().filter(|piece| calls.iter().any(|call| piece.contains(call))).collect();
        let is_given = |flag: &str| {
            of_command.iter().any(|piece| {
                // As a word of its own, `--flag=value`, or within a line for a shell.
                ["\"", "=", " "].iter().any(|after| piece.contains(&format!("{flag}{after}")))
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
    fn every_option_of_every_command_is_given_by_a_test() {
        use clap::CommandFactory as _;
        let pieces = pieces_of_tests();
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            let word = format!("\"{name}\"");
            let calls = match name {
                "run" => vec![&*word, "place.start(", "$L run", "\\\"$0\\\" run"],
                "hold" => vec![&*word, "hold(&place"],
                _ => vec![&*word],
            };
            assert_eq!(untested(command, &calls, &pieces), [""; 0], "options of {name} without a test");
            for below in command.get_subcommands() {
                let word = format!("\"{}\"", below.get_name());
                assert_eq!(
                    untested(below, &[&word], &pieces),
                    [""; 0],
                    "options of {name} {}",
                    below.get_name()
                );
            }
        }
        for global in ["--store", "--config", "--local-store"] {
            assert!(pieces.iter().any(|piece| piece.contains(&format!("\"{global}\""))), "{global}");
        }
    }

    #[test]
    fn months_are_no_minutes() {
        assert_eq!(duration("10m"), Ok(Duration::from_secs(600)));
        assert_eq!([duration("5"), duration(" 0.25")], [5000, 250].map(|ms| Ok(Duration::from_millis(ms))));
        for bad in ["1M30s", "-1", "nan", "inf", ""] {
            assert!(duration(bad).is_err(), "{bad}");
        }
        let refused = duration("10M").unwrap_err();
        assert!(refused.contains("10m for ten minutes"), "{refused}");
    }

    #[test]
    fn actions_on_loss_are_words_names_or_numbers() {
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
    fn actions_on_being_asked_are_words_signals_or_texts_to_run() {
        assert_eq!(on_ask("tell"), Ok(OnAsk::Tell));
        assert_eq!(on_ask("sigusr1"), Ok(OnAsk::Signal(10)));
        assert_eq!(on_ask("exec:echo $LEASEHOLD_NAME"), Ok(OnAsk::Exec("echo $LEASEHOLD_NAME".into())));
        for bad in ["", "exec:", "ignore", "0", &format!("exec:{}", "x".repeat(OnAsk::MOST_BYTES + 1))] {
            assert!(on_ask(bad).is_err(), "{bad}");
        }
        assert!(filled(" \n").is_err() && filled("why").is_ok());
    }
}
