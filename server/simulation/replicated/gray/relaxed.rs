//! Relaxed topics on three nodes: what is acknowledged early, what readers see, and what survives crashes.

mod speed;

use std::time::Duration;

use engine_control::controller::remote::RemoteRestore;
use engine_control::controller::{ControllerReply, ControllerRequest, NewTopic};
use engine_metadata::partitions::{NO_EPOCH, NO_LEADER};
use engine_runtime::io::sim::CrashKind;
use testkit::{CapturedLog, CreateTopics, Fetch, Produce, TestRng};
use wire::protocol::messages::create_topics::CreateTopicsResponse;
use wire::protocol::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::protocol::messages::elect_leaders::ElectLeadersRequest;
use wire::protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use wire::protocol::{ErrorCode, Request, Uuid};
use wire::record::BatchBuilder;

use super::producer::Traffic;
use super::rig::{Policy, Rig, Role, Setup};
use super::{GrayFault, seconds};
use crate::clients::error;
use crate::connection::Connection;
use crate::replicated::scripted::TOPIC_RESOURCE;
use crate::replicated::{Router, addresses, load, ms};

const TOPIC: &str = "relaxed";
const RELAXED: (&str, &str) = ("durability", "relaxed");
const FLUSH_MS: u64 = 100;
/// No request that waits for a flush of [`FLUSH_MS`] takes less.
const EARLY: Duration = Duration::from_millis(20);

/// Starts three nodes without the rig's own load.
fn start_idle(policy: Policy) -> Rig {
    Rig::start(Setup { partitions: 0, policy, journal_bytes: 128 << 20, ..Setup::new(3, Role::Leader) })
}

/// Starts three nodes with one relaxed partition on `replicas`, which has one committed record.
fn start(policy: Policy, replicas: &[i32], configs: &[(&str, &str)]) -> Rig {
    let mut rig = start_idle(policy);
    rig.create(CreateTopics::assigned(TOPIC, [replicas]).configs(&[RELAXED]).configs(configs));
    assert_eq!(rig.write(-1, 10), Ok(0));
    rig.run_for(ms(200));
    rig
}

/// Like [`start`], but the topic does not allow receipts. A restored topic is like one from below level 3 in that.
fn start_partly_relaxed() -> Rig {
    let mut rig = start_idle(Policy::SettingOff);
    let configs = vec![(RELAXED.0.to_owned(), Some(RELAXED.1.to_owned()))];
    let topic =
        NewTopic { name: TOPIC.to_owned(), partitions: 1, replication_factor: 3, configs, ..NewTopic::default() };
    let step = RemoteRestore::Topic { id: Uuid([7; 16]), topic, pointers: Default::default() };
    let reply = rig.broker(1).on_core(async |core| core.controller(ControllerRequest::RestoreRemote(step)).await);
    assert_eq!(reply, Some(ControllerReply::Done(Ok(()))));
    rig.run_for(ms(500));
    assert_eq!(rig.write(-1, 10), Ok(0));
    rig.run_for(ms(200));
    rig
}

fn batch(value_bytes: usize) -> Vec<u8> {
    let mut builder = BatchBuilder::new();
    builder.append(0, None, Some(&vec![7; value_bytes]), &[]);
    builder.finish()
}

fn result<T>(code: i16, value: T) -> Result<T, ErrorCode> {
    if code == 0 { Ok(value) } else { Err(error(code)) }
}

impl Rig {
    fn create(&mut self, topic: CreateTopics) {
        let request = topic.timeout_ms(5_000).build();
        let addresses = addresses(&self.cluster);
        self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            let reply = Router::new(io, addresses, TestRng::new(1, 0)).request_any(request, 7).await;
            assert_eq!(
                reply.expect("the broker answers").message::<CreateTopicsResponse<'_>>().topics[0].error_code,
                0
            );
        });
        self.run_for(ms(500));
    }

    fn call<R: Request<'static> + 'static>(&self, broker: i32, request: R, version: i16) -> R::Response<'static> {
        let address = self.broker(broker).address;
        self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            Connection::connect(&io, address, "relaxed").await.call(&request, version).await
        })
    }

    fn leader(&self) -> i32 {
        self.state(TOPIC).leader
    }

    /// Produces one record, and returns its offset.
    fn write(&self, acks: i16, value_bytes: usize) -> Result<i64, ErrorCode> {
        let request = Produce::topic(TOPIC).batch(0, batch(value_bytes)).acks(acks).timeout_ms(5_000).build();
        let response = self.call(self.leader(), request, 11);
        let reported = &response.responses[0].partition_responses[0];
        result(reported.error_code, reported.base_offset)
    }

    /// Produces one record. Returns true if the response came before a flush of [`FLUSH_MS`].
    fn is_early(&self, acks: i16, value_bytes: usize) -> bool {
        let began = self.now();
        self.write(acks, value_bytes).expect("the record is acknowledged");
        self.now().since(began) < EARLY
    }

    fn is_acknowledged_early(&self) -> bool {
        self.is_early(-1, 10)
    }

    fn latest_offset(&self) -> Result<i64, ErrorCode> {
        self.offset_at(-1)
    }

    fn offset_at(&self, timestamp: i64) -> Result<i64, ErrorCode> {
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: TOPIC.into(), partitions }];
        let response = self.call(self.leader(), ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }, 8);
        result(response.topics[0].partitions[0].error_code, response.topics[0].partitions[0].offset)
    }

    fn high_watermark(&self) -> i64 {
        let response = self.call(self.leader(), Fetch::topic(TOPIC).partition(0, 0).wait_for(0, 0).build(), 12);
        response.responses[0].partitions[0].high_watermark
    }

    fn unflushed_records(&self) -> i64 {
        self.broker(self.leader()).stats().iter().map(|core| core.acknowledged_not_durable.get()).sum()
    }

    fn slow_down_all_flushes(&self) {
        (1..=3).for_each(|id| self.inject(GrayFault::SlowFlush(FLUSH_MS), id, &self.peers_of(id)));
    }

    fn freeze_disk(&self, id: i32) {
        self.inject(GrayFault::FrozenDisk(2_500), id, &self.peers_of(id));
    }

    fn cut_power(&self, id: i32) {
        self.cluster.world.crash(self.broker(id).broker, CrashKind::TotalPowerLoss);
    }

    /// Starts brokers together, because none becomes ready without a quorum.
    fn start_brokers(&self, ids: &[i32]) {
        ids.iter().for_each(|id| self.broker(*id).start(self.setup.shards, false));
        assert!(self.cluster.world.run_until(seconds(60), || ids.iter().all(|id| self.broker(*id).is_ready())));
    }

    pub(super) fn set_durability(&self, topic: &'static str, value: &'static str) {
        self.retry("set the durability", async move |router| {
            load::set_config(router, TOPIC_RESOURCE, topic, RELAXED.0, value).await
        });
    }
}

pub(crate) fn write_and_read_during_a_flush() {
    for replicas in [&[1][..], &[1, 2, 3]] {
        let rig = start(Policy::Usual, replicas, &[]);
        rig.slow_down_all_flushes();
        assert!(rig.is_acknowledged_early());
        assert_eq!(rig.high_watermark(), 1, "a consumer sees an unflushed record");
        assert_eq!(rig.unflushed_records(), 1);
        assert_eq!(rig.latest_offset(), Ok(2), "the latest offset misses an acknowledged record");
        assert_eq!(rig.unflushed_records(), 0);

        assert!(rig.is_acknowledged_early());
        let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 3 }];
        let topics = vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }];
        let response = rig.call(1, DeleteRecordsRequest { topics, timeout_ms: 5_000 }, 2);
        assert_eq!(response.topics[0].partitions[0].low_watermark, 3);
    }
}

#[test]
fn a_record_is_acknowledged_before_its_flush_and_visible_after_it() {
    write_and_read_during_a_flush();
}

#[test]
fn an_acknowledgement_waits_for_the_receipt_of_every_follower() {
    let rig = start(Policy::Usual, &[1, 2, 3], &[]);
    rig.inject(GrayFault::Distance(60), 3, &[1]);
    assert!(!rig.is_acknowledged_early());
}

#[test]
fn the_latest_offset_is_the_high_watermark_while_an_acknowledged_record_cannot_be_committed() {
    let mut rig = start(Policy::Usual, &[1, 2], &[("min.insync.replicas", "2")]);
    rig.freeze_disk(2);
    assert!(rig.is_acknowledged_early());
    rig.cut_power(2);
    rig.wait_for("the shrink", seconds(30), |rig| rig.state(TOPIC).isr == [1]);
    rig.run_for(ms(500));
    assert_eq!([-1, -2, 0, 1].map(|timestamp| rig.offset_at(timestamp)), [Ok(1), Ok(0), Ok(0), Ok(-1)]);
    rig.start_broker(2);
    rig.wait_for_return(2, seconds(30));
    rig.run_for(ms(500));
    assert_eq!(rig.latest_offset(), Ok(2));
}

/// The promotion of a mirror waits until its copy has reached this offset.
#[test]
fn the_end_of_the_leader_epoch_covers_an_acknowledged_record_before_its_flush() {
    let rig = start(Policy::Usual, &[1, 2], &[]);
    rig.freeze_disk(1);
    assert!(rig.is_acknowledged_early());
    let leader_epoch = rig.state(TOPIC).leader_epoch;
    let partitions = vec![OffsetForLeaderPartition { leader_epoch, ..Default::default() }];
    let topics = vec![OffsetForLeaderTopic { topic: TOPIC.into(), partitions }];
    let response = rig.call(1, OffsetForLeaderEpochRequest { replica_id: -1, topics }, 4);
    assert_eq!(response.topics[0].partitions[0].end_offset, 2);
}

#[test]
fn only_a_crash_of_the_single_replica_is_logged_as_a_possible_loss() {
    let log = CapturedLog::start();
    let mut rig = start(Policy::Usual, &[2], &[]);
    let restart = |rig: &mut Rig| {
        rig.start_broker(2);
        rig.wait_for("an election", seconds(30), |rig| rig.leader() == 2);
        rig.run_for(seconds(1));
    };
    rig.stop(2);
    restart(&mut rig);
    log.assert_lines(0, &["may be lost"]);
    rig.cut_power(2);
    restart(&mut rig);
    log.assert_lines(1, &["possible loss", "partition=relaxed-0", "offset=1"]);
}

pub(crate) fn stall_one_follower() {
    for (value_bytes, expected) in [(10, 9..=10), (900_000, 4..=4)] {
        let mut rig = start(Policy::Usual, &[1, 2, 3], &[]);
        rig.freeze_disk(3);
        let began = rig.now();
        let mut acknowledged = 0;
        while acknowledged < 20 && rig.is_early(-1, value_bytes) {
            acknowledged += 1;
            rig.run_for((began + ms(20 * acknowledged)).since(rig.now()));
        }
        assert!(expected.contains(&acknowledged), "the window has admitted {acknowledged} batches");
        rig.run_for(seconds(10));
        rig.slow_down_all_flushes();
        assert!(rig.is_acknowledged_early(), "the window opens again");
    }
}

#[test]
fn a_stalled_follower_does_not_close_the_window_for_acks_1() {
    let mut rig = start(Policy::Usual, &[1, 2, 3], &[]);
    rig.freeze_disk(3);
    rig.inject(GrayFault::SlowFlush(FLUSH_MS), 1, &[2, 3]);
    for _ in 0..10 {
        assert!(rig.is_early(1, 10));
        rig.run_for(ms(FLUSH_MS));
    }
}

#[test]
fn the_window_limits_the_age_and_the_size_of_unflushed_records() {
    stall_one_follower();
}

pub(crate) fn stop_the_only_follower() {
    let mut rig = start(Policy::Usual, &[1, 2], &[]);
    rig.stop(2);
    rig.slow_down_all_flushes();
    assert!(!rig.is_acknowledged_early(), "the only copy was acknowledged early");
}

#[test]
fn the_last_member_of_an_isr_waits_for_its_flush() {
    stop_the_only_follower();
}

pub(crate) fn relax_a_topic_without_receipts() {
    let rig = start_partly_relaxed();
    rig.slow_down_all_flushes();
    assert!(!rig.is_acknowledged_early(), "receipts were used without marks");
}

#[test]
fn followers_must_flush_unless_the_topic_allows_receipts() {
    relax_a_topic_without_receipts();
}

#[test]
fn a_switch_of_the_durability_takes_effect_at_once() {
    let mut rig = start(Policy::SettingOff, &[1, 2, 3], &[]);
    rig.slow_down_all_flushes();
    for value in ["flushed", "relaxed"] {
        rig.set_durability(TOPIC, value);
        rig.run_for(seconds(1));
        assert_eq!(rig.is_acknowledged_early(), value == "relaxed");
    }
}

#[test]
fn a_partly_relaxed_topic_uses_receipts_and_marks_once_it_is_set_again() {
    let mut rig = start_partly_relaxed();
    rig.slow_down_all_flushes();
    assert!(!rig.is_acknowledged_early(), "the topic uses receipts too early");
    rig.end_faults();
    rig.set_durability(TOPIC, "relaxed");
    rig.run_for(seconds(1));
    let mut rig = restart_without_the_only_copy(rig);
    rig.start_broker(3);
    rig.run_for(seconds(3));
    assert_eq!(rig.latest_offset(), Ok(3));
}

/// Cuts the power of all nodes when only broker 3 has flushed a further record. Restarts the other two.
fn restart_without_the_only_copy(mut rig: Rig) -> Rig {
    let end = rig.high_watermark();
    [1, 2].into_iter().for_each(|id| rig.freeze_disk(id));
    assert!(rig.is_acknowledged_early());
    rig.run_for(ms(50));
    (1..=3).for_each(|id| rig.cut_power(id));
    rig.start_brokers(&[1, 2]);
    rig.run_for(seconds(20));
    assert_eq!(rig.leader(), NO_LEADER, "a replica leads without an acknowledged record");
    assert_eq!(rig.state(TOPIC).marks, [(1, end), (2, end)]);
    rig
}

pub(crate) fn return_the_only_copy_last() {
    let log = CapturedLog::start();
    let mut rig = restart_without_the_only_copy(start(Policy::Usual, &[1, 2, 3], &[]));
    rig.start_broker(3);
    rig.wait_for("the return of all", seconds(30), |rig| rig.state(TOPIC).isr.len() == 3);
    rig.run_for(ms(500));
    assert_eq!(rig.latest_offset(), Ok(2));
    assert_eq!(rig.state(TOPIC).marks, []);
    log.assert_lines(0, &["unclean leader election"]);
    log.assert_lines(1, &["possible loss", "partition=relaxed-0", "offset=2", "marks=1:1,2:1,3:2"]);
}

#[test]
fn the_highest_mark_wins_once_all_replicas_have_returned() {
    return_the_only_copy_last();
}

#[test]
fn an_unclean_election_ends_the_wait_and_loses_only_the_window() {
    let mut rig = restart_without_the_only_copy(start(Policy::Usual, &[1, 2, 3], &[]));
    rig.call(1, ElectLeadersRequest { election_type: 1, topic_partitions: None, timeout_ms: 5_000 }, 2);
    rig.wait_for("an ISR of two", seconds(30), |rig| rig.leader() != NO_LEADER && rig.state(TOPIC).isr == [1, 2]);
    rig.run_for(ms(500));
    assert_eq!(rig.state(TOPIC).unclean_epoch, NO_EPOCH);
    let cores = rig.cluster.brokers()[..2].iter().flat_map(|broker| broker.stats());
    assert_eq!(cores.map(|core| core.replication.unclean_elections.get()).sum::<u64>(), 1);
    assert_eq!(rig.write(-1, 10), Ok(1));
    rig.start_broker(3);
    rig.wait_for_return(3, seconds(30));
}

#[test]
fn a_replica_that_has_not_crashed_leads_without_waiting_for_the_others() {
    let mut rig = start(Policy::Usual, &[1, 2, 3], &[]);
    (1..=3).for_each(|id| rig.freeze_disk(id));
    assert!(rig.is_acknowledged_early());
    rig.cluster.world.pause(rig.broker(3).broker, seconds(20));
    [1, 2].into_iter().for_each(|id| rig.cut_power(id));
    rig.start_brokers(&[1, 2]);
    rig.wait_for("the return of all", seconds(60), |rig| rig.leader() != NO_LEADER && rig.state(TOPIC).isr.len() == 3);
    rig.run_for(ms(500));
    assert_eq!(rig.latest_offset(), Ok(2));
}

pub(crate) fn slow_down_a_follower_of_relaxed_topics() {
    let mut rig = start_idle(Policy::Usual);
    let mut replicas = rig.peers_of(rig.sick);
    replicas.push(rig.sick);
    rig.create(CreateTopics::assigned(TOPIC, [replicas]).configs(&[RELAXED]));
    rig.produce(TOPIC, 1, Traffic { records_per_second: 30, record_bytes: 2_000 });
    rig.run_for(seconds(3));
    rig.begin_fault(GrayFault::SlowFlush(400));
    rig.wait_for("the removal of the slow follower", seconds(20), |rig| rig.is_in_no_isr(rig.sick));
    rig.finish();
}

#[test]
fn receipts_do_not_hide_a_sick_disk() {
    slow_down_a_follower_of_relaxed_topics();
}
