//! Follows where grant messages arrive, and decides what each one proves.

use std::sync::Arc;

use super::{Book, HANDED_OFF, Inbox, Waiters};
use crate::clock::host::{self, Branch};
use crate::clock::{self, Instant};
use crate::stores::common::waiters::{News, Phase};
use crate::stores::redis::format::values::GrantMessage;
use crate::types::{ClaimId, Grant, Name};

impl Inbox {
    /// Chooses new channels for later subscriptions.
    pub(super) fn rename(&mut self) {
        self.plain_id = clock::claim_id().to_string();
        self.sharded_id.clone_from(&self.plain_id);
    }

    fn receives_on(&self, generation: u64) -> bool {
        self.session == generation || self.listener == Some(generation)
    }
}

impl Book {
    /// Whether the server has confirmed the place of a present waiter, which a new channel would put at risk.
    /// An unconfirmed claim may be the first of a clone, sent on the dead connection from its snapshot.
    fn has_place(&self) -> bool {
        let now = clock::now();
        self.table.waiters().any(|waiter| waiter.data.since != 0 && waiter.is_wanted(now))
    }

    fn refresh_all(&mut self, now: Instant) {
        self.table.locks_mut().for_each(|queue| self.agenda.refresh_by(queue, now));
    }
}

impl Waiters {
    /// The current push channel.
    pub(crate) fn channel(&self) -> Arc<str> {
        self.book.lock().inbox.channel.clone()
    }

    /// Returns the current channel and records that the claim is being submitted with it.
    pub(crate) fn channel_of(&self, id: ClaimId) -> Arc<str> {
        let Book { table, inbox, .. } = &mut *self.book.lock();
        table.update(id, |waiter| waiter.data.channel = Some(inbox.channel.clone()));
        inbox.channel.clone()
    }

    /// Switches to a channel subscribed for connection `session`. Claims queued with another one must
    /// resubmit.
    pub(crate) fn set_channel(&self, session: u64, channel: Arc<str>) {
        let Book { table, inbox, .. } = &mut *self.book.lock();
        // A late call for an older connection must not override the newest.
        if inbox.session == session && inbox.channel != channel {
            table.update_all(|waiter| {
                if waiter.data.channel.as_ref().is_some_and(|used| *used != channel) {
                    waiter.learn(News::Unsure);
                }
            });
            inbox.channel = channel;
        }
    }

    /// Renames the sharded channel for a new listener, as [`connected`](Self::connected) does. A clone can open
    /// a listener before it finds its command connection dead.
    pub(crate) fn rename_sharded(&self) {
        let mut book = self.book.lock();
        if !book.has_place() {
            book.inbox.sharded_id = clock::claim_id().to_string();
        }
    }

    /// Records the listener that receives messages for connection `session`.
    pub(crate) fn set_listener(&self, session: u64, generation: u64) {
        let inbox = &mut self.book.lock().inbox;
        // Ignore a slow listener of an older connection.
        if inbox.session == session {
            inbox.listener = Some(generation);
        }
    }

    pub(crate) fn remove_listener(&self, generation: u64) {
        self.book.lock().inbox.listener.take_if(|listener| *listener == generation);
    }

    /// Switches to a new connection and refreshes all waiters, because the old connection may have broken
    /// unnoticed.
    pub(crate) fn connected(&self, session: u64) {
        let mut book = self.book.lock();
        (book.inbox.session, book.inbox.listener) = (session, None);
        // Take new channels. Otherwise:
        // 1. two processes are resumed from one memory snapshot, and subscribe to the same channel;
        // 2. both receive the grant for a waiter of the first;
        // 3. the second has no such waiter, and releases the lock while the first uses it.
        if !book.has_place() {
            book.inbox.rename();
        }
        book.refresh_all(clock::now());
    }

    /// Handles a disconnect: messages may have been lost, so all waiters are refreshed. Returns true for the
    /// command connection, whose loss also affects holders.
    pub(crate) fn disconnected(&self, generation: u64) -> bool {
        let mut book = self.book.lock();
        if book.inbox.receives_on(generation) {
            book.refresh_all(clock::now());
        }
        book.inbox.listener.take_if(|listener| *listener == generation);
        book.inbox.session == generation
    }

    /// Refreshes all waiters immediately.
    pub(crate) fn refresh_all(&self) {
        self.book.lock().refresh_all(clock::now());
    }

    /// Handles a grant message received on the connection or listener `generation`.
    pub(crate) fn pushed(&self, prefix: &[u8], generation: u64, message: &[u8]) {
        let Some(push) = GrantMessage::parse(prefix, message) else {
            return tracing::debug!("ignored a message of an unknown version");
        };
        let (now, book) = (clock::now(), &mut *self.book.lock());
        // A message on an older connection is only a hint: the newer connection may have delivered this grant
        // already.
        let mut proven = None;
        if book.inbox.receives_on(generation) {
            book.table.abandon_if_unwanted(push.id, now);
            let Some(waiter) = book.table.get(push.id).filter(|waiter| waiter.is_wanted(now)) else {
                return self.add_orphan(book, &push.name, push.id);
            };
            let session = waiter.ticket.session | HANDED_OFF;
            let is_current = push.attempt >= waiter.data.acknowledged;
            proven = is_current.then_some(Grant { token: push.token, ttl: push.ttl, session });
        }
        let Some(queue) = book.table.lock_mut(&push.name) else { return };
        let sent = queue.sent_at(push.attempt).filter(|sent| now.since(sent.boot) < push.ttl / 2);
        match proven.zip(sent) {
            Some((grant, sent)) => book.table.tell(push.id, News::Granted(grant, sent)),
            // The message may be stale, or under half the lease is left. A refresh gets a lease of known age.
            None => book.agenda.refresh_by(queue, now),
        }
    }

    /// Records that a released claim holds the lock.
    pub(crate) fn orphaned(&self, name: &Name, id: ClaimId) {
        self.add_orphan(&mut self.book.lock(), name, id);
    }

    /// Schedules the release of a grant that no waiter wants. The ledger must agree, because the report of
    /// the grant may be stale.
    fn add_orphan(&self, book: &mut Book, name: &Name, id: ClaimId) {
        let is_abandoned = book.table.get(id).is_some_and(|it| matches!(it.phase(), Phase::Abandoned));
        if self.ledger.reap(id, is_abandoned) {
            book.agenda.release(name, id);
        } else {
            host::reached(Branch::StaleMessage);
        }
    }
}
