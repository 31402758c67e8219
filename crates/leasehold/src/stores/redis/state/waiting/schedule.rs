//! Decides what the refresh task does next, and applies its results.

use std::time::Duration;

use super::queue::Occupancy;
use super::{Attempt, Book, Waiters};
use crate::clock::{self, Instant, Now};
use crate::store::alive_for;
use crate::stores::common::waiters::{News, Phase};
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

impl Book {
    fn is_idle(&self) -> bool {
        self.table.locks().len() == 0 && self.agenda.orphans() == 0
    }
}

impl Waiters {
    /// Collects the work that is due. The refresh task calls this until it is idle.
    pub(crate) fn collect(&self) -> Work {
        let (sent, book) = (clock::read(), &mut *self.book.lock());
        let number = book.attempts.begin(sent);
        let due = book.table.locks().filter(|(_, queue)| queue.next_due() <= sent.boot);
        let names: Vec<Name> = due.map(|(name, _)| name.clone()).collect();
        let due = names.into_iter().filter_map(|name| self.begin_refresh(book, name, number, sent)).collect();
        let (orphans, unlisted) = (book.agenda.begin_releases(), book.agenda.unlisted.take(sent.boot));
        let refreshes = book.table.locks().map(|(_, queue)| queue.next_due());
        book.agenda.planned = refreshes.fold(book.agenda.unlisted.due(), Instant::min);
        Work { due, orphans, unlisted, next: book.agenda.planned, is_idle: book.is_idle() }
    }

    /// Abandons a lock's unwanted claims, and begins the refresh of the others, if there are any.
    fn begin_refresh(&self, book: &mut Book, name: Name, number: u64, sent: Now) -> Option<DueRefresh> {
        let Book { table, agenda, .. } = book;
        for id in table.claims_for(&name) {
            let former = table.abandon_if_unwanted(id, sent.boot);
            if matches!(former, Some(Phase::Granted(..))) && self.ledger.reap(id, true) {
                agenda.release(&name, id);
            }
        }
        let claims = table.claims_for(&name);
        let ttl = claims.iter().filter_map(|id| table.get(*id)).map(|waiter| waiter.ttl).min()?;
        table.lock_mut(&name)?.begin_refresh(ttl, number, sent);
        let attempt = Attempt { number, window: alive_for(ttl), ..Attempt::default() };
        Some(DueRefresh { name, attempt, sent, claims, ttl })
    }

    /// Records that the release of an orphan has finished, successfully or not.
    pub(crate) fn orphan_released(&self, id: ClaimId, may_arrive_late: bool) {
        self.book.lock().agenda.end_release();
        self.ledger.reaped(id, !may_arrive_late);
    }

    /// Lets the refresh task sleep until it is woken, or returns false if there is new work.
    pub(crate) fn retire(&self) -> bool {
        let mut book = self.book.lock();
        let is_idle = book.is_idle();
        if is_idle {
            book.agenda.planned = Instant::FAR;
        }
        is_idle
    }

    /// Delivers a grant found by a refresh sent at `sent`. The grant's message was lost or is still in
    /// flight.
    pub(crate) fn holds(&self, id: ClaimId, grant: Grant, sent: Now) {
        self.book.lock().table.update(id, |waiter| {
            if !matches!(waiter.phase(), Phase::Granted(..)) && waiter.data.registered_at <= sent.boot {
                waiter.learn(News::Granted(grant, sent));
            }
        });
    }

    /// Applies a refresh reply. A negative rank means that the claim is not queued.
    pub(crate) fn refreshed(&self, due: &DueRefresh, ranks: &[i64], lock: &Occupancy) {
        let now = clock::now();
        let Book { table, inbox, agenda, .. } = &mut *self.book.lock();
        let mut first = u64::MAX;
        for (id, rank) in due.claims.iter().zip(ranks) {
            table.update(*id, |waiter| {
                waiter.data.acknowledged = waiter.data.acknowledged.max(due.attempt.number);
                // The holder has a negative rank too, but its pending grant takes precedence over `Unsure`.
                let Ok(ahead) = u64::try_from(*rank) else { return waiter.learn(News::Unsure) };
                first = first.min(ahead);
                if waiter.data.channel.as_ref() != Some(&inbox.channel) {
                    // The waiter's queue entry names a channel that is no longer subscribed.
                    waiter.learn(News::Unsure);
                }
                if waiter.ticket.ahead() != Some(ahead) {
                    waiter.ticket = waiter.ticket.clone().with_ahead(ahead).with_holder(lock.holder.clone());
                    waiter.learn(News::Moved);
                    // Add the lock to the index, because the holds ahead may all be too short for a renewal
                    // to add it.
                    agenda.list_later(&due.name, now);
                }
            });
        }
        // If the lock's last waiter has left, the refresh task may be idle.
        let queue = table.lock_mut(&due.name).filter(|queue| queue.awaits(due.attempt.number));
        let Some(queue) = queue else { return agenda.plan(now) };
        queue.refreshed();
        let next_poll = queue.next_poll(now, first, lock);
        agenda.refresh_by(queue, next_poll);
        if queue.lists_for_holder(now, lock) {
            agenda.list_later(&due.name, now);
        }
    }

    /// Schedules the retry of a failed refresh. After a rejection, or a whole TTL of failures, each waiter
    /// resubmits and so gets the error.
    pub(crate) fn failed(&self, due: &DueRefresh, is_rejected: bool) {
        let now = clock::now();
        let Book { table, agenda, .. } = &mut *self.book.lock();
        let queue = table.lock_mut(&due.name).filter(|queue| queue.awaits(due.attempt.number));
        let Some(queue) = queue else { return agenda.plan(now) };
        if now.since(queue.refresh_failed(due.sent.boot)) < due.ttl && !is_rejected {
            let delay = MAX_RETRY_DELAY / 2 + clock::jitter(MAX_RETRY_DELAY / 2);
            return agenda.refresh_by(queue, now.plus(delay));
        }
        queue.refreshed();
        agenda.plan(queue.due);
        due.claims.iter().for_each(|id| table.tell(*id, News::Unsure));
    }
}
