//! Recognises a holder whose turn is long compared with the callers' limit. It reads no clock.
//!
//! Such a holder causes timeouts, but no overload. The callers then need places of their own, because those who are in
//! the queue when it leaves are all served before its next turn. With one shared place, each turn would serve one.

use std::time::Duration;

use crate::clock::Instant;
use crate::types::{ClaimId, Holder};

/// For how many limits late answers suspend the excuse, at most.
const MAX_SUSPENSION: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct SlowHolder {
    /// The holder that the latest prompt answers have named, and when the first of them arrived.
    sighting: Option<(Identity, Instant)>,
    /// Until when a slow holder explains the timeouts.
    excused_until: Option<Instant>,
    /// Until when a late answer suspends that excuse.
    suspended_until: Option<Instant>,
    /// The length of that suspension.
    suspension: Duration,
}

/// A holder's claim, or the value of another library's lock.
type Identity = (Option<ClaimId>, Option<String>);

impl SlowHolder {
    /// Notes that a prompt answer has named `holder`, at some time between `asked` and `answered`.
    pub(super) fn saw(&mut self, holder: &Holder, asked: Instant, answered: Instant, limit: Duration) {
        let identity = (holder.id, holder.foreign.clone());
        match &self.sighting {
            Some((known, _)) if *known == identity => {
                if self.was_named_long_before(asked, limit) {
                    self.excuse(answered, limit);
                }
            }
            _ => self.sighting = Some((identity, answered)),
        }
    }

    /// Whether the answer to a request that is sent now could excuse the timeouts.
    pub(super) fn can_be_checked(&self, now: Instant, limit: Duration) -> bool {
        self.was_named_long_before(now, limit) && self.suspended_until < Some(now)
    }

    fn was_named_long_before(&self, now: Instant, limit: Duration) -> bool {
        self.sighting.as_ref().is_some_and(|(_, since)| now.since(*since) > limit / 8)
    }

    /// Lets a slow holder explain the timeouts for one limit.
    pub(super) fn excuse(&mut self, now: Instant, limit: Duration) {
        self.excused_until = self.excused_until.max(Some(now.plus(limit)));
    }

    pub(super) fn explains_timeouts(&self, now: Instant) -> bool {
        self.excused_until >= Some(now) && self.suspended_until < Some(now)
    }

    /// Notes a late answer. Without this pause, a flood behind a stuck lock would swamp the store.
    pub(super) fn suspend(&mut self, now: Instant, limit: Duration) {
        let is_relapse = self.suspended_until.is_some_and(|until| now <= until.plus(limit).plus(limit));
        if !is_relapse {
            self.suspension = limit / 8;
        } else if self.explains_timeouts(now) {
            // The callers have got their places back, and the store cannot bear that.
            self.suspension = self.suspension.saturating_mul(2).min(limit.saturating_mul(MAX_SUSPENSION));
        }
        self.suspended_until = self.suspended_until.max(Some(now.plus(self.suspension)));
    }
}
