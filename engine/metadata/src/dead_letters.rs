//! The configs of dead-letter queues (KIP-1191).

use std::sync::Arc;

use crate::configs::resource_configs::ResourceKind;
use crate::image::Topic;
use crate::{BrokerValues, MetadataImage};

/// The group config that names the queue.
pub const TOPIC_NAME: &str = "errors.deadletterqueue.topic.name";
/// The topic config that lets share groups write to a topic.
pub const GROUP_ENABLE: &str = "errors.deadletterqueue.group.enable";
const COPY_RECORD: &str = "errors.deadletterqueue.copy.record.enable";
const NAME_PREFIX: &str = "errors.deadletterqueue.topic.name.prefix";
const AUTO_CREATE: &str = "errors.deadletterqueue.auto.create.topics.enable";

/// A share group's dead-letter queue, as its configs describe it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetterQueue<'i> {
    /// The name of the topic, which may not exist.
    pub name: &'i str,
    /// True if a dead letter has the key and the value of its record.
    pub copies_records: bool,
}

fn is_true(value: Option<&String>) -> bool {
    value.is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

impl<'i> DeadLetterQueue<'i> {
    /// Returns the queue of `group`, if it has one.
    pub fn of(image: &'i MetadataImage, group: &str) -> Option<DeadLetterQueue<'i>> {
        let configs = image.resource_config(ResourceKind::Group, group)?;
        let name = Some(configs.get(TOPIC_NAME)?.trim()).filter(|name| !name.is_empty())?;
        Some(DeadLetterQueue { name, copies_records: is_true(configs.get(COPY_RECORD)) })
    }

    fn has_prefix(&self, broker: &BrokerValues<'_>) -> bool {
        self.name.starts_with(broker.text(NAME_PREFIX).unwrap_or_default())
    }

    /// Returns true if the topic is missing, and the broker may create it.
    pub fn needs_creation(&self, image: &MetadataImage, broker: &BrokerValues<'_>) -> bool {
        image.topic(self.name).is_none() && broker.boolean(AUTO_CREATE) && self.has_prefix(broker)
    }

    /// Returns the topic, if share groups may write to it. No ACL applies, so the topic itself must consent.
    ///
    /// # Errors
    /// A clause with the reason and the remedy.
    pub fn topic<'t>(&self, image: &'t MetadataImage, broker: &BrokerValues<'_>) -> Result<&'t Arc<Topic>, String> {
        match image.topic(self.name) {
            _ if !self.has_prefix(broker) => Err(format!("its name does not begin with {NAME_PREFIX}; choose another")),
            None => Err(format!("the topic does not exist; create it with {GROUP_ENABLE}=true")),
            Some(topic) if !is_true(topic.configs.get(GROUP_ENABLE)) => {
                Err(format!("the topic does not accept dead letters; set its config {GROUP_ENABLE}=true"))
            }
            Some(topic) => Ok(topic),
        }
    }
}

/// Checks a value of [`TOPIC_NAME`].
pub(super) fn check_name(name: &str) -> Result<(), String> {
    match name.trim() {
        name if name.starts_with("__") => Err(format!("{TOPIC_NAME} must not start with '__'")),
        name if name.len() > 249 => Err(format!("{TOPIC_NAME} is longer than any topic name")),
        _ => Ok(()),
    }
}
