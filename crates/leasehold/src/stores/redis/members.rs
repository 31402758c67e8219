//! Lists the members of a group that is too large for `inspect.lua`.

use redis::{Cmd, Value};

use super::format::LockValue;
use super::store::RedisStore;
use super::{error, reply};
use crate::types::{Holder, Name, Result};

/// Members read per round trip.
const BATCH: usize = 2_500;

impl RedisStore {
    /// The holders at one moment, without those that leave while their values are read.
    ///
    /// Uses plain commands, between which the server can serve other clients.
    pub(super) async fn members(&self, name: &Name, asking: bool) -> Result<Vec<Holder>> {
        let keys = self.keyspace.keys(name)?;
        let mut range = redis::cmd("ZRANGEBYSCORE");
        range.arg(keys.leases()).arg("-inf").arg("+inf").arg("WITHSCORES");
        let replies = self.read_all(vec![range, redis::cmd("TIME")], asking).await?;
        let leases = parse_leases(&replies).ok_or_else(|| error::unexpected(&Value::Array(replies)))?;
        let (key, mut holders) = (keys.members(), Vec::with_capacity(leases.len()));
        for batch in leases.chunks(BATCH) {
            let reads = batch.iter().map(|(claim, _)| redis::cmd("HGET").arg(&key).arg(claim).to_owned());
            let reads = reads.collect();
            for (value, (_, left)) in self.read_all(reads, asking).await?.iter().zip(batch) {
                if let Value::BulkString(value) = value {
                    holders.push(LockValue::parse(value).into_holder(*left));
                }
            }
        }
        Ok(holders)
    }

    async fn read_all(&self, calls: Vec<Cmd>, asking: bool) -> Result<Vec<Value>> {
        let deadline = self.deadline(None);
        let connection = self.connector.connection(deadline).await?;
        let replies = connection.send_calls(calls, asking, deadline).await?;
        replies.into_iter().map(|reply| self.check_reply(reply)).collect()
    }
}

/// The claim and remaining milliseconds of each unexpired member.
fn parse_leases(replies: &[Value]) -> Option<Vec<(String, i64)>> {
    let [leases, time] = replies else { return None };
    let now = i64::try_from(reply::server_time(time)?.as_millis()).ok()?;
    let leases: Vec<(String, i64)> = redis::from_redis_value_ref(leases).ok()?;
    let unexpired = leases.into_iter().filter(|(_, expires)| *expires >= now);
    unexpired.map(|(grant, expires)| Some((grant.split(':').nth(1)?.to_owned(), expires - now))).collect()
}
