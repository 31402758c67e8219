//! What a call for a tick would find, read without the lock.

use std::time::SystemTime;

use futures_util::future::try_join4;

use crate::api::locks::Locks;
use crate::once::format::card::Card;
use crate::once::format::history::State;
use crate::once::format::orders::Orders;
use crate::once::format::record::Run;
use crate::once::format::slot::{self, Slot};
use crate::once::rules::tick::Call;
use crate::once::rules::verdict::{Verdict, decide};
use crate::once::run::look_up::concerns;
use crate::once::run::past_run::PastRun;
use crate::once::schedule::Schedule;
use crate::types::{CARD_KIND, Error, Name, ORDERS_KIND, Result};

/// The result of [`Locks::outlook`].
///
/// ```
/// # fn report(outlook: leasehold::once::Outlook) {
/// if let Some(warning) = outlook.disagreement {
///     eprintln!("warning: {warning}");
/// }
/// # }
/// ```
#[derive(Debug)]
#[doc(hidden)]
pub struct Outlook {
    /// How far the tick has got.
    pub state: TickState,
    /// A warning if the store has another line or zone.
    pub disagreement: Option<String>,
    /// The error with which a call would be refused.
    pub refusal: Option<Error>,
}

/// How far a tick has got.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::once::{Schedule, TickState};
/// let outlook = locks.outlook("report", &Schedule::cron_in("@daily", "UTC")?, std::time::UNIX_EPOCH).await?;
/// assert!(matches!(outlook.state, TickState::Undeclared));
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[doc(hidden)]
pub enum TickState {
    /// A call would be skipped, for this run or pause.
    Settled(Box<PastRun>),
    /// Its run is working, or has ended without a result.
    Unfinished,
    /// The line and zone were stored before it. It has had no run, or one that may be retried.
    Owed {
        /// The tick of the last run, or the time of the declaration. No tick has had a run since.
        since: SystemTime,
    },
    /// They were stored after it, or not at all.
    Undeclared,
}

impl Locks {
    /// Tells a scheduler whether a [call for `tick`](Schedule::for_tick) is worth making. It takes no lock, so only
    /// the call itself can decide to run.
    ///
    /// # Errors
    /// `Invalid` for an invalid name or tick, `Rejected` for a damaged pause, or any store error.
    ///
    /// # Cancel safety
    /// Safe: it only reads.
    ///
    /// # Round trips
    /// One. If the tick has had a run that does not settle it, also those of [`history`](Self::history).
    #[doc(hidden)]
    pub async fn outlook(
        &self,
        name: impl AsRef<[u8]>,
        schedule: &Schedule,
        tick: SystemTime,
    ) -> Result<Outlook> {
        let name = Name::new(name)?;
        let schedule = schedule.clone().for_tick(tick)?;
        let (card, orders, latest, own) = Box::pin(try_join4(
            self.reading(CARD_KIND, &name),
            self.reading(ORDERS_KIND, &name),
            self.run_in(slot::latest(&schedule), &name),
            self.run_in(Slot::at(&schedule, tick).kind(schedule.per), &name),
        ))
        .await?;
        let now = self.time_of(&card);
        let card = card.record().and_then(Card::decode).unwrap_or_default();
        let orders = Orders::of(&orders).map_err(|error| error.for_name(&name))?;
        let stopped = orders.stopped(&name).filter(|run| concerns(&schedule, run, now));
        let runs: Vec<_> = [latest, own, stopped].into_iter().flatten().collect();

        let settled_by = |run| TickState::Settled(Box::new(PastRun::new(&schedule, run, now)));
        let state = match decide(&schedule, Call { made: tick, granted: now }, &runs, &orders, now)? {
            Verdict::Done(run) => settled_by(run.clone()),
            Verdict::Paused(pause) => settled_by(pause.into_run(name)),
            Verdict::Due(_) if self.is_unfinished(&name, &card, tick, &runs).await? => TickState::Unfinished,
            Verdict::Due(_) if card.has_schedule(&schedule, now) && card.counts_for() <= Some(tick) => {
                TickState::Owed { since: card.counts_for().unwrap_or(tick) }
            }
            Verdict::Due(_) => TickState::Undeclared,
        };
        let refusal = schedule.check_eviction(&self.guarantees()).and(card.check_zone(&schedule, now)).err();
        Ok(Outlook { state, disagreement: card.disagreement(&schedule, now), refusal })
    }

    async fn run_in(&self, kind: String, name: &Name) -> Result<Option<Run>> {
        let note = self.note(name.as_bytes(), &kind).await?;
        Ok(note.map(|note| Run { name: name.clone(), kind, record: note.record }))
    }

    /// Whether the last run was for this tick, and has neither a record nor an end of its own. The history tells it
    /// from a run whose record an operator has cleared.
    async fn is_unfinished(&self, name: &Name, card: &Card, tick: SystemTime, runs: &[Run]) -> Result<bool> {
        let is_recorded = runs.iter().any(|run| run.token().is_some_and(|token| token.get() == card.token));
        if card.tick_of_run() != Some(tick) || is_recorded {
            return Ok(false);
        }
        let history = Box::pin(self.read_history(name.clone(), Some(card))).await?;
        let run = history.runs().iter().find(|run| run.token.get() == card.token);
        Ok(run.is_some_and(|run| !matches!(run.state, State::Succeeded | State::Failed)))
    }
}
