//! A job's card: the note in which each run leaves its schedule. Releases 1 to 4 neither read nor erase it.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::history::{Attempt, Entry, History, State};
use super::record::{LATEST_PREFIX, from_millis, millis};
use super::schedule::{Schedule, StoredSchedule};
use crate::types::{FencingToken, KEPT_UNTIL, Record};

const FIELD: &str = "card";
/// How many former schedules still have their records found.
const MAX_KINDS: usize = 8;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Card {
    /// `None` for a slot, or a job that runs at every call.
    pub(super) schedule: Option<StoredSchedule>,
    pub(super) overdue_after: Option<Duration>,
    /// The kinds of the job's latest records, one for each schedule that it has had, newest first.
    pub(super) kinds: Vec<String>,
    /// The run that wrote it.
    pub(super) token: u64,
    counts_for_ms: u64,
    host: String,
    pid: u32,
    pub(super) attempt: Option<Box<Attempt>>,
}

impl Card {
    /// The card of a run that starts.
    pub(super) fn of_run(earlier: Option<Self>, token: FencingToken, counts_for: SystemTime) -> Self {
        Self {
            kinds: earlier.unwrap_or_default().kinds,
            token: token.get(),
            counts_for_ms: millis(counts_for),
            host: Record::of_this_process().host,
            pid: std::process::id(),
            ..Self::default()
        }
    }

    /// For a job that only release 4 has run: its records tell the length of a period, but not the start.
    pub(super) fn of_record_kind(kind: &str) -> Option<Self> {
        let per = Duration::from_millis(kind.strip_prefix(LATEST_PREFIX)?.parse().ok()?);
        let schedule = Schedule::every(per).ok()?.stored(SystemTime::UNIX_EPOCH);
        Some(Self { schedule, overdue_after: Some(per * 2), ..Self::default() })
    }

    /// Adds the card's run to a history that was evicted, or could not be written.
    pub(super) fn complete(&self, history: &mut History) {
        history.record_kind = history.record_kind.take().or(self.kinds.first().cloned());
        let (token, newest) = (FencingToken::new(self.token), history.runs().first().map(|run| run.token));
        if let Some(started) = self.counts_for().filter(|_| self.attempt.is_some() && newest < Some(token)) {
            let (state, host, pid) = (State::Running, self.host.clone(), self.pid);
            let (duration, code, cause, label, slot) = Default::default();
            history.put(Entry { state, started, duration, code, host, pid, token, cause, label, slot });
            history.attempt.clone_from(&self.attempt);
        }
    }

    pub(super) fn add_kind(&mut self, kind: &str) {
        if kind.starts_with(LATEST_PREFIX) {
            self.kinds.retain(|other| other != kind);
            self.kinds.insert(0, kind.into());
            self.kinds.truncate(MAX_KINDS);
        }
    }

    pub(super) fn counts_for(&self) -> Option<SystemTime> {
        from_millis(self.counts_for_ms)
    }

    /// The kind of the record of the card's run, if that had the schedule with this `latest` record and counts for a
    /// time after `called`. A waiter that is many ticks behind would not think of looking there.
    pub(super) fn overtaking_record(&self, latest: &str, called: SystemTime) -> Option<&String> {
        let is_same_schedule = self.schedule.is_some() && self.kinds.first()? == latest;
        let target = self.attempt.as_ref()?.target.as_ref()?;
        (is_same_schedule && target.tick.counts_for > called).then_some(&target.kind)
    }

    pub(super) fn decode(record: &Record) -> Option<Self> {
        serde_json::from_str(record.metadata.get(FIELD)?).ok()
    }

    pub(super) fn encode(&self, kept_until: SystemTime) -> Record {
        let card = serde_json::to_string(self).unwrap_or_default();
        let metadata = [(FIELD.into(), card), (KEPT_UNTIL.into(), millis(kept_until).to_string())];
        Record { metadata: metadata.into(), ..Record::default() }
    }

    /// A warning if the last run had another cron line, or a zone with other ticks.
    pub(super) fn disagreement(&self, ours: &Schedule, now: SystemTime) -> Option<String> {
        let line = ours.cron_line()?;
        let theirs = self.schedule.as_ref()?.restore().ok()?;
        (theirs.cron_line()? != line || theirs.period_at(now) != ours.period_at(now)).then(|| {
            format!(
                "the schedule here is {ours}, but the last run, on {}, had {theirs}; give all hosts the same",
                self.host.escape_debug()
            )
        })
    }
}
