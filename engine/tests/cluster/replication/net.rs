//! The clock, chance, and what is under way.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::controller::brokers::Registration;
use engine::controller::sessions::Heartbeat;
use engine::io::Instant;
use engine::link::frame::Sender;
use engine::log::PartitionId;
use engine::metadata::partitions::IsrChange;
use engine::metadata::{MetadataImage, random_id};
use engine::protocol::Uuid;
use engine::replication::message::Message;

use super::ms;
use crate::chance::Chance;

/// In the place of a broker's id.
pub(super) const CONTROLLER: i32 = 0;

#[derive(Clone)]
pub(super) enum Content {
    /// Between brokers.
    Frame(Sender, Message),
    /// The connection to the sender has lost something.
    Broken,
    /// When it left.
    Heartbeat(Heartbeat, Instant),
    /// With the nonce that it echoes.
    Register(Box<Registration>, u64),
    Alter(PartitionId, IsrChange),
    AlterRefused(PartitionId, IsrChange),
    /// From the controller: its nonce, and if it answers an unfenced broker's heartbeat, when that left.
    Nonce(u64, Option<Instant>),
    Image(Arc<MetadataImage>),
}

#[derive(Clone)]
pub(super) struct Letter {
    pub from: i32,
    pub to: i32,
    pub content: Content,
}

pub(super) struct Net {
    pub now: Instant,
    pub chance: Chance,
    /// Of a thousand letters so many come once more, seconds later: also when their senders are dead.
    pub copies: u64,
    /// What this names is put aside.
    pub holds: fn(&Letter) -> bool,
    pub held: Vec<Letter>,
    under_way: BTreeMap<(Instant, u64), Letter>,
    sent: u64,
    /// By (from, to): until when all is lost, how many ms a letter takes at most, when the last one arrives.
    cut_until: BTreeMap<(i32, i32), Instant>,
    pub delay_ms: BTreeMap<(i32, i32), u64>,
    last_at: BTreeMap<(i32, i32), Instant>,
}

impl Net {
    pub(super) fn new(seed: u64) -> Net {
        Net {
            now: Instant::default(),
            chance: Chance::new(seed),
            copies: 0,
            holds: |_| false,
            held: Vec::new(),
            under_way: BTreeMap::new(),
            sent: 0,
            cut_until: BTreeMap::new(),
            delay_ms: BTreeMap::new(),
            last_at: BTreeMap::new(),
        }
    }

    pub(super) fn random_id(&mut self) -> Uuid {
        random_id(&mut || self.chance.below(u64::MAX))
    }

    /// Loses all that goes that way for so many ms.
    pub(super) fn cut(&mut self, from: i32, to: i32, milliseconds: u64) {
        self.cut_until.insert((from, to), self.now + ms(milliseconds));
    }

    pub(super) fn heal(&mut self) {
        (self.cut_until, self.delay_ms, self.copies) = (BTreeMap::new(), BTreeMap::new(), 0);
    }

    pub(super) fn lose_all(&mut self) {
        self.under_way.clear();
    }

    pub(super) fn send(&mut self, from: i32, to: i32, content: Content) {
        let letter = Letter { from, to, content };
        if (self.holds)(&letter) {
            return self.held.push(letter);
        }
        if self.cut_until.get(&(from, to)).is_some_and(|until| self.now < *until) {
            return self.lose(&letter);
        }
        if self.chance.below(1_000) < self.copies {
            let at = self.now + ms(self.chance.below(4_000));
            self.post(at, letter.clone());
        }
        let delay = ms(1 + self.chance.below(self.delay_ms.get(&(from, to)).copied().unwrap_or(1)));
        let last_at = self.last_at.entry((from, to)).or_default();
        *last_at = (self.now + delay).max(*last_at);
        let at = *last_at;
        self.post(at, letter);
    }

    /// Both ends learn of it, if it was an append or an answer.
    pub(super) fn lose(&mut self, letter: &Letter) {
        if matches!(letter.content, Content::Frame(_, Message::Appends(_) | Message::Answers(_))) {
            for (from, to) in [(letter.from, letter.to), (letter.to, letter.from)] {
                self.post(self.now + ms(1), Letter { from, to, content: Content::Broken });
            }
        }
    }

    /// What was put aside arrives, and nothing more is.
    pub(super) fn release(&mut self) {
        self.holds = |_| false;
        std::mem::take(&mut self.held).into_iter().for_each(|letter| self.post(self.now, letter));
    }

    pub(super) fn post(&mut self, at: Instant, letter: Letter) {
        self.sent += 1;
        self.under_way.insert((at, self.sent), letter);
    }

    pub(super) fn next_due(&mut self) -> Option<Letter> {
        self.under_way.first_entry().filter(|first| first.key().0 <= self.now).map(|first| first.remove())
    }
}
