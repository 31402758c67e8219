//! Fenced writes in your own PostgreSQL transaction.
//!
//! The store's schema has the function `raise_fence(name, token)`. Call it first in every transaction that
//! the lock protects. It aborts the transaction if a later holder has called it, and otherwise makes later
//! holders' calls wait until the transaction ends. It never delays the lock or its renewals.
//!
//! `raise_fence` succeeds as long as nobody has committed a larger token, even if your lease has expired. At
//! `REPEATABLE READ` and above, it can also fail with the SQLSTATE `40001`.

use std::fmt;

use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

use super::config::PostgresConfig;
use crate::store::fence::StaleToken;
use crate::types::{FencingToken, Name};

/// The SQLSTATE with which `raise_fence` rejects a stale token.
pub const STALE_TOKEN: &str = "LH001";

/// Keeps a stale holder's transaction from committing. The default uses the schema `leasehold`.
///
/// ```
/// use leasehold::stores::postgres::fence::{FenceError, PostgresFence};
///
/// async fn bill(client: &mut tokio_postgres::Client, guard: &leasehold::Guard) -> Result<(), FenceError> {
///     let transaction = client.transaction().await?;
///     PostgresFence::default().raise(&transaction, guard.name(), guard.fencing_token()).await?;
///     transaction.execute("UPDATE accounts SET due = due + 10", &[]).await?;
///     Ok(transaction.commit().await?)
/// }
///
/// // For other clients:
/// assert_eq!(PostgresFence::default().statement(), r#"SELECT "leasehold".raise_fence($1, $2)"#);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostgresFence {
    statement: String,
}

impl Default for PostgresFence {
    fn default() -> Self {
        Self::in_schema("leasehold")
    }
}

impl PostgresFence {
    /// The fence in the schema of this store. No I/O.
    pub fn new(config: &PostgresConfig) -> Self {
        Self::in_schema(&config.schema)
    }

    fn in_schema(schema: &str) -> Self {
        Self { statement: format!(r#"SELECT "{}".raise_fence($1, $2)"#, schema.replace('"', r#""""#)) }
    }

    /// The statement for `sqlx` and other clients. Bind the lock's name as `bytea` or `text`, and the token
    /// as `bigint`. A stale token fails with the SQLSTATE [`STALE_TOKEN`]. With `sqlx`, compare that with the
    /// `code()` of `error.as_database_error()`.
    pub fn statement(&self) -> &str {
        &self.statement
    }

    /// Raises the fence of `name` to `token`, in one round trip. Call it before the transaction reads.
    ///
    /// Waits for any other open transaction that has raised this fence.
    ///
    /// # Errors
    /// An error from the server aborts the transaction. Do not ignore it: `commit` would roll back and still
    /// return `Ok`.
    ///
    /// # Cancel safety
    /// If cancelled, the transaction may be unfenced: drop it.
    pub async fn raise(
        &self,
        transaction: &Transaction<'_>,
        name: &Name,
        token: FencingToken,
    ) -> Result<(), FenceError> {
        let (name, number) = (name.as_bytes(), i64::from(token));
        match transaction.query_typed(&self.statement, &[(&name, Type::BYTEA), (&number, Type::INT8)]).await {
            Ok(_) => Ok(()),
            Err(error) => Err(match newest_token(&error) {
                Some(newest) => FenceError::Stale(StaleToken { presented: token, newest }),
                None => FenceError::Database(error),
            }),
        }
    }
}

fn newest_token(error: &tokio_postgres::Error) -> Option<FencingToken> {
    let rejection = error.as_db_error().filter(|error| error.code().code() == STALE_TOKEN)?;
    rejection.message().rsplit(' ').next()?.parse().ok().map(FencingToken::new)
}

/// Why a fence was not raised.
///
/// ```
/// use leasehold::stores::postgres::fence::FenceError;
/// use tokio_postgres::error::SqlState;
///
/// fn should_retry(error: &FenceError) -> bool {
///     matches!(error, FenceError::Database(e) if e.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE))
/// }
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub enum FenceError {
    /// A later holder has raised the fence. Acquire the lock again and start over.
    Stale(StaleToken),
    /// Any other error. After a serialization failure, retry the transaction with the same token.
    Database(tokio_postgres::Error),
}

impl fmt::Display for FenceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stale(stale) => stale.fmt(f),
            Self::Database(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for FenceError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Stale(_) => None,
            Self::Database(error) => error.source(),
        }
    }
}

impl From<tokio_postgres::Error> for FenceError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Database(error)
    }
}
