//! Handlers for OffsetCommit, TxnOffsetCommit, OffsetFetch and OffsetDelete, and offset expiration.

use super::classic::ClassicGroup;
use super::{Group, GroupCoordinator, GroupReply};
use crate::coordinator::offsets::{CommittedOffset, FetchedOffset};
use crate::coordinator::{Context, Producer, Reply, Step, Topics};
use crate::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestTopic, OffsetCommitResponse, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
};
use crate::protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use crate::protocol::messages::offset_fetch::{
    OffsetFetchRequestGroup, OffsetFetchResponseGroup, OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use crate::protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use crate::protocol::{ErrorCode, Uuid};

/// Maximum size of an offset record in bytes, excluding its strings.
const RECORD_OVERHEAD_BYTES: usize = 76;

/// First OffsetCommit version that supports member epochs and GROUP_ID_NOT_FOUND.
const MEMBER_EPOCH_COMMIT_VERSION: i16 = 9;

/// First TxnOffsetCommit version that supports STALE_MEMBER_EPOCH and GROUP_ID_NOT_FOUND (KIP-1319).
const MEMBER_EPOCH_TRANSACTION_VERSION: i16 = 6;

/// Returns the id of the topic `name`. `requested_id` is the id that the client gave, or zero if it gave the name.
///
/// The handler has checked the topic, but the topic may have been deleted or replaced since.
fn current_topic_id(topics: &Topics, name: &str, requested_id: Uuid) -> Result<Uuid, ErrorCode> {
    let current = topics.get(name).map(|topic| topic.id);
    match requested_id.is_zero() {
        true => current.ok_or(ErrorCode::UnknownTopicOrPartition),
        false => current.filter(|id| *id == requested_id).ok_or(ErrorCode::UnknownTopicId),
    }
}

impl GroupCoordinator {
    pub(super) fn commit(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &OffsetCommitRequest<'static>,
        version: i16,
    ) -> Reply {
        let id = &*request.group_id;
        let (generation, member_id) = (request.generation_id_or_member_epoch, &*request.member_id);
        let instance_id = request.group_instance_id.as_deref();
        let checked = match self.groups.get_mut(id) {
            Some(Group::Classic(group)) => {
                let checked = group.check_commit(member_id, instance_id, generation, false);
                if checked.is_ok() {
                    group.on_commit(context.now_ms, member_id);
                }
                checked
            }
            Some(Group::Consumer(group)) => {
                let supports_epochs = version >= MEMBER_EPOCH_COMMIT_VERSION;
                let partitions = request.topics.iter().flat_map(|topic| {
                    let id = current_topic_id(context.topics, &topic.name, topic.topic_id).ok();
                    topic.partitions.iter().filter_map(move |requested| Some((id?, requested.partition_index)))
                });
                group.check_commit(member_id, instance_id, generation, false, supports_epochs, partitions)
            }
            Some(Group::Share(_)) => Err(ErrorCode::GroupIdNotFound),
            None => self.create_simple_group(id, generation, version >= MEMBER_EPOCH_COMMIT_VERSION),
        };
        if let Err(error) = checked {
            return error.into();
        }
        self.store_commit(context, step, request)
    }

    pub(super) fn restore_offsets(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        mut request: OffsetCommitRequest<'static>,
    ) -> Reply {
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
        match checked {
            Ok(()) => self.store_commit(context, step, &request),
            Err(error) => error.into(),
        }
    }

    /// Stores the offsets of a commit that the group has accepted.
    fn store_commit(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &OffsetCommitRequest<'static>,
    ) -> Reply {
        let id = &*request.group_id;
        let expire_timestamp =
            (request.retention_time_ms >= 0).then(|| context.wall_clock_ms.saturating_add(request.retention_time_ms));
        let mut topics = Vec::with_capacity(request.topics.len());
        for topic in &request.topics {
            let topic_id = current_topic_id(context.topics, &topic.name, topic.topic_id);
            let partitions = topic.partitions.iter().map(|requested| {
                let committed = topic_id.map(|topic_id| CommittedOffset {
                    topic_id: Some(topic_id),
                    offset: requested.committed_offset,
                    leader_epoch: requested.committed_leader_epoch,
                    metadata: requested.committed_metadata.as_deref().unwrap_or_default().to_owned(),
                    commit_timestamp: context.wall_clock_ms,
                    expire_timestamp,
                });
                let to = (context.max_record_bytes, &mut *step);
                let error = self.commit_one(id, &topic.name, requested.partition_index, committed, None, to);
                OffsetCommitResponsePartition { partition_index: requested.partition_index, error_code: error.code() }
            });
            topics.push(OffsetCommitResponseTopic {
                partitions: partitions.collect(),
                name: topic.name.clone(),
                topic_id: topic.topic_id,
            });
        }
        self.remove_if_unused(id);
        GroupReply::Commit(OffsetCommitResponse { topics, ..Default::default() }).into()
    }

    /// Creates a group without members for a client that commits offsets without joining (negative generation).
    fn create_simple_group(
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

    fn commit_one(
        &mut self,
        id: &str,
        topic: &str,
        partition: i32,
        committed: Result<CommittedOffset, ErrorCode>,
        producer: Option<Producer>,
        (max_record_bytes, step): (usize, &mut Step),
    ) -> ErrorCode {
        let committed = match committed {
            Ok(committed) => committed,
            Err(error) => return error,
        };
        // Kafka counts UTF-16 code units, although the config's name says bytes.
        let max_len = self.config.max_metadata_len;
        if committed.metadata.len() > max_len && committed.metadata.encode_utf16().count() > max_len {
            return ErrorCode::OffsetMetadataTooLarge;
        }
        if committed.metadata.len() + id.len() + topic.len() + RECORD_OVERHEAD_BYTES > max_record_bytes {
            return ErrorCode::InvalidCommitOffsetSize;
        }
        self.offsets.commit(id, topic, partition, committed, producer, step);
        ErrorCode::None
    }

    pub(super) fn commit_in_transaction(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &TxnOffsetCommitRequest<'static>,
        version: i16,
    ) -> Reply {
        let id = &*request.group_id;
        let (generation, member_id) = (request.generation_id, &*request.member_id);
        let instance_id = request.group_instance_id.as_deref();
        let supports_epochs = version >= MEMBER_EPOCH_TRANSACTION_VERSION;
        let checked = match self.groups.get_mut(id) {
            Some(Group::Classic(group)) => group.check_commit(member_id, instance_id, generation, true),
            Some(Group::Consumer(group)) => {
                let partitions = request.topics.iter().flat_map(|topic| {
                    let id = current_topic_id(context.topics, &topic.name, topic.topic_id).ok();
                    topic.partitions.iter().filter_map(move |requested| Some((id?, requested.partition_index)))
                });
                group.check_commit(member_id, instance_id, generation, true, true, partitions).map_err(|error| {
                    match error {
                        // Older producers only understand ILLEGAL_GENERATION, on which they abort and continue.
                        ErrorCode::StaleMemberEpoch if !supports_epochs => ErrorCode::IllegalGeneration,
                        error => error,
                    }
                })
            }
            Some(Group::Share(_)) => Err(ErrorCode::GroupIdNotFound),
            None => self.create_simple_group(id, generation, supports_epochs),
        };
        if let Err(error) = checked {
            return error.into();
        }
        let producer = Producer { id: request.producer_id, epoch: request.producer_epoch };
        step.producer = Some(producer);
        let mut topics = Vec::with_capacity(request.topics.len());
        for topic in &request.topics {
            let topic_id = current_topic_id(context.topics, &topic.name, topic.topic_id);
            let partitions = topic.partitions.iter().map(|requested| {
                let committed = topic_id.map(|topic_id| CommittedOffset {
                    topic_id: Some(topic_id),
                    offset: requested.committed_offset,
                    leader_epoch: requested.committed_leader_epoch,
                    metadata: requested.committed_metadata.as_deref().unwrap_or_default().to_owned(),
                    commit_timestamp: context.wall_clock_ms,
                    expire_timestamp: None,
                });
                let to = (context.max_record_bytes, &mut *step);
                let error = self.commit_one(id, &topic.name, requested.partition_index, committed, Some(producer), to);
                TxnOffsetCommitResponsePartition {
                    partition_index: requested.partition_index,
                    error_code: error.code(),
                }
            });
            topics.push(TxnOffsetCommitResponseTopic {
                partitions: partitions.collect(),
                name: topic.name.clone(),
                topic_id: topic.topic_id,
            });
        }
        self.remove_if_unused(id);
        GroupReply::CommitInTransaction(TxnOffsetCommitResponse { topics, ..Default::default() }).into()
    }

    pub(super) fn fetch(
        &self,
        known: &Topics,
        request: &OffsetFetchRequestGroup<'static>,
        stable: bool,
        mut bytes_left: usize,
    ) -> Reply {
        let id = &*request.group_id;
        if let Some(Group::Consumer(group)) = self.groups.get(id)
            && let Err(error) = group.check_fetch(request.member_id.as_deref(), request.member_epoch)
        {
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
        let partitions = partitions.map(partition).map(|entry| {
            *bytes_left =
                bytes_left.checked_sub(size_of_val(&entry) + entry.metadata.as_deref().map_or(0, str::len))?;
            Some(entry)
        });
        let partitions = partitions.collect::<Option<Vec<_>>>()?;
        Some(OffsetFetchResponseTopics { name: topic.to_owned().into(), topic_id, partitions })
    }

    pub(super) fn delete_offsets(&mut self, step: &mut Step, request: &OffsetDeleteRequest<'static>) -> Reply {
        let id = &*request.group_id;
        let checked = match self.groups.get(id) {
            _ if id.is_empty() => Err(ErrorCode::InvalidGroupId),
            Some(Group::Classic(group)) => group.check_offset_delete(),
            Some(Group::Consumer(_)) => Ok(()),
            Some(Group::Share(_)) | None => Err(ErrorCode::GroupIdNotFound),
        };
        if let Err(error) = checked {
            return error.into();
        }
        let mut topics = Vec::with_capacity(request.topics.len());
        for topic in &request.topics {
            let is_subscribed = self.groups[id].is_subscribed_to(&topic.name);
            let partitions = topic.partitions.iter().map(|requested| {
                let error = if is_subscribed { ErrorCode::GroupSubscribedToTopic } else { ErrorCode::None };
                if !is_subscribed {
                    self.offsets.remove(id, &topic.name, requested.partition_index, step);
                }
                OffsetDeleteResponsePartition { partition_index: requested.partition_index, error_code: error.code() }
            });
            topics.push(OffsetDeleteResponseTopic { partitions: partitions.collect(), name: topic.name.clone() });
        }
        self.remove_if_unused(id);
        self.remove_baselines(step, id, &request.topics.iter().map(|topic| &*topic.name).collect());
        GroupReply::DeleteOffsets(OffsetDeleteResponse { topics, ..Default::default() }).into()
    }

    /// Deletes offsets whose retention has passed, then deletes groups that have neither members nor offsets.
    pub(super) fn expire_offsets(&mut self, context: &mut Context<'_>, step: &mut Step) {
        let (groups, now_ms, retention_ms) = (&self.groups, context.wall_clock_ms, self.config.retention_ms);
        let is_expired = |group: &str, topic: &str, committed: &CommittedOffset| {
            let start = match groups.get(group) {
                Some(group) if group.is_subscribed_to(topic) => None,
                Some(group) => group.retention_start(committed.commit_timestamp),
                None => Some(committed.commit_timestamp),
            };
            match committed.expire_timestamp {
                Some(expires) => start.is_some() && now_ms >= expires,
                None => start.is_some_and(|start| now_ms.saturating_sub(start) >= retention_ms),
            }
        };
        self.offsets.expire(is_expired, step);
        // This includes groups that never had offsets. Share groups are kept.
        let has_no_offsets =
            |id: &String, group: &Group| !matches!(group, Group::Share(_)) && !self.offsets.has_any(id);
        let without_offsets = self.groups.iter().filter(|(id, group)| has_no_offsets(id, group));
        let without_offsets: Vec<String> = without_offsets.map(|(id, _)| id.clone()).collect();
        without_offsets.iter().for_each(|id| self.delete_if_empty(context, step, id));
        self.expire_baselines(context, step);
    }
}
