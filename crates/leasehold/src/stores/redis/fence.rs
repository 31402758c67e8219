//! Fenced writes: protects a Redis key against writers with a stale token.

use std::sync::Arc;
use std::time::Duration;

use redis::{RedisWrite, Value};

use super::client::Client;
use super::client::error;
use super::format::keys;
use super::format::script::{self, ScriptRef};
use super::format::values::parse_token;
use crate::clock::task::RemoteTask;
use crate::store::fence::StaleToken;
use crate::types::{Error, FencingToken, Result};

/// A script, usable from any client, that writes a key unless the token is older than the newest seen.
///
/// `KEYS[1]` holds the data and `KEYS[2]` the newest token (in the same cluster slot). `ARGV[1]` is the
/// token, `ARGV[2]` the value, and the optional `ARGV[3]` the data's TTL in milliseconds. Returns 1, or, if
/// the token is stale, writes nothing and returns the newest token as a string.
pub const FENCED_SET: &str = include_str!("fenced_set.lua");

/// Writes keys with the fencing token of the lock that protects them; see [`RedisStore::fence`](super::RedisStore::fence).
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// use leasehold::stores::redis::RedisStore;
/// let locks = leasehold::connect("redis://localhost").await?;
/// let fence = locks.store::<RedisStore>().expect("one server").fence();
/// let guard = locks.mutex("bill").lock().await?;
/// let stale = fence.set(b"bill:total", b"17", guard.fencing_token()).await?;
/// stale.expect("the token is the newest");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct RedisFence {
    pub(super) client: Arc<Client>,
    /// Releases what a failover brings back, for as long as the client exists.
    pub(super) _refresh: Arc<RemoteTask<()>>,
}

impl RedisFence {
    /// Writes `value` to `key` in one round trip, unless it was written with a newer token. The store's
    /// prefix is not added. A token may write any number of times.
    ///
    /// # Errors
    /// The outer error is a store failure; after `Unknown` the write may have happened. The inner error means
    /// that the token is stale and nothing was written.
    pub async fn set(&self, key: &[u8], value: &[u8], token: FencingToken) -> Result<Result<(), StaleToken>> {
        self.write(key, value, token, None).await
    }

    /// Like [`set`](Self::set), but the data expires after `ttl`. The newest token is kept.
    ///
    /// # Errors
    /// Those of [`set`](Self::set), and `Invalid` for a TTL under a millisecond.
    pub async fn set_for(
        &self,
        key: &[u8],
        value: &[u8],
        token: FencingToken,
        ttl: Duration,
    ) -> Result<Result<(), StaleToken>> {
        self.write(key, value, token, Some(ttl)).await
    }

    async fn write(
        &self,
        key: &[u8],
        value: &[u8],
        token: FencingToken,
        ttl: Option<Duration>,
    ) -> Result<Result<(), StaleToken>> {
        let ttl = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        if ttl.is_some_and(|ttl| !(1..=1 << 50).contains(&ttl)) {
            return Err(Error::invalid("the TTL of the data is out of range"));
        }
        if token.get() > FencingToken::MAX {
            return Err(Error::invalid("the fencing token is not below 2^53"));
        }
        let guard = keys::guard_key(key);
        let client = &*self.client;
        let call = |by: ScriptRef| {
            let bytes = key.len() + guard.len() + value.len() + 64;
            let mut call = script::FENCED_SET.call(by, 2, 2 + usize::from(ttl.is_some()), bytes);
            call.write_arg(key);
            call.write_arg(&guard);
            call.write_arg_fmt(token);
            call.write_arg(value);
            if let Some(ttl) = ttl {
                call.write_arg_fmt(ttl);
            }
            call
        };
        match client.run(false, call).await? {
            Value::Int(1) => Ok(Ok(())),
            Value::BulkString(text) => match parse_token(&text) {
                Some(newest) => Ok(Err(StaleToken { presented: token, newest })),
                None => Err(error::unexpected(&Value::BulkString(text)).on_store(&client.context.location)),
            },
            other => Err(error::unexpected(&other).on_store(&client.context.location)),
        }
    }
}
