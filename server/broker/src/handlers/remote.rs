//! The handler of CorelogRemoteStorage, the API that `corelog remote` uses.

use std::rc::Rc;

use engine::node::remote_admin::{Caller, RemoteRequest};
use engine_metadata::acls::ResourceType;
use wire::protocol::ApiError;
use wire::protocol::messages::corelog_remote_storage::{CorelogRemoteStorageRequest, CorelogRemoteStorageResponse};

use super::cluster::authorize_cluster;
use super::{error_fields, json_body};
use crate::broker::Broker;
use crate::handlers::access::{allows, authorize};
use crate::handlers::changes;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::working_memory::charge;

/// The largest body of a client without Alter on the cluster. Its requests name at most one topic.
const MAX_SMALL_BODY_BYTES: usize = 4 << 10;

/// Handles one step of a `corelog remote` command. Status and verification need Describe on the cluster, and all other
/// steps need Alter.
///
/// # Errors
/// If the request is malformed.
pub async fn serve(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CorelogRemoteStorageRequest<'_> = context.decode()?;
    charge(broker, context, json_body::parsed_bytes(&request.body).unwrap_or(0))?;
    let result = perform(broker, context, &request.body).await;
    let (error_code, error_message) = error_fields(&result);
    let body = result.as_deref().unwrap_or_default().into();
    context.respond(&CorelogRemoteStorageResponse { error_code, error_message, body })
}

async fn perform(broker: &Broker, context: &RequestContext, body: &[u8]) -> Result<Vec<u8>, ApiError> {
    // Alter implies Describe, so a client without any permission cannot make the broker parse its JSON.
    authorize_cluster(broker, context, Operation::Describe)?;
    let request: RemoteRequest = if body.len() <= MAX_SMALL_BODY_BYTES {
        json_body::decode::<_, MAX_SMALL_BODY_BYTES>(body)?
    } else {
        authorize_cluster(broker, context, Operation::Alter)?;
        json_body::decode_large(broker, body).await?
    };
    if !request.is_description() {
        authorize_cluster(broker, context, Operation::Alter)?;
        changes::check_acls_are_current(context)?;
    }
    let change = request.change();
    let result = broker.remote_admin.serve_for(request, &Client { broker, context }).await;
    if let Some(change) = change {
        changes::audit(broker, context, [(change, error_fields(&result).0)]);
    }
    result
}

/// The client of one request.
struct Client<'a> {
    broker: &'a Broker,
    context: &'a RequestContext,
}

impl Caller for Client<'_> {
    fn authorize(&self, operation: Operation, kind: ResourceType, name: &str) -> Result<(), ApiError> {
        let (resource, noun) = match kind {
            ResourceType::Topic => (Resource::Topic(name), "topic"),
            ResourceType::Group => (Resource::Group(name), "group"),
            _ => (Resource::Cluster, "cluster"),
        };
        authorize(self.broker, self.context, operation, resource).map_err(|error| {
            ApiError::new(error, format!("{} this needs {operation:?} on the {noun}.", ApiError::PERMISSION_DENIED))
        })
    }

    fn may_create_topics(&self) -> bool {
        allows(self.broker, self.context, Operation::Create, Resource::Cluster)
    }

    fn enforces_acls(&self) -> bool {
        self.broker.authorizer.is_some()
    }

    fn audit(&self, items: Vec<(String, i16)>) {
        changes::audit(self.broker, self.context, items);
    }
}
