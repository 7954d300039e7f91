//! Assigns records to partitions, and encodes them as the batches of an idempotent producer.

use std::collections::{BTreeMap, VecDeque};

use wire::record::batch::HEADER_SIZE;
use wire::record::{BatchBuilder, Codec};

use crate::record::{Record, bytes_of};

/// An encoded record batch.
pub struct Batch {
    /// Compressed if the encoder has a codec.
    pub bytes: Vec<u8>,
    /// At least 1.
    pub records: u64,
}

/// The settings for the batches of one write.
pub struct BatchEncoder {
    /// The compression of each batch.
    pub codec: Codec,
    /// The size limit of a batch before compression, unless one record is larger.
    pub max_batch_bytes: usize,
    /// The producer's id and epoch.
    pub producer: (i64, i16),
    /// The number of the topic's partitions, at least 1.
    pub partition_count: usize,
    /// The partition of the records that have neither a partition nor a key.
    pub sticky_partition: i32,
    /// The timestamp of the records that have none.
    pub now_ms: i64,
}

impl BatchEncoder {
    /// Returns the batches of each partition that gets a record, oldest first, and advances `next_sequences`. A record
    /// without a partition goes to the partition of its key, as with Kafka's Java producer.
    pub fn encode(&self, records: &[Record], next_sequences: &mut BTreeMap<i32, i32>) -> Vec<(i32, VecDeque<Batch>)> {
        let mut by_partition = BTreeMap::<i32, Vec<&Record>>::new();
        for record in records {
            let partition = match (record.partition, bytes_of(&record.key)) {
                (Some(partition), _) => partition,
                (None, Some(key)) => ((murmur2(key) & 0x7fff_ffff) as usize % self.partition_count) as i32,
                (None, None) => self.sticky_partition,
            };
            by_partition.entry(partition).or_default().push(record);
        }
        let batches = |(partition, records): (i32, Vec<_>)| {
            (partition, self.batches(&records, next_sequences.entry(partition).or_default()))
        };
        by_partition.into_iter().map(batches).collect()
    }

    fn batches(&self, records: &[&Record], sequence: &mut i32) -> VecDeque<Batch> {
        let (id, epoch) = self.producer;
        let mut records = records.iter().peekable();
        let mut batches = VecDeque::new();
        while records.peek().is_some() {
            let mut builder = BatchBuilder::new().codec(self.codec).producer(id, epoch, *sequence);
            let mut count = 0;
            // The spare header's size covers the framing that a codec adds to incompressible records.
            while let Some(record) = records
                .next_if(|it| count == 0 || builder.size() + it.memory_bytes() + HEADER_SIZE <= self.max_batch_bytes)
            {
                let headers = Vec::from_iter(record.headers.iter().map(|it| (&it.key.0[..], bytes_of(&it.value))));
                let timestamp = record.timestamp.unwrap_or(self.now_ms);
                builder.append(timestamp, bytes_of(&record.key), bytes_of(&record.value), &headers);
                count += 1;
            }
            *sequence = sequence.wrapping_add(count) & i32::MAX;
            batches.push_back(Batch { bytes: builder.finish(), records: count as u64 });
        }
        batches
    }
}

/// The 32-bit MurmurHash2 with the seed of Kafka's default partitioner.
fn murmur2(key: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const MULTIPLIER: u32 = 0x5bd1_e995;
    let (words, tail) = key.as_chunks::<4>();
    let mut hash = words.iter().fold(SEED ^ key.len() as u32, |hash, word| {
        let word = u32::from_le_bytes(*word).wrapping_mul(MULTIPLIER);
        hash.wrapping_mul(MULTIPLIER) ^ (word ^ word >> 24).wrapping_mul(MULTIPLIER)
    });
    if !tail.is_empty() {
        hash = (hash ^ tail.iter().rev().fold(0, |word, byte| word << 8 | u32::from(*byte))).wrapping_mul(MULTIPLIER);
    }
    hash = (hash ^ hash >> 13).wrapping_mul(MULTIPLIER);
    hash ^ hash >> 15
}

#[cfg(test)]
mod tests {
    #[test]
    fn keys_hash_as_in_kafka() {
        let hashes =
            ["21", "abc", "foobar", "a-little-bit-long-string"].map(|key| super::murmur2(key.as_bytes()) as i32);
        assert_eq!(hashes, [-973_932_308, 479_470_107, -790_332_482, -985_981_536]);
    }
}
