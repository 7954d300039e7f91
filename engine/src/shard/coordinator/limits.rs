//! Publishes the use of the coordinators' limits: their memory and the sizes of groups.

use super::{Coordinators, EXISTING_RESERVE_DIVISOR, SlotState, class_of};
use crate::coordinator::{CoordinatorKind, Reply, StateMachine, Step};
use crate::protocol::ErrorCode;
use crate::stats::limits::Limit;

/// The limits on the size of a group, each with its broker config.
const MEMBER_LIMITS: [(Limit, &str); 3] = [
    (Limit::ClassicGroupMembers, "group.max.size"),
    (Limit::ConsumerGroupMembers, "group.consumer.max.size"),
    (Limit::ShareGroupMembers, "group.share.max.size"),
];

fn memory_limit_of(kind: CoordinatorKind) -> Limit {
    match kind {
        CoordinatorKind::Group | CoordinatorKind::Share => Limit::GroupBytes,
        CoordinatorKind::Transaction => Limit::TransactionalIdBytes,
    }
}

impl Coordinators {
    /// Counts the limit that made a coordinator reject a request in `step`, if any. A loaded coordinator returns
    /// COORDINATOR_LOAD_IN_PROGRESS only if it is out of memory.
    pub(super) fn count_reached_limit(&self, kind: CoordinatorKind, step: &Step) {
        let is_out_of_memory = step
            .replies
            .iter()
            .any(|(_, reply)| matches!(reply, Reply::Rejected(ErrorCode::CoordinatorLoadInProgress)));
        if let Some(limit) = step.reached_limit.or(is_out_of_memory.then(|| memory_limit_of(kind))) {
            self.context.io.stats().limits[limit].count_reached(1);
        }
    }

    /// Samples the limits. The capacity of the memory excludes the reserve for existing clients.
    pub(in crate::shard) fn sample_limits(&self) {
        let (limits, budget) = (&self.context.io.stats().limits, &self.context.memory_budget);
        for kind in [CoordinatorKind::Group, CoordinatorKind::Transaction] {
            let (used, bytes) = (budget.used(class_of(kind)), budget.limit(class_of(kind)));
            limits[memory_limit_of(kind)].sample(used, bytes - bytes / EXISTING_RESERVE_DIVISOR);
        }
        let (slots, image) = (self.slots.borrow(), self.context.image());
        let values = image.broker_values(&self.context.settings);
        for (limit, config) in MEMBER_LIMITS {
            let of_slots = slots.values().filter_map(|slot| match &slot.state {
                SlotState::Active(StateMachine::Group(groups)) => groups.largest_group(limit),
                _ => None,
            });
            limits[limit].sample_largest(of_slots.max(), usize::try_from(values.number(config)).unwrap_or(0));
        }
    }
}
