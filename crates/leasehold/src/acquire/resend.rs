//! Sends a claim again at once, if its reply is lost, comes too late or asks for a new id.

use std::time::Duration;

use crate::acquire::options::{Progress, WaitOptions};
use crate::acquire::pending::{Answer, PendingClaim};
use crate::clock::Now;
use crate::clock::host::{self, Branch};
use crate::keeper::Keeper;
use crate::store::lease::{DEFAULT_TTL, valid_until};
use crate::types::{Claim, Error, ErrorKind, Grant, Held, Renewal, Result, Setback};

/// The maximum number of times that a claim is sent in a row.
const MAX_TRIES: u32 = 3;

/// Sends the claim until the store gives a usable reply.
pub(super) async fn until_usable(
    pending: &mut PendingClaim<'_>,
    options: &WaitOptions<'_>,
) -> Result<Answer> {
    let mut tries = 0;
    loop {
        tries += 1;
        let reply = pending.send_once(options.deadline, tries > 1).await?;
        let left = match &reply {
            Ok(Answer::Granted(grant, sent)) => time_left(pending.keeper, grant, *sent),
            _ => Duration::ZERO,
        };
        // The crowd dates an answer when it is told, so this cannot wait for the renewal below.
        if !left.is_zero() {
            options.tell(Progress::Granted(pending.sent));
        }
        // Each branch returns, or gives the error to report if sending again does not help.
        let error = match reply {
            // The reply took longer than the lease, so another claim may have the lock by now. The next reply
            // shows whether it is still ours.
            Ok(Answer::Granted(..)) if left.is_zero() => too_slow(pending),
            Ok(Answer::Granted(grant, sent)) if is_too_short(pending, left) => {
                match Box::pin(renew_first(pending.keeper, pending.claim(), grant, sent)).await {
                    Some((grant, sent)) => return Ok(Answer::Granted(grant, sent)),
                    None => start_over(pending, too_slow(pending)).await?,
                }
            }
            Ok(answer) => return Ok(answer),
            // Report the error as an outage, so that the waiter pauses. Resending at once would cause this
            // loop on a changing ring:
            // 1. the waiter is handed the old node, finds the new one down, and gives the old one up;
            // 2. under its new id it queues for the old node again, which is no error;
            // 3. the waiters pass that node around without a pause, and none ever sees the outage.
            Err(error) if error.needs_new_claim() && is_outage_after_queueing(pending, &error) => {
                return Err(start_over(pending, error).await?);
            }
            Err(error) if error.needs_new_claim() => start_over(pending, error).await?,
            // The request may have been granted. Under the same id, the next one finds that grant.
            Err(error) if error.kind() == ErrorKind::Unknown => error.for_name(&pending.claim().name),
            // A step before the claim itself, such as a read, has failed on a dead connection. The next try
            // uses a new connection.
            Err(error) if tries == 1 && error.is_transient() && error.is_unanswered() => error,
            Err(error) => return Err(pending.qualify(error)),
        };
        // A store refuses all claims until its grace period ends, so resending at once would not help.
        if tries >= MAX_TRIES || matches!(error.setback(), Setback::Grace(_)) {
            return Err(error);
        }
    }
}

fn time_left(keeper: &Keeper, grant: &Grant, sent: Now) -> Duration {
    valid_until(sent.boot, grant.ttl).since(keeper.clock().now())
}

/// Whether less than a third of the lease is left. Resending a claim does not extend a grant, and a store
/// with several nodes may have held one of them for long. A hand-off may grant only the default TTL.
pub(super) fn is_nearly_over(pending: &PendingClaim<'_>, grant: &Grant, sent: Now) -> bool {
    is_too_short(pending, time_left(pending.keeper, grant, sent))
}

fn is_too_short(pending: &PendingClaim<'_>, left: Duration) -> bool {
    left < pending.claim().ttl.min(DEFAULT_TTL) / 3
}

fn is_outage_after_queueing(pending: &PendingClaim<'_>, error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable && pending.has_queued
}

/// Renews a grant before the caller starts its work, while losing it costs only another request. Returns `None`
/// if it is lost.
async fn renew_first(keeper: &Keeper, claim: &Claim, grant: Grant, granted: Now) -> Option<(Grant, Now)> {
    let held = Held::new(claim, &grant);
    let sent = keeper.clock().read();
    let (grant, sent) = match keeper.store().renew(&[held]).await.pop() {
        Some(Ok(Renewal::Renewed(ttl))) => (Grant { ttl, ..grant }, sent),
        Some(Ok(Renewal::Lost)) => return None,
        Some(Err(_)) | None => (grant, granted),
    };
    (!time_left(keeper, &grant, sent).is_zero()).then_some((grant, sent))
}

/// Takes a new id because of `error`, and returns what to report if that does not help.
///
/// # Errors
/// Fails if the old id had to be released first, and the release failed.
async fn start_over(pending: &mut PendingClaim<'_>, error: Error) -> Result<Error> {
    host::reached(Branch::NewId);
    // A claim that does not queue must wait for the release of its old id, to prevent this race:
    // 1. the store still has a grant to the old id, which the keeper is about to release;
    // 2. the new id overtakes that release;
    // 3. the caller is told "busy", although nobody else wants the lock.
    if !pending.claim().queue {
        pending.release_now().await?;
    }
    let error = pending.qualify(error.for_new_claim());
    pending.replace_id();
    Ok(error)
}

fn too_slow(pending: &PendingClaim<'_>) -> Error {
    let ttl = pending.claim().ttl;
    Error::new(
        ErrorKind::Unavailable,
        format!("the store's replies take longer than the TTL of {ttl:?} allows"),
    )
    .for_name(&pending.claim().name)
    .advise("use a longer TTL")
}
