//! Loads keystores and truststores from configs or files, and converts them for rustls.
//!
//! A store is PEM, PKCS#12 or JKS. Its content determines the format, because Java also opens a PKCS#12 file as type
//! JKS and the reverse. Error messages suggest a remedy and never contain key material or passwords. Reading and
//! decrypting block, so a core must do both on a separate thread.

mod encryption;
mod jks;
mod pem;
mod pkcs12;

use std::path::Path;

use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{FromDer, X509Certificate};

pub use self::pkcs12::encode as encode_pkcs12;
use crate::files::read_file;
use crate::properties::{self, Configs};

/// The configs that define the keystore and truststore. No other security configs can change at runtime.
pub const CONFIGS: [&str; 10] = [
    "ssl.key.password",
    "ssl.keystore.certificate.chain",
    "ssl.keystore.key",
    "ssl.keystore.location",
    "ssl.keystore.password",
    "ssl.keystore.type",
    "ssl.truststore.certificates",
    "ssl.truststore.location",
    "ssl.truststore.password",
    "ssl.truststore.type",
];

/// The accepted values of `ssl.keystore.type` and `ssl.truststore.type`, in any case.
const TYPES: [&str; 3] = ["PEM", "PKCS12", "JKS"];

/// The configs from which [`Stores`] are read. A broker has several levels of them, such as those of one listener.
pub trait StoreConfigs: Sized {
    /// Returns the value of the config `name`, or `None` if it is unset or empty.
    fn text(&self, name: &str) -> Option<&str>;

    /// Returns only the most specific level that sets any of `names`, or `None` if none does.
    fn level_with(&self, names: &[&str]) -> Option<Self>;
}

impl StoreConfigs for &Configs {
    fn text(&self, name: &str) -> Option<&str> {
        self.get(name).map(|value| properties::trim(value)).filter(|value| !value.is_empty())
    }

    fn level_with(&self, names: &[&str]) -> Option<Self> {
        names.iter().any(|name| self.text(name).is_some()).then_some(self)
    }
}

/// A keystore and a truststore. Equal values produce the same TLS configuration.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Stores {
    /// The private key and its certificate chain.
    pub keys: Option<Store>,
    /// The password of the private key (`ssl.key.password`). Defaults to the keystore's password.
    pub key_password: Option<String>,
    /// The trusted certificates.
    pub trusted: Option<Store>,
}

/// A keystore or truststore in its stored form, so that a reload can detect a change without decrypting anything.
#[derive(Clone, PartialEq, Eq)]
pub struct Store {
    bytes: Vec<u8>,
    password: Option<String>,
}

/// The entries of a store.
#[derive(Default)]
struct Entries {
    keys: Vec<StoredKey>,
    /// All certificates, in the order of the file.
    certificates: Vec<CertificateDer<'static>>,
    /// The certificates that are trusted if the store is a truststore. As in Java, the issuers that merely complete the
    /// chain of a key in a PKCS#12 or JKS file are not among them.
    trusted: Vec<CertificateDer<'static>>,
}

enum StoredKey {
    Plain(PrivateKeyDer<'static>),
    /// An `EncryptedPrivateKeyInfo` (RFC 5958) in DER.
    Encrypted(Vec<u8>),
}

/// The reason that a store or a key cannot be decoded.
#[derive(Debug, Clone, Copy)]
enum DecodeError {
    Malformed,
    /// The password is wrong or missing. A corrupt file has the same effect.
    WrongPassword,
    UnsupportedAlgorithm,
    /// Deriving the key from the password would take too much time or memory.
    TooCostly,
}

impl From<pkcs8::der::Error> for DecodeError {
    fn from(_: pkcs8::der::Error) -> DecodeError {
        DecodeError::Malformed
    }
}

impl Stores {
    /// Reads the current contents of the stores configured in `scope`.
    ///
    /// # Errors
    /// If a store cannot be read, is configured both inline and as a file, or has an unsupported type.
    pub fn read(scope: &impl StoreConfigs) -> Result<Stores, String> {
        Ok(Stores {
            keys: Store::read(scope, "keystore", &["ssl.keystore.key", "ssl.keystore.certificate.chain"])?,
            key_password: scope.text("ssl.key.password").map(str::to_owned),
            trusted: Store::read(scope, "truststore", &["ssl.truststore.certificates"])?,
        })
    }

    /// Returns the keystore's first usable private key with its certificate chain, leaf first. The certificates are not
    /// verified: that is up to the peer, which may accept more than rustls does.
    ///
    /// # Errors
    /// If there is no keystore, or no key in it that can be decrypted, is supported and has a certificate.
    pub fn certified_key(&self) -> Result<CertifiedKey, String> {
        let store = self
            .keys
            .as_ref()
            .ok_or("no certificate is configured: set --tls-cert FILE (`corelog cert` creates one)")?;
        let Entries { keys, certificates, .. } = store.decode("keystore")?;
        if certificates.is_empty() {
            return Err("the keystore has no certificate: put the key and the certificates into one file".to_owned());
        }
        let mut first_error = None;
        for key in keys {
            match key.decrypt(self.key_password.as_deref().or(store.password.as_deref())) {
                Ok(key) => match certify(&key, &certificates) {
                    Ok(certified) => return Ok(certified),
                    Err(error) => first_error.get_or_insert(error),
                },
                Err(error) => first_error.get_or_insert(error),
            };
        }
        Err(first_error.unwrap_or_else(|| {
            "the keystore has no private key: put the key and the certificates into one file".to_owned()
        }))
    }

    /// Returns the certificates of the truststore.
    ///
    /// # Errors
    /// If the truststore is missing, empty or cannot be decoded.
    pub fn trusted_certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let store =
            self.trusted.as_ref().ok_or("no CA is configured to verify peer certificates: set --tls-ca FILE")?;
        Some(store.decode("truststore")?.trusted).filter(|trusted| !trusted.is_empty()).ok_or_else(|| {
            "the truststore has no certificate: add the CA's certificate, for example with `keytool -importcert`"
                .to_owned()
        })
    }

    /// Returns the certificates for verifying servers: those of the truststore if there is one, otherwise the system's
    /// CAs. Never use the result to verify clients, since anyone can get a certificate from the system's CAs.
    ///
    /// # Errors
    /// If the truststore is empty or cannot be decoded.
    pub fn server_cas(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        match self.trusted {
            Some(_) => self.trusted_certificates(),
            None => Ok(rustls_native_certs::load_native_certs().certs),
        }
    }
}

impl Store {
    /// Creates a store without a password.
    pub fn new(bytes: impl Into<Vec<u8>>) -> Store {
        Store { bytes: bytes.into(), password: None }
    }

    /// Reads the `kind` of store, `keystore` or `truststore`, from its file or from the configs named `inline`.
    fn read(scope: &impl StoreConfigs, kind: &str, inline: &[&str]) -> Result<Option<Store>, String> {
        let location = format!("ssl.{kind}.location");
        let Some(level) = scope.level_with(&[&[location.as_str()], inline].concat()) else { return Ok(None) };
        let texts: Vec<&str> = inline.iter().filter_map(|name| level.text(name)).collect();
        let Some(path) = level.text(&location) else { return Ok(Some(Store::new(texts.join("\n")))) };
        if !texts.is_empty() {
            return Err(format!("both {location} and {} are set; remove one of them", inline[0]));
        }
        let is_supported = |name: &&str| TYPES.iter().any(|known| known.eq_ignore_ascii_case(name));
        if let Some(name) = scope.text(&format!("ssl.{kind}.type")).filter(|name| !is_supported(name)) {
            return Err(format!("ssl.{kind}.type is {name}; expected PEM, PKCS12 or JKS. {CONVERT_STORE}"));
        }
        // Reading a pipe could block forever.
        if std::fs::metadata(path).is_ok_and(|it| !it.is_file()) {
            return Err(format!("the keystore or truststore path {path} is not a file"));
        }
        let password = scope.text(&format!("ssl.{kind}.password")).map(str::to_owned);
        Ok(Some(Store { bytes: read_file(Path::new(path))?, password }))
    }

    fn decode(&self, kind: &str) -> Result<Entries, String> {
        let (bytes, password) = (&self.bytes[..], self.password.as_deref());
        let entries = match bytes {
            _ if bytes.starts_with(&jks::MAGIC) => jks::decode(bytes, password),
            // An ASN.1 sequence of more than 127 bytes.
            [0x30, 0x80..=0x84, ..] => pkcs12::decode(bytes, password),
            _ => return pem::decode(bytes).map_err(|reason| format!("the {kind} {reason}")),
        };
        entries.map_err(|error| match error {
            DecodeError::WrongPassword if password.is_none() => {
                format!("the {kind} is encrypted: set ssl.{kind}.password")
            }
            DecodeError::WrongPassword => format!("ssl.{kind}.password is wrong, or the {kind} is corrupt"),
            DecodeError::Malformed => format!(
                "the {kind} is incomplete, or is not PEM, DER-encoded PKCS#12 or JKS. {CONVERT_STORE}, or a single \
                 certificate with `openssl x509 -inform DER -in OLD -out NEW`"
            ),
            DecodeError::UnsupportedAlgorithm => {
                format!("the {kind} is protected with an unsupported algorithm. {CONVERT_STORE}")
            }
            DecodeError::TooCostly => format!("the {kind} would take too much time to decrypt. {CONVERT_STORE}"),
        })
    }
}

const CONVERT_STORE: &str =
    "Convert a store with `keytool -importkeystore -srckeystore OLD -destkeystore NEW -deststoretype PKCS12`";
const CONVERT_KEY: &str = "Convert the key with `openssl pkcs8 -topk8 -v2 aes-256-cbc -in OLD -out NEW`";

impl StoredKey {
    fn decrypt(self, password: Option<&str>) -> Result<PrivateKeyDer<'static>, String> {
        let encrypted = match self {
            StoredKey::Plain(key) => return Ok(key),
            StoredKey::Encrypted(encrypted) => encrypted,
        };
        encryption::decrypt_key(&encrypted, password.unwrap_or_default()).map_err(|error| match error {
            DecodeError::WrongPassword if password.is_none() => {
                "the private key is encrypted: set ssl.key.password or ssl.keystore.password".to_owned()
            }
            DecodeError::WrongPassword => {
                "the password does not decrypt the private key: set ssl.key.password to the key's password".to_owned()
            }
            DecodeError::Malformed | DecodeError::UnsupportedAlgorithm => {
                format!("the private key's encryption scheme is not supported. {CONVERT_KEY}")
            }
            DecodeError::TooCostly => format!(
                "the private key would take too much time or memory to decrypt: its iterations or scrypt cost exceed \
                 the broker's limit. {CONVERT_KEY}"
            ),
        })
    }
}

/// Pairs `key` with its chain from `certificates`, which may be in any order and include unrelated ones.
///
/// The leaf is the first certificate of the key. The certificates of its issuer follow, then those of their issuers,
/// and so on.
fn certify(key: &PrivateKeyDer<'_>, certificates: &[CertificateDer<'static>]) -> Result<CertifiedKey, String> {
    let key = any_supported_type(key).map_err(|_| {
        "the private key's type or size is not supported; create a new key and certificate with RSA of 2048 to 8192 \
         bits, ECDSA on P-256, P-384 or P-521, or Ed25519 (keytool: -keyalg RSA)"
    })?;
    let mut unused = Vec::new();
    for der in certificates {
        let (_, parsed) = X509Certificate::from_der(der)
            .map_err(|_| "the keystore has a certificate that cannot be parsed; remove or replace it")?;
        unused.push((der, parsed));
    }
    let public_key = key.public_key();
    let leaf = unused.iter().position(|(_, parsed)| public_key.as_deref() == Some(parsed.public_key().raw));
    let leaf = leaf.ok_or("no certificate in the keystore matches its private key; add the key's certificate")?;
    let (mut chain, mut next) = (vec![unused.remove(leaf)], 0);
    while let Some((_, parsed)) = chain.get(next) {
        // Names are compared as text, because a CA may encode its own name differently as an issuer.
        let (issuer, subject) = (parsed.issuer().to_string(), parsed.subject().to_string());
        for candidate in unused.extract_if(.., |(_, it)| issuer != subject && it.subject().to_string() == issuer) {
            if chain.iter().all(|(der, _)| *der != candidate.0) {
                chain.push(candidate);
            }
        }
        next += 1;
    }
    let chain = chain.into_iter().map(|(der, _)| der.clone()).collect();
    Ok(CertifiedKey::new(chain, key.clone()))
}
