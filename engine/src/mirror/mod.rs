//! Mirrors, which copy topics from a Kafka-compatible cluster, the *source*, with their offsets.
//! `engine/docs/mirroring.md` has the rules M1 to M28.
//!
//! | Module | Runs on | Responsibility |
//! |---|---|---|
//! | `partition` | | Decides, without I/O, what one partition fetches, checks and appends |
//! | `copier`, `link` | Each shard | Find the source's leaders, and fetch from them |
//! | `sealer` | Each shard | Makes sealed partitions writable |
//! | `rounds` | One broker | Copies topics, configs, ACLs and group offsets; promotes; measures the lag |
//! | [`api`], [`admin`] | Any core | The operator's requests |
//!
//! Invariants: no request to a source changes it. Every response of a source is charged to the memory budget before it
//! is read. Without a mirrored topic, [`run`] does nothing but wake once for each metadata image.

pub mod admin;
pub mod api;
mod configs;
mod copier;
mod digests;
mod fetch_size;
mod link;
mod log_start;
mod memory;
pub mod partition;
mod patterns;
mod progress;
mod rounds;
mod sealer;
mod source;
mod updates;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::{Rc, Weak};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::{MirrorStatus, TopicStatus};
use copier::{Assignment, Copier};
use engine_client::security::Security;
use engine_metadata::image::Topic;
use engine_metadata::mirrors::StopReason;
use engine_metadata::{MetadataImage, is_internal};
use engine_runtime::io::{Class, Io, SharedRateLimiter, YieldBudget};
use engine_storage::log::PartitionId;
use engine_storage::shard::reports::mirrors::Leadership;
use memory::MirrorMemory;
use patterns::Patterns;
use sealer::Sealer;
use updates::Updates;
use wire::protocol::Uuid;

use crate::node::{Core, schema_log};

/// The client id of a mirror's connections. A Corelog source gives this client its reset markers (M17).
pub const CLIENT_ID: &str = "corelog-mirror";
/// The shortest time between two scans of the mirrored partitions.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(20);

/// The address of a source and the credentials for it.
pub struct SourceConfig {
    /// The hosts and ports of `bootstrap.servers`. Never empty.
    pub bootstrap: Vec<(String, u16)>,
    /// The TLS and SASL settings.
    pub security: Arc<Security>,
    /// See [`engine_client::Cluster::refusal_beyond_loopback`].
    pub refusal_beyond_loopback: Option<&'static str>,
}

/// Gives a broker the settings for the sources of mirrors (M1).
pub trait SourceConfigs: Send + Sync {
    /// Reads the settings of the mirror `name`. It is called for each connection, on a thread that may block.
    ///
    /// # Errors
    /// A clause with the remedy. It must contain no secret.
    fn load(&self, name: &str) -> Result<SourceConfig, String>;
}

/// The status of a mirror at one moment.
struct Snapshot {
    /// The offset of the metadata that it is based on.
    metadata_offset: i64,
    status: MirrorStatus,
    /// Sorted by name.
    topics: Vec<TopicStatus>,
}

/// The state of one mirror that the cores of a broker share.
#[derive(Default)]
struct SharedMirror {
    rate_limiter: SharedRateLimiter,
    copied_bytes: AtomicU64,
    /// Set only on the broker that runs the rounds.
    snapshot: Mutex<Option<Arc<Snapshot>>>,
    /// True if a request waits for the next snapshot.
    is_snapshot_wanted: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The state of all mirrors that the cores of a broker share.
#[derive(Default)]
pub struct NodeMirrors {
    /// `None` if the broker has no `--mirror-dir`.
    configs: Option<Arc<dyn SourceConfigs>>,
    mirrors: Mutex<BTreeMap<String, Arc<SharedMirror>>>,
}

impl fmt::Debug for NodeMirrors {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("NodeMirrors").finish_non_exhaustive()
    }
}

/// One mirror in the metrics of one broker.
pub struct MirrorMetrics {
    /// The mirror's name.
    pub name: String,
    /// The bytes that this broker has copied since it started.
    pub copied_bytes: u64,
    /// `None` unless this broker runs the mirror's rounds.
    pub status: Option<MirrorStatus>,
}

impl NodeMirrors {
    /// Creates the state of a broker that finds its sources through `configs`.
    pub fn new(configs: Option<Arc<dyn SourceConfigs>>) -> NodeMirrors {
        NodeMirrors { configs, mirrors: Mutex::default() }
    }

    /// Returns the latest measurements of every mirror, without waiting for a core.
    pub fn metrics(&self) -> Vec<MirrorMetrics> {
        let measure = |(name, mirror): (&String, &Arc<SharedMirror>)| MirrorMetrics {
            name: name.clone(),
            copied_bytes: mirror.copied_bytes.load(std::sync::atomic::Ordering::Relaxed),
            status: lock(&mirror.snapshot).as_ref().map(|snapshot| snapshot.status.clone()),
        };
        lock(&self.mirrors).iter().map(measure).collect()
    }

    fn of(&self, name: &str) -> Arc<SharedMirror> {
        lock(&self.mirrors).entry(name.to_owned()).or_default().clone()
    }
}

/// One core's part in mirroring.
pub struct Mirroring {
    core: Core,
    node: Arc<NodeMirrors>,
    memory: MirrorMemory,
    updates: Updates,
}

impl Mirroring {
    /// Creates the state of a core. [`run`] starts the work.
    pub fn new(core: Core, node: Arc<NodeMirrors>) -> Rc<Mirroring> {
        Rc::new(Mirroring { memory: MirrorMemory::new(core.memory_budget()), updates: Updates::default(), core, node })
    }

    fn io(&self) -> &Io {
        self.core.io()
    }

    /// Returns the newest image of this core. A network core serves the operator's requests too.
    fn image(&self) -> Arc<MetadataImage> {
        if self.core.has_shard() { self.core.shard().applied_image() } else { self.core.image().share() }
    }

    /// Returns true if this broker should run the rounds of all mirrors.
    fn is_runner(&self, image: &MetadataImage) -> bool {
        runner(image) == Some(self.core.config().node_id)
    }
}

/// Returns the broker that runs the rounds: the unfenced one with the lowest id.
fn runner(image: &MetadataImage) -> Option<i32> {
    image.brokers.keys().copied().find(|id| !image.is_fenced(*id))
}

/// The task that starts and ends a shard's work for mirrors as the metadata changes. It never returns.
pub async fn run(mirroring: Rc<Mirroring>) {
    let shard = mirroring.core.shard();
    let mut supervisor = Supervisor { mirroring, copiers: BTreeMap::new(), runners: BTreeMap::new(), sealer: None };
    let mut scanned: Option<Arc<MetadataImage>> = None;
    loop {
        let generation = shard.applied_images().generation();
        let image = shard.applied_image();
        let is_used = !image.mirrors.all.is_empty() || !image.mirrors.topics.is_empty();
        if (is_used || scanned.is_some()) && scanned.as_ref().is_none_or(|before| affects_mirrors(before, &image)) {
            supervisor.apply(&image).await;
            supervisor.mirroring.io().sleep(MIN_SCAN_INTERVAL).await;
        }
        scanned = is_used.then_some(image);
        shard.applied_images().notified_since(generation).await;
    }
}

fn affects_mirrors(before: &MetadataImage, after: &MetadataImage) -> bool {
    let [old, new] = [&before.mirrors, &after.mirrors];
    let is_same = old.all.ptr_eq(&new.all)
        && old.topics.ptr_eq(&new.topics)
        && old.positions.ptr_eq(&new.positions)
        && old.seals.ptr_eq(&new.seals)
        && old.exclude_patterns.ptr_eq(&new.exclude_patterns)
        && old.with_step_back().eq(new.with_step_back())
        && before.topics.ptr_eq(&after.topics);
    !is_same || runner(before) != runner(after)
}

/// Returns true if producers write to a topic of this cluster, which is therefore not only a standby (M25).
fn has_own_topics(image: &MetadataImage) -> bool {
    let is_own = |topic: &Topic| !is_internal(&topic.name) && topic.name != schema_log::TOPIC;
    image.topics.values().any(|topic| !image.mirrors.is_copying(topic.id) && is_own(topic))
}

/// Returns the names of the mirrors whose source is undamaged as far as the metadata shows (M26). `diverged` has each
/// mirror's topics with a diverged partition. A paused mirror is left out, because its leaders do not check the source.
async fn undamaged_mirrors(
    mirroring: &Mirroring,
    image: &MetadataImage,
    diverged: &BTreeMap<&str, Vec<&str>>,
) -> BTreeSet<String> {
    let mut undamaged = BTreeSet::new();
    for (name, mirror) in image.mirrors.all.iter().filter(|(_, mirror)| !mirror.settings.is_paused) {
        if image.mirrors.with_step_back().any(|it| it == name) {
            continue;
        }
        if let Some(topics) = diverged.get(name.as_str()) {
            let patterns = Patterns::compile(mirroring, &mirror.settings, image.mirrors.exclude_pattern(name)).await;
            if !patterns.is_ok_and(|mut patterns| topics.iter().all(|topic| patterns.topics.waives(topic))) {
                continue;
            }
        }
        undamaged.insert(name.clone());
    }
    undamaged
}

/// Owns the tasks of one shard.
struct Supervisor {
    mirroring: Rc<Mirroring>,
    /// By [`engine_metadata::mirrors::Mirror::id`].
    copiers: BTreeMap<Uuid, Rc<Copier>>,
    /// The flag that ends each task of rounds. Only core 0 has any.
    runners: BTreeMap<Uuid, Weak<Cell<bool>>>,
    /// `None` until the shard has had a mirrored topic.
    sealer: Option<Rc<Sealer>>,
}

impl Supervisor {
    async fn apply(&mut self, image: &MetadataImage) {
        let mirroring = self.mirroring.clone();
        let io = mirroring.io();
        let sealer = self.sealer.get_or_insert_with(|| {
            let sealer = Rc::new(Sealer::new(&mirroring));
            io.spawn(Class::Replication, sealer.clone().run());
            io.spawn(Class::Replication, updates::send(mirroring.clone()));
            sealer
        });
        let mut copied: BTreeMap<&str, BTreeMap<PartitionId, Assignment<'_>>> = BTreeMap::new();
        let mut sealed = Vec::new();
        let mut diverged: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let yield_budget = YieldBudget::new(io);
        for (&topic_id, mirrored) in &image.mirrors.topics {
            let topic = &image.topics[&topic_id];
            yield_budget.spend(1 + topic.partitions.len() / 16).await;
            if let Some(name) = &mirrored.mirror
                && rounds::has_stop(image, topic_id, &[StopReason::Diverged])
            {
                diverged.entry(name).or_default().push(&topic.name);
            }
            for (partition, state) in (0..).zip(&topic.partitions) {
                if state.leader != mirroring.core.config().node_id || mirroring.core.shard_of_state(state) != io.core()
                {
                    continue;
                }
                let at = Leadership { id: PartitionId { topic_id, partition }, epoch: state.leader_epoch };
                if image.mirrors.seals.contains_key(&at.id) {
                    sealed.push(at);
                } else if let Some(name) = mirrored.mirror.as_deref().filter(|_| !mirrored.phase.is_sealed())
                    && image.mirrors.position(at.id).stop.is_none()
                {
                    let assignment = Assignment { at, topic: &topic.name, source_id: mirrored.source_id };
                    copied.entry(name).or_default().insert(at.id, assignment);
                }
            }
        }
        yield_budget.spend(image.mirrors.topics.size()).await;
        mirroring.core.shard().mirror_reports.has_own_topics.set(has_own_topics(image));
        sealer.assign(sealed);
        let undamaged = undamaged_mirrors(&mirroring, image, &diverged).await;
        mirroring.core.shard().mirror_reports.set_undamaged_mirrors(undamaged.clone());
        let mut copiers = BTreeMap::new();
        for (name, mirror) in image.mirrors.all.iter().filter(|(_, mirror)| !mirror.settings.is_paused) {
            let Some(assignments) = copied.remove(name.as_str()) else { continue };
            let copier = self.copiers.remove(&mirror.id).unwrap_or_else(|| Copier::start(&mirroring, name, mirror));
            copier.configure(&mirror.settings, !undamaged.contains(name));
            copier.assign(&assignments);
            copiers.insert(mirror.id, copier);
        }
        std::mem::replace(&mut self.copiers, copiers).values().for_each(|copier| copier.close());
        if io.core() == 0 {
            self.update_runners(image);
        }
    }

    fn update_runners(&mut self, image: &MetadataImage) {
        let mirroring = &self.mirroring;
        let wanted = || image.mirrors.all.iter().filter(|_| mirroring.is_runner(image));
        self.runners.retain(|id, is_ended| {
            let is_wanted = wanted().any(|(_, mirror)| mirror.id == *id);
            is_ended.upgrade().iter().for_each(|is_ended| is_ended.set(!is_wanted));
            is_wanted
        });
        lock(&mirroring.node.mirrors).retain(|name, _| image.mirrors.all.contains_key(name));
        for (name, mirror) in wanted() {
            self.runners.entry(mirror.id).or_insert_with(|| Rc::downgrade(&rounds::start(mirroring, name, mirror)));
        }
    }
}
