//! The last step before the command: the process that becomes it.
//!
//! What a process can only ask for itself is asked for here, between fork and exec: that is where other programs
//! need unsafe code.
//!
//! Its standard input is a connection, over which that of the command comes. The kernel closes it when the command
//! begins. That it begins goes back over it just before that: whoever is killed earlier has never run.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use leasehold::clock::{self, Instant};
use nix::sys::signal::{SIGCONT, SIGTSTP, SIGTTIN, SigSet};
use rustix::fs::{Access, access};
use rustix::process::{Signal, getpid, getppid, kill_process, set_parent_process_death_signal};

use super::signals;
use super::wire::{self, Heard, Message};
use crate::exit;
use crate::plan::OnLost;
use crate::status::say;

/// Why a command was not started after a pause.
pub(crate) const TOO_LATE: &str = "the lease ran out before the command could start";

/// The arguments for a guardian to start `command` with, if it is not later than `latest`, and with these signals blocked. The
/// guardian itself has all blocked when it does: it never takes those that came to it, and one of them would end it.
pub(crate) fn arguments(
    on_lost: OnLost,
    latest: Instant,
    blocked: &SigSet,
    command: &[OsString],
) -> Vec<OsString> {
    let guardian = getpid().as_raw_nonzero().to_string();
    // Whoever ignores losses wants the command to go on whatever happens.
    let death = if on_lost == OnLost::Ignore { "stay" } else { "follow" };
    [guardian, death.into(), wire::nanos(latest).to_string(), signals::bits(blocked).to_string()]
        .into_iter()
        .map(OsString::from)
        .chain(command.iter().cloned())
        .collect()
}

/// A process that was started to become a command.
#[derive(Debug)]
pub(crate) struct Starting {
    pub(crate) pid: u32,
    line: OwnedFd,
}

impl Starting {
    /// Starts it, with these [`arguments`] and that standard input. It takes the `signals` first of all.
    pub(crate) fn spawn(
        mut command: Command,
        arguments: Vec<OsString>,
        stdin: &OwnedFd,
        signals: &[i32],
    ) -> io::Result<Self> {
        let (line, there) = wire::pair()?;
        wire::hand_over(&line, &[stdin])?;
        for &number in signals {
            wire::tell(&line, Message::Signal(number, false));
        }
        command.arg0(super::START).args(arguments).stdin(Stdio::from(there));
        Ok(Self { pid: command.spawn()?.id(), line })
    }

    /// Of one that has ended: whether it never became the command. Its last word counts, and who was killed before
    /// that has said none.
    pub(crate) fn never_began(&self) -> bool {
        let mut has_begun = false;
        while let Heard::Message(said) = wire::hear(&self.line) {
            has_begun = matches!(said, Message::Started(_));
        }
        !has_begun
    }
}

/// Becomes the command, or says why not and with which exit code.
pub(crate) fn main(arguments: &[OsString]) -> u8 {
    // The copy is closed when the command begins.
    let Ok(line) = io::stdin().as_fd().try_clone_to_owned() else { return exit::FAILURE };
    let stdin = wire::take_over(&line).ok().and_then(|mut files| files.pop());
    if stdin.is_none_or(|stdin| rustix::stdio::dup2_stdin(&stdin).is_err()) {
        return exit::FAILURE;
    }
    // All are blocked as yet. Sent by the guardian they could come after the command has begun.
    while let Heard::Message(Message::Signal(number, _)) = wire::hear(&line) {
        if let Some(signal) = Signal::from_named_raw(number) {
            let _ = kill_process(getpid(), signal);
        }
    }
    let code = become_command(arguments, &line);
    wire::tell(&line, Message::Failed(0));
    code
}

fn become_command(arguments: &[OsString], line: &OwnedFd) -> u8 {
    let [guardian, death, latest, blocked, program, rest @ ..] = arguments else { return exit::FAILURE };
    let number = |text: &OsString| text.to_str().and_then(|digits| digits.parse::<u64>().ok());
    if death == "follow" {
        let _ = set_parent_process_death_signal(Some(Signal::KILL));
    }
    // If the guardian died before that request, nobody would ever stop the command.
    if getppid().map(|pid| OsString::from(pid.as_raw_nonzero().to_string())) != Some(guardian.clone()) {
        return exit::FAILURE;
    }
    // All processes of this run may have stood still since the guardian looked.
    let latest = number(latest).map(wire::instant);
    if latest.is_none_or(|latest| clock::now() >= latest) {
        say(TOO_LATE);
        return exit::FAILURE;
    }
    let Some(blocked) = number(blocked).map(signals::mask) else { return exit::FAILURE };
    if take_signals(&blocked).is_err() {
        return exit::FAILURE;
    }
    wire::tell(line, Message::Started(std::process::id()));
    exec(Command::new(program).args(rest))
}

/// Replaces this process by the command. If that fails, prints why and returns the exit code.
pub(crate) fn exec(command: &mut Command) -> u8 {
    let error = command.exec();
    let (code, why) = explain(command.get_program(), &error);
    say(&why);
    code
}

/// Takes the signals that have come by now, as the command would; from here on only those in `blocked` are held back.
fn take_signals(blocked: &SigSet) -> nix::Result<()> {
    // First those of a job that is stopped: it stands still here until it goes on, and hears then whether it is to end.
    let mut mask = SigSet::all();
    for signal in [SIGTSTP, SIGTTIN, SIGCONT].into_iter().filter(|&signal| !blocked.contains(signal)) {
        mask.remove(signal);
    }
    mask.thread_set_mask()?;
    blocked.thread_set_mask()
}

/// Looks whether a program can be found and executed, as `execvp` would; else the exit code and the reason.
pub(crate) fn find(program: &OsStr) -> Result<(), (u8, String)> {
    let candidates: Vec<PathBuf> = if program.as_encoded_bytes().contains(&b'/') {
        vec![program.into()]
    } else {
        let path = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
        std::env::split_paths(&path).map(|folder| folder.join(program)).collect()
    };
    let mut best = io::Error::from(io::ErrorKind::NotFound);
    for candidate in candidates.iter().filter(|_| !program.is_empty()) {
        match executable(candidate) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => best = error,
            Err(_) => {}
        }
    }
    Err(explain(program, &best))
}

fn executable(path: &Path) -> io::Result<()> {
    if std::fs::metadata(path)?.is_dir() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(access(path, Access::EXEC_OK)?)
}

fn explain(program: &OsStr, error: &io::Error) -> (u8, String) {
    let program = leasehold::Escaped(program.as_encoded_bytes());
    match error.kind() {
        io::ErrorKind::NotFound => (exit::NOT_FOUND, format!("{program}: command not found")),
        io::ErrorKind::PermissionDenied => {
            (exit::CANNOT_RUN, format!("{program}: not executable, or permission denied"))
        }
        _ => (exit::CANNOT_RUN, format!("{program}: cannot be run: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_as_the_system_would() {
        assert_eq!(find("sh".as_ref()), Ok(()));
        assert_eq!(find("/bin/sh".as_ref()), Ok(()));
        for (program, code) in [
            ("no-such-program-here", 127),
            ("/no/such/file", 127),
            ("/", 126),
            ("/etc/passwd", 126),
            ("", 127),
        ] {
            assert_eq!(find(program.as_ref()).map_err(|(code, _)| code), Err(code), "{program}");
        }
    }
}
