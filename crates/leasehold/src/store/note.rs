//! Reading and writing [`Note`]s.

use std::sync::Arc;
use std::time::Duration;

use crate::clock;
use crate::store::Store;
use crate::types::{
    Acquired, Binding, Claim, ClaimId, Error, ErrorKind, FencingToken, Handle, Held, Holder, LockView,
    MAX_RECORD_BYTES, NOTE_PREFIX, Name, Note, Query, Record, Result, Revoked,
};

/// The kind of note that records a broken lock.
pub(crate) const BREAK: &str = "break";
/// The kind of note that asks a holder to release.
pub(crate) const ASK: &str = "ask";
/// Bounds the retries when concurrent writers keep winning.
const MAX_ATTEMPTS: usize = 5;
const PAGE_SIZE: usize = 2_500;
/// Redis scans all of its keys for each page of all notes.
const SCAN_PAGE_SIZE: usize = 10_000_000;

/// What a store has under the name of a note.
#[derive(Debug, Default)]
#[allow(dead_code, reason = "only the feature `once` uses all of it")]
pub(crate) struct Reading {
    /// It may be past its deadline.
    pub(crate) note: Option<Note>,
    /// Whether something is there that is no note, or has no readable record.
    pub(crate) is_damaged: bool,
    /// The store's Unix time, if it has a clock of its own.
    pub(crate) now: Option<Duration>,
}

#[allow(dead_code, reason = "only the feature `once` uses all of it")]
impl Reading {
    fn of(view: LockView) -> Self {
        let is_damaged =
            view.holder.as_ref().is_some_and(|holder| holder.id.is_none() || holder.record.is_none());
        let note = view.holder.and_then(|Holder { id, remaining, since_unix_micros, record, .. }| {
            Some(Note { record: record.unwrap_or_default(), since_unix_micros, remaining, id: id? })
        });
        Self { note, is_damaged, now: view.now_unix_micros.map(Duration::from_micros) }
    }

    /// The claim that a [`swap`] has to replace.
    pub(crate) fn id(&self) -> Option<ClaimId> {
        self.note.as_ref().map(|note| note.id)
    }

    /// The contents, unless they are past their deadline.
    pub(crate) fn record(&self) -> Option<&Record> {
        self.note.as_ref().filter(|note| !self.has_ended(note)).map(|note| &note.record)
    }

    fn into_live(mut self) -> Option<Note> {
        self.note.take().filter(|note| !self.has_ended(note))
    }

    /// Both must agree: some stores round the remaining time down, and a deadline may be from a host's clock.
    fn has_ended(&self, note: &Note) -> bool {
        note.remaining == Some(Duration::ZERO)
            && note.record.kept_until().is_some_and(|end| Some(end) <= self.now)
    }
}

/// One round trip.
pub(crate) async fn read(store: &dyn Store, kind: &str, lock: &Name) -> Result<Option<Note>> {
    Ok(look(store, kind, lock).await?.into_live())
}

/// Like [`read`], with all that the store has told.
pub(crate) async fn look(store: &dyn Store, kind: &str, lock: &Name) -> Result<Reading> {
    let page = store.inspect(&Query::One(Name::of_note(kind, lock)?)).await?;
    Ok(page.items.into_iter().next().map_or_default(Reading::of))
}

/// All notes of a store, each with its lock and kind.
pub(crate) async fn list(store: &dyn Store) -> Result<Vec<(Name, String, Note)>> {
    let mut notes = Vec::new();
    let mut add = |lock, kind, reading: Reading| {
        notes.extend(reading.into_live().map(|note| (lock, kind, note)));
    };
    visit(store, NOTE_PREFIX.to_vec(), &mut add).await?;
    Ok(notes)
}

/// Passes on each note under `prefix` with its lock and kind, a page at a time.
pub(crate) async fn visit(
    store: &dyn Store,
    prefix: Vec<u8>,
    each: &mut (dyn FnMut(Name, String, Reading) + Send),
) -> Result<()> {
    let mut after = None;
    loop {
        let is_scan = prefix == NOTE_PREFIX && store.is_connected() && !store.guarantees().lists_immediately;
        let limit = if is_scan { SCAN_PAGE_SIZE } else { PAGE_SIZE };
        let page = store.inspect(&Query::Prefix { prefix: prefix.clone(), after, limit }).await?;
        for view in page.items {
            if let Some((kind, lock)) = view.name.note_parts() {
                each(lock, kind, Reading::of(view));
            }
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Creates or replaces a note, with `keep` clamped to the store's TTL range. One round trip to create, three
/// to replace.
pub(crate) async fn write(
    store: &dyn Store,
    kind: &str,
    lock: &Name,
    record: &Record,
    keep: Duration,
) -> Result<()> {
    let text = encoded(record, lock)?;
    let name = Name::of_note(kind, lock)?;
    let allowed = || {
        let guarantees = store.guarantees();
        keep.clamp(guarantees.least_ttl, guarantees.most_note_ttl())
    };
    for attempt in 1..=MAX_ATTEMPTS {
        let ttl = allowed();
        let claim = Claim::new(name.clone(), clock::claim_id(), ttl)
            .with_binding(Binding::Expiry)
            .with_record(text.clone());
        match store.acquire(&claim).await {
            Ok(Acquired::Granted(_)) => return Ok(()),
            // Nothing would be written in place of the other writer's note.
            Ok(Acquired::Busy(_)) if attempt == MAX_ATTEMPTS => {}
            Ok(Acquired::Busy(holder)) => erase_claim(store, &name, &holder).await?,
            Ok(Acquired::Queued(_)) => break,
            // A lazy store has just connected and learned its real TTL range.
            Err(error) if error.kind() == ErrorKind::Invalid && allowed() != ttl => {}
            Err(error) => return Err(error.for_new_claim()),
        }
    }
    let what = format!("other writers keep changing the note ({kind})");
    Err(Error::new(ErrorKind::Busy, what).on_store(&store.location()).for_name(lock))
}

/// One caller's attempts to [`swap`] a note. If they keep failing, it [overwrites](write) the note, which erases it first.
#[derive(Debug, Default)]
#[allow(dead_code, reason = "only the feature `once` uses it")]
pub(crate) struct Swaps {
    /// The claim that the last attempt has expected.
    last: Option<ClaimId>,
    count: u32,
}

#[allow(dead_code, reason = "only the feature `once` uses it")]
impl Swaps {
    /// Counts an attempt that expects the claim `old`. Returns how many there have been since another writer last
    /// changed the note, because losing to a rival is no reason to overwrite it.
    pub(crate) fn count(&mut self, store: &dyn Store, old: Option<ClaimId>) -> u32 {
        // On a quorum, our own failed swap can look like a rival's.
        let has_rival = self.last != old && !store.guarantees().is_quorum;
        self.last = old;
        self.count = if has_rival { 1 } else { self.count + 1 };
        self.count
    }
}

/// Replaces the note of the claim `old`, or creates one, in one atomic request. Returns the new note's claim, or
/// `None` if the note was not as expected.
#[allow(dead_code, reason = "only the feature `once` uses it")]
pub(crate) async fn swap(
    store: &dyn Store,
    kind: &str,
    lock: &Name,
    old: Option<ClaimId>,
    record: &Record,
    keep: Duration,
) -> Result<Option<ClaimId>> {
    let guarantees = store.guarantees();
    let ttl = keep.clamp(guarantees.least_ttl, guarantees.most_note_ttl());
    let claim = Claim::new(Name::of_note(kind, lock)?, clock::claim_id(), ttl)
        .with_binding(Binding::Expiry)
        .with_record(encoded(record, lock)?);
    swap_claim(store, old, &claim).await.map_err(Error::for_new_claim)
}

/// Like [`swap`], for a note that is already a claim.
pub(crate) async fn swap_claim(
    store: &dyn Store,
    old: Option<ClaimId>,
    claim: &Claim,
) -> Result<Option<ClaimId>> {
    if let Some(id) = old {
        let old = Held { id, suspect: false, waiting: false, ..Held::unanswered(claim) };
        return Ok(matches!(store.revoke(&old, claim).await?, Revoked::Revoked(_)).then_some(claim.id));
    }
    Ok(match store.acquire(claim).await? {
        Acquired::Granted(grant) => Some(store.shown_id(&Held::new(claim, &grant))),
        Acquired::Busy(_) | Acquired::Queued(_) => None,
    })
}

/// Encodes a record and checks its size.
pub(crate) fn encoded(record: &Record, lock: &Name) -> Result<Arc<str>> {
    let text = record.encode();
    if text.len() <= MAX_RECORD_BYTES {
        return Ok(text.into());
    }
    let what = format!(
        "the text and its metadata take {} bytes, at most {MAX_RECORD_BYTES} are allowed",
        text.len()
    );
    Err(Error::invalid(what).for_name(lock))
}

/// Deletes a note. Three round trips, or one if there is none.
pub(crate) async fn erase(store: &dyn Store, kind: &str, lock: &Name) -> Result<()> {
    let (name, mut erased) = (Name::of_note(kind, lock)?, None);
    loop {
        let page = store.inspect(&Query::One(name.clone())).await?;
        // On a quorum, deleting one version can uncover an older one.
        let is_older =
            |holder: &Holder| erased.is_none_or(|token| holder.token.is_some() && holder.token < token);
        let Some(holder) = page.items.into_iter().find_map(|view| view.holder).filter(is_older) else {
            return Ok(());
        };
        erase_claim(store, &name, &holder).await?;
        erased = Some(holder.token);
    }
}

async fn erase_claim(store: &dyn Store, name: &Name, holder: &Holder) -> Result<()> {
    let Some(id) = holder.id else {
        let what = "the note's key holds a value that is not a note";
        return Err(Error::new(ErrorKind::Rejected, what).on_store(&store.location()).for_name(name));
    };
    // On etcd, a note that was swapped in has no token.
    let held = Held { token: holder.token, ..Handle::new(name.clone(), id, FencingToken::new(0)).held() };
    store.release(&held).await?;
    Ok(())
}
