//! Code as users of release 1 wrote it.

use std::collections::BTreeSet;
use std::fmt::Arguments;
use std::fs::File;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leasehold::store::{Store, Woken, heard_every};
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::ring::{Node, RingStore};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold::testing::World;
use leasehold::{
    Acquired, Claim, ClaimId, DEFAULT_TTL, FencingToken, Finding, Guarantees, Held, KeyedFuture, KeyedLocks,
    KeyedMutex, LockView, Locks, Loss, Name, Page, Query, Released, Renewal, Replication, Result, Revoked,
    Ticket, blocking, clock, conformance,
};
use leasehold_chaos::eventually;

/// Implements every method under its release 1 name, and records calls to those that were renamed.
#[derive(Debug)]
struct Wrapper {
    inner: SqliteStore,
    calls: Mutex<BTreeSet<&'static str>>,
}

impl Wrapper {
    fn record(&self, method: &'static str) -> &SqliteStore {
        self.calls.lock().unwrap().insert(method);
        &self.inner
    }
}

#[async_trait::async_trait]
impl Store for Wrapper {
    async fn woken(&self, ticket: &Ticket) -> Woken {
        self.record("woken").woken(ticket).await
    }
    fn company(&self, name: &Name) -> u64 {
        self.record("company").company(name)
    }
    async fn disturbed(&self) {
        self.record("disturbed").disturbed().await;
    }
    fn lifeline(&self) -> Option<Arc<File>> {
        self.record("lifeline").lifeline()
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.inner.acquire(claim).await
    }
    async fn announce(&self, ticket: &Ticket, owner: &str) -> Result<()> {
        self.inner.announce(ticket, owner).await
    }
    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        self.inner.renew(held).await
    }
    async fn replicate(&self, held: &Held, replication: &Replication) -> Result<u32> {
        self.inner.replicate(held, replication).await
    }
    async fn release(&self, held: &Held) -> Result<Released> {
        self.inner.release(held).await
    }
    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.inner.revoke(held, by).await
    }
    fn shown_id(&self, held: &Held) -> ClaimId {
        self.inner.shown_id(held)
    }
    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.inner.inspect(query).await
    }
    fn guarantees(&self) -> Guarantees {
        self.inner.guarantees()
    }
    fn location(&self) -> Arc<str> {
        self.inner.location()
    }
    async fn diagnose(&self) -> Vec<Finding> {
        self.inner.diagnose().await
    }
}

fn sqlite(dir: &tempfile::TempDir) -> SqliteStore {
    SqliteStore::open(&dir.path().join("locks.db"), &Options::default()).unwrap()
}

fn claim() -> Claim {
    Claim::new(Name::new("a").unwrap(), clock::claim_id(), DEFAULT_TTL).with_queue(true)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn locks_call_a_store_by_its_former_method_names() {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Wrapper { inner: sqlite(&dir), calls: Mutex::default() });
    let locks = Locks::over(store.clone()).unwrap();
    let mutex = locks.mutex("a");
    let guard = mutex.lock().await.unwrap();
    let waiter = tokio::spawn(async move { mutex.run(async |held| held.fencing_token()).await });
    assert!(locks.lifeline().is_some());
    for method in ["woken", "company", "disturbed", "lifeline"] {
        eventually(method, || store.calls.lock().unwrap().contains(method));
    }
    let token = guard.fencing_token();
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    assert!(waiter.await.unwrap().unwrap() > token);
}

/// Expects results that the trait's default methods would not give.
#[tokio::test]
async fn built_in_stores_implement_the_former_method_names() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = ["a", "b"].map(|name| Node::new(Arc::new(MemoryStore::new())).named(name));
    let ring = RingStore::new(nodes.into()).unwrap();
    let groups: BTreeSet<_> = (0..100).map(|n| ring.company(&Name::new(n.to_string()).unwrap())).collect();
    assert_eq!(groups.len(), 2);

    for store in [&MemoryStore::new() as &dyn Store, &sqlite(&dir), &ring] {
        let holder = claim();
        let Ok(Acquired::Granted(grant)) = store.acquire(&holder).await else { panic!("not granted") };
        let Ok(Acquired::Queued(ticket)) = store.acquire(&claim()).await else { panic!("not queued") };
        assert!(ticket.is_in_line());
        store.release(&Held::new(&holder, &grant)).await.unwrap();
        let deadline = clock::now().plus(Duration::from_secs(10));
        while !matches!(store.woken(&ticket).await, Woken::Granted { .. }) {
            assert!(clock::now() < deadline, "no hand-off on {}", store.location());
        }
    }
    assert!(!Ticket::without_line(&claim()).is_in_line());
    assert_eq!(heard_every(DEFAULT_TTL), Duration::from_secs(3));
}

#[derive(Debug)]
struct KeyedWrapper(Arc<dyn KeyedMutex>);

impl KeyedMutex for KeyedWrapper {
    fn acquire(&self, key: Arguments<'_>) -> KeyedFuture<'_, FencingToken> {
        self.0.acquire(key)
    }
    fn release(&self, key: Arguments<'_>) -> KeyedFuture<'_, Released> {
        self.0.release(key)
    }
    fn release_only(&self, key: Arguments<'_>, token: FencingToken) -> KeyedFuture<'_, Released> {
        self.0.release_only(key, token)
    }
    fn extend(&self, key: Arguments<'_>, ttl: Duration) -> KeyedFuture<'_, Duration> {
        self.0.extend(key, ttl)
    }
}

#[tokio::test]
async fn keyed_mutex_can_be_implemented_and_called() {
    let keys = KeyedLocks::in_memory().unwrap();
    let wrapper = KeyedWrapper(Arc::new(keys.clone()));
    let token = keys.acquire(format_args!("a")).await.unwrap();
    assert!(wrapper.extend(format_args!("a"), DEFAULT_TTL).await.is_ok());
    assert_eq!(wrapper.release_only(format_args!("a"), token).await.unwrap(), Released::Released);
    assert_eq!(keys.release(format_args!("a")).await.unwrap(), Released::NotHeld);
}

#[test]
fn blocking_locks_and_sets_exclude_each_other() {
    let locks = blocking::connect("memory:").unwrap();
    let set = locks.all(["a", "b"]).ttl(DEFAULT_TTL);
    let guard = locks.mutex("a").tell_after(DEFAULT_TTL).lock().unwrap();
    assert!(set.try_lock().unwrap().is_none());
    assert_eq!(guard.unlock().unwrap(), Released::Released);
    assert_eq!(set.run(|held| held.fencing_tokens().len()).unwrap(), 2);
}

#[tokio::test]
async fn simulated_process_loses_its_lock() {
    let world = World::new();
    let locks = world.locks();
    let guard = locks.mutex("a").lock().await.unwrap();
    world.cut_off(&locks, true);
    assert_eq!(world.until(guard.lost()).await, Loss::Expired);
}

#[tokio::test]
async fn renamed_conformance_checks_are_found_by_their_former_names() {
    for name in ["releasing_again_is_an_answer", "the_line_is_served_in_order", "notes_are_no_locks"] {
        let clause = conformance::CLAUSES.iter().find(|clause| clause.name == name).expect(name);
        (clause.check)(&MemoryStore::new()).await;
    }
}
