//! Processes connect, close, fork, lock, read the store's files and are killed, all at once.
//!
//! `LEASEHOLD_TEST_FORKS` sets the length, and `LEASEHOLD_TEST_SEED` the choices; the system decides the timing.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use leasehold::stores::sqlite::{Options, SqliteStore, suspend_for_fork};
use leasehold::{Locks, Released, Result, clock};
use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::history::{Caller, Event, Kind, Log, Share, check};
use pollster::block_on;
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, waitpid};

use crate::common::{LONG, read_all_files, until};
use crate::support::fork::{die, fork_now, preload};
use crate::support::own_process::{rerun, test_path};
use crate::support::processes::Process;

const FORKED: &str = "forked";
const REFUSED: &str = "refused";

fn pause(random: &mut Rng, most_micros: u64) {
    block_on(clock::sleep(Duration::from_micros(random.u64(..most_micros))));
}

/// What the threads and children of one process share.
struct Actor {
    path: PathBuf,
    log: Log,
}

impl Actor {
    fn connect(&self) -> Result<Locks> {
        Locks::over(Arc::new(SqliteStore::open(&self.path, &Options::default())?))
    }

    fn report(&self, outcome: Result<()>) {
        if let Err(error) = outcome {
            self.log.record(Kind::Failed(error.to_string()));
        }
    }

    /// Holds one of two locks for a moment. If it `may_exit`, the process sometimes ends without releasing it.
    fn hold(&self, locks: &Locks, task: usize, may_exit: bool, random: &mut Rng) -> Result<()> {
        let caller = Caller { client: std::process::id() as usize, lock: random.usize(..2), task };
        let (mutex, asked) = (locks.mutex(caller.lock.to_string()), boot_nanos());
        let guard = block_on(mutex.lock())?;
        let (start, token) = (boot_nanos(), guard.fencing_token().get());
        pause(random, 2_000);
        // Recorded afterwards, so that the history of a killed process promises nothing beyond its death.
        let end = boot_nanos();
        self.log.record_at(start, Kind::Granted { caller, share: Share::Exclusive, token, asked });
        self.log.record_at(start, Kind::Lease(caller, end));
        self.log.record_at(end, Kind::Ended(caller));
        if may_exit && random.bool() {
            die();
        }
        let released = block_on(guard.unlock())?;
        if released != Released::Released {
            self.log.record(Kind::Failed(format!("{caller} lost its lock: {released:?}")));
        }
        Ok(())
    }

    /// Forks a child that connects and takes a lock. It may refuse only if the fork was not announced.
    fn fork(&self, random: &mut Rng) {
        let (is_announced, mut childs_random) = (random.u8(..8) > 0, random.fork());
        let suspended = is_announced.then(suspend_for_fork);
        let child = fork_now();
        drop(suspended);
        let Some(child) = child else {
            match self.connect() {
                Err(error) if !is_announced && error.to_string().contains("fork") => {
                    self.log.record(Kind::Note(REFUSED.into()));
                }
                locks => self.report(locks.and_then(|locks| self.hold(&locks, 0, true, &mut childs_random))),
            }
            die();
        };
        let (_, status) = waitpid(Some(child), WaitOptions::empty()).unwrap().unwrap();
        self.log.record(match status.terminating_signal().and_then(Signal::from_named_raw) {
            Some(Signal::KILL) => Kind::Note(FORKED.into()),
            _ => Kind::Failed(format!("a child ended with {status:?}")),
        });
    }
}

/// The entry point of the processes. Does nothing when run as a test.
#[test]
fn actor() {
    let Ok(seed) = std::env::var("LEASEHOLD_TEST_TASK") else { return };
    let path = PathBuf::from(std::env::var("LEASEHOLD_TEST_PATH").unwrap());
    let state = path.parent().unwrap().to_owned();
    // Not on this thread's stack, which a child of another thread reuses for the threads that it starts.
    let actor = &*Box::leak(Box::new(Actor { path, log: Log::open(&state.with_file_name("history")) }));
    std::panic::set_hook(Box::new(|panic| actor.log.record(Kind::Failed(panic.to_string()))));
    let kept = actor.connect().inspect_err(|error| actor.report(Err(error.clone()))).unwrap();
    let steps: [&(dyn Fn(&mut Rng) + Sync); 4] = [
        &|random| actor.fork(random),
        &|random| actor.report(actor.connect().and_then(|locks| actor.hold(&locks, 1, false, random))),
        &|random| actor.report(actor.hold(&kept, 2, false, random)),
        &|_| read_all_files(&state),
    ];
    let mut random = Rng::with_seed(seed.parse().unwrap());
    thread::scope(|scope| {
        for step in steps {
            let mut random = random.fork();
            scope.spawn(move || {
                loop {
                    step(&mut random);
                    pause(&mut random, 20_000);
                }
            });
        }
        let _ = std::io::stdin().read_line(&mut String::new());
        std::process::exit(0);
    });
}

/// An actor and its child. Both are killed on drop.
struct Family(Process);

impl Family {
    fn start(library: &Path, path: &Path, seed: u64) -> Self {
        let mut command = rerun(test_path!("actor"));
        command.env("LD_PRELOAD", library).process_group(0);
        Self(Process::start_by(&mut command, &seed.to_string(), path, LONG))
    }
}

impl Drop for Family {
    fn drop(&mut self) {
        if thread::panicking() {
            let pid = self.0.child.id().to_string();
            let columns = "pid,stat,etime,wchan:24,comm";
            let _ = Command::new("ps").args(["-L", "-o", columns, "--pid", &pid, "--ppid", &pid]).status();
            println!("exit status of actor {pid}: {:?}", self.0.child.try_wait());
        }
        let _ = kill_process_group(Pid::from_child(&self.0.child), Signal::KILL);
    }
}

fn notes(events: &[Event], text: &str) -> u64 {
    events.iter().filter(|event| matches!(&event.kind, Kind::Note(note) if note == text)).count() as u64
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[test]
#[cfg_attr(any(not(target_os = "linux"), leasehold_posix), ignore = "needs Linux")]
fn forks_backups_and_kills_leave_one_holder_and_an_intact_file() {
    let (seed, wanted) = (setting("LEASEHOLD_TEST_SEED", 1), setting("LEASEHOLD_TEST_FORKS", 40));
    println!("seed {seed}");
    let (directory, mut random) = (tempfile::tempdir().unwrap().keep(), Rng::with_seed(seed));
    println!("the history and the database stay in {} if the test fails", directory.display());
    let (path, library) = (directory.join("state/locks.db"), preload(&directory));
    let mut log = Log::open(&directory.join("history"));
    let mut families = [(); 2].map(|()| Family::start(&library, &path, random.u64(..)));
    let (mut read, mut forks, mut kills, mut has_failed) = (0, 0, 0, false);
    while forks < wanted && !has_failed {
        let next_kill = forks + random.u64(1..20);
        until(|| {
            for Family(actor) in &mut families {
                assert_eq!(actor.child.try_wait().unwrap(), None, "an actor has ended by itself");
            }
            let new = &log.events()[read..];
            has_failed |= new.iter().any(|event| matches!(event.kind, Kind::Failed(_)));
            (read, forks) = (read + new.len(), forks + notes(new, FORKED));
            has_failed || forks >= next_kill
        });
        families[random.usize(..2)] = Family::start(&library, &path, random.u64(..));
        kills += 1;
    }
    drop(families);
    let (report, refused) = (check(log.events()), notes(log.events(), REFUSED));
    let connection = rusqlite::Connection::open(&path).unwrap();
    let integrity = connection.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0));
    println!("{forks} forks, {refused} refusals, {kills} kills, {} holds, file: {integrity:?}", report.holds);
    assert_eq!(report.violations, []);
    assert_eq!(integrity.unwrap(), "ok");
    assert!(report.holds as u64 >= wanted / 2);
    // A killed child may still be creating a file.
    let _ = std::fs::remove_dir_all(directory);
}
