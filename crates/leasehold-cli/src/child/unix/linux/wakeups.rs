//! What the guardian waits for: a child's exit, a message, or a time.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use leasehold::clock;
use nix::sys::signal::{SIGCHLD, SigSet};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{
    WaitOptions, getpid, parent_process_death_signal, set_child_subreaper, set_parent_process_death_signal,
    waitpid,
};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

/// Checks that the system calls needed to stop a command in time work. Seccomp may forbid them, and an emulator may
/// lack them. Call this before acquiring a lock.
pub(crate) fn check_system_calls() -> Result<(), String> {
    let signal = parent_process_death_signal().and_then(set_parent_process_death_signal);
    let subreaper = set_child_subreaper(Some(getpid()));
    let signals = SignalFd::with_flags(&SigSet::empty(), SfdFlags::SFD_CLOEXEC);
    let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC);
    let wait = match waitpid(Some(getpid()), WaitOptions::NOHANG) {
        Ok(_) | Err(rustix::io::Errno::CHILD) => Ok(()),
        Err(error) => Err(error.into()),
    };
    let outcomes: [(&str, io::Result<()>); 4] = [
        ("wait4", wait),
        ("prctl", signal.and(subreaper).map_err(Into::into)),
        ("signalfd", signals.map(drop).map_err(Into::into)),
        ("timerfd_create", timer.map(drop).map_err(Into::into)),
    ];
    for (call, outcome) in outcomes {
        outcome.map_err(|error| {
            let advice = match rustix::io::Errno::from_io_error(&error) {
                Some(rustix::io::Errno::MFILE) => "raise the limit on open files: ulimit -n",
                Some(rustix::io::Errno::INVAL) if call == "prctl" => {
                    "emulators such as QEMU lack PR_SET_CHILD_SUBREAPER, so use a build or an image for this \
                     machine's own architecture"
                }
                _ => "allow it in the seccomp profile of the container",
            };
            format!(
                "the system call {call} failed, but is needed to stop the command if the lock is lost: \
                 {error}; {advice}"
            )
        })?;
    }
    Ok(())
}

pub(crate) struct Wakeups {
    child_died: SignalFd,
    timer: OwnedFd,
}

impl Wakeups {
    /// All signals must be blocked.
    pub(crate) fn new() -> io::Result<Self> {
        let child_died =
            SignalFd::with_flags(&SigSet::from(SIGCHLD), SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        Ok(Self { child_died, timer })
    }

    /// Forgets the exits so far. Call this before reaping.
    pub(crate) fn clear(&self) {
        while let Ok(Some(_)) = self.child_died.read_signal() {}
    }

    pub(crate) fn wait(&self, until: clock::Instant, sockets: [Option<BorrowedFd<'_>>; 2]) -> io::Result<()> {
        set_timer(&self.timer, until)?;
        let fds =
            [self.child_died.as_fd(), self.timer.as_fd()].into_iter().chain(sockets.into_iter().flatten());
        let mut fds: Vec<_> = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        match poll(&mut fds, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn set_timer(timer: &OwnedFd, at: clock::Instant) -> io::Result<()> {
    // Zero would disarm the timer, and the kernel's range is limited.
    let at = at.after_boot().clamp(Duration::from_nanos(1), Duration::from_secs(1 << 40));
    let value = Timespec {
        tv_sec: i64::try_from(at.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(at.subsec_nanos()),
    };
    let spec = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
    timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &spec)?;
    Ok(())
}
