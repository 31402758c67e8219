//! Translates `sslmode` and its relatives into the TLS options of all stores.

use std::fs::Metadata;
use std::path::{Path, PathBuf};

use tokio_postgres::config::ChannelBinding;

use super::parameters::{FORM, Parameters};
use crate::store::connect::tls::{self, Verify, Versions};
use crate::store::connect::vocabulary::{FALSE, TRUE, is_one_of};
use crate::types::{ErrorKind, Result};

const MODES: [&str; 7] = ["disable", "allow", "prefer", "require", "no-verify", "verify-ca", "verify-full"];

/// Whether TCP connections use TLS. Unix sockets never do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encryption {
    Off,
    Optional,
    Required,
}

#[derive(Clone, Debug)]
pub(crate) struct Ssl {
    pub(crate) encryption: Encryption,
    /// Starts the handshake without asking the server first.
    pub(crate) is_direct: bool,
    pub(crate) channel_binding: ChannelBinding,
    /// Whether revocation lists count, if there are any.
    pub(super) checks_revocation: bool,
    /// Whether `~/.postgresql/root.crl` exists, and cannot be used.
    pub(super) ignores_root_crl: bool,
    pub(super) options: tls::Options,
}

impl Ssl {
    /// `directory` has libpq's default files.
    pub(super) fn parse(parameters: &Parameters, directory: Option<&Path>) -> Result<Self> {
        parameters.one_of("gssencmode", &["disable", "allow", "prefer"])?;
        let is_direct = parameters.one_of("sslnegotiation", &["postgres", "direct"])? == Some("direct");
        let channel_binding = match parameters.one_of("channel_binding", &["disable", "prefer", "require"])? {
            Some("disable") => ChannelBinding::Disable,
            Some("require") => ChannelBinding::Require,
            _ => ChannelBinding::Prefer,
        };
        let mode = mode(parameters)?;
        let default = |name| directory.map(|directory| directory.join(name)).filter(|file| file.exists());
        let default_root = if uses_default_root(parameters, mode) { default("root.crt") } else { None };
        let mut options = tls::Options {
            verify: verification(parameters, mode, default_root.is_some())?,
            versions: versions(parameters)?,
            hides_host: parameters.one_of("sslsni", &["0", "1"])? == Some("0"),
            ..certificates(parameters)?
        };
        if default_root.is_some() {
            options.ca = default_root;
            options.is_default_root = true;
        }
        let checks_revocation = options.verify != Verify::Nothing
            && options.fingerprints.is_empty()
            && parameters.get("sslrootcert") != Some("system");
        let mut ignores_root_crl = false;
        if checks_revocation {
            options.crl_directory = parameters.get("sslcrldir").map(PathBuf::from);
            let named = parameters.get("sslcrl").map(PathBuf::from);
            let is_default = named.is_none() && options.ca.is_some() && options.crl_directory.is_none();
            let list = if is_default { default("root.crl") } else { named };
            // libpq ignores a list that is missing or empty. A pipe has no length.
            let has_content = |it: Metadata| it.len() > 0 || !it.is_file();
            options.crl = list.filter(|file| file != "/dev/null" && file.metadata().is_ok_and(has_content));
            // Only a list that the user has named is refused.
            ignores_root_crl = options.crl.take_if(|file| is_default && is_unusable_list(file)).is_some();
        }
        let needs_tls = is_direct
            || channel_binding == ChannelBinding::Require
            || options.verify != Verify::Nothing
            || options.cert.is_some();
        let encryption = match mode {
            Some("disable") if needs_tls => {
                return Err(FORM.bad("sslmode is disable, but another parameter needs TLS"));
            }
            Some("disable") => Encryption::Off,
            None | Some("allow" | "prefer") if !needs_tls => Encryption::Optional,
            _ => {
                options.check(FORM, true, "sslmode")?;
                Encryption::Required
            }
        };
        Ok(Self { encryption, is_direct, channel_binding, checks_revocation, ignores_root_crl, options })
    }

    /// Returns `None` if TLS is off, or optional and not built in.
    pub(crate) fn client(&self) -> Result<Option<tls::Client>> {
        if self.encryption == Encryption::Off {
            return Ok(None);
        }
        match tls::Client::new(&self.options, &[b"postgresql"]) {
            Err(error)
                if error.kind() == ErrorKind::Unsupported && self.encryption == Encryption::Optional =>
            {
                Ok(None)
            }
            client => client.map(Some),
        }
    }
}

fn is_unusable_list(file: &Path) -> bool {
    let works = |crl| tls::Client::new(&tls::Options { crl, ..tls::Options::default() }, &[]).is_ok();
    !works(Some(file.into())) && works(None)
}

/// `ssl` is a boolean for JDBC, Ecto and Node, and a mode for asyncpg. `requiressl` is libpq's former spelling.
fn mode(parameters: &Parameters) -> Result<Option<&str>> {
    let ssl = parameters.get("ssl").map(|ssl| match ssl {
        _ if is_one_of(ssl, TRUE) => "true",
        _ if is_one_of(ssl, FALSE) => "false",
        mode => mode,
    });
    let mode = match (parameters.one_of("sslmode", &MODES)?, ssl) {
        (mode, None)
        | (mode @ Some("require" | "no-verify" | "verify-ca" | "verify-full"), Some("true"))
        | (mode @ Some("disable"), Some("false")) => mode,
        (Some(_), Some(_)) => return Err(FORM.bad("ssl conflicts with sslmode: remove it")),
        (None, Some("true")) => Some("verify-full"),
        (None, Some("false")) => Some("disable"),
        (None, Some(_)) => parameters.one_of("ssl", &MODES)?,
    };
    match (mode, parameters.one_of("requiressl", &["0", "1"])?) {
        (None, Some("1")) => Ok(Some("require")),
        (Some("disable" | "allow" | "prefer"), Some("1")) => {
            Err(FORM.bad("requiressl conflicts with sslmode: remove it"))
        }
        _ => Ok(mode),
    }
}

fn versions(parameters: &Parameters) -> Result<Versions> {
    let minor = |key: &str, default: usize| {
        let Some(text) = parameters.get(key) else { return Ok(default) };
        let names = ["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"];
        let minor = names.iter().position(|name| name.eq_ignore_ascii_case(text));
        minor.ok_or_else(|| FORM.bad(format!("{} must be TLSv1.2 or TLSv1.3", parameters.label(key))))
    };
    match (minor("ssl_min_protocol_version", 2)?, minor("ssl_max_protocol_version", 3)?) {
        (..=2, 3) => Ok(Versions::Both),
        (..=2, 2) => Ok(Versions::Only12),
        (3, 3) => Ok(Versions::Only13),
        _ => {
            let label = parameters.label("ssl_max_protocol_version");
            Err(FORM.bad(format!("{label} leaves no TLS version: the store has TLSv1.2 and TLSv1.3")))
        }
    }
}

/// Whether `~/.postgresql/root.crt` says whom to trust. With an optional encryption it protects nothing, because libpq
/// goes on without TLS if the certificate is wrong.
fn uses_default_root(parameters: &Parameters, mode: Option<&str>) -> bool {
    matches!(mode, Some("require" | "verify-ca" | "verify-full"))
        && ["sslrootcert", "ca", "fingerprint", "sslaccept"].iter().all(|key| parameters.get(key).is_none())
}

/// A URL that says whom to trust is always verified.
fn verification(parameters: &Parameters, mode: Option<&str>, has_default_root: bool) -> Result<Verify> {
    if has_default_root {
        return Ok(if mode == Some("verify-full") { Verify::Full } else { Verify::Authority });
    }
    let is_strict = parameters.one_of("sslaccept", &["strict", "accept_invalid_certs"])? == Some("strict");
    let (root, ca) = (parameters.get("sslrootcert"), parameters.get("ca"));
    if is_strict || root == Some("system") || parameters.get("fingerprint").is_some() {
        return Ok(Verify::Full);
    }
    match (mode, root, ca) {
        // Anyone can get a certificate for some host from a public authority.
        (Some("verify-ca"), None, None) => Err(FORM.bad("sslmode=verify-ca needs sslrootcert=FILE")),
        (Some("verify-ca"), ..) | (Some("allow" | "prefer" | "require"), Some(_), _) => Ok(Verify::Authority),
        (_, None, None) if mode != Some("verify-full") => Ok(Verify::Nothing),
        _ => Ok(Verify::Full),
    }
}

fn certificates(parameters: &Parameters) -> Result<tls::Options> {
    let (root, ca) = (parameters.get("sslrootcert"), parameters.get("ca"));
    if root.is_some() && ca.is_some() {
        return Err(FORM.bad("the URL has both sslrootcert and ca"));
    }
    let mut options = tls::Options {
        ca: root.filter(|root| *root != "system").or(ca).map(PathBuf::from),
        cert: parameters.get("sslcert").map(PathBuf::from),
        key: parameters.get("sslkey").map(PathBuf::from),
        ..tls::Options::default()
    };
    if parameters.one_of("sslcertmode", &["allow", "disable"])? == Some("disable") {
        (options.cert, options.key) = (None, None);
    }
    if options.cert.is_some() != options.key.is_some() {
        return Err(FORM
            .bad("sslcert and sslkey go together: a client certificate and its private key")
            .advise("the server's authority, which Prisma calls sslcert, belongs in sslrootcert"));
    }
    if let Some(fingerprints) = parameters.get("fingerprint") {
        options.take_parameter(FORM, "fingerprint", fingerprints)?;
    }
    Ok(options)
}
