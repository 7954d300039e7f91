//! Handovers: planned changes of a partition's leader.
//!
//! The controller nominates a successor in [`PartitionState::successor`]. The leader then pauses its producers, and
//! requests the election once the ISR has all their records. `engine/docs/replication.md` has the rules H1 to H9.

use std::collections::BTreeMap;

use engine_runtime::ids::PartitionId;

use crate::Map;
use crate::degraded::BrokerCondition;
use crate::image::MetadataImage;
use crate::partitions::PartitionState;

/// An index of the partitions that have a successor, by the id of their leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Nominations(BTreeMap<i32, Map<PartitionId, ()>>);

impl Nominations {
    /// Updates the index for a change of a partition's state. `None` stands for a partition that does not exist.
    pub(super) fn replace(&mut self, id: PartitionId, before: Option<&PartitionState>, after: Option<&PartitionState>) {
        if let Some(before) = before.filter(|state| state.successor.is_some()) {
            let partitions = self.0.get_mut(&before.leader).expect("every nomination is in the index");
            partitions.remove_mut(&id);
            if partitions.is_empty() {
                self.0.remove(&before.leader);
            }
        }
        if let Some(after) = after.filter(|state| state.successor.is_some()) {
            self.0.entry(after.leader).or_default().insert_mut(id, ());
        }
    }

    /// Returns the brokers that are handing over at least one partition.
    pub fn leaders(&self) -> impl Iterator<Item = i32> {
        self.0.keys().copied()
    }

    /// Returns the partitions that `leader` is handing over.
    pub fn of(&self, leader: i32) -> impl Iterator<Item = PartitionId> {
        self.0.get(&leader).into_iter().flat_map(|partitions| partitions.keys().copied())
    }

    /// Returns the number of partitions that `leader` is handing over.
    pub fn count(&self, leader: i32) -> usize {
        self.0.get(&leader).map_or(0, Map::size)
    }
}

/// How strongly a broker should avoid leading partitions, weakest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Demotion {
    /// An ordinary broker.
    None,
    /// The controller has found the broker slow.
    Degraded,
    /// An operator has drained the broker, or is decommissioning it.
    Drained,
    /// The broker is about to stop.
    Stopping,
}

impl MetadataImage {
    /// Returns true if a broker has announced that it is about to stop, and is not fenced yet.
    pub fn has_stopping_broker(&self) -> bool {
        self.conditions.iter().any(|(id, condition)| *condition == BrokerCondition::Stopping && !self.is_fenced(*id))
    }

    /// Returns the strongest reason for which `broker` should not lead.
    pub fn demotion(&self, broker: i32) -> Demotion {
        match self.conditions.get(&broker) {
            Some(BrokerCondition::Stopping) => Demotion::Stopping,
            _ if self.operations.is_drained(broker) => Demotion::Drained,
            Some(_) => Demotion::Degraded,
            None => Demotion::None,
        }
    }

    /// Returns true if `broker` is an unfenced ISR member with a weaker demotion than `demotion`, which is the leader's.
    /// A leadership only moves towards weaker demotions, so it cannot circulate.
    pub fn can_relieve(&self, state: &PartitionState, demotion: Demotion, broker: i32) -> bool {
        state.isr.contains(&broker) && !self.is_fenced(broker) && self.demotion(broker) < demotion
    }

    /// Returns true if the partition's leader is demoted or is being removed. Any other handover can be cancelled.
    pub fn is_handover_required(&self, state: &PartitionState) -> bool {
        self.is_demoted(state.leader) || state.removing.contains(&state.leader)
    }

    /// Returns true if the partition's leader has a successor, or is demoted and can get one.
    pub fn is_handover_due(&self, state: &PartitionState) -> bool {
        let demotion = self.demotion(state.leader);
        state.successor.is_some() || state.isr.iter().any(|member| self.can_relieve(state, demotion, *member))
    }
}
