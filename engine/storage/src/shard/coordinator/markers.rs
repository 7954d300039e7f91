//! Delivers the commit and abort markers of this shard's transaction coordinators to the partition leaders.
//!
//! Invariant: markers are retried only while the coordinator keeps the leader epoch in which the delivery began.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine_coordinator::{Markers, Producer};
use engine_runtime::io::Class;
use wire::protocol::ErrorCode;

use super::Coordinators;
use crate::shard::context::ShardContext;
use crate::shard::context::upcalls::{RequestRouter, Upcall};
use crate::shard::message::{EndTransactionMarker, MarkerPart, PartitionId, Reply, Request};

/// Delay before the first retry of a rejected transaction marker write. Doubles after each attempt.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
/// Maximum delay between retries of a transaction marker write.
const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// A topic name and partition index.
type NamedPartition<'m> = (&'m str, i32);

/// Sends commit and abort markers to a transaction's partitions on behalf of this core's transaction coordinators.
pub(crate) struct MarkerSender {
    context: Rc<ShardContext>,
    coordinators: Rc<Coordinators>,
    router: Upcall<dyn RequestRouter>,
}

impl MarkerSender {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        coordinators: &Rc<Coordinators>,
        router: &Upcall<dyn RequestRouter>,
    ) -> MarkerSender {
        MarkerSender { context: context.clone(), coordinators: coordinators.clone(), router: router.clone() }
    }

    /// Task that writes the markers for each durable commit or abort decision. Never returns.
    pub(in crate::shard) async fn send_markers(self: &Rc<Self>) {
        loop {
            let (coordinator, markers) = self.coordinators.next_markers().await;
            let this = self.clone();
            self.context.io.spawn(Class::Foreground, async move {
                match this.deliver_markers(coordinator, &markers).await {
                    true => this.coordinators.markers_written(coordinator, markers),
                    false => this.coordinators.end_sending(coordinator, &markers),
                }
            });
        }
    }

    /// Retries until every partition of the transaction has a durable marker or has been deleted. Returns false if this
    /// shard stops being the coordinator first.
    async fn deliver_markers(self: &Rc<Self>, coordinator: PartitionId, markers: &Markers) -> bool {
        let mut remaining: Vec<NamedPartition<'_>> = markers
            .partitions
            .iter()
            .flat_map(|(topic, indexes)| indexes.iter().map(move |index| (topic.as_str(), *index)))
            .collect();
        let (mut backoff, epoch) = (INITIAL_BACKOFF, self.context.leads_in(coordinator));
        loop {
            // Stop if the coordinator epoch changed: under a later epoch, these markers could end a newer transaction
            // begun by another coordinator.
            let Some(epoch) = epoch.filter(|_| {
                epoch == self.context.leads_in(coordinator) && self.coordinators.has_coordinator(coordinator)
            }) else {
                return false;
            };
            remaining = self.try_deliver_markers(epoch, markers, remaining).await;
            if remaining.is_empty() {
                return true;
            }
            tracing::debug!(
                id = markers.transactional_id,
                left = remaining.len(),
                "some transaction markers were not written; retrying"
            );
            self.context.io.sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Makes one attempt to write a transaction's commit or abort marker to each partition in `remaining`. Returns the
    /// partitions that need a retry.
    async fn try_deliver_markers<'m>(
        self: &Rc<Self>,
        coordinator_epoch: i32,
        markers: &Markers,
        remaining: Vec<NamedPartition<'m>>,
    ) -> Vec<NamedPartition<'m>> {
        let Producer { id: producer_id, epoch: producer_epoch } = markers.producer;
        let marker =
            EndTransactionMarker { committed: markers.committed, producer_id, producer_epoch, coordinator_epoch };
        let image = self.context.image.borrow().clone();
        let mut by_shard: BTreeMap<(i32, usize), Vec<(NamedPartition<'m>, MarkerPart)>> = BTreeMap::new();
        for (topic, partition) in remaining {
            // A deleted partition needs no marker.
            let Some(found) = image.topic(topic).filter(|found| (partition as usize) < found.partitions.len()) else {
                continue;
            };
            let id = PartitionId { topic_id: found.id, partition };
            let part = MarkerPart { id, marker, bumped: markers.bumped };
            by_shard.entry(self.router.get().locate_leader(&image, id)).or_default().push(((topic, partition), part));
        }
        let mut in_flight = Vec::with_capacity(by_shard.len());
        for parts in by_shard.into_values() {
            let (names, parts): (Vec<_>, Vec<_>) = parts.into_iter().unzip();
            in_flight.push((names, self.router.get().route_to_leader(parts[0].id, Request::WriteMarkers(parts))));
        }
        let mut to_retry = Vec::new();
        for (names, reply) in in_flight {
            let Some(Reply::WriteMarkers(results)) = reply.await else {
                to_retry.extend(names);
                continue;
            };
            assert_eq!(results.len(), names.len(), "a WriteMarkers reply must have one result per marker");
            let rejected = names.into_iter().zip(results).filter(|(name, error)| should_retry(name, *error));
            to_retry.extend(rejected.map(|(name, _)| name));
        }
        to_retry
    }
}

/// Returns true if a transaction marker write that returned `error` must be retried. Fencing errors are not retried:
/// the partition has seen a newer producer or coordinator epoch, so this marker is obsolete.
fn should_retry((topic, index): &NamedPartition<'_>, error: ErrorCode) -> bool {
    match error {
        ErrorCode::None => false,
        ErrorCode::InvalidProducerEpoch | ErrorCode::TransactionCoordinatorFenced => {
            tracing::warn!(
                partition = %format_args!("{topic}-{index}"),
                error = error.name(),
                "a partition rejected a transaction marker because the partition has seen a newer epoch of the \
                 producer or coordinator; the marker is obsolete and is not sent again"
            );
            false
        }
        _ => true,
    }
}
