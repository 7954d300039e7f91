//! Applies the ACLs to the callers of the registry, and writes the audit log (schema registry G14).
//!
//! Unlike the admin API, the registry decides on access itself, because a subject is not a resource of the brokers.

use std::net::SocketAddr;
use std::sync::Arc;

use corelog_broker::broker::BrokerConfig;
use corelog_broker::security::audit::{Actor, AuditEvent, PendingChanges, truncate_text};
use corelog_broker::security::authorizer::{Authorizer, Operation, Resource};
use corelog_broker::security::caller::Caller;
use corelog_broker::security::node::HTTP_LISTENER;
use corelog_broker::security::principal::{ANONYMOUS, principal_of};
use engine_metadata::acls::{Requester, Subject, UserGroups};
use engine_runtime::io::linux;
use registry::{Change, Error, Permissions, Scope};
use serde_json::json;

use crate::admin::clock::wall_clock_ms;

/// The name of the registry in the field `api` of the audit log.
const API: &str = "SchemaRegistry";

/// The permissions of one caller. Each check uses the node's current ACLs.
pub(crate) struct CallerAccess {
    config: Arc<BrokerConfig>,
    /// `None` if no ACL applies to the caller.
    authorizer: Option<Arc<Authorizer>>,
    principal: String,
    groups: UserGroups,
    host: String,
    peer: SocketAddr,
}

fn resource_of(scope: Scope<'_>) -> Resource<'_> {
    match scope {
        Scope::Topic(name) => Resource::Topic(name),
        Scope::Cluster => Resource::Cluster,
    }
}

impl CallerAccess {
    pub(super) fn new(config: Arc<BrokerConfig>, authorizer: Option<Arc<Authorizer>>, caller: &Caller) -> CallerAccess {
        let principal = principal_of(caller.user.as_deref().unwrap_or(ANONYMOUS));
        let host = caller.peer.ip().to_string();
        let authorizer = authorizer.filter(|it| !it.is_super_user(Subject { principal: &principal, host: &host }));
        CallerAccess { config, authorizer, principal, groups: caller.groups.clone(), host, peer: caller.peer }
    }

    /// Returns true if ACLs apply to the caller.
    pub(super) fn is_restricted(&self) -> bool {
        self.authorizer.is_some()
    }

    /// Writes a change to the audit log. A denial has been written already. Waits while the audit log is blocked.
    pub(super) async fn audit_change(&self, change: &Change, error: Option<&Error>) {
        let event = match error {
            Some(error) if error.status() == 403 => return,
            Some(error) if !error.may_have_changed() => AuditEvent::Rejected,
            _ => AuditEvent::Change,
        };
        let result = error.map_or(json!("done"), |error| json!([error.error_code.to_string()]));
        let details = json!({ "api": API, "result": result });
        let lists = vec![vec![truncate_text(&change.to_string()).to_owned()]];
        let mut pending = PendingChanges::default();
        self.config.security.audit.record_change(wall_clock_ms(), event, &self.actor(), details, lists, &mut pending);
        pending.write(linux::now, tokio::time::sleep).await;
    }

    fn actor(&self) -> Actor<'_> {
        Actor { principal: Some(&self.principal), peer: self.peer, listener: HTTP_LISTENER, gateway: None }
    }
}

impl Permissions for CallerAccess {
    fn allows(&self, operation: Operation, scope: Scope<'_>) -> bool {
        self.authorizer.as_ref().is_none_or(|authorizer| {
            let requester = Requester::new(Subject { principal: &self.principal, host: &self.host }, &self.groups);
            authorizer.allows(&self.config.shared.image().acls, requester, operation, resource_of(scope))
        })
    }

    fn audit_denial(&self, operation: Operation, scope: Scope<'_>) {
        let resource = resource_of(scope);
        self.config.security.audit.record(wall_clock_ms(), AuditEvent::Denied, &self.actor(), || {
            json!({
                "api": API,
                "operation": format!("{operation:?}"),
                "resource_type": format!("{:?}", resource.kind()),
                "resource": truncate_text(resource.name()),
            })
        });
    }
}
