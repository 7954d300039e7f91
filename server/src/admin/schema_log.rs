//! The requests with which a node's schema registry reads and writes the topic `_schemas`.

use engine::node::schema_log::{Location, LogReply, LogRequest};
use wire::protocol::messages::corelog_schemas::CorelogSchemasRequest;
use wire::protocol::{ApiError, ErrorCode};

use super::client::{AdminClient, Target};
use super::error::AdminResult;

impl AdminClient {
    /// Asks a broker where it serves the registry. Returns `None` for Apache Kafka.
    pub(crate) fn locate_registry(&self) -> AdminResult<Option<Location>> {
        if self.versions(Target::Any)?.is_none() {
            return Ok(None);
        }
        let body = serde_json::to_vec(&LogRequest::Locate).expect("the request is serializable as JSON");
        let request = CorelogSchemasRequest { body: body.into(), ..Default::default() };
        self.read(Target::Any, &request, 0..=0, |response| match serde_json::from_slice(&response.body) {
            Ok(LogReply::Location(location)) => Ok(Some(location)),
            _ => Ok(None),
        })
    }

    /// Sends `request` to `broker` at most once, and returns the reply with the batches that were read. The client must
    /// be one of a gateway, which needs only the id of a broker to connect.
    ///
    /// # Errors
    /// The broker's error, or NETWORK_EXCEPTION if there is no response.
    pub(crate) fn schema_log(
        &self,
        broker: i32,
        request: &LogRequest,
        batch: &[u8],
    ) -> Result<(LogReply, Vec<u8>), ApiError> {
        self.learn_address(broker, "", 0);
        let body = serde_json::to_vec(request).expect("the request is serializable as JSON");
        let request = CorelogSchemasRequest { body: body.into(), batch: batch.into() };
        let response = self.change(Target::Broker(broker), &request, 0..=0, |response| {
            Ok(match ErrorCode::from_code(response.error_code).unwrap_or(ErrorCode::UnknownServerError) {
                ErrorCode::None => serde_json::from_slice(&response.body)
                    .map(|reply| (reply, response.batches.to_vec()))
                    .map_err(|error| ApiError::new(ErrorCode::UnsupportedVersion, error.to_string())),
                error => {
                    Err(ApiError::new(error, response.error_message.as_deref().unwrap_or(error.name()).to_owned()))
                }
            })
        });
        response.unwrap_or_else(|error| Err(ApiError::new(ErrorCode::NetworkException, error.message)))
    }
}
