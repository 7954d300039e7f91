//! Limits the number and the duration of handovers (handover H7).
//!
//! A leader shows that it works with each ISR change of a partition that has a successor: the final request, a shrink,
//! or a repetition of the ISR while it waits for its followers. The timer belongs to the leader's broker and not to a
//! partition, because the partitions share that broker's links, and one may have to wait for the others.

use std::collections::BTreeMap;
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_metadata::partitions::IsrChange;
use engine_runtime::ids::PartitionId;
use engine_runtime::io::Instant;
use engine_runtime::stats::ForcedElectionReason;

use super::Context;
use super::brokers::change_partitions;
use super::operations::steps;

/// The controller starts no further handover of a leader that has this many. Those of an operator's elections and of
/// reassignments count, but always start.
pub(super) const MAX_NOMINATIONS_PER_LEADER: usize = 1_000;
/// The time without an ISR change after which the controller ends the handovers of a broker.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// The number of elections that have replaced a running leader without its request, by that leader and the reason.
pub type ForcedElections = BTreeMap<(i32, ForcedElectionReason), u64>;

/// Counts the nominations of one scan of the partitions against [`MAX_NOMINATIONS_PER_LEADER`].
#[derive(Default)]
pub(super) struct NominationLimit(BTreeMap<i32, usize>);

impl NominationLimit {
    /// Counts one more nomination for `leader`. Returns false if that exceeds the limit.
    pub(super) fn admit(&mut self, image: &MetadataImage, leader: i32) -> bool {
        let open = self.0.entry(leader).or_insert_with(|| image.nominations.count(leader));
        *open += 1;
        *open <= MAX_NOMINATIONS_PER_LEADER
    }
}

/// The active controller's record of when each broker with handovers last changed an ISR.
#[derive(Default)]
pub(crate) struct HandoverTimers(BTreeMap<i32, Timer>);

struct Timer {
    since: Instant,
    /// The number of required handovers at the last poll.
    required: usize,
}

impl HandoverTimers {
    /// Restarts the timer of a leader for an accepted `change`. `image` is the metadata before that change.
    pub(crate) fn on_isr_change(&mut self, image: &MetadataImage, id: PartitionId, change: &IsrChange) {
        if image.partition(id.topic_id, id.partition).is_some_and(|state| state.successor.is_some()) {
            self.0.remove(&change.leader);
        }
    }

    /// Starts and stops the timers according to `image`. Returns a broker whose timer has expired, if any.
    pub(crate) fn poll(&mut self, now: Instant, image: &MetadataImage) -> Option<i32> {
        self.0.retain(|leader, _| image.nominations.count(*leader) > 0);
        for leader in image.nominations.leaders() {
            let states = image.nominations.of(leader).filter_map(|id| image.partition(id.topic_id, id.partition));
            let required = states.filter(|state| image.is_handover_required(state)).count();
            let timer = self.0.entry(leader).or_insert(Timer { since: now, required });
            // A handover that can be forced gets the whole timeout, however long others have been waiting.
            if required > std::mem::replace(&mut timer.required, required) {
                timer.since = now;
            }
        }
        self.0.iter().find(|(_, timer)| now.since(timer.since) >= HANDOVER_TIMEOUT).map(|(leader, _)| *leader)
    }
}

/// Ends the handovers of `leader`, which is silent: it hangs, or cannot reach the controller.
///
/// If the broker is demoted, all its leaderships move, including those that the limit has kept from a nomination.
/// Otherwise only a reassignment that removes the leader justifies a loss. A preferred election is cancelled, and so is
/// the move of a rebalance.
pub(super) async fn expire(context: &mut Context<'_>, leader: i32) {
    let image = context.image;
    let is_demoted = image.is_demoted(leader);
    let mut reverted = Vec::new();
    if !is_demoted {
        reverted.extend(image.nominations.of(leader).filter(|id| steps::revert_balancing_move(context, *id)));
    }
    let mut successors = steps::Successors::count(context).await;
    // The nominations end last, so that the timer stays expired while the change takes several entries.
    for is_nominated in [false, true] {
        let changes = change_partitions(context, image, image.topics.values(), |id, state, change| {
            if state.leader != leader || state.successor.is_some() != is_nominated || reverted.contains(&id) {
                return None;
            }
            let must_move = image.is_handover_required(state);
            match state.successor {
                None => {
                    let member = successors.choose(image, state, image.demotion(leader), |_| true)?;
                    Some(change().force_election(member, |_| true))
                }
                Some(member) if must_move && !image.is_fenced(member) => {
                    Some(change().force_election(member, |_| true))
                }
                Some(_) => Some(change().without_successor()),
            }
        });
        let changes = changes.await;
        context.add_elections(changes, ForcedElectionReason::NoProgress, |_| true);
    }
}
