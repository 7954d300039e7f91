//! Translates the variables with which Bitnami's image configures SASL, TLS and the first voters.
//!
//! Invariants:
//! - A setting that the user has given is never replaced by a default.
//! - Bitnami's default password is never used.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use corelog_broker::security::jaas::{PLAIN_MODULE, SCRAM_MODULE};
use corelog_broker::security::listener::Protocol;
use corelog_broker::security::scope::Scope;
use credentials::files::read_text;
use engine_metadata::configs::broker_configs::listener_prefix;

use super::{ContainerSettings, Variables};
use crate::config::format_options;

/// The prefix of the variables that are broker settings.
pub(super) const PREFIX: &str = "KAFKA_CFG_";
const CONFIG_DIR_VARIABLE: &str = "KAFKA_MOUNTED_CONF_DIR";
/// The directories for mounted configuration files. The first is the default of [`CONFIG_DIR_VARIABLE`].
const CONFIG_DIRS: [&str; 4] =
    ["bitnami/kafka/config", "opt/bitnami/kafka/config", "bitnami/kafka/conf", "opt/bitnami/kafka/conf"];
const MECHANISMS: &str = "sasl.enabled.mechanisms";
const CONTROLLER_MECHANISM: &str = "sasl.mechanism.controller.protocol";

const SASL_VARIABLES: [&str; 6] = [
    "KAFKA_CLIENT_USERS",
    "KAFKA_CLIENT_PASSWORDS",
    "KAFKA_INTER_BROKER_USER",
    "KAFKA_INTER_BROKER_PASSWORD",
    "KAFKA_CONTROLLER_USER",
    "KAFKA_CONTROLLER_PASSWORD",
];
const TLS_VARIABLES: [&str; 4] =
    ["KAFKA_TLS_TYPE", "KAFKA_TLS_CLIENT_AUTH", "KAFKA_TLS_TRUSTSTORE_FILE", "KAFKA_CERTIFICATE_PASSWORD"];
/// The other variables that have a variant with the suffix `_FILE`.
const OTHER_VARIABLES: [&str; 6] = [
    CONFIG_DIR_VARIABLE,
    "KAFKA_CFG_SASL_ENABLED_MECHANISMS",
    "KAFKA_CLUSTER_ID",
    "KAFKA_INITIAL_CONTROLLERS",
    "KAFKA_KRAFT_CLUSTER_ID",
    "KAFKA_OPTS",
];

/// Replaces each variable `NAME_FILE` with `NAME`, whose value is the contents of that file.
///
/// # Errors
/// If a file cannot be read, or if `NAME` has another value.
pub(super) fn read_file_variables(variables: &mut Variables) -> Result<(), String> {
    for name in SASL_VARIABLES.into_iter().chain(TLS_VARIABLES).chain(OTHER_VARIABLES) {
        let Some(path) = variables.take(&format!("{name}_FILE")) else { continue };
        let text = read_text(Path::new(&path)).map_err(|reason| format!("{name}_FILE: {reason}."))?;
        let value = text.trim_end_matches(['\r', '\n']);
        if variables.take(name).is_some_and(|other| other != value) {
            return Err(format!("{name} and {name}_FILE give different values; remove one of the two variables."));
        }
        variables.0.insert(name.to_owned(), value.to_owned());
    }
    Ok(())
}

/// The inputs of Bitnami's image that are not broker settings. They hold passwords.
pub(super) struct Bitnami {
    /// The directories that may have `server.properties`, `kafka_jaas.conf` and `certs`.
    pub config_dirs: Vec<PathBuf>,
    variables: Variables,
    /// True if the container has a variable or a directory that only Bitnami's image knows. Its defaults then apply.
    is_used: bool,
}

impl Bitnami {
    /// Removes Bitnami's own variables from `all`.
    pub(super) fn take(root: &Path, all: &mut Variables) -> Bitnami {
        let chosen_dir = all.take(CONFIG_DIR_VARIABLE).map(PathBuf::from);
        let config_dirs = Vec::from_iter(chosen_dir.into_iter().chain(CONFIG_DIRS.map(|dir| root.join(dir))));
        let is_own =
            |name: &str| SASL_VARIABLES.contains(&name) || is_tls_variable(name) || name == "KAFKA_INITIAL_CONTROLLERS";
        let own = all.0.extract_if(.., |name, _| is_own(name)).filter(|(_, value)| !value.is_empty());
        let variables = Variables(own.collect());
        let is_used = !variables.0.is_empty()
            || all.0.keys().any(|name| name.starts_with(PREFIX))
            || config_dirs.iter().any(|dir| dir.exists());
        Bitnami { config_dirs, variables, is_used }
    }

    /// Adds the settings that Bitnami's image derives from those in `container`.
    ///
    /// # Errors
    /// If a variable is invalid, or if it is for TLS or SASL and no listener of a broker has that protocol.
    pub(super) fn apply(mut self, container: &mut ContainerSettings) -> Result<(), String> {
        if !self.is_used {
            return Ok(());
        }
        if let Some(list) = self.variables.take("KAFKA_INITIAL_CONTROLLERS") {
            container.format_options.voters = format_options::parse_voters(&list, "KAFKA_INITIAL_CONTROLLERS")?;
        }
        if container.listeners().contains_key("CONTROLLER") {
            container.set_default("controller.listener.names", "CONTROLLER");
        }
        let listeners = container.listeners();
        let has_sasl = listeners.values().any(|protocol| protocol.has_sasl());
        let has_tls = listeners.values().any(|protocol| protocol.has_tls());
        if has_sasl {
            self.apply_sasl(container, &listeners)?;
        }
        if has_tls {
            self.apply_tls(container, &listeners)?;
        }
        for (variable, value) in self.variables.0 {
            match is_tls_variable(&variable) {
                true if has_tls || variable == "KAFKA_TLS_TYPE" || value == "none" => container.ignored.push(variable),
                true => container.ignore_without_listener(&variable, "TLS")?,
                false if has_sasl && !variable.starts_with("KAFKA_CLIENT_") => container.ignored.push(variable),
                false => container.ignore_without_listener(&variable, "SASL")?,
            }
        }
        Ok(())
    }

    fn find_file(&self, name: &str) -> Option<PathBuf> {
        self.config_dirs.iter().map(|dir| dir.join(name)).find(|path| super::may_exist(path))
    }

    /// Takes the variables `{prefix}_USER` and `{prefix}_PASSWORD`.
    fn take_login(&mut self, prefix: &str, default_user: &str) -> Result<Option<Login>, String> {
        match (self.variables.take(&format!("{prefix}_USER")), self.variables.take(&format!("{prefix}_PASSWORD"))) {
            (user, Some(password)) => Ok(Some(Login { user: user.unwrap_or(default_user.to_owned()), password })),
            (Some(_), None) => Err(format!("{prefix}_USER has no password; set {prefix}_PASSWORD.")),
            (None, None) => Ok(None),
        }
    }

    fn take_client_logins(&mut self) -> Result<Vec<Login>, String> {
        let mut take_list = |name| {
            let list = self.variables.take(name).unwrap_or_default();
            Vec::from_iter(list.split([',', ';', ' ']).filter(|it| !it.is_empty()).map(str::to_owned))
        };
        let mut users = take_list("KAFKA_CLIENT_USERS");
        let passwords = take_list("KAFKA_CLIENT_PASSWORDS");
        if users.is_empty() && !passwords.is_empty() {
            users.push("user".to_owned());
        }
        if users.len() != passwords.len() {
            return Err("KAFKA_CLIENT_PASSWORDS must have one password for each user in KAFKA_CLIENT_USERS. Commas, \
                        semicolons and spaces separate them."
                .to_owned());
        }
        Ok(users.into_iter().zip(passwords).map(|(user, password)| Login { user, password }).collect())
    }

    fn apply_sasl(
        &mut self,
        container: &mut ContainerSettings,
        listeners: &BTreeMap<String, Protocol>,
    ) -> Result<(), String> {
        let jaas_file = self.find_file("kafka_jaas.conf");
        let has_jaas_file = jaas_file.is_some();
        container.jaas_file = container.jaas_file.take().or(jaas_file);
        let controller_names = container.controller_listener_names();
        let with_sasl = listeners.iter().filter(|(_, protocol)| protocol.has_sasl()).map(|(name, _)| name);
        let (for_controllers, for_clients): (Vec<_>, Vec<_>) = with_sasl.partition(|it| controller_names.contains(it));

        if let Some(listener) = for_controllers.first().filter(|_| !has_jaas_file)
            && let Some(Login { user, password }) = self.take_login("KAFKA_CONTROLLER", "controller_user")?
        {
            container.set_default(CONTROLLER_MECHANISM, "PLAIN");
            let mechanism = container.settings[CONTROLLER_MECHANISM].to_ascii_lowercase();
            let class = if mechanism == "plain" { PLAIN_MODULE } else { SCRAM_MODULE };
            let config = format!("{class} required username={} password={};", quoted(&user), quoted(&password));
            set_logins(
                container,
                "KAFKA_CONTROLLER_PASSWORD",
                &format!("{}{mechanism}.sasl.jaas.config", listener_prefix(listener)),
                &config,
            );
        }
        // A dedicated controller creates the SCRAM users of a new cluster.
        if for_clients.is_empty() && !container.is_only_controller() {
            return Ok(());
        }

        let clients = self.take_client_logins()?;
        let inter_broker_listener = container.settings.get("inter.broker.listener.name");
        let inter_broker_listener = inter_broker_listener.map_or("INTERNAL".to_owned(), |it| it.to_ascii_uppercase());
        let inter_broker = match for_clients.contains(&&inter_broker_listener) {
            true => self.take_login("KAFKA_INTER_BROKER", "user")?,
            false => None,
        };
        let plain_config = |listener: &str| format!("{}plain.sasl.jaas.config", listener_prefix(listener));
        let has_own_users = for_clients.iter().any(|listener| container.settings.contains_key(&plain_config(listener)));
        if !clients.is_empty() || has_own_users || container.jaas_file.is_some() {
            container.set_default(MECHANISMS, "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512");
        }
        let mut mechanisms =
            Vec::from_iter(Scope::global(&container.settings).list(MECHANISMS).into_iter().map(str::to_owned));
        for listener in for_clients {
            let enabled = Scope::for_listener(listener, &container.settings).list(MECHANISMS);
            let has_plain = enabled.contains(&"PLAIN");
            mechanisms.extend(enabled.into_iter().map(str::to_owned));
            let logins = clients.iter().chain(inter_broker.iter().filter(|_| *listener == inter_broker_listener));
            let options =
                logins.map(|it| format!(" {}={}", quoted(&format!("user_{}", it.user)), quoted(&it.password)));
            let options = String::from_iter(options);
            if has_plain && !has_jaas_file && !options.is_empty() {
                set_logins(
                    container,
                    "KAFKA_CLIENT_USERS",
                    &plain_config(listener),
                    &format!("{PLAIN_MODULE} required{options};"),
                );
            }
        }
        let inter_broker_mechanism = container.settings.get("sasl.mechanism.inter.broker.protocol");
        for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-512"].into_iter().filter(|it| mechanisms.iter().any(|m| m == it))
        {
            let has_inter_broker = inter_broker_mechanism.is_some_and(|it| it == mechanism);
            for login in clients.iter().chain(inter_broker.iter().filter(|_| has_inter_broker)) {
                let fields = [("name", login.user.as_str()), ("password", login.password.as_str())];
                let record = format_options::scram_record(mechanism, fields.into());
                container.format_options.users.push(record.ok_or("Cannot create the users of KAFKA_CLIENT_USERS.")?);
            }
        }
        if has_jaas_file && !clients.is_empty() {
            container
                .notes
                .push("the users of PLAIN are those of kafka_jaas.conf, not of KAFKA_CLIENT_USERS".to_owned());
        }
        Ok(())
    }

    fn apply_tls(
        &mut self,
        container: &mut ContainerSettings,
        listeners: &BTreeMap<String, Protocol>,
    ) -> Result<(), String> {
        let with_tls = listeners.iter().filter(|(_, protocol)| protocol.has_tls()).map(|(name, _)| name);
        let of_listeners = with_tls.map(|name| (format!("KAFKA_TLS_{name}_CLIENT_AUTH"), listener_prefix(name)));
        for (variable, prefix) in of_listeners.chain([("KAFKA_TLS_CLIENT_AUTH".to_owned(), String::new())]) {
            if let Some(value) = self.variables.take(&variable) {
                container.set_from(&variable, &format!("{prefix}ssl.client.auth"), &value)?;
            }
        }
        // A listener with SASL does not read the setting without a prefix.
        if listeners.values().any(|protocol| *protocol == Protocol::Ssl) {
            container.set_default("ssl.client.auth", "required");
        }
        if let Some(variable) = self.variables.0.keys().find(|name| name.ends_with("_CLIENT_AUTH")) {
            container.ignore_without_listener(variable, "TLS under that name")?;
        }

        let kind = self.variables.take("KAFKA_TLS_TYPE").map_or("JKS".to_owned(), |it| it.to_ascii_uppercase());
        if !["JKS", "PEM"].contains(&kind.as_str()) {
            return Err(format!("KAFKA_TLS_TYPE is {kind}; expected JKS or PEM."));
        }
        let extension = kind.to_ascii_lowercase();
        if let Some(path) = self.variables.take("KAFKA_TLS_TRUSTSTORE_FILE") {
            container.set_default("ssl.truststore.type", &kind);
            container.set_from("KAFKA_TLS_TRUSTSTORE_FILE", "ssl.truststore.location", &path)?;
        }
        let truststore = self.find_file(&format!("certs/kafka.truststore.{extension}"));
        let has_any = |names: [&str; 2]| names.iter().any(|name| container.settings.contains_key(*name));
        let truststore = truststore.filter(|_| !has_any(["ssl.truststore.location", "ssl.truststore.certificates"]));
        let keystore = self.find_file(&format!("certs/kafka.keystore.{extension}"));
        let keystore = keystore.filter(|_| !has_any(["ssl.keystore.location", "ssl.keystore.key"]));
        if let Some(path) = truststore {
            container.set_default("ssl.truststore.type", &kind);
            container.set_default("ssl.truststore.location", &path.display().to_string());
        }
        if let Some(path) = keystore {
            container.set_default("ssl.keystore.type", &kind);
            if kind == "PEM" {
                let read =
                    |path: &Path| read_text(path).map_err(|reason| format!("KAFKA_TLS_TYPE is PEM, but {reason}."));
                container.set_default("ssl.keystore.certificate.chain", &read(&path)?);
                container.set_default("ssl.keystore.key", &read(&path.with_extension("key"))?);
            } else {
                container.set_default("ssl.keystore.location", &path.display().to_string());
            }
        }
        if let Some(password) = self.variables.take("KAFKA_CERTIFICATE_PASSWORD") {
            container.set_default("ssl.key.password", &password);
            if kind == "JKS" {
                container.set_default("ssl.keystore.password", &password);
                container.set_default("ssl.truststore.password", &password);
            }
        }
        Ok(())
    }
}

struct Login {
    user: String,
    password: String,
}

/// Sets the JAAS config `name` to the logins of `variable`, or warns if the user has set it.
fn set_logins(container: &mut ContainerSettings, variable: &str, name: &str, config: &str) {
    container.set_default(name, config);
    if container.settings[name] != config {
        container.notes.push(format!("the setting {name} overrides the environment variable {variable}"));
    }
}

fn is_tls_variable(name: &str) -> bool {
    TLS_VARIABLES.contains(&name) || name.starts_with("KAFKA_TLS_") && name.ends_with("_CLIENT_AUTH")
}

/// Formats `text` as a JAAS string. The octal escape keeps `${` from being a reference to a config provider.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n").replace('$', "\\044"))
}
