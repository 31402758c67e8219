//! What large numbers of waiters for one lock cost a Redis server: docs/stores/redis.md has the figures. Asserts nothing.
//!
//! `cargo run --profile bench -p leasehold-bench --bin redis_waiters`, or with some of: restart, processes, claims, dead.
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "a benchmark has nobody to report to")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use leasehold::store::Store;
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold::{Acquired, Claim, ClaimId, Held, Locks, Name, clock};
use leasehold_bench::median;
use leasehold_chaos::servers::RedisServer;
use redis::Connection;
use tokio::runtime::{Builder, Runtime};

fn main() {
    let wanted: Vec<String> = std::env::args().skip(1).collect();
    for (name, measure) in
        [("claims", claims as fn()), ("dead", dead), ("restart", restart), ("processes", processes)]
    {
        if wanted.is_empty() || wanted.iter().any(|text| text == name) {
            measure();
        }
    }
}

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

fn raw(server: &RedisServer) -> Connection {
    redis::Client::open(server.url()).unwrap().get_connection().unwrap()
}

/// A store with a connection of its own, as each process has.
async fn store(server: &RedisServer) -> Arc<RedisStore> {
    let config = RedisConfig::from_url(&server.url()).unwrap();
    RedisStore::connect(config, tokio::runtime::Handle::current()).await.unwrap()
}

fn claim() -> Claim {
    Claim::new(Name::new("job").unwrap(), clock::claim_id(), Duration::from_secs(30)).with_queue(true)
}

async fn wait(store: &RedisStore, claim: &Claim) {
    assert!(matches!(store.acquire(claim).await.unwrap(), Acquired::Queued(_)), "somebody has it");
}

/// The processor time that the server has used.
fn server_time(connection: &mut Connection) -> Duration {
    let info: String = redis::cmd("INFO").arg("cpu").query(connection).unwrap();
    let seconds = |key: &str| -> f64 {
        let line = info.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        line.trim_start_matches(':').trim().parse().unwrap()
    };
    Duration::from_secs_f64(seconds("used_cpu_user") + seconds("used_cpu_sys"))
}

/// Calls the server until `ends`; how long the slowest call took.
fn slowest_ping(server: &RedisServer, ends: Arc<AtomicBool>) -> std::thread::JoinHandle<Duration> {
    let url = server.url();
    std::thread::spawn(move || {
        let connect = || redis::Client::open(url.as_str()).unwrap().get_connection();
        let mut slowest = Duration::ZERO;
        let mut connection = connect();
        while !ends.load(Ordering::Relaxed) {
            let began = Instant::now();
            let is_answered = connection.as_mut().is_ok_and(|open| redis::cmd("PING").exec(open).is_ok());
            if is_answered {
                slowest = slowest.max(began.elapsed());
            } else {
                // The server is down; that it does not answer then is not what is measured.
                connection = connect();
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        slowest
    })
}

/// The server's time for one claim that joins the queue, and for one that leaves it, behind others.
fn claims() {
    println!("server time of one claim, us (medians of 300)");
    println!("{:>10} {:>8} {:>8}", "waiting", "joins", "leaves");
    for waiting in [100, 1_000, 10_000] {
        let server = RedisServer::start();
        let mut raw = raw(&server);
        runtime().block_on(async {
            let (others, mine) = (store(&server).await, store(&server).await);
            drop(others.acquire(&claim()).await.unwrap());
            for _ in 0..waiting {
                wait(&others, &claim()).await;
            }
            wait(&mine, &claim()).await;
            redis::cmd("CONFIG").arg("SET").arg("slowlog-log-slower-than").arg(0).exec(&mut raw).unwrap();
            redis::cmd("CONFIG").arg("SET").arg("slowlog-max-len").arg(100_000).exec(&mut raw).unwrap();
            let mut ids: Vec<ClaimId> = Vec::new();
            for _ in 0..300 {
                let claim = claim();
                wait(&mine, &claim).await;
                mine.release(&Held::queued(&claim, 1)).await.unwrap();
                ids.push(claim.id);
            }
            let log: Vec<(i64, i64, u64, Vec<String>, String, String)> =
                redis::cmd("SLOWLOG").arg("GET").arg(-1).query(&mut raw).unwrap();
            let times = |letter: &str| -> f64 {
                let is_wanted = |words: &[String]| {
                    words.iter().any(|word| ids.iter().any(|id| *word == format!("lh1:{id}:{letter}")))
                };
                #[expect(clippy::cast_precision_loss, reason = "microseconds")]
                let mut found: Vec<f64> =
                    log.iter().filter(|entry| is_wanted(&entry.3)).map(|entry| entry.2 as f64).collect();
                median(&mut found)
            };
            println!("{waiting:>10} {:>8.0} {:>8.0}", times(""), times("w"));
        });
    }
}

/// Waiters whose connections closed, in front of one that lives.
fn dead() {
    println!("a free lock gets to a living waiter behind others whose connections are closed");
    for count in [100, 1_000, 3_000] {
        let server = RedisServer::start();
        let gone = runtime();
        let here = runtime();
        let holder = here.block_on(store(&server));
        let held = claim();
        let Acquired::Granted(grant) = here.block_on(holder.acquire(&held)).unwrap() else { panic!("free") };
        gone.block_on(async {
            for _ in 0..count {
                let store = store(&server).await;
                wait(&store, &claim()).await;
                std::mem::forget(store);
            }
        });
        let locks = Locks::over(here.block_on(store(&server))).unwrap();
        let (told, waits) = std::sync::mpsc::channel();
        let mutex = locks.mutex("job").on_wait(move |_| {
            let _ = told.send(());
        });
        let waiter = here.spawn(async move { mutex.lock().await.unwrap() });
        waits.recv().unwrap();
        gone.shutdown_timeout(Duration::from_secs(5));
        let began = Instant::now();
        here.block_on(holder.release(&Held::new(&held, &grant))).unwrap();
        let guard = here.block_on(waiter).unwrap();
        println!("{count:>10} dead: {:.0} ms", began.elapsed().as_secs_f64() * 1000.0);
        here.block_on(guard.unlock()).unwrap();
    }
}

/// Ten thousand tasks wait, the server restarts and has forgotten everything.
fn restart() {
    const WAITERS: usize = 10_000;
    let mut server = RedisServer::start();
    let runtime = runtime();
    let locks = Locks::over(runtime.block_on(store(&server))).unwrap();
    let holder = runtime.block_on(locks.mutex("job").lock()).unwrap();
    let (joined, served, errors) =
        (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)), Arc::new(AtomicU64::new(0)));
    let counted = joined.clone();
    let mutex = Arc::new(locks.mutex("job").on_wait(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
    }));
    let tasks: Vec<_> = (0..WAITERS)
        .map(|_| {
            let (mutex, served, errors) = (mutex.clone(), served.clone(), errors.clone());
            runtime.spawn(async move {
                match mutex.lock().await {
                    Ok(guard) => {
                        let _ = guard.unlock().await;
                        served.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) => {
                        if errors.fetch_add(1, Ordering::Relaxed) == 0 {
                            println!("{error}");
                        }
                    }
                }
            })
        })
        .collect();
    while joined.load(Ordering::Relaxed) < WAITERS {
        std::thread::sleep(Duration::from_millis(10));
    }
    let ends = Arc::new(AtomicBool::new(false));
    let pings = slowest_ping(&server, ends.clone());
    server.kill9();
    server.restart();
    let began = Instant::now();
    runtime.block_on(async {
        let _ = holder.unlock().await;
        for task in tasks {
            task.await.unwrap();
        }
    });
    let took = began.elapsed();
    ends.store(true, Ordering::Relaxed);
    println!(
        "{WAITERS} waiters in one process, the server restarts: {} served and {} errors in {:.1} s; slowest PING of another client {:.1} ms",
        served.load(Ordering::Relaxed),
        errors.load(Ordering::Relaxed),
        took.as_secs_f64(),
        pings.join().unwrap().as_secs_f64() * 1000.0,
    );
}

/// Connections that wait as processes do, each with one claim.
fn processes() {
    const SPAN: Duration = Duration::from_secs(20);
    /// How often a process says that it still waits.
    const REFRESH: Duration = Duration::from_secs(3);
    for count in [1_000_u32, 3_000] {
        let server = RedisServer::start();
        let mut raw = raw(&server);
        let runtime = runtime();
        let holder = Locks::over(runtime.block_on(store(&server))).unwrap();
        let guard = runtime.block_on(holder.mutex("job").lock()).unwrap();
        let waiters: Vec<_> = (0..count)
            .map(|_| {
                let locks = Locks::over(runtime.block_on(store(&server))).unwrap();
                let (told, waits) = std::sync::mpsc::channel();
                let mutex = locks.mutex("job").on_wait(move |_| {
                    let _ = told.send(());
                });
                let task = runtime.spawn(async move { mutex.lock().await.map(drop) });
                waits.recv().unwrap();
                (locks, task)
            })
            .collect();
        let waiting = share_of_core(&mut raw, || std::thread::sleep(SPAN));
        for (_, task) in &waiters {
            task.abort();
        }
        drop((waiters, guard));
        let mut clients: Vec<_> = (0..count).map(|_| self::raw(&server)).collect();
        let pings = share_of_core(&mut raw, || {
            let began = Instant::now();
            for number in 0.. {
                let due = REFRESH * number / count;
                if due >= SPAN {
                    break;
                }
                std::thread::sleep(due.saturating_sub(began.elapsed()));
                redis::cmd("PING").exec(&mut clients[(number % count) as usize]).unwrap();
            }
        });
        println!(
            "{count} processes wait: {waiting:.1} % of a core of the server; a PING from each every {REFRESH:?}: {pings:.1} %"
        );
    }
}

/// How much of a core the server uses while `work` goes on, in percent.
fn share_of_core(connection: &mut Connection, work: impl FnOnce()) -> f64 {
    let (before, began) = (server_time(connection), Instant::now());
    work();
    let used = server_time(connection).checked_sub(before).unwrap();
    100.0 * used.as_secs_f64() / began.elapsed().as_secs_f64()
}
