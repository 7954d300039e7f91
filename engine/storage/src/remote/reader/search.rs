//! Searches the remote tier by time (TS21).
//!
//! Pages, objects and checksum ranges each have their greatest timestamp. It may belong to a deleted record if the log
//! starts inside them, so it is then only an upper bound.

use std::ops::Range;

use engine_metadata::remote::RemotePointer;
use engine_runtime::io::YieldBudget;
use engine_runtime::io::local::Sender;
use engine_runtime::io::store::StoreError;
use wire::record::{Scratch, batches};

use super::{RemoteReader, SEARCH_OFFSET};
use crate::log::PartitionId;
use crate::log::partition::reader::{TimedOffset, first_in_batch, greatest_in_batch};

impl RemoteReader {
    /// Returns the first record in `offsets` that has a timestamp of at least `target`.
    pub(crate) async fn find_by_time(
        &self,
        id: PartitionId,
        pointer: &RemotePointer,
        offsets: Range<i64>,
        target: i64,
    ) -> Result<Option<TimedOffset>, StoreError> {
        let yield_budget = YieldBudget::new(self.client.io());
        let search = async {
            let mut next = offsets.start;
            while let Some(object) = self.catalog.find(id, pointer, next, target).await? {
                if object.from >= offsets.end {
                    break;
                }
                let index = self.catalog.index(id, &object).await?;
                for range in index.ranges_from(next).iter().filter(|range| range.max_timestamp >= target) {
                    let _memory = self.reserve(range.length as usize, || false).await;
                    let bytes = self.get(id, &object, &[*range]).await?.remove(0);
                    let _turn = self.turn_to_decompress(&bytes).await;
                    let mut scratch = Scratch::new();
                    for batch in batches(&bytes).flatten().filter(|batch| batch.last_offset() >= offsets.start) {
                        let found = first_in_batch(
                            &batch,
                            target,
                            offsets.start,
                            &mut scratch,
                            self.pool.budget(),
                            &yield_budget,
                        )
                        .await;
                        if let Some(found) = found {
                            return Ok(Some(found).filter(|found| found.offset < offsets.end));
                        }
                    }
                }
                next = object.to;
            }
            Ok(None)
        };
        self.record_search(id, pointer, search).await
    }

    /// Returns the greatest timestamp of the records from the start of `pointer` on, or `None` if there are none.
    pub(crate) async fn greatest_timestamp(
        &self,
        id: PartitionId,
        pointer: &RemotePointer,
    ) -> Result<Option<i64>, StoreError> {
        let start = pointer.start;
        let yield_budget = YieldBudget::new(self.client.io());
        let search = async {
            let manifest = self.catalog.manifest(id, pointer).await?;
            let mut greatest = manifest.entries().filter(|it| it.from >= start).map(|it| it.max_timestamp).max();
            let mut next = start;
            let above = |greatest: Option<i64>| greatest.map_or(i64::MIN, |it| it.saturating_add(1));
            while let Some(object) = self.catalog.find(id, pointer, next, above(greatest)).await? {
                next = object.to;
                if object.from >= start {
                    greatest = greatest.max(Some(object.max_timestamp));
                    continue;
                }
                let index = self.catalog.index(id, &object).await?;
                for range in index.ranges_from(start).iter().rev() {
                    if range.from >= start || Some(range.max_timestamp) <= greatest {
                        greatest = greatest.max(Some(range.max_timestamp));
                        continue;
                    }
                    let _memory = self.reserve(range.length as usize, || false).await;
                    let bytes = self.get(id, &object, &[*range]).await?.remove(0);
                    let _turn = self.turn_to_decompress(&bytes).await;
                    let mut scratch = Scratch::new();
                    for batch in batches(&bytes).flatten() {
                        greatest = greatest.max(
                            greatest_in_batch(&batch, start, &mut scratch, self.pool.budget(), &yield_budget).await,
                        );
                    }
                }
            }
            Ok(greatest)
        };
        self.record_search(id, pointer, search).await
    }

    /// Waits until no other search decompresses. An oversized range does not wait, because the other search may be
    /// waiting for the permit of that range.
    async fn turn_to_decompress(&self, range: &[u8]) -> Option<Sender<()>> {
        if self.pool.budget().allowance().covers(range) { None } else { Some(self.decompression.lock().await) }
    }

    /// Runs `search` and records its outcome, so that lasting failures are reported like those of loads.
    async fn record_search<T>(
        &self,
        id: PartitionId,
        pointer: &RemotePointer,
        search: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let key = (id, pointer.generation, SEARCH_OFFSET);
        let began = self.client.io().now();
        let result = search.await;
        match &result {
            Ok(_) => drop(self.failures.borrow_mut().remove(&key)),
            Err(error) => drop(self.record_failure(key, began, error.clone())),
        }
        result
    }
}
