//! Slows down a server's disk.

use std::time::Duration;

use crate::process::{self, Process};

/// Delays each `fsync` and `fdatasync` of a server, until it is healed or dropped. Requires `strace`.
#[derive(Debug)]
#[must_use = "dropping a fault heals it"]
pub struct SlowDisk(Option<Process>);

impl SlowDisk {
    #[track_caller]
    pub(crate) fn start(server: &Process, delay: Duration) -> Self {
        let folder = process::temp_dir("strace");
        let inject = format!("inject=fsync,fdatasync:delay_enter={}", delay.as_micros());
        let tracer = Process::start_logged(
            &process::tool("strace").to_string_lossy(),
            |command| {
                command.args(["-f", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e", &inject]);
                command.args(["-p", &server.pid().to_string()]);
            },
            &folder.path().join("log"),
            "attached",
        );
        Self(Some(tracer.expect("strace attaches to the server")))
    }

    /// Ends the fault, including the delay of a call in progress.
    pub fn heal(self) {}
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        if let Some(tracer) = self.0.take() {
            tracer.kill();
        }
    }
}
