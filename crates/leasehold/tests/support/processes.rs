//! Child processes for the SQLite tests. Each re-runs the test binary with a task in its environment.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::Duration;

use leasehold::FencingToken;
use rustix::process::{Pid, Signal, kill_process};

use super::own_process;

/// A timeout that is generous for slow machines but keeps a failing test from hanging.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const MARK: &str = "@@ ";

/// A child process that reports its progress line by line. Killed on drop.
pub struct Process {
    pub child: Child,
    lines: BufReader<ChildStderr>,
}

impl Process {
    pub fn start(test: &str, task: &str, path: &Path, ttl: Duration) -> Self {
        Self::start_by(&mut own_process::rerun(test), task, path, ttl)
    }

    /// Starts the child through a wrapper command, such as `unshare`.
    pub fn start_in(wrapper: &[&str], test: &str, task: &str, path: &Path, ttl: Duration) -> Self {
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).arg(std::env::current_exe().unwrap()).args(own_process::arguments(test));
        Self::start_by(&mut command, task, path, ttl)
    }

    pub fn start_by(command: &mut Command, task: &str, path: &Path, ttl: Duration) -> Self {
        let mut child = command
            .env("LEASEHOLD_TEST_TASK", task)
            .env("LEASEHOLD_TEST_PATH", path)
            .env("LEASEHOLD_TEST_TTL_MS", ttl.as_millis().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|e| panic!("{command:?} cannot be run: {e} (unshare comes with util-linux)"));
        let lines = BufReader::new(child.stderr.take().unwrap());
        Self { child, lines }
    }

    pub fn line(&mut self) -> String {
        let mut seen = String::new();
        loop {
            let mut line = String::new();
            let read = self.lines.read_line(&mut line).unwrap();
            assert!(
                read > 0,
                "the child exited early: {seen} (is unshare installed, and are user namespaces allowed?)"
            );
            if let Some(output) = line.strip_prefix(MARK) {
                return output.trim_end().to_owned();
            }
            seen += &line;
        }
    }

    /// Writes a line to the child's stdin.
    pub fn send_line(&mut self, what: &str) {
        let input = self.child.stdin.as_mut().unwrap();
        input.write_all(format!("{what}\n").as_bytes()).unwrap();
    }

    pub fn token(&mut self) -> FencingToken {
        let line = self.line();
        FencingToken::new(line.strip_prefix("held ").unwrap_or_else(|| panic!("{line}")).parse().unwrap())
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a line from the child to its parent.
pub fn send_to_parent(text: &str) {
    // A single write cannot be interleaved with other output.
    std::io::stderr().write_all(format!("{MARK}{text}\n").as_bytes()).unwrap();
}
