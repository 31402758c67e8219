//! The handshake, by rustls.
//!
//! The provider of cryptography is always passed explicitly: rustls panics where a process has none by default and several
//! are built in, as in an application with another one than ours. Nor is a default installed, which is for the application to do.

use std::error::Error as StdError;
use std::fmt::{self, Write as _};
use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::hash::HashAlgorithm;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, OtherError, RootCertStore,
    SignatureScheme, SupportedCipherSuite,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{Fingerprint, Options};
use crate::types::{Error, ErrorKind, Result};

/// Speaks TLS with the servers of one URL.
#[derive(Clone)]
pub(crate) struct Client(TlsConnector);

#[cfg_attr(
    not(any(feature = "redis-plain", feature = "etcd-plain")),
    expect(dead_code, reason = "Consul's client makes its own connections")
)]
impl Client {
    /// Reads the files that the URL names. `protocols` are offered to the server (ALPN).
    ///
    /// # Errors
    /// `Invalid` if a file cannot be read or does not hold what it should.
    pub(crate) fn new(options: &Options, protocols: &[&[u8]]) -> Result<Self> {
        config(options, protocols).map(|config| Self(Arc::new(config).into()))
    }

    /// Begins TLS with `host`.
    ///
    /// # Errors
    /// `Unavailable`, saying why the server is not trusted or does not agree.
    pub(crate) async fn connect(&self, host: &str, stream: TcpStream) -> Result<TlsStream<TcpStream>> {
        let host = ServerName::try_from(host.to_owned())
            .map_err(|error| Error::invalid("no certificate can be for this host").caused_by(error))?;
        self.0.connect(host, stream).await.map_err(|error| {
            failed(&error).unwrap_or_else(|| {
                Error::new(ErrorKind::Unavailable, "the server ended the connection during the TLS handshake")
                    .caused_by(error)
                    .advise("does it speak TLS on this port?")
            })
        })
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("tls::Client")
    }
}

#[expect(clippy::unnecessary_wraps, reason = "as in a build without TLS")]
pub(super) fn is_built_in() -> Result<()> {
    Ok(())
}

/// How to speak TLS with the servers of one URL.
///
/// # Errors
/// `Invalid` if a file cannot be read or does not hold what it should.
pub(crate) fn config(options: &Options, protocols: &[&[u8]]) -> Result<ClientConfig> {
    let provider = provider()?;
    let verifier = Arc::new(Verifier::new(options, provider.clone())?);
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match (&options.cert, &options.key) {
        (Some(cert), Some(path)) => {
            // Without the cause, which may show a part of the file.
            let key = PrivateKeyDer::from_pem_slice(&read(path, "key")?)
                .map_err(|_| Error::invalid(format!("key {} holds no private key", path.display())))?;
            builder.with_client_auth_cert(certificates(cert, "cert")?, key).map_err(|error| {
                Error::invalid(format!("cert {} and its key cannot be used", cert.display())).caused_by(error)
            })?
        }
        _ => builder.with_no_client_auth(),
    };
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(config)
}

/// For a client that speaks none, and must be given one: it trusts nobody.
#[cfg(feature = "consul")]
pub(crate) fn unused() -> Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider()?);
    let builder = builder.with_safe_default_protocol_versions().map_err(unusable)?;
    Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth())
}

/// The provider that the application chose for the process, else the one that is built in.
fn provider() -> Result<Arc<CryptoProvider>> {
    let chosen = CryptoProvider::get_default().cloned().or_else(|| built_in().map(Arc::new));
    chosen.ok_or_else(|| {
        Error::new(ErrorKind::Unsupported, "TLS has no provider of cryptography")
            .advise("add the feature tls-aws-lc-rs or tls-ring of the crate leasehold, or install a default in rustls")
    })
}

#[cfg(feature = "tls-aws-lc-rs")]
#[expect(clippy::unnecessary_wraps, reason = "as in a build without a provider")]
fn built_in() -> Option<CryptoProvider> {
    Some(rustls::crypto::aws_lc_rs::default_provider())
}

#[cfg(all(feature = "tls-ring", not(feature = "tls-aws-lc-rs")))]
#[expect(clippy::unnecessary_wraps, reason = "as in a build without a provider")]
fn built_in() -> Option<CryptoProvider> {
    Some(rustls::crypto::ring::default_provider())
}

#[cfg(not(any(feature = "tls-aws-lc-rs", feature = "tls-ring")))]
fn built_in() -> Option<CryptoProvider> {
    None
}

fn unusable(error: rustls::Error) -> Error {
    Error::invalid("TLS cannot be used").caused_by(error)
}

fn read(path: &Path, parameter: &str) -> Result<Vec<u8>> {
    std::fs::read(path).map_err(|error| {
        Error::invalid(format!("{parameter} {} cannot be read", path.display())).caused_by(error)
    })
}

/// The certificates in a PEM file: at least one.
fn certificates(path: &Path, parameter: &str) -> Result<Vec<CertificateDer<'static>>> {
    let pem = read(path, parameter)?;
    let found: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let found = found.ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| {
        Error::invalid(format!("{parameter} {} holds no certificate in PEM form", path.display()))
    })
}

/// Decides whether a server is who it should be.
#[derive(Debug)]
struct Verifier {
    trust: Trust,
    provider: Arc<CryptoProvider>,
}

#[derive(Debug)]
enum Trust {
    /// Any certificate by these authorities that is for the host, and these very certificates for any host.
    Certificates(Arc<WebPkiServerVerifier>, Vec<CertificateDer<'static>>),
    /// The certificates with these fingerprints, whatever they say.
    Fingerprints(Vec<Fingerprint>),
}

impl Verifier {
    fn new(options: &Options, provider: Arc<CryptoProvider>) -> Result<Self> {
        if !options.fingerprints.is_empty() {
            return Ok(Self { trust: Trust::Fingerprints(options.fingerprints.clone()), provider });
        }
        let given = options.ca.as_ref().map(|path| certificates(path, "ca")).transpose()?.unwrap_or_default();
        let mut roots = RootCertStore::empty();
        if options.ca.is_some() {
            roots.add_parsable_certificates(given.iter().cloned());
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let authorities = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone())
            .build()
            .map_err(|error| match &options.ca {
                Some(path) => {
                    Error::invalid(format!("ca {} cannot be used", path.display())).caused_by(error)
                }
                None => Error::invalid("this system has no certificates of authorities")
                    .advise("specify that of the server's with ?ca=FILE"),
            })?;
        Ok(Self { trust: Trust::Certificates(authorities, given), provider })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        match &self.trust {
            Trust::Fingerprints(accepted) => {
                let shown = sha256(&self.provider, end_entity)?;
                if accepted.contains(&shown) {
                    return Ok(ServerCertVerified::assertion());
                }
                Err(CertificateError::Other(OtherError(Arc::new(OtherFingerprint(shown)))).into())
            }
            Trust::Certificates(authorities, given) => {
                let verified = authorities.verify_server_cert(
                    end_entity,
                    intermediates,
                    server_name,
                    ocsp_response,
                    now,
                );
                match verified {
                    // A self-signed certificate has no authority above it, and often another name than the host's.
                    Err(error) if given.contains(end_entity) && !is_out_of_date(&error) => {
                        Ok(ServerCertVerified::assertion())
                    }
                    verified => verified,
                }
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

fn is_out_of_date(error: &rustls::Error) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let rustls::Error::InvalidCertificate(error) = error else { return false };
    matches!(error, Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. })
}

/// By the hash function of a cipher suite: every provider has one with SHA-256.
fn sha256(provider: &CryptoProvider, data: &[u8]) -> std::result::Result<Fingerprint, rustls::Error> {
    let hashes = provider.cipher_suites.iter().filter_map(SupportedCipherSuite::tls13);
    let mut hashes = hashes.map(|suite| suite.common.hash_provider);
    let hash = hashes.find(|hash| hash.algorithm() == HashAlgorithm::SHA256);
    let digest = hash.and_then(|hash| hash.hash(data).as_ref().try_into().ok());
    digest.ok_or_else(|| rustls::Error::General("the provider of cryptography has no SHA-256".into()))
}

/// The server's certificate is none of those that the URL allows.
#[derive(Debug)]
struct OtherFingerprint(Fingerprint);

impl fmt::Display for OtherFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("it has the fingerprint ")?;
        for (at, byte) in self.0.iter().enumerate() {
            if at > 0 {
                f.write_char(':')?;
            }
            write!(f, "{byte:02X}")?;
        }
        Ok(())
    }
}

impl StdError for OtherFingerprint {}

/// What a TLS error means that is somewhere among the causes of this one.
pub(crate) fn failed(error: &(dyn StdError + 'static)) -> Option<Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(error) = error.downcast_ref::<rustls::Error>() {
            return Some(explained(error));
        }
        // These two stand for the error that they hold: their source is the source of that.
        let held = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        let shared = error.downcast_ref::<Arc<dyn StdError + Send + Sync>>();
        next = match held.or(shared.map(Arc::as_ref)) {
            Some(held) => Some(held),
            None => error.source(),
        };
    }
    None
}

fn explained(error: &rustls::Error) -> Error {
    use CertificateError::{NotValidForName, NotValidForNameContext, Other, UnknownIssuer};
    let unavailable = |what: &'static str| Error::new(ErrorKind::Unavailable, what);
    match error {
        rustls::Error::InvalidCertificate(UnknownIssuer) => {
            return unavailable("unknown certificate authority").advise("specify it with ?ca=FILE");
        }
        rustls::Error::InvalidCertificate(Other(OtherError(reason))) if reason.is::<OtherFingerprint>() => {
            return unavailable("the server's certificate is not the one that the URL allows")
                .caused_by(reason.clone());
        }
        rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }) => unavailable(
            "the server's certificate is for another host",
        )
        .advise(
            "use a name that it has, or accept this very certificate with ?ca=FILE or ?fingerprint=SHA256",
        ),
        _ if is_out_of_date(error) => unavailable("the server's certificate has expired or is not valid yet")
            .advise("renew it, or correct the clock of this machine"),
        rustls::Error::InvalidCertificate(_) => unavailable("the server's certificate cannot be verified")
            .advise("if it is self-signed, specify it with ?ca=FILE"),
        rustls::Error::InvalidMessage(_) => {
            return unavailable("the server does not speak TLS on this port (HTTP?)")
                .advise("use the port for TLS, or a URL without it: redis://, etcd:// or consul://");
        }
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            return unavailable("the server asks for a client certificate")
                .advise("specify one with ?cert=FILE&key=FILE");
        }
        _ => unavailable("the server and Leasehold do not agree on TLS"),
    }
    .caused_by(error.clone())
}
