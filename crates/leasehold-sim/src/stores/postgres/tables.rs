//! The schema's tables, as in `sql/tables.sql`, and their cleanup, as in `sql/cleanup.sql`.

use std::collections::BTreeMap;

use leasehold::stores::grace::Period;

use super::default_grace::Record;
use super::wire::Bytes;

pub(super) const SECOND: i64 = 1_000_000;

/// What a claim asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) id: Bytes,
    pub(super) mode: String,
    pub(super) ttl: i64,
    pub(super) tokens: i64,
    pub(super) record: Bytes,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Holder {
    pub(super) claim: Claim,
    pub(super) token: i64,
    pub(super) since: i64,
    pub(super) expires: i64,
}

/// What a waiter's latest request said.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Contact {
    pub(super) alive_until: i64,
    pub(super) channel: Bytes,
    pub(super) attempt: i64,
    /// The process id of its session, if that is direct.
    pub(super) session: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Waiter {
    pub(super) claim: Claim,
    pub(super) place: i64,
    pub(super) since: i64,
    pub(super) contact: Contact,
}

impl Waiter {
    pub(super) fn is_alive(&self, now: i64) -> bool {
        (now + 1..=now + 10 * SECOND).contains(&self.contact.alive_until)
    }

    /// The time of its latest request.
    pub(super) fn last_heard(&self) -> i64 {
        self.contact.alive_until - self.claim.ttl.clamp(9_000, 9 * SECOND) * 5 / 6
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lock {
    pub(super) last_token: Option<i64>,
    pub(super) holders: BTreeMap<Bytes, Holder>,
    pub(super) waiters: Vec<Waiter>,
}

impl Lock {
    pub(super) fn live_holders(&self, now: i64) -> impl Iterator<Item = &Holder> {
        self.holders.values().filter(move |holder| holder.expires > now)
    }

    pub(super) fn live_waiters(&self, now: i64) -> impl Iterator<Item = &Waiter> {
        self.waiters.iter().filter(move |waiter| waiter.is_alive(now))
    }

    pub(super) fn first_to_expire(&self) -> Option<&Holder> {
        self.holders.values().min_by_key(|holder| holder.expires)
    }

    pub(super) fn position(&self, id: &[u8]) -> Option<usize> {
        self.waiters.iter().position(|waiter| *waiter.claim.id == *id)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tables {
    pub(super) locks: BTreeMap<Bytes, Lock>,
    /// By name and claim: when it expires.
    pub(super) tombstones: BTreeMap<(Bytes, Bytes), i64>,
    pub(super) token_floor: i64,
    /// Its incarnation is the timeline and the server's start.
    pub(super) grace: Option<Period<(u32, i64)>>,
    pub(super) default_grace: Option<Record>,
}

impl Tables {
    pub(super) fn clean_up(&mut self, now: i64) {
        assert!(self.locks.len() < 128, "the stand-in cleans up in one step");
        let old_tokens = if self.token_floor > now { self.token_floor + SECOND } else { now - 10 * SECOND };
        self.locks.retain(|_, lock| {
            let last_token = lock.last_token.unwrap_or(0);
            let is_in_use = lock.live_holders(now).count() + lock.live_waiters(now).count() > 0;
            let stays = is_in_use || last_token >= old_tokens;
            if !stays {
                self.token_floor = self.token_floor.max(last_token);
            }
            stays
        });
        self.tombstones.retain(|_, expires| *expires > now);
    }
}
