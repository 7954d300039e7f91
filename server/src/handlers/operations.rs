//! The handler of CorelogOperations, the API for drains, decommissions, rebalances and changes of the replica count.

use std::rc::Rc;

use engine::controller::operations::api::{MAX_REQUEST_BYTES, OperationsRequest};
use engine::protocol::messages::corelog_operations::{CorelogOperationsRequest, CorelogOperationsResponse};
use engine::protocol::{ApiError, ErrorCode};

use super::cluster::authorize_cluster;
use super::error_fields;
use crate::broker::Broker;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::Operation;
use crate::security::changes;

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
    if body.len() > MAX_REQUEST_BYTES {
        let reason = format!("The request has {} bytes, but at most {MAX_REQUEST_BYTES} are allowed.", body.len());
        return Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    }
    let request: OperationsRequest = serde_json::from_slice(body).map_err(|_| {
        ApiError::new(ErrorCode::InvalidRequest, "The broker does not know this request; use the broker's release.")
    })?;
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
