//! Translates the conventions of Apache Kafka's container image into the settings of a `server.properties` file.
//!
//! Only `--kafka-image` enables this module, and only Corelog's image sets that flag. The settings stay in memory, so
//! the root file system can be read-only and no password is copied to a file.
//!
//! Invariant: a `KAFKA_*` variable never sets one of Corelog's flags, so none can turn on `--insecure`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use corelog_broker::security::scope::Configs;
use corelog_broker::security::stores::{read_file, read_text};
use credentials::properties;

use super::{format_options, names};

const PREFIX: &str = "KAFKA_";
/// The file that the variables extend.
const MOUNTED_FILE: &str = "mnt/shared/config/server.properties";
/// The directory to which the variables in [`SECRET_VARIABLES`] refer.
const SECRETS_DIR: &str = "etc/kafka/secrets";
/// Kafka's default data directories. They do not exist in the image, so one that exists is a volume for the data.
const DEFAULT_DATA_DIRS: [&str; 2] = ["tmp/kafka-logs", "tmp/kraft-combined-logs"];
/// The settings that replace the image's own data directory.
const DIRECTORY_SETTINGS: [&str; 3] = ["log.dirs", "log.dir", "metadata.log.dir"];

/// The variables that name a file in [`SECRETS_DIR`], and the setting that each supplies. A location is the file's
/// path, and a password is its contents.
const SECRET_VARIABLES: [(&str, &str); 5] = [
    ("KAFKA_SSL_KEYSTORE_FILENAME", "ssl.keystore.location"),
    ("KAFKA_SSL_KEYSTORE_CREDENTIALS", "ssl.keystore.password"),
    ("KAFKA_SSL_KEY_CREDENTIALS", "ssl.key.password"),
    ("KAFKA_SSL_TRUSTSTORE_FILENAME", "ssl.truststore.location"),
    ("KAFKA_SSL_TRUSTSTORE_CREDENTIALS", "ssl.truststore.password"),
];

/// The prefixes of the variables that configure Java, JMX or Log4j rather than the broker.
const JAVA_PREFIXES: [&str; 7] =
    ["KAFKA_GC_", "KAFKA_HEAP_", "KAFKA_JMX_", "KAFKA_JVM_", "KAFKA_LOG4J_", "KAFKA_TOOLS_", "KAFKA_VERSION"];

/// The settings that a container was given in the ways of Apache Kafka's image.
#[derive(Debug, Clone)]
pub(super) struct ContainerSettings {
    settings: Configs,
    /// The names of the variables that have no effect.
    ignored: Vec<String>,
    /// The value of [`format_options::VARIABLE`].
    pub format_arguments: Option<String>,
}

impl ContainerSettings {
    /// Reads the `KAFKA_*` variables, `CLUSTER_ID`, and the files that are mounted below `root`.
    ///
    /// # Errors
    /// If a variable is not UTF-8, or if a file that is needed is missing or malformed.
    pub(super) fn read(root: &Path, variables: &[(OsString, OsString)]) -> Result<ContainerSettings, String> {
        let mut variables = relevant_variables(variables)?;
        let mounted = root.join(MOUNTED_FILE);
        // A file that cannot be examined must cause an error, because it may hold the security settings.
        let mut settings = match mounted.try_exists().unwrap_or(true) {
            true => properties::parse(&read_file(&mounted)?)?,
            false => Configs::new(),
        };
        let mut take = |name: &str| variables.remove(name).filter(|value| !value.is_empty());
        settings.extend(take("CLUSTER_ID").map(|id| ("cluster-id".to_owned(), id)));
        settings.extend(take("KAFKA_LOG4J_ROOT_LOGLEVEL").map(|level| ("log-level".to_owned(), log_level(&level))));
        let format_arguments = take(format_options::VARIABLE);
        let secrets: Vec<_> = SECRET_VARIABLES
            .into_iter()
            .filter_map(|(variable, name)| Some((variable, name, take(variable)?)))
            .collect();

        let (flags, mut ignored) = (names::flags(), Vec::new());
        for (variable, value) in variables {
            let name = setting_of(&variable);
            if flags.contains(&name) || JAVA_PREFIXES.iter().any(|prefix| variable.starts_with(prefix)) {
                ignored.push(variable);
            } else {
                settings.insert(name, unescape(&variable, &value)?);
            }
        }

        let advertised = settings.get("advertised.listeners").cloned().unwrap_or_default();
        for (variable, name, file) in secrets {
            let path = root.join(SECRETS_DIR).join(file);
            // Nodes often share their variables, although only those with a TLS listener have the files.
            if !advertised.contains("SSL://") && !path.exists() {
                ignored.push(variable.to_owned());
            } else if name.ends_with(".location") {
                settings.insert(name.to_owned(), path.display().to_string());
            } else {
                let password = read_text(&path).map_err(|reason| format!("{variable}: {reason}."))?;
                settings.insert(name.to_owned(), password.trim().to_owned());
            }
        }
        if !advertised.is_empty() && settings.get("listeners").is_none_or(String::is_empty) {
            settings.insert("listeners".to_owned(), on_all_addresses(&advertised));
        }
        let mut container = ContainerSettings { settings, ignored, format_arguments };
        if !container.has_data_dir() {
            let volume = DEFAULT_DATA_DIRS.into_iter().map(|dir| root.join(dir)).find(|dir| dir.is_dir());
            container.settings.extend(volume.map(|dir| ("log.dirs".to_owned(), dir.display().to_string())));
        }
        Ok(container)
    }

    /// Returns true if the container was given no setting in any of these ways.
    pub(super) fn is_empty(&self) -> bool {
        self.settings.is_empty()
    }

    fn has_data_dir(&self) -> bool {
        DIRECTORY_SETTINGS.iter().any(|name| self.settings.get(*name).is_some_and(|dirs| !dirs.is_empty()))
    }

    /// Adds the settings to `entries`, which come from the configuration file, and replaces those that they contradict.
    pub(super) fn overlay(&self, entries: &mut Configs) {
        if self.has_data_dir() {
            entries.remove("data-dir");
        }
        entries.extend(self.settings.clone());
    }

    pub(super) fn warn_about_ignored(&self) {
        if !self.ignored.is_empty() {
            tracing::warn!("these environment variables have no effect: {}", self.ignored.join(", "));
        }
    }
}

/// Selects the variables of Kafka's image, except `KAFKA_OPTS`, which is read outside the image too.
fn relevant_variables(all: &[(OsString, OsString)]) -> Result<BTreeMap<String, String>, String> {
    let mut variables = BTreeMap::new();
    for (name, value) in all.iter().filter_map(|(name, value)| Some((name.to_str()?, value))) {
        if name == "CLUSTER_ID" || name == format_options::VARIABLE || name.starts_with(PREFIX) && name != "KAFKA_OPTS"
        {
            let value = value.to_str().ok_or_else(|| format!("The environment variable {name} is not UTF-8."))?;
            variables.insert(name.to_owned(), value.to_owned());
        }
    }
    // Kubernetes defines these for each service whose name begins with `kafka`.
    let is_service_link = |name: &str, value: &str| {
        value.starts_with("tcp://") && name.ends_with("_PORT")
            || ["_SERVICE_HOST", "_SERVICE_PORT"].iter().any(|part| name.contains(part))
            || name.contains("_PORT_") && name.contains("_TCP")
    };
    variables.retain(|name, value| !is_service_link(name, value));
    Ok(variables)
}

/// Returns the setting that `variable` stands for. One underscore is a dot, two are an underscore, and three a dash.
fn setting_of(variable: &str) -> String {
    let name = variable.strip_prefix(PREFIX).unwrap_or(variable).to_ascii_lowercase();
    name.replace('_', ".").replace("...", "-").replace("..", "_")
}

/// Interprets backslashes as a properties file does, because Kafka's image writes the variables to such a file. A value
/// with line breaks, such as a PEM key, cannot work there, and is taken literally.
fn unescape(variable: &str, value: &str) -> Result<String, String> {
    let value = value.trim();
    if value.contains('\n') && !value.contains("\\\n") {
        return Ok(value.to_owned());
    }
    let parsed = properties::parse_text(&format!("value={value}")).ok().and_then(|mut parsed| parsed.remove("value"));
    parsed
        .ok_or_else(|| format!("The environment variable {variable} has an invalid escape; write a backslash as \\\\."))
}

fn log_level(log4j_level: &str) -> String {
    match log4j_level.to_ascii_lowercase().as_str() {
        "fatal" => "error",
        "all" => "trace",
        level => level,
    }
    .to_owned()
}

/// Returns `listeners` without their hosts, which makes them listen on every address.
fn on_all_addresses(listeners: &str) -> String {
    let without_host = |listener: &str| {
        let (name, address) = listener.trim().split_once("://")?;
        Some(format!("{name}://:{}", address.rsplit_once(':')?.1))
    };
    let listeners = listeners.split(',').map(|listener| without_host(listener).unwrap_or_else(|| listener.to_owned()));
    Vec::from_iter(listeners).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_become_settings_but_never_flags() {
        let variables = [
            ("CLUSTER_ID", "orders"),
            ("KAFKA_LISTENER_NAME_SASL__SSL_SCRAM___SHA___256_SASL_JAAS_CONFIG", "a=é"),
            ("KAFKA_SSL_PRINCIPAL_MAPPING_RULES", r"RULE:^CN=(\\w+)$/$1/"),
            ("KAFKA_SSL_KEYSTORE_KEY", "one\ntwo"),
            ("KAFKA_ADVERTISED_LISTENERS", "A://a:1,B://[::1]:2"),
            ("KAFKA_LOG4J_ROOT_LOGLEVEL", "FATAL"),
            ("KAFKA_INSECURE", "true"),
            ("KAFKA_DATA___DIR", "/elsewhere"),
            ("KAFKA_HEAP_OPTS", "-Xmx1G"),
            ("KAFKA_SSL_KEY_CREDENTIALS", "absent"),
            ("KAFKA_OPTS", "-Da=b"),
            ("KAFKA_PORT", "tcp://10.0.0.1:9092"),
            ("KAFKA_PORT_9092_TCP_PORT", "9092"),
            ("KAFKA_UI_SERVICE_HOST", "10.0.0.2"),
        ];
        let variables = variables.map(|(name, value)| (name.into(), value.into()));
        let read = ContainerSettings::read(Path::new("/no/such/root"), &variables).unwrap();
        let expected = [
            ("advertised.listeners", "A://a:1,B://[::1]:2"),
            ("cluster-id", "orders"),
            ("listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config", "a=é"),
            ("listeners", "A://:1,B://:2"),
            ("log-level", "error"),
            ("ssl.keystore.key", "one\ntwo"),
            ("ssl.principal.mapping.rules", r"RULE:^CN=(\w+)$/$1/"),
        ];
        assert_eq!(read.settings, expected.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        assert_eq!(
            read.ignored,
            ["KAFKA_DATA___DIR", "KAFKA_HEAP_OPTS", "KAFKA_INSECURE", "KAFKA_SSL_KEY_CREDENTIALS"]
        );
    }
}
