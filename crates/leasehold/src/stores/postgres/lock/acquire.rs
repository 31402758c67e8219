//! Acquires a lock, or joins its queue. The server decides with `acquire_claim` in `sql/rules.sql`.

use crate::clock;
use crate::stores::postgres::PostgresStore;
use crate::stores::postgres::format::request::Request;
use crate::stores::postgres::format::rows::Reply;
use crate::types::{Acquired, Claim, Result, Ticket};

impl PostgresStore {
    pub(crate) async fn acquire_claim(&self, claim: &Claim) -> Result<Acquired> {
        self.check(claim)?;
        let call = self.ledger.acquire(claim).await?;
        let (waiters, sent) = (&self.shared.waiters, clock::read());
        let _active = claim.queue.then(|| waiters.register(claim, sent));
        let request = Request::acquire(&self.stored(claim), &self.shared.channel, sent.boot);
        let result = match self.batcher.submit(request).await {
            Ok(Reply::Granted(grant)) => Ok(Acquired::Granted(grant)),
            Ok(Reply::Busy(holder)) => Ok(Acquired::Busy(holder)),
            Ok(Reply::Queued { ahead, holder }) => {
                Ok(Acquired::Queued(Ticket::new(claim).with_ahead(ahead).with_holder(Some(holder))))
            }
            other => Err(self.failure(other, &claim.name)),
        };
        match &result {
            Ok(Acquired::Queued(ticket)) => waiters.queued(ticket),
            _ => waiters.forget(claim.id),
        }
        call.answered(result)
    }
}
