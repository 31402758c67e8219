//! Notes beside a lock: what was done to it, or is asked of its holder, kept in the store for a time.

use std::sync::Arc;
use std::time::Duration;

use crate::clock;
use crate::store::Store;
use crate::types::{
    Acquired, Binding, Claim, Error, ErrorKind, Handle, Holder, LockView, MAX_RECORD_BYTES, NOTES, Name,
    Note, Query, Record, Result,
};

/// Under which a hold that was broken is written down.
pub(crate) const BREAK: &str = "break";
/// Under which the holder is asked to give the lock up.
pub(crate) const ASK: &str = "ask";
/// How often another writer may be first.
const TRIES: usize = 5;
/// Notes asked for at a time.
const PAGE: usize = 2_500;

/// What is written there, if anything is. One round trip.
pub(crate) async fn read(store: &dyn Store, kind: &str, lock: &Name) -> Result<Option<Note>> {
    let page = store.inspect(&Query::One(Name::of_note(kind, lock)?)).await?;
    Ok(page.items.into_iter().find_map(of))
}

/// All notes of a store, each with its lock and kind.
pub(crate) async fn list(store: &dyn Store) -> Result<Vec<(Name, String, Note)>> {
    let (mut notes, mut after) = (Vec::new(), None);
    loop {
        let page = store.inspect(&Query::Prefix { prefix: NOTES.to_vec(), after, limit: PAGE }).await?;
        notes.extend(page.items.into_iter().filter_map(|view| {
            let (kind, lock) = view.name.note_parts()?;
            Some((lock, kind, of(view)?))
        }));
        after = page.next;
        if after.is_none() {
            return Ok(notes);
        }
    }
}

/// The note that a claim is.
fn of(view: LockView) -> Option<Note> {
    let holder = view.holder?;
    let Holder { id, remaining, since_unix_micros, record, .. } = holder;
    Some(Note { record: record.unwrap_or_default(), since_unix_micros, remaining, id: id? })
}

/// Writes it down for so long (within the bounds of the store's TTLs), in place of what was there. One round trip, three if
/// something was.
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
        keep.clamp(guarantees.least_ttl, guarantees.most_ttl)
    };
    for _ in 0..TRIES {
        let ttl = allowed();
        let claim = Claim::new(name.clone(), clock::claim_id(), ttl)
            .with_binding(Binding::Expiry)
            .with_record(text.clone());
        match store.acquire(&claim).await {
            Ok(Acquired::Granted(_)) => return Ok(()),
            Ok(Acquired::Busy(holder)) => erase_claim(store, &name, &holder).await?,
            Ok(Acquired::Queued(_)) => break,
            // It was connected only now, and takes other TTLs than could be known before.
            Err(error) if error.kind() == ErrorKind::Invalid && allowed() != ttl => {}
            Err(error) => return Err(error),
        }
    }
    let what = format!("what is written beside it ({kind}) is being changed by others all the time");
    Err(Error::new(ErrorKind::Busy, what).on_store(&store.location()).for_name(lock))
}

/// The record as stores keep it.
///
/// # Errors
/// `Invalid` if it is too long.
pub(crate) fn encoded(record: &Record, lock: &Name) -> Result<Arc<str>> {
    let text = record.encode();
    if text.len() <= MAX_RECORD_BYTES {
        return Ok(text.into());
    }
    let what = format!(
        "a text of {} bytes with what belongs to it, at most {MAX_RECORD_BYTES} are kept",
        text.len()
    );
    Err(Error::invalid(what).for_name(lock))
}

/// Takes away what is written there. Two round trips, one if nothing is.
pub(crate) async fn erase(store: &dyn Store, kind: &str, lock: &Name) -> Result<()> {
    let name = Name::of_note(kind, lock)?;
    let page = store.inspect(&Query::One(name.clone())).await?;
    match page.items.into_iter().find_map(|view| view.holder) {
        Some(holder) => erase_claim(store, &name, &holder).await,
        None => Ok(()),
    }
}

async fn erase_claim(store: &dyn Store, name: &Name, holder: &Holder) -> Result<()> {
    let (Some(id), Some(token)) = (holder.id, holder.token) else {
        let what = "a value that is no note stands where one is to be kept";
        return Err(Error::new(ErrorKind::Rejected, what).on_store(&store.location()).for_name(name));
    };
    store.release(&Handle::new(name.clone(), id, token).held()).await?;
    Ok(())
}
