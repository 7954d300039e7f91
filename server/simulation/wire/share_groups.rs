//! Share group tests on a simulated broker: record delivery, acknowledgements and durability across power loss.

pub(crate) mod dead_letters;
mod lag;
pub(crate) mod limits;
mod locks;
pub(crate) mod starts;
mod tiered;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use engine_metadata::configs::broker_configs::STANDARD_AUTHORIZER;
use engine_runtime::io::Io;
use engine_runtime::limits::SHARE_IDLE_TIMEOUT;
use engine_runtime::memory::Class;
use testkit::{Fetch, FindCoordinator, Produce};
use wire::protocol::messages::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic};
use wire::protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use wire::protocol::messages::api_versions::ApiVersionsRequest;
use wire::protocol::messages::delete_groups::DeleteGroupsRequest;
use wire::protocol::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::protocol::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequestTopic,
};
use wire::protocol::messages::describe_groups::DescribeGroupsRequest;
use wire::protocol::messages::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
};
use wire::protocol::messages::end_txn::EndTxnRequest;
use wire::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use wire::protocol::messages::init_producer_id::InitProducerIdRequest;
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use wire::protocol::messages::list_groups::ListGroupsRequest;
use wire::protocol::messages::read_share_group_state::{
    PartitionData as ReadPartition, ReadShareGroupStateRequest, ReadStateData,
};
use wire::protocol::messages::share_acknowledge::{self, ShareAcknowledgeRequest};
use wire::protocol::messages::share_fetch::{self, ShareFetchRequest};
use wire::protocol::messages::share_group_describe::ShareGroupDescribeRequest;
use wire::protocol::messages::share_group_heartbeat::ShareGroupHeartbeatRequest;
use wire::protocol::{ErrorCode as E, Uuid};
use wire::record::BatchBuilder;

use crate::connection::Connection;
use crate::wire::admin::feature;
use crate::wire::harness::TestBroker;

const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;

/// Sends FindCoordinator, which creates `__consumer_offsets`.
pub(crate) async fn find_coordinator(client: &mut Connection) {
    let request = FindCoordinator::keys(["g"]).build();
    assert_eq!(client.call(&request, 4).await.coordinators[0].error_code, 0);
}

async fn configure(client: &mut Connection, settings: &[(&str, &str)]) {
    assert_eq!(try_configure(client, settings).await, 0);
}

/// Sets configs of the group, and returns the error code.
async fn try_configure(client: &mut Connection, settings: &[(&str, &str)]) -> i16 {
    let configs = settings.iter().map(|(name, value)| AlterableConfig {
        name: (*name).into(),
        config_operation: 0,
        value: Some((*value).into()),
    });
    let resource = AlterConfigsResource { resource_type: 32, resource_name: "g".into(), configs: configs.collect() };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
    client.call(&request, 1).await.responses[0].error_code
}

async fn append(client: &mut Connection, topic: &str, partition: i32, batch: Vec<u8>, transactional: bool) {
    let request = Produce::topic(topic).batch(partition, batch).transactional_id(transactional.then_some("x")).build();
    assert_eq!(client.call(&request, 11).await.responses[0].partition_responses[0].error_code, 0);
}

fn batch(records: usize) -> BatchBuilder {
    let mut builder = BatchBuilder::new();
    (0..records).for_each(|_| builder.append(-1, None, Some(b"value"), &[]));
    builder
}

pub(crate) async fn produce(client: &mut Connection, topic: &str, partition: i32, records: usize) {
    append(client, topic, partition, batch(records).finish(), false).await;
}

/// Acquired records: (partition, first offset, last offset, delivery count).
type AcquiredRange = (i32, i64, i64, i16);

/// A share group member with its own connection.
struct Member {
    client: Connection,
    io: Io,
    id: String,
    epoch: i32,
    session: i32,
    topic: Uuid,
    /// The version of ShareFetch and ShareAcknowledge.
    version: i16,
}

impl Member {
    async fn connect(io: &Io, address: SocketAddr, number: u8, topic: Uuid) -> Member {
        let client = Connection::connect(io, address, "member").await;
        Member { client, io: io.clone(), id: Uuid([number; 16]).to_string(), epoch: 0, session: 0, topic, version: 1 }
    }

    /// Joins and waits for partitions.
    async fn join(io: &Io, address: SocketAddr, number: u8, topic: Uuid) -> Member {
        let mut member = Member::connect(io, address, number, topic).await;
        for _ in 0..100 {
            if member.heartbeat().await > 0 {
                return member;
            }
            io.sleep(Duration::from_millis(100)).await;
        }
        panic!("the member gets no partitions");
    }

    /// Sends a heartbeat. Returns the number of assigned partitions, or 0 if the response has no assignment.
    async fn heartbeat(&mut self) -> usize {
        let request = ShareGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: self.id.clone().into(),
            member_epoch: self.epoch,
            rack_id: None,
            subscribed_topic_names: (self.epoch == 0).then(|| vec!["t".into()]),
        };
        let reply = self.client.call(&request, 1).await;
        let error = E::from_code(reply.error_code).expect("the error code is a known Kafka code");
        assert!(error == E::None || error.retriable(), "{error:?} {:?}", reply.error_message);
        if error != E::None {
            return 0;
        }
        self.epoch = reply.member_epoch;
        let partitions = reply.assignment.iter().flat_map(|assignment| &assignment.topic_partitions);
        partitions.map(|topic| topic.partitions.len()).sum()
    }

    async fn leave(&mut self) {
        self.epoch = -1;
        let request = ShareGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: self.id.clone().into(),
            member_epoch: -1,
            ..Default::default()
        };
        assert_eq!(self.client.call(&request, 1).await.error_code, 0);
    }

    fn fetch_request(&self, partitions: &[i32], max_wait_ms: i32) -> ShareFetchRequest<'static> {
        let partition = |index: &i32| share_fetch::FetchPartition { partition_index: *index, ..Default::default() };
        let topic =
            share_fetch::FetchTopic { topic_id: self.topic, partitions: partitions.iter().map(partition).collect() };
        ShareFetchRequest {
            group_id: Some("g".into()),
            member_id: Some(self.id.clone().into()),
            share_session_epoch: self.session,
            max_wait_ms,
            min_bytes: 1,
            max_bytes: 1 << 20,
            max_records: 500,
            batch_size: 500,
            topics: if partitions.is_empty() { Vec::new() } else { vec![topic] },
            ..Default::default()
        }
    }

    async fn send_fetch(&mut self, request: ShareFetchRequest<'static>) -> Result<Vec<AcquiredRange>, E> {
        let reply = self.client.call(&request, self.version).await;
        if reply.error_code != 0 {
            return Err(E::from_code(reply.error_code).expect("the error code is a known Kafka code"));
        }
        if self.session >= 0 {
            self.session += 1;
        }
        let mut ranges = Vec::new();
        for part in reply.responses.iter().flat_map(|topic| &topic.partitions) {
            let error = E::from_code(part.error_code).expect("the error code is a known Kafka code");
            assert!(error == E::None || error.retriable(), "{error:?}");
            assert_eq!(part.acknowledge_error_code, 0);
            assert_eq!(part.records.is_empty(), part.acquired_records.is_empty());
            let run = |run: &share_fetch::AcquiredRecords| {
                (part.partition_index, run.first_offset, run.last_offset, run.delivery_count)
            };
            ranges.extend(part.acquired_records.iter().map(run));
        }
        Ok(ranges)
    }

    /// Adds `partitions` to the share session and fetches from all partitions in it.
    async fn fetch(&mut self, partitions: &[i32], max_wait_ms: i32) -> Vec<AcquiredRange> {
        let request = self.fetch_request(partitions, max_wait_ms);
        self.send_fetch(request).await.expect("the share session is valid")
    }

    fn acknowledge_request(
        &self,
        partition: i32,
        first: i64,
        last: i64,
        kinds: &[i8],
    ) -> ShareAcknowledgeRequest<'static> {
        let batch = share_acknowledge::AcknowledgementBatch {
            first_offset: first,
            last_offset: last,
            acknowledge_types: kinds.to_vec(),
        };
        let part = share_acknowledge::AcknowledgePartition {
            partition_index: partition,
            acknowledgement_batches: vec![batch],
        };
        let topic = share_acknowledge::AcknowledgeTopic { topic_id: self.topic, partitions: vec![part] };
        ShareAcknowledgeRequest {
            group_id: Some("g".into()),
            member_id: Some(self.id.clone().into()),
            share_session_epoch: self.session,
            is_renew_ack: self.version >= 2 && kinds.contains(&RENEW),
            topics: vec![topic],
        }
    }

    async fn acknowledge(&mut self, partition: i32, first: i64, last: i64, kinds: &[i8]) -> E {
        self.send_acknowledge(self.acknowledge_request(partition, first, last, kinds)).await
    }

    async fn send_acknowledge(&mut self, request: ShareAcknowledgeRequest<'static>) -> E {
        let reply = self.client.call(&request, self.version).await;
        assert_eq!(reply.error_code, 0);
        self.session += 1;
        E::from_code(reply.responses[0].partitions[0].error_code).expect("the error code is a known Kafka code")
    }

    /// Fetches until at least `records` records are acquired, and returns the sorted ranges.
    async fn fetch_all(&mut self, partitions: &[i32], records: i64) -> Vec<AcquiredRange> {
        let mut ranges = self.fetch(partitions, 500).await;
        for _ in 0..100 {
            if ranges.iter().map(|(_, first, last, _)| last - first + 1).sum::<i64>() >= records {
                ranges.sort_unstable();
                return ranges;
            }
            ranges.extend(self.fetch(&[], 500).await);
            self.io.sleep(Duration::from_millis(10)).await;
        }
        panic!("too few records were acquired: {ranges:?}");
    }
}

const EARLIEST: (&str, &str) = ("share.auto.offset.reset", "earliest");

/// Starts a broker with the given group `settings`, and a topic with `records` records per partition.
fn broker(seed: u64, partitions: i32, records: usize, settings: &'static [(&str, &str)]) -> (TestBroker, Uuid) {
    broker_with(seed, partitions, records, settings, &[])
}

/// Like `broker`, with additional broker `configs`.
fn broker_with(
    seed: u64,
    partitions: i32,
    records: usize,
    settings: &'static [(&str, &str)],
    configs: &[(&str, &str)],
) -> (TestBroker, Uuid) {
    let configs = [
        &[("group.share.min.record.lock.duration.ms", "1000"), ("group.share.assignment.interval.ms", "0")][..],
        configs,
    ]
    .concat();
    let broker = TestBroker::new(seed, &configs);
    let topic = broker.run_client(move |io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        find_coordinator(&mut client).await;
        configure(&mut client, settings).await;
        let topic = client.create_topic("t", partitions).await;
        for partition in 0..partitions {
            if records > 0 {
                produce(&mut client, "t", partition, records).await;
            }
        }
        topic
    });
    (broker, topic)
}

#[test]
fn share_groups_are_enabled_in_a_new_cluster_and_can_be_disabled() {
    let broker = TestBroker::new(1, &[]);
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        let (client_software_name, client_software_version) = ("test".into(), "1".into());
        #[allow(clippy::needless_update, reason = "later versions add fields")]
        let request = ApiVersionsRequest { client_software_name, client_software_version, ..Default::default() };
        let versions = client.call(&request, 4).await;
        let finalized = versions.finalized_features.iter().find(|feature| &*feature.name == "share.version");
        assert_eq!(finalized.map(|feature| feature.max_version_level), Some(2));
        let unknown_level = client.call(&feature("share.version", 3, 1), 2).await;
        assert_eq!(unknown_level.error_code, E::InvalidUpdateVersion.code());
        assert_eq!(client.call(&feature("share.version", 0, 2), 2).await.error_code, 0);
    });
    broker.restart();
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        let unsupported = E::UnsupportedVersion.code();
        let heartbeat = ShareGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: "m".into(),
            subscribed_topic_names: Some(vec!["t".into()]),
            ..Default::default()
        };
        assert_eq!(client.call(&heartbeat, 1).await.error_code, unsupported);
        let describe = ShareGroupDescribeRequest { group_ids: vec!["g".into()], ..Default::default() };
        assert_eq!(client.call(&describe, 1).await.groups[0].error_code, unsupported);
        let fetch = ShareFetchRequest { group_id: Some("g".into()), ..Default::default() };
        assert_eq!(client.call(&fetch, 1).await.error_code, unsupported);
        let acknowledge = ShareAcknowledgeRequest { group_id: Some("g".into()), ..Default::default() };
        assert_eq!(client.call(&acknowledge, 1).await.error_code, unsupported);
        let group = DescribeShareGroupOffsetsRequestGroup { group_id: "g".into(), topics: None };
        let offsets = DescribeShareGroupOffsetsRequest { groups: vec![group] };
        assert_eq!(client.call(&offsets, 0).await.groups[0].error_code, unsupported);
        let alter = AlterShareGroupOffsetsRequest { group_id: "g".into(), ..Default::default() };
        assert_eq!(client.call(&alter, 0).await.error_code, unsupported);
        let delete = DeleteShareGroupOffsetsRequest { group_id: "g".into(), ..Default::default() };
        assert_eq!(client.call(&delete, 0).await.error_code, unsupported);
        assert_eq!(client.call(&feature("share.version", 1, 1), 2).await.error_code, 0);
        find_coordinator(&mut client).await;
        let invalid = ShareGroupHeartbeatRequest { subscribed_topic_names: None, ..heartbeat.clone() };
        let loading = E::CoordinatorLoadInProgress.code();
        let mut rejected = client.call(&invalid, 1).await;
        while rejected.error_code == loading {
            io.sleep(Duration::from_millis(50)).await;
            rejected = client.call(&invalid, 1).await;
        }
        assert_eq!(rejected.error_code, E::InvalidRequest.code());
        // Partitions are assigned only once their share state is initialized, and this topic does not exist.
        let joined = client.call(&heartbeat, 1).await;
        assert_eq!((joined.error_code, joined.member_epoch), (0, 1));
        assert!(joined.assignment.expect("a join response has an assignment").topic_partitions.is_empty());
    });
}

#[test]
fn acknowledgements_survive_power_loss_and_other_records_are_redelivered() {
    for seed in 0..6 {
        let (broker, topic) = broker(seed, 2, 10, &[EARLIEST]);
        broker.run_client(move |io, address| async move {
            let mut member = Member::join(&io, address, 1, topic).await;
            assert_eq!(member.fetch_all(&[0, 1], 20).await, [(0, 0, 9, 1), (1, 0, 9, 1)]);
            assert_eq!(member.acknowledge(0, 0, 4, &[ACCEPT]).await, E::None);
            assert_eq!(member.acknowledge(0, 5, 7, &[RELEASE, REJECT, ACCEPT]).await, E::None);
            assert_eq!(member.acknowledge(1, 3, 3, &[ACCEPT]).await, E::None);
            assert_eq!(member.acknowledge(1, 3, 3, &[ACCEPT]).await, E::InvalidRecordState);
            assert_eq!(member.acknowledge(1, 9, 10, &[ACCEPT]).await, E::InvalidRequest);
        });
        broker.lose_power();
        broker.run_client(move |io, address| async move {
            // The group still has the old member; join as a new one.
            let mut member = Member::join(&io, address, 2, topic).await;
            let again = member.fetch_all(&[0, 1], 12).await;
            assert_eq!(again, [(0, 5, 5, 2), (0, 8, 9, 1), (1, 0, 2, 1), (1, 4, 9, 1)], "seed {seed}");
        });
    }
}

#[test]
fn share_state_log_is_pruned_and_survives_power_loss() {
    let configs = [
        ("share.coordinator.state.topic.num.partitions", "1"),
        ("share.coordinator.state.topic.prune.interval.ms", "5000"),
        ("share.coordinator.cold.partition.snapshot.interval.ms", "5000"),
        ("share.coordinator.snapshot.update.records.per.snapshot", "5"),
        ("internal.topic.min.retention.ms", "0"),
    ];
    let (broker, topic) = broker_with(21, 2, 60, &[EARLIEST, ("share.session.timeout.ms", "45000")], &configs);
    // Partition 1 is initialized and then stays idle.
    for round in 0..3 {
        broker.run_client(move |io, address| async move {
            let mut member = Member::join(&io, address, round, topic).await;
            let first = 20 * i64::from(round);
            member.fetch_all(&[0], 60 - first).await;
            for at in first..first + 20 {
                assert_eq!(member.acknowledge(0, at, at, &[ACCEPT]).await, E::None);
            }
        });
        broker.run_for(Duration::from_secs(16));
        broker.run_client(move |io, address| async move {
            let mut client = Connection::connect(&io, address, "c").await;
            let (start, end) = bounds(&mut client, "__share_group_state").await;
            assert!(start > 10 * i64::from(round) && end - start <= 12, "round {round}: {start} to {end}");
        });
        broker.lose_power();
    }
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 9, topic).await;
        assert_eq!(member.fetch_all(&[0, 1], 60).await, [(1, 0, 59, 1)]);
        member.leave().await;
        // Wait for the sessions of the earlier members to expire.
        io.sleep(Duration::from_secs(50)).await;
        let mut client = Connection::connect(&io, address, "c").await;
        let remove = DeleteGroupsRequest { groups_names: vec!["g".into()] };
        assert_eq!(client.call(&remove, 2).await.results[0].error_code, 0);
        io.sleep(Duration::from_secs(11)).await;
        let (start, end) = bounds(&mut client, "__share_group_state").await;
        assert_eq!(start, end, "a deleted group leaves no share state");
    });
}

/// Returns the first retained offset and the end offset of an internal topic's partition 0.
async fn bounds(client: &mut Connection, name: &'static str) -> (i64, i64) {
    let request = Fetch::topic(name).partition(0, 0).partition_max_bytes(1).max_bytes(1 << 20).build();
    let response = client.call(&request, 12).await;
    let found = &response.responses[0].partitions[0];
    let bytes: Vec<u8> = found.records.iter().flat_map(|records| records.slices()).flatten().copied().collect();
    let first = wire::record::batches(&bytes).flatten().next().expect("a fetch below the end returns a batch");
    // An empty batch stands for the last deleted record.
    (first.base_offset() + i64::from(first.record_count() == 0), found.high_watermark)
}

#[test]
fn members_share_a_partition_and_disconnect_releases_records() {
    let (broker, topic) = broker(11, 1, 0, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut producer = Connection::connect(&io, address, "p").await;
        let mut first = Member::join(&io, address, 1, topic).await;
        let mut second = Member::join(&io, address, 2, topic).await;
        produce(&mut producer, "t", 0, 5).await;
        assert_eq!(first.fetch_all(&[0], 5).await, [(0, 0, 4, 1)]);
        // A waiting fetch completes when records arrive, and not before.
        let began = io.now();
        let waiting = second.fetch(&[0], 10_000);
        let producing = async {
            io.sleep(Duration::from_secs(2)).await;
            produce(&mut producer, "t", 0, 5).await;
        };
        let (got, ()) = futures_lite::future::zip(waiting, producing).await;
        assert_eq!(got, [(0, 5, 9, 1)]);
        let waited = io.now().since(began);
        assert!(waited >= Duration::from_secs(2) && waited < Duration::from_secs(5), "{waited:?}");
        assert_eq!(
            second.acknowledge(0, 0, 4, &[ACCEPT]).await,
            E::InvalidRecordState,
            "the records are locked by the other member"
        );
        drop(first);
        // The released records return with an unchanged delivery count.
        assert_eq!(second.fetch_all(&[], 5).await, [(0, 0, 4, 1)]);
        assert_eq!(second.acknowledge(0, 0, 9, &[ACCEPT]).await, E::None);
        assert_eq!(second.fetch(&[], 0).await, []);
    });
}

#[test]
pub(crate) fn idle_member_receives_records_that_another_member_releases() {
    let (broker, topic) = broker(1, 1, 5, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut first = Member::join(&io, address, 1, topic).await;
        let mut second = Member::join(&io, address, 2, topic).await;
        assert_eq!(first.fetch_all(&[0], 5).await, [(0, 0, 4, 1)]);
        assert_eq!(second.fetch(&[0], 0).await, []);
        assert_eq!(first.acknowledge(0, 0, 4, &[RELEASE]).await, E::None);
        assert_eq!(second.fetch(&[], 0).await, [(0, 0, 4, 2)], "lost wake-up");
    });
}

#[test]
fn member_that_stops_fetching_keeps_no_share_partition_loaded() {
    let (broker, topic) = broker(1, 1, 1, &[EARLIEST]);
    let stats = broker.stats();
    let used = move || stats.iter().map(|core| core.memory[Class::Groups as usize].get()).sum::<i64>();
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 1, topic).await;
        assert_eq!(member.fetch_all(&[0], 1).await, [(0, 0, 0, 1)]);
        assert_eq!(member.acknowledge(0, 0, 0, &[ACCEPT]).await, E::None);
        assert_eq!(member.fetch(&[], 0).await, []);
        let mut usage = Vec::new();
        // The two samples are just before and after the timeout.
        for seconds in [SHARE_IDLE_TIMEOUT.as_secs() - 20, 40] {
            for _ in 0..seconds / 10 {
                io.sleep(Duration::from_secs(10)).await;
                member.heartbeat().await;
            }
            usage.push(used());
        }
        assert!(usage[1] < usage[0], "the share partition must be unloaded: {usage:?}");
        produce(&mut member.client, "t", 0, 1).await;
        assert_eq!(member.fetch_all(&[], 1).await, [(0, 1, 1, 1)]);
    });
}

#[test]
fn share_fetch_waits_for_min_bytes_until_deadline() {
    let (broker, topic) = broker(12, 2, 0, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut producer = Connection::connect(&io, address, "p").await;
        let mut member = Member::join(&io, address, 1, topic).await;
        member.fetch(&[0, 1], 100).await;
        produce(&mut producer, "t", 0, 5).await;
        let long_poll =
            |member: &Member, min_bytes| ShareFetchRequest { min_bytes, ..member.fetch_request(&[], 3_000) };
        let began = io.now();
        let request = long_poll(&member, 10_000);
        assert_eq!(member.send_fetch(request).await, Ok(vec![(0, 0, 4, 1)]));
        let waited = io.now().since(began);
        assert!(waited >= Duration::from_secs(3) && waited < Duration::from_secs(4), "{waited:?}");
        // Records that arrive during the wait can satisfy `min_bytes`.
        produce(&mut producer, "t", 0, 5).await;
        let began = io.now();
        let request = long_poll(&member, 5_000);
        let producing = async {
            io.sleep(Duration::from_secs(1)).await;
            produce(&mut producer, "t", 0, 1_000).await;
        };
        let (got, ()) = futures_lite::future::zip(member.send_fetch(request), producing).await;
        assert_eq!(got.expect("the share session is valid").first().map(|run| run.1), Some(5));
        assert!(io.now().since(began) < Duration::from_secs(2));
    });
}

#[test]
fn session_epochs_are_checked_and_closing_releases_records() {
    let (broker, topic) = broker(12, 1, 4, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 1, topic).await;
        member.session = 1;
        let early = member.fetch_request(&[0], 0);
        assert_eq!(member.send_fetch(early.clone()).await, Err(E::ShareSessionNotFound));
        member.session = 0;
        assert_eq!(member.fetch_all(&[0], 4).await, [(0, 0, 3, 1)]);
        let repeated = ShareFetchRequest { share_session_epoch: 7, ..early.clone() };
        assert_eq!(member.send_fetch(repeated).await, Err(E::InvalidShareSessionEpoch));
        let invalid_member = ShareFetchRequest { member_id: Some("nobody".into()), ..early.clone() };
        assert_eq!(member.send_fetch(invalid_member).await, Err(E::UnknownServerError));
        // Some clients encode their 16-byte member id in the standard base64 alphabet.
        for id in ["+/+/+/+/+/+/+/+/+/+/+w", "////////////////////+A=="] {
            let member_id = Some(id.into());
            let other = ShareFetchRequest { member_id, share_session_epoch: 0, topics: Vec::new(), ..early.clone() };
            assert!(member.send_fetch(other).await.is_ok(), "member id {id} is accepted");
            let acknowledge = ShareAcknowledgeRequest {
                group_id: Some("g".into()),
                member_id: Some(id.into()),
                share_session_epoch: 1,
                ..Default::default()
            };
            assert_eq!(member.client.call(&acknowledge, 1).await.error_code, 0, "{id} has a session");
        }
        // The final request acknowledges some acquired records; the rest are released.
        let mut last = ShareFetchRequest { share_session_epoch: -1, ..early };
        last.topics[0].partitions[0].acknowledgement_batches = vec![share_fetch::AcknowledgementBatch {
            first_offset: 0,
            last_offset: 1,
            acknowledge_types: vec![ACCEPT],
        }];
        assert_eq!(member.send_fetch(last.clone()).await, Ok(vec![]));
        assert_eq!(member.send_fetch(last).await, Err(E::ShareSessionNotFound));
        member.session = 0;
        assert_eq!(
            member.fetch_all(&[0], 2).await,
            [(0, 2, 2, 1), (0, 3, 3, 1)],
            "a partly acknowledged batch is redelivered record by record"
        );
    });
}

#[test]
fn locks_expire_and_records_are_archived_at_delivery_limit() {
    const SHORT: &[(&str, &str)] = &[EARLIEST, ("share.record.lock.duration.ms", "1000")];
    let (broker, topic) = broker(13, 1, 3, SHORT);
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 1, topic).await;
        let mut partitions = &[0][..];
        for delivery in 1..=5 {
            let began = io.now();
            assert_eq!(member.fetch_all(partitions, 3).await, [(0, 0, 2, delivery)]);
            let waited = io.now().since(began);
            assert!(delivery == 1 || waited >= Duration::from_millis(900), "{waited:?}");
            partitions = &[];
        }
        assert_eq!(member.fetch(&[], 3000).await, [], "the delivery limit is five");
        let mut producer = Connection::connect(&io, address, "p").await;
        produce(&mut producer, "t", 0, 1).await;
        assert_eq!(member.fetch_all(&[], 1).await, [(0, 3, 3, 1)]);
    });
}

#[test]
fn records_before_log_start_are_not_delivered() {
    let (broker, topic) = broker(14, 1, 5, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        let mut member = Member::join(&io, address, 1, topic).await;
        produce(&mut client, "t", 0, 5).await;
        let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 5 }];
        let topics = vec![DeleteRecordsTopic { name: "t".into(), partitions }];
        let deleted = client.call(&DeleteRecordsRequest { topics, timeout_ms: 1000 }, 2).await;
        assert_eq!(deleted.topics[0].partitions[0].error_code, 0);
        assert_eq!(member.fetch_all(&[0], 5).await, [(0, 5, 9, 1)]);
    });
}

/// Ordinary consumers can seek past corruption, but share group members cannot.
#[test]
fn corrupt_records_are_skipped() {
    const RECORDS: i64 = 40;
    let (broker, topic) = broker(1, 1, 0, &[EARLIEST]);
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        for _ in 0..RECORDS {
            let mut builder = BatchBuilder::new();
            builder.append(-1, None, Some(&[7; 20_000]), &[]);
            append(&mut client, "t", 0, builder.finish(), false).await;
        }
    });
    broker.restart();
    let is_of_topic = |path: &&String| path.contains("t-0/") && path.ends_with(".log");
    let segment = broker.paths().iter().find(is_of_topic).expect("the partition has a segment").clone();
    broker.flip_bit(&segment, 100);
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 1, topic).await;
        let mut next = 0;
        while next < RECORDS {
            for (_, first, last, _) in member.fetch(&[0], 500).await {
                assert_eq!(first, next.max(1), "only the first batch is corrupt");
                assert_eq!(member.acknowledge(0, first, last, &[ACCEPT]).await, E::None);
                next = last + 1;
            }
        }
    });
    broker.lose_power();
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 2, topic).await;
        append(&mut member.client, "t", 0, batch(1).finish(), false).await;
        assert_eq!(member.fetch_all(&[0], 1).await, [(0, RECORDS, RECORDS, 1)]);
    });
}

/// Writes a transaction of three records for each of `outcomes`, and commits it if the outcome is true.
async fn transact(io: &Io, client: &mut Connection, outcomes: &[bool]) {
    let init = InitProducerIdRequest {
        transactional_id: Some("x".into()),
        transaction_timeout_ms: 10_000,
        producer_id: -1,
        producer_epoch: -1,
    };
    let find = FindCoordinator::keys(["x"]).key_type(1).build();
    assert_eq!(client.call(&find, 4).await.coordinators[0].error_code, 0);
    let mut producer = client.call(&init, 4).await;
    while producer.error_code != 0 {
        io.sleep(Duration::from_millis(50)).await;
        producer = client.call(&init, 4).await;
    }
    let (id, epoch) = (producer.producer_id, producer.producer_epoch);
    let mut sequence = 0;
    for &committed in outcomes {
        let topic = AddPartitionsToTxnTopic { name: "t".into(), partitions: vec![0] };
        let add = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: "x".into(),
            v3_and_below_producer_id: id,
            v3_and_below_producer_epoch: epoch,
            v3_and_below_topics: vec![topic],
            ..Default::default()
        };
        loop {
            let added = client.call(&add, 3).await;
            match added.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code {
                0 => break,
                _ => io.sleep(Duration::from_millis(50)).await,
            }
        }
        let batch = batch(3).producer(id, epoch, sequence).transactional(true).finish();
        sequence += 3;
        append(client, "t", 0, batch, true).await;
        let end = EndTxnRequest { transactional_id: "x".into(), producer_id: id, producer_epoch: epoch, committed };
        assert_eq!(client.call(&end, 4).await.error_code, 0);
    }
}

#[test]
fn read_committed_group_skips_aborted_records() {
    const COMMITTED: &[(&str, &str)] = &[EARLIEST, ("share.isolation.level", "read_committed")];
    let (broker, topic) = broker(15, 1, 2, COMMITTED);
    broker.run_client(move |io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        transact(&io, &mut client, &[false, true]).await;
        let mut member = Member::join(&io, address, 1, topic).await;
        // 2 to 4 were aborted, 5 and 9 are the markers.
        let got = member.fetch_all(&[0], 5).await;
        let offsets: BTreeSet<i64> = got.iter().flat_map(|(_, first, last, _)| *first..=*last).collect();
        assert_eq!(offsets, [0, 1, 6, 7, 8].into(), "{got:?}");
    });
}

async fn start_offsets(client: &mut Connection) -> Vec<(i32, i64)> {
    let group = DescribeShareGroupOffsetsRequestGroup { group_id: "g".into(), topics: None };
    let reply = client.call(&DescribeShareGroupOffsetsRequest { groups: vec![group] }, 0).await;
    let group = &reply.groups[0];
    assert_eq!(group.error_code, 0);
    let partitions = group.topics.iter().flat_map(|topic| &topic.partitions);
    let mut offsets: Vec<_> = partitions.map(|part| (part.partition_index, part.start_offset)).collect();
    offsets.sort_unstable();
    offsets
}

#[test]
fn offsets_are_described_altered_and_deleted_and_so_is_the_group() {
    let (broker, topic) = broker(16, 2, 10, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        let mut member = Member::join(&io, address, 1, topic).await;
        member.fetch_all(&[0, 1], 20).await;
        assert_eq!(member.acknowledge(0, 0, 4, &[ACCEPT]).await, E::None);
        assert_eq!(member.acknowledge(0, 5, 5, &[ACCEPT]).await, E::None);
        let alter = |partition_index, start_offset| {
            let partition = AlterShareGroupOffsetsRequestPartition { partition_index, start_offset };
            let topic = AlterShareGroupOffsetsRequestTopic { topic_name: "t".into(), partitions: vec![partition] };
            AlterShareGroupOffsetsRequest { group_id: "g".into(), topics: vec![topic] }
        };
        let delete = DeleteShareGroupOffsetsRequest {
            group_id: "g".into(),
            topics: vec![DeleteShareGroupOffsetsRequestTopic { topic_name: "t".into() }],
        };
        let remove = DeleteGroupsRequest { groups_names: vec!["g".into()] };
        let not_empty = E::NonEmptyGroup.code();
        assert_eq!(client.call(&alter(0, 2), 0).await.error_code, not_empty);
        assert_eq!(client.call(&delete, 0).await.error_code, not_empty);
        assert_eq!(client.call(&remove, 2).await.results[0].error_code, not_empty);
        member.leave().await;
        drop(member);
        assert_eq!(start_offsets(&mut client).await[0].0, 0);
        let altered = client.call(&alter(0, 2), 0).await;
        assert_eq!((altered.error_code, altered.responses[0].partitions[0].error_code), (0, 0));
        let unknown = client.call(&alter(7, 2), 0).await;
        assert_eq!(unknown.responses[0].partitions[0].error_code, E::UnknownTopicOrPartition.code());
        assert_eq!(start_offsets(&mut client).await[0], (0, 2));
        let mut member = Member::join(&io, address, 2, topic).await;
        assert_eq!(member.fetch_all(&[0], 8).await, [(0, 2, 9, 1)]);
        member.leave().await;
        drop(member);
        let deleted = client.call(&delete, 0).await;
        assert_eq!((deleted.error_code, deleted.responses[0].error_code), (0, 0));
        let again = client.call(&delete, 0).await;
        assert_eq!(again.responses[0].error_code, E::UnknownTopicOrPartition.code());
        assert_eq!(start_offsets(&mut client).await, []);
        let mut member = Member::join(&io, address, 3, topic).await;
        assert_eq!(member.fetch_all(&[1], 10).await, [(1, 0, 9, 1)], "the group restarts at the earliest offset");
        member.leave().await;
        assert_eq!(client.call(&remove, 2).await.results[0].error_code, 0);
        assert_eq!(client.call(&remove, 2).await.results[0].error_code, E::GroupIdNotFound.code());
        let key = |partition| ReadPartition { partition, leader_epoch: 0 };
        let read = ReadShareGroupStateRequest {
            group_id: "g".into(),
            topics: vec![ReadStateData { topic_id: topic, partitions: vec![key(0), key(1)] }],
        };
        let state = client.call(&read, 0).await;
        assert!(state.results[0].partitions.iter().all(|part| part.error_code == E::InvalidRequest.code()));
    });
}

#[test]
fn altering_offsets_creates_the_first_share_group() {
    let (broker, _) = broker(19, 2, 1, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        let partition = AlterShareGroupOffsetsRequestPartition { partition_index: 0, start_offset: 1 };
        let altered = AlterShareGroupOffsetsRequestTopic { topic_name: "t".into(), partitions: vec![partition] };
        let alter = AlterShareGroupOffsetsRequest { group_id: "new".into(), topics: vec![altered] };
        let created = client.call(&alter, 0).await;
        assert_eq!((created.error_code, created.responses[0].partitions[0].error_code), (0, 0));
    });
}

#[test]
fn offset_requests_for_unknown_groups_and_topics_are_rejected() {
    let (broker, topic) = broker(19, 2, 1, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        let mut member = Member::join(&io, address, 1, topic).await;
        member.leave().await;
        let delete = |group: &'static str, names: &[&'static str]| DeleteShareGroupOffsetsRequest {
            group_id: group.into(),
            topics: names
                .iter()
                .map(|name| DeleteShareGroupOffsetsRequestTopic { topic_name: (*name).into() })
                .collect(),
        };
        let rejected = client.call(&delete("", &["t"]), 0).await;
        let reason = rejected.error_message.as_deref();
        assert_eq!((rejected.error_code, reason), (E::InvalidGroupId.code(), Some("The group id is invalid.")));
        let (group_id, subscribed_topic_names) = ("g".repeat(2_049).into(), Some(vec!["t".into()]));
        let long = ShareGroupHeartbeatRequest {
            group_id,
            member_id: "m".into(),
            subscribed_topic_names,
            ..Default::default()
        };
        assert_eq!(
            client.call(&long, 1).await.error_code,
            E::InvalidGroupId.code(),
            "a group id too long for ShareFetch is rejected"
        );
        let unknown = E::GroupIdNotFound.code();
        assert_eq!(client.call(&delete("other", &["t"]), 0).await.error_code, unknown);
        for (group, error) in [("", E::InvalidGroupId), ("other", E::GroupIdNotFound)] {
            let describe = ShareGroupDescribeRequest { group_ids: vec![group.into()], ..Default::default() };
            assert_eq!(client.call(&describe, 1).await.groups[0].error_code, error.code());
        }
        let deleted = client.call(&delete("g", &["none", "t"]), 0).await;
        let reported: Vec<_> = deleted.responses.iter().map(|topic| (&*topic.topic_name, topic.error_code)).collect();
        assert_eq!(reported, [("t", 0), ("none", E::UnknownTopicOrPartition.code())]);
    });
}

#[test]
fn share_groups_are_listed_but_not_joinable_by_other_protocols() {
    let (broker, topic) = broker(17, 1, 0, &[]);
    broker.run_client(move |io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        let mut member = Member::join(&io, address, 1, topic).await;
        let listed =
            client.call(&ListGroupsRequest { types_filter: vec!["Share".into()], ..Default::default() }, 5).await;
        let group = &listed.groups[0];
        let reported = (&*group.group_id, &*group.group_state, &*group.group_type, &*group.protocol_type);
        assert_eq!(reported, ("g", "Stable", "share", "share"));
        let classic = ListGroupsRequest { types_filter: vec!["classic".into()], ..Default::default() };
        assert!(client.call(&classic, 5).await.groups.is_empty());
        let describe = DescribeGroupsRequest { groups: vec!["g".into()], ..Default::default() };
        assert_eq!(client.call(&describe, 6).await.groups[0].error_code, E::GroupIdNotFound.code());
        let protocol = JoinGroupRequestProtocol { name: "range".into(), metadata: vec![1].into() };
        let join = JoinGroupRequest {
            group_id: "g".into(),
            session_timeout_ms: 10_000,
            rebalance_timeout_ms: 10_000,
            protocol_type: "consumer".into(),
            protocols: vec![protocol],
            ..Default::default()
        };
        assert_eq!(client.call(&join, 5).await.error_code, E::InconsistentGroupProtocol.code());
        let described =
            client.call(&ShareGroupDescribeRequest { group_ids: vec!["g".into()], ..Default::default() }, 1).await;
        let group = &described.groups[0];
        assert_eq!((&*group.group_state, &*group.assignor_name, group.members.len()), ("Stable", "simple", 1));
        assert_eq!(group.members[0].assignment.topic_partitions[0].partitions, [0]);
        let key = |key: &str| FindCoordinator::keys([key]).key_type(2).build();
        let found = client.call(&key(&format!("g:{topic}:0")), 6).await;
        assert_eq!(found.coordinators[0].error_code, 0);
        assert_eq!(client.call(&key("g"), 6).await.coordinators[0].error_code, E::InvalidRequest.code());
        assert_eq!(
            client.call(&key(&format!("g:{topic}:0")), 5).await.coordinators[0].error_code,
            E::InvalidRequest.code()
        );
        // A member that stops sending heartbeats is removed.
        assert_eq!(member.heartbeat().await, 0);
        io.sleep(Duration::from_secs(50)).await;
        let empty = ListGroupsRequest { states_filter: vec!["Empty".into()], ..Default::default() };
        assert_eq!(client.call(&empty, 5).await.groups.len(), 1);
    });
}

#[test]
fn share_state_requires_cluster_authorization() {
    let configs = [("authorizer.class.name", STANDARD_AUTHORIZER), ("allow.everyone.if.no.acl.found", "false")];
    TestBroker::new(18, &configs).run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        let denied = E::ClusterAuthorizationFailed.code();
        let key = FindCoordinator::keys(["g:x:0"]).key_type(2).build();
        assert_eq!(client.call(&key, 6).await.coordinators[0].error_code, denied);
        let read = ReadShareGroupStateRequest {
            group_id: "g".into(),
            topics: vec![ReadStateData {
                topic_id: Uuid([1; 16]),
                partitions: vec![ReadPartition { partition: 0, leader_epoch: 0 }],
            }],
        };
        assert_eq!(client.call(&read, 0).await.results[0].partitions[0].error_code, denied);
    });
}
