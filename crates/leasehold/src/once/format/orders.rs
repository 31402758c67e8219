//! What operators have ordered for a job: its pauses, and its last stop. Runs only read this note.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;

use super::record::{Run, from_millis, millis};
use crate::store::note::Reading;
use crate::types::{Error, ErrorKind, KEPT_UNTIL, Name, ORDERS_KIND, Record, Result};

const FIELD: &str = "orders";
/// Past pauses are kept for the ticks that fell into them, and still wait for the lock.
const MAX_PAUSES: usize = 20;

/// A time in which a job starts no run.
///
/// ```
/// let locks = leasehold::blocking::connect("memory:")?;
/// let pause = locks.pause_job("report", leasehold::once::DAY, "the printer is away")?;
/// assert_eq!(pause.until, pause.since + leasehold::once::DAY);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pause {
    /// When it began, by the store's clock where it has one.
    pub since: SystemTime,
    /// When it ends or ended.
    pub until: SystemTime,
    /// Why; empty if none was given, or if a later pause has replaced it.
    pub reason: String,
    /// The host that ordered it; empty if a later pause has replaced it.
    pub host: String,
}

impl Pause {
    pub(crate) fn last_moment(&self) -> SystemTime {
        self.until - Duration::from_millis(1)
    }

    pub(crate) fn error(&self) -> Error {
        Error::new(ErrorKind::Paused, format!("the job did not run: it was {self}"))
    }

    /// Stands in for the run of a tick that fell into this pause.
    pub(crate) fn into_run(self, name: Name) -> Run {
        let pauses = vec![(millis(self.since), millis(self.until))];
        let orders = Orders { pauses, reason: self.reason, host: self.host, ..Orders::default() };
        Run { name, kind: ORDERS_KIND.into(), record: orders.encode(self.until) }
    }

    pub(crate) fn of_run(run: &Run) -> Option<Self> {
        Orders::decode(&run.record)?.pauses().next()
    }
}

/// `paused until 2026-03-29T06:00:00Z: the reason`, safe to print.
impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let until = Timestamp::try_from(self.until).unwrap_or(Timestamp::MAX);
        write!(f, "paused until {}", until.strftime("%Y-%m-%dT%H:%M:%SZ"))?;
        if !self.reason.is_empty() {
            write!(f, ": {}", crate::types::Escaped(self.reason.as_bytes()))?;
        }
        Ok(())
    }
}

/// The fields of the command's JSON output.
impl Serialize for Pause {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = json!({
            "since_unix_ms": millis(self.since),
            "until_unix_ms": millis(self.until),
            "reason": self.reason,
            "host": self.host,
        });
        fields.serialize(serializer)
    }
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct Orders {
    /// Start and end in Unix milliseconds, oldest first. The next three fields are about the last one.
    pauses: Vec<(u64, u64)>,
    is_resumed: bool,
    reason: String,
    host: String,
    /// The kind and the record that settle the tick of a stopped run.
    pub(crate) stop: Option<(String, Record)>,
}

impl Orders {
    /// Fails for a damaged note, which may have been a pause.
    pub(crate) fn of(reading: &Reading) -> Result<Self> {
        let orders = reading.record().map_or_else(|| Some(Self::default()), Self::decode);
        orders.filter(|_| !reading.is_damaged).ok_or_else(|| {
            Error::rejected("the job's pause cannot be read").advise(
                "pause or resume the job to replace it; if that fails, delete the key that the error names",
            )
        })
    }

    fn decode(record: &Record) -> Option<Self> {
        let orders: Self = serde_json::from_str(record.metadata.get(FIELD)?).ok()?;
        orders.pauses.iter().all(|(since, until)| from_millis(*since.max(until)).is_some()).then_some(orders)
    }

    pub(crate) fn encode(&self, kept_until: SystemTime) -> Record {
        let orders = serde_json::to_string(self).unwrap_or_default();
        let metadata = [(FIELD.into(), orders), (KEPT_UNTIL.into(), millis(kept_until).to_string())];
        Record { metadata: metadata.into(), ..Record::default() }
    }

    /// Oldest first.
    pub(crate) fn pauses(&self) -> impl DoubleEndedIterator<Item = Pause> {
        self.pauses.iter().enumerate().map(|(at, (since, until))| {
            let [since, until] = [since, until].map(|time| from_millis(*time).unwrap_or(UNIX_EPOCH));
            let text = |text: &str| if at + 1 == self.pauses.len() { text.into() } else { String::new() };
            Pause { since, until, reason: text(&self.reason), host: text(&self.host) }
        })
    }

    /// The pause in force. Its start is not compared, because the operator's clock may be ahead of ours.
    pub(crate) fn current(&self, now: SystemTime) -> Option<Pause> {
        self.pauses().next_back().filter(|pause| !self.is_resumed && now < pause.until)
    }

    /// The pause that keeps a tick from running: the one in force, or one that the tick fell into.
    pub(crate) fn against(&self, tick: SystemTime, now: SystemTime) -> Option<Pause> {
        self.current(now).or_else(|| self.pauses().find(|pause| (pause.since..pause.until).contains(&tick)))
    }

    /// Begins a pause, or gives the one in force another end.
    pub(crate) fn pause(&mut self, now: SystemTime, until: SystemTime, reason: &str) {
        let replaced = self.current(now).and_then(|_| self.pauses.pop());
        self.pauses.push((replaced.map_or(millis(now), |(since, _)| since), millis(until)));
        self.pauses.drain(..self.pauses.len().saturating_sub(MAX_PAUSES));
        (self.is_resumed, self.reason, self.host) = (false, reason.into(), Record::of_this_process().host);
    }

    /// Returns whether a pause was in force.
    pub(crate) fn resume(&mut self, now: SystemTime) -> bool {
        let Some((_, until)) = self.current(now).and(self.pauses.last_mut()) else { return false };
        (*until, self.is_resumed) = (millis(now), true);
        true
    }

    /// The record of the run that was stopped last.
    pub(crate) fn stopped(&self, name: &Name) -> Option<Run> {
        self.stop.clone().map(|(kind, record)| Run { name: name.clone(), kind, record })
    }
}
