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

use super::known::{Place, Topic};
use super::load::{Clients, records_of};
use super::ms;
use super::router::Router;
use crate::clients::error;
use crate::connection::Lost;

const GROUP: &str = "share";
const GROUP_RESOURCE: i8 = 32;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
/// How long a deposed leader may still deliver records accepted at its successor: one lease plus one heartbeat.
const DEPOSED_MS: u64 = 2_500;

/// The state of every delivered record.
#[derive(Default)]
pub(super) struct Given {
    /// For each (partition, offset): the broker that confirmed its acceptance and when, or `None` if not yet accepted.
    records: BTreeMap<(Place, i64), Option<(i32, Instant)>>,
    pub accepted: u64,
}

impl Given {
    fn note(&mut self, place: Place, offset: i64, broker: i32, asked: Instant) {
        if let Some((by, at)) = *self.records.entry((place, offset)).or_default() {
            let may_not_know = asked < if by == broker { at } else { at + ms(DEPOSED_MS) };
            assert!(
                may_not_know,
                "broker {broker} redelivered offset {offset} of {place:?} after broker {by} confirmed its \
                 acceptance"
            );
        }
    }

    fn has_all(&self, place: Place, end: i64) -> bool {
        self.records.range((place, 0)..(place, end)).count() as i64 == end
    }
}

/// Enables share groups and configures the group to start at the earliest offset.
pub(super) async fn prepare(router: &mut Router) -> Result<(), Lost> {
    let feature = FeatureUpdateKey {
        feature: "share.version".into(),
        max_version_level: 1,
        upgrade_type: 1,
        ..Default::default()
    };
    let request = UpdateFeaturesRequest { feature_updates: vec![feature], ..Default::default() };
    let answer = router.ask_any(request, 2).await?;
    (answer.message::<UpdateFeaturesResponse<'_>>().error_code == 0).then_some(()).ok_or(Lost)?;
    let config =
        AlterableConfig { name: "share.auto.offset.reset".into(), config_operation: 0, value: Some("earliest".into()) };
    let resource =
        AlterConfigsResource { resource_type: GROUP_RESOURCE, resource_name: GROUP.into(), configs: vec![config] };
    let answer =
        router.ask_any(IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }, 1).await?;
    (answer.message::<IncrementalAlterConfigsResponse<'_>>().responses[0].error_code == 0).then_some(()).ok_or(Lost)
}

/// Consumes one partition, regardless of the assignment, until the workload stops and every record has been delivered.
pub(super) async fn take_part(clients: Rc<Clients>, router: Router, index: i32, number: u8) {
    let (id, place) = (Uuid([number + 1; 16]).to_string(), (Topic::Kept, index));
    let mut member = Member { clients: clients.clone(), router, id, place, epoch: 0, session: 0 };
    while !clients.stopping.get() || !clients.given.borrow().has_all(place, clients.known.borrow().end(place)) {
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
    place: Place,
    epoch: i32,
    /// The share session epoch.
    session: i32,
}

impl Member {
    async fn step(&mut self) -> Result<(), Lost> {
        if self.session == 0 || self.router.chance.one_in(4) {
            self.heartbeat().await?;
        }
        let runs = self.fetch().await?;
        self.clients.pause(&mut self.router).await;
        // Occasionally skip the acknowledgement, so that the record locks expire.
        if !runs.is_empty() && !self.router.chance.one_in(20) {
            self.acknowledge(&runs).await?;
        }
        Ok(())
    }

    async fn heartbeat(&mut self) -> Result<(), Lost> {
        let request = ShareGroupHeartbeatRequest {
            group_id: GROUP.into(),
            member_id: self.id.clone().into(),
            member_epoch: self.epoch,
            rack_id: None,
            subscribed_topic_names: (self.epoch == 0).then(|| vec![Topic::Kept.name().into()]),
        };
        let coordinator = self.router.coordinator(0, GROUP).await?;
        let answer = self.router.ask(coordinator, request, 1).await?;
        let told: ShareGroupHeartbeatResponse<'_> = answer.message();
        match error(told.error_code) {
            ErrorCode::None => self.epoch = told.member_epoch,
            ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch => self.epoch = 0,
            _ => {}
        }
        (told.error_code == 0).then_some(()).ok_or(Lost)
    }

    /// Sends ShareFetch and returns the (first, last) offsets of each acquired range.
    async fn fetch(&mut self) -> Result<Vec<(i64, i64)>, Lost> {
        let (shown, asked) = (self.router.of(self.place)?, self.router.io.now());
        let partitions = vec![FetchPartition { partition_index: self.place.1, ..Default::default() }];
        let request = ShareFetchRequest {
            group_id: Some(GROUP.into()),
            member_id: Some(self.id.clone().into()),
            share_session_epoch: self.session,
            max_wait_ms: 300,
            min_bytes: 1,
            max_bytes: 20_000,
            max_records: 100,
            batch_size: 20,
            topics: vec![FetchTopic { topic_id: shown.topic_id, partitions }],
            forgotten_topics_data: Vec::new(),
        };
        let answer = self.router.ask(shown.leader, request, 1).await?;
        let told: ShareFetchResponse<'_> = answer.message();
        let parts = || told.responses.iter().flat_map(|topic| &topic.partitions);
        (told.error_code == 0 && parts().all(|part| part.error_code == 0)).then_some(()).ok_or(Lost)?;
        self.session += 1;
        let runs: Vec<_> =
            parts().flat_map(|it| &it.acquired_records).map(|it| (it.first_offset, it.last_offset)).collect();
        let bytes: Vec<u8> = parts().flat_map(|it| it.records.slices()).flatten().copied().collect();
        let records: BTreeMap<_, _> = batches(&bytes).flat_map(|it| records_of(&it.expect("the batch is complete"))).collect();
        for offset in runs.iter().flat_map(|(first, last)| *first..=*last) {
            self.clients.known.borrow_mut().is_at(self.place, offset, records[&offset]);
            self.clients.given.borrow_mut().note(self.place, offset, shown.leader, asked);
        }
        Ok(runs)
    }

    async fn acknowledge(&mut self, runs: &[(i64, i64)]) -> Result<(), Lost> {
        let (shown, kind) = (self.router.of(self.place)?, if self.router.chance.one_in(8) { RELEASE } else { ACCEPT });
        let batch = |&(first_offset, last_offset)| AcknowledgementBatch {
            first_offset,
            last_offset,
            acknowledge_types: vec![kind],
        };
        let acknowledgement_batches = runs.iter().map(batch).collect();
        let partitions = vec![AcknowledgePartition { partition_index: self.place.1, acknowledgement_batches }];
        let request = ShareAcknowledgeRequest {
            group_id: Some(GROUP.into()),
            member_id: Some(self.id.clone().into()),
            share_session_epoch: self.session,
            topics: vec![AcknowledgeTopic { topic_id: shown.topic_id, partitions }],
        };
        let answer = self.router.ask(shown.leader, request, 1).await?;
        let told: ShareAcknowledgeResponse<'_> = answer.message();
        (told.error_code == 0 && told.responses[0].partitions[0].error_code == 0).then_some(()).ok_or(Lost)?;
        self.session += 1;
        let mut given = self.clients.given.borrow_mut();
        for offset in runs.iter().flat_map(|(first, last)| *first..=*last).filter(|_| kind == ACCEPT) {
            given.records.insert((self.place, offset), Some((shown.leader, self.router.io.now())));
            given.accepted += 1;
        }
        Ok(())
    }
}
