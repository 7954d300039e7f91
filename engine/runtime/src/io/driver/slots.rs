//! The table of a core's operations. The index of its slot identifies an operation to the kernel interface.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

#[cfg(feature = "faults")]
use super::faults::{FaultAction, Faults};
use super::op::Op;
#[cfg(feature = "faults")]
use crate::io::system;
use crate::io::zero_copy::PinnedSend;

enum Slot {
    Free,
    /// The operation is queued or in flight. `waker` wakes the task that awaits it.
    Waiting {
        op: Op,
        waker: Option<Waker>,
    },
    /// An operation that is still queued or in flight, but whose future was dropped. It is kept until it completes,
    /// because the kernel may still use its buffers.
    Abandoned(Op),
    Done {
        op: Op,
        result: i32,
    },
}

/// Owns each operation from its start until its task takes the result.
pub(super) struct Slots {
    slots: Vec<Slot>,
    free: Vec<usize>,
    /// The zero-copy sends that await their notification, by slot. A notification cannot be cancelled and may take
    /// minutes, so it does not count as in flight.
    pinned: BTreeMap<usize, Rc<PinnedSend>>,
    /// The wakers of the tasks whose operations have just completed.
    pub(super) woken: Vec<Waker>,
    #[cfg(feature = "faults")]
    faults: Faults,
    /// The completions that fault injection is holding back. Each entry has the time at which to deliver it, the
    /// operation's index and its result.
    #[cfg(feature = "faults")]
    delayed: Vec<(u64, usize, i32)>,
}

impl Slots {
    pub(super) fn new() -> Slots {
        Slots {
            slots: Vec::new(),
            free: Vec::new(),
            pinned: BTreeMap::new(),
            woken: Vec::new(),
            #[cfg(feature = "faults")]
            faults: Faults::from_environment(),
            #[cfg(feature = "faults")]
            delayed: Vec::new(),
        }
    }

    /// Stores a new operation, and returns it with the index of its slot.
    pub(super) fn insert(&mut self, op: Op) -> (usize, &mut Op) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::Free);
            self.slots.len() - 1
        });
        if let Op::SendZeroCopy { send, .. } = &op {
            self.pinned.insert(index, send.clone());
        }
        self.slots[index] = Slot::Waiting { op, waker: None };
        let Slot::Waiting { op, .. } = &mut self.slots[index] else {
            unreachable!("a newly queued I/O operation is not in the Waiting state")
        };
        #[cfg(feature = "faults")]
        self.faults.on_submit(op);
        (index, op)
    }

    /// Returns the operation at `index`, which must be queued or in flight.
    pub(super) fn unfinished(&mut self, index: usize) -> &mut Op {
        match &mut self.slots[index] {
            Slot::Waiting { op, .. } | Slot::Abandoned(op) => op,
            Slot::Free | Slot::Done { .. } => unreachable!("an I/O operation completed twice"),
        }
    }

    /// Returns the indexes of the unfinished operations that may never complete by themselves.
    pub(super) fn waiting_for_peer(&self) -> impl Iterator<Item = usize> {
        let waits = |slot: &Slot| matches!(slot, Slot::Waiting { op, .. } | Slot::Abandoned(op) if op.waits_for_peer());
        (0..self.slots.len()).filter(move |index| waits(&self.slots[*index]))
    }

    /// Empties the slot at `index`. The caller must then either fill or recycle it.
    fn take(&mut self, index: usize) -> Slot {
        std::mem::replace(&mut self.slots[index], Slot::Free)
    }

    /// Makes a slot available again, unless its operation or its notification is outstanding.
    fn recycle(&mut self, index: usize) {
        if matches!(self.slots[index], Slot::Free) && !self.pinned.contains_key(&index) {
            self.free.push(index);
        }
    }

    /// Records that no notification will follow the result of the operation at `index`.
    pub(super) fn unpin(&mut self, index: usize) {
        self.pinned.remove(&index);
    }

    /// Releases the buffers of a zero-copy send, which the kernel no longer reads.
    pub(super) fn on_notification(&mut self, index: usize, was_copied: bool) {
        if let Some(send) = self.pinned.remove(&index) {
            send.on_notification(was_copied);
            self.recycle(index);
        }
    }

    /// Records the kernel's result of the operation at `index`, after fault injection.
    pub(super) fn complete(&mut self, index: usize, result: i32) {
        #[cfg(feature = "faults")]
        let Some(result) = self.inject_fault(index, result) else { return };
        self.finish(index, result);
    }

    fn finish(&mut self, index: usize, result: i32) {
        match self.take(index) {
            Slot::Waiting { op, waker } => {
                self.slots[index] = Slot::Done { op, result };
                self.woken.extend(waker);
            }
            Slot::Abandoned(op) => {
                self.recycle(index);
                op.discard(result);
            }
            Slot::Free | Slot::Done { .. } => unreachable!("an I/O operation completed twice"),
        }
    }

    /// Takes the result and the operation at `index` once it has completed.
    pub(super) fn poll(&mut self, index: usize, cx: &mut Context<'_>) -> Poll<(i32, Op)> {
        if let Slot::Waiting { waker, .. } = &mut self.slots[index] {
            if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                *waker = Some(cx.waker().clone());
            }
            return Poll::Pending;
        }
        let Slot::Done { op, result } = self.take(index) else {
            unreachable!("an I/O operation was released while its future was still being polled")
        };
        self.recycle(index);
        Poll::Ready((result, op))
    }

    /// Cleans up after the future of the operation at `index` was dropped.
    ///
    /// If `withdraw` takes the operation back from the kernel interface, returns it for the caller to drop. Otherwise
    /// its buffers are kept until it completes.
    pub(super) fn abandon(&mut self, index: usize, withdraw: impl FnOnce(&Op) -> bool) -> Option<Op> {
        match self.take(index) {
            Slot::Done { op, result } => {
                self.recycle(index);
                op.discard(result);
                None
            }
            Slot::Waiting { op, .. } => {
                if !withdraw(&op) {
                    self.slots[index] = Slot::Abandoned(op);
                    return None;
                }
                self.unpin(index);
                self.recycle(index);
                Some(op)
            }
            Slot::Free | Slot::Abandoned(_) => {
                unreachable!("an I/O operation was released before its future was dropped")
            }
        }
    }
}

#[cfg(feature = "faults")]
impl Slots {
    /// Applies fault injection to a completion. Returns the result to report, or `None` if the completion is delayed.
    fn inject_fault(&mut self, index: usize, result: i32) -> Option<i32> {
        let (Slot::Waiting { op, .. } | Slot::Abandoned(op)) = &self.slots[index] else { return Some(result) };
        match self.faults.on_complete(op, result) {
            FaultAction::Report(result) => Some(result),
            FaultAction::Delay(delay_ns) => {
                self.delayed.push((system::monotonic_ns() + delay_ns, index, result));
                None
            }
        }
    }

    /// Delivers the completions that fault injection held back and whose delay has now passed.
    pub(super) fn release_delayed(&mut self) {
        let now = system::monotonic_ns();
        while let Some(position) = self.delayed.iter().position(|(due, ..)| *due <= now) {
            let (_, index, result) = self.delayed.swap_remove(position);
            self.finish(index, result);
        }
    }

    /// Returns the monotonic time at which the first delayed completion is due.
    pub(super) fn first_delayed(&self) -> Option<u64> {
        self.delayed.iter().map(|(due, ..)| *due).min()
    }
}

/// Without fault injection, no completion is delayed.
#[cfg(not(feature = "faults"))]
impl Slots {
    pub(super) fn release_delayed(&mut self) {}

    pub(super) fn first_delayed(&self) -> Option<u64> {
        None
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        // A closed socket may still be sending these buffers, so they must never be reused.
        std::mem::forget(std::mem::take(&mut self.pinned));
    }
}
