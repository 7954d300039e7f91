//! A minimal blocking Kafka client for tests.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use testkit::{CreateTopics, Fetch, Produce};
use wire::protocol::ErrorCode;
use wire::protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use wire::protocol::messages::{CreateTopicsResponse, FetchResponse, ProduceRequest, ProduceResponse};
use wire::protocol::{Decoder, Message, Request, ResponseHeader, next_frame, request_frame};
use wire::record::{BatchBuilder, Scratch, batches};

/// Socket timeout. It is below the broker's 60 s timeout for unresponsive peers, so a request blocked by such a peer
/// fails the test.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The topic of all tests, with one partition.
pub(crate) const TOPIC: &str = "t";
const PRODUCE: i16 = 12;
const FETCH: i16 = 12;
const LIST_OFFSETS: i16 = 8;
const MAX_RESPONSE_BYTES: usize = 128 << 20;

/// A connection to a broker.
pub(crate) struct Client {
    stream: TcpStream,
    arrived: BytesMut,
    sent: i32,
    /// The partition to produce to and consume from.
    pub(crate) partition: i32,
    pub(crate) client_id: &'static str,
}

impl Client {
    pub(crate) fn connect(address: SocketAddr) -> io::Result<Client> {
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Client { stream, arrived: BytesMut::new(), sent: 0, partition: 0, client_id: "test" })
    }

    /// Replaces the socket timeout, for requests that wait for each other.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.stream.set_read_timeout(Some(timeout)).expect("the socket is open");
        self.stream.set_write_timeout(Some(timeout)).expect("the socket is open");
    }

    /// Encodes a request with the next correlation id.
    pub(crate) fn frame<'a, R: Request<'a>>(&mut self, request: &R, version: i16) -> Vec<u8> {
        self.sent += 1;
        request_frame(version, self.sent, Some(self.client_id), request).expect("the request encodes").concat()
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Returns the next response frame, or `None` if the broker has closed the connection.
    ///
    /// # Errors
    ///
    /// Fails on a read timeout or another socket error.
    pub(crate) fn receive(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            if let Some(frame) =
                next_frame(&mut self.arrived, MAX_RESPONSE_BYTES).expect("the response is within the size limit")
            {
                return Ok(Some(frame));
            }
            let mut buffer = [0; 16 << 10];
            match self.stream.read(&mut buffer) {
                Ok(0) => return Ok(None),
                Ok(read) => self.arrived.extend_from_slice(&buffer[..read]),
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                // The kernel does not restart a read that has a timeout.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a request and passes its response to `read`. Fails if the connection is lost.
    pub(crate) fn request<'a, R: Request<'a>, T>(
        &mut self,
        request: &R,
        version: i16,
        read: impl FnOnce(R::Response<'_>) -> T,
    ) -> io::Result<T> {
        let bytes = self.frame(request, version);
        self.send(&bytes)?;
        let frame = self.receive()?.ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut decoder = Decoder::new(&frame);
        let header = ResponseHeader::decode(&mut decoder, R::API_KEY, version).expect("a header");
        assert_eq!(header.correlation_id, self.sent, "the correlation id must match the request");
        let response = <R::Response<'_> as Message<'_>>::decode(&mut decoder, version).expect("the response decodes");
        decoder.finish().expect("the response has no trailing bytes");
        Ok(read(response))
    }

    pub(crate) fn create_topic(&mut self) -> io::Result<i16> {
        self.create_partitioned_topic(1)
    }

    pub(crate) fn create_partitioned_topic(&mut self, num_partitions: i32) -> io::Result<i16> {
        let request = CreateTopics::topic(TOPIC, num_partitions).build();
        self.request(&request, 7, |response: CreateTopicsResponse<'_>| response.topics[0].error_code)
    }

    /// Produces one record with `acks=all`. Returns the error code and offset.
    pub(crate) fn produce(&mut self, value: &[u8]) -> io::Result<(i16, i64)> {
        let mut batch = BatchBuilder::new();
        batch.append(-1, None, Some(value), &[]);
        self.produce_batch(batch.finish())
    }

    pub(crate) fn produce_batch(&mut self, batch: Vec<u8>) -> io::Result<(i16, i64)> {
        let mut request = produce_request(batch);
        request.topic_data[0].partition_data[0].index = self.partition;
        self.request(&request, PRODUCE, |response: ProduceResponse<'_>| {
            let partition = &response.responses[0].partition_responses[0];
            (partition.error_code, partition.base_offset)
        })
    }

    /// The values of all records, in order from offset 0.
    pub(crate) fn consume(&mut self) -> io::Result<Vec<Vec<u8>>> {
        let partitions =
            vec![ListOffsetsPartition { partition_index: self.partition, timestamp: -1, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: TOPIC.into(), partitions }];
        let latest = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        let error_code = self.request(&latest, LIST_OFFSETS, |response: ListOffsetsResponse<'_>| {
            response.topics[0].partitions[0].error_code
        })?;
        if error_code == ErrorCode::OffsetNotAvailable.code() {
            return Err(io::Error::other("the new leader does not know the high watermark yet"));
        }
        let mut values = Vec::new();
        loop {
            let request = Fetch::topic(TOPIC).partition(self.partition, values.len() as i64).max_bytes(8 << 20).build();
            let before = values.len();
            self.request(&request, FETCH, |response: FetchResponse<'_>| {
                let partition = &response.responses[0].partitions[0];
                assert_eq!((response.error_code, partition.error_code), (0, 0));
                let records = partition.records.as_ref().expect("records");
                read_values(&records.slices().flatten().copied().collect::<Vec<u8>>(), &mut values);
            })?;
            if values.len() == before {
                return Ok(values);
            }
        }
    }
}

pub(crate) fn produce_request(batch: Vec<u8>) -> ProduceRequest<'static> {
    Produce::topic(TOPIC).batch(0, batch).timeout_ms(30_000).build()
}

/// Appends the record values in `bytes` to `values`, skipping offsets already present.
fn read_values(bytes: &[u8], values: &mut Vec<Vec<u8>>) {
    let mut scratch = Scratch::new();
    for batch in batches(bytes) {
        let batch = batch.expect("whole batches");
        let mut buffer = Vec::new();
        let records = batch.records(&mut scratch, &mut buffer, 1 << 24).expect("records that decompress");
        for record in records {
            let record = record.expect("a well-formed record");
            let offset = batch.base_offset() + i64::from(record.offset_delta);
            if offset >= values.len() as i64 {
                assert_eq!(offset, values.len() as i64, "offsets without a gap");
                values.push(record.value.expect("a value").to_vec());
            }
        }
    }
}
