//! Waits for an unrelated process to exit.

use std::io;
use std::time::Duration;

use leasehold::clock;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::sync::watch;

use super::family::began;

/// The polling interval when pidfds are unavailable.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// A process that is not our child, tracked in a way that is immune to pid reuse.
#[derive(Debug)]
pub(crate) struct Process(watch::Receiver<bool>);

impl Process {
    /// Starts watching the process. Fails if it does not exist.
    pub(crate) fn of(pid: i32) -> io::Result<Self> {
        let number = Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?;
        let handle = pidfd_open(number, PidfdFlags::empty());
        let since = began(pid);
        if handle.is_err() && since.is_none() {
            return Err(Errno::SRCH.into());
        }
        let wait = move || match handle {
            // A pidfd becomes readable when the process exits.
            Ok(handle) => while poll(&mut [PollFd::new(&handle, PollFlags::IN)], None) == Err(Errno::INTR) {},
            // Seccomp may forbid pidfds. A process that reuses the pid has a different start time.
            Err(_) => {
                while began(pid) == since {
                    pollster::block_on(clock::sleep(CHECK_EVERY));
                }
            }
        };
        let (tell, told) = watch::channel(false);
        std::thread::Builder::new().name("parent".into()).spawn(move || {
            wait();
            tell.send_replace(true);
        })?;
        Ok(Self(told))
    }

    pub(crate) async fn ended(&self) {
        let _ = self.0.clone().wait_for(|has_ended| *has_ended).await;
    }
}
