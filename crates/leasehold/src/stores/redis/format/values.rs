//! Parses what the scripts store and publish: lock values, fences, queue entries and grant messages.
//!
//! The last release's clients share these formats, and a lock value or a fence may be from any release.

use std::time::Duration;

use redis::Value;

use super::keys::{VALUE_PREFIX_BYTES, value_prefix};
use super::reply::lease_left;
use crate::store::grace;
use crate::types::{ClaimId, Escaped, FencingToken, Holder, Mode, Name, Record, Waiter};

/// The first field of queue entries and grant messages.
const VERSION: &str = "1";
/// After the claim id in a lock's value, or the token in a fence: there may be a queue.
const QUEUE_MARK: u8 = b'!';
/// After the claim id in a lock's value: there is no queue.
const NO_MARK: u8 = b':';
/// In a fence, before the time until which there may be tombstones.
const TOMBSTONE_MARK: u8 = b'~';
/// Starts the record of a reader, a permit holder or a group.
pub(crate) const MODE_FIELD: &[u8] = br#"{"lh-mode":""#;
/// Follows it in the record of a group.
const GROUP: &[u8] = b"group\"";
/// How much of a foreign value is shown.
const SHOWN_BYTES: usize = 64;

/// The parsed value of a lock's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LockValue {
    /// `lh1:<claim><mark><token>:<record>`.
    Claim { id: ClaimId, token: FencingToken, mode: Mode, record: Option<Record>, has_grace: bool },
    /// The same format, for several holders. Scripts reply with a member instead, unless the members are lost.
    Group,
    /// A value from an unknown version of the protocol.
    Newer(String),
    /// Another library's value.
    Foreign(String),
}

impl LockValue {
    pub(crate) fn parse(value: &[u8]) -> Self {
        let foreign = || {
            let shown = Escaped(&value[..value.len().min(SHOWN_BYTES)]).to_string();
            if is_another_version(value) { Self::Newer(shown) } else { Self::Foreign(shown) }
        };
        Self::parse_claim(value).unwrap_or_else(foreign)
    }

    fn parse_claim(value: &[u8]) -> Option<Self> {
        let (head, rest) = value.split_at_checked(VALUE_PREFIX_BYTES)?;
        let id = ClaimId::parse(std::str::from_utf8(&head[4..VALUE_PREFIX_BYTES - 1]).ok()?)?;
        // The last byte is the queue mark.
        let expected = value_prefix(id);
        if head[..VALUE_PREFIX_BYTES - 1] != expected[..VALUE_PREFIX_BYTES - 1]
            || !matches!(head[VALUE_PREFIX_BYTES - 1], NO_MARK | QUEUE_MARK)
        {
            return None;
        }
        let end = rest.iter().position(|byte| *byte == b':')?;
        let token = parse_token(&rest[..end])?;
        let record = &rest[end + 1..];
        if record.strip_prefix(MODE_FIELD).is_some_and(|mode| mode.starts_with(GROUP)) {
            return Some(Self::Group);
        }
        let (mode, record) = parse_record(record);
        Some(Self::Claim { id, token, mode, record, has_grace: grace::is_marked(value) })
    }

    pub(crate) fn into_holder(self, remaining_ms: i64) -> Holder {
        let mut holder = Holder { remaining: lease_left(remaining_ms), ..Holder::default() };
        match self {
            Self::Claim { id, token, mode, record, has_grace } => {
                holder.has_grace = has_grace;
                holder.mode = mode;
                holder.id = Some(id);
                holder.token = Some(token);
                holder.record = record;
            }
            Self::Group => holder.foreign = Some("a group whose list of members is lost".into()),
            Self::Newer(shown) => holder.foreign = Some(shown),
            Self::Foreign(shown) => {
                holder.foreign = Some(shown);
                holder.quotes_value = true;
            }
        }
        holder
    }
}

/// Separates the mode from a stored record: the inverse of `record_with_mode` in `lua/format/value.lua`.
fn parse_record(stored: &[u8]) -> (Mode, Option<Record>) {
    let with_mode = || {
        let mut parts = stored.strip_prefix(MODE_FIELD)?.splitn(2, |byte| *byte == b'"');
        let mode = Mode::decode(std::str::from_utf8(parts.next()?).ok()?)?;
        Some(match parts.next()?.split_first()? {
            (b',', fields) => (mode, Record::decode(&[b"{", fields].concat())),
            (_, record) => (mode, Record::decode(record)),
        })
    };
    with_mode().unwrap_or_else(|| (Mode::Exclusive, Record::decode(stored)))
}

/// Parses a member of a group in a reply: its value and remaining milliseconds.
pub(crate) fn parse_member(reply: &Value) -> Option<Holder> {
    let [Value::BulkString(value), Value::Int(left)] = reply.as_sequence()? else { return None };
    Some(LockValue::parse(value).into_holder(*left))
}

/// Matches `lh<digits>:`, except `lh1:`.
fn is_another_version(value: &[u8]) -> bool {
    let digits =
        value.strip_prefix(b"lh").map_or(0, |rest| rest.iter().take_while(|b| b.is_ascii_digit()).count());
    digits > 0 && value.get(2 + digits) == Some(&b':') && !value.starts_with(b"lh1:")
}

pub(crate) fn parse_token(text: &[u8]) -> Option<FencingToken> {
    // A fence has marks after its digits while there is a queue or a tombstone.
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (text, marks) = text.split_at(digits);
    if !matches!(marks.first().copied(), None | Some(QUEUE_MARK | TOMBSTONE_MARK)) {
        return None;
    }
    let number = std::str::from_utf8(text).ok()?.parse().ok()?;
    (number > 0 && number <= FencingToken::MAX).then(|| FencingToken::new(number))
}

/// Parses a queue entry: `1 <claim> <process> <ttl ms> <tokens> <since us> <record>`.
pub(crate) fn parse_waiter(entry: &Value) -> Option<Waiter> {
    let Value::BulkString(entry) = entry else { return None };
    let mut parts = entry.splitn(7, |byte| *byte == b' ');
    let mut text = |skip| std::str::from_utf8(parts.nth(skip)?).ok();
    if text(0)? != VERSION {
        return None;
    }
    let (id, since) = (ClaimId::parse(text(0)?)?, text(3)?.parse().ok());
    let (mode, record) = parts.next().map_or_default(parse_record);
    Some(Waiter::new(id, since, record).with_mode(mode))
}

/// The push message of a hand-off: `1 <claim> <token> <ttl ms> <attempt> <lock>`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GrantMessage {
    pub(crate) id: ClaimId,
    pub(crate) token: FencingToken,
    pub(crate) ttl: Duration,
    pub(crate) attempt: u64,
    pub(crate) name: Name,
}

impl GrantMessage {
    pub(crate) fn parse(prefix: &[u8], message: &[u8]) -> Option<Self> {
        let mut parts = message.splitn(6, |byte| *byte == b' ');
        let mut text = || std::str::from_utf8(parts.next()?).ok();
        if text()? != VERSION {
            return None;
        }
        let id = ClaimId::parse(text()?)?;
        let token = parse_token(text()?.as_bytes())?;
        let ttl = Duration::from_millis(text()?.parse().ok()?);
        let attempt = text()?.parse().ok()?;
        let name = Name::new(parts.next()?.strip_prefix(prefix)?).ok()?;
        Some(Self { id, token, ttl, attempt, name })
    }
}

#[cfg(test)]
mod tests {
    //! Property tests: valid data round-trips, and corrupt data is treated as foreign or ignored.

    use super::*;
    use crate::store::check_mode;
    use crate::stores::redis::client::error::{self, Rejection};
    use crate::stores::redis::format::arbitrary::{assert_valid, bulk, holder, mutated_reply, with_mode};
    use crate::types::arbitrary::{check, claim_id, mode, mutated, record, text, token};

    const ROUNDS: u64 = 2_000;

    #[test]
    fn lock_value_round_trips() {
        check(ROUNDS, |random| {
            let (holder, value) = holder(random);
            assert_eq!(LockValue::parse(value.as_bytes()).into_holder(-1), holder);
            assert_valid(&LockValue::parse(&mutated(random, value)).into_holder(-1));
        });
    }

    #[test]
    fn group_value_is_not_mistaken_for_a_claim() {
        check(ROUNDS, |random| {
            let value =
                format!("lh1:{}!{}:{}", claim_id(random), token(random), with_mode(&record(random), "group"));
            assert_eq!(LockValue::parse(value.as_bytes()), LockValue::Group, "{value}");
            assert_valid(&LockValue::parse(&mutated(random, value)).into_holder(-1));
        });
    }

    #[test]
    fn group_member_round_trips() {
        check(ROUNDS, |random| {
            let ((holder, value), left) = (holder(random), random.u32(..));
            let reply = Value::Array(vec![bulk(value), Value::Int(left.into())]);
            let remaining = Some(Duration::from_millis(left.into()));
            assert_eq!(parse_member(&reply), Some(Holder { remaining, ..holder }));
            parse_member(&mutated_reply(random, reply)).inspect(assert_valid);
        });
    }

    #[test]
    fn grant_message_round_trips() {
        check(ROUNDS, |random| {
            let (prefix, name) = (text(random), text(random));
            let push = GrantMessage {
                id: claim_id(random),
                token: token(random),
                ttl: Duration::from_millis(random.u64(..1 << 40)),
                attempt: random.u64(..),
                name: Name::new(&name).unwrap(),
            };
            let GrantMessage { id, token, ttl, attempt, .. } = &push;
            let message = format!("1 {id} {token} {} {attempt} {prefix}{name}", ttl.as_millis()).into_bytes();
            assert_eq!(GrantMessage::parse(prefix.as_bytes(), &message).as_ref(), Some(&push));
            if let Some(read) = GrantMessage::parse(prefix.as_bytes(), &mutated(random, message)) {
                assert!((1..=FencingToken::MAX).contains(&read.token.get()));
            }
        });
    }

    #[test]
    fn queue_entry_round_trips() {
        check(ROUNDS, |random| {
            let (id, since, mode, record) = (claim_id(random), random.u64(..), mode(random), record(random));
            let entry =
                bulk(format!("1 {id} process 30000 7 {since} {}", with_mode(&record, &mode.encode())));
            assert_eq!(
                parse_waiter(&entry),
                Some(Waiter::new(id, Some(since), Some(record)).with_mode(mode))
            );
            let waiter = parse_waiter(&mutated_reply(random, entry));
            assert!(waiter.is_none_or(|waiter| check_mode(waiter.mode).is_ok()));
        });
    }

    #[test]
    fn rejection_is_displayed_without_control_characters() {
        check(ROUNDS, |random| {
            let code = random.choice(["ERR", "MOVED", "ASK", "NOPERM", "QUEUEFULL", "OOM", ""]).unwrap();
            let rejection = Rejection { code: code.into(), detail: text(random) };
            let error = rejection.into_error(Some(&text(random)));
            assert!(!format!("{error}").contains(char::is_control), "{error:?}");
            error::is_moved(&error);
        });
    }

    #[test]
    fn lock_values_are_classified_as_claim_newer_or_foreign() {
        let id = ClaimId::from_bytes([7; 16]);
        let ours = format!("lh1:{id}:42:{{\"host\":\"h\"}}");
        let LockValue::Claim { id: read, token, record, .. } = LockValue::parse(ours.as_bytes()) else {
            panic!()
        };
        assert_eq!((read, token.get(), record.unwrap().host.as_str()), (id, 42, "h"));
        assert!(matches!(LockValue::parse(b"lh2:x"), LockValue::Newer(_)));
        assert!(matches!(LockValue::parse(b"lh23:x"), LockValue::Newer(_)));
        for foreign in [&b""[..], b"lh", b"lh:", b"lhx:1", b"lh1:", b"lh1:zz", b"2d1f", b"\xff\x00"] {
            assert!(matches!(LockValue::parse(foreign), LockValue::Foreign(_)), "{foreign:?}");
        }
        let broken = format!("lh1:{id}:x:{{}}");
        assert!(matches!(LockValue::parse(broken.as_bytes()), LockValue::Foreign(_)));
        let LockValue::Foreign(shown) = LockValue::parse(&[b'\n'; 1000]) else { panic!() };
        assert_eq!(shown, "\\u{a}".repeat(64));
    }
}
