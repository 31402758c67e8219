//! Sends seeded random requests to the engine, and checks its invariants after every change.

use std::collections::HashSet;
use std::time::Duration;

use fastrand::Rng;

use super::{Change, Decision, Hold, LockSnapshot, Position, Queue, Waiter};
use crate::types::{
    Acquired, Claim, ClaimId, ErrorKind, FencingToken, Held, Mode, Name, Released, Renewal, Result, Revoked,
};

const TTL: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Claims {
    waiting: Vec<Claim>,
    dead: HashSet<ClaimId>,
    withdrawn: HashSet<ClaimId>,
}

impl Queue for Claims {
    type Entry = ();

    fn waiters(&self) -> impl Iterator<Item = Result<Waiter<()>>> {
        self.waiting.iter().cloned().map(|Claim { id, mode, ttl, tokens, record, .. }| {
            Ok(Waiter { claim: id, mode, ttl, tokens, record, is_alive: !self.dead.contains(&id), entry: () })
        })
    }

    fn position(&self, claim: ClaimId) -> Result<Position> {
        let found = self.waiting.iter().position(|it| it.id == claim);
        Ok(Position { ahead: found.unwrap_or(self.waiting.len()), is_queued: found.is_some() })
    }

    fn has_tombstone(&self, claim: ClaimId) -> Result<bool> {
        Ok(self.withdrawn.contains(&claim))
    }
}

struct Model {
    state: LockSnapshot<Vec<Hold>, Claims>,
    outcomes: HashSet<&'static str>,
}

impl Model {
    fn hold(&self, claim: ClaimId) -> Option<Hold> {
        self.state.holders.iter().find(|hold| hold.claim == claim).cloned()
    }

    fn fits(&self, mode: Mode) -> bool {
        mode.can_join(self.state.holders.iter().map(|hold| hold.mode))
    }

    fn live_waiters(&self) -> Vec<Claim> {
        let Claims { waiting, dead, .. } = &self.state.queue;
        waiting.iter().filter(|it| !dead.contains(&it.id)).cloned().collect()
    }

    /// Applies a decision and checks the invariants. A revocation skips the checks of compatibility and
    /// order, because a revoker takes the place of a holder, whatever the queue and the limit.
    fn apply<T>(&mut self, (reply, changes): Decision<'_, T, ()>, is_revocation: bool) -> T {
        let mut due = self.live_waiters();
        if changes.iter().filter(|it| matches!(it, Change::HandOff { .. })).count() > 1 {
            self.outcomes.insert("several admitted");
        }
        for change in changes {
            match change {
                Change::Grant { hold, last_token, .. } | Change::HandOff { hold, last_token, .. } => {
                    if !is_revocation {
                        assert!(self.fits(hold.mode), "HoldersAreCompatible");
                        assert!(due.is_empty() || due.remove(0).id == hold.claim, "NoOvertaking");
                    }
                    assert!(self.hold(hold.claim).is_none(), "OneHoldPerClaim");
                    assert!(!self.state.queue.dead.contains(&hold.claim), "NoGrantToTheDead");
                    self.issue(hold.token, last_token);
                    self.state.holders.push(hold);
                }
                Change::RaiseToken { claim, token, last_token } => {
                    self.issue(token, last_token);
                    self.state.holders.iter_mut().find(|it| it.claim == claim).unwrap().token = token;
                    self.outcomes.insert("token raised");
                }
                Change::Renew { claim, .. } => assert!(self.hold(claim).is_some()),
                Change::Remove(claim) => self.state.holders.retain(|it| it.claim != claim),
                Change::Clear => {
                    assert!(self.state.holders.is_empty() && self.state.queue.waiting.is_empty());
                }
                Change::Enqueue(claim) if self.state.queue.position(claim.id).unwrap().is_queued => {}
                Change::Enqueue(claim) => self.state.queue.waiting.push(claim.clone()),
                Change::Dequeue(claim) => self.state.queue.waiting.retain(|it| it.id != claim),
                Change::Tombstone(claim) => drop(self.state.queue.withdrawn.insert(claim)),
            }
        }
        assert!(due.iter().all(|it| self.state.queue.position(it.id).unwrap().is_queued), "NoWaiterIsLost");
        reply
    }

    fn issue(&mut self, token: FencingToken, last_token: u64) {
        assert!(self.state.last_token < token.get() && token.get() <= last_token, "TokensGrow");
        self.state.last_token = last_token;
    }

    fn assert_head_is_blocked(&self) {
        assert!(self.live_waiters().first().is_none_or(|head| !self.fits(head.mode)), "NoNeedlessWait");
    }

    fn acquire(&mut self, claim: &Claim) -> &'static str {
        let (before, is_withdrawn) = (self.hold(claim.id), self.state.queue.withdrawn.contains(&claim.id));
        let outcome = match self.state.acquire(claim) {
            Err(error) if error.kind() == ErrorKind::QueueFull => return "queue full",
            Err(_) if is_withdrawn => return "rejected",
            outcome => outcome.unwrap(),
        };
        assert!(!is_withdrawn);
        self.state.queue.dead.remove(&claim.id);
        let reply = self.apply(outcome, false);
        if before.is_none() {
            self.assert_head_is_blocked();
        }
        match reply {
            Acquired::Granted(grant) => {
                let hold = self.hold(claim.id).unwrap();
                assert_eq!((hold.token, hold.mode), (grant.token, claim.mode));
                let expected = claim.ballot.or(before.map(|hold| hold.token));
                assert!(expected.is_none_or(|token| token == grant.token));
                "granted"
            }
            Acquired::Queued(ticket) => {
                assert_eq!(ticket.ahead(), Some(self.state.queue.position(claim.id).unwrap().ahead as u64));
                assert!(self.hold(ticket.holder().unwrap().id.unwrap()).is_some());
                "queued"
            }
            Acquired::Busy(holder) => {
                assert_eq!(self.hold(holder.id.unwrap()).unwrap().mode, holder.mode);
                assert!(!self.fits(claim.mode) || !self.live_waiters().is_empty(), "NoNeedlessWait");
                "busy"
            }
        }
    }

    fn release(&mut self, held: &Held) -> &'static str {
        let before = self.state.holders.clone();
        let expected = match self.hold(held.id) {
            Some(_) => Released::Released,
            None if before.is_empty() => Released::NotHeld,
            None => Released::HeldByOther,
        };
        let outcome = self.state.release(held).unwrap();
        self.state.queue.dead.insert(held.id);
        assert_eq!(self.apply(outcome, false), expected);
        assert!(before.iter().all(|it| self.hold(it.claim).is_some() == (it.claim != held.id)));
        assert!(!self.state.queue.position(held.id).unwrap().is_queued);
        self.assert_head_is_blocked();
        "released"
    }

    fn revoke(&mut self, held: &Held, by: &Claim) -> &'static str {
        let (before, count) = (self.hold(held.id), self.state.holders.len());
        let reply = self.apply(self.state.revoke(held, by).unwrap(), true);
        assert_eq!(matches!(reply, Revoked::Revoked(_)), before.is_some());
        assert_eq!(self.hold(by.id).map(|it| it.mode), before.map(|it| it.mode));
        assert!(self.hold(held.id).is_none() && self.state.holders.len() == count);
        "revoked"
    }

    fn step(&mut self, claims: &mut Vec<Claim>, usual: u8, random: &mut Rng) {
        let new = random_claim(usual, random);
        let mut old = random.choice(claims.iter().rev().take(8)).unwrap().clone();
        old.ballot = random.bool().then(|| FencingToken::new(self.state.last_token + 1000));
        let held = Held { suspect: random.bool(), ..Held::unanswered(&old) };
        let outcome = match random.u8(..14) {
            0..=3 => {
                claims.push(new.clone());
                self.acquire(&new)
            }
            4 | 5 => self.acquire(&old),
            6..=8 => self.release(&held),
            9 => self.revoke(&held, &new),
            10 => {
                let reply = self.apply(self.state.renew(&held).unwrap(), false);
                assert_eq!(reply == Renewal::Lost, self.hold(old.id).is_none());
                "renewed"
            }
            11 => {
                self.apply(self.state.advance().unwrap(), false);
                self.assert_head_is_blocked();
                "advanced"
            }
            _ => {
                self.state.holders.retain(|_| random.bool());
                self.state.queue.dead.insert(old.id);
                "expired and died"
            }
        };
        self.outcomes.insert(outcome);
    }
}

/// Most claims of a run have the `usual` kind of mode, so that groups form.
fn random_claim(usual: u8, random: &mut Rng) -> Claim {
    let id = ClaimId::from_bytes(random.u128(..).to_be_bytes());
    let mut claim = Claim::new(Name::new("lock").unwrap(), id, TTL).with_queue(random.u8(..4) > 0);
    claim.mode = match if random.bool() { usual } else { random.u8(..3) } {
        0 => Mode::Exclusive,
        1 => Mode::Shared,
        _ => Mode::Permit { count: random.u32(1..=3), of: random.u32(3..=6) },
    };
    claim.tokens = random.u32(1..=3);
    claim.queue_limit = random.bool().then(|| random.u32(1..5));
    claim
}

#[test]
fn invariants_hold_for_random_requests() {
    let mut outcomes = HashSet::new();
    for seed in 0..500 {
        println!("seed {seed}");
        let mut random = Rng::with_seed(seed);
        let state = LockSnapshot {
            wall: TTL,
            max_ttl: TTL,
            last_token: 0,
            holders: Vec::new(),
            queue: Claims::default(),
        };
        let (mut model, usual) = (Model { state, outcomes }, random.u8(..3));
        let mut claims = vec![random_claim(usual, &mut random)];
        for _ in 0..200 {
            model.step(&mut claims, usual, &mut random);
        }
        outcomes = model.outcomes;
    }
    for outcome in ["granted", "queued", "busy", "queue full", "rejected", "token raised", "several admitted"]
    {
        assert!(outcomes.contains(outcome), "no run reached {outcome}");
    }
}
