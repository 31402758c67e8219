//! The TLS client, built on rustls.
//!
//! The crypto provider is always passed explicitly, because rustls panics if several are compiled in and none
//! is the default. Installing a default is left to the application.

use std::error::Error as StdError;
use std::fmt::{self, Write as _};
use std::io;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::hash::HashAlgorithm;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::version::{TLS12, TLS13};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, OtherError, SignatureScheme,
    SupportedCipherSuite,
};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::files::{Authorities, Identity};
use super::options::{Fingerprint, Options, Verify, Versions};
use crate::clock::net::TcpStream;
use crate::types::{Error, ErrorKind, Result};

const NAME_THE_CA: &str = "specify it with ?ca=FILE";
const ADD_THE_CA_TO_ROOT: &str = "as with psql, ~/.postgresql/root.crt must have the server's CA: add it there, or add \
                                  sslrootcert=FILE or sslrootcert=system to the URL";
const REISSUE_OR_NAME_IT: &str = "reissue it with CA:FALSE, or specify that certificate itself with ?ca=FILE";
const REISSUE_OR_ADD_IT_TO_ROOT: &str = "it is checked because ~/.postgresql/root.crt exists: reissue it with CA:FALSE, \
                                         or add that certificate itself to the file";

/// A TLS client for the servers of one URL.
#[derive(Clone)]
pub(crate) struct Client {
    connector: TlsConnector,
    is_default_root: bool,
}

#[cfg_attr(
    not(any(feature = "redis-plain", feature = "etcd-plain", feature = "postgres-plain")),
    expect(dead_code, reason = "an HTTP client makes its own connections")
)]
impl Client {
    /// Reads the files that the URL names. `protocols` are offered to the server (ALPN).
    ///
    /// # Errors
    /// `Invalid` if a file is unreadable or malformed.
    pub(crate) fn new(options: &Options, protocols: &[&[u8]]) -> Result<Self> {
        let connector = Arc::new(config(options, protocols)?).into();
        Ok(Self { connector, is_default_root: options.is_default_root })
    }

    /// Performs the handshake with `host`.
    ///
    /// # Errors
    /// `Unavailable`, with the reason why verification or negotiation failed.
    pub(crate) async fn connect(&self, host: &str, stream: TcpStream) -> Result<TlsStream<TcpStream>> {
        let host = ServerName::try_from(host.to_owned())
            .map_err(|error| Error::invalid("the host is not a valid TLS server name").caused_by(error))?;
        self.connector.connect(host, stream).await.map_err(|error| match failed(&error) {
            Some(failure) if self.is_default_root => name_default_root(failure),
            Some(failure) => failure,
            None => {
                Error::new(ErrorKind::Unavailable, "the server ended the connection during the TLS handshake")
                    .caused_by(error)
                    .doubt_url("does it speak TLS on this port?")
            }
        })
    }

    /// Like [`connect`](Self::connect), but returns a non-blocking stream that belongs to no runtime.
    #[cfg(feature = "redis-plain")]
    pub(crate) async fn connect_detached(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> io::Result<rustls::StreamOwned<rustls::ClientConnection, crate::clock::net::DetachedStream>> {
        let (stream, session) = self.connect(host, stream).await.map_err(io::Error::other)?.into_inner();
        Ok(rustls::StreamOwned::new(session, stream.detach()?))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("tls::Client")
    }
}

/// Builds the client configuration for one URL. It reads the files again for each handshake.
///
/// # Errors
/// `Invalid` if a file is unreadable or malformed.
pub(crate) fn config(options: &Options, protocols: &[&[u8]]) -> Result<ClientConfig> {
    let provider = provider()?;
    let verifier = Arc::new(Verifier::new(options, provider.clone())?);
    let versions: &[_] = match options.versions {
        Versions::Both => &[&TLS13, &TLS12],
        Versions::Only12 => &[&TLS12],
        Versions::Only13 => &[&TLS13],
    };
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(versions)
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match (&options.cert, &options.key) {
        (Some(cert), Some(key)) => {
            builder.with_client_cert_resolver(Arc::new(Identity::new(cert, key, provider)?))
        }
        _ => builder.with_no_client_auth(),
    };
    if [&options.ca, &options.cert, &options.crl, &options.crl_directory].iter().any(|file| file.is_some()) {
        // A resumed session would skip the certificates, which may have changed.
        config.resumption = Resumption::disabled();
    }
    config.enable_sni = !options.hides_host;
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(config)
}

/// A configuration that trusts no server, for an HTTP client that requires one even without TLS.
#[cfg(any(feature = "consul-plain", feature = "kubernetes-plain"))]
pub(crate) fn unused() -> Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider()?);
    let builder = builder.with_safe_default_protocol_versions().map_err(unusable)?;
    Ok(builder.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth())
}

/// The application's default provider, or else the built-in one.
fn provider() -> Result<Arc<CryptoProvider>> {
    let chosen = CryptoProvider::get_default().cloned().or_else(|| built_in().map(Arc::new));
    chosen.ok_or_else(|| {
        Error::new(ErrorKind::Unsupported, "TLS has no crypto provider")
            .advise("enable leasehold's feature tls-aws-lc-rs or tls-ring, or install a default in rustls")
    })
}

#[cfg(feature = "tls-aws-lc-rs")]
#[expect(clippy::unnecessary_wraps, reason = "as in a build without a provider")]
fn built_in() -> Option<CryptoProvider> {
    Some(rustls::crypto::aws_lc_rs::default_provider())
}

#[cfg(all(feature = "tls-ring", not(feature = "tls-aws-lc-rs")))]
#[expect(clippy::unnecessary_wraps, reason = "as in a build without a provider")]
#[allow(deprecated, reason = "the application has chosen ring, although it has no post-quantum algorithms")]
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

/// Verifies a server's identity.
#[derive(Debug)]
struct Verifier {
    trust: Trust,
    checks_host: bool,
    /// The DNS names among [`Options::seed_hosts`].
    seed_names: Vec<ServerName<'static>>,
    provider: Arc<CryptoProvider>,
}

#[derive(Debug)]
enum Trust {
    /// Accepts certificates that these authorities issued for the host, and the listed ones for any host.
    Certificates(Box<Authorities>),
    /// Accepts exactly the certificates with these fingerprints, regardless of their contents.
    Fingerprints(Vec<Fingerprint>),
    /// Accepts every certificate.
    Anyone,
}

impl Verifier {
    fn new(options: &Options, provider: Arc<CryptoProvider>) -> Result<Self> {
        let trust = if !options.fingerprints.is_empty() {
            Trust::Fingerprints(options.fingerprints.clone())
        } else if options.verify == Verify::Nothing {
            Trust::Anyone
        } else {
            Trust::Certificates(Box::new(Authorities::new(options, provider.clone())?))
        };
        let seeds = options.seed_hosts.iter().filter_map(|host| ServerName::try_from(host.clone()).ok());
        let seed_names = seeds.filter(|seed| matches!(seed, ServerName::DnsName(_))).collect();
        Ok(Self { trust, checks_host: options.verify == Verify::Full, seed_names, provider })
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
            Trust::Anyone => Ok(ServerCertVerified::assertion()),
            Trust::Fingerprints(accepted) => {
                let actual = sha256(&self.provider, end_entity)?;
                if accepted.contains(&actual) {
                    return Ok(ServerCertVerified::assertion());
                }
                Err(CertificateError::Other(OtherError(Arc::new(FingerprintMismatch(actual)))).into())
            }
            Trust::Certificates(authorities) => {
                let trusted = authorities.current();
                let verify = |name: &ServerName<'_>| {
                    trusted.issuers.verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
                };
                let is_address = matches!(server_name, ServerName::IpAddress(_));
                match verify(server_name) {
                    // A self-signed certificate has no issuer to check, and often names another host.
                    Err(error)
                        if trusted.pinned.contains(end_entity)
                            && !is_out_of_date(&error)
                            && !is_about_revocation(&error) =>
                    {
                        Ok(ServerCertVerified::assertion())
                    }
                    // The host name is checked last, so the chain is valid.
                    Err(error) if !self.checks_host && is_for_another_host(&error) => {
                        Ok(ServerCertVerified::assertion())
                    }
                    // Some clusters announce their nodes by address, but certify only the name in the URL.
                    Err(error) if is_address && is_for_another_host(&error) => {
                        self.seed_names.iter().find_map(|name| verify(name).ok()).ok_or(error)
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

fn is_for_another_host(error: &rustls::Error) -> bool {
    use CertificateError::{NotValidForName, NotValidForNameContext};
    matches!(error, rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }))
}

fn is_out_of_date(error: &rustls::Error) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let rustls::Error::InvalidCertificate(error) = error else { return false };
    matches!(error, Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. })
}

fn is_about_revocation(error: &rustls::Error) -> bool {
    use CertificateError::{
        ExpiredRevocationList, ExpiredRevocationListContext, Revoked, UnknownRevocationStatus,
    };
    let rustls::Error::InvalidCertificate(error) = error else { return false };
    matches!(
        error,
        Revoked | UnknownRevocationStatus | ExpiredRevocationList | ExpiredRevocationListContext { .. }
    )
}

/// The hash of the server's certificate for channel binding, unless its signature algorithm is unusual.
#[cfg(feature = "postgres-plain")]
pub(crate) fn server_end_point(stream: &TlsStream<TcpStream>) -> Option<Vec<u8>> {
    let certificate = stream.get_ref().1.peer_certificates()?.first()?;
    hash(&*provider().ok()?, super::signature::binding_hash(certificate)?, certificate)
}

/// Borrows the hash function from a cipher suite; every provider has one with SHA-256.
fn hash(provider: &CryptoProvider, algorithm: HashAlgorithm, data: &[u8]) -> Option<Vec<u8>> {
    let hashes = provider.cipher_suites.iter().filter_map(SupportedCipherSuite::tls13);
    let mut hashes = hashes.map(|suite| suite.common.hash_provider);
    Some(hashes.find(|hash| hash.algorithm() == algorithm)?.hash(data).as_ref().to_vec())
}

fn sha256(provider: &CryptoProvider, data: &[u8]) -> std::result::Result<Fingerprint, rustls::Error> {
    let digest = hash(provider, HashAlgorithm::SHA256, data).and_then(|digest| digest.try_into().ok());
    digest.ok_or_else(|| rustls::Error::General("the crypto provider has no SHA-256".into()))
}

/// The server's certificate matches no fingerprint in the URL.
#[derive(Debug)]
struct FingerprintMismatch(Fingerprint);

impl fmt::Display for FingerprintMismatch {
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

impl StdError for FingerprintMismatch {}

/// Explains the TLS error in the chain of causes, if there is one.
pub(crate) fn failed(error: &(dyn StdError + 'static)) -> Option<Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(error) = error.downcast_ref::<rustls::Error>() {
            return Some(explain(error));
        }
        // The `source` of these two wrappers skips the error that they wrap.
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        let shared = error.downcast_ref::<Arc<dyn StdError + Send + Sync>>();
        next = match inner.or(shared.map(Arc::as_ref)) {
            Some(inner) => Some(inner),
            None => error.source(),
        };
    }
    None
}

/// Replaces advice about `ca` with that for a client which trusts `~/.postgresql/root.crt`.
fn name_default_root(failure: Error) -> Error {
    match failure.advice() {
        Some(NAME_THE_CA) => failure.advise(ADD_THE_CA_TO_ROOT),
        Some(REISSUE_OR_NAME_IT) => failure.advise(REISSUE_OR_ADD_IT_TO_ROOT),
        _ => failure,
    }
}

fn explain(error: &rustls::Error) -> Error {
    use CertificateError::{Other, UnknownIssuer};
    let unavailable = |what: &'static str| Error::new(ErrorKind::Unavailable, what);
    match error {
        rustls::Error::InvalidCertificate(UnknownIssuer) => {
            return unavailable("unknown certificate authority").advise(NAME_THE_CA);
        }
        rustls::Error::InvalidCertificate(Other(OtherError(reason)))
            if reason.is::<FingerprintMismatch>() =>
        {
            return unavailable("the server's certificate is not the one that the URL allows")
                .caused_by(reason.clone());
        }
        // rustls passes these two errors of its verifier on without a variant, or a type that we could name.
        rustls::Error::InvalidCertificate(Other(reason))
            if reason.to_string() == "UnsupportedCertVersion" =>
        {
            return unavailable("the server's certificate has X.509 version 1, which is not supported")
                .advise("reissue it as version 3, for example by giving it a subjectAltName");
        }
        rustls::Error::InvalidCertificate(Other(reason)) if reason.to_string() == "CaUsedAsEndEntity" => {
            return unavailable("the server's certificate is marked as that of a CA (CA:TRUE)")
                .advise(REISSUE_OR_NAME_IT);
        }
        _ if is_for_another_host(error) => unavailable("the server's certificate is for another host")
            .advise("use a name from the certificate, or pin it with ?ca=FILE or ?fingerprint=SHA256"),
        _ if is_out_of_date(error) => unavailable("the server's certificate has expired or is not valid yet")
            .advise("renew it, or correct the clock of this machine"),
        _ if is_about_revocation(error) => unavailable(
            "the server's certificate is revoked, or no current revocation list covers it",
        )
        .advise("replace the certificate, or update the list in sslcrl, PGSSLCRL or ~/.postgresql/root.crl"),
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
        _ => unavailable("TLS negotiation with the server failed"),
    }
    .caused_by(error.clone())
}
