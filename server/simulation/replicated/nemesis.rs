//! The nemesis injects machine-level faults into a cluster: crashes, pauses, network partitions, stalled segments,
//! gray faults, crashes on slow disks, and full, lost or restored disks.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::degraded::{AUTO_DEGRADE, BrokerCondition};
use engine_metadata::partitions::PartitionState;
use engine_runtime::io::Class;
use engine_runtime::io::sim::{CrashKind, Faults};
use testkit::TestRng;

use super::gray::{GrayFault, verdicts};
use super::known::Topic;
use super::load::{self, Clients};
use super::ms;
use super::outage_check::{newest_image, read_committed_records};
use super::scripted::BROKER_RESOURCE;
use super::versions::Builds;
use crate::cluster::{Broker, Cluster};

const STALL_STREAM: u64 = 0x7374_616c;
/// The longest rest of a verdict that the operator waits for. Relapses extend a verdict to half an hour.
const MAX_AWAITED_VERDICT: Duration = Duration::from_secs(60);

/// The name of a situation in the tally.
pub(crate) const OUTAGE_READS: &str = "outages with reads below the minimum ISR";
/// The name of a situation in the tally.
pub(crate) const OUTAGE_COMMITS: &str = "outages with commits of groups";

pub(super) fn shuffle<T>(rng: &mut TestRng, items: &mut [T]) {
    for end in (1..items.len()).rev() {
        items.swap(end, rng.between(0, end as u64) as usize);
    }
}

pub(super) struct Nemesis<'a> {
    cluster: &'a Cluster,
    clients: &'a Rc<Clients>,
    rng: TestRng,
    /// Chooses the stalled segments.
    stall_rng: TestRng,
    /// Whether a disk has been lost. Losing a second one could destroy the quorum's majority.
    has_lost_disk: bool,
    /// True while a restore may create partitions. Their leader is their only replica in sync, so it must keep its disk.
    pub is_restoring: bool,
    /// The broker whose disk has been copied for a later restore.
    copied: Option<&'a Broker>,
    pub builds: Builds,
    /// The shard count of every start. By default, each start picks one.
    pub shards: Option<usize>,
    pub faults: u64,
    pub crashes: u64,
    pub starts: u64,
    pub tally: BTreeMap<&'static str, u64>,
}

impl<'a> Nemesis<'a> {
    pub(super) fn new(cluster: &'a Cluster, clients: &'a Rc<Clients>, rng: TestRng) -> Nemesis<'a> {
        Nemesis {
            cluster,
            clients,
            rng,
            stall_rng: TestRng::new(cluster.world.seed(), STALL_STREAM),
            has_lost_disk: false,
            is_restoring: false,
            copied: None,
            builds: Builds::new(cluster.world.seed(), false),
            shards: None,
            faults: 0,
            crashes: 0,
            starts: 0,
            tally: BTreeMap::new(),
        }
    }

    /// Starts the clients and brokers. Faults are already active during bootstrap.
    pub(super) fn begin(&mut self) {
        let (io, clients) = (self.cluster.world.io(self.cluster.clients, 0), self.clients.clone());
        io.spawn(Class::Foreground, clients.start(io.clone()));
        self.start_all();
        self.run_for(4_000);
    }

    /// Injects one random fault and lets the cluster run for a while.
    pub(super) fn inject_fault(&mut self) {
        if self.builds.advance(self.cluster, self.clients) {
            *self.tally.entry("upgrades").or_default() += 1;
        }
        if self.stall_rng.one_in(4) {
            self.stall_segment();
        }
        let (brokers, world) = (self.cluster.brokers(), &self.cluster.world);
        let (one, other) = (self.rng.pick(brokers), self.rng.pick(brokers));
        let (kind, delay) = (*self.rng.pick(&[CrashKind::Kill, CrashKind::PowerLoss]), ms(self.rng.below(30)));
        let name = match self.rng.below(16) {
            _ if !one.is_running() => "late starts",
            0 | 1 if self.copied.is_none() && !self.has_lost_disk => {
                world.crash(one.broker, CrashKind::PowerLoss);
                one.copy_disk();
                (self.copied, self.crashes) = (Some(one), self.crashes + 1);
                "single-broker crashes"
            }
            0..=4 => {
                world.crash_after(one.broker, kind, delay);
                self.crashes += 1;
                "single-broker crashes"
            }
            5 => {
                let running = brokers.iter().filter(|it| it.is_running());
                running.for_each(|it| world.crash_after(it.broker, CrashKind::TotalPowerLoss, delay));
                self.crashes += 1;
                "cluster-wide power losses"
            }
            6 => {
                world.stop(one.broker);
                "stops"
            }
            7 | 8 => {
                world.pause(one.broker, ms(self.rng.below(5_000)));
                "pauses"
            }
            9 | 10 if one.broker != other.broker => {
                world.block_link(one.broker, other.broker);
                "one-way partitions"
            }
            11 | 12 => {
                for other in brokers.iter().filter(|other| other.broker != one.broker) {
                    world.block_link(one.broker, other.broker);
                    world.block_link(other.broker, one.broker);
                }
                "isolations"
            }
            13 => {
                one.fill_disks(None, self.rng.below(100_000));
                "full disks"
            }
            _ if self.is_restoring => return,
            _ if self.has_lost_disk || !self.clients.loses_disks || !self.wait_until_in_sync() => return,
            _ if !self.kill_for_disk_loss(self.copied.unwrap_or(one)) => "single-broker crashes",
            _ => {
                self.has_lost_disk = true;
                if let Some(copied) = self.copied.take() {
                    copied.restore_disk_copy();
                    "restored disks"
                } else {
                    one.lose_disk();
                    "lost disks"
                }
            }
        };
        tracing::info!(one = one.node_id, other = other.node_id, "injecting fault: {name}");
        *self.tally.entry(name).or_default() += 1;
        self.faults += 1;
        let max_ms = *self.rng.pick(&[100, 1_000, 4_000]);
        self.run_for(max_ms);
        if !self.rng.one_in(3) {
            self.heal();
            self.start_all();
            self.run_for(2_000);
        }
    }

    /// Kills `victim`, and returns true if each of its partitions has another replica with all committed records.
    pub(super) fn kill_for_disk_loss(&mut self, victim: &Broker) -> bool {
        self.cluster.world.crash(victim.broker, CrashKind::Kill);
        self.crashes += 1;
        // A change of the ISR that the victim has requested can still take effect.
        self.cluster.world.run_for(ms(100));
        let needs_victim = |state: &PartitionState| state.electable().all(|replica| replica == victim.node_id);
        let mut images = self.cluster.brokers().iter().filter_map(Broker::image);
        !images.any(|image| image.topics.values().any(|topic| topic.partitions.iter().any(needs_victim)))
    }

    /// Makes one of several brokers sick, for long enough that the controller may degrade it. The fault lasts until the
    /// next [`Nemesis::heal`], so it overlaps the following faults.
    pub(super) fn inject_gray_fault(&mut self) {
        self.heal();
        self.start_all();
        let brokers = self.cluster.brokers();
        let sick = self.rng.pick(brokers);
        let peers = Vec::from_iter(brokers.iter().map(|it| it.broker).filter(|node| *node != sick.broker));
        GrayFault::choose(&mut self.rng).begin(sick, &peers);
        *self.tally.entry("gray faults").or_default() += 1;
        self.faults += 1;
        for _ in 0..14 {
            self.cluster.world.run_for(ms(1_000));
            if self.has_degraded_broker() {
                *self.tally.entry("gray faults with a degraded broker").or_default() += 1;
                break;
            }
        }
    }

    /// Slows the disks down and crashes brokers, so that records of relaxed topics are acknowledged but not flushed.
    /// The brokers return in a random order, and one may return seconds after the others.
    pub(super) fn crash_before_flush(&mut self) {
        self.heal();
        self.start_all();
        // Only a partition with a leader and enough replicas in sync acknowledges anything.
        self.cluster.world.run_for(ms(self.rng.between(1_000, 4_000)));
        let world = &self.cluster.world;
        let mut brokers = Vec::from_iter(self.cluster.brokers());
        self.slow_down_disks();
        self.run_for(900);
        shuffle(&mut self.rng, &mut brokers);
        let (name, victims) = match self.rng.below(8) {
            0 => ("slow disks", 0),
            1 => {
                brokers.iter().skip(1).take(1).for_each(|it| world.pause(it.broker, ms(self.rng.below(5_000))));
                ("crashes on slow disks beside a pause", 1)
            }
            2 => ("crashes of all but one broker on slow disks", brokers.len() - 1),
            _ => ("crashes of all brokers on slow disks", brokers.len()),
        };
        tracing::info!("injecting fault: {name}");
        let max_gap_ms = *self.rng.pick(&[0, 0, 5, 5, 100]);
        for broker in &brokers[..victims] {
            world.crash(broker.broker, *self.rng.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
            self.crashes += 1;
            world.run_for(ms(self.rng.between(0, max_gap_ms)));
        }
        *self.tally.entry(name).or_default() += 1;
        self.faults += 1;
        self.run_for(500);
        self.heal();
        shuffle(&mut self.rng, &mut brokers);
        for (index, broker) in brokers.iter().enumerate().filter(|(_, broker)| !broker.is_running()) {
            let is_late = index + 1 == brokers.len() && self.rng.one_in(2);
            self.run_for(if is_late { 8_000 } else { 300 });
            self.start(broker);
        }
        self.run_for(2_000);
    }

    /// Gives each broker its own flush time, so that the replicas have different durable ends. Some disks are slower
    /// than the window of a relaxed topic is long.
    fn slow_down_disks(&mut self) {
        let max_flush_ms = *self.rng.pick(&[100, 300, 600]);
        for broker in self.cluster.brokers() {
            let fault = match self.rng.below(6) {
                0 => continue,
                1 | 2 => GrayFault::FrozenDisk(self.rng.between(300, 1_500)),
                _ => GrayFault::SlowFlush(self.rng.between(20, max_flush_ms)),
            };
            fault.begin(broker, &[]);
        }
    }

    /// Ends all other faults, and kills or stops one broker for as long as the checks take. Consumers must read on, and
    /// if the workload `has_groups`, their members must commit while `__consumer_offsets` can.
    pub(super) fn keep_replica_away(&mut self, has_groups: bool) {
        self.stop_random_faults();
        // An earlier fault can still stop a broker several seconds later.
        self.heal();
        self.cluster.world.run_for(ms(6_000));
        if !self.wait_until_in_sync() {
            return;
        }
        let ids = self.clients.partition_ids().into_iter().filter(|id| id.0 == Topic::Kept);
        let ends = Vec::from_iter(ids.map(|id| (id.0.name(), id.1, self.clients.known.borrow().end(id))));
        // The followers learn the high watermark with the next append or tick.
        self.cluster.world.run_for(ms(1_000));
        let absent = self.rng.pick(self.cluster.brokers());
        let voters = newest_image(self.cluster).voters.clone();
        if voters.len() < 3 && voters.contains_key(&absent.node_id) {
            return;
        }
        tracing::info!(absent = absent.node_id, "injecting fault: a replica stays away");
        if self.rng.one_in(2) {
            self.cluster.world.stop(absent.broker);
        } else {
            self.cluster.world.crash(absent.broker, CrashKind::Kill);
            self.crashes += 1;
        }
        // The operator may have changed the voters meanwhile, so that the rest has no quorum.
        let is_out = || !absent.is_running() && newest_image(self.cluster).is_fenced(absent.node_id);
        if !self.cluster.world.run_until(ms(30_000), is_out) {
            return;
        }
        self.cluster.world.run_for(ms(1_000));
        if read_committed_records(self.cluster, ends.into_iter()) > 0 {
            *self.tally.entry(OUTAGE_READS).or_default() += 1;
        }
        let image = newest_image(self.cluster);
        let can_commit = image.topic("__consumer_offsets").is_some_and(|topic| {
            topic.partitions.iter().all(|it| it.isr.len() >= it.effective_min_isr(image.min_insync_replicas(topic)))
        });
        if has_groups && can_commit {
            let commits = || self.clients.members.groups.borrow().counts().0;
            let before = commits();
            assert!(self.cluster.world.run_until(ms(30_000), || commits() > before), "no group commits in an outage");
            *self.tally.entry(OUTAGE_COMMITS).or_default() += 1;
        }
    }

    /// Returns true if the controller has degraded a broker, according to the metadata of any running broker.
    fn has_degraded_broker(&self) -> bool {
        let mut images = self.cluster.brokers().iter().filter_map(Broker::image);
        images.any(|image| image.conditions.values().any(|it| matches!(it, BrokerCondition::Slow(_))))
    }

    /// Acts as an operator who needs a degraded broker back, and turns the automatic degradation off. In every third
    /// seed, the operator waits for a short verdict to end instead. Call this repeatedly, because a request may fail.
    pub(super) fn shorten_degradation(&self) {
        if !self.has_degraded_broker() {
            return;
        }
        let is_short = self.cluster.brokers().iter().flat_map(verdicts).all(|it| it.recovers_in <= MAX_AWAITED_VERDICT);
        if is_short && self.cluster.world.seed() % 3 == 1 {
            return;
        }
        let clients = self.clients.clone();
        self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            let mut router = clients.router(io, 0);
            load::set_config(&mut router, BROKER_RESOURCE, "", AUTO_DEGRADE, "false").await.ok();
        });
    }

    /// Stalls the newest segment of one replica for up to four seconds, beside the next fault.
    fn stall_segment(&mut self) {
        let node = self.stall_rng.pick(self.cluster.brokers()).broker;
        let mut segments: Vec<_> = self.cluster.world.files(node).into_iter().map(|(path, _)| path).collect();
        segments.retain(|path| path.extension().is_some_and(|it| it == "log") && !path.to_string_lossy().contains('@'));
        segments.sort_by(|one, other| other.cmp(one));
        segments.dedup_by(|one, other| one.parent() == other.parent());
        if !segments.is_empty() {
            let duration = ms(self.stall_rng.below(4_000));
            self.cluster.world.hang_file(node, self.stall_rng.pick(&segments).as_path(), duration);
            *self.tally.entry("stalled segments").or_default() += 1;
        }
    }

    /// Runs for 40 ms plus a random time below `max_ms`.
    fn run_for(&mut self, max_ms: u64) {
        self.cluster.world.run_for(ms(40 + self.rng.below(max_ms)));
    }

    pub(super) fn heal(&self) {
        GrayFault::end(self.cluster.brokers());
    }

    pub(super) fn start_all(&mut self) {
        for broker in self.cluster.brokers().iter().filter(|it| !it.is_running()) {
            self.start(broker);
        }
    }

    fn start(&mut self, broker: &Broker) {
        let id = broker.node_id;
        let is_decommissioned = self.clients.decommissioned.borrow().contains(&id);
        assert_eq!(
            broker.take_failures().iter().find(|reason| !may_stop_broker(reason, is_decommissioned)),
            None,
            "broker {id}, after {:?}",
            self.tally
        );
        self.builds.pick(broker);
        broker.start(self.shards.unwrap_or_else(|| self.rng.between(1, 3) as usize), false);
        self.starts += 1;
    }

    /// Heals the nemesis faults and returns whether all replicas are in sync within a few seconds.
    fn wait_until_in_sync(&mut self) -> bool {
        self.heal();
        (0..10).any(|_| {
            self.start_all();
            self.run_for(1_000);
            self.cluster.brokers().iter().all(Broker::is_running) && self.is_in_sync()
        })
    }

    fn is_in_sync(&self) -> bool {
        let (clients, count) = (self.clients.clone(), self.cluster.brokers().len() as i32);
        self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            let mut router = clients.router(io, 0);
            // An isolated broker returns stale metadata, and a paused one returns it late. So query all brokers twice.
            for broker in (1..=count).chain(1..=count) {
                if router.refresh_from(broker).await.is_err() || !router.is_in_sync() {
                    return false;
                }
            }
            true
        })
    }

    /// Disables the simulator's random disk and network faults.
    pub(super) fn stop_random_faults(&self) {
        self.cluster.world.set_faults(Faults::none());
    }

    /// Stops faults and clients, then waits until all requests have completed, no broker is degraded and all replicas
    /// are in sync.
    pub(super) fn quiesce(&mut self) {
        self.stop_random_faults();
        self.clients.stop();
        if self.crashes == 0 {
            self.cluster.world.crash_after(self.cluster.broker, CrashKind::Kill, ms(1));
            self.crashes += 1;
        }
        // An earlier fault can still stop a broker several seconds later.
        let (began, mut stable_seconds) = (self.cluster.world.now(), 0);
        let mut verdict_time = Duration::ZERO;
        while stable_seconds < 6 || !self.clients.have_stopped() || self.has_degraded_broker() || !self.is_in_sync() {
            if self.has_degraded_broker() {
                verdict_time = MAX_AWAITED_VERDICT;
                self.shorten_degradation();
            }
            assert!(
                self.cluster.world.now().since(began) < self.clients.recovery_time(ms(120_000)) + verdict_time,
                "the cluster did not recover after faults stopped: {}",
                self.describe_state()
            );
            stable_seconds = if self.cluster.brokers().iter().all(Broker::is_running) { stable_seconds + 1 } else { 0 };
            self.heal();
            self.start_all();
            self.cluster.world.run_for(ms(1_000));
        }
    }

    pub(super) fn describe_state(&self) -> String {
        let clients = self.clients.clone();
        let observed = self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            let mut router = clients.router(io, 0);
            router.back_off().await;
            router
                .metadata
                .into_iter()
                .map(|(name, it)| format!("{name:?} leader {} ISR {:?} replicas {:?}", it.leader, it.isr, it.replicas))
                .collect::<Vec<_>>()
        });
        let ready: Vec<bool> = self.cluster.brokers().iter().map(Broker::is_ready).collect();
        let slow = self.cluster.brokers().iter().flat_map(verdicts).next();
        let running = self.clients.running.get();
        format!("{running} clients running, brokers ready: {ready:?}, slow broker: {slow:?}, {}", observed.join("; "))
    }
}

/// Returns true if `reason` is a disk error or a decommission. Any other cause of a stop would recur after a restart.
/// `is_decommissioned` is true if the operator has requested the broker's decommission.
fn may_stop_broker(reason: &str, is_decommissioned: bool) -> bool {
    let is_disk_error = ["os error", "disk", "not cleanly", "write", "older copy"].iter().any(|it| reason.contains(it));
    // If the id is freed at once, the node sees only that it is no longer registered.
    let is_id_freed = is_decommissioned && reason.contains("no longer registered");
    is_disk_error || reason.contains("was decommissioned") || is_id_freed
}

#[test]
fn only_a_decommissioned_broker_may_lose_its_registration() {
    let reason = "this process is no longer registered as broker 4: another process has taken that id, or the broker \
                  was unregistered";
    assert!(may_stop_broker(reason, true));
    assert!(!may_stop_broker(reason, false));
    assert!(!may_stop_broker("the metadata has a record that cannot be applied", true));
}
