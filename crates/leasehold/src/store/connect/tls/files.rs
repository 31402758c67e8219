//! The certificates and keys in the files of a URL. Each handshake reads them again.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustls::client::{ResolvesClientCert, VerifierBuilderError, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SignatureScheme};

use super::options::Options;
use super::revocation;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::connect::small_file;
use crate::types::{Error, Result, is_shortage};

/// The system's authorities are hundreds of files, too many to read for each connection of a burst.
const MAX_AGE_OF_SYSTEM_AUTHORITIES: Duration = Duration::from_secs(5);

/// What was last read successfully. It stays in use while the files are missing or half-written.
#[derive(Debug)]
struct LastGood<T>(Mutex<(Arc<T>, Instant)>);

impl<T> LastGood<T> {
    fn new(value: T) -> Self {
        Self(Mutex::new((Arc::new(value), clock::now())))
    }

    fn age(&self) -> Duration {
        clock::now().since(locked(&self.0).1)
    }

    fn update(&self, read: Option<Result<T>>) -> Arc<T> {
        match read {
            Some(Ok(value)) => *locked(&self.0) = (Arc::new(value), clock::now()),
            Some(Err(error)) => tracing::warn!(%error, "using the earlier certificates"),
            None => {}
        }
        locked(&self.0).0.clone()
    }
}

/// A pipe can be read only once, and opening it again may block.
fn is_pipe(path: &Path) -> bool {
    path.exists() && !path.is_file()
}

/// The certificates in the file `ca`, or else the system's, and any revocation lists.
#[derive(Debug)]
pub(super) struct Authorities {
    options: Options,
    provider: Arc<CryptoProvider>,
    latest: LastGood<Trusted>,
}

#[derive(Debug)]
pub(super) struct Trusted {
    /// Accepts the certificates that they have issued.
    pub(super) issuers: Arc<WebPkiServerVerifier>,
    /// The certificates in the file.
    pub(super) pinned: Vec<CertificateDer<'static>>,
}

impl Authorities {
    pub(super) fn new(options: &Options, provider: Arc<CryptoProvider>) -> Result<Self> {
        let latest = LastGood::new(trusted(options, &provider)?);
        Ok(Self { options: options.clone(), provider, latest })
    }

    pub(super) fn current(&self) -> Arc<Trusted> {
        let is_due = match &self.options.ca {
            Some(path) => !is_pipe(path),
            None => self.latest.age() > MAX_AGE_OF_SYSTEM_AUTHORITIES,
        };
        let is_due = is_due && !self.options.crl.as_deref().is_some_and(is_pipe);
        self.latest.update(is_due.then(|| trusted(&self.options, &self.provider)))
    }
}

fn trusted(options: &Options, provider: &Arc<CryptoProvider>) -> Result<Trusted> {
    let ca = options.ca.as_deref();
    let pinned = ca.map(|path| certificates(path, "ca")).transpose()?.unwrap_or_default();
    let mut roots = RootCertStore::empty();
    if ca.is_some() {
        roots.add_parsable_certificates(pinned.iter().cloned());
    } else {
        let found = rustls_native_certs::load_native_certs();
        let shortage = found.errors.into_iter().find(|error| is_shortage(error));
        if let Some(cause) = shortage.filter(|_| found.certs.is_empty()) {
            let error = Error::unavailable("the system's CA certificates cannot be read");
            return Err(error.caused_by(cause).or_blame_limits());
        }
        roots.add_parsable_certificates(found.certs);
    }
    let issuers = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .with_crls(revocation_lists(options)?)
        .enforce_revocation_expiration();
    let issuers = issuers.build().map_err(|error| match (&error, ca) {
        (VerifierBuilderError::InvalidCrl(_), _) => Error::unusable_file(
            "the certificate revocation list (sslcrl, PGSSLCRL or root.crl) cannot be used".into(),
        )
        .caused_by(error)
        .advise("reissue it as version 2, for example by giving `openssl ca` a crlnumber"),
        (_, Some(path)) => {
            Error::unusable_file(format!("ca {} cannot be used", path.display())).caused_by(error)
        }
        (_, None) => Error::invalid("this system has no CA certificates")
            .advise("specify the server's CA with ?ca=FILE"),
    })?;
    Ok(Trusted { issuers, pinned })
}

fn revocation_lists(options: &Options) -> Result<Vec<CertificateRevocationListDer<'static>>> {
    let mut paths = Vec::from_iter(options.crl.clone());
    if let Some(directory) = &options.crl_directory {
        let is_list = |path: &PathBuf| {
            let number = path.extension().and_then(|it| it.to_str()?.strip_prefix('r'));
            number.is_some_and(|number| number.parse::<u32>().is_ok())
        };
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        // Of two lists from the same second, the first counts, so their order must not be arbitrary.
        paths.extend(entries.map(|entry| entry.path()).filter(is_list).collect::<BTreeSet<_>>());
        if paths.is_empty() {
            let what = format!("sslcrldir {} holds no revocation list", small_file::shown(directory));
            return Err(Error::unusable_file(what).advise("run `openssl rehash` on it"));
        }
    }
    let mut lists = Vec::new();
    for path in paths {
        lists.extend(pem_objects(&path, "sslcrl", "revocation list")?);
    }
    revocation::sort_by_preference(&mut lists, clock::wall());
    Ok(lists)
}

/// The client's certificate and its private key.
#[derive(Debug)]
pub(super) struct Identity {
    cert: PathBuf,
    key: PathBuf,
    provider: Arc<CryptoProvider>,
    latest: LastGood<CertifiedKey>,
}

impl Identity {
    pub(super) fn new(cert: &Path, key: &Path, provider: Arc<CryptoProvider>) -> Result<Self> {
        let latest = LastGood::new(certified_key(cert, key, &provider)?);
        Ok(Self { cert: cert.into(), key: key.into(), provider, latest })
    }
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let is_due = !is_pipe(&self.cert) && !is_pipe(&self.key);
        Some(self.latest.update(is_due.then(|| certified_key(&self.cert, &self.key, &self.provider))))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn certified_key(cert: &Path, key: &Path, provider: &CryptoProvider) -> Result<CertifiedKey> {
    let bad_key = |what: &str| Error::unusable_file(format!("key {} {what}", key.display()));
    // Omit the cause, which may quote the key file.
    let private =
        PrivateKeyDer::from_pem_slice(&read(key, "key")?).map_err(|_| bad_key("holds no private key"))?;
    let private = provider.key_provider.load_private_key(private);
    let private = private.map_err(|error| bad_key("cannot be used").caused_by(error))?;
    let chain = certificates(cert, "cert")?;
    // rustls would parse the certificate for this, and it refuses X.509 version 1, which servers accept.
    let is_in_certificate = |public: &[u8]| chain[0].windows(public.len()).any(|part| part == public);
    if private.public_key().is_some_and(|public| !is_in_certificate(&public)) {
        return Err(bad_key(&format!("does not belong to cert {}", cert.display()))
            .advise("use the key of the first certificate in that file"));
    }
    Ok(CertifiedKey::new(chain, private))
}

fn read(path: &Path, parameter: &str) -> Result<Vec<u8>> {
    small_file::read(path).map_err(|error| {
        Error::unusable_file(format!("{parameter} {} cannot be read", small_file::shown(path)))
            .caused_by(error)
    })
}

fn certificates(path: &Path, parameter: &str) -> Result<Vec<CertificateDer<'static>>> {
    pem_objects(path, parameter, "certificate")
}

/// Reads a PEM file, which must contain at least one object of this `kind`.
fn pem_objects<T: PemObject>(path: &Path, parameter: &str, kind: &str) -> Result<Vec<T>> {
    let pem = read(path, parameter)?;
    let found: std::result::Result<Vec<_>, _> = T::pem_slice_iter(&pem).collect();
    let found = found.ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| {
        Error::unusable_file(format!("{parameter} {} holds no {kind} in PEM form", path.display()))
    })
}
