//! Joining and leaving the queue that forms once a reader or permit is involved.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::ConsulStore;
use super::change::{Change, Edit};
use super::claims::Leftover;
use super::editor::Editor;
use super::groups::{Group, Place, WAITER_TTL};
use super::keys::{WAITER, encode_value, waiter_value};
use super::leases::whole_millis;
use super::messages::mentions;
use crate::clock;
use crate::clock::host::{self, Branch};
use crate::types::{Claim, ClaimId, ErrorKind, Result};

impl ConsulStore {
    /// Writes the claim's waiter key. Returns false if it must try again.
    pub(super) async fn enqueue(
        &self,
        group: &Group,
        editor: &mut Editor<'_>,
        claim: &Claim,
    ) -> Result<bool> {
        let known = group.touch(claim.id);
        let is_new = known.is_none();
        let place = match known {
            Some(place) => place,
            None => group.add(claim.id, self.new_place(group, claim, editor.timeout).await?),
        };
        let session = place.session.lease();
        let is_early = self.waiting.contains(&claim.name, claim.id);
        let value = encode_value(claim.id, session.ttl(), true, None, &claim.record);
        let value = waiter_value(claim.mode, is_early, &value);
        let change =
            Change::enqueue(&place.key, &session.id, value, &self.keyspace.tombstone(place.id, &session.id));
        let was_tainted = place.is_tainted.swap(true, Ordering::Relaxed);
        // A release that began before the place was added has not seen it.
        self.claims.ledger.check_live(claim.id).inspect_err(|_| drop(group.retire(claim.id)))?;
        let errors = editor.send(&change).await.inspect_err(|error| {
            // The key was never written, and deleting it would be denied again and again.
            if is_new && error.kind() == ErrorKind::Rejected {
                group.retire(claim.id);
                group.forget(&place);
            }
        })?;
        place.is_tainted.store(was_tainted, Ordering::Relaxed);
        if !errors.is_empty() {
            if mentions(&errors, "invalid session") {
                self.sessions.forget(session);
            }
            group.retire(claim.id);
            editor.after_conflict().await?;
            return Ok(false);
        }
        if let Err(error) = editor.mark_queue().await {
            tracing::debug!(lock = %claim.name, %error, "could not mark a lock, leaving that to its watcher");
        }
        Ok(true)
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
            claim: claim.id,
            key,
            session,
            is_tainted: AtomicBool::new(false),
            wake: Notify::new(),
        })
    }

    /// Removes the claim from the queue, even if an earlier try failed.
    pub(super) async fn leave_queue(&self, group: &Group, claim: ClaimId) -> Result<()> {
        group.retire(claim);
        for place in group.retired(|place| place.claim == claim) {
            self.dequeue(group, &place).await?;
        }
        Ok(())
    }

    /// Deletes the key of a retired place.
    async fn dequeue(&self, group: &Group, place: &Place) -> Result<()> {
        let mut editor = group.cache.edit(&self.release_client, self.client.timeout).await?;
        if !group.is_retired(place) {
            return Ok(());
        }
        if place.is_tainted.load(Ordering::Relaxed) {
            self.write_tombstone(place.id, place.session.lease()).await?;
            self.look_again(Leftover::Waiter(place.key.clone()));
        }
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
    pub(super) async fn reap_waiters(&self, group: &Group) -> Result<()> {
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
