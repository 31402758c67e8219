//! Revoking a lock. The holder's key gets a new value and lease but is not recreated, so it keeps its position
//! and its mode, and the next waiter keeps watching it.

use std::sync::Arc;

use crate::clock::{self, Instant};
use crate::stores::common::shared_lease::Term;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::error::CallError;
use crate::stores::etcd::format::keys::{claim_in, revoker_value, token, value};
use crate::stores::etcd::format::messages::{Compare, KeyValue, RangeRequest, RequestOp, TxnRequest};
use crate::stores::etcd::queue::holders::holders_in;
use crate::stores::etcd::queue::proof::Evidence;
use crate::stores::etcd::state::leases::{Lease, seconds};
use crate::types::{Claim, Error, ErrorKind, Held, Renewal, Result, Revoked};

/// Who has a lock that is being revoked.
enum Occupancy {
    Free,
    /// The grant that is to be revoked holds the lock.
    Held(KeyValue),
    /// The revoker already holds the lock.
    HeldByRevoker(KeyValue),
    HeldByOther,
}

impl EtcdStore {
    pub(crate) async fn revoke_claim(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.validate(by)?;
        let deadline = self.client.deadline(None);
        let found = match self.occupancy(held, by, deadline).await? {
            Occupancy::Held(found) => found,
            other => return self.resolve_without_holder(other, by).await,
        };
        let lease = self.leases.grant(by.ttl, deadline).await?;
        let written = self.overwrite(by, &found, &lease, deadline).await;
        // The write that exceeds the quota is reported as failed but still applied.
        let may_be_applied = matches!(written, Err(CallError::Full(_)));
        let rejection = match written {
            Ok(true) => return Ok(Revoked::Revoked(lease.remaining(clock::now()).min(by.ttl))),
            Ok(false) => Error::withdrawn_claim(),
            Err(CallError::Full(error)) => error,
            // The key may be attached to the lease, so let the lease expire.
            Err(CallError::Failed(error)) if error.kind() == ErrorKind::Unknown => return Err(error),
            Err(error) => {
                self.leases.revoke(&lease);
                return Err(error.into());
            }
        };
        match self.check_failed_write(held, by, &lease, deadline).await {
            Ok(Some(revoked)) => Ok(revoked),
            Ok(None) => Err(rejection),
            Err(error) if may_be_applied => {
                let message = "etcd's database is full, and it is unknown whether the lock was revoked";
                Err(Error::unknown(message).caused_by(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Checks the effect of a write that was reported as failed. Returns `None` if `held` still has the lock.
    async fn check_failed_write(
        &self,
        held: &Held,
        by: &Claim,
        lease: &Lease,
        deadline: Instant,
    ) -> Result<Option<Revoked>> {
        let state = self.occupancy(held, by, deadline).await?;
        if matches!(&state, Occupancy::HeldByRevoker(found) if found.lease == lease.id) {
            return Ok(Some(Revoked::Revoked(lease.remaining(clock::now()).min(by.ttl))));
        }
        self.leases.revoke(lease);
        match state {
            Occupancy::Held(_) => Ok(None),
            other => self.resolve_without_holder(other, by).await.map(Some),
        }
    }

    async fn occupancy(&self, held: &Held, by: &Claim, deadline: Instant) -> Result<Occupancy> {
        let (keys, _) = self.read_keys(&held.name, deadline).await?;
        let token_matches = |kv: &&KeyValue| held.token.is_none_or(|held| held == token(kv.create_revision));
        let found =
            holders_in(&keys).iter().filter(token_matches).find_map(|kv| match claim_in(&kv.value)? {
                id if id == held.id => Some(Occupancy::Held(kv.clone())),
                id if id == by.id => Some(Occupancy::HeldByRevoker(kv.clone())),
                _ => None,
            });
        Ok(found.unwrap_or(if keys.is_empty() { Occupancy::Free } else { Occupancy::HeldByOther }))
    }

    /// The result for a lock that the grant to revoke no longer holds.
    async fn resolve_without_holder(&self, state: Occupancy, by: &Claim) -> Result<Revoked> {
        let found = match state {
            Occupancy::Free => return Ok(Revoked::NotHeld),
            Occupancy::HeldByOther | Occupancy::Held(_) => return Ok(Revoked::HeldByOther),
            Occupancy::HeldByRevoker(found) => found,
        };
        // An earlier, unanswered request has revoked the lock, so the end of its lease is unknown.
        let (held, sent) =
            (Held { token: Some(token(found.create_revision)), ..Held::unanswered(by) }, clock::read());
        let renewal = self.renew_all(&[held]).await.pop().transpose();
        if let Some(note) = self.claims.get(&by.name, by.id).filter(|_| by.name.is_note()) {
            self.claims.forget(&note);
        }
        match renewal {
            Ok(Some(Renewal::Renewed(ttl))) => {
                Ok(Revoked::Revoked(Term { sent, ttl }.rest(clock::now()).min(by.ttl)))
            }
            Ok(_) => Err(Error::unavailable("the lease that revoked the lock is expiring")),
            Err(error) => {
                Err(Error::unknown("the lock was revoked, but for an unknown time").caused_by(error))
            }
        }
    }

    /// Gives the key the revoker's value and lease, which detaches it from the holder's lease. Returns false
    /// if the key has changed or no longer holds the lock, or if the revoker's claim was withdrawn.
    async fn overwrite(
        &self,
        by: &Claim,
        found: &KeyValue,
        lease: &Arc<Lease>,
        deadline: Instant,
    ) -> Result<bool, CallError> {
        // A revoker that goes on with the work keeps the fencing token, by which an operator can break the
        // revoker's lock in turn.
        let encode = if by.renewed { value } else { revoker_value };
        let value = encode(by.id, clock::wall().as_micros(), seconds(by.ttl), &by.record);
        let Some(own) = self.keyspace.position(&by.name, found) else { return Ok(false) };
        let mut success = vec![RequestOp::put(found.key.clone(), value, lease.id)];
        success.push(RangeRequest::one(&found.key).into());
        success.extend(self.rival_reads(&by.name, own.mode(), own.created));
        let request = TxnRequest {
            // Compare the value, because the holder may move the key to another lease in the meantime. A late
            // request has no effect.
            compare: vec![
                Compare::created_at(&found.key, found.create_revision),
                Compare::has_value(&found.key, &found.value),
                Compare::created_at(&self.keyspace.tombstone(by.id), 0),
            ],
            success,
            failure: Vec::new(),
        };
        let reply = self.client.claim(request, deadline).await?;
        let revision = reply.revision();
        let Some(proof) = Evidence::new(&self.keyspace, &by.name, reply.into_keys(), revision).prove(own)
        else {
            return Ok(false);
        };
        if by.name.is_note() {
            // Revoke the replaced note's dedicated lease. Nobody releases a note, so the lease would stay for
            // its whole TTL.
            self.leases.revoke_id(found.lease);
        } else {
            let entry = self.claims.adopt(&by.name, by.id, proof.key().clone(), lease.clone());
            entry.progress().place.hold(&proof);
        }
        Ok(true)
    }
}
