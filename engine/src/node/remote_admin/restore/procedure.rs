//! The order and the decisions of a restore (TS26). This code runs in the client, and does no I/O of its own.
//!
//! A failure that concerns one topic or group is reported, and the rest continues. The restore then stays unfinished,
//! and a repetition does only the work that is left.
//!
//! Invariant: a restore creates only the topics, configs, quotas and ACLs that its [`Preview`] lists (TS30).

use std::collections::{BTreeMap, BTreeSet};

use engine_control::controller::topics::MAX_PARTITIONS_PER_REQUEST;
use engine_metadata::MetadataRecord;
use engine_metadata::acls::{Permission, ResourceType};
use engine_metadata::configs::topic_configs::{self, RegistryOwner};
use engine_metadata::remote::RemotePointer;
use engine_storage::remote::backup::{SavedTopic, time_of};
use engine_storage::remote::names::TOPICS;
use engine_storage::remote::position::{Dated, Position};
use engine_storage::remote::retention::{RetentionPolicy, as_unit, preserving_configs};
use engine_storage::remote::settings::{SavedSetting, describe, shorten};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use super::offsets::{OffsetsOutcome, OffsetsStep, RETRY_DELAY};
use super::settings::{SettingsOutcome, cluster_configs};
use super::{Backup, Configs, FinishStep, RestoreStep, StoredPartition, StoredPartitions};
use crate::node::remote_admin::RemoteRequest;
use crate::node::remote_admin::schemas::SchemasOutcome;
use crate::node::schema_log;

/// The size after which a step takes no further settings.
const SETTINGS_STEP_BYTES: usize = 64 << 10;
/// The number of bytes of the digest in [`Preview::fingerprint`].
const FINGERPRINT_BYTES: usize = 16;
/// The steps without progress after which a restore stops waiting for a group coordinator: about a minute.
const MAX_IDLE_STEPS: u128 = 60_000 / RETRY_DELAY.as_millis();
/// The number of times that the brokers are asked to save the restored offsets.
const SAVE_ATTEMPTS: usize = 20;
/// The number of times that the brokers are asked to restore the schemas.
const SCHEMA_ATTEMPTS: usize = 10;

/// A client's connections to the new cluster.
pub trait Brokers {
    /// Sends `request` to a broker, or to any if `broker` is `None`. The request may be repeated.
    fn call<T: DeserializeOwned>(
        &mut self,
        broker: Option<i32>,
        request: &RemoteRequest,
    ) -> impl Future<Output = Result<T, String>>;

    /// Reports that `done` of the `total` parts of a `phase` are done.
    fn show_progress(&mut self, _phase: &'static str, _done: usize, _total: usize) {}
}

/// The work that a restore would do now.
#[derive(Debug, Serialize)]
pub struct Preview {
    /// The old cluster's id, as its clients saw it.
    pub cluster_id: String,
    /// The old cluster's instance id, which the names in the store have. It differs if the cluster id was chosen.
    pub instance_id: String,
    /// The time of the backup in milliseconds since the Unix epoch, or `None` if the cluster never wrote one.
    pub backup_time_ms: Option<i64>,
    /// The topics that are still to be restored.
    pub topics: Vec<TopicPreview>,
    /// The number of groups that have offsets in the backup.
    pub groups: usize,
    /// Describes each cluster-wide config, group config and quota that is still to be restored.
    pub settings: Vec<String>,
    /// Describes each ACL that is still to be restored.
    pub acls: Vec<String>,
    /// A digest of the cluster, the topics with their configs, the settings and the ACLs.
    pub fingerprint: String,
    /// Descriptions of the data that cannot be restored as things are.
    pub problems: Vec<String>,
    #[serde(skip)]
    confirmed: Confirmed,
}

/// The changes that a [`Preview`] describes.
#[derive(Debug, Serialize)]
struct Confirmed {
    /// The topics by id, with their added configs.
    topics: BTreeMap<String, SavedTopic>,
    settings: Vec<SavedSetting>,
    /// The shortest retention that a topic can inherit once the settings are restored.
    #[serde(skip)]
    inherited: RetentionPolicy,
    /// The name of the backup that has the settings.
    #[serde(skip)]
    source: String,
    /// True if the settings are unknown, because no backup is valid.
    #[serde(skip)]
    is_lost: bool,
}

/// A topic that a restore would bring back.
#[derive(Debug, Serialize)]
pub struct TopicPreview {
    /// The topic's name.
    pub name: String,
    /// The number of partitions.
    pub partitions: usize,
    /// The number of offsets in the store.
    pub records: u64,
    /// The size of the objects that have these offsets.
    pub bytes: u64,
    /// The shortest retention that a broker of the new cluster will apply.
    pub retention: RetentionPolicy,
    /// The number of offsets that this retention would delete now.
    pub expired: u64,
    /// All configs that the topic gets.
    pub configs: BTreeMap<String, String>,
    /// The configs that the restore sets, because the topic would otherwise inherit a shorter retention than before.
    pub added_configs: BTreeMap<String, String>,
}

/// The outcome of a restore.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The number of topics that this run has restored.
    pub topics: usize,
    /// The number of those topics whose retention is paused.
    pub paused_topics: usize,
    /// The number of groups whose offsets this run has restored.
    pub groups: usize,
    /// Descriptions of data that is restored with a defect, which a repetition does not repair.
    pub problems: Vec<String>,
    /// Descriptions of data that is not restored yet, each with its remedy.
    pub failures: Vec<String>,
    /// True if the new cluster writes backups of its own.
    pub is_finished: bool,
}

impl Preview {
    /// Returns true if `typed` names the old cluster, or is the fingerprint.
    pub fn is_confirmed_by(&self, typed: &str) -> bool {
        typed == self.cluster_id || typed == self.instance_id || typed == self.fingerprint
    }
}

/// A topic that is still to be restored.
pub(super) struct TopicPlan {
    pub topic: SavedTopic,
    /// The name of the object with the newest description of the topic.
    source: String,
    /// The position of the newest description of the topic.
    position: Position,
    /// By partition index, the pointer and the leader epoch in which its manifest was written.
    pub pointers: BTreeMap<i32, (RemotePointer, i32)>,
    retention: RetentionPolicy,
    added_configs: Configs,
    problems: Vec<String>,
}

#[derive(Default)]
struct Plan {
    topics: Vec<TopicPlan>,
    /// The ids of the topics that were deleted and created again after their last description.
    replaced: Vec<String>,
    /// By topic id, the reason why a topic cannot be restored.
    failures: BTreeMap<String, String>,
    problems: Vec<String>,
}

async fn call<T: DeserializeOwned>(brokers: &mut impl Brokers, step: RestoreStep) -> Result<T, String> {
    brokers.call(None, &RemoteRequest::Restore(step)).await
}

/// Fails if the cluster or the whole store is unavailable. Otherwise an error has concerned only some data.
async fn check_available(brokers: &mut impl Brokers) -> Result<(), String> {
    call::<StoredPartitions>(brokers, RestoreStep::ListPartitions("topics/~".to_owned())).await.map(drop)
}

fn not_restored(name: &str, reason: &str) -> String {
    format!("Topic {name} is not restored: {}.", reason.trim_end_matches('.'))
}

/// Describes the failure of a restore that has found no valid backup.
const BACKUP_IS_LOST: &str = "No backup of the metadata is valid, so the configs, quotas and ACLs and the topics \
    without uploaded records are not restored. Put a backup back, or restore with the release and the --memory of the \
    old cluster.";

/// Describes the restore, and changes nothing.
///
/// # Errors
/// A message for the operator if the cluster or the store is unavailable, or if the store has no other cluster.
pub async fn preview(brokers: &mut impl Brokers) -> Result<Preview, String> {
    let backup: Backup = call(brokers, RestoreStep::FindBackup).await?;
    let records: Vec<_> = backup.settings.iter().filter_map(|setting| setting.record().ok()).collect();
    let inherited = shortest_inherited(brokers, &backup, cluster_configs(&records)).await;
    let plan = plan(brokers, &backup, inherited, RestoreStep::Inspect).await?;
    let confirmed = Confirmed {
        topics: plan.topics.iter().map(|planned| (planned.topic.id.clone(), planned.topic.clone())).collect(),
        settings: backup.settings.clone(),
        inherited,
        source: backup.name.clone().unwrap_or_default(),
        is_lost: backup.is_lost,
    };
    let mut problems = backup.problems.clone();
    problems.extend(backup.is_lost.then(|| BACKUP_IS_LOST.to_owned()));
    problems.extend(plan.problems.into_iter().chain(plan.failures.into_values()));
    let mut topics = Vec::new();
    let total = plan.topics.len();
    for (done, planned) in plan.topics.into_iter().enumerate() {
        brokers.show_progress("Checking retention", done, total);
        let TopicPlan { topic, retention, added_configs, .. } = planned;
        let mut preview = TopicPreview {
            name: topic.name,
            partitions: topic.partitions,
            records: 0,
            bytes: 0,
            retention,
            expired: 0,
            configs: topic.configs,
            added_configs,
        };
        for (index, (pointer, _)) in planned.pointers.into_iter().filter(|(_, (pointer, _))| pointer.has_records()) {
            preview.records = preview.records.saturating_add(pointer.end.abs_diff(pointer.start));
            preview.bytes = preview.bytes.saturating_add(pointer.bytes);
            let oldest = as_unit(pointer.oldest);
            if retention.limits().allows_deleting(&oldest, pointer.bytes, Some(backup.now_ms)) {
                let expired = call(brokers, RestoreStep::CountExpired(topic.id.clone(), index, retention)).await?;
                preview.expired = preview.expired.saturating_add(expired);
            }
        }
        problems.extend(planned.problems);
        topics.push(preview);
    }
    topics.sort_by(|one, two| one.name.cmp(&two.name));
    let mut groups = 0;
    for partition in &backup.offset_partitions {
        match call::<(usize, Vec<String>)>(brokers, RestoreStep::CountGroups(backup.instance_id.clone(), *partition))
            .await
        {
            Ok((count, invalid)) => {
                groups += count;
                problems.extend(invalid);
            }
            Err(error) => {
                check_available(brokers).await?;
                problems.push(format!("The offsets of some groups cannot be read: {error}"));
            }
        }
    }
    let (acls, settings): (Vec<_>, Vec<_>) = records.iter().partition(|it| matches!(it, MetadataRecord::Acl { .. }));
    let digest =
        Sha256::digest(serde_json::to_vec(&(&backup.instance_id, &confirmed)).expect("a plan can be serialized"));
    Ok(Preview {
        cluster_id: backup.cluster_id,
        instance_id: backup.instance_id,
        backup_time_ms: backup.name.as_deref().and_then(time_of),
        topics,
        groups,
        settings: settings.into_iter().map(describe).collect(),
        acls: acls.into_iter().map(describe).collect(),
        fingerprint: digest[..FINGERPRINT_BYTES].iter().map(|byte| format!("{byte:02x}")).collect(),
        problems,
        confirmed,
    })
}

/// The settings that are restored together, in the order of the restore.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    ConfigsAndQuotas,
    DenyAcls,
    AllowAcls,
    /// These ACLs may deny the client its other steps.
    ClusterAcls,
}

impl Confirmed {
    fn settings_of(&self, stage: Stage) -> impl Iterator<Item = SavedSetting> {
        let stage_of = |setting: &SavedSetting| match setting.record() {
            Ok(MetadataRecord::Acl { binding, .. }) => match (binding.resource.kind, binding.rule.permission) {
                (ResourceType::Cluster, _) => Stage::ClusterAcls,
                (_, Permission::Deny) => Stage::DenyAcls,
                (_, Permission::Allow) => Stage::AllowAcls,
            },
            _ => Stage::ConfigsAndQuotas,
        };
        self.settings.iter().filter(move |setting| stage_of(setting) == stage).cloned()
    }

    /// Adds `outcome` to `report`. Returns true if nothing is left for a repetition.
    fn report(&self, outcome: SettingsOutcome, report: &mut Report) -> bool {
        let describe = |item| format!("Not restored from {}: {item}.", self.source);
        report.problems.extend(outcome.problems.into_iter().map(describe));
        let is_complete = outcome.failure.is_none();
        report.failures.extend(outcome.failure.map(|item| describe(item) + " Further settings may be missing too."));
        is_complete
    }
}

/// Restores the settings of one stage. Returns true if nothing is left for a repetition.
async fn restore_settings(
    brokers: &mut impl Brokers,
    backup: &mut Backup,
    confirmed: &Confirmed,
    stage: Stage,
    report: &mut Report,
) -> Result<bool, String> {
    let mut settings = confirmed.settings_of(stage).peekable();
    while settings.peek().is_some() {
        let mut bytes = 0;
        let mut taken = Vec::new();
        while let Some(setting) = settings.next_if(|_| bytes < SETTINGS_STEP_BYTES) {
            bytes += setting.bytes();
            taken.push(setting);
        }
        let outcome: SettingsOutcome = call(brokers, RestoreStep::Settings(backup.instance_id.clone(), taken)).await?;
        backup.metadata_offset = backup.metadata_offset.max(outcome.metadata_offset);
        if !confirmed.report(outcome, report) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Restores the topics, and returns the ids of those that are not restored.
async fn restore_topics(
    brokers: &mut impl Brokers,
    backup: &mut Backup,
    confirmed: &Confirmed,
    report: &mut Report,
) -> Result<BTreeSet<String>, String> {
    let mut plan = plan(brokers, backup, confirmed.inherited, RestoreStep::Prepare).await?;
    for id in plan.replaced {
        call::<()>(brokers, RestoreStep::MarkReplaced(id)).await?;
    }
    report.problems.extend(plan.problems);
    let changed = "the store has changed since the confirmation. Run the command again";
    let mut unplanned: BTreeMap<_, _> = confirmed.topics.iter().collect();
    for (done, planned) in plan.topics.iter().enumerate() {
        brokers.show_progress("Restoring topics", done, plan.topics.len());
        let SavedTopic { id, name, .. } = &planned.topic;
        if unplanned.remove(id) != Some(&planned.topic) {
            plan.failures.insert(id.clone(), not_restored(name, changed));
        } else if let Err(error) = create_topic(brokers, backup, planned, report).await {
            check_available(brokers).await?;
            plan.failures
                .insert(id.clone(), format!("{} It is described in {}.", not_restored(name, &error), planned.source));
        }
    }
    for (id, topic) in unplanned.into_iter().filter(|(id, _)| !backup.existing.contains_key(*id)) {
        plan.failures.entry(id.clone()).or_insert_with(|| not_restored(&topic.name, changed));
    }
    report.failures.extend(plan.failures.values().cloned());
    Ok(plan.failures.into_keys().collect())
}

/// Restores the data that the operator has confirmed in `preview`. With `skips_failures`, the restore finishes although
/// some data is not restored.
///
/// # Errors
/// A message for the operator if the cluster or the store is unavailable. The restore can then be repeated.
pub async fn restore(brokers: &mut impl Brokers, preview: &Preview, skips_failures: bool) -> Result<Report, String> {
    let Preview { instance_id, confirmed, .. } = preview;
    let taken_over: i64 = call(brokers, RestoreStep::TakeOver(instance_id.clone())).await?;
    // The old cluster may have written more until now.
    let mut backup: Backup = call(brokers, RestoreStep::FindBackup).await?;
    if backup.instance_id != *instance_id {
        return Err("The store has changed meanwhile.".to_owned());
    }
    backup.metadata_offset = backup.metadata_offset.max(taken_over);
    let mut report = Report { problems: std::mem::take(&mut backup.problems), ..Report::default() };
    let known: BTreeSet<_> = confirmed.settings.iter().collect();
    if confirmed.is_lost || backup.is_lost {
        report.failures.push(BACKUP_IS_LOST.to_owned());
    } else if !backup.settings.iter().all(|setting| known.contains(setting)) {
        let source = backup.name.as_deref().unwrap_or_default();
        report.failures.push(format!(
            "{source} has settings that were not confirmed and are not restored. Run the command again to see them."
        ));
    }
    let knows_all_settings = report.failures.is_empty();
    let has_configs = restore_settings(brokers, &mut backup, confirmed, Stage::ConfigsAndQuotas, &mut report).await?;
    if has_configs && knows_all_settings || skips_failures {
        call::<()>(brokers, RestoreStep::MarkSettings(instance_id.clone())).await?;
    }
    let skipped_topics = restore_topics(brokers, &mut backup, confirmed, &mut report).await?;
    restore_schemas(brokers, &backup, &mut report).await?;
    restore_offsets(brokers, &backup, skipped_topics, &mut report).await?;
    let finishes = !backup.is_finished && (report.failures.is_empty() || skips_failures);
    if finishes && let Err(error) = save_offsets(brokers, instance_id).await {
        report.failures.push(format!("The restored offsets are not saved in the store: {error}"));
    }
    // The ACLs come last, because they may not allow this client's other steps. No Allow comes without every Deny.
    let has_acls = restore_settings(brokers, &mut backup, confirmed, Stage::DenyAcls, &mut report).await?
        && restore_settings(brokers, &mut backup, confirmed, Stage::AllowAcls, &mut report).await?;
    let step = FinishStep {
        instance_id: instance_id.clone(),
        acls: confirmed.settings_of(Stage::ClusterAcls).filter(|_| has_acls).collect(),
        has_other_acls: has_acls && knows_all_settings,
        is_complete: report.failures.is_empty(),
        skips_failures,
    };
    confirmed.report(call(brokers, RestoreStep::Finish(step)).await?, &mut report);
    report.is_finished = backup.is_finished || report.failures.is_empty() || skips_failures;
    Ok(report)
}

/// Returns the indexes of the partitions that have objects, by topic id.
async fn list_partitions(brokers: &mut impl Brokers) -> Result<BTreeMap<String, BTreeSet<i32>>, String> {
    let mut stored = BTreeMap::<_, BTreeSet<_>>::new();
    let mut next = Some(String::new());
    while let Some(after) = next {
        let listed: StoredPartitions = call(brokers, RestoreStep::ListPartitions(after)).await?;
        listed.partitions.into_iter().for_each(|(id, index)| stored.entry(id).or_default().extend([index]));
        next = listed.next;
    }
    Ok(stored)
}

/// Returns the shortest retention that a topic can inherit in the new cluster, once it has the configs `restored`.
async fn shortest_inherited(brokers: &mut impl Brokers, backup: &Backup, restored: Configs) -> RetentionPolicy {
    let request = RemoteRequest::Restore(RestoreStep::Inherited(restored, backup.metadata_offset));
    let mut policies = Vec::new();
    for (broker, is_fenced) in &backup.brokers {
        let policy = if *is_fenced { None } else { brokers.call(Some(*broker), &request).await.ok() };
        policies.push(policy.unwrap_or(RetentionPolicy::SHORTEST));
    }
    policies.into_iter().reduce(RetentionPolicy::shortest).unwrap_or(RetentionPolicy::SHORTEST)
}

/// Finds the topics that are still to be restored. They will inherit the retention `inherited`. `read` is the step that
/// describes a partition.
async fn plan(
    brokers: &mut impl Brokers,
    backup: &Backup,
    inherited: RetentionPolicy,
    read: fn(String, i32) -> RestoreStep,
) -> Result<Plan, String> {
    let stored = list_partitions(brokers).await?;
    let saved: BTreeMap<_, _> = backup.topics.contents.iter().map(|topic| (&topic.id, topic)).collect();
    let ids: BTreeSet<&String> = stored.keys().chain(saved.keys().copied()).collect();
    let total = stored.values().map(BTreeSet::len).sum();
    let mut done = 0;
    let mut plan = Plan::default();
    'topics: for id in ids.into_iter().filter(|id| !backup.deleted_ids.contains(*id)) {
        let saved = saved.get(id).copied();
        let name = saved.map_or(id, |topic| &topic.name);
        let existing = backup.existing.get(id).map_or(0, |(_, partitions)| *partitions);
        let mut partitions = BTreeMap::new();
        for index in stored.get(id).into_iter().flatten().filter(|index| **index as usize >= existing) {
            brokers.show_progress("Reading manifests", done, total);
            done += 1;
            if *index as usize >= backup.max_partitions {
                plan.problems
                    .push(format!("{TOPICS}/{id}/{index}/ is ignored: this cluster cannot have that partition."));
                continue;
            }
            match call::<StoredPartition>(brokers, read(id.clone(), *index)).await {
                Ok(partition) => partitions.insert(*index, partition),
                Err(error) => {
                    check_available(brokers).await?;
                    plan.failures.insert(id.clone(), not_restored(name, &error));
                    continue 'topics;
                }
            };
        }
        let lost: Vec<_> = partitions.values().flat_map(|partition| partition.problems.clone()).collect();
        match plan_topic(backup, saved, partitions, inherited) {
            Ok(Some(planned)) if planned.topic.partitions > existing => plan.topics.push(planned),
            Ok(None) => plan.problems.extend(lost.iter().map(|problem| not_restored(id, problem))),
            Ok(_) => {}
            Err(error) => drop(plan.failures.insert(id.clone(), not_restored(name, &error))),
        }
    }
    resolve_names(backup, &mut plan);
    Ok(plan)
}

/// Combines the backup's description of a topic with those in its manifests. Returns `None` if there is no description.
///
/// The newest description has the topic's configs. `new` is the retention that the topic will inherit.
pub(super) fn plan_topic(
    backup: &Backup,
    saved: Option<&SavedTopic>,
    partitions: BTreeMap<i32, StoredPartition>,
    new: RetentionPolicy,
) -> Result<Option<TopicPlan>, String> {
    let of_manifests = partitions.values().filter_map(|partition| {
        let position = partition.inherited.as_ref().map(|it| it.position).unwrap_or_default();
        Some((position, partition.topic.as_ref()?, partition.source.as_str()))
    });
    let of_backup = saved.map(|topic| (backup.topics.position, topic, backup.name.as_deref().unwrap_or_default()));
    let descriptions = of_manifests.chain(of_backup);
    let Some((position, newest, source)) = descriptions.clone().max_by_key(|(position, ..)| *position) else {
        return Ok(None);
    };
    let source = source.to_owned();
    topic_configs::check_each(&newest.configs)
        .map_err(|reason| format!("{source} is not valid: {}", shorten(&reason)))?;
    if let Some((_, topic, source)) = descriptions.clone().find(|(_, it, _)| it.partitions > backup.max_partitions) {
        return Err(format!("{source} gives it {} partitions, which need more --memory", topic.partitions));
    }
    let counts = descriptions.map(|(_, topic, _)| topic.partitions);
    let mut topic = SavedTopic {
        partitions: counts.chain(partitions.keys().map(|index| *index as usize + 1)).fold(0, usize::max),
        replication_factor: saved.unwrap_or(newest).replication_factor,
        ..newest.clone()
    };
    // A manifest that is older than every broker's backup may have a default that has been changed since.
    let is_current = |it: &&Dated<RetentionPolicy>| backup.defaults.as_ref().is_none_or(|of| it.position > of.position);
    let old = partitions.values().filter_map(|it| it.inherited.as_ref()).filter(is_current).map(|it| it.contents);
    let old = old.chain(backup.defaults.as_ref().map(|it| it.contents.retention)).reduce(RetentionPolicy::longest);
    let mut added_configs = old.map(|old| preserving_configs(&topic.configs, old, new)).unwrap_or_default();
    if planted!(RestoreInheritsRetention) {
        added_configs.clear();
    }
    topic.configs.extend(added_configs.clone());
    let mut retention = new.overridden_by(&topic.configs);
    retention.compacts &= !topic.is_tiered();
    let mut pointers = BTreeMap::new();
    let mut problems = Vec::new();
    // If the operator has switched tiering off, the remaining objects were about to be deleted.
    for (index, partition) in partitions.into_iter().filter(|_| topic.is_tiered()) {
        pointers.insert(index, (partition.pointer, partition.leader_epoch));
        problems
            .extend(partition.problems.iter().map(|problem| format!("Partition {}-{index}: {problem}.", topic.name)));
    }
    Ok(Some(TopicPlan { topic, source, position, pointers, retention, added_configs, problems }))
}

/// Leaves one topic of each name in the plan, and none whose name this cluster uses.
fn resolve_names(backup: &Backup, plan: &mut Plan) {
    let existing: BTreeMap<_, _> = backup.existing.iter().map(|(id, (name, _))| (name.clone(), id.clone())).collect();
    let saved: BTreeSet<_> = backup.topics.contents.iter().map(|topic| &topic.id).collect();
    let mut all = std::mem::take(&mut plan.topics);
    all.sort_by(|one, two| one.topic.name.cmp(&two.topic.name).then(two.position.cmp(&one.position)));
    let mut newest: Option<(String, Position)> = None;
    let mut rest = Vec::new();
    for planned in all {
        // Only a topic of the same cluster proves a deletion. A later cluster may never have had the older topic.
        let is_empty = planned.pointers.is_empty();
        match newest.as_ref().filter(|(name, _)| *name == planned.topic.name) {
            Some((_, position)) if position.restores == planned.position.restores || is_empty => {
                plan.replaced.push(planned.topic.id);
                continue;
            }
            Some(_) => {}
            None => newest = Some((planned.topic.name.clone(), planned.position)),
        }
        rest.push(planned);
    }
    rest.sort_by_key(|planned| !saved.contains(&planned.topic.id));
    let mut taken = existing;
    for planned in rest {
        let SavedTopic { name, id, .. } = &planned.topic;
        let other = taken.entry(name.clone()).or_insert_with(|| id.clone());
        if other == id {
            plan.topics.push(planned);
        } else if saved.contains(other) {
            plan.problems.push(format!(
                "The store has a second topic named {name}, with the id {id}. It is not restored, because the backup has \
                 another topic of that name. Its objects are kept."
            ));
        } else {
            let reason = format!(
                "the topic with the id {other} has its name. If you do not need the records of that topic, delete it \
                 with `corelog topic delete {name}`"
            );
            plan.failures.insert(id.clone(), not_restored(name, &reason));
        }
    }
}

/// Creates the partitions that the topic does not have yet, as many at a time as the controller accepts.
async fn create_topic(
    brokers: &mut impl Brokers,
    backup: &mut Backup,
    planned: &TopicPlan,
    report: &mut Report,
) -> Result<(), String> {
    let topic = &planned.topic;
    let mut created = backup.existing.get(&topic.id).map_or(0, |(_, partitions)| *partitions);
    let mut replicas = topic.replication_factor;
    while created < topic.partitions {
        let partitions = topic.partitions.min(created + MAX_PARTITIONS_PER_REQUEST);
        let pointers = planned.pointers.iter().filter(|(index, _)| (created..partitions).contains(&(**index as usize)));
        let pointers = pointers.map(|(index, pointer)| (*index, *pointer)).collect();
        let step = RestoreStep::Topic(SavedTopic { partitions, ..topic.clone() }, pointers);
        let (factor, offset): (usize, i64) = call(brokers, step).await?;
        backup.metadata_offset = backup.metadata_offset.max(offset);
        replicas = factor;
        created = partitions;
    }
    report.topics += 1;
    report.paused_topics += usize::from(!planned.pointers.is_empty());
    report.problems.extend_from_slice(&planned.problems);
    if replicas < topic.replication_factor && backup.topics.contents.iter().any(|saved| saved.id == topic.id) {
        report.problems.push(format!(
            "Topic {0} has {replicas} of its {1} replicas, because there are too few brokers. When all have started, \
             run `corelog topic alter {0} --replicas {1}`.",
            topic.name, topic.replication_factor
        ));
    }
    Ok(())
}

/// Writes the saved schemas to the topic `_schemas`, if the old cluster had that topic.
async fn restore_schemas(brokers: &mut impl Brokers, backup: &Backup, report: &mut Report) -> Result<(), String> {
    let Some(topic) = backup.topics.contents.iter().find(|topic| topic.name == schema_log::TOPIC) else {
        return Ok(());
    };
    let is_owned = topic_configs::registry_owner(&topic.configs) == RegistryOwner::Corelog;
    let step = RestoreStep::Schemas(backup.instance_id.clone(), is_owned, backup.metadata_offset);
    let request = RemoteRequest::Restore(step);
    let mut broker = None;
    let mut failure = format!("The leader of {} keeps changing.", schema_log::TOPIC);
    for _ in 0..SCHEMA_ATTEMPTS {
        match brokers.call(broker.take(), &request).await {
            Ok(SchemasOutcome::Done(problems)) => {
                report.problems.extend(problems);
                return Ok(());
            }
            Ok(SchemasOutcome::Redirect(leader)) => broker = Some(leader),
            Err(error) => {
                check_available(brokers).await?;
                failure = error;
            }
        }
    }
    report.failures.push(format!("The schemas are not restored, so the schema registry is unavailable: {failure}"));
    Ok(())
}

async fn restore_offsets(
    brokers: &mut impl Brokers,
    backup: &Backup,
    skipped_topics: BTreeSet<String>,
    report: &mut Report,
) -> Result<(), String> {
    let mut step = OffsetsStep {
        instance_id: backup.instance_id.clone(),
        partition: 0,
        metadata_offset: backup.metadata_offset,
        retention_ms: backup.defaults.as_ref().map_or(0, |it| it.contents.offsets_retention_ms),
        skipped_topics,
        skipped_groups: BTreeSet::new(),
    };
    let mut groups = BTreeSet::new();
    let mut problems = BTreeSet::new();
    let mut idle_steps = 0;
    for (done, partition) in backup.offset_partitions.iter().enumerate() {
        brokers.show_progress("Restoring offsets", done, backup.offset_partitions.len());
        step.partition = *partition;
        step.skipped_groups.clear();
        let mut broker = None;
        let failure = loop {
            let request = RemoteRequest::Restore(RestoreStep::Offsets(step.clone()));
            let outcome: OffsetsOutcome = match brokers.call(broker, &request).await {
                Ok(outcome) => outcome,
                Err(error) => break check_available(brokers).await.map(|()| Some(error))?,
            };
            idle_steps = if outcome.restored.is_empty() { idle_steps + u128::from(outcome.next.is_some()) } else { 0 };
            groups.extend(outcome.restored);
            problems.extend(outcome.problems);
            for (group, reason) in outcome.refused {
                if step.skipped_groups.insert(group.clone()) {
                    report.failures.push(format!("The offsets of group {group} are not restored: {reason}."));
                }
            }
            let Some((next, group)) = outcome.next else { break None };
            if idle_steps > MAX_IDLE_STEPS && broker.is_some() {
                break Some(format!("The coordinator of group {group} does not accept them. Run `corelog explain`."));
            }
            broker = Some(next);
        };
        let describe = |reason| format!("The offsets of some groups are not restored: {reason}");
        report.failures.extend(failure.map(describe));
    }
    report.groups = groups.len();
    report.problems.extend(problems);
    Ok(())
}

/// Has the brokers save all offsets, so that this cluster's first backup is as complete as the one that it replaces.
async fn save_offsets(brokers: &mut impl Brokers, instance_id: &str) -> Result<(), String> {
    let backup: Backup = call(brokers, RestoreStep::FindBackup).await?;
    if backup.instance_id != instance_id {
        return Err("The store has changed meanwhile.".to_owned());
    }
    let request = RemoteRequest::Restore(RestoreStep::SaveOffsets(backup.metadata_offset));
    let mut unsaved: Option<BTreeSet<i32>> = None;
    for _ in 0..SAVE_ATTEMPTS {
        for (broker, _) in backup.brokers.iter().filter(|(_, is_fenced)| !**is_fenced) {
            // A broker that does not know the topic of the offsets yet says nothing about its partitions.
            let Some(left) = brokers.call::<Option<BTreeSet<i32>>>(Some(*broker), &request).await? else { continue };
            unsaved = Some(unsaved.map_or_else(|| left.clone(), |before| &before & &left));
        }
        if unsaved.as_ref().is_none_or(BTreeSet::is_empty) {
            return Ok(());
        }
    }
    Err("A group coordinator is not available. Run `corelog explain`.".to_owned())
}
