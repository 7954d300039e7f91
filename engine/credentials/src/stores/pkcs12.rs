//! Decodes and encodes PKCS#12 files (RFC 7292) in DER that are protected by a password.
//!
//! A file is a list of *safes* and a MAC over that list. A safe, which may be encrypted, is a list of *bags*, and a bag
//! holds one key or certificate. Keys stay encrypted here, because they may have their own password and a truststore
//! does not need them.

use aws_lc_rs::digest::{SHA256, digest};
use pkcs8::ObjectIdentifier as Oid;
use pkcs8::der::{AnyRef, Decode, Encode, Tag, TagNumber};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::DecodeError::{self, Malformed, UnsupportedAlgorithm, WrongPassword};
use super::encryption::{ITERATIONS, PBE_SHA1_3DES, SHA1_OID, decrypt, elements, encrypt_3des, sign_sha1, verify_mac};
use super::{Entries, StoredKey};

const DATA: Oid = Oid::new_unwrap("1.2.840.113549.1.7.1");
const ENCRYPTED_DATA: Oid = Oid::new_unwrap("1.2.840.113549.1.7.6");
const KEY_BAG: Oid = Oid::new_unwrap("1.2.840.113549.1.12.10.1.1");
const SHROUDED_KEY_BAG: Oid = Oid::new_unwrap("1.2.840.113549.1.12.10.1.2");
const CERTIFICATE_BAG: Oid = Oid::new_unwrap("1.2.840.113549.1.12.10.1.3");
const X509_CERTIFICATE: Oid = Oid::new_unwrap("1.2.840.113549.1.9.22.1");
/// The attribute that links a key to its own certificate.
const LOCAL_KEY_ID: Oid = Oid::new_unwrap("1.2.840.113549.1.9.21");
/// The attribute with which Java marks a trusted certificate.
const TRUSTED_KEY_USAGE: Oid = Oid::new_unwrap("2.16.840.1.113894.746875.1.1");

/// Returns the entries of a PKCS#12 file. As in Java, the MAC is verified only if there is a password. Without one,
/// safes are decrypted with the empty password.
pub(super) fn decode(bytes: &[u8], password: Option<&str>) -> Result<Entries, DecodeError> {
    let [_version, content_info, ref mac @ ..] = elements(AnyRef::from_der(bytes)?)?[..] else { return Err(Malformed) };
    let (DATA, safes) = typed_content(content_info)? else { return Err(UnsupportedAlgorithm) };
    if let (Some(password), [mac]) = (password, mac) {
        verify_mac(*mac, password, safes.value())?;
    }
    let mut entries = Entries::default();
    for safe in elements(AnyRef::from_der(safes.value())?)? {
        match typed_content(safe)? {
            (DATA, bags) => add_bags(AnyRef::from_der(bags.value())?, &mut entries)?,
            (ENCRYPTED_DATA, encrypted) => {
                let [_version, info, ..] = elements(encrypted)?[..] else { return Err(Malformed) };
                let [_type, algorithm, ciphertext] = elements(info)?[..] else { return Err(Malformed) };
                let bags = decrypt(algorithm, password.unwrap_or_default(), ciphertext.value())?;
                add_bags(AnyRef::from_der(&bags).map_err(|_| WrongPassword)?, &mut entries)?;
            }
            _ => return Err(UnsupportedAlgorithm),
        }
    }
    // OpenSSL does not mark certificates as trusted, but a file of only certificates has no other purpose.
    if entries.keys.is_empty() && entries.trusted.is_empty() {
        entries.trusted = entries.certificates.clone();
    }
    Ok(entries)
}

fn add_bags(bags: AnyRef<'_>, entries: &mut Entries) -> Result<(), DecodeError> {
    for bag in elements(bags)? {
        match typed_content(bag)? {
            (KEY_BAG, key) => entries.keys.push(StoredKey::Plain(PrivateKeyDer::Pkcs8(key.to_der()?.into()))),
            (SHROUDED_KEY_BAG, key) => entries.keys.push(StoredKey::Encrypted(key.to_der()?)),
            (CERTIFICATE_BAG, content) => {
                let certificate = CertificateDer::from(typed_content(content)?.1.value().to_vec());
                if attributes(bag)?.iter().any(|it| [TRUSTED_KEY_USAGE, LOCAL_KEY_ID].contains(it)) {
                    entries.trusted.push(certificate.clone());
                }
                entries.certificates.push(certificate);
            }
            // Secret keys and revocation lists.
            _ => {}
        }
    }
    Ok(())
}

/// Returns the types of a bag's attributes.
fn attributes(bag: AnyRef<'_>) -> Result<Vec<Oid>, DecodeError> {
    let [_type, _content, attributes] = elements(bag)?[..] else { return Ok(Vec::new()) };
    elements(attributes)?.into_iter().map(|it| Ok(elements(it)?.first().ok_or(Malformed)?.decode_as()?)).collect()
}

/// Decodes a sequence that begins with a type and an explicitly tagged value of that type.
fn typed_content(sequence: AnyRef<'_>) -> Result<(Oid, AnyRef<'_>), DecodeError> {
    let [kind, tagged, ..] = elements(sequence)?[..] else { return Err(Malformed) };
    Ok((kind.decode_as()?, AnyRef::from_der(tagged.value())?))
}

/// Returns a PKCS#12 file with a PKCS#8 `key` and its `certificate`, both in DER.
///
/// The file uses 3DES and SHA-1, which all browsers and operating systems import. `password` does not protect it well.
pub fn encode(key: &[u8], certificate: &[u8], password: &str) -> Vec<u8> {
    fn der(value: impl Encode) -> Vec<u8> {
        value.to_der().expect("a key and a certificate are within the size limit of DER")
    }
    let tagged = |tag, content: &[u8]| der(AnyRef::new(tag, content).expect("the content is within the size limit"));
    let sequence = |parts: &[Vec<u8>]| tagged(Tag::Sequence, &parts.concat());
    let octets = |content: &[u8]| tagged(Tag::OctetString, content);
    let explicit = |content: &[u8]| tagged(Tag::ContextSpecific { constructed: true, number: TagNumber(0) }, content);
    let data = |content: &[u8]| sequence(&[der(DATA), explicit(&octets(content))]);

    // The certificate has a random serial number and key, so its hash is unique.
    let hash = digest(&SHA256, certificate);
    let (salt, key_id) = hash.as_ref().split_at(12);
    let attributes = tagged(Tag::Set, &sequence(&[der(LOCAL_KEY_ID), tagged(Tag::Set, &octets(key_id))]));
    let safe = |kind: Oid, content: Vec<u8>| {
        data(&sequence(&[sequence(&[der(kind), explicit(&content), attributes.clone()])]))
    };
    let scheme = sequence(&[der(PBE_SHA1_3DES), sequence(&[octets(salt), der(ITERATIONS)])]);
    let safes = sequence(&[
        safe(CERTIFICATE_BAG, sequence(&[der(X509_CERTIFICATE), explicit(&octets(certificate))])),
        safe(SHROUDED_KEY_BAG, sequence(&[scheme, octets(&encrypt_3des(password, salt, key))])),
    ]);
    let mac = sequence(&[sequence(&[der(SHA1_OID), der(AnyRef::NULL)]), octets(&sign_sha1(password, salt, &safes))]);
    sequence(&[der(3u8), data(&safes), sequence(&[mac, octets(salt), der(ITERATIONS)])])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::{Store, Stores};

    #[test]
    fn an_encoded_file_opens_only_with_its_password() {
        let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate is generated");
        let bytes = encode(&pair.signing_key.serialize_der(), pair.cert.der(), "right");
        let open = |password: &str| {
            let keys = Store { bytes: bytes.clone(), password: Some(password.to_owned()) };
            Stores { keys: Some(keys), ..Stores::default() }.certified_key()
        };
        assert_eq!(open("right").expect("the file is valid").cert, [pair.cert.der().clone()]);
        assert!(open("wrong").is_err());
    }
}
