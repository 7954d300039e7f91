//! Degraded brokers: those that keep copying their partitions, but that commits should not wait for.
//!
//! A degraded broker leads no partition that another replica can lead. It stays out of every ISR that can spare it
//! (replication R27).

use engine_runtime::link::field::variants;
pub use engine_runtime::stats::health::SlowCause;

use crate::image::MetadataImage;
use crate::partitions::PartitionState;

/// The dynamic setting that lets the controller degrade a slow broker.
pub const AUTO_DEGRADE: &str = "auto.broker.degrade.enable";
/// No ISR shrinks below this size for the sake of latency, whatever its minimum.
pub const MIN_COPIES: usize = 2;

/// A state of a running broker that affects which ISRs it or other brokers belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokerCondition {
    /// The controller has degraded the broker. The broker's next registration ends this.
    Slow(SlowCause),
    /// An operator has degraded the broker with `node drain --leave-isr`. This lasts as long as the drain.
    LeavesIsr,
    /// The broker is about to stop. It hands over its leaderships, and waits for a degraded broker to rejoin the ISRs.
    /// Its next registration ends this.
    Stopping,
}
variants!(BrokerCondition { 1 => Slow(cause), 2 => LeavesIsr, 3 => Stopping });

impl MetadataImage {
    /// Returns true if the controller or an operator has degraded `broker`.
    pub fn is_degraded(&self, broker: i32) -> bool {
        self.conditions.get(&broker).is_some_and(|condition| *condition != BrokerCondition::Stopping)
    }

    /// Returns true if `broker` should lead only where no other replica can: it is drained, degraded or about to stop.
    pub fn is_demoted(&self, broker: i32) -> bool {
        self.conditions.contains_key(&broker) || self.operations.is_drained(broker)
    }

    /// Returns true if the ISR of `state` can count on `broker`: it is neither fenced, drained nor about to stop. A
    /// replica that a reassignment is adding does not count, because it may only replace another member.
    pub fn is_staying(&self, state: &PartitionState, broker: i32) -> bool {
        let is_stopping = self.conditions.get(&broker) == Some(&BrokerCondition::Stopping);
        !is_stopping
            && !self.is_fenced(broker)
            && !self.operations.is_drained(broker)
            && !state.adding.contains(&broker)
    }

    /// Returns true if `broker` is degraded, and no reassignment waits for it to join the ISR of `state`.
    pub fn is_unwanted_in_isr(&self, state: &PartitionState, broker: i32) -> bool {
        self.is_degraded(broker) && !state.adding.contains(&broker) && state.removing.len() <= state.adding.len()
    }

    /// Returns true if `broker` belongs outside the ISR of `state` because it is degraded. That needs as many other
    /// members that are staying as the minimum ISR size, and at least [`MIN_COPIES`].
    pub fn is_excluded_from_isr(&self, state: &PartitionState, min_isr: Option<usize>, broker: i32) -> bool {
        let others = state.isr.iter().filter(|member| **member != broker && self.is_staying(state, **member));
        self.is_unwanted_in_isr(state, broker) && others.count() >= state.effective_min_isr(min_isr).max(MIN_COPIES)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_moving_replica_counts_as_one_copy() {
        let mut image = MetadataImage::default();
        image.brokers.extend((1..=3).map(|id| (id, Arc::default())));
        image.conditions.insert(1, BrokerCondition::Slow(SlowCause::Disk));
        let state = PartitionState::new(vec![1, 2, 3], vec![3, 2, 1]);
        assert!(image.is_excluded_from_isr(&state, Some(1), 1));
        let moving = PartitionState { adding: vec![2], removing: vec![3], ..state };
        assert!(!image.is_excluded_from_isr(&moving, Some(1), 1));
    }
}
