//! Fetches and caches the public keys that verify OAuth tokens (a JWKS, RFC 7517).
//!
//! Invariants: only asymmetric keys are kept, so a token is never accepted with an HMAC or `none` algorithm. A failed
//! fetch keeps the previous keys. Cores never wait for a fetch: a token with an unknown key is rejected and triggers an
//! early refresh.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use credentials::http::{self, is_local};
use jsonwebtoken::{Algorithm, DecodingKey};
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use url::Url;

use crate::security::scope::{Configs, Scope};
use crate::security::stores::{Stores, read_file};

/// Maximum number of keys kept from a JWKS.
const MAX_KEYS: usize = 256;
/// Maximum number of signing keys tried to verify an OAuth token that has no key id. Limits the CPU time that an
/// unauthenticated client can consume.
const MAX_KEYS_TRIED: usize = 8;

/// A listener's cached token signing keys and their source. Shared by all cores.
pub struct Jwks {
    source: Source,
    /// Interval between regular reloads of the OAuth signing keys.
    pub refresh: Duration,
    /// The initial and maximum retry delay after a failure to load the OAuth signing keys.
    pub backoff: (Duration, Duration),
    keys: Mutex<Arc<[Key]>>,
    needs_refresh: AtomicBool,
}

enum Source {
    File(PathBuf),
    /// An HTTP(S) URL, with the truststore configs for its server. Without a truststore, the system's CAs are used.
    Url(Url, Configs),
}

struct Key {
    id: Option<String>,
    algorithms: Vec<Algorithm>,
    public: DecodingKey,
}

impl Jwks {
    /// Creates the key cache, or returns `None` if no JWKS URL is configured. A `file:` source is read immediately.
    /// As in Kafka, the truststore settings in `trusted` are the options of the JAAS login module.
    pub(super) fn new(scope: &Scope<'_>, trusted: Configs) -> Result<Option<Jwks>, String> {
        let Some(url) = scope.text("sasl.oauthbearer.jwks.endpoint.url") else { return Ok(None) };
        let source = match url.strip_prefix("file:") {
            Some(path) => Source::File(path.strip_prefix("//").unwrap_or(path).into()),
            None => {
                let url = url.parse().ok().filter(|url: &Url| matches!(url.scheme(), "http" | "https"));
                if url.as_ref().is_some_and(|url| !url.username().is_empty() || url.password().is_some()) {
                    return Err("sasl.oauthbearer.jwks.endpoint.url is visible to admin clients; remove the user and \
                         password from the URL"
                        .to_owned());
                }
                ca_certificates(&trusted)?;
                Source::Url(
                    url.ok_or("sasl.oauthbearer.jwks.endpoint.url must be an https, http or file URL")?,
                    trusted,
                )
            }
        };
        let time = |name| scope.duration(&format!("sasl.oauthbearer.jwks.endpoint.{name}.ms"));
        let jwks = Jwks {
            source,
            refresh: time("refresh"),
            backoff: (time("retry.backoff"), time("retry.backoff.max")),
            keys: Mutex::new(Arc::new([])),
            needs_refresh: AtomicBool::new(false),
        };
        if jwks.is_file() {
            jwks.fetch()?;
        }
        Ok(Some(jwks))
    }

    /// Returns true if the keys come from a local file, so frequent refreshes put no load on a server.
    pub fn is_file(&self) -> bool {
        matches!(self.source, Source::File(_))
    }

    /// Returns true if the OAuth signing keys come from a remote host over plain HTTP, where an attacker could replace
    /// them.
    pub fn is_insecure(&self) -> bool {
        matches!(&self.source, Source::Url(url, _) if url.scheme() == "http" && !is_local(url))
    }

    /// Returns true if the OAuth signing keys should be reloaded early, and clears that flag. The flag is set when a
    /// client's token refers to an unknown key.
    pub fn take_refresh_request(&self) -> bool {
        self.needs_refresh.swap(false, Ordering::Relaxed)
    }

    /// Loads the OAuth signing keys from their file or URL, replacing the cached ones. Blocks the calling thread.
    ///
    /// # Errors
    /// If the source cannot be read or is not a JWKS. The previous keys stay in use.
    pub fn fetch(&self) -> Result<(), String> {
        match &self.source {
            Source::File(path) => self.load(&read_file(path)?),
            Source::Url(url, trusted) => {
                let host = url.host_str().unwrap_or_default();
                let json = http::get(url, ca_certificates(trusted)?);
                self.load(&json.map_err(|reason| format!("cannot fetch the JWKS from {host}: {reason}"))?)
            }
        }
    }

    /// Replaces the keys with those in `json`, skipping keys that are not for signatures or have an unsupported type.
    ///
    /// # Errors
    /// If `json` is not a JWKS.
    pub fn load(&self, json: &[u8]) -> Result<(), String> {
        let set: Value = serde_json::from_slice(json).unwrap_or_default();
        let keys = set["keys"].as_array().ok_or("the document at sasl.oauthbearer.jwks.endpoint.url is not a JWKS")?;
        let keys = keys.iter().filter_map(Key::from_jwk).take(MAX_KEYS).collect();
        *self.keys.lock().expect("the JWKS lock is not poisoned") = keys;
        Ok(())
    }

    pub(super) fn verify(
        &self,
        id: Option<&str>,
        algorithm: &str,
        signed: &str,
        signature: &str,
    ) -> Result<(), &'static str> {
        let keys = self.keys.lock().expect("the JWKS lock is not poisoned").clone();
        let named = || keys.iter().filter(|key| id.is_none() || key.id.as_deref() == id);
        let algorithm: Algorithm = algorithm.parse().map_err(|_| "the token's algorithm is not supported")?;
        let verifies = |key: &Key| {
            jsonwebtoken::crypto::verify(signature, signed.as_bytes(), &key.public, algorithm).unwrap_or(false)
        };
        if named().filter(|key| key.algorithms.contains(&algorithm)).take(MAX_KEYS_TRIED).any(verifies) {
            return Ok(());
        }
        if id.is_some() && named().next().is_some() {
            return Err(
                "the token's signature is invalid: verification failed with the OAuth signing key (JWKS) that the \
                 token names",
            );
        }
        self.needs_refresh.store(true, Ordering::Relaxed);
        Err("the token's signing key is unknown: none of the broker's OAuth signing keys (JWKS) matches the token")
    }
}

impl Key {
    fn from_jwk(jwk: &Value) -> Option<Key> {
        use Algorithm as A;
        let text = |name| jwk[name].as_str();
        let (algorithms, public): (&[Algorithm], _) = match (text("kty")?, text("crv")) {
            _ if text("use").is_some_and(|purpose| purpose != "sig") => return None,
            ("RSA", _) => (
                &[A::RS256, A::RS384, A::RS512, A::PS256, A::PS384, A::PS512],
                DecodingKey::from_rsa_components(text("n")?, text("e")?),
            ),
            ("EC", Some("P-256")) => (&[A::ES256], DecodingKey::from_ec_components(text("x")?, text("y")?)),
            ("EC", Some("P-384")) => (&[A::ES384], DecodingKey::from_ec_components(text("x")?, text("y")?)),
            ("OKP", Some("Ed25519")) => (&[A::EdDSA], DecodingKey::from_ed_components(text("x")?)),
            _ => return None,
        };
        let is_allowed = |algorithm: &Algorithm| {
            text("alg").is_none_or(|only| only.parse().is_ok_and(|only: Algorithm| only == *algorithm))
        };
        let algorithms = algorithms.iter().copied().filter(is_allowed).collect();
        Some(Key { id: text("kid").map(str::to_owned), algorithms, public: public.ok()? })
    }
}

fn ca_certificates(trusted: &Configs) -> Result<Vec<CertificateDer<'static>>, String> {
    let ca_certificates = Stores::read(&Scope::global(trusted)).and_then(|stores| stores.server_cas());
    ca_certificates.map_err(|reason| format!("cannot load the truststore in the JAAS options of OAUTHBEARER: {reason}"))
}
