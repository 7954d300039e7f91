//! Derives the certificate that nodes present to each other from `--cluster-secret`.

use engine_metadata::scram::ScramMechanism::Sha256;
use engine_runtime::link::trust::NODE_NAME;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

use super::stores::{Store, Stores};

/// Minimum length of the cluster secret in bytes. The nodes' certificate is derived from the secret, so anyone who can
/// connect can test guesses against that certificate offline.
pub(super) const MIN_SECRET_BYTES: usize = 32;
/// The PKCS#8 header that precedes the seed of an Ed25519 private key (RFC 8410, section 7).
const ED25519_PKCS8: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Derives a key and a self-signed certificate from the cluster secret. Only nodes that know the secret get the same
/// key.
///
/// # Errors
/// If the secret is too short.
pub fn stores_from_secret(secret: &[u8]) -> Result<Stores, String> {
    let secret = secret.trim_ascii();
    if secret.len() < MIN_SECRET_BYTES {
        return Err(format!(
            "the cluster secret has fewer than {MIN_SECRET_BYTES} bytes; generate one with `head -c 32 /dev/urandom \
             | base64`"
        ));
    }
    let seed = Sha256.hmac(secret, b"Corelog: the key of all nodes");
    let key = KeyPair::try_from([&ED25519_PKCS8[..], &seed].concat()).map_err(failed)?;
    let mut params = CertificateParams::new([NODE_NAME.to_owned()]).map_err(failed)?;
    let certificate = params.self_signed(&key).map_err(failed)?.pem();
    // Trust the key as a CA, because another build may encode the certificate differently.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = params.self_signed(&key).map_err(failed)?.pem();
    let keys = Store::new(key.serialize_pem() + &certificate);
    Ok(Stores { keys: Some(keys), key_password: None, trusted: Some(Store::new(ca)) })
}

/// Describes an error in generating a certificate.
pub fn failed(error: rcgen::Error) -> String {
    format!("cannot generate a certificate: {error}")
}
