//! Keeps this process's waiters queued, and recovers grants whose message was lost.
//!
//! One task serves all waiters. It starts with the first, and unsubscribes and stops shortly after the last.

use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::{RedisWrite, Value};

use super::reply::{self, Occupant};
use super::script::REFRESH;
use super::waiting::{Attempt, Due, Seen, Waiting, Work};
use super::{HANDED_OVER, MOST_TTL, RedisStore, wrote};
use crate::clock::{self, Instant, Now};
use crate::types::{Claim, ClaimId, Error, ErrorKind, Grant, Held, Name, Result};

/// How long the subscription outlives the last waiter, since another often follows immediately.
const LINGER: Duration = Duration::from_secs(1);
/// Claims per command, so that it blocks the server for a millisecond or two at most.
const MOST_CLAIMS: usize = 100;

/// Arranges for the refresh task to run whenever `store` has waiters.
pub(super) fn attend(store: &Arc<RedisStore>) {
    let (runtime, weak) = (store.connector.runtime().clone(), Arc::downgrade(store));
    // Weak, to avoid a reference cycle.
    let waiting = Arc::downgrade(&store.waiting);
    store.waiting.starter.set(move || {
        if let Some(waiting) = waiting.upgrade() {
            drop(runtime.spawn(serve(weak.clone(), waiting)));
        }
    });
}

async fn serve(store: Weak<RedisStore>, waiting: Arc<Waiting>) {
    loop {
        let Some(alive) = store.upgrade() else { return };
        let Work { due, orphans, next, is_idle } = waiting.collect();
        if !due.is_empty() {
            alive.connector.confirm();
        }
        for due in due {
            tokio::spawn(present(alive.clone(), due));
        }
        for (name, id) in orphans {
            tokio::spawn(pass_on(alive.clone(), name, id));
        }
        drop(alive);
        if !is_idle {
            let _ = clock::timeout_at(next, waiting.bell.notified()).await;
            continue;
        }
        let ends = clock::now().plus(LINGER);
        if clock::timeout_at(ends, waiting.bell.notified()).await.is_none() {
            let Some(alive) = store.upgrade() else { return };
            if alive.connector.unsubscribe().await {
                return;
            }
        }
    }
}

async fn present(store: Arc<RedisStore>, due: Due) {
    match store.refresh(&due).await {
        Ok((ranks, seen)) => store.waiting.answered(&due, &ranks, &seen),
        Err(error) => {
            tracing::debug!(lock = %due.name, %error, "could not refresh waiters, retrying");
            store.waiting.failed(&due, !error.is_transient());
        }
    }
}

/// Releases a lock that was handed to an abandoned claim.
async fn pass_on(store: Arc<RedisStore>, name: Name, id: ClaimId) {
    let held = Held::queued(&Claim::new(name, id, super::LEAST_TTL), 0);
    for _ in 0..3 {
        // No tombstone: if the caller returns, the claim may queue again.
        match store.give_back(&held, false, false).await {
            Err(error) if error.is_transient() => clock::sleep(Duration::from_millis(20)).await,
            _ => break,
        }
    }
    store.waiting.passed_on(id);
}

/// The reply of `refresh.lua`.
struct Answer {
    occupant: Option<Occupant>,
    left: i64,
    /// Whether the lock is free and the hand-off stopped before the end of the queue.
    is_unfinished: bool,
    /// The position of each claim; negative if it is not queued.
    ranks: Vec<i64>,
    session: u64,
}

impl RedisStore {
    /// Refreshes all claims for one lock, in batches. Returns their positions and the lock's state.
    async fn refresh(&self, due: &Due) -> Result<(Vec<i64>, Seen)> {
        let link = self.connector.link(self.deadline(Some(due.ttl))).await?;
        if !self.connector.subscribe(&link, self.deadline(Some(due.ttl))).await? {
            // Not transient, so that each waiter falls back to polling.
            return Err(Error::new(ErrorKind::Rejected, "this connection cannot receive push messages"));
        }
        let mut ranks = Vec::with_capacity(due.claims.len());
        let mut seen = None;
        for claims in due.claims.chunks(MOST_CLAIMS) {
            let mut is_unfinished = true;
            while is_unfinished {
                // A deadline per command; otherwise thousands of waiters on a slow network would always time
                // out.
                let (sent, deadline) = (clock::look(), self.deadline(Some(due.ttl)));
                let mut answer = self.ask(&due.name, &due.attempt, claims, deadline).await?;
                is_unfinished = answer.is_unfinished;
                if !is_unfinished {
                    ranks.append(&mut answer.ranks);
                }
                seen = Some(self.take_in(&due.name, answer, sent));
            }
        }
        let seen = seen.ok_or_else(|| Error::new(ErrorKind::Unavailable, "there are no waiters"))?;
        Ok((ranks, seen))
    }

    /// Notifies the holder if it is a local waiter whose message was lost or is still in flight.
    fn take_in(&self, name: &Name, answer: Answer, sent: Now) -> Seen {
        let Answer { occupant, left, session, .. } = answer;
        if let Some(Occupant::Claim { id, token, .. }) = &occupant {
            // The message of a claim that was released meanwhile may have been lost, too.
            self.give_back_if_over(name, *id);
            let ttl = reply::remaining(left).unwrap_or(MOST_TTL);
            self.waiting.holds(*id, Grant { token: *token, ttl, session: session | HANDED_OVER }, sent);
        }
        let holder = occupant.map(|occupant| occupant.into_holder(left));
        Seen { holder, left: reply::remaining(left), session }
    }

    /// Continues a hand-off that found more dead waiters than one command may skip.
    pub(super) async fn finish_hand_over(&self, name: &Name) {
        let attempt = Attempt { number: 0, window: Duration::ZERO, again: true, since: 0, is_crowded: false };
        let deadline = self.deadline(None);
        // If this fails, the next refresh of any waiter finds the lock free.
        while let Ok(Answer { is_unfinished: true, .. }) = self.ask(name, &attempt, &[], deadline).await {}
    }

    /// Sends this process's heartbeat and reads the positions of `claims`.
    async fn ask(
        &self,
        name: &Name,
        attempt: &Attempt,
        claims: &[ClaimId],
        deadline: Instant,
    ) -> Result<Answer> {
        let link = self.connector.link(deadline).await?;
        let keys = self.keyspace.keys(name)?;
        let channel = self.waiting.channel();
        let call = |by| {
            let bytes = 2 * keys.bound() + 34 * claims.len() + 128;
            let mut call = REFRESH.call(by, 2, 3 + claims.len(), bytes);
            wrote(keys.write_lock(&mut call.writer_for_next_arg()))?;
            wrote(keys.write_fence(&mut call.writer_for_next_arg()))?;
            call.write_arg(channel.as_bytes());
            call.write_arg_fmt(attempt.window.as_millis());
            call.write_arg_fmt(attempt.number);
            for id in claims {
                call.write_arg_fmt(id);
            }
            Ok(call)
        };
        let answer = self.run(&link, deadline, call).await?;
        read_answer(&answer, link.generation).ok_or_else(|| reply::unexpected(&answer))
    }
}

fn read_answer(answer: &Value, session: u64) -> Option<Answer> {
    let Value::Array(parts) = answer else { return None };
    let [Value::BulkString(value), Value::Int(left), Value::Int(unfinished), ranks @ ..] = parts.as_slice()
    else {
        return None;
    };
    let rank = |rank: &Value| if let Value::Int(rank) = rank { Some(*rank) } else { None };
    Some(Answer {
        occupant: (*left != -2).then(|| Occupant::read(value)),
        left: *left,
        is_unfinished: *unfinished == 1,
        ranks: ranks.iter().map(rank).collect::<Option<_>>()?,
        session,
    })
}
