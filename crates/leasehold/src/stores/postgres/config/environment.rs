//! libpq's environment variables. Each that selects a server or protects the connection is followed, is an
//! error or gives a warning.

use std::net::IpAddr;
use std::path::PathBuf;

use super::hosts::Host;
use super::parameters::Parameters;
use super::ssl::{Encryption, Ssl};
use crate::types::{Error, Result};

/// The environment variable that supplies the user name if the URL has none. It overrides `PGUSER`.
pub const USERNAME_VARIABLE: &str = "LEASEHOLD_POSTGRES_USERNAME";

/// Returns a variable's value, unless it is unset or empty.
pub(super) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The variables that supply a parameter which the URL lacks. The first for each parameter wins.
const DEFAULTS: [(&str, &str); 4] = [
    (USERNAME_VARIABLE, "user"),
    ("PGUSER", "user"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGREQUIREAUTH", "require_auth"),
];

/// Like [`DEFAULTS`], unless TLS is disabled.
const TLS_DEFAULTS: [(&str, &str); 7] = [
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLSNI", "sslsni"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
    ("PGSSLMAXPROTOCOLVERSION", "ssl_max_protocol_version"),
];

/// Parts of `PGOPTIONS` that select a role, ShedLock's table, or a server behind a provider's proxy.
const NOTABLE_OPTIONS: [&str; 7] =
    ["role=", "session_authorization=", "search_path=", "endpoint=", "project=", "cluster=", "reference="];

/// Completes the login and TLS parameters.
pub(super) fn add_defaults(parameters: &mut Parameters, environment: Environment<'_>) {
    for (variable, key) in DEFAULTS {
        if key != "user" || parameters.get("user_file").is_none() {
            parameters.or_insert(key, variable, environment(variable));
        }
    }
    // A URL with an authority and no mode means verify-full, which the environment must not weaken.
    if ["ssl", "requiressl", "sslrootcert", "ca"].iter().all(|key| parameters.get(key).is_none()) {
        parameters.or_insert("sslmode", "PGSSLMODE", environment("PGSSLMODE"));
        let is_required = environment("PGREQUIRESSL").is_some_and(|value| value.starts_with('1'));
        // With PGSSLROOTCERT and no mode, the host name is verified too.
        let is_implied = environment("PGSSLROOTCERT").is_some();
        parameters.or_insert(
            "sslmode",
            "PGREQUIRESSL",
            (is_required && !is_implied).then(|| "require".into()),
        );
    }
    if parameters.get("sslmode") == Some("disable") {
        return;
    }
    for (variable, key) in TLS_DEFAULTS {
        parameters.or_insert(key, variable, environment(variable));
    }
    let mode = environment("PGSSLCERTMODE").filter(|mode| mode != "require");
    parameters.or_insert("sslcertmode", "PGSSLCERTMODE", mode);
    if parameters.get("ca").is_none() && parameters.get("fingerprint").is_none() {
        parameters.or_insert("sslrootcert", "PGSSLROOTCERT", environment("PGSSLROOTCERT"));
    }
}

/// The directory of libpq's default certificates.
pub(super) fn libpq_directory(environment: Environment<'_>) -> Option<PathBuf> {
    if std::env::consts::OS == "windows" {
        return Some(PathBuf::from(environment("APPDATA")?).join("postgresql"));
    }
    Some(std::env::home_dir()?.join(".postgresql"))
}

/// Rejects a variable with which libpq would reach another server.
pub(super) fn check(hosts: &[Host], environment: Environment<'_>) -> Result<()> {
    if let Some(addresses) = environment("PGHOSTADDR")
        && hosts.iter().any(|host| host.address.is_none())
        && !(addresses.split(',').count() == hosts.len()
            && addresses.split(',').zip(hosts).all(is_own_address))
    {
        return Err(Error::invalid("PGHOSTADDR is set, but only the URL determines where the locks are")
            .advise("unset it, or write hostaddr=ADDRESS into the URL"));
    }
    Ok(())
}

fn is_own_address((address, host): (&str, &Host)) -> bool {
    address.parse::<IpAddr>().is_ok_and(|address| {
        host.name == address.to_string() || (host.name == "localhost" && address.is_loopback())
    })
}

/// Names the variables that are not followed, although libpq might connect differently with them.
pub(super) fn warnings(
    parameters: &Parameters,
    hosts: &[Host],
    ssl: &Ssl,
    environment: Environment<'_>,
) -> Vec<String> {
    let unchecked =
        "~/.postgresql/root.crl is unreadable or of version 1, so the server is not checked for revocation";
    let mut warnings = Vec::from_iter(ssl.ignores_root_crl.then(|| unchecked.to_owned()));
    let mut warn = |variable: &str, matters: &dyn Fn(&str) -> bool, why: &str| {
        if environment(variable).is_some_and(|value| matters(&value.to_ascii_lowercase())) {
            warnings.push(format!("{variable} is set, but has no effect on the locks: {why}"));
        }
    };
    let lacks = |key| parameters.get(key).is_none();
    warn("PGSERVICE", &|_| true, "write the service's parameters, such as sslmode, into the URL");
    warn(
        "PGOPTIONS",
        &|value| {
            lacks("options") && NOTABLE_OPTIONS.iter().any(|part| value.replace('-', "_").contains(part))
        },
        "write it into the URL as options=",
    );
    warn(
        "PGTARGETSESSIONATTRS",
        &|value| lacks("target_session_attrs") && !matches!(value, "any" | "read-write" | "primary"),
        "they are always on the primary",
    );
    warn(
        "PGSSLCERTMODE",
        &|value| lacks("sslcertmode") && value == "require" && ssl.encryption != Encryption::Off,
        "the server need not ask for the client's certificate",
    );
    let is_crl_missing = ssl.checks_revocation && ssl.options.crl.is_none();
    warn(
        "PGSSLCRL",
        &|_| is_crl_missing && hosts.iter().any(|host| host.socket().is_none()),
        "its file is missing or empty",
    );
    warn(
        "PGREQUIREPEER",
        &|_| hosts.iter().any(|host| host.socket().is_some()),
        "the server's user is not checked, so restrict who can write to the socket's directory",
    );
    warn(
        "PGGSSENCMODE",
        &|value| lacks("gssencmode") && value == "require",
        "GSSAPI is not supported, so encrypt with sslmode=verify-full",
    );
    warn("PGMINPROTOCOLVERSION", &|value| value != "3.0", "the store speaks version 3.0");
    warnings
}
