//! The stored record of a run and the kinds of its notes. The records of every release must stay readable.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;

use crate::types::{FencingToken, KEPT_UNTIL, Name, Record};
pub(crate) use crate::types::{KEY_PREFIX, LATEST_PREFIX, PERIOD_PREFIX};

/// Takes the place of the length for a cron line, whose number is the Unix time of the tick.
pub(crate) const CRON: &str = "cron";
/// The code of a run that was stopped: the command's for a lost lock.
const STOPPED_CODE: u8 = 123;
/// No release retries a run that has this key, whatever its value.
const STOPPED: &str = "stopped";
/// The value of [`STOPPED`] for a run that [may have finished](Run::may_have_finished).
const UNCONFIRMED: &str = "unconfirmed";
const SLOT: &str = "slot";
const TOKEN: &str = "token";
const CODE: &str = "code";
/// [`Tick::dated`]. In a record of version 0.1.0 or 0.1.1, it is the start of the run.
const DATED: &str = "started-ms";
const ENDED: &str = "ended-ms";
// The records of those two versions lack the next three fields.
const STARTED: &str = "began-ms";
const CALLED: &str = "called-ms";
const COUNTS_FOR: &str = "counts-for-ms";

/// The place of a run in its schedule.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Tick {
    #[serde(serialize_with = "write_time", deserialize_with = "read_time")]
    pub(crate) called: SystemTime,
    /// A moment in the period that it counts for.
    #[serde(serialize_with = "write_time", deserialize_with = "read_time")]
    pub(crate) counts_for: SystemTime,
    /// Chooses the key of the run's record: now, or the boundary that is about to come. The last release cannot
    /// parse a history's attempt without it.
    #[serde(serialize_with = "write_time", deserialize_with = "read_time")]
    pub(crate) dated: SystemTime,
}

/// Where and for how long a run is to be recorded.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Target {
    pub(crate) kind: String,
    pub(crate) tick: Tick,
    pub(crate) keep: Duration,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "the signature that serde asks for")]
fn write_time<S: Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
    millis(*time).serialize(serializer)
}

fn read_time<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<SystemTime, D::Error> {
    from_millis(u64::deserialize(deserializer)?)
        .ok_or_else(|| serde::de::Error::custom("beyond the year 9999"))
}

pub(crate) fn millis(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX)
}

/// `None` beyond the year 9999.
pub(crate) fn from_millis(millis: u64) -> Option<SystemTime> {
    Timestamp::from_millisecond(millis.try_into().ok()?).ok()?.try_into().ok()
}

/// The record of a run by this process.
pub(crate) fn encode(
    slot: String,
    token: FencingToken,
    code: u8,
    tick: Tick,
    ran: Range<SystemTime>,
) -> Record {
    let mut record = Record::of_this_process();
    let Tick { called, counts_for, dated } = tick;
    let times =
        [(CALLED, called), (COUNTS_FOR, counts_for), (DATED, dated), (STARTED, ran.start), (ENDED, ran.end)];
    record.metadata.extend(times.map(|(key, time)| (key.into(), millis(time).to_string())));
    record.metadata.extend([
        (SLOT.into(), slot),
        (TOKEN.into(), token.to_string()),
        (CODE.into(), code.to_string()),
    ]);
    record
}

/// Marks the record of a failed run that [may have finished](Run::may_have_finished).
pub(crate) fn mark_unconfirmed(record: &mut Record) {
    record.metadata.insert(STOPPED.into(), UNCONFIRMED.into());
}

/// The record of a run that an operator stops.
pub(crate) fn of_stop(target: &Target, token: FencingToken, ran: Range<SystemTime>) -> Record {
    let slot = target.kind.strip_prefix(KEY_PREFIX).or(target.kind.rsplit(':').next()).unwrap_or_default();
    let until = ran.end.checked_add(target.keep).map_or(u64::MAX, millis);
    let mut record = encode(slot.into(), token, STOPPED_CODE, target.tick, ran);
    record.metadata.extend([(STOPPED.into(), "true".into()), (KEPT_UNTIL.into(), until.to_string())]);
    record
}

/// A recorded run of a job.
///
/// ```
/// # use leasehold::once::{DAY, Schedule};
/// let locks = leasehold::blocking::connect("memory:")?;
/// let _ = locks.mutex("report").run_once(&Schedule::every(DAY)?, |_held| Err::<(), _>("no paper"))?;
/// let runs = locks.recorded_runs()?;
/// assert_eq!((runs[0].code(), runs[0].period()), (1, Some(DAY)));
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Run {
    pub(crate) name: Name,
    pub(crate) kind: String,
    pub(crate) record: Record,
}

impl Run {
    /// Reads a [note](crate::Locks::notes). Returns `None` if its kind is not that of a run.
    #[doc(hidden)]
    pub fn from_note(name: Name, kind: String, record: Record) -> Option<Self> {
        let is_run = [KEY_PREFIX, PERIOD_PREFIX, LATEST_PREFIX].iter().any(|prefix| kind.starts_with(prefix));
        is_run.then_some(Self { name, kind, record })
    }

    /// The job's lock.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// The length of the job's periods; `None` for a slot or a cron line.
    pub fn period(&self) -> Option<Duration> {
        let rest = self.kind.strip_prefix(PERIOD_PREFIX).or(self.kind.strip_prefix(LATEST_PREFIX))?;
        rest.split(':').next()?.parse().ok().map(Duration::from_millis)
    }

    /// The key of its [slot](crate::once::Schedule::slot); `None` for a period.
    pub fn slot(&self) -> Option<&str> {
        self.kind.strip_prefix(KEY_PREFIX)
    }

    /// The host on which it ran.
    pub fn host(&self) -> &str {
        &self.record.host
    }

    /// The process in which it ran.
    pub fn pid(&self) -> u32 {
        self.record.pid
    }

    /// Zero if it succeeded; otherwise a command's exit code, or 1. A code that cannot be read counts as
    /// success, so that the job is not run again.
    pub fn code(&self) -> u8 {
        self.stored_code().map_or(0, |code| u8::try_from(code).unwrap_or(u8::MAX))
    }

    /// When it started; `None` if that cannot be read.
    pub fn started(&self) -> Option<SystemTime> {
        from_millis(self.started_millis()?)
    }

    /// When it ended; `None` if that cannot be read.
    pub fn ended(&self) -> Option<SystemTime> {
        self.time(ENDED)
    }

    /// Whether an operator [stopped](crate::Locks::stop_job) it.
    pub fn was_stopped(&self) -> bool {
        self.record.metadata.get(STOPPED).is_some_and(|value| value != UNCONFIRMED)
    }

    /// Whether it failed although its command exited 0, because `leasehold run` could not confirm that the work was
    /// complete. [`retry_failed`](crate::once::Schedule::retry_failed) does not repeat such a run.
    pub fn may_have_finished(&self) -> bool {
        self.record.metadata.get(STOPPED).is_some_and(|value| value == UNCONFIRMED)
    }

    pub(crate) fn called(&self) -> Option<SystemTime> {
        self.time(CALLED)
    }

    pub(crate) fn counts_for(&self) -> Option<SystemTime> {
        self.time(COUNTS_FOR).or_else(|| self.dated())
    }

    pub(crate) fn dated(&self) -> Option<SystemTime> {
        self.time(DATED)
    }

    pub(crate) fn token(&self) -> Option<FencingToken> {
        self.number(TOKEN).map(FencingToken::new)
    }

    /// Versions up to 0.1.11 have stored a stopped tick without its code.
    pub(crate) fn stored_code(&self) -> Option<u64> {
        self.number(CODE).or(self.was_stopped().then_some(STOPPED_CODE.into()))
    }

    fn started_millis(&self) -> Option<u64> {
        self.number(STARTED).or_else(|| self.number(DATED))
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.record.metadata.get(key)?.parse().ok()
    }

    fn time(&self, key: &str) -> Option<SystemTime> {
        from_millis(self.number(key)?)
    }
}

/// The fields of the record, as in the command's JSON output.
impl Serialize for Run {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = json!({
            "slot": self.record.metadata.get(SLOT),
            "host": self.record.host,
            "pid": self.record.pid,
            "token": self.number(TOKEN),
            "code": self.stored_code(),
            "started_unix_ms": self.started_millis(),
            "ended_unix_ms": self.number(ENDED),
        });
        fields.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_run_without_a_code_is_no_success() {
        let record = Record { metadata: [(STOPPED.into(), "true".into())].into(), ..Record::default() };
        assert_eq!(Run { name: Name::new("x").unwrap(), kind: String::new(), record }.code(), STOPPED_CODE);
    }
}
