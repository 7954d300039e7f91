//! Computes the effective `min.insync.replicas`, so that all nodes get the same value.
//!
//! A partition leader commits nothing while its ISR is below the minimum. The controller relies on this: it treats
//! replicas that drop out during that time as eligible leader replicas (ELR). If leader and controller used different
//! minimums, a replica that is missing committed records could be elected.
//!
//! The minimum is therefore computed from the cluster metadata alone. Each node publishes its statically configured
//! values there, in its [`NodeInfo`].
//!
//! [`NodeInfo`]: super::brokers::NodeInfo

use std::collections::BTreeMap;

use crate::configs::broker_configs::{ConfigSource, MIN_INSYNC_REPLICAS, Settings};
use crate::image::{MetadataImage, Topic};

/// Internal topics, each with the static broker config that sets its minimum ISR size. That config takes precedence
/// over broker-level `min.insync.replicas`.
const INTERNAL_TOPIC_SETTINGS: [(&str, &str); 2] = [
    ("__share_group_state", "share.coordinator.state.topic.min.isr"),
    ("__transaction_state", "transaction.state.log.min.isr"),
];

/// Returns the minimum ISR size to use when `min.insync.replicas` is not set anywhere: 2 with three or more replicas,
/// so that acks=all writes survive the loss of one disk, and 1 otherwise.
pub fn default_min_isr(replication_factor: usize) -> usize {
    if replication_factor >= 3 { 2 } else { 1 }
}

/// Names of the broker settings that set a minimum ISR size.
fn setting_names() -> impl Iterator<Item = &'static str> {
    INTERNAL_TOPIC_SETTINGS.into_iter().map(|(_, name)| name).chain([MIN_INSYNC_REPLICAS])
}

/// Returns the minimum ISR sizes in this node's startup configuration, by config name, for publishing in the cluster
/// metadata. Values are capped at the largest possible replication factor.
pub fn static_values(settings: &Settings) -> BTreeMap<String, i16> {
    let value = |name: &str| Some(i16::try_from(number(&settings.static_configs, name)?).unwrap_or(i16::MAX));
    setting_names().filter_map(|name| Some((name.to_owned(), value(name)?))).collect()
}

fn number(configs: &BTreeMap<String, String>, name: &str) -> Option<usize> {
    configs.get(name)?.trim().parse().ok()
}

impl MetadataImage {
    /// Returns a topic's configured `min.insync.replicas`, or `None` if neither a topic config nor a broker config sets
    /// it.
    pub fn min_insync_replicas(&self, topic: &Topic) -> Option<usize> {
        number(&topic.configs, MIN_INSYNC_REPLICAS).or_else(|| Some(self.inherited_min_isr(&topic.name)?.0))
    }

    /// Returns the minimum ISR size that `topic` inherits from broker configs, and the source of that value. Ignores
    /// the topic's own override. Returns `None` if no broker config applies.
    pub fn inherited_min_isr(&self, topic: &str) -> Option<(usize, ConfigSource)> {
        let specific = INTERNAL_TOPIC_SETTINGS.iter().find(|(name, _)| *name == topic);
        specific.and_then(|(_, name)| self.broker_min_isr(name)).or_else(|| self.broker_min_isr(MIN_INSYNC_REPLICAS))
    }

    /// Returns the value that the whole cluster uses for the minimum ISR config `name`, and its source. `name` is one
    /// of `setting_names`. Returns `None` if no configured value applies.
    ///
    /// Each node's value is resolved as in Kafka: per-broker, then cluster-wide, then static. The highest value across
    /// nodes wins. Stopped nodes are included, so a node failure never lowers the minimum.
    ///
    /// A value below the default applies only once all brokers, or all quorum voters, set the config. Otherwise a
    /// single joining broker could weaken the durability of every topic.
    pub fn broker_min_isr(&self, name: &str) -> Option<(usize, ConfigSource)> {
        let cluster = number(&self.cluster_configs, name).map(|value| (value, ConfigSource::DynamicDefaultBroker));
        let of_node = |id: &i32| {
            let dynamic = self.broker_configs.get(id).and_then(|configs| number(configs, name));
            dynamic.map(|value| (value, ConfigSource::DynamicBroker)).or(cluster).or_else(|| {
                let value = *self.node_infos.get(id)?.static_min_isr.get(name)?;
                Some((usize::try_from(value).ok()?, ConfigSource::StaticBroker))
            })
        };
        let highest = self.brokers.keys().chain(self.voters.keys()).filter_map(of_node).max().or(cluster)?;
        let general = if name == MIN_INSYNC_REPLICAS { None } else { self.broker_min_isr(MIN_INSYNC_REPLICAS) };
        let if_unset = general.map_or(default_min_isr(usize::MAX), |(value, _)| value);
        let is_set = |id: &i32| of_node(id).is_some();
        let is_unanimous =
            self.brokers.keys().all(is_set) || (!self.voters.is_empty() && self.voters.keys().all(is_set));
        (is_unanimous || highest.0 >= if_unset).then_some(highest)
    }

    /// Returns true if a topic may inherit another minimum ISR size in this image than in `other`.
    pub fn inherits_other_min_isr_than(&self, other: &MetadataImage) -> bool {
        setting_names().any(|name| self.broker_min_isr(name) != other.broker_min_isr(name))
    }
}
