//! Encodes, checks and hashes names and URLs, and reads durations.

pub(crate) mod duration;
pub(crate) mod hash;
pub(crate) mod percent;
pub(crate) mod stray;
