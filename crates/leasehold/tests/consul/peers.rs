//! Leasehold and the real `consul lock` exclude each other, also under contention and when either is killed.

use std::fs;
use std::path::Path;

use leasehold::admin::Broken;
use leasehold::{Loss, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::consul::{ConsulAgent, ConsulLock};
use leasehold_chaos::{eventually, within};
use pollster::block_on;

use crate::common::{LONG, Ledger, TTL, Waiter, connect_to};
use crate::support::faults;
use crate::support::faults::client_process::{ClientProcess, child_url, send_to_parent};
use crate::support::faults::{connect, lock, ms};
use crate::support::own_process::test_path;
use crate::support::requests::consul::key;

/// Contention lasts until the lock has changed sides `CHANGES` times and been held `TURNS` times.
const CHANGES: usize = 10;
const TURNS: usize = 60;

/// The critical section for `consul lock`: increments a counter and detects overlaps.
fn work(dir: &Path) -> String {
    let dir = dir.display();
    format!(
        "cd {dir}; mkdir inside || echo theirs >> overlaps; n=$(cat counter); sleep 0.01; \
         echo $((n + 1)) > counter; printf t >> turns; rmdir inside"
    )
}

/// The same critical section for Leasehold.
fn inside(dir: &Path) {
    if fs::create_dir(dir.join("inside")).is_err() {
        fs::write(dir.join("overlaps"), "ours").unwrap();
    }
    let counter = dir.join("counter");
    let before: u64 = fs::read_to_string(&counter).unwrap().trim().parse().unwrap();
    block_on(clock::sleep(ms(10)));
    fs::write(&counter, (before + 1).to_string()).unwrap();
    let mut turns = fs::OpenOptions::new().append(true).open(dir.join("turns")).unwrap();
    std::io::Write::write_all(&mut turns, b"o").unwrap();
    fs::remove_dir(dir.join("inside")).unwrap();
}

fn contend(url: &str, dir: &Path) {
    let locks = connect(url);
    let mutex = locks.mutex("shared");
    send_to_parent("ready");
    while !dir.join("stop").exists() {
        let guard = lock(&mutex);
        inside(dir);
        block_on(guard.unlock()).unwrap();
        // Give `consul lock` a chance: it starts a process for every turn.
        block_on(clock::sleep(clock::jitter(ms(120))));
    }
    send_to_parent("done");
}

#[test]
fn contention_with_consul_lock_never_overlaps() {
    if let Some(url) = child_url() {
        contend(&url, Path::new(&std::env::var("LEASEHOLD_TEST_FOLDER").unwrap()));
        return;
    }
    let agent = ConsulAgent::start();
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("counter"), "0").unwrap();
    fs::write(dir.path().join("turns"), "").unwrap();
    let test = test_path!("contention_with_consul_lock_never_overlaps");
    let url = format!("{}?lock_delay=0s", agent.url());
    let mut ours: Vec<_> = (0..2)
        .map(|_| {
            ClientProcess::start(test, &url, |command| {
                command.env("LEASEHOLD_TEST_FOLDER", dir.path());
            })
        })
        .collect();
    for other in &mut ours {
        assert_eq!(other.receive(), "ready");
    }
    let stop = dir.path().join("stop");
    let work = work(dir.path());
    let had_turns = || {
        let turns = fs::read(dir.path().join("turns")).unwrap();
        turns.len() >= TURNS && turns.windows(2).filter(|pair| pair[0] != pair[1]).count() >= CHANGES
    };
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !stop.exists() {
                    assert!(ConsulLock::start(&agent, &[], "shared", &work).end().success());
                }
            });
        }
        let watched = std::panic::catch_unwind(|| within(LONG * 2, "both sides have their turns", had_turns));
        fs::write(&stop, "").unwrap();
        watched.unwrap();
    });
    for other in &mut ours {
        assert_eq!(other.receive(), "done");
    }
    let turns = fs::read(dir.path().join("turns")).unwrap();
    let count = |of: &str| String::from_utf8_lossy(&turns).matches(of).count();
    println!("ours {}, consul lock's {}", count("o"), count("t"));
    assert!(!dir.path().join("overlaps").exists(), "two holders at once");
    let counted = fs::read_to_string(dir.path().join("counter")).unwrap();
    assert_eq!(counted.trim(), turns.len().to_string(), "a count was lost");
}

#[test]
fn consul_lock_waits_for_leasehold() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let locks = connect_to(&agent);
    let dir = tempfile::tempdir().unwrap();
    let marker = dir.path().join("in");
    let guard = ledger.lock(&locks.mutex("a"));
    let busy = ConsulLock::start(&agent, &["-try", "1s"], "a", "true").end();
    assert!(!busy.success(), "consul lock took a lock that Leasehold has");
    let sessions = agent.sessions();
    let mut theirs = ConsulLock::start(&agent, &[], "a", &format!("touch {}", marker.display()));
    // Once it has a session it is trying to lock. Give it three seconds to get in wrongly.
    eventually("consul lock has a session", || agent.sessions() > sessions || theirs.ended().is_some());
    block_on(clock::sleep(ms(3_000)));
    assert!(!marker.exists() && theirs.ended().is_none(), "consul lock took a held lock");
    assert_eq!(guard.status(), Status::Held);
    ledger.unlock(guard);
    assert!(theirs.end().success() && marker.exists());
    ledger.unlock(ledger.lock_soon(&locks.mutex("a")));
}

#[test]
fn consul_lock_waits_for_the_break_delay_and_cannot_be_broken() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let (locks, operator) = (connect_to(&agent), connect_to(&agent));
    let dir = tempfile::tempdir().unwrap();
    let (marker, go) = (dir.path().join("in"), dir.path().join("go"));
    let guard = ledger.lock(&locks.mutex("a").ttl(ms(30_000)));
    let command = format!("touch {}; while [ ! -e {} ]; do sleep 0.05; done", marker.display(), go.display());
    let mut theirs = ConsulLock::start(&agent, &[], "a", &command);
    let broken = block_on(operator.break_lock("a", guard.fencing_token(), "hangs", ms(1_000))).unwrap();
    let Broken::Broken(broken) = broken else { panic!("expected to break the lock: {broken:?}") };
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert!(!marker.exists() && theirs.ended().is_none(), "consul lock ran during the break delay");
    assert_eq!(block_on(broken.pass_on()).unwrap(), Released::Released);
    eventually("consul lock runs its command", || marker.exists());
    let session = agent.session_of(&key("a"));
    let reply = block_on(operator.break_lock("a", guard.fencing_token(), "hangs", ms(0))).unwrap();
    assert!(matches!(&reply, Broken::HolderChanged(now) if now.foreign.is_some()), "{reply:?}");
    assert_eq!(agent.session_of(&key("a")), session);
    fs::write(&go, "").unwrap();
    assert!(theirs.end().success());
    ledger.unlock(ledger.lock_soon(&locks.mutex("a")));
}

#[test]
fn leasehold_waits_for_consul_lock() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let locks = connect_to(&agent);
    let dir = tempfile::tempdir().unwrap();
    let marker = dir.path().join("go");
    let command = format!("while [ ! -e {} ]; do sleep 0.05; done", marker.display());
    let theirs = ConsulLock::start(&agent, &[], "a", &command);
    eventually("consul lock holds", || agent.session_of(&key("a")).is_some());
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    let waiter = Waiter::start(&locks.mutex("a"));
    block_on(clock::sleep(ms(2_000)));
    assert!(!waiter.has_ended(), "Leasehold took a held lock");
    fs::write(&marker, "").unwrap();
    let guard = waiter.guard(&ledger);
    assert!(theirs.end().success());
    // The clean-up of `consul lock` must not delete our key.
    block_on(clock::sleep(ms(1_000)));
    assert_eq!((guard.status(), agent.session_of(&key("a")).is_some()), (Status::Held, true));
    ledger.unlock(guard);
}

#[test]
fn waiter_gets_the_lock_after_consul_lock_is_killed() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let locks = connect_to(&agent);
    // The command must still be running at the kill, or the lock would be released normally.
    let mut theirs = ConsulLock::start(&agent, &[], "a", "sleep 20");
    eventually("consul lock holds", || agent.session_of(&key("a")).is_some());
    let waiter = Waiter::start(&locks.mutex("a"));
    theirs.kill9();
    let killed = clock::now();
    // Consul would expire the session within 30 s. Its lock-delay is 15 s either way.
    agent.destroy_session(&agent.session_of(&key("a")).expect("the dead process still holds the lock"));
    let guard = waiter.guard(&ledger);
    let waited = clock::now().since(killed);
    println!("behind a consul lock that was killed: {waited:?}");
    assert!(waited >= ms(15_000), "the lock-delay of its session was not waited for: {waited:?}");
    ledger.unlock(guard);
}

#[test]
fn consul_lock_gets_the_lock_after_the_holder_is_killed() {
    if let Some(url) = child_url() {
        let guard = lock(&connect(&url).mutex("a").ttl(TTL));
        send_to_parent(&guard.fencing_token().to_string());
        faults::client_process::wait_for_parent();
        return;
    }
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let test = test_path!("consul_lock_gets_the_lock_after_the_holder_is_killed");
    let mut ours = ClientProcess::start(test, &format!("{}?lock_delay=0s", agent.url()), |_| {});
    ledger.record_token("a", ours.receive().parse().unwrap(), leasehold_chaos::checker::boot_nanos());
    let theirs = ConsulLock::start(&agent, &[], "a", "true");
    ours.kill9();
    assert!(theirs.end().success());
    ledger.unlock(ledger.lock_soon(&connect_to(&agent).mutex("a")));
}
