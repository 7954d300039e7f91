//! Producers, consumers and an admin of a cluster.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;

use bytes::Bytes;
use engine_runtime::io::{Class, Io};
use testkit::{CreateTopics, Fetch, Produce, TestRng};
use wire::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::protocol::messages::create_topics::CreateTopicsResponse;
use wire::protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopic,
};
use wire::protocol::messages::delete_topics::DeleteTopicsRequest;
use wire::protocol::messages::elect_leaders::ElectLeadersRequest;
use wire::protocol::messages::fetch::FetchResponse;
use wire::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use wire::protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use wire::protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use wire::protocol::messages::produce::{ProduceRequest, ProduceResponse};
use wire::protocol::{ErrorCode, Records};
use wire::record::{BatchBuilder, BatchView, Scratch, batches};

use super::known::{ClientHistory, Record, Topic, TopicPartition};
use super::router::Router;
use super::scripted::TOPIC_RESOURCE;
use super::sharing::{self, Deliveries};
use super::{atomic, ms, voters};
use crate::aborts::Aborts;
use crate::clients::error;
use crate::connection::ConnectionLost;
use crate::shared::{CoordinatorLoad, Shared};
use crate::subscriber;
use crate::{classic, reconciling};

/// Number of partitions per topic.
pub(super) const PARTITIONS: i32 = 2;
/// The topic that is repeatedly deleted and recreated.
const CHURN: &str = "churn";

/// State shared by all clients of a cluster workload.
pub(super) struct Clients {
    seed: u64,
    addresses: Vec<SocketAddr>,
    topics: Vec<Topic>,
    /// The (minimum, maximum) replication factor of a partition.
    pub replication_factors: (u64, u64),
    pub min_insync: Cell<u64>,
    /// Whether the topics are created with tiered storage, except [`Topic::Keyed`].
    pub is_tiered: Cell<bool>,
    /// Whether [`Topic::Risky`] is created with `durability=relaxed`, so that unclean elections meet marks.
    pub is_risky_relaxed: Cell<bool>,
    pause_ms: u64,
    /// Whether a disk may be lost or restored from an older copy.
    pub loses_disks: bool,
    /// Whether admin clients reassign partitions and change the voters.
    pub runs_admin: Cell<bool>,
    changes_voters: bool,
    pub voter_changes: Cell<u64>,
    /// The nodes whose decommission the random operator has requested.
    pub decommissioned: RefCell<Vec<i32>>,
    pub known: RefCell<ClientHistory>,
    pub deliveries: RefCell<Deliveries>,
    /// State shared by the group members.
    pub members: Rc<Shared>,
    pub stopping: Cell<bool>,
    pub running: Cell<usize>,
}

impl Clients {
    pub(super) fn new(
        seed: u64,
        addresses: Vec<SocketAddr>,
        topics: &[Topic],
        replication_factors: (u64, u64),
        rng: &mut TestRng,
    ) -> Rc<Clients> {
        let brokers = addresses.len() as u64;
        Rc::new(Clients {
            seed,
            members: Shared::new(seed, CoordinatorLoad::default(), addresses.clone()),
            addresses,
            topics: topics.to_vec(),
            replication_factors,
            is_tiered: Cell::new(false),
            is_risky_relaxed: Cell::new(false),
            min_insync: Cell::new(rng.between(1, 2).min(brokers)),
            pause_ms: *rng.pick(&[100, 400]),
            loses_disks: replication_factors.0 > 1 && rng.one_in(2),
            changes_voters: !rng.one_in(3) && brokers > 1,
            runs_admin: Cell::new(true),
            decommissioned: RefCell::default(),
            voter_changes: Cell::new(0),
            known: RefCell::default(),
            deliveries: RefCell::default(),
            stopping: Cell::new(false),
            running: Cell::new(0),
        })
    }

    pub(super) fn router(&self, io: Io, name: u64) -> Router {
        Router::new(io.clone(), self.addresses.clone(), TestRng::new(self.seed ^ io.now().0, name))
    }

    pub(super) fn partition_ids(&self) -> Vec<TopicPartition> {
        self.topics.iter().flat_map(|topic| (0..PARTITIONS).map(|index| (*topic, index))).collect()
    }

    /// Creates the topics, then starts all clients.
    pub(super) async fn start(self: Rc<Clients>, io: Io) {
        let mut router = self.router(io.clone(), 0);
        for topic in &self.topics {
            while self.create(&mut router, topic.name()).await.is_err() {
                router.back_off().await;
            }
        }
        if self.runs_admin.get() {
            self.run(&io, run_admin);
        }
        if self.runs_admin.get() && self.changes_voters {
            self.run(&io, voters::change);
        }
        for partition_id in self.partition_ids().into_iter().filter(|partition_id| partition_id.0 != Topic::Atomic) {
            let producers = if partition_id.0 == Topic::Kept { 2 } else { 1 };
            (0..producers).for_each(|number| {
                self.run(&io, move |clients, router| produce(clients, router, partition_id, number))
            });
            if !self.topics.contains(&Topic::Atomic) {
                self.run(&io, move |clients, router| consume(clients, router, partition_id));
            }
        }
        if self.topics.contains(&Topic::Atomic) {
            (0..2).for_each(|number| self.run(&io, move |clients, router| atomic::transact(clients, router, number)));
            self.run(&io, atomic::commit_offsets);
            self.run(&io, start_members);
        }
        if self.runs_admin.get() {
            let clients = self.clone();
            self.start_subscribers(&io, move || clients.stopping.get());
        }
    }

    /// In every second seed, starts a [`subscriber`] for each broker.
    pub(super) fn start_subscribers(&self, io: &Io, is_stopping: impl Fn() -> bool + Clone + 'static) {
        for (number, address) in (0..).zip(&self.addresses).filter(|_| self.seed.is_multiple_of(2)) {
            let rng = TestRng::new(self.seed, u64::MAX - number);
            io.spawn(Class::Foreground, subscriber::subscribe(io.clone(), *address, rng, is_stopping.clone()));
        }
    }

    pub(super) fn stop(&self) {
        self.stopping.set(true);
        self.members.stopping.set(true);
    }

    pub(super) fn have_stopped(&self) -> bool {
        self.running.get() + self.members.running.get() == 0
    }

    pub(super) fn run<F: Future<Output = ()> + 'static>(
        self: &Rc<Clients>,
        io: &Io,
        make: impl FnOnce(Rc<Clients>, Router) -> F,
    ) {
        self.running.update(|running| running + 1);
        let (clients, client) = (self.clone(), make(self.clone(), self.router(io.clone(), self.running.get() as u64)));
        io.spawn(Class::Foreground, async move {
            client.await;
            clients.running.update(|running| running - 1);
        });
    }

    /// Extends `time` if the topics are tiered. Their readers wait for the store at each of the many small segments.
    pub(super) fn recovery_time(&self, time: std::time::Duration) -> std::time::Duration {
        if self.is_tiered.get() { 4 * time } else { time }
    }

    fn is_compacted(&self, topic: Topic) -> bool {
        topic == Topic::Keyed || topic == Topic::Risky && !self.is_tiered.get()
    }

    pub(super) async fn pause(&self, router: &mut Router) {
        router.io.sleep(ms(router.rng.below(self.pause_ms))).await;
    }

    pub(super) async fn create(&self, router: &mut Router, name: &str) -> Result<(), ConnectionLost> {
        let topic_configs: &[(&str, &str)] = match name {
            "keyed" => {
                &[("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.01"), ("delete.retention.ms", "200")]
            }
            "risky" if self.is_tiered.get() => &[("unclean.leader.election.enable", "true")],
            "risky" => &[
                ("cleanup.policy", "compact"),
                ("min.cleanable.dirty.ratio", "0.01"),
                ("delete.retention.ms", "200"),
                ("unclean.leader.election.enable", "true"),
            ],
            "short" => &[("retention.bytes", "8000")],
            _ => &[],
        };
        let min_insync = if name == "risky" { 1 } else { self.min_insync.get() }.to_string();
        let all = [
            ("min.insync.replicas", &*min_insync),
            ("segment.ms", "500"),
            ("retention.ms", "-1"),
            ("message.timestamp.after.max.ms", "999999999999"),
        ];
        let tiered = [
            ("remote.storage.enable", "true"),
            ("local.retention.bytes", "1"),
            ("remote.log.delete.on.disable", "true"),
        ];
        let is_tiered = self.is_tiered.get() && !topic_configs.contains(&("cleanup.policy", "compact"));
        let is_relaxed = name == "risky" && self.is_risky_relaxed.get();
        let request = CreateTopics::topic(name, PARTITIONS)
            .replication_factor(self.replication_factors.1 as i16)
            .configs(topic_configs)
            .configs(&all)
            .configs(if is_tiered { &tiered[..] } else { &[] })
            .configs(if is_relaxed { &[("durability", "relaxed")][..] } else { &[] })
            .timeout_ms(5_000)
            .build();
        let reply = router.request_any(request, 7).await?;
        let reported = error(reply.message::<CreateTopicsResponse<'_>>().topics[0].error_code);
        matches!(reported, ErrorCode::None | ErrorCode::TopicAlreadyExists).then_some(()).ok_or(ConnectionLost)
    }
}

async fn start_members(clients: Rc<Clients>, mut router: Router) {
    let (io, members, partition_id) = (router.io.clone(), &clients.members, (Topic::Kept, 0));
    while router.partition(partition_id).is_err() || sharing::prepare(&mut router).await.is_err() {
        router.back_off().await;
    }
    let (name, id) = (
        partition_id.0.name().to_owned(),
        router.partition(partition_id).expect("the partition's metadata is cached").topic_id,
    );
    members.set_topic(Some(crate::clients::Topic { name, id, partitions: PARTITIONS }));
    for number in 0..2 {
        members.run(&io, classic::run_member(members.clone(), io.clone(), number));
        members.run(&io, reconciling::run_member(members.clone(), io.clone(), number));
    }
    sharing::start_members(&clients, &io);
}

/// Encodes `records` as a batch. `producer` is (id, epoch, base sequence).
pub(super) fn batch_of(io: &Io, records: &[Record], producer: (i64, i16, i32), is_transactional: bool) -> Bytes {
    let mut builder = BatchBuilder::new().producer(producer.0, producer.1, producer.2).transactional(is_transactional);
    for (key, value) in records {
        let value = value.map(|value| value.to_be_bytes().repeat(1 + value as usize % 20));
        builder.append(io.wall_clock_ms(), Some(&key.to_be_bytes()), value.as_deref(), &[]);
    }
    builder.finish().into()
}

pub(super) fn produce_request((topic, index): TopicPartition, batch: Bytes) -> ProduceRequest<'static> {
    Produce::topic(topic.name()).batch(index, batch).timeout_ms(2_500).build()
}

/// An idempotent producer. It sends each batch until it is acknowledged.
async fn produce(clients: Rc<Clients>, mut router: Router, partition_id: TopicPartition, number: u64) {
    let id = loop {
        let request = InitProducerIdRequest {
            transactional_id: None,
            transaction_timeout_ms: 0,
            producer_id: -1,
            producer_epoch: -1,
        };
        match router.request_any(request, 4).await.map(|reply| reply.message::<InitProducerIdResponse>().producer_id) {
            Ok(id @ 0..) => break id,
            _ => router.back_off().await,
        }
    };
    let (mut unacknowledged, mut sequence) = (VecDeque::<(Vec<Record>, Bytes)>::new(), 0);
    while !clients.stopping.get() || !unacknowledged.is_empty() {
        // Pipeline only once the log knows the producer: as in Kafka, an unknown producer may start at any sequence.
        // Compaction keeps only one batch per producer.
        let in_flight =
            if partition_id.0 == Topic::Kept && clients.known.borrow().end(partition_id) > 0 && sequence > 12 {
                3
            } else {
                1
            };
        while unacknowledged.len() < in_flight && !clients.stopping.get() {
            let (count, rng) = (router.rng.between(1, 12), &mut router.rng);
            // Retire keys over time, so that later values do not hide the fate of earlier ones.
            let mut record = |n| {
                (
                    n / 8 + rng.below(40),
                    (!clients.is_compacted(partition_id.0) || !rng.one_in(3)).then_some((number << 32) + n),
                )
            };
            let records: Vec<Record> = (sequence..sequence + count).map(&mut record).collect();
            // No idempotence on this topic: an unclean election would leave a sequence gap.
            let producer = if partition_id.0 == Topic::Risky { (-1, -1, -1) } else { (id, 0, sequence as i32) };
            let batch = batch_of(&router.io, &records, producer, false);
            unacknowledged.push_back((records, batch));
            sequence += count;
        }
        match send(&clients, &mut router, partition_id, &mut unacknowledged).await {
            Ok(()) => clients.pause(&mut router).await,
            Err(ConnectionLost) => router.back_off().await,
        }
    }
}

pub(super) async fn send(
    clients: &Clients,
    router: &mut Router,
    partition_id: TopicPartition,
    unacknowledged: &mut VecDeque<(Vec<Record>, Bytes)>,
) -> Result<(), ConnectionLost> {
    let requests: Vec<_> =
        unacknowledged.iter().map(|(_, batch)| produce_request(partition_id, batch.clone())).collect();
    for reply in router.request_all(router.partition(partition_id)?.leader, &requests, 11).await? {
        let response: ProduceResponse<'_> = reply.message();
        let reported = &response.responses[0].partition_responses[0];
        if reported.error_code != 0 {
            assert!(
                error(reported.error_code).retriable(),
                "{partition_id:?} rejected a batch: {:?}",
                error(reported.error_code)
            );
            return Err(ConnectionLost);
        }
        let (records, mut known) =
            (unacknowledged.pop_front().expect("each response has a pending batch").0, clients.known.borrow_mut());
        known.acknowledged += if partition_id.0 == Topic::Risky { 0 } else { records.len() as u64 };
        (reported.base_offset..)
            .zip(records)
            .for_each(|(offset, record)| known.observe_record(partition_id, offset, record));
    }
    Ok(())
}

/// Writes to an otherwise unused topic until no write has been accepted for 10 s.
pub(super) async fn fill_disks(clients: Rc<Clients>, io: Io) {
    let mut router = clients.router(io.clone(), 0);
    while clients.create(&mut router, Topic::Risky.name()).await.is_err() {
        router.back_off().await;
    }
    let (mut last_accepted, mut keys) = (io.now(), 0..);
    while io.now().since(last_accepted) < ms(10_000) {
        let records: Vec<Record> = keys.by_ref().take(300).map(|key| (key, Some(19))).collect();
        let batch = batch_of(&io, &records, (-1, -1, -1), false);
        match send(&clients, &mut router, (Topic::Risky, 0), &mut [(Vec::new(), batch)].into()).await {
            Ok(()) => last_accepted = io.now(),
            Err(ConnectionLost) => router.back_off().await,
        }
    }
}

/// The result of one Fetch.
#[derive(Default)]
struct Fetched {
    records: Vec<(i64, Record)>,
    next: i64,
    high_watermark: i64,
}

/// Fetches from `replica`, or from the leader by default. Uses `read_committed` for `Topic::Atomic`. Returns `None` if
/// the offset is legitimately out of range.
async fn fetch(
    clients: &Clients,
    router: &mut Router,
    partition_id: TopicPartition,
    offset: i64,
    replica: Option<i32>,
) -> Result<Option<Fetched>, ConnectionLost> {
    let metadata = router.partition(partition_id)?;
    let replica = replica.unwrap_or(metadata.leader);
    let min = clients.known.borrow().min_end(partition_id, metadata.epoch);
    let min_in_epoch = clients.known.borrow().leader_end(partition_id, metadata.epoch);
    let request = Fetch::topic_id(metadata.topic_id)
        .partition(partition_id.1, offset)
        .leader_epoch(metadata.epoch)
        .partition_max_bytes(20_000)
        .wait_for(1, 300)
        .isolation_level((partition_id.0 == Topic::Atomic).into())
        .build();
    let reply = router.request(replica, request, 17).await?;
    let response: FetchResponse<'_> = reply.message();
    let reported = &response.responses[0].partitions[0];
    match error(reported.error_code) {
        ErrorCode::None if replica != metadata.leader => {
            clients.known.borrow_mut().observe_end(partition_id, metadata.epoch, 0, reported.high_watermark)
        }
        ErrorCode::None => {
            let end = reported.high_watermark;
            clients.known.borrow_mut().observe_leader_end(partition_id, metadata.epoch, min_in_epoch, end);
            // A new leader's high watermark may be behind, but then it must not report a latest offset.
            if end < min
                && let Ok(latest) = list_offset_in(router, partition_id, metadata.epoch, -1, 0).await
            {
                clients.known.borrow_mut().observe_end(partition_id, metadata.epoch, min, latest);
            }
        }
        // A stale leader may not have records that its successor has already served.
        ErrorCode::OffsetOutOfRange if matches!(partition_id.0, Topic::Short | Topic::Risky) || offset > min => {
            return Ok(None);
        }
        other if other.retriable() && other != ErrorCode::CorruptMessage => return Err(ConnectionLost),
        other => panic!("{partition_id:?} returned {other:?} at offset {offset}"),
    }
    let mut fetched = Fetched { next: offset, high_watermark: reported.high_watermark, ..Fetched::default() };
    let mut aborts = Aborts::of(reported);
    let bytes: Vec<u8> = reported.records.iter().flat_map(Records::slices).flatten().copied().collect();
    for batch in batches(&bytes).map(|batch| batch.expect("the batch is complete")) {
        assert!(
            batch.crc_ok() && batch.last_offset() < reported.high_watermark,
            "{partition_id:?} served a corrupt or uncommitted batch"
        );
        assert!(
            batch.base_offset() <= fetched.next || clients.is_compacted(partition_id.0),
            "{partition_id:?} has a gap at {}",
            fetched.next
        );
        fetched.next = batch.last_offset() + 1;
        if !aborts.delivers(&batch) {
            continue;
        }
        fetched.records.extend(records_of(&batch).into_iter().filter(|(at, _)| *at >= offset));
    }
    clients.known.borrow_mut().read += fetched.records.len() as u64;
    Ok(Some(fetched))
}

/// Decodes the records of a batch, with their offsets.
pub(super) fn records_of(batch: &BatchView<'_>) -> Vec<(i64, Record)> {
    let (mut scratch, mut plain) = (Scratch::new(), Vec::new());
    let number =
        |bytes: &[u8]| u64::from_be_bytes(*bytes.first_chunk().expect("keys and values have at least 8 bytes"));
    let records = batch
        .records(&mut scratch, &mut plain, 1 << 20)
        .expect("the batch decodes")
        .map(|it| it.expect("the record decodes"));
    let at = |delta| batch.base_offset() + i64::from(delta);
    records
        .map(|it| (at(it.offset_delta), (number(it.key.expect("every record has a key")), it.value.map(number))))
        .collect()
}

pub(super) async fn log_start_offset(router: &mut Router, partition_id: TopicPartition) -> Result<i64, ConnectionLost> {
    list_offset(router, partition_id, -2, 0).await
}

/// Returns the last stable offset, which is the end for `read_committed` consumers.
pub(super) async fn last_stable_offset(
    router: &mut Router,
    partition_id: TopicPartition,
) -> Result<i64, ConnectionLost> {
    list_offset(router, partition_id, -1, 1).await
}

pub(super) async fn list_offset(
    router: &mut Router,
    partition_id: TopicPartition,
    timestamp: i64,
    isolation_level: i8,
) -> Result<i64, ConnectionLost> {
    list_offset_in(router, partition_id, -1, timestamp, isolation_level).await
}

/// Like [`list_offset`], but fails unless the leader is in `current_leader_epoch`.
async fn list_offset_in(
    router: &mut Router,
    partition_id: TopicPartition,
    current_leader_epoch: i32,
    timestamp: i64,
    isolation_level: i8,
) -> Result<i64, ConnectionLost> {
    let partitions = vec![ListOffsetsPartition { partition_index: partition_id.1, current_leader_epoch, timestamp }];
    let request = ListOffsetsRequest {
        replica_id: -1,
        isolation_level,
        topics: vec![ListOffsetsTopic { name: partition_id.0.name().into(), partitions }],
        ..Default::default()
    };
    let reply = router.request(router.partition(partition_id)?.leader, request, 8).await?;
    Some(reply.message::<ListOffsetsResponse<'_>>().topics[0].partitions[0].offset)
        .filter(|offset| *offset >= 0)
        .ok_or(ConnectionLost)
}

async fn consume(clients: Rc<Clients>, mut router: Router, partition_id: TopicPartition) {
    let mut offset = 0;
    while !clients.stopping.get() {
        let replica = router.rng.one_in(3).then(|| router.random_broker());
        match fetch(&clients, &mut router, partition_id, offset, replica).await {
            Ok(Some(fetched)) => {
                fetched
                    .records
                    .iter()
                    .for_each(|(at, record)| clients.known.borrow_mut().observe_record(partition_id, *at, *record));
                offset = fetched.next;
            }
            Ok(None) => {
                router.back_off().await;
                let start = log_start_offset(&mut router, partition_id).await.unwrap_or(offset);
                offset = if partition_id.0 == Topic::Risky { start } else { start.max(offset) };
            }
            Err(ConnectionLost) => router.back_off().await,
        }
    }
}

/// Returns the high watermark that the leader knows, even if it cannot report the latest offset.
pub(super) async fn high_watermark(
    clients: &Clients,
    router: &mut Router,
    partition_id: TopicPartition,
) -> Result<i64, ConnectionLost> {
    let start = log_start_offset(router, partition_id).await?;
    Ok(fetch(clients, router, partition_id, start, None).await?.ok_or(ConnectionLost)?.high_watermark)
}

/// Returns whether `replica` serves a Fetch without a retriable error.
pub(super) async fn is_served_by(
    clients: &Clients,
    router: &mut Router,
    partition_id: TopicPartition,
    replica: i32,
) -> bool {
    fetch(clients, router, partition_id, 0, Some(replica)).await.is_ok()
}

/// Reads and checks all known records from `replica`, whether it is the leader or a follower.
pub(super) async fn read_replica(clients: Rc<Clients>, io: Io, replica: i32) {
    let (mut router, deadline) = (clients.router(io.clone(), 0), io.now() + ms(60_000));
    for partition_id in clients.partition_ids() {
        let (mut offset, end) = (0, clients.known.borrow().end(partition_id));
        while offset < end {
            assert!(io.now() < deadline, "broker {replica} does not serve {partition_id:?} from offset {offset}");
            let Ok(Some(fetched)) = fetch(&clients, &mut router, partition_id, offset, Some(replica)).await else {
                router.back_off().await;
                continue;
            };
            fetched
                .records
                .iter()
                .for_each(|(at, record)| clients.known.borrow_mut().observe_record(partition_id, *at, *record));
            offset = fetched.next;
        }
    }
}

pub(super) async fn reassign(
    router: &mut Router,
    (topic, partition_index): TopicPartition,
    replicas: Option<Vec<i32>>,
) -> Result<(), ConnectionLost> {
    let topics = vec![ReassignableTopic {
        name: topic.name().into(),
        partitions: vec![ReassignablePartition { partition_index, replicas }],
    }];
    router.request_any(AlterPartitionReassignmentsRequest { topics, ..Default::default() }, 1).await.map(drop)
}

pub(super) async fn set_config(
    router: &mut Router,
    resource_type: i8,
    resource: &'static str,
    name: &'static str,
    value: &'static str,
) -> Result<(), ConnectionLost> {
    let configs = vec![AlterableConfig { name: name.into(), config_operation: 0, value: Some(value.into()) }];
    let resources = vec![AlterConfigsResource { resource_type, resource_name: resource.into(), configs }];
    let reply = router.request_any(IncrementalAlterConfigsRequest { resources, validate_only: false }, 1).await?;
    let reported: IncrementalAlterConfigsResponse<'_> = reply.message();
    (reported.responses[0].error_code == 0).then_some(()).ok_or(ConnectionLost)
}

pub(super) async fn elect_preferred(router: &mut Router) -> Result<(), ConnectionLost> {
    router
        .request_any(ElectLeadersRequest { election_type: 0, topic_partitions: None, timeout_ms: 5_000 }, 2)
        .await
        .map(drop)
}

/// Reassigns partitions, elects leaders, deletes records and recreates a topic until the workload stops.
async fn run_admin(clients: Rc<Clients>, mut router: Router) {
    while !clients.stopping.get() {
        router.io.sleep(ms(router.rng.below(2_000))).await;
        let partition_id = *router.rng.pick(&clients.partition_ids());
        let done = match router.rng.below(8) {
            _ if clients.is_tiered.get() && router.rng.one_in(8) => {
                let is_enabled = *router.rng.pick(&["true", "true", "false"]);
                set_config(&mut router, TOPIC_RESOURCE, Topic::Short.name(), "remote.storage.enable", is_enabled).await
            }
            0..=2 => {
                let (mut replicas, factor) =
                    (Vec::new(), router.rng.between(clients.replication_factors.0, clients.replication_factors.1));
                while replicas.len() < factor as usize {
                    let broker = router.random_broker();
                    replicas.extend((!replicas.contains(&broker)).then_some(broker));
                }
                reassign(&mut router, partition_id, Some(replicas)).await
            }
            3 => reassign(&mut router, partition_id, None).await,
            4 => elect_preferred(&mut router).await,
            5 => delete_records(&clients, &mut router, (Topic::Short, partition_id.1)).await,
            6 => clients.create(&mut router, CHURN).await,
            _ => {
                let request =
                    DeleteTopicsRequest { topic_names: vec![CHURN.into()], timeout_ms: 5_000, ..Default::default() };
                router.request_any(request, 5).await.map(drop)
            }
        };
        if done.is_err() {
            router.back_off().await;
        }
    }
}

async fn delete_records(
    clients: &Clients,
    router: &mut Router,
    partition_id: TopicPartition,
) -> Result<(), ConnectionLost> {
    // Delete everything, or up to an offset inside a batch.
    let offset = (clients.known.borrow().end(partition_id) - router.rng.below(20) as i64).max(0);
    let offset = *router.rng.pick(&[-1, offset, offset]);
    delete_before(clients, router, partition_id, offset).await
}

pub(super) async fn delete_before(
    clients: &Clients,
    router: &mut Router,
    partition_id: TopicPartition,
    offset: i64,
) -> Result<(), ConnectionLost> {
    let partitions = vec![DeleteRecordsPartition { partition_index: partition_id.1, offset }];
    let request = DeleteRecordsRequest {
        topics: vec![DeleteRecordsTopic { name: partition_id.0.name().into(), partitions }],
        timeout_ms: 2_000,
    };
    let reply = router.request(router.partition(partition_id)?.leader, request, 2).await?;
    let start = reply.message::<DeleteRecordsResponse<'_>>().topics[0].partitions[0].low_watermark;
    let mut known = clients.known.borrow_mut();
    let known = known.starts.entry(partition_id).or_default();
    *known = start.max(*known);
    (start >= 0).then_some(()).ok_or(ConnectionLost)
}

/// Makes replica number `round` of each partition the leader and checks its full contents. Call after faults have
/// stopped.
pub(super) async fn sweep(clients: Rc<Clients>, io: Io, round: u64) {
    let (mut router, deadline) = (clients.router(io.clone(), round), io.now() + clients.recovery_time(ms(90_000)));
    let mut committed = Vec::new();
    for partition_id in clients.partition_ids() {
        let (replica, start, found) = loop {
            router.back_off().await;
            assert!(
                io.now() < deadline,
                "{partition_id:?} cannot be read to its end after faults have stopped: {:?}",
                router.partition(partition_id)
            );
            if let Ok(read) = read_all(&clients, &mut router, partition_id, round as usize).await {
                break read;
            }
        };
        if partition_id.0 == Topic::Risky && clients.is_tiered.get() {
            assert_eq!(start, 0, "{partition_id:?} has lost uploaded records on broker {replica}");
        }
        match partition_id.0 {
            Topic::Atomic => committed.push(found),
            _ => clients.known.borrow_mut().check_replica(partition_id, replica, start, &found),
        }
    }
    atomic::check_atomicity(&clients.known.borrow(), &committed);
}

pub(super) async fn read_all(
    clients: &Clients,
    router: &mut Router,
    partition_id: TopicPartition,
    round: usize,
) -> Result<(i32, i64, Vec<(i64, Record)>), ConnectionLost> {
    let mut replicas = router.partition(partition_id)?.replicas;
    replicas.sort_unstable();
    let first = round % replicas.len();
    replicas.rotate_left(first);
    if router.partition(partition_id)?.leader != replicas[0] {
        reassign(router, partition_id, Some(replicas)).await?;
        return elect_preferred(router).await.and(Err(ConnectionLost));
    }
    // The high watermark of a fetch is final only once the leader reports a latest offset.
    list_offset(router, partition_id, -1, 0).await?;
    let start = log_start_offset(router, partition_id).await?;
    let (mut found, mut offset, mut empty_responses) = (Vec::new(), start, 0);
    loop {
        let Fetched { records, next, high_watermark } =
            fetch(clients, router, partition_id, offset, None).await?.ok_or(ConnectionLost)?;
        found.extend(records);
        assert!(
            high_watermark >= clients.known.borrow().end(partition_id),
            "{partition_id:?} ends at {high_watermark} on {}",
            replicas[0]
        );
        if next >= high_watermark {
            return Ok((replicas[0], start, found));
        }
        // A transaction may still be open, or the records may still be loading from the store.
        empty_responses = if std::mem::replace(&mut offset, next) < next { 0 } else { empty_responses + 1 };
        (empty_responses <= if clients.is_tiered.get() { 20 } else { 0 }).then_some(()).ok_or(ConnectionLost)?;
    }
}
