//! `corelog remote restore`. Every step skips work that is already done, so an interrupted restore can be run again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use engine::node::remote_admin::{
    Backup, PreparedPartition, RemoteRequest, SavedOffset, SavedOffsets, SavedTopic, StoredPartitions,
};
use engine::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use engine::protocol::messages::offset_fetch::OffsetFetchRequest;
use serde_json::json;

use crate::admin::clock::Backoff;
use crate::admin::{AdminClient, AdminResult, CoordinatorType, Target, check_error};
use crate::cli::args::{ClientArgs, ask};
use crate::cli::output::progress;

/// How long the group coordinators of a new cluster may take to start.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(60);
const RETENTION_CONFIGS: [&str; 2] = ["retention.ms", "retention.bytes"];

struct Restore {
    admin: AdminClient,
    problems: Vec<String>,
}

/// Restores the cluster. Returns false if something could not be restored.
pub(super) fn run(client: &ClientArgs, confirm: Option<String>) -> Result<bool, String> {
    let mut restore = Restore { admin: client.connect()?, problems: Vec::new() };
    let backup: Backup = restore.admin.remote(Target::Any, &RemoteRequest::FindBackup)?;
    let (id, stored) = (&backup.cluster_id, restore.list_partitions()?);
    client.say(&match backup.time_ms.map(|ms| UNIX_EPOCH + Duration::from_secs(ms.unsigned_abs() / 1000)) {
        Some(time) => format!(
            "Cluster {id} last changed its backup at {}, with {} topics.",
            humantime::format_rfc3339(time),
            backup.topics.len()
        ),
        None => format!("Cluster {id} has no backup, so only its tiered topics can be restored."),
    });
    client.say(&format!(
        "The store has records of {} partitions. Records that were not uploaded are lost, and topics without tiered\n\
         storage return empty. If the old cluster still runs, it can no longer use the store.",
        stored.values().map(BTreeSet::len).sum::<usize>()
    ));
    let typed = confirm.unwrap_or_else(|| ask("Type the old cluster's id to continue:"));
    if typed != *id {
        return Err(format!("You confirmed with \"{typed}\", but the old cluster's id is {id}; nothing was changed"));
    }
    restore.admin.remote::<()>(Target::Any, &RemoteRequest::TakeOver(id.clone()))?;
    // The old cluster may have uploaded more until now.
    let stored = restore.list_partitions()?;
    let topics = restore.topics(&backup, stored)?;
    let groups = restore.offsets(&backup)?;
    // The ACLs come last, because they may not allow this client's other steps.
    restore.admin.remote::<()>(Target::Any, &RemoteRequest::RestoreAcls(id.clone()))?;
    client.print(&json!({ "topics": topics, "groups": groups, "problems": restore.problems }), |_| {
        let summary = format!(
            "Restored {topics} topics and the offsets of {groups} groups. Create the SCRAM users again, if there were any."
        );
        [&[summary], &restore.problems[..]].concat().join("\n")
    });
    Ok(restore.problems.is_empty())
}

impl Restore {
    /// Returns the indexes of the partitions that have objects, by topic id.
    fn list_partitions(&mut self) -> Result<BTreeMap<String, BTreeSet<i32>>, String> {
        let (mut stored, mut next) = (BTreeMap::<_, BTreeSet<_>>::new(), Some(String::new()));
        while let Some(after) = next {
            let listed: StoredPartitions = self.admin.remote(Target::Any, &RemoteRequest::ListPartitions(after))?;
            listed.partitions.into_iter().for_each(|(id, index)| stored.entry(id).or_default().extend([index]));
            next = listed.next;
        }
        Ok(stored)
    }

    /// Creates the topics, and returns their number.
    fn topics(&mut self, backup: &Backup, mut stored: BTreeMap<String, BTreeSet<i32>>) -> Result<usize, String> {
        let saved: BTreeMap<_, _> = backup.topics.iter().map(|topic| (&topic.id, topic)).collect();
        let skipped: BTreeSet<_> = backup.deleted_ids.iter().chain(&backup.existing_ids).collect();
        // A topic that is newer than the backup comes first, because it may have replaced one of the same name.
        let newer = stored.keys().filter(|id| !saved.contains_key(id));
        let ids: Vec<String> = newer.chain(saved.keys().copied()).filter(|id| !skipped.contains(id)).cloned().collect();
        let work = ids.iter().map(|id| 1 + stored.get(id).map_or(0, BTreeSet::len) as u64).sum();
        let (bar, mut restored) = (progress("Restoring topics", work, "{percent}%"), 0);
        for id in &ids {
            let (mut topic, mut pointers) = (saved.get(id).copied().cloned(), Vec::new());
            for index in stored.remove(id).unwrap_or_default() {
                let prepared: PreparedPartition =
                    self.admin.remote(Target::Any, &RemoteRequest::PreparePartition(id.clone(), index))?;
                topic = merge(topic, prepared.topic);
                let name = topic.as_ref().map_or(id, |topic| &topic.name);
                self.problems.extend(prepared.problem.map(|problem| format!("Partition {name}-{index}: {problem}.")));
                pointers.push((index, prepared.pointer, prepared.leader_epoch));
                bar.inc(1);
            }
            bar.inc(1);
            let Some(mut topic) = topic else { continue };
            pointers.retain(|_| topic.is_tiered());
            topic.partitions =
                pointers.iter().map(|(index, ..)| *index as usize + 1).fold(topic.partitions, usize::max);
            let (name, saved) = (topic.name.clone(), saved.get(id));
            for key in RETENTION_CONFIGS {
                if let Some((saved, value)) = saved.zip(topic.configs.get(key))
                    && saved.configs.get(key) != Some(value)
                {
                    self.problems.push(format!(
                        "Topic {name}: the backup and the manifests disagree on {key}, so it is set to {value}. Check it."
                    ));
                }
            }
            match self.admin.remote::<usize>(Target::Any, &RemoteRequest::RestoreTopic(topic, pointers)) {
                Ok(replicas) => {
                    restored += 1;
                    if let Some(saved) = saved.filter(|saved| saved.replication_factor > replicas) {
                        self.problems.push(format!(
                            "Topic {name} has {replicas} of its {} replicas, because there are too few brokers. Reassign it \
                             when all have started.",
                            saved.replication_factor
                        ));
                    }
                }
                Err(error) => self.problems.push(format!("Topic {name} with the id {id} was not restored: {error}")),
            }
        }
        bar.finish_and_clear();
        Ok(restored)
    }

    /// Commits the saved offsets, and returns the number of groups.
    fn offsets(&mut self, backup: &Backup) -> Result<usize, String> {
        let (bar, mut groups) = (progress("Restoring offsets", backup.offset_partitions.len() as u64, "{percent}%"), 0);
        for partition in bar.wrap_iter(backup.offset_partitions.iter()) {
            let saved: SavedOffsets =
                self.admin.remote(Target::Any, &RemoteRequest::ReadOffsets(backup.cluster_id.clone(), *partition))?;
            for (group, topics) in &saved {
                let mut backoff = Backoff::new(COORDINATOR_TIMEOUT);
                while let Err(error) = self.commit(group, topics) {
                    if !backoff.wait() {
                        return Err(format!(
                            "Cannot restore the offsets of the group {group}: {error} Run the command again"
                        ));
                    }
                }
                groups += 1;
            }
        }
        bar.finish_and_clear();
        Ok(groups)
    }

    /// Commits a group's offsets, unless the group already has some in this cluster.
    fn commit(&self, group: &str, topics: &BTreeMap<String, Vec<SavedOffset>>) -> AdminResult<()> {
        let coordinator = Target::Coordinator(CoordinatorType::Group, group);
        let fetch = OffsetFetchRequest { group_id: group.into(), topics: None, ..Default::default() };
        if self.admin.read(coordinator, &fetch, 7..=7, |response| {
            check_error(response.error_code, None).map(|()| !response.topics.is_empty())
        })? {
            return Ok(());
        }
        let topics = topics.iter().map(|(name, offsets)| {
            let partitions = offsets.iter().map(|saved| OffsetCommitRequestPartition {
                partition_index: saved.partition,
                committed_offset: saved.offset,
                committed_metadata: Some(saved.metadata.as_str().into()),
                ..Default::default()
            });
            OffsetCommitRequestTopic {
                name: name.as_str().into(),
                partitions: partitions.collect(),
                ..Default::default()
            }
        });
        let commit = OffsetCommitRequest { group_id: group.into(), topics: topics.collect(), ..Default::default() };
        self.admin.change(coordinator, &commit, 8..=8, |response| {
            response
                .topics
                .iter()
                .flat_map(|topic| &topic.partitions)
                .try_for_each(|it| check_error(it.error_code, None))
        })
    }
}

/// Combines the description of a topic so far with that in one more manifest. Either may be the newer one, so the
/// longer retention wins.
fn merge(known: Option<SavedTopic>, of_manifest: Option<SavedTopic>) -> Option<SavedTopic> {
    let (Some(known), Some(other)) = (&known, &of_manifest) else { return known.or(of_manifest) };
    let mut configs = if known.is_tiered() { &known.configs } else { &other.configs }.clone();
    for key in RETENTION_CONFIGS.into_iter().filter(|key| known.configs.get(*key) != other.configs.get(*key)) {
        // A missing config stands for the broker's, which may be unlimited.
        let limit = |topic: &SavedTopic| topic.configs.get(key)?.parse::<u64>().ok();
        let longer = limit(known).zip(limit(other)).map_or("-1".to_owned(), |(one, two)| one.max(two).to_string());
        configs.insert(key.to_owned(), longer);
        // Without uploads, the local retention must equal the total.
        if configs.get("remote.log.copy.disable").is_some_and(|it| it.eq_ignore_ascii_case("true")) {
            configs.remove(&format!("local.{key}"));
        }
    }
    Some(SavedTopic { partitions: known.partitions.max(other.partitions), configs, ..known.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longer_retention_is_restored() {
        let topic = |retention: Option<&str>| {
            let configs =
                [("remote.storage.enable", "true")].into_iter().chain(retention.map(|it| ("retention.ms", it)));
            let configs = configs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            Some(SavedTopic { name: "t".into(), id: String::new(), partitions: 1, replication_factor: 1, configs })
        };
        let cases = [
            (Some("9"), Some("15"), Some("15")),
            (Some("9"), Some("-1"), Some("-1")),
            (Some("9"), None, Some("-1")),
            (None, None, None),
        ];
        for (one, two, expected) in cases {
            assert_eq!(merge(topic(one), topic(two)), topic(expected));
            assert_eq!(merge(topic(two), topic(one)), topic(expected));
        }
    }
}
