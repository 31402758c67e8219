//! Signals, kills and reaps all descendants of this process.
//!
//! As a subreaper, this process remains the ancestor of orphans and of processes that leave the command's
//! group or session.

use std::cell::RefCell;
use std::collections::HashSet;
use std::io;
use std::os::fd::OwnedFd;

use leasehold::clock::Instant;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, WaitStatus, getpid, kill_process, pidfd_open, pidfd_send_signal,
    wait,
};

use super::identity::signal_target;
use super::procfs::{Stat, children_of, name, own_pid, processes, start_time, stat};
use crate::child::policy::StopPolicy;
use crate::child::protocol::SignalTarget;
use crate::child::unix::wait::NoChildren;

/// The descendants of this process, except for children that it inherited.
#[derive(Debug)]
pub(crate) struct ProcessTree {
    excluded: HashSet<i32>,
    /// The members that were forwarded a SIGTERM, with their start times, because pids are reused.
    had_term: RefCell<HashSet<(i32, Option<u64>)>>,
}

impl ProcessTree {
    /// What the runner first sends a guardian that has failed. Its death kills the command at once.
    pub(crate) const HALT_GUARDIAN: Signal = Signal::KILL;

    /// Starts tracking descendants. Existing children are excluded: they belong to a shell that exec'd this
    /// program.
    pub(crate) fn track() -> Self {
        let _ = rustix::process::set_child_subreaper(Some(getpid()));
        // On some kernels, listing children means reading every process in /proc.
        let inherited = if may_have_children() { children_of(own_pid()) } else { Vec::new() };
        Self { excluded: inherited.into_iter().collect(), had_term: RefCell::default() }
    }

    /// Every descendant is a member already.
    #[expect(clippy::unused_self, reason = "the signature that macOS needs")]
    pub(crate) fn adopt(&self, _: i32) {}

    /// The command shares the front's process group, and so has the terminal already.
    #[expect(clippy::unused_self, reason = "the signature that macOS needs")]
    pub(crate) fn lend_terminal(&self, _stdin: &OwnedFd) {}

    /// The runner is a subreaper too, and needs no reports.
    #[expect(clippy::unused_self, clippy::unnecessary_wraps, reason = "the signature that macOS needs")]
    pub(crate) fn report_to(&mut self, _runner: &OwnedFd) -> io::Result<()> {
        Ok(())
    }

    #[expect(clippy::unused_self, reason = "the signature that macOS needs")]
    pub(crate) fn set_groups(&self, _: &[i32]) {}

    /// No descendant can be lost from sight.
    #[expect(clippy::unused_self, reason = "the signature that macOS needs")]
    pub(crate) fn keeping_track(&self, _is_fatal: bool, _until: Instant, send: impl FnOnce()) {
        send();
    }

    /// The pids and names of the members, without the subtree rooted at `hook`.
    pub(crate) fn leftovers(&self, hook: Option<i32>) -> Vec<(i32, String)> {
        self.members_except(hook).into_iter().map(|pid| (pid, name(pid))).collect()
    }

    /// The pids and names of all members.
    pub(crate) fn running(&self, _until: Instant) -> Vec<(i32, String)> {
        self.leftovers(None)
    }

    /// The live members, parents before children.
    fn members(&self) -> Vec<i32> {
        self.members_except(None)
    }

    /// Like `members`, without the subtree rooted at `other`.
    fn members_except(&self, other: Option<i32>) -> Vec<i32> {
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
        self.signal_chosen(signal, |_, stat| group.is_none_or(|group| group == stat.group));
    }

    /// Sends a signal to the members that `is_chosen` accepts.
    fn signal_chosen(&self, signal: Signal, is_chosen: impl Fn(i32, &Stat) -> bool) {
        let members = self.members();
        let known: HashSet<i32> = members.iter().copied().chain([own_pid()]).collect();
        for pid in members {
            signal_if(pid, signal, |stat| known.contains(&stat.parent) && is_chosen(pid, stat));
        }
    }

    /// Sends a terminating signal, and resumes stopped processes so that they receive it.
    pub(crate) fn terminate(&self, signal: Signal, _kill_at: Instant) {
        self.signal(signal, None);
        if signal != Signal::KILL {
            self.signal(Signal::CONT, None);
        }
    }

    /// Remembers the members that a SIGTERM to this process group is about to reach, also through inner runs.
    pub(crate) fn note_term(&self, group: i32) {
        let members: Vec<_> = self.members().into_iter().filter_map(|pid| Some((pid, stat(pid)?))).collect();
        let in_group = |group| members.iter().filter(move |(_, it)| it.group == group).map(|&(pid, _)| pid);
        let mut reached: HashSet<i32> = in_group(group).collect();
        // Parents come first, so runs can be nested to any depth.
        for &(pid, Stat { parent, group, session, .. }) in &members {
            // An inner command leads a group, and is its runner's grandchild. A daemon also leads a session.
            if group == pid && session != pid && stat(parent).is_some_and(|it| reached.contains(&it.parent)) {
                match signal_target(parent) {
                    Some(SignalTarget::Group) => reached.extend(in_group(pid)),
                    Some(SignalTarget::Command) => reached.extend([pid]),
                    None => {}
                }
            }
        }
        self.had_term.borrow_mut().extend(reached.into_iter().map(|pid| (pid, start_time(pid))));
    }

    /// Like `terminate` with SIGTERM, but spares the members that have had one.
    pub(crate) fn clean_up(&self, _kill_at: Instant) {
        self.signal_chosen(Signal::TERM, |pid, _| !self.had_term.borrow().contains(&(pid, start_time(pid))));
        self.signal(Signal::CONT, None);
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
        let mut main_status = None;
        loop {
            self.signal(Signal::KILL, None);
            loop {
                match self.reap() {
                    Ok(Some((pid, status))) if Some(pid) == main => main_status = Some(status),
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(NoChildren) => return main_status,
                }
            }
            pollster::block_on(leasehold::clock::sleep(StopPolicy::KILL_INTERVAL));
        }
    }
}

/// False if the kernel confirms that this process has no children, not even zombies. Reaps nothing.
fn may_have_children() -> bool {
    let peek = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT | WaitPidFlag::__WALL;
    waitid(Id::All, peek) != Err(nix::Error::ECHILD)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checking_for_children_finds_zombies_and_does_not_reap_them() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        assert!(may_have_children());
        child.kill().unwrap();
        let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
        waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).unwrap();
        assert!(may_have_children());
        assert!(child.wait().is_ok());
    }
}
