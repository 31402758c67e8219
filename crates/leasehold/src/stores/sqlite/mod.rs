//! The embedded store: one SQLite file shared by the processes of one machine.
//!
//! `docs/reference/stores/sqlite.md` describes its guarantees.

mod config;
mod error;
mod files;
mod fork;
mod inspect;
mod lock;
mod platform;
mod state;
mod worker;

use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;

use crate::clock;
use crate::clock::task::locked;
use crate::store::ledger::Ledger;
use crate::store::{Store, Woken, check_mode, check_record};
use crate::types::{
    Acquired, Claim, Error, Fencing, Finding, Guarantees, Held, LockView, Page, Persistence, Query, Released,
    Renewal, Result, Revoked, Ticket, Withdrawal,
};
pub(crate) use config::home;
pub use config::{Options, default_path};
pub use fork::barrier::{Suspended, suspend_for_fork};
use inspect::{diagnose, list};
use state::waiting::{self, Waiters};
use worker::Worker;
use worker::backlog::Lane;
use worker::connection::{Database, IfMissing};
#[doc(hidden)]
pub use worker::wait_until_closed;

/// Locks in an SQLite file on this machine.
///
/// Each store has one thread, one connection and one liveness file. Its locks are freed as soon as it is
/// dropped or its process dies, unless a child inherited the [`liveness_file`](Store::liveness_file) or the
/// claim is not bound to the process. On Windows they always last for their TTL.
///
/// If its files are deleted or replaced, its locks are lost, and it opens the path again. A forked child cannot
/// use it; see [`suspend_for_fork`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let directory = tempfile::tempdir().unwrap();
/// # let path = directory.path().join("locks.db");
/// use leasehold::{Locks, stores::sqlite::{Options, SqliteStore}};
/// let store = SqliteStore::open(&path, &Options::default())?;
/// let locks = Locks::over(std::sync::Arc::new(store))?;
/// let _guard = locks.mutex("bill").lock().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct SqliteStore {
    ledger: Ledger,
    worker: Worker,
    location: Arc<str>,
    guarantees: Guarantees,
    liveness_file: Arc<Mutex<Arc<File>>>,
    waiters: Arc<Waiters>,
}

impl SqliteStore {
    /// The blocking version of [`connect`](Self::connect). Usually takes a few milliseconds.
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    pub fn open(path: &Path, options: &Options) -> Result<Self> {
        // A tokio task that has spent its budget must yield, which is impossible here.
        pollster::block_on(tokio::task::unconstrained(Self::connect(path, options)))
    }

    /// Opens the database on the store's thread, so that no executor is blocked.
    ///
    /// # Cancel safety
    /// Safe, but the file may already have been created.
    ///
    /// # Errors
    /// - `Rejected` if the path is a directory, is not writable or is on a network file system, or if the
    ///   file is damaged, newer or another program's, or was open when this process was forked. The file is left
    ///   untouched.
    /// - `Unsupported` if the id of this boot cannot be read, as on Linux without `/proc`.
    /// - `Unavailable` after five seconds: a process stopped in mid-request blocks all others.
    pub async fn connect(path: &Path, options: &Options) -> Result<Self> {
        let parts = |database: &Database| {
            (database.location.clone(), database.liveness_file.clone(), database.waiters.clone())
        };
        let (worker, (location, liveness_file, waiters)) =
            Worker::start(path.to_owned(), options.clone(), parts).await?;
        Ok(Self {
            ledger: Ledger::default(),
            worker,
            location,
            guarantees: guarantees(),
            liveness_file,
            waiters,
        })
    }

    fn check(&self, claim: &Claim) -> Result<()> {
        self.check_ttl(claim.ttl).map_err(|e| e.for_name(&claim.name))?;
        check_mode(claim.mode)
            .and_then(|()| check_record(claim))
            .map_err(|e| e.on_store(&self.location).for_name(&claim.name))
    }

    fn check_ttl(&self, ttl: Duration) -> Result<()> {
        let Guarantees { least_ttl, most_ttl, .. } = self.guarantees;
        if (least_ttl..=most_ttl).contains(&ttl) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "a TTL of {ttl:?} is outside this store's range of {} ms to {} days",
            least_ttl.as_millis(),
            most_ttl.as_secs() / (24 * 3600)
        ))
        .on_store(&self.location))
    }
}

fn guarantees() -> Guarantees {
    let mut guarantees = Guarantees::strict(format!("SQLite {}", rusqlite::version()));
    guarantees.fencing = Fencing::TimeFloor;
    guarantees.fifo = true;
    guarantees.all_modes = true;
    // With synchronous=NORMAL, only a power cut can lose the latest commits.
    guarantees.persistence = Persistence::Log;
    guarantees.frees_at_process_death = platform::BINDS_HOLDS;
    guarantees.slack = platform::POLL_INTERVAL.unwrap_or(Duration::from_millis(1));
    guarantees.least_ttl = Duration::from_millis(10);
    guarantees.most_ttl = Duration::from_secs(366 * 24 * 3600);
    guarantees
}

#[async_trait]
impl Store for SqliteStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.acquire_claim(claim).await
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        waiting::wait_for_grant(&self.waiters, ticket).await.checked(&self.ledger, ticket)
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        self.renew_all(held).await
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        self.release_claim(held).await
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.withdraw_claim(held).await
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.revoke_claim(held, by).await
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let lane = if let Query::One(name) = query { Lane::Lock(name.clone()) } else { Lane::Other };
        let query = query.clone();
        self.worker.read(lane, IfMissing::Create, move |database| list::inspect(database, &query)).await
    }

    fn guarantees(&self) -> Guarantees {
        self.guarantees.clone()
    }

    fn location(&self) -> Arc<str> {
        self.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        // Read first: a write that is stuck at the gate would block the reads behind it.
        let mut findings = match self.worker.read(Lane::Other, IfMissing::Fail, diagnose::diagnose).await {
            Ok(findings) => findings,
            Err(error) => return vec![diagnose::unreadable(error)],
        };
        let asked = clock::now();
        let write = |database: &mut Database| database.request(|it| it.try_write());
        let written = self.worker.transact(Lane::Other, Database::take_existing_gate, write).await;
        findings.push(diagnose::round_trip(written.map(|()| clock::now().since(asked))));
        findings
    }

    fn liveness_file(&self) -> Option<Arc<File>> {
        Some(locked(&self.liveness_file).clone())
    }
}
