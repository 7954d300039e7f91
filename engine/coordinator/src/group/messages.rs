//! The requests that the group coordinator takes, and its replies.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use wire::protocol::ErrorCode;
use wire::protocol::messages::consumer_group_describe::DescribedGroup as DescribedConsumerGroup;
use wire::protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use wire::protocol::messages::delete_groups::DeletableGroupResult;
use wire::protocol::messages::describe_groups::DescribedGroup;
use wire::protocol::messages::heartbeat::HeartbeatRequest;
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use wire::protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse};
use wire::protocol::messages::list_groups::ListedGroup;
use wire::protocol::messages::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use wire::protocol::messages::offset_delete::{OffsetDeleteRequest, OffsetDeleteResponse};
use wire::protocol::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchResponseGroup};
use wire::protocol::messages::streams_group_describe::DescribedGroup as DescribedStreamsGroup;
use wire::protocol::messages::streams_group_heartbeat::StreamsGroupHeartbeatRequest;
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use wire::protocol::messages::txn_offset_commit::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};

use super::baselines::BaselineOffsets;
use super::consumer::regexes::ResolvedRegex;
use super::mirrored;
use super::positions::GroupPositions;
use super::share::requests::{ShareGroupReply, ShareGroupRequest};
use super::streams::StreamsHeartbeatReply;

/// The client that sent a request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Client {
    /// The client id from the request header.
    pub id: String,
    /// The client's address with a leading slash, as Java formats it.
    pub host: String,
}

/// The error code and message with which a group request is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupError(pub ErrorCode, pub String);

/// A predicate that returns true if the client is authorized to see the named topic.
type TopicPredicate = dyn Fn(&str) -> bool + Send + Sync;

/// The topics that a client is authorized to see. Supplied by the request handler.
#[derive(Clone, Default)]
pub struct VisibleTopics(Option<Arc<TopicPredicate>>);

impl VisibleTopics {
    /// Creates a filter that lets a client see only the topics for which `may_see` returns true. The answers of
    /// `may_see` are not cached.
    pub fn only(may_see: impl Fn(&str) -> bool + Send + Sync + 'static) -> VisibleTopics {
        VisibleTopics(Some(Arc::new(may_see)))
    }

    /// Returns true if the client is authorized to see `topic`.
    pub(crate) fn contains(&self, topic: &str) -> bool {
        self.0.as_ref().is_none_or(|may_see| may_see(topic))
    }
}

impl fmt::Debug for VisibleTopics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_none() { "Visible(all)" } else { "Visible(some)" })
    }
}

/// A request to the group coordinator: a client request, or the part of one that concerns a single group.
#[derive(Debug)]
pub enum GroupRequest {
    /// JoinGroup: a classic member joins or rejoins.
    Join {
        /// The decoded request.
        request: JoinGroupRequest<'static>,
        /// The API version of the request.
        version: i16,
        /// The client that sent the request.
        client: Client,
    },
    /// SyncGroup: a classic member requests its assignment.
    Sync(SyncGroupRequest<'static>),
    /// Heartbeat: a classic member keeps its session alive.
    Heartbeat(HeartbeatRequest<'static>),
    /// LeaveGroup, normalized to the batched form of version 3 and later.
    Leave(LeaveGroupRequest<'static>),
    /// OffsetCommit. The caller has checked that the topics exist.
    Commit {
        /// The decoded request.
        request: OffsetCommitRequest<'static>,
        /// The API version of the request.
        version: i16,
    },
    /// Commits offsets from a backup, for the partitions in which the group has none. The group may have members. The
    /// reply is that of an OffsetCommit.
    RestoreOffsets(OffsetCommitRequest<'static>),
    /// Stores offsets that a mirror has copied.
    MirrorOffsets(Box<mirrored::MirroredOffsets>),
    /// TxnOffsetCommit. The caller has checked that the transaction is open and that the topics exist.
    CommitInTransaction {
        /// The decoded request.
        request: TxnOffsetCommitRequest<'static>,
        /// The API version of the request.
        version: i16,
    },
    /// OffsetFetch for one group.
    Fetch {
        /// The group's part of the request.
        request: OffsetFetchRequestGroup<'static>,
        /// The request's `require_stable` flag: the client must wait for offsets that are pending in open transactions.
        stable: bool,
        /// Maximum size of the offsets in the response, in bytes. A larger result fails with INVALID_REQUEST.
        max_bytes: usize,
    },
    /// OffsetDelete. The caller has checked that the topics exist.
    DeleteOffsets(OffsetDeleteRequest<'static>),
    /// DescribeGroups for these classic group ids. The reply keeps their order.
    Describe(Vec<String>),
    /// ListGroups, filtered by state and type. An empty filter matches every group.
    List {
        /// The group states to include, in lower case.
        states: Arc<BTreeSet<String>>,
        /// The group types to include, in lower case.
        types: Arc<BTreeSet<String>>,
    },
    /// DeleteGroups for these group ids. The reply keeps their order.
    Delete(Vec<String>),
    /// The remainder of a `Delete` request that has filled a step.
    ContinueDelete {
        /// All group ids of the request.
        ids: Vec<String>,
        /// The results for the first groups.
        results: Vec<DeletableGroupResult<'static>>,
    },
    /// Asks how much memory a description of each of these groups can need. The reply keeps their order.
    Measure(Vec<String>),
    /// ConsumerGroupHeartbeat (KIP-848): a member joins, leaves or keeps its session alive.
    ConsumerHeartbeat {
        /// The decoded request.
        request: ConsumerGroupHeartbeatRequest<'static>,
        /// The client that sent the request.
        client: Client,
        /// The topics that the client is authorized to see.
        visible: VisibleTopics,
        /// The topics that match the member's subscription regex, if they were looked up before this heartbeat is
        /// handled. That happens only for a regex that is new to the group. Otherwise `None`.
        resolved_regex: Option<Box<ResolvedRegex>>,
    },
    /// ConsumerGroupDescribe for these group ids. The reply keeps their order.
    ConsumerDescribe(Vec<String>),
    /// A share group request.
    Share(ShareGroupRequest),
    /// StreamsGroupHeartbeat (KIP-1071). The caller has checked the names of the topology's topics.
    StreamsHeartbeat {
        /// The decoded request.
        request: Box<StreamsGroupHeartbeatRequest<'static>>,
        /// The API version of the request.
        version: i16,
        /// The client that sent the request.
        client: Client,
    },
    /// StreamsGroupDescribe for these group ids. The reply keeps their order.
    StreamsDescribe(Vec<String>),
    /// Asks for the committed offsets and baselines of the group with this id.
    Positions(String),
    /// Stores the offsets of baselines.
    SetBaselines(Vec<BaselineOffsets>),
}

/// The reply to the `GroupRequest` variant of the same name.
#[derive(Debug, Clone, PartialEq)]
pub enum GroupReply {
    /// The reply to [`GroupRequest::MirrorOffsets`].
    MirrorOffsets {
        /// True if the group has members or commits of its own, so that some offsets were left out.
        is_in_use: bool,
    },
    /// The JoinGroup response.
    Join(JoinGroupResponse<'static>),
    /// The SyncGroup response.
    Sync(SyncGroupResponse<'static>),
    /// The error code of the Heartbeat response.
    Heartbeat(ErrorCode),
    /// The LeaveGroup response.
    Leave(LeaveGroupResponse<'static>),
    /// The OffsetCommit response.
    Commit(OffsetCommitResponse<'static>),
    /// The TxnOffsetCommit response.
    CommitInTransaction(TxnOffsetCommitResponse<'static>),
    /// One group's part of the OffsetFetch response. The response has a size limit, and the `usize` is the number of
    /// bytes left for further groups.
    Fetch(OffsetFetchResponseGroup<'static>, usize),
    /// The OffsetDelete response.
    DeleteOffsets(OffsetDeleteResponse<'static>),
    /// One description per requested classic group.
    Describe(Vec<DescribedGroup<'static>>),
    /// The matching groups, sorted by group id.
    List(Vec<ListedGroup<'static>>),
    /// One deletion result per requested group.
    Delete(Vec<DeletableGroupResult<'static>>),
    /// The bytes for each requested group, or 0 if it does not exist.
    Measure(Vec<usize>),
    /// The ConsumerGroupHeartbeat response.
    ConsumerHeartbeat(ConsumerGroupHeartbeatResponse<'static>),
    /// One description per requested consumer group.
    ConsumerDescribe(Vec<DescribedConsumerGroup<'static>>),
    /// The reply to a share group request.
    Share(ShareGroupReply),
    /// The StreamsGroupHeartbeat response, and the topics to create.
    StreamsHeartbeat(Box<StreamsHeartbeatReply>),
    /// One description per requested streams group.
    StreamsDescribe(Vec<DescribedStreamsGroup<'static>>),
    /// The group's positions, or `None` if the group does not exist.
    Positions(Option<GroupPositions>),
    /// The offsets are stored.
    SetBaselines,
}
