//! Tests that no client gets around the limits on settings and partitions, or keeps an operator from blocking it.

use engine_metadata::configs::broker_configs::STANDARD_AUTHORIZER;
use wire::protocol::ErrorCode;
use wire::protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, OpData, RequestEntityData, RequestEntryData,
};
use wire::protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};

use crate::cluster::Cluster;

const REFUSED: i16 = ErrorCode::PolicyViolation as i16;

fn start(name: u8) -> Cluster {
    let mut cluster = Cluster::new(name, &[]);
    let authorizer = format!("authorizer.class.name={STANDARD_AUTHORIZER}");
    cluster.start(0, &["--set", &authorizer, "--set", "allow.everyone.if.no.acl.found=true"]);
    cluster.await_ready(0);
    cluster
}

/// Returns a topic whose configs take about `bytes` of memory.
fn topic(name: &str, bytes: usize) -> CreatableTopic<'static> {
    let value = format!("1000000{}", " ".repeat(bytes / 2));
    let config = |name: &'static str| CreatableTopicConfig { name: name.into(), value: Some(value.clone().into()) };
    let configs = ["delete.retention.ms", "segment.ms"].map(config).into();
    CreatableTopic {
        name: name.to_owned().into(),
        num_partitions: 1,
        replication_factor: 1,
        configs,
        ..Default::default()
    }
}

/// Returns the error code of the first topic.
fn create(cluster: &Cluster, topics: Vec<CreatableTopic<'static>>) -> i16 {
    let request = CreateTopicsRequest { topics, timeout_ms: 10_000, validate_only: false };
    cluster.client(0).request(&request, 7, |it| it.topics[0].error_code).expect("a response")
}

#[test]
fn an_internal_topic_exempts_only_its_usual_configs() {
    let cluster = start(158);
    // One request with all the configs would exceed the working memory of this small node.
    assert_eq!(create(&cluster, (0..30).map(|number| topic(&format!("s{number}"), 60_000)).collect()), 0);
    let large = (0..30).map(|number| topic(&format!("t{number}"), 60_000));
    assert_eq!(create(&cluster, large.chain([topic("__share_group_state", 0)]).collect()), REFUSED);
    assert!((0..90).any(|number| create(&cluster, vec![topic(&format!("t{number}"), 60_000)]) == REFUSED));
    assert_eq!(create(&cluster, vec![topic("__transaction_state", 65_000)]), REFUSED);
    assert!((0..90).any(|number| create(&cluster, vec![topic(&format!("u{number}"), 0)]) == REFUSED));
    assert_eq!(create(&cluster, vec![topic("__transaction_state", 0)]), 0);
}

#[test]
fn quotas_leave_memory_for_a_deny_acl() {
    let cluster = start(159);
    let mut client = cluster.client(0);
    for length in [30_000, 1] {
        let is_refused = |number| {
            let name = format!("{number}{}", "u".repeat(length));
            let entity = vec![RequestEntityData { entity_type: "user".into(), entity_name: Some(name.into()) }];
            let ops = vec![OpData { key: "producer_byte_rate".into(), value: 1e9, remove: false }];
            let request =
                AlterClientQuotasRequest { entries: vec![RequestEntryData { entity, ops }], validate_only: false };
            client.request(&request, 1, |it| it.entries[0].error_code).expect("a response") == REFUSED
        };
        assert!((0..1_000).any(is_refused));
    }
    cluster.cli(0).ok(&format!("acl set --user {} --topic t --operation all --deny", "e".repeat(100)));
}
