//! Checks that the objects of a partition exist and pass their checksums, a few at a time.

use std::ops::Range;

use engine_metadata::remote::RemotePointer;
use engine_runtime::io::LocalFuture;
use engine_runtime::io::store::{StoreError, StoreErrorKind};
use serde::{Deserialize, Serialize};

use super::catalog::Catalog;
use super::client::StoreClient;
use super::names;
use crate::log::PartitionId;

/// The bytes after which a step ends, so that a client gets a response in time.
const MAX_STEP_BYTES: u64 = 32 << 20;
/// The usual size of a request. A checksum range with one large batch can exceed it.
pub const REQUEST_BYTES: usize = 4 << 20;

/// The outcome of verifying a part of a partition's remote tier.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Verified {
    /// The offset at which to continue, or `None` at the end of the remote tier.
    pub next_offset: Option<i64>,
    /// The size of the records that were checked.
    pub bytes: u64,
    /// A description of each object that is missing or corrupt, or that the store refuses to return.
    pub problems: Vec<String>,
}

/// The offsets that cannot be read, each range with the reason.
#[derive(Default)]
struct Problems(Vec<(Range<i64>, String)>);

impl Problems {
    /// Notes that `error` affects `offsets`. Fails if `error` is about the store, and not about one object. A denial
    /// may be either, so the caller of [`verify`] checks the store before it reports a problem.
    fn note(&mut self, offsets: Range<i64>, error: StoreError) -> Result<(), StoreError> {
        if !error.kind.is_object_lost() && error.kind != StoreErrorKind::Denied {
            return Err(error);
        }
        match self.0.last_mut() {
            Some((last, reason)) if last.end == offsets.start && *reason == error.message => last.end = offsets.end,
            _ => self.0.push((offsets, error.message)),
        }
        Ok(())
    }

    fn describe(&self) -> Vec<String> {
        self.0.iter().map(|(range, reason)| format!("offsets {} to {}: {reason}", range.start, range.end - 1)).collect()
    }
}

/// Verifies the records from `offset` to the end of their object at most. `catalog` must be new, so that it reads the
/// manifest and the index from the store.
///
/// # Errors
/// If the store as a whole fails.
pub fn verify<'a>(
    client: &'a StoreClient,
    catalog: &'a Catalog,
    id: PartitionId,
    pointer: &'a RemotePointer,
    offset: i64,
) -> LocalFuture<'a, Result<Verified, StoreError>> {
    Box::pin(async move {
        let (offset, mut verified) = (offset.max(pointer.start), Verified::default());
        if offset >= pointer.end {
            return Ok(verified);
        }
        let mut problems = Problems::default();
        let end = 'checked: {
            let object = match catalog.object_at(id, pointer, offset).await {
                Ok(object) => object,
                Err(error) => break 'checked problems.note(offset..pointer.end, error).map(|()| pointer.end)?,
            };
            let index = match catalog.index(id, &object).await {
                Ok(index) => index,
                Err(error) => break 'checked problems.note(offset..object.to, error).map(|()| object.to)?,
            };
            let mut rest = index.ranges_from(offset);
            while let Some(first) = rest.first().filter(|_| verified.bytes < MAX_STEP_BYTES) {
                let count = rest.iter().take_while(|it| {
                    it.part == first.part && ((it.position - first.position) as usize) < REQUEST_BYTES
                });
                let name = names::part(id, &object.stem, first.part);
                let checked = match client.get_batches(&name, &rest[..count.count()]).await {
                    Ok(intact) => intact.len(),
                    Err(error) if error.kind == StoreErrorKind::Corrupt => {
                        for offsets in client.corrupt_offsets(&name, *first).await {
                            problems.note(offsets, error.clone())?;
                        }
                        1
                    }
                    Err(error) => {
                        // Any other error is the same for the rest of the part.
                        let failed = rest.iter().take_while(|it| it.part == first.part).count();
                        problems.note(first.from..rest[failed - 1].to, error)?;
                        failed
                    }
                };
                verified.bytes += rest[..checked].iter().map(|range| u64::from(range.length)).sum::<u64>();
                rest = &rest[checked..];
            }
            if let Some(next) = rest.first() {
                break 'checked next.from;
            }
            if let Err(error) = catalog.state(id, &object, pointer.end_epoch).await {
                problems.note(object.from..object.to, error)?;
            }
            object.to
        };
        Ok(Verified {
            next_offset: Some(end).filter(|end| *end < pointer.end),
            problems: problems.describe(),
            ..verified
        })
    })
}
