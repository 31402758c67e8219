//! The observer of one store: its lock labels, the spans of its holds, and the reporting of releases.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Once, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tracing::Span;

use super::catalog::{LOCK_LABEL, OTHER_LOCKS, TARGET};
use super::keys::{Keys, count, describe, has_recorder, set};
use super::recent_hand_offs::RecentHandOffs;
use super::removals::Removals;
use super::throttle::{Throttles, warn_throttled};
use crate::clock::Clock;
use crate::clock::collections::HashMap;
use crate::clock::task::{catch_panic, locked};
use crate::store::Store;
use crate::types::{ClaimId, Error, Escaped, FencingToken, Held, Holder, Name, Released, stable_hash};

/// The maximum length of a store or lock label.
const MAX_LABEL_BYTES: usize = 128;

/// Maps a lock's name to its label.
type LabelFn = dyn Fn(&Name) -> Option<String> + Send + Sync;

/// The user's label function, and the labels that it has returned.
struct Labels {
    choose: Box<LabelFn>,
    limit: usize,
    known: Mutex<HashMap<String, Arc<Keys>>>,
    /// A panic in `choose` is logged once.
    panicked: Once,
    others: Arc<Keys>,
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Labels").field("most", &self.limit).finish_non_exhaustive()
    }
}

/// Reports metrics and events for the locks of one store.
#[derive(Debug)]
pub(crate) struct Observer {
    pub(super) clock: Clock,
    /// Without secrets.
    pub(super) location: Arc<str>,
    plain: Arc<Keys>,
    labels: OnceLock<Labels>,
    met_data: Once,
    /// Whether it has warned of work that returns a future.
    pub(super) met_future: AtomicBool,
    handed_over: Once,
    ignored_max_queue: Once,
    ignored_replicas_on_disk: Once,
    pub(super) hand_offs: Mutex<RecentHandOffs>,
    pub(super) throttles: Throttles,
    pub(super) removals: Option<Removals>,
    /// The spans of this process's traced holds, by the claim ID that others see. In an `Arc`, because
    /// cloning a span calls the subscriber.
    holds: Mutex<HashMap<ClaimId, Arc<Span>>>,
}

impl Observer {
    pub(crate) fn new(clock: Clock, location: Arc<str>, removals: Option<Removals>) -> Self {
        describe();
        Self {
            clock,
            plain: Arc::new(Keys::new(scheme(&location), None)),
            location,
            labels: OnceLock::new(),
            met_data: Once::new(),
            met_future: AtomicBool::new(false),
            handed_over: Once::new(),
            ignored_max_queue: Once::new(),
            ignored_replicas_on_disk: Once::new(),
            hand_offs: Mutex::default(),
            throttles: Throttles::default(),
            removals,
            holds: Mutex::default(),
        }
    }

    /// The store's address, without secrets.
    pub(crate) fn location(&self) -> &Arc<str> {
        &self.location
    }

    /// Labels locks with `choose`, up to `limit` distinct values. Only the first call has an effect.
    pub(crate) fn label(
        &self,
        limit: usize,
        choose: impl Fn(&Name) -> Option<String> + Send + Sync + 'static,
    ) {
        let others = Arc::new(Keys::new(scheme(&self.location), Some(OTHER_LOCKS)));
        let labels = Labels {
            choose: Box::new(choose),
            limit,
            known: Mutex::default(),
            panicked: Once::new(),
            others,
        };
        let _ = self.labels.set(labels);
    }

    /// The keys for the lock `name`. Runs the user's label function, so call it only on the user's thread.
    pub(crate) fn keys(&self, name: Option<&Name>) -> Arc<Keys> {
        let keys = self.choose_keys(name);
        keys.register();
        keys
    }

    /// Reports when a job last succeeded, if that is known. Runs the user's label function.
    #[allow(dead_code, reason = "only the feature `once` uses it")]
    pub(crate) fn last_success(&self, name: &Name, ended: Option<SystemTime>) {
        if let Some(ended) = ended.filter(|_| has_recorder()) {
            let seconds = ended.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
            set(&self.keys(Some(name)).last_success, seconds);
        }
    }

    /// Warns, once, of a busy lock that may be no lock at all. Most callers of `try_lock` discard its `Busy` error.
    pub(crate) fn found_busy(&self, name: &Name, holder: &Holder) {
        let any_key = || holder.quotes_value.then(|| format!("the lock is held by {holder}"));
        if let Some(warning) = holder.data_key_warning(&self.location).map(String::from).or_else(any_key) {
            self.met_data.call_once_force(|_| {
                catch_panic(|| tracing::warn!(target: "leasehold::mutex", lock = %name, "{warning}"));
            });
        }
    }

    /// Reports the first `refusal` that a grace period has caused in this client.
    pub(crate) fn grace_period(&self, refusal: &Error) {
        self.with_keys(None, |keys| count(&keys.grace_periods));
        let (store, reason) =
            (refusal.innermost().store().unwrap_or(&self.location), refusal.innermost().what());
        let left_ms = millis(refusal.grace_left().unwrap_or_default());
        catch_panic(
            || tracing::warn!(target: TARGET, parent: None, %store, left_ms, %reason, "grace period"),
        );
    }

    /// Warns, once, that the store has no queue to limit.
    pub(crate) fn ignored_max_queue(&self, name: &Name) {
        self.ignored_max_queue.call_once_force(|_| {
            catch_panic(|| {
                tracing::warn!(
                    target: TARGET, store = %self.location, lock = %name,
                    "max_queue has no effect, because this store has no queue"
                );
            });
        });
    }

    /// Warns, once, that an option was set in the wrong order.
    pub(crate) fn ignored_replicas_on_disk(&self, name: &Name) {
        self.ignored_replicas_on_disk.call_once_force(|_| {
            catch_panic(|| {
                tracing::warn!(
                    target: TARGET, lock = %name,
                    "replicas_on_disk has no effect unless it is set after replicas or require_replicas"
                );
            });
        });
    }

    fn choose_keys(&self, name: Option<&Name>) -> Arc<Keys> {
        let Some((labels, name)) = self.labels.get().zip(name) else { return self.plain.clone() };
        // User code runs outside the mutex, and its panic must not fail the acquisition.
        let label = match catch_unwind(AssertUnwindSafe(|| (labels.choose)(name))) {
            Ok(Some(label)) => label,
            Ok(None) => return self.plain.clone(),
            Err(_) => {
                labels.panicked.call_once_force(|_| {
                    tracing::warn!(target: TARGET, lock = %name, "the function for labels of locks panicked");
                });
                return labels.others.clone();
            }
        };
        let label = lock_label(&label);
        let mut known = locked(&labels.known);
        if let Some(keys) = known.get(&label) {
            return keys.clone();
        }
        if known.len() >= labels.limit || label == OTHER_LOCKS {
            return labels.others.clone();
        }
        let keys = Arc::new(Keys::new(scheme(&self.location), Some(&label)));
        known.insert(label, keys.clone());
        keys
    }

    /// The keys for a lock that was acquired before the recorder was installed.
    pub(super) fn default_keys(&self) -> &Keys {
        let keys = self.labels.get().map_or(&self.plain, |labels| &labels.others);
        keys.register();
        keys
    }

    /// The span of `claim`'s hold, if it is local and traced.
    pub(super) fn hold(&self, claim: ClaimId) -> Option<Arc<Span>> {
        locked(&self.holds).get(&claim).cloned()
    }

    pub(super) fn begin_hold(&self, claim: ClaimId, span: Arc<Span>) {
        let before = locked(&self.holds).insert(claim, span);
        drop(before);
    }

    /// Unregisters the span, unless the claim's next holder has already replaced it.
    pub(super) fn end_hold(&self, claim: ClaimId, span: &Arc<Span>) {
        let mut holds = locked(&self.holds);
        if holds.get(&claim).is_some_and(|registered| Arc::ptr_eq(registered, span)) {
            holds.remove(&claim);
        }
    }

    /// Calls `count` with the keys that the acquisition chose, if a recorder is installed. Never calls the
    /// user's label function, because this may be the keeper's thread.
    pub(super) fn with_keys(&self, keys: Option<&Keys>, count: impl FnOnce(&Keys)) {
        if has_recorder() {
            catch_panic(|| count(keys.unwrap_or_else(|| self.default_keys())));
        }
    }

    /// Reports the reply to a release.
    pub(crate) fn released(
        &self,
        held: &Held,
        keys: Option<&Keys>,
        token: FencingToken,
        answer: Released,
        is_counted: bool,
    ) {
        let index = match answer {
            Released::Released => 0,
            Released::NotHeld => 1,
            Released::HeldByOther => 2,
        };
        if is_counted {
            self.with_keys(keys, |keys| count(&keys.releases[index]));
        }
        catch_panic(|| {
            tracing::debug!(target: TARGET, lock = %held.name, claim = %held.id, %token, ?answer, "released");
        });
    }

    /// Reports a failed background release that will be retried.
    pub(crate) fn release_failed(held: &Held, error: &Error) {
        catch_panic(|| {
            tracing::debug!(
                target: "leasehold::observe", lock = %held.name, claim = %held.id, %error,
                "release failed, trying again"
            );
        });
    }

    /// Reports the end of a background release: its reply, or `None` if it was abandoned.
    pub(crate) fn released_in_background(&self, held: &Held, keys: Option<&Keys>, answer: Option<Released>) {
        // A claim without a token was cancelled before any grant was seen.
        match (held.token, answer) {
            (Some(token), Some(answer)) => self.released(held, keys, token, answer, true),
            (None, Some(answer)) => {
                catch_panic(|| {
                    tracing::debug!(
                        target: TARGET, lock = %held.name, claim = %held.id, ?answer, "withdrawn"
                    );
                });
            }
            (token, None) => {
                if token.is_some() {
                    self.with_keys(keys, |Keys { releases: [.., failed], .. }| count(failed));
                }
                catch_panic(|| {
                    warn_throttled!(
                        self.failed_releases, lock = %held.name, claim = %held.id,
                        "could not release; it ends by its TTL"
                    );
                });
            }
        }
    }

    /// Warns once if the store may evict a lock that is handed over. Only renewals keep it from that.
    pub(crate) fn handing_over(&self, store: &dyn Store) {
        if !store.guarantees().is_eviction_on {
            return;
        }
        self.handed_over.call_once(|| {
            catch_panic(|| {
                tracing::warn!(target: TARGET, store = %self.location,
                    "a lock that is handed over can be evicted, and get a second holder; set maxmemory-policy noeviction");
            });
        });
    }
}

/// Logs what a client has learnt by connecting to `store`.
pub(crate) fn connected(store: &dyn Store) {
    if store.guarantees().is_eviction_on {
        catch_panic(|| {
            tracing::info!(
                target: TARGET, store = %store.location(),
                "the server evicts keys when its memory is full, including held locks; set maxmemory-policy noeviction"
            );
        });
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn scheme(location: &str) -> &str {
    let end = location.find(|c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c));
    match &location[..end.unwrap_or(location.len()).min(MAX_LABEL_BYTES)] {
        "" => "unnamed",
        scheme => scheme,
    }
}

/// Converts `label` to a value of [`LOCK_LABEL`]: escaped, and at most 128 bytes. Longer text is truncated
/// and ends in `~` and a stable hash, so that different names keep different values.
///
/// ```
/// use leasehold::observe::lock_label;
/// assert_eq!(lock_label("report"), "report");
/// assert_eq!(lock_label(&"long".repeat(99)).len(), 128);
/// ```
pub fn lock_label(label: &str) -> String {
    let mut text = Escaped(label.as_bytes()).to_string();
    if text.len() > MAX_LABEL_BYTES {
        let hash = format!("~{:016x}", stable_hash(LOCK_LABEL.as_bytes(), text.as_bytes()));
        let end = (0..=MAX_LABEL_BYTES - hash.len()).rev().find(|&end| text.is_char_boundary(end));
        text.truncate(end.unwrap_or(0));
        text.push_str(&hash);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label(observer: &Observer, name: &str) -> Option<String> {
        let keys = observer.keys(Some(&Name::new(name).unwrap()));
        keys.held.0.labels().find(|label| label.key() == LOCK_LABEL).map(|label| label.value().to_owned())
    }

    #[test]
    fn store_label_is_only_the_scheme() {
        for (location, expected) in [
            ("redis+sentinel://a,b/master", "redis+sentinel"),
            ("sqlite:/path", "sqlite"),
            ("memory:", "memory"),
            ("", "unnamed"),
            ("user:password@host", "user"),
        ] {
            assert_eq!(scheme(location), expected);
        }
    }

    #[test]
    fn labels_are_escaped_truncated_and_limited_in_number() {
        let observer = Observer::new(Clock::default(), Arc::from("memory:"), None);
        assert_eq!(label(&observer, "a"), None);
        observer.label(2, |name| {
            let text = name.to_string();
            (text != "none").then(|| if text == "evil" { "e\n\u{1b}".repeat(40) } else { text })
        });
        assert_eq!(label(&observer, "a").as_deref(), Some("a"));
        let evil = label(&observer, "evil").unwrap();
        assert!(evil.len() <= MAX_LABEL_BYTES && !evil.contains(['\n', '\u{1b}']), "{evil:?}");
        for (name, expected) in [("b", Some("other")), ("c", Some("other")), ("a", Some("a")), ("none", None)]
        {
            assert_eq!(label(&observer, name).as_deref(), expected, "{name}");
        }
        // Truncated labels stay distinct.
        let (one, two) = (lock_label(&"é".repeat(200)), lock_label(&"é".repeat(201)));
        assert!(one != two && one.len() <= MAX_LABEL_BYTES && one.starts_with("éé"), "{one} {two}");
        assert_eq!(lock_label(&"x".repeat(MAX_LABEL_BYTES)), "x".repeat(MAX_LABEL_BYTES));
        // The first function stays in effect.
        observer.label(9, |_| Some("late".into()));
        assert_eq!(label(&observer, "a").as_deref(), Some("a"));
    }
}
