//! A caller of `Store`, which does everything that the contract allows.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join;
use leasehold::clock::{Instant, claim_id, now, sleep, timeout_at};
use leasehold::store::{Acquired, Claim, Grant, Held, Name, Renewal, Withdrawal, Woken};
use leasehold::{ErrorKind, Result};

use super::crowd::{cancellable, choose_mode};
use crate::backend::Layout;
use crate::checks::{self, Belief};
use crate::plan::{LONG_TTL, plan};
use crate::process::Process;
use crate::random::{chance, ms, pick, secs, span};
use crate::report::short;
use crate::stores::memory::describe;
use crate::trace;

/// The end of a lease, less the margin that the manual prescribes.
pub(super) fn trusted_until(sent: Instant, ttl: Duration) -> Instant {
    sent.plus(ttl.saturating_sub(ttl / 100 + ms(2)))
}

/// Repeats a release until the store answers. Returns whether it did so at once.
pub(super) async fn until_answered<T, F: Future<Output = Result<T>>>(release: impl Fn() -> F) -> bool {
    let mut backoff = ms(20);
    while release().await.is_err_and(|error| error.is_transient() || error.kind() == ErrorKind::Rejected) {
        sleep(backoff).await;
        backoff = (backoff * 2).min(secs(1));
    }
    backoff == ms(20)
}

/// Submits and releases one claim. After an answered release, sometimes uses it again.
pub(super) async fn call(process: &Rc<Process>) {
    let plan = plan();
    let claim = Claim::new(Name::new(pick(plan.names)).expect("a name"), claim_id(), plan.ttl);
    let claim =
        claim.with_mode(choose_mode(process)).with_queue(fastrand::bool()).with_renewals(fastrand::bool());
    if chance(0.15) {
        return release_in_flight(process, &claim).await;
    }
    loop {
        let held = acquire_and_hold(process, &claim).await;
        trace!("releases {}", short(held.id));
        let is_answered = until_answered(|| process.store.release(&held)).await && !held.suspect;
        if !(is_answered && plan.is_stormy() && chance(plan.reuse)) {
            return;
        }
        if fastrand::bool() {
            sleep(plan.long_delay()).await;
        }
    }
}

/// Resubmits a claim after cancellations and errors. Returns what to release.
async fn acquire_and_hold(process: &Process, claim: &Claim) -> Held {
    let (plan, store, mut is_suspect) = (plan(), &process.store, false);
    for round in 0..fastrand::u32(1..8) {
        if round > 0 && plan.is_stormy() && chance(0.15) {
            sleep(plan.long_delay()).await;
        }
        trace!("submits {} {:?} queue={}", short(claim.id), claim.mode, claim.queue);
        let sent = now();
        let reply = cancellable(store.acquire(claim)).await;
        trace!("gets {:?}", reply.as_ref().map(describe));
        let (grant, sent) = match reply {
            Some(Ok(Acquired::Granted(grant))) => (grant, sent),
            Some(Ok(Acquired::Queued(ticket))) if !is_suspect && ticket.ahead().is_some() && chance(0.25) => {
                // It ignores any hand-off during this time.
                sleep(span(plan.latency / 10, plan.storm / 15)).await;
                trace!("withdraws {}", short(claim.id));
                let sent = now();
                match cancellable(store.withdraw(&Held::queued(claim, ticket.session))).await {
                    Some(Ok(Withdrawal::Granted(grant))) => (grant, sent),
                    _ => break,
                }
            }
            Some(Ok(Acquired::Queued(ticket))) => {
                is_suspect |= ticket.ahead().is_none();
                match timeout_at(now().plus(plan.long_delay()), store.wait_for_grant(&ticket)).await {
                    Some(Woken::Granted { grant, sent }) => (grant, sent.boot),
                    _ => continue,
                }
            }
            Some(Err(error)) if !error.is_transient() || error.needs_new_claim() && chance(0.7) => break,
            other => {
                is_suspect |= other.is_none_or(|it| it.is_err_and(|it| it.kind() == ErrorKind::Unknown));
                continue;
            }
        };
        let mut held = Held::new(claim, &grant);
        (held.suspect, held.waiting) = (is_suspect, is_suspect && claim.queue);
        hold(process, claim, &mut held, &grant, sent).await;
        return held;
    }
    Held::unanswered(claim)
}

async fn hold(process: &Process, claim: &Claim, held: &mut Held, grant: &Grant, sent: Instant) {
    let (plan, layout, mut until) = (plan(), process.layout.clone(), trusted_until(sent, grant.ttl));
    let belief =
        Belief { layout, name: held.name.clone(), id: held.id, mode: held.mode, token: grant.token, until };
    let believed = belief.grant();
    for _ in 0..pick(&[1, 1, 1, 6]) {
        let is_long = plan.ttl < LONG_TTL && chance(0.15);
        let (min, max) =
            if is_long { (plan.ttl / 4, plan.ttl) } else { (plan.latency / 10, plan.storm / 15) };
        sleep(span(min, max)).await;
        let sent = now();
        let left = match fastrand::u8(..3) {
            _ if sent >= until => return,
            // A store with several nodes gives up the grant if a resent claim fails.
            0 if matches!(process.layout, Layout::Node(_)) => {
                let Some(left) = resend(process, claim, grant).await else {
                    return *held = Held::unanswered(claim);
                };
                left
            }
            1 => {
                // This call releases the rest of a lock that it finds lost, before it returns.
                let may_release = matches!(process.layout, Layout::Ring(..)) && plan.grace.is_none();
                if may_release {
                    believed.until(sent);
                }
                match renew(process, held).await {
                    Some(Renewal::Renewed(left)) => left,
                    None if !may_release => continue,
                    _ => return,
                }
            }
            _ => continue,
        };
        until = trusted_until(sent, left);
        believed.until(until);
        sleep(span(plan.latency / 10, plan.storm / 15)).await;
    }
}

/// Submits a holder's claim again. Returns the lease, if it has the same grant.
async fn resend(process: &Process, claim: &Claim, grant: &Grant) -> Option<Duration> {
    trace!("submits {} again", short(claim.id));
    let reply = process.store.acquire(claim).await;
    trace!("gets {}", describe(&reply));
    match reply {
        Ok(Acquired::Granted(again)) if again.token == grant.token => Some(again.ttl),
        _ => None,
    }
}

/// Asks for the usual lease or a longer one, or only whether the lock is still held.
async fn renew(process: &Process, held: &Held) -> Option<Renewal> {
    let (plan, mut held) = (plan(), held.clone());
    if chance(plan.extend) {
        held.extend = chance(0.7).then(|| plan.longer_lease());
        checks::extending(held.id, held.extend.unwrap_or(plan.ttl));
    }
    trace!("renews {} for {:?}", short(held.id), held.extend);
    cancellable(process.store.renew(&[held])).await?.pop()?.ok()
}

/// Releases a claim from another thread while it is being acquired, and never again.
async fn release_in_flight(process: &Rc<Process>, claim: &Claim) {
    trace!("submits {} queue={}, and releases it meanwhile", short(claim.id), claim.queue);
    let (held, latency) = (Held::unanswered(claim), plan().latency);
    let mut acquire = pin!(process.store.acquire(claim).fuse());
    // The acquire begins first.
    let early = timeout_at(now(), &mut acquire).await;
    let release = process.run(async move |process| {
        sleep(span(latency / 10, latency * 10)).await;
        trace!("releases {}", short(held.id));
        until_answered(|| process.store.release(&held)).await;
    });
    // A second acquire must wait for the first, or be refused.
    let again = async {
        if chance(0.3) {
            drop(process.store.acquire(claim).now_or_never());
        }
    };
    let acquire = async { if let Some(reply) = early { reply } else { acquire.await } };
    let (reply, ()) = join(acquire, async { join(again, release).await.1 }).await;
    trace!("gets {}", describe(&reply));
}
