//! A frame between nodes: who sends it, and one message.
//!
//! | bytes | |
//! |---|---|
//! | 4 | "CLNK" |
//! | 2 | version |
//! | 4 | length of the body |
//! | 4 | CRC-32C of the body |
//! | 40 | the [`Sender`] |
//! | 4 | CRC-32C of the header up to here |
//!
//! Magic and version stay where they are in every version. The invariant: a receiver takes memory for a body only after a header
//! that is whole, and has seen whose it is. So a stranger costs no more than a header.

use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;

use super::field::{Encoder, Field, fields};
use crate::protocol::Uuid;

/// Bytes of a header.
pub const HEADER_BYTES: usize = 58;
/// The only version so far.
pub const VERSION: u16 = 1;

const MAGIC: u32 = u32::from_le_bytes(*b"CLNK");

/// The process that a frame is from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sender {
    /// Its cluster; zero before it has one.
    pub cluster_id: Uuid,
    /// 0, and another one whenever an operator has had a voter go on alone.
    pub cluster_epoch: u32,
    /// Its node.
    pub node_id: i32,
    /// Another one at each start.
    pub incarnation: Uuid,
}
fields!(Sender { cluster_id, cluster_epoch, node_id, incarnation });

/// Why bytes are no frame. Their connection is closed: nobody knows where the next one begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FrameError {
    /// Another protocol.
    #[error("it is no node of Corelog; clients of Kafka have another port")]
    Foreign,
    /// A newer build.
    #[error("its frames have version {0}, and this version of Corelog knows {VERSION}")]
    Version(u16),
    /// The network, or somebody's memory, has changed it.
    #[error("a frame fails its checksum")]
    Damaged,
    /// More than the receiver takes.
    #[error("a frame has {bytes} bytes, and {most_bytes} are taken")]
    TooLarge {
        /// Of its body.
        bytes: usize,
        /// The bound.
        most_bytes: usize,
    },
    /// It is as it was sent, and no message.
    #[error("a frame holds no message that this version of Corelog knows")]
    Malformed,
}

/// The frame of a message, in pieces.
pub fn encode(sender: &Sender, message: &impl Field) -> Vec<Bytes> {
    let mut body = Encoder::default();
    message.put(&mut body);
    let mut chunks = body.finish();
    let length = u32::try_from(chunks.iter().map(Bytes::len).sum::<usize>()).expect("a message is far smaller");
    let crc = chunks.iter().fold(0, |crc, chunk| crc32c::crc32c_append(crc, chunk));
    let mut header = Encoder::default();
    ((MAGIC, VERSION), ((length, crc), *sender)).put(&mut header);
    let mut header = BytesMut::from(&header.finish().concat()[..]);
    header.extend_from_slice(&crc32c::crc32c(&header).to_le_bytes());
    assert_eq!(header.len(), HEADER_BYTES);
    chunks.insert(0, header.freeze());
    chunks
}

/// What stands before a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Whose it is.
    pub sender: Sender,
    /// How long it is.
    pub body_bytes: usize,
    body_crc: u32,
}

impl Header {
    /// Reads one, whose body may have `most_bytes`.
    ///
    /// # Errors
    /// Why it is none.
    pub fn parse(bytes: &[u8; HEADER_BYTES], most_bytes: usize) -> Result<Header, FrameError> {
        let (checked, mut crc) = bytes.split_at(HEADER_BYTES - size_of::<u32>());
        let fields = Field::get(&mut Bytes::copy_from_slice(checked));
        let ((magic, version), ((length, body_crc), sender)): ((u32, u16), ((u32, u32), Sender)) =
            fields.expect("any bytes of that length are these fields");
        let body_bytes = length as usize;
        match () {
            () if magic != MAGIC => Err(FrameError::Foreign),
            () if version != VERSION => Err(FrameError::Version(version)),
            () if crc32c::crc32c(checked) != crc.get_u32_le() => Err(FrameError::Damaged),
            () if body_bytes > most_bytes => Err(FrameError::TooLarge { bytes: body_bytes, most_bytes }),
            () => Ok(Header { sender, body_bytes, body_crc }),
        }
    }

    /// The message in the body that follows it. What that holds of bytes shares the body's memory.
    ///
    /// # Errors
    /// Why it is none.
    pub fn message<M: Field>(&self, mut body: Bytes) -> Result<M, FrameError> {
        assert_eq!(body.len(), self.body_bytes, "the body is the header's");
        if crc32c::crc32c(&body) != self.body_crc {
            return Err(FrameError::Damaged);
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

    fn decode<M: Field>(frame: &[u8], most_bytes: usize) -> Result<(Sender, M), FrameError> {
        let (header, body) = frame.split_first_chunk().expect("it has a header");
        let header = Header::parse(header, most_bytes)?;
        Ok((header.sender, header.message(Bytes::copy_from_slice(body))?))
    }

    #[test]
    fn a_message_comes_back_and_its_large_bytes_are_not_copied() {
        let message: Message = (vec![Some(-1), None], vec![7; 100_000].into());
        let chunks = encode(&SENDER, &message);
        assert!(chunks.iter().any(|chunk| chunk.as_ptr() == message.1.as_ptr()));
        assert_eq!(decode(&chunks.concat(), 1 << 20), Ok((SENDER, message)));
        let too_large = FrameError::TooLarge { bytes: 100_018, most_bytes: 1_000 };
        assert_eq!(decode::<Message>(&chunks.concat(), 1_000), Err(too_large));
    }

    #[test]
    fn every_flipped_bit_is_seen() {
        let frame = encode(&SENDER, &(vec![Some(5i64)], Bytes::from_static(b"abc"))).concat();
        for bit in 0..frame.len() * 8 {
            let mut flipped = frame.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let error = decode::<Message>(&flipped, 1 << 20).expect_err("it is not what was sent");
            match bit / 8 {
                0..4 => assert_eq!(error, FrameError::Foreign),
                4..6 => assert!(matches!(error, FrameError::Version(_))),
                _ => assert_eq!(error, FrameError::Damaged),
            }
        }
    }

    #[test]
    fn a_body_is_one_message_and_no_more_than_it_holds() {
        let announces_all = encode(&SENDER, &u32::MAX).concat();
        assert_eq!(decode::<Vec<u64>>(&announces_all, 1_000), Err(FrameError::Malformed));
        assert_eq!(decode::<Bytes>(&announces_all, 1_000), Err(FrameError::Malformed));
        assert_eq!(decode::<u16>(&announces_all, 1_000), Err(FrameError::Malformed), "something is left over");
    }
}
