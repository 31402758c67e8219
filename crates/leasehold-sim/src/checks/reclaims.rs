//! The ghosts that excuse nothing, because the default grace period protects their holders.
//!
//! Those are the holds of default clients' guards that a restart or a promotion has lost, provided that the holder
//! has had time to reach the new server during its period. So are those that a flush has lost, if their holders listen.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold::store::{ClaimId, Name};

use super::causes::{client_hindrances, hindrances};
use super::claims::{Stem, stem, submission};
use super::periods::{Incarnation, Start};
use super::{flushes, ghosts, tokens};
use crate::backend::{Hold, backends};
use crate::host::origin;
use crate::machine::{Machine, elapsed};
use crate::plan::{Setting, plan, setting_of};
use crate::random::{ms, secs};
use crate::report::{self, Violation, fail, short};
use crate::trace;

/// A holder asks at least every 3 s, and waits 2 s for an answer.
const TIME_TO_NOTICE: Duration = ms(5100);
/// The messages of a dial, a renewal, the question about the period and a reclaim, if each script must be loaded.
const MESSAGES_TO_RECLAIM: u32 = 40;

/// A lost hold.
#[derive(Clone, Debug)]
struct Loss {
    id: ClaimId,
    name: Name,
    at: Duration,
    /// The server that must take it back.
    heir: Incarnation,
    /// Whether its holder has to find out by itself that its server is gone.
    is_silent: bool,
    /// Whether that server has had another holder, for whose sake it may refuse the reclaim.
    has_rival: bool,
    /// If it was lost in a flush: since when its holder has been listening for one.
    listening: Option<Duration>,
}

#[derive(Default)]
struct State {
    /// By claim and node.
    losses: BTreeMap<(Stem, usize), Loss>,
    /// The latest restart or promotion, unless something else has happened to a server since.
    change: Option<Incarnation>,
    /// Whether that stands for a flush.
    is_flush: bool,
    /// The claims that have a guard.
    guarded: BTreeSet<Stem>,
    /// The claims that have met an event against which the period does not protect.
    exposed: BTreeSet<Stem>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

pub(super) fn reset() {
    STATE.take();
}

pub(super) fn guarding(id: ClaimId) {
    STATE.with_borrow_mut(|state| state.guarded.insert(stem(id)));
}

/// Admits that the default grace period no longer protects a claim, nor others from it.
pub(crate) fn expose(id: ClaimId) {
    if setting_of(origin(id)) == Setting::Default && STATE.with_borrow_mut(|it| it.exposed.insert(stem(id))) {
        trace!("exposes {}", short(id));
    }
}

fn expose_if(condition: impl Fn(&Loss) -> bool) {
    let losses: Vec<_> = STATE.with_borrow(|state| state.losses.values().cloned().collect());
    losses.iter().filter(|loss| condition(loss)).for_each(|loss| expose(loss.id));
}

/// Admits that the holds which a server has yet to take back may be given away: their slot moves, or a client has
/// missed its promotion.
pub(crate) fn exposing_holds_of(server: Machine) {
    STATE.with_borrow_mut(|state| state.change = None);
    expose_if(|loss| loss.heir.server == server);
}

/// Takes note of a flush. A hold that has yet to be reclaimed stays protected only if its holder is listening.
pub(super) fn flushing(server: Machine) {
    let heir = Incarnation::after_flush(server);
    let losses = STATE.with_borrow(|state| state.losses.clone());
    for (key, loss) in losses.into_iter().filter(|(_, loss)| loss.heir.server == server) {
        let listening = flushes::listening_since(loss.id).filter(|_| loss.has_had_time(key.1));
        if listening.is_none() {
            expose(loss.id);
        }
        STATE.with_borrow_mut(|state| state.losses.insert(key, Loss { heir, listening, ..loss }));
    }
    STATE.with_borrow_mut(|state| (state.change, state.is_flush) = (Some(heir), true));
}

/// Admits that a claim or a listing of a client without the default period may wipe out the signs of a flush.
pub(crate) fn ignoring_flush(server: Machine) {
    expose_if(|loss| loss.heir.server == server && loss.listening.is_some());
}

/// Admits that a master which has been replaced has answered a process, and so keeps it from the new one.
/// Whatever that master grants or renews has no protection either.
pub(crate) fn misleading(client: Machine) {
    expose_if(|loss| origin(loss.id) == client);
    ghosts::all_holds().iter().filter(|(_, _, hold)| hold.is_stale).for_each(|(_, _, hold)| expose(hold.id));
}

/// Passes the losses of a server on to its successor.
pub(super) fn succeed(former: Machine, heir: Incarnation) {
    let losses = STATE.with_borrow(|state| state.losses.clone());
    for (&(_, node), loss) in losses.iter().filter(|(_, loss)| loss.heir.server == former) {
        if (loss.heir.is_over() || loss.listening.is_some()) && !loss.has_had_time(node) {
            expose(loss.id);
        }
    }
    STATE.with_borrow_mut(|state| {
        (state.change, state.is_flush) = (Some(heir), false);
        for loss in state.losses.values_mut().filter(|loss| loss.heir.server == former) {
            (loss.heir, loss.is_silent) = (heir, loss.is_silent || !heir.was_announced);
            loss.listening = None;
        }
    });
}

pub(super) fn period_runs(incarnation: Incarnation) {
    STATE.with_borrow_mut(|state| {
        let concerned = state.losses.values_mut().filter(|loss| loss.heir.server == incarnation.server);
        concerned.filter(|loss| loss.listening.is_none()).for_each(|loss| loss.heir = incarnation);
    });
}

/// Takes note of a hold that has just become a ghost.
pub(super) fn lost(node: usize, name: &Name, hold: &Hold) {
    let servers = backends()[node].servers();
    let (change, is_flush) = STATE.with_borrow(|state| (state.change, state.is_flush));
    let Some(heir) =
        change.filter(|it| it.began == elapsed() && servers.contains(&it.server) && !hold.is_stale)
    else {
        return expose(hold.id);
    };
    let listening = is_flush.then(|| flushes::listening_since(hold.id)).flatten();
    if is_flush && listening.is_none() {
        return expose(hold.id);
    }
    let (id, name, is_silent) = (hold.id, name.clone(), !heir.was_announced);
    let loss = Loss { id, name, at: elapsed(), heir, is_silent, has_rival: false, listening };
    STATE.with_borrow_mut(|state| state.losses.insert((stem(id), node), loss));
    look_for_rivals();
}

/// Ends the losses of a claim whose ghosts have ended.
pub(super) fn renewed(id: ClaimId) {
    let is_survivor = |(node, loss): &(usize, Loss)| loss.listening.is_some() && !ghosts::is_at(*node, id);
    if losses_of(id).iter().any(is_survivor) && has_protection(id) {
        report::update(|report| report.flushes_survived += 1);
    }
    STATE.with_borrow_mut(|state| {
        state.losses.retain(|(own, node), _| *own != stem(id) || ghosts::is_at(*node, id));
    });
}

pub(super) fn look_for_rivals() {
    STATE.with_borrow_mut(|state| {
        for ((own, node), loss) in state.losses.iter_mut().filter(|(_, loss)| !loss.heir.is_over()) {
            loss.has_rival |= backends()[*node].holds(&loss.name).iter().any(|it| stem(it.id) != *own);
        }
    });
}

impl Loss {
    fn time_to_return(&self) -> Duration {
        let noticing = if self.is_silent { TIME_TO_NOTICE } else { Duration::ZERO };
        // A failed renewal is repeated after 250 ms, and a stuck dial is joined by another after 500 ms at most.
        noticing + ms(550) + plan().latency * MESSAGES_TO_RECLAIM
    }

    /// Whether its holder has been left alone for long enough during the period, or still may be.
    fn has_had_time(&self, node: usize) -> bool {
        if let Some(since) = self.listening {
            return flushes::is_within_call(self.id, since);
        }
        let Some((first, end)) = self.heir.period else { return true };
        let (mut clear_since, mut longest) = (first, Duration::ZERO);
        for (from, to) in hindrances(origin(self.id), node, first, end).into_iter().chain([(end, end)]) {
            longest = longest.max(from.saturating_sub(clear_since));
            clear_since = clear_since.max(to);
        }
        // Only a promotion's period leaves time to notice a silence, and only renewals notice one.
        let is_renewed = submission(self.id).is_some_and(|it| it.is_renewed);
        let can_notice = !self.is_silent || is_renewed && matches!(self.heir.start, Start::Promotion(_));
        can_notice && longest >= self.time_to_return()
    }
}

fn losses_of(id: ClaimId) -> Vec<(usize, Loss)> {
    STATE.with_borrow(|state| {
        let own = state.losses.range((stem(id), 0)..=(stem(id), usize::MAX));
        own.map(|((_, node), loss)| (*node, loss.clone())).collect()
    })
}

/// Whether a claim may overlap a protected one: it ignores the period, or may reclaim what it no longer holds.
pub(super) fn is_exposed(id: ClaimId) -> bool {
    setting_of(origin(id)) != Setting::Default
        || ghosts::is_broken(id)
        || STATE.with_borrow(|state| state.exposed.contains(&stem(id)))
        || losses_of(id).iter().any(|(node, loss)| !loss.has_had_time(*node))
}

fn has_protection(id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.guarded.contains(&stem(id))) && !is_exposed(id)
}

/// Whether a node has lost a hold of the claim, which the period protects.
pub(super) fn is_protected(node: usize, id: ClaimId) -> bool {
    STATE.with_borrow(|state| state.losses.contains_key(&(stem(id), node))) && has_protection(id)
}

/// Fails if a guard that is told that its lock is gone should have got it back.
pub(super) fn check_removal(id: ClaimId) {
    let losses = losses_of(id);
    let may_be_refused = |loss: &Loss| loss.has_rival || tokens::is_overtaken(&loss.name, id, loss.at);
    if !losses.is_empty() && has_protection(id) && !losses.iter().any(|(_, loss)| may_be_refused(loss)) {
        fail(Violation::NeedlessLoss, format!("{} did not reclaim its lock after {losses:?}", short(id)));
    }
}

/// Fails if a guard that reports `Held` should have noticed that its only server has lost its hold.
pub(crate) fn check_notice(id: ClaimId) {
    let [(node, loss)] = &losses_of(id)[..] else { return };
    let is_back = backends()[*node].holds(&loss.name).iter().any(|hold| stem(hold.id) == stem(id));
    let is_renewed = submission(id).is_some_and(|it| it.is_renewed);
    let since = loss.at.saturating_sub(secs(3));
    // Without a rival, only its next renewal shows a flush.
    if !is_back
        && loss.listening.is_none()
        && is_renewed
        && has_protection(id)
        && elapsed() > loss.heir.began + loss.time_to_return()
        && client_hindrances(origin(id), since, elapsed()).is_empty()
    {
        fail(Violation::LateLoss, format!("{} is still held after {loss:?}", short(id)));
    }
}
