//! Keeps the number of Leases within its limit: counts them, deletes idle ones, and refuses further names.
//!
//! The count is an estimate, so that a new name need not wait for it. Processes that create Leases at the same
//! moment can exceed the limit by what they create in a second or so.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::list;
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::stores::kubernetes::client::connection::Client;
use crate::types::{Error, ErrorKind, Result};

/// A job's lock, history, schedule, pause and latest record, and the records of three ticks.
const LEASES_PER_JOB: usize = 8;
/// The same with the records of seven ticks: each stays for five minutes, and then until the next clean-up.
const LEASES_PER_MINUTELY_JOB: usize = 12;
/// A claim that makes room stops this far below the limit, so that it is not delayed for long.
const HEADROOM: usize = 100;

/// What to do about too many Leases.
pub(crate) fn fewer_names(max: usize) -> String {
    format!(
        "{max} Leases are enough for about {} scheduled jobs, or {} that run every minute; raise max_leases in \
         the URL for more. Each lock name keeps a Lease for an hour: for a lock per order, use Locks::striped or \
         another store",
        max / LEASES_PER_JOB,
        max / LEASES_PER_MINUTELY_JOB
    )
}

/// Lets something happen at most once per interval.
#[derive(Debug)]
struct Pace {
    interval: Duration,
    next: Mutex<Instant>,
}

impl Pace {
    fn every(seconds: u64) -> Self {
        Self { interval: Duration::from_secs(seconds), next: Mutex::new(clock::now()) }
    }

    /// If so, the next interval begins.
    fn is_due(&self) -> bool {
        let (now, mut next) = (clock::now(), locked(&self.next));
        let is_due = now >= *next;
        if is_due {
            *next = now.plus(self.interval);
        }
        is_due
    }

    fn end_interval(&self) {
        *locked(&self.next) = clock::now();
    }
}

#[derive(Debug)]
pub(crate) struct Census {
    client: Arc<Client>,
    max: usize,
    /// The last count, plus the creations that this process has begun since.
    leases: Mutex<usize>,
    counts: Pace,
    clean_ups: Pace,
    urgent_clean_ups: Pace,
    /// Held while a claim makes room, so that the others wait for the result.
    turn: tokio::sync::Mutex<()>,
}

impl Census {
    /// Takes the first count.
    pub(crate) async fn start(client: Arc<Client>, max: usize) -> Result<Arc<Self>> {
        let census = Self {
            client,
            max,
            leases: Mutex::default(),
            counts: Pace::every(1),
            clean_ups: Pace::every(300),
            urgent_clean_ups: Pace::every(60),
            turn: tokio::sync::Mutex::default(),
        };
        census.count_if_due(list::first_count(&census.client)).await;
        Ok(Arc::new(census))
    }

    pub(crate) fn max(&self) -> usize {
        self.max
    }

    /// Whether one more Lease may be created. If so, it is counted.
    pub(crate) fn admit(&self) -> bool {
        let mut leases = locked(&self.leases);
        let has_room = *leases < self.max;
        *leases += usize::from(has_room);
        has_room
    }

    /// Counts and cleans up in the background.
    pub(crate) fn after_creation(self: &Arc<Self>) {
        let census = self.clone();
        spawn_boxed(&self.client.runtime, async move {
            census.count_if_due(list::count(&census.client)).await;
            if census.clean_ups.is_due() {
                census.clean_up(usize::MAX).await;
            }
        });
    }

    /// For a claim that was not admitted. It cleans up by itself, because a short-lived process ends too soon to
    /// do that in the background.
    pub(crate) async fn make_room(self: Arc<Self>) -> Result<()> {
        let _turn = self.turn.lock().await;
        self.count_if_due(list::count(&self.client)).await;
        let excess = locked(&self.leases).checked_sub(self.max);
        if let Some(excess) = excess
            && self.urgent_clean_ups.is_due()
        {
            let wanted = excess.saturating_add(HEADROOM);
            if self.clean_up(wanted).await == wanted {
                // There may be more to delete, and busy jobs use up the headroom within the interval.
                self.urgent_clean_ups.end_interval();
            }
        }
        let (leases, max) = (*locked(&self.leases), self.max);
        if leases < max {
            return Ok(());
        }
        let what =
            format!("no room for a new name: the namespace has {leases} Leases, and the limit is {max}");
        Err(Error::rejected(what).with_passing_cause().advise(fewer_names(max)))
    }

    /// For a note that has exceeded the limit. Its writer holds a lock and waits, so this has a time limit.
    pub(crate) async fn make_room_after_note(self: Arc<Self>) -> Result<()> {
        let deadline = clock::now().plus(self.client.timeout);
        clock::timeout_at(deadline, self.make_room()).await.unwrap_or(Ok(()))
    }

    async fn count_if_due(&self, count: impl Future<Output = Result<usize>>) {
        if self.counts.is_due() {
            match count.await {
                Ok(count) => *locked(&self.leases) = count,
                // A role that may not list Leases would never learn that there is room again.
                Err(error) if error.kind() == ErrorKind::Rejected => *locked(&self.leases) = 0,
                Err(error) => tracing::debug!(%error, "the Leases were not counted"),
            }
        }
    }

    /// Returns the number of deleted Leases.
    async fn clean_up(&self, limit: usize) -> usize {
        let deleted = list::clean_up(self.client.clone(), limit).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "idle Leases were not cleaned up");
            0
        });
        let mut leases = locked(&self.leases);
        *leases = leases.saturating_sub(deleted);
        deleted
    }
}
