//! The latest cluster events that a node has logged.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

/// The number of events that a node keeps.
pub const MAX_EVENTS: usize = 200;
/// A longer message is truncated.
const MAX_MESSAGE_BYTES: usize = 2 << 10;

/// A change of the cluster's metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterEvent {
    /// The time at which this node saw the change, in milliseconds since the Unix epoch. It is raised where necessary
    /// to exceed that of the previous event, so that it also identifies the event.
    pub time_ms: i64,
    /// True for a failure.
    pub is_warning: bool,
    /// The text of the log line.
    pub message: String,
    /// The topics that the message names. A reader needs permission to describe all of them.
    pub topics: Vec<String>,
}

/// The last [`MAX_EVENTS`] events. The lock is held only to add or to clone references.
#[derive(Debug, Default)]
pub struct RecentEvents(Mutex<VecDeque<Arc<ClusterEvent>>>);

impl RecentEvents {
    /// Adds an event, and drops the oldest one if there are too many.
    pub fn push(&self, mut event: ClusterEvent) {
        event.message.truncate(event.message.floor_char_boundary(MAX_MESSAGE_BYTES));
        event.message.shrink_to_fit();
        let mut events = self.events();
        event.time_ms = events.back().map_or(event.time_ms, |last| event.time_ms.max(last.time_ms + 1));
        if events.len() == MAX_EVENTS {
            events.pop_front();
        }
        events.push_back(Arc::new(event));
    }

    /// Returns the events that are later than `time_ms`, oldest first.
    pub fn after(&self, time_ms: i64) -> Vec<Arc<ClusterEvent>> {
        self.events().iter().filter(|event| event.time_ms > time_ms).cloned().collect()
    }

    fn events(&self) -> MutexGuard<'_, VecDeque<Arc<ClusterEvent>>> {
        self.0.lock().expect("the lock of the recent events is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_of_one_millisecond_get_distinct_times() {
        let events = RecentEvents::default();
        for number in 0..MAX_EVENTS + 5 {
            events.push(ClusterEvent {
                time_ms: 7,
                is_warning: false,
                message: number.to_string(),
                topics: Vec::new(),
            });
        }
        assert_eq!(events.after(0).len(), MAX_EVENTS);
        let last = events.after(7 + MAX_EVENTS as i64 + 3);
        assert_eq!(Vec::from_iter(last.iter().map(|event| &*event.message)), [(MAX_EVENTS + 4).to_string()]);
    }
}
