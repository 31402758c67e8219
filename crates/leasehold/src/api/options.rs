//! The options of a lock, declared once for every type that has them.
//!
//! To add an option, add a field with its default, and a method to `option_methods!`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::default_limits::{DefaultLimits, Limit};
use crate::acquire::options::Callback;
use crate::acquire::retry::Retry;
use crate::store::check_ttl_of;
use crate::store::grace::GraceWait;
use crate::store::lease::DEFAULT_TTL;
use crate::types::{Error, Fairness, Guarantees, Name, Owner, Replication, Result, Ticket};

/// How a lock is acquired and held.
///
/// [`Mutex`](crate::Mutex), [`MutexSet`](crate::MutexSet) and their [`blocking`](crate::blocking) versions
/// have the same builder methods. Use this type to share options between locks, or to set the
/// [defaults](crate::Locks::default_options) of all. Invalid values are reported when locking.
///
/// ```
/// use std::time::Duration;
///
/// let options = leasehold::LockOptions::new().ttl(Duration::from_secs(10)).label("nightly billing");
/// let locks = leasehold::blocking::connect("memory:")?;
/// let _one = locks.mutex("bill").options(options.clone()).lock()?;
/// let _both = locks.all(["a", "b"]).options(options).lock()?;
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct LockOptions {
    pub(super) ttl: Duration,
    pub(super) ttl_origin: TtlOrigin,
    pub(super) beyond_grace: bool,
    pub(super) renew: bool,
    pub(crate) max_hold: Option<Duration>,
    pub(super) label: Option<String>,
    pub(super) metadata: BTreeMap<String, String>,
    pub(super) retry: Retry,
    pub(crate) max_wait: Option<Duration>,
    pub(crate) wait_for_store: bool,
    /// Whether the caller stands in an election, where a quick failover matters more than taking turns.
    pub(super) is_candidate: bool,
    /// Set for one call of a job or the command, whose deadline a grace period postpones.
    pub(super) grace_wait: Option<GraceWait>,
    pub(crate) max_queue: Option<u32>,
    pub(super) on_wait: Option<Callback<Ticket>>,
    pub(super) on_outage: Option<Callback<Error>>,
    pub(super) owner: Option<Owner>,
    pub(super) deadlock_after: Duration,
    pub(super) tell_after: Duration,
    pub(super) fairness: Fairness,
    /// The replication to wait for, and whether it is required.
    pub(super) replicas: Option<(Replication, bool)>,
    /// Whether `replicas_on_disk` came before there was a replication for it to change.
    pub(super) ignores_on_disk: bool,
    pub(crate) default_limits: DefaultLimits,
}

/// Who has set the TTL, which decides what happens if it is longer than the store's grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TtlOrigin {
    /// It is cut to the grace, if it is renewed.
    Default,
    /// Like the default, and otherwise renewals make up the full time.
    Keyed,
    /// It is never cut.
    Caller,
}

/// The lease that some options ask of one store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    pub(super) ttl: Duration,
    pub(super) renew: bool,
    pub(super) max_hold: Option<Duration>,
    /// What `ttl` would be without a grace period, if that is longer.
    pub(super) uncut_ttl: Option<Duration>,
}

impl Default for LockOptions {
    fn default() -> Self {
        Self {
            ttl: DEFAULT_TTL,
            ttl_origin: TtlOrigin::Default,
            beyond_grace: false,
            renew: true,
            max_hold: None,
            label: None,
            metadata: BTreeMap::new(),
            retry: Retry::default(),
            max_wait: None,
            wait_for_store: false,
            is_candidate: false,
            grace_wait: None,
            max_queue: None,
            on_wait: None,
            on_outage: None,
            owner: None,
            deadlock_after: Duration::from_secs(1),
            tell_after: Duration::from_secs(10),
            fairness: Fairness::Fifo,
            replicas: None,
            ignores_on_disk: false,
            default_limits: DefaultLimits::default(),
        }
    }
}

/// Expands to builder methods, in the `impl` of a type with `fn configure(self, FnOnce(&mut LockOptions))`.
///
/// The arguments select groups: `common`, `fairness` (not for sets) and `options` (not for `LockOptions`).
macro_rules! option_methods {
    (common) => {
        /// Sets how long the lock outlives its last renewal, and thus how long a crashed holder can block
        /// others. Some stores [take longer](crate::store::Guarantees::free_after) to free the lock. On Consul, it can
        /// take more than three TTLs.
        ///
        /// A TTL outside the store's range ([`Guarantees`](crate::store::Guarantees)) is an error when locking. That
        /// takes no I/O, unless the store has yet to connect.
        ///
        /// # Default
        /// 30 s, renewed every 3 s. Failed renewals are retried until the lease expires. If the store's
        /// [grace period](crate::store::Guarantees::grace) is shorter, a lock that is renewed takes that instead.
        #[must_use = "this returns the changed value"]
        pub fn ttl(self, ttl: Duration) -> Self {
            self.configure(|options| options.set_ttl(ttl))
        }

        /// Sets whether a TTL or an extension may be longer than the store's
        /// [grace period](crate::store::Guarantees::grace). **Such a lease is not protected**: after a restart or
        /// failover, a second holder can get the lock. Without a length in the URL's `grace`, this has no effect.
        ///
        /// # Default
        /// False: a longer lease is `Invalid`.
        #[must_use = "this returns the changed value"]
        pub fn beyond_grace(self, allow: bool) -> Self {
            self.configure(|options| options.beyond_grace = allow)
        }

        /// Sets whether the lock is renewed in the background while its guard lives. Without renewal it
        /// expires after one TTL, and its guard may not notice if the store
        /// [loses the lock](crate#what-a-lock-cannot-promise) before that. If it does notice during a grace period,
        /// it reclaims the lock for the time that it has left.
        ///
        /// After a wait, both the lease and [`max_hold`](Self::max_hold) count from the waiter's last request. If
        /// that costs more than a tenth of the TTL, the lease is extended once in the background, up to `max_hold`.
        ///
        /// A hand-off grants at most 30 s. With a longer TTL, the call extends the lease before it returns. If that
        /// fails, it still returns the guard, and retries in the background.
        ///
        /// # Default
        /// True, because work often takes longer than expected.
        #[must_use = "this returns the changed value"]
        pub fn renew(self, renew: bool) -> Self {
            self.configure(|options| {
                options.renew = renew;
                options.default_limits.remove($crate::api::default_limits::Limit::Renew);
            })
        }

        /// Limits how long the lock can be held, regardless of renewals. The guard is then lost
        /// ([`Loss::MaxHold`](crate::Loss::MaxHold)) and the store frees the lock. With
        /// [`Fairness::LocalFirst`](crate::Fairness::LocalFirst) the limit applies to each holder.
        ///
        /// # Default
        /// No limit: a stuck holder keeps the lock while its process runs.
        #[must_use = "this returns the changed value"]
        pub fn max_hold(self, limit: Duration) -> Self {
            self.configure(|options| {
                options.max_hold = Some(limit);
                options.default_limits.remove($crate::api::default_limits::Limit::MaxHold);
            })
        }

        /// Describes why the lock is held. Counts towards the 4 KiB of [`metadata`](Self::metadata).
        ///
        /// # Default
        /// None.
        #[must_use = "this returns the changed value"]
        pub fn label(self, label: impl Into<String>) -> Self {
            self.configure(|options| options.label = Some(label.into()))
        }

        /// Adds a key and value to show with the lock. More than 4 KiB in total is an error when locking,
        /// before any I/O.
        ///
        /// # Default
        /// None.
        #[must_use = "this returns the changed value"]
        pub fn metadata(self, key: impl Into<String>, value: impl Into<String>) -> Self {
            self.configure(|options| drop(options.metadata.insert(key.into(), value.into())))
        }

        /// Sets how often a waiter polls a store that cannot wake it, and when it gives up. A queued waiter
        /// does not poll, but still gives up when the policy's last attempt would have been due.
        ///
        /// # Default
        /// Exponential back-off from 4 ms to 256 ms with full jitter, forever.
        #[must_use = "this returns the changed value"]
        pub fn retry(self, retry: $crate::Retry) -> Self {
            self.configure(|options| {
                options.retry = retry;
                options.default_limits.remove($crate::api::default_limits::Limit::Retry);
            })
        }

        /// Limits the wait for the lock: the call then fails with `Busy`. Zero
        /// means a single attempt. Any other limit shorter than the store's response time results in
        /// `Unknown`, even if the lock is free. `lock_for` takes the shorter of this limit and its own.
        /// The default [grace period](crate#the-grace-period) does not count towards the limit.
        ///
        /// A call may return a guard shortly after the limit, if the lock is handed over while it leaves the
        /// queue. This keeps an overloaded lock in use. [`Mutex::lock_for`](crate::Mutex::lock_for) and
        /// [`MutexSet::lock_for`](crate::MutexSet::lock_for) say how late that can be, and when a release at the
        /// last moment can be missed.
        ///
        /// # Default
        /// No limit other than the [`retry`](Self::retry) policy.
        #[must_use = "this returns the changed value"]
        pub fn max_wait(self, limit: Duration) -> Self {
            self.configure(|options| {
                options.max_wait = Some(limit);
                options.default_limits.remove($crate::api::default_limits::Limit::MaxWait);
            })
        }

        /// Sets whether to wait for an unreachable store as for a busy lock: forever, unless `lock_for`,
        /// [`max_wait`](Self::max_wait) or the [`retry`](Self::retry) policy sets a limit. If the store is
        /// still unreachable then, the error says so. `try_lock` never waits for an unreachable store.
        ///
        /// For a wait without a limit, a rejection with a [passing cause](crate::Error::with_passing_cause) also counts as an
        /// outage, once the store has served any claim of these [`Locks`](crate::Locks).
        /// The waiter then queues anew.
        ///
        /// # Default
        /// False: locking fails with [`Unavailable`](crate::ErrorKind::Unavailable) as soon as the store is found
        /// to be unreachable, or with `Unknown` if a request went unanswered. A waiter that has found the lock busy
        /// tolerates an outage of at least 30 s or one TTL, whichever is longer.
        /// True for an [`Election`](crate::Election).
        #[must_use = "this returns the changed value"]
        pub fn wait_for_store(self, wait: bool) -> Self {
            self.configure(|options| options.wait_for_store = wait)
        }

        /// Fails with [`QueueFull`](crate::ErrorKind::QueueFull) if `limit` waiters are already queued. A store
        /// [without a queue](crate::store::Guarantees::has_queue) ignores the limit, which is logged as a warning once.
        ///
        /// During the default [grace period](crate#the-grace-period), only the calls of these [`Locks`](crate::Locks)
        /// are counted. As many may wait as could hold the lock together, plus `limit`. Readers are not limited then.
        ///
        /// # Default
        /// No limit.
        #[must_use = "this returns the changed value"]
        pub fn max_queue(self, limit: u32) -> Self {
            self.configure(|options| {
                options.max_queue = Some(limit);
                options.default_limits.remove($crate::api::default_limits::Limit::MaxQueue);
            })
        }

        /// Sets a callback that receives the waiter's position: on joining the queue, and whenever the store
        /// reports it again (at most every few seconds). It runs in the waiter's task, so keep it short.
        ///
        /// # Default
        /// None.
        #[must_use = "this returns the changed value"]
        pub fn on_wait(self, callback: impl Fn(&$crate::types::Ticket) + Send + Sync + 'static) -> Self {
            let callback = $crate::acquire::options::Callback(std::sync::Arc::new(callback));
            self.configure(|options| options.on_wait = Some(callback))
        }

        /// Sets a callback that receives the store's error when a waiter meets an outage and goes on waiting
        /// (see [`wait_for_store`](Self::wait_for_store)). It runs in the waiter's task, so keep it short.
        ///
        /// # Default
        /// None. The error is logged either way.
        #[must_use = "this returns the changed value"]
        pub fn on_outage(self, callback: impl Fn(&$crate::types::Error) + Send + Sync + 'static) -> Self {
            let callback = $crate::acquire::options::Callback(std::sync::Arc::new(callback));
            self.configure(|options| options.on_outage = Some(callback))
        }

        /// Names the unit of work that takes the lock, which shows it to others and enables deadlock
        /// detection. If owners in any number of processes wait for each other in a cycle, the last one to
        /// start waiting gets [`Deadlock`](crate::ErrorKind::Deadlock) with a description of the cycle. Its
        /// claim is withdrawn, and the others continue once it releases its locks.
        ///
        /// Detection needs a store with a queue ([`Guarantees::fifo`](crate::store::Guarantees)), because a polling
        /// waiter is invisible to others. A claim with an owner always joins that queue, regardless of
        /// [`Fairness`](crate::Fairness). Cycles that span stores or involve waits for anything but a lock
        /// are not detected.
        ///
        /// # Default
        /// None: the claim takes no part in deadlock detection.
        #[must_use = "this returns the changed value"]
        pub fn owner(self, owner: &$crate::types::Owner) -> Self {
            self.configure(|options| options.owner = Some(owner.clone()))
        }

        /// Sets how long a waiter with an [`owner`](Self::owner) is queued before it checks for a deadlock.
        /// It then checks every 3 s, or less often behind more than 100 waiters. With `Duration::MAX` it never
        /// checks, and a cycle that it closes remains.
        ///
        /// With or without an owner, a wait inside a [`run`](crate::Mutex::run) of the same lock is logged after this time.
        ///
        /// # Default
        /// 1 s, so that most waits cost nothing. A check takes one request for each owner it reaches (at most
        /// 64), and reads a cycle twice.
        #[must_use = "this returns the changed value"]
        pub fn deadlock_after(self, wait: Duration) -> Self {
            self.configure(|options| options.deadlock_after = wait)
        }

        /// Sets when a waiter first logs `still waiting`, with the holder and its own position (see
        /// [`observe`](crate::observe)). The event repeats whenever the wait has doubled. If it has a
        /// subscriber and the store has been quiet for 5 s, it costs one read.
        ///
        /// # Default
        /// 10 s.
        #[must_use = "this returns the changed value"]
        pub fn tell_after(self, wait: Duration) -> Self {
            self.configure(|options| options.tell_after = wait)
        }

        /// Waits after each grant or hand-off until `count` replicas have acknowledged it, for at most
        /// `timeout` or a third of the TTL. The lock is held either way, and
        /// [`Guard::replicas`](crate::Guard::replicas) returns the number of acknowledgements.
        ///
        /// This makes a failover less likely to lose the lock, but guarantees nothing: another replica may be
        /// promoted, a replica may lose its memory, and renewals do not wait. Only a resource that checks the
        /// [fencing token](crate::Guard::fencing_token) is safe.
        ///
        /// The URL option `replicas=N` is stronger than this method. It makes every grant and renewal wait, and
        /// together with `grace` it does keep a lock safe through a failover, if N is the total number of
        /// replicas. See `docs/reference/grace.md`.
        ///
        /// # Default
        /// No waiting, and no cost.
        ///
        /// # Errors
        /// Reported when locking, and the lock is released: `Invalid` for a count or timeout of zero,
        /// `Unsupported` on stores other than Redis, `Lost` if the lock was gone before the wait began.
        ///
        /// # Round trips
        /// One more per grant. Each concurrent wait opens a dedicated connection.
        #[must_use = "this returns the changed value"]
        pub fn replicas(self, count: u32, timeout: Duration) -> Self {
            self.configure(|options| options.set_replicas(count, timeout, false))
        }

        /// Like [`replicas`](Self::replicas), but releases the lock and fails with `Unavailable` (or
        /// `Unknown`) unless `count` replicas are known to have acknowledged it in time.
        ///
        /// # Default
        /// Not required.
        #[must_use = "this returns the changed value"]
        pub fn require_replicas(self, count: u32, timeout: Duration) -> Self {
            self.configure(|options| options.set_replicas(count, timeout, true))
        }

        /// Sets whether replicas must also write the lock to disk before they count. Needs `WAITAOF` (Redis
        /// 7.2, Valkey) and replicas with an append-only file. Has an effect only when called after
        /// [`replicas`](Self::replicas) or [`require_replicas`](Self::require_replicas). Otherwise locking logs a
        /// warning, once.
        ///
        /// # Default
        /// False.
        #[must_use = "this returns the changed value"]
        pub fn replicas_on_disk(self, on_disk: bool) -> Self {
            self.configure(|options| {
                options.ignores_on_disk = on_disk && options.replicas.is_none();
                if let Some((replication, _)) = &mut options.replicas {
                    replication.on_disk = on_disk;
                }
            })
        }
    };
    (fairness) => {
        /// Sets which waiter gets the lock next; see [`Fairness`](crate::Fairness). Sets of locks ignore it.
        ///
        /// # Default
        /// `Fifo`: waiters are served in order of arrival, if the store [keeps that order](crate::store::Guarantees::fifo).
        #[must_use = "this returns the changed value"]
        pub fn fairness(self, fairness: $crate::types::Fairness) -> Self {
            self.configure(|options| options.fairness = fairness)
        }
    };
    (options) => {
        /// Replaces all options, including those set earlier.
        #[must_use = "this returns the changed value"]
        pub fn options(self, options: LockOptions) -> Self {
            self.configure(|current| *current = options)
        }
    };
    ($first:ident, $($rest:ident),+) => {
        option_methods!($first);
        option_methods!($($rest),+);
    };
}
pub(super) use option_methods;

impl LockOptions {
    /// Returns the default options.
    pub fn new() -> Self {
        Self::default()
    }

    option_methods!(common, fairness);

    fn configure(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    /// The same as the defaults of all handles.
    pub(super) fn into_defaults(self) -> Self {
        let limits = [
            self.max_wait.map(|_| Limit::MaxWait),
            (!self.retry.is_endless()).then_some(Limit::Retry),
            self.max_queue.map(|_| Limit::MaxQueue),
            self.max_hold.map(|_| Limit::MaxHold),
            (!self.renew).then_some(Limit::Renew),
        ];
        Self { default_limits: DefaultLimits::new(limits.into_iter().flatten()), ..self }
    }

    pub(super) fn set_ttl(&mut self, ttl: Duration) {
        (self.ttl, self.ttl_origin) = (ttl, TtlOrigin::Caller);
    }

    /// Fits the lease to a store, or says why that refuses it.
    pub(crate) fn terms(&self, name: &Name, guarantees: &Guarantees) -> Result<Terms> {
        // A stuck holder never releases, so the lock must expire in the store.
        let ttl = self.max_hold.map_or(self.ttl, |limit| self.ttl.min(limit.max(guarantees.least_ttl)));
        let terms = Terms { ttl, renew: self.renew, max_hold: self.max_hold, uncut_ttl: None };
        let is_too_long = guarantees.has_grace_length() && ttl > guarantees.most_ttl;
        let cut = Terms { ttl: guarantees.most_ttl, uncut_ttl: Some(ttl), ..terms };
        match self.ttl_origin {
            TtlOrigin::Default | TtlOrigin::Keyed if is_too_long && self.renew => Ok(cut),
            TtlOrigin::Keyed if is_too_long => Ok(Terms { renew: true, max_hold: Some(ttl), ..cut }),
            _ => check_ttl_of(guarantees, name, self.ttl, self.beyond_grace || !is_too_long).map(|()| terms),
        }
    }

    /// Whether a claim's record says more than which process has sent it.
    pub(super) fn adds_to_record(&self) -> bool {
        self.owner.is_some() || self.label.is_some() || !self.metadata.is_empty()
    }

    /// Removes every limit on waiting and holding.
    pub(super) fn clear_limits(&mut self) {
        (self.max_wait, self.max_queue, self.retry) = Default::default();
        (self.max_hold, self.renew) = (None, true);
    }

    pub(super) fn set_replicas(&mut self, count: u32, timeout: Duration, is_required: bool) {
        let on_disk = self.replicas.is_some_and(|(replication, _)| replication.on_disk);
        self.replicas = Some((Replication::new(count, timeout).on_disk(on_disk), is_required));
    }
}
