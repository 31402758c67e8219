//! Completes a hold of which only a handle is known here: made by another process, or before this one began.
//!
//! Whoever made it knows which nodes lack it, and tops them up after each renewal. Who renews it by its handle learns that from the
//! renewal itself. A release by a handle forbids the claim at every node that is not known to have it, and so does a revocation: what is
//! presented here and comes after either creates nothing.

use std::sync::Arc;

use super::Shared;
use super::race::{Call, Race};
use crate::clock::{self, Instant};
use crate::types::{Claim, LockView, Page, Query, Record, Result};

/// A hold that a majority has just renewed, and some nodes lack.
#[derive(Debug)]
pub(super) struct Lacking {
    /// As the nodes know it, proposing the token that a majority has; without its record.
    pub(super) claim: Claim,
    /// A node that has it.
    pub(super) known_at: usize,
    /// The nodes that said that they do not.
    pub(super) nodes: Vec<usize>,
    /// Until when it may be presented: while the majority's lease is valid.
    pub(super) valid: Instant,
}

impl Lacking {
    /// Takes over what the holder says of itself; false if it does not hold there any more.
    fn describe(&mut self, page: Result<Page<LockView>>) -> bool {
        let view = page.ok().and_then(|page| page.items.into_iter().next());
        let holder = view.and_then(|view| view.holder).filter(|holder| holder.id == Some(self.claim.id));
        let Some(holder) = holder else { return false };
        let record = holder.record.as_ref().map(Record::encode);
        self.claim.record = record.map_or_else(|| self.claim.record.clone(), Arc::from);
        true
    }
}

impl Shared {
    /// Presents these holds to the nodes that lack them, and waits for it: a process that only renews ends right after it.
    pub(super) async fn top_up(self: &Arc<Self>, mut all: Vec<Lacking>) {
        if all.is_empty() {
            return;
        }
        let look = |(at, one): (usize, &Lacking)| {
            let (node, query) = (self.nodes[one.known_at].clone(), Query::One(one.claim.name.clone()));
            Call::new(&self.nodes[one.known_at], async move { (at, node.inspect(&query).await) })
        };
        let valid = all.iter().map(|one| one.valid).min().unwrap_or(Instant::FAR);
        let looks = all.iter().enumerate().map(look).collect();
        let mut described = Vec::new();
        let mut race = Race::new(looks, &self.runtime, self.aside_at());
        let deadline = clock::now().plus(self.timeout).min(valid);
        while let Some((_, (at, page))) = race.next_before(deadline).await {
            if all[at].describe(page) {
                described.push(at);
            }
        }
        drop(race);
        let calls = described.iter().flat_map(|at| self.presentations(&all[*at])).collect();
        let mut race = Race::new(calls, &self.runtime, self.aside_at());
        let deadline = clock::now().plus(self.timeout).min(valid);
        while race.next_before(deadline).await.is_some() {}
    }

    fn presentations(&self, one: &Lacking) -> Vec<Call<()>> {
        let nodes = one.nodes.iter().map(|index| &self.nodes[*index]);
        let call = |node| {
            let (there, claim, valid) = (Arc::clone(node), one.claim.clone(), one.valid);
            Call::new(node, async move {
                if clock::now() < valid {
                    // Whatever it says: the next renewal tells whether it has it.
                    drop(there.acquire(&claim).await);
                }
            })
        };
        nodes.filter(|node| node.is_in_service()).map(call).collect()
    }
}
