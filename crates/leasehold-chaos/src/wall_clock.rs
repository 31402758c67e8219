//! Steps the wall clock of selected processes without affecting their timers or other processes.

use std::fs::{OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt as _;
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
            .and_then(|()| std::fs::write(folder.join("wall_clock.offset"), 0_i64.to_ne_bytes()))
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
        // Overwrite in place with a single write, because processes have the file mapped.
        let file = OpenOptions::new().write(true).open(self.folder.join("wall_clock.offset"));
        file.and_then(|mut file| file.write_all(&microseconds.to_ne_bytes())).expect("the clock can be set");
    }
}
