//! A node with one topic, asked one request at a time.

use std::rc::Rc;
use std::time::Duration;

use engine::controller::{ConfigChange, ConfigResource, ControllerReply, ControllerRequest, NewTopic, TopicName};
use engine::io::sim::{CrashKind, NodeId, World};
use engine::node::{Core, NodeConfig};
use engine::protocol::ErrorCode;
use engine::record::BatchBuilder;
use engine::shard::message::{
    EndTransactionMarker, ListOffset, ListedOffset, MarkerPart, PartitionId, Produce, ProducePart, Produced, Read,
    ReadFrom, ReadPart, Reply, Request, Verification, VerifyTransaction, owner,
};

use crate::test_node::TestNode;

/// A node that is ready, until its next crash. Its topic is `t`.
pub(crate) struct Broker {
    pub(crate) world: Rc<World>,
    pub(crate) node: NodeId,
    pub(crate) core: Core,
}

impl Broker {
    /// Starts the node, and makes the topic if it is not there.
    pub(crate) fn start(
        world: Rc<World>,
        node: NodeId,
        config: NodeConfig,
        partitions: i32,
        configs: &[(&str, &str)],
    ) -> Broker {
        let core = TestNode::start(&world, node, config, |_| async {}).ready(&world);
        let broker = Broker { world, node, core };
        broker.make_topic(partitions, configs);
        broker
    }

    /// Makes the topic if it is not there.
    pub(crate) fn make_topic(&self, partitions: i32, configs: &[(&str, &str)]) {
        let configs = configs.iter().map(|(name, value)| ((*name).to_owned(), Some((*value).to_owned()))).collect();
        let topic = NewTopic { name: "t".into(), partitions, replication_factor: 1, configs, ..NewTopic::default() };
        self.control(ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false });
    }

    /// Changes a config of the topic.
    pub(crate) fn set_topic_config(&self, name: &str, value: &str) {
        let change = ConfigChange { name: name.into(), operation: 0, value: Some(value.into()) };
        let resources = vec![(ConfigResource::Topic("t".into()), vec![change])];
        self.control(ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false });
    }

    /// Deletes the topic.
    pub(crate) fn delete_topic(&self) {
        self.control(ControllerRequest::DeleteTopics(vec![TopicName {
            name: Some("t".into()),
            ..TopicName::default()
        }]));
    }

    /// Runs what asks the node.
    pub(crate) fn block_on<T: 'static, F: Future<Output = T> + 'static>(&self, make: impl FnOnce(Core) -> F) -> T {
        let core = self.core.clone();
        self.world.block_on(self.node, |_| make(core))
    }

    /// A partition of the topic.
    pub(crate) fn id(&self, partition: i32) -> PartitionId {
        PartitionId { topic_id: self.core.image().topic("t").expect("it was made").id, partition }
    }

    /// Asks the controller.
    pub(crate) fn control(&self, request: ControllerRequest) -> ControllerReply {
        self.block_on(|core| async move { core.controller(request).await.expect("a running node answers") })
    }

    /// Asks the first shard.
    pub(crate) fn ask(&self, request: Request) -> Reply {
        self.ask_shard(0, request)
    }

    fn ask_shard(&self, shard: usize, request: Request) -> Reply {
        self.block_on(move |core| async move { core.request(shard, request).await.expect("a running node answers") })
    }

    /// The request that appends these, which may take half a minute.
    pub(crate) fn produce_request(&self, acks: i16, parts: Vec<ProducePart>) -> Produce {
        let deadline = self.core.io().now() + Duration::from_secs(30);
        Produce { acks, version: 12, origin: (0, 0), deadline, parts }
    }

    /// Appends batches; all of their partitions have the same owner.
    pub(crate) fn append(&self, acks: i16, parts: Vec<ProducePart>) -> Vec<Produced> {
        let shard = owner(parts[0].id, self.core.shards());
        match self.ask_shard(shard, Request::Produce(self.produce_request(acks, parts))) {
            Reply::Produce(results) => results,
            other => panic!("not the answer: {other:?}"),
        }
    }

    /// Appends one batch, which is in no transaction.
    pub(crate) fn append_one(&self, id: PartitionId, batch: &BatchBuilder) -> ErrorCode {
        self.append(-1, vec![ProducePart { id, records: batch.finish().into(), guard: None }])[0].error
    }

    /// A reader of a partition who has no wishes.
    pub(crate) fn from(&self, partition: i32, offset: i64) -> ReadFrom {
        let id = self.id(partition);
        ReadFrom::new(id, offset, 1 << 20)
    }

    /// Reads partitions that have the same owner.
    pub(crate) fn read_parts(&self, read: Read) -> Vec<ReadPart> {
        let shard = owner(read.parts[0].id, self.core.shards());
        match self.ask_shard(shard, Request::Read(read)) {
            Reply::Read(parts) => parts,
            other => panic!("not the answer: {other:?}"),
        }
    }

    /// Whether a producer has a transaction open in a partition; the guard to open one if not.
    pub(crate) fn verify(&self, partition: i32, producer: (i64, i16), first_sequence: i32) -> Verification {
        let (id, (producer_id, epoch)) = (self.id(partition), producer);
        let wanted = VerifyTransaction { id, producer_id, epoch, first_sequence, bumps_epoch: true };
        match self.ask_shard(owner(id, self.core.shards()), Request::VerifyTransactions(vec![wanted])) {
            Reply::VerifyTransactions(results) => results[0].expect("the partition is here"),
            other => panic!("not the answer: {other:?}"),
        }
    }

    /// Ends a producer's transaction in a partition, with the epoch that it goes on with.
    pub(crate) fn write_marker(&self, partition: i32, producer: (i64, i16), committed: bool) -> ErrorCode {
        let (id, (producer_id, producer_epoch)) = (self.id(partition), producer);
        let marker = EndTransactionMarker { committed, producer_id, producer_epoch, coordinator_epoch: 0 };
        let parts = vec![MarkerPart { id, marker, bumped: true }];
        match self.ask_shard(owner(id, self.core.shards()), Request::WriteMarkers(parts)) {
            Reply::WriteMarkers(results) => results[0],
            other => panic!("not the answer: {other:?}"),
        }
    }

    /// The offset of a time, or of one of Kafka's names for offsets.
    pub(crate) fn offset_at(&self, partition: i32, timestamp: i64, read_committed: bool) -> ListedOffset {
        let id = self.id(partition);
        let part = ListOffset { id, current_leader_epoch: -1, timestamp, read_committed, of_any_replica: false };
        match self.ask_shard(owner(id, self.core.shards()), Request::ListOffsets(vec![part])) {
            Reply::ListOffsets(mut listed) => listed.remove(0),
            other => panic!("not the answer: {other:?}"),
        }
    }

    /// Ends well: all is in segments.
    pub(crate) fn stop(self) {
        self.block_on(|core| async move { core.stop().await });
        self.world.crash(self.node, CrashKind::Kill);
    }
}
