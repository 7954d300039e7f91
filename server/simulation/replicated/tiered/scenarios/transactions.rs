//! Transactions whose first records are deleted, or whose last records are lost (TS15, TS17).

use super::{LOG_START, with_idle};
use crate::connection::ConnectionLost;
use crate::replicated::atomic::Writer;
use crate::replicated::known::Topic;
use crate::replicated::scripted::{ScenarioClient, TOPIC_RESOURCE};
use crate::replicated::{load, ms};

/// The special timestamp of ListOffsets for the high watermark.
const END: i64 = -1;
/// The number of records in each batch of a [`Writer`].
const BATCH_RECORDS: usize = 3;

impl ScenarioClient<'_> {
    /// Returns a transactional producer whose transactions outlast the scenario.
    fn patient_writer(&self) -> Writer {
        let clients = self.clients.clone();
        self.cluster.world.block_on(self.cluster.clients, async move |io| {
            let mut writer = Writer::new(clients.router(io, 0), Topic::Atomic, 0);
            writer.timeout_ms = 600_000;
            writer.begin().await;
            writer
        })
    }

    /// Writes the transaction's batch with the index `batch`.
    fn write(&self, mut writer: Writer, batch: i32) -> Writer {
        self.cluster.world.block_on(self.cluster.clients, async move |_| {
            writer.refresh_metadata().await;
            while writer.send_batch(batch).await.code() != 0 {
                writer.refresh_metadata().await;
            }
            writer
        })
    }

    fn finish(&self, writer: Writer, committed: bool) {
        self.cluster.world.block_on(self.cluster.clients, move |_| writer.finish(committed));
    }

    fn configure_atomic(&self, name: &'static str, value: &'static str) {
        self.set_config(TOPIC_RESOURCE, "atomic", name, value);
    }

    /// Writes a record that is in no transaction, and waits until its segment is sealed.
    fn fill_segment(&self) {
        self.produce(vec![(1, None)]);
        self.cluster.world.run_for(ms(4_000));
    }

    fn stop_follower(&self) {
        self.kill(self.broker(3));
        self.move_to(&[2, 3], 1);
        self.cluster.world.run_for(ms(5_000));
    }

    fn stable_offset(&self) -> i64 {
        self.retry(async |_, router, id| load::last_stable_offset(router, id).await)
    }

    /// Returns the number of transactional records that a `read_committed` consumer gets from replica number `round`.
    fn count_committed(&self, round: usize) -> usize {
        self.read(round).iter().filter(|(_, value)| value.is_some()).count()
    }
}

/// How the first records of a transaction are deleted.
#[derive(Clone, Copy)]
pub(crate) enum Deletion {
    Retention,
    DeleteRecords,
}

/// A follower restarts its log after the first records of an open transaction, leads for a while, and hands back.
pub(crate) fn delete_first_records(deletion: Deletion, is_tiered: bool) {
    with_idle(1, Topic::Atomic, |client, _, nemesis| {
        let writer = client.patient_writer();
        client.configure_atomic("remote.storage.enable", if is_tiered { "true" } else { "false" });
        client.move_to(&[2, 3], 2);
        client.stop_follower();
        let writer = client.write(writer, 0);
        client.fill_segment();
        match deletion {
            Deletion::Retention => client.configure_atomic("retention.ms", "1000"),
            Deletion::DeleteRecords => {
                client.retry(async |clients, router, id| load::delete_before(clients, router, id, 4).await)
            }
        }
        client.retry(async |_, router, id| {
            (load::log_start_offset(router, id).await? >= 3).then_some(()).ok_or(ConnectionLost)
        });
        client.configure_atomic("retention.ms", "-1");
        client.fill_segment();
        let writer = client.write(writer, 1);
        nemesis.start_all();
        client.move_to(&[3, 2], 2);
        client.fill_segment();
        let stable_on_follower = client.stable_offset();
        let end = client.offset(END);
        client.move_to(&[2, 3], 2);
        client.cluster.world.run_for(ms(3_000));
        let stable_on_leader = client.stable_offset();
        let later_end = client.offset(END);
        client.finish(writer, false);
        assert_eq!(client.count_committed(0), 0, "aborted records were delivered");
        assert_eq!(later_end, end, "a leader has written a marker");
        assert_eq!(stable_on_leader, client.offset(LOG_START));
        assert_eq!(stable_on_follower, stable_on_leader, "the replicas disagree about the open transaction");
        assert_eq!(client.count_committed(1), 0);
    });
}

#[test]
#[ignore = "long"]
fn a_leader_leaves_a_transaction_open_whose_first_records_were_deleted() {
    delete_first_records(Deletion::Retention, true);
    delete_first_records(Deletion::DeleteRecords, true);
}

#[test]
#[ignore = "long"]
fn replicas_of_a_local_topic_agree_on_a_transaction_whose_first_records_were_deleted() {
    delete_first_records(Deletion::Retention, false);
    delete_first_records(Deletion::DeleteRecords, false);
}

/// Commits a transaction of `written` batches, of which only the first is uploaded. Broker 3 has `replicated` of them
/// and no marker, and is elected uncleanly. Then runs `check`.
fn lose_commit_marker(replicated: i32, written: i32, check: impl FnOnce(&ScenarioClient<'_>)) {
    with_idle(1, Topic::Atomic, |client, _, nemesis| {
        let mut writer = client.patient_writer();
        client.configure_atomic("unclean.leader.election.enable", "true");
        client.move_to(&[2, 3], 2);
        for batch in 0..=written {
            if batch == replicated {
                client.stop_follower();
            }
            if batch == 1 {
                client.cluster.world.run_for(ms(5_000));
                client.configure_atomic("segment.ms", "3600000");
            }
            if batch < written {
                writer = client.write(writer, batch);
            }
        }
        client.finish(writer, true);
        client.wait_for_eviction(BATCH_RECORDS as i64);
        client.fail_over_to(3);
        check(client);
        nemesis.start_all();
        // The final check expects each transaction in both partitions.
        client.retry(async |clients, router, id| load::delete_before(clients, router, id, -1).await);
    });
}

#[test]
#[ignore = "long"]
fn a_transaction_that_an_unclean_leader_has_in_full_stays_committed() {
    lose_commit_marker(0, 1, |client| assert_eq!(client.count_committed(1), BATCH_RECORDS));
    lose_commit_marker(2, 2, |client| assert_eq!(client.count_committed(1), 2 * BATCH_RECORDS));
}

#[test]
#[ignore = "long"]
fn a_transaction_that_an_unclean_leader_has_in_part_is_hidden_on_every_replica() {
    for (replicated, written) in [(0, 2), (2, 3)] {
        lose_commit_marker(replicated, written, |client| {
            assert_eq!(client.count_committed(1), 0, "a part of a transaction was delivered");
            // The marker is evicted too. Broker 2 then gets the log state from the leader, and broker 3 from its disk.
            client.configure_atomic("segment.ms", "500");
            client.fill_segment();
            client.wait_for_eviction(client.offset(END));
            client.broker(2).start(1, false);
            client.move_to(&[2, 3], 2);
            assert_eq!(client.count_committed(0), 0);
            client.cluster.world.run_for(ms(3_000));
            client.kill(client.broker(3));
            client.broker(3).start(2, false);
            client.move_to(&[3, 2], 2);
            assert_eq!(client.count_committed(1), 0);
        });
    }
}

#[test]
#[ignore = "long"]
fn a_revoked_transaction_is_whole_again_if_its_first_leader_returns() {
    lose_commit_marker(0, 2, |client| {
        assert_eq!(client.count_committed(1), 0, "a part of a transaction was delivered");
        client.fail_over_to(2);
        assert_eq!(client.count_committed(0), 2 * BATCH_RECORDS);
    });
}

/// The log has dropped the leader epoch of the transaction's last record, which the manifest lists.
#[test]
#[ignore = "long"]
fn uploads_continue_after_a_commit_whose_records_were_deleted() {
    with_idle(1, Topic::Atomic, |client, _, _| {
        client.move_to(&[2], 1);
        let writer = client.write(client.patient_writer(), 0);
        client.fill_segment();
        client.retry(async |clients, router, id| load::delete_before(clients, router, id, 4).await);
        client.fill_segment();
        client.configure_atomic("segment.ms", "3600000");
        client.finish(writer, true);
        client.wait_for_eviction(5);
    });
}
