//! Renews locks.

use crate::stores::sqlite::SqliteStore;
use crate::stores::sqlite::worker::backlog::Lane;
use crate::stores::sqlite::worker::connection::Database;
use crate::types::{Held, Renewal, Result};

/// Larger batches are split, so that other processes can write in between.
const RENEWALS_PER_TRANSACTION: usize = 64;

impl SqliteStore {
    pub(crate) async fn renew_all(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let mut replies: Vec<Option<Result<Renewal>>> = held
            .iter()
            .map(|held| {
                held.extend.and_then(|ttl| self.check_ttl(ttl).err()).map(|e| Err(e.for_name(&held.name)))
            })
            .collect();
        let open: Vec<usize> = (0..held.len()).filter(|index| replies[*index].is_none()).collect();
        for indexes in open.chunks(RENEWALS_PER_TRANSACTION) {
            let batch = indexes.iter().map(|index| held[*index].clone()).collect();
            for (index, reply) in indexes.iter().zip(self.renew_batch(batch).await) {
                replies[*index] = Some(reply);
            }
        }
        replies.into_iter().flatten().collect()
    }

    async fn renew_batch(&self, held: Vec<Held>) -> Vec<Result<Renewal>> {
        let count = held.len();
        let renew = move |database: &mut Database| database.renew(&held);
        match self.worker.transact(Lane::Renewals, Database::take_gate_to_renew, renew).await {
            Ok(renewals) => renewals.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error); count],
        }
    }
}

impl Database {
    /// Takes the gate for [`renew`](Self::renew), which has an answer even if the files are gone.
    pub(crate) fn take_gate_to_renew(&mut self) -> Result<()> {
        self.take_existing_gate().or_else(|error| self.incarnation.map_or(Ok(()), |_| Err(error)))
    }

    /// Renews the holds. A hold of an earlier session is lost even if the new file has it, because a rival
    /// may have had the lock meanwhile.
    pub(crate) fn renew(&mut self, held: &[Held]) -> Result<Vec<Renewal>> {
        if self.incarnation.is_none() {
            return Ok(vec![Renewal::Lost; held.len()]);
        }
        // A handle has session 0, and is judged by the file alone.
        let earlier = 1..self.session;
        let is_current = |held: &Held| !earlier.contains(&held.session);
        let current: Vec<Held> = held.iter().filter(|held| is_current(held)).cloned().collect();
        let mut replies = self.request(|transaction| transaction.renew(&current))?.into_iter();
        let reply = |held| is_current(held).then(|| replies.next()).flatten().unwrap_or(Renewal::Lost);
        Ok(held.iter().map(reply).collect())
    }
}
