//! Signals, kills and reaps all descendants of this process.
//!
//! As a subreaper, this process remains the ancestor of orphans and of processes that leave the command's
//! group or session.
//!
//! `/proc` does not always show them:
//! - With `hidepid`, it hides processes that are not dumpable, but still lists them as children of visible ones.
//!   Such a process is signalled once it is our own child, which it becomes when its ancestors have been killed.
//! - If it belongs to another pid namespace, only the command, the hooks and their groups are signalled.

use std::cell::{Cell, LazyCell, RefCell};
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::OwnedFd;

use leasehold::clock::{self, Instant};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{self, getpgid, getsid};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, WaitStatus, getpid, kill_process, kill_process_group, pidfd_open,
    pidfd_send_signal, wait,
};

use super::identity::signal_target;
use super::procfs::{Stat, children_of, is_dead, is_foreign, name, own_pid, processes, start_time, stat};
use crate::child::policy::StopPolicy;
use crate::child::protocol::SignalTarget;
use crate::child::survivors::{KillTimer, Survivors};
use crate::child::unix::session::belongs_to_command;
use crate::child::unix::wait::NoChildren;

/// The descendants of this process, except for children that it inherited.
#[derive(Debug)]
pub(crate) struct ProcessTree {
    excluded: HashSet<i32>,
    /// The command, and then the hooks. They may have been reaped.
    started: RefCell<Vec<i32>>,
    /// The members that were forwarded a SIGTERM, with their start times if visible, because pids are reused.
    had_term: RefCell<HashMap<i32, Option<u64>>>,
    /// A group that was forwarded a SIGTERM while `/proc` did not show all of its members.
    group_had_term: Cell<Option<i32>>,
    /// Whether a member was hidden when a SIGTERM was forwarded, so that `had_term` may be incomplete.
    has_met_hidden: Cell<bool>,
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
        Self {
            excluded: inherited.into_iter().collect(),
            started: RefCell::default(),
            had_term: RefCell::default(),
            group_had_term: Cell::default(),
            has_met_hidden: Cell::default(),
        }
    }

    /// Remembers a child, so that it can be signalled without `/proc`. The first child is the command.
    pub(crate) fn adopt(&self, child: i32) {
        self.started.borrow_mut().push(child);
    }

    /// The command's group, if the command leads it and is unreaped. Until then, no other group can have that id.
    fn command_group(&self) -> Option<i32> {
        self.started.borrow().first().copied().filter(|&pid| is_child(pid) && group_of(pid) == Some(pid))
    }

    /// For the runner: kills the group that `command` leads, without a search. `guardian` must have been halted, and
    /// not reaped. The group's id cannot be reused while the command is its child or ours.
    #[expect(clippy::unused_self, reason = "the signature that macOS needs")]
    pub(crate) fn kill_group_of(&self, command: i32, guardian: i32) {
        // In this order, because the guardian's exit makes the command our child.
        let is_unreaped = || children_of(guardian).contains(&command) || is_child(command);
        if let Some(group) =
            Pid::from_raw(command).filter(|_| group_of(command) == Some(command) && is_unreaped())
        {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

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

    /// Whether a former member is gone, or a zombie.
    #[expect(clippy::unused_self, reason = "the signature that macOS needs")]
    pub(crate) fn has_exited(&self, pid: i32) -> bool {
        // In this order, because a zombie may be reaped in between.
        is_dead(pid) || group_of(pid).is_none()
    }

    /// Whether a member is still doing the command's work.
    pub(crate) fn is_work(&self, pid: i32) -> bool {
        belongs_to_command(pid, &self.started.borrow()) && !is_dead(pid)
    }

    /// Whether any member is, apart from the subtree rooted at `hook`.
    pub(crate) fn has_work(&self, hook: Option<i32>) -> bool {
        self.has_unlisted_work() || self.members_except(hook).into_iter().any(|pid| self.is_work(pid))
    }

    /// Whether the command's group has members that `/proc` cannot show.
    pub(crate) fn has_unlisted_work(&self) -> bool {
        is_foreign() && self.started.borrow().first().is_some_and(|&command| has_child_in(command))
    }

    /// The pids and names of the members that have not exited.
    pub(crate) fn running(&self, _until: Instant) -> Vec<(i32, String)> {
        self.members().into_iter().filter(|&pid| !is_dead(pid)).map(|pid| (pid, name(pid))).collect()
    }

    /// The live members, parents before children.
    fn members(&self) -> Vec<i32> {
        self.members_except(None)
    }

    /// Like `members`, without the subtree rooted at `other`.
    fn members_except(&self, other: Option<i32>) -> Vec<i32> {
        self.members_from(children_of(own_pid()), other)
    }

    /// Like `members_except`, given the children of this process.
    fn members_from(&self, mut next: Vec<i32>, other: Option<i32>) -> Vec<i32> {
        let mut found = Vec::new();
        let mut seen = self.excluded.clone();
        seen.extend(other);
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
        self.signal_chosen(signal, |_, its_group| group.is_none_or(|group| group == its_group));
        if let Some(group) = group.filter(|_| signal == Signal::CONT) {
            self.resume_hidden(group);
        }
    }

    /// Resumes the hidden children of visible members, which ^Z stops with the rest of their group.
    fn resume_hidden(&self, group: i32) {
        for parent in self.members() {
            for pid in children_of(parent).into_iter().filter(|&pid| stat(pid).is_none()) {
                let is_target = || group_of(pid) == Some(group) && children_of(parent).contains(&pid);
                signal_if(pid, Signal::CONT, is_target);
            }
        }
    }

    /// Sends a signal to the members whose pid and group `is_chosen` accepts.
    fn signal_chosen(&self, signal: Signal, is_chosen: impl Fn(i32, i32) -> bool) {
        if is_foreign() {
            return self.signal_started(signal, is_chosen);
        }
        let children = children_of(own_pid());
        let members = self.members_from(children.clone(), None);
        let known: HashSet<i32> = members.iter().copied().chain([own_pid()]).collect();
        for pid in members {
            signal_if(pid, signal, || match stat(pid) {
                Some(stat) => known.contains(&stat.parent) && is_chosen(pid, stat.group),
                // A hidden process cannot be identified, but the pid of an unreaped child cannot be reused.
                None => children.contains(&pid) && group_of(pid).is_some_and(|group| is_chosen(pid, group)),
            });
        }
    }

    /// Like `signal_chosen`, but only for the children that were started here, and the groups that they have formed.
    fn signal_started(&self, signal: Signal, is_chosen: impl Fn(i32, i32) -> bool) {
        for &pid in self.started.borrow().iter() {
            let Some(number) = Pid::from_raw(pid) else { continue };
            // Even without its leader, a group keeps its id while an unreaped child is in it.
            if has_child_in(pid) && is_chosen(pid, pid) {
                let _ = kill_process_group(number, signal);
            }
            if is_child(pid) && group_of(pid).is_some_and(|group| group != pid && is_chosen(pid, group)) {
                let _ = kill_process(number, signal);
            }
        }
    }

    /// Sends a terminating signal, and resumes stopped processes so that they receive it.
    pub(crate) fn terminate(&self, signal: Signal, _kill_at: Instant) {
        // Finding the members takes many system calls, for which a busy job may leave us no processor time.
        if signal == Signal::KILL
            && let Some(group) = self.command_group().and_then(Pid::from_raw)
        {
            let _ = kill_process_group(group, signal);
        }
        self.signal(signal, None);
        if signal != Signal::KILL {
            self.signal(Signal::CONT, None);
        }
    }

    /// Remembers the members that a SIGTERM to this process group is about to reach, also through inner runs.
    pub(crate) fn note_term(&self, group: i32) {
        let (mut members, mut hidden) = (Vec::new(), Vec::new());
        for pid in self.members() {
            match stat(pid) {
                Some(stat) => members.push((pid, stat)),
                None => hidden.extend(group_of(pid).map(|group| (pid, group))),
            }
        }
        self.has_met_hidden.set(self.has_met_hidden.get() || !hidden.is_empty());
        // The kernel's signal to a group also reaches the descendants of hidden members, which cannot be listed.
        if is_foreign() || !hidden.is_empty() && self.command_group() == Some(group) {
            self.group_had_term.set(Some(group));
        }
        let in_group = |group| members.iter().filter(move |(_, it)| it.group == group).map(|&(pid, _)| pid);
        let mut reached: HashSet<i32> = in_group(group).collect();
        reached.extend(hidden.iter().filter(|&&(pid, it)| it == group && is_child(pid)).map(|&(pid, _)| pid));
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
        let had_term = self.recipients_of_term();
        self.signal_chosen(Signal::TERM, |pid, group| !had_term(pid, group));
        self.signal(Signal::CONT, None);
    }

    /// Tells by a member's pid whether `clean_up` spares it.
    pub(crate) fn has_had_term(&self) -> impl Fn(i32) -> bool {
        let had_term = self.recipients_of_term();
        move |pid| group_of(pid).is_some_and(|group| had_term(pid, group))
    }

    /// Whether a member that was forwarded a SIGTERM has yet to exit.
    pub(crate) fn is_shutting_down(&self) -> bool {
        let is_unlisted = is_foreign() && self.group_had_term.get().is_some_and(has_child_in);
        is_unlisted || !self.shutting_down().is_empty()
    }

    /// Those members, and their descendants, on which they may depend to save their work.
    pub(crate) fn shutting_down(&self) -> HashSet<i32> {
        let mut found = HashSet::new();
        if self.had_term.borrow().is_empty() && self.group_had_term.get().is_none() {
            return found;
        }
        let had_term = self.recipients_of_term();
        for pid in self.members() {
            if !found.contains(&pid)
                && group_of(pid).is_some_and(|group| had_term(pid, group))
                && !is_dead(pid)
            {
                found.extend(self.members_from(vec![pid], None));
            }
        }
        found
    }

    /// Like `terminate`, but spares the members that are shutting down.
    pub(crate) fn signal_others(&self, signal: Signal) {
        let had_term = self.recipients_of_term();
        // The list of members comes first, or a child that starts after this search would not be spared.
        let spared = LazyCell::new(|| self.shutting_down());
        self.signal_chosen(signal, |pid, group| !spared.contains(&pid) && !had_term(pid, group));
        self.signal(Signal::CONT, None);
    }

    /// Tells by a member's pid and group whether it was forwarded a SIGTERM.
    fn recipients_of_term(&self) -> impl Fn(i32, i32) -> bool {
        // A process may have become hidden or visible since then.
        let is_same =
            |pid, then: Option<u64>| then.zip(start_time(pid)).is_none_or(|(then, now)| then == now);
        let is_noted = move |pid, group| {
            self.group_had_term.get() == Some(group)
                || self.had_term.borrow().get(&pid).is_some_and(|&then| is_same(pid, then))
        };
        let inner = if self.has_met_hidden.get() { self.inner_targets(is_noted) } else { Targets::default() };
        move |pid, group| is_noted(pid, group) || inner.contains(pid, group)
    }

    /// Where inner runs have forwarded a SIGTERM, given the pids and groups that have had one. Hidden processes can
    /// conceal such a run, or a part of its job, from `note_term`.
    fn inner_targets(&self, had_term: impl Fn(i32, i32) -> bool) -> Targets {
        let mut targets = Targets::default();
        // Parents come first, so runs can be nested to any depth.
        for guardian in self.members() {
            let Some((target, Stat { parent: runner, session, .. })) =
                signal_target(guardian).zip(stat(guardian))
            else {
                continue;
            };
            if !group_of(runner)
                .is_some_and(|group| had_term(runner, group) || targets.contains(runner, group))
            {
                continue;
            }
            // If the command has exited, its orphans show its group. A daemon has left the session.
            let children = children_of(guardian).into_iter().filter(|&pid| session_of(pid) == Some(session));
            match target {
                SignalTarget::Group => targets.groups.extend(children.filter_map(group_of)),
                SignalTarget::Command => {
                    targets.pids.extend(children.filter(|&pid| group_of(pid) == Some(pid)));
                }
            }
        }
        targets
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
    pub(crate) fn destroy(&self, main: Option<i32>, on_survivors: impl Fn(&Survivors)) -> Option<WaitStatus> {
        self.started.borrow_mut().extend(main);
        let mut main_status = None;
        let mut timer = KillTimer::default();
        loop {
            self.terminate(Signal::KILL, Instant::FAR);
            loop {
                match self.reap() {
                    Ok(Some((pid, status))) if Some(pid) == main => main_status = Some(status),
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(NoChildren) => return main_status,
                }
            }
            if timer.note_kill(clock::now()) {
                on_survivors(&Survivors::new(&self.running(Instant::FAR)));
            }
            pollster::block_on(clock::sleep(StopPolicy::KILL_INTERVAL));
        }
    }
}

/// The recipients of a signal.
#[derive(Default)]
struct Targets {
    pids: HashSet<i32>,
    groups: HashSet<i32>,
}

impl Targets {
    fn contains(&self, pid: i32, group: i32) -> bool {
        self.pids.contains(&pid) || self.groups.contains(&group)
    }
}

/// False if the kernel confirms that this process has no children, not even zombies. Reaps nothing.
fn may_have_children() -> bool {
    peek(Id::All) != Err(nix::Error::ECHILD)
}

/// True if the kernel confirms that the process is an unreaped child of this one.
fn is_child(pid: i32) -> bool {
    peek(Id::Pid(unistd::Pid::from_raw(pid))).is_ok()
}

/// True if the kernel confirms that an unreaped child of this process is in the group.
fn has_child_in(group: i32) -> bool {
    peek(Id::PGid(unistd::Pid::from_raw(group))).is_ok()
}

/// Succeeds if an unreaped child matches. Reaps nothing.
fn peek(children: Id<'_>) -> nix::Result<()> {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT | WaitPidFlag::__WALL;
    waitid(children, flags).map(drop)
}

/// The group of a process, even of a hidden one.
fn group_of(pid: i32) -> Option<i32> {
    getpgid(Some(unistd::Pid::from_raw(pid))).ok().map(unistd::Pid::as_raw)
}

/// The session of a process, even of a hidden one.
fn session_of(pid: i32) -> Option<i32> {
    getsid(Some(unistd::Pid::from_raw(pid))).ok().map(unistd::Pid::as_raw)
}

/// Signals a process after checking its identity, because pids are reused.
fn signal_if(pid: i32, signal: Signal, is_target: impl Fn() -> bool) {
    let Some(number) = Pid::from_raw(pid) else { return };
    let handle = pidfd_open(number, PidfdFlags::empty());
    if handle.as_ref().is_err_and(|error| *error == Errno::SRCH) || !is_target() {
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
