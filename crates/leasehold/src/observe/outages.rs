//! Logs when a store becomes unavailable and when it is back, from the outcomes of requests.
//!
//! An outage begins when a request fails although it was sent after another had failed, so a harmless reconnection is
//! none. It ends when a request succeeds that was sent after the latest failure.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::catalog::TARGET;
use super::observer::millis;
use super::throttle::Throttle;
use crate::clock::task::{catch_panic, locked};
use crate::clock::{Clock, Instant};
use crate::store::Store;
use crate::types::{Error, Name, Setback};

/// The most servers whose failures are tracked at once.
const MAX_SERVERS: usize = 16;
/// The most causes that one outage logs. Rejections count separately, so that no other cause can hide them.
const MAX_CAUSES: usize = 3;
/// Requests without a reply are no outage for this long, because each may have used another of the old connections.
const RECONNECTION: Duration = Duration::from_millis(250);
/// After this time without another, a failure that was not logged is forgotten.
const MAX_IDLE: Duration = Duration::from_secs(60);

/// A request that is about to be sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    /// The number of the latest failure before it, or 0 if the store was healthy.
    after: u64,
}

/// A full store rejects claims, but goes on serving the other requests. A read-only one still serves reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Claim,
    Read,
    Other,
}

/// The outages of one store.
#[derive(Debug)]
pub(crate) struct Outages {
    store: Arc<dyn Store>,
    clock: Clock,
    /// The number of the latest failure, or 0 while no server is failing. A healthy store's requests read only this.
    latest: AtomicU64,
    state: Mutex<State>,
    starts: Throttle,
}

#[derive(Debug, Default)]
struct State {
    failures: u64,
    servers: Vec<FailingServer>,
}

impl State {
    fn forget_isolated_failures(&mut self, now: Instant) {
        self.servers.retain(|it| !it.causes.is_empty() || now.since(it.latest.at) < MAX_IDLE);
    }
}

#[derive(Clone, Copy, Debug)]
struct Failure {
    number: u64,
    at: Instant,
}

#[derive(Debug)]
struct FailingServer {
    /// One of its locks. Unlike the number of a group, a name also leads to the server's successor after a failover.
    name: Name,
    location: Arc<str>,
    first: Failure,
    latest: Failure,
    failures: u64,
    rejects_only_claims: bool,
    /// Whether the latest failure was that of a read.
    fails_reads: bool,
    /// The causes that were logged. Empty until the start is logged.
    causes: Vec<Error>,
}

impl FailingServer {
    fn is_outage(&self, request: Request, error: &Error) -> bool {
        let may_be_reconnecting = error.is_unanswered() && self.latest.at.since(self.first.at) < RECONNECTION;
        request.after >= self.first.number && !may_be_reconnecting
    }

    fn is_new_cause(&self, error: &Error) -> bool {
        let mut alike = self.causes.iter().filter(|cause| cause.is_transient() == error.is_transient());
        alike.clone().count() < MAX_CAUSES && alike.all(|cause| cause.what() != error.what())
    }

    fn is_back(&self, request: Request, kind: RequestKind) -> bool {
        let would_have_failed = match kind {
            RequestKind::Claim => true,
            RequestKind::Read => self.fails_reads,
            RequestKind::Other => !self.rejects_only_claims,
        };
        request.after >= self.latest.number && would_have_failed
    }
}

impl Outages {
    pub(crate) fn new(store: Arc<dyn Store>, clock: Clock) -> Self {
        Self { store, clock, latest: AtomicU64::new(0), state: Mutex::default(), starts: Throttle::default() }
    }

    #[inline]
    pub(crate) fn request(&self) -> Request {
        Request { after: self.latest.load(Ordering::Relaxed) }
    }

    /// Records the outcome of a request for the lock `name`. No mutex may be locked, because this method can log.
    #[inline]
    pub(crate) fn record(&self, request: Request, kind: RequestKind, name: &Name, error: Option<&Error>) {
        if request.after != 0 || error.is_some() {
            self.record_in_trouble(request, kind, name, error);
        }
    }

    #[cold]
    fn record_in_trouble(&self, request: Request, kind: RequestKind, name: &Name, error: Option<&Error>) {
        catch_panic(|| match error.map(|error| (error, error.setback())) {
            // A store that is in a grace period has answered.
            None | Some((_, Setback::Grace(_))) => self.answered(request, kind, name),
            Some((error, _)) if error.is_cut_short() || error.innermost().is_about_one_lock() => {}
            // The error concerns only this request.
            Some((error, Setback::Final)) if !error.has_passing_cause() => {}
            Some((error, Setback::Outage | Setback::Final)) => {
                self.failed(request, kind, name, error.innermost());
            }
        });
    }

    fn failed(&self, request: Request, kind: RequestKind, name: &Name, error: &Error) {
        let now = self.clock.now();
        let group = self.store.outage_group(name);
        let is_rejected_claim = kind == RequestKind::Claim && !error.is_transient();
        let mut state = locked(&self.state);
        state.forget_isolated_failures(now);
        state.failures += 1;
        self.latest.store(state.failures, Ordering::Relaxed);
        let failure = Failure { number: state.failures, at: now };
        let Some(server) = state.servers.iter_mut().find(|it| self.store.outage_group(&it.name) == group)
        else {
            if state.servers.len() < MAX_SERVERS {
                state.servers.push(FailingServer {
                    name: name.clone(),
                    location: error.store().map_or_else(|| self.store.location(), Arc::from),
                    first: failure,
                    latest: failure,
                    failures: 1,
                    rejects_only_claims: is_rejected_claim,
                    fails_reads: kind == RequestKind::Read,
                    causes: Vec::new(),
                });
            }
            return;
        };
        server.latest = failure;
        server.failures += 1;
        server.rejects_only_claims &= is_rejected_claim;
        server.fails_reads = kind == RequestKind::Read;
        if !server.is_outage(request, error) || !server.is_new_cause(error) {
            return;
        }
        let is_start = server.causes.is_empty();
        if is_start && self.starts.admit(now).is_none() {
            return;
        }
        server.causes.push(error.clone());
        let store = server.location.clone();
        let outage_ms = millis(now.since(server.first.at));
        drop(state);
        let error = error.brief();
        if is_start {
            tracing::info!(target: TARGET, parent: None, %store, %error, "store unavailable");
        } else {
            tracing::info!(target: TARGET, parent: None, %store, outage_ms, %error, "store still unavailable");
        }
    }

    fn answered(&self, request: Request, kind: RequestKind, name: &Name) {
        let now = self.clock.now();
        let group = self.store.outage_group(name);
        let mut state = locked(&self.state);
        state.forget_isolated_failures(now);
        let is_back =
            |it: &FailingServer| it.is_back(request, kind) && self.store.outage_group(&it.name) == group;
        let ended = state.servers.iter().position(is_back).map(|index| state.servers.swap_remove(index));
        if state.servers.is_empty() {
            self.latest.store(0, Ordering::Relaxed);
        }
        drop(state);
        let Some(server) = ended.filter(|server| !server.causes.is_empty()) else { return };
        let outage = now.since(server.first.at);
        tracing::info!(
            target: TARGET,
            parent: None,
            store = %server.location,
            after = %format_args!("{outage:.1?}"),
            outage_ms = millis(outage),
            last_failure_ms = millis(now.since(server.latest.at)),
            failures = server.failures,
            "store available again"
        );
    }
}
