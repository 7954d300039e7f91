//! Precedence of `min.insync.replicas`, and its effect on the ELR.

use engine_metadata::configs::broker_configs::{ConfigSource as Source, MIN_INSYNC_REPLICAS as MIN};
use engine_metadata::partitions::IsrChange;
use engine_runtime::ids::PartitionId;

use super::*;

const DIRECTORY: Uuid = Uuid([1; 16]);

impl Cluster {
    /// Brokers 1 to 3 and the dedicated controller 4, all voters.
    fn of_four() -> Cluster {
        let mut cluster = Cluster::new(&[]);
        let mut records = cluster.controller.bootstrap_records(|| Uuid([77; 16]), None);
        let voter = |id: i32| Some(Voter { directory_id: DIRECTORY, address: format!("n{id}:1") });
        records.extend((1..=4).map(|id| MetadataRecord::Voter { id, voter: voter(id) }));
        records.extend((2..=3).map(|id| MetadataRecord::RegisterBroker(Broker { id, shards: 1, ..Broker::default() })));
        cluster.controller.apply(&records, 0).unwrap();
        cluster
    }

    /// Applies a stored downgrade of `eligible.leader.replicas.version`.
    pub(super) fn store_elr_level_0(&mut self) {
        let record = MetadataRecord::Feature { name: ELIGIBLE_LEADER_REPLICAS_VERSION.to_owned(), level: 0 };
        let offset = self.controller.image().offset + 1;
        self.controller.apply(&[record], offset).unwrap();
    }

    fn start_node(&mut self, id: i32, settings: &[(&str, i16)]) {
        let mut info = local_node_info(Version::LATEST, None);
        info.static_min_isr.extend(settings.iter().map(|(name, value)| ((*name).to_owned(), *value)));
        let announcement = node_info::NodeAnnouncement {
            id,
            directory_id: DIRECTORY,
            address: format!("n{id}:1"),
            node_info: info,
            static_defaults: BTreeMap::new(),
        };
        self.handle(ControllerRequest::AnnounceNode(announcement));
    }

    fn create_on(&mut self, name: &str, replicas: &[i32]) -> NewTopicState {
        self.create_one(NewTopic { name: name.to_owned(), ..with_assignments(&[(0, replicas)]) }).unwrap()
    }

    fn set_isr(&mut self, name: &str, isr: &[i32]) {
        let topic = self.topic(name);
        let PartitionState { leader, leader_epoch, partition_epoch, .. } = topic.partitions[0];
        let isr = isr.iter().map(|id| (*id, Uuid::ZERO)).collect();
        let change = IsrChange { leader, leader_epoch, partition_epoch, isr, flags_stale_elr: false };
        let request =
            ControllerRequest::AlterPartitions(vec![(PartitionId { topic_id: topic.id, partition: 0 }, change)]);
        assert_eq!(self.handle(request), ControllerReply::AlterPartitions(vec![Ok(())]));
    }

    /// The enforced minimum and its source. Asserts that DescribeConfigs reports the same value.
    fn min_isr(&self, name: &str) -> (usize, Source) {
        let (image, topic) = (self.controller.image(), self.topic(name));
        let min = topic.partitions[0].effective_min_isr(image.min_insync_replicas(&topic));
        let entries = describe(image, self.controller.settings(), &named(name)).unwrap();
        let entry = entries.iter().find(|entry| entry.name == MIN).unwrap();
        assert_eq!(entry.value, Some(min.to_string()));
        (min, entry.source)
    }
}

#[test]
fn the_default_is_not_an_override_and_survives_alter_configs() {
    let mut cluster = Cluster::of_four();
    let topic = NewTopic { replication_factor: 3, ..with_config("cleanup.policy", "compact") };
    let created = cluster.create_one(topic).unwrap().configs;
    let reported = Vec::from_iter(created.iter().map(|entry| (entry.value.as_deref(), entry.source)));
    assert_eq!(reported, [(Some("compact"), Source::DynamicTopic), (Some("2"), Source::Default)]);
    assert_eq!(cluster.min_isr("configured"), (2, Source::Default));
    let resources = vec![(named("configured"), vec![("retention.ms".to_owned(), Some("1000".to_owned()))])];
    cluster.handle(ControllerRequest::AlterConfigs { resources, validate_only: false });
    assert_eq!(Vec::from_iter(cluster.topic("configured").configs.keys()), ["retention.ms"]);
    assert_eq!(cluster.min_isr("configured"), (2, Source::Default));
}

#[test]
fn the_default_rises_when_a_reassignment_to_three_replicas_completes() {
    let mut cluster = Cluster::of_four();
    cluster.create_on("t", &[1]);
    cluster.create_on("__consumer_offsets", &[1]);
    let reassignments =
        vec![elections::Reassignment { topic: "t".to_owned(), partition: 0, replicas: Some(vec![1, 2, 3]) }];
    cluster.handle(ControllerRequest::Reassign { reassignments, may_change_factor: true });
    cluster.handle(ControllerRequest::MaintainPartitions);
    for name in ["t", "__consumer_offsets"] {
        assert_eq!(cluster.min_isr(name), (1, Source::Default));
        cluster.set_isr(name, &[1, 2, 3]);
        cluster.handle(ControllerRequest::MaintainPartitions);
        assert_eq!(cluster.min_isr(name), (2, Source::Default));
    }
}

#[test]
fn each_level_overrides_the_levels_below_it() {
    let mut cluster = Cluster::of_four();
    cluster.create_on("t", &[1, 2, 3]);
    cluster.create_on("__transaction_state", &[1, 2, 3]);
    (1..=3).for_each(|id| cluster.start_node(id, &[(MIN, 1), ("transaction.state.log.min.isr", 3)]));
    assert_eq!(cluster.min_isr("t"), (1, Source::StaticBroker));
    assert_eq!(cluster.min_isr("__transaction_state"), (3, Source::StaticBroker));
    cluster.start_node(3, &[(MIN, 3)]);
    assert_eq!(cluster.min_isr("t"), (3, Source::StaticBroker), "the highest static value wins");
    cluster.alter(broker(""), &[(MIN, SET, Some("1"))]).unwrap();
    assert_eq!(cluster.min_isr("t"), (1, Source::DynamicDefaultBroker));
    cluster.store_elr_level_0();
    cluster.alter(broker("1"), &[(MIN, SET, Some("3"))]).unwrap();
    assert_eq!(cluster.min_isr("t"), (3, Source::DynamicBroker));
    cluster.alter(named("t"), &[(MIN, SET, Some("2"))]).unwrap();
    assert_eq!(cluster.min_isr("t"), (2, Source::DynamicTopic));
}

#[test]
fn one_broker_cannot_lower_the_minimum_of_the_cluster() {
    let mut cluster = Cluster::of_four();
    cluster.create_on("t", &[1, 2, 3]);
    cluster.create_on("__transaction_state", &[1, 2, 3]);
    for (id, expected) in [(1, 2), (2, 2), (3, 1)] {
        cluster.start_node(id, &[(MIN, 1)]);
        assert_eq!(cluster.min_isr("t").0, expected, "after broker {id}");
    }
    for (id, expected) in [(1, 3), (2, 3), (3, 2)] {
        cluster.start_node(id, &[(MIN, 3), ("transaction.state.log.min.isr", 2)]);
        assert_eq!(cluster.min_isr("__transaction_state").0, expected, "after broker {id}");
    }
}

#[test]
fn lowering_the_minimum_clears_the_elr_in_the_same_entry() {
    let changes: [fn(&mut Cluster); 3] = [
        |cluster| cluster.start_node(4, &[]),
        |cluster| drop(cluster.handle(ControllerRequest::RemoveVoter(4, DIRECTORY))),
        |cluster| cluster.alter(broker(""), &[(MIN, SET, Some("2"))]).unwrap(),
    ];
    for lower in changes {
        let mut cluster = Cluster::of_four();
        cluster.start_node(4, &[(MIN, 3)]);
        cluster.create_on("t", &[1, 2, 3]);
        cluster.set_isr("t", &[1, 2]);
        assert_eq!(cluster.topic("t").partitions[0].elr, [3]);
        lower(&mut cluster);
        assert_eq!(cluster.min_isr("t").0, 2);
        assert!(cluster.topic("t").partitions[0].elr.is_empty());
    }
}
