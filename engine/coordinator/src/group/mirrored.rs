//! Stores the offsets that a mirror has copied from a group of another cluster (mirroring M15).
//!
//! Invariants: a copied offset never replaces one that a client of this cluster has committed since the topic became a
//! copy, nor one from a later round. Once a group has *moved*, by a member or by such a commit, none of its offsets is
//! removed or rewound.

use std::num::NonZeroU64;

use engine_runtime::link::field::fields;
use wire::protocol::{ErrorCode, Uuid};

use super::{Group, GroupCoordinator, GroupReply};
use crate::offsets::{CommittedOffset, FetchedOffset, record_bytes};
use crate::{Context, Reply, Step};

/// The version of a copied offset whose group has moved. The mark outlasts the group's members and commits. No round
/// has a later version, so the comparison of versions alone protects such an offset.
const MOVED: NonZeroU64 = NonZeroU64::MAX;

/// The last search for a group's own commits. The requests of one round for one group arrive together.
#[derive(Debug)]
pub(super) struct CommitSearch {
    group: String,
    version: NonZeroU64,
    /// The result of `Offsets::last_own_commit_ms`.
    last_commit_ms: Option<i64>,
}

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
        let has_members = match self.groups.get(group) {
            Some(Group::Share(_)) => return Ok(true),
            Some(existing) => !existing.is_empty(),
            None => self.create_simple_group(group, -1, true).map(|()| false)?,
        };
        let has_moved = has_members || self.has_own_commit(request, version);
        let mut is_in_use = has_moved;
        let mut changed = Vec::new();
        for (partition, offset, metadata) in offsets {
            let copied = (*partition, *offset, metadata.clone(), if has_moved { MOVED } else { version });
            let present = match self.offsets.fetch(group, topic, *partition, true) {
                FetchedOffset::Absent => {
                    changed.extend((*offset >= 0 && !has_members).then_some(copied));
                    continue;
                }
                FetchedOffset::Committed(present) => present,
                FetchedOffset::Unstable => continue,
            };
            let mut is_obsolete = present.commit_timestamp < *since_ms;
            if planted!(MirrorOverwritesCommit) {
                is_obsolete = true;
            }
            changed.extend(match present.mirror_version {
                _ if is_obsolete => (!has_members).then_some(copied),
                None => None,
                Some(stored) if has_moved || stored == MOVED => {
                    is_in_use = true;
                    match *offset > present.offset && !has_members {
                        true => Some((*partition, *offset, metadata.clone(), MOVED)),
                        false => {
                            (stored != MOVED).then(|| (*partition, present.offset, present.metadata.clone(), MOVED))
                        }
                    }
                }
                // An unchanged offset still needs the new term, which shuts out the late requests of the old one.
                Some(stored) => {
                    let has_changed = present.offset != *offset || present.metadata != *metadata;
                    (stored < version && (has_changed || stored.get() >> 32 < u64::from(*term))).then_some(copied)
                }
            });
        }
        let sizes = || changed.iter().map(|(partition, _, metadata, _)| (&**topic, *partition, metadata.len()));
        let lengths = || sizes().map(|(_, _, len)| record_bytes(group, topic, len));
        if lengths().any(|len| len > context.max_record_bytes) || lengths().sum::<usize>() > context.max_step_bytes() {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        let has_additions = changed.iter().any(|(_, offset, ..)| *offset >= 0);
        if has_additions && self.offsets.growth(group, sizes(), false) > context.memory_left {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        for (partition, offset, metadata, version) in changed {
            if offset < 0 {
                self.offsets.remove(group, topic, partition, step);
                continue;
            }
            let committed = CommittedOffset {
                topic_id: Some(*topic_id),
                offset,
                leader_epoch: -1,
                metadata,
                // The clock of this broker may be behind that of the mirror's.
                commit_timestamp: context.wall_clock_ms.max(*since_ms),
                expire_timestamp: None,
                mirror_version: Some(version),
            };
            self.offsets.commit(group, topic, partition, committed, None, step);
        }
        Ok(is_in_use)
    }

    /// Returns true if a client has committed any offset of the group since the topic of `request` became a copy.
    ///
    /// The search visits all offsets of the group. It runs once per round, and before a removal or a rewind.
    fn has_own_commit(&mut self, request: &MirroredOffsets, version: NonZeroU64) -> bool {
        let MirroredOffsets { group, topic, since_ms, offsets, .. } = request;
        let goes_back = offsets.iter().any(|(partition, offset, _)| {
            matches!(self.offsets.fetch(group, topic, *partition, false), FetchedOffset::Committed(it) if *offset < it.offset)
        });
        self.commit_search.take_if(|it| goes_back || it.version != version || it.group != *group);
        let search = self.commit_search.get_or_insert_with(|| CommitSearch {
            group: group.clone(),
            version,
            last_commit_ms: self.offsets.last_own_commit_ms(group),
        });
        search.last_commit_ms >= Some(*since_ms)
    }
}
