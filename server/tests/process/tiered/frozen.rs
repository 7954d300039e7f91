//! Tests partitions whose store has commits that the metadata does not know.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use wire::protocol::ErrorCode;

use super::{Tiered, value};
use crate::broker::await_some;
use crate::client::TOPIC;
use crate::cluster::Cluster;

impl Tiered {
    /// Leaves the nodes stopped, on copies of their disks with four records. The store has twelve.
    fn roll_back(&mut self) {
        let copy = |tiered: &Tiered, number: u8| -> PathBuf { tiered.cluster.folders[number as usize].path("copy") };
        self.produce(0..4);
        self.await_eviction(3);
        (0..self.nodes).for_each(|number| self.cluster.kill(number));
        for number in 0..self.nodes {
            let data = self.cluster.folders[number as usize].data();
            let status = Command::new("cp").arg("-a").arg(data).arg(copy(self, number)).status();
            assert!(status.is_ok_and(|status| status.success()));
        }
        self.start();
        for end in [6, 9, 12] {
            self.produce(end - 2..end + 1);
            self.await_eviction(end);
        }
        for number in 0..self.nodes {
            self.cluster.lose_disk(number);
            fs::rename(copy(self, number), self.cluster.folders[number as usize].data()).expect("the copy exists");
        }
    }

    /// Checks that the partition acknowledges no record until it is adopted, and that it then continues the store.
    fn reject_until_adopted(&self) {
        let objects = self.objects(".log.");
        let error = await_some("a leader's response", || {
            let (error, _) = self.leader().produce(&value(99)).ok()?;
            (error != ErrorCode::NotLeaderOrFollower.code()).then_some(error)
        });
        assert_eq!(error, ErrorCode::KafkaStorageError.code());
        let cli = self.cluster.cli(0);
        let explained = cli.run(&format!("explain {TOPIC}")).expect_status(3).stdout;
        assert!(
            explained.contains("its remote tier is frozen") && explained.contains("remote adopt --all"),
            "{explained}"
        );
        assert_eq!(self.objects(".log."), objects);
        let (status, output) = self.remote(&["adopt", "--all"]);
        assert!(status == 1 && output.contains("offsets 0 to 11") && output.contains("DISCARDED"), "{output}");
        let (status, output) = self.remote(&["adopt", "--all", "--yes"]);
        assert_eq!(status, 0, "{output}");
        self.produce(12..16);
        self.await_eviction(15);
        self.assert_records(16);
        assert!(!cli.run(&format!("explain {TOPIC}")).stdout.contains("frozen"));
    }
}

#[test]
#[ignore = "long"]
fn a_single_node_freezes_and_adopts_after_a_rollback() {
    let mut tiered = Tiered::new(64, 1);
    tiered.roll_back();
    tiered.start();
    tiered.reject_until_adopted();
}

#[test]
#[ignore = "long"]
fn a_cluster_freezes_and_adopts_after_a_rollback() {
    let mut tiered = Tiered::new(65, 3);
    tiered.roll_back();
    tiered.start();
    tiered.await_partition("the freeze", |it| it["is_frozen"] == true);
    tiered.reject_until_adopted();
}

#[test]
#[ignore = "long"]
fn no_record_is_acknowledged_between_force_standalone_and_the_adoption() {
    let mut tiered = Tiered::of(Cluster::new(68, &[0]), 1);
    let status = tiered.cluster.await_status(0, "a cluster id", |it| it["cluster_id"].is_string());
    let confirm = format!("--confirm={}", status["cluster_id"].as_str().expect("an id"));
    tiered.roll_back();
    let data = tiered.cluster.folders[0].data().display().to_string();
    let output = tiered.cluster.output(&["metadata", "force-standalone", &data, &confirm]);
    assert!(output.status.success(), "{output:?}");
    tiered.start();
    tiered.reject_until_adopted();
}
