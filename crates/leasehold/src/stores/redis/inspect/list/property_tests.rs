//! The reply of `inspect.lua` round-trips, and other replies are rejected or parsed to valid holders.

use redis::Value;

use super::{Inspected, parse_views};
use crate::stores::redis::format::arbitrary::{assert_valid, bulk, holder, mutated_reply};
use crate::stores::redis::format::keys::Keyspace;
use crate::types::Name;
use crate::types::arbitrary::{check, claim_id, token};

#[test]
fn listing_round_trips_and_has_only_valid_holders() {
    let (keyspace, name) = (Keyspace::new(b"", false), Name::new("a").unwrap());
    let batch = [Inspected { name: &name, keys: keyspace.keys(&name).unwrap(), slot: 0 }];
    check(2_000, |random| {
        let (holders, values): (Vec<_>, Vec<_>) = (0..random.usize(..3)).map(|_| holder(random)).unzip();
        let member = |value: &String| Value::Array(vec![bulk(value.as_str()), Value::Int(-1)]);
        let value = match &values[..] {
            [] => Value::Nil,
            [only] => bulk(only.as_str()),
            members => Value::Array(members.iter().map(member).collect()),
        };
        let (now, last, waiters, first) = (random.u32(..), token(random), random.u32(1..), claim_id(random));
        let reply = Value::Array(vec![
            Value::Int(now.into()),
            value,
            Value::Int(-1),
            bulk(format!("{last}!")),
            Value::Int(waiters.into()),
            Value::Array(vec![bulk(format!("1 {first} process 30000 7 1 {{}}"))]),
        ]);
        let (view, read) = parse_views(&batch, &reply).unwrap().remove(0);
        assert_eq!(read, Some(holders));
        assert_eq!(
            (view.now_unix_micros, view.last_token, view.waiters, view.queue[0].id),
            (Some(now.into()), Some(last), waiters.into(), first)
        );
        for (_, holders) in parse_views(&batch, &mutated_reply(random, reply)).unwrap_or_default() {
            holders.iter().flatten().for_each(assert_valid);
        }
    });
}
