//! Candidates and waiters outlast a store that rejects them for a while, and log why they wait.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::FutureExt as _;
use leasehold::store::{Acquired, Claim, Store};
use leasehold::stores::memory::MemoryStore;
use leasehold::testing::World;
use leasehold::{Error, ErrorKind, Fairness, NoneIfBusy, Result};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;
use tracing::Level;

use crate::common::{
    capture_log, in_time, isolate, locks_over, ms, secs, spawn_lock, until, until_true, view_of,
};
use crate::support::hooked::{Hooked, Hooks};

type Log = Arc<Mutex<Vec<(Level, String)>>>;

fn lines(log: &Log, level: Level, part: &str) -> Vec<String> {
    let log = log.lock().unwrap();
    log.iter().filter(|line| line.0 == level && line.1.contains(part)).map(|line| line.1.clone()).collect()
}

/// A store that rejects all claims on demand.
#[derive(Debug, Default)]
struct Full {
    inner: MemoryStore,
    rejects: AtomicBool,
    rejections: AtomicUsize,
}

#[async_trait::async_trait]
impl Hooks for Full {
    fn inner(&self) -> &dyn Store {
        &self.inner
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        if self.rejects.load(Ordering::SeqCst) {
            self.rejections.fetch_add(1, Ordering::SeqCst);
            return Err(Error::new(ErrorKind::Rejected, "the store is full").with_passing_cause());
        }
        self.inner.acquire(claim).await
    }
}

#[tokio::test]
async fn endless_waiters_of_every_kind_outlast_rejections() {
    for kind in ["mutex", "local", "permit", "set", "campaign"] {
        let (store, locks) = locks_over(Hooked(Full::default()));
        let held = locks.mutex("a").lock().await.unwrap();
        let waiter = tokio::spawn(async move {
            let local = locks.mutex("a").fairness(Fairness::LocalFirst { max: 9 });
            match kind {
                "mutex" => locks.mutex("a").lock().await.map(drop),
                "local" => tokio::try_join!(local.run(async |_| ()), local.run(async |_| ())).map(drop),
                "permit" => locks.semaphore("a", 2).acquire().await.map(drop),
                "set" => locks.all(["a", "b"]).lock().await.map(drop),
                _ => locks.election("a").campaign().await.map(drop),
            }
        });
        until("it is queued", || async { view_of(&store.inner, "a").await.waiters == 1 }).await;
        store.rejects.store(true, Ordering::SeqCst);
        // A set is handed its first name, and the second is rejected.
        let held = (kind != "set").then_some(held);
        let has_retried = || store.rejections.load(Ordering::SeqCst) >= 3;
        until_true("it retries or ends", || has_retried() || waiter.is_finished()).await;
        assert!(!waiter.is_finished(), "{kind}: {:?}", waiter.await);
        store.rejects.store(false, Ordering::SeqCst);
        drop(held);
        in_time(kind, waiter).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn set_reports_an_outage_that_it_meets_between_its_waits() {
    let (store, locks) = locks_over(Hooked(Full::default()));
    let (held, has_reported) = (locks.mutex("a").lock().await.unwrap(), Arc::new(AtomicBool::new(false)));
    let reported = has_reported.clone();
    let set = locks.all(["a", "b"]).on_outage(move |_| reported.store(true, Ordering::SeqCst));
    let waiter = tokio::spawn(async move { set.lock().await.map(drop) });
    until("it is queued", || async { view_of(&store.inner, "a").await.waiters == 1 }).await;
    store.rejects.store(true, Ordering::SeqCst);
    drop(held);
    until_true("it reports", || has_reported.load(Ordering::SeqCst)).await;
    store.rejects.store(false, Ordering::SeqCst);
    in_time("the set", waiter).await.unwrap().unwrap();
}

#[tokio::test]
async fn rejection_ends_a_first_claim_and_a_limited_wait() {
    let (store, locks) = locks_over(Hooked(Full::default()));
    let election = locks.election("a");
    store.rejects.store(true, Ordering::SeqCst);
    let mut errors = vec![in_time("a campaign", election.run(async |_| ())).await.unwrap_err()];
    store.rejects.store(false, Ordering::SeqCst);
    election.run(async |_| ()).await.unwrap();
    store.rejects.store(true, Ordering::SeqCst);
    errors.push(in_time("a campaign", election.campaign_for(secs(600))).await.none_if_busy().unwrap_err());
    errors.push(in_time("a lock", locks.mutex("a").lock()).await.unwrap_err());
    errors.push(in_time("a set", locks.all(["a", "b"]).lock()).await.unwrap_err());
    assert!(errors.iter().all(|error| error.kind() == ErrorKind::Rejected), "{errors:?}");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn lasting_rejection_ends_an_endless_wait_and_frees_the_rest_of_a_set() {
    let server = RedisServer::start();
    server.cli(&["HSET", "b", "field", "value"]);
    let locks = leasehold::connect(&server.url()).await.unwrap();
    let set = locks.all(["a", "b"]).wait_for_store(true);
    assert_eq!(in_time("a set", set.lock()).await.unwrap_err().kind(), ErrorKind::Rejected);
    let election = locks.election("b");
    assert_eq!(
        in_time("a campaign", election.run(async |_| ())).await.unwrap_err().kind(),
        ErrorKind::Rejected
    );
    drop(in_time("the rest is free", locks.mutex("a").lock()).await.unwrap());
}

/// A leader and a standby on `url` outlast a fault, which each logs with `reason`.
async fn election_outlasts(url: &str, reason: &str, begin: impl FnOnce(), end: impl FnOnce()) {
    let log = capture_log(|_| true);
    let terms = Arc::new(AtomicUsize::new(0));
    let mut candidates = Vec::new();
    for _ in 0..2 {
        let (locks, terms) = (leasehold::connect(url).await.unwrap(), terms.clone());
        let work = async move |_: &leasehold::Guard| {
            terms.fetch_add(1, Ordering::SeqCst);
            std::future::pending::<()>().await;
        };
        candidates.push(tokio::spawn(async move { locks.election("a").ttl(secs(2)).run(work).await }));
    }
    let observer = leasehold::connect(url).await.unwrap();
    until("one stands by", || async { observer.show("a").await.unwrap().waiters == 1 }).await;
    begin();
    let warnings = || lines(&log, Level::WARN, "could not claim the lock");
    let logged = || warnings().iter().filter(|line| line.contains(reason)).count();
    let has_ended = || candidates.iter().any(tokio::task::JoinHandle::is_finished);
    until_true("both log the fault", || logged() >= 2 || has_ended()).await;
    let before = terms.load(Ordering::SeqCst);
    end();
    until_true("one leads again", || terms.load(Ordering::SeqCst) > before || has_ended()).await;
    for candidate in candidates {
        assert!(!candidate.is_finished(), "{:?}", candidate.now_or_never());
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn election_outlasts_a_full_redis() {
    isolate!();
    let server = RedisServer::start();
    let fill = || {
        server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
        server.cli(&["FLUSHALL"]);
    };
    let free = || drop(server.cli(&["CONFIG", "SET", "maxmemory", "0"]));
    election_outlasts(&server.url(), "memory is full", fill, free).await;
}

#[tokio::test]
#[ignore = "needs redis"]
async fn election_outlasts_a_password_file_that_is_late() {
    isolate!();
    let server = RedisServer::builder().user("app on >old ~* &* +@all").start();
    let file = server.folder().join("password");
    std::fs::write(&file, "old").unwrap();
    let url = format!("redis://app@127.0.0.1:{}?password_file={}", server.port(), file.display());
    let rotate = || {
        server.cli(&["ACL", "SETUSER", "app", "resetpass", ">new"]);
        server.cli(&["CLIENT", "KILL", "USER", "app"]);
    };
    election_outlasts(&url, "rejected the login", rotate, || std::fs::write(&file, "new").unwrap()).await;
}

#[tokio::test]
async fn candidate_that_starts_in_an_outage_logs_the_error() {
    isolate!();
    let (log, world) = (capture_log(|_| true), World::new());
    let (sender, outages) = std::sync::mpsc::channel();
    let election = world.locks().election("a").on_outage(move |error| sender.send(error.kind()).unwrap());
    world.unavailable(true);
    let _candidate = tokio::spawn(async move { election.campaign().await });
    world.advance(ms(1)).await;
    assert_eq!(lines(&log, Level::WARN, "unreachable").len(), 1, "at once");
    world.advance(secs(30)).await;
    assert_eq!(lines(&log, Level::WARN, "unreachable").len(), 1, "not for each attempt");
    assert_eq!(outages.try_iter().collect::<Vec<_>>(), [ErrorKind::Unavailable]);
    let still = lines(&log, Level::INFO, "still waiting");
    assert!(still.len() == 2 && still.iter().all(|line| line.contains("unreachable")), "{still:?}");
}

#[tokio::test]
async fn queued_waiter_logs_the_present_holder_or_the_outage() {
    isolate!();
    let (log, world) = (capture_log(|_| true), World::new());
    let (here, there) = (world.locks(), world.locks());
    // With such leases the store does not wake the waiter.
    let _held = here.mutex("a").label("first").ttl(secs(1_000)).lock().await.unwrap();
    let _waiter = spawn_lock(there.mutex("a").ttl(secs(1_000)));
    // The lease has 990 s left at the first event, and 960 s at the third.
    let latest = || lines(&log, Level::INFO, "still waiting").pop().unwrap();
    world.advance(secs(11)).await;
    assert!(latest().contains(", 990") && latest().contains("first in the queue"), "{}", latest());
    world.cut_off(&there, true);
    world.advance(secs(10)).await;
    assert!(latest().contains("unreachable") && !latest().contains("held by"), "{}", latest());
    world.cut_off(&there, false);
    world.advance(secs(20)).await;
    assert!(!latest().contains("unreachable") && latest().contains(", 960"), "{}", latest());
}

/// These stores keep a waiter in its queue during an outage, without an error.
#[tokio::test]
#[ignore = "needs redis, postgres, etcd, consul"]
async fn standby_logs_the_error_of_a_server_that_has_crashed() {
    isolate!();
    let log = capture_log(|event| event.target() == leasehold::observe::TARGET);
    let (mut redis, mut etcd) = (RedisServer::start(), EtcdServer::start());
    let (mut postgres, mut consul) = (PostgresServer::start(), ConsulAgent::start());
    let stores = [
        ("redis", redis.url()),
        ("etcd", etcd.url()),
        ("postgres", postgres.url()),
        ("consul", consul.url()),
    ];
    let mut kept = Vec::new();
    for (name, url) in &stores {
        let (locks, (sender, waits)) = (leasehold::connect(url).await.unwrap(), std::sync::mpsc::channel());
        let election = locks.election(name).tell_after(secs(8)).on_wait(move |_| _ = sender.send(()));
        let term = election.campaign().await.unwrap();
        kept.push((term, tokio::spawn(async move { election.campaign().await })));
        until_true("it stands by", || waits.try_recv().is_ok()).await;
    }
    redis.kill9();
    etcd.kill9();
    postgres.kill9();
    consul.kill9();
    for (name, _) in stores {
        let reports_outage = |line: &String| line.contains("has been failing") && !line.contains("held by");
        let still = || lines(&log, Level::INFO, &format!("still waiting lock={name} "));
        until_true(name, || still().iter().any(reports_outage)).await;
    }
    assert!(kept.iter().all(|(_, standby)| !standby.is_finished()));
}
