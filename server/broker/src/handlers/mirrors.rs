//! The handler of CorelogMirrors, the API that `corelog mirror` uses.

use std::rc::Rc;

use engine::mirror::admin;
use engine::mirror::api::MirrorRequest;
use wire::protocol::ApiError;
use wire::protocol::messages::corelog_mirrors::{CorelogMirrorsRequest, CorelogMirrorsResponse};

use super::cluster::authorize_cluster;
use super::{error_fields, json_body};
use crate::broker::Broker;
use crate::handlers::changes;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::Operation;
use crate::working_memory::charge;

/// The largest body of a client without Alter on the cluster. Its requests name at most one topic.
const MAX_SMALL_BODY_BYTES: usize = 4 << 10;
/// The memory for a page of partitions or of digests, and for its JSON.
const RESPONSE_BYTES: usize = 2 << 20;

/// Handles CorelogMirrors. Descriptions need Describe on the cluster, and all other requests need Alter.
///
/// # Errors
/// If the request is malformed.
pub async fn serve(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CorelogMirrorsRequest<'_> = context.decode()?;
    let response_bytes = if broker.image().mirrors.topics.is_empty() { 0 } else { RESPONSE_BYTES };
    charge(broker, context, json_body::parsed_bytes(&request.body).unwrap_or(0) + response_bytes)?;
    let result = perform(broker, context, &request.body).await;
    let (error_code, error_message) = error_fields(&result);
    let body = result.as_deref().unwrap_or_default().into();
    context.respond(&CorelogMirrorsResponse { error_code, error_message, body })
}

async fn perform(broker: &Broker, context: &RequestContext, body: &[u8]) -> Result<Vec<u8>, ApiError> {
    // Alter implies Describe, so a client without any permission cannot make the broker parse its JSON.
    authorize_cluster(broker, context, Operation::Describe)?;
    let request: MirrorRequest = if body.len() <= MAX_SMALL_BODY_BYTES {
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
    let result = Box::pin(admin::serve(&broker.mirroring, request)).await;
    if let Some(change) = change {
        changes::audit(broker, context, [(change, error_fields(&result).0)]);
    }
    result
}
