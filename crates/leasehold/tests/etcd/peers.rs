//! Leasehold, the real `etcdctl lock` and the mutex of etcd's Go client exclude each other and share one
//! queue.

use std::fs::{self, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::thread;

use leasehold::admin::Broken;
use leasehold::{FencingToken, Locks, Loss, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::checker::{Hold, boot_nanos, first_overlap, first_token_regression};
use leasehold_chaos::etcd::{EtcdServer, Version};
use leasehold_chaos::eventually;
use pollster::block_on;
use rustix::process::{Pid, Signal, kill_process};

use crate::common::{Tokens, keys, wait_until_free};
use crate::support::faults::{Waiter, connect, lock, lock_soon, ms, unlock};

/// An `etcdctl lock` process, killed on drop.
pub(crate) struct Etcdctl {
    process: Child,
    /// Kept open because `etcdctl` exits silently if it cannot print.
    printed: BufReader<ChildStdout>,
}

impl Etcdctl {
    /// Starts a process that acquires the lock and holds it until interrupted.
    pub(crate) fn lock(server: &EtcdServer, name: &str, ttl: u32) -> Self {
        let mut command = server.etcdctl_command();
        command.args(["lock", name, "--ttl", &ttl.to_string()]).stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let printed = BufReader::new(process.stdout.take().unwrap());
        Self { process, printed }
    }

    /// Waits until the process holds the lock, and returns its key.
    #[track_caller]
    pub(crate) fn held(&mut self) -> String {
        let mut line = String::new();
        self.printed.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    /// Sends SIGINT, which makes the process release the lock and exit.
    pub(crate) fn end(mut self) {
        kill_process(Pid::from_child(&self.process), Signal::INT).unwrap();
        self.process.wait().unwrap();
    }

    fn kill9(mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Drop for Etcdctl {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A key's create revision, which Leasehold uses as the token.
fn created(server: &EtcdServer, name: &str, key: &str) -> u64 {
    keys(server, name).iter().find(|entry| entry.key == key).unwrap().created
}

#[track_caller]
pub(crate) fn wait_for_keys(server: &EtcdServer, name: &str, count: usize) {
    eventually("all claims are queued", || keys(server, name).len() == count);
}

#[test]
fn leasehold_and_etcdctl_exclude_each_other() {
    for version in [Version::V3_4, Version::V3_5] {
        let server = EtcdServer::builder().version(version).start();
        let locks = connect(&server.url());
        let mut theirs = Etcdctl::lock(&server, "shared", 10);
        let key = theirs.held();
        assert!(
            block_on(locks.mutex("shared").try_lock()).none_if_busy().unwrap().is_none(),
            "we took a lock that etcdctl has"
        );
        let view = block_on(locks.show("shared")).unwrap();
        let holder = view.holder.unwrap();
        assert!(holder.foreign.is_some() && holder.id.is_none(), "{holder:?}");
        assert!(holder.remaining.is_some_and(|left| left > ms(1_000) && left <= ms(10_000)), "{holder:?}");
        let token = created(&server, "shared", &key);
        theirs.end();
        let guard = lock_soon(&locks.mutex("shared"));
        assert!(guard.fencing_token().get() > token);

        let mut waiting = Etcdctl::lock(&server, "shared", 10);
        wait_for_keys(&server, "shared", 2);
        let view = block_on(locks.show("shared")).unwrap();
        assert_eq!((view.holder.unwrap().id, view.waiters), (Some(guard.claim_id()), 1));
        assert!(waiting.process.try_wait().unwrap().is_none());
        unlock(guard);
        assert!(waiting.held().starts_with("shared/"), "etcdctl gets the released lock");
        assert!(block_on(locks.mutex("shared").try_lock()).none_if_busy().unwrap().is_none());
    }
}

#[test]
fn etcdctl_keeps_its_position_during_a_break_and_cannot_be_broken() {
    let server = EtcdServer::start();
    let (locks, operator) = (connect(&server.url()), connect(&server.url()));
    let guard = lock(&locks.mutex("shared").ttl(ms(10_000)));
    let mut theirs = Etcdctl::lock(&server, "shared", 10);
    wait_for_keys(&server, "shared", 2);
    // The lock passes on automatically two seconds after this delay. The checks must finish before then.
    let broken = operator.break_lock("shared", guard.fencing_token(), "hangs", ms(3_000));
    let Broken::Broken(broken) = block_on(broken).unwrap() else { panic!("the lock should be held") };
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert_eq!(keys(&server, "shared").len(), 2, "etcdctl waits behind the key that it saw");
    assert!(theirs.process.try_wait().unwrap().is_none());
    assert_eq!(block_on(broken.pass_on()).unwrap(), Released::Released);
    let key = theirs.held();
    let token = FencingToken::new(created(&server, "shared", &key));
    assert!(token > guard.fencing_token());
    let reply = block_on(operator.break_lock("shared", token, "hangs", ms(0))).unwrap();
    let Broken::HolderChanged(holder) = reply else { panic!("{reply:?}") };
    assert!(holder.foreign.is_some() && holder.token == Some(token), "{holder:?}");
    assert_eq!(created(&server, "shared", &key), token.get());
    theirs.end();
    wait_until_free(&server, "shared");
}

#[test]
fn leasehold_and_etcdctl_share_one_fifo_queue() {
    let server = EtcdServer::start();
    let (locks, others) = (connect(&server.url()), connect(&server.url()));
    let mut tokens = Tokens::default();
    let first = lock(&locks.mutex("shared"));
    tokens.record(&first);
    let mut second = Etcdctl::lock(&server, "shared", 10);
    wait_for_keys(&server, "shared", 2);
    let third = Waiter::start(&others.mutex("shared"));
    wait_for_keys(&server, "shared", 3);
    let mut fourth = Etcdctl::lock(&server, "shared", 10);
    wait_for_keys(&server, "shared", 4);
    let fifth = Waiter::start(&locks.mutex("shared"));
    wait_for_keys(&server, "shared", 5);
    let order: Vec<_> = keys(&server, "shared").into_iter().map(|entry| entry.key).collect();
    unlock(first);
    assert_eq!(second.held(), order[1]);
    assert!(!third.has_ended() && !fifth.has_ended());
    second.end();
    let third = third.guard();
    tokens.record(&third);
    assert!(!fifth.has_ended());
    unlock(third);
    assert_eq!(fourth.held(), order[3]);
    assert!(!fifth.has_ended());
    fourth.end();
    let fifth = fifth.guard();
    tokens.record(&fifth);
    unlock(fifth);
    wait_until_free(&server, "shared");
}

#[test]
fn waiter_gets_the_lock_after_etcdctl_is_killed() {
    let server = EtcdServer::start();
    let locks = connect(&server.url());
    let mut holder = Etcdctl::lock(&server, "shared", 3);
    let key = holder.held();
    let token = created(&server, "shared", &key);
    let between = Etcdctl::lock(&server, "shared", 3);
    wait_for_keys(&server, "shared", 2);
    let waiter = Waiter::start(&locks.mutex("shared").ttl(ms(6_000)));
    between.kill9();
    holder.kill9();
    let guard = waiter.guard();
    assert_eq!(keys(&server, "shared").len(), 1, "the keys of both dead processes have expired");
    assert!(guard.fencing_token().get() > token);
    assert_eq!(guard.status(), Status::Held);

    // The reverse: `etcdctl` waits behind a holder that never releases.
    let mut theirs = Etcdctl::lock(&server, "shared", 3);
    wait_for_keys(&server, "shared", 2);
    let token = block_on(guard.leak()).unwrap();
    // A leaked lock expires with its lease.
    let key = theirs.held();
    assert!(created(&server, "shared", &key) > token.get());
}

/// Contention lasts until the lock has changed sides `CHANGES` times and been held `TURNS` times.
const CHANGES: usize = 10;
const TURNS: usize = 60;

/// Builds the peer that uses etcd's Go client. The first build is slow.
fn concurrency() -> PathBuf {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/test-tools/peers/concurrency");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/peers/go");
    let mut build = Command::new("go");
    let build = build.args(["build", "-o"]).arg(&built).arg("./concurrency").current_dir(source).status();
    assert!(build.unwrap().success(), "the program in tests/peers/go/concurrency cannot be built");
    built
}

/// A process that contends until the file `stop` appears.
struct Contender(Child);

impl Contender {
    /// Runs `etcdctl lock` in a loop, incrementing a counter under the lock.
    fn etcdctl(server: &EtcdServer, dir: &Path) -> Self {
        // Overlapping holders would lose an increment.
        fs::write(
            dir.join("inside"),
            "cd \"$1\"; n=$(cat counter); sleep 0.001; echo $((n + 1)) >counter; printf t >>turns\n",
        )
        .unwrap();
        let etcdctl = server.etcdctl_command();
        let script = r#"while [ ! -e "$2/stop" ]; do "$1" lock shared --ttl 10 -- sh "$2/inside" "$2" || exit 1; done"#;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--", "sh", "-c", script, "contender"]);
        command.arg(etcdctl.get_program()).arg(dir);
        command.envs(etcdctl.get_envs().filter_map(|(name, value)| Some((name, value?))));
        Self(command.spawn().unwrap())
    }

    /// The mutex of etcd's Go client.
    fn concurrency(server: &EtcdServer, dir: &Path) -> Self {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).arg(concurrency());
        command.args(["contend", &server.port().to_string(), "shared"]).arg(dir).stdout(Stdio::null());
        Self(command.spawn().unwrap())
    }
}

/// Increments the same counter under a Leasehold lock, and returns the holds.
fn contend(locks: &Locks, dir: &Path) -> Vec<Hold> {
    let mutex = locks.mutex("shared");
    let mut holds = Vec::new();
    while !dir.join("stop").exists() {
        let guard = lock(&mutex);
        let start = boot_nanos();
        let counter = dir.join("counter");
        let before: u64 = fs::read_to_string(&counter).unwrap().trim().parse().unwrap();
        block_on(clock::sleep(ms(1)));
        fs::write(&counter, (before + 1).to_string()).unwrap();
        OpenOptions::new().append(true).open(dir.join("turns")).unwrap().write_all(b"o").unwrap();
        holds.push(Hold { start, end: boot_nanos(), token: guard.fencing_token().get() });
        unlock(guard);
        block_on(clock::sleep(ms(6)));
    }
    holds
}

fn assert_mutual_exclusion(version: Version, peer: fn(&EtcdServer, &Path) -> Contender) {
    let server = EtcdServer::builder().version(version).start();
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("counter"), "0").unwrap();
    fs::write(dir.path().join("turns"), "").unwrap();
    let ours: Vec<_> = (0..2)
        .map(|_| {
            let (locks, dir) = (connect(&server.url()), dir.path().to_owned());
            thread::spawn(move || contend(&locks, &dir))
        })
        .collect();
    let theirs: Vec<_> = (0..2).map(|_| peer(&server, dir.path())).collect();
    let turns = || fs::read(dir.path().join("turns")).unwrap();
    leasehold_chaos::within(2 * leasehold_chaos::WAIT_TIMEOUT, "both sides have their turns", || {
        let turns = turns();
        turns.len() >= TURNS && turns.windows(2).filter(|pair| pair[0] != pair[1]).count() >= CHANGES
    });
    fs::write(dir.path().join("stop"), "").unwrap();
    let mut holds: Vec<_> = ours.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
    for Contender(mut peer) in theirs {
        assert!(peer.wait().unwrap().success());
    }
    let turns = turns();
    println!("{} turns, {} of them ours", turns.len(), holds.len());
    assert_eq!(String::from_utf8_lossy(&turns).matches('o').count(), holds.len());
    let counted = fs::read_to_string(dir.path().join("counter")).unwrap();
    assert_eq!(counted.trim(), turns.len().to_string(), "overlapping holders lost an update");
    assert_eq!(first_overlap(&mut holds), None);
    assert_eq!(first_token_regression(&mut holds), None);
    wait_until_free(&server, "shared");
}

#[test]
fn contention_with_etcdctl_loses_no_update() {
    assert_mutual_exclusion(Version::V3_5, Contender::etcdctl);
}

#[test]
fn contention_with_etcdctl_loses_no_update_on_etcd_3_4() {
    assert_mutual_exclusion(Version::V3_4, Contender::etcdctl);
}

/// `etcdctl lock` uses the same code, except for `TryLock`.
#[test]
#[ignore = "builds etcd's Go client: scripts/test long"]
fn contention_with_the_go_client_loses_no_update() {
    assert_mutual_exclusion(Version::V3_5, Contender::concurrency);
}
