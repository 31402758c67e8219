//! Sends the waiting claims for one lock in the order of their calls.
//!
//! Concurrent requests overtake each other: on two connections, in a batch, or among a server's threads. So a claim
//! is sent only when the earlier claims that conflict with it have their answers. It would queue behind them anyway.
//! Claims that can hold the lock together are sent together. So are claims with `max_queue`, once the store has
//! reported a full queue: most of them will be refused, and one refusal in each round trip would not shed the load.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::oneshot;

use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{Clock, Instant};
use crate::types::{Acquired, ErrorKind, Mode, Name, Result};

/// The claims of one `Locks` that await their first answer, by lock.
#[derive(Debug, Default)]
pub(crate) struct Lanes(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// Claims are numbered in the order of their calls.
    last: u64,
    lanes: HashMap<Name, Lane>,
}

#[derive(Debug, Default)]
struct Lane {
    /// What the claims in flight would take of the lock.
    sent: Share,
    /// Claims with a lower number are no longer waited for, and are not part of `sent`.
    first: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// Counts the store's answers, from when a claim first had to wait.
    answers: Option<Arc<AtomicU64>>,
}

#[derive(Debug)]
struct Waiting {
    share: Share,
    queue_limit: Option<u32>,
    turn: oneshot::Sender<()>,
}

impl Lane {
    /// Gives the turn to all claims up to the first without `max_queue`, which nobody may overtake.
    fn shed(&mut self) {
        while let Some(next) = self.waiting.first_entry()
            && next.get().queue_limit.is_some()
        {
            let next = next.remove();
            // No further claim fits beside these.
            self.sent = Share { count: self.sent.count + next.share.count, of: 0 };
            let _ = next.turn.send(());
        }
    }
}

/// A part of a lock: `count` of `of`.
#[derive(Clone, Copy, Debug, Default)]
struct Share {
    count: u64,
    of: u64,
}

impl Share {
    fn new(mode: Mode) -> Self {
        match mode {
            Mode::Exclusive => Self { count: 1, of: 1 },
            Mode::Shared => Self { count: 1, of: u64::MAX },
            Mode::Permit { count, of } => Self { count: count.into(), of: of.into() },
        }
    }

    /// Adds `other` if both fit into the lock.
    fn try_add(&mut self, other: Self) -> bool {
        let fits = self.count == 0 || self.of == other.of && self.count + other.count <= self.of;
        if fits {
            *self = Self { count: self.count + other.count, of: other.of };
        }
        fits
    }
}

impl Lanes {
    pub(crate) fn enter(self: &Arc<Self>, name: &Name, mode: Mode, queue_limit: Option<u32>) -> Place {
        let (mut table, share) = (locked(&self.0), Share::new(mode));
        table.last += 1;
        let number = table.last;
        let lane =
            table.lanes.entry(name.clone()).or_insert_with(|| Lane { first: number, ..Lane::default() });
        let may_send = lane.waiting.is_empty() && lane.sent.try_add(share);
        let turn = (!may_send).then(|| {
            let (sender, turn) = oneshot::channel();
            lane.waiting.insert(number, Waiting { share, queue_limit, turn: sender });
            turn
        });
        let rivals = (!may_send).then(|| {
            let answers = lane.answers.get_or_insert_default().clone();
            Rivals { at_entry: answers.load(Ordering::Relaxed), answers }
        });
        Place {
            lanes: self.clone(),
            name: name.clone(),
            number,
            share,
            turn,
            rivals,
            is_answered: false,
            alive: None,
        }
    }

    /// Changes a lane, and gives the turn to the claims that now fit.
    fn change(&self, name: &Name, change: impl FnOnce(&mut Lane)) {
        let mut table = locked(&self.0);
        let Some(lane) = table.lanes.get_mut(name) else { return };
        change(lane);
        while let Some(next) = lane.waiting.first_entry()
            && lane.sent.try_add(next.get().share)
        {
            // This wakes a task of the keeper, and runs no code of the user's.
            let _ = next.remove().turn.send(());
        }
        if lane.sent.count == 0 {
            table.lanes.remove(name);
        }
    }
}

/// The claims for which a claim has had to wait.
#[derive(Clone, Debug)]
pub(crate) struct Rivals {
    answers: Arc<AtomicU64>,
    at_entry: u64,
}

impl Rivals {
    /// If so, the store works and the lock is contended, even if the claim itself runs out of time.
    pub(crate) fn were_answered(&self) -> bool {
        self.answers.load(Ordering::Relaxed) > self.at_entry
    }
}

/// A claim's place in its lane. Dropping it lets the next claim go.
#[derive(Debug)]
pub(crate) struct Place {
    lanes: Arc<Lanes>,
    name: Name,
    number: u64,
    share: Share,
    turn: Option<oneshot::Receiver<()>>,
    /// Set if the claim must wait for its turn.
    pub(crate) rivals: Option<Rivals>,
    is_answered: bool,
    /// See [`Self::watch`].
    alive: Option<Arc<()>>,
}

impl Place {
    /// If the claim must wait for its turn: a reference that dies when its request ends, however late its caller polls.
    pub(crate) fn watch(&mut self) -> Option<Weak<()>> {
        self.rivals.as_ref()?;
        Some(Arc::downgrade(self.alive.get_or_insert_default()))
    }

    /// Leaves the lane, because the claim's request has ended.
    pub(crate) fn leave(mut self, reply: &Result<Acquired>) {
        let is_full = reply.as_ref().is_err_and(|error| error.kind() == ErrorKind::QueueFull);
        if is_full {
            self.lanes.change(&self.name, Lane::shed);
        }
        self.is_answered = reply.is_ok() || is_full;
    }

    /// Waits until the claim may be sent, or until `limit`.
    pub(crate) async fn turn(&mut self, clock: &Clock, limit: Instant) {
        let Some(turn) = self.turn.take() else { return };
        if clock.timeout_at(limit, turn).await.is_none() {
            // The caller ahead may never poll again. Later claims must not wait for it too.
            self.lanes.change(&self.name, |lane| {
                if lane.waiting.keys().next() == Some(&self.number) {
                    (lane.sent, lane.first) = (Share::default(), self.number);
                }
            });
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.lanes.change(&self.name, |lane| {
            if let Some(answers) = &lane.answers {
                answers.fetch_add(self.is_answered.into(), Ordering::Relaxed);
            }
            if lane.waiting.remove(&self.number).is_none() && self.number >= lane.first {
                lane.sent.count -= self.share.count;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn may_send(place: &Place) -> bool {
        place.turn.as_ref().is_none_or(|turn| !turn.is_empty())
    }

    #[test]
    fn claims_in_flight_are_the_longest_prefix_that_can_hold_together() {
        let modes = [
            Mode::Exclusive,
            Mode::Shared,
            Mode::Permit { count: 1, of: 3 },
            Mode::Permit { count: 2, of: 3 },
        ];
        let (lanes, name) = (Arc::<Lanes>::default(), Name::new("a").unwrap());
        let (mut random, mut places) = (fastrand::Rng::with_seed(1), Vec::new());
        for _ in 0..5_000 {
            if random.usize(..8) >= places.len() {
                let mode = modes[random.usize(..modes.len())];
                places.push((mode, lanes.enter(&name, mode, None)));
            } else {
                places.remove(random.usize(..places.len()));
            }
            let mut fits = true;
            for (at, (mode, place)) in places.iter().enumerate() {
                fits &= mode.can_join(places[..at].iter().map(|(mode, _)| *mode));
                assert_eq!(may_send(place), fits, "{at} of {places:?}");
            }
        }
        drop(places);
        assert!(locked(&lanes.0).lanes.is_empty());
    }

    #[test]
    fn full_queue_sends_the_claims_up_to_the_first_without_a_limit() {
        let (lanes, name) = (Arc::<Lanes>::default(), Name::new("a").unwrap());
        let enter = |limit| lanes.enter(&name, Mode::Exclusive, limit);
        let first = enter(Some(5));
        let others = [Some(5), Some(5), None, Some(5)].map(enter);
        assert!(!others.iter().any(may_send));
        first.leave(&Err(crate::types::Error::queue_full(5)));
        assert_eq!(others.each_ref().map(may_send), [true, true, false, false]);
        drop(others);
        assert!(locked(&lanes.0).lanes.is_empty());
    }

    #[tokio::test]
    async fn claim_that_is_not_polled_delays_only_its_successor() {
        let (lanes, name, clock) = (Arc::<Lanes>::default(), Name::new("a").unwrap(), Clock::default());
        let enter = || lanes.enter(&name, Mode::Exclusive, None);
        let (stalled, mut second) = (enter(), enter());
        second.turn(&clock, clock.now()).await;
        drop(second);
        let (third, fourth) = (enter(), enter());
        drop(stalled);
        assert!(may_send(&third) && !may_send(&fourth));
    }
}
