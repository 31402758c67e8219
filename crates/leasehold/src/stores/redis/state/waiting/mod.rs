//! Tracks this process's waiters: their positions, the attempts sent for them, and pushed grants.
//!
//! This is bookkeeping around the shared [`Table`]; [`refresh`](crate::stores::redis::lock::refresh) does the I/O.

mod agenda;
mod attempts;
mod messages;
pub(crate) mod queue;
pub(crate) mod schedule;
pub(crate) mod unlisted;

use std::sync::Arc;

use tokio::sync::Notify;

use crate::clock::{self, Instant};
use crate::store::ledger::Ledger;
use crate::store::{Woken, alive_for, refresh_interval};
use crate::stores::common::waiters::{HasTable, News, Phase, SharedTable, Table, Waiter};
use crate::stores::redis::format::keys::slot_tag;
use crate::types::{Claim, ClaimId, Name, Ticket};
use agenda::Agenda;
pub(crate) use attempts::Attempt;
use attempts::Attempts;
use queue::{Occupancy, Queue};

/// Set in the session of a grant that came from the queue. Its release checks the queue even if the lock's
/// value has no queue mark.
pub(crate) const HANDED_OFF: u64 = 1 << 63;
/// With more local waiters than this for a lock, the next claim is expected to queue.
const CONTENDED_WAITERS: usize = 10;

/// All waiters at one server.
#[derive(Debug)]
pub(crate) struct Waiters {
    /// The second part of the plain channel's name.
    kind: &'static str,
    book: SharedTable<Book>,
    ledger: Arc<Ledger>,
    /// Wakes the refresh task when something is due sooner than planned.
    pub(crate) wake: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Book {
    table: Table<Entry, Queue>,
    inbox: Inbox,
    attempts: Attempts,
    agenda: Agenda,
}

/// What the server has of a waiter.
#[derive(Clone, Debug)]
struct Entry {
    /// A refresh from before then may show a grant that has been released since.
    registered_at: Instant,
    /// Its first attempt, or the latest that got a reply. A message that echoes an earlier one may be stale.
    acknowledged: u64,
    /// Its join time in microseconds on the server's clock, or 0 if unknown. Restores its position if the
    /// server loses the entry.
    since: u64,
    /// The channel it was last submitted with.
    channel: Option<Arc<str>>,
    is_on_node: bool,
}

/// Where messages arrive.
#[derive(Debug, Default)]
struct Inbox {
    /// The random part of the plain channel's name.
    plain_id: String,
    /// The random part of a sharded channel's name.
    sharded_id: String,
    /// The current push channel, which also identifies this process in queues.
    channel: Arc<str>,
    /// The generation of the newest connection. Late messages on older ones are only hints.
    session: u64,
    /// The generation of the listener that receives its messages, if any.
    listener: Option<u64>,
}

impl HasTable for Book {
    type Claim = Entry;
    type Lock = Queue;

    fn table(&mut self) -> &mut Table<Entry, Queue> {
        &mut self.table
    }

    fn take_news(&mut self, id: ClaimId, now: Instant) -> Option<Woken> {
        let waiter = self.table.get(id);
        if let Some(waiter) = waiter.filter(|waiter| matches!(waiter.phase(), Phase::Granted(..))) {
            self.attempts.end_current();
            self.agenda.list_later(&waiter.ticket.name, now);
        }
        self.table.take(id)
    }
}

impl Waiters {
    /// `kind` is `push`, or `node` in a cluster, where plain messages reach all nodes. The scripts depend on
    /// it.
    pub(crate) fn new(kind: &'static str, ledger: Arc<Ledger>) -> Self {
        let book = SharedTable::<Book>::default();
        book.lock().inbox.rename();
        let wake = book.lock().agenda.wake.clone();
        let waiters = Self { kind, book, ledger, wake };
        let channel = waiters.plain_channel();
        waiters.book.lock().inbox.channel = channel;
        waiters
    }

    /// The channel of plain messages.
    pub(crate) fn plain_channel(&self) -> Arc<str> {
        format!("leasehold:{}:{}", self.kind, self.book.lock().inbox.plain_id).into()
    }

    /// The sharded channel in `slot`, which reaches only that slot's master and its replicas.
    pub(crate) fn channel_in(&self, slot: u16) -> Arc<str> {
        let id = &self.book.lock().inbox.sharded_id;
        format!("leasehold:shard:{{{}}}{id}", slot_tag(slot)).into()
    }

    /// Registers a claim that is about to be submitted and may queue.
    pub(crate) fn register(&self, claim: &Claim, resubmitted: bool) -> Attempt {
        let now = clock::read();
        let Book { table, attempts, .. } = &mut *self.book.lock();
        let (number, sent) = attempts.current(now);
        let earlier = table.get(claim.id);
        let former = earlier.map(Waiter::phase);
        let first = Entry {
            registered_at: now.boot,
            acknowledged: number,
            since: 0,
            channel: None,
            is_on_node: claim.on_node,
        };
        let entry = earlier.map_or(first, |earlier| earlier.data.clone());
        let (waiter, lock) = table.register(claim, sent.boot, alive_for(claim.ttl), entry);
        // It is refreshed even if this request gets no reply.
        waiter.learn(News::Queued);
        match former {
            Some(Phase::Granted(grant, sent)) => waiter.learn(News::Granted(grant, sent)),
            Some(Phase::Abandoned) => waiter.data.acknowledged = number,
            _ => {}
        }
        let (is_contended, queue) = (lock.claims().len() > CONTENDED_WAITERS, &mut lock.data);
        queue.ttl = queue.ttl.min(claim.ttl);
        // A shorter TTL shortens the liveness window of the whole process.
        queue.due = queue.due.min(sent.boot.plus(refresh_interval(queue.ttl)));
        queue.remember(number, sent);
        let (window, resubmitted) = (alive_for(queue.ttl), resubmitted || former.is_some());
        Attempt { number, window, resubmitted, since: waiter.data.since, is_contended }
    }

    /// Records that a submitted claim is queued.
    pub(crate) fn queued(
        &self,
        claim: &Claim,
        attempt: &Attempt,
        (ahead, since): (u64, u64),
        lock: &Occupancy,
    ) -> Ticket {
        let now = clock::now();
        let Book { table, agenda, .. } = &mut *self.book.lock();
        let ticket = Ticket::new(claim).with_session(lock.session).with_ahead(ahead);
        let ticket = ticket.with_holder(lock.holder.clone());
        table.update(claim.id, |waiter| {
            waiter.ticket = ticket.clone();
            waiter.data.since = since;
            waiter.data.acknowledged = waiter.data.acknowledged.max(attempt.number);
        });
        if let Some(queue) = table.lock_mut(&claim.name) {
            let next_poll = queue.next_poll(now, ahead, lock);
            agenda.refresh_by(queue, next_poll);
        }
        ticket
    }

    /// Makes a claim that may or may not be queued resubmit immediately. Its ticket belongs to no live
    /// connection.
    pub(crate) fn unsure(&self, claim: &Claim) -> Ticket {
        self.book.lock().table.tell(claim.id, News::Unsure);
        Ticket::new(claim)
    }

    /// Makes all waiters submit their claims again, which routes them to the current owner of their slot.
    pub(crate) fn resubmit_all(&self) {
        self.book.lock().table.update_all(|waiter| waiter.learn(News::Unsure));
    }

    /// Whether a claim is registered, and so may be queued.
    pub(crate) fn is_registered(&self, id: ClaimId) -> bool {
        self.book.lock().table.get(id).is_some()
    }

    /// The ticket of a claim that is registered for this lock.
    pub(crate) fn ticket(&self, name: &Name, id: ClaimId) -> Option<Ticket> {
        self.book.lock().table.find(name, id).map(|waiter| waiter.ticket.clone())
    }

    /// Whether so many claims wait with this one that their withdrawals are worth gathering. A node's are not, because
    /// its caller may still have to ask other nodes.
    pub(crate) fn is_among_many(&self, name: &Name, id: ClaimId) -> bool {
        const MANY: usize = 32;
        let table = &self.book.lock().table;
        table.count_for(name) >= MANY && table.get(id).is_some_and(|waiter| !waiter.data.is_on_node)
    }

    /// Unregisters a claim.
    pub(crate) fn forget(&self, id: ClaimId) {
        let mut book = self.book.lock();
        if book.table.remove(id).is_some_and(|waiter| waiter.data.since != 0) {
            book.attempts.end_current();
        }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.book.lock().table.waiters().len() > 0
    }

    /// The number of entries kept for current and past waiters.
    pub(crate) fn remembered(&self) -> usize {
        let book = self.book.lock();
        book.table.waiters().len() + book.table.locks().len() + book.agenda.orphans()
    }

    pub(crate) async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        self.book.wait_for_grant(ticket).await
    }
}

#[cfg(test)]
mod tests;
