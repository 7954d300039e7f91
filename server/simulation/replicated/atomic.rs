//! Transactions over partitions of several brokers, and committed offsets, while their coordinators move.

use std::collections::BTreeMap;
use std::rc::Rc;

use wire::protocol::ErrorCode;
use wire::protocol::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, AddPartitionsToTxnTopic,
};
use wire::protocol::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use wire::protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
};
use wire::protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic, OffsetFetchResponse};
use wire::protocol::messages::produce::ProduceResponse;

use super::known::{ClientHistory, Record, Topic};
use super::load::{Clients, PARTITIONS, batch_of, produce_request};
use super::router::Router;
use crate::clients::error;
use crate::connection::ConnectionLost;

/// Records of a transaction in each partition.
const RECORDS: usize = 3;
/// Attempts per step before the transaction is abandoned, to be resolved by the next producer epoch.
const MAX_ATTEMPTS: usize = 8;

pub(super) struct Writer {
    topic: Topic,
    router: Router,
    id: String,
    /// Whether each transaction has an epoch of its own (KIP-890).
    bumps_epoch: bool,
    coordinator: i32,
    producer: (i64, i16),
    sequence: i32,
    /// The `transaction.timeout.ms` of the next producer epoch.
    pub timeout_ms: i32,
}

/// Runs transactions until the workload stops. Even-numbered writers use KIP-890, odd-numbered ones the older protocol.
pub(super) async fn transact(clients: Rc<Clients>, router: Router, number: u64) {
    let mut writer = Writer::new(router, Topic::Atomic, number);
    let mut transactions = (number << 32)..;
    loop {
        while writer.init_producer_id().await.is_err() {
            writer.router.back_off().await;
        }
        loop {
            if clients.stopping.get() {
                return;
            }
            if writer.write(&clients, transactions.next().expect("the range is unbounded")).await.is_err() {
                break;
            }
            clients.pause(&mut writer.router).await;
        }
    }
}

impl Writer {
    pub(super) fn new(router: Router, topic: Topic, number: u64) -> Writer {
        let (id, bumps_epoch) = (format!("writer-{number}"), number.is_multiple_of(2));
        Writer { topic, router, id, bumps_epoch, coordinator: 0, producer: (-1, -1), sequence: 0, timeout_ms: 20_000 }
    }

    /// Opens a transaction with records of key 0 in partition 0. Requires an even-numbered writer and no faults.
    pub(super) async fn leave_open(mut self) -> Writer {
        self.begin().await;
        self.router.back_off().await;
        self.retry(async |it| it.produce(0, 0).await).await.expect("the batch is accepted");
        self
    }

    /// Obtains a producer id and returns the coordinator's node id.
    pub(super) async fn begin(&mut self) -> i32 {
        while self.init_producer_id().await.is_err() {
            self.router.back_off().await;
        }
        self.coordinator
    }

    /// Adds the topic's partitions to the transaction. Requires an odd-numbered writer and no faults.
    pub(super) async fn enlist(&mut self) {
        self.retry(async |it| it.add_partitions().await).await.expect("the partitions are added");
    }

    pub(super) async fn refresh_metadata(&mut self) {
        self.router.back_off().await;
    }

    /// Sends the transaction's batch with the index `batch` to partition 0, and returns the first response.
    pub(super) async fn send_batch(&mut self, batch: i32) -> ErrorCode {
        self.sequence = batch * RECORDS as i32;
        loop {
            match self.produce(0, 0).await {
                Ok(error) => return error,
                Err(ConnectionLost) => self.router.back_off().await,
            }
        }
    }

    /// Commits or aborts the open transaction. Requires that no faults are active.
    pub(super) async fn finish(mut self, committed: bool) {
        self.retry(async |it| it.end(committed).await).await.expect("the transaction ends");
    }

    /// Commits with the protocol before KIP-890, whose marker keeps the producer's epoch.
    pub(super) async fn commit_in_same_epoch(self) {
        Writer { bumps_epoch: false, ..self }.finish(true).await;
    }

    async fn init_producer_id(&mut self) -> Result<(), ConnectionLost> {
        self.coordinator = self.router.coordinator(1, &self.id).await?;
        let request = InitProducerIdRequest {
            transactional_id: Some(self.id.clone().into()),
            transaction_timeout_ms: self.timeout_ms,
            producer_id: -1,
            producer_epoch: -1,
        };
        let reported: InitProducerIdResponse = self.router.request(self.coordinator, request, 4).await?.message();
        (self.producer, self.sequence) = ((reported.producer_id, reported.producer_epoch), 0);
        (reported.error_code == 0).then_some(()).ok_or(ConnectionLost)
    }

    async fn write(&mut self, clients: &Clients, number: u64) -> Result<(), ConnectionLost> {
        clients.known.borrow_mut().transactions.insert(number, Some(false));
        if !self.bumps_epoch {
            self.retry(async |it| it.add_partitions().await).await?;
        }
        for index in 0..PARTITIONS {
            self.retry(async |it| it.produce(index, number).await).await?;
        }
        self.sequence += RECORDS as i32;
        let committed = !self.router.rng.one_in(4);
        clients.known.borrow_mut().transactions.insert(number, (!committed).then_some(false));
        self.retry(async |it| it.end(committed).await).await?;
        // Reuse the sequence numbers, as librdkafka does if the batches were not acknowledged.
        if !committed && !self.bumps_epoch && self.router.rng.one_in(3) {
            self.sequence -= RECORDS as i32;
        }
        let mut known = clients.known.borrow_mut();
        known.transactions.insert(number, Some(committed));
        known.acknowledged += RECORDS as u64 * PARTITIONS as u64;
        known.in_transactions += RECORDS as u64 * PARTITIONS as u64;
        Ok(())
    }

    async fn retry(
        &mut self,
        mut step: impl AsyncFnMut(&mut Writer) -> Result<ErrorCode, ConnectionLost>,
    ) -> Result<(), ConnectionLost> {
        for _ in 0..MAX_ATTEMPTS {
            match step(self).await {
                Ok(ErrorCode::None) => return Ok(()),
                Ok(reported) if reported.retriable() || reported == ErrorCode::ConcurrentTransactions => {}
                // Retry only with KIP-890. Under a constant epoch, a delayed duplicate could land in the next
                // transaction.
                Err(ConnectionLost) if self.bumps_epoch => {}
                _ => break,
            }
            self.router.back_off().await;
            self.coordinator = self.router.coordinator(1, &self.id).await.unwrap_or(self.coordinator);
        }
        Err(ConnectionLost)
    }

    async fn add_partitions(&mut self) -> Result<ErrorCode, ConnectionLost> {
        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: self.id.clone().into(),
            v3_and_below_producer_id: self.producer.0,
            v3_and_below_producer_epoch: self.producer.1,
            v3_and_below_topics: vec![AddPartitionsToTxnTopic {
                name: self.topic.name().into(),
                partitions: (0..PARTITIONS).collect(),
            }],
            ..Default::default()
        };
        let reply = self.router.request(self.coordinator, request, 3).await?;
        let response: AddPartitionsToTxnResponse<'_> = reply.message();
        Ok(error(response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code))
    }

    async fn produce(&mut self, index: i32, number: u64) -> Result<ErrorCode, ConnectionLost> {
        let partition_id = (self.topic, index);
        let batch = batch_of(
            &self.router.io,
            &[(0, Some(number)); RECORDS],
            (self.producer.0, self.producer.1, self.sequence),
            true,
        );
        let mut request = produce_request(partition_id, batch);
        request.transactional_id = Some(self.id.clone().into());
        let reply = self
            .router
            .request(self.router.partition(partition_id)?.leader, request, if self.bumps_epoch { 12 } else { 11 })
            .await?;
        Ok(error(reply.message::<ProduceResponse<'_>>().responses[0].partition_responses[0].error_code))
    }

    pub(super) async fn end(&mut self, committed: bool) -> Result<ErrorCode, ConnectionLost> {
        let (producer_id, producer_epoch) = self.producer;
        let request =
            EndTxnRequest { transactional_id: self.id.clone().into(), producer_id, producer_epoch, committed };
        let reported: EndTxnResponse =
            self.router.request(self.coordinator, request, if self.bumps_epoch { 5 } else { 4 }).await?.message();
        if self.bumps_epoch && reported.error_code == 0 {
            (self.producer, self.sequence) = ((reported.producer_id, reported.producer_epoch), 0);
        }
        Ok(error(reported.error_code))
    }
}

/// Checks the final `read_committed` contents: each transaction is fully visible or absent, in line with its known
/// outcome.
pub(super) fn check_atomicity(known: &ClientHistory, partitions: &[Vec<(i64, Record)>]) {
    let mut counts: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
    for (index, found) in partitions.iter().enumerate() {
        for number in found.iter().filter_map(|(_, (_, value))| *value) {
            counts.entry(number).or_insert_with(|| vec![0; partitions.len()])[index] += 1;
        }
    }
    for (number, is_committed) in &known.transactions {
        let count = counts.remove(number);
        assert!(
            count.iter().flatten().all(|count| *count == RECORDS),
            "transaction {number:x} is partially visible: {count:?}"
        );
        assert!(
            is_committed.is_none_or(|is| is == count.is_some()),
            "the visibility of transaction {number:x} contradicts its outcome"
        );
    }
    assert!(counts.is_empty(), "records of unknown transactions: {counts:?}");
}

/// Commits increasing offsets. The coordinator must always return the last acknowledged offset or one whose outcome is
/// unknown.
pub(super) async fn commit_offsets(clients: Rc<Clients>, mut router: Router) {
    let mut possible = vec![-1];
    for offset in 0.. {
        let was_stopping = clients.stopping.get();
        match check_and_commit(&mut router, offset, &mut possible).await {
            Ok(()) if was_stopping => return,
            Ok(()) => clients.pause(&mut router).await,
            Err(ConnectionLost) => router.back_off().await,
        }
    }
}

/// Checks that the group's offset is in `possible`, then commits a new one. The first entry is the last acknowledged
/// offset; the others may take effect at any time.
async fn check_and_commit(
    router: &mut Router,
    committed_offset: i64,
    possible: &mut Vec<i64>,
) -> Result<(), ConnectionLost> {
    let (coordinator, name) = (router.coordinator(0, "group").await?, Topic::Atomic.name());
    let topics = Some(vec![OffsetFetchRequestTopic { name: name.into(), partition_indexes: vec![0] }]);
    let reply = router
        .request(coordinator, OffsetFetchRequest { group_id: "group".into(), topics, ..Default::default() }, 7)
        .await?;
    let response: OffsetFetchResponse<'_> = reply.message();
    let observed = response
        .topics
        .first()
        .map(|topic| &topic.partitions[0])
        .filter(|it| (response.error_code, it.error_code) == (0, 0));
    let observed = observed.ok_or(ConnectionLost)?.committed_offset;
    assert!(possible.contains(&observed), "the committed offset is {observed}, expected one of {possible:?}");
    let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
    let topics = vec![OffsetCommitRequestTopic { name: name.into(), partitions, ..Default::default() }];
    possible.push(committed_offset);
    let reply = router
        .request(coordinator, OffsetCommitRequest { group_id: "group".into(), topics, ..Default::default() }, 8)
        .await?;
    (reply.message::<OffsetCommitResponse<'_>>().topics[0].partitions[0].error_code == 0)
        .then_some(())
        .ok_or(ConnectionLost)?;
    possible.swap_remove(0);
    Ok(())
}
