//! A small [`Store`] whose waiters poll, as a starting point for your own. A map stands for the database.
//!
//! `cargo run --example own_store` takes a lock on it, and runs the conformance suite.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use leasehold::admin::{Finding, Holder, LockView, Page, Query, Record};
use leasehold::clock::{self, Instant};
use leasehold::store::{
    Acquired, Claim, ClaimId, Fencing, FencingToken, Grant, Guarantees, Held, Name, Persistence, Renewal,
    Revoked, Store, check_ttl, conformance,
};
use leasehold::{Error, ErrorKind, Locks, Released, Result};

#[derive(Clone, Debug)]
struct Hold {
    id: ClaimId,
    token: FencingToken,
    /// In a real store, this is on the server's clock.
    until: Instant,
    record: Arc<str>,
}

impl Hold {
    fn left(&self) -> Duration {
        self.until.since(clock::now())
    }

    fn is(&self, held: &Held) -> bool {
        self.id == held.id && held.token.is_none_or(|token| token == self.token)
    }

    fn holder(&self) -> Holder {
        let mut holder = Holder::default();
        holder.id = Some(self.id);
        holder.token = Some(self.token);
        holder.remaining = Some(self.left());
        holder.record = Record::decode(self.record.as_bytes());
        holder
    }
}

/// What the database keeps for one name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Row {
    hold: Option<Hold>,
    last_token: Option<FencingToken>,
    /// Claims that were released while a request may have been in flight. A real store expires them.
    tombstones: BTreeSet<ClaimId>,
}

impl Row {
    fn check_not_released(&self, claim: &Claim) -> Result<()> {
        if self.tombstones.contains(&claim.id) {
            return Err(Error::new(ErrorKind::Rejected, "the claim was released").with_new_claim());
        }
        Ok(())
    }

    fn grant(&mut self, claim: &Claim) -> Grant {
        let token = FencingToken::new(self.last_token.map_or(1, |last| last.get() + 1));
        let until = clock::now().plus(claim.ttl);
        self.last_token = Some(token);
        self.hold = Some(Hold { id: claim.id, token, until, record: claim.record.clone() });
        Grant { token, ttl: claim.ttl, session: 0 }
    }
}

#[derive(Debug, Default)]
pub(crate) struct MapStore {
    rows: Mutex<BTreeMap<Vec<u8>, Row>>,
}

impl MapStore {
    /// Reads and changes a row atomically. In a real store, this is a transaction, a script or a compare-and-swap.
    pub(crate) fn transaction<T>(&self, name: &Name, change: impl FnOnce(&mut Row) -> T) -> T {
        let mut rows = self.rows.lock().unwrap_or_else(PoisonError::into_inner);
        let row = rows.entry(name.as_bytes().to_vec()).or_default();
        row.hold.take_if(|hold| hold.left().is_zero());
        change(row)
    }

    fn renew_one(&self, held: &Held) -> Result<Renewal> {
        if let Some(ttl) = held.extend {
            check_ttl(&self.guarantees(), ttl)?;
        }
        Ok(self.transaction(&held.name, |row| match &mut row.hold {
            Some(hold) if hold.is(held) => {
                hold.until = hold.until.max(clock::now().plus(held.extend.unwrap_or_default()));
                Renewal::Renewed(hold.left())
            }
            _ => Renewal::Lost,
        }))
    }

    fn view(&self, name: &Name) -> LockView {
        self.transaction(name, |row| {
            let mut view = LockView::free(name.clone());
            view.holder = row.hold.as_ref().map(Hold::holder);
            view.last_token = row.last_token;
            view
        })
    }

    /// The names of locks and of notes, in order. Jobs are stored as notes.
    fn names(&self) -> Vec<Name> {
        self.rows.lock().unwrap_or_else(PoisonError::into_inner).keys().filter_map(Name::stored).collect()
    }
}

#[async_trait]
impl Store for MapStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        check_ttl(&self.guarantees(), claim.ttl)?;
        if claim.tokens > 1 {
            return Err(Error::new(ErrorKind::Unsupported, "this store grants one token at a time"));
        }
        self.transaction(&claim.name, |row| {
            row.check_not_released(claim)?;
            Ok(match &row.hold {
                None => Acquired::Granted(row.grant(claim)),
                // A resent claim gets only the rest of its lease.
                Some(hold) if hold.id == claim.id => {
                    Acquired::Granted(Grant { token: hold.token, ttl: hold.left(), session: 0 })
                }
                Some(hold) => Acquired::Busy(hold.holder()),
            })
        })
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        held.iter().map(|held| self.renew_one(held)).collect()
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        Ok(self.transaction(&held.name, |row| {
            if held.suspect {
                row.tombstones.insert(held.id);
            }
            match row.hold.take_if(|hold| hold.id == held.id) {
                Some(_) => Released::Released,
                None if row.hold.is_some() => Released::HeldByOther,
                None => Released::NotHeld,
            }
        }))
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        check_ttl(&self.guarantees(), by.ttl)?;
        self.transaction(&held.name, |row| {
            row.check_not_released(by)?;
            Ok(match &row.hold {
                None => Revoked::NotHeld,
                Some(hold) if hold.id == by.id => Revoked::Revoked(hold.left()),
                Some(hold) if hold.is(held) => Revoked::Revoked(row.grant(by).ttl),
                Some(_) => Revoked::HeldByOther,
            })
        })
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        Ok(match query {
            Query::One(name) => Page { items: vec![self.view(name)], next: None },
            Query::Prefix { prefix, after, limit } => {
                let mut names = self.names();
                names.retain(|name| name.is_listed_under(prefix) && Some(name) > after.as_ref());
                let mut held = names.iter().map(|name| self.view(name)).filter(|view| view.holder.is_some());
                let items: Vec<_> = held.by_ref().take(*limit).collect();
                let next = held.next().and(items.last()).map(|last| last.name.clone());
                Page { items, next }
            }
            // Without a queue, there are no waiters to list.
            _ => Page { items: Vec::new(), next: None },
        })
    }

    fn guarantees(&self) -> Guarantees {
        let mut guarantees = Guarantees::strict("a map");
        guarantees.fencing = Fencing::Process;
        guarantees.persistence = Persistence::None;
        guarantees.takes_ballots = false;
        guarantees
    }

    fn location(&self) -> Arc<str> {
        "map:".into()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        Vec::new()
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<()> {
    let store = Arc::new(MapStore::default());
    let locks = Locks::over(store.clone())?;
    locks.mutex("report").run(async |held| println!("locked with token {}", held.fencing_token())).await?;

    for clause in conformance::CLAUSES {
        (clause.check)(&*store).await;
    }
    conformance::jobs_can_be_kept(&*store).await;
    println!("The store passes every check.");
    Ok(())
}
