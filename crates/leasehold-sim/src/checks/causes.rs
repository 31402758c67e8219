//! Errors and lost locks must have a cause: a fault that concerned their process at that time.

use std::cell::RefCell;
use std::time::Duration;

use leasehold::admin::Handle;
use leasehold::store::ClaimId;
use leasehold::{Error, ErrorKind, Loss};

use super::claims::{Stem, stem, submission};
use super::{forgotten, ghosts, grace, handles, reclaims, tokens};
use crate::backend::{Layout, backends};
use crate::machine::{Machine, Role, elapsed};
use crate::plan::plan;
use crate::random::{ms, secs};
use crate::report::{Violation, fail, short};
use crate::trace;

/// How long after a fault a call may still fail, for example because the client waits to reconnect.
const AFTERMATH: Duration = secs(3);
/// A holder that can reach the store for this long renews its lease, even if it has to notice first that its
/// connections are dead.
const TIME_TO_RENEW: Duration = secs(15);
/// A holder that runs for this long before its lease ends at least tries to renew it.
const TIME_TO_TRY: Duration = ms(15);

/// A healthy store answers a claim within the time of this many messages, even if that needs a connection and a session.
const MESSAGES_TO_ANSWER: u32 = 40;
/// A quorum needs a second to pass over a frozen queue node, and two nodes of five may be frozen.
const TIME_TO_PASS_OVER: Duration = ms(2500);

/// What a fault explains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// The store may be out of reach, even for a new connection.
    Outage,
    /// A machine or one of its threads does not run.
    Standstill,
    /// A request is lost on a silent connection. A new connection would work.
    Silence,
    /// The store is full.
    Rejection,
    /// Clients cannot find or reach a new master yet. The failover itself explains their errors.
    Detour,
}

/// The faults that can keep a request from being answered.
const DELAYS: &[Trouble] = &[Trouble::Outage, Trouble::Standstill, Trouble::Silence];

struct Episode {
    kind: Trouble,
    /// The only client that it concerns, or else a server or the harness.
    machine: Machine,
    from: Duration,
    to: Duration,
    /// The only nodes that it concerns, if it is a fault of theirs.
    nodes: Vec<usize>,
    /// What each node held when it began.
    spared: Vec<(usize, Stem)>,
}

/// A guard whose loss needs a cause.
#[derive(Clone, Copy)]
pub(crate) struct Tenancy<'a> {
    pub(crate) id: ClaimId,
    pub(crate) layout: &'a Layout,
    /// When it was granted.
    pub(crate) since: Duration,
}

impl Tenancy<'_> {
    /// Whether it must outlast this fault, because that leaves a majority. `docs/reference/stores/quorum.md` gives each node one
    /// grace and one TTL to get a lock, after its own fault or after the grant.
    fn must_outlast(&self, fault: &Episode, all: &[Episode]) -> bool {
        if fault.nodes.is_empty() {
            return false;
        }
        let settled = fault.from.saturating_sub(plan().grace.unwrap_or_default() + plan().ttl);
        let recent = || all.iter().filter(|it| it.to >= settled && it.from <= fault.to);
        let is_settled = self.since < settled && recent().all(|it| !it.nodes.is_empty());
        self.layout.is_held(&|node| {
            recent().all(|it| !it.nodes.contains(&node))
                && (is_settled || fault.spared.contains(&(node, stem(self.id))))
        })
    }
}

thread_local! {
    static EPISODES: RefCell<Vec<Episode>> = RefCell::default();
}

pub(super) fn reset() {
    EPISODES.take();
}

/// Records a fault that begins now. Unless `machine` is a client, it concerns all of them.
pub(crate) fn trouble(kind: Trouble, machine: Machine, span: Duration) {
    let (from, (nodes, spared)) = (elapsed(), Default::default());
    let episode = Episode { kind, machine, from, to: from.saturating_add(span), nodes, spared };
    EPISODES.with_borrow_mut(|episodes| episodes.push(episode));
}

/// Admits that a server rejects requests for `span`.
pub(crate) fn rejecting(span: Duration) {
    trouble(Trouble::Rejection, Machine::HARNESS, span);
}

/// Records a fault of these nodes that lasts as long as `fault` does, and may have effects for `span` more.
pub async fn troubled_by(nodes: Vec<usize>, fault: impl Future<Output = ()>, span: Duration) {
    let at = EPISODES.with_borrow(Vec::len);
    trouble(Trouble::Outage, Machine::HARNESS, Duration::MAX);
    let spared =
        ghosts::all_holds().into_iter().filter(|(node, _, hold)| !forgotten::has_lapsed(*node, hold.id));
    let spared = spared.map(|(node, _, hold)| (node, stem(hold.id))).collect();
    EPISODES.with_borrow_mut(|episodes| (episodes[at].nodes, episodes[at].spared) = (nodes, spared));
    fault.await;
    EPISODES.with_borrow_mut(|episodes| episodes[at].to = elapsed() + span);
}

/// The faults of these kinds that concerned the current process in a period, in the order of their starts.
/// Those that a `guard` must outlast are left out.
fn episodes(
    kinds: &[Trouble],
    from: Duration,
    to: Duration,
    guard: Option<Tenancy<'_>>,
) -> Vec<(Duration, Duration)> {
    let concerns = |machine: Machine| machine == Machine::current() || machine.role() != Role::Client;
    let counts =
        |it: &&Episode| kinds.contains(&it.kind) && concerns(it.machine) && it.to >= from && it.from <= to;
    EPISODES.with_borrow(|all| {
        let is_harmful = |it: &&Episode| !guard.is_some_and(|guard| guard.must_outlast(it, all));
        all.iter().filter(counts).filter(is_harmful).map(|it| (it.from, it.to)).collect()
    })
}

/// When the faults were that could keep a process from a running server of a node, in the order of their starts. A
/// restart or a failover is none of them.
pub(super) fn hindrances(
    process: Machine,
    node: usize,
    from: Duration,
    to: Duration,
) -> Vec<(Duration, Duration)> {
    let servers = backends()[node].servers();
    periods_of(from, to, |it| {
        it.machine == process || it.machine == Machine::HARNESS || servers.contains(&it.machine)
    })
}

/// The same for the faults that could keep a process from noticing that a server is gone.
pub(super) fn client_hindrances(process: Machine, from: Duration, to: Duration) -> Vec<(Duration, Duration)> {
    periods_of(from, to, |it| {
        it.machine == process || it.machine.role() != Role::Client && it.kind == Trouble::Outage
    })
}

/// Whether a process has had none of the [`hindrances`] since this time, except pauses of at most this much in all.
pub(super) fn is_left_alone(process: Machine, node: usize, since: Duration, pauses: Duration) -> bool {
    let all = hindrances(process, node, since, elapsed());
    let own_pauses =
        periods_of(since, elapsed(), |it| it.machine == process && it.kind == Trouble::Standstill);
    all == own_pauses && all.iter().map(|(from, to)| to.saturating_sub(*from)).sum::<Duration>() <= pauses
}

fn periods_of(from: Duration, to: Duration, counts: impl Fn(&Episode) -> bool) -> Vec<(Duration, Duration)> {
    EPISODES.with_borrow(|all| {
        let during = all.iter().filter(|it| it.nodes.is_empty() && it.to >= from && it.from <= to);
        during.filter(|it| counts(it)).map(|it| (it.from, it.to)).collect()
    })
}

/// When the last fault ended, or will end.
pub(super) fn calm_since() -> Duration {
    EPISODES.with_borrow(|episodes| episodes.iter().map(|it| it.to).max().unwrap_or_default())
}

fn has_cause(kinds: &[Trouble], from: Duration, to: Duration, guard: Option<Tenancy<'_>>) -> bool {
    !episodes(kinds, from.saturating_sub(AFTERMATH), to, guard).is_empty()
}

/// Whether no fault has concerned the current process since this true time.
pub(crate) fn was_undisturbed(since: Duration) -> bool {
    !has_cause(DELAYS, since, elapsed(), None) && !has_cause(&[Trouble::Rejection], since, elapsed(), None)
}

/// Fails unless a fault explains the error of a call of the public API that `began` at this true time.
pub(crate) fn check_error(error: &Error, began: Duration) {
    trace!("gets {error:?}");
    if error.grace_left().is_some() && grace::lasted_until(began) {
        return;
    }
    let causes: &[Trouble] = match error.kind() {
        _ if error.grace_left().is_some() => &[],
        ErrorKind::Unavailable | ErrorKind::Unknown => DELAYS,
        ErrorKind::Rejected => &[Trouble::Rejection],
        _ => &[],
    };
    if !has_cause(causes, began, elapsed(), None) || error.needs_new_claim() {
        fail(Violation::NeedlessError, format!("{error:?}"));
    }
}

/// With a shorter TTL, a quorum's claim that does not queue ends before it can tell a rival that hangs from a slow one.
pub(crate) const TTL_TO_SEE_A_STALL: Duration = Duration::from_secs(2);

pub(crate) fn is_split_vote(error: &Error) -> bool {
    error.kind() == ErrorKind::Unknown && error.to_string().contains("the nodes are split")
}

/// Like `check_error` for a new claim, which a fault of a minority of the nodes must not fail.
pub fn check_claim_error(error: &Error, began: Duration, layout: &Layout) {
    check_error(error, began);
    let is_spared = |node| {
        let strikes = |it: &Episode| it.nodes.is_empty() || it.nodes.contains(&node);
        let from = began.saturating_sub(AFTERMATH);
        EPISODES.with_borrow(|all| !all.iter().any(|it| it.to >= from && strikes(it)))
    };
    if matches!(layout, Layout::Quorum(_)) && error.grace_left().is_none() && layout.is_held(&is_spared) {
        fail(Violation::NeedlessError, format!("only a minority had a fault: {error:?}"));
    }
}

/// The same for a call that has had no answer within its `limit`.
pub(crate) fn check_limited_claim_error(error: &Error, began: Duration, limit: Duration, layout: &Layout) {
    if limit > TIME_TO_PASS_OVER {
        check_claim_error(error, began, layout);
    } else if limit > plan().latency * MESSAGES_TO_ANSWER {
        check_error(error, began);
    }
}

/// Fails unless a fault explains why a claim has lost its lock. Its last lease was from `renewed` to `ended`.
pub(crate) fn check_loss(guard: Tenancy<'_>, loss: Loss, renewed: Duration, ended: Duration) {
    let id = guard.id;
    if loss == Loss::Removed {
        reclaims::check_removal(id);
    }
    // A hold that only a replaced master still has gets no ghost when it is broken there.
    let is_broken_unseen = ghosts::is_broken(id) && forgotten::since(id, renewed);
    if ghosts::explains_loss(id) || forgotten::explains_loss(id) || is_broken_unseen {
        return;
    }
    if plan().grace.is_some() && loss == Loss::Removed {
        fail(Violation::NeedlessLoss, format!("{} could not reclaim its lock within its lease", short(id)));
    }
    if submission(id).is_some_and(|it| !it.is_renewed) {
        return;
    }
    let could_try = ended >= renewed + TIME_TO_TRY
        && episodes(&[Trouble::Standstill], renewed, ended, Some(guard)).is_empty();
    if could_try && submission(id).is_some_and(|it| it.renewals == 0) {
        fail(Violation::NeedlessLoss, format!("{} lost its lock without trying to renew it", short(id)));
    }
    let (mut clear_since, mut longest) = (renewed, Duration::ZERO);
    for (from, to) in episodes(&[Trouble::Outage, Trouble::Standstill], renewed, ended, Some(guard))
        .into_iter()
        .chain([(ended, ended)])
    {
        longest = longest.max(from.saturating_sub(clear_since));
        clear_since = clear_since.max(to);
    }
    if longest >= TIME_TO_RENEW || !has_cause(DELAYS, renewed, ended, Some(guard)) {
        let detail =
            format!("{} lost its lock although the store was within reach for {longest:?}", short(id));
        fail(Violation::NeedlessLoss, detail);
    }
}

/// Fails unless something explains why a call that `began` at this true time has found a handle lost, whose lease
/// was to last from `made` until `ends`.
pub(crate) fn check_lost_handle(
    handle: &Handle,
    id: ClaimId,
    layout: &Layout,
    began: Duration,
    (made, ends): (Duration, Duration),
) {
    let is_on_a_replaced_master =
        ghosts::all_holds().iter().any(|it| it.2.is_stale && stem(it.2.id) == stem(id));
    // A replaced master that still answers knows nothing of the new one's grants.
    let may_ask_the_wrong_master =
        plan().grace.is_none() && tokens::has_lost_data_since(handle.name(), began);
    if is_on_a_replaced_master || may_ask_the_wrong_master {
        return;
    }
    let is_late =
        began + plan().latency * 20 >= ends || elapsed() >= ends && has_cause(DELAYS, began, elapsed(), None);
    // A take-over also fails if the claim that continues the hold loses it.
    let claims: Vec<_> = [id].into_iter().chain(ghosts::revokers_of(id)).collect();
    // A replaced master may have made the handle, of a hold that its successor had already forgotten.
    let since = if tokens::has_lost_data_since(handle.name(), began) { Duration::ZERO } else { made };
    let has_lost =
        |node| claims.iter().any(|id| ghosts::is_at(node, *id) || forgotten::at_node_since(node, *id, since));
    // A node that got the lock late may have another token, and then never counted for the handle.
    let still_counts = |node| !has_lost(node) && handles::has_token(node, id, handle.fencing_token());
    let lacks_majority = (0..backends().len()).any(has_lost) && !layout.is_held(&still_counts);
    if !is_late && !lacks_majority && !claims.iter().any(|id| ghosts::is_ousted(*id)) {
        fail(
            Violation::NeedlessLoss,
            format!("the handle of {} was lost although it was used in time", short(id)),
        );
    }
}
