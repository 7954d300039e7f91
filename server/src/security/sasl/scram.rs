//! SASL/SCRAM (RFC 5802, RFC 7677) in Kafka's variant: no channel binding, no password normalization, and delegation
//! tokens via `tokenauth=true`.
//!
//! Invariants: an unknown user gets the same responses, after the same work, as a user with a wrong password. The proof
//! is checked against the credential that is current when the proof arrives, not the one used for the challenge.

use std::num::NonZeroU32;

use aws_lc_rs::pbkdf2;
use base64::prelude::{BASE64_STANDARD, Engine};
use engine::controller::scram::{MIN_ITERATIONS, SaltedPassword};
use engine::metadata::scram::{ScramCredential, ScramMechanism};

use super::{Failure, Identity, Mechanism, World, are_same, gs2, unescaped};
use crate::security::principal::user_of;

/// Maximum size of a SCRAM message in bytes. The first message stays in memory until the final one arrives.
const MESSAGE_BYTES: usize = 4 << 10;
/// The GS2 header of a client that sends no authorization id.
const HEADER: &str = "n,,";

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
    pub(super) fn new(mechanism: ScramMechanism, first: &[u8], world: &World<'_>) -> Result<Challenge, Failure> {
        let malformed = || Failure::invalid(Mechanism::Scram(mechanism), "the SCRAM client-first message is malformed");
        let message = text(first).ok_or_else(malformed)?;
        let (as_whom, first) = gs2(message).ok_or_else(malformed)?;
        let (name, nonce, is_token) = parse_first(first).ok_or_else(malformed)?;
        if as_whom.is_some_and(|id| id != name) {
            return Err(Failure::foreign_authorization_id());
        }
        let (header, first) = (message[..message.len() - first.len()].to_owned(), first.to_owned());
        let nonce = format!("{nonce}{}", random_text(world.random));
        let mut challenge = Challenge { mechanism, name, is_token, header, first, nonce, message: String::new() };
        let (ScramCredential { salt, iterations, .. }, _) = challenge.credential(world);
        challenge.message = format!("r={},s={},i={iterations}", challenge.nonce, BASE64_STANDARD.encode(salt));
        Ok(challenge)
    }

    pub(super) fn message(&self) -> Vec<u8> {
        self.message.clone().into()
    }

    /// Verifies the client-final message. Returns the server-final message and the client's identity.
    pub(super) fn judge(&self, last: &[u8], world: &World<'_>) -> Result<(Vec<u8>, Identity), Failure> {
        let (credential, identity) = self.credential(world);
        let user = identity.as_ref().ok().map(|identity| identity.user.clone());
        let refused =
            |reason| Failure { user: user.clone(), ..Failure::invalid(Mechanism::Scram(self.mechanism), reason) };
        let (signed, proof) =
            self.parse_last(last).ok_or_else(|| refused("the SCRAM client-final message is malformed or belongs to another exchange"))?;
        let all = format!("{},{},{signed}", self.first, self.message);
        let signature = self.mechanism.hmac(&credential.stored_key, all.as_bytes());
        let is_right = are_same(&self.mechanism.hash(&xor(&proof, &signature)), &credential.stored_key)
            && proof.len() == signature.len();
        let identity = identity.map_err(refused)?;
        if !is_right {
            return Err(refused("the password is wrong"));
        }
        Ok((verifier(self.mechanism, &credential, &all).into(), identity))
    }

    /// Splits the client-final message into its signed part and the proof. Returns `None` if it is malformed or its
    /// header or nonce does not match.
    fn parse_last<'m>(&self, last: &'m [u8]) -> Option<(&'m str, Vec<u8>)> {
        let (signed, proof) = text(last)?.rsplit_once(",p=")?;
        let mut attributes = signed.split(',');
        let header = BASE64_STANDARD.decode(attributes.next()?.strip_prefix("c=")?).ok()?;
        let is_own = header == self.header.as_bytes() && attributes.next()?.strip_prefix("r=")? == self.nonce;
        Some((signed, BASE64_STANDARD.decode(proof).ok().filter(|_| is_own)?))
    }

    /// Looks up the credential and identity of the user or token. If there is none, returns a deterministic fake
    /// credential that no proof matches, with the reason.
    fn credential(&self, world: &World<'_>) -> (ScramCredential, Result<Identity, &'static str>) {
        let seed = [&[u8::from(self.is_token)], self.name.as_bytes()].concat();
        let secret = self.mechanism.hmac(&world.image.scram_secret.0, &seed);
        let bits = u128::from_be_bytes(*secret.first_chunk().expect("an HMAC has at least 16 bytes"));
        let nobodys = ScramCredential::new(self.mechanism, base36(bits).as_bytes(), &secret, MIN_ITERATIONS);
        let found = if self.is_token { self.of_token(world) } else { self.of_user(world) };
        match found {
            Ok((credential, identity)) => (credential.clone(), Ok(identity)),
            Err(reason) => (nobodys, Err(reason)),
        }
    }

    fn of_user<'w>(&self, world: &World<'w>) -> Result<(&'w ScramCredential, Identity), &'static str> {
        let credential = world.image.scram.get(&self.name).and_then(|credentials| credentials.get(&self.mechanism));
        Ok((credential.ok_or("there is no such user")?, Identity::of(&self.name)))
    }

    fn of_token<'w>(&self, world: &World<'w>) -> Result<(&'w ScramCredential, Identity), &'static str> {
        let token = world.image.tokens.get(&self.name);
        let token = token.filter(|token| world.token_key.is_some_and(|key| key.has_made(&self.name, token)));
        let token = token.ok_or("there is no such delegation token")?;
        let mut expiry_ms = Some(token.expiry_ms);
        if planted!(TokenAfterExpiry) {
            expiry_ms = None;
        }
        if expiry_ms.is_some_and(|ms| ms <= world.now_ms) {
            return Err("the delegation token has expired");
        }
        let user = user_of(&token.owner).to_owned();
        Ok((token.credential(self.mechanism), Identity { user, is_by_token: true, expiry_ms }))
    }
}

fn text(message: &[u8]) -> Option<&str> {
    str::from_utf8(message).ok().filter(|text| text.len() <= MESSAGE_BYTES)
}

/// Parses a client-first message into the name, the nonce, and whether the name is a token id. Unknown extensions are
/// ignored, as in Kafka.
fn parse_first(first: &str) -> Option<(String, &str, bool)> {
    let mut attributes = first.split(',').peekable();
    attributes.next_if(|attribute| attribute.starts_with("m="));
    let name = unescaped(attributes.next()?.strip_prefix("n=")?)?;
    let nonce = attributes.next()?.strip_prefix("r=")?;
    let extensions: Vec<(&str, &str)> = attributes.map(|attribute| attribute.split_once('=')).collect::<Option<_>>()?;
    let is_token = extensions.iter().any(|(name, value)| *name == "tokenauth" && value.eq_ignore_ascii_case("true"));
    (!nonce.is_empty() && nonce.bytes().all(|byte| byte.is_ascii_graphic())).then_some((name, nonce, is_token))
}

fn verifier(mechanism: ScramMechanism, credential: &ScramCredential, all: &str) -> String {
    format!("v={}", BASE64_STANDARD.encode(mechanism.hmac(&credential.server_key, all.as_bytes())))
}

fn xor(one: &[u8], other: &[u8]) -> Vec<u8> {
    one.iter().zip(other).map(|(one, other)| one ^ other).collect()
}

/// Formats `bits` in base 36, like the salts and nonces of Java clients, so that a fake salt looks real.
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
    SaltedPassword { iterations: MIN_ITERATIONS, salted_password: hi(mechanism, password, &salt, rounds), salt }
}

fn hi(mechanism: ScramMechanism, password: &str, salt: &[u8], iterations: NonZeroU32) -> Vec<u8> {
    let (algorithm, mut salted) = match mechanism {
        ScramMechanism::Sha256 => (pbkdf2::PBKDF2_HMAC_SHA256, vec![0; 32]),
        ScramMechanism::Sha512 => (pbkdf2::PBKDF2_HMAC_SHA512, vec![0; 64]),
    };
    pbkdf2::derive(algorithm, iterations, salt, password.as_bytes(), &mut salted);
    salted
}

/// The client side of a SCRAM exchange, used by `corelog cluster`.
pub struct Login {
    mechanism: ScramMechanism,
    nonce: String,
    first: String,
}

impl Login {
    /// Starts an exchange for a user name or, with `is_token`, a delegation token id. `nonce` must be unpredictable.
    pub fn new(mechanism: ScramMechanism, name: &str, is_token: bool, nonce: &str) -> Login {
        let (name, extension) =
            (name.replace('=', "=3D").replace(',', "=2C"), if is_token { ",tokenauth=true" } else { "" });
        Login { mechanism, nonce: nonce.to_owned(), first: format!("n={name},r={nonce}{extension}") }
    }

    /// Returns the client-first message.
    pub fn first(&self) -> Vec<u8> {
        format!("{HEADER}{}", self.first).into()
    }

    /// Returns the client-final message and the expected server-final message, or `None` if `challenge` is invalid.
    pub fn last(&self, challenge: &[u8], password: &str) -> Option<(Vec<u8>, Vec<u8>)> {
        let challenge = text(challenge)?;
        let attribute = |name| challenge.split(',').find_map(|attribute| attribute.strip_prefix(name));
        let nonce = attribute("r=").filter(|nonce| nonce.starts_with(&self.nonce))?;
        let iterations = attribute("i=")?
            .parse()
            .ok()
            .filter(|rounds: &NonZeroU32| rounds.get() >= MIN_ITERATIONS.unsigned_abs())?;
        let salted = hi(self.mechanism, password, &BASE64_STANDARD.decode(attribute("s=")?).ok()?, iterations);
        let credential = ScramCredential::new(self.mechanism, &[], &salted, 0);
        let signed = format!("c={},r={nonce}", BASE64_STANDARD.encode(HEADER));
        let all = format!("{},{challenge},{signed}", self.first);
        let proof = xor(
            &self.mechanism.hmac(&salted, b"Client Key"),
            &self.mechanism.hmac(&credential.stored_key, all.as_bytes()),
        );
        Some((
            format!("{signed},p={}", BASE64_STANDARD.encode(proof)).into(),
            verifier(self.mechanism, &credential, &all).into(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use engine::metadata::image::MetadataImage;

    use super::*;
    use ScramMechanism::Sha256;

    fn with_user(password: &str) -> MetadataImage {
        let SaltedPassword { salt, salted_password, iterations } = salted(Sha256, password, &|| u64::MAX);
        let mut image = MetadataImage::default();
        let credential = ScramCredential::new(Sha256, &salt, &salted_password, iterations);
        image.scram.insert_mut("a,b".to_owned(), [(Sha256, credential)].into());
        image
    }

    fn world(image: &MetadataImage) -> World<'_> {
        World { image, token_key: None, now_ms: 0, random: &|| 7 }
    }

    #[test]
    fn the_client_says_what_rfc_7677_says() {
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let login = Login::new(Sha256, "user", false, &nonce[..20]);
        let (last, answer) = login
            .last(format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096").as_bytes(), "pencil")
            .expect("the challenge is valid");
        assert_eq!(last, format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=").as_bytes());
        assert_eq!(answer, b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    }

    #[test]
    fn a_stranger_is_answered_as_a_wrong_password_is() {
        let image = with_user("right");
        let tried = |name, password| {
            let login = Login::new(Sha256, name, false, "nonce");
            let challenge = Challenge::new(Sha256, &login.first(), &world(&image)).expect("the client-first message is valid");
            let (last, answer) = login.last(&challenge.message(), password).expect("the challenge is valid");
            let judged = challenge.judge(&last, &world(&image));
            (challenge.message, judged.map(|(said, who)| (said == answer, who.user)).map_err(|failure| failure.message))
        };
        assert_eq!(tried("a,b", "right").1, Ok((true, "a,b".to_owned())));
        let (wrong, stranger) = (tried("a,b", "wrong"), tried("nobody", "right"));
        assert_eq!((wrong.0.len(), &wrong.1), (stranger.0.len(), &stranger.1));
        assert!(stranger.1.is_err() && stranger == tried("nobody", "again") && stranger != tried("other", "right"));
    }

    #[test]
    fn a_password_that_changes_in_the_midst_is_of_no_use() {
        let login = Login::new(Sha256, "a,b", false, "nonce");
        let challenge = Challenge::new(Sha256, &login.first(), &world(&with_user("old"))).expect("the client-first message is valid");
        let (last, _) = login.last(&challenge.message(), "old").expect("the challenge is valid");
        assert!(challenge.judge(&last, &world(&with_user("old"))).is_ok());
        assert!(challenge.judge(&last, &world(&with_user("new"))).is_err());
    }
}
