//! Classifies etcd's errors: whether the call took effect, whether to retry, and what to advise.

use std::error::Error as _;

use tonic::{Code, Status};

use super::transport::NotSent;
use crate::types::{Error, ErrorKind};

/// Why a call failed.
#[derive(Clone, Debug)]
pub(crate) enum CallError {
    /// The lease no longer exists. The call had no effect.
    NoLease,
    /// The database is full. A write may still have been applied.
    Full(Error),
    /// The user lacks permission for one of the keys. The call had no effect.
    Denied(Error),
    /// Any other error.
    Failed(Error),
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NoLease => Self::new(ErrorKind::Unavailable, "the lease expired before it was used"),
            CallError::Full(error) | CallError::Denied(error) | CallError::Failed(error) => error,
        }
    }
}

/// How the client should handle a failed call.
#[derive(Debug)]
pub(crate) enum Failure {
    /// No effect. Logging in again may fix it.
    Unauthenticated(Error),
    /// No effect: the connection was already closed.
    Unsent(Error),
    /// No effect. Another member may succeed.
    MemberUnavailable(Error),
    /// The call may have taken effect. Avoid this member for now.
    Unknown(Error),
    /// Do not retry.
    Final(CallError),
}

impl Failure {
    /// The error to return when there are no more retries.
    pub(crate) fn into_error(self) -> CallError {
        match self {
            Self::Unauthenticated(error)
            | Self::Unsent(error)
            | Self::MemberUnavailable(error)
            | Self::Unknown(error) => CallError::Failed(error),
            Self::Final(error) => error,
        }
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}

const MAJORITY_ADVICE: &str = "is a majority of the members up, and can they reach each other?";

/// Part of etcd's message for a transaction that exceeds `--max-txn-ops`.
pub(crate) const TOO_MANY_OPERATIONS: &str = "too many operations";
const MAX_OPERATIONS_ADVICE: &str = "set --max-txn-ops to at least 128, which is the default";

/// Classifies an error by its message, which is part of etcd's API.
pub(crate) fn classify(status: Status, user: Option<&str>) -> Failure {
    let text = status.message().to_owned();
    let has = |part: &str| text.contains(part);
    if has("requested lease not found") {
        return Failure::Final(CallError::NoLease);
    }
    if has("invalid auth token") || has("auth store is old") {
        let error = Error::rejected("etcd no longer accepts the auth token").with_passing_cause();
        return Failure::Unauthenticated(error.caused_by(Reason(status)));
    }
    if causes(&status).any(<dyn std::error::Error>::is::<NotSent>) {
        let error = Error::unavailable("could not reach etcd").caused_by(Reason(status));
        return Failure::Unsent(error.advise(MAJORITY_ADVICE));
    }
    if has("no leader") || has("not supported for learner") {
        let message =
            if has("no leader") { "this etcd member has no leader" } else { "could not reach etcd" };
        let error = Error::unavailable(message).caused_by(Reason(status));
        return Failure::MemberUnavailable(error.advise(MAJORITY_ADVICE));
    }
    if status.source().is_some() {
        // A transport error, regardless of the status code.
        let error = Error::unknown("etcd did not reply to the request");
        return Failure::Unknown(error.caused_by(Reason(status)));
    }
    if has("has been compacted") || has("is a future revision") {
        let message = "etcd no longer has the requested revision";
        return Failure::Final(Error::unavailable(message).caused_by(Reason(status)).into());
    }
    if has("too many requests") {
        let error = Error::unavailable("etcd is overloaded").caused_by(Reason(status));
        let advice = "it cannot keep up with writes: check its disks";
        return Failure::Final(error.advise(advice).into());
    }
    if let Some((message, advice)) = rejection(&status, user) {
        let (is_full, is_denied) = (has("space exceeded"), status.code() == Code::PermissionDenied);
        let error = Error::rejected(message).caused_by(Reason(status)).advise(advice);
        let error = error.passing_if(is_full || has("authentication failed"));
        // Authentication may have been enabled since the client connected.
        if has("user name is empty") {
            return Failure::Unauthenticated(error);
        }
        return Failure::Final(match (is_full, is_denied) {
            (true, _) => CallError::Full(error),
            (_, true) => CallError::Denied(error),
            _ => error.into(),
        });
    }
    let error = Error::unknown("etcd did not reply to the request");
    Failure::Unknown(error.caused_by(Reason(status)))
}

/// The message and advice for a permanent rejection. Returns `None` if the call may have taken effect.
fn rejection(status: &Status, user: Option<&str>) -> Option<(String, &'static str)> {
    let has = |part: &str| status.message().contains(part);
    let (message, advice) = match status.code() {
        _ if has("space exceeded") => (
            "etcd's database is full",
            "compact and defragment it, then run `etcdctl alarm disarm`; or raise --quota-backend-bytes",
        ),
        Code::PermissionDenied => {
            let user = user.map_or_else(|| "an anonymous user".to_owned(), |user| format!("user {user}"));
            return Some((
                format!("etcd denied permission to {user}"),
                "grant a role with `readwrite` on the keys below the URL's prefix: `etcdctl role \
                 grant-permission --prefix`",
            ));
        }
        _ if has("user name is empty") || has("authentication failed") || has("user name not found") => {
            ("etcd rejected the login", "give a user and its password in the URL or the environment")
        }
        _ if has(TOO_MANY_OPERATIONS) => ("etcd rejected the request", MAX_OPERATIONS_ADVICE),
        _ if has("corrupt") => ("etcd's data is corrupt", "see `etcdctl alarm list`"),
        Code::Unimplemented => {
            ("the server does not implement this request", "use the client port of etcd 3.4 or later")
        }
        Code::InvalidArgument
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unauthenticated
        | Code::ResourceExhausted
        | Code::AlreadyExists
        | Code::NotFound => ("etcd rejected the request", "see etcd's message for the reason"),
        _ => return None,
    };
    Some((message.to_owned(), advice))
}

/// Displays a status and its causes concisely.
#[derive(Debug)]
pub(crate) struct Reason(pub(crate) Status);

impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut message = self.0.message().to_owned();
        for error in causes(&self.0) {
            // The causes often repeat each other.
            let text = error.to_string();
            if !message.contains(&text) {
                message = format!("{message}: {text}");
            }
        }
        f.write_str(&message)
    }
}

impl std::error::Error for Reason {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified() {
        let of = |code, text: &str| classify(Status::new(code, text), Some("bob"));
        assert!(matches!(
            of(Code::NotFound, "etcdserver: requested lease not found"),
            Failure::Final(CallError::NoLease)
        ));
        assert!(matches!(
            of(Code::Unauthenticated, "etcdserver: invalid auth token"),
            Failure::Unauthenticated(_)
        ));
        assert!(matches!(of(Code::Unavailable, "etcdserver: no leader"), Failure::MemberUnavailable(_)));
        for text in ["etcdserver: request timed out", "etcdserver: leader changed", "transport error"] {
            let Failure::Unknown(error) = of(Code::Unavailable, text) else { panic!("{text}") };
            assert_eq!(error.kind(), ErrorKind::Unknown, "{text}");
        }
        for (code, text, advice) in [
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", "alarm disarm"),
            (Code::PermissionDenied, "etcdserver: permission denied", "readwrite"),
            (Code::InvalidArgument, "etcdserver: user name is empty", "password"),
            (Code::Unimplemented, "unknown service", "3.4"),
        ] {
            let failure = of(code, text);
            assert_eq!(matches!(failure, Failure::Final(_)), !text.contains("user name"), "{text}");
            let error = failure.into_error();
            assert_eq!(matches!(error, CallError::Full(_)), text.contains("space"), "{text}");
            assert_eq!(matches!(error, CallError::Denied(_)), text.contains("permission"), "{text}");
            let error = Error::from(error);
            assert_eq!(error.kind(), ErrorKind::Rejected);
            assert!(error.to_string().contains(advice), "{error}");
        }
        // The status code of a broken connection comes from the client, not the server.
        let mut broken = Status::new(Code::ResourceExhausted, "h2 protocol error");
        broken.set_source(std::sync::Arc::new(std::io::Error::other("enhance your calm")));
        assert!(matches!(classify(broken, None), Failure::Unknown(_)));
        // A request that was never sent had no effect.
        let unsent = NotSent(h2::Error::from(h2::Reason::NO_ERROR));
        assert!(matches!(classify(Status::from_error(unsent.into()), None), Failure::Unsent(_)));
        let Failure::Final(CallError::Failed(busy)) =
            of(Code::ResourceExhausted, "etcdserver: too many requests")
        else {
            panic!()
        };
        assert_eq!(busy.kind(), ErrorKind::Unavailable);
    }
}
