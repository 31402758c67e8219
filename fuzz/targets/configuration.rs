//! Configuration files, and the durations and periods of flags. Nothing that they name is opened.
#![no_main]
#![expect(dead_code, unused_imports, reason = "of the command's modules, only the parsers are used")]
#![expect(unexpected_cfgs, reason = "the command's own manifest declares them")]

// A file's values are validated by the command line's parser, which refers to every module.
#[path = "../../crates/leasehold-cli/src/child/mod.rs"]
mod child;
#[path = "../../crates/leasehold-cli/src/cli.rs"]
mod cli;
#[path = "../../crates/leasehold-cli/src/commands/mod.rs"]
mod commands;
#[path = "../../crates/leasehold-cli/src/config/mod.rs"]
mod config;
#[path = "../../crates/leasehold-cli/src/exit.rs"]
mod exit;
#[path = "../../crates/leasehold-cli/src/http.rs"]
mod http;
#[path = "../../crates/leasehold-cli/src/inspect/mod.rs"]
mod inspect;
#[path = "../../crates/leasehold-cli/src/lock/mod.rs"]
mod lock;
#[path = "../../crates/leasehold-cli/src/once/mod.rs"]
mod once;
#[path = "../../crates/leasehold-cli/src/output/mod.rs"]
mod output;
#[path = "../../crates/leasehold-cli/src/overview.rs"]
mod overview;
#[path = "../../crates/leasehold-cli/src/parse.rs"]
mod parse;
#[path = "../../crates/leasehold-cli/src/runtime.rs"]
mod runtime;
#[path = "../../crates/leasehold-cli/src/telemetry/mod.rs"]
mod telemetry;

use std::path::Path;
use std::time::Duration;

use leasehold::once::Schedule;

use crate::config::file;
use crate::config::settings::{Configured, ValueKind};

const SECRET: &str = "zqxjkvw";

libfuzzer_sys::fuzz_target!(|text: &str| {
    check_file(text);
    if text.starts_with('@') && !text.contains(SECRET) {
        let error = file::parse(Path::new("f"), &format!("store = \"redis://user:{SECRET}{text}")).err();
        assert!(!error.as_ref().is_some_and(|error| error.contains(SECRET)), "{error:?}");
    }
    let (length, start) = text.split_once('|').map_or((text, None), |(length, start)| (length, Some(start)));
    match parse::duration(length) {
        Ok(length) => check_duration(length, start),
        Err(error) => assert!(!error.contains(char::is_control), "{error:?}"),
    }
});

fn check_file(text: &str) {
    match file::parse(Path::new("f"), text) {
        Ok(found) => {
            let again: String = found.iter().map(line).collect();
            let again = file::parse(Path::new("f"), &again).expect("the same settings");
            assert_eq!(sorted(again), sorted(found));
        }
        Err(error) => {
            let line = error.split(':').nth(1).and_then(|line| line.parse().ok());
            assert!(line.is_some_and(|line| (1..=text.split('\n').count()).contains(&line)), "{error}");
            assert!(!error.contains(char::is_control), "{error:?}");
        }
    }
}

/// A setting in TOML.
fn line(Configured { setting, values, .. }: &Configured) -> String {
    let quoted = |text: &str| serde_json::json!(text).to_string().replace('\x7f', "\\u007f");
    let value = match setting.kind {
        ValueKind::Text => quoted(&values[0]),
        ValueKind::Number | ValueKind::Boolean => values[0].clone(),
        ValueKind::Pairs => {
            let pairs = values.iter().map(|pair| pair.split_once('=').expect("KEY=VALUE"));
            let pairs: Vec<_> =
                pairs.map(|(key, value)| format!("{} = {}", quoted(key), quoted(value))).collect();
            format!("{{ {} }}", pairs.join(", "))
        }
    };
    format!("{} = {value}\n", setting.key)
}

fn sorted(found: Vec<Configured>) -> Vec<(&'static str, Vec<String>)> {
    let mut found: Vec<_> = found.into_iter().map(|found| (found.setting.key, found.values)).collect();
    found.sort();
    found
}

fn check_duration(length: Duration, start: Option<&str>) {
    let text = humantime::format_duration(length).to_string();
    assert_eq!(parse::duration(&text), Ok(length), "{text}");
    let schedule = Schedule::every(length).and_then(|schedule| schedule.time_zone("Europe/Berlin"));
    let schedule = schedule.and_then(|schedule| start.into_iter().try_fold(schedule, Schedule::period_start));
    // Within the hour that this zone repeats.
    let moment = humantime::parse_rfc3339("2026-10-25T01:30:00Z").expect("a valid time");
    if let Some(period) = schedule.ok().and_then(|schedule| schedule.period_at(moment)) {
        assert!(period.contains(&moment), "{period:?}");
    }
}
