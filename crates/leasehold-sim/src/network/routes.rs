//! Which machines can reach each other, and what becomes of a request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::checks::{Trouble, trouble};
use crate::machine::{Machine, elapsed};
use crate::plan::{Weather, plan};
use crate::random::secs;
use crate::trace;

/// The library gives up on a silent connection within this time.
const SILENCE_TIMEOUT: Duration = secs(10);

/// What becomes of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It arrives and is answered.
    Delivered,
    /// The same, but it takes this long to arrive.
    Slow(Duration),
    /// The same, but its reply takes this long.
    SlowReply(Duration),
    /// It is certainly not sent.
    Refused,
    /// It never arrives.
    Lost,
    /// It takes effect, but no reply comes.
    ReplyLost,
    /// It takes effect after this long, when the sender has given up.
    Late(Duration),
}

impl Fate {
    pub(super) fn draw() -> Self {
        let plan = plan();
        match plan.is_faulty().then(|| fastrand::u8(..4)) {
            None => Self::Delivered,
            Some(_) if plan.weather == Weather::Straggling => {
                Self::Late(plan.longest_delay.mul_f64(fastrand::f64()))
            }
            Some(0) => Self::Refused,
            Some(1) => Self::Lost,
            Some(2) => Self::ReplyLost,
            Some(_) => Self::Late(plan.long_delay()),
        }
    }
}

thread_local! {
    static CUTS: RefCell<BTreeMap<(Machine, Machine), Range<Duration>>> = RefCell::default();
    static DISTANCES: RefCell<BTreeMap<(Machine, Machine), Duration>> = RefCell::default();
    static OUTAGES: RefCell<BTreeMap<Machine, Range<Duration>>> = RefCell::default();
}

pub(super) fn reset() {
    drop((CUTS.take(), DISTANCES.take(), OUTAGES.take()));
}

/// Keeps two machines from reaching each other for `span`, which replaces an earlier partition.
pub fn cut(one: Machine, other: Machine, span: Duration) {
    trace!("{one:?} is cut off from {other:?} for {span:?}");
    let since = cut_since(one, other).unwrap_or_else(elapsed);
    CUTS.with_borrow_mut(|cuts| cuts.insert((one.min(other), one.max(other)), since..elapsed() + span));
}

fn current_cut(one: Machine, other: Machine) -> Option<Range<Duration>> {
    let cut = CUTS.with_borrow(|cuts| cuts.get(&(one.min(other), one.max(other))).cloned());
    cut.filter(|cut| cut.end > elapsed())
}

/// Since when two machines cannot reach each other.
pub(crate) fn cut_since(one: Machine, other: Machine) -> Option<Duration> {
    current_cut(one, other).map(|cut| cut.start)
}

/// Whether a machine is cut off from any other.
pub(crate) fn is_partitioned(machine: Machine) -> bool {
    Machine::all().into_iter().any(|other| current_cut(machine, other).is_some())
}

/// How much longer two machines cannot reach each other.
pub fn cut_for(one: Machine, other: Machine) -> Duration {
    current_cut(one, other).map_or(Duration::ZERO, |cut| cut.end.saturating_sub(elapsed()))
}

/// Makes every message between two machines take this much longer than the plan says.
pub fn set_distance(one: Machine, other: Machine, delay: Duration) {
    DISTANCES.with_borrow_mut(|all| all.insert((one.min(other), one.max(other)), delay));
}

/// What distance and a partition add to the time of a message that is sent now.
pub(crate) fn added_delay(one: Machine, other: Machine) -> Duration {
    let distance = DISTANCES.with_borrow(|all| all.get(&(one.min(other), one.max(other))).copied());
    distance.unwrap_or_default() + cut_for(one, other)
}

/// Notes that a client may be waiting for a reply on a silent connection.
pub(super) fn lost_in_silence(client: Machine) {
    trouble(Trouble::Silence, client, SILENCE_TIMEOUT);
}

pub(super) fn mark_down(server: Machine, span: Duration) {
    trace!("{server:?} is down for {span:?}");
    let since = down_since(server).unwrap_or_else(elapsed);
    OUTAGES.with_borrow_mut(|outages| outages.insert(server, since..elapsed() + span));
}

/// Whether a server refuses requests.
pub fn is_down(server: Machine) -> bool {
    down_since(server).is_some()
}

/// Since when it does.
pub(crate) fn down_since(server: Machine) -> Option<Duration> {
    OUTAGES.with_borrow(|outages| outages.get(&server).filter(|it| it.end > elapsed()).map(|it| it.start))
}

/// The end of a server's last outage, or zero.
pub(crate) fn up_since(server: Machine) -> Duration {
    OUTAGES.with_borrow(|outages| outages.get(&server).map_or(Duration::ZERO, |it| it.end))
}
