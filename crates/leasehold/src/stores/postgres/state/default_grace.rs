//! The default grace period: a promoted standby grants nothing for a few seconds, while running holders reclaim their
//! locks. `sql/default_grace.sql` decides when one is due.
//!
//! A server becomes a standby only by restarting, so a direct connection asks until the period is over, and can then
//! rely on that answer. A pooler's connection outlives its server, so each of its calls also compares the timeline.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join;
use tokio::sync::Notify;

use super::shared::{Access, StoreContext};
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::grace::Protection;
use crate::store::grace::default::{Acquaintance, Cause, Obstacle, Period, Running, Watched};
use crate::stores::postgres::client::Connection;
use crate::stores::postgres::format::rows::malformed;
use crate::stores::postgres::schema::{self, blocks};
use crate::types::{Error, Escaped, Held, Result};

/// A holder takes up to 5 s to notice that its server has fallen silent.
const LENGTH: Duration = Duration::from_secs(6);
/// How long an obstacle is remembered. The role may get its privilege, and a pooler may move to another server.
const OBSTACLE_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct DefaultGrace {
    known: Mutex<Option<Arc<Known>>>,
    acquaintance: Acquaintance,
    watched: Watched,
    watch_needed: Notify,
    renewed: Notify,
}

/// The result of `sql/default_grace.sql`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Answer {
    /// The timeline has a record, and perhaps a period, which may have ended.
    Recorded {
        timeline: u32,
        period: Option<Period>,
    },
    /// It has none, because the client has only looked, or because there is no schema.
    Unrecorded {
        is_due: bool,
    },
    Lacking(Obstacle),
}

impl Answer {
    fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once(' ').unwrap_or((text, ""));
        let reason = || Escaped(rest.as_bytes()).to_string();
        Some(match kind {
            "recorded" => {
                let mut words = rest.split(' ');
                let timeline = u32::from_str_radix(words.next()?, 16).ok()?;
                let mut times = words.map(|word| word.parse().ok().map(Duration::from_micros));
                let period = match times.next() {
                    Some(end) => {
                        let start = end?.saturating_sub(LENGTH);
                        let elapsed = times.next()??.saturating_sub(start);
                        Some(Period { cause: Cause::Promotion, start, length: LENGTH, elapsed })
                    }
                    None => None,
                };
                Self::Recorded { timeline, period }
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
struct Known {
    answer: Answer,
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
    known: Option<Arc<Known>>,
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

    /// A clause that skips a call, so that it returns no rows, if a pooler has moved on to another timeline.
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

    fn recall(&self, connection: &Connection) -> Option<Arc<Known>> {
        locked(&self.known).clone().filter(|known| {
            known.generation == connection.generation && known.until.is_none_or(|until| clock::now() < until)
        })
    }

    fn learn(&self, answer: Answer, connection: &Connection) -> Arc<Known> {
        let (mut running, mut condition) = (None, String::new());
        let until = match answer {
            Answer::Recorded { timeline, period } => {
                running = self.acquaintance.meet(period);
                if connection.is_pooled {
                    condition = on_timeline(timeline);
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

/// On a standby the call goes ahead, and fails like any other write.
fn on_timeline(timeline: u32) -> String {
    format!(
        " WHERE (SELECT CASE WHEN pg_is_in_recovery() THEN true \
         ELSE starts_with(pg_walfile_name(pg_current_wal_lsn()), '{timeline:08X}') END)"
    )
}

impl StoreContext {
    /// Call this before any request that can grant a lock, or hand one on. It starts a period that is due, except for
    /// `Access::Read`.
    pub(crate) async fn gate(&self, access: Access) -> Result<Gate> {
        let (mut gate, config) = (self.open_gate().await?, &self.connector.config);
        if !config.has_default_grace() {
            return Ok(gate);
        }
        let known = match self.default_grace.recall(&gate.connection) {
            Some(known) => known,
            None => Box::pin(self.learn(access, &gate.connection)).await?,
        };
        if let Answer::Lacking(obstacle) = &known.answer
            && access != Access::Read
        {
            self.default_grace.acquaintance.warn(obstacle, &self.connector.location, &config.setup);
        }
        gate.known = Some(known);
        Ok(gate)
    }

    /// The gate for names that skip the period.
    pub(crate) async fn open_gate(&self) -> Result<Gate> {
        Ok(Gate { connection: self.checked_connection().await?, known: None })
    }

    async fn learn(&self, access: Access, connection: &Connection) -> Result<Arc<Known>> {
        let mut answer = self.ask(access, connection).await?;
        let lacks_schema = Answer::Unrecorded { is_due: true };
        // The standby was promoted before it had received the schema.
        if access == Access::Claim && answer == lacks_schema {
            self.has_schema_for(access, connection).await?;
            answer = self.ask(access, connection).await?;
            if answer == lacks_schema {
                return Err(schema::incomplete(&self.connector.config));
            }
        }
        Ok(self.default_grace.learn(answer, connection))
    }

    async fn ask(&self, access: Access, connection: &Connection) -> Result<Answer> {
        if !connection.has_plpgsql {
            let needs = "the role needs USAGE on the language plpgsql";
            return Ok(Answer::Lacking(Obstacle::Permission(needs.into())));
        }
        let config = &self.connector.config;
        match blocks::default_grace(connection, config, LENGTH, access != Access::Read).await {
            Ok(text) => Answer::parse(&text).ok_or_else(malformed),
            Err(error) if error.is_transient() || error.has_passing_cause() => Err(error),
            // Whatever works without the period must go on working.
            Err(error) => Ok(Answer::Lacking(Obstacle::Server(error.to_string()))),
        }
    }

    /// Runs `renewal`. A period that is due then starts in the background, instead of with the first claim.
    pub(crate) async fn renewing<T>(
        &self,
        held: &[&Held],
        renewal: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let applies =
            self.connector.config.has_default_grace() && held.iter().any(|it| !it.name.skips_default_grace());
        if applies {
            self.connector.hurry();
            if self.default_grace.watched.add(held.iter().copied()) {
                self.default_grace.watch_needed.notify_one();
            }
        }
        let reply = renewal.await?;
        if applies {
            self.default_grace.renewed.notify_one();
        }
        Ok(reply)
    }
}

/// Asks the server on behalf of the holders.
pub(crate) async fn run(shared: Arc<StoreContext>) {
    let DefaultGrace { watched, watch_needed, renewed, .. } = &shared.default_grace;
    let start = async {
        loop {
            renewed.notified().await;
            // The next claim asks again, and reports the error.
            drop(shared.gate(Access::Update).await);
        }
    };
    let watch = async {
        loop {
            watch_needed.notified().await;
            while watched.next().await {
                shared.connector.hurry();
                shared.default_grace.doubt();
                if !shared.gate(Access::Update).await.is_ok_and(|gate| gate.running().is_none()) {
                    shared.revalidation_needed.notify_one();
                }
            }
        }
    };
    join(start, watch).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_answer_never_reads_as_a_period_that_is_over() {
        for text in ["", "recorded", "recorded x", "recorded 2 7000000", "recorded 2 -1 5", "recorded 2 7 x"]
        {
            assert_eq!(Answer::parse(text), None, "{text}");
        }
        let Some(Answer::Recorded { timeline: 10, period: Some(period) }) =
            Answer::parse("recorded 0000000A 9000000 5000000")
        else {
            panic!("no period");
        };
        assert_eq!((period.end(), period.left()), (Duration::from_secs(9), Duration::from_secs(4)));
    }
}
