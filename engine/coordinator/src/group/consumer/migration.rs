//! Support for classic members in a consumer group, and conversion between the two group types.
//!
//! During a rolling upgrade of clients, a group has members of both protocols (KIP-848, "Upgrade"). To each classic
//! member the coordinator emulates a single-member group: JoinGroup returns the member epoch as the generation,
//! SyncGroup returns the assigned partitions, and Heartbeat requests a rejoin whenever the member needs to reconcile.

use std::collections::BTreeSet;
use std::sync::Arc;

use wire::protocol::data::ConsumerProtocolAssignment;
use wire::protocol::data::consumer_protocol_assignment::TopicPartition;
use wire::protocol::messages::heartbeat::HeartbeatRequest;
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use wire::protocol::messages::leave_group::{MemberIdentity, MemberResponse};
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use wire::protocol::value::encode_value;
use wire::protocol::{Decoder, ErrorCode, Message, Uuid};

use super::records::Change;
use super::{
    Assignment, ClassicMetadata, ConsumerDetails, ConsumerGroup, CurrentAssignment, GroupError, Member, MemberMetadata,
    MemberUpdate,
};
use crate::group::classic::{self, CONSUMER, ClassicGroup, protocols_of, read_subscription};
use crate::group::membership::reconcile::{contains, is_subset};
use crate::group::membership::{MemberState, Sender, fail, fenced_instance, millis, unknown_instance, unknown_member};
use crate::group::records::{assignment, member_keys_bytes};
use crate::group::{Client, GroupContext, GroupReply};
use crate::{Ticket, Topics};

impl ConsumerGroup {
    /// Handles JoinGroup from a classic member.
    ///
    /// # Errors
    /// Returns the Kafka error. The group is unchanged.
    pub(crate) fn join(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        ticket: Ticket,
        request: &JoinGroupRequest<'_>,
        version: i16,
        client: &Client,
    ) -> Result<(), GroupError> {
        let instance_id = request.group_instance_id.as_deref();
        let requested_id = &*request.member_id;
        self.check_size(cx, requested_id, instance_id)?;
        let subscription = match request.protocols.first() {
            Some(first) if self.supports(request) => read_subscription(&first.metadata),
            _ => None,
        };
        let Some(subscription) = subscription else {
            return fail(
                ErrorCode::InconsistentGroupProtocol,
                "The member's protocols are incompatible with those of the group.",
            );
        };
        let new_id = cx.context.member_id(instance_id.unwrap_or(&client.id));
        if requested_id.is_empty() && instance_id.is_none() && version >= classic::MEMBER_ID_REQUIRED_VERSION {
            let error_code = ErrorCode::MemberIdRequired.code();
            let response = JoinGroupResponse { error_code, member_id: new_id.into(), ..Default::default() };
            cx.step.reply(ticket, GroupReply::Join(response));
            return Ok(());
        }
        let id = if requested_id.is_empty() { new_id.as_str() } else { requested_id };
        let sender = self.classic_sender(id, requested_id.is_empty(), instance_id)?;
        let owned = named_partitions(
            subscription.owned_partitions.iter().map(|topic| (&*topic.topic, topic.partitions.clone())),
            cx.context.topics,
        );
        let update = |before: &MemberMetadata| MemberMetadata {
            instance_id: instance_id.map(str::to_owned).or(before.instance_id.clone()),
            client: client.clone(),
            rack_id: subscription.rack_id.as_deref().map(str::to_owned).or(before.rack_id.clone()),
            rebalance_timeout_ms: classic::rebalance_timeout(request),
            subscribed: Arc::new(subscription.topics.iter().map(|topic| &**topic).collect()),
            details: ConsumerDetails {
                regex: None,
                assignor: before.details.assignor.clone(),
                classic: Some(ClassicMetadata {
                    session_timeout_ms: request.session_timeout_ms,
                    protocols: protocols_of(request),
                }),
            },
        };
        let member_update = MemberUpdate { member_id: id, update: &update, owned: Some(&owned), resolved_regex: None };
        self.update_member(cx, &member_update, &sender)?;
        let now_ms = cx.context.now_ms;
        let member = self.extend_session(cx, id);
        member.rebalance_deadline = None;
        member.sync_deadline = Some(now_ms + millis(classic::rebalance_timeout(request)));
        let response = JoinGroupResponse {
            generation_id: member.current.epoch,
            protocol_type: Some(CONSUMER.into()),
            protocol_name: Some(request.protocols[0].name.to_string().into()),
            member_id: id.to_owned().into(),
            ..Default::default()
        };
        cx.step.reply(ticket, GroupReply::Join(response));
        Ok(())
    }

    /// Returns true if the sender of a JoinGroup request is compatible with the group. It must use the `consumer`
    /// protocol type, and offer an assignment protocol that all existing classic-protocol members support.
    fn supports(&self, request: &JoinGroupRequest<'_>) -> bool {
        let classic = self.members.values().filter_map(|member| member.metadata.details.classic.as_ref());
        let common = classic::common_protocols(classic.map(|member| &member.protocols[..]));
        request.protocol_type == CONSUMER
            && request.protocols.iter().any(|protocol| classic::allows_protocol(&common, &protocol.name))
    }

    fn classic_sender(&self, id: &str, is_unknown: bool, instance_id: Option<&str>) -> Result<Sender, GroupError> {
        let known = instance_id.and_then(|instance_id| self.instances.get(instance_id));
        match (instance_id, known) {
            (Some(_), Some(known)) if is_unknown => Ok(Sender::ReturningStatic(known.clone())),
            (Some(instance_id), Some(known)) if known != id => fenced_instance(id, instance_id, known),
            (Some(instance_id), None) if !is_unknown => unknown_instance(instance_id),
            _ => Ok(Sender::Member),
        }
    }

    /// Looks up a member, and fails unless it uses the classic protocol.
    fn classic_member(&self, member_id: &str, instance_id: Option<&str>) -> Result<&Member, GroupError> {
        match self.find_member(member_id, instance_id)? {
            member if member.metadata.details.classic.is_some() => Ok(member),
            _ => unknown_member(member_id, &self.id),
        }
    }

    /// Handles SyncGroup from a classic member by replying with its assigned partitions.
    pub(crate) fn sync(&mut self, cx: &mut GroupContext<'_, '_>, ticket: Ticket, request: &SyncGroupRequest<'_>) {
        let response = self.sync_response(cx, request).unwrap_or_else(|GroupError(error, _)| SyncGroupResponse {
            error_code: error.code(),
            ..Default::default()
        });
        cx.step.reply(ticket, GroupReply::Sync(response));
    }

    fn sync_response(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        request: &SyncGroupRequest<'_>,
    ) -> Result<SyncGroupResponse<'static>, GroupError> {
        let member = self.classic_member(&request.member_id, request.group_instance_id.as_deref())?;
        check_generation(member, request.generation_id)?;
        let classic = member.metadata.details.classic.clone().expect("a classic member has classic metadata");
        let (name, metadata) = classic.protocols.first().expect("a classic member has at least one protocol");
        let differs = |requested: Option<&str>, own: &str| requested.is_some_and(|requested| requested != own);
        if differs(request.protocol_type.as_deref(), CONSUMER) || differs(request.protocol_name.as_deref(), name) {
            return fail(ErrorCode::InconsistentGroupProtocol, "");
        }
        if self.epoch > member.current.epoch && member.current.state != MemberState::UnrevokedPartitions {
            self.expect_join(cx, &request.member_id);
            return fail(ErrorCode::RebalanceInProgress, "");
        }
        let assignment = assignment_bytes(&member.current.assigned, metadata, cx.context.topics);
        self.extend_session(cx, &request.member_id).sync_deadline = None;
        Ok(SyncGroupResponse {
            protocol_type: Some(CONSUMER.into()),
            protocol_name: Some(name.clone().into()),
            assignment: assignment.into(),
            ..Default::default()
        })
    }

    /// Handles Heartbeat from a classic member. Returns REBALANCE_IN_PROGRESS if the member must rejoin in order to
    /// reconcile.
    pub(crate) fn classic_heartbeat(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        request: &HeartbeatRequest<'_>,
    ) -> ErrorCode {
        let member_id = &*request.member_id;
        let checked = self
            .classic_member(member_id, request.group_instance_id.as_deref())
            .and_then(|member| check_generation(member, request.generation_id).map(|()| member));
        let must_join = match checked {
            Err(GroupError(error, _)) => return error,
            Ok(member) => {
                let current = &member.current;
                let waits = || self.waits_for_others(member_id, current);
                current.epoch < self.epoch
                    || current.state == MemberState::UnrevokedPartitions
                    || (current.state == MemberState::UnreleasedPartitions && !waits())
            }
        };
        self.extend_session(cx, member_id);
        if must_join {
            self.expect_join(cx, member_id);
            return ErrorCode::RebalanceInProgress;
        }
        ErrorCode::None
    }

    /// Returns true if the member cannot be given more partitions until other members revoke them. That is, every
    /// partition still missing from its target assignment is owned by another member.
    fn waits_for_others(&self, member_id: &str, current: &CurrentAssignment) -> bool {
        let target = self.targets.get(member_id).into_iter().flatten();
        target
            .flat_map(|(topic, partitions)| partitions.iter().map(move |partition| (topic, partition)))
            .filter(|(topic, partition)| !contains(&current.assigned, topic, **partition))
            .all(|(topic, partition)| self.is_owned(topic, *partition))
    }

    /// Sets the deadline by which a classic-protocol member that was told to rejoin must send JoinGroup. An existing
    /// deadline is kept.
    fn expect_join(&mut self, cx: &GroupContext<'_, '_>, member_id: &str) {
        let member = self.members.get_mut(member_id).expect("the validated member exists");
        let deadline = cx.context.now_ms + millis(member.metadata.rebalance_timeout_ms);
        member.rebalance_deadline.get_or_insert(deadline);
    }

    /// Handles LeaveGroup: classic members leave, or an administrator removes members of either protocol.
    pub(crate) fn leave_classic(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        identities: &[MemberIdentity<'static>],
    ) -> Vec<MemberResponse<'static>> {
        let mut leaving = BTreeSet::new();
        let mut leave = |identity: &MemberIdentity<'_>| {
            let known = identity.group_instance_id.as_deref().map(|instance_id| self.instances.get(instance_id));
            let id = match known {
                Some(None) => return ErrorCode::UnknownMemberId,
                Some(Some(known)) if identity.member_id.is_empty() || *known == *identity.member_id => known.as_str(),
                Some(Some(_)) => return ErrorCode::FencedInstanceId,
                None => &*identity.member_id,
            };
            let leaves = self.members.contains_key(id) && leaving.insert(id.to_owned());
            if leaves { ErrorCode::None } else { ErrorCode::UnknownMemberId }
        };
        let responses = Vec::from_iter(identities.iter().map(|identity| MemberResponse {
            member_id: identity.member_id.clone(),
            group_instance_id: identity.group_instance_id.clone(),
            error_code: leave(identity).code(),
        }));
        self.remove(cx, &Vec::from_iter(leaving.iter().map(String::as_str)));
        responses
    }

    /// Returns true if only classic members remain, downgrades are enabled, and the group fits the size limits of a
    /// classic group and of a step.
    pub(crate) fn can_downgrade(&self, cx: &GroupContext<'_, '_>) -> bool {
        cx.config.consumer.may_downgrade
            && !self.members.is_empty()
            && self.members.len() <= cx.config.max_size
            && self.members.values().all(|member| member.metadata.details.classic.is_some())
            && self.classic_record_bytes(cx) <= cx.context.max_record_bytes
            && self.max_removal_bytes(self.len()) <= cx.context.max_step_bytes()
    }

    /// Estimates the size in bytes of this group's log record if it were converted to a classic group.
    ///
    /// A classic group is stored in a single record. If that record were too large to write, members could join but
    /// would never get an assignment.
    fn classic_record_bytes(&self, cx: &GroupContext<'_, '_>) -> usize {
        let name_bytes = |id: &Uuid| cx.context.topics.name(*id).map_or(0, str::len);
        let members = self.members.iter().map(|(id, member)| {
            let MemberMetadata { instance_id, client, details: ConsumerDetails { classic, .. }, .. } = &member.metadata;
            let protocol = classic.as_ref().and_then(|classic| classic.protocols.first());
            let assignment_sizes =
                member.current.assigned.iter().map(|(id, indexes)| name_bytes(id) + 8 + 4 * indexes.len());
            classic::member_bytes(id, instance_id.as_deref(), client)
                + protocol.map_or(0, |(_, metadata)| metadata.len())
                + assignment_sizes.sum::<usize>()
        });
        members.sum::<usize>() + self.id.len() + classic::GROUP_RECORD_OVERHEAD_BYTES
    }

    /// Converts this KIP-848 consumer group to a classic group. The new group starts a rebalance, unless
    /// `keep_assignments` is set and every member has reached its target assignment.
    pub(crate) fn into_classic(mut self, cx: &mut GroupContext<'_, '_>, keep_assignments: bool) -> ClassicGroup {
        let is_stable = keep_assignments
            && self.epoch == self.assignment_epoch
            && self
                .members
                .values()
                .all(|member| member.current.state == MemberState::Stable && member.current.epoch == self.epoch);
        let topics = cx.context.topics;
        let members = self.members.iter().filter_map(|(id, member)| {
            let classic = member.metadata.details.classic.as_ref()?;
            let metadata = classic.protocols.first().map(|(_, metadata)| metadata.clone()).unwrap_or_default();
            let member = classic::Member::restored(
                member.metadata.instance_id.clone(),
                member.metadata.client.clone(),
                (member.metadata.rebalance_timeout_ms, classic.session_timeout_ms),
                classic.protocols.clone(),
                assignment_bytes(&member.current.assigned, &metadata, topics).into(),
                cx.context.now_ms,
            );
            Some((id.clone(), member))
        });
        let group = ClassicGroup::from_members(&self.id, self.epoch, members.collect(), cx.context.wall_clock_ms);
        for id in self.members.keys().cloned().collect::<Vec<_>>() {
            self.delete_member(cx, &id);
        }
        self.write_tombstones(cx);
        group.complete_downgrade(cx, is_stable)
    }

    /// Upgrades a classic group of consumers to a consumer group, keeping its members and their assignments.
    ///
    /// # Errors
    /// Fails if the upgrade is not allowed. The classic group is unchanged.
    pub(crate) fn from_classic(
        cx: &mut GroupContext<'_, '_>,
        classic: &mut ClassicGroup,
    ) -> Result<ConsumerGroup, GroupError> {
        check_upgrade(cx, classic)?;
        classic.fail_waiting(cx, ErrorCode::RebalanceInProgress);
        cx.step.records.push(classic.tombstone());
        let mut group = ConsumerGroup::new(classic.id());
        let epoch = classic.generation();
        // Write the epoch first: the records may span several batches, and a crash may keep only the first ones. The
        // surviving members then still match the group epoch. The zero hash forces another epoch bump, because the
        // classic group may have had a rebalance pending.
        group.begin_epoch(cx, epoch, 0);
        group.change(cx, Change::TargetEpoch(epoch));
        let mut already_assigned = Assignment::new();
        for (id, member) in classic.members() {
            let topics = classic::subscribed_topics(member.protocols.iter().take(1).map(|(_, metadata)| metadata));
            let metadata = MemberMetadata {
                instance_id: member.instance_id.clone(),
                client: member.client.clone(),
                rebalance_timeout_ms: member.rebalance_timeout_ms,
                subscribed: Arc::new(topics.unwrap_or_default()),
                details: ConsumerDetails {
                    classic: Some(ClassicMetadata {
                        session_timeout_ms: member.session_timeout_ms,
                        protocols: member.protocols.clone(),
                    }),
                    ..Default::default()
                },
                ..Default::default()
            };
            // If the client-side assignor gave a partition to two members, only the first keeps it.
            let assigned = without(read_assignment(&member.assignment, cx.context.topics), &already_assigned);
            for (topic, partitions) in &assigned {
                already_assigned.entry(*topic).or_default().extend(partitions);
            }
            group.change(cx, Change::Member(id.clone(), metadata));
            group.change(cx, Change::Target(id.clone(), assigned.clone()));
            let current = CurrentAssignment { epoch, previous_epoch: epoch, assigned, ..Default::default() };
            group.change(cx, Change::Current(id.clone(), current));
            group.extend_session(cx, id);
        }
        Ok(group)
    }
}

/// Checks whether a classic group may be upgraded to a consumer group (Kafka's
/// `GroupMetadataManager.validateOnlineUpgrade`).
fn check_upgrade(cx: &GroupContext<'_, '_>, classic: &ClassicGroup) -> Result<(), GroupError> {
    let config = &cx.config.consumer;
    let assignments = || {
        let serialized = classic.members().values().map(|member| &member.assignment).filter(|bytes| !bytes.is_empty());
        serialized.map(|bytes| parse_assignment(bytes))
    };
    let metadata = classic.members().values().filter_map(|member| member.protocols.first()).map(|(_, bytes)| bytes);
    let has_user_data =
        |assignment: ConsumerProtocolAssignment<'_>| assignment.user_data.as_ref().is_some_and(|data| !data.is_empty());
    let reason = if !config.may_upgrade {
        "online upgrade is disabled."
    } else if classic.protocol_type() != Some(CONSUMER) {
        "the group does not use the consumer embedded protocol."
    } else if classic.members().len() > config.membership.max_size {
        "the group size exceeds the consumer group maximum size."
    } else if upgrade_bytes(classic) > cx.context.max_step_bytes() {
        "its members' records exceed the size limit of one operation of the group coordinator."
    } else if assignments().any(|it| it.is_none()) || classic::subscribed_topics(metadata).is_none() {
        "the embedded consumer protocol is malformed."
    } else if assignments().flatten().any(has_user_data) {
        "an unsupported custom assignor is in use. Please refer to the documentation or switch to a default assignor \
         before re-attempting the upgrade."
    } else {
        return Ok(());
    };
    let reason = format!("Cannot upgrade classic group {} to consumer group because {reason}", classic.id());
    fail(ErrorCode::GroupIdNotFound, reason)
}

/// Estimates the size in bytes of the records that upgrading `group` writes.
fn upgrade_bytes(group: &ClassicGroup) -> usize {
    let members = group.members().iter().map(|(id, member)| {
        // The first protocol's topics are also stored separately, and so is the target assignment.
        let protocols = member.protocols.iter().chain(member.protocols.first());
        member_keys_bytes(group.id(), id)
            + classic::member_bytes("", member.instance_id.as_deref(), &member.client)
            + protocols.map(|(name, metadata)| name.len() + metadata.len()).sum::<usize>()
            + 2 * member.assignment.len()
    });
    members.sum()
}

fn check_generation(member: &Member, generation: i32) -> Result<(), GroupError> {
    if member.current.epoch == generation { Ok(()) } else { fail(ErrorCode::IllegalGeneration, "") }
}

/// Converts partitions listed by topic name to an assignment by topic id. Skips topics and partitions that do not
/// exist.
fn named_partitions<'n>(named: impl Iterator<Item = (&'n str, Vec<i32>)>, topics: &dyn Topics) -> Assignment {
    assignment(named.filter_map(|(name, mut partitions)| {
        let topic = topics.get(name)?;
        if planted!(CopiesMemberIdPerPartition) {
            return Some((topic.id, partitions));
        }
        partitions.retain(|partition| (0..topic.partitions).contains(partition));
        Some((topic.id, partitions))
    }))
}

fn without(mut assigned: Assignment, already_assigned: &Assignment) -> Assignment {
    if is_subset(&assigned, &Assignment::new()) {
        return assigned;
    }
    assigned.retain(|topic, partitions| {
        partitions.retain(|partition| {
            !already_assigned.get(topic).is_some_and(|already_assigned| already_assigned.contains(partition))
        });
        !partitions.is_empty()
    });
    assigned
}

/// Decodes an assignment serialized by a classic leader. Returns an empty assignment if it is malformed.
fn read_assignment(bytes: &[u8], topics: &dyn Topics) -> Assignment {
    let Some(assignment) = parse_assignment(bytes) else { return Assignment::new() };
    named_partitions(
        assignment.assigned_partitions.iter().map(|topic| (&*topic.topic, topic.partitions.clone())),
        topics,
    )
}

/// Decodes a classic consumer assignment, ignoring fields added by newer versions. Returns `None` if it is malformed.
fn parse_assignment(bytes: &[u8]) -> Option<ConsumerProtocolAssignment<'_>> {
    let mut decoder = Decoder::with_max_elements(bytes, classic::MAX_EMBEDDED_ELEMENTS);
    let newest = *ConsumerProtocolAssignment::VERSIONS.end();
    let version = decoder.i16().ok().filter(|version| *version >= 0)?;
    ConsumerProtocolAssignment::decode(&mut decoder, version.min(newest)).ok()
}

/// Serializes an assignment for the SyncGroup response to a classic-protocol member. `metadata` is the member's
/// serialized subscription, which determines the format version to use.
fn assignment_bytes(assigned: &Assignment, metadata: &[u8], topics: &dyn Topics) -> Vec<u8> {
    let newest = *ConsumerProtocolAssignment::VERSIONS.end();
    let version = Decoder::new(metadata).i16().unwrap_or(0).clamp(0, newest);
    let topic = |(id, partitions): (&Uuid, &BTreeSet<i32>)| {
        let topic = topics.name(*id)?.to_owned().into();
        Some(TopicPartition { topic, partitions: partitions.iter().copied().collect() })
    };
    let assignment = ConsumerProtocolAssignment {
        assigned_partitions: assigned.iter().filter_map(topic).collect(),
        user_data: None,
    };
    encode_value(&assignment, version).expect("topic names fit in a protocol string").to_vec()
}
