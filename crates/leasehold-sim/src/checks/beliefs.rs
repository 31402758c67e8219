//! What the library has told its callers.
//!
//! A belief is such a promise: this lock is yours until then. The servers must back it at every moment, so a
//! fault is found long before a second holder appears.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use leasehold::clock::Instant;
use leasehold::store::{ClaimId, Name};
use leasehold::{FencingToken, Guard, Mode};

use super::claims::stem;
use super::{forgotten, ghosts, reclaims, tokens};
use crate::backend::{Hold, Layout, backends};
use crate::machine::{Machine, elapsed};
use crate::plan::plan;
use crate::report::{Violation, fail, short};
use crate::trace;

/// A grant as its caller sees it.
#[derive(Clone, Debug)]
pub struct Belief {
    /// The caller's configuration.
    pub layout: Layout,
    /// The lock.
    pub name: Name,
    /// The claim.
    pub id: ClaimId,
    /// Its mode.
    pub mode: Mode,
    /// Its token.
    pub token: FencingToken,
    /// The end of the lease, on the caller's clock.
    pub until: Instant,
}

#[derive(Clone)]
struct Reliance {
    belief: Belief,
    machine: Machine,
}

#[derive(Default)]
struct State {
    beliefs: BTreeMap<u64, Reliance>,
    last_key: u64,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

pub(super) fn reset() {
    STATE.take();
}

/// Checks all beliefs against the servers. A stand-in calls it after every request.
pub fn servers_changed() {
    ghosts::expect_breaks();
    ghosts::expect_usurpers();
    reclaims::look_for_rivals();
    live_beliefs().iter().for_each(Reliance::check_backing);
}

/// Ends the belief of a guard that shows a loss, although its task may not have looked yet.
pub(super) fn guard_is_lost(id: ClaimId) {
    STATE.with_borrow_mut(|state| state.beliefs.retain(|_, it| it.belief.id != id));
}

pub(super) fn has_guard(id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.beliefs.values().any(|it| stem(it.belief.id) == stem(id)))
}

fn live_beliefs() -> Vec<Reliance> {
    STATE.with_borrow(|state| state.beliefs.values().filter(|it| it.is_live()).cloned().collect())
}

impl Reliance {
    fn until(&self) -> Duration {
        self.machine.true_time(self.belief.until)
    }

    fn is_live(&self) -> bool {
        self.until() > elapsed() && !self.machine.is_dead()
    }

    fn has_hold(&self, node: usize, counts: impl Fn(&Hold) -> bool) -> bool {
        let holds = backends()[node].holds(&self.belief.name);
        let mut own = holds.iter().filter(|it| stem(it.id) == stem(self.belief.id));
        own.any(|it| it.until >= self.until() && counts(it) && !forgotten::has_lapsed(node, it.id))
    }

    fn is_forgotten(&self, node: usize) -> bool {
        forgotten::lasts(node, self.belief.id, self.until())
    }

    fn has_ghost(&self, node: usize) -> bool {
        ghosts::lasts(node, self.belief.id, self.until())
    }

    /// Whether it needs no excuse.
    fn is_sound(&self) -> bool {
        // The claim may have been granted again since the loss, with a token that its caller does not know.
        self.belief.layout.is_held(&|node| {
            (self.has_hold(node, |hold| !hold.is_stale) || self.is_forgotten(node)) && !self.has_ghost(node)
        })
    }

    /// Whether it is sound apart from losses against which the default grace period protects it.
    fn is_protected(&self) -> bool {
        let id = self.belief.id;
        !reclaims::is_exposed(id)
            && self.belief.layout.is_held(&|node| {
                if self.has_ghost(node) {
                    reclaims::is_protected(node, id)
                } else {
                    self.has_hold(node, |hold| !hold.is_stale)
                }
            })
    }

    fn check_backing(&self) {
        let Belief { layout, name, id, .. } = &self.belief;
        let backs = |node| self.has_hold(node, |_| true) || self.is_forgotten(node) || self.has_ghost(node);
        if !layout.is_held(&backs) {
            let (machine, left) = (self.machine, self.until().saturating_sub(elapsed()));
            let holds: Vec<_> = backends().iter().map(|backend| backend.holds(name)).collect();
            let detail =
                format!("{machine:?} relies on {} for {left:?}; the nodes have {holds:?}", short(*id));
            fail(Violation::Unbacked, detail);
        }
    }

    /// Fails if it `counts`, and does not fit beside the others that do.
    fn check_rivals(&self, counts: fn(&Self) -> bool) {
        let Belief { name, id, mode, .. } = &self.belief;
        if !counts(self) {
            return;
        }
        let others = live_beliefs().into_iter().filter(|other| other.belief.name == *name && counts(other));
        let others: Vec<Belief> = others.map(|other| other.belief).collect();
        if !mode.can_join(others.iter().map(|other| other.mode)) {
            fail(Violation::TwoHolders, format!("{} and {} hold {name}", short(*id), short(others[0].id)));
        }
    }
}

impl Belief {
    /// What a guard promises now.
    pub fn of(guard: &Guard, layout: &Layout) -> Self {
        let (name, id) = (guard.name().clone(), guard.claim_id());
        reclaims::guarding(id);
        let (mode, token) = (guard.mode(), guard.fencing_token());
        Self { layout: layout.clone(), name, id, mode, token, until: valid_until(guard) }
    }

    /// Checks a new grant against the other holders and the earlier tokens, and then [adopts](Self::adopt) it.
    pub fn grant(self) -> Believed {
        self.receive(None)
    }

    /// The same for a hold that was taken over, which may keep its `former` token.
    pub(crate) fn inherit(self, former: FencingToken) -> Believed {
        self.receive(Some(former))
    }

    fn receive(self, former: Option<FencingToken>) -> Believed {
        let machine = Machine::current();
        let left = self.until.since(machine.now().boot);
        trace!("HOLDS {} {} {:?} {} for {left:?}", self.name, short(self.id), self.mode, self.token);
        super::count_grant();
        let reliance = Reliance { belief: self, machine };
        let is_sound = reliance.is_live() && reliance.is_sound();
        if reliance.is_live() {
            reliance.check_rivals(Reliance::is_sound);
            reliance.check_rivals(Reliance::is_protected);
        }
        if former != Some(reliance.belief.token) {
            let is_known = !(0..backends().len()).any(|node| reliance.is_forgotten(node));
            tokens::check(&reliance.belief, is_sound && is_known);
        }
        reliance.belief.adopt()
    }

    /// Makes the current process rely on a lock, until the result is dropped.
    pub fn adopt(self) -> Believed {
        let (until, reliance) = (self.until, Reliance { belief: self, machine: Machine::current() });
        let believed = STATE.with_borrow_mut(|state| {
            state.last_key += 1;
            state.beliefs.insert(state.last_key, reliance);
            Believed(state.last_key)
        });
        believed.until(until);
        believed
    }
}

/// How long a guard says that it may be relied on.
pub fn valid_until(guard: &Guard) -> Instant {
    // In this order: a loss is final, so the time cannot be from a later lease.
    let (asked, status) = (leasehold::clock::now(), guard.status());
    let until = guard.valid_until();
    if status == leasehold::Status::Lost {
        return asked;
    }
    if until <= asked {
        fail(Violation::LateLoss, format!("{} is {status:?} after its lease", short(guard.claim_id())));
    }
    until
}

/// A belief that ends when this is dropped.
#[derive(Debug)]
pub struct Believed(u64);

impl Believed {
    /// Records a renewal or a loss.
    pub fn until(&self, until: Instant) {
        let Some(mut reliance) = STATE.with_borrow_mut(|state| state.beliefs.remove(&self.0)) else { return };
        reliance.belief.until = until;
        if reliance.is_live() {
            reliance.check_backing();
            // A server that backs this belief may have forgotten a rival.
            if plan().grace.is_some() {
                reliance.check_rivals(Reliance::is_sound);
            }
        }
        STATE.with_borrow_mut(|state| state.beliefs.insert(self.0, reliance));
    }
}

impl Drop for Believed {
    fn drop(&mut self) {
        STATE.with_borrow_mut(|state| state.beliefs.remove(&self.0));
    }
}
