//! The real `etcdctl lock`, the mutex of etcd's own Go client, and Leasehold exclude each other on one name, both ways and under
//! contention, and stand in one line.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::fs::{self, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::thread;

use leasehold::{Broken, FencingToken, Guard, Locks, Loss, Released, Status, clock};
use leasehold_chaos::checker::{Hold, boot_nanos, first_overlap, first_token_step_back};
use leasehold_chaos::etcd::{EtcdServer, Version};
use leasehold_chaos::eventually;
use pollster::block_on;
use rustix::process::{Pid, Signal, kill_process};

use crate::common::{Tokens, becomes_free, keys};
use crate::support::bad_days::{Waiter, connect, lock, lock_soon, ms};

/// `etcdctl lock`, in a process of its own: killed when dropped.
struct Etcdctl {
    process: Child,
    /// Open for as long as it runs: it ends without a word when it cannot print.
    printed: BufReader<ChildStdout>,
}

impl Etcdctl {
    /// Starts it; it holds the lock, once it has it, until it is told to end.
    fn lock(server: &EtcdServer, name: &str, ttl: u32) -> Self {
        let mut command = server.etcdctl_command();
        command.args(["lock", name, "--ttl", &ttl.to_string()]).stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let printed = BufReader::new(process.stdout.take().unwrap());
        Self { process, printed }
    }

    /// Waits until it holds the lock; answers the key that it says it has.
    #[track_caller]
    fn held(&mut self) -> String {
        let mut line = String::new();
        self.printed.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    /// Tells it to end as from a terminal, on which it gives the lock back.
    fn end(mut self) {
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

/// The revision in which a key was made: what is a token with us.
fn created(server: &EtcdServer, name: &str, key: &str) -> u64 {
    keys(server, name).iter().find(|entry| entry.key == key).unwrap().created
}

#[track_caller]
fn in_line(server: &EtcdServer, name: &str, count: usize) {
    eventually("all are in line", || keys(server, name).len() == count);
}

fn released(guard: Guard) {
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
}

#[test]
fn each_finds_the_lock_of_the_other_busy() {
    for version in [Version::V3_4, Version::V3_5] {
        let server = EtcdServer::builder().version(version).start();
        let locks = connect(&server.url());
        let mut theirs = Etcdctl::lock(&server, "shared", 10);
        let key = theirs.held();
        assert!(
            block_on(locks.mutex("shared").try_lock()).unwrap().is_none(),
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
        in_line(&server, "shared", 2);
        let view = block_on(locks.show("shared")).unwrap();
        assert_eq!((view.holder.unwrap().id, view.waiters), (Some(guard.claim_id()), 1));
        assert!(waiting.process.try_wait().unwrap().is_none());
        released(guard);
        assert!(waiting.held().starts_with("shared/"), "etcdctl has what we gave back");
        assert!(block_on(locks.mutex("shared").try_lock()).unwrap().is_none());
    }
}

#[test]
fn a_lock_of_etcdctl_cannot_be_broken_and_it_keeps_its_place_behind_one_of_ours_that_is() {
    let server = EtcdServer::start();
    let (locks, operator) = (connect(&server.url()), connect(&server.url()));
    let guard = lock(&locks.mutex("shared").ttl(ms(10_000)));
    let mut theirs = Etcdctl::lock(&server, "shared", 10);
    in_line(&server, "shared", 2);
    // It passes on by itself two seconds after that: all that comes before must be over by then.
    let broken = operator.break_lock("shared", guard.fencing_token(), "hangs", ms(3_000));
    let Broken::Broken(broken) = block_on(broken).unwrap() else { panic!("it is held") };
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert_eq!(keys(&server, "shared").len(), 2, "etcdctl waits behind the key that it saw");
    assert!(theirs.process.try_wait().unwrap().is_none());
    assert_eq!(block_on(broken.pass_on()).unwrap(), Released::Released);
    let key = theirs.held();
    let token = FencingToken::new(created(&server, "shared", &key));
    assert!(token > guard.fencing_token());
    let answer = block_on(operator.break_lock("shared", token, "hangs", ms(0))).unwrap();
    let Broken::HolderChanged(holder) = answer else { panic!("{answer:?}") };
    assert!(holder.foreign.is_some() && holder.token == Some(token), "{holder:?}");
    assert_eq!(created(&server, "shared", &key), token.get());
    theirs.end();
    becomes_free(&server, "shared");
}

#[test]
fn they_stand_in_one_line_and_are_served_in_their_order() {
    let server = EtcdServer::start();
    let (locks, others) = (connect(&server.url()), connect(&server.url()));
    let mut tokens = Tokens::default();
    let first = lock(&locks.mutex("shared"));
    tokens.note(&first);
    let mut second = Etcdctl::lock(&server, "shared", 10);
    in_line(&server, "shared", 2);
    let third = Waiter::start(&others.mutex("shared"));
    in_line(&server, "shared", 3);
    let mut fourth = Etcdctl::lock(&server, "shared", 10);
    in_line(&server, "shared", 4);
    let fifth = Waiter::start(&locks.mutex("shared"));
    in_line(&server, "shared", 5);
    let order: Vec<_> = keys(&server, "shared").into_iter().map(|entry| entry.key).collect();
    released(first);
    assert_eq!(second.held(), order[1]);
    assert!(!third.has_ended() && !fifth.has_ended());
    second.end();
    let third = third.guard();
    tokens.note(&third);
    assert!(!fifth.has_ended());
    released(third);
    assert_eq!(fourth.held(), order[3]);
    assert!(!fifth.has_ended());
    fourth.end();
    let fifth = fifth.guard();
    tokens.note(&fifth);
    released(fifth);
    becomes_free(&server, "shared");
}

#[test]
fn an_etcdctl_that_is_killed_while_it_holds_or_waits_is_survived() {
    let server = EtcdServer::start();
    let locks = connect(&server.url());
    let mut holder = Etcdctl::lock(&server, "shared", 3);
    let key = holder.held();
    let token = created(&server, "shared", &key);
    let between = Etcdctl::lock(&server, "shared", 3);
    in_line(&server, "shared", 2);
    let waiter = Waiter::start(&locks.mutex("shared").ttl(ms(6_000)));
    let began = clock::now();
    between.kill9();
    holder.kill9();
    let guard = waiter.guard();
    let waited = clock::now().since(began);
    println!("past two dead ones after {waited:?}");
    assert!(waited < ms(12_000), "{waited:?}");
    assert!(guard.fencing_token().get() > token);
    assert_eq!(guard.status(), Status::Held);

    // And the other way round: theirs behind one of ours that is gone without a word.
    let mut theirs = Etcdctl::lock(&server, "shared", 3);
    in_line(&server, "shared", 2);
    let token = block_on(guard.leak()).unwrap();
    // What is leaked ends with its lease.
    let key = theirs.held();
    assert!(created(&server, "shared", &key) > token.get());
}

/// They contend until one side has followed the other so often, and until they were inside so often in all.
const CHANGES: usize = 10;
const TURNS: usize = 60;

/// A program over etcd's own Go client, which takes long to build the first time.
fn concurrency() -> PathBuf {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/test-tools/peers/concurrency");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/peers/go");
    let mut build = Command::new("go");
    let build = build.args(["build", "-o"]).arg(&built).arg("./concurrency").current_dir(source).status();
    assert!(build.unwrap().success(), "the program in tests/peers/go/concurrency cannot be built");
    built
}

/// A process that goes on while there is no file `stop`.
struct Contender(Child);

impl Contender {
    /// `etcdctl lock`, each time anew, with a shell that counts while it is inside.
    fn etcdctl(server: &EtcdServer, folder: &Path) -> Self {
        // Alone it counts up; together a count gets lost.
        fs::write(
            folder.join("inside"),
            "cd \"$1\"; n=$(cat counter); sleep 0.001; echo $((n + 1)) >counter; printf t >>turns\n",
        )
        .unwrap();
        let etcdctl = server.etcdctl_command();
        let script = r#"while [ ! -e "$2/stop" ]; do "$1" lock shared --ttl 10 -- sh "$2/inside" "$2" || exit 1; done"#;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--", "sh", "-c", script, "contender"]);
        command.arg(etcdctl.get_program()).arg(folder);
        command.envs(etcdctl.get_envs().filter_map(|(name, value)| Some((name, value?))));
        Self(command.spawn().unwrap())
    }

    /// The mutex of etcd's Go client.
    fn concurrency(server: &EtcdServer, folder: &Path) -> Self {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).arg(concurrency());
        command.args(["contend", &server.port().to_string(), "shared"]).arg(folder).stdout(Stdio::null());
        Self(command.spawn().unwrap())
    }
}

/// One of ours: counts as the others do, and writes down when it was inside.
fn contend(locks: &Locks, folder: &Path) -> Vec<Hold> {
    let mutex = locks.mutex("shared");
    let mut holds = Vec::new();
    while !folder.join("stop").exists() {
        let guard = lock(&mutex);
        let start = boot_nanos();
        let counter = folder.join("counter");
        let before: u64 = fs::read_to_string(&counter).unwrap().trim().parse().unwrap();
        block_on(clock::sleep(ms(1)));
        fs::write(&counter, (before + 1).to_string()).unwrap();
        OpenOptions::new().append(true).open(folder.join("turns")).unwrap().write_all(b"o").unwrap();
        holds.push(Hold { start, end: boot_nanos(), token: guard.fencing_token().get() });
        released(guard);
        block_on(clock::sleep(ms(6)));
    }
    holds
}

fn nobody_is_ever_inside_together(version: Version, peer: fn(&EtcdServer, &Path) -> Contender) {
    let server = EtcdServer::builder().version(version).start();
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("counter"), "0").unwrap();
    fs::write(folder.path().join("turns"), "").unwrap();
    let ours: Vec<_> = (0..2)
        .map(|_| {
            let (locks, folder) = (connect(&server.url()), folder.path().to_owned());
            thread::spawn(move || contend(&locks, &folder))
        })
        .collect();
    let theirs: Vec<_> = (0..2).map(|_| peer(&server, folder.path())).collect();
    let turns = || fs::read(folder.path().join("turns")).unwrap();
    leasehold_chaos::within(2 * leasehold_chaos::PATIENCE, "both sides have their turns", || {
        let turns = turns();
        turns.len() >= TURNS && turns.windows(2).filter(|pair| pair[0] != pair[1]).count() >= CHANGES
    });
    fs::write(folder.path().join("stop"), "").unwrap();
    let mut holds: Vec<_> = ours.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
    for Contender(mut peer) in theirs {
        assert!(peer.wait().unwrap().success());
    }
    let turns = turns();
    println!("{} turns, {} of them ours", turns.len(), holds.len());
    assert_eq!(String::from_utf8_lossy(&turns).matches('o').count(), holds.len());
    let counted = fs::read_to_string(folder.path().join("counter")).unwrap();
    assert_eq!(counted.trim(), turns.len().to_string(), "a count was lost: two were inside together");
    assert_eq!(first_overlap(&mut holds), None);
    assert_eq!(first_token_step_back(&mut holds), None);
    becomes_free(&server, "shared");
}

#[test]
fn under_contention_with_etcdctl_no_count_is_lost() {
    nobody_is_ever_inside_together(Version::V3_5, Contender::etcdctl);
}

#[test]
fn under_contention_with_etcdctl_on_the_older_server_no_count_is_lost() {
    nobody_is_ever_inside_together(Version::V3_4, Contender::etcdctl);
}

/// `etcdctl lock` is the same code, but for its `TryLock`.
#[test]
#[ignore = "builds etcd's Go client: scripts/test long"]
fn under_contention_with_the_mutex_of_the_go_client_no_count_is_lost() {
    nobody_is_ever_inside_together(Version::V3_5, Contender::concurrency);
}
