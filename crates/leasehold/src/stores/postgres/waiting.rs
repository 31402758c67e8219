//! Tracks this process's waiters, and when they need a heartbeat. No I/O.
//!
//! Nothing is ever released on a caller's behalf. An abandoned claim just gets no more heartbeats, so the
//! server skips it, and a grant that it already has expires.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use super::rows::{HandOff, Reply, attempt};
use crate::clock::collections::HashMap;
use crate::clock::host::{self, Branch};
use crate::clock::task::{locked, shielded};
use crate::clock::{self, Instant, Now};
use crate::store::{Woken, refresh_interval};
use crate::types::{Claim, ClaimId, Grant, Holder, Name, Ticket};

/// How often the first waiter polls if no message would announce its turn. Later ones poll less often.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How much later than its predecessor a waiter checks an expired lease.
const EXPIRY_STAGGER: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Waiters {
    table: Mutex<Table>,
    /// Signalled when a heartbeat may be due earlier than before.
    pub(super) rescheduled: Notify,
}

#[derive(Debug, Default)]
struct Table {
    waiters: HashMap<ClaimId, Waiter>,
    has_push: bool,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The request to queue it has no reply yet.
    Submitted,
    /// It gets its next heartbeat at `due`. If it `has_moved`, its caller has not seen its ticket.
    Queued { due: Instant, has_moved: bool },
    /// It has this grant, whose lease counts from `confirmed`.
    Granted(Grant),
    /// Its caller must resend it to learn more.
    Unknown,
}

#[derive(Debug)]
struct Waiter {
    ticket: Ticket,
    ttl: Duration,
    /// When it was submitted, or when its last answered heartbeat was sent. Replies to earlier
    /// requests are ignored, so every accepted hand-off is younger, and its lease can count from here.
    confirmed: Now,
    state: State,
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
        if let Some(waiter) = locked(&self.waiters.table).waiters.get_mut(&self.id) {
            waiter.last_active = clock::now();
        }
    }
}

impl Waiters {
    /// Must precede the request, because a hand-off can overtake its reply.
    pub(super) fn register(&self, claim: &Claim, sent: Now) -> Active<'_> {
        let waiters = &mut locked(&self.table).waiters;
        let wake = waiters.remove(&claim.id).map(|earlier| earlier.wake).unwrap_or_default();
        let waiter = Waiter {
            ticket: Ticket::new(claim),
            ttl: claim.ttl,
            confirmed: sent,
            state: State::Submitted,
            wake: wake.clone(),
            last_active: sent.boot,
        };
        waiters.insert(claim.id, waiter);
        Active { waiters: self, id: claim.id, wake }
    }

    /// Starts the heartbeats of a registered claim.
    pub(super) fn queued(&self, ticket: &Ticket) {
        self.update(ticket.id, |waiter, has_push| {
            if let State::Submitted = waiter.state {
                waiter.ticket = ticket.clone();
                waiter.state = State::Queued { due: waiter.next_heartbeat(has_push), has_moved: false };
            }
        });
        self.rescheduled.notify_one();
    }

    pub(super) fn forget(&self, id: ClaimId) {
        let waiter = locked(&self.table).waiters.remove(&id);
        if let Some(waiter) = waiter {
            waiter.wake.notify_one();
        }
    }

    pub(super) async fn wait_for_grant(&self, id: ClaimId) -> Woken {
        let wake = locked(&self.table).waiters.get(&id).map(|waiter| waiter.wake.clone());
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
        let waiters = &mut locked(&self.table).waiters;
        let Some(waiter) = waiters.get_mut(&id) else { return Some(Woken::Look) };
        let event = match &mut waiter.state {
            State::Queued { has_moved, .. } => {
                return std::mem::take(has_moved).then(|| Woken::Waiting(waiter.ticket.clone()));
            }
            State::Granted(grant) if clock::now().since(waiter.confirmed.boot) < grant.ttl / 2 => {
                Woken::Granted { grant: *grant, sent: waiter.confirmed }
            }
            // Resending the claim yields a lease of known age.
            State::Granted(_) => {
                host::reached(Branch::AgedHandOff);
                Woken::Look
            }
            State::Submitted | State::Unknown => Woken::Look,
        };
        waiters.remove(&id);
        Some(event)
    }

    pub(super) fn handed_off(&self, message: &str) {
        let Some(hand_off) = HandOff::parse(message) else { return };
        self.update(hand_off.claim, |waiter, _| {
            waiter.state = if hand_off.attempt >= attempt(waiter.confirmed.boot) {
                State::Granted(hand_off.grant)
            } else {
                host::reached(Branch::OvertakenHandOff);
                State::Unknown
            };
        });
    }

    /// Applies the reply to a heartbeat that was sent at `sent`. Without one, the claim must be resent.
    pub(super) fn refreshed(&self, id: ClaimId, sent: Now, reply: Option<Reply>) {
        self.update(id, |waiter, has_push| {
            let State::Queued { has_moved, .. } = waiter.state else { return };
            if sent.boot < waiter.confirmed.boot {
                return;
            }
            waiter.confirmed = sent;
            waiter.state = match reply {
                Some(Reply::Queued { ahead, holder }) => {
                    let has_moved = waiter.move_to(ahead, holder) || has_moved;
                    State::Queued { due: waiter.next_heartbeat(has_push), has_moved }
                }
                Some(Reply::Granted(grant)) => State::Granted(grant),
                _ => State::Unknown,
            };
        });
    }

    /// Passes `has_push` to `change`. Wakers are user code, so they run after the table is unlocked.
    fn update(&self, id: ClaimId, change: impl FnOnce(&mut Waiter, bool)) {
        let wake = {
            let Table { waiters, has_push } = &mut *locked(&self.table);
            let Some(waiter) = waiters.get_mut(&id) else { return };
            change(waiter, *has_push);
            match waiter.state {
                State::Submitted | State::Queued { has_moved: false, .. } => return,
                _ => waiter.wake.clone(),
            }
        };
        wake.notify_one();
    }

    pub(super) fn has_push(&self) -> bool {
        locked(&self.table).has_push
    }

    /// Hand-offs before this were not received, so every waiter gets one more heartbeat.
    pub(super) fn enable_push(&self) {
        let (mut table, now) = (locked(&self.table), clock::now());
        table.has_push = true;
        for waiter in table.waiters.values_mut() {
            if let State::Queued { due, .. } = &mut waiter.state {
                *due = now;
            }
        }
        self.rescheduled.notify_one();
    }

    /// Makes all waiters resend their claims. Messages were lost, and a new primary may lack their grants.
    pub(super) fn disconnected(&self) {
        let table = std::mem::take(&mut *locked(&self.table));
        for waiter in table.waiters.values() {
            waiter.wake.notify_one();
        }
    }

    pub(super) fn next_heartbeat(&self) -> Instant {
        locked(&self.table).waiters.values().filter_map(Waiter::due).min().unwrap_or(Instant::FAR)
    }

    /// Forgets abandoned claims. If any other is due, returns all that would be due before it is again, so
    /// that their schedules merge.
    pub(super) fn due(&self, now: Instant) -> Vec<Due> {
        let waiters = &mut locked(&self.table).waiters;
        waiters.retain(|_, waiter| {
            let is_wanted = Arc::strong_count(&waiter.wake) > 1
                || now.since(waiter.last_active) < refresh_interval(waiter.ttl);
            if !is_wanted {
                host::reached(Branch::AbandonedWaiter);
            }
            is_wanted
        });
        let due_by =
            |time| waiters.values().filter(move |waiter| waiter.due().is_some_and(|due| due <= time));
        let Some(interval) = due_by(now).map(|waiter| now.since(waiter.confirmed.boot)).max() else {
            return Vec::new();
        };
        due_by(now.plus(interval))
            .map(|waiter| Due { name: waiter.ticket.name.clone(), id: waiter.ticket.id, ttl: waiter.ttl })
            .collect()
    }
}

impl Waiter {
    fn due(&self) -> Option<Instant> {
        if let State::Queued { due, .. } = self.state { Some(due) } else { None }
    }

    /// Updates the ticket. Returns whether its position or its holder has changed.
    fn move_to(&mut self, ahead: u64, mut holder: Holder) -> bool {
        let place = |ticket: &Ticket| (ticket.ahead(), ticket.holder().map(|holder| holder.id));
        let before = place(&self.ticket);
        // A heartbeat for many locks omits most records.
        let known = self.ticket.holder().filter(|known| known.id == holder.id);
        holder.record = holder.record.or_else(|| known?.record.clone());
        self.ticket = self.ticket.clone().with_ahead(ahead).with_holder(Some(holder));
        place(&self.ticket) != before
    }

    fn next_heartbeat(&self, has_push: bool) -> Instant {
        let ahead = u32::try_from(self.ticket.ahead().unwrap_or(0)).unwrap_or(u32::MAX);
        let holder = self.ticket.holder();
        let lease = holder.and_then(|holder| holder.remaining).unwrap_or(Duration::MAX);
        let mut wait = lease.saturating_add(EXPIRY_STAGGER * ahead);
        if !has_push || holder.is_some_and(|holder| holder.foreign.is_some()) {
            wait = wait.min(POLL_INTERVAL * ahead.saturating_add(1)).min(MAX_POLL_INTERVAL);
        }
        clock::now().plus(wait).min(self.confirmed.boot.plus(refresh_interval(self.ttl)))
    }
}
