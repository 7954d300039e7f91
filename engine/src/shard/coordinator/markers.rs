//! Delivers the commit and abort markers of this shard's transaction coordinators to the partition leaders.
//!
//! Invariant: markers are retried only while the coordinator keeps the leader epoch in which the delivery began.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::Coordinators;
use crate::coordinator::{Markers, Producer};
use crate::io::Class;
use crate::protocol::ErrorCode;
use crate::shard::context::ShardContext;
use crate::shard::message::{EndTransactionMarker, MarkerPart, PartitionId, Reply, Request};
use crate::shard::upcalls::{RequestRouter, Upcall};

/// How long markers that were refused wait for their second try; doubled each time.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
/// The longest such pause.
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// A partition by its topic's name.
type Named = (String, i32);

/// What this core's transaction coordinators have decided goes to the partitions.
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

    /// Writes the markers of each durable decision, for ever.
    pub(in crate::shard) async fn send_markers(self: &Rc<Self>) {
        loop {
            let (coordinator, markers) = self.coordinators.next_markers().await;
            let this = self.clone();
            self.context.io.spawn(Class::Foreground, async move {
                match this.write_everywhere(coordinator, &markers).await {
                    true => this.coordinators.markers_written(coordinator, markers),
                    false => this.coordinators.end_sending(coordinator, &markers),
                }
            });
        }
    }

    /// Writes markers until each partition has its own durably, or is gone; false if the coordinator is gone.
    async fn write_everywhere(self: &Rc<Self>, coordinator: PartitionId, markers: &Markers) -> bool {
        let mut left: Vec<Named> = markers
            .partitions
            .iter()
            .flat_map(|(topic, indexes)| indexes.iter().map(|index| (topic.clone(), *index)))
            .collect();
        let (mut pause, epoch) = (FIRST_PAUSE, self.context.leads_in(coordinator));
        loop {
            // Under a later epoch of this broker they could end a transaction that another coordinator has begun since.
            let Some(epoch) = epoch
                .filter(|_| epoch == self.context.leads_in(coordinator) && self.coordinators.has_seat(coordinator))
            else {
                return false;
            };
            left = self.write_once(epoch, markers, left).await;
            if left.is_empty() {
                return true;
            }
            tracing::debug!(id = markers.transactional_id, left = left.len(), "markers are not written yet");
            self.context.io.sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Tries each partition once, and gives those that still lack their marker.
    async fn write_once(self: &Rc<Self>, coordinator_epoch: i32, markers: &Markers, left: Vec<Named>) -> Vec<Named> {
        let Producer { id: producer_id, epoch: producer_epoch } = markers.producer;
        let marker =
            EndTransactionMarker { committed: markers.committed, producer_id, producer_epoch, coordinator_epoch };
        let image = self.context.image.borrow().clone();
        let mut by_shard: BTreeMap<(i32, usize), Vec<(Named, MarkerPart)>> = BTreeMap::new();
        for (topic, partition) in left {
            // What is deleted needs no marker.
            let Some(found) = image.topic(&topic).filter(|found| (partition as usize) < found.partitions.len()) else {
                continue;
            };
            let id = PartitionId { topic_id: found.id, partition };
            let part = MarkerPart { id, marker, bumped: markers.bumped };
            by_shard.entry(self.router.get().place_of_leader(&image, id)).or_default().push(((topic, partition), part));
        }
        let mut asked = Vec::with_capacity(by_shard.len());
        for parts in by_shard.into_values() {
            let (names, parts): (Vec<_>, Vec<_>) = parts.into_iter().unzip();
            asked.push((names, self.router.get().ask_leader(parts[0].id, Request::WriteMarkers(parts))));
        }
        let mut lacking = Vec::new();
        for (names, reply) in asked {
            let Some(Reply::WriteMarkers(results)) = reply.await else {
                lacking.extend(names);
                continue;
            };
            assert_eq!(results.len(), names.len(), "a shard answers each part");
            let refused = names.into_iter().zip(results).filter(|(_, error)| must_try_again(*error));
            lacking.extend(refused.map(|(name, _)| name));
        }
        lacking
    }
}

/// A partition that knows a newer epoch has nothing left to end.
fn must_try_again(error: ErrorCode) -> bool {
    match error {
        ErrorCode::None => false,
        ErrorCode::InvalidProducerEpoch | ErrorCode::TransactionCoordinatorFenced => {
            tracing::warn!(error = error.name(), "a partition refuses a marker: a newer one was there first");
            false
        }
        _ => true,
    }
}
