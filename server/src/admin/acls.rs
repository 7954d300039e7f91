//! Lists, creates and deletes ACLs.

pub(crate) mod change;

use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::acls::{CLUSTER_NAME, Defect};
use serde::Serialize;
use wire::protocol::ErrorCode;
use wire::protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use wire::protocol::messages::delete_acls::{DeleteAclsFilter, DeleteAclsRequest};
use wire::protocol::messages::describe_acls::DescribeAclsRequest;

use super::client::{AdminClient, Target};
use super::error::{AdminError, AdminResult, ErrorKind, check_error};
use super::routing::MAX_BATCH;
use super::values::names;

/// The wire codes of one field of an ACL, as a list of names. The first name has the code 2.
type Names = &'static [&'static str];

pub(crate) const RESOURCE_TYPES: Names = &["topic", "group", "cluster", "transactional-id", "delegation-token", "user"];
pub(crate) const PATTERNS: Names = &["match", "literal", "prefixed"];
pub(crate) const PERMISSIONS: Names = &["deny", "allow"];
pub(crate) const OPERATIONS: Names = &[
    "all",
    "read",
    "write",
    "create",
    "delete",
    "alter",
    "describe",
    "cluster-action",
    "describe-configs",
    "alter-configs",
    "idempotent-write",
    "create-tokens",
    "describe-tokens",
    "two-phase-commit",
];
/// The code that matches every value in a filter.
const ANY: i8 = 1;

fn name_of(names: Names, code: i8) -> &'static str {
    usize::try_from(code).ok().and_then(|code| names.get(code.checked_sub(2)?).copied()).unwrap_or("unknown")
}

/// Returns the code of `name`, or the code for an unknown value, which brokers reject.
fn code_of(names: Names, name: &str) -> i8 {
    names.iter().position(|it| *it == name).map_or(0, |index| index as i8 + 2)
}

/// One rule of the authorizer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Acl {
    /// Such as `User:app`, or `User:*` for all users.
    pub principal: String,
    /// `topic`, `group`, `cluster`, `transactional-id`, `delegation-token` or `user`.
    pub resource_type: &'static str,
    /// The resource's name or its prefix. The literal name `*` stands for all resources of the type.
    pub name: String,
    /// `literal` or `prefixed`.
    pub pattern: &'static str,
    /// Such as `read`, `describe-configs` or `all`.
    pub operation: &'static str,
    /// `allow` or `deny`.
    pub permission: &'static str,
    /// The client's IP address, or `*`.
    pub host: String,
}

/// A stored ACL in a list.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ListedAcl {
    #[serde(flatten)]
    pub acl: Acl,
    /// The reason why the ACL matches nothing that it was evidently meant for, as a clause. Otherwise null.
    pub defect: Option<String>,
}

impl From<Acl> for ListedAcl {
    fn from(acl: Acl) -> ListedAcl {
        ListedAcl { defect: acl.defect(), acl }
    }
}

impl Acl {
    /// Parses an ACL whose principal, name and host are as an operator has typed them. Returns one ACL for each
    /// resource.
    pub(crate) fn understood(self) -> Result<Vec<Acl>, String> {
        self.check_kind()?;
        let principal = names::principal(&self.principal)?;
        let host = names::host(&self.host, self.permission == "deny")?;
        let resources = names::resources(self.resource_type, &self.name, self.pattern == "prefixed")?;
        let acl = |name| Acl { principal: principal.clone(), name, host: host.clone(), ..self };
        Ok(resources.into_iter().map(acl).collect())
    }

    /// Checks that the resource can exist, and has the operation.
    fn check_kind(&self) -> Result<(), String> {
        let Acl { resource_type, operation, .. } = self;
        let valid = Acl::operations_on(resource_type);
        if !valid.contains(operation) {
            return Err(format!("a {resource_type} has no operation {operation}; it has {}", valid.join(", ")));
        }
        if *resource_type == "cluster" && self.name.trim() != CLUSTER_NAME {
            return Err(format!("the cluster has the name {CLUSTER_NAME}"));
        }
        Ok(())
    }

    /// See [`ListedAcl::defect`]. An operation that the resource does not have is none, because it can imply Describe.
    pub(crate) fn defect(&self) -> Option<String> {
        let name_defect = || names::resource_defect(self.resource_type, &self.name, self.pattern == "prefixed");
        Defect::find(&self.principal, &self.host)
            .map(|defect| defect.to_string())
            .or_else(|| names::host(&self.host, self.permission == "deny").err())
            .or_else(|| names::user_defect(self.principal.strip_prefix("User:")?))
            .or_else(name_defect)
    }

    /// Returns the resource in words, such as `the topic prefix orders.`.
    pub(crate) fn describe_resource(&self) -> String {
        match (self.resource_type, self.pattern) {
            ("cluster", _) => "the cluster".to_owned(),
            (kind, "prefixed") => format!("the {kind} prefix {}", self.name),
            (kind, _) => format!("the {kind} {}", self.name),
        }
    }

    /// Joins the ACLs that differ only in their operation. Each key has the operation `all` in place of its own.
    pub(crate) fn grouped<'a>(acls: impl IntoIterator<Item = &'a Acl>) -> BTreeMap<Acl, Vec<&'static str>> {
        let mut groups = BTreeMap::<Acl, Vec<_>>::new();
        for acl in acls {
            groups.entry(Acl { operation: "all", ..acl.clone() }).or_default().push(acl.operation);
        }
        groups
    }

    /// Returns the operations that mean something on a resource of `resource_type`.
    pub(crate) fn operations_on(resource_type: &str) -> Names {
        match resource_type {
            "topic" => {
                &["all", "read", "write", "create", "delete", "alter", "describe", "describe-configs", "alter-configs"]
            }
            "group" => &["all", "read", "delete", "describe", "describe-configs", "alter-configs"],
            "cluster" => &[
                "all",
                "create",
                "alter",
                "describe",
                "cluster-action",
                "describe-configs",
                "alter-configs",
                "idempotent-write",
            ],
            "transactional-id" => &["all", "write", "describe", "two-phase-commit"],
            _ => OPERATIONS,
        }
    }
}

fn explain(error: AdminError) -> AdminError {
    match error.kind {
        ErrorKind::Unsupported => error.and("ACLs need the broker setting authorizer.class.name on every node"),
        _ => error,
    }
}

impl AdminClient {
    /// Returns all ACLs, sorted by principal and resource.
    pub(crate) fn acls(&self) -> AdminResult<BTreeSet<Acl>> {
        let request = DescribeAclsRequest {
            resource_type_filter: ANY,
            resource_name_filter: None,
            pattern_type_filter: ANY,
            principal_filter: None,
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
        };
        self.read(Target::Any, &request, 1..=3, |response| {
            check_error(response.error_code, response.error_message.as_deref()).map_err(explain)?;
            let resources = response.resources.iter().map(|it| (&*it.resource_name, it.acls.len()));
            self.reserve_entries(resources, 3 * size_of::<Acl>())?;
            let acls = response.resources.iter().flat_map(|resource| {
                resource.acls.iter().map(|it| Acl {
                    principal: it.principal.to_string(),
                    resource_type: name_of(RESOURCE_TYPES, resource.resource_type),
                    name: resource.resource_name.to_string(),
                    pattern: name_of(PATTERNS, resource.pattern_type),
                    operation: name_of(OPERATIONS, it.operation),
                    permission: name_of(PERMISSIONS, it.permission_type),
                    host: it.host.to_string(),
                })
            });
            Ok(acls.collect())
        })
    }

    /// Like [`AdminClient::acls`], but returns `None` if the cluster has no authorizer.
    pub(crate) fn enforced_acls(&self) -> AdminResult<Option<BTreeSet<Acl>>> {
        match self.acls() {
            Err(error) if error.code == Some(ErrorCode::SecurityDisabled) => Ok(None),
            acls => acls.map(Some),
        }
    }

    /// Creates the ACLs. One that exists already is no error.
    pub(crate) fn create_acls(&self, acls: &[Acl]) -> AdminResult<()> {
        self.send_new_acls(acls).map(|()| self.await_acls(acls, &[]))
    }

    /// Deletes exactly these ACLs. One that does not exist is no error.
    pub(crate) fn delete_acls(&self, acls: &[Acl]) -> AdminResult<()> {
        self.send_deleted_acls(acls).map(|()| self.await_acls(&[], acls))
    }

    fn await_acls(&self, added: &[Acl], removed: &[Acl]) {
        self.await_visible(|| {
            let all = self.acls()?;
            Ok(added.iter().all(|acl| all.contains(acl)) && !removed.iter().any(|acl| all.contains(acl)))
        });
    }

    fn send_new_acls(&self, acls: &[Acl]) -> AdminResult<()> {
        for acls in acls.chunks(MAX_BATCH) {
            let creations = acls.iter().map(|it| AclCreation {
                resource_type: code_of(RESOURCE_TYPES, it.resource_type),
                resource_name: it.name.as_str().into(),
                resource_pattern_type: code_of(PATTERNS, it.pattern),
                principal: it.principal.as_str().into(),
                host: it.host.as_str().into(),
                operation: code_of(OPERATIONS, it.operation),
                permission_type: code_of(PERMISSIONS, it.permission),
            });
            self.change_idempotent(
                Target::Any,
                &CreateAclsRequest { creations: creations.collect() },
                1..=3,
                |response| {
                    response
                        .results
                        .iter()
                        .try_for_each(|it| check_error(it.error_code, it.error_message.as_deref()).map_err(explain))
                },
            )?;
        }
        Ok(())
    }

    fn send_deleted_acls(&self, acls: &[Acl]) -> AdminResult<()> {
        for acls in acls.chunks(MAX_BATCH) {
            let filters = acls.iter().map(|it| DeleteAclsFilter {
                resource_type_filter: code_of(RESOURCE_TYPES, it.resource_type),
                resource_name_filter: Some(it.name.as_str().into()),
                pattern_type_filter: code_of(PATTERNS, it.pattern),
                principal_filter: Some(it.principal.as_str().into()),
                host_filter: Some(it.host.as_str().into()),
                operation: code_of(OPERATIONS, it.operation),
                permission_type: code_of(PERMISSIONS, it.permission),
            });
            self.change_idempotent(
                Target::Any,
                &DeleteAclsRequest { filters: filters.collect() },
                1..=3,
                |response| {
                    response.filter_results.iter().try_for_each(|result| {
                        check_error(result.error_code, result.error_message.as_deref()).map_err(explain)?;
                        result
                            .matching_acls
                            .iter()
                            .try_for_each(|it| check_error(it.error_code, it.error_message.as_deref()))
                    })
                },
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use engine_metadata::acls::{Operation, PatternType, Permission, ResourceType};

    use super::*;

    #[test]
    fn the_names_have_the_codes_of_the_authorizer() {
        fn check<T: std::fmt::Debug>(names: Names, from_code: fn(i8) -> Option<T>) {
            for (code, value) in (0..=i8::MAX).filter_map(|code| Some((code, from_code(code)?))) {
                assert_eq!(name_of(names, code).replace('-', ""), format!("{value:?}").to_lowercase());
                assert_eq!(code_of(names, name_of(names, code)), code);
            }
        }
        check(RESOURCE_TYPES, ResourceType::from_code);
        check(PATTERNS, PatternType::from_code);
        check(PERMISSIONS, Permission::from_code);
        check(OPERATIONS, Operation::from_code);
    }
}
