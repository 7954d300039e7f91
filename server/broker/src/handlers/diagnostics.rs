//! The handler of CorelogDiagnostics, through which `corelog bundle` reads a broker's metrics and recent log lines, and
//! `corelog apply` the authorizer's settings.

use std::rc::Rc;

use serde::{Deserialize, Serialize};
use wire::protocol::messages::corelog_diagnostics::{CorelogDiagnosticsRequest, CorelogDiagnosticsResponse};
use wire::protocol::{ApiError, ErrorCode};

use super::access::is_subject_to_acls;
use super::cluster::authorize_cluster;
use super::{error_fields, json_body};
use crate::broker::Broker;
use crate::logging;
use crate::metrics::{self, ProcFiles};
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::Operation;
use crate::working_memory::charge;

/// The longest request body that is parsed.
const MAX_BODY_BYTES: usize = 1 << 10;

/// The working memory for the metrics, their JSON form and the response, unless that exceeds a quarter of `--memory`.
const MAX_RENDER_BYTES: usize = 64 << 20;

/// The request body. The response body is one JSON string, unless the variant names a type.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiagnosticsRequest {
    /// The page `/metrics`, also if the broker has no HTTP port.
    Metrics,
    /// The most recent log lines of the levels INFO and above.
    Log,
    /// [`Authorization`]. A broker may not know this request.
    Authorization,
}

/// The facts besides the ACLs and the client's identity from which a broker decides on access. DescribeConfigs hides
/// the authorizer's settings, as in Kafka.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Authorization {
    /// The client's address, as it is compared with the host of an ACL.
    pub host: String,
    /// True if no ACL applies to the client.
    pub is_super_user: bool,
    /// The value of `allow.everyone.if.no.acl.found`.
    pub allows_without_acl: bool,
}

/// Returns the requested text. It names topics, groups and users regardless of their ACLs, so the client needs Alter on
/// the cluster, with which it could grant itself any ACL.
///
/// # Errors
/// If the request is malformed.
pub async fn serve(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CorelogDiagnosticsRequest<'_> = context.decode()?;
    let request = authorize_cluster(broker, context, Operation::Alter)
        .and_then(|()| json_body::decode::<_, MAX_BODY_BYTES>(&request.body));
    let result = match request {
        Ok(DiagnosticsRequest::Metrics) => {
            let config = broker.config.clone();
            render(broker, context, move || metrics::page(&config, &ProcFiles::open())).await?
        }
        Ok(DiagnosticsRequest::Log) => render(broker, context, logging::recent_lines).await?,
        Ok(DiagnosticsRequest::Authorization) => {
            let authorization = Authorization {
                host: context.client.host.clone(),
                is_super_user: !is_subject_to_acls(broker, context),
                allows_without_acl: broker.authorizer.as_ref().is_none_or(|it| it.allows_without_acl),
            };
            Ok(serde_json::to_vec(&authorization).expect("the response is serializable as JSON"))
        }
        Err(rejected) => Err(rejected),
    };
    let (error_code, error_message) = error_fields(&result);
    let body = result.as_deref().unwrap_or_default().into();
    context.respond(&CorelogDiagnosticsResponse { error_code, error_message, body })
}

/// Builds the response body on a separate thread, since the metrics of a large node take too long for a core.
async fn render(
    broker: &Broker,
    context: &RequestContext,
    text: impl FnOnce() -> String + Send + 'static,
) -> Result<Result<Vec<u8>, ApiError>, ConnectionError> {
    charge(broker, context, (broker.config.node.memory_bytes as usize / 4).min(MAX_RENDER_BYTES))?;
    let rendered =
        broker.io().spawn_blocking(move || serde_json::to_vec(&text()).expect("a string is serializable as JSON"));
    Ok(rendered
        .await
        .map_err(|error| ApiError::new(ErrorCode::UnknownServerError, format!("Cannot start a thread: {error}."))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_matches_the_golden_file() {
        engine_runtime::link::golden::JsonSamples::default()
            .with::<DiagnosticsRequest>("the requests")
            .with::<Authorization>("the response to authorization")
            .check("api-diagnostics");
    }
}
