//! Brokers in simulation, each with its machine and its lives: start, end, what it said when it did not start.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use corelog::broker::{BrokerConfig, Shared};
use corelog::run;
use corelog::security::listener::{ListenerConfig, Protocol};
use corelog::security::node::{Security, SecurityConfig};
use engine::accounts::{Accounts, Class as Memory};
use engine::io::sim::{Faults, NodeId, World};
use engine::limits::{
    CHECKPOINT_RESERVE_BYTES, JOURNAL_DESCRIPTORS, JOURNAL_FILES, METADATA_DESCRIPTORS, log_descriptors,
};
use engine::metadata::brokers::{CLUSTER_LISTENER, Endpoint};
use engine::metadata::configs::broker_configs::Settings;
use engine::node::{ClusterConfig, NodeConfig, node_mailboxes};
use engine::stats::CoreStats;

use watch::Watch;

// Also for the tests that take this file by its path.
#[path = "watch.rs"]
mod watch;

pub(crate) const PORT: u16 = 9092;
pub(crate) const DATA_DIR: &str = "/data";
/// The data directories that there may be, each on a disk of its own.
const DATA_DIRS: [&str; 3] = [DATA_DIR, "/data-2", "/data-3"];
const DISK_BYTES: u64 = 1 << 40;

/// What of a broker's configuration a seed draws.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    /// For each shard: small, so that files are used again within a seed.
    pub(crate) journal_bytes: u64,
    /// For each shard: small, so that reads come from the disk.
    pub(crate) memory_bytes: u64,
    /// Of the broker's configs, those that are not at their default.
    pub(crate) settings: BTreeMap<String, String>,
    /// Batches of at least so many bytes are written straight to their segment.
    pub(crate) past_journal_bytes: Option<usize>,
    /// Growth of a coordinator's log after which its state is written anew: small, so that it often is.
    pub(crate) snapshot_after_bytes: Option<u64>,
    /// Descriptors for segments, for each shard; `None` for as many as it likes.
    pub(crate) segment_descriptors: Option<usize>,
    /// How many data directories there are.
    pub(crate) data_dirs: usize,
}

/// The process's descriptors that leave each shard so many for its segments.
fn descriptors(shards: usize, segments: usize) -> usize {
    2 * (METADATA_DESCRIPTORS + shards * (JOURNAL_DESCRIPTORS + segments))
}

/// Brokers, and the machine of their clients. Whoever has one broker alone speaks to the cluster as to that one.
pub(crate) struct Cluster {
    brokers: Vec<Broker>,
    pub(crate) clients: NodeId,
}

impl Cluster {
    /// Of one broker. `ready` tells, from here on, whether clients can connect.
    pub(crate) fn new(seed: u64, faults: Faults, layout: Layout, ready: Rc<Cell<bool>>) -> Cluster {
        Cluster::of(World::new(seed, faults), vec![(layout, ready)])
    }

    /// Of several, whose ids count from 1.
    pub(crate) fn of(world: World, brokers: Vec<(Layout, Rc<Cell<bool>>)>) -> Cluster {
        let world = Rc::new(world);
        let broker = |(node_id, (layout, ready))| Broker::new(&world, node_id, layout, ready);
        let brokers: Vec<Broker> = (1..).zip(brokers).map(broker).collect();
        let watches: Vec<_> = brokers.iter().map(|broker| broker.watch.clone()).collect();
        world.watch(watch::LOOK, move |now| watches.iter().for_each(|watch| watch.look(now)));
        Cluster { brokers, clients: world.add_node() }
    }

    pub(crate) fn brokers(&self) -> &[Broker] {
        &self.brokers
    }

    /// From their next lives on the brokers are one cluster, which the first so many found.
    pub(crate) fn tie_together(&self, controllers: usize) {
        let for_nodes = |broker: &Broker| SocketAddr::new(broker.address.ip(), PORT + 1);
        let listed = self.brokers[..controllers].iter().map(|broker| (broker.node_id, for_nodes(broker).to_string()));
        for broker in &self.brokers {
            let endpoint = |listener: &str, port| Endpoint {
                listener: listener.to_owned(),
                host: broker.address.ip().to_string(),
                port,
            };
            let endpoints = vec![endpoint(broker.protocol().name(), PORT), endpoint(CLUSTER_LISTENER, PORT + 1)];
            broker.cluster.replace(Some(ClusterConfig {
                controllers: listed.clone().collect(),
                listen: for_nodes(broker),
                trust: Default::default(),
                endpoints,
                controller_endpoint: None,
            }));
        }
    }
}

impl Deref for Cluster {
    type Target = Broker;

    fn deref(&self) -> &Broker {
        &self.brokers[0]
    }
}

/// A broker's machine, and its life if it has one.
pub(crate) struct Broker {
    pub(crate) world: Rc<World>,
    /// The machine.
    pub(crate) broker: NodeId,
    pub node_id: i32,
    pub(crate) address: SocketAddr,
    layout: RefCell<Layout>,
    cluster: RefCell<Option<ClusterConfig>>,
    /// Of the life that began last.
    shards: Cell<usize>,
    /// Of that life too, in another order in each.
    data_dirs: RefCell<Vec<PathBuf>>,
    ready: Rc<Cell<bool>>,
    failures: Rc<RefCell<Vec<String>>>,
    /// This life, whose cores show what they count.
    life: RefCell<Option<Arc<BrokerConfig>>>,
    watch: Rc<Watch>,
}

impl Broker {
    fn new(world: &Rc<World>, node_id: i32, layout: Layout, ready: Rc<Cell<bool>>) -> Broker {
        let broker = world.add_node();
        DATA_DIRS.iter().for_each(|dir| world.mount_disk(broker, dir.as_ref(), DISK_BYTES));
        Broker {
            world: world.clone(),
            broker,
            node_id,
            address: SocketAddr::new(world.address(broker), PORT),
            layout: RefCell::new(layout),
            cluster: RefCell::default(),
            shards: Cell::new(1),
            data_dirs: RefCell::new(DATA_DIRS.map(PathBuf::from).to_vec()),
            ready,
            failures: Rc::default(),
            life: RefCell::default(),
            watch: Rc::default(),
        }
    }

    /// That of the next life.
    pub(crate) fn layout(&self) -> Layout {
        self.layout.borrow().clone()
    }

    /// The next lives have another layout: an operator may change it between any two.
    pub(crate) fn redraw(&self, layout: Layout) {
        *self.layout.borrow_mut() = layout;
    }

    /// The next lives have journals and memory of these sizes, for each shard.
    pub(crate) fn resize(&self, journal_bytes: u64, memory_bytes: u64) {
        let mut layout = self.layout.borrow_mut();
        (layout.journal_bytes, layout.memory_bytes) = (journal_bytes, memory_bytes);
    }

    /// Journal and memory of the next life, for each shard.
    pub(crate) fn sizes(&self) -> (u64, u64) {
        let layout = self.layout.borrow();
        (layout.journal_bytes, layout.memory_bytes)
    }

    /// Starts a life of the broker, with so many shards and one core for the metadata. As in its `main`, a core
    /// that fails ends the process. `accept_loss` is the operator's word on logs whose end damage has made unsure.
    /// The data directories are given in another order each time.
    pub(crate) fn start(&self, shards: usize, accept_loss: bool) {
        let data_dirs = self.layout.borrow().data_dirs;
        self.data_dirs.borrow_mut().truncate(data_dirs);
        self.data_dirs.borrow_mut().rotate_left(1 % data_dirs);
        self.start_again(shards, accept_loss);
    }

    /// That of its listener, which its setting `listeners` names.
    pub(crate) fn protocol(&self) -> Protocol {
        self.layout
            .borrow()
            .settings
            .get("listeners")
            .and_then(|name| Protocol::named(name))
            .unwrap_or(Protocol::Plaintext)
    }

    /// The same, with the directories as they were.
    pub(crate) fn start_again(&self, shards: usize, accept_loss: bool) {
        self.ready.set(false);
        self.shards.set(shards);
        let layout = self.layout.borrow().clone();
        let node = NodeConfig {
            data_dirs: self.data_dirs.borrow().clone(),
            retired_dirs: 0,
            node_id: self.node_id,
            shards,
            journal_bytes: layout.journal_bytes * shards as u64,
            memory_bytes: layout.memory_bytes * shards as u64,
            settings: Settings::new(self.node_id, layout.settings).expect("a test sets what is valid"),
            accept_loss,
            past_journal_bytes: layout.past_journal_bytes,
            snapshot_after_bytes: layout.snapshot_after_bytes,
            descriptors: layout.segment_descriptors.map(|segments| descriptors(shards, segments)),
            max_disk: None,
            cluster: self.cluster.borrow().clone(),
        };
        let mut mailboxes: Vec<_> = node_mailboxes(&node).into_iter().map(Some).collect();
        let flags = SecurityConfig { is_insecure: true, ..Default::default() };
        let security =
            Security::new(&[ListenerConfig::new(self.protocol(), self.address)], &node.settings.static_configs, &flags);
        let security = security.expect("a test sets what is valid");
        let config = Arc::new(BrokerConfig { node: Arc::new(node), security, shared: Shared::default() });
        *self.life.borrow_mut() = Some(config.clone());
        self.watch.begin();
        self.world.start(self.broker, shards + 1, |io| {
            let mailbox = mailboxes[io.core()].take().expect("a core starts once");
            let (config, ready, failures) = (config.clone(), self.ready.clone(), self.failures.clone());
            let (killer, watch) = (self.world.killer(self.broker), self.watch.clone());
            let live = async move {
                let core = run::start_core(io, mailbox, &config).await?;
                watch.add(&core);
                run::run_started(core, config, |_, _| ready.set(true)).await
            };
            async move {
                if let Err(failure) = live.await {
                    failures.borrow_mut().push(failure.to_string());
                    killer.kill();
                    std::future::pending::<()>().await;
                }
            }
        });
    }

    /// What is wrong if the process has had more files open than the log may have.
    pub(crate) fn too_many_files(&self) -> Option<String> {
        let segments = self.layout.borrow().segment_descriptors?;
        let (most, may_be) =
            (self.world.most_open_files(self.broker), log_descriptors(descriptors(self.shards.get(), segments)));
        (most > may_be).then(|| format!("{most} files were open, {may_be} may be"))
    }

    /// Leaves no more room than `spare` bytes on the disks: on all of them, or on that of one data directory, by its number.
    pub(crate) fn fill_disks(&self, only: Option<usize>, spare: u64) {
        self.world.set_disk_capacity(self.broker, DISK_BYTES);
        let data_dirs = self.data_dirs.borrow();
        match only {
            Some(number) => self.world.fill_disk_at(self.broker, &data_dirs[number % data_dirs.len()], spare),
            None => self.world.fill_disk(self.broker, spare),
        }
    }

    /// The disks have room again.
    pub(crate) fn give_room(&self) {
        self.world.set_disk_capacity(self.broker, DISK_BYTES);
    }

    /// The next lives have a blank disk, and no other.
    pub(crate) fn lose_disk(&self) {
        self.data_dirs.replace(vec![DATA_DIRS[1].into()]);
    }

    /// Copies the data directory, between two lives.
    pub(crate) fn copy_disk(&self) {
        for (path, _) in self.world.files(self.broker) {
            if let Some((name, content)) =
                path.strip_prefix(DATA_DIR).ok().zip(self.world.file_content(self.broker, &path))
            {
                self.world.put_file(self.broker, &Path::new(DATA_DIRS[2]).join(name), &content);
            }
        }
    }

    /// The next lives have that copy, and no other disk.
    pub(crate) fn go_back_to_copy(&self) {
        self.data_dirs.replace(vec![DATA_DIRS[2].into()]);
    }

    /// Shards of the life that began last.
    pub(crate) fn shards(&self) -> usize {
        self.shards.get()
    }

    /// Whether the next life, if it has as many cores, finds the room that this one is to keep for it.
    pub(crate) fn has_reserves(&self) -> bool {
        let (journal_bytes, memory_bytes) = self.sizes();
        let file_bytes = journal_bytes / JOURNAL_FILES as u64;
        let files = (memory_bytes / 4).div_ceil(file_bytes) + 2;
        let reserve = files.min(JOURNAL_FILES as u64) * file_bytes + CHECKPOINT_RESERVE_BYTES;
        let files = self.world.files(self.broker);
        let data_dirs = self.data_dirs.borrow();
        let dir_of = |shard: usize| &data_dirs[shard % data_dirs.len()];
        // The metadata log uses what a journal on its disk keeps.
        let metadata =
            data_dirs.iter().find(|dir| files.iter().any(|(file, _)| file.starts_with(dir.join("@metadata"))));
        (0..self.shards.get()).any(|shard| metadata == Some(dir_of(shard)))
            && (0..self.shards.get()).all(|shard| {
                let path = dir_of(shard).join(format!("@journal/{shard}/reserve"));
                files.iter().any(|(file, len)| *file == path && *len >= reserve)
            })
    }

    /// What is wrong with where logs are, once nothing moves any more: each has one directory.
    pub(crate) fn misplaced(&self) -> Option<String> {
        let mut places: BTreeMap<OsString, PathBuf> = BTreeMap::new();
        self.world.files(self.broker).into_iter().find_map(|(path, _)| {
            let dir = path.parent()?;
            let name = dir.file_name()?.to_owned();
            let is_copy = name.to_string_lossy().starts_with("@moving-");
            let place = places.entry(name).or_insert_with(|| dir.to_owned());
            let is_log = path.extension().is_some_and(|extension| extension == "log");
            (is_copy || is_log && place != dir).then(|| format!("{} is also in {}", path.display(), place.display()))
        })
    }

    /// Whether clients can connect in this life.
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

    /// What is wrong with a broker that serves although nobody has asked it anything for some seconds: whoever waits has
    /// gone, what was kept for requests is given back, and of batches no more is held than the cache may, and what is in no
    /// segment yet.
    pub(crate) fn restless(&self) -> Option<String> {
        let budgets = Accounts::new(self.sizes().1);
        // A part of what others leave idle is as much again at most.
        let kept = 2 * budgets.limit(Memory::TailCache) + budgets.limit(Memory::Undrained);
        let of_requests = [
            Memory::ReceivedSmall,
            Memory::Received,
            Memory::ReceivedLarge,
            Memory::AnswersSmall,
            Memory::Answers,
            Memory::Waiters,
        ];
        let cores = self.stats();
        cores.iter().find_map(|core| {
            let held = |class: Memory| usize::try_from(core.accounts[class as usize].get()).expect("bytes");
            if core.waiting.get() > 0 {
                return Some(format!("{} requests wait that nobody has asked", core.waiting.get()));
            }
            if let Some(class) = of_requests.into_iter().find(|class| held(*class) > 0) {
                return Some(format!("{class:?} holds {} bytes for nobody", held(class)));
            }
            let (tail, undrained) = (held(Memory::TailCache), held(Memory::Undrained));
            // A buffer that stays is half full of what is in no segment yet.
            let pinned = 2 * undrained;
            (tail > kept + pinned).then(|| format!("the tail cache holds {tail} bytes of {kept}, with {pinned} pinned"))
        })
    }

    /// What is held for other things than logs, with its bytes.
    pub(crate) fn remembered(&self) -> Vec<(Memory, i64)> {
        let cores = self.stats();
        let is_other = |class: &Memory| !matches!(class, Memory::TailCache | Memory::Undrained | Memory::Partitions);
        let others = Memory::ALL.into_iter().filter(is_other);
        let held = others.map(|class| (class, cores.iter().map(|core| core.accounts[class as usize].get()).sum()));
        held.filter(|(_, bytes)| *bytes > 0).collect()
    }

    /// Bytes of batches that the cores hold.
    pub(crate) fn tail_bytes(&self) -> i64 {
        let cores = self.stats();
        cores.iter().map(|core| core.accounts[Memory::TailCache as usize].get()).sum()
    }

    /// What the cores of this life count.
    pub(crate) fn stats(&self) -> Vec<Arc<CoreStats>> {
        let life = self.life.borrow();
        let life = life.as_ref().expect("a broker that serves");
        life.shared.stats.lock().expect("nobody panics with it").clone()
    }

    /// Why lives ended by themselves, since this was asked last.
    pub(crate) fn take_failures(&self) -> Vec<String> {
        self.failures.take()
    }
}
