//! Reads the signature algorithm of a certificate.

use der::Decode as _;
use der::asn1::{AnyRef, ObjectIdentifier};
use rustls::crypto::hash::HashAlgorithm;

const RSA_MD5: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.4");
const RSA_SHA1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.5");
const RSA_SHA256: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.11");
const RSA_SHA384: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.12");
const ECDSA_SHA1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.4.1");
const ECDSA_SHA256: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.4.3.2");
const ECDSA_SHA384: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.4.3.3");

/// The hash function for `tls-server-end-point` (RFC 5929): that of the signature, but at least SHA-256.
pub(super) fn binding_hash(certificate: &[u8]) -> Option<HashAlgorithm> {
    let parts = Vec::<AnyRef<'_>>::from_der(certificate).ok()?;
    let [_signed_part, algorithm, _signature] = parts[..] else { return None };
    let fields: Vec<AnyRef<'_>> = algorithm.decode_as().ok()?;
    let id: ObjectIdentifier = fields.first()?.decode_as().ok()?;
    if [RSA_MD5, RSA_SHA1, RSA_SHA256, ECDSA_SHA1, ECDSA_SHA256].contains(&id) {
        Some(HashAlgorithm::SHA256)
    } else if [RSA_SHA384, ECDSA_SHA384].contains(&id) {
        Some(HashAlgorithm::SHA384)
    } else {
        None
    }
}
