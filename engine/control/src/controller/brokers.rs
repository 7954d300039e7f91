//! Registers, fences, unfences and unregisters brokers, and computes the resulting partition changes.
//!
//! [`super::sessions`] decides when to do so. Every partition change is written as an explicit record, so readers of
//! the metadata log never have to compute one themselves.
//!
//! A fenced broker leaves an ISR only after another member of that ISR has proven that it is still alive. That member
//! is called a *witness*. A fenced broker is called *pending* while it is still in an ISR that has an unfenced member,
//! or is still the leader of a partition.
//!
//! A change that affects many partitions takes several entries (replication R25). Fencing and unfencing write the
//! broker's record in the first entry, and `fence` finishes both. Registering and unregistering write it in the last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine_metadata::brokers::{Broker, BrokerStatus, FenceReason};
use engine_metadata::degraded::BrokerCondition;
use engine_metadata::elections::Contest;
use engine_metadata::image::Topic;
use engine_metadata::partitions::{NO_LEADER, PartitionState};
use engine_metadata::{MetadataImage, MetadataRecord};
use engine_runtime::ids::PartitionId;
use engine_runtime::stats::ForcedElectionReason;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::Context;
use super::partition_change::{PartitionChange, has_pending_removal, is_election_overdue};
use super::relaxed::{RecoveredEnds, is_unassigned_after_restore, partitions_to_mark};

/// The number of scanned partitions that count as one unit of CPU work. A long request counts its work so that it
/// yields to other tasks regularly; see [`engine_runtime::io::YieldBudget`].
pub(super) const PARTITIONS_PER_COST: usize = 16;

/// A broker process's request to register with the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    /// The broker to register. The controller sets its epoch, directories and status.
    pub broker: Broker,
    /// Maps the id of each data directory to the incarnation ids of the broker processes that have used it. Each list
    /// starts with the last process that registered.
    ///
    /// The controller uses this to check that a restarted broker still has the same disks.
    pub directories: BTreeMap<Uuid, Vec<Uuid>>,
    /// The possible data loss that the broker detected at startup.
    pub suspect_logs: SuspectLogs,
    /// Whether the operator confirmed with `--accept-loss` that the broker's previous disk is permanently lost.
    /// Confirmation is needed because a missing disk might just be unmounted.
    pub is_disk_replaced: bool,
    /// The offsets for the broker's marks. They depend on the metadata, so each attempt to register has a new list.
    pub recovered_ends: RecoveredEnds,
}

/// A broker's report of which of its partition logs may have lost data. The broker detects this at startup and includes
/// it in its registration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SuspectLogs {
    /// Partitions that may have lost records at the end of their log.
    pub unverified_ends: BTreeSet<PartitionId>,
    /// The only partitions that the broker is sure it still has. Every other partition is suspected of data loss.
    ///
    /// Set if entire partition logs may have vanished from the broker's disk, and `None` otherwise.
    pub only_known: Option<BTreeSet<PartitionId>>,
    /// Partitions whose logs have gaps because part of the broker's write-ahead journal was lost. The leader epochs of
    /// the missing records are lost too.
    ///
    /// The broker leaves the ISR and ELR of these partitions in order to replicate them again, unless it is the only
    /// member left.
    pub with_gaps: BTreeSet<PartitionId>,
    /// The value of a counter on the broker's disk, used to detect a disk restored from an older copy. `None` if the
    /// counter could not be read.
    ///
    /// A running broker keeps increasing the counter and reports it to the controller. A restored disk therefore holds
    /// a lower value than [`NodeInfo::disk_generation`](engine_metadata::brokers::NodeInfo::disk_generation)
    /// in the cluster metadata.
    pub disk_generation: Option<u64>,
    /// True if the broker starts without some of its journals, and without `--accept-loss`, because other brokers have
    /// the affected partitions. Those brokers may be doing the same, so the controller checks this again.
    pub relies_on_other_replicas: bool,
    /// The logs for which the broker has no slot, because the metadata has lost the reassignment that created them.
    /// The registration gives them one, so that a later reassignment leads to the shard that has the log.
    pub without_slot: BTreeSet<PartitionId>,
}

impl SuspectLogs {
    /// Returns true if the disk of broker `id` was restored from an older copy.
    ///
    /// A running broker keeps increasing a counter on its disk and reports it to the controller. A restored disk
    /// therefore holds a lower value than `image` does.
    pub fn is_older_copy(&self, image: &MetadataImage, id: i32) -> bool {
        self.disk_generation
            .zip(image.node_infos.get(&id))
            .is_some_and(|(disk_generation, node_info)| disk_generation < node_info.disk_generation)
    }

    fn is_unknown(&self, id: PartitionId) -> bool {
        self.only_known.as_ref().is_some_and(|known| !known.contains(&id))
    }

    fn loses_eligibility(&self, id: PartitionId, is_last: bool) -> bool {
        self.is_unknown(id) || self.unverified_ends.contains(&id) || (self.with_gaps.contains(&id) && !is_last)
    }
}

impl Registration {
    /// Returns true if the registering broker still has every data directory that it used in its previous registration,
    /// `registered`.
    ///
    /// None may be missing, because the controller does not know which partition was in which directory.
    pub fn is_successor_of(&self, registered: &Broker) -> bool {
        // A single node registers with the incarnation zero, and force-standalone resets incarnations to zero.
        let has_incarnation = |incarnations: &Vec<Uuid>| {
            incarnations.contains(&registered.incarnation) || registered.incarnation.is_zero()
        };
        // A broker that ran in single-node mode registered no directories.
        self.directories.values().any(has_incarnation)
            && registered.directories.iter().all(|id| self.directories.get(id).is_some_and(has_incarnation))
    }
}

/// A request to fence brokers, with evidence of which other brokers are still alive.
///
/// The evidence is needed because a fenced broker leaves an ISR only if another member is proven alive. If all members
/// fail together, they all stay in the ISR, so the first to return can lead. See rules R20 and R23 in
/// `engine/docs/replication.md`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fencing {
    /// The brokers to fence, each with the reason.
    pub brokers: BTreeMap<i32, FenceReason>,
    /// For each fenced broker, its witnesses: the other brokers that proved to be alive after the decision to fence it.
    /// Covers both newly and previously fenced brokers.
    ///
    /// A fenced broker is removed from an ISR only if that ISR contains one of its witnesses, so that a live member
    /// remains.
    pub witnesses: BTreeMap<i32, BTreeSet<i32>>,
}

/// Registers a newly started broker as fenced and returns its broker epoch.
///
/// If the broker's disk is empty or was restored from an older copy, committed records may be missing from it. The
/// broker is then removed from every ISR and ELR. See rule R14 in `engine/docs/replication.md`. In the relaxed
/// partitions where the broker stays electable, it gets a mark (relaxed E4).
pub(super) async fn register(context: &mut Context<'_>, registration: &Registration) -> Result<i64, ApiError> {
    let (image, id) = (context.image, registration.broker.id);
    let registered = image.brokers.get(&id);
    if let Some(same) = registered.filter(|known| known.incarnation == registration.broker.incarnation) {
        return Ok(same.epoch);
    }
    if image.operations.is_decommissioned(id) {
        let reason = format!(
            "Node {id} was decommissioned. Stop it, or start it with an empty data directory and a new --node-id. To \
             use this id again, run `corelog node undrain {id}`."
        );
        return Err(ApiError::new(ErrorCode::InvalidRegistration, reason));
    }
    // This ensures that a leader loses its leader epoch before its next incarnation can lead.
    let mut is_settled = image.is_fenced(id) && !pending(context, image).await.contains(&id);
    let mut fence = Some(FenceReason::Starting);
    if planted!(RegisterWhilePending) {
        is_settled = image.is_fenced(id);
    }
    if planted!(RestartKeepsEpoch) && !is_settled {
        (is_settled, fence) = (true, None);
    }
    if !is_settled {
        let reason =
            format!("The previous incarnation of broker {id} has not been fenced and removed from all ISRs yet.");
        return Err(ApiError::new(ErrorCode::DuplicateBrokerRegistration, reason));
    }
    if partitions_to_mark(image, id).any(|partition| registration.recovered_ends.get(partition).is_none()) {
        // The broker's metadata is behind. An error without a message is not reported, and the broker tries again.
        return Err(ApiError::plain(ErrorCode::InvalidRegistration));
    }
    let is_same = registered.is_some_and(|known| registration.is_successor_of(known));
    let mut is_intact = is_same && !registration.suspect_logs.is_older_copy(image, id);
    if planted!(EmptyDiskStays) {
        is_intact = true;
    }
    // The data may only be unmounted, so the last replica keeps its eligibility until the operator accepts the loss.
    let suspects = &registration.suspect_logs;
    // After a restore, an older copy is expected.
    let is_missing = |partition, state: &PartitionState| {
        let has_disk = if state.is_restored() { is_same } else { is_intact };
        !has_disk || suspects.is_unknown(partition)
    };
    if (!is_intact || suspects.relies_on_other_replicas)
        && !registration.is_disk_replaced
        && let last_replica_count @ 1.. = count_last_replicas(context, id, is_missing).await
    {
        let reason = format!(
            "Broker {id} has an empty or outdated data directory, but was the last replica with all records \
             of {last_replica_count} partition(s). Restore its data directory. If the data is lost, start the broker \
             with --accept-loss and run an unclean leader election."
        );
        return Err(ApiError::new(ErrorCode::InvalidRegistration, reason));
    }
    let partition_records = change_partitions(context, image, image.topics.values(), |partition, state, change| {
        let has_unassigned_log = is_unassigned_after_restore(state, id)
            && registration.recovered_ends.get(partition).is_some_and(|end| end > 0);
        if suspects.without_slot.contains(&partition) && state.slot(id).is_none() {
            // The topic id keeps the first partitions of all topics from sharing a shard.
            let slot = u32::from(partition.topic_id.0[15]) + partition.partition as u32;
            let change = change().with_slot(id, slot);
            return Some(if has_unassigned_log { change.with_former_replica(id) } else { change });
        }
        if has_unassigned_log {
            return Some(change().with_former_replica(id));
        }
        if state.is_restored() {
            let is_lost = is_missing(partition, state) || suspects.unverified_ends.contains(&partition);
            return is_lost.then(|| change().revoke_eligibility(id));
        }
        state.electable().find(|replica| *replica == id)?;
        let is_last = state.electable().count() == 1;
        if is_last && !is_intact {
            Some(change().revoke_eligibility(id).put_last(id))
        } else if !is_intact || suspects.loses_eligibility(partition, is_last) {
            Some(change().revoke_eligibility(id))
        } else {
            if planted!(RegistrationWithoutMarks) {
                return None;
            }
            registration.recovered_ends.get(partition).map(|end| change().with_mark(id, end))
        }
    });
    let partition_records = partition_records.await;
    let broker = Broker {
        epoch: image.offset + 1,
        directories: registration.directories.keys().copied().collect(),
        status: BrokerStatus { fence, survived_connection_refused: false },
        ..registration.broker.clone()
    };
    // A registered broker does not report its losses again, so it must have left every ISR and ELR by then.
    let mut is_last_entry = !context.space.has_overflowed();
    if planted!(RegisterBeforeRevoke) {
        is_last_entry = true;
    }
    context.records.extend(is_last_entry.then_some(MetadataRecord::RegisterBroker(broker)));
    context.records.extend(partition_records);
    Ok(image.offset + 1)
}

/// Permanently removes a stopped broker. Fails if it is the last ISR or ELR member of any partition, and so the only
/// one known to have all committed records.
pub(super) async fn unregister(context: &mut Context<'_>, id: i32) -> Result<(), ApiError> {
    let image = context.image;
    let invalid = |reason: String| Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    if !image.brokers.contains_key(&id) {
        let reason = format!("Broker ID {id} is not currently registered");
        return Err(ApiError::new(ErrorCode::BrokerIdNotRegistered, reason));
    }
    if image.brokers.len() == 1 {
        return invalid("The only broker of the cluster cannot be unregistered.".to_owned());
    }
    if !image.is_fenced(id) || pending(context, image).await.contains(&id) {
        return invalid(format!("Broker {id} is still considered alive. Stop it and wait until it is fenced."));
    }
    let last_replica_count = count_last_replicas(context, id, |_, _| true).await;
    if last_replica_count > 0 {
        return invalid(format!(
            "Broker {id} is the last replica with all records of {last_replica_count} partition(s). Restart it, run \
             an unclean leader election, or delete the affected topics."
        ));
    }
    let partition_records = change_partitions(context, image, image.topics.values(), |_, state, change| {
        (state.is_restored() || state.electable().any(|replica| replica == id)).then(|| change().revoke_eligibility(id))
    });
    let partition_records = partition_records.await;
    context.records.extend(partition_records);
    context.records.extend((!context.space.has_overflowed()).then_some(MetadataRecord::UnregisterBroker { id }));
    Ok(())
}

/// Sets the condition of one process of a broker. Does nothing if an operator has degraded the broker.
pub(super) fn set_condition(context: &mut Context<'_>, id: i32, incarnation: Uuid, condition: Option<BrokerCondition>) {
    let image = context.image;
    let before = image.conditions.get(&id).copied();
    let may_change = before != Some(BrokerCondition::LeavesIsr);
    if may_change && before != condition && image.incarnation(id) == Some(incarnation) {
        context.records.push(MetadataRecord::BrokerCondition { id, condition });
    }
}

/// Returns the number of partitions that match `filter`, and of which only broker `id` can have all records.
async fn count_last_replicas(
    context: &Context<'_>,
    id: i32,
    filter: impl Fn(PartitionId, &PartitionState) -> bool,
) -> usize {
    let is_last = |state: &PartitionState| {
        state.electable().eq([id])
            || state.has_stale_elr && state.isr == [id]
            || matches!(&state.contest, Some(Contest::Restored(intact)) if *intact == [id])
    };
    let mut count = 0;
    for topic in context.image.topics.values() {
        context.yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
        let last = (0..).zip(&topic.partitions).filter(|(_, state)| is_last(state));
        count +=
            last.filter(|&(partition, state)| filter(PartitionId { topic_id: topic.id, partition }, state)).count();
    }
    count
}

/// Fences brokers and removes them from ISRs where possible. Also holds the elections that earlier entries had no space
/// for.
///
/// A fenced broker leaves an ISR only after another member has proven that it is still alive and can therefore lead.
/// Returns the fenced brokers that remain in some ISR while that proof is awaited.
pub(super) async fn fence(context: &mut Context<'_>, fencing: &Fencing) -> BTreeSet<i32> {
    let fences = fencing.brokers.iter().filter(|(id, _)| !context.image.is_fenced(**id));
    let fences: Vec<_> = fences.map(|(id, reason)| (*id, Some(*reason))).collect();
    let image = set_fences(context, &fences);
    let has_outlived = |member: i32, other: i32| {
        if planted!(SettleWithoutEcho) {
            return true;
        }
        fencing.witnesses.get(&other).is_some_and(|witnesses| witnesses.contains(&member))
    };
    let is_stopping = |id: i32| image.brokers.get(&id).is_some_and(|it| it.status.fence == Some(FenceReason::Stopping));
    let mut pending = BTreeSet::new();
    let changes = change_partitions(context, &image, image.topics.values(), |_, state, change| {
        let fenced = || state.isr.iter().copied().filter(|member| image.is_fenced(*member));
        let is_overdue = is_election_overdue(&image, state);
        if fenced().next().is_none() && !is_overdue {
            return None;
        }
        let is_witness = |member: &i32| {
            state.isr.contains(member)
                && !image.is_fenced(*member)
                && fenced().all(|other| has_outlived(*member, other))
        };
        let witness = state.replicas.iter().copied().filter(is_witness).min_by_key(|it| image.is_demoted(*it));
        if witness.is_none() && has_pending_removal(&image, state) {
            pending.extend(fenced());
        }
        let Some(witness) = witness else { return is_overdue.then(change) };
        let change = change().remove_fenced(witness);
        // A stopping broker that still leads has not handed over, so its followers may differ. After a crash, the
        // comparison would delay every failover.
        Some(if is_stopping(state.leader) { change.force_election(witness, |_| true) } else { change })
    });
    let changes = changes.await;
    context.add_elections(changes, ForcedElectionReason::Shutdown, |before| {
        is_stopping(before.leader) && image.is_handover_due(before)
    });
    pending
}

/// Unfences brokers, and elects them in leaderless partitions where they are in the ISR or ELR.
///
/// A fenced broker that still shares an ISR with an unfenced broker must be removed from that ISR before it can be
/// unfenced. Returns all brokers that stay fenced for this reason. See rule R23 in `engine/docs/replication.md`.
pub(super) async fn unfence(context: &mut Context<'_>, brokers: &BTreeSet<i32>) -> BTreeSet<i32> {
    let pending = pending(context, context.image).await;
    let is_due = |id: &&i32| context.image.brokers.contains_key(id) && context.image.is_fenced(**id);
    let returning: Vec<_> = brokers.difference(&pending).filter(is_due).map(|id| (*id, None)).collect();
    let image = set_fences(context, &returning);
    let is_returning = |member: &i32| returning.contains(&(*member, None));
    let changes = change_partitions(context, &image, image.topics.values(), |_, state, change| {
        if !state.is_restored() {
            state.electable().find(is_returning)?;
        }
        let member = state.replicas.iter().copied().find(|member| state.isr.contains(member) && is_returning(member));
        Some(member.into_iter().fold(change(), PartitionChange::remove_fenced))
    });
    let changes = changes.await;
    context.records.extend(changes);
    pending
}

/// Emits a metadata record that fences or unfences each broker in `fences`. A reason of `None` unfences the broker.
/// Returns the metadata image with those records applied.
fn set_fences(context: &mut Context<'_>, fences: &[(i32, Option<FenceReason>)]) -> MetadataImage {
    let mut image = context.image.clone();
    for &(id, fence) in fences {
        let before = image.brokers[&id].status;
        let survived_connection_refused =
            before.survived_connection_refused || (before.fence, fence) == (Some(FenceReason::ConnectionRefused), None);
        if survived_connection_refused && !before.survived_connection_refused {
            tracing::warn!(
                "broker {id} was fenced as crashed because connections to it were refused, but it is still running; \
                 check firewall rules. Until it restarts, a real crash is detected only after \
                 broker.session.timeout.ms"
            );
        }
        let record = MetadataRecord::BrokerStatus { id, status: BrokerStatus { fence, survived_connection_refused } };
        image.apply(&record).expect("a broker must be registered before it is fenced or unfenced");
        context.records.push(record);
    }
    image
}

/// Returns the fenced brokers that are waiting to be removed from some ISR. These are the ones that still share an ISR
/// with an unfenced broker, and those that still lead a partition.
async fn pending(context: &Context<'_>, image: &MetadataImage) -> BTreeSet<i32> {
    let mut pending = BTreeSet::new();
    for topic in image.topics.values() {
        context.yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
        let members =
            topic.partitions.iter().filter(|state| has_pending_removal(image, state)).flat_map(|state| &state.isr);
        let leaders = topic.partitions.iter().map(|state| &state.leader).filter(|leader| **leader != NO_LEADER);
        pending.extend(members.chain(leaders).filter(|member| image.is_fenced(**member)));
    }
    pending
}

/// Lets `decide` change each partition of `topics`, and returns a metadata record for each partition that changed. Stops
/// when the entry has no space left, which makes the whole request continue in the next entry.
///
/// `decide` receives the partition's id, its current state, and a function that creates a builder for its next state.
/// It returns the builder, or `None` to leave the partition as it is.
pub(super) async fn change_partitions<'i>(
    context: &Context<'_>,
    image: &'i MetadataImage,
    topics: impl IntoIterator<Item = &'i Arc<Topic>>,
    mut decide: impl FnMut(PartitionId, &'i PartitionState, &dyn Fn() -> PartitionChange<'i>) -> Option<PartitionChange<'i>>,
) -> Vec<MetadataRecord> {
    let mut records = Vec::new();
    for topic in topics.into_iter().take_while(|_| !context.space.has_overflowed()) {
        let (topic_id, min, before) = (topic.id, image.min_insync_replicas(topic), records.len());
        for (partition, state) in (0..).zip(&topic.partitions) {
            let change =
                decide(PartitionId { topic_id, partition }, state, &|| PartitionChange::new(image, state, min));
            let Some(state) = change.and_then(PartitionChange::build) else { continue };
            if !context.space.take(&state) {
                break;
            }
            records.push(MetadataRecord::Partition { topic_id, partition, state });
        }
        context.yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST + records.len() - before).await;
    }
    records
}
