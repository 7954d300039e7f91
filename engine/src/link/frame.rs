//! The inter-node frame format: a header that identifies the sender, followed by one message.
//!
//! | bytes | header field |
//! |---|---|
//! | 4 | "CLNK" |
//! | 2 | version |
//! | 4 | length of the body |
//! | 4 | CRC-32C of the body |
//! | 40 | the [`Sender`] |
//! | 4 | CRC-32C of the preceding header bytes |
//!
//! The magic number and version have the same position in all versions.
//!
//! Invariant: a receiver allocates memory for the body only after validating the header and its sender, so an unknown
//! peer costs at most one header.

use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;

use super::field::{Encoder, Field, fields};
use crate::protocol::Uuid;
use crate::record::crc;

/// Size of a frame header in bytes.
pub const HEADER_BYTES: usize = 58;
/// The frame format version. There has been only one so far.
pub const VERSION: u16 = 1;

const MAGIC: u32 = u32::from_le_bytes(*b"CLNK");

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
    /// The frame version is unsupported, probably because the peer runs a newer release.
    #[error("the peer uses inter-node frame format {0}, but this Corelog release supports only format {VERSION}")]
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

/// Encodes `message` as a frame, returned as a list of chunks.
pub fn encode(sender: &Sender, message: &impl Field) -> Vec<Bytes> {
    let mut body = Encoder::default();
    message.put(&mut body);
    let crc = body.crc();
    let mut chunks = body.finish();
    let length = u32::try_from(chunks.iter().map(Bytes::len).sum::<usize>())
        .expect("the length of a message must fit in 32 bits");
    let mut header = Encoder::default();
    ((MAGIC, VERSION), ((length, crc), *sender)).put(&mut header);
    let mut header = BytesMut::from(&header.finish().concat()[..]);
    header.extend_from_slice(&crc::of(&header).to_le_bytes());
    assert_eq!(header.len(), HEADER_BYTES);
    chunks.insert(0, header.freeze());
    chunks
}

/// A parsed frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The process that sent the frame.
    pub sender: Sender,
    /// Length of the frame body in bytes.
    pub body_bytes: usize,
    body_crc: u32,
}

impl Header {
    /// Parses and validates a frame header.
    ///
    /// # Errors
    /// Fails if the magic number, version or checksum is wrong, or if the body exceeds `max_bytes`.
    pub fn parse(bytes: &[u8; HEADER_BYTES], max_bytes: usize) -> Result<Header, FrameError> {
        let (checked, mut crc) = bytes.split_at(HEADER_BYTES - size_of::<u32>());
        let fields = Field::get(&mut Bytes::copy_from_slice(checked));
        let ((magic, version), ((length, body_crc), sender)): ((u32, u16), ((u32, u32), Sender)) =
            fields.expect("fixed-size header fields always decode");
        let body_bytes = length as usize;
        match () {
            () if magic != MAGIC => Err(FrameError::BadMagic),
            () if version != VERSION => Err(FrameError::Version(version)),
            () if crc::of(checked) != crc.get_u32_le() => Err(FrameError::Corrupt),
            () if body_bytes > max_bytes => Err(FrameError::TooLarge { bytes: body_bytes, max_bytes }),
            () => Ok(Header { sender, body_bytes, body_crc }),
        }
    }

    /// Decodes the message in `body`. Byte fields of the message share the body's memory.
    ///
    /// # Errors
    /// Fails if the checksum is wrong or the body is not exactly one valid message.
    pub fn message<M: Field>(&self, mut body: Bytes) -> Result<M, FrameError> {
        assert_eq!(body.len(), self.body_bytes, "the body length must match the frame header");
        if crc::of(&body) != self.body_crc {
            return Err(FrameError::Corrupt);
        }
        M::get(&mut body).filter(|_| body.is_empty()).ok_or(FrameError::Malformed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Message = (Vec<Option<i64>>, Bytes);

    const SENDER: Sender =
        Sender { cluster_id: Uuid([1; 16]), cluster_epoch: 2, node_id: 3, incarnation: Uuid([4; 16]) };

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
                0..4 => assert_eq!(error, FrameError::BadMagic),
                4..6 => assert!(matches!(error, FrameError::Version(_))),
                _ => assert_eq!(error, FrameError::Corrupt),
            }
        }
    }

    #[test]
    fn rejects_bad_lengths_and_trailing_bytes() {
        let huge_length = encode(&SENDER, &u32::MAX).concat();
        assert_eq!(decode::<Vec<u64>>(&huge_length, 1_000), Err(FrameError::Malformed));
        assert_eq!(decode::<Bytes>(&huge_length, 1_000), Err(FrameError::Malformed));
        assert_eq!(decode::<u16>(&huge_length, 1_000), Err(FrameError::Malformed), "trailing bytes must be rejected");
    }
}
