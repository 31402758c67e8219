//! The default grace period of each server: it needs a cause, lets no claim of a default client through, and ends in time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use leasehold::Error;

use super::causes::hindrances;
use super::{flushes, grace, reclaims};
use crate::backend::backends;
use crate::machine::{Machine, elapsed};
use crate::network;
use crate::plan::{Setting, plan, setting_of};
use crate::random::{ms, secs};
use crate::report::{Violation, fail};

const AFTER_PROMOTION: Duration = secs(6);
const AFTER_RESTART: Duration = secs(3);
const ON_LOOPBACK: Duration = secs(1);

/// Why a server owes a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// It is new or has restarted, and has no record.
    Empty,
    /// It has restarted with the record of an earlier process.
    Restart,
    /// It has not replaced another server just now, but its past cannot be told from that.
    LikePromotion,
    /// It has replaced this server.
    Promotion(Machine),
}

/// What a server can tell its next client about its period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Record {
    /// All, as long as it keeps its keys.
    Kept,
    /// Perhaps nothing, so the period may start again.
    Lost,
    /// That it is over, even without its keys. A client has cached its marker.
    Settled,
    /// Nothing, although some clients know that it is over.
    Erased,
}

/// The time from a server's start or promotion to the next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Incarnation {
    pub(super) server: Machine,
    pub(super) start: Start,
    pub(super) began: Duration,
    /// Whether its predecessor has closed its connections.
    pub(super) was_announced: bool,
    /// From the first report of a running period, to the latest end that was reported.
    pub(super) period: Option<(Duration, Duration)>,
    record: Record,
}

impl Incarnation {
    /// Stands for a server from its flush on. Such a period has no start that a holder could miss.
    pub(super) fn after_flush(server: Machine) -> Self {
        let (start, record) = (Start::Empty, Record::Settled);
        Self { server, start, began: elapsed(), was_announced: true, period: None, record }
    }

    /// The least and the greatest length of its period.
    fn lengths(&self) -> (Duration, Duration) {
        match self.start {
            Start::Empty if plan().is_local => (ON_LOOPBACK, AFTER_RESTART),
            Start::Empty | Start::Restart => (AFTER_RESTART, AFTER_RESTART),
            Start::LikePromotion | Start::Promotion(_) => (AFTER_PROMOTION, AFTER_PROMOTION),
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.period.is_some_and(|(_, end)| end <= elapsed())
    }
}

#[derive(Default)]
struct State {
    /// A server without an entry has had its period before the run.
    current: BTreeMap<Machine, Incarnation>,
    /// By server: until when clients may be waiting for any of its periods.
    waits_end: BTreeMap<Machine, Duration>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

pub(super) fn reset() {
    STATE.take();
}

/// Allows for rounding and for the drift of clocks.
pub(super) fn margin(span: Duration) -> Duration {
    span / 100 + ms(2)
}

/// Announces that a server owes a period. If it loses holds in the same instant, their guards must get them back.
pub fn new_incarnation(server: Machine, start: Start) {
    flushes::starting(server);
    owe_period(server, start);
}

fn owe_period(server: Machine, start: Start) {
    let (former, was_announced) =
        if let Start::Promotion(old) = start { (old, network::is_down(old)) } else { (server, true) };
    let new =
        Incarnation { server, start, began: elapsed(), was_announced, period: None, record: Record::Kept };
    STATE.with_borrow_mut(|state| state.current.insert(server, new));
    reclaims::succeed(former, new);
}

fn update<T>(server: Machine, change: impl FnOnce(&mut Incarnation) -> T) -> Option<T> {
    STATE.with_borrow_mut(|state| state.current.get_mut(&server).map(change))
}

/// Admits that a flush, a crash or a migration has taken a server's record. Until a client has cached its marker, that may
/// start its period again.
pub(crate) fn losing_record(server: Machine) {
    update(server, |it| {
        if it.record == Record::Kept {
            it.record = Record::Lost;
        }
    });
}

/// Notes that a server has the marker, which a client caches after the period unless its connection breaks.
pub(crate) fn marker_cached(server: Machine) {
    update(server, |it| {
        if it.record == Record::Kept {
            it.record = Record::Settled;
        }
    });
}

/// Admits another period, because a server has lost its scripts as well as its record.
pub(crate) fn losing_all_traces(server: Machine, start: Start) {
    owe_period(server, start);
    update(server, |it| it.record = Record::Erased);
}

/// Checks a server's answer that its period has `left` to go.
pub(crate) fn period_reported(server: Machine, left: Duration) {
    if left.is_zero() {
        return;
    }
    let end = server.after(left);
    let reported = update(server, |it| {
        let (first, latest) = it.period.unwrap_or((elapsed(), end));
        it.period = Some((first, latest.max(end)));
        *it
    });
    let Some(incarnation @ Incarnation { period: Some((first, _)), .. }) = reported else {
        return fail(Violation::NeedlessError, format!("{server:?} has a grace period without a cause"));
    };
    let (_, most) = incarnation.lengths();
    let first = if matches!(incarnation.record, Record::Lost | Record::Erased) { elapsed() } else { first };
    if end > first + most + margin(most) {
        fail(
            Violation::NeedlessError,
            format!("the grace period of {server:?} lasts from {first:?} to {end:?}"),
        );
    }
    admit_waits(server, end, most);
    flushes::admit_returns();
    reclaims::period_runs(incarnation);
}

/// Whether any server has reported the period of a restart or a promotion, which has yet to end.
pub(super) fn is_any_running() -> bool {
    STATE.with_borrow(|state| state.current.values().any(|it| it.period.is_some() && !it.is_over()))
}

/// Admits that clients wait for a period of this length and end. Late ones resume late, by up to a third of it.
pub(super) fn admit_waits(server: Machine, end: Duration, length: Duration) {
    STATE.with_borrow_mut(|state| {
        let waits_end = state.waits_end.entry(server).or_default();
        *waits_end = (end + length / 3 + margin(length)).max(*waits_end);
    });
}

/// Checks a request of `client` that lets a server grant a lock.
pub(crate) fn claim_arrives(server: Machine, client: Machine) {
    if setting_of(client) != Setting::Default {
        return reclaims::ignoring_flush(server);
    }
    let incarnation = update(server, |it| *it);
    let Some(incarnation) = incarnation.filter(|it| it.record != Record::Erased) else { return };
    let (least, _) = incarnation.lengths();
    if incarnation.period.is_none_or(|(first, _)| elapsed() + margin(least) < first + least) {
        fail(Violation::EarlyClaim, format!("{client:?} claims a lock of {incarnation:?}"));
    }
}

/// Checks that a node has refused a claim, which was sent at this time, only for a period that one of its servers has.
pub(super) fn refused(node: usize, sent: Duration, left: Duration) {
    let servers = backends()[node].servers();
    let end =
        STATE.with_borrow(|state| servers.iter().filter_map(|it| state.waits_end.get(it).copied()).max());
    // A client counts the rest from when it reads the answer. An answer just after the end still delays it.
    let is_in_time = |end| sent + left <= end + plan().latency * 3 || !is_unhindered(node, sent);
    if left > AFTER_PROMOTION * 4 / 3 + ms(1) || !end.is_some_and(is_in_time) {
        fail(Violation::NeedlessError, format!("node {node} has {left:?} of a period that ends by {end:?}"));
    }
}

/// Whether nothing but the period has delayed the current process, from the start of any period that it can know of.
fn is_unhindered(node: usize, since: Duration) -> bool {
    hindrances(Machine::current(), node, since.saturating_sub(AFTER_PROMOTION * 2), elapsed()).is_empty()
}

/// Fails if nothing but a default period was in the way of a call that `began` at this true time, and has given up.
pub(crate) fn check_refusal(error: &Error, began: Duration) {
    let has_met_only_a_period = setting_of(Machine::current()) == Setting::Default
        && grace::has_met_only_a_grace(began)
        && (0..backends().len()).all(|node| is_unhindered(node, began));
    if error.grace_left().is_some() && has_met_only_a_period {
        fail(Violation::NeedlessError, "a call did not wait for the default grace period".to_owned());
    }
}
