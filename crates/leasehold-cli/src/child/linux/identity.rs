//! Identifies this process and the runs that enclose it.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use nix::unistd::{User, geteuid};

use super::helper::GUARDIAN;
use super::procfs::{own_pid, parent, start_time};

/// The user name, or the uid if there is none.
pub(crate) fn user_name() -> String {
    User::from_uid(geteuid()).ok().flatten().map_or_else(|| geteuid().to_string(), |user| user.name)
}

/// A unique id for this process, even across containers with the same host name and pid.
pub(crate) fn own_identity() -> Option<String> {
    identity(own_pid())
}

/// The identities of the runners whose guardians would stop this process. Unlike the environment, ancestry
/// survives `sudo` and `env -i`, and is not passed on to processes that no guardian supervises.
pub(crate) fn enclosing_runners() -> Vec<String> {
    let is_guardian = |pid: &i32| {
        fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(GUARDIAN.as_bytes()))
    };
    let ancestors = std::iter::successors(parent(own_pid()), |&pid| parent(pid));
    ancestors.filter(is_guardian).filter_map(parent).filter_map(identity).collect()
}

fn identity(pid: i32) -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::metadata("/proc/self/ns/pid").ok()?.ino();
    Some(format!("{}:{namespace}:{pid}:{}", boot.trim(), start_time(pid)?))
}
