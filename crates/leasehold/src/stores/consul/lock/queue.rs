//! Joining and leaving the queue that forms once a reader or permit is involved.
//!
//! A waiter needs a turn for its key only if it may have to mark the lock. At one round trip each, the turns of many waiters
//! would leave the holders none.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;

use super::groups::{Group, Place, WAITER_TTL};
use crate::clock;
use crate::clock::host::{self, Branch};
use crate::clock::task::spawn_boxed;
use crate::stores::consul::ConsulStore;
use crate::stores::consul::format::keys::{WAITER, encode_value, waiter_value};
use crate::stores::consul::format::messages::{Op, Txn, TxnError, mentions};
use crate::stores::consul::group::change::Change;
use crate::stores::consul::group::editor::Editor;
use crate::stores::consul::state::claims::Leftover;
use crate::stores::consul::state::leases::whole_millis;
use crate::types::{Claim, Error, ErrorKind, Held, Result};

impl ConsulStore {
    /// Writes the claim's waiter key. Returns false if it must try again.
    pub(crate) async fn enqueue(
        &self,
        group: &Group,
        editor: &mut Editor<'_>,
        claim: &Claim,
    ) -> Result<bool> {
        let (place, change) = self.prepare_place(group, claim, editor.timeout).await?;
        if !self.write_place(group, &place, editor.send(&change)).await? {
            editor.after_conflict().await?;
            return Ok(false);
        }
        place.record_position(editor.snapshot.entry(&place.key));
        if let Err(error) = editor.mark_queue().await {
            tracing::debug!(lock = %claim.name, %error, "could not mark a lock, leaving that to its watcher");
        }
        Ok(true)
    }

    /// Like [`enqueue`](Self::enqueue), beside the lock's other operations. Only the watcher's next read adds the key to
    /// the snapshot.
    pub(crate) async fn enqueue_out_of_turn(&self, group: &Group, claim: &Claim) -> Result<bool> {
        let timeout = self.client.timeout_for(claim.ttl);
        let (place, change) = self.prepare_place(group, claim, timeout).await?;
        let write = async {
            Ok(match self.client.write(&change.ops(), timeout).await? {
                Txn::Done(entries) => {
                    place.record_position(entries.first());
                    Vec::new()
                }
                Txn::Conflict(errors) => errors,
            })
        };
        self.arrivals.enter(&claim.name).in_turn(timeout, self.write_place(group, &place, write)).await
    }

    /// Returns the claim's place, and the change that writes its key.
    async fn prepare_place(
        &self,
        group: &Group,
        claim: &Claim,
        timeout: Duration,
    ) -> Result<(Arc<Place>, Change)> {
        let place = match group.touch(claim.id) {
            Some(place) => place,
            None => group.add(claim.id, self.new_place(group, claim, timeout).await?),
        };
        let session = place.session.lease();
        let value = encode_value(claim.id, session.ttl(), true, None, &claim.record);
        let value = waiter_value(claim.mode, place.is_early, &value);
        let change =
            Change::enqueue(&place.key, &session.id, value, &self.keyspace.tombstone(place.id, &session.id));
        Ok((place, change))
    }

    /// Awaits `write`, which returns its conflicts. If there are any, retires the place and returns false.
    async fn write_place(
        &self,
        group: &Group,
        place: &Place,
        write: impl Future<Output = Result<Vec<TxnError>>>,
    ) -> Result<bool> {
        let was_tainted = place.is_tainted.swap(true, Ordering::Relaxed);
        let is_new = !was_tainted && place.written_at.get().is_none();
        // A release that began before the place was tainted leaves no tombstone for it.
        self.claims.ledger.check_live(place.claim.id).inspect_err(|_| drop(group.retire(place.claim.id)))?;
        // Nor does the reaper, if the claim has waited too long to be sent.
        if group.touch(place.claim.id).is_none() {
            return Ok(false);
        }
        let errors = write.await.inspect_err(|error| {
            // The key was never written, and deleting it would be denied again and again.
            if is_new && error.kind() == ErrorKind::Rejected {
                group.retire(place.claim.id);
                group.forget(place);
            }
        })?;
        place.is_tainted.store(was_tainted, Ordering::Relaxed);
        if errors.is_empty() {
            place.record_written();
            return Ok(true);
        }
        if mentions(&errors, "invalid session") {
            self.sessions.forget(place.session.lease());
        }
        group.retire(place.claim.id);
        Ok(false)
    }

    /// The session is short whatever the claim's TTL, so that a dead waiter leaves the queue soon.
    async fn new_place(&self, group: &Group, claim: &Claim, timeout: Duration) -> Result<Place> {
        let ttl = whole_millis(claim.ttl);
        let short = ttl.min(WAITER_TTL).max(self.guarantees.least_ttl);
        let session = match self.sessions.shared(short, timeout).await {
            // A client agent does not know that the servers have a larger minimum.
            Err(error) if error.kind() == ErrorKind::Rejected && short < ttl => {
                self.sessions.shared(ttl, timeout).await?
            }
            session => session?,
        };
        let id = clock::claim_id();
        let key = format!("{}{WAITER}{id}", group.cache.key);
        Ok(Place {
            id,
            claim: claim.clone(),
            is_early: self.waiting.contains(&claim.name, claim.id),
            key,
            session,
            is_tainted: AtomicBool::new(false),
            written_at: OnceLock::new(),
            position: OnceLock::new(),
            wake: Notify::new(),
        })
    }

    /// Removes the claim from the queue, even if an earlier try failed.
    pub(crate) async fn leave_queue(&self, group: &Arc<Group>, held: &Held) -> Result<()> {
        group.retire(held.id);
        for place in group.retired(|place| place.claim.id == held.id) {
            self.departures
                .enter(&held.name)
                .in_turn(self.client.timeout, self.dequeue(group, &place))
                .await?;
        }
        Ok(())
    }

    /// Deletes the key of a retired place, beside the lock's other operations. A condition on the lock's key would let
    /// nearer clients defeat the deletion again and again.
    async fn dequeue(&self, group: &Arc<Group>, place: &Place) -> Result<()> {
        self.waiting.places.leave(place.claim.id);
        self.block_late_write(place).await?;
        let ops = [Op::new("delete", &place.key)];
        if let Txn::Conflict(_) = self.release_client.write(&ops, self.client.timeout).await? {
            return Err(Error::unavailable("could not delete the waiter's key"));
        }
        if group.forget(place) {
            let (group, client) = (group.clone(), self.release_client.clone());
            spawn_boxed(&self.client.runtime, async move {
                let unmarking = async { group.cache.edit(&client, client.timeout).await?.prune().await };
                if let Err(error) = unmarking.await {
                    tracing::debug!(key = group.cache.key, %error, "could not remove the mark of a queue");
                }
            });
        }
        Ok(())
    }

    async fn block_late_write(&self, place: &Place) -> Result<()> {
        if place.is_tainted.load(Ordering::Relaxed) {
            self.write_tombstone(place.id, place.session.lease()).await?;
            self.look_again(Leftover::Waiter(place.key.clone()));
        }
        Ok(())
    }

    /// Removes abandoned waiters, and those whose removal failed. Their shared session would keep them queued.
    pub(crate) async fn reap_waiters(&self, group: &Arc<Group>) -> Result<()> {
        if !group.expired().is_empty() {
            // A claim that is waiting for its turn is not abandoned.
            let _turn = group.cache.edit(&self.release_client, self.client.timeout).await?;
            for claim in group.expired() {
                host::reached(Branch::ConsulReapedWaiter);
                group.retire(claim);
            }
        }
        for place in group.retired(|_| true) {
            self.dequeue(group, &place).await?;
        }
        Ok(())
    }
}
