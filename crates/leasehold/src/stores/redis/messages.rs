//! Property tests: valid data round-trips, and corrupt data is treated as foreign or ignored.

use std::time::Duration;

use fastrand::Rng;
use redis::Value;

use super::listing::parse_waiter;
use super::push::GrantMessage;
use super::reply::{self, LockValue, Rejection};
use crate::types::{ClaimId, FencingToken, Name, Record};

const ROUNDS: usize = 5_000;

fn id(random: &mut Rng) -> ClaimId {
    ClaimId::from_bytes(random.u128(..).to_be_bytes())
}

fn token(random: &mut Rng) -> FencingToken {
    FencingToken::new(random.u64(1..=FencingToken::MAX))
}

/// Random text that includes the formats' separators.
fn text(random: &mut Rng) -> String {
    (0..random.usize(1..20))
        .map(|_| random.choice([' ', ':', '"', '\\', '\n', '!', '~', 'a', '1', 'ü']).unwrap())
        .collect()
}

/// The same bytes with some changed, removed or added.
fn corrupted(random: &mut Rng, bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for _ in 0..random.usize(1..4) {
        let at = random.usize(..=bytes.len());
        match random.u8(..3) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, random.u8(..)),
            _ if at < bytes.len() => bytes[at] = random.u8(..),
            _ => {}
        }
    }
    bytes
}

#[test]
fn lock_value_round_trips() {
    let random = &mut Rng::with_seed(11);
    for _ in 0..ROUNDS {
        let (id, token) = (id(random), token(random));
        let record = Record { label: Some(text(random)), host: text(random), ..Record::default() };
        let mark = random.choice([':', '!']).unwrap();
        let value = format!("lh1:{id}{mark}{token}:{}", record.encode()).into_bytes();
        assert_eq!(LockValue::parse(&value), LockValue::Claim { id, token, record: Some(record) });
        if let LockValue::Newer(shown) | LockValue::Foreign(shown) =
            LockValue::parse(&corrupted(random, &value))
        {
            assert!(!shown.contains(char::is_control), "{shown:?}");
        }
    }
}

#[test]
fn grant_message_round_trips() {
    let random = &mut Rng::with_seed(12);
    for _ in 0..ROUNDS {
        let (prefix, name) = (text(random), text(random));
        let push = GrantMessage {
            id: id(random),
            token: token(random),
            ttl: Duration::from_millis(random.u64(..1 << 40)),
            attempt: random.u64(..),
            name: Name::new(&name).unwrap(),
        };
        let GrantMessage { id, token, ttl, attempt, .. } = &push;
        let message = format!("1 {id} {token} {} {attempt} {prefix}{name}", ttl.as_millis()).into_bytes();
        assert_eq!(GrantMessage::parse(prefix.as_bytes(), &message).as_ref(), Some(&push));
        if let Some(read) = GrantMessage::parse(prefix.as_bytes(), &corrupted(random, &message)) {
            assert!((1..=FencingToken::MAX).contains(&read.token.get()));
        }
    }
}

#[test]
fn queue_entry_round_trips() {
    let random = &mut Rng::with_seed(13);
    for _ in 0..ROUNDS {
        let (id, since) = (id(random), random.u64(..));
        let record = Record { label: Some(text(random)), ..Record::default() };
        let entry = format!("1 {id} process 30000 7 {since} {}", record.encode()).into_bytes();
        let waiter = parse_waiter(&Value::BulkString(entry.clone())).unwrap();
        assert_eq!((waiter.id, waiter.since_unix_micros, waiter.record), (id, Some(since), Some(record)));
        parse_waiter(&Value::BulkString(corrupted(random, &entry)));
    }
}

#[test]
fn rejection_is_displayed_without_control_characters() {
    let random = &mut Rng::with_seed(14);
    for _ in 0..ROUNDS {
        let code = random.choice(["ERR", "MOVED", "ASK", "NOPERM", "QUEUEFULL", "OOM", ""]).unwrap();
        let rejection = Rejection { code: code.into(), detail: text(random) };
        let error = rejection.into_error(Some(&text(random)));
        assert!(!format!("{error}").contains(char::is_control), "{error:?}");
        reply::is_moved(&error);
    }
}
