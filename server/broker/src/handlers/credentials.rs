//! Handlers for describing and altering SCRAM credentials (KIP-554).

use std::collections::BTreeMap;
use std::rc::Rc;

use engine_control::controller::scram::{SaltedPassword, ScramAlteration};
use engine_control::controller::{ControllerReply, ControllerRequest};
use wire::protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
};
use wire::protocol::messages::describe_user_scram_credentials::{
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
};
use wire::protocol::{ApiError, ErrorCode, Str};

use super::error_fields;
use crate::broker::Broker;
use crate::handlers::access::authorize;
use crate::handlers::changes;
use crate::limits::ELEMENT_BYTES;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource, denial_message};
use crate::working_memory::charge;

fn authorize_cluster(broker: &Broker, context: &RequestContext, operation: Operation) -> Result<(), ApiError> {
    authorize(broker, context, operation, Resource::Cluster)
        .map_err(|error| ApiError::new(error, denial_message(error)))
}

/// Handles DescribeUserScramCredentials: returns each user's mechanisms and iteration counts, never the secrets.
///
/// # Errors
/// If the request is malformed.
pub async fn describe_scram(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeUserScramCredentialsRequest<'_> = context.decode()?;
    let allowed = authorize_cluster(broker, context, Operation::Describe);
    if allowed.is_err() {
        let (error_code, error_message) = error_fields(&allowed);
        return context.respond(&DescribeUserScramCredentialsResponse {
            error_code,
            error_message,
            ..Default::default()
        });
    }
    let image = broker.image();
    let requested = request.users.as_ref().filter(|users| !users.is_empty());
    // Maps each user to whether the request names it more than once.
    let mut names: BTreeMap<&str, bool> = BTreeMap::new();
    match requested {
        Some(users) => users.iter().for_each(|user| {
            names.entry(&user.name).and_modify(|twice| *twice = true).or_insert(false);
        }),
        None => {
            charge(broker, context, image.scram.keys().map(|name| ELEMENT_BYTES + 2 * name.len()).sum())?;
            names.extend(image.scram.keys().map(|name| (name.as_str(), false)));
        }
    }
    let results = names.into_iter().map(|(user, twice)| {
        let reject = |error: ErrorCode, reason: String| DescribeUserScramCredentialsResult {
            user: Str::Borrowed(user),
            error_code: error.code(),
            error_message: Some(Str::Owned(reason)),
            ..Default::default()
        };
        match image.scram.get(user) {
            _ if twice => reject(
                ErrorCode::DuplicateResource,
                format!("Cannot describe SCRAM credentials for the same user twice in a single request: {user}"),
            ),
            None => reject(
                ErrorCode::ResourceNotFound,
                format!("Attempt to describe a user credential that does not exist: {user}"),
            ),
            Some(credentials) => DescribeUserScramCredentialsResult {
                user: Str::Borrowed(user),
                error_message: None,
                credential_infos: credentials
                    .iter()
                    .map(|(mechanism, credential)| CredentialInfo {
                        mechanism: mechanism.code(),
                        iterations: credential.iterations,
                    })
                    .collect(),
                ..Default::default()
            },
        }
    });
    let results = results.collect();
    context.respond(&DescribeUserScramCredentialsResponse { error_message: None, results, ..Default::default() })
}

/// Handles AlterUserScramCredentials: sets and deletes credentials.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn alter_scram(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: AlterUserScramCredentialsRequest<'_> = context.decode()?;
    let deletions = request.deletions.iter().map(|deletion| ScramAlteration {
        user: deletion.name.to_string(),
        mechanism: deletion.mechanism,
        secret: None,
    });
    let upsertions = request.upsertions.iter().map(|upsertion| ScramAlteration {
        user: upsertion.name.to_string(),
        mechanism: upsertion.mechanism,
        secret: Some(SaltedPassword {
            iterations: upsertion.iterations,
            salt: upsertion.salt.to_vec(),
            salted_password: upsertion.salted_password.to_vec(),
        }),
    });
    let requested = ControllerRequest::AlterUserScramCredentials(deletions.chain(upsertions).collect());
    let altered = match authorize_cluster(broker, context, Operation::Alter) {
        Err(rejected) => requested.rejected(&rejected),
        Ok(()) => changes::submit(broker, context, requested).await.ok_or(ConnectionError::Stopping)?,
    };
    let ControllerReply::AlterUserScramCredentials(altered) = altered else { return Err(ConnectionError::Stopping) };
    let results = altered.iter().map(|(user, result)| {
        let (error_code, error_message) = error_fields(result);
        AlterUserScramCredentialsResult { user: Str::Borrowed(user), error_code, error_message }
    });
    context.respond(&AlterUserScramCredentialsResponse { results: results.collect(), ..Default::default() })
}
