//! Reads the offsets of the source's groups, and stores them once the mirror has caught up with them (M14, M15).

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Error, Result};
use engine_client::error::check;
use engine_coordinator::group::mirrored::MirroredOffsets;
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_coordinator::ids::check_group_id;
use engine_coordinator::pattern::Pattern;
use engine_coordinator::{CoordinatorKind, Reply, Request};
use engine_metadata::MetadataImage;
use engine_metadata::mirrors::Phase;
use engine_runtime::io::{Instant, YieldBudget};
use engine_storage::log::PartitionId;
use engine_storage::shard::message::MirrorProgress;
use wire::protocol::messages::find_coordinator::FindCoordinatorRequest;
use wire::protocol::messages::list_groups::ListGroupsRequest;
use wire::protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};
use wire::protocol::{ApiKey, ErrorCode};

use super::brokers::SourceBrokers;
use super::{Listed, Runner, own_topic};
use crate::mirror::Mirroring;
use crate::mirror::api::MAX_LISTED;
use crate::mirror::memory::Charge;
use crate::mirror::source::{Address, SourceConnection, describe};
use crate::node::coordinators;

/// The versions of OffsetFetch that have several groups and name the topics.
const BATCHED_VERSIONS: std::ops::RangeInclusive<i16> = 8..=9;
/// The last version of FindCoordinator with a single key.
const MAX_SINGLE_KEY_VERSION: i16 = 3;
const MAX_GROUPS_PER_REQUEST: usize = 50;
/// The memory of a group or a topic in a map, besides its name, and of one offset, besides its metadata, in bytes.
const ENTRY_BYTES: usize = 100;
const OFFSET_BYTES: usize = 64;
/// The most bytes of offsets in one request to a local coordinator, and the most such requests in flight.
const MAX_STORED_BYTES: usize = 32 << 10;
const MAX_REQUESTS_IN_FLIGHT: usize = 32;
const STORE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the coordinators may refuse a round's offsets before newer ones are read.
const MAX_STORE_DELAY: Duration = Duration::from_secs(15);
/// Stands for an offset that the source has deleted, or that has expired there.
const REMOVED: i64 = -1;

/// The partition index, the offset or [`REMOVED`], and the metadata.
type Offset = (i32, i64, String);

/// The committed offsets of the source, by group and topic.
pub(super) struct SourceOffsets {
    groups: BTreeMap<String, BTreeMap<String, Vec<Offset>>>,
    /// False if the offsets of some groups could not be read.
    pub is_complete: bool,
    charge: Charge,
}

impl SourceOffsets {
    pub(super) fn new(mirroring: &Mirroring) -> SourceOffsets {
        SourceOffsets { groups: BTreeMap::new(), is_complete: true, charge: mirroring.memory.empty_state() }
    }

    /// Returns the topics with offsets, once for each group.
    pub(super) fn topics(&self) -> impl Iterator<Item = &str> {
        self.groups.values().flat_map(BTreeMap::keys).map(String::as_str)
    }
}

/// Adds the offsets of responses to [`SourceOffsets`].
struct Collector<'a> {
    mirroring: &'a Mirroring,
    offsets: SourceOffsets,
    selects: &'a mut dyn FnMut(&str) -> bool,
    /// The first failure. The other groups are still read.
    failure: Option<Error>,
    /// True if the offsets have exceeded their memory.
    is_full: bool,
}

impl Collector<'_> {
    /// `partitions` has the index, the offset, the metadata and the error code of each.
    fn add<'r>(
        &mut self,
        group: &str,
        topic: &str,
        partitions: impl Iterator<Item = (i32, i64, Option<&'r str>, i16)>,
    ) -> Result<()> {
        if !(self.selects)(topic) {
            return Ok(());
        }
        let mut offsets = Vec::new();
        for (partition, offset, metadata, error) in partitions {
            if self.is_readable(group, error) && offset >= 0 {
                let metadata = metadata.unwrap_or_default();
                self.grow(OFFSET_BYTES + metadata.len())?;
                offsets.push((partition, offset, metadata.to_owned()));
            }
        }
        if !offsets.is_empty() {
            self.grow(2 * ENTRY_BYTES + group.len() + topic.len())?;
            self.offsets.groups.entry(group.to_owned()).or_default().insert(topic.to_owned(), offsets);
        }
        Ok(())
    }

    fn grow(&mut self, bytes: usize) -> Result<()> {
        let grown = self.mirroring.memory.grow(&mut self.offsets.charge, bytes, "group offsets");
        grown.inspect_err(|_| self.is_full = true)
    }

    /// Returns false, and notes the failure, if `code` is an error for a group that exists.
    fn is_readable(&mut self, group: &str, code: i16) -> bool {
        let error = check(code).err().filter(|_| code != ErrorCode::GroupIdNotFound.code());
        let is_readable = error.is_none();
        if let Some(error) = error.filter(|_| self.failure.is_none()) {
            self.failure = Some(error.context(format!("cannot read the source's offsets of the group {group:.100}")));
        }
        is_readable
    }

    /// Reads the offsets of `groups` from their coordinator.
    async fn fetch(&mut self, connection: &mut SourceConnection, groups: &[&str]) -> Result<()> {
        let is_batched = connection.version(ApiKey::OffsetFetch)? >= *BATCHED_VERSIONS.start();
        for chunk in groups.chunks(if is_batched { MAX_GROUPS_PER_REQUEST } else { 1 }) {
            let entry = |id: &&str| OffsetFetchRequestGroup {
                group_id: (*id).to_owned().into(),
                topics: None,
                ..Default::default()
            };
            let groups = chunk.iter().map(entry).collect();
            let request = OffsetFetchRequest { group_id: chunk[0].into(), topics: None, groups, ..Default::default() };
            let read = connection.call(&request, *BATCHED_VERSIONS.end(), |response| {
                if !self.is_readable(chunk[0], response.error_code) {
                    return Ok(());
                }
                for topic in &response.topics {
                    let all = topic.partitions.iter();
                    let all =
                        all.map(|it| (it.partition_index, it.committed_offset, it.metadata.as_deref(), it.error_code));
                    self.add(chunk[0], &topic.name, all)?;
                }
                for id in chunk.iter().filter(|_| is_batched) {
                    let group = response.groups.iter().find(|group| group.group_id == *id);
                    let group = group.context("the response leaves out a group")?;
                    let is_readable = self.is_readable(id, group.error_code);
                    for topic in group.topics.iter().filter(|_| is_readable) {
                        let all = topic.partitions.iter();
                        let all = all
                            .map(|it| (it.partition_index, it.committed_offset, it.metadata.as_deref(), it.error_code));
                        self.add(id, &topic.name, all)?;
                    }
                }
                Ok(())
            });
            read.await?;
        }
        Ok(())
    }
}

/// The index of each partition with an offset, and whether that is [`REMOVED`], by group and topic.
type KnownOffsets = BTreeMap<String, BTreeMap<String, Vec<(i32, bool)>>>;

#[derive(Default)]
pub(super) struct GroupReader {
    /// The offsets of the last complete reading, with their memory. While a group's coordinator moves, no broker lists
    /// it. Only that coordinator can therefore show that an offset is gone.
    known: Option<(KnownOffsets, Charge)>,
    /// The round that will store that reading.
    round: (u32, u32),
    /// The selected groups that the last reading has left out.
    skipped: SkippedGroups,
    /// The first failure of the last reading, if it has read the other groups.
    failure: Option<Error>,
}

#[derive(Default)]
struct SkippedGroups {
    has_long_id: bool,
    share_groups: Listed,
}

impl GroupReader {
    /// Returns the clauses about the selected groups that are not copied.
    pub(super) fn problems(&self) -> impl Iterator<Item = String> {
        let problem = "a group of the source is not copied, because its id has more than 2,048 bytes; give the group a \
                       shorter id, or remove it from --groups";
        self.failure.iter().map(describe).chain(self.skipped.has_long_id.then(|| problem.to_owned()))
    }

    /// Returns the selected share groups.
    pub(super) fn share_groups(&self) -> &Listed {
        &self.skipped.share_groups
    }

    /// Forgets the removals if the round `completed` has stored them. `round` is about to read the offsets.
    pub(super) fn begin_round(&mut self, round: (u32, u32), completed: Option<(u32, u32)>) {
        let previous = std::mem::replace(&mut self.round, round);
        let Some((known, _)) = self.known.as_mut().filter(|_| completed == Some(previous)) else { return };
        known.retain(|_, topics| {
            topics.values_mut().for_each(|partitions| partitions.retain(|(_, is_removed)| !is_removed));
            topics.retain(|_, partitions| !partitions.is_empty());
            !topics.is_empty()
        });
    }

    /// Adds the known offsets that a new reading does not have as removed, and makes that reading the known one.
    async fn compare(&mut self, mirroring: &Mirroring, offsets: &mut SourceOffsets) -> Result<()> {
        let yield_budget = YieldBudget::new(mirroring.io());
        for (group, topics) in self.known.iter().flat_map(|(known, _)| known) {
            for (topic, partitions) in topics {
                yield_budget.spend(1 + partitions.len() / 16).await;
                let found = offsets.groups.get(group).and_then(|topics| topics.get(topic));
                let found = BTreeSet::from_iter(found.into_iter().flatten().map(|(partition, ..)| *partition));
                let removed = partitions.iter().filter(|(partition, _)| !found.contains(partition));
                let removed = Vec::from_iter(removed.map(|(partition, _)| (*partition, REMOVED, String::new())));
                if !removed.is_empty() {
                    let bytes = 2 * ENTRY_BYTES + group.len() + topic.len() + removed.len() * OFFSET_BYTES;
                    // Without the memory, the next reading has no removals and may fit.
                    if let Err(error) = mirroring.memory.grow(&mut offsets.charge, bytes, "group offsets") {
                        self.known = None;
                        return Err(error);
                    }
                    offsets.groups.entry(group.clone()).or_default().entry(topic.clone()).or_default().extend(removed);
                }
            }
        }
        self.known = None;
        let mut known = KnownOffsets::new();
        let mut charge = mirroring.memory.empty_state();
        for (group, topics) in &offsets.groups {
            for (topic, all) in topics {
                yield_budget.spend(1 + all.len() / 16).await;
                let bytes = 2 * ENTRY_BYTES + group.len() + topic.len() + all.len() * size_of::<(i32, bool)>();
                mirroring.memory.grow(&mut charge, bytes, "group offsets")?;
                let partitions = all.iter().map(|(partition, offset, _)| (*partition, *offset == REMOVED)).collect();
                known.entry(group.clone()).or_default().insert(topic.clone(), partitions);
            }
        }
        self.known = Some((known, charge));
        Ok(())
    }

    /// Reads the offsets of the groups that match `pattern`, in the topics that `selects` accepts. A broker or a group
    /// that fails leaves the result incomplete, and without removals.
    ///
    /// # Errors
    /// If the offsets do not fit into the memory.
    pub(super) async fn read(
        &mut self,
        mirroring: &Mirroring,
        brokers: &mut SourceBrokers,
        pattern: &mut Pattern,
        selects: &mut dyn FnMut(&str) -> bool,
    ) -> Result<SourceOffsets> {
        let offsets = SourceOffsets::new(mirroring);
        let mut collector = Collector { mirroring, offsets, selects, failure: None, is_full: false };
        let mut unlisted =
            BTreeSet::from_iter(self.known.iter().flat_map(|(known, _)| known.keys()).map(String::as_str));
        let mut skipped = SkippedGroups::default();
        self.failure = None;
        for address in brokers.addresses() {
            let read = brokers.call(Some(&address), async |connection| {
                let (groups, _charge) = list_groups(mirroring, connection, pattern, &mut skipped).await?;
                groups.iter().for_each(|group| _ = unlisted.remove(group.as_str()));
                collector.fetch(connection, &Vec::from_iter(groups.iter().map(String::as_str))).await
            });
            match read
                .await
                .with_context(|| format!("cannot read the group offsets of the source's broker at {address}"))
            {
                Err(error) if collector.is_full => return Err(error),
                read => collector.failure = collector.failure.or(read.err()),
            }
        }
        while let Some(group) = unlisted.pop_first().filter(|_| collector.failure.is_none()) {
            let read = async {
                let address = brokers.call(None, async |connection| find_coordinator(connection, group).await).await?;
                brokers.call(Some(&address), async |connection| collector.fetch(connection, &[group]).await).await
            };
            match read.await.with_context(|| format!("cannot read the source's offsets of the group {group:.100}")) {
                Err(error) if collector.is_full => return Err(error),
                read => collector.failure = collector.failure.or(read.err()),
            }
        }
        collector.offsets.is_complete = collector.failure.is_none();
        if collector.offsets.is_complete {
            self.compare(mirroring, &mut collector.offsets).await?;
        }
        self.skipped = skipped;
        self.failure = collector.failure;
        Ok(collector.offsets)
    }
}

async fn list_groups(
    mirroring: &Mirroring,
    connection: &mut SourceConnection,
    pattern: &mut Pattern,
    skipped: &mut SkippedGroups,
) -> Result<(BTreeSet<String>, Charge)> {
    let request = ListGroupsRequest::default();
    let read = connection.call(&request, i16::MAX, |response| {
        check(response.error_code)?;
        let mut groups = BTreeSet::new();
        let mut charge = mirroring.memory.empty_state();
        for group in &response.groups {
            let id = &*group.group_id;
            if check_group_id(id).is_err() {
                skipped.has_long_id = skipped.has_long_id || pattern.is_match(id) != Ok(false);
            } else if pattern.is_match(id) != Ok(true) {
                continue;
            } else if group.protocol_type == "share" || group.group_type == "share" {
                skipped.share_groups.add(|| format!("{id:.100}").replace(char::is_control, " "));
            } else {
                mirroring.memory.grow(&mut charge, ENTRY_BYTES + id.len(), "groups")?;
                groups.insert(id.to_owned());
            }
        }
        Ok((groups, charge))
    });
    read.await
}

async fn find_coordinator(connection: &mut SourceConnection, group: &str) -> Result<Address> {
    let request = FindCoordinatorRequest { key: group.into(), ..Default::default() };
    let found = connection.call(&request, MAX_SINGLE_KEY_VERSION, |response| {
        check(response.error_code)?;
        Address::new(&response.host, response.port)
    });
    found.await
}

/// A round whose offsets wait for the mirror.
pub(super) struct PendingRound {
    /// The term and the number.
    pub round: (u32, u32),
    pub began: Instant,
    pub offsets: SourceOffsets,
    /// The source's high watermarks after the offsets were read.
    pub ends: BTreeMap<PartitionId, i64>,
    /// The source's log start offsets above 0, before the offsets were read.
    pub starts: Rc<BTreeMap<PartitionId, i64>>,
    /// When the coordinators first refused the offsets.
    pub refused_at: OnceCell<Instant>,
}

/// A round whose offsets have been stored.
#[derive(Clone)]
pub(super) struct CompletedRound {
    pub round: (u32, u32),
    pub began: Instant,
    pub groups: usize,
    pub groups_in_use: usize,
    pub some_groups_in_use: Vec<String>,
}

/// The reason why a pending round is not complete.
pub(super) enum Waiting {
    Nothing,
    /// These partitions have not reached the round's high watermarks.
    Partitions(Vec<PartitionId>),
    /// The local coordinators have not stored the offsets. Holds a clause.
    Store(String),
}

/// Stores the offsets of the pending round if the last stable offset of every partition has reached its high watermark.
pub(super) async fn store_when_reached(
    runner: &Runner,
    image: &MetadataImage,
    progress: &BTreeMap<PartitionId, MirrorProgress>,
) -> Waiting {
    let Some(pending) = runner.findings.borrow().pending.clone() else { return Waiting::Nothing };
    let take_pending = || runner.findings.borrow_mut().pending.take_if(|it| Rc::ptr_eq(it, &pending)).is_some();
    let mut blocking = Vec::new();
    for (id, end) in &pending.ends {
        let Some(topic) = image.mirrors.topics.get(&id.topic_id) else {
            // The round that creates the topic again must wait for it.
            take_pending();
            return Waiting::Nothing;
        };
        let mut is_stopped = image.mirrors.position(*id).stop.is_some();
        if planted!(MirrorTrustsDamagedSource) {
            is_stopped = false;
        }
        let has_reached = match topic.phase {
            Phase::Sealed { is_failover: true, at_ms, .. } => {
                // The lost records may be the output for these offsets. A later round does not have this topic's.
                let io = runner.mirroring.io();
                let began_ms = io.wall_clock_ms() - io.now().since(pending.began).as_millis() as i64;
                if began_ms <= at_ms {
                    take_pending();
                    return Waiting::Nothing;
                }
                true
            }
            Phase::Sealed { .. } => image.mirrors.seal(*id).is_none_or(|seal| seal.is_some_and(|it| it.cut.is_some())),
            _ if runner.findings.borrow().released.contains(&id.topic_id) => true,
            _ if is_stopped => false,
            _ => progress.get(id).filter(|it| !it.is_sealed).is_some_and(|it| {
                if planted!(MirrorOffsetsAtHighWatermark) {
                    return *end <= it.committed_end;
                }
                *end <= it.stable_end
            }),
        };
        blocking.extend((!has_reached).then_some(*id));
    }
    if !blocking.is_empty() {
        return Waiting::Partitions(blocking);
    }
    match store(runner, image, &pending).await {
        Ok(completed) => {
            take_pending();
            if pending.offsets.is_complete {
                let mut findings = runner.findings.borrow_mut();
                findings.offsets_round = findings.offsets_round.max(completed.round);
                findings.completed = Some(completed);
                findings.released_starts = pending.starts.clone();
            }
            Waiting::Nothing
        }
        Err((error, problem)) => {
            // The source's next offsets may be smaller or fewer.
            let now = runner.mirroring.io().now();
            let has_waited = now.since(*pending.refused_at.get_or_init(|| now)) >= MAX_STORE_DELAY;
            if error == ErrorCode::InvalidCommitOffsetSize || has_waited {
                take_pending();
            }
            Waiting::Store(problem)
        }
    }
}

/// Returns the requests that store one group's offsets in one topic. No offset is ahead of the copy.
fn requests(
    runner: &Runner,
    image: &MetadataImage,
    pending: &PendingRound,
    (group, topic): (&str, &str),
    offsets: &[Offset],
) -> Vec<MirroredOffsets> {
    let own = own_topic(image, &runner.name, topic).filter(|(id, _)| !runner.findings.borrow().released.contains(id));
    let own = own.filter(|(_, it)| !matches!(it.phase, Phase::Sealed { is_failover: true, .. }));
    let Some((topic_id, mirrored)) = own else { return Vec::new() };
    let (term, round) = pending.round;
    let mut requests: Vec<MirroredOffsets> = Vec::new();
    let mut bytes = MAX_STORED_BYTES;
    // After a promotion, the operator may clean up the source before every group has moved.
    for (partition, offset, metadata) in offsets.iter().filter(|it| it.1 != REMOVED || !mirrored.phase.is_sealed()) {
        let id = PartitionId { topic_id, partition: *partition };
        let Some((end, seal)) = pending.ends.get(&id).zip(image.mirrors.seal(id)) else { continue };
        let max = seal.and_then(|seal| seal.cut).map_or(*end, |cut| cut.offset.min(*end));
        if bytes >= MAX_STORED_BYTES {
            bytes = 0;
            requests.push(MirroredOffsets {
                group: group.to_owned(),
                topic: topic.to_owned(),
                topic_id,
                since_ms: mirrored.since_ms,
                term,
                round,
                offsets: Vec::new(),
            });
        }
        bytes += OFFSET_BYTES + group.len() + topic.len() + metadata.len();
        let request = requests.last_mut().expect("a request has been added");
        request.offsets.push((*partition, max.min(*offset), metadata.clone()));
    }
    requests
}

async fn store(
    runner: &Runner,
    image: &MetadataImage,
    pending: &PendingRound,
) -> Result<CompletedRound, (ErrorCode, String)> {
    let core = &runner.mirroring.core;
    let io = core.io();
    let groups = &pending.offsets.groups;
    if !groups.is_empty() {
        // After a failure, the groups have no coordinator.
        coordinators::ensure_topic(core, CoordinatorKind::Group).await.ok();
    }
    let yield_budget = YieldBudget::new(io);
    let mut all = groups.iter().flat_map(|(group, topics)| {
        let of_topic =
            move |(topic, offsets): (&String, &Vec<Offset>)| requests(runner, image, pending, (group, topic), offsets);
        topics.iter().flat_map(of_topic).map(move |request| (group, request))
    });
    let mut in_use = BTreeSet::new();
    let mut failure = None;
    loop {
        let send = |(group, offsets): (&'_ String, MirroredOffsets)| {
            let request = Request::Group(GroupRequest::MirrorOffsets(Box::new(offsets)));
            (group.clone(), coordinators::call_any_broker(core, CoordinatorKind::Group, group, request))
        };
        let sent = Vec::from_iter(all.by_ref().take(MAX_REQUESTS_IN_FLIGHT).map(send));
        if sent.is_empty() {
            break;
        }
        yield_budget.spend(sent.len()).await;
        let until = io.now() + STORE_TIMEOUT;
        for (group, reply) in sent {
            let reply = io.timeout_at(until, reply).await.unwrap_or(Reply::Rejected(ErrorCode::RequestTimedOut));
            let error = match reply {
                Reply::Group(GroupReply::MirrorOffsets { is_in_use }) => {
                    in_use.extend(is_in_use.then_some(group));
                    continue;
                }
                Reply::Rejected(error) => error,
                _ => ErrorCode::CoordinatorNotAvailable,
            };
            let remedy = match error {
                ErrorCode::CoordinatorLoadInProgress => "; if this lasts, the coordinator needs more --memory",
                _ => "",
            };
            let problem = format!("cannot store the offsets of the group {group:.100} ({}){remedy}", error.name());
            let first = failure.get_or_insert((error, problem.replace(char::is_control, " ")));
            if error == ErrorCode::RequestTimedOut {
                return Err(first.clone());
            }
        }
    }
    let completed = CompletedRound {
        round: pending.round,
        began: pending.began,
        groups: groups.values().filter(|topics| topics.values().flatten().any(|it| it.1 != REMOVED)).count(),
        groups_in_use: in_use.len(),
        some_groups_in_use: in_use.into_iter().take(MAX_LISTED).collect(),
    };
    failure.map_or(Ok(completed), Err)
}
