//! Runs two to five brokers under random faults. Each seed enables a random subset of the fault kinds.

use std::collections::BTreeMap;

use engine::controller::elections::ElectionType;
use engine::controller::{ConfigChange, ConfigResource, ControllerRequest};
use engine::io::Instant;

use super::disk::Disk;
use super::net::CONTROLLER;
use super::{Cluster, TOPIC, ms, partitions};
use crate::chance::Chance;
use crate::{failing, seeds};

const FAULTS: usize = 40;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    /// A crash that the controller detects only through lease expiry.
    Vanish,
    BlankDisk,
    OlderDisk,
    Stop,
    PowerLoss,
    Pause,
    CutOneWay,
    Isolate,
    SlowLink,
    StalledDisk,
    FullDisk,
    StalledMetadata,
    /// Connections to a broker are refused although it is running.
    Refusal,
    ControllerFailover,
    PreferredElection,
    UncleanElection,
    SetMin,
}

const ALL: [Fault; 18] = {
    use Fault::*;
    [
        Kill,
        Vanish,
        BlankDisk,
        OlderDisk,
        Stop,
        PowerLoss,
        Pause,
        CutOneWay,
        Isolate,
        SlowLink,
        StalledDisk,
        FullDisk,
        StalledMetadata,
        Refusal,
        ControllerFailover,
        PreferredElection,
        UncleanElection,
        SetMin,
    ]
};

struct Life {
    cluster: Cluster,
    chance: Chance,
    partitions: usize,
    /// Restart time of each stopped broker.
    starts: BTreeMap<i32, Instant>,
    /// Disk backups by broker id, each taken while the broker was down.
    copies: BTreeMap<i32, Disk>,
}

impl Cluster {
    pub(super) fn elect(&mut self, kind: ElectionType, partition: usize) {
        self.ask(ControllerRequest::ElectLeaders { kind, partitions: vec![(TOPIC.to_owned(), partition as i32)] });
    }

    pub(super) fn set_min(&mut self, min: u64) {
        let change =
            ConfigChange { name: "min.insync.replicas".to_owned(), operation: 0, value: Some(min.to_string()) };
        let resources = vec![(ConfigResource::Topic(TOPIC.to_owned()), vec![change])];
        self.ask(ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false });
    }

    pub(super) fn blank_disk(&mut self, id: i32) {
        self.broker_mut(id).disk = Disk::blank(self.net.random_id(), self.broker(id).disk.logs.len());
    }
}

impl Life {
    fn new(seed: u64) -> Life {
        let mut chance = Chance::new(!seed >> 1);
        let brokers = [2, 3, 3, 3, 5][chance.below(5) as usize];
        let partitions = 1 + chance.below(4) as usize;
        let factor = [1, 2, 2, 3, 3, 3, 3, 3][chance.below(8) as usize].min(brokers);
        let replicas = |_| {
            let first = chance.below(brokers);
            (first..first + factor).map(|n| (1 + n % brokers) as i32).collect()
        };
        let replicas: Vec<Vec<i32>> = (0..partitions).map(replicas).collect();
        let mut cluster = Cluster::new(seed, brokers as i32, &replicas, 1 + chance.below(2));
        cluster.net.copies = [0, 10, 100][chance.below(3) as usize];
        Life { cluster, chance, partitions, starts: BTreeMap::new(), copies: BTreeMap::new() }
    }

    /// Advances the cluster, producing to each partition once per `ticks_per_record` ticks on average.
    fn run_for(&mut self, milliseconds: u64, rarely: u64) {
        let end = self.cluster.now() + ms(milliseconds);
        while self.cluster.now() < end {
            let now = self.cluster.now();
            for (id, _) in self.starts.extract_if(.., |_, at| *at <= now) {
                self.cluster.crash(id);
                self.cluster.start(id);
            }
            for partition in (0..self.partitions).filter(|_| self.chance.below(rarely) == 0) {
                self.cluster.ids().for_each(|id| _ = self.cluster.produce(id, partition));
            }
            self.cluster.tick();
        }
    }

    /// Returns a random duration in ms: usually short, sometimes longer than a lease.
    fn some_ms(&mut self) -> u64 {
        let most = [50, 500, 1_500, 4_000][self.chance.below(4) as usize];
        1 + self.chance.below(most)
    }

    fn crash(&mut self, id: i32) {
        self.cluster.crash(id);
        let at = self.cluster.now() + ms(self.some_ms());
        self.starts.insert(id, at);
    }

    fn strike(&mut self, fault: Fault) {
        let brokers = self.cluster.brokers.len() as u64;
        let (id, other) = (1 + self.chance.below(brokers) as i32, self.chance.below(brokers + 1) as i32);
        let (lasts, partition) = (self.some_ms(), self.chance.below(self.partitions as u64) as usize);
        let until = self.cluster.now() + ms(lasts);
        match fault {
            Fault::Kill => {
                self.crash(id);
                self.cluster.refuse(id);
            }
            Fault::Vanish => self.crash(id),
            Fault::BlankDisk => {
                self.crash(id);
                self.cluster.blank_disk(id);
            }
            Fault::OlderDisk => {
                self.crash(id);
                let disk = &mut self.cluster.broker_mut(id).disk;
                *disk =
                    self.copies.remove(&id).unwrap_or_else(|| self.copies.entry(id).or_insert(disk.clone()).clone());
            }
            Fault::Stop => {
                self.cluster.broker_mut(id).running.iter_mut().for_each(|running| running.is_stopping = true);
                self.starts.insert(id, until);
            }
            Fault::PowerLoss => self.cluster.ids().for_each(|id| self.crash(id)),
            Fault::Pause => self.cluster.broker_mut(id).troubles.pause = until,
            Fault::CutOneWay if lasts.is_multiple_of(2) => self.cluster.net.cut(id, other, lasts),
            Fault::CutOneWay => self.cluster.net.cut(other, id, lasts),
            Fault::Isolate => {
                for other in self.cluster.ids().chain([CONTROLLER]).filter(|_| self.chance.below(4) > 0) {
                    self.cluster.net.cut(id, other, lasts);
                    self.cluster.net.cut(other, id, lasts);
                }
            }
            Fault::SlowLink => {
                let way = if lasts.is_multiple_of(2) { (id, other) } else { (other, id) };
                self.cluster.net.delay_ms.insert(way, lasts.min(800));
            }
            Fault::StalledDisk => self.cluster.broker_mut(id).troubles.stalled_disk = until,
            Fault::FullDisk => self.cluster.broker_mut(id).troubles.full_disk = until,
            Fault::StalledMetadata => self.cluster.broker_mut(id).troubles.stalled_metadata = until,
            Fault::Refusal => self.cluster.refuse(id),
            Fault::ControllerFailover => self.cluster.quorum.fail_over(&mut self.cluster.net, lasts.is_multiple_of(2)),
            Fault::PreferredElection => self.cluster.elect(ElectionType::Preferred, partition),
            Fault::UncleanElection => (0..self.partitions).for_each(|it| self.cluster.elect(ElectionType::Unclean, it)),
            Fault::SetMin => self.cluster.set_min(1 + lasts % 3),
        }
    }

    fn end_faults(&mut self) {
        self.cluster.net.heal();
        self.cluster.brokers.iter_mut().for_each(|broker| broker.troubles = Default::default());
    }

    /// Checks L1: the cluster recovers once all brokers are back. An unclean election is needed only if every electable
    /// replica lost its disk.
    fn heal(&mut self) {
        self.end_faults();
        self.run_for(7_000, 50);
        for partition in 0..self.partitions {
            if self.cluster.state(partition).seats().next().is_none() {
                self.cluster.elect(ElectionType::Unclean, partition);
            }
        }
        self.cluster.wait_for("all replicas to be in sync", ms(20_000), Cluster::is_whole);
        for partition in 0..self.partitions {
            let leader = self.cluster.state(partition).leader;
            assert!(self.cluster.broker(leader).takes_produce(partition, self.cluster.now()));
            assert!(self.cluster.produce(leader, partition));
        }
        self.cluster.wait_for("one more record", ms(1_000), Cluster::is_whole);
    }

    /// Checks L3: after a total power loss from which only some brokers return, a partition gets a leader if an
    /// electable replica returns with its disk.
    fn start_cold(&mut self) {
        self.end_faults();
        self.strike(Fault::PowerLoss);
        self.starts.retain(|_, _| self.chance.below(2) == 0);
        self.cluster.net.lose_all();
        // Let the controller act on messages received before the power loss.
        self.cluster.run_for(ms(20));
        let image = self.cluster.quorum.image().clone();
        let returns = |id: i32| self.starts.contains_key(&id) && self.cluster.broker(id).has_own_disk(&image);
        let owed: Vec<bool> = partitions(&image).map(|(_, state)| state.seats().any(returns)).collect();
        self.run_for(10_000, 50);
        for partition in (0..self.partitions).filter(|partition| owed[*partition]) {
            let state = self.cluster.state(partition);
            let leads =
                state.leader > 0 && self.cluster.broker(state.leader).takes_produce(partition, self.cluster.now());
            assert!(leads, "L3: partition {partition} has no leader: {state:?}");
        }
    }
}

/// Runs one seed. Returns the numbers of committed records and metadata entries.
fn live_and_count(seed: u64) -> (usize, u64) {
    let mut life = Life::new(seed);
    let mut kinds: Vec<Fault> = ALL.into_iter().filter(|_| life.chance.below(2) == 0).collect();
    kinds.push(Fault::Kill);
    let (most_ms, rarely) =
        ([100, 400, 1_000][life.chance.below(3) as usize], [2, 10, 60][life.chance.below(3) as usize]);
    for _ in 0..FAULTS {
        let (fault, pause) = (kinds[life.chance.below(kinds.len() as u64) as usize], life.chance.below(most_ms));
        life.strike(fault);
        life.run_for(pause, rarely);
    }
    if life.chance.below(3) == 0 {
        life.start_cold()
    } else {
        life.heal()
    }
    (life.cluster.judge.acknowledged(), life.cluster.quorum.entries)
}

pub(super) fn live(seed: u64) {
    live_and_count(seed);
}

#[test]
fn what_is_committed_is_kept() {
    assert_eq!(failing(seeds(500), live).collect::<Vec<_>>(), []);
}

#[test]
fn a_seed_is_lived_the_same_twice_and_much_happens_in_it() {
    let lives: Vec<_> = (0..20).map(live_and_count).collect();
    assert_eq!(lives, (0..20).map(live_and_count).collect::<Vec<_>>());
    let (records, entries) = lives.iter().fold((0, 0), |all, life| (all.0 + life.0, all.1 + life.1));
    assert!(records > 20 * 300 && entries > 20 * 30, "{records} records, {entries} entries");
}
