//! A source that behaves as Redpanda's source code of 2024 does.
//!
//! The start of a transaction takes an offset that Fetch never returns. Newer versions hold the last stable offset at
//! that start, and older ones at the transaction's first record. The marker is an ordinary batch.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use engine::mirror::api::{Action, Created, DigestRequest, Digests};
use engine_runtime::io::sim::CrashKind;
use testkit::TestRng;
use wire::protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use wire::protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResourceResult, DescribeConfigsResponse,
};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataResponse};
use wire::protocol::{ApiKey, Message, RequestHeader, response_frame};

use super::pair::{HIDDEN_KEY, Pair, Producer, TOPIC};
use super::relay::{Relay, Tampering, body_of};
use super::settings;
use crate::replicated::ms;

/// Topic configs by name. An empty value stands for a config that the source does not have.
pub(super) type Configs = &'static [(&'static str, &'static str)];

const DEFAULTS: Configs = &[
    ("cleanup.policy", "delete"),
    ("delete.retention.ms", "-1"),
    ("flush.bytes", "262144"),
    ("flush.ms", "100"),
    ("initial.retention.local.target.ms", "-1"),
    ("redpanda.remote.write", "false"),
    ("retention.bytes", "-1"),
    ("retention.local.target.ms", "86400000"),
    ("retention.ms", "604800000"),
    ("write.caching", "true"),
];
const MAX_VERSIONS: [(ApiKey, i16); 4] =
    [(ApiKey::Fetch, 11), (ApiKey::Metadata, 8), (ApiKey::ListOffsets, 4), (ApiKey::OffsetFetch, 7)];
const CLUSTER_ID: &str = "redpanda.3f1c7a52-9b0e-4d6a-8c44-0a5e2b7d91f3";
const FOR_EVER: &str = "9223372036854775807";

/// Returns Redpanda's form of a response, or `None` if it is the same.
pub(super) fn rewrite(frame: &[u8], request: &RequestHeader<'_>, configs: Configs) -> Option<Vec<Bytes>> {
    let version = request.api_version;
    let mut decoder = body_of(frame, request);
    let encoded = match request.api_key {
        ApiKey::ApiVersions => {
            let mut api_keys = ApiVersionsResponse::decode(&mut decoder, version).expect("it decodes").api_keys;
            for (key, max) in MAX_VERSIONS {
                api_keys.iter_mut().filter(|api| api.api_key == key.code()).for_each(|api| api.max_version = max);
            }
            let response = ApiVersionsResponse { api_keys, ..Default::default() };
            response_frame::<ApiVersionsRequest<'_>>(version, request.correlation_id, &response)
        }
        ApiKey::Metadata => {
            let mut response = MetadataResponse::decode(&mut decoder, version).expect("it decodes");
            response.cluster_id = Some(CLUSTER_ID.into());
            response_frame::<MetadataRequest<'_>>(version, request.correlation_id, &response)
        }
        ApiKey::DescribeConfigs => {
            let mut response = DescribeConfigsResponse::decode(&mut decoder, version).expect("it decodes");
            for result in &mut response.results {
                let all = BTreeMap::from_iter(DEFAULTS.iter().chain(configs).copied());
                let entries = all.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| {
                    DescribeConfigsResourceResult { name: name.into(), value: Some(value.into()), ..Default::default() }
                });
                result.configs = entries.collect();
            }
            response_frame::<DescribeConfigsRequest<'_>>(version, request.correlation_id, &response)
        }
        _ => return None,
    };
    Some(encoded.expect("the response encodes"))
}

/// Starts a source with an empty [`TOPIC`], and a cluster without a mirror.
fn start(seed: u64, configs: Configs) -> (Pair, Rc<Relay>) {
    let pair = Pair::stopped(seed, 1, 1);
    let relay = Relay::insert(&pair, seed, Tampering::Redpanda(configs));
    pair.source.start();
    pair.mirror.start();
    pair.source.create_topic(TOPIC, &[1], &[]);
    (pair, relay)
}

/// Opens a transaction as the newer versions do, with this number of records.
fn begin(Pair { source, .. }: &Pair, records: i32) -> Producer {
    let producer = source.init_producer(true);
    for sequence in 0..=records {
        let batch = source.batch(producer, if sequence == 0 { HIDDEN_KEY } else { "key" }, Some(10));
        source.send(TOPIC, batch.producer(producer.0, producer.1, sequence), true).expect("the topic is writable");
    }
    producer
}

/// Checks that `verify` reads the same batches, and the same committed records, on both sides.
fn assert_same_digests(pair: &Pair) {
    for of_records in [false, true] {
        let [copy, source] = [false, true].map(|of_source| {
            let request = DigestRequest { topic: TOPIC.to_owned(), partition: 0, of_source, offset: 0, of_records };
            serde_json::from_value::<Digests>(pair.mirror.act(Action::Digests(request))).expect("it has this type")
        });
        assert_eq!(copy, source);
        assert_eq!(source.next_offset, source.end);
    }
}

/// Begins a promotion, and checks that it waits for `reason`.
fn assert_promotion_waits(pair: &Pair, reason: &'static str) {
    pair.mirror.act(Action::Promote { topics: None, needs_fence: false });
    pair.world.run_for(ms(20_000));
    pair.mirror.wait_for(reason, move |status| status.promotion_wait.as_ref().is_some_and(|it| it.contains(reason)));
}

fn assert_promoted(Pair { source, mirror, .. }: &Pair) {
    mirror.wait_until_writable();
    let expected = source.read(TOPIC);
    assert_eq!(mirror.cut().map(|cut| (cut.offset, cut.aborted_transactions)), Some((expected.offsets.end, 0)));
    let mut found = mirror.read(TOPIC).batches;
    found.retain(|offset, _| expected.offsets.contains(offset));
    assert_eq!(found, expected.batches);
    assert_eq!(mirror.committed_offset(), source.committed_offset());
}

#[test]
fn tombstones_stay_for_ever_and_other_configs_are_left_out() {
    let (pair, relay) = start(1, &[]);
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.sync();
    let mut expected = BTreeMap::from([("delete.retention.ms".to_owned(), FOR_EVER.to_owned())]);
    assert_eq!(pair.mirror.configs(), expected);

    relay.tampering.replace(Tampering::Redpanda(&[("cleanup.policy", "compact"), ("delete.retention.ms", "")]));
    pair.world.run_for(ms(11_000));
    expected.insert("cleanup.policy".to_owned(), "compact".to_owned());
    assert_eq!(pair.mirror.configs(), expected);

    relay.tampering.replace(Tampering::Redpanda(&[("delete.retention.ms", "-2")]));
    pair.mirror.wait_for_problem("a value of delete.retention.ms");
    assert_eq!(pair.mirror.configs(), expected);
}

#[test]
fn creation_names_tiered_topics_and_selects_internal_ones_only_by_name() {
    let (pair, _) = start(1, &[("redpanda.remote.write", "true")]);
    pair.source.create_topic("_redpanda.audit_log", &[1], &[]);
    for (pattern, topic) in [(".*", TOPIC), ("_redpanda.audit_log", "_redpanda.audit_log")] {
        let action = Action::Create { settings: settings(pattern), excluded_topics: String::new(), is_dry_run: true };
        let created: Created = serde_json::from_value(pair.mirror.act(action)).expect("it has this type");
        assert_eq!((created.topics, &*created.source_cluster_id), (1, CLUSTER_ID));
        assert_eq!(created.some_tiered_topics, [topic]);
        assert_eq!(created.problems, [""; 0]);
    }
}

#[test]
fn log_with_gaps_at_both_ends_is_promoted_when_its_last_transaction_ends() {
    let (pair, _) = start(1, &[]);
    [true, false].into_iter().for_each(|commits| pair.source.end_transaction(begin(&pair, 2), commits));
    pair.source.commit_offset(4);
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.sync();
    assert_same_digests(&pair);
    let open = begin(&pair, 0);
    assert_promotion_waits(&pair, "has an open transaction");
    pair.source.end_transaction(open, false);
    assert_promoted(&pair);
}

#[test]
fn verification_passes_a_gap_below_an_open_transaction() {
    let (pair, _) = start(1, &[]);
    pair.source.produce(2);
    pair.source.add_gap(TOPIC);
    pair.source.begin_transaction(TOPIC);
    pair.mirror.create_mirror(settings(".*"));
    pair.assert_equal(TOPIC);
    assert_same_digests(&pair);
}

/// M4: the responses are the same for a gap and for a record that the source withholds.
#[test]
fn empty_responses_never_complete_a_promotion() {
    for is_gap in [false, true] {
        let (pair, relay) = start(1, &[]);
        pair.source.produce(2);
        pair.mirror.create_mirror(settings(".*"));
        pair.assert_equal(TOPIC);
        relay.withholds_records.set(!is_gap);
        match is_gap {
            true => pair.source.add_gap(TOPIC),
            false => pair.source.produce(1),
        }
        assert_promotion_waits(&pair, "write one more record");
        relay.withholds_records.set(false);
        pair.source.produce(1);
        assert_promoted(&pair);
    }
}

#[test]
#[ignore = "long"]
fn random_transactions_with_gaps_survive_crashes_and_empty_responses() {
    for seed in testkit::selected_seeds(3) {
        println!("seed {seed}");
        let (pair, relay) = start(seed, &[]);
        let Pair { source, mirror, world } = &pair;
        let mut rng = TestRng::new(seed, 1);
        let mut open = None;
        mirror.create_mirror(settings(".*"));
        for _ in 0..40 {
            match rng.below(10) {
                0 => source.produce(1),
                1 => source.add_gap(TOPIC),
                2 => source.commit_offset(source.offsets(TOPIC).end),
                3 => relay.withholds_records.set(rng.one_in(2)),
                4 if open.is_none() => _ = source.delete_records((source.offsets(TOPIC).end - 1).max(0)),
                5 => {
                    let side = if rng.one_in(3) { source } else { mirror };
                    side.crash(1, *rng.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
                    side.start();
                }
                _ => match open.take() {
                    Some(producer) => source.end_transaction(producer, rng.one_in(2)),
                    None => open = Some(begin(&pair, rng.below(3) as i32)),
                },
            }
            world.run_for(ms(rng.below(1_500)));
        }
        relay.withholds_records.set(false);
        mirror.act(Action::Promote { topics: None, needs_fence: false });
        source.end_transaction(open.unwrap_or_else(|| begin(&pair, 0)), false);
        assert_promoted(&pair);
    }
}
