//! Disaster recovery for a quorum that has permanently lost its majority or had disks restored. An operator runs these
//! operations on the metadata log of a stopped node. See server/docs/troubleshooting.md#recovery.

use std::io;
use std::path::Path;

use engine_metadata::brokers::{Broker, BrokerStatus, FenceReason, Voter};
use engine_metadata::configs::topic_configs::is_tiered;
use engine_metadata::elections::Contest;
use engine_metadata::partitions::{NO_LEADER, PartitionState, UNSAFE_RECOVERY_EPOCH_BUMP};
use engine_metadata::remote::RemotePointer;
use engine_metadata::{MetadataImage, MetadataRecord, random_id};
use engine_runtime::io::{Io, LocalFuture};
use wire::protocol::Uuid;

use super::bootstrap::{BootstrapRecord, Identity};
use super::storage::raft_log::{RaftLog, RaftLogRecord};

/// How many producer ids the `force-standalone` disaster recovery command skips. The recovery may lose the latest
/// metadata entries, and ids allocated in them must not be reused.
///
/// [`UNSAFE_RECOVERY_EPOCH_BUMP`] does the same for epochs, the Raft term and the metadata offset.
const PRODUCER_ID_LEAP: i64 = 1 << 32;
/// The advice for a backup from the time when the node was the only voter. Such a node elects itself without asking others.
const OUTGROWN: &str = "If the cluster has gained voters since this copy was made, do not start the node on it, because \
                        it could lead a second quorum; start it on an empty directory with all voters in \
                        --controllers, and run `corelog cluster replace-disk`";

/// A stopped node from whose metadata the quorum can be rebuilt after a majority of voters is lost permanently. The
/// `force-standalone` command makes it the only voter.
///
/// The node must be a voter, or have been one until an operator marked its disk as restored from a backup.
pub struct Survivor {
    log: RaftLog,
    identity: Identity,
    image: MetadataImage,
}

impl Survivor {
    /// Reads the metadata log in `directory`.
    ///
    /// # Errors
    /// If the log cannot be read or is not a voter's. The message is meant for the operator.
    pub fn open<'a>(io: &'a Io, directory: &'a Path) -> LocalFuture<'a, io::Result<Survivor>> {
        Box::pin(async move {
            let (mut log, identity) = open(io, directory).await?;
            let Some(image) = take_voter_image(&mut log, &identity)? else {
                return Err(io::Error::other(
                    "this node is not a voter and does not have the full metadata; run this command on a voter",
                ));
            };
            Ok(Survivor { log, identity, image })
        })
    }

    /// Returns the surviving node's id.
    pub fn node_id(&self) -> i32 {
        self.identity.node_id
    }

    /// Returns the metadata image built from all entries in this node's Raft log. Entries not known to be committed are
    /// included, because they may have been committed without this node learning of it.
    pub fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// Atomically makes this node the only voter of the metadata quorum, for disaster recovery.
    ///
    /// The recovery gets a random id, called the cluster epoch. When other nodes see the new id, they discard their own
    /// metadata, because it may conflict with this node's.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub fn force_standalone(mut self, io: &Io) -> LocalFuture<'_, io::Result<()>> {
        Box::pin(async move {
            for record in self.records() {
                self.image.apply(&record).map_err(io::Error::other)?;
            }
            self.image.offset += i64::from(UNSAFE_RECOVERY_EPOCH_BUMP);
            let state = self.log.persistent();
            let cluster_id = state.bootstrap.as_ref().expect("a voter must have a bootstrap record").cluster_id;
            let bootstrap =
                BootstrapRecord { cluster_id, voters: [(self.identity.node_id, self.identity.directory_id)].into() };
            // The epoch is random, so that two survivors that were both forced can detect the conflict.
            let epochs = [&state.cluster_epochs[..], &[(io.random_u64() as u32).max(1)]].concat();
            self.log.force_standalone(bootstrap, epochs, &self.image, UNSAFE_RECOVERY_EPOCH_BUMP as u64).await
        })
    }

    fn records(&self) -> Vec<MetadataRecord> {
        let others = self.image.voters.keys().filter(|id| **id != self.identity.node_id);
        let mut records: Vec<_> = others.map(|id| MetadataRecord::Voter { id: *id, voter: None }).collect();
        let Identity { node_id, directory_id, .. } = self.identity;
        let own = Voter { directory_id, ..self.image.voters[&node_id].clone() };
        records.push(MetadataRecord::Voter { id: node_id, voter: Some(own) });
        records.push(MetadataRecord::ProducerIds { next: self.image.next_producer_id + PRODUCER_ID_LEAP });
        for broker in self.image.brokers.values() {
            // Clear the incarnation: the broker may have registered again in a lost entry, and would then not recognize
            // this one.
            let status = BrokerStatus { fence: Some(FenceReason::Restarted), survived_connection_refused: false };
            let reset = Broker { incarnation: Uuid::ZERO, status, ..Broker::clone(broker) };
            records.push(MetadataRecord::RegisterBroker(reset));
        }
        for topic in self.image.topics.values() {
            for (partition, before) in (0..).zip(&topic.partitions) {
                let mut state = PartitionState {
                    leader: NO_LEADER,
                    successor: None,
                    leader_epoch: before.leader_epoch + UNSAFE_RECOVERY_EPOCH_BUMP,
                    partition_epoch: before.partition_epoch + UNSAFE_RECOVERY_EPOCH_BUMP,
                    // Treat the next election as unclean (replication R22): a lost entry may have removed these
                    // replicas from the ISR or ELR.
                    unclean_epoch: before.leader_epoch + UNSAFE_RECOVERY_EPOCH_BUMP + 1,
                    ..before.clone()
                };
                if self.image.compares_logs() {
                    // Election N5: the logs may be newer than this metadata, so only their ends tell which is the newest.
                    let intact = match &before.contest {
                        Some(Contest::Restored(intact)) => intact.clone(),
                        _ => before.electable().collect(),
                    };
                    state = PartitionState {
                        isr: Vec::new(),
                        elr: Vec::new(),
                        marks: Vec::new(),
                        has_stale_elr: false,
                        contest: Some(Contest::Restored(intact)),
                        log_ends: Vec::new(),
                        ..state
                    };
                }
                records.push(MetadataRecord::Partition { topic_id: topic.id, partition, state });
                // A lost entry may have committed objects that this metadata does not know (TS25).
                if is_tiered(&topic.configs) {
                    let pointer = RemotePointer { is_frozen: true, ..self.image.remote.pointer(topic.id, partition) };
                    records.push(MetadataRecord::RemotePointer { topic_id: topic.id, partition, pointer });
                }
            }
        }
        records
    }
}

/// Resets a node after a failed bootstrap: an attempt to form a new cluster whose initial voters can never reach a
/// majority. Clears the node's metadata log. Also gives the node a new directory id, so that it no longer counts as a
/// voter of that attempt.
///
/// The bootstrap model in engine/model calls this rule F6.
///
/// # Errors
/// If the node has not recorded that its bootstrap failed, or on an I/O error. The message is meant for the operator.
pub fn abort_bootstrap<'a>(io: &'a Io, directory: &'a Path) -> LocalFuture<'a, io::Result<()>> {
    Box::pin(async move {
        let (mut log, identity) = open(io, directory).await?;
        let mut has_entries = log.persistent().last_index() > 0;
        if planted!(AbandonWithEntry) {
            has_entries = false;
        }
        let error = match log.persistent() {
            state if state.bootstrap.is_none() => "this node has no cluster bootstrap to abort",
            _ if has_entries => {
                "this node's cluster has already been running; if its quorum is lost, see `corelog metadata \
             force-standalone`"
            }
            state if !state.bootstrap_failed => {
                "this node's bootstrap may still succeed; start all nodes listed in --controllers, and this node will \
             log a warning if the bootstrap cannot succeed"
            }
            _ => {
                if planted!(AbandonKeepsDirectory) {
                    return log.reset(vec![RaftLogRecord::Identity(identity)]).await;
                }
                let directory_id = random_id(&mut || io.random_u64());
                return log.reset(vec![RaftLogRecord::Identity(Identity { directory_id, ..identity })]).await;
            }
        };
        Err(io::Error::other(error))
    })
}

/// Marks a node's disk as restored from a backup, and returns the node id.
///
/// The disk may be missing data that the node acknowledged. It therefore gets a new directory id, so that the cluster
/// treats it as a new disk: the node stops being a voter and leaves every ISR and ELR.
///
/// A voter keeps a copy of its metadata for disaster recovery, in case most other voters were restored too.
///
/// # Errors
/// If the node is the only voter or not part of a cluster, or on an I/O error. The message is meant for the operator.
pub fn mark_restored<'a>(io: &'a Io, directory: &'a Path) -> LocalFuture<'a, io::Result<i32>> {
    Box::pin(async move {
        let (mut log, identity) = open(io, directory).await?;
        let image = take_voter_image(&mut log, &identity)?;
        if image.as_ref().is_some_and(|image| image.voters.len() == 1) {
            return Err(io::Error::other(format!(
                "in this backup, the node is the only voter. If it still is, start it without marking it. {OUTGROWN}"
            )));
        }
        log.replace_directory_id(random_id(&mut || io.random_u64()), image.as_ref()).await.map(|()| identity.node_id)
    })
}

/// Takes from `log` the latest cluster metadata that this node held as a voter. Disaster recovery starts from it.
///
/// If the node is not a voter now, returns the copy that was saved when its disk was marked as restored from a backup.
/// Returns `None` if there is no such copy.
fn take_voter_image(log: &mut RaftLog, identity: &Identity) -> io::Result<Option<MetadataImage>> {
    let has_vote = |image: &MetadataImage| {
        image.voters.get(&identity.node_id).is_some_and(|voter| voter.directory_id == identity.directory_id)
    };
    Ok(log.take_last_image()?.filter(has_vote).or(log.take_saved_image()?))
}

/// Opens the log of a cluster's node. A single node is refused: its log is the only copy of the metadata, and its broker
/// would never recover from being fenced.
async fn open(io: &Io, directory: &Path) -> io::Result<(RaftLog, Identity)> {
    let log = RaftLog::open(io, directory).await?;
    let identity = log.persistent().identity.clone();
    if identity.as_ref().is_some_and(Identity::is_single_node) {
        return Err(io::Error::other(format!(
            "this data directory belongs to a single node, which needs no recovery command. {OUTGROWN}"
        )));
    }
    let identity = identity.ok_or(io::Error::other("this data directory does not belong to a node of a cluster"))?;
    Ok((log, identity))
}
