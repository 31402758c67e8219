//! Keeps this process's waiters queued, and recovers grants whose message was lost.
//!
//! One task serves all waiters. It starts with the first, and unsubscribes and stops shortly after the last.

use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::{RedisWrite, Value};

use tokio::runtime::Handle;

use super::format::{LockValue, parse_member};
use super::limits::{MAX_TTL, MIN_TTL};
use super::store::RedisStore;
use super::waiting::queue::LockState;
use super::waiting::schedule::{DueRefresh, Work};
use super::waiting::{Attempt, HANDED_OFF, WaiterTable};
use super::{error, reply, script};
use crate::clock::host::{self, Branch};
use crate::clock::task::spawn_boxed;
use crate::clock::{self, Instant, Now};
use crate::types::{Claim, ClaimId, Error, ErrorKind, Grant, Held, Holder, Name, Result};

/// How long the subscription outlives the last waiter, since another often follows immediately.
const LINGER: Duration = Duration::from_secs(1);
/// Claims per command, so that it blocks the server for a millisecond or two at most.
const MAX_CLAIMS: usize = 100;
/// The position of a claim that is not in the queue.
const NOT_QUEUED: i64 = -1;

/// Arranges for the refresh task to run whenever `store` has waiters.
pub(super) fn install(store: &Arc<RedisStore>) {
    let (runtime, weak) = (store.context.runtime.clone(), Arc::downgrade(store));
    // Weak, to avoid a reference cycle.
    let waiting = Arc::downgrade(&store.waiting);
    store.waiting.starter.set(move || {
        if let Some(waiting) = waiting.upgrade() {
            drop(spawn_boxed(&runtime, serve(weak.clone(), waiting)));
        }
    });
}

async fn serve(store: Weak<RedisStore>, waiting: Arc<WaiterTable>) {
    loop {
        let Some(strong) = store.upgrade() else { return };
        let Work { due, orphans, unlisted, next, is_idle } = waiting.collect();
        if !due.is_empty() {
            strong.connector.check_listener();
        }
        for due in due {
            spawn_boxed(&Handle::current(), refresh_lock(strong.clone(), due));
        }
        for (name, id) in orphans {
            spawn_boxed(&Handle::current(), release_orphan(strong.clone(), name, id));
        }
        if !unlisted.is_empty() {
            let store = strong.clone();
            spawn_boxed(&Handle::current(), async move { store.index_contended(unlisted).await });
        }
        drop(strong);
        let ends = clock::now().plus(LINGER);
        if !is_idle || next < ends {
            let _ = clock::timeout_at(next, waiting.wake.notified()).await;
            continue;
        }
        if clock::timeout_at(ends, waiting.wake.notified()).await.is_none() {
            let Some(strong) = store.upgrade() else { return };
            if strong.connector.unsubscribe().await {
                return;
            }
        }
    }
}

async fn refresh_lock(store: Arc<RedisStore>, due: DueRefresh) {
    match store.refresh(&due).await {
        Ok((ranks, state)) => store.waiting.refreshed(&due, &ranks, &state),
        Err(error) => {
            tracing::debug!(lock = %due.name, %error, "could not refresh waiters, retrying");
            // In a cluster, the master may have changed.
            store.context.shared.map_stale.notify_one();
            store.waiting.failed(&due, !error.is_transient());
        }
    }
}

/// Releases a lock that was handed to an abandoned claim.
async fn release_orphan(store: Arc<RedisStore>, name: Name, id: ClaimId) {
    host::reached(Branch::Orphan);
    let held = Held::queued(&Claim::new(name, id, MIN_TTL), 0);
    let mut may_arrive_late = false;
    for _ in 0..3 {
        match store.send_release(&held, false, false).await {
            Err(error) if error.is_transient() => {
                may_arrive_late |= error.kind() == ErrorKind::Unknown;
                clock::sleep(Duration::from_millis(20)).await;
            }
            _ => break,
        }
    }
    store.waiting.orphan_released(id, may_arrive_late);
}

/// The reply of `refresh.lua`.
pub(super) struct RefreshReply {
    lock_value: Option<LockValue>,
    left: i64,
    /// Whether more waiters may be able to enter.
    is_unfinished: bool,
    /// The position of each claim; negative if it is not queued.
    ranks: Vec<i64>,
    /// The claims that turned out to be members of a group.
    pub(super) members: Vec<Holder>,
    session: u64,
}

impl RedisStore {
    /// Refreshes all claims for one lock, in batches. Returns their positions and the lock's state.
    async fn refresh(&self, due: &DueRefresh) -> Result<(Vec<i64>, LockState)> {
        let connection = self.connector.connection(self.deadline(Some(due.ttl))).await?;
        if !self.connector.subscribe(&connection, self.deadline(Some(due.ttl))).await? {
            // Not transient, so that each waiter falls back to polling.
            return Err(Error::new(ErrorKind::Rejected, "this connection cannot receive push messages"));
        }
        let mut ranks = Vec::with_capacity(due.claims.len());
        let mut state = None;
        for claims in due.claims.chunks(MAX_CLAIMS) {
            let mut is_unfinished = true;
            while is_unfinished {
                // A deadline per command; otherwise thousands of waiters on a slow network would always time
                // out.
                let (sent, deadline) = (clock::read(), self.deadline(Some(due.ttl)));
                let mut reply = self.send_refresh(&due.name, &due.attempt, claims, deadline).await?;
                is_unfinished = reply.is_unfinished;
                if !is_unfinished {
                    ranks.append(&mut reply.ranks);
                }
                state = Some(self.apply_refresh(&due.name, reply, sent));
            }
        }
        let state = state.ok_or_else(|| Error::new(ErrorKind::Unavailable, "there are no waiters"))?;
        Ok((ranks, state))
    }

    /// Notifies each holder that is a local waiter whose message was lost or is still in flight.
    fn apply_refresh(&self, name: &Name, reply: RefreshReply, sent: Now) -> LockState {
        let RefreshReply { lock_value, left, members, session, .. } = reply;
        let holder = lock_value.map(|lock_value| lock_value.into_holder(left));
        for holder in holder.iter().chain(&members) {
            let (Some(id), Some(token)) = (holder.id, holder.token) else { continue };
            // The message of a claim that was released meanwhile may have been lost, too.
            let is_leftover = self.release_if_leftover(name, id);
            if !is_leftover && self.recent_releases.is_revived(id, token) {
                // Its waiter is not in the queue, so it resubmits and gets the error.
                continue;
            }
            let ttl = holder.remaining.unwrap_or(MAX_TTL);
            self.waiting.holds(id, Grant { token, ttl, session: session | HANDED_OFF }, sent);
        }
        LockState { holder, left: reply::remaining(left), session }
    }

    /// Continues a hand-off that found more waiters than one command may skip or admit.
    pub(super) async fn finish_hand_off(&self, name: &Name) {
        let attempt = Attempt::default();
        let deadline = self.deadline(None);
        // If this fails, the next refresh of any waiter continues it.
        while let Ok(RefreshReply { is_unfinished: true, .. }) =
            self.send_refresh(name, &attempt, &[], deadline).await
        {}
    }

    /// Sends this process's heartbeat and reads the positions of `claims`.
    async fn send_refresh(
        &self,
        name: &Name,
        attempt: &Attempt,
        claims: &[ClaimId],
        deadline: Instant,
    ) -> Result<RefreshReply> {
        let connection = self.connector.connection(deadline).await?;
        let keys = self.keyspace.keys(name)?;
        let channel = self.waiting.channel();
        let call = |by| {
            let bytes = 2 * keys.max_len() + 34 * claims.len() + 128;
            let mut call = script::REFRESH.call(by, 2, 3 + claims.len(), bytes);
            keys.add_lock_and_fence(&mut call);
            call.write_arg(channel.as_bytes());
            call.write_arg_fmt(attempt.window.as_millis());
            call.write_arg_fmt(attempt.number);
            for id in claims {
                call.write_arg_fmt(id);
            }
            call
        };
        let reply = self.check_reply(connection.eval(false, deadline, call).await?)?;
        parse_reply(&reply, connection.generation).ok_or_else(|| error::unexpected(&reply))
    }
}

pub(super) fn parse_reply(reply: &Value, session: u64) -> Option<RefreshReply> {
    let Value::Array(parts) = reply else { return None };
    let [Value::BulkString(value), Value::Int(left), Value::Int(unfinished), ranks @ ..] = parts.as_slice()
    else {
        return None;
    };
    let rank = |rank: &Value| match rank {
        Value::Int(rank) => Some(*rank),
        Value::Array(_) => Some(NOT_QUEUED),
        _ => None,
    };
    Some(RefreshReply {
        lock_value: (*left != reply::NO_KEY).then(|| LockValue::parse(value)),
        left: *left,
        is_unfinished: *unfinished == 1,
        ranks: ranks.iter().map(rank).collect::<Option<_>>()?,
        members: ranks.iter().filter_map(parse_member).collect(),
        session,
    })
}
