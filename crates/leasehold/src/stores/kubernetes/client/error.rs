//! The API server's errors, classified and with advice.

use crate::store::connect::tls;
use crate::stores::common::http::with_causes;
use crate::types::{Error, ErrorKind};

/// What the store does with Leases.
pub(crate) const VERBS: [&str; 6] = ["get", "list", "watch", "create", "update", "delete"];
const TIMED_OUT: &str = "the request timed out";

/// The commands that give a user the Role. `user` is as the API server names it.
pub(crate) fn role_advice(namespace: &str, user: &str) -> String {
    let subject = match user.strip_prefix("system:serviceaccount:") {
        Some(account) => format!("--serviceaccount={account}"),
        None => format!("--user='{}'", user.replace('\'', "")),
    };
    format!(
        "grant the Role: kubectl -n {namespace} create role leasehold --verb={} \
         --resource=leases.coordination.k8s.io; kubectl -n {namespace} create rolebinding leasehold-{} \
         --role=leasehold {subject}",
        VERBS.join(","),
        user.rsplit(':').next().unwrap_or_default().replace(|c: char| !c.is_ascii_alphanumeric(), "-"),
    )
}

/// The error for an unexpected HTTP status. `unanswered` is the kind for a request that may have been executed.
pub(crate) fn status_error(status: u16, message: &str, namespace: &str, unanswered: ErrorKind) -> Error {
    let what = format!("the API server replied with {status}: {message}");
    let user = message.split_once("User \"").and_then(|(_, rest)| Some(rest.split_once('"')?.0));
    match (status, user) {
        (401, _) => Error::rejected(what)
            .with_passing_cause()
            .advise("the token is missing, has expired, or belongs to another cluster"),
        (403, Some("system:anonymous")) => {
            Error::rejected(what).advise("a kubeconfig is not read: add token_file=FILE, or cert=FILE&key=FILE, to the URL, or use kubectl proxy")
        }
        (403, Some(user)) => Error::rejected(what).with_passing_cause().advise(role_advice(namespace, user)),
        (403, _) if message.contains("exceeded quota") => Error::rejected(what).with_passing_cause().advise(
            "each name that was used in the last hour has a Lease: use fewer names, or another store",
        ),
        (400, _) if message.contains("HTTP request to an HTTPS server") => {
            Error::rejected(what).advise("write kubernetes:// instead of kubernetes+http://")
        }
        (404, _) if message.starts_with("namespaces ") => {
            Error::rejected(what).advise("create the namespace, or name another in the URL")
        }
        (400 | 403 | 405 | 413 | 415 | 422, _) => Error::rejected(what),
        (408 | 410 | 429 | 500.., _) => Error::new(unanswered, what),
        _ => Error::new(unanswered, what).advise("is this an API server, or a proxy that cannot reach one?"),
    }
}

pub(crate) fn timed_out(unanswered: ErrorKind) -> Error {
    let advice = if unanswered == ErrorKind::Unknown {
        "check the admission webhooks, the network and each API server's /readyz; only if all servers are slow, \
         raise timeout= and the TTL"
    } else {
        "check the network and each API server's /readyz; only if all servers are slow, raise timeout= and the TTL"
    };
    Error::new(unanswered, TIMED_OUT).without_reply().advise(advice)
}

pub(crate) fn has_timed_out(error: &Error) -> bool {
    error.what() == TIMED_OUT
}

/// The error for a write that timed out just after a read was answered. Only writes pass admission webhooks.
pub(crate) fn write_hangs() -> Error {
    Error::unknown("the API server answered a read, but the write timed out").without_reply().advise(
        "an admission webhook may hang: repair it, or exempt Leases from it; kubectl get \
         validatingwebhookconfigurations,mutatingwebhookconfigurations lists them. Otherwise check the cluster's etcd",
    )
}

/// The error for a request that got no reply.
pub(crate) fn transport_error(unanswered: ErrorKind, error: reqwest::Error) -> Error {
    let error = error.without_url();
    if !error.is_connect() {
        let broken = Error::new(unanswered, "the connection broke before the reply arrived").without_reply();
        return broken.caused_by(with_causes(&error));
    }
    tls::failed(&error).unwrap_or_else(|| {
        Error::unavailable("could not connect to the API server")
            .caused_by(with_causes(&error))
            .doubt_url("is the address right, and does a NetworkPolicy allow it?")
            .or_blame_limits()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_is_unknown_unless_it_certainly_had_no_effect() {
        let kind = |status| status_error(status, "", "shop", ErrorKind::Unknown).kind();
        assert_eq!([400, 401, 403, 422].map(kind), [ErrorKind::Rejected; 4]);
        assert_eq!([301, 404, 500, 502, 503, 504].map(kind), [ErrorKind::Unknown; 6]);
    }
}
