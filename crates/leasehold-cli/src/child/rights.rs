//! Who may read a file.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Whether the file's mode makes it world-readable. Group access is assumed to be intentional.
pub(crate) fn is_world_readable(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o004 != 0)
}
