//! The state of all transactional ids of one coordinator, in id order.
//!
//! Most ids are idle. Flink's exactly-once sink, for example, uses a new id for each subtask and checkpoint, and each
//! id must be kept for `transactional.id.expiration.ms`. Idle ids are therefore packed into sorted blocks, as in a
//! LevelDB table: an entry stores only the part of its id that differs from the previous id, and its numbers as
//! varints. A lookup scans one block, and a change rewrites that block. Ids with a transaction in progress are ordinary
//! values.
//!
//! Invariants:
//! - An id is either packed or unpacked, never both. Packing loses no field.
//! - A block is not empty, and its key is its first id. The id ranges of the blocks do not overlap.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use engine_runtime::memory::heap::{block_bytes, entry_bytes, named_bytes, tree_bytes};

use super::state::{Partitions, State, Transaction};
use crate::Producer;

/// A block that grows beyond this many bytes is split in half. Rewriting a block takes about a microsecond.
const MAX_BLOCK_BYTES: usize = 1024;
/// A block that shrinks below this many bytes is merged with the next block.
const MIN_BLOCK_BYTES: usize = MAX_BLOCK_BYTES / 4;
/// Memory of a block besides its key and entries, in bytes: a slot in a half-full tree node, and the allocator's
/// rounding.
const BLOCK_OVERHEAD_BYTES: usize = 160;

/// Memory of the task that delivers a transaction's markers, in bytes, without the partitions.
const DELIVERY_BYTES: usize = 600;
/// Memory for delivering the marker of one partition, in bytes.
const MARKER_BYTES: usize = 160;

/// Maps transactional ids to their state.
#[derive(Debug, Default)]
pub(super) struct TransactionTable {
    unpacked: BTreeMap<String, Transaction>,
    packed: PackedMap,
    /// Estimated memory of `unpacked`, in bytes.
    unpacked_bytes: usize,
    /// The sum of [`Transaction::size_bytes`] over all ids.
    record_bytes: u64,
}

impl TransactionTable {
    pub(super) fn get(&self, id: &str) -> Option<Cow<'_, Transaction>> {
        let packed = || self.packed.get(id.as_bytes()).map(|fields| Cow::Owned(unpack(fields)));
        self.unpacked.get(id).map(Cow::Borrowed).or_else(packed)
    }

    /// Sets the state of `id`, or removes the id if `new` is `None`. Returns the previous state.
    pub(super) fn replace(&mut self, id: &str, new: Option<Transaction>) -> Option<Transaction> {
        self.record_bytes += new.as_ref().map_or(0, |new| new.size_bytes(id));
        let mut old = self.unpacked.remove(id);
        self.unpacked_bytes -= old.as_ref().map_or(0, |old| unpacked_bytes(id, old));
        let old_fields = if old.is_none() { self.packed.get(id.as_bytes()) } else { None };
        let was_packed = old_fields.is_some();
        old = old.or(old_fields.map(unpack));
        match new {
            Some(new) if new.state.is_idle() && new.partitions.is_empty() => {
                self.packed.set(id.as_bytes(), Some(&pack(&new)));
            }
            new => {
                if was_packed {
                    self.packed.set(id.as_bytes(), None);
                }
                self.unpacked_bytes += new.as_ref().map_or(0, |new| unpacked_bytes(id, new));
                self.unpacked.extend(new.map(|new| (id.to_owned(), new)));
            }
        }
        self.record_bytes -= old.as_ref().map_or(0, |old| old.size_bytes(id));
        old
    }

    /// Returns the ids that sort after `after`, or all ids, in order.
    pub(super) fn iter_after<'a>(
        &'a self,
        after: Option<&'a str>,
    ) -> impl Iterator<Item = (Cow<'a, str>, Cow<'a, Transaction>)> {
        let mut unpacked = self.in_progress_after(after).peekable();
        let mut packed = self.packed.iter_after(after.map(str::as_bytes)).peekable();
        std::iter::from_fn(move || {
            let next_unpacked = unpacked.peek().map(|(id, _)| id.as_bytes());
            match packed.next_if(|(id, _)| next_unpacked.is_none_or(|other| id.as_slice() < other)) {
                Some((id, fields)) => {
                    let id = String::from_utf8(id).expect("a packed transactional id was a string");
                    Some((Cow::Owned(id), Cow::Owned(unpack(fields))))
                }
                None => unpacked.next(),
            }
        })
    }

    /// Like [`TransactionTable::iter_after`], but may leave out idle ids, and takes no time for them.
    pub(super) fn in_progress_after<'a>(
        &'a self,
        after: Option<&str>,
    ) -> impl Iterator<Item = (Cow<'a, str>, Cow<'a, Transaction>)> + use<'a> {
        let found = self.unpacked.range::<str, _>((after.map_or(Unbounded, Excluded), Unbounded));
        found.map(|(id, transaction)| (Cow::Borrowed(id.as_str()), Cow::Borrowed(transaction)))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unpacked.is_empty() && self.packed.blocks.is_empty()
    }

    /// Returns the estimated memory of the table, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.unpacked_bytes + self.packed.bytes
    }

    /// Returns the estimated size of a snapshot of the table in the coordinator's log, in bytes.
    pub(super) fn record_bytes(&self) -> u64 {
        self.record_bytes
    }
}

/// Returns the memory of an id with a transaction in progress, including its deadline.
///
/// Ending a transaction must not fail for memory, so this already covers its markers. They hold two more copies of the
/// id and one of the partitions.
fn unpacked_bytes(id: &str, transaction: &Transaction) -> usize {
    let entries = entry_bytes::<String, Transaction>() + entry_bytes::<(i64, String), ()>();
    entries + DELIVERY_BYTES + 4 * block_bytes(id.len()) + partitions_bytes(&transaction.partitions)
}

/// Returns the memory that is charged for the partitions of a transaction, in bytes.
pub(super) fn partitions_bytes(partitions: &Partitions) -> usize {
    let markers = partitions.values().map(|indexes| indexes.len() * MARKER_BYTES);
    2 * named_bytes(partitions, |indexes| tree_bytes::<i32, ()>(indexes.len())) + markers.sum::<usize>()
}

/// Encodes a transaction that has no partitions.
fn pack(transaction: &Transaction) -> Vec<u8> {
    let Transaction {
        producer,
        last_epoch,
        previous_id,
        next_id,
        timeout_ms,
        state,
        partitions: _,
        started_ms,
        updated_ms,
        bumps_epoch,
    } = *transaction;
    let has_started = started_ms != -1;
    let numbers = [
        (state as i64) << 2 | i64::from(has_started) << 1 | i64::from(bumps_epoch),
        producer.id,
        producer.epoch.into(),
        last_epoch.into(),
        previous_id,
        next_id,
        timeout_ms.into(),
        updated_ms,
        if has_started { updated_ms.wrapping_sub(started_ms) } else { 0 },
    ];
    let mut fields = Vec::with_capacity(32);
    numbers.into_iter().for_each(|number| put_varint(&mut fields, number));
    fields
}

/// Reverses [`pack`].
fn unpack(mut fields: &[u8]) -> Transaction {
    let [flags, id, epoch, last_epoch, previous_id, next_id, timeout_ms, updated_ms, duration_ms] =
        std::array::from_fn(|_| take_varint(&mut fields));
    Transaction {
        producer: Producer { id, epoch: epoch as i16 },
        last_epoch: last_epoch as i16,
        previous_id,
        next_id,
        timeout_ms: timeout_ms as i32,
        state: State::ALL[(flags >> 2) as usize],
        partitions: Partitions::new(),
        started_ms: if flags & 2 != 0 { updated_ms.wrapping_sub(duration_ms) } else { -1 },
        updated_ms,
        bumps_epoch: flags & 1 != 0,
    }
}

/// Appends a zig-zag varint.
fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut rest = ((value << 1) ^ (value >> 63)) as u64;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Removes a zig-zag varint from the front of `bytes`.
fn take_varint(bytes: &mut &[u8]) -> i64 {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = *bytes.split_off_first().expect("a packed entry is complete");
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return (value >> 1) as i64 ^ -((value & 1) as i64);
        }
        shift += 7;
    }
}

/// Bytes without spare capacity.
type ExactBytes = Box<[u8]>;

/// A sorted map of byte strings, stored in prefix-compressed blocks.
#[derive(Debug, Default)]
struct PackedMap {
    blocks: BTreeMap<ExactBytes, ExactBytes>,
    /// Estimated memory of the blocks, in bytes.
    bytes: usize,
}

impl PackedMap {
    /// Returns the last block that starts at or before `key`.
    fn block_of(&self, key: &[u8]) -> Option<(&[u8], &[u8])> {
        let found = self.blocks.range::<[u8], _>((Unbounded, Included(key))).next_back();
        found.map(|(first, block)| (&**first, &**block))
    }

    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let (first, block) = self.block_of(key)?;
        let mut reader = BlockReader::new(first, block);
        loop {
            let value = reader.advance()?;
            if reader.key.as_slice() >= key {
                return (reader.key == key).then_some(value);
            }
        }
    }

    fn iter_after<'a>(&'a self, after: Option<&'a [u8]>) -> impl Iterator<Item = (Vec<u8>, &'a [u8])> {
        let from = after.and_then(|after| self.block_of(after)).map_or(Unbounded, |(first, _)| Included(first));
        let entries = self.blocks.range::<[u8], _>((from, Unbounded)).flat_map(|(first, block)| {
            let mut reader = BlockReader::new(first, block);
            std::iter::from_fn(move || reader.advance().map(|value| (reader.key.clone(), value)))
        });
        entries.skip_while(move |(key, _)| Some(key.as_slice()) <= after)
    }

    /// Sets the value of `key`, or removes the key if `value` is `None`.
    fn set(&mut self, key: &[u8], mut value: Option<&[u8]>) {
        let mut writer = BlockWriter::default();
        // A key that sorts before all blocks joins the first block.
        let from = self.block_of(key).map(|(first, _)| first.to_vec());
        if let Some((first, block)) = self.take_block(from.as_deref().map_or(Unbounded, Included)) {
            let mut reader = BlockReader::new(&first, &block);
            while let Some(found) = reader.advance() {
                if let Some(value) = value.take_if(|_| key <= reader.key.as_slice()) {
                    writer.push(key, value);
                }
                if reader.key != key {
                    writer.push(&reader.key, found);
                }
            }
        }
        value.into_iter().for_each(|value| writer.push(key, value));
        if (1..MIN_BLOCK_BYTES).contains(&writer.block.len())
            && let Some((first, block)) = self.take_block(Excluded(writer.previous.as_slice()))
        {
            writer.copy(&mut BlockReader::new(&first, &block), usize::MAX);
        }
        if writer.block.len() <= MAX_BLOCK_BYTES {
            return self.insert_block(writer);
        }
        let mut reader = BlockReader::new(&writer.first, &writer.block);
        for max_bytes in [writer.block.len() / 2, usize::MAX] {
            let mut half = BlockWriter::default();
            half.copy(&mut reader, max_bytes);
            self.insert_block(half);
        }
    }

    /// Removes the first block whose key is within `from`, and returns its key and entries.
    fn take_block(&mut self, from: Bound<&[u8]>) -> Option<(ExactBytes, ExactBytes)> {
        let first = self.blocks.range::<[u8], _>((from, Unbounded)).next()?.0.clone();
        let block = self.blocks.remove(&first)?;
        self.bytes -= BLOCK_OVERHEAD_BYTES + first.len() + block.len();
        Some((first, block))
    }

    fn insert_block(&mut self, BlockWriter { first, block, .. }: BlockWriter) {
        if !block.is_empty() {
            self.bytes += BLOCK_OVERHEAD_BYTES + first.len() + block.len();
            let replaced = self.blocks.insert(first.as_slice().into(), block.as_slice().into());
            assert!(replaced.is_none(), "the blocks of idle transactional ids must not overlap");
        }
    }
}

/// Builds a block from entries in key order.
///
/// An entry has three varints and two byte strings: the length of the prefix that the key shares with the previous
/// key, the lengths of the key's remainder and of the value, the remainder, and the value. The first entry shares its
/// whole key with the block's key.
#[derive(Default)]
struct BlockWriter {
    first: Vec<u8>,
    previous: Vec<u8>,
    block: Vec<u8>,
}

impl BlockWriter {
    fn push(&mut self, key: &[u8], value: &[u8]) {
        if self.block.is_empty() {
            (self.first, self.previous) = (key.to_vec(), key.to_vec());
            self.block.reserve(MAX_BLOCK_BYTES);
        }
        let shared = self.previous.iter().zip(key).take_while(|(a, b)| a == b).count();
        for length in [shared, key.len() - shared, value.len()] {
            put_varint(&mut self.block, length as i64);
        }
        self.block.extend_from_slice(&key[shared..]);
        self.block.extend_from_slice(value);
        self.previous.truncate(shared);
        self.previous.extend_from_slice(&key[shared..]);
    }

    /// Appends entries from `reader` until the block has at least `max_bytes`.
    fn copy(&mut self, reader: &mut BlockReader<'_>, max_bytes: usize) {
        while self.block.len() < max_bytes
            && let Some(value) = reader.advance()
        {
            self.push(&reader.key, value);
        }
    }
}

/// Reads the entries that a [`BlockWriter`] has written.
struct BlockReader<'a> {
    /// The key of the entry that was read last.
    key: Vec<u8>,
    rest: &'a [u8],
}

impl<'a> BlockReader<'a> {
    fn new(first: &[u8], block: &'a [u8]) -> BlockReader<'a> {
        BlockReader { key: first.to_vec(), rest: block }
    }

    /// Moves to the next entry and returns its value.
    fn advance(&mut self) -> Option<&'a [u8]> {
        self.rest.first()?;
        let [shared, remainder, value] = std::array::from_fn(|_| take_varint(&mut self.rest) as usize);
        let (entry, rest) = self.rest.split_at(remainder + value);
        self.rest = rest;
        self.key.truncate(shared);
        self.key.extend_from_slice(&entry[..remainder]);
        Some(&entry[remainder..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a transaction with arbitrary fields. Half of the results are idle.
    fn arbitrary(random: &mut impl FnMut() -> u64) -> Transaction {
        let mut number = || [-1, 0, i64::MIN, i64::MAX, random() as i64][random() as usize % 5];
        let state = State::ALL[number().unsigned_abs() as usize % 6];
        Transaction {
            producer: Producer { id: number(), epoch: number() as i16 },
            last_epoch: number() as i16,
            previous_id: number(),
            next_id: number(),
            timeout_ms: number() as i32,
            state,
            partitions: if state.is_idle() { Partitions::new() } else { [("t".to_owned(), [0].into())].into() },
            started_ms: number(),
            updated_ms: number(),
            bumps_epoch: number() < 0,
        }
    }

    #[test]
    fn behaves_like_a_sorted_map() {
        let mut bits = 1u64;
        let mut random = || {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            bits.rotate_left(32)
        };
        let (mut table, mut expected) = (TransactionTable::default(), BTreeMap::new());
        for round in 0..20_000 {
            // The two letters share their first byte, and the long ids are larger than a block.
            let (number, letter) = (random() % 400, ["é", "è"][random() as usize % 2]);
            let id = format!("{number}{}", letter.repeat(if number.is_multiple_of(50) { 900 } else { 1 }));
            let is_growing = round / 2_500 % 2 == 0;
            let new = (random().is_multiple_of(8) != is_growing).then(|| arbitrary(&mut random));
            let old = expected.remove(&id);
            expected.extend(new.clone().map(|new| (id.clone(), new)));
            assert_eq!(table.replace(&id, new), old);
            assert_eq!(table.get(&id).as_deref(), expected.get(&id));
            if round % 100 == 0 {
                let after = (round % 200 == 0).then_some(id.as_str());
                let rest = expected.iter().filter(|(id, _)| Some(id.as_str()) > after);
                assert!(table.iter_after(after).eq(rest.map(|(id, state)| (id.into(), Cow::Borrowed(state)))));
            }
        }
        expected.keys().for_each(|id| assert!(table.replace(id, None).is_some()));
        assert_eq!((table.is_empty(), table.memory_bytes(), table.record_bytes()), (true, 0, 0));
    }

    #[test]
    #[ignore = "long"]
    fn memory_shrinks_when_most_ids_expire() {
        let mut table = TransactionTable::default();
        let id = |number: i64| format!("a-rather-long-prefix-of-a-flink-job-{}-{}", number % 8, number / 8);
        for number in 0..20_000 {
            table.replace(&id(number), Some(Transaction::new(number, 60_000, 1_700_000_000_000)));
        }
        assert!(table.memory_bytes() < 20_000 * 40, "{}", table.memory_bytes());
        for number in (0..20_000).filter(|number| number % 41 != 0) {
            table.replace(&id(number), None);
        }
        assert!(table.memory_bytes() < 20_000 / 41 * 80, "{}", table.memory_bytes());
    }
}
