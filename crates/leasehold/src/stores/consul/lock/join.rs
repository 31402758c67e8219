//! Acquiring as a reader or permit holder, or exclusively behind a group or a queue.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::acquire::Arrival;
use super::groups::{Group, MAX_HOLD_BACK};
use crate::clock::{self, Instant};
use crate::stores::consul::ConsulStore;
use crate::stores::consul::client::error::missing_entry;
use crate::stores::consul::format::keys::{Value, is_member, session_key, version_of};
use crate::stores::consul::format::messages::mentions;
use crate::stores::consul::group::change::{Change, Edit};
use crate::stores::consul::group::editor::Editor;
use crate::stores::consul::group::snapshot::{Position, Snapshot};
use crate::stores::consul::state::claims::{Attempt, Granted};
use crate::stores::consul::state::extra_sessions::ExtraSessions;
use crate::types::{Acquired, Claim, Error, FencingToken, Grant, Held, Holder, Name, Result, Ticket};

/// How long a leaving waiter may start requests, which is half of the time that its caller allows. Without
/// this limit:
/// 1. after one slow reply, a leaving waiter gets its turn just before its caller cancels it;
/// 2. its request is wasted, and the turn passes to the next, which has waited almost as long.
const LAST_TRY: Duration = Duration::from_millis(50);
/// The first and the longest pause between the reads of a claim that holds back. The pause doubles.
const HOLD_BACK_PAUSES: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(128)];

/// One submission of a claim.
struct Join<'a> {
    store: &'a ConsulStore,
    claim: &'a Claim,
    group: &'a Group,
    editor: Editor<'a>,
    /// The key that the claim holds once it is granted.
    key: String,
    /// The attempt begins only when the claim can enter, so that waiters need no sessions of their own.
    attempt: Option<Attempt<'a>>,
    extra: ExtraSessions<'a>,
    queueing: Queueing,
    hold_back: &'a mut HoldBack,
}

/// A claim's wait for [one admitted waiter](Group::waiter_to_await). The claim does not queue for that, or else
/// every later claim would have to queue behind it in turn.
struct HoldBack {
    until: Instant,
    /// That waiter's key.
    behind: Option<String>,
}

impl HoldBack {
    fn new(patience: Duration) -> Self {
        Self { until: clock::now().plus(patience.min(MAX_HOLD_BACK)), behind: None }
    }

    /// Whether a claim that could enter should look again later.
    fn is_due(&mut self, group: &Group, snapshot: &Snapshot) -> bool {
        let first = (clock::now() < self.until).then(|| group.waiter_to_await(snapshot)).flatten();
        first.is_some_and(|first| *self.behind.get_or_insert_with(|| first.clone()) == first)
    }
}

/// How a turn ends.
enum Outcome {
    /// The claim holds the lock for the given duration.
    Entered(Granted, Duration),
    MustWait,
    HoldsBack,
}

/// How a claim without a waiter key relates to the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Queueing {
    /// If the claim must wait, it writes its waiter key during this turn.
    InTurn,
    /// If the claim must wait and the lock is already marked, the caller writes the waiter key after this
    /// turn. If the lock is not marked, the claim writes the key during the turn.
    AfterTurn,
    /// The claim is leaving this position in the queue, and does not wait again.
    Leaving(Position),
}

impl ConsulStore {
    pub(crate) async fn join(&self, claim: &Claim) -> Result<Acquired> {
        let group = self.groups.get(&self.keyspace, &claim.name, claim.ttl);
        let queueing = if group.touch(claim.id).is_some() { Queueing::InTurn } else { Queueing::AfterTurn };
        let mut acquired = self.join_in_turn(claim, &group, queueing).await?;
        let needs_key = matches!(acquired, Acquired::Queued(_)) && group.touch(claim.id).is_none();
        if needs_key && !self.enqueue_out_of_turn(&group, claim).await? {
            acquired = self.join_in_turn(claim, &group, Queueing::InTurn).await?;
        }
        self.waiting.forget(&claim.name, claim.id);
        if matches!(acquired, Acquired::Granted(_)) {
            self.waiting.places.leave(claim.id);
        }
        Ok(acquired)
    }

    /// Deletes a waiter's key, and takes the lock if that delays none of the waiters that were ahead of it.
    /// Without this last attempt, an overloaded lock can stall:
    /// 1. a permit becomes free, and the first waiter gives up before it is notified;
    /// 2. the next waiter learns that it is first only after its own timeout;
    /// 3. each later waiter is notified too late as well, and nobody ever enters.
    pub(crate) async fn join_while_leaving(&self, held: &Held) -> Result<Option<Grant>> {
        let Some(group) = self.groups.find(&held.name) else { return Ok(None) };
        let Some(place) = group.touch(held.id) else { return Ok(None) };
        let Some(position) = place.position.get().copied() else { return Ok(None) };
        if held.suspect || !self.claims.ledger.state(held.id).can_withdraw() {
            return Ok(None);
        }
        let call = self.claims.ledger.acquire(&place.claim).await?;
        // A release that has ended since the check above would not cover this attempt.
        if group.retire(held.id).is_none() {
            return call.answered(Err(Error::withdrawn_claim())).map(|_| None);
        }
        let mut entering = pin!(self.join_in_turn(&place.claim, &group, Queueing::Leaving(position)));
        let mut leaving = pin!(self.leave_queue(&group, held));
        // The last waiter of a process delays nobody here, so it tries to enter first, which also deletes its key.
        let (acquired, left) = tokio::select! {
            biased;
            left = &mut leaving, if group.has_waiters() => (entering.await, Some(left)),
            acquired = &mut entering => (acquired, None),
        };
        match (call.answered(acquired)?, left) {
            // If the waiter key still exists, the reaper deletes it.
            (Acquired::Granted(grant), _) => Ok(Some(grant)),
            (_, Some(left)) => left.map(|()| None),
            (_, None) => leaving.await.map(|()| None),
        }
    }

    async fn join_in_turn(&self, claim: &Claim, group: &Group, queueing: Queueing) -> Result<Acquired> {
        let (mut hold_back, mut pause) = (HoldBack::new(claim.patience), HOLD_BACK_PAUSES[0]);
        loop {
            if let Some(acquired) = self.take_turn(claim, group, queueing, &mut hold_back).await? {
                return Ok(acquired);
            }
            clock::sleep_until(clock::now().plus(pause).min(hold_back.until)).await;
            pause = (pause * 2).min(HOLD_BACK_PAUSES[1]);
        }
    }

    /// Returns `None` if the claim holds back.
    async fn take_turn(
        &self,
        claim: &Claim,
        group: &Group,
        queueing: Queueing,
        hold_back: &mut HoldBack,
    ) -> Result<Option<Acquired>> {
        let was_queued = group.touch(claim.id).is_some();
        let mut editor = group.cache.edit(&self.client, self.client.timeout_for(claim.ttl)).await?;
        // A member skips the read, and guesses that the snapshot is current. Any other claim that is not
        // queued yet has just found the key in use, so it reads the lock. So does one that holds back.
        if !is_member(claim.mode) && !was_queued || hold_back.behind.is_some() {
            editor.refresh().await?;
        }
        let key = self.keyspace.holder_key(&claim.name, claim.id, claim.mode);
        let (attempt, extra) = (self.claims.resume(claim)?, ExtraSessions::new(&self.sessions));
        let mut join = Join { store: self, claim, group, editor, key, attempt, extra, queueing, hold_back };
        let outcome = match queueing {
            Queueing::Leaving(position) => join.run_from(position).await,
            Queueing::InTurn | Queueing::AfterTurn => join.run().await,
        };
        let acquired = match (outcome, join.attempt.take()) {
            (Ok(Outcome::Entered(granted, lease)), Some(attempt)) => {
                let grant = attempt.granted(granted, lease, join.editor.started);
                if let Some(place) = group.retire(claim.id)
                    && !place.is_tainted.load(Ordering::Relaxed)
                    && join.editor.snapshot.entry(&place.key).is_none()
                {
                    group.forget(&place);
                }
                Acquired::Granted(grant)
            }
            (outcome, attempt) => {
                if let Some(attempt) = attempt {
                    self.end_attempt(attempt, outcome.as_ref().err());
                }
                if matches!(outcome?, Outcome::HoldsBack) {
                    return Ok(None);
                }
                let holder = self.with_remaining(&claim.name, join.editor.snapshot.obstacle());
                if claim.queue {
                    Acquired::Queued(Ticket::without_queue(claim).with_holder(Some(holder)))
                } else {
                    Acquired::Busy(holder)
                }
            }
        };
        Ok(Some(acquired))
    }

    /// Adds the remaining time, if this process knows it.
    pub(crate) fn with_remaining(&self, name: &Name, holder: Holder) -> Holder {
        Holder { remaining: holder.id.and_then(|id| self.claims.remaining(name, id)), ..holder }
    }
}

impl Join<'_> {
    async fn run(&mut self) -> Result<Outcome> {
        let (claim, group) = (self.claim, self.group);
        let will_wait = claim.queue || !claim.patience.is_zero();
        loop {
            let (snapshot, is_fresh) = (&self.editor.snapshot, self.editor.is_fresh());
            let place = group.touch(claim.id);
            // The snapshot may lack a key that was written out of turn. Writing it again would cost each such
            // waiter a round trip in its turn, while releases wait.
            let has_new_key = place.as_ref().is_some_and(|place| place.is_newer_than(snapshot));
            let place = place.filter(|place| snapshot.entry(&place.key).is_some());
            let holds = snapshot.holding(&self.key).and_then(Value::of).is_some_and(|it| it.id == claim.id);
            let checked = snapshot.check(claim.mode, place.is_some());
            let can_enter = match &place {
                Some(place) => snapshot.admitted().any(|waiter| waiter.key == place.key),
                // A claim that keeps losing races queues, which makes the others leave room for it.
                None => snapshot.admits(claim.mode, ..) && !(will_wait && self.editor.is_contended()),
            };
            let needs_read = if can_enter {
                // Only the first waiter changes the lock's key, so no condition detects later ones.
                let has_queue =
                    snapshot.is_marked() || group.has_waiters() || snapshot.queue().next().is_some();
                let has_only_index = snapshot.lock().is_some() && snapshot.witness(None).is_none();
                place.is_none() && (has_queue || has_only_index)
            } else {
                // A claim may queue for a large lock without a read, because the watcher wakes it if it waits
                // needlessly. A claim with an earlier attempt must read, because that attempt may have
                // succeeded.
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
                if can_enter && self.hold_back.is_due(group, snapshot) {
                    return Ok(Outcome::HoldsBack);
                } else if can_enter {
                    self.enter(place.as_ref().map(|place| &*place.key)).await?
                } else if !claim.queue
                    || place.is_some()
                    || has_new_key
                    || (self.queueing == Queueing::AfterTurn && snapshot.is_marked())
                    || self.store.enqueue(group, &mut self.editor, claim).await?
                {
                    return Ok(Outcome::MustWait);
                } else {
                    None
                }
            };
            match granted {
                Some(Arrival::Granted(granted, lease)) => return Ok(Outcome::Entered(granted, lease)),
                Some(_) => return Ok(Outcome::MustWait),
                None => {}
            }
        }
    }

    /// Like [`run`](Self::run), for a claim that is leaving `position`.
    async fn run_from(&mut self, position: Position) -> Result<Outcome> {
        let until = self.editor.started.plus(LAST_TRY);
        let has_time = || clock::now() < until;
        if has_time() {
            self.editor.refresh().await?;
        }
        while has_time()
            && self.editor.snapshot.check(self.claim.mode, true).is_ok()
            && self.editor.snapshot.admits(self.claim.mode, ..position)
        {
            let own = self.editor.snapshot.queue().find(|waiter| waiter.value.id == self.claim.id);
            let key = own.map(|waiter| waiter.key.clone());
            if let Some(Arrival::Granted(granted, lease)) = self.enter(key.as_deref()).await? {
                return Ok(Outcome::Entered(granted, lease));
            }
        }
        Ok(Outcome::MustWait)
    }

    /// Repeats the grant of a claim that already holds the lock. Returns `None` if the claim has just lost
    /// the lock.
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
        // An expired session needs no handling here, because the transaction below reports it.
        session.renew_if_old(editor.client, editor.started, editor.timeout).await?;
        self.extra.fill(editor.client, claim.mode, session.ttl()).await?;
        self.extra.may_hold = true;
        let new = store.new_holder(&self.key, claim, None, &session, &self.extra);
        let witness = editor.snapshot.witness(dequeue).filter(|_| !editor.is_fresh());
        let change =
            Change::of(&editor.snapshot, Edit { add: Some(&new), dequeue, witness, ..Edit::default() });
        let tombstone = new.tombstone;
        let reply = attempt.write(editor.client, &change.ops(), editor.timeout).await?;
        let errors = editor.record(&change, reply)?;
        if errors.is_empty() {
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
