//! Who may read a file.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Whether the file's mode makes it world-readable. Group access is assumed to be intentional.
pub(crate) fn others_can_read(path: &Path) -> bool {
    path.metadata().is_ok_and(|about| about.permissions().mode() & 0o004 != 0)
}
