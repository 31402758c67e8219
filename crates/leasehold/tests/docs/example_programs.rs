//! Finds and runs the compiled example programs.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufReader, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

/// Generous enough for a slow machine; only a hung example reaches it.
const TIMEOUT: Duration = Duration::from_secs(150);

pub(crate) struct Outcome {
    pub(crate) code: Option<i32>,
    pub(crate) printed: String,
}

impl Outcome {
    /// The last line of output, which summarizes the result.
    pub(crate) fn verdict(&self) -> &str {
        self.printed.lines().last().unwrap_or_default()
    }
}

/// Runs an example to completion.
#[track_caller]
pub(crate) fn run(example: &str, arguments: &[&str]) -> Outcome {
    let mut command = Command::new(program(example));
    command.env_remove("LEASEHOLD_STORE");
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
    let mut running = Running(command.spawn().unwrap());
    // Drain the pipe so that the example never blocks on it.
    let stdout = running.0.stdout.take().unwrap();
    let reader = std::thread::spawn(move || {
        let mut printed = String::new();
        BufReader::new(stdout).read_to_string(&mut printed).map(|_| printed)
    });
    let mut code = None;
    leasehold_chaos::within(TIMEOUT, &format!("{example} ends"), || {
        let status = running.0.try_wait().unwrap();
        code = status.and_then(|status| status.code());
        status.is_some()
    });
    let printed = reader.join().unwrap().unwrap();
    println!("{example} {arguments:?}\n{printed}");
    Outcome { code, printed }
}

/// Kills the process group on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
            let _ = self.0.wait();
        }
    }
}

/// The example's binary. `cargo test` builds it unless restricted with `--test`.
fn program(example: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let profile = test.ancestors().nth(2).expect("it is in target/debug/deps");
    let program = profile.join("examples").join(example);
    let how = "cargo build -p leasehold --all-features --examples";
    assert!(is_current(&program), "{} is missing or older than its sources: {how}", program.display());
    program
}

/// Whether the binary includes all stores and is newer than the sources in its dep-info file.
fn is_current(program: &Path) -> bool {
    let changed = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    let Some(built) = changed(program) else { return false };
    let Ok(sources) = std::fs::read_to_string(program.with_extension("d")) else { return false };
    let Some((_, sources)) = sources.split_once(": ") else { return false };
    // `cargo run --example` builds only the default stores.
    if !sources.contains("/stores/etcd/mod.rs") {
        return false;
    }
    let sources = sources.replace("\\ ", "\0");
    let mut sources = sources.split_whitespace().map(|source| source.replace('\0', " "));
    sources.all(|source| changed(Path::new(&source)).is_some_and(|changed| changed <= built))
}

/// A temporary SQLite store and its URL.
pub(crate) fn sqlite() -> (tempfile::TempDir, String) {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("locks.db").display());
    (folder, url)
}
