//! A stopping broker's notices to the leaders of its replicas (stopping G5 and G6). They travel over the links between
//! the shards, so they need no quorum.
//!
//! A leader answers at once. The broker repeats a notice until it is confirmed, and so also reaches a new leader.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::metadata::partitions::NO_LEADER;
use engine_replication::replication::message::StopStep;
use engine_runtime::io::YieldBudget;
use engine_runtime::link::frame::Sender;

use super::outgoing::LinkConnector;
use crate::log::PartitionId;
use crate::shard::context::ShardContext;
use crate::shard::message::{Reply, Request, StopNotice};

/// The delay before a notice is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// The time after which a leader that has not answered is left alone. It is down or cut off.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time for one step.
pub const STOP_NOTICE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends the notice of `step` for each partition that this shard follows, and waits for the confirmations. Returns the
/// number of partitions without one, among those that have the broker in their ISR.
pub(super) async fn notify_leaders(
    context: &ShardContext,
    connector: &Rc<LinkConnector>,
    own: Sender,
    step: StopStep,
) -> usize {
    let io = &context.io;
    let deadline = io.now() + STOP_NOTICE_TIMEOUT;
    let yield_budget = YieldBudget::new(io);
    let ids: Vec<PartitionId> = context.partitions.borrow().keys().copied().collect();
    // The leader epoch in which each partition was confirmed.
    let mut confirmed = BTreeMap::new();
    let mut silent_leaders = BTreeSet::new();
    loop {
        let image = context.image();
        let mut unconfirmed = 0;
        let mut by_shard = BTreeMap::<(i32, usize), Vec<_>>::new();
        for &id in &ids {
            yield_budget.spend(1).await;
            let Some(state) = image.partition(id.topic_id, id.partition) else { continue };
            let is_follower =
                state.replicas.contains(&own.node_id) && ![NO_LEADER, own.node_id].contains(&state.leader);
            if !is_follower || confirmed.get(&id) == Some(&state.leader_epoch) {
                continue;
            }
            unconfirmed += usize::from(state.isr.contains(&own.node_id));
            if let Some(leader) = image.brokers.get(&state.leader).filter(|it| !silent_leaders.contains(&it.id)) {
                by_shard
                    .entry((leader.id, state.shard_on(leader.id, leader.shards as usize)))
                    .or_default()
                    .push((id, state));
            }
        }
        if by_shard.is_empty() || io.now() >= deadline {
            return unconfirmed;
        }
        let replies = Vec::from_iter(by_shard.iter().map(|((leader, _), states)| {
            let partitions = states.iter().map(|(id, state)| (*id, state.partition_epoch)).collect();
            let notice = StopNotice { broker: own.node_id, incarnation: own.incarnation, step, partitions };
            connector.send_to_broker(*leader, states[0].0, Request::FollowerStops(notice))
        }));
        let answer_deadline = io.now() + ANSWER_TIMEOUT;
        let mut is_complete = true;
        for (((leader, _), states), reply) in by_shard.iter().zip(replies) {
            let Some(Some(Reply::FollowerStops(confirmations))) = io.timeout_at(answer_deadline, reply).await else {
                silent_leaders.insert(*leader);
                continue;
            };
            is_complete &= confirmations.iter().all(|is_confirmed| *is_confirmed);
            let done = states.iter().zip(confirmations).filter(|(_, is_confirmed)| *is_confirmed);
            confirmed.extend(done.map(|((id, state), _)| (*id, state.leader_epoch)));
        }
        if !is_complete {
            io.sleep(RETRY_DELAY).await;
        }
    }
}
