//! What the servers keep of claims that have ended.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold::store::{ClaimId, Held, Name};

use super::causes::calm_since;
use super::claims::{Stem, stem, submission};
use super::names;
use super::tokens::has_lost_data_since;
use crate::backend::{Layout, backends};
use crate::machine::{Machine, elapsed};
use crate::random::secs;
use crate::report::{Violation, fail, short};
use crate::trace;

/// How long a process that nothing disturbs may take to repeat a release.
const TIME_TO_REPEAT: Duration = secs(10);

/// A release that a node has confirmed.
struct Release {
    by: Machine,
    /// When the claim was first seen again, as a waiter and as a holder.
    undone_at: BTreeMap<&'static str, Duration>,
}

#[derive(Default)]
struct State {
    /// By node and id: how often it has been sent there.
    requests: BTreeMap<(usize, ClaimId), u32>,
    /// The ids whose release a node has confirmed, and that have not been sent there since.
    released: BTreeMap<(usize, ClaimId), Release>,
    /// The attempts behind each grant of a store of several nodes.
    winners: BTreeMap<Stem, Vec<ClaimId>>,
    /// The claims that may be left to expire.
    leftovers: BTreeSet<Stem>,
    /// Those that may be if their lock meets a failover.
    exposed: Vec<ClaimId>,
    /// Until when each lock's keys were on their way to another node.
    migrations: BTreeMap<Name, Duration>,
    /// The waiters that left meanwhile. They may stay in the queue, and must then pass the lock on.
    stale_waiters: BTreeSet<ClaimId>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

pub(super) fn reset() {
    STATE.take();
}

/// Admits that one claim may be left to expire.
pub fn excuse_leftover(id: ClaimId) {
    if STATE.with_borrow_mut(|state| state.leftovers.insert(stem(id))) {
        trace!("excuses {}", short(id));
    }
}

/// Admits the same, provided that the claim's lock meets a failover or another loss of data.
pub(crate) fn excuse_after_failover(id: ClaimId) {
    STATE.with_borrow_mut(|state| state.exposed.push(id));
}

/// Admits that a lock and its queue may be on different nodes until this true time.
pub(crate) fn migrating_until(name: Name, time: Duration) {
    STATE.with_borrow_mut(|state| state.migrations.insert(name, time));
}

fn is_stale_waiter(id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.stale_waiters.contains(&id))
}

fn has_met_a_loss(id: ClaimId) -> bool {
    submission(id).is_some_and(|it| has_lost_data_since(&it.name, it.time))
}

fn is_excused(id: ClaimId) -> bool {
    STATE.with_borrow(|state| {
        let is_exposed = state.exposed.iter().any(|other| stem(*other) == stem(id));
        state.leftovers.contains(&stem(id)) || is_exposed && has_met_a_loss(id)
    })
}

/// Whether any claim may be left to expire.
pub(crate) fn has_leftovers() -> bool {
    STATE.with_borrow(|state| {
        !state.leftovers.is_empty() || state.exposed.iter().any(|id| has_met_a_loss(*id))
    })
}

/// The holders and waiters of a lock on a node. What only a replaced master has does not count.
fn claims_at(node: usize, name: &Name) -> Vec<(&'static str, ClaimId)> {
    let backend = &backends()[node];
    let holds = backend.holds(name).into_iter().filter(|hold| !hold.is_stale).map(|hold| ("holds", hold.id));
    holds
        .chain(backend.waiters(name).into_iter().filter(|id| !is_stale_waiter(*id)).map(|id| ("queues", id)))
        .collect()
}

/// How often an id has been sent to a node.
pub(super) fn requests(node: usize, id: ClaimId) -> u32 {
    STATE.with_borrow(|state| state.requests.get(&(node, id)).copied().unwrap_or_default())
}

pub(super) fn sending(node: usize, id: ClaimId) {
    STATE.with_borrow_mut(|state| {
        *state.requests.entry((node, id)).or_default() += 1;
        state.released.remove(&(node, id));
    });
}

/// Checks a release that a node has confirmed. The claim must stay away from now on.
pub(super) fn node_confirmed(node: usize, held: &Held, sent: Duration) {
    // The stand-ins report losses only for the plan's names, which excludes notes.
    if !names().contains(&held.name) {
        return;
    }
    let release = Release { by: Machine::current(), undone_at: BTreeMap::new() };
    STATE.with_borrow_mut(|state| {
        state.released.insert((node, held.id), release);
        if held.waiting && state.migrations.get(&held.name) >= Some(&sent) {
            state.stale_waiters.insert(held.id);
        }
    });
    check_released(node, &held.name);
}

/// The attempts of a claim that keep all others from its lock.
fn blocking_attempts(layout: &Layout, name: &Name, id: ClaimId) -> Vec<ClaimId> {
    let holds: Vec<_> = backends().iter().map(|backend| backend.holds(name)).collect();
    let attempts = holds.iter().flatten().map(|hold| hold.id).filter(|other| stem(*other) == stem(id));
    attempts.filter(|id| layout.is_blocked(&|node| holds[node].iter().any(|hold| hold.id == *id))).collect()
}

/// Notes a grant of a store of several nodes.
pub(super) fn store_granted(layout: &Layout, name: &Name, id: ClaimId) {
    let attempts = blocking_attempts(layout, name, id);
    STATE.with_borrow_mut(|state| state.winners.insert(stem(id), attempts));
}

/// A claim that is submitted to a quorum again gives up its grant. Unless it gets another, its attempts have failed.
pub(super) fn store_asked(layout: &Layout, id: ClaimId) {
    if layout.has_quorum() {
        STATE.with_borrow_mut(|state| state.winners.remove(&stem(id)));
    }
}

/// Checks a release that a store of several nodes has confirmed. A minority may get it later, and a quorum releases
/// its failed attempts in the background.
pub(super) fn store_confirmed(layout: &Layout, name: &Name, id: ClaimId) {
    let Some(winners) = STATE.with_borrow_mut(|state| state.winners.remove(&stem(id))) else { return };
    if !is_excused(id) && blocking_attempts(layout, name, id).iter().any(|it| winners.contains(it)) {
        fail(Violation::Leak, format!("the release of {} was confirmed by too few nodes", short(id)));
    }
}

fn check_released(node: usize, name: &Name) {
    for (verb, id) in claims_at(node, name) {
        let undone = STATE.with_borrow_mut(|state| {
            let release = state.released.get_mut(&(node, id))?;
            Some((release.by, *release.undone_at.entry(verb).or_insert(elapsed())))
        });
        let Some((by, since)) = undone.filter(|_| !is_excused(id)) else { continue };
        // A failover or a migration can undo a release, which its process must then repeat.
        let had_time = || !by.is_dead() && elapsed().saturating_sub(since.max(calm_since())) > TIME_TO_REPEAT;
        if !(has_met_a_loss(id) || is_stale_waiter(id)) || had_time() {
            fail(
                Violation::Leak,
                format!("{} {verb} on node {node} after its release, lock {name}", short(id)),
            );
        }
    }
}

fn locks() -> impl Iterator<Item = (usize, Name)> {
    (0..backends().len()).flat_map(|node| names().into_iter().map(move |name| (node, name)))
}

/// Fails if a node has a claim again whose release it has confirmed.
pub(crate) fn nothing_released_is_back() {
    locks().for_each(|(node, name)| check_released(node, &name));
}

/// Fails if a server still has a hold or a waiter, unless it `may_remain` or is excused.
pub fn nothing_is_left(may_remain: impl Fn(ClaimId) -> bool) {
    for (node, name) in locks() {
        let mut left = claims_at(node, &name).into_iter();
        if let Some((verb, id)) = left.find(|(_, id)| !may_remain(*id) && !is_excused(*id)) {
            fail(Violation::Leak, format!("{} still {verb} on node {node}, lock {name}", short(id)));
        }
    }
}

/// Any claim that still holds a lock, excused or not.
pub(crate) fn remaining_hold() -> Option<ClaimId> {
    locks()
        .flat_map(|(node, name)| backends()[node].holds(&name))
        .find(|hold| hold.until > elapsed())
        .map(|hold| hold.id)
}
