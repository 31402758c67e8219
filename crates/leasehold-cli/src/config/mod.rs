//! Settings from configuration files and the environment. They become the defaults of the command-line
//! parser, so one parser validates all values.

pub(crate) mod exposure;
pub(crate) mod file;
pub(crate) mod password;
mod password_lookup;
pub(crate) mod settings;
pub(crate) mod sources;
mod validate;

use std::ffi::OsString;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command, FromArgMatches as _};

use self::settings::{Configured, Origin, SETTINGS, STORE, Setting, Settings, ValueKind};
use self::sources::Sources;
use self::validate::validate;
use crate::cli::Cli;
use crate::output::text::escaped;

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
    let matches = Cli::parser().try_get_matches_from(argv)?;
    if !needs_settings(&matches) {
        return Ok((Cli::from_arg_matches(&matches)?, Settings::default()));
    }
    let sources = Sources::of(&matches).map_err(ParseError::Configuration)?;
    let mut settings = read(&matches, &sources).map_err(ParseError::Configuration)?;
    let matches = if settings.found.is_empty() {
        matches
    } else {
        with_defaults(&settings, Cli::parser()).try_get_matches_from(argv)?
    };
    let mut cli = Cli::from_arg_matches(&matches)?;
    if let Some(Configured { origin: Origin::File(path, _), .. }) = settings.get(STORE) {
        settings.store_file = Some(path.clone());
    } else if let Some((url, path)) =
        cli.store.as_ref().and_then(|url| password_lookup::find(url, &settings.in_files))
    {
        cli.store = Some(url);
        settings.store_file = Some(path);
    }
    let is_ttl_configured = settings.found.iter().any(|found| found.setting.id() == "ttl");
    if let Some(lock) = cli.command.lock_args() {
        lock.has_ttl_flag = is_on_command_line(&matches, "ttl");
        // A job's deadlines are set before it connects, so the default is cut to the store's grace here.
        if !lock.has_ttl_flag
            && !is_ttl_configured
            && let Some(grace) =
                cli.store.as_ref().and_then(|url| leasehold::Connector::new(url).shortest_grace())
        {
            lock.ttl = lock.ttl.min(grace);
        }
    }
    Ok((cli, settings))
}

/// Recreates the error from escaped arguments, because it quotes them and they may be untrusted.
pub(crate) fn printable(argv: &[OsString], error: clap::Error) -> clap::Error {
    let plain =
        argv.iter().map(|argument| leasehold::store::Escaped(argument.as_encoded_bytes()).to_string());
    if !error.use_stderr() || plain.clone().eq(argv.iter().map(|argument| argument.to_string_lossy())) {
        return error;
    }
    match Cli::parser().try_get_matches_from(plain) {
        Err(error) => error,
        Ok(_) => {
            Cli::parser().error(error.kind(), "an argument is invalid and contains unprintable characters")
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

fn from_environment(setting: &'static Setting) -> Result<Option<Configured>, String> {
    let name = setting.variable();
    let Some(value) = std::env::var_os(&name) else { return Ok(None) };
    let value = value.into_string().map_err(|_| format!("{name} is not valid UTF-8"))?;
    // If an empty store fell back to the embedded file, two hosts could hold the same lock.
    if value.is_empty() {
        return Err(format!("{name} is empty: set it or unset it"));
    }
    let values = match setting.kind {
        ValueKind::Pairs => value.lines().map(str::to_owned).collect(),
        ValueKind::Text | ValueKind::Number | ValueKind::Boolean => vec![value],
    };
    validate(setting, &values).map_err(|why| format!("{name}: {why}"))?;
    Ok(Some(Configured { setting, values, origin: Origin::Variable(name) }))
}

/// Reads and validates the environment and the files.
fn read(matches: &ArgMatches, sources: &Sources) -> Result<Settings, String> {
    // Validate every file in full, so that a mistake shows up before the day it matters.
    let out_of_reach = sources.out_of_reach();
    let paths = sources.files.iter().filter(|path| Some(path.as_path()) != out_of_reach);
    let files = paths.map(|path| file::read(path, sources.named)).collect::<Result<Vec<_>, _>>()?;
    let (mut found, mut flags) = (Vec::new(), Vec::new());
    for setting in SETTINGS {
        if is_on_command_line(matches, &setting.id()) {
            if setting.is_global() {
                let values = matches
                    .get_raw(&setting.id())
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
    // The file may have been meant to set the store, and the default one would exclude nobody.
    let has_store = found.iter().chain(&flags).any(|found| found.setting.key == "store");
    if let Some(path) = out_of_reach.filter(|_| !has_store) {
        return Err(format!(
            "{}: this user may not enter its directory, and nothing else sets the store; set HOME to this user's \
             home and unset XDG_CONFIG_HOME, or pass --store",
            escaped(&path.to_string_lossy())
        ));
    }
    Ok(Settings { found, flags, files: sources.files.clone(), in_files: files.concat(), store_file: None })
}

/// Installs the settings as defaults. Those under `[run]` apply to the subcommands that acquire locks, and
/// to `doctor`.
fn with_defaults(settings: &Settings, mut command: Command) -> Command {
    let has = |command: &Command, id: &str| command.get_arguments().any(|argument| argument.get_id() == id);
    // `renew` also has a --ttl, but acquires nothing.
    let acquiring: Vec<String> = command
        .get_subcommands()
        .filter(|subcommand| {
            has(subcommand, "ttl") && has(subcommand, "names") || subcommand.get_name() == "doctor"
        })
        .map(|subcommand| subcommand.get_name().to_owned())
        .collect();
    for Configured { setting, values, .. } in &settings.found {
        if setting.is_global() {
            command = command.mut_arg(setting.id(), |argument| argument.default_values(values.clone()));
            continue;
        }
        for name in &acquiring {
            command = command.mut_subcommand(name, |subcommand| {
                if !has(&subcommand, &setting.id()) {
                    return subcommand;
                }
                subcommand.mut_arg(setting.id(), |argument| argument.default_values(values.clone()))
            });
        }
    }
    command
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    fn settings(line: &[&str], files: Vec<PathBuf>) -> Result<Settings, String> {
        let matches = Cli::parser().try_get_matches_from(line).unwrap();
        read(&matches, &Sources { files, named: true })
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
        let command = Cli::parser();
        let run = command.find_subcommand("run").unwrap();
        for setting in SETTINGS {
            let place = if setting.is_global() { &command } else { run };
            let argument = place.get_arguments().find(|argument| argument.get_id() == &setting.id()).unwrap();
            assert_eq!(setting.flag(), format!("--{}", argument.get_long().unwrap()));
            let key = setting.key.rsplit('.').next().unwrap();
            assert_eq!((key, setting.example.split(' ').next()), (&setting.flag()[2..], Some(key)));
            let help = command.find_subcommand("config").unwrap().get_after_help().unwrap().to_string();
            assert!(help.contains(&setting.variable()), "{key} is missing from `config --help`");
            for taken in ["NAME", "NAMES", "TOKEN", "TOKENS", "OWNER", "OWNERS", "TTL_MS", "LOST_FD"] {
                assert_ne!(setting.variable(), format!("LEASEHOLD_{taken}"));
            }
        }
    }

    #[test]
    fn shown_defaults_match_flag_defaults() {
        let line = ["leasehold", "run", "x", "--", "true"];
        let matches = Cli::parser().try_get_matches_from(line).unwrap();
        let run = matches.subcommand().unwrap().1;
        for setting in SETTINGS
            .iter()
            .filter(|setting| run.value_source(&setting.id()) == Some(ValueSource::DefaultValue))
        {
            let raw = run.get_raw(&setting.id()).unwrap().map(|value| value.to_str().unwrap());
            assert_eq!(raw.collect::<Vec<_>>(), [setting.built_in], "{}", setting.key);
        }
    }
}
