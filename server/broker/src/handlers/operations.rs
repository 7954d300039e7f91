//! The handler of CorelogOperations, the API for drains, decommissions, rebalances and changes of the replica count.

use std::rc::Rc;

use engine_control::controller::operations::api::{MAX_REQUEST_BYTES, OperationsRequest};
use wire::protocol::ApiError;
use wire::protocol::messages::corelog_operations::{CorelogOperationsRequest, CorelogOperationsResponse};

use super::cluster::authorize_cluster;
use super::{error_fields, json_body};
use crate::broker::Broker;
use crate::handlers::changes;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::Operation;

/// Handles CorelogOperations. Reading and planning need Describe on the cluster, and changes need Alter.
///
/// # Errors
/// If the request is malformed.
pub async fn serve(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CorelogOperationsRequest<'_> = context.decode()?;
    let result = perform(broker, context, &request.body).await;
    let (error_code, error_message) = error_fields(&result);
    let body = result.as_deref().unwrap_or_default().as_bytes().into();
    context.respond(&CorelogOperationsResponse { error_code, error_message, body })
}

async fn perform(broker: &Broker, context: &RequestContext, body: &[u8]) -> Result<String, ApiError> {
    // Alter implies Describe, so a client without any permission cannot make the broker parse its JSON.
    authorize_cluster(broker, context, Operation::Describe)?;
    let request = json_body::decode::<OperationsRequest, MAX_REQUEST_BYTES>(body)?;
    let change = request.change();
    if change.is_some() {
        authorize_cluster(broker, context, Operation::Alter)?;
        changes::check_acls_are_current(context)?;
    }
    let result = broker.core.operations(request).await;
    if let Some(change) = change {
        changes::audit(broker, context, [(change, error_fields(&result).0)]);
    }
    result
}
