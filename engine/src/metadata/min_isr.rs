//! Resolves `min.insync.replicas`.
//!
//! The controller keeps a replica in the ELR only because the leader commits nothing while the ISR is below the minimum.
//! If the two used different minimums, a replica without all committed records could be elected. The minimum therefore
//! depends only on the metadata image, and each node publishes its static values in its [`NodeInfo`].
//!
//! [`NodeInfo`]: super::brokers::NodeInfo

use std::collections::BTreeMap;

use super::configs::broker_configs::{ConfigSource, MIN_INSYNC_REPLICAS, Settings};
use super::image::{MetadataImage, Topic};

/// Internal feature, hidden from clients. Level 1 means that every node follows the rules of this module, and that a
/// cluster-level value of 1 was chosen by an operator. Builds without the feature wrote that value at bootstrap.
pub(crate) const MIN_ISR_VERSION: &str = "corelog.min.isr.version";

/// Internal topics that have their own static setting, which takes precedence over broker-level `min.insync.replicas`.
const INTERNAL_TOPIC_SETTINGS: [(&str, &str); 2] = [
    ("__share_group_state", "share.coordinator.state.topic.min.isr"),
    ("__transaction_state", "transaction.state.log.min.isr"),
];

/// The minimum when no level sets one. With three replicas, acks=all should survive the loss of one disk.
pub(crate) fn default_min_isr(replication_factor: usize) -> usize {
    if replication_factor >= 3 { 2 } else { 1 }
}

/// Names of the broker settings that set a minimum ISR size.
pub(crate) fn setting_names() -> impl Iterator<Item = &'static str> {
    INTERNAL_TOPIC_SETTINGS.into_iter().map(|(_, name)| name).chain([MIN_INSYNC_REPLICAS])
}

/// The static values that a node publishes, capped at the largest possible replication factor.
pub(crate) fn static_values(settings: &Settings) -> BTreeMap<String, i16> {
    let value = |name: &str| Some(i16::try_from(number(&settings.static_configs, name)?).unwrap_or(i16::MAX));
    setting_names().filter_map(|name| Some((name.to_owned(), value(name)?))).collect()
}

fn number(configs: &BTreeMap<String, String>, name: &str) -> Option<usize> {
    configs.get(name)?.trim().parse().ok()
}

impl MetadataImage {
    /// The configured `min.insync.replicas` of a topic, or `None` if no level sets it.
    pub fn min_insync_replicas(&self, topic: &Topic) -> Option<usize> {
        number(&topic.configs, MIN_INSYNC_REPLICAS).or_else(|| Some(self.inherited_min_isr(&topic.name)?.0))
    }

    /// The value and its source for a topic without an override.
    pub(crate) fn inherited_min_isr(&self, topic: &str) -> Option<(usize, ConfigSource)> {
        let specific = INTERNAL_TOPIC_SETTINGS.iter().find(|(name, _)| *name == topic);
        specific.and_then(|(_, name)| self.broker_min_isr(name)).or_else(|| self.broker_min_isr(MIN_INSYNC_REPLICAS))
    }

    /// The cluster-wide value of one of [`setting_names`]. Each node's value follows Kafka's precedence (per-broker,
    /// cluster-level, static), and the highest wins. Stopped nodes count, so a failure never lowers the minimum.
    pub(crate) fn broker_min_isr(&self, name: &str) -> Option<(usize, ConfigSource)> {
        let cluster = number(&self.cluster_configs, name).map(|value| (value, ConfigSource::DynamicDefaultBroker));
        if self.has_legacy_min_isr() {
            return cluster.or((name == MIN_INSYNC_REPLICAS).then_some((1, ConfigSource::Default)));
        }
        let of_node = |id: &i32| {
            let dynamic = self.broker_configs.get(id).and_then(|configs| number(configs, name));
            dynamic.map(|value| (value, ConfigSource::DynamicBroker)).or(cluster).or_else(|| {
                let value = *self.node_infos.get(id)?.static_min_isr.get(name)?;
                Some((usize::try_from(value).ok()?, ConfigSource::StaticBroker))
            })
        };
        self.brokers.keys().chain(self.voters.keys()).filter_map(of_node).max().or(cluster)
    }

    /// True until a cluster bootstrapped without [`MIN_ISR_VERSION`] is upgraded. Until then only topic and
    /// cluster-level values count, because nodes on the older build know no others.
    pub(crate) fn has_legacy_min_isr(&self) -> bool {
        !self.cluster_id.is_empty() && !self.features.contains_key(MIN_ISR_VERSION)
    }
}
