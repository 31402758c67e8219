//! Chooses ballots for the readers and permit holders of a migrating name.
//!
//! A node accepts only a ballot above its last token. Nothing changes that token under an exclusive holder,
//! but in a group every new member does, so a ballot must anticipate them. It must not overshoot either, or
//! tokens would run away from the clocks. Only progress depends on this file, not safety.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::join;

use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::swept::Swept;
use crate::store::{HAND_OFF_TTL, Store};
use crate::types::{BALLOT_AHEAD, Claim, Error, FencingToken, LockView, Name, Query, Result};

/// The minimum lead of a ballot over the nodes' clocks.
const MIN_LEAD: Duration = Duration::from_millis(10);
/// Limits what one slow reply adds to a ballot.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The proposers that are in use.
#[derive(Debug, Default)]
pub(crate) struct Proposers {
    by_name: Swept<HashMap<Name, Weak<Proposer>>>,
}

impl Proposers {
    pub(crate) fn get(&mut self, name: &Name) -> Arc<Proposer> {
        self.by_name.sweep(|all| all.retain(|_, proposer| proposer.strong_count() > 0));
        let entry = self.by_name.entry(name.clone()).or_default();
        let proposer = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&proposer);
        proposer
    }
}

/// Shared by this process's claims on one name while their tokens differ between the nodes.
#[derive(Debug, Default)]
pub(crate) struct Proposer {
    turn: tokio::sync::Mutex<()>,
    /// The ballots of claims that had the turn.
    ballots_in_turn: AtomicU64,
    estimate: Mutex<Estimate>,
}

type Turn<'a> = tokio::sync::MutexGuard<'a, ()>;

#[derive(Debug, Default)]
struct Estimate {
    /// The largest token that either node is thought to have issued, and when that was determined.
    last: Option<(u64, Instant)>,
    /// The later of the nodes' clocks in microseconds, and when it was received.
    clock: Option<(u64, Instant)>,
    round_trip: Duration,
}

impl Proposer {
    /// Keeps claims from outbidding each other. Gives up well within the lease. If the claim ahead has made no
    /// progress, it may no longer be polled, and the caller continues without the turn.
    ///
    /// # Errors
    /// `Unavailable` if the queue moves but is too long. Its claims must not all compete at once, because each
    /// defeat reads the whole group.
    pub(crate) async fn wait_for_turn(&self, claim: &Claim) -> Result<Option<Turn<'_>>> {
        let before = self.ballots_in_turn.load(Ordering::Relaxed);
        let deadline = clock::now().plus(claim.ttl.min(HAND_OFF_TTL) / 3);
        match clock::timeout_at(deadline, self.turn.lock()).await {
            None if self.ballots_in_turn.load(Ordering::Relaxed) != before => Err(too_many_claims(claim)),
            turn => Ok(turn),
        }
    }

    /// The next ballot for `claim`, which is at least `min`.
    pub(crate) fn ballot(&self, claim: &Claim, min: FencingToken, turn: Option<&Turn<'_>>) -> FencingToken {
        self.ballots_in_turn.fetch_add(turn.is_some().into(), Ordering::Relaxed);
        let mut estimate = locked(&self.estimate);
        let (now, mut ballot) = (clock::now(), min.get());
        if let Some((last, at)) = estimate.last {
            // Allows for a grant every 8 µs, which still lets the clocks catch up.
            ballot = ballot.max(last + 1 + micros(now.since(at)) / 8);
        }
        if let Some((clock, at)) = estimate.clock {
            // A grant without a ballot lifts the last token to the clock. Stay ahead of it in rare jumps,
            // between which other processes can win.
            let (clock, lead) = (clock + micros(now.since(at)), micros(MIN_LEAD + 2 * estimate.round_trip));
            if ballot < clock + lead {
                ballot = clock + 2 * lead;
            }
        }
        estimate.last = Some((ballot + u64::from(claim.tokens.saturating_sub(1)), now));
        FencingToken::new(ballot.min(FencingToken::MAX))
    }

    /// Sleeps for a random time that doubles with each earlier defeat. The first defeat costs no time.
    pub(crate) async fn backoff(&self, earlier_defeats: u32) {
        if earlier_defeats > 0 {
            let unit = locked(&self.estimate).round_trip.max(Duration::from_millis(1));
            clock::sleep(clock::jitter((unit * 2_u32.saturating_pow(earlier_defeats)).min(MAX_BACKOFF)))
                .await;
        }
    }

    /// Reads the nodes' last tokens and clocks. Returns `false` if no ballot can suit both.
    pub(crate) async fn refresh(&self, nodes: [&dyn Store; 2], name: &Name) -> Result<bool> {
        let (query, sent) = (Query::One(name.clone()), clock::now());
        let (one, other) = join(nodes[0].inspect(&query), nodes[1].inspect(&query)).await;
        let [one, other] = [one?, other?].map(|page| last_token_and_clock(page.items.first()));
        let (last, now) = (one.0.max(other.0), clock::now());
        let round_trip = now.since(sent).min(MAX_ROUND_TRIP);
        *locked(&self.estimate) = Estimate {
            // The margin outbids a process that has kept proposing in the meantime.
            last: Some((last + micros(round_trip) / 2, now)),
            clock: Some((one.1.max(other.1), now)),
            round_trip,
        };
        Ok(last.max(one.1).max(other.1) < one.1.min(other.1) + micros(BALLOT_AHEAD))
    }
}

pub(crate) fn too_many_claims(claim: &Claim) -> Error {
    Error::unavailable("too many claims compete for tokens of a migrating lock")
        .for_name(&claim.name)
        .advise("try again, and complete the change of the ring")
}

/// A node that reports no clock is assumed to share ours.
fn last_token_and_clock(view: Option<&LockView>) -> (u64, u64) {
    let last = view.and_then(|view| view.last_token).map_or(0, FencingToken::get);
    (last, view.and_then(|view| view.now_unix_micros).unwrap_or_else(|| micros(clock::wall())))
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(FencingToken::MAX)
}
