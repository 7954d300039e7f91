//! The handler of CorelogDiagnostics, through which `corelog bundle` reads a broker's metrics and recent log lines.

use std::rc::Rc;

use serde::{Deserialize, Serialize};
use wire::protocol::messages::corelog_diagnostics::{CorelogDiagnosticsRequest, CorelogDiagnosticsResponse};
use wire::protocol::{ApiError, ErrorCode};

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

/// The request body. The response body is one JSON string.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiagnosticsRequest {
    /// The page `/metrics`, also if the broker has no HTTP port.
    Metrics,
    /// The most recent log lines of the levels INFO and above.
    Log,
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
    if request.is_ok() {
        charge(broker, context, (broker.config.node.memory_bytes as usize / 4).min(MAX_RENDER_BYTES))?;
    }
    let result = match request {
        Ok(request) => render(broker, request).await,
        Err(rejected) => Err(rejected),
    };
    let (error_code, error_message) = error_fields(&result);
    let body = result.as_deref().unwrap_or_default().into();
    context.respond(&CorelogDiagnosticsResponse { error_code, error_message, body })
}

/// Builds the response body on a separate thread, since the metrics of a large node take too long for a core.
async fn render(broker: &Broker, request: DiagnosticsRequest) -> Result<Vec<u8>, ApiError> {
    let config = broker.config.clone();
    let rendered = broker.io().spawn_blocking(move || {
        let text = match request {
            DiagnosticsRequest::Metrics => metrics::page(&config, &ProcFiles::open()),
            DiagnosticsRequest::Log => logging::recent_lines(),
        };
        serde_json::to_vec(&text).expect("a string is serializable as JSON")
    });
    rendered
        .await
        .map_err(|error| ApiError::new(ErrorCode::UnknownServerError, format!("Cannot start a thread: {error}.")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_matches_the_golden_file() {
        engine_runtime::link::golden::JsonSamples::default()
            .with::<DiagnosticsRequest>("the requests")
            .check("api-diagnostics");
    }
}
