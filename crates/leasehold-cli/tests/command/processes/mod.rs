//! Starting, supervising and stopping a job's processes.

mod background;
mod faults;
mod guardian;
mod hidepid;
pub(super) mod inherited;
mod leftovers;
mod nested;
mod pipes;
mod proc_mounts;
mod seccomp;
mod short_lease;
pub(super) mod stopping;
pub(super) mod survivors;
pub(super) mod terminal;
pub(super) mod tmux;
