//! The format of keys and values.

use std::fmt::Write as _;
use std::time::Duration;

use super::messages::{Compare, KeyValue};
use super::suffix;
use crate::types::{ClaimId, Escaped, FencingToken, Holder, Mode, Name, RESERVED_PREFIX, Record, Waiter};

/// How much of a foreign value is displayed.
const MAX_SHOWN_BYTES: usize = 64;
/// The length of `lh1:<claim ID in hex>:`.
const HEAD_BYTES: usize = 37;
/// Follows the TTL in the value of a claim that took the key over by revocation.
const REVOKER: char = 'r';

/// The keys under one prefix.
#[derive(Debug)]
pub(crate) struct Keyspace {
    /// The prefix ends with `/` unless it is empty.
    prefix: Vec<u8>,
}

/// A half-open range of keys.
pub(crate) type Span = (Vec<u8>, Vec<u8>);

/// A claim's position in a queue, ordered by create revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) created: i64,
    /// The last segment of the key. See [`suffix`].
    pub(crate) suffix: i64,
}

impl Keyspace {
    pub(crate) fn new(prefix: &str) -> Self {
        let mut prefix = prefix.as_bytes().to_vec();
        if !prefix.is_empty() {
            prefix.push(b'/');
        }
        Self { prefix }
    }

    /// The key of a claim. `etcdctl lock` derives the same key from a name and a lease.
    pub(crate) fn key(&self, name: &Name, lease: i64) -> Vec<u8> {
        let mut hex = String::with_capacity(16);
        let _ = write!(hex, "{lease:x}");
        [&*self.prefix, name.as_bytes(), b"/", hex.as_bytes()].concat()
    }

    /// The range of the keys of `name`. It includes those of nested names (`name/...`).
    pub(crate) fn span(&self, name: &Name) -> Span {
        prefix_span([&*self.prefix, name.as_bytes(), b"/"].concat())
    }

    /// Splits [`span`](Self::span) into the range of a member's `mode`, and the ranges before and after it.
    pub(crate) fn partition(&self, name: &Name, mode: Mode) -> (Span, [Span; 2]) {
        let ((start, end), (first, last)) = (self.span(name), suffix::bounds(mode));
        let (from, to) = (self.key(name, first), [&*self.key(name, last), b"\0"].concat());
        ((from.clone(), to.clone()), [(start, from), (to, end)])
    }

    /// The condition that none of these keys has been deleted.
    pub(crate) fn all_exist(&self, name: &Name, keys: &[Position]) -> Vec<Compare> {
        keys.iter().map(|key| Compare::created_at(&self.key_at(name, *key), key.created)).collect()
    }

    /// The condition that all these keys have been deleted.
    pub(crate) fn are_gone(&self, name: &Name, keys: &[Position]) -> Vec<Compare> {
        keys.iter().map(|key| Compare::is_gone(&self.key_at(name, *key), key.created)).collect()
    }

    /// The range of the keys of all names that start with `names`.
    pub(crate) fn span_of_all(&self, names: &[u8]) -> Span {
        prefix_span([&*self.prefix, names].concat())
    }

    /// The key that marks a claim as withdrawn.
    pub(crate) fn tombstone(&self, id: ClaimId) -> Vec<u8> {
        [&*self.prefix, RESERVED_PREFIX, b"gone/", id.to_string().as_bytes()].concat()
    }

    /// A key that never exists. It is among the tombstones, which every user may write.
    pub(crate) fn absent(&self) -> Vec<u8> {
        [&*self.prefix, RESERVED_PREFIX, b"gone/-"].concat()
    }

    /// The key that records that a claim of `owner` is waiting. Its value is a [`Wait`].
    pub(crate) fn wait(&self, owner: &str, id: ClaimId) -> Vec<u8> {
        [&*self.waits_of(owner), id.to_string().as_bytes()].concat()
    }

    /// The range of the wait keys of `owner`. It includes those of nested owners (`owner/...`).
    pub(crate) fn waits(&self, owner: &str) -> Span {
        prefix_span(self.waits_of(owner))
    }

    fn waits_of(&self, owner: &str) -> Vec<u8> {
        [&*self.prefix, RESERVED_PREFIX, b"waits/", owner.as_bytes(), b"/"].concat()
    }

    /// Parses a key from [`waits`](Self::waits). Returns `None` unless it belongs to `owner` itself.
    pub(crate) fn waiting_claim(&self, owner: &str, key: &[u8]) -> Option<ClaimId> {
        let id = key.strip_prefix(&*self.waits_of(owner))?;
        ClaimId::parse(std::str::from_utf8(id).ok()?)
    }

    /// Whether `key` is a claim on `name`, rather than a claim on a nested name or an unrelated key.
    pub(crate) fn is_of(&self, name: &Name, key: &[u8]) -> bool {
        self.split(key).is_some_and(|own| own == name.as_bytes())
    }

    /// The key's position, if it is a claim on `name`.
    pub(crate) fn position(&self, name: &Name, kv: &KeyValue) -> Option<Position> {
        if !self.is_of(name, &kv.key) {
            return None;
        }
        Some(Position { created: kv.create_revision, suffix: suffix_of(&kv.key)? })
    }

    pub(crate) fn key_at(&self, name: &Name, position: Position) -> Vec<u8> {
        self.key(name, position.suffix)
    }

    /// The lock that `key` is a claim on, if any. Excludes notes under a longer prefix, which can look like claims.
    pub(crate) fn name_of(&self, key: &[u8]) -> Option<Name> {
        self.split(key).and_then(Name::stored).filter(|name| !name.is_nested_note())
    }

    fn split<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let rest = key.strip_prefix(&*self.prefix)?;
        let slash = rest.iter().rposition(|byte| *byte == b'/')?;
        let (name, lease) = (&rest[..slash], &rest[slash + 1..]);
        let is_hex = lease.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        (is_hex && (1..=16).contains(&lease.len()) && lease[0] != b'0').then_some(name)
    }
}

/// Parses a lease ID as [`Keyspace::key`] writes it: in hex, as two's complement.
fn parse_lease_id(digits: &[u8]) -> Option<i64> {
    u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok().map(u64::cast_signed)
}

pub(crate) fn suffix_of(key: &[u8]) -> Option<i64> {
    parse_lease_id(key.rsplit(|byte| *byte == b'/').next()?)
}

/// The mode of a claim's key.
pub(crate) fn mode_of(key: &[u8]) -> Mode {
    suffix_of(key).map_or(Mode::Exclusive, suffix::mode)
}

impl Position {
    pub(crate) fn mode(self) -> Mode {
        suffix::mode(self.suffix)
    }

    pub(crate) fn encode(self) -> String {
        format!("{}/{:x}", self.created, self.suffix)
    }

    pub(crate) fn decode(text: &[u8]) -> Option<Self> {
        let (created, suffix) = std::str::from_utf8(text).ok()?.split_once('/')?;
        Some(Self { created: created.parse().ok()?, suffix: parse_lease_id(suffix.as_bytes())? })
    }
}

/// The value of a [`Keyspace::wait`] key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    pub(crate) name: Name,
    /// The waiter's position.
    pub(crate) position: Position,
    /// The holder at the time of writing, if known.
    pub(crate) holder: Option<Position>,
}

impl Wait {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let holder = self.holder.map_or_default(Position::encode);
        [self.position.encode().as_bytes(), b" ", holder.as_bytes(), b" ", self.name.as_bytes()].concat()
    }

    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let mut parts = value.splitn(3, |byte| *byte == b' ');
        let position = Position::decode(parts.next()?)?;
        let holder = parts.next()?;
        let holder = if holder.is_empty() { None } else { Some(Position::decode(holder)?) };
        Some(Self { name: Name::new(parts.next()?).ok()?, position, holder })
    }
}

/// The range of all keys that begin with `start`.
fn prefix_span(start: Vec<u8>) -> Span {
    let mut end = start.clone();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return (start, end);
        }
    }
    // There is no upper bound, which etcd writes as a zero byte.
    if start.is_empty() { (vec![0], vec![0]) } else { (start, vec![0]) }
}

/// The value of a claim's key: its ID, its start time by the client's clock, its TTL and its record.
pub(crate) fn value(id: ClaimId, since_unix_micros: u128, seconds: i64, record: &str) -> Vec<u8> {
    format!("lh1:{id}:{since_unix_micros}:{seconds}:{record}").into_bytes()
}

/// Like [`value`], but marked as a revoker's. The key's create revision remains the previous holder's fencing
/// token and does not identify the revoker.
pub(crate) fn revoker_value(id: ClaimId, since_unix_micros: u128, seconds: i64, record: &str) -> Vec<u8> {
    format!("lh1:{id}:{since_unix_micros}:{seconds}{REVOKER}:{record}").into_bytes()
}

/// The parsed value of a claim's key.
#[derive(Debug)]
pub(crate) enum Value {
    /// Written by Leasehold.
    Claim { id: ClaimId, since: Option<u64>, ttl: Option<Duration>, is_revoker: bool, record: Option<Record> },
    /// Written by another program.
    Foreign(String),
}

impl Value {
    pub(crate) fn read(value: &[u8]) -> Self {
        Self::read_claim(value).unwrap_or_else(|| {
            let shown = Escaped(&value[..value.len().min(MAX_SHOWN_BYTES)]).to_string();
            Self::Foreign(if shown.is_empty() {
                "an empty value, as etcdctl writes it".into()
            } else {
                shown
            })
        })
    }

    fn read_claim(value: &[u8]) -> Option<Self> {
        let (head, rest) = value.split_at_checked(HEAD_BYTES)?;
        let id = std::str::from_utf8(head).ok()?.strip_prefix("lh1:")?.strip_suffix(':')?;
        let mut parts = rest.splitn(3, |byte| *byte == b':');
        let mut text = || std::str::from_utf8(parts.next()?).ok();
        let since = text().and_then(|since| since.parse().ok());
        let ttl = text().unwrap_or_default();
        let (ttl, is_revoker) = ttl.strip_suffix(REVOKER).map_or((ttl, false), |ttl| (ttl, true));
        let ttl = ttl.parse().ok().map(Duration::from_secs);
        let record = Record::decode(parts.next()?);
        Some(Self::Claim { id: ClaimId::parse(id)?, since, ttl, is_revoker, record })
    }
}

/// The claim ID in a value written by Leasehold.
pub(crate) fn claim_in(value: &[u8]) -> Option<ClaimId> {
    match Value::read(value) {
        Value::Claim { id, .. } => Some(id),
        Value::Foreign(_) => None,
    }
}

/// A claim's fencing token is the create revision of its key.
pub(crate) fn token(create_revision: i64) -> FencingToken {
    FencingToken::new(u64::try_from(create_revision).unwrap_or_default())
}

/// Describes the holder of a key. `remaining` is set to the full TTL as an upper bound, because the actual
/// remaining time can only be read from the lease.
pub(crate) fn holder(kv: &KeyValue) -> Holder {
    let mut holder =
        Holder { mode: mode_of(&kv.key), token: Some(token(kv.create_revision)), ..Holder::default() };
    match Value::read(&kv.value) {
        Value::Claim { id, ttl, is_revoker, record, .. } => {
            (holder.id, holder.remaining, holder.record) = (Some(id), ttl, record);
            holder.token = holder.token.filter(|_| !is_revoker);
        }
        Value::Foreign(shown) => {
            holder.foreign = Some(shown);
            holder.quotes_value = !kv.value.is_empty();
        }
    }
    holder
}

/// Describes a waiter. A foreign waiter gets a claim ID derived from its lease and revision.
pub(crate) fn waiter(kv: &KeyValue) -> Waiter {
    let order = u64::try_from(kv.create_revision).ok();
    let waiter = match Value::read(&kv.value) {
        Value::Claim { id, since, record, .. } => Waiter::new(id, since, record),
        Value::Foreign(_) => Waiter::new(foreign_claim_id(kv), None, None),
    };
    waiter.with_order(order).with_mode(mode_of(&kv.key))
}

fn foreign_claim_id(kv: &KeyValue) -> ClaimId {
    ClaimId::from_bytes(
        (u128::from(kv.lease.cast_unsigned()) << 64 | u128::from(kv.create_revision.cast_unsigned()))
            .to_be_bytes(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    #[test]
    fn keys_match_etcdctl_and_round_trip() {
        let keys = Keyspace::new("app");
        assert_eq!(keys.key(&name("a"), 0x0069_4d7a), b"app/a/694d7a");
        assert_eq!(Keyspace::new("").key(&name("a/b"), 15), b"a/b/f");
        for text in ["a", "a/b", "a/", "/", "a//b", "a/1f", "é"] {
            let name = name(text);
            let key = keys.key(&name, i64::MAX);
            assert!(keys.is_of(&name, &key), "{text}");
            assert_eq!(keys.name_of(&key), Some(name.clone()), "{text}");
            let (start, end) = keys.span(&name);
            assert!(key >= start && key < end, "{text}");
        }
    }

    #[test]
    fn nested_names_and_foreign_keys_are_not_claims() {
        let keys = Keyspace::new("app");
        let a = name("a");
        for other in [
            "app/a/b/1f",
            "app/a/1f/1f",
            "app/a//1f",
            "app/a/",
            "app/a/xyz",
            "app/a/1F",
            "app/a",
            "b/a/1f",
            "app/a/01",
        ] {
            assert!(!keys.is_of(&a, other.as_bytes()), "{other}");
        }
        assert_eq!(keys.name_of(&keys.tombstone(ClaimId::from_bytes([7; 16]))), None);
    }

    #[test]
    fn values_round_trip_and_foreign_values_are_escaped() {
        let id = ClaimId::from_bytes([7; 16]);
        for is_taken in [false, true] {
            let value = if is_taken { revoker_value } else { value }(id, 12, 30, "{\"pid\":3}");
            let Value::Claim { id: read, since, ttl, is_revoker, record } = Value::read(&value) else {
                panic!()
            };
            assert_eq!((read, since, ttl), (id, Some(12), Some(Duration::from_secs(30))));
            assert_eq!((record.unwrap().pid, is_revoker), (3, is_taken));
        }
        for foreign in [&b""[..], b"lh1:", b"lh2:00000000000000000000000000000000:1:{}", b"\x1b[31m"] {
            assert!(claim_in(foreign).is_none());
        }
        let Value::Foreign(shown) = Value::read(b"\x1b[31m") else { panic!() };
        assert_eq!(shown, "\\u{1b}[31m");
    }

    /// Random text that mixes separators, hex digits and invalid bytes.
    fn text(random: &mut fastrand::Rng, max_len: usize) -> Vec<u8> {
        let bytes = b"//01afg: !r-\xff\0";
        (0..random.usize(0..=max_len)).map(|_| bytes[random.usize(..bytes.len())]).collect()
    }

    #[test]
    fn random_keys_round_trip_and_match_no_other_name() {
        let mut random = fastrand::Rng::with_seed(1);
        for round in 0..20_000 {
            let keys = Keyspace::new(["", "app", "a/b", "/"][random.usize(..4)]);
            let Ok(name) = Name::new(text(&mut random, 12)) else { continue };
            let suffix = if random.bool() { random.i64(1..) } else { random.i64(..0) };
            let position = Position { created: random.i64(1..), suffix };
            let key = keys.key_at(&name, position);
            let kv = KeyValue { key: key.clone(), create_revision: position.created, ..KeyValue::default() };
            assert_eq!(keys.position(&name, &kv), Some(position), "round {round}: {name}");
            assert_eq!(keys.name_of(&key), Some(name.clone()), "round {round}: {name}");
            let (start, end) = keys.span(&name);
            assert!(key >= start && key < end, "round {round}: {name}");
            if let Ok(other) = Name::new(text(&mut random, 12)) {
                assert_eq!(keys.is_of(&other, &key), other == name, "round {round}: {name}, {other}");
            }
            let wait = Wait { name, position, holder: random.bool().then_some(position) };
            assert_eq!(Wait::decode(&wait.encode()), Some(wait), "round {round}");
        }
    }

    #[test]
    fn corrupt_keys_and_values_are_not_misread() {
        let mut random = fastrand::Rng::with_seed(2);
        let (keys, id) = (Keyspace::new("app"), ClaimId::from_bytes([7; 16]));
        let own =
            Wait { name: name("a"), position: Position { created: 7, suffix: 31 }, holder: None }.encode();
        for value in [value(id, 12, 30, "{\"pid\":3}"), own, keys.key(&name("a"), 31), keys.wait("me", id)] {
            for _ in 0..5_000 {
                let mut changed = value.clone();
                let at = random.usize(..changed.len());
                changed.splice(at..random.usize(at..changed.len()), text(&mut random, 3));
                // Anything that still parses must match the bytes.
                assert!(
                    claim_in(&changed).is_none_or(|id| changed[4..].starts_with(id.to_string().as_bytes()))
                );
                let wait = Wait::decode(&changed);
                assert!(wait.is_none_or(|wait| changed.ends_with(wait.name.as_bytes())));
                assert!(keys.name_of(&changed).is_none_or(|name| keys.is_of(&name, &changed)));
                let _ = keys.waiting_claim("me", &changed);
            }
        }
    }

    #[test]
    fn waits_of_a_nested_owner_are_excluded() {
        let (keys, id) = (Keyspace::new("app"), ClaimId::from_bytes([7; 16]));
        let (own, other) = (keys.wait("me", id), keys.wait(&format!("me/{id}"), id));
        assert_eq!((keys.waiting_claim("me", &own), keys.waiting_claim("me", &other)), (Some(id), None));
        assert_eq!(keys.name_of(&own), None, "no lock has such a key");
    }

    #[test]
    fn span_covers_every_key_with_the_prefix() {
        assert_eq!(prefix_span(b"a/".to_vec()), (b"a/".to_vec(), b"a0".to_vec()));
        assert_eq!(prefix_span(b"a\xff\xff".to_vec()).1, b"b");
        assert_eq!(prefix_span(b"\xff".to_vec()).1, b"\0");
        assert_eq!(prefix_span(Vec::new()), (vec![0], vec![0]));
    }
}
