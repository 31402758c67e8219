//! Keeps a caller from finding the lock busy with a guard that it has just dropped, or a claim that it has cancelled.

use crate::acquire::deadline::withdrawal_lead;
use crate::acquire::options::{Progress, WaitOptions, is_endless};
use crate::acquire::order::Earlier;
use crate::acquire::pending::{Answer, PendingClaim};
use crate::acquire::resend;
use crate::observe::outages::RequestKind;
use crate::types::{ErrorKind, Result};

/// Asks for the lock.
pub(super) async fn ask(pending: &mut PendingClaim<'_>, options: &WaitOptions<'_>) -> Result<Answer> {
    loop {
        let request = pending.keeper.outages().request();
        let reply = resend::until_usable(pending, options).await;
        pending.keeper.outages().record(
            request,
            RequestKind::Claim,
            &pending.claim().name,
            reply.as_ref().err(),
        );
        match &reply {
            Ok(Answer::Granted(..)) => {}
            Ok(Answer::Queued(ticket)) => options.tell(Progress::Queued(pending.sent, ticket.holder())),
            Ok(Answer::Busy(holder)) => options.tell(Progress::Refused(pending.sent, Some(holder))),
            Err(error) if error.is_pause() => return reply,
            Err(error) => options.tell(Progress::Failed(error)),
        }
        let Earlier::Pending(earlier) = &pending.order.earlier else { return reply };
        if !is_refusal(&reply, options) {
            return reply;
        }
        // Do not believe this refusal. It may have come about like this:
        // 1. the caller drops a guard, whose release is on its way;
        // 2. it asks for the same lock, and that request arrives first;
        // 3. the store finds the lock held.
        match earlier.finished().await {
            Ok(()) if stays_queued(&reply, pending, options) => return reply,
            // Under the same id, the next request keeps the claim's place, or finds that it was handed the lock.
            Ok(()) if matches!(reply, Ok(Answer::Queued(_))) => {}
            Ok(()) => pending.replace_id(),
            // A waiter outlasts the retries of the release, and hears of it only if it gives up before.
            Err(_) if options.retry.is_some() && reply.is_ok() => return reply,
            Err(error) => return Err(pending.qualify(error).on_store(&pending.keeper.store().location())),
        }
        // So the next reply is final.
        pending.order.earlier = Earlier::Awaited;
    }
}

/// Whether a claim behind other waiters leaves it to its withdrawal to find a hand-off. On a distant store, another
/// request might still be in flight by then. The claim would have to be released, which would delay the next one too.
fn stays_queued(reply: &Result<Answer>, pending: &PendingClaim<'_>, options: &WaitOptions<'_>) -> bool {
    matches!(reply, Ok(Answer::Queued(ticket)) if ticket.ahead() > Some(0))
        && options.owner.is_none()
        && !withdrawal_lead(pending.keeper).is_zero()
}

/// Whether `reply` could end the call without the lock.
fn is_refusal(reply: &Result<Answer>, options: &WaitOptions<'_>) -> bool {
    match reply {
        Ok(Answer::Granted(..)) => false,
        Ok(Answer::Busy(_)) => true,
        // The release will hand the lock over, unless the waiter gives up or sees a deadlock before.
        Ok(Answer::Queued(_)) => options.owner.is_some() || !is_endless(options.retry, options.deadline),
        Err(error) => error.kind() == ErrorKind::QueueFull,
    }
}
