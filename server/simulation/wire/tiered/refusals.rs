//! A store that refuses one kind of request or one object (TS28), and uploads of logs with gaps (TS8).

use std::time::Duration;

use engine_runtime::io::sim::store::{Paging, StoreMethod};
use engine_runtime::stats::RemoteTask;
use wire::protocol::messages::delete_topics::DeleteTopicsRequest;
use wire::record::BatchBuilder;

use super::{EVICTED, Tiered, fetch_request, secs};

impl Tiered {
    /// Appends the record at `offset` to partition 0, and waits for its eviction.
    #[track_caller]
    fn add_object(&self, topic: &'static str, offset: i64) {
        self.produce(topic, 0, &[1], 10);
        self.await_eviction(topic, offset + 1);
    }

    fn stalled(&self) -> u64 {
        self.broker.metric(|core| core.remote.stalled_partitions.get() as u64)
    }

    fn reports(&self, text: &str) -> bool {
        self.broker.remote_status().to_string().contains(text)
    }

    fn heal(&self) {
        self.store.set_refusal(None);
        self.await_that(70, "no failure", || !self.reports("AccessDenied") && self.stalled() == 0);
    }
}

#[test]
fn an_object_that_cannot_be_deleted_stops_nothing_else() {
    let tiered = Tiered::new();
    tiered.create("t", 1, EVICTED);
    (0..3).for_each(|offset| tiered.add_object("t", offset));
    let locked = tiered.broker.objects(".log.").remove(0);
    tiered.refuse(StoreMethod::Delete, &locked);
    tiered.trim("t", 2);
    tiered.broker.run_for(secs(2));
    tiered.add_object("t", 3);
    assert_eq!([".log.", ".index", "manifest"].map(|kind| tiered.broker.objects(kind).len()), [3, 2, 1]);
    assert!(tiered.stalled() == 1 && tiered.reports(&locked));
    tiered.heal();
    assert!(tiered.broker.objects(&locked).is_empty());
}

#[test]
fn uploads_continue_without_deletions_and_without_listings() {
    for method in [StoreMethod::Delete, StoreMethod::List] {
        let tiered = Tiered::new();
        tiered.create("t", 1, EVICTED);
        tiered.add_object("t", 0);
        tiered.refuse(method, "");
        (1..5).for_each(|offset| tiered.add_object("t", offset));
        assert!(tiered.reports("AccessDenied"), "{method:?}");
        tiered.heal();
        assert_eq!(tiered.broker.objects("manifest").len(), 1);
    }
}

#[test]
fn uploads_begin_after_a_listing_that_takes_longer_than_one_request_may() {
    let tiered = Tiered::new();
    let delay = Duration::from_millis(200);
    tiered.store.set_paging(Paging { directory: "topics/", empty_pages: 100, delay, ..Paging::default() });
    tiered.create("t", 1, EVICTED);
    tiered.produce("t", 0, &[1], 10);
    tiered.broker.run_for(secs(20));
    tiered.await_eviction("t", 1);
}

#[test]
#[ignore = "long"]
fn a_listing_that_never_ends_is_a_stall_and_does_not_delay_other_topics() {
    let tiered = Tiered::new();
    tiered.create("t", 1, EVICTED);
    tiered.add_object("t", 0);
    tiered.store.set_paging(Paging { directory: "topics/", empty_pages: u64::MAX, ..Paging::default() });
    tiered.create("endless", 1, EVICTED);
    tiered.produce("endless", 0, &[1], 10);
    tiered.add_object("t", 1);
    tiered.await_that(200, "a report", || tiered.reports("the listing does not end"));
    tiered.store.set_paging(Paging::default());
    tiered.await_eviction("endless", 1);
}

#[test]
fn refused_uploads_are_a_stall_and_leave_no_garbage() {
    let refusals = [
        (StoreMethod::Put, ""),
        (StoreMethod::Put, ".index"),
        (StoreMethod::Put, "manifest"),
        (StoreMethod::Get, ".log."),
    ];
    for (method, name) in refusals {
        let tiered = Tiered::new();
        tiered.create("t", 1, EVICTED);
        tiered.add_object("t", 0);
        tiered.refuse(method, name);
        tiered.produce("t", 0, &[1], 10);
        tiered.broker.run_for(secs(15));
        let status = tiered.broker.remote_status();
        assert!(tiered.stalled() == 1 && status["partitions"][0]["stall_reason"].is_string(), "{name}: {status}");
        assert!(tiered.broker.objects(".log.").len() <= 2, "{name}");
        tiered.heal();
        tiered.await_eviction("t", 2);
        assert_eq!([".log.", "manifest"].map(|kind| tiered.broker.objects(kind).len()), [2, 1], "{name}");
    }
}

#[test]
fn refused_uploads_delay_neither_reads_nor_other_topics() {
    let tiered = Tiered::new();
    let refused = tiered.create("refused", 16, EVICTED);
    tiered.create("t", 1, EVICTED);
    tiered.add_object("t", 0);
    tiered.refuse(StoreMethod::Put, &refused.to_string());
    (0..16).for_each(|partition| tiered.produce("refused", partition, &[1], 10));
    tiered.broker.run_for(secs(40));
    let (fetched, time) = tiered.fetch(fetch_request(&[("t", 0, 0)]));
    assert!(fetched[0].end == Some(1) && time < Duration::from_millis(300), "{fetched:?} after {time:?}");
    tiered.add_object("t", 1);
    assert_eq!(tiered.stalled(), 16);
}

#[test]
fn an_unreadable_object_is_reported_and_does_not_delay_other_reads() {
    let tiered = Tiered::new();
    tiered.create("t", 1, EVICTED);
    (0..2).for_each(|offset| tiered.add_object("t", offset));
    let refused = tiered.broker.objects(".log.").remove(0);
    tiered.refuse(StoreMethod::Get, &refused);
    for _ in 0..30 {
        tiered.fetch(fetch_request(&[("t", 0, 0)]));
        tiered.broker.run_for(Duration::from_millis(500));
    }
    assert_eq!(tiered.fetch(fetch_request(&[("t", 0, 1)])).0[0].end, Some(2));
    assert!(tiered.reports(&refused));
    tiered.heal();
}

#[test]
fn a_topic_that_cannot_be_purged_is_reported_and_does_not_stop_other_purges() {
    let tiered = Tiered::new();
    for name in ["a", "b"] {
        tiered.create(name, 1, EVICTED);
        tiered.add_object(name, 0);
    }
    tiered.refuse(StoreMethod::Delete, ".index");
    let request =
        DeleteTopicsRequest { topic_names: vec!["a".into(), "b".into()], timeout_ms: 1_000, ..Default::default() };
    tiered.request(request, 5);
    tiered.await_that(10, "only the indexes", || tiered.broker.objects("topics/").len() == 2);
    tiered.await_that(5, "a report", || tiered.reports(".index"));
    tiered.heal();
    assert!(tiered.broker.objects("topics/").is_empty());
}

#[test]
fn backups_continue_while_old_ones_cannot_be_deleted() {
    let tiered = Tiered::new();
    let backups = || tiered.broker.objects("/metadata/").len();
    tiered.refuse(StoreMethod::Delete, "backup/");
    tiered.create("t", 1, &[]);
    tiered.broker.run_for(secs(2));
    let before = backups();
    for value in ["100000", "200000"].repeat(8) {
        tiered.configure("t", "retention.ms", value);
        tiered.broker.run_for(secs(2));
    }
    assert_eq!(backups(), before + 16);
    assert!(tiered.reports("backup/"));
    tiered.heal();
    assert_eq!(backups(), 12);
}

#[test]
fn failing_backups_are_reported() {
    let tiered = Tiered::new();
    tiered.refuse(StoreMethod::Put, "backup/");
    tiered.create("t", 1, &[]);
    tiered.await_that(10, "a report", || tiered.reports("backup/"));
    assert_eq!(tiered.broker.metric(|core| core.remote.is_failing(RemoteTask::Backup).into()), 1);
    tiered.heal();
}

#[test]
fn segments_with_compaction_gaps_are_uploaded_once() {
    // Each inner list is a segment, in which `false` is a tombstone.
    let layouts: [&[&[bool]]; 3] =
        [&[&[true, false]], &[&[true], &[false]], &[&[false], &[false, true, false], &[false], &[false, true, false]]];
    for segments in layouts {
        let tiered = Tiered::new();
        let configs = [
            ("cleanup.policy", "compact"),
            ("delete.retention.ms", "100"),
            ("segment.ms", "1000"),
            ("max.compaction.lag.ms", "1000"),
            ("min.cleanable.dirty.ratio", "0"),
            ("retention.ms", "-1"),
        ];
        tiered.create("t", 1, &configs);
        let mut end = 0_i64;
        let mut append = |has_value: bool| {
            let mut batch = BatchBuilder::new();
            let now_ms = tiered.broker.run_client(|io, _| async move { io.wall_clock_ms() });
            batch.append(now_ms, Some(&end.to_be_bytes()), has_value.then_some(&b"value"[..]), &[]);
            tiered.append("t", 0, batch);
            end += 1;
        };
        for segment in segments {
            segment.iter().copied().for_each(&mut append);
            tiered.broker.run_for(secs(10));
        }
        // This record seals the last segment, which can then be compacted.
        append(true);
        tiered.broker.run_for(secs(10));
        tiered.configure("t", "cleanup.policy", "delete");
        tiered.configure("t", "segment.ms", "3600000");
        tiered.configure("t", "remote.storage.enable", "true");
        tiered.broker.run_for(secs(5));
        let manifests = tiered.broker.objects("manifest");
        tiered.broker.run_for(secs(3));
        assert!(manifests.len() == 1 && manifests == tiered.broker.objects("manifest"), "{segments:?}");
        let lag = tiered.broker.metric(|core| (core.remote.lag_bytes.get() + core.remote.lag_seconds.get()) as u64);
        assert_eq!(lag, 0, "{segments:?}");
        tiered.configure("t", "local.retention.ms", "500");
        tiered.await_eviction("t", end);
        let mut offset = 0;
        while offset < end {
            offset = tiered.fetch(fetch_request(&[("t", 0, offset)])).0[0].end.expect("the consumer reaches the end");
        }
    }
}
