//! The held-back callers of one lock, and the claims that they share.
//!
//! The callers wait in order for a mutex that contains the claims. Its holder polls them, takes the first grant, and
//! leaves the other claims to the next caller. So no task runs in the background, and no grant changes hands.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;

use crate::acquire::deadline::OVERTIME;
use crate::acquire::lock_ref::LockRef;
use crate::acquire::options::WaitEnd;
use crate::acquire::reply_timeout::reply_by;
use crate::acquire::shared::overload::{Backlog, Call};
use crate::clock::task::locked;
use crate::clock::{Clock, Instant};
use crate::types::Result;

/// An ordinary wait for the lock, which outlasts outages. It may outlive the caller that has begun it.
pub(crate) type Wait = BoxFuture<'static, Result<WaitEnd<LockRef>>>;

/// Each held-back caller has one reference, so the last one to leave drops the claims.
pub(super) struct SharedClaims {
    claims: tokio::sync::Mutex<Outstanding>,
    /// For new callers, which cannot look into `claims`.
    summary: Mutex<Summary>,
    /// Wakes the caller that polls the claims, to send another.
    poller: AtomicWaker,
}

#[derive(Clone, Copy)]
struct Summary {
    claims: usize,
    /// The caller that polls the claims, or last did.
    poller: Call,
}

#[derive(Default)]
struct Outstanding {
    sent: FuturesUnordered<SharedClaim>,
    /// How many to keep beyond the first. `None` until that is sent.
    extra: Option<usize>,
}

struct SharedClaim {
    /// Its limit.
    end: Instant,
    wait: Wait,
}

impl Future for SharedClaim {
    type Output = (Instant, Result<WaitEnd<LockRef>>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let end = self.end;
        self.wait.as_mut().poll(cx).map(|result| (end, result))
    }
}

impl SharedClaims {
    pub(super) fn new(first: Call) -> Arc<Self> {
        let summary = Mutex::new(Summary { claims: 0, poller: first });
        Arc::new(Self { claims: tokio::sync::Mutex::default(), summary, poller: AtomicWaker::new() })
    }

    /// How many callers are held back, including the one that asks.
    fn callers(self: &Arc<Self>) -> usize {
        Arc::strong_count(self)
    }

    /// Leaves out the caller that asks. Returns `None` if the poller is a whole limit overdue: its future may never be
    /// polled again, and must not block all later callers.
    pub(super) fn backlog(self: &Arc<Self>, now: Instant) -> Option<Backlog> {
        let Summary { claims, poller } = *locked(&self.summary);
        if now > poller.deadline().plus(poller.limit) {
            return None;
        }
        Some(Backlog { callers: self.callers() - 1, claims })
    }

    /// Waits for a grant, or returns `None` at the caller's limit. `send` begins a claim with the given limit.
    /// `has_room` says whether the store can take one more than the given number of claims.
    pub(super) async fn wait(
        self: &Arc<Self>,
        clock: &Clock,
        call: Call,
        send: impl Fn(Instant) -> Wait,
        has_room: impl Fn(usize) -> bool,
    ) -> Result<Option<LockRef>> {
        let sent = locked(&self.summary).claims;
        if has_room(sent) {
            self.poller.wake();
        }
        let mut deadline = call.deadline();
        let Some(mut claims) = reply_by(clock, &mut deadline, pin!(self.claims.lock())).await else {
            return Ok(None);
        };
        loop {
            // Even a caller without any time left sends claims, because under overload the oldest never has any.
            self.top_up(&mut claims, clock, call, &send);
            // A claim that ends with this call is awaited. If the call were the last, and dropped the claim instead,
            // the release could cross a hand-off and pass the lock on, as ADR 30 describes.
            let is_due = claims.sent.iter().any(|claim| claim.end <= call.deadline());
            let mut until = if is_due { deadline.plus(OVERTIME) } else { deadline };
            let next = poll_fn(|cx| {
                self.poller.register(cx.waker());
                loop {
                    let polled = claims.sent.poll_next_unpin(cx);
                    let sent = claims.sent.len();
                    if polled.is_ready() || sent >= self.callers() || !has_room(sent) {
                        return polled;
                    }
                    // Each late poll postpones `until`, so on a busy executor new claims would keep the caller here.
                    if clock.now() >= call.deadline() {
                        return if is_due { Poll::Pending } else { Poll::Ready(None) };
                    }
                    // If only grants added claims, a short stall would cause timeouts long after its end:
                    // 1. the store is late once, and callers are held back;
                    // 2. another process has a long turn in each round of the queue;
                    // 3. the next rounds serve 1, 2 and 4 of our callers, while many more arrive.
                    let end = clock.now().plus(call.limit);
                    claims.sent.push(SharedClaim { end, wait: send(end) });
                    self.summarise(&claims, call);
                }
            });
            let Some((end, result)) = reply_by(clock, &mut until, pin!(next)).await.flatten() else {
                return Ok(None);
            };
            self.summarise(&claims, call);
            let extra = claims.extra.unwrap_or(0);
            match result {
                Ok(WaitEnd::Granted(lock)) => {
                    claims.extra = Some(self.callers().min(extra + 1));
                    return Ok(Some(lock));
                }
                Err(error) if clock.now() < end => return Err(error),
                Ok(WaitEnd::Busy(_)) | Err(_) => claims.extra = Some(extra / 2),
            }
            if clock.now() >= deadline {
                return Ok(None);
            }
        }
    }

    /// Gives the claims one overtime in which to end, and sends no new one. Returns when the first has ended, with its
    /// grant if it has one.
    pub(super) async fn finish_claim(&self, clock: &Clock) -> Option<LockRef> {
        let mut until = clock.now().plus(OVERTIME);
        let mut claims = reply_by(clock, &mut until, pin!(self.claims.lock())).await?;
        let (_, result) = reply_by(clock, &mut until, pin!(claims.sent.next())).await??;
        locked(&self.summary).claims = claims.sent.len();
        match result {
            Ok(WaitEnd::Granted(lock)) => Some(lock),
            // The claim's witness has passed this on.
            Ok(WaitEnd::Busy(_)) | Err(_) => None,
        }
    }

    fn top_up(
        self: &Arc<Self>,
        claims: &mut Outstanding,
        clock: &Clock,
        call: Call,
        send: impl Fn(Instant) -> Wait,
    ) {
        // With less than a full limit, a claim would never reach the front beside other processes' waiters.
        let end = if claims.extra.is_none() { call.deadline() } else { clock.now().plus(call.limit) };
        let wanted = self.callers().min(1 + *claims.extra.get_or_insert(0));
        while claims.sent.len() < wanted {
            claims.sent.push(SharedClaim { end, wait: send(end) });
        }
        self.summarise(claims, call);
    }

    fn summarise(&self, claims: &Outstanding, poller: Call) {
        *locked(&self.summary) = Summary { claims: claims.sent.len(), poller };
    }
}
