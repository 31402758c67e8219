//! Encodes, checks and hashes names and URLs.

pub(crate) mod hash;
pub(crate) mod percent;
pub(crate) mod stray;
