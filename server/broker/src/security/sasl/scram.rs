//! SASL/SCRAM (RFC 5802, RFC 7677) in Kafka's variant: no channel binding, no password normalization, and delegation
//! tokens via `tokenauth=true`.
//!
//! Invariants: an unknown user gets the same responses, after the same work, as a user with a wrong password. The proof
//! is checked against the credential that is current when the proof arrives, not the one used for the challenge.

use std::num::NonZeroU32;

use base64::prelude::{BASE64_STANDARD, Engine};
use engine_client::scram::salted_password;
use engine_control::controller::scram::{MIN_ITERATIONS, SaltedPassword};
use engine_metadata::scram::{ScramCredential, ScramMechanism};

use super::{Identity, Mechanism, SaslContext, SaslFailure, constant_time_eq, parse_gs2_header, unescaped};
use crate::security::principal::user_of;

/// Maximum size of a SCRAM message in bytes. The first message stays in memory until the final one arrives.
const MAX_MESSAGE_BYTES: usize = 4 << 10;

/// Server-side SCRAM state between the server-first and client-final messages.
pub struct Challenge {
    mechanism: ScramMechanism,
    name: String,
    is_token: bool,
    header: String,
    /// The client-first message without its GS2 header.
    first: String,
    nonce: String,
    message: String,
}

impl Challenge {
    pub(super) fn new(
        mechanism: ScramMechanism,
        first: &[u8],
        context: &SaslContext<'_>,
    ) -> Result<Challenge, SaslFailure> {
        let malformed =
            || SaslFailure::invalid(Mechanism::Scram(mechanism), "the SCRAM client-first message is malformed");
        let message = text(first).ok_or_else(malformed)?;
        let (authorization_id, first) = parse_gs2_header(message).ok_or_else(malformed)?;
        let (name, nonce, is_token) = parse_first(first).ok_or_else(malformed)?;
        if authorization_id.is_some_and(|id| id != name) {
            return Err(SaslFailure::foreign_authorization_id());
        }
        let (header, first) = (message[..message.len() - first.len()].to_owned(), first.to_owned());
        let nonce = format!("{nonce}{}", random_text(context.random));
        let mut challenge = Challenge { mechanism, name, is_token, header, first, nonce, message: String::new() };
        let (ScramCredential { salt, iterations, .. }, _) = challenge.credential(context);
        challenge.message = format!("r={},s={},i={iterations}", challenge.nonce, BASE64_STANDARD.encode(salt));
        Ok(challenge)
    }

    pub(super) fn message(&self) -> Vec<u8> {
        self.message.clone().into()
    }

    /// Verifies the client-final message. Returns the server-final message and the client's identity.
    pub(super) fn verify(&self, last: &[u8], context: &SaslContext<'_>) -> Result<(Vec<u8>, Identity), SaslFailure> {
        let (credential, identity) = self.credential(context);
        let user = identity.as_ref().ok().map(|identity| identity.user.clone());
        let rejected = |reason| SaslFailure {
            user: user.clone(),
            ..SaslFailure::invalid(Mechanism::Scram(self.mechanism), reason)
        };
        let (signed, proof) = self
            .parse_final(last)
            .ok_or_else(|| rejected("the SCRAM client-final message is malformed or belongs to another exchange"))?;
        let auth_message = format!("{},{},{signed}", self.first, self.message);
        let signature = self.mechanism.hmac(&credential.stored_key, auth_message.as_bytes());
        let is_correct = constant_time_eq(&self.mechanism.hash(&xor(&proof, &signature)), &credential.stored_key)
            && proof.len() == signature.len();
        let identity = identity.map_err(rejected)?;
        if !is_correct {
            return Err(rejected("the password is wrong"));
        }
        Ok((verifier(self.mechanism, &credential, &auth_message).into(), identity))
    }

    /// Splits the client-final message into its signed part and the proof. Returns `None` if it is malformed or its
    /// header or nonce does not match.
    fn parse_final<'m>(&self, last: &'m [u8]) -> Option<(&'m str, Vec<u8>)> {
        let (signed, proof) = text(last)?.rsplit_once(",p=")?;
        let mut attributes = signed.split(',');
        let header = BASE64_STANDARD.decode(attributes.next()?.strip_prefix("c=")?).ok()?;
        let is_own = header == self.header.as_bytes() && attributes.next()?.strip_prefix("r=")? == self.nonce;
        Some((signed, BASE64_STANDARD.decode(proof).ok().filter(|_| is_own)?))
    }

    /// Looks up the SCRAM credential and identity of the user or delegation token. If there is none, returns the reason
    /// and a deterministic fake credential that no password matches, so that the exchange does not reveal which names
    /// exist.
    fn credential(&self, context: &SaslContext<'_>) -> (ScramCredential, Result<Identity, &'static str>) {
        let seed = [&[u8::from(self.is_token)], self.name.as_bytes()].concat();
        let secret = self.mechanism.hmac(&context.image.scram_secret.0, &seed);
        let bits = u128::from_be_bytes(*secret.first_chunk().expect("an HMAC has at least 16 bytes"));
        let fake = ScramCredential::new(self.mechanism, base36(bits).as_bytes(), &secret, MIN_ITERATIONS);
        let found = if self.is_token { self.find_token(context) } else { self.find_user(context) };
        match found {
            Ok((credential, identity)) => (credential.clone(), Ok(identity)),
            Err(reason) => (fake, Err(reason)),
        }
    }

    fn find_user<'w>(&self, context: &SaslContext<'w>) -> Result<(&'w ScramCredential, Identity), &'static str> {
        let credential = context.image.scram.get(&self.name).and_then(|credentials| credentials.get(&self.mechanism));
        Ok((credential.ok_or("there is no such user")?, Identity::for_user(&self.name)))
    }

    fn find_token<'w>(&self, context: &SaslContext<'w>) -> Result<(&'w ScramCredential, Identity), &'static str> {
        let token = context.image.tokens.get(&self.name);
        let token = token.filter(|token| context.token_key.is_some_and(|key| key.has_issued(&self.name, token)));
        let token = token.ok_or("there is no such delegation token")?;
        let mut expiry_ms = Some(token.expiry_ms);
        if planted!(TokenAfterExpiry) {
            expiry_ms = None;
        }
        if expiry_ms.is_some_and(|ms| ms <= context.now_ms) {
            return Err("the delegation token has expired");
        }
        let owner = Identity::for_user(user_of(&token.owner));
        Ok((token.credential(self.mechanism), Identity { is_token_authenticated: true, expiry_ms, ..owner }))
    }
}

fn text(message: &[u8]) -> Option<&str> {
    str::from_utf8(message).ok().filter(|text| text.len() <= MAX_MESSAGE_BYTES)
}

/// Parses a SCRAM client-first message into `(name, nonce, is_token)`, or `None` if it is malformed. `is_token` means
/// that the name is a delegation token id rather than a user. Unknown extensions are ignored, as in Kafka.
fn parse_first(first: &str) -> Option<(String, &str, bool)> {
    let mut attributes = first.split(',').peekable();
    attributes.next_if(|attribute| attribute.starts_with("m="));
    let name = unescaped(attributes.next()?.strip_prefix("n=")?)?;
    let nonce = attributes.next()?.strip_prefix("r=")?;
    let extensions: Vec<(&str, &str)> = attributes.map(|attribute| attribute.split_once('=')).collect::<Option<_>>()?;
    let is_token = extensions.iter().any(|(name, value)| *name == "tokenauth" && value.eq_ignore_ascii_case("true"));
    (!nonce.is_empty() && nonce.bytes().all(|byte| byte.is_ascii_graphic())).then_some((name, nonce, is_token))
}

fn verifier(mechanism: ScramMechanism, credential: &ScramCredential, auth_message: &str) -> String {
    format!("v={}", BASE64_STANDARD.encode(mechanism.hmac(&credential.server_key, auth_message.as_bytes())))
}

fn xor(one: &[u8], other: &[u8]) -> Vec<u8> {
    one.iter().zip(other).map(|(one, other)| one ^ other).collect()
}

/// Formats `bits` in base 36, the format of the salts and nonces that Java clients generate. This makes the fake salt
/// sent for an unknown user look like a real one.
fn base36(mut bits: u128) -> String {
    let digit = |_| {
        let digit = char::from_digit((bits % 36) as u32, 36).expect("a remainder modulo 36 is a base-36 digit");
        bits /= 36;
        digit
    };
    (0..25).map(digit).collect()
}

fn random_text(random: &dyn Fn() -> u64) -> String {
    base36(u128::from(random()) << 64 | u128::from(random()))
}

/// Derives the salted password with a new random salt. Takes milliseconds of CPU time.
pub fn salted(mechanism: ScramMechanism, password: &str, random: &dyn Fn() -> u64) -> SaltedPassword {
    let salt = random_text(random).into_bytes();
    let rounds = NonZeroU32::new(MIN_ITERATIONS.unsigned_abs()).expect("MIN_ITERATIONS is not zero");
    SaltedPassword {
        iterations: MIN_ITERATIONS,
        salted_password: salted_password(mechanism, password, &salt, rounds),
        salt,
    }
}

#[cfg(test)]
mod tests {
    use ScramMechanism::Sha256;
    use engine_client::scram::Login;
    use engine_metadata::image::MetadataImage;

    use super::*;

    fn with_user(password: &str) -> MetadataImage {
        let SaltedPassword { salt, salted_password, iterations } = salted(Sha256, password, &|| u64::MAX);
        let mut image = MetadataImage::default();
        let credential = ScramCredential::new(Sha256, &salt, &salted_password, iterations);
        image.scram.insert_mut("a,b".to_owned(), [(Sha256, credential)].into());
        image
    }

    fn context(image: &MetadataImage) -> SaslContext<'_> {
        SaslContext { image, token_key: None, now_ms: 0, random: &|| 7 }
    }

    #[test]
    fn unknown_user_is_indistinguishable_from_wrong_password() {
        let image = with_user("right");
        let tried = |name, password| {
            let login = Login::new(Sha256, name, false, "nonce");
            let challenge =
                Challenge::new(Sha256, &login.first(), &context(&image)).expect("the client-first message is valid");
            let (last, response) = login.last(&challenge.message(), password).expect("the challenge is valid");
            let verified = challenge.verify(&last, &context(&image));
            (
                challenge.message,
                verified
                    .map(|(server_final, identity)| (server_final == response, identity.user))
                    .map_err(|failure| failure.message),
            )
        };
        assert_eq!(tried("a,b", "right").1, Ok((true, "a,b".to_owned())));
        let (wrong, unknown) = (tried("a,b", "wrong"), tried("nobody", "right"));
        assert_eq!((wrong.0.len(), &wrong.1), (unknown.0.len(), &unknown.1));
        assert!(unknown.1.is_err() && unknown == tried("nobody", "again") && unknown != tried("other", "right"));
    }

    #[test]
    fn password_changed_during_exchange_is_rejected() {
        let login = Login::new(Sha256, "a,b", false, "nonce");
        let challenge = Challenge::new(Sha256, &login.first(), &context(&with_user("old")))
            .expect("the client-first message is valid");
        let (last, _) = login.last(&challenge.message(), "old").expect("the challenge is valid");
        assert!(challenge.verify(&last, &context(&with_user("old"))).is_ok());
        assert!(challenge.verify(&last, &context(&with_user("new"))).is_err());
    }
}
