//! Forwards a node's controller requests to the active controller.
//!
//! A request is resent until it has a reply. One controller executes it only once, but after a failover the new
//! controller executes it again, as in Kafka.
//!
//! Invariant: a reply is delivered only after this node has published the image that it is based on, unless that wait
//! times out.

use std::collections::BTreeMap;
use std::time::Duration;

use super::message::Ask;
use crate::controller::{ControllerReply, ControllerRequest};
use crate::io::{Instant, local};
use crate::protocol::{ErrorCode, Refusal};

/// Interval at which an unanswered request is resent to the same controller.
const AGAIN: Duration = Duration::from_secs(1);
/// A request fails after this long without any contact with a controller, and after `REQUEST_TIMEOUT` in any case.
const PATIENCE: Duration = Duration::from_secs(5);
const LONGEST: Duration = Duration::from_secs(60);

/// The active controller's id and term, and when its last heartbeat arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Heard {
    pub node_id: i32,
    pub term: u64,
    pub at: Instant,
}

/// A node's outstanding controller requests, with their retry and timeout state.
#[derive(Default)]
pub(super) struct Forwarder {
    next_number: u64,
    open: BTreeMap<u64, Open>,
}

struct Open {
    request: ControllerRequest,
    reply_to: local::Sender<ControllerReply>,
    asked: Instant,
    /// The controller term and time of the last send.
    sent: Option<(u64, Instant)>,
    reply: Option<(i64, ControllerReply)>,
}

impl Forwarder {
    pub(super) fn ask(&mut self, now: Instant, request: ControllerRequest) -> local::Receiver<ControllerReply> {
        let (reply_to, receiver) = local::oneshot();
        self.open.insert(self.next_number, Open { request, reply_to, asked: now, sent: None, reply: None });
        self.next_number += 1;
        receiver
    }

    pub(super) fn on_reply(&mut self, number: u64, offset: i64, reply: ControllerReply) {
        if let Some(open) = self.open.get_mut(&number) {
            open.reply.get_or_insert((offset, reply));
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    /// Delivers the replies covered by the image at offset `published`, and fails requests that have timed out. Returns
    /// the requests to send or resend to `controller`.
    pub(super) fn turn(&mut self, now: Instant, controller: Option<Heard>, shown: i64) -> Vec<Ask> {
        let is_over = |_: &u64, open: &mut Open| {
            let last_news = controller.map_or(open.asked, |heard| heard.at.max(open.asked));
            let is_late = now.since(last_news) > PATIENCE || now.since(open.asked) > LONGEST;
            is_late || open.reply.as_ref().is_some_and(|(offset, _)| *offset <= shown)
        };
        for (_, Open { request, reply_to, reply, .. }) in self.open.extract_if(.., is_over) {
            let late = || {
                let why =
                    "No controller responded; check that a majority of the quorum is running. The change may \
                     still take effect.";
                request.refused(&Refusal::new(ErrorCode::RequestTimedOut, why))
            };
            reply_to.send(reply.map_or_else(late, |(_, reply)| reply));
        }
        let (Some(Heard { term, .. }), Some(&oldest)) = (controller, self.open.keys().next()) else {
            return Vec::new();
        };
        let is_due = |(_, open): &(&u64, &mut Open)| {
            open.reply.is_none() && open.sent.is_none_or(|(of, at)| of != term || now.since(at) >= AGAIN)
        };
        let ask = |(number, open): (&u64, &mut Open)| {
            open.sent = Some((term, now));
            Ask { number: *number, oldest, request: open.request.clone() }
        };
        self.open.iter_mut().filter(is_due).map(ask).collect()
    }
}
