//! Keeps a forked child from using its parent's connections and mutexes.

pub(super) mod barrier;
pub(super) mod per_process;
