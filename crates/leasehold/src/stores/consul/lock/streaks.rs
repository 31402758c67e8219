//! Keeps a process that locks in a loop from starving the waiters that are not in line, such as `consul lock`.
//!
//! Those waiters store nothing, so a holder cannot know of them. They hear of its release only when its next claim
//! is already on the way. So after a *streak* of holds, a process leaves the lock free for a moment.

use std::sync::Mutex;
use std::time::Duration;

use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::swept::Swept;
use crate::types::{Claim, ClaimId, Name};

/// A waiter needs one or two round trips to take a lock that has become free.
const PAUSE: Duration = Duration::from_millis(125);
/// With this, the pauses cost a worker that is alone under 8 % of its time.
const MAX_STREAK: Duration = Duration::from_millis(1500);
/// A claim with less time left does not pause, so that it cannot time out on a free lock.
const MIN_TIME_LEFT: Duration = Duration::from_millis(500);
/// A lock that is lost or left to expire is never released. Forgetting one that is still held skips one pause.
const FORGET_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(crate) struct Streaks(Mutex<Swept<HashMap<Name, Streak>>>);

/// Holds of one lock by this process, with less than a pause between them.
#[derive(Debug)]
struct Streak {
    /// During a pause, this is its end.
    start: Instant,
    /// For how much of the streak the process was taking, holding or releasing the lock.
    busy: Duration,
    latest_holder: ClaimId,
    granted_at: Instant,
    released_at: Option<Instant>,
}

impl Streak {
    fn is_over(&self, now: Instant) -> bool {
        now >= self.released_at.map_or(self.start.plus(FORGET_AFTER), |at| at.plus(PAUSE))
    }
}

impl Streaks {
    /// Records the grant of a claim that was sent at `sent`.
    pub(crate) fn granted(&self, name: &Name, id: ClaimId, sent: Instant) {
        let (mut streaks, now) = (locked(&self.0), clock::now());
        streaks.sweep(|all| all.retain(|_, streak| !streak.is_over(sent)));
        let current = streaks.get(name).filter(|it| !it.is_over(sent));
        let (start, busy) = current.map_or((sent, Duration::ZERO), |it| (it.start, it.busy));
        // The release will take about as long as the claim did.
        let busy = busy + now.since(sent) * 2;
        streaks.insert(
            name.clone(),
            Streak { start, busy, latest_holder: id, granted_at: now, released_at: None },
        );
    }

    /// Records the start of a release, which begins a pause if one is due.
    pub(crate) fn releasing(&self, name: &Name, id: ClaimId) {
        let (mut streaks, now) = (locked(&self.0), clock::now());
        let Some(streak) = streaks.get_mut(name).filter(|it| it.latest_holder == id) else { return };
        streak.busy += now.since(streak.released_at.replace(now).unwrap_or(streak.granted_at));
        let length = now.since(streak.start);
        if length >= MAX_STREAK {
            // A lock that was mostly free has given the waiters their chance.
            let was_mostly_busy = std::mem::take(&mut streak.busy) > length / 2;
            streak.start = if was_mostly_busy { now.plus(PAUSE) } else { now };
        }
    }

    /// Sleeps through the rest of the lock's pause, if the claim is willing to wait.
    pub(crate) async fn pause(&self, claim: &Claim) {
        let end = locked(&self.0).get(&claim.name).map(|it| it.start).filter(|end| *end > clock::now());
        if let Some(end) = end.filter(|_| claim.queue && claim.time_left >= MIN_TIME_LEFT) {
            clock::sleep_until(end).await;
        }
    }
}
