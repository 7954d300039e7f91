//! The rate limits that Kafka defines for a whole broker.
//!
//! All shards draw from the same limiters, so a limit holds however the work is spread over them.

use std::sync::Arc;

use engine_runtime::io::SharedRateLimiter;

/// The rate limiters that the shards of a node share.
#[derive(Default)]
pub struct NodeRateLimiters {
    /// For `leader.replication.throttled.rate`.
    pub(super) leader: SharedRateLimiter,
    /// For `follower.replication.throttled.rate`.
    pub(super) follower: SharedRateLimiter,
    /// For the throttle of an operation: the bytes that this broker sends, and those that it receives.
    pub(super) sent_moves: SharedRateLimiter,
    pub(super) received_moves: SharedRateLimiter,
    /// For `log.cleaner.io.max.bytes.per.second`.
    pub(super) cleaner: SharedRateLimiter,
    /// For `replica.alter.log.dirs.io.max.bytes.per.second`.
    pub(super) log_dir_moves: SharedRateLimiter,
    /// For `remote.log.manager.copy.max.bytes.per.second` and `remote.log.manager.fetch.max.bytes.per.second`.
    pub(super) remote: [Arc<SharedRateLimiter>; 2],
}
