//! Connections that measure the network between two nodes. They carry nothing else, so a probe waits behind no data,
//! and a probe that is stuck blocks none.

use std::io;

use bytes::Bytes;

use super::connection::{LINK_TIMEOUT, ShutdownOnDrop, with_timeout};
use super::frame::{self, Sender};
use super::reader::FrameReader;
use crate::io::{Io, Stream};
use crate::version::Version;

/// The size of a large probe. It exceeds a jumbo frame, and fits into the initial window of TCP (RFC 6928).
const LARGE_PROBE_BYTES: usize = 12 << 10;
const MAX_FRAME_BYTES: usize = 2 * LARGE_PROBE_BYTES;
static PADDING: [u8; LARGE_PROBE_BYTES] = [0; LARGE_PROBE_BYTES];

/// The initiator's end of a connection for probes.
pub struct ProbeConnection {
    pub(super) stream: ShutdownOnDrop,
    pub(super) own: Sender,
    pub(super) version: Version,
}

impl ProbeConnection {
    /// Sends a probe, and waits for its echo.
    ///
    /// # Errors
    /// If the connection fails or times out. It is unusable afterwards.
    pub async fn round_trip(&self, io: &Io, is_large: bool) -> io::Result<()> {
        let padding = if is_large { Bytes::from_static(&PADDING) } else { Bytes::new() };
        send(io, &self.stream.0, self.own, self.version, &padding).await?;
        FrameReader::unbuffered(io, &self.stream.0).read::<Bytes>(|_| Some(MAX_FRAME_BYTES)).await.map(drop)
    }
}

/// Echoes the probes on an accepted connection until it fails.
pub(super) async fn echo(io: &Io, stream: &Stream, own: Sender, version: Version) -> io::Result<()> {
    let mut reader = FrameReader::new(io, stream);
    loop {
        let (_, padding, _) = reader.read(|_| Some(MAX_FRAME_BYTES)).await?;
        send(io, stream, own, version, &padding).await?;
    }
}

async fn send(io: &Io, stream: &Stream, own: Sender, version: Version, padding: &Bytes) -> io::Result<()> {
    let chunks = frame::encode(&own, version, padding).expect("every version can encode a byte string");
    with_timeout(io, LINK_TIMEOUT, stream.write(chunks)).await
}
