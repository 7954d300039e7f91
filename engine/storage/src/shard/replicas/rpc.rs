//! The wire format of the frames on a link, and of the inter-broker RPC requests and responses in them.
//!
//! Most RPCs correspond to Kafka APIs: WriteTxnMarkers, AddPartitionsToTxn, ListOffsets and the share group state APIs.
//! The others repair corrupt data, give a new follower the log state, apply a follower's throttle, free a
//! follower's disk space, measure consumer lag, append dead letters, serve the rounds of mirrors, and
//! announce the stop of a follower.

use std::io;

use bytes::Bytes;
use engine_coordinator::Producer;
use engine_coordinator::group::mirrored::MirroredOffsets;
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_coordinator::share_state::{ShareReply, ShareRequest};
use engine_coordinator::transaction::state::Partitions;
use engine_coordinator::transaction::{TransactionReply, TransactionRequest};
use engine_metadata::MetadataImage;
use engine_replication::message::Message;
use engine_runtime::link::field::{fields, variants};
use wire::protocol::ErrorCode;

use crate::log::PartitionId;
use crate::shard::message::{
    LagOrigin, ListOffset, ListedOffset, LogStateRequest, MarkerPart, MirrorProgress, PartitionLag, ReclaimPart,
    RepairRange, Reply, Request, SharePartitionIds, StopNotice,
};

/// The body of a message between shards of different brokers.
#[derive(Debug)]
pub(super) enum Frame {
    Replication(Message),
    /// An inter-broker request, with a correlation id that the response echoes.
    Request(u64, RpcRequest),
    Response(u64, Option<RpcResponse>),
    /// From a follower: its broker is receiving a backlog, from any leader.
    CopyingBacklog,
}
variants!(Frame {
    1 => Replication(message),
    2 => Request(number, rpc),
    3 => Response(number, rpc_response),
    4 => CopyingBacklog,
});

/// Returns the error for a [`Frame`] that only the other end of a link may receive.
pub(super) fn wrong_direction() -> io::Error {
    io::Error::other("received a replication message that is only valid in the opposite direction")
}

/// The subset of shard requests that can be sent to another broker.
#[derive(Debug)]
pub(super) enum RpcRequest {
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
    ShareInvalidate(SharePartitionIds),
    CopyRange(RepairRange),
    ReclaimSpace(Vec<ReclaimPart>),
    LogState(LogStateRequest),
    ListOffsets(Vec<ListOffset>),
    AcquireFollowerRate(u64),
    AcquireMoveRate(u64),
    Lag(Vec<(PartitionId, LagOrigin)>),
    Append(PartitionId, Bytes),
    MirrorProgress {
        ids: Vec<PartitionId>,
        released_starts: Vec<i64>,
    },
    MirrorOffsets(PartitionId, Box<MirroredOffsets>),
    FollowerStops(StopNotice),
}
variants!(RpcRequest {
    1 => WriteMarkers(parts),
    2 => AddPartitions { at, transactional_id, producer, partitions, bumps_epoch, verify_only },
    3 => ShareState(at, request),
    4 => ShareInvalidate(of),
    5 => CopyRange(range),
    6 => LogState(request),
    7 => ListOffsets(parts),
    8 => AcquireFollowerRate(bytes),
    9 => AcquireMoveRate(bytes),
    10 => Lag(offsets),
    11 => ReclaimSpace(parts),
    12 => Append(id, records),
    13 => MirrorProgress { ids, released_starts },
    14 => MirrorOffsets(at, offsets),
    #[since(V4)]
    15 => FollowerStops(notice),
});

/// The response to an `RpcRequest`.
#[derive(Debug)]
pub(super) enum RpcResponse {
    WriteMarkers(Vec<ErrorCode>),
    Partitions(Vec<(String, i32, ErrorCode)>),
    ShareState(ShareReply),
    Rejected(ErrorCode),
    ShareInvalidate,
    CopyRange(Vec<Bytes>),
    ReclaimSpace(Vec<Option<i64>>),
    LogState(Option<(Bytes, i64)>),
    ListOffsets(Vec<ListedOffset>),
    AcquireFollowerRate,
    Lag(Vec<Result<PartitionLag, ErrorCode>>),
    Append(ErrorCode),
    MirrorProgress(Vec<Option<MirrorProgress>>),
    MirrorOffsets(bool),
    FollowerStops(Vec<PartitionId>),
}
variants!(RpcResponse {
    1 => WriteMarkers(errors),
    2 => Partitions(results),
    3 => ShareState(reply),
    4 => Rejected(error),
    5 => ShareInvalidate,
    6 => CopyRange(chunks),
    7 => LogState(state),
    8 => ListOffsets(offsets),
    9 => AcquireFollowerRate,
    10 => Lag(lags),
    11 => ReclaimSpace(ends),
    12 => Append(error),
    13 => MirrorProgress(progress),
    14 => MirrorOffsets(is_in_use),
    #[since(V4)]
    15 => FollowerStops(unconfirmed),
});

impl RpcRequest {
    /// Converts a shard request to its wire form.
    ///
    /// # Panics
    /// If this kind of request is never sent between brokers.
    pub(super) fn of(request: Request) -> RpcRequest {
        match request {
            Request::WriteMarkers(parts) => RpcRequest::WriteMarkers(parts),
            Request::Coordinate(
                at,
                engine_coordinator::Request::Transaction(TransactionRequest::AddPartitions {
                    transactional_id,
                    producer,
                    partitions,
                    bumps_epoch,
                    verify_only,
                }),
            ) => RpcRequest::AddPartitions { at, transactional_id, producer, partitions, bumps_epoch, verify_only },
            Request::Coordinate(at, engine_coordinator::Request::Share(request)) => RpcRequest::ShareState(at, request),
            Request::ShareInvalidate(of) => RpcRequest::ShareInvalidate(of),
            Request::LogState(request) => RpcRequest::LogState(request),
            Request::Append(id, records) => RpcRequest::Append(id, records),
            Request::Lag(offsets) => RpcRequest::Lag(offsets),
            Request::MirrorProgress(ids, released_starts) => RpcRequest::MirrorProgress { ids, released_starts },
            Request::Coordinate(at, engine_coordinator::Request::Group(GroupRequest::MirrorOffsets(offsets))) => {
                RpcRequest::MirrorOffsets(at, offsets)
            }
            Request::ListOffsets(parts) => RpcRequest::ListOffsets(parts),
            Request::AcquireFollowerRate(bytes) => RpcRequest::AcquireFollowerRate(bytes),
            Request::AcquireMoveRate(bytes) => RpcRequest::AcquireMoveRate(bytes),
            Request::ReclaimSpace(parts) => RpcRequest::ReclaimSpace(parts),
            Request::FollowerStops(notice) => RpcRequest::FollowerStops(notice),
            Request::CopyRange(range) => RpcRequest::CopyRange(range),
            other => unreachable!("request cannot be sent to another broker: {other:?}"),
        }
    }

    /// Converts a request received from another broker into a shard request.
    ///
    /// Returns `None` if the request adds a partition to a transaction and this broker's metadata `image` does not have
    /// that partition yet. The transaction coordinator would mistake the partition for a deleted one, and write no
    /// commit or abort marker to it.
    pub(super) fn into_request(self, image: &MetadataImage) -> Option<Request> {
        Some(match self {
            RpcRequest::WriteMarkers(parts) => Request::WriteMarkers(parts),
            RpcRequest::AddPartitions { at, transactional_id, producer, partitions, bumps_epoch, verify_only } => {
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
                Request::Coordinate(at, engine_coordinator::Request::Transaction(request))
            }
            RpcRequest::ShareState(at, request) => Request::Coordinate(at, engine_coordinator::Request::Share(request)),
            RpcRequest::ShareInvalidate(of) => Request::ShareInvalidate(of),
            RpcRequest::LogState(request) => Request::LogState(request),
            RpcRequest::Append(id, records) => Request::Append(id, records),
            RpcRequest::Lag(offsets) => Request::Lag(offsets),
            RpcRequest::MirrorProgress { ids, released_starts } => Request::MirrorProgress(ids, released_starts),
            RpcRequest::MirrorOffsets(at, offsets) => {
                Request::Coordinate(at, engine_coordinator::Request::Group(GroupRequest::MirrorOffsets(offsets)))
            }
            RpcRequest::ListOffsets(parts) => Request::ListOffsets(parts),
            RpcRequest::AcquireFollowerRate(bytes) => Request::AcquireFollowerRate(bytes),
            RpcRequest::AcquireMoveRate(bytes) => Request::AcquireMoveRate(bytes),
            RpcRequest::ReclaimSpace(parts) => Request::ReclaimSpace(parts),
            RpcRequest::FollowerStops(notice) => Request::FollowerStops(notice),
            RpcRequest::CopyRange(range) => Request::CopyRange(range),
        })
    }
}

impl RpcResponse {
    pub(super) fn of(reply: Reply) -> RpcResponse {
        match reply {
            Reply::WriteMarkers(errors) => RpcResponse::WriteMarkers(errors),
            Reply::Coordinate(engine_coordinator::Reply::Transaction(TransactionReply::Partitions(results))) => {
                RpcResponse::Partitions(results)
            }
            Reply::Coordinate(engine_coordinator::Reply::Share(reply)) => RpcResponse::ShareState(reply),
            Reply::Coordinate(engine_coordinator::Reply::Rejected(error)) => RpcResponse::Rejected(error),
            Reply::ShareInvalidate => RpcResponse::ShareInvalidate,
            Reply::CopyRange(Some(chunks)) => RpcResponse::CopyRange(chunks),
            Reply::LogState(state) => RpcResponse::LogState(state),
            Reply::Append(error) => RpcResponse::Append(error),
            Reply::Lag(lags) => RpcResponse::Lag(lags),
            Reply::MirrorProgress(progress) => RpcResponse::MirrorProgress(progress),
            Reply::Coordinate(engine_coordinator::Reply::Group(GroupReply::MirrorOffsets { is_in_use })) => {
                RpcResponse::MirrorOffsets(is_in_use)
            }
            Reply::ListOffsets(offsets) => RpcResponse::ListOffsets(offsets),
            Reply::AcquireFollowerRate => RpcResponse::AcquireFollowerRate,
            Reply::ReclaimSpace(ends) => RpcResponse::ReclaimSpace(ends),
            Reply::FollowerStops(unconfirmed) => RpcResponse::FollowerStops(unconfirmed),
            Reply::CopyRange(None) => RpcResponse::Rejected(ErrorCode::ReplicaNotAvailable),
            other => unreachable!("expected a reply to an inter-broker request, but got: {other:?}"),
        }
    }

    pub(super) fn into_reply(self) -> Reply {
        match self {
            RpcResponse::WriteMarkers(errors) => Reply::WriteMarkers(errors),
            RpcResponse::Partitions(results) => {
                Reply::Coordinate(engine_coordinator::Reply::Transaction(TransactionReply::Partitions(results)))
            }
            RpcResponse::ShareState(reply) => Reply::Coordinate(engine_coordinator::Reply::Share(reply)),
            RpcResponse::Rejected(error) => Reply::Coordinate(engine_coordinator::Reply::Rejected(error)),
            RpcResponse::ShareInvalidate => Reply::ShareInvalidate,
            RpcResponse::LogState(state) => Reply::LogState(state),
            RpcResponse::Append(error) => Reply::Append(error),
            RpcResponse::Lag(lags) => Reply::Lag(lags),
            RpcResponse::MirrorProgress(progress) => Reply::MirrorProgress(progress),
            RpcResponse::MirrorOffsets(is_in_use) => Reply::Coordinate(GroupReply::MirrorOffsets { is_in_use }.into()),
            RpcResponse::ListOffsets(offsets) => Reply::ListOffsets(offsets),
            RpcResponse::AcquireFollowerRate => Reply::AcquireFollowerRate,
            RpcResponse::ReclaimSpace(ends) => Reply::ReclaimSpace(ends),
            RpcResponse::FollowerStops(unconfirmed) => Reply::FollowerStops(unconfirmed),
            RpcResponse::CopyRange(chunks) => Reply::CopyRange(Some(chunks)),
        }
    }
}

fields!(LogStateRequest { id, leader_epoch, offset });
fields!(ListOffset { id, current_leader_epoch, timestamp, read_committed, allow_follower });
fields!(ListedOffset { error, timestamp, offset, leader_epoch });
variants!(LagOrigin { 1 => Offset(offset), 2 => Age(age_ms) });
fields!(PartitionLag { offset, start, stable_end, end, age_ms, is_estimate, retention_ratio });
fields!(MarkerPart { id, marker, bumped });
fields!(ReclaimPart { id, end, log_end });
fields!(RepairRange { id, base_offset, end_offset, bytes });
fields!(SharePartitionIds { group, ids });
fields!(StopNotice { broker, incarnation, step, partitions });

#[cfg(test)]
mod tests {
    #[test]
    fn frames_match_the_golden_files() {
        use engine_runtime::link::{golden, samples};
        samples::check_golden::<super::Frame>("shard-messages", golden::link_versions());
    }
}
