//! Steps the wall clock of selected processes without affecting their timers or other processes.

use std::fs::{OpenOptions, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::tool;

/// Go looks these functions up by their versions.
const VDSO_VERSIONS: &str = "LINUX_2.6 { __vdso_clock_gettime; }; LINUX_2.6.39 { __kernel_clock_gettime; };";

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
            .and_then(|()| std::fs::write(folder.join("wall_clock.offset"), [0; 16]))
            .and_then(|()| std::fs::write(folder.join("wall_clock.map"), VDSO_VERSIONS))
            .expect("the temporary directory is writable");
        let compiler = Command::new("cc")
            .args(["-shared", "-fPIC", "-O2", "-fno-builtin", "-o", "wall_clock.so", "wall_clock.c"])
            .arg("-Wl,--version-script=wall_clock.map")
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

    /// Returns a script that runs one of the tests' servers with this clock. It must be a dynamically linked Go program.
    #[must_use]
    #[track_caller]
    pub fn for_go(&self, server: &str) -> PathBuf {
        let (folder, path) = (self.folder.display(), self.folder.join(server));
        let script = format!(
            "#!/bin/sh\nexport LD_PRELOAD='{folder}/wall_clock.so' WALL_CLOCK_OFFSET='{folder}/wall_clock.offset'\n\
             WALL_CLOCK_VDSO=$LD_PRELOAD exec '{}' \"$@\"\n",
            tool(server).display()
        );
        std::fs::write(&path, script)
            .and_then(|()| std::fs::set_permissions(&path, Permissions::from_mode(0o755)))
            .expect("the temporary directory is writable");
        path
    }

    /// Sets the offset from real time, with immediate effect.
    pub fn set_offset(&self, microseconds: i64) {
        self.write(0, microseconds);
    }

    /// Stops the clock, or lets it catch up with real time. The offset applies in both cases.
    pub fn set_stopped(&self, is_stopped: bool) {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        self.write(8, if is_stopped { now.try_into().unwrap_or_default() } else { 0 });
    }

    fn write(&self, position: u64, number: i64) {
        // Overwrite in place with a single write, because processes have the file mapped.
        let file = OpenOptions::new().write(true).open(self.folder.join("wall_clock.offset"));
        file.and_then(|file| file.write_all_at(&number.to_ne_bytes(), position))
            .expect("the clock can be set");
    }
}
