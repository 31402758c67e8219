//! A process that forks after it took a lock: its children are processes of their own.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::HashSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use leasehold::store::Store;
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold::{Claim, Name, clock};
use pollster::block_on;

use crate::support::own_process::{self, test_path};

const ROLE: &str = "LEASEHOLD_TEST_FORK";

fn preload(folder: &Path) -> std::path::PathBuf {
    std::fs::write(folder.join("fork.c"), include_str!("../../../leasehold-chaos/src/fork.c")).unwrap();
    let compiler = Command::new("cc")
        .args(["-shared", "-fPIC", "-fno-builtin", "-o", "fork.so", "fork.c"])
        .current_dir(folder)
        .output()
        .unwrap_or_else(|error| panic!("cc: {error}: apt-get install -y gcc libc6-dev"));
    assert!(compiler.status.success(), "cc: {}", String::from_utf8_lossy(&compiler.stderr));
    folder.join("fork.so")
}

/// Runs this test program's `test` again, with a working [`fork`]; gives back the lines that its processes wrote.
fn forking(test: &str) -> Vec<String> {
    forking_with(test, &[])
}

/// As [`forking`], with more in the environment.
fn forking_with(test: &str, environment: &[(&str, &str)]) -> Vec<String> {
    let folder = tempfile::tempdir().unwrap();
    let said = folder.path().join("said");
    let status = own_process::again(test)
        .env("LD_PRELOAD", preload(folder.path()))
        .env(ROLE, &said)
        .envs(environment.iter().copied())
        .stdout(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success());
    std::fs::read_to_string(&said).unwrap().lines().map(ToOwned::to_owned).collect()
}

/// In a forking program: a thread that is alone in calling this library, as `main` is.
fn role() -> Option<std::path::PathBuf> {
    std::env::var_os(ROLE).map(Into::into)
}

/// Forks once all other threads are asleep: a mutex that one of them holds would stay locked in the child.
fn fork() {
    leasehold_chaos::eventually("the other threads are asleep", || {
        let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
        let states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        states.filter(|stat| !stat.contains(") S ")).count() == 1
    });
    let _ = std::os::unix::process::parent_id();
}

fn say(said: &Path, line: &str) {
    use std::io::Write;
    let mut file = std::fs::OpenOptions::new().append(true).create(true).open(said).unwrap();
    file.write_all(format!("{line}\n").as_bytes()).unwrap();
}

/// Waits until the other process has said its line too, without any timer of the library.
fn until_both_spoke(said: &Path) {
    // The file is gone as soon as the test has read both.
    while std::fs::read_to_string(said).is_ok_and(|said| said.lines().count() < 2) {
        #[expect(clippy::disallowed_methods, reason = "the library's own timers are what is tested")]
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Waits until the other process has said its line, which goes on without any thread of this one's.
fn until_the_child_spoke(said: &Path) {
    while std::fs::read_to_string(said).unwrap_or_default().is_empty() {
        #[expect(clippy::disallowed_methods, reason = "the process that is waited for has no runtime")]
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_forked_process_makes_claim_ids_of_its_own() {
    if let Some(said) = role() {
        let _ = clock::claim_id();
        fork();
        say(&said, &clock::claim_id().to_string());
        until_both_spoke(&said);
        std::process::exit(0);
    }
    let said = forking(test_path!("a_forked_process_makes_claim_ids_of_its_own"));
    assert_eq!(said.len(), 2);
    // The second half: in the first one is the moment too, which differs in any case.
    let drawn: HashSet<_> = said.iter().map(|id| &id[16..]).collect();
    assert_eq!(drawn.len(), 2, "the same claim twice is two holders: {said:?}");
}

#[test]
fn a_forked_process_has_timers_of_its_own() {
    if let Some(said) = role() {
        // The clock's thread is at work before.
        block_on(clock::sleep(Duration::from_millis(1)));
        fork();
        block_on(clock::sleep(Duration::from_millis(20)));
        say(&said, "woke");
        until_both_spoke(&said);
        std::process::exit(0);
    }
    assert_eq!(forking(test_path!("a_forked_process_has_timers_of_its_own")).len(), 2);
}

#[test]
fn a_forked_process_sends_nothing_over_the_connection_of_its_parent() {
    const SERVER: &str = "LEASEHOLD_TEST_FORK_SERVER";
    if let Some(said) = role() {
        let url = std::env::var(SERVER).unwrap();
        let locks = block_on(leasehold::connect(&format!("{url}?timeout=500ms"))).unwrap();
        let parent = std::process::id();
        fork();
        if std::process::id() == parent {
            // Not before the other has tried: its request would have been answered here.
            until_the_child_spoke(&said);
            let guard = block_on(locks.mutex("parent").try_lock()).unwrap().unwrap();
            assert_eq!(block_on(guard.unlock()).unwrap(), leasehold::Released::Released);
            say(&said, "parent: locked and unlocked");
        } else {
            let outcome = block_on(locks.mutex("child").try_lock());
            say(&said, &format!("child: {:?}", outcome.map_err(|error| error.kind())));
        }
        until_both_spoke(&said);
        std::process::exit(0);
    }
    let server = leasehold_chaos::servers::RedisServer::start();
    let proxy = leasehold_chaos::proxy::Proxy::start(server.port());
    let test = test_path!("a_forked_process_sends_nothing_over_the_connection_of_its_parent");
    let said = forking_with(test, &[(SERVER, &proxy.url())]);
    assert_eq!(said, ["child: Err(Unknown)", "parent: locked and unlocked"]);
    assert_eq!(proxy.count(|command| command.mentions("child")), 0);
}

#[test]
fn a_forked_process_that_drops_its_store_leaves_the_parent_its_connection() {
    const SERVER: &str = "LEASEHOLD_TEST_FORK_STORE";
    if let Some(said) = role() {
        let config = RedisConfig::from_url(&std::env::var(SERVER).unwrap()).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let handle = runtime.handle().clone();
        std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
        let store = block_on(RedisStore::connect(config, handle)).unwrap();
        let parent = std::process::id();
        fork();
        if std::process::id() == parent {
            until_the_child_spoke(&said);
            let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), leasehold::DEFAULT_TTL);
            let outcome = block_on(store.acquire(&claim)).map(|_| "answered");
            say(&said, &format!("parent: {:?}", outcome.map_err(|error| error.kind())));
        } else {
            drop(store);
            say(&said, "child: dropped");
        }
        until_both_spoke(&said);
        std::process::exit(0);
    }
    let server = leasehold_chaos::servers::RedisServer::start();
    let url = format!("redis://127.0.0.1:{}?timeout=500ms", server.port());
    let test = test_path!("a_forked_process_that_drops_its_store_leaves_the_parent_its_connection");
    assert_eq!(forking_with(test, &[(SERVER, &url)]), ["child: dropped", "parent: Ok(\"answered\")"]);
}

#[test]
fn a_forked_process_does_not_keep_the_gate_of_a_database_that_its_parent_closed() {
    if let Some(said) = role() {
        let path = said.with_file_name("locks.db");
        let open = || SqliteStore::open(&path, &Options::default());
        let store = open().unwrap();
        let parent = std::process::id();
        fork();
        if std::process::id() == parent {
            drop(store);
            say(&said, &format!("{:?}", open().map(drop).map_err(|error| error.kind())));
        } else {
            say(&said, "Ok(())");
            // The copy of a store has no thread that would end.
            std::mem::forget(store);
        }
        until_both_spoke(&said);
        std::process::exit(0);
    }
    let test = test_path!("a_forked_process_does_not_keep_the_gate_of_a_database_that_its_parent_closed");
    assert_eq!(forking(test), ["Ok(())", "Ok(())"]);
}
