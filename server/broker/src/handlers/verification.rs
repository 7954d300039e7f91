//! Verifies that a partition is part of a producer's transaction before an append (KIP-890). The partition's own state
//! is checked first; if the transaction is not yet open there, the coordinator is asked.
//!
//! The transaction could end between that check and the append. To detect this, the partition issues a token (a
//! verification guard) before the coordinator is asked, and writing a transaction marker invalidates the token.
//! Invariant: the batch or offset commit that opens a transaction on a partition carries this token.

use std::collections::{BTreeMap, BTreeSet};

use engine::node;
use engine_coordinator::transaction::{TransactionReply, TransactionRequest};
use engine_coordinator::{CoordinatorKind, Producer};
use engine_storage::shard::Shard;
use engine_storage::shard::message::{PartitionId, Verification, VerificationGuard, VerifyTransaction};
use wire::protocol::ErrorCode;

use super::route::FanOut;
use crate::broker::Broker;
use crate::request::ConnectionError;

/// How the broker ensures that a partition is part of a transaction before writing to it (KIP-890). Depending on the
/// request's API version, it either verifies that the client added the partition, or adds the partition itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// The broker only verifies that the client has added the partition to its transaction.
    Verify,
    /// The broker adds the partition to the transaction on the client's behalf. This is transaction version 2
    /// (KIP-890), in which every transaction bumps the producer epoch.
    Add,
}

/// A transactional producer's pending write to one partition. The broker must first verify that the partition is part
/// of the transaction (KIP-890).
#[derive(Debug, Clone, Copy)]
pub struct TransactionalAppend {
    /// The partition to append to.
    pub id: PartitionId,
    /// The producer's id and epoch.
    pub producer: Producer,
    /// The producer's sequence number for the first record to append, or -1 if the append is a transactional offset
    /// commit.
    pub first_sequence: i32,
}

impl TransactionalAppend {
    fn to_request(self, operation: Operation) -> VerifyTransaction {
        VerifyTransaction {
            id: self.id,
            producer_id: self.producer.id,
            epoch: self.producer.epoch,
            first_sequence: self.first_sequence,
            bumps_epoch: operation == Operation::Add,
        }
    }
}

/// The result of checking, before an append, that the partition is part of the producer's transaction (KIP-890).
///
/// - `Ok(Some(guard))`: this is the transaction's first append to the partition. The guard is a token that becomes
///   invalid if the transaction ends before the append.
/// - `Ok(None)`: the transaction is already open on the partition.
/// - `Err`: the error of the partition or of the transaction coordinator.
pub type Verified = Result<Option<VerificationGuard>, ErrorCode>;

/// Checks that each partition about to be appended to is part of the producer's transaction (KIP-890). Returns one
/// result per entry of `wanted`, in order.
///
/// # Errors
/// If the node is shutting down.
pub async fn verify(
    broker: &Broker,
    transactional_id: &str,
    operation: Operation,
    wanted: &[TransactionalAppend],
) -> Result<Vec<Verified>, ConnectionError> {
    let mut verified = check_partitions(broker, operation, wanted).await?;
    if operation != Operation::Add && !is_enabled(broker) {
        return Ok(verified);
    }
    let mut by_producer: BTreeMap<Producer, Vec<usize>> = BTreeMap::new();
    for (position, (wanted, result)) in wanted.iter().zip(&verified).enumerate() {
        if matches!(result, Ok(Some(_))) {
            by_producer.entry(wanted.producer).or_default().push(position);
        }
    }
    for (producer, positions) in by_producer {
        let ids: Vec<PartitionId> = positions.iter().map(|position| wanted[*position].id).collect();
        let errors = check_with_coordinator(broker, transactional_id, operation, producer, &ids).await?;
        for (position, error) in positions.into_iter().zip(errors) {
            if error != ErrorCode::None {
                verified[position] = Err(error);
            }
        }
    }
    Ok(verified)
}

/// Returns the value of `transaction.partition.verification.enable`. If true, the broker asks the coordinator whether a
/// client has added a partition to its transaction before writing to it.
///
/// The setting does not affect newer clients. For those, the broker always contacts the coordinator, to add the
/// partition on their behalf.
fn is_enabled(broker: &Broker) -> bool {
    let image = broker.image();
    image.broker_values(broker.settings()).boolean("transaction.partition.verification.enable")
}

async fn check_partitions(
    broker: &Broker,
    operation: Operation,
    wanted: &[TransactionalAppend],
) -> Result<Vec<Verified>, ConnectionError> {
    let mut fan_out = FanOut::new(broker);
    for (position, wanted) in wanted.iter().enumerate() {
        fan_out.add(wanted.id, position, wanted.to_request(operation));
    }
    let mut verified = vec![Ok(None); wanted.len()];
    for (position, result) in fan_out.call_each(Shard::verify_transaction).await? {
        verified[position] = result.map(|verification| match verification {
            Verification::Open => None,
            Verification::NeedsCoordinator(guard) => Some(guard),
        });
    }
    Ok(verified)
}

/// Asks the transaction coordinator to add the partitions to the transaction, or to verify that they are in it. Returns
/// an error code per partition.
///
/// With transaction version 2 (KIP-890), a client may produce as soon as EndTxn returns, while the previous transaction
/// is still completing. The coordinator then holds the request briefly, instead of returning CONCURRENT_TRANSACTIONS.
async fn check_with_coordinator(
    broker: &Broker,
    transactional_id: &str,
    operation: Operation,
    producer: Producer,
    ids: &[PartitionId],
) -> Result<Vec<ErrorCode>, ConnectionError> {
    let image = broker.image();
    let mut partitions: BTreeMap<String, BTreeSet<i32>> = BTreeMap::new();
    let names = ids.iter().map(|id| image.topics.get(&id.topic_id).map(|topic| (topic.name.clone(), id.partition)));
    let names: Vec<Option<(String, i32)>> = names.map(|name| name.map(|(name, at)| (name.to_string(), at))).collect();
    for (topic, partition) in names.iter().flatten() {
        partitions.entry(topic.clone()).or_default().insert(*partition);
    }
    let request = engine_coordinator::Request::Transaction(TransactionRequest::AddPartitions {
        transactional_id: transactional_id.to_owned(),
        producer,
        partitions,
        bumps_epoch: operation == Operation::Add,
        verify_only: operation != Operation::Add,
    });
    let reply =
        node::coordinators::call_any_broker(&broker.core, CoordinatorKind::Transaction, transactional_id, request);
    let reply = into_transaction_reply(reply.await);
    let results: BTreeMap<(String, i32), ErrorCode> = match reply {
        Err(error) => return Ok(vec![error; ids.len()]),
        Ok(TransactionReply::Partitions(results)) => {
            results.into_iter().map(|(topic, partition, error)| ((topic, partition), error)).collect()
        }
        Ok(other) => unreachable!("unexpected coordinator reply to AddPartitions: {other:?}"),
    };
    let error_of = |name: Option<(String, i32)>| {
        name.and_then(|name| results.get(&name).copied()).unwrap_or(ErrorCode::UnknownTopicOrPartition)
    };
    Ok(names.into_iter().map(error_of).collect())
}

/// Sends `request` to the coordinator of `transactional_id` and waits for the reply.
///
/// # Errors
/// If the node is shutting down. The inner error comes from the coordinator.
pub async fn send_to_coordinator(
    broker: &Broker,
    transactional_id: &str,
    request: TransactionRequest,
) -> Result<Result<TransactionReply, ErrorCode>, ConnectionError> {
    let request = engine_coordinator::Request::Transaction(request);
    Ok(into_transaction_reply(
        node::coordinators::call(&broker.core, CoordinatorKind::Transaction, transactional_id, request).await?,
    ))
}

fn into_transaction_reply(reply: engine_coordinator::Reply) -> Result<TransactionReply, ErrorCode> {
    match reply {
        engine_coordinator::Reply::Transaction(reply) => Ok(reply),
        engine_coordinator::Reply::Rejected(error) => Err(error),
        other => unreachable!("expected a transaction coordinator reply, got {other:?}"),
    }
}
