//! Which logs housekeeping looks at: what it costs depends on what has changed, not on how many partitions there are.
//!
//! Invariant: a log that lacks something in the checkpoint, or has something in no segment, is in the list that asks for it. A
//! log only comes to lack something by a record that becomes durable, or by a drain, which follows one.

use std::cell::{Cell, RefCell};

use crate::log::Log;
use crate::log::partition::{DirtyList, SharedLog};

/// See the module.
#[derive(Default)]
pub(crate) struct Watched {
    /// Those with something in no segment, or in one that is to go: each round looks at them.
    busy: RefCell<Vec<SharedLog>>,
    /// Those touched since the last checkpoint.
    changed: RefCell<Vec<SharedLog>>,
    /// What all logs have in segments, as of the last round, in bytes.
    bytes: Cell<u64>,
}

impl Watched {
    /// A log that no checkpoint knows as it is.
    pub(crate) fn add(&self, shared: &SharedLog) {
        self.touch(shared, &mut shared.borrow_mut());
    }

    /// Something of the log has become durable. `log` is what `shared` holds.
    pub(crate) fn touch(&self, shared: &SharedLog, log: &mut Log) {
        for (place, list) in [(DirtyList::Housekeeping, &self.busy), (DirtyList::Checkpoint, &self.changed)] {
            if log.join_list(place) {
                list.borrow_mut().push(shared.clone());
            }
        }
    }

    /// The logs that the next round has to look at.
    pub(super) fn busy(&self) -> Vec<SharedLog> {
        let mut busy = self.busy.borrow_mut();
        busy.retain(|log| {
            let mut log = log.borrow_mut();
            self.count(&mut log);
            log.retain_in_list(DirtyList::Housekeeping)
        });
        busy.clone()
    }

    /// Counts anew what the log has in segments.
    pub(crate) fn count(&self, log: &mut Log) {
        self.bytes.set(log.recount_stored_bytes(self.bytes.get()));
    }

    /// What all logs have in segments, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// The logs that the checkpoint may lack something of.
    pub(super) fn changed(&self) -> Vec<SharedLog> {
        let changed = self.changed.borrow();
        changed.iter().filter(|log| log.borrow().is_dirty() && !log.borrow().is_deleted()).cloned().collect()
    }

    /// A checkpoint is durable: what it says needs no other.
    pub(super) fn on_checkpoint(&self) {
        self.changed.borrow_mut().retain(|log| log.borrow_mut().retain_in_list(DirtyList::Checkpoint));
    }

    /// Lets go of the logs of deleted topics.
    pub(super) fn forget_gone(&self) {
        for list in [&self.busy, &self.changed] {
            list.borrow_mut().retain(|log| !log.borrow().is_deleted());
        }
    }

    /// Whether the checkpoint would miss what it lacks of the log.
    pub(super) fn misses(log: &Log) -> bool {
        log.is_changed() && !log.is_deleted() && !log.is_listed(DirtyList::Checkpoint)
    }
}
