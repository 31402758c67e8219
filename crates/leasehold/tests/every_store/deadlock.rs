//! Deadlock detection: exactly one owner of a cycle gets the error, and there are no false alarms.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use leasehold::admin::{LockView, Page, Query};
use leasehold::store::{Held, Store, Ticket, Withdrawal};
use leasehold::stores::etcd::EtcdStore;
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::postgres::PostgresStore;
use leasehold::stores::redis::{ClusterStore, RedisStore};
use leasehold::stores::ring::RingStore;
use leasehold::stores::sqlite::SqliteStore;
use leasehold::{Error, ErrorKind, Guard, Locks, NoneIfBusy, Owner, Released, clock};
use leasehold_chaos::on_every_store;
use leasehold_chaos::site::{Kind, Site};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet};

use crate::support::faults::ms;
use crate::support::hooked::{Hooked, Hooks};
use crate::support::redis::multi_thread;

on_every_store! {
    [
        last_of_two_to_wait_gets_an_error_describing_the_cycle
        only_the_last_to_wait_in_a_cycle_of_three_fails
        waits_without_an_owner_are_ignored
        owner_that_waits_for_itself_gets_an_error
        owner_can_span_processes
        waiter_with_detection_off_is_never_the_victim
        waiter_outside_the_cycle_is_not_the_victim
        cycle_is_found_without_reading_a_thousand_other_waiters
        random_lock_order_reports_only_real_cycles
        consistent_lock_order_reports_no_cycle
    ];
    via with_two_clients;
    gate memory redis;
    except quorum consul kubernetes: "detection needs a FIFO queue";
    also memory: None;
}

/// The clients stand for two processes. Without a kind of store, they share one in memory.
fn with_two_clients(kind: impl Into<Option<Kind>>, case: impl AsyncFnOnce(&[Locks; 2])) {
    let (site, memory) = (kind.into().map(Site::start), Arc::new(MemoryStore::new()));
    let runtime = multi_thread(2);
    let clients = [(); 2].map(|()| match &site {
        Some(site) => runtime.block_on(leasehold::connect(&site.patient_url())).unwrap(),
        None => Locks::over(Arc::new(Hooked(Delayed(memory.clone())))).unwrap(),
    });
    runtime.block_on(case(&clients));
}

/// Delays reads and releases, so that a scan often sees stale state.
#[derive(Debug)]
struct Delayed(Arc<dyn Store>);

#[async_trait::async_trait]
impl Hooks for Delayed {
    fn inner(&self) -> &dyn Store {
        &*self.0
    }
    async fn release(&self, held: &Held) -> leasehold::Result<Released> {
        clock::sleep(clock::jitter(ms(20))).await;
        self.0.release(held).await
    }
    async fn withdraw(&self, held: &Held) -> leasehold::Result<Withdrawal> {
        clock::sleep(clock::jitter(ms(20))).await;
        self.0.withdraw(held).await
    }
    async fn inspect(&self, query: &Query) -> leasehold::Result<Page<LockView>> {
        clock::sleep(clock::jitter(ms(4))).await;
        self.0.inspect(query).await
    }
}

/// Counts the checks for a cycle. Each begins by announcing the wait.
#[derive(Debug)]
struct Checks {
    inner: Arc<dyn Store>,
    begun: AtomicU64,
}

#[async_trait::async_trait]
impl Hooks for Checks {
    fn inner(&self) -> &dyn Store {
        &*self.inner
    }
    async fn announce(&self, ticket: &Ticket, owner: &str) -> leasehold::Result<()> {
        self.begun.fetch_add(1, Ordering::SeqCst);
        self.inner.announce(ticket, owner).await
    }
}

/// No case is about speed, so this allows for a server that a busy machine starves.
async fn in_time<T>(what: &str, work: impl Future<Output = T>) -> T {
    let deadline = clock::now().plus(Duration::from_secs(60));
    clock::timeout_at(deadline, work).await.unwrap_or_else(|| panic!("timed out waiting until {what}"))
}

/// Spawns a task that locks `name` for `owner`. Returns once it is queued or has failed.
async fn wait_for(
    locks: &Locks,
    name: &str,
    owner: &Owner,
    after: Duration,
) -> JoinHandle<leasehold::Result<Guard>> {
    let before = locks.show(name).await.unwrap().waiters;
    let mutex = locks.mutex(name).owner(owner).deadlock_after(after);
    let task = tokio::spawn(async move { mutex.lock().await });
    in_time("the waiter is queued", async {
        while locks.show(name).await.unwrap().waiters == before && !task.is_finished() {
            clock::sleep(ms(2)).await;
        }
    })
    .await;
    task
}

/// Waits until the queue has `count` entries.
async fn until_queued(locks: &Locks, name: &str, count: u64) {
    while locks.show(name).await.unwrap().waiters != count {
        clock::sleep(ms(20)).await;
    }
}

async fn expect_deadlock(waiter: JoinHandle<leasehold::Result<Guard>>) -> Error {
    let error = in_time("the deadlock is reported", waiter).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock, "{error}");
    error
}

async fn last_of_two_to_wait_gets_an_error_describing_the_cycle(locks: &[Locks; 2]) {
    // Try both orders, to show that the order of waiting decides and not that of the names.
    for (n, first) in [(0, 0), (1, 1), (2, 0), (3, 1)] {
        let names = [format!("a\n{n}"), format!("b\n{n}")];
        let owners = [Owner::new("left\x1b"), Owner::new("right\x1b")];
        let mut guards = Vec::new();
        for at in [0, 1] {
            let mutex = locks[at].mutex(&names[at]).owner(&owners[at]).label(format!("why\n{at}"));
            guards.push(Some(mutex.lock().await.unwrap()));
        }
        let last = 1 - first;
        // The survivor checks first and finds the cycle, but is not the victim.
        let survivor = wait_for(&locks[first], &names[last], &owners[first], ms(100)).await;
        let victim = wait_for(&locks[last], &names[first], &owners[last], ms(500)).await;
        let error = expect_deadlock(victim).await;
        assert_eq!(error.name().unwrap().as_bytes(), names[first].as_bytes());
        let text = error.to_string();
        for at in [0, 1] {
            let guard = guards[at].as_ref().unwrap();
            let holds = format!(
                "{} holds {} (token {}, {}:{} \"why\\u{{a}}{at}\") and waits for {}",
                owners[at],
                guard.name(),
                guard.fencing_token(),
                gethostname::gethostname().to_string_lossy(),
                std::process::id(),
                guards[1 - at].as_ref().unwrap().name(),
            );
            assert!(text.contains(&holds), "{holds}\nis not in\n{text}");
        }
        assert!(text.contains(&format!("{} was the last to wait", owners[last])), "{text}");
        assert!(!text.contains(['\n', '\x1b']), "{text:?}");
        assert!(error.advice().unwrap().contains("one order"), "{text}");
        assert!(!survivor.is_finished());
        in_time("the victim leaves the queue", until_queued(&locks[0], &names[first], 0)).await;
        guards[last].take().unwrap().unlock().await.unwrap();
        drop(in_time("the other gets its lock", survivor).await.unwrap().unwrap());
    }
}

async fn only_the_last_to_wait_in_a_cycle_of_three_fails(locks: &[Locks; 2]) {
    for last in 0..3 {
        let names: Vec<_> = (0..3).map(|at| format!("ring {last} {at}")).collect();
        let owners: Vec<_> = (0..3).map(|at| Owner::new(format!("member {at}"))).collect();
        let mut guards = Vec::new();
        for at in 0..3 {
            guards.push(Some(locks[at % 2].mutex(&names[at]).owner(&owners[at]).lock().await.unwrap()));
        }
        let mut waiters: Vec<_> = (0..3).map(|_| None).collect();
        for step in 1..=3 {
            let at = (last + step) % 3;
            waiters[at] = Some(wait_for(&locks[at % 2], &names[(at + 1) % 3], &owners[at], ms(60)).await);
        }
        let error = expect_deadlock(waiters[last].take().unwrap()).await;
        for owner in &owners {
            assert_eq!(error.to_string().matches(&format!("{owner} holds")).count(), 1, "{error}");
        }
        // Once the victim releases, the others proceed in turn.
        guards[last].take();
        for step in [2, 1] {
            let at = (last + step) % 3;
            let guard = in_time("the others proceed", waiters[at].take().unwrap()).await.unwrap();
            drop((guard.unwrap(), guards[at].take()));
        }
    }
}

async fn waits_without_an_owner_are_ignored(locks: &[Locks; 2]) {
    let owner = Owner::new("the only one");
    for named in [&[][..], &[0][..], &[1][..]] {
        let mutexes: Vec<_> = (0..4)
            .map(|at| {
                let mutex = locks[at % 2].mutex(["x", "y"][usize::from((1..3).contains(&at))]);
                let mutex = mutex.deadlock_after(ms(1));
                if named.contains(&(at % 2)) { mutex.owner(&owner) } else { mutex }
            })
            .collect();
        let held = (mutexes[0].lock().await.unwrap(), mutexes[1].lock().await.unwrap());
        let (one, other) = tokio::join!(
            mutexes[2].lock_for(ms(1500)).map(NoneIfBusy::none_if_busy),
            mutexes[3].lock_for(ms(1500)).map(NoneIfBusy::none_if_busy)
        );
        assert!(one.unwrap().is_none() && other.unwrap().is_none());
        held.0.unlock().await.unwrap();
        held.1.unlock().await.unwrap();
    }
}

async fn owner_that_waits_for_itself_gets_an_error(locks: &[Locks; 2]) {
    let owner = Owner::new("absent-minded");
    let store = Arc::new(Hooked(Checks { inner: store_of(&locks[0]), begun: AtomicU64::new(0) }));
    let mutex = Locks::over(store.clone()).unwrap().mutex("twice").owner(&owner);
    let guard = mutex.lock().await.unwrap();
    let start = clock::now();
    let error = in_time("the deadlock is reported", mutex.lock()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock);
    let text = error.to_string();
    let token = guard.fencing_token();
    assert!(text.contains(&format!("{owner} holds twice (token {token}, ")), "{text}");
    assert!(text.contains(&format!("and waits for twice; {owner} waits for itself")), "{text}");
    let after = clock::now().since(start);
    assert!(after >= Duration::from_secs(1), "checked after {after:?}");
    assert_eq!(store.begun.load(Ordering::SeqCst), 1, "not found by the first check");
    assert!(mutex.try_lock().await.none_if_busy().unwrap().is_none(), "try_lock cannot deadlock");
}

async fn owner_can_span_processes(locks: &[Locks; 2]) {
    let (one, other) = (Owner::new("one"), Owner::new("other"));
    let _x = locks[0].mutex("x").owner(&one).lock().await.unwrap();
    let y = locks[0].mutex("y").owner(&other).lock().await.unwrap();
    let survivor = wait_for(&locks[1], "y", &Owner::existing(&one.to_string()).unwrap(), ms(60)).await;
    expect_deadlock(wait_for(&locks[1], "x", &Owner::existing(other.as_str()).unwrap(), ms(60)).await).await;
    drop(y);
    drop(in_time("the survivor proceeds", survivor).await.unwrap().unwrap());
}

async fn waiter_with_detection_off_is_never_the_victim(locks: &[Locks; 2]) {
    let (one, other) = (Owner::new("one"), Owner::new("other"));
    let _x = locks[0].mutex("x").owner(&one).lock().await.unwrap();
    let _y = locks[1].mutex("y").owner(&other).lock().await.unwrap();
    let first = wait_for(&locks[0], "y", &one, ms(20)).await;
    let last = locks[1].mutex("x").owner(&other).deadlock_after(Duration::MAX);
    assert!(last.lock_for(ms(1500)).await.none_if_busy().unwrap().is_none());
    assert!(!first.is_finished(), "only the last to wait can be the victim");
    first.abort();
}

async fn waiter_outside_the_cycle_is_not_the_victim(locks: &[Locks; 2]) {
    let owners: Vec<_> = (0..3).map(|at| Owner::new(format!("{at}"))).collect();
    let _x = locks[0].mutex("x").owner(&owners[0]).lock().await.unwrap();
    let y = locks[1].mutex("y").owner(&owners[1]).lock().await.unwrap();
    let first = wait_for(&locks[0], "y", &owners[0], ms(20)).await;
    // The bystander joins last and checks early, but holds nothing that the others wait for.
    let last = wait_for(&locks[1], "x", &owners[1], ms(2000)).await;
    let bystander = wait_for(&locks[0], "x", &owners[2], ms(20)).await;
    expect_deadlock(last).await;
    assert!(!bystander.is_finished());
    drop(y);
    drop(in_time("the survivor proceeds", first).await.unwrap().unwrap());
    bystander.abort();
}

fn store_of(locks: &Locks) -> Arc<dyn Store> {
    fn try_as<S: Store>(locks: &Locks) -> Option<Arc<dyn Store>> {
        Some(locks.store::<S>()?)
    }
    let kinds = [
        try_as::<Hooked<Delayed>>,
        try_as::<RedisStore>,
        try_as::<ClusterStore>,
        try_as::<RingStore>,
        try_as::<SqliteStore>,
        try_as::<PostgresStore>,
        try_as::<EtcdStore>,
    ];
    kinds.iter().find_map(|kind| kind(locks)).unwrap()
}

/// `api::deadlock` shows that a search for such a cycle makes no other reads.
async fn cycle_is_found_without_reading_a_thousand_other_waiters(locks: &[Locks; 2]) {
    let (one, other) = (Owner::new("one"), Owner::new("other"));
    let _x = locks[0].mutex("x").owner(&one).lock().await.unwrap();
    let _y = locks[1].mutex("y").owner(&other).lock().await.unwrap();
    let mut crowd = JoinSet::new();
    for _ in 0..20 {
        let batch = [(); 50].map(|()| {
            let (is_queued, mutex) =
                (Arc::new(Notify::new()), locks[1].mutex("y").owner(&Owner::new("crowd")));
            let signal = is_queued.clone();
            let mutex = mutex.deadlock_after(Duration::MAX).on_wait(move |_| signal.notify_one());
            crowd.spawn(async move { mutex.lock().await.map(drop) });
            is_queued
        });
        for is_queued in batch {
            tokio::select! {
                () = in_time("it is in the queue", is_queued.notified()) => {}
                ended = crowd.join_next() => panic!("a waiter left the queue: {ended:?}"),
            }
        }
    }
    let _first = wait_for(&locks[0], "y", &one, ms(100)).await;
    expect_deadlock(wait_for(&locks[1], "x", &other, ms(500)).await).await;
    let waits = store_of(&locks[1]).inspect(&Query::Waits { owner: one.as_str().into() }).await.unwrap();
    assert_eq!(waits.items.iter().map(|view| view.queue.len()).collect::<Vec<_>>(), [1]);
}

/// The true wait-for graph, maintained by the workers.
#[derive(Default)]
struct Reference {
    holder: HashMap<usize, String>,
    waits: BTreeMap<String, usize>,
    /// The members of each cycle that has occurred and has not been reported.
    cycles: Vec<Vec<String>>,
}

impl Reference {
    /// Members acquire their locks before they wait, so only a wait can close a cycle.
    fn waits(&mut self, owner: &str, lock: usize) {
        self.waits.insert(owner.to_owned(), lock);
        self.cycles.extend(self.cycle(owner));
    }

    /// Checks that the reported cycle occurred and was not reported before, and returns its length. It need
    /// not still exist, since another member may just have timed out.
    fn verify_report(&mut self, owner: &str, error: &Error) -> usize {
        let text = error.to_string();
        let is_reported = |cycle: &Vec<String>| {
            cycle.iter().any(|member| member == owner)
                && cycle.iter().all(|member| text.contains(&format!("{member} holds ")))
                && cycle.len() == text.matches(" (token ").count()
        };
        let at = self.cycles.iter().position(is_reported).unwrap_or_else(|| panic!("a false alarm: {text}"));
        self.cycles.swap_remove(at).len()
    }

    /// The owners on the path from `owner` back to itself.
    fn cycle(&self, owner: &str) -> Option<Vec<String>> {
        let (mut at, mut path) = (owner.to_owned(), Vec::new());
        while path.len() <= self.waits.len() {
            path.push(at.clone());
            at.clone_from(self.holder.get(self.waits.get(&at)?)?);
            if at == owner {
                return Some(path);
            }
        }
        None
    }
}

#[derive(Default)]
struct Churn {
    reference: Mutex<Reference>,
    alarms: AtomicU64,
    units: AtomicU64,
    longest_cycle: AtomicU64,
    random: bool,
}

const LOCKS: usize = 6;

impl Churn {
    fn reference(&self) -> std::sync::MutexGuard<'_, Reference> {
        self.reference.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether too little has happened to be meaningful, as on a busy machine. The test's time limit still
    /// applies.
    fn is_too_short(&self) -> bool {
        let alarms = if self.random { 5 } else { 0 };
        self.units.load(Ordering::Relaxed) <= 50 || self.alarms.load(Ordering::Relaxed) < alarms
    }

    fn choose(&self) -> Vec<usize> {
        let mut all: Vec<usize> = (0..LOCKS).collect();
        fastrand::shuffle(&mut all);
        all.truncate(fastrand::usize(2..=3));
        if !self.random {
            all.sort_unstable();
        }
        all
    }

    /// Checks the outcome of a wait against the reference, and updates the reference.
    fn record_outcome(
        &self,
        owner: &Owner,
        lock: usize,
        got: leasehold::Result<Option<Guard>>,
    ) -> Result<Guard, ErrorKind> {
        let got = match got {
            // The timeout passed before a slow store's first reply.
            Err(error) if error.kind() == ErrorKind::Unknown => Ok(None),
            got => got,
        };
        let mut reference = self.reference();
        if let Err(error) = &got {
            assert_eq!(error.kind(), ErrorKind::Deadlock, "{error}");
            let members = reference.verify_report(owner.as_str(), error) as u64;
            self.alarms.fetch_add(1, Ordering::Relaxed);
            self.longest_cycle.fetch_max(members, Ordering::Relaxed);
        }
        reference.waits.remove(owner.as_str());
        let guard = got.map_err(|error| error.kind())?.ok_or(ErrorKind::Busy)?;
        reference.holder.insert(lock, owner.to_string());
        Ok(guard)
    }

    /// One unit of work: acquires its locks one by one, then releases them.
    async fn unit(&self, locks: &Locks) {
        let owner = Owner::new("unit");
        let mut guards = Vec::new();
        for lock in self.choose() {
            self.reference().waits(owner.as_str(), lock);
            let mutex = locks.mutex(format!("lock {lock}")).owner(&owner).deadlock_after(ms(2));
            // Checks run sooner than releases arrive, which exercises the confirming scan. Some waits time
            // out and briefly leave stale queue entries.
            let timeout = if fastrand::u8(..8) == 0 { clock::jitter(ms(200)) + ms(1) } else { Duration::MAX };
            let got = in_time("the wait ends", mutex.lock_for(timeout)).await.none_if_busy();
            match self.record_outcome(&owner, lock, got) {
                Ok(guard) => guards.push((lock, guard)),
                // After a timeout, either continue without the lock or release everything.
                Err(ErrorKind::Busy) if fastrand::bool() => {}
                Err(_) => break,
            }
            if fastrand::u8(..4) == 0 {
                clock::sleep(clock::jitter(ms(5))).await;
            }
            // Sometimes leave a release in flight during the next wait.
            if fastrand::u8(..3) == 0
                && let Some((lock, guard)) = guards.pop()
            {
                self.reference().holder.remove(&lock);
                drop(guard);
            }
        }
        fastrand::shuffle(&mut guards);
        for (lock, guard) in guards {
            self.reference().holder.remove(&lock);
            if fastrand::bool() {
                guard.unlock().await.unwrap();
            }
        }
        self.units.fetch_add(1, Ordering::Relaxed);
    }
}

/// Set `LEASEHOLD_CHURN_SECONDS` for a longer run.
async fn churn(locks: &[Locks; 2], random: bool, seconds: u64) -> Arc<Churn> {
    let seconds = std::env::var("LEASEHOLD_CHURN_SECONDS").map_or(seconds, |text| text.parse().unwrap());
    let churn = Arc::new(Churn { random, ..Churn::default() });
    let end = clock::now().plus(Duration::from_secs(seconds));
    let workers: Vec<_> = (0..12)
        .map(|n| {
            let (churn, locks) = (churn.clone(), locks[n % 2].clone());
            tokio::spawn(async move {
                while clock::now() < end || churn.is_too_short() {
                    churn.unit(&locks).await;
                }
            })
        })
        .collect();
    for worker in workers {
        worker.await.unwrap();
    }
    let count = |number: &AtomicU64| number.load(Ordering::Relaxed);
    eprintln!(
        "random order {random}: {} units of work, {} alarms, longest cycle {}",
        count(&churn.units),
        count(&churn.alarms),
        count(&churn.longest_cycle)
    );
    churn
}

async fn random_lock_order_reports_only_real_cycles(locks: &[Locks; 2]) {
    churn(locks, true, 10).await;
}

async fn consistent_lock_order_reports_no_cycle(locks: &[Locks; 2]) {
    let churn = churn(locks, false, 5).await;
    assert_eq!(churn.alarms.load(Ordering::Relaxed), 0);
}
