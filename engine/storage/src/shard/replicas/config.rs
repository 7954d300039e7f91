//! The values that all parts of replication share and none changes.

use std::time::Duration;

use engine_metadata::session_timing::SessionTiming;
use engine_metadata::{Settings, features};
use engine_replication::ReplicationTimeouts;
use engine_runtime::link::connection::Greeting;
use engine_runtime::link::frame::Sender;
use engine_runtime::version::VersionOffer;

use crate::shard::context::ShardContext;

/// Interval at which a leader checks partitions that have data to replicate or may need an ISR change. The check also
/// sends followers the new high watermark, unless they have it already.
pub(super) const TICK: Duration = Duration::from_millis(50);

/// This broker's identity and the static settings of replication.
#[derive(Clone, Copy)]
pub(super) struct ReplicationConfig {
    /// Identifies this process to other brokers.
    pub own: Sender,
    pub timing: SessionTiming,
    pub timeouts: ReplicationTimeouts,
    /// True if `replica.selector.class` sends consumers to followers.
    pub has_follower_reads: bool,
}

impl ReplicationConfig {
    pub(super) fn new(own: Sender, settings: &Settings) -> ReplicationConfig {
        let lag_ms = settings.static_configs.get("replica.lag.time.max.ms").and_then(|ms| ms.trim().parse().ok());
        let defaults = ReplicationTimeouts::default();
        ReplicationConfig {
            own,
            timing: SessionTiming::from_settings(settings),
            timeouts: ReplicationTimeouts { lag: lag_ms.map_or(defaults.lag, Duration::from_millis), ..defaults },
            has_follower_reads: settings.static_configs.contains_key("replica.selector.class"),
        }
    }

    /// Returns this broker's identity with the versions that it accepts under the current image.
    pub(super) fn greeting(&self, context: &ShardContext) -> Greeting {
        let offer = VersionOffer::new(features::version(&context.image()), context.settings.max_version());
        Greeting { sender: self.own, offer }
    }
}
