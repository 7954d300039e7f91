//! Splits a byte stream into frames, each an int32 size followed by that many bytes.
//!
//! Each frame is returned once, complete, without its size prefix and without copying. This module does no I/O: the
//! caller fills the buffer, and can call [`declared_size`] before allocating memory for a frame.

use bytes::{Buf, Bytes, BytesMut};

/// Length of a frame's size prefix in bytes.
pub const PREFIX_BYTES: usize = 4;

/// An invalid frame size. The connection must be closed, because the next frame cannot be located.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame size is negative.
    #[error("invalid negative frame size {0} in the length prefix of a Kafka message")]
    Negative(i32),
    /// The frame size exceeds the caller's limit (`socket.request.max.bytes`).
    #[error("a frame of {size} bytes exceeds the limit of {max} bytes")]
    TooLarge {
        /// The declared frame size in bytes.
        size: usize,
        /// The maximum frame size in bytes.
        max: usize,
    },
}

impl FrameError {
    /// Returns true if the length prefix is the start of a TLS handshake record (RFC 8446, section 5.1).
    pub fn looks_like_tls(self) -> bool {
        matches!(self, FrameError::TooLarge { size, .. } if size >> 16 == 0x1603)
    }
}

/// Returns the declared size of the first frame in `buffer`, excluding the prefix, or `None` if the prefix is
/// incomplete. The body need not have arrived yet.
#[inline]
pub fn declared_size(buffer: &[u8], max: usize) -> Result<Option<usize>, FrameError> {
    let Some(prefix) = buffer.first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    let size = i32::from_be_bytes(*prefix);
    let size = usize::try_from(size).map_err(|_| FrameError::Negative(size))?;
    match size > max {
        true => Err(FrameError::TooLarge { size, max }),
        false => Ok(Some(size)),
    }
}

/// Splits the first frame off `buffer` without copying, or returns `None` if it is incomplete. On error the buffer is
/// unchanged.
#[inline]
pub fn next_frame(buffer: &mut BytesMut, max: usize) -> Result<Option<Bytes>, FrameError> {
    let Some(size) = declared_size(buffer, max)? else {
        return Ok(None);
    };
    if buffer.len() - PREFIX_BYTES < size {
        return Ok(None);
    }
    buffer.advance(PREFIX_BYTES);
    Ok(Some(buffer.split_to(size).freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_reassembled_from_any_chunking() {
        let stream = [0, 0, 0, 3, b'a', b'b', b'c', 0, 0, 0, 0, 0, 0, 0, 1, b'd', 0, 0];
        for step in 1..=stream.len() {
            let (mut buffer, mut frames) = (BytesMut::new(), Vec::new());
            for part in stream.chunks(step) {
                buffer.extend_from_slice(part);
                while let Some(frame) = next_frame(&mut buffer, 3).unwrap() {
                    frames.push(frame);
                }
            }
            assert_eq!(frames, [&b"abc"[..], b"", b"d"], "in steps of {step}");
            assert_eq!(buffer[..], [0, 0]);
        }
    }

    #[test]
    fn a_frame_shares_the_buffers_memory() {
        let mut buffer = BytesMut::from(&[0, 0, 0, 2, 8, 9][..]);
        let body = buffer[4..].as_ptr();
        assert_eq!(next_frame(&mut buffer, 9).unwrap().unwrap().as_ptr(), body);
    }

    #[test]
    fn invalid_size_is_rejected_before_body_arrives() {
        let mut buffer = BytesMut::from(&[0xff, 0xff, 0xff, 0xff][..]);
        assert_eq!(next_frame(&mut buffer, 100), Err(FrameError::Negative(-1)));
        let mut buffer = BytesMut::from(&[0, 0, 0, 101][..]);
        assert_eq!(next_frame(&mut buffer, 100), Err(FrameError::TooLarge { size: 101, max: 100 }));
        assert_eq!(declared_size(&[0, 0, 0, 100], 100), Ok(Some(100)));
        assert_eq!(declared_size(&[0, 0, 0], 100), Ok(None));
    }
}
