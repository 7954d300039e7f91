//! A simulated broker whose disk has a profile, with a stored backlog and loads that measure their own latency.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine::node::{BypassPolicy, Core, NodeConfig};
use engine_control::controller::{ControllerRequest, NewTopic};
use engine_metadata::Settings;
use engine_runtime::io::buffer::Buffer;
use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::store::SimStore;
use engine_runtime::io::sim::{DiskProfile, Faults, World};
use engine_runtime::io::{Class, OpenMode};
use engine_runtime::stats::CoreStats;
use engine_storage::shard::message::{PartitionId, Produce, ProducePart, Read, ReadFrom};
use wire::protocol::ErrorCode;
use wire::record::{BatchBuilder, batches};

use crate::node::broker::{Broker, send_batches};
use crate::node::test_node::TestNode;

/// The size of a value that makes a batch of just over 64 KiB.
pub(super) const BATCH_BYTES: usize = 64 << 10;
/// An interval at which the scrub of the backlog is substantial work for every disk.
pub(super) const SCRUB_INTERVAL: Duration = Duration::from_secs(1);
/// The topic of the measured producers. The backlog is in the topic of [`Broker`].
const LIVE_TOPIC: &str = "live";
const UNLIMITED_RETENTION: (&str, &str) = ("retention.ms", "-1");

/// The configuration of a [`Machine`].
#[derive(Clone)]
pub(super) struct Setup {
    pub profile: DiskProfile,
    pub shards: usize,
    pub journal_bypass: BypassPolicy,
    pub live_partitions: i32,
    /// The size of the producers' batches. Those of the backlog have [`BATCH_BYTES`].
    pub batch_bytes: usize,
    pub backlog_partitions: i32,
    /// The batches of the backlog, in all its partitions together.
    pub backlog_batches: usize,
    pub segment_bytes: u64,
    pub scrubs: bool,
    /// The `durability` of the producers' topic.
    pub durability: &'static str,
    /// The other configs of the producers' topic.
    pub retention: &'static [(&'static str, &'static str)],
    pub shard_memory_bytes: u64,
    pub shard_journal_bytes: u64,
}

impl Setup {
    pub(super) fn new(profile: DiskProfile, shards: usize) -> Setup {
        Setup {
            profile,
            shards,
            journal_bypass: BypassPolicy::AUTO,
            live_partitions: 2 * shards as i32,
            batch_bytes: BATCH_BYTES,
            backlog_partitions: 8,
            backlog_batches: 0,
            segment_bytes: 4 << 20,
            scrubs: false,
            durability: "flushed",
            retention: &[UNLIMITED_RETENTION],
            shard_memory_bytes: 256 << 20,
            shard_journal_bytes: (32 << 20) * shards.max(4) as u64 / shards as u64,
        }
    }
}

pub(super) struct Machine {
    pub broker: Broker,
    pub store: SimStore,
    setup: Setup,
    cores: Vec<Core>,
}

/// The acknowledgements of a group of producers. Dropping the last handle ends the producers.
#[derive(Default)]
pub(super) struct Load {
    latencies: RefCell<Vec<Duration>>,
}

/// The acknowledgements of one period.
pub(super) struct Sample {
    /// In ascending order.
    latencies: Vec<Duration>,
    pub elapsed: Duration,
    batch_bytes: usize,
}

impl Sample {
    pub(super) fn percentile(&self, percent: usize) -> Duration {
        self.latencies[self.latencies.len() * percent / 100]
    }

    pub(super) fn bytes_per_second(&self) -> f64 {
        (self.latencies.len() * self.batch_bytes) as f64 / self.elapsed.as_secs_f64()
    }
}

impl Load {
    /// Returns the acknowledgements since the current sample began.
    pub(super) fn count(&self) -> usize {
        self.latencies.borrow().len()
    }
}

fn batch(key: usize, bytes: usize) -> Bytes {
    let mut batch = BatchBuilder::new();
    batch.append(0, Some(&key.to_be_bytes()), Some(&vec![1; bytes]), &[]);
    batch.finish().into()
}

fn create_topic(broker: &Broker, name: &str, partitions: i32, configs: &[(&str, &str)]) {
    let configs = configs.iter().map(|&(name, value)| (name.into(), Some(value.into()))).collect();
    let topic = NewTopic { name: name.into(), partitions, replication_factor: 1, configs, ..NewTopic::default() };
    broker.control(ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false });
}

/// Appends `records`, and returns the time until the acknowledgement.
async fn produce(core: &Core, id: PartitionId, records: Bytes, connection: u64) -> Duration {
    let sent_at = core.io().now();
    let parts = [ProducePart { id, records, guard: None }].into();
    let deadline = sent_at + Duration::from_secs(30);
    let produce = Produce { acks: -1, version: 12, origin: (core.io().core(), connection), sent_at, deadline, parts };
    assert_eq!(send_batches(core, produce, &Notify::default()).results().await[0].error, ErrorCode::None);
    core.io().now().since(sent_at)
}

/// Returns the time of one durable write of a batch on an idle disk with `profile`.
pub(super) fn idle_write_time(profile: DiskProfile) -> Duration {
    const WRITES: u32 = 50;
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.set_disk_profile(node, profile);
    world.block_on(node, |io| async move {
        let file = io.open("/file".as_ref(), OpenMode::Create).await.expect("no faults");
        let bytes = Buffer::zeroed(BATCH_BYTES).freeze();
        file.write_at(0, bytes.clone()).await.expect("no faults");
        let mut total = Duration::ZERO;
        for _ in 0..WRITES {
            io.sleep(Duration::from_secs(1)).await;
            let began = io.now();
            file.write_durable_at(0, bytes.clone()).await.expect("no faults");
            total += io.now().since(began);
        }
        total / WRITES
    })
}

impl Machine {
    /// Writes the backlog, restarts the broker so that no cache has it, and then gives the disk its profile.
    pub(super) fn start(setup: Setup) -> Machine {
        let world = Rc::new(World::new(1, Faults::none()));
        let node = world.add_node();
        let store = SimStore::default();
        let scrub_interval_ms = SCRUB_INTERVAL.as_millis().to_string();
        let settings = [
            ("log.scrub.interval.ms", if setup.scrubs { &scrub_interval_ms } else { "-1" }),
            ("log.cleaner.backoff.ms", "10"),
            ("log.retention.check.interval.ms", "10"),
            ("remote.log.storage.system.enable", "true"),
            ("remote.log.manager.task.interval.ms", "100"),
        ];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let config = NodeConfig {
            journal_bypass: setup.journal_bypass,
            journal_bytes: setup.shard_journal_bytes * setup.shards as u64,
            memory_bytes: setup.shard_memory_bytes * setup.shards as u64,
            settings: Settings::new(1, settings.into()).expect("the settings are valid"),
            remote_store: Some(Arc::new(store.clone())),
            ..TestNode::config(setup.shards)
        };
        let segment_bytes = setup.segment_bytes.to_string();
        let configs = [("segment.bytes", &*segment_bytes), UNLIMITED_RETENTION];
        let broker = Broker::start(world.clone(), node, config.clone(), setup.backlog_partitions, &configs);
        let live_configs = [&[("durability", setup.durability)], setup.retention].concat();
        create_topic(&broker, LIVE_TOPIC, setup.live_partitions, &live_configs);
        for key in 0..setup.backlog_batches {
            let id = broker.id(key as i32 % setup.backlog_partitions);
            assert_eq!(
                broker.append(-1, vec![ProducePart { id, records: batch(key, BATCH_BYTES), guard: None }])[0].error,
                ErrorCode::None
            );
        }
        broker.stop();
        world.set_disk_profile(node, setup.profile);
        let started = TestNode::start(&world, node, config, |_| async {});
        let broker = Broker { core: started.ready(&world), world, node };
        Machine { broker, store, setup, cores: started.cores() }
    }

    pub(super) fn set_profile(&self, profile: DiskProfile) {
        self.broker.world.set_disk_profile(self.broker.node, profile);
    }

    /// Returns the sum of a metric over the shards.
    pub(super) fn total(&self, metric: impl Fn(&CoreStats) -> u64) -> u64 {
        self.cores.iter().map(|core| metric(core.io().stats())).sum()
    }

    pub(super) fn bypassed_bytes(&self) -> u64 {
        self.total(|stats| stats.journal.bypassed_bytes.get())
    }

    /// Returns each partition of the producers, with the core that owns it.
    fn live_partitions(&self) -> Vec<(Core, PartitionId)> {
        self.partitions_of(LIVE_TOPIC, self.setup.live_partitions)
    }

    fn partitions_of(&self, topic: &str, count: i32) -> Vec<(Core, PartitionId)> {
        let topic_id = self.broker.core.image().topic(topic).expect("the topic exists").id;
        let ids = (0..count).map(|partition| PartitionId { topic_id, partition });
        ids.map(|id| (self.cores[self.broker.core.shard_of(id)].clone(), id)).collect()
    }

    /// Gives the producers' logs the append times of a week: one record each, ever more often.
    pub(super) fn age_for_a_week(&self) {
        let partitions = self.live_partitions();
        let records = batch(0, 0);
        let mut age_ms = 7 * 86_400_000;
        while age_ms > 0 {
            let parts = partitions.iter().map(|(_, id)| ProducePart { id: *id, records: records.clone(), guard: None });
            assert!(self.broker.append(-1, parts.collect()).iter().all(|result| result.error == ErrorCode::None));
            let step_ms = (age_ms / 13).max(1_000);
            self.broker.world.jump_wall_clock(self.broker.node, step_ms);
            age_ms -= step_ms;
        }
    }

    /// Offers batches at random times, as many independent producers do. At most `max_in_flight` are unacknowledged.
    pub(super) fn offer(&self, bytes_per_second: f64, max_in_flight: usize) -> Rc<Load> {
        self.offer_to(self.live_partitions(), bytes_per_second, max_in_flight)
    }

    /// Offers 20 batches per second to a new topic with one partition.
    pub(super) fn offer_to_neighbor(&self, durability: &str) -> Rc<Load> {
        create_topic(&self.broker, durability, 1, &[("durability", durability), UNLIMITED_RETENTION]);
        self.broker.world.run_for(Duration::from_millis(500));
        self.offer_to(self.partitions_of(durability, 1), 20.0 * self.setup.batch_bytes as f64, usize::MAX)
    }

    fn offer_to(&self, partitions: Vec<(Core, PartitionId)>, bytes_per_second: f64, max_in_flight: usize) -> Rc<Load> {
        let load = Rc::new(Load::default());
        let handle = Rc::downgrade(&load);
        let io = self.broker.core.io().clone();
        let batch_bytes = self.setup.batch_bytes;
        self.broker.core.io().spawn(Class::Foreground, async move {
            let records = batch(0, batch_bytes);
            let in_flight = Rc::new(Cell::new(0));
            let mut due_at = io.now();
            for (number, (core, id)) in (0..).zip(partitions.into_iter().cycle()) {
                let uniform = ((io.random_u64() >> 11) + 1) as f64 / (1u64 << 53) as f64;
                due_at = due_at + Duration::from_secs_f64(-uniform.ln() * batch_bytes as f64 / bytes_per_second);
                io.sleep_until(due_at).await;
                if handle.strong_count() == 0 {
                    return;
                }
                if in_flight.get() < max_in_flight {
                    in_flight.update(|count| count + 1);
                    let records = records.clone();
                    let in_flight = in_flight.clone();
                    let handle = handle.clone();
                    io.spawn(Class::Foreground, async move {
                        let latency = produce(&core, id, records, number % 64).await;
                        in_flight.update(|count| count - 1);
                        handle.upgrade().inspect(|load| load.latencies.borrow_mut().push(latency));
                    });
                }
            }
        });
        load
    }

    /// Keeps `in_flight` batches unacknowledged. Each producer keeps to one partition.
    pub(super) fn saturate(&self, in_flight: u64) -> Rc<Load> {
        let load = Rc::new(Load::default());
        let records = batch(0, self.setup.batch_bytes);
        for (number, (core, id)) in (0..in_flight).zip(self.live_partitions().into_iter().cycle()) {
            let handle = Rc::downgrade(&load);
            let records = records.clone();
            self.broker.core.io().spawn(Class::Foreground, async move {
                loop {
                    let latency = produce(&core, id, records.clone(), number).await;
                    let Some(load) = handle.upgrade() else { return };
                    load.latencies.borrow_mut().push(latency);
                }
            });
        }
        load
    }

    /// Like [`Machine::saturate`], but the batches go to all partitions in turn.
    pub(super) fn saturate_all(&self, in_flight: u64) -> Rc<Load> {
        let load = Rc::new(Load::default());
        let records = batch(0, self.setup.batch_bytes);
        let partitions = Rc::new(RefCell::new(self.live_partitions().into_iter().cycle()));
        for number in 0..in_flight {
            let handle = Rc::downgrade(&load);
            let records = records.clone();
            let partitions = partitions.clone();
            self.broker.core.io().spawn(Class::Foreground, async move {
                loop {
                    let (core, id) = partitions.borrow_mut().next().expect("there are partitions");
                    let latency = produce(&core, id, records.clone(), number).await;
                    let Some(load) = handle.upgrade() else { return };
                    load.latencies.borrow_mut().push(latency);
                }
            });
        }
        load
    }

    /// Reads single batches of the backlog at random offsets, without end.
    pub(super) fn read_randomly(&self) {
        let core = self.broker.core.clone();
        let parts = Vec::from_iter((0..self.setup.backlog_partitions).map(|it| self.broker.read_from(it, 0)));
        let batches = (self.setup.backlog_batches / parts.len()) as u64;
        self.broker.core.io().spawn(Class::Foreground, async move {
            for from in parts.into_iter().cycle() {
                let from = ReadFrom { offset: (core.io().random_u64() % batches) as i64, max_bytes: 1, ..from };
                let shard = core.shard_of(from.id);
                let read = Read { read_committed: false, max_bytes: 1, min_one_batch: true, parts: vec![from] };
                if core.read(shard, read).await.is_none() {
                    return;
                }
            }
        });
    }

    /// Reads the backlog as one consumer does: with one fetch in flight, of up to 1 MiB per partition. Returns the
    /// number of bytes that it has read so far.
    pub(super) fn read_backlog(&self) -> Rc<Cell<u64>> {
        let read_bytes = Rc::new(Cell::new(0));
        let counter = read_bytes.clone();
        let core = self.broker.core.clone();
        let mut by_shard = vec![Vec::new(); self.setup.shards];
        for from in (0..self.setup.backlog_partitions).map(|partition| self.broker.read_from(partition, 0)) {
            by_shard[core.shard_of(from.id)].push(from);
        }
        self.broker.core.io().spawn(Class::Foreground, async move {
            while by_shard.iter().any(|parts| !parts.is_empty()) {
                let fetch = |(shard, parts): (usize, &Vec<ReadFrom>)| {
                    let read =
                        Read { read_committed: false, max_bytes: 50 << 20, min_one_batch: true, parts: parts.clone() };
                    core.read(shard, read)
                };
                let replies = Vec::from_iter(by_shard.iter().enumerate().map(fetch));
                for (parts, reply) in by_shard.iter_mut().zip(replies) {
                    let Some(results) = reply.await else { return };
                    let mut results = results.into_iter();
                    parts.retain_mut(|from| {
                        let result = results.next().expect("each partition has a result");
                        assert_eq!(result.error, ErrorCode::None);
                        for batch in result.records.iter().flat_map(|chunk| batches(chunk)).flatten() {
                            assert_eq!(batch.base_offset(), from.offset);
                            from.offset += 1;
                            counter.update(|bytes| bytes + batch.total_size() as u64);
                        }
                        from.offset < result.high_watermark
                    });
                }
            }
        });
        read_bytes
    }

    /// Runs until `is_done` returns true, and returns the acknowledgements of that time.
    pub(super) fn sample_until(&self, load: &Load, is_done: impl FnMut() -> bool) -> Sample {
        let world = &self.broker.world;
        let began = world.now();
        load.latencies.take();
        assert!(world.run_until(Duration::from_secs(120), is_done), "the measurement does not end");
        let mut latencies = load.latencies.take();
        latencies.sort_unstable();
        Sample { latencies, elapsed: world.now().since(began), batch_bytes: self.setup.batch_bytes }
    }

    /// Returns the acknowledgements of `time`, and the longest period without one.
    pub(super) fn sample_with_pause(&self, load: &Load, time: Duration) -> (Sample, Duration) {
        let world = &self.broker.world;
        let end = world.now() + time;
        let mut count = 0;
        let mut counted_at = world.now();
        let mut pause = Duration::ZERO;
        let sample = self.sample_until(load, || {
            pause = pause.max(world.now().since(counted_at));
            if std::mem::replace(&mut count, load.count()) != count {
                counted_at = world.now();
            }
            world.now() >= end
        });
        (sample, pause)
    }

    pub(super) fn sample_for(&self, load: &Load, time: Duration) -> Sample {
        let end = self.broker.world.now() + time;
        self.sample_until(load, || self.broker.world.now() >= end)
    }

    pub(super) fn sample_batches(&self, load: &Load, count: usize) -> Sample {
        self.sample_until(load, || load.count() >= count)
    }
}
