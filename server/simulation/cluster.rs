//! Simulated brokers, each on its own machine: starting and restarting them, changing their disks, and collecting their
//! fatal errors. A "run" is one process lifetime.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use corelog_broker::broker::{BrokerConfig, SharedState};
use corelog_broker::run;
use corelog_broker::security::listener::{ListenerConfig, Protocol};
use corelog_broker::security::node::{Security, SecurityConfig};
use engine::invariants::{CHECK_INTERVAL, InvariantMonitor};
use engine::mirror::{NodeMirrors, SourceConfig, SourceConfigs};
use engine::node::{
    BypassPolicy, ChosenClusterId, ClusterConfig, Core, JournalLocation, MaxDisk, NodeConfig, node_mailboxes,
};
use engine_metadata::MetadataImage;
use engine_metadata::brokers::{CLUSTER_LISTENER, Endpoint};
use engine_metadata::configs::broker_configs::Settings;
use engine_runtime::io::sim::store::SimStore;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_runtime::io::{Instant, Io};
use engine_runtime::limits::{
    CHECKPOINT_RESERVE_BYTES, DELETION_STEP_BYTES, JOURNAL_DESCRIPTORS, JOURNAL_FILES, METADATA_DESCRIPTORS,
    log_descriptors,
};
use engine_runtime::memory::{Class as Memory, MemoryBudget, NodeMemory};
use engine_runtime::stats::CoreStats;
use engine_storage::shard::partition::probe::ReplicaProbe;

pub(crate) const PORT: u16 = 9092;
pub(crate) const DATA_DIR: &str = "/data";
/// The available data directories, each on its own disk.
pub(crate) const DATA_DIRS: [&str; 3] = [DATA_DIR, "/data-2", "/data-3"];
/// The separate journal directory, its replacement after a lost disk, and its copy.
const JOURNAL_DIRS: [&str; 3] = ["/journal", "/journal-2", "/journal-3"];
const DISK_BYTES: u64 = 1 << 40;

/// The broker options that vary by seed.
#[derive(Debug, Clone)]
pub(crate) struct BrokerOptions {
    /// Journal size per shard. Kept small so that journal files are reused within one seed.
    pub(crate) journal_bytes: u64,
    /// Whether journals start with the smallest files and grow to `journal_bytes`.
    pub(crate) journal_grows: bool,
    /// Memory per shard. Kept small so that reads go to disk.
    pub(crate) memory_bytes: u64,
    /// Broker configs that differ from their defaults.
    pub(crate) settings: BTreeMap<String, String>,
    /// When batches bypass the journal and are written directly to their segment.
    pub(crate) journal_bypass: BypassPolicy,
    /// Growth of a coordinator's log that triggers a snapshot. Kept small so that snapshots are frequent.
    pub(crate) snapshot_after_bytes: Option<u64>,
    /// Limit on open segment files per shard; `None` means unlimited.
    pub(crate) segment_descriptors: Option<usize>,
    /// How many data directories there are.
    pub(crate) data_dirs: usize,
}

/// Returns the process descriptor limit that leaves each shard `segments` descriptors for segment files.
fn descriptors(shards: usize, segments: usize) -> usize {
    2 * (METADATA_DESCRIPTORS + shards * (JOURNAL_DESCRIPTORS + segments))
}

/// The brokers and the client machine. Dereferences to the first broker, for single-broker tests.
pub(crate) struct Cluster {
    brokers: Vec<Broker>,
    pub(crate) clients: NodeId,
}

impl Cluster {
    /// Creates a single-broker cluster. `ready` is set once a started broker accepts connections.
    pub(crate) fn new(seed: u64, faults: Faults, options: BrokerOptions, ready: Rc<Cell<bool>>) -> Cluster {
        Cluster::with_brokers(World::new(seed, faults), vec![(options, ready)])
    }

    /// Creates one broker per entry, with node ids starting at 1.
    pub(crate) fn with_brokers(world: impl Into<Rc<World>>, brokers: Vec<(BrokerOptions, Rc<Cell<bool>>)>) -> Cluster {
        let world = world.into();
        let broker = |(node_id, (options, ready))| Broker::new(&world, node_id, options, ready);
        let brokers: Vec<Broker> = (1..).zip(brokers).map(broker).collect();
        watch_invariants(&world, &brokers);
        Cluster { brokers, clients: world.add_node() }
    }

    /// Lets the later runs of this cluster's brokers mirror `source`, which is in the same world.
    pub(crate) fn allow_mirror_of(&self, source: &Cluster) {
        self.set_mirror_source(source.brokers.iter().map(|broker| broker.address).collect());
        watch_invariants(&self.world, self.brokers.iter().chain(&source.brokers));
    }

    /// Sets the bootstrap servers of every mirror in the later runs of the brokers.
    pub(crate) fn set_mirror_source(&self, addresses: Vec<SocketAddr>) {
        let source = Arc::new(MirrorSource(addresses));
        self.brokers.iter().for_each(|broker| *broker.mirror_source.borrow_mut() = Some(source.clone()));
    }

    pub(crate) fn brokers(&self) -> &[Broker] {
        &self.brokers
    }

    /// Configures the brokers to form one cluster at their next start. The first `controllers` brokers bootstrap the
    /// quorum.
    pub(crate) fn form_cluster(&self, controllers: usize) {
        let cluster_address = |broker: &Broker| SocketAddr::new(broker.address.ip(), PORT + 1);
        let listed =
            self.brokers[..controllers].iter().map(|broker| (broker.node_id, cluster_address(broker).to_string()));
        for broker in &self.brokers {
            let endpoint = |listener: &str, port| Endpoint {
                listener: listener.to_owned(),
                host: broker.address.ip().to_string(),
                port,
            };
            let endpoints = vec![endpoint(broker.protocol().name(), PORT), endpoint(CLUSTER_LISTENER, PORT + 1)];
            broker.cluster.replace(Some(ClusterConfig {
                controllers: listed.clone().collect(),
                bootstrap_servers: Vec::new(),
                joins_voters: false,
                listen: cluster_address(broker),
                trust: Default::default(),
                endpoints,
                controller_endpoint: None,
            }));
        }
    }
}

/// Makes `world` check the invariants of `brokers`, and of no others.
fn watch_invariants<'a>(world: &World, brokers: impl IntoIterator<Item = &'a Broker>) {
    let watches: Vec<_> = brokers.into_iter().map(|broker| broker.watch.clone()).collect();
    world.watch(CHECK_INTERVAL, move |now| watches.iter().for_each(|watch| watch.check(now)));
}

/// Stands in for the files in `--mirror-dir`.
struct MirrorSource(Vec<SocketAddr>);

impl SourceConfigs for MirrorSource {
    fn load(&self, _: &str) -> Result<SourceConfig, String> {
        Ok(SourceConfig {
            bootstrap: self.0.iter().map(|address| (address.ip().to_string(), address.port())).collect(),
            security: Arc::new(engine_client::security::Security { tls: None, credentials: None }),
            refusal_beyond_loopback: None,
        })
    }
}

impl Deref for Cluster {
    type Target = Broker;

    fn deref(&self) -> &Broker {
        &self.brokers[0]
    }
}

/// A simulated machine and the broker process on it, if any.
pub(crate) struct Broker {
    pub(crate) world: Rc<World>,
    /// The simulated machine that the broker runs on.
    pub(crate) broker: NodeId,
    pub node_id: i32,
    pub(crate) address: SocketAddr,
    options: RefCell<BrokerOptions>,
    cluster: RefCell<Option<ClusterConfig>>,
    /// Shard count of the latest run.
    shards: Cell<usize>,
    pub(crate) journal_iops: Cell<Option<NonZeroU32>>,
    /// Returns the number of network cores for the next start.
    pub(crate) network_cores: RefCell<Box<dyn FnMut() -> usize>>,
    /// Data directories of the latest run. The order changes between runs.
    data_dirs: RefCell<Vec<PathBuf>>,
    journal_dir: Cell<&'static str>,
    /// One bit per run, lowest first: 1 uses the separate journal directory, and 0 retires it. Zero never names it.
    journal_dir_runs: Cell<u64>,
    deletion_step_bytes: Cell<u64>,
    /// The object store of the broker's later runs.
    pub(crate) remote_store: RefCell<Option<SimStore>>,
    mirror_source: RefCell<Option<Arc<dyn SourceConfigs>>>,
    /// The disk limit of the broker's later runs.
    pub(crate) max_disk: Cell<Option<MaxDisk>>,
    /// The `--cluster-id` of later starts.
    pub(crate) cluster_id: RefCell<Option<ChosenClusterId>>,
    /// True between `fill_disks` and `restore_disk_space`.
    pub(crate) has_full_disk: Cell<bool>,
    /// When the disk was last replaced by an empty one or an older copy.
    pub(crate) disk_replaced_at: Cell<Option<Instant>>,
    ready: Rc<Cell<bool>>,
    failures: Rc<RefCell<Vec<String>>>,
    /// Configuration of the latest run, which gives access to the per-core stats.
    current_config: RefCell<Option<Arc<BrokerConfig>>>,
    watch: Rc<InvariantMonitor>,
}

impl Broker {
    fn new(world: &Rc<World>, node_id: i32, options: BrokerOptions, ready: Rc<Cell<bool>>) -> Broker {
        let broker = world.add_node();
        DATA_DIRS.iter().chain(&JOURNAL_DIRS).for_each(|dir| world.mount_disk(broker, dir.as_ref(), DISK_BYTES));
        Broker {
            world: world.clone(),
            broker,
            node_id,
            address: SocketAddr::new(world.address(broker), PORT),
            options: RefCell::new(options),
            cluster: RefCell::default(),
            shards: Cell::new(1),
            journal_iops: Cell::new(None),
            network_cores: RefCell::new(Box::new(|| 0)),
            data_dirs: RefCell::new(DATA_DIRS.map(PathBuf::from).to_vec()),
            journal_dir: Cell::new(JOURNAL_DIRS[0]),
            journal_dir_runs: Cell::new(0),
            remote_store: RefCell::default(),
            mirror_source: RefCell::default(),
            max_disk: Cell::new(None),
            cluster_id: RefCell::default(),
            has_full_disk: Cell::new(false),
            disk_replaced_at: Cell::new(None),
            deletion_step_bytes: Cell::new(DELETION_STEP_BYTES),
            ready,
            failures: Rc::default(),
            current_config: RefCell::default(),
            watch: Rc::default(),
        }
    }

    /// Sets the deletion step and the runs that use a separate journal directory. Call this before the first start.
    pub(crate) fn set_disk_options(&self, deletion_step_bytes: u64, journal_dir_runs: u64) {
        self.deletion_step_bytes.set(deletion_step_bytes);
        self.journal_dir_runs.set(journal_dir_runs);
    }

    fn journal_location(&self) -> JournalLocation {
        match self.journal_dir_runs.get() {
            0 => JournalLocation::DataDirs,
            runs if runs & 1 == 1 => JournalLocation::Separate(self.journal_dir.get().into()),
            _ => JournalLocation::Retiring(self.journal_dir.get().into()),
        }
    }

    /// Returns the options for the next start.
    pub(crate) fn options(&self) -> BrokerOptions {
        self.options.borrow().clone()
    }

    /// Replaces the options for later starts, as an operator may do at any restart.
    pub(crate) fn set_options(&self, options: BrokerOptions) {
        *self.options.borrow_mut() = options;
    }

    /// Sets or removes a broker config for later starts.
    pub(crate) fn set_setting(&self, name: &str, value: Option<&str>) {
        let settings = &mut self.options.borrow_mut().settings;
        match value {
            Some(value) => settings.insert(name.to_owned(), value.to_owned()),
            None => settings.remove(name),
        };
    }

    /// Sets the per-shard journal and memory sizes for later starts.
    pub(crate) fn resize(&self, journal_bytes: u64, memory_bytes: u64) {
        let mut options = self.options.borrow_mut();
        (options.journal_bytes, options.memory_bytes) = (journal_bytes, memory_bytes);
    }

    /// Returns the per-shard (journal, memory) sizes in bytes for the next start.
    pub(crate) fn sizes(&self) -> (u64, u64) {
        let options = self.options.borrow();
        (options.journal_bytes, options.memory_bytes)
    }

    /// Starts the broker with `shards` shards and one metadata core, rotating the order of the data directories.
    ///
    /// As in `main`, a failing core ends the process. `accept_loss` is the operator's consent to serve logs whose end
    /// is uncertain because of corruption.
    pub(crate) fn start(&self, shards: usize, accept_loss: bool) {
        let data_dirs = self.options.borrow().data_dirs;
        self.data_dirs.borrow_mut().truncate(data_dirs);
        self.data_dirs.borrow_mut().rotate_left(1 % data_dirs);
        self.journal_dir_runs.update(|runs| runs.rotate_right(1));
        self.start_again(shards, accept_loss);
    }

    /// Returns the security protocol named by the `listeners` setting, or plaintext by default.
    pub(crate) fn protocol(&self) -> Protocol {
        self.options
            .borrow()
            .settings
            .get("listeners")
            .and_then(|name| Protocol::from_name(name))
            .unwrap_or(Protocol::Plaintext)
    }

    /// Like `start`, but keeps the data directories and their order.
    pub(crate) fn start_again(&self, shards: usize, accept_loss: bool) {
        self.ready.set(false);
        self.shards.set(shards);
        let mut options = self.options.borrow().clone();
        if options.snapshot_after_bytes.is_some() {
            // A run is too short for the default. With the longest delay, most loads start at a snapshot mark.
            let delay_ms = ["0", "200", "20000"][self.world.seed() as usize % 3];
            options.settings.entry("internal.topic.min.retention.ms".to_owned()).or_insert(delay_ms.to_owned());
        }
        let network_cores = self.network_cores.borrow_mut()();
        let node = NodeConfig {
            data_dirs: self.data_dirs.borrow().clone(),
            retired_dirs: 0,
            metadata_dir: None,
            cluster_id: self.cluster_id.borrow().clone(),
            initial_records: Vec::new(),
            journal_location: self.journal_location(),
            deletion_step_bytes: self.deletion_step_bytes.get(),
            node_id: self.node_id,
            shards,
            network_cores,
            journal_bytes: options.journal_bytes * shards as u64,
            initial_journal_bytes: options.journal_grows.then_some(0),
            memory_bytes: options.memory_bytes * (shards + network_cores) as u64,
            settings: Settings::new(self.node_id, options.settings).expect("the test's settings are valid"),
            accept_loss,
            journal_bypass: options.journal_bypass,
            snapshot_after_bytes: options.snapshot_after_bytes,
            // Three seeds in five split every failover, after one partition or after three.
            metadata_entry_bytes: [None, None, Some(1), Some(1), Some(250)][self.world.seed() as usize % 5],
            journal_iops: self.journal_iops.get().or(NonZeroU32::new(2_000).filter(|_| self.world.seed() % 11 == 10)),
            min_zero_copy_bytes: self.world.min_zero_copy_bytes(),
            descriptors: options.segment_descriptors.map(|segments| descriptors(shards, segments)),
            max_disk: self.max_disk.get(),
            remote_store: self.remote_store.borrow().clone().map(|store| Arc::new(store) as _),
            cluster: self.cluster.borrow().clone(),
        };
        let mut mailboxes: Vec<_> = node_mailboxes(&node).into_iter().map(Some).collect();
        let flags = SecurityConfig { is_insecure: true, ..Default::default() };
        let security =
            Security::new(&[ListenerConfig::new(self.protocol(), self.address)], &node.settings.static_configs, &flags);
        let security = security.expect("the test's security settings are valid");
        let config = Arc::new(BrokerConfig {
            node: Arc::new(node),
            security,
            has_volatile_storage: false,
            shared: SharedState {
                mirrors: Arc::new(NodeMirrors::new(self.mirror_source.borrow().clone())),
                ..SharedState::default()
            },
        });
        *self.current_config.borrow_mut() = Some(config.clone());
        self.watch.reset();
        self.world.start(self.broker, config.node.cores(), |io| {
            let mailbox = mailboxes[io.core()].take().expect("a core starts once");
            let (config, ready, failures) = (config.clone(), self.ready.clone(), self.failures.clone());
            let (killer, watch) = (self.world.killer(self.broker), self.watch.clone());
            let run_core = async move {
                let core = run::start_core(io, mailbox, &config).await?;
                watch.add(&core);
                run::run_started(core, config, Box::new(|_, _| ready.set(true))).await
            };
            async move {
                if let Err(failure) = run_core.await {
                    failures.borrow_mut().push(failure.to_string());
                    killer.kill();
                    std::future::pending::<()>().await;
                }
            }
        });
    }

    /// Returns an error message if the peak number of open files exceeded the storage layer's limit.
    pub(crate) fn too_many_files(&self) -> Option<String> {
        let segments = self.options.borrow().segment_descriptors?;
        let (peak, limit) =
            (self.world.max_open_files(self.broker), log_descriptors(descriptors(self.shards.get(), segments)));
        (peak > limit).then(|| format!("{peak} files were open, but the limit is {limit}"))
    }

    /// Leaves at most `spare` bytes free on all disks, or on the disk of the data directory with index `only`.
    pub(crate) fn fill_disks(&self, only: Option<usize>, spare: u64) {
        self.has_full_disk.set(true);
        self.world.set_disk_capacity(self.broker, DISK_BYTES);
        let data_dirs = self.data_dirs.borrow();
        match only {
            Some(number) => self.world.fill_disk_at(self.broker, &data_dirs[number % data_dirs.len()], spare),
            None => self.world.fill_disk(self.broker, spare),
        }
    }

    /// Restores the full capacity of all disks.
    pub(crate) fn restore_disk_space(&self) {
        self.has_full_disk.set(false);
        self.world.set_disk_capacity(self.broker, DISK_BYTES);
    }

    /// Simulates disk replacement: later runs use a single empty disk.
    pub(crate) fn lose_disk(&self) {
        self.disk_replaced_at.set(Some(self.world.now()));
        self.data_dirs.replace(vec![DATA_DIRS[1].into()]);
        self.journal_dir.set(JOURNAL_DIRS[1]);
    }

    /// Reverses `lose_disk`, as if the disk had only been unmounted.
    pub(crate) fn restore_lost_disk(&self) {
        self.data_dirs.replace(vec![DATA_DIR.into()]);
        self.journal_dir.set(JOURNAL_DIRS[0]);
    }

    /// Removes the contents of the data directory with index `number`. The broker must be stopped.
    pub(crate) fn empty_data_dir(&self, number: usize) {
        async fn empty(io: &Io, dir: &Path) -> std::io::Result<()> {
            for entry in io.read_dir(dir).await? {
                let path = dir.join(&entry.name);
                if entry.is_dir {
                    Box::pin(empty(io, &path)).await?;
                    io.remove_dir(&path).await?;
                } else {
                    io.remove_file(&path).await?;
                }
            }
            io.sync_dir(dir).await
        }
        let dir = self.data_dirs.borrow()[number].clone();
        self.world.block_on(self.broker, |io| async move { empty(&io, &dir).await.expect("the disk is healthy") });
        self.world.crash(self.broker, CrashKind::Kill);
    }

    /// Copies the data directory and the journal directory to spare disks. The broker must be stopped.
    pub(crate) fn copy_disk(&self) {
        for (path, _) in self.world.files(self.broker) {
            let [from, _, to] = if path.starts_with(DATA_DIR) { DATA_DIRS } else { JOURNAL_DIRS };
            if let Some((name, content)) = path.strip_prefix(from).ok().zip(self.world.file_content(self.broker, &path))
            {
                self.world.put_file(self.broker, &Path::new(to).join(name), &content);
            }
        }
    }

    /// Makes later runs use only the copy made by `copy_disk`.
    pub(crate) fn restore_disk_copy(&self) {
        self.disk_replaced_at.set(Some(self.world.now()));
        self.data_dirs.replace(vec![DATA_DIRS[2].into()]);
        self.journal_dir.set(JOURNAL_DIRS[2]);
    }

    /// Returns the shard count of the latest run.
    pub(crate) fn shards(&self) -> usize {
        self.shards.get()
    }

    /// Returns whether the reserve files hold the disk space needed to restart with the same core count.
    pub(crate) fn has_reserves(&self) -> bool {
        let (journal_bytes, memory_bytes) = self.sizes();
        let file_bytes = journal_bytes / JOURNAL_FILES as u64;
        let files = (memory_bytes / 4).div_ceil(file_bytes) + 2;
        let reserve = files.min(JOURNAL_FILES as u64) * file_bytes + CHECKPOINT_RESERVE_BYTES;
        let files = self.world.files(self.broker);
        let data_dirs = self.data_dirs.borrow();
        let location = self.journal_location();
        let dir_of = |shard: usize| match &location {
            JournalLocation::Separate(dir) => dir,
            _ => &data_dirs[shard % data_dirs.len()],
        };
        let has_own_reserve = matches!(location, JournalLocation::Separate(_))
            && files.iter().any(|(file, len)| file.ends_with("@journal/reserve") && *len >= CHECKPOINT_RESERVE_BYTES);
        // Without its own reserve, the metadata log uses that of a journal on the same disk.
        let metadata =
            data_dirs.iter().find(|dir| files.iter().any(|(file, _)| file.starts_with(dir.join("@metadata"))));
        (has_own_reserve || (0..self.shards.get()).any(|shard| metadata == Some(dir_of(shard))))
            && (0..self.shards.get()).all(|shard| {
                let path = dir_of(shard).join(format!("@journal/{shard}/reserve"));
                files.iter().any(|(file, len)| *file == path && *len >= reserve)
            })
    }

    /// Returns an error message if a log has two directories or a move left a temporary copy. Call after all moves have
    /// finished.
    pub(crate) fn find_misplaced_log(&self) -> Option<String> {
        let mut dirs: BTreeMap<OsString, PathBuf> = BTreeMap::new();
        self.world.files(self.broker).into_iter().find_map(|(path, _)| {
            let dir = path.parent()?;
            let name = dir.file_name()?.to_owned();
            let is_copy = name.to_string_lossy().starts_with("@moving-");
            let first_dir = dirs.entry(name).or_insert_with(|| dir.to_owned());
            let is_log = path.extension().is_some_and(|extension| extension == "log");
            (is_copy || is_log && first_dir != dir)
                .then(|| format!("{} is also in {}", path.display(), first_dir.display()))
        })
    }

    /// Returns whether the latest run has started accepting connections.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready.get()
    }

    /// Bytes of all checkpoints on the broker's disk.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        let is_checkpoint = |path: &Path| path.to_string_lossy().contains("/checkpoint-");
        self.world.files(self.broker).iter().filter(|(path, _)| is_checkpoint(path)).map(|(_, len)| *len).sum()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.world.is_running(self.broker)
    }

    /// Returns an error message if a broker that has been idle for a few seconds still holds resources.
    ///
    /// No request may be waiting, all request memory must be released, and batch memory must fit the cache limit plus
    /// the data not yet drained to segments.
    pub(crate) fn find_idle_leak(&self) -> Option<String> {
        let config = self.current_config.borrow().clone().expect("the broker has started");
        let NodeConfig { memory_bytes: bytes, shards, network_cores, .. } = *config.node;
        let budgets = MemoryBudget::of_core(NodeMemory { bytes, shards: shards.max(1), network_cores }, true);
        // Borrowing idle memory at most doubles the cache limit.
        let kept = 2 * budgets.limit(Memory::TailCache) + budgets.limit(Memory::Undrained);
        let request_classes = [
            Memory::RequestsSmall,
            Memory::Requests,
            Memory::RequestsLarge,
            Memory::ResponsesSmall,
            Memory::Responses,
            Memory::ResponsesSlow,
            Memory::Purgatory,
        ];
        let cores = self.stats();
        let request_leak = cores.iter().find_map(|core| {
            let held = |class: Memory| {
                usize::try_from(core.memory[class as usize].get()).expect("memory usage is not negative")
            };
            if core.waiting.get() > 0 {
                return Some(format!("{} requests are still waiting on an idle broker", core.waiting.get()));
            }
            let class = request_classes.into_iter().find(|class| held(*class) > 0)?;
            Some(format!("{class:?} still holds {} bytes on an idle broker", held(class)))
        });
        // The shards lend each other their cache.
        let kept = (kept * cores.iter().filter(|core| core.dirs.journal.get().is_some()).count()) as i64;
        let tail = self.tail_bytes();
        // A pinned buffer is at least half full of undrained data.
        let pinned: i64 = cores.iter().map(|core| 2 * core.memory[Memory::Undrained as usize].get()).sum();
        let tail_leak = || format!("the tail cache holds {tail} bytes of {kept}, with {pinned} pinned");
        request_leak.or_else(|| (tail > kept + pinned).then(tail_leak))
    }

    /// Returns the bytes in use per memory class, omitting empty classes and those used by logs.
    pub(crate) fn non_log_memory(&self) -> Vec<(Memory, i64)> {
        let cores = self.stats();
        let is_other =
            |class: &Memory| !matches!(class, Memory::TailCache | Memory::Undrained | Memory::Partitions | Memory::Lag);
        let others = Memory::ALL.into_iter().filter(is_other);
        let held = others.map(|class| (class, cores.iter().map(|core| core.memory[class as usize].get()).sum()));
        held.filter(|(_, bytes)| *bytes > 0).collect()
    }

    /// Returns the bytes in the tail caches of all cores.
    pub(crate) fn tail_bytes(&self) -> i64 {
        let cores = self.stats();
        cores.iter().map(|core| core.memory[Memory::TailCache as usize].get()).sum()
    }

    /// Returns the per-core stats of the latest run.
    pub(crate) fn stats(&self) -> Vec<Arc<CoreStats>> {
        let current_config = self.current_config.borrow();
        let current_config = current_config.as_ref().expect("the broker has been started");
        current_config.shared.stats.lock().expect("the stats lock is not poisoned").values().cloned().collect()
    }

    /// Returns the metadata that the broker has published, or `None` if the broker is not running.
    pub(crate) fn image(&self) -> Option<Arc<MetadataImage>> {
        self.watch.first_core().filter(|_| self.is_running()).map(|core| core.image().share())
    }

    /// Returns the applied metadata and the replicas of each shard, or nothing if the broker is not running.
    pub(crate) fn probe_shards(&self) -> Vec<(Arc<MetadataImage>, Vec<ReplicaProbe>)> {
        if self.is_running() { self.watch.probe_shards() } else { Vec::new() }
    }

    /// Returns the files in the data directories and the journal directory of the latest run, with their lengths.
    pub(crate) fn data_files(&self) -> Vec<(PathBuf, u64)> {
        let data_dirs = self.data_dirs.borrow();
        let mut files = self.world.files(self.broker);
        files.retain(|(path, _)| {
            data_dirs.iter().any(|dir| path.starts_with(dir)) || path.starts_with(self.journal_dir.get())
        });
        files
    }

    /// Runs `action` on the first core of the running broker.
    pub(crate) fn on_core<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        action: impl FnOnce(Core) -> F + 'static,
    ) -> T {
        let core = self.watch.first_core().expect("the broker is running");
        self.world.block_on(self.broker, move |_| action(core))
    }

    /// Returns the fatal errors that stopped the broker since the last call.
    pub(crate) fn take_failures(&self) -> Vec<String> {
        self.failures.take()
    }
}
