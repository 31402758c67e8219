//! The order of tokens.
//!
//! A grant's token must exceed that of every earlier, incompatible grant, also if either comes from a replaced
//! master. The only exception is a token that the server cannot know, because it was lost or came from another
//! master. The new token must then still be as large as the time, so the exception ends once the clocks pass it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold::FencingToken;
use leasehold::store::{ClaimId, Name};

use super::beliefs::Belief;
use super::claims::submission;
use crate::backend::Layout;
use crate::machine::elapsed;
use crate::report::{Violation, fail, short};

struct Granted {
    id: ClaimId,
    token: FencingToken,
    is_exclusive: bool,
    submitted: Duration,
    received: Duration,
    /// Whether the servers still backed it when it was received.
    is_sound: bool,
    is_forgotten: bool,
}

#[derive(Default)]
struct Lock {
    grants: Vec<Granted>,
    /// When a server last lost data of it. While it has two masters, this is in the future.
    last_loss: Option<Duration>,
    /// The last token that each such loss has left on the server.
    kept: Vec<(Duration, u64)>,
}

#[derive(Default)]
struct State {
    locks: BTreeMap<Name, Lock>,
    resumable: BTreeSet<ClaimId>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

pub(super) fn reset() {
    STATE.take();
}

fn with_lock<T>(name: &Name, work: impl FnOnce(&mut Lock) -> T) -> T {
    STATE.with_borrow_mut(|state| work(state.locks.entry(name.clone()).or_default()))
}

/// Admits that a server has lost data of a lock, with its tokens above `kept`. This also ends a split.
pub fn losing_tokens(name: &Name, kept: u64) {
    with_lock(name, |lock| {
        lock.last_loss = Some(elapsed());
        lock.kept.push((elapsed(), kept));
        lock.grants.iter_mut().for_each(|grant| grant.is_forgotten |= grant.token.get() > kept);
    });
}

/// Admits that a lock has two masters from now on, which do not know each other's tokens.
pub fn splitting(name: &Name) {
    with_lock(name, |lock| lock.last_loss = Some(Duration::MAX));
}

/// Whether a lock has lost data, or had two masters, at this time or later.
pub(super) fn has_lost_data_since(name: &Name, time: Duration) -> bool {
    with_lock(name, |lock| lock.last_loss >= Some(time))
}

/// Whether another claim had been submitted by this time, and has got a larger token than the claim `id`.
pub(super) fn is_overtaken(name: &Name, id: ClaimId, by: Duration) -> bool {
    with_lock(name, |lock| {
        let own = lock.grants.iter().rfind(|it| it.id == id);
        // No caller has seen the token of a fellow member that was cancelled during its hand-off.
        let is_behind_the_server = |own: &Granted| {
            !own.is_exclusive && lock.kept.iter().any(|(at, kept)| *at == by && *kept > own.token.get())
        };
        let token = own.map(|it| it.token);
        own.is_some_and(is_behind_the_server)
            || lock.grants.iter().any(|it| it.id != id && it.submitted <= by && Some(it.token) > token)
    })
}

pub(super) fn may_resume(id: ClaimId) {
    STATE.with_borrow_mut(|state| state.resumable.insert(id));
}

/// Checks the token of a grant that a caller has just received.
pub(super) fn check(belief: &Belief, is_sound: bool) {
    let Belief { layout, name, id, token, mode, .. } = belief.clone();
    let (submitted, clock) = submission(id).map_or_default(|it| (it.time, it.clock));
    // Other nodes can make up for a lost hold, which then looks sound although a rival came in between.
    // So can an earlier hold with the same id, if its release was lost.
    let is_reused = with_lock(&name, |lock| lock.grants.iter().any(|it| it.id == id && it.token != token));
    let may_seem_sound = is_reused || !matches!(layout, Layout::Node(_));
    let is_sound = is_sound && !(may_seem_sound && has_lost_data_since(&name, submitted));
    let is_resumable = STATE.with_borrow(|state| state.resumable.contains(&id));
    let (is_exclusive, received) = (mode.is_exclusive(), elapsed());
    with_lock(&name, |lock| {
        let must_exceed = |other: &&Granted| {
            // A grant that is no longer backed may have been on its way since its claim was submitted.
            let are_sound = is_sound && other.is_sound;
            let is_earlier = are_sound || other.received < submitted;
            let is_unknown =
                other.is_forgotten || !are_sound && lock.last_loss >= Some(submitted.min(other.submitted));
            (is_exclusive || other.is_exclusive) && is_earlier && !(is_unknown && clock <= token.get().into())
        };
        let is_resumed = is_resumable && lock.grants.iter().any(|it| (it.id, it.token) == (id, token));
        let larger = lock.grants.iter().filter(|other| other.token >= token && !is_resumed).find(must_exceed);
        if let Some(other) = larger {
            let detail = format!("{} got {token} after {} got {}", short(id), short(other.id), other.token);
            fail(Violation::TokenOrder, detail);
        }
        lock.grants.push(Granted {
            id,
            token,
            is_exclusive,
            submitted,
            received,
            is_sound,
            is_forgotten: false,
        });
    });
}
