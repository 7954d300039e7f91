//! The controller's verdict on slow brokers, which every node of a cluster publishes.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The longest delay of a write, a commit or a probe that says nothing about a broker's health.
pub const NEGLIGIBLE_DELAY: Duration = Duration::from_millis(50);

/// The part of a broker that delays commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlowCause {
    /// The process stops running from time to time.
    Pauses,
    /// Durable writes take much longer than on brokers with a similar load.
    Disk,
    /// Probes between the broker and others are delayed or lost.
    Network,
}

impl SlowCause {
    /// All causes. An earlier one can produce the symptoms of a later one.
    pub const ALL: [SlowCause; 3] = [SlowCause::Pauses, SlowCause::Disk, SlowCause::Network];

    /// Returns the name that metrics and reports use.
    pub fn name(self) -> &'static str {
        match self {
            SlowCause::Pauses => "pauses",
            SlowCause::Disk => "disk",
            SlowCause::Network => "network",
        }
    }
}

/// A broker that the controller has found to be slow, with the evidence. The metadata says whether it is degraded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlowBroker {
    /// The broker id.
    pub id: i32,
    /// The part that is slow.
    pub cause: SlowCause,
    /// The share of the last 20 seconds in which the process was paused, or a write or a probe was overdue, from 0 to
    /// 100.
    pub delay_percent: u8,
    /// The brokers at the other ends of the slow links, at most four. With only one, the fault can be at either end.
    pub peers: Vec<i32>,
    /// How often the controller has fenced the broker for missed heartbeats in the last ten minutes.
    pub fencings: u8,
    /// For how much longer the broker must be healthy until the verdict ends.
    pub recovers_in: Duration,
}

/// The brokers in the latest verdict that this node has received, sorted by id.
#[derive(Debug, Default)]
pub struct SlowBrokers(Mutex<Vec<SlowBroker>>);

impl SlowBrokers {
    /// Replaces the list.
    pub fn set(&self, brokers: Vec<SlowBroker>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = brokers;
    }

    /// Returns the list, which is empty on every core but the metadata core.
    pub fn get(&self) -> Vec<SlowBroker> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
