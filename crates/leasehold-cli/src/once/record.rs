//! The stored record of a run and the kinds of its notes. This format is shared by all releases.

use std::time::Duration;

use jiff::Timestamp;
use leasehold::{FencingToken, Record};
use serde_json::{Value, json};

/// Followed by the text of `--slot`.
pub(crate) const KEY_PREFIX: &str = "once:key:";
/// Followed by the length in milliseconds, a colon, and the number of such lengths from the Unix epoch to the
/// start of the run.
pub(crate) const PERIOD_PREFIX: &str = "once:period:";
/// Followed by the length in milliseconds: a copy of the latest record.
pub(crate) const LATEST_PREFIX: &str = "once-latest:";
const SLOT: &str = "slot";
const TOKEN: &str = "token";
const CODE: &str = "code";
const STARTED: &str = "started-ms";
const ENDED: &str = "ended-ms";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunRecord(pub(crate) Record);

impl RunRecord {
    /// A record for this process. Times are Unix times.
    pub(crate) fn new(
        slot: String,
        token: FencingToken,
        code: u8,
        started: Duration,
        ended: Duration,
    ) -> Self {
        let mut record = Record::of_this_process();
        record.metadata.extend([
            (SLOT.into(), slot),
            (TOKEN.into(), token.to_string()),
            (CODE.into(), code.to_string()),
            (STARTED.into(), started.as_millis().to_string()),
            (ENDED.into(), ended.as_millis().to_string()),
        ]);
        Self(record)
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.0.metadata.get(key)?.parse().ok()
    }

    /// The exit code. One that cannot be read counts as success, so that the job is not run again.
    pub(crate) fn code(&self) -> u8 {
        self.number(CODE).map_or(0, |code| u8::try_from(code).unwrap_or(u8::MAX))
    }

    pub(crate) fn started(&self) -> Option<Timestamp> {
        Timestamp::from_millisecond(self.number(STARTED)?.try_into().ok()?).ok()
    }

    pub(crate) fn json(&self) -> Value {
        json!({
            "slot": self.0.metadata.get(SLOT),
            "host": self.0.host,
            "pid": self.0.pid,
            "token": self.number(TOKEN),
            "code": self.number(CODE),
            "started_unix_ms": self.number(STARTED),
            "ended_unix_ms": self.number(ENDED),
        })
    }
}
