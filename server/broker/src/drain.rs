//! Lets a stopping node wait for the responses that its clients are owed.
//!
//! A producer without idempotence sends a batch again if the batch's success does not reach it. The node therefore exits
//! only when its Kafka connections have closed and its HTTP requests have their responses, or after a limit.

use std::sync::Arc;
use std::time::Duration;

use engine_runtime::io::Io;

/// How often a stopping node looks for holds. They end on any thread, and only a stop waits for that.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Counts the connections and requests that delay the node's exit.
#[derive(Debug, Default)]
pub struct ExitHolds(Arc<()>);

/// Delays the node's exit until it is dropped.
#[derive(Debug)]
pub struct ExitHold {
    _counted: Arc<()>,
}

impl ExitHolds {
    /// Adds a hold. The caller must check afterwards that the node is not stopping, before it starts a request.
    pub fn add(&self) -> ExitHold {
        ExitHold { _counted: self.0.clone() }
    }

    /// Waits for at most `limit` until no hold remains. Returns the number that remain.
    pub(crate) async fn wait_for_release(&self, io: &Io, limit: Duration) -> usize {
        let count = || Arc::strong_count(&self.0) - 1;
        let released = async {
            while count() > 0 {
                io.sleep(POLL_INTERVAL).await;
            }
        };
        io.timeout(limit, released).await;
        count()
    }
}
