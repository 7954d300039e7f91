//! The work that a node's metadata thread has only in cluster mode: it registers the broker, reports the broker's state
//! to the controller, and passes leases and connections to the shards, the threads that own partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use engine_control::controller::brokers::SuspectLogs;
use engine_control::controller::node_info::NodeAnnouncement;
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_control::quorum::METADATA_DIRECTORY;
use engine_control::quorum::member::{Member, MemberEvent};
use engine_control::quorum::storage::metadata_log::MetadataLog;
use engine_metadata::brokers::{Broker, CLUSTER_LISTENER, Endpoint, NodeInfo};
use engine_metadata::configs::broker_configs::ConfigSource;
use engine_metadata::features::local_node_info;
use engine_metadata::{MetadataImage, min_isr};
use engine_runtime::io::{Class, File, Io};
use engine_runtime::limits::MAX_ISR_CHANGES_PER_REQUEST;
use engine_runtime::link::connection::{Handover, ShardPeer};
use engine_runtime::link::trust::Trust;
use engine_storage::log::PartitionId;
use engine_storage::log::recovery::log_checkpoint::LogCheckpoint;
use engine_storage::log::recovery::{Recovered, RecoveredLog, ReplayStep};
use engine_storage::shard::Shard;
use futures_lite::future::or;

use super::core::{BrokerState, Core, Message, Origin};
use super::data_dir::{claim, find_metadata};
use super::disk_generation::DiskGeneration;
use super::events::EventLog;
use super::vote::Vote;
use super::{StartError, health, health_report, identity, shutdown};

/// How often a node checks that the information about it in the cluster metadata is up to date. That covers its
/// supported features, its endpoint and the minimum ISR settings in its startup configuration.
const NODE_INFO_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval while a starting broker waits for its statically configured minimum ISR settings to appear in the
/// cluster metadata.
const MIN_ISR_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a broker waits after startup before warning that its minimum ISR settings are overridden. The effective
/// values depend on all nodes, so the others need time to start and publish their settings.
const MIN_ISR_WARNING_DELAY: Duration = Duration::from_secs(10);
/// Interval between increments of the disk generation, a counter kept both on disk and in the cluster metadata to
/// detect a disk restored from an older copy.
const DISK_GENERATION_INTERVAL: Duration = Duration::from_mins(1);

/// A node's cluster membership and network settings.
#[derive(Debug, Clone)]
pub struct ClusterConfig {
    /// The `HOST:PORT` addresses of the initial controllers, by node id. These nodes form the cluster's first quorum.
    /// After that, the list serves only as a hint for where to reach the controllers.
    pub controllers: BTreeMap<i32, String>,
    /// The `HOST:PORT` addresses of further controllers (`controller.quorum.bootstrap.servers`). Either list may be
    /// empty, but not both.
    pub bootstrap_servers: Vec<String>,
    /// True if this node makes itself a voter (`controller.quorum.auto.join.enable`).
    pub joins_voters: bool,
    /// The address on which this node accepts connections from other nodes.
    pub listen: SocketAddr,
    /// How this node authenticates other nodes.
    pub trust: Trust,
    /// The endpoints advertised to clients and to other nodes.
    pub endpoints: Vec<Endpoint>,
    /// The endpoint at which clients can reach this node as a controller, if any.
    pub controller_endpoint: Option<Endpoint>,
}

/// Locks a stopped node's data directories. Returns the locks and the path of the metadata log directory.
///
/// # Errors
/// If the node is running, or the directories contain no metadata log or have another format.
pub async fn claim_metadata(io: &Io, data_dirs: &[PathBuf]) -> Result<(Vec<File>, PathBuf), StartError> {
    let directory = find_metadata(io, data_dirs, None).await?.join(METADATA_DIRECTORY);
    if !MetadataLog::exists_in(io, &directory).await.unwrap_or(false) {
        return Err(StartError::Failed(format!("no metadata log found in directory {}", directory.display())));
    }
    let mut locks = Vec::new();
    for data_dir in data_dirs {
        let lock_file = claim(io, data_dir).await?;
        identity::check_format(io, &lock_file, data_dir).await?;
        locks.push(lock_file);
    }
    Ok((locks, directory))
}

/// Lists the logs in which startup recovery found possible data loss, for reporting to the controller.
///
/// Two kinds of loss are listed separately:
///
/// - Records may be missing at the end of the log. The replica is then no longer eligible to become leader.
/// - Records in the middle of the log are corrupt. This alone does not make the replica ineligible.
///
/// These are rules R14 and R21 in `engine/model/src/replication/mod.rs`.
fn suspect_logs(recovered: &Recovered, journals_lost: bool, generation: Option<u64>) -> SuspectLogs {
    let logs_where = |predicate: fn(&RecoveredLog) -> bool| {
        recovered.logs.iter().filter(|(_, log)| predicate(log)).map(|(id, _)| *id).collect()
    };
    let has_hole = |log: &RecoveredLog| {
        let is_kept = |(_, end): &(i64, i64)| *end > log.record.log_start_offset;
        log.record.corrupt_ranges.iter().any(is_kept)
            || log.steps.iter().any(|piece| matches!(piece, ReplayStep::Corrupt(_)))
    };
    let may_be_incomplete = recovered.has_unknown_loss || recovered.has_no_checkpoints() || journals_lost;
    SuspectLogs {
        unverified_ends: logs_where(|log| log.record.suspended),
        only_known: may_be_incomplete.then(|| logs_where(|_| true)),
        with_gaps: logs_where(has_hole),
        disk_generation: generation,
        ..SuspectLogs::default()
    }
}

/// Returns the recovered logs for which `broker` has no slot, although their partitions exist.
fn logs_without_slot(recovered: &Recovered, image: &MetadataImage, broker: i32) -> BTreeSet<PartitionId> {
    let misses_slot =
        |id: &PartitionId| image.partition(id.topic_id, id.partition).is_some_and(|state| state.slot(broker).is_none());
    recovered.logs.keys().copied().filter(misses_slot).collect()
}

/// Logs a warning if the minimum ISR setting `name=value` from this node's startup configuration is not in effect for
/// all topics. For example, a dynamic config, another node's value or a lower topic config can override it.
fn warn_if_overridden(image: &MetadataImage, name: &str, value: i16) {
    let reason = match image.broker_min_isr(name) {
        Some((effective, _)) if usize::try_from(value) == Ok(effective) => None,
        None => Some(
            "this node's value would lower the cluster's minimum ISR size, and other brokers do not set \
             that value; use one value on all nodes",
        ),
        Some((_, ConfigSource::StaticBroker)) => Some("another node sets a higher value; use one value on all nodes"),
        Some(_) => Some("a dynamic broker config takes precedence; change the dynamic config with kafka-configs.sh"),
    };
    if let Some(reason) = reason {
        tracing::warn!("the static setting {name}={value} is not in effect: {reason}");
        return;
    }
    let is_lower = |text: &String| text.trim().parse().is_ok_and(|min: i16| min < value);
    let mut lower = image.topics.values().filter(|topic| topic.configs.get(name).is_some_and(is_lower));
    if let Some(first) = lower.next() {
        let topics = 1 + lower.count();
        tracing::warn!(
            topics,
            example = %first.name,
            "some topics override this broker's {name}={value} with a lower value; if that is not intended, run \
             kafka-configs.sh --alter --topic NAME --delete-config {name}"
        );
    }
}

impl Core {
    /// Registers this broker with the controller, and returns the cluster metadata. The registration lists the logs
    /// that may have lost data, and those whose directories are missing. If `journals_lost` is true, that includes
    /// every partition that recovery did not find. The broker has a slot for each of its logs in the returned metadata.
    ///
    /// The returned metadata is never older than what the broker saw before it restarted, provided that it still has
    /// the same disk.
    pub(super) async fn register_broker(
        &self,
        member: &Member,
        data_dir: &Path,
        recovered: &mut Recovered,
        without_files: BTreeSet<PartitionId>,
        journals_lost: bool,
    ) -> Result<Arc<MetadataImage>, StartError> {
        let config = self.config();
        let endpoints = config.cluster.as_ref().expect("only the node of a cluster has this task").endpoints.clone();
        let rack = config.settings.static_configs.get("broker.rack").cloned();
        let log_dirs = config.log_dirs()?;
        let broker = Broker { endpoints, rack, log_dirs, shards: config.shards as u32, ..Broker::default() };
        let mut suspects =
            suspect_logs(recovered, journals_lost, DiskGeneration::new(self.io(), data_dir).read().await);
        if suspects.is_older_copy(&member.image(), config.node_id) {
            tracing::warn!(
                "data directory {} is empty or was restored from an older copy; this broker leaves every ISR until \
                 it has caught up",
                data_dir.display()
            );
        }
        suspects.with_gaps.extend(&without_files);
        suspects.relies_on_other_replicas = journals_lost && !config.accept_loss;
        suspects.without_slot = logs_without_slot(recovered, &member.image(), config.node_id);
        let ends = recovered.logs.iter().map(|(id, log)| (*id, log.end_offset())).collect();
        self.unless_expelled(member.register(broker, suspects, ends, config.accept_loss)).await?;
        let image = member.start_publishing();
        // A log cannot change its shard later, so its slot must be known now.
        if !logs_without_slot(recovered, &image, config.node_id).is_empty() {
            let reason = "a partition of which this broker has an old log was created again while the broker was \
                          starting; start the broker again";
            return Err(StartError::Failed(reason.to_owned()));
        }
        let is_not_electable = |id: &&PartitionId| {
            image
                .partition(id.topic_id, id.partition)
                .is_some_and(|state| state.electable().all(|broker_id| broker_id != config.node_id))
        };
        // Reset these logs, to be replicated again from their leaders. The last electable replica instead waits for its
        // directory, which may just be unmounted.
        for id in without_files.iter().filter(is_not_electable) {
            let log = recovered.logs.get_mut(id).expect("a log with missing files must be among the recovered logs");
            let record = LogCheckpoint {
                owner_epoch: log.record.owner_epoch,
                truncations: log.record.truncations,
                ..LogCheckpoint::new(*id)
            };
            *log = RecoveredLog { record, steps: Vec::new() };
        }
        Ok(image)
    }

    /// Runs the tasks that only the node of a cluster needs: it passes the quorum's events to the shards, and maintains
    /// the node's entry, vote and health. Never returns.
    pub(super) async fn serve_cluster(&self, member: &Member, data_dir: &Path, events: &EventLog) {
        let core = self.downgrade();
        member.set_listener(move |event| core.get().map_or((), |core| core.forward_event(event)));
        member.set_health_source(health_report::reporter(self.io().clone(), self.0.shard_stats.clone()));
        let vote = Vote::new(self, member, member.joined().await.directory_id, self.cluster_address());
        or(
            self.maintain_node_info(member, DiskGeneration::new(self.io(), data_dir)),
            or(health::monitor(self, member, &vote, events), vote.maintain()),
        )
        .await
    }

    /// Returns the address at which other nodes reach this node, as `HOST:PORT`.
    pub(super) fn cluster_address(&self) -> String {
        let cluster = self.config().cluster.as_ref().expect("only the node of a cluster has this task");
        let endpoint = cluster.endpoints.iter().find(|endpoint| endpoint.listener == CLUSTER_LISTENER);
        endpoint.expect("the node's endpoints must include the cluster listener").address()
    }

    /// Task that keeps this node's entry in the cluster metadata up to date, once the node is listed there. The entry
    /// holds its supported features, its endpoint, and its static minimum ISR settings and topic defaults.
    ///
    /// On a broker, the task also periodically increments the disk generation. This counter is stored both on disk and
    /// in the entry, to detect a disk restored from a backup: such a disk has a lower value.
    async fn maintain_node_info(&self, member: &Member, disk: DiskGeneration) {
        let (config, id) = (self.config(), self.config().node_id);
        let cluster = config.cluster.as_ref().expect("only the node of a cluster has this task");
        let generation =
            disk.read().await.or(member.image().node_infos.get(&id).map(|info| info.disk_generation)).unwrap_or(0);
        let mut update = NodeAnnouncement {
            id,
            directory_id: member.joined().await.directory_id,
            address: self.cluster_address(),
            node_info: NodeInfo {
                disk_generation: generation,
                static_min_isr: min_isr::static_values(&config.settings),
                ..local_node_info(config.settings.max_version(), cluster.controller_endpoint.clone())
            },
            static_defaults: config.settings.topic_defaults(),
        };
        let mut incremented_at = self.io().now();
        loop {
            if !update.records_to_update(&member.image()).is_empty() {
                member.request(self.io(), ControllerRequest::AnnounceNode(update.clone())).await;
            } else if config.is_broker() && self.io().now().since(incremented_at) >= DISK_GENERATION_INTERVAL {
                incremented_at = self.io().now();
                match disk.write(update.node_info.disk_generation + 1).await {
                    Ok(()) => update.node_info.disk_generation += 1,
                    Err(error) => tracing::warn!(
                        "failed to update the disk generation file ({error}); will retry. The file holds a counter \
                         that lets the controller notice if this broker's disk is restored from an older backup"
                    ),
                }
            }
            self.io().sleep(NODE_INFO_INTERVAL).await;
        }
    }

    fn forward_event(&self, event: MemberEvent) {
        match event {
            MemberEvent::Lease(lease) => (0..self.shards()).for_each(|shard| self.send(shard, Message::Lease(lease))),
            MemberEvent::StaleMetadata => (0..self.shards()).for_each(|shard| self.send(shard, Message::StaleMetadata)),
            // A peer that assumes a different shard count has not seen this incarnation's registration yet, and is
            // disconnected.
            MemberEvent::Stream(Handover::Shard(peer @ ShardPeer { route, .. }), stream)
                if route.to_shards as usize == self.shards()
                    && route.to < route.to_shards
                    && route.from < route.from_shards =>
            {
                stream
                    .detach()
                    .into_iter()
                    .for_each(|stream| self.send(route.to as usize, Message::Stream(peer, stream)));
            }
            MemberEvent::Stream(Handover::Gateway(sender), stream) if self.shards() > 0 => {
                let core = self.io().random_u64() as usize % self.config().serving_cores();
                stream
                    .detach()
                    .into_iter()
                    .for_each(|stream| self.hand_over(core, stream, Origin::Gateway(sender.node_id)));
            }
            MemberEvent::Stream(.., stream) => stream.shutdown(),
        }
    }

    /// Waits until this broker's statically configured minimum ISR settings appear in the cluster metadata. They take
    /// effect only then, so the broker must not accept writes earlier.
    ///
    /// Also spawns a task that later logs a warning if other configs override these settings.
    async fn wait_for_static_min_isr(&self, member: &Member) {
        let (id, own) = (self.config().node_id, min_isr::static_values(&self.config().settings));
        if own.is_empty() || !self.config().is_broker() {
            return;
        }
        while member.image().node_infos.get(&id).is_none_or(|info| info.static_min_isr != own) {
            self.io().sleep(MIN_ISR_POLL_INTERVAL).await;
        }
        let core = self.clone();
        self.io().spawn(Class::Background, async move {
            core.io().sleep(MIN_ISR_WARNING_DELAY).await;
            own.iter().for_each(|(name, value)| warn_if_overridden(&core.image(), name, *value));
        });
    }

    /// Tells the controller that this broker is ready or is stopping, and waits for the change to take effect. When
    /// stopping, waits no longer than the controlled shutdown timeout.
    ///
    /// Then replies to the CPU core `from`, which requested the change. `token` is the id of its request.
    pub(super) async fn change_broker_state(self, from: usize, token: u64, state: BrokerState) {
        let member = self.0.member.borrow().clone().expect("startup must have created the quorum member");
        match state {
            BrokerState::Ready => {
                self.wait_for_static_min_isr(&member).await;
                member.mark_ready().await;
            }
            BrokerState::Stopping => shutdown::leave_cluster(&self, &member).await,
        }
        self.send(from, Message::ControlReply(token, ControllerReply::Done(Ok(()))));
    }

    /// Task that sends the shard's reports for partitions without a leader to the controller. Runs until the node stops.
    pub(super) async fn send_log_ends(&self, shard: &Shard) {
        loop {
            for reports in shard.replication().next_log_ends().await.chunks(MAX_ISR_CHANGES_PER_REQUEST) {
                if self.controller(ControllerRequest::ReportLogEnds(reports.to_vec())).await.is_none() {
                    return;
                }
            }
        }
    }

    /// Task that sends the shard's pending ISR changes to the controller in batches. Runs until the node stops.
    pub(super) async fn send_isr_changes(&self, shard: &Shard) {
        let replication = shard.replication();
        loop {
            for changes in replication.next_isr_changes().await.chunks(MAX_ISR_CHANGES_PER_REQUEST) {
                let reply = self.controller(ControllerRequest::AlterPartitions(changes.to_vec())).await;
                let Some(ControllerReply::AlterPartitions(results)) = reply else { return };
                for ((id, change), result) in changes.iter().zip(results) {
                    replication.on_isr_change(*id, change, result);
                }
            }
        }
    }
}
