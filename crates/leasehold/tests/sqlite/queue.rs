//! The embedded store's queue across processes: order, wake-ups, killed and stopped waiters.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use leasehold::admin::{LockView, Query};
use leasehold::clock;
use leasehold::store::{Acquired, Claim, Grant, HAND_OFF_TTL, Held, Name, Renewal, Store, Ticket, Woken};
use leasehold::stores::sqlite::SqliteStore;
use leasehold::{Locks, NoneIfBusy, Released, Status};
use pollster::block_on;
use rustix::process::Signal;

use crate::common::{LONG, execute, is_lost, open, temp_path, until};
use crate::support::own_process::test_path;
use crate::support::processes::{Process, WAIT_TIMEOUT, send_to_parent};

/// Outlasts a new waiter's first poll. Later hand-offs are found only by the pipe or by a refresh.
const SETTLED: Duration = Duration::from_millis(300);

/// Asserts that a scenario needs no refresh. One that does can never end before the first is due, so a single
/// quick round is proof, and a round in which the machine stalled says nothing.
#[track_caller]
fn assert_needs_no_refresh(scenario: impl Fn(&SqliteStore, &Path)) {
    let is_proof = |_| {
        let (_directory, path) = temp_path();
        let (store, start) = (open(&path), clock::now());
        scenario(&store, &path);
        clock::now().since(start) < leasehold::store::refresh_interval(LONG)
    };
    assert!((0..10).any(is_proof), "nobody was woken: only a refresh found the grant");
}

fn claim(ttl: Duration) -> Claim {
    Claim::new(Name::new("a").unwrap(), clock::claim_id(), ttl).with_queue(true)
}

#[track_caller]
fn take(store: &SqliteStore) -> Held {
    let claim = claim(LONG).with_queue(false);
    match block_on(store.acquire(&claim)).unwrap() {
        Acquired::Granted(grant) => Held::new(&claim, &grant),
        other => panic!("not granted: {other:?}"),
    }
}

#[track_caller]
fn release(store: &SqliteStore, held: &Held) {
    assert_eq!(block_on(store.release(held)).unwrap(), Released::Released);
}

/// Submits a claim that must queue.
#[track_caller]
fn ticket(store: &SqliteStore, claim: &Claim) -> Ticket {
    match block_on(store.acquire(claim)).unwrap() {
        Acquired::Queued(ticket) => ticket,
        other => panic!("not queued: {other:?}"),
    }
}

/// Returns the number of waiters ahead.
#[track_caller]
fn enqueue(store: &SqliteStore, claim: &Claim) -> u64 {
    ticket(store, claim).ahead().unwrap()
}

async fn wait_on(store: &SqliteStore, claim: &Claim, mut ticket: Ticket) -> Grant {
    loop {
        match store.wait_for_grant(&ticket).await {
            Woken::Granted { grant, sent } if sent.boot.plus(grant.ttl) > clock::now() => return grant,
            Woken::Waiting(now) => ticket = now,
            _ => return wait(store, claim).await,
        }
    }
}

/// Stops a process at a moment when it does not hold the gate.
fn freeze(process: &Process, path: &Path) {
    let gate = fs::File::open(format!("{}-gate", path.display())).unwrap();
    gate.lock().unwrap();
    process.signal(Signal::STOP);
    let tasks = format!("/proc/{}/task", process.child.id());
    let is_stopped = |task: PathBuf| fs::read_to_string(task.join("stat")).unwrap().contains(") T ");
    until(|| fs::read_dir(&tasks).unwrap().all(|task| is_stopped(task.unwrap().path())));
}

async fn wait(store: &SqliteStore, claim: &Claim) -> Grant {
    loop {
        match store.acquire(claim).await.unwrap() {
            Acquired::Granted(grant) => return grant,
            Acquired::Queued(ticket) => {
                if let Woken::Granted { grant, sent } = store.wait_for_grant(&ticket).await
                    && sent.boot.plus(grant.ttl) > clock::now()
                {
                    return grant;
                }
            }
            other @ Acquired::Busy(_) => panic!("expected to queue: {other:?}"),
        }
    }
}

#[track_caller]
fn wait_for(store: &SqliteStore, claim: &Claim) -> Grant {
    let bounded = clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), wait(store, claim));
    block_on(bounded).expect("it is never granted")
}

fn show(store: &SqliteStore) -> LockView {
    block_on(store.inspect(&Query::One(Name::new("a").unwrap()))).unwrap().items.remove(0)
}

fn pause(span: Duration) {
    block_on(clock::sleep(span));
}

fn wake_pipes(path: &Path) -> Vec<PathBuf> {
    let live = fs::read_dir(format!("{}-live", path.display())).unwrap();
    let files = live.map(|entry| entry.unwrap().path());
    files.filter(|file| file.extension().is_some_and(|end| end == "bell")).collect()
}

fn count(path: &Path, sql: &str) -> i64 {
    rusqlite::Connection::open(path).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
}

const OTHER: &str = test_path!("another_process");

/// The entry point of the child processes. Does nothing when run as a test.
#[test]
fn another_process() {
    let Ok(task) = std::env::var("LEASEHOLD_TEST_TASK") else { return };
    let path = PathBuf::from(std::env::var("LEASEHOLD_TEST_PATH").unwrap());
    let ttl = Duration::from_millis(std::env::var("LEASEHOLD_TEST_TTL_MS").unwrap().parse().unwrap());
    match task.as_str() {
        "hold" => {
            let store = open(&path);
            let claim = claim(ttl);
            let Acquired::Granted(grant) = block_on(store.acquire(&claim)).unwrap() else { panic!("busy") };
            send_to_parent(&format!("held {}", grant.token));
            let _ = std::io::stdin().read_line(&mut String::new());
        }
        "wait" => {
            let store = open(&path);
            let claim = claim(ttl);
            send_to_parent(&format!("ahead {}", enqueue(&store, &claim)));
            let grant = wait_for(&store, &claim);
            send_to_parent(&format!("held {}", grant.token));
            release(&store, &Held::new(&claim, &grant));
        }
        "guard" => guard(&path, ttl),
        "hundred" => hundred(&path, ttl),
        other => panic!("{other}"),
    }
}

/// Takes the lock, then prints the guard's status for each line of input.
fn guard(path: &Path, ttl: Duration) {
    let locks = Locks::over(Arc::new(open(path))).unwrap();
    send_to_parent("ready");
    let guard = block_on(locks.mutex("a").ttl(ttl).lock()).unwrap();
    send_to_parent(&format!("held {}", guard.fencing_token()));
    while std::io::stdin().read_line(&mut String::new()).unwrap() > 0 {
        send_to_parent(&format!("{:?}", guard.status()));
    }
}

/// Queues a hundred waiters.
fn hundred(path: &Path, ttl: Duration) {
    let store = Arc::new(open(path));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let mut waiters = Vec::new();
        for claim in (0..100).map(|_| claim(ttl)) {
            let (ticket, store) = (ticket(&store, &claim), store.clone());
            waiters.push(tokio::spawn(async move {
                let grant = wait_on(&store, &claim, ticket).await;
                send_to_parent(&format!("held {}", grant.token));
                // Left to expire.
            }));
            // The earlier waiters must keep their places, however long this takes.
            tokio::task::yield_now().await;
        }
        send_to_parent("queued");
        for waiter in waiters {
            waiter.await.unwrap();
        }
    });
}

#[test]
fn processes_are_served_in_order_of_arrival() {
    assert_needs_no_refresh(|store, path| {
        let held = take(store);
        let mut waiters = Vec::new();
        for number in 0..4 {
            let mut waiter = Process::start(OTHER, "wait", path, LONG);
            assert_eq!(waiter.line(), format!("ahead {number}"));
            waiters.push(waiter);
        }
        let mine = claim(LONG);
        assert_eq!(enqueue(store, &mine), 4);
        assert_eq!((show(store).waiters, show(store).queue.len()), (5, 5));
        #[cfg(not(leasehold_posix))]
        assert!(wake_pipes(path).len() >= 5, "one for each process that waits");
        let mut last = held.token.unwrap();
        pause(SETTLED);
        release(store, &held);
        // By reference: dropping a process would kill it before it releases.
        for waiter in &mut waiters {
            let token = waiter.token();
            assert!(token > last, "{token} after {last}");
            last = token;
        }
        assert!(wait_for(store, &mine).token > last);
    });
}

#[test]
fn handed_off_lease_is_short_and_counts_from_before_the_hand_off() {
    let (_directory, path) = temp_path();
    let (store, other) = (open(&path), open(&path));
    let held = take(&store);
    let mine = claim(LONG);
    let ticket = ticket(&other, &mine);
    release(&store, &held);
    // The waiter notices the hand-off late.
    pause(SETTLED);
    let Woken::Granted { grant, sent } = block_on(other.wait_for_grant(&ticket)) else {
        panic!("not granted")
    };
    assert_eq!(grant.ttl, HAND_OFF_TTL);
    let remaining = show(&store).holder.unwrap().remaining.unwrap();
    assert!(sent.boot.plus(grant.ttl) <= clock::now().plus(remaining), "trusted for longer than it is kept");
    let renewed = block_on(other.renew(&[Held::new(&mine, &grant)])).pop().unwrap().unwrap();
    assert!(matches!(renewed, Renewal::Renewed(left) if left == LONG), "{renewed:?}");
}

/// A process can stall between reading the clock for a hand-off and committing it. Meanwhile, the waiter still reads
/// that it is queued. The test writes that late commit itself.
#[test]
fn lease_of_a_hand_off_that_commits_late_ends_before_the_store_frees_the_lock() {
    let (_directory, path) = temp_path();
    let (store, other) = (open(&path), open(&path));
    let (held, first) = (take(&store), claim(LONG));
    assert_eq!(enqueue(&store, &first), 0);
    let ticket = ticket(&other, &claim(LONG));
    let woken = || {
        block_on(clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), other.wait_for_grant(&ticket))).unwrap()
    };
    // The renewal stores the time at which the hand-off begins, plus `LONG`.
    assert!(!is_lost(&store, &held));
    let stored_until = clock::now().plus(HAND_OFF_TTL);

    block_on(store.release(&Held::queued(&first, 0))).unwrap();
    assert!(matches!(woken(), Woken::Waiting(ticket) if ticket.ahead() == Some(0)));

    let shortened_by = LONG.saturating_sub(HAND_OFF_TTL).as_micros();
    let hand_off = format!(
        "BEGIN IMMEDIATE;
         UPDATE locks SET (claim, lifeline) = (SELECT claim, lifeline FROM queue), token = token + 1,
           expires = expires - {shortened_by};
         DELETE FROM queue;
         COMMIT"
    );
    execute(&path, &hand_off);
    let Woken::Granted { grant, sent } = woken() else { panic!("not granted") };
    let excess = sent.boot.plus(grant.ttl).since(stored_until);
    assert_eq!(excess, Duration::ZERO, "trusted for longer than it is kept");
}

#[test]
fn waiter_gets_the_lock_after_holder_is_killed() {
    assert_needs_no_refresh(|store, path| {
        let mut holder = Process::start(OTHER, "hold", path, LONG);
        let token = holder.token();
        let mine = claim(LONG);
        let ticket = ticket(store, &mine);
        pause(SETTLED);
        holder.kill();
        let bounded = clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), store.wait_for_grant(&ticket));
        match block_on(bounded) {
            Some(Woken::Granted { grant, .. }) => assert!(grant.token > token),
            other => panic!("{other:?}"),
        }
    });
}

#[test]
fn second_waiter_gets_the_lock_after_holder_and_first_are_killed() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let mut holder = Process::start(OTHER, "hold", &path, LONG);
    let _token = holder.token();
    let mut next = Process::start(OTHER, "wait", &path, LONG);
    assert_eq!(next.line(), "ahead 0");
    let mine = claim(LONG);
    assert_eq!(enqueue(&store, &mine), 1);
    let waiting = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| wait_for(&store, &mine));
        next.kill();
        holder.kill();
        waiting.join().unwrap()
    });
    assert_eq!(show(&store).holder.unwrap().token, Some(waiting.token));
    assert_eq!(count(&path, "SELECT count(*) FROM queue"), 0, "the dead one was dequeued");
}

#[test]
fn polling_finds_a_hand_off_without_a_wake_pipe() {
    for block_path in [false, true] {
        let (_directory, path) = temp_path();
        let store = open(&path);
        let held = take(&store);
        let mut waiter = Process::start(OTHER, "wait", &path, LONG);
        assert_eq!(waiter.line(), "ahead 0");
        until(|| cfg!(leasehold_posix) || !wake_pipes(&path).is_empty());
        for pipe in wake_pipes(&path) {
            fs::remove_file(&pipe).unwrap();
            if block_path {
                fs::create_dir(&pipe).unwrap();
            }
        }
        release(&store, &held);
        assert!(waiter.token() > held.token.unwrap());
    }
}

#[test]
#[ignore = "needs namespaces"]
fn wake_pipe_reaches_into_a_container() {
    let container = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"];
    assert_needs_no_refresh(|store, path| {
        let held = take(store);
        let mut waiter = Process::start_in(&container, OTHER, "wait", path, LONG);
        assert_eq!(waiter.line(), "ahead 0");
        until(|| cfg!(leasehold_posix) || !wake_pipes(path).is_empty());
        pause(SETTLED);
        release(store, &held);
        assert!(waiter.token() > held.token.unwrap());
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn a_stopped_process_with_a_hundred_waiters_costs_one_lease() {
    let ttl = Duration::from_secs(3);
    let (_directory, path) = temp_path();
    let store = open(&path);
    let held = take(&store);
    let mut crowd = Process::start(OTHER, "hundred", &path, ttl);
    assert_eq!(crowd.line(), "queued");
    until(|| show(&store).waiters == 100);
    let mine = claim(LONG);
    // A stall of the machine can cost some of them their places.
    assert!(enqueue(&store, &mine) > 50);
    freeze(&crowd, &path);
    let before = clock::now();
    release(&store, &held);
    let grant = wait_for(&store, &mine);
    let took = clock::now().since(before);
    assert!(took < 10 * ttl, "{took:?}: it cost several leases");
    // After resuming, its waiters queue again.
    crowd.signal(Signal::CONT);
    until(|| show(&store).waiters >= 99);
    assert_eq!(show(&store).holder.unwrap().token, Some(grant.token));
    release(&store, &Held::new(&mine, &grant));
    assert!(crowd.token() > grant.token, "a waiter accepted an expired grant");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn guard_stopped_past_its_lease_reports_lost() {
    let ttl = Duration::from_secs(1);
    let (_directory, path) = temp_path();
    let store = open(&path);
    let held = take(&store);
    let mut guard = Process::start(OTHER, "guard", &path, ttl);
    assert_eq!(guard.line(), "ready");
    until(|| show(&store).waiters == 1);
    release(&store, &held);
    let token = guard.token();
    freeze(&guard, &path);
    let mine = claim(LONG);
    let grant = wait_for(&store, &mine);
    assert!(grant.token > token);
    guard.signal(Signal::CONT);
    guard.send_line("status");
    assert_eq!(guard.line(), format!("{:?}", Status::Lost));
    assert_eq!(show(&store).holder.unwrap().token, Some(grant.token));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_waiters_cancelled_at_once_leave_nothing() {
    let (_directory, path) = temp_path();
    let store = Arc::new(open(&path));
    let locks = Locks::over(store.clone()).unwrap();
    let guard = locks.mutex("a").try_lock().await.unwrap();
    let until = async |sql: &str, wanted: i64| {
        let start = clock::now();
        while count(&path, sql) != wanted {
            assert!(clock::now().since(start) < WAIT_TIMEOUT, "{} and not {wanted}", count(&path, sql));
            clock::sleep(Duration::from_millis(5)).await;
        }
    };
    // In groups, so that no request times out behind all the others on a slow machine.
    let mut waiters = Vec::new();
    for number in 1..=1000 {
        let mutex = locks.mutex("a");
        waiters.push(tokio::spawn(async move { drop(mutex.lock().await.unwrap()) }));
        if number % 50 == 0 {
            until("SELECT count(*) FROM queue", number).await;
        }
    }
    for waiter in &waiters {
        waiter.abort();
    }
    until("SELECT count(*) FROM queue", 0).await;
    assert_eq!(guard.status(), Status::Held);
    guard.unlock().await.unwrap();
    assert!(locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
    drop((locks, store));
    until("SELECT count(*) FROM waiting", 0).await;
}

#[test]
fn waiters_share_one_write_per_refresh_and_an_idle_store_writes_nothing() {
    let (_directory, path) = temp_path();
    let store = Arc::new(open(&path));
    let held = take(&store);
    let ttl = Duration::from_secs(3);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let claims: Vec<Claim> = (0..100).map(|_| claim(ttl)).collect();
    let tickets: Vec<_> = claims.iter().map(|claim| ticket(&store, claim)).collect();
    let waiting: Vec<_> = claims
        .iter()
        .zip(tickets)
        .map(|(claim, ticket)| {
            let (store, claim) = (store.clone(), claim.clone());
            runtime.spawn(async move { wait_on(&store, &claim, ticket).await })
        })
        .collect();
    let watcher = rusqlite::Connection::open(&path).unwrap();
    let version = || -> i64 { watcher.query_row("PRAGMA data_version", [], |row| row.get(0)).unwrap() };
    // Each change stands for at least one commit by another connection.
    let commits = |span: Duration| {
        let (start, mut last, mut commits) = (clock::now(), version(), 0);
        while clock::now().since(start) < span {
            let now = version();
            commits += u32::from(now != last);
            last = now;
            pause(Duration::from_millis(1));
        }
        commits
    };
    // A third of the TTL apart: five in five seconds.
    let seen = commits(Duration::from_secs(5));
    assert!((1..=6).contains(&seen), "{seen} commits");
    assert_eq!(show(&store).waiters, 100, "all are still queued");
    for waiter in &waiting {
        waiter.abort();
    }
    for claim in &claims {
        block_on(store.release(&Held::queued(claim, 0))).unwrap();
    }
    until(|| wake_pipes(&path).is_empty());
    assert_eq!(commits(Duration::from_millis(700)), 0, "nobody waits");
    release(&store, &held);
}

#[test]
fn hand_off_to_an_abandoned_claim_is_passed_on() {
    let (_directory, path) = temp_path();
    let (store, other) = (open(&path), open(&path));
    let held = take(&store);
    // Submitted but never awaited, by a process that stays alive.
    let gone = claim(LONG);
    assert_eq!(enqueue(&other, &gone), 0);
    let mine = claim(LONG);
    assert_eq!(enqueue(&store, &mine), 1);
    release(&store, &held);
    let (asked, holder) = (clock::now(), show(&store).holder.unwrap());
    assert_eq!(holder.id, Some(gone.id), "it was handed over");
    let _grant = wait_for(&store, &mine);
    assert!(clock::now() < asked.plus(holder.remaining.unwrap()), "only the end of its lease freed it");
}

#[test]
fn abandoned_claim_is_dequeued_by_its_own_process() {
    let (_directory, path) = temp_path();
    let (store, other) = (open(&path), open(&path));
    let _held = take(&store);
    let (gone, mine) = (claim(Duration::from_millis(1500)), claim(Duration::from_secs(3)));
    assert_eq!((enqueue(&other, &gone), enqueue(&other, &mine)), (0, 1));
    let deadline = clock::now().plus(Duration::from_secs(6));
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(block_on(clock::timeout_at(deadline, wait(&other, &mine))).is_none()));
        // The other claim keeps the process refreshed.
        until(|| count(&path, "SELECT count(*) FROM queue") == 1);
        assert_eq!(show(&store).queue[0].id, mine.id);
    });
}

#[test]
fn dropped_store_leaves_the_queue() {
    let (_directory, path) = temp_path();
    let (store, other) = (open(&path), open(&path));
    let held = take(&store);
    let gone = claim(LONG);
    assert_eq!(enqueue(&other, &gone), 0);
    drop(other);
    until(|| show(&store).waiters == 0);
    until(|| wake_pipes(&path).is_empty());
    release(&store, &held);
    assert!(show(&store).holder.is_none());
    let tables = "SELECT (SELECT count(*) FROM queue) + (SELECT count(*) FROM waiting)";
    until(|| count(&path, tables) == 0);
}

#[test]
fn rows_and_pipe_of_a_killed_waiter_are_removed() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let held = take(&store);
    let mut waiter = Process::start(OTHER, "wait", &path, LONG);
    assert_eq!(waiter.line(), "ahead 0");
    until(|| cfg!(leasehold_posix) || wake_pipes(&path).len() == 1);
    waiter.kill();
    assert_eq!(show(&store).waiters, 0, "the dead are not shown");
    let _third = open(&path);
    assert_eq!(wake_pipes(&path), [] as [std::path::PathBuf; 0]);
    assert_eq!(count(&path, "SELECT (SELECT count(*) FROM queue) + (SELECT count(*) FROM waiting)"), 0);
    release(&store, &held);
    assert!(take(&store).token > held.token);
}

#[test]
fn dead_waiters_do_not_fill_the_queue() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let _held = take(&store);
    let mut waiter = Process::start(OTHER, "wait", &path, LONG);
    assert_eq!(waiter.line(), "ahead 0");
    let mine = claim(LONG).with_queue_limit(1);
    assert_eq!(block_on(store.acquire(&mine)).unwrap_err().kind(), leasehold::ErrorKind::QueueFull);
    waiter.kill();
    assert_eq!(enqueue(&store, &mine), 0);
}

#[test]
fn try_lock_does_not_jump_the_queue() {
    let (_directory, path) = temp_path();
    let (store, other) = (open(&path), open(&path));
    let brief = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_millis(1500));
    let Acquired::Granted(first) = block_on(store.acquire(&brief)).unwrap() else { panic!("busy") };
    let mine = claim(LONG);
    assert_eq!(enqueue(&other, &mine), 0);
    pause(brief.ttl);
    // The lease has expired. A newcomer triggers the hand-off and sees the new holder.
    let newcomer = claim(LONG).with_queue(false);
    let mut busy = block_on(store.acquire(&newcomer)).unwrap();
    if let Acquired::Busy(holder) = &busy
        && holder.id == Some(brief.id)
    {
        busy = block_on(store.acquire(&newcomer)).unwrap();
    }
    let Acquired::Busy(holder) = busy else { panic!("it jumped the queue") };
    assert_eq!(holder.id, Some(mine.id));
    assert!(holder.token > Some(first.token));
    assert_eq!(wait_for(&other, &mine).token, holder.token.unwrap());
}

#[test]
fn queue_survives_when_schema_version_1_deletes_its_lock() {
    let (_directory, path) = temp_path();
    let (store, other) = (open(&path), open(&path));
    let held = take(&store);
    let (first, second) = (claim(LONG), claim(LONG));
    let tickets = [ticket(&other, &first), ticket(&other, &second)];
    pause(SETTLED);
    // Version 1 deletes the row after releasing a lock that it held for a day.
    rusqlite::Connection::open(&path).unwrap().execute("DELETE FROM locks", []).unwrap();
    let mut last = held.token;
    for (claim, ticket) in [first, second].iter().zip(tickets) {
        let bounded = clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), wait_on(&other, claim, ticket));
        let grant = block_on(bounded).expect("it is never granted");
        assert!(Some(grant.token) > last);
        last = Some(grant.token);
        release(&other, &Held::new(claim, &grant));
    }
}

#[test]
fn waits_of_an_owner_are_found() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let record = |owner: &str| -> Arc<str> { format!("{{\"owner\":\"{owner}\"}}").into() };
    let held = take(&store);
    let (mine, theirs) = (claim(LONG).with_record(record("me")), claim(LONG).with_record(record("you")));
    assert_eq!((enqueue(&store, &mine), enqueue(&store, &theirs)), (0, 1));
    let waits = |owner: &str| block_on(store.inspect(&Query::Waits { owner: owner.into() })).unwrap().items;
    let found = waits("me");
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].holder.as_ref().and_then(|holder| holder.id), Some(held.id));
    let queue: Vec<_> = found[0].queue.iter().map(|waiter| waiter.id).collect();
    assert_eq!(queue, [mine.id]);
    assert_eq!(found[0].waiters, 2);
    assert!(found[0].queue.iter().all(|waiter| waiter.since_unix_micros.is_some()));
    assert!(waits("nobody").is_empty());
    let prefix = Query::Prefix { prefix: Vec::new(), after: None, limit: 5 };
    let listed = block_on(store.inspect(&prefix)).unwrap().items;
    assert_eq!((listed[0].waiters, listed[0].queue.len()), (2, 0));
}
