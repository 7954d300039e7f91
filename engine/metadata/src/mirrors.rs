//! The metadata of mirrors, which copy topics from another cluster. The rules M1 to M28 are in
//! `engine/docs/mirroring.md`.
//!
//! Invariants: the metadata has neither the address of a source nor a secret (M1). A partition that has a [`Seal`]
//! never copies another batch, unless its topic is attached again.

mod denials;

pub use denials::{HeldDenial, WriteDenial};
use engine_runtime::ids::PartitionId;
use engine_runtime::link::field::{fields, variants};
use serde::{Deserialize, Serialize};
use wire::protocol::Uuid;

use crate::acls::AclBinding;
use crate::configs::topic_configs;
use crate::image::{ApplyError, MetadataImage, Topic};
use crate::partitions::NO_EPOCH;
use crate::{Map, MetadataRecord};

/// The maximum length of a mirror's name, in bytes.
pub const MAX_NAME_BYTES: usize = 64;
/// The estimated memory of one mirrored topic, position or seal, in bytes.
const ENTRY_BYTES: usize = 256;

/// The settings of a mirror that an operator chooses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorSettings {
    /// The regular expression that the whole name of a topic must match, in the RE2/J dialect.
    pub topics: String,
    /// The same for the groups whose offsets are copied. `None` copies no offsets.
    pub groups: Option<String>,
    /// Whether ACLs are copied (M16).
    pub copies_acls: bool,
    /// The bytes per second that each broker may fetch. `None` for no limit.
    pub rate: Option<u64>,
    /// True while no records are fetched.
    pub is_paused: bool,
}
fields!(MirrorSettings { topics, groups, copies_acls, rate, is_paused });

/// A mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror {
    /// Distinguishes the mirror from an earlier one of the same name.
    pub id: Uuid,
    /// The cluster id that every connection to the source must find (M1).
    pub source_cluster_id: String,
    /// The time of creation, in milliseconds since the Unix epoch.
    pub created_ms: i64,
    /// Rises whenever another broker process begins to run the rounds (M13).
    pub term: u32,
    /// True once the whole mirror is being promoted or has failed over. It then adds no topics.
    pub is_final: bool,
    /// The operator's choices.
    pub settings: MirrorSettings,
}
fields!(Mirror { id, source_cluster_id, created_ms, term, is_final, settings });

/// The newest state of the metadata log that a Corelog source's active controller has reported (M26).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceHistory {
    /// The controller's epoch.
    pub epoch: i32,
    /// The high watermark of the metadata log.
    pub offset: i64,
    /// True if a later report had a lower epoch or offset, or an epoch that began below this offset. Only the operator
    /// resets it, because a restored source reaches its old offset again with other changes.
    pub has_stepped_back: bool,
}
fields!(SourceHistory { epoch, offset, has_stepped_back });

impl SourceHistory {
    /// Returns the history after the source has reported `later`.
    pub fn followed_by(self, later: SourceHistory) -> SourceHistory {
        if self.has_stepped_back || later.has_stepped_back || later.epoch < self.epoch || later.offset < self.offset {
            return SourceHistory { has_stepped_back: true, ..self };
        }
        later
    }
}

/// The stage of a mirrored topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The topic follows its source.
    Mirroring,
    /// The topic follows its source, and is sealed once it has everything (M19).
    Promoting {
        /// The metadata offset at which the promotion began. It tells the promotion from a cancelled one.
        id: i64,
        /// False if the operator has waived the check that the source rejects producers.
        needs_fence: bool,
    },
    /// Copying has ended, and each partition has or will get a [`Seal`].
    Sealed {
        /// True if the topic was sealed without its source (M20).
        is_failover: bool,
        /// The partition count at that time. Partitions that were added later have never been mirrored.
        partitions: i32,
        /// That time, in milliseconds since the Unix epoch.
        at_ms: i64,
    },
}
variants!(Phase {
    1 => Mirroring,
    2 => Promoting { id, needs_fence },
    3 => Sealed { is_failover, partitions, at_ms },
});

impl Phase {
    /// Returns true once copying has ended.
    pub fn is_sealed(self) -> bool {
        matches!(self, Phase::Sealed { .. })
    }
}

/// A topic that is or has been mirrored. The entry outlasts its mirror, because consumers need the cuts (M23).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirroredTopic {
    /// The name of the mirror, or `None` after its deletion.
    pub mirror: Option<String>,
    /// The id of the topic on the source, or zero if the source has no topic ids.
    pub source_id: Uuid,
    /// The stage.
    pub phase: Phase,
    /// When the topic was created or attached, in milliseconds since the Unix epoch.
    pub since_ms: i64,
}
fields!(MirroredTopic { mirror, source_id, phase, since_ms });

/// The reason why a partition no longer follows its source (M11).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopReason {
    /// The source has sent a batch that is corrupt, out of order or in an old format.
    InvalidBatch,
    /// The source has other records than the mirror at the same offsets, or fewer.
    Diverged,
    /// The source no longer has the topic.
    TopicDeleted,
    /// The source has another topic of the same name.
    TopicRecreated,
    /// The source may have removed a tombstone or a marker before it was copied (M12).
    MissedCompaction,
}
variants!(StopReason {
    1 => InvalidBatch,
    2 => Diverged,
    3 => TopicDeleted,
    4 => TopicRecreated,
    5 => MissedCompaction,
});

/// Why a partition has stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stop {
    /// The kind of cause.
    pub reason: StopReason,
    /// A clause for the operator. It has no text from the source.
    pub detail: String,
}
fields!(Stop { reason, detail });

/// The facts about a mirrored partition that its log cannot hold (M9).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    /// The number of changes so far. The controller accepts only the next one.
    pub version: u32,
    /// The newest leader epoch of the source from which batches may have been copied.
    pub epoch: i32,
    /// The log end offset before the first batch of `epoch`.
    pub first_offset: i64,
    /// The source's epoch of the batch before `first_offset`.
    pub previous_epoch: i32,
    /// The local leader epoch in which `epoch` was recorded. Batches of earlier leaders were copied before that.
    pub leader_epoch: i32,
    /// A time at which the log was empty or had all records of the source, in milliseconds since the Unix epoch. It is
    /// kept up to date only for a compacted topic (M12).
    pub complete_ms: i64,
    /// If the log was only empty at `complete_ms`, the source's leader epoch then. The time is void in other epochs.
    pub empty_epoch: Option<i32>,
    /// The number of offsets that the source deleted before they were copied (M7).
    pub skipped_offsets: u64,
    /// The offset up to which `skipped_offsets` counts. The copy is not expected to have records below it, which also
    /// holds for those that were deleted before an attachment.
    pub skipped_end: i64,
    /// For an attached partition that has copied nothing yet, the source's cut, and the last leader epoch that the
    /// source has copied from this log. The log must exceed neither (M21).
    pub attachment: Option<(i64, i32)>,
    /// Set if the partition has stopped.
    pub stop: Option<Stop>,
}
fields!(Position {
    version,
    epoch,
    first_offset,
    previous_epoch,
    leader_epoch,
    complete_ms,
    empty_epoch,
    skipped_offsets,
    skipped_end,
    attachment,
    stop
});

impl Position {
    /// The position of a partition that has copied nothing.
    pub const INITIAL: Position = Position {
        version: 0,
        epoch: NO_EPOCH,
        first_offset: 0,
        previous_epoch: NO_EPOCH,
        leader_epoch: NO_EPOCH,
        complete_ms: 0,
        empty_epoch: None,
        skipped_offsets: 0,
        skipped_end: 0,
        attachment: None,
        stop: None,
    };

    /// Returns the source's epoch of the last batch of a log that ends at `log_end`, or [`NO_EPOCH`] if it is unknown.
    /// `written_in` is the local leader epoch of that batch.
    ///
    /// A follower can have kept an uncommitted tail beyond `first_offset` from an earlier leader. Only an unclean
    /// election leaves a log that ends below `first_offset`.
    pub fn last_epoch(&self, log_end: i64, written_in: Option<i32>) -> i32 {
        match log_end.cmp(&self.first_offset) {
            std::cmp::Ordering::Greater if written_in.is_none_or(|it| it >= self.leader_epoch) => self.epoch,
            std::cmp::Ordering::Greater | std::cmp::Ordering::Equal => self.previous_epoch,
            std::cmp::Ordering::Less => NO_EPOCH,
        }
    }
}

/// The end of mirroring for one partition (M17).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seal {
    /// The *promotion epoch*: the first leader epoch in which nothing is copied.
    pub epoch: i32,
    /// Set once the partition is writable (M18).
    pub cut: Option<Cut>,
}
fields!(Seal { epoch, cut });

/// The place at which a log stops being a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cut {
    /// One past the last copied offset.
    pub offset: i64,
    /// The offset of the reset marker, before which lie the abort markers.
    pub reset_offset: i64,
    /// The leader epoch of the reset marker.
    pub reset_epoch: i32,
    /// The number of open transactions that were aborted.
    pub aborted_transactions: u32,
}
fields!(Cut { offset, reset_offset, reset_epoch, aborted_transactions });

/// A change that the leader of a partition asks the controller for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartitionUpdate {
    /// Replaces the position, if it has the version before this one.
    Position(Position),
    /// Makes a sealed partition writable.
    Cut(Cut),
}
variants!(PartitionUpdate { 1 => Position(position), 2 => Cut(cut) });

/// The part of the metadata image that describes mirrors.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Mirrors {
    /// The mirrors by name.
    pub all: Map<String, Mirror>,
    /// By the id of the local topic.
    pub topics: Map<Uuid, MirroredTopic>,
    /// A partition without an entry has [`Position::INITIAL`].
    pub positions: Map<PartitionId, Position>,
    /// The seals of the partitions that no longer copy.
    pub seals: Map<PartitionId, Seal>,
    /// The ACLs that a mirror has added, each with the mirror's name (M16).
    pub acls: Map<AclBinding, String>,
    /// The names of the topics that were deleted after their sealing, each with the mirror that had copied it (M13).
    pub exclusions: Map<String, String>,
    /// The value of `--exclude-topics`, by the name of the mirror. It is never empty.
    pub exclude_patterns: Map<String, String>,
    /// The denials that are stored without being enforced, by the name of the mirror (M16).
    pub denials: Map<(String, WriteDenial), HeldDenial>,
    /// By the name of the mirror. Only a Corelog source has an entry.
    pub histories: Map<String, SourceHistory>,
}

/// Checks the name of a mirror, which is also the name of a file.
///
/// # Errors
/// A sentence with the rule.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    let begins_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if begins_well && name.len() <= MAX_NAME_BYTES && name.bytes().all(is_legal) {
        return Ok(());
    }
    Err(format!(
        "The name of a mirror must begin with a letter or a digit, and have at most {MAX_NAME_BYTES} letters, digits, \
         '.', '_' and '-'."
    ))
}

/// Returns true if a mirror copies the topic config `name` (M13). The others describe this cluster's replicas, disks
/// and remote store, or are unknown.
pub fn is_copied_config(name: &str) -> bool {
    const OWN: [&str; 5] = [
        topic_configs::READ_ONLY,
        topic_configs::DURABILITY,
        "min.insync.replicas",
        "unclean.leader.election.enable",
        "preallocate",
    ];
    let is_own = OWN.contains(&name)
        || ["remote.", "local.", "flush.", "file.", "index."].iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with(".throttled.replicas");
    !is_own && topic_configs::find(name).is_some()
}

fn partitions_of(topic_id: Uuid) -> std::ops::RangeInclusive<PartitionId> {
    PartitionId { topic_id, partition: 0 }..=PartitionId { topic_id, partition: i32::MAX }
}

impl Mirrors {
    /// Returns the position of a partition.
    pub fn position(&self, id: PartitionId) -> &Position {
        static INITIAL: Position = Position::INITIAL;
        self.positions.get(&id).unwrap_or(&INITIAL)
    }

    /// Returns the stored positions of a topic's partitions.
    pub fn positions_of(&self, topic_id: Uuid) -> impl Iterator<Item = (&PartitionId, &Position)> {
        self.positions.range(partitions_of(topic_id))
    }

    /// Returns the seals of a topic's partitions.
    pub fn seals_of(&self, topic_id: Uuid) -> impl Iterator<Item = (&PartitionId, &Seal)> {
        self.seals.range(partitions_of(topic_id))
    }

    /// Returns the topics of the mirror `name`.
    pub fn topics_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (Uuid, &'a MirroredTopic)> {
        self.topics.iter().filter(move |(_, it)| it.mirror.as_deref() == Some(name)).map(|(id, it)| (*id, it))
    }

    /// Returns `None` for a partition that has never been mirrored, and otherwise its seal, if it has one.
    pub fn seal(&self, id: PartitionId) -> Option<Option<Seal>> {
        match self.topics.get(&id.topic_id)?.phase {
            Phase::Sealed { partitions, .. } if id.partition >= partitions => None,
            _ => Some(self.seals.get(&id).copied()),
        }
    }

    /// Returns true if the topic follows its source.
    pub fn is_copying(&self, topic_id: Uuid) -> bool {
        self.topics.get(&topic_id).is_some_and(|topic| !topic.phase.is_sealed())
    }

    /// Returns true if the partition follows its source, which therefore has its records too (M25).
    pub fn is_following(&self, id: PartitionId) -> bool {
        self.is_copying(id.topic_id) && self.position(id).stop.is_none()
    }

    /// Returns the regular expression for the topics that `mirror` does not add. An empty one matches no topic.
    pub fn exclude_pattern(&self, mirror: &str) -> &str {
        self.exclude_patterns.get(mirror).map_or("", String::as_str)
    }

    /// Returns true if no partition of the topic is mirrored or waits for its cut.
    pub fn is_writable(&self, topic_id: Uuid) -> bool {
        self.topics.get(&topic_id).is_none_or(|topic| {
            let cuts = self.seals_of(topic_id).filter(|(_, seal)| seal.cut.is_some());
            matches!(topic.phase, Phase::Sealed { partitions, .. } if cuts.count() == partitions as usize)
        })
    }

    /// Returns true if the whole mirror has been promoted or has failed over. It then copies no more ACLs.
    pub fn is_finished(&self, mirror: &str) -> bool {
        self.all.get(mirror).is_some_and(|it| it.is_final) && self.topics_of(mirror).all(|(_, it)| it.phase.is_sealed())
    }

    /// Returns the state of a denial that `mirror` holds.
    pub fn denial(&self, mirror: &str, denial: &WriteDenial) -> Option<HeldDenial> {
        self.denials.get(&(mirror.to_owned(), denial.clone())).copied()
    }

    /// Returns all denials that `mirror` holds.
    pub fn denials_of<'a>(&'a self, mirror: &'a str) -> impl Iterator<Item = (&'a WriteDenial, HeldDenial)> {
        let following = self.denials.range((mirror.to_owned(), WriteDenial { topics: String::new() })..);
        following.take_while(move |((name, _), _)| name == mirror).map(|((_, denial), held)| (denial, *held))
    }

    /// Returns the mirrors whose source has stepped back, and has not been accepted since (M26).
    pub fn with_step_back(&self) -> impl Iterator<Item = &str> {
        self.histories.iter().filter(|(_, it)| it.has_stepped_back).map(|(name, _)| name.as_str())
    }

    /// Returns true if `mirror` must not create `topic` again.
    pub fn excludes(&self, mirror: &str, topic: &str) -> bool {
        self.exclusions.get(topic).is_some_and(|name| name == mirror)
    }

    /// Returns the estimated memory of the topics, positions, seals and exclusions, in bytes.
    pub fn bytes(&self) -> usize {
        (self.topics.size() + self.positions.size() + self.seals.size() + 2 * self.exclusions.size()) * ENTRY_BYTES
    }

    pub(super) fn set_exclusion(&mut self, topic: &str, mirror: Option<&str>) {
        match mirror {
            Some(mirror) => self.exclusions.insert_mut(topic.to_owned(), mirror.to_owned()),
            None => drop(self.exclusions.remove_mut(topic)),
        }
    }

    pub(super) fn set_exclude_pattern(&mut self, mirror: &str, pattern: &str) {
        match pattern.is_empty() {
            true => drop(self.exclude_patterns.remove_mut(mirror)),
            false => self.exclude_patterns.insert_mut(mirror.to_owned(), pattern.to_owned()),
        }
    }

    pub(super) fn set_denial(&mut self, mirror: &str, denial: &WriteDenial, held: Option<HeldDenial>) {
        let key = (mirror.to_owned(), denial.clone());
        match held {
            Some(held) => self.denials.insert_mut(key, held),
            None => drop(self.denials.remove_mut(&key)),
        }
    }

    pub(super) fn set_history(&mut self, mirror: &str, history: Option<SourceHistory>) {
        match history {
            Some(history) => self.histories.insert_mut(mirror.to_owned(), history),
            None => drop(self.histories.remove_mut(mirror)),
        }
    }

    pub(super) fn set_mirror(&mut self, name: &str, mirror: Option<&Mirror>) {
        match mirror {
            Some(mirror) => self.all.insert_mut(name.to_owned(), mirror.clone()),
            None => drop(self.all.remove_mut(name)),
        }
    }

    pub(super) fn remove_topic(&mut self, topic_id: Uuid) {
        self.topics.remove_mut(&topic_id);
        for id in Vec::from_iter(self.positions_of(topic_id).map(|(id, _)| *id)) {
            self.positions.remove_mut(&id);
        }
        for id in Vec::from_iter(self.seals_of(topic_id).map(|(id, _)| *id)) {
            self.seals.remove_mut(&id);
        }
    }

    /// Returns the topics whose partitions a shard must treat differently in `other`.
    pub(super) fn changed_topics<'a>(&'a self, other: &'a Mirrors) -> impl Iterator<Item = Uuid> {
        let topics = self.topics.iter().filter(|(id, topic)| other.topics.get(id) != Some(topic));
        let seals = self.seals.iter().filter(|(id, seal)| other.seals.get(id) != Some(seal));
        topics.map(|(id, _)| *id).chain(seals.map(|(id, _)| id.topic_id))
    }

    pub(super) fn to_records(&self) -> impl Iterator<Item = MetadataRecord> {
        use MetadataRecord as R;
        let Mirrors { all, topics, positions, seals, acls, exclusions, exclude_patterns, denials, histories } = self;
        let pattern =
            |(name, it): (&String, &String)| R::MirrorExcludePattern { name: name.clone(), pattern: it.clone() };
        let all = all.iter().map(|(name, it)| R::Mirror { name: name.clone(), mirror: Some(Box::new(it.clone())) });
        all.chain(topics.iter().map(|(id, it)| R::MirroredTopic { topic_id: *id, topic: it.clone() }))
            .chain(positions.iter().map(|(id, it)| R::MirrorPosition { id: *id, position: Box::new(it.clone()) }))
            .chain(seals.iter().map(|(id, it)| R::MirrorSeal { id: *id, seal: Some(*it) }))
            .chain(acls.iter().map(|(it, name)| R::MirroredAcl { binding: it.clone(), mirror: Some(name.clone()) }))
            .chain(exclusions.iter().map(|(it, by)| R::MirrorExclusion { topic: it.clone(), mirror: Some(by.clone()) }))
            .chain(exclude_patterns.iter().map(pattern))
            .chain(denials.iter().map(|((mirror, denial), held)| R::MirrorDenial {
                mirror: mirror.clone(),
                denial: denial.clone(),
                held: Some(*held),
            }))
            .chain(histories.iter().map(|(name, it)| R::MirrorHistory { mirror: name.clone(), history: Some(*it) }))
    }
}

impl MetadataImage {
    /// Returns true if the partition rejects producers, because it is mirrored or its topic has `read.only`.
    pub fn rejects_producers(&self, topic: &Topic, partition: i32) -> bool {
        let seal = self.mirrors.seal(PartitionId { topic_id: topic.id, partition });
        seal.is_some_and(|seal| seal.is_none_or(|seal| seal.cut.is_none()))
            || topic_configs::is_read_only(&topic.configs)
    }

    pub(super) fn check_partition(&self, id: PartitionId) -> Result<(), ApplyError> {
        self.has_partition(id.topic_id, id.partition).then_some(()).ok_or(ApplyError::NoTopic(id.topic_id))
    }
}
