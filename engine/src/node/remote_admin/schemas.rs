//! Copies the live records of the topic `_schemas` for a backup, and writes them back in a restore (schema registry
//! G13). The topic is compacted, so it cannot be tiered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine_metadata::configs::topic_configs::{REGISTRY_OWNER, RegistryOwner, registry_owner};
use engine_runtime::io::{BYTES_PER_COST, YieldBudget};
use engine_storage::remote::backup::{self, SavedSchemas};
use serde::{Deserialize, Serialize};
use wire::protocol::{ApiError, ErrorCode};
use wire::record::BatchBuilder;

use super::{RemoteAdmin, invalid};
use crate::node::schema_log::{self, AppendCondition, LogReply, MAX_BATCH_BYTES, PAGE_BYTES, ReadPosition, TOPIC};

/// The memory of a record besides its key and its value.
const RECORD_BYTES: usize = 160;
/// The part of the memory for one backup that the records may take. Their JSON needs the rest.
const MEMORY_DIVISOR: usize = 2;
/// How long a restore waits for a leader that cannot serve the topic yet.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The result of restoring the schemas.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum SchemasOutcome {
    /// Nothing is left to do. Has the descriptions of the backups that were not valid.
    Done(Vec<String>),
    /// This broker leads the topic, and must get the request.
    Redirect(i32),
}

/// Returns the end of the topic, or `None` if the topic does not exist, is being restored, or has another leader.
pub(super) async fn end_if_leader(admin: &RemoteAdmin) -> Result<Option<AppendCondition>, ApiError> {
    let image = admin.image();
    let led = image.topic(TOPIC).filter(|topic| topic.partitions[0].leader == admin.core.config().node_id);
    match led.filter(|topic| registry_owner(&topic.configs) != RegistryOwner::Restore) {
        Some(_) => schema_log::end(&admin.core).await.map(Result::ok),
        None => Ok(None),
    }
}

fn failure(reason: String) -> ApiError {
    ApiError::new(ErrorCode::KafkaStorageError, reason)
}

/// Passes the records below `end` to `visit`, which returns the memory that the caller holds. Returns false if the
/// leader has changed or cannot serve the topic now.
async fn scan(
    admin: &RemoteAdmin,
    end: &AppendCondition,
    mut visit: impl FnMut(i64, &str, Option<&str>) -> usize,
) -> Result<bool, ApiError> {
    let max_bytes = admin.client.max_parsed_bytes() / MEMORY_DIVISOR;
    let yield_budget = YieldBudget::new(admin.core.io());
    let mut memory = admin.core.memory_budget().empty_reservation(engine_runtime::memory::Class::Requests);
    let mut position = ReadPosition::START;
    let mut bytes = 0;
    while position.offset < end.offset {
        let (page, batches) = match schema_log::read(&admin.core, position).await {
            Ok((LogReply::Page(page), batches)) => (page, batches.concat()),
            Err(error) if error.error == ErrorCode::CorruptMessage => {
                return Err(failure(format!("{TOPIC} is corrupt.")));
            }
            _ => return Ok(false),
        };
        let before = position;
        let add = |offset, key: Option<&[u8]>, value: Option<&[u8]>| {
            // No registry can use a record that is not text, and an empty value is Karapace's tombstone.
            let value = value.and_then(|value| str::from_utf8(value).ok()).filter(|value| !value.is_empty());
            if let Some(key) = key.and_then(|key| str::from_utf8(key).ok())
                && offset < end.offset
                && bytes <= max_bytes
            {
                bytes = visit(offset, key, value);
            }
        };
        schema_log::for_each_record(&page, &batches, &mut position, add).map_err(failure)?;
        if bytes > max_bytes {
            return Err(failure(format!("The records of {TOPIC} exceed {max_bytes} bytes. Raise --memory.")));
        }
        if (&page.end.topic_id, page.end.leader_epoch) != (&end.topic_id, end.leader_epoch) || position == before {
            return Ok(false);
        }
        memory.force_resize(bytes);
        yield_budget.spend(1 + batches.len() / BYTES_PER_COST).await;
    }
    Ok(true)
}

/// Returns the last record of each key below `end`, except for tombstones, in the order of their offsets. Returns
/// `None` if the log has changed meanwhile.
///
/// The first pass keeps only the keys, so that the values of deleted schemas take no memory.
pub(super) async fn collect(admin: &RemoteAdmin, end: &AppendCondition) -> Result<Option<SavedSchemas>, ApiError> {
    let mut live = BTreeMap::new();
    let mut bytes = 0;
    let find = |offset, key: &str, value: Option<&str>| {
        bytes -= live.remove(key).map_or(0, |_| RECORD_BYTES + key.len());
        if value.is_some() {
            bytes += RECORD_BYTES + key.len();
            live.insert(key.to_owned(), offset);
        }
        bytes
    };
    if !scan(admin, end, find).await? {
        return Ok(None);
    }
    let offsets = BTreeSet::from_iter(live.into_values());
    let mut records = Vec::new();
    let mut bytes = 0;
    let copy = |offset, key: &str, value: Option<&str>| {
        if let Some(value) = value.filter(|_| offsets.contains(&offset)) {
            bytes += RECORD_BYTES + key.len() + value.len();
            records.push((key.to_owned(), value.to_owned()));
        }
        bytes
    };
    // Compaction may have removed a record in favour of one beyond `end`.
    let is_complete = scan(admin, end, copy).await? && records.len() == offsets.len();
    Ok(is_complete.then(|| SavedSchemas { topic_id: end.topic_id.clone(), records }))
}

/// Writes the saved records of the cluster `instance_id` to the topic, and then gives it to the registry if `is_owned`. Does nothing
/// unless the topic waits for its records. A repetition writes all records again, which has the same result.
pub(super) async fn restore(
    admin: &RemoteAdmin,
    instance_id: &str,
    is_owned: bool,
) -> Result<SchemasOutcome, ApiError> {
    let is_waiting = admin.image().topic(TOPIC).is_some_and(|it| registry_owner(&it.configs) == RegistryOwner::Restore);
    if !is_waiting {
        return Ok(SchemasOutcome::Done(Vec::new()));
    }
    let mut end = match schema_log::end(&admin.core).await {
        Ok(Ok(end)) => end,
        Ok(Err(LogReply::Redirect(leader))) => return Ok(SchemasOutcome::Redirect(leader)),
        Ok(Err(_)) => return Ok(SchemasOutcome::Done(Vec::new())),
        Err(error) => {
            // The topic is new, and the client asks again at once.
            admin.core.io().sleep(RETRY_DELAY).await;
            return Err(error);
        }
    };
    let mut found = backup::read::<SavedSchemas>(&admin.client, &backup::schemas_directory(instance_id)).await?;
    if found.is_lost() {
        return Err(invalid(format!("No backup of the schemas is valid. {}", found.problems.join(" "))));
    }
    let mut problems = std::mem::take(&mut found.problems);
    let saved = found.into_contents().filter(|saved| saved.topic_id == end.topic_id);
    problems.extend(saved.is_none().then(|| format!("The topic {TOPIC} returns empty, because it has no backup.")));
    let mut records = saved.iter().flat_map(|saved| &saved.records).peekable();
    while records.peek().is_some() {
        let mut batch = BatchBuilder::new();
        let now_ms = admin.core.io().wall_clock_ms();
        let mut count = 0;
        while let Some((key, value)) =
            records.next_if(|(key, value)| batch.is_empty() || batch.size() + key.len() + value.len() <= PAGE_BYTES)
        {
            batch.append(now_ms, Some(key.as_bytes()), Some(value.as_bytes()), &[]);
            count += 1;
        }
        if batch.size() > MAX_BATCH_BYTES {
            problems.push(format!("A record of {TOPIC} is not restored, because it has {} bytes.", batch.size()));
            continue;
        }
        schema_log::append(&admin.core, &end, batch.finish().into()).await?;
        end.offset += count;
    }
    schema_log::mark_restored(&admin.core, &end).await?;
    let owner = is_owned.then(|| RegistryOwner::Corelog.name().to_owned());
    schema_log::set_configs(&admin.core, vec![(REGISTRY_OWNER.to_owned(), owner)]).await?;
    Ok(SchemasOutcome::Done(problems))
}
