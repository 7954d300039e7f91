//! Logs in on a connection with SASL PLAIN (RFC 4616), SCRAM or OAUTHBEARER (RFC 7628).

use std::sync::Arc;

use anyhow::{Context, Error, Result, ensure};
use engine_runtime::io::Io;
use engine_runtime::scram::ScramMechanism;
use wire::protocol::messages::sasl_authenticate::SaslAuthenticateRequest;
use wire::protocol::messages::sasl_handshake::SaslHandshakeRequest;

use super::connection::Connection;
use super::error::check_with_message;
use super::scram::Login;

/// The secret with which a client logs in.
pub enum Credentials {
    /// For PLAIN or SCRAM.
    Password(Password),
    /// For OAUTHBEARER: a function that returns the first message, with a current token. It may block.
    OAuth(Arc<dyn Fn() -> Result<Vec<u8>, String> + Send + Sync>),
}

/// A user with a password and a SASL mechanism.
pub struct Password {
    /// `None` selects PLAIN.
    pub scram: Option<ScramMechanism>,
    /// The name without the prefix `User:`.
    pub user: String,
    /// With SCRAM, the password itself is never sent.
    pub password: String,
    /// True if `user` is the id of a delegation token (KIP-48).
    pub is_token: bool,
}

impl Credentials {
    /// Logs in on a connection that has just negotiated its API versions.
    pub(crate) async fn authenticate(&self, io: &Io, connection: &mut Connection) -> Result<()> {
        let first_message = match self {
            Credentials::Password(password) => return password.authenticate(io, connection).await,
            Credentials::OAuth(first_message) => first_message.clone(),
        };
        let message = io.spawn_blocking(move || first_message()).await?.map_err(Error::msg)?;
        choose_mechanism(connection, "OAUTHBEARER").await?;
        let challenge = exchange(connection, message).await?;
        let reason = String::from_utf8_lossy(&challenge);
        ensure!(challenge.is_empty(), "the broker rejects the OAuth token ({reason:.200}); its log has the reason");
        Ok(())
    }
}

impl Password {
    async fn authenticate(&self, io: &Io, connection: &mut Connection) -> Result<()> {
        let name = match self.scram {
            None => "PLAIN",
            Some(ScramMechanism::Sha256) => "SCRAM-SHA-256",
            Some(ScramMechanism::Sha512) => "SCRAM-SHA-512",
        };
        choose_mechanism(connection, name).await?;
        let result = match self.scram {
            None => exchange(connection, format!("\0{}\0{}", self.user, self.password).into()).await.map(drop),
            Some(mechanism) => self.log_in_with_scram(io, connection, mechanism).await,
        };
        result.with_context(|| format!("the login as {:?} failed; check the user name and password", self.user))
    }

    async fn log_in_with_scram(&self, io: &Io, connection: &mut Connection, mechanism: ScramMechanism) -> Result<()> {
        let nonce = format!("{:016x}{:016x}", io.random_u64(), io.random_u64());
        let login = Login::new(mechanism, &self.user, self.is_token, &nonce);
        let challenge = exchange(connection, login.first()).await?;
        let password = self.password.clone();
        let proof = io.spawn_blocking(move || login.last(&challenge, &password)).await?;
        let (last, verifier) = proof.context("the broker's SCRAM challenge is invalid")?;
        ensure!(exchange(connection, last).await? == verifier, "the broker's SCRAM signature is wrong");
        Ok(())
    }
}

async fn choose_mechanism(connection: &mut Connection, name: &str) -> Result<()> {
    let request = SaslHandshakeRequest { mechanism: name.into() };
    let (code, offered) =
        connection.call(&request, |response| Ok((response.error_code, response.mechanisms.join(", ")))).await?;
    ensure!(
        code == 0 || !offered.is_empty(),
        "the listener does not use SASL; change security.protocol, or omit --user if you gave it"
    );
    ensure!(code == 0, "the broker does not offer {name}; set the SASL mechanism to one of {offered:.200}");
    Ok(())
}

async fn exchange(connection: &mut Connection, message: Vec<u8>) -> Result<Vec<u8>> {
    let request = SaslAuthenticateRequest { auth_bytes: message.into() };
    let reply = connection.call(&request, |response| {
        check_with_message(response.error_code, response.error_message.as_deref())?;
        Ok(response.auth_bytes.into_owned())
    });
    reply.await
}
