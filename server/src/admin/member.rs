//! Reads topics as a member of a consumer group, with the consumer protocol (KIP-848).
//!
//! The coordinator assigns the partitions, so the member only sends heartbeats and commits. Invariant: an offset is
//! committed only after the caller has processed the records before it. A failure can repeat records, but skips none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use records::{Record, partition_runs};
use wire::protocol::messages::consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, RequestTopicPartitions};
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use wire::protocol::{ApiKey, ErrorCode, Uuid};

use super::client::{AdminClient, CoordinatorType, Target};
use super::clock::{now, sleep};
use super::connection::random_bytes;
use super::error::{AdminError, AdminResult, check_resource};
use super::groups::MAX_COMMITTED;
use super::metadata::{TopicInfo, TopicPartition};
use super::reader::{Polled, ReadOptions, RecordReader};

/// The time that the member has to give up a partition, as with Kafka's `max.poll.interval.ms`.
const REBALANCE_TIMEOUT_MS: i32 = 300_000;
/// The longest time between two heartbeats. It is below the coordinator's interval, so that a rebalance ends sooner.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The pause of a member that has no partition.
const IDLE_PAUSE: Duration = Duration::from_millis(100);
/// The member epochs that join and leave a group.
const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;

/// A member that subscribes to a fixed list of topics. Dropping it leaves the group.
pub(crate) struct GroupReader<'a> {
    admin: &'a AdminClient,
    group: &'a str,
    id: String,
    epoch: i32,
    next_heartbeat: Instant,
    reader: RecordReader<'a>,
    /// The next offset to process in each assigned partition, and the offset that the group is known to have there.
    positions: BTreeMap<TopicPartition, (i64, Option<i64>)>,
    /// The records of assigned partitions that were fetched, but not processed. The next poll returns them again.
    unprocessed: Vec<Record>,
    was_fenced: bool,
}

impl<'a> GroupReader<'a> {
    /// Creates a member, which joins with its first poll. `options.from` applies where the group has no offset.
    pub(crate) fn new(
        admin: &'a AdminClient,
        group: &'a str,
        topics: Vec<TopicInfo>,
        options: ReadOptions,
    ) -> AdminResult<GroupReader<'a>> {
        Ok(GroupReader {
            admin,
            group,
            id: Uuid(random_bytes()?).to_string(),
            epoch: JOIN_EPOCH,
            next_heartbeat: now(),
            reader: RecordReader::unassigned(admin, topics, options),
            positions: BTreeMap::new(),
            unprocessed: Vec::new(),
            was_fenced: false,
        })
    }

    /// Returns the number of offsets that the group would skip if this member were assigned all partitions now.
    pub(crate) fn skipped_offsets(&self) -> AdminResult<i64> {
        let partitions = Vec::from_iter(self.reader.topics().flat_map(TopicInfo::topic_partitions));
        let starts = self.reader.group_starts(&partitions, &self.committed_offsets(&partitions)?)?;
        Ok(starts.into_values().map(|(_, skipped)| skipped).sum())
    }

    fn coordinator(&self) -> Target<'a> {
        Target::Coordinator(CoordinatorType::Group, self.group)
    }

    /// Follows the assignment, and returns the unprocessed records, or else fetches once. The caller must
    /// [commit](GroupReader::commit) before the next poll, and must poll within the group's session timeout.
    pub(crate) fn poll(&mut self, max_bytes: usize) -> AdminResult<Polled> {
        if now() >= self.next_heartbeat {
            let result = self.heartbeat();
            self.rejoin_if_fenced(result)?;
        }
        if self.positions.is_empty() {
            sleep(IDLE_PAUSE);
            return Ok(Polled::default());
        }
        if !self.unprocessed.is_empty() {
            return Ok(Polled { records: std::mem::take(&mut self.unprocessed), ..Polled::default() });
        }
        self.reader.poll(max_bytes)
    }

    /// Returns true if the coordinator has removed this member since the last call.
    pub(crate) fn take_was_fenced(&mut self) -> bool {
        std::mem::take(&mut self.was_fenced)
    }

    /// Commits the last poll, up to the first of the `unprocessed` records in each partition.
    pub(crate) fn commit(&mut self, unprocessed: Vec<Record>) -> AdminResult<()> {
        for (partition, offsets) in self.reader.remaining() {
            self.positions.entry(partition.clone()).and_modify(|(next, _)| *next = offsets.start);
        }
        for first in partition_runs(&unprocessed).into_iter().map(|run| &run[0]) {
            if let Some(((next, _), offset)) =
                self.positions.get_mut(&self.reader.partition_of(first)).zip(first.offset)
            {
                *next = offset.min(*next);
            }
        }
        self.unprocessed = unprocessed;
        self.commit_positions()
    }

    /// Commits the last poll only up to the last of the `processed` records in each partition, and leaves the group.
    /// The later records that the filter has rejected remain for the next member.
    pub(crate) fn finish(mut self, processed: &[Record]) -> AdminResult<()> {
        for last in partition_runs(processed).into_iter().filter_map(<[Record]>::last) {
            if let Some(((next, _), offset)) = self.positions.get_mut(&self.reader.partition_of(last)).zip(last.offset)
            {
                *next = offset + 1;
            }
        }
        self.commit_positions()
    }

    fn commit_positions(&mut self) -> AdminResult<()> {
        let result = match self.send_commit() {
            // The epoch has risen since the last heartbeat, which this one learns. It keeps the assignment.
            Err(error) if error.code == Some(ErrorCode::StaleMemberEpoch) => {
                self.heartbeat().and_then(|()| self.send_commit())
            }
            result => result,
        };
        self.rejoin_if_fenced(result)
    }

    fn send_commit(&mut self) -> AdminResult<()> {
        let changed = self.positions.iter().filter(|(_, (next, committed))| *committed != Some(*next));
        let changed = Vec::from_iter(changed.map(|(key, _)| key.clone()));
        changed.chunks(MAX_COMMITTED).try_for_each(|keys| self.send_offsets(keys))?;
        self.positions.values_mut().for_each(|(next, committed)| *committed = Some(*next));
        Ok(())
    }

    fn send_offsets(&self, keys: &[TopicPartition]) -> AdminResult<()> {
        let partition = |key: &TopicPartition| OffsetCommitRequestPartition {
            partition_index: key.partition,
            committed_offset: self.positions[key].0,
            ..Default::default()
        };
        let topics = TopicPartition::by_topic(keys).map(|(name, keys)| OffsetCommitRequestTopic {
            name: name.into(),
            partitions: keys.iter().map(partition).collect(),
            ..Default::default()
        });
        let request = OffsetCommitRequest {
            group_id: self.group.into(),
            member_id: self.id.as_str().into(),
            generation_id_or_member_epoch: self.epoch,
            topics: topics.collect(),
            ..Default::default()
        };
        self.admin.change_idempotent(self.coordinator(), &request, 9..=9, |response| {
            let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            partitions.try_for_each(|it| check_resource(ApiKey::OffsetCommit, self.group, it.error_code, None))
        })
    }

    /// Gives up all partitions if the coordinator has removed this member, for example after a blocked output.
    fn rejoin_if_fenced(&mut self, result: AdminResult<()>) -> AdminResult<()> {
        let is_fenced =
            |error: &AdminError| matches!(error.code, Some(ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch));
        if !result.as_ref().is_err_and(is_fenced) {
            return result;
        }
        self.epoch = JOIN_EPOCH;
        self.was_fenced = true;
        self.assign(&BTreeSet::new())
    }

    fn heartbeat_request(&self, member_epoch: i32) -> ConsumerGroupHeartbeatRequest<'_> {
        ConsumerGroupHeartbeatRequest {
            group_id: self.group.into(),
            member_id: self.id.as_str().into(),
            member_epoch,
            ..Default::default()
        }
    }

    fn heartbeat(&mut self) -> AdminResult<()> {
        let keys = Vec::from_iter(self.positions.keys().cloned());
        let owned = TopicPartition::by_topic(&keys).map(|(name, keys)| RequestTopicPartitions {
            topic_id: self.reader.id_of(name),
            partitions: indexes(keys),
        });
        let request = ConsumerGroupHeartbeatRequest {
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            subscribed_topic_names: Some(self.reader.topics().map(|topic| topic.name.as_str().into()).collect()),
            topic_partitions: Some(owned.collect()),
            ..self.heartbeat_request(self.epoch)
        };
        let (epoch, interval_ms, assigned) = self.admin.read(self.coordinator(), &request, 1..=1, |response| {
            let message = response.error_message.as_deref();
            check_resource(ApiKey::ConsumerGroupHeartbeat, self.group, response.error_code, message)?;
            let assigned = response.assignment.as_ref().map(|assignment| {
                let mut keys = BTreeSet::new();
                for assigned in &assignment.topic_partitions {
                    if let Some(topic) = self.reader.topic_with_id(assigned.topic_id) {
                        keys.extend(assigned.partitions.iter().map(|index| TopicPartition::new(&topic.name, *index)));
                    }
                }
                keys
            });
            Ok((response.member_epoch, response.heartbeat_interval_ms, assigned))
        })?;
        self.epoch = epoch;
        self.next_heartbeat = now() + Duration::from_millis(interval_ms.max(0) as u64).min(MAX_HEARTBEAT_INTERVAL);
        assigned.filter(|it| !it.iter().eq(self.positions.keys())).map_or(Ok(()), |it| self.assign(&it))
    }

    /// Reads exactly `partitions` from now on, and makes the next poll acknowledge that.
    fn assign(&mut self, partitions: &BTreeSet<TopicPartition>) -> AdminResult<()> {
        self.positions
            .extract_if(.., |partition, _| !partitions.contains(partition))
            .for_each(|(it, _)| self.reader.stop(&it));
        self.unprocessed.retain(|record| partitions.contains(&self.reader.partition_of(record)));
        self.next_heartbeat = now();
        let added = Vec::from_iter(partitions.iter().filter(|it| !self.positions.contains_key(it)).cloned());
        if added.is_empty() {
            return Ok(());
        }
        let committed = self.committed_offsets(&added)?;
        for (key, start) in self.reader.start(&added, &committed)? {
            let known = committed.get(&key).copied();
            self.positions.insert(key, (start, known));
        }
        Ok(())
    }

    /// Returns the group's offsets in the sorted `partitions`.
    fn committed_offsets(&self, partitions: &[TopicPartition]) -> AdminResult<BTreeMap<TopicPartition, i64>> {
        let topics = TopicPartition::by_topic(partitions).map(|(name, keys)| OffsetFetchRequestTopics {
            name: name.into(),
            partition_indexes: indexes(keys),
            ..Default::default()
        });
        let topics = Some(topics.collect());
        let group = OffsetFetchRequestGroup { group_id: self.group.into(), topics, ..Default::default() };
        let request = OffsetFetchRequest { groups: vec![group], require_stable: true, ..Default::default() };
        self.admin.read(self.coordinator(), &request, 8..=9, |response| {
            let mut offsets = BTreeMap::new();
            for group in &response.groups {
                check_resource(ApiKey::OffsetFetch, self.group, group.error_code, None)?;
                for topic in group.topics.iter() {
                    for it in topic.partitions.iter() {
                        check_resource(ApiKey::OffsetFetch, self.group, it.error_code, None)?;
                        let key = TopicPartition::new(&*topic.name, it.partition_index);
                        offsets.extend((it.committed_offset >= 0).then_some((key, it.committed_offset)));
                    }
                }
            }
            Ok(offsets)
        })
    }
}

fn indexes(partitions: &[TopicPartition]) -> Vec<i32> {
    partitions.iter().map(|it| it.partition).collect()
}

impl Drop for GroupReader<'_> {
    fn drop(&mut self) {
        if self.epoch != JOIN_EPOCH {
            // After a failure, the coordinator removes the member at the end of its session.
            let admin = self.admin.with_timeout(2 * MAX_HEARTBEAT_INTERVAL);
            drop(admin.read(self.coordinator(), &self.heartbeat_request(LEAVE_EPOCH), 1..=1, |_| Ok(())));
        }
    }
}
