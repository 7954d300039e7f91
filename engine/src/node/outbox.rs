//! Collects the produce requests and replies that one core sends to the others, so that many share a mailbox message.
//!
//! The first entry wakes the task that sends the messages. That task runs after the tasks that are already runnable,
//! and their entries join the same messages. No timer is involved, so an idle core sends at once.
//!
//! Invariant: the entries for one core keep their order.

use std::cell::RefCell;

use crate::io::local::Notify;
use crate::shard::message::{Parts, Produce, Produced};

/// A message is sent as soon as it has this many entries, so that its receiver can work while the sender continues.
const MAX_ENTRIES: usize = 64;

/// A produce request or its reply, with the request's id.
pub enum ProduceMessage {
    /// A request for the shard of the receiving core.
    Request(u64, Produce),
    /// The reply to a request from the receiving core.
    Reply(u64, Parts<Produced>),
}

/// The unsent produce requests and replies of one core.
pub(super) struct Outbox {
    /// Indexed by the receiving core.
    entries: RefCell<Vec<Vec<ProduceMessage>>>,
    added: Notify,
}

impl Outbox {
    pub(super) fn new(cores: usize) -> Outbox {
        Outbox { entries: RefCell::new((0..cores).map(|_| Vec::new()).collect()), added: Notify::default() }
    }

    /// Adds an entry for core `to`. Returns true if the entries for that core now fill a message.
    pub(super) fn push(&self, to: usize, entry: ProduceMessage) -> bool {
        self.entries.borrow_mut()[to].push(entry);
        self.added.notify();
        self.entries.borrow()[to].len() >= MAX_ENTRIES
    }

    /// Removes the entries for core `to`, oldest first.
    pub(super) fn take(&self, to: usize) -> Vec<ProduceMessage> {
        std::mem::take(&mut self.entries.borrow_mut()[to])
    }

    /// Waits until there is an entry for any core.
    pub(super) async fn wait_for_entries(&self) {
        self.added.wait_until(|| self.entries.borrow().iter().any(|entries| !entries.is_empty()).then_some(())).await;
    }
}
