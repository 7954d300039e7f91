//! SCRAM (RFC 5802, 7677) as Kafka has it: no channel binding, passwords as they are, and delegation tokens by `tokenauth=true`.
//!
//! The invariant: up to the end a user that there is not is answered as one with a wrong password is, with the same work. A proof is
//! judged by the credential of that moment, not by that of the challenge.

use std::num::NonZeroU32;

use aws_lc_rs::pbkdf2;
use base64::prelude::{BASE64_STANDARD, Engine};
use engine::controller::scram::{MIN_ITERATIONS, SaltedPassword};
use engine::metadata::scram::{ScramCredential, ScramMechanism};

use super::{Failure, Identity, Mechanism, World, are_same, gs2, unescaped};
use crate::security::principal::user_of;

/// The longest message, in bytes: the first one is kept until the second comes.
const MESSAGE_BYTES: usize = 4 << 10;
/// What a client's GS2 header is when it acts as itself.
const HEADER: &str = "n,,";

/// The server's side, after its first message.
pub struct Challenge {
    mechanism: ScramMechanism,
    name: String,
    is_token: bool,
    header: String,
    /// The client's first message without its header.
    first: String,
    nonce: String,
    message: String,
}

impl Challenge {
    pub(super) fn new(mechanism: ScramMechanism, first: &[u8], world: &World<'_>) -> Result<Challenge, Failure> {
        let malformed = || Failure::invalid(Mechanism::Scram(mechanism), "its first message is malformed");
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

    /// The server's final message, and who the client is.
    pub(super) fn judge(&self, last: &[u8], world: &World<'_>) -> Result<(Vec<u8>, Identity), Failure> {
        let (credential, identity) = self.credential(world);
        let user = identity.as_ref().ok().map(|identity| identity.user.clone());
        let refused =
            |reason| Failure { user: user.clone(), ..Failure::invalid(Mechanism::Scram(self.mechanism), reason) };
        let (signed, proof) =
            self.parse_last(last).ok_or_else(|| refused("its final message is malformed, or of another exchange"))?;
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

    /// What the proof is over, and the proof.
    fn parse_last<'m>(&self, last: &'m [u8]) -> Option<(&'m str, Vec<u8>)> {
        let (signed, proof) = text(last)?.rsplit_once(",p=")?;
        let mut attributes = signed.split(',');
        let header = BASE64_STANDARD.decode(attributes.next()?.strip_prefix("c=")?).ok()?;
        let is_own = header == self.header.as_bytes() && attributes.next()?.strip_prefix("r=")? == self.nonce;
        Some((signed, BASE64_STANDARD.decode(proof).ok().filter(|_| is_own)?))
    }

    /// The name's credential and who has it; or one that no proof fits, the same each time, and why there is none.
    fn credential(&self, world: &World<'_>) -> (ScramCredential, Result<Identity, &'static str>) {
        let seed = [&[u8::from(self.is_token)], self.name.as_bytes()].concat();
        let secret = self.mechanism.hmac(&world.image.scram_secret.0, &seed);
        let bits = u128::from_be_bytes(*secret.first_chunk().expect("a hash is longer"));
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

/// The name, the nonce, and whether the name is a token's. Extensions that are not known are passed over, as Kafka does.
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

/// The form of the salts and nonces that Java's clients make, so that a salt that is made up looks like most that are real.
fn base36(mut bits: u128) -> String {
    let digit = |_| {
        let digit = char::from_digit((bits % 36) as u32, 36).expect("it is below the radix");
        bits /= 36;
        digit
    };
    (0..25).map(digit).collect()
}

fn random_text(random: &dyn Fn() -> u64) -> String {
    base36(u128::from(random()) << 64 | u128::from(random()))
}

/// A password under a new salt. It takes milliseconds.
pub fn salted(mechanism: ScramMechanism, password: &str, random: &dyn Fn() -> u64) -> SaltedPassword {
    let salt = random_text(random).into_bytes();
    let rounds = NonZeroU32::new(MIN_ITERATIONS.unsigned_abs()).expect("there are some");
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

/// The client's side, for `corelog cluster`.
pub struct Login {
    mechanism: ScramMechanism,
    nonce: String,
    first: String,
}

impl Login {
    /// As a user, or with the id of a delegation token. Nobody must foretell the nonce.
    pub fn new(mechanism: ScramMechanism, name: &str, is_token: bool, nonce: &str) -> Login {
        let (name, extension) =
            (name.replace('=', "=3D").replace(',', "=2C"), if is_token { ",tokenauth=true" } else { "" });
        Login { mechanism, nonce: nonce.to_owned(), first: format!("n={name},r={nonce}{extension}") }
    }

    /// Its first message.
    pub fn first(&self) -> Vec<u8> {
        format!("{HEADER}{}", self.first).into()
    }

    /// Its final message, and the answer of a server that knows the password; `None` if the challenge is none.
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
            .expect("a challenge");
        assert_eq!(last, format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=").as_bytes());
        assert_eq!(answer, b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    }

    #[test]
    fn a_stranger_is_answered_as_a_wrong_password_is() {
        let image = with_user("right");
        let tried = |name, password| {
            let login = Login::new(Sha256, name, false, "nonce");
            let challenge = Challenge::new(Sha256, &login.first(), &world(&image)).expect("it is well formed");
            let (last, answer) = login.last(&challenge.message(), password).expect("a challenge");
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
        let challenge = Challenge::new(Sha256, &login.first(), &world(&with_user("old"))).expect("it is well formed");
        let (last, _) = login.last(&challenge.message(), "old").expect("a challenge");
        assert!(challenge.judge(&last, &world(&with_user("old"))).is_ok());
        assert!(challenge.judge(&last, &world(&with_user("new"))).is_err());
    }
}
