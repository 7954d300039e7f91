//! Warns about the settings in the cluster metadata that have no effect on this node.
//!
//! Invariant: a warning is logged once, at startup or when its cause appears. It is logged again only if the cause has
//! disappeared in between.

use std::collections::BTreeSet;

use engine_metadata::acls::{AclBinding, Defect, GROUPS_CLAIM_CONFIG};
use engine_metadata::brokers::EndpointType;
use engine_metadata::features::{self, ELIGIBLE_LEADER_REPLICAS_VERSION};
use engine_runtime::version::Version;

use crate::broker::Broker;
use crate::security::ineffective::LocalNode;
use crate::security::sasl::groups_claim::NEEDS_UPGRADE;

/// The most ACLs without an effect that the log names.
const MAX_NAMED_ACLS: usize = 10;

/// The warnings that applied at the last check. Owned by core 0.
#[derive(Default)]
pub(crate) struct SettingsMonitor {
    /// The metadata offset of the last check.
    offset: Option<i64>,
    warnings: BTreeSet<String>,
    /// The number of ACLs without an effect. Only its change causes a scan, because a scan delays the core.
    acl_defects: usize,
    acl_warnings: Vec<String>,
}

impl SettingsMonitor {
    /// Logs the warnings that are new since the last call.
    pub(crate) fn check(&mut self, broker: &Broker) {
        let image = broker.image();
        if self.offset.replace(image.offset) == Some(image.offset) {
            return;
        }
        if self.acl_defects != image.acls.defect_count() {
            self.acl_defects = image.acls.defect_count();
            self.acl_warnings = image.acls.defects().take(MAX_NAMED_ACLS).map(acl_warning).collect();
        }
        let node = LocalNode { id: broker.node_id(), security: &broker.config.security, image: &image };
        for warning in self.new_warnings(&node, broker.authorizer.is_some()) {
            tracing::warn!("{warning}");
        }
    }

    fn new_warnings(&mut self, node: &LocalNode<'_>, has_authorizer: bool) -> Vec<String> {
        let mut warnings = BTreeSet::from_iter(node.dynamic_warnings());
        if !has_authorizer && !node.image.acls.is_empty() {
            warnings.insert(
                "the cluster has ACLs, but this node does not enforce them; set authorizer.class.name on all nodes"
                    .to_owned(),
            );
        }
        warnings.extend(groups_warning(node));
        warnings.extend(self.acl_warnings.iter().cloned());
        if features::level(node.image, ELIGIBLE_LEADER_REPLICAS_VERSION) == 0 {
            warnings.insert(format!(
                "{ELIGIBLE_LEADER_REPLICAS_VERSION} is 0, but eligible leader replicas are always enabled; run \
                 `corelog cluster features set {ELIGIBLE_LEADER_REPLICAS_VERSION}=1`, which also removes the \
                 per-broker values of min.insync.replicas"
            ));
        }
        let new = warnings.difference(&self.warnings).cloned().collect();
        self.warnings = warnings;
        new
    }
}

/// Returns the reason why the ACLs for groups apply to no client of this node.
fn groups_warning(node: &LocalNode<'_>) -> Option<String> {
    if node.security.reads_groups() {
        return (features::version(node.image) < Version::V4).then(|| NEEDS_UPGRADE.to_owned());
    }
    let is_broker = node.security.listeners.iter().any(|it| it.config.endpoint_type == EndpointType::Broker);
    (is_broker && node.image.acls.group_count() > 0).then(|| {
        format!(
            "the ACLs for groups (Group:NAME) have no effect on the clients of this node, because none of its \
             listeners reads groups from OAuth tokens; set {GROUPS_CLAIM_CONFIG} on all nodes, or see `corelog acl \
             list`, and replace or delete them"
        )
    })
}

fn acl_warning((acl, defect): (AclBinding, Defect)) -> String {
    format!("the ACL \"{acl}\" has no effect, because {defect}; see `corelog acl list`, and replace or delete it")
}

#[cfg(test)]
mod tests {
    use engine_metadata::image::MetadataImage;

    use super::*;
    use crate::security::node::Security;

    #[test]
    fn a_warning_is_logged_each_time_its_cause_appears() {
        let security = Security::default();
        let mut monitor = SettingsMonitor::default();
        let counts = [1, 0, 0, 1, 0].map(|level| {
            let mut image = MetadataImage::default();
            image.features.insert(ELIGIBLE_LEADER_REPLICAS_VERSION.to_owned(), level);
            monitor.new_warnings(&LocalNode { id: 1, security: &security, image: &image }, false).len()
        });
        assert_eq!(counts, [0, 1, 0, 0, 1]);
    }
}
