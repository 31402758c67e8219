//! The embedded store within one process: its operations, and the rows they leave.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::future::Future;
use std::os::unix::fs::MetadataExt;
use std::task::{Context, Waker};
use std::time::Duration;

use leasehold::ErrorKind;
use leasehold::admin::{Holder, LockView, MAX_RECORD_BYTES, Query, Record};
use leasehold::clock;
use leasehold::store::{Acquired, Binding, Claim, Fencing, Grant, Held, Name, Renewal, Store};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold::{FencingToken, NoneIfBusy, Released};
use pollster::block_on;

use crate::common::{LONG, execute, open, temp_path, until};
use crate::support::processes::WAIT_TIMEOUT;

fn claim(text: impl AsRef<[u8]>, ttl: Duration) -> Claim {
    Claim::new(Name::new(text).unwrap(), clock::claim_id(), ttl)
}

#[track_caller]
fn granted(store: &SqliteStore, claim: &Claim) -> Grant {
    match block_on(store.acquire(claim)).unwrap() {
        Acquired::Granted(grant) => grant,
        other => panic!("not granted: {other:?}"),
    }
}

#[track_caller]
fn busy(store: &SqliteStore, claim: &Claim) -> Holder {
    match block_on(store.acquire(claim)).unwrap() {
        Acquired::Busy(holder) => holder,
        other => panic!("not busy: {other:?}"),
    }
}

fn renew(store: &SqliteStore, held: &Held) -> Renewal {
    block_on(store.renew(std::slice::from_ref(held))).pop().unwrap().unwrap()
}

fn release(store: &SqliteStore, held: &Held) -> Released {
    block_on(store.release(held)).unwrap()
}

fn show(store: &SqliteStore, text: &str) -> LockView {
    block_on(store.inspect(&Query::One(Name::new(text).unwrap()))).unwrap().items.remove(0)
}

#[test]
fn claim_is_granted_once_and_others_see_its_record() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let record = Record { host: "here".into(), pid: 7, label: Some("why".into()), ..Record::default() };
    let first = claim("a", LONG).with_record(record.encode().into());
    let grant = granted(&store, &first);
    let again = granted(&store, &first);
    assert_eq!(again.token, grant.token);
    assert!(again.ttl <= LONG && again.ttl > LONG / 2);
    let holder = busy(&store, &claim("a", LONG));
    assert_eq!((holder.id, holder.token, holder.record), (Some(first.id), Some(grant.token), Some(record)));
    assert!(holder.remaining.unwrap() <= LONG && holder.since_unix_micros.is_some());

    assert_eq!(release(&store, &Held::new(&claim("a", LONG), &grant)), Released::HeldByOther);
    assert_eq!(release(&store, &Held::new(&first, &grant)), Released::Released);
    assert_eq!(release(&store, &Held::new(&first, &grant)), Released::NotHeld);
    assert_eq!(release(&store, &Held::new(&claim("never", LONG), &grant)), Released::NotHeld);
    assert!(granted(&store, &claim("a", LONG)).token > grant.token);
}

#[test]
fn an_expired_lease_is_lost_for_good() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let first = claim("a", Duration::from_millis(20));
    let grant = granted(&store, &first);
    let held = Held::new(&first, &grant);
    until(|| show(&store, "a").holder.is_none());
    assert_eq!(renew(&store, &held), Renewal::Lost);
    assert!(show(&store, "a").holder.is_none(), "a renewal creates nothing");
    assert_eq!(show(&store, "a").last_token, Some(grant.token));
    assert_eq!(release(&store, &held), Released::NotHeld);
    let second = claim("a", LONG);
    assert!(granted(&store, &second).token > grant.token);
    assert_eq!(renew(&store, &held), Renewal::Lost);
    assert_eq!(release(&store, &held), Released::HeldByOther);
    assert_eq!(busy(&store, &claim("a", LONG)).id, Some(second.id));
}

#[test]
fn renewing_extends_and_confirms_and_never_shortens() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let first = claim("a", LONG);
    let mut held = Held::new(&first, &granted(&store, &first));
    let mut left = |extend| {
        held.extend = extend;
        let Renewal::Renewed(left) = renew(&store, &held) else { panic!("lost") };
        left
    };
    assert!(left(Some(Duration::from_secs(1))) > LONG / 2, "it never shortens");
    assert!(left(None) > LONG / 2 && left(None) <= LONG);
    assert!(left(Some(2 * LONG)) > LONG);
    assert!(left(None) > LONG, "the extension stands");

    // More than one transaction's worth, some of them wrong.
    let mut many: Vec<Held> = (0..300)
        .map(|number| claim(format!("many-{number}"), LONG))
        .map(|claim| Held::new(&claim, &granted(&store, &claim)))
        .collect();
    many[7].id = clock::claim_id();
    many[150].extend = Some(Duration::ZERO);
    let answers = block_on(store.renew(&many));
    assert_eq!(answers.len(), 300);
    for (index, answer) in answers.into_iter().enumerate() {
        match (index, answer) {
            (7, answer) => assert_eq!(answer.unwrap(), Renewal::Lost),
            (150, answer) => assert_eq!(answer.unwrap_err().kind(), ErrorKind::Invalid),
            (_, answer) => assert!(matches!(answer.unwrap(), Renewal::Renewed(_))),
        }
    }
}

#[test]
fn a_withdrawn_claim_is_never_granted_again() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let first = claim("a", LONG);
    let grant = granted(&store, &first);
    let mut suspect = Held::new(&first, &grant);
    suspect.suspect = true;
    assert_eq!(release(&store, &suspect), Released::Released);
    let late = claim("b", LONG);
    assert_eq!(release(&store, &Held::unanswered(&late)), Released::NotHeld);
    let waiting = claim("c", LONG).with_queue(true);
    assert_eq!(release(&store, &Held::unanswered(&waiting)), Released::NotHeld);
    // The tombstones apply to other processes too.
    let other = open(&path);
    for withdrawn in [&first, &late, &waiting] {
        let error = block_on(other.acquire(withdrawn)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert!(error.to_string().contains("withdrawn"), "{error}");
        assert!(granted(&store, &claim(withdrawn.name.as_bytes(), LONG)).token >= grant.token);
    }
    drop((store, other));
    // As if the tombstones had expired.
    execute(&path, "UPDATE withdrawn SET until = 0; UPDATE locks SET claim = NULL, lifeline = NULL");
    let _ = granted(&open(&path), &late);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn cancelled_request_is_not_run() {
    let (directory, path) = temp_path();
    let store = open(&path);
    let gate = fs::OpenOptions::new().write(true).open(directory.path().join("locks.db-gate")).unwrap();
    gate.lock().unwrap();
    let inode = format!(":{} ", gate.metadata().unwrap().ino());
    let is_waiting = |line: &str| line.contains("-> FLOCK") && line.contains(&inode);
    let claims: Vec<Claim> = (0..3).map(|_| claim("a", LONG)).collect();
    for gone in &claims {
        let mut asking = Box::pin(store.acquire(gone));
        assert!(asking.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        // The first request blocks at the gate, and the others queue behind it.
        until(|| fs::read_to_string("/proc/locks").unwrap().lines().any(is_waiting));
    }
    gate.unlock().unwrap();
    let view = show(&store, "a");
    assert!(view.holder.is_none() && view.last_token.is_none(), "{view:?}");
    let _ = granted(&store, &claim("a", LONG));
}

#[test]
fn concurrent_requests_share_page_writes() {
    let (directory, path) = temp_path();
    let store = open(&path);
    let gate = fs::OpenOptions::new().write(true).open(directory.path().join("locks.db-gate")).unwrap();
    gate.lock().unwrap();
    let log = || fs::metadata(directory.path().join("locks.db-wal")).unwrap().len();
    let before = log();
    let claims: Vec<Claim> = (0..20).map(|number| claim(format!("lock {number}"), LONG)).collect();
    let mut asking: Vec<_> = claims.iter().map(|claim| store.acquire(claim)).collect();
    for one in &mut asking {
        assert!(one.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    gate.unlock().unwrap();
    let answers: Vec<_> = asking.into_iter().map(|one| block_on(one).unwrap()).collect();
    assert!(answers.iter().all(|answer| matches!(answer, Acquired::Granted(_))), "{answers:?}");
    // A page and its 24-byte frame header.
    let pages = (log() - before) / 4120;
    assert!(pages <= 5, "{pages} pages for 20 requests");
    let other = open(&path);
    for claim in &claims {
        assert_eq!(busy(&other, &Claim::new(claim.name.clone(), clock::claim_id(), LONG)).id, Some(claim.id));
    }
}

#[test]
fn dropping_a_store_frees_only_its_bound_locks() {
    let (_directory, path) = temp_path();
    let (first, second) = (open(&path), open(&path));
    let names = ["bound", "detached", "unbound"];
    let claims = names.map(|name| {
        claim(name, LONG).with_binding(if name == "unbound" { Binding::Expiry } else { Binding::Process })
    });
    let helds = claims.each_ref().map(|claim| Held::new(claim, &granted(&first, claim)));
    for name in names {
        let _ = busy(&second, &claim(name, LONG));
    }
    let mut detach = helds[1].clone();
    (detach.binding, detach.extend) = (Binding::Expiry, None);
    assert!(matches!(renew(&first, &detach), Renewal::Renewed(_)));
    drop(first);
    until(|| show(&second, "bound").holder.is_none());
    let _ = granted(&second, &claim("bound", LONG));
    let _ = busy(&second, &claim("detached", LONG));
    let _ = busy(&second, &claim("unbound", LONG));
    assert_eq!(release(&second, &helds[2]), Released::Released, "the claim is enough to release it");
    assert_eq!(release(&second, &helds[1]), Released::Released);
}

#[test]
fn missing_liveness_file_does_not_free_a_lock() {
    let (directory, path) = temp_path();
    let (first, second) = (open(&path), open(&path));
    let lost = claim("a", Duration::from_millis(700));
    let before = clock::now();
    let _ = granted(&first, &lost);
    for entry in fs::read_dir(directory.path().join("locks.db-live")).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
    drop(first);
    let mut end = None;
    until(|| {
        let answer = block_on(second.acquire(&claim("a", LONG))).unwrap();
        end = matches!(answer, Acquired::Granted(_)).then(clock::now);
        end.is_some()
    });
    assert!(end.unwrap().since(before) >= lost.ttl, "it ended before its TTL");
}

#[test]
fn names_are_any_bytes_and_are_listed_in_order() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let mut names: Vec<Vec<u8>> =
        ["a", "A", "а", "a ", " a", "a\0", "á", "a\u{301}", "{a}", "a{}", "a/b", "%", "'"]
            .iter()
            .map(|text| text.as_bytes().to_vec())
            .chain((0..=255).map(|byte| vec![0xff, byte]))
            .chain([vec![0xff], vec![b'x'; 512], vec![0]])
            .collect();
    for name in &names {
        let _ = granted(&store, &claim(name, LONG));
    }
    let free = claim("free", LONG);
    let grant = granted(&store, &free);
    assert_eq!(release(&store, &Held::new(&free, &grant)), Released::Released);
    names.sort();
    let queries = [(vec![], 7), (vec![], 1000), (vec![0xff], 50), (b"a".to_vec(), 1), (b"none".to_vec(), 3)];
    for (prefix, limit) in queries {
        let (mut seen, mut after) = (Vec::new(), None);
        loop {
            let query = Query::Prefix { prefix: prefix.clone(), after, limit };
            let page = block_on(store.inspect(&query)).unwrap();
            assert!(page.items.len() <= limit);
            seen.extend(page.items.iter().map(|view| view.name.as_bytes().to_vec()));
            assert!(page.items.iter().all(|view| view.holder.is_some() && view.last_token.is_some()));
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        let expected: Vec<_> = names.iter().filter(|name| name.starts_with(&prefix)).cloned().collect();
        assert_eq!(seen, expected);
    }
}

#[test]
fn listing_skips_many_expired_locks() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    for number in 0..600 {
        let _ = granted(&store, &claim(format!("old-{number:03}"), Duration::from_millis(10)));
    }
    let last = claim("zzz", LONG);
    let _ = granted(&store, &last);
    until(|| show(&store, "old-599").holder.is_none());
    let query = Query::Prefix { prefix: vec![], after: None, limit: 2 };
    let page = block_on(store.inspect(&query)).unwrap();
    assert_eq!(page.items.iter().map(|view| &view.name).collect::<Vec<_>>(), [&last.name]);
    assert!(page.next.is_none());
}

#[test]
fn invalid_ttl_or_record_is_rejected_before_any_write() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let promised = store.guarantees();
    assert_eq!(promised.fencing, Fencing::TimeFloor);
    assert!(promised.frees_at_process_death && promised.fifo);
    let day = Duration::from_secs(24 * 3600);
    for bad in [Duration::ZERO, Duration::from_millis(1), 367 * day, Duration::MAX] {
        let error = block_on(store.acquire(&claim("a", bad))).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
    assert!(show(&store, "a").last_token.is_none());
    let record = |length: usize| claim("a", LONG).with_record("x".repeat(length).into());
    let error = block_on(store.acquire(&record(MAX_RECORD_BYTES + 1))).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    assert!(show(&store, "a").last_token.is_none());
    let _ = granted(&store, &record(MAX_RECORD_BYTES));
    for good in [promised.least_ttl, 365 * day, promised.most_ttl] {
        assert_eq!(granted(&store, &claim(format!("{good:?}"), good)).ttl, good);
    }
}

#[test]
fn hold_from_another_boot_expires_by_the_wall_clock() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let unbound = claim("a", LONG).with_binding(Binding::Expiry);
    let grant = granted(&store, &unbound);
    let since_boot = clock::now().after_boot().as_micros() + 60_000_000;
    // A container with its own boot id, and an earlier boot that lasted years longer than this one.
    for (years, earlier) in [(0, 0), (1_000_000_000_000_000_i64, since_boot)] {
        execute(
            &path,
            &format!(
                "UPDATE locks SET boot = randomblob(16), expires = expires + {years}, began = began - {years}, \
                 granted = granted - {earlier}"
            ),
        );
        let left = busy(&store, &claim("a", LONG)).remaining.unwrap();
        assert!(left <= LONG && left > LONG / 2, "{left:?}");
        let held = Held::new(&unbound, &grant);
        assert!(matches!(renew(&store, &held), Renewal::Renewed(left) if left <= LONG && left > LONG / 2));
    }
    execute(&path, &format!("UPDATE locks SET began = began - {}", LONG.as_micros()));
    assert!(show(&store, "a").holder.is_none());
    assert_eq!(renew(&store, &Held::new(&unbound, &grant)), Renewal::Lost);
    assert!(granted(&store, &claim("a", LONG)).token > grant.token);
}

/// The records of `--once-per` are notes, and must last for up to a month.
#[test]
fn note_survives_a_reboot_and_expires_by_the_wall_clock() {
    let (_directory, path) = temp_path();
    let locks = block_on(leasehold::connect(&format!("sqlite:{}", path.display()))).unwrap();
    let write = |kind: &str, text: &str, keep: Duration| {
        let record = Record { label: Some(text.into()), ..Record::default() };
        block_on(locks.write_note("a", kind, &record, keep)).unwrap();
    };
    let read = |kind: &str| block_on(locks.note("a", kind)).unwrap();
    let text = |kind: &str| read(kind).and_then(|note| note.record.label);
    write("done", "on Monday", LONG);
    write("over", "soon", Duration::from_millis(500));
    let other_boot = || execute(&path, "UPDATE locks SET boot = randomblob(16) WHERE boot <> zeroblob(16)");
    other_boot();
    assert_eq!(text("done").as_deref(), Some("on Monday"));
    let left = read("done").unwrap().remaining.unwrap();
    assert!(left <= LONG && left > LONG / 2, "{left:?}");
    let deadline = clock::now().plus(WAIT_TIMEOUT);
    while read("over").is_some() {
        assert!(clock::now() < deadline, "it does not end");
        block_on(clock::sleep(Duration::from_millis(20)));
    }
    // It can still be overwritten and erased.
    write("done", "on Tuesday", LONG);
    other_boot();
    assert_eq!(text("done").as_deref(), Some("on Tuesday"));
    block_on(locks.erase_note("a", "done")).unwrap();
    assert_eq!(text("done"), None);
}

#[test]
fn tokens_grow_after_a_restore_and_after_the_clock_goes_back() {
    let (directory, path) = temp_path();
    let copy = directory.path().join("copy");
    let take = || {
        let store = open(&path);
        let claim = claim("a", LONG);
        let grant = granted(&store, &claim);
        assert_eq!(release(&store, &Held::new(&claim, &grant)), Released::Released);
        grant.token
    };
    let _ = take();
    fs::copy(&path, &copy).unwrap();
    let last = (0..5).map(|_| take()).max().unwrap();
    fs::rename(&copy, &path).unwrap();
    let after = take();
    assert!(after > last, "the copy knew only the first");
    // As if the wall clock had been a year ahead at the last grant.
    let ahead = after.get() + 365 * 24 * 3_600_000_000;
    execute(&path, &format!("UPDATE locks SET token = {ahead}"));
    assert_eq!(take(), FencingToken::new(ahead + 1));
    execute(&path, &format!("UPDATE locks SET token = {}", FencingToken::MAX));
    let error = block_on(open(&path).acquire(&claim("a", LONG))).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
}

#[test]
fn old_tokens_and_tombstones_are_forgotten_and_held_ones_are_not() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let held = claim("held", LONG);
    let _ = granted(&store, &held);
    for number in 0..300 {
        let claim = claim(format!("old-{number}"), LONG);
        let mut held = Held::new(&claim, &granted(&store, &claim));
        held.suspect = true;
        assert_eq!(release(&store, &held), Released::Released);
    }
    let locks = block_on(leasehold::connect(&format!("sqlite:{}", path.display()))).unwrap();
    let write = |kind: &str| block_on(locks.write_note("a", kind, &Record::default(), LONG)).unwrap();
    write("kept");
    write("over");
    // As if the wall clock had moved on since.
    execute(
        &path,
        "UPDATE locks SET expires = expires - 7200000000 WHERE name = CAST('leasehold:note:4:over:a' AS BLOB)",
    );
    execute(&path, "UPDATE locks SET token = 1; UPDATE withdrawn SET until = 0");
    let count = || -> i64 {
        let connection = rusqlite::Connection::open(&path).unwrap();
        let sql = "SELECT (SELECT count(*) FROM locks) + (SELECT count(*) FROM withdrawn)";
        connection.query_row(sql, [], |row| row.get(0)).unwrap()
    };
    let mut submitted = 0;
    while count() > 2 {
        for _ in 0..256 {
            assert_eq!(granted(&store, &held).token, FencingToken::new(1), "what is held stays");
        }
        submitted += 256;
        assert!(submitted < 10_000, "{} rows are left", count());
    }
    // A few more cleanup passes over the remaining rows.
    for _ in 0..1024 {
        let _ = granted(&store, &held);
    }
    assert_eq!(count(), 2);
    assert!(block_on(locks.note("a", "kept")).unwrap().is_some());
}

/// Adds 200 recent names, followed by 3,000 old ones, and returns a function that counts the old ones.
fn add_unused_names(path: &std::path::Path) -> impl Fn() -> i64 {
    execute(
        path,
        "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 3200)
         INSERT INTO locks (name, token)
           SELECT CAST(printf('%04d', n) AS BLOB), iif(n <= 200, 1 << 52, 1) FROM numbers",
    );
    move || {
        let connection = rusqlite::Connection::open(path).unwrap();
        connection.query_row("SELECT count(*) FROM locks WHERE token = 1", [], |row| row.get(0)).unwrap()
    }
}

#[test]
fn short_lived_processes_together_delete_all_old_names() {
    let (_directory, path) = temp_path();
    drop(open(&path));
    let old_names = add_unused_names(&path);
    for _ in 0..7 {
        drop(open(&path));
    }
    assert_eq!(old_names(), 0);
}

#[test]
fn old_names_are_deleted_faster_than_requests_can_add_new_ones() {
    let (_directory, path) = temp_path();
    let (store, held) = (open(&path), claim("held", LONG));
    let old_names = add_unused_names(&path);
    for _ in 0..2_000 {
        let _ = granted(&store, &held);
    }
    assert_eq!(old_names(), 0);
}

/// Exceeds the budget after which a tokio task must yield, which it cannot do while blocking.
const ABOVE_COOP_BUDGET: usize = 200;

#[tokio::test]
async fn opening_in_a_task_outlasts_its_budget() {
    let (_directory, path) = temp_path();
    let opened = tokio::spawn(async move {
        for nth in 0..ABOVE_COOP_BUDGET {
            SqliteStore::open(&path, &Options::default()).unwrap_or_else(|error| panic!("{nth}: {error}"));
        }
    });
    opened.await.unwrap();
}

#[tokio::test]
async fn blocking_api_in_a_task_outlasts_its_budget() {
    let (_directory, path) = temp_path();
    let used = tokio::spawn(async move {
        let locks = leasehold::blocking::connect(&format!("sqlite:{}", path.display())).unwrap();
        let mutex = locks.mutex("a").label("budget");
        for nth in 0..ABOVE_COOP_BUDGET {
            let guard = mutex.try_lock().none_if_busy().unwrap_or_else(|error| panic!("{nth}: {error}"));
            assert_eq!(guard.unwrap().unlock().unwrap(), Released::Released, "{nth}");
        }
    });
    used.await.unwrap();
}
