//! One shard's work for one mirror: it finds the source's leader of each partition, and hands the partition to a link.
//!
//! Invariant: a [`CopiedPartition`] belongs to one task at a time, either the copier's or a link's. A partition returns
//! to the copier after every error of the source, and is checked again on its next link (M10).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use engine_client::error::check;
use engine_metadata::mirrors::{Mirror, MirrorSettings, PartitionUpdate, Position, Stop, StopReason};
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant, YieldBudget};
use engine_runtime::memory::Loan;
use engine_storage::log::PartitionId;
use engine_storage::shard::reports::mirrors::{CopyReport, Leadership};
use wire::protocol::{ErrorCode, Uuid};

use super::fetch_size::FetchSize;
use super::link::{Lane, Link};
use super::log_start::StartHold;
use super::partition::PartitionCopy;
use super::source::{Address, Source, SourceConnection, SourceMetadata, TopicMetadata, describe};
use super::{Mirroring, SharedMirror};

/// The memory of one partition in the copier, its link and its fetch session, in bytes.
const PARTITION_BYTES: usize = 900;
/// The delay after a partition's first failure. It doubles up to [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// The number of consecutive failures from which a partition reports its problem.
const FAILURES_BEFORE_REPORT: u32 = 3;
/// How long a topic must be missing on the source before its partitions stop. A broker's metadata can be out of date.
const MISSING_TOPIC_TIMEOUT: Duration = Duration::from_secs(30);

type CancellationFlag = Rc<Cell<bool>>;

/// A partition that the shard must copy.
pub(super) struct Assignment<'a> {
    pub at: Leadership,
    pub topic: &'a str,
    pub source_id: Uuid,
}

/// A partition that the shard copies in one leader epoch.
pub(super) struct CopiedPartition {
    pub at: Leadership,
    pub topic: Rc<str>,
    pub source_id: Uuid,
    pub copy: PartitionCopy,
    pub report: Rc<CopyReport>,
    pub start_hold: StartHold,
    /// Set when the shard must no longer copy the partition in this epoch.
    pub is_cancelled: CancellationFlag,
    /// The log end offset on which the request in flight is based.
    pub asked_end: i64,
    /// The number of attempts since the last success.
    pub failures: u32,
    /// Since when responses have left the partition behind the source.
    pub behind_since: Option<Instant>,
    /// The version of the position that the metadata must have left before the partition continues.
    replaced_version: Option<u32>,
    /// Set until the metadata shows the stop.
    pub stop: Option<Stop>,
    /// Since when every Metadata response has been without the topic, or has had an older state of the partition.
    missing_since: Option<Instant>,
}

impl CopiedPartition {
    /// Asks the controller to replace the position.
    pub(super) fn propose(&mut self, mirroring: &Mirroring, position: Position) {
        self.replaced_version = Some(position.version.wrapping_sub(1));
        mirroring.updates.push(self.at, PartitionUpdate::Position(position));
    }

    /// Returns true while a change of `position`, the current one, is undecided. Nothing may be appended meanwhile.
    pub(super) fn awaits_controller(&mut self, mirroring: &Mirroring, position: &Position) -> bool {
        self.replaced_version.take_if(|version| *version != position.version);
        self.replaced_version.is_some() || mirroring.updates.is_pending(self.at.id)
    }

    /// Makes the time at which the partition was last caught up independent of its link.
    pub(super) fn leave_end(&self) {
        let mut caught_up_at = self.report.caught_up_at.borrow_mut();
        if let Some(shared) = caught_up_at.as_mut().filter(|time| Rc::strong_count(time) > 1) {
            *shared = Rc::new(Cell::new(shared.get()));
        }
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub(super) fn fail(&mut self, problem: Option<&Rc<str>>) -> Duration {
        self.failures = self.failures.saturating_add(1);
        if let Some(problem) = problem.filter(|_| self.failures >= FAILURES_BEFORE_REPORT) {
            self.report.problem.replace(Some(problem.clone()));
        }
        MAX_BACKOFF.min(MIN_BACKOFF * (1 << (self.failures - 1).min(10)))
    }
}

/// The partitions that wait for a link's task.
#[derive(Default)]
pub(super) struct Inbox {
    pub partitions: RefCell<Vec<CopiedPartition>>,
    pub added: Notify,
}

pub(super) struct Copier {
    pub mirroring: Rc<Mirroring>,
    pub source: Source,
    pub shared: Arc<SharedMirror>,
    /// The mirror's `--rate`, in bytes per second.
    pub rate: Cell<Option<u64>>,
    /// True while the metadata shows that the source has another history, which the operator has not accepted (M26).
    pub has_diverged: Cell<bool>,
    pub fetch_size: FetchSize,
    /// Rises whenever partitions are cancelled.
    pub cancellations: Cell<u64>,
    /// The leader epoch and the cancellation flag of each partition.
    assigned: RefCell<BTreeMap<PartitionId, (i32, CancellationFlag)>>,
    /// The partitions without a link, each with the time of its next attempt.
    unrouted: RefCell<Vec<(Instant, CopiedPartition)>>,
    pub links: RefCell<BTreeMap<(Address, Lane), Rc<Inbox>>>,
    changed: Notify,
    is_closed: Cell<bool>,
    memory: RefCell<Loan>,
}

impl Copier {
    pub(super) fn start(mirroring: &Rc<Mirroring>, name: &str, mirror: &Mirror) -> Rc<Copier> {
        let copier = Rc::new(Copier {
            mirroring: mirroring.clone(),
            source: Source::new(mirroring, name, Some(&mirror.source_cluster_id)),
            shared: mirroring.node.of(name),
            rate: Cell::default(),
            has_diverged: Cell::default(),
            fetch_size: FetchSize::default(),
            cancellations: Cell::default(),
            assigned: RefCell::default(),
            unrouted: RefCell::default(),
            links: RefCell::default(),
            changed: Notify::default(),
            is_closed: Cell::default(),
            memory: RefCell::new(mirroring.memory.empty_loan()),
        });
        mirroring.io().spawn(Class::Replication, copier.clone().run());
        copier
    }

    pub(super) fn configure(&self, settings: &MirrorSettings, has_diverged: bool) {
        self.rate.set(settings.rate);
        self.has_diverged.set(has_diverged);
    }

    /// Cancels the partitions that `assignments` does not have in the same epoch, and begins to copy the new ones.
    pub(super) fn assign(&self, assignments: &BTreeMap<PartitionId, Assignment<'_>>) {
        let shard = self.mirroring.core.shard();
        let mut assigned = self.assigned.borrow_mut();
        assigned.retain(|id, (epoch, is_cancelled)| {
            let is_kept = assignments.get(id).is_some_and(|it| it.at.epoch == *epoch);
            if !is_kept {
                is_cancelled.set(true);
                self.cancellations.update(|count| count + 1);
                shard.mirror_reports.close(*id);
            }
            is_kept
        });
        let mut topic: Rc<str> = "".into();
        for (id, it) in assignments {
            let std::collections::btree_map::Entry::Vacant(entry) = assigned.entry(*id) else { continue };
            topic = if *topic == *it.topic { topic } else { it.topic.into() };
            let partition = CopiedPartition {
                at: it.at,
                topic: topic.clone(),
                source_id: it.source_id,
                copy: PartitionCopy::default(),
                report: shard.mirror_reports.open(*id),
                start_hold: StartHold::default(),
                is_cancelled: entry.insert((it.at.epoch, Rc::default())).1.clone(),
                asked_end: 0,
                failures: 0,
                behind_since: None,
                replaced_version: None,
                stop: None,
                missing_since: None,
            };
            self.unrouted.borrow_mut().push((Instant::default(), partition));
        }
        self.memory.borrow_mut().force_resize(assigned.len() * PARTITION_BYTES);
        self.changed.notify();
    }

    /// Ends the copier and its links.
    pub(super) fn close(&self) {
        self.is_closed.set(true);
        self.rate.set(None);
        self.assign(&BTreeMap::new());
    }

    /// Takes a partition back after a failure, or because it must stop.
    pub(super) fn take_back(&self, mut partition: CopiedPartition, problem: Option<&Rc<str>>) {
        partition.leave_end();
        partition.report.checked_epoch.set(None);
        let retry_at = self.mirroring.io().coarse_now() + partition.fail(problem);
        if !self.is_closed.get() {
            self.unrouted.borrow_mut().push((retry_at, partition));
            self.changed.notify();
        }
    }

    /// Gives a partition to the link for the source's broker at `address`, whose leader epoch is `source_epoch`.
    pub(super) fn route(self: &Rc<Copier>, mut partition: CopiedPartition, key: (Address, Lane), source_epoch: i32) {
        partition.leave_end();
        partition.copy.restart(source_epoch);
        let inbox = self.links.borrow_mut().entry(key.clone()).or_insert_with(|| Link::start(self, key)).clone();
        inbox.partitions.borrow_mut().push(partition);
        inbox.added.notify();
    }

    async fn run(self: Rc<Copier>) {
        let io = self.mirroring.io();
        let mut connection = None;
        while !self.is_closed.get() {
            let generation = self.changed.generation();
            // Partitions that fail together stay together.
            let soon = io.now() + MIN_BACKOFF;
            let (due, later): (Vec<_>, Vec<_>) = self.unrouted.take().into_iter().partition(|(at, _)| *at <= soon);
            let next = later.iter().map(|(at, _)| *at).min();
            self.unrouted.replace(later);
            if due.is_empty() {
                connection.take_if(|_| next.is_none());
                let until = next.unwrap_or(soon + Duration::from_hours(1));
                io.timeout_at(until, self.changed.notified_since(generation)).await;
            } else {
                self.find_leaders(due.into_iter().map(|(_, partition)| partition).collect(), &mut connection).await;
            }
            io.sleep(MIN_BACKOFF).await;
        }
    }

    async fn find_leaders(self: &Rc<Copier>, due: Vec<CopiedPartition>, connection: &mut Option<SourceConnection>) {
        let yield_budget = YieldBudget::new(self.mirroring.io());
        let due = due.into_iter().filter(|partition| !partition.is_cancelled.get());
        let (stopping, due): (Vec<_>, Vec<_>) = due.partition(|partition| partition.stop.is_some());
        yield_budget.map(stopping, |partition| self.record_stop(partition)).await;
        if due.is_empty() {
            return;
        }
        let names = BTreeSet::from_iter(due.iter().map(|partition| &*partition.topic));
        let metadata = async {
            let mut open = match connection.take() {
                Some(open) => open,
                None => self.source.bootstrap().await?,
            };
            let metadata = open.metadata(&names).await?;
            // Another broker may know more than one that keeps giving useless answers.
            *connection = due.iter().all(|it| it.failures < FAILURES_BEFORE_REPORT).then_some(open);
            Ok(metadata)
        };
        match metadata.await {
            Ok(metadata) => drop(yield_budget.map(due, |partition| self.route_by(partition, &metadata)).await),
            Err(error) => {
                let problem = describe(&error).into();
                let take_back =
                    |partition| self.take_back(CopiedPartition { missing_since: None, ..partition }, Some(&problem));
                yield_budget.map(due, take_back).await;
            }
        }
    }

    /// Keeps the partition until the metadata shows its stop, which cancels it.
    fn record_stop(&self, mut partition: CopiedPartition) {
        let image = self.mirroring.image();
        let position = image.mirrors.position(partition.at.id);
        if !partition.awaits_controller(&self.mirroring, position) && position.stop.is_none() {
            let version = position.version.wrapping_add(1);
            partition.propose(&self.mirroring, Position { version, stop: partition.stop.clone(), ..position.clone() });
        }
        self.take_back(partition, None);
    }

    /// Returns true if the partition keeps failing, and the source has lost it or the leader epoch of its last batch.
    /// No leader can then answer the check of M10.
    fn is_older_than_copy(&self, source: &TopicMetadata, partition: &CopiedPartition) -> bool {
        if partition.failures < FAILURES_BEFORE_REPORT {
            return false;
        }
        let Some((_, source_epoch)) = source.leaders.get(partition.at.id.partition as usize) else { return true };
        self.mirroring.core.shard().mirrored_log(partition.at).is_ok_and(|log| {
            let epoch = self.mirroring.image().mirrors.position(partition.at.id).last_epoch(log.committed_end, None);
            log.committed_end > 0 && (0..epoch).contains(source_epoch)
        })
    }

    fn route_by(self: &Rc<Copier>, mut partition: CopiedPartition, metadata: &SourceMetadata) {
        let missing = match metadata.topics.get(&*partition.topic) {
            Some(Ok(topic)) if topic.is_topic(partition.source_id) && self.is_older_than_copy(topic, &partition) => {
                (StopReason::Diverged, "the source has lost the partition or its last leader epoch, as after a restore")
            }
            Some(Ok(topic)) if topic.is_topic(partition.source_id) => {
                partition.missing_since = None;
                if planted!(MirrorMatchesTopicByName) {
                    partition.source_id = topic.id;
                }
                let leader = topic.leaders.get(partition.at.id.partition as usize);
                return match leader.and_then(|(id, epoch)| Some((metadata.brokers.get(id)?, *epoch))) {
                    Some((address, epoch)) => self.route(partition, (address.clone(), Lane::Tail), epoch),
                    None => self.take_back(partition, Some(&"the partition has no leader on the source".into())),
                };
            }
            Some(Ok(_)) => (StopReason::TopicRecreated, "the source has another topic of this name"),
            Some(Err(code)) if *code == ErrorCode::UnknownTopicOrPartition.code() => {
                (StopReason::TopicDeleted, "the source no longer has the topic")
            }
            other => {
                let code = other.and_then(|topic| topic.as_ref().err().copied());
                let error = check(code.unwrap_or(ErrorCode::UnknownServerError.code()));
                let error = error.context("the source does not describe the topic").expect_err("the code is an error");
                partition.missing_since = None;
                return self.take_back(partition, Some(&describe(&error).into()));
            }
        };
        let (reason, detail) = missing;
        let now = self.mirroring.io().coarse_now();
        if now.since(*partition.missing_since.get_or_insert(now)) >= MISSING_TOPIC_TIMEOUT {
            partition.stop = Some(Stop { reason, detail: detail.to_owned() });
        }
        self.take_back(partition, Some(&detail.into()));
    }
}
