//! Carries the controller requests of a single node to its own event loop, and the replies back. Nothing can be lost on
//! that way and no other controller exists, so a request is never resent and never times out.
//!
//! Invariant: a reply is held back until the metadata that this node serves to clients includes the request's effect.

use std::collections::{BTreeMap, VecDeque};

use engine_runtime::io::local;

use crate::controller::{ControllerReply, ControllerRequest};

/// The outstanding controller requests of a single node, each with a number.
#[derive(Default)]
pub(super) struct Loopback {
    next_number: u64,
    unread: Vec<(u64, ControllerRequest)>,
    reply_to: BTreeMap<u64, local::Sender<ControllerReply>>,
    /// The replies, each with its request's number and the metadata offset on which it is based. Sorted by offset.
    held: VecDeque<(u64, i64, ControllerReply)>,
}

impl Loopback {
    pub(super) fn submit(&mut self, request: ControllerRequest) -> local::Receiver<ControllerReply> {
        let (reply_to, receiver) = local::oneshot();
        self.unread.push((self.next_number, request));
        self.reply_to.insert(self.next_number, reply_to);
        self.next_number += 1;
        receiver
    }

    /// Takes the requests that the event loop has not read yet, oldest first.
    pub(super) fn take_requests(&mut self) -> Vec<(u64, ControllerRequest)> {
        std::mem::take(&mut self.unread)
    }

    /// Holds the reply to request `number` until the metadata at `offset` is published.
    pub(super) fn hold(&mut self, number: u64, offset: i64, reply: ControllerReply) {
        self.held.push_back((number, offset, reply));
    }

    /// Delivers the replies that are based on metadata up to the offset `published`.
    pub(super) fn release(&mut self, published: i64) {
        while let Some((number, _, reply)) = self.held.pop_front_if(|(_, offset, _)| *offset <= published) {
            self.reply_to.remove(&number).expect("a reply must match a pending request").send(reply);
        }
    }
}
