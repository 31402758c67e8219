//! Many processes increment a non-atomic counter under the lock. No update is lost, no holds overlap, and
//! tokens increase, even when a holder is killed every second.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use leasehold::{Retry, clock};
use leasehold_chaos::checker::{Hold, boot_nanos, first_overlap, first_token_regression};
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;

use crate::support::own_process::{self, test_path};

const PROCESSES: usize = 8;
const TASKS: usize = 16;
/// Set for worker processes: the store's URL, the counter's directory, and the running time.
const WORKER: &str = "LEASEHOLD_TEST_COUNTER";

/// The entry point of a worker process. Does nothing when run as a test.
#[test]
fn worker() {
    let Ok(task) = std::env::var(WORKER) else { return };
    let [url, dir, millis] = task.split('|').collect::<Vec<_>>().try_into().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(work(url, Path::new(dir), Duration::from_millis(millis.parse().unwrap())));
}

async fn work(url: &str, dir: &Path, span: Duration) {
    let locks = leasehold::connect(url).await.unwrap();
    // Workers do not check for a loss, so one that stalls for a whole lease miscounts. Use a long TTL unless
    // the test has to wait for a killed holder's lease to expire.
    let ttl = if locks.guarantees().frees_at_process_death { 30 } else { 2 };
    let end = clock::now().plus(span);
    let tasks: Vec<_> = (0..TASKS)
        .map(|task| {
            let retry = Retry::exponential(Duration::from_millis(1), Duration::from_millis(64)).with_jitter();
            let mutex =
                locks.mutex("counter").ttl(Duration::from_secs(ttl)).retry(retry).wait_for_store(true);
            let dir = dir.to_owned();
            tokio::spawn(async move {
                let path = dir.join(format!("history-{}-{task}", std::process::id()));
                let mut history = fs::OpenOptions::new().create(true).append(true).open(path).unwrap();
                while clock::now() < end {
                    let Some(guard) = mutex.lock_for(Duration::from_secs(20)).await.unwrap() else {
                        continue;
                    };
                    let start = boot_nanos();
                    let counter = dir.join("counter");
                    let before: u64 = fs::read_to_string(&counter).unwrap().trim().parse().unwrap();
                    // Give a second holder, if there were one, time to read the same value.
                    tokio::task::yield_now().await;
                    clock::sleep(clock::jitter(Duration::from_millis(1))).await;
                    write_atomically(&counter, before + 1);
                    let line = format!("{},{start},{},{}\n", before + 1, boot_nanos(), guard.fencing_token());
                    history.write_all(line.as_bytes()).unwrap();
                    guard.unlock().await.unwrap();
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
}

/// A killed writer leaves the old number or the new one, never half of it.
fn write_atomically(path: &Path, number: u64) {
    let temporary = path.with_extension(std::process::id().to_string());
    fs::write(&temporary, number.to_string()).unwrap();
    fs::rename(temporary, path).unwrap();
}

struct Workers(Vec<Child>);

impl Drop for Workers {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn start(url: &str, dir: &Path, span: Duration) -> Child {
    own_process::rerun(test_path!("worker"))
        .env(WORKER, format!("{url}|{}|{}", dir.display(), span.as_millis()))
        .stdout(Stdio::null())
        .spawn()
        .unwrap()
}

/// Runs the workers for `span`, kills the holder `kills` times, and checks the recorded history.
fn count(url: &str, span: Duration, kills: usize) {
    let dir = tempfile::tempdir().unwrap();
    write_atomically(&dir.path().join("counter"), 0);
    let mut workers = Workers((0..PROCESSES).map(|_| start(url, dir.path(), span)).collect());
    let locks = leasehold::blocking::connect(url).unwrap();
    let mut killed = BTreeSet::new();
    for _ in 0..kills {
        pollster::block_on(clock::sleep(Duration::from_secs(1)));
        let child = loop {
            let holder = locks.show("counter").unwrap().holder;
            let pid = holder.and_then(|holder| holder.record).map(|record| record.pid);
            // The previous victim may hold the lock until its lease expires.
            if let Some(at) = workers.0.iter().position(|child| Some(child.id()) == pid) {
                break &mut workers.0[at];
            }
            pollster::block_on(clock::sleep(Duration::from_millis(2)));
        };
        child.kill().unwrap();
        child.wait().unwrap();
        killed.insert(child.id());
        *child = start(url, dir.path(), span);
    }
    for child in &mut workers.0 {
        assert!(child.wait().unwrap().success(), "a worker failed");
    }
    check_history(dir.path(), kills as u64);
    assert_eq!(killed.len(), kills);
}

fn check_history(dir: &Path, kills: u64) {
    let mut values = BTreeSet::new();
    let mut holds = Vec::new();
    let histories: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("history-"))
        .collect();
    for path in histories {
        let text = fs::read_to_string(path).unwrap();
        for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            let [value, start, end, token] =
                line.split(',').map(|field| field.parse().unwrap()).collect::<Vec<u64>>().try_into().unwrap();
            assert!(values.insert(value), "two holders counted {value}: an increment was lost");
            holds.push(Hold { start, end, token });
        }
    }
    let total: u64 = fs::read_to_string(dir.join("counter")).unwrap().parse().unwrap();
    let written = values.len() as u64;
    // A process killed between its write and its history entry leaves an unrecorded increment.
    assert!(written <= total && total <= written + kills, "{written} recorded, {total} counted");
    assert!(written > 100, "only {written} increments");
    assert_eq!(first_overlap(&mut holds), None);
    assert_eq!(first_token_regression(&mut holds), None);
    println!("{written} increments, {kills} holders killed");
}

fn sqlite() -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", dir.path().join("locks.db").display());
    (dir, url)
}

#[test]
fn nothing_is_lost_on_sqlite() {
    let (_dir, url) = sqlite();
    count(&url, Duration::from_secs(2), 0);
}

#[test]
fn nothing_is_lost_on_redis() {
    let server = RedisServer::start();
    count(&format!("{}?timeout=30s", server.url()), Duration::from_secs(2), 0);
}

#[test]
fn nothing_is_lost_on_sqlite_with_a_holder_killed_every_second() {
    let (_dir, url) = sqlite();
    count(&url, Duration::from_secs(4), 3);
}

#[test]
fn nothing_is_lost_on_redis_with_a_holder_killed_every_second() {
    let server = RedisServer::start();
    count(&format!("{}?timeout=30s", server.url()), Duration::from_secs(4), 3);
}

#[test]
fn nothing_is_lost_on_postgres_with_a_holder_killed_every_second() {
    let server = PostgresServer::start();
    count(&format!("{}?timeout=30s", server.url()), Duration::from_secs(4), 3);
}
