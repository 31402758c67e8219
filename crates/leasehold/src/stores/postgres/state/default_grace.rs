//! The default grace period: a promoted standby grants nothing for a few seconds, while running holders reclaim their
//! locks. `sql/default_grace.sql` decides when one is due.
//!
//! A server becomes a standby only by restarting, so a direct connection asks until the period is over, and can then
//! rely on that answer. A pooler's connection outlives its server, so each of its calls also checks that the server
//! has the same timeline and record.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::grace::Protection;
use crate::store::grace::default::{Acquaintance, Cause, Obstacle, Period, Running, Watched};
use crate::stores::postgres::client::Connection;
use crate::types::{Error, Escaped};

/// A holder takes up to 5 s to notice that its server has fallen silent.
pub(super) const LENGTH: Duration = Duration::from_secs(6);
/// How long an obstacle is remembered. The role may get its privilege, and a pooler may move to another server.
const OBSTACLE_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct DefaultGrace {
    known: Mutex<Option<Arc<Known>>>,
    pub(super) acquaintance: Acquaintance,
    pub(super) watched: Watched,
    pub(super) watch_needed: Notify,
    pub(super) renewed: Notify,
}

/// The result of `sql/default_grace.sql`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// The timeline has a record, and perhaps a period, which may have ended.
    Recorded {
        timeline: u32,
        /// The largest token at the start of the period.
        floor: u64,
        id: u64,
        period: Option<Period>,
    },
    /// It has none, because the client has only looked, or because there is no schema.
    Unrecorded {
        is_due: bool,
    },
    Lacking(Obstacle),
}

impl Answer {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once(' ').unwrap_or((text, ""));
        let reason = || Escaped(rest.as_bytes()).to_string();
        Some(match kind {
            "recorded" => {
                let mut words = rest.split(' ');
                let timeline = u32::from_str_radix(words.next()?, 16).ok()?;
                let (floor, id) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
                let mut times = words.map(|word| word.parse().ok().map(Duration::from_micros));
                let period = match times.next() {
                    Some(end) => {
                        let start = end?.saturating_sub(LENGTH);
                        let elapsed = times.next()??.saturating_sub(start);
                        Some(Period { cause: Cause::Promotion, start, length: LENGTH, elapsed })
                    }
                    None => None,
                };
                Self::Recorded { timeline, floor, id, period }
            }
            "due" | "unrecorded" => Self::Unrecorded { is_due: kind == "due" },
            "forbidden" => Self::Lacking(Obstacle::Permission(reason())),
            "unsupported" => Self::Lacking(Obstacle::Server(reason())),
            _ => return None,
        })
    }
}

/// An answer, and what follows from it for the connection that has received it.
#[derive(Debug)]
pub(super) struct Known {
    pub(super) answer: Answer,
    generation: u64,
    /// When the client must ask again, if ever.
    until: Option<Instant>,
    running: Option<Running>,
    condition: String,
}

/// A connection, and what may be sent over it.
pub(crate) struct Gate {
    pub(crate) connection: Arc<Connection>,
    /// `None` if no default grace period applies to the requests.
    pub(super) known: Option<Arc<Known>>,
}

impl Gate {
    /// The error for a request that could grant a lock, if that must wait.
    pub(crate) fn refusal(&self) -> Option<Error> {
        Some(self.known.as_ref()?.running?.refusal())
    }

    /// The period, unless the server has reported its end.
    pub(crate) fn running(&self) -> Option<Running> {
        self.known.as_ref()?.running.filter(|running| !running.period.left().is_zero())
    }

    /// The largest token that the database had at the start of the period.
    pub(crate) fn floor(&self) -> Option<u64> {
        let Answer::Recorded { floor, .. } = self.known.as_ref()?.answer else { return None };
        Some(floor)
    }

    /// A clause that skips a call, so that it returns no rows, if a pooler has moved on to another server.
    pub(crate) fn condition(&self) -> &str {
        self.known.as_ref().map_or("", |known| &known.condition)
    }

    pub(crate) fn protection(&self) -> Protection {
        match (self.running(), self.known.as_ref().map(|known| &known.answer)) {
            (Some(running), _) => Protection::Running(running.ends.since(clock::now())),
            (_, None) => Protection::Off,
            (_, Some(Answer::Lacking(obstacle))) => Protection::Lacking(obstacle.clone()),
            (_, Some(Answer::Unrecorded { is_due: true })) => Protection::Due(Cause::Promotion),
            _ => Protection::Ready,
        }
    }
}

impl DefaultGrace {
    /// Makes the next gate ask again, unless there is an obstacle.
    pub(crate) fn doubt(&self) {
        locked(&self.known).take_if(|known| !matches!(known.answer, Answer::Lacking(_)));
    }

    pub(super) fn recall(&self, connection: &Connection) -> Option<Arc<Known>> {
        locked(&self.known).clone().filter(|known| {
            known.generation == connection.generation && known.until.is_none_or(|until| clock::now() < until)
        })
    }

    pub(super) fn learn(&self, answer: Answer, connection: &Connection, schema: &str) -> Arc<Known> {
        let (mut running, mut condition) = (None, String::new());
        let until = match answer {
            Answer::Recorded { timeline, id, period, .. } => {
                running = self.acquaintance.meet(period);
                if connection.is_pooled {
                    condition = on_same_server(schema, timeline, id);
                }
                running.map(|running| running.ends)
            }
            Answer::Unrecorded { .. } => Some(clock::now()),
            Answer::Lacking(_) => Some(clock::now().plus(OBSTACLE_LIFETIME)),
        };
        let known = Arc::new(Known { answer, generation: connection.generation, until, running, condition });
        *locked(&self.known) = Some(known.clone());
        known
    }
}

/// A promoted standby has the record, but another timeline. Two standbys that are promoted in turn can have the same
/// timeline, but not the same record. On a standby the call goes ahead, and fails like any other write.
fn on_same_server(schema: &str, timeline: u32, id: u64) -> String {
    format!(
        " WHERE (SELECT CASE WHEN pg_is_in_recovery() THEN true \
         ELSE starts_with(pg_walfile_name(pg_current_wal_lsn()), '{timeline:08X}') \
         AND EXISTS (SELECT FROM \"{schema}\".tombstone \
         WHERE name = '' AND split_part(encode(claim, 'escape'), ' ', 5) = '{id}') END)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_answer_never_reads_as_a_period_that_is_over() {
        for text in ["", "recorded", "recorded x", "recorded 2 3", "recorded 2 3 4 7", "recorded 2 3 4 -1 5"]
        {
            assert_eq!(Answer::parse(text), None, "{text}");
        }
        let Some(Answer::Recorded { timeline: 10, floor: 3, id: 4, period: Some(period) }) =
            Answer::parse("recorded 0000000A 3 4 9000000 5000000")
        else {
            panic!("no period");
        };
        assert_eq!((period.end(), period.left()), (Duration::from_secs(9), Duration::from_secs(4)));
    }
}
