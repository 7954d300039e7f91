//! The combined workload across a move from one cluster, the source, to its mirror. Both are in one world.
//!
//! 1. The source runs the workload. The mirror copies it and has a reader. Faults hit both, and the links between them.
//!    In a third of the seeds, the source throttles the mirror as Kafka does.
//! 2. The operator fences the source and promotes the mirror, or the source is lost and the mirror fails over. The
//!    faults continue meanwhile.
//! 3. The mirror runs the workload, with the same groups and transactional ids.
//!
//! One history judges all of this. A partition may stop only for a cause that the workload has given it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine::mirror::api::{Action, MirrorSettings};
use engine_metadata::MetadataImage;
use engine_metadata::mirrors::StopReason;
use engine_runtime::io::sim::{CrashKind, World};
use engine_storage::shard::message::PartitionId;
use testkit::TestRng;

use super::consumers::{self, Fetched};
use super::features::{Feature, Features};
use super::history::History;
use super::topics::{EVENTS, Layout, SCRATCH, TABLE, TOPICS};
use super::workload::{EARLIEST, Phase, Workload, require, retry};
use super::{ClusterRun, FAULTS, MAX_WAIT, Seed, audit, choose_faults, operator};
use crate::connection::ConnectionLost;
use crate::replicated::mirrored::relay::Relay;
use crate::replicated::mirrored::{MIRROR, act, newest_image, settings, status};
use crate::replicated::scripted::TOPIC_RESOURCE;
use crate::replicated::{Router, ms};
use crate::seed::Outcome;

const OPERATOR: &str = "mirror operator";
/// The most fetches in a row that may be too large for a whole window of the source's quota.
const MAX_HOPELESS_FETCHES: u64 = 10;
/// How long a promotion may take before the operator removes the source's quota.
const QUOTA_TIMEOUT: Duration = Duration::from_mins(1);

/// Runs one seed.
pub(crate) fn run_seed(number: u64) -> Outcome {
    let mut rng = TestRng::new(number, 3);
    let brokers = *rng.pick(&[1, 1, 3, 3, 3, 4]);
    // The checks of these features depend on the history of a single cluster's disks, bucket and ids.
    let features = Features::choose(&mut rng, brokers)
        .without(Feature::Restore)
        .without(Feature::MaxDisk)
        .without(Feature::Schemas);
    let faults = choose_faults(number, &mut rng, &features);
    let layout = Rc::new(Layout::choose(&mut rng, features, brokers));
    let is_failover = rng.one_in(2);
    tracing::info!(?layout, is_failover, "mirrored workload");
    let history = Rc::new(RefCell::new(History::new(faults.clock_jump > 0.0)));
    let world = Rc::new(World::new(number, faults.clone()));
    let seed =
        |stream| Seed::new(number, TestRng::new(number, stream), layout.clone(), faults.clone(), history.clone());
    let mut seeds = [seed(4), seed(5)];
    let clusters = [0, 1].map(|index| Rc::new(seeds[index].build_cluster(world.clone(), index as u64)));
    clusters[1].allow_mirror_of(&clusters[0]);
    let mut relays = Vec::new();
    let mut quota_rng = TestRng::new(number, 6);
    if quota_rng.one_in(3) {
        let bytes_per_second = *quota_rng.pick(&[1_000, 3_000, 10_000]);
        tracing::info!(bytes_per_second, "the source has a quota");
        relays = Relay::between(&clusters[0], &clusters[1], number);
        relays.iter().for_each(|relay| relay.quota.bytes_per_second.set(Some(bytes_per_second)));
    }
    let workloads = [0, 1].map(|index| seeds[index].build_workload(&clusters[index], index as u64));
    workloads[1].is_mirror.set(true);
    workloads[1].relaxed.set_source(&workloads[0].relaxed);

    let [mut source_seed, mut mirror_seed] = seeds;
    let mut pair = Pair {
        source: ClusterRun::begin(&mut source_seed, &clusters[0], &workloads[0]),
        mirror: ClusterRun::begin(&mut mirror_seed, &clusters[1], &workloads[1]),
        relays,
        is_source_lost: false,
        served: Rc::default(),
        rng,
    };
    pair.copy();
    match is_failover {
        true => pair.fail_over(),
        false => pair.promote(),
    }
    pair.check_throttling();
    pair.take_over(is_failover);
    pair.mirror.set_up();
    pair.mirror.inject_faults(FAULTS / 3);
    pair.mirror.finish();
    pair.mirror.nemesis.crashes += pair.source.nemesis.crashes;
    pair.mirror.nemesis.starts += pair.source.nemesis.starts;
    pair.mirror.record_outcome();
    mirror_seed.into_outcome()
}

struct Pair<'a> {
    source: ClusterRun<'a>,
    mirror: ClusterRun<'a>,
    /// One for each broker of a source with a quota. Otherwise the mirror connects to the brokers.
    relays: Vec<Rc<Relay>>,
    is_source_lost: bool,
    /// The offsets that the mirror's reader has reached.
    served: Rc<Cell<BTreeMap<PartitionId, i64>>>,
    rng: TestRng,
}

impl Pair<'_> {
    fn count(&mut self, name: &'static str, count: u64) {
        self.mirror.nemesis.tally.extend((count > 0).then_some((name, count)));
    }

    fn check_throttling(&mut self) {
        let longest = self.relays.iter().map(|relay| relay.quota.longest_hopeless_run.get()).max().unwrap_or(0);
        assert!(longest <= MAX_HOPELESS_FETCHES, "{longest} fetches in a row could never fit into the source's quota");
        self.count("throttled fetches", self.relays.iter().map(|relay| relay.quota.withheld.get()).sum());
    }

    /// Restarts the failed brokers of both clusters until the clients of the current phases have ended.
    fn wait_for_clients(&mut self) {
        let world = &self.mirror.cluster.world;
        let began = world.now();
        let source = self.source.workload;
        let of_source = || source.unfinished_clients().filter(|_| !self.is_source_lost);
        while let Some(clients) = self.mirror.workload.unfinished_clients().or_else(of_source) {
            assert!(world.now().since(began) < MAX_WAIT, "no progress without faults: {clients}");
            if world.now().since(began) > MAX_WAIT / 10 {
                self.mirror.nemesis.stop_random_faults();
            }
            for run in [&mut self.mirror].into_iter().chain((!self.is_source_lost).then_some(&mut self.source)) {
                run.seed.heal_store();
                run.nemesis.heal();
                run.nemesis.start_all();
                if world.now().since(began) > MAX_WAIT / 10 {
                    run.nemesis.shorten_degradation();
                }
            }
            world.run_for(ms(250));
        }
    }

    fn inject_faults(&mut self, count: u64) {
        let world = &self.mirror.cluster.world;
        for _ in 0..count {
            match self.rng.below(5) {
                0 | 1 if !self.is_source_lost => self.source.inject_faults(1),
                2 if !self.is_source_lost => {
                    tracing::info!("injecting fault: the clusters are separated");
                    let brokers = self.source.cluster.brokers().iter().enumerate();
                    let sources = brokers.map(|(index, it)| self.relays.get(index).map_or(it.broker, |it| it.node));
                    let links = sources.flat_map(|one| self.mirror.cluster.brokers().iter().map(move |it| (one, it)));
                    let is_total = self.rng.one_in(2);
                    for (source, mirror) in links.filter(|_| is_total || self.rng.one_in(2)) {
                        world.block_link(source, mirror.broker);
                    }
                    world.run_for(ms(self.rng.below(20_000)));
                }
                _ => self.mirror.inject_faults(1),
            }
        }
    }

    /// Starts the workload on the source and the mirror, and injects faults.
    fn copy(&mut self) {
        self.mirror.wait_for_startup();
        self.source.wait_for_startup();
        self.source.set_up();
        let early_faults = self.rng.below(4);
        self.source.inject_faults(early_faults);
        self.mirror.workload.spawn(OPERATOR, Phase::Setup, create);
        self.wait_for_clients();
        self.mirror.cluster.world.set_faults(self.mirror.seed.faults.clone());
        self.mirror.workload.phase.set(Phase::Faults);
        self.mirror.workload.spawn(OPERATOR, Phase::Calm, operate);
        let served = self.served.clone();
        let reader = |workload, router| async move { served.set(read(workload, router).await) };
        self.mirror.workload.spawn("mirror reader", Phase::Calm, reader);
        self.inject_faults(FAULTS);
    }

    /// Promotes the mirror while the producers still try to write, and checks that it has the groups' last offsets.
    fn promote(&mut self) {
        let source = self.source.workload;
        let mirror = self.mirror.workload;
        source.phase.set(Phase::Calm);
        mirror.phase.set(Phase::Calm);
        self.wait_for_clients();
        self.mirror.cluster.world.set_faults(self.mirror.seed.faults.clone());
        let relays = self.relays.clone();
        mirror.spawn(OPERATOR, Phase::Stopping, |workload, router| promote(workload, router, relays));
        self.inject_faults(2);
        source.spawn("fence", Phase::Calm, fence);
        self.inject_faults(FAULTS / 2);
        source.phase.set(Phase::Stopping);
        mirror.phase.set(Phase::Stopping);
        self.wait_for_clients();
        source.spawn("end offsets", Phase::Stopping, audit::read_end_offsets);
        self.wait_for_clients();
        source.phase.set(Phase::Draining);
        self.wait_for_clients();
        let committed = source.committed.take();
        mirror.spawn(OPERATOR, Phase::Stopping, |workload, router| check_offsets(workload, router, committed));
        self.wait_for_clients();
        self.lose_source();
        self.count("promotions", 1);
    }

    fn fail_over(&mut self) {
        // The source may also outlive the failover, as it does behind a network partition.
        if self.rng.one_in(2) {
            self.lose_source();
        }
        self.mirror.workload.phase.set(Phase::Calm);
        self.mirror.wait(|run| run.workload.unfinished_clients());
        self.mirror.workload.spawn("failover", Phase::Stopping, fail_over);
        self.mirror.cluster.world.run_for(ms(self.rng.below(300)));
        self.inject_faults(3);
        self.mirror.workload.phase.set(Phase::Stopping);
        self.wait_for_clients();
        self.lose_source();
        self.count("failovers", 1);
    }

    fn lose_source(&mut self) {
        let cluster = self.source.cluster;
        for node in cluster.brokers().iter().map(|broker| broker.broker).chain([cluster.clients]) {
            cluster.world.crash(node, CrashKind::Kill);
        }
        self.is_source_lost = true;
    }

    /// Continues the history with the mirror's topics.
    fn take_over(&mut self, is_failover: bool) {
        let workload = self.mirror.workload;
        let is_writable = |image: &MetadataImage| image.mirrors.topics.keys().all(|id| image.mirrors.is_writable(*id));
        // A broker with old metadata would reject the new producers.
        self.mirror.wait(|run| {
            let mut images = run.cluster.brokers().iter().map(|broker| broker.image());
            let is_known = |image: &MetadataImage| image.mirrors.all.get(MIRROR).is_some_and(|it| it.is_final);
            (!images.all(|it| it.is_some_and(|it| is_known(&it) && is_writable(&it)))).then(|| "sealing".to_owned())
        });
        let image = newest_image(self.mirror.cluster).expect("the brokers run");
        let cuts = || image.mirrors.seals.values().filter_map(|seal| seal.cut);
        for (id, offset) in self.served.take() {
            let cut = image.mirrors.seals.get(&id).and_then(|seal| seal.cut);
            assert!(
                cut.is_none_or(|it| offset <= it.offset),
                "lost record: {id:?} has served {offset}, but has {cut:?}"
            );
        }
        self.count("offsets below cuts", cuts().map(|cut| cut.offset as u64).sum());
        self.count("transactions aborted at cuts", cuts().map(|cut| u64::from(cut.aborted_transactions)).sum());
        self.count("skipped offsets", image.mirrors.positions.values().map(|it| it.skipped_offsets).sum());
        workload.history.borrow_mut().observe_move(&image, is_failover);
        workload.is_mirror.set(false);
        workload.phase.set(Phase::Setup);
        workload.spawn(OPERATOR, Phase::Setup, |workload, mut router| async move {
            for topic in image.topics.values().filter(|topic| !topic.name.starts_with("__")) {
                let counts = topic.partitions.iter().map(|partition| partition.replicas.len());
                workload.replica_counts.borrow_mut().entry(topic.name.clone()).or_default().extend(counts);
                // The source has deleted the topic.
                if !workload
                    .history
                    .borrow_mut()
                    .discover(&topic.name, PartitionId { topic_id: topic.id, partition: 0 })
                {
                    retry(&mut router, async |router| operator::delete_topic(router, topic.id).await).await;
                }
            }
            if router.rng.one_in(2) {
                act(&mut router, Action::Delete { deletes_topics: false }).await.ok();
            }
        });
        self.wait_for_clients();
    }
}

fn image_of(workload: &Workload) -> Result<std::sync::Arc<MetadataImage>, ConnectionLost> {
    newest_image(&workload.cluster()).ok_or(ConnectionLost)
}

async fn create(workload: Rc<Workload>, mut router: Router) {
    let rate = router.rng.one_in(4).then_some(50_000);
    let settings = MirrorSettings { rate, ..settings(&TOPICS.join("|")) };
    while !image_of(&workload).is_ok_and(|image| image.mirrors.all.contains_key(MIRROR)) {
        act(
            &mut router,
            Action::Create { settings: settings.clone(), excluded_topics: String::new(), is_dry_run: false },
        )
        .await
        .ok();
        router.back_off().await;
    }
}

/// Returns the topics with a stopped partition, after checking the causes.
fn stopped_topics(workload: &Workload) -> Result<BTreeSet<String>, ConnectionLost> {
    let image = image_of(workload)?;
    let stops = image.mirrors.positions.iter().filter_map(|(id, position)| Some((id, position.stop.as_ref()?)));
    let topics = stops.map(|(id, stop)| {
        let topic = &image.topics[&id.topic_id].name;
        let has_cause = match stop.reason {
            StopReason::TopicDeleted | StopReason::TopicRecreated => {
                let topic_id = image.mirrors.topics[&id.topic_id].source_id;
                topic == SCRATCH && !workload.history.borrow().exists(PartitionId { topic_id, partition: 0 })
            }
            StopReason::MissedCompaction => topic == TABLE && workload.has(Feature::Compaction),
            StopReason::InvalidBatch | StopReason::Diverged => false,
        };
        assert!(has_cause, "{topic}-{} has stopped without a cause: {stop:?}", id.partition);
        topic.clone()
    });
    Ok(topics.collect())
}

async fn set_paused(workload: &Workload, router: &mut Router, is_paused: bool) -> Result<(), ConnectionLost> {
    let before = image_of(workload)?.mirrors.all.get(MIRROR).ok_or(ConnectionLost)?.settings.clone();
    let after = MirrorSettings { is_paused, ..before.clone() };
    act(router, Action::Alter { before, after, retries: false, excluded_topics: None })
        .await?
        .map(drop)
        .map_err(|_| ConnectionLost)
}

/// Moves, tiers, pauses and resyncs the copies, and switches their durability, while faults are active.
async fn operate(workload: Rc<Workload>, mut router: Router) {
    let step = async |router: &mut Router| match router.rng.below(8) {
        0 | 1 if workload.has(Feature::Reassignment) => operator::reassign_randomly(&workload, router).await,
        2 if workload.has(Feature::Tiering) => {
            let configs = [("remote.storage.enable", "true"), ("local.retention.bytes", "1")];
            let (name, value) = *router.rng.pick(&configs);
            let broker = router.random_broker();
            operator::set_config(router, broker, (TOPIC_RESOURCE, EVENTS.to_owned()), name, value).await
        }
        3 if router.rng.one_in(3) => set_paused(&workload, router, true).await,
        4 | 5 => set_paused(&workload, router, false).await,
        6 if workload.has(Feature::Relaxed) => {
            let topic = *router.rng.pick(&TOPICS);
            operator::switch_durability(router, topic).await
        }
        _ => {
            let topics = Vec::from_iter(stopped_topics(&workload)?);
            require(!topics.is_empty())?;
            act(router, Action::Resync { topics, is_dry_run: false }).await.map(drop)
        }
    };
    while !workload.has_reached(Phase::Calm) {
        step(&mut router).await.ok();
        workload.pause(&mut router, 2_000).await;
    }
}

/// Reads the copies until the move begins, because the clusters differ beyond a cut. Returns the offsets reached.
async fn read(workload: Rc<Workload>, mut router: Router) -> BTreeMap<PartitionId, i64> {
    let is_read_committed = router.rng.one_in(2);
    let mut positions = BTreeMap::<PartitionId, i64>::new();
    let mut poll = async |router: &mut Router| {
        for target in workload.targets(router).into_iter().take_while(|_| !workload.has_reached(Phase::Calm)) {
            let offset = positions.entry(PartitionId { topic_id: target.view.topic_id, ..target.id }).or_default();
            let position = [(target.clone(), *offset)];
            match consumers::fetch(&workload, router, target.view.leader, &position, is_read_committed).await?.pop() {
                Some(Fetched::Records { next, .. }) => *offset = next,
                Some(Fetched::OutOfRange) => {
                    let start = workload.list_offset(router, &target, EARLIEST).await?;
                    workload.history.borrow_mut().observe_start(target.id, start, workload.now_ms());
                    *offset = start.max(*offset);
                }
                _ => router.refresh().await?,
            }
        }
        Ok::<_, ConnectionLost>(())
    };
    while !workload.has_reached(Phase::Calm) {
        if poll(&mut router).await.is_err() {
            router.back_off().await;
        }
        workload.pause(&mut router, 400).await;
    }
    positions
}

async fn fence(workload: Rc<Workload>, mut router: Router) {
    workload.is_fenced.set(true);
    for topic in TOPICS {
        let set = async |router: &mut Router| {
            let broker = router.random_broker();
            operator::set_config(router, broker, (TOPIC_RESOURCE, topic.to_owned()), "read.only", "true").await
        };
        retry(&mut router, set).await;
    }
}

/// Returns the settings with which a promotion can finish, given the topics that have `stopped`.
fn settings_for_promotion(current: &MirrorSettings, stopped: &[String]) -> MirrorSettings {
    // At a low rate, every new copy of a compacted topic can fall behind for too long.
    let rate = current.rate.filter(|_| stopped.is_empty());
    MirrorSettings { is_paused: false, rate, ..current.clone() }
}

/// Repeats the operator's steps until every topic is writable.
async fn promote(workload: Rc<Workload>, mut router: Router, relays: Vec<Rc<Relay>>) {
    let began = router.io.now();
    let step = async |router: &mut Router| {
        let status = status(router).await?;
        workload.set_status(OPERATOR, format!("{status:?}"));
        let counts = status.partitions;
        let stopped = Vec::from_iter(stopped_topics(&workload)?);
        if status.is_finished && counts.sealing == 0 && status.topics == TOPICS.len() {
            return Ok(true);
        }
        if !stopped.is_empty() || router.io.now().since(began) > QUOTA_TIMEOUT {
            relays.iter().for_each(|relay| relay.quota.bytes_per_second.set(None));
        }
        let after = settings_for_promotion(&status.settings, &stopped);
        if after != status.settings {
            act(router, Action::Alter { before: status.settings, after, retries: false, excluded_topics: None })
                .await?
                .ok();
        } else if !stopped.is_empty() {
            act(router, Action::CancelPromotion).await?.ok();
            act(router, Action::Resync { topics: stopped, is_dry_run: false }).await?.ok();
        } else if counts.mirroring > 0 && status.topics == TOPICS.len() {
            act(router, Action::Promote { topics: None, needs_fence: true }).await?.ok();
        } else if status.topics < TOPICS.len() {
            // A late resync has deleted a topic.
            act(router, Action::CancelPromotion).await?.ok();
        }
        Ok(false)
    };
    while !retry(&mut router, &step).await {
        router.io.sleep(ms(1_000)).await;
    }
}

async fn fail_over(workload: Rc<Workload>, mut router: Router) {
    let step = async |router: &mut Router| {
        stopped_topics(&workload)?;
        act(router, Action::Failover(None)).await?.map_err(|refusal| {
            workload.set_status("failover", refusal);
            ConnectionLost
        })
    };
    retry(&mut router, step).await;
}

/// Waits for a whole round, as `corelog mirror sync` does, and checks that the groups have the offsets `expected`.
async fn check_offsets(
    workload: Rc<Workload>,
    mut router: Router,
    expected: BTreeMap<(&'static str, PartitionId), i64>,
) {
    let began = retry(&mut router, async |router| status(router).await).await.round;
    let sync = async |router: &mut Router| {
        let status = status(router).await?;
        workload.set_status(OPERATOR, format!("{status:?}"));
        require(status.completed_round > began)
    };
    retry(&mut router, sync).await;
    for ((group, id), offset) in expected {
        if !workload.history.borrow().exists(id) {
            continue;
        }
        let read = async |router: &mut Router| {
            let target = workload.target(router, id)?;
            let copy = PartitionId { topic_id: target.view.topic_id, ..id };
            let cut = image_of(&workload)?.mirrors.seals.get(&copy).and_then(|seal| seal.cut).ok_or(ConnectionLost)?;
            Ok((consumers::committed_offset(router, group, copy).await?, cut.offset))
        };
        let (found, cut) = retry(&mut router, read).await;
        assert_eq!(found, offset.min(cut), "the offset of the {group} in {}", workload.history.borrow().name(id));
    }
}

#[test]
fn operator_lifts_the_rate_only_after_a_stop() {
    let limited = MirrorSettings { rate: Some(50_000), ..settings(TABLE) };
    assert_eq!(settings_for_promotion(&limited, &[TABLE.to_owned()]), settings(TABLE));
    assert_eq!(settings_for_promotion(&MirrorSettings { is_paused: true, ..limited.clone() }, &[]), limited);
}
