//! A broker's cores together: start, messages between them, stop.
//!
//! Cores 0 to n−1 are shards, core n keeps the metadata. How a start goes: `data_dir.rs` claims the data directory; the
//! metadata core (`start.rs`) reads the metadata log and has the shards read the journals; each shard (`takeover.rs`) takes
//! over its logs durably; then the old files are given up, and the metadata core serves the controller (`metadata_core.rs`).
//! In a cluster it has the metadata from the quorum instead, once it is registered there (`cluster.rs`).
//! From then on the cores talk as `core.rs` has it.

mod age;
mod cluster;
pub mod coordinators;
pub(crate) mod core;
mod data_dir;
mod identity;
pub(crate) mod losses;
mod meta_properties;
mod metadata_core;
pub mod share_groups;
mod start;
mod strays;
mod takeover;

pub use self::cluster::{ClusterConfig, claim_metadata};
pub use self::core::{Accepted, Core, Message, Waiting, WeakCore};
pub use crate::shard::storage::max_disk::MaxDisk;

use std::cell::{Cell, RefCell};
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use self::core::CoreState;
use crate::accounts::{Accounts, most_partitions, most_setting_bytes};
use crate::controller::Bounds;
use crate::io::local::Bell;
use crate::io::mailbox::{Mailbox, mailboxes};
use crate::io::{Class, Io, LocalFuture};
use crate::limits::{JOURNAL_FILE_STEP, JOURNAL_FILES};
use crate::log::journal::DiskFailure;
use crate::log::journal::reserve::bytes_of_start;
use crate::metadata::Settings;

/// How a broker is laid out. The same on all of its cores.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// Where everything is, at least one: partitions and journals are spread over them. One has the metadata log.
    pub data_dirs: Vec<PathBuf>,
    /// So many of them, the last ones, are to be emptied: what is there moves to the others, and nothing new comes.
    pub retired_dirs: usize,
    /// The broker's id.
    pub node_id: i32,
    /// Cores that own partitions; one more keeps the metadata. A node without any is a controller and no broker.
    pub shards: usize,
    /// The bound of all journals together, in bytes, but for files made for single large batches.
    pub journal_bytes: u64,
    /// Memory for the whole process, in bytes.
    pub memory_bytes: u64,
    /// The broker's static settings.
    pub settings: Arc<Settings>,
    /// Whether the operator accepts what damage has destroyed: suspended partitions take produce again.
    pub accept_loss: bool,
    /// Batches of at least so many bytes are written straight to their segment, and the journal names their place;
    /// `None` for never.
    pub past_journal_bytes: Option<usize>,
    /// Growth of a coordinator's log, or of the quorum's, after which its state is written anew, in bytes; none for the usual one.
    pub snapshot_after_bytes: Option<u64>,
    /// File descriptors that the process may have; `None` for as many as it likes. See
    /// [`log_descriptors`](crate::limits::log_descriptors).
    pub descriptors: Option<usize>,
    /// How much of the disk may be taken; `None` for all of it.
    pub max_disk: Option<MaxDisk>,
    /// `None` for a broker that is alone.
    pub cluster: Option<ClusterConfig>,
}

impl NodeConfig {
    /// Whether it holds partitions.
    pub fn is_broker(&self) -> bool {
        self.shards > 0
    }

    /// So many cores, the first ones, serve connections: the shards, or without any the metadata core.
    pub fn serving_cores(&self) -> usize {
        self.shards.max(1)
    }

    /// The memory of each of these, in bytes.
    pub fn core_memory_bytes(&self) -> u64 {
        self.memory_bytes / self.serving_cores() as u64
    }

    /// How much of the cluster it has memory for.
    pub(super) fn bounds(&self) -> Bounds {
        let (of_core, cores) = (self.core_memory_bytes(), self.serving_cores());
        Bounds { partitions: most_partitions(of_core, cores), setting_bytes: most_setting_bytes(of_core, cores) }
    }

    /// What the files of all journals take.
    pub(super) fn all_journal_bytes(&self) -> u64 {
        self.journal_file_bytes() * (JOURNAL_FILES * self.shards) as u64
    }

    /// What the next start takes of the disk for each core, in bytes.
    pub(super) fn bytes_of_start(&self) -> u64 {
        let most_undrained = self.core_memory_bytes() / 4;
        bytes_of_start(most_undrained, self.journal_file_bytes())
    }

    /// The number of the data directory that a shard's journal is in: they are dealt out in turn.
    pub(super) fn journal_data_dir(&self, shard: usize) -> usize {
        shard % self.lasting_dirs()
    }

    /// So many data directories, the first ones, are not to be emptied.
    pub(super) fn lasting_dirs(&self) -> usize {
        let lasting = self.data_dirs.len().checked_sub(self.retired_dirs).filter(|lasting| *lasting > 0);
        lasting.expect("something has to be somewhere")
    }

    pub(super) fn own_journal_dir(&self, shard: usize) -> PathBuf {
        data_dir::journal_dir(&self.data_dirs[self.journal_data_dir(shard)], shard)
    }

    pub(super) fn journal_file_bytes(&self) -> u64 {
        let bytes = self.journal_bytes / (self.shards as u64 * JOURNAL_FILES as u64);
        bytes.max(JOURNAL_FILE_STEP).next_multiple_of(JOURNAL_FILE_STEP)
    }
}

/// Why a broker does not start: a sentence with the remedy.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct StartError(pub String);

impl StartError {
    pub(super) fn io(what: impl std::fmt::Display) -> impl FnOnce(io::Error) -> StartError {
        move |error| StartError(format!("{what}: {error}"))
    }

    fn or(self, remedy: &str) -> StartError {
        StartError(format!("{}; {remedy}", self.0))
    }
}

/// The mailboxes of a broker, one for each core.
pub fn node_mailboxes(config: &NodeConfig) -> Vec<Mailbox<Message>> {
    mailboxes(config.shards + 1)
}

/// Starts this core's part of a broker; returns on every core when the broker is ready on all of them.
pub fn start(
    io: Io,
    mailbox: Mailbox<Message>,
    config: Arc<NodeConfig>,
) -> LocalFuture<'static, Result<Core, StartError>> {
    Box::pin(start_core(io, mailbox, config))
}

async fn start_core(io: Io, mailbox: Mailbox<Message>, config: Arc<NodeConfig>) -> Result<Core, StartError> {
    let state = CoreState {
        io: io.clone(),
        mailbox,
        config: config.clone(),
        shown: Rc::default(),
        shard: RefCell::new(None),
        next_token: Cell::new(0),
        replies: RefCell::default(),
        control_replies: RefCell::default(),
        controls: RefCell::default(),
        control_bell: Bell::default(),
        connections: RefCell::default(),
        connection_bell: Bell::default(),
        accounts: Accounts::new(config.core_memory_bytes()),
        failure: DiskFailure::default(),
        member: RefCell::default(),
        expelled: DiskFailure::default(),
    };
    let core = Core(Rc::new(state));
    if io.core() == config.shards {
        core.start_metadata().await?;
    } else {
        core.start_shard().await?;
    }
    let dispatcher = core.clone();
    io.spawn(Class::Foreground, async move { dispatcher.dispatch().await });
    Ok(core)
}
