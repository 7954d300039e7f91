//! ACLs, SCRAM users and quotas.

use serde::Deserialize;

use super::call::Call;
use super::endpoint::NoQuery;
use super::paging::{Page, PageQuery, SearchQuery};
use super::parameters;
use crate::admin::acls::{Acl, ListedAcl, OPERATIONS, PERMISSIONS, RESOURCE_TYPES};
use crate::admin::quotas::Quota;
use crate::admin::users::{MECHANISMS, User};
use crate::admin::values::names;
use crate::admin::{AdminError, ErrorKind};
use crate::http::problem::{ApiResult, Problem};

const MAX_PASSWORD_BYTES: usize = 1 << 10;
/// The name of the only resource of the type `cluster`.
const CLUSTER_NAME: &str = "kafka-cluster";

pub(super) fn acls(call: &Call, query: SearchQuery, (): ()) -> ApiResult<Page<ListedAcl>> {
    let key = |acl: &Acl| {
        [&*acl.principal, acl.resource_type, &acl.name, acl.pattern, acl.operation, acl.permission, &acl.host]
            .map(str::to_owned)
    };
    let mut page = call.page(&query.page(), key, |_, _| {
        let acls = call.admin().acls()?.into_iter().filter(|acl| query.matches(&[&acl.principal, &acl.name]));
        Ok(Page::whole(acls.collect(), Vec::new()))
    })?;
    let listed = std::mem::take(&mut page.items).into_iter().map(ListedAcl::from);
    Ok(page.with_items(listed.collect(), []))
}

/// One rule of the authorizer.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct AclFields {
    /// Such as `User:app`, `Group:billing`, or `User:*` for all users. A new ACL also takes `app`. A deletion needs all
    /// texts as stored.
    principal: String,
    #[cfg_attr(test, schemars(extend("enum" = RESOURCE_TYPES)))]
    resource_type: String,
    /// The resource's name or its prefix. The literal name `*` stands for all resources of the type. The cluster needs
    /// none. A new ACL can have several topics, separated by commas.
    name: Option<String>,
    /// `literal` (the default) or `prefixed`.
    pattern: Option<String>,
    #[cfg_attr(test, schemars(extend("enum" = OPERATIONS)))]
    operation: String,
    /// `allow` (the default) or `deny`.
    permission: Option<String>,
    /// The client's IP address, or a range such as `10.0.0.0/8`. The default is `*`.
    host: Option<String>,
}

impl AclFields {
    fn into_acl(self) -> ApiResult<Acl> {
        let one_of = |field: &str, value: &str, names: &[&'static str]| {
            let invalid = || Problem::invalid(format!("The {field} must be one of {}", names.join(", ")));
            names.iter().copied().find(|name| *name == value).ok_or_else(invalid)
        };
        let resource_type = one_of("resource_type", &self.resource_type, RESOURCE_TYPES)?;
        let name = self.name.or_else(|| (resource_type == "cluster").then(|| CLUSTER_NAME.to_owned()));
        Ok(Acl {
            principal: self.principal,
            resource_type,
            name: name.ok_or_else(|| Problem::invalid("The ACL needs the name of its resource"))?,
            // The pattern `match` would make a deletion cover other ACLs too.
            pattern: one_of("pattern", self.pattern.as_deref().unwrap_or("literal"), &["literal", "prefixed"])?,
            operation: one_of("operation", &self.operation, OPERATIONS)?,
            permission: one_of("permission", self.permission.as_deref().unwrap_or("allow"), PERMISSIONS)?,
            host: self.host.unwrap_or_else(|| "*".to_owned()),
        })
    }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct NewAcls {
    acls: Vec<AclFields>,
}

pub(super) fn create_acls(call: &Call, _: NoQuery, body: NewAcls) -> ApiResult<()> {
    let mut acls = Vec::new();
    for fields in body.acls {
        let typed = fields.into_acl()?;
        // Each name in a list of topics gets a copy of the other fields.
        let bytes = 2 * size_of::<Acl>() + typed.principal.len() + typed.host.len();
        call.admin().reserve(typed.name.matches(',').count().saturating_mul(bytes))?;
        acls.extend(typed.understood().map_err(parameters::invalid("The ACL"))?);
    }
    if acls.is_empty() {
        return Err(Problem::invalid("The request needs at least one ACL"));
    }
    Ok(call.admin().create_acls(&acls)?)
}

pub(super) fn delete_acl(call: &Call, acl: AclFields, (): ()) -> ApiResult<()> {
    Ok(call.admin().delete_acls(&[acl.into_acl()?])?)
}

pub(super) fn users(call: &Call, query: SearchQuery, (): ()) -> ApiResult<Page<User>> {
    let name = |user: &User| user.name.clone();
    call.page(&query.page(), name, |_, _| {
        let users = call.admin().users()?.into_iter().filter(|user| query.matches(&[&user.name]));
        Ok(Page::whole(users.collect(), Vec::new()))
    })
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct NewPassword {
    #[cfg_attr(test, schemars(length(min = 1, max = MAX_PASSWORD_BYTES)))]
    password: String,
    /// Refuse to change the password of a user that exists. This also needs Describe on the cluster.
    #[serde(default)]
    is_new: bool,
}

pub(super) fn set_user(call: &Call, _: NoQuery, NewPassword { password, is_new }: NewPassword) -> ApiResult<User> {
    let name = names::account(call.name("user"), |name| call.admin().user(name).is_ok());
    let user = User { name: name.map_err(parameters::invalid("The name"))?, mechanisms: MECHANISMS.into() };
    if password.is_empty() || password.len() > MAX_PASSWORD_BYTES {
        return Err(Problem::invalid(format!("The password must have 1 to {MAX_PASSWORD_BYTES} bytes")));
    }
    if !user.name.is_ascii() {
        return Err(Problem::invalid("The name must be ASCII, or the user could not log in with SCRAM"));
    }
    if is_new && call.admin().users()?.iter().any(|it| it.name == user.name) {
        let message = format!("User {} already exists, and keeps its password", user.name);
        return Err(AdminError::new(ErrorKind::AlreadyExists, message).into());
    }
    call.admin().set_user(&user, &password)?;
    Ok(user)
}

pub(super) fn delete_user(call: &Call, _: NoQuery, (): ()) -> ApiResult<()> {
    Ok(call.admin().delete_user(&call.admin().user(call.name("user"))?)?)
}

pub(super) fn quotas(call: &Call, query: PageQuery, (): ()) -> ApiResult<Page<Quota>> {
    let entity = |quota: &Quota| quota.entity.clone();
    call.page(&query, entity, |_, _| Ok(Page::whole(call.admin().quotas()?, Vec::new())))
}
