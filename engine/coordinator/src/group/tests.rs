//! Tests of the group coordinator through its interface: they send requests, check replies and records, and check again
//! after log replay.

use std::sync::Arc;

use engine_runtime::limits::INCREMENTAL_STEP_BYTES;
use wire::protocol::messages::consumer_group_describe::DescribedGroup as DescribedConsumerGroup;
use wire::protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use wire::protocol::messages::heartbeat::HeartbeatRequest;
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use wire::protocol::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use wire::protocol::messages::offset_fetch::OffsetFetchRequestGroup;
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use wire::protocol::messages::txn_offset_commit::TxnOffsetCommitRequest;
use wire::protocol::{ErrorCode, Uuid};

use super::consumer::regexes::LookupMode;
use super::share::requests::{ShareGroupReply, ShareGroupRequest};
use super::*;
use crate::test_topics::TestTopics;
use crate::{Producer, Record, Reply, Ticket, TopicInfo};

mod classic;
mod consumer;
mod limits;
mod share;
mod snapshot;

/// Large enough that no test triggers a snapshot.
const SNAPSHOT_AFTER_BYTES: u64 = 1 << 20;

/// The size limit of an OffsetFetch response.
const MAX_FETCH_BYTES: usize = 64 << 20;

/// A group coordinator with an in-memory log and a manual clock.
pub(in crate::group) struct Harness {
    coordinator: GroupCoordinator,
    log: Vec<(Option<Producer>, Record)>,
    now_ms: u64,
    bits: u64,
    last_ticket: Ticket,
    topics: TestTopics,
    pub(in crate::group) has_space: bool,
    pub(in crate::group) clock_is_suspect: bool,
    pub(in crate::group) max_record_bytes: usize,
    pub(in crate::group) memory_left: usize,
    pub(in crate::group) reserved_memory: usize,
    replies: BTreeMap<Ticket, Reply>,
    /// The most bytes of records that one step has produced.
    largest_step_bytes: usize,
    /// True if each step compares the running totals of the classic groups with a recount.
    checks_totals: bool,
}

impl Harness {
    pub(in crate::group) fn new() -> Harness {
        Harness::with(GroupConfig::default())
    }

    pub(in crate::group) fn with(config: GroupConfig) -> Harness {
        let topic = |name: &str, id: u8, partitions| (name.to_owned(), TopicInfo { id: Uuid([id; 16]), partitions });
        let mut harness = Harness {
            coordinator: GroupCoordinator::new(config, SNAPSHOT_AFTER_BYTES),
            log: Vec::new(),
            now_ms: 1_000_000,
            bits: 1,
            last_ticket: 0,
            topics: TestTopics::new([topic("t", 1, 6), topic("u", 2, 3)]),
            has_space: true,
            clock_is_suspect: false,
            max_record_bytes: 1 << 20,
            memory_left: usize::MAX,
            reserved_memory: 0,
            replies: BTreeMap::new(),
            largest_step_bytes: 0,
            checks_totals: true,
        };
        harness.step(|coordinator, context| {
            coordinator.on_loaded(context);
            Step::default()
        });
        harness
    }

    fn step(&mut self, act: impl FnOnce(&mut GroupCoordinator, &mut Context<'_>) -> Step) {
        let bits = &mut self.bits;
        let mut random = || {
            *bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            *bits
        };
        let mut context = Context {
            now_ms: self.now_ms,
            wall_clock_ms: self.now_ms as i64 + 1_700_000_000_000,
            clock_is_suspect: self.clock_is_suspect,
            topics: &self.topics,
            has_space: self.has_space,
            max_record_bytes: self.max_record_bytes,
            memory_left: self.memory_left,
            reserved_memory: self.reserved_memory,
            random: &mut random,
        };
        let step = act(&mut self.coordinator, &mut context);
        for group in self.coordinator.groups.values().take_while(|_| self.checks_totals) {
            if let Group::Classic(group) = group {
                group.assert_totals();
            }
        }
        self.largest_step_bytes = self.largest_step_bytes.max(step.records.iter().map(Record::size_bytes).sum());
        self.log.extend(step.records.into_iter().map(|record| (step.producer, record)));
        for (ticket, reply) in step.replies {
            assert!(self.replies.insert(ticket, reply).is_none(), "each ticket gets only one reply");
        }
    }

    fn topics_changed(&mut self, removed: Option<&[(String, Uuid)]>) {
        let mut is_full = true;
        while is_full {
            self.step(|coordinator, context| {
                let step = coordinator.topics_changed(context, removed);
                is_full = step.is_full();
                step
            });
        }
    }

    /// Sends a request and returns its ticket. The reply may arrive later.
    pub(in crate::group) fn send(&mut self, mut request: GroupRequest) -> Ticket {
        if let Some((mut lookup, _)) = self.coordinator.regex_lookup(self.now_ms, &request)
            && let GroupRequest::ConsumerHeartbeat { resolved_regex, .. } = &mut request
        {
            while lookup.advance(&self.topics) {}
            *resolved_regex = Some(Box::new(lookup.finish()));
        }
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let mut next = Some(request);
        while let Some(request) = next.take() {
            self.step(|coordinator, context| {
                let mut step = coordinator.handle(context, ticket, request);
                next = step.continuation.take();
                step
            });
        }
        ticket
    }

    pub(in crate::group) fn reply(&mut self, ticket: Ticket) -> Option<Reply> {
        self.replies.remove(&ticket)
    }

    /// Sends a request and returns its reply, which must be immediate.
    pub(in crate::group) fn call(&mut self, request: GroupRequest) -> Reply {
        let ticket = self.send(request);
        self.reply(ticket).expect("the request gets an immediate reply")
    }

    /// Advances the clock by `ms`, ticking the coordinator at each deadline.
    pub(in crate::group) fn advance(&mut self, ms: u64) {
        let end = self.now_ms + ms;
        while let Some(next) = self.coordinator.next_deadline().filter(|next| *next <= end) {
            self.now_ms = self.now_ms.max(next);
            let records = self.log.len();
            self.step(GroupCoordinator::tick);
            if self.log[records..].iter().map(|(_, it)| it.size_bytes()).sum::<usize>() >= INCREMENTAL_STEP_BYTES {
                continue;
            }
            let after = self.coordinator.next_deadline();
            assert!(after.is_none_or(|after| after > self.now_ms), "a tick clears all expired deadlines");
        }
        self.now_ms = end;
    }

    /// Simulates a crash by rebuilding the coordinator from its log.
    pub(in crate::group) fn restart(&mut self) {
        let mut again = GroupCoordinator::new(self.coordinator.config.clone(), SNAPSHOT_AFTER_BYTES);
        for (offset, (producer, record)) in (0..).zip(&self.log) {
            again
                .replay(offset, *producer, &record.key, record.value.as_deref())
                .expect("the coordinator can replay its own records");
        }
        self.coordinator = again;
        self.replies.clear();
        self.step(|coordinator, context| {
            coordinator.on_loaded(context);
            Step::default()
        });
    }

    pub(in crate::group) fn memory_bytes(&self) -> usize {
        self.coordinator.memory_bytes()
    }

    pub(in crate::group) fn records(&self) -> usize {
        self.log.len()
    }

    pub(in crate::group) fn commit(&mut self, group: &str, generation: i32, member: &str, offset: i64) -> ErrorCode {
        let request = commit_request(group, generation, member, offset);
        match self.call(GroupRequest::Commit { request, version: 9 }) {
            Reply::Group(GroupReply::Commit(response)) => error(response.topics[0].partitions[0].error_code),
            Reply::Rejected(error) => error,
            other => panic!("{other:?}"),
        }
    }

    pub(in crate::group) fn committed(&mut self, group: &str) -> (i64, ErrorCode) {
        let topics = vec![wire::protocol::messages::offset_fetch::OffsetFetchRequestTopics {
            name: "t".into(),
            partition_indexes: vec![0],
            ..Default::default()
        }];
        let group_id = group.to_owned().into();
        let request = OffsetFetchRequestGroup { group_id, topics: Some(topics), member_id: None, member_epoch: -1 };
        match self.call(GroupRequest::Fetch { request, stable: true, max_bytes: MAX_FETCH_BYTES }) {
            Reply::Group(GroupReply::Fetch(response, _)) => {
                let partition = &response.topics[0].partitions[0];
                (partition.committed_offset, error(partition.error_code))
            }
            Reply::Rejected(error) => (-1, error),
            other => panic!("{other:?}"),
        }
    }

    /// Sends an OffsetFetch request that lists the same partition `times` times.
    pub(in crate::group) fn fetch_repeated(&mut self, group: &str, times: usize) -> ErrorCode {
        let topics = vec![wire::protocol::messages::offset_fetch::OffsetFetchRequestTopics {
            name: "t".into(),
            partition_indexes: vec![0; times],
            ..Default::default()
        }];
        let group_id = group.to_owned().into();
        let request = OffsetFetchRequestGroup { group_id, topics: Some(topics), member_id: None, member_epoch: -1 };
        match self.call(GroupRequest::Fetch { request, stable: true, max_bytes: MAX_FETCH_BYTES }) {
            Reply::Group(GroupReply::Fetch(response, _)) => {
                assert_eq!(response.topics[0].partitions.len(), times);
                ErrorCode::None
            }
            Reply::Rejected(error) => error,
            other => panic!("{other:?}"),
        }
    }

    pub(in crate::group) fn listed(&mut self) -> Vec<(String, String, String)> {
        match self.call(GroupRequest::List { states: Arc::default(), types: Arc::default() }) {
            Reply::Group(GroupReply::List(groups)) => groups
                .into_iter()
                .map(|group| {
                    (group.group_id.into_owned(), group.group_state.into_owned(), group.group_type.into_owned())
                })
                .collect(),
            other => panic!("{other:?}"),
        }
    }

    pub(in crate::group) fn delete(&mut self, group: &str) -> ErrorCode {
        match self.call(GroupRequest::Delete(vec![group.to_owned()])) {
            Reply::Group(GroupReply::Delete(results)) => error(results[0].error_code),
            other => panic!("{other:?}"),
        }
    }
}

pub(in crate::group) fn error(code: i16) -> ErrorCode {
    ErrorCode::from_code(code).expect("the error code is a known Kafka code")
}

pub(in crate::group) fn commit_request(
    group: &str,
    generation: i32,
    member: &str,
    offset: i64,
) -> OffsetCommitRequest<'static> {
    let partition = OffsetCommitRequestPartition {
        committed_offset: offset,
        committed_metadata: Some("".into()),
        ..Default::default()
    };
    OffsetCommitRequest {
        group_id: group.to_owned().into(),
        generation_id_or_member_epoch: generation,
        member_id: member.to_owned().into(),
        topics: vec![OffsetCommitRequestTopic { name: "t".into(), partitions: vec![partition], ..Default::default() }],
        ..Default::default()
    }
}
