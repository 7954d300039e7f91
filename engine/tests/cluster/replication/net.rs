//! The test network: a clock, a random number generator and the messages in flight.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine_control::controller::brokers::Registration;
use engine_control::controller::sessions::Heartbeat;
use engine_metadata::partitions::IsrChange;
use engine_metadata::{MetadataImage, random_id};
use engine_replication::message::Message;
use engine_runtime::io::Instant;
use engine_runtime::link::frame::Sender;
use engine_storage::log::PartitionId;
use wire::protocol::Uuid;

use super::ms;
use crate::rng::Rng;

/// The controller's address, used in place of a broker id.
pub(super) const CONTROLLER: i32 = 0;

#[derive(Clone)]
pub(super) enum Content {
    /// A replication message between brokers.
    Frame(Sender, Message),
    /// The connection to the sender broke and lost a message.
    Broken,
    /// A broker heartbeat and its send time.
    Heartbeat(Heartbeat, Instant),
    /// A broker registration and the nonce it echoes.
    Register(Box<Registration>, u64),
    Alter(PartitionId, IsrChange),
    AlterRejected(PartitionId, IsrChange),
    /// The controller's nonce. A response to an unfenced broker's heartbeat also carries that heartbeat's send time.
    Nonce(u64, Option<Instant>),
    Image(Arc<MetadataImage>),
}

#[derive(Clone)]
pub(super) struct Envelope {
    pub from: i32,
    pub to: i32,
    pub content: Content,
}

pub(super) struct Net {
    pub now: Instant,
    pub rng: Rng,
    /// Messages per thousand that are delivered again up to 4 s later, even if the sender has crashed.
    pub duplicates_per_mille: u64,
    /// Selects the messages to hold back in `held`.
    pub hold_filter: fn(&Envelope) -> bool,
    pub held: Vec<Envelope>,
    in_flight: BTreeMap<(Instant, u64), Envelope>,
    sent: u64,
    /// End time of each link's outage, keyed by (from, to). The next two maps hold its maximum delay and latest
    /// delivery time.
    blocked_until: BTreeMap<(i32, i32), Instant>,
    pub delay_ms: BTreeMap<(i32, i32), u64>,
    last_at: BTreeMap<(i32, i32), Instant>,
}

impl Net {
    pub(super) fn new(seed: u64) -> Net {
        Net {
            now: Instant::default(),
            rng: Rng::new(seed),
            duplicates_per_mille: 0,
            hold_filter: |_| false,
            held: Vec::new(),
            in_flight: BTreeMap::new(),
            sent: 0,
            blocked_until: BTreeMap::new(),
            delay_ms: BTreeMap::new(),
            last_at: BTreeMap::new(),
        }
    }

    pub(super) fn random_id(&mut self) -> Uuid {
        random_id(&mut || self.rng.below(u64::MAX))
    }

    /// Drops all messages from `from` to `to` for the given time.
    pub(super) fn block_link(&mut self, from: i32, to: i32, milliseconds: u64) {
        self.blocked_until.insert((from, to), self.now + ms(milliseconds));
    }

    pub(super) fn heal(&mut self) {
        (self.blocked_until, self.delay_ms, self.duplicates_per_mille) = (BTreeMap::new(), BTreeMap::new(), 0);
    }

    pub(super) fn lose_all(&mut self) {
        self.in_flight.clear();
    }

    pub(super) fn send(&mut self, from: i32, to: i32, content: Content) {
        let envelope = Envelope { from, to, content };
        if (self.hold_filter)(&envelope) {
            return self.held.push(envelope);
        }
        if self.blocked_until.get(&(from, to)).is_some_and(|until| self.now < *until) {
            return self.lose(&envelope);
        }
        if self.rng.below(1_000) < self.duplicates_per_mille {
            let at = self.now + ms(self.rng.below(4_000));
            self.post(at, envelope.clone());
        }
        let delay = ms(1 + self.rng.below(self.delay_ms.get(&(from, to)).copied().unwrap_or(1)));
        let last_at = self.last_at.entry((from, to)).or_default();
        *last_at = (self.now + delay).max(*last_at);
        let at = *last_at;
        self.post(at, envelope);
    }

    /// Drops a message. For appends and their responses, both ends see a broken connection.
    pub(super) fn lose(&mut self, envelope: &Envelope) {
        if matches!(envelope.content, Content::Frame(_, Message::Appends(_) | Message::Responses(_))) {
            for (from, to) in [(envelope.from, envelope.to), (envelope.to, envelope.from)] {
                self.post(self.now + ms(1), Envelope { from, to, content: Content::Broken });
            }
        }
    }

    /// Delivers the held messages and stops holding new ones.
    pub(super) fn release(&mut self) {
        self.hold_filter = |_| false;
        std::mem::take(&mut self.held).into_iter().for_each(|envelope| self.post(self.now, envelope));
    }

    pub(super) fn post(&mut self, at: Instant, envelope: Envelope) {
        self.sent += 1;
        self.in_flight.insert((at, self.sent), envelope);
    }

    pub(super) fn next_due(&mut self) -> Option<Envelope> {
        self.in_flight.first_entry().filter(|first| first.key().0 <= self.now).map(|first| first.remove())
    }
}
