//! Handlers for OffsetCommit, TxnOffsetCommit, OffsetFetch and OffsetDelete, and offset expiration.

use std::collections::BTreeMap;
use std::ops::Bound;

use engine_runtime::limits::{INCREMENTAL_STEP_BYTES, SNAPSHOT_STEP_ITEMS};
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestTopic, OffsetCommitResponse, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
};
use wire::protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use wire::protocol::messages::offset_fetch::{
    OffsetFetchRequestGroup, OffsetFetchResponseGroup, OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use wire::protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use wire::protocol::{ErrorCode, Uuid};

use super::classic::ClassicGroup;
use super::membership::Commit;
use super::{Group, GroupContext, GroupCoordinator, GroupReply, GroupRequest};
use crate::offsets::{CommittedOffset, FetchedOffset, record_bytes};
use crate::{Context, Producer, Reply, Step, Topics};

/// First OffsetCommit version that supports member epochs and GROUP_ID_NOT_FOUND.
const MEMBER_EPOCH_COMMIT_VERSION: i16 = 9;

/// First TxnOffsetCommit version that supports STALE_MEMBER_EPOCH and GROUP_ID_NOT_FOUND (KIP-1319).
const MEMBER_EPOCH_TRANSACTION_VERSION: i16 = 6;

/// Returns the id of the topic `name`. `requested_id` is the id that the client gave, or zero if it gave the name.
///
/// The handler has checked the topic, but the topic may have been deleted or replaced since.
fn current_topic_id(topics: &dyn Topics, name: &str, requested_id: Uuid) -> Result<Uuid, ErrorCode> {
    let current = topics.get(name).map(|topic| topic.id);
    match requested_id.is_zero() {
        true => current.ok_or(ErrorCode::UnknownTopicOrPartition),
        false => current.filter(|id| *id == requested_id).ok_or(ErrorCode::UnknownTopicId),
    }
}

/// One partition's element of an OffsetCommit or TxnOffsetCommit request.
#[derive(Clone, Copy)]
struct RequestedOffset<'r> {
    topic_id: Uuid,
    offset: i64,
    leader_epoch: i32,
    metadata: &'r str,
}

/// The valid elements of a commit, which are checked as a whole before the first record is built.
struct CommitPlan<'r> {
    group: &'r str,
    max_metadata_len: usize,
    max_record_bytes: usize,
    /// By topic and partition. Of several elements for one partition, only the last counts.
    offsets: BTreeMap<&'r str, BTreeMap<i32, RequestedOffset<'r>>>,
    /// The elements that a later one has replaced. Only a planted bug keeps them.
    replaced: Vec<(&'r str, i32, RequestedOffset<'r>)>,
}

impl<'r> CommitPlan<'r> {
    /// Adds an element if it is valid. Returns the error code for its entry in the response.
    fn add(&mut self, topic: &'r str, partition: i32, requested: Result<RequestedOffset<'r>, ErrorCode>) -> i16 {
        let requested = match requested {
            Ok(requested) => requested,
            Err(error) => return error.code(),
        };
        // Kafka counts UTF-16 code units, although the config's name says bytes.
        let metadata = requested.metadata;
        if metadata.len() > self.max_metadata_len && metadata.encode_utf16().count() > self.max_metadata_len {
            return ErrorCode::OffsetMetadataTooLarge.code();
        }
        if record_bytes(self.group, topic, metadata.len()) > self.max_record_bytes {
            return ErrorCode::InvalidCommitOffsetSize.code();
        }
        let replaced = self.offsets.entry(topic).or_default().insert(partition, requested);
        if planted!(UnboundedOffsetCommit) {
            self.replaced.extend(replaced.map(|replaced| (topic, partition, replaced)));
        }
        ErrorCode::None.code()
    }

    fn iter(&self) -> impl Iterator<Item = (&'r str, i32, RequestedOffset<'r>)> {
        self.offsets.iter().flat_map(|(topic, all)| all.iter().map(|(index, requested)| (*topic, *index, *requested)))
    }
}

impl GroupCoordinator {
    /// Checks the sender of a commit to group `id`, and creates the group if the sender needs none. `topics` has the
    /// name, the requested id and the partitions of each topic.
    fn admit_commit<'t>(
        &mut self,
        context: &Context<'_>,
        id: &str,
        commit: Commit<'_>,
        topics: impl Iterator<Item = (&'t str, Uuid, impl Iterator<Item = i32>)>,
    ) -> Result<(), ErrorCode> {
        let partitions = topics.flat_map(|(name, topic_id, indexes)| {
            let topic_id = current_topic_id(context.topics, name, topic_id).ok();
            indexes.filter_map(move |index| Some((name, topic_id?, index)))
        });
        match self.groups.get_mut(id) {
            Some(Group::Classic(group)) => {
                group.check_commit(commit.member_id, commit.instance_id, commit.epoch, commit.is_transactional)?;
                if !commit.is_transactional {
                    group.on_commit(context.now_ms, commit.member_id);
                }
                Ok(())
            }
            Some(Group::Consumer(group)) => group.check_commit(commit, partitions),
            Some(Group::Streams(group)) => group.check_commit(commit, partitions),
            Some(Group::Share(_)) => Err(ErrorCode::GroupIdNotFound),
            None => self.create_simple_group(id, commit.epoch, commit.supports_epochs),
        }
    }

    pub(super) fn commit(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &OffsetCommitRequest<'static>,
        version: i16,
    ) -> Reply {
        let id = &*request.group_id;
        let commit = Commit {
            member_id: &request.member_id,
            instance_id: request.group_instance_id.as_deref(),
            epoch: request.generation_id_or_member_epoch,
            is_transactional: false,
            supports_epochs: version >= MEMBER_EPOCH_COMMIT_VERSION,
        };
        let topics = request.topics.iter().map(|topic| {
            (&*topic.name, topic.topic_id, topic.partitions.iter().map(|requested| requested.partition_index))
        });
        let checked = self.admit_commit(context, id, commit, topics);
        if let Err(error) = checked {
            return error.into();
        }
        self.store_commit(context, step, request)
    }

    /// Commits the offsets that the group does not have. Returns `None` if the request continues in a further step.
    pub(super) fn restore_offsets(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        mut request: OffsetCommitRequest<'static>,
    ) -> Option<Reply> {
        let id = &*request.group_id;
        let mut is_unstable = false;
        for OffsetCommitRequestTopic { name, partitions, .. } in &mut request.topics {
            partitions.retain(|partition| {
                let present = self.offsets.fetch(id, name, partition.partition_index, true);
                is_unstable |= present == FetchedOffset::Unstable;
                present == FetchedOffset::Absent
            });
        }
        let checked = match self.groups.get(id) {
            // The saved offset would replace that of the open transaction, and is needed if the transaction aborts.
            _ if is_unstable => Err(ErrorCode::UnstableOffsetCommit),
            Some(Group::Share(_)) => Err(ErrorCode::GroupIdNotFound),
            Some(_) => Ok(()),
            None => self.create_simple_group(id, -1, true),
        };
        if let Err(error) = checked {
            return Some(error.into());
        }
        // A backup can hold any number of offsets. Each further step skips those that are stored by then.
        let mut part = request.clone();
        let mut bytes = 0;
        for OffsetCommitRequestTopic { name, partitions, .. } in &mut part.topics {
            partitions.retain(|partition| {
                let fits = bytes < INCREMENTAL_STEP_BYTES;
                bytes += record_bytes(id, name, partition.committed_metadata.as_deref().map_or(0, str::len));
                fits
            });
        }
        let reply = self.store_commit(context, step, &part);
        if part == request || step.records.is_empty() {
            return Some(reply);
        }
        step.continuation = Some(GroupRequest::RestoreOffsets(request));
        None
    }

    /// Stores the offsets of a commit that the group has accepted.
    fn store_commit(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &OffsetCommitRequest<'static>,
    ) -> Reply {
        let expire_timestamp =
            (request.retention_time_ms >= 0).then(|| context.wall_clock_ms.saturating_add(request.retention_time_ms));
        let mut plan = self.empty_plan(context, &request.group_id);
        let mut topics = Vec::with_capacity(request.topics.len());
        for topic in &request.topics {
            let topic_id = current_topic_id(context.topics, &topic.name, topic.topic_id);
            let partitions = topic.partitions.iter().map(|element| {
                let requested = topic_id.map(|topic_id| RequestedOffset {
                    topic_id,
                    offset: element.committed_offset,
                    leader_epoch: element.committed_leader_epoch,
                    metadata: element.committed_metadata.as_deref().unwrap_or_default(),
                });
                let error_code = plan.add(&topic.name, element.partition_index, requested);
                OffsetCommitResponsePartition { partition_index: element.partition_index, error_code }
            });
            topics.push(OffsetCommitResponseTopic {
                partitions: partitions.collect(),
                name: topic.name.clone(),
                topic_id: topic.topic_id,
            });
        }
        let stored = self.store_plan(context, step, &plan, expire_timestamp);
        self.remove_if_unused(&request.group_id);
        let response = OffsetCommitResponse { topics, ..Default::default() };
        stored.map_or_else(Reply::Rejected, |()| GroupReply::Commit(response).into())
    }

    fn empty_plan<'r>(&self, context: &Context<'_>, group: &'r str) -> CommitPlan<'r> {
        CommitPlan {
            group,
            max_metadata_len: self.config.max_metadata_len,
            max_record_bytes: context.max_record_bytes,
            offsets: BTreeMap::new(),
            replaced: Vec::new(),
        }
    }

    /// Stores all offsets of `plan` or none. They belong to the transaction of `step.producer`, if that is set.
    fn store_plan(
        &mut self,
        context: &Context<'_>,
        step: &mut Step,
        plan: &CommitPlan<'_>,
        expire_timestamp: Option<i64>,
    ) -> Result<(), ErrorCode> {
        let sizes = || plan.iter().map(|(topic, partition, requested)| (topic, partition, requested.metadata.len()));
        let mut bytes: usize = sizes().map(|(topic, _, len)| record_bytes(plan.group, topic, len)).sum();
        if planted!(UnboundedOffsetCommit) {
            bytes = 0;
        }
        if bytes > context.max_step_bytes() {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        let producer = step.producer;
        if self.offsets.growth(plan.group, sizes(), producer.is_some()) > context.memory_left {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        for (topic, partition, requested) in plan.replaced.iter().copied().chain(plan.iter()) {
            let committed = CommittedOffset {
                topic_id: Some(requested.topic_id),
                offset: requested.offset,
                leader_epoch: requested.leader_epoch,
                metadata: requested.metadata.to_owned(),
                commit_timestamp: context.wall_clock_ms,
                expire_timestamp,
                mirror_version: None,
            };
            self.offsets.commit(plan.group, topic, partition, committed, producer, step);
        }
        Ok(())
    }

    /// Creates a group without members for a client that commits offsets without joining (negative generation).
    pub(super) fn create_simple_group(
        &mut self,
        id: &str,
        generation: i32,
        supports_group_not_found: bool,
    ) -> Result<(), ErrorCode> {
        match generation {
            ..0 => {
                self.groups.insert(id.to_owned(), Group::Classic(ClassicGroup::new(id)));
                Ok(())
            }
            _ if supports_group_not_found => Err(ErrorCode::GroupIdNotFound),
            _ => Err(ErrorCode::IllegalGeneration),
        }
    }

    pub(super) fn commit_in_transaction(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &TxnOffsetCommitRequest<'static>,
        version: i16,
    ) -> Reply {
        let id = &*request.group_id;
        let commit = Commit {
            member_id: &request.member_id,
            instance_id: request.group_instance_id.as_deref(),
            epoch: request.generation_id,
            is_transactional: true,
            supports_epochs: version >= MEMBER_EPOCH_TRANSACTION_VERSION,
        };
        let topics = request.topics.iter().map(|topic| {
            (&*topic.name, topic.topic_id, topic.partitions.iter().map(|requested| requested.partition_index))
        });
        let checked = self.admit_commit(context, id, commit, topics);
        if let Err(error) = checked {
            return error.into();
        }
        step.producer = Some(Producer { id: request.producer_id, epoch: request.producer_epoch });
        let mut plan = self.empty_plan(context, id);
        let mut topics = Vec::with_capacity(request.topics.len());
        for topic in &request.topics {
            let topic_id = current_topic_id(context.topics, &topic.name, topic.topic_id);
            let partitions = topic.partitions.iter().map(|element| {
                let requested = topic_id.map(|topic_id| RequestedOffset {
                    topic_id,
                    offset: element.committed_offset,
                    leader_epoch: element.committed_leader_epoch,
                    metadata: element.committed_metadata.as_deref().unwrap_or_default(),
                });
                let error_code = plan.add(&topic.name, element.partition_index, requested);
                TxnOffsetCommitResponsePartition { partition_index: element.partition_index, error_code }
            });
            topics.push(TxnOffsetCommitResponseTopic {
                partitions: partitions.collect(),
                name: topic.name.clone(),
                topic_id: topic.topic_id,
            });
        }
        let stored = self.store_plan(context, step, &plan, None);
        self.remove_if_unused(id);
        let response = TxnOffsetCommitResponse { topics, ..Default::default() };
        stored.map_or_else(Reply::Rejected, |()| GroupReply::CommitInTransaction(response).into())
    }

    pub(super) fn fetch(
        &self,
        known: &dyn Topics,
        request: &OffsetFetchRequestGroup<'static>,
        stable: bool,
        mut bytes_left: usize,
    ) -> Reply {
        let id = &*request.group_id;
        let checked = match self.groups.get(id) {
            Some(Group::Consumer(group)) => group.check_fetch(request.member_id.as_deref(), request.member_epoch),
            Some(Group::Streams(group)) => group.check_fetch(request.member_id.as_deref(), request.member_epoch),
            Some(Group::Classic(_) | Group::Share(_)) | None => Ok(()),
        };
        if let Err(error) = checked {
            return error.into();
        }
        let topics: Option<Vec<_>> = match &request.topics {
            Some(topics) => topics
                .iter()
                .map(|topic| {
                    let partitions = topic.partition_indexes.iter().copied();
                    self.fetch_topic(id, (&topic.name, topic.topic_id), partitions, stable, &mut bytes_left)
                })
                .collect(),
            None => self
                .offsets
                .partitions(id)
                .map(|(topic, partitions)| {
                    let topic_id = known.get(topic).map_or(Uuid::ZERO, |topic| topic.id);
                    self.fetch_topic(id, (topic, topic_id), partitions, stable, &mut bytes_left)
                })
                .collect(),
        };
        let Some(topics) = topics else { return ErrorCode::InvalidRequest.into() };
        let topics = topics.into();
        let group_id = request.group_id.clone();
        GroupReply::Fetch(OffsetFetchResponseGroup { group_id, topics, error_code: 0 }, bytes_left).into()
    }

    /// Builds one topic's entry in an OffsetFetch response. Subtracts its size from `bytes_left`, the space remaining
    /// in the response. Returns `None` if the entry does not fit.
    ///
    /// Unless `topic_id` is zero, an offset that was committed for another topic of the same name counts as absent.
    fn fetch_topic(
        &self,
        group: &str,
        (topic, topic_id): (&str, Uuid),
        partitions: impl Iterator<Item = i32>,
        stable: bool,
        bytes_left: &mut usize,
    ) -> Option<OffsetFetchResponseTopics<'static>> {
        let partition = |partition_index| {
            let no_offset = |error: ErrorCode| OffsetFetchResponsePartitions {
                partition_index,
                committed_offset: -1,
                committed_leader_epoch: -1,
                metadata: Some("".into()),
                error_code: error.code(),
            };
            match self.offsets.fetch(group, topic, partition_index, stable) {
                FetchedOffset::Absent => no_offset(ErrorCode::None),
                FetchedOffset::Unstable => no_offset(ErrorCode::UnstableOffsetCommit),
                FetchedOffset::Committed(committed)
                    if !topic_id.is_zero() && committed.topic_id.is_some_and(|id| id != topic_id) =>
                {
                    no_offset(ErrorCode::None)
                }
                FetchedOffset::Committed(committed) => OffsetFetchResponsePartitions {
                    partition_index,
                    committed_offset: committed.offset,
                    committed_leader_epoch: committed.leader_epoch,
                    metadata: Some(committed.metadata.clone().into()),
                    error_code: 0,
                },
            }
        };
        *bytes_left = bytes_left.checked_sub(size_of::<OffsetFetchResponseTopics<'_>>() + topic.len())?;
        let partitions = partitions.map(partition).map(|entry| {
            *bytes_left =
                bytes_left.checked_sub(size_of_val(&entry) + entry.metadata.as_deref().map_or(0, str::len))?;
            Some(entry)
        });
        let partitions = partitions.collect::<Option<Vec<_>>>()?;
        Some(OffsetFetchResponseTopics { name: topic.to_owned().into(), topic_id, partitions })
    }

    /// Handles OffsetDelete. Returns `None` if the step is full, and the request must be repeated.
    pub(super) fn delete_offsets(&mut self, step: &mut Step, request: &OffsetDeleteRequest<'static>) -> Option<Reply> {
        let id = &*request.group_id;
        let checked = match self.groups.get(id) {
            _ if id.is_empty() => Err(ErrorCode::InvalidGroupId),
            Some(Group::Classic(group)) => group.check_offset_delete(),
            Some(Group::Consumer(_) | Group::Streams(_)) => Ok(()),
            Some(Group::Share(_)) | None => Err(ErrorCode::GroupIdNotFound),
        };
        if let Err(error) = checked {
            return Some(error.into());
        }
        let mut topics = Vec::with_capacity(request.topics.len());
        for topic in &request.topics {
            let is_subscribed = self.groups[id].is_subscribed_to(&topic.name);
            let partitions = topic.partitions.iter().map(|requested| {
                let error = if is_subscribed { ErrorCode::GroupSubscribedToTopic } else { ErrorCode::None };
                if !is_subscribed && !step.is_full() {
                    self.offsets.remove(id, &topic.name, requested.partition_index, step);
                }
                OffsetDeleteResponsePartition { partition_index: requested.partition_index, error_code: error.code() }
            });
            topics.push(OffsetDeleteResponseTopic { partitions: partitions.collect(), name: topic.name.clone() });
        }
        self.remove_baselines(step, id, &request.topics.iter().map(|topic| &*topic.name).collect());
        if step.is_full() {
            return None;
        }
        self.remove_if_unused(id);
        if !self.groups.contains_key(id) {
            self.baselines.remove_if(id, step, |_| true);
        }
        Some(GroupReply::DeleteOffsets(OffsetDeleteResponse { topics, ..Default::default() }).into())
    }

    /// Continues the scan for expired offsets, groups and baselines. Returns true if it has more groups to check.
    pub(super) fn continue_expiry(&mut self, context: &mut Context<'_>, step: &mut Step) -> bool {
        let mut visits = 0;
        let mut from = self.expiry_cursor.take().map_or(Bound::Unbounded, Bound::Included);
        while let Some(id) = self.first_group(from.as_ref().map(String::as_str)) {
            let has_time = visits < SNAPSHOT_STEP_ITEMS;
            if has_time {
                visits += 1 + self.expire_group(context, step, &id);
            }
            if !has_time || step.is_full() {
                self.expiry_cursor = Some(id);
                return true;
            }
            from = Bound::Excluded(id);
        }
        false
    }

    /// Returns the first id within `from` that has a group, offsets or baselines.
    fn first_group(&self, from: Bound<&str>) -> Option<String> {
        let group = self.groups.range::<str, _>((from, Bound::Unbounded)).next().map(|(id, _)| id.as_str());
        let ids = [group, self.offsets.first_group(from), self.baselines.first_group(from)];
        ids.into_iter().flatten().min().map(str::to_owned)
    }

    /// Deletes the group's offsets and baselines whose retention has passed, and then the group if it has neither
    /// members nor offsets. Stops when `step` is full. Returns the number of offsets and topics that it has looked at.
    fn expire_group(&mut self, context: &mut Context<'_>, step: &mut Step, id: &str) -> usize {
        let mut cx = GroupContext { context, config: &self.config, step };
        match self.groups.get_mut(id) {
            Some(Group::Consumer(group)) if self.offsets.has_any(id) => group.ensure_empty_since(&mut cx),
            Some(Group::Streams(group)) if self.offsets.has_any(id) => group.ensure_empty_since(&mut cx),
            _ => {}
        }
        let group = self.groups.get(id);
        let now_ms = context.wall_clock_ms;
        let retention_ms = self.config.retention_ms;
        let is_expired = |topic: &str, committed: &CommittedOffset| {
            let start = match group {
                Some(group) if group.is_subscribed_to(topic) => None,
                Some(group) => group.retention_start(committed.commit_timestamp),
                None => Some(committed.commit_timestamp),
            };
            match committed.expire_timestamp {
                // The source's group may stay idle for as long as its cluster allows.
                _ if committed.mirror_version.is_some() => false,
                Some(expires) => start.is_some() && now_ms >= expires,
                None => start.is_some_and(|start| now_ms.saturating_sub(start) >= retention_ms),
            }
        };
        let visits = self.offsets.expire(id, is_expired, step);
        // This includes groups that never had offsets. Share groups are kept.
        if !matches!(group, Some(Group::Share(_))) && !self.offsets.has_any(id) {
            self.delete_if_empty(context, step, id);
        }
        visits + self.expire_baselines(context, step, id)
    }
}
