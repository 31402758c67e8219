//! One restore. Each kind of lock has two names: the waiters of `KIND-processes` are separate processes, and those
//! of `KIND-tasks` are tasks of one process.

use std::ops::Range;
use std::time::Duration;

use leasehold::admin::Handle;
use leasehold::store::{Renewal, Ticket};
use leasehold::{ErrorKind, Guard, Locks, Mode, Status};
use leasehold_chaos::eventually;
use leasehold_chaos::site::Kind;
use pollster::block_on;
use tempfile::NamedTempFile;

use super::backups;
use super::journal::{Journal, PERMITS};
use super::waiters::{self, PROCEED};
use crate::support::faults::client_process::ClientProcess;
use crate::support::faults::{HOUR, connect, in_time, lock};

/// Per lock. On etcd, only a waiter behind eight keys keeps a copy of the queue, and only one that returns behind
/// eight keys consults its copy. With twice that number, some waiter does both.
const WAITERS: usize = 16;
/// How many of them a backup shows.
const EARLY_WAITERS: usize = 3;
/// The number of grants between the backup and the other waiters. Each is two writes, so a restored store does not
/// reach the revisions that those waiters have seen while they queue again.
const FORGOTTEN_GRANTS: usize = 120;

const EXCLUSIVE: [&str; 4] = ["mutex-processes", "mutex-tasks", "election-processes", "election-tasks"];
const SHARED: [&str; 4] = ["semaphore-processes", "semaphore-tasks", "rw-processes", "rw-tasks"];
const HANDED_OVER: [&str; 2] = ["handle-processes", "handle-tasks"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Restored {
    Backup,
    Empty,
}

pub(super) fn run(kind: Kind, options: &str, restored: Restored) {
    let (mut site, folder) = (backups::start(kind), tempfile::tempdir().unwrap());
    let (url, backup) = (site.url_with(options), folder.path().join("backup"));
    let file = NamedTempFile::new().unwrap();
    let journal = Journal(file.path().into());
    let locks = connect(&url);
    let guarded = [&EXCLUSIVE[..], if locks.guarantees().all_modes { &SHARED } else { &[] }].concat();
    let all = [&guarded[..], &HANDED_OVER].concat();

    let old_holders: Vec<Guard> = guarded.iter().map(|name| hold_whole(&locks, name)).collect();
    let mut clients = Clients::start(&url, &journal);
    clients.queue(&guarded, 0..EARLY_WAITERS);
    let handles = hand_over_twice(&url, || {
        if restored == Restored::Backup {
            backups::back_up(&site, &backup);
        }
    });
    for _ in 0..FORGOTTEN_GRANTS {
        block_on(lock(&locks.mutex("forgotten")).unlock()).unwrap();
    }
    clients.queue(&guarded, EARLY_WAITERS..WAITERS);
    clients.queue(&HANDED_OVER, 0..WAITERS);
    journal.assert_no_problem();
    // The journal takes every grant for one after the restore.
    for guard in &old_holders {
        assert_ne!(guard.status(), Status::Lost, "{} was lost before the restore", guard.name());
    }

    backups::restore(&mut site, &backup);
    // No new client connects before these grants, because it could set the store up for the running ones.
    drop(old_holders);
    journal.wait_until("a waiter gets the lock", &guarded, |_, tally| tally.entered > 0);
    let newcomer = connect(&url);
    for handles in &handles {
        handles.check(&newcomer, restored, &journal);
    }

    // The first holders stay until all waiters have returned, where the store can count them.
    let is_counted = newcomer.guarantees().fifo;
    journal.wait_until("the lock is held and the other waiters are queued", &all, |name, tally| {
        let claims = || block_on(newcomer.show(name)).map_or(0, |it| it.queue.len() + it.holders().count());
        tally.entered > 0 && (!is_counted || claims() >= WAITERS)
    });
    clients.processes.iter_mut().for_each(|process| process.order(PROCEED));
    journal.wait_until("all waiters are served", &all, |name, tally| {
        let successors = usize::from(restored == Restored::Backup && HANDED_OVER.contains(&name));
        tally.left == WAITERS + successors
    });
    journal.assert_no_problem();
}

fn hold_whole(locks: &Locks, name: &str) -> Guard {
    let all_permits = Mode::Permit { count: PERMITS, of: PERMITS };
    lock(&locks.mutex(name).mode(if name.starts_with("semaphore") { all_permits } else { Mode::Exclusive }))
}

struct Clients<'a> {
    /// One for each waiter's number, and a last one for all tasks.
    processes: Vec<ClientProcess>,
    journal: &'a Journal,
}

impl<'a> Clients<'a> {
    fn start(url: &str, journal: &'a Journal) -> Self {
        Self { processes: (0..=WAITERS).map(|_| waiters::start(url, journal)).collect(), journal }
    }

    /// Starts the waiters with these numbers, one after the other.
    fn queue(&mut self, names: &[&str], numbers: Range<usize>) {
        for number in numbers {
            for name in names {
                let process = if name.ends_with("-tasks") { WAITERS } else { number };
                self.processes[process].order(&format!("{name} {number}"));
            }
            self.journal.wait_until("a waiter is queued", names, |_, tally| tally.queued > number);
            self.journal.assert_no_problem();
        }
    }
}

/// Two successive holds of a lock. At the time of the backup, the second still waited behind the first.
struct Handles {
    first: Handle,
    second: Handle,
}

/// The claims have a client of their own, which is closed afterwards. A running client could keep their restored
/// keys alive, which is why the manual says to restart clients after a restore of etcd or Consul.
fn hand_over_twice(url: &str, back_up: impl FnOnce()) -> Vec<Handles> {
    let locks = connect(url);
    let hand_over = |guard: Guard| {
        block_on(guard.extend(HOUR)).unwrap();
        block_on(guard.hand_over()).unwrap()
    };
    let firsts = HANDED_OVER.map(|name| hand_over(lock(&locks.mutex(name))));
    let seconds = HANDED_OVER.map(|name| {
        let (queued, is_queued) = std::sync::mpsc::channel();
        // The TTL limits how long the restored claim can delay the waiters.
        let mutex = locks.mutex(name).ttl(Duration::from_secs(15)).on_wait(move |_: &Ticket| {
            let _ = queued.send(());
        });
        let waiter = std::thread::spawn(move || in_time("the first handle is released", mutex.lock()));
        eventually("the second claim is queued", || is_queued.try_recv().is_ok());
        waiter
    });
    back_up();
    let handles = firsts.into_iter().zip(seconds).map(|(first, waiter)| {
        block_on(locks.release(&first)).unwrap();
        Handles { first, second: hand_over(waiter.join().unwrap().unwrap()) }
    });
    let handles = handles.collect();
    block_on(locks.close());
    handles
}

impl Handles {
    /// A backup brings the first hold back, and a new claim takes it over. The second handle is void in any case.
    fn check(&self, locks: &Locks, restored: Restored, journal: &Journal) {
        let name = self.first.name().to_string();
        let take_over = |handle| block_on(locks.mutex(&name).take_over(handle));
        let is_lost =
            |taken: &leasehold::Result<Guard>| matches!(taken, Err(it) if it.kind() == ErrorKind::Lost);

        let successor = take_over(&self.first);
        match (restored, &successor) {
            (Restored::Backup, Ok(_)) => journal.entered(&name, Mode::Exclusive),
            (Restored::Empty, taken) if is_lost(taken) => {}
            (_, taken) => journal.failed(&name, &format!("taking over the first handle gave {taken:?}")),
        }
        let renewal = block_on(locks.renew(&self.second, HOUR));
        if !matches!(renewal, Ok(Renewal::Lost)) {
            journal.failed(&name, &format!("renewing the second handle gave {renewal:?}"));
        }
        let taken = take_over(&self.second);
        if !is_lost(&taken) {
            journal.failed(&name, &format!("taking over the second handle gave {taken:?}"));
        }
        block_on(locks.release(&self.second)).unwrap();
        if restored == Restored::Backup && successor.is_ok() {
            journal.left(&name, Mode::Exclusive);
        }
    }
}
