//! Defaults from configuration files and the environment. They are given to the parser of the command line as its
//! defaults, so that one parser checks them all.

mod file;
mod show;

use std::error::Error as _;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command, CommandFactory as _, FromArgMatches as _};
use leasehold::Connector;

use crate::args::Cli;
use crate::view::escaped;

pub(crate) use self::file::{Sources, warn_of_readable};
pub(crate) use self::show::{path, show};

/// One thing that can be set.
#[derive(Debug)]
pub(crate) struct Setting {
    /// Its place in a file.
    pub(crate) key: &'static str,
    /// The variable of the environment.
    pub(crate) variable: &'static str,
    /// The option of the command line.
    flag: &'static str,
    /// What the parser of the command line calls it.
    id: &'static str,
    kind: Kind,
    /// How it is written in a file.
    example: &'static str,
    /// What holds where nobody sets it; empty: nothing.
    built_in: &'static str,
}

impl Setting {
    /// Whether every command takes it.
    fn is_global(&self) -> bool {
        !self.key.starts_with("run.")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Text,
    Number,
    /// Several, each a key and a value.
    Pairs,
}

/// Where the locks are: the one setting that may hold a password.
const STORE: &Setting = &SETTINGS[0];

const BUSY_CODE: &str = "run.conflict-exit-code";

pub(crate) const SETTINGS: &[Setting] = &[
    Setting {
        key: "store",
        variable: "LEASEHOLD_STORE",
        flag: "--store",
        id: "store",
        kind: Kind::Text,
        example: "store = \"redis://db:6379\"",
        built_in: "sqlite:",
    },
    Setting {
        key: "run.ttl",
        variable: "LEASEHOLD_TTL",
        flag: "--ttl",
        id: "ttl",
        kind: Kind::Text,
        example: "ttl = \"30s\"",
        built_in: "30s",
    },
    Setting {
        key: "run.wait",
        variable: "LEASEHOLD_WAIT",
        flag: "--wait",
        id: "wait",
        kind: Kind::Text,
        example: "wait = \"10s\"",
        built_in: "forever",
    },
    Setting {
        key: "run.kill-after",
        variable: "LEASEHOLD_KILL_AFTER",
        flag: "--kill-after",
        id: "kill_after",
        kind: Kind::Text,
        example: "kill-after = \"5s\"",
        built_in: "5s, or a sixth of the TTL if that is shorter",
    },
    Setting {
        key: "run.hold-at-least",
        variable: "LEASEHOLD_HOLD_AT_LEAST",
        flag: "--hold-at-least",
        id: "hold_at_least",
        kind: Kind::Text,
        example: "hold-at-least = \"1s\"",
        built_in: "0s",
    },
    Setting {
        key: "run.on-lost",
        variable: "LEASEHOLD_ON_LOST",
        flag: "--on-lost",
        id: "on_lost",
        kind: Kind::Text,
        example: "on-lost = \"term\"",
        built_in: "term",
    },
    Setting {
        key: "run.label",
        variable: "LEASEHOLD_LABEL",
        flag: "--label",
        id: "label",
        kind: Kind::Text,
        example: "label = \"nightly jobs\"",
        built_in: "",
    },
    Setting {
        key: "run.meta",
        variable: "LEASEHOLD_META",
        flag: "--meta",
        id: "metadata",
        kind: Kind::Pairs,
        example: "meta = { team = \"billing\" }",
        built_in: "",
    },
    Setting {
        key: "run.metrics-listen",
        variable: "LEASEHOLD_METRICS_LISTEN",
        flag: "--metrics-listen",
        id: "metrics_listen",
        kind: Kind::Text,
        example: "metrics-listen = \"9464\"",
        built_in: "",
    },
    Setting {
        key: "run.metrics-file",
        variable: "LEASEHOLD_METRICS_FILE",
        flag: "--metrics-file",
        id: "metrics_file",
        kind: Kind::Text,
        example: "metrics-file = \"/var/lib/node_exporter/jobs.prom\"",
        built_in: "",
    },
    Setting {
        key: BUSY_CODE,
        variable: "LEASEHOLD_CONFLICT_EXIT_CODE",
        flag: "--conflict-exit-code",
        id: "conflict_exit_code",
        kind: Kind::Number,
        example: "conflict-exit-code = 124",
        built_in: "124",
    },
    Setting {
        key: "local-store",
        variable: "LEASEHOLD_LOCAL_STORE",
        flag: "--local-store",
        id: "local_store",
        kind: Kind::Text,
        example: "local-store = \"deny\"",
        built_in: "allow",
    },
];

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    CommandLine,
    Variable(&'static str),
    /// A file, and the line that the setting stands in.
    File(PathBuf, usize),
    BuiltIn,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CommandLine => f.write_str("command line"),
            Self::Variable(name) => f.write_str(name),
            Self::File(path, line) => write!(f, "{}:{line}", escaped(&path.to_string_lossy())),
            Self::BuiltIn => f.write_str("default"),
        }
    }
}

/// A setting that somebody has set.
#[derive(Clone, Debug)]
struct Found {
    setting: &'static Setting,
    /// As on the command line: one, but for what may be repeated.
    values: Vec<String>,
    origin: Origin,
}

/// What is set outside of the command line, and not set there; at most one for each setting.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    found: Vec<Found>,
    /// The global ones that the command line sets.
    typed: Vec<Found>,
}

/// Why there is nothing to do.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The command line is wrong, or asks for help only.
    Arguments(clap::Error),
    /// The environment or a file is wrong.
    Configuration(String),
}

impl From<clap::Error> for Refusal {
    fn from(error: clap::Error) -> Self {
        Self::Arguments(error)
    }
}

/// Reads the command line, with the defaults of environment and files where the command has use for them.
pub(crate) fn parse(typed: &[OsString]) -> Result<(Cli, Settings), Refusal> {
    let matches = Cli::command().try_get_matches_from(typed)?;
    if !needs_settings(&matches) {
        return Ok((Cli::from_arg_matches(&matches)?, Settings::default()));
    }
    let sources = Sources::of(&matches).map_err(Refusal::Configuration)?;
    let settings = Settings::read(&matches, &sources).map_err(Refusal::Configuration)?;
    let matches = if settings.found.is_empty() {
        matches
    } else {
        settings.as_defaults(Cli::command()).try_get_matches_from(typed)?
    };
    Ok((Cli::from_arg_matches(&matches)?, settings))
}

/// The error again, of the same arguments as they can be printed: it repeats them, and they may be names of strangers.
pub(crate) fn printable(typed: &[OsString], error: clap::Error) -> clap::Error {
    let plain = typed.iter().map(|argument| leasehold::Escaped(argument.as_encoded_bytes()).to_string());
    if !error.use_stderr() || plain.clone().eq(typed.iter().map(|argument| argument.to_string_lossy())) {
        return error;
    }
    match Cli::command().try_get_matches_from(plain) {
        Err(error) => error,
        Ok(_) => {
            Cli::command().error(error.kind(), "an argument is invalid and contains unprintable characters")
        }
    }
}

/// What looks for files only, or at the flags only, works also if the files are wrong.
fn needs_settings(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some(("completions" | "man", _)) => false,
        Some(("config", below)) => below.subcommand_name() != Some("path"),
        _ => true,
    }
}

/// Whether the user has typed it.
fn is_typed(matches: &ArgMatches, id: &str) -> bool {
    let here = matches.try_contains_id(id).unwrap_or(false)
        && matches.value_source(id) == Some(ValueSource::CommandLine);
    here || matches.subcommand().is_some_and(|(_, below)| is_typed(below, id))
}

impl Settings {
    /// Reads and checks environment and files.
    fn read(matches: &ArgMatches, sources: &Sources) -> Result<Self, String> {
        // Every file is read whole, so that what is wrong in it shows at once and not on the day it counts.
        let files = sources
            .files
            .iter()
            .map(|path| file::read(path, sources.named))
            .collect::<Result<Vec<_>, _>>()?;
        let (mut found, mut typed) = (Vec::new(), Vec::new());
        for setting in SETTINGS {
            if is_typed(matches, setting.id) {
                if setting.is_global() {
                    let values = matches
                        .get_raw(setting.id)
                        .into_iter()
                        .flatten()
                        .map(|value| value.to_string_lossy().into_owned());
                    typed.push(Found { setting, values: values.collect(), origin: Origin::CommandLine });
                }
                continue;
            }
            let of_file = || files.iter().flatten().find(|found| found.setting.key == setting.key).cloned();
            found.extend(from_environment(setting)?.or_else(of_file));
        }
        Ok(Self { found, typed })
    }

    fn get(&self, setting: &Setting) -> Option<&Found> {
        self.found.iter().find(|found| found.setting.key == setting.key)
    }

    /// The command with these defaults: the store for all of it, the rest for what takes locks.
    fn as_defaults(&self, mut command: Command) -> Command {
        let has =
            |command: &Command, id: &str| command.get_arguments().any(|argument| argument.get_id() == id);
        // What renews has a TTL too, and takes nothing.
        let takers: Vec<String> = command
            .get_subcommands()
            .filter(|below| has(below, "ttl") && has(below, "names"))
            .map(|below| below.get_name().to_owned())
            .collect();
        for Found { setting, values, .. } in &self.found {
            if setting.is_global() {
                command = command.mut_arg(setting.id, |argument| argument.default_values(values.clone()));
                continue;
            }
            for name in &takers {
                command = command.mut_subcommand(name, |below| {
                    if !has(&below, setting.id) {
                        return below;
                    }
                    below.mut_arg(setting.id, |argument| argument.default_values(values.clone()))
                });
            }
        }
        command
    }

    /// What is wrong with the flags, and where those come from that the user has not typed.
    pub(crate) fn explain(&self, wrong: &str) -> String {
        let named = self.found.iter().filter(|found| wrong.contains(found.setting.flag));
        named.fold(wrong.to_owned(), |text, found| {
            format!("{text}; {} is set by {}", found.setting.flag, found.origin)
        })
    }
}

fn from_environment(setting: &'static Setting) -> Result<Option<Found>, String> {
    let Some(value) = std::env::var_os(setting.variable) else { return Ok(None) };
    let name = setting.variable;
    let value = value.into_string().map_err(|_| format!("{name} is not valid UTF-8"))?;
    // A store that is set and names nothing: falling back to the embedded file would let two machines in together.
    if value.is_empty() {
        return Err(format!("{name} is empty: set it or unset it"));
    }
    let values = match setting.kind {
        Kind::Pairs => value.lines().map(str::to_owned).collect(),
        Kind::Text | Kind::Number => vec![value],
    };
    check(setting, &values).map_err(|why| format!("{name}: {why}"))?;
    Ok(Some(Found { setting, values, origin: Origin::Variable(name) }))
}

/// Has the parser of the command line look at these values.
fn check(setting: &Setting, values: &[String]) -> Result<(), String> {
    if setting.key == STORE.key {
        // Whoever reads it was started in another folder than whoever wrote it.
        let places = values.iter().map(|url| Connector::new(url.as_str()).absolute().location().map(drop));
        return places.collect::<leasehold::Result<()>>().map_err(|error| error.to_string());
    }
    for value in values {
        let flag = format!("{}={value}", setting.flag);
        let line = ["leasehold", "run", &flag, "name", "--", "true"];
        if let Err(error) = Cli::command().try_get_matches_from(line) {
            let why = error.source().map_or_else(|| error.kind().to_string(), ToString::to_string);
            return Err(format!("\"{}\" is invalid: {}", escaped(value), escaped(&why)));
        }
        // Typed, it is meant for that one run.
        if setting.key == BUSY_CODE && value.parse() == Ok(0_u8) {
            let why = "every skipped run would look like a success; where that is \
                       meant, give -E 0";
            return Err(format!("\"{}\" is invalid: {why}", escaped(value)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(line: &[&str], files: Vec<PathBuf>) -> Result<Settings, String> {
        let matches = Cli::command().try_get_matches_from(line).unwrap();
        Settings::read(&matches, &Sources { files, named: true })
    }

    #[test]
    fn the_users_file_goes_before_the_systems_each_setting_by_itself() {
        let folder = tempfile::tempdir().unwrap();
        let (user, system) = (folder.path().join("user"), folder.path().join("system"));
        std::fs::write(&user, "[run]\nttl = \"10s\"\n").unwrap();
        std::fs::write(&system, "store = \"memory:\"\n[run]\nttl = \"20s\"\nlabel = \"all\"\n").unwrap();
        let read =
            settings(&["leasehold", "run", "x", "--", "true"], vec![user.clone(), system.clone()]).unwrap();
        let told = |at: usize| {
            (
                read.get(&SETTINGS[at]).unwrap().values[0].clone(),
                read.get(&SETTINGS[at]).unwrap().origin.clone(),
            )
        };
        assert_eq!(told(1), ("10s".into(), Origin::File(user.clone(), 2)));
        assert_eq!(told(6), ("all".into(), Origin::File(system.clone(), 4)));
        // What is typed, before or after the command, is nobody else's any more.
        for line in [["leasehold", "--store", "sqlite:", "ls"], ["leasehold", "ls", "--store", "sqlite:"]] {
            assert!(settings(&line, vec![system.clone()]).unwrap().get(STORE).is_none());
        }
        // The system's file is checked, also where the user's says enough.
        std::fs::write(&system, "[run]\nttl = 20\n").unwrap();
        assert!(settings(&["leasehold", "ls"], vec![user, system]).is_err());
    }

    #[test]
    fn every_setting_is_an_option_of_run_and_none_is_a_variable_of_its_command() {
        let command = Cli::command();
        let run = command.find_subcommand("run").unwrap();
        for setting in SETTINGS {
            let place = if setting.is_global() { &command } else { run };
            let argument = place.get_arguments().find(|argument| argument.get_id() == setting.id).unwrap();
            assert_eq!(setting.flag, format!("--{}", argument.get_long().unwrap()));
            let key = setting.key.rsplit('.').next().unwrap();
            assert_eq!((key, setting.example.split(' ').next()), (&setting.flag[2..], Some(key)));
            let variable = format!("LEASEHOLD_{}", key.to_uppercase().replace('-', "_"));
            assert_eq!(setting.variable, variable);
            for taken in ["NAME", "NAMES", "TOKEN", "TOKENS", "OWNER", "OWNERS", "TTL_MS", "LOST_FD"] {
                assert_ne!(setting.variable, format!("LEASEHOLD_{taken}"));
            }
        }
    }

    #[test]
    fn the_defaults_that_are_shown_are_those_of_the_options() {
        let line = ["leasehold", "run", "x", "--", "true"];
        let matches = Cli::command().try_get_matches_from(line).unwrap();
        let run = matches.subcommand().unwrap().1;
        for setting in
            SETTINGS.iter().filter(|setting| run.value_source(setting.id) == Some(ValueSource::DefaultValue))
        {
            let raw = run.get_raw(setting.id).unwrap().map(|value| value.to_str().unwrap());
            assert_eq!(raw.collect::<Vec<_>>(), [setting.built_in], "{}", setting.key);
        }
    }
}
