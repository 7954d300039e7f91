//! Builds the response that rejects a whole request with one error code, without calling the request's handler.
//!
//! Most responses have a top-level error code. The others repeat the topics, partitions or groups of the request, each
//! with the code. Invariant: the result depends only on the request, so it reveals nothing to an unauthenticated
//! client.

use wire::protocol::messages::*;
use wire::protocol::{Decoder, ErrorCode, Request};

use crate::apis::Api;
use crate::limits;
use crate::request::{RequestContext, Response};

/// Sets fields of the response struct `$to` from the request struct `$from`. The forms of a field are:
/// - `field`: the error code.
/// - `field = source`: a copy of the request's field, or with `*` of the array element itself.
/// - `field = source { ... }`: one element per element of the request's array. `source?` is a nullable array, and
///   `outer.source` are the arrays in all elements of `outer`.
macro_rules! fill {
    ($to:ident $from:ident $code:ident;) => {};
    ($to:ident $from:ident $code:ident; $field:ident $(, $($rest:tt)*)?) => {
        $to.$field = $code;
        fill!($to $from $code; $($($rest)*)?);
    };
    ($to:ident $from:ident $code:ident; $field:ident = * $(, $($rest:tt)*)?) => {
        copy(&mut $to.$field, $from);
        fill!($to $from $code; $($($rest)*)?);
    };
    ($to:ident $from:ident $code:ident; $field:ident = $source:ident $(, $($rest:tt)*)?) => {
        copy(&mut $to.$field, &$from.$source);
        fill!($to $from $code; $($($rest)*)?);
    };
    ($to:ident $from:ident $code:ident; $field:ident = $source:ident { $($inner:tt)* } $(, $($rest:tt)*)?) => {
        fill!(@array $to.$field, $from.$source.iter(), $code; $($inner)*);
        fill!($to $from $code; $($($rest)*)?);
    };
    ($to:ident $from:ident $code:ident; $field:ident = $source:ident ? { $($inner:tt)* } $(, $($rest:tt)*)?) => {
        fill!(@array $to.$field, $from.$source.iter().flatten(), $code; $($inner)*);
        fill!($to $from $code; $($($rest)*)?);
    };
    ($to:ident $from:ident $code:ident; $field:ident = $outer:ident.$source:ident { $($inner:tt)* }) => {
        fill!(@array $to.$field, $from.$outer.iter().flat_map(|it| &it.$source), $code; $($inner)*);
    };
    (@array $array:expr, $sources:expr, $code:ident; $($inner:tt)*) => {
        for _source in $sources {
            let mut element = new_element(&$array);
            fill!(element _source $code; $($inner)*);
            $array.push(element);
        }
    };
}

/// Expands to a match on the API of `$context`, with one [`fill`] per API.
macro_rules! responses {
    ($context:ident $code:ident; $($api:ident($request:ident) { $($fields:tt)* })*) => {
        match $context.api {
            $(Api::$api => respond::<$request>($context, |_request, response| {
                fill!(response _request $code; $($fields)*);
            }),)*
            Api::CorelogRemoteStorage | Api::CorelogOperations | Api::CorelogLag | Api::CorelogNodeStats
            | Api::CorelogDiagnostics | Api::CorelogSummary | Api::CorelogMirrors | Api::CorelogSchemas => None,
        }
    };
}

/// Returns the response that rejects the request in `context` with `error`. Returns `None` if the request expects no
/// response, is malformed, is too large to decode without reserving memory, or belongs to Corelog's own API.
pub(super) fn error_response(context: &RequestContext, error: ErrorCode) -> Option<Response> {
    if context.api == Api::Produce && decode::<ProduceRequest<'_>>(context)?.acks == 0 {
        return None;
    }
    let code = error.code();
    responses! { context code;
        Produce(ProduceRequest) {
            responses = topic_data {
                name = name, topic_id = topic_id, partition_responses = partition_data { index = index, error_code }
            }
        }
        Fetch(FetchRequest) {
            error_code,
            responses = topics {
                topic = topic, topic_id = topic_id, partitions = partitions { partition_index = partition, error_code }
            }
        }
        ListOffsets(ListOffsetsRequest) {
            topics = topics { name = name, partitions = partitions { partition_index = partition_index, error_code } }
        }
        Metadata(MetadataRequest) { error_code, topics = topics? { name = name, topic_id = topic_id, error_code } }
        OffsetCommit(OffsetCommitRequest) {
            topics = topics {
                name = name,
                topic_id = topic_id,
                partitions = partitions { partition_index = partition_index, error_code }
            }
        }
        OffsetFetch(OffsetFetchRequest) {
            error_code,
            topics = topics? { name = name, partitions = partition_indexes { partition_index = *, error_code } },
            groups = groups { group_id = group_id, error_code }
        }
        FindCoordinator(FindCoordinatorRequest) { error_code, coordinators = coordinator_keys { key = *, error_code } }
        JoinGroup(JoinGroupRequest) { error_code }
        Heartbeat(HeartbeatRequest) { error_code }
        LeaveGroup(LeaveGroupRequest) { error_code }
        SyncGroup(SyncGroupRequest) { error_code }
        DescribeGroups(DescribeGroupsRequest) { groups = groups { group_id = *, error_code } }
        ListGroups(ListGroupsRequest) { error_code }
        SaslHandshake(SaslHandshakeRequest) { error_code }
        ApiVersions(ApiVersionsRequest) { error_code }
        CreateTopics(CreateTopicsRequest) { topics = topics { name = name, error_code } }
        DeleteTopics(DeleteTopicsRequest) {
            responses = topics { name = name, topic_id = topic_id, error_code },
            responses = topic_names { name = *, error_code }
        }
        DeleteRecords(DeleteRecordsRequest) {
            topics = topics { name = name, partitions = partitions { partition_index = partition_index, error_code } }
        }
        InitProducerId(InitProducerIdRequest) { error_code }
        OffsetForLeaderEpoch(OffsetForLeaderEpochRequest) {
            topics = topics { topic = topic, partitions = partitions { partition = partition, error_code } }
        }
        AddPartitionsToTxn(AddPartitionsToTxnRequest) {
            error_code,
            results_by_topic_v3_and_below = v3_and_below_topics {
                name = name, results_by_partition = partitions { partition_index = *, partition_error_code }
            }
        }
        AddOffsetsToTxn(AddOffsetsToTxnRequest) { error_code }
        EndTxn(EndTxnRequest) { error_code }
        WriteTxnMarkers(WriteTxnMarkersRequest) {
            markers = markers {
                producer_id = producer_id,
                topics = topics { name = name, partitions = partition_indexes { partition_index = *, error_code } }
            }
        }
        TxnOffsetCommit(TxnOffsetCommitRequest) {
            topics = topics {
                name = name,
                topic_id = topic_id,
                partitions = partitions { partition_index = partition_index, error_code }
            }
        }
        DescribeAcls(DescribeAclsRequest) { error_code }
        CreateAcls(CreateAclsRequest) { results = creations { error_code } }
        DeleteAcls(DeleteAclsRequest) { filter_results = filters { error_code } }
        DescribeConfigs(DescribeConfigsRequest) {
            results = resources { resource_type = resource_type, resource_name = resource_name, error_code }
        }
        AlterConfigs(AlterConfigsRequest) {
            responses = resources { resource_type = resource_type, resource_name = resource_name, error_code }
        }
        AlterReplicaLogDirs(AlterReplicaLogDirsRequest) {
            results = dirs.topics { topic_name = name, partitions = partitions { partition_index = *, error_code } }
        }
        DescribeLogDirs(DescribeLogDirsRequest) { error_code }
        SaslAuthenticate(SaslAuthenticateRequest) { error_code }
        CreatePartitions(CreatePartitionsRequest) { results = topics { name = name, error_code } }
        CreateDelegationToken(CreateDelegationTokenRequest) { error_code }
        RenewDelegationToken(RenewDelegationTokenRequest) { error_code }
        ExpireDelegationToken(ExpireDelegationTokenRequest) { error_code }
        DescribeDelegationToken(DescribeDelegationTokenRequest) { error_code }
        DeleteGroups(DeleteGroupsRequest) { results = groups_names { group_id = *, error_code } }
        ElectLeaders(ElectLeadersRequest) {
            error_code,
            replica_election_results = topic_partitions? {
                topic = topic, partition_result = partitions { partition_id = *, error_code }
            }
        }
        IncrementalAlterConfigs(IncrementalAlterConfigsRequest) {
            responses = resources { resource_type = resource_type, resource_name = resource_name, error_code }
        }
        AlterPartitionReassignments(AlterPartitionReassignmentsRequest) { error_code }
        ListPartitionReassignments(ListPartitionReassignmentsRequest) { error_code }
        OffsetDelete(OffsetDeleteRequest) { error_code }
        DescribeClientQuotas(DescribeClientQuotasRequest) { error_code }
        AlterClientQuotas(AlterClientQuotasRequest) {
            entries = entries { entity = entity { entity_type = entity_type, entity_name = entity_name }, error_code }
        }
        DescribeUserScramCredentials(DescribeUserScramCredentialsRequest) { error_code }
        AlterUserScramCredentials(AlterUserScramCredentialsRequest) {
            results = deletions { user = name, error_code }, results = upsertions { user = name, error_code }
        }
        DescribeQuorum(DescribeQuorumRequest) { error_code }
        UpdateFeatures(UpdateFeaturesRequest) { error_code }
        DescribeCluster(DescribeClusterRequest) { error_code }
        DescribeProducers(DescribeProducersRequest) {
            topics = topics { name = name, partitions = partition_indexes { partition_index = *, error_code } }
        }
        UnregisterController(UnregisterControllerRequest) { error_code }
        UnregisterBroker(UnregisterBrokerRequest) { error_code }
        DescribeTransactions(DescribeTransactionsRequest) {
            transaction_states = transactional_ids { transactional_id = *, error_code }
        }
        ListTransactions(ListTransactionsRequest) { error_code }
        ConsumerGroupHeartbeat(ConsumerGroupHeartbeatRequest) { error_code }
        ConsumerGroupDescribe(ConsumerGroupDescribeRequest) { groups = group_ids { group_id = *, error_code } }
        ListConfigResources(ListConfigResourcesRequest) { error_code }
        DescribeTopicPartitions(DescribeTopicPartitionsRequest) { topics = topics { name = name, error_code } }
        ShareGroupHeartbeat(ShareGroupHeartbeatRequest) { error_code }
        ShareGroupDescribe(ShareGroupDescribeRequest) { groups = group_ids { group_id = *, error_code } }
        StreamsGroupHeartbeat(StreamsGroupHeartbeatRequest) { error_code }
        StreamsGroupDescribe(StreamsGroupDescribeRequest) { groups = group_ids { group_id = *, error_code } }
        ShareFetch(ShareFetchRequest) { error_code }
        ShareAcknowledge(ShareAcknowledgeRequest) { error_code }
        AddRaftVoter(AddRaftVoterRequest) { error_code }
        RemoveRaftVoter(RemoveRaftVoterRequest) { error_code }
        InitializeShareGroupState(InitializeShareGroupStateRequest) {
            results = topics { topic_id = topic_id, partitions = partitions { partition = partition, error_code } }
        }
        ReadShareGroupState(ReadShareGroupStateRequest) {
            results = topics { topic_id = topic_id, partitions = partitions { partition = partition, error_code } }
        }
        WriteShareGroupState(WriteShareGroupStateRequest) {
            results = topics { topic_id = topic_id, partitions = partitions { partition = partition, error_code } }
        }
        DeleteShareGroupState(DeleteShareGroupStateRequest) {
            results = topics { topic_id = topic_id, partitions = partitions { partition = partition, error_code } }
        }
        ReadShareGroupStateSummary(ReadShareGroupStateSummaryRequest) {
            results = topics { topic_id = topic_id, partitions = partitions { partition = partition, error_code } }
        }
        DescribeShareGroupOffsets(DescribeShareGroupOffsetsRequest) {
            groups = groups { group_id = group_id, error_code }
        }
        AlterShareGroupOffsets(AlterShareGroupOffsetsRequest) { error_code }
        DeleteShareGroupOffsets(DeleteShareGroupOffsetsRequest) { error_code }
    }
}

fn decode<'a, R: Request<'a>>(context: &'a RequestContext) -> Option<R> {
    let body = Some(context.body()).filter(|body| body.len() <= limits::SMALL_REQUEST)?;
    R::decode(&mut Decoder::with_max_elements(body, limits::MAX_UNRESERVED_ELEMENTS), context.version).ok()
}

fn respond<'a, R: Request<'a, Response<'a>: Default>>(
    context: &'a RequestContext,
    fill: impl FnOnce(&R, &mut R::Response<'a>),
) -> Option<Response> {
    let mut response = Default::default();
    fill(&decode(context)?, &mut response);
    context.respond(&response).ok()
}

fn new_element<T: Default>(_array: &[T]) -> T {
    T::default()
}

fn copy<T: Clone>(to: &mut impl From<T>, from: &T) {
    *to = From::from(from.clone());
}
