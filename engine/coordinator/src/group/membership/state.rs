//! Builds a group's state from its changes, writes it to the log again, and measures it.

use std::sync::Arc;

use engine_runtime::memory::heap::{
    block_bytes, map_bytes, named_bytes, optional_bytes, release_if_empty, shared_bytes, tree_bytes,
};

use super::{Change, ChangeOf, CurrentAssignment, Member, MemberMetadata, Membership, Partitions, Protocol};
use crate::group::GroupContext;
use crate::group::records::member_keys_bytes;
use crate::group::snapshot::ids_after;
use crate::group::subscriptions::{SUBSCRIPTION_BYTES, TopicNames};
use crate::snapshots::SnapshotChunk;
use crate::{Step, Topics};

/// Estimated size of the fixed-length part of a member record, in bytes.
const MEMBER_BYTES: usize = 100;

impl<P: Protocol> Membership<P> {
    /// Applies a change to the in-memory state.
    pub(crate) fn apply(&mut self, change: ChangeOf<P>) {
        match change {
            Change::Group { epoch, hash, empty_since } => {
                self.epoch = epoch;
                self.hash = hash;
                self.epoch_timestamp = empty_since;
            }
            // The coordinator removes the group itself.
            Change::GroupTombstone => {}
            Change::Member(id, metadata) => {
                // A member may return with a different instance id, which releases the former one.
                self.release_instance(&id);
                self.instances.extend(metadata.instance_id.clone().map(|instance| (instance, id.clone())));
                let member = self.members.entry(id).or_default();
                self.subscribed.replace(&member.metadata.subscribed, &metadata.subscribed);
                member.metadata = metadata;
            }
            Change::MemberTombstone(id) => {
                self.set_current(&id, CurrentAssignment::default());
                self.release_instance(&id);
                if let Some(member) = self.members.remove(&id) {
                    self.subscribed.replace(&member.metadata.subscribed, &TopicNames::default());
                }
            }
            Change::TargetEpoch(epoch) => self.assignment_epoch = epoch,
            Change::TargetEpochTombstone => self.assignment_epoch = P::INITIAL_EPOCH,
            Change::Target(id, target) => drop(self.targets.insert(id, target)),
            Change::TargetTombstone(id) => drop(self.targets.remove(&id)),
            Change::Current(id, current) => self.set_current(&id, current),
            Change::CurrentTombstone(id) => self.set_current(&id, CurrentAssignment::default()),
            Change::Specific(change) => P::apply(self, change),
        }
    }

    fn release_instance(&mut self, id: &str) {
        let instance = self.members.get(id).and_then(|member| member.metadata.instance_id.as_ref());
        if let Some(instance) = instance.filter(|it| self.instances.get(*it).is_some_and(|owner| owner == id)) {
            self.instances.remove(instance);
        }
    }

    /// Replaces a member's current assignment and updates the index of partition owners.
    fn set_current(&mut self, id: &str, current: CurrentAssignment<P::Key>) {
        let Some(member) = self.members.get_mut(id) else { return };
        let before = std::mem::replace(&mut member.current, current);
        for (key, partitions) in before.assigned.iter().chain(&before.revoking) {
            let Some(owners) = self.owners.get_mut(key) else { continue };
            for partition in partitions {
                if owners.get(partition).is_some_and(|owner| **owner == *id) {
                    owners.remove(partition);
                }
            }
            if owners.is_empty() {
                self.owners.remove(key);
            }
        }
        let shared = Arc::<str>::from(id);
        let owner = || {
            if planted!(CopiesMemberIdPerPartition) {
                return Arc::from(id);
            }
            shared.clone()
        };
        let owned = member.current.assigned.iter().chain(&member.current.revoking);
        for (key, partitions) in owned.filter(|(key, _)| P::is_exclusive(key)) {
            let owners = self.owners.entry(key.clone()).or_default();
            owners.extend(partitions.iter().map(|partition| (*partition, owner())));
        }
    }

    /// Writes the tombstones that delete an empty group.
    pub(crate) fn write_tombstones(&mut self, cx: &mut GroupContext<'_, '_>) {
        let targets = Vec::from_iter(self.targets.keys().cloned().map(Change::TargetTombstone));
        let own = self.protocol.tombstones().into_iter().map(Change::Specific);
        let last = [Change::TargetEpochTombstone, Change::GroupTombstone];
        own.chain(targets).chain(last).for_each(|change| self.change(cx, change));
    }

    /// Writes the group's state to the log again, so that its older records can be deleted. The records are queued in
    /// `step`: first the group-level ones, then the members in id order.
    ///
    /// A large group takes several calls, because `chunk` limits how much one call writes. Returns the id of the last
    /// member written, to be passed as `after` in the next call. Returns `None` when the group is complete.
    pub(crate) fn write_snapshot(
        &self,
        topics: &dyn Topics,
        after: Option<&str>,
        chunk: &mut SnapshotChunk,
        step: &mut Step,
    ) -> Option<String> {
        let mut push = |chunk: &mut SnapshotChunk, change| chunk.push(step, P::record(&change, &self.id));
        if after.is_none() {
            push(chunk, self.epoch_change(topics));
            push(chunk, Change::TargetEpoch(self.assignment_epoch));
            self.protocol.snapshot().into_iter().for_each(|change| push(chunk, Change::Specific(change)));
        }
        let mut last = after;
        for id in ids_after(&self.members, &self.targets, after) {
            if chunk.is_full() {
                return Some(last.unwrap_or_default().to_owned());
            }
            chunk.count_visit();
            if let Some(Member { metadata, current, .. }) = self.members.get(id) {
                push(chunk, Change::Member(id.to_owned(), metadata.clone()));
                push(chunk, Change::Current(id.to_owned(), current.clone()));
            }
            if let Some(target) = self.targets.get(id) {
                push(chunk, Change::Target(id.to_owned(), target.clone()));
            }
            last = Some(id);
        }
        None
    }

    /// Estimates the size of `partitions` in a record, in bytes.
    pub(super) fn encoded_bytes(partitions: &Partitions<P::Key>) -> usize {
        partitions.iter().map(|(key, indexes)| 20 + P::key_len(key) + 4 * indexes.len()).sum()
    }

    /// Returns the estimated size of the group's records, in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        let members = self.members.values().map(|Member { metadata, current, .. }| {
            let MemberMetadata { instance_id, rack_id, client, subscribed, .. } = metadata;
            [instance_id, rack_id]
                .into_iter()
                .flatten()
                .chain([&client.id, &client.host])
                .map(String::len)
                .sum::<usize>()
                + subscribed.record_bytes()
                + Self::encoded_bytes(&current.assigned)
                + Self::encoded_bytes(&current.revoking)
                + current.assignment_epochs.values().map(|epochs| 8 * epochs.len()).sum::<usize>()
                + 3 * (self.id.len() + MEMBER_BYTES)
        });
        let targets = self.targets.values().map(Self::encoded_bytes);
        (members.chain(targets).sum::<usize>() + P::record_bytes(self) + MEMBER_BYTES) as u64
    }

    /// Frees the group's empty maps, and returns an upper limit on its memory use in bytes, excluding the group id.
    pub(in crate::group) fn measure(&mut self) -> usize {
        release_if_empty(&mut self.members);
        release_if_empty(&mut self.instances);
        release_if_empty(&mut self.targets);
        release_if_empty(&mut self.owners);
        let key_bytes = |key: &P::Key| if P::key_len(key) == 0 { 0 } else { shared_bytes(P::key_len(key)) };
        let partitions_bytes = |all: &Partitions<P::Key>| {
            map_bytes(all) + all.iter().map(|(key, it)| key_bytes(key) + tree_bytes::<i32, ()>(it.len())).sum::<usize>()
        };
        let member_bytes = |Member { metadata, current, .. }: &Member<P::Key, P::Details>| {
            optional_bytes(&metadata.instance_id)
                + optional_bytes(&metadata.rack_id)
                + metadata.client.memory_bytes()
                + metadata.subscribed.memory_bytes()
                + metadata.subscribed.len() * SUBSCRIPTION_BYTES
                + partitions_bytes(&current.assigned)
                + partitions_bytes(&current.revoking)
                + map_bytes(&current.assignment_epochs)
                + current.assignment_epochs.iter().map(|(key, it)| key_bytes(key) + map_bytes(it)).sum::<usize>()
        };
        // `owners` holds one more copy of each member's id.
        let ids = self.members.keys().map(|id| shared_bytes(id.len()) + member_keys_bytes(&self.id, id));
        let common = named_bytes(&self.members, member_bytes)
            + ids.sum::<usize>()
            + self.subscribed.memory_bytes()
            + named_bytes(&self.instances, |id| block_bytes(id.capacity()))
            + named_bytes(&self.targets, partitions_bytes)
            + map_bytes(&self.owners)
            + self.owners.iter().map(|(key, it)| key_bytes(key) + map_bytes(it)).sum::<usize>();
        common + P::measure(self)
    }
}
