//! Holds that a server has lost, or that an operator has broken.
//!
//! Such a hold lives on as a ghost until a later renewal is answered, or else until its lease would have ended.
//! Only a belief that rests on a ghost may overlap others.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use leasehold::FencingToken;
use leasehold::store::{ClaimId, Held, Name};

use super::claims::{Stem, claims_on, stem};
use super::{flushes, forgotten, handles, names, reclaims};
use crate::backend::{Hold, backends};
use crate::host::origin;
use crate::machine::{Machine, elapsed};
use crate::plan::{Setting, plan, setting_of};

#[derive(Clone, Copy, Default)]
struct Ghost {
    /// When a server last had the hold.
    since: Duration,
    /// When its lease would have ended.
    until: Duration,
}

#[derive(Default)]
struct State {
    /// By claim and node.
    ghosts: BTreeMap<(ClaimId, usize), Ghost>,
    breaking: Vec<(Name, ClaimId)>,
    broken: Vec<Stem>,
    ousted: Vec<ClaimId>,
    /// By lock and token: the claim that the operator saw with it.
    aims: BTreeMap<(Name, FencingToken), ClaimId>,
    /// For such a claim: the one that has taken its hold over and kept the token, as on etcd.
    heirs: BTreeMap<ClaimId, ClaimId>,
    /// Each claim that another has tried to replace, with that one.
    revokers: Vec<(Stem, ClaimId)>,
    /// With a grace: the claims that may reclaim a hold that had ended, or that only a replaced master gave them.
    /// Each has the time of the latest such event.
    usurpers: BTreeMap<Stem, Duration>,
    /// The claims whose holders have asked for a longer lease than the TTL.
    extensions: BTreeMap<ClaimId, Duration>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

pub(super) fn reset() {
    STATE.take();
}

fn remember(node: usize, id: ClaimId, until: Duration) {
    STATE.with_borrow_mut(|state| {
        let ghost = state.ghosts.entry((id, node)).or_default();
        *ghost = Ghost { since: elapsed(), until: until.max(ghost.until) };
    });
}

/// Every hold, with its node and lock.
pub(super) fn all_holds() -> Vec<(usize, Name, Hold)> {
    let mut all = Vec::new();
    for (node, backend) in backends().iter().enumerate() {
        for name in names() {
            all.extend(backend.holds(&name).into_iter().map(|hold| (node, name.clone(), hold)));
        }
    }
    all
}

/// Those of the holds that have vanished or become shorter.
fn lost_of(mut holds: Vec<(usize, Name, Hold)>) -> Vec<(usize, Name, Hold)> {
    holds.retain(|(node, name, hold)| {
        !backends()[*node].holds(name).iter().any(|it| it.id == hold.id && it.until >= hold.until)
    });
    holds
}

/// Runs `change`, in which one server replaces another. The holds that vanish or get shorter become ghosts, unless
/// a grace protects them.
pub fn losing_holds(change: impl FnOnce()) {
    crate::report::losing_data();
    super::may_start_grace();
    let (before, has_grace) = (all_holds(), plan().grace.is_some());
    change();
    for (node, name, hold) in lost_of(before) {
        handles::lost(node, hold.id);
        if has_grace && !hold.is_stale {
            forgotten::add(node, &hold);
        } else {
            remember(node, hold.id, hold.until);
            reclaims::lost(node, &name, &hold);
        }
    }
    if has_grace {
        STATE.with_borrow_mut(|state| {
            // A claim without a ghost has been renewed since the break, which therefore failed.
            let broken = state.ghosts.keys().map(|(id, _)| stem(*id)).filter(|it| state.broken.contains(it));
            state.usurpers.values_mut().for_each(|since| *since = elapsed());
            state.usurpers.extend(broken.map(|it| (it, elapsed())));
        });
    }
}

fn is_usurper(id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.usurpers.contains_key(&stem(id)))
}

fn add_usurper(node: usize, hold: &Hold) {
    STATE.with_borrow_mut(|state| state.usurpers.insert(stem(hold.id), elapsed()));
    remember(node, hold.id, hold.until);
}

/// Runs a request in which a process reclaims holds. If one had ended, the holds that it replaces become ghosts.
pub fn reclaiming<T>(process: Machine, request: impl FnOnce() -> T) -> T {
    let (before, output) = (all_holds(), request());
    let mut reclaimed = all_holds();
    reclaimed.retain(|it| origin(it.2.id) == process && !before.contains(it));
    for (node, name, hold) in reclaimed {
        let replaced = lost_of(before.clone()).into_iter().filter(|it| (it.0, &it.1) == (node, &name));
        let is_new = !before.iter().any(|it| (it.0, it.2.id) == (node, hold.id));
        flushes::check_return(hold.id);
        excuse_batch_mates(node, &name, hold.id);
        if plan().grace.is_none() {
            for (_, _, victim) in
                replaced.filter(|it| [hold.id, it.2.id].into_iter().any(reclaims::is_exposed))
            {
                remember(node, victim.id, victim.until);
                reclaims::expose(victim.id);
            }
            // With the option, a permit joins a group that others have filled meanwhile.
            if is_new && setting_of(origin(hold.id)) == Setting::Option {
                add_usurper(node, &hold);
            }
        } else if is_usurper(hold.id) {
            replaced.for_each(|(_, _, victim)| add_usurper(node, &victim));
        } else if is_new {
            forgotten::restored(node, hold.id);
        }
    }
    output
}

/// One request may restore a hold, and then replace it by another of the same process, which no look at the server shows.
fn excuse_batch_mates(node: usize, name: &Name, winner: ClaimId) {
    let is_doubtful = |id| if plan().grace.is_some() { is_usurper(id) } else { reclaims::is_exposed(id) };
    let holds = backends()[node].holds(name);
    for id in claims_on(name).into_iter().filter(|id| origin(*id) == origin(winner)) {
        let is_missing = (is_at(node, id) || forgotten::lasts(node, id, elapsed()))
            && !holds.iter().any(|hold| stem(hold.id) == stem(id));
        if is_missing && (is_doubtful(id) || is_doubtful(winner)) {
            let lease = STATE.with_borrow(|state| state.extensions.get(&id).copied()).unwrap_or(plan().ttl);
            remember(node, id, elapsed() + lease);
            reclaims::expose(id);
        }
    }
}

/// Gives a ghost to each hold that a replaced master has confirmed, or that may undo a break. That ends once no
/// other claim has had its lock for a grace, so that every rival's lease is over.
pub(super) fn expect_usurpers() {
    let Some(grace) = plan().longest_grace() else { return };
    let holds = all_holds();
    let counts = |hold: &Hold| hold.is_stale && plan().grace.is_some() || is_usurper(hold.id);
    for (node, name, hold) in holds.iter().filter(|(_, _, hold)| counts(hold)) {
        let own = stem(hold.id);
        if hold.is_stale || holds.iter().any(|other| other.1 == *name && stem(other.2.id) != own) {
            add_usurper(*node, hold);
        } else if STATE.with_borrow(|state| elapsed() <= state.usurpers[&own] + grace.mul_f64(1.02)) {
            remember(*node, hold.id, hold.until);
        } else {
            STATE.with_borrow_mut(|state| state.usurpers.remove(&own));
        }
    }
}

pub(super) fn breaking(name: &Name, id: ClaimId) {
    STATE.with_borrow_mut(|state| {
        state.breaking.push((name.clone(), id));
        state.broken.push(stem(id));
    });
}

/// Whether an operator has begun to break this claim's lock.
pub(crate) fn is_broken(id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.broken.contains(&stem(id)))
}

/// Records that another program has ended a hold, which still keeps our claims out and so gets no ghost.
pub(crate) fn ousting(id: ClaimId) {
    STATE.with_borrow_mut(|state| state.ousted.push(id));
}

pub(super) fn is_ousted(id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.ousted.contains(&id))
}

/// Records the token by which the operator names the claim that it breaks.
pub(crate) fn aiming_at(name: &Name, token: FencingToken, id: ClaimId) {
    STATE.with_borrow_mut(|state| state.aims.insert((name.clone(), token), id));
}

/// Records the hold that a break has found, if it has the token that the operator gave.
pub(super) fn break_found(held: &Held) {
    STATE.with_borrow_mut(|state| {
        if let Some(&seen) = held.token.and_then(|token| state.aims.get(&(held.name.clone(), token))) {
            state.heirs.insert(seen, held.id);
        }
    });
}

pub(super) fn revoking(victim: ClaimId, by: ClaimId) {
    STATE.with_borrow_mut(|state| state.revokers.push((stem(victim), by)));
}

pub(super) fn revokers_of(victim: ClaimId) -> Vec<ClaimId> {
    STATE
        .with_borrow(|state| state.revokers.iter().filter(|it| it.0 == stem(victim)).map(|it| it.1).collect())
}

/// Announces that the attempt to break a lock can no longer take effect.
pub fn done_breaking(id: ClaimId) {
    STATE.with_borrow_mut(|state| {
        // A second attempt on the same claim may have begun.
        if let Some(first) = state.breaking.iter().position(|(_, other)| *other == id) {
            state.breaking.remove(first);
        }
    });
}

pub(super) fn extending(id: ClaimId, lease: Duration) {
    STATE.with_borrow_mut(|state| {
        let longest = state.extensions.entry(id).or_default();
        *longest = lease.max(*longest);
    });
}

/// Gives a ghost to each hold that the next request may break.
pub(super) fn expect_breaks() {
    for (name, id) in STATE.with_borrow(|state| state.breaking.clone()) {
        let id = STATE.with_borrow(|state| state.heirs.get(&id).copied()).unwrap_or(id);
        let lease = STATE.with_borrow(|state| state.extensions.get(&id).copied()).unwrap_or(plan().ttl);
        for (node, backend) in backends().iter().enumerate() {
            for hold in backend.holds(&name).iter().filter(|hold| stem(hold.id) == stem(id)) {
                // A renewal of several requests may have begun by now, and its lease counts from then.
                remember(node, hold.id, hold.until.max(elapsed() + lease));
            }
        }
    }
}

/// Ends the ghosts of a claim that a renewal, sent at this time and confirmed since, would have noticed. If its
/// lease is shorter than the lost one, a caller may still rely on that.
pub(super) fn renewed(id: ClaimId, sent: Duration, lease: Duration) {
    STATE.with_borrow_mut(|state| {
        state.ghosts.retain(|(other, _), ghost| {
            stem(*other) != stem(id) || ghost.since >= sent || ghost.until > sent + lease.mul_f64(0.98)
        });
    });
    reclaims::renewed(id);
}

/// Extends the ghost of a holder that a restore has put back into the queue, where its key is still renewed.
pub(super) fn renewed_in_queue(held: &Held, lease: Duration) {
    for (node, backend) in backends().iter().enumerate() {
        if backend.renews_restored_waiters()
            && is_at(node, held.id)
            && backend.waiters(&held.name).contains(&held.id)
        {
            remember(node, held.id, elapsed() + lease);
        }
    }
}

/// Whether a node has a ghost of the claim that lasts until this time.
pub(super) fn lasts(node: usize, id: ClaimId, until: Duration) -> bool {
    STATE.with_borrow(|state| {
        let mut ghosts = state.ghosts.iter();
        ghosts.any(|((other, at), ghost)| (stem(*other), *at) == (stem(id), node) && ghost.until >= until)
    })
}

/// Whether the claim has had a ghost since its last confirmed renewal.
pub(super) fn explains_loss(id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.ghosts.keys().any(|(other, _)| stem(*other) == stem(id)))
}

/// The same for one node.
pub(super) fn is_at(node: usize, id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.ghosts.keys().any(|(other, at)| (stem(*other), *at) == (stem(id), node)))
}
