//! Starts helper processes. Each is this executable under a different `argv[0]`.

/// This executable, even after an upgrade has replaced its file. All helpers are therefore of the same
/// version.
pub(crate) const SELF: &str = "/proc/self/exe";

pub(crate) const GUARDIAN: &str = "leasehold-guardian";

pub(crate) const LAUNCHER: &str = "leasehold-start";

pub(crate) const RUNNER: &str = "leasehold-runner";

/// The process that `hold --detach` leaves behind.
pub(crate) const HOLDER: &str = "leasehold-holder";
