//! Accepts a hand-off while the waiter's withdrawal is on its way.
//!
//! The hand-off message precedes the withdrawal's reply by about a round trip, in which the lock would be
//! idle. The waiter can safely go on without that reply, because a withdrawal cannot end the hold.

use crate::clock::{self, Now};
use crate::store::{Woken, drift};
use crate::types::Grant;

/// Waits for a hand-off, whose lease then counts from this call. Returns `None` if only the server can tell.
pub(crate) async fn next_hand_off<F: Future<Output = Woken>>(
    wait_for_grant: impl Fn() -> F,
) -> Option<Grant> {
    let called = clock::read();
    loop {
        match wait_for_grant().await {
            Woken::Granted { grant, sent } => return rest_of(grant, sent, called),
            Woken::Waiting(_) => {}
            Woken::Look => return None,
        }
    }
}

/// Returns what is left at `now` of a lease that counts from `sent`, or `None` if half of it has passed.
fn rest_of(grant: Grant, sent: Now, now: Now) -> Option<Grant> {
    // Check both clocks, because a pause of the machine may show only on the wall clock.
    let age = now.boot.since(sent.boot).max(now.wall.saturating_sub(sent.wall));
    (age < grant.ttl / 2).then(|| Grant { ttl: grant.ttl.saturating_sub(age + drift(age)), ..grant })
}
