//! Translates the conventions of the container images of Apache Kafka, Confluent and Bitnami into the settings of a
//! `server.properties` file.
//!
//! Only `--kafka-image` enables this module, and only Corelog's image sets that flag. The settings stay in memory, so
//! the root file system can be read-only and no password is copied to a file.
//!
//! Invariant: a `KAFKA_*` variable never sets one of Corelog's flags, so none can turn on `--insecure`.

mod bitnami;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use corelog_broker::security::jaas;
use corelog_broker::security::listener::{ListenerConfig, Protocol};
use corelog_broker::security::scope::{Configs, Scope};
use credentials::files::read_text;
use credentials::properties;
use engine::node::kafka_storage::FormatOptions;

use self::bitnami::Bitnami;
use super::spellings::{FLAG_SETTINGS, check_spellings};
use super::volumes::{Mount, Volumes};
use super::{DEFAULT_DATA_DIR, Serve, critical, format_options, listeners, names};

const PREFIX: &str = "KAFKA_";
/// The directory that Apache's image provides for the `server.properties` that the variables extend.
const SHARED_CONFIG_DIR: &str = "mnt/shared/config";
/// The other directories, besides Bitnami's, in which users mount that file. They often hold Kafka's stock files too.
const CONFIG_DIRS: [&str; 4] = ["etc/kafka", "etc/kafka/kraft", "opt/kafka/config", "opt/kafka/config/kraft"];
/// The settings that Kafka ignores if `advertised.listeners` is set.
const OLD_ADDRESS_SETTINGS: [&str; 3] = ["advertised.host.name", "advertised.port", "host.name"];
/// The directory to which the variables in [`SECRET_VARIABLES`] refer.
const SECRETS_DIR: &str = "etc/kafka/secrets";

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

/// The environment variables that remain to be translated, by name.
struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Selects the variables for which [`is_read`] is true, except service links.
    fn new(all: &[(OsString, OsString)]) -> Result<Variables, String> {
        let mut variables = BTreeMap::new();
        for (name, value) in
            all.iter().filter_map(|(name, value)| Some((name.to_str().filter(|it| is_read(it))?, value)))
        {
            let value = value.to_str().ok_or_else(|| format!("The environment variable {name} is not UTF-8."))?;
            if !critical::is_service_link(name, value) {
                variables.insert(name.to_owned(), value.to_owned());
            }
        }
        Ok(Variables(variables))
    }

    /// Removes the variable `name`, and returns its value unless that is empty.
    fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }
}

/// Returns true if this module decides about the variable `name`.
pub(super) fn is_read(name: &str) -> bool {
    name == "CLUSTER_ID" || name == format_options::VARIABLE || name.starts_with(PREFIX)
}

/// Returns true unless `path` is certain to be missing. A file that cannot be examined must cause an error, because it
/// may hold the security settings.
fn may_exist(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

/// The settings that a container was given in the ways of Kafka's images.
#[derive(Debug, Clone, Default)]
pub(super) struct ContainerSettings {
    settings: Configs,
    /// The variable from which a setting comes, by the name of the setting.
    sources: BTreeMap<String, String>,
    /// The names of the variables that have no effect.
    ignored: Vec<String>,
    /// Further warnings.
    notes: Vec<String>,
    /// The JAAS file that `KAFKA_OPTS` names, or else Bitnami's.
    pub jaas_file: Option<PathBuf>,
    /// The value of [`format_options::VARIABLE`].
    pub format_arguments: Option<String>,
    /// The first voters and SCRAM users in Bitnami's variables.
    pub format_options: FormatOptions,
}

impl ContainerSettings {
    /// Reads the `KAFKA_*` variables, `CLUSTER_ID`, and the files that are mounted below `root`.
    /// `has_properties_file` says that `--config` names the node's Kafka configuration, so no other is searched for.
    ///
    /// # Errors
    /// If a variable is not UTF-8, contradicts another or cannot take effect, or if a file that is needed is missing or
    /// malformed.
    pub(super) fn read(
        root: &Path,
        all: &[(OsString, OsString)],
        has_properties_file: bool,
    ) -> Result<ContainerSettings, String> {
        let mut variables = Variables::new(all)?;
        bitnami::read_file_variables(&mut variables)?;
        let bitnami = Bitnami::take(root, &mut variables);
        let mut config_dirs = vec![root.join(SHARED_CONFIG_DIR)];
        if !has_properties_file {
            config_dirs.extend(CONFIG_DIRS.iter().map(|dir| root.join(dir)).chain(bitnami.config_dirs.iter().cloned()));
        }
        let mut container = ContainerSettings {
            settings: read_mounted_file(&config_dirs)?,
            jaas_file: jaas_file(variables.take("KAFKA_OPTS"), all)?,
            format_arguments: variables.take(format_options::VARIABLE),
            ..ContainerSettings::default()
        };
        if let Some(level) = variables.take("KAFKA_LOG4J_ROOT_LOGLEVEL") {
            container.settings.insert("log-level".to_owned(), log_level(&level));
        }
        let secrets = SECRET_VARIABLES.map(|(variable, name)| Some((variable, name, variables.take(variable)?)));
        container.add_variables(variables)?;

        let advertised = container.settings.get("advertised.listeners").cloned().unwrap_or_default();
        if !advertised.is_empty() && container.settings.get("listeners").is_none_or(String::is_empty) {
            container.settings.insert("listeners".to_owned(), on_all_addresses(&advertised));
        }
        for name in OLD_ADDRESS_SETTINGS.into_iter().filter(|_| !advertised.is_empty()) {
            if let Some(variable) = container.sources.remove(name) {
                container.settings.remove(name);
                container.ignored.push(variable);
            }
        }
        let has_tls = container.listeners().values().any(|protocol| protocol.has_tls());
        for (variable, name, file) in secrets.into_iter().flatten() {
            let path = root.join(SECRETS_DIR).join(file);
            if !has_tls && !path.exists() {
                container.ignore_without_listener(variable, "TLS")?;
            } else if name.ends_with(".location") {
                container.set_from(variable, name, &path.display().to_string())?;
            } else {
                let password = read_text(&path).map_err(|reason| format!("{variable}: {reason}."))?;
                container.set_from(variable, name, password.trim())?;
            }
        }
        bitnami.apply(&mut container)?;
        Ok(container)
    }

    /// Adds the variables that stand for one setting each.
    fn add_variables(&mut self, variables: Variables) -> Result<(), String> {
        let flags = names::flags();
        for (variable, value) in variables.0 {
            let name = setting_of(&variable);
            let is_cluster_id = ["cluster.id", "kraft.cluster.id"].contains(&name.as_str());
            if JAVA_PREFIXES.iter().any(|prefix| variable.starts_with(prefix)) || is_cluster_id && value.is_empty() {
                self.ignored.push(variable);
                continue;
            }
            if flags.contains(&name) {
                if !value.is_empty() {
                    critical::check_variable(&variable, &name)?;
                }
                self.ignored.push(variable);
                continue;
            }
            let name = if is_cluster_id { "cluster-id".to_owned() } else { name };
            self.set_from(&variable, &name, &unescape(&variable, &value)?)?;
        }
        Ok(())
    }

    /// Gives the setting `name` the `value` of `variable`, in place of the mounted file's.
    ///
    /// # Errors
    /// If another variable has given it a different value.
    fn set_from(&mut self, variable: &str, name: &str, value: &str) -> Result<(), String> {
        match self.sources.get(name) {
            // Templates often leave a variable empty.
            Some(_) if value.is_empty() => Ok(()),
            Some(other) if ![value, ""].contains(&self.settings[name].as_str()) => Err(format!(
                "The environment variables {other} and {variable} give different values for {name}; remove one of them."
            )),
            _ => {
                self.settings.insert(name.to_owned(), value.to_owned());
                self.sources.insert(name.to_owned(), variable.to_owned());
                Ok(())
            }
        }
    }

    /// Gives the setting `name` a value, unless the user has.
    fn set_default(&mut self, name: &str, value: &str) {
        let setting = self.settings.entry(name.to_owned()).or_default();
        if setting.is_empty() {
            value.clone_into(setting);
        }
    }

    fn controller_listener_names(&self) -> Vec<String> {
        let names = Scope::global(&self.settings).list("controller.listener.names");
        names.into_iter().map(str::to_ascii_uppercase).collect()
    }

    /// Returns the protocol of each listener by its name. The controller listeners count on a broker too.
    fn listeners(&self) -> BTreeMap<String, Protocol> {
        let own = self.settings.get("listeners").into_iter().flat_map(|list| list.split(','));
        let names = own.filter_map(|it| listeners::split(it).0).chain(self.controller_listener_names());
        let protocol = |name: &str| listeners::protocol_of(name, &self.settings).unwrap_or(Protocol::Plaintext);
        names.map(|name| (name.clone(), protocol(&name))).collect()
    }

    fn is_only_controller(&self) -> bool {
        self.settings.get("process.roles").is_some_and(|roles| roles == "controller")
    }

    /// Handles a variable for a `protocol` that no client listener has. A dedicated controller ignores it, because
    /// nodes often share their variables.
    ///
    /// # Errors
    /// On a broker, whose user expects a protection that the node would not have.
    fn ignore_without_listener(&mut self, variable: &str, protocol: &str) -> Result<(), String> {
        if !self.is_only_controller() {
            return Err(missing_listener(variable, protocol));
        }
        self.ignored.push(variable.to_owned());
        Ok(())
    }

    /// Returns true if the container was given no setting in any of these ways.
    pub(super) fn is_empty(&self) -> bool {
        self.settings.is_empty() && self.format_options == FormatOptions::default()
    }

    /// Returns the variable from which the setting `name` comes.
    pub(super) fn variable_of(&self, name: &str) -> Option<&str> {
        self.sources.get(name).map(String::as_str)
    }

    /// Returns the settings whose variables a value in `layers` refers to, as in `${env:KAFKA_ADMIN_PASSWORD}`.
    pub(super) fn referenced(&self, layers: [&Configs; 2]) -> Vec<String> {
        let referenced = self.sources.iter().filter(|(_, variable)| critical::is_referenced(variable, layers));
        referenced.map(|(name, _)| name.clone()).collect()
    }

    /// Adds the settings to `entries`, which come from the configuration file, and replaces those of the same name.
    ///
    /// # Errors
    /// If the file has a flag that would override a variable.
    pub(super) fn overlay(&self, entries: &mut Configs) -> Result<(), String> {
        for (flag, name) in FLAG_SETTINGS {
            if let Some(variable) = self.variable_of(name)
                && entries.get(flag).is_some_and(|value| *value != self.settings[name])
            {
                return Err(format!(
                    "The environment variable {variable} would have no effect, because the configuration file sets \
                     {flag}; remove one of the two."
                ));
            }
        }
        entries.extend(self.settings.clone());
        Ok(())
    }

    /// Checks that no variable asks for a protection that the broker does not have at all. `listeners` are its client
    /// listeners, and `configs` its final settings.
    ///
    /// # Errors
    /// If a variable configures SASL or TLS that no listener uses, or ACLs without an authorizer.
    pub(super) fn check_protection(&self, listeners: &[ListenerConfig], configs: &Configs) -> Result<(), String> {
        let protocols = Vec::from_iter(listeners.iter().map(|it| it.protocol).chain(self.listeners().into_values()));
        let has_sasl = protocols.iter().any(|protocol| protocol.has_sasl());
        let has_tls = protocols.iter().any(|protocol| protocol.has_tls());
        let has_authorizer = Scope::global(configs).text("authorizer.class.name").is_some();
        for (name, variable) in &self.sources {
            let value = self.settings[name].to_ascii_uppercase();
            let wanted = match name.as_str() {
                "security.protocol" | "security.inter.broker.protocol" => Protocol::from_name(&value),
                // Templates repeat this default of Kafka's.
                "sasl.enabled.mechanisms" if value == "GSSAPI" => None,
                "sasl.enabled.mechanisms" | "sasl.jaas.config" if !value.is_empty() => Some(Protocol::SaslPlaintext),
                "ssl.client.auth" if value == "REQUIRED" => Some(Protocol::Ssl),
                _ => None,
            };
            if wanted.is_some_and(|protocol| protocol.has_sasl() && !has_sasl) {
                return Err(missing_listener(variable, "SASL"));
            }
            if wanted.is_some_and(|protocol| protocol.has_tls() && !has_tls) {
                return Err(missing_listener(variable, "TLS"));
            }
            let restricts_access = name == "super.users" && !value.is_empty()
                || name == "allow.everyone.if.no.acl.found" && value == "FALSE";
            if restricts_access && !has_authorizer {
                return Err(format!(
                    "The environment variable {variable} would have no effect, because every user may do everything \
                     without an authorizer. Set KAFKA_AUTHORIZER_CLASS_NAME, or remove the variable."
                ));
            }
        }
        Ok(())
    }

    pub(super) fn warn_about_ignored(&self) {
        if !self.ignored.is_empty() {
            tracing::warn!("these environment variables have no effect: {}", self.ignored.join(", "));
        }
        self.notes.iter().for_each(|note| tracing::warn!("{note}"));
    }
}

impl Serve {
    /// Logs the variables that a flag overrides. Call it before any setting of Kafka's has filled a flag.
    pub(super) fn warn_about_overridden_variables(&self) {
        for (is_set, flag, name) in [
            (!self.advertise.is_empty(), "advertise", "advertised.listeners"),
            (self.controllers.is_some(), "controllers", "controller.quorum.voters"),
            (!self.data_dir.is_empty(), "data-dir", "log.dirs"),
            (!self.listen.is_empty(), "listen", "listeners"),
            (self.roles.is_some(), "roles", "process.roles"),
        ] {
            if let Some(variable) = self.container.as_ref().and_then(|it| it.variable_of(name)).filter(|_| is_set) {
                tracing::warn!("--{flag} overrides the environment variable {variable}");
            }
        }
    }

    /// In a container, removes the data directories of the configuration file from `entries` and returns them. They are
    /// only the default. Returns `None` if a flag or its variable names the directories.
    pub(super) fn take_default_dirs(&self, entries: &mut Configs) -> Option<Vec<PathBuf>> {
        let is_chosen = !self.data_dir.is_empty() || self.environment.flags.contains_key("data-dir");
        let dirs = (self.container.is_some() && !is_chosen).then(|| entries.remove("data-dir"))?;
        Some(dirs.iter().flat_map(|dirs| dirs.split(',')).map(|dir| dir.trim().into()).collect())
    }

    /// Checks the directories of `log.dirs` against the container's volumes, or chooses one without that setting.
    pub(super) fn apply_volumes(&mut self, default_dirs: Vec<PathBuf>) -> Result<(), String> {
        let Some(root) = &self.kafka_image else { return Ok(()) };
        let defaults = if default_dirs.is_empty() { vec![DEFAULT_DATA_DIR.into()] } else { default_dirs.clone() };
        let volumes = Volumes::new(root, Mount::all()?, defaults);
        if self.data_dir.is_empty() {
            self.data_dir = volumes.choose()?.map_or(default_dirs, |dir| vec![dir]);
            return Ok(());
        }
        let dirs = self.data_dir.iter().chain(&self.kraft.metadata_dir).chain(&self.retire_dir);
        volumes.check(&Vec::from_iter(dirs.cloned()))
    }
}

/// Returns the error for a `variable` that configures a `protocol` which no client listener uses.
fn missing_listener(variable: &str, protocol: &str) -> String {
    format!(
        "The environment variable {variable} would have no effect, because no client listener uses {protocol}. \
         Correct KAFKA_LISTENERS and KAFKA_LISTENER_SECURITY_PROTOCOL_MAP, or remove the variable."
    )
}

/// Reads the file `server.properties` in any of `dirs`.
///
/// # Errors
/// If it is unreadable, or if there are several with different settings.
fn read_mounted_file(dirs: &[PathBuf]) -> Result<Configs, String> {
    let mut found: Option<(PathBuf, Configs)> = None;
    for path in dirs.iter().map(|dir| dir.join("server.properties")).filter(|path| may_exist(path)) {
        let settings = properties::read(&path)?;
        check_spellings(&settings).map_err(|reason| format!("The file {} is invalid: {reason}.", path.display()))?;
        if let Some((other, _)) = found.as_ref().filter(|(_, others)| *others != settings) {
            return Err(format!("Both {} and {} are mounted; remove one of them.", other.display(), path.display()));
        }
        found = Some((path, settings));
    }
    Ok(found.map(|(_, settings)| settings).unwrap_or_default())
}

/// Returns the JAAS file in `kafka_opts`.
///
/// # Errors
/// If it has none, but another variable with options for Java has one.
fn jaas_file(kafka_opts: Option<String>, all: &[(OsString, OsString)]) -> Result<Option<PathBuf>, String> {
    let file = kafka_opts.and_then(|options| jaas::file_in_options(&options));
    match all.iter().find(|(_, value)| file.is_none() && jaas::file_in_options(&value.to_string_lossy()).is_some()) {
        Some((name, _)) => Err(format!(
            "The JAAS file in the environment variable {} would have no effect; move that option to KAFKA_OPTS.",
            name.display()
        )),
        None => Ok(file),
    }
}

/// Returns the setting that `variable` stands for. One underscore is a dot, two are an underscore, and three a dash.
fn setting_of(variable: &str) -> String {
    let dotted = |name: &str| name.to_ascii_lowercase().replace('_', ".").replace("...", "-").replace("..", "_");
    match variable.strip_prefix(bitnami::PREFIX) {
        // Bitnami's image knows these two names of listeners.
        Some(name) => dotted(name)
            .replace("name.sasl.ssl.", "name.sasl_ssl.")
            .replace("name.sasl.plaintext.", "name.sasl_plaintext."),
        None => dotted(variable.strip_prefix(PREFIX).unwrap_or(variable)),
    }
}

/// Interprets backslashes as a properties file does, because Kafka's image writes the variables to such a file. A value
/// with line breaks, such as a PEM key, cannot work there, and is taken literally.
fn unescape(variable: &str, value: &str) -> Result<String, String> {
    let value = value.trim();
    if value.contains('\n') && !value.contains("\\\n") {
        return Ok(value.to_owned());
    }
    let parsed = properties::parse(&format!("value={value}")).ok().and_then(|mut parsed| parsed.remove("value"));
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
mod tests;
