//! Fuzzes the splitting of a byte stream into frames.
//!
//! The frames and any error must not depend on how the stream is chunked, no bytes may be lost, and an error must leave
//! the buffer unchanged. The first input byte selects the chunk size, and the second the frame size limit.
#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use wire::protocol::frame::{FrameError, PREFIX_BYTES, declared_size, next_frame};

/// Feeds `stream` in chunks of `piece` bytes. Returns the frames, the leftover bytes and the first error.
fn split_frames(stream: &[u8], piece: usize, max: usize) -> (Vec<Bytes>, BytesMut, Option<FrameError>) {
    let (mut buffer, mut frames) = (BytesMut::new(), Vec::new());
    let mut error = None;
    for part in stream.chunks(piece) {
        buffer.extend_from_slice(part);
        while error.is_none() {
            let before = buffer.len();
            match next_frame(&mut buffer, max) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(found) => {
                    assert_eq!(buffer.len(), before, "an error must not consume input");
                    assert_eq!(declared_size(&buffer, max), Err(found));
                    error = Some(found);
                }
            }
        }
    }
    (frames, buffer, error)
}

fuzz_target!(|data: &[u8]| {
    let [piece, max, stream @ ..] = data else { return };
    let max = usize::from(*max) * 16;
    let (whole, rest, error) = split_frames(stream, stream.len().max(1), max);
    let pieces = split_frames(stream, usize::from(*piece).max(1), max);
    assert_eq!((&whole, &rest, error), (&pieces.0, &pieces.1, pieces.2));
    let handed_out: usize = whole.iter().map(|frame| PREFIX_BYTES + frame.len()).sum();
    assert_eq!(handed_out + rest.len(), stream.len(), "every input byte must be in a frame or still buffered");
    assert!(whole.iter().all(|frame| frame.len() <= max));
});
