//! Derives the certificate that nodes present to each other from `--cluster-secret`.

use engine::link::trust::NODE_NAME;
use engine::metadata::scram::ScramMechanism::Sha256;
use rcgen::{CertificateParams, KeyPair};

use super::stores::Stores;

/// The shortest shared secret, in bytes. Whoever connects can guess at it without asking again.
const SECRET_BYTES: usize = 32;
/// What stands before the seed of a key of Ed25519 in PKCS#8 (RFC 8410, 7).
const ED25519_PKCS8: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Stores that all who know the secret have alike, and nobody else.
///
/// # Errors
/// If it is too short.
pub fn of_secret(secret: &[u8]) -> Result<Stores, String> {
    let secret = secret.trim_ascii();
    if secret.len() < SECRET_BYTES {
        return Err(format!("it has fewer than {SECRET_BYTES} bytes; make one by `head -c 32 /dev/urandom | base64`"));
    }
    let seed = Sha256.hmac(secret, b"Corelog: the key of all nodes");
    let key = KeyPair::try_from([&ED25519_PKCS8[..], &seed].concat()).map_err(failed)?;
    let certificate = CertificateParams::new([NODE_NAME.to_owned()])
        .and_then(|params| params.self_signed(&key))
        .map_err(failed)?
        .pem();
    Ok(Stores { keys: Some(key.serialize_pem() + &certificate), password: None, trusted: Some(certificate) })
}

pub(crate) fn failed(error: rcgen::Error) -> String {
    format!("no certificate can be made: {error}")
}
