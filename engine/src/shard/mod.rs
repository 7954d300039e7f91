//! One core's loop over its partitions.
//!
//! A request enters by [`Shard::handle`], in the order of the calls; batches are judged and appended one
//! after another, so that a connection's order is its partitions' order; what must wait for stable storage
//! waits in the [`purgatory`], not in the loop. [`node`] is what ties the cores of a broker together.

mod apply;
mod clock;
mod context;
mod coordinator;
mod fetch;
mod maintenance;
pub mod message;
pub(crate) mod partition;
mod produce;
pub(crate) mod purgatory;
pub(crate) mod replicas;
pub(crate) mod reply;
mod role;
mod share_partitions;
mod stats;
pub(crate) mod storage;
mod upcalls;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use crate::accounts::{Accounts, Class as Memory, Reservation};
use crate::io::local::{self, Bell};
use crate::io::{Class, Io, Pace};
use crate::limits::{LOOK_UPS_AT_ONCE, SegmentDescriptors};
use crate::log::PartitionId;
use crate::log::journal::reserve::Reserve;
use crate::log::journal::{DiskFailure, Journal};
use crate::log::recovery::checkpoint::Checkpoint;
use crate::metadata::{MetadataDelta, MetadataImage, Settings};
use apply::Applies;
use clock::SteadyClock;
use context::ShardContext;
use coordinator::Coordinators;
use coordinator::markers::MarkerSender;
use fetch::Fetcher;
use maintenance::compaction::Compactor;
use maintenance::delete_records::RecordDeleter;
use maintenance::log_dir_moves::Moves;
use maintenance::retention::RetentionEnforcer;
use maintenance::scrub::Scrubber;
use maintenance::truncation::Truncator;
use message::{Reply, Request, owner};
use produce::backpressure::Backpressure;
use produce::queue::{Lane, Queue};
use purgatory::{PendingAwait, Purgatory};
use replicas::Cluster;
use replicas::repairs::Repairs;
use reply::ReplyTo;
use share_partitions::Shares;
use stats::ProduceStats;
use storage::LogStore;
use storage::adopt::Adopter;
use storage::data_dirs::{DataDirs, Found};
use storage::disk_errors::DiskHealth;
use storage::disk_quota::DiskQuota;
use storage::housekeeping::House;
use storage::journal_bypass::PastJournal;
use storage::max_disk::{MaxDisk, MaxDiskEnforcer};
use storage::removal::Removal;
use upcalls::Upcall;

/// One core's partitions: dispatches requests, applies metadata, and runs the produce path and replication.
///
/// All other work belongs to services. A service owns its state and receives its dependencies in its constructor.
/// No service takes a `Shard`; [`upcalls`] lists the few calls in that direction. Add a new feature as a new service.
pub(crate) struct Shard {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    shown: ShownImage,
    /// Where the start has found partitions, but for those in the usual directory of the only place.
    found: RefCell<BTreeMap<PartitionId, Found>>,
    /// `None` of a broker that is alone.
    cluster: Option<Cluster>,
    /// Requests to other shards.
    outgoing: Outgoing,
    backpressure: Backpressure,
    queue: Queue,
    lane: Lane,
    purgatory: Rc<Purgatory>,
    applies: Applies,
    /// What partitions take when they are idle.
    held_by_partitions: RefCell<Reservation>,

    // Services. Startup recovery calls the ones that are visible outside this module.
    pub(crate) health: Rc<DiskHealth>,
    past_journal: Rc<PastJournal>,
    removal: Rc<Removal>,
    pub(crate) house: Rc<House>,
    repairs: Rc<Repairs>,
    fetcher: Rc<Fetcher>,
    deleter: Rc<RecordDeleter>,
    coordinators: Rc<Coordinators>,
    marker_sender: Rc<MarkerSender>,
    shares: Rc<Shares>,
    disk_quota: Rc<DiskQuota>,
    pub(crate) adopter: Adopter,
    retention: Rc<RetentionEnforcer>,
    compactor: Rc<Compactor>,
    scrubber: Rc<Scrubber>,
    pub(crate) moves: Rc<Moves>,
    truncator: Truncator,
    stats: ProduceStats,
}

/// The image that a core's clients see: the newest that every shard has applied. With a newer one they would meet shards that
/// do not know a new topic, and a transaction could end without its marker there.
pub(crate) type ShownImage = Rc<RefCell<Arc<MetadataImage>>>;

/// What this shard asks of others, on its way to the mailbox.
#[derive(Default)]
pub(crate) struct Outgoing {
    queue: RefCell<VecDeque<(usize, Request, local::Sender<Reply>)>>,
    bell: Bell,
}

/// What a shard starts from.
pub(crate) struct ShardStart {
    /// The core's handle.
    pub io: Io,
    /// The broker's data directories.
    pub data_dirs: DataDirs,
    /// The number of the one that the journal is in.
    pub journal_dir: usize,
    /// The broker's static settings.
    pub settings: Arc<Settings>,
    /// The image that the shard starts from.
    pub image: Arc<MetadataImage>,
    /// `None` of a broker that is alone.
    pub cluster: Option<Cluster>,
    /// What the core's clients see.
    pub shown: ShownImage,
    /// This shard's number, and how many there are.
    pub number: (usize, usize),
    /// The journal, which has begun.
    pub journal: Journal,
    /// Tells the core when the disk has failed.
    pub failure: DiskFailure,
    /// The largest batch that an ordinary file of the journal takes, in bytes.
    pub largest_batch: usize,
    /// The journal's checkpoint files.
    pub checkpoint: Checkpoint,
    /// The core's memory by its use.
    pub accounts: Accounts,
    /// Batches of at least so many bytes go past the journal.
    pub past_journal: usize,
    /// Growth of a coordinator's log after which its state is written anew, in bytes.
    pub snapshot_after_bytes: u64,
    /// Bytes that may have gone past the journal since the last checkpoint.
    pub most_extent_bytes: u64,
    /// As many bytes of the journal as a start may hold in memory.
    pub most_replayed: u64,
    /// The descriptors that the core may use for segments.
    pub descriptors: SegmentDescriptors,
    /// Where the start has found partitions, but for those in the usual directory of the only place.
    pub found: BTreeMap<PartitionId, Found>,
    /// The room that is kept for the next start.
    pub reserve: Reserve,
    /// How much of the disk the broker may take.
    pub max_disk: Option<MaxDisk>,
    /// What the journals of all shards take, in bytes.
    pub journal_bytes: u64,
    /// When the wall clock was last taken for right, in seconds since 1970; 0 if nobody knows.
    pub clock_s: u32,
}

impl Shard {
    /// A shard without partitions; [`Shard::run`] starts its tasks.
    pub(crate) fn new(start: ShardStart) -> Rc<Shard> {
        Rc::new_cyclic(|shard: &Weak<Shard>| {
            Shard::assemble(start, Upcall::new(shard.clone() as _), Upcall::new(shard.clone() as _))
        })
    }

    /// Builds the services, lowest first. A service can hold only earlier ones, so there is no reference cycle.
    fn assemble(
        start: ShardStart,
        router: Upcall<dyn upcalls::RequestRouter>,
        replicas: Upcall<dyn upcalls::ReplicaEvents>,
    ) -> Shard {
        let context = Rc::new(ShardContext {
            steady_clock: SteadyClock::after(&start.io, start.clock_s),
            io: start.io,
            settings: start.settings,
            number: start.number.0,
            shards: start.number.1,
            is_clustered: start.cluster.is_some(),
            image: RefCell::new(start.image),
            partitions: RefCell::default(),
            journal: start.journal,
            largest_batch: start.largest_batch,
            failure: start.failure,
            stopping: Cell::new(false),
            accounts: start.accounts,
        });
        let store = Rc::new(LogStore::new(&context, start.data_dirs, start.journal_dir, start.descriptors));
        let health = Rc::new(DiskHealth::new(&context, &store, start.reserve));
        let past_journal =
            Rc::new(PastJournal::new(&context, &store, &health, start.past_journal, start.most_extent_bytes));
        let removal = Rc::new(Removal::new(&context, &store));
        let house = Rc::new(House::new(
            &context,
            &store,
            &health,
            &past_journal,
            &removal,
            start.checkpoint,
            start.most_replayed,
        ));
        let repairs = Rc::new(Repairs::new(&context, &store, &router));
        let fetcher = Rc::new(Fetcher::new(&context, &store, &repairs));
        let deleter = Rc::new(RecordDeleter::new(&context, &store, &house));
        let max_disk_enforcer = MaxDiskEnforcer::new(&context, &store, &router, start.max_disk, start.journal_bytes);
        let coordinators = Rc::new(Coordinators::new(
            &context,
            &health,
            &house,
            &fetcher,
            &deleter,
            &replicas,
            start.snapshot_after_bytes,
        ));
        let marker_sender = Rc::new(MarkerSender::new(&context, &coordinators, &router));
        let shares = Rc::new(Shares::new(&context, &fetcher, &router));
        let disk_quota = Rc::new(DiskQuota::new(&context, &store, &health, &house, max_disk_enforcer, &router));
        let adopter = Adopter::new(&context, &store);
        let retention = Rc::new(RetentionEnforcer::new(&context, &house));
        let compactor = Rc::new(Compactor::new(&context, &store, &health, &house));
        let scrubber = Rc::new(Scrubber::new(&context, &store, &repairs));
        let moves = Rc::new(Moves::new(&context, &store, &house, start.max_disk));
        let truncator = Truncator::new(&context, &store, &house, &repairs);
        let stats = ProduceStats::new(&context);
        Shard {
            shown: start.shown,
            found: RefCell::new(start.found),
            cluster: start.cluster,
            outgoing: Outgoing::default(),
            backpressure: Backpressure::default(),
            queue: Queue::default(),
            lane: Lane::default(),
            purgatory: Rc::default(),
            applies: Applies::default(),
            held_by_partitions: RefCell::new(context.accounts.nothing(Memory::Partitions)),
            context,
            store,
            health,
            past_journal,
            removal,
            house,
            repairs,
            fetcher,
            deleter,
            coordinators,
            marker_sender,
            shares,
            disk_quota,
            adopter,
            retention,
            compactor,
            scrubber,
            moves,
            truncator,
            stats,
        }
    }

    /// Starts the shard's tasks.
    pub(crate) fn run(self: &Rc<Shard>) {
        let io = &self.context.io;
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.append_produces().await });
        io.spawn(Class::Foreground, self.clone().append_late());
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.apply_images().await });
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.purgatory.run(&shard.context.io).await });
        let shard = self.clone();
        io.spawn(Class::Background, async move { shard.house.keep_house().await });
        io.spawn(Class::Background, self.removal.clone().unlink_doomed());
        io.spawn(Class::Background, self.retention.clone().keep_retention());
        io.spawn(Class::Background, self.house.clone().remove_leftovers());
        io.spawn(Class::Upkeep, self.compactor.clone().keep_clean());
        io.spawn(Class::Upkeep, self.scrubber.clone().keep_scrubbing());
        io.spawn(Class::Foreground, self.disk_quota.clone().deal_out_disks());
        io.spawn(Class::Background, self.moves.clone().keep_moving());
        if self.cluster.is_some() {
            self.take_first_roles();
            io.spawn(Class::Replication, self.clone().watch_followers());
            io.spawn(Class::Replication, self.repairs.clone().keep_repairing());
        }
        let image = self.context.image();
        self.coordinators.open_coordinators(&image, &MetadataDelta::default());
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.coordinators.coordinate().await });
        io.spawn(Class::Foreground, self.coordinators.clone().wait_for_coordinator_room());
        (0..LOOK_UPS_AT_ONCE)
            .for_each(|_| io.spawn(Class::Background, self.coordinators.clone().look_up_expressions()));
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.marker_sender.send_markers().await });
        let shard = self.clone();
        io.spawn(Class::Foreground, async move { shard.shares.keep_share_locks().await });
    }

    /// Starts the task that hands durable groups to their partitions.
    pub(crate) fn run_settling(self: &Rc<Shard>) {
        let shard = self.clone();
        self.context.io.spawn(Class::Foreground, async move { shard.settle_durable_groups().await });
    }

    /// Asks the shard of that number, which may be this one.
    fn ask(self: &Rc<Shard>, shard: usize, request: Request) -> local::Receiver<Reply> {
        let (sender, receiver) = local::oneshot();
        if shard == self.context.number {
            self.handle(request, ReplyTo::Local(sender));
        } else {
            self.outgoing.queue.borrow_mut().push_back((shard, request, sender));
            self.outgoing.bell.ring();
        }
        receiver
    }

    /// The next request of this shard to another one.
    pub(super) async fn next_outgoing(&self) -> (usize, Request, local::Sender<Reply>) {
        self.outgoing.bell.until(|| self.outgoing.queue.borrow_mut().pop_front()).await
    }

    /// Takes a request. Produces are judged in the order of these calls; others are answered when they can be.
    ///
    /// # Panics
    /// If it names a partition of another shard: who asks must know the owner.
    pub(crate) fn handle(self: &Rc<Shard>, request: Request, reply: ReplyTo) {
        assert!(
            request.names_only(|id| owner(id, self.context.shards) == self.context.number),
            "a shard is asked for its own partitions"
        );
        let io = &self.context.io;
        match request {
            Request::Produce(produce) => {
                self.queue.produces.borrow_mut().push_back((produce, reply, io.now()));
                self.queue.bell.ring();
            }
            Request::Read(read) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move { reply.send(Reply::Read(shard.fetcher.read(read).await)) });
            }
            Request::Await(wait) => {
                let shard = self.clone();
                let pending = PendingAwait::new(reply, wait.min_bytes, wait.deadline, &self.purgatory);
                io.spawn(Class::Foreground, async move { shard.fetcher.wait_for_news(wait, &pending).await });
            }
            Request::ListOffsets(parts) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    reply.send(Reply::ListOffsets(shard.fetcher.list_offsets(parts).await))
                });
            }
            Request::EpochEnd(parts) => {
                self.answer_each(parts, reply, |shard, part| shard.fetcher.epoch_end(part), Reply::EpochEnd)
            }
            Request::CopyRun(run) => {
                let shard = self.clone();
                io.spawn(
                    Class::Replication,
                    async move { reply.send(Reply::CopyRun(shard.repairs.copy_run(run).await)) },
                );
            }
            Request::VerifyTransactions(parts) => {
                self.answer_each(parts, reply, Shard::verify_transaction, Reply::VerifyTransactions)
            }
            Request::WriteMarkers(parts) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move { shard.write_markers(parts, reply).await });
            }
            Request::DescribeProducers(ids) => {
                self.answer_each(ids, reply, Shard::describe_producers, Reply::DescribeProducers)
            }
            Request::Coordinate(id, request) => self.coordinators.request(id, request, None, reply),
            Request::CoordinateInTransaction(id, request, producer, guard) => {
                self.coordinators.request(id, request, Some((producer, guard)), reply)
            }
            Request::DeleteRecords(wanted) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    reply.send(Reply::DeleteRecords(shard.deleter.delete_records(wanted).await))
                });
            }
            Request::Truncate(parts) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    reply.send(Reply::Truncate(shard.truncator.truncate(parts).await))
                });
            }
            Request::ShareAcquire(wanted) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    reply.send(Reply::ShareAcquire(shard.shares.acquire_shares(wanted).await))
                });
            }
            Request::ShareAwait(wait) => {
                let shard = self.clone();
                let pending = PendingAwait::new(reply, 1, wait.deadline, &self.purgatory);
                io.spawn(Class::Foreground, async move { shard.shares.wait_for_shares(wait, &pending).await });
            }
            Request::ShareAcknowledge(taken) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    reply.send(Reply::ShareAcknowledge(shard.shares.acknowledge_shares(taken).await))
                });
            }
            Request::ShareRelease(member, connection, of) => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    reply.send(Reply::ShareAcknowledge(shard.shares.release_shares(&member, connection, of).await))
                });
            }
            Request::ShareForget(of) => {
                self.shares.forget_shares(&of);
                reply.send(Reply::ShareForget);
            }
            Request::LogSizes => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move { reply.send(Reply::LogSizes(shard.moves.log_sizes().await)) });
            }
            Request::MoveLogs(wanted) => {
                let shard = self.clone();
                io.spawn(
                    Class::Background,
                    async move { reply.send(Reply::MoveLogs(shard.moves.move_logs(wanted).await)) },
                );
            }
            Request::Disk(request) => {
                let shard = self.clone();
                io.spawn(Class::Background, async move {
                    reply.send(Reply::Disk(shard.disk_quota.answer_of_disk(request).await))
                });
            }
            Request::Apply(image, delta) => {
                self.applies.images.borrow_mut().push_back(((image, delta), reply));
                self.applies.bell.ring();
            }
            Request::Show(image) => {
                assert!(image.offset <= self.context.image.borrow().offset, "what clients see is applied");
                *self.shown.borrow_mut() = image;
                reply.send(Reply::Show);
            }
            Request::Stop => {
                let shard = self.clone();
                io.spawn(Class::Foreground, async move {
                    let is_clean = shard.stop().await;
                    reply.send(Reply::Stop(is_clean));
                });
            }
        }
    }

    /// Answers a request part by part, in turns.
    fn answer_each<T: 'static, U: 'static>(
        self: &Rc<Shard>,
        parts: Vec<T>,
        reply: ReplyTo,
        answer: fn(&Shard, &T) -> U,
        all: fn(Vec<U>) -> Reply,
    ) {
        let shard = self.clone();
        self.context.io.spawn(Class::Foreground, async move {
            let answers = Pace::new(&shard.context.io).map(&parts, |part| answer(&shard, part)).await;
            reply.send(all(answers));
        });
    }

    /// Whoever waited for news under that token no longer does.
    pub(super) fn cancel(&self, asker: purgatory::Asker) {
        if planted!(WaiterOutlivesFetch) {
            return;
        }
        self.purgatory.cancel(asker);
    }

    /// Requests that wait here.
    pub(super) fn waiting(&self) -> usize {
        self.purgatory.waiting()
    }

    /// Ends the shard cleanly: everything in segments, and a checkpoint after which there is nothing to replay.
    /// Whether it was clean.
    async fn stop(self: &Rc<Shard>) -> bool {
        self.context.stopping.set(true);
        self.health.appends_blocked().ring();
        self.house.wake();
        let written = self.store.drained.until(|| self.past_journal.is_idle().then_some(()));
        futures_lite::future::or(written, async { drop(self.context.failure.wait().await) }).await;
        let is_idle = || !self.house.is_busy() && !self.moves.is_finishing();
        self.store.drained.until(|| is_idle().then_some(())).await;
        self.context.journal.idle_or(&self.context.failure).await;
        let result = self.house.stop_cleanly().await;
        if let Err(error) = &result {
            tracing::warn!("the clean stop did not complete ({error}); the next start replays the journal");
        }
        result.is_ok()
    }

    /// Shows what is only a state.
    pub(crate) fn publish_figures(&self) {
        let stats = self.context.io.stats();
        stats.partitions.set(self.context.partitions.borrow().len() as i64);
        stats.waiting.set(self.waiting() as i64);
        // These two ask nobody: logs and their cache keep to their bounds by themselves.
        stats.accounts[Memory::TailCache as usize].set(self.store.tails.cached_bytes() as i64);
        stats.accounts[Memory::Undrained as usize].set(self.store.tails.undrained_total().bytes() as i64);
        stats.journal.files.set(self.context.journal.files_in_use() as i64);
        stats
            .is_unready
            .set(i64::from(!self.health.takes_appends() || self.store.data_dirs.are_full() || self.is_left_behind()));
    }
}

impl upcalls::RequestRouter for Shard {
    fn ask(self: Rc<Self>, shard: usize, request: Request) -> local::Receiver<Reply> {
        Shard::ask(&self, shard, request)
    }

    fn ask_leader(self: Rc<Self>, id: PartitionId, request: Request) -> local::Receiver<Reply> {
        Shard::ask_leader(&self, id, request)
    }

    fn ask_broker(self: Rc<Self>, broker: i32, id: PartitionId, request: Request) -> local::Receiver<Reply> {
        Shard::ask_broker(&self, broker, id, request)
    }

    fn place_of_leader(&self, image: &MetadataImage, id: PartitionId) -> (i32, usize) {
        Shard::place_of_leader(self, image, id)
    }
}
