//! Identifies this process and the runs that enclose it.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use nix::sys::signal::{SIGINT, SIGTSTP};

use super::dispositions::ignores;
use super::procfs::{children_of, name, own_pid, parent, start_time, stat};
use crate::child::protocol::{GuardianConfig, SignalTarget};
use crate::child::role::Relation;
use crate::child::unix::helper::{GUARDIAN, RUNNER};
use crate::child::unix::launcher::COMMAND_PIDS;

/// A unique id for this process, even across containers with the same host name and pid.
pub(crate) fn own_identity() -> Option<String> {
    identity(own_pid())
}

/// Descendants find their runner through `/proc`.
pub(crate) fn name_runner(_: &mut std::process::Command) {}

/// The identities of the runners whose guardians would stop this process. Unlike the environment, ancestry
/// survives `sudo` and `env -i`, and is not passed on to processes that no guardian supervises.
pub(crate) fn enclosing_runners() -> Vec<String> {
    let ancestors = std::iter::successors(parent(own_pid()), |&pid| parent(pid));
    ancestors.filter(|&pid| is_helper(pid, GUARDIAN)).filter_map(parent).filter_map(identity).collect()
}

/// The file name of the parent's program. Its command line could be a title with arguments.
pub(crate) fn parent_program() -> Option<String> {
    let pid = parent(own_pid())?;
    let Ok(path) = fs::read_link(format!("/proc/{pid}/exe")) else {
        return Some(name(pid)).filter(|name| !name.is_empty());
    };
    Some(path.file_name()?.to_string_lossy().trim_end_matches(" (deleted)").to_owned())
}

pub(crate) fn is_ancestor(pid: i32) -> bool {
    std::iter::successors(parent(own_pid()), |&pid| parent(pid)).any(|ancestor| ancestor == pid)
}

/// The enclosing runners whose commands do nothing but wait for this process.
pub(crate) fn waiting_runners() -> Vec<String> {
    let (mut runners, mut child) = (Vec::new(), own_pid());
    let commands = std::env::var(COMMAND_PIDS).unwrap_or_default();
    let is_command = |pid: i32| commands.split(' ').any(|command| command.parse() == Ok(pid));
    while let Some(next) = parent(child) {
        if is_helper(child, GUARDIAN) {
            runners.extend(identity(next));
        } else if name(next) == "timeout" {
            // It will end all runs below it.
            return Vec::new();
        } else if is_helper(next, GUARDIAN) && !is_command(child) {
            // An orphan, which the guardian stops soon after the command has ended.
            break;
        } else {
            // A guardian and a runner's front wait with `poll`, and have no timer of their own.
            let is_ours = is_helper(next, GUARDIAN) || is_helper(child, RUNNER);
            if !(is_ours && children_of(next) == [child] || waits_only_for(next, child)) {
                break;
            }
        }
        child = next;
    }
    runners
}

fn is_helper(pid: i32, role: &str) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(role.as_bytes()))
}

/// If the process is a guardian: to whom it forwards signals.
pub(super) fn signal_target(pid: i32) -> Option<SignalTarget> {
    // Helpers are named after /proc/self/exe. Reading the command line of any other process could block.
    if name(pid) != "exe" {
        return None;
    }
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let config = line.strip_prefix(GUARDIAN.as_bytes())?.split(|&byte| byte == 0).nth(1)?;
    serde_json::from_slice::<GuardianConfig>(config).ok().map(|config| config.signal_to)
}

/// How the process with this identity started this one; `None` unless it is an ancestor or this process itself.
pub(crate) fn relation_to(process: &str) -> Option<Relation> {
    let line: Vec<i32> = std::iter::successors(Some(own_pid()), |&pid| parent(pid)).collect();
    let at = line.iter().position(|&pid| identity(pid).as_deref() == Some(process))?;
    // An interactive shell, which ignores ^Z, keeps such a job out of the terminal's foreground. A script makes
    // it ignore ^C.
    let is_background = |pair: &[i32]| {
        let (job, shell) = (pair[0], pair[1]);
        let is_behind = stat(job).is_some_and(|job| job.foreground > 0 && job.foreground != job.group);
        is_behind && ignores(shell, SIGTSTP) || ignores(job, SIGINT) && !ignores(line[at], SIGINT)
    };
    let is_awaited =
        !line[..=at].windows(2).any(is_background) && (at == 0 || waits_only_for(line[at], line[at - 1]));
    Some(if is_awaited { Relation::Awaited } else { Relation::Background })
}

/// Whether `parent` is blocked until its only child exits. One that is still running gets a moment to block.
fn waits_only_for(parent: i32, child: i32) -> bool {
    for _ in 0..100 {
        if children_of(parent) != [child] {
            break;
        }
        match fs::read_to_string(format!("/proc/{parent}/wchan")).as_deref() {
            Ok("0") => pollster::block_on(leasehold::clock::sleep(Duration::from_millis(10))),
            Ok(function) => return function.starts_with("do_wait") && children_of(parent) == [child],
            Err(_) => break,
        }
    }
    false
}

/// Like [`own_identity`], for any process.
pub(crate) fn identity(pid: i32) -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::metadata("/proc/self/ns/pid").ok()?.ino();
    Some(format!("{}:{namespace}:{pid}:{}", boot.trim(), start_time(pid)?))
}
