//! Mirrors and their topics. Only the command line changes them.

use engine::mirror::api::{MirrorStatus, PartitionStatus, State, Stop, StopReason, TopicStatus};
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::endpoint::NoQuery;
use super::paging::{Limit, Page, PageQuery, SearchQuery};
use crate::http::problem::ApiResult;

/// The silence of a source, in milliseconds, after which its last known ends are out of date. It covers three rounds.
const MAX_SILENCE_MS: u64 = 16_000;

/// A mirror, which copies topics from another cluster, the source. Each of its lists has at most 20 entries.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Mirror {
    name: String,
    source_cluster_id: String,
    /// The regular expression that selects the topics.
    topic_pattern: String,
    /// The regular expression for the topics that are left out, although they match.
    excluded_topic_pattern: Option<String>,
    /// The regular expression that selects the groups. Null if no group offsets are copied.
    group_pattern: Option<String>,
    copies_acls: bool,
    /// The bytes per second that each broker may fetch. Null for no limit.
    rate: Option<u64>,
    is_paused: bool,
    /// True if the whole mirror has been promoted or has failed over. Its lags and times are then null.
    is_finished: bool,
    /// The number of local topics.
    topics: usize,
    /// The number of the source's topics that match but are not copied.
    ignored_topics: usize,
    partitions: MirrorPartitionCounts,
    /// The offsets that the source has and the mirror has not committed. Null while that is unknown for a partition.
    lag_offsets: Option<u64>,
    /// The longest time since a partition last had all records of the source.
    lag_ms: Option<u64>,
    /// The time since the source last listed its topics.
    source_silent_ms: Option<u64>,
    /// The number of groups whose offsets were read last.
    groups: usize,
    /// The number of those groups that keep their own offsets, because they have members or commits on this cluster.
    groups_in_use: usize,
    /// The time since the source had the group offsets that were stored last. Null without `group_pattern`.
    group_offsets_age_ms: Option<u64>,
    /// The offsets that the source deleted before they were copied.
    skipped_offsets: u64,
    /// The offsets that the source is known to have beyond the point at which their partitions became writable here.
    stranded_offsets: u64,
    /// The number of the source's partitions and topics that may have further such offsets, which cannot be counted
    /// now.
    uncounted: usize,
    /// The number of the source's ACLs that deny Write to `User:*`, and that the operator has yet to keep or drop. Each
    /// blocks a promotion and a failover of its topics.
    undecided_denials: usize,
    /// The topics of the first of those ACLs. A prefix ends in `*`.
    undecided_denial_topics: Vec<String>,
    /// The first stopped partitions.
    stopped: Vec<StoppedPartition>,
    /// Clauses that say what keeps the mirror from working. Stopped partitions are not among them.
    problems: Vec<String>,
    /// A clause that says what a promotion waits for.
    promotion_wait: Option<String>,
}

/// The number of a mirror's partitions in each state.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct MirrorPartitionCounts {
    mirroring: usize,
    promoting: usize,
    sealing: usize,
    writable: usize,
    stopped: usize,
}

/// A partition that no longer follows its source, and waits for a failover or a resync.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StoppedPartition {
    topic: String,
    partition: i32,
    /// `invalid_batch`, `diverged`, `topic_deleted`, `topic_recreated` or `missed_compaction`.
    #[cfg_attr(test, schemars(with = "String"))]
    reason: StopReason,
    /// The cause as a clause.
    detail: String,
}

impl From<MirrorStatus> for Mirror {
    fn from(status: MirrorStatus) -> Mirror {
        let counts = status.partitions;
        let unless_finished = |ms: u64| (!status.is_finished).then_some(ms);
        let stopped =
            |(topic, partition, Stop { reason, detail })| StoppedPartition { topic, partition, reason, detail };
        Mirror {
            name: status.name,
            source_cluster_id: status.source_cluster_id,
            group_offsets_age_ms: status.settings.groups.as_ref().and(unless_finished(status.offsets_age_ms)),
            topic_pattern: status.settings.topics,
            excluded_topic_pattern: Some(status.excluded_topics).filter(|pattern| !pattern.is_empty()),
            group_pattern: status.settings.groups,
            copies_acls: status.settings.copies_acls,
            rate: status.settings.rate,
            is_paused: status.settings.is_paused,
            is_finished: status.is_finished,
            topics: status.topics,
            ignored_topics: status.ignored_topics,
            partitions: MirrorPartitionCounts {
                mirroring: counts.mirroring,
                promoting: counts.promoting,
                sealing: counts.sealing,
                writable: counts.writable,
                stopped: counts.stopped,
            },
            lag_offsets: status.lag_offsets,
            lag_ms: status.lag_ms,
            source_silent_ms: unless_finished(status.source_silent_ms),
            groups: status.groups,
            groups_in_use: status.groups_in_use,
            skipped_offsets: status.skipped_offsets,
            stranded_offsets: status.stranded_offsets,
            uncounted: status.uncounted,
            undecided_denials: status.undecided_denials,
            undecided_denial_topics: status.some_undecided_denials,
            stopped: status.some_stopped.into_iter().map(stopped).collect(),
            problems: status.problems,
            promotion_wait: status.promotion_wait,
        }
    }
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct MirrorQuery {
    /// List only the mirror of which this topic is a copy that is not writable yet.
    topic: Option<String>,
    /// The `next_cursor` of the previous page.
    cursor: Option<String>,
    limit: Limit,
}

pub(super) fn list(call: &Call, MirrorQuery { topic, cursor, limit }: MirrorQuery, (): ()) -> ApiResult<Page<Mirror>> {
    let mut mirrors = call.admin().mirrors()?;
    if let Some(topic) = topic {
        mirrors = call.admin().find_copy(mirrors, &topic)?.into_iter().map(|(status, _)| status).collect();
    }
    PageQuery { cursor, limit }.select(mirrors.into_iter().map(Mirror::from).collect(), |it| it.name.clone())
}

pub(super) fn get(call: &Call, _: NoQuery, (): ()) -> ApiResult<Mirror> {
    Ok(call.admin().mirror(call.name("mirror"))?.into())
}

/// A topic of a mirror, or a topic of the source that the mirror ignores.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct MirrorTopic {
    name: String,
    /// `stopped`, `sealing`, `promoting`, `mirroring` or `writable`: the first of these that a partition has. Null for
    /// an ignored topic.
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    state: Option<State>,
    partitions: usize,
    /// The offsets that the source was last known to have and the mirror has not committed. Null if that is unknown
    /// for a partition, or if the copying has ended.
    lag_offsets: Option<u64>,
    /// The longest time since a partition last had all records of the source. Null if the copying has ended.
    lag_ms: Option<u64>,
    /// The offsets that the source deleted before they were copied.
    skipped_offsets: u64,
    /// A clause that says why the topic is ignored, or why one of its partitions has stopped or makes no progress.
    problem: Option<String>,
}

impl MirrorTopic {
    /// `is_lag_known` is false if the source's ends may be out of date.
    fn new(TopicStatus { name, ignored_because, partitions, .. }: TopicStatus, is_lag_known: bool) -> MirrorTopic {
        let lag = |it: &PartitionStatus| {
            let is_copying = matches!(it.state, State::Mirroring | State::Promoting);
            is_copying.then_some(it.source_end?.saturating_sub(it.end?).max(0).unsigned_abs())
        };
        let total_lag = partitions.iter().try_fold(0_u64, |sum, it| Some(sum.saturating_add(lag(it)?)));
        let stop = partitions.iter().find_map(|it| Some(it.stop.as_ref()?.detail.clone()));
        MirrorTopic {
            name,
            state: partitions.iter().map(|it| it.state).max(),
            partitions: partitions.len(),
            lag_offsets: total_lag.filter(|_| is_lag_known && !partitions.is_empty()),
            lag_ms: partitions.iter().filter_map(|it| it.lag_ms).max(),
            skipped_offsets: partitions.iter().fold(0, |sum, it| sum.saturating_add(it.skipped_offsets)),
            problem: ignored_because.or(stop).or_else(|| partitions.into_iter().find_map(|it| it.problem)),
        }
    }
}

pub(super) fn topics(call: &Call, query: SearchQuery, (): ()) -> ApiResult<Page<MirrorTopic>> {
    let name = |it: &MirrorTopic| it.name.clone();
    call.page(&query.page(), name, |after, wanted| {
        // The total of a search needs all topics.
        let is_search = !query.search.is_empty();
        let (status, mut topics) = if is_search {
            call.admin().mirror_with_topics(call.name("mirror"))?
        } else {
            let after = after.map(|name| (name.as_str(), i32::MAX));
            let (status, mut topics) = call.admin().mirror_with_some_topics(call.name("mirror"), after, wanted)?;
            // A later topic may have only its first partitions.
            topics.truncate(wanted);
            (status, topics)
        };
        let is_lag_known = status.source_silent_ms < MAX_SILENCE_MS;
        topics.retain(|it| query.matches(&[&it.name]));
        let total = if is_search { topics.len() } else { status.topics + status.ignored_topics };
        let topics = topics.into_iter().map(|it| MirrorTopic::new(it, is_lag_known));
        Ok(Page { total, ..Page::whole(topics.collect(), Vec::new()) })
    })
}
