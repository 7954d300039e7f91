//! Handlers for DescribeAcls, CreateAcls and DeleteAcls.
//!
//! Without an authorizer they all return SECURITY_DISABLED, so that no ACL is stored that would not be enforced.

use std::collections::BTreeMap;
use std::rc::Rc;

use engine_control::controller::acls::MAX_DELETED_BYTES;
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::acls::{
    AclBinding, AclFilter, AclRule, PatternFilter, PatternType, Permission, ResourcePattern, ResourceType,
};
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::create_acls::{AclCreation, AclCreationResult, CreateAclsRequest, CreateAclsResponse};
use wire::protocol::messages::delete_acls::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse,
};
use wire::protocol::messages::describe_acls::{
    AclDescription, DescribeAclsRequest, DescribeAclsResource, DescribeAclsResponse,
};
use wire::protocol::{ApiError, ErrorCode, Str};

use super::error_fields;
use crate::broker::Broker;
use crate::handlers::access::authorize;
use crate::handlers::changes;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource, denial_message};
use crate::working_memory::charge;

/// Wire code of `ANY` in the enum fields of an ACL filter.
const ANY: i8 = 1;
/// Wire code of `PatternType.MATCH`, which selects all patterns that apply to a resource name.
const MATCH: i8 = 2;
/// The memory for describing an ACL, as a multiple of its stored size: a copy, and the encoded response as it grows.
const DESCRIBED_COPIES: usize = 3;
/// The memory for deleting an ACL, as a multiple of its stored size. The controller and its log make further copies.
const DELETED_COPIES: usize = 8;

/// Checks that the client may perform `operation` on the cluster and that an authorizer is configured.
fn check_access(broker: &Broker, context: &RequestContext, operation: Operation) -> Result<(), ApiError> {
    authorize(broker, context, operation, Resource::Cluster)
        .map_err(|error| ApiError::new(error, denial_message(error)))?;
    match broker.authorizer {
        Some(_) => Ok(()),
        None => Err(ApiError::new(ErrorCode::SecurityDisabled, "No Authorizer is configured on the broker")),
    }
}

fn invalid_code<T>(field: &str, value: i8) -> Result<T, ApiError> {
    Err(ApiError::new(ErrorCode::InvalidRequest, format!("Invalid {field} {value}")))
}

/// Decodes an enum field of an ACL filter. Returns `None` for `ANY`.
fn parse_filter_code<T>(field: &str, code: i8, from_code: impl Fn(i8) -> Option<T>) -> Result<Option<T>, ApiError> {
    match from_code(code) {
        _ if code == ANY => Ok(None),
        Some(value) => Ok(Some(value)),
        None => invalid_code(field, code),
    }
}

/// An ACL filter as it appears in a request, before validation.
struct WireFilter<'a> {
    kind: i8,
    name: Option<&'a str>,
    pattern: i8,
    principal: Option<&'a str>,
    host: Option<&'a str>,
    operation: i8,
    permission: i8,
}

impl WireFilter<'_> {
    fn read(&self) -> Result<AclFilter, ApiError> {
        let pattern = match (self.pattern, PatternType::from_code(self.pattern)) {
            (ANY, _) => PatternFilter::Any,
            (MATCH, _) => PatternFilter::Match,
            (_, Some(pattern)) => PatternFilter::Of(pattern),
            (code, None) => return invalid_code("patternType", code),
        };
        Ok(AclFilter {
            kind: parse_filter_code("resourceType", self.kind, ResourceType::from_code)?,
            name: self.name.map(str::to_owned),
            pattern,
            principal: self.principal.map(str::to_owned),
            host: self.host.map(str::to_owned),
            operation: parse_filter_code("operation", self.operation, Operation::from_code)?,
            permission: parse_filter_code("permissionType", self.permission, Permission::from_code)?,
        })
    }
}

/// Handles DescribeAcls: returns the ACLs that match a filter.
///
/// # Errors
/// If the request is malformed.
pub async fn describe(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeAclsRequest<'_> = context.decode()?;
    let filter = WireFilter {
        kind: request.resource_type_filter,
        name: request.resource_name_filter.as_deref(),
        pattern: request.pattern_type_filter,
        principal: request.principal_filter.as_deref(),
        host: request.host_filter.as_deref(),
        operation: request.operation,
        permission: request.permission_type,
    };
    let filter = check_access(broker, context, Operation::Describe).and_then(|()| filter.read());
    let (error_code, error_message) = error_fields(&filter);
    let image = broker.image();
    let mut found: BTreeMap<ResourcePattern, Vec<AclRule>> = BTreeMap::new();
    if let Ok(filter) = &filter {
        let yield_budget = YieldBudget::new(broker.io());
        for binding in image.acls.matching(filter) {
            yield_budget.spend(1).await;
            charge(broker, context, DESCRIBED_COPIES * binding.bytes())?;
            found.entry(binding.resource).or_default().push(binding.rule);
        }
    }
    let resources = found.iter().map(|(resource, rules)| DescribeAclsResource {
        resource_type: resource.kind.code(),
        resource_name: Str::Borrowed(&resource.name),
        pattern_type: resource.pattern.code(),
        acls: rules.iter().map(acl_description).collect(),
    });
    let resources = resources.collect();
    context.respond(&DescribeAclsResponse { error_code, error_message, resources, ..Default::default() })
}

fn acl_description(rule: &AclRule) -> AclDescription<'_> {
    AclDescription {
        principal: Str::Borrowed(&rule.principal),
        host: Str::Borrowed(&rule.host),
        operation: rule.operation.code(),
        permission_type: rule.permission.code(),
    }
}

/// Handles CreateAcls: validates the ACLs and submits the valid ones to the controller.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn create(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CreateAclsRequest<'_> = context.decode()?;
    let allowed = check_access(broker, context, Operation::Alter);
    let read = |creation| allowed.clone().and_then(|()| binding(creation));
    let bindings: Vec<_> = request.creations.iter().map(read).collect();
    let valid: Vec<_> = bindings.iter().filter_map(|binding| binding.as_ref().ok().cloned()).collect();
    let Some(ControllerReply::CreateAcls(created)) =
        submit(broker, context, ControllerRequest::CreateAcls(valid)).await
    else {
        return Err(ConnectionError::Stopping);
    };
    let mut created = created.into_iter();
    let results: Vec<Result<(), ApiError>> = bindings
        .into_iter()
        .map(|binding| binding.and_then(|_| created.next().expect("the controller returns one result per ACL")))
        .collect();
    let results = results.iter().map(|result| {
        let (error_code, error_message) = error_fields(result);
        AclCreationResult { error_code, error_message }
    });
    context.respond(&CreateAclsResponse { results: results.collect(), ..Default::default() })
}

fn binding(creation: &AclCreation<'_>) -> Result<AclBinding, ApiError> {
    fn known<T>(field: &str, code: i8, value: Option<T>) -> Result<T, ApiError> {
        value.map_or_else(|| invalid_code(field, code), Ok)
    }
    let (kind, pattern) = (creation.resource_type, creation.resource_pattern_type);
    let (operation, permission) = (creation.operation, creation.permission_type);
    Ok(AclBinding {
        resource: ResourcePattern {
            kind: known("resourceType", kind, ResourceType::from_code(kind))?,
            pattern: known("patternType", pattern, PatternType::from_code(pattern))?,
            name: creation.resource_name.to_string(),
        },
        rule: AclRule {
            principal: creation.principal.to_string(),
            host: creation.host.to_string(),
            operation: known("operation", operation, Operation::from_code(operation))?,
            permission: known("permissionType", permission, Permission::from_code(permission))?,
        },
    })
}

/// Handles DeleteAcls: removes the ACLs that match the filters.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DeleteAclsRequest<'_> = context.decode()?;
    let allowed = check_access(broker, context, Operation::Alter);
    let filters: Vec<_> = request
        .filters
        .iter()
        .map(|filter| {
            let filter = WireFilter {
                kind: filter.resource_type_filter,
                name: filter.resource_name_filter.as_deref(),
                pattern: filter.pattern_type_filter,
                principal: filter.principal_filter.as_deref(),
                host: filter.host_filter.as_deref(),
                operation: filter.operation,
                permission: filter.permission_type,
            };
            allowed.clone().and_then(|()| filter.read())
        })
        .collect();
    let valid: Vec<_> = filters.iter().filter_map(|filter| filter.as_ref().ok().cloned()).collect();
    let all_bytes = broker.image().setting_bytes;
    let matched_bytes: usize = valid.iter().map(|filter| only_match(filter).map_or(all_bytes, |it| it.bytes())).sum();
    charge(broker, context, DELETED_COPIES * matched_bytes.min(MAX_DELETED_BYTES))?;
    let Some(ControllerReply::DeleteAcls(deleted)) =
        submit(broker, context, ControllerRequest::DeleteAcls(valid)).await
    else {
        return Err(ConnectionError::Stopping);
    };
    let mut deleted = deleted.into_iter();
    let results: Vec<Result<Vec<AclBinding>, ApiError>> = filters
        .into_iter()
        .map(|filter| filter.and_then(|_| deleted.next().expect("the controller returns one result per filter")))
        .collect();
    let filter_results = results.iter().map(|result| {
        let (error_code, error_message) = error_fields(result);
        let matching_acls = result.iter().flatten().map(matching).collect();
        DeleteAclsFilterResult { error_code, error_message, matching_acls }
    });
    context.respond(&DeleteAclsResponse { filter_results: filter_results.collect(), ..Default::default() })
}

/// Returns the one ACL that `filter` can match, if it gives every field.
fn only_match(filter: &AclFilter) -> Option<AclBinding> {
    let PatternFilter::Of(pattern) = filter.pattern else { return None };
    Some(AclBinding {
        resource: ResourcePattern { kind: filter.kind?, pattern, name: filter.name.clone()? },
        rule: AclRule {
            principal: filter.principal.clone()?,
            host: filter.host.clone()?,
            operation: filter.operation?,
            permission: filter.permission?,
        },
    })
}

fn matching(binding: &AclBinding) -> DeleteAclsMatchingAcl<'_> {
    DeleteAclsMatchingAcl {
        error_message: None,
        resource_type: binding.resource.kind.code(),
        resource_name: Str::Borrowed(&binding.resource.name),
        pattern_type: binding.resource.pattern.code(),
        principal: Str::Borrowed(&binding.rule.principal),
        host: Str::Borrowed(&binding.rule.host),
        operation: binding.rule.operation.code(),
        permission_type: binding.rule.permission.code(),
        ..Default::default()
    }
}

/// Submits an ACL change to the controller, skipping the round trip if it is empty.
async fn submit(broker: &Broker, context: &RequestContext, request: ControllerRequest) -> Option<ControllerReply> {
    match &request {
        ControllerRequest::CreateAcls(bindings) if bindings.is_empty() => Some(ControllerReply::CreateAcls(Vec::new())),
        ControllerRequest::DeleteAcls(filters) if filters.is_empty() => Some(ControllerReply::DeleteAcls(Vec::new())),
        _ => changes::submit(broker, context, request).await,
    }
}
