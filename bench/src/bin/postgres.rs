//! The PostgreSQL store with `fsync` on, beside ShedLock's statements and session advisory locks.
//!
//! `cargo run --profile bench -p leasehold-bench --bin postgres -- [--cycles N] [--delay SECONDS] [PART...]`.
//! The parts are `free`, `hand-off`, `renewals`, `waiters` and `tables`; the default is all. `tables` runs N cycles,
//! by default 10000. With `--delay`, `free` goes through `leasehold-bench-delay`, which must have been built. The
//! server's data is in `TMPDIR`, which should be on a real disk.
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![allow(clippy::disallowed_types, reason = "a benchmark uses real sockets")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::net::{Ipv4Addr, TcpStream};
use std::process::{Child, Command};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use leasehold::store::{Acquired, Claim, Held, Name, Renewal, Store};
use leasehold::stores::postgres::PostgresStore;
use leasehold::{Locks, clock};
use leasehold_bench::{
    compare, hand_offs, lock_and_unlock, measure, median, notify_on_wait, percentile, runtime,
};
use leasehold_chaos::postgres::{PostgresServer, Session};
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::servers::free_port;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls, Statement};

const ROUNDS: usize = 7;
const SPAN: Duration = Duration::from_millis(150);
const MAX_TASKS: usize = 512;
const HAND_OFFS: usize = 100;
/// The same pause as `hand_offs` makes, because an idle server is slower to respond.
const PAUSE: Duration = Duration::from_millis(5);
const RENEWALS: usize = 10_000;
const KEEPER_BATCH: usize = 1_000;
const WAITERS: usize = 1_000;
const WAITING_STORES: usize = 10;
const WAITING: Duration = Duration::from_secs(6);
const CYCLING_TASKS: usize = 250;

const SHEDLOCK_TABLE: &str = "\
    CREATE TABLE shedlock (name varchar(64) PRIMARY KEY, lock_until timestamp, locked_at timestamp, \
                           locked_by varchar(255));
    INSERT INTO shedlock SELECT n, 'epoch', 'epoch', '' FROM generate_series(0, 511) n";
/// Equivalent to what ShedLock sends with `usingDbTime`, once the name has a row.
const SHEDLOCK: [&str; 2] = [
    "UPDATE shedlock SET lock_until = timezone('utc', now()) + '30 s', locked_at = timezone('utc', now()), \
     locked_by = 'bench' WHERE name = $1 AND lock_until <= timezone('utc', now())",
    "UPDATE shedlock SET lock_until = greatest(locked_at, timezone('utc', now())) \
     WHERE name = $1 AND locked_by = 'bench'",
];
const ADVISORY: [&str; 2] =
    ["SELECT pg_advisory_lock(hashtext($1))", "SELECT pg_advisory_unlock(hashtext($1))"];

type Part = (&'static str, fn(&Bench));
const PARTS: [Part; 5] = [
    ("free", free_locks),
    ("hand-off", hand_off),
    ("renewals", renewals),
    ("waiters", waiters),
    ("tables", table_sizes),
];

fn main() {
    let (mut arguments, mut cycles, mut parts) = (std::env::args().skip(1), 10_000, Vec::new());
    let mut delay = None;
    while let Some(argument) = arguments.next() {
        if argument == "--cycles" {
            cycles = arguments.next().and_then(|text| text.parse().ok()).expect("--cycles takes a number");
        } else if argument == "--delay" {
            delay = Some(arguments.next().expect("--delay takes seconds"));
        } else {
            let part = PARTS.into_iter().find(|(name, _)| *name == argument);
            parts.push(part.unwrap_or_else(|| panic!("the parts are {:?}", PARTS.map(|(name, _)| name))));
        }
    }
    if parts.is_empty() {
        parts.extend(PARTS);
    }
    // These restore PostgreSQL's defaults.
    let server = PostgresServer::builder().setting("fsync", "on").setting("shared_buffers", "128MB");
    let server = server.setting("max_connections", "600").start();
    server.sql(SHEDLOCK_TABLE);
    println!("PostgreSQL {}, fsync {}", server.sql("SHOW server_version"), server.sql("SHOW fsync"));
    let bench = Bench { runtime: runtime(2), server, cycles, delay };
    for (_, part) in parts {
        part(&bench);
    }
}

struct Bench {
    runtime: Runtime,
    server: PostgresServer,
    cycles: usize,
    delay: Option<String>,
}

/// The proxy that delays replies, and the URL that leads through it.
struct Delayed(Child, String);

impl Delayed {
    fn start(server: &PostgresServer, seconds: &str) -> Self {
        let own = (Ipv4Addr::LOCALHOST, free_port());
        let [port, upstream] = [own.1, server.port()].map(|port| port.to_string());
        let program = std::env::current_exe().unwrap().with_file_name("leasehold-bench-delay");
        let child = Command::new(program).args([&port, &upstream, seconds]).spawn().unwrap();
        let proxy = Self(child, server.url().replace(&format!(":{upstream}"), &format!(":{port}")));
        eventually("the proxy listens", || TcpStream::connect(own).is_ok());
        proxy
    }
}

impl Drop for Delayed {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Bench {
    /// Each part has its own schema, so that it meets no dead rows of another.
    fn connect(&self, url: &str, schema: &str) -> Locks {
        self.runtime.block_on(leasehold::connect(&format!("{url}?lock_schema={schema}&timeout=20s"))).unwrap()
    }

    fn client(&self, url: &str) -> Arc<Client> {
        let (client, connection) = self.runtime.block_on(tokio_postgres::connect(url, NoTls)).unwrap();
        self.runtime.spawn(connection);
        Arc::new(client)
    }

    fn peer(&self, client: &Arc<Client>, statements: [&str; 2]) -> Peer {
        let [lock, unlock] = statements.map(|sql| self.runtime.block_on(client.prepare(sql)).unwrap());
        Peer { client: client.clone(), lock, unlock }
    }

    fn concurrently<T: Send + 'static>(
        &self,
        tasks: impl Iterator<Item = impl Future<Output = T> + Send + 'static>,
    ) -> Vec<T> {
        self.runtime.block_on(async { tasks.collect::<JoinSet<_>>().join_all().await })
    }
}

/// Another kind of lock, as two prepared statements.
#[derive(Clone)]
struct Peer {
    client: Arc<Client>,
    lock: Statement,
    unlock: Statement,
}

impl Peer {
    async fn execute(&self, statement: &Statement, name: usize) {
        assert_eq!(self.client.execute(statement, &[&name.to_string()]).await.unwrap(), 1);
    }

    /// Returns the time of the grant.
    async fn cycle(self, name: usize) -> Instant {
        self.execute(&self.lock, name).await;
        let granted = Instant::now();
        self.execute(&self.unlock, name).await;
        granted
    }
}

fn time(work: impl FnOnce()) -> Duration {
    let start = Instant::now();
    work();
    start.elapsed()
}

fn free_locks(bench: &Bench) {
    count_round_trips(bench);
    let delayed = bench.delay.as_ref().map(|seconds| Delayed::start(&bench.server, seconds));
    let url = delayed.as_ref().map_or_else(|| bench.server.url(), |proxy| proxy.1.clone());
    let (locks, mut clients) = (bench.connect(&url, "free"), Vec::new());
    for tasks in (0..=MAX_TASKS.ilog2()).map(|power| 1 << power) {
        clients.resize_with(tasks, || bench.client(&url));
        let [shedlock, advisory] = [SHEDLOCK, ADVISORY]
            .map(|sql| clients.iter().map(|client| bench.peer(client, sql)).collect::<Vec<_>>());
        let cycles = |peers: &[Peer]| {
            measure(&bench.runtime, tasks, SPAN, |task| {
                let peer = peers[task].clone();
                move || {
                    let peer = peer.clone();
                    async move { _ = peer.cycle(task).await }
                }
            })
        };
        compare(
            &format!("{tasks} tasks (Leasehold has one connection, the others one per task)"),
            ROUNDS,
            &[
                ("ShedLock's statements", &|| cycles(&shedlock)),
                ("Leasehold", &|| lock_and_unlock(&bench.runtime, &locks, tasks, SPAN)),
                ("session advisory locks", &|| cycles(&advisory)),
            ],
        );
    }
}

fn count_round_trips(bench: &Bench) {
    let proxy = Proxy::start_postgres(bench.server.port());
    let locks = bench.connect(&proxy.url(), "free");
    let connected = proxy.round_trips();
    let guard = bench.runtime.block_on(locks.mutex("counted").lock()).unwrap();
    let locked = proxy.round_trips();
    let _ = bench.runtime.block_on(guard.unlock()).unwrap();
    println!("\nround trips: {} to lock, {} to unlock", locked - connected, proxy.round_trips() - locked);
}

/// The second run imitates a slower disk: the server sleeps before each flush.
fn hand_off(bench: &Bench) {
    bench.server.set("commit_siblings", "0");
    for delay in ["0", "3000"] {
        bench.server.set("commit_delay", delay);
        println!("\nwith commit_delay = {delay} us:");
        time_hand_offs(bench);
    }
    bench.server.set("commit_delay", "0");
}

fn time_hand_offs(bench: &Bench) {
    let runtime = &bench.runtime;
    let [holder, waiter] = [(); 2].map(|()| bench.connect(&bench.server.url(), "hand_off"));
    let [first, second] = [(); 2].map(|()| bench.peer(&bench.client(&bench.server.url()), ADVISORY));
    let advisory = || {
        runtime.block_on(first.execute(&first.lock, 0));
        let waiting = runtime.spawn(second.clone().cycle(0));
        sleep(PAUSE);
        let called = Instant::now();
        runtime.block_on(first.execute(&first.unlock, 0));
        runtime.block_on(waiting).unwrap() - called
    };
    let mut session = bench.server.session();
    let mut commit = |synchronous: &str| {
        session.sql(&format!("SET synchronous_commit = {synchronous}"));
        sleep(PAUSE);
        time(|| _ = session.sql("UPDATE shedlock SET locked_by = '' WHERE name = '0'"))
    };
    let rounds: Vec<_> = (0..HAND_OFFS)
        .map(|_| [hand_offs(runtime, &holder, &waiter, 1)[0], advisory(), commit("on"), commit("off")])
        .collect();
    println!("hand-off, from unlock to grant: median and p99 of {HAND_OFFS} interleaved rounds");
    let labels = ["Leasehold", "session advisory locks", "committing one row", "the same without a flush"];
    let [ours, _, flushed, unflushed] = std::array::from_fn(|at| {
        let mut times: Vec<_> = rounds.iter().map(|round| round[at]).collect();
        let middle = median(&mut times);
        println!("{:>32} {middle:>10.2?} {:>10.2?}", labels[at], percentile(&mut times, 99));
        middle
    });
    let [commits, flushes] =
        [flushed, flushed.saturating_sub(unflushed)].map(|unit| ours.div_duration_f64(unit));
    println!("a hand-off takes {commits:.2} times the commit, or {flushes:.2} times its flush alone");
}

fn renewals(bench: &Bench) {
    let locks = bench.connect(&bench.server.url(), "renewals");
    let store = locks.store::<PostgresStore>().unwrap();
    let held = bench.concurrently((0..RENEWALS).map(|number| {
        let (store, name) = (store.clone(), Name::new(format!("tenant/{number}")).unwrap());
        let claim = Claim::new(name, clock::claim_id(), Duration::from_secs(600));
        async move {
            let Acquired::Granted(grant) = store.acquire(&claim).await.unwrap() else { panic!("it is busy") };
            Held::new(&claim, &grant)
        }
    }));
    let renew_all = || {
        let results = bench.concurrently(held.chunks(KEEPER_BATCH).map(|batch| {
            let (store, batch) = (store.clone(), batch.to_vec());
            async move { store.renew(&batch).await }
        }));
        assert!(results.iter().flatten().all(|result| matches!(result, Ok(Renewal::Renewed(_)))));
    };
    let mut times = [(); ROUNDS].map(|()| time(renew_all));
    let [min, middle, max] = [0, 50, 100].map(|percent| percentile(&mut times, percent));
    println!("\n{RENEWALS} renewals in batches of {KEEPER_BATCH}: {middle:.0?} ({min:.0?} to {max:.0?})");
}

/// The CPU time of the backends of all TCP connections.
fn backend_cpu(admin: &mut Session) -> Duration {
    let nanos = |pid: &str| -> u64 {
        let statistics = std::fs::read_to_string(format!("/proc/{pid}/schedstat")).unwrap();
        statistics.split(' ').next().unwrap().parse().unwrap()
    };
    let pids = admin.sql("SELECT pid FROM pg_stat_activity WHERE client_addr IS NOT NULL");
    Duration::from_nanos(pids.lines().map(nanos).sum())
}

/// Each store stands for a process.
fn waiters(bench: &Bench) {
    println!("\n{WAITERS} waiters for one name in {WAITING_STORES} stores, through a counting proxy");
    let (proxy, mut admin) = (Proxy::start_postgres(bench.server.port()), bench.server.session());
    let holder = bench.connect(&bench.server.url(), "waiters");
    let stores = [(); WAITING_STORES].map(|()| bench.connect(&proxy.url(), "waiters"));
    let guard = bench.runtime.block_on(holder.mutex("job").lock()).unwrap();
    let start = Instant::now();
    let join = |locks: &Locks| {
        let (mutex, queued) = notify_on_wait(locks.mutex("job"));
        let waiter = bench.runtime.spawn(async move {
            let guard = mutex.lock().await.unwrap();
            let token = guard.fencing_token();
            let _ = guard.unlock().await.unwrap();
            token
        });
        queued.recv_timeout(WAIT_TIMEOUT).unwrap();
        waiter
    };
    let waiting: Vec<_> = stores.iter().cycle().take(WAITERS).map(join).collect();
    println!("joining one by one: {:.2?}", start.elapsed());

    // Let the heartbeats of waiters that joined at different times merge.
    sleep(WAITING);
    let cpu_before = backend_cpu(&mut admin);
    proxy.forget();
    sleep(WAITING);
    let (commands, connections) = (proxy.count(|_| true), proxy.open_connections());
    let cpu = backend_cpu(&mut admin).saturating_sub(cpu_before);
    println!(
        "waiting for {WAITING:?}: {connections} connections, {commands} commands, {cpu:.0?} of server CPU"
    );

    let start = Instant::now();
    let _ = bench.runtime.block_on(guard.unlock()).unwrap();
    let tokens: Vec<_> = waiting.into_iter().map(|waiter| bench.runtime.block_on(waiter).unwrap()).collect();
    println!("serving all: {:.2?}, in order of arrival: {}", start.elapsed(), tokens.is_sorted());
}

fn table_sizes(bench: &Bench) {
    const SIZES: &str = "SELECT string_agg(relname || ' ' || pg_size_pretty(pg_total_relation_size(oid)), ', ' \
        ORDER BY relname) FROM pg_class WHERE relnamespace = 'tables'::regnamespace AND relkind = 'r'";
    println!("\ntables with their indexes: {CYCLING_TASKS} tasks, half of which never reuse a name");
    let locks = bench.connect(&bench.server.url(), "tables");
    for fifth in 0..5 {
        let [start, end] = [fifth, fifth + 1].map(|fifths| bench.cycles * fifths / 5);
        let tasks = (0..CYCLING_TASKS).map(|task| {
            let locks = locks.clone();
            async move {
                for cycle in (start + task..end).step_by(CYCLING_TASKS) {
                    let name = if task % 2 == 0 { format!("reused/{task}") } else { format!("new/{cycle}") };
                    let _ = locks.mutex(name).lock().await.unwrap().unlock().await.unwrap();
                }
            }
        });
        let elapsed = time(|| _ = bench.concurrently(tasks));
        println!("{end:>8} cycles (+{elapsed:.1?}): {}", bench.server.sql(SIZES));
    }
}
