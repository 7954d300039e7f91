//! Determines which replicas are throttled, from the topic configs `leader.replication.throttled.replicas` and
//! `follower.replication.throttled.replicas` (KIP-73).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use crate::metadata::configs::list;
use crate::metadata::image::Topic;

/// Which throttle rates apply to an out-of-sync follower: the leader's, the follower's, or both.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Throttles {
    pub of_leader: bool,
    pub of_follower: bool,
}

/// Caches the parsed throttle lists of the most recently queried topic. The lists can have thousands of entries, and a
/// topic's partitions are queried consecutively.
#[derive(Default)]
pub(super) struct ThrottledReplicas {
    topic: Weak<Topic>,
    leaders: List,
    followers: List,
}

impl ThrottledReplicas {
    pub(super) fn of(&mut self, topic: &Arc<Topic>, partition: i32, leader: i32, follower: i32) -> Throttles {
        if self.topic.as_ptr() != Arc::as_ptr(topic) {
            self.topic = Arc::downgrade(topic);
            self.leaders = List::of(&topic.configs, "leader.replication.throttled.replicas");
            self.followers = List::of(&topic.configs, "follower.replication.throttled.replicas");
        }
        Throttles {
            of_leader: self.leaders.names(partition, leader),
            of_follower: self.followers.names(partition, follower),
        }
    }
}

#[derive(Default)]
struct List {
    has_all: bool,
    replicas: BTreeSet<(i32, i32)>,
}

impl List {
    fn of(configs: &BTreeMap<String, String>, name: &str) -> List {
        let text = configs.get(name).map_or("", |text| text.trim());
        let replica = |element: &str| {
            let (partition, broker) = element.split_once(':')?;
            partition.parse().ok().zip(broker.parse().ok())
        };
        List { has_all: text == "*", replicas: list(text).filter_map(replica).collect() }
    }

    fn names(&self, partition: i32, broker: i32) -> bool {
        self.has_all || self.replicas.contains(&(partition, broker))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Uuid;

    #[test]
    fn the_lists_are_those_of_the_newest_image() {
        let set = |topic: &mut Arc<Topic>, side: &str, list: &str| {
            Arc::make_mut(topic).configs.insert(format!("{side}.replication.throttled.replicas"), list.to_owned());
        };
        let mut topic =
            Arc::new(Topic { name: "t".into(), id: Uuid::ZERO, partitions: Vec::new(), configs: BTreeMap::new() });
        let mut lists = ThrottledReplicas::default();
        assert_eq!(lists.of(&topic, 4, 1, 2), Throttles::default());
        set(&mut topic, "leader", "3:2, 4:1");
        assert_eq!(lists.of(&topic, 4, 1, 2), Throttles { of_leader: true, of_follower: false });
        set(&mut topic, "follower", "*");
        assert_eq!(lists.of(&topic, 3, 1, 2), Throttles { of_leader: false, of_follower: true });
    }
}
