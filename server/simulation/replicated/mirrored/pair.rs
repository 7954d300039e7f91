//! Two clusters without random faults, and a blocking client for each.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use engine::mirror::api::{Action, MirrorSettings, MirrorStatus};
use engine::node::BypassPolicy;
use engine_metadata::mirrors::{Cut, StopReason};
use engine_runtime::io::Class;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_storage::shard::message::PartitionId;
use testkit::{CreateTopics, Fetch, Produce, TestRng};
use wire::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use wire::protocol::messages::create_topics::CreateTopicsResponse;
use wire::protocol::messages::delete_groups::{DeleteGroupsRequest, DeleteGroupsResponse};
use wire::protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopic,
};
use wire::protocol::messages::delete_topics::DeleteTopicsRequest;
use wire::protocol::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use wire::protocol::messages::fetch::FetchResponse;
use wire::protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use wire::protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
};
use wire::protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic, OffsetFetchResponse};
use wire::protocol::messages::produce::{ProduceRequest, ProduceResponse};
use wire::protocol::{ErrorCode, Records};
use wire::record::{BatchBuilder, batches};

use super::{MIRROR, act, newest_image, settings, status};
use crate::clients::error;
use crate::cluster::{BrokerOptions, Cluster};
use crate::connection::ConnectionLost;
use crate::replicated::scripted::TOPIC_RESOURCE;
use crate::replicated::{Router, addresses, broker_options, cluster_of, load, ms};

/// The topic of most scenarios. Every topic has one partition.
pub(super) const TOPIC: &str = "orders";
/// The topic to which the group writes its results.
pub(super) const OUTPUT: &str = "invoices";
pub(super) const BULK: &str = "bulk";
const GROUP: &str = "billing";
const TRANSACTIONAL_ID: &str = "checkout";
/// A producer id and its epoch.
pub(super) type Producer = (i64, i16);

/// The key of a record that stands for an offset which Fetch never returns.
pub(super) const HIDDEN_KEY: &str = "start of a transaction";

/// Returns true if the first record of `batch` has [`HIDDEN_KEY`].
pub(super) fn is_hidden(batch: &[u8]) -> bool {
    const MAX_KEY_POSITION: usize = 80;
    batch.windows(HIDDEN_KEY.len()).take(MAX_KEY_POSITION).any(|bytes| bytes == HIDDEN_KEY.as_bytes())
}

pub(super) fn require(condition: bool) -> Result<(), ConnectionLost> {
    condition.then_some(()).ok_or(ConnectionLost)
}

fn leader(router: &Router, topic: &str) -> Result<i32, ConnectionLost> {
    router.metadata.get(&(topic.to_owned(), 0)).map(|view| view.leader).ok_or(ConnectionLost)
}

/// Returns the error code unless the request should be repeated.
fn settled(code: i16) -> Result<ErrorCode, ConnectionLost> {
    Some(error(code)).filter(|it| !it.retriable() && *it != ErrorCode::ConcurrentTransactions).ok_or(ConnectionLost)
}

fn produce_request(topic: &'static str, batch: BatchBuilder, is_transactional: bool) -> ProduceRequest<'static> {
    let batch = batch.transactional(is_transactional).finish();
    let transactional_id = is_transactional.then_some(TRANSACTIONAL_ID);
    Produce::topic(topic).batch(0, batch).transactional_id(transactional_id).timeout_ms(2_500).build()
}

/// A log as a consumer sees it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReadLog {
    pub offsets: Range<i64>,
    pub stable_end: i64,
    /// The CRC of each batch with records, by its last offset. Markers count.
    pub batches: BTreeMap<i64, u32>,
    /// The first offsets of the aborted transactions.
    pub aborted: Vec<i64>,
}

/// One cluster and its client.
pub(super) struct Side {
    pub cluster: Cluster,
    /// The node through which a mirror reaches this cluster, if it does not connect to the brokers.
    pub relay: Cell<Option<NodeId>>,
}

impl Side {
    fn new(world: &Rc<World>, brokers: usize) -> Side {
        let options = BrokerOptions {
            memory_bytes: 64 << 20,
            journal_bytes: 2 << 20,
            journal_bypass: BypassPolicy::Off,
            ..broker_options(&mut TestRng::new(0, 0))
        };
        let cluster = cluster_of(world.clone(), vec![options; brokers]);
        if brokers > 1 {
            cluster.form_cluster(3);
        }
        Side { cluster, relay: Cell::new(None) }
    }

    /// Starts the brokers that do not run.
    pub(super) fn start(&self) {
        let brokers = self.cluster.brokers();
        brokers.iter().filter(|it| !it.is_running()).for_each(|it| it.start(1, false));
        assert!(self.cluster.world.run_until(ms(60_000), || brokers.iter().all(|it| it.is_ready())), "no startup");
    }

    pub(super) fn crash(&self, node_id: usize, kind: CrashKind) {
        self.cluster.world.crash(self.cluster.brokers()[node_id - 1].broker, kind);
    }

    /// Repeats `step` until it succeeds. Panics after 60 s of virtual time.
    pub(super) fn retry<T: 'static>(
        &self,
        purpose: &'static str,
        step: impl AsyncFn(&mut Router) -> Result<T, ConnectionLost> + 'static,
    ) -> T {
        let addresses = addresses(&self.cluster);
        self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            let mut router = Router::new(io.clone(), addresses, TestRng::new(io.now().0, 0));
            let deadline = io.now() + ms(60_000);
            router.refresh().await.ok();
            loop {
                if let Ok(result) = step(&mut router).await {
                    return result;
                }
                assert!(io.now() < deadline, "timed out waiting for {purpose}: {:?}", status(&mut router).await);
                router.back_off().await;
            }
        })
    }

    pub(super) fn create_topic(&self, name: &'static str, replicas: &[i32], configs: &[(&'static str, &'static str)]) {
        let request = CreateTopics::assigned(name, [replicas]).configs(configs).timeout_ms(2_500).build();
        self.retry("a topic", async move |router| {
            let reply = router.request_any(request.clone(), 7).await?;
            require(reply.message::<CreateTopicsResponse<'_>>().topics[0].error_code == 0)
        });
    }

    pub(super) fn delete_topic(&self) {
        self.delete(TOPIC);
    }

    pub(super) fn delete(&self, topic: &'static str) {
        self.retry("a deletion", async move |router| {
            let topic_names = vec![topic.into()];
            let request = DeleteTopicsRequest { topic_names, timeout_ms: 2_500, ..Default::default() };
            router.request_any(request, 5).await.map(drop)
        });
    }

    pub(super) fn set_config(&self, name: &'static str, value: &'static str) {
        self.set_config_of(TOPIC, name, value);
    }

    pub(super) fn set_config_of(&self, topic: &'static str, name: &'static str, value: &'static str) {
        self.retry("a config", async move |router| load::set_config(router, TOPIC_RESOURCE, topic, name, value).await);
        // Every node has applied the change by then.
        self.cluster.world.run_for(ms(50));
    }

    /// Waits until [`TOPIC`] has these replicas, all are in sync, and the first leads.
    pub(super) fn move_to(&self, replicas: &'static [i32]) {
        self.retry("a reassignment", async move |router| {
            let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(replicas.to_vec()) }];
            let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions }];
            let view = router.metadata.get(&(TOPIC.to_owned(), 0)).ok_or(ConnectionLost)?;
            if view.replicas == replicas && view.isr.len() == replicas.len() && view.leader == replicas[0] {
                return Ok(());
            }
            router.request_any(AlterPartitionReassignmentsRequest { topics, ..Default::default() }, 1).await?;
            load::elect_preferred(router).await.and(Err(ConnectionLost))
        });
    }

    /// Sends a request to the leader of `topic` until `read` accepts the response.
    pub(super) fn ask_leader<R: wire::protocol::Request<'static> + Clone + 'static, T: 'static>(
        &self,
        topic: &'static str,
        (request, version): (R, i16),
        read: impl Fn(&crate::connection::ResponseFrame) -> Result<T, ConnectionLost> + 'static,
    ) -> T {
        self.retry("a leader's response", async move |router| {
            read(&router.request(leader(router, topic)?, request.clone(), version).await?)
        })
    }

    /// Returns the batch's base offset, or the error.
    pub(super) fn send(
        &self,
        topic: &'static str,
        batch: BatchBuilder,
        is_transactional: bool,
    ) -> Result<i64, ErrorCode> {
        let request = produce_request(topic, batch, is_transactional);
        self.ask_leader(topic, (request, 12), |reply| {
            let response: ProduceResponse<'_> = reply.message();
            let result = &response.responses[0].partition_responses[0];
            settled(result.error_code).map(|code| if code.is_error() { Err(code) } else { Ok(result.base_offset) })
        })
    }

    /// Returns a batch with one record, which differs from all earlier ones.
    pub(super) fn batch(&self, producer: Producer, key: &str, value_bytes: Option<usize>) -> BatchBuilder {
        let io = self.cluster.world.io(self.cluster.clients, 0);
        let mut builder = BatchBuilder::new().producer(producer.0, producer.1, if producer.0 < 0 { -1 } else { 0 });
        let value = value_bytes.map(|bytes| vec![0; bytes]);
        let unique = io.now().0.to_be_bytes();
        builder.append(io.wall_clock_ms(), Some(key.as_bytes()), value.as_deref(), &[(b"time", Some(&unique))]);
        builder
    }

    /// Writes `count` batches of one record each.
    pub(super) fn produce_to(&self, topic: &'static str, count: usize, value_bytes: usize) {
        for _ in 0..count {
            self.send(topic, self.batch((-1, -1), "key", Some(value_bytes)), false).expect("the topic is writable");
        }
    }

    /// Sends `count` batches to the first broker, each on its own connection, and does not wait for the results.
    pub(super) fn flood(&self, topic: &'static str, count: usize, value_bytes: usize) {
        let io = self.cluster.world.io(self.cluster.clients, 0);
        for _ in 0..count {
            let mut router = Router::new(io.clone(), addresses(&self.cluster), TestRng::new(0, 0));
            let request = produce_request(topic, self.batch((-1, -1), "key", Some(value_bytes)), false);
            io.spawn(Class::Foreground, async move { drop(router.request(1, request, 12).await) });
        }
    }

    pub(super) fn produce(&self, count: usize) {
        self.produce_to(TOPIC, count, 10);
    }

    /// Takes one offset that a relay with gaps hides.
    pub(super) fn add_gap(&self, topic: &'static str) {
        self.send(topic, self.batch((-1, -1), HIDDEN_KEY, Some(0)), false).expect("the topic is writable");
    }

    pub(super) fn init_producer(&self, is_transactional: bool) -> Producer {
        self.retry("a producer id", async move |router| {
            let broker = if is_transactional { router.coordinator(1, TRANSACTIONAL_ID).await? } else { 1 };
            let request = InitProducerIdRequest {
                transactional_id: is_transactional.then(|| TRANSACTIONAL_ID.into()),
                transaction_timeout_ms: 600_000,
                producer_id: -1,
                producer_epoch: -1,
            };
            let response: InitProducerIdResponse = router.request(broker, request, 4).await?.message();
            require(response.error_code == 0).map(|()| (response.producer_id, response.producer_epoch))
        })
    }

    /// Opens a transaction with one record in `topic`.
    pub(super) fn begin_transaction(&self, topic: &'static str) -> Producer {
        let producer = self.init_producer(true);
        self.send(topic, self.batch(producer, "key", Some(10)), true).expect("the topic is writable");
        producer
    }

    pub(super) fn end_transaction(&self, (producer_id, producer_epoch): Producer, committed: bool) {
        self.retry("the end of a transaction", async move |router| {
            let transactional_id = TRANSACTIONAL_ID.into();
            let request = EndTxnRequest { transactional_id, producer_id, producer_epoch, committed };
            let coordinator = router.coordinator(1, TRANSACTIONAL_ID).await?;
            require(router.request(coordinator, request, 5).await?.message::<EndTxnResponse>().error_code == 0)
        });
        self.cluster.world.run_for(ms(200));
    }

    pub(super) fn delete_records(&self, offset: i64) -> ErrorCode {
        let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset }];
        let topics = vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }];
        self.ask_leader(TOPIC, (DeleteRecordsRequest { topics, timeout_ms: 2_000 }, 2), |reply| {
            settled(reply.message::<DeleteRecordsResponse<'_>>().topics[0].partitions[0].error_code)
        })
    }

    pub(super) fn commit_offset(&self, offset: i64) {
        self.commit_in(TOPIC, offset);
    }

    pub(super) fn commit_in(&self, topic: &'static str, committed_offset: i64) {
        let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: topic.into(), partitions, ..Default::default() }];
        let request = OffsetCommitRequest {
            group_id: GROUP.into(),
            generation_id_or_member_epoch: -1,
            topics,
            ..Default::default()
        };
        self.retry("a commit", async move |router| {
            let reply = router.request_coordinator(GROUP, &request, 8).await?;
            require(reply.message::<OffsetCommitResponse<'_>>().topics[0].partitions[0].error_code == 0)
        });
    }

    /// Returns the error for a KIP-848 member of the group that has joined on another cluster.
    pub(super) fn heartbeat_of_old_member(&self) -> ErrorCode {
        self.retry("a heartbeat", async |router| {
            let request = ConsumerGroupHeartbeatRequest {
                group_id: GROUP.into(),
                member_id: "member".into(),
                member_epoch: 5,
                ..Default::default()
            };
            let reply = router.request_coordinator(GROUP, &request, 1).await?;
            settled(reply.message::<ConsumerGroupHeartbeatResponse<'_>>().error_code)
        })
    }

    pub(super) fn delete_group(&self) {
        self.retry("a group's deletion", async |router| {
            let request = DeleteGroupsRequest { groups_names: vec![GROUP.into()] };
            let reply = router.request_coordinator(GROUP, &request, 2).await?;
            require(reply.message::<DeleteGroupsResponse<'_>>().results[0].error_code == 0)
        });
    }

    /// Returns the group's offset in [`TOPIC`], or −1.
    pub(super) fn committed_offset(&self) -> i64 {
        self.committed_in(TOPIC)
    }

    pub(super) fn committed_in(&self, topic: &'static str) -> i64 {
        let topics = Some(vec![OffsetFetchRequestTopic { name: topic.into(), partition_indexes: vec![0] }]);
        let request = OffsetFetchRequest { group_id: GROUP.into(), topics, ..Default::default() };
        self.retry("a committed offset", async move |router| {
            let reply = router.request_coordinator(GROUP, &request, 7).await?;
            let response: OffsetFetchResponse<'_> = reply.message();
            require(response.error_code == 0).map(|()| response.topics[0].partitions[0].committed_offset)
        })
    }

    fn list_offset(&self, topic: &'static str, timestamp: i64) -> i64 {
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: topic.into(), partitions }];
        self.ask_leader(topic, (ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }, 8), |reply| {
            let offset = reply.message::<ListOffsetsResponse<'_>>().topics[0].partitions[0].offset;
            require(offset >= 0).map(|()| offset)
        })
    }

    pub(super) fn offsets(&self, topic: &'static str) -> Range<i64> {
        self.list_offset(topic, -2)..self.list_offset(topic, -1)
    }

    /// Reads the whole log. This version of Fetch returns the reset markers.
    pub(super) fn read(&self, topic: &'static str) -> ReadLog {
        let offsets = self.offsets(topic);
        let mut log = ReadLog { stable_end: offsets.end, offsets, batches: BTreeMap::new(), aborted: Vec::new() };
        let mut next = log.offsets.start;
        while next < log.offsets.end {
            let request = Fetch::topic(topic)
                .partition(0, next)
                .partition_max_bytes(32 << 20)
                .isolation_level((next < log.stable_end).into())
                .build();
            let found = self.ask_leader(topic, (request, 11), |reply| {
                let response: FetchResponse<'_> = reply.message();
                let data = &response.responses[0].partitions[0];
                let aborted = Vec::from_iter(data.aborted_transactions.iter().flatten().map(|it| it.first_offset));
                let bytes = data.records.iter().flat_map(Records::slices).collect::<Vec<_>>().concat();
                Ok((settled(data.error_code)?, data.last_stable_offset, aborted, bytes))
            });
            let (ErrorCode::None, stable_end, aborted, bytes) = found else { return self.read(topic) };
            log.stable_end = stable_end;
            log.aborted.extend(aborted);
            for batch in batches(&bytes).map(|batch| batch.expect("the batch is complete")) {
                assert!(batch.crc_ok(), "the batch at offset {} is corrupt", batch.base_offset());
                next = batch.last_offset() + 1;
                let is_gap = self.relay.get().is_some() && is_hidden(batch.bytes());
                log.batches.extend((batch.record_count() > 0 && !is_gap).then(|| (batch.last_offset(), batch.crc())));
            }
        }
        log.aborted.dedup();
        log
    }

    /// Sends a request about this cluster's mirror.
    pub(super) fn try_act(&self, action: Action) -> Result<serde_json::Value, String> {
        self.retry("the mirror's API", async move |router| {
            if matches!(action, Action::Digests(_)) {
                router.timeout_ms = 30_000;
            }
            act(router, action.clone()).await
        })
    }

    pub(super) fn act(&self, action: Action) -> serde_json::Value {
        let result = self.try_act(action).expect("the request is accepted");
        self.cluster.world.run_for(ms(50));
        result
    }

    pub(super) fn create_mirror(&self, settings: MirrorSettings) {
        self.act(Action::Create { settings, excluded_topics: String::new(), is_dry_run: false });
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        let image = newest_image(&self.cluster).expect("a broker runs");
        let before = image.mirrors.all[MIRROR].settings.clone();
        self.act(Action::Alter {
            after: MirrorSettings { is_paused, ..before.clone() },
            before,
            retries: false,
            excluded_topics: None,
        });
    }

    /// Waits until the mirror's status meets `condition`.
    pub(super) fn wait_for(
        &self,
        purpose: &'static str,
        condition: impl Fn(&MirrorStatus) -> bool + 'static,
    ) -> MirrorStatus {
        self.retry(purpose, async move |router| Some(status(router).await?).filter(&condition).ok_or(ConnectionLost))
    }

    pub(super) fn status(&self) -> MirrorStatus {
        self.wait_for("the status", |_| true)
    }

    /// Waits for a whole round.
    pub(super) fn sync(&self) {
        let began = self.status().round;
        self.wait_for("a round", move |status| status.completed_round > began);
    }

    pub(super) fn wait_for_stop(&self) -> StopReason {
        self.wait_for("a stop", |status| status.partitions.stopped > 0).some_stopped[0].2.reason
    }

    pub(super) fn wait_until_writable(&self) {
        self.wait_for("the sealing", |status| status.is_finished && status.partitions.writable == status.topics);
    }

    pub(super) fn fail_over(&self) {
        self.act(Action::Failover(None));
        self.wait_until_writable();
    }

    /// Returns the cut of [`TOPIC`] in the newest metadata.
    pub(super) fn cut(&self) -> Option<Cut> {
        let image = newest_image(&self.cluster)?;
        image.mirrors.seals.get(&PartitionId { topic_id: image.topic(TOPIC)?.id, partition: 0 })?.cut
    }
}

/// A source and the cluster of its mirror. Each may mirror the other.
pub(super) struct Pair {
    pub world: Rc<World>,
    pub source: Side,
    pub mirror: Side,
}

impl Pair {
    /// Creates clusters with these numbers of brokers, and does not start them.
    pub(super) fn stopped(seed: u64, source_brokers: usize, mirror_brokers: usize) -> Pair {
        crate::init_logging();
        let world = Rc::new(World::new(seed, Faults::none()));
        let pair = Pair { source: Side::new(&world, source_brokers), mirror: Side::new(&world, mirror_brokers), world };
        pair.mirror.cluster.allow_mirror_of(&pair.source.cluster);
        pair.source.cluster.allow_mirror_of(&pair.mirror.cluster);
        pair
    }

    pub(super) fn start(source_brokers: usize, mirror_brokers: usize) -> Pair {
        let pair = Pair::stopped(1, source_brokers, mirror_brokers);
        pair.source.start();
        pair.mirror.start();
        pair
    }

    /// Starts two single nodes, and mirrors a topic with `configs` and ten records.
    pub(super) fn in_sync(configs: &[(&'static str, &'static str)]) -> Pair {
        let pair = Pair::start(1, 1);
        pair.source.create_topic(TOPIC, &[1], configs);
        pair.source.produce(10);
        pair.mirror.create_mirror(settings(".*"));
        pair.assert_equal(TOPIC);
        pair
    }

    pub(super) fn reversed(self) -> Pair {
        Pair { source: self.mirror, mirror: self.source, world: self.world }
    }

    /// Checks that the copy of `topic` soon equals the source.
    pub(super) fn assert_equal(&self, topic: &'static str) {
        let expected = self.source.read(topic);
        let mut found = self.mirror.read(topic);
        for _ in 0..60 {
            if found == expected {
                return;
            }
            self.world.run_for(ms(500));
            found = self.mirror.read(topic);
        }
        let describe = |log: &ReadLog| (log.offsets.clone(), log.stable_end, log.batches.len(), log.aborted.clone());
        panic!(
            "the copy differs: {:?}, expected {:?}; {:?}",
            describe(&found),
            describe(&expected),
            self.mirror.status()
        );
    }
}
