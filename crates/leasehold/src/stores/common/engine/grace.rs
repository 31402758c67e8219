//! The server's rules for a grace period, as pure functions. Redis and PostgreSQL implement the rules in Lua
//! and SQL, and tests compare those implementations with this module.

use std::mem::discriminant;
use std::time::Duration;

use crate::types::Mode;

/// What a server stores about its grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Period<I> {
    /// A value that changes whenever the server may have forgotten a hold.
    pub incarnation: I,
    /// The greatest length that a client has declared during any grace period that the server knows of.
    pub length: Duration,
    /// The end of the grace period since the Unix epoch, or `None` once a call has found that it is over. A
    /// clock that goes back afterwards therefore cannot restart the grace period.
    pub ends: Option<Duration>,
}

impl<I: PartialEq> Period<I> {
    /// Returns the record after a call at `now` by a client that has `declared` a length. The first call of
    /// an incarnation starts a grace period. A call with a greater length prolongs the period, unless an
    /// earlier call has found that it is over.
    pub fn at(stored: Option<Self>, incarnation: I, declared: Duration, now: Duration) -> Self {
        let length = stored.as_ref().map_or(declared, |stored| stored.length.max(declared));
        let Some(stored) = stored.filter(|stored| stored.incarnation == incarnation) else {
            return Self { incarnation, length, ends: Some(now + length) };
        };
        let Some(ends) = stored.ends else { return stored };
        let ends = (ends + length.saturating_sub(stored.length)).min(now + length);
        Self { incarnation, length, ends: (ends > now).then_some(ends) }
    }

    /// Returns the rest of the grace period, during which nothing is granted, handed off or revoked, and
    /// holds can be reclaimed.
    pub fn left(&self, now: Duration) -> Duration {
        self.ends.unwrap_or_default().saturating_sub(now)
    }
}

/// What a server does with a reclaim that arrives during the grace, and has no tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Verdict {
    /// The hold is superseded.
    Refuse,
    /// Add the hold, or extend it if it is there. Permits may then exceed their limit: some of the others had
    /// ended, but tokens do not tell which.
    Join,
    /// Remove all other holds, and then add or extend this hold. The others had ended before it was granted.
    Replace,
}

/// Judges the reclaim of a hold whose grant reserved the tokens up to `own_token`. `last_token` is the largest
/// that the server knows for the lock, and `held` the mode of any holder that it has.
pub fn reclaim(mode: Mode, own_token: u64, last_token: u64, held: Option<Mode>) -> Verdict {
    if !mode.is_exclusive() && held.is_none_or(|held| discriminant(&held) == discriminant(&mode)) {
        Verdict::Join
    } else if last_token > own_token {
        Verdict::Refuse
    } else {
        Verdict::Replace
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_starts_once_for_each_incarnation() {
        let (mut stored, seconds) = (None, Duration::from_secs);
        for (incarnation, declared, now, left) in [
            ('a', 30, 100, 30),
            ('a', 30, 105, 25),
            ('a', 30, 50, 30),
            ('a', 30, 80, 0),
            ('a', 99, 60, 0),
            ('b', 10, 200, 30),
            ('b', 40, 205, 35),
            ('b', 10, 215, 25),
            ('a', 30, 220, 40),
        ] {
            stored = Some(Period::at(stored, incarnation, seconds(declared), seconds(now)));
            assert_eq!(stored.unwrap().left(seconds(now)), seconds(left), "at {now}");
        }
    }

    #[test]
    fn later_of_two_incompatible_holds_wins_in_either_order() {
        let modes = [Mode::Exclusive, Mode::Shared, Mode::Permit { count: 1, of: 2 }];
        for (earlier, later) in modes.into_iter().flat_map(|one| modes.map(|other| (one, other))) {
            let verdicts = [reclaim(later, 2, 1, Some(earlier)), reclaim(earlier, 1, 2, Some(later))];
            let is_compatible = later.can_join([earlier]);
            assert_eq!(
                verdicts,
                if is_compatible { [Verdict::Join; 2] } else { [Verdict::Replace, Verdict::Refuse] }
            );
        }
    }
}
