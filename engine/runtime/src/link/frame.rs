//! The inter-node frame format: a header that identifies the sender, followed by one message.
//!
//! | bytes | header field |
//! |---|---|
//! | 3 | "CLN" |
//! | 1 | the format number, [`FORMAT`] |
//! | 2 | the [`Version`] in which the body is encoded |
//! | 4 | length of the body |
//! | 4 | CRC-32C of the body; without a body, the sender's [`VersionOffer`] |
//! | 40 | the [`Sender`] |
//! | 4 | CRC-32C of the preceding header bytes |
//!
//! The header is the same in all versions. A frame without a body is a *keep-alive*. It always has version 1, so that any
//! two builds can exchange their offers.
//!
//! Invariant: a receiver allocates memory for the body only after validating the header and its sender, so an unknown
//! peer costs at most one header.

use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;
use wire::protocol::Uuid;
use wire::record::crc;

use super::field::{Decoder, Encoder, Field, fields};
use crate::version::{FORMAT, Version, VersionOffer};

/// Size of a frame header in bytes.
pub const HEADER_BYTES: usize = 58;

const MAGIC: [u8; 3] = *b"CLN";
/// The first four bytes of a frame.
const SIGNATURE: u32 = u32::from_le_bytes([MAGIC[0], MAGIC[1], MAGIC[2], FORMAT as u8]);
/// The value of the field that [`Version::NEXT`] puts before every message.
#[cfg(feature = "sim")]
const NEXT_FIELD: u32 = u32::from_le_bytes(*b"NEXT");

/// Identifies the process that sent a frame.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sender {
    /// The sender's cluster id, or zero if it has not joined a cluster yet.
    pub cluster_id: Uuid,
    /// An epoch that changes with each forced recovery of the sender's cluster; 0 if there has been none. In a forced
    /// recovery, an operator makes one voter of the metadata quorum continue without the others.
    pub cluster_epoch: u32,
    /// The sender's node id.
    pub node_id: i32,
    /// Identifies one run of the sender's process. Changes at every restart.
    pub incarnation: Uuid,
}
fields!(Sender { cluster_id, cluster_epoch, node_id, incarnation });

/// An invalid inter-node frame. The connection must be closed, because the start of the next frame is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FrameError {
    /// The magic number is wrong, so the peer uses a different protocol.
    #[error("the peer is not a Corelog node; Kafka clients must connect to a client listener, not the inter-node port")]
    BadMagic,
    /// The header is intact, but has another format number.
    #[error("the peer runs a build of Corelog with other formats; install the same build on every node")]
    OtherFormat,
    /// The body is encoded in a version that this build does not support.
    #[error(
        "the peer uses inter-node protocol version {0}, but this Corelog release supports versions {oldest} to {latest}",
        oldest = Version::OLDEST_RUNNING,
        latest = Version::MAX
    )]
    Version(u16),
    /// A checksum does not match: the frame was corrupted in transit or in memory.
    #[error("checksum mismatch in an inter-node frame: the data received from the other node is corrupt")]
    Corrupt,
    /// The frame body exceeds the receiver's size limit.
    #[error("an inter-node frame of {bytes} bytes exceeds the limit of {max_bytes} bytes")]
    TooLarge {
        /// Size of the frame body in bytes.
        bytes: usize,
        /// The receiver's size limit in bytes.
        max_bytes: usize,
    },
    /// The checksum is valid, but the body cannot be decoded.
    #[error("an inter-node frame contains a message that this version of Corelog cannot decode")]
    Malformed,
}

/// Encodes `message` as a frame, returned as a list of chunks. Returns `None` if `version` cannot represent the message.
pub fn encode(sender: &Sender, version: Version, message: &impl Field) -> Option<Vec<Bytes>> {
    let mut body = Encoder::new(version);
    #[cfg(feature = "sim")]
    body.put_since(Version::NEXT, &NEXT_FIELD);
    message.put(&mut body);
    let crc = body.crc();
    let mut chunks = body.finish()?;
    let length = u32::try_from(chunks.iter().map(Bytes::len).sum::<usize>())
        .expect("the length of a message must fit in 32 bits");
    assert!(length > 0, "only a keep-alive has an empty body");
    chunks.insert(0, header(sender, version, length, crc));
    Some(chunks)
}

/// Encodes a frame without a body, which carries `offer`.
pub fn keep_alive(sender: &Sender, offer: VersionOffer) -> Bytes {
    header(sender, Version::V1, 0, offer.to_bits())
}

fn header(sender: &Sender, version: Version, length: u32, crc_or_offer: u32) -> Bytes {
    let mut header = Encoder::new(Version::V1);
    ((SIGNATURE, u16::from(version.0)), ((length, crc_or_offer), *sender)).put(&mut header);
    let mut header = BytesMut::from(&header.finish().expect("every version has the header").concat()[..]);
    header.extend_from_slice(&crc::of(&header).to_le_bytes());
    assert_eq!(header.len(), HEADER_BYTES);
    header.freeze()
}

/// Checks that `start`, which may be incomplete or empty, can be the beginning of a frame.
pub(super) fn check_magic(start: &[u8]) -> Result<(), FrameError> {
    let matches = start.iter().zip(MAGIC).all(|(found, expected)| *found == expected);
    if matches { Ok(()) } else { Err(FrameError::BadMagic) }
}

/// A parsed frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The process that sent the frame.
    pub sender: Sender,
    /// Length of the frame body in bytes.
    pub body_bytes: usize,
    version: Version,
    crc_or_offer: u32,
}

impl Header {
    /// Parses and validates a frame header.
    ///
    /// # Errors
    /// Fails if the magic number, version or checksum is wrong, or if the body exceeds `max_bytes`.
    pub fn parse(bytes: &[u8; HEADER_BYTES], max_bytes: usize) -> Result<Header, FrameError> {
        let (checked, mut crc) = bytes.split_at(HEADER_BYTES - size_of::<u32>());
        let fields = Field::get(&mut Decoder::new(Bytes::copy_from_slice(checked), Version::V1));
        let ((signature, version), ((length, crc_or_offer), sender)): ((u32, u16), ((u32, u32), Sender)) =
            fields.expect("fixed-size header fields always decode");
        let body_bytes = length as usize;
        let is_supported = |known: &Version| u16::from(known.0) == version;
        // A keep-alive has version 1. So can the preamble of a peer that is too old, which is owed this node's offer.
        match Version::V1.through(Version::MAX).find(is_supported) {
            _ if !bytes.starts_with(&MAGIC) => Err(FrameError::BadMagic),
            _ if crc::of(checked) != crc.get_u32_le() => Err(FrameError::Corrupt),
            _ if signature != SIGNATURE => Err(FrameError::OtherFormat),
            None => Err(FrameError::Version(version)),
            _ if body_bytes > max_bytes => Err(FrameError::TooLarge { bytes: body_bytes, max_bytes }),
            Some(version) => Ok(Header { sender, body_bytes, version, crc_or_offer }),
        }
    }

    /// Returns the sender's offer, given that this is the first frame of a connection.
    ///
    /// # Errors
    /// Fails if the frame is not a keep-alive.
    pub fn offer(&self) -> Result<VersionOffer, FrameError> {
        if self.body_bytes == 0 { Ok(VersionOffer::from_bits(self.crc_or_offer)) } else { Err(FrameError::Malformed) }
    }

    /// Decodes the message in `body`. Byte fields of the message share the body's memory.
    ///
    /// # Errors
    /// Fails if the checksum is wrong or the body is not exactly one valid message.
    pub fn message<M: Field>(&self, body: Bytes) -> Result<M, FrameError> {
        assert_eq!(body.len(), self.body_bytes, "the body length must match the frame header");
        if crc::of(&body) != self.crc_or_offer {
            return Err(FrameError::Corrupt);
        }
        let mut body = Decoder::new(body, self.version);
        #[cfg(feature = "sim")]
        body.get_since::<u32>(Version::NEXT).filter(|it| [0, NEXT_FIELD].contains(it)).ok_or(FrameError::Malformed)?;
        M::get(&mut body).filter(|_| body.is_empty()).ok_or(FrameError::Malformed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Message = (Vec<Option<i64>>, Bytes);

    const SENDER: Sender =
        Sender { cluster_id: Uuid([1; 16]), cluster_epoch: 2, node_id: 3, incarnation: Uuid([4; 16]) };

    fn encode(sender: &Sender, message: &impl Field) -> Vec<Bytes> {
        super::encode(sender, Version::V1, message).expect("version 1 has the message")
    }

    fn decode<M: Field>(frame: &[u8], max_bytes: usize) -> Result<(Sender, M), FrameError> {
        let (header, body) = frame.split_first_chunk().expect("the frame must contain a header");
        let header = Header::parse(header, max_bytes)?;
        Ok((header.sender, header.message(Bytes::copy_from_slice(body))?))
    }

    #[test]
    fn round_trip_does_not_copy_large_byte_fields() {
        let message: Message = (vec![Some(-1), None], vec![7; 100_000].into());
        let chunks = encode(&SENDER, &message);
        assert!(chunks.iter().any(|chunk| chunk.as_ptr() == message.1.as_ptr()));
        assert_eq!(decode(&chunks.concat(), 1 << 20), Ok((SENDER, message)));
        let too_large = FrameError::TooLarge { bytes: 100_018, max_bytes: 1_000 };
        assert_eq!(decode::<Message>(&chunks.concat(), 1_000), Err(too_large));
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let frame = encode(&SENDER, &(vec![Some(5i64)], Bytes::from_static(b"abc"))).concat();
        for bit in 0..frame.len() * 8 {
            let mut flipped = frame.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let error = decode::<Message>(&flipped, 1 << 20).expect_err("a flipped bit must be detected");
            match bit / 8 {
                0..3 => assert_eq!(error, FrameError::BadMagic),
                _ => assert_eq!(error, FrameError::Corrupt),
            }
        }
    }

    #[test]
    fn rejects_a_version_that_is_newer_than_the_build() {
        let frame = super::encode(&SENDER, Version(200), &1u8).expect("every version has numbers").concat();
        assert_eq!(decode::<u8>(&frame, 1_000), Err(FrameError::Version(200)));
    }

    #[test]
    fn rejects_the_keep_alive_of_a_build_with_other_formats() {
        let frame = include_bytes!("../../../tests/fixtures/other-format/keep-alive");
        assert_eq!(check_magic(frame), Ok(()), "the peer must not be mistaken for a Kafka client");
        assert_eq!(Header::parse(frame, 0), Err(FrameError::OtherFormat));
    }

    #[test]
    fn the_next_version_encodes_a_message_differently() {
        let frame = super::encode(&SENDER, Version::NEXT, &7u8).expect("every version has numbers").concat();
        assert_eq!(frame[HEADER_BYTES..], *b"NEXT\x07");
        assert_eq!(decode(&frame, 1_000), Ok((SENDER, 7u8)));
    }

    #[test]
    fn header_matches_the_golden_file() {
        let offer = VersionOffer { min: Version(5), max: Version(7), finalized: Version(4) };
        let keep_alive = (keep_alive(&SENDER, offer).to_vec(), format!("keep-alive from {SENDER:?} with {offer:?}"));
        let message = (encode(&SENDER, &0x0102u16).concat(), format!("the number 0x0102 from {SENDER:?}"));
        crate::link::golden::check_bytes("frame", Version::V1, &[keep_alive, message]);
    }

    #[test]
    fn rejects_bad_lengths_and_trailing_bytes() {
        let huge_length = encode(&SENDER, &u32::MAX).concat();
        assert_eq!(decode::<Vec<u64>>(&huge_length, 1_000), Err(FrameError::Malformed));
        assert_eq!(decode::<Bytes>(&huge_length, 1_000), Err(FrameError::Malformed));
        assert_eq!(decode::<u16>(&huge_length, 1_000), Err(FrameError::Malformed), "trailing bytes must be rejected");
    }
}
