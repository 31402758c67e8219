//! Keeps this process's waiters queued, and recovers grants whose message was lost.
//!
//! One task serves all waiters. The first waiter wakes the task, which unsubscribes shortly after the last
//! waiter has left.

use std::sync::Arc;
use std::time::Duration;

use super::failover::release_if_leftover;
use super::heartbeat::{RefreshReply, send_refresh};
use super::release::send_release;
use crate::clock::host::{self, Branch};
use crate::clock::task::spawn_boxed;
use crate::clock::{self, Now};
use crate::stores::redis::client::Client;
use crate::stores::redis::format::limits::{MAX_TTL, MIN_TTL};
use crate::stores::redis::format::reply;
use crate::stores::redis::inspect::index::Index;
use crate::stores::redis::state::waiting::HANDED_OFF;
use crate::stores::redis::state::waiting::queue::Occupancy;
use crate::stores::redis::state::waiting::schedule::{DueRefresh, Work};
use crate::types::{Claim, ClaimId, Error, ErrorKind, Grant, Held, Name, Result};

/// How long the subscription outlives the last waiter, since another often follows immediately.
const LINGER: Duration = Duration::from_secs(1);
/// The maximum number of claims per command, so that it blocks the server for a millisecond or two at most.
const MAX_CLAIMS: usize = 100;

/// Runs until the store is dropped.
pub(crate) async fn serve(client: Arc<Client>, index: Arc<Index>) {
    loop {
        client.context.waiting.wake.notified().await;
        serve_until_idle(&client, &index).await;
    }
}

async fn serve_until_idle(client: &Arc<Client>, index: &Arc<Index>) {
    let (waiting, runtime) = (&client.context.waiting, &client.context.runtime);
    loop {
        let Work { due, orphans, unlisted, next, is_idle } = waiting.collect();
        if !due.is_empty() {
            client.connector.check_listener();
        }
        for due in due {
            spawn_boxed(runtime, refresh_lock(client.clone(), due));
        }
        for (name, id) in orphans {
            spawn_boxed(runtime, release_orphan(client.clone(), name, id));
        }
        if !unlisted.is_empty() {
            spawn_boxed(runtime, index.clone().add_contended(client.clone(), unlisted));
        }
        let ends = clock::now().plus(LINGER);
        if !is_idle || next < ends {
            clock::timeout_at(next, waiting.wake.notified()).await;
        } else if clock::timeout_at(ends, waiting.wake.notified()).await.is_none()
            && client.connector.unsubscribe().await
        {
            return;
        }
    }
}

async fn refresh_lock(client: Arc<Client>, due: DueRefresh) {
    match refresh(&client, &due).await {
        Ok((ranks, lock)) => client.context.waiting.refreshed(&due, &ranks, &lock),
        Err(error) => {
            tracing::debug!(lock = %due.name, %error, "could not refresh waiters, retrying");
            // In a cluster, the master may have changed.
            client.context.shared.map_stale.notify_one();
            client.context.waiting.failed(&due, !error.is_transient() || error.grace_left().is_some());
        }
    }
}

/// Refreshes all claims for one lock, in batches. Returns their positions and the lock's state.
async fn refresh(client: &Client, due: &DueRefresh) -> Result<(Vec<i64>, Occupancy)> {
    let connection = client.connector.connection(client.deadline(Some(due.ttl))).await?;
    let admitted = client.admit(&connection, &due.name, false, client.deadline(Some(due.ttl))).await?;
    if !admitted.subscribe(client, client.deadline(Some(due.ttl))).await? {
        // This error is not transient, so that each waiter falls back to polling.
        return Err(Error::rejected("this connection cannot receive push messages"));
    }
    let mut ranks = Vec::with_capacity(due.claims.len());
    let mut state = None;
    for claims in due.claims.chunks(MAX_CLAIMS) {
        let mut is_unfinished = true;
        while is_unfinished {
            // Each command gets its own deadline. With a shared one, thousands of waiters on a slow network
            // would always time out.
            let (sent, deadline) = (clock::read(), client.deadline(Some(due.ttl)));
            let mut reply = send_refresh(client, &due.name, &due.attempt, claims, deadline).await?;
            is_unfinished = reply.is_unfinished;
            if !is_unfinished {
                ranks.append(&mut reply.ranks);
            }
            state = Some(apply_refresh(client, &due.name, reply, sent));
        }
    }
    let state = state.ok_or_else(|| Error::unavailable("there are no waiters"))?;
    Ok((ranks, state))
}

/// Notifies each holder that is a local waiter whose message was lost or is still in flight.
fn apply_refresh(client: &Client, name: &Name, reply: RefreshReply, sent: Now) -> Occupancy {
    let RefreshReply { lock_value, left, members, session, .. } = reply;
    let holder = lock_value.map(|lock_value| lock_value.into_holder(left));
    for holder in holder.iter().chain(&members) {
        let (Some(id), Some(token)) = (holder.id, holder.token) else { continue };
        // The message of a claim that was released meanwhile may have been lost, too.
        let is_leftover = release_if_leftover(client, name, id);
        if !is_leftover && client.context.shared.recent_releases.may_be_revived(id) {
            // A failover may have revived this hold. The waiter is not in the queue, so it resubmits its
            // claim and gets the error then.
            continue;
        }
        let ttl = holder.remaining.unwrap_or(MAX_TTL);
        // A former member of a group has no time left, and may be in the queue again.
        if !ttl.is_zero() {
            client.context.waiting.holds(id, Grant { token, ttl, session: session | HANDED_OFF }, sent);
        }
    }
    Occupancy { holder, left: reply::remaining(left), session }
}

/// Releases a lock that was handed to an abandoned claim.
async fn release_orphan(client: Arc<Client>, name: Name, id: ClaimId) {
    host::reached(Branch::Orphan);
    let held = Held::queued(&Claim::new(name, id, MIN_TTL), 0);
    let mut may_arrive_late = false;
    for _ in 0..3 {
        match send_release(&client, &held, false, false).await {
            Err(error) if error.is_transient() => {
                may_arrive_late |= error.kind() == ErrorKind::Unknown;
                clock::sleep(Duration::from_millis(20)).await;
            }
            _ => break,
        }
    }
    client.context.waiting.orphan_released(id, may_arrive_late);
}
