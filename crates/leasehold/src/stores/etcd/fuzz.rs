//! Fuzz checks of the parsers for etcd. Each panics if a property does not hold.

use super::format::keys::{self, Keyspace, Position, Value, Wait};
use super::format::messages::KeyValue;
use super::queue::snapshot::Queue;
use crate::store::check_mode;
use crate::store::fuzz::{assert_valid_holder, encoded};
use crate::types::Name;

/// Reads `bytes` as a key, as a lock's name, and as each kind of value.
pub fn stored(bytes: &[u8]) {
    let keyspace = Keyspace::new("p");
    let kv = KeyValue { key: bytes.into(), value: bytes.into(), create_revision: 1, ..KeyValue::default() };
    assert_valid_holder(&keys::holder(&kv));
    assert!(check_mode(keys::waiter(&kv).mode).is_ok());
    if let Value::Claim { id, record, .. } = Value::read(bytes) {
        assert!(bytes.starts_with(format!("lh1:{id}:").as_bytes()));
        let again = Value::read(&keys::revoker_value(id, 1, 2, &encoded(record.as_ref())));
        assert!(matches!(again, Value::Claim { is_revoker: true, record: read, .. } if read == record));
    }
    if let Some(wait) = Wait::decode(bytes) {
        assert_eq!(Wait::decode(&wait.encode()), Some(wait));
    }
    if let Some(position) = Position::decode(bytes) {
        assert_eq!(Position::decode(position.encode().as_bytes()), Some(position));
    }
    if let Some(id) = keyspace.waiting_claim("o", bytes) {
        assert_eq!(keyspace.wait("o", id), bytes);
    }
    if let Some(name) = keyspace.name_of(bytes) {
        let position = keyspace.position(&name, &kv).expect("the key is a claim on its own name");
        assert_eq!(keyspace.key_at(&name, position), bytes);
    }
    if let Ok(name) = Name::new(bytes) {
        let (key, (start, end)) = (keyspace.key(&name, 7), keyspace.span(&name));
        assert!(keyspace.is_of(&name, &key) && (start..end).contains(&key));
    }
}

/// Reads `bytes` as the keys in the range of the lock `x`, separated by `|`, in the order of their creation.
pub fn replies(bytes: &[u8]) {
    let (keyspace, name) = (Keyspace::new("p"), Name::new("x").expect("a valid name"));
    let kvs: Vec<_> = (bytes.split(|byte| *byte == b'|').zip(1..))
        .map(|(key, create_revision)| KeyValue { key: key.into(), create_revision, ..KeyValue::default() })
        .collect();
    let queue = Queue::new(&keyspace, &name, &kvs, i64::MAX);
    let claims: Vec<_> = kvs.iter().filter_map(|kv| keyspace.position(&name, kv)).collect();
    assert_eq!(queue.holders().first(), claims.first());
    for (ahead, claim) in claims.iter().enumerate() {
        let fits = claim.mode().can_join(claims[..ahead].iter().map(|other| other.mode()));
        assert!(fits || !queue.holds(*claim), "{claim:?} in {queue:?}");
        for blocker in queue.blockers(*claim).unwrap_or_default() {
            assert!(blocker.created < claim.created, "{claim:?} in {queue:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn seeds_pass() {
        crate::store::fuzz::replay("lock_values", super::stored);
        crate::store::fuzz::replay("server_replies", super::replies);
    }
}
