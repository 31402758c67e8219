//! One line of a crontab, with all that the lines above it and the configuration add.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use leasehold::Connector;
use leasehold::once::{DAY, Schedule};
use leasehold::store::Name;

use crate::config::settings::Settings;
use crate::parse;

/// That of `run`.
const DEFAULT_TTL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Job {
    pub(super) name: Name,
    pub(super) schedule: Schedule,
    /// How long after its tick a run may still start.
    pub(super) start_within: Option<Duration>,
    /// The flags of its `run`, with the schedule.
    pub(super) flags: Vec<String>,
    /// For the shell.
    pub(super) command: String,
    /// The assignments of the whole file, which its jobs share.
    pub(super) assignments: Arc<[(String, String)]>,
    /// How many of them are above this line.
    pub(super) assigned: usize,
}

impl Job {
    /// In the order of the file, so that the last one of a name counts.
    pub(super) fn variables(&self) -> &[(String, String)] {
        &self.assignments[..self.assigned]
    }

    /// From the latest tick to the next. Beyond the end of the calendar it is any day, whose calls fail.
    pub(super) fn period_at(&self, moment: SystemTime) -> Range<SystemTime> {
        self.schedule.period_at(moment).unwrap_or(moment..moment + DAY)
    }

    /// Whether both have the same line and zone.
    pub(super) fn has_ticks_of(&self, other: &Self) -> bool {
        self.schedule.cron_line() == other.schedule.cron_line()
            && self.schedule.zone_name() == other.schedule.zone_name()
    }
}

/// What the jobs take from the `[run]` settings. The others are the runner's business, such as how long to wait.
#[derive(Debug)]
pub(super) struct Defaults {
    pub(super) ttl: Duration,
    pub(super) kill_after: Option<Duration>,
    pub(super) kill_leftovers: bool,
    pub(super) label: Option<String>,
    /// The settings that no comment can replace, as flags.
    pub(super) flags: Vec<String>,
    /// That of the store, which no TTL may exceed.
    pub(super) grace: Option<Duration>,
}

impl Defaults {
    pub(super) fn of(store: &str, settings: &Settings) -> Self {
        let values = |key: &'static str| {
            settings
                .found
                .iter()
                .filter(move |found| found.setting.key == key)
                .flat_map(|found| &found.values)
        };
        let span = |key| values(key).next().and_then(|text| parse::duration(text).ok());
        let metadata = values("run.meta").map(|pair| format!("--meta={pair}"));
        let metrics = values("run.metrics-file").map(|path| format!("--metrics-file={path}"));
        let grace = Connector::new(store).shortest_grace();
        Self {
            ttl: span("run.ttl").unwrap_or(DEFAULT_TTL.min(grace.unwrap_or(DEFAULT_TTL))),
            kill_after: span("run.kill-after"),
            kill_leftovers: values("run.kill-leftovers").any(|text| parse::boolean(text) == Ok(true)),
            label: values("run.label").next().cloned(),
            flags: metadata.chain(metrics).collect(),
            grace,
        }
    }
}
