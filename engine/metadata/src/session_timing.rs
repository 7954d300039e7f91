//! The timing of the sessions between brokers and the controller.

use std::time::Duration;

use crate::{MetadataImage, Settings};

/// The heartbeat interval and session timeout of a cluster's brokers.
#[derive(Debug, Clone, Copy)]
pub struct SessionTiming {
    /// The interval between heartbeats (`broker.heartbeat.interval.ms`).
    pub heartbeat: Duration,
    /// The session timeout: how long a broker may go without a heartbeat before it is fenced
    /// (`broker.session.timeout.ms`).
    pub lease: Duration,
}

impl Default for SessionTiming {
    fn default() -> SessionTiming {
        SessionTiming { heartbeat: Duration::from_millis(300), lease: Duration::from_secs(2) }
    }
}

impl SessionTiming {
    /// Reads the broker heartbeat interval and session timeout from a node's startup settings.
    pub fn from_settings(settings: &Settings) -> SessionTiming {
        let image = MetadataImage::default();
        let time = |name| Duration::from_millis(image.broker_values(settings).number(name) as u64);
        SessionTiming { heartbeat: time("broker.heartbeat.interval.ms"), lease: time("broker.session.timeout.ms") }
    }
}
