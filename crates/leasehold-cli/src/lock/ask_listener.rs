//! Listens for `leasehold ask` on behalf of a holder.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use leasehold::admin::{Ask, RENEWALS_PER_TTL, Record};
use leasehold::store::Name;
use leasehold::{FencingToken, GuardSet, clock};
use serde_json::{Value, json};

use super::process_info::ProcessInfo;
use crate::output::text::{self, escaped};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);

type PendingAsk = Pin<Box<dyn Future<Output = Ask> + Send>>;

/// Yields each release request once.
pub(crate) struct AskListener {
    /// One per lock; empty when not listening.
    pending: Vec<PendingAsk>,
    reported: Vec<Option<Ask>>,
    interval: Duration,
}

impl AskListener {
    /// Listening costs ten store requests per lock and TTL.
    pub(crate) fn new(guards: &GuardSet, ttl: Duration, is_listening: bool) -> Self {
        let guards = guards.guards().iter().filter(|_| is_listening);
        let pending: Vec<PendingAsk> = guards.map(|guard| Box::pin(guard.asked()) as PendingAsk).collect();
        let interval = (ttl / RENEWALS_PER_TTL).max(MIN_POLL_INTERVAL);
        Self { reported: vec![None; pending.len()], pending, interval }
    }

    /// Waits for a new request. Cancel safe.
    pub(crate) async fn next(&mut self, guards: &GuardSet) -> ReleaseRequest {
        loop {
            let (at, ask) = poll_fn(|context| {
                for (at, future) in self.pending.iter_mut().enumerate() {
                    if let Poll::Ready(ask) = future.as_mut().poll(context) {
                        return Poll::Ready((at, ask));
                    }
                }
                Poll::Pending
            })
            .await;
            let guard = &guards.guards()[at];
            let (interval, again) = (self.interval, guard.asked());
            self.pending[at] = Box::pin(async move {
                clock::sleep(interval).await;
                again.await
            });
            if self.reported[at].as_ref() == Some(&ask) {
                continue;
            }
            let request = ReleaseRequest {
                name: guard.name().clone(),
                token: guard.fencing_token(),
                by: text::process(&ask.by),
                why: escaped(ask.why()),
                record: ask.by.clone(),
            };
            self.reported[at] = Some(ask);
            return request;
        }
    }
}

/// A request to release one of the locks.
#[derive(Debug)]
pub(crate) struct ReleaseRequest {
    pub(crate) name: Name,
    pub(crate) token: FencingToken,
    /// The requester's process, safe to print.
    pub(crate) by: String,
    /// The reason, safe to print.
    pub(crate) why: String,
    record: Record,
}

impl ReleaseRequest {
    pub(crate) fn message(&self) -> String {
        format!("{} asks for the lock {}: {}", text::author(&self.record), self.name, self.why)
    }

    pub(crate) fn details(&self) -> Value {
        json!({
            "name": self.name.to_string(),
            "token": self.token,
            "by": self.by,
            "user": ProcessInfo::of(&self.record).user,
            "why": self.why,
        })
    }
}
