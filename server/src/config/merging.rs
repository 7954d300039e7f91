//! Merges the flags, the environment and the configuration file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use credentials::properties::parse_config;
use engine_metadata::configs::broker_configs::is_secret;

use super::providers::{self, Providers};
use super::spellings::check_spellings;
use super::toml_file::read_toml;
use super::validation::parse_switch;
use super::{Serve, kraft, names, properties};

impl Serve {
    pub(super) fn has_properties_file(&self) -> bool {
        self.config.as_deref().and_then(Path::extension).is_some_and(|it| it.eq_ignore_ascii_case("properties"))
    }

    /// Parses the `text` of the configuration file.
    fn parse_file(&self, text: &str) -> Result<BTreeMap<String, String>, String> {
        let entries = if self.has_properties_file() { parse_config(text)? } else { read_toml(text)? };
        // A template or a copy that has failed leaves an empty file, and the defaults admit every client.
        if entries.is_empty() {
            return Err("it has no settings; to start with the defaults, omit --config".to_owned());
        }
        check_spellings(&entries)?;
        Ok(entries)
    }

    /// Returns the value of `name` in `entries`, with its references to config providers replaced. Logs nothing.
    pub(super) fn resolved_entry(
        &self,
        entries: &BTreeMap<String, String>,
        name: &str,
    ) -> Result<Option<String>, String> {
        match entries.get(name) {
            Some(value) if providers::has_reference(value) => {
                Providers::take([&mut entries.clone(), &mut self.overrides()?])?.expand(name, value).map(Some)
            }
            value => Ok(value.cloned()),
        }
    }

    /// Returns the entries of the configuration file, overlaid with the container's settings and then with the flags
    /// that are set as environment variables.
    pub(super) fn entries(&self, file: Option<&str>) -> Result<BTreeMap<String, String>, String> {
        let entries = file.map(|text| self.parse_file(text)).transpose().map_err(|reason| {
            let path = self.config.clone().unwrap_or_default();
            format!("The configuration file {} is invalid: {reason}.", path.display())
        });
        let mut entries = entries?.unwrap_or_default();
        self.container.iter().try_for_each(|container| container.overlay(&mut entries))?;
        let variables = self.environment.flags.clone().into_iter();
        entries.extend(variables.filter(|(flag, _)| !names::NOT_IN_FILE.contains(&flag.as_str())));
        Ok(entries)
    }

    /// Returns the Kafka broker configs set in the configuration file and on the command line. A setting that has its
    /// own command-line flag is stored in that flag's field of `self` instead.
    pub(super) fn collect_broker_configs(&mut self, file: Option<&str>) -> Result<BTreeMap<String, String>, String> {
        let mut configs = self.entries(file)?;
        let mut overrides = self.overrides()?;
        self.unread_variables.check(self.container.is_some(), [&configs, &overrides])?;
        let referenced = self.container.as_ref().map(|it| it.referenced([&configs, &overrides])).unwrap_or_default();
        let providers = Providers::take([&mut configs, &mut overrides])?;
        providers.warn_about_ignored();
        let flags = names::flags();
        let is_from_kafka = self.has_properties_file() || self.container.as_ref().is_some_and(|it| !it.is_empty());
        for (name, value) in &mut configs {
            match providers.expand(name, value) {
                Ok(expanded) => *value = expanded,
                Err(error) if flags.contains(name) => return Err(error),
                Err(_) if overrides.contains_key(name) || is_from_kafka && !names::is_used(name) => {}
                Err(error) => return Err(error),
            }
        }
        let default_dirs = self.take_default_dirs(&mut configs);
        self.apply_file_flags(&mut configs)?;
        self.warn_about_overridden_variables();
        if is_from_kafka {
            self.apply_directory_properties(&mut configs);
        }
        default_dirs.map_or(Ok(()), |dirs| self.apply_volumes(dirs))?;
        if is_from_kafka {
            // The protocol of the controller listener decides how the nodes authenticate.
            let name = "listener.security.protocol.map";
            configs.extend(overrides.get(name).map(|map| (name.to_owned(), map.clone())));
            self.apply_properties(&mut configs, &referenced, file)?;
        }
        for (name, path) in [("ssl.keystore.location", &self.tls_cert), ("ssl.truststore.location", &self.tls_ca)] {
            configs.extend(path.as_ref().map(|path| (name.to_owned(), path.display().to_string())));
        }
        if self.tls_ca.is_some() {
            configs.entry("ssl.client.auth".to_owned()).or_insert("required".to_owned());
        }
        for (name, value) in overrides {
            let value = providers.expand(&name, &value)?;
            configs.insert(name, value);
        }
        if let Some(listener) = &self.kraft.controller_listener {
            kraft::inherit_tls_settings(&listener.name, &mut configs);
        }
        self.apply_kafka_aliases(&mut configs)?;
        configs.keys().try_for_each(|name| names::check_broker_config(name))?;
        names::warn_about_ignored(configs.keys());
        Ok(configs)
    }

    /// Returns the broker configs in `CORELOG_SET` and `--set`, which override the file.
    fn overrides(&self) -> Result<BTreeMap<String, String>, String> {
        let mut configs = BTreeMap::new();
        let from_environment = self.environment.flags.get("set").into_iter().flat_map(|lines| lines.lines());
        for (line, number) in from_environment.zip(1..).filter(|(line, _)| !line.trim().is_empty()) {
            // The line is not shown, because it may be part of a secret.
            let setting = line.split_once('=').filter(|(key, value)| properties::is_clearly_setting(key.trim(), value));
            let (key, value) =
                setting.ok_or(format!("Line {number} of CORELOG_SET is not KEY=VALUE with a known key."))?;
            configs.insert(key.trim().to_owned(), value.trim().to_owned());
        }
        for setting in &self.set {
            let (key, value) = setting.split_once('=').ok_or_else(|| {
                format!("--set {setting} has no value; use --set KEY=VALUE, for example --set num.partitions=8.")
            })?;
            if is_secret(key.trim()) && !providers::has_reference(value) {
                return Err(format!(
                    "{key} is a secret, and command lines are visible to all users of this machine; put the setting \
                     in the --config file, or use '{key}=${{env:NAME}}'."
                ));
            }
            configs.insert(key.trim().to_owned(), value.trim().to_owned());
        }
        Ok(configs)
    }

    /// Applies the entries that are named after command-line flags, and removes them from `file`. A flag given on the
    /// command line takes precedence.
    fn apply_file_flags(&mut self, file: &mut BTreeMap<String, String>) -> Result<(), String> {
        let number = |name: &str, text: String| {
            text.parse().map_err(|_| format!("The setting {name} is {text}, which is not a number."))
        };
        let mut take = |name: &str| file.remove(name);
        for (name, dirs) in [("data-dir", &mut self.data_dir), ("retire-dir", &mut self.retire_dir)] {
            if let Some(listed) = take(name).filter(|_| dirs.is_empty()) {
                // Comma-separated, like Kafka's log.dirs.
                *dirs = listed.split(',').map(|dir| PathBuf::from(dir.trim())).collect();
            }
        }
        for (name, dir) in
            [("journal-dir", &mut self.journal_dir), ("retire-journal-dir", &mut self.retire_journal_dir)]
        {
            *dir = dir.take().or(take(name).map(PathBuf::from));
        }
        fill_list(&mut self.listen, take("listen"));
        fill_list(&mut self.advertise, take("advertise"));
        for (name, path) in [
            ("tls-cert", &mut self.tls_cert),
            ("tls-ca", &mut self.tls_ca),
            ("cluster-secret", &mut self.cluster_secret),
            ("scram-users", &mut self.scram_users),
            ("metrics-auth", &mut self.metrics_auth),
            ("audit-log", &mut self.audit_log),
            ("remote-ca", &mut self.remote_ca),
            ("mirror-dir", &mut self.mirror_dir),
            ("ready-file", &mut self.ready_file),
            ("console-oidc-secret-file", &mut self.console_oidc_secret_file),
        ] {
            fill(path, take(name).map(PathBuf::from));
        }
        fill(&mut self.cluster_id, take("cluster-id"));
        fill(&mut self.controllers, take("controllers"));
        fill(&mut self.cluster_listen, take("cluster-listen"));
        fill(&mut self.cluster_advertise, take("cluster-advertise"));
        fill(&mut self.controller_listen, take("controller-listen"));
        fill(&mut self.roles, take("roles"));
        fill(&mut self.rack, take("rack"));
        let shards =
            |text: String| text.parse().map_err(|_| format!("shards is '{text}'; expected a positive number."));
        match (take("cores"), take("shards").map(shards).transpose()?) {
            // Either flag replaces both settings.
            _ if self.cores.is_some() || self.shards.is_some() => {}
            (Some(_), Some(_)) => {
                return Err("Both cores and shards are set; remove one of the two settings.".to_owned());
            }
            settings => (self.cores, self.shards) = settings,
        }
        fill(&mut self.network_cores, take("network-cores"));
        fill(&mut self.metadata_cores, take("metadata-cores"));
        fill(&mut self.pin, take("pin"));
        fill(&mut self.memory, take("memory"));
        fill(&mut self.journal, take("journal"));
        fill(&mut self.max_disk, take("max-disk"));
        fill(&mut self.remote_store, take("remote-store"));
        fill(&mut self.remote_endpoint, take("remote-endpoint"));
        fill(&mut self.remote_region, take("remote-region"));
        let verify =
            |text: String| text.parse().map_err(|_| format!("remote-verify is '{text}'; expected true or false."));
        self.remote_verify = self.remote_verify.or(take("remote-verify").map(verify).transpose()?);
        fill(&mut self.journal_bypass, take("journal-bypass"));
        let iops =
            |text: String| text.parse().map_err(|_| format!("journal-iops is '{text}'; expected a positive number."));
        fill(&mut self.journal_iops, take("journal-iops").map(iops).transpose()?);
        fill(&mut self.io, take("io"));
        fill(&mut self.direct_io, take("direct-io"));
        fill(&mut self.http, take("http"));
        fill(&mut self.schema_registry, take("schema-registry"));
        fill(&mut self.console, take("console"));
        fill_list(&mut self.console_host, take("console-host"));
        fill(&mut self.console_url, take("console-url"));
        fill(&mut self.console_oidc_client_id, take("console-oidc-client-id"));
        fill(&mut self.console_oidc_scopes, take("console-oidc-scopes"));
        self.external_registry.fill(&mut take);
        let node_id = take("node-id").map(|text| number("node-id", text)).transpose()?;
        fill(&mut self.node_id, node_id.map(|id: i64| i32::try_from(id).unwrap_or(-1)));
        let spin_us = take("spin-us").map(|text| number("spin-us", text)).transpose()?;
        fill(&mut self.spin_us, spin_us.map(|us: i64| u64::try_from(us).unwrap_or(0)));
        fill(&mut self.log_level, take("log-level"));
        fill(&mut self.log_format, take("log-format"));
        self.zero_copy_send |= parse_switch("zero-copy-send", take("zero-copy-send").as_ref())?;
        self.dev |= parse_switch("dev", take("dev").as_ref())?;
        self.insecure |= parse_switch("insecure", take("insecure").as_ref())?;
        Ok(())
    }
}

pub(super) fn fill<T>(flag: &mut Option<T>, file: Option<T>) {
    if flag.is_none() {
        *flag = file;
    }
}

pub(super) fn fill_list(flag: &mut Vec<String>, file: Option<String>) {
    if let Some(list) = file.filter(|_| flag.is_empty()) {
        *flag = list.split(',').map(|item| item.trim().to_owned()).collect();
    }
}
