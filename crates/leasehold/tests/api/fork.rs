//! A process that forks after using the library: parent and child must not interfere with each other.

use std::collections::HashSet;
use std::path::Path;
use std::process::Stdio;

use futures_util::FutureExt as _;
use leasehold::store::{Claim, Name, Store};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold::{NoneIfBusy, clock};
use pollster::block_on;

use crate::common::{ms, this_test};
use crate::support::fork::{fork, preload};
use crate::support::own_process;
use crate::support::redis_server::{claim, cmd, store};

const OUTPUT: &str = "LEASEHOLD_TEST_FORK";

/// Runs `test` in a new process in which [`fork`] works. Returns the lines that parent and child reported.
fn run_forking(test: &str, environment: &[(&str, &str)]) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let output = dir.path().join("said");
    let status = own_process::rerun(test)
        .env("LD_PRELOAD", preload(dir.path()))
        .env(OUTPUT, &output)
        .envs(environment.iter().copied())
        .stdout(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success());
    std::fs::read_to_string(&output).unwrap().lines().map(ToOwned::to_owned).collect()
}

/// The file to report to, in a process started by [`run_forking`].
fn output_file() -> Option<std::path::PathBuf> {
    std::env::var_os(OUTPUT).map(Into::into)
}

fn report(output: &Path, line: &str) {
    use std::io::Write;
    let mut file = std::fs::OpenOptions::new().append(true).create(true).open(output).unwrap();
    file.write_all(format!("{line}\n").as_bytes()).unwrap();
}

/// Exits once both processes have reported.
fn exit_together(output: &Path) -> ! {
    // The test deletes the file as soon as it has read both lines.
    while std::fs::read_to_string(output).is_ok_and(|output| output.lines().count() < 2) {
        #[expect(clippy::disallowed_methods, reason = "the library's timers are under test")]
        std::thread::sleep(ms(5));
    }
    std::process::exit(0)
}

fn wait_for_child(output: &Path) {
    while std::fs::read_to_string(output).unwrap_or_default().is_empty() {
        #[expect(clippy::disallowed_methods, reason = "the library's timers are under test")]
        std::thread::sleep(ms(5));
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn forked_child_generates_different_claim_ids() {
    if let Some(output) = output_file() {
        let _ = clock::claim_id();
        fork();
        report(&output, &clock::claim_id().to_string());
        exit_together(&output);
    }
    let output = run_forking(this_test!(), &[]);
    assert_eq!(output.len(), 2);
    // Compare the random halves: the first half contains a timestamp, which differs anyway.
    let random: HashSet<_> = output.iter().map(|id| &id[16..]).collect();
    assert_eq!(random.len(), 2, "equal ids would allow two holders: {output:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn timers_work_in_a_forked_child() {
    if let Some(output) = output_file() {
        // Start the timer thread before forking.
        block_on(clock::sleep(ms(1)));
        fork();
        block_on(clock::sleep(ms(20)));
        report(&output, "woke");
        exit_together(&output);
    }
    assert_eq!(run_forking(this_test!(), &[]).len(), 2);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn close_in_a_forked_child_does_not_wait_for_the_parents_work() {
    if let Some(output) = output_file() {
        let locks = block_on(leasehold::connect("memory:")).unwrap();
        // A clone of the guard stands for running work, whose thread could have a mutex at the fork.
        let guard = block_on(locks.mutex("a").lock()).unwrap();
        let _kept = block_on(guard.spawn(async |held| Ok::<_, leasehold::Error>(held))).unwrap();
        let parent = std::process::id();
        fork();
        let who = if std::process::id() == parent { "parent" } else { "child" };
        report(&output, &format!("{who}: {:?}", locks.clone().close().now_or_never()));
        exit_together(&output);
    }
    let mut output = run_forking(this_test!(), &[]);
    output.sort();
    assert_eq!(output, ["child: Some(())", "parent: None"]);
}

#[test]
#[ignore = "needs redis"]
fn forked_child_sends_nothing_on_the_parents_connection() {
    const SERVER: &str = "LEASEHOLD_TEST_FORK_SERVER";
    if let Some(output) = output_file() {
        let url = std::env::var(SERVER).unwrap();
        let locks = block_on(leasehold::connect(&format!("{url}?timeout=500ms"))).unwrap();
        let parent = std::process::id();
        fork();
        if std::process::id() == parent {
            // The child goes first: the reply to a request from it would arrive here.
            wait_for_child(&output);
            let guard = block_on(locks.mutex("parent").try_lock()).unwrap();
            assert_eq!(block_on(guard.unlock()).unwrap(), leasehold::Released::Released);
            report(&output, "parent: locked and unlocked");
        } else {
            let outcome = block_on(locks.mutex("child").try_lock()).none_if_busy();
            report(&output, &format!("child: {:?}", outcome.map_err(|error| error.kind())));
        }
        exit_together(&output);
    }
    let server = leasehold_chaos::servers::RedisServer::start();
    let proxy = leasehold_chaos::proxy::Proxy::start(server.port());
    let output = run_forking(this_test!(), &[(SERVER, &proxy.url())]);
    assert_eq!(output, ["child: Err(Unknown)", "parent: locked and unlocked"]);
    assert_eq!(proxy.count(|command| command.mentions("child")), 0);
}

#[test]
#[ignore = "needs redis"]
fn dropping_a_store_in_a_forked_child_keeps_the_parents_connection() {
    const SERVER: &str = "LEASEHOLD_TEST_FORK_STORE";
    if let Some(output) = output_file() {
        let config = RedisConfig::from_url(&std::env::var(SERVER).unwrap()).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let handle = runtime.handle().clone();
        std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
        let store = block_on(RedisStore::connect(config, handle)).unwrap();
        let parent = std::process::id();
        fork();
        if std::process::id() == parent {
            wait_for_child(&output);
            let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), leasehold::admin::DEFAULT_TTL);
            let outcome = block_on(store.acquire(&claim)).map(|_| "answered");
            report(&output, &format!("parent: {:?}", outcome.map_err(|error| error.kind())));
        } else {
            drop(store);
            report(&output, "child: dropped");
        }
        exit_together(&output);
    }
    let server = leasehold_chaos::servers::RedisServer::start();
    let url = format!("redis://127.0.0.1:{}?timeout=500ms", server.port());
    assert_eq!(run_forking(this_test!(), &[(SERVER, &url)]), ["child: dropped", "parent: Ok(\"answered\")"]);
}

#[test]
#[ignore = "needs redis"]
fn forked_child_neither_uses_nor_deregisters_a_direct_socket() {
    const SERVER: &str = "LEASEHOLD_TEST_FORK_DIRECT";
    if let Some(output) = output_file() {
        let store = block_on(store(&std::env::var(SERVER).unwrap())).unwrap();
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_io().build().unwrap();
        let mut raw = redis::Client::open(std::env::var(SERVER).unwrap()).unwrap().get_connection().unwrap();
        leasehold_chaos::eventually("a direct socket is used", || {
            let _ = runtime.block_on(store.acquire(&claim("parent")));
            let clients: String = cmd(&mut raw, &[b"CLIENT", b"LIST"]);
            clients.lines().any(|client| client.contains("resp=2") && client.contains("cmd=evalsha"))
        });
        let parent = std::process::id();
        fork();
        if std::process::id() == parent {
            wait_for_child(&output);
            report(&output, "parent");
        } else {
            let before = epoll_registrations();
            let outcome = runtime.block_on(async { store.acquire(&claim("child")).now_or_never() });
            drop(store);
            report(&output, &format!("{outcome:?}, {} removed", before - epoll_registrations()));
        }
        exit_together(&output);
    }
    let server = leasehold_chaos::servers::RedisServer::start();
    let proxy = leasehold_chaos::proxy::Proxy::start(server.port());
    let output = run_forking(this_test!(), &[(SERVER, &proxy.url())]);
    assert_eq!(output, ["None, 0 removed", "parent"]);
    leasehold_chaos::eventually("the proxy has read everything", || proxy.open_connections() == 0);
    assert_eq!(proxy.count(|command| command.mentions("child")), 0);
}

/// The number of descriptors that this process's epoll instances watch.
fn epoll_registrations() -> usize {
    let descriptors = std::fs::read_dir("/proc/self/fdinfo").unwrap().flatten();
    let infos = descriptors.filter_map(|descriptor| std::fs::read_to_string(descriptor.path()).ok());
    infos.map(|info| info.matches("tfd:").count()).sum()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn forked_child_does_not_block_a_database_that_the_parent_closed() {
    if let Some(output) = output_file() {
        let path = output.with_file_name("locks.db");
        let open = || SqliteStore::open(&path, &Options::default());
        let store = open().unwrap();
        let parent = std::process::id();
        fork();
        if std::process::id() == parent {
            drop(store);
            report(&output, &format!("{:?}", open().map(drop).map_err(|error| error.kind())));
        } else {
            report(&output, "Ok(())");
            // The child's copy of the store has no worker thread to join.
            std::mem::forget(store);
        }
        exit_together(&output);
    }
    assert_eq!(run_forking(this_test!(), &[]), ["Ok(())", "Ok(())"]);
}
