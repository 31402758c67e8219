//! Joining and leaving the queue that forms once a reader or permit is involved.
//!
//! A waiter needs a turn for its key only if it may have to mark the lock, or to remove that mark. At one round trip
//! each, the turns of a crowd would leave the holders none.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;

use super::groups::{Group, Place, WAITER_TTL};
use crate::clock;
use crate::clock::host::{self, Branch};
use crate::stores::consul::ConsulStore;
use crate::stores::consul::format::keys::{WAITER, encode_value, waiter_value};
use crate::stores::consul::format::messages::{Op, Txn, TxnError, mentions};
use crate::stores::consul::group::change::{Change, Edit};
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
    pub(crate) async fn leave_queue(&self, group: &Group, held: &Held) -> Result<()> {
        group.retire(held.id);
        for place in group.retired(|place| place.claim.id == held.id) {
            if group.has_waiters() {
                self.departures
                    .enter(&held.name)
                    .in_turn(self.client.timeout, self.delete_place(&place))
                    .await?;
                // If the others have left meanwhile, they may have seen this key, and kept the mark for it.
                if group.has_waiters() {
                    group.forget(&place);
                    continue;
                }
            }
            self.dequeue(group, &place).await?;
        }
        Ok(())
    }

    /// Deletes the key of a retired place, beside the lock's other operations. It leaves the mark to other waiters.
    async fn delete_place(&self, place: &Place) -> Result<()> {
        self.block_late_write(place).await?;
        match self.release_client.write(&[Op::new("delete", &place.key)], self.client.timeout).await? {
            Txn::Done(_) => Ok(()),
            Txn::Conflict(_) => Err(Error::unavailable("could not delete the waiter's key")),
        }
    }

    async fn block_late_write(&self, place: &Place) -> Result<()> {
        if place.is_tainted.load(Ordering::Relaxed) {
            self.write_tombstone(place.id, place.session.lease()).await?;
            self.look_again(Leftover::Waiter(place.key.clone()));
        }
        Ok(())
    }

    /// Deletes the key of a retired place.
    async fn dequeue(&self, group: &Group, place: &Place) -> Result<()> {
        let mut editor = group.cache.edit(&self.release_client, self.client.timeout).await?;
        if !group.is_retired(place) {
            return Ok(());
        }
        self.block_late_write(place).await?;
        // The last waiter removes the mark.
        if editor.snapshot.queue().all(|waiter| waiter.key == place.key) {
            editor.refresh().await?;
        }
        let mut edit = Edit { dequeue: Some(&place.key), ..Edit::default() };
        while !editor.commit(&Change::of(&editor.snapshot, edit)).await? {
            edit.is_contended = editor.is_contended();
        }
        group.forget(place);
        group.wake_admitted(&editor.snapshot);
        Ok(())
    }

    /// Removes abandoned waiters, and those whose removal failed. Their shared session would keep them queued.
    pub(crate) async fn reap_waiters(&self, group: &Group) -> Result<()> {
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
