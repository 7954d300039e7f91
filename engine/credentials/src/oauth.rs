//! Gets access tokens for SASL OAUTHBEARER (RFC 7628) with the client credentials grant (RFC 6749, section 4.4).
//!
//! The settings are those of Kafka's Java client (KIP-768, KIP-1139).

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use reqwest::Url;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use url::form_urlencoded;

use crate::files::read_text;
use crate::http;
use crate::jaas::LoginModule;
use crate::properties::Configs;
use crate::stores::{StoreConfigs, Stores};

const ENDPOINT: &str = "sasl.oauthbearer.token.endpoint.url";
/// The assumed lifetime of a token if the provider states none.
const DEFAULT_LIFETIME: Duration = Duration::from_mins(1);
const MAX_LIFETIME_S: u64 = 86_400;

/// The source of a client's access tokens.
pub struct TokenSource {
    /// An `http` or `https` URL of the provider, or the `file` URL of a token that another program renews.
    url: Url,
    client_id: String,
    client_secret: String,
    scope: Option<String>,
    ca_certificates: Vec<CertificateDer<'static>>,
    /// The SASL extensions (KIP-342), encoded.
    extensions: String,
    /// The last token, and the time until which it is used.
    cached: Mutex<Option<(String, Instant)>>,
}

impl TokenSource {
    pub(crate) fn from_configs(configs: &Configs) -> Result<TokenSource, String> {
        let url = configs.text(ENDPOINT).and_then(|url| Url::parse(url).ok());
        let url = url.filter(|url| ["http", "https", "file"].contains(&url.scheme()));
        let url = url.ok_or(format!("OAUTHBEARER requires {ENDPOINT} with an https, http or file URL"))?;
        let module = configs
            .text("sasl.jaas.config")
            .map(|text| LoginModule::parse(text).ok_or("sasl.jaas.config is malformed"));
        let options = module.transpose()?.map(|module| module.options).unwrap_or_default();
        let setting = |name: &str, option: &str| {
            configs.text(name).or(options.get(option).map(String::as_str)).map(str::to_owned)
        };
        let is_encoded =
            configs.text("sasl.oauthbearer.header.urlencode").is_some_and(|it| it.eq_ignore_ascii_case("true"));
        let required = |name: &str, option: &str| match setting(name, option) {
            Some(text) if is_encoded => Ok(form_urlencoded::byte_serialize(text.as_bytes()).collect()),
            Some(text) => Ok(text),
            None if url.scheme() == "file" => Ok(String::new()),
            None => Err(format!("OAUTHBEARER requires {name}, or the option {option} in sasl.jaas.config")),
        };
        let extension =
            |(name, value): (&String, &String)| Some(format!("{}={value}\x01", name.strip_prefix("extension_")?));
        Ok(TokenSource {
            client_id: required("sasl.oauthbearer.client.credentials.client.id", "clientId")?,
            client_secret: required("sasl.oauthbearer.client.credentials.client.secret", "clientSecret")?,
            scope: setting("sasl.oauthbearer.scope", "scope"),
            // As in Kafka, the truststore for the brokers does not apply to the provider.
            ca_certificates: if url.scheme() == "https" { Stores::read(&&options)?.server_cas()? } else { Vec::new() },
            extensions: options.iter().filter_map(extension).collect(),
            cached: Mutex::default(),
            url,
        })
    }

    /// Returns true if the client secret travels to the provider without TLS, and beyond loopback.
    pub fn is_insecure(&self) -> bool {
        self.url.scheme() == "http" && !http::is_local(&self.url)
    }

    /// Returns the client's first SASL message.
    ///
    /// # Errors
    /// As [`TokenSource::token`].
    pub fn first_message(&self) -> Result<Vec<u8>, String> {
        Ok(engine_client::sasl::oauth_message(&self.token()?, &self.extensions))
    }

    /// Returns an access token. A token is used for half of its lifetime. Getting the next one blocks for up to ten
    /// seconds.
    ///
    /// # Errors
    /// If no token can be had. The message has no secret.
    #[expect(clippy::disallowed_methods, reason = "only tools that run on a real clock log in")]
    pub fn token(&self) -> Result<String, String> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let (token, until) = match cached.take().filter(|(_, until)| now < *until) {
            Some(usable) => usable,
            None => {
                let source = self.url.host_str().unwrap_or(self.url.path());
                let fetched =
                    self.fetch().map_err(|reason| format!("cannot get an OAuth token from {source}: {reason}"));
                fetched.map(|(token, lifetime)| (token, now + lifetime / 2))?
            }
        };
        *cached = Some((token.clone(), until));
        Ok(token)
    }

    fn fetch(&self) -> Result<(String, Duration), String> {
        if self.url.scheme() == "file" {
            let path = self.url.to_file_path().map_err(|()| "the URL is not an absolute path")?;
            return Ok((read_text(&path)?.trim().to_owned(), Duration::ZERO));
        }
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "client_credentials")
            .extend_pairs(self.scope.iter().map(|scope| ("scope", scope)));
        let (status, body) = http::send(&self.url, self.ca_certificates.clone(), |client| {
            let request = client.post(self.url.clone()).basic_auth(&self.client_id, Some(&self.client_secret));
            request
                .header(ACCEPT, "application/json")
                .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                .body(form.finish())
        })?;
        let response: Value = serde_json::from_slice(&body).unwrap_or_default();
        if !status.is_success() {
            let code = response["error"].as_str().map(|code| format!(" ({:.100})", code.escape_debug().to_string()));
            return Err(format!(
                "the HTTP status is {status}{}; check the URL, the client id, the client secret and the scope",
                code.unwrap_or_default()
            ));
        }
        let token = response["access_token"].as_str().ok_or("the response is not JSON with an access_token")?;
        let lifetime = response["expires_in"].as_u64().map(|seconds| Duration::from_secs(seconds.min(MAX_LIFETIME_S)));
        Ok((token.to_owned(), lifetime.unwrap_or(DEFAULT_LIFETIME)))
    }
}
