//! Lag in seconds is within two seconds or 5 % of the truth, which virtual time gives exactly.

use std::rc::Rc;
use std::time::Duration;

use engine::node::group_lag::{LagRequest, LagResponse};
use engine_runtime::io::Instant;
use engine_runtime::io::sim::CrashKind;
use engine_runtime::stats::groups::TopicLag;
use engine_storage::shard::message::PartitionLag;
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
};
use wire::protocol::messages::{CorelogLagRequest, CorelogLagResponse};
use wire::record::BatchBuilder;

use super::atomic::Writer;
use super::known::Topic;
use super::load::{self, Clients};
use super::ms;
use super::nemesis::Nemesis;
use super::scenarios::with_three_idle;
use super::scripted::{ScenarioClient, TOPIC_RESOURCE};
use crate::cluster::Cluster;
use crate::connection::ConnectionLost;

/// The only producer of a partition, which knows when each offset was appended.
struct Timeline<'a> {
    client: ScenarioClient<'a>,
    appended: Vec<Instant>,
}

fn with_timeline(topic: Topic, replicas: &'static [i32], test: impl FnOnce(&mut Timeline<'_>, &mut Nemesis<'_>)) {
    with_three_idle(1, topic, |cluster: &Cluster, clients: &Rc<Clients>, nemesis| {
        let client = ScenarioClient { cluster, clients, partition_id: (topic, 0) };
        client.move_to(replicas, replicas.len());
        test(&mut Timeline { client, appended: Vec::new() }, nemesis);
        nemesis.start_all();
    });
}

impl Timeline<'_> {
    fn wait(&self, seconds: u64) {
        self.client.cluster.world.run_for(Duration::from_secs(seconds));
    }

    /// Appends one batch with `keys`. Its timestamps are ten years behind or ahead, in turn. On a compacted topic they
    /// are always behind, because a future one keeps the segment from being sealed.
    fn produce(&mut self, keys: &[u64]) {
        let records: Vec<_> =
            keys.iter().zip(self.appended.len() as u64..).map(|(key, value)| (*key, Some(value))).collect();
        let is_old = self.appended.len().is_multiple_of(2) || self.client.partition_id.0 == Topic::Keyed;
        self.client.retry(async move |clients, router, partition_id| {
            let timestamp = router.io.wall_clock_ms() + if is_old { -315_360_000_000 } else { 315_360_000_000 };
            let mut batch = BatchBuilder::new();
            for (key, value) in &records {
                let value = value.map(|value| value.to_be_bytes().repeat(1 + value as usize % 20));
                batch.append(timestamp, Some(&key.to_be_bytes()), value.as_deref(), &[]);
            }
            load::send(clients, router, partition_id, &mut [(records.clone(), batch.finish().into())].into()).await
        });
        self.note(keys.len());
    }

    /// Appends a record with a new key, and then waits, for each of `pauses` in seconds.
    fn produce_and_wait(&mut self, pauses: &[u64]) {
        for pause in pauses {
            self.produce(&[1_000 + self.appended.len() as u64]);
            self.wait(*pause);
        }
    }

    /// Notes that `offsets` offsets have just been appended.
    fn note(&mut self, offsets: usize) {
        self.appended.extend(std::iter::repeat_n(self.client.cluster.world.now(), offsets));
    }

    fn lag(&self, offset: usize) -> PartitionLag {
        self.client.retry(async move |_, router, partition_id| {
            let offsets = vec![(partition_id.0.name().to_owned(), vec![(0, offset as i64)])];
            let body = serde_json::to_vec(&LagRequest { offsets, ..LagRequest::default() }).expect("JSON").into();
            let reply = router.request(router.partition(partition_id)?.leader, CorelogLagRequest { body }, 0).await?;
            let response: LagResponse =
                serde_json::from_slice(&reply.message::<CorelogLagResponse<'_>>().body).expect("JSON");
            response.offsets[0].map_err(|_| ConnectionLost)
        })
    }

    /// Asserts that the first unconsumed record of a consumer at `offset` is the one at `record`.
    #[track_caller]
    fn assert_age(&self, offset: usize, record: Option<usize>) {
        let lag = self.lag(offset);
        let truth_ms = record.map(|at| self.client.cluster.world.now().since(self.appended[at]).as_millis() as u64);
        let is_near = |ms: u64| lag.age_ms > 0 && lag.age_ms.abs_diff(ms) <= (ms / 20).max(2_000);
        let is_right = truth_ms.map_or(lag.age_ms == 0, is_near);
        assert!(is_right && !lag.is_estimate, "offset {offset}: expected {truth_ms:?} ms, found {lag:?}");
    }

    #[track_caller]
    fn assert_all_ages(&self) {
        for offset in 0..self.appended.len() {
            self.assert_age(offset, Some(offset));
        }
        self.assert_age(self.appended.len(), None);
    }

    fn restart(&self, index: usize, is_clean: bool) {
        let (world, broker) = (&self.client.cluster.world, &self.client.cluster.brokers()[index]);
        if is_clean {
            world.stop(broker.broker);
        } else {
            world.crash(broker.broker, CrashKind::Kill);
        }
        assert!(world.run_until(ms(30_000), || !broker.is_running()));
        broker.start(2, false);
    }

    fn commit(&self, offset: i64) {
        self.client.retry(async move |_, router, (topic, _)| {
            let partitions = vec![OffsetCommitRequestPartition { committed_offset: offset, ..Default::default() }];
            let topics = vec![OffsetCommitRequestTopic { name: topic.name().into(), partitions, ..Default::default() }];
            let request = OffsetCommitRequest { group_id: "watched".into(), topics, ..Default::default() };
            let reply = router.request_coordinator("watched", &request, 8).await?;
            let error = reply.message::<OffsetCommitResponse<'_>>().topics[0].partitions[0].error_code;
            (error == 0).then_some(()).ok_or(ConnectionLost)
        });
    }

    /// Returns the index of the one running broker that publishes the group of [`Timeline::commit`], and the lag.
    fn published(&self) -> (usize, TopicLag) {
        let mut found = Vec::new();
        for (index, broker) in self.client.cluster.brokers().iter().enumerate().filter(|(_, it)| it.is_running()) {
            for core in broker.stats() {
                let samples = core.groups.load();
                found.extend(samples.iter().filter(|it| &*it.id == "watched").map(|it| (index, it.topics[0].clone())));
            }
        }
        assert_eq!(found.len(), 1, "{found:?}");
        found.remove(0)
    }
}

/// `corelog explain` takes an age of 0 to mean that a group has consumed every record.
#[test]
fn a_record_has_an_age_at_once_and_after_the_clock_goes_back() {
    with_timeline(Topic::Kept, &[2], |timeline, _| {
        let cluster = timeline.client.cluster;
        for offset in 0..10 {
            timeline.produce(&[offset as u64]);
            timeline.assert_age(offset, Some(offset));
            cluster.world.run_for(ms(100));
        }
        cluster.world.jump_wall_clock(cluster.brokers()[1].broker, -20_000);
        assert_eq!([0, 10].map(|offset| timeline.lag(offset).age_ms), [1, 0]);
    });
}

#[test]
#[ignore = "long"]
fn ages_ignore_timestamps_and_survive_restarts() {
    with_timeline(Topic::Kept, &[2], |timeline, _| {
        timeline.produce_and_wait(&[1; 30]);
        timeline.produce_and_wait(&[7, 0, 5]);
        timeline.assert_all_ages();
        // Without `segment.ms`, a segment has one receive time for all these records.
        timeline.client.set_config(TOPIC_RESOURCE, "kept", "segment.ms", "999999999999");
        for is_clean in [false, true, false] {
            timeline.produce_and_wait(&[4, 4]);
            timeline.restart(1, is_clean);
            timeline.assert_all_ages();
        }
    });
}

#[test]
#[ignore = "long"]
fn ages_survive_a_leader_change_and_reach_a_new_replica() {
    with_timeline(Topic::Kept, &[2, 1], |timeline, _| {
        let cluster = timeline.client.cluster;
        timeline.client.set_config(TOPIC_RESOURCE, "kept", "segment.ms", "999999999999");
        cluster.world.jump_wall_clock(cluster.brokers()[2].broker, -20_300);
        timeline.produce_and_wait(&[5, 5, 5]);
        // The records are now in one segment.
        timeline.restart(1, true);
        timeline.produce_and_wait(&[5]);
        timeline.client.move_to(&[2, 1], 2);
        timeline.client.move_to(&[2], 1);
        timeline.client.move_to(&[3], 1);
        timeline.assert_all_ages();
        timeline.wait(3);
        timeline.restart(2, false);
        timeline.assert_all_ages();

        timeline.client.move_to(&[3, 1], 2);
        timeline.produce_and_wait(&[5, 5]);
        timeline.client.kill(&cluster.brokers()[2]);
        timeline.assert_all_ages();
    });
}

#[test]
#[ignore = "long"]
fn truncated_offsets_get_the_times_of_their_new_records() {
    with_timeline(Topic::Risky, &[2, 3], |timeline, nemesis| {
        let brokers = timeline.client.cluster.brokers();
        timeline.produce_and_wait(&[3]);
        timeline.client.kill(&brokers[2]);
        timeline.produce_and_wait(&[3, 3]);
        timeline.restart(1, true);
        timeline.assert_all_ages();
        timeline.client.kill(&brokers[1]);
        brokers[2].start(1, false);
        timeline.appended.truncate(1);
        timeline.client.move_to(&[3, 2], 1);
        nemesis.start_all();
        timeline.client.move_to(&[3, 2], 2);
        timeline.produce_and_wait(&[4, 4]);
        timeline.client.move_to(&[2, 3], 2);
        timeline.assert_all_ages();
    });
}

#[test]
fn ages_follow_a_correction_of_the_clock() {
    with_timeline(Topic::Kept, &[2], |timeline, _| {
        let cluster = timeline.client.cluster;
        timeline.produce_and_wait(&[4, 4]);
        cluster.world.jump_wall_clock(cluster.brokers()[1].broker, 3_600_000);
        timeline.wait(1);
        timeline.produce_and_wait(&[4]);
        timeline.assert_all_ages();
    });
}

#[test]
#[ignore = "long"]
fn compaction_gaps_are_not_unconsumed_records() {
    with_timeline(Topic::Keyed, &[2, 1], |timeline, _| {
        for keys in [&[1][..], &[2, 3], &[1, 3]] {
            timeline.produce(keys);
            timeline.wait(6);
        }
        timeline.produce_and_wait(&[2; 4]);
        for replicas in [&[2, 1], &[3, 2]] {
            timeline.client.move_to(replicas, 2);
            // Offset 0 was a whole batch, and offset 2 the end of one.
            [(0, 1), (1, 1), (2, 3), (4, 4)].into_iter().for_each(|(at, record)| timeline.assert_age(at, Some(record)));
        }
    });
}

#[test]
#[ignore = "long"]
fn markers_and_aborted_records_do_not_count_but_open_transactions_do() {
    with_timeline(Topic::Keyed, &[2], |timeline, _| {
        let (cluster, clients) = (timeline.client.cluster, timeline.client.clients);
        timeline.client.set_config(TOPIC_RESOURCE, "keyed", "min.compaction.lag.ms", "999999999");
        for (start, committed) in [(0, true), (4, false)] {
            let shared = clients.clone();
            let open = move |io| Writer::new(shared.router(io, 0), Topic::Keyed, 0).leave_open();
            let writer = cluster.world.block_on(cluster.clients, open);
            timeline.note(3);
            timeline.wait(5);
            timeline.assert_age(start, Some(start));
            cluster.world.block_on(cluster.clients, move |_| writer.finish(committed));
            timeline.note(1);
            timeline.wait(5);
        }
        for is_restarted in [false, true] {
            if is_restarted {
                timeline.restart(1, true);
            }
            timeline.assert_age(2, Some(2));
            (3..=8).for_each(|offset| timeline.assert_age(offset, None));
        }
        timeline.produce_and_wait(&[5]);
        (3..=8).for_each(|offset| timeline.assert_age(offset, Some(8)));
    });
}

#[test]
#[ignore = "long"]
fn the_coordinator_alone_publishes_lag_trend_and_deleted_records() {
    with_timeline(Topic::Short, &[2], |timeline, _| {
        timeline.client.set_config(TOPIC_RESOURCE, "short", "retention.bytes", "-1");
        timeline.client.set_config(TOPIC_RESOURCE, "short", "retention.ms", "1000000");
        timeline.produce_and_wait(&[6, 0, 0]);
        timeline.commit(0);
        timeline.wait(6);
        let (coordinator, _) = timeline.published();
        let leader: &[i32] = if coordinator == 1 { &[3] } else { &[2] };
        timeline.client.move_to(leader, 1);
        timeline.produce_and_wait(&[2; 6]);
        timeline.wait(6);
        let (_, lag) = timeline.published();
        // A measurement is up to five seconds old.
        let truth_ms = timeline.client.cluster.world.now().since(timeline.appended[0]).as_millis() as u64;
        assert!((truth_ms - 7_000..truth_ms + 2_000).contains(&lag.age_ms), "{truth_ms}: {lag:?}");
        assert_eq!((lag.records, lag.expired_records, lag.retention_ratio), (9, 0, lag.age_ms as f64 / 1e6));
        assert_eq!(lag.change.map(|change| (change.produced, change.growth)), Some((6, 6)));

        timeline.client.retry(async |clients, router, id| load::delete_before(clients, router, id, 2).await);
        timeline.assert_age(0, Some(2));
        timeline.wait(11);
        assert_eq!(timeline.published().1.expired_records, 2);
        timeline.commit(9);
        timeline.wait(6);
        let (_, lag) = timeline.published();
        assert_eq!((lag.records, lag.age_ms, lag.expired_records), (0, 0, 2));

        timeline.client.kill(&timeline.client.cluster.brokers()[leader[0] as usize - 1]);
        timeline.wait(9);
        assert_eq!(timeline.published().1.unknown_partitions, 1);
    });
}

#[test]
#[ignore = "long"]
fn lag_without_a_commit_survives_the_loss_of_the_leader_and_the_coordinator() {
    with_timeline(Topic::Kept, &[2], |timeline, nemesis| {
        let brokers = timeline.client.cluster.brokers();
        timeline.produce_and_wait(&[0, 0, 5]);
        // The leader cannot tell the end of its log at the time of the commit. An offset of −1 is no position.
        timeline.client.kill(&brokers[1]);
        timeline.commit(-1);
        nemesis.start_all();
        timeline.produce_and_wait(&[0, 0]);
        timeline.client.move_to(&[2, 3, 1], 3);
        timeline.wait(11);
        let (coordinator, lag) = timeline.published();
        assert_eq!((lag.records, lag.unknown_partitions), (2, 0));
        timeline.restart(coordinator, false);
        timeline.produce_and_wait(&[15]);
        assert_eq!(timeline.published().1.records, 3);
    });
}
