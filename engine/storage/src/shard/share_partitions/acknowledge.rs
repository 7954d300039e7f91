//! Handles share consumers (KIP-932) acknowledging, renewing or releasing the records that they acquired. The resulting
//! record states are persisted through the share coordinator.

use std::rc::Rc;

use engine_coordinator::share_state::{ShareAction, ShareReply, ShareStateError, UNKNOWN};
use engine_coordinator::sharing::partition::{AcknowledgeError, StateWrite, TOO_MANY_ENTRIES};
use engine_runtime::io::{Class, YieldBudget, local};
use engine_runtime::stats::limits::Limit;
use wire::protocol::ErrorCode;

use super::loading::to_member_error;
use super::{Shares, State};
use crate::shard::message::{PartitionId, ShareAcknowledge, SharePartitionIds, ShareRejection};

const NOT_HOSTED: ShareRejection =
    ShareRejection(ErrorCode::UnknownTopicOrPartition, "This server does not host this topic-partition.");
const NOT_LEADER: ShareRejection = ShareRejection(
    ErrorCode::NotLeaderOrFollower,
    "The share partition was unloaded while the request was in progress.",
);
const NOT_LOADED: ShareRejection = ShareRejection(
    ErrorCode::InvalidRecordState,
    "The share partition is not loaded, so none of its records are acquired.",
);
const NOT_AVAILABLE: ShareRejection =
    ShareRejection(ErrorCode::CoordinatorNotAvailable, "The share coordinator is not available.");

/// The state change from acknowledging or releasing records in one share partition. It is
/// `Ok(Some((load id, state to persist)))`, `Ok(None)` if nothing changed, or an error.
///
/// The load id changes each time the share partition is loaded into memory. It lets the writer detect that the
/// partition was reloaded after this change was made.
type Change = (PartitionId, Result<Option<(u64, StateWrite)>, ShareRejection>);

impl Shares {
    /// Applies a share consumer's acknowledgements of the records that it acquired, and waits until they are on stable
    /// storage. Returns one result per partition.
    pub async fn acknowledge_shares(self: &Rc<Self>, request: ShareAcknowledge) -> Vec<Result<(), ShareRejection>> {
        let rules = self.share_rules(&request.group).rules;
        let apply = |(id, acknowledgements): &(PartitionId, Vec<_>)| {
            let changed = self.with(*id, &request.group, |entry| match &mut entry.state {
                State::Active(machine) => {
                    let now_ms = self.context.io.now().ceil_ms();
                    let write = machine
                        .acknowledge(now_ms, &request.member, request.connection, &rules, acknowledgements)
                        .inspect_err(|error| {
                            if *error == TOO_MANY_ENTRIES {
                                self.context.io.stats().limits[Limit::SharePartitionRanges].count_reached(1);
                            }
                        })
                        .map_err(|AcknowledgeError(error, message)| ShareRejection(error, message))?;
                    // A renewed lock ends earlier than before if the lock duration has been reduced.
                    self.schedule_expiry(machine.next_deadline_ms());
                    Ok(write.map(|write| (entry.load, write)))
                }
                State::Loading | State::Failed(_) => Err(NOT_LOADED),
            });
            changed.unwrap_or(Err(NOT_HOSTED))
        };
        let changes = YieldBudget::new(&self.context.io).map(&request.parts, |part| (part.0, apply(part))).await;
        self.persist_all(&request.group, changes).await
    }

    /// Releases the records that the share consumer `member` has acquired in the partitions `targets`. With a
    /// `connection`, releases only the records acquired through it. Waits until the change is on stable storage.
    pub async fn release_shares(
        self: &Rc<Self>,
        member: &str,
        connection: Option<u64>,
        targets: SharePartitionIds,
    ) -> Vec<Result<(), ShareRejection>> {
        let rules = self.share_rules(&targets.group).rules;
        let apply = |id: PartitionId| {
            let changed = self.with(id, &targets.group, |entry| match &mut entry.state {
                State::Active(machine) => {
                    Ok(machine.release(member, connection, &rules).map(|write| (entry.load, write)))
                }
                State::Loading | State::Failed(_) => Ok(None),
            });
            changed.unwrap_or(Err(NOT_HOSTED))
        };
        let changes = YieldBudget::new(&self.context.io).map(&targets.ids, |id| (*id, apply(*id))).await;
        self.persist_all(&targets.group, changes).await
    }

    /// Drops the in-memory state of the given share partitions, so that it is reloaded on next use. Called when
    /// something other than this shard has changed their state in the share coordinator.
    pub(in crate::shard) fn invalidate_shares(&self, targets: &SharePartitionIds) {
        targets.ids.iter().for_each(|id| self.unload(*id, &targets.group));
    }

    /// Writes the share partition state `changes` to the share coordinator, all concurrently. Returns their results in
    /// order.
    async fn persist_all(self: &Rc<Self>, group: &str, changes: Vec<Change>) -> Vec<Result<(), ShareRejection>> {
        let start = |(id, change): Change| {
            change.map(|write| write.map(|(load, write)| self.start_persisting(id, group.to_owned(), load, write)))
        };
        let in_flight = YieldBudget::new(&self.context.io).map(changes, start).await;
        let mut results = Vec::with_capacity(in_flight.len());
        for result in in_flight {
            results.push(match result {
                Ok(Some(receiver)) => receiver.await.unwrap_or(Err(NOT_AVAILABLE)),
                Ok(None) => Ok(()),
                Err(rejection) => Err(rejection),
            });
        }
        results
    }

    fn start_persisting(
        self: &Rc<Self>,
        id: PartitionId,
        group: String,
        load: u64,
        write: StateWrite,
    ) -> local::Receiver<Result<(), ShareRejection>> {
        let (sender, receiver) = local::oneshot();
        let this = self.clone();
        self.context
            .io
            .spawn(Class::Foreground, async move { sender.send(this.persist(id, group, load, write).await) });
        receiver
    }

    /// Persists a change for which no client waits. A failure is logged.
    pub(super) fn persist_in_background(self: &Rc<Self>, id: PartitionId, group: String, load: u64, write: StateWrite) {
        drop(self.start_persisting(id, group, load, write));
    }

    async fn persist(
        self: Rc<Self>,
        id: PartitionId,
        group: String,
        load: u64,
        write: StateWrite,
    ) -> Result<(), ShareRejection> {
        // After a reload, the change could be written under a later leader epoch than the one in which it was made.
        if self.with(id, &group, |entry| entry.load) != Some(load) {
            return Err(NOT_LEADER);
        }
        let leader_epoch =
            self.context.partitions.borrow().get(&id).map_or(UNKNOWN, |partition| partition.leader_epoch());
        let action = || ShareAction::Write {
            state_epoch: write.state_epoch,
            leader_epoch,
            start_offset: write.start_offset,
            batches: write.batches.clone(),
            completed: Some(write.completed),
        };
        let result = match self.call_share_coordinator(id, &group, action).await {
            Ok(ShareReply::Done(result)) => {
                result.map_err(|ShareStateError(error, message)| ShareRejection(error, message))
            }
            Ok(other) => unreachable!("unexpected share coordinator reply to a write: {other:?}"),
            Err(error) => Err(ShareRejection(error, NOT_AVAILABLE.1)),
        };
        tracing::debug!(
            partition = %self.context.partition_name(id),
            group,
            leader_epoch,
            ?write,
            ?result,
            "share partition state write finished"
        );
        let applied = self.with(id, &group, |entry| {
            let State::Active(machine) = &mut entry.state else { return false };
            if entry.load != load {
                return false;
            }
            match result {
                Ok(()) => machine.on_write_succeeded(write.number),
                Err(_) => machine.on_write_failed(write.number),
            }
            let deadline_ms = machine.next_deadline_ms();
            entry.wake();
            self.schedule_expiry(deadline_ms);
            true
        });
        self.schedule_dead_letters(id, &group);
        let Err(ShareRejection(error, message)) = result else { return Ok(()) };
        tracing::warn!(
            partition = %self.context.partition_name(id),
            group,
            error = error.name(),
            "failed to persist share partition state; the affected records may be delivered again"
        );
        let is_fenced = matches!(
            error,
            ErrorCode::FencedLeaderEpoch | ErrorCode::FencedStateEpoch | ErrorCode::UnknownTopicOrPartition
        );
        if is_fenced && applied == Some(true) {
            self.unload(id, &group);
        }
        Err(ShareRejection(to_member_error(error), message))
    }
}
