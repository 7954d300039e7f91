//! The retention that the store records, and how a restore compares it with that of a new cluster (TS26).
//!
//! A topic inherits its retention from the broker that leads a partition, so brokers may differ. A restore compares the
//! longest retention of the old brokers with the shortest of the new ones.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use engine_metadata::configs::broker_configs::BrokerValues;
use engine_metadata::configs::topic_configs::{RETENTION_TIME, TopicConfig, is_tiered};
use engine_metadata::remote::ObjectSummary;
use serde::{Deserialize, Serialize};

use super::validation::{Checked, require};
use crate::log::maintenance::retention::RetentionUnit;
use crate::log::partition::config::Retention;

type Configs = BTreeMap<String, String>;

const POLICY: &str = "cleanup.policy";
const MS: &str = "retention.ms";
const BYTES: &str = "retention.bytes";

/// The effective values of the topic configs that delete records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionPolicy {
    /// True if `cleanup.policy` has `delete`. Otherwise the two limits have no effect.
    pub deletes: bool,
    /// True if `cleanup.policy` has `compact`.
    pub compacts: bool,
    /// `retention.ms`, or -1 for no limit.
    pub ms: i64,
    /// `retention.bytes`, or -1 for no limit.
    pub bytes: i64,
    /// True if `retention.time` is `record`.
    pub by_record_time: bool,
}

/// Orders limits by how much they keep.
fn extent(limit: &i64) -> u64 {
    u64::try_from(*limit).unwrap_or(u64::MAX)
}

impl RetentionPolicy {
    /// The policy that deletes the most. It stands for that of a broker that does not respond.
    pub const SHORTEST: RetentionPolicy =
        RetentionPolicy { deletes: true, compacts: true, ms: 0, bytes: 0, by_record_time: false };

    /// Returns the policy of a topic with the valid configs `own`, on a broker with the configs `broker`.
    pub fn resolve(own: &Configs, broker: &BrokerValues<'_>) -> RetentionPolicy {
        let config = TopicConfig::resolve(own, broker);
        RetentionPolicy {
            deletes: config.delete,
            compacts: config.compact,
            ms: config.retention_ms.max(-1),
            bytes: config.retention_bytes.max(-1),
            by_record_time: config.retention_by_record_time,
        }
    }

    /// Checks a policy from the store.
    pub(crate) fn validate(self) -> Checked {
        require(self.ms >= -1 && self.bytes >= -1, "its retention is out of range")
    }

    /// Returns the policy of a topic without configs of its own.
    pub fn inherited(broker: &BrokerValues<'_>) -> RetentionPolicy {
        RetentionPolicy::resolve(&Configs::new(), broker)
    }

    /// Returns the policy of a topic that inherits this one, and has the valid configs `own`.
    pub fn overridden_by(self, own: &Configs) -> RetentionPolicy {
        let resolved = RetentionPolicy::resolve(own, &BrokerValues::default());
        let source = |name: &str| if own.contains_key(name) { resolved } else { self };
        RetentionPolicy {
            deletes: source(POLICY).deletes,
            compacts: source(POLICY).compacts,
            ms: source(MS).ms,
            bytes: source(BYTES).bytes,
            by_record_time: source(RETENTION_TIME).by_record_time,
        }
    }

    /// Returns an inherited policy that keeps every record that one of the two keeps.
    pub fn longest(self, other: RetentionPolicy) -> RetentionPolicy {
        RetentionPolicy {
            deletes: self.deletes && other.deletes,
            compacts: self.compacts && other.compacts,
            ms: std::cmp::max_by_key(self.ms, other.ms, extent),
            bytes: std::cmp::max_by_key(self.bytes, other.bytes, extent),
            ..self
        }
    }

    /// Returns an inherited policy that deletes every record that one of the two deletes.
    pub fn shortest(self, other: RetentionPolicy) -> RetentionPolicy {
        RetentionPolicy {
            deletes: self.deletes || other.deletes,
            compacts: self.compacts || other.compacts,
            ms: std::cmp::min_by_key(self.ms, other.ms, extent),
            bytes: std::cmp::min_by_key(self.bytes, other.bytes, extent),
            ..self
        }
    }

    /// Returns the limits that a log with this policy applies.
    pub fn limits(self) -> Retention {
        match self.deletes {
            true => Retention { ms: self.ms, bytes: self.bytes, by_record_time: self.by_record_time },
            false => Retention::UNLIMITED,
        }
    }
}

impl fmt::Display for RetentionPolicy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = self.limits();
        let mut parts = Vec::new();
        if let Ok(ms) = u64::try_from(limits.ms) {
            let units =
                [("d", Duration::from_hours(24)), ("h", Duration::from_hours(1)), ("s", Duration::from_secs(1))];
            let mut units = units.into_iter().map(|(unit, length)| (unit, length.as_millis() as u64));
            let (unit, length) = units.find(|(_, length)| ms.is_multiple_of(*length)).unwrap_or(("ms", 1));
            parts.push(format!("{}{unit}{}", ms / length, if limits.by_record_time { " by timestamp" } else { "" }));
        }
        parts.extend((limits.bytes >= 0).then(|| format!("{} bytes", limits.bytes)));
        parts.extend(self.compacts.then(|| "compacted".to_owned()));
        if parts.is_empty() { out.write_str("unlimited") } else { out.write_str(&parts.join(", ")) }
    }
}

/// Returns the configs to set on a topic, so that it keeps as much when it inherits `new` in place of `old`. `own` are
/// its valid configs.
pub fn preserving_configs(own: &Configs, old: RetentionPolicy, new: RetentionPolicy) -> Configs {
    let mut old = old.overridden_by(own);
    let new = new.overridden_by(own);
    // A tiered topic is never compacted, and must not have that policy of its own.
    if is_tiered(own) && !old.deletes && new.deletes {
        old = RetentionPolicy { deletes: true, compacts: false, ms: -1, bytes: -1, ..old };
    }
    let mut configs = Configs::new();
    if new.deletes && !old.deletes || new.compacts && !old.compacts {
        let actions = [old.compacts.then_some("compact"), old.deletes.then_some("delete")];
        configs.insert(POLICY.to_owned(), actions.into_iter().flatten().collect::<Vec<_>>().join(","));
    }
    for (name, old_limit, new_limit) in [(MS, old.ms, new.ms), (BYTES, old.bytes, new.bytes)] {
        if old.deletes && extent(&new_limit) < extent(&old_limit) {
            configs.insert(name.to_owned(), old_limit.to_string());
        }
    }
    configs
}

/// Describes an object for the rules of retention.
pub fn as_unit(object: ObjectSummary) -> RetentionUnit {
    let ObjectSummary { end, bytes, max_timestamp, received_s } = object;
    RetentionUnit { bytes, received_ms: i64::from(received_s) * 1000, max_timestamp, end_offset: end }
}

#[cfg(test)]
mod tests {
    use engine_metadata::configs::topic_configs;

    use super::*;

    fn configs(text: &str) -> Configs {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn a_config_is_set_only_where_the_new_default_deletes_more() {
        let policy = |text| RetentionPolicy::resolve(&configs(text), &BrokerValues::default());
        for (own, old, new, expected) in [
            ("", "retention.ms=9", "retention.ms=9", ""),
            ("", "retention.ms=9", "retention.ms=-1", ""),
            ("", "retention.ms=9", "retention.ms=8", "retention.ms=9"),
            ("retention.ms=5", "retention.ms=9", "retention.ms=3", ""),
            ("", "retention.bytes=-7", "retention.bytes=8", "retention.bytes=-1"),
            ("", "cleanup.policy=compact", "retention.ms=8", "cleanup.policy=compact"),
            ("", "cleanup.policy=", "", "cleanup.policy="),
            ("", "", "cleanup.policy=compact retention.ms=8", "cleanup.policy=delete retention.ms=604800000"),
            ("remote.storage.enable=true retention.ms=5", "cleanup.policy=compact", "", "retention.ms=-1"),
        ] {
            let set = preserving_configs(&configs(own), policy(old), policy(new));
            assert_eq!(set, configs(expected), "{own} | {old} | {new}");
            assert_eq!(topic_configs::check(&set), Ok(()));
        }
    }
}
