//! Tells a command's background work from its daemons, which start a session of their own.

use nix::unistd::{Pid, getpgid, getsid};

/// Whether the process is in the command's session, and not in the group of a hook. `started` has the command, and then
/// the hooks.
pub(super) fn belongs_to_command(pid: i32, started: &[i32]) -> bool {
    let process = Some(Pid::from_raw(pid));
    let (Some((&command, hooks)), Ok(session), Ok(group)) =
        (started.split_first(), getsid(process), getpgid(process))
    else {
        return false;
    };
    // The command inherits our session, unless it starts one itself.
    let is_in_session = getsid(None) == Ok(session) || session.as_raw() == command;
    is_in_session && !hooks.contains(&group.as_raw())
}
