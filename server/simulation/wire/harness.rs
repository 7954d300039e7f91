//! Test harness: a simulated broker, and a machine for its clients.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::node::remote_admin::{RemoteAdmin, RemoteRequest};
use engine::node::{BypassPolicy, Core, MaxDisk};
use engine_runtime::io::Io;
use engine_runtime::io::sim::store::SimStore;
use engine_runtime::io::sim::{CrashKind, Faults, LinkFault};
use engine_runtime::stats::CoreStats;
use testkit::CreateTopics;
use wire::protocol::messages::create_topics::CreateTopicsRequest;

use crate::cluster::{BrokerOptions, Cluster};

const SHARDS: u64 = 2;
const JOURNAL_BYTES: u64 = 256 << 20;

/// A running simulated broker and a machine for its clients.
pub(crate) struct TestBroker(Cluster);

impl TestBroker {
    /// Starts a broker with the given Kafka broker configs.
    pub(crate) fn new(seed: u64, configs: &[(&str, &str)]) -> TestBroker {
        TestBroker::with_memory(seed, 256 << 20, configs)
    }

    /// Like `new`, with a total memory budget of `memory_bytes`.
    pub(crate) fn with_memory(seed: u64, memory_bytes: u64, configs: &[(&str, &str)]) -> TestBroker {
        TestBroker::with_store(seed, memory_bytes, configs, None)
    }

    /// Like `with_memory`, with a store for tiered storage.
    pub(crate) fn with_store(
        seed: u64,
        memory_bytes: u64,
        configs: &[(&str, &str)],
        store: Option<SimStore>,
    ) -> TestBroker {
        let configs = configs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let options = BrokerOptions {
            journal_bytes: JOURNAL_BYTES / SHARDS,
            memory_bytes: memory_bytes / SHARDS,
            settings: configs.collect(),
            journal_bypass: BypassPolicy::AUTO,
            snapshot_after_bytes: None,
            segment_descriptors: None,
            journal_grows: false,
            data_dirs: 1,
        };
        let broker = TestBroker(Cluster::new(seed, Faults::none(), options, Rc::default()));
        broker.0.remote_store.replace(store);
        broker.start();
        broker
    }

    fn start(&self) {
        self.0.start(SHARDS as usize, false);
        let listens = self.0.world.run_until(Duration::from_secs(60), || self.0.is_ready());
        assert!(listens, "the broker did not start listening: {:?}", self.0.take_failures());
    }

    /// Simulates a power loss and restarts. Only flushed data is sure to survive.
    pub(crate) fn lose_power(&self) {
        self.0.world.crash(self.0.broker, CrashKind::PowerLoss);
        self.start();
    }

    /// Restarts with another total memory budget and `--max-disk`.
    pub(crate) fn restart_with(&self, memory_bytes: u64, max_disk: Option<MaxDisk>) {
        self.0.set_options(BrokerOptions { memory_bytes: memory_bytes / SHARDS, ..self.0.options() });
        self.0.max_disk.set(max_disk);
        self.restart();
    }

    /// Restarts with `count` cores that only serve connections.
    pub(crate) fn restart_with_network_cores(&self, count: usize) {
        *self.0.network_cores.borrow_mut() = Box::new(move || count);
        self.restart();
    }

    /// Shuts down cleanly and restarts.
    pub(crate) fn restart(&self) {
        self.stop_until(|| !self.0.world.is_running(self.0.broker));
        self.start();
    }

    /// Begins a clean shutdown, and returns the time until `has_stopped` is true.
    pub(crate) fn stop_until(&self, has_stopped: impl Fn() -> bool) -> Duration {
        let began = self.0.world.now();
        self.0.world.stop(self.0.broker);
        assert!(self.0.world.run_until(Duration::from_secs(60), has_stopped), "the broker did not stop");
        self.0.world.now().since(began)
    }

    /// Leaves no free space on the broker's disks.
    pub(crate) fn fill_disks(&self) {
        self.0.fill_disks(None, 0);
    }

    /// Copies the disk, runs `action`, and then restarts on the copy.
    pub(crate) fn roll_back_after(&self, action: impl FnOnce()) {
        self.0.world.crash(self.0.broker, CrashKind::Kill);
        self.0.copy_disk();
        self.start();
        action();
        self.0.restore_disk_copy();
        self.lose_power();
    }

    /// Advances the simulation by `duration`.
    pub(crate) fn run_for(&self, duration: Duration) {
        self.0.world.run_for(duration);
    }

    /// Stalls the broker's new disk operations for `duration`.
    pub(crate) fn hang_disks(&self, duration: Duration) {
        self.0.world.hang_disks(self.0.broker, duration);
    }

    /// Returns the names of the objects in the store that contain `text`.
    pub(crate) fn objects(&self, text: &str) -> Vec<String> {
        let store = self.0.remote_store.borrow().clone().expect("the broker has a store");
        store.with_objects(self.0.world.now(), |all| all.keys().filter(|name| name.contains(text)).cloned().collect())
    }

    /// Runs `action` on the broker's first core.
    pub(crate) fn on_core<T: 'static>(&self, action: impl AsyncFnOnce(Core) -> T + 'static) -> T {
        self.0.on_core(async move |core| action(core).await)
    }

    /// Returns the broker's response to `corelog remote status`.
    pub(crate) fn remote_status(&self) -> serde_json::Value {
        let status = self.0.on_core(async |core| RemoteAdmin::new(&core).serve(RemoteRequest::Status).await);
        serde_json::from_slice(&status.expect("the broker reports its status")).expect("the status is JSON")
    }

    /// Counts the broker's files whose path ends with `suffix`.
    pub(crate) fn files(&self, suffix: &str) -> usize {
        self.0.world.files(self.0.broker).iter().filter(|(path, _)| path.to_string_lossy().ends_with(suffix)).count()
    }

    /// Returns the total bytes of the broker's files whose path ends with `suffix`.
    pub(crate) fn size(&self, suffix: &str) -> u64 {
        let files = self.0.world.files(self.0.broker);
        files.iter().filter(|(path, _)| path.to_string_lossy().ends_with(suffix)).map(|(_, size)| *size).sum()
    }

    /// Returns the most work that a task has reported in a single poll.
    pub(crate) fn max_work_per_poll(&self) -> usize {
        self.0.world.max_poll_cost()
    }

    /// Starts measuring the longest poll of the broker's tasks.
    pub(crate) fn time_polls(&self) {
        self.0.world.time_polls(self.0.broker);
    }

    /// See [`World::max_poll_time`].
    pub(crate) fn max_poll(&self) -> Duration {
        self.0.world.max_poll_time()
    }

    /// Returns the number of disk operations that the broker has issued.
    pub(crate) fn disk_operations(&self) -> u64 {
        self.0.world.disk_operations(self.0.broker)
    }

    /// Returns a metric summed over the broker's cores.
    pub(crate) fn metric(&self, of: impl Fn(&CoreStats) -> u64) -> u64 {
        self.0.stats().iter().map(|core| of(core)).sum()
    }

    /// Returns the metrics of each core.
    pub(crate) fn stats(&self) -> Vec<Arc<CoreStats>> {
        self.0.stats()
    }

    /// Returns the paths of all the broker's files.
    pub(crate) fn paths(&self) -> Vec<String> {
        self.0.world.files(self.0.broker).iter().map(|(path, _)| path.to_string_lossy().into_owned()).collect()
    }

    /// Flips one bit at byte `at` of a broker file.
    pub(crate) fn flip_bit(&self, path: &str, at: usize) {
        let (world, broker) = (&self.0.world, self.0.broker);
        let mut content = world.file_content(broker, path.as_ref()).expect("the file exists");
        content[at] ^= 1;
        world.put_file(broker, path.as_ref(), &content);
    }

    /// Starts clients on a machine of their own, which receives `bytes_per_second` from the broker.
    pub(crate) fn start_behind_slow_link<F: Future<Output = ()> + 'static>(
        &self,
        bytes_per_second: u64,
        mut make: impl FnMut(Io, SocketAddr) -> F,
    ) {
        let machine = self.0.world.add_node();
        let link = LinkFault::Narrow { bytes_per_second, queue: Duration::ZERO };
        self.0.world.impair_links(&[(self.0.broker, machine)], link);
        self.0.world.start(machine, 1, |io| make(io, self.0.address));
    }

    /// Runs a client to completion and returns its result.
    pub(crate) fn run_client<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        make: impl FnOnce(Io, SocketAddr) -> F,
    ) -> T {
        let address = self.0.address;
        self.0.world.block_on(self.0.clients, |io| make(io, address))
    }
}

/// Builds a CreateTopics request for one topic.
pub(crate) fn topic(name: &str, partitions: i32) -> CreateTopicsRequest<'_> {
    CreateTopics::topic(name, partitions).timeout_ms(1000).build()
}
