//! Signals and kills the command's process group, and those that its descendants have formed.
//!
//! A process escapes if it leaves these groups and its parent exits, as a daemon does, or if `ps` fails.

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;

use leasehold::clock::{self, Instant};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpgid, kill_process_group, test_kill_process,
    test_kill_process_group, wait,
};

use super::foreground::{Foreground, reclaim};
use super::listing::{Entry, processes};
use crate::child::policy::StopPolicy;
use crate::child::protocol::Message;
use crate::child::survivors::{KillTimer, Survivors};
use crate::child::unix::session::belongs_to_command;
use crate::child::unix::socket;
use crate::child::unix::wait::NoChildren;

/// How often to look again for groups that were formed during the search.
const MAX_SEARCHES: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct ProcessTree {
    /// An empty group is forgotten promptly, because its id can be reused.
    groups: RefCell<BTreeSet<i32>>,
    /// The command, and then the hooks.
    started: RefCell<Vec<i32>>,
    foreground: OnceCell<Option<RefCell<Foreground>>>,
    /// Whether every group has been killed, so that no new one can appear.
    is_killed: Cell<bool>,
    /// The group that was forwarded a SIGTERM.
    had_term: Cell<Option<i32>>,
    runner: Option<OwnedFd>,
}

impl ProcessTree {
    /// What the runner first sends a guardian that has failed. Its exit would send HUP to a stopped group, which
    /// could end the parents through which descendants are found.
    pub(crate) const HALT_GUARDIAN: Signal = Signal::STOP;

    pub(crate) fn track() -> Self {
        Self::default()
    }

    /// For the guardian: tells the runner of every change of the groups.
    pub(crate) fn report_to(&mut self, runner: &OwnedFd) -> io::Result<()> {
        self.runner = Some(runner.try_clone()?);
        Ok(())
    }

    /// For the runner: takes the groups that the guardian has reported.
    pub(crate) fn set_groups(&self, groups: &[i32]) {
        self.groups.replace(groups.iter().copied().collect());
    }

    /// Applies a change that only adds groups or only removes them. Returns whether it did either.
    fn change(&self, change: impl FnOnce(&mut BTreeSet<i32>)) -> bool {
        let mut groups = self.groups.borrow_mut();
        let before = groups.len();
        change(&mut groups);
        let has_changed = groups.len() != before;
        if let Some(runner) = self.runner.as_ref().filter(|_| has_changed) {
            socket::send(runner, &Message::Groups(groups.iter().copied().collect()));
        }
        has_changed
    }

    /// Adds the group that a child leads. The first child is the command.
    pub(crate) fn adopt(&self, child: i32) {
        self.started.borrow_mut().push(child);
        self.change(|groups| groups.extend([child]));
        self.foreground.get_or_init(|| Pid::from_raw(child).and_then(Foreground::new).map(RefCell::new));
    }

    /// Does nothing: `terminate` stops all groups before its search, which needs the parents alive.
    #[expect(clippy::unused_self, reason = "the signature that Linux needs")]
    pub(crate) fn kill_group_of(&self, _command: i32, _guardian: i32) {}

    fn foreground(&self) -> Option<RefMut<'_, Foreground>> {
        self.foreground.get().and_then(Option::as_ref).map(RefCell::borrow_mut)
    }

    /// Gives the terminal to the command that is about to start with `stdin`, unless others may need it.
    pub(crate) fn lend_terminal(&self, stdin: &OwnedFd) {
        if let Some(mut foreground) = self.foreground() {
            foreground.lend_at_start(stdin);
        }
    }

    fn note_termination(&self) {
        if let Some(mut foreground) = self.foreground() {
            foreground.note_termination();
        }
    }

    /// Sends a signal that may kill the parents through which descendants are found, and so finds them first,
    /// unless that takes until `until`. For a fatal signal they stand still meanwhile, so that no group is missed.
    pub(crate) fn keeping_track(&self, is_fatal: bool, until: Instant, send: impl FnOnce()) {
        if is_fatal {
            self.note_termination();
            self.freeze(until);
            send();
            self.signal(Signal::CONT, None);
        } else {
            self.change(|groups| extend(groups, &processes(until)));
            send();
        }
    }

    /// The pids and names of the members outside the group of `hook`. Call `terminate` next, which resumes them.
    pub(crate) fn leftovers(&self, hook: Option<i32>) -> Vec<(i32, String)> {
        let members = self.freeze(Instant::FAR).into_iter().filter(|member| Some(member.group) != hook);
        members.map(|member| (member.pid, member.name)).collect()
    }

    /// Whether a former member is gone.
    #[expect(clippy::unused_self, reason = "the signature that Linux needs")]
    pub(crate) fn has_exited(&self, pid: i32) -> bool {
        Pid::from_raw(pid).is_none_or(|pid| test_kill_process(pid) == Err(Errno::SRCH))
    }

    /// Whether a member is still doing the command's work.
    pub(crate) fn is_work(&self, pid: i32) -> bool {
        belongs_to_command(pid, &self.started.borrow())
    }

    /// Whether any member of the command's group is. Other groups are found only when the job is signalled.
    pub(crate) fn has_work(&self, _hook: Option<i32>) -> bool {
        self.has_unlisted_work()
    }

    /// Whether the command's group has members, although `ps` has shown none.
    pub(crate) fn has_unlisted_work(&self) -> bool {
        self.started.borrow().first().is_some_and(|&command| group_exists(command))
    }

    /// The pids and names of all members, unless finding them takes until `until`.
    pub(crate) fn running(&self, until: Instant) -> Vec<(i32, String)> {
        let members = processes(until).into_iter().filter(|it| self.groups.borrow().contains(&it.group));
        members.map(|member| (member.pid, member.name)).collect()
    }

    /// Sends a signal to all groups, or to one.
    pub(crate) fn signal(&self, signal: Signal, group: Option<i32>) {
        let groups = self.groups.borrow();
        let chosen = groups.iter().copied().filter(|&known| group.is_none_or(|group| group == known));
        for group in chosen.filter_map(Pid::from_raw) {
            let _ = kill_process_group(group, signal);
        }
    }

    /// Sends a terminating signal, or kills if finding the processes takes until `kill_at`.
    pub(crate) fn terminate(&self, signal: Signal, kill_at: Instant) {
        self.terminate_except(None, signal, kill_at);
    }

    /// Remembers a process group that is about to get SIGTERM.
    pub(crate) fn note_term(&self, group: i32) {
        self.had_term.set(Some(group));
    }

    /// Like `terminate` with SIGTERM, but spares the group that has had one.
    pub(crate) fn clean_up(&self, kill_at: Instant) {
        self.terminate_except(self.had_term.get(), Signal::TERM, kill_at);
    }

    /// Tells by a member's pid whether `clean_up` spares it.
    pub(crate) fn has_had_term(&self) -> impl Fn(i32) -> bool {
        let spared = self.had_term.get().and_then(Pid::from_raw);
        move |pid| spared.is_some_and(|group| getpgid(Pid::from_raw(pid)) == Ok(group))
    }

    /// Whether that group still has members.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.had_term.get().is_some_and(|group| self.groups.borrow().contains(&group))
    }

    /// Those members.
    pub(crate) fn shutting_down(&self) -> BTreeSet<i32> {
        let members = processes(Instant::FAR).into_iter().filter(|it| Some(it.group) == self.had_term.get());
        members.map(|member| member.pid).collect()
    }

    /// Like `terminate`, but spares the group that is shutting down.
    pub(crate) fn signal_others(&self, signal: Signal) {
        self.freeze(Instant::FAR);
        self.signal_except(self.had_term.get(), signal);
    }

    /// Signals all groups but one, and resumes them all.
    fn signal_except(&self, spared: Option<i32>, signal: Signal) {
        for &group in self.groups.borrow().iter().filter(|&&group| Some(group) != spared) {
            self.signal(signal, Some(group));
        }
        self.signal(Signal::CONT, None);
    }

    fn terminate_except(&self, spared: Option<i32>, signal: Signal, kill_at: Instant) {
        self.note_termination();
        if !self.is_killed.get() {
            self.freeze(Instant::FAR);
        }
        if signal == Signal::KILL || clock::now() >= kill_at {
            self.signal(Signal::KILL, None);
            self.is_killed.set(true);
        } else {
            self.signal_except(spared, signal);
        }
    }

    /// Stops all groups, finds those that their descendants have formed, and returns the members.
    ///
    /// Stopping comes first, so that the command does not outlast its lease while `ps` is slow, and so that no
    /// parent exits before its children are found.
    fn freeze(&self, until: Instant) -> Vec<Entry> {
        let mut listed = Vec::new();
        for _ in 0..MAX_SEARCHES {
            self.signal(Signal::STOP, None);
            listed = processes(until);
            if !self.change(|groups| extend(groups, &listed)) {
                break;
            }
        }
        listed.retain(|process| self.groups.borrow().contains(&process.group));
        listed
    }

    /// Reaps one exited child. Fails once all groups are empty.
    pub(crate) fn reap(&self) -> Result<Option<(i32, WaitStatus)>, NoChildren> {
        let mut foreground = self.foreground();
        let has_children = loop {
            match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
                Ok(Some((pid, status))) => {
                    if let Some(foreground) = &mut foreground {
                        foreground.child_changed(pid, status);
                    }
                    if !status.stopped() {
                        return Ok(Some((pid.as_raw_nonzero().get(), status)));
                    }
                }
                Ok(None) => break true,
                Err(Errno::INTR) => {}
                Err(_) => break false,
            }
        };
        if let Some(foreground) = &mut foreground {
            foreground.lend_if_wanted();
        }
        if self.has_members() || has_children { Ok(None) } else { Err(NoChildren) }
    }

    fn has_members(&self) -> bool {
        self.change(|groups| groups.retain(|&group| group_exists(group)));
        !self.groups.borrow().is_empty()
    }

    /// For the runner: kills all groups, among them that of the command `main`. Only its parent learns its status.
    pub(crate) fn destroy(&self, main: Option<i32>, on_survivors: impl Fn(&Survivors)) -> Option<WaitStatus> {
        if let Some(main) = main.and_then(Pid::from_raw) {
            reclaim(main);
        }
        let mut timer = KillTimer::default();
        while self.has_members() {
            self.terminate(Signal::KILL, Instant::FAR);
            if timer.note_kill(clock::now()) {
                on_survivors(&Survivors::new(&self.running(Instant::FAR)));
            }
            pollster::block_on(clock::sleep(StopPolicy::KILL_INTERVAL));
        }
        None
    }
}

fn group_exists(group: i32) -> bool {
    Pid::from_raw(group).is_some_and(|group| test_kill_process_group(group) != Err(Errno::SRCH))
}

/// Adds the groups of the members' descendants.
fn extend(groups: &mut BTreeSet<i32>, listed: &[Entry]) {
    let mut members = BTreeSet::new();
    loop {
        let before = (groups.len(), members.len());
        for process in listed {
            if groups.contains(&process.group) || members.contains(&process.parent) {
                members.insert(process.pid);
                // A descendant may have joined the group of a stranger.
                let is_led_by_us = members.contains(&process.group);
                if process.group > 1
                    && (is_led_by_us || listed.iter().all(|other| other.pid != process.group))
                {
                    groups.insert(process.group);
                }
            }
        }
        if before == (groups.len(), members.len()) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_of_descendants_are_found_but_not_those_of_strangers() {
        // Pid, parent and group. 30 has exited, 41 is an orphan in the group of 40, and 9 is a stranger.
        let table =
            [(50, 41, 50), (9, 1, 9), (10, 2, 10), (11, 10, 9), (31, 10, 30), (40, 11, 40), (41, 1, 40)];
        let listed = table.map(|(pid, parent, group)| Entry { pid, parent, group, name: String::new() });
        let mut groups = BTreeSet::from([10]);
        extend(&mut groups, &listed);
        assert_eq!(groups, BTreeSet::from([10, 30, 40, 50]));
    }
}
