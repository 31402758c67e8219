//! Shared helpers: an isolated environment for the command, and process inspection.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::sync::{Arc, LazyLock, Once};

pub(crate) use leasehold_chaos::eventually;
use leasehold_chaos::rented;
use leasehold_chaos::site::{Kind, Site};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpSocket;

/// The program under test.
pub(crate) const LEASEHOLD: &str = env!("CARGO_BIN_EXE_leasehold");

/// Bash code that closes the descriptors above 2, which the tests may inherit, for example from `time -o FILE`.
pub(crate) const CLOSE_INHERITED: &str =
    r#"for fd in /proc/self/fd/*; do fd=${fd##*/}; [ "$fd" -le 2 ] || exec {fd}>&-; done"#;

/// A temporary working directory and the store to use.
pub(crate) struct TestEnv {
    pub(crate) dir: TempDir,
    /// The store's URL. Defaults to a SQLite file in the directory.
    pub(crate) store: Option<String>,
}

impl TestEnv {
    pub(crate) fn new() -> Self {
        Self { dir: TempDir::new().unwrap(), store: None }
    }

    pub(crate) fn with_store(url: String) -> Self {
        Self { store: Some(url), ..Self::new() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn url(&self) -> String {
        self.store.clone().unwrap_or_else(|| format!("sqlite:{}", self.path("locks.db").display()))
    }

    /// The URL as messages show it: without a login or options, and with its nodes sorted.
    pub(crate) fn location(&self) -> String {
        match self.url() {
            url if url.starts_with("sqlite:") || url.starts_with("redis:") && !self.is_rented() => url,
            url => pollster::block_on(leasehold::connect(&url)).unwrap().location().to_string(),
        }
    }

    fn is_rented(&self) -> bool {
        self.url().contains(rented::PASSWORD)
    }

    /// The location and any prefix, as in the messages that say that no lock was found.
    pub(crate) fn searched(&self) -> String {
        let prefix =
            if self.is_rented() { format!(" with prefix {:?}", rented::PREFIX) } else { String::new() };
        self.location() + &prefix
    }

    /// Whether the store knows when a lock was granted.
    pub(crate) fn has_clock(&self) -> bool {
        !self.url().starts_with("etcd:") && !self.url().starts_with("consul:")
    }

    /// Builds a `leasehold` command. It has no terminal, so the spawned process is the runner itself.
    pub(crate) fn leasehold<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Command {
        let mut command = new_session();
        command.arg(LEASEHOLD).args(arguments).envs(program_as_l()).current_dir(self.dir.path());
        command.env("LEASEHOLD_STORE", self.url()).env_remove("NO_COLOR");
        // Ignore the developer's own configuration.
        command.env("LEASEHOLD_CONFIG", "/dev/null").stdin(Stdio::null());
        command
    }

    /// Runs `leasehold` to completion.
    pub(crate) fn run<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Output {
        self.leasehold(arguments).output().unwrap()
    }

    /// Runs `leasehold` and asserts its exit code.
    #[track_caller]
    pub(crate) fn exits<A: AsRef<OsStr>>(&self, code: i32, arguments: impl IntoIterator<Item = A>) -> Output {
        let mut command = self.leasehold(arguments);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{command:?}: {output:?}");
        output
    }

    /// Starts `leasehold` with stdout and stderr piped.
    pub(crate) fn spawn<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Child {
        self.leasehold(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Starts `leasehold` and waits for its first line of output.
    pub(crate) fn launch<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Running {
        Running::of(self.spawn(arguments))
    }

    /// Like [`launch`](Self::launch), with stdin piped too.
    pub(crate) fn launch_with_stdin<A: AsRef<OsStr>>(
        &self,
        arguments: impl IntoIterator<Item = A>,
    ) -> Running {
        let mut command = self.leasehold(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Running::start(command)
    }

    /// Starts `leasehold hold` and waits until it has the lock.
    pub(crate) fn hold(&self, arguments: &[&str]) -> Running {
        self.launch([&["hold"], arguments].concat())
    }

    /// Like [`hold`](Self::hold), but also waits until `ls` shows the lock, which can lag on Redis.
    pub(crate) fn hold_listed(&self, arguments: &[&str]) -> Running {
        let holding = self.hold(arguments);
        let name = holding.first_line.split('\t').next().unwrap();
        eventually("the lock is listed", || text(&self.run(["ls"]).stdout).contains(name));
        holding
    }

    /// Breaks the lock `x` without a delay.
    pub(crate) fn break_now(&self, token: &str, reason: &str) -> Output {
        self.exits(0, ["break", "x", "--expect-token", token, "--reason", reason, "--delay", "0s"])
    }

    /// Builds a shell command with `leasehold` as `$0`. After `exec "$0"`, the child is the runner.
    pub(crate) fn script(&self, shell: &str, script: &str) -> Command {
        self.piped(&[shell, "-c", script, LEASEHOLD])
    }

    /// Builds a bash command with `leasehold` as `$L`. It is killed after a minute.
    pub(crate) fn shell(&self, script: &str) -> Command {
        self.piped(&["timeout", "-sKILL", "60", "bash", "-c", script])
    }

    fn piped(&self, arguments: &[&str]) -> Command {
        let mut command = new_session();
        command.args(arguments).current_dir(self.dir.path());
        command.envs(program_as_l()).env("LEASEHOLD_STORE", self.url()).env("LEASEHOLD_CONFIG", "/dev/null");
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
        self.launch([&["run"], flags, &["x", "-c", script]].concat())
    }

    /// The output of `show --json x`.
    pub(crate) fn show(&self) -> Value {
        self.show_lock("x")
    }

    pub(crate) fn show_lock(&self, name: &str) -> Value {
        parse_json(&self.exits(0, ["show", "--json", name]).stdout)
    }

    pub(crate) fn is_free(&self) -> bool {
        self.show()["held"] == false
    }

    /// Waits until the lock `x` has exactly this many waiters.
    pub(crate) fn await_waiters(&self, waiters: u64) {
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
    pub(crate) fn remove_lock(&self) {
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

/// Runs a scenario on a new store.
pub(crate) fn with_env(kind: Kind, scenario: fn(&TestEnv)) {
    let site = Site::without_eviction(kind);
    scenario(&match kind {
        Kind::Sqlite => TestEnv::new(),
        Kind::Postgres => TestEnv::with_store(site.patient_url()),
        _ => TestEnv::with_store(site.url()),
    });
}

/// The variables with which a script calls the program as `$L`. That is a bare name, because its path may have spaces.
pub(crate) fn program_as_l() -> [(&'static str, String); 2] {
    let folder = Path::new(LEASEHOLD).parent().unwrap().display();
    [("L", "leasehold".into()), ("PATH", format!("{folder}:{}", std::env::var("PATH").unwrap()))]
}

/// A command that ignores no signal, although the tests may: for example under `nohup`, or after `&` in a script.
pub(crate) fn with_default_signals(program: &str) -> Command {
    static HANDLED: Once = Once::new();
    HANDLED.call_once(|| {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
        let ignored = u128::from_str_radix(mask.trim(), 16).unwrap();
        // A handler that does nothing has the same effect here, but an exec resets it. `Command` resets SIGPIPE.
        for signal in (1..32).filter(|&it| ignored & (1 << (it - 1)) != 0 && it != Signal::PIPE.as_raw()) {
            signal_hook::flag::register(signal, Arc::default()).unwrap();
        }
    });
    Command::new(program)
}

/// Runs the arguments in a new session without a terminal, as if outside CI and Kubernetes.
pub(crate) fn new_session() -> Command {
    let mut command = with_default_signals("setsid");
    command.env_remove("CI").env_remove("KUBERNETES_SERVICE_HOST");
    command
}

/// A process that has printed its first line.
pub(crate) struct Running {
    pub(crate) child: Child,
    pub(crate) stdout: BufReader<ChildStdout>,
    /// The first line of stdout.
    pub(crate) first_line: String,
}

impl Running {
    pub(crate) fn start(mut command: Command) -> Self {
        Self::of(command.spawn().unwrap())
    }

    /// Waits for the first line of a child whose stdout is piped.
    pub(crate) fn of(mut child: Child) -> Self {
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let mut first_line = String::new();
        stdout.read_line(&mut first_line).unwrap();
        assert!(!first_line.is_empty(), "the command did not start: {:?}", child.wait_with_output());
        Self { child, stdout, first_line: first_line.trim().to_owned() }
    }

    pub(crate) fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    pub(crate) fn guardian(&self) -> i32 {
        let children = children(self.pid());
        assert_eq!(children.len(), 1, "{children:?}");
        children[0]
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send(self.pid(), signal);
    }

    /// Sends SIGTERM and waits for the exit.
    pub(crate) fn terminate(self) -> (Option<i32>, String, String) {
        self.signal(Signal::TERM);
        self.finish()
    }

    /// Waits for the exit, asserts its code, and returns stderr.
    #[track_caller]
    pub(crate) fn exits(self, expected: i32) -> String {
        let (code, _, errors) = self.finish();
        assert_eq!(code, Some(expected), "{errors}");
        errors
    }

    /// Waits for the exit. Returns the exit code, the rest of stdout, and stderr.
    pub(crate) fn finish(mut self) -> (Option<i32>, String, String) {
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

/// A `/proc` that shows every process of the test, even where the command's own hides some.
pub(crate) fn full_proc() -> String {
    std::env::var("LEASEHOLD_TEST_PROC").unwrap_or_else(|_| "/proc".into())
}

/// The state letter of a process, if the process exists.
pub(crate) fn state(pid: i32) -> Option<char> {
    let stat = fs::read_to_string(format!("{}/{pid}/stat", full_proc())).ok()?;
    stat.rsplit(')').next()?.trim().chars().next()
}

/// Whether the process exists and is not a zombie.
pub(crate) fn is_alive(pid: i32) -> bool {
    state(pid).is_some_and(|state| state != 'Z' && state != 'X')
}

pub(crate) fn children(pid: i32) -> Vec<i32> {
    let list = fs::read_to_string(format!("{}/{pid}/task/{pid}/children", full_proc())).unwrap();
    list.split_whitespace().map(|pid| pid.parse().unwrap()).collect()
}

pub(crate) fn parse_pid(text: &str) -> i32 {
    text.trim().parse().unwrap_or_else(|_| panic!("not a PID: {text:?}"))
}

pub(crate) fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

pub(crate) fn events(path: &Path) -> Vec<Value> {
    json_lines(&fs::read(path).unwrap())
}

pub(crate) fn event_names(events: &[Value]) -> Vec<&str> {
    events.iter().map(|event| event["event"].as_str().unwrap()).collect()
}

pub(crate) fn parse_json(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap_or_else(|error| panic!("{error}: {}", text(bytes)))
}

pub(crate) fn json_lines(bytes: &[u8]) -> Vec<Value> {
    text(bytes).lines().map(|line| parse_json(line.as_bytes())).collect()
}

/// Reads the child's stderr up to the end of the first line that contains `expected`.
#[track_caller]
pub(crate) fn read_until(child: &mut Child, expected: &str) -> String {
    // A one-byte buffer leaves later lines in the pipe.
    let mut stderr = BufReader::with_capacity(1, child.stderr.as_mut().unwrap());
    let mut lines = String::new();
    while !lines.contains(expected) {
        assert!(stderr.read_line(&mut lines).unwrap() > 0, "no {expected:?} in {lines:?}");
    }
    lines
}

/// Asserts that the next line of the child's stderr contains `expected`.
#[track_caller]
pub(crate) fn expect_line(child: &mut Child, expected: &str) {
    let line = read_until(child, "\n");
    assert!(line.contains(expected), "{line}");
}

/// A local port that refuses connections: this process has bound it but does not listen.
pub(crate) fn closed_port() -> u16 {
    static SOCKET: LazyLock<TcpSocket> = LazyLock::new(|| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    });
    SOCKET.local_addr().unwrap().port()
}
