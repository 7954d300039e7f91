//! Chooses the URL of a schema registry, and the credentials that may be sent to it.
//!
//! Invariant: the Kafka credentials go only to the host of a bootstrap broker, and only over TLS or loopback.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Args;
use credentials::client::{Credentials, Sasl, tls_config};
use credentials::files::{only_password, read_file, read_text};
use credentials::http::is_local;
use credentials::oauth::TokenSource;
use credentials::properties::Configs;
use credentials::stores::{Store, StoreConfigs, Stores};
use credentials::target::Target;
use engine::node::schema_log::RegistryPort;
use reqwest::Url;
use rustls::ClientConfig;

use super::RegistryClient;
use crate::admin::AdminClient;
use crate::config::DEFAULT_HTTP;

const URL_VARIABLE: &str = "CORELOG_SCHEMA_REGISTRY_URL";
/// The prefix of a registry's settings in a client properties file.
const PREFIX: &str = "schema.registry.";

// The flags that select a schema registry. A doc comment would become the description of the commands that have them.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Schema registry")]
pub(crate) struct RegistryFlags {
    /// URL of the schema registry. Also read from CORELOG_SCHEMA_REGISTRY_URL, or from schema.registry.url in
    /// --command-config [default: the built-in registry of the bootstrap broker]
    #[arg(long, global = true, value_name = "URL")]
    pub schema_registry_url: Option<String>,
    /// User name for the registry. The default is basic.auth.user.info in --command-config, or on a bootstrap broker's
    /// host the Kafka login
    #[arg(long, global = true, value_name = "NAME", requires = "schema_registry_password_file")]
    pub schema_registry_user: Option<String>,
    /// File with the password of --schema-registry-user
    #[arg(long, global = true, value_name = "FILE", requires = "schema_registry_user")]
    pub schema_registry_password_file: Option<PathBuf>,
    /// PEM file with the CA of the registry's certificate. The default is the system's CAs, or on a bootstrap broker's
    /// host the Kafka truststore
    #[arg(long, global = true, value_name = "FILE")]
    pub schema_registry_ca: Option<PathBuf>,
}

/// The credentials and the CA that the user has given for one registry.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RegistryLogin<'a> {
    pub user: Option<&'a str>,
    pub password_file: Option<&'a Path>,
    pub ca: Option<&'a Path>,
}

/// How a client authenticates its requests.
pub(super) enum Login {
    Anonymous,
    /// There is a Kafka login for this host, but the connection is in plaintext beyond loopback.
    Withheld,
    Basic {
        user: String,
        password: String,
    },
    Token(String),
    OAuth(Box<TokenSource>),
}

/// A registry to connect to.
pub(super) struct RegistryTarget {
    /// The URLs of its instances, without credentials. There is at least one.
    pub urls: Vec<Url>,
    pub tls: ClientConfig,
    pub login: Login,
    /// True if the user has named no URL.
    pub is_default: bool,
    /// True if each URL has the host of a bootstrap broker.
    pub is_on_broker: bool,
}

impl RegistryFlags {
    /// Returns the URL that the user has named, if any.
    pub(crate) fn url(&self, cluster: &Target) -> Option<String> {
        let from_environment = std::env::var(URL_VARIABLE).ok().filter(|url| !url.is_empty());
        let configs = &cluster.configs;
        let in_file = || configs.text("schema.registry.url").map(str::to_owned);
        self.schema_registry_url.clone().or(from_environment).or_else(in_file)
    }

    /// Creates the client of a command that uses `cluster`, with the timeout of `admin`. Without a URL, the broker
    /// names the port. It cannot name another host, because the registry gets the Kafka credentials.
    pub(crate) fn connect(&self, cluster: &Target, admin: &AdminClient) -> Result<RegistryClient, String> {
        let url = self.url(cluster);
        let location = if url.is_none() { admin.locate_registry()? } else { None };
        let not_served = "The broker serves no schema registry. Start it with --schema-registry, or with --http and \
                          the console, or pass --schema-registry-url";
        let port = location.map(|it| it.port.ok_or(not_served)).transpose()?;
        let login = RegistryLogin {
            user: self.schema_registry_user.as_deref(),
            password_file: self.schema_registry_password_file.as_deref(),
            ca: self.schema_registry_ca.as_deref(),
        };
        let target = RegistryTarget::for_cluster(url.as_deref(), login, cluster, port)?;
        let client = RegistryClient::new(target, admin.timeout())?;
        client.check_cluster(admin)?;
        Ok(client)
    }
}

impl RegistryClient {
    /// Creates a client that uses only `login` and the credentials in `url`, and nothing of a Kafka client.
    pub(crate) fn external(url: &str, login: RegistryLogin<'_>, timeout: Duration) -> Result<RegistryClient, String> {
        let (urls, in_url) = parse_urls(url)?;
        let tls = tls(&urls, login.ca, Stores::default())?;
        let login = login.read()?.or(in_url).unwrap_or(Login::Anonymous);
        RegistryClient::new(RegistryTarget { urls, tls, login, is_default: false, is_on_broker: false }, timeout)
    }
}

impl RegistryTarget {
    fn for_cluster(
        url: Option<&str>,
        given: RegistryLogin<'_>,
        cluster: &Target,
        port: Option<RegistryPort>,
    ) -> Result<RegistryTarget, String> {
        let configs = &cluster.configs;
        let url_in_file = configs.text("schema.registry.url");
        let url = url.or(url_in_file);
        let defaults = default_urls(cluster, port);
        let (urls, in_url) = parse_urls(url.unwrap_or(&defaults))?;
        let brokers = parse_urls(&defaults).map(|(urls, _)| urls).unwrap_or_default();
        let is_on_broker = urls.iter().all(|url| brokers.iter().any(|broker| host(broker) == host(url)));
        // If the file names a registry, its settings are for that registry alone.
        let is_in = |named: &[Url]| urls.iter().all(|url| named.iter().any(|it| it.origin() == url.origin()));
        let uses_file = url_in_file.is_none_or(|named| parse_urls(named).is_ok_and(|(named, _)| is_in(&named)));
        let own = if uses_file { registry_configs(configs) } else { Configs::new() };

        let mut stores = Stores::read(&&own)?;
        if is_on_broker && cluster.credentials.tls.is_some() {
            let kafka = Stores::read(&configs)?;
            stores.trusted = stores.trusted.or(kafka.trusted);
            if stores.keys.is_none() {
                stores.keys = kafka.keys;
                stores.key_password = kafka.key_password;
            }
        }
        let login = match given.read()?.or(in_url).or(login_in(&own)?) {
            Some(login) => login,
            None if !is_on_broker || cluster.credentials.sasl.is_none() => Login::Anonymous,
            None if urls.iter().any(|url| url.scheme() == "http" && !is_local(url)) => Login::Withheld,
            None => match Credentials::from_configs(configs)?.sasl {
                Some(Sasl::Password(it)) => Login::Basic { user: it.user, password: it.password },
                Some(Sasl::OAuth(source)) => Login::OAuth(source),
                None => Login::Anonymous,
            },
        };
        let tls = tls(&urls, given.ca, stores)?;
        Ok(RegistryTarget { urls, tls, login, is_default: url.is_none(), is_on_broker })
    }
}

impl RegistryLogin<'_> {
    fn read(self) -> Result<Option<Login>, String> {
        let (user, file) = match (self.user, self.password_file) {
            (Some(user), Some(file)) => (user, file),
            (None, None) => return Ok(None),
            _ => return Err("A login to a schema registry needs both a user and a password file".to_owned()),
        };
        let password = read_text(file).and_then(|text| only_password(file, &text).map(str::to_owned));
        let password = password.map_err(|reason| format!("Cannot read the schema registry's password: {reason}"))?;
        Ok(Some(Login::Basic { user: user.to_owned(), password }))
    }
}

impl Login {
    /// Explains the status 401, as the rest of a sentence about the registry.
    pub(super) fn describe_rejection(&self) -> &'static str {
        match self {
            Login::Anonymous => "rejects callers without a login (see --help for a user and a password file)",
            Login::Withheld => {
                "needs a login, and the Kafka credentials are not sent without TLS; use an https URL, or pass \
                 --schema-registry-user and --schema-registry-password-file"
            }
            Login::Basic { .. } => "rejects the user name or the password",
            Login::Token(_) | Login::OAuth(_) => "rejects the token",
        }
    }

    /// Removes the secret from a registry's message, which may repeat the request.
    pub(super) fn redact(&self, message: String) -> String {
        let secrets = match self {
            Login::Anonymous | Login::Withheld => Vec::new(),
            Login::Basic { user, password } => {
                vec![BASE64_STANDARD.encode(format!("{user}:{password}")), password.clone()]
            }
            Login::Token(token) => vec![token.clone()],
            Login::OAuth(source) => source.token().into_iter().collect(),
        };
        secrets.iter().filter(|it| !it.is_empty()).fold(message, |message, secret| message.replace(secret, "[hidden]"))
    }
}

/// Returns the URL of the built-in registry on each bootstrap broker, separated by commas.
fn default_urls(cluster: &Target, port: Option<RegistryPort>) -> String {
    let has_tls = cluster.credentials.tls.is_some() || port.is_some_and(|it| it.needs_tls);
    let scheme = if has_tls { "https" } else { "http" };
    let path = if port.is_some_and(|it| it.is_own) { "" } else { "/registry" };
    let default_port = DEFAULT_HTTP.rsplit(':').next().unwrap_or_default();
    let port = port.map_or(default_port.to_owned(), |it| it.number.to_string());
    let url = |address: &String| {
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
        format!("{scheme}://{host}:{port}{path}")
    };
    let mut urls: Vec<String> = cluster.bootstrap.iter().map(url).collect();
    urls.dedup();
    urls.join(",")
}

fn host(url: &Url) -> Option<&str> {
    url.host_str().map(|host| if host == "localhost" { "127.0.0.1" } else { host })
}

/// Parses URLs that are separated by commas, and takes the user and the password out of them. An error does not repeat
/// the text, which may have a password.
fn parse_urls(text: &str) -> Result<(Vec<Url>, Option<Login>), String> {
    let invalid = "The schema registry's URL is invalid; expected http://HOST:PORT or https://HOST:PORT, and \
                   optionally a path";
    let is_valid = |url: &Url| {
        let has_extras = url.query().is_some() || url.fragment().is_some() || url.path().contains('@');
        ["http", "https"].contains(&url.scheme()) && !has_extras
    };
    let mut urls = Vec::new();
    let mut login = None;
    for text in text.split(',') {
        let mut url = Url::parse(text.trim()).ok().filter(is_valid).ok_or(invalid)?;
        if let Some(password) = url.password() {
            login = Some(Login::Basic { user: unescape(url.username()), password: unescape(password) });
        }
        url.set_password(None).and(url.set_username("")).map_err(|()| invalid)?;
        urls.push(url);
    }
    Ok((urls, login))
}

/// Decodes the `%XX` sequences of a URL's user or password.
fn unescape(text: &str) -> String {
    let form = format!("={}", text.replace('+', "%2B").replace('&', "%26"));
    let pairs: Vec<(String, String)> = serde_urlencoded::from_str(&form).unwrap_or_default();
    pairs.into_iter().map(|(_, value)| value).collect()
}

/// Returns the registry's settings in a client properties file, without their prefix. As in Confluent's clients, the
/// settings of the login need no prefix.
fn registry_configs(configs: &Configs) -> Configs {
    let plain = configs.iter().filter(|(name, _)| name.starts_with("basic.auth.") || name.starts_with("bearer.auth."));
    let plain = plain.map(|(name, value)| (name.as_str(), value));
    let prefixed = configs.iter().filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?, value)));
    plain.chain(prefixed).map(|(name, value)| (name.to_owned(), value.clone())).collect()
}

fn login_in(configs: &Configs) -> Result<Option<Login>, String> {
    let Some(info) = configs.text("basic.auth.user.info") else {
        return Ok(configs.text("bearer.auth.token").map(|token| Login::Token(token.to_owned())));
    };
    let (user, password) = info.split_once(':').ok_or("basic.auth.user.info must have the form USER:PASSWORD")?;
    Ok(Some(Login::Basic { user: user.to_owned(), password: password.to_owned() }))
}

fn tls(urls: &[Url], ca: Option<&Path>, mut stores: Stores) -> Result<ClientConfig, String> {
    let failed = |reason| format!("Cannot set up TLS for the schema registry: {reason}");
    if let Some(path) = ca {
        stores.trusted = Some(Store::new(read_file(path).map_err(failed)?));
    }
    if urls.iter().any(|url| url.scheme() == "https") {
        return tls_config(&stores).map_err(failed);
    }
    // Reading the system's CAs takes time, and a plaintext connection needs none.
    let builder = ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| failed(error.to_string()))?;
    Ok(builder.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SASL: &str = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n\
                        sasl.jaas.config=Module required username=\"kafka\" password=\"secret\";\n";

    /// Returns the first URL and the user that a command would use.
    fn choose(bootstrap: &str, file: &str, url: Option<&str>) -> String {
        let configs = credentials::properties::parse(file).expect("the file is valid");
        let credentials = Credentials::from_configs(&configs).expect("the settings are valid");
        let cluster = Target { bootstrap: vec![bootstrap.to_owned()], credentials, configs, context: None };
        let target =
            RegistryTarget::for_cluster(url, RegistryLogin::default(), &cluster, None).expect("the URL is valid");
        match target.login {
            Login::Basic { user, .. } => format!("{} {user}", target.urls[0]),
            _ => target.urls[0].to_string(),
        }
    }

    #[test]
    fn kafka_credentials_go_only_to_a_bootstrap_host_over_tls_or_loopback() {
        assert_eq!(choose("[::1]:9092", SASL, None), "http://[::1]:9644/registry kafka");
        assert_eq!(choose("broker:9092", SASL, None), "http://broker:9644/registry");
        assert_eq!(choose("broker:9092", SASL, Some("https://broker:1")), "https://broker:1/ kafka");
        assert_eq!(choose("broker:9092", SASL, Some("https://other:1")), "https://other:1/");
        assert_eq!(choose("broker:9092", SASL, Some("https://broker:1,https://other:1")), "https://broker:1/");
        assert_eq!(choose("broker:9092", SASL, Some("http://127.0.0.1:1")), "http://127.0.0.1:1/");
    }

    #[test]
    fn the_login_of_a_file_goes_only_to_the_registry_of_that_file() {
        let file = "schema.registry.url=http://one:1\nbasic.auth.user.info=reader:secret";
        assert_eq!(choose("broker:9092", file, None), "http://one:1/ reader");
        assert_eq!(choose("broker:9092", file, Some("http://two:1")), "http://two:1/");
        assert_eq!(choose("broker:9092", file, Some("http://a%40b+c:secret@two:1")), "http://two:1/ a@b+c");
    }
}
