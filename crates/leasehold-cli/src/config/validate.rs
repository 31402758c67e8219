//! Validates configured values.

use std::error::Error as _;

use clap::error::ContextKind;
use leasehold::Connector;

use super::settings::{BUSY_CODE, STORE, Setting};
use crate::cli::Cli;
use crate::output::text::escaped;

/// Validates values with the command-line parser.
pub(crate) fn validate(setting: &Setting, values: &[String]) -> Result<(), String> {
    if setting.key == STORE.key {
        // A relative path would depend on each process's working directory.
        let places = values.iter().map(|url| Connector::new(url.as_str()).absolute().location().map(drop));
        return places.collect::<leasehold::Result<()>>().map_err(|error| error.to_string());
    }
    for value in values {
        let flag = format!("{}={value}", setting.flag());
        let line = ["leasehold", "run", &flag, "name", "--", "true"];
        if let Err(error) = Cli::parser().try_get_matches_from(line) {
            let why = match (error.source(), error.get(ContextKind::ValidValue)) {
                (Some(reason), _) => reason.to_string(),
                (None, Some(choices)) => format!("expected one of {choices}"),
                (None, None) => error.kind().to_string(),
            };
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
