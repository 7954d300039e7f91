//! Copies the source's ACLs (M16), and finds the fence among them (M19).

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use engine_client::error::check;
use engine_control::controller::mirrors::{MirrorChange, Term};
use engine_metadata::metadata::acls::{
    AclBinding, AclRule, Operation, PatternType, Permission, ResourcePattern, ResourceType,
};
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::describe_acls::DescribeAclsRequest;

use super::brokers::SourceBrokers;
use super::{Runner, refused};
use crate::mirror::Mirroring;
use crate::mirror::admin::{ask_source, submit_one};
use crate::mirror::api::MirrorRequest;
use crate::mirror::memory::Charge;

/// The code with which a filter matches every value.
const ANY: i8 = 1;
const ANY_USER: &str = "User:*";
const MAX_ACLS_PER_REQUEST: usize = 500;
const MAX_LISTED_FENCES: usize = 10;
/// The memory of an ACL in a set, besides its strings, in bytes.
const ACL_BYTES: usize = 200;

/// Returns true if `acl` keeps every user from writing to some topics.
fn is_fence(AclBinding { resource, rule }: &AclBinding) -> bool {
    resource.kind == ResourceType::Topic
        && rule.principal == ANY_USER
        && rule.host == "*"
        && rule.operation == Operation::Write
        && rule.permission == Permission::Deny
}

/// Some ACLs of the source.
pub(super) struct SourceAcls(BTreeSet<AclBinding>, Charge);

impl SourceAcls {
    /// Reads the ACLs of topics, groups and transactional ids, for all principals or only for `User:*`.
    pub(super) async fn read(mirroring: &Mirroring, brokers: &mut SourceBrokers, of_all: bool) -> Result<SourceAcls> {
        let request = DescribeAclsRequest {
            resource_type_filter: ANY,
            resource_name_filter: None,
            pattern_type_filter: ANY,
            principal_filter: (!of_all).then(|| ANY_USER.into()),
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
        };
        let read = brokers.call(None, async |connection| {
            let read = connection.call(&request, i16::MAX, |response| {
                check(response.error_code)?;
                let mut acls = SourceAcls(BTreeSet::new(), mirroring.memory.empty_state());
                for resource in &response.resources {
                    use ResourceType::{Group, Topic, TransactionalId};
                    let kind = ResourceType::from_code(resource.resource_type);
                    let Some(kind @ (Topic | Group | TransactionalId)) = kind else { continue };
                    for acl in &resource.acls {
                        let bytes = ACL_BYTES + resource.resource_name.len() + acl.principal.len() + acl.host.len();
                        mirroring.memory.grow(&mut acls.1, bytes, "ACLs")?;
                        // An operation that this cluster does not know is one that it neither allows nor has to deny.
                        let Some(operation) = Operation::from_code(acl.operation) else { continue };
                        let pattern = PatternType::from_code(resource.pattern_type).context("a pattern is unknown")?;
                        let permission = Permission::from_code(acl.permission_type).context("an ACL is malformed")?;
                        let principal = acl.principal.to_string();
                        acls.0.insert(AclBinding {
                            resource: ResourcePattern { kind, pattern, name: resource.resource_name.to_string() },
                            rule: AclRule { principal, host: acl.host.to_string(), operation, permission },
                        });
                    }
                }
                Ok(acls)
            });
            read.await
        });
        read.await.context("cannot read the source's ACLs")
    }

    /// Returns true if an ACL keeps every user from writing to `topic`.
    pub(super) fn has_fence_for(&self, topic: &str) -> bool {
        self.0.iter().filter(|acl| is_fence(acl)).any(|AclBinding { resource, .. }| match resource.pattern {
            PatternType::Literal => resource.name == topic || resource.name == "*",
            PatternType::Prefixed => topic.starts_with(&resource.name),
        })
    }
}

/// Checks that the source does not copy this cluster's ACLs. Each side would add again what the other has removed.
async fn check_direction(mirroring: &Mirroring, brokers: &mut SourceBrokers) -> Result<()> {
    let ask = brokers.call(None, async |connection| match connection.is_corelog() {
        true => ask_source(mirroring, connection, &MirrorRequest::AclSources).await,
        false => Ok(Vec::<String>::new()),
    });
    ensure!(
        !ask.await.context("cannot read the source's mirrors")?.contains(&mirroring.image().cluster_id),
        "the source copies the ACLs of this cluster, so a deleted ACL would return; use `corelog mirror alter` with \
         --no-acls on one side"
    );
    Ok(())
}

/// Makes the mirror's ACLs match the source's. No intermediate state allows more than the first and the last together.
pub(super) async fn copy(runner: &Runner, brokers: &mut SourceBrokers, term: &Term) -> Result<()> {
    let mirroring = &runner.mirroring;
    check_direction(mirroring, brokers).await?;
    let source = SourceAcls::read(mirroring, brokers, true).await?;
    let image = mirroring.image();
    let fences = || source.0.iter().filter(|acl| is_fence(acl) && !image.acls.contains(acl));
    let topics = fences().take(MAX_LISTED_FENCES).map(|AclBinding { resource, .. }| {
        format!("{:.249}{}", resource.name, if resource.pattern == PatternType::Prefixed { "*" } else { "" })
    });
    runner.findings.borrow_mut().fences = (fences().count(), topics.collect());
    let yield_budget = YieldBudget::new(mirroring.io());
    for (adds, permission) in
        [(true, Permission::Deny), (false, Permission::Allow), (true, Permission::Allow), (false, Permission::Deny)]
    {
        yield_budget.spend(source.0.len() + image.mirrors.acls.size()).await;
        let missing = source.0.iter().filter(|acl| adds && !is_fence(acl) && !image.acls.contains(acl));
        let owned = image.mirrors.acls.iter().filter(|(_, owner)| !adds && **owner == runner.name);
        let obsolete = owned.map(|(acl, _)| acl).filter(|acl| !source.0.contains(acl));
        let changed = Vec::from_iter(missing.chain(obsolete).filter(|acl| acl.rule.permission == permission));
        for chunk in changed.chunks(MAX_ACLS_PER_REQUEST) {
            let acls = Vec::from_iter(chunk.iter().map(|acl| (*acl).clone()));
            let change = match adds {
                true => MirrorChange::Acls(term.clone(), acls, Vec::new()),
                false => MirrorChange::Acls(term.clone(), Vec::new(), acls),
            };
            submit_one(mirroring, &runner.name, change).await.map_err(refused).context("cannot copy the ACLs")?;
        }
    }
    Ok(())
}
