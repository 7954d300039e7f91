//! Fetches and caches the public keys that verify OAuth tokens (a JWKS, RFC 7517).
//!
//! Invariants: a failed fetch keeps the previous keys. Cores never wait for a fetch: a token with an unknown key is
//! rejected and triggers an early refresh.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use credentials::files::read_text;
use credentials::http::{self, is_local};
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use url::Url;

use super::jwk::{self, Key};
use crate::security::scope::{Configs, Scope};
use crate::security::stores::Stores;

/// Maximum number of keys kept from a JWKS.
const MAX_KEYS: usize = 256;
/// Maximum number of signing keys tried to verify an OAuth token that has no key id. Limits the CPU time that an
/// unauthenticated client can consume.
const MAX_KEYS_TRIED: usize = 8;
/// Maximum number of skipped keys of one JWKS that get a log line of their own.
const MAX_LOGGED_KEYS: usize = 32;

/// A listener's cached token signing keys and their source. Shared by all cores.
pub struct Jwks {
    source: Source,
    /// Interval between regular reloads of the OAuth signing keys.
    pub refresh: Duration,
    /// The initial and maximum retry delay after a failure to load the OAuth signing keys.
    pub backoff: (Duration, Duration),
    keys: Mutex<Arc<[Key]>>,
    /// The warnings about the last document, which a refresh does not repeat. No core takes this lock.
    warnings: Mutex<Vec<String>>,
    needs_refresh: AtomicBool,
}

enum Source {
    File(PathBuf),
    /// An HTTP(S) URL, with the truststore configs for its server. Without a truststore, the system's CAs are used.
    Url(Url, Configs),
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
            warnings: Mutex::default(),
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
            Source::File(path) => self.load(read_text(path)?.as_bytes()),
            Source::Url(url, trusted) => {
                let host = url.host_str().unwrap_or_default();
                let json = http::get(url, ca_certificates(trusted)?);
                self.load(&json.map_err(|reason| format!("cannot fetch the JWKS from {host}: {reason}"))?)
            }
        }
    }

    /// Replaces the keys with those in `json`. Logs the keys that cannot verify tokens, and skips them.
    ///
    /// # Errors
    /// If `json` is not a JWKS.
    pub fn load(&self, json: &[u8]) -> Result<(), String> {
        let set: Value = serde_json::from_slice(json).unwrap_or_default();
        let all = set["keys"].as_array().ok_or("the document at sasl.oauthbearer.jwks.endpoint.url is not a JWKS")?;
        let mut keys = Vec::new();
        let mut warnings = Vec::new();
        for (number, jwk) in (1..).zip(all) {
            match if keys.len() < MAX_KEYS { Key::parse(jwk) } else { Err("the JWKS has too many keys") } {
                Ok(key) => keys.push(key),
                Err(_) if warnings.len() == MAX_LOGGED_KEYS => {}
                Err(reason) => {
                    let name = jwk["kid"]
                        .as_str()
                        .map_or(format!("number {number}"), |id| format!("\"{:.100}\"", id.escape_debug().to_string()));
                    warnings.push(format!(
                        "skipping the key {name} of the OAuth signing keys (JWKS), because {reason}; tokens that are \
                         signed with that key are rejected"
                    ));
                }
            }
        }
        let unnamed = all.len() - keys.len() - warnings.len();
        if unnamed > 0 {
            warnings.push(format!("skipping {unnamed} more of the OAuth signing keys (JWKS)"));
        }
        if keys.is_empty() {
            warnings.push(
                "none of the OAuth signing keys (JWKS) is usable, so token logins fail; check the provider, and \
                 sasl.oauthbearer.jwks.endpoint.url"
                    .to_owned(),
            );
        }
        let mut previous = self.warnings.lock().expect("the lock of the JWKS warnings is not poisoned");
        warnings.iter().filter(|it| !previous.contains(it)).for_each(|warning| tracing::warn!("{warning}"));
        *previous = warnings;
        let keys = keys.into();
        *self.keys.lock().expect("the JWKS lock is not poisoned") = keys;
        Ok(())
    }

    fn keys(&self) -> Arc<[Key]> {
        self.keys.lock().expect("the JWKS lock is not poisoned").clone()
    }

    /// Returns the number of usable keys, which is 0 until the first fetch succeeds.
    pub fn key_count(&self) -> usize {
        self.keys().len()
    }

    pub(super) fn request_refresh(&self) {
        self.needs_refresh.store(true, Ordering::Relaxed);
    }

    pub(super) fn verify(
        &self,
        id: Option<&str>,
        algorithm: &str,
        signed: &str,
        signature: &str,
    ) -> Result<(), &'static str> {
        if !jwk::is_supported(algorithm) {
            return Err("the token's algorithm is not supported");
        }
        let keys = self.keys();
        let named = || keys.iter().filter(|key| id.is_none() || key.id.as_deref() == id);
        let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).unwrap_or_default();
        let mut verifiers = named().filter_map(|key| key.verifier(algorithm)).take(MAX_KEYS_TRIED);
        if verifiers.any(|verifier| verifier.verify_sig(signed.as_bytes(), &signature).is_ok()) {
            return Ok(());
        }
        if id.is_some() && named().next().is_some() {
            return Err(
                "the token's signature is invalid: verification failed with the OAuth signing key (JWKS) that the \
                 token names",
            );
        }
        self.request_refresh();
        Err("the token's signing key is unknown: none of the broker's OAuth signing keys (JWKS) matches the token")
    }
}

fn ca_certificates(trusted: &Configs) -> Result<Vec<CertificateDer<'static>>, String> {
    let ca_certificates = Stores::read(&Scope::global(trusted)).and_then(|stores| stores.server_cas());
    ca_certificates.map_err(|reason| format!("cannot load the truststore in the JAAS options of OAUTHBEARER: {reason}"))
}
