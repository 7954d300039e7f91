//! Password-based decryption of private keys and PKCS#12 safes.
//!
//! The supported schemes are the defaults of OpenSSL and Java: PBES2 (RFC 8018), the older schemes of PKCS#12 (RFC
//! 7292, appendix C), and that of JKS. Several are weak, but refusing to read them would protect no file. Corelog
//! encrypts only the files for browsers, whose password is public.

use aws_lc_rs::digest::{self, SHA1_FOR_LEGACY_USE_ONLY as SHA1, SHA1_OUTPUT_LEN};
use aws_lc_rs::hmac;
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt, BlockModeEncrypt, KeyInit, KeyIvInit};
use pkcs8::der::{AnyRef, Decode, Reader, SliceReader};
use pkcs8::pkcs5::pbes2::{self, Kdf};
use pkcs8::{ObjectIdentifier as Oid, PrivateKeyInfoRef};
use rustls::pki_types::PrivateKeyDer;

use super::DecodeError::{self, Malformed, TooCostly, UnsupportedAlgorithm, WrongPassword};

pub(super) const PBE_SHA1_3DES: Oid = Oid::new_unwrap("1.2.840.113549.1.12.1.3");
const PBE_SHA1_RC2_128: Oid = Oid::new_unwrap("1.2.840.113549.1.12.1.5");
const PBE_SHA1_RC2_40: Oid = Oid::new_unwrap("1.2.840.113549.1.12.1.6");
const JKS_KEY_PROTECTOR: Oid = Oid::new_unwrap("1.3.6.1.4.1.42.2.17.1.1");
pub(super) const SHA1_OID: Oid = Oid::new_unwrap("1.3.14.3.2.26");

/// The hash functions of a PKCS#12 MAC.
const MAC_ALGORITHMS: [(Oid, &hmac::Algorithm); 4] = [
    (SHA1_OID, &hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY),
    (Oid::new_unwrap("2.16.840.1.101.3.4.2.1"), &hmac::HMAC_SHA256),
    (Oid::new_unwrap("2.16.840.1.101.3.4.2.2"), &hmac::HMAC_SHA384),
    (Oid::new_unwrap("2.16.840.1.101.3.4.2.3"), &hmac::HMAC_SHA512),
];

/// Maximum number of iterations of a key derivation, which takes a few seconds. The count is stored with the encrypted
/// data, so a client that supplies a key could otherwise exhaust the CPU.
const MAX_ITERATIONS: u32 = 5_000_000;
/// Maximum number of scrypt blocks of 128 bytes (RFC 7914, section 5), which is 32 MiB.
const MAX_SCRYPT_BLOCKS: u128 = 1 << 18;

/// Decrypts an `EncryptedPrivateKeyInfo` (RFC 5958).
pub(super) fn decrypt_key(encrypted: &[u8], password: &str) -> Result<PrivateKeyDer<'static>, DecodeError> {
    let [algorithm, ciphertext] = elements(AnyRef::from_der(encrypted)?)?[..] else { return Err(Malformed) };
    let key = decrypt(algorithm, password, ciphertext.value())?;
    // About one in 256 wrong passwords yields valid padding.
    PrivateKeyInfoRef::from_der(&key).map_err(|_| WrongPassword)?;
    Ok(PrivateKeyDer::Pkcs8(key.into()))
}

/// Decrypts `ciphertext` with the scheme that the `AlgorithmIdentifier` in `algorithm` describes.
pub(super) fn decrypt(algorithm: AnyRef<'_>, password: &str, ciphertext: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let algorithm = elements(algorithm)?;
    let parameters = || algorithm.get(1).copied().ok_or(Malformed);
    match algorithm.first().ok_or(Malformed)?.decode_as::<Oid>()? {
        pbes2::PBES2_OID => decrypt_pbes2(parameters()?, password, ciphertext),
        PBE_SHA1_3DES => decrypt_pkcs12::<des::TdesEde3>(24, parameters()?, password, ciphertext),
        PBE_SHA1_RC2_128 => decrypt_pkcs12::<rc2::Rc2>(16, parameters()?, password, ciphertext),
        PBE_SHA1_RC2_40 => decrypt_pkcs12::<rc2::Rc2>(5, parameters()?, password, ciphertext),
        JKS_KEY_PROTECTOR => decrypt_jks(password, ciphertext),
        _ => Err(UnsupportedAlgorithm),
    }
}

fn decrypt_pbes2(parameters: AnyRef<'_>, password: &str, ciphertext: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let parameters = pbes2::Parameters::try_from(parameters).map_err(|_| UnsupportedAlgorithm)?;
    let has_acceptable_cost = match &parameters.kdf {
        Kdf::Pbkdf2(kdf) => kdf.iteration_count <= MAX_ITERATIONS,
        Kdf::Scrypt(kdf) => {
            u128::from(kdf.cost_parameter) * u128::from(kdf.block_size) * u128::from(kdf.parallelization)
                <= MAX_SCRYPT_BLOCKS
        }
        _ => false,
    };
    if !has_acceptable_cost {
        return Err(TooCostly);
    }
    parameters.decrypt(password, ciphertext).map_err(|_| WrongPassword)
}

/// Decrypts with the block cipher `C` in CBC mode. The key and the 8-byte IV are derived with SHA-1.
fn decrypt_pkcs12<C: BlockCipherDecrypt + KeyInit>(
    key_bytes: usize,
    parameters: AnyRef<'_>,
    password: &str,
    ciphertext: &[u8],
) -> Result<Vec<u8>, DecodeError> {
    let [salt, iterations] = elements(parameters)?[..] else { return Err(Malformed) };
    let kdf = Pkcs12Kdf::new(&SHA1, password, salt.value(), iterations.decode_as()?)?;
    let (key, iv) = (kdf.derive(Purpose::Key, key_bytes), kdf.derive(Purpose::Iv, 8));
    let cipher = cbc::Decryptor::<C>::new_from_slices(&key, &iv).expect("the key and the IV fit the cipher");
    Ok(cipher.decrypt_padded::<Pkcs7>(&mut ciphertext.to_vec()).map_err(|_| WrongPassword)?.to_vec())
}

/// Decrypts a JKS key: a salt, the key XORed with a key stream, and a hash of the password and the key. Each block of
/// the stream is the hash of the password and the previous block, beginning with the salt.
fn decrypt_jks(password: &str, ciphertext: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let (salt, rest) = ciphertext.split_first_chunk::<SHA1_OUTPUT_LEN>().ok_or(Malformed)?;
    let (masked, expected) = rest.split_last_chunk::<SHA1_OUTPUT_LEN>().ok_or(Malformed)?;
    let hash = |bytes: &[u8]| digest::digest(&SHA1, &[&utf16(password)[..], bytes].concat()).as_ref().to_vec();
    let stream = std::iter::successors(Some(hash(salt)), |block| Some(hash(block))).flatten();
    let key: Vec<u8> = masked.iter().zip(stream).map(|(byte, mask)| byte ^ mask).collect();
    if hash(&key) == expected { Ok(key) } else { Err(WrongPassword) }
}

/// Verifies the `MacData` of a PKCS#12 file over `contents`.
pub(super) fn verify_mac(mac: AnyRef<'_>, password: &str, contents: &[u8]) -> Result<(), DecodeError> {
    let [digest_info, salt, ref iterations @ ..] = elements(mac)?[..] else { return Err(Malformed) };
    let [algorithm, expected] = elements(digest_info)?[..] else { return Err(Malformed) };
    let oid: Oid = elements(algorithm)?.first().ok_or(Malformed)?.decode_as()?;
    let (_, algorithm) = MAC_ALGORITHMS.into_iter().find(|(known, _)| *known == oid).ok_or(UnsupportedAlgorithm)?;
    let (hash, iterations) = (algorithm.digest_algorithm(), iterations.first().map_or(Ok(1), |it| it.decode_as())?);
    let key = Pkcs12Kdf::new(hash, password, salt.value(), iterations)?.derive(Purpose::Mac, hash.output_len());
    hmac::verify(&hmac::Key::new(*algorithm, &key), contents, expected.value()).map_err(|_| WrongPassword)
}

/// The number of iterations in the files that Corelog writes, as in those of OpenSSL.
pub(super) const ITERATIONS: u32 = 2048;

fn writing_kdf(password: &str, salt: &[u8]) -> Pkcs12Kdf {
    Pkcs12Kdf::new(&SHA1, password, salt, ITERATIONS).expect("the iterations are within the limit")
}

/// Encrypts `plaintext` with the scheme [`PBE_SHA1_3DES`].
pub(super) fn encrypt_3des(password: &str, salt: &[u8], plaintext: &[u8]) -> Vec<u8> {
    let kdf = writing_kdf(password, salt);
    let key = kdf.derive(Purpose::Key, 24);
    let cipher = cbc::Encryptor::<des::TdesEde3>::new_from_slices(&key, &kdf.derive(Purpose::Iv, 8));
    let mut buffer = [plaintext, &[0; 8]].concat();
    let padded =
        cipher.expect("the key and the IV fit the cipher").encrypt_padded::<Pkcs7>(&mut buffer, plaintext.len());
    padded.expect("the buffer has space for the padding").to_vec()
}

/// Returns the MAC of a PKCS#12 file over `contents`, with SHA-1.
pub(super) fn sign_sha1(password: &str, salt: &[u8], contents: &[u8]) -> Vec<u8> {
    let key = writing_kdf(password, salt).derive(Purpose::Mac, SHA1_OUTPUT_LEN);
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &key), contents).as_ref().to_vec()
}

/// The key derivation function of PKCS#12 (RFC 7292, appendix B.2).
struct Pkcs12Kdf {
    hash: &'static digest::Algorithm,
    /// The salt and then the password, each repeated to fill whole blocks of the hash function.
    input: Vec<u8>,
    iterations: u32,
}

#[derive(Clone, Copy)]
enum Purpose {
    Key = 1,
    Iv = 2,
    Mac = 3,
}

impl Pkcs12Kdf {
    fn new(
        hash: &'static digest::Algorithm,
        password: &str,
        salt: &[u8],
        iterations: u32,
    ) -> Result<Pkcs12Kdf, DecodeError> {
        if iterations > MAX_ITERATIONS {
            return Err(TooCostly);
        }
        let mut input = Vec::new();
        for part in [salt, &utf16(&format!("{password}\0"))] {
            input.extend(part.iter().cycle().take(part.len().next_multiple_of(hash.block_len())));
        }
        Ok(Pkcs12Kdf { hash, input, iterations })
    }

    /// Derives `bytes` bytes. Each round hashes a block of the purpose's number and the input, and then iterates the
    /// hash. Before the next round, the result plus one is added to every block of the input, as big-endian numbers.
    fn derive(&self, purpose: Purpose, bytes: usize) -> Vec<u8> {
        let block_bytes = self.hash.block_len();
        let (mut message, mut output) = ([&vec![purpose as u8; block_bytes][..], &self.input].concat(), Vec::new());
        while output.len() < bytes {
            let first = digest::digest(self.hash, &message);
            let result = (1..self.iterations).fold(first, |result, _| digest::digest(self.hash, result.as_ref()));
            let result = result.as_ref();
            output.extend_from_slice(result);
            for block in message[block_bytes..].chunks_mut(block_bytes) {
                let mut carry = 1;
                for (index, byte) in block.iter_mut().enumerate().rev() {
                    let sum = u16::from(*byte) + u16::from(result[index % result.len()]) + carry;
                    (*byte, carry) = (sum as u8, sum >> 8);
                }
            }
        }
        output.truncate(bytes);
        output
    }
}

/// Encodes a password as big-endian UTF-16.
pub(super) fn utf16(password: &str) -> Vec<u8> {
    password.encode_utf16().flat_map(u16::to_be_bytes).collect()
}

/// Returns the elements of an ASN.1 sequence or set.
pub(super) fn elements(sequence: AnyRef<'_>) -> Result<Vec<AnyRef<'_>>, DecodeError> {
    let (mut reader, mut elements) = (SliceReader::new(sequence.value())?, Vec::new());
    while !reader.is_finished() {
        elements.push(reader.decode()?);
    }
    Ok(elements)
}
