//! Decodes Java's JKS format, version 2.
//!
//! A file is the magic number, the version, a count of entries, the entries, and a SHA-1 hash of the password and all
//! preceding bytes. An entry is a tag, an alias and a date, followed by either a trusted certificate or an encrypted
//! key with its chain. Numbers are big-endian.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA1_OUTPUT_LEN, digest};
use rustls::pki_types::CertificateDer;

use super::DecodeError::{self, Malformed, WrongPassword};
use super::encryption::utf16;
use super::{Entries, StoredKey};

pub(super) const MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];
const VERSION: usize = 2;
const KEY_ENTRY: usize = 1;
const TRUSTED_ENTRY: usize = 2;
/// The text that the format puts between the password and the contents in the hash.
const HASH_SEPARATOR: &[u8] = b"Mighty Aphrodite";

/// Returns the entries of a JKS file. As in Java, the hash is verified only if there is a password.
pub(super) fn decode(bytes: &[u8], password: Option<&str>) -> Result<Entries, DecodeError> {
    let (contents, hash) = bytes.split_last_chunk::<SHA1_OUTPUT_LEN>().ok_or(Malformed)?;
    let is_wrong = |password: &str| {
        let hashed = [&utf16(password)[..], HASH_SEPARATOR, contents].concat();
        digest(&SHA1_FOR_LEGACY_USE_ONLY, &hashed).as_ref() != hash
    };
    if password.is_some_and(is_wrong) {
        return Err(WrongPassword);
    }
    let (mut reader, mut entries) = (Reader(contents), Entries::default());
    if reader.take(MAGIC.len())? != MAGIC || reader.number(4)? != VERSION {
        return Err(Malformed);
    }
    for _ in 0..reader.number(4)? {
        let (tag, _alias, _date) = (reader.number(4)?, reader.prefixed(2)?, reader.take(8)?);
        let certificates = match tag {
            KEY_ENTRY => {
                entries.keys.push(StoredKey::Encrypted(reader.prefixed(4)?.to_vec()));
                reader.number(4)?
            }
            TRUSTED_ENTRY => 1,
            _ => return Err(Malformed),
        };
        for index in 0..certificates {
            let (_type, certificate) = (reader.prefixed(2)?, CertificateDer::from(reader.prefixed(4)?.to_vec()));
            entries.trusted.extend((index == 0).then(|| certificate.clone()));
            entries.certificates.push(certificate);
        }
    }
    Ok(entries)
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, bytes: usize) -> Result<&'a [u8], DecodeError> {
        self.0.split_off(..bytes).ok_or(Malformed)
    }

    /// Reads an unsigned number of `width` bytes.
    fn number(&mut self, width: usize) -> Result<usize, DecodeError> {
        Ok(self.take(width)?.iter().fold(0, |number, byte| (number << 8) | usize::from(*byte)))
    }

    /// Reads a length of `width` bytes, and then that many bytes.
    fn prefixed(&mut self, width: usize) -> Result<&'a [u8], DecodeError> {
        let length = self.number(width)?;
        self.take(length)
    }
}
