//! Shared helpers: an isolated environment for the command, and process inspection.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};

pub(crate) use leasehold_chaos::eventually;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// The program under test.
pub(crate) const LEASEHOLD: &str = env!("CARGO_BIN_EXE_leasehold");

/// A temporary working directory and the store to use.
pub(crate) struct Place {
    pub(crate) folder: TempDir,
    /// The store's URL. Defaults to a SQLite file in the directory.
    pub(crate) store: Option<String>,
}

impl Place {
    pub(crate) fn new() -> Self {
        Self { folder: TempDir::new().unwrap(), store: None }
    }

    pub(crate) fn over(url: String) -> Self {
        Self { store: Some(url), ..Self::new() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn url(&self) -> String {
        self.store.clone().unwrap_or_else(|| format!("sqlite:{}", self.path("locks.db").display()))
    }

    /// Builds a `leasehold` command. It has no terminal, so the spawned process is the runner itself.
    pub(crate) fn leasehold<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Command {
        let mut command = own_session();
        command.arg(LEASEHOLD).args(arguments).current_dir(self.folder.path());
        command.env("LEASEHOLD_STORE", self.url()).env_remove("NO_COLOR");
        // Ignore the developer's own configuration.
        command.env("LEASEHOLD_CONFIG", "/dev/null").stdin(Stdio::null());
        command
    }

    /// Runs `leasehold` to completion.
    pub(crate) fn run<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Output {
        self.leasehold(arguments).output().unwrap()
    }

    /// Builds a bash command with `leasehold` as `$L`. It is killed after a minute.
    pub(crate) fn shell(&self, script: &str) -> Command {
        let mut command = own_session();
        command.args(["timeout", "-sKILL", "60", "bash", "-c", script]).current_dir(self.folder.path());
        command.env("L", LEASEHOLD).env("LEASEHOLD_STORE", self.url()).env("LEASEHOLD_CONFIG", "/dev/null");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs a script, checks its exit code and standard output, and returns its standard error.
    #[track_caller]
    pub(crate) fn expect(&self, script: &str, code: i32, printed: &str) -> String {
        let output = self.shell(script).output().unwrap();
        assert_eq!(
            (output.status.code(), text(&output.stdout)),
            (Some(code), printed),
            "{script}: {output:?}"
        );
        text(&output.stderr).to_owned()
    }

    /// Starts `leasehold run FLAGS x -c SCRIPT`; the script must print a line when it is ready.
    pub(crate) fn start(&self, flags: &[&str], script: &str) -> Running {
        let arguments = [&["run"], flags, &["x", "-c", script]].concat();
        let mut command = self.leasehold(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        Running::start(command)
    }

    /// The output of `show --json x`.
    pub(crate) fn show(&self) -> serde_json::Value {
        let output = self.run(["show", "--json", "x"]);
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    pub(crate) fn is_free(&self) -> bool {
        self.show()["held"] == false
    }

    /// Waits until the lock `x` has exactly this many waiters.
    pub(crate) fn await_line(&self, waiters: u64) {
        eventually("the queue has the expected length", || self.show()["waiters"] == waiters);
    }

    /// Waits until the lease in the SQLite file has been extended this many times.
    pub(crate) fn await_renewals(&self, times: usize) {
        let mut ends = std::collections::BTreeSet::new();
        eventually("the lock is renewed", || {
            let database = rusqlite::Connection::open(self.path("locks.db")).unwrap();
            database.busy_timeout(std::time::Duration::from_secs(10)).unwrap();
            let end: i64 =
                database.query_row("SELECT max(expires) FROM locks", [], |row| row.get(0)).unwrap();
            ends.insert(end);
            ends.len() > times
        });
    }

    /// Frees the lock `x` directly in the SQLite file, without notifying its holder.
    pub(crate) fn steal(&self) {
        let database = rusqlite::Connection::open(self.path("locks.db")).unwrap();
        database.busy_timeout(std::time::Duration::from_secs(10)).unwrap();
        let changed = database
            .execute("UPDATE locks SET claim = NULL, expires = NULL, lifeline = NULL WHERE name = CAST('x' AS BLOB)", [])
            .unwrap();
        assert_eq!(changed, 1, "the lock does not exist");
    }

    /// Waits for a file that a script writes, and reads it.
    pub(crate) fn await_file(&self, name: &str) -> String {
        let path = self.path(name);
        eventually(&format!("the script writes {name}"), || {
            fs::read_to_string(&path).is_ok_and(|text| text.ends_with('\n'))
        });
        fs::read_to_string(path).unwrap().trim().to_owned()
    }
}

/// One environment on SQLite and one on Redis.
pub(crate) fn places() -> ([Place; 2], leasehold_chaos::servers::RedisServer) {
    let server = leasehold_chaos::servers::RedisServer::start();
    let remote = Place { store: Some(server.url()), ..Place::new() };
    ([Place::new(), remote], server)
}

/// Runs the arguments in a new session without a terminal. Signals are reset to their defaults, because the
/// tests may have inherited ignored ones, for example from `nohup` or from `&` in a script.
pub(crate) fn own_session() -> Command {
    let mut command = Command::new("env");
    command.args(["--default-signal", "setsid"]);
    command
}

/// A process that has printed its first line.
pub(crate) struct Running {
    pub(crate) child: Child,
    pub(crate) stdout: BufReader<ChildStdout>,
    /// The first line of stdout.
    pub(crate) first: String,
}

impl Running {
    pub(crate) fn start(mut command: Command) -> Self {
        Self::of(command.spawn().unwrap())
    }

    /// Waits for the first line of a child whose stdout is piped.
    pub(crate) fn of(mut child: Child) -> Self {
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let mut first = String::new();
        stdout.read_line(&mut first).unwrap();
        assert!(!first.is_empty(), "the command did not start: {:?}", child.wait_with_output());
        Self { child, stdout, first: first.trim().to_owned() }
    }

    pub(crate) fn pid(&self) -> i32 {
        i32::try_from(self.child.id()).unwrap()
    }

    pub(crate) fn guardian(&self) -> i32 {
        let children = children(self.pid());
        assert_eq!(children.len(), 1, "{children:?}");
        children[0]
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send(self.pid(), signal);
    }

    /// Waits for the exit. Returns the exit code, the rest of stdout, and stderr.
    pub(crate) fn end(mut self) -> (Option<i32>, String, String) {
        let mut out = String::new();
        self.stdout.read_to_string(&mut out).unwrap();
        let output = self.child.wait_with_output().unwrap();
        (output.status.code(), out, String::from_utf8(output.stderr).unwrap())
    }
}

/// The status as a shell reports it in `$?`.
pub(crate) fn shell_code(status: std::process::ExitStatus) -> Option<i32> {
    status.code().or(status.signal().map(|signal| 128 + signal))
}

pub(crate) fn send(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
}

/// The state letter of a process, if the process exists.
pub(crate) fn state(pid: i32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit(')').next()?.trim().chars().next()
}

/// Whether the process exists and is not a zombie.
pub(crate) fn is_alive(pid: i32) -> bool {
    state(pid).is_some_and(|state| state != 'Z' && state != 'X')
}

pub(crate) fn children(pid: i32) -> Vec<i32> {
    let list = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    list.split_whitespace().map(|pid| pid.parse().unwrap()).collect()
}

pub(crate) fn pid_in(text: &str) -> i32 {
    text.trim().parse().unwrap_or_else(|_| panic!("not a PID: {text:?}"))
}

pub(crate) fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

pub(crate) fn events(path: &Path) -> Vec<serde_json::Value> {
    let text = fs::read_to_string(path).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}
