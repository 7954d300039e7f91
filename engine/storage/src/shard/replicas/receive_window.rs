//! Limits the bytes of the large frames that a shard receives from one broker at a time.
//!
//! A link reserves a whole frame before it reads the body, so partly received frames cannot wait for each other. A
//! frame that is alone is admitted whatever its size.

use std::cell::Cell;

use engine_runtime::io::local::{FifoLock, Notify};

#[derive(Default)]
pub(super) struct ReceiveWindow {
    used_bytes: Cell<usize>,
    /// Held by the link that has waited longest.
    turn: FifoLock,
    released: Notify,
}

/// The reservation for one frame.
pub(super) struct Admission<'a>(&'a ReceiveWindow, usize);

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.0.used_bytes.update(|used| used - self.1);
        self.0.released.notify();
    }
}

impl ReceiveWindow {
    /// Waits until a frame of `bytes` fits into a window of `max_bytes`. Frames are admitted in order.
    pub(super) async fn admit(&self, bytes: usize, max_bytes: usize) -> Admission<'_> {
        let _turn = self.turn.lock().await;
        let fits = || self.used_bytes.get() == 0 || self.used_bytes.get() + bytes <= max_bytes;
        self.released.wait_until(|| fits().then_some(())).await;
        self.used_bytes.update(|used| used + bytes);
        Admission(self, bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use engine_runtime::io::local::poll_now;

    use super::*;

    #[test]
    fn a_stalled_frame_blocks_only_its_own_bytes() {
        let window = ReceiveWindow::default();
        let stalled = poll_now(window.admit(30, 100));
        let others = [(); 3].map(|()| poll_now(window.admit(20, 100)).expect("the window has space"));
        let mut large = pin!(window.admit(500, 100));
        assert!(poll_now(&mut large).is_none());
        assert!(poll_now(window.admit(1, 100)).is_none(), "a small frame must not overtake");
        drop((stalled, others));
        assert!(poll_now(&mut large).is_some());
    }
}
