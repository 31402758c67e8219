//! What the client knows, without I/O, about why it lost a lock.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::Instant;
use crate::store::lease::{Lease, Loss, RENEWALS_PER_TTL};
use crate::types::Error;

/// What was observed before a loss. Its text words a guess as a question.
#[derive(Debug)]
#[doc(hidden)]
pub enum Evidence {
    /// The lease was not meant to be renewed, and no extension failed or went unanswered.
    RenewalOff,
    /// The keeper's thread ran this much later than planned. Also has the last error, if renewals failed too.
    Late(Duration, Option<Error>),
    /// Renewals failed for this long, most recently with this error.
    Failed(Duration, Error),
    /// A renewal has been in flight for this long.
    Unanswered(Duration),
    /// The lock was gone when the store answered again, after renewals had failed for this long.
    MissingAfter(Duration),
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const WHY_LATE: &str = "was this process paused or starved, or did a log subscriber block?";
        match self {
            Self::RenewalOff => f.write_str("renewal was turned off"),
            Self::Late(by, None) => {
                write!(f, "no renewal failed, but the renewing thread ran {by:.1?} late ({WHY_LATE})")
            }
            Self::Late(by, Some(last)) => {
                let last = last.brief();
                write!(f, "the renewing thread ran {by:.1?} late ({WHY_LATE}), and a renewal failed: {last}")
            }
            Self::Failed(span, last) => write!(f, "renewals failed for {span:.1?}, last: {}", last.brief()),
            Self::Unanswered(span) => write!(f, "a renewal has had no reply for {span:.1?}"),
            Self::MissingAfter(span) => write!(
                f,
                "it was missing after {span:.1?} of failed renewals \
                 (did the store restart or fail over without its data?)"
            ),
        }
    }
}

/// The holder's own extensions since the last one that succeeded.
#[derive(Debug)]
struct Extensions {
    first_sent: Instant,
    last_failure: Option<(Instant, Error)>,
}

/// What has happened to the renewals of a lock since the last one that succeeded.
#[derive(Debug, Default)]
pub(crate) struct RenewalHistory {
    /// When the keeper's thread should next attend to the lock.
    expected: Option<Instant>,
    /// By how much the thread has missed such times, in total.
    late: Duration,
    /// When the renewal in flight was sent.
    pub(crate) sent: Option<Instant>,
    /// When the first of the failed renewals was sent.
    failing_since: Option<Instant>,
    failures: u32,
    /// Outlasts a successful renewal, which only confirms a fixed lease without extending it.
    extensions: Option<Extensions>,
    /// The evidence for the loss. Before a loss: the evidence for the latest renewal that succeeded late.
    pub(crate) conclusion: Option<Arc<Evidence>>,
}

impl RenewalHistory {
    pub(crate) fn expect_keeper_at(&mut self, at: Instant) {
        self.expected = Some(at);
    }

    pub(crate) fn keeper_ran(&mut self, now: Instant) {
        self.late = self.lateness(now);
        self.expected = None;
    }

    pub(crate) fn failed(&mut self, sent: Instant) {
        self.sent = None;
        self.failing_since.get_or_insert(sent);
        self.failures = self.failures.saturating_add(1);
    }

    pub(crate) fn succeeded(&mut self) {
        *self = Self {
            conclusion: self.conclusion.take(),
            extensions: self.extensions.take(),
            ..Self::default()
        };
    }

    pub(crate) fn extension_sent(&mut self, at: Instant) {
        self.extensions.get_or_insert(Extensions { first_sent: at, last_failure: None });
    }

    pub(crate) fn extension_ended(&mut self, error: Option<&Error>, now: Instant) {
        match (&mut self.extensions, error) {
            (Some(extensions), Some(error)) => extensions.last_failure = Some((now, error.clone())),
            _ => self.extensions = None,
        }
    }

    fn explain_fixed_lease(&self, lease: &Lease, now: Instant) -> Evidence {
        let Some(Extensions { first_sent, last_failure }) = &self.extensions else {
            return Evidence::RenewalOff;
        };
        if let Some((at, error)) = last_failure {
            return Evidence::Failed(at.since(*first_sent), error.clone());
        }
        let waited = now.since(*first_sent);
        if waited > lease.interval() { Evidence::Unanswered(waited) } else { Evidence::RenewalOff }
    }

    fn lateness(&self, now: Instant) -> Duration {
        self.late + self.expected.map_or(Duration::ZERO, |expected| now.since(expected))
    }

    /// Explains `loss`. `error` is that of the latest renewal.
    pub(crate) fn explain(
        &self,
        loss: Loss,
        lease: &Lease,
        error: Option<&Error>,
        now: Instant,
    ) -> Option<Evidence> {
        let failing = self.failing_since.map(|since| now.since(since));
        match loss {
            Loss::MaxHold | Loss::CutOff => return None,
            // A single failure may be a harmless reconnection.
            Loss::Removed => return failing.filter(|_| self.failures > 1).map(Evidence::MissingAfter),
            Loss::Expired if !lease.is_renewing() => return Some(self.explain_fixed_lease(lease, now)),
            Loss::Expired => {}
        }
        // Lateness comes first, because a process that is frozen during a request also wakes to a timeout.
        let late = self.lateness(now);
        if late > lease.interval() * RENEWALS_PER_TTL / 3 {
            return Some(Evidence::Late(late, error.cloned()));
        }
        if let Some((span, error)) = failing.zip(error) {
            return Some(Evidence::Failed(span, error.clone()));
        }
        let in_flight = now.since(self.sent?);
        (in_flight > lease.interval()).then_some(Evidence::Unanswered(in_flight))
    }
}
