//! Looks up the description of a config of any resource type by its name.
//!
//! Invariant: configs with the same name have the same description.

use std::borrow::Cow;

use super::resource_configs::{self, ResourceKind};
use super::{Description, broker_configs, topic_configs};

fn find(name: &str) -> Option<Description> {
    let of_kind = |kind| Some(resource_configs::find(kind, name)?.config);
    let config = topic_configs::find(name)
        .map(|def| def.config)
        .or_else(|| Some(broker_configs::find(name)?.config))
        .or_else(|| of_kind(ResourceKind::Group))
        .or_else(|| of_kind(ResourceKind::ClientMetrics))?;
    Some(config.description)
}

/// Returns true if the config `name` has an effect in Corelog.
pub fn has_effect(name: &str) -> bool {
    find(name).is_some_and(|description| description.has_effect)
}

/// Returns true if `name`, with or without a listener prefix, is a known config whose value Corelog ignores.
///
/// `principal.builder.class` is not among them, because its only accepted value describes what Corelog does.
pub fn is_ignored(name: &str) -> bool {
    let name = broker_configs::strip_listener_prefix(name).unwrap_or(name);
    find(name).is_some_and(|description| !description.has_effect) && name != "principal.builder.class"
}

/// Returns the description of a config, or `None` if the name is unknown.
pub fn documentation(name: &str) -> Option<Cow<'static, str>> {
    let description = find(name)?;
    let mut text = match description.default_for {
        Some(topic_config) => Cow::Owned(format!("The default for the topic config {topic_config}.")),
        None => Cow::Borrowed(description.text.trim_start()),
    };
    if !description.has_effect {
        text += " This config is accepted for compatibility and has no effect in this broker.";
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::super::broker_configs::{BROKER_CONFIGS, INTERNAL_CONFIGS};
    use super::super::resource_configs::{CLIENT_METRICS_CONFIGS, GROUP_CONFIGS};
    use super::*;

    #[test]
    fn configs_with_the_same_name_have_the_same_description() {
        let brokers = BROKER_CONFIGS.iter().chain(INTERNAL_CONFIGS).map(|def| def.config);
        let others = GROUP_CONFIGS.iter().chain(CLIENT_METRICS_CONFIGS).map(|def| def.config);
        for config in brokers.chain(others) {
            assert_eq!(find(config.name), Some(config.description), "{}", config.name);
        }
    }

    #[test]
    fn documentation_marks_ignored_configs() {
        let text = |name| documentation(name).expect("the config is documented");
        assert!(
            text("log.cleaner.threads")
                .ends_with("This config is accepted for compatibility and has no effect in this broker.")
        );
        assert_eq!(text("num.partitions"), "The default number of partitions for a new topic.");
        assert_eq!(documentation("no.such.config"), None);
    }
}
