//! The stores that need no server.

use std::sync::Arc;
use std::time::Duration;

use leasehold::clock;
use leasehold::store::Store;
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::sqlite::{Options, SqliteStore};

use crate::conformance::check_clauses;
use crate::machine::{Machine, Running};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_the_contract() {
    let directory = tempfile::tempdir().unwrap();
    let open = |name: &str| SqliteStore::open(&directory.path().join(name), &Options::default()).unwrap();
    assert_eq!(open("guarantees").guarantees().frees_at_process_death, cfg!(unix));
    check_clauses(async |clause| Arc::new(open(clause)) as _).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_keeps_the_contract() {
    check_clauses(async |_| Arc::new(MemoryStore::new()) as _).await;
}

#[test]
fn lease_runs_down_while_no_process_is_alive() {
    let machine = Machine::native();
    let before = clock::now();
    let line = machine.exits(0, &["acquire", "x", "--ttl", "10m"]);
    // A clock that starts with each process would not count this.
    pollster::block_on(clock::sleep(Duration::from_secs(2)));
    let left = Duration::from_millis(machine.show()["holder"]["remaining_ms"].as_u64().unwrap());
    let used = Duration::from_secs(600).saturating_sub(left);
    assert!(used >= Duration::from_secs(2) && used <= clock::now().since(before), "{used:?}");
    machine.exits(124, &["acquire", "--ttl=30s", "x", "-n"]);
    machine.exits(0, &["release", line.trim().rsplit('\t').next().unwrap()]);
    machine.exits(0, &["acquire", "--ttl=30s", "x", "-n"]);
}

/// Each machine adds to a number in a file several times, under the lock `x`.
pub(crate) fn count_together(machines: &[&Machine]) {
    const ROUNDS: usize = 4;
    let count = machines[0].path("count");
    std::fs::write(&count, "0").unwrap();
    let runs: Vec<Running> = std::iter::repeat_n(machines, ROUNDS)
        .flatten()
        .map(|machine| Running::start(machine.job(&["-w", "60s"], "counter").env("COUNT", &count)))
        .collect();
    for run in runs {
        run.exits(0);
    }
    assert_eq!(std::fs::read_to_string(count).unwrap(), (ROUNDS * machines.len()).to_string());
}

#[test]
fn processes_exclude_each_other() {
    let machine = Machine::native();
    count_together(&[&machine, &machine]);
}

#[test]
fn absolute_path_works_in_every_spelling() {
    let machine = Machine::native();
    machine.exits(0, &["acquire", "x", "--ttl", "10m"]);
    let path = machine.path("locks.db").display().to_string();
    let slashes = path.replace('\\', "/");
    for store in [format!("sqlite:{path}"), format!("sqlite:///{}", slashes.trim_start_matches('/'))] {
        Machine::native().with_store(&store).exits(124, &["acquire", "--ttl=30s", "x", "-n"]);
    }
}

#[test]
fn doctor_finds_no_fault_and_processes_agree_on_the_boot() {
    let machine = Machine::native();
    let boot =
        || machine.exits(0, &["doctor"]).lines().find(|line| line.contains("boot id")).unwrap().to_owned();
    assert_eq!(boot(), boot());
}
