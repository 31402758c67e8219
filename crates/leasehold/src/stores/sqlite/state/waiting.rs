//! This store's queued claims, shared between the monitor and the tasks that wait.

use crate::clock::{self, Instant, Now};
use crate::store::{Woken, alive_for};
use crate::stores::common::waiters::{News, SharedTable, Table, Waiter};
use crate::stores::sqlite::files::liveness::LivenessId;
use crate::types::{Claim, ClaimId, Grant, Name, Ticket};

/// The table of this store's waiters. Never keep the table locked during database access.
pub(crate) type Waiters = SharedTable<Table<Queued, Polling>>;

#[derive(Debug)]
pub(crate) struct Queued {
    pub(crate) claim: Claim,
    /// A time before the last read that found the claim queued, or the start of its hold if that is earlier.
    /// A handed-off lease counts from here.
    pub(crate) seen: Now,
}

/// When the monitor reads a lock.
#[derive(Debug)]
pub(crate) struct Polling {
    pub(crate) due: Instant,
    /// The holders and the waiters ahead of us, whose death can free the lock.
    pub(crate) watched: Vec<LivenessId>,
}

impl Default for Polling {
    fn default() -> Self {
        Self { due: Instant::FAR, watched: Vec::new() }
    }
}

/// Reports a hand-off, unless the claim was abandoned.
pub(crate) fn hand_to(waiters: &Waiters, name: &Name, id: ClaimId, grant: Grant) {
    let mut table = waiters.lock();
    if let Some(seen) = table.find(name, id).map(|waiter| waiter.data.seen) {
        table.tell(id, News::Granted(grant, seen));
    }
}

/// Waits for news of a claim, for as long as the monitor keeps it queued.
pub(crate) async fn wait_for_grant(waiters: &Waiters, ticket: &Ticket) -> Woken {
    let kept_until = |waiter: &Waiter<Queued>| waiter.data.seen.boot.plus(alive_for(waiter.ttl));
    let stale_at = || waiters.lock().get(ticket.id).map_or_else(clock::now, kept_until);
    loop {
        if let Some(woken) = clock::timeout_at(stale_at(), waiters.wait_for_grant(ticket)).await {
            return woken;
        }
        // If the monitor is stuck, the position is lost. Submitting again reports the cause.
        if stale_at() <= clock::now() {
            return Woken::Look;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn waiter_retries_when_the_monitor_is_stuck() {
        let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_millis(20));
        let (waiters, seen) = (Waiters::default(), clock::read());
        let queued = Queued { claim: claim.clone(), seen };
        waiters.lock().register(&claim, seen.boot, claim.ttl, queued).0.learn(News::Queued);
        assert!(matches!(pollster::block_on(wait_for_grant(&waiters, &Ticket::new(&claim))), Woken::Look));
        assert!(clock::now() >= seen.boot.plus(alive_for(claim.ttl)));
    }

    #[test]
    fn id_that_waits_for_two_locks_gets_neither_grant_for_the_other() {
        let (waiters, seen, id) = (Waiters::default(), clock::read(), clock::claim_id());
        let [a, b] = ["a", "b"].map(|name| Claim::new(Name::new(name).unwrap(), id, Duration::from_secs(30)));
        for claim in [&a, &b] {
            let queued = Queued { claim: claim.clone(), seen };
            waiters.lock().register(claim, seen.boot, claim.ttl, queued).0.learn(News::Queued);
        }
        let grant = Grant { token: crate::types::FencingToken::new(7), ttl: a.ttl, session: 0 };
        let news = |claim: &Claim| waiters.wait_for_grant(&Ticket::new(claim)).now_or_never();
        hand_to(&waiters, &a.name, id, grant);
        assert!(news(&b).is_none());
        hand_to(&waiters, &b.name, id, grant);
        assert!(matches!(news(&a), Some(Woken::Look)));
        assert!(matches!(news(&b), Some(Woken::Granted { .. })));
    }
}
