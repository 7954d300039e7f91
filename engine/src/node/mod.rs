//! Starts and stops a node (one Corelog process), and passes messages between its CPU cores.
//!
//! The first cores are *shards*. Each owns some of the partitions and has a write-ahead log, its *journal*. Any
//! *network cores* follow. They serve connections as the shards do, but own no partitions. The last core, the *metadata
//! core*, runs the controller. Startup proceeds as follows:
//!
//! 1. The data directories are locked.
//! 2. The metadata core joins the controller quorum, which on a single node has no other member. It tells the shards to
//!    read the journals, and gets the metadata from the quorum. In a cluster, it also registers the broker.
//! 3. Each shard recovers its logs and makes the result durable.
//! 4. The previous run's journal files are released, and the metadata core begins serving controller requests.
//!
//! After that, cores send each other messages through `Core`.

mod calls;
mod cluster;
pub mod coordinators;
pub(crate) mod core;
mod data_dir;
mod disk_generation;
mod events;
pub mod fetch_sessions;
pub mod group_lag;
mod health;
mod health_report;
mod identity;
pub(crate) mod journal_dir;
pub mod kafka_storage;
pub(crate) mod losses;
mod meta_properties;
mod metadata_core;
mod migration;
mod network_core;
mod operations;
mod recovery;
pub mod remote_admin;
pub mod schema_log;
pub mod share_groups;
mod shutdown;
mod start;
mod strays;
mod vote;

pub use self::calls::Call;
pub use self::cluster::{ClusterConfig, claim_metadata};
pub use self::core::{Accepted, Contact, Core, Message, Origin, WeakCore};
pub use self::identity::NAME as LOCK_FILE;
pub(crate) use self::identity::check_recorded_format;
pub use self::journal_dir::JournalLocation;
pub use self::meta_properties::{recorded_instance_id, recorded_shards};
pub use engine_control::quorum::cluster_id::ChosenClusterId;
pub use engine_storage::shard::disk::journal_bypass::BypassPolicy;
pub use engine_storage::shard::disk::max_disk::MaxDisk;
pub use network_core::connection_turns;

use std::cell::{Cell, RefCell};
use std::io;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_control::controller::MetadataLimits;
use engine_control::quorum::member::MemberError;
use engine_metadata::MetadataRecord;
use engine_metadata::Settings;
use engine_metadata::cordon::{self, LogDir};
use engine_runtime::io::local::Notify;
use engine_runtime::io::mailbox::{Mailbox, mailboxes};
use engine_runtime::io::store::ObjectStore;
use engine_runtime::io::{Class, Io, LocalFuture};
use engine_runtime::limits::{JOURNAL_FILE_STEP, JOURNAL_FILES, METADATA_ENTRY_BYTES, MIN_MEMORY_PER_CORE};
use engine_runtime::memory::{MemoryBudget, NodeMemory, max_partitions, max_setting_bytes};
use engine_storage::log::journal::DiskFailure;
use engine_storage::log::journal::growth::resumed_file_bytes;
use engine_storage::log::journal::reserve::{placeholder_bytes, startup_bytes};
use engine_storage::log::recovery::RecoveredJournal;
use engine_storage::shard::message::exchange::Exchange;
use engine_storage::shard::{Prevalidator, PublishedImage};

use self::core::CoreState;

/// A node's static configuration, shared by all of its cores.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// The data directories, at least one. Partitions and journals are spread over them, and one holds the metadata
    /// log.
    pub data_dirs: Vec<PathBuf>,
    /// Number of trailing entries of `data_dirs` that are being evacuated: their contents move to the other directories
    /// and nothing new is placed there.
    pub retired_dirs: usize,
    /// The entry of `data_dirs` in which a new metadata log is created, or `None` for the first. If it is among the
    /// `retired_dirs`, it keeps the metadata log but holds no partitions or journals.
    pub metadata_dir: Option<PathBuf>,
    /// The id that the cluster must have. With `None`, Kafka's `meta.properties` may name one.
    pub cluster_id: Option<ChosenClusterId>,
    /// The records that a new cluster begins with if this node is its first active controller, such as SCRAM users.
    pub initial_records: Vec<MetadataRecord>,
    /// Where the journals are kept.
    pub journal_location: JournalLocation,
    /// The bytes of a deleted file that are normally freed at a time, at least 1. Smaller files are unlinked at once.
    pub deletion_step_bytes: u64,
    /// The broker's id.
    pub node_id: i32,
    /// Number of cores that own partitions. Zero means a controller-only node.
    pub shards: usize,
    /// Number of further cores that only serve connections. Zero on a controller-only node.
    pub network_cores: usize,
    /// Limit on the combined size of the node's journals (write-ahead logs), in bytes. A batch too large for a regular
    /// journal file gets its own file, which does not count towards the limit.
    pub journal_bytes: u64,
    /// The combined size in bytes with which new journals start. Each journal then grows with its load, up to its share
    /// of `journal_bytes`. `None` gives the journals their full size from the start.
    pub initial_journal_bytes: Option<u64>,
    /// Memory budget of the whole process, in bytes.
    pub memory_bytes: u64,
    /// The broker's static settings.
    pub settings: Arc<Settings>,
    /// True if the operator has agreed to continue without records that were lost to corruption. Such a loss can make a
    /// partition read-only, and this setting makes it writable again.
    pub accept_loss: bool,
    /// When batches bypass the journal (write-ahead log) and are written directly to their segment.
    pub journal_bypass: BypassPolicy,
    /// How many bytes a coordinator's log or the metadata quorum's Raft log may grow before a new snapshot of its state
    /// is written. `None` selects the default.
    pub snapshot_after_bytes: Option<u64>,
    /// The bytes of partition records after which a failover continues in another metadata log entry. `None` selects
    /// the default; tests use small values.
    pub metadata_entry_bytes: Option<usize>,
    /// Plaintext socket writes of at least this many bytes use zero-copy sends. `None` disables them.
    pub min_zero_copy_bytes: Option<usize>,
    /// The maximum number of small journal writes per second in each directory. `None` for no limit.
    pub journal_iops: Option<NonZeroU32>,
    /// The process's file descriptor limit, or `None` if unlimited. See
    /// [`log_descriptors`](engine_runtime::limits::log_descriptors).
    pub descriptors: Option<usize>,
    /// Limit on disk usage, or `None` for no limit.
    pub max_disk: Option<MaxDisk>,
    /// The object store of tiered storage. `None` if this node has none.
    pub remote_store: Option<Arc<dyn ObjectStore>>,
    /// Cluster settings. `None` in single-node mode.
    pub cluster: Option<ClusterConfig>,
}

impl NodeConfig {
    /// Returns the data directories that may hold partitions.
    fn log_dirs(&self) -> Result<Vec<LogDir>, StartError> {
        cordon::log_dirs(&self.data_dirs[..self.data_dirs.len() - self.retired_dirs], &self.settings)
            .map_err(StartError::Failed)
    }

    /// Returns true if this node hosts partitions, false if it is only a controller.
    pub fn is_broker(&self) -> bool {
        self.shards > 0
    }

    /// Returns the data directories, beginning with the one for a new metadata log.
    pub(super) fn metadata_dir_first(&self) -> Vec<PathBuf> {
        let mut dirs = self.data_dirs.clone();
        dirs.sort_by_key(|dir| Some(dir) != self.metadata_dir.as_ref());
        dirs
    }

    /// Returns how many cores serve client connections, starting at core 0. On a broker, these are the shards and the
    /// network cores. A controller-only node uses its single core.
    pub fn serving_cores(&self) -> usize {
        self.metadata_core().max(1)
    }

    /// Returns the index of the metadata core, which is the last core.
    pub fn metadata_core(&self) -> usize {
        self.shards + self.network_cores
    }

    /// Returns the number of all cores.
    pub fn cores(&self) -> usize {
        self.metadata_core() + 1
    }

    /// Returns the node's memory in bytes, but at least the minimum for its serving cores.
    fn node_memory_bytes(&self) -> u64 {
        self.memory_bytes.max(MIN_MEMORY_PER_CORE * self.serving_cores() as u64)
    }

    /// Returns the node's memory divided by its shards, in bytes. The limits on partitions and their state derive from
    /// it.
    pub(super) fn shard_memory_bytes(&self) -> u64 {
        self.memory_bytes / self.shards.max(1) as u64
    }

    /// Returns the node's memory divided by its serving cores, in bytes. The limits on connections derive from it.
    pub fn core_memory_bytes(&self) -> u64 {
        self.memory_bytes / self.serving_cores() as u64
    }

    /// Returns the limits on partition count and config size that this node's memory allows.
    pub(super) fn limits(&self) -> MetadataLimits {
        let (core_bytes, cores) = (self.shard_memory_bytes(), self.shards.max(1));
        MetadataLimits {
            partitions: max_partitions(core_bytes, cores),
            setting_bytes: max_setting_bytes(core_bytes, cores),
            entry_bytes: self.metadata_entry_bytes.unwrap_or(METADATA_ENTRY_BYTES),
        }
    }

    /// Returns the initial total size of the journal files of all shards, in bytes.
    pub(super) fn all_journal_bytes(&self) -> u64 {
        self.journal_file_bytes(None) * (JOURNAL_FILES * self.shards) as u64
    }

    /// Returns the initial total size of the startup reserves of all shards, in bytes.
    pub(super) fn all_reserve_bytes(&self) -> u64 {
        placeholder_bytes(self.copy_limit(), self.journal_file_bytes(None)) * self.shards as u64
    }

    /// Returns the most bytes of batches that a shard's next startup has to copy.
    pub(super) fn copy_limit(&self) -> u64 {
        self.shard_memory_bytes() / 4
    }

    /// Returns the disk space in bytes that one new journal needs, including the space reserved for the next startup.
    pub fn new_journal_disk_bytes(&self) -> u64 {
        let file_bytes = self.journal_file_bytes(None);
        file_bytes * JOURNAL_FILES as u64 + startup_bytes(self.copy_limit(), file_bytes)
    }

    /// Returns the directories that contain the journals, one per data directory. A broker's first startup creates
    /// them.
    pub fn journal_roots(&self) -> impl Iterator<Item = PathBuf> {
        self.data_dirs.iter().map(|dir| data_dir::journals_dir(dir))
    }

    /// Returns the separate journal directory, or else the data directory that holds a shard's journal.
    pub fn journal_base(&self, shard: usize) -> &Path {
        match &self.journal_location {
            JournalLocation::Separate(dir) => dir,
            _ => &self.data_dirs[self.journal_data_dir(shard)],
        }
    }

    /// Returns the index of the data directory for a shard's journal. Journals are assigned round-robin.
    fn journal_data_dir(&self, shard: usize) -> usize {
        shard % self.active_dirs()
    }

    /// Divides `journal_iops` evenly among the shards whose journals share a directory.
    fn min_journal_write_interval(&self) -> Duration {
        let dirs = if matches!(self.journal_location, JournalLocation::Separate(_)) { 1 } else { self.active_dirs() };
        self.journal_iops
            .map_or(Duration::ZERO, |iops| Duration::from_secs(self.shards.div_ceil(dirs) as u64) / iops.get())
    }

    /// Returns how many data directories may receive new data. They come first in `data_dirs`. The rest are retired,
    /// and their contents are being moved to the active ones.
    pub(super) fn active_dirs(&self) -> usize {
        let active = self.data_dirs.len().checked_sub(self.retired_dirs).filter(|active| *active > 0);
        active.expect("at least one data directory must not be retired")
    }

    pub(super) fn own_journal_dir(&self, shard: usize) -> PathBuf {
        data_dir::journal_dir(self.journal_base(shard), shard)
    }

    /// Returns the file size in bytes with which a journal starts. `existing` is the journal of the previous run, if
    /// any.
    pub(super) fn journal_file_bytes(&self, existing: Option<&RecoveredJournal>) -> u64 {
        let max = self.max_journal_file_bytes();
        let per_file = |bytes: u64| 1 << (bytes / (self.shards * JOURNAL_FILES) as u64).max(JOURNAL_FILE_STEP).ilog2();
        let initial = self.initial_journal_bytes.map_or(max, per_file).min(max);
        existing.map_or(initial, |journal| resumed_file_bytes(initial, max, journal.file_lengths.iter().copied()))
    }

    pub(super) fn max_journal_file_bytes(&self) -> u64 {
        let bytes = self.journal_bytes / (self.shards as u64 * JOURNAL_FILES as u64);
        bytes.max(JOURNAL_FILE_STEP).next_multiple_of(JOURNAL_FILE_STEP)
    }
}

/// The reason why a node does not start.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StartError {
    /// A failure, as a message for the operator that includes the remedy.
    #[error("{0}")]
    Failed(String),
    /// The node's quorum member has stopped during the startup.
    #[error(transparent)]
    Expelled(MemberError),
}

impl StartError {
    pub(super) fn io(context: impl std::fmt::Display) -> impl FnOnce(io::Error) -> StartError {
        move |error| StartError::Failed(format!("{context}: {error}"))
    }

    /// Like [`StartError::io`] for an operation on `path`. `failure` is a whole clause that names the operation.
    pub(super) fn io_at(failure: &str, path: &Path) -> impl FnOnce(io::Error) -> StartError {
        move |error| StartError::Failed(format!("{failure} {}: {error}", path.display()))
    }

    fn with_remedy(self, remedy: &str) -> StartError {
        StartError::Failed(format!("{self}; {remedy}"))
    }
}

/// Creates the message queues through which a node's cores communicate, one per core.
pub fn node_mailboxes(config: &NodeConfig) -> Vec<Mailbox<Message>> {
    mailboxes(config.cores())
}

/// Starts this core's part of the node. Must be called on every core, and returns once all of them are ready.
pub fn start(
    io: Io,
    mailbox: Mailbox<Message>,
    config: Arc<NodeConfig>,
) -> LocalFuture<'static, Result<Core, StartError>> {
    Box::pin(start_core(io, mailbox, config))
}

async fn start_core(io: Io, mailbox: Mailbox<Message>, config: Arc<NodeConfig>) -> Result<Core, StartError> {
    let is_network_core = (config.shards..config.metadata_core()).contains(&io.core());
    let memory =
        NodeMemory { bytes: config.memory_bytes, shards: config.shards.max(1), network_cores: config.network_cores };
    let memory_budget = MemoryBudget::of_core(memory, !is_network_core);
    let exchange = Exchange::new(io.core(), config.cores());
    let published = PublishedImage::default();
    let state = CoreState {
        io: io.clone(),
        mailbox,
        prevalidator: Rc::new(Prevalidator::new(&io, &memory_budget, &config.settings, &published, &exchange)),
        exchange,
        config: config.clone(),
        published,
        announced_image: Cell::default(),
        image_notify: Notify::default(),
        image_observer: Default::default(),
        fetch_sessions: Default::default(),
        transaction_ends: Default::default(),
        calls: Default::default(),
        link_identity: Default::default(),
        shard: RefCell::new(None),
        next_token: Cell::new(0),
        replies: RefCell::default(),
        control_replies: RefCell::default(),
        controls: RefCell::default(),
        control_notify: Notify::default(),
        signals: Notify::default(),
        connections: RefCell::default(),
        connection_notify: Notify::default(),
        memory_budget,
        failure: DiskFailure::default(),
        member: RefCell::default(),
        expelled: RefCell::default(),
        expelled_notify: Notify::default(),
        shard_stats: Arc::default(),
    };
    let core = Core(Rc::new(state));
    if io.core() == config.metadata_core() {
        core.start_metadata().await?;
    } else if is_network_core {
        core.start_network_core().await?;
    } else {
        core.start_shard().await?;
    }
    let dispatcher = core.clone();
    io.spawn(Class::Foreground, async move { dispatcher.dispatch().await });
    io.spawn(Class::Foreground, core.clone().run_outbox());
    Ok(core)
}
