//! Sends the positions and cuts of a shard's partitions to the controller.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::mirrors::PartitionUpdate;
use engine_runtime::io::local::Notify;
use engine_storage::log::PartitionId;
use engine_storage::shard::reports::mirrors::Leadership;

use super::Mirroring;

/// The most updates in one request. Their records fit into one metadata log entry.
const MAX_UPDATES_PER_REQUEST: usize = 2_000;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// At most one waiting update for each partition.
#[derive(Default)]
pub(super) struct Updates {
    queued: RefCell<BTreeMap<PartitionId, (i32, PartitionUpdate)>>,
    in_flight: RefCell<BTreeSet<PartitionId>>,
    added: Notify,
}

impl Updates {
    pub(super) fn push(&self, at: Leadership, update: PartitionUpdate) {
        self.queued.borrow_mut().insert(at.id, (at.epoch, update));
        self.added.notify();
    }

    /// Returns true if the controller has yet to decide on an update of the partition.
    pub(super) fn is_pending(&self, id: PartitionId) -> bool {
        self.queued.borrow().contains_key(&id) || self.in_flight.borrow().contains(&id)
    }
}

/// The task that sends each update until the controller has applied or ignored it. Ends when the node stops.
pub(super) async fn send(mirroring: Rc<Mirroring>) {
    let Updates { queued, in_flight, added } = &mirroring.updates;
    loop {
        added.wait_until(|| (!queued.borrow().is_empty()).then_some(())).await;
        let next = std::iter::from_fn(|| queued.borrow_mut().pop_first()).take(MAX_UPDATES_PER_REQUEST);
        let updates = Vec::from_iter(next.map(|(id, (epoch, update))| (id, epoch, update)));
        in_flight.replace(updates.iter().map(|(id, ..)| *id).collect());
        loop {
            match mirroring.core.controller(ControllerRequest::UpdateMirroredPartitions(updates.clone())).await {
                None => return,
                Some(ControllerReply::Done(Ok(()))) => break,
                Some(_) => mirroring.io().sleep(RETRY_DELAY).await,
            }
        }
        in_flight.take();
    }
}
