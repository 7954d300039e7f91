//! The handler of CorelogSchemas, through which the schema registry of each node reads and writes `_schemas`.

use std::rc::Rc;

use bytes::Bytes;
use engine::node::schema_log::{self, LogReply, LogRequest};
use wire::protocol::ApiError;
use wire::protocol::messages::corelog_schemas::{CorelogSchemasRequest, CorelogSchemasResponse};

use super::cluster::authorize_cluster;
use super::{changes, error_fields, json_body};
use crate::broker::Broker;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::Operation;
use crate::working_memory::charge;

const MAX_BODY_BYTES: usize = 1 << 10;

/// Handles CorelogSchemas. The registry authorizes its own callers, so the request must come from the HTTP server of a
/// node, or from a client with ClusterAction. Any client may ask for the port of the registry.
///
/// # Errors
/// If the request is malformed.
pub async fn serve(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CorelogSchemasRequest<'_> = context.decode()?;
    let result = perform(broker, context, &request).await;
    let (error_code, error_message) = error_fields(&result);
    let mut body = Vec::new();
    let mut records = Vec::new();
    if let Ok((reply, batches)) = &result {
        // Only a read has batches, so only a read can be repeated for memory.
        charge(broker, context, 2 * batches.iter().map(Bytes::len).sum::<usize>())?;
        body = serde_json::to_vec(reply).expect("a reply can be serialized");
        records = batches.concat();
    }
    context.respond(&CorelogSchemasResponse { error_code, error_message, body: body.into(), batches: records.into() })
}

async fn perform(
    broker: &Broker,
    context: &RequestContext,
    request: &CorelogSchemasRequest<'_>,
) -> Result<(LogReply, Vec<Bytes>), ApiError> {
    let body = json_body::decode::<LogRequest, MAX_BODY_BYTES>(&request.body);
    if !context.client.is_gateway() && !matches!(body, Ok(LogRequest::Locate)) {
        changes::sync_acls(broker, context).await;
        authorize_cluster(broker, context, Operation::ClusterAction)?;
        changes::check_acls_are_current(context)?;
    }
    let port = broker.config.shared.registry_port.get().copied();
    let batch = if request.batch.is_empty() { Bytes::new() } else { context.share(&request.batch) };
    let result = Box::pin(schema_log::serve(&broker.core, body?, batch, port)).await;
    // Core 0 may learn of the metadata that this request has waited for a moment later.
    broker.config.shared.set_image(broker.image().share());
    result
}
