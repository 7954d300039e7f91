//! The settings and faults of a [`Pair`] that involve ACLs, disks and the link between the clusters.

use std::collections::{BTreeMap, BTreeSet};

use engine::mirror::api::{Action, MirrorSettings, TopicOutcome};
use engine::node::{ChosenClusterId, MaxDisk};
use engine_metadata::acls::{AclBinding, CLUSTER_NAME, PatternType, Permission, ResourcePattern, ResourceType};
use engine_metadata::mirrors::WriteDenial;
use engine_runtime::io::sim::{CrashKind, NodeId};
use wire::protocol::ErrorCode;
use wire::protocol::messages::create_acls::{AclCreation, CreateAclsRequest, CreateAclsResponse};
use wire::protocol::messages::delete_acls::{DeleteAclsFilter, DeleteAclsRequest, DeleteAclsResponse};

use super::pair::{Pair, Side, TOPIC, require};
use super::relay::{Relay, Tampering};
use super::{MIRROR, newest_image, settings};
use crate::clients::error;
use crate::replicated::ms;

/// The permission, the principal and the host of an ACL for reading [`TOPIC`].
pub(super) type Acl = (Permission, String, String);

pub(super) fn allow(principal: &str) -> Acl {
    (Permission::Allow, principal.to_owned(), "*".to_owned())
}

pub(super) fn deny(principal: &str, host: &str) -> Acl {
    (Permission::Deny, principal.to_owned(), host.to_owned())
}

pub(super) fn with_acls() -> MirrorSettings {
    MirrorSettings { copies_acls: true, ..settings(".*") }
}

impl Side {
    /// Sets a broker config on all nodes, for their later starts.
    pub(super) fn set_setting(&self, name: &str, value: &str) {
        self.cluster.brokers().iter().for_each(|broker| broker.set_setting(name, Some(value)));
    }

    /// Makes later starts enforce ACLs. The clients and the other cluster are super users.
    pub(super) fn enable_authorizer(&self) {
        self.set_setting("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer");
        self.set_setting("super.users", "User:ANONYMOUS");
    }

    pub(super) fn try_add_acl(&self, acl: Acl) -> ErrorCode {
        const READ: i8 = 3;
        self.try_add_acl_for(acl, READ)
    }

    pub(super) fn try_add_acl_for(&self, (permission, principal, host): Acl, operation: i8) -> ErrorCode {
        let creation = AclCreation {
            resource_type: 2,
            resource_name: TOPIC.into(),
            resource_pattern_type: 3,
            principal: principal.into(),
            host: host.into(),
            operation,
            permission_type: permission.code(),
        };
        self.create_acl(creation)
    }

    /// Denies Write to every user. `topics` is as in a [`WriteDenial`].
    pub(super) fn deny_writes(&self, topics: &str) {
        let AclBinding { resource, rule } = WriteDenial { topics: topics.to_owned() }.binding();
        self.deny_to_all(resource, rule.operation.code());
    }

    pub(super) fn deny_on_cluster(&self, operation: i8) {
        let name = CLUSTER_NAME.to_owned();
        self.deny_to_all(
            ResourcePattern { kind: ResourceType::Cluster, pattern: PatternType::Literal, name },
            operation,
        );
    }

    fn deny_to_all(&self, resource: ResourcePattern, operation: i8) {
        let creation = AclCreation {
            resource_type: resource.kind.code(),
            resource_name: resource.name.into(),
            resource_pattern_type: resource.pattern.code(),
            principal: "User:*".into(),
            host: "*".into(),
            operation,
            permission_type: Permission::Deny.code(),
        };
        assert_eq!(self.create_acl(creation), ErrorCode::None);
    }

    /// Returns the topics of the denials of Write to every user that are in force.
    pub(super) fn write_denials(&self) -> Vec<String> {
        let image = newest_image(&self.cluster).expect("a broker runs");
        image.acls.iter().filter_map(|acl| Some(WriteDenial::of(&acl)?.topics)).collect()
    }

    pub(super) fn decide(&self, kept: &[&str], dropped: &[&str]) -> Result<(), String> {
        let [kept, dropped] = [kept, dropped].map(|all| all.iter().map(ToString::to_string).collect());
        self.try_act(Action::DecideDenials { kept, dropped }).map(drop)
    }

    pub(super) fn wait_for_acls(&self, count: usize) {
        assert!(self.cluster.world.run_until(ms(120_000), || self.acls().len() == count), "{:?}", self.status());
    }

    fn create_acl(&self, creation: AclCreation<'static>) -> ErrorCode {
        self.retry("an ACL", async move |router| {
            let reply = router.request_any(CreateAclsRequest { creations: vec![creation.clone()] }, 3).await?;
            let code = error(reply.message::<CreateAclsResponse<'_>>().results[0].error_code);
            require(!code.retriable()).map(|()| code)
        })
    }

    pub(super) fn add_acl(&self, acl: Acl) {
        assert_eq!(self.try_add_acl(acl), ErrorCode::None);
    }

    pub(super) fn delete_acl(&self, (permission, principal, host): Acl) {
        let filter = DeleteAclsFilter {
            resource_type_filter: 1,
            resource_name_filter: None,
            pattern_type_filter: 1,
            principal_filter: Some(principal.into()),
            host_filter: Some(host.into()),
            operation: 1,
            permission_type: permission.code(),
        };
        self.retry("an ACL's deletion", async move |router| {
            let reply = router.request_any(DeleteAclsRequest { filters: vec![filter.clone()] }, 3).await?;
            require(reply.message::<DeleteAclsResponse<'_>>().filter_results[0].error_code == 0)
        });
    }

    pub(super) fn acls(&self) -> BTreeSet<Acl> {
        let image = newest_image(&self.cluster).expect("a broker runs");
        image.acls.iter().map(|AclBinding { rule, .. }| (rule.permission, rule.principal, rule.host)).collect()
    }

    /// Returns the overrides of [`TOPIC`].
    pub(super) fn configs(&self) -> BTreeMap<String, String> {
        newest_image(&self.cluster).expect("a broker runs").topic(TOPIC).expect("the topic exists").configs.clone()
    }

    pub(super) fn try_exclude(&self, pattern: &str) -> Result<(), String> {
        let before = newest_image(&self.cluster).expect("a broker runs").mirrors.all[MIRROR].settings.clone();
        let excluded_topics = Some(pattern.to_owned());
        self.try_act(Action::Alter { after: before.clone(), before, retries: false, excluded_topics }).map(drop)
    }

    pub(super) fn wait_for_problem(&self, text: &'static str) {
        self.wait_for(text, move |status| status.problems.iter().any(|problem| problem.contains(text)));
    }

    /// Attaches `topic`, or else resyncs it.
    pub(super) fn replace(&self, topic: &str, attaches: bool) -> TopicOutcome {
        let topics = vec![topic.to_owned()];
        let outcomes = self.act(match attaches {
            true => Action::Attach { topics, is_dry_run: false },
            false => Action::Resync { topics, is_dry_run: false },
        });
        serde_json::from_value(outcomes[0].clone()).expect("the outcome has the documented type")
    }

    /// Restarts all nodes with a `--max-disk` that leaves about `bytes` below the low-water mark.
    pub(super) fn limit_disk(&self, bytes: u64) {
        let world = &self.cluster.world;
        world.run_for(ms(2_000));
        for broker in self.cluster.brokers() {
            world.crash(broker.broker, CrashKind::Kill);
            let mut files = world.files(broker.broker);
            files.retain(|(path, _)| path.ends_with("reserve") || path.iter().any(|part| part == "@metadata"));
            let fixed_bytes = broker.sizes().0 + files.iter().map(|(_, bytes)| bytes).sum::<u64>();
            broker.max_disk.set(Some(MaxDisk::Bytes((fixed_bytes + bytes) / 9 * 10)));
        }
        self.start();
    }

    /// Restarts all nodes without `--max-disk`.
    pub(super) fn lift_disk_limit(&self) {
        for broker in self.cluster.brokers() {
            self.cluster.world.crash(broker.broker, CrashKind::Kill);
            broker.max_disk.set(None);
        }
        self.start();
    }

    /// Stops a single node, copies its disk, and starts it again.
    pub(super) fn back_up(&self) {
        let broker = &self.cluster.brokers()[0];
        self.cluster.world.stop(broker.broker);
        assert!(self.cluster.world.run_until(ms(30_000), || !broker.is_running()), "the node does not stop");
        broker.copy_disk();
        self.start();
    }

    /// Restarts a single node after a while, on the copy of its disk if `has_backup`, and otherwise on an empty disk
    /// with the same cluster id.
    pub(super) fn lose_history(&self, has_backup: bool) {
        let broker = &self.cluster.brokers()[0];
        let id = ChosenClusterId::new(&broker.image().expect("the broker runs").cluster_id, "test")
            .expect("the id is valid");
        self.crash(1, CrashKind::Kill);
        self.cluster.world.run_for(ms(20_000));
        match has_backup {
            true => broker.restore_disk_copy(),
            false => {
                broker.lose_disk();
                broker.cluster_id.replace(Some(id));
            }
        }
        self.start();
    }
}

impl Pair {
    /// Starts two clusters with authorizers. The source is a single node. One seed in four has network cores, and
    /// one in three has a source that can have gaps.
    pub(super) fn with_authorizers(seed: u64, mirror_brokers: usize) -> Pair {
        let pair = Pair::stopped(seed, 1, mirror_brokers);
        if seed % 3 == 2 {
            Relay::insert(&pair, seed, Tampering::Gaps);
        }
        for side in [&pair.source, &pair.mirror] {
            for broker in side.cluster.brokers() {
                *broker.network_cores.borrow_mut() = Box::new(move || usize::from(seed % 4 == 3));
            }
            side.enable_authorizer();
            side.start();
        }
        pair
    }

    fn source_node(&self) -> NodeId {
        self.source.relay.get().unwrap_or(self.source.cluster.broker)
    }

    /// Limits the link from the source to each node of the mirror.
    pub(super) fn narrow_link(&self, bytes_per_second: u64) {
        for broker in self.mirror.cluster.brokers() {
            self.world.limit_bandwidth(self.source_node(), broker.broker, bytes_per_second);
        }
    }

    /// Blocks that link until the world is healed.
    pub(super) fn cut_link(&self) {
        for broker in self.mirror.cluster.brokers() {
            self.world.block_link(self.source_node(), broker.broker);
        }
    }
}
