//! A store that tells the checks what it is asked and what it answers, also in the background.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use leasehold::admin::{Finding, LockView, Page, Query};
use leasehold::store::{
    Acquired, Claim, ClaimId, Guarantees, Held, Name, Reachability, Renewal, Replication, Revoked, Store,
    Ticket, Withdrawal, Woken,
};
use leasehold::{Error, ErrorKind, FencingToken, Released, Result};

use super::tokens::has_lost_data_since;
use super::{beliefs, claims, flushes, forgotten, ghosts, grace, handles, leaks, pauses};
use crate::backend::{Layout, backends};
use crate::machine::elapsed;

/// The place of a store in its process.
#[derive(Debug)]
enum Level {
    /// The client of one stand-in.
    Node(usize),
    /// What the callers use.
    Process(Layout),
}

#[derive(Debug)]
pub(crate) struct Watched {
    store: Arc<dyn Store>,
    level: Level,
}

impl Watched {
    pub(crate) fn node(node: usize, store: Arc<dyn Store>) -> Arc<dyn Store> {
        Arc::new(Self { store, level: Level::Node(node) })
    }

    pub(crate) fn process(layout: Layout, store: Arc<dyn Store>) -> Arc<dyn Store> {
        Arc::new(Self { store, level: Level::Process(layout) })
    }

    fn failed(&self, name: &Name, sent: Duration, error: &Error) {
        match (&self.level, error.grace_left()) {
            (Level::Node(_), Some(left)) if pauses::is_pause(error) => pauses::check(left),
            (Level::Node(node), Some(left)) => grace::answered(*node, name, sent, left),
            (Level::Process(_), None) => grace::met_obstacle(name),
            _ => {}
        }
    }

    fn served(&self, claim: &Claim, sent: Duration, reply: &Acquired) {
        match (&self.level, reply) {
            (Level::Node(node), Acquired::Granted(grant)) => handles::granted(*node, claim.id, grant.token),
            // A grant counts too, for the calls of this process that wait behind it.
            (Level::Node(_), _) | (Level::Process(_), Acquired::Granted(_)) => grace::saw_in_use(&claim.name),
            (Level::Process(_), _) => grace::relayed_use(&claim.name, sent),
        }
        // Notes are exempt from the grace.
        if !super::names().contains(&claim.name) {
            return;
        }
        match (&self.level, reply) {
            (Level::Node(node), Acquired::Granted(_)) => {
                grace::answered(*node, &claim.name, sent, Duration::ZERO);
                forgotten::granted(*node, claim.id);
            }
            (Level::Node(_), _) => grace::met_obstacle(&claim.name),
            (Level::Process(_), Acquired::Granted(_)) => self.showed_use_to_a_crowd(&claim.name),
            (Level::Process(_), _) => {}
        }
    }

    /// A held-back caller also relies on the grants, hand-offs and withdrawals of the claims that it shares.
    fn showed_use_to_a_crowd(&self, name: &Name) {
        if matches!(self.level, Level::Process(_)) {
            grace::answered_crowd(name);
        }
    }

    fn requests(&self, held: &Held) -> u32 {
        if let Level::Node(node) = self.level { leaks::requests(node, held.id) } else { 0 }
    }

    /// The store has confirmed the end of a claim, which had had this many `requests` when it was asked to.
    fn ended(&self, held: &Held, requests: u32, sent: Duration) {
        match &self.level {
            Level::Node(node) if self.requests(held) == requests => leaks::node_confirmed(*node, held, sent),
            Level::Node(_) => {}
            Level::Process(layout) => {
                claims::released(held.id);
                leaks::store_confirmed(layout, &held.name, held.id);
            }
        }
    }

    fn sending(&self, claim: &Claim) {
        match &self.level {
            Level::Node(node) => leaks::sending(*node, claim.id),
            Level::Process(layout) => {
                claims::submitted(claim);
                leaks::store_asked(layout, claim.id);
            }
        }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Store for Watched {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.sending(claim);
        let sent = elapsed();
        let reply = self.store.acquire(claim).await.inspect_err(|it| self.failed(&claim.name, sent, it))?;
        self.served(claim, sent, &reply);
        if let (Level::Process(layout @ (Layout::Quorum(_) | Layout::Ring(..))), Acquired::Granted(_)) =
            (&self.level, &reply)
        {
            leaks::store_granted(layout, &claim.name, claim.id);
        }
        Ok(reply)
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        if !by.renewed && !matches!(self.level, Level::Node(_)) {
            ghosts::break_found(held);
        }
        ghosts::revoking(held.id, by.id);
        self.sending(by);
        let sent = elapsed();
        self.store.revoke(held, by).await.inspect_err(|error| self.failed(&by.name, sent, error))
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        if let Level::Node(_) = self.level {
            return self.store.renew(held).await;
        }
        let sent = elapsed();
        for held in held {
            claims::renewing(held.id);
        }
        let replies = self.store.renew(held).await;
        for (held, reply) in held.iter().zip(&replies) {
            if let Ok(Renewal::Renewed(lease)) = reply {
                ghosts::renewed_in_queue(held, *lease);
                let is_one_master =
                    backends().len() == 1 && !self.store.location().starts_with("redis+cluster");
                if is_one_master && beliefs::has_guard(held.id) {
                    flushes::renewed(held.id, sent);
                }
            }
            match reply {
                Ok(Renewal::Lost) => claims::told_of_loss(held.id),
                Err(error) if error.kind() == ErrorKind::Lost => claims::told_of_loss(held.id),
                // A replaced master knows nothing of the loss.
                Ok(Renewal::Renewed(lease)) if !has_lost_data_since(&held.name, sent) => {
                    ghosts::renewed(held.id, sent, *lease);
                }
                _ => {}
            }
        }
        replies
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        let (before, sent) = (self.requests(held), elapsed());
        let released = self.store.release(held).await?;
        self.ended(held, before, sent);
        Ok(released)
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        let (before, sent) = (self.requests(held), elapsed());
        let reply = self.store.withdraw(held).await.inspect_err(|it| self.failed(&held.name, sent, it))?;
        self.showed_use_to_a_crowd(&held.name);
        if reply == Withdrawal::Left {
            self.ended(held, before, sent);
        }
        Ok(reply)
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        let woken = self.store.wait_for_grant(ticket).await;
        if matches!(woken, Woken::Granted { .. }) {
            self.showed_use_to_a_crowd(&ticket.name);
        }
        woken
    }

    async fn announce(&self, ticket: &Ticket, owner: &str) -> Result<()> {
        self.store.announce(ticket, owner).await
    }

    fn reachability(&self, name: &Name) -> Reachability {
        self.store.reachability(name)
    }

    async fn reconnect(&self, name: &Name) -> Result<()> {
        let sent = elapsed();
        self.store.reconnect(name).await.inspect_err(|error| self.failed(name, sent, error))
    }

    fn needs_prompt_polls(&self, name: &Name) -> bool {
        self.store.needs_prompt_polls(name)
    }

    fn keeps_order(&self, name: &Name, record_bytes: usize) -> bool {
        self.store.keeps_order(name, record_bytes)
    }

    fn renewal_group(&self, name: &Name) -> u64 {
        self.store.renewal_group(name)
    }

    async fn replicate(&self, held: &Held, replication: &Replication) -> Result<u32> {
        self.store.replicate(held, replication).await
    }

    async fn token_for_handle(&self, held: &Held) -> Result<Option<FencingToken>> {
        self.store.token_for_handle(held).await
    }

    fn shown_id(&self, held: &Held) -> ClaimId {
        self.store.shown_id(held)
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let page = self.store.inspect(query).await?;
        page.items.iter().filter_map(|view| view.grace_left).for_each(grace::shown);
        Ok(page)
    }

    async fn release_lost(&self, held: &Held) {
        if let Level::Process(Layout::Ring(..)) = self.level {
            beliefs::guard_is_lost(held.id);
        }
        self.store.release_lost(held).await;
    }

    async fn flush_releases(&self) {
        self.store.flush_releases().await;
    }

    async fn revalidation_needed(&self) {
        self.store.revalidation_needed().await;
    }

    fn outage_group(&self, name: &Name) -> u64 {
        self.store.outage_group(name)
    }

    async fn explain_removal(&self, name: &Name, ttl: Duration) -> Option<String> {
        self.store.explain_removal(name, ttl).await
    }

    fn opened(&self) -> Option<Arc<dyn Store>> {
        self.store.opened().or_else(|| Some(self.store.clone()))
    }

    fn is_connected(&self) -> bool {
        self.store.is_connected()
    }

    fn guarantees(&self) -> Guarantees {
        self.store.guarantees()
    }

    fn location(&self) -> Arc<str> {
        self.store.location()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.store.diagnose().await
    }

    fn liveness_file(&self) -> Option<Arc<File>> {
        self.store.liveness_file()
    }
}
