//! What leaders and followers send each other. One message is about many partitions; who sends it, its frame says.

use bytes::Bytes;

use super::LogView;
use crate::link::field::{Encoder, Field, fields, variants};
use crate::log::{CompactionBounds, LeaderEpochs, PartitionId};

/// The body of a frame between two brokers' cores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// From a leader: each with its batches, as they lie in the log.
    Appends(Vec<(PartitionId, (Append, Vec<Bytes>))>),
    /// From a follower.
    Answers(Vec<(PartitionId, Answer)>),
    /// The sender lives, and has sent all fences that it knows of.
    KeepAlive,
}
variants!(Message { 1 => Appends(appends), 2 => Answers(answers), 3 => KeepAlive });

/// What a leader says with some batches, or without any (R3). It is true whenever it arrives, and however often.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Append {
    /// The epoch in which the sender leads.
    pub leader_epoch: i32,
    /// The last one that began uncleanly.
    pub unclean_epoch: i32,
    /// Comes back with a mismatch or a refusal.
    pub round: u32,
    /// The epoch that wrote the offset before `from`.
    pub epoch_before: i32,
    /// The epoch that wrote all of the batches.
    pub epoch: i32,
    /// The first offset. If there are none, the leader's log ended here.
    pub from: i64,
    /// Where its first batch begins: before `from` if a log has been made to begin within that batch.
    pub first_batch: i64,
    /// One past the last offset.
    pub to: i64,
    /// All below is committed.
    pub high_watermark: i64,
    /// Where the leader's log begins.
    pub log_start: i64,
    /// How far it is compacted.
    pub bounds: CompactionBounds,
}
fields!(Append {
    leader_epoch,
    unclean_epoch,
    round,
    epoch_before,
    epoch,
    from,
    first_batch,
    to,
    high_watermark,
    log_start,
    bounds
});

impl Append {
    /// Whether it has no offsets.
    pub fn is_empty(&self) -> bool {
        self.from == self.to
    }

    /// The answer of who cannot take it now.
    pub fn refused(&self, why: Hindrance) -> Answer {
        Answer::Refused((self.leader_epoch, self.round), why)
    }

    pub(super) fn mismatch(&self, log: LogView<'_>) -> Answer {
        Answer::Mismatch((self.leader_epoch, self.round), log.start, log.end, log.epochs.before(log.end))
    }
}

/// What a follower says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// In this leader epoch it has the leader's log on stable storage from the one offset up to the other.
    Durable(i32, i64, i64),
    /// An append of this (leader epoch, round) does not continue its log, which begins and ends there and has these epochs.
    Mismatch((i32, u32), i64, i64, LeaderEpochs),
    /// It could not take an append of this (leader epoch, round).
    Refused((i32, u32), Hindrance),
    /// It knows this leader epoch: who leads in an older one does not any more.
    Fenced(i32),
}
variants!(Answer {
    1 => Durable(epoch, start, end),
    2 => Mismatch(round, start, end, epochs),
    3 => Refused(round, why),
    4 => Fenced(epoch),
});

/// Why a follower cannot take an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hindrance {
    /// Its metadata does not have the partition yet, or its own registration; or its log is being made ready.
    NotReady,
    /// Its disk is full, or the partition's files cannot be written: nobody is to wait for it.
    Storage,
}
variants!(Hindrance { 1 => NotReady, 2 => Storage });

fields!(CompactionBounds { holes, settled, gone, decided, clean });

impl Field for LeaderEpochs {
    fn put(&self, out: &mut Encoder) {
        self.starts().to_vec().put(out);
    }

    fn get(bytes: &mut Bytes) -> Option<LeaderEpochs> {
        LeaderEpochs::from_starts(Field::get(bytes)?)
    }
}
