//! `leasehold run --once-per`: runs a job once per slot. The result is stored in a note while the lock is
//! held, and later holders check for it first.

pub(crate) mod args;
pub(crate) mod period;
pub(crate) mod record;

use std::ops::Range;
use std::time::Duration;

use jiff::Timestamp;
use leasehold::clock::{self, Instant};
use leasehold::{Error, ErrorKind, Guard, Locks, Name, Result};

use self::period::Periods;
use self::record::{KEY_PREFIX, LATEST_PREFIX, PERIOD_PREFIX, RunRecord};
use crate::output::text::{self, escaped};

pub(crate) const MAX_SLOT_BYTES: usize = 100;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How often a job may run.
#[derive(Clone, Debug)]
pub(crate) struct Once {
    /// The length of the periods; for a key, how long it is remembered.
    pub(crate) per: Duration,
    pub(crate) periods: Periods,
    /// The `--slot`; `None` to run once per period.
    pub(crate) key: Option<String>,
    pub(crate) retry_failed: bool,
}

/// Where a run is recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Slot {
    Key(String),
    /// The number of period lengths since the Unix epoch, regardless of time zone. The record's start time
    /// decides which calendar period it counts for.
    Period(u64),
}

impl Once {
    fn slot(&self, unix: Duration) -> Slot {
        match &self.key {
            Some(key) => Slot::Key(key.clone()),
            None => Slot::Period(self.number(unix)),
        }
    }

    fn number(&self, unix: Duration) -> u64 {
        u64::try_from(unix.as_micros() / self.per.as_micros().max(1)).unwrap_or(u64::MAX)
    }

    /// The period that contains a time since the Unix epoch.
    pub(crate) fn period_at(&self, unix: Duration) -> Option<Range<Timestamp>> {
        self.periods.around(Timestamp::UNIX_EPOCH.checked_add(unix).ok()?)
    }

    /// The kind of the slot's note. Periods of different lengths are independent.
    fn kind(&self, slot: &Slot) -> String {
        match slot {
            Slot::Key(key) => format!("{KEY_PREFIX}{key}"),
            Slot::Period(number) => format!("{PERIOD_PREFIX}{}:{number}", self.per.as_millis()),
        }
    }

    /// The kind of the note for the latest completed period.
    fn latest(&self) -> String {
        format!("{LATEST_PREFIX}{}", self.per.as_millis())
    }

    /// For `--explain`.
    pub(crate) fn plan(&self) -> String {
        let (per, periods) = (text::duration(self.per), &self.periods);
        let what = match (&self.key, self.period_at(clock::wall())) {
            (Some(key), _) => format!("one run for slot \"{key}\", remembered for {per}"),
            (None, Some(Range { start, end })) => {
                format!(
                    "one run per {per}, now from {} to {} ({})",
                    periods.local(start),
                    periods.local(end),
                    periods.zone_name()
                )
            }
            (None, None) => format!("one run per {per}"),
        };
        format!("{what}; a failed run {}", if self.retry_failed { "is retried" } else { "counts too" })
    }
}

/// The earlier run that makes this one unnecessary.
#[derive(Clone, Debug)]
pub(crate) struct PastRun {
    pub(crate) record: RunRecord,
    /// The current period; `None` with `--slot`.
    period: Option<Range<Timestamp>>,
}

impl PastRun {
    /// When it started, if that is after the current period: a clock was set back, or is ahead.
    fn in_future(&self) -> Option<Timestamp> {
        self.record
            .started()
            .filter(|started| self.period.as_ref().is_some_and(|period| *started >= period.end))
    }

    /// Whether even `--quiet` reports it.
    pub(crate) fn needs_attention(&self) -> bool {
        self.record.code() != 0 || self.in_future().is_some()
    }

    pub(crate) fn message(&self, once: &Once, name: &Name) -> String {
        let (periods, host, code) = (&once.periods, escaped(&self.record.0.host), self.record.code());
        let failed = if code == 0 { String::new() } else { format!(" and failed (exit {code})") };
        if let Some(started) = self.in_future() {
            return format!(
                "{name} already ran on {host}{failed}, dated {} ({}), which is in the future; check the \
                 clocks, then use `leasehold once clear`",
                periods.local(started),
                periods.zone_name()
            );
        }
        let when = match &self.period {
            Some(period) => periods.describe(period.start),
            None => format!("for slot \"{}\"", once.key.as_deref().unwrap_or_default()),
        };
        let advice = if code == 0 { "" } else { "; --retry-failed runs it again" };
        format!("{name} already ran {when} on {host}{failed}{advice}")
    }
}

#[derive(Debug)]
pub(crate) enum SlotState {
    Done(PastRun),
    Pending(PendingRun),
}

/// A run that has yet to be recorded.
#[derive(Debug)]
pub(crate) struct PendingRun {
    once: Once,
    slot: Slot,
    /// When the lock was granted, by the store's clock where it has one.
    started: Duration,
    /// The same moment, or slightly later, on the local clock.
    granted_at: Instant,
}

/// Checks whether the job already ran. Two round trips, or three to four for periods.
pub(crate) async fn check_slot(
    once: &Once,
    locks: &Locks,
    guard: &Guard,
    granted_at: Instant,
) -> Result<SlotState> {
    let name = guard.name().as_bytes();
    let holder = locks.show(name).await?.holder.filter(|holder| holder.token == Some(guard.fencing_token()));
    let started = holder.and_then(|holder| holder.since_unix_micros).map(Duration::from_micros);
    // Fall back to the local clock if the store has none, or had to issue a token ahead of it.
    let started = started.unwrap_or_else(clock::wall);
    let slot = once.slot(started);
    let (mut kinds, mut period) = (vec![once.kind(&slot)], None);
    if let Slot::Period(number) = slot {
        let current =
            once.period_at(started).ok_or_else(|| Error::invalid("the clock is beyond the year 9999"))?;
        let first = once.number(current.start.as_duration().try_into().unwrap_or_default());
        kinds.extend((first..number).map(|earlier| once.kind(&Slot::Period(earlier))).chain([once.latest()]));
        period = Some(current);
    }
    let mut records = Vec::new();
    for kind in kinds {
        records.extend(locks.note(name, &kind).await?.map(|note| RunRecord(note.record)));
    }
    Ok(match find_past_run(period, records, once.retry_failed) {
        Some(past) => SlotState::Done(past),
        None => SlotState::Pending(PendingRun { once: once.clone(), slot, started, granted_at }),
    })
}

/// The recorded run that makes a new one unnecessary, if any.
fn find_past_run(
    period: Option<Range<Timestamp>>,
    mut records: Vec<RunRecord>,
    retry_failed: bool,
) -> Option<PastRun> {
    if let Some(period) = &period {
        records.retain(|record| record.started().is_none_or(|started| started >= period.start));
    }
    // A failure that was retried successfully may still have its record.
    let record = records.into_iter().max_by_key(|record| (record.code() == 0, record.started()))?;
    let past = PastRun { record, period };
    // A past period is not reopened after the clock is set back.
    (!retry_failed || past.record.code() == 0 || past.in_future().is_some()).then_some(past)
}

/// The result of recording a run.
#[derive(Debug)]
pub(crate) enum RecordOutcome {
    Recorded,
    /// Recorded, but the note for the latest period could not be written.
    LatestFailed(Error),
    /// The run took longer than its slot is retained, so nothing was written.
    NotKept,
}

impl PendingRun {
    pub(crate) fn slot(&self) -> String {
        match &self.slot {
            Slot::Key(key) => key.clone(),
            Slot::Period(number) => number.to_string(),
        }
    }

    /// Confirms that the lock is still held, then records the exit code. Fails with `Lost` and writes nothing
    /// if it is not. Retries until the lease expires.
    pub(crate) async fn write(
        &self,
        locks: &Locks,
        guard: &Guard,
        ttl: Duration,
        code: u8,
    ) -> Result<RecordOutcome> {
        retry(locks, guard, guard.valid_until(), async || guard.extend(ttl).await).await?;
        let deadline = guard.valid_until();
        let ended = self.started.saturating_add(clock::now().since(self.granted_at));
        let RunRecord(record) = RunRecord::new(self.slot(), guard.fencing_token(), code, self.started, ended);
        // Keep it for two periods if the store allows, so that late hosts and slow clocks still find it.
        let keep = match &self.slot {
            Slot::Key(_) => self.once.per.saturating_sub(clock::now().since(self.granted_at)),
            Slot::Period(_) => (self.once.per * 2).min(locks.guarantees().most_ttl),
        };
        if keep.is_zero() {
            return Ok(RecordOutcome::NotKept);
        }
        let name = guard.name().as_bytes();
        let write = async |kind: String| {
            retry(locks, guard, deadline, async || locks.write_note(name, &kind, &record, keep).await).await
        };
        write(self.once.kind(&self.slot)).await?;
        Ok(match self.slot {
            Slot::Key(_) => RecordOutcome::Recorded,
            Slot::Period(_) => match write(self.once.latest()).await {
                Ok(()) => RecordOutcome::Recorded,
                Err(error) => RecordOutcome::LatestFailed(error),
            },
        })
    }
}

/// Retries a request until the deadline, unless the error is permanent.
async fn retry<T>(
    locks: &Locks,
    guard: &Guard,
    deadline: Instant,
    request: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    loop {
        match clock::timeout_at(deadline, request()).await {
            Some(Ok(reply)) => return Ok(reply),
            Some(Err(error))
                if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Lost)
                    || clock::now().plus(RETRY_INTERVAL) >= deadline =>
            {
                return Err(error);
            }
            Some(Err(_)) => clock::sleep(RETRY_INTERVAL).await,
            None => {
                let late = "the store did not answer before the lease expired";
                let error = Error::new(ErrorKind::Unknown, late);
                return Err(error.on_store(&locks.location()).for_name(guard.name()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn every(per: Duration) -> Once {
        Once { per, periods: Periods::new(per, None, None).unwrap(), key: None, retry_failed: false }
    }

    /// The run that counts on day 5, given runs as (day, exit code).
    fn past_run(runs: &[(u32, u8)], retry_failed: bool) -> Option<PastRun> {
        let records = runs.iter().map(|&(day, code)| {
            let mut record =
                RunRecord::new(day.to_string(), leasehold::FencingToken::new(9), code, DAY * day, DAY * day);
            record.0.host = "h\x1b".into();
            record
        });
        find_past_run(every(DAY).period_at(DAY * 5), records.collect(), retry_failed)
    }

    #[test]
    fn any_run_completes_a_slot_unless_failures_are_retried() {
        for (runs, plain, with_retry) in [
            (&[][..], None, None),
            (&[(4, 0)], None, None),
            (&[(5, 0)], Some(0), Some(0)),
            (&[(5, 0), (4, 1)], Some(0), Some(0)),
            (&[(5, 0), (5, 3)], Some(0), Some(0)),
            (&[(5, 3)], Some(3), None),
            (&[(5, 3), (4, 0)], Some(3), None),
            // The clock went back.
            (&[(6, 0)], Some(0), Some(0)),
            (&[(5, 3), (6, 1)], Some(1), Some(1)),
        ] {
            let code = |retry| past_run(runs, retry).map(|past| past.record.code());
            assert_eq!((code(false), code(true)), (plain, with_retry), "{runs:?}");
        }
        let unreadable = vec![RunRecord(leasehold::Record::default())];
        assert!(find_past_run(every(DAY).period_at(DAY), unreadable, true).is_some());
    }

    #[test]
    fn periods_are_counted_from_the_epoch_and_change_at_their_boundary() {
        let (day, midnight) = (every(DAY), DAY * 20_413);
        assert_eq!(day.kind(&day.slot(midnight)), "once:period:86400000:20413");
        assert_eq!(day.slot(midnight + Duration::from_secs(86_399)), Slot::Period(20_413));
        assert_eq!(day.slot(midnight + DAY), Slot::Period(20_414));
        assert_eq!(day.latest(), "once-latest:86400000");
        let key = Once { key: Some("period:86400000:1".into()), ..day.clone() };
        assert_ne!(
            key.kind(&key.slot(midnight)),
            day.kind(&Slot::Period(1)),
            "keys must not collide with periods"
        );
        let longest = Once { key: Some("x".repeat(MAX_SLOT_BYTES)), ..day };
        assert!(longest.kind(&longest.slot(midnight)).len() <= leasehold::MAX_NOTE_KIND_BYTES);
    }

    #[test]
    fn the_message_names_period_host_and_outcome_and_is_safe_to_print() {
        let report = |run| {
            let past = past_run(&[run], false).unwrap();
            (past.message(&every(DAY), &Name::new("x").unwrap()), past.needs_attention())
        };
        assert_eq!(report((5, 0)), ("x already ran today (UTC) on h\\u{1b}".into(), false));
        let failed =
            "x already ran today (UTC) on h\\u{1b} and failed (exit 3); --retry-failed runs it again";
        assert_eq!(report((5, 3)), (failed.into(), true));
        let (ahead, needs_attention) = report((7, 0));
        assert!(
            needs_attention && ahead.contains("1970-01-08 00:00:00 (UTC), which is in the future"),
            "{ahead}"
        );
    }
}
