//! Tiered storage on a simulated broker: slow consumers, lookups by time, and a store that refuses some requests.

mod lookups;
pub(crate) mod reads;
mod refusals;
mod rollbacks;

use std::time::Duration;

use engine_runtime::io::sim::store::{Refusal, SimStore, StoreMethod};
use testkit::{CreateTopics, Produce};
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use wire::protocol::{Request, Uuid};
use wire::record::{BatchBuilder, batches};

use crate::connection::Connection;
use crate::wire::admin::deleted;
use crate::wire::harness::TestBroker;

/// The configs of a topic whose records are uploaded and evicted soon after the last write.
pub(crate) const EVICTED: &[(&str, &str)] =
    &[("remote.storage.enable", "true"), ("local.retention.ms", "500"), ("retention.ms", "-1")];

pub(crate) fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A broker and its store.
pub(crate) struct Tiered {
    pub broker: TestBroker,
    pub store: SimStore,
}

/// The result of a fetch for one partition.
#[derive(Debug, PartialEq, Eq)]
struct Fetched {
    error: i16,
    /// One past the last offset of the batches, if there are any.
    end: Option<i64>,
}

/// Builds a fetch that does not wait, for the given topics, partitions and offsets.
fn fetch_request(positions: &[(&'static str, i32, i64)]) -> FetchRequest<'static> {
    let topic = |&(name, partition, fetch_offset): &(&'static str, i32, i64)| FetchTopic {
        topic: name.into(),
        partitions: vec![FetchPartition {
            partition,
            fetch_offset,
            partition_max_bytes: 1 << 20,
            ..Default::default()
        }],
        ..Default::default()
    };
    let topics = positions.iter().map(topic).collect();
    FetchRequest { max_wait_ms: 0, min_bytes: 1, max_bytes: 50 << 20, topics, ..Default::default() }
}

impl Tiered {
    pub(crate) fn new() -> Tiered {
        Tiered::with_memory(256 << 20)
    }

    fn with_memory(memory_bytes: u64) -> Tiered {
        let configs = [
            ("remote.log.storage.system.enable", "true"),
            ("remote.log.manager.task.interval.ms", "200"),
            ("log.retention.check.interval.ms", "200"),
            ("log.cleaner.backoff.ms", "200"),
            ("remote.backup.interval.ms", "1000"),
        ];
        let store = SimStore::default();
        Tiered { broker: TestBroker::with_store(1, memory_bytes, &configs, Some(store.clone())), store }
    }

    /// Sends a request on a new connection. Returns the response and the simulated time that it took.
    fn request<R: Request<'static> + 'static>(&self, request: R, version: i16) -> (R::Response<'static>, Duration) {
        self.broker.run_client(move |io, address| async move {
            let mut client = Connection::connect(&io, address, "c").await;
            let began = io.now();
            let response = client.call(&request, version).await;
            (response, io.now().since(began))
        })
    }

    pub(crate) fn create(&self, name: &'static str, partitions: i32, configs: &[(&'static str, &'static str)]) -> Uuid {
        let request = CreateTopics::topic(name, partitions).configs(configs).timeout_ms(1000).build();
        let (response, _) = self.request(request, 7);
        assert_eq!(response.topics[0].error_code, 0, "{response:?}");
        response.topics[0].topic_id
    }

    fn configure(&self, topic: &'static str, name: &'static str, value: &'static str) {
        let configs = vec![AlterableConfig { name: name.into(), config_operation: 0, value: Some(value.into()) }];
        let resources = vec![AlterConfigsResource { resource_type: 2, resource_name: topic.into(), configs }];
        let (response, _) = self.request(IncrementalAlterConfigsRequest { resources, validate_only: false }, 1);
        assert_eq!(response.responses[0].error_code, 0, "{response:?}");
    }

    fn append(&self, topic: &'static str, index: i32, batch: BatchBuilder) {
        let request = Produce::topic(topic).batch(index, batch.finish()).build();
        assert_eq!(self.request(request, 11).0.responses[0].partition_responses[0].error_code, 0);
    }

    /// Appends one batch, with a record of `bytes` for each timestamp.
    pub(crate) fn produce(&self, topic: &'static str, partition: i32, timestamps: &[i64], bytes: usize) {
        let mut batch = BatchBuilder::new();
        timestamps.iter().for_each(|timestamp| batch.append(*timestamp, None, Some(&vec![7; bytes]), &[]));
        self.append(topic, partition, batch);
    }

    fn trim(&self, topic: &'static str, offset: i64) {
        let result = self.broker.run_client(move |io, address| async move {
            deleted(&mut Connection::connect(&io, address, "c").await, topic, offset).await
        });
        assert_eq!(result, (0, offset));
    }

    fn fetch(&self, request: FetchRequest<'static>) -> (Vec<Fetched>, Duration) {
        let (response, time) = self.request(request, 12);
        let fetched = response.responses.iter().flat_map(|topic| &topic.partitions).map(|it| {
            let bytes = it.records.iter().flat_map(|records| records.slices()).collect::<Vec<_>>().concat();
            Fetched { error: it.error_code, end: batches(&bytes).flatten().last().map(|last| last.last_offset() + 1) }
        });
        (fetched.collect(), time)
    }

    /// Makes the store deny the requests of one kind whose name contains `name`.
    fn refuse(&self, method: StoreMethod, name: &str) {
        self.store.set_refusal(Some(Refusal { method: Some(method), name: name.to_owned() }));
    }

    /// Runs the broker until `condition` holds, for at most `seconds`.
    #[track_caller]
    fn await_that(&self, seconds: u64, description: &str, condition: impl Fn() -> bool) {
        let holds = (0..2 * seconds).any(|_| {
            self.broker.run_for(Duration::from_millis(500));
            condition()
        });
        assert!(holds, "expected {description}: {}", self.broker.remote_status());
    }

    /// Waits until every partition of `topic` has evicted the records below `end`.
    #[track_caller]
    pub(crate) fn await_eviction(&self, topic: &str, end: i64) {
        self.await_that(10, "the eviction", || {
            let status = self.broker.remote_status();
            let partitions = status["partitions"].as_array().expect("the status lists partitions");
            partitions.iter().filter(|it| it["topic"] == topic).all(|it| it["local_start_offset"] == end)
        });
    }
}
