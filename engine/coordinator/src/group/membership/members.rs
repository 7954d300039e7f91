//! Identifies the sender of a request among a group's members, and removes members.

use engine_runtime::limits::INCREMENTAL_STEP_BYTES;
use wire::protocol::{ErrorCode, Uuid};

use super::{
    Change, CurrentAssignment, LEAVE_EPOCH, Member, MemberMetadata, Membership, Partitions, Protocol,
    STATIC_LEAVE_EPOCH, fail, reconcile,
};
use crate::group::records::member_keys_bytes;
use crate::group::{GroupContext, GroupError};

/// The relation of a request's sender to the group.
pub(in crate::group) enum Sender {
    /// A member, or a client that joins as a new one.
    Member,
    /// A returning static member, with its previous member id.
    ReturningStatic(String),
}

impl Sender {
    /// Returns the id under which the group knows the sender, whose request has the member id `id`.
    pub(in crate::group) fn known_id<'s>(&'s self, id: &'s str) -> &'s str {
        match self {
            Sender::Member => id,
            Sender::ReturningStatic(former) => former,
        }
    }
}

/// The sender of an offset commit.
#[derive(Clone, Copy)]
pub(in crate::group) struct Commit<'r> {
    pub member_id: &'r str,
    pub instance_id: Option<&'r str>,
    /// The member epoch or generation, or -1.
    pub epoch: i32,
    pub is_transactional: bool,
    /// True if the request's version knows STALE_MEMBER_EPOCH.
    pub supports_epochs: bool,
}

/// Validates the ids and the epoch of a heartbeat, as far as that does not depend on the group.
pub(in crate::group) fn check_identity(
    [group_id, member_id]: [&str; 2],
    [instance_id, rack_id]: [Option<&str>; 2],
    epoch: i32,
) -> Result<(), GroupError> {
    let ids =
        [("MemberId", Some(member_id)), ("GroupId", Some(group_id)), ("InstanceId", instance_id), ("RackId", rack_id)];
    if let Some((name, _)) = ids.iter().find(|(_, id)| id.is_some_and(|id| id.trim().is_empty())) {
        return fail(ErrorCode::InvalidRequest, format!("{name} can't be empty."));
    }
    match epoch {
        STATIC_LEAVE_EPOCH if instance_id.is_none() => fail(ErrorCode::InvalidRequest, "InstanceId can't be null."),
        STATIC_LEAVE_EPOCH.. => Ok(()),
        _ => fail(ErrorCode::InvalidRequest, "MemberEpoch is invalid."),
    }
}

impl<P: Protocol> Membership<P> {
    /// Returns true if the group has a member with this member id or instance id.
    pub(crate) fn has_member(&self, member_id: &str, instance_id: Option<&str>) -> bool {
        self.members.contains_key(member_id) || instance_id.is_some_and(|id| self.instances.contains_key(id))
    }

    /// Rejects a new member if the group is full. A static member that restarts takes the place of its previous member
    /// id, so it is not new.
    pub(in crate::group) fn check_size(
        &self,
        cx: &mut GroupContext<'_, '_>,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> Result<(), GroupError> {
        let max_size = Self::settings(cx).0.max_size;
        if self.len() < max_size || self.has_member(member_id, instance_id) {
            return Ok(());
        }
        cx.step.reached_limit = Some(P::MEMBER_LIMIT);
        let reason = format!("The {} group has reached its maximum capacity of {max_size} members.", P::NAME);
        fail(ErrorCode::GroupMaxSizeReached, reason)
    }

    /// Looks up a member, and checks that it owns `instance_id` if one is given.
    pub(in crate::group) fn find_member(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> Result<&Member<P::Key, P::Details>, GroupError> {
        match instance_id.map(|id| (id, self.instances.get(id))) {
            Some((instance_id, None)) => unknown_instance(instance_id),
            Some((instance_id, Some(known))) if known != member_id => fenced_instance(member_id, instance_id, known),
            _ => self.members.get(member_id).map_or_else(|| unknown_member(member_id, &self.id), Ok),
        }
    }

    /// Admits the sender of a heartbeat with the member epoch `epoch`, in which it reports owning `owned`.
    ///
    /// The member may have missed the response that announced its current epoch. Its previous epoch is therefore
    /// accepted too, provided that all partitions in `owned` are still assigned to it. A member may always rejoin.
    pub(in crate::group) fn admit(
        &self,
        cx: &mut GroupContext<'_, '_>,
        (member_id, instance_id): (&str, Option<&str>),
        epoch: i32,
        owned: Option<&Partitions<P::Key>>,
    ) -> Result<Sender, GroupError> {
        self.check_size(cx, member_id, instance_id)?;
        if epoch == 0 {
            return self.admit_joining(member_id, instance_id);
        }
        let current = &self.find_member(member_id, instance_id)?.current;
        let has_missed_response = epoch == current.previous_epoch
            && owned.is_some_and(|owned| reconcile::is_subset(owned, &current.assigned));
        if epoch == current.epoch || epoch < current.epoch && has_missed_response {
            return Ok(Sender::Member);
        }
        let relation = if epoch > current.epoch { "greater" } else { "smaller" };
        let reason = format!(
            "The {} group member has a {relation} member epoch ({epoch}) than the one known by the group coordinator \
             ({}). The member must abandon all its partitions and rejoin.",
            P::NAME,
            current.epoch
        );
        fail(ErrorCode::FencedMemberEpoch, reason)
    }

    fn admit_joining(&self, member_id: &str, instance_id: Option<&str>) -> Result<Sender, GroupError> {
        let Some((instance_id, known_id)) = instance_id.and_then(|id| self.instances.get_key_value(id)) else {
            return Ok(Sender::Member);
        };
        let Member { metadata, current, .. } = &self.members[known_id];
        // A static classic member does not announce that it leaves before it returns with a new id.
        if current.epoch == STATIC_LEAVE_EPOCH || P::classic_session_timeout_ms(&metadata.details).is_some() {
            return Ok(Sender::ReturningStatic(known_id.clone()));
        }
        if known_id == member_id {
            return Ok(Sender::Member);
        }
        let reason = format!(
            "Static member {member_id} with instance id {instance_id} cannot join the group because the instance id is \
             owned by {known_id}."
        );
        fail(ErrorCode::UnreleasedInstanceId, reason)
    }

    /// Stores the metadata of member `id`. A returning static member first inherits the state of its previous id.
    pub(in crate::group) fn store_member(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        id: &str,
        sender: &Sender,
        metadata: MemberMetadata<P::Details>,
    ) {
        if let Sender::ReturningStatic(former) = sender {
            self.replace(cx, former, id);
        }
        if self.members.get(id).is_none_or(|member| member.metadata != metadata) {
            self.change(cx, Change::Member(id.to_owned(), metadata));
        }
    }

    /// Transfers a returning static member's state from member id `former` to `id`, without affecting other members.
    fn replace(&mut self, cx: &mut GroupContext<'_, '_>, former: &str, id: &str) {
        let Member { metadata, current, .. } = self.members[former].clone();
        if former != id {
            let target = self.targets.get(former).cloned();
            self.delete_member(cx, former);
            self.change(cx, Change::Member(id.to_owned(), metadata));
            target.into_iter().for_each(|target| self.change(cx, Change::Target(id.to_owned(), target)));
        }
        let next = CurrentAssignment { assigned: current.assigned.clone(), ..Default::default() };
        let next = self.with_epochs(cx, id, &current, next);
        self.change(cx, Change::Current(id.to_owned(), next));
    }

    /// Handles a heartbeat with a negative `epoch`. A static member that intends to return keeps its partitions until
    /// its session expires.
    pub(in crate::group) fn leave(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        (member_id, instance_id): (&str, Option<&str>),
        epoch: i32,
    ) -> Result<(), GroupError> {
        let current = &self.find_member(member_id, instance_id)?.current;
        if epoch == LEAVE_EPOCH {
            self.remove(cx, &[member_id]);
            return Ok(());
        }
        let next = CurrentAssignment {
            epoch: STATIC_LEAVE_EPOCH,
            previous_epoch: current.epoch,
            assigned: current.assigned.clone(),
            ..Default::default()
        };
        self.advance(cx, member_id, next);
        Ok(())
    }

    pub(in crate::group) fn delete_member(&mut self, cx: &mut GroupContext<'_, '_>, id: &str) {
        self.change(cx, Change::CurrentTombstone(id.to_owned()));
        self.change(cx, Change::TargetTombstone(id.to_owned()));
        self.change(cx, Change::MemberTombstone(id.to_owned()));
    }

    /// Removes the members `ids`, which must exist, and bumps the group epoch once.
    pub(in crate::group) fn remove(&mut self, cx: &mut GroupContext<'_, '_>, ids: &[&str]) {
        ids.iter().for_each(|id| self.delete_member(cx, id));
        if !ids.is_empty() && P::on_removed(self, cx) {
            let hash = P::hash(self, cx);
            self.begin_epoch(cx, self.epoch + 1, hash);
        }
    }

    /// Removes the members whose deadline has passed. Those that do not fit into the step stay until the next call.
    pub(crate) fn tick(&mut self, cx: &mut GroupContext<'_, '_>) {
        let now_ms = cx.context.now_ms;
        let expired = self.members.iter().filter(|(_, member)| member.deadline().is_some_and(|at| at <= now_ms));
        let mut bytes = cx.step.size_bytes();
        let fitting = expired.take_while(|(id, member)| {
            let fits = bytes < INCREMENTAL_STEP_BYTES;
            bytes += self.removal_bytes(id, member);
            fits
        });
        let expired = Vec::from_iter(fitting.map(|(id, _)| id.clone()));
        for id in &expired {
            let name = P::NAME;
            tracing::info!(
                group = self.id,
                member = id,
                "session or rebalance timed out; removing the member from the {name} group"
            );
        }
        self.remove(cx, &Vec::from_iter(expired.iter().map(String::as_str)));
    }

    /// Returns the most bytes of tombstones that removing a member writes.
    fn removal_bytes(&self, id: &str, member: &Member<P::Key, P::Details>) -> usize {
        member_keys_bytes(&self.id, id) + P::removal_bytes(&self.id, &member.metadata.details)
    }

    /// Returns the most bytes of tombstones that removing `count` members writes.
    pub(in crate::group) fn max_removal_bytes(&self, count: usize) -> usize {
        let sizes = || self.members.iter().map(|(id, member)| self.removal_bytes(id, member));
        sizes().sum::<usize>().min(count * sizes().max().unwrap_or(0))
    }

    /// Validates an offset commit for `partitions`, each with its topic's name and id. It must come from a member. An
    /// older epoch than the member's current one is accepted if the member has owned all of those partitions since that
    /// epoch, because no other member can have committed for them in between (KIP-1251). A commit without member
    /// information is accepted if the group is empty or the commit is transactional.
    pub(in crate::group) fn check_commit<'t>(
        &self,
        Commit { member_id, instance_id, epoch, is_transactional, supports_epochs }: Commit<'_>,
        mut partitions: impl Iterator<Item = (&'t str, Uuid, i32)>,
    ) -> Result<(), ErrorCode> {
        let is_anonymous = epoch == -1 && member_id.is_empty() && instance_id.is_none();
        if epoch < 0 && self.is_empty() || is_transactional && is_anonymous {
            return Ok(());
        }
        let Member { metadata, current, .. } = self.members.get(member_id).ok_or(ErrorCode::UnknownMemberId)?;
        let is_classic = P::classic_session_timeout_ms(&metadata.details).is_some();
        if !is_transactional && !is_classic && !supports_epochs {
            return Err(ErrorCode::UnsupportedVersion);
        }
        let was_owned = |(name, id, index)| {
            let since = self.protocol.key_of_topic(name, id).and_then(|key| current.assignment_epoch(&key, index));
            since.is_some_and(|since| since <= epoch)
        };
        let is_valid = epoch == current.epoch || epoch < current.epoch && partitions.all(was_owned);
        // Older producers only understand ILLEGAL_GENERATION, on which they abort and continue.
        check_epoch(is_valid, is_classic || !supports_epochs)
    }

    /// Validates an offset fetch. It must come from a member at its current epoch, or carry no member id and epoch.
    pub(crate) fn check_fetch(&self, member_id: Option<&str>, epoch: i32) -> Result<(), ErrorCode> {
        if member_id.is_none() && epoch < 0 {
            return Ok(());
        }
        let member = self.members.get(member_id.unwrap_or_default()).ok_or(ErrorCode::UnknownMemberId)?;
        check_epoch(epoch == member.current.epoch, P::classic_session_timeout_ms(&member.metadata.details).is_some())
    }
}

fn check_epoch(is_valid: bool, expects_generation: bool) -> Result<(), ErrorCode> {
    match (is_valid, expects_generation) {
        (true, _) => Ok(()),
        (false, true) => Err(ErrorCode::IllegalGeneration),
        (false, false) => Err(ErrorCode::StaleMemberEpoch),
    }
}

pub(in crate::group) fn unknown_member<T>(member_id: &str, group: &str) -> Result<T, GroupError> {
    fail(ErrorCode::UnknownMemberId, format!("Member {member_id} is not a member of group {group}."))
}

pub(in crate::group) fn unknown_instance<T>(instance_id: &str) -> Result<T, GroupError> {
    fail(ErrorCode::UnknownMemberId, format!("Instance id {instance_id} is unknown."))
}

pub(in crate::group) fn fenced_instance<T>(
    member_id: &str,
    instance_id: &str,
    known_id: &str,
) -> Result<T, GroupError> {
    let reason = format!("Static member {member_id} with instance id {instance_id} was fenced by member {known_id}.");
    fail(ErrorCode::FencedInstanceId, reason)
}
