//! Fuzz checks of the parsers for Consul. Each panics if a property does not hold.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::json;

use super::client::error::not_a_lock;
use super::format::keys::{self, Keyspace, LOCK_FLAGS, Occupant, SEMAPHORE_FLAGS, Value};
use super::format::messages::Entry;
use super::group::snapshot::Snapshot;
use crate::store::fuzz::{assert_valid_error, assert_valid_holder, encoded};
use crate::types::{Mode, Name};

/// The key of the lock in a reply.
const KEY: &str = "p/x/.lock";

fn entry(key: &str, flags: u64, session: &str, value: &[u8], index: u64) -> Entry {
    let value = BASE64.encode(value);
    let entry = json!({
        "Key": key, "Flags": flags, "Session": session, "Value": value, "CreateIndex": index, "ModifyIndex": index
    });
    serde_json::from_value(entry).expect("a valid entry")
}

/// Reads `bytes` as a key, as a lock's name, and as the value of a held key.
pub fn stored(bytes: &[u8]) {
    let keyspace = Keyspace::new("p");
    if let Ok(name) = Name::new(bytes) {
        let key = keyspace.key(&name);
        assert!(key.chars().all(keys::is_printable), "{key:?}");
        assert!(key.split('/').all(|segment| !matches!(segment, "" | "." | "..")), "{key:?}");
        assert_eq!(keyspace.name(&key), Some(name));
    }
    if let Some(name) = keyspace.name(&String::from_utf8_lossy(bytes)) {
        assert_eq!(keyspace.key(&name), String::from_utf8_lossy(bytes));
    }
    let held = |value: &[u8]| entry(KEY, LOCK_FLAGS, "s", value, 1);
    let original = held(bytes);
    assert_valid_holder(&Occupant::of(Some(&original)).into_holder(None).expect("a session holds the key"));
    let Some(value) = Value::of(&original) else { return };
    let read = |entry: &Entry| {
        Value::of(entry).map(|it| (it.token(entry), it.id, it.ttl, it.is_shared, it.mode, it.record))
    };
    let (token, record) = (value.token(&original), encoded(value.record.as_ref()));
    let plain = keys::encode_value(value.id, value.ttl, value.is_shared, Some(token), &record);
    let as_waiter = keys::waiter_value(value.mode, value.is_early, &plain);
    for again in [as_waiter, keys::holder_value(value.mode, &[], plain)] {
        assert_eq!(read(&held(again.as_bytes())), read(&original));
    }
    if let Some(marked) = keys::mark_queue(bytes, token.get()) {
        let marked = held(marked.as_bytes());
        assert!(keys::has_queue(&marked));
        assert_eq!(read(&marked), read(&original));
    }
}

/// Reads `bytes` as the JSON of entries, and as `suffix|session|value` for
/// each key of a lock, which spares the fuzzer the base64.
pub fn replies(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(entries) = serde_json::from_slice(bytes) {
        check_entries(entries);
    }
    let parts: Vec<_> = text.split('|').collect();
    let entries = parts.as_chunks::<3>().0.iter().zip(1..).map(|(parts, index)| {
        let flags = if parts[2].starts_with('{') { SEMAPHORE_FLAGS } else { LOCK_FLAGS };
        entry(&format!("{KEY}{}", parts[0]), flags, parts[1], parts[2].as_bytes(), index)
    });
    check_entries(entries.collect());
}

fn check_entries(entries: Vec<Entry>) {
    let keys: Vec<_> = entries.iter().map(|entry| entry.key.clone()).collect();
    let mut snapshot = Snapshot::new(KEY, entries);
    snapshot.holders().for_each(|holder| assert_valid_holder(&holder));
    if let Some(entry) = snapshot.foreign_data() {
        assert_valid_error(&not_a_lock(entry));
    }
    if snapshot.locked().is_some() {
        assert!(
            snapshot.is_held() && snapshot.admitted().next().is_none() && !snapshot.admits(Mode::Shared, ..)
        );
    }
    assert!(snapshot.admitted().filter(|waiter| waiter.value.mode.is_exclusive()).count() <= 1);
    for key in &keys {
        snapshot.remove(key);
    }
    assert!(snapshot.is_empty() && !snapshot.is_held() && snapshot.queue().next().is_none(), "{snapshot:?}");
}

#[cfg(test)]
mod tests {
    #[test]
    fn seeds_pass() {
        crate::store::fuzz::replay("lock_values", super::stored);
        crate::store::fuzz::replay("server_replies", super::replies);
    }
}
