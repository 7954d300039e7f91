//! Copies the source's ACLs (M16), and finds the fence among them (M19).

use std::collections::BTreeSet;
use std::ops::Bound;

use anyhow::{Context, Result, bail, ensure};
use engine_client::error::check;
use engine_control::controller::acls::check_host;
use engine_control::controller::migration;
use engine_control::controller::mirrors::{MirrorChange, Term};
use engine_metadata::acls::{
    AclBinding, AclRule, Defect, GROUPS_CLAIM_CONFIG, Operation, PatternType, Permission, ResourcePattern, ResourceType,
};
use engine_metadata::configs::broker_configs::{Settings, strip_listener_prefix};
use engine_metadata::mirrors::WriteDenial;
use engine_metadata::{MetadataImage, features};
use engine_runtime::io::YieldBudget;
use engine_runtime::version::Version;
use wire::protocol::ErrorCode;
use wire::protocol::messages::describe_acls::DescribeAclsRequest;

use super::brokers::SourceBrokers;
use super::{Listed, Runner, own_topic, refused};
use crate::mirror::Mirroring;
use crate::mirror::admin::{ask_source, submit_one};
use crate::mirror::api::MirrorRequest;
use crate::mirror::memory::Charge;

/// The code with which a filter matches every value.
const ANY: i8 = 1;
const ANY_USER: &str = "User:*";
/// The principal of a mirror's [substitutes](AclBinding::substitute). No client is expected to have it.
const SUBSTITUTE_USER: &str = "User:corelog-mirror-substitute";
const MAX_ACLS_PER_REQUEST: usize = 500;
/// The most topics with the prefix of an ACL among which a copy is sought.
const MAX_PREFIXED_TOPICS: usize = 16;
/// The memory of an ACL in a set, besides its strings, in bytes.
const ACL_BYTES: usize = 200;

/// The way in which a mirror takes a denial of Write to every user, which may be a fence.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Treatment {
    /// The denial is stored for the operator's decision.
    Hold,
    /// The denial is copied like any other ACL. Below level 4, nothing else keeps it when the source is lost.
    Enforce,
    /// The denial is not stored, because it would lock out producers here.
    LeaveOut,
    /// The denial is in force here, and this mirror has not added it.
    Local,
}

fn treatment(image: &MetadataImage, mirror: &str, acl: &AclBinding) -> Option<(WriteDenial, Treatment)> {
    let denial = WriteDenial::of(acl)?;
    let is_in_force = image.acls.contains(acl);
    let treatment = if is_in_force && image.mirrors.acls.get(acl).is_none_or(|owner| owner != mirror) {
        Treatment::Local
    } else if denial.is_on_all_topics() {
        Treatment::LeaveOut
    } else if is_in_force && denial.covers_writable_topic(image) {
        Treatment::Enforce
    } else if features::version(image) >= Version::V4 {
        Treatment::Hold
    } else if denial.covers_writable_topic(image) {
        Treatment::LeaveOut
    } else {
        Treatment::Enforce
    };
    Some((denial, treatment))
}

/// Returns true if a mirror may add `acl`. After a migration has replaced a resource's ranges that had no effect, only
/// an operator may put such a range into force.
fn can_store(image: &MetadataImage, acl: &AclBinding) -> bool {
    let is_withheld = || acl.rule.is_range_grant() && image.acls.contains(&acl.substitute(migration::SUBSTITUTE_USER));
    image.acls.contains(acl) || check_host(&acl.rule.host).is_ok() && !is_withheld()
}

/// Returns true if this node admits OAuth clients and reads their groups. A node does not start if only some of its
/// OAuth listeners read them.
fn reads_groups(settings: &Settings) -> bool {
    let values_of = |wanted: &'static str| {
        let is_wanted = move |name: &str| strip_listener_prefix(name).unwrap_or(name) == wanted;
        settings.static_configs.iter().filter(move |(name, _)| is_wanted(name)).map(|(_, value)| value.trim())
    };
    // An empty value can turn the claim off for a listener.
    values_of(GROUPS_CLAIM_CONFIG).min().is_some_and(|claim| !claim.is_empty())
        && values_of("sasl.enabled.mechanisms").any(|list| list.contains("OAUTHBEARER"))
}

/// Returns true if `resource` applies to a topic that `mirror` copies.
fn covers_copy(image: &MetadataImage, mirror: &str, resource: &ResourcePattern) -> bool {
    let is_copy = |name: &str| own_topic(image, mirror, name).is_some_and(|(_, it)| !it.phase.is_sealed());
    let following = image.names.range::<str, _>((Bound::Included(&*resource.name), Bound::Unbounded));
    resource.kind == ResourceType::Topic
        && match resource.pattern {
            PatternType::Literal => resource.name == "*" || is_copy(&resource.name),
            PatternType::Prefixed => {
                following.take(MAX_PREFIXED_TOPICS).any(|(name, _)| name.starts_with(&resource.name) && is_copy(name))
            }
        }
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
                let is_disabled = response.error_code == ErrorCode::SecurityDisabled.code();
                ensure!(!is_disabled, "the source has no authorizer; use `corelog mirror alter` with --no-acls");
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

    /// Returns the ACLs that allow access from an address range. Only Kafka 4.4 and level 2 of Corelog enforce them.
    pub(super) fn range_grants(&self) -> impl Iterator<Item = &AclBinding> {
        self.0.iter().filter(|acl| acl.rule.is_range_grant())
    }

    /// Checks that this cluster can store all these ACLs, and would deny every request that they deny.
    pub(super) fn check_enforceable(&self, mirroring: &Mirroring) -> Result<()> {
        let image = mirroring.image();
        if let Some((acl, reason)) = self.first_obstacle(mirroring, &image) {
            let effect =
                if acl.rule.permission == Permission::Deny { "no new Allow ACL is copied, because " } else { "" };
            bail!("{effect}the source's ACL '{acl}' has no effect here: {reason}");
        }
        let values = image.broker_values(&mirroring.core.config().settings);
        ensure!(
            self.0.is_empty() || values.text("authorizer.class.name").is_some_and(|name| !name.is_empty()),
            "this cluster has no authorizer, so it does not enforce the source's ACLs; start every node with \
             authorizer.class.name, or use `corelog mirror alter` with --no-acls"
        );
        Ok(())
    }

    /// Returns an ACL that this cluster cannot enforce, with the reason and the remedy. A Deny comes first.
    fn first_obstacle(&self, mirroring: &Mirroring, image: &MetadataImage) -> Option<(&AclBinding, String)> {
        let reads_groups = reads_groups(&mirroring.core.config().settings);
        let obstacles = self.0.iter().filter_map(|acl| match Defect::find(&acl.rule.principal, &acl.rule.host) {
            Some(defect) if acl.rule.permission == Permission::Deny && defect != Defect::NotAnAddress => {
                Some((acl, format!("{defect}; replace or delete it on the source")))
            }
            _ if acl.rule.permission == Permission::Deny && acl.rule.is_for_group() && !reads_groups => Some((
                acl,
                format!(
                    "this cluster reads no groups from OAuth tokens; start every node with {GROUPS_CLAIM_CONFIG}, or \
                     replace or delete it on the source"
                ),
            )),
            None if !can_store(image, acl) => Some((
                acl,
                "an upgrade has withheld its address range; add it with `corelog acl set`, or delete it on the source"
                    .to_owned(),
            )),
            _ => None,
        });
        obstacles.min_by_key(|(acl, _)| acl.rule.permission)
    }

    /// Adds a denial for [`SUBSTITUTE_USER`] on the resource of each ACL that the round will not copy. With
    /// `allow.everyone.if.no.acl.found`, a resource without any ACL would be open to every user.
    fn add_substitutes(&mut self, runner: &Runner, image: &MetadataImage, adds_allows: bool) -> Result<()> {
        let Runner { mirroring, name: mirror, .. } = runner;
        let mut substitutes = BTreeSet::new();
        let mut acls = self.0.iter().peekable();
        let mut previous = None;
        while let Some(acl) = acls.next() {
            let neighbours = [previous.replace(acl), acls.peek().copied()];
            let is_lone_denial = neighbours.into_iter().flatten().all(|other| other.resource != acl.resource)
                && treatment(image, mirror, acl).is_some_and(|(_, it)| it == Treatment::Hold);
            let is_withheld = !adds_allows && acl.rule.permission == Permission::Allow && !image.acls.contains(acl);
            if (is_withheld || is_lone_denial || !can_store(image, acl))
                && substitutes.insert(acl.substitute(SUBSTITUTE_USER))
            {
                let bytes = ACL_BYTES + acl.resource.name.len() + SUBSTITUTE_USER.len();
                mirroring.memory.grow(&mut self.1, bytes, "ACLs")?;
            }
        }
        self.0.extend(substitutes);
        Ok(())
    }

    /// Returns true if an ACL keeps every user from writing to `topic`.
    pub(super) fn has_fence_for(&self, topic: &str) -> bool {
        self.0.iter().filter_map(WriteDenial::of).any(|denial| denial.covers(topic))
    }
}

/// Checks that the source does not copy this cluster's ACLs. Each side would add again what the other has removed.
pub(super) async fn check_direction(mirroring: &Mirroring, brokers: &mut SourceBrokers) -> Result<()> {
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
/// While a topic has `vanished` from the source, copies only the changes that restrict access (M26).
///
/// # Errors
/// If an ACL is not in force here. The revocations are still copied if a denial cannot be.
pub(super) async fn copy(
    runner: &Runner,
    brokers: &mut SourceBrokers,
    term: &Term,
    vanished: Option<&str>,
) -> Result<()> {
    let mirroring = &runner.mirroring;
    check_direction(mirroring, brokers).await?;
    let mut source = SourceAcls::read(mirroring, brokers, true).await?;
    let image = mirroring.image();
    let yield_budget = YieldBudget::new(mirroring.io());
    yield_budget.spend(source.0.len() + image.acls.len()).await;
    let adds_allows = vanished.is_none()
        && source.first_obstacle(mirroring, &image).is_none_or(|(acl, _)| acl.rule.permission == Permission::Allow);
    // The substitutes that keep resources closed between the removal of an Allow and the addition of its successor.
    let mut guards = BTreeSet::new();
    if image.broker_values(&mirroring.core.config().settings).boolean("allow.everyone.if.no.acl.found") {
        source.add_substitutes(runner, &image, adds_allows)?;
        for (acl, _) in image.mirrors.acls.iter().filter(|(_, owner)| **owner == runner.name) {
            if acl.rule.permission == Permission::Allow && !source.0.contains(acl) {
                mirroring.memory.grow(&mut source.1, ACL_BYTES + acl.resource.name.len(), "ACLs")?;
                guards.insert(acl.substitute(SUBSTITUTE_USER));
            }
        }
        guards.retain(|guard| !source.0.contains(guard) && !image.acls.contains(guard));
    }
    let mut fences = Listed::default();
    let mut enforced_denials = Listed::default();
    let mut found_denials = Vec::new();
    for (denial, treatment) in source.0.iter().filter_map(|acl| treatment(&image, &runner.name, acl)) {
        yield_budget.spend(1).await;
        let is_held = image.mirrors.denial(&runner.name, &denial).is_some_and(|held| held.is_on_source);
        match treatment {
            Treatment::Hold if !is_held => found_denials.push(denial),
            Treatment::Hold | Treatment::Local => {}
            Treatment::Enforce => enforced_denials.add(|| denial.topics),
            Treatment::LeaveOut => fences.add(|| denial.topics),
        }
    }
    let held = image.mirrors.denials_of(&runner.name).filter(|(_, held)| held.is_on_source).map(|(denial, _)| denial);
    let gone_denials = Vec::from_iter(held.filter(|denial| !source.0.contains(&denial.binding())).cloned());
    mirroring.memory.grow(&mut source.1, (found_denials.len() + gone_denials.len()) * 2 * ACL_BYTES, "ACLs")?;
    let mut local_acls = Listed::default();
    for acl in image.acls.iter().filter(|acl| acl.rule.permission == Permission::Allow) {
        yield_budget.spend(1).await;
        if !source.0.contains(&acl)
            && !image.mirrors.acls.contains_key(&acl)
            && covers_copy(&image, &runner.name, &acl.resource)
        {
            local_acls.add(|| acl.to_string());
        }
    }
    runner.findings.borrow_mut().fences = fences;
    runner.findings.borrow_mut().enforced_denials = enforced_denials;
    runner.findings.borrow_mut().local_acls = local_acls;
    let change = async |adds: bool, permission: Permission| {
        yield_budget.spend(source.0.len() + image.mirrors.acls.size()).await;
        let is_copied =
            |acl: &&AclBinding| treatment(&image, &runner.name, acl).is_none_or(|(_, it)| it == Treatment::Enforce);
        let missing = source.0.iter().filter(|acl| adds && !image.acls.contains(acl) && can_store(&image, acl));
        let owned = image.mirrors.acls.iter().filter(|(_, owner)| !adds && **owner == runner.name);
        let obsolete = owned.map(|(acl, _)| acl).filter(|acl| !source.0.contains(acl));
        let changed = missing.filter(is_copied).chain(obsolete);
        let changed = Vec::from_iter(changed.filter(|acl| acl.rule.permission == permission));
        submit(runner, term, adds, &changed).await
    };
    let denied = change(true, Permission::Deny).await;
    let held = hold(runner, term, true, &found_denials).await;
    submit(runner, term, true, &Vec::from_iter(&guards)).await?;
    change(false, Permission::Allow).await?;
    denied.and(held)?;
    if adds_allows {
        change(true, Permission::Allow).await?;
        change(false, Permission::Deny).await?;
        hold(runner, term, false, &gone_denials).await?;
    }
    if let Some(topic) = vanished {
        // The guards stay. A later round removes them with the other denials that the source does not have.
        yield_budget.spend(source.0.len() + image.mirrors.acls.size()).await;
        let withholds_allow =
            source.0.iter().any(|acl| acl.rule.permission == Permission::Allow && !image.acls.contains(acl));
        let keeps_denial = image.mirrors.acls.iter().any(|(acl, owner)| {
            *owner == runner.name && acl.rule.permission == Permission::Deny && !source.0.contains(acl)
        });
        ensure!(
            guards.is_empty() && !withholds_allow && !keeps_denial && gone_denials.is_empty(),
            "no ACL change that widens access is copied, because the source no longer shows the copied topic {topic} \
             and may have been restored; if its state is right, delete or `resync` the copy, or add it to \
             --exclude-topics"
        );
    }
    submit(runner, term, false, &Vec::from_iter(&guards)).await?;
    source.check_enforceable(mirroring)
}

/// Adds or removes held denials.
async fn hold(runner: &Runner, term: &Term, adds: bool, denials: &[WriteDenial]) -> Result<()> {
    for chunk in denials.chunks(MAX_ACLS_PER_REQUEST) {
        let change = match adds {
            true => MirrorChange::HoldDenials(term.clone(), chunk.to_vec(), Vec::new()),
            false => MirrorChange::HoldDenials(term.clone(), Vec::new(), chunk.to_vec()),
        };
        submit_one(&runner.mirroring, &runner.name, change).await.map_err(refused).context("cannot copy the ACLs")?;
    }
    Ok(())
}

/// Adds or removes ACLs of the mirror.
async fn submit(runner: &Runner, term: &Term, adds: bool, acls: &[&AclBinding]) -> Result<()> {
    for chunk in acls.chunks(MAX_ACLS_PER_REQUEST) {
        let acls = Vec::from_iter(chunk.iter().map(|acl| (*acl).clone()));
        let change = match adds {
            true => MirrorChange::Acls(term.clone(), acls, Vec::new()),
            false => MirrorChange::Acls(term.clone(), Vec::new(), acls),
        };
        submit_one(&runner.mirroring, &runner.name, change).await.map_err(refused).context("cannot copy the ACLs")?;
    }
    Ok(())
}
