//! The rounds of one mirror, on the broker that runs them (M13, M14).
//!
//! Two tasks share a [`Runner`]. The *round* reads the source: first its group offsets, then its topics, and then its
//! high watermarks. It leaves the offsets pending. The *monitor* never waits for the source. It asks the local leaders
//! for their progress, stores the pending offsets once all have reached those high watermarks, and publishes the status.

mod acls;
mod brokers;
mod offsets;
mod promotion;
mod status;
mod topics;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use brokers::{Lookup, SourceBrokers};
use engine_client::metadata::{EARLIEST, LATEST};
use engine_control::controller::mirrors::{MirrorChange, Term};
use engine_coordinator::coordinator::pattern::Pattern;
use engine_metadata::metadata::MetadataImage;
use engine_metadata::metadata::mirrors::{Mirror, Phase};
use engine_runtime::io::{Class, Instant};
use engine_storage::log::PartitionId;
use offsets::{CompletedRound, PendingRound};
use promotion::Promotion;
use wire::protocol::{ApiError, Uuid};

use super::admin::{compile, submit_one};
use super::progress::{self, partitions_of};
use super::source::{Source, SourceMetadata, describe};
use super::{Mirroring, SharedMirror, lock};

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The interval of rounds during a promotion, while producers cannot write.
const PROMOTION_ROUND_INTERVAL: Duration = Duration::from_secs(1);
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which both tasks look for a reason to run early.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn refused(error: ApiError) -> anyhow::Error {
    anyhow!("{}", error.message.as_deref().unwrap_or(error.error.name()).trim_end_matches('.'))
}

/// The state that the round leaves for the monitor.
#[derive(Default)]
struct Findings {
    /// The last round that has begun, as (term, number).
    round: (u32, u32),
    /// When the source last listed its topics.
    responded_at: Option<Instant>,
    /// The problems of the last round that has ended.
    problems: Vec<String>,
    /// The source's topics that match but are not copied, each with the reason.
    ignored_topics: BTreeMap<String, Rc<str>>,
    /// The source's last known high watermarks, each with the time of its request.
    source_ends: BTreeMap<PartitionId, (i64, Instant)>,
    /// The last known log start offsets of the partitions that copy, where they are above 0.
    local_starts: BTreeMap<PartitionId, i64>,
    /// The number of the source's ACLs that are left out as fences, and the topics of some of them.
    fences: (usize, Vec<String>),
    pending: Option<Rc<PendingRound>>,
    /// The local topics whose source has been deleted or recreated.
    orphans: BTreeSet<Uuid>,
    completed: Option<CompletedRound>,
    promotion_wait: Option<String>,
}

struct Runner {
    mirroring: Rc<Mirroring>,
    name: String,
    id: Uuid,
    shared: Arc<SharedMirror>,
    started_at: Instant,
    is_ended: Rc<Cell<bool>>,
    findings: RefCell<Findings>,
}

/// Starts the tasks of a mirror. Returns the flag that ends them.
pub(super) fn start(mirroring: &Rc<Mirroring>, name: &str, mirror: &Mirror) -> Rc<Cell<bool>> {
    let io = mirroring.io();
    let runner = Rc::new(Runner {
        mirroring: mirroring.clone(),
        name: name.to_owned(),
        id: mirror.id,
        shared: mirroring.node.of(name),
        started_at: io.now(),
        is_ended: Rc::default(),
        findings: RefCell::default(),
    });
    let rounds = Rounds {
        runner: runner.clone(),
        brokers: SourceBrokers::new(Source::new(mirroring, name, Some(&mirror.source_cluster_id))),
        term: None,
        number: 0,
        patterns: None,
        topics: topics::TopicCopier::default(),
        groups: offsets::GroupReader::default(),
        promotion: Promotion::default(),
    };
    io.spawn(Class::Background, rounds.run());
    io.spawn(Class::Background, runner.clone().monitor());
    runner.is_ended.clone()
}

impl Runner {
    fn mirror<'a>(&self, image: &'a MetadataImage) -> Option<&'a Mirror> {
        image.mirrors.all.get(&self.name).filter(|mirror| mirror.id == self.id && !self.is_ended.get())
    }

    /// Sleeps until `until`, or until `is_due` returns true.
    async fn pause(&self, until: Instant, is_due: impl Fn() -> bool) {
        let io = self.mirroring.io();
        loop {
            io.sleep(POLL_INTERVAL).await;
            if io.now() >= until || self.is_ended.get() || is_due() {
                return;
            }
        }
    }

    async fn monitor(self: Rc<Runner>) {
        let io = self.mirroring.io();
        let mut reporter = status::Reporter::new(&self);
        let mut published = None;
        loop {
            let began = io.now();
            self.shared.is_snapshot_wanted.store(false, Ordering::Relaxed);
            let image = self.mirroring.image();
            if self.mirror(&image).is_none() {
                break;
            }
            let ids = image.mirrors.topics_of(&self.name).flat_map(|(id, _)| partitions_of(&image, id));
            let progress = progress::ask(&self.mirroring, &image, ids).await;
            let trimmed = progress.iter().filter(|(_, it)| it.start > 0 && !it.is_sealed);
            self.findings.borrow_mut().local_starts = trimmed.map(|(id, it)| (*id, it.start)).collect();
            let waiting = offsets::store_when_reached(&self, &image, &progress).await;
            let Some(snapshot) = reporter.report(&self, &image, &progress, waiting).await else { break };
            let snapshot = Arc::new(snapshot);
            published = Some(Arc::downgrade(&snapshot));
            *lock(&self.shared.snapshot) = Some(snapshot);
            drop((image, progress));
            self.pause(began + MONITOR_INTERVAL, || self.shared.is_snapshot_wanted.load(Ordering::Relaxed)).await;
        }
        // A later runner on this broker may have published its own status already.
        lock(&self.shared.snapshot).take_if(|it| published.is_some_and(|own| own.ptr_eq(&Arc::downgrade(it))));
    }
}

/// The compiled forms of a mirror's patterns.
struct Patterns {
    texts: (String, Option<String>),
    topics: Pattern,
    groups: Option<Pattern>,
    _memory: engine_runtime::memory::Loan,
}

/// The state of the task that reads the source.
struct Rounds {
    runner: Rc<Runner>,
    brokers: SourceBrokers,
    /// The term that this task has claimed.
    term: Option<Term>,
    /// The number of the last round in that term.
    number: u32,
    patterns: Option<Patterns>,
    topics: topics::TopicCopier,
    groups: offsets::GroupReader,
    promotion: Promotion,
}

impl Rounds {
    async fn run(mut self) {
        let runner = self.runner.clone();
        let mirroring = &runner.mirroring;
        let mirror = || runner.mirror(&mirroring.image()).cloned();
        while let Some(before) = mirror() {
            let began = mirroring.io().now();
            let mut problems = Vec::new();
            if let Err(error) = self.round(&before, &mut problems).await {
                problems.push(describe(&error));
                self.promotion = Promotion::default();
                runner.findings.borrow_mut().promotion_wait = problems.last().cloned();
            }
            runner.findings.borrow_mut().problems = problems;
            let topics = mirroring.image().mirrors.topics.clone();
            let is_promoting = topics.values().any(|topic| matches!(topic.phase, Phase::Promoting { .. }));
            let has_changed = || {
                mirror().is_none_or(|now| now.settings != before.settings)
                    || !mirroring.image().mirrors.topics.ptr_eq(&topics)
            };
            runner
                .pause(began + if is_promoting { PROMOTION_ROUND_INTERVAL } else { ROUND_INTERVAL }, has_changed)
                .await;
        }
    }

    async fn claim(&mut self, mirror: &Mirror) -> Result<Term> {
        if let Some(term) = self.term.clone().filter(|term| term.number == mirror.term) {
            return Ok(term);
        }
        let term = Term { mirror_id: mirror.id, number: mirror.term + 1 };
        let claimed = submit_one(&self.runner.mirroring, &self.runner.name, MirrorChange::Claim(term.clone())).await;
        claimed.map_err(refused).context("the controller has not let this broker run the mirror")?;
        self.number = 0;
        self.runner.findings.borrow_mut().pending = None;
        Ok(self.term.insert(term).clone())
    }

    async fn update_patterns(&mut self, mirror: &Mirror) -> Result<()> {
        let texts = (mirror.settings.topics.clone(), mirror.settings.groups.clone());
        if self.patterns.as_ref().is_some_and(|patterns| patterns.texts == texts) {
            return Ok(());
        }
        let mirroring = &self.runner.mirroring;
        let topics = compile(mirroring, &texts.0).await.map_err(anyhow::Error::msg)?;
        let groups = match &texts.1 {
            Some(text) => Some(compile(mirroring, text).await.map_err(anyhow::Error::msg)?),
            None => None,
        };
        let mut memory = mirroring.memory.empty_loan();
        memory.force_resize(topics.memory_bytes() + groups.as_ref().map_or(0, Pattern::memory_bytes));
        self.patterns = Some(Patterns { texts, topics, groups, _memory: memory });
        self.groups = offsets::GroupReader::default();
        self.runner.findings.borrow_mut().pending = None;
        Ok(())
    }

    /// Runs one round. A step that fails without ending the round adds to `problems`, and the round is then incomplete.
    async fn round(&mut self, mirror: &Mirror, problems: &mut Vec<String>) -> Result<()> {
        let runner = self.runner.clone();
        let mirroring = &runner.mirroring;
        let began = mirroring.io().now();
        let term = self.claim(mirror).await?;
        self.update_patterns(mirror).await?;
        self.number += 1;
        let round = (term.number, self.number);
        runner.findings.borrow_mut().round = round;
        self.finish_sealing(&term).await?;

        let image = mirroring.image();
        let patterns = self.patterns.as_mut().expect("the patterns have been compiled");
        let is_own = |name: &str| own_topic(&image, &runner.name, name).is_some();
        let is_excluded = |name: &str| image.mirrors.excludes(&runner.name, name);
        let mut selects = |name: &str| is_own(name) || !is_excluded(name) && patterns.topics.is_match(name) == Ok(true);
        let has_pending = runner.findings.borrow().pending.is_some();
        let mut offsets = Ok(offsets::SourceOffsets::new(mirroring));
        if let Some(groups) = patterns.groups.as_mut().filter(|_| !has_pending) {
            self.brokers.refresh().await?;
            offsets = self.groups.read(&runner, &mut self.brokers, groups, &mut selects).await;
            // A runner with a later term may read older offsets than these only if this term has not ended by now.
            let confirmed = submit_one(mirroring, &runner.name, MirrorChange::Topics(term.clone(), Vec::new())).await;
            confirmed.map_err(refused).context("the controller has not confirmed that this broker runs the mirror")?;
        }
        let offsets = offsets.inspect_err(|error| problems.push(describe(error))).ok();
        problems.extend(self.groups.problem());

        let metadata = self.brokers.all_metadata(&mut selects).await?;
        runner.findings.borrow_mut().responded_at = Some(mirroring.io().now());
        let has_all_topics = self.topics.copy(&runner, &mut self.brokers, (mirror, &term), &metadata, problems).await?;
        let image = mirroring.image();
        let ends = self.read_ends(&image, &metadata, problems).await;
        let is_finished = mirror.is_final && image.mirrors.topics_of(&runner.name).all(|(_, it)| it.phase.is_sealed());
        let mut has_acls = true;
        if mirror.settings.copies_acls && !is_finished {
            let copied = acls::copy(&runner, &mut self.brokers, &term).await;
            has_acls = copied.inspect_err(|error| problems.push(describe(error))).is_ok();
        }
        if let Some((offsets, ends)) = offsets.zip(ends).filter(|_| has_all_topics && has_acls && !has_pending)
            && !self.may_miss_output(&offsets, &ends, problems)
        {
            let pending = PendingRound { round, began, offsets, ends, refused_at: Default::default() };
            runner.findings.borrow_mut().pending = Some(Rc::new(pending));
        }
        let wait = self.promotion.advance(&runner, &mut self.brokers, &term, &metadata).await;
        runner.findings.borrow_mut().promotion_wait = wait;
        Ok(())
    }

    /// Returns true if a topic that has failed over is missing records below `ends`, which may be the output for `offsets`
    /// (M14). The operator waives this check for a topic by removing it from the mirror's pattern.
    fn may_miss_output(
        &mut self,
        offsets: &offsets::SourceOffsets,
        ends: &BTreeMap<PartitionId, i64>,
        problems: &mut Vec<String>,
    ) -> bool {
        let image = self.runner.mirroring.image();
        let mirror = &self.runner.name;
        let pattern = &mut self.patterns.as_mut().expect("the patterns have been compiled").topics;
        let has_failed_over = |phase| matches!(phase, Phase::Sealed { is_failover: true, .. });
        let takes_offsets = |topic| own_topic(&image, mirror, topic).is_some_and(|(_, it)| !has_failed_over(it.phase));
        if !offsets.topics().any(takes_offsets) {
            return false;
        }
        let misses_records = |id: PartitionId| {
            let cut = image.mirrors.seal(id).flatten().and_then(|seal| seal.cut);
            let had_stopped = image.mirrors.position(id).stop.is_some();
            cut.zip(ends.get(&id))
                .is_some_and(|(cut, end)| *end > cut.offset || cut.aborted_transactions > 0 || had_stopped)
        };
        for (id, _) in image.mirrors.topics_of(mirror).filter(|(_, it)| has_failed_over(it.phase)) {
            let name = &image.topics[&id].name;
            let has_cuts = image.mirrors.is_writable(id);
            if (!has_cuts || partitions_of(&image, id).any(misses_records)) && pattern.is_match(name) != Ok(false) {
                problems.extend(has_cuts.then(|| {
                    format!(
                        "no group offsets are copied, because the topic {name} has failed over and is missing records of \
                         the source; fail over the other topics too, or remove it from --topics if no group needs to \
                         write those records again"
                    )
                }));
                return true;
            }
        }
        false
    }

    /// Continues with the topics whose sealing a change of the controller has interrupted.
    async fn finish_sealing(&self, term: &Term) -> Result<()> {
        let mirroring = &self.runner.mirroring;
        let image = mirroring.image();
        let unfinished = image.mirrors.topics_of(&self.runner.name).filter(|(id, topic)| {
            matches!(topic.phase, Phase::Sealed { partitions, .. } if image.mirrors.seals_of(*id).count() < partitions as usize)
        });
        let topics = BTreeMap::from_iter(unfinished.map(|(id, _)| (id, -1)));
        if topics.is_empty() {
            return Ok(());
        }
        let change = MirrorChange::Seal(term.clone(), topics, mirroring.io().wall_clock_ms());
        submit_one(mirroring, &self.runner.name, change).await.map_err(refused)
    }

    /// Reads the high watermarks of all partitions whose topics the source still has. Returns `None` if the high
    /// watermark of a partition that copies is missing.
    async fn read_ends(
        &mut self,
        image: &MetadataImage,
        metadata: &SourceMetadata,
        problems: &mut Vec<String>,
    ) -> Option<BTreeMap<PartitionId, i64>> {
        let runner = &self.runner;
        let asked_at = runner.mirroring.io().now();
        let mut orphans = BTreeSet::new();
        let mut lookups = Vec::new();
        let mut is_complete = true;
        for (id, mirrored) in image.mirrors.topics_of(&runner.name) {
            let name = &image.topics[&id].name;
            match metadata.topics.get(name) {
                Some(Ok(topic)) if topic.is_topic(mirrored.source_id) => lookups.extend(Lookup::all(image, id, topic)),
                Some(Err(_)) => is_complete &= mirrored.phase.is_sealed(),
                // The source also leaves out a topic that the mirror's user may no longer see. The topic counts until
                // its partitions have stopped, which needs proof.
                _ if mirrored.phase.is_sealed() || has_lost_source(image, id) => drop(orphans.insert(id)),
                _ => is_complete = false,
            }
        }
        let (ends, error) = self.brokers.list_offsets(&lookups, LATEST, false).await;
        let is_missing = |it: &&Lookup<'_>| !ends.contains_key(&it.id) && image.mirrors.is_copying(it.id.topic_id);
        if let Some(missing) = lookups.iter().find(is_missing) {
            let reason = error.map_or("it has no leader".to_owned(), |error| describe(&error));
            problems
                .push(format!("cannot read the source's end of {}-{}: {reason}", missing.topic, missing.id.partition));
            is_complete = false;
        }
        problems.extend(find_deleted_records(runner, &mut self.brokers, image, lookups).await);
        let mut findings = runner.findings.borrow_mut();
        findings.source_ends.retain(|id, _| image.topics.contains_key(&id.topic_id));
        findings.source_ends.extend(ends.iter().map(|(id, end)| (*id, (*end, asked_at))));
        findings.orphans = orphans;
        // After an unclean election, the source may never reach its old high watermark again.
        let has_shrunk = |(id, end): (&PartitionId, &i64)| ends.get(id).is_some_and(|now| now < end);
        findings.pending.take_if(|pending| pending.ends.iter().any(has_shrunk));
        is_complete.then_some(ends)
    }
}

/// Returns a problem if a copy starts after its source. The local starts are taken first, because they follow the
/// source's (M6).
async fn find_deleted_records(
    runner: &Runner,
    brokers: &mut SourceBrokers,
    image: &MetadataImage,
    mut lookups: Vec<Lookup<'_>>,
) -> Option<String> {
    let local_starts = runner.findings.borrow().local_starts.clone();
    lookups.retain(|it| local_starts.contains_key(&it.id) && image.mirrors.position(it.id).stop.is_none());
    let (starts, _) = brokers.list_offsets(&lookups, EARLIEST, false).await;
    let first = lookups.iter().find(|it| starts.get(&it.id).is_some_and(|start| *start < local_starts[&it.id]))?;
    Some(format!(
        "this cluster has deleted records of {}-{} that the source still has; raise --max-disk and `resync`",
        first.topic, first.id.partition
    ))
}

/// Returns true if a partition of the topic has stopped because the source has deleted or recreated the topic.
fn has_lost_source(image: &MetadataImage, topic_id: Uuid) -> bool {
    use engine_metadata::metadata::mirrors::StopReason::{TopicDeleted, TopicRecreated};
    let mut stops = image.mirrors.positions_of(topic_id).filter_map(|(_, position)| position.stop.as_ref());
    stops.any(|stop| matches!(stop.reason, TopicDeleted | TopicRecreated))
        || partitions_of(image, topic_id).all(|id| image.mirrors.position(id).stop.is_some())
}

/// Returns the local topic `topic` if it belongs to the mirror `name`.
fn own_topic<'a>(
    image: &'a MetadataImage,
    name: &str,
    topic: &str,
) -> Option<(Uuid, &'a engine_metadata::metadata::mirrors::MirroredTopic)> {
    let id = *image.names.get(topic)?;
    image.mirrors.topics.get(&id).filter(|it| it.mirror.as_deref() == Some(name)).map(|it| (id, it))
}
