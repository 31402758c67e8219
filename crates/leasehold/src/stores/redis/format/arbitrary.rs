//! Seeded values and replies for the property tests of parsers.

use fastrand::Rng;
use redis::Value;

use crate::store::check_mode;
use crate::types::arbitrary::{claim_id, is_printable, mode, mutated, number, record, text, token};
use crate::types::{FencingToken, Holder, Mode, Record};

pub(crate) fn bulk(text: impl Into<Vec<u8>>) -> Value {
    Value::BulkString(text.into())
}

/// A record as `record_with_mode` in `lua/format/value.lua` stores it.
pub(crate) fn with_mode(record: &Record, mode: &str) -> String {
    let record = record.encode();
    match record.strip_prefix("{\"") {
        _ if mode == Mode::Exclusive.encode() => record,
        Some(fields) => format!("{{\"lh-mode\":\"{mode}\",\"{fields}"),
        None => format!("{{\"lh-mode\":\"{mode}\"}}{record}"),
    }
}

/// A holder of any mode, without a remaining time, and its stored value.
pub(crate) fn holder(random: &mut Rng) -> (Holder, String) {
    let (id, token, mode, record) = (claim_id(random), token(random), mode(random), record(random));
    let mark = random.choice([':', '!']).unwrap();
    let value = format!("lh1:{id}{mark}{token}:{}", with_mode(&record, &mode.encode()));
    (Holder { id: Some(id), token: Some(token), mode, record: Some(record), ..Holder::default() }, value)
}

#[track_caller]
pub(crate) fn assert_valid(holder: &Holder) {
    assert!(check_mode(holder.mode).is_ok(), "{holder:?}");
    assert!(holder.token.is_none_or(|token| (1..=FencingToken::MAX).contains(&token.get())), "{holder:?}");
    assert!(holder.foreign.as_deref().map_or(holder.id.is_some(), is_printable), "{holder:?}");
}

/// The same reply with one part changed, removed, repeated or replaced by another type.
pub(crate) fn mutated_reply(random: &mut Rng, mut reply: Value) -> Value {
    let keeps_type = random.u8(..6) > 0;
    match &mut reply {
        Value::Array(parts) if keeps_type && !parts.is_empty() => {
            let at = random.usize(..parts.len());
            match random.u8(..10) {
                0 => drop(parts.remove(at)),
                1 => parts.insert(at, parts[at].clone()),
                _ => parts[at] = mutated_reply(random, parts[at].clone()),
            }
            reply
        }
        Value::BulkString(bytes) if keeps_type => bulk(mutated(random, bytes)),
        Value::Int(_) if keeps_type => Value::Int(number(random).cast_signed()),
        _ => match random.u8(..6) {
            0 => Value::Nil,
            1 => Value::Int(number(random).cast_signed()),
            2 => Value::Double(f64::from_bits(number(random))),
            3 => bulk(text(random)),
            4 => Value::Map(vec![(bulk(text(random)), reply)]),
            _ => Value::Array((0..random.usize(..3)).map(|_| bulk(text(random))).collect()),
        },
    }
}
