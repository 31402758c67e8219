//! The lock as pure functions: the state of one lock and a request yield a reply and a list of changes.
//!
//! The memory and SQLite stores load a [`State`], call one of its methods and apply the changes atomically.
//! The other stores implement the same rules on their servers, and seeded traces compare them with these.

use std::sync::Arc;
use std::time::Duration;

use crate::store::HAND_OFF_TTL;
use crate::types::{
    Acquired, Binding, Claim, ClaimId, Error, ErrorKind, FencingToken, Grant, Held, Holder, Record, Released,
    Renewal, Result, Revoked, Ticket, ballot_over,
};

/// How long a withdrawn claim is remembered, so that a request still in flight creates nothing.
pub(crate) const TOMBSTONE_TTL: Duration = Duration::from_secs(3600);

/// One lock at one moment.
pub(crate) struct State<Q> {
    /// The time since the Unix epoch.
    pub(crate) wall: Duration,
    /// Caps every grant and renewal.
    pub(crate) max_ttl: Duration,
    /// The largest token issued so far, or 0 if none is known.
    pub(crate) last_token: u64,
    /// `None` if the hold has expired or its process is dead.
    pub(crate) hold: Option<Hold>,
    pub(crate) queue: Q,
}

#[derive(Clone, Debug)]
pub(crate) struct Hold {
    pub(crate) claim: ClaimId,
    pub(crate) token: FencingToken,
    pub(crate) remaining: Duration,
    /// The time of the grant, since the Unix epoch.
    pub(crate) since: Duration,
    pub(crate) record: Arc<str>,
}

/// The waiting and withdrawn claims. They are read on demand, because there can be many.
pub(crate) trait Queue {
    /// The store's own data about a waiter, which it gets back in [`Change::HandOff`].
    type Entry;

    /// In order of arrival.
    fn waiters(&self) -> impl Iterator<Item = Result<Waiter<Self::Entry>>>;
    fn position(&self, claim: ClaimId) -> Result<Position>;
    fn has_tombstone(&self, claim: ClaimId) -> Result<bool>;
}

pub(crate) struct Waiter<E> {
    pub(crate) claim: ClaimId,
    pub(crate) ttl: Duration,
    pub(crate) tokens: u32,
    pub(crate) record: Arc<str>,
    pub(crate) is_alive: bool,
    pub(crate) entry: E,
}

pub(crate) struct Position {
    /// For a claim that is not queued, the length of the queue.
    pub(crate) ahead: usize,
    pub(crate) is_queued: bool,
}

pub(crate) enum Change<'a, E> {
    /// Replace the hold with the caller's.
    Grant {
        hold: Hold,
        last_token: u64,
        binding: Binding,
    },
    /// Replace the hold with a waiter's, and wake that waiter. Always follows its `Dequeue`.
    HandOff {
        hold: Hold,
        last_token: u64,
        entry: E,
    },
    RaiseToken {
        token: FencingToken,
        last_token: u64,
    },
    /// `extend_to` is longer than the remaining lease.
    Renew {
        extend_to: Option<Duration>,
        binding: Binding,
    },
    /// Remove the hold, if any. The queue is empty.
    Clear,
    /// Append the claim to the queue unless it is in it, and mark it as alive.
    Enqueue(&'a Claim),
    Dequeue(ClaimId),
    Tombstone(ClaimId),
}

/// The reply, and the changes to apply in order.
pub(crate) type Outcome<'a, T, E> = (T, Vec<Change<'a, E>>);

impl<Q: Queue> State<Q> {
    /// Grants the lock, queues the claim, or reports the holder. A free lock goes to its waiters first.
    pub(crate) fn acquire<'a>(&self, claim: &'a Claim) -> Result<Outcome<'a, Acquired, Q::Entry>> {
        self.reject_withdrawn(claim)?;
        let mut changes = Vec::new();
        let mut hold = match &self.hold {
            Some(hold) => hold.clone(),
            None => match self.next_or_clear(|it| it.is_alive || it.claim == claim.id, &mut changes)? {
                Some(waiter) if waiter.claim != claim.id => self.hand_off(waiter, &mut changes)?,
                _ => return Ok((self.grant(claim, &mut changes)?.granted(), changes)),
            },
        };
        let reply = if hold.claim == claim.id {
            if let Some(ballot) = ballot_over(claim, self.last_token, self.wall) {
                let (token, last_token) = self.tokens(Some(ballot), claim.tokens)?;
                changes.push(Change::RaiseToken { token, last_token });
                hold.token = token;
            }
            hold.granted()
        } else if claim.queue {
            let ahead = self.enqueue(claim, &mut changes)?;
            Acquired::Queued(Ticket::new(claim).with_ahead(ahead as u64).with_holder(Some(hold.view())))
        } else {
            Acquired::Busy(hold.view())
        };
        Ok((reply, changes))
    }

    /// Extends or confirms a hold. Never shortens or recreates it.
    pub(crate) fn renew(&self, held: &Held) -> Outcome<'static, Renewal, Q::Entry> {
        let Some(hold) = self.hold.as_ref().filter(|hold| hold.is(held)) else {
            return (Renewal::Lost, Vec::new());
        };
        let extend_to = held.extend.map(|ttl| ttl.min(self.max_ttl)).filter(|ttl| *ttl > hold.remaining);
        let change = Change::Renew { extend_to, binding: held.binding };
        (Renewal::Renewed(extend_to.unwrap_or(hold.remaining)), vec![change])
    }

    /// Transfers the lock from one particular grant to `by`.
    pub(crate) fn revoke(&self, held: &Held, by: &Claim) -> Result<Outcome<'static, Revoked, Q::Entry>> {
        self.reject_withdrawn(by)?;
        let mut changes = Vec::new();
        let reply = match &self.hold {
            None => Revoked::NotHeld,
            // A retry after a lost reply.
            Some(hold) if hold.claim == by.id => Revoked::Revoked(hold.remaining),
            Some(hold) if hold.is(held) => Revoked::Revoked(self.grant(by, &mut changes)?.remaining),
            Some(_) => Revoked::HeldByOther,
        };
        Ok((reply, changes))
    }

    /// Ends the claim's hold or wait. If the lock is then free, the next waiter gets it.
    pub(crate) fn release(&self, held: &Held) -> Result<Outcome<'static, Released, Q::Entry>> {
        let mut changes = Vec::new();
        if held.suspect {
            changes.push(Change::Tombstone(held.id));
        }
        if held.waiting {
            changes.push(Change::Dequeue(held.id));
        }
        let reply = match &self.hold {
            None => Released::NotHeld,
            Some(hold) if hold.claim == held.id => Released::Released,
            Some(_) => return Ok((Released::HeldByOther, changes)),
        };
        if let Some(waiter) =
            self.next_or_clear(|it| it.is_alive && !(held.waiting && it.claim == held.id), &mut changes)?
        {
            self.hand_off(waiter, &mut changes)?;
        }
        Ok((reply, changes))
    }

    /// Hands a free lock to the next waiter, for example after its holder expired.
    pub(crate) fn advance(&self) -> Result<Outcome<'static, (), Q::Entry>> {
        let mut changes = Vec::new();
        if self.hold.is_none()
            && let Some(waiter) = self.next_or_clear(|it| it.is_alive, &mut changes)?
        {
            self.hand_off(waiter, &mut changes)?;
        }
        Ok(((), changes))
    }

    fn reject_withdrawn(&self, claim: &Claim) -> Result<()> {
        if !self.queue.has_tombstone(claim.id)? {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Rejected, "this claim was withdrawn").advise("use a new claim"))
    }

    /// Dequeues waiters up to and including the first eligible one. Clears the lock if there is none.
    fn next_or_clear(
        &self,
        is_eligible: impl Fn(&Waiter<Q::Entry>) -> bool,
        changes: &mut Vec<Change<'_, Q::Entry>>,
    ) -> Result<Option<Waiter<Q::Entry>>> {
        for waiter in self.queue.waiters() {
            let waiter = waiter?;
            changes.push(Change::Dequeue(waiter.claim));
            if is_eligible(&waiter) {
                return Ok(Some(waiter));
            }
        }
        changes.push(Change::Clear);
        Ok(None)
    }

    /// Returns the number of waiters ahead. Dead waiters do not count towards the claim's limit.
    fn enqueue<'a>(&self, claim: &'a Claim, changes: &mut Vec<Change<'a, Q::Entry>>) -> Result<usize> {
        let popped = changes.iter().filter(|change| matches!(change, Change::Dequeue(_))).count();
        let position = self.queue.position(claim.id)?;
        let mut ahead = position.ahead - popped;
        let is_full = |ahead| claim.queue_limit.is_some_and(|limit| ahead >= limit as usize);
        if !position.is_queued && is_full(ahead) {
            for waiter in self.queue.waiters().skip(popped) {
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

    fn grant(&self, claim: &Claim, changes: &mut Vec<Change<'_, Q::Entry>>) -> Result<Hold> {
        let (token, last_token) =
            self.tokens(ballot_over(claim, self.last_token, self.wall), claim.tokens)?;
        let hold = self.new_hold(claim.id, token, claim.ttl, claim.record.clone());
        changes.push(Change::Grant { hold: hold.clone(), last_token, binding: claim.binding });
        Ok(hold)
    }

    /// The first lease is short, because the waiter may have just died.
    fn hand_off(&self, waiter: Waiter<Q::Entry>, changes: &mut Vec<Change<'_, Q::Entry>>) -> Result<Hold> {
        let (token, last_token) = self.tokens(None, waiter.tokens)?;
        let hold = self.new_hold(waiter.claim, token, waiter.ttl.min(HAND_OFF_TTL), waiter.record);
        changes.push(Change::HandOff { hold: hold.clone(), last_token, entry: waiter.entry });
        Ok(hold)
    }

    fn new_hold(&self, claim: ClaimId, token: FencingToken, ttl: Duration, record: Arc<str>) -> Hold {
        Hold { claim, token, remaining: ttl.min(self.max_ttl), since: self.wall, record }
    }

    /// The first and the last of `count` new tokens.
    ///
    /// Without a ballot they start no lower than the wall clock in microseconds, so they keep growing
    /// after the counter is lost or restored from a backup.
    fn tokens(&self, ballot: Option<FencingToken>, count: u32) -> Result<(FencingToken, u64)> {
        let wall = u64::try_from(self.wall.as_micros()).unwrap_or(u64::MAX);
        let first = ballot.map_or(self.last_token.saturating_add(1).max(wall), FencingToken::get);
        let last = first.saturating_add(count.saturating_sub(1).into());
        if last > FencingToken::MAX {
            return Err(Error::new(ErrorKind::Rejected, "the fencing tokens of this lock are used up")
                .advise("the system clock is centuries ahead: correct it, and use another name"));
        }
        Ok((FencingToken::new(first), last))
    }
}

impl Hold {
    /// Whether this is the grant that `held` refers to.
    fn is(&self, held: &Held) -> bool {
        self.claim == held.id && held.token.is_none_or(|token| token == self.token)
    }

    fn granted(&self) -> Acquired {
        Acquired::Granted(Grant { token: self.token, ttl: self.remaining, session: 0 })
    }

    pub(crate) fn view(&self) -> Holder {
        Holder {
            mode: crate::types::Mode::Exclusive,
            id: Some(self.claim),
            token: Some(self.token),
            remaining: Some(self.remaining),
            since_unix_micros: u64::try_from(self.since.as_micros()).ok(),
            record: Record::decode(self.record.as_bytes()),
            foreign: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Name;

    const HOUR: Duration = Duration::from_secs(3600);

    /// One letter per waiter; capitals are alive.
    impl Queue for &str {
        type Entry = ();

        fn waiters(&self) -> impl Iterator<Item = Result<Waiter<()>>> {
            self.bytes().map(|letter| {
                let Claim { id, ttl, tokens, record, .. } = claim(letter);
                Ok(Waiter {
                    claim: id,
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

    fn expired(queue: &str) -> State<&str> {
        State { wall: HOUR, max_ttl: Duration::MAX, last_token: 0, hold: None, queue }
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
            let state = State { last_token, wall: Duration::from_micros(wall), ..expired("") };
            assert_eq!(state.tokens(None, count).ok().map(|(first, last)| (first.get(), last)), expected);
        }
    }
}
