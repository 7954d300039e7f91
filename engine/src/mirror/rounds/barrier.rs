//! Decides which records the group offsets of a round must wait for (M14).
//!
//! Any topic may hold the output of any group. A topic that has stopped, is hidden or has no copy therefore blocks the
//! offsets of all groups. Only its proven deletion releases them, or the operator, by deselecting the topic.

use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::MetadataImage;
use engine_metadata::mirrors::Phase;
use engine_storage::log::PartitionId;
use wire::protocol::Uuid;

use super::offsets::SourceOffsets;
use super::own_topic;
use super::survey::Survey;
use super::topics::CopiedTopics;
use crate::mirror::patterns::TopicPatterns;
use crate::mirror::progress::partitions_of;
use crate::mirror::source::SourceMetadata;

/// The facts of one round about the topics.
pub(super) struct Round<'a> {
    pub mirror: &'a str,
    pub image: &'a MetadataImage,
    pub metadata: &'a SourceMetadata,
    pub survey: &'a Survey,
    pub topics: &'a CopiedTopics,
}

#[derive(Default)]
pub(super) struct Barrier {
    /// The local topics that the offsets do not wait for, and that get no offsets.
    pub released: BTreeSet<Uuid>,
    /// False if the end of some partition is unknown, which a later round may learn.
    pub is_complete: bool,
    /// A clause that says why no round can complete until an operator acts.
    pub obstacle: Option<String>,
}

impl Round<'_> {
    pub(super) fn barrier(&self, patterns: &mut TopicPatterns) -> Barrier {
        let Round { mirror, image, metadata, survey, topics } = *self;
        let mut barrier = Barrier { is_complete: true, ..Barrier::default() };
        let mut blocking = None;
        for (id, mirrored) in image.mirrors.topics_of(mirror) {
            let name = &image.topics[&id].name;
            let source = metadata.topics.get(name);
            let is_same = source.is_some_and(|it| it.as_ref().map_or(true, |it| it.is_topic(mirrored.source_id)));
            let has_stopped = image.mirrors.positions_of(id).any(|(_, position)| position.stop.is_some());
            let cause = match source {
                _ if survey.deleted.contains(&id) || mirrored.phase.is_sealed() && !is_same => {
                    barrier.released.insert(id);
                    continue;
                }
                _ if mirrored.phase.is_sealed() => continue,
                None => Some("is hidden from the mirror's user; allow that user Read on it"),
                Some(_) if !is_same => Some("has been created again on the source; `resync` it"),
                Some(_) if has_stopped || survey.diverged.contains(&id) => Some("has stopped; `resync` it"),
                Some(_) => None,
            };
            let count = source.and_then(|it| it.as_ref().ok()).map(|it| it.leaders.len());
            let has_ends = count == Some(image.topics[&id].partitions.len())
                && !survey.unchecked.contains(&id)
                && partitions_of(image, id).all(|id| survey.ends.contains_key(&id));
            if cause.is_some() || !has_ends {
                match patterns.waives(name) {
                    true => drop(barrier.released.insert(id)),
                    false => {
                        barrier.is_complete = false;
                        blocking = blocking.or(cause.map(|cause| format!("the topic {name} {cause}")));
                    }
                }
            }
        }
        if let Some(name) = metadata.topics.keys().find(|name| own_topic(image, mirror, name).is_none()) {
            barrier.is_complete = false;
            let ignored = topics.ignored.get(name).map(|reason| (name, reason)).or(topics.ignored.first_key_value());
            blocking = blocking
                .or(ignored.map(|(name, reason)| format!("the topic {name} has no copy ({reason}); remove the cause")));
        }
        barrier.obstacle =
            blocking.map(|clause| format!("{clause}, or add it to --exclude-topics if no group writes to it"));
        barrier
    }

    /// Returns an error if a topic that has failed over is missing records of the source, which may be the output for
    /// `offsets`. The error has a clause once the topic has its cuts.
    pub(super) fn check_failovers(
        &self,
        patterns: &mut TopicPatterns,
        offsets: &SourceOffsets,
    ) -> Result<(), Option<String>> {
        let Round { mirror, image, survey, .. } = *self;
        let has_failed_over = |phase| matches!(phase, Phase::Sealed { is_failover: true, .. });
        let takes_offsets = |topic| own_topic(image, mirror, topic).is_some_and(|(_, it)| !has_failed_over(it.phase));
        if !offsets.topics().any(takes_offsets) {
            return Ok(());
        }
        let misses_records =
            |(id, end): (&PartitionId, &i64)| match image.mirrors.seal(*id).flatten().and_then(|it| it.cut) {
                Some(cut) => {
                    *end > cut.offset || cut.aborted_transactions > 0 || image.mirrors.position(*id).stop.is_some()
                }
                None => *end > 0,
            };
        for (id, _) in image.mirrors.topics_of(mirror).filter(|(_, it)| has_failed_over(it.phase)) {
            let name = &image.topics[&id].name;
            let has_cuts = image.mirrors.is_writable(id);
            if (!has_cuts || ends_of(&survey.ends, id).any(misses_records)) && !patterns.waives(name) {
                return Err(has_cuts.then(|| {
                    format!(
                        "the topic {name} has failed over and is missing records of the source; fail over the other \
                         topics too, or add it to --exclude-topics if no group needs to write those records again"
                    )
                }));
            }
        }
        Ok(())
    }
}

/// Returns the entries of one topic.
pub(super) fn ends_of<T>(ends: &BTreeMap<PartitionId, T>, topic_id: Uuid) -> impl Iterator<Item = (&PartitionId, &T)> {
    ends.range(PartitionId { topic_id, partition: 0 }..=PartitionId { topic_id, partition: i32::MAX })
}
