//! The results of a store's health checks.

use std::fmt::Display;

use serde::Serialize;

/// How serious a finding of [`diagnose`](crate::Locks::diagnose) is.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::admin::Severity;
/// let worst = locks.diagnose().await.into_iter().map(|finding| finding.severity).max();
/// assert_eq!(worst, Some(Severity::Warning)); // in memory: for tests only
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The check passed.
    Good,
    /// For information only.
    Note,
    /// Locks work, but are less safe than they could be.
    Warning,
    /// Locks do not work.
    Failure,
}

/// The result of one health check of a store.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// for finding in locks.diagnose().await {
///     println!("{}: {} ({})", finding.check, finding.found, finding.meaning);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// The name of the check, such as `login` or `eviction policy`.
    pub check: String,
    /// How serious the result is.
    pub severity: Severity,
    /// What was found.
    pub found: String,
    /// The consequence for locks, and what to do about it.
    pub meaning: String,
}

impl Finding {
    /// The check of a store that is not set up yet. Taking a lock there would create its schema.
    pub const SCHEMA_ABSENT: &str = "no schema";
    /// The check of a store whose schema was dropped or replaced, with its locks, after it connected.
    pub const SCHEMA_REPLACED: &str = "schema replaced";
    /// The check of a warning on connecting: the user lacks a permission for the default grace period.
    #[doc(hidden)]
    pub const GRACE_FORBIDDEN: &str = "grace forbidden";
    /// The same if the server can have no such period.
    #[doc(hidden)]
    pub const GRACE_UNSUPPORTED: &str = "grace unsupported";
    /// The check of a store whose permissions cover only some names, and so not that of a probe lock.
    pub(crate) const LIMITED_NAMES: &str = "allowed names";
    /// The check that names the servers which could not be told apart from the others.
    pub(crate) const COMPARISON: &str = "comparison";
    /// The check with which a node tells its quorum which server it uses. The quorum does not pass it on.
    pub(crate) const SERVER_ID: &str = "server id";

    #[allow(dead_code, reason = "only Redis and PostgreSQL have one")]
    pub(crate) fn server_id(id: &str) -> Self {
        Self::new(Self::SERVER_ID, Severity::Note, id, "")
    }

    /// Whether this is the result of `check`, for the store or for one of its nodes.
    pub fn is(&self, check: &str) -> bool {
        // A quorum puts the node before the check, and a ring after it.
        self.check.split(": ").flat_map(|part| part.split(" at ")).any(|part| part == check)
    }

    /// Creates a finding.
    pub fn new(
        check: impl Into<String>,
        severity: Severity,
        found: impl Into<String>,
        meaning: impl Into<String>,
    ) -> Self {
        Self { check: check.into(), severity, found: found.into(), meaning: meaning.into() }
    }
}

/// The name of a health check, from which its findings are made.
#[derive(Clone, Copy)]
pub(crate) struct Check<'a>(pub(crate) &'a str);

impl Check<'_> {
    pub(crate) fn rated(
        self,
        severity: Severity,
        found: impl Display,
        meaning: impl Into<String>,
    ) -> Finding {
        Finding::new(self.0, severity, found.to_string(), meaning)
    }

    pub(crate) fn good(self, found: impl Display, meaning: impl Into<String>) -> Finding {
        self.rated(Severity::Good, found, meaning)
    }

    pub(crate) fn note(self, found: impl Display, meaning: impl Into<String>) -> Finding {
        self.rated(Severity::Note, found, meaning)
    }

    pub(crate) fn warning(self, found: impl Display, meaning: impl Into<String>) -> Finding {
        self.rated(Severity::Warning, found, meaning)
    }

    pub(crate) fn failure(self, found: impl Display, meaning: impl Into<String>) -> Finding {
        self.rated(Severity::Failure, found, meaning)
    }
}
