//! Acquires a lock, or joins its queue.

use crate::clock::{self, Now};
use crate::stores::sqlite::SqliteStore;
use crate::stores::sqlite::worker::backlog::Lane;
use crate::stores::sqlite::worker::connection::Database;
use crate::types::{Acquired, Claim, Result};

impl SqliteStore {
    pub(crate) async fn acquire_claim(&self, claim: &Claim) -> Result<Acquired> {
        self.check(claim)?;
        let call = self.ledger.acquire(claim).await?;
        let lane = Lane::Lock(claim.name.clone());
        let (asked, sent) = (claim.clone(), clock::read());
        let acquire = move |database: &mut Database| database.acquire(&asked, sent);
        call.answered(self.worker.transact(lane, Database::take_gate_to_claim, acquire).await)
    }
}

impl Database {
    /// Submits a claim that was sent at `sent`, and registers it if it has to wait.
    pub(crate) fn acquire(&mut self, claim: &Claim, sent: Now) -> Result<Acquired> {
        let mut reply = self.request(|transaction| transaction.acquire(claim))?;
        if let Acquired::Granted(grant) = &mut reply {
            grant.session = self.session;
        }
        match &reply {
            Acquired::Queued(ticket) => self.register(claim, ticket, sent),
            _ if claim.queue => self.dequeued.push(claim.id),
            _ => {}
        }
        Ok(reply)
    }
}
