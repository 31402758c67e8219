//! Classifies PostgreSQL's errors by whether the request may have taken effect.

use std::error::Error as StdError;
use std::{fmt, io};

use tokio_postgres::error::{DbError, Severity, SqlState};

use crate::store::connect::tls;
use crate::stores::postgres::config::PASSWORD_VARIABLE;
use crate::types::ErrorKind::Unknown;
use crate::types::{Error, Escaped};

/// A driver error on one line. The driver's own `Display` omits the reason.
#[derive(Debug)]
struct Cause(tokio_postgres::Error);

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.as_db_error(), self.0.source()) {
            (Some(db), _) => write!(f, "{} [{}]", Escaped(db.message().as_bytes()), db.code().code()),
            (None, Some(reason)) => fmt::Display::fmt(reason, f),
            (None, None) => self.0.fmt(f),
        }
    }
}

impl StdError for Cause {}

/// The code of the server's error, if that caused `error`.
pub(crate) fn sqlstate(error: &Error) -> Option<&SqlState> {
    error.cause()?.downcast_ref::<Cause>()?.0.code()
}

/// Whether the connection is useless after this error of a request.
pub(crate) fn ends_connection(error: &Error) -> bool {
    error.kind() == Unknown || sqlstate(error) == Some(&SqlState::READ_ONLY_SQL_TRANSACTION)
}

pub(crate) fn connection_lost() -> Error {
    Error::new(Unknown, "the connection was lost before the server replied")
}

pub(crate) fn no_reply() -> Error {
    Error::unknown("the server did not reply in time")
}

/// A pooler logs a client in by itself, and then lets it wait for a connection to the server.
pub(crate) const FULL_POOL: &str =
    "a pooler may have no free server connection: give Leasehold a pool or role of its own";

/// In transaction mode, a pooler does not reset what one client has set for its session.
pub(crate) const READ_ONLY_POOL: &str = "another client of the pooler may have left a shared session read-only: \
                                         give Leasehold a pool or role of its own";

pub(crate) fn connect_timed_out() -> Error {
    Error::unavailable("could not connect in time")
}

pub(crate) fn unreachable(cause: io::Error) -> Error {
    Error::unavailable("could not connect")
        .caused_by(cause)
        .advise("is the server running?")
        .or_blame_limits()
}

/// The error of a request that may have been committed.
pub(crate) fn interrupted(error: tokio_postgres::Error) -> Error {
    // The pooler may have forwarded the whole transaction before it objects, so this outcome is unknown too.
    if error.as_db_error().is_some_and(|db| db.message().contains("statement pooling mode")) {
        return Error::unknown("PgBouncer is in statement mode, which forbids transactions")
            .advise("set pool_mode = transaction for Leasehold's database or user, or connect directly");
    }
    connection_lost().caused_by(Cause(error))
}

/// Classifies the error of a request that was sent.
pub(crate) fn request_failed(error: tokio_postgres::Error) -> Error {
    let Some(db) = error.as_db_error().filter(|db| is_rolled_back(db)) else { return interrupted(error) };
    match db.code().code() {
        "25006" => Error::unavailable("the server has become read-only")
            .advise("unless it is failing over, a proxy sends queries to a standby: connect to the primary"),
        "57014" | "55P03" => Error::unavailable("the server cancelled the request")
            .advise("is it overloaded, or has another session, such as a restore, locked the tables?"),
        "53100" => Error::rejected("the server's disk is full").with_passing_cause(),
        "42501" if db.message().contains("row-level security") => Error::rejected(
            "the role lacks a privilege",
        )
        .advise("row-level security must let it see and change all rows: use policies with USING (true)"),
        "42501" => Error::rejected("the role lacks a privilege")
            .advise("`leasehold schema` prints the grants that it needs"),
        _ if is_temporary(db) => Error::unavailable("the server cannot serve the request now"),
        _ => {
            let rejected = Error::rejected("the server rejected the request");
            match db.hint() {
                Some(hint) => rejected.advise(Escaped(hint.as_bytes()).to_string()),
                None => rejected,
            }
        }
    }
    .caused_by(Cause(error))
}

/// Like [`request_failed`], for a request that went through a pooler.
pub(crate) fn pooled_request_failed(error: tokio_postgres::Error) -> Error {
    let error = request_failed(error);
    match error.advice() {
        Some(advice) if sqlstate(&error) == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => {
            let advice = format!("{advice}; or {READ_ONLY_POOL}");
            error.advise(advice)
        }
        _ => error,
    }
}

/// `FATAL` and `PANIC` can follow the commit, and so can a pooler's report of a lost server.
fn is_rolled_back(db: &DbError) -> bool {
    db.parsed_severity() == Some(Severity::Error)
        && !db.code().code().starts_with("08")
        && !is_lost_by_pgpool(db)
        && *db.code() != SqlState::T_R_STATEMENT_COMPLETION_UNKNOWN
}

/// The classes of [`is_temporary`], as a condition of PL/pgSQL.
pub(crate) const TEMPORARY_CLASSES: &str = "connection_exception OR transaction_rollback OR insufficient_resources OR operator_intervention OR system_error";

/// The classes for connections, conflicts, resources, operator intervention and I/O, and Pgpool-II's equivalent.
pub(crate) fn is_temporary(db: &DbError) -> bool {
    matches!(db.code().code().get(..2), Some("08" | "40" | "53" | "57" | "58")) || is_lost_by_pgpool(db)
}

/// Pgpool-II reports a server that it cannot reach as an internal error, so only the text identifies an outage.
fn is_lost_by_pgpool(db: &DbError) -> bool {
    *db.code() == SqlState::INTERNAL_ERROR
        && ["failed to create a backend", "unable to read"].iter().any(|text| db.message().starts_with(text))
}

/// Classifies an error between the TLS handshake and the first request.
pub(crate) fn login_failed(error: tokio_postgres::Error) -> Error {
    // With TLS 1.3, a client certificate is refused after the handshake.
    if let Some(error) = tls::failed(&error) {
        return error;
    }
    let from_stream = error.source().and_then(|reason| reason.downcast_ref::<io::Error>()?.get_ref());
    if let Some(error) = from_stream.and_then(|reason| reason.downcast_ref::<Error>()) {
        return error.clone();
    }
    let refused = || Error::rejected("the server refused the login");
    match (error.as_db_error(), error.source()) {
        (Some(db), _) if *db.code() == SqlState::TOO_MANY_CONNECTIONS => {
            Error::unavailable("the server has no free connection")
                .advise("raise max_connections, or the connection limit of the role")
        }
        (Some(db), _) if is_temporary(db) && !is_refused_by_pooler(db) => {
            Error::unavailable("the server does not accept connections now")
        }
        // A pooler has one code for all errors.
        (Some(db), _) => refused().passing_if(matches!(db.code().code().get(..2), Some("28" | "08"))),
        (None, Some(reason)) if reason.to_string() == "password missing" => {
            refused().advise(format!("set {PASSWORD_VARIABLE}, or add ?password_file=FILE"))
        }
        (None, Some(reason)) if !reason.is::<io::Error>() => Error::rejected("could not log in"),
        (None, _) => Error::unavailable("the connection failed during the login")
            .doubt_url("is PostgreSQL listening on this port?"),
    }
    .caused_by(Cause(error))
}

/// PgBouncer has one code for all errors, so only the text identifies the permanent ones.
fn is_refused_by_pooler(db: &DbError) -> bool {
    ["authentication failed", "no such database", "no such user", "unsupported startup", "SSL required"]
        .iter()
        .any(|text| db.message().contains(text))
}
