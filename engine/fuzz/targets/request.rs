//! Fuzzes the decoding of request headers and bodies for every API and version.
//!
//! No input may panic or exceed the fuzzer's memory limits. A decoded request must survive a round trip through the
//! encoder.
#![no_main]

use libfuzzer_sys::fuzz_target;
use wire::protocol::messages::*;
use wire::protocol::{ApiKey, Decoder, Encoder, Message, RequestHeader};

macro_rules! read_and_write {
    ($type:ident, $decoder:expr, $version:expr) => {{
        let Ok(message) = $type::decode($decoder, $version) else { return };
        let written = write(|e| message.encode(e, $version));
        let mut decoder = Decoder::new(&written);
        let again = $type::decode(&mut decoder, $version).expect("an encoded request must decode");
        assert_eq!(decoder.finish(), Ok(()), "decoding must consume the whole encoded request");
        // Compare bytes rather than values, because a request may contain NaN.
        assert_eq!(write(|e| again.encode(e, $version)), written);
    }};
}

fn write(encode: impl FnOnce(&mut Encoder)) -> bytes::Bytes {
    let mut encoder = Encoder::new();
    encode(&mut encoder);
    encoder.finish_contiguous().expect("a decoded request must encode")
}

/// Generates a fuzz function per API. The exhaustive match makes the compiler check that no API is missing.
macro_rules! apis {
    ($($api:ident => $request:ident;)*) => {
        fn body(api_key: ApiKey, decoder: &mut Decoder<'_>, version: i16) {
            match api_key {
                $(ApiKey::$api => {
                    fn one(decoder: &mut Decoder<'_>, version: i16) {
                        read_and_write!($request, decoder, version);
                    }
                    one(decoder, version);
                })*
            }
        }
    };
}

fuzz_target!(|data: &[u8]| {
    let mut decoder = Decoder::new(data);
    let Ok(header) = RequestHeader::decode(&mut decoder) else { return };
    if header.is_supported_version() {
        let written = write(|e| header.encode(e));
        assert_eq!(RequestHeader::decode(&mut Decoder::new(&written)), Ok(header.clone()));
    }
    body(header.api_key, &mut decoder, header.api_version);
});

apis! {
    Produce => ProduceRequest;
    Fetch => FetchRequest;
    ListOffsets => ListOffsetsRequest;
    Metadata => MetadataRequest;
    OffsetCommit => OffsetCommitRequest;
    OffsetFetch => OffsetFetchRequest;
    FindCoordinator => FindCoordinatorRequest;
    JoinGroup => JoinGroupRequest;
    Heartbeat => HeartbeatRequest;
    LeaveGroup => LeaveGroupRequest;
    SyncGroup => SyncGroupRequest;
    DescribeGroups => DescribeGroupsRequest;
    ListGroups => ListGroupsRequest;
    SaslHandshake => SaslHandshakeRequest;
    ApiVersions => ApiVersionsRequest;
    CreateTopics => CreateTopicsRequest;
    DeleteTopics => DeleteTopicsRequest;
    DeleteRecords => DeleteRecordsRequest;
    InitProducerId => InitProducerIdRequest;
    OffsetForLeaderEpoch => OffsetForLeaderEpochRequest;
    AddPartitionsToTxn => AddPartitionsToTxnRequest;
    AddOffsetsToTxn => AddOffsetsToTxnRequest;
    EndTxn => EndTxnRequest;
    WriteTxnMarkers => WriteTxnMarkersRequest;
    TxnOffsetCommit => TxnOffsetCommitRequest;
    DescribeAcls => DescribeAclsRequest;
    CreateAcls => CreateAclsRequest;
    DeleteAcls => DeleteAclsRequest;
    DescribeConfigs => DescribeConfigsRequest;
    AlterConfigs => AlterConfigsRequest;
    AlterReplicaLogDirs => AlterReplicaLogDirsRequest;
    DescribeLogDirs => DescribeLogDirsRequest;
    SaslAuthenticate => SaslAuthenticateRequest;
    CreatePartitions => CreatePartitionsRequest;
    CreateDelegationToken => CreateDelegationTokenRequest;
    RenewDelegationToken => RenewDelegationTokenRequest;
    ExpireDelegationToken => ExpireDelegationTokenRequest;
    DescribeDelegationToken => DescribeDelegationTokenRequest;
    DeleteGroups => DeleteGroupsRequest;
    ElectLeaders => ElectLeadersRequest;
    IncrementalAlterConfigs => IncrementalAlterConfigsRequest;
    AlterPartitionReassignments => AlterPartitionReassignmentsRequest;
    ListPartitionReassignments => ListPartitionReassignmentsRequest;
    OffsetDelete => OffsetDeleteRequest;
    DescribeClientQuotas => DescribeClientQuotasRequest;
    AlterClientQuotas => AlterClientQuotasRequest;
    DescribeUserScramCredentials => DescribeUserScramCredentialsRequest;
    AlterUserScramCredentials => AlterUserScramCredentialsRequest;
    DescribeQuorum => DescribeQuorumRequest;
    UpdateFeatures => UpdateFeaturesRequest;
    DescribeCluster => DescribeClusterRequest;
    DescribeProducers => DescribeProducersRequest;
    UnregisterBroker => UnregisterBrokerRequest;
    UnregisterController => UnregisterControllerRequest;
    CorelogRemoteStorage => CorelogRemoteStorageRequest;
    CorelogOperations => CorelogOperationsRequest;
    CorelogLag => CorelogLagRequest;
    CorelogNodeStats => CorelogNodeStatsRequest;
    CorelogDiagnostics => CorelogDiagnosticsRequest;
    CorelogSummary => CorelogSummaryRequest;
    CorelogMirrors => CorelogMirrorsRequest;
    CorelogSchemas => CorelogSchemasRequest;
    DescribeTransactions => DescribeTransactionsRequest;
    ListTransactions => ListTransactionsRequest;
    ConsumerGroupHeartbeat => ConsumerGroupHeartbeatRequest;
    ConsumerGroupDescribe => ConsumerGroupDescribeRequest;
    GetTelemetrySubscriptions => GetTelemetrySubscriptionsRequest;
    PushTelemetry => PushTelemetryRequest;
    ListConfigResources => ListConfigResourcesRequest;
    DescribeTopicPartitions => DescribeTopicPartitionsRequest;
    ShareGroupHeartbeat => ShareGroupHeartbeatRequest;
    ShareGroupDescribe => ShareGroupDescribeRequest;
    StreamsGroupHeartbeat => StreamsGroupHeartbeatRequest;
    StreamsGroupDescribe => StreamsGroupDescribeRequest;
    ShareFetch => ShareFetchRequest;
    ShareAcknowledge => ShareAcknowledgeRequest;
    AddRaftVoter => AddRaftVoterRequest;
    RemoveRaftVoter => RemoveRaftVoterRequest;
    InitializeShareGroupState => InitializeShareGroupStateRequest;
    ReadShareGroupState => ReadShareGroupStateRequest;
    WriteShareGroupState => WriteShareGroupStateRequest;
    DeleteShareGroupState => DeleteShareGroupStateRequest;
    ReadShareGroupStateSummary => ReadShareGroupStateSummaryRequest;
    DescribeShareGroupOffsets => DescribeShareGroupOffsetsRequest;
    AlterShareGroupOffsets => AlterShareGroupOffsetsRequest;
    DeleteShareGroupOffsets => DeleteShareGroupOffsetsRequest;
}
