//! Acquiring and holding locks: the code shared by `run`, `hold` and `acquire`.

pub(crate) mod acquire;
pub(crate) mod ask_listener;
pub(crate) mod connect;
mod cycles;
pub(crate) mod enclosing;
pub(crate) mod environment;
pub(crate) mod grace;
pub(crate) mod held;
pub(crate) mod nested;
pub(crate) mod numbers;
pub(crate) mod process_info;
pub(crate) mod release;
pub(crate) mod reporter;
pub(crate) mod request;
