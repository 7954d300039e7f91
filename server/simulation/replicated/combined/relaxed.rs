//! The checker's rule for relaxed topics: which acknowledged records a crash may lose.
//!
//! A record is lost when a replica begins to lead without it. The checker sees that moment in the replicas' logs, and
//! lets [`excuse`] judge the loss. The [`History`] then forgets the record, and checks that no client could see it. Every
//! other check stays as strict as it is for a flushed topic, so a record that vanishes in another way fails the seed.
//!
//! A client must call [`RelaxedChecker::observe`] before it reports a response to the history, because the response may
//! come from a new leader that assigns a lost offset again.

mod excuse;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_runtime::io::sim::NodeId;
use engine_runtime::io::{Class, Instant};
use engine_storage::shard::message::PartitionId;
use engine_storage::shard::partition::probe::ReplicaProbe;

pub(super) use self::excuse::Origin;
use self::excuse::{Acknowledgement, Crash, Evidence, Metadata, ReplicaEnd, WINDOW};
use super::features::Feature;
use super::history::{History, RecordId};
use super::topics::RELAXED;
use crate::cluster::Cluster;

const EXCUSED_LOSS: &str = "seeds with an excused loss";
const REPLICATED_LOSS: &str = "seeds with an excused loss on several replicas";
const MARKED_ELECTION: &str = "seeds with an election of a marked replica";
const FULL_WINDOW: &str = "seeds with a full window";
/// The situations that many seeds must reach, by their names in a seed's tally.
pub(crate) const SITUATIONS: [&str; 4] = [EXCUSED_LOSS, REPLICATED_LOSS, MARKED_ELECTION, FULL_WINDOW];

/// How often the checker looks at the brokers while no client gets a response.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// The time in which one process leads a partition without an interruption.
struct Leadership {
    broker: i32,
    epoch: i32,
    /// The log end offset at the beginning.
    first_offset: i64,
    /// True once the process has ended. A single node leads the same epoch again.
    has_exited: bool,
}

#[derive(Default)]
struct Partition {
    leaderships: Vec<Leadership>,
    /// The acknowledged batches outside transactions, by last offset.
    acknowledged: BTreeMap<i64, Acknowledgement>,
    evidence: Evidence,
    /// When a leader was last seen below the minimum ISR size.
    below_min_isr_at: Option<Instant>,
}

/// A replica of a running broker.
struct Sample {
    broker: i32,
    /// The offset of the metadata that the replica's shard has applied.
    image_offset: i64,
    probe: ReplicaProbe,
}

#[derive(Default)]
struct State {
    partitions: BTreeMap<PartitionId, Partition>,
    /// The replicas at the last observation.
    samples: Vec<Sample>,
    /// The offsets of the images that the checker has seen.
    images: BTreeSet<i64>,
}

/// One transmission of a batch.
pub(super) struct Attempt {
    id: PartitionId,
    broker: i32,
    origin: Origin,
    /// The number of leaderships that the partition had had.
    leaderships: usize,
    /// True if the broker had a record above its high watermark that was acknowledged more than a window ago.
    is_window_full: bool,
}

/// Watches one cluster. In a seed without relaxed topics, it sees nothing and excuses nothing.
pub(super) struct RelaxedChecker {
    /// Empty in a seed without relaxed topics.
    cluster: Weak<Cluster>,
    history: Rc<RefCell<History>>,
    /// The checker of the cluster that this one mirrors.
    source: OnceCell<Rc<RelaxedChecker>>,
    state: RefCell<State>,
}

impl RelaxedChecker {
    pub(super) fn start(cluster: &Rc<Cluster>, history: &Rc<RefCell<History>>, is_enabled: bool) -> Rc<RelaxedChecker> {
        let checker = Rc::new(RelaxedChecker {
            cluster: if is_enabled { Rc::downgrade(cluster) } else { Weak::new() },
            history: history.clone(),
            source: OnceCell::new(),
            state: RefCell::default(),
        });
        if is_enabled {
            let watcher = checker.clone();
            cluster.world.watch_exits(move |node, crash| watcher.observe_exit(node, crash.is_some()));
            let io = cluster.world.io(cluster.clients, 0);
            let sampler = checker.clone();
            io.clone().spawn(Class::Foreground, async move {
                loop {
                    io.sleep(SAMPLE_INTERVAL).await;
                    sampler.observe();
                }
            });
        }
        checker
    }

    /// Makes every observation include the cluster of `source`, whose records this cluster's clients read.
    pub(super) fn set_source(&self, source: &Rc<RelaxedChecker>) {
        self.source.get_or_init(|| source.clone());
    }

    /// Looks at the running brokers, and judges the losses of each new leader.
    pub(super) fn observe(&self) {
        self.source.get().into_iter().for_each(|source| source.observe());
        let Some(cluster) = self.cluster.upgrade() else { return };
        let state = &mut *self.state.borrow_mut();
        state.samples.clear();
        for broker in cluster.brokers() {
            for (image, probes) in broker.probe_shards() {
                state.add_image(&image);
                let sample = |probe| Sample { broker: broker.node_id, image_offset: image.offset, probe };
                state.samples.extend(probes.into_iter().map(sample));
            }
        }
        for Sample { probe, .. } in state.samples.iter().filter(|sample| sample.probe.is_below_min_isr) {
            state.partitions.entry(probe.id).or_default().below_min_isr_at = Some(cluster.world.now());
        }
        while let Some((id, leadership)) = state.next_leadership() {
            self.observe_election(&cluster, state, id, leadership);
        }
    }

    /// Returns true if a leader of the partition may have been below the minimum ISR size at some time from `since` on.
    pub(super) fn was_below_min_isr(&self, id: PartitionId, since: Instant) -> bool {
        let seen_at = self.state.borrow().partitions.get(&id).and_then(|it| it.below_min_isr_at);
        seen_at.is_some_and(|seen_at| seen_at + SAMPLE_INTERVAL >= since)
    }

    fn observe_election(&self, cluster: &Cluster, state: &mut State, id: PartitionId, leadership: Leadership) {
        let Leadership { broker, epoch, first_offset, .. } = leadership;
        let partition = state.partitions.entry(id).or_default();
        partition.leaderships.push(leadership);
        let evidence = &mut partition.evidence;
        let mut history = self.history.borrow_mut();
        if evidence.was_marked(broker, epoch) {
            history.tally.insert(MARKED_ELECTION, 1);
        }
        let lost = Vec::from_iter(partition.acknowledged.split_off(&first_offset).into_values());
        if lost.is_empty() {
            return;
        }
        for Sample { broker, probe, .. } in state.samples.iter().filter(|sample| sample.probe.id == id) {
            evidence.ends.insert(*broker, ReplicaEnd { offset: probe.log_end, epoch: probe.last_epoch });
        }
        let replaced = cluster.brokers().iter().filter_map(|it| Some((it.node_id, it.disk_replaced_at.get()?)));
        evidence.replaced_disks = replaced.collect();
        let name = history.name(id);
        tracing::info!(name, broker, epoch, first_offset, ?lost, "a leader is missing acknowledged records");
        if let Err(violation) = evidence.excuse(&lost, broker, epoch) {
            panic!("lost record: broker {broker} leads {name} in epoch {epoch} from {first_offset}, but {violation}");
        }
        for acknowledgement in &lost {
            history.observe_loss(id, acknowledgement.records.clone());
            *history.tally.entry("records lost within the window").or_default() += acknowledgement.records.len() as u64;
        }
        history.tally.insert(EXCUSED_LOSS, 1);
        if evidence.has_followers(lost[0].origin) {
            history.tally.insert(REPLICATED_LOSS, 1);
        }
    }

    /// Notes the writes that the process on `node` has not completed, just before that process ends.
    fn observe_exit(&self, node: NodeId, is_crash: bool) {
        let Some(cluster) = self.cluster.upgrade() else { return };
        let Some(broker) = cluster.brokers().iter().find(|it| it.broker == node).map(|it| it.node_id) else { return };
        self.observe();
        let state = &mut *self.state.borrow_mut();
        for Sample { probe, .. } in state.samples.iter().filter(|sample| sample.broker == broker) {
            let partition = state.partitions.entry(probe.id).or_default();
            partition.leaderships.iter_mut().for_each(|it| it.has_exited |= it.broker == broker);
            partition.evidence.ends.insert(broker, ReplicaEnd { offset: probe.durable_end, epoch: probe.last_epoch });
            let unflushed = probe.durable_end..probe.log_end;
            if is_crash && !unflushed.is_empty() {
                partition.evidence.crashes.push(Crash { broker, time: cluster.world.now(), unflushed });
            }
        }
    }

    fn now(&self) -> Instant {
        self.cluster.upgrade().map_or(Instant::default(), |cluster| cluster.world.now())
    }

    /// Returns the origin of a batch that is about to be sent for the first time.
    pub(super) fn origin(&self, id: PartitionId) -> Origin {
        let state = self.state.borrow();
        let applied = state.samples.iter().filter(|sample| sample.probe.id == id).map(|sample| sample.image_offset);
        Origin { time: self.now(), image_offset: applied.min().or(state.images.last().copied()).unwrap_or(0) }
    }

    /// Notes that a batch is about to be sent to `broker`.
    pub(super) fn attempt(&self, id: PartitionId, broker: i32, origin: Origin) -> Attempt {
        self.observe();
        let state = self.state.borrow();
        let partition = state.partitions.get(&id);
        let oldest = partition.zip(state.high_watermark(id, broker));
        let oldest =
            oldest.and_then(|(partition, high_watermark)| partition.acknowledged.range(high_watermark..).next());
        Attempt {
            id,
            broker,
            origin,
            leaderships: partition.map_or(0, |partition| partition.leaderships.len()),
            is_window_full: oldest.is_some_and(|(_, oldest)| origin.time.since(oldest.time) > WINDOW),
        }
    }

    /// Notes the acknowledgement of a batch outside a transaction. Returns false if the response says nothing about the
    /// log, because it may have been on its way while the batch was lost.
    pub(super) fn acknowledge(
        &self,
        attempt: Attempt,
        base_offset: i64,
        records: Range<RecordId>,
        bytes: usize,
    ) -> bool {
        let Attempt { id, broker, origin, .. } = attempt;
        let state = &mut *self.state.borrow_mut();
        let high_watermark = state.high_watermark(id, broker);
        let Some(partition) = state.partitions.get_mut(&id) else { return true };
        let last_offset = base_offset + records.len() as i64 - 1;
        let since_attempt = partition.leaderships.iter().skip(attempt.leaderships.saturating_sub(1));
        let mut successors = since_attempt.skip_while(|leadership| leadership.broker != broker).skip(1);
        let is_relaxed = partition.evidence.may_be_relaxed(origin);
        if is_relaxed && successors.any(|successor| successor.first_offset <= last_offset) {
            return false;
        }
        let is_same_leader = partition.leaderships.len() == attempt.leaderships
            && partition.leaderships.last().is_some_and(|it| it.broker == broker && !it.has_exited);
        let mut history = self.history.borrow_mut();
        if is_relaxed && is_same_leader && high_watermark.is_some_and(|it| it <= last_offset) {
            history.occurred.insert(Feature::Relaxed);
        }
        if is_relaxed && is_same_leader && attempt.is_window_full {
            history.tally.insert(FULL_WINDOW, 1);
        }
        partition
            .acknowledged
            .insert(last_offset, Acknowledgement { records, last_offset, bytes, origin, time: self.now() });
        true
    }

    /// Returns true if no other broker has begun to lead the partition after `broker`.
    pub(super) fn is_latest_leader(&self, id: PartitionId, broker: i32) -> bool {
        self.observe();
        let state = self.state.borrow();
        state.partitions.get(&id).and_then(|it| it.leaderships.last()).is_some_and(|it| it.broker == broker)
    }
}

impl State {
    fn add_image(&mut self, image: &MetadataImage) {
        if !self.images.insert(image.offset) {
            return;
        }
        for topic in image.topics.values().filter(|topic| !topic.name.starts_with("__")) {
            for (partition, state) in (0..).zip(topic.partitions.iter()) {
                let pointer = image.remote.pointer(topic.id, partition);
                let metadata = Metadata {
                    leader_epoch: state.leader_epoch,
                    partition_epoch: state.partition_epoch,
                    replicas: state.replicas.clone(),
                    electable: [&state.isr[..], &state.elr[..]].concat(),
                    marked: state.marks.iter().map(|(broker, _)| *broker).collect(),
                    min_isr: state.effective_min_isr(image.min_insync_replicas(topic)),
                    is_relaxed: topic.configs.get(RELAXED.0).is_some_and(|value| value == RELAXED.1),
                    uploaded_end: if pointer.has_records() { pointer.end } else { 0 },
                };
                let partition = self.partitions.entry(PartitionId { topic_id: topic.id, partition }).or_default();
                partition.evidence.metadata.insert(image.offset, metadata);
            }
        }
    }

    /// Returns the earliest sampled leadership that follows the last known one of its partition.
    fn next_leadership(&self) -> Option<(PartitionId, Leadership)> {
        let elected = self.samples.iter().filter_map(|sample| {
            let (epoch, first_offset) = sample.probe.election?;
            let last = self.partitions.get(&sample.probe.id).and_then(|partition| partition.leaderships.last());
            let is_new = last.is_none_or(|last| epoch > last.epoch || epoch == last.epoch && last.has_exited);
            is_new.then_some((
                sample.probe.id,
                Leadership { broker: sample.broker, epoch, first_offset, has_exited: false },
            ))
        });
        elected.min_by_key(|(_, leadership)| leadership.epoch)
    }

    fn high_watermark(&self, id: PartitionId, broker: i32) -> Option<i64> {
        let sample = self.samples.iter().find(|sample| sample.broker == broker && sample.probe.id == id);
        sample.map(|sample| sample.probe.committed_end)
    }
}
