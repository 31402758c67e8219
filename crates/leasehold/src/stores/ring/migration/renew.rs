//! Renews a migrating lock, which stays held only while both of its nodes renew it.

use std::time::Duration;

use futures_util::future::join;

use super::{Migrations, Pair, RETENTION, as_known_at};
use crate::clock;
use crate::store::lease::Loss;
use crate::types::{Error, Held, Renewal, Result};

/// A held lock as each of its nodes knows it.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the large one is the usual one")]
pub(crate) enum Legs {
    /// The token does not match the claim's current grant.
    Gone,
    Both(Held, Held),
}

/// Combines the renewals of a lock's nodes: it is held only if all renewed it, and for the shortest lease.
pub(crate) fn merge_renewals(replies: Vec<Result<Renewal>>) -> Result<Renewal> {
    let mut held = None;
    let mut failed = None;
    for reply in replies {
        match &reply {
            Ok(Renewal::Renewed(left)) => {
                held = Some(held.map_or(*left, |shortest: Duration| shortest.min(*left)));
            }
            Err(error) if Loss::in_reply(&reply).is_none() => failed = Some(error.clone()),
            _ => return reply,
        }
    }
    match (failed, held) {
        (Some(error), _) => Err(error),
        (None, Some(left)) => Ok(Renewal::Renewed(left)),
        (None, None) => Err(Error::unknown("no reply for this lock")),
    }
}

impl Migrations {
    pub(crate) async fn legs(&self, pair: Pair<'_>, held: &Held) -> Result<Legs> {
        let known = self.with(held.id, |entry| {
            let legs = entry.old.state.to_renew(held).zip(entry.new.state.to_renew(held));
            let is_current = held.token.is_none() || held.token == entry.token;
            legs.filter(|_| is_current).map_or(Legs::Gone, |(old, new)| Legs::Both(old, new))
        });
        if let Some(legs) = known {
            return Ok(legs);
        }
        // The claim is from another process or no longer tracked. A revoker or a note can have a different
        // token on each node, so only a handle's token is checked, which both nodes had. A node that has
        // granted the handle's claim anew may have served a rival in between.
        let held = Held { token: held.token.filter(|_| held.is_handle), ..held.clone() };
        let (old, new) = join(as_known_at(pair.old, &held), as_known_at(pair.new, &held)).await;
        Ok(Legs::Both(old?, new?))
    }

    /// Records a renewal. Returns `true` if the lock is lost but may still be held on one node.
    pub(crate) fn renewed(&self, held: &Held, reply: &Result<Renewal>) -> bool {
        let is_lost = self.with(held.id, |entry| {
            if let Ok(Renewal::Renewed(left)) = reply {
                entry.until = clock::now().plus(*left).plus(RETENTION);
            }
            let is_current = entry.token.is_some() && entry.token == held.token && entry.old.state.is_live();
            let is_lost = is_current && Loss::in_reply(reply).is_some();
            if is_lost {
                self.ledger.retire(held.id);
            }
            is_lost
        });
        is_lost == Some(true)
    }
}
