//! Fencing: protecting a resource from a holder that has lost its lock without noticing.
//!
//! A process can stall between checking its lock and writing, because of a pause, a page fault or a suspended
//! machine. No lock can prevent that, but the resource can: it remembers the largest fencing token it has
//! seen and rejects smaller ones. This only works once it has seen the newer token, so a holder sends its
//! token before *reading* anything that its write depends on, and again with the write.
//!
//! [`Fence`] protects a resource in this process, [`SqlFence`] a row in any SQL database, and
//! `stores::postgres::fence` a whole PostgreSQL transaction.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::types::{Error, ErrorKind, FencingToken, Result};

/// A write was rejected because the resource has seen a larger token.
///
/// ```
/// use leasehold::{FencingToken, fence::Fence};
/// let fence = Fence::that_has_seen(FencingToken::new(10));
/// let stale = fence.admit(FencingToken::new(9)).unwrap_err();
/// assert_eq!((stale.presented.get(), stale.newest.get()), (9, 10));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleToken {
    /// The token of the rejected write.
    pub presented: FencingToken,
    /// The largest token that the resource has seen.
    pub newest: FencingToken,
}

impl fmt::Display for StaleToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { presented, newest } = self;
        write!(f, "fencing token {presented} is stale: the resource has seen {newest}")
    }
}

impl std::error::Error for StaleToken {}

impl From<StaleToken> for Error {
    fn from(stale: StaleToken) -> Self {
        Self::new(ErrorKind::Lost, "a write came from a holder that had lost its lock")
            .caused_by(stale)
            .advise("nothing was written; acquire the lock again and start over")
    }
}

/// Tracks the largest token that a resource in this process has seen.
///
/// ```
/// use leasehold::fence::Fence;
/// use leasehold::FencingToken;
///
/// let fence = Fence::new();
/// fence.admit(FencingToken::new(34)).unwrap();
/// fence.admit(FencingToken::new(34)).unwrap(); // the same holder writes again
/// assert!(fence.admit(FencingToken::new(33)).is_err());
/// ```
#[derive(Debug, Default)]
pub struct Fence(AtomicU64);

impl Fence {
    /// A fence that has seen no token.
    pub const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// Restores a fence from the largest token stored with the resource.
    pub const fn that_has_seen(newest: FencingToken) -> Self {
        Self(AtomicU64::new(newest.get()))
    }

    /// Admits a write with `token`, and rejects smaller tokens from then on. An equal token belongs to the
    /// same holder and is admitted.
    ///
    /// Admission and the write are separate steps. If writers can overlap, do both under the resource's own
    /// lock; otherwise the older write may land last.
    ///
    /// # Errors
    /// [`StaleToken`] if a larger token has been seen.
    pub fn admit(&self, token: FencingToken) -> Result<(), StaleToken> {
        let newest = self.0.fetch_max(token.get(), Ordering::AcqRel);
        if newest > token.get() {
            return Err(StaleToken { presented: token, newest: FencingToken::new(newest) });
        }
        Ok(())
    }

    /// The largest token seen, or 0.
    pub fn newest(&self) -> FencingToken {
        FencingToken::new(self.0.load(Ordering::Acquire))
    }
}

/// Why a fenced update changed no row.
///
/// ```
/// use leasehold::{FencingToken, fence::{Refused, SqlFence}};
/// let token = FencingToken::new(5);
/// assert_eq!(SqlFence::admitted(0, token, None), Err(Refused::Unmatched)); // there is no such row
/// assert!(matches!(SqlFence::admitted(0, token, Some(FencingToken::new(6))), Err(Refused::Stale(_))));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// A later holder has written the row.
    Stale(StaleToken),
    /// The condition matched no row, or only rows whose token column is NULL. MySQL also reports no rows for
    /// an update that changes no value, unless the connection asks for found rows.
    Unmatched,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stale(stale) => stale.fmt(f),
            Self::Unmatched => f.write_str("the fenced update matched no row"),
        }
    }
}

impl std::error::Error for Refused {}

impl From<StaleToken> for Refused {
    fn from(stale: StaleToken) -> Self {
        Self::Stale(stale)
    }
}

/// Builds SQL updates that reject stale holders.
///
/// The table needs an extra column, `BIGINT NOT NULL DEFAULT 0`, for the largest token that wrote the row.
/// The check and the write are one statement, so they are atomic in any SQL database at any isolation level.
///
/// ```
/// use leasehold::fence::SqlFence;
///
/// let fence = SqlFence::new("reports", "lock_token")?;
/// // Bind: the body, the token, the id, the token again.
/// assert_eq!(
///     fence.update("body = ?", "id = ?")?,
///     "UPDATE reports SET body = ?, lock_token = ? WHERE (id = ?) AND lock_token <= ?"
/// );
/// // PostgreSQL numbers its parameters, so the token is bound once.
/// assert_eq!(
///     fence.with_token_parameter("$3")?.update("body = $1", "id = $2")?,
///     "UPDATE reports SET body = $1, lock_token = $3 WHERE (id = $2) AND lock_token <= $3"
/// );
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SqlFence {
    table: String,
    column: String,
    parameter: String,
}

impl SqlFence {
    /// A fence in `token_column` of `table` (`reports`, or `accounting.reports`), with `?` for parameters.
    ///
    /// # Errors
    /// `Invalid` unless both are plain identifiers of at most 63 letters, digits and underscores. They become
    /// part of the statement, so never take them from untrusted input.
    pub fn new(table: &str, token_column: &str) -> Result<Self> {
        let parts: Vec<&str> = table.split('.').collect();
        if parts.len() > 3 || !parts.iter().all(|part| is_identifier(part)) {
            return Err(Error::invalid(format!("{table:?} is not a plain SQL table name")));
        }
        if !is_identifier(token_column) {
            return Err(Error::invalid(format!("{token_column:?} is not a plain SQL column name")));
        }
        Ok(Self { table: table.into(), column: token_column.into(), parameter: "?".into() })
    }

    /// Sets the placeholder for the token: `$3` (PostgreSQL), `:token`, `@token` or `?3`.
    ///
    /// # Errors
    /// `Invalid` if it is not a placeholder.
    pub fn with_token_parameter(mut self, parameter: &str) -> Result<Self> {
        let rest = parameter.strip_prefix(['?', '$', ':', '@']);
        let plain =
            |rest: &str| rest.len() <= 63 && rest.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        if !rest.is_some_and(|rest| plain(rest) && (!rest.is_empty() || parameter == "?")) {
            return Err(Error::invalid(format!("{parameter:?} is not an SQL parameter")));
        }
        self.parameter = parameter.into();
        Ok(self)
    }

    /// Builds an update that takes effect only if no later holder has written the row.
    ///
    /// With `?`, bind in this order: the values for `assignments`, the token, the values for `condition`, and
    /// the token again. `assignments` and `condition` are inserted verbatim.
    ///
    /// With empty `assignments` the statement only raises the row's token, which shuts out older holders. Run
    /// that before reading anything that your write depends on. With numbered parameters make the token the
    /// first, because PostgreSQL rejects a statement that skips a number.
    ///
    /// # Errors
    /// `Invalid` if `condition` is empty, which would fence every row of the table.
    pub fn update(&self, assignments: &str, condition: &str) -> Result<String> {
        let Self { table, column, parameter } = self;
        let condition = require_condition(condition)?;
        let comma = if assignments.trim().is_empty() { "" } else { ", " };
        Ok(format!(
            "UPDATE {table} SET {assignments}{comma}{column} = {parameter} \
             WHERE ({condition}) AND {column} <= {parameter}"
        ))
    }

    /// Builds a query for the row's token, to find out why an update changed nothing.
    ///
    /// # Errors
    /// See [`update`](Self::update).
    pub fn select(&self, condition: &str) -> Result<String> {
        let Self { table, column, .. } = self;
        Ok(format!("SELECT {column} FROM {table} WHERE ({})", require_condition(condition)?))
    }

    /// Interprets the result of an update with `token`. If no row changed, `newest` determines the reason:
    /// pass the result of [`select`](Self::select), or `None` if it found no row or was not run.
    ///
    /// # Errors
    /// [`Refused`] if no row was changed: nothing was written.
    pub fn admitted(
        rows_changed: u64,
        token: FencingToken,
        newest: Option<FencingToken>,
    ) -> Result<(), Refused> {
        match newest {
            _ if rows_changed > 0 => Ok(()),
            Some(newest) if newest > token => Err(StaleToken { presented: token, newest }.into()),
            _ => Err(Refused::Unmatched),
        }
    }
}

fn is_identifier(text: &str) -> bool {
    text.len() <= 63
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
        && text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
}

fn require_condition(condition: &str) -> Result<&str> {
    if condition.trim().is_empty() {
        return Err(Error::invalid("a fenced statement needs a condition that selects its row"));
    }
    Ok(condition)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn token(number: u64) -> FencingToken {
        FencingToken::new(number)
    }

    #[test]
    fn fence_rejects_smaller_tokens() {
        let fence = Fence::that_has_seen(token(10));
        let stale = StaleToken { presented: token(9), newest: token(10) };
        assert_eq!(fence.admit(token(9)), Err(stale));
        assert_eq!(fence.admit(token(10)), Ok(()));
        assert_eq!(fence.admit(token(12)), Ok(()));
        assert_eq!(fence.admit(token(11)), Err(StaleToken { presented: token(11), newest: token(12) }));
        assert_eq!(fence.newest(), token(12));
        let error = Error::from(stale);
        assert_eq!(error.kind(), ErrorKind::Lost);
        assert!(error.to_string().contains("token 9 is stale: the resource has seen 10"), "{error}");
    }

    #[test]
    fn no_thread_is_admitted_after_a_larger_token() {
        let (fence, log) = (Fence::new(), std::sync::Mutex::new(Vec::new()));
        std::thread::scope(|scope| {
            for thread in 0..4_u64 {
                let (fence, log) = (&fence, &log);
                scope.spawn(move || {
                    for number in 1..500 {
                        // Admit and write under the resource's own lock, as documented.
                        let mut log = log.lock().unwrap();
                        if fence.admit(token(number * 4 + thread)).is_ok() {
                            log.push(number * 4 + thread);
                        }
                    }
                });
            }
        });
        let log = log.into_inner().unwrap();
        assert!(log.is_sorted() && log.last() == Some(&(499 * 4 + 3)));
    }

    #[test]
    fn only_plain_identifiers_become_sql() {
        for bad in ["", "a b", "a;b", "a\"b", "1a", "a.b.c.d", "a.", "täble", "a--", &"x".repeat(64)] {
            assert!(SqlFence::new(bad, "token").is_err(), "{bad}");
            assert!(SqlFence::new("t", bad).is_err(), "{bad}");
        }
        assert!(SqlFence::new("t", "a.b").is_err());
        let fence = SqlFence::new("s.t", "_token9").unwrap();
        assert_eq!(
            fence.update(" ", "id = 1").unwrap().replace("  ", " "),
            fence.update("", "id = 1").unwrap()
        );
        assert_eq!(fence.select("id = 1").unwrap(), "SELECT _token9 FROM s.t WHERE (id = 1)");
        for empty in ["", " "] {
            assert!(fence.update("a = 1", empty).is_err() && fence.select(empty).is_err());
        }
        for good in ["?", "?3", "$3", ":token", "@token"] {
            assert!(fence.clone().with_token_parameter(good).is_ok(), "{good}");
        }
        for bad in ["", "$", ":", "3", "? OR 1=1", "$1;", "??"] {
            assert!(fence.clone().with_token_parameter(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn outcome_follows_from_the_rows_changed() {
        assert_eq!(SqlFence::admitted(1, token(5), None), Ok(()));
        assert_eq!(SqlFence::admitted(0, token(5), None), Err(Refused::Unmatched));
        assert_eq!(SqlFence::admitted(0, token(5), Some(token(5))), Err(Refused::Unmatched));
        let stale = StaleToken { presented: token(5), newest: token(6) };
        assert_eq!(SqlFence::admitted(0, token(5), Some(token(6))), Err(Refused::Stale(stale)));
    }
}
