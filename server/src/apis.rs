//! The single list of Kafka APIs that the broker supports.

use engine::metadata::brokers::EndpointType;
use engine::protocol::ApiKey;

/// Declares the supported APIs. Matches on [`Api`] are exhaustive, so listing an API without a handler is a compile
/// error.
macro_rules! served {
    ($($api:ident,)* ; $($own:ident,)*) => {
        /// A Kafka API that the broker supports.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[expect(missing_docs, reason = "the variants are documented on ApiKey")]
        pub enum Api {
            $($api,)*
            $($own,)*
        }

        /// The keys of all supported Kafka APIs, in ascending order.
        pub const SERVED: &[ApiKey] = &[$(ApiKey::$api,)*];

        impl Api {
            /// Returns the API for `key`, or `None` if it is not supported.
            pub fn of(key: ApiKey) -> Option<Api> {
                match key {
                    $(ApiKey::$api => Some(Api::$api),)*
                    $(ApiKey::$own => Some(Api::$own),)*
                    _ => None,
                }
            }
        }
    };
}

served! {
    Produce,
    Fetch,
    ListOffsets,
    Metadata,
    OffsetCommit,
    OffsetFetch,
    FindCoordinator,
    JoinGroup,
    Heartbeat,
    LeaveGroup,
    SyncGroup,
    DescribeGroups,
    ListGroups,
    SaslHandshake,
    ApiVersions,
    CreateTopics,
    DeleteTopics,
    DeleteRecords,
    InitProducerId,
    OffsetForLeaderEpoch,
    AddPartitionsToTxn,
    AddOffsetsToTxn,
    EndTxn,
    WriteTxnMarkers,
    TxnOffsetCommit,
    DescribeAcls,
    CreateAcls,
    DeleteAcls,
    DescribeConfigs,
    AlterConfigs,
    AlterReplicaLogDirs,
    DescribeLogDirs,
    SaslAuthenticate,
    CreatePartitions,
    CreateDelegationToken,
    RenewDelegationToken,
    ExpireDelegationToken,
    DescribeDelegationToken,
    DeleteGroups,
    ElectLeaders,
    IncrementalAlterConfigs,
    AlterPartitionReassignments,
    ListPartitionReassignments,
    OffsetDelete,
    DescribeClientQuotas,
    AlterClientQuotas,
    DescribeUserScramCredentials,
    AlterUserScramCredentials,
    DescribeQuorum,
    UpdateFeatures,
    DescribeCluster,
    DescribeProducers,
    UnregisterBroker,
    DescribeTransactions,
    ListTransactions,
    ConsumerGroupHeartbeat,
    ConsumerGroupDescribe,
    ListConfigResources,
    DescribeTopicPartitions,
    ShareGroupHeartbeat,
    ShareGroupDescribe,
    ShareFetch,
    ShareAcknowledge,
    AddRaftVoter,
    RemoveRaftVoter,
    InitializeShareGroupState,
    ReadShareGroupState,
    WriteShareGroupState,
    DeleteShareGroupState,
    ReadShareGroupStateSummary,
    DescribeShareGroupOffsets,
    AlterShareGroupOffsets,
    DeleteShareGroupOffsets,
    UnregisterController,
    ;
    // Corelog's own APIs, which are not advertised.
    CorelogRemoteStorage,
    CorelogOperations,
    CorelogLag,
    CorelogNodeStats,
    CorelogDiagnostics,
    CorelogSummary,
}

impl Api {
    /// Returns true if the API asks the controller for a metadata change, so that the ACLs are confirmed before
    /// its handler runs. A handler that only sometimes creates a topic confirms them itself.
    pub fn changes_metadata(self) -> bool {
        matches!(
            self,
            Api::CreateTopics
                | Api::DeleteTopics
                | Api::CreatePartitions
                | Api::AlterConfigs
                | Api::IncrementalAlterConfigs
                | Api::CreateAcls
                | Api::DeleteAcls
                | Api::AlterClientQuotas
                | Api::AlterUserScramCredentials
                | Api::CreateDelegationToken
                | Api::RenewDelegationToken
                | Api::ExpireDelegationToken
                | Api::ElectLeaders
                | Api::AlterPartitionReassignments
                | Api::UpdateFeatures
                | Api::UnregisterBroker
                | Api::AddRaftVoter
                | Api::RemoveRaftVoter
                | Api::UnregisterController
                | Api::CorelogRemoteStorage
                | Api::CorelogOperations
        )
    }

    /// Returns true if the API is available on listeners of `endpoint_type`. As in Kafka (KIP-919), a controller
    /// listener offers only a subset of the APIs, none of which access partition data.
    pub fn is_supported_on(self, endpoint_type: EndpointType) -> bool {
        endpoint_type == EndpointType::Broker
            || matches!(
                self,
                Api::SaslHandshake
                    | Api::ApiVersions
                    | Api::CreateTopics
                    | Api::DeleteTopics
                    | Api::DescribeAcls
                    | Api::CreateAcls
                    | Api::DeleteAcls
                    | Api::DescribeConfigs
                    | Api::AlterConfigs
                    | Api::SaslAuthenticate
                    | Api::CreatePartitions
                    | Api::CreateDelegationToken
                    | Api::RenewDelegationToken
                    | Api::ExpireDelegationToken
                    | Api::ElectLeaders
                    | Api::IncrementalAlterConfigs
                    | Api::AlterPartitionReassignments
                    | Api::ListPartitionReassignments
                    | Api::AlterClientQuotas
                    | Api::AlterUserScramCredentials
                    | Api::DescribeQuorum
                    | Api::UpdateFeatures
                    | Api::DescribeCluster
                    | Api::UnregisterBroker
                    | Api::AddRaftVoter
                    | Api::RemoveRaftVoter
                    | Api::UnregisterController
            )
    }
}
