//! A stress test in which many processes wait, cancel, hold and get killed. `LEASEHOLD_TEST_CHURN_SECONDS`
//! sets the duration (default 10).

use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use leasehold::{Guard, Locks, Mutex, clock};
use leasehold_chaos::checker::{
    History, Hold, boot_nanos, first_overlap, first_token_regression, read_histories,
};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;

use crate::support::faults::ms;
use crate::support::own_process::{self, test_path};
use crate::support::redis::{assert_all_keys_expire, multi_thread};

const PROCESSES: usize = 6;
const TASKS: usize = 8;
const NAMES: usize = 2;
const TTL: u64 = 1_000;
/// The timeout for one wait. A process is killed every half second, and each kill costs about a lease at
/// most.
const MAX_WAIT: Duration = Duration::from_secs(20);
/// Passes the URL, the history directory and the end time to worker processes.
const WORKER: &str = "LEASEHOLD_TEST_CHURN";

/// The entry point of worker processes. Does nothing when run as a test.
#[test]
fn worker() {
    let Ok(task) = std::env::var(WORKER) else { return };
    let [url, folder, until] = task.split('|').collect::<Vec<_>>().try_into().unwrap();
    let runtime = multi_thread(2);
    let until = clock::Instant::since_boot(Duration::from_nanos(until.parse().unwrap()));
    runtime.block_on(async {
        let locks = leasehold::connect(url).await.unwrap();
        let tasks: Vec<_> = (0..TASKS)
            .map(|task| tokio::spawn(churn(locks.clone(), PathBuf::from(folder), task, until)))
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
        locks.close().await;
    });
}

/// A random number below `limit`.
fn random(limit: u64) -> u64 {
    u64::try_from(clock::jitter(ms(limit)).as_millis()).unwrap().min(limit - 1)
}

async fn churn(locks: Locks, folder: PathBuf, task: usize, until: clock::Instant) {
    let name = task % NAMES;
    let folder = folder.join(name.to_string());
    let path = folder.join(format!("{}-{task}", std::process::id()));
    let mut history = History::append_to(&path).unwrap();
    let mutex = locks.mutex(format!("churn-{name}")).ttl(ms(TTL));
    while clock::now() < until {
        if let Some(guard) = lock_randomly(&mutex).await {
            let start = boot_nanos();
            clock::sleep(clock::jitter(ms(3))).await;
            // A hold only counts if its lease is still valid.
            if let Some(end) = (!guard.remaining().is_zero()).then(boot_nanos) {
                history.record(Hold { start, end, token: guard.fencing_token().get() }).unwrap();
            }
            if random(2) == 0 {
                drop(guard);
            } else {
                let _ = guard.unlock().await;
            }
        }
    }
}

/// Tries to take the lock by a randomly chosen method.
async fn lock_randomly(mutex: &Mutex) -> Option<Guard> {
    let started = clock::now();
    let deadline = clock::now().plus(MAX_WAIT);
    let guard = match random(4) {
        0 => mutex.lock_for(clock::jitter(ms(100))).await,
        1 => match clock::timeout_at(started.plus(clock::jitter(ms(50))), mutex.lock()).await {
            Some(guard) => guard.map(Some),
            None => Ok(None),
        },
        2 => mutex.try_lock().await,
        _ => clock::timeout_at(deadline, mutex.lock()).await.expect("no wake-up is lost").map(Some),
    };
    guard.unwrap_or_else(|error| {
        assert!(error.is_transient(), "{error}");
        None
    })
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

fn start(url: &str, folder: &Path, until: u64) -> Child {
    own_process::rerun(test_path!("worker"))
        .env(WORKER, format!("{url}|{}|{until}", folder.display()))
        .stdout(Stdio::null())
        .spawn()
        .unwrap()
}

/// Runs the workers, killing one every half second. Returns the holds of each lock.
fn run(url: &str, span: Duration) -> Vec<Vec<Hold>> {
    let folder = tempfile::tempdir().unwrap();
    (0..NAMES).for_each(|name| std::fs::create_dir(folder.path().join(name.to_string())).unwrap());
    let until = boot_nanos() + u64::try_from(span.as_nanos()).unwrap();
    let mut workers = Workers((0..PROCESSES).map(|_| start(url, folder.path(), until)).collect());
    let (mut killed, mut victim) = (0, 0);
    // Stop killing before the end, so that any leftover keys are due to live workers.
    while boot_nanos() + 3_000_000_000 < until {
        pollster::block_on(clock::sleep(ms(500)));
        let child = &mut workers.0[victim % PROCESSES];
        assert!(child.try_wait().unwrap().is_none(), "a worker failed");
        child.kill().unwrap();
        child.wait().unwrap();
        *child = start(url, folder.path(), until);
        (killed, victim) = (killed + 1, victim + 1);
    }
    for child in &mut workers.0 {
        assert!(child.wait().unwrap().success(), "a worker failed: a wait did not end");
    }
    println!("{killed} processes killed in {span:?}");
    (0..NAMES).map(|name| read_histories(&folder.path().join(name.to_string())).unwrap()).collect()
}

/// Asserts that holds never overlap and tokens grow.
fn check_history(holds: &mut [Hold], span: Duration) {
    println!("{} holds", holds.len());
    assert!(holds.len() as u64 > 5 * span.as_secs(), "only {} holds, too few to be conclusive", holds.len());
    assert_eq!(first_overlap(holds), None);
    assert_eq!(first_token_regression(holds), None);
}

fn span() -> Duration {
    let seconds = std::env::var("LEASEHOLD_TEST_CHURN_SECONDS").ok().map(|text| text.parse().unwrap());
    Duration::from_secs(seconds.unwrap_or(10))
}

#[test]
fn churn_causes_no_overlap_lost_wakeup_or_leftover_keys() {
    let server = RedisServer::start();
    for holds in &mut run(&server.url(), span()) {
        check_history(holds, span());
    }
    // Only last tokens, tombstones (for an hour) and the index may remain.
    eventually("locks and queues are gone", || {
        let keys = server.cli(&["KEYS", "*"]);
        keys.lines().all(|key| {
            key == "leasehold:index:" || key.contains("}:fence:churn-") || key.contains("}:gone:churn-")
        })
    });
    assert_all_keys_expire(&server);
    assert_eq!(server.cli(&["PUBSUB", "CHANNELS"]), "");
}
