//! Kafka's way of enforcing `consumer_byte_rate`, and mirrors of a source with a quota.
//!
//! Kafka measures the rate over about ten seconds. It withholds a response that would exceed the quota: the client gets
//! no partitions and a throttle time, and its connection is muted for that time. A fetch that is larger than the quota
//! of the whole window therefore never succeeds. Unlike Kafka, Corelog lets such a fetch pass.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use corelog_broker::quota::{Rate, SampleWindows};
use engine::mirror::api::{Action, DigestRequest, Digests, MirrorSettings};
use engine_runtime::io::Instant;
use wire::protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, OpData, RequestEntityData, RequestEntryData,
};
use wire::protocol::messages::fetch::{FetchRequest, FetchResponse, FetchableTopicResponse, PartitionData};
use wire::protocol::{Records, Uuid};

use super::pair::{BULK, Pair, Side, TOPIC};
use super::relay::{Relay, Tampering};
use super::settings;
use crate::replicated::ms;

const WINDOWS: SampleWindows = SampleWindows { count: 11, length: Duration::from_secs(1) };
/// The time whose quota one response can use at most.
const SPAN: Duration = Duration::from_secs(10);

/// The quota of the mirror on one broker.
#[derive(Default)]
pub(crate) struct Quota {
    pub bytes_per_second: Cell<Option<u64>>,
    /// The number of responses that have been withheld.
    pub withheld: Cell<u64>,
    /// The most responses in a row, on any one connection, that were too large even for an unused quota.
    pub longest_hopeless_run: Cell<u64>,
    usage: RefCell<Rate>,
}

/// The state of one connection under a [`Quota`].
#[derive(Default)]
pub(super) struct Throttling {
    /// The offsets in withheld responses, by topic and partition. The broker's fetch session counts them as sent.
    unsent: BTreeMap<(String, Uuid, i32), PartitionData<'static>>,
    hopeless_run: u64,
}

impl Throttling {
    /// Charges a response of `bytes` to `quota`, or withholds it. Returns the time for which the connection is muted.
    pub(super) fn apply(
        &mut self,
        quota: &Quota,
        now: Instant,
        request: &FetchRequest<'_>,
        (response, bytes): (&mut FetchResponse<'_>, usize),
    ) -> Duration {
        let is_full = request.session_epoch <= 0;
        if is_full {
            self.unsent.clear();
        }
        let limit = quota.bytes_per_second.get().map_or(f64::INFINITY, |limit| limit as f64);
        self.hopeless_run = if bytes as f64 > limit * SPAN.as_secs_f64() { self.hopeless_run + 1 } else { 0 };
        quota.longest_hopeless_run.update(|longest| longest.max(self.hopeless_run));
        let mut usage = quota.usage.borrow_mut();
        usage.record(now, WINDOWS, bytes as f64);
        // Kafka reads no more than the quota of the window, which limits the throttle time.
        let throttle_ms = usage.throttle(now, WINDOWS, limit).min(SPAN).as_millis() as u64;
        if throttle_ms == 0 {
            self.add_unsent(response);
            return Duration::ZERO;
        }
        usage.record(now, WINDOWS, -(bytes as f64));
        quota.withheld.update(|count| count + 1);
        self.withhold(response);
        response.throttle_time_ms = throttle_ms as i32;
        if is_full {
            response.session_id = 0;
        }
        ms(throttle_ms)
    }

    fn withhold(&mut self, response: &mut FetchResponse<'_>) {
        for topic in response.responses.drain(..) {
            for it in &topic.partitions {
                let offsets = PartitionData {
                    partition_index: it.partition_index,
                    error_code: it.error_code,
                    high_watermark: it.high_watermark,
                    last_stable_offset: it.last_stable_offset,
                    log_start_offset: it.log_start_offset,
                    records: Some(Records::Chunks(Vec::new())),
                    ..Default::default()
                };
                self.unsent.insert((topic.topic.to_string(), topic.topic_id, it.partition_index), offsets);
            }
        }
    }

    fn add_unsent(&mut self, response: &mut FetchResponse<'_>) {
        for ((name, topic_id, index), offsets) in std::mem::take(&mut self.unsent) {
            let topics = response.responses.iter().filter(|it| *it.topic == *name && it.topic_id == topic_id);
            if !topics.flat_map(|topic| &topic.partitions).any(|it| it.partition_index == index) {
                let partitions = vec![offsets];
                response.responses.push(FetchableTopicResponse { topic: name.into(), topic_id, partitions });
            }
        }
    }
}

impl Side {
    /// Sets Corelog's own fetch quota for every client id.
    pub(super) fn set_fetch_quota(&self, bytes_per_second: f64) {
        self.retry("a quota", async move |router| {
            let entity = vec![RequestEntityData { entity_type: "client-id".into(), entity_name: None }];
            let ops = vec![OpData { key: "consumer_byte_rate".into(), value: bytes_per_second, remove: false }];
            let request =
                AlterClientQuotasRequest { entries: vec![RequestEntryData { entity, ops }], validate_only: false };
            router.request_any(request, 1).await
        });
    }
}

const QUOTA: u64 = 50_000;
const BATCH_BYTES: usize = 10_000;

/// Mirrors a backlog, while one live batch per second takes a fifth of the quota.
fn assert_backlog_gets_the_free_quota(pair: &Pair) {
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.create_topic(BULK, &[1], &[]);
    pair.source.produce_to(BULK, 500, BATCH_BYTES);
    pair.mirror.create_mirror(settings(".*"));
    let copied_after = |seconds| {
        for _ in 0..seconds {
            pair.source.produce_to(TOPIC, 1, BATCH_BYTES);
            pair.world.run_for(ms(1_000));
        }
        pair.mirror.offsets(BULK).end
    };
    let before = copied_after(20);
    let batches = copied_after(66) - before;
    assert!((3 * 66..=5 * 66).contains(&batches), "{batches} batches in 66 s; the quota allows 4 per second");
    assert!(pair.mirror.offsets(TOPIC).end >= 86 - 25, "the backlog displaces the live records");
    assert_eq!(pair.mirror.status().problems, Vec::<String>::new());
}

#[test]
#[ignore = "long"]
fn backlog_gets_the_free_part_of_a_quota_of_kafka() {
    let pair = Pair::stopped(1, 1, 1);
    Relay::insert(&pair, 1, Tampering::None).quota.bytes_per_second.set(Some(QUOTA));
    pair.source.start();
    pair.mirror.start();
    assert_backlog_gets_the_free_quota(&pair);
}

#[test]
#[ignore = "long"]
fn backlog_gets_the_free_part_of_a_quota_of_corelog() {
    let pair = Pair::start(1, 1);
    pair.source.set_fetch_quota(QUOTA as f64);
    assert_backlog_gets_the_free_quota(&pair);
}

#[test]
fn verification_fits_its_reads_into_a_quota_of_kafka() {
    let (pair, relay) = Relay::start(1);
    pair.source.produce_to(TOPIC, 60, BATCH_BYTES);
    pair.assert_equal(TOPIC);
    pair.world.run_for(ms(12_000));
    relay.quota.bytes_per_second.set(Some(20_000));
    let mut request =
        DigestRequest { topic: TOPIC.to_owned(), partition: 0, of_source: true, offset: 0, of_records: false };
    while request.offset < 70 {
        let digests: Digests = serde_json::from_value(pair.mirror.act(Action::Digests(request.clone()))).unwrap();
        assert!(digests.next_offset > request.offset, "{digests:?}");
        request.offset = digests.next_offset;
    }
    assert!(relay.quota.withheld.get() > 0);
}

#[test]
#[ignore = "long"]
fn live_records_do_not_hide_a_backlog_without_progress() {
    let (pair, relay) = Relay::start(1);
    pair.source.create_topic(BULK, &[1], &[]);
    relay.tampering.replace(Tampering::Batches(|all| all.retain(|batch| batch.len() < BATCH_BYTES)));
    pair.source.produce_to(BULK, 1, BATCH_BYTES);
    for _ in 0..80 {
        pair.source.produce(1);
        pair.world.run_for(ms(1_000));
    }
    pair.assert_equal(TOPIC);
    let problems = pair.mirror.status().problems;
    assert!(matches!(&problems[..], [it] if it.starts_with(&format!("{BULK}-0:"))), "{problems:?}");
}

#[test]
fn backlog_without_progress_is_a_problem() {
    let (pair, relay) = Relay::start(1);
    relay.quota.bytes_per_second.set(Some(500));
    pair.source.produce_to(TOPIC, 1, BATCH_BYTES);
    pair.world.run_for(ms(70_000));
    let problems = pair.mirror.status().problems;
    assert!(matches!(&problems[..], [it] if it.starts_with("orders-0") && it.contains("quota")), "{problems:?}");

    pair.mirror.set_paused(true);
    pair.mirror.wait_for("a pause without a problem", |status| status.problems.is_empty());
    pair.mirror.set_paused(false);
    relay.quota.bytes_per_second.set(Some(QUOTA));
    pair.assert_equal(TOPIC);
    assert_eq!(pair.mirror.status().problems, Vec::<String>::new());
}

/// At this rate, each partition waits about 100 seconds for its next fetch.
#[test]
#[ignore = "long"]
fn partition_that_waits_for_its_turn_is_no_problem() {
    let pair = Pair::start(1, 1);
    for topic in ["a", "b", "c", "d", "e", "f"] {
        pair.source.create_topic(topic, &[1], &[]);
        pair.source.produce_to(topic, 80, 1_000);
    }
    pair.mirror.create_mirror(MirrorSettings { rate: Some(1_024), ..settings(".*") });
    for _ in 0..30 {
        pair.world.run_for(ms(10_000));
        let status = pair.mirror.status();
        assert!(status.problems.is_empty() && status.lag_offsets > Some(0), "{status:?}");
    }
}
