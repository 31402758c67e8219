//! Starting and controlling server processes. They die with the test process, even if it is killed.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, ChildStdout, Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Mutex, OnceLock, PoisonError};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

type Request = (Command, Sender<io::Result<Child>>);

/// A server's process.
#[derive(Debug)]
pub(crate) struct Process(Child);

impl Process {
    /// Starts `program` so that the kernel kills it when this process exits.
    pub(crate) fn start(program: &str, configure: impl FnOnce(&mut Command)) -> io::Result<Self> {
        spawn(program, configure).map(Self)
    }

    /// Starts `program` with its errors in `log`, and waits for `ready` there. Returns the log if it exits.
    pub(crate) fn start_logged(
        program: &str,
        configure: impl FnOnce(&mut Command),
        log: &Path,
        ready: &str,
    ) -> Result<Self, String> {
        let file = std::fs::File::create(log).map_err(|error| error.to_string())?;
        let process = Self::start(program, |command| {
            configure(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file));
        });
        let mut process = process.map_err(|error| error.to_string())?;
        let printed = || std::fs::read_to_string(log).unwrap_or_default();
        crate::eventually("the server is ready or exits", || {
            process.has_exited() || printed().contains(ready)
        });
        if process.has_exited() { Err(printed()) } else { Ok(process) }
    }

    pub(crate) fn stdout(&mut self) -> Option<ChildStdout> {
        self.0.stdout.take()
    }

    pub(crate) fn stderr(&mut self) -> Option<ChildStderr> {
        self.0.stderr.take()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("the child can be signalled");
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub(crate) fn pause(&self) {
        self.signal(Signal::STOP);
        let threads = PathBuf::from(format!("/proc/{}/task", self.pid()));
        crate::eventually("all threads have stopped", || {
            std::fs::read_dir(&threads)
                .is_ok_and(|mut threads| threads.all(|thread| thread.is_ok_and(|t| is_stopped(&t.path()))))
        });
    }

    pub(crate) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Signals the children, and waits for the effect of SIGSTOP or SIGKILL. This process must be paused, so
    /// that it neither forks nor frees a child's ID for reuse.
    pub(crate) fn signal_children(&self, signal: Signal) {
        let entries = std::fs::read_dir("/proc").expect("/proc is mounted").flatten();
        let children: Vec<Pid> = entries
            .filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
            .filter(|pid| state_and_parent(*pid).is_some_and(|(_, parent)| parent == self.pid()))
            .collect();
        for child in &children {
            kill_process(*child, signal).expect("the child can be signalled");
        }
        let states = match signal {
            Signal::STOP => "TZ",
            Signal::KILL => "Z",
            _ => return,
        };
        crate::eventually("the signal has taken effect", || {
            children.iter().filter_map(|pid| state_and_parent(*pid)).all(|(state, _)| states.contains(state))
        });
    }

    /// Sends `signal` and waits for the exit.
    pub(crate) fn stop_with(mut self, signal: Signal) {
        self.signal(signal);
        self.0.wait().expect("the child can be reaped");
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) fn kill(mut self) {
        self.0.kill().expect("the child can be killed");
        self.0.wait().expect("the child can be reaped");
    }
}

fn state_and_parent(pid: Pid) -> Option<(char, u32)> {
    let info = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    let mut fields = info.rsplit_once(')')?.1.split_whitespace();
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// Whether the thread with this `/proc` directory is stopped or gone.
fn is_stopped(thread: &Path) -> bool {
    let Ok(info) = std::fs::read_to_string(thread.join("stat")) else { return true };
    info.rsplit_once(')').is_some_and(|(_, rest)| rest.trim_start().starts_with('T'))
}

/// Spawns `program` with a parent-death signal. The kernel sends it when the spawning *thread* exits, and a
/// shared server must outlive a test's thread, so one long-lived thread spawns all servers.
pub(crate) fn spawn(program: &str, configure: impl FnOnce(&mut Command)) -> io::Result<Child> {
    static SPAWNER: OnceLock<Mutex<Sender<Request>>> = OnceLock::new();
    crate::assert_needs_are_declared();
    let spawner = SPAWNER.get_or_init(|| {
        let (sender, requests) = channel::<Request>();
        std::thread::Builder::new()
            .name("spawner".into())
            .spawn(move || {
                for (mut command, reply) in requests {
                    let _ = reply.send(command.spawn());
                }
            })
            .expect("a thread can be started");
        Mutex::new(sender)
    });
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--", program]);
    configure(&mut command);
    let (reply, child) = channel();
    spawner
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .send((command, reply))
        .map_err(|_| io::Error::other("the spawner is gone"))?;
    child.recv().map_err(|_| io::Error::other("the spawner is gone"))?
}

/// Returns the output of a command that must succeed.
#[track_caller]
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn on_path(program: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|folder| folder.join(program))
        .find(|it| it.exists())
}

pub(crate) fn is_installed(program: &str) -> bool {
    if program.contains('/') { Path::new(program).exists() } else { on_path(program).is_some() }
}

/// The path of a program that `scripts/install-test-tools` has installed, or else that is on the `PATH`.
#[track_caller]
pub fn tool(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/test-tools/servers").join(name);
    let found = if path.exists() { Some(path) } else { on_path(name) };
    found.unwrap_or_else(|| panic!("{name} is missing: run scripts/install-test-tools"))
}

/// The path of a file that Cargo builds but does not tell the test about. `scripts/run-tests` puts it into `variable`.
#[track_caller]
pub fn built(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    path.unwrap_or_else(|| {
        panic!("run this test with scripts/test NAME, or set {variable} to the file's absolute path")
    })
    .into()
}

pub(crate) fn temp_dir(server: &str) -> TempDir {
    TempDir::with_prefix(format!("leasehold-{server}-")).expect("a temporary directory")
}

/// Calls `start` again if another process took one of its ports first. On failure `start` returns the log.
#[track_caller]
pub(crate) fn retry_port_conflicts<T>(server: &str, mut start: impl FnMut() -> Result<T, String>) -> T {
    let mut log = String::new();
    for _ in 0..20 {
        log = match start() {
            Ok(started) => return started,
            Err(log) => log,
        };
        // Consul prints the second message if two of its ports are equal.
        let is_conflict =
            log.to_lowercase().contains("address already in use") || log.contains("already configured for");
        assert!(is_conflict, "{server} failed to start:\n{log}");
    }
    panic!("no port stayed free for {server}:\n{log}");
}
