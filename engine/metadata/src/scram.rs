//! Stored SCRAM credentials (RFC 5802, KIP-554).
//!
//! Passwords are never stored. The admin client sends a salted password, from which two keys are derived that can
//! verify a login but not perform one. The SASL exchange is implemented elsewhere.

use std::collections::BTreeMap;
use std::fmt;

use engine_runtime::link::field::{fields, sent_as};
pub use engine_runtime::scram::ScramMechanism;

use crate::Map;

/// A user's stored credential for one SCRAM mechanism.
#[derive(Clone, PartialEq, Eq)]
pub struct ScramCredential {
    /// The salt used to hash the password.
    pub salt: Vec<u8>,
    /// The key that verifies a client's proof: H(HMAC(salted password, "Client Key")).
    pub stored_key: Vec<u8>,
    /// The key with which the broker proves its identity to the client: HMAC(salted password, "Server Key").
    pub server_key: Vec<u8>,
    /// The iteration count used to hash the password.
    pub iterations: i32,
}
fields!(ScramCredential { salt, stored_key, server_key, iterations });

impl fmt::Debug for ScramCredential {
    /// Omits the keys, which are secret.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ScramCredential").field("iterations", &self.iterations).finish_non_exhaustive()
    }
}

impl ScramCredential {
    /// Derives the stored key and the server key from a salted password.
    pub fn new(mechanism: ScramMechanism, salt: &[u8], salted_password: &[u8], iterations: i32) -> ScramCredential {
        let client_key = mechanism.hmac(salted_password, b"Client Key");
        ScramCredential {
            salt: salt.to_vec(),
            stored_key: mechanism.hash(&client_key),
            server_key: mechanism.hmac(salted_password, b"Server Key"),
            iterations,
        }
    }
}

/// All credentials: by user, then by mechanism.
pub type Credentials = Map<String, BTreeMap<ScramMechanism, ScramCredential>>;

/// Secret bytes that are omitted from `Debug` output.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);
sent_as!(Secret: Vec<u8>, |secret| secret.0.clone(), |bytes| Some(Secret(bytes)));

impl fmt::Debug for Secret {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Secret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the key derivation against the example in RFC 7677.
    #[test]
    fn keys_match_rfc_7677() {
        let hex = |text: &str| -> Vec<u8> {
            (0..text.len())
                .step_by(2)
                .map(|at| u8::from_str_radix(&text[at..at + 2], 16).expect("the test vector is hexadecimal"))
                .collect()
        };
        // PBKDF2-HMAC-SHA-256("pencil", W22ZaJ0SNY7soEsUEjb6gQ==, 4096).
        let salted = hex("c4a49510323ab4f952cac1fa99441939e78ea74d6be81ddf7096e87513dc615d");
        let credential = ScramCredential::new(ScramMechanism::Sha256, b"salt", &salted, 4096);
        let stored_key = "586e5df283e6dceb5c3e791d8b8528ec191e664045ce971792e2e6b5bb13e2a6";
        let server_key = "c1f3cbc1c13a9d35a14c0990eed97629ea225863e566a4314ab99f3f00e5d9d5";
        assert_eq!((credential.stored_key, credential.server_key), (hex(stored_key), hex(server_key)));
        let longer = ScramCredential::new(ScramMechanism::Sha512, b"salt", &salted, 4096);
        assert_eq!((longer.stored_key.len(), longer.server_key.len()), (64, 64));
    }
}
