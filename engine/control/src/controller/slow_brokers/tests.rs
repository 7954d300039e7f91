use engine_metadata::MetadataRecord;
use engine_metadata::brokers::{Broker, BrokerStatus};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Brokers with the ids from 1, whose controller commits every request at once.
struct Cluster {
    detector: SlowBrokerDetector,
    image: MetadataImage,
    now: Instant,
    returns: u32,
}

impl Cluster {
    fn new(brokers: i32) -> Cluster {
        let detector = SlowBrokerDetector::default();
        let mut cluster = Cluster { detector, image: MetadataImage::default(), now: Instant::default(), returns: 0 };
        (1..=brokers).for_each(|id| cluster.apply(MetadataRecord::RegisterBroker(Broker { id, ..Broker::default() })));
        cluster
    }

    fn apply(&mut self, record: MetadataRecord) {
        self.image.apply(&record).expect("the record is valid");
        self.detector.observe(self.now, &self.image);
    }

    /// Lets `fault` change each broker's healthy report for `seconds`, and returns the degraded brokers.
    fn run(&mut self, seconds: u32, fault: impl Fn(i32, &mut HealthReport)) -> Vec<(i32, SlowCause)> {
        for _ in 0..seconds {
            self.now = self.now + SECOND;
            for (&id, broker) in &self.image.brokers {
                let mut report = HealthReport {
                    interval: SECOND,
                    writes: 100,
                    write_time: SECOND / 10,
                    write_squares: 100_000_000,
                    written_bytes: 10_000_000,
                    probe_delays: (1..id).map(|peer| (peer, Duration::ZERO)).collect(),
                    ..HealthReport::default()
                };
                fault(id, &mut report);
                self.detector.on_report(self.now, id, broker.incarnation, report);
            }
            self.detector.evaluate(self.now);
            for request in self.detector.requests(&self.image, &Settings::default()) {
                let ControllerRequest::SetCondition { id, condition, .. } = request else { panic!("{request:?}") };
                self.returns += u32::from(condition.is_none());
                self.apply(MetadataRecord::BrokerCondition { id, condition });
            }
        }
        self.image.brokers.keys().filter_map(|id| Some((*id, degraded_for(&self.image, *id)?))).collect()
    }

    fn named(&self) -> Vec<i32> {
        self.detector.verdict().slow.iter().map(|it| it.id).collect()
    }
}

fn healthy(_: i32, _: &mut HealthReport) {}

fn slow_disks(ids: &[i32]) -> impl Fn(i32, &mut HealthReport) {
    move |id, report| {
        if ids.contains(&id) {
            report.overdue = SECOND / 2;
            report.own_wait = SECOND / 2;
            report.write_squares *= 200;
        }
    }
}

fn slow_links(sick: i32) -> impl Fn(i32, &mut HealthReport) {
    move |id, report| {
        for (peer, delay) in report.probe_delays.iter_mut().filter(|(peer, _)| id == sick || **peer == sick) {
            *delay = SECOND / 2;
            report.waits.insert(*peer, SECOND / 2);
        }
    }
}

#[test]
fn each_cause_is_named_and_ends_after_thirty_healthy_seconds() {
    for (brokers, sick) in [(3, 1), (3, 3), (6, 4)] {
        for cause in SlowCause::ALL {
            let fault = |id, report: &mut HealthReport| {
                if cause != SlowCause::Network {
                    slow_disks(&[sick])(id, report);
                }
                if cause != SlowCause::Disk {
                    slow_links(sick)(id, report);
                }
                if cause == SlowCause::Pauses && id == sick {
                    report.paused = SECOND / 2;
                }
            };
            let mut cluster = Cluster::new(brokers);
            assert_eq!(cluster.run(8, fault), [(sick, cause)]);
            assert_eq!(cluster.run(100, fault), [(sick, cause)]);
            assert_eq!(cluster.named(), [sick]);
            assert_eq!(cluster.run(29, healthy), [(sick, cause)]);
            assert_eq!(cluster.run(1, healthy), []);
            assert_eq!(cluster.returns, 1);
        }
    }
}

#[test]
fn a_single_stall_names_no_broker() {
    let mut cluster = Cluster::new(3);
    cluster.run(5, slow_disks(&[3]));
    assert_eq!(cluster.run(20, healthy), []);
}

#[test]
fn equally_slow_busy_and_harmless_brokers_are_not_named() {
    let busy_disk = |id, report: &mut HealthReport| {
        slow_disks(&[3])(id, report);
        report.written_bytes *= id as u64;
    };
    let busy_network = |id, report: &mut HealthReport| {
        slow_links(3)(id, report);
        report.sent_bytes = 10_000_000 * id as u64;
    };
    let harmless = |id, report: &mut HealthReport| report.paused = SECOND / 2 * u32::from(id == 3);
    for brokers in [3, 6] {
        assert_eq!(Cluster::new(brokers).run(30, slow_disks(&[1, 2, 3, 4, 5, 6])), []);
    }
    assert_eq!(Cluster::new(3).run(30, busy_disk), []);
    assert_eq!(Cluster::new(3).run(30, busy_network), []);
    assert_eq!(Cluster::new(3).run(30, harmless), []);
}

#[test]
fn a_fault_that_comes_and_goes_causes_at_most_seven_returns_in_an_hour() {
    let mut cluster = Cluster::new(3);
    let mut is_degraded = false;
    for _ in 0..3_600 {
        is_degraded = !cluster.run(1, slow_disks(if is_degraded { &[] } else { &[3] })).is_empty();
    }
    assert!((5..=7).contains(&cluster.returns), "{}", cluster.returns);
}

#[test]
fn a_degradation_that_moves_the_problem_is_undone() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.run(10, slow_disks(&[3])).len(), 1);
    assert_eq!(cluster.run(8, slow_disks(&[2])), []);
    assert_eq!(cluster.run(10, slow_links(1)), [(1, SlowCause::Network)], "other causes are still found");
}

#[test]
fn only_one_broker_is_degraded() {
    let mut cluster = Cluster::new(6);
    assert_eq!(cluster.run(20, slow_disks(&[2, 3])).len(), 1);
    assert_eq!(cluster.named(), [2, 3]);
}

#[test]
fn only_a_second_fencing_for_missed_heartbeats_degrades_and_a_restart_ends_that() {
    let mut cluster = Cluster::new(3);
    let degraded =
        [FenceReason::Unresponsive, FenceReason::ConnectionRefused, FenceReason::Unresponsive].map(|reason| {
            for fence in [Some(reason), None] {
                let status = BrokerStatus { fence, ..BrokerStatus::default() };
                cluster.apply(MetadataRecord::BrokerStatus { id: 3, status });
            }
            cluster.run(10, healthy).len()
        });
    assert_eq!(degraded, [0, 0, 1]);
    cluster.apply(MetadataRecord::RegisterBroker(Broker { id: 3, incarnation: Uuid([1; 16]), ..Broker::default() }));
    assert_eq!(cluster.run(1, healthy), []);
}

#[test]
fn a_repaired_broker_recovers_while_another_one_delays_their_link() {
    let pauses = |id, report: &mut HealthReport| {
        slow_links(2)(id, report);
        report.paused = SECOND / 2 * u32::from(id == 2);
    };
    let mut cluster = Cluster::new(6);
    assert_eq!(cluster.run(10, slow_links(3)), [(3, SlowCause::Network)]);
    assert_eq!(cluster.run(60, pauses), [(2, SlowCause::Pauses)]);
}

#[test]
fn a_broker_recovers_with_a_long_heartbeat_interval() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.run(10, slow_disks(&[3])).len(), 1);
    for _ in 0..6 {
        cluster.now = cluster.now + 5 * SECOND;
        cluster.detector.evaluate(cluster.now);
        cluster.run(1, healthy);
    }
    assert_eq!(cluster.returns, 1);
}

#[test]
fn old_reports_of_other_brokers_do_not_degrade_a_restarted_one() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.run(15, slow_links(1)), [(1, SlowCause::Network)]);
    cluster.apply(MetadataRecord::RegisterBroker(Broker { id: 1, incarnation: Uuid([1; 16]), ..Broker::default() }));
    assert!(cluster.named().is_empty());
    assert_eq!(cluster.run(2, healthy), []);
}

#[test]
fn fencings_after_rare_disk_stalls_name_the_disk() {
    let mut cluster = Cluster::new(3);
    for fence in [Some(FenceReason::Unresponsive), None, Some(FenceReason::Unresponsive)] {
        cluster.run(30, healthy);
        cluster.run(1, |id, report| report.overdue = 3 * SECOND * u32::from(id == 3));
        let status = BrokerStatus { fence, ..BrokerStatus::default() };
        cluster.apply(MetadataRecord::BrokerStatus { id: 3, status });
    }
    assert_eq!(cluster.run(1, healthy), [(3, SlowCause::Disk)]);
}
