//! File descriptors and permissions.

use std::fs::File;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};

/// Whether the file's mode makes it world-readable. Group access is assumed to be intentional.
pub(crate) fn is_world_readable(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o004 != 0)
}

/// Duplicates an inherited descriptor. Descriptors that this process opened itself are rejected.
pub(crate) fn open_descriptor(number: i32) -> io::Result<File> {
    if !is_inherited(number) {
        return Err(rustix::io::Errno::BADF.into());
    }
    let this = pidfd_open(getpid(), PidfdFlags::empty());
    match this.and_then(|this| pidfd_getfd(this, number, PidfdGetfdFlags::empty())) {
        Ok(copy) => Ok(copy.into()),
        Err(rustix::io::Errno::BADF) => Err(rustix::io::Errno::BADF.into()),
        // Some containers forbid that call.
        Err(_) => File::options().append(true).open(format!("/dev/fd/{number}")),
    }
}

/// Whether this process was started with the descriptor open. Ours are all close-on-exec, which an inherited
/// one cannot be.
pub(super) fn is_inherited(number: i32) -> bool {
    const O_CLOEXEC: u32 = 0o2_000_000;
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{number}")).unwrap_or_default();
    let flags =
        info.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
    flags.is_some_and(|flags| flags & O_CLOEXEC == 0)
}

/// Redirects standard input and output to /dev/null, so that pipes reach end of file when the command closes
/// them, not when this process exits.
pub(crate) fn release_stdio() -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    Ok(rustix::stdio::dup2_stdout(&null)?)
}
