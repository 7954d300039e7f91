//! The names of all settings, and suggestions for misspelled ones.

use std::sync::LazyLock;

use clap::{Args, Command};
use engine_metadata::configs::topic_policy::{
    FORBIDDEN, MAX_PARTITIONS, MIN_REPLICATION_FACTOR, NAME_PATTERN, PROTECTED_PATTERN, RANGES,
};
use engine_metadata::configs::{broker_configs, config_docs, reference};

use super::{Serve, kraft};

/// The flags that the configuration file cannot set.
pub(super) const NOT_IN_FILE: [&str; 5] = ["accept-loss", "check-config", "config", "kafka-image", "set"];

/// Returns the names of the broker's flags, without the leading dashes.
pub(super) fn flags() -> Vec<String> {
    static FLAGS: LazyLock<Vec<String>> = LazyLock::new(|| {
        let command = Serve::augment_args(Command::new("serve"));
        command.get_arguments().filter_map(|arg| arg.get_long()).map(str::to_owned).collect()
    });
    FLAGS.clone()
}

/// Returns true if Corelog uses the value of the setting `name` in a `server.properties` file.
pub(super) fn is_used(name: &str) -> bool {
    let base_name = broker_configs::strip_listener_prefix(name).unwrap_or(name);
    config_docs::has_effect(base_name) || base_name == "principal.builder.class" || kraft::SETTINGS.contains(&name)
}

/// Returns the flag or broker config that the unknown `name` most likely stands for.
///
/// Names are compared without regard to case and separators. A name may differ by one edit per six characters, and by at
/// most three. The name of a topic config leads to the broker config that supplies its default. `metrics` leads to
/// `http`, whose port serves the metrics.
pub(super) fn suggest(name: &str) -> Option<String> {
    if let Some(base_name) = broker_configs::strip_listener_prefix(name) {
        let suggestion = suggest(base_name).filter(|it| broker_configs::is_known(it))?;
        return Some(format!("{}{suggestion}", name.strip_suffix(base_name)?));
    }
    let flags = flags();
    let [(_, brokers), (_, topics), ..] = reference::by_resource();
    let candidates = (flags.iter().map(|flag| (flag.as_str(), flag.as_str())))
        .chain([("metrics", "http")])
        .chain(brokers.iter().map(|config| (config.name, config.name)))
        .chain(topics.iter().filter_map(|config| Some((config.name, config.inherits?))));
    nearest(name, candidates)
}

/// Like [`suggest`], but also knows the settings that only a `server.properties` file can have.
pub(super) fn suggest_property(name: &str) -> Option<String> {
    suggest(name).or_else(|| nearest(name, kraft::SETTINGS.into_iter().map(|setting| (setting, setting))))
}

/// Returns the suggestion of the candidate that is most like `name`. Each item is a candidate and its suggestion.
fn nearest<'c>(name: &str, candidates: impl Iterator<Item = (&'c str, &'c str)>) -> Option<String> {
    let normalize = |name: &str| name.trim_start_matches('-').to_ascii_lowercase().replace(['_', '-'], ".");
    let wanted = normalize(name);
    let max_distance = (wanted.len() / 6).clamp(1, 3);
    let (distance, suggestion) = candidates
        .filter(|(candidate, _)| candidate.len().abs_diff(wanted.len()) <= max_distance)
        .map(|(candidate, suggestion)| (strsim::osa_distance(&wanted, &normalize(candidate)), suggestion))
        .min_by_key(|(distance, _)| *distance)?;
    (distance <= max_distance).then(|| suggestion.to_owned())
}

/// Refuses Kafka's settings for policy plugins, and names their replacement.
pub(super) fn check_is_no_policy_class(name: &str) -> Result<(), String> {
    if !["create.topic.policy.class.name", "alter.config.policy.class.name"].contains(&name) {
        return Ok(());
    }
    Err(format!(
        "The setting {name} is not supported, because Corelog runs no Java plugins. Remove it, and set the topic rules \
         with `corelog cluster config set` before clients connect: {MIN_REPLICATION_FACTOR}, {MAX_PARTITIONS}, \
         {NAME_PATTERN}, {RANGES}, {FORBIDDEN} and {PROTECTED_PATTERN}."
    ))
}

/// Checks that `name` is a broker config. The keys that are named after flags must have been handled already.
pub(super) fn check_broker_config(name: &str) -> Result<(), String> {
    if broker_configs::is_known(name) {
        return broker_configs::check_static(name);
    }
    check_is_no_policy_class(name)?;
    Err(match suggest(name) {
        Some(flag) if flag == name || NOT_IN_FILE.contains(&flag.as_str()) => {
            format!("{name} is not a broker config; use the flag --{flag}.")
        }
        Some(other) => format!("Unknown broker config name: {name}. Did you mean {other}?"),
        None => match name.split_once([' ', '\t', ':']) {
            // A setting without its `=` is split at a later one, so the rest of the "name" may be a secret.
            Some((first, _)) => format!("The setting that starts with {first} is not of the form NAME=VALUE."),
            None => format!("Unknown broker config name: {name}. The configuration reference lists the valid names."),
        },
    })
}

/// Logs one warning with those of the broker configs `names` that Corelog ignores.
pub(super) fn warn_about_ignored<'a>(names: impl Iterator<Item = &'a String>) {
    let ignored = Vec::from_iter(names.map(String::as_str).filter(|name| config_docs::is_ignored(name)));
    if !ignored.is_empty() {
        tracing::warn!("these settings have no effect: {}", ignored.join(", "));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_names_are_suggested() {
        for (name, suggestion) in [
            ("data_dir", Some("data-dir")),
            ("datadir", Some("data-dir")),
            ("--listen", Some("listen")),
            ("controlers", Some("controllers")),
            ("NUM_PARTITIONS", Some("num.partitions")),
            ("num.partitoins", Some("num.partitions")),
            ("retention.ms", Some("log.retention.ms")),
            ("listener.name.out.ssl.client.auht", Some("listener.name.out.ssl.client.auth")),
            ("port", None),
            ("com.example.plugin.option", None),
        ] {
            assert_eq!(suggest(name).as_deref(), suggestion, "{name}");
        }
    }
}
