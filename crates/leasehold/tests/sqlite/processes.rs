//! The embedded store across processes: killed, stopped, in containers, on full and read-only disks.
//!
//! The child processes are this program running [`another_process`]. The tests need permission to create
//! namespaces with `unshare`.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use leasehold::Error;
use leasehold::admin::{Query, Severity};
use leasehold::clock;
use leasehold::store::{Acquired, Binding, Claim, Grant, Held, Name, Store};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold::{FencingToken, Released};
use pollster::block_on;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::common::{LONG, beside, open, temp_path};
use crate::support::own_process::test_path;
use crate::support::processes::{Process, WAIT_TIMEOUT, send_to_parent};

fn claim(name: &str, ttl: Duration) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), ttl)
}

/// Submits a new claim for `a`.
fn attempt(store: &SqliteStore) -> Option<Grant> {
    match block_on(store.acquire(&claim("a", LONG))).unwrap() {
        Acquired::Granted(grant) => Some(grant),
        _ => None,
    }
}

#[track_caller]
fn attempt_until_granted(store: &SqliteStore) -> Grant {
    let start = clock::now();
    loop {
        assert!(clock::now().since(start) < WAIT_TIMEOUT, "it is never granted");
        match attempt(store) {
            Some(grant) => return grant,
            None => block_on(clock::sleep(Duration::from_millis(5))),
        }
    }
}

pub(crate) const OTHER: &str = test_path!("another_process");

/// The entry point of the child processes. Does nothing when run as a test.
#[test]
fn another_process() {
    let Ok(task) = std::env::var("LEASEHOLD_TEST_TASK") else { return };
    let path = PathBuf::from(std::env::var("LEASEHOLD_TEST_PATH").unwrap());
    let ttl = Duration::from_millis(std::env::var("LEASEHOLD_TEST_TTL_MS").unwrap().parse().unwrap());
    match task.as_str() {
        "hold" => hold(&path, ttl, false),
        "hold with child" => hold(&path, ttl, true),
        "count" => count(&path),
        "fill" => fill(&path),
        "fill and diagnose" => fill_and_diagnose(&path),
        "leave" => leave(&path, ttl),
        "snapshot" => snapshot(&path),
        "open" => match SqliteStore::open(&path, &Options::default()) {
            Ok(_) => send_to_parent("opened"),
            Err(error) => say_error(&error),
        },
        other => panic!("{other}"),
    }
}

fn say_error(error: &Error) {
    send_to_parent(&format!("{:?}: {error}", error.kind()));
}

fn hold(path: &Path, ttl: Duration, with_child: bool) {
    let store = open(path);
    match block_on(store.acquire(&claim("a", ttl))).unwrap() {
        Acquired::Granted(grant) => send_to_parent(&format!("held {}", grant.token)),
        other => return send_to_parent(&format!("{other:?}")),
    }
    if with_child {
        let liveness_file = store.liveness_file().unwrap().try_clone().unwrap();
        #[expect(clippy::zombie_processes, reason = "the test kills it after this process is dead")]
        let child =
            Command::new("sleep").arg("1000").stdin(liveness_file).stderr(Stdio::null()).spawn().unwrap();
        send_to_parent(&child.id().to_string());
    }
    let _ = std::io::stdin().read_line(&mut String::new());
}

/// Adds one to the number in a file, many times, each under the lock.
fn count(path: &Path) {
    let (store, file) = (open(path), path.with_extension("count"));
    let mut last = FencingToken::new(0);
    for _ in 0..50 {
        let claim = claim("a", LONG);
        let grant = loop {
            if let Acquired::Granted(grant) = block_on(store.acquire(&claim)).unwrap() {
                break grant;
            }
        };
        assert!(grant.token > last);
        last = grant.token;
        let number: u64 = fs::read_to_string(&file).unwrap().parse().unwrap();
        fs::write(&file, (number + 1).to_string()).unwrap();
        assert_eq!(block_on(store.release(&Held::new(&claim, &grant))).unwrap(), Released::Released);
    }
    send_to_parent("counted");
}

/// Takes locks until the disk is full, then reports whether the first is still held.
fn fill(path: &Path) {
    let store = open(path);
    let record: std::sync::Arc<str> = format!("{{\"label\":\"{}\"}}", "x".repeat(4000)).into();
    for number in 0.. {
        let claim = claim(&number.to_string(), LONG).with_record(record.clone());
        if let Err(error) = block_on(store.acquire(&claim)) {
            say_error(&error);
            break;
        }
    }
    let view = block_on(store.inspect(&Query::One(Name::new("0").unwrap()))).unwrap();
    send_to_parent(if view.items[0].holder.is_some() { "still held" } else { "lost" });
}

/// Fills the disk, then prints the failed checks and the error of a claim.
fn fill_and_diagnose(path: &Path) {
    let store = open(path);
    let mut rest = fs::File::create(path.with_extension("rest")).unwrap();
    while rest.write(&[0; 4096]).is_ok() {}
    let failed = block_on(store.diagnose()).into_iter().filter(|found| found.severity == Severity::Failure);
    send_to_parent(
        &failed.map(|found| format!("{}: {}", found.check, found.found)).collect::<Vec<_>>().join("; "),
    );
    say_error(&block_on(store.acquire(&claim("a", LONG))).unwrap_err());
}

/// Takes a lock that is bound to no process.
fn leave(path: &Path, ttl: Duration) {
    let unbound = claim("a", ttl).with_binding(Binding::Expiry);
    match block_on(open(path).acquire(&unbound)).unwrap() {
        Acquired::Granted(grant) => send_to_parent(&format!("held {}", grant.token)),
        other => send_to_parent(&format!("{other:?}")),
    }
}

#[test]
fn killed_holders_lock_is_free_immediately() {
    let (directory, path) = temp_path();
    let store = open(&path);
    let mut holder = Process::start(OTHER, "hold", &path, LONG);
    let token = holder.token();
    assert!(attempt(&store).is_none());
    holder.kill();
    assert!(attempt(&store).expect("it is dead").token > token);
    // The next store to open removes the dead process's file.
    let live = || fs::read_dir(directory.path().join("locks.db-live")).unwrap().count();
    assert_eq!(live(), 2);
    let _third = open(&path);
    assert_eq!(live(), 2, "ours, the third's, and not that of the dead");
}

#[test]
fn a_stopped_holder_keeps_its_lock_until_its_ttl_and_not_longer() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let (before, ttl) = (clock::now(), Duration::from_secs(2));
    let mut holder = Process::start(OTHER, "hold", &path, ttl);
    let token = holder.token();
    holder.signal(Signal::STOP);
    let grant = attempt_until_granted(&store);
    assert!(clock::now().since(before) >= ttl, "it was freed early");
    assert!(grant.token > token);
    holder.signal(Signal::CONT);
}

#[test]
fn lock_stays_held_until_the_holders_child_is_dead_too() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let mut holder = Process::start(OTHER, "hold with child", &path, LONG);
    let _token = holder.token();
    let child = Pid::from_raw(holder.line().parse().unwrap()).unwrap();
    holder.kill();
    assert!(attempt(&store).is_none(), "the child lives");
    kill_process(child, Signal::KILL).unwrap();
    // It is not our child, so we cannot wait for its exit.
    let _ = attempt_until_granted(&store);
}

/// Four processes count to 200. `meanwhile` runs after the first two have started.
fn count_together(meanwhile: impl FnOnce(&Path)) {
    let (_directory, path) = temp_path();
    let file = path.with_extension("count");
    fs::write(&file, "0").unwrap();
    let mut all: Vec<_> = (0..2).map(|_| Process::start(OTHER, "count", &path, LONG)).collect();
    meanwhile(&path);
    all.extend((0..2).map(|_| Process::start(OTHER, "count", &path, LONG)));
    for process in &mut all {
        assert_eq!(process.line(), "counted");
    }
    assert_eq!(fs::read_to_string(&file).unwrap(), "200");
}

#[test]
fn processes_exclude_each_other() {
    count_together(|_| ());
}

#[test]
fn processes_exclude_each_other_after_the_gate_is_deleted() {
    count_together(|path| {
        let gate = path.with_file_name("locks.db-gate");
        let start = clock::now();
        while fs::remove_file(&gate).is_err() {
            assert!(clock::now().since(start) < WAIT_TIMEOUT, "no gate was made");
            block_on(clock::sleep(Duration::from_millis(1)));
        }
    });
}

#[test]
fn processes_can_create_the_database_concurrently() {
    for _ in 0..5 {
        let (_directory, path) = temp_path();
        let mut all: Vec<_> = (0..8).map(|_| Process::start(OTHER, "open", &path, LONG)).collect();
        for process in &mut all {
            assert_eq!(process.line(), "opened");
        }
    }
}

#[test]
#[ignore = "needs namespaces"]
fn containers_with_their_own_pids_exclude_each_other() {
    let container = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"];
    let (_directory, path) = temp_path();
    let mut first = Process::start_in(&container, OTHER, "hold", &path, LONG);
    let token = first.token();
    let mut second = Process::start_in(&container, OTHER, "hold", &path, LONG);
    assert!(second.line().starts_with("Busy"), "both are process 1 or 2 of their container");
    first.kill();
    // The container's process dies with `unshare`, a little after it.
    assert!(attempt_until_granted(&open(&path)).token > token);
}

#[test]
#[ignore = "needs namespaces"]
fn containers_with_their_own_clock_agree_on_the_time_left() {
    let (_directory, path) = temp_path();
    for offset in ["1000000", "-50"] {
        let container =
            ["unshare", "--map-root-user", "--time", "--boottime", offset, "--fork", "--kill-child"];
        let mut holder = Process::start_in(&container, OTHER, "hold", &path, LONG);
        let _token = holder.token();
        let store = open(&path);
        let view = block_on(store.inspect(&Query::One(Name::new("a").unwrap()))).unwrap();
        let left = view.items[0].holder.as_ref().expect("held").remaining.unwrap();
        assert!(left <= LONG && left + Duration::from_secs(60) > LONG, "{left:?}");
        holder.kill();
        let grant = attempt_until_granted(&store);
        assert_eq!(grant.ttl, LONG);
        drop(store);
    }
}

/// Runs `task` on a private disk, which the script `mounts` mounts at `$0`.
fn on_a_disk(mounts: &str, task: &str) -> (TempDir, Process) {
    let directory = tempfile::tempdir().unwrap();
    let script = format!("set -e; {mounts}; exec \"$@\"");
    let at = directory.path().to_str().unwrap().to_owned();
    let wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", &script, &at];
    let process = Process::start_in(&wrapper, OTHER, task, &directory.path().join("locks.db"), LONG);
    (directory, process)
}

/// Covers an open store's disk with another, on which its liveness file has the same inode number, as in a snapshot.
fn snapshot(path: &Path) {
    let (store, directory) = (open(path), beside(path, "-live"));
    let file = fs::read_dir(&directory).unwrap().next().unwrap().unwrap().path();
    let inode = fs::metadata(&file).unwrap().ino();
    let mount = Command::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(path.parent().unwrap()).status();
    assert!(mount.unwrap().success());
    fs::create_dir(&directory).unwrap();
    let has_same_inode = |_| {
        let _ = fs::remove_file(&file);
        fs::File::create(&file).unwrap().metadata().unwrap().ino() == inode
    };
    assert!((0..inode).any(has_same_inode), "each tmpfs counts its inodes from 1, since Linux 5.9");
    let grants = [attempt(&store), attempt(&open(path))];
    send_to_parent(&format!("{} granted", grants.iter().flatten().count()));
}

#[test]
#[ignore = "needs namespaces"]
fn holder_does_not_look_dead_in_a_snapshot_of_its_disk() {
    let (_directory, mut process) = on_a_disk("mount -t tmpfs tmpfs \"$0\"", "snapshot");
    assert_eq!(process.line(), "1 granted");
}

#[test]
#[ignore = "needs namespaces"]
fn a_full_disk_is_a_clear_error_and_takes_no_lock_away() {
    let (_directory, mut process) = on_a_disk("mount -t tmpfs -o size=2m tmpfs \"$0\"", "fill");
    let error = process.line();
    assert!(error.starts_with("Rejected") && error.contains("the disk is full"), "{error}");
    assert_eq!(process.line(), "still held");
    let (_directory, mut process) = on_a_disk("mount -t tmpfs -o size=4k tmpfs \"$0\"", "open");
    let error = process.line();
    assert!(error.starts_with("Rejected") && error.contains("full"), "{error}");
}

#[test]
#[ignore = "needs namespaces"]
fn diagnose_reports_a_full_disk_and_names_the_file() {
    let (directory, mut process) = on_a_disk("mount -t tmpfs -o size=2m tmpfs \"$0\"", "fill and diagnose");
    let (found, error) = (process.line(), process.line());
    let file = directory.path().join("locks.db").display().to_string();
    assert!(found.starts_with("round trip: "), "{found}");
    for text in [found, error] {
        assert!(text.contains("No space left on device") && text.contains(&file), "{text}");
    }
}

#[test]
#[ignore = "needs namespaces"]
fn a_read_only_disk_is_a_clear_error() {
    let empty = "mount -t tmpfs tmpfs \"$0\"; mount -o remount,bind,ro \"$0\"";
    let (_directory, mut process) = on_a_disk(empty, "open");
    let error = process.line();
    assert!(error.starts_with("Rejected") && error.contains("Read-only file system"), "{error}");

    let (source, path) = temp_path();
    drop(open(&path));
    let copied = format!(
        "mount -t tmpfs tmpfs \"$0\"; cp {} \"$0\"; mount -o remount,bind,ro \"$0\"",
        source.path().join("locks.db").display()
    );
    let (_directory, mut process) = on_a_disk(&copied, "open");
    let error = process.line();
    assert!(error.starts_with("Rejected") && error.contains("writ"), "{error}");
}

/// Starts a process with its own boot id, as LXC and systemd-nspawn do.
fn with_its_own_boot_id(task: &str, path: &Path, ttl: Duration) -> Process {
    let boot_id = path.with_file_name("boot_id");
    fs::write(&boot_id, "00112233-4455-6677-8899-aabbccddeeff\n").unwrap();
    let script = "set -e; mount --bind \"$0\" /proc/sys/kernel/random/boot_id; exec \"$@\"";
    let container = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, boot_id.to_str().unwrap()];
    Process::start_in(&container, OTHER, task, path, ttl)
}

#[test]
#[ignore = "needs namespaces"]
fn unbound_hold_is_respected_across_boot_ids_until_it_expires() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let (before, ttl) = (clock::now(), Duration::from_secs(3));
    let token = with_its_own_boot_id("leave", &path, ttl).token();
    assert!(attempt(&store).is_none(), "it is held in the container");
    let unbound = attempt_until_granted(&store);
    assert!(clock::now().since(before) >= ttl, "it was freed early");
    assert!(unbound.token > token);
    drop(store);
    let mut process = Process::start(OTHER, "leave", &path, LONG);
    let _token = process.token();
    let text = with_its_own_boot_id("leave", &path, LONG).line();
    assert!(text.starts_with("Busy"), "it is held on the host: {text}");
}

#[test]
#[ignore = "needs namespaces"]
fn live_holder_is_respected_across_boot_ids() {
    let (_directory, path) = temp_path();
    let mut holder = with_its_own_boot_id("hold", &path, LONG);
    let token = holder.token();
    let store = open(&path);
    assert!(attempt(&store).is_none(), "its holder lives");
    let view = block_on(store.inspect(&Query::One(Name::new("a").unwrap()))).unwrap();
    assert!(view.items[0].holder.is_some());
    holder.kill();
    assert!(attempt_until_granted(&store).token > token);
}

#[test]
#[ignore = "needs namespaces"]
fn database_mounted_without_its_directory_is_rejected() {
    // It would get a second log and gate, so every lock could have two holders.
    let (directory, path) = temp_path();
    drop(open(&path));
    let elsewhere = directory.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    let bound = elsewhere.join("locks.db");
    fs::write(&bound, "").unwrap();
    let script = format!("set -e; mount --bind {} \"$0\"; exec \"$@\"", path.display());
    let container = ["unshare", "--map-root-user", "--mount", "sh", "-c", &script, bound.to_str().unwrap()];
    let mut process = Process::start_in(&container, OTHER, "open", &bound, LONG);
    let error = process.line();
    assert!(error.starts_with("Rejected") && error.contains("mount"), "{error}");
}
