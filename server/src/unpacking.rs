//! Limits how much response memory large requests may hold while they are being handled.
//!
//! Invariant: the requests of one pool hold at most half of the response memory. Handling one can take a long time, and
//! its memory cannot be reclaimed in the meantime.

use std::cell::Cell;

use engine::accounts::Class;
use engine::io::local::{Bell, Line};
use engine::node::Core;
use futures_lite::future;

use crate::client::Client;

/// A FIFO pool of memory for one kind of large request, sized at half of the response memory.
#[derive(Default)]
pub struct Half {
    used: Cell<usize>,
    line: Line,
    freed: Bell,
}

/// One request's share of a [`LargeRequestPool`], released on drop.
pub struct Part<'a> {
    of: &'a Half,
    /// Size of the share in bytes.
    pub bytes: usize,
}

impl Half {
    /// Waits for `bytes` of the pool, capped at the pool's size. Returns `None` if the client disconnects first.
    pub async fn take(&self, core: &Core, client: &Client, bytes: usize) -> Option<Part<'_>> {
        let most = core.accounts().limit(Class::Answers) / 2;
        let bytes = bytes.min(most);
        let taken = async {
            let _turn = self.line.turn().await;
            self.freed.until(|| (self.used.get() + bytes <= most).then_some(())).await;
            self.used.update(|used| used + bytes);
            client.starves_since.set(None);
            Some(Part { of: self, bytes })
        };
        let left = async {
            client.starves_since.set(Some(core.io().now()));
            client.left().await;
            None
        };
        future::or(taken, left).await
    }
}

impl Drop for Part<'_> {
    fn drop(&mut self) {
        self.of.used.update(|used| used - self.bytes);
        self.of.freed.ring();
    }
}
