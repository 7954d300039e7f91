//! Restores the committed offsets of groups (TS26).
//!
//! The unit of work is one group's offsets in one topic. The coordinator stores only offsets that the group does not
//! have, so a newer commit always wins. A finished unit is recorded in the store, so a repetition does not bring back
//! offsets that the operator has deleted since.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_coordinator::{CoordinatorKind, Reply, Request};
use engine_metadata::MetadataImage;
use engine_metadata::acls::{Operation, ResourceType};
use engine_metadata::image::Topic;
use engine_runtime::io::YieldBudget;
use engine_storage::remote::backup::{self, BrokerDefaults, MAX_OFFSETS_RETENTION_MS, SavedOffset, SavedOffsets};
use engine_storage::remote::client::MAX_PARSED_BYTES;
use engine_storage::remote::manifest::seal;
use engine_storage::remote::settings::shorten;
use engine_storage::remote::validation::parse_json;
use serde::{Deserialize, Serialize};
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::super::{Caller, RemoteAdmin, invalid, stopping};
use super::{check_cluster_id, image_at};
use crate::node::coordinators;

const MAX_UNITS_PER_STEP: usize = 256;
/// How long a step that has achieved nothing waits before it responds.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A group id and a topic id.
pub(super) type Unit = (String, String);

/// The request to commit some of the offsets that one coordinator partition of the old cluster has saved.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OffsetsStep {
    pub(super) instance_id: String,
    pub(super) partition: i32,
    /// The offset of metadata that has all restored topics.
    pub(super) metadata_offset: i64,
    /// How long the old cluster kept the offsets of an empty group, or 0 if that is unknown.
    pub(super) retention_ms: i64,
    /// The ids of the topics that are not wholly restored.
    pub(super) skipped_topics: BTreeSet<String>,
    /// The groups that have been refused in an earlier step.
    pub(super) skipped_groups: BTreeSet<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct OffsetsOutcome {
    /// The groups whose offsets this step has restored.
    pub restored: BTreeSet<String>,
    /// The groups that the coordinator has permanently refused, each with the reason.
    pub refused: Vec<(String, String)>,
    /// Names the backups that are not valid, or that have invalid offsets.
    pub problems: Vec<String>,
    /// The broker for the next step, and a group that waits for it. `None` if no offsets are left.
    pub next: Option<(i32, String)>,
}

/// Returns the saved offsets of a coordinator partition, and descriptions of those that are not valid.
pub(super) async fn read(
    admin: &RemoteAdmin,
    instance_id: &str,
    partition: i32,
) -> Result<(SavedOffsets, Vec<String>), ApiError> {
    check_cluster_id(admin, instance_id)?;
    let directory = format!("{}/{partition}", backup::offsets_directory(instance_id));
    let mut found = backup::read(&admin.client, &directory).await?;
    if found.is_lost() {
        return Err(invalid(found.problems.swap_remove(0)));
    }
    let problems = std::mem::take(&mut found.problems);
    Ok((found.into_contents().unwrap_or_default(), problems))
}

/// Removes the units that the objects in `directory` list as finished.
async fn remove_finished(admin: &RemoteAdmin, directory: &str, saved: &mut SavedOffsets) -> Result<(), ApiError> {
    let max_bytes = admin.client.max_parsed_bytes();
    for name in admin.client.list_all(directory).await? {
        let parse = move |json: &[u8]| parse_json::<Vec<Unit>>(json, max_bytes);
        let finished = match admin.client.get_sealed(&name, MAX_PARSED_BYTES, parse).await {
            Ok(finished) => finished,
            // The write was interrupted, and so was its step.
            Err(error) if error.kind.is_object_lost() => continue,
            Err(error) => return Err(error.into()),
        };
        for (group, topic_id) in finished {
            saved.get_mut(&group).and_then(|topics| topics.remove(&topic_id));
        }
    }
    Ok(())
}

/// Lowers each offset to the end of the restored records. Later offsets are assigned again, to other records.
pub(super) fn commit_of(
    image: &MetadataImage,
    topic: &Topic,
    offsets: &[SavedOffset],
) -> OffsetCommitRequestTopic<'static> {
    let existing = offsets.iter().filter(|saved| image.has_partition(topic.id, saved.partition));
    let partitions = existing.map(|saved| OffsetCommitRequestPartition {
        partition_index: saved.partition,
        committed_offset: saved.offset.min(image.remote.pointer(topic.id, saved.partition).restored_end),
        committed_metadata: Some(saved.metadata.clone().into()),
        ..Default::default()
    });
    OffsetCommitRequestTopic { name: topic.name.clone().into(), topic_id: topic.id, partitions: partitions.collect() }
}

/// Returns the first error code in a coordinator's reply, or 0.
fn first_error(reply: Reply) -> i16 {
    match reply {
        Reply::Group(GroupReply::Commit(response)) => {
            let mut codes = response.topics.iter().flat_map(|topic| &topic.partitions).map(|it| it.error_code);
            codes.find(|code| *code != 0).unwrap_or(0)
        }
        Reply::Rejected(error) => error.code(),
        _ => ErrorCode::CoordinatorNotAvailable.code(),
    }
}

/// Explains an error that a repetition would not remove.
fn refusal(code: i16) -> Option<&'static str> {
    let reasons = [
        (ErrorCode::GroupIdNotFound, "a share group has its name. Delete that group"),
        (ErrorCode::InvalidGroupId, "the group id is too long"),
        (ErrorCode::OffsetMetadataTooLarge, "their metadata is too long. Raise offset.metadata.max.bytes"),
        (ErrorCode::InvalidCommitOffsetSize, "they are too large for __consumer_offsets. Raise its max.message.bytes"),
    ];
    reasons.into_iter().find(|(error, _)| error.code() == code).map(|(_, reason)| reason)
}

/// Commits offsets of the groups that this broker coordinates, and names a broker that has more to do.
pub(super) async fn restore(
    admin: &RemoteAdmin,
    caller: &dyn Caller,
    step: OffsetsStep,
) -> Result<OffsetsOutcome, ApiError> {
    let core = &admin.core;
    let own = core.config().node_id;
    let (mut saved, problems) = read(admin, &step.instance_id, step.partition).await?;
    let directory = backup::restored_offsets_directory(&admin.image().instance_id, step.partition);
    remove_finished(admin, &directory, &mut saved).await?;
    if !saved.is_empty() {
        // After a failure, the groups have no coordinator, and so wait for a later step.
        coordinators::ensure_topic(core, CoordinatorKind::Group).await.map_err(|_| stopping())?.ok();
    }
    let image = image_at(admin, step.metadata_offset).await?;
    let own_retention_ms = BrokerDefaults::of(&image, &core.config().settings).offsets_retention_ms;
    let old_retention_ms = step.retention_ms.min(MAX_OFFSETS_RETENTION_MS);
    let retention_time_ms = if old_retention_ms > own_retention_ms { old_retention_ms } else { -1 };
    let yield_budget = YieldBudget::new(core.io());
    let mut outcome = OffsetsOutcome { problems, ..OffsetsOutcome::default() };
    let mut sent = Vec::new();
    for (group, topics) in saved.iter().filter(|(group, _)| !step.skipped_groups.contains(*group)) {
        yield_budget.spend(1).await;
        for (topic_id, offsets) in topics.iter().filter(|(id, _)| !step.skipped_topics.contains(*id)) {
            yield_budget.spend(1).await;
            let Some(topic) = topic_id.parse().ok().and_then(|id: Uuid| image.topics.get(&id)) else { continue };
            let allowed = caller.authorize(Operation::Read, ResourceType::Group, group);
            if allowed.and_then(|()| caller.authorize(Operation::Read, ResourceType::Topic, &topic.name)).is_err() {
                let reason = format!("you need Read on the group and on the topic {}", topic.name);
                outcome.refused.push((group.clone(), reason));
                break;
            }
            match coordinators::partition(core, CoordinatorKind::Group, group) {
                Ok(id) if sent.len() < MAX_UNITS_PER_STEP => {
                    let commit = OffsetCommitRequest {
                        group_id: group.clone().into(),
                        retention_time_ms,
                        topics: vec![commit_of(&image, topic, offsets)],
                        ..Default::default()
                    };
                    let request = Request::Group(GroupRequest::RestoreOffsets(commit));
                    sent.push(((group.clone(), topic_id.clone()), coordinators::send_to_partition(core, id, request)));
                }
                _ => {
                    let coordinator = coordinators::leader(&image, CoordinatorKind::Group, group);
                    outcome.next = Some((coordinator.unwrap_or(own), shorten(group).to_owned()));
                    break;
                }
            }
        }
    }
    let mut restored = Vec::new();
    for (unit, reply) in sent {
        let code = first_error(reply.wait().await.map_err(|_| stopping())?);
        match refusal(code) {
            _ if code == 0 => restored.push(unit),
            Some(reason) => outcome.refused.push((unit.0, reason.to_owned())),
            None => outcome.next = outcome.next.or(Some((own, unit.0))),
        }
    }
    if !restored.is_empty() {
        let name = format!("{directory}/{:016x}", core.io().random_u64());
        admin.client.put_verified(&name, &Bytes::from(seal(&restored))).await?;
    } else if outcome.next.is_some() {
        core.io().sleep(RETRY_DELAY).await;
    }
    outcome.restored = restored.into_iter().map(|(group, _)| group).collect();
    Ok(outcome)
}
