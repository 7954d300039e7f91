//! Decides when a broker that has returned to the cluster gets its preferred leaderships back.
//!
//! A broker becomes *returning* when it is unfenced. After a delay, the active controller checks at intervals whether the
//! broker is in all of its ISRs, and then moves the leaderships. A broker that fails soon after it returned would disturb
//! its clients again, so each such failure doubles the delay. A controlled shutdown does not count as a failure.
//! Neither does a drain or a degradation, whose end counts as a return.
//!
//! Every voter tracks the brokers, so the delays survive a change of the active controller. A new active controller
//! checks each broker once, because it cannot know whether its predecessor had finished.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_metadata::brokers::FenceReason;
use engine_runtime::io::Instant;

/// The delay for a broker without recent failures.
const MIN_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of doublings of the delay, which limits it to 320 seconds.
const MAX_DOUBLINGS: u32 = 6;
/// A broker that stays unfenced for this long starts again with the minimum delay.
const STABLE_PERIOD: Duration = Duration::from_mins(10);
/// Interval between checks of a returning broker, and between the steps in which its leaderships move.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The schedule by which returning brokers get their leaderships back.
#[derive(Debug, Default)]
pub struct ReturningBrokers {
    brokers: BTreeMap<i32, History>,
}

#[derive(Debug, Default)]
struct History {
    /// When the broker was last unfenced, or `None` while it is fenced.
    unfenced_at: Option<Instant>,
    /// The number of consecutive failures that each came within [`STABLE_PERIOD`] of the broker's return.
    failures: u32,
    /// When the next check is due, or `None` if the broker is fenced or has its leaderships.
    due: Option<Instant>,
}

impl ReturningBrokers {
    /// Notes which brokers have been fenced or unfenced in `image`.
    pub fn observe(&mut self, now: Instant, image: &MetadataImage) {
        self.brokers.retain(|id, _| image.brokers.contains_key(id));
        for (id, broker) in &image.brokers {
            let history = self.brokers.entry(*id).or_default();
            let drain = image.is_demoted(*id).then_some(FenceReason::Stopping);
            match (history.unfenced_at, broker.status.fence.or(drain)) {
                (None, None) => {
                    let delay = MIN_DELAY * (1 << history.failures.min(MAX_DOUBLINGS));
                    (history.unfenced_at, history.due) = (Some(now), Some(now + delay));
                }
                (Some(since), Some(reason)) => {
                    let failures = match now.since(since) < STABLE_PERIOD {
                        true => history.failures.saturating_add((reason != FenceReason::Stopping).into()),
                        false => 0,
                    };
                    *history = History { unfenced_at: None, failures, due: None };
                }
                (None, Some(_)) | (Some(_), None) => {}
            }
        }
    }

    /// Returns the brokers that the active controller should check now.
    pub fn due(&self, now: Instant) -> BTreeSet<i32> {
        self.brokers.iter().filter(|(_, it)| it.due.is_some_and(|due| due <= now)).map(|(id, _)| *id).collect()
    }

    /// Records a check of the brokers `checked`. Those in `unfinished` are checked again.
    pub fn on_checked(&mut self, now: Instant, checked: &BTreeSet<i32>, unfinished: &BTreeSet<i32>) {
        for (id, history) in self.brokers.iter_mut().filter(|(id, _)| checked.contains(id)) {
            history.due = unfinished.contains(id).then(|| now + CHECK_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use engine_metadata::MetadataRecord;
    use engine_metadata::brokers::{Broker, BrokerStatus};

    use super::*;

    fn image(fence: Option<FenceReason>) -> MetadataImage {
        let mut image = MetadataImage::default();
        let broker = Broker { id: 1, status: BrokerStatus { fence, ..BrokerStatus::default() }, ..Broker::default() };
        image.apply(&MetadataRecord::RegisterBroker(broker)).expect("any image accepts a registration");
        image
    }

    /// Lets broker 1 run for each of the given numbers of seconds, and then fences it for the given reason. Returns the
    /// delay in seconds after each return.
    fn delays(runs: &[(u64, FenceReason)]) -> Vec<u64> {
        let (mut returning, mut now) = (ReturningBrokers::default(), Instant::default());
        returning.observe(now, &image(None));
        let delay_after = |(seconds, reason): &(u64, FenceReason)| {
            now = now + Duration::from_secs(*seconds);
            returning.observe(now, &image(Some(*reason)));
            assert!(returning.due(now + STABLE_PERIOD).is_empty(), "a fenced broker gets no leaderships");
            returning.observe(now, &image(None));
            (0..).find(|seconds| !returning.due(now + Duration::from_secs(*seconds)).is_empty()).expect("a due time")
        };
        runs.iter().map(delay_after).collect()
    }

    #[test]
    fn repeated_failures_double_the_delay_up_to_a_limit() {
        assert_eq!(delays(&[(60, FenceReason::ConnectionRefused); 8]), [10, 20, 40, 80, 160, 320, 320, 320]);
    }

    #[test]
    fn a_stable_period_resets_the_delay_and_a_shutdown_keeps_it() {
        let (failure, shutdown) = ((60, FenceReason::Unresponsive), (60, FenceReason::Stopping));
        assert_eq!(
            delays(&[shutdown, shutdown, failure, shutdown, (600, FenceReason::Unresponsive)]),
            [5, 5, 10, 10, 5]
        );
    }
}
