//! The hash functions of SCRAM (RFC 5802), which clients, brokers and the controller share.

use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256, Sha512};

use crate::link::field::variants;

/// The lowest accepted SCRAM iteration count. The highest is `MAX_ITERATIONS`.
pub const MIN_ITERATIONS: i32 = 4096;

/// A SCRAM mechanism. The discriminants are the codes of Kafka's `ScramMechanism`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(i8)]
pub enum ScramMechanism {
    /// SCRAM-SHA-256.
    Sha256 = 1,
    /// SCRAM-SHA-512.
    Sha512 = 2,
}
variants!(ScramMechanism { 1 => Sha256, 2 => Sha512 });

impl ScramMechanism {
    /// Returns the mechanism with this wire code, if any.
    pub fn from_code(code: i8) -> Option<ScramMechanism> {
        match code {
            1 => Some(ScramMechanism::Sha256),
            2 => Some(ScramMechanism::Sha512),
            _ => None,
        }
    }

    /// Returns the mechanism's wire code.
    pub fn code(self) -> i8 {
        self as i8
    }

    /// Computes the HMAC of `text` with the mechanism's hash function.
    pub fn hmac(self, key: &[u8], text: &[u8]) -> Vec<u8> {
        fn sum<M: Mac + KeyInit>(key: &[u8], text: &[u8]) -> Vec<u8> {
            let mut mac = M::new_from_slice(key).expect("HMAC takes keys of any length");
            mac.update(text);
            mac.finalize().into_bytes().to_vec()
        }
        match self {
            ScramMechanism::Sha256 => sum::<Hmac<Sha256>>(key, text),
            ScramMechanism::Sha512 => sum::<Hmac<Sha512>>(key, text),
        }
    }

    /// Hashes `text` with the mechanism's hash function.
    pub fn hash(self, text: &[u8]) -> Vec<u8> {
        match self {
            ScramMechanism::Sha256 => Sha256::digest(text).to_vec(),
            ScramMechanism::Sha512 => Sha512::digest(text).to_vec(),
        }
    }
}
