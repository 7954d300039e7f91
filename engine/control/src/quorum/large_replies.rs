//! Limits the large replies that the active controller keeps for resent requests.
//!
//! A node confirms a reply only with its next request, which can take a minute. Without a limit, a client could leave
//! one reply of many megabytes in the controller for each broker. A request whose reply was evicted still counts as a
//! duplicate until the Raft term changes. If the first copy of that reply was lost too, the request times out.

use std::collections::VecDeque;

use super::active::Requester;
use super::forwarder::REQUEST_TIMEOUT;
use crate::io::Instant;

/// The encoded size from which a reply is large.
pub(super) const MIN_LARGE_REPLY_BYTES: usize = 16 << 10;
/// The maximum total encoded size of the cached large replies. The newest reply may exceed it alone.
const MAX_BYTES: usize = 4 << 20;
/// The maximum number of cached large replies. A list of successes takes 32 times its encoded size in memory.
const MAX_REPLIES: usize = 4;

/// The large replies in the cache, oldest first.
#[derive(Default)]
pub(super) struct LargeReplies(VecDeque<LargeReply>);

struct LargeReply {
    to: Requester,
    bytes: usize,
    /// The time by which the requester has stopped resending.
    expires_at: Instant,
}

impl LargeReplies {
    /// Records that a reply with an encoded size of `bytes` has been cached.
    pub(super) fn push(&mut self, now: Instant, to: Requester, bytes: usize) {
        self.0.push_back(LargeReply { to, bytes, expires_at: now + REQUEST_TIMEOUT });
    }

    /// Returns the next request whose reply must be evicted, if any.
    pub(super) fn pop_evicted(&mut self, now: Instant) -> Option<Requester> {
        let bytes: usize = self.0.iter().map(|reply| reply.bytes).sum();
        let is_full = self.0.len() > if bytes > MAX_BYTES { 1 } else { MAX_REPLIES };
        self.0.pop_front_if(|oldest| is_full || oldest.expires_at <= now).map(|oldest| oldest.to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::frame::Sender;

    #[test]
    fn oldest_replies_are_evicted_by_number_size_and_age() {
        let start = Instant::default();
        let mut replies = LargeReplies::default();
        let mut push = |number, bytes| {
            replies.push(start, (Sender::default(), number), bytes);
            Vec::from_iter(std::iter::from_fn(|| replies.pop_evicted(start)).map(|(_, number)| number))
        };
        assert!((0..4).all(|number| push(number, MIN_LARGE_REPLY_BYTES).is_empty()));
        assert_eq!(push(4, MIN_LARGE_REPLY_BYTES), [0]);
        assert_eq!(push(5, 2 * MAX_BYTES), [1, 2, 3, 4]);
        assert_eq!(replies.pop_evicted(start + REQUEST_TIMEOUT / 2), None);
        assert_eq!(replies.pop_evicted(start + REQUEST_TIMEOUT), Some((Sender::default(), 5)));
    }
}
