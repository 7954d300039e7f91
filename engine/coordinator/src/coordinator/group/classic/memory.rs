//! The memory use of a classic group.

use engine_runtime::memory::heap::{
    block_bytes, named_bytes, optional_bytes, release_if_empty, shared_bytes, tree_bytes,
};

use super::{ClassicGroup, Member, member_bytes};
use crate::coordinator::group::memory::protocols_memory;

impl ClassicGroup {
    /// Frees the group's empty maps, and returns an upper limit on its memory use in bytes, excluding the group id.
    ///
    /// A timer can end the join phase, and cannot be refused. The result therefore already covers what that adds: the
    /// ids of the members that must sync, the parsed subscriptions and the responses.
    pub(in crate::coordinator::group) fn measure(&mut self) -> usize {
        release_if_empty(&mut self.members);
        release_if_empty(&mut self.instances);
        release_if_empty(&mut self.pending_joins);
        if self.pending_syncs.is_empty() {
            self.pending_syncs.clear();
        }
        let type_bytes = optional_bytes(&self.protocol_type);
        let sync_ids = self.members.keys().map(|id| block_bytes(id.len()));
        let sync_bytes = tree_bytes::<String, ()>(self.members.len()) + sync_ids.sum::<usize>();
        let next_record = self.members.iter().map(|(id, member)| member.record_bytes(id));
        let recorded_bytes = self.recorded.as_ref().map_or(0, |recorded| shared_bytes(recorded.len()));
        let subscribed_bytes = self.subscribed.as_ref().map_or(0, |topics| topics.memory_bytes());
        named_bytes(&self.members, |member| member.memory_bytes() + type_bytes)
            + named_bytes(&self.instances, |id| block_bytes(id.capacity()))
            + named_bytes(&self.pending_joins, |_| 0)
            + sync_bytes
            + (recorded_bytes + subscribed_bytes).max(next_record.sum())
            + type_bytes
            + optional_bytes(&self.protocol)
            + optional_bytes(&self.leader)
    }
}

impl Member {
    fn memory_bytes(&self) -> usize {
        optional_bytes(&self.instance_id)
            + self.client.memory_bytes()
            + protocols_memory(&self.protocols)
            + shared_bytes(self.assignment.len())
    }

    /// Returns the most bytes that the member takes in the group's record, whichever protocol is selected.
    fn record_bytes(&self, id: &str) -> usize {
        let metadata = self.protocols.iter().map(|(_, metadata)| metadata.len()).max().unwrap_or(0);
        member_bytes(id, self.instance_id.as_deref(), &self.client) + metadata + self.assignment.len()
    }
}
