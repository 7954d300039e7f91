//! Decides which server a bucket is on: that of `--remote-endpoint`, or else that of an environment variable.
//!
//! Invariants:
//! - The library gets the result, and never chooses among the variables itself.
//! - No message has the user, the password or the query of a URL.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use credentials::files::read_text;
use credentials::urls::bare_url;
pub(super) use credentials::urls::without_credentials;
use engine::node::recorded_instance_id;
use engine_runtime::io::store::StoreRequest;
use engine_storage::remote::names::OWNERS;
use tokio::runtime::Handle;

use super::{Backend, CREDENTIALS_HINT, Location, RemoteConfig, Service};

const FLAG: &str = "--remote-endpoint";
const USE_EMULATOR: &str = "AZURE_STORAGE_USE_EMULATOR";
const EMULATOR_URL: &str = "AZURITE_BLOB_STORAGE_URL";
/// How long a start waits for each store's list of owner markers.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Environment variables, by their names in upper case.
type Variables = BTreeMap<String, String>;

/// Returns the variables of this process. The library ignores the case of a name after its prefix.
pub(super) fn environment() -> Variables {
    let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let is_read = |name: &str| ["AWS_", "AZURE_", "AZURITE_", "GOOGLE_"].iter().any(|it| name.starts_with(it));
    all.filter(|(name, _)| is_read(name)).map(|(name, value)| (name.to_ascii_uppercase(), value)).collect()
}

/// The URL of a server, with the flag or variable that gives it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// Without a slash at the end.
    pub url: String,
    source: &'static str,
}

impl Endpoint {
    fn new(source: &'static str, url: &str) -> Endpoint {
        Endpoint { url: url.trim_end_matches('/').to_owned(), source }
    }

    fn has_scheme(&self) -> bool {
        matches!(self.url.split_once("://"), Some(("http" | "https", _)))
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.has_scheme() {
            true => write!(f, "{} ({})", self.source, bare_url(&self.url)),
            false => write!(f, "{}", self.source),
        }
    }
}

/// The endpoints that a node was given.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Endpoints {
    /// `None` for the service's own server, and for a directory.
    pub used: Option<Endpoint>,
    /// The endpoint of the environment, if the flag gives another.
    overridden: Option<Endpoint>,
}

impl Endpoints {
    /// Chooses between the flag in `config` and `variables`.
    ///
    /// # Errors
    /// If the chosen URL is invalid or has credentials, or if two names of the deciding variable disagree.
    pub(super) fn resolve(config: &RemoteConfig, variables: &Variables) -> Result<Endpoints, String> {
        let Location::Bucket { service, .. } = config.location else { return Ok(Endpoints::default()) };
        let mut from_variables = in_environment(service, variables).into_iter();
        let endpoints = match &config.endpoint {
            Some(url) => {
                let flag = Endpoint::new(FLAG, url);
                let overridden = from_variables.find(|it| !it.url.is_empty() && it.url != flag.url);
                Endpoints { used: Some(flag), overridden }
            }
            None => {
                let used = from_variables.next();
                if let Some((one, other)) = used.as_ref().zip(from_variables.next()).filter(|(a, b)| a.url != b.url) {
                    return Err(format!("{one} and {other} differ; remove one of them, or set {FLAG}"));
                }
                Endpoints { used, overridden: None }
            }
        };
        match endpoints.used.as_ref().filter(|it| !it.has_scheme() || it.url.contains(['@', '?', '#'])) {
            Some(Endpoint { source, url }) if url.is_empty() => Err(format!("{source} is empty; remove it")),
            Some(Endpoint { source, .. }) => {
                Err(format!("{source} must be https://HOST[:PORT] or http://HOST[:PORT]. {CREDENTIALS_HINT}"))
            }
            None => Ok(endpoints),
        }
    }

    /// Logs the endpoint. If the flag overrides a variable, checks that the cluster in `data_dirs` does not leave its
    /// objects behind: those of release 0.2.0 can be in the variable's store. `config` is that of the store in use.
    ///
    /// The variable's store is contacted only if the flag's does not show the cluster's owner marker. If neither
    /// does, the node starts. The engine then treats a store without the expected marker as down (tiered storage TS6).
    ///
    /// # Errors
    /// If only the variable's store shows the marker.
    pub(super) fn check(&self, config: &RemoteConfig, data_dirs: &[PathBuf], runtime: &Handle) -> Result<(), String> {
        let Some(used) = &self.used else { return Ok(()) };
        let Some(overridden) = &self.overridden else {
            tracing::info!("the remote store is at {used}");
            return Ok(());
        };
        let mut files = data_dirs.iter().filter_map(|dir| read_text(&dir.join("meta.properties")).ok());
        if let Some(instance_id) = files.find_map(|text| recorded_instance_id(&text)) {
            let has_marker = |endpoint: &Endpoint| {
                let config = RemoteConfig { endpoint: Some(bare_url(&endpoint.url)), ..config.clone() };
                let listed = runtime.block_on(list_markers(config));
                listed
                    .inspect_err(|reason| {
                        tracing::warn!("cannot look for this cluster's objects at {endpoint}: {reason}")
                    })
                    .is_ok_and(|markers| markers.iter().any(|it| it.starts_with(&format!("{OWNERS}/{instance_id}."))))
            };
            if overridden.has_scheme() && !has_marker(used) && has_marker(overridden) {
                return Err(format!(
                    "This cluster's objects are in the store at {overridden}, and were not found at {used}, which \
                     overrides that variable. To keep using them, remove {FLAG} or give it the variable's URL. To \
                     change the store, copy all objects first."
                ));
            }
        }
        tracing::warn!("the remote store is at {used}, which overrides {overridden}; remove one of the two");
        Ok(())
    }
}

async fn list_markers(config: RemoteConfig) -> Result<Vec<String>, String> {
    let backend = Backend::new(config)?;
    let read_pages = async {
        let mut page = None;
        loop {
            let request = StoreRequest::List { directory: OWNERS.into(), after: String::new(), page };
            let response = backend.clone().serve(request).await.map_err(|error| error.message)?;
            if !response.names.is_empty() || response.next_page.is_none() {
                return Ok(response.names);
            }
            page = response.next_page;
        }
    };
    tokio::time::timeout(LIST_TIMEOUT, read_pages).await.map_err(|_| "the store does not respond")?
}

/// Returns the endpoints in the variables of the highest precedence. Empty variables count only if there are no others,
/// because the library would then use them.
fn in_environment(service: Service, variables: &Variables) -> Vec<Endpoint> {
    if let Some(emulator) = azure_emulator(variables).filter(|_| service == Service::Azure) {
        return vec![emulator];
    }
    let by_precedence: &[&[&'static str]] = match service {
        Service::S3 => &[&["AWS_ENDPOINT_URL_S3"], &["AWS_ENDPOINT_URL", "AWS_ENDPOINT"]],
        Service::Azure => &[&["AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"]],
        Service::Google => &[&["GOOGLE_BASE_URL"]],
    };
    let mut empty = None;
    for names in by_precedence {
        let given = names.iter().filter_map(|name| Some(Endpoint::new(name, variables.get(*name)?)));
        let (mut without_url, with_url): (Vec<_>, Vec<_>) = given.partition(|it| it.url.is_empty());
        if !with_url.is_empty() {
            return with_url;
        }
        empty = empty.or(without_url.pop());
    }
    Vec::from_iter(empty)
}

/// Returns the endpoint that the library uses if the variables select Azure's emulator.
fn azure_emulator(variables: &Variables) -> Option<Endpoint> {
    let is_true = |value: &&String| ["1", "true", "on", "yes", "y"].contains(&value.to_ascii_lowercase().as_str());
    variables.get(USE_EMULATOR).filter(is_true)?;
    let (source, url) =
        variables.get(EMULATOR_URL).map_or((USE_EMULATOR, "http://127.0.0.1:10000"), |url| (EMULATOR_URL, url));
    let account = variables.get("AZURE_STORAGE_ACCOUNT_NAME")?;
    Some(Endpoint::new(source, &format!("{}/{account}", url.trim_end_matches('/'))))
}

/// Returns true if the environment selects Azure's emulator, and `url` is its endpoint.
pub(super) fn is_azure_emulator(url: &str) -> bool {
    azure_emulator(&environment()).is_some_and(|emulator| emulator.url == url)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(service: Service, flag: Option<&str>, variables: &str) -> Result<String, String> {
        let location = Location::Bucket { service, bucket: "b".into(), prefix: String::new() };
        let config = RemoteConfig { location, endpoint: flag.map(str::to_owned), region: None, ca: None, verify: None };
        let variables = variables.split(' ').filter_map(|it| it.split_once('='));
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let Endpoints { used, overridden } = Endpoints::resolve(&config, &variables)?;
        Ok(Vec::from_iter(used.iter().chain(&overridden).map(Endpoint::to_string)).join(" over "))
    }

    const VARIABLES: [(Service, &str); 6] = [
        (Service::S3, "AWS_ENDPOINT_URL_S3"),
        (Service::S3, "AWS_ENDPOINT_URL"),
        (Service::S3, "AWS_ENDPOINT"),
        (Service::Azure, "AZURE_STORAGE_ENDPOINT"),
        (Service::Azure, "AZURE_ENDPOINT"),
        (Service::Google, "GOOGLE_BASE_URL"),
    ];

    #[test]
    fn the_flag_overrides_every_variable() {
        for (service, name) in VARIABLES {
            let variable = format!("{name}=http://b/");
            assert_eq!(resolve(service, None, &variable).unwrap(), format!("{name} (http://b)"));
            assert_eq!(resolve(service, Some("http://b"), &variable).unwrap(), "--remote-endpoint (http://b)");
            let expected = format!("--remote-endpoint (http://a) over {name} (http://b)");
            assert_eq!(resolve(service, Some("http://a"), &variable).unwrap(), expected);
            assert_eq!(resolve(service, None, &format!("{name}=")), Err(format!("{name} is empty; remove it")));
        }
        let emulator = "AZURE_STORAGE_USE_EMULATOR=true AZURE_STORAGE_ACCOUNT_NAME=n AZURITE_BLOB_STORAGE_URL=http://b";
        let expected = "--remote-endpoint (http://a) over AZURITE_BLOB_STORAGE_URL (http://b/n)";
        assert_eq!(resolve(Service::Azure, Some("http://a"), emulator).unwrap(), expected);
        assert_eq!(resolve(Service::S3, None, emulator).unwrap(), "");
    }

    #[test]
    fn the_variable_for_s3_overrides_the_general_ones_which_must_agree() {
        let general = "AWS_ENDPOINT_URL=http://a AWS_ENDPOINT=http://b";
        assert!(resolve(Service::S3, None, general).unwrap_err().contains("differ"));
        let all = format!("{general} AWS_ENDPOINT_URL_S3=http://c");
        assert_eq!(resolve(Service::S3, None, &all).unwrap(), "AWS_ENDPOINT_URL_S3 (http://c)");
        let with_empty = "AWS_ENDPOINT_URL_S3= AWS_ENDPOINT_URL=http://a";
        assert_eq!(resolve(Service::S3, None, with_empty).unwrap(), "AWS_ENDPOINT_URL (http://a)");
    }

    #[test]
    fn an_endpoint_needs_a_scheme_and_its_credentials_are_never_shown() {
        let urls =
            ["http://u:hunter2@h", "https://h?sig=hunter2", "http://u:hunter2?/@h", "http://h#hunter2", "u:hunter2@h"];
        for url in urls {
            for (service, name) in VARIABLES {
                let variable = format!("{name}={url}");
                for error in
                    [resolve(service, Some(url), ""), resolve(service, None, &variable)].map(Result::unwrap_err)
                {
                    assert!(error.contains("must be https://") && !error.contains("hunter2"), "{error}");
                }
                assert!(!resolve(service, Some("http://a"), &variable).unwrap().contains("hunter2"), "{url}");
            }
        }
        let message = "Error performing PUT https://u:hunter2@sts/a?token=hunter2 in 1s";
        assert_eq!(without_credentials(message), "Error performing PUT https://sts/a in 1s");
    }
}
