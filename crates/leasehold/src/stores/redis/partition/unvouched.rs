//! Holds a grant back until the master that has made it is confirmed.

use super::{confirm, is_confirmed};
use crate::store::Woken;
use crate::stores::redis::client::Client;
use crate::types::{Acquired, Name, Result, Revoked, Withdrawal};

/// A reply that may be a grant from a master that is cut off. A store has to check that to get at the reply.
#[must_use]
pub(crate) struct Unvouched<T>(T);

/// A reply that can be a grant.
pub(crate) trait MayGrant {
    fn is_grant(&self) -> bool;
}

impl MayGrant for Acquired {
    fn is_grant(&self) -> bool {
        matches!(self, Self::Granted(_))
    }
}

impl MayGrant for Withdrawal {
    fn is_grant(&self) -> bool {
        matches!(self, Self::Granted(_))
    }
}

impl MayGrant for Revoked {
    fn is_grant(&self) -> bool {
        matches!(self, Self::Revoked(_))
    }
}

impl<T> Unvouched<T> {
    pub(crate) fn new(reply: T) -> Self {
        Self(reply)
    }

    /// Passes the reply through a `step` that precedes the check, such as the wait for replicas.
    pub(crate) async fn and_then<F: Future<Output = Result<T>>>(
        self,
        step: impl FnOnce(T) -> F,
    ) -> Result<Self> {
        step(self.0).await.map(Self)
    }

    /// The reply of a cluster's master, which needs no check, because it stops granting by itself.
    pub(crate) fn in_cluster(self) -> T {
        self.0
    }
}

impl Unvouched<Woken> {
    /// Passes a hand-off through `accept`. If the master is unconfirmed, the waiter resends its claim instead, which
    /// finds the grant and waits for a check.
    pub(crate) fn vouch_or_look(self, client: &Client, accept: impl FnOnce(Woken) -> Woken) -> Woken {
        match accept(self.0) {
            Woken::Granted { .. } if !is_confirmed(client) => Woken::Look,
            woken => woken,
        }
    }
}

/// Returns the reply. A grant from an unconfirmed master counts only if a new check confirms that master.
pub(crate) async fn vouch<T: MayGrant>(
    client: &Client,
    name: &Name,
    reply: Result<Unvouched<T>>,
) -> Result<T> {
    let Unvouched(reply) = reply?;
    if reply.is_grant() && !is_confirmed(client) {
        client.annotate(name, Box::pin(confirm(client)).await)?;
    }
    Ok(reply)
}
