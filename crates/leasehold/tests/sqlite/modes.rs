//! Readers and permits in the embedded store: killed processes, reboots, cleanup, and the files of the early 0.1.0.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::Path;
use std::time::Duration;

use leasehold::admin::Query;
use leasehold::store::{Acquired, Binding, Claim, ClaimId, Held, Mode, Name, Renewal, Store, Ticket, Woken};
use leasehold::stores::sqlite::SqliteStore;
use leasehold::{FencingToken, Released, clock};
use pollster::block_on;
use rusqlite::Connection;

use crate::common::{LONG, execute, open, temp_path, until};
use crate::support::own_process::test_path;
use crate::support::processes::{Process, WAIT_TIMEOUT, send_to_parent};

const PERMIT: Mode = Mode::Permit { count: 1, of: 3 };

fn claim(mode: Mode) -> Claim {
    Claim::new(Name::new("a").unwrap(), clock::claim_id(), LONG).with_mode(mode)
}

fn claim_for(mode: Mode, ttl: Duration) -> Claim {
    let mut claim = claim(mode);
    claim.ttl = ttl;
    claim
}

#[track_caller]
fn take(store: &SqliteStore, claim: &Claim) -> Held {
    match block_on(store.acquire(claim)).unwrap() {
        Acquired::Granted(grant) => Held::new(claim, &grant),
        other => panic!("not granted: {other:?}"),
    }
}

fn is_busy(store: &SqliteStore, mode: Mode) -> bool {
    matches!(block_on(store.acquire(&claim(mode))).unwrap(), Acquired::Busy(_))
}

fn renews(store: &SqliteStore, held: &Held) -> bool {
    block_on(store.renew(std::slice::from_ref(held))).remove(0).unwrap() != Renewal::Lost
}

#[track_caller]
fn release(store: &SqliteStore, held: &Held) {
    assert_eq!(block_on(store.release(held)).unwrap(), Released::Released);
}

#[track_caller]
fn enqueue(store: &SqliteStore, claim: &Claim) -> Ticket {
    match block_on(store.acquire(&claim.clone().with_queue(true))).unwrap() {
        Acquired::Queued(ticket) => ticket,
        other => panic!("not queued: {other:?}"),
    }
}

/// Waits without resending the claim, so the store itself must notice the change.
fn admitted(store: &SqliteStore, ticket: &Ticket) -> FencingToken {
    let deadline = clock::now().plus(WAIT_TIMEOUT);
    while clock::now() < deadline {
        let woken = block_on(clock::timeout_at(deadline, store.wait_for_grant(ticket)));
        if let Some(Woken::Granted { grant, .. }) = woken {
            return grant.token;
        }
    }
    panic!("the waiter was never admitted");
}

fn tokens(store: &SqliteStore) -> Vec<FencingToken> {
    let page = block_on(store.inspect(&Query::One(Name::new("a").unwrap()))).unwrap();
    page.items[0].holders().map(|holder| holder.token.unwrap()).collect()
}

fn number(path: &Path, sql: &str) -> i64 {
    Connection::open(path).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
}

fn members(path: &Path) -> i64 {
    number(path, "SELECT count(*) FROM members")
}

fn start(task: &str, path: &Path) -> Process {
    Process::start(test_path!("another_process"), task, path, LONG)
}

/// The entry point of the child processes. Does nothing when run as a test.
#[test]
fn another_process() {
    let Ok(task) = std::env::var("LEASEHOLD_TEST_TASK") else { return };
    let store = open(Path::new(&std::env::var("LEASEHOLD_TEST_PATH").unwrap()));
    if let Ok(writers) = task.parse::<usize>() {
        let tickets: Vec<_> = (0..writers).map(|_| enqueue(&store, &claim(Mode::Exclusive))).collect();
        send_to_parent("queued");
        admitted(&store, &tickets[0]);
    } else {
        let held = take(&store, &claim(if task == "permit" { PERMIT } else { Mode::Shared }));
        send_to_parent(&format!("held {}", held.token.unwrap()));
    }
    let _ = std::io::stdin().read_line(&mut String::new());
}

fn holder(task: &str, path: &Path) -> (FencingToken, Process) {
    let mut process = start(task, path);
    (process.token(), process)
}

#[test]
fn killed_holder_frees_only_its_own_permit() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let [first, second, third] = [(); 3].map(|()| holder("permit", &path));
    assert!(is_busy(&store, PERMIT));
    third.1.kill();
    let own = take(&store, &claim(PERMIT)).token.unwrap();
    let next = enqueue(&store, &claim(PERMIT));
    second.1.kill();
    let next = admitted(&store, &next);
    assert_eq!(tokens(&store), [first.0, own, next]);
    assert!(is_busy(&store, PERMIT));
}

/// One fast round is enough, so load on the machine cannot fail this.
#[test]
fn waiter_notices_a_killed_permit_holder_before_its_next_refresh() {
    let is_fast = |_| {
        let (_directory, path) = temp_path();
        let store = open(&path);
        let [_first, _second, last] = [(); 3].map(|()| holder("permit", &path));
        let (start, next) = (clock::now(), enqueue(&store, &claim(PERMIT)));
        // Outlasts the first poll, which would also notice the death.
        let early = clock::timeout_at(start.plus(Duration::from_millis(300)), store.wait_for_grant(&next));
        assert!(!matches!(block_on(early), Some(Woken::Granted { .. })));
        last.1.kill();
        admitted(&store, &next);
        clock::now().since(start) < Duration::from_secs(3)
    };
    assert!((0..5).any(is_fast));
}

#[test]
fn expired_permit_goes_to_the_next_waiter() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let [first, second, third] = [(); 3].map(|()| take(&store, &claim(PERMIT)));
    let next = enqueue(&store, &claim(PERMIT));
    // Starts a short lease only now that the waiter is queued.
    let (before, short) = (clock::now(), claim_for(PERMIT, Duration::from_millis(300)));
    let _ = block_on(store.revoke(&third, &short)).unwrap();
    let next = admitted(&store, &next);
    assert!(clock::now().since(before) >= short.ttl);
    assert_eq!(tokens(&store), [first.token.unwrap(), second.token.unwrap(), next]);
    assert!(is_busy(&store, PERMIT));
}

#[test]
fn writer_enters_after_the_last_reader_is_killed() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let [first, second] = [(); 2].map(|()| holder("read", &path));
    first.1.kill();
    let writer = enqueue(&store, &claim(Mode::Exclusive));
    assert_eq!(writer.holder().unwrap().token, Some(second.0));
    second.1.kill();
    assert!(admitted(&store, &writer) > second.0);
    assert_eq!(members(&path), 0);
}

#[test]
fn killed_writers_let_the_readers_behind_them_in() {
    // Only the first eight waiters watch those ahead.
    for count in ["1", "20"] {
        let (_directory, path) = temp_path();
        let store = open(&path);
        let first = take(&store, &claim(Mode::Shared)).token.unwrap();
        let mut writers = start(count, &path);
        assert_eq!(writers.line(), "queued");
        let readers = [(); 2].map(|()| enqueue(&store, &claim(Mode::Shared)));
        writers.kill();
        let [second, third] = readers.map(|ticket| admitted(&store, &ticket));
        assert_eq!(tokens(&store), [first, second, third]);
    }
}

#[test]
fn dropped_store_frees_its_permits_except_unbound_ones() {
    let (_directory, path) = temp_path();
    let (store, other) = (open(&path), open(&path));
    let [_bound, mut leaked, released] = [(); 3].map(|()| take(&other, &claim(PERMIT)));
    leaked.binding = Binding::Expiry;
    assert!(renews(&other, &leaked));
    release(&other, &released);
    drop(other);
    until(|| tokens(&store) == [leaked.token.unwrap()]);
}

#[test]
fn members_renewed_together_keep_their_own_outcomes() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let [first, lost, last] = [(); 3].map(|()| take(&store, &claim(PERMIT)));
    release(&store, &lost);
    let batch = [(&first, 4), (&lost, 5), (&last, 2), (&first, 3)].map(|(held, hours)| {
        let mut held = held.clone();
        held.extend = Some(hours * LONG);
        held
    });
    let replies = block_on(store.renew(&batch)).into_iter().map(|reply| reply.unwrap() == Renewal::Lost);
    assert_eq!(replies.collect::<Vec<_>>(), [false, true, false, false]);
    let page = block_on(store.inspect(&Query::One(first.name))).unwrap();
    let hours = page.items[0].holders().map(|holder| holder.remaining.unwrap().as_secs().div_ceil(3600));
    assert_eq!(hours.collect::<Vec<_>>(), [4, 2]);
}

#[test]
fn ballot_raises_only_its_own_token() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let mut reader = claim(Mode::Shared);
    let (before, other) = (take(&store, &reader), take(&store, &claim(Mode::Shared)));
    reader.ballot = other.token.map(|token| FencingToken::new(token.get() + 600_000_000));
    let raised = take(&store, &reader);
    assert_eq!(raised.token, reader.ballot);
    assert!(renews(&store, &raised) && renews(&store, &other) && !renews(&store, &before));
    assert!(take(&store, &claim(Mode::Shared)).token > raised.token);
}

/// Moves the rows to an earlier boot that lasted years longer than this one, and ended `downtime` ago.
fn reboot(path: &Path, downtime: Duration) {
    let (years, downtime) = (1_000_000_000_000_000_i64, downtime.as_micros());
    let sql = format!(
        "UPDATE members SET expires = expires + {years};
         UPDATE locks SET boot = randomblob(16), granted = 1, expires = expires + {years},
         began = began - {years} - {downtime}"
    );
    execute(path, &sql);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn reboot_frees_bound_permits_and_others_expire_by_the_wall_clock() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let [short, long] =
        [LONG, 3 * LONG].map(|ttl| take(&store, &claim_for(PERMIT, ttl).with_binding(Binding::Expiry)));
    holder("permit", &path).1.kill();
    reboot(&path, Duration::ZERO);
    assert_eq!(tokens(&store), [short.token.unwrap(), long.token.unwrap()]);
    reboot(&path, 2 * LONG);
    let new = [(); 2].map(|()| take(&store, &claim(PERMIT)));
    assert!(is_busy(&store, PERMIT) && !renews(&store, &short));
    assert!((LONG / 2..LONG + LONG / 2).contains(&lease_of_group_row(&path)));
    assert!(renews(&store, &long) && new.iter().all(|held| renews(&store, held)));
}

#[test]
fn reader_under_another_boot_id_survives_a_wall_clock_jump() {
    let (_directory, path) = temp_path();
    let (token, _process) = holder("read", &path);
    execute(&path, "UPDATE locks SET boot = randomblob(16), token = 1, granted = 1, began = 1");
    let store = open(&path);
    assert!(is_busy(&store, Mode::Exclusive));
    assert_eq!(tokens(&store), [token]);
}

#[test]
fn cleanup_leaves_no_rows() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let kept = take(&store, &claim(Mode::Shared));
    holder("read", &path).1.kill();
    for (name, ttl) in [("expired", Duration::from_millis(10)), ("replaced", LONG), ("z, deleted", LONG)] {
        take(&store, &Claim::new(Name::new(name).unwrap(), clock::claim_id(), ttl).with_mode(PERMIT));
    }
    // A file can have members without a group's row: the early 0.1.0 changed only `locks`.
    execute(&path, "UPDATE locks SET claim = NULL WHERE name = CAST('replaced' AS BLOB)");
    execute(&path, "DELETE FROM locks WHERE name = CAST('z, deleted' AS BLOB)");
    // Requests drive the cleanup.
    until(|| (0..256).all(|_| renews(&store, &kept)) && members(&path) == 1);
    release(&store, &kept);
    assert_eq!(members(&path), 0);
    execute(&path, "UPDATE locks SET token = 1");
    until(|| (0..256).all(|_| !renews(&store, &kept)) && number(&path, "SELECT count(*) FROM locks") == 0);
}

/// Compares the fastest of many rounds, which load on the machine does not distort.
#[test]
fn requests_do_not_slow_down_with_the_number_of_holders() {
    let mode = Mode::Permit { count: 1, of: 100_000 };
    let mut sides = [1, 5_000].map(|holders| {
        let (directory, path) = temp_path();
        let store = open(&path);
        (0..holders).for_each(|_| drop(take(&store, &claim(mode))));
        (Duration::MAX, store, directory)
    });
    for _ in 0..200 {
        for (fastest, store, _) in &mut sides {
            let start = clock::now();
            let held = take(store, &claim(mode));
            assert!(renews(store, &held) && is_busy(store, Mode::Permit { count: 1, of: 2 }));
            release(store, &held);
            *fastest = clock::now().since(start).min(*fastest);
        }
    }
    let [few, many] = sides.map(|side| side.0);
    println!("{few:?} with one other holder, {many:?} with 5,000");
    assert!(many < 3 * few);
}

/// How long the group's row in `locks` shows the lock as held, whichever process dies.
fn lease_of_group_row(path: &Path) -> Duration {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap().trim().replace('-', "");
    let sql = format!(
        "SELECT ifnull(max(expires), 0) FROM locks \
         WHERE claim NOT NULL AND record NOT NULL AND lifeline IS NULL AND boot = x'{boot}'"
    );
    Duration::from_micros(number(path, &sql).cast_unsigned()).saturating_sub(clock::now().after_boot())
}

/// What the early 0.1.0 left in a file by breaking a group's lock.
fn replace_group_row(path: &Path, claim: ClaimId) {
    let sql = format!(
        "BEGIN IMMEDIATE; DELETE FROM queue WHERE claim = x'{claim}';
         UPDATE locks SET token = token + 1, claim = x'{claim}', record = '{{}}'; COMMIT"
    );
    execute(path, &sql);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn oldest_file_is_extended_and_its_group_row_has_the_longest_lease() {
    let (_directory, path) = temp_path();
    execute(&path, include_str!("../frozen/0.1.0-early/sqlite.sql"));
    let last_token = || Some(FencingToken::new(number(&path, "SELECT token FROM locks").cast_unsigned()));
    let (before, store) = (last_token(), open(&path));
    assert_eq!(number(&path, "PRAGMA user_version"), 2, "the last release rejects any later version");
    let hours = || lease_of_group_row(&path).as_secs().div_ceil(3600);
    let [long, mut short] = [3 * LONG, LONG].map(|ttl| take(&store, &claim_for(Mode::Shared, ttl)));
    assert!(long.token > before && short.token == last_token());
    assert_eq!(hours(), 3);
    release(&store, &long);
    assert_eq!(hours(), 1);
    short.extend = Some(2 * LONG);
    assert!(renews(&store, &short));
    assert_eq!(hours(), 2);
    release(&store, &short);
    assert_eq!(hours(), 0);
}

#[test]
fn processes_can_extend_the_oldest_file_concurrently() {
    let (_directory, path) = temp_path();
    execute(&path, include_str!("../frozen/0.1.0-early/sqlite.sql"));
    let mut readers = [(); 8].map(|()| start("read", &path));
    let mut granted = readers.each_mut().map(Process::token);
    granted.sort_unstable();
    assert_eq!(tokens(&open(&path)), granted);
}

#[test]
fn group_whose_row_was_replaced_stays_lost() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let (old, writer) = (take(&store, &claim(PERMIT)), claim(Mode::Exclusive));
    replace_group_row(&path, writer.id);
    assert!(!renews(&store, &old) && is_busy(&store, PERMIT));
    release(&store, &Held::unanswered(&writer));
    let new = [(); 3].map(|()| take(&store, &claim(PERMIT)).token.unwrap());
    assert!(!renews(&store, &old));
    assert_eq!(tokens(&store), new);
}
