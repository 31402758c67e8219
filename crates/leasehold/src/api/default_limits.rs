//! The limits that a handle has from `Locks::default_options`, and has not set itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// An option that can end a wait or a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    MaxWait,
    Retry,
    MaxQueue,
    MaxHold,
    Renew,
}

/// Each limit comes with whether it has been reported, which all handles of one `Locks` share.
#[derive(Clone, Debug, Default)]
pub(crate) struct DefaultLimits(Vec<(Limit, Arc<AtomicBool>)>);

impl DefaultLimits {
    pub(crate) fn new(limits: impl Iterator<Item = Limit>) -> Self {
        Self(limits.map(|limit| (limit, Arc::default())).collect())
    }

    /// For a handle that sets this limit itself.
    pub(crate) fn remove(&mut self, limit: Limit) {
        self.0.retain(|(other, _)| *other != limit);
    }

    /// The method that has set the first of these limits that is a default, unless it has been reported before.
    #[allow(dead_code, reason = "only the feature `once` uses it")]
    pub(crate) fn report(&self, suspects: &[Limit]) -> Option<&'static str> {
        let (limit, was_reported) = self.0.iter().find(|(limit, _)| suspects.contains(limit))?;
        let method = match limit {
            Limit::MaxWait => "max_wait",
            Limit::Retry => "retry",
            Limit::MaxQueue => "max_queue",
            Limit::MaxHold => "max_hold",
            Limit::Renew => "renew(false)",
        };
        (!was_reported.swap(true, Ordering::Relaxed)).then_some(method)
    }
}
