//! The controller: which change of the cluster a request becomes.
//!
//! Given an image, the settings of this broker and a source of chance it answers a request with records and a
//! reply; whoever drives it makes the records durable, applies them, and only then sends the reply. Knows no files, clocks
//! or connections.

pub(crate) mod acls;
mod alter;
pub mod brokers;
pub mod describe;
mod dynamic_configs;
pub mod elections;
pub mod features;
mod isr;
pub(crate) mod placement;
pub(crate) mod producer_ids;
pub mod profiles;
pub mod quotas;
pub mod request;
pub mod scram;
mod seats;
pub mod sessions;
mod tokens;
pub mod topics;
pub mod voters;

use std::sync::Arc;

pub use describe::{ConfigEntry, ConfigSynonym, describe, topic_defaults};
pub use request::{
    ConfigChange, ConfigResource, ControllerReply, ControllerRequest, CreatedTopic, DeletedTopic, NewPartitions,
    NewTopic, NewTopicState, ProducerIds, Setting, TopicName,
};

use crate::io::Pace;
use crate::metadata::image::ApplyError;
use crate::metadata::{MetadataImage, MetadataRecord, Settings, is_internal};
use crate::protocol::{ErrorCode, Refusal, Uuid};

/// What a decision is made on, and the records that it becomes.
pub(crate) struct Context<'a> {
    image: &'a MetadataImage,
    settings: &'a Settings,
    /// Ids of the brokers, sorted.
    brokers: Vec<i32>,
    most: Bounds,
    random: &'a mut dyn FnMut() -> u64,
    records: Vec<MetadataRecord>,
    /// Requests of a million items let the core's other tasks run between.
    pace: &'a Pace,
}

/// How much of the cluster there is memory for.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Partitions in all, internal ones included.
    pub partitions: usize,
    /// See [`MetadataImage::setting_bytes`].
    pub setting_bytes: usize,
}

/// What a request becomes.
pub struct Decision {
    /// The changes. Without any the reply may leave at once.
    pub records: Vec<MetadataRecord>,
    /// What its sender is told.
    pub reply: ControllerReply,
    /// What the controller is when the records are durable.
    pub after: Controller,
}

/// The newest image, and how requests change it. A clone is a draft: it shares all that does not change.
#[derive(Debug, Clone)]
pub struct Controller {
    image: Arc<MetadataImage>,
    settings: Arc<Settings>,
    most: Bounds,
}

impl Controller {
    /// The controller of a cluster that has no records yet.
    pub fn new(settings: Arc<Settings>) -> Controller {
        let most = Bounds { partitions: usize::MAX, setting_bytes: usize::MAX };
        Controller { image: Arc::default(), settings, most }
    }

    /// From now on nothing is made beyond that.
    pub(crate) fn bound(&mut self, most: Bounds) {
        self.most = most;
    }

    /// What it was started with.
    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// This one before any record.
    pub(crate) fn blank(&self) -> Controller {
        Controller { image: Arc::default(), ..self.clone() }
    }

    /// The newest image.
    pub fn image(&self) -> &Arc<MetadataImage> {
        &self.image
    }

    /// Decides a request on the newest image, which stays as it is.
    pub async fn handle(&self, request: &ControllerRequest, random: &mut dyn FnMut() -> u64, pace: &Pace) -> Decision {
        let mut context = self.context(random, pace);
        let reply = match request {
            ControllerRequest::CreateTopics { topics, validate_only } => {
                ControllerReply::CreateTopics(topics::create(&mut context, topics, *validate_only).await)
            }
            ControllerRequest::DeleteTopics(topics) => {
                ControllerReply::DeleteTopics(topics::delete(&mut context, topics).await)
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
                let elect =
                    |image: &_, (topic, index): &(String, i32)| elections::elect(image, *kind, topic, *index).map(Some);
                ControllerReply::Partitions(elections::change_each(&mut context, partitions, elect).await)
            }
            ControllerRequest::Reassign { wishes, may_change_factor } => {
                let reassign = |image: &_, wish: &_| elections::reassign(image, wish, *may_change_factor);
                ControllerReply::Partitions(elections::change_each(&mut context, wishes, reassign).await)
            }
            ControllerRequest::Rebalance => {
                elections::rebalance(&mut context).await;
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::Tend => {
                elections::tend(&mut context).await;
                ControllerReply::Done(Ok(()))
            }
            ControllerRequest::UnregisterBroker(id) => {
                ControllerReply::Done(brokers::unregister(&mut context, *id).await)
            }
            ControllerRequest::AddVoter(id, voter) => ControllerReply::Done(voters::add(&mut context, *id, voter)),
            ControllerRequest::RemoveVoter(id, directory_id) => {
                ControllerReply::Done(voters::remove(&mut context, *id, *directory_id))
            }
            ControllerRequest::Introduce(introduction) => {
                profiles::introduce(&mut context, introduction);
                ControllerReply::Done(Ok(()))
            }
            // Who drives a quorum knows more.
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
            ControllerRequest::BeginScram { secret, first } => {
                ControllerReply::Done(scram::begin(&mut context, secret, first).await)
            }
            ControllerRequest::CreateDelegationToken(id, token) => {
                ControllerReply::Done(tokens::create(&mut context, id, token).await)
            }
            ControllerRequest::EndDelegationToken { id, expiry_ms, now_ms } => {
                let record = tokens::end(&context.image.tokens, id, *expiry_ms, *now_ms);
                ControllerReply::Done(record.map(|record| context.records.push(record)))
            }
            ControllerRequest::UpdateFeatures { updates, validate_only } => {
                ControllerReply::UpdateFeatures(features::update(&mut context, updates, *validate_only).await)
            }
        };
        let mut after = self.with(&context.records);
        // The upgrade accompanies the change that makes it possible, so that read-only requests write nothing.
        if !context.records.is_empty() {
            let upgrade = features::upgrade_min_isr(&after.image);
            after = after.with(&upgrade);
            context.records.extend(upgrade);
        }
        let following = isr::follow_min(&context, &after.image).await;
        let after = after.with(&following);
        context.records.extend(following);
        let records = context.records;
        match self.has_memory_for(request, &after) || makes_internal(&records) {
            true => Decision { records, reply, after },
            false => {
                let why = "The broker has no memory for more configs, ACLs, quotas and credentials: remove some, or give it \
                           more with --memory.";
                let reply = request.refused(&Refusal::new(ErrorCode::PolicyViolation, why));
                Decision { records: Vec::new(), reply, after: self.clone() }
            }
        }
    }

    /// Whether settings stay within their bound, or at least do not grow. Its last quarter is for what keeps clients in check: who has
    /// filled the rest with the configs of own topics can still be denied.
    fn has_memory_for(&self, request: &ControllerRequest, after: &Controller) -> bool {
        use ControllerRequest as R;
        let kept = match request {
            R::CreateAcls(_) | R::AlterClientQuotas { .. } | R::AlterUserScramCredentials(_) | R::BeginScram { .. } => {
                0
            }
            _ => self.most.setting_bytes / 4,
        };
        after.image.setting_bytes <= (self.most.setting_bytes - kept).max(self.image.setting_bytes)
    }

    /// This controller after its own records. Their offset is not known before they are in the log.
    pub(crate) fn with(&self, records: &[MetadataRecord]) -> Controller {
        let mut after = self.clone();
        if !records.is_empty() {
            after.apply(records, self.image.offset).expect("the controller's own records fit its image");
        }
        after
    }

    /// The records that found a cluster; none if it has been founded.
    pub(crate) fn found(&self, cluster_id: impl FnOnce() -> Uuid) -> Vec<MetadataRecord> {
        if !self.image.cluster_id.is_empty() {
            return Vec::new();
        }
        vec![MetadataRecord::Cluster { id: cluster_id().to_string() }, features::enable_min_isr_version()]
    }

    /// Applies records of the log, the last of which has this offset.
    ///
    /// # Errors
    /// If a record does not fit. The controller is then of no use.
    pub fn apply(&mut self, records: &[MetadataRecord], last_offset: i64) -> Result<(), ApplyError> {
        assert!(last_offset >= self.image.offset, "an image does not go back");
        let image = Arc::make_mut(&mut self.image);
        records.iter().try_for_each(|record| image.apply(record))?;
        image.offset = last_offset;
        Ok(())
    }

    fn context<'a>(&'a self, random: &'a mut dyn FnMut() -> u64, pace: &'a Pace) -> Context<'a> {
        let (image, settings) = (&self.image, &self.settings);
        let brokers = image.brokers.keys().copied().collect();
        Context { image, settings, brokers, most: self.most, random, records: Vec::new(), pace }
    }
}

/// Groups and transactions must work, so that their topics are made in any case.
fn makes_internal(records: &[MetadataRecord]) -> bool {
    records.iter().any(|record| matches!(record, MetadataRecord::Topic { name, .. } if is_internal(name)))
}

#[cfg(test)]
mod tests;
