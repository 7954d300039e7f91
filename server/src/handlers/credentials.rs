//! Handlers for describing and altering SCRAM credentials (KIP-554).

use std::collections::BTreeMap;
use std::rc::Rc;

use engine::controller::scram::{SaltedPassword, ScramAlteration};
use engine::controller::{ControllerReply, ControllerRequest};
use engine::protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
};
use engine::protocol::messages::describe_user_scram_credentials::{
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
};
use engine::protocol::{ErrorCode, Refusal, Str};

use super::outcome;
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::security::access::authorize;
use crate::security::authorizer::{Operation, Resource, sentence};
use crate::security::changes;

fn may(broker: &Broker, call: &Call, operation: Operation) -> Result<(), Refusal> {
    authorize(broker, call, operation, Resource::Cluster).map_err(|error| Refusal::new(error, sentence(error)))
}

/// Handles DescribeUserScramCredentials: returns each user's mechanisms and iteration counts, never the secrets.
///
/// # Errors
/// If the request is malformed.
pub fn describe_scram(broker: &Broker, call: &Call) -> Result<Answer, HangUp> {
    let request: DescribeUserScramCredentialsRequest<'_> = call.decode()?;
    let allowed = may(broker, call, Operation::Describe);
    if allowed.is_err() {
        let (error_code, error_message) = outcome(&allowed);
        return call.answer(&DescribeUserScramCredentialsResponse { error_code, error_message, ..Default::default() });
    }
    let image = broker.image();
    let asked = request.users.as_ref().filter(|users| !users.is_empty());
    // Maps each user to whether the request names it more than once.
    let mut names: BTreeMap<&str, bool> = BTreeMap::new();
    match asked {
        Some(users) => users.iter().for_each(|user| {
            names.entry(&user.name).and_modify(|twice| *twice = true).or_insert(false);
        }),
        None => names.extend(image.scram.keys().map(|name| (name.as_str(), false))),
    }
    let results = names.into_iter().map(|(user, twice)| {
        let refuse = |error: ErrorCode, why: String| DescribeUserScramCredentialsResult {
            user: Str::Borrowed(user),
            error_code: error.code(),
            error_message: Some(Str::Owned(why)),
            ..Default::default()
        };
        match image.scram.get(user) {
            _ if twice => refuse(
                ErrorCode::DuplicateResource,
                format!("Cannot describe SCRAM credentials for the same user twice in a single request: {user}"),
            ),
            None => refuse(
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
    call.answer(&DescribeUserScramCredentialsResponse { error_message: None, results, ..Default::default() })
}

/// Handles AlterUserScramCredentials: sets and deletes credentials.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn alter_scram(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: AlterUserScramCredentialsRequest<'_> = call.decode()?;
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
    let asked = ControllerRequest::AlterUserScramCredentials(deletions.chain(upsertions).collect());
    let altered = match may(broker, call, Operation::Alter) {
        Err(refused) => asked.refused(&refused),
        Ok(()) => changes::ask(broker, call, asked).await.ok_or(HangUp::Stopping)?,
    };
    let ControllerReply::AlterUserScramCredentials(altered) = altered else { return Err(HangUp::Stopping) };
    let results = altered.iter().map(|(user, result)| {
        let (error_code, error_message) = outcome(result);
        AlterUserScramCredentialsResult { user: Str::Borrowed(user), error_code, error_message }
    });
    call.answer(&AlterUserScramCredentialsResponse { results: results.collect(), ..Default::default() })
}
