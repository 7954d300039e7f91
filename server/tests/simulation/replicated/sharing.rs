//! Members of a share group, running while its partition leaders and both coordinators move.
//!
//! Every record must be delivered at least once, and never again after the broker has confirmed its acceptance.

use std::collections::BTreeMap;
use std::rc::Rc;

use engine::io::Instant;
use engine::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use engine::protocol::messages::share_acknowledge::{
    AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch, ShareAcknowledgeRequest, ShareAcknowledgeResponse,
};
use engine::protocol::messages::share_fetch::{FetchPartition, FetchTopic, ShareFetchRequest, ShareFetchResponse};
use engine::protocol::messages::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
use engine::protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest, UpdateFeaturesResponse};
use engine::protocol::{ErrorCode, Uuid};
use engine::record::batches;

use super::known::{Topic, TopicPartition};
use super::load::{Clients, records_of};
use super::ms;
use super::router::Router;
use crate::clients::error;
use crate::connection::ConnectionLost;

const GROUP: &str = "share";
const GROUP_RESOURCE: i8 = 32;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
/// How long a deposed leader may still deliver records accepted at its successor: one lease plus one heartbeat.
const DEPOSED_MS: u64 = 2_500;

/// The state of every delivered record.
#[derive(Default)]
pub(super) struct Deliveries {
    /// For each (partition, offset): the broker that confirmed its acceptance and when, or `None` if not yet accepted.
    records: BTreeMap<(TopicPartition, i64), Option<(i32, Instant)>>,
    pub accepted: u64,
}

impl Deliveries {
    fn record_delivery(&mut self, partition_id: TopicPartition, offset: i64, broker: i32, requested_at: Instant) {
        if let Some((by, at)) = *self.records.entry((partition_id, offset)).or_default() {
            let may_not_know = requested_at < if by == broker { at } else { at + ms(DEPOSED_MS) };
            assert!(
                may_not_know,
                "broker {broker} redelivered offset {offset} of {partition_id:?} after broker {by} confirmed its \
                 acceptance"
            );
        }
    }

    fn has_all(&self, partition_id: TopicPartition, end: i64) -> bool {
        self.records.range((partition_id, 0)..(partition_id, end)).count() as i64 == end
    }
}

/// Enables share groups and configures the group to start at the earliest offset.
pub(super) async fn prepare(router: &mut Router) -> Result<(), ConnectionLost> {
    let feature = FeatureUpdateKey {
        feature: "share.version".into(),
        max_version_level: 1,
        upgrade_type: 1,
        ..Default::default()
    };
    let request = UpdateFeaturesRequest { feature_updates: vec![feature], ..Default::default() };
    let reply = router.request_any(request, 2).await?;
    (reply.message::<UpdateFeaturesResponse<'_>>().error_code == 0).then_some(()).ok_or(ConnectionLost)?;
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

/// Consumes one partition, regardless of the assignment, until the workload stops and every record has been delivered.
pub(super) async fn run_member(clients: Rc<Clients>, router: Router, index: i32, number: u8) {
    let (id, partition_id) = (Uuid([number + 1; 16]).to_string(), (Topic::Kept, index));
    let mut member = Member { clients: clients.clone(), router, id, partition_id, epoch: 0, session: 0 };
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
    async fn step(&mut self) -> Result<(), ConnectionLost> {
        if self.session == 0 || self.router.rng.one_in(4) {
            self.heartbeat().await?;
        }
        let ranges = self.fetch().await?;
        self.clients.pause(&mut self.router).await;
        // Occasionally skip the acknowledgement, so that the record locks expire.
        if !ranges.is_empty() && !self.router.rng.one_in(20) {
            self.acknowledge(&ranges).await?;
        }
        Ok(())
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

    /// Sends ShareFetch and returns the (first, last) offsets of each acquired range.
    async fn fetch(&mut self) -> Result<Vec<(i64, i64)>, ConnectionLost> {
        let (metadata, requested_at) = (self.router.partition(self.partition_id)?, self.router.io.now());
        let partitions = vec![FetchPartition { partition_index: self.partition_id.1, ..Default::default() }];
        let request = ShareFetchRequest {
            group_id: Some(GROUP.into()),
            member_id: Some(self.id.clone().into()),
            share_session_epoch: self.session,
            max_wait_ms: 300,
            min_bytes: 1,
            max_bytes: 20_000,
            max_records: 100,
            batch_size: 20,
            topics: vec![FetchTopic { topic_id: metadata.topic_id, partitions }],
            forgotten_topics_data: Vec::new(),
        };
        let reply = self.router.request(metadata.leader, request, 1).await?;
        let reported: ShareFetchResponse<'_> = reply.message();
        let parts = || reported.responses.iter().flat_map(|topic| &topic.partitions);
        (reported.error_code == 0 && parts().all(|part| part.error_code == 0)).then_some(()).ok_or(ConnectionLost)?;
        self.session += 1;
        let ranges: Vec<_> =
            parts().flat_map(|it| &it.acquired_records).map(|it| (it.first_offset, it.last_offset)).collect();
        let bytes: Vec<u8> = parts().flat_map(|it| it.records.slices()).flatten().copied().collect();
        let records: BTreeMap<_, _> =
            batches(&bytes).flat_map(|it| records_of(&it.expect("the batch is complete"))).collect();
        for offset in ranges.iter().flat_map(|(first, last)| *first..=*last) {
            self.clients.known.borrow_mut().observe_record(self.partition_id, offset, records[&offset]);
            self.clients.deliveries.borrow_mut().record_delivery(
                self.partition_id,
                offset,
                metadata.leader,
                requested_at,
            );
        }
        Ok(ranges)
    }

    async fn acknowledge(&mut self, ranges: &[(i64, i64)]) -> Result<(), ConnectionLost> {
        let (metadata, kind) =
            (self.router.partition(self.partition_id)?, if self.router.rng.one_in(8) { RELEASE } else { ACCEPT });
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
            topics: vec![AcknowledgeTopic { topic_id: metadata.topic_id, partitions }],
        };
        let reply = self.router.request(metadata.leader, request, 1).await?;
        let reported: ShareAcknowledgeResponse<'_> = reply.message();
        (reported.error_code == 0 && reported.responses[0].partitions[0].error_code == 0)
            .then_some(())
            .ok_or(ConnectionLost)?;
        self.session += 1;
        let mut deliveries = self.clients.deliveries.borrow_mut();
        for offset in ranges.iter().flat_map(|(first, last)| *first..=*last).filter(|_| kind == ACCEPT) {
            deliveries.records.insert((self.partition_id, offset), Some((metadata.leader, self.router.io.now())));
            deliveries.accepted += 1;
        }
        Ok(())
    }
}
