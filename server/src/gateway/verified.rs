//! Remembers the passwords and tokens that have been verified, because the clients of the schema registry send theirs
//! with every request (schema registry G16).
//!
//! Invariant: only a keyed hash of a secret is kept. The caller must still check that the grant is valid.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use aws_lc_rs::hmac;

use super::login::Grant;
use crate::admin::connection::random_bytes;

/// How long a verification counts.
const LIFETIME: Duration = Duration::from_mins(1);
const MAX_ENTRIES: usize = 2048;

type Entries = BTreeMap<(IpAddr, Vec<u8>), (Arc<Grant>, Instant)>;

/// The recent logins with an Authorization header.
#[derive(Default)]
pub(crate) struct VerifiedSecrets {
    key: OnceLock<hmac::Key>,
    /// By the address of the caller and the hash of the header, the grant and the time at which the entry ends.
    entries: Mutex<Entries>,
}

impl VerifiedSecrets {
    /// Returns the grant that `header` has got from `address`, unless that was too long ago.
    pub(crate) fn find(&self, address: IpAddr, header: &str, now: Instant) -> Option<Arc<Grant>> {
        let key = (address, self.hash(header));
        self.entries().get(&key).filter(|(_, end)| now < *end).map(|(grant, _)| grant.clone())
    }

    pub(crate) fn insert(&self, address: IpAddr, header: &str, grant: Arc<Grant>, now: Instant) {
        let key = (address, self.hash(header));
        let mut entries = self.entries();
        if entries.len() >= MAX_ENTRIES {
            // The hashes make the order random.
            entries.retain(|(_, hash), (_, end)| now < *end && hash[0] % 4 != key.1[0] % 4);
        }
        entries.insert(key, (grant, now + LIFETIME));
    }

    pub(crate) fn remove_expired(&self, now: Instant) {
        self.entries().retain(|_, (_, end)| now < *end);
    }

    fn hash(&self, header: &str) -> Vec<u8> {
        let key = self.key.get_or_init(|| {
            hmac::Key::new(
                hmac::HMAC_SHA256,
                &random_bytes::<32>().expect("the system's random number generator works"),
            )
        });
        hmac::sign(key, header.as_bytes()).as_ref().to_vec()
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("the lock of the verified secrets is not poisoned")
    }
}
