//! Serves the requests of [`super::api`]. The caller has authorized them.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use engine_client::error::check_with_message;
use engine_control::controller::mirrors::{MirrorChange, SourceTopic, unknown_mirror};
use engine_control::controller::topics::MAX_PARTITIONS_PER_REQUEST;
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::configs::topic_configs::is_read_only;
use engine_metadata::configs::topic_policy::PROTECTED_PATTERN;
use engine_metadata::configs::topic_policy::patterns::TopicPatterns;
use engine_metadata::image::Topic;
use engine_metadata::mirrors::{Mirror, Phase, StopReason, WriteDenial, check_name};
use engine_metadata::{MetadataImage, features};
use engine_runtime::io::YieldBudget;
use engine_runtime::version::Version;
use engine_storage::log::PartitionId;
use engine_storage::shard::context::topic_patterns::COMPILE_PATTERN;
use engine_storage::shard::message::MirrorProgress;
use serde::Serialize;
use serde::de::DeserializeOwned;
use wire::protocol::messages::corelog_mirrors::CorelogMirrorsRequest;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::api::{
    Action, Created, Cuts, Denial, DigestRequest, Digests, MAX_DENIALS, MAX_LISTED, MAX_NAMED_TOPICS,
    MAX_PAGE_PARTITIONS, MirrorList, MirrorRequest, MirrorSettings, TopicOutcome, TopicPage, TopicStatus,
};
use super::patterns::Patterns;
use super::progress::{self, partitions_of};
use super::rounds::{read_source_starts, trial};
use super::source::{Source, SourceConnection, TopicMetadata, describe};
use super::{Mirroring, Snapshot, configs, digests, lock, runner};

/// The lowest `--rate`, in bytes per second.
const MIN_RATE: u64 = 1 << 10;
/// How long a request waits for a status that has the current metadata.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(5);
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(20);

fn invalid(reason: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::InvalidRequest, reason.into())
}

/// Converts a failure of the source into a sentence for the operator.
fn failed(error: anyhow::Error) -> ApiError {
    let mut text = describe(&error);
    text.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
    ApiError::new(ErrorCode::NetworkException, text + ".")
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the types of the API can be serialized")
}

/// Sends a change to the controller, and returns its results.
pub(super) async fn submit(mirroring: &Mirroring, name: &str, change: MirrorChange) -> Vec<Result<(), ApiError>> {
    match mirroring.core.controller(ControllerRequest::ChangeMirror(name.to_owned(), Box::new(change))).await {
        Some(ControllerReply::Partitions(results)) => results,
        _ => vec![Err(ApiError::new(ErrorCode::RequestTimedOut, "This broker is shutting down; try another one."))],
    }
}

/// Like [`submit`], for a change with one result.
pub(super) async fn submit_one(mirroring: &Mirroring, name: &str, change: MirrorChange) -> Result<(), ApiError> {
    submit(mirroring, name, change).await.into_iter().collect()
}

/// Sends a request of this API to the source.
pub(super) async fn ask_source<T: DeserializeOwned>(
    mirroring: &Mirroring,
    connection: &mut SourceConnection,
    request: &MirrorRequest,
) -> anyhow::Result<T> {
    ensure!(connection.is_corelog(), "the source is not a Corelog cluster");
    let frame = connection.exchange(&CorelogMirrorsRequest { body: json(request).into() }, 0).await?;
    let _charge = mirroring.memory.for_work(16 * frame.bytes.len())?;
    connection.read::<CorelogMirrorsRequest<'_>, _>(&frame, |response| {
        check_with_message(response.error_code, response.error_message.as_deref())?;
        Ok(serde_json::from_slice(&response.body)?)
    })
}

/// Answers a request with the JSON of the type that the request names.
///
/// # Errors
/// A sentence with the remedy. NETWORK_EXCEPTION stands for a failure of the source.
pub async fn serve(mirroring: &Rc<Mirroring>, request: MirrorRequest) -> Result<Vec<u8>, ApiError> {
    let image = mirroring.core.image().share();
    let (name, action) = match request {
        MirrorRequest::Status => return Ok(json(&list(mirroring, &image).await?)),
        MirrorRequest::Cuts(topic) => return Ok(json(&cuts(&image, &topic, mirroring.io().wall_clock_ms())?)),
        MirrorRequest::AclSources => {
            let copying = image.mirrors.all.values().filter(|it| it.settings.copies_acls && !it.is_final);
            return Ok(json(&Vec::from_iter(copying.map(|mirror| &mirror.source_cluster_id))));
        }
        MirrorRequest::EpochStart => {
            let stopping =
                || ApiError::new(ErrorCode::RequestTimedOut, "This broker is shutting down; try another one.");
            return Ok(json(&mirroring.core.term_start().await.ok_or_else(stopping)?));
        }
        MirrorRequest::Mirror(name, action) => (name, action),
    };
    check_name(&name).map_err(invalid)?;
    let call = Call { mirroring, image: &image, name: &name };
    let change = match action {
        Action::Create { settings, excluded_topics, is_dry_run } => {
            return Ok(json(&call.create(settings, excluded_topics, is_dry_run).await?));
        }
        Action::Topics(after) => return Ok(json(&page(&call.snapshot().await?.topics, after))),
        Action::Digests(request) => return Ok(json(&call.digests(&request).await?)),
        Action::Resync { topics, is_dry_run } => return Ok(json(&call.replace(&topics, false, is_dry_run).await?)),
        Action::Attach { topics, is_dry_run } => return Ok(json(&call.replace(&topics, true, is_dry_run).await?)),
        Action::Alter { before, after, retries, excluded_topics } => {
            call.check_settings(&after, excluded_topics.as_deref().unwrap_or_default()).await?;
            MirrorChange::Alter { before, after, retries, excluded_topics }
        }
        Action::Delete { deletes_topics } => MirrorChange::Delete(deletes_topics),
        Action::Promote { topics, needs_fence } => MirrorChange::Promote(call.ids(topics)?, needs_fence),
        Action::CancelPromotion => MirrorChange::CancelPromotion,
        Action::Failover(topics) => MirrorChange::Failover(call.ids(topics)?, mirroring.io().wall_clock_ms()),
        Action::Denials => return Ok(json(&call.denials()?)),
        Action::DecideDenials { kept, dropped } => call.decision(&kept, &dropped)?,
        Action::AcceptSource => {
            call.check_level_4("--accept-source needs corelog.version 4. No step back is detected below that level.")?;
            MirrorChange::AcceptSource
        }
    };
    submit_one(mirroring, &name, change).await.map(|()| json(&()))
}

async fn list(mirroring: &Rc<Mirroring>, image: &MetadataImage) -> Result<MirrorList, ApiError> {
    if !image.mirrors.all.is_empty() && !mirroring.is_runner(image) {
        let runner = runner(image).ok_or(ApiError::new(ErrorCode::RequestTimedOut, "Every broker is fenced."))?;
        return Ok(MirrorList { runner: Some(runner), mirrors: Vec::new() });
    }
    let mut mirrors = Vec::new();
    for name in image.mirrors.all.keys() {
        mirrors.push(Call { mirroring, image, name }.snapshot().await?.status.clone());
    }
    Ok(MirrorList { runner: None, mirrors })
}

fn cuts(image: &MetadataImage, name: &str, now_ms: i64) -> Result<Cuts, ApiError> {
    let topic = image.topic(name).filter(|topic| image.mirrors.is_writable(topic.id));
    let found = topic.and_then(|topic| Some((topic.id, image.mirrors.topics.get(&topic.id)?)));
    let Some((id, mirrored)) = found else { return Err(invalid("The topic has not been promoted from a mirror.")) };
    let Phase::Sealed { at_ms, .. } = mirrored.phase else { unreachable!("a writable topic is sealed") };
    let cuts = image.mirrors.seals_of(id).filter_map(|(id, seal)| Some((*id, seal.cut?.offset)));
    Ok(Cuts {
        topic_id: id.to_string(),
        source_topic_id: mirrored.source_id.to_string(),
        age_ms: u64::try_from(now_ms - at_ms).unwrap_or(0),
        partitions: cuts.map(|(id, cut)| (cut, image.mirrors.position(id).last_epoch(cut, None))).collect(),
        has_diverged: image
            .mirrors
            .positions_of(id)
            .any(|(_, position)| position.stop.as_ref().is_some_and(|stop| stop.reason == StopReason::Diverged)),
    })
}

fn page(topics: &[TopicStatus], after: Option<(String, i32)>) -> TopicPage {
    let (name, partition) = after.unwrap_or_default();
    let mut page = TopicPage::default();
    let mut space = MAX_PAGE_PARTITIONS;
    for topic in &topics[topics.partition_point(|topic| topic.name < name)..] {
        let first =
            if topic.name == name { topic.partitions.partition_point(|it| it.partition <= partition) } else { 0 };
        if topic.name == name && first == topic.partitions.len() {
            continue;
        }
        let partitions = Vec::from_iter(topic.partitions[first..].iter().take(space).cloned());
        space -= partitions.len().max(1);
        page.next = (space == 0).then(|| (topic.name.clone(), partitions.last().map_or(0, |it| it.partition)));
        let TopicStatus { name, ignored_because, is_read_only, is_compacted, .. } = topic;
        page.topics.push(TopicStatus {
            name: name.clone(),
            ignored_because: ignored_because.clone(),
            is_read_only: *is_read_only,
            is_compacted: *is_compacted,
            partitions,
        });
        if space == 0 {
            break;
        }
    }
    page
}

/// A request about one mirror.
struct Call<'a> {
    mirroring: &'a Rc<Mirroring>,
    image: &'a MetadataImage,
    name: &'a str,
}

impl Call<'_> {
    fn mirror(&self) -> Result<&Mirror, ApiError> {
        self.image.mirrors.all.get(self.name).ok_or_else(|| unknown_mirror(self.name))
    }

    fn source(&self) -> Result<Source, ApiError> {
        Ok(Source::new(self.mirroring, self.name, Some(&self.mirror()?.source_cluster_id)))
    }

    /// Returns a status that is based on the caller's metadata, or on a later one.
    async fn snapshot(&self) -> Result<Arc<Snapshot>, ApiError> {
        self.mirror()?;
        if !self.mirroring.is_runner(self.image) {
            return Err(ApiError::new(ErrorCode::NotController, "Another broker runs the mirrors."));
        }
        let io = self.mirroring.io();
        let until = io.now() + SNAPSHOT_TIMEOUT;
        while io.now() < until {
            if let Some(shared) = lock(&self.mirroring.node.mirrors).get(self.name) {
                match lock(&shared.snapshot).clone().filter(|it| it.metadata_offset >= self.image.offset) {
                    Some(snapshot) => return Ok(snapshot),
                    None => shared.is_snapshot_wanted.store(true, Ordering::Relaxed),
                }
            }
            io.sleep(SNAPSHOT_POLL_INTERVAL).await;
        }
        Err(ApiError::new(ErrorCode::RequestTimedOut, "The status of the mirror is not known yet."))
    }

    async fn check_settings(&self, settings: &MirrorSettings, excluded_topics: &str) -> Result<Patterns, ApiError> {
        if settings.rate.is_some_and(|rate| rate < MIN_RATE) {
            return Err(invalid("--rate must be at least 1 KiB per second."));
        }
        Patterns::compile(self.mirroring, settings, excluded_topics).await.map_err(invalid)
    }

    async fn create(
        &self,
        settings: MirrorSettings,
        excluded_topics: String,
        is_dry_run: bool,
    ) -> Result<Created, ApiError> {
        let mut patterns = self.check_settings(&settings, &excluded_topics).await?;
        let mut connection = Source::new(self.mirroring, self.name, None).bootstrap().await.map_err(failed)?;
        let metadata = connection.all_metadata(&mut |name| patterns.topics.selects(name)).await.map_err(failed)?;
        let source_cluster_id = connection.cluster_id.clone();
        drop(connection);
        let source = Source::new(self.mirroring, self.name, Some(&source_cluster_id));
        let conflicts = || metadata.topics.keys().filter(|name| self.image.topic(name).is_some());
        let trial = Box::pin(trial::run(self.mirroring, source, &settings, &mut patterns, &metadata)).await;
        let created = Created {
            source_cluster_id: source_cluster_id.clone(),
            topics: metadata.topics.len(),
            partitions: metadata.topics.values().flatten().map(|topic| topic.leaders.len()).sum(),
            conflicts: conflicts().count(),
            conflicting_topics: conflicts().take(MAX_LISTED).cloned().collect(),
            problems: trial.problems,
            some_range_grants: trial.some_range_grants,
            some_tiered_topics: trial.some_tiered_topics,
        };
        if !is_dry_run {
            let now_ms = self.mirroring.io().wall_clock_ms();
            let change = MirrorChange::Create { settings, source_cluster_id, now_ms, excluded_topics };
            submit_one(self.mirroring, self.name, change).await?;
        }
        Ok(created)
    }

    fn check_level_4(&self, refusal: &'static str) -> Result<(), ApiError> {
        if features::version(self.image) < Version::V4 {
            return Err(ApiError::new(ErrorCode::UnsupportedVersion, refusal));
        }
        Ok(())
    }

    fn denials(&self) -> Result<Vec<Denial>, ApiError> {
        self.mirror()?;
        let with_decision = |is_dropped: bool| {
            let held = self.image.held_denials(self.name).filter(move |(_, held)| held.is_dropped == is_dropped);
            held.map(move |(denial, _)| Denial { topics: denial.topics.clone(), is_dropped })
        };
        Ok(with_decision(false).chain(with_decision(true)).take(MAX_DENIALS).collect())
    }

    fn decision(&self, kept: &[String], dropped: &[String]) -> Result<MirrorChange, ApiError> {
        self.check_level_4(
            "--keep-deny and --drop-deny need corelog.version 4. Run `corelog cluster upgrade`, or leave them out, and \
             remove each fence with `corelog acl delete --deny` once its topics are writable.",
        )?;
        if kept.len() + dropped.len() > MAX_DENIALS {
            return Err(invalid(format!("One request can decide on at most {MAX_DENIALS} denials.")));
        }
        let parse = |topics: &String| {
            let reason = || invalid(format!("'{topics:.249}' is neither a topic's name nor a prefix followed by *."));
            WriteDenial::parse(topics).ok_or_else(reason)
        };
        let kept = kept.iter().map(parse).collect::<Result<BTreeSet<_>, _>>()?;
        let dropped = dropped.iter().map(parse).collect::<Result<BTreeSet<_>, _>>()?;
        if let Some(both) = kept.intersection(&dropped).next() {
            return Err(invalid(format!("The denial on {} cannot be both kept and dropped.", both.topics)));
        }
        Ok(MirrorChange::DecideDenials(kept, dropped))
    }

    fn own_topic(&self, name: &str) -> Result<(Uuid, Uuid), ApiError> {
        let id = self.image.names.get(name);
        let found = id.and_then(|id| Some((*id, self.image.mirrors.topics.get(id)?)));
        let own = found.filter(|(_, topic)| topic.mirror.as_deref() == Some(self.name));
        let ids = own.map(|(id, topic)| (id, topic.source_id));
        ids.ok_or_else(|| invalid(format!("The mirror {} has no topic {name:.249}.", self.name)))
    }

    fn ids(&self, topics: Option<Vec<String>>) -> Result<Option<BTreeSet<Uuid>>, ApiError> {
        self.mirror()?;
        topics.map(|names| names.iter().map(|name| Ok(self.own_topic(name)?.0)).collect()).transpose()
    }

    async fn digests(&self, request: &DigestRequest) -> Result<Digests, ApiError> {
        let source = self.source()?;
        let (topic_id, source_id) = self.own_topic(&request.topic)?;
        let state = self.image.partition(topic_id, request.partition);
        if state.is_none_or(|state| state.leader != self.mirroring.core.config().node_id) {
            return Err(ApiError::new(ErrorCode::NotLeaderOrFollower, "This broker does not lead the partition."));
        }
        let id = PartitionId { topic_id, partition: request.partition };
        let shared = self.mirroring.node.of(self.name);
        let rate = digests::RateLimit { shared, bytes_per_second: self.mirror()?.settings.rate };
        digests::read(self.mirroring, (&source, &rate), (id, source_id), request).await.map_err(failed)
    }

    /// Attaches topics, or else replaces them by empty copies. The source must have each topic.
    async fn replace(&self, names: &[String], attaches: bool, is_dry_run: bool) -> Result<Vec<TopicOutcome>, ApiError> {
        if names.len() > MAX_NAMED_TOPICS {
            return Err(invalid(format!("One request can name at most {MAX_NAMED_TOPICS} topics.")));
        }
        let excluded_topics = self.image.mirrors.exclude_pattern(self.name);
        let mut patterns = self.check_settings(&self.mirror()?.settings, excluded_topics).await?;
        let find =
            |name: &String| self.image.topic(name).ok_or_else(|| invalid(format!("There is no topic {name:.249}.")));
        let topics =
            names.iter().map(|name| Ok((name.as_str(), find(name)?))).collect::<Result<BTreeMap<_, _>, ApiError>>()?;
        let mut connection = self.source()?.bootstrap().await.map_err(failed)?;
        let metadata = connection.metadata(&topics.keys().copied().collect()).await.map_err(failed)?;
        let starts = Box::pin(read_source_starts(self.source()?, self.image, &metadata)).await;
        let ids = topics.values().flat_map(|topic| partitions_of(self.image, topic.id));
        let progress = progress::ask(self.mirroring, self.image, ids).await;
        let yield_budget = YieldBudget::new(self.mirroring.io());
        let rules = TopicPatterns::new(COMPILE_PATTERN);
        let mut outcomes = Vec::new();
        for (name, topic) in topics {
            yield_budget.spend(topic.partitions.len()).await;
            let logs: Option<Vec<&MirrorProgress>> =
                partitions_of(self.image, topic.id).map(|id| progress.get(&id)).collect();
            let is_copy = self.own_topic(name).is_ok() && self.image.mirrors.is_copying(topic.id);
            let source = metadata.topics.get(name).and_then(|it| it.as_ref().ok());
            let cuts = match source.filter(|_| !is_copy) {
                Some(source) => self.cuts_of(&mut connection, topic, source).await,
                None => Err(anyhow!("the topic has no cuts")),
            };
            let source_start = |partition: i32| starts.get(&PartitionId { topic_id: topic.id, partition }).copied();
            let stranded_offsets = match is_copy {
                true => source.is_some_and(|source| self.is_unchanged_copy(topic, source, &progress)).then_some(0),
                false => cuts
                    .as_ref()
                    .ok()
                    .zip(logs.as_deref())
                    .and_then(|(cuts, logs)| count_stranded(cuts, logs, source_start)),
            };
            let sentence = |error| failed(error).message.unwrap_or_default().to_string();
            let change = match source {
                _ if !patterns.topics.selects(name) => {
                    Err("The mirror's --topics does not match it, or its --exclude-topics does.".to_owned())
                }
                None => Err("The source does not have it, so this may be the last copy. See `failover`.".to_owned()),
                _ if is_copy && attaches => Err("The mirror copies it already.".to_owned()),
                _ if rules.is_protected(self.image, name) => Err(format!("The rule {PROTECTED_PATTERN} protects it.")),
                _ if !is_copy && !is_read_only(&topic.configs) => Err("Set read.only=true on it first.".to_owned()),
                Some(source) if attaches => {
                    cuts.and_then(|cuts| self.attachment(topic, source, &cuts, logs.as_deref())).map_err(sentence)
                }
                Some(source) => self.resync(&mut connection, topic, source).await.map_err(sentence),
            };
            let refusal = match change {
                Ok(_) if is_dry_run => None,
                Ok(change) => submit_one(self.mirroring, self.name, change)
                    .await
                    .err()
                    .map(|error| error.message.as_deref().unwrap_or(error.error.name()).to_owned()),
                Err(refusal) => Some(refusal),
            };
            let offsets = logs.map(|logs| logs.iter().map(|log| (log.end - log.start).max(0) as u64).sum());
            outcomes.push(TopicOutcome { topic: name.to_owned(), offsets, stranded_offsets, refusal });
        }
        Ok(outcomes)
    }

    /// Returns the source's cuts, if its topic has been promoted from `topic`.
    async fn cuts_of(
        &self,
        connection: &mut SourceConnection,
        topic: &Topic,
        source: &TopicMetadata,
    ) -> anyhow::Result<Cuts> {
        let request = MirrorRequest::Cuts(topic.name.clone());
        let cuts: Cuts =
            ask_source(self.mirroring, connection, &request).await.context("cannot read the source's cuts")?;
        let is_pair = cuts.source_topic_id == topic.id.to_string() && cuts.topic_id == source.id.to_string();
        ensure!(is_pair, "the source's topic has not been copied from this one; save its records, and use `resync`");
        Ok(cuts)
    }

    /// Returns true if the source is known to continue every partition of the copy `topic` (M10).
    fn is_unchanged_copy(
        &self,
        topic: &Topic,
        source: &TopicMetadata,
        progress: &BTreeMap<PartitionId, MirrorProgress>,
    ) -> bool {
        let is_checked = |id: PartitionId| {
            let epoch = source.leaders.get(id.partition as usize).map(|(_, epoch)| *epoch);
            epoch.is_some() && progress.get(&id).is_some_and(|it| it.checked_epoch == epoch)
        };
        source.is_topic(self.image.mirrors.topics[&topic.id].source_id)
            && partitions_of(self.image, topic.id).all(is_checked)
    }

    fn source_topic(&self, topic: &Topic, source: &TopicMetadata) -> SourceTopic {
        SourceTopic {
            name: topic.name.clone(),
            id: source.id,
            leader_epochs: source.leaders.iter().map(|(_, epoch)| *epoch).collect(),
            replication_factor: source.replication_factor,
            configs: None,
            now_ms: self.mirroring.io().wall_clock_ms(),
        }
    }

    /// Returns the change that replaces `topic` by an empty copy. The rounds add the partitions of a very large topic.
    async fn resync(
        &self,
        connection: &mut SourceConnection,
        topic: &Topic,
        source: &TopicMetadata,
    ) -> anyhow::Result<MirrorChange> {
        let configs = configs::read(self.mirroring, connection, &[&topic.name]).await?.remove(0)?;
        let mut source = SourceTopic { configs: Some(configs.overrides), ..self.source_topic(topic, source) };
        source.leader_epochs.truncate(MAX_PARTITIONS_PER_REQUEST);
        Ok(MirrorChange::Resync { topics: BTreeSet::from([topic.id]), sources: vec![source] })
    }

    /// Returns the change that attaches `topic`, if the source has all its records.
    fn attachment(
        &self,
        topic: &Topic,
        source: &TopicMetadata,
        cuts: &Cuts,
        logs: Option<&[&MirrorProgress]>,
    ) -> anyhow::Result<MirrorChange> {
        let logs = logs.context("a local partition has no leader")?;
        for (partition, log) in logs.iter().enumerate() {
            if planted!(MirrorAttachesBeyondCut) {
                break;
            }
            let cut = cuts.partitions.get(partition).map_or(log.start, |(cut, _)| *cut);
            ensure!(
                log.end <= cut,
                "partition {partition} has stranded records from offset {cut} to {}; save them, and use `resync`",
                log.end
            );
        }
        ensure!(
            logs.len() <= cuts.partitions.len(),
            "the source has not copied its empty last partitions; use `resync`"
        );
        let source = self.source_topic(topic, source);
        let sealed_ms = source.now_ms.saturating_sub_unsigned(cuts.age_ms).max(0);
        Ok(MirrorChange::Attach(topic.id, source, (cuts.partitions[..logs.len()].to_vec(), sealed_ms)))
    }
}

/// Returns the offsets of `logs` that the source does not have: those beyond its `cuts`, those below its log starts,
/// and all of a partition that it has not copied. Returns `None` if a start is unknown, or if a log has lost its
/// history, because its records below the cut may then be others (M27).
fn count_stranded(cuts: &Cuts, logs: &[&MirrorProgress], source_start: impl Fn(i32) -> Option<i64>) -> Option<u64> {
    let mut total = 0_u64;
    for (partition, log) in logs.iter().enumerate() {
        let cut = cuts.partitions.get(partition).map_or(0, |(cut, _)| *cut);
        if log.end < cut || cuts.has_diverged {
            return None;
        }
        let shared = if cut > log.start { cut - source_start(partition as i32)?.clamp(log.start, cut) } else { 0 };
        total = total.saturating_add((log.end - log.start - shared).max(0) as u64);
    }
    Some(total)
}
