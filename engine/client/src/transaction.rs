//! Producer ids and transactions. Uses transaction version 1, which every broker with transactions supports.

use anyhow::{Context, Result};
use wire::protocol::ErrorCode;
use wire::protocol::messages::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic};
use wire::protocol::messages::end_txn::EndTxnRequest;
use wire::protocol::messages::init_producer_id::InitProducerIdRequest;

use super::Client;
use super::coordinator::{Coordinator, KeyType};
use super::error::check;

/// Later versions of Produce imply transaction version 2.
pub const MAX_TRANSACTIONAL_PRODUCE_VERSION: i16 = 11;
const TRANSACTION_TIMEOUT_MS: i32 = 120_000;

/// The identity that InitProducerId gives a producer.
#[derive(Debug, Clone, Copy)]
pub struct ProducerId {
    /// The producer id in each batch's header.
    pub id: i64,
    /// Brokers reject the batches of earlier epochs.
    pub epoch: i16,
}

fn init_request(transactional_id: Option<&str>) -> InitProducerIdRequest<'_> {
    let transactional_id = transactional_id.map(Into::into);
    InitProducerIdRequest { transactional_id, transaction_timeout_ms: TRANSACTION_TIMEOUT_MS, ..Default::default() }
}

/// Obtains the id of a producer that is idempotent but not transactional.
pub async fn init_idempotent(client: &Client) -> Result<ProducerId> {
    let request = init_request(None);
    let producer = client.retry(|| {
        client.call_any(&request, |response| {
            check(response.error_code).map(|()| ProducerId { id: response.producer_id, epoch: response.producer_epoch })
        })
    });
    producer.await.context("InitProducerId failed")
}

/// A transactional producer's session with its coordinator.
pub struct Transactions<'a> {
    coordinator: Coordinator<'a>,
    id: &'a str,
    /// The identity with which the batches of these transactions must be written.
    pub producer: ProducerId,
}

impl<'a> Transactions<'a> {
    /// Gets a producer id for the transactional id `id`, which fences earlier producers with that id.
    pub async fn init(client: &'a Client, id: &'a str) -> Result<Self> {
        let (mut coordinator, request) = (Coordinator::new(client, KeyType::Transaction, id), init_request(Some(id)));
        let producer = coordinator.call(&request, |response| {
            check(response.error_code).map(|()| ProducerId { id: response.producer_id, epoch: response.producer_epoch })
        });
        let producer = producer.await?;
        Ok(Transactions { coordinator, id, producer })
    }

    /// Begins a transaction that spans `partitions`.
    pub async fn begin(&mut self, topic: &str, partitions: &[i32]) -> Result<()> {
        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: self.id.into(),
            v3_and_below_producer_id: self.producer.id,
            v3_and_below_producer_epoch: self.producer.epoch,
            v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: topic.into(), partitions: partitions.to_vec() }],
            ..Default::default()
        };
        let added = self.coordinator.call(&request, |response| {
            let results = response.results_by_topic_v3_and_below.iter().flat_map(|topic| &topic.results_by_partition);
            let codes = results.map(|result| result.partition_error_code);
            codes.filter(|&code| code != i16::from(ErrorCode::OperationNotAttempted)).try_for_each(check)
        });
        added.await
    }

    /// Commits the transaction. All its batches must have been acknowledged.
    pub async fn commit(&mut self) -> Result<()> {
        let ProducerId { id: producer_id, epoch: producer_epoch } = self.producer;
        let request = EndTxnRequest { transactional_id: self.id.into(), producer_id, producer_epoch, committed: true };
        self.coordinator.call(&request, |response| check(response.error_code)).await
    }
}
