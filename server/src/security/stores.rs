//! Key stores and trust stores: from configs and files of PEM to what rustls takes.
//!
//! Every error is a sentence with the remedy, and holds nothing of a key or a password. Reading blocks: a core has it done beside it.

use std::io::Read;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use pkcs8::pkcs5::pbes2::Kdf;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::scope::Scope;

/// The largest file that is read, in bytes: all public authorities together have a quarter of it.
pub const LARGEST_FILE: u64 = 1 << 20;

/// The configs that say what the stores are. They alone may change while a broker runs.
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

/// The stores of a listener or a client, as they were read. Two that are equal give the same TLS.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Stores {
    /// A key and its chain of certificates.
    pub keys: Option<String>,
    /// That of the key.
    pub password: Option<String>,
    /// Who may sign for peers.
    pub trusted: Option<String>,
}

impl Stores {
    /// What the configs name, as it is now.
    ///
    /// # Errors
    /// If a store cannot be read, is named in two ways, or is not PEM.
    pub fn read(scope: &Scope<'_>) -> Result<Stores, String> {
        Ok(Stores {
            keys: read_store(scope, "keystore", &["ssl.keystore.key", "ssl.keystore.certificate.chain"])?,
            password: scope.text("ssl.key.password").map(str::to_owned),
            trusted: read_store(scope, "truststore", &["ssl.truststore.certificates"])?,
        })
    }

    /// The own certificates, the own one first.
    ///
    /// # Errors
    /// If there is none.
    pub fn chain(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let keys =
            self.keys.as_deref().ok_or("it has no certificate: give --tls-cert FILE, which `corelog cert` makes")?;
        certificates(keys, "key store")
    }

    /// The own key.
    ///
    /// # Errors
    /// If there is none, or the password does not open it.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, String> {
        let text = self.keys.as_deref().unwrap_or_default();
        let Some(encrypted) = section(text, "ENCRYPTED PRIVATE KEY") else {
            return PrivateKeyDer::from_pem_slice(text.as_bytes())
                .map_err(|_| "its key store has no key: put the key and the certificates into one file".to_owned());
        };
        let password = self.password.as_deref().ok_or("its key is encrypted: set ssl.key.password")?;
        let encrypted = BASE64_STANDARD.decode(encrypted).unwrap_or_default();
        let encrypted = pkcs8::EncryptedPrivateKeyInfoRef::try_from(&encrypted[..]).map_err(|_| {
            "its key is encrypted in a way that is not read: convert it by `openssl pkcs8 -topk8 -v2 aes-256-cbc -in OLD -out NEW`"
        })?;
        if !encrypted.encryption_algorithm.pbes2().is_some_and(|it| is_bearable(&it.kdf)) {
            return Err("its key takes too much to decrypt: convert it by `openssl pkcs8 -topk8 -v2 aes-256-cbc -in OLD -out NEW`".to_owned());
        }
        let key = encrypted.decrypt(password).map_err(|_| "ssl.key.password does not open its key")?;
        Ok(PrivatePkcs8KeyDer::from(key.as_bytes().to_vec()).into())
    }

    /// Who may sign for servers: the trust store, or without one the system's authorities.
    ///
    /// # Errors
    /// If the trust store is damaged.
    pub fn authorities_of_servers(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let of_system = || Ok(rustls_native_certs::load_native_certs().certs);
        self.trusted.as_deref().map_or_else(of_system, |trusted| certificates(trusted, "trust store"))
    }

    /// Who may sign for clients.
    ///
    /// # Errors
    /// If nobody is named: the system's authorities sign for anybody.
    pub fn roots(&self) -> Result<RootCertStore, String> {
        let trusted =
            self.trusted.as_deref().ok_or("it does not know whose certificates to believe: give --tls-ca FILE")?;
        let mut roots = RootCertStore::empty();
        for certificate in certificates(trusted, "trust store")? {
            roots
                .add(certificate)
                .map_err(|error| format!("a certificate of its trust store is of no use ({error})"))?;
        }
        Ok(roots)
    }
}

/// Whether a key is derived within seconds and 32 MiB. The file says what it takes, and a client may have sent the file.
fn is_bearable(kdf: &Kdf) -> bool {
    match kdf {
        Kdf::Pbkdf2(of) => of.iteration_count <= 5_000_000,
        // In blocks of 128 bytes (RFC 7914, 5).
        Kdf::Scrypt(of) => {
            u128::from(of.cost_parameter) * u128::from(of.block_size) * u128::from(of.parallelization) <= 1 << 18
        }
        _ => false,
    }
}

/// All of a small file.
///
/// # Errors
/// Why it cannot be had.
#[expect(
    clippy::disallowed_methods,
    reason = "these files are others', and are read before there is a core, or beside one"
)]
pub fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(LARGEST_FILE + 1).read_to_end(&mut bytes));
    match read {
        Err(error) => Err(format!("{} cannot be read: {error}", path.display())),
        Ok(read) if read as u64 > LARGEST_FILE => Err(format!("{} is larger than 1 MiB", path.display())),
        Ok(_) => Ok(bytes),
    }
}

/// The same of one that is text.
///
/// # Errors
/// Why it cannot be had.
pub fn read_text(path: &Path) -> Result<String, String> {
    String::from_utf8(read_file(path)?).map_err(|_| format!("{} is not UTF-8", path.display()))
}

fn read_store(scope: &Scope<'_>, store: &str, inline: &[&str]) -> Result<Option<String>, String> {
    let location = format!("ssl.{store}.location");
    let Some(level) = scope.level_with(&[&[location.as_str()], inline].concat()) else { return Ok(None) };
    let texts: Vec<&str> = inline.iter().filter_map(|name| level.text(name)).collect();
    let Some(path) = level.text(&location) else {
        return Ok(Some(texts.iter().flat_map(|text| lines_of(text)).collect()));
    };
    if !texts.is_empty() {
        return Err(format!("both {location} and {} are set; leave one out", inline[0]));
    }
    // A pipe would keep who reads it for ever.
    if std::fs::metadata(path).is_ok_and(|it| !it.is_file()) {
        return Err(format!("{path} is not a file"));
    }
    let is_pem = scope.text(&format!("ssl.{store}.type")).is_none_or(|kind| kind.eq_ignore_ascii_case("PEM"));
    let text =
        String::from_utf8(read_file(Path::new(path))?).ok().filter(|text| is_pem && text.contains("-----BEGIN "));
    text.map(Some).ok_or_else(|| {
        format!(
            "{path} is not PEM, or ssl.{store}.type says so. Convert PKCS#12 by `openssl pkcs12 -in {path} -nodes -out {store}.pem`, \
             and JKS first by `keytool -importkeystore -srckeystore {path} -destkeystore {store}.p12 -deststoretype PKCS12`"
        )
    })
}

/// PEM in a config may have lost its line ends, which Kafka does not need.
fn lines_of(pem: &str) -> impl Iterator<Item = String> {
    pem.split("-----").enumerate().map(|(index, part)| match index % 2 {
        1 => format!("-----{part}-----\n"),
        _ => part.split_whitespace().flat_map(|word| [word, "\n"]).collect(),
    })
}

fn certificates(pem: &str, store: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| format!("its {store} has no certificate, or is damaged"))
}

/// The base64 of the first section with that label.
fn section(pem: &str, label: &str) -> Option<String> {
    let (_, rest) = pem.split_once(&format!("-----BEGIN {label}-----"))?;
    Some(rest.split_once("-----END")?.0.split_whitespace().collect())
}
