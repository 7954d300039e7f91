//! Lists, sets and deletes SCRAM credentials (KIP-554).

mod identity;

use std::cell::Cell;

use corelog_broker::security::sasl::scram;
use engine_client::sasl::Mechanism;
use engine_metadata::scram::ScramMechanism;
use serde::{Serialize, Serializer};
use wire::protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, ScramCredentialDeletion,
    ScramCredentialUpsertion,
};
use wire::protocol::messages::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;

use super::client::{AdminClient, Target};
use super::connection::random_bytes;
use super::error::{AdminError, AdminResult, ErrorKind, check_error, did_you_mean};
use super::routing::omitted;

pub(crate) const MECHANISMS: [ScramMechanism; 2] = [ScramMechanism::Sha256, ScramMechanism::Sha512];

#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct User {
    pub name: String,
    /// The mechanisms for which the user has a password.
    #[serde(serialize_with = "mechanism_names")]
    #[cfg_attr(test, schemars(with = "Vec<String>"))]
    pub mechanisms: Vec<ScramMechanism>,
}

pub(crate) fn mechanism_name(mechanism: &ScramMechanism) -> &'static str {
    Mechanism::Scram(*mechanism).name()
}

fn mechanism_names<S: Serializer>(mechanisms: &[ScramMechanism], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(mechanisms.iter().map(mechanism_name))
}

fn check_response(response: &AlterUserScramCredentialsResponse<'_>) -> AdminResult<()> {
    let result = response.results.first().ok_or_else(omitted)?;
    check_error(result.error_code, result.error_message.as_deref())
}

impl AdminClient {
    /// Returns the SCRAM users, sorted by name.
    pub(crate) fn users(&self) -> AdminResult<Vec<User>> {
        // An empty list means all users, as null does. Apache Kafka never responds when it denies a request with null.
        let request = DescribeUserScramCredentialsRequest { users: Some(Vec::new()) };
        self.read(Target::Any, &request, 0..=0, |response| {
            check_error(response.error_code, response.error_message.as_deref())?;
            let mut users = Vec::new();
            for it in &response.results {
                check_error(it.error_code, it.error_message.as_deref())?;
                let has =
                    |mechanism: &ScramMechanism| it.credential_infos.iter().any(|it| it.mechanism == mechanism.code());
                users
                    .push(User { name: it.user.to_string(), mechanisms: MECHANISMS.into_iter().filter(has).collect() });
            }
            users.sort_by(|a, b| a.name.cmp(&b.name));
            Ok(users)
        })
    }

    /// Returns one user. If it does not exist, the error suggests a similar name.
    pub(crate) fn user(&self, name: &str) -> AdminResult<User> {
        let users = self.users()?;
        users.iter().find(|user| user.name == name).cloned().ok_or_else(|| {
            let suggestion = did_you_mean(name, users.iter().map(|user| user.name.as_str()));
            let message = format!("User {name} does not exist.{suggestion} Run `corelog user list` to see the users");
            AdminError::new(ErrorKind::NotFound, message)
        })
    }

    /// Sets the password for each of the user's mechanisms. Only a salted hash is sent.
    ///
    /// A request may change only one credential of a user, so a failure can leave the earlier mechanisms changed.
    pub(crate) fn set_user(&self, user: &User, password: &str) -> AdminResult<()> {
        for mechanism in &user.mechanisms {
            let random = Cell::new(u128::from_le_bytes(random_bytes()?));
            let salted = scram::salted(*mechanism, password, &|| random.replace(random.get() >> 64) as u64);
            let upsertions = vec![ScramCredentialUpsertion {
                name: user.name.as_str().into(),
                mechanism: mechanism.code(),
                iterations: salted.iterations,
                salt: salted.salt.into(),
                salted_password: salted.salted_password.into(),
            }];
            let request = AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions };
            self.change_idempotent(Target::Any, &request, 0..=0, |response| check_response(&response))?;
        }
        self.await_visible(|| Ok(self.existing_mechanisms(user)? == user.mechanisms.len()));
        Ok(())
    }

    /// Deletes the password for each of the user's mechanisms. One that does not exist is no error.
    pub(crate) fn delete_user(&self, user: &User) -> AdminResult<()> {
        for mechanism in &user.mechanisms {
            let deletions =
                vec![ScramCredentialDeletion { name: user.name.as_str().into(), mechanism: mechanism.code() }];
            let request = AlterUserScramCredentialsRequest { deletions, upsertions: Vec::new() };
            self.change_idempotent(Target::Any, &request, 0..=0, |response| match check_response(&response) {
                Err(error) if error.kind == ErrorKind::NotFound => Ok(()),
                result => result,
            })?;
        }
        self.await_visible(|| Ok(self.existing_mechanisms(user)? == 0));
        Ok(())
    }

    /// Returns the number of the user's mechanisms for which the cluster has a password.
    fn existing_mechanisms(&self, user: &User) -> AdminResult<usize> {
        let existing = self.users()?.into_iter().filter(|it| it.name == user.name).flat_map(|it| it.mechanisms);
        Ok(existing.filter(|mechanism| user.mechanisms.contains(mechanism)).count())
    }
}
