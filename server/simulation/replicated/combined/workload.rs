//! The state that the clients of one cluster share, and the requests that several of them send.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use engine_runtime::io::{Class, Io};
use engine_storage::shard::message::PartitionId;
use wire::protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use wire::record::{BatchView, Scratch};

use super::features::Feature;
use super::history::{History, RecordId};
use super::relaxed::RelaxedChecker;
use super::topics::{ARCHIVE, Layout, QUEUE};
use super::{consumers, disk_limit, operator, producers, registries, share_consumer};
use crate::cluster::Cluster;
use crate::connection::ConnectionLost;
use crate::replicated::load::Clients;
use crate::replicated::router::PartitionView;
use crate::replicated::schemas::Ledger;
use crate::replicated::{Router, ms, operations};

// The special timestamps of ListOffsets.
pub(super) const LATEST: i64 = -1;
pub(super) const EARLIEST: i64 = -2;
pub(super) const EARLIEST_LOCAL: i64 = -4;

/// The stages of a cluster's run, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// The cluster is restored, and the topics are created.
    Setup,
    /// All clients work while the nemesis injects faults.
    Faults,
    /// The faults have stopped. The operator lets all operations end, and the other clients continue.
    Calm,
    /// The producers end their work.
    Stopping,
    /// The consumers read up to [`Workload::end_offsets`].
    Draining,
}

/// A partition as a client's metadata describes it.
#[derive(Debug, Clone)]
pub(super) struct Target {
    /// The id in the history. For a copy, it is that of the source's partition.
    pub id: PartitionId,
    pub topic: String,
    pub view: PartitionView,
}

pub(super) struct Workload {
    cluster: Weak<Cluster>,
    io: Io,
    pub clients: Rc<Clients>,
    pub layout: Rc<Layout>,
    pub history: Rc<RefCell<History>>,
    pub relaxed: Rc<RelaxedChecker>,
    pub schemas: Rc<RefCell<Ledger>>,
    /// The number of clusters that were lost before this one.
    pub generation: u64,
    /// The true time at the start of this cluster, in milliseconds since the Unix epoch.
    origin_ms: i64,
    pub phase: Cell<Phase>,
    /// True while the cluster's topics are copies, which the history knows by the ids of their sources.
    pub is_mirror: Cell<bool>,
    /// True once the operator has begun to make the topics read-only.
    pub is_fenced: Cell<bool>,
    /// The running clients, each with the phase in which it ends and the work that it waits for.
    running: RefCell<BTreeMap<&'static str, (Phase, String)>>,
    /// The end offsets after the producers have stopped.
    pub end_offsets: RefCell<BTreeMap<PartitionId, i64>>,
    /// The last offsets that the members of the groups have committed before they stopped.
    pub committed: RefCell<BTreeMap<(&'static str, PartitionId), i64>>,
    /// For each partition, the time of the first request to add it, in milliseconds since the Unix epoch.
    pub added_partitions: RefCell<BTreeMap<PartitionId, i64>>,
    /// For each topic, the replica counts that the operator has requested for any of its partitions.
    pub replica_counts: RefCell<BTreeMap<String, BTreeSet<usize>>>,
    pub operations: operations::History,
}

impl Workload {
    /// Call this before the cluster runs, while its clocks are right.
    pub(super) fn new(
        cluster: &Rc<Cluster>,
        clients: &Rc<Clients>,
        layout: &Rc<Layout>,
        history: &Rc<RefCell<History>>,
        schemas: &Rc<RefCell<Ledger>>,
        generation: u64,
    ) -> Rc<Workload> {
        let io = cluster.world.io(cluster.clients, 0);
        let workload = Rc::new(Workload {
            cluster: Rc::downgrade(cluster),
            origin_ms: io.wall_clock_ms(),
            io,
            clients: clients.clone(),
            layout: layout.clone(),
            history: history.clone(),
            relaxed: RelaxedChecker::start(cluster, history, layout.features.has(Feature::Relaxed)),
            schemas: schemas.clone(),
            generation,
            phase: Cell::new(Phase::Setup),
            is_mirror: Cell::new(false),
            is_fenced: Cell::new(false),
            running: RefCell::default(),
            end_offsets: RefCell::default(),
            committed: RefCell::default(),
            added_partitions: RefCell::default(),
            replica_counts: RefCell::default(),
            operations: Rc::default(),
        });
        if workload.has(Feature::MaxDisk) {
            workload.io.spawn(Class::Foreground, disk_limit::watch(workload.clone(), workload.io.clone()));
        }
        workload
    }

    /// Starts the clients that work while faults are active.
    pub(super) fn start_clients(self: &Rc<Self>) {
        self.spawn("operator", Phase::Calm, operator::operate);
        let workload = Rc::downgrade(self);
        let is_stopping = move || workload.upgrade().is_none_or(|it| it.phase.get() >= Phase::Stopping);
        self.clients.start_subscribers(&self.io, is_stopping);
        for name in ["first producer", "second producer"] {
            self.spawn(name, Phase::Stopping, producers::produce);
        }
        if self.has(Feature::Relaxed) {
            self.spawn("plain producer", Phase::Stopping, producers::produce_plain);
        }
        if self.layout.has_bulk_producer {
            self.spawn("bulk producer", Phase::Calm, producers::produce_bulk);
        }
        if self.has(Feature::Transactions) {
            self.spawn("KIP-890 producer", Phase::Stopping, |it, router| producers::transact(it, router, true));
            self.spawn("transactional producer", Phase::Stopping, |it, router| producers::transact(it, router, false));
        }
        for (name, feature) in consumers::CONSUMERS {
            if feature.is_none_or(|feature| self.has(feature)) {
                self.spawn(name, Phase::Draining, move |it, router| consumers::consume(it, router, name));
            }
        }
        for name in ["first registry", "second registry"].into_iter().filter(|_| self.has(Feature::Schemas)) {
            self.spawn(name, Phase::Stopping, registries::run);
        }
        if self.has(Feature::ShareGroup) {
            self.spawn(share_consumer::GROUP, Phase::Draining, share_consumer::consume);
        }
    }

    /// Starts a client that must end in `last_phase`.
    pub(super) fn spawn<F: Future<Output = ()> + 'static>(
        self: &Rc<Self>,
        name: &'static str,
        last_phase: Phase,
        client: impl FnOnce(Rc<Workload>, Router) -> F,
    ) {
        self.running.borrow_mut().insert(name, (last_phase, String::new()));
        let workload = self.clone();
        let client = client(self.clone(), self.clients.router(self.io.clone(), self.running.borrow().len() as u64));
        self.io.spawn(Class::Foreground, async move {
            client.await;
            workload.running.borrow_mut().remove(name);
        });
    }

    /// Records the work that the client `name` waits for. The text appears in the failure if the client never ends.
    pub(super) fn set_status(&self, name: &str, status: String) {
        self.running.borrow_mut().get_mut(name).expect("the client is running").1 = status;
    }

    /// Describes the clients that must end in the current phase, or returns `None` if they all have.
    pub(super) fn unfinished_clients(&self) -> Option<String> {
        let running = self.running.borrow();
        let unfinished = running.iter().filter(|(_, (last_phase, _))| *last_phase <= self.phase.get());
        unfinished.map(|(name, (_, status))| format!("{name} ({status})")).reduce(|all, next| format!("{all}, {next}"))
    }

    pub(super) fn cluster(&self) -> Rc<Cluster> {
        self.cluster.upgrade().expect("clients run only while their cluster does")
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.layout.features.has(feature)
    }

    /// Records that `feature` has had an effect.
    pub(super) fn note(&self, feature: Feature) {
        self.history.borrow_mut().occurred.insert(feature);
    }

    pub(super) fn has_reached(&self, phase: Phase) -> bool {
        self.phase.get() >= phase
    }

    /// Returns the true time in milliseconds since the Unix epoch, which no clock jump affects.
    pub(super) fn now_ms(&self) -> i64 {
        self.origin_ms + self.io.now().since(Default::default()).as_millis() as i64
    }

    /// Sleeps for a random time below `max_ms`, and sometimes refreshes the metadata.
    pub(super) async fn pause(&self, router: &mut Router, max_ms: u64) {
        self.io.sleep(ms(router.rng.below(max_ms))).await;
        if router.rng.one_in(8) || router.metadata.is_empty() {
            router.refresh().await.ok();
        }
    }

    /// Returns the partitions in the router's metadata, except those of internal and deleted topics and of the
    /// dead-letter queue.
    pub(super) fn all_targets(&self, router: &Router) -> Vec<Target> {
        let mut history = self.history.borrow_mut();
        let listed = router.metadata.iter().filter(|((topic, _), _)| !topic.starts_with('_') && topic != QUEUE);
        let images = || Vec::from_iter(self.cluster().brokers().iter().filter_map(|broker| broker.image()));
        let images = self.is_mirror.get().then(images);
        let targets = listed.filter_map(|((topic, partition), view)| {
            let topic_id = match &images {
                Some(images) => images.iter().find_map(|it| it.mirrors.topics.get(&view.topic_id))?.source_id,
                None => view.topic_id,
            };
            Some(Target {
                id: PartitionId { topic_id, partition: *partition },
                topic: topic.clone(),
                view: view.clone(),
            })
        });
        targets.filter(|target| history.discover(&target.topic, target.id)).collect()
    }

    /// Like [`Workload::all_targets`], without the archive, which only takes up disk space.
    pub(super) fn targets(&self, router: &Router) -> Vec<Target> {
        self.all_targets(router).into_iter().filter(|target| target.topic != ARCHIVE).collect()
    }

    /// Returns the partition `id` as the router's metadata describes it.
    pub(super) fn target(&self, router: &Router, id: PartitionId) -> Result<Target, ConnectionLost> {
        self.all_targets(router).into_iter().find(|target| target.id == id).ok_or(ConnectionLost)
    }

    /// Sends ListOffsets with one of the special timestamps. In a seed with relaxed topics, checks that the latest
    /// offset is above every earlier record that still exists.
    pub(super) async fn list_offset(
        &self,
        router: &mut Router,
        target: &Target,
        timestamp: i64,
    ) -> Result<i64, ConnectionLost> {
        let partition = ListOffsetsPartition {
            partition_index: target.id.partition,
            current_leader_epoch: target.view.epoch,
            timestamp,
        };
        let topics = vec![ListOffsetsTopic { name: target.topic.as_str().into(), partitions: vec![partition] }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        // A deposed leader may not know its successor's records.
        let is_checked = timestamp == LATEST && self.relaxed.is_latest_leader(target.id, target.view.leader);
        let last_record = if is_checked { self.history.borrow().last_record(target.id) } else { None };
        let sent_at = router.io.now();
        let reply = router.request(target.view.leader, request, 8).await?;
        let offset = reply.message::<ListOffsetsResponse<'_>>().topics[0].partitions[0].offset;
        require(offset >= 0)?;
        if let Some(record) = last_record {
            self.relaxed.observe();
            // Such a leader reports its high watermark, which may be below an acknowledged record.
            if !self.relaxed.was_below_min_isr(target.id, sent_at) {
                self.history.borrow().observe_latest_offset(target.id, offset, record);
            }
        }
        Ok(offset)
    }
}

/// Turns a condition into the result of a step that is retried until it succeeds.
pub(super) fn require(condition: bool) -> Result<(), ConnectionLost> {
    condition.then_some(()).ok_or(ConnectionLost)
}

/// Repeats `step` until it succeeds.
pub(super) async fn retry<T>(
    router: &mut Router,
    mut step: impl AsyncFnMut(&mut Router) -> Result<T, ConnectionLost>,
) -> T {
    loop {
        match step(router).await {
            Ok(result) => return result,
            Err(ConnectionLost) => router.back_off().await,
        }
    }
}

/// Returns the offset and id of each record in a batch that is not a control batch.
pub(super) fn record_ids(batch: &BatchView<'_>) -> Vec<(i64, RecordId)> {
    assert!(batch.crc_ok(), "the batch at offset {} is corrupt", batch.base_offset());
    let mut scratch = Scratch::new();
    let mut plain = Vec::new();
    let records = batch.records(&mut scratch, &mut plain, 1 << 20).expect("the batch decodes");
    let records = records.map(|record| record.expect("the record decodes")).map(|record| {
        let id = record.headers().next().and_then(|(_, id)| id?.first_chunk().copied()).expect("a record has an id");
        (batch.base_offset() + i64::from(record.offset_delta), u32::from_be_bytes(id) as RecordId)
    });
    records.collect()
}
