//! The coordinators' limits: the memory reserve for existing clients, and the metrics for memory and group sizes.

use std::cell::Cell;

use engine_coordinator::{CoordinatorKind, Reply, StateMachine, Step};
use engine_runtime::limits::MAX_GROUP_MEMBERS;
use engine_runtime::memory::{Class, MemoryBudget, Reservation};
use engine_runtime::stats::limits::Limit;
use wire::protocol::ErrorCode;

use super::{Coordinators, SlotState, class_of};

/// The limits on the size of a group, each with its broker config.
const MEMBER_LIMITS: [(Limit, &str); 4] = [
    (Limit::ClassicGroupMembers, "group.max.size"),
    (Limit::ConsumerGroupMembers, "group.consumer.max.size"),
    (Limit::ShareGroupMembers, "group.share.max.size"),
    (Limit::StreamsGroupMembers, "group.streams.max.size"),
];

/// The reserve for existing clients is the memory limit divided by this number.
const EXISTING_RESERVE_DIVISOR: usize = 16;

/// The memory that only existing groups and transactional ids may use, so that new ones cannot starve them. Groups and
/// transactions each have a reserve.
///
/// Only the growth of existing clients uses up a reserve. A core can pass its limit in other ways: it loads the
/// coordinators of a failed broker, or new partitions lower the limit. The reserve then lies beyond the limit.
pub(super) struct ExistingClientReserve {
    budget: MemoryBudget,
    /// The bytes taken from the reserves of groups and of transactions.
    used: [Cell<usize>; 2],
}

impl ExistingClientReserve {
    pub(super) fn new(budget: &MemoryBudget) -> ExistingClientReserve {
        ExistingClientReserve { budget: budget.clone(), used: Default::default() }
    }

    /// Returns the size of the reserve in bytes.
    pub(super) fn size(&self, class: Class) -> usize {
        self.budget.limit(class) / EXISTING_RESERVE_DIVISOR
    }

    /// Returns the bytes by which existing clients may still grow.
    pub(super) fn memory_left(&self, class: Class) -> usize {
        self.budget.available(class).max(self.size(class).saturating_sub(self.used(class).get()))
    }

    /// Resizes a coordinator's `reservation` to `bytes` after it has handled a request or a timer.
    pub(super) fn resize(&self, reservation: &mut Reservation, bytes: usize) {
        let (class, before) = (reservation.class(), reservation.bytes());
        reservation.force_resize(bytes);
        let shortfall = self.size(class).saturating_sub(self.budget.available(class));
        self.used(class).update(|used| (used + bytes).saturating_sub(before).min(shortfall));
    }

    fn used(&self, class: Class) -> &Cell<usize> {
        &self.used[usize::from(class == Class::Transactions)]
    }
}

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
            let max_size = usize::try_from(values.number(config)).unwrap_or(0).min(MAX_GROUP_MEMBERS);
            limits[limit].sample_largest(of_slots.max(), max_size);
        }
    }
}
