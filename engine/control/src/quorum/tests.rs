//! Tests of a single node's quorum member. `engine/tests/cluster` tests quorums of several nodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::brokers::Broker;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_runtime::io::{Class, Io};
use engine_runtime::link::{golden, samples};
use wire::protocol::{ErrorCode, Uuid};

use super::member::{Member, MemberConfig};
use super::storage::metadata_log::MetadataLog;
use super::*;
use crate::controller::sessions::SessionTiming;
use crate::controller::{ControllerReply, ControllerRequest, MetadataLimits, NewTopic, ProducerIds, TopicName};

const DIRECTORY: &str = "/@metadata";

/// Node 1 in a simulation of its own.
struct Node {
    world: Rc<World>,
    id: NodeId,
    member: Rc<Member>,
    /// The reason why the member has stopped.
    failure: Rc<RefCell<Option<String>>>,
}

impl Node {
    fn new(seed: u64) -> Node {
        let world = Rc::new(World::new(seed, Faults::none()));
        Node { id: world.add_node(), world, member: Rc::default(), failure: Rc::default() }
    }

    /// Kills the node and runs a new member, with the ids in `controllers` as `--controllers`.
    fn open(&mut self, controllers: &[i32]) -> Result<(), String> {
        self.crash(CrashKind::Kill);
        let address = SocketAddr::new(self.world.address(self.id), 9093);
        let config = MemberConfig {
            compile_pattern: engine_metadata::configs::topic_policy::patterns::NO_PATTERNS,
            directory: DIRECTORY.into(),
            controllers: controllers.iter().map(|id| (*id, address.to_string())).collect(),
            bootstrap_servers: Vec::new(),
            initial_records: Vec::new(),
            directory_alias: None,
            cluster_id: None,
            listen: controllers.first().map(|_| address),
            trust: Default::default(),
            settings: Settings::new(1, BTreeMap::new()).expect("the default settings must be valid"),
            timing: SessionTiming::default(),
            limits: MetadataLimits::NONE,
            max_unauthenticated: 64,
            snapshot_after_bytes: None,
        };
        self.member = Rc::default();
        let io = self.world.io(self.id, 0);
        let run = self.member.clone().run(io.clone(), config);
        let failure = self.failure.clone();
        io.spawn(Class::Foreground, async move {
            let error = run.await.err();
            failure.replace(error.map(|error| error.to_string()));
        });
        let is_over = || self.member.last_controller_contact().is_some() || self.failure.borrow().is_some();
        assert!(self.world.run_until(Duration::from_secs(10), is_over), "the member must start or fail");
        self.failure.take().map_or(Ok(()), Err)
    }

    /// Starts as a single node and registers the broker, as startup does.
    fn start(&mut self) {
        self.open(&[]).expect("a single node must start");
        self.request(ControllerRequest::RegisterBroker(Broker { id: 1, shards: 1, ..Broker::default() }));
    }

    fn crash(&self, kind: CrashKind) {
        if self.world.is_running(self.id) {
            self.world.crash(self.id, kind);
            self.world.run_for(Duration::from_secs(1));
        }
    }

    /// Sends all `requests` at once, and waits for their replies.
    fn request_all(&self, requests: Vec<ControllerRequest>) -> Vec<ControllerReply> {
        let member = self.member.clone();
        self.world.block_on(self.id, async move |io: Io| {
            let pending: Vec<_> = requests.into_iter().map(|request| member.request(&io, request)).collect();
            let mut replies = Vec::new();
            for reply in pending {
                replies.push(reply.await.expect("every request must get a reply"));
            }
            replies
        })
    }

    fn request(&self, request: ControllerRequest) -> ControllerReply {
        self.request_all(vec![request]).remove(0)
    }

    /// Returns the metadata without its offset, which every election advances.
    fn content(&self) -> Vec<MetadataRecord> {
        self.member.image().to_records()
    }

    fn log_file(&self) -> Vec<u8> {
        self.world.file_content(self.id, &Path::new(DIRECTORY).join("log-a")).expect("the metadata log must exist")
    }
}

fn create(name: &str, partitions: i32) -> ControllerRequest {
    let topic = NewTopic { name: name.to_owned(), partitions, replication_factor: 1, ..NewTopic::default() };
    ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false }
}

fn delete(name: &str) -> ControllerRequest {
    ControllerRequest::DeleteTopics(vec![TopicName { name: Some(name.to_owned()), id: Uuid::ZERO }])
}

fn ids(reply: &ControllerReply) -> ProducerIds {
    match reply {
        ControllerReply::AllocateProducerIds(Ok(ids)) => *ids,
        other => panic!("expected a block of producer ids, got {other:?}"),
    }
}

fn error_of(reply: &ControllerReply) -> ErrorCode {
    let error = match reply {
        ControllerReply::CreateTopics(created) => created[0].result.as_ref().err(),
        ControllerReply::DeleteTopics(deleted) => deleted[0].result.as_ref().err(),
        other => panic!("expected a reply about a topic, got {other:?}"),
    };
    error.map_or(ErrorCode::None, |error| error.error)
}

#[test]
fn requests_of_one_entry_see_each_other() {
    let mut node = Node::new(1);
    node.start();
    let offset = node.member.image().offset;
    let replies = node.request_all(vec![create("a", 2), create("a", 3), delete("a"), create("a", 5), create("b", 1)]);
    let is_ok = |reply| error_of(reply) == ErrorCode::None;
    assert_eq!(Vec::from_iter(replies.iter().map(is_ok)), [true, false, true, true, true]);
    let image = node.member.image();
    assert_eq!(image.topic("a").expect("topic 'a' must exist").partitions.len(), 5);
    assert_eq!((image.offset, image.cluster_id.len()), (offset + 1, 22));
}

#[test]
fn only_changes_touch_the_disk_and_they_wait_for_no_timer() {
    let mut node = Node::new(1);
    let began = node.world.now();
    node.start();
    node.request(create("first", 1));
    node.request(create("second", 1));
    let took = node.world.now().since(began);
    assert!(took < Duration::from_millis(50), "the start and two changes took {took:?}");
    let operations = node.world.disk_operations(node.id);
    assert_eq!(error_of(&node.request(create("first", 1))), ErrorCode::TopicAlreadyExists);
    node.request(ControllerRequest::DescribeQuorum);
    node.world.run_for(Duration::from_mins(20));
    assert_eq!(node.world.disk_operations(node.id), operations);
}

#[test]
fn restart_recovers_every_acknowledged_change() {
    for seed in 0..20 {
        let mut node = Node::new(seed);
        let mut last_id = -1;
        for round in 0..4 {
            node.start();
            for n in 0..10 {
                node.request(create(&format!("t{round}-{n}"), 1 + n));
                let first = ids(&node.request(ControllerRequest::AllocateProducerIds { count: 10 })).first;
                assert!(first > last_id, "producer ids must not be reused");
                last_id = first;
            }
            node.request(delete(&format!("t{round}-{}", seed % 10)));
            let acknowledged = node.content();
            node.crash(if (seed + round) % 2 == 0 { CrashKind::PowerLoss } else { CrashKind::Kill });
            node.open(&[]).expect("a single node must restart");
            assert_eq!(node.content(), acknowledged, "seed {seed}, round {round}");
            assert_eq!(node.member.image().topics.size(), 9 * (round as usize + 1));
        }
    }
}

#[test]
fn a_log_of_small_entries_is_compacted() {
    let mut node = Node::new(1);
    node.start();
    node.request(create("kept", 3));
    for _ in 0..1300 {
        node.request(ControllerRequest::AllocateProducerIds { count: 1000 });
    }
    assert_eq!(node.member.image().next_producer_id, 1_300_000);
    let bytes = node.log_file().len();
    assert!(bytes <= 3 << 20, "the log should have been compacted, but has {bytes} bytes");
    let acknowledged = node.content();
    node.open(&[]).expect("a single node must restart");
    assert_eq!(node.content(), acknowledged);
}

#[test]
fn a_failed_write_stops_the_member_and_publishes_nothing() {
    let mut node = Node::new(1);
    node.start();
    node.world.set_faults(Faults { write_error: 1.0, ..Faults::none() });
    let _reply = node.member.request(&node.world.io(node.id, 0), create("t", 1));
    assert!(node.world.run_until(Duration::from_secs(1), || node.failure.borrow().is_some()));
    assert_eq!(node.member.image().topics.size(), 0);
}

#[test]
fn a_full_disk_rejects_changes_at_once_and_for_good() {
    let mut node = Node::new(1);
    node.start();
    node.request(create("old", 1));
    node.world.fill_disk(node.id, 0);
    let allocate = || node.request(ControllerRequest::AllocateProducerIds { count: 1 });
    let accepted = (0..1000).take_while(|_| matches!(allocate(), ControllerReply::AllocateProducerIds(Ok(_)))).count();
    assert!((200..1000).contains(&accepted), "the preallocated space held {accepted} changes");
    let replies = node.request_all(vec![create("old", 1), create("new", 1), create("new", 1)]);
    let expected = [ErrorCode::TopicAlreadyExists, ErrorCode::KafkaStorageError, ErrorCode::KafkaStorageError];
    assert_eq!(Vec::from_iter(replies.iter().map(error_of)), expected);
    let error = node.open(&[]).expect_err("the start must fail instead of waiting for space");
    assert!(error.contains("cannot extend the metadata log"), "{error}");
    node.world.set_disk_capacity(node.id, 1 << 40);
    node.start();
    assert_eq!(error_of(&node.request(create("new", 1))), ErrorCode::None);
}

#[test]
fn a_hung_disk_or_a_pause_neither_fences_the_broker_nor_fails_a_request() {
    let mut node = Node::new(1);
    node.start();
    let long = Duration::from_mins(2);
    node.world.hang_disks(node.id, long);
    assert_eq!(error_of(&node.request(create("hung", 1))), ErrorCode::None);
    let reply = node.member.request(&node.world.io(node.id, 0), create("paused", 1));
    node.world.pause(node.id, long);
    let reply = node.world.block_on(node.id, |_| reply).expect("every request must get a reply");
    assert_eq!(error_of(&reply), ErrorCode::None);
    let before = node.member.image();
    node.world.run_for(long);
    assert!(!before.is_fenced(1) && node.member.image() == before);
}

#[test]
fn inspection_sees_the_last_change() {
    let mut node = Node::new(1);
    node.start();
    node.request(create("last", 1));
    node.crash(CrashKind::Kill);
    let inspected = node.world.block_on(node.id, async |io: Io| MetadataLog::inspect(&io, Path::new(DIRECTORY)).await);
    let entries = committed_records(inspected.expect("the log must be readable").0).expect("the log must be valid");
    assert_eq!(entries.last().map(|((index, _), _)| *index as i64), Some(node.member.image().offset));
}

#[test]
fn a_single_node_becomes_a_cluster_only_by_itself_and_never_returns() {
    let mut node = Node::new(1);
    node.start();
    node.request(create("t", 1));
    let single = node.member.image();
    for controllers in [&[1, 2][..], &[2]] {
        let error = node.open(controllers).expect_err("the list names another node");
        assert!(error.contains("holds single-node data"), "{error}");
    }
    node.open(&[1]).expect("a single node must become a cluster");
    let member = node.member.clone();
    let image = node.world.block_on(node.id, async move |_| {
        member.register(Broker { shards: 1, ..Broker::default() }, Default::default(), Default::default(), false).await;
        member.mark_ready().await;
        member.image()
    });
    assert_eq!((&image.cluster_id, Vec::from_iter(image.voters.keys())), (&single.cluster_id, vec![&1]));
    assert_eq!(image.topic("t").map(|topic| topic.partitions[0].leader), Some(1), "the disk must count as intact");
    let error = node.open(&[]).expect_err("a cluster's node must not run alone");
    assert!(error.contains("belongs to a node of a cluster"), "{error}");
}

#[test]
fn recovery_commands_leave_a_single_node_alone() {
    let mut node = Node::new(1);
    node.start();
    node.crash(CrashKind::Kill);
    let before = node.log_file();
    node.world.block_on(node.id, async |io: Io| {
        let directory = Path::new(DIRECTORY);
        assert!(unsafe_recovery::mark_restored(&io, directory).await.is_err());
        assert!(unsafe_recovery::abort_bootstrap(&io, directory).await.is_err());
        assert!(unsafe_recovery::Survivor::open(&io, directory).await.is_err());
    });
    assert!(node.log_file() == before);
}

#[test]
fn a_log_without_raft_records_is_refused_and_kept() {
    let mut node = Node::new(1);
    node.world.block_on(node.id, async |io: Io| {
        let (mut log, _) = MetadataLog::open(&io, Path::new(DIRECTORY)).await.expect("a new log must open");
        let mut payload = BytesMut::new();
        MetadataRecord::Cluster { id: "old".to_owned() }.encode(&mut payload);
        log.append(0, 1, payload.freeze()).await.expect("no faults are injected");
    });
    let before = node.log_file();
    for controllers in [&[][..], &[1]] {
        let error = node.open(controllers).expect_err("the log must not count as empty");
        assert!(error.contains("single-node format of an earlier build"), "{error}");
    }
    assert!(node.log_file() == before);
}

#[test]
fn encodings_match_the_golden_files() {
    samples::check_golden::<message::Message>("quorum-messages", golden::link_versions());
    samples::check_golden::<storage::raft_log::RaftLogRecord>("raft-log-records", golden::stored_versions());
}
