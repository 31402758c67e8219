//! Acquiring as a reader or permit holder, or exclusively behind a group or a queue.

use std::sync::atomic::Ordering;

use super::ConsulStore;
use super::acquire::Arrival;
use super::change::{Change, Edit};
use super::claims::{Attempt, Granted};
use super::editor::Editor;
use super::error::missing_entry;
use super::extra_sessions::ExtraSessions;
use super::groups::Group;
use super::keys::{Value, is_member, session_key, version_of};
use super::messages::mentions;
use crate::types::{Acquired, Claim, Error, FencingToken, Result, Ticket};

/// One submission of a claim.
struct Join<'a> {
    store: &'a ConsulStore,
    claim: &'a Claim,
    group: &'a Group,
    editor: Editor<'a>,
    /// The key that the claim holds once it is granted.
    key: String,
    /// Begun only when the claim can enter, so that waiters need no sessions of their own.
    attempt: Option<Attempt<'a>>,
    extra: ExtraSessions<'a>,
    /// Whether it joins an existing queue only after its turn.
    is_rushed: bool,
}

impl ConsulStore {
    pub(super) async fn join(&self, claim: &Claim) -> Result<Acquired> {
        let group = self.groups.get(&self.keyspace, &claim.name, claim.ttl);
        let mut acquired = self.join_in_turn(claim, &group, true).await?;
        let needs_key = matches!(acquired, Acquired::Queued(_)) && group.touch(claim.id).is_none();
        if needs_key && !self.enqueue_out_of_turn(&group, claim).await? {
            acquired = self.join_in_turn(claim, &group, false).await?;
        }
        self.waiting.forget(&claim.name, claim.id);
        Ok(acquired)
    }

    async fn join_in_turn(&self, claim: &Claim, group: &Group, may_rush: bool) -> Result<Acquired> {
        let was_queued = group.touch(claim.id).is_some();
        let mut editor = group.cache.edit(&self.client, self.client.timeout_for(claim.ttl)).await?;
        group.record_turn(editor.started);
        let is_rushed = may_rush && !was_queued && group.is_overloaded();
        // A member guesses that nothing has changed. Other claims have just found the key in use.
        if !is_member(claim.mode) && !was_queued {
            editor.refresh().await?;
        }
        let key = self.keyspace.holder_key(&claim.name, claim.id, claim.mode);
        let (attempt, extra) = (self.claims.resume(claim)?, ExtraSessions::new(&self.sessions));
        let mut join = Join { store: self, claim, group, editor, key, attempt, extra, is_rushed };
        let arrival = join.run().await;
        let acquired = match (arrival, join.attempt.take()) {
            (Ok(Some(Arrival::Granted(granted, lease))), Some(attempt)) => {
                let grant = attempt.granted(granted, lease, join.editor.started);
                if let Some(place) = group.retire(claim.id)
                    && !place.is_tainted.load(Ordering::Relaxed)
                    && join.editor.snapshot.entry(&place.key).is_none()
                {
                    group.forget(&place);
                }
                Acquired::Granted(grant)
            }
            (arrival, attempt) => {
                if let Some(attempt) = attempt {
                    self.end_attempt(attempt, arrival.as_ref().err());
                }
                arrival?;
                let holder = self.with_remaining(&claim.name, join.editor.snapshot.obstacle());
                if claim.queue {
                    Acquired::Queued(Ticket::without_queue(claim).with_holder(Some(holder)))
                } else {
                    Acquired::Busy(holder)
                }
            }
        };
        Ok(acquired)
    }
}

impl Join<'_> {
    /// Returns the grant, or `None` if the claim must wait.
    async fn run(&mut self) -> Result<Option<Arrival>> {
        let (claim, group) = (self.claim, self.group);
        loop {
            let (snapshot, is_fresh) = (&self.editor.snapshot, self.editor.is_fresh());
            let place = group.touch(claim.id).filter(|place| snapshot.entry(&place.key).is_some());
            let holds = snapshot.holding(&self.key).and_then(Value::of).is_some_and(|it| it.id == claim.id);
            let checked = snapshot.check(claim.mode, place.is_some());
            let stands_in = place.is_none() && claim.queue && snapshot.has_forfeited_turn(claim.mode);
            let can_enter = match &place {
                Some(place) => snapshot.admitted().any(|waiter| waiter.key == place.key),
                // A claim that keeps losing races queues, which makes the others leave room for it.
                None => {
                    (stands_in || snapshot.admits(claim.mode)) && !(claim.queue && self.editor.is_contended())
                }
            };
            let needs_read = if can_enter {
                // Only the first waiter changes the lock's key, so no condition detects later ones.
                place.is_none() && !stands_in && (snapshot.is_marked() || snapshot.queue().next().is_some())
            } else {
                // If the claim waits needlessly, the watcher wakes it. An earlier attempt may have succeeded.
                !(claim.queue && snapshot.is_large() && group.is_watched() && self.attempt.is_none())
            };
            if !is_fresh && (needs_read || holds || checked.is_err()) {
                self.editor.refresh().await?;
                continue;
            }
            let granted = if holds {
                self.resume().await?
            } else {
                checked?;
                if can_enter {
                    self.enter(place.as_ref().map(|place| &*place.key)).await?
                } else if !claim.queue
                    || place.is_some()
                    || (self.is_rushed && snapshot.is_marked())
                    || self.store.enqueue(group, &mut self.editor, claim).await?
                {
                    return Ok(None);
                } else {
                    None
                }
            };
            if granted.is_some() {
                return Ok(granted);
            }
        }
    }

    /// Repeats the grant of a claim that already holds the lock. Returns `None` if it has just lost it.
    async fn resume(&mut self) -> Result<Option<Arrival>> {
        let Self { store, claim, editor, .. } = self;
        let attempt = match &mut self.attempt {
            Some(attempt) => attempt,
            none @ None => none.insert(store.begin_attempt(claim, editor.timeout).await?),
        };
        let entry = editor.snapshot.entry(&self.key);
        let arrival = store.judge_occupant(entry, claim, attempt, editor.started, editor.timeout).await?;
        if arrival.is_none() {
            editor.after_conflict().await?;
        }
        Ok(arrival)
    }

    /// Tries to become a holder, and to delete the waiter key. Returns `None` after a conflict.
    async fn enter(&mut self, dequeue: Option<&str>) -> Result<Option<Arrival>> {
        let (store, claim, editor) = (self.store, self.claim, &mut self.editor);
        let attempt = match &mut self.attempt {
            Some(attempt) => attempt,
            none @ None => none.insert(store.begin_attempt(claim, editor.timeout).await?),
        };
        if attempt.session.is_foreign {
            attempt.replace(store.sessions.for_claim(claim, editor.timeout).await?);
        }
        let session = attempt.session.clone();
        // If it has expired, the transaction says so.
        session.renew_if_old(editor.client, editor.started, editor.timeout).await?;
        self.extra.fill(editor.client, claim.mode, session.ttl()).await?;
        self.extra.may_hold = true;
        let new = store.new_holder(&self.key, claim, None, &session, &self.extra);
        let change = Change::of(&editor.snapshot, Edit { add: Some(&new), dequeue, ..Edit::default() });
        let tombstone = new.tombstone;
        let reply = attempt.write(editor.client, &change.ops(), editor.timeout).await?;
        let errors = editor.record(&change, reply)?;
        if errors.is_empty() {
            editor.snapshot.use_forfeited_turn(claim.mode);
            let version = editor.snapshot.entry(&self.key).map(version_of).ok_or_else(missing_entry)?;
            // An exclusive holder must release to waiters that the transaction has only just revealed.
            let version = version.with_queue(editor.snapshot.queue().next().is_some());
            let granted = Granted { token: FencingToken::new(version.index), version };
            return Ok(Some(Arrival::Granted(granted, session.remaining(editor.started))));
        }
        self.extra.may_hold = false;
        let has_failed = |key: &str| errors.iter().any(|error| change.key_at(error.op_index) == Some(key));
        if has_failed(&tombstone) {
            return Err(Error::withdrawn_claim());
        }
        // Consul reports lock-delays before it checks anything else.
        let is_delayed = mentions(&errors, "lock delay");
        let is_lost = is_delayed && has_failed(&session_key(&editor.snapshot.key, &session.id));
        let is_lost = is_lost || mentions(&errors, "invalid session");
        if is_lost {
            store.replace_session(attempt, editor.timeout).await?;
            self.extra = ExtraSessions::new(&store.sessions);
        }
        editor.after_conflict().await?;
        editor.snapshot.is_delayed = is_delayed && !is_lost;
        Ok(None)
    }
}
