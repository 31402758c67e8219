//! Renewing held locks: finds their keys, extends those, and works out what each holder may rely on.

use std::time::Duration;

use futures_util::future::join_all;

use super::extend::{Item, Need};
use super::moves::Outcome;
use crate::clock::{self, Instant};
use crate::store::check_ttl;
use crate::stores::common::shared_lease::Term;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::format::keys::token;
use crate::types::{Error, Held, Renewal, Result};

/// A renewal whose key keeps changing makes this many attempts, and then more until it times out.
const MIN_ATTEMPTS: u32 = 3;

impl EtcdStore {
    pub(crate) async fn renew_all(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let deadline = self.renewal_deadline(held.iter().filter_map(|held| held.extend).max());
        let mut replies: Vec<Option<Result<Renewal>>> = held.iter().map(|_| None).collect();
        for attempt in 1.. {
            let started = clock::now();
            let (open, slots): (Vec<_>, Vec<_>) =
                held.iter().zip(&mut replies).filter(|(_, reply)| reply.is_none()).unzip();
            for (slot, reply) in slots.into_iter().zip(self.try_renew(&open, started).await) {
                *slot = reply.transpose();
            }
            if replies.iter().all(Option::is_some) || (attempt >= MIN_ATTEMPTS && clock::now() >= deadline) {
                break;
            }
            // Pause for a random time, so that processes that renew the same handle do not collide again.
            let longest_pause =
                (clock::now().since(started) * (attempt - 1)).min(deadline.since(clock::now()));
            clock::sleep(clock::jitter(longest_pause)).await;
        }
        let contended = || Err(Error::unknown("the lock was concurrently moved to another lease"));
        replies.into_iter().map(|reply| reply.unwrap_or_else(contended)).collect()
    }

    /// Returns `None` for each lock that needs another attempt.
    async fn try_renew(&self, held: &[&Held], started: Instant) -> Vec<Result<Option<Renewal>>> {
        let items = join_all(held.iter().map(|held| self.prepare_renewal(held))).await;
        let live: Vec<&Item> = items.iter().flatten().flatten().collect();
        let mut outcomes = self.extend_keys(&live).await.into_iter();
        let reply = |(item, held): (Result<Option<Item>>, &&Held)| {
            let Some(item) = item? else { return Ok(Some(Renewal::Lost)) };
            Ok(match outcomes.next().transpose()? {
                Some(Outcome::Lasts(term)) => Some(promise(&item, held.extend, term, started)),
                Some(Outcome::Gone) => {
                    self.forget_unless_doubtful(&item.entry);
                    Some(Renewal::Lost)
                }
                Some(Outcome::Changed) | None => None,
            })
        };
        items.into_iter().zip(held).map(reply).collect()
    }

    /// Returns `None` if the lock is known to be lost.
    async fn prepare_renewal(&self, held: &Held) -> Result<Option<Item>> {
        if let Some(ttl) = held.extend {
            // A TTL below the minimum is valid here: it is the remainder of the maximum hold time.
            check_ttl(&self.guarantees, ttl.max(self.guarantees.least_ttl))?;
        }
        let need = match held.extend {
            None => Need::Confirmation,
            Some(ttl) if held.is_handle => Need::Handle(ttl),
            Some(ttl) => Need::Time(ttl, held.binding),
        };
        let entry = self.holder_of(held, self.renewal_deadline(held.extend)).await?;
        let item = entry.and_then(|entry| self.item(entry, need));
        Ok(item.filter(|item| held.token.is_none_or(|held| held == token(item.created))))
    }
}

/// The reply for a key that lasts for `term`, to a caller who counts from before `started`. Locks with the same TTL
/// get the same value, which keeps them in one renewal batch.
fn promise(item: &Item, extension: Option<Duration>, term: Term, started: Instant) -> Renewal {
    let now = clock::now();
    let mut progress = item.entry.progress();
    let promised = progress.limit(term.rest(started), started);
    let is_shared = progress.lease().is_some_and(|lease| lease.is_shared);
    let life = match extension {
        Some(wanted) => {
            let end = progress.life.extend(if is_shared { now.plus(wanted) } else { Instant::FAR });
            end.map(|end| end.since(now))
        }
        None if is_shared => Some(progress.life.remaining(now)),
        None => Some(Duration::MAX),
    };
    life.map_or(Renewal::Lost, |life| Renewal::Renewed(promised.min(life)))
}
