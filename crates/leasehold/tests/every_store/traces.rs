//! Compares each store with the engine: the same random requests must get the same replies.
//!
//! The memory store stands in for the engine. Tokens depend on the store, so only their order is compared.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use leasehold::admin::Query;
use leasehold::store::{Acquired, Claim, ClaimId, Held, Mode, Name, Renewal, Revoked, Store};
use leasehold::stores::memory::MemoryStore;
use leasehold::{FencingToken, Result, clock};
use leasehold_chaos::on_every_store;

use crate::stores::with_store;

/// The number of traces with only exclusive claims, and of those with several modes.
const SEEDS: usize = 12;
const STEPS: usize = 50;
const TTL: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug)]
enum Request<'a> {
    Acquire(&'a Claim),
    Renew(&'a Claim),
    Release(&'a Claim),
    /// A release after a lost reply, which leaves a tombstone.
    Withdraw(&'a Claim),
    Revoke {
        from: &'a Claim,
        by: &'a Claim,
    },
    Inspect(&'a Name),
}

/// A store, and what a client knows about its claims there.
struct Client<'a> {
    store: &'a dyn Store,
    held: HashMap<ClaimId, Held>,
    last_token: FencingToken,
}

impl<'a> Client<'a> {
    fn new(store: &'a dyn Store) -> Self {
        Self { store, held: HashMap::new(), last_token: FencingToken::new(0) }
    }

    /// Returns the part of the reply that all stores must agree on. Its first word is the outcome.
    async fn send(&mut self, request: Request<'_>) -> Result<String> {
        Ok(match request {
            Request::Acquire(claim) => match self.store.acquire(claim).await? {
                Acquired::Granted(grant) => {
                    self.held.insert(claim.id, Held::new(claim, &grant));
                    let previous = std::mem::replace(&mut self.last_token, grant.token);
                    format!("granted with token {:?}", grant.token.cmp(&previous))
                }
                Acquired::Queued(ticket) => {
                    self.held.insert(claim.id, Held::queued(claim, ticket.session));
                    format!("queued behind {:?}", ticket.ahead())
                }
                Acquired::Busy(holder) => {
                    if holder.mode.is_exclusive() {
                        format!("busy with {:?}", holder.id)
                    } else {
                        // A store may report any of several holders.
                        "busy with a group".to_owned()
                    }
                }
            },
            Request::Renew(claim) => match self.store.renew(&[self.held(claim)]).await.remove(0)? {
                Renewal::Renewed(_) => "renewed".to_owned(),
                Renewal::Lost => "lost".to_owned(),
            },
            Request::Release(claim) => format!("{:?}", self.store.release(&self.held(claim)).await?),
            Request::Withdraw(claim) => format!("{:?}", self.store.release(&Held::unanswered(claim)).await?),
            Request::Revoke { from, by } => match self.store.revoke(&self.held(from), by).await? {
                Revoked::Revoked(_) => "revoked".to_owned(),
                other => format!("unrevoked {other:?}"),
            },
            Request::Inspect(name) => {
                let view = self.store.inspect(&Query::One(name.clone())).await?.items.remove(0);
                let queue: Vec<_> = view.queue.iter().map(|waiter| (waiter.id, waiter.mode)).collect();
                let holders: BTreeMap<_, _> = view.holders().map(|holder| (holder.id, holder.mode)).collect();
                let outcome = if holders.len() > 1 { "group" } else { "holder" };
                format!("{outcome} {holders:?}, queue {queue:?}")
            }
        })
    }

    fn held(&self, claim: &Claim) -> Held {
        self.held.get(&claim.id).cloned().unwrap_or_else(|| Held::unanswered(claim))
    }
}

struct Trace<'a> {
    engine: Client<'a>,
    store: Client<'a>,
    /// The claims that were ever granted or queued.
    claims: Vec<Claim>,
    /// The modes that new claims choose from.
    modes: &'a [Mode],
    log: Vec<String>,
    outcomes: &'a mut BTreeSet<String>,
}

impl Trace<'_> {
    /// Sends the request to both, and returns the outcome that they agree on.
    async fn send(&mut self, request: Request<'_>) -> String {
        let show = |reply: Result<String>| reply.unwrap_or_else(|error| format!("{:?}", error.kind()));
        let (expected, actual) = (show(self.engine.send(request).await), self.store.send(request).await);
        self.log.push(format!("{request:?}\n    {actual:?}"));
        assert_eq!(show(actual), expected, "{}", self.log[self.log.len().saturating_sub(10)..].join("\n"));
        let outcome = expected.split(' ').next().unwrap().to_owned();
        self.outcomes.insert(outcome.clone());
        outcome
    }

    fn claim(&self, id: ClaimId) -> Claim {
        self.claims.iter().find(|claim| claim.id == id).unwrap().clone()
    }

    async fn step(&mut self, name: &Name, random: &mut fastrand::Rng) {
        let guarantees = self.store.store.guarantees();
        let view = self.engine.store.inspect(&Query::One(name.clone())).await.unwrap().items.remove(0);
        let holder =
            random.choice(view.holders().collect::<Vec<_>>()).map(|holder| self.claim(holder.id.unwrap()));
        let mut waiters: Vec<_> = view.queue.iter().map(|waiter| self.claim(waiter.id)).collect();
        let mut new = Claim::new(name.clone(), ClaimId::from_bytes(random.u128(..).to_be_bytes()), TTL);
        let any = random.choice(self.claims.iter().rev().take(5)).cloned();
        let target = if random.bool() { holder.clone() } else { any };
        let is_waiting = target.as_ref().is_some_and(|target| waiters.iter().any(|it| it.id == target.id));
        let mut has_expired = false;
        match (random.u8(..12), &target) {
            (0 | 1, Some(claim)) if !is_waiting => drop(self.send(Request::Renew(claim)).await),
            (choice @ 2..=5, Some(claim)) => {
                self.send(if choice == 5 { Request::Withdraw(claim) } else { Request::Release(claim) }).await;
                waiters.retain(|waiter| waiter.id != claim.id);
            }
            (6, Some(from)) if !is_waiting => {
                // Where leases can be short, some are left to expire.
                let wait = guarantees.free_after(guarantees.least_ttl);
                let is_short = random.bool() && wait < Duration::from_millis(200);
                new.mode = from.mode;
                new.ttl = if is_short { guarantees.least_ttl } else { TTL };
                if self.send(Request::Revoke { from, by: &new }).await == "revoked" {
                    // A request times out within its TTL, so later ones must not ask for the short one.
                    new.ttl = TTL;
                    self.claims.push(new);
                    has_expired = is_short;
                }
                if has_expired {
                    clock::sleep(2 * wait).await;
                }
            }
            (7, _) => {
                if let Some(holder) = holder.filter(|holder| self.engine.held.contains_key(&holder.id)) {
                    self.send(Request::Acquire(&holder)).await;
                }
            }
            _ => {
                new.queue = random.u8(..4) > 0 && guarantees.fifo;
                new.queue_limit = random.bool().then(|| random.u32(1..4));
                new.mode = *random.choice(self.modes).unwrap();
                new.renewed = random.bool();
                if matches!(&*self.send(Request::Acquire(&new)).await, "granted" | "queued") {
                    self.claims.push(new);
                }
            }
        }
        // After an expiry, the hand-off may wait for the next request.
        if !has_expired {
            self.send(Request::Inspect(name)).await;
        }
        // Keeps the waiters alive, compares their positions, and picks up a hand-off.
        random.shuffle(&mut waiters);
        for waiter in &waiters {
            self.send(Request::Acquire(waiter)).await;
        }
    }
}

async fn compare(store: &dyn Store) {
    let mut outcomes = BTreeSet::new();
    let permits = |count, of| Mode::Permit { count, of };
    let other_limit = if store.location().starts_with("consul") { 3 } else { 4 };
    let mixes: [&[Mode]; 3] = [
        &[Mode::Shared, Mode::Shared, Mode::Shared, Mode::Exclusive],
        &[permits(1, 3), permits(1, 3), permits(2, 3), permits(1, other_limit)],
        &[permits(1, 3), permits(2, 3), Mode::Shared, Mode::Shared, Mode::Exclusive],
    ];
    let exclusive = std::iter::repeat_n(&[Mode::Exclusive][..], SEEDS);
    // On a changing ring, waiters that are admitted together reach the new node in any order.
    let has_groups = store.guarantees().all_modes && !store.location().contains("removing=");
    for (seed, modes) in
        (0..).zip(exclusive.chain(mixes.into_iter().cycle().take(if has_groups { SEEDS } else { 0 })))
    {
        let (engine, name) = (MemoryStore::new(), Name::new(format!("seed-{seed}")).unwrap());
        let mut random = fastrand::Rng::with_seed(seed);
        let mut trace = Trace {
            engine: Client::new(&engine),
            store: Client::new(store),
            claims: Vec::new(),
            modes,
            log: Vec::new(),
            outcomes: &mut outcomes,
        };
        for _ in 0..STEPS {
            trace.step(&name, &mut random).await;
        }
    }
    let always =
        ["granted", "busy", "renewed", "lost", "Released", "NotHeld", "HeldByOther", "revoked", "unrevoked"];
    let with_queue: &[&str] = if store.guarantees().fifo { &["queued", "QueueFull"] } else { &[] };
    for outcome in always.iter().chain(with_queue).chain(has_groups.then_some(&"group")) {
        assert!(outcomes.contains(*outcome), "no trace reached {outcome}");
    }
}

on_every_store!([agrees_with_the_engine]; via with_store; gate sqlite redis postgres);

async fn agrees_with_the_engine(store: &Arc<dyn Store>) {
    let is_postgres = store.location().starts_with("postgres");
    assert!(store.guarantees().fifo || !is_postgres, "the traces would leave out the queue");
    compare(&**store).await;
}
