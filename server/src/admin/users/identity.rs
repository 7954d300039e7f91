//! Asks a broker for the identity that it has given to this client.

use corelog_broker::stats::summary::{ClientIdentity, SummaryRequest};
use wire::protocol::ApiKey;

use crate::admin::client::{AdminClient, Target};
use crate::admin::error::AdminResult;

impl AdminClient {
    /// Returns the principal and the groups to which the ACLs apply. It needs no ACL. Kafka, and Corelog up to 0.3.0,
    /// fail with the kind `Unsupported` or `Invalid`.
    pub(crate) fn identity(&self) -> AdminResult<ClientIdentity> {
        self.read_json(Target::Any, ApiKey::CorelogSummary, &SummaryRequest::Identity)
    }
}
