//! Confirming, replacing and removing the holders of a lock that has a group or a queue.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use crate::clock::collections::HashMap;
use crate::stores::consul::ConsulStore;
use crate::stores::consul::client::connection::MAX_TXN_OPS;
use crate::stores::consul::client::error::missing_entry;
use crate::stores::consul::format::keys::{Value, encode_value, holder_value, is_member};
use crate::stores::consul::format::messages::{Entry, Txn, mentions};
use crate::stores::consul::group::change::{Change, Edit, NewHolder};
use crate::stores::consul::group::snapshot::Snapshot;
use crate::stores::consul::state::extra_sessions::{ExtraSessions, destroy_extra};
use crate::stores::consul::state::leases::Session;
use crate::types::{Claim, FencingToken, Held, Released, Result};

/// Maps each lock's key to a snapshot that contains only that key.
pub(crate) type Documents = HashMap<String, Result<Snapshot>>;

impl ConsulStore {
    pub(crate) fn new_holder<'a>(
        &self,
        key: &'a str,
        claim: &Claim,
        token: Option<FencingToken>,
        session: &'a Session,
        extra: &'a ExtraSessions<'_>,
    ) -> NewHolder<'a> {
        let value = encode_value(claim.id, session.ttl(), session.is_shared, token, &claim.record);
        let (mode, extra_sessions) = (claim.mode, extra.ids());
        let value = holder_value(mode, &extra_sessions, value);
        let tombstone = self.keyspace.tombstone(claim.id, &session.id);
        NewHolder { key, mode, value, session: &session.id, extra_sessions, tombstone }
    }

    /// Reads the document of each member's lock once.
    pub(crate) async fn read_documents(&self, held: &[Held], timeout: Duration) -> Documents {
        let names: BTreeSet<_> = held.iter().filter(|held| is_member(held.mode)).map(|it| &it.name).collect();
        let keys: Vec<_> = names.into_iter().map(|name| self.keyspace.key(name)).collect();
        let reads = keys.chunks(MAX_TXN_OPS).map(|keys| self.read_batch(keys, timeout));
        let entries = join_all(reads).await.into_iter().flatten();
        let documents = keys.iter().zip(entries);
        documents.map(|(key, entry)| (key.clone(), entry.map(|entry| Snapshot::new(key, entry)))).collect()
    }

    /// Returns a member's entry if the document counts all its sessions.
    pub(crate) async fn if_listed(
        &self,
        held: &Held,
        entry: Entry,
        documents: &Documents,
        timeout: Duration,
    ) -> Result<Option<Entry>> {
        // `get` also prolongs the lock's cached state, so that the release still finds the snapshot.
        let group = self.groups.get(&self.keyspace, &held.name, held.extend.unwrap_or_default());
        match documents.get(&group.cache.key) {
            Some(Ok(snapshot)) if snapshot.lists_all_of(&entry) => return Ok(Some(entry)),
            Some(Err(error)) => return Err(error.clone()),
            _ => {}
        }
        // The member may have moved between the two reads, so only an atomic one proves a loss.
        let keys = [group.cache.key.clone(), entry.key];
        let entries: Vec<_> = self.read_batch(&keys, timeout).await.into_iter().collect::<Result<_>>()?;
        let snapshot = Snapshot::new(&keys[0], entries.into_iter().flatten());
        Ok(snapshot.entry(&keys[1]).filter(|entry| snapshot.lists_all_of(entry)).cloned())
    }

    /// Replaces the member `old` by `claim` in one transaction, and returns the new member's entry. Returns a
    /// conflict if `old` has changed. If `token` is `None`, the member gets a new fencing token.
    pub(crate) async fn replace_member(
        &self,
        old: &Entry,
        claim: &Claim,
        token: Option<FencingToken>,
        session: &Session,
    ) -> Result<Txn> {
        let mut extra = ExtraSessions::new(&self.sessions);
        extra.fill(&self.renew_client, claim.mode, session.ttl()).await?;
        let group = self.groups.get(&self.keyspace, &claim.name, session.ttl());
        let mut editor = group.cache.edit(&self.renew_client, self.client.timeout_for(session.ttl())).await?;
        let key = self.keyspace.holder_key(&claim.name, claim.id, claim.mode);
        loop {
            let snapshot = &editor.snapshot;
            // A permit that was pruned may belong to another holder by now.
            let is_whole = snapshot.lists_all_of(old);
            if !is_whole || snapshot.holding(&old.key).map(Entry::version) != Some(old.version()) {
                if editor.is_fresh() {
                    return Ok(Txn::Conflict(Vec::new()));
                }
                editor.refresh().await?;
                continue;
            }
            extra.may_hold = true;
            let new = self.new_holder(&key, claim, token, session, &extra);
            let change =
                Change::of(snapshot, Edit { add: Some(&new), remove: Some(&old.key), ..Edit::default() });
            let errors = editor.send(&change).await?;
            if errors.is_empty() {
                destroy_extra(&self.sessions, old);
                return Ok(Txn::Done(vec![editor.snapshot.entry(&key).ok_or_else(missing_entry)?.clone()]));
            }
            let is_withdrawn = errors.iter().any(|it| change.key_at(it.op_index) == Some(&*new.tombstone));
            extra.may_hold = false;
            if is_withdrawn || mentions(&errors, "invalid session") {
                return Ok(Txn::Conflict(errors));
            }
            editor.after_conflict().await?;
        }
    }

    /// Deletes the claim's key if `is_ours` accepts it, and keeps the lock for the waiters. Also returns the
    /// deleted entry.
    pub(crate) async fn remove_holder(
        &self,
        held: &Held,
        is_ours: &(dyn Fn(&Entry) -> bool + Sync),
    ) -> Result<(Released, Option<Entry>)> {
        let key = self.keyspace.holder_key(&held.name, held.id, held.mode);
        let group = self.groups.get(&self.keyspace, &held.name, held.extend.unwrap_or_default());
        let mut editor = group.cache.edit(&self.release_client, self.client.timeout).await?;
        loop {
            let snapshot = &editor.snapshot;
            let entry = snapshot.entry(&key).filter(|entry| is_ours(entry)).cloned();
            let released = match (&entry, snapshot.holding(&key)) {
                (Some(_), Some(_)) => Released::Released,
                _ if snapshot.is_held() => Released::HeldByOther,
                _ => Released::NotHeld,
            };
            let has_waiters = snapshot.queue().next().is_some();
            // No condition of a transaction detects a further waiter or the end of a lock-delay, so both
            // cases need a fresh read.
            let is_uncertain = (snapshot.is_marked() && !has_waiters) || !snapshot.delayed.is_empty();
            if !editor.is_fresh() && (released != Released::Released || is_uncertain) {
                editor.refresh().await?;
                continue;
            }
            if entry.is_none() && !snapshot.is_abandoned() {
                if snapshot.is_empty() {
                    editor.client.check_readable(&key, editor.timeout).await?;
                }
                return Ok((released, None));
            }
            let remove = entry.as_ref().map(|entry| &*entry.key);
            let (witness, is_contended) = (snapshot.locked(), editor.is_contended());
            let change = Change::of(snapshot, Edit { remove, witness, is_contended, ..Edit::default() });
            if editor.commit(&change).await? {
                group.wake_admitted(&editor.snapshot);
                if let Some(entry) = &entry {
                    destroy_extra(&self.sessions, entry);
                }
                // The other holders may have left meanwhile, and kept the document for this one.
                if is_contended && let Err(error) = editor.prune().await {
                    tracing::debug!(lock = %held.name, %error, "could not prune a lock's document");
                }
                return Ok((released, entry));
            }
        }
    }

    /// Deletes what is left of a lost member, which its session could keep indefinitely.
    pub(crate) async fn reap_member(&self, held: Held) {
        let is_ours = |entry: &Entry| Value::of(entry).is_some_and(|it| Some(it.token(entry)) == held.token);
        if self.remove_holder(&held, &is_ours).await.is_err_and(|error| error.is_transient()) {
            self.groups.record_lost(held);
        }
    }
}
