//! Loads PEM keystores and truststores from configs or files, and converts them for rustls.
//!
//! Error messages suggest a remedy and never contain key material or passwords. Reading blocks, so a core must do it on
//! a separate thread.

use std::io::Read;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use pkcs8::pkcs5::pbes2::Kdf;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::scope::Scope;

/// Maximum size in bytes of a key, certificate or configuration file. Even a bundle of all public CAs is only about 256
/// KiB.
pub const MAX_FILE_BYTES: u64 = 1 << 20;

/// The configs that define the keystore and truststore. No other security configs can change at runtime.
pub const CONFIGS: [&str; 8] = [
    "ssl.key.password",
    "ssl.keystore.certificate.chain",
    "ssl.keystore.key",
    "ssl.keystore.location",
    "ssl.keystore.type",
    "ssl.truststore.certificates",
    "ssl.truststore.location",
    "ssl.truststore.type",
];

/// The contents of a keystore and truststore. Equal contents produce the same TLS configuration.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Stores {
    /// The private key and its certificate chain, as PEM.
    pub keys: Option<String>,
    /// The password of an encrypted private key (`ssl.key.password`).
    pub password: Option<String>,
    /// The trusted CA certificates, as PEM.
    pub trusted: Option<String>,
}

impl Stores {
    /// Reads the current contents of the stores configured in `scope`.
    ///
    /// # Errors
    /// If a store cannot be read, is configured both inline and as a file, or is not PEM.
    pub fn read(scope: &Scope<'_>) -> Result<Stores, String> {
        Ok(Stores {
            keys: read_store(scope, "keystore", &["ssl.keystore.key", "ssl.keystore.certificate.chain"])?,
            password: scope.text("ssl.key.password").map(str::to_owned),
            trusted: read_store(scope, "truststore", &["ssl.truststore.certificates"])?,
        })
    }

    /// Returns the keystore's certificate chain, leaf first.
    ///
    /// # Errors
    /// If there is no keystore or it has no valid certificate.
    pub fn chain(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let keys = self
            .keys
            .as_deref()
            .ok_or("no certificate is configured: set --tls-cert FILE (`corelog cert` creates one)")?;
        certificates(keys, "keystore")
    }

    /// Returns the keystore's private key, decrypting it if necessary.
    ///
    /// # Errors
    /// If there is no key or it cannot be decrypted.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, String> {
        let text = self.keys.as_deref().unwrap_or_default();
        let Some(encrypted) = section(text, "ENCRYPTED PRIVATE KEY") else {
            return PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| {
                "the keystore has no private key: put the key and the certificates into one file".to_owned()
            });
        };
        let password = self.password.as_deref().ok_or("the private key is encrypted: set ssl.key.password")?;
        let encrypted = BASE64_STANDARD.decode(encrypted).unwrap_or_default();
        let encrypted = pkcs8::EncryptedPrivateKeyInfoRef::try_from(&encrypted[..]).map_err(|_| {
            "the private key's encryption scheme is not supported: convert the key with `openssl pkcs8 -topk8 -v2 \
             aes-256-cbc -in OLD -out NEW`"
        })?;
        if !encrypted.encryption_algorithm.pbes2().is_some_and(|it| has_acceptable_cost(&it.kdf)) {
            return Err(
                "the private key would take too much time or memory to decrypt: its PBKDF2 iterations or scrypt cost \
                 exceed the broker's limit. Re-encrypt it with `openssl pkcs8 -topk8 -v2 aes-256-cbc -in OLD -out NEW`"
                    .to_owned(),
            );
        }
        let key = encrypted.decrypt(password).map_err(|_| "ssl.key.password does not decrypt the private key")?;
        Ok(PrivatePkcs8KeyDer::from(key.as_bytes().to_vec()).into())
    }

    /// Returns the CAs for verifying servers: the truststore if there is one, otherwise the system's CAs.
    ///
    /// # Errors
    /// If the truststore is empty or malformed.
    pub fn server_cas(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let system_cas = || Ok(rustls_native_certs::load_native_certs().certs);
        self.trusted.as_deref().map_or_else(system_cas, |trusted| certificates(trusted, "truststore"))
    }

    /// Returns the CAs for verifying clients. Never falls back to the system's CAs, since anyone can get a certificate
    /// from those.
    ///
    /// # Errors
    /// If the truststore is missing or invalid.
    pub fn roots(&self) -> Result<RootCertStore, String> {
        let trusted =
            self.trusted.as_deref().ok_or("no CA is configured to verify peer certificates: set --tls-ca FILE")?;
        let mut roots = RootCertStore::empty();
        for certificate in certificates(trusted, "truststore")? {
            roots
                .add(certificate)
                .map_err(|error| format!("the truststore contains an unusable certificate ({error})"))?;
        }
        Ok(roots)
    }
}

/// Returns true if decrypting a private key with this key derivation function takes at most a few seconds and 32 MiB.
/// The cost parameters are stored in the encrypted key, so a client that supplies a key could otherwise exhaust CPU or
/// memory.
fn has_acceptable_cost(kdf: &Kdf) -> bool {
    match kdf {
        Kdf::Pbkdf2(params) => params.iteration_count <= 5_000_000,
        // The product counts blocks of 128 bytes (RFC 7914, section 5).
        Kdf::Scrypt(params) => {
            u128::from(params.cost_parameter) * u128::from(params.block_size) * u128::from(params.parallelization)
                <= 1 << 18
        }
        _ => false,
    }
}

/// Reads a whole file of at most 1 MiB.
///
/// # Errors
/// If the file cannot be read or is too large.
#[expect(
    clippy::disallowed_methods,
    reason = "operator-provided files are read before the cores start or on a separate thread"
)]
pub fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    match read {
        Err(error) => Err(format!("file {} cannot be read: {error}", path.display())),
        Ok(read) if read as u64 > MAX_FILE_BYTES => Err(format!(
            "file {} is larger than 1 MiB, the limit for certificate, key and credential files",
            path.display()
        )),
        Ok(_) => Ok(bytes),
    }
}

/// Reads a whole UTF-8 text file of at most 1 MiB.
///
/// # Errors
/// If the file cannot be read, is too large or is not UTF-8.
pub fn read_text(path: &Path) -> Result<String, String> {
    String::from_utf8(read_file(path)?).map_err(|_| format!("file {} is not UTF-8", path.display()))
}

fn read_store(scope: &Scope<'_>, store: &str, inline: &[&str]) -> Result<Option<String>, String> {
    let location = format!("ssl.{store}.location");
    let Some(level) = scope.level_with(&[&[location.as_str()], inline].concat()) else { return Ok(None) };
    let texts: Vec<&str> = inline.iter().filter_map(|name| level.text(name)).collect();
    let Some(path) = level.text(&location) else {
        return Ok(Some(texts.iter().flat_map(|text| normalize_pem(text)).collect()));
    };
    if !texts.is_empty() {
        return Err(format!("both {location} and {} are set; remove one of them", inline[0]));
    }
    // Reading a pipe could block forever.
    if std::fs::metadata(path).is_ok_and(|it| !it.is_file()) {
        return Err(format!("the keystore or truststore path {path} is not a file"));
    }
    let is_pem = scope.text(&format!("ssl.{store}.type")).is_none_or(|kind| kind.eq_ignore_ascii_case("PEM"));
    let text =
        String::from_utf8(read_file(Path::new(path))?).ok().filter(|text| is_pem && text.contains("-----BEGIN "));
    text.map(Some).ok_or_else(|| {
        format!(
            "file {path} is not PEM, or ssl.{store}.type is not PEM. Convert PKCS#12 with `openssl pkcs12 -in \
             {path} -nodes -out {store}.pem`. Convert JKS to PKCS#12 first, with `keytool -importkeystore \
             -srckeystore {path} -destkeystore {store}.p12 -deststoretype PKCS12`"
        )
    })
}

/// Restores the line breaks of inline PEM, which Kafka allows to be omitted.
fn normalize_pem(pem: &str) -> impl Iterator<Item = String> {
    pem.split("-----").enumerate().map(|(index, part)| match index % 2 {
        1 => format!("-----{part}-----\n"),
        _ => part.split_whitespace().flat_map(|word| [word, "\n"]).collect(),
    })
}

fn certificates(pem: &str, store: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| format!("the {store} has no certificate or is not valid PEM"))
}

/// Returns the Base64 body of the first PEM section with `label`.
fn section(pem: &str, label: &str) -> Option<String> {
    let (_, rest) = pem.split_once(&format!("-----BEGIN {label}-----"))?;
    Some(rest.split_once("-----END")?.0.split_whitespace().collect())
}
