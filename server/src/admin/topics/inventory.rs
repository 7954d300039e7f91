//! Lists the topics that a file can describe, and notices those that the client may not see.

use std::collections::BTreeSet;

use engine::mirror::api::State;
use engine_metadata::{SCHEMAS_TOPIC, is_internal};
use wire::protocol::messages::list_config_resources::ListConfigResourcesRequest;

use super::{TopicSpec, is_throttle, replication_factor};
use crate::admin::configs::{ConfigSource, TOPIC};
use crate::admin::metadata::TopicInfo;
use crate::admin::routing::omitted;
use crate::admin::{AdminClient, AdminError, AdminResult, ErrorKind, Target, check_error};

/// The names of a selection of topics, without the internal ones and that of the schema registry.
pub(crate) struct TopicInventory {
    /// The topics that users manage.
    pub managed: BTreeSet<String>,
    /// The topics whose partitions and configs a mirror sets.
    pub mirrored: BTreeSet<String>,
    /// The reasons why `managed` may miss topics, or have mirrored ones.
    pub warnings: Vec<String>,
}

impl AdminClient {
    /// Lists the selected topics. With DescribeConfigs on the cluster, that includes those that the client may not
    /// describe.
    pub(crate) fn topic_inventory(&self, is_selected: impl Fn(&str) -> bool) -> AdminResult<TopicInventory> {
        let mut warnings = Vec::new();
        let mut names = match self.all_topic_names() {
            Ok(names) => names,
            Err(error) if matches!(error.kind, ErrorKind::Denied | ErrorKind::Unsupported) => {
                let reason = match error.kind {
                    ErrorKind::Denied => "Finding them needs DescribeConfigs on the cluster",
                    _ => "This cluster cannot list them",
                };
                warnings.push(format!("Topics that you may not describe are missing, if there are any. {reason}."));
                self.topics()?.into_iter().map(|topic| topic.name).collect()
            }
            Err(error) => return Err(error),
        };
        names.retain(|name| is_selected(name) && !is_internal(name) && name != SCHEMAS_TOPIC);
        let copies = match self.mirrored_topics() {
            Ok(copies) => copies,
            Err(error) if error.is_unknown_api() => BTreeSet::new(),
            Err(error) if error.kind == ErrorKind::Denied => {
                let reason = "Recognizing them needs Describe on the cluster";
                warnings.push(format!("Topics that a mirror copies count as yours, if there are any. {reason}."));
                BTreeSet::new()
            }
            Err(error) => return Err(error),
        };
        let (mirrored, managed) = names.into_iter().partition(|name| copies.contains(name));
        Ok(TopicInventory { managed, mirrored, warnings })
    }

    /// Unlike Metadata, ListConfigResources hides no topic.
    fn all_topic_names(&self) -> AdminResult<BTreeSet<String>> {
        self.read(Target::Any, &ListConfigResourcesRequest { resource_types: vec![TOPIC] }, 1..=1, |response| {
            check_error(response.error_code, None)?;
            Ok(response.config_resources.iter().map(|it| it.resource_name.to_string()).collect())
        })
    }

    fn mirrored_topics(&self) -> AdminResult<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for mirror in self.mirrors()?.iter().filter(|mirror| !mirror.is_finished) {
            let topics = self.mirror_topics(&mirror.name)?.into_iter();
            let copies = topics.filter(|topic| topic.partitions.iter().any(|it| it.state != State::Writable));
            names.extend(copies.map(|topic| topic.name));
        }
        Ok(names)
    }

    /// Returns the present state of the named topics, with only the configs that are set on them. A topic that has been
    /// deleted is omitted. Any other topic that cannot be described fails the call.
    pub(crate) fn topic_specs(&self, names: &[&str]) -> AdminResult<Vec<TopicSpec>> {
        let mut topics = self.find_topics(names)?;
        self.mark_moves(topics.values_mut().flatten());
        let mut all_configs = self.topic_configs(names, None)?;
        let mut specs = Vec::new();
        for (name, topic) in topics {
            let configs = all_configs.remove(&name).unwrap_or_else(|| Err(omitted()));
            let spec = |topic: TopicInfo| {
                let own =
                    configs?.into_iter().filter(|(key, it)| it.source == ConfigSource::Topic && !is_throttle(key));
                let own = own.map(|(key, it)| match it.value {
                    Some(value) => Ok((key, Some(value))),
                    None => Err(AdminError::invalid(format!("The cluster does not reveal the value of {key}"))),
                });
                Ok(TopicSpec {
                    partitions: Some(topic.partitions.len() as i32),
                    replicas: Some(replication_factor(&topic) as i16),
                    configs: own.collect::<AdminResult<_>>()?,
                    name: topic.name,
                })
            };
            match topic.and_then(spec) {
                Ok(spec) => specs.push(spec),
                Err(error) if error.kind == ErrorKind::NotFound => {}
                Err(error) => return Err(error.about(name)),
            }
        }
        Ok(specs)
    }
}
