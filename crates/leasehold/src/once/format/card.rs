//! A job's card: the note in which each run or declaration leaves its schedule.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::history::{Attempt, Entry, History, State};
use super::record::{LATEST_PREFIX, PERIOD_PREFIX, from_millis, millis};
use crate::once::schedule::{Schedule, StoredSchedule};
use crate::types::{FencingToken, KEPT_UNTIL, Record, Result};

const FIELD: &str = "card";
/// How many former schedules still have their records found.
const MAX_KINDS: usize = 8;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Card {
    /// `None` for a slot, or a job that runs at every call.
    pub(crate) schedule: Option<StoredSchedule>,
    pub(crate) overdue_after: Option<Duration>,
    /// The kinds of the job's latest records, one for each schedule that it has had, newest first.
    pub(crate) kinds: Vec<String>,
    /// The last run that wrote it; zero if there was none.
    pub(crate) token: u64,
    /// The job owes no run up to this moment: the tick of that run, or the declaration of a new schedule.
    counts_for_ms: u64,
    host: String,
    pid: u32,
    pub(crate) attempt: Option<Box<Attempt>>,
    /// The host that has stored the schedule, unless the last run had it.
    declared_on: Option<String>,
    pub(crate) off_schedule: Option<OffSchedule>,
}

/// A call that was skipped although it fitted no tick.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct OffSchedule {
    pub(crate) called_ms: u64,
    /// The tick that it was taken for.
    pub(crate) tick_ms: u64,
}

impl Card {
    /// The card of a run that starts.
    pub(crate) fn of_run(earlier: Option<Self>, token: FencingToken, counts_for: SystemTime) -> Self {
        Self {
            kinds: earlier.unwrap_or_default().kinds,
            token: token.get(),
            counts_for_ms: millis(counts_for),
            host: Record::of_this_process().host,
            pid: std::process::id(),
            ..Self::default()
        }
    }

    /// This card with a declared schedule. All that runs have left in it stays.
    pub(crate) fn declared(mut self, schedule: &Schedule, now: SystemTime) -> Self {
        // Otherwise a service that declares its jobs at each start would postpone their alarms.
        if !self.has_schedule(schedule, now) {
            self.counts_for_ms = self.counts_for_ms.max(millis(now));
            self.declared_on = Some(Record::of_this_process().host);
        }
        self.schedule = schedule.stored(now);
        self.overdue_after = schedule.overdue_after;
        self.off_schedule = None;
        self
    }

    /// This card of a run with the schedule `ours`, but with all that a declaration has set in `stored`.
    pub(crate) fn yielding_to(mut self, stored: &Self, ours: &Schedule, now: SystemTime) -> Self {
        let Some(theirs) = &stored.schedule else { return self };
        self.overdue_after = stored.overdue_after;
        self.off_schedule = stored.off_schedule;
        // A zone without a name is stored as its offset, which only the runs keep up to date.
        let is_ours = self.schedule.as_ref().is_some_and(|own| own.is_like(theirs));
        if !is_ours && !stored.has_schedule(ours, now) {
            self.schedule = Some(theirs.clone());
            self.counts_for_ms = self.counts_for_ms.max(stored.counts_for_ms);
            self.declared_on = Some(stored.declared_on.as_ref().unwrap_or(&stored.host).clone());
        }
        self
    }

    /// The tick of the last run that has started.
    pub(crate) fn tick_of_run(&self) -> Option<SystemTime> {
        Some(self.attempt.as_ref()?.target.as_ref()?.tick.counts_for)
    }

    pub(crate) fn has_schedule(&self, schedule: &Schedule, now: SystemTime) -> bool {
        // A zone without a name comes back as a fixed offset, which has another period while the clocks change.
        let is_identical = self.schedule.is_some() && self.schedule == schedule.stored(now);
        is_identical || self.restored().is_some_and(|own| own.agrees_with(schedule, now))
    }

    /// The schedule of the last run, unless another has been declared since.
    pub(crate) fn schedule_of_run(&self) -> Option<Schedule> {
        self.restored().filter(|_| self.declared_on.is_none())
    }

    pub(crate) fn restored(&self) -> Option<Schedule> {
        self.schedule.as_ref()?.restore().ok()
    }

    pub(crate) fn has_run(&self) -> bool {
        self.token > 0
    }

    /// For a job that only version 0.1.2 has run: its records tell the length of a period, but not the start.
    pub(crate) fn of_record_kind(kind: &str) -> Option<Self> {
        let per = Duration::from_millis(kind.strip_prefix(LATEST_PREFIX)?.parse().ok()?);
        let schedule = Schedule::every(per).ok()?.stored(SystemTime::UNIX_EPOCH);
        Some(Self { schedule, overdue_after: Some(per * 2), ..Self::default() })
    }

    /// Adds the card's run to a history that was evicted, or could not be written.
    pub(crate) fn complete(&self, history: &mut History) {
        history.record_kind = history.record_kind.take().or(self.kinds.first().cloned());
        let (token, newest) = (FencingToken::new(self.token), history.runs().first().map(|run| run.token));
        let Some(attempt) = self.attempt.as_ref().filter(|_| newest < Some(token)) else { return };
        if let Some(started) = attempt.target.as_ref().map(|it| it.tick.counts_for).or(self.counts_for()) {
            let (state, host, pid) = (State::Running, self.host.clone(), self.pid);
            let (duration, code, cause, label, slot, is_code_assumed) = Default::default();
            history.put(Entry {
                state,
                started,
                duration,
                code,
                host,
                pid,
                token,
                cause,
                label,
                slot,
                is_code_assumed,
            });
            history.attempt.clone_from(&self.attempt);
        }
    }

    pub(crate) fn add_kind(&mut self, kind: &str) {
        if kind.starts_with(LATEST_PREFIX) {
            self.kinds.retain(|other| other != kind);
            self.kinds.insert(0, kind.into());
            self.kinds.truncate(MAX_KINDS);
        }
    }

    pub(crate) fn counts_for(&self) -> Option<SystemTime> {
        from_millis(self.counts_for_ms)
    }

    /// The kind of the record of the card's run, if that had the schedule with this `latest` record and counts for a
    /// time after `called`. A waiter that is many ticks behind would not think of looking there.
    pub(crate) fn overtaking_record(&self, latest: &str, called: SystemTime) -> Option<&String> {
        let target = self.attempt.as_ref()?.target.as_ref()?;
        let is_same_schedule = target.kind.starts_with(PERIOD_PREFIX) && self.kinds.first()? == latest;
        (is_same_schedule && target.tick.counts_for > called).then_some(&target.kind)
    }

    pub(crate) fn decode(record: &Record) -> Option<Self> {
        serde_json::from_str(record.metadata.get(FIELD)?).ok()
    }

    pub(crate) fn encode(&self, kept_until: SystemTime) -> Record {
        let card = serde_json::to_string(self).unwrap_or_default();
        let metadata = [(FIELD.into(), card), (KEPT_UNTIL.into(), millis(kept_until).to_string())];
        Record { metadata: metadata.into(), ..Record::default() }
    }

    /// Fails if `ours` names no zone, and this host's has other ticks than the job's.
    pub(crate) fn check_zone(&self, ours: &Schedule, now: SystemTime) -> Result<()> {
        let Some(stored) = &self.schedule else { return Ok(()) };
        stored.check_zone(ours, now)
    }

    /// A warning if the job has another cron line, or a zone with other ticks.
    pub(crate) fn disagreement(&self, ours: &Schedule, now: SystemTime) -> Option<String> {
        let theirs = self.restored()?;
        if ours.cron_line().is_none() || theirs.cron_line().is_none() || self.has_schedule(ours, now) {
            return None;
        }
        let source = match &self.declared_on {
            Some(host) => format!("{} has declared", host.escape_debug()),
            None => format!("the last run, on {}, had", self.host.escape_debug()),
        };
        Some(format!("the schedule here is {ours}, but {source} {theirs}; give all hosts the same schedule"))
    }
}
