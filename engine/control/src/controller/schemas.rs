//! Keeps the ids of the schema registry from naming a second schema (schema registry G11).

use engine_metadata::metadata::configs::topic_configs::{REGISTRY_OWNER, RegistryOwner, registry_owner};
use engine_metadata::metadata::{MetadataImage, MetadataRecord, features};
use engine_runtime::version::Version;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::Context;

/// Returns true if the cluster's version has the record of a reservation.
pub fn can_reserve_ids(image: &MetadataImage) -> bool {
    features::version(image) >= Version::V2
}

/// Reserves the ids below `end`. A deleted topic gets none, because its successor starts at the reserved end.
pub(super) fn reserve_ids(context: &mut Context<'_>, topic_id: Uuid, end: i64) -> Result<(), ApiError> {
    let image = context.image;
    if !can_reserve_ids(image) {
        return Err(ApiError::plain(ErrorCode::UnsupportedVersion));
    }
    if !image.topics.contains_key(&topic_id) {
        return Err(ApiError::plain(ErrorCode::UnknownTopicOrPartition));
    }
    let ids = image.schema_ids.of(topic_id).extended_to(end);
    context.records.extend((ids != image.schema_ids).then_some(MetadataRecord::SchemaIds(ids)));
    Ok(())
}

/// Refuses a client's deletion of the topic that the registry writes. A mirror's copy can be copied again.
pub(super) fn check_deletion(image: &MetadataImage, id: Uuid) -> Result<(), ApiError> {
    let topic = &image.topics[&id];
    if registry_owner(&topic.configs) != RegistryOwner::Corelog || !image.mirrors.is_writable(id) {
        return Ok(());
    }
    let name = &topic.name;
    let upgrade = if can_reserve_ids(image) { "" } else { "`corelog cluster upgrade`, so that no id is reused, and " };
    let reason = format!(
        "The topic {name} stores the schemas of the registry, without which records cannot be decoded. To delete it \
         anyway, first run {upgrade}`corelog topic alter {name} --config {REGISTRY_OWNER}=none`."
    );
    Err(ApiError::new(ErrorCode::PolicyViolation, reason))
}
