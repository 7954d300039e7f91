//! One core's loop over its partitions.
//!
//! A request enters by [`Shard::handle`], in the order of the calls; batches are judged and appended one
//! after another, so that a connection's order is its partitions' order; what must wait for stable storage
//! waits in the [`purgatory`], not in the loop. [`node`] is what ties the cores of a broker together.

mod adopt;
mod appends;
mod apply;
mod cleaning;
mod coordinator;
pub(crate) mod data_dirs;
mod delete_records;
pub mod disk_bound;
mod disk_room;
mod figures;
pub(crate) mod housekeeping;
mod lane;
pub mod message;
mod moving;
pub(crate) mod partition;
pub(crate) mod purgatory;
mod reads;
mod refusals;
pub(crate) mod removal;
pub(crate) mod replicas;
pub(crate) mod reply;
mod retention;
mod role;
mod room;
mod scrubbing;
mod share_partitions;
mod tails;
mod transactions;
mod truncation;
pub(crate) mod verification;
mod watched;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use crate::accounts::{Accounts, Class as Memory, Reservation};
use crate::io::local::{self, Bell};
use crate::io::{Class, Io, Pace};
use crate::limits::{LOOK_UPS_AT_ONCE, SegmentDescriptors};
use crate::log::PartitionId;
use crate::log::journal::reserve::Reserve;
use crate::log::journal::{DiskFailure, Journal};
use crate::log::partition::SharedLog;
use crate::log::partition::open_files::Places;
use crate::log::partition::reader::OpenSegments;
use crate::log::producers::cache::ProducerMemory;
use crate::log::recovery::checkpoint::Checkpoint;
use crate::metadata::{MetadataDelta, MetadataImage, Settings};
use crate::stats::Unflushed;

use appends::PastJournal;
use apply::Applies;
use coordinator::Coordinators;
use data_dirs::{DataDirs, Found};
use disk_bound::MaxDisk;
use housekeeping::House;
use lane::{Lane, Queue};
use message::{Produced, Reply, Request, owner};
use moving::Moves;
use partition::{Awaited, Partition};
use purgatory::{PendingAwait, Purgatory};
use removal::Removal;
use replicas::Cluster;
use reply::ReplyTo;
use retention::SteadyClock;
use room::Gate;
use share_partitions::Shares;
use tails::Tails;
use watched::Watched;

/// One core's partitions and what they share: journal, checkpoint, tail cache.
pub(crate) struct Shard {
    io: Io,
    data_dirs: DataDirs,
    /// The number of the one that the journal is in.
    journal_dir: usize,
    settings: Arc<Settings>,
    number: usize,
    shards: usize,
    /// The newest image that has been applied.
    image: RefCell<Arc<MetadataImage>>,
    shown: ShownImage,
    partitions: RefCell<BTreeMap<PartitionId, Partition>>,
    /// Where the start has found partitions, but for those in the usual directory of the only place.
    found: RefCell<BTreeMap<PartitionId, Found>>,
    /// `None` of a broker that is alone.
    cluster: Option<Cluster>,
    coordinators: Coordinators,
    shares: Shares,
    /// Requests to other shards.
    outgoing: Outgoing,

    journal: Journal,
    failure: DiskFailure,
    /// The largest batch that an ordinary file of the journal takes, in bytes.
    largest_batch: usize,
    past_journal: PastJournal,
    gate: Gate,
    queue: Queue,
    lane: Lane,
    purgatory: Rc<Purgatory>,
    /// What is acknowledged and not durable.
    unflushed: RefCell<Unflushed<PartitionId>>,

    applies: Applies,
    removal: Removal,
    moves: Moves,
    house: House,
    watched: Watched,
    /// What has come to compacted logs since the start, in bytes.
    dirtied_bytes: Cell<u64>,
    /// The log that compaction is at.
    compacting: Cell<Option<PartitionId>>,
    steady_clock: SteadyClock,
    /// Rings when a log begins later than before, or is gone.
    started: Bell,
    /// Rings when a drain has ended.
    drained: Bell,
    opened: OpenSegments,
    places: Places,
    descriptors: SegmentDescriptors,

    accounts: Accounts,
    tails: Tails,
    producers: ProducerMemory,
    /// What partitions take when they are idle.
    held_by_partitions: RefCell<Reservation>,
    /// Growth of a coordinator's log after which its state is written anew, in bytes.
    snapshot_after_bytes: u64,
    max_disk: Option<MaxDisk>,
    /// What the journals of all shards take.
    journal_bytes: u64,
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

/// A part's answer, and what it waits for.
type Appended = (Produced, Option<Awaited>);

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
        let drained = Bell::default();
        Rc::new(Shard {
            io: start.io.clone(),
            data_dirs: start.data_dirs,
            journal_dir: start.journal_dir,
            settings: start.settings,
            number: start.number.0,
            shards: start.number.1,
            shown: start.shown,
            image: RefCell::new(start.image),
            partitions: RefCell::default(),
            found: RefCell::new(start.found),
            cluster: start.cluster,
            coordinators: Coordinators::default(),
            shares: Shares::default(),
            outgoing: Outgoing::default(),
            journal: start.journal,
            failure: start.failure,
            largest_batch: start.largest_batch,
            past_journal: PastJournal::new(start.past_journal, start.most_extent_bytes),
            gate: Gate::default(),
            queue: Queue::default(),
            lane: Lane::default(),
            purgatory: Rc::default(),
            unflushed: RefCell::default(),
            applies: Applies::default(),
            removal: Removal::default(),
            moves: Moves::default(),
            house: House::new(start.checkpoint, start.most_replayed, start.reserve),
            watched: Watched::default(),
            dirtied_bytes: Cell::default(),
            compacting: Cell::default(),
            steady_clock: SteadyClock::after(&start.io, start.clock_s),
            started: Bell::default(),
            opened: OpenSegments::new(&start.descriptors, &start.accounts),
            places: Places::new(start.descriptors.active, &start.accounts, drained.clone()),
            drained,
            descriptors: start.descriptors,
            tails: Tails::new(&start.accounts),
            producers: ProducerMemory::new(start.io, &start.accounts),
            held_by_partitions: RefCell::new(start.accounts.nothing(Memory::Partitions)),
            accounts: start.accounts,
            snapshot_after_bytes: start.snapshot_after_bytes,
            max_disk: start.max_disk,
            journal_bytes: start.journal_bytes,
        })
    }

    /// The newest image that has been applied.
    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.image.borrow().clone()
    }

    /// Whether the shard has failed or is stopping: work in the background ends then.
    fn is_over(&self) -> bool {
        self.failure.is_set() || self.gate.stopping.get()
    }

    /// Starts the shard's tasks.
    pub(crate) fn run(self: &Rc<Shard>) {
        let shard = self.clone();
        self.io.spawn(Class::Foreground, async move { shard.append_produces().await });
        self.io.spawn(Class::Foreground, self.clone().append_late());
        let shard = self.clone();
        self.io.spawn(Class::Foreground, async move { shard.apply_images().await });
        let shard = self.clone();
        self.io.spawn(Class::Foreground, async move { shard.purgatory.run(&shard.io).await });
        let shard = self.clone();
        self.io.spawn(Class::Background, async move { shard.keep_house().await });
        self.io.spawn(Class::Background, self.clone().unlink_doomed());
        self.io.spawn(Class::Background, self.clone().keep_retention());
        self.io.spawn(Class::Background, self.clone().remove_leftovers());
        self.io.spawn(Class::Upkeep, self.clone().keep_clean());
        self.io.spawn(Class::Upkeep, self.clone().keep_scrubbing());
        self.io.spawn(Class::Foreground, self.clone().deal_out_disks());
        self.io.spawn(Class::Background, self.clone().keep_moving());
        if self.cluster.is_some() {
            self.take_first_roles();
            self.io.spawn(Class::Replication, self.clone().watch_followers());
            self.io.spawn(Class::Replication, self.clone().keep_repairing());
        }
        let image = self.image();
        self.open_coordinators(&image, &MetadataDelta::default());
        let shard = self.clone();
        self.io.spawn(Class::Foreground, async move { shard.coordinate().await });
        self.io.spawn(Class::Foreground, self.clone().wait_for_coordinator_room());
        (0..LOOK_UPS_AT_ONCE).for_each(|_| self.io.spawn(Class::Background, self.clone().look_up_expressions()));
        let shard = self.clone();
        self.io.spawn(Class::Foreground, async move { shard.send_markers().await });
        let shard = self.clone();
        self.io.spawn(Class::Foreground, async move { shard.keep_share_locks().await });
    }

    /// Starts the task that hands durable groups to their partitions.
    pub(crate) fn run_settling(self: &Rc<Shard>) {
        let shard = self.clone();
        self.io.spawn(Class::Foreground, async move { shard.settle_durable_groups().await });
    }

    /// Asks the shard of that number, which may be this one.
    fn ask(self: &Rc<Shard>, shard: usize, request: Request) -> local::Receiver<Reply> {
        let (sender, receiver) = local::oneshot();
        if shard == self.number {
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
            request.names_only(|id| owner(id, self.shards) == self.number),
            "a shard is asked for its own partitions"
        );
        match request {
            Request::Produce(produce) => {
                self.queue.produces.borrow_mut().push_back((produce, reply, self.io.now()));
                self.queue.bell.ring();
            }
            Request::Read(read) => {
                let shard = self.clone();
                self.io.spawn(Class::Foreground, async move { reply.send(Reply::Read(shard.read(read).await)) });
            }
            Request::Await(wait) => {
                let shard = self.clone();
                let pending = PendingAwait::new(reply, wait.min_bytes, wait.deadline, &self.purgatory);
                self.io.spawn(Class::Foreground, async move { shard.wait_for_news(wait, &pending).await });
            }
            Request::ListOffsets(parts) => {
                let shard = self.clone();
                self.io.spawn(Class::Foreground, async move {
                    reply.send(Reply::ListOffsets(shard.list_offsets(parts).await))
                });
            }
            Request::EpochEnd(parts) => self.answer_each(parts, reply, Shard::epoch_end, Reply::EpochEnd),
            Request::CopyRun(run) => {
                let shard = self.clone();
                self.io.spawn(Class::Replication, async move { reply.send(Reply::CopyRun(shard.copy_run(run).await)) });
            }
            Request::VerifyTransactions(parts) => {
                self.answer_each(parts, reply, Shard::verify_transaction, Reply::VerifyTransactions)
            }
            Request::WriteMarkers(parts) => {
                let shard = self.clone();
                self.io.spawn(Class::Foreground, async move { shard.write_markers(parts, reply).await });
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
                self.io.spawn(Class::Foreground, async move {
                    reply.send(Reply::DeleteRecords(shard.delete_records(wanted).await))
                });
            }
            Request::Truncate(parts) => {
                let shard = self.clone();
                self.io
                    .spawn(Class::Foreground, async move { reply.send(Reply::Truncate(shard.truncate(parts).await)) });
            }
            Request::ShareAcquire(wanted) => {
                let shard = self.clone();
                self.io.spawn(Class::Foreground, async move {
                    reply.send(Reply::ShareAcquire(shard.acquire_shares(wanted).await))
                });
            }
            Request::ShareAwait(wait) => {
                let shard = self.clone();
                let pending = PendingAwait::new(reply, 1, wait.deadline, &self.purgatory);
                self.io.spawn(Class::Foreground, async move { shard.wait_for_shares(wait, &pending).await });
            }
            Request::ShareAcknowledge(taken) => {
                let shard = self.clone();
                self.io.spawn(Class::Foreground, async move {
                    reply.send(Reply::ShareAcknowledge(shard.acknowledge_shares(taken).await))
                });
            }
            Request::ShareRelease(member, connection, of) => {
                let shard = self.clone();
                self.io.spawn(Class::Foreground, async move {
                    reply.send(Reply::ShareAcknowledge(shard.release_shares(&member, connection, of).await))
                });
            }
            Request::ShareForget(of) => {
                self.forget_shares(&of);
                reply.send(Reply::ShareForget);
            }
            Request::LogSizes => {
                let shard = self.clone();
                self.io.spawn(Class::Foreground, async move { reply.send(Reply::LogSizes(shard.log_sizes().await)) });
            }
            Request::MoveLogs(wanted) => {
                let shard = self.clone();
                self.io.spawn(
                    Class::Background,
                    async move { reply.send(Reply::MoveLogs(shard.move_logs(wanted).await)) },
                );
            }
            Request::Disk(request) => {
                let shard = self.clone();
                self.io.spawn(Class::Background, async move {
                    reply.send(Reply::Disk(shard.answer_of_disk(request).await))
                });
            }
            Request::Apply(image, delta) => {
                self.applies.images.borrow_mut().push_back(((image, delta), reply));
                self.applies.bell.ring();
            }
            Request::Show(image) => {
                assert!(image.offset <= self.image.borrow().offset, "what clients see is applied");
                *self.shown.borrow_mut() = image;
                reply.send(Reply::Show);
            }
            Request::Stop => {
                let shard = self.clone();
                self.io.spawn(Class::Foreground, async move {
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
        self.io.spawn(Class::Foreground, async move {
            let answers = Pace::new(&shard.io).map(&parts, |part| answer(&shard, part)).await;
            reply.send(all(answers));
        });
    }

    /// Whoever waited for news under that token no longer does.
    pub(super) fn cancel(&self, asker: purgatory::Asker) {
        if !planted!(WaiterOutlivesFetch) {
            self.purgatory.cancel(asker);
        }
    }

    /// Requests that wait here.
    pub(super) fn waiting(&self) -> usize {
        self.purgatory.waiting()
    }
}

/// A shard's logs, for its housekeeping.
fn logs(partitions: &BTreeMap<PartitionId, Partition>) -> Vec<SharedLog> {
    partitions.values().map(|partition| partition.log.clone()).collect()
}
