//! Writes records to a topic as an idempotent producer (KIP-98).
//!
//! Each partition has at most one batch in flight, and a batch is sent again with the same sequence numbers. The leader
//! therefore appends every record once and in order, also across leader changes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard};

use records::{Batch, BatchEncoder, Record};
use wire::protocol::messages::init_producer_id::InitProducerIdRequest;
use wire::protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::protocol::{ApiKey, ErrorCode, Records, Uuid};
use wire::record::Codec;

use super::client::{AdminClient, Target};
use super::clock::{Backoff, wall_clock_ms};
use super::connection::random_bytes;
use super::error::{AdminError, AdminResult, ErrorKind, check_error, check_resource};
use super::metadata::{TopicInfo, TopicPartition};
use super::routing::Results;

/// The size limit of a batch before compression, unless the topic's limit is lower or one record is larger.
const MAX_BATCH_BYTES: usize = 512 << 10;
const MAX_MESSAGE_BYTES: &str = "max.message.bytes";

/// The most producers that [`IdleProducers`] keeps, and the most partitions of each.
const MAX_IDLE_PRODUCERS: usize = 64;
const MAX_IDLE_PARTITIONS: usize = 1_024;

/// The producer ids of finished writers, oldest first. A broker keeps state for each id and partition, so short-lived
/// writers that each took a new id would displace the state of other producers.
#[derive(Default)]
pub(crate) struct IdleProducers(Mutex<VecDeque<IdleProducer>>);

/// A producer all of whose batches were acknowledged.
struct IdleProducer {
    topic_id: Uuid,
    id_and_epoch: (i64, i16),
    next_sequences: BTreeMap<i32, i32>,
}

impl IdleProducers {
    fn all(&self) -> MutexGuard<'_, VecDeque<IdleProducer>> {
        self.0.lock().expect("the lock of the idle producers is not poisoned")
    }

    fn take(&self, topic_id: Uuid) -> Option<IdleProducer> {
        let mut all = self.all();
        let newest = all.iter().rposition(|it| it.topic_id == topic_id)?;
        all.remove(newest)
    }

    fn put(&self, producer: IdleProducer) {
        let mut all = self.all();
        all.extend(Some(producer).filter(|it| it.next_sequences.len() <= MAX_IDLE_PARTITIONS));
        if all.len() > MAX_IDLE_PRODUCERS {
            all.pop_front();
        }
    }
}

pub(crate) struct RecordWriter<'a> {
    admin: &'a AdminClient,
    topic: TopicInfo,
    codec: Codec,
    max_batch_bytes: usize,
    /// The producer id and epoch. `None` after a failed write, whose sequence numbers may or may not have been used.
    producer: Option<(i64, i16)>,
    next_sequences: BTreeMap<i32, i32>,
    /// The partition of the records without a key. It changes with every write.
    sticky_partition: usize,
    acknowledged: u64,
    last_offsets: BTreeMap<i32, i64>,
}

/// The unacknowledged batches of each partition, oldest first. No queue is empty.
type Queues = BTreeMap<TopicPartition, VecDeque<Batch>>;

impl<'a> RecordWriter<'a> {
    /// Creates a writer for an existing topic. Partitions that are added later get no records.
    pub(crate) fn new(admin: &'a AdminClient, topic: &str, codec: Codec) -> AdminResult<RecordWriter<'a>> {
        let topic = admin.topic(topic)?;
        topic.partition(0)?;
        // A producer needs no permission to describe configs.
        let configs = admin.topic_configs(&[&topic.name], Some(&[MAX_MESSAGE_BYTES]))?.into_values().flatten().next();
        let limit = configs.and_then(|configs| configs.get(MAX_MESSAGE_BYTES)?.value.as_ref()?.parse().ok());
        Ok(RecordWriter {
            admin,
            topic,
            codec,
            max_batch_bytes: limit.unwrap_or(usize::MAX).min(MAX_BATCH_BYTES),
            producer: None,
            next_sequences: BTreeMap::new(),
            sticky_partition: u16::from_le_bytes(random_bytes()?).into(),
            acknowledged: 0,
            last_offsets: BTreeMap::new(),
        })
    }

    pub(crate) fn topic(&self) -> &TopicInfo {
        &self.topic
    }

    /// Returns the number of records that all in-sync replicas have acknowledged.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Returns the offset of the last acknowledged record in each partition, as far as the leader has reported it.
    pub(crate) fn last_offsets(&self) -> &BTreeMap<i32, i64> {
        &self.last_offsets
    }

    /// Writes the records and waits for their acknowledgement. A record without a partition goes to the partition of
    /// its key, as with Kafka's Java producer. After an error, any part of the records may have been written.
    pub(crate) fn write(&mut self, records: &[Record]) -> AdminResult<()> {
        if records.is_empty() {
            return Ok(());
        }
        let producer = self.producer.take().map_or_else(|| self.register(), Ok)?;
        let mut queues = self.batch(records, producer)?;
        let mut backoff = Backoff::new(self.admin.timeout());
        while !queues.is_empty() {
            let mut failure = None;
            for (key, result) in
                self.admin.per_leader(queues.keys().cloned(), |leader, keys| self.send(leader, keys, &queues))?
            {
                match result {
                    Ok(base_offset) => {
                        let records = queues.get_mut(&key).and_then(VecDeque::pop_front).map_or(0, |it| it.records);
                        self.acknowledged += records;
                        self.last_offsets
                            .extend((base_offset >= 0).then(|| (key.partition, base_offset + records as i64 - 1)));
                    }
                    Err(error) if failure.as_ref().is_none_or(AdminError::may_pass) => failure = Some(error.about(key)),
                    Err(_) => {}
                }
            }
            queues.retain(|_, queue| !queue.is_empty());
            if failure.as_ref().is_some_and(|error| self.admin.may_fail_over(error)) {
                backoff.extend_once(self.admin.timeout());
            }
            match failure {
                None => backoff = Backoff::new(self.admin.timeout()),
                Some(error) if error.may_pass() && backoff.wait() => _ = self.admin.current_topics(&[&self.topic])?,
                Some(error) => return Err(error),
            }
        }
        self.producer = Some(producer);
        Ok(())
    }

    /// Like [`RecordWriter::write`], but continues an idle producer if there is one, and leaves its own in `idle`.
    pub(crate) fn write_as_idle(&mut self, records: &[Record], idle: &IdleProducers) -> AdminResult<()> {
        if let Some(IdleProducer { id_and_epoch, next_sequences, .. }) = idle.take(self.topic.id) {
            (self.producer, self.next_sequences) = (Some(id_and_epoch), next_sequences);
        }
        self.write(records)?;
        if let Some(id_and_epoch) = self.producer.take() {
            idle.put(IdleProducer {
                topic_id: self.topic.id,
                id_and_epoch,
                next_sequences: std::mem::take(&mut self.next_sequences),
            });
        }
        Ok(())
    }

    fn register(&mut self) -> AdminResult<(i64, i16)> {
        self.next_sequences.clear();
        let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
        let registered = self.admin.read(Target::Any, &request, 0..=4, |response| {
            check_error(response.error_code, None).map(|()| (response.producer_id, response.producer_epoch))
        });
        // Write on any topic also allows the request, and is the permission that the operator needs anyway.
        registered.map_err(|error| match error.kind {
            ErrorKind::Denied => AdminError::from_code(ErrorCode::TopicAuthorizationFailed, None)
                .with_missing_acl(ApiKey::Produce, Some(&self.topic.name)),
            _ => error,
        })
    }

    fn batch(&mut self, records: &[Record], producer: (i64, i16)) -> AdminResult<Queues> {
        let partition_count = self.topic.partitions.len();
        self.sticky_partition = (self.sticky_partition + 1) % partition_count;
        let encoder = BatchEncoder {
            codec: self.codec,
            max_batch_bytes: self.max_batch_bytes,
            producer,
            partition_count,
            sticky_partition: self.sticky_partition as i32,
            now_ms: wall_clock_ms(),
        };
        let queues = encoder.encode(records, &mut self.next_sequences).into_iter().map(|(index, batches)| {
            Ok((TopicPartition::new(&self.topic.name, self.topic.partition(index)?.partition), batches))
        });
        queues.collect()
    }

    /// Sends the oldest batch of each partition in `keys`. Returns their base offsets, or -1 where unknown.
    fn send(&self, leader: i32, keys: &[TopicPartition], queues: &Queues) -> AdminResult<Results<TopicPartition, i64>> {
        let name = self.topic.name.as_str();
        let partition_data = keys.iter().map(|key| PartitionProduceData {
            index: key.partition,
            records: Some(Records::Borrowed(&queues[key][0].bytes)),
        });
        let topic =
            TopicProduceData { name: name.into(), topic_id: self.topic.id, partition_data: partition_data.collect() };
        let request = ProduceRequest {
            transactional_id: None,
            acks: -1,
            timeout_ms: self.admin.timeout_ms(),
            topic_data: [topic].into(),
        };
        self.admin.change_idempotent(Target::Broker(leader), &request, 7..=13, |response| {
            let results = response.responses.iter().flat_map(|topic| topic.partition_responses.iter()).map(|it| {
                let of_record = it.record_errors.first().and_then(|error| error.batch_index_error_message.as_deref());
                let result = match ErrorCode::from_code(it.error_code) {
                    Some(ErrorCode::DuplicateSequenceNumber) => Ok(()),
                    _ => {
                        check_resource(ApiKey::Produce, name, it.error_code, of_record.or(it.error_message.as_deref()))
                    }
                };
                (TopicPartition::new(name, it.index), result.map(|()| it.base_offset))
            });
            Ok(results.collect())
        })
    }
}
