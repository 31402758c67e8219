//! Holds that a server has lost in a run with the option `grace`.
//!
//! The grace stands in for such a hold until its lease ends. Unlike a ghost, it excuses no overlap and no loss.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold::store::ClaimId;

use super::claims::{Stem, stem};
use crate::backend::{Hold, backends};
use crate::machine::elapsed;

#[derive(Default)]
struct State {
    /// By node and claim: when the lease would have ended.
    leases: BTreeMap<(usize, Stem), Duration>,
    /// The holds that were reclaimed after that. A rival may have had the node in between.
    lapsed: BTreeSet<(usize, ClaimId)>,
    /// By node and claim: when it last forgot a hold.
    times: BTreeMap<(usize, Stem), Duration>,
    without_reclaims: BTreeSet<Stem>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

pub(super) fn reset() {
    STATE.take();
}

pub(super) fn add(node: usize, hold: &Hold) {
    STATE.with_borrow_mut(|state| state.times.insert((node, stem(hold.id)), elapsed()));
    if !has_lapsed(node, hold.id) && !lasts(node, hold.id, hold.until) {
        STATE.with_borrow_mut(|state| state.leases.insert((node, stem(hold.id)), hold.until));
    }
}

/// Whether a node has forgotten a lease of the claim that lasts until this time.
pub(super) fn lasts(node: usize, id: ClaimId, until: Duration) -> bool {
    STATE.with_borrow(|state| state.leases.get(&(node, stem(id))) >= Some(&until))
}

pub(super) fn restored(node: usize, id: ClaimId) {
    if !lasts(node, id, elapsed()) {
        STATE.with_borrow_mut(|state| state.lapsed.insert((node, id)));
    }
}

pub(super) fn granted(node: usize, id: ClaimId) {
    STATE.with_borrow_mut(|state| state.lapsed.remove(&(node, id)));
}

/// Whether a hold was reclaimed too late for anybody to rely on it.
pub(super) fn has_lapsed(node: usize, id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.lapsed.contains(&(node, id)))
}

/// Admits that this guard loses its lock if servers forget it.
pub(crate) fn cannot_reclaim(id: ClaimId) {
    super::expose(id);
    STATE.with_borrow_mut(|state| state.without_reclaims.insert(stem(id)));
}

/// Whether a node has forgotten a hold of the claim since this time.
pub(super) fn at_node_since(node: usize, id: ClaimId, time: Duration) -> bool {
    STATE.with_borrow(|state| state.times.get(&(node, stem(id))) >= Some(&time))
}

/// Whether any has.
pub(super) fn since(id: ClaimId, time: Duration) -> bool {
    (0..backends().len()).any(|node| at_node_since(node, id, time))
}

pub(super) fn explains_loss(id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.without_reclaims.contains(&stem(id))) && since(id, Duration::ZERO)
}
