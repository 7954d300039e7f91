//! Members of a share group, running while its partition leaders and both coordinators move.
//!
//! The members check that:
//! - Every record is delivered at least once, and never again after the broker has confirmed its acceptance.
//! - A ShareFetch with a record limit acquires no more records than that.
//! - A record whose lock was renewed is not delivered again before that lock ends.

mod lag;
mod leader_hints;
mod locks;
mod outage;
mod repair;
pub(crate) mod single_node;

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use engine_runtime::io::{Instant, Io};
use wire::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use wire::protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use wire::protocol::messages::share_acknowledge::{
    AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch, ShareAcknowledgeRequest, ShareAcknowledgeResponse,
};
use wire::protocol::messages::share_fetch::{FetchPartition, FetchTopic, ShareFetchRequest, ShareFetchResponse};
use wire::protocol::messages::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
use wire::protocol::{ErrorCode, Uuid};
use wire::record::batches;

use super::known::{Topic, TopicPartition};
use super::load::{Clients, PARTITIONS, records_of};
use super::ms;
use super::router::{PartitionView, Router};
use crate::clients::error;
use crate::connection::ConnectionLost;

const GROUP: &str = "share";
const GROUP_RESOURCE: i8 = 32;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const RENEW: i8 = 4;
/// The brokers' `group.share.record.lock.duration.ms`.
pub(super) const LOCK_MS: u64 = 1_000;
/// How long a deposed leader may still deliver records accepted at its successor: one lease plus one heartbeat.
const DEPOSED_MS: u64 = 2_500;

/// The state of every delivered record.
#[derive(Default)]
pub(super) struct Deliveries {
    /// For each (partition, offset): the broker that confirmed its acceptance and when, or `None` if not yet accepted.
    records: BTreeMap<(TopicPartition, i64), Option<(i32, Instant)>>,
    /// The latest delivery of each (partition, offset) by each broker, as the time from its request to its response.
    latest: BTreeMap<(TopicPartition, i64, i32), Range<Instant>>,
    accepted: u64,
    limits_reached: u64,
    renewals: u64,
}

impl Deliveries {
    fn record_delivery(&mut self, partition_id: TopicPartition, offset: i64, broker: i32, during: Range<Instant>) {
        let requested_at = during.start;
        self.latest.insert((partition_id, offset, broker), during);
        if let Some((by, at)) = *self.records.entry((partition_id, offset)).or_default() {
            let may_not_know = requested_at < if by == broker { at } else { at + ms(DEPOSED_MS) };
            assert!(
                may_not_know,
                "broker {broker} redelivered offset {offset} of {partition_id:?} after broker {by} confirmed its \
                 acceptance"
            );
        }
    }

    /// Checks that `broker` has not delivered the record at `offset` while its renewed lock lasted.
    fn check_held(&self, partition_id: TopicPartition, offset: i64, broker: i32, lock: &Range<Instant>) {
        let delivery = &self.latest[&(partition_id, offset, broker)];
        assert!(
            delivery.start <= lock.start || delivery.end >= lock.end,
            "broker {broker} delivered offset {offset} of {partition_id:?} in {delivery:?}, although its lock was \
             renewed for {lock:?}"
        );
    }

    pub(super) fn tally(&self) -> [(&'static str, u64); 3] {
        [
            ("records accepted in a share group", self.accepted),
            ("share fetches that reached a record limit", self.limits_reached),
            ("lock renewals checked", self.renewals),
        ]
    }

    fn has_all(&self, partition_id: TopicPartition, end: i64) -> bool {
        self.records.range((partition_id, 0)..(partition_id, end)).count() as i64 == end
    }
}

/// Configures the group to start at the earliest offset.
pub(super) async fn prepare(router: &mut Router) -> Result<(), ConnectionLost> {
    let config =
        AlterableConfig { name: "share.auto.offset.reset".into(), config_operation: 0, value: Some("earliest".into()) };
    let resource =
        AlterConfigsResource { resource_type: GROUP_RESOURCE, resource_name: GROUP.into(), configs: vec![config] };
    let reply = router
        .request_any(IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }, 1)
        .await?;
    (reply.message::<IncrementalAlterConfigsResponse<'_>>().responses[0].error_code == 0)
        .then_some(())
        .ok_or(ConnectionLost)
}

/// Starts three members, two of which compete for partition 0.
pub(super) fn start_members(clients: &Rc<Clients>, io: &Io) {
    for number in 0..3 {
        clients.run(io, move |clients, router| run_member(clients, router, i32::from(number) % PARTITIONS, number));
    }
}

/// Consumes one partition, regardless of the assignment, until the workload stops and every record has been delivered.
async fn run_member(clients: Rc<Clients>, router: Router, index: i32, number: u8) {
    let partition_id = (Topic::Kept, index);
    let mut member = Member::new(clients.clone(), router, partition_id, number);
    while !clients.stopping.get()
        || !clients.deliveries.borrow().has_all(partition_id, clients.known.borrow().end(partition_id))
    {
        if member.step().await.is_err() {
            member.session = 0;
            member.router.back_off().await;
        }
    }
}

struct Member {
    clients: Rc<Clients>,
    router: Router,
    id: String,
    partition_id: TopicPartition,
    epoch: i32,
    /// The share session epoch.
    session: i32,
}

impl Member {
    fn new(clients: Rc<Clients>, router: Router, partition_id: TopicPartition, number: u8) -> Member {
        Member { clients, router, id: Uuid([number + 1; 16]).to_string(), partition_id, epoch: 0, session: 0 }
    }

    async fn step(&mut self) -> Result<(), ConnectionLost> {
        if self.session == 0 || self.router.rng.one_in(4) {
            self.heartbeat().await?;
        }
        // Once the workload stops, the members only drain the backlog.
        let is_stopping = self.clients.stopping.get();
        let limit = (!is_stopping && self.router.rng.one_in(3)).then(|| *self.router.rng.pick(&[1, 3, 10, 100]));
        let (metadata, ranges) = self.fetch(limit).await?;
        self.clients.pause(&mut self.router).await;
        if !ranges.is_empty() && !is_stopping && self.router.rng.one_in(8) {
            self.hold(&metadata, &ranges).await?;
        }
        // Occasionally skip the acknowledgement, so that the record locks expire.
        if !ranges.is_empty() && !self.router.rng.one_in(20) {
            let kind = if self.router.rng.one_in(8) { RELEASE } else { ACCEPT };
            self.acknowledge(&metadata, &ranges, kind).await?;
        }
        Ok(())
    }

    /// Renews the locks of `ranges` up to three times, and checks that each renewal holds.
    ///
    /// Locks also end with the connection, the broker's process and the leader epoch. A renewal is therefore checked
    /// only if the same connection finds the same leader epoch before and after it.
    async fn hold(&mut self, metadata: &PartitionView, ranges: &[(i64, i64)]) -> Result<(), ConnectionLost> {
        self.confirm_leader_epoch(metadata).await?;
        for _ in 0..self.router.rng.between(1, 3) {
            let end = self.router.io.now() + ms(LOCK_MS);
            self.acknowledge(metadata, ranges, RENEW).await?;
            let lock = self.router.io.now()..end;
            self.router.io.sleep(ms(self.router.rng.between(LOCK_MS / 2, LOCK_MS))).await;
            self.confirm_leader_epoch(metadata).await?;
            let mut deliveries = self.clients.deliveries.borrow_mut();
            offsets(ranges).for_each(|offset| deliveries.check_held(self.partition_id, offset, metadata.leader, &lock));
            deliveries.renewals += 1;
        }
        Ok(())
    }

    /// Fails unless the leader in `metadata` still leads the partition in the same epoch.
    async fn confirm_leader_epoch(&mut self, metadata: &PartitionView) -> Result<(), ConnectionLost> {
        let (topic, partition_index) = self.partition_id;
        let partitions =
            vec![ListOffsetsPartition { partition_index, current_leader_epoch: metadata.epoch, timestamp: -1 }];
        let topics = vec![ListOffsetsTopic { name: topic.name().into(), partitions }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        let reply = self.router.request(metadata.leader, request, 7).await?;
        (reply.message::<ListOffsetsResponse<'_>>().topics[0].partitions[0].error_code == 0)
            .then_some(())
            .ok_or(ConnectionLost)
    }

    async fn heartbeat(&mut self) -> Result<(), ConnectionLost> {
        let request = ShareGroupHeartbeatRequest {
            group_id: GROUP.into(),
            member_id: self.id.clone().into(),
            member_epoch: self.epoch,
            rack_id: None,
            subscribed_topic_names: (self.epoch == 0).then(|| vec![Topic::Kept.name().into()]),
        };
        let coordinator = self.router.coordinator(0, GROUP).await?;
        let reply = self.router.request(coordinator, request, 1).await?;
        let reported: ShareGroupHeartbeatResponse<'_> = reply.message();
        match error(reported.error_code) {
            ErrorCode::None => self.epoch = reported.member_epoch,
            ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch => self.epoch = 0,
            _ => {}
        }
        (reported.error_code == 0).then_some(()).ok_or(ConnectionLost)
    }

    /// Sends ShareFetch, in record-limit mode if there is a `limit`. Returns the metadata that chose the broker, and
    /// the (first, last) offsets of each acquired range.
    async fn fetch(&mut self, limit: Option<i32>) -> Result<(PartitionView, Vec<(i64, i64)>), ConnectionLost> {
        let (metadata, requested_at) = (self.router.partition(self.partition_id)?, self.router.io.now());
        let partitions = vec![FetchPartition { partition_index: self.partition_id.1, ..Default::default() }];
        let request = ShareFetchRequest {
            group_id: Some(GROUP.into()),
            member_id: Some(self.id.clone().into()),
            share_session_epoch: self.session,
            max_wait_ms: 300,
            min_bytes: 1,
            max_bytes: 20_000,
            max_records: limit.unwrap_or(100),
            batch_size: 20,
            share_acquire_mode: limit.is_some().into(),
            is_renew_ack: false,
            topics: vec![FetchTopic { topic_id: metadata.topic_id, partitions }],
            forgotten_topics_data: Vec::new(),
        };
        let reply = self.router.request(metadata.leader, request, 1 + i16::from(limit.is_some())).await?;
        let reported: ShareFetchResponse<'_> = reply.message();
        let parts = || reported.responses.iter().flat_map(|topic| &topic.partitions);
        (reported.error_code == 0 && parts().all(|part| part.error_code == 0)).then_some(()).ok_or(ConnectionLost)?;
        self.session += 1;
        let ranges: Vec<_> =
            parts().flat_map(|it| &it.acquired_records).map(|it| (it.first_offset, it.last_offset)).collect();
        let bytes: Vec<u8> = parts().flat_map(|it| it.records.slices()).flatten().copied().collect();
        let records: BTreeMap<_, _> =
            batches(&bytes).flat_map(|it| records_of(&it.expect("the batch is complete"))).collect();
        let mut deliveries = self.clients.deliveries.borrow_mut();
        for offset in offsets(&ranges) {
            self.clients.known.borrow_mut().observe_record(self.partition_id, offset, records[&offset]);
            deliveries.record_delivery(self.partition_id, offset, metadata.leader, requested_at..self.router.io.now());
        }
        if let Some(limit) = limit {
            let count = offsets(&ranges).count() as i32;
            assert!(count <= limit, "broker {} delivered {ranges:?} for a limit of {limit} records", metadata.leader);
            deliveries.limits_reached += u64::from(count == limit);
        }
        Ok((metadata, ranges))
    }

    async fn acknowledge(
        &mut self,
        metadata: &PartitionView,
        ranges: &[(i64, i64)],
        kind: i8,
    ) -> Result<(), ConnectionLost> {
        let batch = |&(first_offset, last_offset)| AcknowledgementBatch {
            first_offset,
            last_offset,
            acknowledge_types: vec![kind],
        };
        let acknowledgement_batches = ranges.iter().map(batch).collect();
        let partitions = vec![AcknowledgePartition { partition_index: self.partition_id.1, acknowledgement_batches }];
        let request = ShareAcknowledgeRequest {
            group_id: Some(GROUP.into()),
            member_id: Some(self.id.clone().into()),
            share_session_epoch: self.session,
            is_renew_ack: kind == RENEW,
            topics: vec![AcknowledgeTopic { topic_id: metadata.topic_id, partitions }],
        };
        let reply = self.router.request(metadata.leader, request, 2).await?;
        let reported: ShareAcknowledgeResponse<'_> = reply.message();
        (reported.error_code == 0 && reported.responses[0].partitions[0].error_code == 0)
            .then_some(())
            .ok_or(ConnectionLost)?;
        self.session += 1;
        let mut deliveries = self.clients.deliveries.borrow_mut();
        for offset in offsets(ranges).filter(|_| kind == ACCEPT) {
            deliveries.records.insert((self.partition_id, offset), Some((metadata.leader, self.router.io.now())));
            deliveries.accepted += 1;
        }
        Ok(())
    }
}

fn offsets(ranges: &[(i64, i64)]) -> impl Iterator<Item = i64> {
    ranges.iter().flat_map(|(first, last)| *first..=*last)
}
