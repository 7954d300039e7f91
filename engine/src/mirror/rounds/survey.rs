//! Compares the source with the copies, before a round takes anything from it (M26).
//!
//! A leader checks the history of its own partition before it copies records (M10). ACLs, configs and group offsets
//! have no history of their own, so the partitions vouch for them. The source is *damaged* in three cases:
//!
//! - A topic is gone or has another id, and no topic is left from the time before. The source was then rebuilt.
//! - A partition is missing, or has fewer records than its copy, other records, or an older leader epoch. The source
//!   may then have been restored from a backup.
//! - Its metadata log has stepped back, which [`super::history`] detects.
//!
//! Invariant: the local offsets are taken before the source's, because they follow the source's.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine_client::metadata::{EARLIEST, LATEST};
use engine_metadata::MetadataImage;
use engine_metadata::mirrors::StopReason;
use engine_runtime::io::{Instant, YieldBudget};
use engine_storage::log::PartitionId;
use engine_storage::shard::message::MirrorProgress;
use wire::protocol::Uuid;

use super::brokers::{Lookup, SourceBrokers};
use super::history::{Verdict, describe_step_back};
use super::topics::LOST_SOURCE;
use super::{Runner, copied_partitions};
use crate::mirror::partition::continues;
use crate::mirror::patterns::TopicPatterns;
use crate::mirror::progress::{self, partitions_of};
use crate::mirror::source::{SourceMetadata, describe};

/// How long ACLs and configs wait for a partition that cannot be compared. A restored source has its old ACLs before
/// it has leaders, but a partition that stays offline must not delay a revocation.
const MAX_UNCHECKED_TIME: Duration = Duration::from_secs(30);
/// The most partitions that only the source has, and whose ends a round reads.
const MAX_MISSING_PARTITIONS: usize = 1_000;

/// The changes that a round may take from the source, besides the records that the leaders check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Trust {
    #[default]
    Everything,
    /// Only new topics and partitions.
    Additions,
    Nothing,
}

/// The state of the source's topics in one round.
#[derive(Default)]
pub(super) struct Survey {
    pub trust: Trust,
    /// A clause that says how the source is damaged, with the remedy.
    pub damage: Option<String>,
    /// A clause that says why the source's metadata log could not be compared in this round.
    pub history_problem: Option<String>,
    /// The local topics with a partition whose history the source does not continue.
    pub diverged: BTreeSet<Uuid>,
    /// The local topics that no broker of the source has.
    pub deleted: BTreeSet<Uuid>,
    /// A selected topic that has vanished from the source while it was copied. A deletion looks like a restore from
    /// before the topic's creation, so the source's ACLs may be old.
    pub vanished: Option<String>,
    /// The source's high watermarks, also of partitions that the local topic does not have.
    pub ends: BTreeMap<PartitionId, i64>,
    /// The source's log start offsets.
    pub starts: BTreeMap<PartitionId, i64>,
    /// The local topics with a partition that could not be compared with the source.
    pub unchecked: BTreeSet<Uuid>,
}

impl Survey {
    /// Adds the result for the metadata log of the source of `mirror`.
    pub(super) fn add_history(&mut self, mirror: &str, verdict: Verdict) {
        if planted!(MirrorTrustsDamagedSource) {
            return;
        }
        match verdict {
            Verdict::Continues => return,
            Verdict::SteppedBack => _ = self.damage.get_or_insert_with(|| describe_step_back(mirror)),
            Verdict::Unknown(problem) => self.history_problem = Some(problem),
        }
        if self.trust == Trust::Everything {
            self.trust = Trust::Additions;
        }
    }

    /// Returns true if the round's group offsets and log starts may be taken.
    pub(super) fn is_intact(&self) -> bool {
        self.damage.is_none() && self.history_problem.is_none()
    }
}

/// Returns true if a partition of the topic has stopped for one of these reasons.
pub(in crate::mirror) fn has_stop(image: &MetadataImage, topic_id: Uuid, reasons: &[StopReason]) -> bool {
    let mut stops = image.mirrors.positions_of(topic_id).filter_map(|(_, position)| position.stop.as_ref());
    stops.any(|stop| reasons.contains(&stop.reason))
}

/// Returns true if a copy starts after its source, although it had the records in between or should have them.
pub(super) fn has_deleted_records(image: &MetadataImage, id: PartitionId, start: i64, source_start: i64) -> bool {
    let position = image.mirrors.position(id);
    position.attachment.is_none() && start > source_start.max(position.skipped_end)
}

/// The knowledge that the surveys of one runner share.
#[derive(Default)]
pub(super) struct Surveyor {
    /// See [`SourceMetadata::sampled_ids`]. They are from the last survey of a source that was not rebuilt.
    known_ids: BTreeSet<Uuid>,
    /// The partitions that their leaders have compared with the source (M10), since it last failed to serve them. A
    /// restored source can repeat a leader epoch, so only a leader's comparison of the last batch tells it apart.
    verified: BTreeSet<PartitionId>,
    /// Since when every survey has had a partition that it could not compare.
    unchecked_since: Option<Instant>,
}

impl Surveyor {
    /// Notes that a round has not reached the source, which may come back with another history.
    pub(super) fn on_silence(&mut self) {
        self.verified.clear();
        self.unchecked_since = None;
    }

    pub(super) async fn survey(
        &mut self,
        runner: &Runner,
        brokers: &mut SourceBrokers,
        patterns: &mut TopicPatterns,
        metadata: &SourceMetadata,
        problems: &mut Vec<String>,
    ) -> Survey {
        let mirroring = &runner.mirroring;
        let before = mirroring.image();
        let copying = before.mirrors.topics_of(&runner.name).filter(|(_, topic)| !topic.phase.is_sealed());
        let progress = progress::ask(mirroring, &before, copying.flat_map(|(id, _)| partitions_of(&before, id))).await;
        let image = mirroring.image();
        let yield_budget = YieldBudget::new(mirroring.io());
        let mut survey = Survey::default();
        let mut lookups = Vec::new();
        let mut missing_partitions = 0;
        let mut absent = BTreeSet::new();
        let mut lost = None;
        let mut has_old_topic = !self.known_ids.is_disjoint(&metadata.sampled_ids);
        for (id, mirrored) in image.mirrors.topics_of(&runner.name) {
            let topic = &image.topics[&id];
            yield_budget.spend(1 + topic.partitions.len() / 16).await;
            match metadata.topics.get(&topic.name) {
                Some(Ok(source)) if source.is_topic(mirrored.source_id) => {
                    has_old_topic = true;
                    let copies = copied_partitions(&image, id);
                    survey.diverged.extend((source.leaders.len() < copies).then_some(id));
                    let missing = source.leaders.len().saturating_sub(copies);
                    let missing = missing.min(MAX_MISSING_PARTITIONS - missing_partitions);
                    missing_partitions += missing;
                    lookups.extend(Lookup::of_source(&image, id, source).take(copies + missing));
                }
                Some(Err(_)) => drop(survey.unchecked.insert(id)),
                found => {
                    absent.extend(found.is_none().then_some(topic.name.as_str()));
                    if !patterns.waives(&topic.name) {
                        lost = lost.or(Some(&topic.name));
                        if !mirrored.phase.is_sealed() || has_stop(&image, id, &LOST_SOURCE) {
                            survey.vanished.get_or_insert_with(|| topic.name.clone());
                        }
                    }
                }
            }
            // The failover of one topic keeps its records. It does not accept the source's ACLs and configs.
            if has_stop(&image, id, &[StopReason::Diverged]) {
                survey.diverged.insert(id);
            }
        }
        survey.deleted = brokers.confirm_deletions(absent).await.into_iter().map(|name| image.names[name]).collect();
        compare(&image, brokers, &lookups, (&progress, &mut self.verified), &mut survey, problems).await;

        let now = mirroring.io().now();
        self.unchecked_since = (!survey.unchecked.is_empty()).then(|| self.unchecked_since.unwrap_or(now));
        let mut diverged = survey.diverged.iter().map(|id| &image.topics[id].name);
        (survey.trust, survey.damage) = match lost.filter(|_| !has_old_topic) {
            Some(name) => (Trust::Nothing, Some(describe_rebuild(name))),
            None => match diverged.find(|name| !patterns.waives(name)) {
                Some(name) => (Trust::Additions, Some(describe_divergence(name))),
                None if self.unchecked_since.is_some_and(|since| now.since(since) < MAX_UNCHECKED_TIME) => {
                    (Trust::Additions, None)
                }
                None => (Trust::Everything, None),
            },
        };
        if planted!(MirrorTrustsDamagedSource) {
            survey.trust = Trust::Everything;
            survey.damage = None;
        }
        if survey.trust != Trust::Nothing {
            self.known_ids.clone_from(&metadata.sampled_ids);
        }
        survey
    }
}

fn describe_rebuild(topic: &str) -> String {
    format!(
        "nothing is copied, because the source has lost {topic} and no other topic is known to be from that time, \
         as after a restart on empty disks; keep this cluster's data with `failover`, or accept the source's new state \
         with `resync` or --exclude-topics"
    )
}

fn describe_divergence(topic: &str) -> String {
    format!(
        "no ACLs, configs or group offsets are copied, because the source has lost records of {topic} that this cluster \
         has, as after a restore or an unclean election; keep this cluster's state with `failover` for all topics, or \
         accept the source's with `resync` or --exclude-topics"
    )
}

/// Reads the source's offsets of `lookups` into `survey`, and compares them with the local ones.
async fn compare(
    image: &MetadataImage,
    brokers: &mut SourceBrokers,
    lookups: &[Lookup<'_>],
    (progress, verified): (&BTreeMap<PartitionId, MirrorProgress>, &mut BTreeSet<PartitionId>),
    survey: &mut Survey,
    problems: &mut Vec<String>,
) {
    let (ends, error) = brokers.list_offsets(lookups, LATEST, false).await;
    let (starts, _) = brokers.list_offsets(lookups, EARLIEST, false).await;
    let is_following =
        |it: &&Lookup<'_>| image.has_partition(it.id.topic_id, it.id.partition) && image.mirrors.is_following(it.id);
    let offline = lookups.iter().filter(is_following).find(|it| !ends.contains_key(&it.id));
    problems.extend(offline.map(|it| {
        let reason = error.map_or("it has no leader".to_owned(), |error| describe(&error));
        format!("cannot read the source's end of {}-{}: {reason}", it.topic, it.id.partition)
    }));
    // The first step of M10, for the partitions whose leaders have not taken it in the source's current epoch.
    let mut epoch_checks = Vec::new();
    verified.retain(|id| ends.contains_key(id));
    for lookup in lookups.iter().filter(is_following) {
        match progress.get(&lookup.id).filter(|_| ends.contains_key(&lookup.id)) {
            None => drop(survey.unchecked.insert(lookup.id.topic_id)),
            Some(local) if local.checked_epoch == Some(lookup.leader.1) => drop(verified.insert(lookup.id)),
            Some(local) if local.committed_end == 0 => {}
            Some(local) => {
                // A leader that waits for this round to allow its skip has no batch left to compare (M7).
                let must_skip = local.needs_deletion && starts.get(&lookup.id).is_some_and(|it| *it >= local.end);
                if !must_skip && !verified.contains(&lookup.id) {
                    survey.unchecked.insert(lookup.id.topic_id);
                }
                let epoch = image.mirrors.position(lookup.id).last_epoch(local.committed_end, None);
                // A leader cannot answer for an epoch after its own, so the partition never finishes its check.
                survey.diverged.extend((0..epoch).contains(&lookup.leader.1).then_some(lookup.id.topic_id));
                epoch_checks.extend((epoch >= 0).then_some(Lookup { epoch, ..*lookup }));
            }
        }
    }
    let (epoch_ends, _) = brokers.epoch_ends(&epoch_checks).await;
    for Lookup { id, epoch, .. } in &epoch_checks {
        let end = progress[id].committed_end;
        let ends_with_skip = end == image.mirrors.position(*id).skipped_end;
        match epoch_ends.get(id) {
            None => drop(survey.unchecked.insert(id.topic_id)),
            Some(answer) if continues(*epoch, end, ends_with_skip, *answer) => {}
            Some(_) => drop(survey.diverged.insert(id.topic_id)),
        }
    }
    for (id, source_end) in ends.iter().filter(|(id, _)| image.mirrors.position(**id).stop.is_none()) {
        let cut = image.mirrors.seal(*id).flatten().and_then(|seal| seal.cut).map(|cut| cut.offset);
        let copied = progress.get(id).filter(|it| !it.is_sealed).map(|it| it.committed_end);
        if cut.or(copied).is_some_and(|end| end > *source_end) {
            survey.diverged.insert(id.topic_id);
        }
    }
    let is_trimmed = |it: &&Lookup<'_>| {
        let both = progress.get(&it.id).zip(starts.get(&it.id)).filter(|_| !survey.diverged.contains(&it.id.topic_id));
        both.is_some_and(|(local, start)| has_deleted_records(image, it.id, local.start, *start))
    };
    problems.extend(lookups.iter().filter(is_following).find(is_trimmed).map(|it| {
        format!(
            "this cluster has deleted records of {}-{} that the source still has; raise --max-disk and `resync`",
            it.topic, it.id.partition
        )
    }));
    survey.starts = starts;
    survey.ends = ends;
}
