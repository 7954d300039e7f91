//! Gets the offsets of a group's new [baselines](engine_coordinator::group::baselines) from the partition
//! leaders.
//!
//! The responses to the subscription or commit wait for that. A record that is sent after such a response therefore
//! lies above the baseline.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use engine_coordinator::Step;
use engine_coordinator::group::GroupRequest;
use engine_coordinator::group::baselines::{BaselineOffsets, NewBaselines};
use engine_runtime::io::{Class, local};
use engine_runtime::memory::Class as Memory;

use super::Coordinators;
use crate::shard::message::reply::ReplyTo;
use crate::shard::message::{LagOrigin, PartitionId};

/// How long the responses wait for the leaders, and then for the offsets to be stored.
const MAX_DELAY: Duration = Duration::from_millis(500);
/// Memory for asking the leader of one partition, in bytes.
const PARTITION_BYTES: usize = 200;

impl Coordinators {
    /// Starts getting the offsets of the baselines that `step` has created, and delays its responses meanwhile.
    pub(super) fn complete_baselines(self: &Rc<Self>, id: PartitionId, step: &mut Step) {
        let baselines = std::mem::take(&mut step.new_baselines);
        if baselines.is_empty() {
            return;
        }
        let mut delayed = Vec::new();
        if let Some(slot) = self.slots.borrow_mut().get_mut(&id) {
            for (ticket, _) in &step.replies {
                let Some(reply_to) = slot.tickets.get_mut(ticket) else { continue };
                let (sender, receiver) = local::oneshot();
                delayed.push((receiver, std::mem::replace(reply_to, ReplyTo::Local(sender))));
            }
        }
        let this = self.clone();
        self.context.io.spawn(Class::Foreground, async move {
            let request = GroupRequest::SetBaselines(this.find_log_ends(baselines).await);
            let (sender, stored) = local::oneshot();
            this.request(id, engine_coordinator::Request::Group(request), None, ReplyTo::Local(sender));
            this.context.io.timeout(MAX_DELAY, stored).await;
            for (receiver, reply_to) in delayed {
                if let Some(reply) = receiver.await {
                    reply_to.send(reply);
                }
            }
        });
    }

    /// Returns the high watermarks of the partitions whose leaders respond in time. Returns none if the memory for the
    /// requests is not available.
    async fn find_log_ends(&self, baselines: Vec<NewBaselines>) -> Vec<BaselineOffsets> {
        let partitions: usize = baselines.iter().map(|it| it.topic.partitions as usize).sum();
        let Some(_reservation) = self.context.memory_budget.try_reserve(Memory::Groups, partitions * PARTITION_BYTES)
        else {
            return Vec::new();
        };
        let mut origins = Vec::new();
        for topic in baselines.iter().map(|it| it.topic) {
            let ids = (0..topic.partitions).map(|partition| PartitionId { topic_id: topic.id, partition });
            origins.extend(ids.map(|id| (id, LagOrigin::Offset(i64::MAX))));
        }
        let until = self.context.io.now() + MAX_DELAY;
        let mut lags = self.lag.ask_leaders(&origins, until, &mut BTreeSet::new()).await.into_iter();
        let complete = |NewBaselines { group, topic, time_ms }| {
            let ends = (0..topic.partitions).zip(&mut lags).filter_map(|(index, lag)| Some((index, lag.ok()?.end)));
            BaselineOffsets { group, topic_id: topic.id, time_ms, offsets: ends.collect() }
        };
        baselines.into_iter().map(complete).collect()
    }
}
