//! A waiting claim of this process.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::{Instant, Now};
use crate::store::alive_for;
use crate::types::{Claim, Grant, Ticket};

#[derive(Debug)]
pub(super) struct LocalWaiter {
    pub(super) ticket: Ticket,
    pub(super) ttl: Duration,
    pub(super) wake: Arc<Notify>,
    pub(super) awaiting_tasks: u32,
    /// When it was registered. A refresh from before then may show a grant that has been released since.
    pub(super) registered_at: Instant,
    /// When its caller last submitted or awaited it.
    pub(super) last_active: Instant,
    pub(super) event: Option<Event>,
    /// Its first attempt, or the latest that got a reply. A message that echoes an earlier one may be stale.
    pub(super) acknowledged: u64,
    /// Its join time in microseconds on the server's clock, or 0 if unknown. Restores its position if the
    /// server loses the entry.
    pub(super) since: u64,
    /// The channel it was last submitted with.
    pub(super) channel: Option<Arc<str>>,
    /// Whether it seems abandoned. It may still be queued, so it must not join twice if its caller returns.
    pub(super) dormant: bool,
}

#[derive(Debug)]
pub(super) enum Event {
    Granted(Grant, Now),
    Moved,
    Resubmit,
}

impl LocalWaiter {
    pub(super) fn new(claim: &Claim, attempt: u64, now: Instant) -> Self {
        Self {
            ticket: Ticket::new(claim),
            ttl: claim.ttl,
            wake: Arc::default(),
            awaiting_tasks: 0,
            registered_at: now,
            last_active: now,
            event: None,
            acknowledged: attempt,
            since: 0,
            channel: None,
            dormant: false,
        }
    }

    pub(super) fn notify(&mut self, event: Event) {
        // Precedence: `Granted`, then `Resubmit`, then `Moved`.
        let is_superseded = match (&self.event, &event) {
            (Some(Event::Granted(..)), Event::Moved | Event::Resubmit) => true,
            (held, event) => matches!((held, event), (Some(Event::Resubmit), Event::Moved)),
        };
        if !is_superseded {
            self.event = Some(event);
        }
        self.wake.notify_one();
    }

    pub(super) fn is_wanted(&self, now: Instant) -> bool {
        self.awaiting_tasks > 0 || self.last_active.plus(alive_for(self.ttl)) > now
    }
}
