//! Leasehold and other lock libraries exclude each other. Each library runs in a small program under
//! `peers/`, against a real server.

use std::fs::{self, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use leasehold::{Locks, NoneIfBusy, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;

/// Contention lasts until the lock has changed sides `CHANGES` times and been held `TURNS` times.
const CHANGES: usize = 10;
const TURNS: usize = 100;

fn peer_source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/peers").join(path)
}

/// The path of a tool installed by `scripts/install-test-tools`.
fn tool(path: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/test-tools").join(path);
    assert!(path.exists(), "{} is missing: run scripts/install-test-tools", path.display());
    path
}

fn python(program: &str) -> Command {
    let mut command = Command::new(tool("python/bin/python"));
    command.arg("-B").arg(peer_source("python").join(program));
    command
}

fn node(program: &str) -> Command {
    let modules = tool("node/node_modules");
    let mut command = Command::new("node");
    command.env("NODE_PATH", modules).arg(peer_source("node").join(program));
    command
}

/// An example of `leasehold-chaos`, which `cargo test --workspace` builds.
fn rslock() -> PathBuf {
    leasehold_chaos::built("LEASEHOLD_TEST_EXAMPLE_PEER_RSLOCK")
}

/// Runs a peer that tries the lock once and does not release it. Returns whether it succeeded.
fn takes(mut peer: Command, server: &RedisServer, name: &str) -> bool {
    let out = peer.args(["try", &server.port().to_string(), name]).output().unwrap();
    assert!(out.status.success(), "{peer:?}: {}", String::from_utf8_lossy(&out.stderr));
    let reply = String::from_utf8(out.stdout).unwrap();
    reply.trim().parse().unwrap_or_else(|_| panic!("{peer:?} printed {reply:?}"))
}

/// A peer that contends for the lock.
struct Contender {
    process: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

impl Contender {
    /// Ties the peer's lifetime to the test thread, because some libraries retry forever once the server is
    /// gone.
    fn start(peer: &Command, server: &RedisServer, folder: &Path) -> Self {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).arg(peer.get_program()).args(peer.get_args());
        command.envs(peer.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.args(["contend", &server.port().to_string(), "shared"]).arg(folder).stdout(Stdio::piped());
        let mut process = command.spawn().unwrap_or_else(|error| panic!("{peer:?}: {error}"));
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut contender = Self { process, lines };
        assert_eq!(contender.line(), "ready");
        contender
    }

    fn line(&mut self) -> String {
        self.lines.next().expect("the peer exited early; see its output above").unwrap()
    }

    /// Waits for the peer to exit and returns how often it held the lock.
    fn end(mut self) -> u64 {
        let count = self.line().parse().unwrap();
        assert!(self.process.wait().unwrap().success());
        count
    }
}

/// Increments the counter non-atomically, as the peers do, so that overlapping holders lose an update.
async fn increment(folder: &Path) {
    let counter = folder.join("counter");
    let before: u64 = fs::read_to_string(&counter).unwrap().parse().unwrap();
    clock::sleep(Duration::from_millis(1)).await;
    fs::write(&counter, (before + 1).to_string()).unwrap();
    OpenOptions::new().append(true).open(folder.join("turns")).unwrap().write_all(b"o").unwrap();
}

/// Takes the lock repeatedly, pausing after each turn. Returns the number of turns.
async fn contend(locks: Locks, folder: PathBuf, pause: Duration) -> u64 {
    let mutex = locks.mutex("shared");
    let mut count = 0;
    while !folder.join("stop").exists() {
        let guard = mutex.lock().await.unwrap();
        increment(&folder).await;
        guard.unlock().await.unwrap();
        count += 1;
        clock::sleep(pause).await;
    }
    count
}

/// Asserts that each side finds the other's lock busy, and that Leasehold shows the peer's lock as foreign.
async fn assert_mutually_busy(peer: &dyn Fn() -> Command, prefix: &str) {
    let server = RedisServer::start();
    let locks = leasehold::connect(&format!("{}?prefix={prefix}", server.url())).await.unwrap();
    let guard = locks.mutex("shared").lock().await.unwrap();
    assert!(!takes(peer(), &server, "shared"), "the peer took a lock held by Leasehold");
    assert!(!guard.ttl().await.unwrap().is_zero(), "the lock is still held");
    guard.unlock().await.unwrap();

    assert!(takes(peer(), &server, "shared"), "the peer takes the released lock");
    assert!(
        locks.mutex("shared").try_lock().await.none_if_busy().unwrap().is_none(),
        "Leasehold took a lock held by the peer"
    );
    let holder = locks.show("shared").await.unwrap().holder.unwrap();
    assert!(holder.foreign.is_some() && holder.id.is_none(), "{holder:?}");
    assert!(holder.remaining.is_some_and(|left| left > Duration::from_secs(20)), "{holder:?}");
    assert!(!takes(peer(), &server, "shared"), "the peer's lock is still held");
}

/// Runs two peers and `tasks` Leasehold tasks against one lock, and asserts that no update is lost.
async fn assert_no_lost_updates(peer: &dyn Fn() -> Command, parameters: &str, tasks: usize, pause: Duration) {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("counter"), "0").unwrap();
    fs::write(folder.path().join("turns"), "").unwrap();
    let locks = leasehold::connect(&format!("{}?{parameters}", server.url())).await.unwrap();
    let peers: Vec<_> = (0..2).map(|_| Contender::start(&peer(), &server, folder.path())).collect();
    let tasks: Vec<_> =
        (0..tasks).map(|_| tokio::spawn(contend(locks.clone(), folder.path().to_owned(), pause))).collect();
    let path = folder.path().to_owned();
    let both_had_turns = move || {
        let turns = fs::read(path.join("turns")).unwrap();
        turns.len() >= TURNS && turns.windows(2).filter(|pair| pair[0] != pair[1]).count() >= CHANGES
    };
    let watch = move || eventually("both sides get turns under contention", both_had_turns);
    tokio::task::spawn_blocking(watch).await.unwrap();
    fs::write(folder.path().join("stop"), "").unwrap();
    let mut ours = 0;
    for task in tasks {
        ours += task.await.unwrap();
    }
    let theirs: u64 = peers.into_iter().map(Contender::end).sum();
    let turns = fs::read(folder.path().join("turns")).unwrap().len();
    println!("ours {ours}, theirs {theirs}");
    assert_eq!(fs::read_to_string(folder.path().join("counter")).unwrap(), (ours + theirs).to_string());
    assert_eq!(turns as u64, ours + theirs);
}

/// The two tests of one library.
macro_rules! peer {
    ($library:ident, $prefix:literal, $command:expr) => {
        mod $library {
            use super::*;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn each_side_finds_the_others_lock_busy() {
                assert_mutually_busy(&|| $command, $prefix).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn no_update_is_lost_under_contention() {
                let prefix = concat!("prefix=", $prefix);
                // Without a pause the queue never empties, and hand-offs would starve the peers.
                let pause = Duration::from_millis(6);
                assert_no_lost_updates(&|| $command, prefix, 2, pause).await;
            }
        }
    };
}

peer!(redis_py, "", python("redis_py.py"));
peer!(python_redis_lock, "lock:", python("python_redis_lock.py"));
peer!(node_redlock, "", node("node_redlock.js"));
peer!(redis_semaphore, "mutex:", node("redis_semaphore.js"));
peer!(redislock, "", Command::new(tool("peers/redislock")));
peer!(redsync, "", Command::new(tool("peers/redsync")));
peer!(rslock, "", Command::new(rslock()));

/// With a queue, these tasks would pass the lock among themselves forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_are_not_starved_when_the_queue_is_disabled() {
    let peer = || python("redis_py.py");
    assert_no_lost_updates(&peer, "line=no", 6, Duration::ZERO).await;
}

#[tokio::test]
async fn peer_cannot_release_a_lock_it_does_not_hold() {
    let server = RedisServer::start();
    let locks = leasehold::connect(&server.url()).await.unwrap();
    let guard = locks.mutex("shared").lock().await.unwrap();
    let code = "
import sys, redis
from redis.lock import Lock
from redis.exceptions import LockNotOwnedError
lock = Lock(redis.Redis(port=int(sys.argv[1])), 'shared', timeout=30)
lock.local.token = b'0123456789abcdef0123456789abcdef'
try:
    lock.release()
except LockNotOwnedError:
    print('not owned')";
    let out = Command::new(tool("python/bin/python")).args(["-c", code, &server.port().to_string()]).output();
    assert_eq!(String::from_utf8_lossy(&out.unwrap().stdout).trim(), "not owned");
    assert!(!guard.ttl().await.unwrap().is_zero());
}
