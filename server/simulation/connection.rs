//! A Kafka client connection over the simulated network, with timeouts.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use engine_runtime::io::{Instant, Io, Stream};
use futures_lite::future;
use wire::protocol::messages::{SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest};
use wire::protocol::{ApiKey, Decoder, Message, Request, ResponseHeader, next_frame, request_frame};

/// I/O timeout. It exceeds every request's own timeout, so a response that takes longer will never arrive.
const TIMEOUT: Duration = Duration::from_secs(20);

thread_local! {
    /// The SASL/PLAIN user for new connections on this thread, if any. The password equals the user name.
    pub(crate) static USER: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// The connection failed or timed out. Requests in flight may or may not have taken effect.
#[derive(Debug)]
pub(crate) struct ConnectionLost;

/// A client connection. It is unusable after a [`ConnectionLost`] error.
pub(crate) struct Connection {
    io: Io,
    stream: Stream,
    read_buffer: BytesMut,
    sent: i32,
    received: i32,
    /// The broker's crash count when the connection was opened. All its responses precede the next crash.
    pub(crate) crashes: u64,
}

/// A received response whose body is not yet decoded.
pub(crate) struct ResponseFrame {
    frame: Bytes,
    body: usize,
    version: i16,
}

impl ResponseFrame {
    /// Decodes the body. Panics if it is malformed or has trailing bytes.
    pub(crate) fn message<'a, M: Message<'a>>(&'a self) -> M {
        let mut decoder = Decoder::with_max_elements(&self.frame[self.body..], usize::MAX);
        let message = M::decode(&mut decoder, self.version).expect("the response decodes");
        decoder.finish().expect("the response has no trailing bytes");
        message
    }
}

impl Connection {
    pub(crate) async fn open(io: &Io, address: SocketAddr, crashes: u64) -> Result<Connection, ConnectionLost> {
        let stream = io.connect(address).await.map_err(|_| ConnectionLost)?;
        let mut connection =
            Connection { io: io.clone(), stream, read_buffer: BytesMut::new(), sent: 0, received: 0, crashes };
        if let Some(user) = USER.get() {
            connection.request(&SaslHandshakeRequest { mechanism: "PLAIN".into() }, 1).await?;
            let token = SaslAuthenticateRequest { auth_bytes: format!("\0{user}\0{user}").into_bytes().into() };
            assert_eq!(connection.request(&token, 2).await?.message::<SaslAuthenticateResponse<'_>>().error_code, 0);
        }
        Ok(connection)
    }

    pub(crate) fn now(&self) -> Instant {
        self.io.now()
    }

    /// Sends a request without waiting for the response.
    pub(crate) async fn send<'a, R: Request<'a>>(&mut self, request: &R, version: i16) -> Result<(), ConnectionLost> {
        self.sent += 1;
        let chunks = request_frame(version, self.sent, Some("simulation"), request).expect("the request encodes");
        let write = async { self.stream.write(chunks).await.map_err(|_| ConnectionLost) };
        let timeout = async {
            self.io.sleep(TIMEOUT).await;
            Err(ConnectionLost)
        };
        future::or(write, timeout).await
    }

    /// Receives the next response and asserts that it matches the oldest request in flight.
    pub(crate) async fn receive(&mut self, api_key: ApiKey, version: i16) -> Result<ResponseFrame, ConnectionLost> {
        let frame = self.frame().await?;
        let mut decoder = Decoder::new(&frame);
        let header = ResponseHeader::decode(&mut decoder, api_key, version).expect("the response header decodes");
        self.received += 1;
        assert_eq!(header.correlation_id, self.received, "responses arrive in request order");
        let body = frame.len() - decoder.remaining().len();
        Ok(ResponseFrame { frame, body, version })
    }

    pub(crate) async fn request<'a, R: Request<'a>>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<ResponseFrame, ConnectionLost> {
        self.send(request, version).await?;
        self.receive(R::API_KEY, version).await
    }

    async fn frame(&mut self) -> Result<Bytes, ConnectionLost> {
        let deadline = self.io.now() + TIMEOUT;
        loop {
            if let Some(frame) =
                next_frame(&mut self.read_buffer, 64 << 20).expect("the frame size is within the limit")
            {
                return Ok(frame);
            }
            let mut buffer = std::mem::take(&mut self.read_buffer);
            buffer.reserve(16 << 10);
            let read = async { Some(self.stream.read(buffer).await) };
            let timeout = async {
                self.io.sleep_until(deadline).await;
                None
            };
            let (result, buffer) = future::or(read, timeout).await.ok_or(ConnectionLost)?;
            self.read_buffer = buffer;
            if result.map_err(|_| ConnectionLost)? == 0 {
                return Err(ConnectionLost);
            }
        }
    }
}
