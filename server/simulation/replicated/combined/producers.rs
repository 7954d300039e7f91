//! Plain, idempotent and transactional producers. They write to every partition that their metadata lists.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use engine_storage::shard::message::PartitionId;
use testkit::Produce;
use wire::protocol::ErrorCode;
use wire::protocol::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, AddPartitionsToTxnTopic,
};
use wire::protocol::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use wire::protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use wire::protocol::messages::produce::ProduceResponse;
use wire::record::{BatchBuilder, Codec};

use super::history::{RecordId, SentRecord, TransactionId};
use super::operator;
use super::relaxed::Origin;
use super::topics::{EVENTS, SCRATCH, TABLE};
use super::workload::{LATEST, Phase, Target, Workload, require, retry};
use crate::clients::error;
use crate::connection::ConnectionLost;
use crate::replicated::{Router, ms};

/// The value size of the records that fill a disk.
pub(super) const BULK_VALUE_BYTES: usize = 40_000;
/// The number of such records that the bulk producer writes to one cluster.
const BULK_RECORDS: usize = 200;
/// The attempts per step before a transaction is left to the next producer epoch.
const MAX_ATTEMPTS: usize = 40;

/// A batch that is sent until it is acknowledged.
pub(super) struct Batch {
    partition: PartitionId,
    records: Range<RecordId>,
    bytes: Bytes,
    origin: Origin,
}

/// A producer id and its sequence numbers.
pub(super) struct Producer {
    workload: Rc<Workload>,
    transactional_id: Option<&'static str>,
    /// The version of Produce. Below 12, a transaction must add its partitions itself, and keeps the producer's epoch.
    version: i16,
    id: i64,
    epoch: i16,
    sequences: BTreeMap<PartitionId, i32>,
    /// The last record that each partition has acknowledged, outside transactions.
    last_acknowledged: BTreeMap<PartitionId, RecordId>,
    /// How often the producer has raised its epoch in each partition, as a client does after a sequence error (KIP-360).
    epoch_bumps: BTreeMap<PartitionId, i16>,
}

impl Producer {
    pub(super) async fn new(workload: &Rc<Workload>, router: &mut Router) -> Producer {
        Producer::with_id(workload, router, None, 13).await
    }

    async fn with_id(
        workload: &Rc<Workload>,
        router: &mut Router,
        transactional_id: Option<&'static str>,
        version: i16,
    ) -> Producer {
        let init = async |router: &mut Router| {
            let broker = match transactional_id {
                Some(id) => router.coordinator(1, id).await?,
                None => router.random_broker(),
            };
            let request = InitProducerIdRequest {
                transactional_id: transactional_id.map(Into::into),
                transaction_timeout_ms: 600_000,
                producer_id: -1,
                producer_epoch: -1,
            };
            let response: InitProducerIdResponse = router.request(broker, request, 4).await?.message();
            require(response.error_code == 0).map(|()| (response.producer_id, response.producer_epoch))
        };
        let (id, epoch) = retry(router, init).await;
        Producer { transactional_id, version, id, epoch, ..Producer::without_id(workload) }
    }

    fn without_id(workload: &Rc<Workload>) -> Producer {
        Producer {
            workload: workload.clone(),
            transactional_id: None,
            version: 13,
            id: -1,
            epoch: -1,
            sequences: BTreeMap::new(),
            last_acknowledged: BTreeMap::new(),
            epoch_bumps: BTreeMap::new(),
        }
    }

    /// Builds the partition's next batch, with `count` records whose values have `value_bytes`.
    pub(super) fn batch(
        &mut self,
        router: &mut Router,
        target: &Target,
        count: usize,
        value_bytes: usize,
        transaction: Option<TransactionId>,
    ) -> Batch {
        let origin = self.workload.relaxed.origin(target.id);
        let mut history = self.workload.history.borrow_mut();
        let sent_ms = self.workload.now_ms();
        let sequence = self.sequences.entry(target.id).or_default();
        // A small batch is validated on the core of its connection only if it is compressed. The size of a compacted or
        // a bulk batch must stay predictable.
        let may_compress = target.topic != TABLE && value_bytes < BULK_VALUE_BYTES;
        let codec = if may_compress && *sequence % 2 == 1 { Codec::Lz4 } else { Codec::None };
        let epoch = self.epoch + self.epoch_bumps.get(&target.id).unwrap_or(&0);
        let mut builder = BatchBuilder::new()
            .codec(codec)
            .producer(self.id, epoch, if self.id < 0 { -1 } else { *sequence })
            .transactional(transaction.is_some());
        *sequence += count as i32;
        let records = history.next_record_id()..history.next_record_id() + count;
        let value = vec![0; value_bytes];
        let mut sent = Vec::new();
        for id in records.clone() {
            // Keys are retired over time, so that later values do not hide the fate of earlier ones.
            let key = id as u64 / 40 + router.rng.below(10);
            let is_tombstone = target.topic == TABLE && router.rng.one_in(4);
            let header = (id as u32).to_be_bytes();
            let value = (!is_tombstone).then_some(&value[..]);
            builder.append(sent_ms, Some(&key.to_be_bytes()), value, &[(b"id", Some(&header))]);
            let bytes = value.map_or(0, <[u8]>::len) as u64;
            sent.push(SentRecord { partition: target.id, key, is_tombstone, bytes, sent_ms, transaction });
        }
        let bytes = Bytes::from(builder.finish());
        let overhead = (bytes.len() as u64).saturating_sub(sent.iter().map(|it| it.bytes).sum()).div_ceil(count as u64);
        sent.into_iter().for_each(|record| history.send(SentRecord { bytes: record.bytes + overhead, ..record }));
        Batch { partition: target.id, records, bytes, origin }
    }

    fn small_batch(&mut self, router: &mut Router, target: &Target, transaction: Option<TransactionId>) -> Batch {
        let count = router.rng.between(1, 6) as usize;
        let value_bytes = router.rng.between(1, 200) as usize;
        self.batch(router, target, count, value_bytes, transaction)
    }

    /// Sends `batch` once, and returns the partition's error code.
    async fn send(&self, router: &mut Router, batch: &Batch) -> Result<ErrorCode, ConnectionLost> {
        let target = self.workload.target(router, batch.partition)?;
        let request = Produce::topic_and_id(&target.topic, target.id.topic_id)
            .batch(target.id.partition, batch.bytes.clone())
            .transactional_id(self.transactional_id)
            .timeout_ms(2_500)
            .build();
        let relaxed = &self.workload.relaxed;
        let attempt = relaxed.attempt(target.id, target.view.leader, batch.origin);
        let reply = router.request(target.view.leader, request, self.version).await?;
        relaxed.observe();
        let response: ProduceResponse<'_> = reply.message();
        let result = &response.responses[0].partition_responses[0];
        if result.error_code == 0 {
            // A transactional batch is never acknowledged early, so its loss has no excuse.
            let is_stored = self.transactional_id.is_some()
                || relaxed.acknowledge(attempt, result.base_offset, batch.records.clone(), batch.bytes.len());
            let mut history = self.workload.history.borrow_mut();
            if is_stored {
                history.acknowledge(target.id, result.base_offset, batch.records.clone());
            }
            history.observe_start(target.id, result.log_start_offset, self.workload.now_ms());
        }
        Ok(error(result.error_code))
    }

    /// Sends a batch that is not transactional once. Succeeds if the batch is acknowledged, or its topic is deleted
    /// or read-only. Also gives the batch up if it is rejected because crashes have lost its predecessor.
    pub(super) async fn deliver(&mut self, router: &mut Router, batch: &Batch) -> Result<(), ConnectionLost> {
        let code = self.send(router, batch).await;
        let mut history = self.workload.history.borrow_mut();
        let follows_loss = self.last_acknowledged.get(&batch.partition).is_some_and(|it| !history.has_offset(*it));
        match code {
            _ if !history.exists(batch.partition) => Ok(()),
            Ok(ErrorCode::None) => {
                self.last_acknowledged.insert(batch.partition, batch.records.end - 1);
                Ok(())
            }
            Ok(ErrorCode::OutOfOrderSequenceNumber) if follows_loss => {
                *history.tally.entry("sequence errors after a loss").or_default() += 1;
                *self.epoch_bumps.entry(batch.partition).or_default() += 1;
                self.sequences.remove(&batch.partition);
                self.last_acknowledged.remove(&batch.partition);
                Ok(())
            }
            Ok(code) if !code.retriable() && self.workload.is_fenced.get() => Ok(()),
            Ok(code) if !code.retriable() => panic!("{} rejected a batch: {code:?}", history.name(batch.partition)),
            _ => Err(ConnectionLost),
        }
    }

    /// Repeats a step of a transaction while that is safe.
    async fn attempt(
        &self,
        router: &mut Router,
        mut step: impl AsyncFnMut(&mut Router) -> Result<ErrorCode, ConnectionLost>,
    ) -> Result<(), ConnectionLost> {
        for _ in 0..MAX_ATTEMPTS {
            match step(router).await {
                Ok(ErrorCode::None) => return Ok(()),
                Ok(code) if code.retriable() || code == ErrorCode::ConcurrentTransactions => {}
                // Under a constant epoch, a delayed duplicate could land in the next transaction.
                Err(ConnectionLost) if self.version >= 12 => {}
                _ => break,
            }
            router.back_off().await;
        }
        Err(ConnectionLost)
    }

    async fn add_partition(&self, router: &mut Router, target: &Target) -> Result<ErrorCode, ConnectionLost> {
        let id = self.transactional_id.expect("the producer is transactional");
        let topic =
            AddPartitionsToTxnTopic { name: target.topic.as_str().into(), partitions: vec![target.id.partition] };
        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: id.into(),
            v3_and_below_producer_id: self.id,
            v3_and_below_producer_epoch: self.epoch,
            v3_and_below_topics: vec![topic],
            ..Default::default()
        };
        let coordinator = router.coordinator(1, id).await?;
        let reply = router.request(coordinator, request, 3).await?;
        let response: AddPartitionsToTxnResponse<'_> = reply.message();
        Ok(error(response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code))
    }

    async fn end_transaction(&mut self, router: &mut Router, committed: bool) -> Result<(), ConnectionLost> {
        let id = self.transactional_id.expect("the producer is transactional");
        let mut next = (self.id, self.epoch);
        let end = async |router: &mut Router| {
            let request = EndTxnRequest {
                transactional_id: id.into(),
                producer_id: self.id,
                producer_epoch: self.epoch,
                committed,
            };
            let coordinator = router.coordinator(1, id).await?;
            let version = if self.version >= 12 { 5 } else { 4 };
            let response: EndTxnResponse = router.request(coordinator, request, version).await?.message();
            next = (response.producer_id, response.producer_epoch);
            Ok(error(response.error_code))
        };
        self.attempt(router, end).await?;
        if self.version >= 12 {
            (self.id, self.epoch) = next;
            self.sequences.clear();
        }
        Ok(())
    }

    /// Runs one transaction. Some stay open for so long that retention deletes their first records.
    async fn run_transaction(&mut self, router: &mut Router) -> Result<(), ConnectionLost> {
        let workload = self.workload.clone();
        let mut targets = workload.targets(router);
        // A request without a topic id could reach the next topic of that name.
        targets.retain(|target| self.version >= 13 || target.topic != SCRATCH);
        require(!targets.is_empty())?;
        let is_long = self.version >= 12 && router.rng.one_in(2);
        let first_targets: Vec<_> = targets.iter().filter(|it| is_long && it.topic == EVENTS).cloned().collect();
        let targets: Vec<_> = (0..router.rng.between(1, 3)).map(|_| router.rng.pick(&targets).clone()).collect();
        let transaction = workload.history.borrow_mut().begin_transaction(self.id);
        for target in first_targets {
            let batch = self.small_batch(router, &target, Some(transaction));
            self.attempt(router, async |router| self.send(router, &batch).await).await?;
        }
        for _ in 0..if is_long { router.rng.between(3, 20) } else { router.rng.between(1, 5) } {
            let target = router.rng.pick(&targets);
            if self.version < 12 {
                self.attempt(router, async |router| self.add_partition(router, target).await).await?;
            }
            let batch = self.small_batch(router, target, Some(transaction));
            self.attempt(router, async |router| self.send(router, &batch).await).await?;
            workload.pause(router, if is_long && !workload.has_reached(Phase::Stopping) { 6_000 } else { 300 }).await;
        }
        if router.rng.one_in(if is_long { 2 } else { 4 }) {
            return self.end_transaction(router, false).await;
        }
        workload.history.borrow_mut().request_commit(transaction);
        self.end_transaction(router, true).await?;
        workload.history.borrow_mut().confirm_commit(transaction);
        Ok(())
    }
}

/// Writes small batches. A partition that rejects its batch does not hold up the others.
pub(super) async fn produce(workload: Rc<Workload>, mut router: Router) {
    let mut producer = Producer::new(&workload, &mut router).await;
    let mut unacknowledged = BTreeMap::<PartitionId, Batch>::new();
    while !workload.has_reached(Phase::Stopping) {
        workload.pause(&mut router, if workload.has_reached(Phase::Calm) { 600 } else { 150 }).await;
        let targets = workload.targets(&router);
        if targets.is_empty() {
            continue;
        }
        let target = router.rng.pick(&targets);
        let batch = unacknowledged.remove(&target.id);
        let batch = batch.unwrap_or_else(|| producer.small_batch(&mut router, target, None));
        if producer.deliver(&mut router, &batch).await.is_err() {
            unacknowledged.insert(target.id, batch);
            router.back_off().await;
        }
    }
    for batch in unacknowledged.values() {
        retry(&mut router, async |router| producer.deliver(router, batch).await).await;
    }
}

/// Writes small batches without idempotence, and sends each only once. Often asks for the latest offset directly after
/// an acknowledgement. Stays with a partition for a while, so that a crash finds several batches in its window.
pub(super) async fn produce_plain(workload: Rc<Workload>, mut router: Router) {
    let mut producer = Producer::without_id(&workload);
    while !workload.has_reached(Phase::Stopping) {
        workload.pause(&mut router, if workload.has_reached(Phase::Calm) { 2_000 } else { 100 }).await;
        let targets = workload.targets(&router);
        if targets.is_empty() {
            continue;
        }
        let target = router.rng.pick(&targets);
        for _ in 0..router.rng.between(1, 4) {
            let batch = producer.small_batch(&mut router, target, None);
            if producer.deliver(&mut router, &batch).await.is_err() {
                router.back_off().await;
                break;
            }
            if router.rng.one_in(6) {
                workload.list_offset(&mut router, target, LATEST).await.ok();
            }
            router.io.sleep(ms(router.rng.below(150))).await;
        }
    }
}

/// Writes more to one partition than fits within `--max-disk`. Deletes these records when the faults stop, because a
/// broker cannot delete those in an active segment, and would stay full.
pub(super) async fn produce_bulk(workload: Rc<Workload>, mut router: Router) {
    let mut producer = Producer::new(&workload, &mut router).await;
    let find = async |router: &mut Router| {
        workload.targets(router).into_iter().find(|target| target.topic == EVENTS).ok_or(ConnectionLost)
    };
    let target = retry(&mut router, find).await;
    let mut batches = 0..BULK_RECORDS;
    while !workload.has_reached(Phase::Calm) {
        let batch = batches.next().map(|_| producer.batch(&mut router, &target, 1, BULK_VALUE_BYTES, None));
        while let Some(batch) = batch.as_ref().filter(|_| !workload.has_reached(Phase::Calm))
            && producer.deliver(&mut router, batch).await.is_err()
        {
            router.back_off().await;
        }
        router.io.sleep(ms(router.rng.between(30, 120))).await;
    }
    let delete = async |router: &mut Router| {
        let target = workload.target(router, target.id)?;
        let end = workload.list_offset(router, &target, LATEST).await?;
        operator::delete_records(&workload, router, &target, end).await
    };
    retry(&mut router, delete).await;
}

/// Runs transactions, with an epoch for each if `bumps_epoch` (KIP-890), and otherwise with the older protocol.
pub(super) async fn transact(workload: Rc<Workload>, mut router: Router, bumps_epoch: bool) {
    let id = Some(if bumps_epoch { "new-protocol" } else { "old-protocol" });
    loop {
        // The new epoch ends the transaction that the previous one has left open.
        let mut producer = Producer::with_id(&workload, &mut router, id, if bumps_epoch { 13 } else { 11 }).await;
        loop {
            workload.pause(&mut router, if workload.has_reached(Phase::Calm) { 2_000 } else { 400 }).await;
            if workload.has_reached(Phase::Stopping) {
                return;
            }
            if producer.run_transaction(&mut router).await.is_err() {
                break;
            }
        }
    }
}
