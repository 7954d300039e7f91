//! The requests of a mirror's rounds that arrive late, or that meet the memory limit.

use engine_metadata::features::CORELOG_VERSION;
use engine_metadata::mirrors::{MirrorSettings, SourceHistory, WriteDenial};

use super::*;
use crate::controller::mirrors::{MirrorChange, SourceTopic, Term};

fn accepts(cluster: &mut Cluster, change: MirrorChange) -> bool {
    let reply = cluster.handle(ControllerRequest::ChangeMirror("m".to_owned(), Box::new(change)));
    reply == ControllerReply::Partitions(vec![Ok(())])
}

fn cluster_with_mirror() -> (Cluster, Term) {
    let mut cluster = Cluster::new(&[]);
    let offset = cluster.controller.image().offset + 1;
    let level = MetadataRecord::Feature { name: CORELOG_VERSION.to_owned(), level: 4 };
    cluster.controller.apply(&[level], offset).unwrap();
    let create = MirrorChange::Create {
        settings: MirrorSettings::default(),
        source_cluster_id: "source".to_owned(),
        now_ms: 1,
        excluded_topics: String::new(),
    };
    assert!(accepts(&mut cluster, create));
    let term = Term { mirror_id: cluster.controller.image().mirrors.all["m"].id, number: 0 };
    (cluster, term)
}

fn acl(user: usize, permission: Permission) -> AclBinding {
    let mut acl = WriteDenial::parse("t").unwrap().binding();
    acl.rule.principal = format!("User:{user}");
    acl.rule.permission = permission;
    acl
}

#[test]
fn a_round_adds_no_acl_after_the_failover() {
    let (mut cluster, term) = cluster_with_mirror();
    let source = SourceTopic {
        name: "t".to_owned(),
        id: Uuid::ZERO,
        leader_epochs: vec![0],
        replication_factor: 1,
        configs: Some(BTreeMap::new()),
        now_ms: 1,
    };
    assert!(accepts(&mut cluster, MirrorChange::Topics(term.clone(), vec![source])));
    assert!(accepts(&mut cluster, MirrorChange::Failover(None, 2)));
    let denials = vec![WriteDenial::parse("t").unwrap()];
    assert!(!accepts(&mut cluster, MirrorChange::HoldDenials(term.clone(), denials, Vec::new())));
    assert!(!accepts(&mut cluster, MirrorChange::Acls(term, vec![acl(0, Permission::Allow)], Vec::new())));
}

#[test]
fn copied_permissions_leave_memory_for_denials() {
    let (mut cluster, term) = cluster_with_mirror();
    cluster.controller.set_limits(MetadataLimits { setting_bytes: 40_000, ..MetadataLimits::NONE });
    let mut add = |acl| accepts(&mut cluster, MirrorChange::Acls(term.clone(), vec![acl], Vec::new()));
    assert!((0..100).any(|user| !add(acl(user, Permission::Allow))));
    assert!(add(acl(100, Permission::Deny)));
}

#[test]
fn a_late_report_neither_ends_nor_repeats_a_step_back() {
    let (mut cluster, term) = cluster_with_mirror();
    let report = |epoch, offset| SourceHistory { epoch, offset, has_stepped_back: false };
    let first = report(2, 10);
    for (epoch, offset, is_behind) in [(2, 10, false), (3, 11, false), (3, 9, true), (1, 20, true)] {
        assert_eq!(first.followed_by(report(epoch, offset)).has_stepped_back, is_behind);
    }
    let store = |before, after| MirrorChange::History(term.clone(), before, after);
    let step_back = store(Some(first), first.followed_by(report(2, 9)));
    assert!(accepts(&mut cluster, store(None, first)));
    assert!(accepts(&mut cluster, step_back.clone()));
    assert!(!accepts(&mut cluster, store(None, first)));
    assert!(accepts(&mut cluster, MirrorChange::AcceptSource));
    assert!(!accepts(&mut cluster, step_back));
}
