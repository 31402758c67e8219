//! The figures in the manual. They need an idle machine: `scripts/test kubernetes load`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leasehold::store::{Acquired, Claim, Held, Name, Renewal, Store};
use leasehold::stores::kubernetes::{KubernetesConfig, KubernetesStore};
use leasehold::{Guard, Locks, Mode, NoneIfBusy, Status, clock};
use leasehold_chaos::kubernetes::ApiServer;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};

const TTL: Duration = Duration::from_secs(30);

/// The tests take turns.
static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// A client with connections and a watch of its own, like another process.
async fn client(server: &ApiServer) -> Arc<KubernetesStore> {
    KubernetesStore::connect(KubernetesConfig::from_url(&server.url()).unwrap(), Handle::current())
        .await
        .unwrap()
}

/// Starts waiters, each of which returns its guard and when it got it.
async fn waiters(server: &ApiServer, name: &str, count: usize) -> Vec<JoinHandle<(Guard, clock::Instant)>> {
    let (mut tasks, waiting) = (Vec::new(), Arc::new(AtomicUsize::new(0)));
    for started in 1..=count {
        let counter = waiting.clone();
        let mutex = Locks::over(client(server).await).unwrap().mutex(name);
        let mutex = mutex.on_wait(move |_| _ = counter.fetch_add(1, Ordering::Relaxed));
        tasks.push(tokio::spawn(async move { (mutex.lock().await.unwrap(), clock::now()) }));
        let deadline = clock::now().plus(TTL);
        while waiting.load(Ordering::Relaxed) < started {
            assert!(clock::now() < deadline, "no waiter");
            clock::sleep(Duration::from_millis(1)).await;
        }
    }
    tasks
}

/// Renews a lock every `interval` for 20 s. Returns the time of each renewal.
async fn renew(store: &KubernetesStore, held: &Held, interval: Duration) -> Vec<Duration> {
    let (end, mut times) = (clock::now().plus(Duration::from_secs(20)), Vec::new());
    while clock::now() < end {
        clock::sleep(interval).await;
        // A longer lease each time, so that every renewal is a write.
        let extend = Some(TTL + Duration::from_secs(times.len() as u64 + 1));
        let (mut held, sent) = (held.clone(), clock::now());
        held.extend = extend;
        assert!(matches!(store.renew(&[held]).await[..], [Ok(Renewal::Renewed(_))]));
        times.push(clock::now().since(sent));
    }
    times
}

async fn take(store: &KubernetesStore, name: &str) -> Held {
    let claim = Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL);
    let Acquired::Granted(grant) = store.acquire(&claim).await.unwrap() else { panic!("{name} is busy") };
    Held::new(&claim, &grant)
}

/// Prints the median and the longest time.
fn report(what: &str, mut times: Vec<Duration>) {
    times.sort();
    let (median, longest) = (times[times.len() / 2], times[times.len() - 1]);
    println!("{what}: median {median:.1?}, longest {longest:.1?} of {}", times.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubernetes"]
async fn holder_renews_and_hands_off_among_300_waiters() {
    let _alone = ALONE.lock().await;
    let server = ApiServer::start();
    let (holder, mut hand_offs) = (client(&server).await, Vec::new());
    for _ in 0..30 {
        let held = take(&holder, "pair").await;
        let waiter = waiters(&server, "pair", 1).await.remove(0);
        clock::sleep(Duration::from_millis(100)).await;
        let released = clock::now();
        holder.release(&held).await.unwrap();
        let (guard, granted) = waiter.await.unwrap();
        hand_offs.push(granted.since(released));
        guard.unlock().await.unwrap();
    }
    report("hand-off", hand_offs);

    let held = take(&holder, "crowd").await;
    let crowd = waiters(&server, "crowd", 300).await;
    report("renewal with 300 waiters", renew(&holder, &held, Duration::from_millis(500)).await);
    let released = clock::now();
    holder.release(&held).await.unwrap();
    let (winner, ..) = futures_util::future::select_all(crowd).await;
    report("hand-off with 300 waiters", vec![winner.unwrap().1.since(released)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubernetes"]
async fn readers_within_the_limits_keep_their_locks() {
    let _alone = ALONE.lock().await;
    let (server, mut lost) = (ApiServer::start(), Vec::new());
    for (count, seconds) in [(10, 2), (16, 8), (32, 24)] {
        let mut guards = Vec::new();
        for _ in 0..count {
            let mutex = Locks::over(client(&server).await).unwrap().mutex(format!("{count}-{seconds}"));
            guards.extend(mutex.mode(Mode::Shared).ttl(Duration::from_secs(seconds)).lock().await);
        }
        clock::sleep(Duration::from_secs(seconds + 5)).await;
        lost.push(count - guards.iter().filter(|guard| guard.status() != Status::Lost).count());
        println!("{count} readers with a TTL of {seconds} s: {lost:?} lost");
    }
    assert!(lost.iter().all(|lost| *lost == 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubernetes"]
async fn slow_reader_keeps_its_lock_while_a_writer_waits() {
    let _alone = ALONE.lock().await;
    let server = ApiServer::start();
    let tap = super::helpers::Tap::start(&server);
    let mutex = leasehold::connect(&tap.url()).await.unwrap().mutex("slow");
    let reader = mutex.mode(Mode::Shared).ttl(TTL * 2).lock().await.unwrap();
    let writer = waiters(&server, "slow", 1).await.remove(0);
    // Longer than the usual time between two refreshes of the writer's reservation.
    tap.proxy.delay_replies(Duration::from_secs(4));
    clock::sleep(TTL * 3).await;
    assert_ne!(reader.status(), Status::Lost);
    assert!(!writer.is_finished());

    tap.proxy.delay_replies(Duration::ZERO);
    reader.unlock().await.unwrap();
    assert!(matches!(clock::timeout_at(clock::now().plus(TTL), writer).await, Some(Ok(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubernetes"]
async fn processes_that_lock_every_order_are_stopped_near_the_limit() {
    let _alone = ALONE.lock().await;
    let (server, mut processes) = (ApiServer::start(), JoinSet::new());
    for process in 0..4 {
        let locks = Locks::over(client(&server).await).unwrap();
        processes.spawn(async move {
            for order in 0..2_000 {
                match locks.mutex(format!("order-{process}-{order}")).lock_for(TTL).await.none_if_busy() {
                    Ok(guard) => _ = guard.unwrap().unlock().await.unwrap(),
                    Err(error) => return error.to_string(),
                }
            }
            String::new()
        });
    }
    let errors = processes.join_all().await;
    let leases = server.kubectl(&["get", "leases", "-o=name"]).lines().count();
    println!("{leases} Leases: {}", errors[0]);
    assert!(errors.iter().all(|error| error.contains("the limit is 2000")), "{errors:?}");
    assert!((2_000..2_500).contains(&leases), "{leases}");
}

#[test]
#[ignore = "needs kubernetes"]
fn token_is_read_again_after_a_minute_although_it_is_still_valid() {
    let (server, file) = (ApiServer::start(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, "app-token").unwrap();
    let locks = super::helpers::connect(&server.url_with(file.path()));
    std::fs::write(&file, "nobody-token").unwrap();
    leasehold_chaos::within(Duration::from_secs(70), "the new token is used", || {
        pollster::block_on(locks.show("a")).is_err_and(|error| error.to_string().contains("nobody"))
    });
}
