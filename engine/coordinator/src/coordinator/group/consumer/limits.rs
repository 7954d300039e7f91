//! The memory use of a consumer group, and the limits on its subscriptions and steps.

use super::{ConsumerGroup, CurrentAssignment, GroupError, Member, MemberMetadata, MemberState};
use crate::coordinator::group::Client;
use crate::coordinator::group::memory::{assignment_memory, protocols_memory};
use crate::coordinator::group::records::member_keys_bytes;
use crate::coordinator::group::subscriptions::{SUBSCRIPTION_BYTES, TopicNames};
use crate::memory::heap::{block_bytes, map_bytes, named_bytes, optional_bytes, release_if_empty, shared_bytes};
use crate::protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;

impl ConsumerGroup {
    /// Frees the group's empty maps, and returns an upper limit on its memory use in bytes, excluding the group id.
    pub(in crate::coordinator::group) fn measure(&mut self) -> usize {
        release_if_empty(&mut self.members);
        release_if_empty(&mut self.instances);
        release_if_empty(&mut self.targets);
        release_if_empty(&mut self.owners);
        release_if_empty(&mut self.regexes);
        // `owners` holds one more copy of each member's id.
        let ids = self.members.keys().map(|id| shared_bytes(id.len()) + member_keys_bytes(&self.id, id));
        // The assignors need an index for each topic that a member's regex matches.
        let matched = self.members.values().filter_map(|member| self.matched_by(member.metadata.regex.as_deref()));
        named_bytes(&self.members, |member| member.metadata.memory_bytes() + member.current.memory_bytes())
            + ids.sum::<usize>()
            + matched.map(|topics| topics.len() * size_of::<usize>()).sum::<usize>()
            + self.subscribed.memory_bytes()
            + named_bytes(&self.instances, |id| block_bytes(id.capacity()))
            + named_bytes(&self.targets, assignment_memory)
            + map_bytes(&self.owners)
            + self.owners.values().map(map_bytes).sum::<usize>()
            + named_bytes(&self.regexes, |_| 0)
            + self.regexes.iter().map(|(regex, entry)| entry.memory_bytes(&self.id, regex)).sum::<usize>()
    }

    /// Returns true if the heartbeat only extends the session of a member that has reached its target.
    pub(in crate::coordinator::group) fn is_keep_alive(
        &self,
        request: &ConsumerGroupHeartbeatRequest<'_>,
        client: &Client,
    ) -> bool {
        let Some(Member { metadata, current, .. }) = self.members.get(&*request.member_id) else { return false };
        let texts = [&request.rack_id, &request.subscribed_topic_regex, &request.server_assignor];
        let regex = metadata.regex.as_ref().and_then(|regex| self.regexes.get(regex));
        request.member_epoch > 0
            && request.subscribed_topic_names.is_none()
            && texts.iter().all(|text| text.is_none())
            && metadata.client == *client
            && regex.is_none_or(|entry| !entry.has_finished_refresh())
            && !self.topics_changed
            && current.state == MemberState::Stable
            && current.epoch == self.epoch
    }

    /// Checks the group's limits for the case that member `id` gets the subscription in `after`. `resolved` holds the
    /// topics that match its regex, if they were just looked up.
    ///
    /// # Errors
    /// GROUP_MAX_SIZE_REACHED.
    pub(super) fn check_subscription(
        &self,
        id: &str,
        after: &MemberMetadata,
        resolved: Option<&TopicNames>,
    ) -> Result<(), GroupError> {
        let none = TopicNames::default();
        let regex = after.regex.as_deref();
        let matched = resolved.or(self.matched_by(regex)).unwrap_or(&none);
        let others = self.members.iter().filter(|(other, _)| *other != id).map(|(_, member)| &member.metadata);
        let subscriptions = self.count_subscriptions(others.chain([after]), regex, matched);
        self.subscribed.check_limits(&[&*after.subscribed, matched], subscriptions)
    }

    /// Checks the group's limits for the case that `regex` now matches the topics in `matched`.
    ///
    /// # Errors
    /// GROUP_MAX_SIZE_REACHED.
    pub(super) fn check_matched(&self, regex: &str, matched: &TopicNames) -> Result<(), GroupError> {
        let members = self.members.values().map(|member| &member.metadata);
        self.subscribed.check_limits(&[matched], self.count_subscriptions(members, Some(regex), matched))
    }

    /// Returns the number of pairs of a member and a subscribed topic, if `regex` matches the topics in `matched`.
    fn count_subscriptions<'m>(
        &self,
        members: impl Iterator<Item = &'m MemberMetadata>,
        regex: Option<&str>,
        matched: &TopicNames,
    ) -> usize {
        let count = |member: &MemberMetadata| {
            let own = member.regex.as_deref();
            let by_regex = if own == regex { Some(matched) } else { self.matched_by(own) };
            member.subscribed.len() + by_regex.map_or(0, TopicNames::len)
        };
        members.map(count).sum()
    }

    /// Returns the most bytes of tombstones that removing a member writes.
    pub(super) fn removal_bytes(&self, id: &str, member: &Member) -> usize {
        let regex = member.metadata.regex.as_ref();
        member_keys_bytes(&self.id, id) + regex.map_or(0, |regex| member_keys_bytes(&self.id, regex) / 3)
    }

    /// Returns the most bytes of tombstones that removing `count` members writes.
    pub(in crate::coordinator::group) fn max_removal_bytes(&self, count: usize) -> usize {
        let sizes = || self.members.iter().map(|(id, member)| self.removal_bytes(id, member));
        sizes().sum::<usize>().min(count * sizes().max().unwrap_or(0))
    }
}

impl MemberMetadata {
    fn memory_bytes(&self) -> usize {
        let texts = [&self.instance_id, &self.rack_id, &self.regex, &self.assignor];
        texts.into_iter().map(optional_bytes).sum::<usize>()
            + self.client.memory_bytes()
            + self.subscribed.memory_bytes()
            + self.subscribed.len() * SUBSCRIPTION_BYTES
            + self.classic.as_ref().map_or(0, |classic| protocols_memory(&classic.protocols))
    }
}

impl CurrentAssignment {
    fn memory_bytes(&self) -> usize {
        assignment_memory(&self.assigned)
            + assignment_memory(&self.revoking)
            + map_bytes(&self.assignment_epochs)
            + self.assignment_epochs.values().map(map_bytes).sum::<usize>()
    }
}
