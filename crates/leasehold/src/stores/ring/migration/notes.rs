//! Moves the notes that are read while the ring changes. Unlike locks, they outlast the transition.

use std::time::Duration;

use futures_util::future::join;

use super::Pair;
use crate::clock;
use crate::store::{Store, note};
use crate::types::{Binding, Claim, Error, Holder, LockView, Name, Query, Result};

/// How long a listing waits for another process to finish erasing a note, and how often it looks.
const ERASURE_TIMEOUT: Duration = Duration::from_secs(5);
const ERASURE_POLL: Duration = Duration::from_millis(20);

/// Succeeds once both nodes have the note, or neither has.
pub(crate) async fn ensure_copied(pair: Pair<'_>, name: &Name) -> Result<()> {
    let deadline = clock::now().plus(ERASURE_TIMEOUT);
    loop {
        match read_and_copy(pair, name).await?.1 {
            // A note is erased on one node after the other, and meanwhile the first refuses a copy. If it keeps
            // refusing, the erasure has failed halfway.
            Err(error) if error.needs_new_claim() && clock::now() < deadline => {
                clock::sleep(ERASURE_POLL).await;
            }
            copied => return copied.map_err(Error::for_new_claim),
        }
    }
}

/// Reads a migrating note, and copies the newer version to the other node. The second result is that of the copy.
pub(crate) async fn read_and_copy(pair: Pair<'_>, name: &Name) -> Result<(LockView, Result<()>)> {
    let query = Query::One(name.clone());
    let (old, new) = join(pair.old.inspect(&query), pair.new.inspect(&query)).await;
    let [old, new] =
        [old?, new?].map(|mut page| page.items.pop().unwrap_or_else(|| LockView::free(name.clone())));
    let token = |view: &LockView| view.holder.as_ref().and_then(|holder| holder.token);
    let (newer, older, target) =
        if token(&new) > token(&old) { (new, old, pair.old) } else { (old, new, pair.new) };
    let copied = copy(&newer, older.holder, target).await;
    Ok((newer, copied))
}

async fn copy(source: &LockView, present: Option<Holder>, target: &dyn Store) -> Result<()> {
    let Some(Holder { id: Some(id), token, remaining: Some(left), record: Some(record), .. }) =
        &source.holder
    else {
        return Ok(());
    };
    if present.as_ref().is_some_and(|present| present.record.as_ref() == Some(record)) {
        return Ok(());
    }
    let guarantees = target.guarantees();
    // With the same id, one release erases both copies.
    let claim =
        Claim::new(source.name.clone(), *id, (*left).clamp(guarantees.least_ttl, guarantees.most_note_ttl()))
            .with_binding(Binding::Expiry)
            .with_record(record.encode().into());
    let claim = Claim { on_node: true, is_copy: true, ballot: *token, ..claim };
    note::swap_claim(target, present.and_then(|present| present.id), &claim).await.map(drop)
}
