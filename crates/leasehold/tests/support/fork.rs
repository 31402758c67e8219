//! Forks without exec, through a preloaded library.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal, getpid, kill_process};

/// Builds the library in `directory`, and returns the value for `LD_PRELOAD`.
pub fn preload(directory: &Path) -> PathBuf {
    std::fs::write(directory.join("fork.c"), include_str!("../../../leasehold-chaos/src/fork.c")).unwrap();
    let compiler = Command::new("cc")
        .args(["-shared", "-fPIC", "-fno-builtin", "-o", "fork.so", "fork.c"])
        .current_dir(directory)
        .output()
        .unwrap_or_else(|error| panic!("cc: {error}: apt-get install -y gcc libc6-dev"));
    assert!(compiler.status.success(), "cc: {}", String::from_utf8_lossy(&compiler.stderr));
    directory.join("fork.so")
}

/// Forks a process that has the library. Returns the child to the parent, and `None` to the child.
pub fn fork_now() -> Option<Pid> {
    assert!(std::env::var_os("LD_PRELOAD").is_some(), "the library is not loaded");
    Pid::from_raw(std::os::unix::process::parent_id().cast_signed())
}

/// Ends a child of [`fork_now`] with SIGKILL. `process::exit` needs a mutex of Rust's runtime, which stays locked
/// in the child if a thread was ending at the fork.
pub fn die() -> ! {
    let sent = kill_process(getpid(), Signal::KILL);
    unreachable!("the process has survived SIGKILL: {sent:?}")
}

/// Forks once all other threads are asleep: a mutex that one of them holds would stay locked in the child.
pub fn fork() -> Option<Pid> {
    leasehold_chaos::eventually("the other threads are asleep", || {
        let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
        let states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        states.filter(|stat| !stat.contains(") S ")).count() == 1
    });
    fork_now()
}
