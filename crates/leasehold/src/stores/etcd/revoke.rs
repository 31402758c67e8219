//! Revoking a lock. The holder's key gets a new value and lease but is not recreated, so it stays at the head
//! of the queue and the next waiter keeps watching it.

use std::sync::Arc;

use super::EtcdStore;
use super::connection::Effect;
use super::error::Trouble;
use super::keys::{claim_in, revokers_value, token};
use super::leases::{Lease, seconds};
use super::messages::{Compare, KeyValue, PutRequest, TXN, TxnRequest, TxnResponse};
use crate::clock::{self, Instant};
use crate::types::{Claim, Error, ErrorKind, Held, Result, Revoked};

/// The state of a lock that is being revoked.
enum Stands {
    Free,
    /// Held by the grant to revoke.
    Held(KeyValue),
    /// Already held by the revoker.
    Taken(KeyValue),
    ByOther,
}

impl EtcdStore {
    pub(super) async fn take_away(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.check(by)?;
        let deadline = self.link.deadline(None);
        let found = match self.stands(held, by, deadline).await? {
            Stands::Held(found) => found,
            other => return self.has_it(other, by, deadline).await,
        };
        let lease = self.leases.grant(by.ttl, deadline).await?;
        let written = self.write_over(by, &found, &lease, deadline).await;
        // The write that exceeds the quota is reported as failed but still applied.
        let may_be_done = matches!(written, Err(Trouble::Full(_)));
        let why_not = match written {
            Ok(true) => return Ok(Revoked::Revoked(lease.left(clock::now()).min(by.ttl))),
            Ok(false) => {
                Error::new(ErrorKind::Rejected, "this claim was withdrawn before its request arrived")
            }
            Err(Trouble::Full(error)) => error,
            // The key may be attached to the lease, so let the lease expire.
            Err(Trouble::Failed(error)) if error.kind() == ErrorKind::Unknown => return Err(error),
            Err(trouble) => {
                self.leases.revoke(&lease);
                return Err(trouble.into());
            }
        };
        match self.look_after(held, by, &lease, deadline).await {
            Ok(Some(revoked)) => Ok(revoked),
            Ok(None) => Err(why_not),
            Err(error) if may_be_done => {
                let what =
                    "etcd's database is full, and whether the lock was taken all the same was not to be seen";
                Err(Error::new(ErrorKind::Unknown, what).caused_by(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Checks the effect of a write that was reported as failed. Returns `None` if `held` still has the lock.
    async fn look_after(
        &self,
        held: &Held,
        by: &Claim,
        lease: &Lease,
        deadline: Instant,
    ) -> Result<Option<Revoked>> {
        let stands = self.stands(held, by, deadline).await?;
        if !matches!(&stands, Stands::Taken(found) if found.lease == lease.id) {
            self.leases.revoke(lease);
        }
        match stands {
            Stands::Held(_) => Ok(None),
            other => self.has_it(other, by, deadline).await.map(Some),
        }
    }

    async fn stands(&self, held: &Held, by: &Claim, deadline: Instant) -> Result<Stands> {
        let (line, _) = self.line_of(&held.name, deadline).await?;
        let Some(first) = line.into_iter().next() else { return Ok(Stands::Free) };
        let is_its = held.token.is_none_or(|held| held == token(first.create_revision));
        Ok(match claim_in(&first.value) {
            Some(id) if id == held.id && is_its => Stands::Held(first),
            Some(id) if id == by.id && is_its => Stands::Taken(first),
            _ => Stands::ByOther,
        })
    }

    /// The result for a lock that needs no write.
    async fn has_it(&self, stands: Stands, by: &Claim, deadline: Instant) -> Result<Revoked> {
        let found = match stands {
            Stands::Free => return Ok(Revoked::NotHeld),
            Stands::ByOther | Stands::Held(_) => return Ok(Revoked::HeldByOther),
            Stands::Taken(found) => found,
        };
        let lease = Lease::found(found.lease);
        if self.leases.keep_alive(&lease, deadline).await? {
            return Ok(Revoked::Revoked(lease.left(clock::now()).min(by.ttl)));
        }
        let what = "etcd is ending the lease by which the lock was taken from its holder";
        Err(Error::new(ErrorKind::Unavailable, what))
    }

    /// Gives the key the revoker's value and lease, which detaches it from the holder's lease. Returns false
    /// if the key has changed or the revoker's claim was withdrawn.
    async fn write_over(
        &self,
        by: &Claim,
        found: &KeyValue,
        lease: &Arc<Lease>,
        deadline: Instant,
    ) -> Result<bool, Trouble> {
        let value = revokers_value(by.id, clock::wall().as_micros(), seconds(by.ttl), &by.record);
        let put =
            PutRequest { key: found.key.clone(), value: value.clone(), lease: lease.id, ignore_value: false };
        let request = TxnRequest {
            // Compare the value, because the holder may move the key to another lease in the meantime. A late
            // request has no effect.
            compare: vec![
                Compare::created_at(&found.key, found.create_revision),
                Compare::has_value(&found.key, &found.value),
                Compare::created_at(&self.keyspace.tombstone(by.id), 0),
            ],
            success: vec![put.into()],
            failure: Vec::new(),
        };
        let answer: TxnResponse = self.link.call(TXN, request, Effect::Writes, deadline).await?;
        if answer.succeeded {
            let kv = KeyValue { value, lease: lease.id, ..found.clone() };
            self.adopt(&by.name, by.id, kv, lease);
        }
        Ok(answer.succeeded)
    }
}
