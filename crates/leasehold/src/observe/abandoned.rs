//! Counts abandoned grants, and warns of a lock that wastes most of its hand-offs on them.
//!
//! A timeout around a call is invisible to the library. Under overload, the first waiter is then always about to be
//! cancelled, so the lock stays busy although no work finishes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::attempt::Attempt;
use super::catalog::TARGET;
use super::keys::{Keys, count};
use super::observer::Observer;
use crate::clock::task::{catch_panic, locked};
use crate::types::{Held, Name, Released};

/// A grant for which its caller had to wait. Unless it is abandoned, dropping it records that it was used.
#[derive(Debug)]
pub(crate) struct AwaitedGrant {
    observer: Arc<Observer>,
    keys: Option<Arc<Keys>>,
    name: Name,
    is_abandoned: AtomicBool,
}

impl AwaitedGrant {
    /// Returns `None` if the lock was free.
    pub(crate) fn of(attempt: &mut Attempt<'_>, name: &Name) -> Option<Box<Self>> {
        attempt.has_waited().then(|| {
            Box::new(Self {
                observer: attempt.observer.clone(),
                keys: attempt.keys.clone(),
                name: name.clone(),
                is_abandoned: AtomicBool::new(false),
            })
        })
    }

    /// Records that the work under this grant was cancelled.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }
}

impl Drop for AwaitedGrant {
    fn drop(&mut self) {
        if *self.is_abandoned.get_mut() {
            self.observer.abandoned(&self.name, self.keys.as_deref());
        } else {
            locked(&self.observer.hand_offs).record_used(&self.name);
        }
    }
}

impl Observer {
    /// Reports an abandoned grant if a background release has found that a waiter was handed the lock.
    pub(crate) fn check_abandoned(&self, held: &Held, keys: Option<&Keys>, answer: Released) {
        // A suspect claim was cancelled during a request, which may just have found the lock free.
        let was_queued = held.token.is_none() && held.waiting && !held.suspect;
        if was_queued && answer == Released::Released {
            self.abandoned(&held.name, keys);
        }
    }

    fn abandoned(&self, name: &Name, keys: Option<&Keys>) {
        self.with_keys(keys, |keys| count(&keys.abandoned));
        let is_overloaded = locked(&self.hand_offs).record_abandoned(name);
        if is_overloaded && self.throttles.abandoned_grants.admit(name, self.clock.now()) {
            catch_panic(|| {
                tracing::warn!(
                    target: TARGET, lock = %name,
                    "most of the lock's recent hand-offs were abandoned; set max_wait (wait in Python) to leave time for the work; add max_queue only if the callers are threads or many processes"
                );
            });
        }
    }
}
