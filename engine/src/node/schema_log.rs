//! The broker's side of the schema registry: reads the topic `_schemas`, and appends to it on a condition.
//!
//! The rules G1 to G23 are in `engine/docs/schema-registry.md`. This module does not know the records of schemas.
//! Only the leader of the topic's first partition serves them; any other broker names the leader.

use std::time::Duration;

use bytes::Bytes;
use engine_control::controller::placement::internal_replication_factor;
use engine_control::controller::{ConfigChange, ConfigResource, ControllerReply, ControllerRequest, NewTopic};
use engine_coordinator::CoordinatorKind;
use engine_metadata::MetadataImage;
use engine_metadata::configs::topic_configs::{self, REGISTRY_OWNER, RegistryOwner, TopicConfig};
use engine_metadata::image::Topic;
use engine_metadata::mirrors::Phase;
use engine_metadata::partitions::NO_EPOCH;
use engine_runtime::io::Class;
use engine_runtime::io::store::StoreErrorKind;
use engine_storage::remote::client::StoreClient;
use engine_storage::remote::position::Position;
use engine_storage::shard::message::{ListOffset, LogEnd, PartitionId, Read, ReadFrom, ReadPart, Reply, Request};
use serde::{Deserialize, Serialize};
use wire::protocol::{ApiError, ErrorCode};
use wire::record::{BatchBuilder, Scratch, batches};

use super::Core;

/// The topic that stores the schemas.
pub const TOPIC: &str = engine_metadata::SCHEMAS_TOPIC;
/// The size after which a read returns no further batch.
pub const PAGE_BYTES: usize = 256 << 10;
/// The largest batch that is appended, and the most that a batch may decompress to.
pub const MAX_BATCH_BYTES: usize = 2 << 20;
/// The error of an append whose condition does not hold.
pub const CONFLICT: ErrorCode = ErrorCode::InvalidUpdateVersion;

/// How long a broker waits for metadata that the controller has committed.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
const METADATA_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long the creation of the topic waits for the remote store.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);

/// The body of a CorelogSchemas request. The body of every response is a [`LogReply`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogRequest {
    /// Reads a page of batches.
    Read(ReadPosition),
    /// Appends the request's batch with `acks=all`, if the log still ends as a [`Page`] has described it (G9).
    Append(AppendCondition),
    /// Creates the topic, unless it exists (G7).
    Create,
    /// Lets Corelog write to a topic that another registry has written (G12).
    TakeOver,
    /// Waits until the broker has applied all committed metadata, including the ACLs.
    SyncMetadata,
    /// Extends [`Page::reserved_ids`] (G11).
    ReserveIds {
        /// The topic's id, in its text form.
        topic_id: String,
        /// The registry needs the ids below this one.
        end: i64,
    },
    /// Asks where the broker serves the registry's REST API. Any client may send this request.
    Locate,
}

/// The place from which a reader continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadPosition {
    /// The first offset to read.
    pub offset: i64,
    /// The leader epoch of the last batch that was read, or -1 (KIP-320).
    pub last_epoch: i32,
}

impl ReadPosition {
    /// The position of a reader that has read nothing.
    pub const START: ReadPosition = ReadPosition { offset: 0, last_epoch: NO_EPOCH };
}

/// The end of the log, as one leader has reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendCondition {
    /// The topic's id, in its text form.
    pub topic_id: String,
    /// The leader's epoch.
    pub leader_epoch: i32,
    /// The high watermark.
    pub offset: i64,
}

/// The events after which the topic may be missing records that were committed (G11).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Losses {
    /// The instance id of the cluster.
    pub cluster: String,
    /// The leader epoch of the last unclean election, or -1.
    pub unclean_epoch: i32,
    /// When the topic's mirror failed over, in milliseconds since the Unix epoch, or 0.
    pub failover_ms: i64,
}

/// The key of the record that a restore appends last. Other registries take it for their NOOP record.
pub const RESTORE_KEY: &[u8] = br#"{"keytype":"NOOP","magic":0}  "#;

/// The value of [`RESTORE_KEY`], as JSON.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RestoreMarker {
    /// A number that is greater than in every earlier restore from the same store.
    pub restores: i64,
}

/// The writer of the topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Writer {
    /// Corelog's registry.
    Corelog,
    /// Another registry, or none.
    Foreign,
    /// A mirror.
    Mirror,
    /// A restore that has not written all records yet.
    Restore,
}

/// Describes the batches in a response, and the topic at the time of the read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The end of the committed records.
    pub end: AppendCondition,
    /// True if the log does not continue the reader's position. The response then has no batches.
    pub has_diverged: bool,
    /// The first offset that the page could have had. It is greater than the requested one if the log starts later.
    pub first_offset: i64,
    /// The writer of the topic.
    pub writer: Writer,
    /// The events that may have removed committed records.
    pub losses: Losses,
    /// A number that rises with every restore and every new mirror of the cluster. It starts at 0.
    pub generation: i64,
    /// When a mirror last began to copy the topic, in milliseconds since the Unix epoch, or 0.
    pub mirrored_since_ms: i64,
    /// The topic's `delete.retention.ms`.
    pub delete_retention_ms: i64,
    /// The schema ids that the metadata has reserved for the topic.
    pub reserved_ids: ReservedIds,
}

/// The schema ids that a topic may assign (G11).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedIds {
    /// The lower ids may have named the schemas of a deleted topic, or of the cluster before its restore.
    pub start: i64,
    /// The first id that is not reserved.
    pub end: i64,
}

/// The port on which a broker serves the REST API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryPort {
    /// The number of the port.
    pub number: u16,
    /// True for the port of `--schema-registry`, and false for the HTTP port.
    pub is_own: bool,
    /// True if the port accepts no plaintext.
    pub needs_tls: bool,
}

/// The reply to [`LogRequest::Locate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// `None` if the broker does not serve the REST API.
    pub port: Option<RegistryPort>,
    /// True if the broker knows the topic.
    pub has_topic: bool,
}

/// The body of a CorelogSchemas response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogReply {
    /// The result of a read.
    Page(Page),
    /// The topic does not exist, as the controller has confirmed.
    NoTopic,
    /// The request must go to this broker. Nothing was done.
    Redirect(i32),
    /// The change is made.
    Done,
    /// The place of the REST API.
    Location(Location),
}

fn stopping() -> ApiError {
    ApiError::new(ErrorCode::RequestTimedOut, "The broker is shutting down.")
}

fn check(error: ErrorCode) -> Result<(), ApiError> {
    match error {
        ErrorCode::None => Ok(()),
        error => Err(ApiError::new(error, format!("The leader of {TOPIC} returns {}.", error.name()))),
    }
}

/// Performs `request`, and returns the reply with the batches that were read. `batch` is the batch to append.
/// `port` is that of this broker.
///
/// # Errors
/// [`CONFLICT`], or the error of the partition or the controller. After any other error of an append, the batch may
/// still enter the log.
pub async fn serve(
    core: &Core,
    request: LogRequest,
    batch: Bytes,
    port: Option<RegistryPort>,
) -> Result<(LogReply, Vec<Bytes>), ApiError> {
    match request {
        LogRequest::Read(position) => return read(core, position).await,
        LogRequest::Append(condition) => append(core, &condition, batch).await?,
        LogRequest::Create => create(core).await?,
        LogRequest::TakeOver => take_over(core).await?,
        LogRequest::SyncMetadata => sync_metadata(core).await?,
        LogRequest::ReserveIds { topic_id, end } => reserve_ids(core, &topic_id, end).await?,
        LogRequest::Locate => {
            let has_topic = core.image().topic(TOPIC).is_some();
            return Ok((LogReply::Location(Location { port, has_topic }), Vec::new()));
        }
    }
    Ok((LogReply::Done, Vec::new()))
}

async fn sync_metadata(core: &Core) -> Result<(), ApiError> {
    if core.config().cluster.is_none() {
        return Ok(());
    }
    let unconfirmed = || {
        let reason = "The broker cannot confirm that its metadata is up to date. Check that a majority of the \
                      controllers is running.";
        ApiError::new(ErrorCode::RequestTimedOut, reason)
    };
    let reply = core.controller(ControllerRequest::DescribeQuorum).await;
    let Some(ControllerReply::DescribeQuorum(Ok(Some(state)))) = reply else { return Err(unconfirmed()) };
    let deadline = core.io().now() + METADATA_TIMEOUT;
    while core.image().offset < state.committed {
        if core.io().now() >= deadline {
            return Err(unconfirmed());
        }
        core.io().sleep(METADATA_POLL_INTERVAL).await;
    }
    Ok(())
}

async fn reserve_ids(core: &Core, topic_id: &str, end: i64) -> Result<(), ApiError> {
    let image = core.image();
    let topic = image.topic(TOPIC).filter(|topic| topic.id.to_string() == topic_id);
    let Some(topic) = topic else { return check(CONFLICT) };
    match core.controller(ControllerRequest::ReserveSchemaIds { topic_id: topic.id, end }).await {
        Some(ControllerReply::Done(result)) => result,
        _ => Err(stopping()),
    }
}

fn writer_of(image: &MetadataImage, topic: &Topic) -> Writer {
    match topic_configs::registry_owner(&topic.configs) {
        _ if !image.mirrors.is_writable(topic.id) => Writer::Mirror,
        RegistryOwner::None => Writer::Foreign,
        RegistryOwner::Corelog => Writer::Corelog,
        RegistryOwner::Restore => Writer::Restore,
    }
}

/// Reads a page. Its end is at least that of every append that was acknowledged before the call.
pub(super) async fn read(core: &Core, position: ReadPosition) -> Result<(LogReply, Vec<Bytes>), ApiError> {
    let mut may_be_stale = core.image().topic(TOPIC).is_none();
    if planted!(RegistryTrustsStaleMetadata) {
        may_be_stale = false;
    }
    if may_be_stale {
        sync_metadata(core).await?;
    }
    let image = core.image();
    let Some(topic) = image.topic(TOPIC) else { return Ok((LogReply::NoTopic, Vec::new())) };
    let state = &topic.partitions[0];
    if state.leader < 0 {
        return Err(ApiError::new(ErrorCode::LeaderNotAvailable, format!("The topic {TOPIC} has no leader.")));
    }
    if state.leader != core.config().node_id {
        return Ok((LogReply::Redirect(state.leader), Vec::new()));
    }
    let id = PartitionId { topic_id: topic.id, partition: 0 };
    let shard = core.shard_of(id);
    let current_leader_epoch = state.leader_epoch;
    // Unlike a read below the end, this fails on a leader that may have been replaced.
    let latest = ListOffset { id, current_leader_epoch, timestamp: -1, read_committed: false, allow_follower: false };
    let Some(Reply::ListOffsets(listed)) = core.request(shard, Request::ListOffsets(vec![latest])).await else {
        return Err(stopping());
    };
    check(listed[0].error)?;
    let read_at = async |offset, last_fetched_epoch| {
        let part = ReadFrom { current_leader_epoch, last_fetched_epoch, ..ReadFrom::new(id, offset, PAGE_BYTES) };
        let read = Read { read_committed: false, max_bytes: PAGE_BYTES, min_one_batch: true, parts: vec![part] };
        core.read(shard, read).await.map(|mut parts| parts.remove(0)).ok_or_else(stopping)
    };
    let mut first_offset = position.offset;
    // A mirrored partition would make a reader beyond its end wait.
    let mut part = match position.offset > listed[0].offset {
        true => ReadPart::rejected(ErrorCode::OffsetOutOfRange),
        false => read_at(first_offset, position.last_epoch).await?,
    };
    if part.error == ErrorCode::OffsetOutOfRange && position.offset == 0 {
        let earliest =
            ListOffset { id, current_leader_epoch, timestamp: -2, read_committed: false, allow_follower: false };
        let Some(Reply::ListOffsets(start)) = core.request(shard, Request::ListOffsets(vec![earliest])).await else {
            return Err(stopping());
        };
        check(start[0].error)?;
        first_offset = start[0].offset;
        part = read_at(first_offset, NO_EPOCH).await?;
    }
    let has_diverged = part.diverging_epoch.is_some() || part.error == ErrorCode::OffsetOutOfRange;
    if !has_diverged {
        check(part.error)?;
        let is_delayed = part.awaits_memory || part.loading_offset.is_some();
        check(if is_delayed { ErrorCode::OffsetNotAvailable } else { ErrorCode::None })?;
    }
    let mirrored = image.mirrors.topics.get(&topic.id);
    let failover_ms = match mirrored.map(|it| it.phase) {
        Some(Phase::Sealed { is_failover: true, at_ms, .. }) => at_ms,
        _ => 0,
    };
    let offset = part.high_watermark.max(listed[0].offset);
    let config = TopicConfig::resolve(&topic.configs, &image.broker_values(&core.config().settings));
    let ids = image.schema_ids.of(topic.id);
    let page = Page {
        end: AppendCondition { topic_id: topic.id.to_string(), leader_epoch: current_leader_epoch, offset },
        has_diverged,
        first_offset,
        writer: writer_of(&image, topic),
        losses: Losses { cluster: image.instance_id.clone(), unclean_epoch: state.unclean_epoch, failover_ms },
        generation: Position::of(&image).restores,
        mirrored_since_ms: mirrored.map_or(0, |it| it.since_ms),
        delete_retention_ms: config.delete_retention_ms,
        reserved_ids: ReservedIds { start: ids.start, end: ids.end },
    };
    Ok((LogReply::Page(page), if has_diverged { Vec::new() } else { part.records }))
}

/// Passes the offset, key and value of each data record of `page` to `visit`, and advances `position` past the page.
/// May take milliseconds, because it decompresses.
///
/// # Errors
/// A message if a batch is corrupt or too large. The batches before it have been visited and passed.
pub fn for_each_record(
    page: &Page,
    bytes: &[u8],
    position: &mut ReadPosition,
    mut visit: impl FnMut(i64, Option<&[u8]>, Option<&[u8]>),
) -> Result<(), String> {
    let mut scratch = Scratch::new();
    let mut plain = Vec::new();
    position.offset = position.offset.max(page.first_offset);
    for batch in batches(bytes) {
        let first = position.offset;
        let unreadable = |reason: String| format!("The batch at offset {first} of {TOPIC} cannot be read: {reason}");
        let batch = batch.map_err(|error| unreadable(error.to_string()))?;
        if !batch.attributes().is_control() {
            let records = batch.records(&mut scratch, &mut plain, MAX_BATCH_BYTES);
            for record in records.map_err(|error| unreadable(error.to_string()))? {
                let record = record.map_err(|error| unreadable(error.to_string()))?;
                let offset = batch.base_offset().saturating_add(record.offset_delta.into());
                if offset >= first {
                    visit(offset, record.key, record.value);
                }
            }
        }
        *position =
            ReadPosition { offset: first.max(batch.last_offset() + 1), last_epoch: batch.partition_leader_epoch() };
    }
    Ok(())
}

pub(super) async fn append(core: &Core, condition: &AppendCondition, batch: Bytes) -> Result<(), ApiError> {
    let image = core.image();
    let Some(topic) = image.topic(TOPIC).filter(|topic| topic.id.to_string() == condition.topic_id) else {
        return check(CONFLICT);
    };
    if batch.len() > MAX_BATCH_BYTES {
        return check(ErrorCode::MessageTooLarge);
    }
    let id = PartitionId { topic_id: topic.id, partition: 0 };
    let end = LogEnd { leader_epoch: condition.leader_epoch, offset: condition.offset };
    let appended = core.call_shard(core.shard_of(id), Class::Foreground, async move |shard| {
        shard.append_internal(id, batch, Some(end)).await
    });
    check(appended.await.ok_or_else(stopping)?)
}

/// Returns the configs that the topic needs while Corelog writes it.
fn required_configs() -> [(String, Option<String>); 7] {
    [
        (REGISTRY_OWNER, RegistryOwner::Corelog.name().to_owned()),
        ("cleanup.policy", "compact".to_owned()),
        ("max.message.bytes", MAX_BATCH_BYTES.to_string()),
        ("message.timestamp.type", "LogAppendTime".to_owned()),
        // Only sealed segments are compacted.
        ("segment.bytes", (16 << 20).to_string()),
        ("segment.ms", (24 * 60 * 60 * 1000).to_string()),
        ("unclean.leader.election.enable", "false".to_owned()),
    ]
    .map(|(name, value)| (name.to_owned(), Some(value)))
}

/// Fails if the remote store belongs to another cluster, whose restore would bring other schemas for the same ids.
async fn check_no_restore_is_due(core: &Core) -> Result<(), ApiError> {
    let image = core.image();
    let store = core.config().remote_store.clone();
    if store.is_none() || image.remote.owner.is_some() {
        return Ok(());
    }
    let client = StoreClient::new(core.io(), store, Default::default(), core.config().node_memory_bytes(), |_| {});
    match core.io().timeout(STORE_TIMEOUT, client.check_owner(&image.instance_id, None)).await {
        Some(Err(error)) if error.kind == StoreErrorKind::WrongStore => {
            Err(ApiError::new(ErrorCode::PolicyViolation, error.to_string()))
        }
        _ => Ok(()),
    }
}

async fn create(core: &Core) -> Result<(), ApiError> {
    check_no_restore_is_due(core).await?;
    let replicas = internal_replication_factor(&core.image(), &core.config().settings, CoordinatorKind::Group);
    let topic = NewTopic {
        name: TOPIC.to_owned(),
        partitions: 1,
        replication_factor: replicas as i16,
        assignments: Vec::new(),
        configs: required_configs().into(),
    };
    let request = ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false };
    let Some(ControllerReply::CreateTopics(created)) = core.controller(request).await else { return Err(stopping()) };
    match created.into_iter().find_map(|created| created.result.err()) {
        Some(error) if error.error != ErrorCode::TopicAlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Returns the end of the topic, or the reply of a broker that does not lead it.
pub(super) async fn end(core: &Core) -> Result<Result<AppendCondition, LogReply>, ApiError> {
    // A position beyond the end reads no records.
    Ok(match read(core, ReadPosition { offset: i64::MAX, ..ReadPosition::START }).await?.0 {
        LogReply::Page(page) => Ok(page.end),
        other => Err(other),
    })
}

/// Appends the marker that makes the registry skip the ids which were assigned after the backup (G11).
pub(super) async fn mark_restored(core: &Core, end: &AppendCondition) -> Result<(), ApiError> {
    let marker = RestoreMarker { restores: Position::of(&core.image()).restores };
    let marker = serde_json::to_vec(&marker).expect("a marker can be serialized");
    let mut batch = BatchBuilder::new();
    batch.append(core.io().wall_clock_ms(), Some(RESTORE_KEY), Some(&marker), &[]);
    append(core, end, batch.finish().into()).await
}

async fn take_over(core: &Core) -> Result<(), ApiError> {
    let image = core.image();
    if image.topic(TOPIC).is_some_and(|topic| writer_of(&image, topic) == Writer::Restore) {
        let not_leader = ApiError::new(ErrorCode::NotLeaderOrFollower, format!("The leader of {TOPIC} has changed."));
        mark_restored(core, &end(core).await?.or(Err(not_leader))?).await?;
    }
    set_configs(core, required_configs().into()).await
}

/// Sets configs of the topic. A config without a value is removed.
pub(super) async fn set_configs(core: &Core, configs: Vec<(String, Option<String>)>) -> Result<(), ApiError> {
    let change = |(name, value): (_, Option<_>)| ConfigChange { name, operation: value.is_none().into(), value };
    let resources = vec![(ConfigResource::Topic(TOPIC.to_owned()), configs.into_iter().map(change).collect())];
    match core.controller(ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false }).await {
        Some(ControllerReply::AlterConfigs(results)) => results.into_iter().try_for_each(|(_, result)| result),
        _ => Err(stopping()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_matches_the_golden_file() {
        engine_runtime::link::golden::JsonSamples::default()
            .with::<LogRequest>("the requests")
            .with::<LogReply>("the responses")
            .check("api-schemas");
    }
}
