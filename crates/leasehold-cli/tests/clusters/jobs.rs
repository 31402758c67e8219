//! Runs the command on a host, and measures when its jobs work.

use std::fs::{self, File};
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use leasehold_chaos::network::Host;
use leasehold_chaos::{WAIT_TIMEOUT, within};
use tempfile::TempDir;

/// Prints its token, and then the time every 50 ms until its input closes.
const WORK: &str = r#"echo "$LEASEHOLD_TOKEN"
while read -r now _ </proc/uptime; echo "$now"; read -rt 0.05; [ $? -gt 128 ]; do :; done"#;

/// This build of the command, unless the variable names another.
fn program() -> PathBuf {
    let other = std::env::var_os("LEASEHOLD_TEST_OTHER_COMMAND");
    other.map_or_else(|| env!("CARGO_BIN_EXE_leasehold").into(), PathBuf::from)
}

/// The command on a host, with this store.
pub(crate) fn leasehold(host: &Host, url: &str) -> Command {
    let mut command = host.command("setsid");
    command
        .arg(program())
        .env("LEASEHOLD_STORE", url)
        .env("LEASEHOLD_CONFIG", "/dev/null")
        .stdin(Stdio::null());
    command
}

/// A `leasehold run` whose job works until it is finished or stopped. Killed on drop.
pub(crate) struct Job {
    runner: Mutex<Child>,
    folder: TempDir,
}

impl Job {
    /// Starts `leasehold run ARGUMENTS -- WORK`.
    pub(crate) fn start(host: &Host, url: &str, arguments: &[&str]) -> Self {
        let folder = TempDir::new().unwrap();
        let file = |name| File::create(folder.path().join(name)).unwrap();
        let mut command = leasehold(host, url);
        command.arg("run").args(arguments).args(["--", "bash", "-c", WORK]);
        command.stdin(Stdio::piped()).stdout(file("stdout")).stderr(file("stderr"));
        Self { runner: Mutex::new(command.spawn().unwrap()), folder }
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.folder.path().join(name)).unwrap()
    }

    pub(crate) fn stderr(&self) -> String {
        self.read("stderr")
    }

    /// When it has worked so far, on the boot-time clock.
    pub(crate) fn worked(&self) -> Option<Range<Duration>> {
        let printed = self.read("stdout");
        let (_, times) = printed.rsplit_once('\n')?.0.split_once('\n')?;
        let time = |line: &str| Duration::from_secs_f64(line.parse().unwrap());
        Some(time(times.lines().next()?)..time(times.lines().next_back()?))
    }

    pub(crate) fn has_started(&self) -> bool {
        self.worked().is_some()
    }

    pub(crate) fn is_working(&self) -> bool {
        self.has_started() && self.exit_code().is_none()
    }

    /// Waits for longer than a lease with the default TTL can stand in the way.
    #[track_caller]
    pub(crate) fn wait_until_working(&self) {
        within(3 * WAIT_TIMEOUT, "the job starts", || self.has_started() || self.exit_code().is_some());
        assert!(self.is_working(), "the job exited with {:?}", self.exit_code());
    }

    pub(crate) fn token(&self) -> u64 {
        self.read("stdout").lines().next().expect("the job has started").parse().unwrap()
    }

    /// It is -1 if the runner was killed.
    pub(crate) fn exit_code(&self) -> Option<i32> {
        self.runner.lock().unwrap().try_wait().unwrap().map(|status| status.code().unwrap_or(-1))
    }

    /// Waits for the exit code.
    #[track_caller]
    pub(crate) fn wait(&self, timeout: Duration) -> i32 {
        within(timeout, "the job ends", || self.exit_code().is_some());
        self.exit_code().unwrap()
    }

    /// Lets the work end, and waits for the exit code.
    #[track_caller]
    pub(crate) fn finish(&self) -> i32 {
        self.runner.lock().unwrap().stdin = None;
        self.wait(3 * WAIT_TIMEOUT)
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("job, worked {:?}, exit code {:?}: {}", self.worked(), self.exit_code(), self.stderr());
        }
        let runner = self.runner.get_mut().unwrap();
        let _ = runner.kill();
        let _ = runner.wait();
    }
}

/// For how long both jobs have worked at once. A job that worked for only an instant, while the other did,
/// counts as a millisecond.
pub(crate) fn overlap(first: &Job, second: &Job) -> Duration {
    match (first.worked(), second.worked()) {
        (Some(a), Some(b)) if a.start < b.end && b.start < a.end => {
            a.end.min(b.end).saturating_sub(a.start.max(b.start)).max(Duration::from_millis(1))
        }
        _ => Duration::ZERO,
    }
}
