//! Tracks this process's waiters, and when they need a heartbeat. No I/O.
//!
//! Nothing is ever released on a caller's behalf. An abandoned claim just gets no more heartbeats, so the
//! server skips it, and a grant that it already has expires.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use super::rows::{HandOff, Reply, attempt};
use crate::clock::collections::HashMap;
use crate::clock::host::{self, Branch};
use crate::clock::task::{locked, shielded};
use crate::clock::{self, Instant, Now};
use crate::store::{Woken, refresh_interval};
use crate::types::{Claim, ClaimId, Grant, Name, Ticket};

/// How often the first waiter polls if no message would announce its turn. Later ones poll less often.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How much later than its predecessor a waiter checks an expired lease.
const EXPIRY_STAGGER: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Waiters {
    table: Mutex<HashMap<ClaimId, Waiter>>,
    has_push: AtomicBool,
    /// Signalled when a heartbeat may be due earlier than before.
    pub(super) rescheduled: Notify,
}

#[derive(Debug)]
struct Waiter {
    ticket: Ticket,
    ttl: Duration,
    /// When it was submitted, or when its last answered heartbeat was sent. Replies to earlier
    /// requests are ignored, so every accepted hand-off is younger, and its lease can count from here.
    confirmed: Now,
    /// The next heartbeat; `None` unless it is known to be queued.
    due: Option<Instant>,
    event: Option<Woken>,
    /// Every call that is submitting or awaiting the claim has a clone.
    wake: Arc<Notify>,
    /// When the last such call ended.
    last_active: Instant,
}

/// A claim to include in a heartbeat.
pub(super) struct Due {
    pub(super) name: Name,
    pub(super) id: ClaimId,
    pub(super) ttl: Duration,
}

/// Keeps a waiter from counting as abandoned.
pub(super) struct Active<'a> {
    waiters: &'a Waiters,
    id: ClaimId,
    wake: Arc<Notify>,
}

impl Drop for Active<'_> {
    fn drop(&mut self) {
        if let Some(waiter) = locked(&self.waiters.table).get_mut(&self.id) {
            waiter.last_active = clock::now();
        }
    }
}

impl Waiters {
    /// Must precede the request, because a hand-off can overtake its reply.
    pub(super) fn register(&self, claim: &Claim, sent: Now) -> Active<'_> {
        let mut table = locked(&self.table);
        let wake = table.remove(&claim.id).map(|earlier| earlier.wake).unwrap_or_default();
        let waiter = Waiter {
            ticket: Ticket::new(claim),
            ttl: claim.ttl,
            confirmed: sent,
            due: None,
            event: None,
            wake: wake.clone(),
            last_active: sent.boot,
        };
        table.insert(claim.id, waiter);
        Active { waiters: self, id: claim.id, wake }
    }

    /// Starts the heartbeats of a registered claim.
    pub(super) fn queued(&self, ticket: &Ticket) {
        if let Some(waiter) = locked(&self.table).get_mut(&ticket.id).filter(|it| it.event.is_none()) {
            waiter.ticket = ticket.clone();
            waiter.schedule(self.has_push());
        }
        self.rescheduled.notify_one();
    }

    pub(super) fn forget(&self, id: ClaimId) {
        let waiter = locked(&self.table).remove(&id);
        if let Some(waiter) = waiter {
            waiter.wake.notify_one();
        }
    }

    pub(super) async fn wait_for_grant(&self, id: ClaimId) -> Woken {
        let wake = locked(&self.table).get(&id).map(|waiter| waiter.wake.clone());
        let Some(wake) = wake else { return Woken::Look };
        let active = Active { waiters: self, id, wake };
        loop {
            if let Some(event) = self.take_event(id) {
                return event;
            }
            shielded(active.wake.notified()).await;
        }
    }

    fn take_event(&self, id: ClaimId) -> Option<Woken> {
        let mut table = locked(&self.table);
        let Some(waiter) = table.get_mut(&id) else { return Some(Woken::Look) };
        let event = match waiter.event.take() {
            None if waiter.due.is_some() => return None,
            moved @ Some(Woken::Waiting(_)) => return moved,
            // Otherwise resending the claim yields a lease of known age.
            Some(Woken::Granted { grant, sent }) if clock::now().since(sent.boot) < grant.ttl / 2 => {
                Woken::Granted { grant, sent }
            }
            Some(Woken::Granted { .. }) => {
                host::reached(Branch::AgedHandOff);
                Woken::Look
            }
            _ => Woken::Look,
        };
        table.remove(&id);
        Some(event)
    }

    pub(super) fn handed_off(&self, message: &str) {
        let Some(hand_off) = HandOff::parse(message) else { return };
        self.update(hand_off.claim, |waiter| {
            let is_current = hand_off.attempt >= attempt(waiter.confirmed.boot);
            if !is_current {
                host::reached(Branch::OvertakenHandOff);
            }
            waiter.finish(is_current.then_some(hand_off.grant));
        });
    }

    /// Applies the reply to a heartbeat that was sent at `sent`. Without one, the claim must be resent.
    pub(super) fn refreshed(&self, id: ClaimId, sent: Now, reply: Option<Reply>) {
        self.update(id, |waiter| match reply {
            _ if waiter.due.is_none() || sent.boot < waiter.confirmed.boot => {}
            Some(Reply::Queued { ahead, mut holder }) => {
                // A heartbeat for many locks omits most records.
                let known = waiter.ticket.holder().filter(|known| known.id == holder.id);
                holder.record = holder.record.or_else(|| known?.record.clone());
                let state = |ticket: &Ticket| (ticket.ahead(), ticket.holder().map(|holder| holder.id));
                let ticket = waiter.ticket.clone().with_ahead(ahead).with_holder(Some(holder));
                if state(&ticket) != state(&waiter.ticket) {
                    waiter.event = Some(Woken::Waiting(ticket.clone()));
                }
                (waiter.ticket, waiter.confirmed) = (ticket, sent);
                waiter.schedule(self.has_push());
            }
            Some(Reply::Granted(grant)) => {
                waiter.confirmed = sent;
                waiter.finish(Some(grant));
            }
            _ => waiter.finish(None),
        });
    }

    /// Wakers are user code, so they run after the table is unlocked.
    fn update(&self, id: ClaimId, change: impl FnOnce(&mut Waiter)) {
        let wake = locked(&self.table).get_mut(&id).and_then(|waiter| {
            change(waiter);
            waiter.event.is_some().then(|| waiter.wake.clone())
        });
        if let Some(wake) = wake {
            wake.notify_one();
        }
    }

    pub(super) fn has_push(&self) -> bool {
        self.has_push.load(Ordering::Relaxed)
    }

    /// Hand-offs before this were not received, so every waiter gets one more heartbeat.
    pub(super) fn enable_push(&self) {
        let (mut table, now) = (locked(&self.table), clock::now());
        self.has_push.store(true, Ordering::Relaxed);
        table.values_mut().for_each(|waiter| waiter.due = waiter.due.map(|_| now));
        self.rescheduled.notify_one();
    }

    /// Makes all waiters resend their claims. Messages were lost, and a new primary may lack their grants.
    pub(super) fn disconnected(&self) {
        self.has_push.store(false, Ordering::Relaxed);
        let waiters = std::mem::take(&mut *locked(&self.table));
        for waiter in waiters.values() {
            waiter.wake.notify_one();
        }
    }

    pub(super) fn next_heartbeat(&self) -> Instant {
        locked(&self.table).values().filter_map(|waiter| waiter.due).min().unwrap_or(Instant::FAR)
    }

    /// Forgets abandoned claims. If any other is due, returns all that would be due before it is again, so
    /// that their schedules merge.
    pub(super) fn due(&self, now: Instant) -> Vec<Due> {
        let mut table = locked(&self.table);
        table.retain(|_, waiter| {
            let is_wanted = Arc::strong_count(&waiter.wake) > 1
                || now.since(waiter.last_active) < refresh_interval(waiter.ttl);
            if !is_wanted {
                host::reached(Branch::AbandonedWaiter);
            }
            is_wanted
        });
        let overdue = table.values().filter(|waiter| waiter.due.is_some_and(|due| due <= now));
        let Some(interval) = overdue.map(|waiter| now.since(waiter.confirmed.boot)).max() else {
            return Vec::new();
        };
        table
            .values()
            .filter(|waiter| waiter.due.is_some_and(|due| due <= now.plus(interval)))
            .map(|waiter| Due { name: waiter.ticket.name.clone(), id: waiter.ticket.id, ttl: waiter.ttl })
            .collect()
    }
}

impl Waiter {
    fn finish(&mut self, grant: Option<Grant>) {
        self.event = Some(grant.map_or(Woken::Look, |grant| Woken::Granted { grant, sent: self.confirmed }));
        self.due = None;
    }

    fn schedule(&mut self, has_push: bool) {
        let ahead = u32::try_from(self.ticket.ahead().unwrap_or(0)).unwrap_or(u32::MAX);
        let holder = self.ticket.holder();
        let lease = holder.and_then(|holder| holder.remaining).unwrap_or(Duration::MAX);
        let mut wait = lease.saturating_add(EXPIRY_STAGGER * ahead);
        if !has_push || holder.is_some_and(|holder| holder.foreign.is_some()) {
            wait = wait.min(POLL_INTERVAL * ahead.saturating_add(1)).min(MAX_POLL_INTERVAL);
        }
        self.due = Some(clock::now().plus(wait).min(self.confirmed.boot.plus(refresh_interval(self.ttl))));
    }
}
