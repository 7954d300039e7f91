//! Kafka's config providers, which replace `${NAME:[PATH:]KEY}` in a value (KIP-297, KIP-421, KIP-887, KIP-993).
//!
//! Invariant: a reference is either resolved or an error. Kafka leaves an unresolved reference in the value, where it
//! can become a password that anyone can guess. Error messages never contain a resolved value.

use std::collections::BTreeMap;
use std::path::Path;

use corelog_broker::security::scope::{Configs, Scope};
use credentials::files::read_text;
use credentials::properties;
use regex_automata::meta::Regex;

/// The setting that lists the providers' names. It is also the prefix of their own settings.
pub(super) const PROVIDERS: &str = "config.providers";
/// The name of the provider of environment variables that exists without a declaration.
const BUILT_IN: &str = "env";

/// The configured providers.
pub(super) struct Providers {
    by_name: BTreeMap<String, Provider>,
    /// The names of the providers' settings that have no effect.
    ignored: Vec<String>,
}

enum Provider {
    /// Reads a key from a properties file.
    File(AllowedPaths),
    /// Reads a whole file, which the key names, from a directory.
    Directory(AllowedPaths),
    /// Reads an environment variable whose name matches `allowlist.pattern`, if that is set.
    Environment(Option<Regex>),
    /// A Java plugin. It is an error only if a value refers to it.
    Unsupported,
}

/// The value of `allowed.paths`. An empty list allows every path.
struct AllowedPaths(Vec<String>);

/// Returns true if `value` may refer to a provider.
pub(super) fn has_reference(value: &str) -> bool {
    value.split("${").skip(1).any(|rest| provider_name(rest).is_some())
}

/// Returns the provider's name and the text after it, if `text`, which follows a `${`, begins like a reference.
fn provider_name(text: &str) -> Option<(&str, &str)> {
    let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    text.split_once(':').filter(|(name, _)| is_name(name))
}

impl Providers {
    /// Removes the providers' settings from each of `layers`, and builds the providers. Later layers take precedence.
    ///
    /// # Errors
    /// If a parameter is invalid, or is unknown: a misspelled restriction must not go unnoticed.
    pub(super) fn take(layers: [&mut Configs; 2]) -> Result<Providers, String> {
        let is_own = |name: &str| name.strip_prefix(PROVIDERS).is_some_and(|it| it.is_empty() || it.starts_with('.'));
        let mut own = Configs::new();
        for layer in layers {
            own.extend(layer.extract_if(.., |name, _| is_own(name)));
        }
        let names: Vec<String> = Scope::global(&own).list(PROVIDERS).into_iter().map(str::to_owned).collect();
        own.remove(PROVIDERS);
        let mut providers = BTreeMap::from([(BUILT_IN.to_owned(), Provider::Environment(None))]);
        for name in std::collections::BTreeSet::from_iter(names) {
            let provider = Provider::take(&format!("{PROVIDERS}.{name}."), &mut own)?;
            providers.insert(name, provider);
        }
        Ok(Providers { by_name: providers, ignored: own.into_keys().collect() })
    }

    pub(super) fn warn_about_ignored(&self) {
        if !self.ignored.is_empty() {
            tracing::warn!("these settings of config providers have no effect: {}", self.ignored.join(", "));
        }
    }

    /// Replaces the references in `value`, the value of the setting `name`. Replaced text is not examined again.
    ///
    /// # Errors
    /// If a reference cannot be resolved.
    pub(super) fn expand(&self, name: &str, value: &str) -> Result<String, String> {
        let (mut expanded, mut rest) = (String::new(), value);
        while let Some((before, after)) = rest.split_once("${") {
            expanded.push_str(before);
            let Some((provider, after)) = provider_name(after) else {
                expanded.push_str("${");
                rest = after;
                continue;
            };
            let (reference, after) = after
                .split_once('}')
                .ok_or_else(|| format!("The setting {name} refers to a config provider, but has no closing }}."))?;
            let (path, key) = reference.split_once(':').unwrap_or(("", reference));
            let found = self.by_name.get(provider).unwrap_or(&Provider::Unsupported).get(path, key);
            expanded.push_str(&found.map_err(|reason| format!("Cannot resolve the setting {name}: {reason}."))?);
            rest = after;
        }
        Ok(properties::trim(&(expanded + rest)).to_owned())
    }
}

impl Provider {
    /// Builds the provider whose settings begin with `prefix`, and removes those that take effect from `settings`.
    fn take(prefix: &str, settings: &mut Configs) -> Result<Provider, String> {
        let class = settings.get(&format!("{prefix}class")).cloned().unwrap_or_default();
        let mut parameter = |name: &str| settings.remove(&format!("{prefix}param.{name}"));
        let provider = match class.as_str() {
            "org.apache.kafka.common.config.provider.FileConfigProvider" => {
                Provider::File(AllowedPaths::new(parameter("allowed.paths")))
            }
            "org.apache.kafka.common.config.provider.DirectoryConfigProvider" => {
                Provider::Directory(AllowedPaths::new(parameter("allowed.paths")))
            }
            "org.apache.kafka.common.config.provider.EnvVarConfigProvider"
            | "io.strimzi.kafka.EnvVarConfigProvider" => {
                let pattern =
                    parameter("allowlist.pattern").map(|pattern| Regex::new(&format!("^(?:{pattern})$")).ok());
                let invalid = || format!("The setting {prefix}param.allowlist.pattern is not a regular expression.");
                Provider::Environment(pattern.map(|pattern| pattern.ok_or_else(invalid)).transpose()?)
            }
            _ => return Ok(Provider::Unsupported),
        };
        settings.remove(&format!("{prefix}class"));
        match settings.keys().find(|name| name.starts_with(&format!("{prefix}param."))) {
            Some(name) => Err(format!(
                "The setting {name} is not a parameter of this config provider; use allowed.paths for files and \
                 directories, or allowlist.pattern for environment variables."
            )),
            None => Ok(provider),
        }
    }

    fn get(&self, path: &str, key: &str) -> Result<String, String> {
        match self {
            Provider::File(allowed) => {
                let values = properties::parse(&read_text(allowed.check(path)?)?);
                let mut values = values.map_err(|reason| format!("file {path} is invalid: {reason}"))?;
                values.remove(key).ok_or_else(|| format!("file {path} has no key {key}"))
            }
            Provider::Directory(_) if key.contains('/') => Err(format!("{key} is a path; expected a file name")),
            Provider::Directory(allowed) => read_text(&allowed.check(path)?.join(key)),
            Provider::Environment(_) if !path.is_empty() => Err("an environment variable has no path".to_owned()),
            Provider::Environment(Some(allowed)) if !allowed.is_match(key) => {
                Err(format!("the environment variable {key} does not match the provider's allowlist.pattern"))
            }
            Provider::Environment(_) => std::env::var(key)
                .map_err(|_| format!("the environment variable {key} is missing; set it before starting the broker")),
            Provider::Unsupported => Err(format!(
                "its config provider is not declared or not supported; set the value directly, or list Kafka's \
                 FileConfigProvider, DirectoryConfigProvider or EnvVarConfigProvider in {PROVIDERS}"
            )),
        }
    }
}

impl AllowedPaths {
    fn new(list: Option<String>) -> AllowedPaths {
        let paths = list.iter().flat_map(|list| list.split(',')).map(str::trim).filter(|path| !path.is_empty());
        AllowedPaths(paths.map(str::to_owned).collect())
    }

    /// Checks that `path` is inside an allowed path, after resolving `..` and symbolic links in both.
    fn check<'p>(&self, path: &'p str) -> Result<&'p Path, String> {
        if path.is_empty() {
            return Err("the reference has no path; expected ${PROVIDER:PATH:KEY}".to_owned());
        }
        let real = Path::new(path).canonicalize().map_err(|error| format!("{path} cannot be read: {error}"))?;
        let contains = |allowed: &String| Path::new(allowed).canonicalize().is_ok_and(|it| real.starts_with(it));
        match self.0.is_empty() || self.0.iter().any(contains) {
            true => Ok(Path::new(path)),
            false => Err(format!("{path} is outside the provider's allowed.paths")),
        }
    }
}
