//! Reads one public key of a JWKS (RFC 7517, RFC 7518 and RFC 8037), and verifies signatures with it.
//!
//! Providers deviate from the encoding of RFC 7518, and Kafka accepts that. So a number may have leading zeros or omit
//! them, and its Base64 may have either alphabet, padding and line breaks.
//!
//! Invariant: only asymmetric keys are read, so a token is never accepted with an HMAC or `none` algorithm.

use aws_lc_rs::signature::{
    self, EcdsaVerificationAlgorithm, ParsedPublicKey, RsaParameters, RsaPublicKeyComponents, VerificationAlgorithm,
};
use base64::alphabet::URL_SAFE;
use base64::engine::general_purpose::NO_PAD;
use base64::engine::{Engine, GeneralPurpose};
use serde_json::Value;

const RSA_ALGORITHMS: [(&str, &RsaParameters); 6] = [
    ("RS256", &signature::RSA_PKCS1_2048_8192_SHA256),
    ("RS384", &signature::RSA_PKCS1_2048_8192_SHA384),
    ("RS512", &signature::RSA_PKCS1_2048_8192_SHA512),
    ("PS256", &signature::RSA_PSS_2048_8192_SHA256),
    ("PS384", &signature::RSA_PSS_2048_8192_SHA384),
    ("PS512", &signature::RSA_PSS_2048_8192_SHA512),
];
/// The sizes of an RSA modulus that [`RSA_ALGORITHMS`] accept, in bytes.
const RSA_MODULUS_BYTES: std::ops::RangeInclusive<usize> = 256..=1024;
/// The name of each curve, the bytes of a coordinate, and its algorithm.
const CURVES: [(&str, usize, &str, &EcdsaVerificationAlgorithm); 3] = [
    ("P-256", 32, "ES256", &signature::ECDSA_P256_SHA256_FIXED),
    ("P-384", 48, "ES384", &signature::ECDSA_P384_SHA384_FIXED),
    ("P-521", 66, "ES512", &signature::ECDSA_P521_SHA512_FIXED),
];
/// The first byte of a point that has both coordinates (SEC 1, section 2.3.3).
const UNCOMPRESSED_POINT: u8 = 4;
const ED25519_KEY_BYTES: usize = 32;
const BASE64: GeneralPurpose = GeneralPurpose::new(&URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));
const MALFORMED: &str = "a part of the public key is missing or invalid";

/// A key that verifies the signatures of tokens.
pub(super) struct Key {
    /// The member `kid`.
    pub id: Option<String>,
    /// The key for each algorithm that it permits, by the algorithm's name. Never empty.
    verifiers: Vec<(&'static str, ParsedPublicKey)>,
}

impl Key {
    /// # Errors
    /// The reason why the key cannot verify tokens.
    pub(super) fn parse(jwk: &Value) -> Result<Key, &'static str> {
        if jwk["use"].as_str().is_some_and(|purpose| purpose != "sig") {
            return Err("its use is not sig");
        }
        let kind = jwk["kty"].as_str().unwrap_or_default();
        let mut verifiers = match kind {
            "RSA" => rsa_verifiers(jwk)?,
            "EC" => vec![ec_verifier(jwk)?],
            "OKP" if jwk["crv"] == "Ed25519" => {
                let point = bytes(jwk, "x").filter(|point| point.len() == ED25519_KEY_BYTES).ok_or(MALFORMED)?;
                vec![("EdDSA", parse_point(&signature::ED25519, &point)?)]
            }
            _ => return Err("its type is not RSA, EC or OKP with the curve Ed25519"),
        };
        // The type of the key in place of an algorithm excludes none.
        if let Some(only) = jwk["alg"].as_str().filter(|only| *only != kind) {
            verifiers.retain(|(algorithm, _)| *algorithm == only);
        }
        if verifiers.is_empty() {
            return Err("its alg is not a signature algorithm for this type of key");
        }
        Ok(Key { id: jwk["kid"].as_str().map(str::to_owned), verifiers })
    }

    /// Returns `None` if the key does not permit `algorithm`.
    pub(super) fn verifier(&self, algorithm: &str) -> Option<&ParsedPublicKey> {
        self.verifiers.iter().find(|(name, _)| *name == algorithm).map(|(_, verifier)| verifier)
    }
}

/// Returns true if some type of key permits `algorithm`.
pub(super) fn is_supported(algorithm: &str) -> bool {
    let names = RSA_ALGORITHMS.map(|(name, _)| name).into_iter().chain(CURVES.map(|(_, _, name, _)| name));
    names.chain(["EdDSA"]).any(|name| name == algorithm)
}

fn rsa_verifiers(jwk: &Value) -> Result<Vec<(&'static str, ParsedPublicKey)>, &'static str> {
    let key = RsaPublicKeyComponents { n: number(jwk, "n")?, e: number(jwk, "e")? };
    if !RSA_MODULUS_BYTES.contains(&key.n.len()) {
        return Err("an RSA key must have 2,048 to 8,192 bits");
    }
    let verifier = |(name, parameters)| key.to_parsed_public_key(parameters).map(|it| (name, it)).or(Err(MALFORMED));
    RSA_ALGORITHMS.into_iter().map(verifier).collect()
}

fn ec_verifier(jwk: &Value) -> Result<(&'static str, ParsedPublicKey), &'static str> {
    let curve = CURVES.into_iter().find(|(curve, ..)| jwk["crv"] == *curve);
    let (_, size, name, algorithm) = curve.ok_or("its curve is not P-256, P-384 or P-521")?;
    let mut point = vec![UNCOMPRESSED_POINT];
    for coordinate in [number(jwk, "x")?, number(jwk, "y")?] {
        point.extend(std::iter::repeat_n(0, size.checked_sub(coordinate.len()).ok_or(MALFORMED)?));
        point.extend(coordinate);
    }
    Ok((name, parse_point(algorithm, &point)?))
}

fn parse_point(algorithm: &'static dyn VerificationAlgorithm, point: &[u8]) -> Result<ParsedPublicKey, &'static str> {
    ParsedPublicKey::new(algorithm, point).or(Err(MALFORMED))
}

/// Returns the member `name` as a big-endian number without leading zeros.
fn number(jwk: &Value, name: &str) -> Result<Vec<u8>, &'static str> {
    Ok(bytes(jwk, name).ok_or(MALFORMED)?.into_iter().skip_while(|byte| *byte == 0).collect())
}

fn bytes(jwk: &Value, name: &str) -> Option<Vec<u8>> {
    let text = jwk[name].as_str()?.replace(['=', ' ', '\r', '\n'], "");
    BASE64.decode(text.replace('+', "-").replace('/', "_")).ok()
}
