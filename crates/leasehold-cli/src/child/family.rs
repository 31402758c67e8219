//! Signals, kills and reaps all descendants of this process.
//!
//! As a subreaper, this process remains the ancestor of orphans and of processes that leave the command's
//! group or session.

use std::collections::HashSet;
use std::fs;

use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, WaitStatus, getpid, kill_process, pidfd_open, pidfd_send_signal,
    wait,
};

/// The descendants of this process, except for children that it inherited.
#[derive(Debug)]
pub(crate) struct ProcessTree {
    excluded: HashSet<i32>,
}

impl ProcessTree {
    /// Starts tracking descendants. Existing children are excluded: they belong to a shell that exec'd this
    /// program.
    pub(crate) fn track() -> Self {
        let _ = rustix::process::set_child_subreaper(Some(getpid()));
        Self { excluded: children_of(own_pid()).into_iter().collect() }
    }

    /// The live members, parents before children.
    pub(crate) fn members(&self) -> Vec<i32> {
        self.members_except(None)
    }

    /// Like `members`, without the subtree rooted at `other`.
    pub(crate) fn members_except(&self, other: Option<i32>) -> Vec<i32> {
        let mut found = Vec::new();
        let mut seen = self.excluded.clone();
        seen.extend(other);
        let mut next = children_of(own_pid());
        while let Some(pid) = next.pop() {
            if seen.insert(pid) {
                found.push(pid);
                next.extend(children_of(pid));
            }
        }
        found
    }

    /// Whether a shell could resume our process group: some member has a parent in the same session but
    /// another group. The kernel makes the same check for orphaned groups before it honours ^Z, but mistakes
    /// the guardian for a shell.
    pub(crate) fn has_job_control(&self) -> bool {
        let Some(own) = stat(own_pid()) else { return true };
        let members = self.members();
        let is_shell = |parent: Stat| parent.session == own.session && parent.group != own.group;
        let others = processes().filter(|pid| !members.contains(pid)).filter_map(stat);
        // A parent that cannot be inspected may be a shell. The parent of a container's first process is 0.
        others
            .filter(|other| other.group == own.group && other.parent != 0)
            .any(|other| stat(other.parent).is_none_or(is_shell))
    }

    /// Sends a signal to all members, or to those of one process group.
    pub(crate) fn signal(&self, signal: Signal, group: Option<i32>) {
        let members = self.members();
        let known: HashSet<i32> = members.iter().copied().chain([own_pid()]).collect();
        for pid in members {
            signal_if(pid, signal, |stat| {
                known.contains(&stat.parent) && group.is_none_or(|group| group == stat.group)
            });
        }
    }

    /// Sends a terminating signal, and resumes stopped processes so that they receive it.
    pub(crate) fn terminate(&self, signal: Signal) {
        self.signal(signal, None);
        if signal != Signal::KILL {
            self.signal(Signal::CONT, None);
        }
    }

    /// Reaps one exited child. Fails if no children remain.
    pub(crate) fn reap(&self) -> Result<Option<(i32, WaitStatus)>, NoChildren> {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => return Ok(Some((pid.as_raw_nonzero().get(), status))),
                Ok(None) if !self.excluded.is_empty() && self.members().is_empty() => return Err(NoChildren),
                Ok(None) => return Ok(None),
                Err(Errno::INTR) => {}
                Err(_) => return Err(NoChildren),
            }
        }
    }

    /// Kills and reaps all members. Returns the status of `main` if this call reaped it.
    pub(crate) fn destroy(&self, main: Option<i32>) -> Option<WaitStatus> {
        let mut ended = None;
        loop {
            self.terminate(Signal::KILL);
            loop {
                match self.reap() {
                    Ok(Some((pid, status))) if Some(pid) == main => ended = Some(status),
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(NoChildren) => return ended,
                }
            }
            pollster::block_on(leasehold::clock::sleep(crate::plan::StopPolicy::KILL_INTERVAL));
        }
    }
}

/// All children have been reaped.
#[derive(Debug)]
pub(crate) struct NoChildren;

pub(super) fn own_pid() -> i32 {
    getpid().as_raw_nonzero().get()
}

struct Stat {
    parent: i32,
    group: i32,
    session: i32,
}

fn stat(pid: i32) -> Option<Stat> {
    let text = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = fields(&text)?.skip(1).map(str::parse::<i32>);
    let mut next = || fields.next()?.ok();
    Some(Stat { parent: next()?, group: next()?, session: next()? })
}

/// Signals a process after checking its identity, because pids are reused.
fn signal_if(pid: i32, signal: Signal, is_target: impl Fn(&Stat) -> bool) {
    let Some(number) = Pid::from_raw(pid) else { return };
    let handle = pidfd_open(number, PidfdFlags::empty());
    if handle.as_ref().is_err_and(|error| *error == Errno::SRCH)
        || !stat(pid).is_some_and(|stat| is_target(&stat))
    {
        return;
    }
    let sent = handle.and_then(|handle| pidfd_send_signal(&handle, signal));
    // Seccomp filters may forbid pidfds. The fallback is racy, but only if the process exits and the pid
    // space wraps around within microseconds.
    if sent.is_err_and(|error| error != Errno::SRCH) {
        let _ = kill_process(number, signal);
    }
}

/// The name of a process, safe to print.
pub(super) fn name(pid: i32) -> [u8; 16] {
    let text = fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
    std::array::from_fn(|at| text.trim_ascii_end().get(at).copied().unwrap_or(0))
}

/// The parent of a process, if visible.
pub(super) fn parent(pid: i32) -> Option<i32> {
    stat(pid).map(|stat| stat.parent).filter(|&parent| parent != 0)
}

/// The start time in ticks since boot; `None` once the process has exited, even as a zombie.
pub(super) fn start_time(pid: i32) -> Option<u64> {
    let text = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = fields(&text)?;
    let state = fields.next()?;
    // Field 22.
    let start_time = fields.nth(18)?.parse().ok()?;
    (!matches!(state, "Z" | "X")).then_some(start_time)
}

/// The fields of `/proc/PID/stat` from the third on. The second is the program name in parentheses, which may
/// contain any byte.
fn fields(stat: &[u8]) -> Option<std::str::SplitAsciiWhitespace<'_>> {
    let name_end = stat.iter().rposition(|&byte| byte == b')')?;
    Some(std::str::from_utf8(&stat[name_end + 1..]).ok()?.split_ascii_whitespace())
}

fn children_of(pid: i32) -> Vec<i32> {
    let mut children = Vec::new();
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return children };
    for thread in threads.flatten() {
        match fs::read_to_string(thread.path().join("children")) {
            Ok(list) => {
                children.extend(list.split_ascii_whitespace().filter_map(|pid| pid.parse::<i32>().ok()));
            }
            // Either the thread is gone, or the kernel was built without these lists.
            Err(_) if thread.path().exists() => return children_by_scan(pid),
            Err(_) => {}
        }
    }
    children
}

fn children_by_scan(parent: i32) -> Vec<i32> {
    processes().filter(|&pid| stat(pid).is_some_and(|stat| stat.parent == parent)).collect()
}

fn processes() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ways_of_finding_children_agree() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        assert!(children_of(own_pid()).contains(&pid));
        assert!(children_by_scan(own_pid()).contains(&pid));
        assert!(start_time(pid) > Some(0) && start_time(pid) >= start_time(own_pid()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(start_time(pid), None);
        assert!(!children_by_scan(own_pid()).contains(&pid));
    }
}
