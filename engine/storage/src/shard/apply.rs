//! Applies metadata images to a shard: creates, reconfigures and removes partitions to match each image.

use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use engine_metadata::configs::effective::TopicConfigResolver;
use engine_metadata::configs::topic_configs::{TopicConfig, is_tiered};
use engine_metadata::image::Topic;
use engine_metadata::partitions::NO_EPOCH;
use engine_metadata::{MetadataDelta, MetadataImage};
use engine_runtime::io::{Class, YieldBudget};
use engine_runtime::limits::{PARTITION_BYTES, PARTITION_RECORD_BYTES, TOPIC_NAME_COPIES};
use wire::protocol::{ErrorCode, Uuid};

use super::Shard;
use super::context::remote_tier::remote_range;
use super::message::Reply;
use super::partition::Partition;
use super::partition::data_dirs::DirAssignment;
use crate::log::partition::SharedLog;
use crate::log::partition::directory::fallback_name;
use crate::log::recovery::log_checkpoint::LogCheckpoint;
use crate::log::{Log, PartitionId};

/// Returns true if a single node may lead `log`. A suspended log accepts no records, and its files may yet be restored.
fn may_lead_alone(log: &Log) -> bool {
    log.is_suspended() || log.tiers().remote_conflict(NO_EPOCH).is_none()
}

impl Shard {
    /// Task that applies queued metadata images in order. Never returns.
    pub(super) async fn apply_images(self: &Rc<Shard>) {
        loop {
            let ((image, delta), reply) = self.apply_queue.begin_next().await;
            match self.apply(&image, &delta).await {
                Ok(()) => {
                    self.update_partition_memory(&image);
                    self.coordinators.open_coordinators(&image, &delta);
                }
                Err(error) => self.context.failure.set(format!("disk error while applying a topic change: {error}")),
            }
            // Another task may have created a replication link from the previous image in the meantime.
            if let Some(replication) = self.replication.as_ref().filter(|_| delta.has_brokers) {
                replication.retarget_links(&image);
            }
            *self.context.image.borrow_mut() = image;
            self.apply_queue.finish();
            self.remote.applied.notify();
            reply.send(Reply::Apply);
        }
    }

    /// Updates the shard's partitions to match `image`. Deleted topics are removed first because their names may be
    /// reused. Anything not listed in `delta` is assumed unchanged.
    async fn apply(self: &Rc<Shard>, image: &MetadataImage, delta: &MetadataDelta) -> io::Result<()> {
        let removed: Vec<Uuid> = delta.topics.iter().copied().filter(|id| !image.topics.contains_key(id)).collect();
        if !removed.is_empty() {
            self.remove_topics(&removed).await?;
        }
        if let Some(replication) = &self.replication {
            let topics = delta.topics.iter().filter_map(|id| image.topics.get(id));
            self.removal.wait_for_free_names(topics, replication.timeouts().lag).await;
        }
        // A replica must know the remote tier before it leads.
        let pointers = delta.pointers.iter().map(|&(topic_id, partition)| PartitionId { topic_id, partition });
        YieldBudget::new(&self.context.io).map(pointers.clone(), |id| self.apply_pointer(image, id)).await;
        let configs = TopicConfigResolver::new(image.broker_values(&self.context.settings));
        let before = self.context.image();
        let affects_all_roles = delta.has_brokers || delta.has_broker_configs;
        if let Some(replication) = self.replication.as_ref().filter(|_| affects_all_roles) {
            replication.retarget_links(image);
        }
        match delta.has_broker_configs && configs.differ_from(&before.broker_values(&self.context.settings)) {
            true => self.apply_topics(image, image.topics.values(), &configs).await,
            false => {
                self.apply_topics(image, delta.topics.iter().filter_map(|id| image.topics.get(id)), &configs).await
            }
        }
        if let Some(replication) = &self.replication
            && (affects_all_roles || image.inherits_other_min_isr_than(&before))
        {
            replication.update_all_roles(image).await;
        }
        let evict = |id| {
            self.check_single_node_tier(image, id);
            let log = self.context.partitions.borrow().get(&id).map(|partition| partition.log.clone());
            log.into_iter().for_each(|log| self.store.apply_retention(&self.context, &log, None));
        };
        YieldBudget::new(&self.context.io).map(pointers, evict).await;
        Ok(())
    }

    fn apply_pointer(&self, image: &MetadataImage, id: PartitionId) {
        if let Some(partition) = self.context.partitions.borrow().get(&id) {
            partition.log.borrow_mut().set_remote(remote_range(image, id));
        }
    }

    /// Gives the recovered logs their remote tiers. A single node leads only those that continue theirs.
    pub(super) fn init_remote_tiers(self: &Rc<Shard>) {
        let image = self.context.image();
        for &(topic_id, partition) in image.remote.pointers.keys() {
            let id = PartitionId { topic_id, partition };
            self.apply_pointer(&image, id);
            self.check_single_node_tier(&image, id);
        }
        // A single node cannot tell that its disk is an old copy. In a cluster, `force-standalone` shows it.
        if self.replication.is_none() && self.remote.client.has_store() {
            let has_tier = |id: &PartitionId| image.topics.get(&id.topic_id).is_some_and(|it| is_tiered(&it.configs));
            self.remote.await_checks(self.context.partitions.borrow().keys().copied().filter(has_tier).collect());
        }
    }

    /// Makes a single node lead a partition whose pointer has changed only once its log continues the remote tier.
    fn check_single_node_tier(self: &Rc<Shard>, image: &MetadataImage, id: PartitionId) {
        let mut partitions = self.context.partitions.borrow_mut();
        let is_leader = |it: &&mut Partition| self.replication.is_none() && it.epoch_if_leader().is_some();
        let Some((partition, topic)) = partitions.get_mut(&id).filter(is_leader).zip(image.topics.get(&id.topic_id))
        else {
            return;
        };
        if may_lead_alone(&partition.log.borrow()) {
            self.lead_if_single_node(partition, topic, id);
        } else {
            partition.resign();
            self.context.io.spawn(Class::Background, self.clone().resume_single_node(id, partition.log.clone()));
        }
    }

    /// Makes a single node lead a partition whose log is behind its remote tier, as after a loss of data (TS16).
    async fn resume_single_node(self: Rc<Shard>, id: PartitionId, log: SharedLog) {
        self.log_resetter.resume_from_store(&log).await;
        let image = self.context.image();
        if let Some((partition, topic)) =
            self.context.partitions.borrow_mut().get_mut(&id).zip(image.topics.get(&id.topic_id))
        {
            self.lead_if_single_node(partition, topic, id);
        }
    }

    async fn apply_topics(
        self: &Rc<Shard>,
        image: &MetadataImage,
        topics: impl Iterator<Item = &Arc<Topic>>,
        configs: &TopicConfigResolver<'_>,
    ) {
        let yield_budget = YieldBudget::new(&self.context.io);
        for topic in topics {
            let config = configs.resolve(&topic.configs);
            for (partition, state) in (0..).zip(&topic.partitions) {
                yield_budget.spend(1).await;
                let id = PartitionId { topic_id: topic.id, partition };
                if self.context.is_shard_of(state) {
                    self.apply_partition(image, topic, &config, id);
                    self.apply_pointer(image, id);
                    if let Some(replication) = &self.replication {
                        replication.update_role(image, id);
                    }
                }
            }
        }
    }

    /// Reserves a fixed amount of this shard's memory budget for each partition that it now has, and its part of the
    /// memory of the settings, the topic names and the Raft log. The budget's limit is not checked here, because the
    /// controller has already limited them.
    pub fn update_partition_memory(&self, image: &MetadataImage) {
        let partition_bytes = self.context.partitions.borrow().len() * PARTITION_BYTES;
        let image_bytes = image.setting_bytes + image.name_bytes * TOPIC_NAME_COPIES + image.mirrors.bytes();
        // The Raft log stays in memory until it has grown to twice the size of a snapshot.
        let snapshot_bytes = image.setting_bytes + image.name_bytes + image.partition_count * PARTITION_RECORD_BYTES;
        let raft_bytes = if self.context.is_clustered { 2 * snapshot_bytes } else { 0 };
        let metadata_bytes = (image_bytes + raft_bytes) / self.context.shards;
        let pattern_bytes = self.context.topic_patterns.protection_bytes(image);
        self.partition_memory.borrow_mut().force_resize(partition_bytes + metadata_bytes + pattern_bytes);
    }

    fn apply_partition(&self, image: &MetadataImage, topic: &Topic, config: &TopicConfig, id: PartitionId) {
        if let Some(partition) = self.context.partitions.borrow_mut().get_mut(&id) {
            partition.apply(config, image.mirrors.seal(id));
            return self.lead_if_single_node(partition, topic, id);
        }
        if !self.hosts(topic, id) {
            return;
        }
        let (assignment, dir) = self.locate_partition(image, topic, id);
        let mut log = Log::restore(LogCheckpoint::new(id), &topic.name, dir, Default::default());
        log.set_owner_epoch(1);
        self.add_partition(image, topic, config, log, assignment);
    }

    /// Returns true if this shard should store a log for the partition. That is the case if this broker is one of the
    /// partition's replicas and its slot leads to this shard.
    fn hosts(&self, topic: &Topic, id: PartitionId) -> bool {
        let state = &topic.partitions[id.partition as usize];
        self.context.is_shard_of(state) && self.replication.as_ref().is_none_or(|it| it.is_replica(state))
    }

    fn lead_if_single_node(&self, partition: &mut Partition, topic: &Topic, id: PartitionId) {
        if self.replication.is_none() && may_lead_alone(&partition.log.borrow()) {
            partition.become_leader(topic.partitions[id.partition as usize].leader_epoch);
            self.sampler.request(partition);
        }
    }

    /// Makes a single node begin again to lead the partitions `ids`, whose logs have got their batches from the journal.
    pub fn lead_replayed_logs(&self, ids: &[PartitionId]) {
        let mut partitions = self.context.partitions.borrow_mut();
        for id in ids {
            let partition = partitions.get_mut(id).expect("a replayed log must have a partition");
            partition.lead_replayed_log();
        }
    }

    /// Returns the data directory and the path for a partition's log.
    ///
    /// A partition that was found on disk at startup stays where it is. Any other gets `<topic>-<partition>` in the
    /// least loaded data directory. That name can still change if it turns out to be taken.
    pub fn locate_partition(&self, image: &MetadataImage, topic: &Topic, id: PartitionId) -> (DirAssignment, PathBuf) {
        let is_cordoned = |dir| image.is_dir_cordoned(self.context.settings.node_id, dir);
        let found = self.found_dirs.borrow_mut().remove(&id);
        let assignment = found.map_or_else(
            || self.store.data_dirs.least_loaded(&is_cordoned),
            |found| self.store.data_dirs.assign(found.data_dir),
        );
        let is_occupied = || self.removal.occupied_since(topic).is_some();
        let name = match found.map_or_else(is_occupied, |found| found.has_alternate_name) {
            true => fallback_name(id),
            false => format!("{}-{}", topic.name, id.partition),
        };
        let dir = assignment.path().join(name);
        (assignment, dir)
    }

    /// Registers a partition with the given recovered or newly created log.
    pub fn add_partition(
        &self,
        image: &MetadataImage,
        topic: &Topic,
        config: &TopicConfig,
        mut log: Log,
        assignment: DirAssignment,
    ) {
        let id = log.id;
        if self.replication.is_some() {
            log.enable_replication(&self.store.dirty_logs.unsaved_watermarks);
        }
        log.count_undrained_in(self.store.tails.undrained_total());
        log.count_memory_in(self.store.lag_memory.empty_loan(), &self.store.producers, self.context.io.wall_clock_ms());
        let mut partition = Partition::new(log, assignment, topic);
        partition.apply(config, image.mirrors.seal(id));
        self.lead_if_single_node(&mut partition, topic, id);
        self.store.dirty_logs.add(&partition.log);
        self.context.partitions.borrow_mut().insert(id, partition);
    }

    /// Creates this shard's partitions that exist in the metadata `image` but were not found by startup recovery.
    ///
    /// `has_lost` tells whether a partition may have lost records. Such a partition rejects produce requests until an
    /// operator accepts the loss.
    pub fn create_missing_partitions(&self, image: &MetadataImage, has_lost: impl Fn(PartitionId) -> bool) {
        let configs = TopicConfigResolver::new(image.broker_values(&self.context.settings));
        for topic in image.topics.values() {
            let config = configs.resolve(&topic.configs);
            for partition in 0..topic.partitions.len() as i32 {
                let id = PartitionId { topic_id: topic.id, partition };
                let is_known = self.context.partitions.borrow().contains_key(&id);
                if is_known || !self.hosts(topic, id) {
                    continue;
                }
                self.apply_partition(image, topic, &config, id);
                if has_lost(id) {
                    tracing::error!(
                        partition = %self.context.partition_name(id),
                        "this partition may have lost records; produce requests are rejected until an operator \
                         accepts the loss by starting the broker once with --accept-loss. First see \
                         server/docs/troubleshooting.md#missing-files for ways to restore the records"
                    );
                    self.adopter.with_log(id, Log::suspend);
                }
            }
        }
    }

    /// Removes this shard's partitions of the given topics.
    ///
    /// In a cluster, their directories may still exist when this returns. Call
    /// [`super::disk::removal::Removal::wait_for_free_names`] before reusing the directory names for a new topic. On
    /// a single-node broker, the names are free on return.
    async fn remove_topics(self: &Rc<Shard>, topics: &[Uuid]) -> io::Result<()> {
        let partitions_of = |topic_id: &Uuid| self.context.partitions.borrow().ids_of_topic(*topic_id);
        let removed: Vec<PartitionId> = topics.iter().flat_map(partitions_of).collect();
        let logs: Vec<(PartitionId, SharedLog)> =
            removed.into_iter().filter_map(|id| self.detach_partition(id)).collect();
        self.store.log_start_advanced.notify();
        let max_wait = self.replication.as_ref().map(|replication| replication.timeouts().retry);
        self.removal.remove_logs(topics, logs, max_wait).await
    }

    /// Removes a partition from the shard, fails its waiting requests and returns its log.
    fn detach_partition(&self, id: PartitionId) -> Option<(PartitionId, SharedLog)> {
        let mut partition = self.context.partitions.borrow_mut().remove(&id)?;
        partition.close(ErrorCode::UnknownTopicOrPartition);
        self.sampler.on_removed(id, &mut partition);
        self.coordinators.close(id);
        self.shares.close(id);
        let log = partition.log.clone();
        log.borrow_mut().mark_deleted();
        self.store.dirty_logs.update_size(&mut log.borrow_mut());
        Some((id, log))
    }
}
