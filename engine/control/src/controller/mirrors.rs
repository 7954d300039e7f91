//! Validates changes to mirrors. The rules are those of `engine/docs/mirroring.md`.
//!
//! Three parties ask for changes. An operator creates and promotes mirrors. The broker that runs a mirror's rounds adds
//! topics and ACLs, and must have the current [`Term`] (M13). A partition's leader records positions and cuts, and must
//! have the current leader epoch (M9).

mod denials;
mod topics;

use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::acls::{AclBinding, Permission, ResourceType};
use engine_metadata::configs::topic_configs::is_read_only;
use engine_metadata::mirrors::{
    self, Mirror, MirrorSettings, MirroredTopic, PartitionUpdate, Phase, Position, Seal, SourceHistory, WriteDenial,
    is_copied_config,
};
use engine_metadata::partitions::PartitionState;
use engine_metadata::remote::{MAX_SAVED_PRODUCER_ID, RESTORE_PRODUCER_ID_GAP};
use engine_metadata::{MetadataRecord, random_id};
use engine_runtime::ids::PartitionId;
use engine_runtime::link::field::{fields, variants};
pub use topics::SourceTopic;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::{Context, TopicName, acls};

/// The maximum number of mirrors. Each has connections on every core.
pub const MAX_MIRRORS: usize = 16;
/// The amount by which a mirrored partition's leader epoch stays ahead of the source's (M22).
const EPOCH_LEAD: i32 = 1 << 20;
/// A source's epoch from this value on is not followed, so that the own epochs cannot overflow.
const MAX_SOURCE_EPOCH: i32 = 1 << 29;
/// A new mirror skips up to this many times [`RESTORE_PRODUCER_ID_GAP`] producer ids (M18).
const MAX_PRODUCER_ID_GAPS: u64 = 1 << 16;

/// The right of one broker process to run the rounds of a mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Term {
    /// See [`Mirror::id`].
    pub mirror_id: Uuid,
    /// See [`Mirror::term`].
    pub number: u32,
}
fields!(Term { mirror_id, number });

/// A change to one mirror. The reply is [`super::ControllerReply::Partitions`], with one result for each topic of
/// [`MirrorChange::Topics`], and otherwise with one result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MirrorChange {
    /// Creates the mirror.
    Create {
        /// Its settings.
        settings: MirrorSettings,
        /// The source's cluster id.
        source_cluster_id: String,
        /// The time, in milliseconds since the Unix epoch.
        now_ms: i64,
        /// See [`mirrors::Mirrors::exclude_pattern`].
        excluded_topics: String,
    },
    /// Replaces the settings.
    Alter {
        /// The request fails if the mirror has other settings meanwhile.
        before: MirrorSettings,
        /// The new settings.
        after: MirrorSettings,
        /// If true, the stopped partitions repeat their checks.
        retries: bool,
        /// The new [`mirrors::Mirrors::exclude_pattern`], or `None` to keep it.
        excluded_topics: Option<String>,
    },
    /// Deletes the mirror. With the flag, also deletes the topics that it still copies.
    Delete(bool),
    /// Begins the promotion of these topics, or of the whole mirror (M19). The flag requires a fenced source.
    Promote(Option<BTreeSet<Uuid>>, bool),
    /// Returns all topics that are being promoted to mirroring.
    CancelPromotion,
    /// Seals these topics, or the whole mirror, without the source (M20). Holds the time in milliseconds.
    Failover(Option<BTreeSet<Uuid>>, i64),
    /// Replaces mirrored or read-only topics by empty copies (M11).
    Resync {
        /// The ids of the topics.
        topics: BTreeSet<Uuid>,
        /// The topics on the source.
        sources: Vec<SourceTopic>,
    },
    /// Makes the read-only topic with this id follow its source. Holds [`Position::attachment`] for each partition,
    /// and the time at which the source was sealed, in milliseconds since the Unix epoch (M21).
    Attach(Uuid, SourceTopic, (Vec<(i64, i32)>, i64)),
    /// Begins this term, which must be the next one.
    Claim(Term),
    /// Creates or updates topics.
    Topics(Term, Vec<SourceTopic>),
    /// Adds the first ACLs, and removes those of the second that the mirror has added (M16).
    Acls(Term, Vec<AclBinding>, Vec<AclBinding>),
    /// Seals topics, each with the id of its promotion. Also continues with topics that are partly sealed. Holds
    /// the time in milliseconds.
    Seal(Term, BTreeMap<Uuid, i64>, i64),
    /// Holds the first denials, which the source has, and forgets the second, which it no longer has (M16).
    HoldDenials(Term, Vec<WriteDenial>, Vec<WriteDenial>),
    /// Enforces the first denials, and drops the second. No denial is in both (M16).
    DecideDenials(BTreeSet<WriteDenial>, BTreeSet<WriteDenial>),
    /// Replaces the first history of the source by the second (M26).
    History(Term, Option<SourceHistory>, SourceHistory),
    /// Forgets the history of the source, so that its current state counts as intact (M26).
    AcceptSource,
}
variants!(MirrorChange {
    1 => Create { settings, source_cluster_id, now_ms, excluded_topics },
    2 => Alter { before, after, retries, excluded_topics },
    3 => Delete(deletes_topics),
    4 => Promote(topics, needs_fence),
    5 => CancelPromotion,
    6 => Failover(topics, now_ms),
    7 => Resync { topics, sources },
    8 => Attach(topic_id, topic, cuts),
    9 => Claim(term),
    10 => Topics(term, topics),
    11 => Acls(term, added, removed),
    12 => Seal(term, topics, now_ms),
    #[since(V4)]
    13 => HoldDenials(term, found, gone),
    #[since(V4)]
    14 => DecideDenials(kept, dropped),
    #[since(V4)]
    15 => History(term, before, after),
    #[since(V4)]
    16 => AcceptSource,
});

impl MirrorChange {
    /// Returns true for a change of ACLs that adds no permission.
    pub(super) fn adds_only_denials(&self) -> bool {
        match self {
            MirrorChange::Acls(_, added, _) => added.iter().all(|acl| acl.rule.permission == Permission::Deny),
            MirrorChange::HoldDenials(..) | MirrorChange::DecideDenials(..) => true,
            _ => false,
        }
    }
}

type Outcome = Result<(), ApiError>;

fn invalid(reason: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::InvalidRequest, reason.into())
}

/// Returns the error for a mirror that does not exist.
pub fn unknown_mirror(name: &str) -> ApiError {
    let name = &name[..name.floor_char_boundary(mirrors::MAX_NAME_BYTES)];
    ApiError::new(ErrorCode::ResourceNotFound, format!("There is no mirror {name}. See `corelog mirror status`."))
}

pub(super) async fn change(context: &mut Context<'_>, name: &str, change: &MirrorChange) -> Vec<Outcome> {
    let mut results = Vec::new();
    let outcome = apply(context, name, change, &mut results).await;
    if outcome.is_err() {
        context.records.clear();
    }
    if results.is_empty() { vec![outcome] } else { results }
}

async fn apply(context: &mut Context<'_>, name: &str, change: &MirrorChange, results: &mut Vec<Outcome>) -> Outcome {
    let image = context.image;
    let find = || image.mirrors.all.get(name).ok_or_else(|| unknown_mirror(name));
    let check_term = |term: &Term, ahead: u32| {
        let is_current = |mirror: &&Mirror| mirror.id == term.mirror_id && mirror.term + ahead == term.number;
        find().ok().filter(is_current).ok_or(ApiError::new(ErrorCode::StaleControllerEpoch, "The term has ended."))
    };
    // A round can have read its ACLs before a failover, and the operator has not seen their denials.
    let check_copies_acls = |term: &Term| {
        check_term(term, 0)?;
        if image.mirrors.is_finished(name) { Err(invalid("The mirror copies no more ACLs.")) } else { Ok(()) }
    };
    context.yield_budget.spend(image.mirrors.topics.size()).await;
    match change {
        MirrorChange::Create { settings, source_cluster_id, now_ms, excluded_topics } => {
            create(context, name, settings, source_cluster_id, *now_ms)?;
            set_exclude_pattern(context, name, excluded_topics);
        }
        MirrorChange::Alter { before, after, retries, excluded_topics } => {
            let mirror = find()?;
            if mirror.settings != *before && mirror.settings != *after {
                return Err(invalid("The mirror has changed meanwhile; run the command again."));
            }
            store(context, name, Mirror { settings: after.clone(), ..mirror.clone() });
            excluded_topics.iter().for_each(|pattern| set_exclude_pattern(context, name, pattern));
            if *retries {
                clear_stops(context, name);
            }
        }
        MirrorChange::Delete(deletes_topics) => {
            find()?;
            denials::check_decided(context, name, None).await?;
            delete(context, name, *deletes_topics).await?;
        }
        MirrorChange::Promote(selection, needs_fence) => {
            let phase = Phase::Promoting { id: image.offset, needs_fence: *needs_fence };
            for (id, topic) in select(context, name, find()?, selection.as_ref()).await? {
                let is_unchanged =
                    matches!(topic.phase, Phase::Promoting { needs_fence: it, .. } if it == *needs_fence);
                if !topic.phase.is_sealed() && !is_unchanged {
                    set_phase(context, id, topic, phase);
                }
            }
        }
        MirrorChange::CancelPromotion => {
            let mirror = find()?;
            let topics = image.mirrors.topics_of(name).filter(|(_, it)| matches!(it.phase, Phase::Promoting { .. }));
            topics.for_each(|(id, topic)| set_phase(context, id, topic, Phase::Mirroring));
            if context.records.is_empty() {
                return Err(invalid("No topic of the mirror is waiting for its promotion."));
            }
            store(context, name, Mirror { is_final: false, ..mirror.clone() });
            denials::forget(context, name, |held| !held.is_on_source);
        }
        MirrorChange::Failover(selection, now_ms) => {
            for (id, topic) in select(context, name, find()?, selection.as_ref()).await? {
                seal(context, id, topic, true, *now_ms).await;
            }
        }
        MirrorChange::Resync { topics, sources } => resync(context, name, find()?, topics, sources).await?,
        MirrorChange::Attach(id, topic, cuts) => {
            find()?;
            topics::attach(context, name, *id, topic, cuts)?;
        }
        MirrorChange::Claim(term) => store(context, name, Mirror { term: term.number, ..check_term(term, 1)?.clone() }),
        MirrorChange::Topics(term, list) => *results = topics::update(context, name, check_term(term, 0)?, list).await,
        MirrorChange::Acls(term, added, removed) => {
            check_copies_acls(term)?;
            change_acls(context, name, added, removed).await?;
        }
        MirrorChange::HoldDenials(term, found, gone) => {
            check_copies_acls(term)?;
            denials::hold(context, name, found, gone);
        }
        MirrorChange::DecideDenials(kept, dropped) => {
            find()?;
            denials::decide(context, name, kept, dropped).await?;
        }
        MirrorChange::History(term, before, after) => {
            check_term(term, 0)?;
            let stored = image.mirrors.histories.get(name);
            if stored != before.as_ref() && stored != Some(after) {
                return Err(invalid("The stored offset has changed meanwhile."));
            }
            set_history(context, name, Some(*after));
        }
        MirrorChange::AcceptSource => {
            find()?;
            set_history(context, name, None);
        }
        MirrorChange::Seal(term, promotions, now_ms) => {
            let mirror = check_term(term, 0)?;
            // The source can have got a denial since the promotion began.
            if promotions.keys().any(|id| image.mirrors.is_copying(*id)) {
                let topics = (!mirror.is_final).then(|| promotions.keys().copied().collect());
                denials::check_decided(context, name, topics).await?;
            }
            for (topic_id, topic) in image.mirrors.topics_of(name).filter(|(id, _)| promotions.contains_key(id)) {
                match topic.phase {
                    Phase::Promoting { id, .. } if id == promotions[&topic_id] => {}
                    Phase::Sealed { .. } => {}
                    _ => return Err(invalid("The promotion has been cancelled.")),
                }
                seal(context, topic_id, topic, false, *now_ms).await;
            }
        }
    }
    Ok(())
}

fn store(context: &mut Context<'_>, name: &str, mirror: Mirror) {
    if context.image.mirrors.all.get(name) != Some(&mirror) {
        context.records.push(MetadataRecord::Mirror { name: name.to_owned(), mirror: Some(Box::new(mirror)) });
    }
}

fn set_exclude_pattern(context: &mut Context<'_>, name: &str, pattern: &str) {
    if context.image.mirrors.exclude_pattern(name) != pattern {
        context.records.push(MetadataRecord::MirrorExcludePattern { name: name.to_owned(), pattern: pattern.into() });
    }
}

fn set_history(context: &mut Context<'_>, name: &str, history: Option<SourceHistory>) {
    if context.image.mirrors.histories.get(name) != history.as_ref() {
        context.records.push(MetadataRecord::MirrorHistory { mirror: name.to_owned(), history });
    }
}

fn set_phase(context: &mut Context<'_>, topic_id: Uuid, topic: &MirroredTopic, phase: Phase) {
    context.records.push(MetadataRecord::MirroredTopic { topic_id, topic: MirroredTopic { phase, ..topic.clone() } });
}

fn create(context: &mut Context<'_>, name: &str, settings: &MirrorSettings, source: &str, now_ms: i64) -> Outcome {
    let image = context.image;
    mirrors::check_name(name).map_err(invalid)?;
    match image.mirrors.all.get(name) {
        // The request has been repeated.
        Some(it) if it.created_ms == now_ms && it.settings == *settings => return Ok(()),
        Some(_) => return Err(invalid(format!("The mirror {name} exists. Change it with `corelog mirror alter`."))),
        None if image.mirrors.all.size() >= MAX_MIRRORS => {
            return Err(invalid(format!("A cluster can have at most {MAX_MIRRORS} mirrors.")));
        }
        None if source == image.cluster_id => {
            return Err(invalid(format!(
                "The source has the id of this cluster, {source}. Check bootstrap.servers in {name}.properties."
            )));
        }
        None => {}
    }
    let mirror = Mirror {
        id: random_id(context.random),
        source_cluster_id: source.to_owned(),
        created_ms: now_ms,
        term: 0,
        is_final: false,
        settings: settings.clone(),
    };
    store(context, name, mirror);
    let gaps = 1 + ((context.random)() % MAX_PRODUCER_ID_GAPS) as i64;
    if image.next_producer_id < MAX_SAVED_PRODUCER_ID {
        let next = image.next_producer_id + gaps * RESTORE_PRODUCER_ID_GAP;
        context.records.push(MetadataRecord::ProducerIds { next });
    }
    Ok(())
}

/// Returns the topics of a mirror that `selection` names, if they may become writable. Selecting the whole mirror makes
/// it final.
async fn select<'a>(
    context: &mut Context<'a>,
    name: &str,
    mirror: &Mirror,
    selection: Option<&BTreeSet<Uuid>>,
) -> Result<Vec<(Uuid, &'a MirroredTopic)>, ApiError> {
    let all = context.image.mirrors.topics.iter().filter(|(_, it)| it.mirror.as_deref() == Some(name));
    let selected = all.filter(|(id, _)| selection.is_none_or(|ids| ids.contains(id)));
    let selected = Vec::from_iter(selected.map(|(id, topic)| (*id, topic)));
    if selected.is_empty() {
        return Err(invalid("The mirror has no such topic. See `corelog mirror status`."));
    }
    let is_final = mirror.is_final || selection.is_none();
    denials::check_decided(context, name, (!is_final).then(|| selected.iter().map(|(id, _)| *id).collect())).await?;
    store(context, name, Mirror { is_final, ..mirror.clone() });
    Ok(selected)
}

fn clear_stops(context: &mut Context<'_>, name: &str) {
    let mirrors = &context.image.mirrors;
    let copying = mirrors.topics_of(name).filter(|(_, topic)| !topic.phase.is_sealed());
    for (&id, position) in copying.flat_map(|(id, _)| mirrors.positions_of(id)).filter(|(_, it)| it.stop.is_some()) {
        let position = Box::new(Position { version: position.version.wrapping_add(1), stop: None, ..position.clone() });
        context.records.push(MetadataRecord::MirrorPosition { id, position });
    }
}

/// Returns the record that keeps a mirror from copying a sealed topic again after its deletion (M13).
pub(super) fn on_topic_deleted(context: &Context<'_>, id: Uuid) -> Option<MetadataRecord> {
    let mirror = context.image.mirrors.topics.get(&id).filter(|it| it.phase.is_sealed())?.mirror.clone()?;
    Some(MetadataRecord::MirrorExclusion { topic: context.image.topics[&id].name.clone(), mirror: Some(mirror) })
}

fn end_exclusion(topic: &str) -> MetadataRecord {
    MetadataRecord::MirrorExclusion { topic: topic.to_owned(), mirror: None }
}

async fn delete_topics(context: &mut Context<'_>, ids: impl Iterator<Item = Uuid>) -> Outcome {
    let topics = Vec::from_iter(ids.map(|id| TopicName { name: None, id }));
    super::topics::delete(context, &topics, |_, _| Ok(())).await.into_iter().try_for_each(|deleted| deleted.result)
}

async fn delete(context: &mut Context<'_>, name: &str, deletes_topics: bool) -> Outcome {
    let image = context.image;
    let mut copies = Vec::new();
    for (topic_id, topic) in image.mirrors.topics_of(name) {
        let topic_name = &image.topics[&topic_id].name;
        if image.mirrors.is_writable(topic_id) {
            let topic = MirroredTopic { mirror: None, ..topic.clone() };
            context.records.push(MetadataRecord::MirroredTopic { topic_id, topic });
        } else if topic.phase.is_sealed() {
            return Err(invalid(format!("The topic {topic_name} is not writable yet. See `corelog mirror status`.")));
        } else if deletes_topics {
            copies.push(topic_id);
        } else {
            return Err(invalid(format!(
                "The mirror still copies the topic {topic_name}. Keep its topics with `corelog mirror promote` or \
                 `failover`, or add --delete-topics."
            )));
        }
    }
    for (binding, _) in image.mirrors.acls.iter().filter(|(_, owner)| *owner == name) {
        context.records.push(MetadataRecord::MirroredAcl { binding: binding.clone(), mirror: None });
    }
    let excluded = image.mirrors.exclusions.iter().filter(|(_, owner)| *owner == name);
    context.records.extend(excluded.map(|(topic, _)| end_exclusion(topic)));
    set_exclude_pattern(context, name, "");
    set_history(context, name, None);
    denials::forget(context, name, |_| true);
    context.records.push(MetadataRecord::Mirror { name: name.to_owned(), mirror: None });
    delete_topics(context, copies.into_iter()).await
}

async fn resync(
    context: &mut Context<'_>,
    name: &str,
    mirror: &Mirror,
    ids: &BTreeSet<Uuid>,
    sources: &[SourceTopic],
) -> Outcome {
    let image = context.image;
    if mirror.is_final {
        return Err(invalid("The mirror adds no topics any more. If a promotion is waiting, cancel it first."));
    }
    // A topic that no longer exists was deleted by a repetition of this request.
    let topics = Vec::from_iter(ids.iter().filter_map(|id| image.topics.get(id)));
    for topic in &topics {
        let may_delete = match image.mirrors.topics.get(&topic.id).filter(|it| !it.phase.is_sealed()) {
            Some(mirrored) => mirrored.mirror.as_deref() == Some(name),
            None => is_read_only(&topic.configs),
        };
        if !may_delete {
            let topic = &topic.name;
            return Err(invalid(format!(
                "The topic {topic} is neither a copy of this mirror nor has it read.only=true."
            )));
        }
    }
    delete_topics(context, topics.iter().map(|topic| topic.id)).await?;
    let was_own = |id| image.mirrors.topics.get(id).is_some_and(|it| it.mirror.as_deref() == Some(name));
    let excluded = topics.iter().filter(|topic| was_own(&topic.id) || image.mirrors.excludes(name, &topic.name));
    context.records.extend(excluded.map(|topic| end_exclusion(&topic.name)));
    topics::replace(context, name, &topics, sources)
}

/// Returns the record that begins the leader epoch `leader_epoch` of a partition, with the same leader.
fn new_epoch(id: PartitionId, before: &PartitionState, leader_epoch: i32) -> MetadataRecord {
    assert!(leader_epoch > before.leader_epoch, "a leader epoch never decreases");
    let state = PartitionState { leader_epoch, partition_epoch: before.partition_epoch + 1, ..before.clone() };
    MetadataRecord::Partition { topic_id: id.topic_id, partition: id.partition, state }
}

/// Returns the leader epoch that a partition needs if the source's has reached its `own` (M22).
fn epoch_ahead_of(own: i32, source_epoch: i32) -> Option<i32> {
    (own..MAX_SOURCE_EPOCH).contains(&source_epoch).then(|| source_epoch + EPOCH_LEAD)
}

/// Gives the partitions of a topic their promotion epochs (M17), as many as fit into the entry.
async fn seal(context: &mut Context<'_>, topic_id: Uuid, topic: &MirroredTopic, is_failover: bool, at_ms: i64) {
    let image = context.image;
    let states = &image.topics[&topic_id].partitions;
    if !topic.phase.is_sealed() {
        set_phase(context, topic_id, topic, Phase::Sealed { is_failover, partitions: states.len() as i32, at_ms });
    }
    for (partition, state) in (0..).zip(states) {
        context.yield_budget.spend(1).await;
        let id = PartitionId { topic_id, partition };
        if image.mirrors.seal(id) == Some(None) && context.space.take(state) {
            let epoch = state.leader_epoch + EPOCH_LEAD;
            context.records.push(new_epoch(id, state, epoch));
            context.records.push(MetadataRecord::MirrorSeal { id, seal: Some(Seal { epoch, cut: None }) });
        }
    }
}

async fn change_acls(context: &mut Context<'_>, name: &str, added: &[AclBinding], removed: &[AclBinding]) -> Outcome {
    use ResourceType::{Group, Topic, TransactionalId};
    let image = context.image;
    if added.iter().any(|it| !matches!(it.resource.kind, Topic | Group | TransactionalId)) {
        return Err(invalid("A mirror copies only the ACLs of topics, groups and transactional ids."));
    }
    acls::create(context, added).await.into_iter().collect::<Outcome>()?;
    for binding in added.iter().filter(|it| !image.acls.contains(it)) {
        context.records.push(MetadataRecord::MirroredAcl { binding: binding.clone(), mirror: Some(name.to_owned()) });
    }
    removed.iter().for_each(|binding| _ = remove_own_acl(context, name, binding));
    Ok(())
}

/// Removes an ACL if the mirror `name` has added it, and returns whether it has.
fn remove_own_acl(context: &mut Context<'_>, name: &str, binding: &AclBinding) -> bool {
    let is_own = context.image.mirrors.acls.get(binding).is_some_and(|owner| owner == name);
    if is_own {
        context.records.push(MetadataRecord::MirroredAcl { binding: binding.clone(), mirror: None });
        context.records.push(MetadataRecord::Acl { binding: binding.clone(), removed: true });
    }
    is_own
}

/// Applies the updates of partition leaders, each with the leader's epoch. A leader acts on the resulting metadata and
/// not on the reply, so an update that is out of date is ignored.
pub(super) async fn update_partitions(context: &mut Context<'_>, updates: &[(PartitionId, i32, PartitionUpdate)]) {
    let image = context.image;
    let mut updated = BTreeSet::new();
    for &(id, leader_epoch, ref update) in updates {
        context.yield_budget.spend(1).await;
        let state = image.partition(id.topic_id, id.partition).filter(|it| it.leader_epoch == leader_epoch);
        let Some(state) = state.filter(|_| updated.insert(id)) else { continue };
        match (update, image.mirrors.seal(id)) {
            (PartitionUpdate::Position(position), Some(None))
                if position.version == image.mirrors.position(id).version.wrapping_add(1) =>
            {
                context.records.push(MetadataRecord::MirrorPosition { id, position: Box::new(position.clone()) });
                context.records.extend(epoch_ahead_of(leader_epoch, position.epoch).map(|it| new_epoch(id, state, it)));
            }
            (PartitionUpdate::Cut(cut), Some(Some(seal))) if seal.cut != Some(*cut) => {
                context.records.push(MetadataRecord::MirrorSeal { id, seal: Some(Seal { cut: Some(*cut), ..seal }) });
            }
            _ => {}
        }
    }
}

/// Rejects a client's change to a topic that follows its source (M5). `change` completes "cannot".
pub(super) fn check_is_not_copying(context: &Context<'_>, topic_id: Uuid, change: &str) -> Outcome {
    let topic = context.image.mirrors.topics.get(&topic_id).filter(|topic| !topic.phase.is_sealed());
    let Some(mirror) = topic.and_then(|topic| topic.mirror.as_ref()) else { return Ok(()) };
    let reason = format!("The topic is a copy in the mirror {mirror}, so you cannot {change}. Do that on the source.");
    Err(ApiError::new(ErrorCode::PolicyViolation, reason))
}

/// Rejects a client's change of a config that a mirror copies.
pub(super) fn check_configs(context: &Context<'_>, topic_id: Uuid, after: &BTreeMap<String, String>) -> Outcome {
    let before = &context.image.topics[&topic_id].configs;
    let mut changed = before.keys().chain(after.keys()).filter(|name| before.get(*name) != after.get(*name));
    match changed.find(|name| is_copied_config(name)) {
        Some(name) => check_is_not_copying(context, topic_id, &format!("change {name}")),
        None => Ok(()),
    }
}
