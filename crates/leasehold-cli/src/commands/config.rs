//! `leasehold config show` and `path`.

use std::path::Path;

use clap::{Args, Subcommand};
use leasehold::Connector;
use leasehold::internal::describe_url;
use serde_json::{Value, json};

use crate::config::settings::{Origin, SETTINGS, STORE, Setting, Settings, ValueKind};
use crate::config::sources::Sources;
use crate::exit::{ExitStatus, Failure};
use crate::output::style::{DIM, styled, table};
use crate::output::text::escaped;
use crate::output::{finish, json, print};

#[derive(Args, Debug)]
#[command(after_help = CONFIG_HELP)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    pub(crate) command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Shows every setting, its value, and where it comes from
    #[command(after_help = "Examples:\n  leasehold config show\n  leasehold config show --json | jq .value")]
    Show(ConfigOutput),
    /// Lists the configuration files in order of precedence
    #[command(after_help = "Example:\n  leasehold config path")]
    Path(ConfigOutput),
}

#[derive(Args, Debug)]
pub(crate) struct ConfigOutput {
    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

const CONFIG_HELP: &str = "\
Each setting comes from the command line, the environment, the user's file or the system's, in this order:

  store = \"redis://db:6379\"         LEASEHOLD_STORE
  local-store = \"deny\"              LEASEHOLD_LOCAL_STORE
  [run]                             (for run, hold, acquire)
  ttl = \"30s\"                       LEASEHOLD_TTL (not acquire)
  wait = \"10s\"                      LEASEHOLD_WAIT
  kill-after = \"5s\"                 LEASEHOLD_KILL_AFTER
  kill-leftovers = true             LEASEHOLD_KILL_LEFTOVERS
  hold-at-least = \"1s\"              LEASEHOLD_HOLD_AT_LEAST
  on-lost = \"term\"                  LEASEHOLD_ON_LOST
  label = \"nightly jobs\"            LEASEHOLD_LABEL
  meta = { team = \"billing\" }       LEASEHOLD_META (KEY=VALUE, one per line)
  metrics-listen = \"9464\"           LEASEHOLD_METRICS_LISTEN (not acquire)
  metrics-file = \"jobs.prom\"        LEASEHOLD_METRICS_FILE (not acquire)
  conflict-exit-code = 124          LEASEHOLD_CONFLICT_EXIT_CODE

The files are $XDG_CONFIG_HOME/leasehold/config.toml (else ~/.config/leasehold/config.toml) and
/etc/leasehold/config.toml. A file named by --config or LEASEHOLD_CONFIG replaces both.";

pub(crate) fn run(
    args: &ConfigArgs,
    file: Option<&Path>,
    settings: &Settings,
) -> Result<ExitStatus, Failure> {
    let text = match &args.command {
        ConfigCommand::Show(output) => show(settings, output.json).map_err(Failure::usage)?,
        ConfigCommand::Path(output) => path(&Sources::for_flag(file).map_err(Failure::usage)?, output.json),
    };
    finish(print(&text), 0)
}

fn show(settings: &Settings, json: bool) -> leasehold::Result<String> {
    let rows = SETTINGS.iter().map(|setting| row(settings, setting, json));
    let rows = rows.collect::<leasehold::Result<Vec<_>>>()?;
    if json {
        return Ok(json::lines(rows.into_iter().map(object)));
    }
    let cells = rows.into_iter().map(|(setting, values, origin)| {
        let shown = match &values[..] {
            [] => styled(DIM, "-"),
            values => values.iter().map(|value| escaped(value)).collect::<Vec<_>>().join(", "),
        };
        let origin = match origin {
            Origin::BuiltIn => styled(DIM, origin),
            _ => origin.to_string(),
        };
        vec![setting.key.to_owned(), shown, origin]
    });
    Ok(table(&["SETTING", "VALUE", "FROM"], &cells.collect::<Vec<_>>()))
}

type Row = (&'static Setting, Vec<String>, Origin);

fn row(settings: &Settings, setting: &'static Setting, json: bool) -> leasehold::Result<Row> {
    let built_in = || Some(setting.built_in.to_owned()).filter(|text| !text.is_empty()).into_iter().collect();
    let (mut values, origin) =
        match settings.get(setting).or(settings.flags.iter().find(|flag| flag.setting.key == setting.key)) {
            Some(found) => (found.values.clone(), found.origin.clone()),
            None => (built_in(), Origin::BuiltIn),
        };
    if setting.key == STORE.key {
        // Strips the password.
        let url = values.concat();
        values = vec![if json { Connector::new(url).location()?.to_string() } else { describe_url(&url)? }];
    }
    Ok((setting, values, origin))
}

fn object((setting, values, origin): Row) -> Value {
    let value = match (setting.kind, &values[..]) {
        (ValueKind::Pairs, values) => values.iter().filter_map(|pair| pair.split_once('=')).collect(),
        (_, []) => Value::Null,
        (ValueKind::Number, [number, ..]) => number.parse::<u8>().ok().into(),
        (ValueKind::Boolean, [text, ..]) => crate::parse::boolean(text).ok().into(),
        (ValueKind::Text, [text, ..]) => text.as_str().into(),
    };
    let (from, file, line) = match &origin {
        Origin::CommandLine => ("command-line", None, None),
        Origin::Variable(_) => ("environment", None, None),
        Origin::File(path, line) => ("file", Some(path.to_string_lossy().into_owned()), Some(*line)),
        Origin::BuiltIn => ("default", None, None),
    };
    json!({
        "setting": setting.key,
        "value": value,
        "from": from,
        "variable": setting.variable(),
        "file": file,
        "line": line,
    })
}

/// Lists the configuration files and whether they exist.
fn path(sources: &Sources, json: bool) -> String {
    let files = sources.files.iter().map(|path| (path.to_string_lossy().into_owned(), path.exists()));
    if json {
        return json::lines(files.map(|(path, exists)| json!({ "path": path, "exists": exists })));
    }
    let lines = files.map(|(path, exists)| {
        let note = if exists { String::new() } else { styled(DIM, "  (not found)") };
        format!("{}{note}\n", escaped(&path))
    });
    lines.collect::<Vec<_>>().concat()
}
