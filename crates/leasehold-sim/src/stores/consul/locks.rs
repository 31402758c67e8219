//! Reads holders and waiters from the keys, as the store's `internals.md` describes them.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use leasehold::store::ClaimId;

use super::keys::Entry;
use super::model::Model;

/// The value up to the claim's record, which is long and never needed.
fn text(entry: &Entry, length: usize) -> String {
    let value = entry.value.as_deref().unwrap_or_default();
    let bytes = BASE64.decode(&value[..value.len().min((length / 3).saturating_mul(4))]).expect("Base64");
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The claim that has locked a key, and the sessions of its further permits.
pub(super) fn claim_of(entry: &Entry) -> Option<(ClaimId, Vec<String>)> {
    let text = entry.session.as_ref().map(|_| text(entry, 120))?;
    let (head, value) = text.split_once("lh1:")?;
    let extra = head.strip_prefix("lhm1:").and_then(|head| head.split(':').nth(1)).unwrap_or_default();
    let extra = extra.split_terminator(',').map(str::to_owned).collect();
    Some((ClaimId::parse(value.split(':').next()?)?, extra))
}

/// Until when the lock `key` is kept for the claim in `entry`, if that is a holder's key.
pub(super) fn hold(model: &Model, key: &str, entry: &Entry) -> Option<(ClaimId, Duration)> {
    let (suffix, session) = (entry.key.strip_prefix(key)?, entry.session.as_ref()?);
    if suffix.is_empty() {
        return Some((claim_of(entry)?.0, model.promised(session, key)?));
    }
    let (id, extra) = suffix.strip_prefix("-member-").and_then(|_| claim_of(entry))?;
    // A member counts only while the document that it joined lists all its sessions.
    let document = model.keys.get(key).filter(|document| document.create_index <= entry.create_index);
    let document = document.map_or_default(|document| text(document, usize::MAX));
    let promised = |session: &String| {
        let is_listed = document.contains(&format!("\"{session}\""));
        model.promised(session, &format!("{key}-session-{session}")).filter(|_| is_listed)
    };
    Some((id, extra.iter().chain([session]).map(promised).min().flatten().unwrap_or_default()))
}

pub(super) fn waiters(model: &Model, key: &str) -> Vec<ClaimId> {
    model.keys.under(&format!("{key}-waiter-")).filter_map(|entry| Some(claim_of(entry)?.0)).collect()
}

/// Whether a lock-delay on this key keeps claims from a lock.
pub(super) fn blocks_claims(entry: &Entry) -> bool {
    entry.key.ends_with("/.lock") || entry.key.contains("/.lock-session-")
}
