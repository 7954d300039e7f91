//! Replication messages between leaders and followers. One message covers many partitions. The enclosing frame
//! identifies the sender.

use bytes::Bytes;
use engine_runtime::ids::PartitionId;
use engine_runtime::link::field::{Decoder, Encoder, Field, fields, sent_as, variants};

use crate::LogView;
use crate::offsets::{CompactionBounds, LeaderEpochs};

/// A replication message between the shards of two brokers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// From a leader: an append header per partition, with the batches exactly as stored in the log.
    Appends(Vec<(PartitionId, (Append, Vec<Bytes>))>),
    /// From a follower: responses to appends, per partition.
    Responses(Vec<(PartitionId, AppendResponse)>),
    /// Tells another broker that the sender is alive.
    ///
    /// The receiver also takes it as confirmation that the sender still accepts it as leader of its partitions. A
    /// follower that knew of a newer leader would have reported that before this message.
    KeepAlive,
}

impl Field for Message {
    fn put(&self, out: &mut Encoder) {
        match self {
            Message::Appends(appends) => {
                1u8.put(out);
                out.put_length(appends.len());
                for (id, (append, chunks)) in appends {
                    id.put(out);
                    append.put(out);
                    out.put_batches(chunks);
                }
            }
            Message::Responses(responses) => {
                2u8.put(out);
                responses.put(out);
            }
            Message::KeepAlive => 3u8.put(out),
        }
    }

    fn get(input: &mut Decoder) -> Option<Message> {
        match u8::get(input)? {
            1 => Field::get(input).map(Message::Appends),
            2 => Field::get(input).map(Message::Responses),
            3 => Some(Message::KeepAlive),
            _ => None,
        }
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: engine_runtime::version::Version) -> Vec<Message> {
        let appends = Field::samples(seed, version).into_iter().map(Message::Appends);
        let responses = Field::samples(seed, version).into_iter().map(Message::Responses);
        appends.chain(responses).chain([Message::KeepAlive]).collect()
    }
}

/// The header of a replication message, in which a leader sends a follower zero or more batches of one partition.
///
/// The follower can safely process a delayed or duplicated message. The formal replication model states this as rule
/// R3.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    /// The sender's leader epoch.
    pub leader_epoch: i32,
    /// The latest leader epoch that began with an unclean election.
    pub unclean_epoch: i32,
    /// A counter that the leader increments each time it restarts replication to this follower. The follower echoes it
    /// in error responses, so that the leader can ignore errors from an earlier round.
    pub round: u32,
    /// The leader epoch of the record at offset `from - 1`, just before the records that this message replicates.
    pub epoch_before: i32,
    /// The leader epoch of all batches in this append.
    pub epoch: i32,
    /// The first offset that this message replicates. If it covers no offsets, this is the leader's log end offset at
    /// the time of sending.
    pub from: i64,
    /// The base offset of the first batch in this message. It normally equals `from`, the first offset to replicate.
    ///
    /// Batches are sent whole, so it is lower if `from` lies inside a batch. That can happen when replication begins at
    /// the log start offset.
    pub first_batch: i64,
    /// The exclusive end of the offset range that this message replicates.
    pub to: i64,
    /// The leader's high watermark.
    pub high_watermark: i64,
    /// The leader's log start offset.
    pub log_start: i64,
    /// The offsets up to which the leader's log has been compacted.
    pub bounds: CompactionBounds,
    /// The minimum time in milliseconds since the partition's first leader received any of the batches; 0 if they are
    /// new or their age is unknown. An age, unlike a time, does not depend on the offset between two brokers' clocks.
    pub age_ms: u64,
    /// When the first leader appended the batches; empty if it did so in the current second. Each entry has the offset
    /// from which it applies, and the greatest and the least age of those records in milliseconds.
    pub append_ages: Vec<(i64, u64, u64)>,
    /// True if the batches are part of a [`Backlog::Returning`](super::Backlog::Returning) without a throttle.
    pub is_backlog: bool,
    /// True if the follower should answer with a [`AppendResponse::Receipt`] before it has flushed the batches.
    pub wants_receipt: bool,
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
    bounds,
    age_ms,
    append_ages,
    is_backlog,
    wants_receipt
});

impl Append {
    /// Returns true if the append covers no offsets.
    pub fn is_empty(&self) -> bool {
        self.from == self.to
    }

    /// Returns the response of a follower that cannot accept this append now.
    pub fn rejected(&self, reason: AppendError) -> AppendResponse {
        AppendResponse::Rejected((self.leader_epoch, self.round), reason)
    }

    pub(super) fn mismatch(&self, log: LogView<'_>) -> AppendResponse {
        AppendResponse::Mismatch((self.leader_epoch, self.round), log.start, log.end, log.epochs.before(log.end))
    }
}

/// A follower's response to appends for one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendResponse {
    /// `(leader epoch, start, end)`: the follower has this offset range of the leader's log on stable storage.
    Durable(i32, i64, i64),
    /// `(leader epoch, start, end, received end)`: like `Durable`. The follower also has the records up to the received
    /// end in memory, and has queued their write (relaxed E1).
    Receipt(i32, i64, i64, i64),
    /// The follower rejected an append because the batches do not continue its log. It describes that log, so that the
    /// leader can find where to resume. The values are:
    /// - the `leader_epoch` and `round` (retry counter) copied from the append
    /// - the follower's log start offset
    /// - the follower's log end offset
    /// - the follower's leader epoch history
    Mismatch((i32, u32), i64, i64, LeaderEpochs),
    /// The follower could not accept an append, for the given reason. The pair repeats the append's `leader_epoch` and
    /// `round` (retry counter), so that the leader can ignore an outdated rejection.
    Rejected((i32, u32), AppendError),
    /// Tells a leader that it has been replaced. Holds the latest leader epoch that the follower knows; a leader of an
    /// older epoch must step down.
    Fenced(i32),
}
variants!(AppendResponse {
    1 => Durable(epoch, start, end),
    2 => Mismatch(round, start, end, epochs),
    3 => Rejected(round, reason),
    4 => Fenced(epoch),
    5 => Receipt(epoch, start, end, received_end),
});

/// Why a follower rejects an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendError {
    /// The follower temporarily cannot accept appends, in any of these cases:
    /// - Its metadata does not include the partition yet.
    /// - Its metadata does not include its own broker registration yet.
    /// - Its log is being truncated or reset.
    /// - Its log has too many batches that wait for a direct write.
    NotReady,
    /// The follower's disk is full or the partition's files are unwritable. The leader should stop waiting for it.
    Storage,
}
variants!(AppendError { 1 => NotReady, 2 => Storage });

/// How far the clean stop of a follower has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopStep {
    /// The follower's broker is about to ask for its fencing, which takes it out of the ISR (stopping G5).
    Leaving,
    /// The follower is about to stop replicating, even if it is still in the ISR (stopping G6).
    Exiting,
}
variants!(StopStep { 1 => Leaving, 2 => Exiting });

fields!(CompactionBounds { holes, settled, tombstones_removed, decided, clean });

sent_as!(LeaderEpochs: Vec<(i32, i64)>, |epochs| epochs.starts().to_vec(), LeaderEpochs::from_starts);
