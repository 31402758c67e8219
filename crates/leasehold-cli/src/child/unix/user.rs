//! The user of this process.

use std::ffi::OsString;

use nix::unistd::{User, geteuid};

/// The user name, or the uid if there is none.
pub(crate) fn user_name() -> String {
    User::from_uid(geteuid()).ok().flatten().map_or_else(|| geteuid().to_string(), |user| user.name)
}

/// Whether this host has a user of this name.
pub(crate) fn is_user(name: &str) -> bool {
    User::from_name(name).is_ok_and(|user| user.is_some())
}

pub(crate) fn home() -> Option<OsString> {
    std::env::var_os("HOME")
}
