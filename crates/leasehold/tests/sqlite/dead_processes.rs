//! The removal of dead processes' liveness files from a database with many names.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::Path;

use leasehold::store::{Mode, Store};
use pollster::block_on;

use crate::common::{LONG, beside, claim, execute, is_busy, is_lost, open, take, temp_path};
use crate::support::own_process::test_path;
use crate::support::processes::{Process, send_to_parent};

/// The entry point of the child processes. Does nothing when run as a test.
#[test]
fn another_process() {
    let Ok(task) = std::env::var("LEASEHOLD_TEST_TASK") else { return };
    let store = open(Path::new(&std::env::var("LEASEHOLD_TEST_PATH").unwrap()));
    take(&store, &claim(&format!("mutex {task}")));
    take(&store, &claim("readers").with_mode(Mode::Shared));
    take(&store, &claim(&format!("waited for {task}")));
    send_to_parent("held");
    let _ = std::io::stdin().read_line(&mut String::new());
}

fn holder(task: &str, path: &Path) -> Process {
    let mut process = Process::start(test_path!("another_process"), task, path, LONG);
    assert_eq!(process.line(), "held");
    process
}

/// Adds 5,000 free locks with recent tokens, whose names come before those of the holders.
fn add_names(path: &Path, bytes_each: usize) {
    let sql = format!(
        "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 5000)
         INSERT INTO locks (name, token) SELECT CAST(printf('%0{bytes_each}d', n) AS BLOB), 1 << 52 FROM numbers"
    );
    execute(path, &sql);
}

fn liveness_files(path: &Path) -> usize {
    let files = fs::read_dir(beside(path, "-live")).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|file| file.extension().is_none()).count()
}

#[test]
fn opening_removes_the_files_and_holds_of_dead_processes_only() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    add_names(&path, 4);
    let reader = take(&store, &claim("readers").with_mode(Mode::Shared));
    let alive = holder("alive", &path);
    let dead: Vec<_> = (0..10).map(|number| holder(&number.to_string(), &path)).collect();
    // As if the lock had had a waiter, which has left.
    execute(&path, "UPDATE locks SET line = 1 WHERE name = CAST('waited for 0' AS BLOB)");
    dead.into_iter().for_each(Process::kill);

    let _next = open(&path);
    assert_eq!(liveness_files(&path), 3, "those of our two stores and of the live holder");
    assert!(is_busy(&store, "mutex alive") && !is_lost(&store, &reader));
    // Without its liveness file, a dead process's hold would last for its TTL.
    for number in 0..10 {
        take(&store, &claim(&format!("mutex {number}")));
        take(&store, &claim(&format!("waited for {number}")));
    }
    block_on(store.release(&reader)).unwrap();
    assert!(is_busy(&store, "readers"), "the live holder still reads");
    alive.kill();
    take(&store, &claim("readers"));
}

#[test]
fn large_database_keeps_the_files_of_at_most_eight_dead_processes() {
    let (_directory, path) = temp_path();
    let _store = open(&path);
    add_names(&path, 1_000);
    let kill_another = |number: usize| {
        holder(&number.to_string(), &path).kill();
        liveness_files(&path) - 1
    };
    let dead: Vec<_> = (0..10).map(kill_another).collect();
    assert_eq!(dead, [1, 2, 3, 4, 5, 6, 7, 8, 1, 2], "eight deaths share one scan");
}

#[cfg(all(target_os = "linux", not(leasehold_posix)))]
mod scan {
    use std::os::unix::fs::MetadataExt as _;
    use std::thread;

    use leasehold::stores::sqlite::{Options, SqliteStore};
    use nix::fcntl::{FcntlArg, fcntl};
    use nix::libc::{F_UNLCK, F_WRLCK, c_int, flock};

    use super::*;
    use crate::common::{has_waiter, until};

    /// Takes or frees the lock that a checkpoint has on the log's index. Reads outside the gate wait for it.
    fn set_checkpoint_lock(index: &fs::File, kind: c_int) {
        let lock = flock { l_type: kind.try_into().unwrap(), l_whence: 0, l_start: 123, l_len: 1, l_pid: 0 };
        fcntl(index, FcntlArg::F_OFD_SETLK(&lock)).unwrap();
    }

    fn has_waiting_reader(index: &fs::File) -> bool {
        let inode = format!(":{} ", index.metadata().unwrap().ino());
        let locks = fs::read_to_string("/proc/locks").unwrap();
        locks.lines().any(|line| line.contains("-> OFDLCK") && line.contains(&inode))
    }

    #[test]
    fn opening_searches_without_the_gate_and_spares_a_lock_that_has_changed_hands_since() {
        let (_directory, path) = temp_path();
        let store = open(&path);
        add_names(&path, 4);
        holder("dead", &path).kill();
        // The dead process has more holds than one turn at the gate removes.
        let hold_of = |name: &str| {
            format!(
                "(claim, boot, expires, lifeline, granted, record) = \
                 (SELECT claim, boot, expires, lifeline, granted, record FROM locks \
                  WHERE name = CAST('{name}' AS BLOB))"
            )
        };
        execute(
            &path,
            &format!("UPDATE locks SET {} WHERE CAST(name AS TEXT) LIKE '4%'", hold_of("mutex dead")),
        );
        let index = fs::File::options().write(true).open(beside(&path, "-shm")).unwrap();
        set_checkpoint_lock(&index, F_WRLCK);

        // The store finishes its cleanup even if opening times out.
        let same_path = path.clone();
        let opener = thread::spawn(move || drop(SqliteStore::open(&same_path, &Options::default())));
        until(|| has_waiting_reader(&index) || opener.is_finished());
        assert!(has_waiting_reader(&index), "nothing was read outside the gate");
        take(&store, &claim("alive"));
        // This would block too if it began another search.
        let second = open(&path);

        let gate = fs::File::open(beside(&path, "-gate")).unwrap();
        until(|| gate.try_lock().is_ok());
        set_checkpoint_lock(&index, F_UNLCK);
        until(|| has_waiter(&gate));
        // The search is over. As if our store had got to the gate first, and taken one of the locks:
        execute(&path, &format!("UPDATE locks SET {} WHERE name = CAST('4500' AS BLOB)", hold_of("alive")));
        gate.unlock().unwrap();
        opener.join().unwrap();
        drop(second);

        until(|| liveness_files(&path) == 1);
        assert!(is_busy(&store, "4500"));
        for name in ["4000", "4999", "mutex dead", "readers"] {
            take(&store, &claim(name));
        }
    }
}
