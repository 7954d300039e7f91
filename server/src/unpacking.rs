//! How much of the memory of answers large requests have while they are served.
//!
//! The invariant: those of one kind have no more than half of it together. To serve one may take long, and nobody can be made to give
//! its memory back meanwhile.

use std::cell::Cell;

use engine::accounts::Class;
use engine::io::local::{Bell, Line};
use engine::node::Core;
use futures_lite::future;

use crate::client::Client;

/// What requests of one kind share.
#[derive(Default)]
pub struct Half {
    used: Cell<usize>,
    line: Line,
    freed: Bell,
}

/// A request's part of a [`Half`].
pub struct Part<'a> {
    of: &'a Half,
    /// How much that is.
    pub bytes: usize,
}

impl Half {
    /// So many bytes of it, or all; `None` if the client leaves before.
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
