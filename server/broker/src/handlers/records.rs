//! The waits for new and for evicted records, which Fetch and ShareFetch have in common.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use engine_coordinator::fetching::watch::Marks;
use engine_runtime::io::Instant;
use engine_storage::shard::message::{PartitionId, Parts};
use futures_lite::future;

use super::route::ShardParts;
use crate::broker::Broker;
use crate::request::RequestContext;

/// Waits until `marks` report `min_bytes` (at least 1) of new records or another change, until the load of one of the
/// offsets in `loads` from the remote tier has ended, or until `deadline`.
pub async fn wait_for_change(
    broker: &Broker,
    marks: &Marks,
    min_bytes: usize,
    loads: Parts<ShardParts<(PartitionId, i64)>>,
    deadline: Instant,
) {
    let send = |ShardParts { shard, parts, .. }: ShardParts<(PartitionId, i64)>| {
        broker.core.wait_on_shard(shard, async move |shard| shard.fetcher.wait_for_loads(&parts).await)
    };
    let mut loads: Vec<_> = loads.into_iter().map(send).collect();
    let loaded = poll_fn(|cx| {
        let has_ended = loads.iter_mut().any(|load| Pin::new(load).poll(cx).is_ready());
        if has_ended { Poll::Ready(()) } else { Poll::Pending }
    });
    broker.io().timeout_at(deadline, future::or(marks.wait(min_bytes as u64), loaded)).await;
}

/// The positions at which a fetch is about to read.
pub enum ReadPositions {
    /// An offset in each partition.
    Offsets(Vec<(PartitionId, i64)>),
    /// The next offset of this share group in each partition.
    ShareGroup(String, Vec<PartitionId>),
}

/// Lets each shard in `positions` load the evicted records that a fetch of `partitions` partitions is about to read,
/// and waits for the shards, which limit the time (tiered storage TS19). The fetch holds no records meanwhile.
pub async fn prepare_remote_reads(
    broker: &Broker,
    context: &RequestContext,
    partitions: usize,
    positions: Vec<(usize, ReadPositions)>,
) {
    if positions.is_empty() {
        return;
    }
    let deadline = context.client.fetch_deadline(broker.io().now(), i32::MAX);
    let (Ok(deadline) | Err(deadline)) = context.wait_deadline(broker.core.memory_budget(), partitions, deadline);
    let send = |(shard, positions): (usize, ReadPositions)| {
        broker.core.wait_on_shard(shard, async move |shard| {
            let offsets = match positions {
                ReadPositions::Offsets(offsets) => offsets,
                ReadPositions::ShareGroup(group, ids) => shard.shares.next_offsets(&group, &ids).await,
            };
            shard.fetcher.prepare_reads(&offsets).await
        })
    };
    let waits: Vec<_> = positions.into_iter().map(send).collect();
    for wait in waits {
        context.client.unless_closing(broker.io().timeout_at(deadline, wait)).await;
    }
}
