//! An idle child of the guardian in the command's process group, which stops whenever ^Z reaches that group.
//!
//! Only a parent learns of a stop. The command may not stop although its children do: it may handle the signal, or
//! wait in `vfork` for a child that has stopped before its exec.

use std::io::{self, PipeWriter};
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

use leasehold::clock::Instant;
use nix::sys::signal::{SIGTSTP, SigSet};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::child::policy::OnLost;
use crate::child::unix::launcher::{self, Launcher};

#[derive(Debug)]
pub(super) struct Witness {
    launcher: Launcher,
    /// The witness exits when this closes.
    _input: PipeWriter,
}

impl Witness {
    pub(super) fn join(group: Pid) -> io::Result<Self> {
        let mut blocked = SigSet::all();
        blocked.remove(SIGTSTP);
        let mut command = launcher::command(OnLost::Kill, Instant::FAR, &blocked, Vec::new())?;
        command.arg("/bin/cat").process_group(group.as_raw_nonzero().get());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let (reader, writer) = io::pipe()?;
        let mut launcher = Launcher::spawn(command)?;
        launcher.proceed(reader.into());
        Ok(Self { launcher, _input: writer })
    }

    pub(super) fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.launcher.pid.cast_signed())
    }

    /// Kills and reaps it, so that it does not count as left running by the command.
    pub(super) fn dismiss(self) {
        if let Some(pid) = self.pid()
            && kill_process(pid, Signal::KILL).is_ok()
        {
            let _ = retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty()));
        }
    }
}
