//! Decides when this process's waiters need a heartbeat, and which hand-offs they accept. No I/O.
//!
//! Nothing is ever released on a caller's behalf. An abandoned claim just gets no more heartbeats, so the
//! server skips it, and a grant that it already has expires.

use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::host::{self, Branch};
use crate::clock::{self, Instant, Now};
use crate::store::{Woken, refresh_interval};
use crate::stores::common::waiters::{
    Call, HasTable, News, Phase, SharedTable, Table, Waiter, next_hand_off,
};
use crate::stores::postgres::format::rows::{HandOff, Reply, attempt};
use crate::types::{Claim, ClaimId, Grant, Held, Holder, Name, Ticket};

/// How often the first waiter polls if no message would announce its turn. Later ones poll less often.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How much later than its predecessor a waiter checks an expired lease.
const EXPIRY_STAGGER: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(crate) struct Waiters {
    book: SharedTable<Book>,
    /// Signalled when a heartbeat may be due earlier than before.
    pub(crate) rescheduled: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct Book {
    table: Table<Heartbeat, ()>,
    has_push: bool,
}

#[derive(Debug)]
pub(crate) struct Heartbeat {
    /// When the claim was submitted, or when its last answered heartbeat was sent. Replies to earlier
    /// requests are ignored, so every accepted hand-off is younger, and its lease can count from here.
    confirmed: Now,
    /// When the claim gets its next heartbeat, while it is queued.
    due: Instant,
}

/// A claim to include in a heartbeat.
pub(crate) struct Due {
    pub(crate) name: Name,
    pub(crate) id: ClaimId,
    pub(crate) ttl: Duration,
}

impl HasTable for Book {
    type Claim = Heartbeat;
    type Lock = ();

    fn table(&mut self) -> &mut Table<Heartbeat, ()> {
        &mut self.table
    }

    fn take_news(&mut self, id: ClaimId, now: Instant) -> Option<Woken> {
        match self.table.take(id)? {
            // Resending the claim yields a lease of known age.
            Woken::Granted { grant, sent } if now.since(sent.boot) >= grant.ttl / 2 => {
                host::reached(Branch::AgedHandOff);
                Some(Woken::Look)
            }
            Woken::Look => {
                self.table.remove(id);
                Some(Woken::Look)
            }
            woken => Some(woken),
        }
    }
}

impl Waiters {
    /// Registers a claim as a waiter. Call this before sending the request, because a hand-off can overtake
    /// the reply.
    pub(crate) fn register(&self, claim: &Claim, sent: Now) -> Option<Call<'_, Book>> {
        let (mut book, heartbeat) = (self.book.lock(), Heartbeat { confirmed: sent, due: Instant::FAR });
        book.table.register(claim, sent.boot, refresh_interval(claim.ttl), heartbeat);
        book.begin_call(claim.id)
    }

    /// Starts the heartbeats of a registered claim.
    pub(crate) fn queued(&self, ticket: &Ticket) {
        let Book { table, has_push } = &mut *self.book.lock();
        table.update(ticket.id, |waiter| {
            waiter.ticket = ticket.clone();
            waiter.data.due = next_heartbeat(waiter, *has_push, clock::now());
            waiter.learn(News::Queued);
        });
        self.rescheduled.notify_one();
    }

    pub(crate) fn forget(&self, id: ClaimId) {
        self.book.lock().table.remove(id);
    }

    pub(crate) async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        self.book.wait_for_grant(ticket).await
    }

    /// Waits for a hand-off to a waiter that is withdrawing.
    pub(crate) async fn pushed_grant(&self, held: &Held) -> Option<Grant> {
        let ticket = self.book.lock().table.find(&held.name, held.id)?.ticket.clone();
        next_hand_off(|| self.wait_for_grant(&ticket)).await
    }

    pub(crate) fn handed_off(&self, message: &str) {
        let Some(hand_off) = HandOff::parse(message) else { return };
        self.book.lock().table.update(hand_off.claim, |waiter| {
            let confirmed = waiter.data.confirmed;
            if hand_off.attempt >= attempt(confirmed.boot) {
                waiter.learn(News::Granted(hand_off.grant, confirmed));
            } else {
                host::reached(Branch::OvertakenHandOff);
                waiter.learn(News::Unsure);
            }
        });
    }

    /// Applies the reply to a heartbeat that was sent at `sent`. Without a reply, the claim must be resent.
    pub(crate) fn refreshed(&self, id: ClaimId, sent: Now, reply: Option<Reply>) {
        let Book { table, has_push } = &mut *self.book.lock();
        table.update(id, |waiter| {
            if due_at(waiter).is_none() || sent.boot < waiter.data.confirmed.boot {
                return;
            }
            waiter.data.confirmed = sent;
            match reply {
                Some(Reply::Queued { ahead, holder }) => {
                    move_to(waiter, ahead, holder);
                    waiter.data.due = next_heartbeat(waiter, *has_push, clock::now());
                }
                Some(Reply::Granted(grant)) => waiter.learn(News::Granted(grant, waiter.data.confirmed)),
                _ => waiter.learn(News::Unsure),
            }
        });
    }

    pub(crate) fn has_push(&self) -> bool {
        self.book.lock().has_push
    }

    /// Records that notifications arrive. Earlier hand-offs were not received, so every waiter gets one more
    /// heartbeat.
    pub(crate) fn enable_push(&self) {
        let (mut book, now) = (self.book.lock(), clock::now());
        book.has_push = true;
        book.table.update_all(|waiter| waiter.data.due = now);
        self.rescheduled.notify_one();
    }

    /// Makes all waiters resend their claims. Messages were lost, and a new primary may lack their grants.
    pub(crate) fn disconnected(&self) {
        let mut book = self.book.lock();
        book.has_push = false;
        book.table.remove_if(|_| true);
    }

    pub(crate) fn next_heartbeat(&self) -> Instant {
        self.book.lock().table.waiters().filter_map(due_at).min().unwrap_or(Instant::FAR)
    }

    /// Forgets abandoned claims, and returns the claims for the next heartbeat. If any claim is due, the
    /// result includes all that would become due before that claim's following heartbeat, so that their
    /// schedules merge.
    pub(crate) fn due(&self, now: Instant) -> Vec<Due> {
        let table = &mut self.book.lock().table;
        if table.remove_if(|waiter| !waiter.is_wanted(now)) > 0 {
            host::reached(Branch::AbandonedWaiter);
        }
        let due_by = |time| table.waiters().filter(move |it| due_at(it).is_some_and(|due| due <= time));
        let Some(interval) = due_by(now).map(|waiter| now.since(waiter.data.confirmed.boot)).max() else {
            return Vec::new();
        };
        due_by(now.plus(interval))
            .map(|waiter| Due { name: waiter.ticket.name.clone(), id: waiter.ticket.id, ttl: waiter.ttl })
            .collect()
    }
}

/// When a waiter gets its next heartbeat, if it needs any.
fn due_at(waiter: &Waiter<Heartbeat>) -> Option<Instant> {
    matches!(waiter.phase(), Phase::Queued | Phase::Moved).then_some(waiter.data.due)
}

/// Updates the ticket, and notifies the waiter if its position or the holder has changed.
fn move_to(waiter: &mut Waiter<Heartbeat>, ahead: u64, mut holder: Holder) {
    let place = |ticket: &Ticket| (ticket.ahead(), ticket.holder().map(|holder| holder.id));
    let before = place(&waiter.ticket);
    // A heartbeat for many locks omits most records.
    let known = waiter.ticket.holder().filter(|known| known.id == holder.id);
    holder.record = holder.record.or_else(|| known?.record.clone());
    waiter.ticket = waiter.ticket.clone().with_ahead(ahead).with_holder(Some(holder));
    if place(&waiter.ticket) != before {
        waiter.learn(News::Moved);
    }
}

fn next_heartbeat(waiter: &Waiter<Heartbeat>, has_push: bool, now: Instant) -> Instant {
    let ahead = u32::try_from(waiter.ticket.ahead().unwrap_or(0)).unwrap_or(u32::MAX);
    let holder = waiter.ticket.holder();
    let lease = holder.and_then(|holder| holder.remaining).unwrap_or(Duration::MAX);
    let mut wait = lease.saturating_add(EXPIRY_STAGGER * ahead);
    if !has_push || holder.is_some_and(|holder| holder.foreign.is_some()) {
        wait = wait.min(POLL_INTERVAL * ahead.saturating_add(1)).min(MAX_POLL_INTERVAL);
    }
    now.plus(wait).min(waiter.data.confirmed.boot.plus(refresh_interval(waiter.ttl)))
}
