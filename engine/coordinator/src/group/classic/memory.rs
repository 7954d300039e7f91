//! The memory use of a classic group.

use engine_runtime::memory::heap::{map_bytes, optional_bytes, release_if_empty, shared_bytes, tree_bytes};

use super::ClassicGroup;

impl ClassicGroup {
    /// Frees the group's empty maps, and returns an upper limit on its memory use in bytes, excluding the group id.
    ///
    /// A timer can end the join phase, and cannot be refused. The result therefore already covers what that adds: the
    /// ids of the members that must sync, the parsed subscriptions and the responses.
    pub(in crate::group) fn measure(&mut self) -> usize {
        release_if_empty(&mut self.instances);
        if self.pending_syncs.is_empty() {
            self.pending_syncs.clear();
        }
        let totals = self.members.totals();
        let type_bytes = optional_bytes(&self.protocol_type);
        let sync_bytes = tree_bytes::<String, ()>(self.members.len()) + totals.id_bytes;
        let recorded_bytes = self.recorded.as_ref().map_or(0, |recorded| shared_bytes(recorded.len()));
        let subscribed_bytes = self.subscribed.as_ref().map_or(0, |topics| topics.memory_bytes());
        self.members.memory_bytes()
            + self.members.len() * type_bytes
            + map_bytes(&self.instances)
            + self.pending_joins.memory_bytes()
            + sync_bytes
            + (recorded_bytes + subscribed_bytes).max(totals.record_bytes)
            + type_bytes
            + optional_bytes(&self.protocol)
            + optional_bytes(&self.leader)
    }
}
