//! The large replies that the active controller keeps for resent requests.
//!
//! A node confirms a reply only with its next request, which can take a minute. Without a limit, a client could leave
//! one reply of many megabytes in the controller for each broker. A request whose reply was evicted still counts as a
//! duplicate until the Raft term changes. If the first copy of that reply was lost too, the request times out.
//!
//! The replies are kept encoded, so that their size is known. The shards deduct that size from their memory budgets.

use std::collections::VecDeque;

use bytes::Bytes;
use engine_runtime::io::Instant;
use engine_runtime::link::connection::TrafficClass;
use engine_runtime::link::field::{Decoder, Encoder, Field};
use engine_runtime::link::peers::PeerMessage;
use engine_runtime::version::Version;
use wire::protocol::Uuid;

use super::forwarder::REQUEST_TIMEOUT;
use super::message::Message;

/// The encoded size from which a reply is large.
const MIN_REPLY_BYTES: usize = 16 << 10;
/// The maximum total size of the cached large replies. The newest reply may exceed it alone.
const MAX_BYTES: usize = 4 << 20;

/// The incarnation id of a request's sender, and the request's sequence number.
type RequestId = (Uuid, u64);

/// The large replies in the cache, oldest first.
#[derive(Default)]
pub(super) struct LargeReplies(VecDeque<CachedReply>);

struct CachedReply {
    request: RequestId,
    reply: LargeReply,
    /// The time by which the requester has stopped resending.
    expires_at: Instant,
}

/// An encoded reply to an admin request.
pub(super) struct LargeReply(Bytes);

impl LargeReply {
    /// Returns `None` unless `reply` is large. Only the replies to admin requests have a size that a client chooses.
    pub(super) fn encode(reply: &Message) -> Option<LargeReply> {
        if reply.class() != TrafficClass::Admin {
            return None;
        }
        let mut encoder = Encoder::new(Version::MAX);
        reply.put(&mut encoder);
        let chunks = encoder.finish()?;
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        // Unlike the chunks, the copy has no unused capacity.
        (bytes >= MIN_REPLY_BYTES).then(|| LargeReply(chunks.concat().into()))
    }

    /// Returns the reply, or `None` if its receiver could not decode it either.
    pub(super) fn decode(&self) -> Option<Message> {
        Message::get(&mut Decoder::new(self.0.clone(), Version::MAX))
    }
}

impl LargeReplies {
    /// Caches `reply`, and evicts the oldest replies that no longer fit.
    pub(super) fn insert(&mut self, now: Instant, request: RequestId, reply: LargeReply) {
        self.0.push_back(CachedReply { request, reply, expires_at: now + REQUEST_TIMEOUT });
        while self.0.len() > 1 && self.bytes() > MAX_BYTES {
            self.0.pop_front();
        }
    }

    pub(super) fn get(&self, request: RequestId) -> Option<&LargeReply> {
        self.0.iter().find(|cached| cached.request == request).map(|cached| &cached.reply)
    }

    /// Evicts the replies to the requests of `incarnation` whose sequence numbers are below `oldest`.
    pub(super) fn confirm(&mut self, incarnation: Uuid, oldest: u64) {
        self.0.retain(|cached| !((incarnation, 0)..(incarnation, oldest)).contains(&cached.request));
    }

    /// Evicts the replies to the requests that are no longer resent.
    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|cached| now < cached.expires_at);
    }

    /// Returns the total size of the cached replies.
    pub(super) fn bytes(&self) -> usize {
        self.0.iter().map(|cached| cached.reply.0.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::ControllerReply;

    const NODE: Uuid = Uuid([1; 16]);

    fn encode(bytes: usize) -> Option<LargeReply> {
        LargeReply::encode(&Message::Reply(1, 2, ControllerReply::Operations(Ok("x".repeat(bytes)))))
    }

    #[test]
    fn only_large_replies_are_encoded() {
        assert!(encode(MIN_REPLY_BYTES / 2).is_none());
        let decoded = encode(MIN_REPLY_BYTES).and_then(|reply| reply.decode());
        let Some(Message::Reply(1, 2, ControllerReply::Operations(Ok(text)))) = decoded else {
            panic!("the decoded reply differs from the original")
        };
        assert_eq!(text.len(), MIN_REPLY_BYTES);
    }

    #[test]
    fn replies_are_evicted_by_size_confirmation_and_age() {
        let start = Instant::default();
        let large = |bytes| encode(bytes).expect("the reply is large");
        let cached = |replies: &LargeReplies| Vec::from_iter((0..5).filter(|it| replies.get((NODE, *it)).is_some()));
        let mut replies = LargeReplies::default();
        (0..4).for_each(|number| replies.insert(start, (NODE, number), large(MAX_BYTES / 4)));
        assert_eq!(cached(&replies), [1, 2, 3]);
        replies.confirm(Uuid([2; 16]), 4);
        replies.confirm(NODE, 2);
        assert_eq!(cached(&replies), [2, 3]);
        replies.insert(start, (NODE, 4), large(2 * MAX_BYTES));
        replies.expire(start + REQUEST_TIMEOUT / 2);
        assert_eq!(cached(&replies), [4]);
        replies.expire(start + REQUEST_TIMEOUT);
        assert_eq!(replies.bytes(), 0);
    }
}
