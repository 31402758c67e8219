//! Steps the wall clock of selected processes without affecting their timers or other processes.

use std::fs::{OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{is_installed, tool};

/// An adjustable wall clock. Its offset is initially zero.
#[derive(Debug)]
pub struct WallClock {
    folder: PathBuf,
}

impl WallClock {
    /// Compiles the preload library into `folder`. Requires `cc`.
    #[must_use]
    pub fn new(folder: &Path) -> Self {
        std::fs::write(folder.join("wall_clock.c"), include_str!("wall_clock.c"))
            .and_then(|()| std::fs::write(folder.join("wall_clock.offset"), 0_i64.to_ne_bytes()))
            .expect("the temporary directory is writable");
        let compiler = Command::new("cc")
            .args(["-shared", "-fPIC", "-O2", "-fno-builtin", "-o", "wall_clock.so", "wall_clock.c"])
            .current_dir(folder)
            .output();
        let compiler =
            compiler.unwrap_or_else(|error| panic!("cc: {error}: apt-get install -y gcc libc6-dev"));
        assert!(compiler.status.success(), "cc: {}", String::from_utf8_lossy(&compiler.stderr));
        Self { folder: folder.to_owned() }
    }

    /// The clock that was applied to this process, if any.
    pub fn of_this_process() -> Option<Self> {
        let offset = PathBuf::from(std::env::var_os("WALL_CLOCK_OFFSET")?);
        Some(Self { folder: offset.parent()?.to_owned() })
    }

    /// Makes the command use this clock.
    pub fn apply_to(&self, command: &mut Command) {
        command.env("LD_PRELOAD", self.folder.join("wall_clock.so"));
        command.env("WALL_CLOCK_OFFSET", self.folder.join("wall_clock.offset"));
    }

    /// Returns a script that runs a server from `scripts/fetch-server` with this clock, even if it is written in Go.
    ///
    /// Go reads the clock without libc. Under QEMU it makes a system call for that, which QEMU passes to its own libc.
    #[must_use]
    #[track_caller]
    pub fn emulating(&self, server: &str) -> PathBuf {
        let qemu = format!("qemu-{}", std::env::consts::ARCH);
        assert!(is_installed(&qemu), "{qemu} is not installed: apt-get install -y qemu-user");
        let (folder, path) = (self.folder.display(), self.folder.join(server));
        let variables =
            format!("LD_PRELOAD={folder}/wall_clock.so WALL_CLOCK_OFFSET={folder}/wall_clock.offset");
        let script = std::fs::read_to_string(tool(server)).expect("the server is started by a script");
        let script = script.replacen("\nexec ", &format!("\nexec env {variables} {qemu} -U LD_PRELOAD "), 1);
        std::fs::write(&path, script)
            .and_then(|()| std::fs::set_permissions(&path, Permissions::from_mode(0o755)))
            .expect("the temporary directory is writable");
        path
    }

    /// Sets the offset from real time, with immediate effect.
    pub fn set_offset(&self, microseconds: i64) {
        // Overwrite in place with a single write, because processes have the file mapped.
        let file = OpenOptions::new().write(true).open(self.folder.join("wall_clock.offset"));
        file.and_then(|mut file| file.write_all(&microseconds.to_ne_bytes())).expect("the clock can be set");
    }
}
