//! The [second look](crate::stores::common::shared_lease::SecondLooks) after a tombstone.

use crate::stores::consul::ConsulStore;
use crate::stores::consul::format::messages::Op;
use crate::stores::consul::state::claims::Leftover;
use crate::types::{Held, Result};

impl ConsulStore {
    pub(crate) async fn remove_leftover(&self, leftover: Leftover) -> Result<()> {
        match leftover {
            Leftover::Holder(held) => self.release_leftover(held).await,
            // To the other waiters, this looks like the end of its session.
            Leftover::Waiter(key) => {
                self.release_client.write(&[Op::new("delete", &key)], self.client.timeout).await.map(drop)
            }
        }
    }

    /// Releases a claim again if a late request has locked its key, unless its id is back in use.
    async fn release_leftover(&self, held: Held) -> Result<()> {
        if !self.has_key(&held).await? || !self.claims.ledger.reap(held.id, false) {
            return Ok(());
        }
        let reply = self.release_claim(&held).await;
        self.claims.ledger.reaped(held.id, reply.is_ok());
        reply.map(drop)
    }
}
