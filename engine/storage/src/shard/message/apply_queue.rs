//! The metadata images that wait for a shard to apply them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use engine_metadata::NewImage;
use engine_runtime::io::local::Notify;

use super::reply::ReplyTo;

/// FIFO queue of metadata images waiting to be applied.
#[derive(Default)]
pub(in crate::shard) struct ApplyQueue {
    images: RefCell<VecDeque<(NewImage, ReplyTo)>>,
    notify: Notify,
    /// True while a metadata image is being applied. During that time some partitions already reflect the new image,
    /// while the shard still exposes the previous one.
    is_busy: Cell<bool>,
}

impl ApplyQueue {
    pub(in crate::shard) fn push(&self, image: NewImage, reply: ReplyTo) {
        self.images.borrow_mut().push_back((image, reply));
        self.notify.notify();
    }

    /// Waits for the next image. The queue is then busy until [`ApplyQueue::finish`].
    pub(in crate::shard) async fn begin_next(&self) -> (NewImage, ReplyTo) {
        let next = self.notify.wait_until(|| self.images.borrow_mut().pop_front()).await;
        assert!(!self.is_busy.get(), "metadata images must be applied one at a time");
        self.is_busy.set(true);
        next
    }

    pub(in crate::shard) fn finish(&self) {
        self.is_busy.set(false);
        self.notify.notify();
    }

    /// Waits until the shard is not in the middle of applying a cluster metadata update. All its partitions then match
    /// its current metadata.
    pub(in crate::shard) async fn idle(&self) {
        self.notify.wait_until(|| (!self.is_busy.get()).then_some(())).await;
    }
}
