//! Decides what the refresh task does next, and applies its results.

use std::time::Duration;

use super::queue::LockState;
use super::waiter::Event;
use super::{Attempt, WaiterTable};
use crate::clock::{self, Instant, Now};
use crate::store::alive_for;
use crate::types::{ClaimId, Grant, Name};

/// The maximum delay before a failed refresh is retried.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A due refresh of all waiters for one lock.
#[derive(Debug)]
pub(crate) struct DueRefresh {
    pub(crate) name: Name,
    pub(crate) attempt: Attempt,
    pub(crate) sent: Now,
    pub(crate) claims: Vec<ClaimId>,
    pub(crate) ttl: Duration,
}

/// Work for the refresh task.
#[derive(Debug)]
pub(crate) struct Work {
    pub(crate) due: Vec<DueRefresh>,
    pub(crate) orphans: Vec<(Name, ClaimId)>,
    /// The locks to add to the index.
    pub(crate) unlisted: Vec<Name>,
    /// When the next work is due.
    pub(crate) next: Instant,
    pub(crate) is_idle: bool,
}

impl WaiterTable {
    /// Collects the work that is due. The refresh task calls this until it is idle.
    pub(crate) fn collect(&self) -> Work {
        let sent = clock::read();
        let now = sent.boot;
        let mut guard = self.table();
        let table = &mut *guard;
        let (number, sent) = table.attempt(sent, Duration::ZERO);
        let mut due = Vec::new();
        for (name, queue) in &mut table.queues {
            if queue.due > now || queue.in_flight {
                continue;
            }
            // Abandoned claims are not refreshed.
            let mut gone = Vec::new();
            queue.claims.retain(|id| {
                let wanted = table.waiters.get(id).is_some_and(|waiter| waiter.is_wanted(now));
                if !wanted {
                    gone.push(*id);
                }
                wanted
            });
            for id in gone {
                let Some(waiter) = table.waiters.get_mut(&id) else { continue };
                waiter.dormant = true;
                if matches!(waiter.event.take(), Some(Event::Granted(..))) && self.ledger.reap(id, true) {
                    table.new_orphans.push(id);
                    table.orphans.insert(id, name.clone());
                }
            }
            if queue.claims.is_empty() {
                continue;
            }
            queue.ttl = queue
                .claims
                .iter()
                .filter_map(|id| table.waiters.get(id))
                .map(|waiter| waiter.ttl)
                .min()
                .unwrap_or(queue.ttl);
            queue.due = queue.next_refresh(sent);
            queue.in_flight = true;
            let window = alive_for(queue.ttl);
            let attempt = Attempt { number, window, ..Attempt::default() };
            queue.remember(number, sent);
            queue.refresh = Some((number, sent));
            let claims = queue.claims.iter().copied().collect();
            due.push(DueRefresh { name: name.clone(), attempt, sent, claims, ttl: queue.ttl });
        }
        table.queues.retain(|_, queue| !queue.claims.is_empty());
        let orphans = std::mem::take(&mut table.new_orphans).into_iter();
        let orphans: Vec<_> = orphans.filter_map(|id| Some((table.orphans.get(&id)?.clone(), id))).collect();
        let next = table.queues.values().filter(|queue| !queue.in_flight).map(|queue| queue.due).min();
        let unlisted = table.unlisted.take(now);
        let next = next.unwrap_or(Instant::FAR).min(table.unlisted.due());
        let is_idle = table.is_idle();
        table.planned = Some(next);
        Work { due, orphans, unlisted, next, is_idle }
    }

    /// Records that the release of an orphan has finished, successfully or not.
    pub(crate) fn orphan_released(&self, id: ClaimId, may_arrive_late: bool) {
        self.table().orphans.remove(&id);
        self.ledger.reaped(id, !may_arrive_late);
        self.wake.notify_one();
    }

    /// Marks the refresh task as stopped, or returns false if there is new work.
    pub(crate) fn retire(&self) -> bool {
        let mut table = self.table();
        let is_idle = table.is_idle();
        if is_idle {
            table.planned = None;
        }
        is_idle
    }

    /// Delivers a grant found by a refresh sent at `sent`. Its message was lost or is still in flight.
    pub(crate) fn holds(&self, id: ClaimId, grant: Grant, sent: Now) {
        if let Some(waiter) = self.table().waiters.get_mut(&id)
            && !matches!(waiter.event, Some(Event::Granted(..)))
            && waiter.registered_at <= sent.boot
        {
            waiter.notify(Event::Granted(grant, sent));
        }
    }

    /// Applies a refresh reply. A negative rank means that the claim is not queued.
    pub(crate) fn refreshed(&self, due: &DueRefresh, ranks: &[i64], state: &LockState) {
        let now = clock::now();
        let mut guard = self.table();
        let table = &mut *guard;
        let (mut first, mut is_unlisted) = (u64::MAX, false);
        for (id, rank) in due.claims.iter().zip(ranks) {
            let Some(waiter) = table.waiters.get_mut(id) else { continue };
            waiter.acknowledged = waiter.acknowledged.max(due.attempt.number);
            match u64::try_from(*rank) {
                Ok(ahead) => {
                    first = first.min(ahead);
                    if waiter.channel.as_ref() != Some(&table.channel) {
                        // Its queue entry names a channel that is no longer subscribed.
                        waiter.notify(Event::Resubmit);
                    }
                    if waiter.ticket.ahead() != Some(ahead) {
                        let ticket =
                            waiter.ticket.clone().with_ahead(ahead).with_holder(state.holder.clone());
                        waiter.ticket = ticket;
                        waiter.notify(Event::Moved);
                        // The holds ahead may all be short.
                        is_unlisted = true;
                    }
                }
                // This includes the holder, whose pending grant takes precedence.
                Err(_) => waiter.notify(Event::Resubmit),
            }
        }
        if let Some(queue) = table.queues.get_mut(&due.name) {
            queue.in_flight = false;
            queue.failing = None;
            queue.due = queue.due.min(queue.next_poll(now, first, state));
            is_unlisted |= queue.lists_for_holder(now, state);
        }
        if is_unlisted {
            self.list_later(table, &due.name);
        }
        self.plan(table, &due.name);
    }

    /// Schedules the retry of a failed refresh. After a rejection, or a whole TTL of failures, each waiter
    /// resubmits and so gets the error.
    pub(crate) fn failed(&self, due: &DueRefresh, is_rejected: bool) {
        let now = clock::now();
        let mut guard = self.table();
        let table = &mut *guard;
        let Some(queue) = table.queues.get_mut(&due.name) else { return };
        queue.in_flight = false;
        if !is_rejected && now.since(*queue.failing.get_or_insert(due.sent.boot)) < due.ttl {
            queue.due = queue.due.min(now.plus(MAX_RETRY_DELAY / 2 + clock::jitter(MAX_RETRY_DELAY / 2)));
        } else {
            queue.failing = None;
            for id in &due.claims {
                if let Some(waiter) = table.waiters.get_mut(id) {
                    waiter.notify(Event::Resubmit);
                }
            }
        }
        self.plan(table, &due.name);
    }
}
