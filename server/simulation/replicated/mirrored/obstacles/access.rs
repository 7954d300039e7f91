//! Scenarios in which a standby could allow more than its source: held denials (M16), and a restore that loses only
//! metadata (M26).

use engine::mirror::api::Action;
use engine_metadata::MetadataRecord;
use engine_metadata::configs::broker_configs::MAX_VERSION;
use engine_runtime::io::sim::CrashKind;
use wire::protocol::ErrorCode;

use super::{assert_promotion_waits, finalize, pair_that_is_open_by_default};
use crate::replicated::mirrored::faults::{allow, deny, with_acls};
use crate::replicated::mirrored::pair::{OUTPUT, Pair, Side, TOPIC};
use crate::replicated::mirrored::{newest_image, settings};
use crate::replicated::ms;

const UNDECIDED: &str = "--keep-deny";

/// Mirrors [`TOPIC`] and [`OUTPUT`] with their ACLs, between clusters with these numbers of brokers.
fn mirrored_pair(source_brokers: usize, mirror_brokers: usize, max_level: &str) -> Pair {
    let pair = Pair::stopped(1, source_brokers, mirror_brokers);
    pair.mirror.set_setting(MAX_VERSION, max_level);
    for side in [&pair.source, &pair.mirror] {
        side.enable_authorizer();
        side.start();
    }
    [TOPIC, OUTPUT].into_iter().for_each(|topic| pair.source.create_topic(topic, &[1], &[]));
    pair.source.produce(5);
    pair.source.add_acl(allow("User:app"));
    pair.mirror.create_mirror(with_acls());
    pair.mirror.sync();
    pair
}

fn restart(side: &Side) {
    (1..=side.cluster.brokers().len()).for_each(|node| side.crash(node, CrashKind::PowerLoss));
    side.start();
}

fn assert_needs_decision(mirror: &Side, action: Action) {
    let result = mirror.try_act(action);
    assert!(result.as_ref().is_err_and(|refusal| refusal.contains(UNDECIDED)), "{result:?}");
}

#[test]
fn a_failover_needs_a_decision_on_each_denial_without_the_source() {
    let pair = mirrored_pair(1, 1, "4");
    let Pair { source, mirror, .. } = &pair;
    [TOPIC, "inv*", "later", "*"].into_iter().for_each(|topics| source.deny_writes(topics));
    let status = mirror.wait_for("the denials", |status| status.undecided_denials == 3 && status.fences == 1);
    assert_eq!(status.some_undecided_denials, ["inv*", "later", TOPIC]);
    assert_eq!(mirror.write_denials(), [""; 0]);
    source.crash(1, CrashKind::Kill);
    restart(mirror);

    let backup = newest_image(&mirror.cluster).expect("a broker runs").portable_settings();
    let saved = backup.iter().filter(|record| matches!(record, MetadataRecord::Acl { .. }));
    assert_eq!(saved.count(), 4, "a restore of the standby has the permission without the denials");
    assert_needs_decision(mirror, Action::Promote { topics: None, needs_fence: false });
    assert_needs_decision(mirror, Action::Delete { deletes_topics: true });
    mirror.decide(&[TOPIC], &[]).expect("the cluster has level 4");
    assert_needs_decision(mirror, Action::Failover(Some(vec![OUTPUT.to_owned()])));
    mirror.act(Action::Failover(Some(vec![TOPIC.to_owned()])));
    mirror.decide(&[], &["inv*"]).expect("the cluster has level 4");
    assert_needs_decision(mirror, Action::Failover(None));
    assert!(mirror.decide(&[], &[TOPIC]).is_err_and(|refusal| refusal.contains("acl delete")));
    assert!(mirror.decide(&["later"], &["later"]).is_err() && mirror.decide(&["*"], &[]).is_err());
    mirror.decide(&["later"], &[]).expect("the cluster has level 4");
    mirror.fail_over();
    mirror.act(Action::Delete { deletes_topics: false });
    assert_eq!(mirror.write_denials(), ["later", TOPIC]);
    let image = newest_image(&mirror.cluster).expect("a broker runs");
    assert!(image.mirrors.denials.is_empty() && image.mirrors.histories.is_empty());
}

#[test]
fn a_promotion_waits_for_the_decision_on_a_later_denial() {
    let pair = mirrored_pair(1, 1, "4");
    let Pair { source, mirror, .. } = &pair;
    mirror.decide(&[], &[OUTPUT]).expect("a fence can be dropped before it exists");
    mirror.act(Action::Promote { topics: None, needs_fence: true });
    [TOPIC, OUTPUT].into_iter().for_each(|topics| source.deny_writes(topics));
    let status = mirror.wait_for(UNDECIDED, |it| it.promotion_wait.as_ref().is_some_and(|it| it.contains(UNDECIDED)));
    assert_eq!((status.partitions.promoting, status.some_undecided_denials), (2, vec![TOPIC.to_owned()]));
    mirror.decide(&[], &[TOPIC]).expect("the cluster has level 4");
    mirror.wait_until_writable();
    assert_eq!(mirror.write_denials(), [""; 0]);
}

#[test]
fn a_dropped_fence_does_not_decide_on_a_later_denial() {
    let pair = mirrored_pair(1, 1, "4");
    let Pair { source, mirror, .. } = &pair;
    source.deny_writes(TOPIC);
    mirror.decide(&[], &[TOPIC, OUTPUT]).expect("the cluster has level 4");
    mirror.act(Action::Promote { topics: None, needs_fence: true });
    mirror.wait_for("the fence", |status| status.held_denials == 1);
    mirror.act(Action::CancelPromotion);
    source.delete_acl(deny("User:*", "*"));
    mirror.wait_for("the fence's removal", |status| status.held_denials == 0);
    [TOPIC, OUTPUT].into_iter().for_each(|topics| source.deny_writes(topics));
    mirror.wait_for("the denials", |status| status.undecided_denials == 2);
}

#[test]
fn denials_are_enforced_below_level_4_unless_they_would_stop_producers() {
    let pair = mirrored_pair(1, 1, "3");
    let Pair { source, mirror, .. } = &pair;
    mirror.act(Action::Failover(Some(vec![OUTPUT.to_owned()])));
    [TOPIC, OUTPUT, "*"].into_iter().for_each(|topics| source.deny_writes(topics));
    let status = mirror.wait_for("the denials", |status| status.fences == 2 && status.enforced_denials == 1);
    assert_eq!(status.some_enforced_denials, [TOPIC]);
    pair.world.run_for(ms(1_000));
    assert_eq!(mirror.write_denials(), [TOPIC]);
    for refusal in [mirror.decide(&[], &[TOPIC]), mirror.try_act(Action::AcceptSource).map(drop)] {
        assert!(refusal.is_err_and(|refusal| refusal.contains("corelog.version 4")));
    }

    finalize(mirror, "4");
    mirror.wait_for("the held denials", |status| status.undecided_denials == 2);
    assert_eq!(mirror.write_denials(), [""; 0]);
    assert_needs_decision(mirror, Action::Failover(None));
}

#[test]
fn a_held_denial_does_not_leave_its_topic_open() {
    let pair = pair_that_is_open_by_default();
    pair.source.deny_writes(TOPIC);
    pair.mirror.create_mirror(with_acls());
    pair.mirror.sync();
    assert_eq!(Vec::from_iter(pair.mirror.acls()), [deny("User:corelog-mirror-substitute", "*")]);
    pair.source.add_acl(allow("User:*"));
    pair.world.run_for(ms(10_000));
    assert_eq!(Vec::from_iter(pair.mirror.acls()), [allow("User:*")]);
}

#[test]
fn a_new_copy_never_exists_without_its_denials() {
    let pair = pair_that_is_open_by_default();
    pair.source.add_acl(deny("User:guest", "*"));
    pair.narrow_link(2_000);
    pair.mirror.create_mirror(with_acls());
    assert!(pair.world.run_until(ms(60_000), || {
        newest_image(&pair.mirror.cluster).is_some_and(|image| image.topic(TOPIC).is_some())
    }));
    assert_eq!(pair.mirror.acls(), pair.source.acls());
}

#[test]
fn a_restore_that_loses_no_record_changes_nothing_until_it_is_accepted() {
    let pair = mirrored_pair(1, 1, "4");
    let Pair { source, mirror, world } = &pair;
    source.commit_offset(1);
    source.back_up();
    source.delete_acl(allow("User:app"));
    source.set_config("retention.ms", "-1");
    source.commit_offset(4);
    mirror.sync();
    mirror.sync();
    let copied = || (mirror.acls(), mirror.configs(), mirror.committed_offset(), mirror.offsets(TOPIC).start);
    let before = copied();
    assert_eq!((before.0.len(), before.2), (0, 4));

    mirror.crash(1, CrashKind::PowerLoss);
    source.lose_history(true);
    mirror.start();
    mirror.wait_for_problem("--accept-source");
    // The source passes its old offset.
    (0..10).for_each(|user| source.add_acl(allow(&format!("User:{user}"))));
    assert_eq!(source.delete_records(3), ErrorCode::None);
    source.produce(1);
    restart(mirror);
    world.run_for(ms(45_000));
    assert_eq!(copied(), before, "M26: a restored source has changed the standby");
    assert!(mirror.status().is_source_damaged);
    assert_eq!(mirror.offsets(TOPIC).end, 6, "M28: the records wait");
    assert_promotion_waits(mirror, "--accept-source");
    mirror.act(Action::CancelPromotion);

    mirror.act(Action::AcceptSource);
    mirror.sync();
    pair.assert_equal(TOPIC);
    assert_eq!((mirror.acls(), mirror.committed_offset()), (source.acls(), 1));
    assert!(!mirror.status().is_source_damaged);
}

#[test]
#[ignore = "long"]
fn a_source_that_has_stepped_back_trims_no_copy_after_the_time_limit() {
    let pair = mirrored_pair(1, 1, "4");
    pair.source.back_up();
    pair.source.delete_acl(allow("User:app"));
    pair.mirror.sync();
    pair.source.lose_history(true);
    assert_eq!(pair.source.delete_records(3), ErrorCode::None);
    pair.world.run_for(ms(32 * 60_000));
    assert_eq!(pair.mirror.offsets(TOPIC), 0..5);
}

#[test]
#[ignore = "long"]
fn a_step_back_of_a_cluster_outlasts_each_node_of_the_standby() {
    let pair = mirrored_pair(3, 3, "4");
    let Pair { source, mirror, world } = &pair;
    (1..=3).for_each(|node| source.crash(node, CrashKind::Kill));
    source.cluster.brokers().iter().for_each(|broker| broker.copy_disk());
    source.start();
    source.delete_acl(allow("User:app"));
    world.run_for(ms(60_000));
    assert!(mirror.acls().is_empty());
    (1..=3).for_each(|node| source.crash(node, CrashKind::Kill));
    source.cluster.brokers().iter().for_each(|broker| broker.restore_disk_copy());
    source.start();
    mirror.wait_for_problem("--accept-source");
    (0..50).for_each(|user| source.add_acl(allow(&format!("User:{user}"))));
    for node in 1..=3 {
        mirror.crash(node, CrashKind::PowerLoss);
        world.run_for(ms(20_000));
        assert!(mirror.status().is_source_damaged && mirror.acls().is_empty());
        mirror.start();
    }
}

#[test]
#[ignore = "long"]
fn elections_and_lagging_brokers_of_the_source_are_no_step_back() {
    let pair = mirrored_pair(3, 1, "4");
    let Pair { source, mirror, world } = &pair;
    let nodes = Vec::from_iter(source.cluster.brokers().iter().map(|broker| broker.broker));
    let standby = mirror.cluster.broker;
    let history = || newest_image(&mirror.cluster).expect("a broker runs").mirrors.histories.values().next().copied();
    let first = history().expect("a round has stored the history");
    for (index, lagging) in nodes.iter().copied().enumerate() {
        // One broker keeps a permission that the others revoke. The mirror then reaches only that broker.
        source.add_acl(allow("User:app"));
        mirror.wait_for_acls(1);
        let others = || nodes.iter().copied().filter(move |node| *node != lagging);
        others().chain([standby, source.cluster.clients]).for_each(|node| world.block_link(node, lagging));
        world.run_for(ms(10_000));
        source.delete_acl(allow("User:app"));
        mirror.wait_for_acls(0);
        world.heal();
        for node in others() {
            world.block_link(node, lagging);
            world.block_link(node, standby);
        }
        let has_returned = world.run_until(ms(120_000), || !mirror.acls().is_empty());
        assert!(!has_returned, "a lagging broker has granted a revoked permission");
        world.heal();
        source.crash(index + 1, CrashKind::PowerLoss);
        source.start();
        mirror.sync();
    }
    restart(source);
    mirror.sync();
    let last = history().expect("a round has stored the history");
    assert!(last.epoch > first.epoch && !last.has_stepped_back, "{first:?} has become {last:?}");
}

#[test]
fn a_mirror_that_may_not_ask_the_controller_works_and_says_so() {
    const DESCRIBE: i8 = 8;
    let pair = Pair::stopped(1, 1, 1);
    pair.source.enable_authorizer();
    pair.source.start();
    pair.mirror.start();
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(3);
    pair.source.commit_offset(2);
    pair.source.deny_on_cluster(DESCRIBE);
    pair.source.set_setting("super.users", "User:admin");
    pair.source.set_setting("allow.everyone.if.no.acl.found", "true");
    restart(&pair.source);
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.sync();
    let status = pair.mirror.status();
    assert!(status.is_history_hidden && status.problems.is_empty(), "{status:?}");
    assert_eq!(pair.mirror.committed_offset(), 2);
}
