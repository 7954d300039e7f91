//! The client side of SASL PLAIN (RFC 4616) and SCRAM (RFC 5802).

use anyhow::{Context, Result, ensure};
use aws_lc_rs::pbkdf2;
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::ValueEnum;
use engine::io::Io;
use engine::metadata::scram::ScramMechanism;
use engine::protocol::messages::sasl_authenticate::SaslAuthenticateRequest;
use engine::protocol::messages::sasl_handshake::SaslHandshakeRequest;
use serde::Serialize;

use super::connection::Connection;
use super::error::check_with_message;

#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
pub(super) enum Mechanism {
    #[value(name = "PLAIN")]
    Plain,
    #[value(name = "SCRAM-SHA-256")]
    ScramSha256,
    #[value(name = "SCRAM-SHA-512")]
    ScramSha512,
}

pub(super) struct Credentials {
    pub(super) mechanism: Mechanism,
    pub(super) user: String,
    pub(super) password: String,
}

impl Credentials {
    /// Logs in on a connection that has just negotiated its API versions.
    pub(super) async fn authenticate(&self, io: &Io, connection: &mut Connection) -> Result<()> {
        let value = self.mechanism.to_possible_value().expect("every mechanism has a name");
        let name = value.get_name();
        let request = SaslHandshakeRequest { mechanism: name.into() };
        let (code, offered) =
            connection.call(&request, |response| Ok((response.error_code, response.mechanisms.join(", ")))).await?;
        ensure!(code == 0 || !offered.is_empty(), "the listener does not use SASL; omit --user");
        ensure!(code == 0, "the broker does not offer {name}; set --sasl-mechanism to one of {offered}");
        let result = match self.mechanism {
            Mechanism::Plain => exchange(connection, &format!("\0{}\0{}", self.user, self.password)).await.map(drop),
            Mechanism::ScramSha256 => self.scram(io, connection, ScramMechanism::Sha256).await,
            Mechanism::ScramSha512 => self.scram(io, connection, ScramMechanism::Sha512).await,
        };
        result.with_context(|| format!("the login as {:?} failed; check the user name and password", self.user))
    }

    async fn scram(&self, io: &Io, connection: &mut Connection, hash: ScramMechanism) -> Result<()> {
        let user = self.user.replace('=', "=3D").replace(',', "=2C");
        let first = format!("n={user},r={:016x}{:016x}", io.random_u64(), io.random_u64());
        let challenge = exchange(connection, &format!("n,,{first}")).await?;
        let (proof, signature) = prove(hash, &self.password, &first, &challenge)?;
        let last = exchange(connection, &proof).await?;
        ensure!(attribute(&last, "v=")? == signature, "the broker's SCRAM signature is wrong");
        Ok(())
    }
}

async fn exchange(connection: &mut Connection, message: &str) -> Result<String> {
    let request = SaslAuthenticateRequest { auth_bytes: message.as_bytes().into() };
    let reply = connection.call(&request, |response| {
        check_with_message(response.error_code, response.error_message.as_deref())?;
        Ok(String::from_utf8(response.auth_bytes.into_owned())?)
    });
    reply.await
}

fn attribute<'a>(message: &'a str, prefix: &str) -> Result<&'a str> {
    let value = message.split(',').find_map(|part| part.strip_prefix(prefix));
    value.with_context(|| format!("the SCRAM message has no attribute {prefix}"))
}

/// Returns the client's final SCRAM message, and the signature with which the broker must respond.
fn prove(hash: ScramMechanism, password: &str, first: &str, challenge: &str) -> Result<(String, String)> {
    let nonce = attribute(challenge, "r=")?;
    ensure!(nonce.starts_with(attribute(first, "r=")?), "the broker's SCRAM nonce is wrong");
    let salt = BASE64_STANDARD.decode(attribute(challenge, "s=")?)?;
    let (algorithm, mut salted) = match hash {
        ScramMechanism::Sha256 => (pbkdf2::PBKDF2_HMAC_SHA256, vec![0; 32]),
        ScramMechanism::Sha512 => (pbkdf2::PBKDF2_HMAC_SHA512, vec![0; 64]),
    };
    pbkdf2::derive(algorithm, attribute(challenge, "i=")?.parse()?, &salt, password.as_bytes(), &mut salted);
    let transcript = format!("{first},{challenge},c=biws,r={nonce}");
    let key = hash.hmac(&salted, b"Client Key");
    let mask = hash.hmac(&hash.hash(&key), transcript.as_bytes());
    let proof: Vec<u8> = key.iter().zip(mask).map(|(key, mask)| key ^ mask).collect();
    let signature = hash.hmac(&hash.hmac(&salted, b"Server Key"), transcript.as_bytes());
    Ok((format!("c=biws,r={nonce},p={}", BASE64_STANDARD.encode(proof)), BASE64_STANDARD.encode(signature)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scram_matches_the_example_of_rfc_7677() {
        let challenge = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
        let prove = |first| prove(ScramMechanism::Sha256, "pencil", first, challenge);
        let (proof, signature) = prove("n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
        assert!(proof.ends_with(",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        assert_eq!(signature, "6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        assert!(prove("n=user,r=another").is_err());
    }
}
