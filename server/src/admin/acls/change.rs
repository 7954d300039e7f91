//! Adds and removes many ACLs in a safe order, and refuses the changes that lock the caller out or open a resource.
//!
//! Invariant: Deny rules are added before Allow rules, and removed after them. A change that stops halfway therefore
//! allows nothing that was denied both before and after it.

use corelog_broker::handlers::diagnostics::{Authorization, DiagnosticsRequest};
use corelog_broker::stats::summary::ClientIdentity;
use engine_metadata::acls::{
    AclBinding, AclRule, CLUSTER_NAME, Decision, Operation, PatternType, Permission, Requester, ResourcePattern,
    ResourceType, Subject, UserGroups,
};
use engine_metadata::{MetadataImage, MetadataRecord};
use serde::Serialize;
use wire::protocol::ApiKey;

use super::{Acl, OPERATIONS, PATTERNS, PERMISSIONS, RESOURCE_TYPES, code_of, name_of};
use crate::admin::configs::ConfigSource;
use crate::admin::{AdminClient, AdminError, AdminResult, ErrorKind, Target};

/// The most ACLs in one request. Even a small broker has the memory for it.
const MAX_ACLS: usize = 1_000;
/// The operations that the caller must keep, on the cluster and on its topics, to make the next change.
const OWN_OPERATIONS: [Operation; 4] =
    [Operation::Alter, Operation::Describe, Operation::AlterConfigs, Operation::DescribeConfigs];
const OPEN_BY_DEFAULT: &str = "allow.everyone.if.no.acl.found";

/// The ACLs to add and to remove.
#[derive(Debug, Default, Serialize)]
pub(crate) struct AclChange {
    pub added: Vec<Acl>,
    pub removed: Vec<Acl>,
}

/// One request of an [`AclChange`].
struct AclStep {
    acls: Vec<Acl>,
    is_removal: bool,
}

impl AclChange {
    pub(crate) fn len(&self) -> usize {
        self.added.len() + self.removed.len()
    }

    /// Returns the requests in their order. Each must succeed before the next is sent.
    ///
    /// The new ACLs of the cluster share a request, with the Deny rules first. If the cluster is open until it has an
    /// ACL, a Deny rule alone would lock the caller out.
    fn steps(&self) -> Vec<AclStep> {
        let mut phases: [Vec<Acl>; 5] = Default::default();
        for acl in &self.added {
            let phase = match (acl.resource_type, acl.is_denial()) {
                ("cluster", _) => 1,
                (_, true) => 0,
                (_, false) => 2,
            };
            phases[phase].push(acl.clone());
        }
        phases[1].sort_by_key(|acl| !acl.is_denial());
        self.removed.iter().for_each(|acl| phases[if acl.is_denial() { 4 } else { 3 }].push(acl.clone()));
        let steps = phases.iter().enumerate().flat_map(|(phase, acls)| {
            acls.chunks(MAX_ACLS).map(move |acls| AclStep { acls: acls.to_vec(), is_removal: phase >= 3 })
        });
        steps.collect()
    }
}

impl Acl {
    fn is_denial(&self) -> bool {
        self.permission == "deny"
    }

    /// Returns `None` for an ACL with a code that this release does not know.
    fn binding(&self) -> Option<AclBinding> {
        let resource = ResourcePattern {
            kind: ResourceType::from_code(code_of(RESOURCE_TYPES, self.resource_type))?,
            pattern: PatternType::from_code(code_of(PATTERNS, self.pattern))?,
            name: self.name.clone(),
        };
        let rule = AclRule {
            principal: self.principal.clone(),
            host: self.host.clone(),
            operation: Operation::from_code(code_of(OPERATIONS, self.operation))?,
            permission: Permission::from_code(code_of(PERMISSIONS, self.permission))?,
        };
        Some(AclBinding { resource, rule })
    }
}

/// A set of ACLs that the brokers' own code evaluates.
#[derive(Clone, Default)]
struct Simulation(MetadataImage);

impl Simulation {
    fn change<'a>(&mut self, acls: impl IntoIterator<Item = &'a Acl>, removed: bool) {
        for binding in acls.into_iter().filter_map(Acl::binding) {
            self.0.apply(&MetadataRecord::Acl { binding, removed }).expect("an ACL depends on no other record");
        }
    }

    /// Returns true if no ACL applies to some resource that `acl` covers, and the default would allow access to it.
    fn leaves_unprotected(&self, acl: &Acl) -> bool {
        let Some(AclBinding { resource, .. }) = acl.binding() else { return false };
        // Only the wildcard and the prefixes apply to a name that no ACL has.
        let name = match resource.kind {
            ResourceType::User | ResourceType::DelegationToken => return false,
            ResourceType::Cluster => CLUSTER_NAME.to_owned(),
            _ if resource.pattern == PatternType::Prefixed => format!("{}{}", resource.name, char::MAX),
            _ if resource.name == "*" => char::MAX.to_string(),
            _ => resource.name,
        };
        let anyone = Requester::new(Subject { principal: "", host: "" }, UserGroups::NONE);
        self.0.acls.authorize(anyone, resource.kind, &name, Operation::Describe) == Decision::NoAcl
    }
}

fn refusal(message: String) -> AdminError {
    AdminError::new(ErrorKind::Conflict, message)
}

impl AdminClient {
    /// Checks a change of the `stored` ACLs. The caller must keep its access to the cluster and to `topics`, and no
    /// resource may become open to everyone.
    pub(crate) fn validate_acls(&self, stored: &[Acl], change: &AclChange, topics: &[&str]) -> AdminResult<()> {
        if change.len() == 0 {
            return Ok(());
        }
        for (acl, binding) in change.added.iter().filter_map(|acl| Some((acl, acl.binding()?))) {
            engine_control::controller::acls::check(&binding).map_err(|it| {
                let subject = format!("The ACL for {} on {}", acl.principal, acl.describe_resource());
                AdminError::from_code(it.error, it.message.as_deref()).about(subject)
            })?;
        }
        let authorization = self.authorization()?;
        let may_be_open = match &authorization {
            Some(known) => known.allows_without_acl,
            None => self.may_set_open_by_default()?,
        };
        let mut before = Simulation::default();
        before.change(stored, false);
        match &authorization {
            Some(known) if known.is_super_user => {}
            Some(known) => check_own_access(&self.identity()?, known, &before, change, topics)?,
            None => check_access_of_unknown_caller(may_be_open, &before, change)?,
        }
        let mut after = before;
        after.change(&change.added, false);
        after.change(&change.removed, true);
        if may_be_open && let Some(last) = change.removed.iter().find(|acl| after.leaves_unprotected(acl)) {
            let verb = if authorization.is_some() { "would" } else { "may" };
            return Err(refusal(format!(
                "This would remove the last ACL of {}, which {OPEN_BY_DEFAULT} {verb} open to everyone. Keep an ACL \
                 for it, such as one for an administrator",
                last.describe_resource()
            )));
        }
        self.check_no_mirror_owns(&change.removed)
    }

    /// Makes a validated change. An error comes with the number of ACLs in the requests that have succeeded before it.
    pub(crate) fn change_acls(&self, change: &AclChange) -> Result<(), (usize, AdminError)> {
        let mut done = 0;
        for AclStep { acls, is_removal } in change.steps() {
            let sent = if is_removal { self.send_deleted_acls(&acls) } else { self.send_new_acls(&acls) };
            sent.map_err(|error| (done, error))?;
            done += acls.len();
        }
        if done > 0 {
            self.await_acls(&change.added, &change.removed);
        }
        Ok(())
    }

    /// Returns `None` for Apache Kafka, and for Corelog up to 0.3.0. The request needs the same permission as a change
    /// of ACLs, for which there is no `validate_only`.
    fn authorization(&self) -> AdminResult<Option<Authorization>> {
        match self.read_json(Target::Any, ApiKey::CorelogDiagnostics, &DiagnosticsRequest::Authorization) {
            Ok(authorization) => Ok(Some(authorization)),
            Err(error) => match error.kind {
                ErrorKind::Unsupported | ErrorKind::Invalid => Ok(None),
                ErrorKind::Denied => Err(error.replace_missing_acl(ApiKey::CreateAcls, None)),
                _ => Err(error),
            },
        }
    }

    /// DescribeConfigs hides the value of [`OPEN_BY_DEFAULT`], but tells whether it is set.
    fn may_set_open_by_default(&self) -> AdminResult<bool> {
        match self.cluster_configs(None) {
            Ok(all) => {
                Ok(all.configs.iter().any(|it| it.name == OPEN_BY_DEFAULT && it.entry.source != ConfigSource::Default))
            }
            Err(error) if error.kind == ErrorKind::Denied => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// No request tells which ACLs a mirror has added, and they include the source's Deny rules.
    fn check_no_mirror_owns(&self, removed: &[Acl]) -> AdminResult<()> {
        if !removed.iter().any(|acl| ["topic", "group", "transactional-id"].contains(&acl.resource_type)) {
            return Ok(());
        }
        match self.mirror_that_copies_acls()? {
            None => Ok(()),
            Some(mirror) => Err(refusal(format!(
                "The mirror {mirror} copies ACLs, so the ACLs to remove may be its own. Remove them on its source, or \
                 with `corelog acl delete`"
            ))),
        }
    }

    /// Returns the name of a mirror that adds and removes ACLs in this cluster, if there is one.
    pub(crate) fn mirror_that_copies_acls(&self) -> AdminResult<Option<String>> {
        match self.mirrors() {
            Ok(all) => Ok(all.into_iter().find(|it| it.settings.copies_acls && !it.is_finished).map(|it| it.name)),
            Err(error) if error.is_unknown_api() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Fails if `caller` loses one of [`OWN_OPERATIONS`]: on the cluster after any step, or on one of `topics` in the end.
fn check_own_access(
    caller: &ClientIdentity,
    authorization: &Authorization,
    before: &Simulation,
    change: &AclChange,
    topics: &[&str],
) -> AdminResult<()> {
    let requester = Requester::new(Subject { principal: &caller.principal, host: &authorization.host }, &caller.groups);
    let check = |after: &Simulation, kind: ResourceType, name: &str| {
        let allows = |acls: &Simulation, operation| match acls.0.acls.authorize(requester, kind, name, operation) {
            Decision::Allowed => true,
            Decision::NoAcl => authorization.allows_without_acl,
            Decision::Denied | Decision::NoRule => false,
        };
        let lost = OWN_OPERATIONS.into_iter().filter(|it| allows(before, *it) && !allows(after, *it));
        let lost = Vec::from_iter(lost.map(|operation| name_of(OPERATIONS, operation.code()))).join(", ");
        if lost.is_empty() {
            return Ok(());
        }
        let resource =
            if kind == ResourceType::Cluster { "the cluster".to_owned() } else { format!("the topic {name}") };
        Err(refusal(format!(
            "This would remove your own access: {} would lose {lost} on {resource}. Keep that allowed, or make the \
             change with `corelog acl`",
            caller.principal
        )))
    };
    let mut after = before.clone();
    for step in change.steps() {
        after.change(&step.acls, step.is_removal);
        check(&after, ResourceType::Cluster, CLUSTER_NAME)?;
    }
    topics.iter().try_for_each(|topic| check(&after, ResourceType::Topic, topic))
}

/// Fails if the change can take access to the cluster from any principal.
fn check_access_of_unknown_caller(may_be_open: bool, before: &Simulation, change: &AclChange) -> AdminResult<()> {
    let ends_open_access = |acl: &Acl| may_be_open && before.leaves_unprotected(acl);
    let added = change.added.iter().filter(|acl| acl.is_denial() || ends_open_access(acl));
    let mut restricting = added.chain(change.removed.iter().filter(|acl| !acl.is_denial()));
    match restricting.find(|acl| acl.resource_type == "cluster") {
        None => Ok(()),
        Some(acl) => Err(refusal(format!(
            "The change of the cluster's ACL for {} may remove your own access, and this broker does not tell who you \
             are. Make that change with `corelog acl`",
            acl.principal
        ))),
    }
}
