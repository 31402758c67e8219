//! A file to which all processes append what they see, so that its lines are in the order of the events.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use leasehold::{Mode, clock};
use pollster::block_on;

use crate::support::faults::ms;

pub(super) const PERMITS: u32 = 2;
/// How long the journal may stay unchanged during a wait. A restored claim can block a lock for a whole lease.
const PATIENCE: Duration = Duration::from_secs(70);

#[derive(Clone)]
pub(super) struct Journal(pub(super) PathBuf);

/// What the journal says about one lock.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) queued: usize,
    pub(super) entered: usize,
    pub(super) left: usize,
    inside: Vec<String>,
    /// The largest group of holders that should have excluded each other.
    conflict: Vec<String>,
    failures: Vec<String>,
}

impl Journal {
    pub(super) fn queued(&self, lock: &str) {
        self.append(lock, "queued", "");
    }

    /// Records a hold, after its grant.
    pub(super) fn entered(&self, lock: &str, mode: Mode) {
        self.append(lock, "entered", role(mode));
    }

    /// Records the end of a hold, before its release.
    pub(super) fn left(&self, lock: &str, mode: Mode) {
        self.append(lock, "left", role(mode));
    }

    pub(super) fn failed(&self, lock: &str, why: &str) {
        self.append(lock, "failed", &why.replace('\n', " "));
    }

    fn append(&self, lock: &str, event: &str, detail: &str) {
        let mut file = OpenOptions::new().append(true).open(&self.0).unwrap();
        file.write_all(format!("{lock} {event} {detail}\n").as_bytes()).unwrap();
    }

    fn tallies(&self) -> BTreeMap<String, Tally> {
        let mut tallies = BTreeMap::<String, Tally>::new();
        let text = fs::read_to_string(&self.0).unwrap();
        // The last line may still be being written.
        for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            let [lock, event, detail] = line.splitn(3, ' ').collect::<Vec<_>>().try_into().unwrap();
            tallies.entry(lock.into()).or_default().add(event, detail);
        }
        tallies
    }

    /// Waits until `is_done` has been true for each of the locks. If all progress stops, records a failure for
    /// the others and returns, so that one stalled lock does not hide what happens to the rest.
    pub(super) fn wait_until(&self, what: &str, locks: &[&str], is_done: impl Fn(&str, &Tally) -> bool) {
        let (mut open, mut length, mut deadline) = (locks.to_vec(), 0, clock::now().plus(PATIENCE));
        while !open.is_empty() && clock::now() < deadline {
            block_on(clock::sleep(ms(50)));
            let mut tallies = self.tallies();
            open.retain(|lock| !is_done(lock, tallies.entry((*lock).into()).or_default()));
            let new_length = fs::metadata(&self.0).unwrap().len();
            if new_length > length {
                length = new_length;
                deadline = clock::now().plus(PATIENCE);
            }
        }
        for lock in open {
            self.failed(lock, &format!("timed out waiting until {what}"));
        }
    }

    #[track_caller]
    pub(super) fn assert_no_problem(&self) {
        let mut problems = Vec::new();
        for (lock, Tally { entered, conflict, failures, .. }) in self.tallies() {
            if !conflict.is_empty() {
                problems.push(format!("{lock}: {} holders at once: {}", conflict.len(), conflict.join(" ")));
            }
            problems.extend(failures.iter().map(|why| format!("{lock}: {why} ({entered} grants in all)")));
        }
        assert!(problems.is_empty(), "{}", problems.join("\n"));
    }
}

impl Tally {
    fn add(&mut self, event: &str, detail: &str) {
        match event {
            "queued" => self.queued += 1,
            "entered" => {
                self.entered += 1;
                self.inside.push(detail.into());
                if !may_share(&self.inside) && self.inside.len() > self.conflict.len() {
                    self.conflict.clone_from(&self.inside);
                }
            }
            "left" => {
                self.left += 1;
                self.inside.remove(self.inside.iter().position(|role| role == detail).unwrap());
            }
            _ => self.failures.push(detail.into()),
        }
    }
}

fn role(mode: Mode) -> &'static str {
    match mode {
        Mode::Exclusive => "exclusive",
        Mode::Shared => "reader",
        _ => "permit",
    }
}

fn may_share(roles: &[String]) -> bool {
    let all_are = |wanted: &str| roles.iter().all(|role| role == wanted);
    roles.len() == 1 || all_are("reader") || all_are("permit") && roles.len() <= PERMITS as usize
}
