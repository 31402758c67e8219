//! All processes below this one: to be signalled, killed and reaped.
//!
//! A process that left the command's group or session, or whose parent has died, is still below a subreaper.

use std::collections::HashSet;
use std::fs;

use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, WaitStatus, getpid, kill_process, pidfd_open, pidfd_send_signal,
    wait,
};

/// The descendants of this process, except those that it had from before.
#[derive(Debug)]
pub(crate) struct Family {
    strangers: HashSet<i32>,
}

impl Family {
    /// Begins a family: children that exist now (a shell may have replaced itself by this program) are none of it, all
    /// later descendants are, also orphans.
    pub(crate) fn found() -> Self {
        let _ = rustix::process::set_child_subreaper(Some(getpid()));
        Self { strangers: children_of(own_pid()).into_iter().collect() }
    }

    /// The living members, parents before children.
    pub(crate) fn members(&self) -> Vec<i32> {
        self.members_but(None)
    }

    /// The same without this one and those below it.
    pub(crate) fn members_but(&self, other: Option<i32>) -> Vec<i32> {
        let mut found = Vec::new();
        let mut seen = self.strangers.clone();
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

    /// Whether a shell could continue the process group of this process, were it stopped: a parent of somebody
    /// in it that is of this session and of another group. The kernel asks the same before it obeys a ^Z, but
    /// takes a guardian for such a shell.
    pub(crate) fn has_a_shell(&self) -> bool {
        let Some(own) = stat(own_pid()) else { return true };
        let members = self.members();
        let is_shell = |parent: Stat| parent.session == own.session && parent.group != own.group;
        let others = processes().filter(|pid| !members.contains(pid)).filter_map(stat);
        // A parent that cannot be looked at may be one. That of a container's first process is 0.
        others
            .filter(|other| other.group == own.group && other.parent != 0)
            .any(|other| stat(other.parent).is_none_or(is_shell))
    }

    /// Sends a signal to all members, or to those of one process group.
    pub(crate) fn signal(&self, signal: Signal, group: Option<i32>) {
        let members = self.members();
        let known: HashSet<i32> = members.iter().copied().chain([own_pid()]).collect();
        for pid in members {
            signal_if_still(pid, signal, |stat| {
                known.contains(&stat.parent) && group.is_none_or(|group| group == stat.group)
            });
        }
    }

    /// Sends a signal that ends, and wakes those who are stopped so that they take it.
    pub(crate) fn end(&self, signal: Signal) {
        self.signal(signal, None);
        if signal != Signal::KILL {
            self.signal(Signal::CONT, None);
        }
    }

    /// Reaps one dead child; `Err` when there is no child left at all.
    pub(crate) fn reap(&self) -> Result<Option<(i32, WaitStatus)>, NoneLeft> {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => return Ok(Some((pid.as_raw_nonzero().get(), status))),
                Ok(None) if !self.strangers.is_empty() && self.members().is_empty() => return Err(NoneLeft),
                Ok(None) => return Ok(None),
                Err(Errno::INTR) => {}
                Err(_) => return Err(NoneLeft),
            }
        }
    }

    /// Kills all, until none is left. Returns how the process `main` ended, if it was reaped here.
    pub(crate) fn destroy(&self, main: Option<i32>) -> Option<WaitStatus> {
        let mut ended = None;
        loop {
            self.end(Signal::KILL);
            loop {
                match self.reap() {
                    Ok(Some((pid, status))) if Some(pid) == main => ended = Some(status),
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(NoneLeft) => return ended,
                }
            }
            pollster::block_on(leasehold::clock::sleep(crate::plan::Leash::KILL_AGAIN));
        }
    }
}

/// Every child is reaped.
#[derive(Debug)]
pub(crate) struct NoneLeft;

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

/// Signals a process after checking that the number is still that of the process meant: numbers are used again.
fn signal_if_still(pid: i32, signal: Signal, meant: impl Fn(&Stat) -> bool) {
    let Some(number) = Pid::from_raw(pid) else { return };
    let handle = pidfd_open(number, PidfdFlags::empty());
    if handle.as_ref().is_err_and(|error| *error == Errno::SRCH)
        || !stat(pid).is_some_and(|stat| meant(&stat))
    {
        return;
    }
    let sent = handle.and_then(|handle| pidfd_send_signal(&handle, signal));
    // Filters of containers may forbid these calls. Without a handle the number could be used again between the check and
    // the signal, for which it would have to be freed and all others be given out in microseconds.
    if sent.is_err_and(|error| error != Errno::SRCH) {
        let _ = kill_process(number, signal);
    }
}

/// The kernel's name of a process, padded with zero bytes.
pub(super) fn name(pid: i32) -> [u8; 16] {
    let text = fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
    std::array::from_fn(|at| text.trim_ascii_end().get(at).copied().unwrap_or(0))
}

/// The parent of a process, if it can be seen.
pub(super) fn parent(pid: i32) -> Option<i32> {
    stat(pid).map(|stat| stat.parent).filter(|&parent| parent != 0)
}

/// When a process began, in ticks since boot; `None` once it has ended, reaped or not.
pub(super) fn began(pid: i32) -> Option<u64> {
    let text = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = fields(&text)?;
    let state = fields.next()?;
    // The 22nd of all fields.
    let began = fields.nth(18)?.parse().ok()?;
    (!matches!(state, "Z" | "X")).then_some(began)
}

/// The fields of `/proc/PID/stat` from the third on. The second is the program's name, in brackets, and may hold anything.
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
            Err(_) if thread.path().exists() => return children_by_search(pid),
            Err(_) => {}
        }
    }
    children
}

fn children_by_search(parent: i32) -> Vec<i32> {
    processes().filter(|&pid| stat(pid).is_some_and(|stat| stat.parent == parent)).collect()
}

/// All that can be seen.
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
        assert!(children_by_search(own_pid()).contains(&pid));
        assert!(began(pid) > Some(0) && began(pid) >= began(own_pid()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(began(pid), None);
        assert!(!children_by_search(own_pid()).contains(&pid));
    }
}
