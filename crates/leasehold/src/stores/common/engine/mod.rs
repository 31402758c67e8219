//! The lock as pure functions: the state of one lock and a request yield a reply and a list of changes.
//!
//! A claim is granted if it is compatible with all holders and no earlier claim waits.
//!
//! The memory, SQLite and Kubernetes stores load a [`LockSnapshot`], call one of its methods and apply the
//! changes atomically. The other stores implement the same rules on their servers, and seeded traces compare
//! those stores with this engine.

pub mod grace;

use std::sync::Arc;
use std::time::Duration;

use crate::store::HAND_OFF_TTL;
use crate::types::{
    Acquired, Binding, Claim, ClaimId, Error, FencingToken, Grant, Held, Holder, Mode, Record, Released,
    Renewal, Result, Revoked, Ticket, Withdrawal, ballot_over,
};

/// How long a withdrawn claim is remembered, so that a request still in flight creates nothing.
pub(crate) const TOMBSTONE_TTL: Duration = Duration::from_secs(3600);

/// One lock at one moment.
pub(crate) struct LockSnapshot<H, Q> {
    /// The time since the Unix epoch.
    pub(crate) wall: Duration,
    /// The longest TTL that a grant or renewal can get.
    pub(crate) max_ttl: Duration,
    /// The largest token issued so far, or 0 if none is known.
    pub(crate) last_token: u64,
    pub(crate) holders: H,
    pub(crate) queue: Q,
}

#[derive(Clone, Debug)]
pub(crate) struct Hold {
    pub(crate) claim: ClaimId,
    pub(crate) mode: Mode,
    pub(crate) token: FencingToken,
    pub(crate) remaining: Duration,
    /// The time of the grant, since the Unix epoch.
    pub(crate) since: Duration,
    pub(crate) record: Arc<str>,
}

/// The holds that have not expired and whose process is not dead. They are read on demand, because there can
/// be many, and must not change during a request.
pub(crate) trait Holders {
    fn find(&self, claim: ClaimId) -> Result<Option<Hold>>;
    fn any_except(&self, claim: Option<ClaimId>) -> Result<Option<Hold>>;
    /// Whether the holders have at most `limit` permits in total.
    fn permits_are_within(&self, limit: u32) -> Result<bool>;
}

/// The waiting and withdrawn claims of a lock, which are read on demand.
pub(crate) trait Queue {
    /// The store's own data about a waiter, which it gets back in [`Change::HandOff`].
    type Entry;

    /// Returns the waiters in order of arrival.
    fn waiters(&self) -> impl Iterator<Item = Result<Waiter<Self::Entry>>>;
    fn position(&self, claim: ClaimId) -> Result<Position>;
    fn has_tombstone(&self, claim: ClaimId) -> Result<bool>;
}

pub(crate) struct Waiter<E> {
    pub(crate) claim: ClaimId,
    pub(crate) mode: Mode,
    pub(crate) ttl: Duration,
    pub(crate) tokens: u32,
    pub(crate) record: Arc<str>,
    pub(crate) is_alive: bool,
    pub(crate) entry: E,
}

pub(crate) struct Position {
    /// The number of waiters ahead of the claim, or the length of the queue if the claim is not queued.
    pub(crate) ahead: usize,
    pub(crate) is_queued: bool,
}

pub(crate) enum Change<'a, E> {
    /// Add the caller's hold.
    Grant {
        hold: Hold,
        last_token: u64,
        binding: Binding,
    },
    /// Add a waiter's hold, and wake that waiter. This change always follows the waiter's `Dequeue`.
    HandOff {
        hold: Hold,
        last_token: u64,
        entry: E,
    },
    RaiseToken {
        claim: ClaimId,
        token: FencingToken,
        last_token: u64,
    },
    /// Renew a hold. If `extend_to` is set, it is longer than the remaining lease.
    Renew {
        claim: ClaimId,
        extend_to: Option<Duration>,
        binding: Binding,
    },
    /// Remove a hold. If it was the last one, a `Grant`, `HandOff` or `Clear` follows.
    Remove(ClaimId),
    /// The lock has no holder, and the queue is empty.
    Clear,
    /// Append the claim to the queue unless it is in it, and mark it as alive.
    Enqueue(&'a Claim),
    Dequeue(ClaimId),
    Tombstone(ClaimId),
}

/// The reply, and the changes to apply in order.
pub(crate) type Decision<'a, T, E> = (T, Vec<Change<'a, E>>);

impl<H: Holders, Q: Queue> LockSnapshot<H, Q> {
    /// Grants the lock, queues the claim, or reports a holder. Earlier waiters are admitted first.
    pub(crate) fn acquire<'a>(&self, claim: &'a Claim) -> Result<Decision<'a, Acquired, Q::Entry>> {
        self.reject_withdrawn(claim)?;
        let mut draft = Draft::new(self, None)?;
        let hold = match self.holders.find(claim.id)? {
            Some(hold) => Some(draft.raise_token(hold, claim)?),
            None => draft.admit(Some(claim))?,
        };
        let reply = match hold {
            Some(hold) => Acquired::Granted(Grant { token: hold.token, ttl: hold.remaining, session: 0 }),
            None if claim.queue => {
                let ticket = Ticket::new(claim).with_ahead(draft.enqueue(claim)? as u64);
                Acquired::Queued(ticket.with_holder(draft.holder.as_ref().map(Hold::view)))
            }
            None => Acquired::Busy(draft.holder.as_ref().map_or_default(Hold::view)),
        };
        Ok((reply, draft.changes))
    }

    /// Extends or confirms a hold. Never shortens or recreates it.
    pub(crate) fn renew(&self, held: &Held) -> Result<Decision<'static, Renewal, Q::Entry>> {
        let Some(hold) = self.find_grant(held)? else { return Ok((Renewal::Lost, Vec::new())) };
        let extend_to = held.extend.map(|ttl| ttl.min(self.max_ttl)).filter(|ttl| *ttl > hold.remaining);
        let change = Change::Renew { claim: hold.claim, extend_to, binding: held.binding };
        Ok((Renewal::Renewed(extend_to.unwrap_or(hold.remaining)), vec![change]))
    }

    /// Replaces one particular grant with a grant of the same mode to `by`.
    pub(crate) fn revoke(&self, held: &Held, by: &Claim) -> Result<Decision<'static, Revoked, Q::Entry>> {
        self.reject_withdrawn(by)?;
        // If `by` already holds the lock, this request is a retry after a lost reply.
        if let Some(hold) = self.holders.find(by.id)? {
            return Ok((Revoked::Revoked(hold.remaining), Vec::new()));
        }
        let hold = self.find_grant(held)?;
        let mut draft = Draft::new(self, hold.as_ref())?;
        let reply = match hold {
            Some(hold) => Revoked::Revoked(draft.grant(by, hold.mode)?.remaining),
            None if draft.holder.is_some() => Revoked::HeldByOther,
            None => Revoked::NotHeld,
        };
        Ok((reply, draft.changes))
    }

    /// Ends the claim's hold or wait, and admits the waiters that it blocked.
    pub(crate) fn release(&self, held: &Held) -> Result<Decision<'static, Released, Q::Entry>> {
        let hold = self.holders.find(held.id)?;
        let mut draft = Draft::new(self, hold.as_ref())?;
        let reply = match hold {
            Some(_) => Released::Released,
            None if draft.holder.is_some() => Released::HeldByOther,
            None => Released::NotHeld,
        };
        if held.suspect {
            draft.changes.push(Change::Tombstone(held.id));
        }
        if held.waiting {
            draft.changes.push(Change::Dequeue(held.id));
            draft.leaving = Some(held.id);
        }
        draft.admit(None)?;
        Ok((reply, draft.changes))
    }

    /// Ends the claim's wait, but never its hold.
    pub(crate) fn withdraw(&self, held: &Held) -> Result<Decision<'static, Withdrawal, Q::Entry>> {
        if let Some(hold) = self.holders.find(held.id)? {
            let grant = Grant { token: hold.token, ttl: hold.remaining, session: 0 };
            return Ok((Withdrawal::Granted(grant), Vec::new()));
        }
        let (_, changes) = self.release(&Held { waiting: true, ..held.clone() })?;
        Ok((Withdrawal::Left, changes))
    }

    /// Admits the waiters that are no longer blocked, for example because a holder expired or a waiter died.
    pub(crate) fn advance(&self) -> Result<Decision<'static, (), Q::Entry>> {
        let mut draft = Draft::new(self, None)?;
        draft.admit(None)?;
        Ok(((), draft.changes))
    }

    /// The hold that `held` refers to, and not a later grant to the same claim.
    fn find_grant(&self, held: &Held) -> Result<Option<Hold>> {
        Ok(self.holders.find(held.id)?.filter(|hold| held.token.is_none_or(|token| token == hold.token)))
    }

    fn reject_withdrawn(&self, claim: &Claim) -> Result<()> {
        if !self.queue.has_tombstone(claim.id)? {
            return Ok(());
        }
        Err(Error::withdrawn_claim())
    }
}

/// The changes of one request so far, and the lock as it will be after them.
struct Draft<'s, 'a, H, Q: Queue> {
    state: &'s LockSnapshot<H, Q>,
    changes: Vec<Change<'a, Q::Entry>>,
    last_token: u64,
    /// Any one holder. The others have the same kind of mode.
    holder: Option<Hold>,
    permits_freed: u32,
    permits_granted: u32,
    /// A waiter that is leaving the queue.
    leaving: Option<ClaimId>,
}

impl<'s, 'a, H: Holders, Q: Queue> Draft<'s, 'a, H, Q> {
    /// Starts with the removal of one hold, or with no change.
    fn new(state: &'s LockSnapshot<H, Q>, removed: Option<&Hold>) -> Result<Self> {
        let claim = removed.map(|hold| hold.claim);
        Ok(Self {
            state,
            changes: claim.into_iter().map(Change::Remove).collect(),
            last_token: state.last_token,
            holder: state.holders.any_except(claim)?,
            permits_freed: removed.map_or(0, |hold| hold.mode.permits()),
            permits_granted: 0,
            leaving: None,
        })
    }

    /// Admits waiters in order, up to the first live one that is incompatible with the holders.
    ///
    /// A caller that is not queued comes after all of them. Returns its hold if it was admitted.
    fn admit(&mut self, mut caller: Option<&Claim>) -> Result<Option<Hold>> {
        let (mut waiters, mut granted) = (self.state.queue.waiters(), None);
        loop {
            // No claim can join an exclusive holder, so the queue need not be read.
            if self.holder.as_ref().is_some_and(|holder| holder.mode.is_exclusive()) {
                return Ok(granted);
            }
            let Some(waiter) = waiters.next().transpose()? else { break };
            let resent = caller.take_if(|claim| claim.id == waiter.claim);
            let is_waiting = resent.is_some() || (waiter.is_alive && self.leaving != Some(waiter.claim));
            if is_waiting && !self.is_compatible(waiter.mode)? {
                return Ok(granted);
            }
            self.changes.push(Change::Dequeue(waiter.claim));
            match resent {
                Some(claim) => granted = Some(self.grant(claim, waiter.mode)?),
                None if is_waiting => self.hand_off(waiter)?,
                None => {}
            }
        }
        if self.holder.is_none() {
            self.changes.push(Change::Clear);
        }
        match caller {
            Some(claim) if self.is_compatible(claim.mode)? => self.grant(claim, claim.mode).map(Some),
            _ => Ok(granted),
        }
    }

    /// Evaluates [`Mode::can_join`] without reading every holder.
    fn is_compatible(&self, mode: Mode) -> Result<bool> {
        match (mode, self.holder.as_ref().map(|holder| holder.mode)) {
            (Mode::Permit { count, of }, Some(Mode::Permit { .. })) => {
                let room = (of + self.permits_freed).checked_sub(count + self.permits_granted);
                room.map_or(Ok(false), |room| self.state.holders.permits_are_within(room))
            }
            (_, holder) => Ok(mode.can_join(holder)),
        }
    }

    /// Returns the number of waiters ahead. Dead waiters do not count towards the claim's limit.
    fn enqueue(&mut self, claim: &'a Claim) -> Result<usize> {
        let (queue, changes) = (&self.state.queue, &mut self.changes);
        let popped = changes.iter().filter(|change| matches!(change, Change::Dequeue(_))).count();
        let position = queue.position(claim.id)?;
        let mut ahead = position.ahead - popped;
        let is_full = |ahead| claim.queue_limit.is_some_and(|limit| ahead >= limit as usize);
        if !position.is_queued && is_full(ahead) {
            for waiter in queue.waiters().skip(popped) {
                let waiter = waiter?;
                if !waiter.is_alive {
                    changes.push(Change::Dequeue(waiter.claim));
                    ahead -= 1;
                }
            }
            if is_full(ahead) {
                return Err(Error::queue_full(ahead));
            }
        }
        changes.push(Change::Enqueue(claim));
        Ok(ahead)
    }

    fn grant(&mut self, claim: &Claim, mode: Mode) -> Result<Hold> {
        let token = self.issue_tokens(self.ballot(claim), claim.tokens)?;
        let hold = self.add_hold(claim.id, mode, token, claim.ttl, claim.record.clone());
        let last_token = self.last_token;
        self.changes.push(Change::Grant { hold: hold.clone(), last_token, binding: claim.binding });
        Ok(hold)
    }

    /// Grants the lock to a waiter. The first lease is short, because the waiter may have just died.
    fn hand_off(&mut self, waiter: Waiter<Q::Entry>) -> Result<()> {
        let Waiter { claim, mode, ttl, tokens, record, entry, .. } = waiter;
        let token = self.issue_tokens(None, tokens)?;
        let hold = self.add_hold(claim, mode, token, ttl.min(HAND_OFF_TTL), record);
        self.changes.push(Change::HandOff { hold, last_token: self.last_token, entry });
        Ok(())
    }

    fn add_hold(
        &mut self,
        claim: ClaimId,
        mode: Mode,
        token: FencingToken,
        ttl: Duration,
        record: Arc<str>,
    ) -> Hold {
        let LockSnapshot { wall, max_ttl, .. } = *self.state;
        let hold = Hold { claim, mode, token, remaining: ttl.min(max_ttl), since: wall, record };
        self.permits_granted += mode.permits();
        self.holder.get_or_insert_with(|| hold.clone());
        hold
    }

    /// Gives a resent claim the token that it proposes, if that is acceptable.
    fn raise_token(&mut self, hold: Hold, claim: &Claim) -> Result<Hold> {
        let Some(ballot) = self.ballot(claim) else { return Ok(hold) };
        let token = self.issue_tokens(Some(ballot), claim.tokens)?;
        self.changes.push(Change::RaiseToken { claim: claim.id, token, last_token: self.last_token });
        Ok(Hold { token, ..hold })
    }

    fn ballot(&self, claim: &Claim) -> Option<FencingToken> {
        ballot_over(claim, self.last_token, self.state.wall)
    }

    /// Reserves `count` new tokens, and returns the first.
    ///
    /// Without a ballot they start no lower than the wall clock in microseconds, so they keep growing
    /// after the counter is lost or restored from a backup.
    fn issue_tokens(&mut self, ballot: Option<FencingToken>, count: u32) -> Result<FencingToken> {
        let wall = u64::try_from(self.state.wall.as_micros()).unwrap_or(u64::MAX);
        let first = ballot.map_or(self.last_token.saturating_add(1).max(wall), FencingToken::get);
        let last = first.saturating_add(count.saturating_sub(1).into());
        if last > FencingToken::MAX {
            return Err(Error::rejected("the fencing tokens of this lock are used up")
                .advise("the system clock is centuries ahead: correct it, and use another name"));
        }
        self.last_token = last;
        Ok(FencingToken::new(first))
    }
}

impl Hold {
    pub(crate) fn view(&self) -> Holder {
        Holder {
            id: Some(self.claim),
            mode: self.mode,
            token: Some(self.token),
            remaining: Some(self.remaining),
            since_unix_micros: u64::try_from(self.since.as_micros()).ok(),
            record: Record::decode(self.record.as_bytes()),
            ..Holder::default()
        }
    }
}

#[cfg(test)]
mod property_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ErrorKind;
    use crate::types::Name;

    const HOUR: Duration = Duration::from_secs(3600);

    impl Holders for Vec<Hold> {
        fn find(&self, claim: ClaimId) -> Result<Option<Hold>> {
            Ok(self.iter().find(|hold| hold.claim == claim).cloned())
        }

        fn any_except(&self, claim: Option<ClaimId>) -> Result<Option<Hold>> {
            Ok(self.iter().find(|hold| Some(hold.claim) != claim).cloned())
        }

        fn permits_are_within(&self, limit: u32) -> Result<bool> {
            Ok(self.iter().map(|hold| hold.mode.permits()).sum::<u32>() <= limit)
        }
    }

    /// In this test queue, each letter is a waiter, and capital letters are the live waiters.
    impl Queue for &str {
        type Entry = ();

        fn waiters(&self) -> impl Iterator<Item = Result<Waiter<()>>> {
            self.bytes().map(|letter| {
                let Claim { id, mode, ttl, tokens, record, .. } = claim(letter);
                Ok(Waiter {
                    claim: id,
                    mode,
                    ttl,
                    tokens,
                    record,
                    is_alive: letter.is_ascii_uppercase(),
                    entry: (),
                })
            })
        }

        fn position(&self, claim: ClaimId) -> Result<Position> {
            let found = self.find(letter(claim));
            Ok(Position { ahead: found.unwrap_or(self.len()), is_queued: found.is_some() })
        }

        fn has_tombstone(&self, _: ClaimId) -> Result<bool> {
            Ok(false)
        }
    }

    fn claim(letter: u8) -> Claim {
        Claim::new(Name::new("lock").unwrap(), ClaimId::from_bytes([letter; 16]), HOUR).with_queue(true)
    }

    fn letter(claim: ClaimId) -> char {
        claim.as_bytes()[0].into()
    }

    fn expired(queue: &str) -> LockSnapshot<Vec<Hold>, &str> {
        LockSnapshot { wall: HOUR, max_ttl: Duration::MAX, last_token: 0, holders: Vec::new(), queue }
    }

    fn summary(changes: &[Change<'_, ()>]) -> String {
        let words = changes.iter().map(|change| match change {
            Change::Grant { hold, .. } => format!("grant {} {:?}", letter(hold.claim), hold.remaining),
            Change::HandOff { hold, .. } => format!("wake {} {:?}", letter(hold.claim), hold.remaining),
            Change::Enqueue(claim) => format!("+{}", letter(claim.id)),
            Change::Dequeue(claim) => format!("-{}", letter(*claim)),
            Change::Clear => "clear".to_owned(),
            _ => panic!("unexpected change"),
        });
        words.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn expired_lock_goes_to_the_first_live_waiter() {
        for (queue, expected, ahead) in [
            ("ab", "-a, -b, clear, grant x 3600s", None),
            ("axB", "-a, -x, grant x 3600s", None),
            ("aBC", "-a, -B, wake B 30s, +x", Some(1)),
            ("ABCxD", "-A, wake A 30s, +x", Some(2)),
            ("aBcD", "-a, -B, wake B 30s, -c, +x", Some(1)),
        ] {
            let claim = claim(b'x').with_queue_limit(2);
            let (reply, changes) = expired(queue).acquire(&claim).unwrap();
            assert_eq!(summary(&changes), expected);
            assert_eq!(
                if let Acquired::Queued(ticket) = reply { ticket.ahead() } else { None },
                ahead,
                "{queue}"
            );
        }
        let full = expired("ABcD").acquire(&claim(b'x').with_queue_limit(2)).err().unwrap();
        assert_eq!(full.kind(), ErrorKind::QueueFull);
    }

    #[test]
    fn leaving_waiter_is_not_handed_the_lock() {
        let (reply, changes) = expired("AB").release(&Held::queued(&claim(b'A'), 0)).unwrap();
        assert_eq!(reply, Released::NotHeld);
        assert!(summary(&changes).ends_with("-A, -B, wake B 30s"));
    }

    #[test]
    fn tokens_exceed_the_last_one_and_follow_the_clock() {
        const MAX: u64 = FencingToken::MAX;
        for (last_token, wall, count, expected) in [
            (0, 0, 1, Some((1, 1))),
            (5, 1_000, 1, Some((1_000, 1_000))),
            (1_000, 1_000, 0, Some((1_001, 1_001))),
            (9_000, 1_000, 2, Some((9_001, 9_002))),
            (MAX - 3, 0, 3, Some((MAX - 2, MAX))),
            (MAX - 3, 0, 4, None),
            (MAX, 0, 1, None),
            (0, u64::MAX, 1, None),
        ] {
            let state = LockSnapshot { last_token, wall: Duration::from_micros(wall), ..expired("") };
            let mut draft = Draft::new(&state, None).unwrap();
            let first = draft.issue_tokens(None, count).ok();
            assert_eq!(first.map(|first| (first.get(), draft.last_token)), expected);
        }
    }
}
