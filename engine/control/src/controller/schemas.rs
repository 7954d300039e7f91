//! Keeps the ids of the schema registry from naming a second schema (schema registry G11).

use std::collections::BTreeMap;

use engine_metadata::configs::topic_configs::{REGISTRY_OWNER, RegistryOwner, registry_owner};
use engine_metadata::{MetadataImage, MetadataRecord};
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::Context;

/// Reserves the ids below `end`. A deleted topic gets none, because its successor starts at the reserved end.
pub(super) fn reserve_ids(context: &mut Context<'_>, topic_id: Uuid, end: i64) -> Result<(), ApiError> {
    let image = context.image;
    if !image.topics.contains_key(&topic_id) {
        return Err(ApiError::plain(ErrorCode::UnknownTopicOrPartition));
    }
    let ids = image.schema_ids.of(topic_id).extended_to(end);
    context.records.extend((ids != image.schema_ids).then_some(MetadataRecord::SchemaIds(ids)));
    Ok(())
}

/// Returns true if the registry writes the topic `id`. A mirror's copy does not count, because it can be copied again.
fn is_written_by_registry(image: &MetadataImage, id: Uuid) -> bool {
    registry_owner(&image.topics[&id].configs) == RegistryOwner::Corelog && image.mirrors.is_writable(id)
}

/// Refuses `configs` that allow the deletion of the registry's topic before the topic has a reservation. Until then,
/// the ids that the topic has received at level 1 or from a mirror are unknown.
pub(super) fn check_configs(
    image: &MetadataImage,
    id: Uuid,
    configs: &BTreeMap<String, String>,
) -> Result<(), ApiError> {
    if planted!(RegistryReservesNoIds) {
        return Ok(());
    }
    let is_released = is_written_by_registry(image, id) && registry_owner(configs) != RegistryOwner::Corelog;
    if !is_released || image.schema_ids.topic_id == id {
        return Ok(());
    }
    let reason = format!(
        "The schema ids of the topic {} are not reserved yet, so a later topic could reuse them. A node that serves \
         the schema registry reserves them within seconds. Start such a node if there is none, and try again.",
        image.topics[&id].name
    );
    Err(ApiError::new(ErrorCode::PolicyViolation, reason))
}

/// Refuses a client's deletion of the topic that the registry writes.
pub(super) fn check_deletion(image: &MetadataImage, id: Uuid) -> Result<(), ApiError> {
    if !is_written_by_registry(image, id) {
        return Ok(());
    }
    let name = &image.topics[&id].name;
    let reason = format!(
        "The topic {name} stores the schemas of the registry, without which records cannot be decoded. To delete it \
         anyway, first run `corelog topic alter {name} --config {REGISTRY_OWNER}=none`."
    );
    Err(ApiError::new(ErrorCode::PolicyViolation, reason))
}
