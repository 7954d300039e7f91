//! Runs two to five brokers under random faults. Each seed enables a random subset of the fault kinds.

use std::collections::BTreeMap;

use engine_control::controller::elections::ElectionType;
use engine_control::controller::{ConfigChange, ConfigResource, ControllerRequest};
use engine_runtime::io::Instant;

use super::disk::Disk;
use super::net::CONTROLLER;
use super::{Cluster, TOPIC, ms, partitions};
use crate::cluster::failing_seeds;
use crate::rng::Rng;

const FAULTS: usize = 40;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    /// A crash that the controller detects only through lease expiry.
    SilentCrash,
    EmptyDisk,
    OlderDisk,
    Stop,
    PowerLoss,
    Pause,
    BlockOneWay,
    Isolate,
    SlowLink,
    StalledDisk,
    FullDisk,
    StalledMetadata,
    /// Connections to a broker are refused although it is running.
    ConnectionRefused,
    ControllerFailover,
    PreferredElection,
    UncleanElection,
    SetMinIsr,
}

const ALL: [Fault; 18] = {
    use Fault::*;
    [
        Kill,
        SilentCrash,
        EmptyDisk,
        OlderDisk,
        Stop,
        PowerLoss,
        Pause,
        BlockOneWay,
        Isolate,
        SlowLink,
        StalledDisk,
        FullDisk,
        StalledMetadata,
        ConnectionRefused,
        ControllerFailover,
        PreferredElection,
        UncleanElection,
        SetMinIsr,
    ]
};

struct FaultRun {
    cluster: Cluster,
    rng: Rng,
    partitions: usize,
    /// Restart time of each stopped broker.
    starts: BTreeMap<i32, Instant>,
    /// Disk backups by broker id, each taken while the broker was down.
    backups: BTreeMap<i32, Disk>,
}

impl Cluster {
    pub(super) fn elect(&mut self, kind: ElectionType, partition: usize) {
        self.admin_request(ControllerRequest::ElectLeaders {
            kind,
            partitions: vec![(TOPIC.to_owned(), partition as i32)],
        });
    }

    pub(super) fn set_min_isr(&mut self, min: u64) {
        let change =
            ConfigChange { name: "min.insync.replicas".to_owned(), operation: 0, value: Some(min.to_string()) };
        let resources = vec![(ConfigResource::Topic(TOPIC.to_owned()), vec![change])];
        self.admin_request(ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false });
    }

    pub(super) fn wipe_disk(&mut self, id: i32) {
        self.broker_mut(id).disk = Disk::empty(self.net.random_id(), self.broker(id).disk.logs.len());
    }
}

impl FaultRun {
    fn new(seed: u64) -> FaultRun {
        let mut rng = Rng::new(!seed >> 1);
        let brokers = [2, 3, 3, 3, 5][rng.below(5) as usize];
        let partitions = 1 + rng.below(4) as usize;
        let factor = [1, 2, 2, 3, 3, 3, 3, 3][rng.below(8) as usize].min(brokers);
        let replicas = |_| {
            let first = rng.below(brokers);
            (first..first + factor).map(|n| (1 + n % brokers) as i32).collect()
        };
        let replicas: Vec<Vec<i32>> = (0..partitions).map(replicas).collect();
        let mut cluster = Cluster::new(seed, brokers as i32, &replicas, 1 + rng.below(2));
        cluster.net.duplicates_per_mille = [0, 10, 100][rng.below(3) as usize];
        if seed % 2 == 1 {
            cluster.quorum.split_changes(ms([5, 20, 100][rng.below(3) as usize]));
        }
        FaultRun { cluster, rng, partitions, starts: BTreeMap::new(), backups: BTreeMap::new() }
    }

    /// Advances the cluster, producing to each partition once per `ticks_per_record` ticks on average.
    fn run_for(&mut self, milliseconds: u64, ticks_per_record: u64) {
        let end = self.cluster.now() + ms(milliseconds);
        while self.cluster.now() < end {
            let now = self.cluster.now();
            for (id, _) in self.starts.extract_if(.., |_, at| *at <= now) {
                self.cluster.crash(id);
                self.cluster.start(id);
            }
            for partition in (0..self.partitions).filter(|_| self.rng.below(ticks_per_record) == 0) {
                self.cluster.ids().for_each(|id| _ = self.cluster.produce(id, partition));
            }
            self.cluster.tick();
            if self.cluster.quorum.next_entry_at.is_some() && self.rng.below(20) == 0 {
                self.inject(Fault::ControllerFailover);
            }
        }
    }

    /// Returns a random duration in ms: usually short, sometimes longer than a lease.
    fn random_ms(&mut self) -> u64 {
        let max = [50, 500, 1_500, 4_000][self.rng.below(4) as usize];
        1 + self.rng.below(max)
    }

    fn crash(&mut self, id: i32) {
        self.cluster.crash(id);
        let at = self.cluster.now() + ms(self.random_ms());
        self.starts.insert(id, at);
    }

    fn inject(&mut self, fault: Fault) {
        let brokers = self.cluster.brokers.len() as u64;
        let (id, other) = (1 + self.rng.below(brokers) as i32, self.rng.below(brokers + 1) as i32);
        let (lasts, partition) = (self.random_ms(), self.rng.below(self.partitions as u64) as usize);
        let until = self.cluster.now() + ms(lasts);
        match fault {
            Fault::Kill => {
                self.crash(id);
                self.cluster.report_connection_refused(id);
            }
            Fault::SilentCrash => self.crash(id),
            Fault::EmptyDisk => {
                self.crash(id);
                self.cluster.wipe_disk(id);
            }
            Fault::OlderDisk => {
                self.crash(id);
                let disk = &mut self.cluster.broker_mut(id).disk;
                *disk =
                    self.backups.remove(&id).unwrap_or_else(|| self.backups.entry(id).or_insert(disk.clone()).clone());
            }
            Fault::Stop => {
                self.cluster.broker_mut(id).running.iter_mut().for_each(|running| running.is_stopping = true);
                self.starts.insert(id, until);
            }
            Fault::PowerLoss => self.cluster.ids().for_each(|id| self.crash(id)),
            Fault::Pause => self.cluster.broker_mut(id).faults.pause = until,
            Fault::BlockOneWay if lasts.is_multiple_of(2) => self.cluster.net.block_link(id, other, lasts),
            Fault::BlockOneWay => self.cluster.net.block_link(other, id, lasts),
            Fault::Isolate => {
                for other in self.cluster.ids().chain([CONTROLLER]).filter(|_| self.rng.below(4) > 0) {
                    self.cluster.net.block_link(id, other, lasts);
                    self.cluster.net.block_link(other, id, lasts);
                }
            }
            Fault::SlowLink => {
                let way = if lasts.is_multiple_of(2) { (id, other) } else { (other, id) };
                self.cluster.net.delay_ms.insert(way, lasts.min(800));
            }
            Fault::StalledDisk => self.cluster.broker_mut(id).faults.stalled_disk = until,
            Fault::FullDisk => self.cluster.broker_mut(id).faults.full_disk = until,
            Fault::StalledMetadata => self.cluster.broker_mut(id).faults.stalled_metadata = until,
            Fault::ConnectionRefused => self.cluster.report_connection_refused(id),
            Fault::ControllerFailover => self.cluster.quorum.fail_over(&mut self.cluster.net, lasts.is_multiple_of(2)),
            Fault::PreferredElection => self.cluster.elect(ElectionType::Preferred, partition),
            Fault::UncleanElection => (0..self.partitions).for_each(|it| self.cluster.elect(ElectionType::Unclean, it)),
            Fault::SetMinIsr => self.cluster.set_min_isr(1 + lasts % 3),
        }
    }

    fn end_faults(&mut self) {
        self.cluster.net.heal();
        self.cluster.brokers.iter_mut().for_each(|broker| broker.faults = Default::default());
    }

    /// Checks L1: the cluster recovers once all brokers are back. An unclean election is needed only if every electable
    /// replica lost its disk.
    fn heal(&mut self) {
        self.end_faults();
        self.run_for(7_000, 50);
        for partition in 0..self.partitions {
            if self.cluster.state(partition).electable().next().is_none() {
                self.cluster.elect(ElectionType::Unclean, partition);
            }
        }
        self.cluster.wait_for("all replicas to be in sync", ms(20_000), Cluster::is_healthy);
        for partition in 0..self.partitions {
            let leader = self.cluster.state(partition).leader;
            assert!(self.cluster.broker(leader).accepts_produce(partition, self.cluster.now()));
            assert!(self.cluster.produce(leader, partition));
        }
        self.cluster.wait_for("one more record", ms(1_000), Cluster::is_healthy);
    }

    /// Checks L3: after a total power loss from which only some brokers return, a partition gets a leader if an
    /// electable replica returns with its disk.
    fn start_cold(&mut self) {
        self.end_faults();
        self.inject(Fault::PowerLoss);
        self.starts.retain(|_, _| self.rng.below(2) == 0);
        self.cluster.net.lose_all();
        // Let the controller act on messages received before the power loss.
        self.cluster.run_for(ms(20));
        self.cluster.wait_for("the last entry", ms(2_000), |it| it.quorum.next_entry_at.is_none());
        let image = self.cluster.quorum.image().clone();
        let returns = |id: i32| self.starts.contains_key(&id) && self.cluster.broker(id).has_own_disk(&image);
        let needs_leader: Vec<bool> = partitions(&image).map(|(_, state)| state.electable().any(returns)).collect();
        self.run_for(10_000, 50);
        for partition in (0..self.partitions).filter(|partition| needs_leader[*partition]) {
            let state = self.cluster.state(partition);
            let leads =
                state.leader > 0 && self.cluster.broker(state.leader).accepts_produce(partition, self.cluster.now());
            assert!(leads, "L3: partition {partition} has no leader: {state:?}");
        }
    }
}

/// Runs one seed. Returns the numbers of committed records and metadata entries.
fn run_and_count(seed: u64) -> (usize, u64) {
    let mut run = FaultRun::new(seed);
    let mut kinds: Vec<Fault> = ALL.into_iter().filter(|_| run.rng.below(2) == 0).collect();
    kinds.push(Fault::Kill);
    let (max_ms, ticks_per_record) =
        ([100, 400, 1_000][run.rng.below(3) as usize], [2, 10, 60][run.rng.below(3) as usize]);
    for _ in 0..FAULTS {
        let (fault, pause) = (kinds[run.rng.below(kinds.len() as u64) as usize], run.rng.below(max_ms));
        run.inject(fault);
        run.run_for(pause, ticks_per_record);
    }
    if run.rng.below(3) == 0 {
        run.start_cold()
    } else {
        run.heal()
    }
    (run.cluster.checker.acknowledged(), run.cluster.quorum.entries)
}

pub(super) fn run_seed(seed: u64) {
    run_and_count(seed);
}

#[test]
#[ignore = "long"]
fn committed_records_survive_faults() {
    assert_eq!(failing_seeds(testkit::selected_seeds(500), run_seed).collect::<Vec<_>>(), [0u64; 0]);
}

#[test]
#[ignore = "long"]
fn runs_are_deterministic_and_make_progress() {
    let runs: Vec<_> = (0..20).map(run_and_count).collect();
    assert_eq!(runs, (0..20).map(run_and_count).collect::<Vec<_>>());
    let (records, entries) = runs.iter().fold((0, 0), |all, run| (all.0 + run.0, all.1 + run.1));
    assert!(records > 20 * 300 && entries > 20 * 30, "{records} records, {entries} entries");
}
