//! Logs in on a connection, and again before its session expires (KIP-368).

use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use engine_runtime::io::Io;
use wire::protocol::ApiKey;
use wire::protocol::messages::sasl_authenticate::SaslAuthenticateRequest;
use wire::protocol::messages::sasl_handshake::SaslHandshakeRequest;

use super::{Connection, decode};
use crate::error::check_with_message;
use crate::sasl::{Credentials, Step};

/// The share of a SASL session after which the client logs in again. The rest is for the requests in flight.
const SESSION_SHARE: f64 = 0.75;
/// Brokers refuse two renewals of a session within a second.
const MIN_SESSION_USE: Duration = Duration::from_millis(1050);
/// A longer session counts as unlimited.
const MAX_SESSION: Duration = Duration::from_secs(365 * 86_400);

impl Connection {
    /// Logs in, if the connection has credentials.
    pub(super) async fn log_in(&mut self) -> Result<()> {
        let Some(credentials) = &self.security.credentials else { return Ok(()) };
        self.send(&credentials.handshake(), self.versions.highest(ApiKey::SaslHandshake)?).await?;
        let response = self.receive().await?;
        self.finish_login(&response).await
    }

    /// Logs in again if that is due. No request may be in flight.
    pub async fn renew_login(&mut self) -> Result<()> {
        if self.login_due.is_some_and(|due| self.io.now() >= due) {
            Box::pin(self.log_in()).await?;
        }
        Ok(())
    }

    /// Continues a login with the response to [`Credentials::handshake`], the latest request. A caller
    /// with requests in flight sends that handshake behind them, and nothing else until this function has returned.
    pub async fn finish_login(&mut self, handshake_response: &[u8]) -> Result<()> {
        let security = self.security.clone();
        let credentials = security.credentials.as_ref().context("there are no credentials")?;
        let lifetime = authenticate(&self.io.clone(), self, credentials, handshake_response).await?;
        self.login_due = lifetime.map(|time| self.io.now() + time.mul_f64(SESSION_SHARE).max(MIN_SESSION_USE));
        Ok(())
    }
}

/// Logs in after the response to [`Credentials::handshake`]. Returns the session's lifetime, if it is limited.
async fn authenticate(
    io: &Io,
    connection: &mut Connection,
    credentials: &Credentials,
    handshake_response: &[u8],
) -> Result<Option<Duration>> {
    check_mechanism(connection, &credentials.handshake().mechanism, handshake_response)?;
    match credentials {
        Credentials::Password(password) => {
            let nonce = format!("{:016x}{:016x}", io.random_u64(), io.random_u64());
            let result = take_steps(io, connection, Step::with_password(password, &nonce)).await;
            result.with_context(|| format!("the login as {:?} failed; check the user name and password", password.user))
        }
        Credentials::OAuth(first_message) => {
            let first_message = first_message.clone();
            let message = io.spawn_blocking(move || first_message()).await?.map_err(Error::msg)?;
            take_steps(io, connection, Step::with_oauth(message)).await
        }
    }
}

async fn take_steps(io: &Io, connection: &mut Connection, mut step: Step) -> Result<Option<Duration>> {
    loop {
        let (reply, lifetime) = exchange(connection, step.message.clone()).await?;
        let next = if step.is_slow() {
            io.spawn_blocking(move || step.advance(&reply)).await??
        } else {
            step.advance(&reply)?
        };
        let Some(next) = next else { return Ok(Some(lifetime).filter(|it| !it.is_zero() && *it < MAX_SESSION)) };
        step = next;
    }
}

fn check_mechanism(connection: &Connection, name: &str, handshake_response: &[u8]) -> Result<()> {
    let version = connection.versions.highest(ApiKey::SaslHandshake)?;
    let response = decode::<SaslHandshakeRequest<'_>>(handshake_response, version, connection.correlation_id)?;
    let code = response.error_code;
    let offered = response.mechanisms.join(", ");
    ensure!(
        code == 0 || !offered.is_empty(),
        "the listener does not use SASL; change security.protocol, or omit --user if you gave it"
    );
    ensure!(code == 0, "the broker does not offer {name}; set the SASL mechanism to one of {offered:.200}");
    Ok(())
}

/// Returns the broker's reply, and the lifetime of the session.
async fn exchange(connection: &mut Connection, message: Vec<u8>) -> Result<(Vec<u8>, Duration)> {
    let request = SaslAuthenticateRequest { auth_bytes: message.into() };
    let reply = connection.call_in_session(&request, |response| {
        check_with_message(response.error_code, response.error_message.as_deref())?;
        Ok((response.auth_bytes.into_owned(), Duration::from_millis(response.session_lifetime_ms.max(0) as u64)))
    });
    reply.await
}
