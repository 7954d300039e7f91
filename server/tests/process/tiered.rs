//! Tests tiered storage with a directory as the store, and the procedures of server/docs/tiered-storage.md.

mod awkward;
mod conformance;
mod forged;
mod frozen;
mod lag;
mod restore;
mod s3_mock;

use std::fs;
use std::path::{Path, PathBuf};

use engine_metadata::configs::broker_configs::STANDARD_AUTHORIZER;
use serde_json::Value;
use testkit::{CreateTopics, FindCoordinator};
use wire::protocol::ErrorCode;
use wire::protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use wire::protocol::messages::delete_acls::{DeleteAclsFilter, DeleteAclsRequest};
use wire::protocol::messages::end_txn::EndTxnRequest;
use wire::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use wire::protocol::messages::init_producer_id::InitProducerIdRequest;
use wire::protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::messages::offset_fetch::OffsetFetchRequest;
use wire::record::BatchBuilder;

use crate::broker::await_some;
use crate::client::{Client, TOPIC, produce_request};
use crate::cluster::Cluster;

const GROUP: &str = "readers";
/// Three records fill a segment.
const RECORD_BYTES: usize = 300_000;

struct Tiered {
    cluster: Cluster,
    nodes: u8,
    store: PathBuf,
}

fn value(number: usize) -> Vec<u8> {
    format!("{number:010}").repeat(RECORD_BYTES / 10).into_bytes()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

impl Tiered {
    /// Starts a single node or a cluster of three, with a tiered topic that keeps no uploaded segment on disk.
    fn new(name: u8, nodes: u8) -> Tiered {
        Tiered::of(Cluster::new(name, if nodes == 1 { &[] } else { &[0, 1, 2] }), nodes)
    }

    fn of(cluster: Cluster, nodes: u8) -> Tiered {
        let mut tiered = Tiered { store: cluster.folders[3].path("store"), cluster, nodes };
        fs::create_dir(&tiered.store).expect("the folder is writable");
        tiered.start();
        let configs = [("remote.storage.enable", "true"), ("segment.bytes", "1048576"), ("local.retention.bytes", "1")];
        let request = CreateTopics::topic(TOPIC, 1).replication_factor(nodes.into()).configs(&configs).build();
        // A new cluster finalizes its version shortly after it has formed.
        await_some("the topic", || {
            tiered.cluster.client(0).request(&request, 7, |it| it.topics[0].error_code).ok().filter(|it| *it == 0)
        });
        tiered
    }

    fn start(&mut self) {
        self.start_with(&[]);
    }

    fn start_with(&mut self, more_flags: &[&str]) {
        let url = format!("file://{}", self.store.display());
        let authorizer = format!("authorizer.class.name={STANDARD_AUTHORIZER}");
        let settings = [
            "auto.leader.rebalance.enable=false",
            "remote.log.manager.task.interval.ms=100",
            "log.retention.check.interval.ms=100",
            "remote.backup.interval.ms=100",
            &authorizer,
            "allow.everyone.if.no.acl.found=true",
        ];
        let flags: Vec<&str> = ["--insecure", "--remote-store", &url]
            .into_iter()
            .chain(settings.into_iter().flat_map(|it| ["--set", it]))
            .collect();
        (0..self.nodes).for_each(|number| self.cluster.start(number, &[&flags, more_flags].concat()));
        (0..self.nodes).for_each(|number| self.cluster.await_ready(number));
    }

    /// Runs `corelog remote`, and returns its exit status and output.
    fn remote(&self, words: &[&str]) -> (i32, String) {
        let address = self.cluster.client_address(0).to_string();
        let output = self.cluster.output(&[&["remote"], words, &["-b", &address]].concat());
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("valid UTF-8");
        (output.status.code().expect("no signal"), text)
    }

    fn await_partition(&self, description: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let status = || serde_json::from_str::<Value>(&self.remote(&["status", "--json"]).1).ok();
        await_some(description, || status()?["partitions"].get(0).cloned().filter(&holds))
    }

    fn leader(&self) -> Client {
        self.cluster.client(self.await_partition("a leader", |_| true)["leader"].as_u64().expect("a node id") as u8)
    }

    fn produce(&self, numbers: std::ops::Range<usize>) {
        for number in numbers {
            let offset =
                await_some("an acknowledgement", || self.leader().produce(&value(number)).ok().filter(|it| it.0 == 0))
                    .1;
            assert_eq!(offset, number as i64);
        }
    }

    fn await_eviction(&self, end: usize) {
        self.await_partition("the eviction", |it| it["remote_end_offset"] == end && it["local_start_offset"] == end);
    }

    fn assert_records(&self, count: usize) {
        let values = await_some("all records", || self.leader().consume().ok().filter(|values| values.len() >= count));
        assert!(values.len() == count && values.iter().enumerate().all(|(number, it)| *it == value(number)));
    }

    fn coordinator(&self) -> Client {
        let find = FindCoordinator::key(GROUP).build();
        let found = || {
            self.cluster
                .client(0)
                .request(&find, 3, |it| u8::try_from(it.node_id).ok().filter(|_| it.error_code == 0))
                .ok()?
        };
        self.cluster.client(await_some("a coordinator", found))
    }

    fn commit(&self, committed_offset: i64) {
        let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: TOPIC.into(), partitions, ..Default::default() }];
        let request = OffsetCommitRequest { group_id: GROUP.into(), topics, ..Default::default() };
        await_some("the commit", || {
            self.coordinator()
                .request(&request, 8, |it| it.topics[0].partitions[0].error_code)
                .ok()
                .filter(|it| *it == 0)
        });
    }

    fn committed(&self) -> i64 {
        let request = OffsetFetchRequest { group_id: GROUP.into(), topics: None, ..Default::default() };
        await_some("the offset", || {
            self.coordinator()
                .request(&request, 7, |it| Some(it.topics.first()?.partitions[0].committed_offset))
                .ok()?
        })
    }

    fn producer_id(&self) -> i64 {
        let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
        await_some("a producer id", || {
            self.cluster.client(0).request(&request, 4, |it| it.producer_id).ok().filter(|id| *id >= 0)
        })
    }

    /// Allows `user` to describe the resource `name`, of the type with Kafka's code `resource_type`.
    fn allow_describe(&self, user: &str, resource_type: i8, name: &str) {
        let (resource_name, principal, host) = (name.into(), user.into(), "*".into());
        let creation = AclCreation {
            resource_type,
            resource_name,
            resource_pattern_type: 3,
            principal,
            host,
            operation: 8,
            permission_type: 3,
        };
        let request = CreateAclsRequest { creations: vec![creation] };
        assert_eq!(self.cluster.client(0).request(&request, 3, |it| it.results[0].error_code).ok(), Some(0));
    }

    /// Deletes all ACLs, and returns their number.
    fn delete_acls(&self) -> usize {
        let any = DeleteAclsFilter {
            resource_type_filter: 1,
            resource_name_filter: None,
            pattern_type_filter: 1,
            principal_filter: None,
            host_filter: None,
            operation: 1,
            permission_type: 1,
        };
        let request = DeleteAclsRequest { filters: vec![any] };
        self.cluster.client(0).request(&request, 3, |it| it.filter_results[0].matching_acls.len()).expect("a response")
    }

    fn await_backup(&self, text: &str) {
        // A file has a suffix with `#` until it is complete.
        let is_complete = |path: &PathBuf| path.file_name().is_some_and(|name| !name.to_string_lossy().contains('#'));
        let has_text = |path: &PathBuf| is_complete(path) && fs::read_to_string(path).is_ok_and(|it| it.contains(text));
        await_some(text, || files(&self.store.join("backup")).into_iter().find(has_text));
    }

    fn objects(&self, part_of_name: &str) -> Vec<PathBuf> {
        let mut all = files(&self.store);
        all.retain(|path| {
            path.strip_prefix(&self.store).is_ok_and(|name| name.to_string_lossy().contains(part_of_name))
        });
        all.sort();
        all
    }
}

fn restore_after_losing_every_disk(name: u8, nodes: u8) {
    let mut tiered = Tiered::new(name, nodes);
    tiered.produce(0..10);
    tiered.await_eviction(9);
    tiered.assert_records(10);
    tiered.allow_describe("User:bob", 2, "other");
    tiered.await_backup(&"User:bob".bytes().map(|byte| format!("{byte:02x}")).collect::<String>());
    tiered.commit(10);
    tiered.await_backup(r#""offset":10"#);
    tiered.await_backup(&format!(r#""name":"{TOPIC}""#));
    let old_id = fs::read_to_string(&tiered.objects("owner/")[0]).expect("a marker holds the cluster id");
    (0..nodes).for_each(|number| tiered.cluster.lose_disk(number));
    tiered.start();
    let early_producer = tiered.producer_id();
    let (status, output) = tiered.remote(&["status"]);
    assert!(status == 3 && output.contains("belongs to another cluster"), "{output}");
    let (status, output) = tiered.remote(&["restore", "--confirm", "other"]);
    assert!(status == 1 && output.contains("nothing was changed"), "{output}");
    let (status, output) = tiered.remote(&["restore", "--confirm", &old_id]);
    assert!(status == 0 && output.contains("Restored 1 topic and the offsets of 1 group"), "{output}");
    tiered.assert_records(9);
    assert_eq!(tiered.committed(), 9, "the saved offset is lowered to the end of the restored log");
    assert!(tiered.producer_id() > early_producer + i64::from(i32::MAX));
    tiered.produce(9..16);
    tiered.await_eviction(15);
    tiered.commit(12);
    assert_eq!(tiered.delete_acls(), 1);
    assert_eq!(tiered.remote(&["restore", "--confirm", &old_id]).0, 0, "a restore can be repeated");
    assert_eq!(tiered.delete_acls(), 0, "a revoked ACL stays revoked");
    assert_eq!(tiered.committed(), 12);
    (0..nodes).for_each(|number| tiered.cluster.kill(number));
    tiered.start();
    tiered.assert_records(16);
    assert_eq!(tiered.remote(&["verify"]).0, 0);
}

/// Commits one transaction that has a batch of 600 KB for each of `words`. Each batch fills a segment.
fn commit_large_transaction(tiered: &Tiered, words: &[&str]) {
    let id = "payments";
    let init = InitProducerIdRequest {
        transactional_id: Some(id.into()),
        transaction_timeout_ms: 60_000,
        ..Default::default()
    };
    let (producer_id, producer_epoch) = await_some("a producer id", || {
        let mut client = tiered.cluster.client(0);
        client.request(&FindCoordinator::key(id).key_type(1).build(), 3, |_| ()).ok()?;
        client.request(&init, 4, |it| (it.error_code == 0).then_some((it.producer_id, it.producer_epoch))).ok()?
    });
    for (sequence, word) in (0..).zip(words) {
        let mut batch = BatchBuilder::new().producer(producer_id, producer_epoch, sequence).transactional(true);
        batch.append(-1, Some(&vec![b'k'; 2 * RECORD_BYTES]), Some(word.as_bytes()), &[]);
        let mut request = produce_request(batch.finish());
        request.transactional_id = Some(id.into());
        await_some("an acknowledgement", || {
            let error = tiered.leader().request(&request, 12, |it| it.responses[0].partition_responses[0].error_code);
            error.ok().filter(|code| *code == 0)
        });
    }
    let end = EndTxnRequest { transactional_id: id.into(), producer_id, producer_epoch, committed: true };
    assert_eq!(tiered.cluster.client(0).request(&end, 5, |it| it.error_code).ok(), Some(0));
}

#[test]
fn a_restore_hides_a_transaction_whose_last_records_are_lost() {
    let mut tiered = Tiered::new(79, 1);
    commit_large_transaction(&tiered, &["debit", "credit"]);
    tiered.await_eviction(1);
    // The second restore finds the marker of the first one only in the log state of a later object.
    for end in [2, 6] {
        tiered.await_backup(&format!(r#""name":"{TOPIC}""#));
        let old_id = fs::read_to_string(&tiered.objects("owner/")[0]).expect("a marker holds the cluster id");
        await_some("a backup", || tiered.objects(&format!("{old_id}/metadata/")).pop());
        tiered.cluster.lose_disk(0);
        tiered.start();
        let (status, output) = tiered.remote(&["restore", "--confirm", &old_id]);
        assert_eq!(status, 0, "{output}");
        tiered.produce(end..end + 1);
        let address = tiered.cluster.client_address(0).to_string();
        let output = tiered.cluster.output(&["topic", "consume", TOPIC, "-b", &address]);
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains(&format!("{end:010}")));
        assert!(!text.contains("debit"), "a part of a transaction was delivered");
        if end == 2 {
            tiered.produce(3..5);
            let large = await_some("an acknowledgement", || tiered.leader().produce(&[b'x'; 1_000_000]).ok());
            assert_eq!(large, (0, 5));
            tiered.produce(6..7);
            tiered.await_eviction(6);
        }
    }
}

#[test]
#[ignore = "long"]
fn a_single_node_is_restored_from_its_store() {
    restore_after_losing_every_disk(61, 1);
}

#[test]
#[ignore = "long"]
fn a_cluster_is_restored_from_its_store() {
    restore_after_losing_every_disk(62, 3);
}

#[test]
fn a_cluster_that_is_lost_before_its_first_backup_is_skipped() {
    let mut tiered = Tiered::new(66, 1);
    tiered.produce(0..4);
    tiered.await_eviction(3);
    tiered.commit(2);
    tiered.await_backup(r#""offset":2"#);
    tiered.await_backup(&format!(r#""name":"{TOPIC}""#));
    let old_id = fs::read_to_string(&tiered.objects("owner/")[0]).expect("a marker holds the cluster id");
    let mut producer_ids = Vec::new();
    for _ in 0..2 {
        tiered.cluster.lose_disk(0);
        let newer = tiered.objects("backup/").into_iter().filter(|path| !path.to_string_lossy().contains(&old_id));
        newer.for_each(|path| fs::remove_file(path).expect("the backup exists"));
        tiered.start();
        let (status, output) = tiered.remote(&["restore", "--confirm", &old_id]);
        assert_eq!((status, tiered.committed()), (0, 2), "{output}");
        producer_ids.push(tiered.producer_id());
    }
    assert!(producer_ids[0] < producer_ids[1]);
}

#[test]
fn only_status_and_verify_are_allowed_without_alter() {
    let tiered = Tiered::new(67, 1);
    tiered.allow_describe("User:ANONYMOUS", 4, "kafka-cluster");
    assert_eq!((tiered.remote(&["status"]).0, tiered.remote(&["verify"]).0), (0, 0));
    for words in
        [&["claim"][..], &["restore", "--confirm", "x"], &["adopt", TOPIC, "--partition", "0", "--empty", "--yes"]]
    {
        let (status, output) = tiered.remote(words);
        assert!(status == 1 && output.contains("needs Alter on the cluster"), "{output}");
    }
}

#[test]
fn verify_names_corrupt_and_missing_objects_and_claim_rewrites_the_marker() {
    let tiered = Tiered::new(63, 1);
    tiered.produce(0..10);
    tiered.await_eviction(9);
    let parts = tiered.objects(".log.");
    let mut bytes = fs::read(&parts[0]).expect("the object exists");
    bytes[1000] ^= 1;
    fs::write(&parts[0], bytes).expect("the object is writable");
    fs::remove_file(&parts[parts.len() - 1]).expect("the object exists");
    let (status, output) = tiered.remote(&["verify", TOPIC]);
    assert!(
        status == 3 && output.contains("offsets 0 to") && output.contains("to 8: ") && !output.contains("offsets 3 to"),
        "{output}"
    );
    fs::remove_dir_all(tiered.store.join("owner")).expect("the directory exists");
    let (status, output) = tiered.remote(&["status"]);
    assert!(status == 3 && output.contains("does not have this cluster's marker"), "{output}");
    assert_eq!(tiered.remote(&["claim"]).0, 0);
    assert_eq!(tiered.remote(&["status"]).0, 0);
}

#[test]
fn status_reports_uploads_and_backups_that_the_store_refuses() {
    let tiered = Tiered::new(78, 1);
    // No object can be written below a file.
    fs::write(tiered.store.join("topics"), "").expect("the store is writable");
    tiered.produce(0..4);
    let await_status = |expected: i32, text: &str| {
        await_some(text, || Some(tiered.remote(&["status"])).filter(|it| it.0 == expected && it.1.contains(text)));
    };
    await_status(3, "is stalled: cannot");
    fs::remove_file(tiered.store.join("topics")).expect("the file exists");
    await_status(0, "STALLED");
    await_some("the removal of the backups", || {
        fs::remove_dir_all(tiered.store.join("backup")).ok();
        fs::write(tiered.store.join("backup"), "").ok()
    });
    tiered.commit(1);
    await_status(3, "the backups are out of date");
}

#[test]
fn copy_lag_delays_uploads_and_list_offsets_reports_the_first_pending_one() {
    let tiered = Tiered::new(69, 1);
    let configure = |settings: &[(&'static str, &'static str)]| {
        let set = |&(name, value): &(&'static str, &'static str)| AlterableConfig {
            name: name.into(),
            config_operation: 0,
            value: Some(value.into()),
        };
        let configs = settings.iter().map(set).collect();
        let resources = vec![AlterConfigsResource { resource_type: 2, resource_name: TOPIC.into(), configs }];
        let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
        tiered.leader().request(&request, 1, |it| it.responses[0].error_code).expect("a response")
    };
    let pending = || {
        let partitions = vec![ListOffsetsPartition { timestamp: -6, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: TOPIC.into(), partitions }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        tiered.leader().request(&request, 11, |it| it.topics[0].partitions[0].offset).expect("a response")
    };
    let lag = [("remote.copy.lag.ms", "3600000"), ("remote.copy.lag.bytes", "2000000")];
    assert_eq!(configure(&lag), ErrorCode::InvalidConfig.code(), "the lag exceeds the local retention");
    assert_eq!(configure(&[lag[0], lag[1], ("local.retention.bytes", "-2")]), 0);
    assert_eq!(pending(), 0);
    // Seven records follow the first segment, and only four the second.
    tiered.produce(0..10);
    tiered.await_partition("an upload", |it| it["remote_end_offset"] != 0 && it["lag_bytes"] == 0);
    assert_eq!(pending(), 3);
    assert_eq!(configure(&[("remote.copy.lag.ms", "1")]), 0);
    tiered.await_partition("the other uploads", |it| it["remote_end_offset"] == 9);
    assert_eq!(pending(), 9);
}
