//! Summarizes which parts of the cluster metadata an update changes, so that code reacting to the update needs to
//! examine only those parts.

use std::collections::BTreeSet;

use wire::protocol::Uuid;

/// The parts of the cluster metadata that changed between two versions (images).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataDelta {
    /// The ids of the topics that were created, changed or deleted.
    pub topics: BTreeSet<Uuid>,
    /// Whether broker configs changed, which may change the effective configs of topics.
    pub has_broker_configs: bool,
    /// Whether any broker's registration, fenced status or drain may have changed. Partition leaders must be told of
    /// this even if no partition changed.
    pub has_brokers: bool,
    /// The ids of the groups whose configs changed.
    pub groups: BTreeSet<String>,
    /// The topic id and index of each partition whose remote pointer changed.
    pub pointers: BTreeSet<(Uuid, i32)>,
}

impl MetadataDelta {
    /// Merges a later delta into this one.
    pub fn merge(&mut self, later: &MetadataDelta) {
        let MetadataDelta { topics, has_broker_configs, has_brokers, groups, pointers } = later;
        self.pointers.extend(pointers);
        self.topics.extend(topics);
        self.has_broker_configs |= has_broker_configs;
        self.has_brokers |= has_brokers;
        self.groups.extend(groups.iter().cloned());
    }
}
