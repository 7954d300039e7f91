//! A stopping broker's notices to the other replicas of its partitions (stopping G5 and G6). They travel over the links
//! between shards, so they need no quorum.
//!
//! One shard sends the notices of the whole broker, and the receiving shard passes them on. A notice from each shard to
//! each shard would open thousands of links on large machines.
//!
//! A leader answers at once. The broker repeats a notice until it is confirmed, and so also reaches a new leader.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_metadata::partitions::PartitionState;
use engine_replication::BrokerIncarnation;
use engine_replication::message::StopStep;
use engine_runtime::io::YieldBudget;
use engine_runtime::link::frame::Sender;

use super::dependencies::Dependencies;
use super::local::LocalReplicas;
use crate::log::PartitionId;
use crate::shard::context::ShardContext;
use crate::shard::context::upcalls::{RequestRouter, Upcall};
use crate::shard::message::{Reply, Request, StopNotice};

/// The delay before a notice is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// The time after which a broker that has not answered is left alone. It is down or cut off.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time for one step.
pub const STOP_NOTICE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends this broker's notices, and handles those of other brokers.
pub(super) struct StopNotices {
    context: Rc<ShardContext>,
    router: Upcall<dyn RequestRouter>,
    own: Sender,
    replicas: Rc<LocalReplicas>,
}

impl StopNotices {
    pub(super) fn new(dependencies: &Dependencies<'_>, own: Sender, replicas: &Rc<LocalReplicas>) -> StopNotices {
        let context = dependencies.context.clone();
        StopNotices { context, router: dependencies.router.clone(), own, replicas: replicas.clone() }
    }

    /// Returns the brokers that get the notice for a partition: all running replicas, because each may lead next.
    fn recipients<'a>(&self, image: &'a MetadataImage, state: &'a PartitionState) -> impl Iterator<Item = i32> + 'a {
        let own = self.own.node_id;
        let replicas = if state.replicas.contains(&own) { &state.replicas[..] } else { &[] };
        replicas.iter().copied().filter(move |it| *it != own && !image.is_fenced(*it))
    }

    /// Implements [`super::Replication::notify_leaders`].
    pub(super) async fn send(&self, step: StopStep) -> usize {
        let io = &self.context.io;
        let deadline = io.now() + STOP_NOTICE_TIMEOUT;
        let yield_budget = YieldBudget::new(io);
        // The partitions that are done with a recipient, each with the leader epoch at that time.
        let mut done = BTreeSet::new();
        let mut silent = BTreeSet::new();
        loop {
            let image = self.context.image();
            let mut unconfirmed = 0;
            let mut due = BTreeMap::<i32, Vec<(PartitionId, &PartitionState)>>::new();
            for topic in image.topics.values() {
                for (partition, state) in (0..).zip(&topic.partitions) {
                    yield_budget.spend(1).await;
                    let id = PartitionId { topic_id: topic.id, partition };
                    for broker in
                        self.recipients(&image, state).filter(|it| !done.contains(&(id, state.leader_epoch, *it)))
                    {
                        unconfirmed += usize::from(broker == state.leader && state.isr.contains(&self.own.node_id));
                        due.entry(broker).or_default().push((id, state));
                    }
                }
            }
            due.retain(|broker, _| !silent.contains(broker));
            if due.is_empty() || io.now() >= deadline {
                return unconfirmed;
            }
            let replies = Vec::from_iter(due.iter().map(|(broker, states)| {
                let partitions = states.iter().map(|(id, _)| *id).collect();
                let notice =
                    StopNotice { broker: self.own.node_id, incarnation: self.own.incarnation, step, partitions };
                self.router.get().route_to_broker(*broker, states[0].0, Request::FollowerStops(notice))
            }));
            let answer_deadline = io.now() + ANSWER_TIMEOUT;
            let mut must_repeat = false;
            for ((broker, states), reply) in due.into_iter().zip(replies) {
                let Some(Some(Reply::FollowerStops(unconfirmed))) = io.timeout_at(answer_deadline, reply).await else {
                    silent.insert(broker);
                    continue;
                };
                let unconfirmed = BTreeSet::from_iter(unconfirmed);
                for (id, state) in states {
                    if broker == state.leader && unconfirmed.contains(&id) {
                        must_repeat = true;
                    } else {
                        done.insert((id, state.leader_epoch, broker));
                    }
                }
            }
            if must_repeat {
                io.sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Implements [`super::Replication::on_stop_notice`].
    pub(super) async fn receive(&self, notice: StopNotice) -> Vec<PartitionId> {
        let StopNotice { broker, incarnation, step, partitions } = notice;
        let image = self.context.image();
        let yield_budget = YieldBudget::new(&self.context.io);
        let mut unconfirmed = Vec::new();
        let mut by_shard = BTreeMap::<usize, Vec<PartitionId>>::new();
        for id in partitions {
            yield_budget.spend(1).await;
            // A slot never changes, so no notice is passed on twice.
            let slot = image.partition(id.topic_id, id.partition).and_then(|state| state.slot(self.own.node_id));
            let shard = slot.map_or(self.context.number, |slot| slot as usize % self.context.shards);
            if shard != self.context.number {
                by_shard.entry(shard).or_default().push(id);
                continue;
            }
            let from = BrokerIncarnation { broker, incarnation };
            let now = self.context.io.now();
            let is_confirmed = self.replicas.with_replica(id, |it, log| it.on_stop_notice(now, from, step, log));
            if is_confirmed != Some(true) {
                unconfirmed.push(id);
            }
        }
        let replies = Vec::from_iter(by_shard.iter().map(|(shard, partitions)| {
            let notice = StopNotice { broker, incarnation, step, partitions: partitions.clone() };
            self.router.get().route_to_shard(*shard, Request::FollowerStops(notice))
        }));
        for (partitions, reply) in by_shard.values().zip(replies) {
            match reply.await {
                Some(Reply::FollowerStops(ids)) => unconfirmed.extend(ids),
                _ => unconfirmed.extend(partitions),
            }
        }
        unconfirmed
    }
}
