//! Allocates producer ids in blocks. A block is durably reserved before any of its ids is used.
//!
//! The unused part of a block is skipped after a restart, so no id is issued twice.

use engine_metadata::records::MetadataRecord;
use wire::protocol::{ApiError, ErrorCode};

use super::Context;
use super::request::ProducerIds;

/// Maximum number of producer ids that one request can allocate.
pub(crate) const MAX_BLOCK: i32 = 1_000_000;

pub(super) fn allocate(context: &mut Context<'_>, count: i32) -> Result<ProducerIds, ApiError> {
    let count = count.clamp(1, MAX_BLOCK);
    let first = context.image.next_producer_id;
    let Some(next) = first.checked_add(i64::from(count)) else {
        return Err(ApiError::new(ErrorCode::UnknownServerError, "The producer id space is exhausted."));
    };
    context.records.push(MetadataRecord::ProducerIds { next });
    Ok(ProducerIds { first, count })
}
