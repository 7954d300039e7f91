//! Applies share group acknowledgements and releases, and persists them through the share coordinator.

use std::rc::Rc;

use super::loading::told_to_members;
use super::{Shares, State};
use crate::coordinator::share_state::{ShareAction, ShareRefusal, ShareReply, UNKNOWN};
use crate::io::{Class, Pace, local};
use crate::protocol::ErrorCode;
use crate::shard::message::{PartitionId, ShareAcknowledge, ShareRefused, SharesOf};
use crate::sharing::partition::{Refusal, Write};

const NOT_HOSTED: ShareRefused =
    ShareRefused(ErrorCode::UnknownTopicOrPartition, "This server does not host this topic-partition.");
const NOT_LEADER: ShareRefused =
    ShareRefused(ErrorCode::NotLeaderOrFollower, "The share partition was unloaded while the request was in progress.");
const NOT_LOADED: ShareRefused =
    ShareRefused(ErrorCode::InvalidRecordState, "The share partition is not loaded, so none of its records are acquired.");
const NOT_AVAILABLE: ShareRefused =
    ShareRefused(ErrorCode::CoordinatorNotAvailable, "The share coordinator is not available.");

/// A request's effect on one share partition: the load id and the state to persist, `None` if nothing changed, or an
/// error.
type Change = (PartitionId, Result<Option<(u64, Write)>, ShareRefused>);

impl Shares {
    /// Applies a member's acknowledgements and waits until they are on stable storage.
    pub(in crate::shard) async fn acknowledge_shares(
        self: &Rc<Self>,
        taken: ShareAcknowledge,
    ) -> Vec<Result<(), ShareRefused>> {
        let rules = self.share_rules(&taken.group).rules;
        let act = |(id, acknowledgements): &(PartitionId, Vec<_>)| {
            let changed = self.with(*id, &taken.group, |entry| match &mut entry.state {
                State::Active(machine) => machine
                    .acknowledge(&taken.member, &rules, acknowledgements)
                    .map_err(|Refusal(error, why)| ShareRefused(error, why))
                    .map(|write| write.map(|write| (entry.load, write))),
                State::Loading | State::Failed(_) => Err(NOT_LOADED),
            });
            changed.unwrap_or(Err(NOT_HOSTED))
        };
        let changes = Pace::new(&self.context.io).map(&taken.parts, |part| (part.0, act(part))).await;
        self.persist_all(&taken.group, changes).await
    }

    /// Releases the records that a member holds in the given share partitions, and waits until that is on stable
    /// storage.
    pub(in crate::shard) async fn release_shares(
        self: &Rc<Self>,
        member: &str,
        connection: Option<u64>,
        of: SharesOf,
    ) -> Vec<Result<(), ShareRefused>> {
        let rules = self.share_rules(&of.group).rules;
        let act = |id: PartitionId| {
            let changed = self.with(id, &of.group, |entry| match &mut entry.state {
                State::Active(machine) => {
                    Ok(machine.release(member, connection, &rules).map(|write| (entry.load, write)))
                }
                State::Loading | State::Failed(_) => Ok(None),
            });
            changed.unwrap_or(Err(NOT_HOSTED))
        };
        let changes = Pace::new(&self.context.io).map(&of.ids, |id| (*id, act(*id))).await;
        self.persist_all(&of.group, changes).await
    }

    /// Unloads share partitions whose persisted state was changed elsewhere, so that they are reloaded on next use.
    pub(in crate::shard) fn forget_shares(&self, of: &SharesOf) {
        of.ids.iter().for_each(|id| self.forget_one(*id, &of.group));
    }

    /// Persists all `changes` concurrently and returns their results in order.
    async fn persist_all(self: &Rc<Self>, group: &str, changes: Vec<Change>) -> Vec<Result<(), ShareRefused>> {
        let start = |(id, change): Change| {
            change.map(|write| write.map(|(load, write)| self.start_persisting(id, group.to_owned(), load, write)))
        };
        let under_way = Pace::new(&self.context.io).map(changes, start).await;
        let mut results = Vec::with_capacity(under_way.len());
        for result in under_way {
            results.push(match result {
                Ok(Some(receiver)) => receiver.await.unwrap_or(Err(NOT_AVAILABLE)),
                Ok(None) => Ok(()),
                Err(refused) => Err(refused),
            });
        }
        results
    }

    fn start_persisting(
        self: &Rc<Self>,
        id: PartitionId,
        group: String,
        load: u64,
        write: Write,
    ) -> local::Receiver<Result<(), ShareRefused>> {
        let (sender, receiver) = local::oneshot();
        let this = self.clone();
        self.context
            .io
            .spawn(Class::Foreground, async move { sender.send(this.persist(id, group, load, write).await) });
        receiver
    }

    pub(super) async fn persist(
        self: Rc<Self>,
        id: PartitionId,
        group: String,
        load: u64,
        write: Write,
    ) -> Result<(), ShareRefused> {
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
        };
        let result = match self.ask_share_coordinator(id, &group, action).await {
            Ok(ShareReply::Done(result)) => result.map_err(|ShareRefusal(error, why)| ShareRefused(error, why)),
            Ok(other) => unreachable!("unexpected share coordinator reply to a write: {other:?}"),
            Err(error) => Err(ShareRefused(error, NOT_AVAILABLE.1)),
        };
        tracing::debug!(partition = %id, group, leader_epoch, ?write, ?result, "share partition state write finished");
        let ended = self.with(id, &group, |entry| {
            let State::Active(machine) = &mut entry.state else { return false };
            if entry.load != load {
                return false;
            }
            match result {
                Ok(()) => machine.written(write.number),
                Err(_) => machine.failed(write.number),
            }
            let deadline_ms = machine.next_deadline_ms();
            entry.wake();
            self.expect(deadline_ms);
            true
        });
        let Err(ShareRefused(error, why)) = result else { return Ok(()) };
        tracing::warn!(partition = %id, group, error = error.name(), "failed to persist share partition state; the affected records may be delivered again");
        let is_over = matches!(
            error,
            ErrorCode::FencedLeaderEpoch | ErrorCode::FencedStateEpoch | ErrorCode::UnknownTopicOrPartition
        );
        if is_over && ended == Some(true) {
            self.forget_one(id, &group);
        }
        Err(ShareRefused(told_to_members(error), why))
    }
}
