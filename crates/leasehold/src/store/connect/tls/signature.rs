//! Reads the signature algorithm of a certificate.

use rustls::crypto::hash::HashAlgorithm;

/// The hash function for `tls-server-end-point` (RFC 5929): that of the signature, but at least SHA-256.
pub(super) fn binding_hash(certificate: &[u8]) -> Option<HashAlgorithm> {
    let (fields, _) = element(certificate)?;
    let (_signed_part, rest) = element(fields)?;
    let (algorithm, _) = element(rest)?;
    // The object identifiers of RSA (1.2.840.113549.1.1) and ECDSA (1.2.840.10045.4).
    match element(algorithm)?.0 {
        [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 4 | 5 | 11]
        | [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1]
        | [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2] => Some(HashAlgorithm::SHA256),
        [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 12] | [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 3] => {
            Some(HashAlgorithm::SHA384)
        }
        _ => None,
    }
}

/// Returns the contents of the first DER element, and what follows it.
fn element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    match der {
        [_, length @ ..=0x7f, rest @ ..] | [_, 0x81, length, rest @ ..] => {
            rest.split_at_checked((*length).into())
        }
        [_, 0x82, high, low, rest @ ..] => rest.split_at_checked(u16::from_be_bytes([*high, *low]).into()),
        _ => None,
    }
}
