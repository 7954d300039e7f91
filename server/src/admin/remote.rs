//! The requests of tiered storage.

use engine::node::remote_admin::RemoteRequest;
use serde::de::DeserializeOwned;
use wire::protocol::ApiKey;

use super::client::{AdminClient, Target};
use super::error::AdminResult;

impl AdminClient {
    /// Performs one step of a `corelog remote` command. `T` is the type that the variant of `request` names.
    pub(crate) fn remote<T: DeserializeOwned>(&self, target: Target<'_>, request: &RemoteRequest) -> AdminResult<T> {
        match request.is_description() {
            true => self.read_json(target, ApiKey::CorelogRemoteStorage, request),
            false if matches!(request, RemoteRequest::Restore(_) | RemoteRequest::ResumeRetention(..)) => {
                self.change_json_idempotent(target, ApiKey::CorelogRemoteStorage, request)
            }
            false => self.change_json(target, ApiKey::CorelogRemoteStorage, request),
        }
    }
}
