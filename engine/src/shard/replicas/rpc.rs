//! Wire format of the shard requests that one broker may send to another, and of their responses.
//!
//! They correspond to Kafka's inter-broker WriteTxnMarkers, AddPartitionsToTxn and share group state APIs, plus a
//! request for batches with which to repair a corrupt range.

use bytes::Bytes;

use crate::coordinator::share_state::{
    ShareAction, SharePartitionKey, ShareRead, ShareRefusal, ShareReply, ShareRequest, ShareSummary,
};
use crate::coordinator::transaction::state::Partitions;
use crate::coordinator::transaction::{TransactionReply, TransactionRequest};
use crate::coordinator::{self, Producer};
use crate::link::field::{fields, sent_as, variants};
use crate::log::PartitionId;
use crate::metadata::MetadataImage;
use crate::protocol::ErrorCode;
use crate::protocol::messages::read_share_group_state::StateBatch as ReadBatch;
use crate::protocol::messages::write_share_group_state::StateBatch as WrittenBatch;
use crate::shard::message::{EndTransactionMarker, MarkerPart, Reply, Request, RunOf, SharesOf};

/// The subset of shard requests that can be sent to another broker.
pub(super) enum Question {
    WriteMarkers(Vec<MarkerPart>),
    AddPartitions {
        at: PartitionId,
        transactional_id: String,
        producer: Producer,
        partitions: Partitions,
        bumps_epoch: bool,
        verify_only: bool,
    },
    ShareState(PartitionId, ShareRequest),
    ShareForget(SharesOf),
    CopyRun(RunOf),
}
variants!(Question {
    1 => WriteMarkers(parts),
    2 => AddPartitions { at, transactional_id, producer, partitions, bumps_epoch, verify_only },
    3 => ShareState(at, request),
    4 => ShareForget(of),
    5 => CopyRun(run),
});

/// The response to an `RpcRequest`.
pub(super) enum Verdict {
    WriteMarkers(Vec<ErrorCode>),
    Partitions(Vec<(String, i32, ErrorCode)>),
    ShareState(ShareReply),
    Refused(ErrorCode),
    ShareForget,
    CopyRun(Vec<Bytes>),
}
variants!(Verdict {
    1 => WriteMarkers(errors),
    2 => Partitions(results),
    3 => ShareState(reply),
    4 => Refused(error),
    5 => ShareForget,
    6 => CopyRun(chunks),
});

impl Question {
    /// Converts a shard request to its wire form.
    ///
    /// # Panics
    /// If this kind of request is never sent between brokers.
    pub(super) fn of(request: Request) -> Question {
        match request {
            Request::WriteMarkers(parts) => Question::WriteMarkers(parts),
            Request::Coordinate(
                at,
                coordinator::Request::Transaction(TransactionRequest::AddPartitions {
                    transactional_id,
                    producer,
                    partitions,
                    bumps_epoch,
                    verify_only,
                }),
            ) => Question::AddPartitions { at, transactional_id, producer, partitions, bumps_epoch, verify_only },
            Request::Coordinate(at, coordinator::Request::Share(request)) => Question::ShareState(at, request),
            Request::ShareForget(of) => Question::ShareForget(of),
            Request::CopyRun(run) => Question::CopyRun(run),
            other => unreachable!("request cannot be sent to another broker: {other:?}"),
        }
    }

    /// Converts to a shard request. Returns `None` if it adds a partition to a transaction that `image` does not
    /// contain yet: the coordinator would consider that partition deleted and write no marker to it.
    pub(super) fn into_request(self, image: &MetadataImage) -> Option<Request> {
        Some(match self {
            Question::WriteMarkers(parts) => Request::WriteMarkers(parts),
            Question::AddPartitions { at, transactional_id, producer, partitions, bumps_epoch, verify_only } => {
                for (name, indexes) in &partitions {
                    image.partition(image.topic(name)?.id, indexes.last().copied().unwrap_or(0))?;
                }
                let request = TransactionRequest::AddPartitions {
                    transactional_id,
                    producer,
                    partitions,
                    bumps_epoch,
                    verify_only,
                };
                Request::Coordinate(at, coordinator::Request::Transaction(request))
            }
            Question::ShareState(at, request) => Request::Coordinate(at, coordinator::Request::Share(request)),
            Question::ShareForget(of) => Request::ShareForget(of),
            Question::CopyRun(run) => Request::CopyRun(run),
        })
    }
}

impl Verdict {
    pub(super) fn of(reply: Reply) -> Verdict {
        match reply {
            Reply::WriteMarkers(errors) => Verdict::WriteMarkers(errors),
            Reply::Coordinate(coordinator::Reply::Transaction(TransactionReply::Partitions(results))) => {
                Verdict::Partitions(results)
            }
            Reply::Coordinate(coordinator::Reply::Share(reply)) => Verdict::ShareState(reply),
            Reply::Coordinate(coordinator::Reply::Refused(error)) => Verdict::Refused(error),
            Reply::ShareForget => Verdict::ShareForget,
            Reply::CopyRun(chunks) => Verdict::CopyRun(chunks),
            other => unreachable!("not a reply to an inter-broker request: {other:?}"),
        }
    }

    pub(super) fn into_reply(self) -> Reply {
        match self {
            Verdict::WriteMarkers(errors) => Reply::WriteMarkers(errors),
            Verdict::Partitions(results) => {
                Reply::Coordinate(coordinator::Reply::Transaction(TransactionReply::Partitions(results)))
            }
            Verdict::ShareState(reply) => Reply::Coordinate(coordinator::Reply::Share(reply)),
            Verdict::Refused(error) => Reply::Coordinate(coordinator::Reply::Refused(error)),
            Verdict::ShareForget => Reply::ShareForget,
            Verdict::CopyRun(chunks) => Reply::CopyRun(chunks),
        }
    }
}

fields!(MarkerPart { id, marker, bumped });
fields!(EndTransactionMarker { committed, producer_id, producer_epoch, coordinator_epoch });
fields!(Producer { id, epoch });
fields!(RunOf { id, base_offset, end_offset, bytes });
fields!(SharesOf { group, ids });
fields!(ShareRequest { key, action });
fields!(SharePartitionKey { group, topic_id, partition });
variants!(ShareAction {
    1 => Initialize { state_epoch, start_offset },
    2 => Read { leader_epoch },
    3 => Write { state_epoch, leader_epoch, start_offset, batches },
    4 => Delete { newest_epoch },
    5 => Summarize,
});
variants!(ShareReply { 1 => Done(result), 2 => Read(result), 3 => Summary(result) });
fields!(ShareRead { state_epoch, start_offset, batches });
fields!(ShareSummary { state_epoch, leader_epoch, start_offset });
fields!(ReadBatch { first_offset, last_offset, delivery_state, delivery_count });
fields!(WrittenBatch { first_offset, last_offset, delivery_state, delivery_count });
sent_as!(ShareRefusal: ErrorCode, |refusal| refusal.0, |error| Some(ShareRefusal(error, "The share coordinator rejected the request.")));
