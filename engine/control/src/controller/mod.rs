//! The controller's decision logic, which turns requests into metadata records.
//!
//! Given the current metadata image, the broker's settings and a random source, the controller returns records and a
//! reply. The caller must make the records durable and apply them before it sends the reply. This module does no I/O
//! and reads no clock.

pub mod acls;
pub mod alter;
pub mod balancer;
pub mod brokers;
pub mod contests;
pub mod describe;
pub mod elections;
mod entry_space;
pub mod features;
pub mod handovers;
mod isr;
pub mod migration;
pub mod mirrors;
pub mod node_info;
pub mod operations;
mod partition_change;
pub mod placement;
pub mod policy;
pub(crate) mod producer_ids;
pub mod quotas;
pub mod relaxed;
pub mod remote;
pub mod request;
pub mod returning;
pub mod schemas;
pub mod scram;
pub mod sessions;
mod slots;
pub mod slow_brokers;
mod tokens;
pub mod topics;
pub mod voters;

use std::rc::Rc;
use std::sync::Arc;

use engine_metadata::acls::Permission;
use engine_metadata::configs::topic_policy::patterns::{CompilePattern, NO_PATTERNS, TopicPatterns};
use engine_metadata::image::ApplyError;
use engine_metadata::partitions::{NO_LEADER, PartitionState};
use engine_metadata::{MetadataImage, MetadataRecord, Settings};
use engine_runtime::ids::CoordinatorKind;
use engine_runtime::io::{LocalFuture, YieldBudget};
use engine_runtime::limits::INTERNAL_PARTITIONS;
use engine_runtime::stats::ForcedElectionReason;
use engine_runtime::stats::limits::{Limit, LimitTable};
use entry_space::EntrySpace;
use handovers::ForcedElections;
use isr::ElrUpdate;
use wire::protocol::{ApiError, ErrorCode, Uuid};

pub use describe::{ConfigEntry, ConfigSynonym, describe, topic_defaults};
pub use request::{
    ConfigChange, ConfigResource, ControllerReply, ControllerRequest, CreatedTopic, DeletedTopic, NewPartitions,
    NewTopic, NewTopicState, ProducerIds, Setting, TopicName,
};

/// The bytes of each internal topic's configs that do not count towards [`MetadataLimits::setting_bytes`]. They cover
/// the configs with which a broker creates the topic, because groups and transactions depend on it.
const FREE_INTERNAL_CONFIG_BYTES: usize = 4 << 10;

/// The inputs for handling one controller request, and the records produced so far.
pub(crate) struct Context<'a> {
    image: &'a MetadataImage,
    settings: &'a Settings,
    patterns: &'a TopicPatterns,
    /// The ids of the registered brokers, sorted.
    brokers: Vec<i32>,
    limits: MetadataLimits,
    random: &'a mut dyn FnMut() -> u64,
    records: Vec<MetadataRecord>,
    space: EntrySpace,
    /// See [`Decision::reached_limit`].
    reached_limit: Option<Limit>,
    /// Tracks the CPU work done for this request, so that a very large request regularly yields to other tasks on the
    /// same thread.
    yield_budget: &'a YieldBudget,
    forced_elections: ForcedElections,
}

impl Context<'_> {
    /// Adds partition records. A new leader or a contest counts as forced if the previous state passes
    /// `is_forced`.
    fn add_elections(
        &mut self,
        records: Vec<MetadataRecord>,
        reason: ForcedElectionReason,
        is_forced: impl Fn(&PartitionState) -> bool,
    ) {
        for record in &records {
            if let MetadataRecord::Partition { topic_id, partition, state } = record
                && let Some(before) = self.image.partition(*topic_id, *partition)
                && state.leader != before.leader
                && (state.leader != NO_LEADER || state.contest.is_some())
                && is_forced(before)
            {
                *self.forced_elections.entry((before.leader, reason)).or_default() += 1;
            }
        }
        self.records.extend(records);
    }
}

/// Limits on the size of the cluster metadata and of its changes.
#[derive(Debug, Clone, Copy)]
pub struct MetadataLimits {
    /// Maximum total number of partitions, including those of internal topics.
    pub partitions: usize,
    /// Maximum memory for configs, ACLs, quotas and credentials; see `MetadataImage::setting_bytes`.
    pub setting_bytes: usize,
    /// The bytes of partition records after which a change continues in another metadata log entry.
    pub entry_bytes: usize,
}

impl MetadataLimits {
    /// No limits.
    pub const NONE: MetadataLimits =
        MetadataLimits { partitions: usize::MAX, setting_bytes: usize::MAX, entry_bytes: usize::MAX };

    /// Returns the part of `setting_bytes` that configs may fill. The rest is reserved for ACLs, quotas and
    /// credentials.
    fn config_bytes(self) -> usize {
        self.setting_bytes - self.setting_bytes / 4
    }

    /// Returns the part of `setting_bytes` that `request` may fill. The last eighth is reserved for Deny ACLs, so that
    /// an operator can block a client that has filled the rest.
    fn setting_bytes_for(self, request: &ControllerRequest) -> usize {
        use ControllerRequest as R;
        match request {
            R::CreateAcls(acls) if acls.iter().all(|acl| acl.rule.permission == Permission::Deny) => self.setting_bytes,
            R::CreateAcls(_) | R::AlterClientQuotas { .. } | R::AlterUserScramCredentials(_) | R::InitScram { .. } => {
                self.setting_bytes - self.setting_bytes / 8
            }
            // The permissions that a mirror has copied must leave space for the denials that restrict them.
            R::ChangeMirror(_, change) if change.adds_only_denials() => self.setting_bytes - self.setting_bytes / 8,
            _ => self.config_bytes(),
        }
    }

    /// Publishes how much of these limits `image` uses. The capacities exclude the reserves.
    pub fn sample(self, image: &MetadataImage, limits: &LimitTable) {
        limits[Limit::Partitions].sample(image.partition_count, self.partitions.saturating_sub(INTERNAL_PARTITIONS));
        limits[Limit::SettingBytes].sample(image.setting_bytes, self.config_bytes());
    }
}

/// The result of handling a controller request.
pub struct Decision {
    /// The metadata records to append. If there are none, the reply can be sent immediately.
    pub records: Vec<MetadataRecord>,
    /// The reply to send once the records are durable. `None` if the records are only a part of the change. The caller
    /// must then handle the request again for the next entry.
    pub reply: Option<ControllerReply>,
    /// A copy of the controller with `records` applied. The caller replaces its controller with this copy once the
    /// records are durable.
    pub after: Controller,
    /// The limit that rejected the request or a part of it, if any. Only metrics use it.
    pub reached_limit: Option<Limit>,
    /// The forced elections among `records`, for metrics and the log.
    pub forced_elections: ForcedElections,
}

/// Holds the latest metadata image and handles the requests that change it. Clones are cheap and share unchanged data.
#[derive(Debug, Clone)]
pub struct Controller {
    image: Arc<MetadataImage>,
    settings: Arc<Settings>,
    patterns: Rc<TopicPatterns>,
    limits: MetadataLimits,
}

impl Controller {
    /// Creates a controller with an empty image and no size limits.
    pub fn new(settings: Arc<Settings>) -> Controller {
        let patterns = Rc::new(TopicPatterns::new(NO_PATTERNS));
        Controller { image: Arc::default(), settings, patterns, limits: MetadataLimits::NONE }
    }

    /// Sets the compiler for the patterns of the topic rules.
    pub(crate) fn set_pattern_compiler(&mut self, compile: CompilePattern) {
        self.patterns = Rc::new(TopicPatterns::new(compile));
    }

    /// Sets the metadata size limits for later requests.
    pub fn set_limits(&mut self, limits: MetadataLimits) {
        self.limits = limits;
    }

    /// Returns the metadata size limits.
    pub(crate) fn limits(&self) -> MetadataLimits {
        self.limits
    }

    /// Returns the node's startup settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns a controller with the same settings and limits and an empty image.
    pub(crate) fn with_empty_image(&self) -> Controller {
        Controller { image: Arc::default(), ..self.clone() }
    }

    /// Returns the latest metadata image.
    pub fn image(&self) -> &Arc<MetadataImage> {
        &self.image
    }

    /// Handles a request against the latest image, without modifying `self`.
    pub fn handle<'a>(
        &'a self,
        request: &'a ControllerRequest,
        random: &'a mut dyn FnMut() -> u64,
        yield_budget: &'a YieldBudget,
    ) -> LocalFuture<'a, Decision> {
        Box::pin(self.decide(request, random, yield_budget))
    }

    async fn decide(
        &self,
        request: &ControllerRequest,
        random: &mut dyn FnMut() -> u64,
        yield_budget: &YieldBudget,
    ) -> Decision {
        let mut context = self.context(random, yield_budget);
        let reply = match request {
            ControllerRequest::CreateTopics { topics, validate_only } => {
                ControllerReply::CreateTopics(topics::create(&mut context, topics, *validate_only).await)
            }
            ControllerRequest::DeleteTopics(topics) => {
                ControllerReply::DeleteTopics(topics::delete(&mut context, topics, schemas::check_deletion).await)
            }
            ControllerRequest::CreatePartitions { topics, validate_only } => {
                ControllerReply::CreatePartitions(topics::create_partitions(&mut context, topics, *validate_only).await)
            }
            ControllerRequest::IncrementalAlterConfigs { resources, validate_only } => {
                ControllerReply::AlterConfigs(alter::incremental(&mut context, resources, *validate_only).await)
            }
            ControllerRequest::AlterConfigs { resources, validate_only } => {
                ControllerReply::AlterConfigs(alter::replace(&mut context, resources, *validate_only).await)
            }
            ControllerRequest::AllocateProducerIds { count } => {
                ControllerReply::AllocateProducerIds(producer_ids::allocate(&mut context, *count))
            }
            ControllerRequest::ReserveSchemaIds { topic_id, end } => {
                ControllerReply::Done(schemas::reserve_ids(&mut context, *topic_id, *end))
            }
            ControllerRequest::RegisterBroker(broker) => {
                context.records.push(MetadataRecord::RegisterBroker(broker.clone()));
                ControllerReply::RegisterBroker(Ok(()))
            }
            ControllerRequest::JoinCluster(registration) => {
                ControllerReply::JoinCluster(brokers::register(&mut context, registration).await)
            }
            ControllerRequest::FenceBrokers(fencing) => {
                ControllerReply::Pending(Ok(brokers::fence(&mut context, fencing).await))
            }
            ControllerRequest::UnfenceBrokers(ids) => {
                ControllerReply::Pending(Ok(brokers::unfence(&mut context, ids).await))
            }
            ControllerRequest::AlterPartitions(changes) => {
                ControllerReply::AlterPartitions(isr::alter(&mut context, changes).await)
            }
            ControllerRequest::ElectLeaders { kind, partitions } => {
                let elect = |image: &_, (topic, index): &(String, i32)| elections::elect(image, *kind, topic, *index);
                ControllerReply::Partitions(elections::change_each(&mut context, partitions, elect).await)
            }
            ControllerRequest::Reassign { reassignments, may_change_factor } => ControllerReply::Partitions(
                elections::reassign_all(&mut context, reassignments, *may_change_factor).await,
            ),
            ControllerRequest::RebalanceLeaders => {
                elections::rebalance(&mut context).await;
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::RestoreLeaders(ids) => {
                ControllerReply::Pending(Ok(elections::restore_leaders(&mut context, ids).await))
            }
            ControllerRequest::SetCondition { id, incarnation, condition } => {
                brokers::set_condition(&mut context, *id, *incarnation, *condition);
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::RelieveLeaders(ids) => {
                operations::steps::move_leaders(&mut context, ids).await;
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::ExpireHandovers(leader) => {
                handovers::expire(&mut context, *leader).await;
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::ReportLogEnds(reports) => {
                contests::store_reports(&mut context, reports).await;
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::ExpireContests => {
                contests::expire(&mut context).await;
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::RestoreVote(id, voter) => {
                ControllerReply::Done(voters::restore(&mut context, *id, voter))
            }
            ControllerRequest::RestoreRemote(restore) => ControllerReply::Done(remote::restore(&mut context, restore)),
            ControllerRequest::ChangeRemote(changes) => {
                remote::change(&mut context, changes).await;
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::ChangeMirror(name, change) => {
                ControllerReply::Partitions(Box::pin(mirrors::change(&mut context, name, change)).await)
            }
            ControllerRequest::UpdateMirroredPartitions(updates) => {
                mirrors::update_partitions(&mut context, updates).await;
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::Operate(step) => {
                ControllerReply::Done(operations::steps::apply(&mut context, step).await)
            }
            ControllerRequest::Operations(_) => unreachable!("the driver of operations answers this request"),
            ControllerRequest::MaintainPartitions => {
                elections::maintain_partitions(&mut context).await;
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::UnregisterBroker(id) => {
                ControllerReply::Done(brokers::unregister(&mut context, *id).await)
            }
            ControllerRequest::AddVoter(id, voter) => ControllerReply::Done(voters::add(&mut context, *id, voter)),
            ControllerRequest::RemoveVoter(id, directory_id) => {
                ControllerReply::Done(voters::retire(&mut context, *id, *directory_id))
            }
            ControllerRequest::UnregisterController(id) => ControllerReply::Done(voters::unregister(&mut context, *id)),
            ControllerRequest::AnnounceNode(introduction) => {
                node_info::announce(&mut context, introduction);
                ControllerReply::Done(Ok(()))
            }
            // In a cluster, the quorum driver supplies the actual state.
            ControllerRequest::DescribeQuorum => ControllerReply::DescribeQuorum(Ok(None)),
            ControllerRequest::CreateAcls(bindings) => {
                ControllerReply::CreateAcls(acls::create(&mut context, bindings).await)
            }
            ControllerRequest::DeleteAcls(filters) => {
                ControllerReply::DeleteAcls(acls::delete(&mut context, filters).await)
            }
            ControllerRequest::AlterClientQuotas { alterations, validate_only } => {
                ControllerReply::AlterClientQuotas(quotas::alter(&mut context, alterations, *validate_only).await)
            }
            ControllerRequest::AlterUserScramCredentials(alterations) => {
                ControllerReply::AlterUserScramCredentials(scram::alter(&mut context, alterations).await)
            }
            ControllerRequest::InitScram { secret, first } => {
                ControllerReply::Done(scram::init(&mut context, secret, first).await)
            }
            ControllerRequest::CreateDelegationToken(id, token) => {
                ControllerReply::Done(tokens::create(&mut context, id, token).await)
            }
            ControllerRequest::SetDelegationTokenExpiry { id, expiry_ms, now_ms } => {
                let record = tokens::set_expiry(&context.image.tokens, id, *expiry_ms, *now_ms);
                ControllerReply::Done(record.map(|record| context.records.push(record)))
            }
            ControllerRequest::UpdateFeatures { updates, validate_only } => {
                ControllerReply::UpdateFeatures(features::update(&mut context, updates, *validate_only).await)
            }
        };
        slots::assign(&mut context).await;
        relaxed::allow_receipts(&mut context, request);
        policy::save_single_node_defaults(&mut context, request);
        let after = match self.try_with_records(&context.records) {
            Ok(after) => after,
            Err(error) => {
                debug_assert!(
                    false,
                    "the controller produced records that are inconsistent with its metadata: {error}"
                );
                tracing::error!(%error, "rejecting a request that would corrupt the metadata; report this as a bug");
                let reply = request.rejected(&ApiError::new(ErrorCode::UnknownServerError, error.to_string()));
                return self.rejection(reply, None);
            }
        };
        debug_assert!(
            context.records.iter().all(|record| record.exists_in(engine_metadata::features::version(&self.image))),
            "a new kind of metadata record must wait until the cluster has finalized its version"
        );
        if !self.has_memory_for(request, &after) {
            let reason = "The memory limit for configs, ACLs, quotas and credentials has been reached. Remove some, or \
                 increase --memory.";
            let reply = request.rejected(&ApiError::new(ErrorCode::PolicyViolation, reason));
            return self.rejection(reply, Some(Limit::SettingBytes));
        }
        let (reply, reached_limit) = ((!context.space.has_overflowed()).then_some(reply), context.reached_limit);
        match isr::update_elr_for_min_isr(&mut context, &after.image).await {
            ElrUpdate::With(records) => {
                let after = after.with_records(&records);
                context.records.extend(records);
                Decision {
                    records: context.records,
                    reply,
                    after,
                    reached_limit,
                    forced_elections: context.forced_elections,
                }
            }
            ElrUpdate::Before(records) => {
                let after = self.with_records(&records);
                Decision { after, records, reply: None, reached_limit, forced_elections: ForcedElections::new() }
            }
        }
    }

    fn rejection(&self, reply: ControllerReply, reached_limit: Option<Limit>) -> Decision {
        let forced_elections = ForcedElections::new();
        Decision { records: Vec::new(), reply: Some(reply), after: self.clone(), reached_limit, forced_elections }
    }

    /// Returns true if the metadata that results from `request`, given in `after`, fits the memory limit for configs,
    /// ACLs, quotas and credentials. A request that does not increase their memory use always passes.
    fn has_memory_for(&self, request: &ControllerRequest, after: &Controller) -> bool {
        let max_bytes = self.limits.setting_bytes_for(request);
        after.image.setting_bytes <= max_bytes
            || charged_setting_bytes(&after.image) <= max_bytes.max(charged_setting_bytes(&self.image))
    }

    /// Returns a copy of the controller with `records` applied to its metadata image. The image keeps its metadata log
    /// offset, because the records have not been appended yet.
    pub(crate) fn with_records(&self, records: &[MetadataRecord]) -> Controller {
        self.try_with_records(records)
            .expect("the controller produced records that are inconsistent with its own metadata")
    }

    fn try_with_records(&self, records: &[MetadataRecord]) -> Result<Controller, ApplyError> {
        let mut after = self.clone();
        if !records.is_empty() {
            after.apply(records, self.image.offset)?;
        }
        Ok(after)
    }

    /// Returns the records that initialize a new cluster, or none if the cluster already has an id. `chosen_id` is the
    /// cluster id that the operator wants clients to see.
    pub(crate) fn bootstrap_records(
        &self,
        instance_id: impl FnOnce() -> Uuid,
        chosen_id: Option<&str>,
    ) -> Vec<MetadataRecord> {
        if !self.image.cluster_id.is_empty() {
            return Vec::new();
        }
        let records = [
            MetadataRecord::Cluster { id: instance_id().to_string() },
            features::version_record(self.settings.max_version()),
        ];
        let chosen_id = chosen_id.map(|id| MetadataRecord::ChosenClusterId { id: id.to_owned() });
        records.into_iter().chain(chosen_id).collect()
    }

    /// Applies records from the metadata log. `last_offset` is the offset of the last one.
    ///
    /// # Errors
    /// Fails if a record is inconsistent with the image. The controller must then be discarded.
    pub fn apply(&mut self, records: &[MetadataRecord], last_offset: i64) -> Result<(), ApplyError> {
        assert!(last_offset >= self.image.offset, "the image offset never decreases");
        let image = Arc::make_mut(&mut self.image);
        records.iter().try_for_each(|record| image.apply(record))?;
        image.offset = last_offset;
        Ok(())
    }

    fn context<'a>(&'a self, random: &'a mut dyn FnMut() -> u64, yield_budget: &'a YieldBudget) -> Context<'a> {
        let (image, settings) = (&self.image, &self.settings);
        let brokers = image.brokers.keys().copied().collect();
        let space = EntrySpace::new(self.limits.entry_bytes);
        Context {
            image,
            settings,
            patterns: &self.patterns,
            brokers,
            limits: self.limits,
            random,
            records: Vec::new(),
            space,
            reached_limit: None,
            yield_budget,
            forced_elections: ForcedElections::new(),
        }
    }
}

/// Returns the memory of the settings in `image` that counts towards [`MetadataLimits::setting_bytes`].
fn charged_setting_bytes(image: &MetadataImage) -> usize {
    let free = CoordinatorKind::ALL.map(|kind| image.config_bytes_of(kind.topic()).min(FREE_INTERNAL_CONFIG_BYTES));
    image.setting_bytes - free.iter().sum::<usize>()
}

#[cfg(test)]
mod tests;
