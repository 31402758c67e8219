//! Lists the members of a group that is too large for `inspect.lua`.

use redis::{Cmd, Value};

use crate::stores::redis::client::Client;
use crate::stores::redis::client::error;
use crate::stores::redis::format::reply;
use crate::stores::redis::format::values::LockValue;
use crate::types::{Holder, Name, Result};

/// Members read per round trip.
const BATCH: usize = 2_500;

/// The holders at one moment, without those that leave while their values are read.
///
/// Uses plain commands, between which the server can serve other clients.
pub(crate) async fn members(client: &Client, name: &Name, asking: bool) -> Result<Vec<Holder>> {
    let keys = client.keyspace.keys(name)?;
    let mut range = redis::cmd("ZRANGEBYSCORE");
    range.arg(keys.leases()).arg("-inf").arg("+inf").arg("WITHSCORES");
    let replies = read_all(client, vec![range, redis::cmd("TIME")], asking).await?;
    let leases = parse_leases(&replies).ok_or_else(|| error::unexpected(&Value::Array(replies)))?;
    let (key, mut holders) = (keys.members(), Vec::with_capacity(leases.len()));
    for batch in leases.chunks(BATCH) {
        let reads = batch.iter().map(|(claim, _)| redis::cmd("HGET").arg(&key).arg(claim).to_owned());
        let reads = reads.collect();
        for (value, (_, left)) in read_all(client, reads, asking).await?.iter().zip(batch) {
            if let Value::BulkString(value) = value {
                holders.push(LockValue::parse(value).into_holder(*left));
            }
        }
    }
    Ok(holders)
}

async fn read_all(client: &Client, calls: Vec<Cmd>, asking: bool) -> Result<Vec<Value>> {
    let deadline = client.deadline(None);
    let connection = client.connector.connection(deadline).await?;
    let replies = connection.send_calls(calls, asking, deadline).await?;
    replies.into_iter().map(|reply| client.check_reply(reply)).collect()
}

/// The claim and remaining milliseconds of each unexpired member.
pub(crate) fn parse_leases(replies: &[Value]) -> Option<Vec<(String, i64)>> {
    let [leases, time] = replies else { return None };
    let now = i64::try_from(reply::server_time(time)?.as_millis()).ok()?;
    let leases: Vec<(String, i64)> = redis::from_redis_value_ref(leases).ok()?;
    let unexpired = leases.into_iter().filter(|(_, expires)| *expires >= now);
    unexpired.map(|(grant, expires)| Some((grant.split(':').nth(1)?.to_owned(), expires - now))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::redis::format::arbitrary::{bulk, mutated_reply};
    use crate::types::arbitrary::{check, claim_id, number, token};

    #[test]
    fn leases_round_trip_and_are_never_negative() {
        check(3_000, |random| {
            let (now, mut scores, mut expected) = (random.i64(1_000..1 << 45), Vec::new(), Vec::new());
            for _ in 0..random.usize(..4) {
                let (id, left) = (claim_id(random).to_string(), random.i64(-2..9));
                let grant = bulk(format!("{}:{id}", token(random)));
                scores.push(Value::Array(vec![grant, bulk((now + left).to_string())]));
                expected.extend((left >= 0).then_some((id, left)));
            }
            let time = |seconds: u64, micros: u64| {
                Value::Array(vec![bulk(seconds.to_string()), bulk(micros.to_string())])
            };
            let (scores, now) = (Value::Array(scores), now.cast_unsigned());
            let exact = time(now / 1_000, now % 1_000 * 1_000);
            let of_envoy = time(now / 1_000, now * 1_000);
            assert_eq!(parse_leases(&[scores.clone(), of_envoy]).as_ref(), Some(&expected));
            assert_eq!(parse_leases(&[scores.clone(), exact.clone()]), Some(expected));
            for replies in [
                [mutated_reply(random, scores.clone()), exact.clone()],
                [scores.clone(), mutated_reply(random, exact)],
                [scores, time(number(random), number(random))],
            ] {
                let leases = parse_leases(&replies).unwrap_or_default();
                assert!(leases.iter().all(|(_, left)| *left >= 0), "{replies:?}");
            }
        });
    }
}
