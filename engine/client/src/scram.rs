//! The client's messages of a SCRAM exchange (RFC 5802).

use std::num::NonZeroU32;

use aws_lc_rs::pbkdf2;
use base64::prelude::{BASE64_STANDARD, Engine};
use engine_runtime::scram::{MIN_ITERATIONS, ScramMechanism};

/// The GS2 header of a client that sends no authorization id.
const HEADER: &str = "n,,";

/// The most iterations that a broker may ask for. Kafka allows 16,384.
const MAX_ITERATIONS: u32 = 1 << 17;

/// Derives the salted password. Takes milliseconds of CPU time.
pub fn salted_password(mechanism: ScramMechanism, password: &str, salt: &[u8], iterations: NonZeroU32) -> Vec<u8> {
    let (algorithm, mut salted) = match mechanism {
        ScramMechanism::Sha256 => (pbkdf2::PBKDF2_HMAC_SHA256, vec![0; 32]),
        ScramMechanism::Sha512 => (pbkdf2::PBKDF2_HMAC_SHA512, vec![0; 64]),
    };
    pbkdf2::derive(algorithm, iterations, salt, password.as_bytes(), &mut salted);
    salted
}

/// The client side of one SCRAM exchange.
pub struct Login {
    mechanism: ScramMechanism,
    nonce: String,
    first: String,
}

impl Login {
    /// Starts the client side of a SCRAM exchange. `name` is a user name, or a delegation token id if `is_token` is
    /// set. `nonce` must be unpredictable.
    pub fn new(mechanism: ScramMechanism, name: &str, is_token: bool, nonce: &str) -> Login {
        let name = name.replace('=', "=3D").replace(',', "=2C");
        let extension = if is_token { ",tokenauth=true" } else { "" };
        Login { mechanism, nonce: nonce.to_owned(), first: format!("n={name},r={nonce}{extension}") }
    }

    /// Returns the client-first message.
    pub fn first(&self) -> Vec<u8> {
        format!("{HEADER}{}", self.first).into()
    }

    /// Returns the client-final message and the expected server-final message, or `None` if `challenge` is invalid.
    pub fn last(&self, challenge: &[u8], password: &str) -> Option<(Vec<u8>, Vec<u8>)> {
        let challenge = str::from_utf8(challenge).ok()?;
        let attribute = |name| challenge.split(',').find_map(|attribute| attribute.strip_prefix(name));
        let nonce = attribute("r=").filter(|nonce| nonce.starts_with(&self.nonce))?;
        let iterations = attribute("i=")?
            .parse()
            .ok()
            .filter(|rounds: &NonZeroU32| (MIN_ITERATIONS.unsigned_abs()..=MAX_ITERATIONS).contains(&rounds.get()))?;
        let salted =
            salted_password(self.mechanism, password, &BASE64_STANDARD.decode(attribute("s=")?).ok()?, iterations);
        let signed = format!("c={},r={nonce}", BASE64_STANDARD.encode(HEADER));
        let auth_message = format!("{},{challenge},{signed}", self.first);
        let sign = |key: &[u8]| self.mechanism.hmac(key, auth_message.as_bytes());
        let client_key = self.mechanism.hmac(&salted, b"Client Key");
        let signature = sign(&self.mechanism.hash(&client_key));
        let proof: Vec<u8> = client_key.iter().zip(signature).map(|(key, mask)| key ^ mask).collect();
        let verifier = sign(&self.mechanism.hmac(&salted, b"Server Key"));
        Some((
            format!("{signed},p={}", BASE64_STANDARD.encode(proof)).into(),
            format!("v={}", BASE64_STANDARD.encode(verifier)).into(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ScramMechanism::Sha256;

    #[test]
    fn client_matches_rfc_7677_example() {
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let login = Login::new(Sha256, "user", false, &nonce[..20]);
        let (last, response) = login
            .last(format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096").as_bytes(), "pencil")
            .expect("the challenge is valid");
        assert_eq!(last, format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=").as_bytes());
        assert_eq!(response, b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    }

    #[test]
    fn a_foreign_nonce_or_too_few_iterations_are_rejected() {
        let login = Login::new(Sha256, "user", false, "own");
        assert!(login.last(b"r=own1,s=c2FsdA==,i=4096", "pencil").is_some());
        assert!(login.last(b"r=other,s=c2FsdA==,i=4096", "pencil").is_none());
        assert!(login.last(b"r=own1,s=c2FsdA==,i=1", "pencil").is_none());
    }
}
