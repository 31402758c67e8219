//! Helpers shared by the test binaries: servers, child processes, and stores that fail on demand.
#![allow(
    dead_code,
    unused_imports,
    unreachable_pub,
    missing_debug_implementations,
    clippy::unwrap_used,
    reason = "each test binary uses only some helpers, and tests fail by panicking"
)]

pub(crate) mod contest;
pub(crate) mod default_grace;
pub(crate) mod faults;
pub(crate) mod fork;
pub(crate) mod hooked;
pub(crate) mod log_bridge;
pub(crate) mod modes_client;
pub(crate) mod own_process;
pub(crate) mod processes;
pub(crate) mod redis;
pub(crate) mod redis_server;
pub(crate) mod requests;
pub(crate) mod store_calls;
pub(crate) mod yielding;
