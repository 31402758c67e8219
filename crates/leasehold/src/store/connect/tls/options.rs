//! The TLS parameters of a store URL.

use std::fmt;
use std::path::PathBuf;

use crate::store::connect::address::UrlSyntax;
use crate::store::connect::small_file;
use crate::types::{Error, ErrorKind, Result};

/// The SHA-256 digest of a certificate.
pub(super) type Fingerprint = [u8; 32];

#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Options {
    /// CA certificates, or the servers' own certificates.
    pub(crate) ca: Option<PathBuf>,
    /// Whether `ca` is `~/.postgresql/root.crt`. The URL does not name that file, so errors must.
    pub(crate) is_default_root: bool,
    /// A file of revocation lists. With any list, each certificate of the server's chain must be covered by one.
    pub(crate) crl: Option<PathBuf>,
    /// A directory of more such files, named as by `openssl rehash`.
    pub(crate) crl_directory: Option<PathBuf>,
    /// If not empty, only certificates with these fingerprints are accepted.
    pub(crate) fingerprints: Vec<Fingerprint>,
    /// The client certificate; `key` is its private key.
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
    pub(crate) verify: Verify,
    pub(crate) versions: Versions,
    /// Whether the handshake leaves out the host name (SNI).
    pub(crate) hides_host: bool,
    /// The hosts in a cluster's URL. A server that is reached by IP address may have a certificate for a DNS name
    /// among them instead.
    pub(crate) seed_hosts: Vec<String>,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("ca", &self.ca.as_deref().map(small_file::shown))
            .field("fingerprints", &self.fingerprints)
            .field("cert", &self.cert.as_deref().map(small_file::shown))
            .field("key", &self.key.as_deref().map(small_file::shown))
            .field("verify", &self.verify)
            .field("versions", &self.versions)
            .field("hides_host", &self.hides_host)
            .field("seed_hosts", &self.seed_hosts)
            .finish_non_exhaustive()
    }
}

/// The permitted versions of TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "postgres-plain"), expect(dead_code, reason = "only libpq has an upper limit"))]
pub(crate) enum Versions {
    #[default]
    Both,
    Only12,
    Only13,
}

/// What is checked of a certificate that is not pinned by a fingerprint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(
    not(any(feature = "postgres-plain", feature = "redis-plain")),
    expect(dead_code, reason = "the other stores always verify")
)]
pub(crate) enum Verify {
    /// The authority, the dates and the host name.
    #[default]
    Full,
    /// The authority and the dates.
    Authority,
    Nothing,
}

impl Options {
    /// Applies a URL parameter. Returns `false` if it is not a TLS parameter.
    pub(crate) fn take_parameter(&mut self, form: UrlSyntax, key: &str, value: &str) -> Result<bool> {
        match key {
            "ca" => self.ca = Some(form.file(value, key)?),
            "cert" => self.cert = Some(form.file(value, key)?),
            "key" => self.key = Some(form.file(value, key)?),
            "fingerprint" => {
                let text = form.decoded(value, key)?;
                self.fingerprints = text
                    .split(',')
                    .map(|one| fingerprint(one).map_err(|what| form.bad(what)))
                    .collect::<Result<_>>()?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Checks that the parameters are consistent with each other and with `is_tls`. Errors suggest `scheme`.
    ///
    /// # Errors
    /// `Invalid` if they are not; `Unsupported` if this build has no TLS.
    pub(crate) fn check(&self, form: UrlSyntax, is_tls: bool, scheme: &str) -> Result<()> {
        if is_tls && !cfg!(feature = "tls") {
            return Err(unsupported());
        }
        if !is_tls && *self != Self::default() {
            return Err(form.bad(format!("ca, fingerprint, cert and key are for TLS: use {scheme}")));
        }
        if self.cert.is_some() != self.key.is_some() {
            return Err(form.bad("cert and key go together: a client certificate and its private key"));
        }
        if self.ca.is_some() && !self.fingerprints.is_empty() {
            return Err(form.bad("the URL has both ca and fingerprint: a fingerprint alone is enough"));
        }
        Ok(())
    }
}

pub(super) fn unsupported() -> Error {
    Error::new(ErrorKind::Unsupported, "this build of Leasehold has no TLS")
        .advise("enable leasehold's feature tls-aws-lc-rs or tls-ring")
}

/// Reads a fingerprint as tools print it: `sha256 Fingerprint=AB:CD..`, `SHA256:abcd..`, `ab cd ..`.
fn fingerprint(text: &str) -> std::result::Result<Fingerprint, &'static str> {
    let text = text.rsplit('=').next().unwrap_or_default().trim().to_ascii_lowercase();
    let text = ["sha256:", "sha-256:"].iter().find_map(|label| text.strip_prefix(label)).unwrap_or(&text);
    let digits: Option<Vec<u8>> = text
        .chars()
        .filter(|c| !matches!(c, ':' | '-' | ' '))
        .map(|c| c.to_digit(16).and_then(|digit| u8::try_from(digit).ok()))
        .collect();
    let digits = digits.ok_or("the fingerprint contains non-hexadecimal characters")?;
    if digits.len() == 40 {
        return Err("this is a SHA-1 fingerprint: use `openssl x509 -fingerprint -sha256`");
    }
    let bytes: Vec<u8> =
        digits.chunks(2).map(|pair| pair.iter().fold(0, |byte, digit| byte << 4 | digit)).collect();
    let wrong_length = "a SHA-256 fingerprint must have 64 hexadecimal digits";
    if digits.len() == 64 { bytes.try_into().map_err(|_| wrong_length) } else { Err(wrong_length) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_are_read_as_tools_print_them() {
        let bytes: Fingerprint = std::array::from_fn(|at| u8::try_from(at * 7 % 256).unwrap());
        let pairs = bytes.map(|byte| format!("{byte:02X}"));
        let plain = pairs.concat();
        for text in [
            plain.clone(),
            plain.to_lowercase(),
            pairs.join(":"),
            pairs.join(" "),
            pairs.join("-"),
            format!("sha256 Fingerprint={}", pairs.join(":")),
            format!("SHA256 Fingerprint={}", pairs.join(":")),
            format!("SHA256:{}", plain.to_lowercase()),
            format!("sha-256: {}", pairs.join(" ")),
        ] {
            assert_eq!(fingerprint(&text), Ok(bytes), "{text}");
        }
        for (text, part) in [
            ("", "64"),
            (&plain[2..], "64"),
            (&plain[1..], "64"),
            (&plain[..40], "SHA-1"),
            ("ssh", "non-hexadecimal"),
        ] {
            assert!(fingerprint(text).unwrap_err().contains(part), "{text}");
        }
    }
}
