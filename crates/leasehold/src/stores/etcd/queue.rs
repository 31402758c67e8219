//! What a process knows of the queues in which its claims wait.
//!
//! Keys are ordered by the revision at which they were created, so nothing ever comes in front of a claim that waits: what was there
//! before it only gets less. One read of the queue therefore serves a claim for as long as it waits, and all claims of the process that
//! were in the queue by then. After that a claim reads single keys only: its own, and a few that it knows to be before it. A server
//! has no index for the order, and reads the whole queue for each question about it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use super::connection::Effect;
use super::error::Trouble;
use super::keys::{Keyspace, Place};
use super::messages::{KeyValue, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use super::{EtcdStore, RANGE, TXN};
use crate::clock::{self, Instant};
use crate::types::{Error, ErrorKind, Name, Result};

/// Of the keys before a waiter so many are remembered, the nearest. A claim with fewer before it knows all of them.
pub(super) const NEAREST: usize = 8;
/// For so long a holder that was seen is told to who joins a long queue.
const RECENT: Duration = Duration::from_secs(1);
/// Keys in one answer: a key has up to a kilobyte.
const PAGE: i64 = 10_000;

/// A queue as it was at some revision.
#[derive(Debug)]
pub(super) struct Queue {
    pub(super) revision: i64,
    /// In their order.
    places: Vec<Place>,
    /// Keys among them that are of other names or programs.
    strays: usize,
    /// The first key, with its value unless it went before that was read.
    pub(super) holder: Option<KeyValue>,
}

impl Queue {
    /// Made of all keys below the name.
    pub(super) fn new(keyspace: &Keyspace, name: &Name, kvs: &[KeyValue], revision: i64) -> Self {
        let mut places: Vec<Place> = kvs.iter().filter_map(|kv| keyspace.place(name, kv)).collect();
        places.sort_unstable();
        let holder = places.first().map(|first| keyspace.key_at(name, *first));
        let holder = holder.and_then(|key| kvs.iter().find(|kv| kv.key == key).cloned());
        Self { revision, strays: kvs.len() - places.len(), places, holder }
    }

    /// How many were before a claim.
    pub(super) fn count_before(&self, created: i64) -> usize {
        self.places.partition_point(|place| place.created < created)
    }

    /// What a claim that was created then knows by this of those before it.
    pub(super) fn ahead_of(&self, created: i64) -> Ahead {
        let before = &self.places[..self.count_before(created)];
        let is_direct = self.revision >= created;
        Ahead {
            near: before.iter().rev().take(NEAREST).copied().collect(),
            first: before.first().copied().filter(|_| before.len() > NEAREST),
            is_direct,
            is_whole: is_direct && before.len() <= NEAREST,
        }
    }

    /// The first of it.
    pub(super) fn first(&self) -> Option<Place> {
        self.places.first().copied()
    }

    /// How many of `keys` below the name are claims of it, as far as this tells.
    pub(super) fn claims_among(&self, keys: i64) -> usize {
        usize::try_from(keys).unwrap_or_default().saturating_sub(self.strays)
    }

    /// Whether it is so long that it is not read for every claim that joins.
    pub(super) fn is_long(&self) -> bool {
        self.places.len() > NEAREST * 4
    }
}

/// What a waiter knows of the keys before its own. Those that went are taken out; none ever comes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ahead {
    /// One next to the other, the nearest first.
    near: Vec<Place>,
    /// The first of the queue, if there may be others between.
    first: Option<Place>,
    /// Whether nothing is between the waiter and the first of `near`, or where that was.
    is_direct: bool,
    /// Whether `near` has all of them.
    is_whole: bool,
}

impl Ahead {
    /// Nobody is before it.
    pub(super) fn nobody() -> Self {
        Self { near: Vec::new(), first: None, is_direct: true, is_whole: true }
    }

    /// Those that it knows of.
    pub(super) fn known(&self) -> impl Iterator<Item = Place> + '_ {
        self.near.iter().chain(&self.first).copied()
    }

    /// The one to wait for.
    pub(super) fn next(&self) -> Option<Place> {
        self.known().next()
    }

    /// The one directly before the waiter, if that is known.
    pub(super) fn direct(&self) -> Option<Place> {
        self.near.first().copied().filter(|_| self.is_direct)
    }

    /// Whether there is nobody for sure.
    pub(super) fn is_nobody(&self) -> bool {
        self.near.is_empty() && self.is_whole
    }

    /// Whether it knows all of them.
    pub(super) fn is_whole(&self) -> bool {
        self.is_whole
    }

    /// Takes out those that are gone.
    pub(super) fn retain(&mut self, is_there: impl Fn(Place) -> bool) {
        self.near.retain(|place| is_there(*place));
        self.first = self.first.filter(|place| is_there(*place));
    }
}

/// Each queue that is known, for as long as somebody needs it.
type Table = Mutex<HashMap<Name, Weak<Shared>>>;

/// The queues in which claims of a process wait, each read once for all of them.
#[derive(Debug, Default)]
pub(super) struct Queues(Arc<Table>);

/// What is known of one queue.
#[derive(Debug)]
pub(super) struct Shared {
    name: Name,
    queues: Weak<Table>,
    /// The queue when it was read last, and when its holder was last seen to have the lock.
    last: Mutex<Option<(Arc<Queue>, Instant)>>,
    /// Held by who reads it.
    reading: tokio::sync::Mutex<()>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Queues {
    /// What is known of the queue of `name`.
    pub(super) fn of(&self, name: &Name) -> Arc<Shared> {
        let mut queues = locked(&self.0);
        if let Some(known) = queues.get(name).and_then(Weak::upgrade) {
            return known;
        }
        let new = Arc::new(Shared {
            name: name.clone(),
            queues: Arc::downgrade(&self.0),
            last: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
        });
        queues.insert(name.clone(), Arc::downgrade(&new));
        new
    }

    /// How many are remembered.
    pub(super) fn count(&self) -> usize {
        locked(&self.0).len()
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let Some(queues) = self.queues.upgrade() else { return };
        let mut queues = locked(&queues);
        // Another may have taken its place.
        if queues.get(&self.name).is_some_and(|known| known.strong_count() == 0) {
            queues.remove(&self.name);
        }
    }
}

impl Shared {
    /// The queue when it was read last.
    pub(super) fn last(&self) -> Option<Arc<Queue>> {
        locked(&self.last).as_ref().map(|(queue, _)| queue.clone())
    }

    /// Who held the lock a moment ago.
    pub(super) fn recent_holder(&self) -> Option<KeyValue> {
        let last = locked(&self.last);
        let (queue, seen) = last.as_ref()?;
        queue.holder.clone().filter(|_| clock::now().since(*seen) < RECENT)
    }

    /// This key holds the lock now.
    pub(super) fn is_held_by(&self, holder: &KeyValue) {
        if let Some((queue, seen)) = &mut *locked(&self.last)
            && queue.holder.as_ref().is_some_and(|known| known.create_revision == holder.create_revision)
        {
            *seen = clock::now();
        }
    }
}

impl EtcdStore {
    /// A queue as it was at `revision` or later: read by one for all who ask for it meanwhile.
    pub(super) async fn queue_at(
        &self,
        shared: &Shared,
        revision: i64,
        deadline: Instant,
    ) -> Result<Arc<Queue>> {
        let late = || Error::new(ErrorKind::Unavailable, "the queue of the lock was not read in time");
        let _reading = clock::timeout_at(deadline, shared.reading.lock()).await.ok_or_else(late)?;
        if let Some(known) = shared.last().filter(|known| known.revision >= revision) {
            return Ok(known);
        }
        let read = Arc::new(self.read_queue(&shared.name, deadline).await?);
        *locked(&shared.last) = Some((read.clone(), clock::now()));
        Ok(read)
    }

    /// The key that holds `name`, if it can be told without reading the queue: by its own word, or because it held when that was
    /// read last. Whatever was the first once is the first for as long as it is there. With the revision of this look.
    pub(super) async fn known_holder(
        &self,
        name: &Name,
        held: Option<Place>,
        deadline: Instant,
    ) -> Result<(Option<KeyValue>, i64)> {
        let reads = held.map(|held| RangeRequest::one(&self.keyspace.key_at(name, held)).into());
        let holder = RangeRequest::one(&self.keyspace.holder(name));
        let answer = self.read_with_holder(reads.into_iter().collect(), Some(holder), deadline).await?;
        let revision = answer.revision();
        let mut reads = answer.into_reads().map(|kvs| kvs.into_iter().next());
        let held_still = held.and_then(|_| reads.next().flatten());
        let says = reads.next().flatten();
        let is_at = |place: Option<Place>| {
            move |kv: &KeyValue| place.is_some_and(|place| place.created == kv.create_revision)
        };
        if let Some(kv) = held_still.filter(is_at(held)) {
            return Ok((Some(kv), revision));
        }
        let Some(says) = says.and_then(|kv| Place::decode(&kv.value)) else { return Ok((None, revision)) };
        let request = RangeRequest::one(&self.keyspace.key_at(name, says));
        let answer: RangeResponse = self.link.call(RANGE, request, Effect::Reads, deadline).await?;
        Ok((answer.kvs.into_iter().next().filter(is_at(Some(says))), revision))
    }

    /// Reads keys of a queue, and last the one that its holder writes about itself ([`Keyspace::holder`]), if asked for. That one is
    /// missing from the answer if the user may read the keys of the lock only.
    pub(super) async fn read_with_holder(
        &self,
        reads: Vec<RequestOp>,
        holder: Option<RangeRequest>,
        deadline: Instant,
    ) -> Result<TxnResponse> {
        if let Some(holder) = holder {
            let success = reads.iter().cloned().chain([holder.into()]).collect();
            let request = TxnRequest { success, ..TxnRequest::default() };
            match self.link.call(TXN, request, Effect::Reads, deadline).await {
                Err(Trouble::Denied(_)) => {}
                answer => return Ok(answer?),
            }
        }
        let request = TxnRequest { success: reads, ..TxnRequest::default() };
        Ok(self.link.call(TXN, request, Effect::Reads, deadline).await?)
    }

    async fn read_queue(&self, name: &Name, deadline: Instant) -> Result<Queue> {
        let (mut from, end) = self.keyspace.span(name);
        let (mut kvs, mut revision) = (Vec::new(), 0);
        loop {
            // All pages as of the first.
            let request =
                RangeRequest::all((from, end.clone())).without_values().at_most(PAGE).at_revision(revision);
            let answer: RangeResponse = self.link.call(RANGE, request, Effect::Reads, deadline).await?;
            if revision == 0 {
                revision = answer.header.map_or(0, |header| header.revision);
            }
            let last = answer.kvs.last().map(|kv| [&*kv.key, b"\0"].concat());
            kvs.extend(answer.kvs);
            match last.filter(|_| answer.more) {
                Some(next) => from = next,
                None => break,
            }
        }
        let mut queue = Queue::new(&self.keyspace, name, &kvs, revision);
        if let Some(first) = queue.holder.take() {
            let answer: RangeResponse =
                self.link.call(RANGE, RangeRequest::one(&first.key), Effect::Reads, deadline).await?;
            let is_same = |kv: &KeyValue| kv.create_revision == first.create_revision;
            queue.holder = answer.kvs.into_iter().next().filter(is_same);
        }
        Ok(queue)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A queue whose keys were created then.
    fn queue(created: impl IntoIterator<Item = i64>, revision: i64) -> Queue {
        let (keyspace, name) = (Keyspace::new(""), Name::new("a").unwrap());
        let kv = |created| KeyValue {
            key: keyspace.key(&name, 1_000 - created),
            create_revision: created,
            ..KeyValue::default()
        };
        let kvs: Vec<_> = created.into_iter().map(kv).collect();
        Queue::new(&keyspace, &name, &kvs, revision)
    }

    #[test]
    fn a_claim_knows_the_nearest_before_it_and_the_first() {
        let ahead = queue(1..=30, 30).ahead_of(21);
        assert_eq!(
            ahead.known().map(|place| place.created).collect::<Vec<_>>(),
            [20, 19, 18, 17, 16, 15, 14, 13, 1]
        );
        assert_eq!(ahead.direct().map(|place| place.created), Some(20));
        assert!(!ahead.is_whole() && !ahead.is_nobody());
        // One that joined after the queue was read may have others right before it.
        assert_eq!(queue(1..=30, 30).ahead_of(35).direct(), None);
        assert!(queue(1..=30, 30).ahead_of(1).is_nobody());
        assert!(!queue([], 30).ahead_of(31).is_nobody(), "who came since is not known");
    }

    #[test]
    fn whatever_order_others_leave_in_nobody_is_first_who_is_not_and_everybody_comes_to_be() {
        let mut random = fastrand::Rng::with_seed(3);
        for round in 0..500 {
            let count = random.i64(1..40);
            let mut there: Vec<i64> = (1..=count).collect();
            // Each knows the queue as it was when somebody read it last.
            let mut read = |own: i64| {
                let revision = random.i64(1..=count);
                (own, queue(1..=revision, revision).ahead_of(own))
            };
            let mut waiting: HashMap<i64, Ahead> = there.iter().map(|own| read(*own)).collect();
            while !there.is_empty() {
                let is_in_order = random.bool();
                let left = there.remove(if is_in_order { 0 } else { random.usize(..there.len()) });
                waiting.remove(&left);
                for (own, ahead) in &mut waiting {
                    ahead.retain(|place| there.contains(&place.created));
                    let is_first = there[0] == *own;
                    assert!(is_first || !ahead.is_nobody(), "round {round}: {own} among {there:?}");
                    if ahead.next().is_none() && !ahead.is_nobody() {
                        *ahead = queue(there.iter().copied(), count).ahead_of(*own);
                    }
                    assert_eq!(ahead.is_nobody(), is_first, "round {round}: {own} among {there:?}");
                    assert!(ahead.next().is_none_or(|next| next.created < *own));
                }
            }
        }
    }

    #[test]
    fn a_queue_that_nobody_needs_is_forgotten() {
        let queues = Queues::default();
        let (a, b) = (Name::new("a").unwrap(), Name::new("b").unwrap());
        let (first, second) = (queues.of(&a), queues.of(&a));
        assert!(Arc::ptr_eq(&first, &second));
        let other = queues.of(&b);
        drop((first, other));
        assert_eq!(queues.count(), 1);
        drop(second);
        assert_eq!(queues.count(), 0);
    }
}
