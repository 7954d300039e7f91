//! The keys that sign tokens (a JWKS, RFC 7517): where they come from, and what each of them verifies.
//!
//! The invariant: only public keys are ever kept, so that no token is verified by HMAC or by nothing. A fetch that fails leaves the keys
//! as they were. Cores never wait for one: a token of a key that is not known is refused, and has the keys fetched soon.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jsonwebtoken::{Algorithm, DecodingKey};
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::security::scope::{Configs, Scope, jaas_options};
use crate::security::stores::{LARGEST_FILE, Stores, read_file};

/// The most keys that are kept.
const MOST_KEYS: usize = 256;
/// So many are tried for a token that does not say which has signed it: a stranger makes the core do that.
const MOST_TRIED: usize = 8;
/// How long a fetch may take.
const FETCH_PATIENCE: Duration = Duration::from_secs(10);

/// See the module. All cores share it.
pub struct Jwks {
    source: Source,
    /// Between two fetches.
    pub refresh: Duration,
    /// The first and the longest pause after one has failed.
    pub backoff: (Duration, Duration),
    keys: Mutex<Arc<[Key]>>,
    is_wanted: AtomicBool,
}

enum Source {
    File(PathBuf),
    /// With the configs of a trust store, if those who may sign for it are not the system's authorities.
    Url(Uri, Configs),
}

struct Key {
    id: Option<String>,
    algorithms: Vec<Algorithm>,
    public: DecodingKey,
}

impl Jwks {
    /// `None` if nobody has said where the keys are. A file is read at once.
    pub(super) fn new(scope: &Scope<'_>) -> Result<Option<Jwks>, String> {
        let Some(url) = scope.text("sasl.oauthbearer.jwks.endpoint.url") else { return Ok(None) };
        let source = match url.strip_prefix("file:") {
            Some(path) => Source::File(path.strip_prefix("//").unwrap_or(path).into()),
            None => {
                let url = url.parse().ok().filter(|url: &Uri| matches!(url.scheme_str(), Some("http" | "https")));
                if url.as_ref().and_then(Uri::authority).is_some_and(|it| it.as_str().contains('@')) {
                    return Err(
                        "sasl.oauthbearer.jwks.endpoint.url is shown to admins; take the user and password out"
                            .to_owned(),
                    );
                }
                // Kafka has them there too.
                let trusted = scope.text("sasl.jaas.config").and_then(jaas_options).unwrap_or_default();
                authorities(&trusted)?;
                Source::Url(url.ok_or("sasl.oauthbearer.jwks.endpoint.url is no URL of https, http or file")?, trusted)
            }
        };
        let time = |name| scope.duration(&format!("sasl.oauthbearer.jwks.endpoint.{name}.ms"));
        let jwks = Jwks {
            source,
            refresh: time("refresh"),
            backoff: (time("retry.backoff"), time("retry.backoff.max")),
            keys: Mutex::new(Arc::new([])),
            is_wanted: AtomicBool::new(false),
        };
        if jwks.is_file() {
            jwks.fetch()?;
        }
        Ok(Some(jwks))
    }

    /// Whether a fetch costs nobody else anything.
    pub fn is_file(&self) -> bool {
        matches!(self.source, Source::File(_))
    }

    /// Whether somebody on the way could give it keys of their own.
    pub fn is_exposed(&self) -> bool {
        matches!(&self.source, Source::Url(url, _) if url.scheme_str() == Some("http") && !is_local(url))
    }

    /// Whether a token has named a key that it does not have, since this was last asked.
    pub fn take_wish(&self) -> bool {
        self.is_wanted.swap(false, Ordering::Relaxed)
    }

    /// Fetches the keys, which blocks.
    ///
    /// # Errors
    /// Why they stay as they are.
    pub fn fetch(&self) -> Result<(), String> {
        match &self.source {
            Source::File(path) => self.take(&read_file(path)?),
            Source::Url(url, trusted) => self.take(&get(url, trusted)?),
        }
    }

    /// Has the keys of this JSON from now on; it passes over those that are not for signatures, or of a kind that is not known.
    ///
    /// # Errors
    /// If it is no JWKS.
    pub fn take(&self, json: &[u8]) -> Result<(), String> {
        let set: Value = serde_json::from_slice(json).unwrap_or_default();
        let keys = set["keys"].as_array().ok_or("what sasl.oauthbearer.jwks.endpoint.url names is no JWKS")?;
        let keys = keys.iter().filter_map(Key::of).take(MOST_KEYS).collect();
        *self.keys.lock().expect("no holder of the lock panics") = keys;
        Ok(())
    }

    pub(super) fn verify(
        &self,
        id: Option<&str>,
        algorithm: &str,
        signed: &str,
        signature: &str,
    ) -> Result<(), &'static str> {
        let keys = self.keys.lock().expect("no holder of the lock panics").clone();
        let named = || keys.iter().filter(|key| id.is_none() || key.id.as_deref() == id);
        let algorithm: Algorithm = algorithm.parse().map_err(|_| "the token's algorithm is not taken")?;
        let verifies = |key: &Key| {
            jsonwebtoken::crypto::verify(signature, signed.as_bytes(), &key.public, algorithm).unwrap_or(false)
        };
        if named().filter(|key| key.algorithms.contains(&algorithm)).take(MOST_TRIED).any(verifies) {
            return Ok(());
        }
        if id.is_some() && named().next().is_some() {
            return Err("the token's signature is wrong");
        }
        self.is_wanted.store(true, Ordering::Relaxed);
        Err("the token's key is not known")
    }
}

impl Key {
    fn of(jwk: &Value) -> Option<Key> {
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
        let is_meant = |algorithm: &Algorithm| {
            text("alg").is_none_or(|only| only.parse().is_ok_and(|only: Algorithm| only == *algorithm))
        };
        let algorithms = algorithms.iter().copied().filter(is_meant).collect();
        Some(Key { id: text("kid").map(str::to_owned), algorithms, public: public.ok()? })
    }
}

fn is_local(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn authorities(trusted: &Configs) -> Result<Vec<CertificateDer<'static>>, String> {
    let authorities = Stores::read(&Scope::of_all(trusted)).and_then(|stores| stores.authorities_of_servers());
    authorities.map_err(|why| format!("the trust store in its sasl.jaas.config: {why}"))
}

/// No redirect is followed: it could lead away from TLS.
fn get(url: &Uri, trusted: &Configs) -> Result<Vec<u8>, String> {
    let roots: Vec<_> = authorities(trusted)?.iter().map(|root| Certificate::from_der(root).to_owned()).collect();
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(&roots))
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let proxy = ureq::Proxy::try_from_env().filter(|_| !is_local(url));
    let config = ureq::Agent::config_builder()
        .tls_config(tls.build())
        .proxy(proxy)
        .max_redirects(0)
        .timeout_global(Some(FETCH_PATIENCE));
    let body = config
        .build()
        .new_agent()
        .get(url)
        .call()
        .and_then(|mut answer| answer.body_mut().with_config().limit(LARGEST_FILE).read_to_vec());
    body.map_err(|error| format!("{} does not give them: {error}", url.host().unwrap_or_default()))
}
