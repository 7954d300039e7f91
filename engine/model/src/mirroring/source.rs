//! The source partition, as a Kafka consumer sees it.

use std::fmt::{self, Debug};
use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};

/// A short list that is cheap to copy.
#[derive(Clone, Copy, Default)]
pub struct List<T> {
    len: u8,
    items: [T; 8],
}

impl<T> List<T> {
    pub fn push(&mut self, item: T) {
        self.items[self.len as usize] = item;
        self.len += 1;
    }
    pub fn truncate(&mut self, end: u8) {
        self.len = self.len.min(end);
    }
    pub fn end(&self) -> u8 {
        self.len
    }
    pub fn at(&self, offset: u8) -> &T {
        &self[offset as usize]
    }
}

impl<T> Deref for List<T> {
    type Target = [T];
    fn deref(&self) -> &[T] {
        &self.items[..self.len as usize]
    }
}

impl<T> DerefMut for List<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        &mut self.items[..self.len as usize]
    }
}

impl<T: PartialEq> PartialEq for List<T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<T: Hash> Hash for List<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (**self).hash(hasher)
    }
}

impl<T: Debug> Debug for List<T> {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub enum Content {
    #[default]
    Data,
    Transactional,
    Marker,
}

/// A batch of the source. Only the properties may read `history`, except to compare two batches.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Record {
    pub content: Content,
    pub epoch: u8,
    pub offset: u8,
    /// Four bits for each offset up to this record's, which name the topic id and the epoch that wrote the offset.
    history: u16,
}

impl Record {
    /// Returns true if the log in which `later` was written had this record.
    pub fn precedes(&self, later: &Record) -> bool {
        self.offset <= later.offset && later.history >> (4 * (later.offset - self.offset)) == self.history
    }
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Source {
    /// Includes the records that retention and compaction have removed.
    pub log: List<Record>,
    /// The log of the leader before the last unclean election. That replica may be elected again.
    pub deposed_log: List<Record>,
    /// One bit for each offset that compaction has removed.
    pub compacted: u8,
    pub start: u8,
    /// The greatest start so far. An unclean election can lower `start`.
    pub max_start: u8,
    /// The leader's HW. It is below `committed_end` after an election, until the followers have fetched.
    pub hw: u8,
    pub committed_end: u8,
    pub epoch: u8,
    pub topic_id: u8,
    pub is_fenced: bool,
}

impl Source {
    pub fn write(&mut self, content: Content) {
        let before = self.log.last().map_or(0, |record| record.history);
        let history = before << 4 | u16::from(self.topic_id << 3 | self.epoch);
        self.log.push(Record { content, epoch: self.epoch, offset: self.log.end(), history });
    }

    pub fn commit(&mut self) {
        self.hw = self.log.end();
        self.committed_end = self.hw;
    }

    /// Returns true if a consumer can no longer get the record at `offset`.
    pub fn has_removed(&self, offset: u8) -> bool {
        offset < self.start || self.compacted & 1 << offset != 0
    }

    /// Returns true if the records below `end` leave the transaction open.
    pub fn is_open_at(&self, end: u8) -> bool {
        let last = self.log[..end as usize].iter().rfind(|record| record.content != Content::Data);
        last.is_some_and(|record| record.content == Content::Transactional)
    }

    pub fn fetch(&self, from: u8) -> Option<Record> {
        (from..self.hw).find(|offset| !self.has_removed(*offset)).map(|offset| *self.log.at(offset))
    }

    /// Answers OffsetForLeaderEpoch as Kafka does: the greatest epoch up to `epoch`, and the start of the next one. An
    /// epoch that precedes the retained log is returned unchanged, and ends at the log start.
    pub fn epoch_end(&self, epoch: u8) -> Option<(u8, u8)> {
        if epoch >= self.epoch {
            return (epoch == self.epoch).then_some((epoch, self.log.end()));
        }
        let last = self.log[self.start as usize..].iter().rfind(|record| record.epoch <= epoch);
        Some(last.map_or((epoch, self.start), |record| (record.epoch, record.offset + 1)))
    }
}
