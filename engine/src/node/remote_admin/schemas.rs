//! Copies the live records of the topic `_schemas` for a backup, and writes them back in a restore (schema registry
//! G13). The topic is compacted, so it cannot be tiered.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{RemoteAdmin, invalid};
use crate::io::{BYTES_PER_COST, YieldBudget};
use crate::metadata::configs::topic_configs::{REGISTRY_OWNER, RegistryOwner, registry_owner};
use crate::node::schema_log::{
    self, AppendCondition, LogReply, MAX_BATCH_BYTES, PAGE_BYTES, RESTORE_KEY, ReadPosition, RestoreMarker, TOPIC,
};
use crate::protocol::{ApiError, ErrorCode};
use crate::record::BatchBuilder;
use crate::remote::backup::{self, Position, SavedSchemas};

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
        Some(_) => end(admin).await.map(Result::ok),
        None => Ok(None),
    }
}

/// Returns the end of the topic, or the reply of a broker that does not lead it.
async fn end(admin: &RemoteAdmin) -> Result<Result<AppendCondition, LogReply>, ApiError> {
    // A position beyond the end reads no records.
    let beyond = ReadPosition { offset: i64::MAX, ..ReadPosition::START };
    Ok(match schema_log::read(&admin.core, beyond).await?.0 {
        LogReply::Page(page) => Ok(page.end),
        other => Err(other),
    })
}

/// Returns the last record of each key up to `end`, except for tombstones, in the order of their offsets. Records that
/// are not text are left out, because no registry can use them.
pub(super) async fn collect(admin: &RemoteAdmin, end: &AppendCondition) -> Result<SavedSchemas, ApiError> {
    let moved = || ApiError::new(ErrorCode::NotLeaderOrFollower, format!("The leader of {TOPIC} has changed."));
    let max_bytes = admin.client.max_parsed_bytes() / MEMORY_DIVISOR;
    let yield_budget = YieldBudget::new(admin.core.io());
    let mut memory = admin.core.memory_budget().empty_reservation(crate::memory::Class::Requests);
    let mut live: BTreeMap<String, (i64, String)> = BTreeMap::new();
    let mut bytes = 0;
    let mut position = ReadPosition::START;
    while position.offset < end.offset {
        let (LogReply::Page(page), batches) = schema_log::read(&admin.core, position).await? else {
            return Err(moved());
        };
        let before = position;
        let batches = batches.concat();
        let add = |offset, key: Option<&[u8]>, value: Option<&[u8]>| {
            let Some(key) = key.and_then(|key| str::from_utf8(key).ok()) else { return };
            let size = |value: &str| RECORD_BYTES + key.len() + value.len();
            // A backup that has left out a record must fail, even if tombstones follow.
            if bytes > max_bytes {
                return;
            }
            bytes -= live.remove(key).map_or(0, |(_, value)| size(&value));
            if let Some(value) = value.and_then(|value| str::from_utf8(value).ok()) {
                bytes += size(value);
                live.insert(key.to_owned(), (offset, value.to_owned()));
            }
        };
        schema_log::for_each_record(&page, &batches, &mut position, add).map_err(invalid)?;
        if bytes > max_bytes {
            return Err(invalid(format!("The records of {TOPIC} exceed {max_bytes} bytes. Raise --memory.")));
        }
        if (&page.end.topic_id, page.end.leader_epoch) != (&end.topic_id, end.leader_epoch) || position == before {
            return Err(moved());
        }
        memory.force_resize(bytes);
        yield_budget.spend(1 + batches.len() / BYTES_PER_COST).await;
    }
    let mut records = Vec::from_iter(live.into_iter().map(|(key, (offset, value))| (offset, key, value)));
    records.sort_unstable_by_key(|(offset, ..)| *offset);
    let records = records.into_iter().map(|(_, key, value)| (key, value)).collect();
    Ok(SavedSchemas { topic_id: end.topic_id.clone(), records })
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
    let mut end = match end(admin).await {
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
    let mut records = saved.map(|saved| saved.records).unwrap_or_default();
    // The marker makes the registry skip the ids that were assigned after the backup (G11).
    let marker = RestoreMarker { restores: Position::of(&admin.image()).restores };
    let marker = serde_json::to_string(&marker).expect("a marker can be serialized");
    records.push((String::from_utf8_lossy(RESTORE_KEY).into_owned(), marker));
    let mut records = records.iter().peekable();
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
    let owner = is_owned.then(|| RegistryOwner::Corelog.name().to_owned());
    schema_log::set_configs(&admin.core, vec![(REGISTRY_OWNER.to_owned(), owner)]).await?;
    Ok(SchemasOutcome::Done(problems))
}
