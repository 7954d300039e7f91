//! The brokers and topics of a seed, and their configs.

use std::rc::Rc;

use testkit::{CreateTopics, TestRng};
use wire::protocol::ErrorCode;
use wire::protocol::messages::create_topics::CreateTopicsResponse;

use super::features::{Feature, Features};
use super::workload::{Workload, require, retry};
use super::{disk_limit, operator, share_consumer};
use crate::clients::error;
use crate::connection::ConnectionLost;
use crate::replicated::Router;
use crate::replicated::scripted::BROKER_RESOURCE;

/// The topic that is tiered in every seed with tiering.
pub(super) const EVENTS: &str = "events";
/// The topic that is compacted in every seed with compaction.
pub(super) const TABLE: &str = "table";
/// The topic that the operator deletes and creates again, and whose tiering the operator switches off.
pub(super) const SCRATCH: &str = "scratch";
/// The topic that fills the disks of seeds with `--max-disk` at the start, and gets no further records.
pub(super) const ARCHIVE: &str = "archive";
/// The dead-letter queue of the share group.
pub(super) const QUEUE: &str = "dlq.rejected";
/// The topics that producers and consumers use.
pub(super) const TOPICS: [&str; 3] = [EVENTS, TABLE, SCRATCH];
/// The partition count of a new topic.
pub(super) const PARTITIONS: i32 = 2;
/// The static `log.retention.ms` that must not apply to the records of a lost cluster.
const SHORT_RETENTION_MS: i64 = 3_000;

/// How the brokers get their default retention, which is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DefaultRetention {
    /// From the static config.
    Static,
    /// From the static config of the first cluster. Its successors have [`SHORT_RETENTION_MS`].
    StaticInFirstCluster,
    /// From dynamic per-broker configs of the first cluster, which override a static [`SHORT_RETENTION_MS`].
    PerBroker,
}

/// The choices that a seed makes before its first cluster starts.
#[derive(Debug)]
pub(super) struct Layout {
    pub features: Features,
    pub brokers: usize,
    /// The lowest replica count of any partition.
    pub min_replicas: usize,
    /// The shard count of every start, if `--max-disk` depends on it.
    pub fixed_shards: Option<usize>,
    /// True if a producer writes more than fits within `--max-disk`.
    pub has_bulk_producer: bool,
    /// True if the share group uses `read_committed`.
    pub shares_committed: bool,
    default_retention: DefaultRetention,
    topics: Vec<TopicLayout>,
}

#[derive(Debug)]
struct TopicLayout {
    name: &'static str,
    replicas: usize,
    configs: Vec<(&'static str, &'static str)>,
}

impl Layout {
    pub(super) fn choose(rng: &mut TestRng, features: Features, brokers: usize) -> Layout {
        let min_replicas = if features.has(Feature::DiskReplacement) { 2 } else { rng.between(1, 2) as usize };
        let min_replicas = min_replicas.min(brokers);
        let topic = |name| TopicLayout {
            name,
            replicas: (*rng.pick(&[min_replicas, 2, 3, 3])).min(brokers),
            configs: choose_configs(rng, &features, name),
        };
        let mut topics: Vec<_> = TOPICS.into_iter().map(topic).collect();
        let has_max_disk = features.has(Feature::MaxDisk);
        if has_max_disk {
            let configs =
                vec![("retention.ms", "-1"), DISTANT_LIMIT, ("internal.segment.bytes", "131072"), ANY_TIMESTAMP];
            topics.push(TopicLayout { name: ARCHIVE, replicas: min_replicas, configs });
        }
        if features.has(Feature::DeadLetters) {
            let mut configs =
                vec![("retention.ms", "-1"), ("errors.deadletterqueue.group.enable", "true"), ANY_TIMESTAMP];
            configs.extend(features.has(Feature::Relaxed).then_some(RELAXED));
            topics.push(TopicLayout { name: QUEUE, replicas: (*rng.pick(&[min_replicas, 3])).min(brokers), configs });
        }
        let default_retention = match rng.below(3) {
            _ if !features.has(Feature::Restore) => DefaultRetention::Static,
            0 => DefaultRetention::StaticInFirstCluster,
            // A decommission removes the node's configs.
            1 if !features.has(Feature::Decommission) => DefaultRetention::PerBroker,
            _ => DefaultRetention::Static,
        };
        Layout {
            brokers,
            min_replicas,
            fixed_shards: has_max_disk.then(|| rng.between(1, 2) as usize),
            has_bulk_producer: has_max_disk && rng.one_in(2),
            shares_committed: rng.one_in(2),
            default_retention,
            topics,
            features,
        }
    }

    /// Returns the static `log.retention.ms` of the cluster with the number `generation`.
    pub(super) fn static_retention_ms(&self, generation: u64) -> i64 {
        match self.default_retention {
            DefaultRetention::Static => -1,
            DefaultRetention::StaticInFirstCluster if generation == 0 => -1,
            DefaultRetention::StaticInFirstCluster | DefaultRetention::PerBroker => SHORT_RETENTION_MS,
        }
    }
}

/// Lets a broker whose clock is behind accept records.
const ANY_TIMESTAMP: (&str, &str) = ("message.timestamp.after.max.ms", "999999999999");
/// A retention limit that no log reaches. It lets `--max-disk` delete records.
const DISTANT_LIMIT: (&str, &str) = ("retention.bytes", "1000000000000");
pub(super) const RELAXED: (&str, &str) = ("durability", "relaxed");

fn choose_configs(rng: &mut TestRng, features: &Features, name: &str) -> Vec<(&'static str, &'static str)> {
    let mut configs = vec![
        ANY_TIMESTAMP,
        ("min.insync.replicas", *rng.pick(&["1", "2"])),
        ("segment.ms", *rng.pick(&["500", "2000", "2000", "3600000"])),
        ("remote.log.delete.on.disable", "true"),
    ];
    if rng.one_in(2) {
        // A segment must hold a batch of the bulk producer.
        let is_bulky = features.has(Feature::MaxDisk) && name == EVENTS;
        configs.push(("internal.segment.bytes", if is_bulky { "100000" } else { *rng.pick(&["2048", "8192"]) }));
    }
    if name == TABLE && features.has(Feature::Compaction) {
        configs.push(("cleanup.policy", *rng.pick(&["compact", "compact,delete"])));
        configs.push(("min.cleanable.dirty.ratio", "0.01"));
        configs.push(("delete.retention.ms", "3000"));
    } else if features.has(Feature::Tiering) && (name == EVENTS || rng.one_in(2)) {
        configs.push(("remote.storage.enable", "true"));
        configs.push(("local.retention.bytes", *rng.pick(&["1", "1", "2000", "-2"])));
    }
    if features.has(Feature::RetentionBySize) && rng.one_in(2) {
        configs.push(("retention.bytes", *rng.pick(&["3000", "10000"])));
    } else if features.has(Feature::MaxDisk) && name == EVENTS {
        configs.push(DISTANT_LIMIT);
    }
    if features.has(Feature::RetentionByTime) && rng.one_in(2) {
        configs.push(("retention.ms", *rng.pick(&["4000", "15000"])));
    }
    if features.has(Feature::Relaxed) && !rng.one_in(3) {
        configs.push(RELAXED);
    }
    configs
}

/// Creates the topic `name` unless it exists.
pub(super) async fn create(workload: &Workload, router: &mut Router, name: &str) -> Result<(), ConnectionLost> {
    let layout = &workload.layout;
    let TopicLayout { replicas, configs, .. } = layout.topics.iter().find(|it| it.name == name).expect("a known topic");
    let mut configs = configs.clone();
    if workload.generation > 0 && !configs.iter().any(|(name, _)| *name == "retention.ms") {
        // Only restored topics depend on the default retention of a lost cluster.
        configs.push(("retention.ms", "-1"));
    }
    configs.iter().for_each(|(config, value)| workload.history.borrow_mut().rules(name).allow(config, value));
    workload.replica_counts.borrow_mut().entry(name.to_owned()).or_default().insert(*replicas);
    let topic = if name == ARCHIVE {
        // No broker gets more than one replica.
        let brokers: Vec<i32> = (1..=layout.brokers as i32).collect();
        CreateTopics::assigned(name, brokers.chunks_exact(*replicas))
    } else {
        CreateTopics::topic(name, PARTITIONS).replication_factor(*replicas as i16)
    };
    let request = topic.configs(&configs).timeout_ms(2_500).build();
    let reply = router.request_any(request, 7).await?;
    let response: CreateTopicsResponse<'_> = reply.message();
    let code = error(response.topics[0].error_code);
    assert_ne!(code, ErrorCode::InvalidConfig, "{:?}", response.topics[0].error_message);
    require(matches!(code, ErrorCode::None | ErrorCode::TopicAlreadyExists))
}

/// Configures the cluster and creates the topics that it does not have yet.
pub(super) async fn set_up(workload: Rc<Workload>, mut router: Router) {
    let layout = &workload.layout;
    if layout.default_retention == DefaultRetention::PerBroker && workload.generation == 0 {
        for broker in 1..=layout.brokers as i32 {
            let resource = (BROKER_RESOURCE, broker.to_string());
            let set = async |router: &mut Router| {
                operator::set_config(router, broker, resource.clone(), "log.retention.ms", "-1").await
            };
            retry(&mut router, set).await;
        }
    }
    if workload.has(Feature::MaxDisk) {
        retry(&mut router, async |router| create(&workload, router, ARCHIVE).await).await;
    }
    // A node that is drained at first stays empty, which gives the automatic balancer work.
    let leaves_node_empty = workload.has(Feature::AutomaticRebalancing) && layout.brokers > 3;
    if leaves_node_empty {
        retry(&mut router, async |router| operator::drain(router, layout.brokers as i32).await).await;
    }
    for name in TOPICS {
        retry(&mut router, async |router| create(&workload, router, name).await).await;
    }
    if leaves_node_empty {
        retry(&mut router, async |router| operator::undrain(router, layout.brokers as i32).await).await;
    }
    if workload.has(Feature::DeadLetters) {
        retry(&mut router, async |router| create(&workload, router, QUEUE).await).await;
    }
    if workload.has(Feature::ShareGroup) {
        retry(&mut router, async |router| share_consumer::configure(&workload, router).await).await;
    }
    if workload.has(Feature::MaxDisk) {
        disk_limit::fill_archive(&workload, &mut router).await;
    }
}
