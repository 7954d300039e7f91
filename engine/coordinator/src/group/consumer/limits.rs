//! The memory use of a consumer group, and the limits on its subscriptions.

use engine_runtime::memory::heap::{named_bytes, optional_bytes, release_if_empty};
use wire::protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;

use super::{ConsumerDetails, ConsumerGroup, GroupError, Member, MemberMetadata};
use crate::group::Client;
use crate::group::membership::MemberState;
use crate::group::memory::protocols_memory;
use crate::group::subscriptions::TopicNames;

impl ConsumerGroup {
    /// Returns an upper limit on the memory of the regexes and of the members' details, in bytes.
    pub(super) fn measure_details(&mut self) -> usize {
        release_if_empty(&mut self.protocol.regexes);
        let members = self.members.values().map(|member| {
            let ConsumerDetails { regex, assignor, classic } = &member.metadata.details;
            // The assignors need an index for each topic that a member's regex matches.
            self.matched_by(regex.as_deref()).map_or(0, |topics| topics.len() * size_of::<usize>())
                + optional_bytes(regex)
                + optional_bytes(assignor)
                + classic.as_ref().map_or(0, |classic| protocols_memory(&classic.protocols))
        });
        let regexes = self.protocol.regexes.iter().map(|(regex, entry)| entry.memory_bytes(&self.id, regex));
        members.chain(regexes).sum::<usize>() + named_bytes(&self.protocol.regexes, |_| 0)
    }

    /// Returns true if the heartbeat only extends the session of a member that has reached its target.
    pub(in crate::group) fn is_keep_alive(&self, request: &ConsumerGroupHeartbeatRequest<'_>, client: &Client) -> bool {
        let Some(Member { metadata, current, .. }) = self.members.get(&*request.member_id) else { return false };
        let texts = [&request.rack_id, &request.subscribed_topic_regex, &request.server_assignor];
        let regex = metadata.details.regex.as_ref().and_then(|regex| self.protocol.regexes.get(regex));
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
        let regex = after.details.regex.as_deref();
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
            let own = member.details.regex.as_deref();
            let by_regex = if own == regex { Some(matched) } else { self.matched_by(own) };
            member.subscribed.len() + by_regex.map_or(0, TopicNames::len)
        };
        members.map(count).sum()
    }
}
