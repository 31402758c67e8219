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
