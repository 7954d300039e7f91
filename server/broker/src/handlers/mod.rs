//! The Kafka request handlers, one module per family of APIs.
//!
//! A handler decodes its request, authorizes it ([`access`]), calls the shards or the controller, and
//! builds the response. Handlers never touch sockets or files.

pub mod access;
pub mod acls;
pub mod api_versions;
pub mod changes;
pub mod cluster;
pub mod configs;
pub mod consumer_groups;
pub mod coordinators;
pub mod credentials;
pub mod diagnostics;
pub mod fetch;
pub mod group_offsets;
pub mod groups;
mod json_body;
pub mod lag;
mod loggers;
pub mod logs;
pub mod metadata;
pub mod mirrors;
pub mod node_stats;
pub mod offsets;
pub mod operations;
pub mod produce;
pub mod producer_ids;
pub mod quorum;
pub mod quotas;
pub mod records;
pub mod remote;
pub mod route;
pub mod schemas;
pub mod share_fetch;
pub mod share_groups;
pub mod share_offsets;
pub mod share_state;
pub mod streams_groups;
pub mod summary;
pub mod tokens;
pub mod topics;
pub mod transactions;
pub mod verification;

use std::time::Duration;

use engine_runtime::io::Instant;
use engine_runtime::memory::{Class as Memory, Reservation};
use wire::protocol::{ApiError, ErrorCode, Str};

use crate::broker::Broker;
use crate::limits;

/// Converts a result to the error code and error message fields of a response.
pub(crate) fn error_fields<T>(result: &Result<T, ApiError>) -> (i16, Option<Str<'_>>) {
    match result {
        Ok(_) => (ErrorCode::None.code(), None),
        Err(rejected) => (rejected.error.code(), rejected.message.as_deref().map(Str::Borrowed)),
    }
}

/// Waits until this core may build another potentially huge response. The returned reservation acts as a semaphore
/// permit.
///
/// Only a few such responses are built at a time. They can be far larger than their requests, and their memory use is
/// unknown until they are encoded.
pub(crate) async fn response_permit(broker: &Broker) -> Reservation {
    let memory_budget = broker.core.memory_budget();
    let mut held = memory_budget.empty_reservation(Memory::RequestProcessing);
    held.grow_or_overdraw(memory_budget.limit(Memory::RequestProcessing) / limits::RESPONSE_PERMITS).await;
    held
}

/// Rejects an admin request with REQUEST_TIMED_OUT if its timeout is zero or negative. Kafka also fails such a request
/// without executing it.
pub(crate) fn check_timeout(timeout_ms: i32) -> Result<(), ErrorCode> {
    if timeout_ms > 0 { Ok(()) } else { Err(ErrorCode::RequestTimedOut) }
}

/// Returns the deadline for a request that waits for a local disk flush: `timeout_ms` after `now`, but at least
/// [`limits::MIN_FLUSH_WAIT`].
///
/// The minimum keeps short timeouts that work with Kafka from failing here. In Kafka the timeout covers only
/// replication, whereas here it also covers the leader's flush.
pub(crate) fn flush_deadline(now: Instant, timeout_ms: i32) -> Instant {
    now + Duration::from_millis(u64::try_from(timeout_ms).unwrap_or(0)).max(limits::MIN_FLUSH_WAIT)
}
