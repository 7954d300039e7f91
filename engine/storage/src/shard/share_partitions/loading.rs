//! Loads a share partition's state from the share coordinator, and chooses a start offset if it has none.
//!
//! Invariant: the start offset is durable before the share partition serves a fetch.

use std::rc::Rc;

use engine_coordinator::share_state::{ShareAction, SharePartitionKey, ShareReply, ShareRequest};
use engine_coordinator::sharing::partition::SharePartition;
use engine_coordinator::{SHARE_TOPIC, partition_of};
use engine_metadata::configs::resource_configs::ShareOffsetReset;
use engine_runtime::io::Class;
use engine_runtime::limits::{SHARE_COORDINATOR_RETRY, SHARE_COORDINATOR_TIMEOUT};
use engine_runtime::stats::limits::Limit;
use wire::protocol::ErrorCode;

use super::{Entry, Shares, State};
use crate::shard::message::{ListOffset, PartitionId, Reply, Request};

impl Shares {
    /// Starts loading a share partition.
    ///
    /// # Errors
    /// NOT_LEADER_OR_FOLLOWER, which clients retry, if there is no memory for it.
    pub(super) fn load_share(self: &Rc<Self>, id: PartitionId, group: &str) -> Result<(), ErrorCode> {
        if !self.holds_less_than_part(2) || !self.context.memory_budget.admits_state() {
            self.context.io.stats().limits[Limit::GroupBytes].count_reached(1);
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        let load = self.last_load.get() + 1;
        self.last_load.set(load);
        let mut entry = Entry {
            load,
            state: State::Loading,
            watchers: Default::default(),
            last_used: self.context.io.now(),
            corruption: None,
            charged_bytes: 0,
            dead_letters: None,
        };
        let bytes = entry.memory_bytes(group);
        self.charge(&mut entry, bytes);
        let previous = self.entries.borrow_mut().entry(id).or_default().insert(group.to_owned(), Box::new(entry));
        assert!(
            previous.is_none(),
            "{}: a load must not replace an existing share partition",
            self.context.partition_name(id)
        );
        let (this, group) = (self.clone(), group.to_owned());
        self.context.io.spawn(Class::Foreground, async move {
            let state = match this.read_share_state(id, &group).await {
                Ok(machine) => State::Active(machine),
                Err(error) => {
                    // Debug level only: any member can cause this for thousands of partitions, and it receives the
                    // error.
                    tracing::debug!(
                        partition = %this.context.partition_name(id),
                        group,
                        error = error.name(),
                        "failed to load share partition"
                    );
                    State::Failed(to_member_error(error))
                }
            };
            this.with(id, &group, |entry| {
                if entry.load == load {
                    assert!(
                        matches!(entry.state, State::Loading),
                        "{}: a share partition load must complete only once",
                        this.context.partition_name(id)
                    );
                    entry.state = state;
                    entry.wake();
                }
            });
            this.schedule_dead_letters(id, &group);
        });
        Ok(())
    }

    async fn read_share_state(self: &Rc<Self>, id: PartitionId, group: &str) -> Result<SharePartition, ErrorCode> {
        let missing = || match self.context.image().has_partition(id.topic_id, id.partition) {
            true => ErrorCode::NotLeaderOrFollower,
            false => ErrorCode::UnknownTopicOrPartition,
        };
        let leader_epoch = self.context.partitions.borrow().get(&id).ok_or_else(missing)?.leader_epoch();
        let read = match self.call_share_coordinator(id, group, || ShareAction::Read { leader_epoch }).await? {
            ShareReply::Read(result) => result.map_err(|rejection| rejection.0)?,
            other => unreachable!("unexpected share coordinator reply to a read: {other:?}"),
        };
        tracing::debug!(
            partition = %self.context.partition_name(id),
            group,
            leader_epoch,
            ?read,
            "read share partition state"
        );
        if read.start_offset >= 0 {
            return Ok(SharePartition::load(read.state_epoch, read.start_offset, &read.batches));
        }
        let start_offset = self.first_share_offset(id, group).await?;
        let machine = SharePartition::load(read.state_epoch, start_offset, &read.batches);
        if planted!(ShareStartOnlyInMemory) {
            return Ok(machine);
        }
        let state_epoch = read.state_epoch;
        let write =
            || ShareAction::Write { state_epoch, leader_epoch, start_offset, batches: Vec::new(), completed: Some(0) };
        match self.call_share_coordinator(id, group, write).await? {
            ShareReply::Done(result) => result.map(|()| machine).map_err(|rejection| rejection.0),
            other => unreachable!("unexpected share coordinator reply to a write: {other:?}"),
        }
    }

    /// Returns the start offset for a group that has none yet, according to `share.auto.offset.reset`.
    async fn first_share_offset(self: &Rc<Self>, id: PartitionId, group: &str) -> Result<i64, ErrorCode> {
        let list = async |timestamp| {
            let part =
                ListOffset { id, current_leader_epoch: -1, timestamp, read_committed: false, allow_follower: false };
            let until = self.context.io.now() + SHARE_COORDINATOR_TIMEOUT;
            let mut listed = self.fetcher.list_offset(&part).await;
            // This error can last for a whole outage, and members repeat a failed fetch at once.
            while listed.error == ErrorCode::OffsetNotAvailable && self.context.io.now() < until {
                self.context.io.sleep(SHARE_COORDINATOR_RETRY).await;
                listed = self.fetcher.list_offset(&part).await;
            }
            if listed.error.is_error() { Err(listed.error) } else { Ok(listed.offset) }
        };
        match ShareOffsetReset::of(&self.context.image(), group) {
            ShareOffsetReset::Latest => list(-1).await,
            ShareOffsetReset::Earliest => list(-2).await,
            ShareOffsetReset::ByDuration(ms) => {
                // The end is read first, so that records that arrive during the search are not skipped.
                let end = list(-1).await?;
                let timestamp = self.context.io.wall_clock_ms().saturating_sub(ms).max(0);
                loop {
                    match list(timestamp).await {
                        // The search outlasts an outage of the store, so that the timestamp stays the same.
                        Err(ErrorCode::RequestTimedOut) if !self.context.is_shutting_down() => {}
                        found => return found.map(|offset| if offset < 0 { end } else { offset }),
                    }
                }
            }
        }
    }

    /// Sends a request to a share partition's coordinator, retrying retriable errors until a timeout.
    pub(super) async fn call_share_coordinator(
        self: &Rc<Self>,
        id: PartitionId,
        group: &str,
        action: impl Fn() -> ShareAction,
    ) -> Result<ShareReply, ErrorCode> {
        let key = SharePartitionKey { group: group.into(), topic_id: id.topic_id, partition: id.partition };
        let until = self.context.io.now() + SHARE_COORDINATOR_TIMEOUT;
        loop {
            let error = match self.call_share_coordinator_once(&key, action()).await {
                Err(error) if error.retriable() && self.context.io.now() < until => error,
                result => return result,
            };
            tracing::debug!(
                partition = %self.context.partition_name(id),
                group,
                error = error.name(),
                "retrying share coordinator request"
            );
            self.context.io.sleep(SHARE_COORDINATOR_RETRY).await;
        }
    }

    async fn call_share_coordinator_once(
        self: &Rc<Self>,
        key: &SharePartitionKey,
        action: ShareAction,
    ) -> Result<ShareReply, ErrorCode> {
        let image = self.context.image.borrow().clone();
        let topic = image.topic(SHARE_TOPIC).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        let partition = partition_of(&key.coordinator_key(), topic.partitions.len());
        let at = PartitionId { topic_id: topic.id, partition };
        let request = engine_coordinator::Request::Share(ShareRequest { key: key.clone(), action });
        match self.router.get().route_to_leader(at, Request::Coordinate(at, request)).await {
            Some(Reply::Coordinate(engine_coordinator::Reply::Share(reply))) => Ok(reply),
            Some(Reply::Coordinate(engine_coordinator::Reply::Rejected(error))) => Err(error),
            _ => Err(ErrorCode::CoordinatorNotAvailable),
        }
    }
}

/// Maps an error from the share coordinator or the log to the error returned to share group members.
pub(super) fn to_member_error(error: ErrorCode) -> ErrorCode {
    match error {
        ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable | ErrorCode::CoordinatorLoadInProgress => {
            ErrorCode::CoordinatorNotAvailable
        }
        ErrorCode::GroupIdNotFound | ErrorCode::UnknownTopicOrPartition => error,
        ErrorCode::FencedLeaderEpoch | ErrorCode::FencedStateEpoch => ErrorCode::NotLeaderOrFollower,
        // The lookup of the start offset has failed, for example during a change of the leader.
        _ if error.retriable() => ErrorCode::NotLeaderOrFollower,
        _ => ErrorCode::UnknownServerError,
    }
}
