//! The notes in which the records of a job are kept.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::record::{CRON, KEY_PREFIX, LATEST_PREFIX, PERIOD_PREFIX};
use crate::once::schedule::Schedule;

/// Where a run is recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Slot {
    Key(String),
    /// The number of period lengths since the Unix epoch, regardless of time zone. The times in the record
    /// decide which calendar period it counts for.
    Period(u64),
    /// The Unix time of a tick of a cron line.
    Tick(u64),
}

impl Slot {
    pub(crate) fn at(schedule: &Schedule, time: SystemTime) -> Self {
        if schedule.cron_line().is_some() {
            return Self::Tick(number(Duration::from_secs(1), time));
        }
        schedule.key.clone().map_or_else(|| Self::Period(number(schedule.per, time)), Self::Key)
    }

    /// The kind of its note. Periods of different lengths are independent.
    pub(crate) fn kind(&self, per: Duration) -> String {
        match self {
            Self::Key(key) => format!("{KEY_PREFIX}{key}"),
            Self::Period(number) => format!("{PERIOD_PREFIX}{}:{number}", per.as_millis()),
            Self::Tick(time) => format!("{PERIOD_PREFIX}{CRON}:{time}"),
        }
    }

    pub(crate) fn text(&self) -> String {
        match self {
            Self::Key(key) => key.clone(),
            Self::Period(number) | Self::Tick(number) => number.to_string(),
        }
    }
}

fn number(per: Duration, time: SystemTime) -> u64 {
    let unix = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(unix.as_micros() / per.as_micros().max(1)).unwrap_or(u64::MAX)
}

/// The kind of the note with the latest record: the slot's own, or a copy of the latest period's.
pub(crate) fn latest(schedule: &Schedule) -> String {
    match &schedule.key {
        Some(key) => Slot::Key(key.clone()).kind(schedule.per),
        None if schedule.cron_line().is_some() => format!("{LATEST_PREFIX}{CRON}"),
        None => format!("{LATEST_PREFIX}{}", schedule.per.as_millis()),
    }
}

/// Whether this kind has the latest record of another schedule, which counts too: a job may change between a
/// period and a cron line.
pub(crate) fn is_counterpart(schedule: &Schedule, kind: &str) -> bool {
    let is_cron = schedule.cron_line().is_some();
    schedule.key.is_none() && kind.strip_prefix(LATEST_PREFIX).is_some_and(|rest| (rest == CRON) != is_cron)
}

/// The kinds of the other notes that can matter to a call, in case that copy was not written.
pub(crate) fn around(schedule: &Schedule, called: SystemTime, now: SystemTime) -> Vec<String> {
    let Schedule { per, window, .. } = *schedule;
    if schedule.cron_line().is_some() {
        let own = schedule.tick_of(called);
        let before = |tick: &SystemTime| Some(schedule.period_at(*tick - Duration::from_secs(1))?.start);
        let recent = std::iter::successors(schedule.tick_of(now), before).take(3);
        let ticks = recent.take_while(|tick| Some(*tick) > own).chain(own);
        return ticks.map(|tick| Slot::at(schedule, tick).kind(per)).collect();
    }
    let Some(period) = schedule.period_at(called).filter(|_| schedule.key.is_none()) else {
        return Vec::new();
    };
    let (first, last) = (number(per, period.start.min(called - window)), number(per, now + window));
    // However long the call has waited, it reads only its own periods and the recent ones.
    let recent = last.saturating_sub(3).max(first + 3);
    (first..=last).take(3).chain(recent..=last).map(|number| Slot::Period(number).kind(per)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::once::schedule::MAX_SLOT_BYTES;
    use crate::once::schedule::period::DAY;
    use crate::types::MAX_NOTE_KIND_BYTES;

    #[test]
    fn periods_are_counted_from_the_epoch_and_change_at_their_boundary() {
        let (day, midnight) = (Schedule::every(DAY).unwrap(), UNIX_EPOCH + DAY * 20_413);
        assert_eq!(Slot::at(&day, midnight).kind(DAY), "once:period:86400000:20413");
        assert_eq!(Slot::at(&day, midnight + Duration::from_secs(86_399)), Slot::Period(20_413));
        assert_eq!(Slot::at(&day, midnight + DAY), Slot::Period(20_414));
        assert_eq!(latest(&day), "once-latest:86400000");
        let kind = |key: &str| Slot::at(&day.clone().slot(key).unwrap(), midnight).kind(DAY);
        assert_ne!(
            kind("period:86400000:1"),
            Slot::Period(1).kind(DAY),
            "keys must not collide with periods"
        );
        assert!(kind(&"x".repeat(MAX_SLOT_BYTES)).len() <= MAX_NOTE_KIND_BYTES);
    }
}
