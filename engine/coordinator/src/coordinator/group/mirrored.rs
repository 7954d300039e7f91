//! Stores the offsets that a mirror has copied from a group of another cluster (mirroring M15).
//!
//! Invariant: a copied offset never replaces one that a client of this cluster has committed since the topic became a
//! copy, nor one from a later round.

use std::num::NonZeroU64;

use engine_runtime::link::field::fields;
use wire::protocol::{ErrorCode, Uuid};

use super::{Group, GroupCoordinator, GroupReply};
use crate::coordinator::offsets::{CommittedOffset, FetchedOffset, record_bytes};
use crate::coordinator::{Context, Reply, Step};

/// Some offsets of one group in one topic, as one round has read them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirroredOffsets {
    /// The group id.
    pub group: String,
    /// The name of the topic.
    pub topic: String,
    /// The id of the local topic.
    pub topic_id: Uuid,
    /// When the topic became a copy, in milliseconds since the Unix epoch. Older commits are replaced.
    pub since_ms: i64,
    /// The mirror's term, at least 1.
    pub term: u32,
    /// The number of the round within the term.
    pub round: u32,
    /// The partition index, the offset and the metadata. A negative offset is one that the source has removed.
    pub offsets: Vec<(i32, i64, String)>,
}
fields!(MirroredOffsets { group, topic, topic_id, since_ms, term, round, offsets });

impl GroupCoordinator {
    /// Replies with [`GroupReply::MirrorOffsets`], or with an error if nothing could be stored.
    pub(super) fn mirror_offsets(
        &mut self,
        context: &Context<'_>,
        step: &mut Step,
        request: &MirroredOffsets,
    ) -> Reply {
        let stored = self.store_mirrored(context, step, request);
        self.remove_if_unused(&request.group);
        stored.map_or_else(Reply::Rejected, |is_in_use| GroupReply::MirrorOffsets { is_in_use }.into())
    }

    /// Returns true if the group is in use on this cluster, so that some offsets were left out.
    fn store_mirrored(
        &mut self,
        context: &Context<'_>,
        step: &mut Step,
        request: &MirroredOffsets,
    ) -> Result<bool, ErrorCode> {
        let MirroredOffsets { group, topic, topic_id, since_ms, term, round, offsets } = request;
        context.topics.get(topic).filter(|it| it.id == *topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        let version = NonZeroU64::new(u64::from(*term) << 32 | u64::from(*round)).ok_or(ErrorCode::InvalidRequest)?;
        match self.groups.get(group) {
            Some(existing) if matches!(existing, Group::Share(_)) || !existing.is_empty() => return Ok(true),
            Some(_) => {}
            None => self.create_simple_group(group, -1, true)?,
        }
        let mut is_in_use = false;
        let mut needs_record = |(partition, offset, metadata): &&(i32, i64, String)| {
            let present = match self.offsets.fetch(group, topic, *partition, true) {
                FetchedOffset::Absent => return *offset >= 0,
                FetchedOffset::Committed(it) if it.commit_timestamp < *since_ms => return true,
                FetchedOffset::Committed(_) if planted!(MirrorOverwritesCommit) => return true,
                FetchedOffset::Committed(present) => present.mirror_version.map(|stored| (present, stored)),
                FetchedOffset::Unstable => None,
            };
            is_in_use |= present.is_none();
            // An unchanged offset still needs the new term, which shuts out the late requests of the old one.
            present.is_some_and(|(present, stored)| {
                let has_changed = present.offset != *offset || present.metadata != *metadata;
                stored < version && (has_changed || stored.get() >> 32 < u64::from(*term))
            })
        };
        let changed = Vec::from_iter(offsets.iter().filter(&mut needs_record));
        let sizes = || changed.iter().map(|(partition, _, metadata)| (&**topic, *partition, metadata.len()));
        let lengths = || sizes().map(|(_, _, len)| record_bytes(group, topic, len));
        if lengths().any(|len| len > context.max_record_bytes) || lengths().sum::<usize>() > context.max_step_bytes() {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        let has_additions = changed.iter().any(|(_, offset, _)| *offset >= 0);
        if has_additions && self.offsets.growth(group, sizes(), false) > context.memory_left {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        for (partition, offset, metadata) in changed {
            if *offset < 0 {
                self.offsets.remove(group, topic, *partition, step);
                continue;
            }
            let committed = CommittedOffset {
                topic_id: Some(*topic_id),
                offset: *offset,
                leader_epoch: -1,
                metadata: metadata.clone(),
                // The clock of this broker may be behind that of the mirror's.
                commit_timestamp: context.wall_clock_ms.max(*since_ms),
                expire_timestamp: None,
                mirror_version: Some(version),
            };
            self.offsets.commit(group, topic, *partition, committed, None, step);
        }
        Ok(is_in_use)
    }
}
