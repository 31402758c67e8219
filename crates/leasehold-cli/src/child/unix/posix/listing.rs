//! Other processes. POSIX has no call that lists them, only the utility `ps`.

use std::collections::HashMap;
use std::io::{self, Read as _};
use std::process::{ChildStdout, Command, Stdio};
use std::time::Duration;

use leasehold::clock::{self, Instant};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use crate::child::lineage;
use crate::child::process::Process;
use crate::output::log;

const PS: &str = "/bin/ps";
const PS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) pid: i32,
    pub(super) parent: i32,
    pub(super) group: i32,
    /// Safe to print.
    pub(super) name: String,
}

/// Warns if a sandbox forbids `ps`. The command's own group can be stopped without it.
#[expect(clippy::unnecessary_wraps, reason = "can fail on Linux")]
pub(crate) fn check_system_calls() -> Result<(), String> {
    let mut ps = Command::new(PS);
    ps.args(["-o", "pid=", "-p", &std::process::id().to_string()]).env_clear().stdin(Stdio::null());
    if !ps.output().is_ok_and(|output| output.status.success()) {
        log(&format!(
            "warning: {PS} cannot be run, so a process that leaves the command's group will not be stopped"
        ));
    }
    Ok(())
}

/// All processes, or none if `ps` fails, hangs, or takes until `until`.
pub(super) fn processes(until: Instant) -> Vec<Entry> {
    let mut ps = Command::new(PS);
    ps.args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "comm="]).env_clear();
    let Ok(mut ps) = ps.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn() else {
        return Vec::new();
    };
    let Some(output) = ps.stdout.take().and_then(|pipe| read_in_time(pipe, until)) else {
        // It may not die at once, so it is left to be reaped with the other children.
        let _ = ps.kill();
        return Vec::new();
    };
    let _ = ps.wait();
    String::from_utf8_lossy(&output).lines().filter_map(parse).collect()
}

fn read_in_time(mut pipe: ChildStdout, until: Instant) -> Option<Vec<u8>> {
    let deadline = clock::now().plus(PS_TIMEOUT).min(until);
    let (mut output, mut part) = (Vec::new(), [0; 4096]);
    loop {
        let left = Timespec::try_from(deadline.since(clock::now())).ok()?;
        match poll(&mut [PollFd::new(&pipe, PollFlags::IN)], Some(&left)) {
            Ok(1) => {}
            Err(Errno::INTR) => continue,
            _ => return None,
        }
        match pipe.read(&mut part).ok()? {
            0 => return Some(output),
            length => output.extend(&part[..length]),
        }
    }
}

fn parse(mut line: &str) -> Option<Entry> {
    let mut number = || {
        let (word, rest) = line.trim_start().split_once(' ')?;
        line = rest;
        word.parse().ok()
    };
    let (pid, parent, group) = (number()?, number()?, number()?);
    // macOS prints the whole path.
    let name = line.rsplit('/').next()?.trim();
    Some(Entry { pid, parent, group, name: leasehold::store::Escaped(name.as_bytes()).to_string() })
}

/// The identities of the runners whose guardians would stop this process.
pub(crate) fn enclosing_runners() -> Vec<String> {
    lineage::enclosing_runners(parents)
}

pub(crate) fn is_ancestor(pid: i32) -> bool {
    lineage::ancestors(&parents()).any(|ancestor| ancestor.cast_signed() == pid)
}

fn parents() -> HashMap<u32, u32> {
    let link = |entry: Entry| (entry.pid.cast_unsigned(), entry.parent.cast_unsigned());
    processes(Instant::FAR).into_iter().map(link).collect()
}

/// Starts watching a process, which exists until its parent has reaped it. Fails if it does not exist.
pub(crate) fn watch_process(pid: i32) -> io::Result<Process> {
    let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?;
    let exists = move || test_kill_process(pid) != Err(Errno::SRCH);
    if !exists() {
        return Err(Errno::SRCH.into());
    }
    Process::new(move || {
        while exists() {
            pollster::block_on(clock::sleep(POLL_INTERVAL));
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_both_systems_are_parsed() {
        let entry = |name: &str| Some(Entry { pid: 17, parent: 1, group: 5, name: name.into() });
        assert_eq!(parse("   17     1     5 sleep"), entry("sleep"));
        assert_eq!(parse("17 1 5 /Applications/A B.app/Contents/MacOS/A B"), entry("A B"));
        assert_eq!(parse("  PID  PPID  PGID COMM"), None);
    }
}
