//! Releases a lock, leaves its queue, or revokes it from its holder.

use crate::stores::sqlite::SqliteStore;
use crate::stores::sqlite::worker::backlog::Lane;
use crate::stores::sqlite::worker::connection::Database;
use crate::types::{Claim, Held, Released, Result, Revoked, Withdrawal};

impl SqliteStore {
    pub(crate) async fn release_claim(&self, held: &Held) -> Result<Released> {
        let call = self.ledger.release(held);
        let held = call.held.clone();
        let lane = Lane::Lock(held.name.clone());
        let release = move |database: &mut Database| database.release(&held);
        call.answered(self.worker.transact(lane, Database::take_existing_gate, release).await)
    }

    pub(crate) async fn withdraw_claim(&self, held: &Held) -> Result<Withdrawal> {
        let Some(call) = self.ledger.withdraw(held) else {
            return self.release_claim(held).await.map(|_| Withdrawal::Left);
        };
        let held = held.clone();
        let lane = Lane::Lock(held.name.clone());
        let withdraw = move |database: &mut Database| database.withdraw(&held);
        call.answered(self.worker.transact(lane, Database::take_existing_gate, withdraw).await)
    }

    pub(crate) async fn revoke_claim(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.check(by)?;
        let (held, by) = (held.clone(), by.clone());
        let lane = Lane::Lock(held.name.clone());
        let revoke = move |database: &mut Database| database.request(|it| it.revoke(&held, &by));
        self.worker.transact(lane, Database::take_existing_gate, revoke).await
    }
}

impl Database {
    /// Releases a lock or leaves its queue.
    pub(crate) fn release(&mut self, held: &Held) -> Result<Released> {
        let reply = self.request(|transaction| transaction.release(held))?;
        if held.waiting {
            self.dequeued.push(held.id);
        }
        Ok(reply)
    }

    /// Leaves a lock's queue, unless the claim has been handed the lock.
    pub(crate) fn withdraw(&mut self, held: &Held) -> Result<Withdrawal> {
        let mut reply = self.request(|transaction| transaction.withdraw(held))?;
        if let Withdrawal::Granted(grant) = &mut reply {
            grant.session = self.session;
        }
        self.dequeued.push(held.id);
        Ok(reply)
    }
}
