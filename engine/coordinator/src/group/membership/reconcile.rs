//! Reconciliation: moves a member from its current assignment to its target assignment (KIP-848).
//!
//! - If the target removes partitions, the member is in `UnrevokedPartitions` until it reports that it no longer owns
//!   them.
//! - If the target adds partitions that other members still own, the member is then in `UnreleasedPartitions`.
//! - Once the member has its whole target, it is `Stable`.
//!
//! Invariant: a partition is added only if it is free, that is, neither assigned to nor being revoked by any member.

use super::{CurrentAssignment, MemberState, Partitions};

/// Computes a member's next assignment on the way from `current` to `target`. Returns `None` if nothing
/// changes. The result has no assignment epochs.
///
/// `owned` holds the partitions that the member reports owning, if its request lists them. `is_free` returns true for a
/// partition that no member owns.
pub(crate) fn next<K: Ord + Clone + Default>(
    current: &CurrentAssignment<K>,
    target_epoch: i32,
    target: &Partitions<K>,
    owned: Option<&Partitions<K>>,
    is_free: impl Fn(&K, i32) -> bool,
) -> Option<CurrentAssignment<K>> {
    let next = match current.state {
        MemberState::Stable if current.epoch == target_epoch => return None,
        MemberState::Stable | MemberState::UnreleasedPartitions => {
            step_towards_target(current, current.epoch, target_epoch, target, owned, is_free)
        }
        MemberState::UnrevokedPartitions => {
            let owned = owned?;
            if overlaps(&current.revoking, owned) {
                return None;
            }
            // The revoked partitions become free only when this step's record is applied.
            step_towards_target(current, current.epoch + 1, target_epoch, target, Some(owned), is_free)
        }
    };
    let same_as_before = (next.epoch, next.state, &next.assigned, &next.revoking)
        == (current.epoch, current.state, &current.assigned, &current.revoking);
    (!same_as_before).then_some(next)
}

fn step_towards_target<K: Ord + Clone + Default>(
    current: &CurrentAssignment<K>,
    epoch: i32,
    target_epoch: i32,
    target: &Partitions<K>,
    owned: Option<&Partitions<K>>,
    is_free: impl Fn(&K, i32) -> bool,
) -> CurrentAssignment<K> {
    let mut assigned = Partitions::new();
    let mut revoking = Partitions::new();
    for (topic, partitions) in &current.assigned {
        for partition in partitions {
            let keeps = contains(target, topic, *partition);
            let to = if keeps { &mut assigned } else { &mut revoking };
            to.entry(topic.clone()).or_default().insert(*partition);
        }
    }
    let step = |epoch: i32, state, assigned, revoking| {
        let previous_epoch = current.epoch;
        CurrentAssignment { epoch, previous_epoch, state, assigned, revoking, ..Default::default() }
    };
    let still_owned = owned.is_none_or(|owned| overlaps(&revoking, owned));
    if !revoking.is_empty() && still_owned {
        return step(epoch, MemberState::UnrevokedPartitions, assigned, revoking);
    }
    let mut state = MemberState::Stable;
    for (topic, partitions) in target {
        for partition in partitions {
            if contains(&assigned, topic, *partition) {
                continue;
            }
            if is_free(topic, *partition) {
                assigned.entry(topic.clone()).or_default().insert(*partition);
            } else {
                state = MemberState::UnreleasedPartitions;
            }
        }
    }
    step(target_epoch, state, assigned, Partitions::new())
}

/// Returns true if the two assignments have a partition in common.
fn overlaps<K: Ord>(some: &Partitions<K>, other: &Partitions<K>) -> bool {
    some.iter().any(|(key, partitions)| other.get(key).is_some_and(|others| !others.is_disjoint(partitions)))
}

/// Returns true if `all` has a partition.
pub(crate) fn contains<K: Ord>(all: &Partitions<K>, key: &K, partition: i32) -> bool {
    all.get(key).is_some_and(|partitions| partitions.contains(&partition))
}

/// Returns true if every partition of `some` is also in `other`.
pub(crate) fn is_subset<K: Ord>(some: &Partitions<K>, other: &Partitions<K>) -> bool {
    some.iter().all(|(topic, partitions)| other.get(topic).is_some_and(|others| partitions.is_subset(others)))
}
