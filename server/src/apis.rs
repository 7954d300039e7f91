//! The APIs that are served, each once.

use engine::metadata::brokers::EndpointType;
use engine::protocol::ApiKey;

/// Declares the APIs that are served: whoever matches on [`Api`] has to serve all that is listed here.
macro_rules! served {
    ($($api:ident,)*) => {
        /// An API that is served.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[expect(missing_docs, reason = "they are ApiKey's")]
        pub enum Api {
            $($api,)*
        }

        /// The APIs that are served, by key.
        pub const SERVED: &[ApiKey] = &[$(ApiKey::$api,)*];

        impl Api {
            /// That of a key; `None` if it is not served.
            pub fn of(key: ApiKey) -> Option<Api> {
                match key {
                    $(ApiKey::$api => Some(Api::$api),)*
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
}

impl Api {
    /// Whether it asks the controller for a change that ACLs have to allow.
    pub fn changes_the_cluster(self) -> bool {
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
                | Api::ElectLeaders
                | Api::AlterPartitionReassignments
                | Api::UpdateFeatures
                | Api::UnregisterBroker
                | Api::AddRaftVoter
                | Api::RemoveRaftVoter
        )
    }

    /// Whether it waits for other cores or nodes with all that it names unpacked, and no producer or consumer needs it.
    pub fn waits_unpacked(self) -> bool {
        self.changes_the_cluster()
            || matches!(
                self,
                Api::DescribeGroups
                    | Api::ConsumerGroupDescribe
                    | Api::ShareGroupDescribe
                    | Api::DeleteGroups
                    | Api::DescribeTransactions
                    | Api::DescribeProducers
                    | Api::DescribeShareGroupOffsets
            )
    }

    /// Whether it is served to who comes by such an endpoint. A controller's has what needs no shard, as Kafka's (KIP-919).
    pub fn is_served_at(self, endpoint_type: EndpointType) -> bool {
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
            )
    }
}
