use engine_metadata::acls::{
    AclRule, Decision, Operation, Permission, Requester, ResourcePattern, Subject, UserGroups,
};
use engine_metadata::brokers::{Broker, NodeInfo, Voter};
use wire::protocol::Uuid;

use super::*;

fn apply(image: &mut MetadataImage, records: &[MetadataRecord]) {
    records.iter().for_each(|record| image.apply(record).unwrap());
}

fn report(image: &mut MetadataImage, id: i32, levels: RangeInclusive<i16>) {
    let node_info = NodeInfo { features: [(CORELOG_VERSION.to_owned(), levels)].into(), ..NodeInfo::default() };
    apply(image, &[MetadataRecord::NodeInfo { id, node_info }]);
}

/// Returns a cluster with the voters 1 and 2 and the broker 3, which have all reported `levels`.
fn cluster(version: Version, levels: RangeInclusive<i16>) -> MetadataImage {
    let mut image = MetadataImage::default();
    let voter =
        |id| MetadataRecord::Voter { id, voter: Some(Voter { directory_id: Uuid::ZERO, address: "a:1".into() }) };
    let broker = MetadataRecord::RegisterBroker(Broker { id: 3, ..Broker::default() });
    apply(&mut image, &[version_record(version), voter(1), voter(2), broker]);
    (1..=3).for_each(|id| report(&mut image, id, levels.clone()));
    image
}

fn settings(absent: &str) -> std::sync::Arc<Settings> {
    Settings::new(1, [(ABSENT_NODES.to_owned(), absent.to_owned())].into()).unwrap()
}

fn grant(topic: &str) -> AclBinding {
    let resource = ResourcePattern { kind: ResourceType::Topic, pattern: PatternType::Literal, name: topic.into() };
    let rule = AclRule {
        principal: "User:ada".into(),
        host: "10.0.0.0/8".into(),
        operation: Operation::DescribeConfigs,
        permission: Permission::Allow,
    };
    AclBinding { resource, rule }
}

fn decision(image: &MetadataImage, topic: &str) -> Decision {
    let ada = Subject { principal: "User:ada", host: "10.0.0.1" };
    image.acls.authorize(Requester::new(ada, UserGroups::NONE), ResourceType::Topic, topic, Operation::DescribeConfigs)
}

#[test]
fn the_level_rises_to_3_once_every_voter_and_broker_has_reported() {
    let mut image = cluster(Version::V2, 1..=2);
    for id in [2, 3] {
        assert_eq!(next_records(&image, &settings("")), []);
        assert!(wait_reason(&image, &settings("")).contains("Stop all nodes"));
        report(&mut image, id, 3..=4);
    }
    let records = next_records(&image, &settings(""));
    assert_eq!(records, [version_record(Version::V3)]);
    apply(&mut image, &records);
    assert_eq!(next_records(&image, &settings("")), []);
}

#[test]
fn only_a_node_that_the_operator_names_is_skipped() {
    let mut image = cluster(Version::V1, 1..=1);
    assert!(wait_reason(&image, &settings("")).ends_with("--set corelog.version.absent.nodes=2,3"));
    assert_eq!(next_records(&image, &settings("3")), []);
    report(&mut image, 2, 3..=4);
    assert_eq!(next_records(&image, &settings("3")), [version_record(Version::V3)]);
}

#[test]
fn a_cluster_that_still_serves_below_level_3_waits_for_its_operator() {
    let mut image = cluster(Version::V2, 1..=3);
    report(&mut image, 1, 3..=4);
    assert_eq!(next_records(&image, &settings("")), []);
    assert!(wait_reason(&image, &settings("")).contains("`corelog cluster upgrade --to 3`"));
    assert_eq!([1, 2].map(|own| prefers_other_voter(&image, own)), [true, false]);
    let upgrade = ControllerRequest::UpdateFeatures { updates: Vec::new(), validate_only: false };
    assert_eq!(check_request(&image, &upgrade), Ok(()));
    assert!(check_request(&image, &ControllerRequest::RebalanceLeaders).is_err());

    apply(&mut image, &[version_record(Version::V3)]);
    assert!(!prefers_other_voter(&image, 1));
    assert_eq!(check_request(&image, &ControllerRequest::RebalanceLeaders), Ok(()));
}

#[test]
fn no_entry_lets_an_ignored_range_allow_access_or_opens_its_resource() {
    let topics = Vec::from_iter((0..20).map(|number| format!("{number:030000}")));
    let mut image = cluster(Version::V1, 3..=4);
    for topic in &topics {
        let owner = MetadataRecord::MirroredAcl { binding: grant(topic), mirror: Some("m".to_owned()) };
        apply(&mut image, &[MetadataRecord::Acl { binding: grant(topic), removed: false }, owner]);
    }
    let mut entries = 0;
    while !can_serve(&image) {
        let records = next_records(&image, &settings(""));
        assert!(!records.is_empty() && records.iter().all(|record| record.exists_in(Version::V1)));
        apply(&mut image, &records);
        assert!(topics.iter().all(|topic| decision(&image, topic) != Decision::NoAcl));
        entries += 1;
    }
    assert!(entries > 1);
    assert!(topics.iter().all(|topic| decision(&image, topic) == Decision::NoRule));
    assert!(image.mirrors.acls.is_empty());
}

#[test]
fn a_range_of_level_2_keeps_allowing_access() {
    let mut image = cluster(Version::V2, 3..=4);
    apply(&mut image, &[MetadataRecord::Acl { binding: grant("t"), removed: false }]);
    assert_eq!(next_records(&image, &settings("")), [version_record(Version::V3)]);
}

#[test]
fn the_logged_command_is_safe_in_a_shell() {
    let expected =
        r"corelog acl set --user='User:ada' --topic='a'\''; b' --operation=describe-configs --host='10.0.0.0/8'";
    assert_eq!(command_for(&grant("a'; b")).unwrap(), expected);
    assert_eq!(command_for(&grant("a\nb")), None);
}
