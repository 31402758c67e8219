//! Lease arithmetic. The functions are pure, so that every case can be tested without a clock or a store.
//!
//! A lease counts from *before* the request was sent, only a reply extends it, and a loss is final. Counting
//! from the send time and warning before expiry come from the DynamoDB lock client (2017), the drift
//! allowance from the Redlock description (2014).

use std::time::Duration;

use serde::Serialize;

use crate::clock::{Instant, Now};
pub(crate) use crate::store::drift;
use crate::types::{Error, ErrorKind, Renewal, Result};

/// How often a lease is renewed within its TTL.
pub const RENEWALS_PER_TTL: u32 = 10;
/// The latest time for the first renewal, which makes a lock visible to `ls` on stores with an index.
pub(crate) const FIRST_RENEWAL: Duration = Duration::from_secs(1);
/// The default TTL of a mutex: long enough to survive a failover, short enough to wait out after a crash.
pub const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// A local hand-off requires more than a third of the lease to be left.
const HAND_OFF_DIVISOR: u32 = 3;

// Fewer than three renewals per TTL would leave no room to retry a renewal inside the lease.
const _: () = assert!(RENEWALS_PER_TTL >= 3);

/// The end of the trusted part of a lease of `ttl`, granted for a request sent at `sent_at`.
pub(crate) fn valid_until(sent_at: Instant, ttl: Duration) -> Instant {
    sent_at.plus(ttl.saturating_sub(drift(ttl)))
}

/// Caps the timeout of a request at a third of the lease's `ttl`, which leaves time for another request.
pub(crate) fn capped_timeout(timeout: Duration, ttl: Duration) -> Duration {
    timeout.min(ttl / 3)
}

/// The latest end of a hold that starts at `from`.
fn max_until(from: Instant, max_hold: Option<Duration>) -> Instant {
    max_hold.map_or(Instant::FAR, |hold| from.plus(hold.saturating_sub(drift(hold))))
}

/// How sure a holder can be of its lock.
///
/// The status follows from the lease. If the store [loses the lock](crate#what-a-lock-cannot-promise), the status
/// does not show that until a renewal is answered or the lease ends.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::Status;
/// match guard.status() {
///     Status::Held => println!("exclusive"),
///     Status::Unsure => println!("still exclusive, but the store is not responding"),
///     Status::Lost => println!("stop"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The store has confirmed the lease, and it has not expired.
    Held,
    /// The lease has not expired, but the last renewal failed or the machine seems to have been paused.
    Unsure,
    /// The lock is lost. A loss is final.
    Lost,
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Held => "held",
            Self::Unsure => "unsure",
            Self::Lost => "lost",
        })
    }
}

/// Why a lock was lost.
///
/// ```
/// use leasehold::Loss;
/// assert_eq!(Loss::MaxHold.to_string(), "its maximum hold was reached");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// The lease expired before a renewal was confirmed, or renewal was turned off.
    Expired,
    /// The store no longer has the lock under this claim: it was removed or broken, or the data was lost.
    Removed,
    /// The maximum hold was reached.
    MaxHold,
    /// A partition has cut the lock's Redis master off, and its successor may grant the lock to someone else.
    CutOff,
}

impl Loss {
    /// Why the lock is lost, if the reply to its renewal says that it is.
    ///
    /// [`Renewal::Lost`] means that the store no longer has the lock. A store that gives a guard's lock up for another
    /// cause replies with that `Loss` as its error.
    pub(crate) fn in_reply(reply: &Result<Renewal>) -> Option<Self> {
        match reply {
            Ok(Renewal::Renewed(_)) => None,
            Ok(Renewal::Lost) => Some(Self::Removed),
            Err(error) => error.innermost().cause()?.downcast_ref().copied(),
        }
    }
}

impl std::fmt::Display for Loss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Expired => "its lease ended before a renewal was confirmed",
            Self::Removed => "the store no longer has it under this claim",
            Self::MaxHold => "its maximum hold was reached",
            Self::CutOff => "its master is cut off, and may have been replaced",
        })
    }
}

impl std::error::Error for Loss {}

impl From<Loss> for Error {
    fn from(loss: Loss) -> Self {
        Self::new(ErrorKind::Lost, "the lock was lost").caused_by(loss)
    }
}

/// The keeper's next action for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Renew at this time.
    At(Instant),
    /// Stop renewing and wait for expiry.
    Stop,
}

/// A renewal is late if less than half of the lease is left when its reply arrives.
const LATE_DIVISOR: u32 = 2;

/// The time left on a lease when the reply to a renewal arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Margin {
    pub(crate) left: Duration,
    /// The TTL, or less if the store granted less.
    pub(crate) granted: Duration,
    /// Whether the maximum hold limits the lease, in which case a small margin is normal.
    pub(crate) is_capped: bool,
}

impl Margin {
    pub(crate) fn is_late(self) -> bool {
        !self.is_capped && self.left < self.granted / LATE_DIVISOR
    }
}

/// The timing state of one held lock.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    /// The TTL that renewals request.
    ttl: Duration,
    /// The default TTL, if `ttl` was cut to the length of a grace period. The shorter TTL is appropriate only
    /// while the lease is renewed.
    pub(crate) uncut_ttl: Option<Duration>,
    /// The lesser of the requested and the granted TTL, which determines the renewal interval.
    effective_ttl: Duration,
    renewing: bool,
    /// Whether an unrenewed lease still needs one extension to its full TTL.
    needs_top_up: bool,
    valid_until: Instant,
    /// The end of the maximum hold, regardless of what the store grants.
    max_until: Instant,
    /// From this time on, something other than the holder may [end the hold](Self::end_hold).
    may_end_at: Instant,
    /// How far the wall clock was ahead of the boot-time clock when the last confirmed request was sent.
    wall_ahead: Duration,
    is_unsure: bool,
    failures: u32,
    lost: Option<Loss>,
}

impl Lease {
    /// A lease of `granted`, in reply to a request sent at `sent`. Renewals request `ttl`.
    pub(crate) fn new(
        sent: Now,
        ttl: Duration,
        granted: Duration,
        renewing: bool,
        max_hold: Option<Duration>,
    ) -> Self {
        let max_until = max_until(sent.boot, max_hold);
        Self {
            ttl,
            uncut_ttl: None,
            effective_ttl: ttl.min(granted),
            renewing,
            needs_top_up: false,
            valid_until: valid_until(sent.boot, granted).min(max_until),
            max_until,
            may_end_at: Instant::FAR,
            wall_ahead: sent.wall.saturating_sub(sent.boot.after_boot()),
            is_unsure: false,
            failures: 0,
            lost: None,
        }
    }

    pub(crate) fn valid_until(&self) -> Instant {
        self.valid_until
    }

    /// Returns the time until which the holder may rely on the lock.
    pub(crate) fn promised_until(&self) -> Instant {
        self.valid_until.min(self.may_end_at)
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.ttl
    }

    pub(crate) fn is_renewing(&self) -> bool {
        self.renewing
    }

    /// Whether renewals are too rare to reveal a silent server within a default grace period.
    pub(crate) fn is_rarely_renewed(&self) -> bool {
        !self.renewing || self.ttl > DEFAULT_TTL
    }

    /// Why the lock is lost, if it is. The first call after expiry makes the loss final.
    pub(crate) fn loss(&mut self, now: Instant) -> Option<Loss> {
        if self.lost.is_none() && now >= self.valid_until {
            self.lost = Some(if self.is_capped() { Loss::MaxHold } else { Loss::Expired });
        }
        self.lost
    }

    /// Whether the maximum hold, rather than the last renewal, determines the expiry.
    fn is_capped(&self) -> bool {
        self.valid_until.plus(drift(self.ttl) * 2) >= self.max_until
    }

    /// The current margin. Call before applying a renewal's reply.
    pub(crate) fn margin(&self, now: Instant) -> Margin {
        Margin { left: self.valid_until.since(now), granted: self.effective_ttl, is_capped: self.is_capped() }
    }

    /// The loss detected so far, without checking for expiry.
    pub(crate) fn found_loss(&self) -> Option<Loss> {
        self.lost
    }

    pub(crate) fn status(&mut self, now: Now) -> Status {
        if self.loss(now.boot).is_some() {
            Status::Lost
        } else if self.is_unsure || self.was_paused(now) {
            Status::Unsure
        } else {
            Status::Held
        }
    }

    /// Whether the wall clock has gained on the boot-time clock since the last confirmation. This happens
    /// when a virtual machine is paused or migrated, which stops its boot-time clock.
    pub(crate) fn was_paused(&self, now: Now) -> bool {
        let ahead = now.wall.saturating_sub(now.boot.after_boot());
        ahead.saturating_sub(self.wall_ahead) > drift(self.ttl)
    }

    /// Whether the lease is fit for a local hand-off.
    pub(crate) fn can_hand_off(&mut self, now: Now) -> bool {
        self.renewing
            && self.status(now) == Status::Held
            && self.remaining(now.boot) > self.effective_ttl / HAND_OFF_DIVISOR
    }

    /// Restarts the maximum hold for a new holder.
    pub(crate) fn begin_hold(&mut self, now: Instant, max_hold: Option<Duration>) {
        (self.max_until, self.may_end_at) = (max_until(now, max_hold), Instant::FAR);
    }

    /// Lets the hold last for at least `span` from now, unless it has ended.
    pub(crate) fn prolong_hold(&mut self, now: Instant, span: Duration) {
        if self.loss(now).is_none() {
            self.max_until = self.max_until.max(max_until(now, Some(span)));
        }
    }

    /// Promises the holder nothing beyond `at`, although renewals go on.
    #[allow(dead_code, reason = "only the feature `once` uses it")]
    pub(crate) fn announce_end(&mut self, at: Instant) {
        self.may_end_at = at;
    }

    /// Ends the lease now, as if its maximum hold were reached.
    #[allow(dead_code, reason = "only the feature `once` uses it")]
    pub(crate) fn end_hold(&mut self, now: Instant) {
        self.lose(Loss::MaxHold, now);
        self.valid_until = self.valid_until.min(now);
    }

    /// Loses the lock, unless it is lost already.
    pub(crate) fn lose(&mut self, loss: Loss, now: Instant) {
        self.lost = self.loss(now).or(Some(loss));
    }

    /// The time between renewals.
    pub(crate) fn interval(&self) -> Duration {
        pace(self.ttl, self.effective_ttl) / RENEWALS_PER_TTL
    }

    pub(crate) fn remaining(&mut self, now: Instant) -> Duration {
        if self.loss(now).is_some() { Duration::ZERO } else { self.promised_until().since(now) }
    }

    /// Whether more than a tenth of the TTL is missing, and the maximum hold allows more.
    pub(crate) fn is_short(&self, now: Instant) -> bool {
        valid_until(now, self.ttl).since(self.valid_until) > self.ttl / 10 && !self.is_capped()
    }

    /// Requests one extension to the full TTL, retried until it succeeds, although renewal is off.
    pub(crate) fn request_top_up(&mut self) {
        debug_assert!(!self.renewing, "a renewed lease needs no top-up");
        self.needs_top_up = true;
    }

    /// The TTL that a renewal should request now, or `None` if it should only confirm the lock.
    pub(crate) fn extension(&self, now: Instant) -> Option<Duration> {
        self.bounded(now, (self.renewing || self.needs_top_up).then_some(self.ttl)?)
    }

    /// Returns `wanted`, capped by the maximum hold, or `None` if no useful time is left.
    pub(crate) fn bounded(&self, now: Instant, wanted: Duration) -> Option<Duration> {
        if self.max_until == Instant::FAR {
            return Some(wanted);
        }
        Some(wanted.min(self.max_until.since(now))).filter(|extension| *extension > drift(*extension))
    }

    /// Schedules the first renewal: in the next slot, but within [`FIRST_RENEWAL`].
    pub(crate) fn first(&self, now: Instant, phase: Duration) -> Next {
        let interval = self.interval();
        if interval > FIRST_RENEWAL {
            // Round, so that locks acquired at about the same time share a batch.
            let granularity = Duration::from_millis(250);
            let earliest = now.plus(FIRST_RENEWAL.saturating_sub(granularity));
            self.in_time(now, slot_after(earliest, granularity, phase))
        } else if self.renewing {
            self.in_time(now, next_slot(now, interval, phase))
        } else {
            Next::Stop
        }
    }

    /// Renews at `slot`, or sooner if the reply came so late that little of the lease would be left by then.
    fn in_time(&self, now: Instant, slot: Instant) -> Next {
        let can_extend = self.renewing && !self.is_capped();
        Next::At(if can_extend { slot.min(now.plus(self.valid_until.since(now) / 3)) } else { slot })
    }

    /// Asserts the two rules that make a lease safe, after a reply has extended it.
    fn check_renewal(&self, sent: Instant, granted: Duration) {
        debug_assert!(self.lost.is_none(), "a loss is final");
        debug_assert!(self.valid_until <= sent.plus(granted), "a lease counts from before its request");
    }

    /// Applies the reply to a renewal sent at `sent`, and schedules the next renewal. If `reply` is `None`,
    /// the lease is not extended.
    pub(crate) fn after_renewal(
        &mut self,
        sent: Now,
        reply: Option<Renewal>,
        now: Now,
        phase: Duration,
    ) -> Next {
        debug_assert!(sent.boot <= now.boot, "a reply follows its request");
        if self.loss(now.boot).is_some() {
            return Next::Stop;
        }
        if let (Some(Renewal::Renewed(ttl)), Instant::FAR) = (reply, self.max_until) {
            self.effective_ttl = self.ttl.min(ttl);
        }
        let interval = self.interval();
        match reply {
            Some(Renewal::Lost) => {
                self.lose(Loss::Removed, now.boot);
                Next::Stop
            }
            Some(Renewal::Renewed(ttl)) => {
                // The latest reply counts, even if it grants less than requested.
                self.valid_until = valid_until(sent.boot, ttl).min(self.max_until);
                self.check_renewal(sent.boot, ttl);
                self.wall_ahead = sent.wall.saturating_sub(sent.boot.after_boot());
                self.is_unsure = false;
                self.needs_top_up = false;
                self.failures = 0;
                if self.loss(now.boot).is_some() || !self.renewing {
                    return Next::Stop;
                }
                self.in_time(now.boot, next_slot(now.boot, interval, phase))
            }
            None => {
                self.is_unsure = true;
                let backoff = (interval / 8).max(Duration::from_millis(5)) * 2_u32.pow(self.failures.min(3));
                self.failures = self.failures.saturating_add(1);
                Next::At(now.boot.plus(backoff.min(Duration::from_secs(1))))
            }
        }
    }
}

/// The smallest of `ttl`, `ttl / 2`, `ttl / 4`, ... that is at least `granted`. With few distinct values,
/// locks with equal TTL share a batch even if each was granted slightly less.
fn pace(ttl: Duration, granted: Duration) -> Duration {
    let mut pace = ttl;
    while granted <= pace / 2 && pace > Duration::from_millis(1) {
        pace /= 2;
    }
    pace
}

/// The next renewal slot that is at least a tenth of `interval` away, so that a briefly held lock is never
/// renewed. All locks of a process with equal TTL share their slots, and so their batches.
fn next_slot(now: Instant, interval: Duration, phase: Duration) -> Instant {
    slot_after(now.plus(interval / 10), interval, phase)
}

/// The first instant from `earliest` on that is `phase` past a multiple of `interval`.
fn slot_after(earliest: Instant, interval: Duration, phase: Duration) -> Instant {
    let interval = interval.as_nanos().max(1);
    let phase = phase.as_nanos() % interval;
    let behind = (earliest.after_boot().as_nanos() + interval - phase) % interval;
    let wait = if behind == 0 { 0 } else { interval - behind };
    earliest.plus(Duration::from_nanos(u64::try_from(wait).unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(30);

    fn at(millis: u64) -> Now {
        let boot = Instant::since_boot(Duration::from_millis(1_000_000 + millis));
        Now { boot, wall: boot.after_boot() + Duration::from_secs(1 << 30) }
    }

    fn lease() -> Lease {
        Lease::new(at(0), TTL, TTL, true, None)
    }

    #[test]
    fn lease_expires_before_the_store_can_grant_again() {
        let mut lease = lease();
        assert_eq!(lease.valid_until(), at(30_000 - 302).boot);
        assert_eq!(lease.status(at(29_697)), Status::Held);
        assert_eq!(lease.status(at(29_698)), Status::Lost);
        assert_eq!(lease.remaining(at(0).boot), Duration::ZERO, "a loss is final");
    }

    #[test]
    fn only_a_reply_extends_the_lease_and_from_the_send_time() {
        let mut lease = lease();
        let before = lease.valid_until();
        lease.after_renewal(at(3_000), None, at(4_000), Duration::ZERO);
        assert_eq!((lease.valid_until(), lease.status(at(4_000))), (before, Status::Unsure));
        let renewed = Some(Renewal::Renewed(TTL));
        lease.after_renewal(at(5_000), renewed, at(9_000), Duration::ZERO);
        assert_eq!(lease.valid_until(), valid_until(at(5_000).boot, TTL));
        assert_eq!(lease.status(at(9_000)), Status::Held);
    }

    #[test]
    fn lease_that_is_nearly_over_is_renewed_before_its_slot() {
        let mut lease = lease();
        assert_eq!(lease.first(at(29_398).boot, Duration::ZERO), Next::At(at(29_498).boot));
        let renewed = Some(Renewal::Renewed(TTL));
        let next = lease.after_renewal(at(100), renewed, at(29_498), Duration::ZERO);
        assert_eq!(next, Next::At(at(29_598).boot));
    }

    #[test]
    fn local_hand_off_needs_a_confirmed_lease_with_a_third_left() {
        let mut lease = lease();
        assert!(lease.can_hand_off(at(19_697)));
        assert!(!lease.can_hand_off(at(19_698)));
        lease.after_renewal(at(19_000), None, at(19_100), Duration::ZERO);
        assert!(!lease.can_hand_off(at(19_200)), "unsure");
        let renewed = Some(Renewal::Renewed(TTL));
        lease.after_renewal(at(19_300), renewed, at(19_400), Duration::ZERO);
        assert!(lease.can_hand_off(at(19_500)));
        assert!(!lease.can_hand_off(Now { wall: at(26_000).wall, ..at(19_500) }), "paused meanwhile");
        assert!(!Lease::new(at(0), TTL, TTL, false, None).can_hand_off(at(1)), "not renewed");
        // The granted TTL counts if it is less than the requested one.
        let mut short = Lease::new(at(0), TTL, TTL / 10, true, None);
        assert!(short.can_hand_off(at(1_900)) && !short.can_hand_off(at(2_000)));
        lease.after_renewal(at(20_000), Some(Renewal::Lost), at(20_100), Duration::ZERO);
        assert!(!lease.can_hand_off(at(20_200)), "lost");
    }

    #[test]
    fn max_hold_restarts_for_each_holder() {
        let max_hold = Some(Duration::from_secs(10));
        let mut lease = Lease::new(at(0), TTL, TTL, true, max_hold);
        assert_eq!(lease.valid_until(), at(10_000 - 102).boot);
        lease.begin_hold(at(5_000).boot, max_hold);
        assert_eq!(lease.valid_until(), at(10_000 - 102).boot, "no more than the store confirmed");
        let renewed = Some(Renewal::Renewed(TTL));
        lease.after_renewal(at(6_000), renewed, at(6_001), Duration::ZERO);
        assert_eq!(lease.valid_until(), at(15_000 - 102).boot);
    }

    #[test]
    fn late_reply_does_not_restore_the_lock() {
        let mut lease = lease();
        let renewed = Some(Renewal::Renewed(TTL));
        assert_eq!(lease.after_renewal(at(29_000), renewed, at(29_900), Duration::ZERO), Next::Stop);
        assert_eq!(lease.status(at(29_901)), Status::Lost);
    }

    #[test]
    fn reply_can_shorten_the_lease() {
        let mut lease = lease();
        let short = Some(Renewal::Renewed(Duration::from_secs(1)));
        lease.after_renewal(at(3_000), short, at(3_001), Duration::ZERO);
        assert_eq!(lease.valid_until(), valid_until(at(3_000).boot, Duration::from_secs(1)));
    }

    #[test]
    fn renewal_interval_follows_a_shorter_grant() {
        let short = Duration::from_secs(2);
        let mut lease = Lease::new(at(0), TTL, short, true, None);
        let Next::At(first) = lease.first(at(0).boot, Duration::ZERO) else {
            panic!("no renewal is planned")
        };
        assert!(first < at(500).boot, "{first:?}");
        let renewed = Some(Renewal::Renewed(short));
        let Next::At(next) = lease.after_renewal(at(200), renewed, at(201), Duration::ZERO) else { panic!() };
        assert!(next < at(700).boot, "{next:?}");
    }

    #[test]
    fn slightly_shorter_grants_share_a_batch_without_extra_renewals() {
        let mut slots = std::collections::BTreeSet::new();
        for less in 0..10_000 {
            let granted = TTL.saturating_sub(Duration::from_millis(less));
            let mut lease = Lease::new(at(less), TTL, granted, true, None);
            assert!(lease.interval() >= granted / RENEWALS_PER_TTL, "{granted:?}");
            assert!(lease.interval() * RENEWALS_PER_TTL / 2 < granted, "five in a lease: {granted:?}");
            let renewed = Some(Renewal::Renewed(granted));
            let sent = at(less % 1_000);
            let Next::At(slot) = lease.after_renewal(sent, renewed, sent, Duration::ZERO) else { panic!() };
            slots.insert(slot);
        }
        assert!(slots.len() <= 2, "{slots:?}");
        assert_eq!(pace(TTL, Duration::ZERO).as_millis(), 0);
        assert_eq!(
            [TTL, TTL / 2, TTL / 3, TTL * 2].map(|granted| pace(TTL, granted)),
            [TTL, TTL / 2, TTL / 2, TTL]
        );
    }

    #[test]
    fn paused_machine_is_unsure_until_confirmed() {
        let mut lease = lease();
        let mut paused = at(1_000);
        paused.wall += Duration::from_secs(10);
        assert_eq!(lease.status(paused), Status::Unsure);
        lease.after_renewal(paused, Some(Renewal::Renewed(TTL)), paused, Duration::ZERO);
        assert_eq!(lease.status(paused), Status::Held);
        // Setting the wall clock back does not indicate a pause.
        assert_eq!(lease.status(at(2_000)), Status::Held);
    }

    #[test]
    fn max_hold_is_never_exceeded() {
        let mut lease = Lease::new(at(0), TTL, TTL, true, Some(Duration::from_secs(40)));
        let renewed = Some(Renewal::Renewed(TTL));
        lease.after_renewal(at(20_000), renewed, at(20_001), Duration::ZERO);
        assert!(lease.valid_until() < at(40_000).boot);
        assert!(lease.extension(at(30_000).boot).is_some_and(|ttl| ttl < Duration::from_secs(10)));
        assert_eq!(lease.loss(at(40_000).boot), Some(Loss::MaxHold));
    }

    #[test]
    fn keeper_returns_to_report_the_loss_after_a_reply_in_the_last_moment_of_max_hold() {
        let mut lease = Lease::new(at(0), TTL, TTL, true, Some(Duration::from_secs(10)));
        let next = lease.after_renewal(at(9_000), Some(Renewal::Renewed(TTL)), at(9_897), Duration::ZERO);
        assert_eq!((lease.found_loss(), lease.extension(at(9_897).boot)), (None, None));
        let Next::At(due) = next else { panic!("the loss would not be reported") };
        assert_eq!(lease.loss(due), Some(Loss::MaxHold));
    }

    #[test]
    fn lateness_is_relative_to_the_grant_and_ignores_max_hold() {
        let renewed = |ttl| Some(Renewal::Renewed(ttl));
        let mut plain = lease();
        assert!(!plain.margin(at(14_000).boot).is_late() && plain.margin(at(16_000).boot).is_late());
        // A hand-off grants 30 s at first, whatever the requested TTL.
        let five_minutes = TTL * 10;
        plain = Lease::new(at(0), five_minutes, TTL, true, None);
        assert!(!plain.margin(at(3_000).boot).is_late() && plain.margin(at(16_000).boot).is_late());
        plain.after_renewal(at(3_000), renewed(five_minutes), at(3_001), Duration::ZERO);
        assert!(plain.margin(at(200_000).boot).is_late());
        // The margin shrinks towards the maximum hold although every renewal is on time.
        let max_hold = Duration::from_secs(40);
        let mut capped = Lease::new(at(0), TTL, TTL, true, Some(max_hold));
        let mut measured = 0;
        for now in (1..13).map(|step| at(step * 3_000)) {
            let margin = capped.margin(now.boot);
            assert!(!margin.is_late(), "{margin:?}");
            measured += u32::from(!margin.is_capped);
            let extension = capped.extension(now.boot).unwrap();
            capped.after_renewal(now, renewed(extension), now, Duration::ZERO);
        }
        assert!((3..=5).contains(&measured), "{measured}");
        assert_eq!(capped.loss(at(40_000).boot), Some(Loss::MaxHold));
    }

    #[test]
    fn tiny_ttl_is_never_trusted_and_huge_ttl_does_not_overflow() {
        let mut tiny = Lease::new(at(0), Duration::from_millis(1), Duration::from_millis(1), true, None);
        assert_eq!(tiny.status(at(0)), Status::Lost);
        let mut huge = Lease::new(at(0), Duration::MAX, Duration::MAX, true, None);
        assert_eq!(huge.status(at(1)), Status::Held);
    }

    #[test]
    fn equal_ttls_share_slots_at_most_about_one_interval_away() {
        let phase = Duration::from_millis(777);
        let interval = TTL / RENEWALS_PER_TTL;
        let mut slots = std::collections::BTreeSet::new();
        for millis in 0..10_000 {
            let slot = next_slot(at(millis).boot, interval, phase);
            let wait = slot.since(at(millis).boot);
            assert!(wait >= interval / 10 && wait <= interval + interval / 10, "{wait:?}");
            slots.insert(slot);
        }
        assert!(slots.len() <= 5, "{slots:?}");
    }
}
