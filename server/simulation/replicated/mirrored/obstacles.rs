//! Scenarios in which something keeps a mirror from being complete, and only the dependent steps may stop (M25 to M28).

mod access;

use engine::mirror::api::{Action, Created, DigestRequest, Digests, MirrorSettings, TopicPage};
use engine_control::controller::migration;
use engine_metadata::acls::{Operation, Permission};
use engine_metadata::configs::broker_configs::MAX_VERSION;
use engine_metadata::features::CORELOG_VERSION;
use engine_runtime::io::sim::CrashKind;
use testkit::{Fetch, Produce};
use wire::protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, OpData, RequestEntityData, RequestEntryData,
};
use wire::protocol::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::protocol::messages::fetch::FetchResponse;
use wire::protocol::messages::produce::ProduceResponse;
use wire::protocol::messages::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
use wire::protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest, UpdateFeaturesResponse};
use wire::protocol::{ErrorCode, Records};
use wire::record::batches;

use super::faults::{allow, deny, with_acls};
use super::pair::{BULK, OUTPUT, Pair, Side, TOPIC, require};
use super::settings;
use crate::replicated::ms;

const SMALL_SEGMENTS: [(&str, &str); 1] = [("segment.bytes", "1048576")];

/// Starts a promotion, and checks that it waits for a reason with `text`.
fn assert_promotion_waits(mirror: &Side, text: &'static str) {
    mirror.act(Action::Promote { topics: None, needs_fence: false });
    mirror.cluster.world.run_for(ms(20_000));
    mirror.wait_for(text, move |status| status.promotion_wait.as_ref().is_some_and(|wait| wait.contains(text)));
}

/// Restarts a single node with a higher level of `corelog.version`, and finalizes it.
fn finalize(side: &Side, level: &str) {
    side.crash(1, CrashKind::Kill);
    side.set_setting(MAX_VERSION, level);
    side.start();
    let max_version_level = level.parse().expect("a level is a number");
    side.retry("the upgrade", async move |router| {
        let update = FeatureUpdateKey { feature: CORELOG_VERSION.into(), max_version_level, ..Default::default() };
        let request = UpdateFeaturesRequest { feature_updates: vec![update], ..Default::default() };
        require(router.request_any(request, 2).await?.message::<UpdateFeaturesResponse<'_>>().error_code == 0)
    });
}

fn try_creation(mirror: &Side, settings: MirrorSettings) -> Vec<String> {
    let created = mirror.act(Action::Create { settings, excluded_topics: String::new(), is_dry_run: true });
    serde_json::from_value::<Created>(created).expect("the response has the documented type").problems
}

fn add_second_partition(side: &Side) {
    side.retry("a partition", async |router| {
        let topics = vec![CreatePartitionsTopic { name: TOPIC.into(), count: 2, assignments: None }];
        router.request_any(CreatePartitionsRequest { topics, timeout_ms: 2_500, validate_only: false }, 3).await
    });
}

/// Adds a denial on the source, and creates a mirror that copies it.
fn mirror_a_denial(pair: &Pair) {
    pair.source.add_acl(deny("User:former", "*"));
    pair.mirror.create_mirror(with_acls());
    pair.mirror.sync();
    pair.mirror.sync();
    assert_eq!(pair.mirror.acls().len(), 1);
}

/// Checks that the copied denial outlasts the time for which ACLs wait for a partition that cannot be compared.
fn assert_denial_stays(pair: &Pair) {
    pair.world.run_for(ms(45_000));
    assert_eq!(pair.mirror.acls().len(), 1, "a damaged source has removed a denial");
    assert!(pair.mirror.status().is_source_damaged);
}

/// Checks that a partition stops, so that `--max-disk` treats it as an only copy.
fn assert_partition_stops(pair: &Pair) {
    pair.mirror.wait_for("a stopped partition", |status| status.partitions.stopped == 1);
}

/// Returns the high watermark, and the offset and the record count of each batch, of a Fetch without a session.
fn fetch(side: &Side, version: i16, fetch_offset: i64) -> (i64, Vec<(i64, i32)>) {
    let request = Fetch::topic(TOPIC).partition(0, fetch_offset).partition_max_bytes(1).build();
    side.ask_leader(TOPIC, (request, version), |reply| {
        let response: FetchResponse<'_> = reply.message();
        let data = &response.responses[0].partitions[0];
        let bytes = data.records.iter().flat_map(Records::slices).collect::<Vec<_>>().concat();
        let found = batches(&bytes).flatten().map(|batch| (batch.base_offset(), batch.record_count()));
        require(data.error_code == 0).map(|()| (data.high_watermark, found.collect()))
    })
}

#[test]
fn each_kind_of_client_passes_the_reset_marker_without_a_record() {
    let pair = Pair::in_sync(&[]);
    pair.mirror.fail_over();
    assert_eq!(fetch(&pair.mirror, 12, 10), (11, vec![(10, 0)]));
    assert_eq!(fetch(&pair.mirror, 11, 10), (11, vec![(10, 1)]), "the client skips markers, but not fillers");
    for version in [4, 10] {
        assert_eq!(fetch(&pair.mirror, version, 10), (10, Vec::new()));
    }
    pair.mirror.produce(1);
    for version in [4, 10] {
        assert_eq!(fetch(&pair.mirror, version, 10), (12, vec![(11, 1)]));
    }
}

#[test]
fn a_client_that_cannot_pass_a_filler_gets_the_next_record() {
    let pair = Pair::start(1, 1);
    let configs = [("cleanup.policy", "compact"), ("segment.ms", "500"), ("min.cleanable.dirty.ratio", "0.01")];
    pair.source.create_topic(TOPIC, &[1], &configs);
    pair.source.send(TOPIC, pair.source.batch((-1, -1), "kept", Some(1)), false).expect("the topic is writable");
    pair.source.produce(10);
    let has_gap = (0..30).any(|_| {
        pair.world.run_for(ms(600));
        pair.source.produce(1);
        pair.source.read(TOPIC).batches.range(1..10).next().is_none()
    });
    assert!(has_gap, "the source has not compacted its log");
    pair.source.set_config("cleanup.policy", "delete");
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.sync();
    assert_eq!(fetch(&pair.mirror, 12, 1).1, [(1, 0)]);
    for version in [4, 11] {
        let (_, found) = fetch(&pair.mirror, version, 1);
        assert!(matches!(found[..], [(10.., 1)]), "version {version} returns {found:?}");
    }
}

#[test]
fn a_range_that_a_migration_has_replaced_waits_for_the_operator() {
    let pair = pair_that_is_open_by_default();
    let grant = (Permission::Allow, "User:reader".to_owned(), "10.0.0.0/8".to_owned());
    pair.source.add_acl(grant.clone());
    assert_eq!(pair.source.try_add_acl(deny("User:*", "127.0.0.0/33")), ErrorCode::InvalidRequest);
    let substitute = deny(migration::SUBSTITUTE_USER, "*");
    assert_eq!(pair.mirror.try_add_acl_for(substitute, Operation::All.code()), ErrorCode::None);
    pair.mirror.create_mirror(with_acls());
    assert_promotion_waits(&pair.mirror, "an upgrade has withheld");
    assert!(!pair.mirror.acls().contains(&grant), "the mirror has put the range into force");

    pair.mirror.add_acl(grant);
    pair.mirror.wait_until_writable();
}

#[test]
fn a_missing_authorizer_stops_the_promotion_but_not_the_offsets() {
    for (source_has_one, text) in [(true, "this cluster has no authorizer"), (false, "the source has no authorizer")] {
        let pair = Pair::stopped(1, 1, 1);
        if source_has_one { &pair.source } else { &pair.mirror }.enable_authorizer();
        pair.source.start();
        pair.mirror.start();
        pair.source.create_topic(TOPIC, &[1], &[]);
        pair.source.produce(3);
        pair.source.commit_offset(2);
        pair.source.try_add_acl(allow("User:reader"));
        assert!(try_creation(&pair.mirror, with_acls())[0].contains(text));
        pair.mirror.create_mirror(with_acls());
        pair.mirror.sync();
        assert_eq!(pair.mirror.committed_offset(), 2);
        assert_promotion_waits(&pair.mirror, text);
    }
}

/// Returns two clusters in which every user may access a resource without ACLs.
fn pair_that_is_open_by_default() -> Pair {
    let pair = Pair::stopped(1, 1, 1);
    for side in [&pair.source, &pair.mirror] {
        side.enable_authorizer();
        side.set_setting("allow.everyone.if.no.acl.found", "true");
        side.start();
    }
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair
}

#[test]
fn a_replaced_permission_does_not_open_its_topic_in_between() {
    let pair = pair_that_is_open_by_default();
    pair.source.add_acl(allow("User:former"));
    pair.mirror.create_mirror(with_acls());
    pair.mirror.sync();
    pair.source.add_acl(allow("User:reader"));
    pair.source.delete_acl(allow("User:former"));
    assert!(pair.world.run_until(ms(15_000), || {
        assert!(!pair.mirror.acls().is_empty(), "the topic is open to every user");
        pair.mirror.acls() == [allow("User:reader")].into()
    }));
}

#[test]
fn a_withheld_permission_does_not_leave_its_topic_open() {
    let pair = pair_that_is_open_by_default();
    [deny("Role:guest", "*"), allow("User:reader")].into_iter().for_each(|acl| pair.source.add_acl(acl));
    pair.mirror.create_mirror(with_acls());
    pair.mirror.wait_for_problem("no new Allow ACL is copied");
    let expected = [deny("Role:guest", "*"), deny("User:corelog-mirror-substitute", "*")];
    assert_eq!(Vec::from_iter(pair.mirror.acls()), expected);
    pair.source.delete_acl(deny("Role:guest", "*"));
    pair.world.run_for(ms(15_000));
    assert_eq!(pair.mirror.acls(), pair.source.acls());
}

#[test]
fn a_permission_that_only_the_standby_has_is_named() {
    let pair = Pair::with_authorizers(1, 1);
    pair.source.create_topic(TOPIC, &[1], &[]);
    [&pair.source, &pair.mirror].into_iter().for_each(|side| side.add_acl(allow("User:former")));
    pair.mirror.create_mirror(with_acls());
    pair.mirror.sync();
    assert_eq!(pair.mirror.status().local_acls, 0);
    pair.source.delete_acl(allow("User:former"));
    pair.mirror.wait_for("a warning", |status| status.some_local_acls.iter().any(|acl| acl.contains("User:former")));
}

#[test]
fn a_recreated_topic_blocks_the_offsets_but_not_a_revocation() {
    let pair = Pair::with_authorizers(1, 1);
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(3);
    pair.source.commit_offset(1);
    pair.source.add_acl(allow("User:reader"));
    pair.mirror.create_mirror(with_acls());
    pair.mirror.sync();
    pair.source.delete_topic();
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(3);
    pair.source.commit_offset(3);
    pair.source.delete_acl(allow("User:reader"));
    pair.mirror.wait_for_problem("has been created again");
    pair.world.run_for(ms(10_000));
    assert_eq!((pair.mirror.acls().len(), pair.mirror.committed_offset()), (0, 1));
}

#[test]
#[ignore = "long"]
fn a_copy_pauses_at_max_disk_unless_the_cluster_has_only_copies() {
    for has_own_topic in [true, false] {
        let pair = Pair::start(1, 1);
        pair.mirror.limit_disk(8 << 20);
        if has_own_topic {
            pair.mirror.create_topic(BULK, &[1], &SMALL_SEGMENTS);
            pair.mirror.produce_to(BULK, 4, 400_000);
        }
        // With the default size, the whole copy is in its active segment.
        pair.source.create_topic(TOPIC, &[1], if has_own_topic { &[] } else { &SMALL_SEGMENTS });
        pair.source.set_config("retention.ms", "-1");
        pair.source.produce_to(TOPIC, 30, 400_000);
        pair.mirror.create_mirror(settings(".*"));
        if has_own_topic {
            pair.mirror.wait_for_problem("--max-disk has no space");
            assert_eq!([BULK, TOPIC].map(|topic| pair.mirror.offsets(topic).start), [0, 0]);
            // The cluster's own producers take the space of the copy.
            pair.mirror.produce_to(BULK, 11, 400_000);
            pair.mirror.wait_for_problem("has deleted records");
            assert_eq!(pair.mirror.offsets(BULK), 0..15);
        } else {
            pair.mirror.sync();
            pair.mirror.wait_for_problem("has deleted records");
            assert_eq!(pair.mirror.offsets(TOPIC).end, 30);
        }
    }
}

#[test]
fn a_group_that_has_moved_keeps_the_offset_of_an_idle_topic() {
    let pair = Pair::stopped(1, 1, 1);
    pair.mirror.set_setting("offsets.retention.minutes", "1");
    pair.mirror.set_setting("offsets.retention.check.interval.ms", "1000");
    pair.source.start();
    pair.mirror.start();
    for topic in [TOPIC, OUTPUT] {
        pair.source.create_topic(topic, &[1], &[]);
        pair.source.produce_to(topic, 6, 10);
        pair.source.commit_in(topic, 3);
    }
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.sync();
    pair.mirror.commit_in(TOPIC, 5);
    for (offset, expected) in [(1, 3), (4, 4)] {
        pair.source.commit_in(OUTPUT, offset);
        pair.mirror.sync();
        assert_eq!(pair.mirror.committed_in(OUTPUT), expected);
    }
    pair.world.run_for(ms(65_000));
    assert_eq!(pair.mirror.committed_in(TOPIC), 3, "the group's own commit has not expired");
    pair.source.delete_group();
    pair.mirror.sync();
    pair.mirror.sync();
    assert_eq!(pair.mirror.committed_in(OUTPUT), 4);
}

#[test]
fn a_partition_that_only_the_source_has_counts_as_stranded() {
    let pair = Pair::in_sync(&[]);
    pair.cut_link();
    add_second_partition(&pair.source);
    let batch = pair.source.batch((-1, -1), "key", Some(1)).finish();
    let request = Produce::topic(TOPIC).batch(1, batch).timeout_ms(2_500).build();
    pair.source.ask_leader(TOPIC, (request, 12), |reply| {
        require(reply.message::<ProduceResponse<'_>>().responses[0].partition_responses[0].error_code == 0)
    });
    pair.mirror.fail_over();
    assert_eq!(pair.mirror.status().some_uncounted, [format!("{TOPIC}-0")]);
    pair.world.heal();
    assert_eq!(pair.mirror.wait_for("the count", |status| status.uncounted == 0).stranded_offsets, 1);
    let page: TopicPage = serde_json::from_value(pair.mirror.act(Action::Topics(None))).expect("the page is valid");
    assert_eq!(Vec::from_iter(page.topics[0].partitions.iter().map(|it| it.is_missing)), [false, true]);

    pair.source.set_config("read.only", "true");
    let pair = pair.reversed();
    pair.mirror.create_mirror(settings(".*"));
    let outcome = pair.mirror.replace(TOPIC, true);
    assert_eq!(outcome.stranded_offsets, Some(1));
    assert!(outcome.refusal.is_some_and(|refusal| refusal.contains("Partition 1 has stranded records")));
}

#[test]
fn a_source_that_has_lost_a_partition_is_damaged() {
    let pair = Pair::with_authorizers(1, 1);
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.back_up();
    add_second_partition(&pair.source);
    mirror_a_denial(&pair);
    pair.source.lose_history(true);
    assert_denial_stays(&pair);
    assert_partition_stops(&pair);
}

#[test]
#[ignore = "long"]
fn a_source_with_an_older_leader_epoch_is_damaged() {
    let pair = Pair::stopped(1, 3, 1);
    for side in [&pair.source, &pair.mirror] {
        side.enable_authorizer();
        side.start();
    }
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(5);
    (1..=3).for_each(|node| pair.source.crash(node, CrashKind::Kill));
    pair.source.cluster.brokers().iter().for_each(|broker| broker.copy_disk());
    pair.source.start();
    for _ in 0..3 {
        pair.source.move_to(&[2]);
        pair.source.move_to(&[1]);
    }
    pair.source.produce(5);
    mirror_a_denial(&pair);
    (1..=3).for_each(|node| pair.source.crash(node, CrashKind::Kill));
    pair.world.run_for(ms(20_000));
    pair.source.cluster.brokers().iter().for_each(|broker| broker.restore_disk_copy());
    pair.source.start();
    // The length of the log no longer shows the loss.
    pair.source.produce(20);
    assert_denial_stays(&pair);
    assert_partition_stops(&pair);
}

#[test]
fn a_source_stays_damaged_after_the_failover_of_one_topic() {
    let pair = Pair::with_authorizers(1, 1);
    [TOPIC, OUTPUT].into_iter().for_each(|topic| pair.source.create_topic(topic, &[1], &[]));
    pair.source.produce(5);
    pair.source.back_up();
    pair.source.produce(5);
    mirror_a_denial(&pair);
    pair.source.lose_history(true);
    pair.mirror.wait_for_stop();
    pair.mirror.act(Action::Failover(Some(vec![TOPIC.to_owned()])));
    pair.mirror.act(Action::AcceptSource);
    assert_denial_stays(&pair);
    pair.mirror.try_exclude(TOPIC).expect("the pattern is valid");
    pair.world.run_for(ms(15_000));
    assert!(pair.mirror.acls().is_empty(), "the exclusion accepts the source's state");
}

#[test]
fn a_source_that_has_lost_a_whole_topic_widens_no_access() {
    let pair = Pair::with_authorizers(1, 1);
    pair.source.create_topic(OUTPUT, &[1], &[]);
    pair.source.add_acl(allow("User:revoked"));
    pair.source.back_up();
    pair.source.delete_acl(allow("User:revoked"));
    pair.source.create_topic(TOPIC, &[1], &[]);
    mirror_a_denial(&pair);
    pair.source.lose_history(true);
    // As with a Kafka source, only the missing topic shows the restore.
    pair.mirror.act(Action::AcceptSource);
    pair.mirror.wait_for_problem("widens access");
    assert_eq!(Vec::from_iter(pair.mirror.acls()), [deny("User:former", "*")]);
    pair.mirror.try_exclude(TOPIC).expect("the pattern is valid");
    pair.world.run_for(ms(15_000));
    assert_eq!(Vec::from_iter(pair.mirror.acls()), [allow("User:revoked")]);
}

#[test]
fn the_copy_of_a_deleted_topic_stays_closed_without_its_acls() {
    let pair = pair_that_is_open_by_default();
    pair.source.create_topic(OUTPUT, &[1], &[]);
    pair.source.add_acl(allow("User:reader"));
    pair.mirror.create_mirror(with_acls());
    pair.mirror.sync();
    pair.mirror.sync();
    pair.source.delete_topic();
    pair.source.delete_acl(allow("User:reader"));
    pair.world.run_for(ms(15_000));
    assert_eq!(Vec::from_iter(pair.mirror.acls()), [deny("User:corelog-mirror-substitute", "*")]);
    pair.mirror.delete_topic();
    pair.world.run_for(ms(15_000));
    assert!(pair.mirror.acls().is_empty(), "the substitute outlasts the copy");
}

/// Checks that a damaged source trims no copy for `seconds`, and does so once the operator has accepted its state.
fn check_start_of_damaged_source(settings: MirrorSettings, seconds: u64) {
    let pair = Pair::start(1, 1);
    [TOPIC, OUTPUT].into_iter().for_each(|topic| pair.source.create_topic(topic, &[1], &[]));
    pair.source.produce(10);
    pair.source.back_up();
    pair.source.produce_to(OUTPUT, 5, 10);
    pair.mirror.create_mirror(settings);
    [TOPIC, OUTPUT].into_iter().for_each(|topic| pair.assert_equal(topic));
    pair.source.lose_history(true);
    pair.mirror.act(Action::AcceptSource);
    assert_eq!(pair.source.delete_records(6), ErrorCode::None);
    pair.source.produce(1);
    pair.world.run_for(ms(1_000 * seconds));
    assert_eq!(pair.mirror.offsets(TOPIC), 0..11);
    pair.mirror.try_exclude(OUTPUT).expect("the pattern is valid");
    pair.assert_equal(TOPIC);
}

#[test]
fn a_damaged_source_trims_no_copy() {
    check_start_of_damaged_source(MirrorSettings { groups: None, ..settings(".*") }, 45);
}

#[test]
#[ignore = "long"]
fn a_damaged_source_trims_no_copy_after_the_time_limit() {
    check_start_of_damaged_source(settings(".*"), 32 * 60);
}

#[test]
fn a_return_counts_the_records_that_the_standby_has_deleted() {
    let pair = Pair::in_sync(&[]);
    pair.mirror.fail_over();
    assert_eq!(pair.mirror.wait_for("the count", |status| status.uncounted == 0).problems, [""; 0]);
    assert_eq!(pair.mirror.delete_records(4), ErrorCode::None);
    pair.mirror.wait_for_problem("has deleted old records");
    pair.source.set_config("read.only", "true");
    let pair = pair.reversed();
    pair.mirror.create_mirror(settings(".*"));
    let outcome = pair.mirror.replace(TOPIC, true);
    assert_eq!((outcome.stranded_offsets, outcome.refusal), (Some(4), None));
}

#[test]
fn the_records_of_a_restored_primary_are_not_counted_as_none() {
    let pair = Pair::in_sync(&[]);
    pair.source.back_up();
    pair.source.produce(10);
    pair.assert_equal(TOPIC);
    pair.mirror.fail_over();
    pair.mirror.act(Action::Delete { deletes_topics: false });
    pair.source.lose_history(true);
    pair.source.produce(5);
    pair.source.set_config("read.only", "true");
    let pair = pair.reversed();
    pair.mirror.create_mirror(settings(".*"));
    assert_eq!(pair.mirror.replace(TOPIC, false).stranded_offsets, None);
}

#[test]
#[ignore = "long"]
fn deleted_records_do_not_survive_a_promotion() {
    let pair = Pair::stopped(1, 1, 3);
    pair.source.start();
    pair.mirror.start();
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(10);
    pair.mirror.create_mirror(settings(".*"));
    // Node 1 runs the rounds.
    pair.mirror.move_to(&[2]);
    pair.mirror.sync();
    pair.source.delete_records(6);
    pair.mirror.act(Action::Promote { topics: None, needs_fence: false });
    pair.mirror.wait_until_writable();
    assert_eq!(pair.mirror.offsets(TOPIC).start, 6);
}

#[test]
#[ignore = "long"]
fn a_narrow_link_is_used_fully() {
    let pair = Pair::start(1, 1);
    pair.source.create_topic(TOPIC, &[1], &[]);
    // The last batch alone takes longer than the time limit for silence.
    pair.source.produce_to(TOPIC, 20, 50_000);
    pair.source.produce_to(TOPIC, 1, 900_000);
    pair.narrow_link(50_000);
    let began = pair.world.now();
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.wait_for("the copy", |status| status.topics == 1 && status.lag_offsets == Some(0));
    assert!(pair.world.now().since(began) < ms(50_000), "the link needs 38 s");
}

#[test]
#[ignore = "long"]
fn a_failover_ends_on_full_disks() {
    let pair = Pair::stopped(1, 1, 3);
    for broker in pair.mirror.cluster.brokers() {
        broker.resize(1 << 20, 32 << 20);
        pair.world.put_file(broker.broker, "/of-others".as_ref(), &vec![0; 60 << 20]);
        broker.fill_disks(None, 40 << 20);
    }
    pair.source.start();
    pair.mirror.start();
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.begin_transaction(TOPIC);
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.move_to(&[1, 2, 3]);
    pair.assert_equal(TOPIC);
    pair.source.produce_to(TOPIC, 100, 400_000);
    // The leadership rotates, and each leader starts without a problem. The status then reports the stall.
    pair.world.run_for(ms(30_000));
    pair.mirror.wait_for_problem("disk is full");
    pair.source.crash(1, CrashKind::Kill);
    pair.mirror.fail_over();
    assert_eq!(pair.mirror.read(TOPIC).aborted, [0]);
}

#[test]
#[ignore = "long"]
fn a_partition_that_cannot_be_sealed_says_why() {
    let pair = Pair::start(1, 4);
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(10);
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.move_to(&[1, 4]);
    pair.mirror.set_config("min.insync.replicas", "2");
    pair.assert_equal(TOPIC);
    pair.mirror.crash(4, CrashKind::Kill);
    pair.world.run_for(ms(5_000));
    pair.mirror.act(Action::Failover(None));
    pair.mirror.wait_for_problem("too few local replicas");
    pair.mirror.start();
    pair.mirror.wait_until_writable();
}

#[test]
fn a_promotion_waits_for_equal_configs() {
    const ALL: i8 = 2;
    const DESCRIBE_CONFIGS: i8 = 10;
    let pair = Pair::stopped(1, 1, 1);
    pair.source.enable_authorizer();
    pair.source.set_setting("super.users", "User:admin");
    pair.source.set_setting("allow.everyone.if.no.acl.found", "true");
    pair.source.start();
    pair.mirror.start();
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.sync();
    for (acl, operation) in [(allow("User:*"), ALL), (deny("User:*", "*"), DESCRIBE_CONFIGS)] {
        assert_eq!(pair.source.try_add_acl_for(acl, operation), ErrorCode::None);
    }
    pair.source.set_config("retention.ms", "3600000");
    assert_promotion_waits(&pair.mirror, "has other configs");
    pair.source.delete_acl(deny("User:*", "*"));
    pair.mirror.wait_until_writable();
    assert_eq!(pair.mirror.configs()["retention.ms"], "3600000");
}

#[test]
fn a_share_group_is_named_as_not_copied() {
    let pair = Pair::in_sync(&[]);
    pair.source.retry("a share group", async |router| {
        let request = ShareGroupHeartbeatRequest {
            group_id: "workers".into(),
            member_id: "member".into(),
            subscribed_topic_names: Some(vec![TOPIC.into()]),
            ..Default::default()
        };
        let reply = router.request_coordinator("workers", &request, 1).await?;
        require(reply.message::<ShareGroupHeartbeatResponse<'_>>().error_code == 0)
    });
    assert_eq!(pair.mirror.wait_for("a warning", |status| status.share_groups > 0).some_share_groups, ["workers"]);
}

#[test]
fn a_deleted_topic_does_not_delay_the_offsets() {
    let pair = Pair::in_sync(&[]);
    pair.source.create_topic(BULK, &[1], &[]);
    pair.mirror.wait_for("the copy", |status| status.topics == 2);
    pair.source.delete(BULK);
    pair.source.commit_offset(7);
    pair.world.run_for(ms(12_000));
    assert_eq!(pair.mirror.committed_offset(), 7);
}

#[test]
fn a_topic_without_a_copy_blocks_the_offsets_until_it_is_excluded() {
    let pair = Pair::in_sync(&[]);
    pair.mirror.create_topic(OUTPUT, &[1], &[]);
    pair.source.create_topic(OUTPUT, &[1], &[]);
    pair.source.commit_offset(7);
    pair.mirror.wait_for_problem("has no copy");
    assert_eq!(pair.mirror.committed_offset(), -1, "the offset is ahead of the output");
    pair.mirror.try_exclude(&format!("{OUTPUT}|{BULK}")).expect("the pattern is valid");
    pair.source.create_topic(BULK, &[1], &[]);
    pair.mirror.sync();
    let status = pair.mirror.status();
    assert_eq!((pair.mirror.committed_offset(), status.topics, status.ignored_topics), (7, 1, 0));
}

#[test]
fn the_log_start_waits_for_the_group_offsets() {
    let pair = Pair::in_sync(&[]);
    pair.source.create_topic(OUTPUT, &[1], &[]);
    let producer = pair.source.begin_transaction(OUTPUT);
    pair.source.commit_offset(10);
    pair.source.delete_records(10);
    pair.world.run_for(ms(2_000));
    pair.source.produce(1);
    pair.world.run_for(ms(20_000));
    assert_eq!((pair.mirror.committed_offset(), pair.mirror.offsets(TOPIC)), (-1, 0..11));
    pair.source.end_transaction(producer, true);
    pair.assert_equal(TOPIC);
    assert_eq!(pair.mirror.committed_offset(), 10);
}

/// Returns the number of batches that `verify` finds on the source, and the time that it needs, in seconds.
fn read_digests(pair: &Pair) -> (usize, u64) {
    let began = pair.world.now();
    let mut request =
        DigestRequest { topic: TOPIC.to_owned(), partition: 0, of_source: true, offset: 0, of_records: false };
    let mut count = 0;
    loop {
        let digests = pair.mirror.act(Action::Digests(request.clone()));
        let digests: Digests = serde_json::from_value(digests).expect("the response has the documented type");
        count += digests.batches.len();
        request.offset = digests.next_offset;
        if digests.next_offset >= digests.end {
            return (count, pair.world.now().since(began).as_secs());
        }
    }
}

#[test]
#[ignore = "long"]
fn verification_obeys_the_rate_and_a_quota_of_the_source() {
    let pair = Pair::in_sync(&[]);
    pair.source.produce_to(TOPIC, 30, 50_000);
    pair.assert_equal(TOPIC);
    let limited = MirrorSettings { rate: Some(150_000), ..settings(".*") };
    pair.mirror.act(Action::Alter {
        before: settings(".*"),
        after: limited.clone(),
        retries: false,
        excluded_topics: None,
    });
    assert!(matches!(read_digests(&pair), (40, 8..=12)));
    pair.mirror.act(Action::Alter { before: limited, after: settings(".*"), retries: false, excluded_topics: None });
    pair.source.retry("a quota", async |router| {
        let entity = vec![RequestEntityData { entity_type: "client-id".into(), entity_name: None }];
        let ops = vec![OpData { key: "consumer_byte_rate".into(), value: 130_000.0, remove: false }];
        let request =
            AlterClientQuotasRequest { entries: vec![RequestEntryData { entity, ops }], validate_only: false };
        router.request_any(request, 1).await
    });
    assert!(matches!(read_digests(&pair), (40, 1..)));
}

#[test]
fn a_local_leader_change_does_not_restart_the_quiet_time_of_a_promotion() {
    let pair = Pair::start(1, 3);
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(10);
    pair.mirror.create_mirror(settings(".*"));
    pair.assert_equal(TOPIC);
    // Node 1 runs the rounds.
    pair.mirror.move_to(&[2, 3, 1]);
    pair.mirror.act(Action::Promote { topics: None, needs_fence: false });
    pair.world.run_for(ms(7_000));
    pair.mirror.crash(2, CrashKind::PowerLoss);
    pair.world.run_for(ms(11_000));
    assert_eq!(pair.mirror.cut().map(|cut| cut.offset), Some(10), "{:?}", pair.mirror.status().promotion_wait);
}
