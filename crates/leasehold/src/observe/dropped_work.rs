//! Warns of work that was cancelled while it ran under a lock.

use std::fmt::Display;

use tracing::Span;

use super::catalog::TARGET;
use super::observer::Observer;
use super::throttle::{Throttle, warn_throttled};
use crate::clock::Clock;
use crate::clock::task::catch_panic;
use crate::types::{FencingToken, Name};

impl Observer {
    pub(crate) fn dropped_work(&self, name: &Name, token: FencingToken) {
        log(self.throttles.dropped_work.admit(self.clock.now()), name, token);
    }
}

/// Warns of dropped work under a `KeyedMutex`, which need not have an observer. `key` must be escaped.
pub(crate) fn dropped_keyed_work(key: &str, token: FencingToken) {
    thread_local! {
        // A forked child could inherit a global throttle while its mutex is locked.
        static THROTTLE: Throttle = Throttle::default();
    }
    if let Ok(admitted) = THROTTLE.try_with(|throttle| throttle.admit(Clock::default().now())) {
        log(admitted, &key, token);
    }
}

fn log(admitted: Option<u64>, lock: &dyn Display, token: FencingToken) {
    catch_panic(|| {
        warn_throttled!(
            admitted: admitted, parent: &Span::current(), %lock, %token,
            "work was dropped before it finished; whatever it has started goes on without the lock"
        );
    });
}
