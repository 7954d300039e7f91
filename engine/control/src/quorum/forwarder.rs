//! Forwards a node's controller requests to the active controller.
//!
//! A request is resent until it has a reply. The controller does not execute duplicates. After a failover, however, the
//! new controller executes the request again, as in Kafka.
//!
//! Invariant: a reply is held back until the metadata that this node serves to clients includes the request's effect,
//! or until a timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use engine_runtime::io::{Instant, local};
use engine_runtime::link::connection::TrafficClass;
use wire::protocol::{ApiError, ErrorCode};

use super::message::{ForwardedRequest, request_class};
use crate::controller::{ControllerReply, ControllerRequest};

/// Interval at which an unanswered request is resent to the same controller.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// How long a forwarded controller request waits while no controller is heard from, before it fails. `REQUEST_TIMEOUT`
/// limits its total wait.
const NO_CONTROLLER_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The active controller's id and term, and when its last heartbeat arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ControllerContact {
    pub node_id: i32,
    pub term: u64,
    pub at: Instant,
}

/// A node's outstanding controller requests, with their retry and timeout state.
#[derive(Default)]
pub(super) struct Forwarder {
    next_number: u64,
    pending: BTreeMap<u64, PendingRequest>,
}

struct PendingRequest {
    request: ControllerRequest,
    reply_to: local::Sender<ControllerReply>,
    submitted_at: Instant,
    /// The controller's Raft term and the time when this request was last sent. `None` if it has not been sent.
    sent: Option<(u64, Instant)>,
    reply: Option<(i64, ControllerReply)>,
}

impl Forwarder {
    pub(super) fn submit(&mut self, now: Instant, request: ControllerRequest) -> local::Receiver<ControllerReply> {
        let (reply_to, receiver) = local::oneshot();
        self.pending
            .insert(self.next_number, PendingRequest { request, reply_to, submitted_at: now, sent: None, reply: None });
        self.next_number += 1;
        receiver
    }

    pub(super) fn on_reply(&mut self, number: u64, offset: i64, reply: ControllerReply) {
        if let Some(pending) = self.pending.get_mut(&number) {
            pending.reply.get_or_insert((offset, reply));
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Advances the requests being forwarded to the controller. Delivers their replies or timeout errors, and returns
    /// the requests that must now be sent or resent.
    ///
    /// `published` is the metadata log offset that this node's clients can see. A reply is held back until that offset
    /// includes the change that the request made.
    ///
    /// `has_backlog` returns true if the connection to a node is still sending earlier messages of a class. The resend
    /// interval of a request begins only when that ends.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        controller: Option<ControllerContact>,
        published: i64,
        has_backlog: impl Fn(i32, TrafficClass) -> bool,
    ) -> Vec<ForwardedRequest> {
        let is_finished = |_: &u64, pending: &mut PendingRequest| {
            let last_contact = controller.map_or(pending.submitted_at, |contact| contact.at.max(pending.submitted_at));
            let is_timed_out =
                now.since(last_contact) > NO_CONTROLLER_TIMEOUT || now.since(pending.submitted_at) > REQUEST_TIMEOUT;
            is_timed_out || pending.reply.as_ref().is_some_and(|(offset, _)| *offset <= published)
        };
        for (_, PendingRequest { request, reply_to, reply, .. }) in self.pending.extract_if(.., is_finished) {
            let timeout_reply = || {
                let message = format!(
                    "No controller responded; check that a majority of the quorum is running. {}",
                    ApiError::UNKNOWN_OUTCOME
                );
                request.rejected(&ApiError::new(ErrorCode::RequestTimedOut, message))
            };
            reply_to.send(reply.map_or_else(timeout_reply, |(_, reply)| reply));
        }
        let (Some(ControllerContact { node_id, term, .. }), Some(&oldest)) = (controller, self.pending.keys().next())
        else {
            return Vec::new();
        };
        let backlogged =
            [TrafficClass::Log, TrafficClass::Admin].map(|class| has_backlog(node_id, class).then_some(class));
        for pending in self.pending.values_mut().filter(|it| backlogged.contains(&Some(request_class(&it.request)))) {
            pending.sent = pending.sent.map(|(sent_term, _)| (sent_term, now));
        }
        let is_due = |(_, pending): &(&u64, &mut PendingRequest)| {
            pending.reply.is_none()
                && pending.sent.is_none_or(|(sent_term, at)| sent_term != term || now.since(at) >= RESEND_INTERVAL)
        };
        let prepare = |(number, pending): (&u64, &mut PendingRequest)| {
            pending.sent = Some((term, now));
            ForwardedRequest { number: *number, oldest, request: pending.request.clone() }
        };
        self.pending.iter_mut().filter(is_due).map(prepare).collect()
    }
}
