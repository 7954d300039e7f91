//! An open-loop producer of one topic, without idempotence.
//!
//! Records become due at random times, whatever the cluster does, and their latency counts from then. Like a real
//! client, the producer batches per leader, retries without limit, follows the leader hints of KIP-951, and refreshes
//! its metadata after an error and while a leader is unresponsive. It has one request in flight per broker.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant, Io};
use testkit::TestRng;
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use wire::protocol::messages::produce::{PartitionProduceData, ProduceRequest, ProduceResponse, TopicProduceData};
use wire::protocol::{ErrorCode, Records};
use wire::record::{BatchBuilder, batches};

use crate::clients::error;
use crate::cluster::Cluster;
use crate::connection::{ConnectionLost, ResponseFrame};
use crate::replicated::{Router, addresses, load, ms};

const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// How often librdkafka requests metadata while a leader is unresponsive.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REQUEST_BYTES: usize = 400_000;
/// The latency of a record that has not been acknowledged.
const NEVER: Duration = Duration::from_secs(9_999);

/// The numbers of the records in one request, by partition.
type Batches = BTreeMap<i32, Vec<usize>>;

/// The traffic of a producer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Traffic {
    pub records_per_second: u32,
    /// At least 8, and at most [`MAX_REQUEST_BYTES`].
    pub record_bytes: usize,
}

struct Sample {
    partition: i32,
    /// A random number that identifies the record.
    key: u64,
    due: Instant,
    /// The time of the acknowledgement, and the record's offset.
    acknowledged: Option<(Instant, i64)>,
}

pub(super) struct Producer {
    pub topic: &'static str,
    /// The time limit of a request, for the producer and for the broker.
    pub timeout_ms: Cell<u64>,
    io: Io,
    traffic: Traffic,
    acks: i16,
    /// All records so far. A record's index is its number.
    samples: RefCell<Vec<Sample>>,
    /// The records that wait for a request.
    queued: RefCell<BTreeSet<usize>>,
    /// The records that are queued or in flight.
    unacknowledged: RefCell<BTreeSet<usize>>,
    /// The newest known (leader epoch, leader) of each partition.
    leaders: RefCell<BTreeMap<i32, (i32, i32)>>,
    /// Wakes the sender for each broker.
    senders: BTreeMap<i32, Notify>,
    needs_metadata: Cell<bool>,
    is_stopped: Cell<bool>,
}

impl Producer {
    pub(super) fn start(
        cluster: &Cluster,
        topic: &'static str,
        partitions: usize,
        traffic: Traffic,
        acks: i16,
    ) -> Rc<Producer> {
        let io = cluster.world.io(cluster.clients, 0);
        let producer = Rc::new(Producer {
            topic,
            timeout_ms: Cell::new(15_000),
            io: io.clone(),
            traffic,
            acks,
            samples: RefCell::default(),
            queued: RefCell::default(),
            unacknowledged: RefCell::default(),
            leaders: RefCell::default(),
            senders: cluster.brokers().iter().map(|broker| (broker.node_id, Notify::default())).collect(),
            needs_metadata: Cell::new(true),
            is_stopped: Cell::new(false),
        });
        let router = || Router::new(io.clone(), addresses(cluster), TestRng::new(io.random_u64(), 0));
        io.spawn(Class::Foreground, producer.clone().generate(partitions));
        io.spawn(Class::Foreground, producer.clone().refresh_metadata(router()));
        for broker in cluster.brokers() {
            io.spawn(Class::Foreground, producer.clone().send_to(broker.node_id, router()));
        }
        producer
    }

    /// Ends the arrival of new records. The earlier ones are still sent.
    pub(super) fn stop(&self) {
        self.is_stopped.set(true);
    }

    pub(super) fn records(&self) -> usize {
        self.samples.borrow().len()
    }

    /// Returns true if every record that was due until `time` has been acknowledged.
    pub(super) fn has_delivered_until(&self, time: Instant) -> bool {
        self.oldest_due().is_none_or(|due| due > time)
    }

    /// Returns a percentile of the latencies of the records that were due in `period`.
    pub(super) fn latency(&self, percent: usize, period: &Range<Instant>) -> Duration {
        let samples = self.samples.borrow();
        let latency = |sample: &Sample| sample.acknowledged.map_or(NEVER, |(at, _)| at.since(sample.due));
        let mut latencies = Vec::from_iter(samples.iter().filter(|it| period.contains(&it.due)).map(latency));
        assert!(latencies.len() >= 10, "only {} records of {} were due", latencies.len(), self.topic);
        latencies.sort_unstable();
        latencies[(latencies.len() * percent).div_ceil(100) - 1]
    }

    fn oldest_due(&self) -> Option<Instant> {
        self.unacknowledged.borrow().first().map(|number| self.samples.borrow()[*number].due)
    }

    fn leader_of(&self, partition: i32) -> i32 {
        self.leaders.borrow().get(&partition).map_or(-1, |(_, leader)| *leader)
    }

    fn learn_leader(&self, partition: i32, epoch: i32, leader: i32) {
        let is_newer = self.leaders.borrow().get(&partition).is_none_or(|known| (epoch, leader) > *known);
        if is_newer {
            self.leaders.borrow_mut().insert(partition, (epoch, leader));
            if let Some(sender) = self.senders.get(&leader) {
                sender.notify();
            }
        }
    }

    fn enqueue(&self, partition: i32, numbers: &[usize]) {
        self.queued.borrow_mut().extend(numbers);
        match self.senders.get(&self.leader_of(partition)) {
            Some(sender) => sender.notify(),
            None => self.needs_metadata.set(true),
        }
    }

    async fn generate(self: Rc<Self>, partitions: usize) {
        let interval = ms(1_000) / self.traffic.records_per_second;
        let mut due = self.io.now();
        while !self.is_stopped.get() {
            let number = self.records();
            let partition = (number % partitions) as i32;
            self.samples.borrow_mut().push(Sample { partition, key: self.io.random_u64(), due, acknowledged: None });
            self.unacknowledged.borrow_mut().insert(number);
            self.enqueue(partition, &[number]);
            due = due + interval.mul_f64((self.io.random_u64() % 2_000) as f64 / 1_000.0);
            self.io.sleep_until(due).await;
        }
    }

    async fn refresh_metadata(self: Rc<Self>, mut router: Router) {
        router.timeout_ms = 1_000;
        let mut refreshed_at = self.io.now();
        loop {
            let waiting_since = self.oldest_due().map(|due| due.max(refreshed_at));
            let is_overdue = waiting_since.is_some_and(|since| self.io.now().since(since) > REFRESH_INTERVAL);
            if (self.needs_metadata.get() || is_overdue) && router.refresh().await.is_ok() {
                self.needs_metadata.set(false);
                refreshed_at = self.io.now();
                for ((topic, partition), view) in &router.metadata {
                    if topic == self.topic {
                        self.learn_leader(*partition, view.epoch, view.leader);
                    }
                }
            }
            self.io.sleep(RETRY_BACKOFF).await;
        }
    }

    async fn send_to(self: Rc<Self>, broker: i32, mut router: Router) {
        loop {
            let mut sent = self.senders[&broker].wait_until(|| self.take_batches(broker)).await;
            router.timeout_ms = self.timeout_ms.get();
            let request = self.build_request(&sent);
            if let Ok(reply) = router.request(broker, request, 11).await {
                self.remove_acknowledged(&reply, &mut sent);
            }
            if !sent.is_empty() {
                sent.iter().for_each(|(partition, numbers)| self.enqueue(*partition, numbers));
                self.needs_metadata.set(true);
                self.io.sleep(RETRY_BACKOFF).await;
            }
        }
    }

    /// Takes the oldest queued records of the partitions that `broker` leads.
    fn take_batches(&self, broker: i32) -> Option<Batches> {
        let samples = self.samples.borrow();
        let mut queued = self.queued.borrow_mut();
        let led = queued.iter().copied().filter(|number| self.leader_of(samples[*number].partition) == broker);
        let numbers = Vec::from_iter(led.take(MAX_REQUEST_BYTES / self.traffic.record_bytes));
        let mut taken = Batches::new();
        for number in numbers {
            queued.remove(&number);
            taken.entry(samples[number].partition).or_default().push(number);
        }
        (!taken.is_empty()).then_some(taken)
    }

    fn build_request(&self, sent: &Batches) -> ProduceRequest<'static> {
        let samples = self.samples.borrow();
        let value = vec![0_u8; self.traffic.record_bytes];
        let mut data = TopicProduceData { name: self.topic.into(), ..Default::default() };
        for (index, numbers) in sent {
            let mut builder = BatchBuilder::new();
            for number in numbers {
                let key = samples[*number].key.to_be_bytes();
                builder.append(self.io.wall_clock_ms(), Some(key.as_slice()), Some(value.as_slice()), &[]);
            }
            let records = Some(Records::Chunks(vec![builder.finish().into()]));
            data.partition_data.push(PartitionProduceData { index: *index, records });
        }
        ProduceRequest {
            acks: self.acks,
            timeout_ms: self.timeout_ms.get() as i32,
            topic_data: [data].into(),
            ..Default::default()
        }
    }

    fn remove_acknowledged(&self, reply: &ResponseFrame, sent: &mut Batches) {
        let response: ProduceResponse<'_> = reply.message();
        for reported in response.responses[0].partition_responses.iter() {
            let code = error(reported.error_code);
            if code != ErrorCode::None {
                assert!(code.retriable(), "{}-{} rejected a batch: {code:?}", self.topic, reported.index);
                let hint = &reported.current_leader;
                self.learn_leader(reported.index, hint.leader_epoch, hint.leader_id);
                continue;
            }
            let numbers = sent.remove(&reported.index).expect("the response is for a partition of the request");
            for (offset, number) in (reported.base_offset..).zip(numbers) {
                self.samples.borrow_mut()[number].acknowledged = Some((self.io.now(), offset));
                self.unacknowledged.borrow_mut().remove(&number);
            }
        }
    }

    /// Returns the (offset, key) of the acknowledged records, by partition.
    fn acknowledged_records(&self) -> BTreeMap<i32, BTreeSet<(i64, u64)>> {
        let mut records = BTreeMap::<i32, BTreeSet<(i64, u64)>>::new();
        for sample in self.samples.borrow().iter() {
            if let Some((_, offset)) = sample.acknowledged {
                records.entry(sample.partition).or_default().insert((offset, sample.key));
            }
        }
        records
    }

    /// Returns the offset after the last acknowledged record, by partition.
    pub(super) fn acknowledged_ends(&self) -> BTreeMap<i32, i64> {
        let end = |records: &BTreeSet<(i64, u64)>| records.last().map_or(0, |(offset, _)| offset + 1);
        self.acknowledged_records().iter().map(|(partition, records)| (*partition, end(records))).collect()
    }

    /// Returns the number of offsets that were never acknowledged, although a later one was. Each has the first copy of
    /// a record that this producer has sent again.
    pub(super) fn repeated_records(&self) -> i64 {
        let gaps = |records: &BTreeSet<(i64, u64)>| records.last().map_or(0, |last| last.0 + 1) - records.len() as i64;
        self.acknowledged_records().values().map(gaps).sum::<i64>() + self.overwritten_records() as i64
    }

    /// Returns the number of acknowledged records whose offset was acknowledged again, for another record.
    pub(super) fn overwritten_records(&self) -> usize {
        let offsets = |records: &BTreeSet<(i64, u64)>| BTreeSet::from_iter(records.iter().map(|it| it.0)).len();
        self.acknowledged_records().values().map(|records| records.len() - offsets(records)).sum()
    }

    /// Reads every acknowledged record from its leader, and from the broker `sick` if that is in the ISR. Fails if a
    /// record cannot be read, and panics if its offset has another record.
    pub(super) async fn read_back(&self, router: &mut Router, sick: i32) -> Result<(), ConnectionLost> {
        router.refresh().await?;
        for (partition, expected) in self.acknowledged_records() {
            let view = router.metadata.get(&(self.topic.to_owned(), partition)).cloned().ok_or(ConnectionLost)?;
            let mut replicas = BTreeSet::from([view.leader]);
            replicas.extend(view.isr.contains(&sick).then_some(sick));
            for replica in replicas {
                let mut keys = BTreeMap::<i64, u64>::new();
                for (offset, key) in &expected {
                    if !keys.contains_key(offset) {
                        let partitions = vec![FetchPartition {
                            partition,
                            current_leader_epoch: view.epoch,
                            fetch_offset: *offset,
                            partition_max_bytes: 1 << 20,
                            ..Default::default()
                        }];
                        let topics = vec![FetchTopic { topic_id: view.topic_id, partitions, ..Default::default() }];
                        let request = FetchRequest { max_wait_ms: 300, min_bytes: 1, topics, ..Default::default() };
                        keys = fetched_keys(&router.request(replica, request, 17).await?);
                    }
                    let found = keys.get(offset).ok_or(ConnectionLost)?;
                    assert!(found == key, "broker {replica} has lost offset {offset} of {}-{partition}", self.topic);
                }
            }
        }
        Ok(())
    }
}

/// Returns the keys in the response to a Fetch of one partition, by offset.
fn fetched_keys(reply: &ResponseFrame) -> BTreeMap<i64, u64> {
    let response: FetchResponse<'_> = reply.message();
    let reported = &response.responses[0].partitions[0];
    let bytes: Vec<u8> = reported.records.iter().flat_map(Records::slices).collect::<Vec<_>>().concat();
    let mut keys = BTreeMap::new();
    for batch in batches(&bytes).map(|batch| batch.expect("the batch is complete")) {
        assert!(batch.crc_ok(), "the batch at offset {} is corrupt", batch.base_offset());
        keys.extend(load::records_of(&batch).into_iter().map(|(offset, (key, _))| (offset, key)));
    }
    keys
}
