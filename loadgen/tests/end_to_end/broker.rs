//! An in-memory broker that misbehaves on request. Each topic has one partition.
//!
//! It tampers as a faulty broker would: acknowledgements look normal, offsets stay contiguous, and CRCs are valid.
//! Only loadgen's verification of each record can notice.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use wire::protocol::messages::{
    api_versions::*, corelog_node_stats::*, corelog_summary::*, create_topics::*, delete_topics::*,
    describe_configs::*, describe_log_dirs::*, fetch::*, find_coordinator::*, init_producer_id::*, list_offsets::*,
    metadata::*, produce::*, sasl_authenticate::*, sasl_handshake::*,
};
use wire::protocol::{ApiKey, Decoder, ErrorCode, Request, RequestHeader, Uuid, response_frame};
use wire::record::{BatchBuilder, BatchView, Records};

/// Later versions of Produce and Fetch identify topics by id.
const MAX_VERSION: i16 = 12;
const BATCHES_PER_FETCH: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    Drop,
    Duplicate,
    Reorder,
    Corrupt,
    /// Handles no request for one second.
    Stall,
    /// Stores the batch, and closes the connection instead of responding.
    Disconnect,
    /// Rejects the batch with NOT_LEADER_OR_FOLLOWER.
    Reject,
}

#[derive(Default)]
pub(crate) struct Log {
    /// The stored batches, by base offset.
    batches: BTreeMap<i64, Vec<u8>>,
    end: i64,
    /// The number of records received. With one idempotent producer, this is also the next sequence number.
    pub(crate) received: i64,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) topics: BTreeMap<String, Log>,
    /// The fault that is still to happen, and the number of the record that it affects.
    pub(crate) fault: Option<(Fault, i64)>,
    /// Simulates another client that creates every topic just before loadgen does.
    pub(crate) topics_exist: bool,
    /// The time that each Produce request takes.
    pub(crate) delay: Duration,
    /// The port in the metadata, if it is not the real one.
    pub(crate) advertised_port: Option<u16>,
    /// The host of a second broker in the metadata, which leads nothing.
    pub(crate) other_host: Option<&'static str>,
    /// Batches are rejected once a topic has this many records.
    pub(crate) max_records: Option<i64>,
    /// The id of every topic.
    pub(crate) topic_id: Uuid,
    /// The ports that close every connection.
    pub(crate) closed_ports: Vec<u16>,
    /// The configs of the newest topic.
    pub(crate) configs: BTreeMap<String, String>,
    /// Simulates a Corelog broker, whose relaxed topics allow receipts.
    pub(crate) is_corelog: bool,
    /// The size of the disk, which is empty.
    pub(crate) free_bytes: Option<i64>,
    /// The error with which every batch is rejected.
    pub(crate) produce_error: Option<ErrorCode>,
    /// The fields in which the statistics differ from those of an idle broker of release 0.2.0.
    pub(crate) stats: Option<Value>,
    /// The time that each Fetch request takes.
    pub(crate) fetch_delay: Duration,
    /// The total and partition limits, the minimum and the wait of the latest Fetch request.
    pub(crate) fetch_limits: [i32; 4],
    /// The throttle time of the next Produce response. The request after it waits that long.
    pub(crate) throttle_ms: i32,
    /// The throttle time of every later Produce response.
    pub(crate) later_throttle_ms: i32,
    pub(crate) throttled: Duration,
    /// Each partition has two replicas, of which only one is in the ISR.
    pub(crate) has_lagging_replica: bool,
    pub(crate) refuses_deletions: bool,
    pub(crate) session_lifetime_ms: i64,
    /// For each login on a connection that was in use, the API of its previous request.
    pub(crate) renewed_after: Vec<ApiKey>,
}

#[derive(Clone)]
pub(crate) struct Broker {
    pub(crate) port: u16,
    state: Arc<Mutex<State>>,
}

impl Broker {
    pub(crate) fn start(state: State) -> Broker {
        Broker::listen(Arc::new(state.into()))
    }

    /// Advertises a new port, and closes the previously advertised one. The first port stays open for bootstrapping.
    pub(crate) fn move_to_new_port(&self) {
        let port = Broker::listen(self.state.clone()).port;
        let mut state = self.state();
        let previous = state.advertised_port.replace(port);
        state.closed_ports.extend(previous);
    }

    fn listen(state: Arc<Mutex<State>>) -> Broker {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let broker = Broker { port: listener.local_addr().unwrap().port(), state };
        let accepting = broker.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let broker = accepting.clone();
                std::thread::spawn(move || broker.serve(stream));
            }
        });
        broker
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn serve(&self, mut stream: TcpStream) -> Option<()> {
        stream.set_nodelay(true).ok()?;
        let mut previous = ApiKey::ApiVersions;
        loop {
            let mut size = [0; 4];
            stream.read_exact(&mut size).ok()?;
            let mut frame = vec![0; u32::from_be_bytes(size) as usize];
            stream.read_exact(&mut frame).ok()?;
            if self.state().closed_ports.contains(&self.port) {
                return None;
            }
            let key = RequestHeader::decode(&mut Decoder::new(&frame)).ok()?.api_key;
            if key == ApiKey::SaslHandshake && previous != ApiKey::ApiVersions {
                self.state().renewed_after.push(previous);
            }
            previous = key;
            stream.write_all(&self.respond(&frame)?).ok()?;
        }
    }

    /// Returns `None` to close the connection.
    fn respond(&self, frame: &[u8]) -> Option<Vec<u8>> {
        match RequestHeader::decode(&mut Decoder::new(frame)).ok()?.api_key {
            ApiKey::ApiVersions => handle(frame, |_: ApiVersionsRequest<'_>| {
                let api_keys =
                    (0..50).map(|api_key| ApiVersion { api_key, min_version: 0, max_version: MAX_VERSION }).collect();
                let feature = SupportedFeatureKey { name: "corelog.version".into(), ..Default::default() };
                let supported_features = Vec::from_iter(self.state().is_corelog.then_some(feature));
                Some(ApiVersionsResponse { api_keys, supported_features, ..Default::default() })
            }),
            ApiKey::SaslHandshake => handle(frame, |_: SaslHandshakeRequest<'_>| Some(Default::default())),
            ApiKey::SaslAuthenticate => handle(frame, |request: SaslAuthenticateRequest<'_>| {
                let is_valid = *request.auth_bytes == *b"\0alice\0open-sesame";
                let error = if is_valid { ErrorCode::None } else { ErrorCode::SaslAuthenticationFailed };
                let session_lifetime_ms = self.state().session_lifetime_ms;
                Some(SaslAuthenticateResponse { error_code: error.into(), session_lifetime_ms, ..Default::default() })
            }),
            ApiKey::InitProducerId => handle(frame, |_: InitProducerIdRequest<'_>| {
                Some(InitProducerIdResponse { producer_id: 1, ..Default::default() })
            }),
            ApiKey::FindCoordinator => handle(frame, |_: FindCoordinatorRequest<'_>| {
                Some(FindCoordinatorResponse { host: "127.0.0.1".into(), port: self.port.into(), ..Default::default() })
            }),
            // No transaction ever begins.
            ApiKey::AddPartitionsToTxn => None,
            ApiKey::CreateTopics => handle(frame, |request: CreateTopicsRequest<'_>| {
                let exists = {
                    let State { topics, topics_exist, .. } = &mut *self.state();
                    let name = request.topics[0].name.to_string();
                    let exists = *topics_exist || topics.contains_key(&name);
                    topics.entry(name).or_default();
                    exists
                };
                let configs = request.topics[0].configs.iter();
                self.state().configs =
                    configs.map(|it| (it.name.to_string(), it.value.as_deref().unwrap().to_owned())).collect();
                let error = if exists { ErrorCode::TopicAlreadyExists } else { ErrorCode::None };
                let topics = vec![CreatableTopicResult { error_code: error.into(), ..Default::default() }];
                Some(CreateTopicsResponse { topics, ..Default::default() })
            }),
            ApiKey::DeleteTopics => handle(frame, |request: DeleteTopicsRequest<'_>| {
                let mut result = DeletableTopicResult::default();
                if self.state().refuses_deletions {
                    result.error_code = ErrorCode::TopicDeletionDisabled.into();
                } else {
                    self.state().topics.remove(&*request.topic_names[0]);
                }
                Some(DeleteTopicsResponse { responses: vec![result], ..Default::default() })
            }),
            ApiKey::DescribeConfigs => handle(frame, |_: DescribeConfigsRequest<'_>| {
                let value = self.state().configs.get("flush.messages").cloned().unwrap_or(i64::MAX.to_string());
                let name = "flush.messages".into();
                let configs =
                    vec![DescribeConfigsResourceResult { name, value: Some(value.into()), ..Default::default() }];
                let results = vec![DescribeConfigsResult { configs: configs.into(), ..Default::default() }];
                Some(DescribeConfigsResponse { results, ..Default::default() })
            }),
            ApiKey::CorelogNodeStats => handle(frame, |_: CorelogNodeStatsRequest<'_>| {
                let mut stats = json!({
                    "node_id": 0, "version": "0.2.0", "io_backend": "epoll", "start_time_ms": 1, "clock_ms": 1,
                    "cores": [], "disks": [], "produce_latency": {"counts": [], "sum_us": 0},
                });
                // The broker uses half a CPU.
                let uptime_us = engine_runtime::io::linux::wall_clock_ms() * 1000;
                stats["cpu_times"] = json!({
                    "boot_id": "remote", "uptime_us": uptime_us, "process_us": uptime_us / 2,
                    "threads": [], "cpus": [], "quotas": [],
                });
                stats.as_object_mut()?.extend(self.state().stats.as_ref()?.as_object()?.clone());
                Some(CorelogNodeStatsResponse { body: stats.to_string().into_bytes().into(), ..Default::default() })
            }),
            ApiKey::CorelogSummary => handle(frame, |request: CorelogSummaryRequest<'_>| {
                let request: Value = serde_json::from_slice(&request.body).ok()?;
                let is_relaxed = self.state().configs.get("durability").is_some_and(|value| value == "relaxed");
                let topic = request["durability"][0].as_str()?;
                let body = json!({topic: {"is_relaxed": is_relaxed, "allows_receipts": is_relaxed}}).to_string();
                Some(CorelogSummaryResponse { body: body.into_bytes().into(), ..Default::default() })
            }),
            ApiKey::DescribeLogDirs => handle(frame, |_: DescribeLogDirsRequest<'_>| {
                let dir = |free| DescribeLogDirsResult { usable_bytes: free, total_bytes: free, ..Default::default() };
                let results = Vec::from_iter(self.state().free_bytes.map(dir));
                Some(DescribeLogDirsResponse { results, ..Default::default() })
            }),
            ApiKey::Metadata => handle(frame, |request| self.metadata(request)),
            ApiKey::ListOffsets => handle(frame, |request| self.list_offsets(request)),
            ApiKey::Produce => handle(frame, |request| self.produce(request)),
            ApiKey::Fetch => handle(frame, |request| self.fetch(request)),
            key => panic!("unexpected request {key:?}"),
        }
    }

    fn metadata<'a>(&self, request: MetadataRequest<'a>) -> Option<MetadataResponse<'a>> {
        let port = self.state().advertised_port.unwrap_or(self.port).into();
        let broker = MetadataResponseBroker { host: "127.0.0.1".into(), port, ..Default::default() };
        let topic_id = self.state().topic_id;
        let mut partition = MetadataResponsePartition::default();
        if self.state().has_lagging_replica {
            partition.replica_nodes = [0, 1].into();
            partition.isr_nodes = [0].into();
        }
        let topics = request.topics?.into_iter().map(|topic| MetadataResponseTopic {
            name: topic.name,
            topic_id,
            partitions: vec![partition.clone()],
            ..Default::default()
        });
        let other = self.state().other_host;
        let other =
            other.map(|host| MetadataResponseBroker { node_id: 1, host: host.into(), port, ..Default::default() });
        Some(MetadataResponse {
            brokers: [broker].into_iter().chain(other).collect(),
            topics: topics.collect(),
            ..Default::default()
        })
    }

    fn list_offsets<'a>(&self, request: ListOffsetsRequest<'a>) -> Option<ListOffsetsResponse<'a>> {
        let topic = &request.topics[0];
        let offset = if topic.partitions[0].timestamp == -1 { self.state().topics.get(&*topic.name)?.end } else { 0 };
        let partitions = vec![ListOffsetsPartitionResponse { offset, ..Default::default() }];
        Some(ListOffsetsResponse {
            topics: vec![ListOffsetsTopicResponse { name: topic.name.clone(), partitions }],
            ..Default::default()
        })
    }

    fn produce<'a>(&self, request: ProduceRequest<'a>) -> Option<ProduceResponse<'a>> {
        let (topic, delay) = (&request.topic_data[0], self.state().delay);
        let throttled = std::mem::take(&mut self.state().throttled);
        std::thread::sleep(delay + throttled);
        let later_throttle_ms = self.state().later_throttle_ms;
        let throttle_time_ms = std::mem::replace(&mut self.state().throttle_ms, later_throttle_ms);
        self.state().throttled = Duration::from_millis(throttle_time_ms as u64);
        let batch = BatchView::parse(topic.partition_data[0].records.as_ref()?.slices().next()?).unwrap();
        let State { topics, fault, max_records, produce_error, .. } = &mut *self.state();
        if let Some(max) = *max_records {
            *fault = Some((Fault::Reject, max));
        }
        let (error, base_offset) = match *produce_error {
            Some(error) => (error, -1),
            None => topics.get_mut(&*topic.name)?.append(&batch, fault)?,
        };
        let partition_responses =
            [PartitionProduceResponse { error_code: error.into(), base_offset, ..Default::default() }].into();
        Some(ProduceResponse {
            throttle_time_ms,
            responses: [TopicProduceResponse { partition_responses, ..Default::default() }].into(),
            ..Default::default()
        })
    }

    fn fetch<'a>(&self, request: FetchRequest<'a>) -> Option<FetchResponse<'a>> {
        let (topic, mut records) = (&request.topics[0], Vec::new());
        self.state().fetch_limits =
            [request.max_bytes, topic.partitions[0].partition_max_bytes, request.min_bytes, request.max_wait_ms];
        let delay = self.state().fetch_delay;
        std::thread::sleep(delay);
        for (_, batch) in self
            .state()
            .topics
            .get(&*topic.topic)?
            .batches
            .range(topic.partitions[0].fetch_offset..)
            .take(BATCHES_PER_FETCH)
        {
            records.extend_from_slice(batch);
        }
        if records.is_empty() {
            std::thread::sleep(Duration::from_millis(5));
        }
        let partitions = vec![PartitionData { records: Some(Bytes::from(records).into()), ..Default::default() }];
        Some(FetchResponse {
            responses: vec![FetchableTopicResponse { partitions, ..Default::default() }],
            ..Default::default()
        })
    }
}

fn handle<'a, R: Request<'a>>(frame: &'a [u8], respond: impl FnOnce(R) -> Option<R::Response<'a>>) -> Option<Vec<u8>> {
    let mut d = Decoder::new(frame);
    let header = RequestHeader::decode(&mut d).unwrap();
    let response = respond(R::decode(&mut d, header.api_version).unwrap())?;
    Some(response_frame::<R>(header.api_version, header.correlation_id, &response).unwrap().concat())
}

impl Log {
    /// Returns the error and the base offset for the response, or `None` to close the connection.
    fn append(&mut self, batch: &BatchView<'_>, fault: &mut Option<(Fault, i64)>) -> Option<(ErrorCode, i64)> {
        assert!(batch.crc_ok());
        let (first, count, sequence) =
            (self.received, i64::from(batch.record_count()), i64::from(batch.base_sequence()));
        if batch.producer_id() >= 0 && sequence != first {
            return Some(if sequence < first {
                (ErrorCode::None, sequence)
            } else {
                (ErrorCode::OutOfOrderSequenceNumber, -1)
            });
        }
        let fault = fault.take_if(|(_, record)| *record < first + count);
        let mut stored = match fault {
            Some((Fault::Reject, _)) => return Some((ErrorCode::NotLeaderOrFollower, -1)),
            Some((fault, record)) => tamper(batch, fault, (record - first) as usize),
            None => batch.bytes().to_vec(),
        };
        wire::record::batch::set_base_offset(&mut stored, self.end);
        let end = BatchView::parse(&stored).unwrap().last_offset() + 1;
        self.batches.insert(self.end, stored);
        (self.end, self.received) = (end, first + count);
        (!matches!(fault, Some((Fault::Disconnect, _)))).then_some((ErrorCode::None, first))
    }
}

fn tamper(batch: &BatchView<'_>, fault: Fault, index: usize) -> Vec<u8> {
    let records = Records::new(batch.records_section(), batch.record_count());
    let mut values: Vec<_> = records.map(|record| record.unwrap().value.unwrap().to_vec()).collect();
    match fault {
        Fault::Drop => _ = values.remove(index),
        Fault::Duplicate => values.insert(index, values[index].clone()),
        Fault::Reorder => values.swap(index, index.checked_sub(1).unwrap_or(1)),
        Fault::Corrupt => *values[index].last_mut().unwrap() ^= 1,
        Fault::Stall => std::thread::sleep(Duration::from_secs(1)),
        Fault::Disconnect | Fault::Reject => {}
    }
    let mut builder = BatchBuilder::new();
    for value in &values {
        builder.append(0, None, Some(value), &[]);
    }
    builder.finish()
}
