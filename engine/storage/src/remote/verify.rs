//! Checks that the objects of a partition exist and pass their checksums, a few at a time.

use engine_metadata::metadata::remote::RemotePointer;
use engine_runtime::io::LocalFuture;
use engine_runtime::io::store::StoreError;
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
    /// A description of each missing or corrupt object.
    pub problems: Vec<String>,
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
        let mut problems = Vec::new();
        let mut note = |from: i64, to: i64, error: StoreError| match error.kind.is_object_lost() {
            true => {
                problems.push(format!("offsets {from} to {}: {error}", to - 1));
                Ok(())
            }
            false => Err(error),
        };
        let end = 'checked: {
            let object = match catalog.object_at(id, pointer, offset).await {
                Ok(object) => object,
                Err(error) => break 'checked note(offset, pointer.end, error).map(|()| pointer.end)?,
            };
            let index = match catalog.index(id, &object).await {
                Ok(index) => index,
                Err(error) => break 'checked note(offset, object.to, error).map(|()| object.to)?,
            };
            let mut rest = index.ranges_from(offset);
            while let Some(first) = rest.first().filter(|_| verified.bytes < MAX_STEP_BYTES) {
                let count = rest.iter().take_while(|it| {
                    it.part == first.part && ((it.position - first.position) as usize) < REQUEST_BYTES
                });
                let name = names::part(id, &object.stem, first.part);
                let checked = match client.get_batches(&name, &rest[..count.count()]).await {
                    Ok(intact) => intact.len(),
                    Err(error) => note(first.from, first.to, error).map(|()| 1)?,
                };
                verified.bytes += rest[..checked].iter().map(|range| u64::from(range.length)).sum::<u64>();
                rest = &rest[checked..];
            }
            if let Some(next) = rest.first() {
                break 'checked next.from;
            }
            if let Err(error) = catalog.state(id, &object, pointer.end_epoch).await {
                note(object.from, object.to, error)?;
            }
            object.to
        };
        Ok(Verified { next_offset: Some(end).filter(|end| *end < pointer.end), problems, ..verified })
    })
}
