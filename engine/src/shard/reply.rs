//! Routing of a shard's reply back to the requester.

use std::rc::Weak;

use super::message::Reply;
use super::purgatory::RequestKey;
use crate::io::local;

/// Delivers replies to the cores that sent the requests, so that a shard need not know about cores.
pub(crate) trait ReplyRouter {
    /// Delivers `reply` to core `to`, for the request identified by `token`.
    fn deliver(&self, to: usize, token: u64, reply: Reply);
}

/// The destination of a shard's reply.
pub(crate) enum ReplyTo {
    /// A task on this core.
    Local(local::Sender<Reply>),
    /// A requester reached through the router, given as its core index and request id. The weak reference expires at
    /// broker shutdown.
    Remote(Weak<dyn ReplyRouter>, usize, u64),
}

impl ReplyTo {
    /// Sends the reply. It is discarded if the broker has shut down.
    pub(crate) fn send(self, reply: Reply) {
        match self {
            ReplyTo::Local(sender) => sender.send(reply),
            ReplyTo::Remote(router, to, token) => {
                if let Some(router) = router.upgrade() {
                    router.deliver(to, token, reply);
                }
            }
        }
    }

    /// Returns the requester's core index and token, or `None` for a local request.
    pub(super) fn request_key(&self) -> Option<RequestKey> {
        match self {
            ReplyTo::Local(_) => None,
            ReplyTo::Remote(_, core, token) => Some((*core, *token)),
        }
    }
}
