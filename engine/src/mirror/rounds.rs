//! The rounds of one mirror, on the broker that runs them (M13, M14).
//!
//! Two tasks share a [`Runner`]. The *round* reads the source: first its group offsets, then its topics and their high
//! watermarks. It copies ACLs and configs unless those show a damaged source, and leaves the offsets pending. The
//! *monitor* never waits for the source. It asks the local leaders for their progress, stores the pending offsets once
//! all have reached those high watermarks, and publishes the status.
//!
//! Invariant: a step that fails stops only the steps that depend on it (M28).

mod acls;
mod barrier;
mod brokers;
mod history;
mod offsets;
mod promotion;
mod status;
mod survey;
mod topics;
pub(super) mod trial;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use barrier::Round;
use brokers::{Lookup, SourceBrokers};
use engine_client::metadata::{EARLIEST, LATEST};
use engine_control::controller::mirrors::{MirrorChange, Term};
use engine_metadata::MetadataImage;
use engine_metadata::mirrors::{Mirror, MirroredTopic, Phase};
use engine_runtime::io::{Class, Instant};
use engine_storage::log::PartitionId;
use offsets::{CompletedRound, PendingRound, SourceOffsets};
use promotion::{Prerequisites, Promotion};
pub(super) use survey::has_stop;
use survey::{Survey, Surveyor, Trust};
use wire::protocol::{ApiError, Uuid};

use super::admin::submit_one;
use super::api::{MAX_LISTED, MirrorStatus};
use super::patterns::Patterns;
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

/// The number of some things, and the names of the first [`MAX_LISTED`].
#[derive(Clone, Default)]
struct Listed {
    count: usize,
    names: Vec<String>,
}

impl Listed {
    fn add(&mut self, name: impl FnOnce() -> String) {
        self.count += 1;
        self.names.extend((self.names.len() < MAX_LISTED).then(name));
    }
}

/// The state that the round leaves for the monitor.
#[derive(Default)]
struct Findings {
    /// The last round that has begun, as (term, number).
    round: (u32, u32),
    /// When the last round that has ended began.
    ended_round_began: Instant,
    /// When the source last listed its topics.
    responded_at: Option<Instant>,
    /// The problems of the last round that has ended.
    problems: Vec<String>,
    /// A clause that says why no round can complete until an operator acts.
    obstacle: Option<String>,
    is_source_damaged: bool,
    /// See [`history::HistoryChecker::is_denied`].
    is_history_hidden: bool,
    /// The source's topics that match but are not copied, each with the reason.
    ignored_topics: BTreeMap<String, Rc<str>>,
    /// The source's last known high watermarks, each with the time of its request.
    source_ends: BTreeMap<PartitionId, (i64, Instant)>,
    /// See [`Survey::starts`].
    source_starts: BTreeMap<PartitionId, i64>,
    /// The source's last known number of partitions, by the id of the local topic. It is 0 after a proven deletion.
    source_partitions: BTreeMap<Uuid, usize>,
    /// The local topics whose history the source does not continue.
    diverged: BTreeSet<Uuid>,
    /// The topics of the source's ACLs that are left out as fences.
    fences: Listed,
    /// The topics of the source's denials of Write to every user that the mirror enforces instead of holding them.
    enforced_denials: Listed,
    /// The ACLs that allow access to a copy, and that neither the source nor a mirror has.
    local_acls: Listed,
    share_groups: Listed,
    pending: Option<Rc<PendingRound>>,
    /// See [`barrier::Barrier::released`].
    released: BTreeSet<Uuid>,
    completed: Option<CompletedRound>,
    /// The last round whose group offsets have been stored, or that had none.
    offsets_round: (u32, u32),
    /// See [`PendingRound::starts`]. They are those of the last completed round, if the mirror copies groups.
    released_starts: Rc<BTreeMap<PartitionId, i64>>,
    /// The source's log start offsets in the last round that could trust it in everything.
    trusted_starts: Rc<BTreeMap<PartitionId, i64>>,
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
        surveyor: Surveyor::default(),
        history: history::HistoryChecker::default(),
        starts: Rc::default(),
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

    /// Adds the denials and the history of the source to `status`. The metadata has them without a round.
    fn add_access(&self, image: &MetadataImage, status: &mut MirrorStatus) {
        let findings = self.findings.borrow();
        Listed { count: status.enforced_denials, names: status.some_enforced_denials } =
            findings.enforced_denials.clone();
        let mut undecided = Listed::default();
        image.undecided_denials(&self.name).for_each(|denial| undecided.add(|| denial.topics.clone()));
        Listed { count: status.undecided_denials, names: status.some_undecided_denials } = undecided;
        status.held_denials = image.held_denials(&self.name).count();
        status.is_history_hidden = findings.is_history_hidden;
        if image.mirrors.with_step_back().any(|name| name == self.name) && !status.is_finished {
            let clause = history::describe_step_back(&self.name);
            status.problems.retain(|problem| *problem != clause);
            status.problems.insert(0, clause);
            status.problems.truncate(MAX_LISTED);
            status.is_source_damaged = true;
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
            let starts = self.findings.borrow().released_starts.clone();
            let progress = progress::ask_and_release(&self.mirroring, &image, ids, &starts).await;
            let trusted = self.findings.borrow().trusted_starts.clone();
            let blocked = progress.iter().filter(|(_, it)| it.needs_deletion).map(|(id, _)| *id);
            progress::ask_and_release(&self.mirroring, &image, blocked, &trusted).await;
            let waiting = offsets::store_when_reached(&self, &image, &progress).await;
            let Some(mut snapshot) = reporter.report(&self, &image, &progress, waiting).await else { break };
            self.add_access(&image, &mut snapshot.status);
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
    surveyor: Surveyor,
    history: history::HistoryChecker,
    /// The [`Survey::starts`] above 0, from the last round that has found an undamaged source.
    starts: Rc<BTreeMap<PartitionId, i64>>,
    promotion: Promotion,
}

impl Rounds {
    async fn run(mut self) {
        let runner = self.runner.clone();
        let mirroring = &runner.mirroring;
        let mirror = || runner.mirror(&mirroring.image()).cloned();
        while let Some(before) = mirror() {
            let began = mirroring.io().now();
            let exclude_patterns = mirroring.image().mirrors.exclude_patterns.clone();
            // A round that seals a topic is followed at once by one that counts its stranded offsets.
            let topics = mirroring.image().mirrors.topics.clone();
            let mut problems = Vec::new();
            if let Err(error) = self.round(&before, &mut problems).await {
                problems.push(describe(&error));
                self.promotion = Promotion::default();
                self.surveyor.on_silence();
                runner.findings.borrow_mut().promotion_wait = problems.last().cloned();
            }
            runner.findings.borrow_mut().problems = problems;
            runner.findings.borrow_mut().ended_round_began = began;
            let is_promoting =
                mirroring.image().mirrors.topics.values().any(|topic| matches!(topic.phase, Phase::Promoting { .. }));
            let has_changed = || {
                mirror().is_none_or(|now| now.settings != before.settings)
                    || !mirroring.image().mirrors.topics.ptr_eq(&topics)
                    || !mirroring.image().mirrors.exclude_patterns.ptr_eq(&exclude_patterns)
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
        let mirroring = &self.runner.mirroring;
        let image = mirroring.image();
        let excluded = image.mirrors.exclude_pattern(&self.runner.name);
        if self.patterns.as_ref().is_some_and(|patterns| patterns.are_from(&mirror.settings, excluded)) {
            return Ok(());
        }
        let patterns = Patterns::compile(mirroring, &mirror.settings, excluded).await;
        self.patterns = Some(patterns.map_err(anyhow::Error::msg)?);
        self.groups = offsets::GroupReader::default();
        self.runner.findings.borrow_mut().pending = None;
        Ok(())
    }

    /// Runs one round. A step that fails without ending the round adds to `problems`.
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
        let (offsets, metadata) = Box::pin(self.read_offsets_and_topics(&term, problems)).await?;

        let asked_at = mirroring.io().now();
        let patterns = &mut self.patterns.as_mut().expect("the patterns have been compiled").topics;
        let mut survey =
            Box::pin(self.surveyor.survey(&runner, &mut self.brokers, patterns, &metadata, problems)).await;
        self.brokers.is_pinned = true;
        survey.add_history(&runner.name, Box::pin(self.history.check(&runner, &mut self.brokers, &term)).await);
        self.brokers.is_pinned = survey.history_problem.is_none();
        runner.findings.borrow_mut().is_history_hidden = self.history.is_denied();
        problems.extend(survey.damage.iter().chain(&survey.history_problem).cloned());
        // The ACLs come first, so that a new copy is never readable without the denials of its source.
        let is_finished = mirroring.image().mirrors.is_finished(&runner.name);
        let mut acl_problem = None;
        if mirror.settings.copies_acls && !is_finished && survey.trust == Trust::Everything {
            let copied = Box::pin(acls::copy(&runner, &mut self.brokers, &term, survey.vanished.as_deref())).await;
            acl_problem = copied.err().as_ref().map(describe);
            problems.extend(acl_problem.clone());
        }
        let topics =
            self.topics.copy(&runner, &mut self.brokers, (mirror, &term), (&metadata, &survey), problems).await;
        let image = mirroring.image();
        self.brokers.is_pinned = false;
        read_new_ends(&runner, &mut self.brokers, (&image, &metadata), &mut survey).await;

        let facts =
            Round { mirror: &runner.name, image: &image, metadata: &metadata, survey: &survey, topics: &topics };
        let mut barrier = facts.barrier(patterns);
        if let Some(Err(clause)) = offsets.as_ref().map(|offsets| facts.check_failovers(patterns, offsets)) {
            barrier.is_complete = false;
            barrier.obstacle = barrier.obstacle.or(clause);
        }
        if mirror.settings.groups.is_some() && survey.damage.is_none() {
            problems
                .extend(barrier.obstacle.iter().map(|clause| format!("no group offsets are copied, because {clause}")));
        }
        runner.findings.borrow_mut().publish(&facts, asked_at, &mut barrier);
        let mut starts = self.starts.clone();
        if survey.is_intact() {
            survey.starts.retain(|_, start| *start > 0);
            self.starts = Rc::new(std::mem::take(&mut survey.starts));
        }
        if survey.trust == Trust::Everything {
            runner.findings.borrow_mut().trusted_starts = self.starts.clone();
        }
        if mirror.settings.groups.is_none() && survey.trust == Trust::Everything {
            starts = self.starts.clone();
            runner.findings.borrow_mut().released_starts = starts.clone();
        }
        if let Some(offsets) = offsets.filter(|_| survey.is_intact()) {
            let mut findings = runner.findings.borrow_mut();
            if offsets.is_complete && !offsets.topics().any(|name| own_topic(&image, &runner.name, name).is_some()) {
                findings.offsets_round = round;
            }
            if barrier.is_complete {
                let mut ends = std::mem::take(&mut survey.ends);
                ends.retain(|id, _| !findings.released.contains(&id.topic_id));
                let refused_at = Default::default();
                findings.pending = Some(Rc::new(PendingRound { round, began, offsets, ends, starts, refused_at }));
            }
        }
        let prerequisites = Prerequisites { metadata: &metadata, survey: &survey, topics: &topics, acl_problem };
        let wait = Box::pin(self.promotion.advance(&runner, &mut self.brokers, &term, &prerequisites)).await;
        runner.findings.borrow_mut().promotion_wait = wait;
        Ok(())
    }

    /// Reads the source's group offsets, unless those of an earlier round are pending, and then its topics.
    async fn read_offsets_and_topics(
        &mut self,
        term: &Term,
        problems: &mut Vec<String>,
    ) -> Result<(Option<SourceOffsets>, SourceMetadata)> {
        let runner = &self.runner;
        let mirroring = &runner.mirroring;
        let image = mirroring.image();
        let patterns = self.patterns.as_mut().expect("the patterns have been compiled");
        let is_own = |name: &str| own_topic(&image, &runner.name, name).is_some();
        let is_excluded = |name: &str| image.mirrors.excludes(&runner.name, name);
        let mut selects = |name: &str| is_own(name) || !is_excluded(name) && patterns.topics.selects(name);
        let mut offsets = runner.findings.borrow().pending.is_none().then(|| SourceOffsets::new(mirroring));
        if let Some(groups) = patterns.groups.as_mut().filter(|_| offsets.is_some()) {
            self.brokers.refresh().await?;
            let completed = runner.findings.borrow().completed.as_ref().map(|it| it.round);
            self.groups.begin_round((term.number, self.number), completed);
            let read = self.groups.read(mirroring, &mut self.brokers, groups, &mut selects).await;
            offsets = read.inspect_err(|error| problems.push(describe(error))).ok();
            // A runner with a later term may read older offsets than these only if this term has not ended by now.
            let confirmed = submit_one(mirroring, &runner.name, MirrorChange::Topics(term.clone(), Vec::new())).await;
            confirmed.map_err(refused).context("the controller has not confirmed that this broker runs the mirror")?;
        }
        problems.extend(self.groups.problems());
        runner.findings.borrow_mut().share_groups = self.groups.share_groups().clone();
        let metadata = self.brokers.all_metadata(&mut selects).await?;
        runner.findings.borrow_mut().responded_at = Some(mirroring.io().now());
        Ok((offsets, metadata))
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
}

impl Findings {
    /// Takes over the results of a round that began to ask for the source's ends at `asked_at`.
    fn publish(&mut self, round: &Round<'_>, asked_at: Instant, barrier: &mut barrier::Barrier) {
        let Round { mirror, image, metadata, survey, topics } = *round;
        self.source_ends.retain(|id, _| image.topics.contains_key(&id.topic_id));
        self.source_ends.extend(survey.ends.iter().map(|(id, end)| (*id, (*end, asked_at))));
        self.source_partitions.retain(|id, _| image.topics.contains_key(id));
        for (id, mirrored) in image.mirrors.topics_of(mirror) {
            let source = metadata.topics.get(&image.topics[&id].name).and_then(|it| it.as_ref().ok());
            match source.filter(|source| source.is_topic(mirrored.source_id)) {
                Some(source) => _ = self.source_partitions.insert(id, source.leaders.len()),
                None if survey.deleted.contains(&id) && survey.damage.is_none() => {
                    _ = self.source_partitions.insert(id, 0)
                }
                None => _ = self.source_partitions.remove(&id),
            }
        }
        self.source_starts.clone_from(&survey.starts);
        self.diverged.clone_from(&survey.diverged);
        self.ignored_topics.clone_from(&topics.ignored);
        self.released = std::mem::take(&mut barrier.released);
        self.is_source_damaged = survey.damage.is_some();
        self.obstacle = survey.damage.clone().or(barrier.obstacle.take());
        // After an unclean election, the source may never reach its old high watermark again.
        let has_shrunk = |(id, end): (&PartitionId, &i64)| survey.ends.get(id).is_some_and(|now| now < end);
        self.pending.take_if(|pending| survey.damage.is_some() || pending.ends.iter().any(has_shrunk));
    }
}

/// Adds the high watermarks of the topics that the round has created to `survey`.
async fn read_new_ends(
    runner: &Runner,
    brokers: &mut SourceBrokers,
    (image, metadata): (&MetadataImage, &SourceMetadata),
    survey: &mut Survey,
) {
    let mut lookups = Vec::new();
    for (id, mirrored) in image.mirrors.topics_of(&runner.name).filter(|(id, _)| !survey.unchecked.contains(id)) {
        let source = metadata.topics.get(&image.topics[&id].name).and_then(|it| it.as_ref().ok());
        if let Some(source) = source.filter(|it| it.is_topic(mirrored.source_id) && !mirrored.phase.is_sealed()) {
            lookups.extend(Lookup::all(image, id, source).into_iter().filter(|it| !survey.ends.contains_key(&it.id)));
        }
    }
    survey.ends.extend(brokers.list_offsets(&lookups, LATEST, false).await.0);
}

/// Returns the source's log start offsets for the local topics in `metadata` that are not copies. A partition whose
/// leader does not answer is left out.
pub(super) async fn read_source_starts(
    source: Source,
    image: &MetadataImage,
    metadata: &SourceMetadata,
) -> BTreeMap<PartitionId, i64> {
    let mut lookups = Vec::new();
    for (name, found) in &metadata.topics {
        if let Ok(found) = found
            && let Some(topic) = image.topic(name)
            && !image.mirrors.is_copying(topic.id)
        {
            lookups.extend(Lookup::all(image, topic.id, found));
        }
    }
    let mut brokers = SourceBrokers::new(source);
    brokers.set_addresses(metadata);
    brokers.list_offsets(&lookups, EARLIEST, false).await.0
}

/// Returns the number of the topic's first partitions that are or have been copies.
fn copied_partitions(image: &MetadataImage, topic_id: Uuid) -> usize {
    match image.mirrors.topics[&topic_id].phase {
        Phase::Sealed { partitions, .. } => partitions as usize,
        _ => image.topics[&topic_id].partitions.len(),
    }
}

/// Returns the local topic `topic` if it belongs to the mirror `name`.
fn own_topic<'a>(image: &'a MetadataImage, name: &str, topic: &str) -> Option<(Uuid, &'a MirroredTopic)> {
    let id = *image.names.get(topic)?;
    image.mirrors.topics.get(&id).filter(|it| it.mirror.as_deref() == Some(name)).map(|it| (id, it))
}
