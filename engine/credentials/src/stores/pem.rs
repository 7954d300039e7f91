//! Decodes PEM (RFC 7468) as leniently as Kafka: text may surround the blocks, and whitespace, including line breaks,
//! is optional everywhere.

use base64::prelude::{BASE64_STANDARD, Engine};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{CONVERT_KEY, CONVERT_STORE, Entries, StoredKey};

const BEGIN: &str = "-----BEGIN ";

/// Returns the keys and certificates in `bytes`. Skips other blocks, and blocks that begin in a `#` comment. An error
/// completes a sentence whose subject is the store.
pub(super) fn decode(bytes: &[u8]) -> Result<Entries, String> {
    let text = String::from_utf8_lossy(bytes);
    if !text.contains(BEGIN) {
        return Err(format!("is not PEM, PKCS#12 or JKS. {CONVERT_STORE}"));
    }
    let parts: Vec<&str> = text.split(BEGIN).collect();
    let mut entries = Entries::default();
    for (before, block) in parts.iter().zip(&parts[1..]) {
        if before.rsplit('\n').next().is_some_and(|line| line.trim_start().starts_with('#')) {
            continue;
        }
        let (label, rest) = block.split_once("-----").ok_or(MALFORMED)?;
        let key = match label {
            "CERTIFICATE" => {
                entries.certificates.push(CertificateDer::from(body(rest)?));
                continue;
            }
            "ENCRYPTED PRIVATE KEY" => StoredKey::Encrypted(body(rest)?),
            "PRIVATE KEY" => StoredKey::Plain(PrivateKeyDer::Pkcs8(body(rest)?.into())),
            "RSA PRIVATE KEY" | "EC PRIVATE KEY" if rest.trim_start().starts_with("Proc-Type:") => {
                return Err(format!("has a key with OpenSSL's traditional encryption. {CONVERT_KEY}"));
            }
            "RSA PRIVATE KEY" => StoredKey::Plain(PrivateKeyDer::Pkcs1(body(rest)?.into())),
            "EC PRIVATE KEY" => StoredKey::Plain(PrivateKeyDer::Sec1(body(rest)?.into())),
            _ => continue,
        };
        entries.keys.push(key);
    }
    entries.trusted = entries.certificates.clone();
    Ok(entries)
}

const MALFORMED: &str = "is not valid PEM: a block is incomplete, or its content is not Base64";

/// Decodes the content of a block. `rest` is the text after the block's BEGIN line.
fn body(rest: &str) -> Result<Vec<u8>, &'static str> {
    let (base64, _) = rest.split_once("-----END ").ok_or(MALFORMED)?;
    BASE64_STANDARD.decode(base64.split_whitespace().collect::<String>()).map_err(|_| MALFORMED)
}
