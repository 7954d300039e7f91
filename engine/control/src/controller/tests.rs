use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine_metadata::acls::{
    AclBinding, AclFilter, AclRule, Operation, PatternFilter, PatternType, Permission, ResourcePattern, ResourceType,
};
use engine_metadata::brokers::{Broker, Voter};
use engine_metadata::configs::topic_configs::TopicConfig;
use engine_metadata::features::{ELIGIBLE_LEADER_REPLICAS_VERSION, METADATA_VERSION, SHARE_VERSION, local_node_info};
use engine_metadata::image::Topic;
use engine_metadata::partitions::{IsrChange, PartitionState};
use engine_metadata::records;
use engine_runtime::limits::INTERNAL_PARTITIONS;
use engine_runtime::version::Version;
use futures_lite::future::block_on;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::features::FeatureUpdate;
use super::*;

mod contests;
mod durability;
mod marks;
mod min_isr;
mod mirror_access;
mod operations;
mod placement;
mod slots;

/// A controller whose records take effect at once.
struct Cluster {
    controller: Controller,
    rng: u64,
    /// If false, [`Cluster::handle`] also completes the handovers that its request starts.
    are_leaders_stalled: bool,
}

impl Cluster {
    fn new(static_configs: &[(&str, &str)]) -> Cluster {
        let configs = static_configs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let settings = Settings::new(1, configs.collect()).expect("valid settings");
        let mut cluster = Cluster { controller: Controller::new(settings), rng: 0, are_leaders_stalled: false };
        cluster.controller =
            cluster.controller.with_records(&[super::features::version_record(Version::OLDEST_RUNNING)]);
        let broker = Broker { id: 1, shards: 1, ..Broker::default() };
        cluster.handle(ControllerRequest::RegisterBroker(broker));
        cluster
    }

    fn handle(&mut self, request: ControllerRequest) -> ControllerReply {
        let reply = self.decide(request).0;
        let image = self.controller.image();
        let nominated = image.nominations.leaders().flat_map(|leader| image.nominations.of(leader));
        let changes = Vec::from_iter(nominated.map(|id| {
            let state = image.partition(id.topic_id, id.partition).expect("a nominated partition exists");
            let PartitionState { leader, leader_epoch, partition_epoch, successor, .. } = *state;
            let isr = Vec::from_iter(successor.map(|member| (member, Uuid::ZERO)));
            (id, IsrChange { leader, leader_epoch, partition_epoch, isr, flags_stale_elr: false })
        }));
        if !changes.is_empty() && !self.are_leaders_stalled {
            self.decide(ControllerRequest::AlterPartitions(changes));
        }
        reply
    }

    /// Handles a request and applies its records. Returns the reply and the records.
    fn decide(&mut self, request: ControllerRequest) -> (ControllerReply, Vec<MetadataRecord>) {
        let rng = &mut self.rng;
        let mut random = || {
            *rng = rng.wrapping_add(0x9e37_79b9_7f4a_7c15);
            (*rng ^ (*rng >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
        };
        let Decision { records, reply, after, .. } =
            block_on(self.controller.handle(&request, &mut random, &YieldBudget::default()));
        let decoded = MetadataRecord::decode_all(records::encode_all(&records));
        let decoded = decoded.expect("the records can be decoded");
        // A partition's successor and marks are decoded as records of their own.
        let has_same_effect = || self.controller.with_records(&decoded).image() == after.image();
        assert!(decoded == records || has_same_effect(), "records survive an encoding round trip");
        let offset = self.controller.image().offset + records.len() as i64;
        self.controller = after;
        self.controller.apply(&[], offset).expect("applying no records succeeds");
        (reply.expect("the change fits into one entry"), records)
    }

    fn create(&mut self, topics: Vec<NewTopic>) -> Vec<CreatedTopic> {
        match self.handle(ControllerRequest::CreateTopics { topics, validate_only: false }) {
            ControllerReply::CreateTopics(created) => created,
            other => panic!("expected a CreateTopics reply: {other:?}"),
        }
    }

    fn create_one(&mut self, topic: NewTopic) -> Result<NewTopicState, ApiError> {
        self.create(vec![topic]).pop().expect("the reply has one result").result
    }

    fn alter(&mut self, resource: ConfigResource, changes: &[(&str, i8, Option<&str>)]) -> Result<(), ApiError> {
        let change = |(name, operation, value): &(&str, i8, Option<&str>)| ConfigChange {
            name: (*name).to_owned(),
            operation: *operation,
            value: value.map(str::to_owned),
        };
        let resources = vec![(resource, changes.iter().map(change).collect())];
        match self.handle(ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false }) {
            ControllerReply::AlterConfigs(mut altered) => altered.pop().expect("the reply has one result").1,
            other => panic!("expected an AlterConfigs reply: {other:?}"),
        }
    }

    fn topic(&self, name: &str) -> Arc<Topic> {
        self.controller.image().topic(name).expect("the topic exists").clone()
    }

    fn effective(&self, name: &str) -> TopicConfig {
        TopicConfig::resolve(
            &self.topic(name).configs,
            &self.controller.image().broker_values(&self.controller.settings),
        )
    }
}

fn topic(name: &str, partitions: i32, replication_factor: i16) -> NewTopic {
    NewTopic { name: name.to_owned(), partitions, replication_factor, ..NewTopic::default() }
}

fn with_config(name: &str, value: &str) -> NewTopic {
    NewTopic { configs: vec![(name.to_owned(), Some(value.to_owned()))], ..topic("configured", 1, 1) }
}

fn with_assignments(assignments: &[(i32, &[i32])]) -> NewTopic {
    let assignments = assignments.iter().map(|(partition, replicas)| (*partition, replicas.to_vec())).collect();
    NewTopic { assignments, ..topic("assigned", -1, -1) }
}

fn assert_error(api_error: Option<ApiError>, error: ErrorCode, message: &str) {
    assert_eq!(api_error, Some(ApiError::new(error, message)));
}

fn named(name: &str) -> ConfigResource {
    ConfigResource::Topic(name.to_owned())
}

fn broker(name: &str) -> ConfigResource {
    ConfigResource::Broker(name.to_owned())
}

const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

#[test]
fn a_large_topic_is_restored_in_repeatable_steps() {
    use engine_metadata::remote::RemotePointer;
    let mut cluster = Cluster::new(&[("remote.log.storage.system.enable", "true")]);
    let id = Uuid([7; 16]);
    let tiered = with_config("remote.storage.enable", "true");
    for partitions in [10_000, 10_000, 10_005, 10_000] {
        let pointers = [(partitions - 1, (RemotePointer { end: 9, ..RemotePointer::default() }, 3))].into();
        let step = remote::RemoteRestore::Topic { id, topic: NewTopic { partitions, ..tiered.clone() }, pointers };
        assert_eq!(cluster.handle(ControllerRequest::RestoreRemote(step)), ControllerReply::Done(Ok(())));
    }
    let topic = cluster.topic(&tiered.name);
    assert!(topic.partitions.len() == 10_005 && topic.partitions[10_004].leader_epoch > 3);
    assert_eq!([9_999, 10_004].map(|index| cluster.controller.image().remote.pointer(id, index).restored_end), [9, 9]);
}

#[test]
fn partition_limit_exempts_internal_topics() {
    let mut cluster = Cluster::new(&[]);
    cluster.controller.set_limits(MetadataLimits { partitions: INTERNAL_PARTITIONS + 10, ..MetadataLimits::NONE });
    let topic = |name: &str, partitions| NewTopic {
        name: name.to_owned(),
        partitions,
        replication_factor: 1,
        ..NewTopic::default()
    };
    let rejected = cluster.create_one(topic("t", 11)).expect_err("the topic exceeds the partition limit");
    assert_eq!(rejected.error, ErrorCode::PolicyViolation);
    assert!(rejected.message.is_some_and(|reason| reason.contains("10 more") && reason.contains("--memory")));
    let made = cluster.create(vec![topic("t", 7), topic("u", 3), topic("v", 1)]);
    assert_eq!(made.iter().map(|made| made.result.is_ok()).collect::<Vec<_>>(), [true, true, false]);
    assert!(cluster.create_one(topic("__consumer_offsets", 50)).is_ok());
    cluster.handle(ControllerRequest::DeleteTopics(vec![TopicName { name: Some("t".to_owned()), id: Uuid::ZERO }]));
    assert_eq!(cluster.controller.image().partition_count, 53);
    assert!(cluster.create_one(topic("v", 1)).is_err(), "internal partitions count towards the limit");
}

#[test]
fn an_internal_topic_cannot_take_the_partitions_of_the_others() {
    let mut cluster = Cluster::new(&[]);
    cluster.controller.set_limits(MetadataLimits { partitions: INTERNAL_PARTITIONS + 10, ..MetadataLimits::NONE });
    let rejected = cluster.create_one(topic("__share_group_state", 200, 1)).expect_err("it takes the whole reserve");
    assert_eq!(rejected.error, ErrorCode::PolicyViolation);
    for name in ["__share_group_state", "__transaction_state", "__consumer_offsets"] {
        assert!(cluster.create_one(topic(name, 50, 1)).is_ok());
    }
}

#[test]
fn a_restore_request_carries_no_settings_and_grows_no_other_topic() {
    let mut cluster = Cluster::new(&[]);
    let id = cluster.create_one(topic("t", 1, 1)).expect("the topic is created").id;
    let before = cluster.controller.image().clone();
    let config = |name: &str| MetadataRecord::BrokerConfig { broker: None, name: name.into(), value: Some("x".into()) };
    let records = [config("super.users"), config("log.retention.ms"), MetadataRecord::ProducerIds { next: i64::MAX }];
    cluster.handle(ControllerRequest::RestoreRemote(remote::RemoteRestore::Records(records::encode_all(&records))));
    let step = remote::RemoteRestore::Topic { id, topic: topic("other", 2, 1), pointers: BTreeMap::new() };
    cluster.handle(ControllerRequest::RestoreRemote(step));
    assert_eq!(*cluster.controller.image(), before);
}

#[test]
fn settings_memory_limit_blocks_only_growth() {
    let mut cluster = Cluster::new(&[]);
    for name in ["t", "u"] {
        cluster.create_one(topic(name, 1, 1)).expect("the topic is created");
    }
    let before = cluster.controller.image().setting_bytes;
    cluster.controller.set_limits(MetadataLimits { setting_bytes: (before + 2_500) / 3 * 4, ..MetadataLimits::NONE });
    let long = "0:1,".repeat(400) + "0:1";
    let throttled = "leader.replication.throttled.replicas";
    assert_eq!(cluster.alter(named("t"), &[(throttled, SET, Some(&long))]), Ok(()));
    let rejected =
        cluster.alter(named("u"), &[(throttled, SET, Some(&long))]).expect_err("the config exceeds the memory limit");
    assert_eq!(rejected.error, ErrorCode::PolicyViolation);
    assert!(rejected.message.is_some_and(|reason| reason.contains("--memory")));
    assert!(cluster.create_one(with_config("retention.ms", "1")).is_err());
    let denial = AclBinding {
        resource: ResourcePattern { kind: ResourceType::Topic, pattern: PatternType::Prefixed, name: "t".repeat(200) },
        rule: AclRule {
            principal: "User:a".into(),
            host: "*".into(),
            operation: Operation::All,
            permission: Permission::Deny,
        },
    };
    cluster.handle(ControllerRequest::CreateAcls(vec![denial.clone()]));
    assert!(cluster.controller.image().acls.contains(&denial), "ACLs can use the reserved memory");
    let pattern = PatternFilter::Any;
    let all =
        AclFilter { kind: None, name: None, pattern, principal: None, host: None, operation: None, permission: None };
    cluster.handle(ControllerRequest::DeleteAcls(vec![all]));
    assert!(cluster.create_one(topic("without", 1, 1)).is_ok(), "a topic without configs needs no config memory");
    let internal = NewTopic { name: "__consumer_offsets".to_owned(), ..with_config("cleanup.policy", "compact") };
    assert!(cluster.create_one(internal).is_ok());
    assert_eq!(cluster.alter(named("t"), &[(throttled, SET, Some("0:1"))]), Ok(()), "existing configs may shrink");
    cluster.handle(ControllerRequest::DeleteTopics(
        ["t", "__consumer_offsets"].map(|name| TopicName { name: Some(name.to_owned()), id: Uuid::ZERO }).into(),
    ));
    assert_eq!(cluster.controller.image().setting_bytes, before, "deleting topics frees their config memory");
    assert_eq!(cluster.alter(named("u"), &[(throttled, SET, Some(&long))]), Ok(()));
}

/// A request over the partition limit fails as a whole (KAFKA-17870).
#[test]
fn request_over_partition_limit_creates_nothing() {
    let mut cluster = Cluster::new(&[]);
    let made = cluster.create(vec![topic("a", 5000, 1), topic("b", 5000, 1), topic("c", 1, 1)]);
    let errors: Vec<_> = made.into_iter().map(|made| made.result.err().map(|reason| reason.error)).collect();
    assert_eq!(errors, [Some(ErrorCode::PolicyViolation); 3]);
    assert!(cluster.create(vec![topic("a", 5000, 1), topic("b", 5000, 1)]).iter().all(|made| made.result.is_ok()));
}

#[test]
fn created_topic_matches_request() {
    let mut cluster = Cluster::new(&[("num.partitions", "4")]);
    let state = cluster.create_one(topic("t1", -1, -1)).expect("the topic is created");
    assert_eq!((state.partitions, state.replication_factor), (4, 1));
    assert!(!state.id.is_zero() && !state.id.to_string().starts_with('-'));
    assert_eq!(state.configs, [], "the topic has no config overrides");
    let made = cluster.topic("t1");
    assert_eq!(made.id, state.id);
    assert_eq!(made.partitions.len(), 4);
    for partition in &made.partitions {
        assert_eq!((partition.leader, partition.leader_epoch, partition.partition_epoch), (1, 0, 0));
        assert_eq!((&partition.replicas, &partition.isr), (&vec![1], &vec![1]));
    }
    let assigned = cluster.create_one(with_assignments(&[(1, &[1]), (0, &[1])])).expect("the topic is created");
    assert_eq!((assigned.partitions, assigned.replication_factor), (2, 1));
}

#[test]
fn create_topic_errors_match_kafka() {
    let mut cluster = Cluster::new(&[]);
    cluster.create_one(topic("t1", 4, 1)).expect("the topic is created");
    cluster.create_one(topic("a.b", 1, 1)).expect("the topic is created");
    let mut rejected = |topic| cluster.create_one(topic).err();
    assert_error(
        rejected(topic("rf3", 1, 3)),
        ErrorCode::InvalidReplicationFactor,
        "Unable to replicate the partition 3 time(s): The target replication factor of 3 cannot be reached because \
         only 1 broker(s) are registered.",
    );
    assert_error(
        rejected(topic("a b", 1, 1)),
        ErrorCode::InvalidTopicException,
        "Topic name is invalid: 'a b' contains one or more characters other than ASCII alphanumerics, '.', '_' and '-'",
    );
    assert_error(
        rejected(with_config("retention.ms", "-5")),
        ErrorCode::InvalidConfig,
        "Invalid value -5 for configuration retention.ms: Value must be at least -1",
    );
    assert_error(rejected(with_config("nosuch", "1")), ErrorCode::InvalidConfig, "Unknown topic config name: nosuch");
    assert_error(rejected(topic("t1", 1, 1)), ErrorCode::TopicAlreadyExists, "Topic 't1' already exists.");
    assert_error(
        rejected(topic("a_b", 1, 1)),
        ErrorCode::InvalidTopicException,
        "Topic 'a_b' collides with existing topic: a.b",
    );
    assert_error(
        rejected(topic("__consumer.offsets", 1, 1)),
        ErrorCode::InvalidTopicException,
        "Topic '__consumer.offsets' collides with existing topic: __consumer_offsets",
    );
    assert_error(
        rejected(with_assignments(&[(0, &[9])])),
        ErrorCode::InvalidReplicaAssignment,
        "The manual partition assignment includes broker 9, but no such broker is registered.",
    );
    let mut error = |topic| cluster.create_one(topic).err().map(|api_error| api_error.error);
    assert_eq!(error(topic("none", 0, 1)), Some(ErrorCode::InvalidPartitions));
    assert_eq!(error(topic("none", 1, 0)), Some(ErrorCode::InvalidReplicationFactor));
    assert_eq!(error(topic("many", i32::MAX, 1)), Some(ErrorCode::PolicyViolation));
    assert_eq!(error(topic("", 1, 1)), Some(ErrorCode::InvalidTopicException));
    assert_eq!(error(topic("..", 1, 1)), Some(ErrorCode::InvalidTopicException));
    assert_eq!(error(topic(&"x".repeat(250), 1, 1)), Some(ErrorCode::InvalidTopicException));
    assert_eq!(error(topic("@metadata", 1, 1)), Some(ErrorCode::InvalidTopicException));
    assert_eq!(error(with_config("remote.storage.enable", "true")), Some(ErrorCode::InvalidConfig));
    assert_eq!(error(with_assignments(&[(0, &[])])), Some(ErrorCode::InvalidReplicaAssignment));
    assert_eq!(error(with_assignments(&[(0, &[1]), (0, &[1])])), Some(ErrorCode::InvalidReplicaAssignment));
    assert_eq!(error(with_assignments(&[(1, &[1])])), Some(ErrorCode::InvalidReplicaAssignment));
    let both = NewTopic { partitions: 1, ..with_assignments(&[(0, &[1])]) };
    assert_eq!(error(both), Some(ErrorCode::InvalidRequest));
    assert_eq!(error(topic(&"x".repeat(249), 1, 1)), None);
}

#[test]
fn topics_in_one_request_are_independent() {
    let mut cluster = Cluster::new(&[]);
    let topics = vec![topic("c.d", 1, 1), topic("twice", 1, 1), topic("c_d", 1, 1), topic("twice", 2, 1)];
    let created = cluster.create(topics);
    let names: Vec<_> = created.iter().map(|topic| (topic.name.as_str(), topic.result.is_ok())).collect();
    assert_eq!(names, [("c.d", true), ("twice", false), ("c_d", true)]);
    assert_error(created[1].result.clone().err(), ErrorCode::InvalidRequest, "Duplicate topic name.");
    assert_eq!(cluster.controller.image().topics.size(), 2);
}

#[test]
fn validate_only_changes_nothing() {
    let mut cluster = Cluster::new(&[]);
    let before = cluster.controller.image().clone();
    let request = ControllerRequest::CreateTopics { topics: vec![topic("vo", 2, -1)], validate_only: true };
    let ControllerReply::CreateTopics(created) = cluster.handle(request) else { panic!("unexpected reply type") };
    let state = created[0].result.clone().expect("a valid topic");
    assert_eq!((state.id, state.partitions, state.replication_factor), (Uuid::ZERO, 2, 1));
    assert_eq!(*cluster.controller.image(), before);
}

#[test]
fn recreated_topic_gets_new_id() {
    let mut cluster = Cluster::new(&[]);
    let first = cluster.create_one(with_config("retention.ms", "7")).expect("the topic is created").id;
    let mut delete = |topics: Vec<TopicName>| match cluster.handle(ControllerRequest::DeleteTopics(topics)) {
        ControllerReply::DeleteTopics(deleted) => deleted,
        other => panic!("expected a DeleteTopics reply: {other:?}"),
    };
    let by_name = |name: &str| TopicName { name: Some(name.to_owned()), id: Uuid::ZERO };
    let by_id = |id| TopicName { name: None, id };
    let error = |deleted: &DeletedTopic| deleted.result.as_ref().err().map(|api_error| api_error.error);

    let deleted = delete(vec![by_name("nope"), by_id(Uuid([9; 16])), by_id(Uuid::ZERO)]);
    let errors: Vec<_> = deleted.iter().map(error).collect();
    let expected = [ErrorCode::UnknownTopicOrPartition, ErrorCode::UnknownTopicId, ErrorCode::InvalidRequest];
    assert_eq!(errors, expected.map(Some));
    let twice = delete(vec![by_name("configured"), by_id(first)]);
    assert!(twice.iter().all(|deleted| error(deleted) == Some(ErrorCode::InvalidRequest)));
    let deleted = delete(vec![by_id(first)]);
    assert_eq!((deleted[0].name.as_deref(), error(&deleted[0])), (Some("configured"), None));

    let second = cluster.create_one(topic("configured", 1, 1)).expect("the topic is created").id;
    assert_ne!(first, second);
    assert_eq!(cluster.topic("configured").configs, BTreeMap::new());
    assert_eq!(cluster.controller.image().topics.size(), 1);
}

#[test]
fn topic_deletion_can_be_disabled() {
    let mut cluster = Cluster::new(&[("delete.topic.enable", "false")]);
    let id = cluster.create_one(topic("t1", 1, 1)).expect("the topic is created").id;
    let request = ControllerRequest::DeleteTopics(vec![TopicName { name: None, id }]);
    let ControllerReply::DeleteTopics(deleted) = cluster.handle(request) else { panic!("unexpected reply type") };
    assert_eq!(deleted[0].result, Err(ApiError::plain(ErrorCode::TopicDeletionDisabled)));
    cluster.topic("t1");
}

#[test]
fn partitions_only_grow() {
    let mut cluster = Cluster::new(&[]);
    cluster.create_one(topic("t1", 4, 1)).expect("the topic is created");
    let mut grow = |name: &str, count, assignments: Option<Vec<Vec<i32>>>| {
        let topics = vec![NewPartitions { name: name.to_owned(), count, assignments }];
        match cluster.handle(ControllerRequest::CreatePartitions { topics, validate_only: false }) {
            ControllerReply::CreatePartitions(mut grown) => grown.pop().expect("the reply has one result").1.err(),
            other => panic!("expected a CreatePartitions reply: {other:?}"),
        }
    };
    assert_error(
        grow("t1", 1, None),
        ErrorCode::InvalidPartitions,
        "The topic t1 currently has 4 partition(s); 1 would not be an increase.",
    );
    assert_error(grow("t1", 4, None), ErrorCode::InvalidPartitions, "Topic already has 4 partition(s).");
    assert_error(
        grow("t1", 6, Some(vec![vec![1]])),
        ErrorCode::InvalidReplicaAssignment,
        "Attempted to add 2 additional partition(s), but only 1 assignment(s) were specified.",
    );
    assert_eq!(grow("nope", 5, None), Some(ApiError::plain(ErrorCode::UnknownTopicOrPartition)));
    assert_eq!(grow("t1", i32::MAX, None).map(|api_error| api_error.error), Some(ErrorCode::PolicyViolation));
    assert_eq!(grow("t1", 6, None), None);
    assert_eq!(grow("t1", 7, Some(vec![vec![1]])), None);
    assert_eq!(cluster.topic("t1").partitions.len(), 7);
}

#[test]
fn topic_configs_alter_incrementally() {
    let mut cluster = Cluster::new(&[]);
    cluster.create_one(topic("t1", 1, 1)).expect("the topic is created");
    let t1 = || named("t1");
    assert_error(
        cluster.alter(t1(), &[("segment.bytes", SET, Some("10"))]).err(),
        ErrorCode::InvalidConfig,
        "Invalid value 10 for configuration segment.bytes: Value must be at least 1048576",
    );
    assert_error(
        cluster.alter(t1(), &[("segment.bytes", APPEND, Some("10"))]).err(),
        ErrorCode::InvalidConfig,
        "Can't APPEND to key segment.bytes because its type is not LIST.",
    );
    assert_error(
        cluster.alter(named("nope"), &[("segment.bytes", SET, Some("10000000"))]).err(),
        ErrorCode::UnknownTopicOrPartition,
        "The topic 'nope' does not exist.",
    );
    assert_error(
        cluster.alter(t1(), &[("retention.ms", SET, Some("1")), ("retention.ms", SET, Some("2"))]).err(),
        ErrorCode::InvalidRequest,
        "Error due to duplicate config keys",
    );
    assert_error(
        cluster.alter(t1(), &[("retention.ms", SET, None)]).err(),
        ErrorCode::InvalidRequest,
        "Null value not supported for : retention.ms",
    );
    cluster.alter(t1(), &[("cleanup.policy", APPEND, Some("compact"))]).expect("the list edit succeeds");
    assert_eq!(cluster.topic("t1").configs["cleanup.policy"], "delete,compact");
    assert!(cluster.effective("t1").compact && cluster.effective("t1").delete);
    cluster.alter(t1(), &[("cleanup.policy", SUBTRACT, Some("delete"))]).expect("the list edit succeeds");
    assert!(!cluster.effective("t1").delete);
    cluster.alter(t1(), &[("cleanup.policy", DELETE, None), ("retention.ms", SET, Some("9"))]).expect("valid changes");
    let t1 = cluster.topic("t1");
    assert_eq!(t1.configs, BTreeMap::from([("retention.ms".to_owned(), "9".to_owned())]));
    let effective = cluster.effective("t1");
    assert_eq!((effective.compact, effective.retention_ms), (false, 9));

    // One invalid change rejects all changes to its resource.
    let changes = [("retention.ms", SET, Some("8")), ("nosuch", SET, Some("1"))];
    assert_error(
        cluster.alter(named("t1"), &changes).err(),
        ErrorCode::InvalidConfig,
        "Unknown topic config name: nosuch",
    );
    assert_eq!(cluster.effective("t1").retention_ms, 9);
}

#[test]
fn alter_configs_replaces_all() {
    let mut cluster = Cluster::new(&[]);
    let configs =
        vec![("retention.ms".to_owned(), Some("5".to_owned())), ("flush.ms".to_owned(), Some("6".to_owned()))];
    cluster.create_one(NewTopic { configs, ..topic("t1", 1, 1) }).expect("the topic is created");
    let resources = vec![(named("t1"), vec![("segment.ms".to_owned(), Some("70".to_owned()))])];
    let reply = cluster.handle(ControllerRequest::AlterConfigs { resources, validate_only: false });
    assert_eq!(reply, ControllerReply::AlterConfigs(vec![(named("t1"), Ok(()))]));
    let t1 = cluster.topic("t1");
    assert_eq!(t1.configs, BTreeMap::from([("segment.ms".to_owned(), "70".to_owned())]));
    let effective = cluster.effective("t1");
    assert_eq!((effective.segment_ms, effective.retention_ms), (70, 604_800_000));
}

#[test]
fn topics_inherit_broker_configs() {
    let mut cluster = Cluster::new(&[("log.retention.hours", "1")]);
    cluster.create_one(topic("t1", 1, 1)).expect("the topic is created");
    assert_eq!(cluster.effective("t1").retention_ms, 3_600_000);
    assert_error(
        cluster.alter(broker("1"), &[("node.id", SET, Some("9"))]).err(),
        ErrorCode::InvalidRequest,
        "Cannot update these configs dynamically: Set(node.id)",
    );
    assert_error(
        cluster.alter(broker("2"), &[("log.retention.ms", SET, Some("9"))]).err(),
        ErrorCode::InvalidRequest,
        "Unexpected broker id, expected 1, but received 2",
    );
    for name in ["", "1"] {
        let rejected = cluster
            .alter(broker(name), &[("log.retention.ms", SET, Some("0"))])
            .expect_err("a retention of 0 is rejected");
        assert_eq!(rejected.error, ErrorCode::InvalidRequest);
    }
    cluster
        .alter(broker(""), &[("log.retention.ms", SET, Some("20"))])
        .expect("a dynamic broker config can be altered");
    assert_eq!(cluster.effective("t1").retention_ms, 20);
    cluster
        .alter(broker("1"), &[("log.retention.ms", SET, Some("30"))])
        .expect("a dynamic broker config can be altered");
    assert_eq!(cluster.effective("t1").retention_ms, 30);
    cluster.alter(named("t1"), &[("retention.ms", SET, Some("40"))]).expect("a topic config can be altered");
    assert_eq!(cluster.effective("t1").retention_ms, 40);
    cluster.alter(named("t1"), &[("retention.ms", DELETE, None)]).expect("a topic config can be altered");
    cluster.alter(broker("1"), &[("log.retention.ms", DELETE, None)]).expect("a dynamic broker config can be altered");
    cluster.alter(broker(""), &[("log.retention.ms", DELETE, None)]).expect("a dynamic broker config can be altered");
    assert_eq!(cluster.effective("t1").retention_ms, 3_600_000);
    assert_eq!(cluster.controller.image().broker_configs, BTreeMap::new());
}

#[test]
fn custom_configs_are_stored_as_sensitive() {
    let mut cluster = Cluster::new(&[]);
    for resource in ["", "1"] {
        cluster.alter(broker(resource), &[("plugin.secret", SET, Some("x"))]).expect("a custom config is accepted");
    }
    for name in ["listener.name.x.ssl.kind", "ssl.truststore.type", "security.inter.broker.protocol", "log.retenion.ms"]
    {
        let reason = format!("Cannot update these configs dynamically: Set({name})");
        assert_error(cluster.alter(broker("1"), &[(name, SET, Some("x"))]).err(), ErrorCode::InvalidRequest, &reason);
    }
    let settings = Settings::new(1, BTreeMap::new()).expect("valid settings");
    for (resource, levels) in [("", 1), ("1", 2)] {
        let entries =
            describe(cluster.controller.image(), &settings, &broker(resource)).expect("the broker can be described");
        let shown = entries.iter().find(|entry| entry.name == "plugin.secret").expect("the custom config is listed");
        assert_eq!((shown.value.as_deref(), shown.is_sensitive, shown.synonyms.len()), (None, true, levels));
    }
    cluster.alter(broker("1"), &[("plugin.secret", DELETE, None)]).expect("a custom config can be deleted");
    assert_eq!(cluster.controller.image().broker_configs, BTreeMap::new());
}

#[test]
fn producer_id_blocks_do_not_overlap() {
    let mut cluster = Cluster::new(&[]);
    let mut next = 0;
    for count in [1000, 1, -3, i32::MAX] {
        let reply = cluster.handle(ControllerRequest::AllocateProducerIds { count });
        let ControllerReply::AllocateProducerIds(Ok(mut block)) = reply else { panic!("unexpected reply type") };
        assert_eq!(block.first, next);
        next += i64::from(block.count);
        assert!((1..=producer_ids::MAX_BLOCK).contains(&block.count));
        assert_eq!(block.take(), Some(block.first - 1));
    }
    assert_eq!(cluster.controller.image().next_producer_id, next);
}

#[test]
fn image_round_trips_through_records() {
    let mut cluster = Cluster::new(&[("num.partitions", "3")]);
    let bootstrap = cluster.controller.bootstrap_records(|| Uuid([77; 16]), Some("orders"));
    cluster.controller.apply(&bootstrap, 0).expect("the bootstrap records apply");
    assert_eq!(cluster.controller.image().cluster_id, "orders");
    assert_eq!(cluster.controller.image().instance_id.len(), 22);
    assert_eq!(cluster.controller.bootstrap_records(|| Uuid([78; 16]), None), []);
    cluster.create(vec![topic("t1", -1, -1), topic("t2", 7, 1), with_config("durability", "relaxed")]);
    cluster
        .alter(broker(""), &[("log.segment.bytes", SET, Some("2000000"))])
        .expect("a dynamic broker config can be altered");
    cluster.alter(broker("1"), &[("log.roll.ms", SET, Some("1234"))]).expect("a dynamic broker config can be altered");
    cluster.handle(ControllerRequest::AllocateProducerIds { count: 5 });
    let image = cluster.controller.image();
    assert!(cluster.effective("configured").durability_relaxed);

    let mut again = Cluster::new(&[("num.partitions", "3")]);
    again.controller.apply(&image.to_records(), image.offset).expect("the image's snapshot records apply");
    assert_eq!(again.controller.image(), image);
}

#[test]
fn only_a_removed_voter_can_be_unregistered() {
    let mut cluster = Cluster::new(&[]);
    let voter = Voter { directory_id: Uuid([2; 16]), address: "host:9093".to_owned() };
    let records = Vec::from([1, 2, 3].map(|id| MetadataRecord::Voter { id, voter: Some(voter.clone()) }));
    cluster.controller.apply(&records, 9).expect("the records apply");
    let unregister = |cluster: &mut Cluster, id| match cluster.handle(ControllerRequest::UnregisterController(id)) {
        ControllerReply::Done(result) => result.err().map(|rejected| rejected.error),
        other => panic!("expected a Done reply: {other:?}"),
    };
    assert_eq!(unregister(&mut cluster, 2), Some(ErrorCode::InvalidRequest));
    assert_eq!(unregister(&mut cluster, 7), Some(ErrorCode::ControllerIdNotRegistered));
    cluster.handle(ControllerRequest::RemoveVoter(2, voter.directory_id));
    let (image, mut again) = (cluster.controller.image().clone(), Cluster::new(&[]));
    again.controller.apply(&image.to_records(), image.offset).expect("the image's snapshot records apply");
    assert_eq!(unregister(&mut again, 2), None);
    assert_eq!(unregister(&mut again, 2), Some(ErrorCode::ControllerIdNotRegistered));
    cluster.handle(ControllerRequest::AddVoter(2, voter));
    assert!(cluster.controller.image().removed_controllers.is_empty());
}

#[test]
fn feature_level_requires_support_of_all_nodes() {
    let (mut cluster, directory_id) = (Cluster::new(&[]), Uuid([2; 16]));
    let voters = [1, 2].map(|id| MetadataRecord::Voter {
        id,
        voter: Some(Voter { directory_id: Uuid([id as u8; 16]), address: "old:9093".to_owned() }),
    });
    let disabled = MetadataRecord::Feature { name: SHARE_VERSION.to_owned(), level: 0 };
    cluster.controller.apply(&[&voters[..], &[disabled]].concat(), 2).expect("the records apply");
    let mut node_info = local_node_info(Version::LATEST, None);
    node_info.features.remove(SHARE_VERSION);
    let announcement = node_info::NodeAnnouncement {
        id: 2,
        directory_id,
        address: "new:9093".to_owned(),
        node_info,
        static_defaults: BTreeMap::new(),
    };
    let wrong_directory = node_info::NodeAnnouncement { directory_id: Uuid([3; 16]), ..announcement.clone() };
    assert_eq!(cluster.decide(ControllerRequest::AnnounceNode(wrong_directory)).1, []);
    cluster.handle(ControllerRequest::AnnounceNode(announcement.clone()));
    let image = cluster.controller.image().clone();
    assert_eq!((&*image.voters[&2].address, announcement.records_to_update(&image)), ("new:9093", Vec::new()));
    let mut again = Cluster::new(&[]);
    again.controller.apply(&image.to_records(), image.offset).expect("the image's snapshot records apply");
    assert_eq!(again.controller.image(), &image);

    let updates = vec![FeatureUpdate { name: SHARE_VERSION.to_owned(), level: 1, upgrade_type: 1 }];
    let raise = ControllerRequest::UpdateFeatures { updates, validate_only: false };
    let reason = "Invalid update version 1 for feature share.version. Controller 2 does not support this feature.";
    let api_error = ApiError::new(ErrorCode::InvalidUpdateVersion, reason);
    assert_eq!(cluster.handle(raise.clone()), ControllerReply::UpdateFeatures(Err(api_error)));
    cluster.handle(ControllerRequest::RemoveVoter(2, directory_id));
    assert_eq!(cluster.handle(raise), ControllerReply::UpdateFeatures(Ok(())));
}

/// Enough items that a quadratic algorithm would take minutes.
const MANY: usize = 100_000;

/// Returns `MANY` distinct names, and one name repeated `MANY` times.
fn many_names() -> [Vec<String>; 2] {
    [(0..MANY).map(|at| format!("many.names_{at}")).collect(), vec!["the.same_name".to_owned(); MANY]]
}

#[test]
#[ignore = "long"]
fn many_topics_are_created_and_deleted_in_linear_time() {
    for names in many_names() {
        let mut cluster = Cluster::new(&[]);
        let distinct: BTreeSet<&String> = names.iter().collect();
        let results = cluster.create(names.iter().map(|name| topic(name, 1, 1)).collect());
        assert_eq!(results.len(), distinct.len(), "one result per distinct name");
        assert!(results.iter().all(|created| created.result.is_err()), "excessive and duplicate topics are rejected");
        // The maximum that one request may create.
        let few = &names[..topics::MAX_PARTITIONS_PER_REQUEST];
        let expected = distinct.len().min(few.len());
        let results = cluster.create(few.iter().map(|name| topic(name, 1, 1)).collect());
        let made = results.iter().filter(|created| created.result.is_ok()).count();
        assert_eq!((results.len(), made), (expected, if distinct.len() == 1 { 0 } else { few.len() }));

        // Each of these names collides with a topic created above, if any was.
        let topics = few.iter().map(|name| topic(&name.replace('_', "."), 1, 1)).collect();
        let request = ControllerRequest::CreateTopics { topics, validate_only: true };
        let ControllerReply::CreateTopics(results) = cluster.handle(request) else { panic!("unexpected reply type") };
        let collide = |created: &&CreatedTopic| {
            created.result.as_ref().is_err_and(|api_error| api_error.error == ErrorCode::InvalidTopicException)
        };
        assert_eq!((results.len(), results.iter().filter(collide).count()), (expected, made));

        let grow = |name: &String| NewPartitions { name: name.clone(), count: 2, assignments: None };
        let request =
            ControllerRequest::CreatePartitions { topics: names.iter().map(grow).collect(), validate_only: true };
        let ControllerReply::CreatePartitions(results) = cluster.handle(request) else {
            panic!("unexpected reply type")
        };
        let grown = results.iter().filter(|(_, result)| result.is_ok()).count();
        assert_eq!((results.len(), grown), (distinct.len(), made));

        let by_name = |name: &String| TopicName { name: Some(name.clone()), ..TopicName::default() };
        let request = ControllerRequest::DeleteTopics(names.iter().map(by_name).collect());
        let ControllerReply::DeleteTopics(results) = cluster.handle(request) else { panic!("unexpected reply type") };
        assert_eq!((results.len(), results.iter().filter(|deleted| deleted.result.is_ok()).count()), (MANY, made));
        assert_eq!(
            cluster.controller.image().colliding_topic("many_names.0"),
            None,
            "a deleted topic causes no collision"
        );
    }
}

/// Uses 200,000 topics of five partitions each.
#[test]
#[ignore = "long"]
fn million_partition_image_updates_cheaply_and_round_trips() {
    const REQUESTS: usize = 100;
    const TOPICS: usize = 2_000;
    let baseline = Cluster::new(&[]).decide(one_more()).1.len();
    let mut cluster = Cluster::new(&[]);
    for request in 0..REQUESTS {
        let made = cluster.create((0..TOPICS).map(|at| topic(&format!("many-{request}-{at}"), 5, 1)).collect());
        assert!(made.iter().all(|made| made.result.is_ok()));
    }
    let before = cluster.controller.image().clone();
    assert_eq!(before.partition_count, 1_000_000);
    assert_eq!(cluster.decide(one_more()).1.len(), baseline, "the record count does not depend on the cluster size");
    let image = cluster.controller.image();
    let is_shared = |(id, topic): (&Uuid, &Arc<Topic>)| Arc::ptr_eq(topic, &image.topics[id]);
    assert!(before.topics.iter().all(is_shared), "consecutive images share unchanged topics");

    let records =
        MetadataRecord::decode_all(records::encode_all(&image.to_records())).expect("the snapshot records decode");
    let mut again = Cluster::new(&[]);
    again.controller.apply(&records, image.offset).expect("the image's snapshot records apply");
    assert!(again.controller.image() == image);
}

fn one_more() -> ControllerRequest {
    ControllerRequest::CreateTopics { topics: vec![topic("one.more", 3, 1)], validate_only: false }
}

#[test]
#[ignore = "long"]
fn many_resources_are_altered_in_linear_time() {
    for names in many_names() {
        let mut cluster = Cluster::new(&[]);
        let distinct = names.iter().collect::<BTreeSet<&String>>().len();
        let change = ConfigChange {
            name: "share.record.lock.duration.ms".to_owned(),
            operation: 0,
            value: Some("20000".to_owned()),
        };
        let resources = names.iter().map(|name| (ConfigResource::Group(name.clone()), vec![change.clone()])).collect();
        let request = ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false };
        let ControllerReply::AlterConfigs(results) = cluster.handle(request) else { panic!("unexpected reply type") };
        let altered = results.iter().filter(|(_, result)| result.is_ok()).count();
        assert_eq!((results.len(), altered), (distinct, if distinct == 1 { 0 } else { MANY }));

        let update = |name: &String| FeatureUpdate { name: name.clone(), level: 1, upgrade_type: 1 };
        let updates = names.iter().map(update).collect();
        let request = ControllerRequest::UpdateFeatures { updates, validate_only: false };
        let ControllerReply::UpdateFeatures(rejected) = cluster.handle(request) else {
            panic!("unexpected reply type")
        };
        assert_eq!(rejected.expect_err("an unknown feature is rejected").error, ErrorCode::InvalidUpdateVersion);
    }
    // Setting a feature to its current level is valid, but listing it twice is not.
    let same = FeatureUpdate { name: METADATA_VERSION.to_owned(), level: 33, upgrade_type: 1 };
    let request = ControllerRequest::UpdateFeatures { updates: vec![same; MANY], validate_only: false };
    let ControllerReply::UpdateFeatures(rejected) = Cluster::new(&[]).handle(request) else {
        panic!("unexpected reply type")
    };
    assert_eq!(rejected.expect_err("a duplicate feature is rejected").error, ErrorCode::InvalidRequest);
}

#[test]
fn long_lists_are_edited_in_linear_time() {
    const LIST: &str = "leader.replication.throttled.replicas";
    let mut cluster = Cluster::new(&[]);
    cluster.create_one(topic("t", 1, 1)).expect("the topic is created");
    let list = |range: std::ops::Range<usize>| range.map(|at| format!("{at}:1")).collect::<Vec<_>>().join(",");
    let (append, subtract) = (2, 3);
    // A stored value is limited to 32,767 bytes, but the list to subtract may be as long as the request.
    let count = 4_000;
    for (operation, range, expected) in [
        (append, 0..count, list(0..count)),
        (append, count / 2..count + 10, list(0..count + 10)),
        (subtract, 10..count, format!("{},{}", list(0..10), list(count..count + 10))),
        (subtract, 0..MANY, String::new()),
    ] {
        let change = [(LIST, operation, Some(&*list(range)))];
        cluster.alter(ConfigResource::Topic("t".to_owned()), &change).expect("the list edit succeeds");
        assert_eq!(cluster.topic("t").configs[LIST], expected);
    }
}

#[test]
fn min_insync_replicas_is_cluster_wide_with_elr() {
    let mut cluster = Cluster::new(&[("min.insync.replicas", "2")]);
    let bootstrap = cluster.controller.bootstrap_records(|| Uuid([77; 16]), None);
    cluster.controller.apply(&bootstrap, 0).expect("the bootstrap records apply");
    let name = "min.insync.replicas";
    for (operation, value) in [(SET, Some("1")), (DELETE, None)] {
        let rejected = cluster
            .alter(broker("1"), &[(name, operation, value)])
            .expect_err("a per-broker value is rejected while ELR is enabled");
        assert_eq!(rejected.error, ErrorCode::InvalidConfig);
    }
    cluster.alter(broker(""), &[(name, SET, Some("3"))]).expect("the cluster default can be changed");
    let rejected = cluster
        .alter(broker(""), &[(name, DELETE, None)])
        .expect_err("the cluster default cannot be removed while ELR is enabled");
    assert_eq!(rejected.error, ErrorCode::InvalidConfig);

    let level = |level, upgrade_type| {
        let name = ELIGIBLE_LEADER_REPLICAS_VERSION.to_owned();
        let updates = vec![features::FeatureUpdate { name, level, upgrade_type }];
        ControllerRequest::UpdateFeatures { updates, validate_only: false }
    };
    assert!(matches!(cluster.handle(level(0, 2)), ControllerReply::UpdateFeatures(Err(_))));
    cluster.store_elr_level_0();
    cluster.alter(broker("1"), &[(name, SET, Some("1"))]).expect("a per-broker value is allowed without ELR");
    cluster.alter(broker(""), &[(name, DELETE, None)]).expect("the cluster default can be removed without ELR");
    assert_eq!(cluster.handle(level(1, 1)), ControllerReply::UpdateFeatures(Ok(())));
    assert!(cluster.controller.image().cluster_configs.is_empty());
    assert!(!cluster.controller.image().broker_configs.values().any(|configs| configs.contains_key(name)));
}

#[test]
fn error_messages_truncate_long_names() {
    let name = "ü".repeat(16_000);
    let update = FeatureUpdate { name: name.clone(), level: 1, upgrade_type: 1 };
    let request = ControllerRequest::UpdateFeatures { updates: vec![update], validate_only: false };
    let ControllerReply::UpdateFeatures(rejected) = Cluster::new(&[]).handle(request) else {
        panic!("unexpected reply type")
    };
    let image = MetadataImage::default();
    let errors = [
        rejected,
        elections::elect(&image, elections::ElectionType::Preferred, &name, 0).map(drop),
        elections::reassign(
            &image,
            &engine_metadata::configs::topic_policy::TopicRules::of(&image),
            &elections::Reassignment { topic: name.clone(), partition: 0, replicas: None },
            false,
        )
        .map(drop),
    ];
    for rejected in errors {
        let message = rejected.expect_err("an unknown name is rejected").message.expect("the error has a message");
        assert!(message.contains("üüü") && message.len() < 400, "{message}");
    }
}

/// Formats a record for the golden file, with topic names in place of ids.
fn format_record(record: &MetadataRecord, name_of: impl Fn(&Uuid) -> String) -> String {
    match record {
        MetadataRecord::Topic { name, .. } => format!("topic {name}"),
        MetadataRecord::Partition { topic_id, partition, state } => {
            let PartitionState { leader, leader_epoch, replicas, .. } = state;
            format!("partition {}-{partition} leader {leader}/{leader_epoch} replicas {replicas:?}", name_of(topic_id))
        }
        MetadataRecord::RemoveTopic { id } => format!("remove {}", name_of(id)),
        MetadataRecord::TopicConfig { topic_id, name, value } => {
            format!("config of {}: {name} {}", name_of(topic_id), value.as_deref().unwrap_or("unset"))
        }
        other => format!("{other:?}"),
    }
}

#[test]
fn decisions_match_golden_file() {
    let mut cluster = Cluster::new(&[]);
    engine_runtime::golden::check(include_str!("golden.txt"), |line| {
        let words: Vec<&str> = line.split(' ').collect();
        let number = |word: &str| word.parse().expect("the argument is a number");
        let request = match words[..] {
            ["create", name, partitions, ref configs @ ..] => {
                let setting = |text: &&str| {
                    text.split_once('=').map(|(name, value)| (name.to_owned(), Some(value.to_owned()))).expect("k=v")
                };
                let configs = configs.iter().map(setting).collect();
                let topic = NewTopic { configs, ..topic(name, number(partitions), -1) };
                ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false }
            }
            ["delete", name] => {
                ControllerRequest::DeleteTopics(vec![TopicName { name: Some(name.to_owned()), id: Uuid::ZERO }])
            }
            ["grow", name, count] => {
                let new = NewPartitions { name: name.to_owned(), count: number(count), assignments: None };
                ControllerRequest::CreatePartitions { topics: vec![new], validate_only: false }
            }
            _ => panic!("unknown command: {line}"),
        };
        let before = cluster.controller.image().clone();
        let (reply, records) = cluster.decide(request);
        let rejected = match reply {
            ControllerReply::CreateTopics(created) => created[0].result.as_ref().err().cloned(),
            ControllerReply::DeleteTopics(deleted) => deleted[0].result.as_ref().err().cloned(),
            ControllerReply::CreatePartitions(grown) => grown[0].1.as_ref().err().cloned(),
            other => panic!("unexpected reply: {other:?}"),
        };
        let after = cluster.controller.image();
        let name_of = |id: &Uuid| {
            let topic = after.topics.get(id).or_else(|| before.topics.get(id));
            topic.expect("records refer to existing topics").name.clone()
        };
        let response = rejected.map_or_else(
            || "done".to_owned(),
            |api_error| format!("{}: {}", api_error.error.name(), api_error.message.unwrap_or_default()),
        );
        let records = records.iter().map(|record| format!("  {}", format_record(record, name_of)));
        std::iter::once(format!("{line}: {response}")).chain(records).collect()
    });
}
