//! A shard: the partitions owned by one core, and the tasks that serve them.
//!
//! Produced batches enter through `Shard::enqueue`, and requests through `Shard::handle`. The node calls the public
//! services directly. Each partition sees a connection's batches in the order they were sent. A batch that waits for
//! stable storage does not block later ones. `crate::node` connects the shards of a broker.
//!
//! `Shard` itself runs the produce path. The other work belongs to the services in the folders, whose common
//! state is in `context`. `engine/docs/architecture.md` draws their layers.

mod apply;
pub mod context;
mod coordinator;
pub mod disk;
mod fetch;
mod maintenance;
pub mod message;
pub mod partition;
mod produce;
pub mod replicas;
pub mod reports;
mod share_partitions;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use context::ShardContext;
use context::clock::SteadyClock;
use context::node_events::{NodeEvents, NodeWarning};
use context::rate_limits::NodeRateLimiters;
use context::remote_tier::RemoteTier;
use context::topic_patterns::COMPILE_PATTERN;
use context::transaction_ends::TransactionEnds;
use context::upcalls::{AppendCapacity, ReplicaEvents, RequestRouter, Upcall};
use coordinator::Coordinators;
use coordinator::markers::MarkerSender;
use disk::adopt::Adopter;
use disk::disk_errors::DiskHealth;
use disk::disk_quota::DiskQuota;
use disk::housekeeping::Housekeeper;
use disk::journal_bypass::{BypassPolicy, JournalBypass};
use disk::max_disk::{MaxDisk, MaxDiskEnforcer};
use disk::removal::Removal;
use disk::repairs::Repairs;
use disk::{JournalDisk, LogStore};
use engine_metadata::configs::topic_policy::patterns::TopicPatterns;
use engine_metadata::image::LocalImage;
use engine_metadata::partitions::NO_LEADER;
use engine_metadata::{MetadataDelta, MetadataImage, Settings};
use engine_runtime::io::local::{self, Notify};
use engine_runtime::io::store::ObjectStore;
use engine_runtime::io::{Class, Io, YieldBudget};
use engine_runtime::limits::{MAX_CONCURRENT_REGEX_LOOKUPS, SegmentDescriptors};
use engine_runtime::memory::{CachePool, Class as Memory, MemoryBudget, Reservation};
use fetch::Fetcher;
use maintenance::compaction::Compactor;
use maintenance::delete_records::RecordDeleter;
use maintenance::log_dir_moves::Moves;
use maintenance::reclaim::SpaceReclaimer;
use maintenance::retention::RetentionEnforcer;
use maintenance::scrub::Scrubber;
use maintenance::tiering::uploads::Uploader;
use maintenance::trimming::LogTrimmer;
use maintenance::truncation::Truncator;
use message::apply_queue::ApplyQueue;
use message::exchange::Exchange;
use message::reply::ReplyTo;
use message::{Reply, Request};
use partition::Partition;
use partition::data_dirs::{DataDirs, FoundDir};
use partition::probe::ReplicaProbe;
use produce::backpressure::Backpressure;
pub use produce::mirrored::{BatchSummary, MirroredLog, Refusal};
use produce::parking::ParkedBatches;
pub use produce::prevalidation::Prevalidator;
use produce::queue::ProduceQueue;
use produce::schema_ids::SchemaIdValidator;
pub use produce::schema_ids::SubjectIds;
use produce::slow_path::SlowPath;
use produce::timeouts::CommitTimeouts;
use produce::validator::Validator;
use replicas::dependencies::Dependencies;
use replicas::log_reset::LogResetter;
use replicas::{Replication, ReplicationStart};
use reports::lag::LagReader;
use reports::mirrors::MirrorReports;
use reports::partitions::PartitionSampler;
use share_partitions::Shares;

use crate::log::PartitionId;
use crate::log::journal::reserve::StartupReserve;
use crate::log::journal::{DiskFailure, Journal};
use crate::log::recovery::checkpoint::Checkpoint;
use crate::log::segment::trash::Trash;

/// Serves the partitions that one CPU core owns. It dispatches requests, applies metadata changes, and handles produce
/// requests.
///
/// Other work, such as replication, is done by components called services. Add a new feature as a new service. Each
/// owns its state and receives its dependencies in its constructor, but never the `Shard` itself. `context::upcalls`
/// lists the few calls from services back to the shard.
pub struct Shard {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    /// The location of each partition's directory, as found at startup. A partition needs no entry if its location is
    /// implied: the broker has only one data directory, and the name is the usual `<topic>-<partition>`.
    found_dirs: RefCell<BTreeMap<PartitionId, FoundDir>>,
    /// Requests to other shards.
    outgoing: OutgoingRequests,
    backpressure: Backpressure,
    queue: ProduceQueue,
    slow_path: SlowPath,
    parked: ParkedBatches,
    /// Checks the schema ids of produced batches.
    pub schema_ids: SchemaIdValidator,
    exchange: Rc<Exchange>,
    commit_timeouts: CommitTimeouts,
    apply_queue: Rc<ApplyQueue>,
    /// Memory reserved for the fixed overhead of each partition.
    partition_memory: RefCell<Reservation>,

    // Services. The node and the server call the public ones.
    /// Classifies disk errors, and keeps the startup reserve.
    pub health: Rc<DiskHealth>,
    journal_bypass: Rc<JournalBypass>,
    removal: Rc<Removal>,
    /// Drains logs and writes checkpoints.
    pub housekeeper: Rc<Housekeeper>,
    repairs: Rc<Repairs>,
    /// The state of tiered storage that the shard's services share.
    pub remote: Rc<RemoteTier>,
    /// Reads records and looks up offsets.
    pub fetcher: Rc<Fetcher>,
    /// Measures consumer lag.
    pub lag: Rc<LagReader>,
    /// Uploads segments to the remote tier.
    pub uploader: Rc<Uploader>,
    /// Serves DeleteRecords.
    pub deleter: Rc<RecordDeleter>,
    /// The coordinators of this shard's internal partitions.
    pub coordinators: Rc<Coordinators>,
    marker_sender: Rc<MarkerSender>,
    /// Delivers records to share groups.
    pub shares: Rc<Shares>,
    disk_quota: Rc<DiskQuota>,
    reclaimer: Rc<SpaceReclaimer>,
    /// Copies recovered records into the new journal at startup.
    pub adopter: Adopter,
    retention: Rc<RetentionEnforcer>,
    compactor: Rc<Compactor>,
    scrubber: Rc<Scrubber>,
    /// Moves partitions between data directories.
    pub moves: Rc<Moves>,
    /// Truncates logs.
    pub truncator: Rc<Truncator>,
    /// Reports changed partitions to the metrics.
    pub sampler: Rc<PartitionSampler>,
    validator: Rc<Validator>,
    /// The progress of the mirrored partitions.
    pub mirror_reports: MirrorReports,
    log_resetter: Rc<LogResetter>,
    /// `None` in single-node mode.
    replication: Option<Replication>,
}

/// The cluster metadata that a core shows to its clients: the latest version that every shard has applied.
///
/// If clients saw a newer version, their requests could reach a shard that does not know a new topic yet. A transaction
/// could then complete without writing its marker to that topic.
pub type PublishedImage = Rc<RefCell<LocalImage>>;

/// Requests to other shards that are waiting to be put into the message queue between cores.
#[derive(Default)]
pub(crate) struct OutgoingRequests {
    queue: RefCell<VecDeque<(usize, Request, local::Sender<Reply>)>>,
    notify: Notify,
}

/// Parameters and recovered state needed to construct a `Shard`.
pub struct ShardStart {
    /// The core's I/O handle.
    pub io: Io,
    /// Returns the results of produced batches to their requests.
    pub exchange: Rc<Exchange>,
    /// The broker's data directories.
    pub data_dirs: DataDirs,
    /// The disk that holds the journal.
    pub journal_disk: JournalDisk,
    /// Frees the space of deleted files. Shared by all shards of the node.
    pub trash: Arc<Trash>,
    /// The broker's static settings.
    pub settings: Arc<Settings>,
    /// The initial metadata image.
    pub image: Arc<MetadataImage>,
    /// `None` in single-node mode.
    pub replication: Option<ReplicationStart>,
    /// The core's prevalidator, with which the shard shares its decompression buffers.
    pub prevalidator: Rc<Prevalidator>,
    /// This shard's index and the total number of shards.
    pub number: (usize, usize),
    /// The shard's journal, already started.
    pub journal: Journal,
    /// A shared flag that is set when a fatal disk error occurs. After that, no more writes are acknowledged and the
    /// process exits.
    pub failure: DiskFailure,
    /// Size in bytes of the largest batch that fits in a normal-sized file of the write-ahead journal. A larger batch
    /// needs a journal file of its own.
    pub max_batch_bytes: usize,
    /// The checkpoint files, which record what the segments hold and where journal replay starts after a crash.
    pub checkpoint: Checkpoint,
    /// The memory that this core may use, with a separate limit for each kind of use.
    pub memory_budget: MemoryBudget,
    /// The memory of all cores of the node together, in bytes.
    pub node_memory_bytes: u64,
    /// When batches bypass the journal and are written directly to their segment.
    pub journal_bypass: BypassPolicy,
    /// The number of bytes by which a coordinator's log, such as a `__consumer_offsets` partition, may grow before the
    /// coordinator writes a new snapshot of its state.
    pub snapshot_after_bytes: u64,
    /// Maximum journal bytes that startup recovery may hold in memory.
    pub max_replay_bytes: u64,
    /// Limits on how many segment files this core keeps open.
    pub descriptors: SegmentDescriptors,
    /// The location of each partition's directory, as found at startup. A partition needs no entry if its location is
    /// implied: the broker has only one data directory, and the name is the usual `<topic>-<partition>`.
    pub found_dirs: BTreeMap<PartitionId, FoundDir>,
    /// Disk space set aside so that the next startup can recover the journal even if the disk is full.
    pub reserve: StartupReserve,
    /// Limit on the broker's disk usage, if one is configured.
    pub max_disk: Option<MaxDisk>,
    /// The last wall-clock time considered correct before the restart, in seconds since the Unix epoch; 0 if unknown.
    /// Used to detect a wrong clock at startup.
    pub clock_s: u32,
    /// Shared by all shards of the node.
    pub node_events: Arc<NodeEvents>,
    /// Shared by all shards of the node.
    pub rate_limiters: Arc<NodeRateLimiters>,
    /// Shared by all shards of the node.
    pub cache_pool: Arc<CachePool>,
    /// Shared by all shards of the node.
    pub transaction_ends: Arc<TransactionEnds>,
    /// The object store of tiered storage, if one is configured.
    pub remote_store: Option<Arc<dyn ObjectStore>>,
}

impl Shard {
    /// Creates a shard with no partitions. [`Shard::run`] starts its tasks.
    pub fn new(start: ShardStart) -> Rc<Shard> {
        Rc::new_cyclic(|shard: &Weak<Shard>| {
            let router = Upcall::new(shard.clone() as _);
            let replicas = Upcall::new(shard.clone() as _);
            let capacity = Upcall::new(shard.clone() as _);
            Shard::assemble(start, router, replicas, capacity)
        })
    }

    /// Builds the shard's components in dependency order. Each can refer only to those built before it, so there is no
    /// `Rc` cycle.
    fn assemble(
        start: ShardStart,
        router: Upcall<dyn RequestRouter>,
        replicas: Upcall<dyn ReplicaEvents>,
        capacity: Upcall<dyn AppendCapacity>,
    ) -> Shard {
        let context = Rc::new(ShardContext {
            steady_clock: SteadyClock::new(&start.io, start.clock_s),
            node_events: start.node_events,
            rate_limiters: start.rate_limiters,
            cache_pool: start.cache_pool,
            transaction_ends: start.transaction_ends,
            pause_ended: Notify::default(),
            undamaged_mirrors: RefCell::default(),
            topic_patterns: TopicPatterns::new(COMPILE_PATTERN),
            shutdown_step: Cell::default(),
            io: start.io,
            settings: start.settings,
            number: start.number.0,
            shards: start.number.1,
            is_clustered: start.replication.is_some(),
            image: RefCell::new(start.image),
            partitions: RefCell::default(),
            journal: start.journal,
            max_batch_bytes: start.max_batch_bytes,
            failure: start.failure,
            stopping: Cell::new(false),
            memory_budget: start.memory_budget,
            node_memory_bytes: start.node_memory_bytes,
        });
        let store =
            Rc::new(LogStore::new(&context, start.data_dirs, start.journal_disk, start.trash, start.descriptors));
        let health = Rc::new(DiskHealth::new(&context, &store, start.reserve, start.max_disk));
        let journal_bypass = Rc::new(JournalBypass::new(&context, &store, &health, start.journal_bypass));
        let removal = Rc::new(Removal::new(&context, &store));
        let housekeeper = Rc::new(Housekeeper::new(
            &context,
            &store,
            &health,
            &journal_bypass,
            &removal,
            start.checkpoint,
            start.max_replay_bytes,
        ));
        let repairs = Rc::new(Repairs::new(&context, &store, &router));
        let remote = Rc::new(RemoteTier::new(&context, start.remote_store));
        let fetcher = Rc::new(Fetcher::new(&context, &store, &repairs, &remote));
        let lag = Rc::new(LagReader::new(&context, &store, &fetcher, &router));
        let uploader = Rc::new(Uploader::new(&context, &store, &remote, &fetcher, &replicas));
        let deleter = Rc::new(RecordDeleter::new(&context, &store, &housekeeper, &remote));
        let max_disk_enforcer = MaxDiskEnforcer::new(&context, &store, &router, start.max_disk);
        let trimmer = Rc::new(LogTrimmer::new(&context, &deleter, start.max_disk));
        let reclaimer = Rc::new(SpaceReclaimer::new(&context, &store, &housekeeper, &uploader, &trimmer, &router));
        let coordinators = Rc::new(Coordinators::new(
            &context,
            &health,
            &housekeeper,
            &lag,
            trimmer,
            &replicas,
            start.snapshot_after_bytes,
        ));
        let marker_sender = Rc::new(MarkerSender::new(&context, &coordinators, &router));
        let shares = Rc::new(Shares::new(&context, &fetcher, &router));
        let disk_quota = Rc::new(DiskQuota::new(&context, &store, &health, &housekeeper, max_disk_enforcer, &router));
        let adopter = Adopter::new(&context, &store);
        let retention = Rc::new(RetentionEnforcer::new(&context, &store, &housekeeper));
        let compactor = Rc::new(Compactor::new(&context, &store, &health, &housekeeper));
        let scrubber = Rc::new(Scrubber::new(&context, &store, &repairs));
        let moves = Rc::new(Moves::new(&context, &store, &housekeeper, start.max_disk));
        let truncator = Rc::new(Truncator::new(&context, &store, &housekeeper, &repairs));
        let sampler = Rc::new(PartitionSampler::new(&context, &store));
        let validator = start.prevalidator.validator.clone();
        let apply_queue = Rc::new(ApplyQueue::default());
        let dependencies = Dependencies {
            context: &context,
            store: &store,
            health: &health,
            journal_bypass: &journal_bypass,
            housekeeper: &housekeeper,
            remote: &remote,
            fetcher: &fetcher,
            coordinators: &coordinators,
            shares: &shares,
            disk_quota: &disk_quota,
            compactor: &compactor,
            truncator: &truncator,
            sampler: &sampler,
            apply_queue: &apply_queue,
            router: &router,
            capacity: &capacity,
        };
        let log_resetter = Rc::new(LogResetter::new(&dependencies));
        let replication = start.replication.map(|start| Replication::new(start, &dependencies, &log_resetter));
        context.io.stats().dirs.journal.get_or_init(|| store.journal_disk.dir.clone());
        Shard {
            found_dirs: RefCell::new(start.found_dirs),
            outgoing: OutgoingRequests::default(),
            backpressure: Backpressure::default(),
            queue: ProduceQueue::default(),
            slow_path: SlowPath::default(),
            parked: ParkedBatches::new(&context, &store, &health),
            schema_ids: SchemaIdValidator::new(&context),
            exchange: start.exchange,
            commit_timeouts: CommitTimeouts::new(&context),
            mirror_reports: MirrorReports::new(&context),
            apply_queue,
            partition_memory: RefCell::new(context.memory_budget.empty_reservation(Memory::Partitions)),
            context,
            store,
            health,
            journal_bypass,
            removal,
            housekeeper,
            repairs,
            remote,
            fetcher,
            lag,
            uploader,
            deleter,
            coordinators,
            marker_sender,
            shares,
            disk_quota,
            reclaimer,
            adopter,
            retention,
            compactor,
            scrubber,
            moves,
            truncator,
            sampler,
            validator,
            log_resetter,
            replication,
        }
    }

    /// Starts the shard's tasks.
    pub fn run(self: &Rc<Shard>) {
        let io = &self.context.io;
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.run_produce_queue().await });
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.commit_timeouts.run().await });
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.apply_images().await });
        let shard = self.clone();
        io.spawn(Class::Background, async move {
            let needs_checkpoint = || shard.housekeeper.needs_checkpoint_for_memory();
            let trim = || shard.store.open_segments.trim_read_cache();
            let shrink = shard.store.tails.yield_to_allowance(needs_checkpoint, || shard.housekeeper.wake(), trim);
            futures_lite::future::or(shard.housekeeper.run_housekeeping(), shrink).await
        });
        let store = self.store.clone();
        io.spawn(Class::Background, async move { store.tails.follow_pool().await });
        io.spawn(Class::Background, self.removal.clone().delete_pending());
        io.spawn(Class::Background, self.retention.clone().run_retention());
        io.spawn(Class::Background, self.housekeeper.clone().remove_leftovers());
        io.spawn(Class::Maintenance, self.compactor.clone().run_cleaner());
        io.spawn(Class::Maintenance, self.scrubber.clone().run_scrubber());
        io.spawn(Class::Foreground, self.disk_quota.clone().run_disk_quota());
        if self.disk_quota.has_limit() {
            io.spawn(Class::Background, self.reclaimer.clone().run(self.disk_quota.clone()));
        }
        io.spawn(Class::Background, self.moves.clone().run_mover());
        self.init_remote_tiers();
        if self.remote.client.has_store() {
            io.spawn(Class::Background, self.uploader.clone().run());
            if self.context.number == 0 {
                io.spawn(Class::Maintenance, maintenance::tiering::purge::run_purges(self.remote.clone()));
            }
        }
        if let Some(replication) = &self.replication {
            replication.start(io);
            io.spawn(Class::Replication, self.repairs.clone().run_repairs());
        }
        let image = self.context.image();
        self.coordinators.open_coordinators(&image, &MetadataDelta::default());
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.coordinators.run_coordinators().await });
        io.spawn(Class::Foreground, self.coordinators.clone().wait_for_coordinator_space());
        (0..MAX_CONCURRENT_REGEX_LOOKUPS)
            .for_each(|_| io.spawn(Class::Background, self.coordinators.clone().run_regex_resolver()));
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.marker_sender.send_markers().await });
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.shares.run_share_timers().await });
    }

    /// Starts the task that handles each commit (completed flush) of the write-ahead journal. The task marks the
    /// flushed batches as durable in their partitions.
    pub fn spawn_commit_task(self: &Rc<Shard>) {
        let shard = self.clone();
        self.context.io.spawn(Class::Foreground, async move { shard.apply_durable_commit_groups().await });
    }

    /// Sends `request` to the shard with index `shard`, which may be this one. Returns a receiver for the reply.
    fn send_request(self: &Rc<Shard>, shard: usize, request: Request) -> local::Receiver<Reply> {
        let (sender, receiver) = local::oneshot();
        if shard == self.context.number {
            self.handle(request, ReplyTo::Local(sender));
        } else {
            self.outgoing.queue.borrow_mut().push_back((shard, request, sender));
            self.outgoing.notify.notify();
        }
        receiver
    }

    /// Sends a request to the shard that leads a partition, on this or another broker. The receiver yields no reply if
    /// there is no leader or the connection is lost; the request may still have been executed.
    pub fn send_to_leader(self: &Rc<Shard>, id: PartitionId, request: Request) -> local::Receiver<Reply> {
        let (leader, shard) = self.locate_leader(&self.context.image(), id);
        match self.replication.is_none() || leader == self.context.settings.node_id {
            true => self.send_request(shard, request),
            false => self.replication().send_to_broker(leader, id, request),
        }
    }

    /// Returns the replication service.
    ///
    /// # Panics
    /// In single-node mode.
    pub fn replication(&self) -> &Replication {
        self.replication.as_ref().expect("replication code must not run in single-node mode")
    }

    /// Waits until this shard has queued a request for another shard, and dequeues it. Returns the destination shard's
    /// index, the request, and the channel for the reply.
    pub async fn next_outgoing(&self) -> (usize, Request, local::Sender<Reply>) {
        self.outgoing.notify.wait_until(|| self.outgoing.queue.borrow_mut().pop_front()).await
    }

    /// Dispatches a request. Requests may complete in any order.
    ///
    /// A shard owns the partitions whose logs it has. The sender has routed the request by its own image, so it may
    /// name other partitions. Those get NOT_LEADER_OR_FOLLOWER, or the equivalent error of the request.
    pub fn handle(self: &Rc<Shard>, request: Request, reply: ReplyTo) {
        let io = &self.context.io;
        match request {
            Request::Fetch(read, watcher) => {
                let shard = self.clone();
                io.run_or_spawn(async move {
                    let (parts, observations) = shard.fetcher.watch_and_read(read, watcher).await;
                    reply.send(Reply::Fetch(parts, observations))
                });
            }
            Request::ListOffsets(parts) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    reply.send(Reply::ListOffsets(shard.fetcher.list_offsets(&parts, None).await))
                });
            }
            Request::Lag(offsets) => {
                let lag = self.lag.clone();
                io.spawn(Class::Background, async move { reply.send(Reply::Lag(lag.measure(offsets).await)) });
            }
            Request::MirrorProgress(ids, released_starts) => {
                ids.iter().zip(released_starts).for_each(|(id, start)| self.mirror_reports.release_start(*id, start));
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    let progress = |id| shard.mirror_reports.progress(id);
                    reply.send(Reply::MirrorProgress(YieldBudget::new(shard.io()).map(ids, progress).await))
                });
            }
            Request::CopyRange(range) => {
                let shard = self.clone();
                io.spawn(Class::Replication, async move {
                    reply.send(Reply::CopyRange(shard.repairs.copy_range(range).await))
                });
            }
            Request::LogState(request) => {
                let shard = self.clone();
                io.spawn(
                    Class::CatchUp,
                    async move { reply.send(Reply::LogState(shard.fetcher.log_state(request).await)) },
                );
            }
            Request::AcquireFollowerRate(bytes) => {
                let context = self.context.clone();
                io.spawn(Class::Replication, async move {
                    replicas::throttles::acquire_follower_rate(&context, bytes).await;
                    reply.send(Reply::AcquireFollowerRate)
                });
            }
            Request::AcquireMoveRate(bytes) => {
                let context = self.context.clone();
                io.spawn(Class::Replication, async move {
                    replicas::throttles::acquire_move_rate(&context, bytes).await;
                    reply.send(Reply::AcquireFollowerRate)
                });
            }
            Request::WriteMarkers(parts) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    reply.send(Reply::WriteMarkers(shard.write_markers(&parts).await))
                });
            }
            Request::Append(id, records) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    reply.send(Reply::Append(shard.append_internal(id, records, None).await))
                });
            }
            Request::Coordinate(id, request) => self.coordinators.request(id, request, None, reply),
            Request::CoordinateInTransaction(id, request, producer, guard) => {
                self.coordinators.request(id, request, Some((producer, guard)), reply)
            }
            Request::ShareInvalidate(targets) => {
                self.shares.invalidate_shares(&targets);
                reply.send(Reply::ShareInvalidate);
            }
            Request::ReclaimSpace(parts) => {
                let reclaimer = self.reclaimer.clone();
                io.spawn(
                    Class::Background,
                    async move { reply.send(Reply::ReclaimSpace(reclaimer.serve(parts).await)) },
                );
            }
            Request::FollowerStops(notice) => {
                let shard = self.clone();
                io.spawn(Class::Replication, async move {
                    reply.send(Reply::FollowerStops(shard.replication().on_stop_notice(notice).await))
                });
            }
            Request::Disk(request) => {
                let shard = self.clone();
                io.spawn(Class::Background, async move {
                    reply.send(Reply::Disk(shard.disk_quota.handle_disk_request(request).await))
                });
            }
            Request::Apply(image, delta) => self.apply_queue.push((image, delta), reply),
            Request::Stop => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    let is_clean = shard.stop().await;
                    reply.send(Reply::Stop(is_clean));
                });
            }
        }
    }

    /// Returns the core's I/O handle.
    pub fn io(&self) -> &Io {
        &self.context.io
    }

    /// Returns about how many produce requests, and fetches from the remote tier, are waiting on this shard.
    pub fn waiting(&self) -> usize {
        self.fetcher.waiting() + self.commit_timeouts.waiting() + self.parked.waiting()
    }

    /// Returns the latest metadata image that this shard has applied.
    pub fn applied_image(&self) -> Arc<MetadataImage> {
        self.context.image()
    }

    /// Returns the notification that this shard has applied a metadata image.
    pub fn applied_images(&self) -> &Notify {
        &self.remote.applied
    }

    /// Returns the number of watchers of this shard's logs. Visits every partition.
    pub fn watchers(&self) -> usize {
        self.context.partitions.borrow().values().map(|partition| partition.log.borrow().watchers.count()).sum()
    }

    /// Returns the state of this shard's replicas, except those of internal topics. Visits every partition.
    pub fn probe_replicas(&self) -> Vec<ReplicaProbe> {
        self.context.partitions.borrow().values().filter(|it| !it.is_internal()).map(Partition::probe).collect()
    }

    /// Shuts the shard down: writes all records to their segments, then a checkpoint that tells the next startup to
    /// skip journal replay. Returns true if the shutdown was clean.
    async fn stop(self: &Rc<Shard>) -> bool {
        self.context.stopping.set(true);
        self.health.appends_blocked().notify();
        self.housekeeper.wake();
        let written = self.store.drained.wait_until(|| self.journal_bypass.is_idle().then_some(()));
        futures_lite::future::or(written, async { drop(self.context.failure.wait().await) }).await;
        let is_idle = || !self.housekeeper.is_busy() && !self.moves.is_finishing();
        self.store.drained.wait_until(|| is_idle().then_some(())).await;
        self.context.journal.wait_until_flushed_or_failed(&self.context.failure).await;
        let result = self.housekeeper.stop_cleanly().await;
        self.repairs.corruption_log.flush();
        if let Err(error) = &result
            && self.context.node_events.claim_warning(NodeWarning::UncleanShutdown, self.context.io.now())
        {
            tracing::warn!(
                "clean shutdown did not complete ({error}); the next startup will replay the journal (write-ahead \
                 log) to recover the latest records"
            );
        }
        result.is_ok()
    }

    /// Samples the shard's current state into its gauges.
    pub fn publish_stats(&self) {
        let stats = self.context.io.stats();
        stats.partitions.set(self.context.partitions.borrow().len() as i64);
        let batches = self.commit_timeouts.waiting() + self.parked.waiting();
        stats.waiting.set((batches + self.context.memory_budget.holders(Memory::Purgatory)) as i64);
        // These two classes do not reserve from the memory budget: the logs and the tail cache enforce their own
        // limits.
        stats.memory[Memory::TailCache as usize].set(self.store.tails.cached_bytes() as i64);
        stats.memory[Memory::Undrained as usize].set(self.store.tails.undrained_total().bytes() as i64);
        if self.context.number == 0 {
            stats
                .housekeeping
                .pending_deletion_bytes
                .set(self.store.trash.bytes_in(&self.store.data_dirs.numbers()) as i64);
        }
        self.coordinators.sample_limits();
        self.store.producers.sample_limits(|id| self.context.partition_name(id));
        self.shares.sample_limits();
        stats.journal.files.set(self.context.journal.files_in_use() as i64);
        self.scrubber.count_corruption();
        stats.rejects_writes.set(i64::from(self.health.is_full_or_failed() || self.store.data_dirs.are_full()));
        stats.has_disk_failure.set(i64::from(self.context.failure.is_set()));
        stats.is_unready.set(i64::from(
            !self.health.accepts_appends()
                || self.store.data_dirs.are_full()
                || self.replication.as_ref().is_some_and(Replication::has_stale_metadata),
        ));
    }
}

impl RequestRouter for Shard {
    fn route_to_shard(self: Rc<Self>, shard: usize, request: Request) -> local::Receiver<Reply> {
        Shard::send_request(&self, shard, request)
    }

    fn route_to_leader(self: Rc<Self>, id: PartitionId, request: Request) -> local::Receiver<Reply> {
        Shard::send_to_leader(&self, id, request)
    }

    fn route_to_broker(self: Rc<Self>, broker: i32, id: PartitionId, request: Request) -> local::Receiver<Reply> {
        self.replication().send_to_broker(broker, id, request)
    }

    fn locate_leader(&self, image: &MetadataImage, id: PartitionId) -> (i32, usize) {
        let Some(state) = image.partition(id.topic_id, id.partition) else { return (NO_LEADER, 0) };
        let other = image.brokers.get(&state.leader).filter(|broker| broker.id != self.context.settings.node_id);
        let shards = other.map_or(self.context.shards, |broker| broker.shards as usize);
        (state.leader, state.shard_on(state.leader, shards))
    }
}

impl ReplicaEvents for Shard {
    fn records_appended(&self, partition: &Partition) {
        if let Some(replication) = &self.replication {
            replication.notify_followers(partition);
        }
    }

    fn append_failed(&self, id: PartitionId) {
        if let Some(replication) = &self.replication {
            replication.report_disk_problem(id);
        }
    }
}
