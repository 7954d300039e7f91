//! A broker in simulation, and clients that ask it one request at a time or send several before they listen.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use engine::io::sim::{CrashKind, Faults};
use engine::io::{Io, Stream};
use engine::protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use engine::protocol::{Decoder, Encoder, Message, Request, RequestHeader, ResponseHeader, Uuid, next_frame};
use engine::stats::CoreStats;

use crate::cluster::{Cluster, Layout};

const SHARDS: u64 = 2;
const JOURNAL_BYTES: u64 = 256 << 20;

/// A broker that runs, and a machine for its clients.
pub(crate) struct Bench(Cluster);

impl Bench {
    /// A broker with these settings, under Kafka's names.
    pub(crate) fn new(seed: u64, configs: &[(&str, &str)]) -> Bench {
        Bench::with_memory(seed, 256 << 20, configs)
    }

    /// The same with so much memory.
    pub(crate) fn with_memory(seed: u64, memory_bytes: u64, configs: &[(&str, &str)]) -> Bench {
        let configs = configs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let layout = Layout {
            journal_bytes: JOURNAL_BYTES / SHARDS,
            memory_bytes: memory_bytes / SHARDS,
            settings: configs.collect(),
            past_journal_bytes: None,
            snapshot_after_bytes: None,
            segment_descriptors: None,
            data_dirs: 1,
        };
        let bench = Bench(Cluster::new(seed, Faults::none(), layout, Rc::default()));
        bench.start();
        bench
    }

    fn start(&self) {
        self.0.start(SHARDS as usize, false);
        let listens = self.0.world.run_until(Duration::from_secs(60), || self.0.is_ready());
        assert!(listens, "the broker listens: {:?}", self.0.take_failures());
    }

    /// Loses power and starts again: nothing is left but what was flushed.
    pub(crate) fn lose_power(&self) {
        self.0.world.crash(self.0.broker, CrashKind::PowerLoss);
        self.start();
    }

    /// Stops in order and starts again.
    pub(crate) fn restart(&self) {
        self.0.world.stop(self.0.broker);
        assert!(
            self.0.world.run_until(Duration::from_secs(60), || !self.0.world.is_running(self.0.broker)),
            "it stops"
        );
        self.start();
    }

    /// Lets time pass.
    pub(crate) fn run_for(&self, duration: Duration) {
        self.0.world.run_for(duration);
    }

    /// How many files of the broker have this ending.
    pub(crate) fn files(&self, ending: &str) -> usize {
        self.0.world.files(self.0.broker).iter().filter(|(path, _)| path.to_string_lossy().ends_with(ending)).count()
    }

    /// Bytes of the broker's files with this ending.
    pub(crate) fn size(&self, ending: &str) -> u64 {
        let files = self.0.world.files(self.0.broker);
        files.iter().filter(|(path, _)| path.to_string_lossy().ends_with(ending)).map(|(_, size)| *size).sum()
    }

    /// The most that one poll of a task has done.
    pub(crate) fn longest_turn(&self) -> usize {
        self.0.world.longest_turn()
    }

    /// From now on the longest poll of a task of the broker is measured.
    pub(crate) fn time_polls(&self) {
        self.0.world.time_polls(self.0.broker);
    }

    /// See [`World::longest_poll`].
    pub(crate) fn longest_poll(&self) -> Duration {
        self.0.world.longest_poll()
    }

    /// What the broker's disk has been asked for so far.
    pub(crate) fn disk_operations(&self) -> u64 {
        self.0.world.disk_operations(self.0.broker)
    }

    /// A figure, summed over the broker's cores.
    pub(crate) fn figure(&self, of: impl Fn(&CoreStats) -> u64) -> u64 {
        self.0.stats().iter().map(|core| of(core)).sum()
    }

    /// The broker's files.
    pub(crate) fn paths(&self) -> Vec<String> {
        self.0.world.files(self.0.broker).iter().map(|(path, _)| path.to_string_lossy().into_owned()).collect()
    }

    /// Changes a byte of a file of the broker.
    pub(crate) fn damage(&self, path: &str, at: usize) {
        let (world, broker) = (&self.0.world, self.0.broker);
        let mut content = world.file_content(broker, path.as_ref()).expect("it is there");
        content[at] ^= 1;
        world.put_file(broker, path.as_ref(), &content);
    }

    /// Runs a client.
    pub(crate) fn ask<T: 'static, F: Future<Output = T> + 'static>(&self, make: impl FnOnce(Io, SocketAddr) -> F) -> T {
        let address = self.0.address;
        self.0.world.block_on(self.0.clients, |io| make(io, address))
    }
}

/// The request for a new topic.
pub(crate) fn topic(name: &str, partitions: i32) -> CreateTopicsRequest<'_> {
    let topic =
        CreatableTopic { name: name.into(), num_partitions: partitions, replication_factor: 1, ..Default::default() };
    CreateTopicsRequest { topics: vec![topic], timeout_ms: 1000, validate_only: false }
}

/// A client's end of a connection.
pub(crate) struct Client {
    stream: Stream,
    arrived: BytesMut,
    /// The number of the last request; they count from 1.
    pub(crate) sent: i32,
    client_id: String,
}

impl Client {
    /// Connects.
    pub(crate) async fn connect(io: &Io, address: SocketAddr, client_id: &str) -> Client {
        let stream = io.connect(address).await.expect("the broker listens");
        Client { stream, arrived: BytesMut::new(), sent: 0, client_id: client_id.to_owned() }
    }

    /// Makes a topic, which must not be there; gives its id.
    pub(crate) async fn make_topic(&mut self, name: &str, partitions: i32) -> Uuid {
        let created = &self.ask(&topic(name, partitions), 7).await.topics[0];
        assert_eq!(created.error_code, 0, "{name}");
        created.topic_id
    }

    /// The answer to a request; `None` if the broker has closed the connection.
    pub(crate) async fn try_ask<'a, R: Request<'a>>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Option<R::Response<'static>> {
        let frame = self.frame(request, version);
        self.stream.write(vec![frame.concat().into()]).await.ok()?;
        self.try_answer::<R>(self.sent, version).await
    }

    /// The answer to a request.
    pub(crate) async fn ask<'a, R: Request<'a>>(&mut self, request: &R, version: i16) -> R::Response<'static> {
        self.try_ask(request, version).await.expect("an answer")
    }

    /// The bytes of a request.
    pub(crate) fn frame<'a, R: Request<'a>>(&mut self, request: &R, version: i16) -> Vec<Bytes> {
        self.sent += 1;
        let mut encoder = Encoder::frame();
        let client_id = Some(self.client_id.as_str().into());
        let header = RequestHeader { api_key: R::API_KEY, api_version: version, correlation_id: self.sent, client_id };
        header.encode(&mut encoder);
        request.encode(&mut encoder, version);
        encoder.finish().expect("the request is right")
    }

    /// Sends bytes, such as those of several requests at once.
    pub(crate) async fn send(&self, chunks: Vec<Bytes>) {
        self.stream.write(vec![chunks.concat().into()]).await.expect("the broker reads");
    }

    /// Sends bytes; whether the broker has not closed the connection.
    pub(crate) async fn try_send(&self, chunks: Vec<Bytes>) -> bool {
        self.stream.write(vec![chunks.concat().into()]).await.is_ok()
    }

    /// The next answer, which must be that of the request with this number; `None` if the broker has closed the connection.
    /// Answers live as long as the test.
    pub(crate) async fn try_answer<'a, R: Request<'a>>(
        &mut self,
        number: i32,
        version: i16,
    ) -> Option<R::Response<'static>> {
        let frame: &'static [u8] = Box::leak(self.receive().await?.to_vec().into_boxed_slice());
        let mut decoder = Decoder::new(frame);
        let header = ResponseHeader::decode(&mut decoder, R::API_KEY, version).expect("a header");
        assert_eq!(header.correlation_id, number, "answers leave in the order of their requests");
        let response = R::Response::decode(&mut decoder, version).expect("an answer");
        decoder.finish().expect("nothing follows the answer");
        Some(response)
    }

    /// The next answer, which must be that of the request with this number.
    pub(crate) async fn answer<'a, R: Request<'a>>(&mut self, number: i32, version: i16) -> R::Response<'static> {
        self.try_answer::<R>(number, version).await.expect("an answer")
    }

    /// The next answer's bytes; `None` if the broker has closed the connection.
    pub(crate) async fn receive(&mut self) -> Option<Bytes> {
        loop {
            if let Some(frame) = next_frame(&mut self.arrived, 1 << 30).expect("a frame") {
                return Some(frame);
            }
            self.arrived.reserve(4096);
            let result;
            (result, self.arrived) = self.stream.read(std::mem::take(&mut self.arrived)).await;
            if result.unwrap_or(0) == 0 {
                return None;
            }
        }
    }
}
