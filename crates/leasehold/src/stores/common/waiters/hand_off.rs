//! Accepts a hand-off while the waiter's withdrawal is on its way.
//!
//! The message precedes the withdrawal's reply by a round trip or so, in which the lock would be idle. It is safe to go
//! on without that reply, because the request cannot end the hold.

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

/// What is left at `now` of a lease that counts from `sent`, unless half of it has passed.
fn rest_of(grant: Grant, sent: Now, now: Now) -> Option<Grant> {
    // Only the wall clock may show that the machine was paused.
    let age = now.boot.since(sent.boot).max(now.wall.saturating_sub(sent.wall));
    (age < grant.ttl / 2).then(|| Grant { ttl: grant.ttl.saturating_sub(age + drift(age)), ..grant })
}
