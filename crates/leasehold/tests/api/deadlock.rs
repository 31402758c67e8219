//! The deadlock detector's reads: their timing and number, and the effect of a store that fails, hangs or
//! changes in between.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use leasehold::admin::{LockView, Page, Query, Record};
use leasehold::store::{Acquired, Claim, Held, Name, Store, Ticket};
use leasehold::stores::memory::MemoryStore;
use leasehold::{Error, ErrorKind, Locks, Mode, NoneIfBusy, Owner, Result, clock};

use crate::common::{in_time, locks_over, ms, secs, spawn_lock, started, until_true};
use crate::support::faults::assert_never_waits_for;
use crate::support::hooked::{Hooked, Hooks};
use crate::support::redis::current_thread;

/// Runs before each read, with the number of earlier reads.
type BeforeRead = Box<dyn FnMut(usize) -> Read + Send>;

enum Read {
    Succeeds,
    Fails,
    Hangs,
}

/// A memory store that logs the detector's calls and lets a test intervene between them.
struct Spy {
    inner: Arc<MemoryStore>,
    calls: Mutex<Vec<String>>,
    before: Mutex<BeforeRead>,
    /// Reads of a whole queue, which are not in `calls`.
    queue_reads: AtomicU64,
}

impl Spy {
    fn with(
        before: impl FnMut(usize) -> Read + Send + 'static,
    ) -> (Arc<MemoryStore>, Arc<Hooked<Self>>, Locks) {
        let inner = Arc::new(MemoryStore::new());
        let before: Mutex<BeforeRead> = Mutex::new(Box::new(before));
        let spy = Self { inner: inner.clone(), calls: Mutex::default(), before, queue_reads: 0.into() };
        let (store, locks) = locks_over(Hooked(spy));
        (inner, store, locks)
    }

    fn calls(&self) -> Vec<String> {
        self.calls.lock().unwrap().clone()
    }
}

impl fmt::Debug for Spy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Spy")
    }
}

#[async_trait::async_trait]
impl Hooks for Spy {
    fn inner(&self) -> &dyn Store {
        &*self.inner
    }
    async fn announce(&self, ticket: &Ticket, owner: &str) -> Result<()> {
        self.calls.lock().unwrap().push(format!("{owner} announces {}", ticket.name));
        Ok(())
    }
    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        if let Query::Waits { owner } = query {
            let reply = {
                let mut calls = self.calls.lock().unwrap();
                let reads = calls.iter().filter(|call| call.starts_with("read")).count();
                calls.push(format!("read {owner}"));
                (self.before.lock().unwrap())(reads)
            };
            match reply {
                Read::Succeeds => {}
                Read::Fails => return Err(Error::new(ErrorKind::Unavailable, "not now")),
                Read::Hangs => std::future::pending::<()>().await,
            }
        } else {
            self.queue_reads.fetch_add(1, Ordering::SeqCst);
        }
        self.inner.inspect(query).await
    }
}

/// A claim from another process.
fn claim(name: &str, owner: &str) -> Claim {
    let record = Record { owner: Some(owner.into()), host: "far".into(), pid: 7, ..Record::default() };
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), secs(30))
        .with_queue(true)
        .with_record(record.encode().into())
}

fn hold(store: &MemoryStore, claim: &Claim) {
    assert!(matches!(pollster::block_on(store.acquire(claim)), Ok(Acquired::Granted(_))));
}

fn enqueue(store: &MemoryStore, claim: &Claim) {
    assert!(matches!(pollster::block_on(store.acquire(claim)), Ok(Acquired::Queued(_))));
}

fn release(store: &MemoryStore, claim: &Claim) {
    pollster::block_on(store.release(&Held::queued(claim, 0))).unwrap();
}

fn me() -> Owner {
    Owner::existing("me").unwrap()
}

/// `me` holds y and waits for x; `other` holds x and waits for y. `change` runs between the two scans.
async fn close_cycle(
    change: impl FnOnce(&MemoryStore, &Claim, &Claim) + Send + 'static,
) -> (Arc<Hooked<Spy>>, Result<bool>) {
    let (x, wait) = (claim("x", "other"), claim("y", "other"));
    let pending_change = Arc::new(Mutex::new(None::<Box<dyn FnOnce() + Send>>));
    let job = pending_change.clone();
    let (inner, store, locks) = Spy::with(move |reads| {
        // The first scan reads two owners.
        if reads == 2
            && let Some(job) = job.lock().unwrap().take()
        {
            job();
        }
        Read::Succeeds
    });
    hold(&inner, &x);
    let _y = locks.mutex("y").owner(&me()).lock().await.unwrap();
    enqueue(&inner, &wait);
    let again = claim("x", "other");
    enqueue(&inner, &again);
    *pending_change.lock().unwrap() = Some(Box::new(move || change(&inner, &x, &wait)));
    // Shorter than the three seconds until the next check.
    let outcome =
        locks.mutex("x").owner(&me()).deadlock_after(ms(50)).lock_for(ms(2500)).await.none_if_busy();
    assert!(pending_change.lock().unwrap().is_none(), "there was no second scan");
    (store, outcome.map(|guard| guard.is_some()))
}

#[tokio::test]
async fn cycle_is_reported_if_a_second_scan_confirms_it() {
    let (store, outcome) = close_cycle(|_, _, _| {}).await;
    let error = outcome.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock);
    assert!(error.to_string().contains("other holds x"), "{error}");
    assert!(error.to_string().contains(", far:7) and waits for y; me was the last"), "{error}");
    let reads = ["me announces x", "read me", "read other", "read me", "read other"];
    assert_eq!(store.calls(), reads);
}

#[tokio::test]
async fn cycle_that_dissolves_between_scans_is_not_reported() {
    // The other owner stops waiting for y.
    let (_, outcome) = close_cycle(|store, _, wait| release(store, wait)).await;
    assert!(!outcome.unwrap(), "the wait times out normally");
}

#[tokio::test]
async fn same_owners_with_different_claims_are_a_different_cycle() {
    let (_, outcome) = close_cycle(|store, _, wait| {
        release(store, wait);
        enqueue(store, &claim("y", "other"));
    })
    .await;
    assert!(!outcome.unwrap(), "a new claim waits for y");
    // The other owner releases x to its own next claim, which gets a new token.
    let (_, outcome) = close_cycle(|store, x, _| release(store, x)).await;
    assert!(!outcome.unwrap(), "a new claim holds x");
}

#[tokio::test]
async fn failed_check_is_retried_without_losing_the_queue_position() {
    let (inner, store, locks) = Spy::with(|reads| if reads == 0 { Read::Fails } else { Read::Succeeds });
    let x = claim("x", "other");
    hold(&inner, &x);
    let _y = locks.mutex("y").owner(&me()).lock().await.unwrap();
    enqueue(&inner, &claim("y", "other"));
    let start = clock::now();
    let error = locks.mutex("x").owner(&me()).deadlock_after(ms(50)).lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock);
    let after = clock::now().since(start);
    assert!(after > ms(2900), "{after:?}: three seconds later");
    let announced = store.calls().iter().filter(|call| call.contains("announces")).count();
    assert_eq!(announced, 2, "once before each check");
}

#[test]
fn hanging_check_does_not_delay_the_grant() {
    let runtime = current_thread();
    assert_never_waits_for("the timeout of the check", secs(10), || {
        runtime.block_on(async {
            let (_inner, store, locks) = Spy::with(|_| Read::Hangs);
            let guard = locks.mutex("x").owner(&Owner::new("other")).lock().await.unwrap();
            let waiter = spawn_lock(locks.mutex("x").owner(&me()).deadlock_after(ms(10)));
            until_true("the check starts", || store.calls().len() >= 2).await;
            guard.unlock().await.unwrap();
            drop(in_time("the grant", waiter).await.unwrap().unwrap());
        });
    });
}

#[tokio::test]
async fn short_or_ownerless_wait_reads_nothing() {
    let (_inner, store, locks) = Spy::with(|_| Read::Succeeds);
    let _guard = locks.mutex("x").owner(&me()).lock().await.unwrap();
    let other = Owner::new("other");
    let mutex = locks.mutex("x");
    assert!(mutex.clone().deadlock_after(ms(1)).lock_for(ms(200)).await.none_if_busy().unwrap().is_none());
    assert!(mutex.clone().owner(&other).lock_for(ms(500)).await.none_if_busy().unwrap().is_none());
    assert!(
        mutex.clone().owner(&me()).deadlock_after(ms(1)).try_lock().await.none_if_busy().unwrap().is_none()
    );
    assert_eq!(store.calls(), [""; 0]);
    assert!(
        mutex.owner(&other).deadlock_after(ms(20)).lock_for(ms(2500)).await.none_if_busy().unwrap().is_none()
    );
    assert_eq!(store.calls().len(), 3, "{:?}: one announcement and two reads", store.calls());
}

/// Builds a cycle of `others` owners that `me` closes. Returns the number of reads and the error for `me`.
async fn long_cycle(others: usize) -> (usize, Option<Error>) {
    let (inner, store, locks) = Spy::with(|_| Read::Succeeds);
    let _first = locks.mutex("l0").owner(&me()).lock().await.unwrap();
    for n in 1..=others {
        hold(&inner, &claim(&format!("l{n}"), &format!("o{n}")));
    }
    for n in 1..=others {
        let next = format!("l{}", (n + 1) % (others + 1));
        enqueue(&inner, &claim(&next, &format!("o{n}")));
    }
    let outcome =
        locks.mutex("l1").owner(&me()).deadlock_after(ms(20)).lock_for(ms(2500)).await.none_if_busy();
    (store.calls().len() - 1, outcome.err())
}

#[tokio::test]
async fn scan_stops_after_sixty_four_owners() {
    let (reads, error) = long_cycle(64).await;
    let text = error.expect("the cycle is within the limit").to_string();
    assert_eq!(reads, 2 * 65, "each scan reads each owner once");
    for n in 1..=64 {
        assert!(text.contains(&format!("o{n} holds l{n} (")), "o{n} is not in {text}");
    }
    let (reads, error) = long_cycle(65).await;
    assert_eq!((reads, error.map(|error| error.to_string())), (65, None));
}

#[tokio::test]
async fn scan_follows_every_wait_of_an_owner() {
    let (inner, _store, locks) = Spy::with(|_| Read::Succeeds);
    let _y = locks.mutex("y").owner(&me()).lock().await.unwrap();
    for held in [claim("x", "other"), claim("z", "third")] {
        hold(&inner, &held);
    }
    for wait in [claim("z", "other"), claim("y", "other")] {
        enqueue(&inner, &wait);
    }
    let error = locks.mutex("x").owner(&me()).deadlock_after(ms(20)).lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock);
}

#[tokio::test]
async fn queue_is_not_read_if_it_cannot_add_an_edge() {
    let (inner, store, locks) = Spy::with(|_| Read::Succeeds);
    let _ownerless = locks.mutex("x").mode(Mode::Shared).lock().await.unwrap();
    enqueue(&inner, &claim("x", "writer"));
    // This holder blocks a reader whatever is in the queue.
    hold(&inner, &claim("y", "other"));
    for name in ["x", "y"] {
        let reader = locks.mutex(name).mode(Mode::Shared).owner(&Owner::new("reader"));
        spawn_lock(reader.deadlock_after(ms(10)));
    }
    let reads = || store.calls().iter().filter(|call| call.starts_with("read ")).count();
    until_true("both readers and one holder have been read", || reads() >= 3).await;
    assert_eq!(store.queue_reads.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn waiting_readers_share_one_read_of_the_queue() {
    const READERS: usize = 100;
    let (inner, store, locks) = Spy::with(|_| Read::Succeeds);
    hold(&inner, &claim("x", "other").with_mode(Mode::Shared));
    enqueue(&inner, &claim("x", "writer"));
    let start = clock::now();
    // All are queued before the first check, even if this thread stalls.
    let reader = || locks.mutex("x").mode(Mode::Shared).owner(&Owner::new("reader")).deadlock_after(ms(100));
    let queued = [(); READERS].map(|()| reader()).map(|reader| started(async move { reader.lock().await }));
    for reader in queued {
        tokio::spawn(reader);
    }
    let followed = || store.calls().iter().filter(|call| *call == "read other").count();
    until_true("every reader has followed its edge", || followed() >= READERS).await;
    let reads = store.queue_reads.load(Ordering::SeqCst);
    assert!(reads <= 1 + clock::now().since(start).as_secs(), "{reads} reads");
}

/// `me` holds a permit of y and waits for x. `other` holds x, and needs `me`'s permit only because `writer`
/// is ahead of it. That writer can leave between the two scans.
async fn close_cycle_behind_a_writer(writer_leaves: bool) -> Result<bool> {
    let (permit, writer) = (Mode::Permit { count: 1, of: 2 }, claim("y", "writer"));
    let (inner, store, locks) = Spy::with(|_| Read::Succeeds);
    let (memory, leaving) = (inner.clone(), writer.clone());
    *store.before.lock().unwrap() = Box::new(move |reads| {
        if reads == 2 && writer_leaves {
            release(&memory, &leaving);
        }
        Read::Succeeds
    });
    hold(&inner, &claim("x", "other"));
    hold(&inner, &claim("y", "third").with_mode(permit));
    let _y = locks.mutex("y").mode(permit).owner(&me()).lock().await.unwrap();
    // This leaves a recent read of y without the writer.
    locks.mutex("y").max_wait(ms(5)).lock().await.unwrap_err();
    enqueue(&inner, &writer);
    enqueue(&inner, &claim("y", "other").with_mode(permit));
    let outcome =
        locks.mutex("x").owner(&me()).deadlock_after(ms(50)).lock_for(ms(2500)).await.none_if_busy();
    outcome.map(|guard| guard.is_some())
}

#[tokio::test]
async fn scan_uses_no_read_of_a_queue_from_before_the_wait() {
    assert_eq!(close_cycle_behind_a_writer(false).await.unwrap_err().kind(), ErrorKind::Deadlock);
}

#[tokio::test]
async fn cycle_is_confirmed_by_a_new_read_of_the_queue() {
    assert!(!close_cycle_behind_a_writer(true).await.unwrap());
}
