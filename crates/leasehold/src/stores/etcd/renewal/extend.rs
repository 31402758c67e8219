//! One attempt to extend keys: keep their leases alive, read the keys, and move those that need another lease.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::keep_alive::Round;
use super::moves::{Destination, Move, Outcome};
use crate::clock::Instant;
use crate::stores::common::shared_lease::Term;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::connection::MAX_BATCH;
use crate::stores::etcd::format::keys::claim_in;
use crate::stores::etcd::format::messages::{KeyValue, RangeRequest};
use crate::stores::etcd::state::claims::Entry;
use crate::stores::etcd::state::leases::{Lease, whole_seconds};
use crate::types::{Binding, Error, Result};

/// What a key needs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need {
    /// The key needs no more time, only a confirmation that it exists.
    Confirmation,
    Time(Duration, Binding),
    /// The key of a handle needs more time. Other processes may be renewing the handle too, so its key always
    /// moves to a new lease. If the key stayed on its lease:
    /// 1. another process gets a lease, and its move is delayed;
    /// 2. this process keeps the present lease alive, and promises a whole TTL;
    /// 3. the move arrives, and the key expires with the older lease.
    Handle(Duration),
}

impl Need {
    fn ttl(self) -> Option<Duration> {
        match self {
            Self::Confirmation => None,
            Self::Time(ttl, _) | Self::Handle(ttl) => Some(ttl),
        }
    }
}

/// The key of a holder or waiter, as it was known before the attempt.
#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) entry: Arc<Entry>,
    need: Need,
    key: Vec<u8>,
    pub(crate) created: i64,
    /// The key's lease, and the targets of its unanswered moves.
    leases: Vec<Arc<Lease>>,
    term: Term,
}

enum Step<'a> {
    Done(Outcome),
    Move(Move<'a>),
}

impl EtcdStore {
    /// Returns `None` if the claim has no key.
    pub(crate) fn item(&self, entry: Arc<Entry>, need: Need) -> Option<Item> {
        let own = entry.progress().position()?;
        let (key, leases) = (self.keyspace.key_at(&entry.name, own), entry.leases());
        Some(Item { term: leases.first()?.term(), entry, need, key, created: own.created, leases })
    }

    pub(crate) fn renewal_deadline(&self, ttl: Option<Duration>) -> Instant {
        self.client.deadline(ttl.map(|ttl| ttl.max(self.guarantees.least_ttl)))
    }

    /// Makes one attempt to extend each key, and returns the outcomes in the order of `items`.
    pub(crate) async fn extend_keys(&self, items: &[&Item]) -> Vec<Result<Outcome>> {
        // Use the longest TTL: a lock near its maximum hold time must not shorten the others' deadline.
        let longest = items.iter().filter_map(|item| item.need.ttl()).max();
        let mut deadline = self.renewal_deadline(longest);
        let extended = items.iter().filter(|item| item.need.ttl().is_some());
        let leases = extended.flat_map(|item| item.leases.iter().cloned()).collect();
        let round = self.send_keep_alives(leases, deadline).await;
        if round.has_replies() {
            // Start a new deadline, because the keep-alives may have waited for an election.
            deadline = self.renewal_deadline(longest);
        }
        let found = match self.read_items(items, &round, deadline).await {
            Ok(found) => found,
            Err(error) => return vec![Err(error); items.len()],
        };
        let (mut outcomes, mut moves) = (Vec::new(), Vec::new());
        for (item, found) in items.iter().zip(found) {
            outcomes.push(match found.and_then(|found| self.next_step(item, found, &round)) {
                Ok(Step::Done(outcome)) => Some(Ok(outcome)),
                Ok(Step::Move(it)) => {
                    moves.push(it);
                    None
                }
                Err(error) => Some(Err(error)),
            });
        }
        let mut moved = self.move_keys(&moves).await.into_iter();
        outcomes.into_iter().map_while(|outcome| outcome.or_else(|| moved.next())).collect()
    }

    /// Reads the keys in batches. The first request also counts the keep-alives, so its failure fails all
    /// items.
    async fn read_items(
        &self,
        items: &[&Item],
        round: &Round,
        deadline: Instant,
    ) -> Result<Vec<Result<Option<KeyValue>>>> {
        let counts = round.has_replies() && items.iter().any(|item| matches!(item.need, Need::Time(..)));
        let mut requests = Vec::new();
        for (index, batch) in items.chunks(MAX_BATCH).enumerate() {
            let reads = batch.iter().map(|item| RangeRequest::one(&item.key).into()).collect();
            requests.push(async move {
                if counts && index == 0 {
                    return self.count_keep_alives(round, reads, deadline).await;
                }
                Ok(self.client.read_all(reads, deadline).await?)
            });
        }
        let mut found = Vec::new();
        for (batch, reply) in items.chunks(MAX_BATCH).zip(join_all(requests).await) {
            let end = found.len() + batch.len();
            match reply {
                Ok(reply) => found.extend(reply.into_reads().map(Ok)),
                Err(error) if found.is_empty() => return Err(error),
                Err(error) => found.resize(end, Err(error)),
            }
            found.resize_with(end, || Err(Error::unknown("etcd's reply is incomplete")));
        }
        Ok(found)
    }

    /// Decides about a key that was read after a round of keep-alives.
    fn next_step<'a>(&self, item: &'a Item, found: Option<KeyValue>, round: &Round) -> Result<Step<'a>> {
        let entry = &item.entry;
        let Some(seen) = found.filter(|kv| item.owns(kv)) else { return Ok(Step::Done(Outcome::Gone)) };
        // An unanswered move may have taken effect, or another process may have moved the key.
        drop(self.leases.revoke_left(entry.id, &entry.observe(&seen)));
        let Some(lease) = item.leases.iter().find(|lease| lease.id == seen.lease) else {
            return Ok(Step::Done(Outcome::Changed));
        };
        let Some(wanted) = item.need.ttl().map(whole_seconds) else {
            return Ok(Step::Done(Outcome::Lasts(item.term)));
        };
        let ttl = round.ttl_of(lease)?;
        if ttl.is_zero() {
            return Err(Error::unknown("the lock's lease has expired, and etcd is about to delete its key"));
        }
        for target in item.leases.iter().filter(|it| round.ttl_of(it).is_ok_and(|ttl| ttl.is_zero())) {
            entry.cancel_move(target);
        }
        let to = match item.need {
            Need::Time(_, binding) => {
                let must_move = self.leases.is_retired(lease) || lease.must_move(wanted, binding).is_some();
                if !must_move && !self.has_retired_lease(entry) {
                    return Ok(Step::Done(Outcome::Lasts(Term { sent: round.sent, ttl })));
                }
                let can_share = lease.is_shared && binding != Binding::Expiry;
                if can_share { Destination::Shared } else { Destination::Dedicated }
            }
            _ => Destination::New,
        };
        Ok(Step::Move(Move { entry, seen, from: lease.clone(), to, ttl: wanted.max(ttl) }))
    }

    /// Whether the key is on a retired lease, or a late move can still take it to one.
    pub(crate) fn has_retired_lease(&self, entry: &Entry) -> bool {
        entry.leases().iter().any(|lease| self.leases.is_retired(lease))
    }
}

impl Item {
    fn owns(&self, kv: &KeyValue) -> bool {
        // A revoker always attaches the key to a new lease.
        let is_revoked = self.leases.iter().all(|lease| lease.id != kv.lease)
            && claim_in(&kv.value) != Some(self.entry.id);
        // A key that was overwritten without a lease is no longer a lock.
        kv.create_revision == self.created && kv.lease != 0 && !is_revoked
    }
}
