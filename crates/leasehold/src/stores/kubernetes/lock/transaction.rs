//! Reads a Lease, applies a rule, and writes the result unless the Lease has changed meanwhile.

use std::sync::Arc;
use std::time::Duration;

use reqwest::Method;
use serde_json::Value as Json;
use tokio::sync::MutexGuard;

use super::cache::{Lock, Reading, Source};
use super::rules::Edit;
use crate::clock::host::{self, Branch};
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::stores::common::hedge::hedged;
use crate::stores::common::http::Connections;
use crate::stores::kubernetes::client::connection::{Client, Lane, Outcome, Reply, Request};
use crate::stores::kubernetes::client::error::{has_timed_out, write_hangs};
use crate::types::{ClaimId, Error, Result};

/// How long a task waits for the others of its process that use the same Lease.
const MAX_TURN_WAIT: Duration = Duration::from_secs(1);
/// The initial and the maximum limit on the random pause after a conflict. The limit doubles each time.
const BACKOFF: [Duration; 2] = [Duration::from_millis(4), Duration::from_millis(250)];
/// The maximum age of a cached reading on which a write is based. An older reading tells the server's time
/// too vaguely, and would allow this race:
/// 1. the cluster's etcd is restored, and loses our hold;
/// 2. a rival is granted, and its write gets the version that we remember;
/// 3. our release overwrites that grant, and a third claim gets the lock too.
const MAX_GUESS_AGE: Duration = Duration::from_secs(10);
/// How many connections a renewal can try within its timeout.
const CONNECTIONS_PER_RENEWAL: u32 = 4;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// A transaction for a `Claim` or for `Other` starts with a read.
    Claim {
        is_exclusive: bool,
        wanted_until: Instant,
    },
    Other,
    /// A `Renewal` or `Release` starts from the latest reading, if that reading is recent and shows that the
    /// claim holds the lock.
    Renewal(ClaimId),
    Release(ClaimId),
}

#[derive(Clone, Debug)]
pub(crate) struct Transaction {
    pub(crate) client: Arc<Client>,
    pub(crate) lock: Arc<Lock>,
    pub(crate) purpose: Purpose,
    /// The limit for each request, and for starting over.
    pub(crate) timeout: Duration,
    /// A connection outside the pool that the requests use, as in [`Request`].
    pub(crate) via: Option<Connections>,
}

impl Transaction {
    /// Returns the reply of `rule`, and the Lease afterwards.
    pub(crate) async fn run<T: Send>(
        self,
        rule: impl Fn(&mut Edit) -> Result<T> + Sync,
    ) -> Result<(T, Arc<Reading>)> {
        if self.lane() != Lane::Renewals {
            return self.apply(&rule).await;
        }
        let patience = self.timeout / CONNECTIONS_PER_RENEWAL;
        hedged(Box::pin(self.apply(&rule)), patience, || Box::pin(self.apply_by_detour(&rule, patience)))
            .await
    }

    /// Tries one connection after another with a read, and then writes only once. On a slow server, a series of
    /// abandoned writes would make each other conflict.
    async fn apply_by_detour<T>(
        &self,
        rule: &impl Fn(&mut Edit) -> Result<T>,
        patience: Duration,
    ) -> Result<(T, Arc<Reading>)> {
        let started = clock::now().minus(patience);
        let mut detour = self.client.detour.lock().await;
        let via = loop {
            let next = clock::now().plus(patience);
            let via = Some(detour.take().map_or_else(|| self.client.pool.separate(), Ok)?);
            let probe = Self { via, timeout: patience, ..self.clone() };
            if probe.read().await.is_ok() {
                break probe.via;
            }
            clock::sleep_until(next).await;
        };
        let second = Self { via, ..self.clone() };
        let reply = second.apply(rule).await?;
        *detour = second.via;
        self.client.overtaken(started);
        Ok(reply)
    }

    async fn apply<T>(&self, rule: &impl Fn(&mut Edit) -> Result<T>) -> Result<(T, Arc<Reading>)> {
        let mut since = clock::now();
        let _turn = match self.lane() {
            Lane::Renewals => None,
            Lane::Claims | Lane::Others => {
                clock::timeout_at(since.plus(MAX_TURN_WAIT), self.take_turn()).await
            }
        };
        let deadline = clock::now().plus(self.timeout);
        let (mut may_guess, mut backoff) = (true, BACKOFF[0]);
        loop {
            // A reply to another task is as good as a read, if its request was sent after this call began.
            let is_current = |reading: &Reading| reading.source != Source::Watch && reading.time.sent > since;
            let (base, is_guess) = match self.lock.latest() {
                Some(reading) if is_current(&reading) => (reading, false),
                Some(reading) if may_guess && self.is_good_guess(&reading) => (reading, true),
                _ => (self.read().await?, false),
            };
            may_guess = false;
            let mut edit = Edit::new(base.lease.clone(), base.time.at(clock::now()));
            match rule(&mut edit) {
                // The caller would give up during this write. Its release would then need a tombstone, which is as
                // hard to store as the reservation, and its next call would have to wait for that release.
                Ok(reply) if edit.only_reserves && self.ends_within_a_round_trip(&base) => {
                    return Ok((reply, base));
                }
                Ok(reply) if edit.is_changed => {
                    let only_reserves = edit.only_reserves;
                    if let Some(written) = self.write(&base, edit).await? {
                        return Ok((reply, written));
                    }
                    // The read has shown that the claim must wait. Starting over could hide that from its caller:
                    // 1. nearer readers change the Lease between each read and the write of the reservation;
                    // 2. the call fails at its timeout, as if the server were down.
                    // The waiter soon tries again, because the Lease lacks the reservation that its ticket expects.
                    if only_reserves {
                        host::reached(Branch::KubernetesConflict);
                        return Ok((reply, base));
                    }
                }
                // The cached reading may be stale and no write has confirmed it, so read the Lease.
                _ if is_guess => continue,
                reply => return reply.map(|reply| (reply, base)),
            }
            host::reached(Branch::KubernetesConflict);
            since = clock::now();
            if !is_guess {
                if since >= deadline {
                    return Err(Error::unavailable("other processes keep changing the Lease")
                        .about_one_lock()
                        .advise("a lock that is taken this often needs Redis, PostgreSQL or etcd"));
                }
                // The loser of a race for a mutex reads at once, and so finds the winner. A pause could
                // starve the loser's process:
                // 1. it pauses until the winner has finished, finds the lock free, and loses again;
                // 2. it keeps its turn meanwhile, so no claim of this process gets an answer.
                if !matches!(self.purpose, Purpose::Claim { is_exclusive: true, .. }) {
                    clock::sleep(clock::jitter(backoff)).await;
                }
            }
            backoff = (backoff * 2).min(BACKOFF[1]).min(self.timeout / 8);
        }
    }

    async fn take_turn(&self) -> (MutexGuard<'_, ()>, Option<MutexGuard<'_, ()>>) {
        let is_holder = self.lock.latest().is_some_and(|reading| self.is_holder_in(&reading));
        loop {
            let entered = clock::now();
            let lobby = if is_holder { None } else { Some(self.lock.lobby.lock().await) };
            let turn = self.lock.turn.lock().await;
            // A claim that has little time left goes to the back, to prevent this livelock under overload:
            // 1. the turn comes to the oldest claim, whose caller gives up during its write;
            // 2. the next turn comes to the next oldest, and nobody uses a grant.
            if !self.has_waited_too_long(entered) {
                return (turn, lobby);
            }
        }
    }

    /// Whether the requests of others have kept a claim waiting for longer than it has left.
    fn has_waited_too_long(&self, entered: Instant) -> bool {
        let Purpose::Claim { wanted_until, .. } = self.purpose else { return false };
        // A claim that finds the lock closed has its answer at once.
        let has_waited = self
            .lock
            .latest()
            .is_some_and(|reading| reading.time.sent > entered && !reading.lease.is_closed());
        has_waited && clock::now().since(entered) > wanted_until.since(clock::now())
    }

    /// Whether a claim's wait ends before another request like that for `reading` would be answered.
    fn ends_within_a_round_trip(&self, reading: &Reading) -> bool {
        let Purpose::Claim { wanted_until, .. } = self.purpose else { return false };
        wanted_until.since(clock::now()) < reading.time.received.since(reading.time.sent)
    }

    fn lane(&self) -> Lane {
        if matches!(self.purpose, Purpose::Renewal(_)) { Lane::Renewals } else { Lane::Claims }
    }

    fn is_good_guess(&self, reading: &Reading) -> bool {
        let is_recent = clock::now().since(reading.time.sent) < MAX_GUESS_AGE;
        is_recent && self.is_holder_in(reading)
    }

    /// Whether this transaction renews or releases a hold that `reading` shows, and that has not ended yet.
    fn is_holder_in(&self, reading: &Reading) -> bool {
        let (Purpose::Renewal(claim) | Purpose::Release(claim)) = self.purpose else { return false };
        reading.lease.find(claim).is_some_and(|it| it.until > reading.time.at(clock::now()).earliest)
    }

    async fn call(&self, method: Method, body: Option<Json>) -> Result<Reply> {
        let object = if method == Method::POST { String::new() } else { format!("/{}", self.lock.object) };
        let (path, via) = (self.client.leases(&object), self.via.clone());
        self.client.call(&Request { method, path, body, lane: self.lane(), timeout: self.timeout, via }).await
    }

    async fn read(&self) -> Result<Arc<Reading>> {
        let Reply { outcome, body, time } = self.call(Method::GET, None).await?;
        let object = match outcome {
            Outcome::NoSuchLease => Json::Null,
            // A write without the `uid` and the `resourceVersion` would have no precondition.
            _ if ["uid", "resourceVersion"].iter().all(|key| body["metadata"][key].is_string()) => body,
            _ => return Err(Error::rejected("the reply is not a Lease").advise("is this an API server?")),
        };
        self.lock.read(object, time, Source::Reply)
    }

    /// A claim writes only after a read, so its timeout shows that writes alone hang.
    fn explain_failed_write(&self, error: Error) -> Error {
        if !matches!(self.purpose, Purpose::Claim { .. }) || !has_timed_out(&error) {
            return error;
        }
        // This lasts through the claim's next read and write, so that a wait that ends meanwhile can report it.
        *locked(&self.lock.hangs_until) = Some(clock::now().plus(self.timeout).plus(self.timeout));
        write_hangs()
    }

    /// Writes the edited Lease. Returns `None` if the Lease has changed since the reading `base`.
    async fn write(&self, base: &Reading, edit: Edit) -> Result<Option<Arc<Reading>>> {
        let Edit { lease, now, extended, .. } = edit;
        let (method, source) =
            if lease.exists() { (Method::PUT, Source::Reply) } else { (Method::POST, Source::Creation) };
        let reply = self.call(method, Some(lease.into_object(now)?)).await;
        let Reply { outcome, body, time } = reply.map_err(|error| self.explain_failed_write(error))?;
        if outcome != Outcome::Done {
            return Ok(None);
        }
        let written = self.lock.read(body, time, source);
        let written =
            written.map_err(|error| Error::unknown("the Lease was not stored as sent").caused_by(error))?;
        if let Some(gap) = base.time.contradiction(&time).filter(|_| !extended.is_empty()) {
            let what = format!("the API server's clock has jumped, or differs from another's, by {gap:.1?}");
            return Err(Error::unknown(what).advise("synchronise the clocks of the API servers"));
        }
        if extended.iter().any(|claim| written.lease.find(*claim).is_none()) {
            return Err(Error::unknown(
                "the request arrived too late, or an admission webhook changed the Lease",
            ));
        }
        Ok(Some(written))
    }
}
