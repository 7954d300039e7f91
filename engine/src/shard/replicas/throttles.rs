//! Determines which replicas are throttled, from the topic configs `leader.replication.throttled.replicas` and
//! `follower.replication.throttled.replicas` (KIP-73).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use crate::metadata::configs::list;
use crate::metadata::image::Topic;

/// Which replication rate limits apply to an out-of-sync follower: `leader.replication.throttled.rate`,
/// `follower.replication.throttled.rate`, both or neither.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Throttles {
    pub leader_side: bool,
    pub follower_side: bool,
}

/// Caches one topic's parsed `leader.replication.throttled.replicas` and `follower.replication.throttled.replicas`
/// configs, which can have thousands of entries. Keeping only the most recent topic is enough, because a topic's
/// partitions are looked up consecutively.
#[derive(Default)]
pub(super) struct ThrottledReplicas {
    topic: Weak<Topic>,
    leaders: ReplicaList,
    followers: ReplicaList,
}

impl ThrottledReplicas {
    pub(super) fn get(&mut self, topic: &Arc<Topic>, partition: i32, leader: i32, follower: i32) -> Throttles {
        if self.topic.as_ptr() != Arc::as_ptr(topic) {
            self.topic = Arc::downgrade(topic);
            self.leaders = ReplicaList::parse(&topic.configs, "leader.replication.throttled.replicas");
            self.followers = ReplicaList::parse(&topic.configs, "follower.replication.throttled.replicas");
        }
        Throttles {
            leader_side: self.leaders.contains(partition, leader),
            follower_side: self.followers.contains(partition, follower),
        }
    }
}

#[derive(Default)]
struct ReplicaList {
    has_all: bool,
    replicas: BTreeSet<(i32, i32)>,
}

impl ReplicaList {
    fn parse(configs: &BTreeMap<String, String>, name: &str) -> ReplicaList {
        let text = configs.get(name).map_or("", |text| text.trim());
        let replica = |element: &str| {
            let (partition, broker) = element.split_once(':')?;
            partition.parse().ok().zip(broker.parse().ok())
        };
        ReplicaList { has_all: text == "*", replicas: list(text).filter_map(replica).collect() }
    }

    fn contains(&self, partition: i32, broker: i32) -> bool {
        self.has_all || self.replicas.contains(&(partition, broker))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Uuid;

    #[test]
    fn cached_lists_follow_config_changes() {
        let set = |topic: &mut Arc<Topic>, side: &str, list: &str| {
            Arc::make_mut(topic).configs.insert(format!("{side}.replication.throttled.replicas"), list.to_owned());
        };
        let mut topic =
            Arc::new(Topic { name: "t".into(), id: Uuid::ZERO, partitions: Vec::new(), configs: BTreeMap::new() });
        let mut lists = ThrottledReplicas::default();
        assert_eq!(lists.get(&topic, 4, 1, 2), Throttles::default());
        set(&mut topic, "leader", "3:2, 4:1");
        assert_eq!(lists.get(&topic, 4, 1, 2), Throttles { leader_side: true, follower_side: false });
        set(&mut topic, "follower", "*");
        assert_eq!(lists.get(&topic, 3, 1, 2), Throttles { leader_side: false, follower_side: true });
    }
}
