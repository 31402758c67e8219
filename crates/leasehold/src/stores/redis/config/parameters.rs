//! Translates the query of a Redis URL, and other clients' forms of a socket, into the store's own terms.

use std::time::Duration;

use super::address::FORM;
use super::vocabulary::VOCABULARY;
use crate::store::connect::address::{lossily_decoded, seconds};
use crate::store::connect::tls::{self, Verify, Versions};
use crate::store::connect::vocabulary::{FALSE, TRUE, Term, is_one_of};
use crate::types::{Error, Result};

/// A larger `timeout` without a unit was probably meant as milliseconds.
const MAX_BARE_TIMEOUT: Duration = Duration::from_secs(60);

/// The parameters to read, by the store's own names. The values are undecoded.
pub(crate) struct Parameters<'a>(Vec<(&'static str, &'a str)>);

impl<'a> Parameters<'a> {
    pub(crate) fn parse(query: &'a str) -> Result<Self> {
        let (mut parameters, mut follows_password) = (Self(Vec::new()), false);
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let is_free_text = matches!(key, "prefix" | "sentinel_password");
            if !is_free_text && VOCABULARY.hides_parameter(value, &[';', '?']) {
                return Err(FORM.bad("a parameter contains another one: separate them with &"));
            }
            match VOCABULARY.translate(FORM, key, value)? {
                Term::Read(name) if parameters.0.iter().any(|(seen, _)| *seen == name) => {
                    return Err(FORM.bad(format!("the parameter {name} appears twice")));
                }
                Term::Read(name)
                    if name != "prefix" && !name.ends_with("password") && hides_parameter(value) =>
                {
                    return Err(
                        FORM.bad("a parameter contains another one: do not encode the & between them")
                    );
                }
                Term::Read(name) => {
                    follows_password |= name.ends_with("password");
                    parameters.0.push((name, value));
                }
                Term::Ignored => {}
                Term::Unknown => return Err(unknown(key, follows_password)),
            }
        }
        Ok(parameters)
    }

    /// Removes and returns a parameter.
    pub(crate) fn take(&mut self, name: &str) -> Option<&'a str> {
        let at = self.0.iter().position(|(key, _)| *key == name)?;
        Some(self.0.remove(at).1)
    }

    /// Takes a parameter that is true, false, or one of the other words for them.
    pub(crate) fn flag(&mut self, name: &str, yes: &[&str], no: &[&str]) -> Result<Option<bool>> {
        match self.take(name) {
            None => Ok(None),
            Some(value) if is_one_of(value, TRUE) || is_one_of(value, yes) => Ok(Some(true)),
            Some(value) if is_one_of(value, FALSE) || is_one_of(value, no) => Ok(Some(false)),
            Some(_) => {
                let (yes, no) = (yes.first().unwrap_or(&"true"), no.first().unwrap_or(&"false"));
                Err(FORM.bad(format!("{name} must be {yes} or {no}")))
            }
        }
    }

    /// Takes the TLS parameters. `is_insecure` if the URL ends with `#insecure`.
    pub(crate) fn tls(&mut self, is_tls: bool, is_insecure: bool) -> Result<tls::Options> {
        if !is_tls && let Some((name, _)) = self.0.iter().find(|(name, _)| name.starts_with("ssl_")) {
            return Err(FORM.bad(format!("{name} is for TLS: use rediss:// or valkeys://")));
        }
        let mut options = tls::Options::default();
        for name in ["ca", "fingerprint", "cert", "key"] {
            if let Some(value) = self.take(name) {
                options.take_parameter(FORM, name, value)?;
            }
        }
        // Python's numbers for TLS 1.0 to 1.3.
        options.versions = match self.take("ssl_min_version") {
            None | Some("769" | "770" | "771") => Versions::Both,
            Some("772") => Versions::Only13,
            Some(_) => return Err(FORM.bad("ssl_min_version must be 771 for TLS 1.2, or 772 for TLS 1.3")),
        };
        // For a client, an optional certificate is a required one.
        let required = ["required", "CERT_REQUIRED", "optional", "CERT_OPTIONAL", "2"];
        let checks_issuer = self.flag("ssl_cert_reqs", &required, &["none", "CERT_NONE"])?;
        let checks_host = self.flag("ssl_check_hostname", &[], &[])?;
        let is_pinned = !options.fingerprints.is_empty();
        if is_insecure || checks_issuer == Some(false) {
            if options.ca.is_some() || is_pinned || checks_issuer == Some(true) {
                return Err(FORM.bad("the URL says whom to trust, but also turns verification off"));
            }
            options.verify = Verify::Nothing;
        } else if checks_host == Some(false) && !is_pinned {
            // Anyone can get a certificate for some host from a public authority.
            if options.ca.is_none() {
                return Err(FORM.bad("ssl_check_hostname=false needs ca=FILE"));
            }
            options.verify = Verify::Authority;
        }
        Ok(options)
    }

    pub(crate) fn remaining(self) -> Vec<(&'static str, &'a str)> {
        self.0
    }
}

/// Rejects a parameter in the host or path, because messages show those and it may be a password.
pub(crate) fn check_address(url: &str) -> Result<()> {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let address = rest.split_once('?').map_or(rest, |(address, _)| address);
    let authority = address.split_once('/').map_or(address, |(authority, _)| authority);
    let host_and_path = &address[authority.rfind('@').unwrap_or(0)..];
    if host_and_path.split('/').next().is_some_and(|host| host.split(',').skip(1).any(|it| it.contains('=')))
    {
        return Err(FORM.bad(
            "options after a comma are .NET's form: write redis://:PASSWORD@host:port, or rediss:// for ssl=True",
        ));
    }
    if hides_parameter(host_and_path) {
        return Err(FORM.bad("the host or path contains a parameter: is the ? missing?"));
    }
    Ok(())
}

fn hides_parameter(text: &str) -> bool {
    VOCABULARY.hides_parameter(&lossily_decoded(text), &['&', ';', '?'])
}

fn unknown(key: &str, follows_password: bool) -> Error {
    if follows_password {
        return FORM.bad(
            "unknown parameter (not shown, as it may be part of a password): put the password last, and write \
             an & in it as %26",
        );
    }
    FORM.bad(format!(
        "unknown parameter {}: for the known ones, see \"Redis and Valkey\" in the manual",
        FORM.shown(key)
    ))
}

/// Parses a `timeout`, which other clients write as seconds without a unit. `None` for their 0.
pub(crate) fn timeout(text: &str) -> Result<Option<Duration>> {
    match seconds(text) {
        Some(Duration::ZERO) => Ok(None),
        Some(span) if span > MAX_BARE_TIMEOUT => {
            Err(FORM.bad("the timeout needs a unit: write 250ms, 2s or 1m"))
        }
        Some(span) => FORM.timeout(span).map(Some),
        None => FORM.timeout(FORM.duration(text, "timeout")?).map(Some),
    }
}

/// Rewrites `unix://user:password@/path` and Symfony's `redis://:password@/path/database` as a `redis+unix` URL
/// with parameters. `None` for any other URL.
pub(crate) fn socket_url(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (login, mut path) = address.split_at(address.find('/')?);
    let login = if login.is_empty() { login } else { login.strip_suffix('@')? };
    if path.contains('@') || url.contains('#') {
        return None;
    }
    let (mut query, mut scheme) = (query.to_owned(), scheme);
    if is_one_of(scheme, &["redis", "valkey"]) {
        if let Some((socket, database)) =
            path.rsplit_once('/').filter(|(_, last)| last.parse::<u32>().is_ok())
        {
            (path, query) = (socket, format!("{query}&db={database}"));
        }
        // Without a directory, it is more likely a host after one slash too many.
        path.get(1..)?.find('/')?;
        scheme = "redis+unix";
    }
    let login = login.replace('&', "%26").replace(';', "%3B");
    let (user, password) = login.split_once(':').unwrap_or((&login, ""));
    for (key, value) in [("user", user), ("password", password)] {
        if !value.is_empty() {
            query = format!("{query}&{key}={value}");
        }
    }
    Some(format!("{scheme}://{path}?{query}"))
}
