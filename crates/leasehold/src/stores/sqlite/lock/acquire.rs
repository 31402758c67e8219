//! Acquires a lock, or joins its queue.

use crate::clock;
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
