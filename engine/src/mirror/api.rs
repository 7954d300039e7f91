//! The JSON bodies of CorelogMirrors, the API that `corelog mirror` uses.
//!
//! One broker, the *runner*, runs the rounds of all mirrors and knows their status. Any broker accepts changes.

use serde::{Deserialize, Serialize};

pub use engine_metadata::mirrors::{MirrorSettings, Stop, StopReason, WriteDenial};

/// The most partitions in one [`TopicPage`].
pub const MAX_PAGE_PARTITIONS: usize = 2_000;
/// The most entries of each list in a [`MirrorStatus`].
pub const MAX_LISTED: usize = 20;
/// The most topics that one request may name.
pub const MAX_NAMED_TOPICS: usize = 10_000;
/// The most denials in one request or response.
pub const MAX_DENIALS: usize = 5_000;

/// A request. Each variant names the type of its response; the others respond with `null`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MirrorRequest {
    /// Returns a [`MirrorList`].
    Status,
    /// Returns the [`Cuts`] of this local topic, which a mirror of another cluster needs to attach its own (M21).
    Cuts(String),
    /// Returns the ids of the clusters whose ACLs this cluster copies, as a list of strings (M16).
    AclSources,
    /// Returns the controller's epoch in this broker's metadata, and an offset at or before which that epoch has begun,
    /// as a pair of numbers (M26).
    EpochStart,
    /// A request about the mirror with this name.
    Mirror(String, Action),
}

/// A request about one mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Returns the [`TopicPage`] after this topic and partition. Other brokers than the runner fail with
    /// NOT_CONTROLLER.
    Topics(Option<(String, i32)>),
    /// Returns [`Digests`]. Other brokers than the partition's local leader fail with NOT_LEADER_OR_FOLLOWER.
    Digests(DigestRequest),
    /// Creates the mirror, after this broker has reached the source. Returns [`Created`].
    Create {
        /// The mirror's settings.
        settings: MirrorSettings,
        /// See [`MirrorStatus::excluded_topics`].
        #[serde(default)]
        excluded_topics: String,
        /// If true, only tests the source and the patterns.
        is_dry_run: bool,
    },
    /// Changes the settings.
    Alter {
        /// The settings that the caller has seen.
        before: MirrorSettings,
        /// The new settings.
        after: MirrorSettings,
        /// If true, the stopped partitions repeat their checks.
        retries: bool,
        /// The new [`MirrorStatus::excluded_topics`], or `None` to keep it.
        #[serde(default)]
        excluded_topics: Option<String>,
    },
    /// Deletes the mirror. Its writable topics stay.
    Delete {
        /// If true, deletes the topics that the mirror still copies. Otherwise there must be none.
        deletes_topics: bool,
    },
    /// Begins a promotion (M19), which continues without the caller.
    Promote {
        /// The names of the topics, or `None` for the whole mirror.
        topics: Option<Vec<String>>,
        /// False waives the check that the source rejects producers.
        needs_fence: bool,
    },
    /// Cancels the promotion of all topics that are not sealed yet.
    CancelPromotion,
    /// Seals these topics at once, or with `None` the whole mirror (M20).
    Failover(Option<Vec<String>>),
    /// Replaces local topics by empty copies (M11). Returns one [`TopicOutcome`] for each.
    Resync {
        /// The names of the topics. Each must be a copy or read-only, and the source must have it.
        topics: Vec<String>,
        /// If true, only checks the topics.
        is_dry_run: bool,
    },
    /// Makes read-only local topics follow the source (M21). Returns one [`TopicOutcome`] for each.
    Attach {
        /// The names of the topics.
        topics: Vec<String>,
        /// If true, only checks the topics.
        is_dry_run: bool,
    },
    /// Returns the first [`MAX_DENIALS`] held denials as a list of [`Denial`]s, beginning with the undecided ones.
    Denials,
    /// Decides on denials, which the mirror need not hold yet (M16). Each is named as in [`Denial::topics`]. A
    /// promotion, a failover and a deletion fail while a denial that they concern is undecided.
    DecideDenials {
        /// The denials that become ACLs of this cluster.
        kept: Vec<String>,
        /// The denials that do not apply here.
        dropped: Vec<String>,
    },
    /// Accepts the state of a source whose metadata has stepped back (M26).
    AcceptSource,
}

impl MirrorRequest {
    /// Returns true if Describe on the cluster suffices. All other requests need Alter.
    pub fn is_description(&self) -> bool {
        match self {
            MirrorRequest::Status | MirrorRequest::Cuts(_) | MirrorRequest::AclSources | MirrorRequest::EpochStart => {
                true
            }
            MirrorRequest::Mirror(_, action) => matches!(action, Action::Topics(_) | Action::Denials),
        }
    }

    /// Describes the change for the audit log, or returns `None` if the request changes nothing.
    pub fn change(&self) -> Option<String> {
        let MirrorRequest::Mirror(name, action) = self else { return None };
        let verb = match action {
            Action::Create { is_dry_run: false, .. } => "create",
            Action::Alter { .. } => "alter",
            Action::Delete { deletes_topics: false } => "delete",
            Action::Delete { deletes_topics: true } => "delete, with its copies,",
            Action::Promote { .. } => "promote",
            Action::CancelPromotion => "cancel the promotion of",
            Action::Failover(_) => "fail over",
            Action::Resync { is_dry_run: false, .. } => "resync topics of",
            Action::Attach { is_dry_run: false, .. } => "attach topics to",
            Action::AcceptSource => "accept the source of",
            Action::DecideDenials { kept, dropped } => {
                let [kept, dropped] = [kept, dropped].map(|all| {
                    let first = Vec::from_iter(all.iter().take(MAX_LISTED).map(|topics| format!("{topics:.250}")));
                    format!("{} [{}]", all.len(), first.join(", "))
                });
                return Some(format!("decide on denials of mirror {name:.64}: keep {kept}, drop {dropped}"));
            }
            _ => return None,
        };
        Some(format!("{verb} mirror {name:.64}"))
    }
}

/// An ACL of the source that denies Write to `User:*`, and that the mirror holds without enforcing it (M16).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Denial {
    /// The name of a topic, or a prefix followed by `*`.
    pub topics: String,
    /// True if the operator has decided that the denial does not apply here.
    pub is_dropped: bool,
}

/// The source as a new mirror finds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Created {
    /// The source's cluster id.
    pub source_cluster_id: String,
    /// The number of the source's topics that match, and that the mirror's user may see.
    pub topics: usize,
    /// The number of their partitions.
    pub partitions: usize,
    /// The number of those topics whose names this cluster has.
    pub conflicts: usize,
    /// Some of their names.
    pub conflicting_topics: Vec<String>,
    /// Clauses that say which steps of a round would fail, with the remedy.
    #[serde(default)]
    pub problems: Vec<String>,
    /// Descriptions of some of the ACLs to copy that allow access from an address range. The source may ignore them.
    #[serde(default)]
    pub some_range_grants: Vec<String>,
    /// The names of some of the matching topics that the source uploads to an object store.
    #[serde(default)]
    pub some_tiered_topics: Vec<String>,
}

/// The result for one topic of a resync or an attach.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicOutcome {
    /// The topic's name.
    pub topic: String,
    /// The number of local offsets that a resync deletes, or that an attach keeps. `None` if a leader did not respond.
    pub offsets: Option<u64>,
    /// The number of those offsets that the source has never had, or has deleted. `None` if they cannot be counted.
    #[serde(default)]
    pub stranded_offsets: Option<u64>,
    /// The reason why the topic is left unchanged, as a sentence.
    pub refusal: Option<String>,
}

/// All mirrors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorList {
    /// Set if another broker is the runner. The caller must then ask that one, and `mirrors` is empty.
    pub runner: Option<i32>,
    /// Sorted by name.
    pub mirrors: Vec<MirrorStatus>,
}

/// The state of a partition, or of a topic, where it is that of its most notable partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Producers can write.
    Writable,
    /// The partition follows its source.
    Mirroring,
    /// The partition follows its source, and waits for its promotion.
    Promoting,
    /// The partition no longer copies, and will be writable in a moment.
    Sealing,
    /// The partition no longer copies, and waits for an operator (M11).
    Stopped,
}

/// The number of partitions in each [`State`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are named after the states")]
pub struct PartitionCounts {
    pub writable: usize,
    pub mirroring: usize,
    pub promoting: usize,
    pub sealing: usize,
    pub stopped: usize,
}

/// The status of one mirror (M24). Each list has at most [`MAX_LISTED`] entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorStatus {
    /// The mirror's name.
    pub name: String,
    /// The source's cluster id.
    pub source_cluster_id: String,
    /// The operator's choices.
    pub settings: MirrorSettings,
    /// The regular expression for the topics that the mirror does not add, although they match
    /// [`MirrorSettings::topics`]. It is empty if there are none.
    #[serde(default)]
    pub excluded_topics: String,
    /// True if the whole mirror has been promoted or has failed over, so that it no longer needs its source.
    pub is_finished: bool,
    /// The number of local topics.
    pub topics: usize,
    /// Their partitions.
    pub partitions: PartitionCounts,
    /// The offsets that the source has and the mirror has not committed. `None` unless that is known for every
    /// partition that copies, from a recent response of the source.
    pub lag_offsets: Option<u64>,
    /// The longest time since a partition last had all records of the source, in milliseconds. It is at least
    /// `source_silent_ms` while the source is unreachable. `None` if the mirror is finished.
    pub lag_ms: Option<u64>,
    /// The time since the source last listed its topics, in milliseconds.
    pub source_silent_ms: u64,
    /// The offsets that the source deleted before they were copied (M7).
    pub skipped_offsets: u64,
    /// The offsets that the source has beyond the cuts, as far as is known (M20). See `uncounted`.
    pub stranded_offsets: u64,
    /// The number of the source's partitions and topics whose stranded offsets are unknown (M27).
    #[serde(default)]
    pub uncounted: usize,
    /// Some of them, as `topic-partition` or `topic`.
    #[serde(default)]
    pub some_uncounted: Vec<String>,
    /// True if the source has lost or changed its history, so that no ACLs, configs or offsets are copied (M26).
    #[serde(default)]
    pub is_source_damaged: bool,
    /// True if the mirror's user may not ask a Corelog source for the offset of its metadata, so that a restore which
    /// loses no record is not detected (M26).
    #[serde(default)]
    pub is_history_hidden: bool,
    /// A clause that says why no round can complete until an operator acts, with the remedy (M14).
    #[serde(default)]
    pub obstacle: Option<String>,
    /// The last round that has begun, as (term, number). Later rounds compare as greater.
    pub round: (u32, u32),
    /// The last round whose records and group offsets the mirror has completely, or (0, 0).
    pub completed_round: (u32, u32),
    /// The time since that round began, in milliseconds. Without such a round, the age of the mirror.
    pub offsets_age_ms: u64,
    /// The number of groups in that round.
    pub groups: usize,
    /// The number of those groups that have members or commits on this cluster, which keep their own offsets (M15).
    pub groups_in_use: usize,
    /// Some of their ids.
    pub some_groups_in_use: Vec<String>,
    /// The number of the source's share groups that match. Their state is not copied.
    #[serde(default)]
    pub share_groups: usize,
    /// Some of their ids.
    #[serde(default)]
    pub some_share_groups: Vec<String>,
    /// The number of partitions for which the oldest incomplete round waits (M14).
    pub blocking: usize,
    /// Some of them, as `topic-partition`.
    pub some_blocking: Vec<String>,
    /// Some of the stopped partitions, as topic, index and cause.
    pub some_stopped: Vec<(String, i32, Stop)>,
    /// The number of the source's topics that match but are not copied. [`Action::Topics`] lists them.
    pub ignored_topics: usize,
    /// The number of the source's ACLs that are neither copied nor held, because they are taken for a fence (M16).
    pub fences: usize,
    /// The topics of some of them. A prefix ends in `*`.
    pub some_fences: Vec<String>,
    /// The number of [`Denial`]s.
    #[serde(default)]
    pub held_denials: usize,
    /// The number of those that the operator has yet to keep or drop.
    #[serde(default)]
    pub undecided_denials: usize,
    /// The topics of some of them. A prefix ends in `*`.
    #[serde(default)]
    pub some_undecided_denials: Vec<String>,
    /// The number of the source's denials of Write to `User:*` that are in force here without a decision, because the
    /// cluster could not hold them below level 4 of `corelog.version`.
    #[serde(default)]
    pub enforced_denials: usize,
    /// The topics of some of them. A prefix ends in `*`.
    #[serde(default)]
    pub some_enforced_denials: Vec<String>,
    /// The number of ACLs that allow access to a copy here, which the source does not have and the mirror has not
    /// added.
    #[serde(default)]
    pub local_acls: usize,
    /// Descriptions of some of them.
    #[serde(default)]
    pub some_local_acls: Vec<String>,
    /// Clauses that say what keeps the mirror from working, with the remedy. Stopped partitions are not among them.
    pub problems: Vec<String>,
    /// A clause that says what a promotion waits for.
    pub promotion_wait: Option<String>,
}

/// A part of a mirror's topics, sorted by name. A topic can continue on the next page.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicPage {
    /// The topics.
    pub topics: Vec<TopicStatus>,
    /// The argument of the request for the next page, or `None` on the last one.
    pub next: Option<(String, i32)>,
}

/// A topic of a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicStatus {
    /// The name on both clusters.
    pub name: String,
    /// Set for a topic of the source that matches but is not copied, as a clause. It then has no partitions.
    pub ignored_because: Option<String>,
    /// True if this cluster's topic of that name has `read.only`, so that it may be attached or resynced.
    pub is_read_only: bool,
    /// True if the topic is compacted.
    pub is_compacted: bool,
    /// Sorted by index.
    pub partitions: Vec<PartitionStatus>,
}

/// A mirrored partition. An offset is `None` if the leader that knows it has not responded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionStatus {
    /// The index.
    pub partition: i32,
    /// The state.
    pub state: State,
    /// The local high watermark.
    pub end: Option<i64>,
    /// The source's last known high watermark.
    pub source_end: Option<i64>,
    /// True if the source may have grown beyond `source_end`, because it has not confirmed that offset recently.
    #[serde(default)]
    pub is_source_end_stale: bool,
    /// True if only the source has the partition. Its state is that of its topic.
    #[serde(default)]
    pub is_missing: bool,
    /// The time since the partition last had all records of the source, in milliseconds. `None` once it is sealed.
    pub lag_ms: Option<u64>,
    /// The transactions that a failover would abort, or that sealing has aborted.
    pub open_transactions: u32,
    /// The offsets that the source deleted before they were copied.
    pub skipped_offsets: u64,
    /// The offset at which the log stopped being a copy.
    pub cut: Option<i64>,
    /// Why the partition has stopped.
    pub stop: Option<Stop>,
    /// A clause that says why the partition makes no progress.
    pub problem: Option<String>,
}

/// How a writable topic has been copied from another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cuts {
    /// The id of this topic.
    pub topic_id: String,
    /// The id of the topic that it has been copied from.
    pub source_topic_id: String,
    /// The time since the topic was sealed, in milliseconds.
    pub age_ms: u64,
    /// For each partition, its cut and the last leader epoch that it has copied.
    pub partitions: Vec<(i64, i32)>,
    /// True if the other cluster had lost or changed records below a cut when the topic was sealed (M10).
    #[serde(default)]
    pub has_diverged: bool,
}

/// Selects the next part of one log, for `corelog mirror verify`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestRequest {
    /// A topic of the mirror.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// True for the source's log, false for the local one.
    pub of_source: bool,
    /// The first offset. A deleted offset stands for the log start offset.
    pub offset: i64,
    /// If true, returns the committed records up to the last stable offset. Otherwise returns the batches up to the
    /// high watermark.
    pub of_records: bool,
}

/// A part of a log. It has everything from the requested offset, or from `start`, up to `next_offset`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// The log start offset.
    pub start: i64,
    /// The offset up to which the log can be read.
    pub end: i64,
    /// The offset for the next request.
    pub next_offset: i64,
    /// For each batch with records: its base offset, its end offset, and the CRC-32C of all bytes that its own CRC
    /// covers.
    pub batches: Vec<(i64, i64, u32)>,
    /// For each record with a key: its offset, and 64-bit hashes of its key and of its value, which a tombstone has not.
    pub records: Vec<(i64, u64, Option<u64>)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_matches_the_golden_file() {
        engine_runtime::link::golden::JsonSamples::default()
            .with::<MirrorRequest>("the requests")
            .with::<MirrorList>("the response to status")
            .with::<Cuts>("the response to cuts")
            .with::<TopicPage>("the response to topics")
            .with::<Digests>("the response to digests")
            .with::<Created>("the response to create")
            .with::<TopicOutcome>("the outcome of a change for one topic")
            .with::<Denial>("an element of the response to denials")
            .check("api-mirrors");
    }
}
