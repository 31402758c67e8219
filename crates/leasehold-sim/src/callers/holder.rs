//! A caller of the public API, from the grant to the release.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use leasehold::admin::Handle;
use leasehold::clock::{Instant, now, sleep};
use leasehold::store::{ClaimId, Renewal};
use leasehold::{ErrorKind, Guard, Released, Status};

use super::crowd::{Crowd, cancellable};
use super::store::{trusted_until, until_answered};
use crate::backend::Layout;
use crate::checks::{self, Belief, Believed, Tenancy, check_error, valid_until};
use crate::machine::{Machine, elapsed};
use crate::plan::{Feature, Weather, plan};
use crate::process::Process;
use crate::random::{chance, ms, pick, secs, span};
use crate::report::{Violation, fail, short};
use crate::trace;

/// Holds a lock for a while. Returns whether its release was confirmed.
pub(super) async fn hold(crowd: &Rc<Crowd>, process: &Process, guard: Guard) -> bool {
    if !plan().has(Feature::Alone) && chance(0.15) {
        hold_in_spawned_work(process, guard).await;
        return false;
    }
    hold_until(crowd, process, guard, sleep(choose_length())).await
}

/// The work relies on the lock until it ends, although its caller may leave.
async fn hold_in_spawned_work(process: &Process, guard: Guard) {
    let (layout, (running, ended)) = (process.layout.clone(), tokio::sync::oneshot::channel::<()>());
    let work = async move |guard: Arc<Guard>| {
        let (_running, belief) = (running, Belief::of(&guard, &layout));
        let (lease, believed) = ((belief.until, elapsed()), belief.grant());
        Holding { guard: &guard, believed, lease }.keep_until(&layout, sleep(choose_length())).await;
        Ok::<_, leasehold::Error>(())
    };
    trace!("spawns work under {}", short(guard.claim_id()));
    if let Some(Err(error)) = cancellable(guard.spawn(work)).await
        && error.kind() != ErrorKind::Lost
    {
        fail(Violation::NeedlessError, format!("spawned work: {error:?}"));
    }
    let _ = ended.await;
}

fn choose_length() -> Duration {
    let plan = plan();
    let short = span(plan.latency / 10, plan.storm / if chance(0.1) { 3 } else { 30 });
    let long = match plan.weather {
        Weather::Lasting if chance(0.5) => plan.ttl.mul_f64(1.0 + fastrand::f64()),
        _ if plan.grace.is_some() && plan.has(Feature::LongHolds) && chance(0.2) => {
            span(plan.ttl, plan.ttl * 4)
        }
        _ if plan.has(Feature::Periods) && chance(0.6) => span(secs(2), secs(20)),
        _ if plan.has(Feature::LongHolds) && chance(0.3) => span((plan.ttl / 10).min(secs(1)), plan.ttl * 3),
        _ => Duration::ZERO,
    };
    // Afterwards the queues must drain, or their last waiters would seem to be stalled.
    short.max(long).min(plan.holds_end().saturating_sub(elapsed()).max(plan.storm / 30))
}

/// A guard, and what the checks know of it.
struct Holding<'a> {
    guard: &'a Guard,
    believed: Believed,
    /// The end of its lease, and the true time at which the holder learnt it.
    lease: (Instant, Duration),
}

impl Holding<'_> {
    async fn extend_at_random(&mut self) {
        let (plan, mut has_cancelled) = (plan(), false);
        while chance(plan.extend) {
            let (lease, began) = (plan.longer_lease(), elapsed());
            checks::extending(self.guard.claim_id(), lease);
            match cancellable(self.guard.extend(lease)).await {
                Some(Err(error))
                    if error.kind() == ErrorKind::Lost && self.guard.status() == Status::Lost => {}
                // The cancelled request may have moved the lock meanwhile.
                Some(Err(error)) if has_cancelled && error.is_transient() => {}
                // A break can come between the renewal and its confirmation by the replicas.
                Some(Err(error))
                    if error.kind() == ErrorKind::Unknown
                        && plan.grace.is_some()
                        && checks::is_broken(self.guard.claim_id()) => {}
                Some(Err(error)) => check_error(&error, began),
                Some(Ok(_)) => {}
                None => has_cancelled = true,
            }
            self.look().await;
        }
    }

    /// Takes note of a renewal or a loss.
    async fn look(&mut self) {
        let id = self.guard.claim_id();
        // The keeper may be preempted between the reply and the guard. Several sleeps also outlast a pause.
        let mut sleeps = 0..10;
        while checks::was_told_of_loss(id) && self.guard.status() != Status::Lost {
            if sleeps.next().is_none() {
                fail(
                    Violation::LateLoss,
                    format!("{} is relied on after a renewal found it lost", short(id)),
                );
            }
            sleep(ms(25)).await;
        }
        self.believed.until(valid_until(self.guard));
        if self.guard.valid_until() != self.lease.0 {
            self.lease = (self.guard.valid_until(), elapsed());
        }
    }

    async fn keep_until(mut self, layout: &Layout, done: impl Future<Output = ()>) {
        let tenancy = Tenancy { id: self.guard.claim_id(), layout, since: elapsed() };
        let mut done = pin!(done);
        self.extend_at_random().await;
        while self.guard.status() != Status::Lost {
            if let Either::Left(_) = select(done.as_mut(), pin!(self.guard.changed())).await {
                if self.guard.status() == Status::Held && matches!(layout, Layout::Node(_)) {
                    checks::check_notice(tenancy.id);
                }
                return;
            }
            self.look().await;
        }
        self.look().await;
        let ended = Machine::current().true_time(self.lease.0).min(elapsed());
        checks::check_loss(tenancy, self.guard.lost().await, self.lease.1.min(ended), ended);
    }
}

/// Like [`hold`], until `done`.
pub(super) async fn hold_until(
    crowd: &Rc<Crowd>,
    process: &Process,
    guard: Guard,
    done: impl Future<Output = ()>,
) -> bool {
    let (plan, belief) = (plan(), Belief::of(&guard, &process.layout));
    let (believed, lease) = (belief.clone().grant(), (belief.until, elapsed()));
    Holding { guard: &guard, believed, lease }.keep_until(&process.layout, done).await;
    trace!("lets go of {}", short(belief.id));
    // If the other process died, the lock would rightly remain.
    if plan.has(Feature::Handles) && !plan.has(Feature::Crashes) && chance(0.6) {
        let term = (elapsed(), Machine::current().true_time(guard.valid_until()));
        // A handle cannot reclaim.
        checks::expose(belief.id);
        if let Ok(handle) = guard.hand_over().await {
            let alike: Vec<_> =
                crowd.processes().into_iter().filter(|it| it.layout == process.layout).collect();
            if chance(0.3) {
                // A message queue may deliver it twice.
                let copies = fastrand::u8(1..3);
                for other in (0..copies).map(|_| pick(&alike)) {
                    crowd
                        .spawn(other.machine, take_over(other, handle.clone(), belief.clone(), term, copies));
                }
            } else {
                let other = pick(&alike);
                crowd.spawn(other.machine, use_handle(other, handle, belief, term));
            }
        }
        return false;
    }
    (plan.has(Feature::Alone) || chance(0.7))
        && matches!(cancellable(guard.unlock()).await, Some(Ok(Released::Released)))
}

/// Renews and releases a lock that another process took. Its lease covers at least the true times of `term`.
async fn use_handle(process: Rc<Process>, handle: Handle, belief: Belief, mut term: (Duration, Duration)) {
    let plan = plan();
    trace!("has the handle of {}", short(belief.id));
    let believed = Belief { until: now(), ..belief }.adopt();
    for _ in 0..fastrand::u8(..3) {
        let (sent, began) = (now(), elapsed());
        match process.locks.renew(&handle, plan.ttl).await {
            Ok(Renewal::Renewed(left)) => {
                believed.until(trusted_until(sent, left));
                term.1 = Machine::current().true_time(trusted_until(sent, left));
            }
            Ok(Renewal::Lost) => {
                checks::check_lost_handle(&handle, belief.id, &process.layout, began, term);
                break;
            }
            Err(error) => check_error(&error, began),
        }
        sleep(span(plan.latency / 10, plan.storm / 30)).await;
    }
    drop(believed);
    release_handle(&process, &handle, belief.id).await;
}

/// Continues a hold under a claim of its own.
async fn take_over(
    process: Rc<Process>,
    handle: Handle,
    former: Belief,
    term: (Duration, Duration),
    copies: u8,
) {
    trace!("takes over {}", short(former.id));
    let (mutex, began) =
        (process.locks.mutex(former.name.as_bytes()).mode(former.mode).ttl(plan().ttl), elapsed());
    let may_split = (copies > 1 || plan().has(Feature::Breaks)) && !matches!(process.layout, Layout::Node(_));
    match cancellable(mutex.take_over(&handle)).await {
        Some(Ok(guard)) => {
            let belief = Belief::of(&guard, &process.layout);
            if matches!(process.layout, Layout::Quorum(_)) {
                checks::cannot_reclaim(belief.id);
            }
            let (lease, believed) = ((belief.until, elapsed()), belief.inherit(former.token));
            Holding { guard: &guard, believed, lease }
                .keep_until(&process.layout, sleep(choose_length()))
                .await;
        }
        // A changing ring refuses.
        Some(Err(_)) if process.layout.step(true) != process.layout => {}
        Some(Err(error)) if error.grace_left().is_some() => checks::check_waited(began),
        Some(Err(error)) if error.kind() == ErrorKind::Unknown && may_split => {}
        Some(Err(error)) if error.kind() != ErrorKind::Lost => check_error(&error, began),
        Some(Err(_)) if copies == 1 => {
            // From the revocation on, the lease has this mutex's TTL, which may be less than the handle had left.
            let term = (term.0, term.1.min(began + plan().ttl));
            checks::check_lost_handle(&handle, former.id, &process.layout, began, term);
        }
        _ => {}
    }
    release_handle(&process, &handle, former.id).await;
}

async fn release_handle(process: &Process, handle: &Handle, id: ClaimId) {
    // After a failover, a stale queue may hand the lock to the claim, whose process thinks that it is still in use.
    // A changing ring cannot tell which attempt a handle means once that has lost its majority in a quorum.
    let hides_attempt = matches!(&process.layout, Layout::Ring(old, _) if matches!(**old, Layout::Quorum(_)));
    if process.store.guarantees().lost_at_failover || hides_attempt {
        checks::excuse_after_failover(id);
    }
    trace!("releases {} by its handle", short(handle.claim_id()));
    until_answered(|| process.locks.release(handle)).await;
}
