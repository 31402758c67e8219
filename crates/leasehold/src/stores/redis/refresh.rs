//! Keeps this process's waiters in line, and finds what a lost message would have told.
//!
//! One task serves all of them. It starts with the first waiter and ends a moment after the last, and with it the
//! subscription.

use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::{RedisWrite, Value};

use super::reply::{self, Occupant};
use super::script::REFRESH;
use super::waiting::{Attempt, Due, Seen, Waiting, Work};
use super::{HANDED_OVER, MOST_TTL, RedisStore, wrote};
use crate::clock::{self, Instant, Now};
use crate::types::{Claim, ClaimId, Error, ErrorKind, Grant, Held, Name, Result};

/// How long the subscription outlives the last waiter: the next one often comes at once.
const LINGER: Duration = Duration::from_secs(1);
/// Claims in one command, so that none keeps the server from its other clients for more than a millisecond or two.
const MOST_CLAIMS: usize = 100;

/// Has the waiters of `store` served from now on, whenever there are any.
pub(super) fn attend(store: &Arc<RedisStore>) {
    let (runtime, weak) = (store.connector.runtime().clone(), Arc::downgrade(store));
    // Weak, or the two would keep each other.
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

/// Presents the waiters of one lock.
async fn present(store: Arc<RedisStore>, due: Due) {
    match store.refresh(&due).await {
        Ok((ranks, seen)) => store.waiting.answered(&due, &ranks, &seen),
        Err(error) => {
            tracing::debug!(lock = %due.name, %error, "waiters could not be kept in line, trying again");
            store.waiting.failed(&due, !error.is_transient());
        }
    }
}

/// Gives back what was handed to a claim that nobody waits for any more.
async fn pass_on(store: Arc<RedisStore>, name: Name, id: ClaimId) {
    let held = Held::queued(&Claim::new(name, id, super::LEAST_TTL), 0);
    for _ in 0..3 {
        // It is not forbidden: should its caller come back after all, it stands in line anew.
        match store.give_back(&held, false, false).await {
            Err(error) if error.is_transient() => clock::sleep(Duration::from_millis(20)).await,
            _ => break,
        }
    }
    store.waiting.passed_on(id);
}

/// What the server says of a lock, and of some claims that wait for it.
struct Answer {
    occupant: Option<Occupant>,
    left: i64,
    /// Whether the lock is free, and claims are left that the hand-over did not look at.
    is_unfinished: bool,
    /// How many are ahead of each claim; -1 if it does not wait.
    ranks: Vec<i64>,
    session: u64,
}

impl RedisStore {
    /// Presents all claims of one lock, some at a time. Returns how many are ahead of each, and how the lock stands.
    async fn refresh(&self, due: &Due) -> Result<(Vec<i64>, Seen)> {
        let link = self.connector.link(self.deadline(Some(due.ttl))).await?;
        if !self.connector.subscribe(&link, self.deadline(Some(due.ttl))).await? {
            // Not transient: each waiter is to ask for itself, as it does where no messages can be had.
            return Err(Error::new(ErrorKind::Rejected, "this connection can receive no messages"));
        }
        let mut ranks = Vec::with_capacity(due.claims.len());
        let mut seen = None;
        for claims in due.claims.chunks(MOST_CLAIMS) {
            let mut is_unfinished = true;
            while is_unfinished {
                // Each command has its own deadline, or thousands of waiters far from the server would never be refreshed.
                let (sent, deadline) = (clock::look(), self.deadline(Some(due.ttl)));
                let mut answer = self.ask(&due.name, &due.attempt, claims, deadline).await?;
                is_unfinished = answer.is_unfinished;
                if !is_unfinished {
                    ranks.append(&mut answer.ranks);
                }
                seen = Some(self.take_in(&due.name, answer, sent));
            }
        }
        let seen = seen.ok_or_else(|| Error::new(ErrorKind::Unavailable, "nobody waits"))?;
        Ok((ranks, seen))
    }

    /// Notifies the waiter that has the lock, if it is one of this process whose message was lost or is still under way.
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

    /// Continues the hand-over of a free lock whose queue begins with more claims of dead processes than one command skips.
    pub(super) async fn finish_hand_over(&self, name: &Name) {
        let attempt = Attempt { number: 0, window: Duration::ZERO, again: true, since: 0, is_crowded: false };
        let deadline = self.deadline(None);
        // If this fails, the next refresh of any waiter finds the lock free.
        while let Ok(Answer { is_unfinished: true, .. }) = self.ask(name, &attempt, &[], deadline).await {}
    }

    /// Says that this process is alive, and asks where these claims are in the queue of a lock.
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
