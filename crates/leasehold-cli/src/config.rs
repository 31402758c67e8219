//! Settings from configuration files and the environment. They become the defaults of the command-line
//! parser, so one parser validates all values.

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

pub(crate) use self::file::{Sources, warn_if_password_exposed};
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
    kind: ValueKind,
    /// How it is written in a file.
    example: &'static str,
    /// What holds where nobody sets it; empty: nothing.
    built_in: &'static str,
}

impl Setting {
    /// Whether it applies to every subcommand.
    fn is_global(&self) -> bool {
        !self.key.starts_with("run.")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueKind {
    Text,
    Number,
    /// Any number of key-value pairs.
    Pairs,
}

/// The only setting that may contain a password.
const STORE: &Setting = &SETTINGS[0];

const BUSY_CODE: &str = "run.conflict-exit-code";

pub(crate) const SETTINGS: &[Setting] = &[
    Setting {
        key: "store",
        variable: "LEASEHOLD_STORE",
        flag: "--store",
        id: "store",
        kind: ValueKind::Text,
        example: "store = \"redis://db:6379\"",
        built_in: "sqlite:",
    },
    Setting {
        key: "run.ttl",
        variable: "LEASEHOLD_TTL",
        flag: "--ttl",
        id: "ttl",
        kind: ValueKind::Text,
        example: "ttl = \"30s\"",
        built_in: "30s",
    },
    Setting {
        key: "run.wait",
        variable: "LEASEHOLD_WAIT",
        flag: "--wait",
        id: "wait",
        kind: ValueKind::Text,
        example: "wait = \"10s\"",
        built_in: "forever",
    },
    Setting {
        key: "run.kill-after",
        variable: "LEASEHOLD_KILL_AFTER",
        flag: "--kill-after",
        id: "kill_after",
        kind: ValueKind::Text,
        example: "kill-after = \"5s\"",
        built_in: "5s, or a sixth of the TTL if that is shorter",
    },
    Setting {
        key: "run.hold-at-least",
        variable: "LEASEHOLD_HOLD_AT_LEAST",
        flag: "--hold-at-least",
        id: "hold_at_least",
        kind: ValueKind::Text,
        example: "hold-at-least = \"1s\"",
        built_in: "0s",
    },
    Setting {
        key: "run.on-lost",
        variable: "LEASEHOLD_ON_LOST",
        flag: "--on-lost",
        id: "on_lost",
        kind: ValueKind::Text,
        example: "on-lost = \"term\"",
        built_in: "term",
    },
    Setting {
        key: "run.label",
        variable: "LEASEHOLD_LABEL",
        flag: "--label",
        id: "label",
        kind: ValueKind::Text,
        example: "label = \"nightly jobs\"",
        built_in: "",
    },
    Setting {
        key: "run.meta",
        variable: "LEASEHOLD_META",
        flag: "--meta",
        id: "metadata",
        kind: ValueKind::Pairs,
        example: "meta = { team = \"billing\" }",
        built_in: "",
    },
    Setting {
        key: "run.metrics-listen",
        variable: "LEASEHOLD_METRICS_LISTEN",
        flag: "--metrics-listen",
        id: "metrics_listen",
        kind: ValueKind::Text,
        example: "metrics-listen = \"9464\"",
        built_in: "",
    },
    Setting {
        key: "run.metrics-file",
        variable: "LEASEHOLD_METRICS_FILE",
        flag: "--metrics-file",
        id: "metrics_file",
        kind: ValueKind::Text,
        example: "metrics-file = \"/var/lib/node_exporter/jobs.prom\"",
        built_in: "",
    },
    Setting {
        key: BUSY_CODE,
        variable: "LEASEHOLD_CONFLICT_EXIT_CODE",
        flag: "--conflict-exit-code",
        id: "conflict_exit_code",
        kind: ValueKind::Number,
        example: "conflict-exit-code = 124",
        built_in: "124",
    },
    Setting {
        key: "local-store",
        variable: "LEASEHOLD_LOCAL_STORE",
        flag: "--local-store",
        id: "local_store",
        kind: ValueKind::Text,
        example: "local-store = \"deny\"",
        built_in: "allow",
    },
];

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    CommandLine,
    Variable(&'static str),
    /// A path and a line number.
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

/// The value given for a setting.
#[derive(Clone, Debug)]
struct Configured {
    setting: &'static Setting,
    /// In command-line syntax. Only repeatable flags have more than one.
    values: Vec<String>,
    origin: Origin,
}

/// The configured values that no flag overrides, at most one per setting.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    found: Vec<Configured>,
    /// The global settings given on the command line.
    flags: Vec<Configured>,
}

#[derive(Debug)]
pub(crate) enum ParseError {
    /// The command line is invalid, or requests help.
    Arguments(clap::Error),
    /// An environment variable or a file is invalid.
    Configuration(String),
}

impl From<clap::Error> for ParseError {
    fn from(error: clap::Error) -> Self {
        Self::Arguments(error)
    }
}

/// Parses the command line, with defaults from the environment and configuration files.
pub(crate) fn parse(argv: &[OsString]) -> Result<(Cli, Settings), ParseError> {
    let matches = Cli::command().try_get_matches_from(argv)?;
    if !needs_settings(&matches) {
        return Ok((Cli::from_arg_matches(&matches)?, Settings::default()));
    }
    let sources = Sources::of(&matches).map_err(ParseError::Configuration)?;
    let settings = Settings::read(&matches, &sources).map_err(ParseError::Configuration)?;
    let matches = if settings.found.is_empty() {
        matches
    } else {
        settings.as_defaults(Cli::command()).try_get_matches_from(argv)?
    };
    Ok((Cli::from_arg_matches(&matches)?, settings))
}

/// Recreates the error from escaped arguments, because it quotes them and they may be untrusted.
pub(crate) fn printable(argv: &[OsString], error: clap::Error) -> clap::Error {
    let plain = argv.iter().map(|argument| leasehold::Escaped(argument.as_encoded_bytes()).to_string());
    if !error.use_stderr() || plain.clone().eq(argv.iter().map(|argument| argument.to_string_lossy())) {
        return error;
    }
    match Cli::command().try_get_matches_from(plain) {
        Err(error) => error,
        Ok(_) => {
            Cli::command().error(error.kind(), "an argument is invalid and contains unprintable characters")
        }
    }
}

/// Subcommands that need no settings must work even if the configuration is invalid.
fn needs_settings(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some(("completions" | "man", _)) => false,
        Some(("config", subcommand)) => subcommand.subcommand_name() != Some("path"),
        _ => true,
    }
}

fn is_on_command_line(matches: &ArgMatches, id: &str) -> bool {
    let here = matches.try_contains_id(id).unwrap_or(false)
        && matches.value_source(id) == Some(ValueSource::CommandLine);
    here || matches.subcommand().is_some_and(|(_, subcommand)| is_on_command_line(subcommand, id))
}

impl Settings {
    /// Reads and validates the environment and the files.
    fn read(matches: &ArgMatches, sources: &Sources) -> Result<Self, String> {
        // Validate overridden values too, so that a mistake shows up before the day it matters.
        let files = sources
            .files
            .iter()
            .map(|path| file::read(path, sources.named))
            .collect::<Result<Vec<_>, _>>()?;
        let (mut found, mut flags) = (Vec::new(), Vec::new());
        for setting in SETTINGS {
            if is_on_command_line(matches, setting.id) {
                if setting.is_global() {
                    let values = matches
                        .get_raw(setting.id)
                        .into_iter()
                        .flatten()
                        .map(|value| value.to_string_lossy().into_owned());
                    flags.push(Configured { setting, values: values.collect(), origin: Origin::CommandLine });
                }
                continue;
            }
            let of_file = || files.iter().flatten().find(|found| found.setting.key == setting.key).cloned();
            found.extend(from_environment(setting)?.or_else(of_file));
        }
        Ok(Self { found, flags })
    }

    fn get(&self, setting: &Setting) -> Option<&Configured> {
        self.found.iter().find(|found| found.setting.key == setting.key)
    }

    /// Installs the settings as defaults. Those under `[run]` apply to the subcommands that acquire locks.
    fn as_defaults(&self, mut command: Command) -> Command {
        let has =
            |command: &Command, id: &str| command.get_arguments().any(|argument| argument.get_id() == id);
        // `renew` also has a --ttl, but acquires nothing.
        let acquiring: Vec<String> = command
            .get_subcommands()
            .filter(|subcommand| has(subcommand, "ttl") && has(subcommand, "names"))
            .map(|subcommand| subcommand.get_name().to_owned())
            .collect();
        for Configured { setting, values, .. } in &self.found {
            if setting.is_global() {
                command = command.mut_arg(setting.id, |argument| argument.default_values(values.clone()));
                continue;
            }
            for name in &acquiring {
                command = command.mut_subcommand(name, |subcommand| {
                    if !has(&subcommand, setting.id) {
                        return subcommand;
                    }
                    subcommand.mut_arg(setting.id, |argument| argument.default_values(values.clone()))
                });
            }
        }
        command
    }

    /// Appends to a usage error the origin of each configured flag that it mentions.
    pub(crate) fn explain(&self, problem: &str) -> String {
        let named = self.found.iter().filter(|found| problem.contains(found.setting.flag));
        named.fold(problem.to_owned(), |text, found| {
            format!("{text}; {} is set by {}", found.setting.flag, found.origin)
        })
    }
}

fn from_environment(setting: &'static Setting) -> Result<Option<Configured>, String> {
    let Some(value) = std::env::var_os(setting.variable) else { return Ok(None) };
    let name = setting.variable;
    let value = value.into_string().map_err(|_| format!("{name} is not valid UTF-8"))?;
    // If an empty store fell back to the embedded file, two hosts could hold the same lock.
    if value.is_empty() {
        return Err(format!("{name} is empty: set it or unset it"));
    }
    let values = match setting.kind {
        ValueKind::Pairs => value.lines().map(str::to_owned).collect(),
        ValueKind::Text | ValueKind::Number => vec![value],
    };
    validate(setting, &values).map_err(|why| format!("{name}: {why}"))?;
    Ok(Some(Configured { setting, values, origin: Origin::Variable(name) }))
}

/// Validates values with the command-line parser.
fn validate(setting: &Setting, values: &[String]) -> Result<(), String> {
    if setting.key == STORE.key {
        // A relative path would depend on each process's working directory.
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
        // As a flag, 0 is allowed because it affects only one run.
        if setting.key == BUSY_CODE && value.parse() == Ok(0_u8) {
            let why = "every skipped run would look like a success; if that is \
                       intended, pass -E 0";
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
    fn user_file_overrides_system_file_per_setting() {
        let directory = tempfile::tempdir().unwrap();
        let (user, system) = (directory.path().join("user"), directory.path().join("system"));
        std::fs::write(&user, "[run]\nttl = \"10s\"\n").unwrap();
        std::fs::write(&system, "store = \"memory:\"\n[run]\nttl = \"20s\"\nlabel = \"all\"\n").unwrap();
        let read =
            settings(&["leasehold", "run", "x", "--", "true"], vec![user.clone(), system.clone()]).unwrap();
        let value_of = |at: usize| {
            (
                read.get(&SETTINGS[at]).unwrap().values[0].clone(),
                read.get(&SETTINGS[at]).unwrap().origin.clone(),
            )
        };
        assert_eq!(value_of(1), ("10s".into(), Origin::File(user.clone(), 2)));
        assert_eq!(value_of(6), ("all".into(), Origin::File(system.clone(), 4)));
        // A flag overrides the files, before or after the subcommand.
        for line in [["leasehold", "--store", "sqlite:", "ls"], ["leasehold", "ls", "--store", "sqlite:"]] {
            assert!(settings(&line, vec![system.clone()]).unwrap().get(STORE).is_none());
        }
        // The system file is validated even where it is overridden.
        std::fs::write(&system, "[run]\nttl = 20\n").unwrap();
        assert!(settings(&["leasehold", "ls"], vec![user, system]).is_err());
    }

    #[test]
    fn settings_match_flags_and_avoid_exported_variables() {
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
    fn shown_defaults_match_flag_defaults() {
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
