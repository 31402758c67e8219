//! No call waits forever while a stopped process or a hung disk blocks the gate.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use leasehold::admin::{Query, Severity};
use leasehold::clock;
use leasehold::store::{Acquired, Claim, Name, Store};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold::{Error, ErrorKind};
use leasehold_chaos::eventually;
use pollster::block_on;

use crate::common::{LONG, open, temp_path};

fn claim() -> Claim {
    Claim::new(Name::new("a").unwrap(), clock::claim_id(), LONG)
}

fn block_gate(path: &Path) -> File {
    let gate = File::open(format!("{}-gate", path.display())).unwrap();
    gate.lock().unwrap();
    gate
}

/// The number of descriptors that this process has for the gate.
fn gate_descriptors(path: &Path) -> usize {
    let gate = fs::canonicalize(format!("{}-gate", path.display())).unwrap();
    let open = fs::read_dir("/proc/self/fd").unwrap().flatten();
    open.filter(|entry| fs::read_link(entry.path()).is_ok_and(|target| target == gate)).count()
}

/// Two threads that keep the gate busy: one holds it while the other waits.
struct BusyGate {
    turns: Arc<Turns>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Turns {
    /// The number of turns so far, and whether to stop.
    count: Mutex<(u32, bool)>,
    changed: Condvar,
}

impl BusyGate {
    /// Long enough that polling rarely finds the gate free.
    const TURN: Duration = Duration::from_millis(20);

    fn start(path: &Path) -> Self {
        let turns = Arc::<Turns>::default();
        let threads = [(); 2].map(|()| {
            let (gate, turns) = (File::open(format!("{}-gate", path.display())).unwrap(), turns.clone());
            thread::spawn(move || {
                while turns.should_continue() {
                    gate.lock().unwrap();
                    let turn = turns.begin();
                    block_on(clock::sleep(Self::TURN));
                    gate.unlock().unwrap();
                    turns.wait_for_next(turn);
                }
            })
        });
        let busy = Self { turns, threads: threads.into() };
        eventually("both had a turn", || busy.count() >= 2);
        busy
    }

    fn count(&self) -> u32 {
        self.turns.count.lock().unwrap().0
    }
}

impl Turns {
    fn should_continue(&self) -> bool {
        !self.count.lock().unwrap().1
    }

    fn begin(&self) -> u32 {
        let mut count = self.count.lock().unwrap();
        count.0 += 1;
        self.changed.notify_all();
        count.0
    }

    fn wait_for_next(&self, turn: u32) {
        let count = self.count.lock().unwrap();
        drop(self.changed.wait_while(count, |(count, ends)| *count == turn && !*ends).unwrap());
    }
}

impl Drop for BusyGate {
    fn drop(&mut self) {
        self.turns.count.lock().unwrap().1 = true;
        self.turns.changed.notify_all();
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
    }
}

#[track_caller]
fn assert_names_gate(error: &Error, path: &Path) {
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains(&format!("fuser -v '{}-gate'", path.display())), "{error}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn opening_reading_and_writing_time_out_at_a_blocked_gate() {
    let (_directory, path) = temp_path();
    let (_other_folder, other) = temp_path();
    let store = open(&path);
    assert!(matches!(block_on(store.acquire(&claim())).unwrap(), Acquired::Granted(_)));
    let late = Claim::new(Name::new("b").unwrap(), clock::claim_id(), LONG);

    let gate = block_gate(&path);
    let opening = thread::spawn({
        let path = path.clone();
        move || SqliteStore::open(&path, &Options::default()).map(drop)
    });
    // The descriptors of the test, the store and the opening thread.
    eventually("the thread waits at the gate", || gate_descriptors(&path) == 3);
    drop(open(&other));
    assert!(!opening.is_finished(), "another file was opened at the same time");
    // Opening does not block the executor.
    let url = format!("sqlite:{}", path.display());
    let connected =
        clock::timeout_at(clock::now().plus(Duration::from_millis(100)), leasehold::connect(&url));
    assert!(block_on(connected).is_none());
    assert!(!opening.is_finished());

    thread::scope(|scope| {
        let written = scope.spawn(|| block_on(store.acquire(&late)).unwrap_err());
        let read = scope.spawn(|| {
            loop {
                // Reads succeed until the store's thread blocks at the gate.
                match block_on(store.inspect(&Query::One(late.name.clone()))) {
                    Ok(_) => block_on(clock::sleep(Duration::from_millis(1))),
                    Err(error) => return error,
                }
            }
        });
        let found = scope.spawn(|| block_on(leasehold::admin::diagnose(&url)));
        assert_names_gate(&written.join().unwrap(), &path);
        assert_names_gate(&read.join().unwrap(), &path);
        let found = found.join().unwrap();
        assert!(found.len() == 1 && found[0].severity == Severity::Failure, "{found:?}");
        assert!(found[0].found.contains("-gate"), "{found:?}");
    });
    assert_names_gate(&opening.join().unwrap().unwrap_err(), &path);
    // One opening thread remains: it blocks in the kernel and cannot be cancelled.
    eventually("the cancelled threads exit", || gate_descriptors(&path) == 3);

    drop(gate);
    eventually("the blocked thread exits", || gate_descriptors(&path) == 1);
    // A request that failed as `Unavailable` must not run later.
    let page = block_on(store.inspect(&Query::One(late.name.clone()))).unwrap();
    assert!(page.items[0].holder.is_none(), "{page:?}");
    assert!(matches!(block_on(open(&path).acquire(&late)).unwrap(), Acquired::Granted(_)));
}

#[test]
fn opening_does_not_starve_at_a_busy_gate() {
    const PAIRS: u32 = 4;
    // Usually four, plus fifty for each second that a thread stalls. Polling alone needs dozens per thread.
    const TURNS_PER_PAIR: u32 = 40;
    let (_directory, path) = temp_path();
    let mut stores = vec![open(&path)];
    let busy = BusyGate::start(&path);
    let before = busy.count();
    for _ in 0..PAIRS {
        // Only one of the two blocks in the kernel.
        let pair = [path.clone(), path.clone()].map(|path| thread::spawn(move || open(&path)));
        stores.extend(pair.map(|opening| opening.join().unwrap()));
    }
    let turns = busy.count() - before;
    println!("{turns} turns of others while {PAIRS} pairs opened the file");
    assert!(turns <= PAIRS * TURNS_PER_PAIR, "{turns} turns of others while {PAIRS} pairs opened the file");
}

#[test]
fn diagnose_runs_its_read_only_checks_at_a_blocked_gate() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let gate = block_gate(&path);
    let found = block_on(store.diagnose());
    let severity = |check: &str| found.iter().find(|finding| finding.check == check).map(|it| it.severity);
    assert_eq!(severity("round trip"), Some(Severity::Failure), "{found:?}");
    assert_eq!(severity("integrity"), Some(Severity::Good), "{found:?}");
    drop(gate);
    let found = block_on(store.diagnose());
    let round_trip = found.iter().find(|finding| finding.check == "round trip").unwrap();
    assert_eq!(round_trip.severity, Severity::Good, "{found:?}");
}

#[test]
fn opening_a_new_file_waits_for_a_writer_that_lacks_the_gate() {
    let (_directory, path) = temp_path();
    let writer = rusqlite::Connection::open(&path).unwrap();
    writer.execute_batch("BEGIN IMMEDIATE").unwrap();
    let started = clock::now();
    let error = SqliteStore::open(&path, &Options::default()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(clock::now().since(started) >= Duration::from_secs(2), "it did not wait: {error}");
    drop(writer);
    open(&path);
}
