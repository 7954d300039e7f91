//! The table of the APIs that the broker supports, with the handler and the properties of each.
//!
//! No property has a default, so a row that omits one does not compile.

use engine_metadata::brokers::EndpointType;
use wire::protocol::ApiKey;

/// How a request runs, relative to the later requests of its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Execution {
    /// The connection waits for the handler.
    Inline,
    /// The connection goes on as soon as the batches are on their way to the shards. Only Produce runs this way.
    Pipelined,
    /// The connection goes on as soon as the handler reports that the request is on its way to the coordinator.
    Ordered,
    /// The handler may wait for records. It runs in the connection's writer if that is idle, or else in its own task.
    AwaitsRecords,
    /// The handler has its own task, because it may wait for the requests of other group members.
    AwaitsMembers,
}

/// The side effects of an API's handler. They decide whether it may run twice, and whether ACLs are confirmed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The handler can safely run twice, so the dispatcher may abandon it or drop its response when memory is short.
    Repeatable,
    /// The handler changes records, groups, transactions or sessions, or has another reason to run only once.
    Once,
    /// The handler runs once and asks the controller for a change. The ACLs are confirmed before it runs. A handler
    /// that only sometimes creates a topic has another effect, and confirms the ACLs itself.
    ChangesMetadata,
}

/// The listeners that offer an API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Listeners {
    /// Only the listeners of brokers.
    Broker,
    /// Also controller listeners, as in Kafka (KIP-919). Such an API must not access partition data.
    All,
}

/// Where a large request waits for its working memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemoryPool {
    /// The memory for request processing. The other pools draw on the memory for responses, which runs out if clients
    /// do not read theirs. That must not stop producers and consumers.
    Processing,
    /// The pool for requests that wait for the logs of many partitions.
    Logs,
    /// The pool for all other requests.
    General,
}

/// Passes the table of APIs to the macro `$callback`.
///
/// A row has the API, its handler in `handlers`, its [`Execution`], [`Effect`], [`Listeners`] and [`MemoryPool`]. The
/// dispatcher expands the handlers, so this module does not depend on them.
macro_rules! with_api_table {
    ($callback:ident) => {
        $callback! {
            // Kafka's APIs, in the order of their keys.
            Produce: produce::start, Pipelined, Once, Broker, Processing;
            Fetch: fetch::reply, AwaitsRecords, Once, Broker, Processing;
            ListOffsets: offsets::list, Inline, Repeatable, Broker, Logs;
            Metadata: metadata::metadata, Inline, Repeatable, Broker, General;
            OffsetCommit: group_offsets::commit, Ordered, Once, Broker, General;
            OffsetFetch: group_offsets::fetch, Inline, Repeatable, Broker, General;
            FindCoordinator: coordinators::find, Inline, Repeatable, Broker, General;
            JoinGroup: groups::join, AwaitsMembers, Once, Broker, Processing;
            Heartbeat: groups::heartbeat, Inline, Once, Broker, General;
            LeaveGroup: groups::leave, Inline, Once, Broker, General;
            SyncGroup: groups::sync, AwaitsMembers, Once, Broker, Processing;
            DescribeGroups: groups::describe, Inline, Repeatable, Broker, General;
            ListGroups: groups::list, Inline, Repeatable, Broker, General;
            SaslHandshake: api_versions::sasl_handshake, Inline, Once, All, General;
            ApiVersions: api_versions::api_versions, Inline, Repeatable, All, General;
            CreateTopics: topics::create, Inline, ChangesMetadata, All, General;
            DeleteTopics: topics::delete, Inline, ChangesMetadata, All, General;
            DeleteRecords: logs::delete_records, Inline, Once, Broker, Logs;
            InitProducerId: producer_ids::init, Inline, Once, Broker, General;
            OffsetForLeaderEpoch: offsets::for_leader_epoch, Inline, Repeatable, Broker, General;
            AddPartitionsToTxn: transactions::add_partitions, Inline, Once, Broker, General;
            AddOffsetsToTxn: transactions::add_offsets, Inline, Once, Broker, General;
            EndTxn: transactions::end, Inline, Once, Broker, General;
            WriteTxnMarkers: transactions::write_markers, Inline, Once, Broker, General;
            TxnOffsetCommit: transactions::commit_offsets, Inline, Once, Broker, General;
            DescribeAcls: acls::describe, Inline, Repeatable, All, General;
            CreateAcls: acls::create, Inline, ChangesMetadata, All, General;
            DeleteAcls: acls::delete, Inline, ChangesMetadata, All, General;
            DescribeConfigs: configs::describe, Inline, Repeatable, All, General;
            AlterConfigs: configs::alter, Inline, ChangesMetadata, All, General;
            AlterReplicaLogDirs: logs::alter_replica_dirs, Inline, Once, Broker, General;
            DescribeLogDirs: logs::describe_dirs, Inline, Repeatable, Broker, General;
            SaslAuthenticate: api_versions::sasl_authenticate, Inline, Once, All, General;
            CreatePartitions: topics::create_partitions, Inline, ChangesMetadata, All, General;
            CreateDelegationToken: tokens::create, Inline, ChangesMetadata, All, General;
            RenewDelegationToken: tokens::renew, Inline, ChangesMetadata, All, General;
            ExpireDelegationToken: tokens::expire, Inline, ChangesMetadata, All, General;
            DescribeDelegationToken: tokens::describe, Inline, Repeatable, Broker, General;
            DeleteGroups: groups::delete, Inline, Once, Broker, General;
            ElectLeaders: cluster::elect_leaders, Inline, ChangesMetadata, All, General;
            IncrementalAlterConfigs: configs::incremental_alter, Inline, ChangesMetadata, All, General;
            AlterPartitionReassignments: cluster::alter_reassignments, Inline, ChangesMetadata, All, General;
            ListPartitionReassignments: cluster::list_reassignments, Inline, Repeatable, All, General;
            OffsetDelete: group_offsets::delete, Inline, Once, Broker, General;
            DescribeClientQuotas: quotas::describe, Inline, Repeatable, Broker, General;
            AlterClientQuotas: quotas::alter, Inline, ChangesMetadata, All, General;
            DescribeUserScramCredentials: credentials::describe_scram, Inline, Repeatable, Broker, General;
            AlterUserScramCredentials: credentials::alter_scram, Inline, ChangesMetadata, All, General;
            DescribeQuorum: quorum::describe, Inline, Repeatable, All, General;
            UpdateFeatures: cluster::update_features, Inline, ChangesMetadata, All, General;
            DescribeCluster: metadata::describe_cluster, Inline, Repeatable, All, General;
            DescribeProducers: transactions::describe_producers, Inline, Repeatable, Broker, General;
            UnregisterBroker: cluster::unregister_broker, Inline, ChangesMetadata, All, General;
            DescribeTransactions: transactions::describe, Inline, Repeatable, Broker, General;
            ListTransactions: transactions::list, Inline, Repeatable, Broker, General;
            ConsumerGroupHeartbeat: consumer_groups::heartbeat, Inline, Once, Broker, General;
            ConsumerGroupDescribe: consumer_groups::describe, Inline, Repeatable, Broker, General;
            ListConfigResources: configs::list_resources, Inline, Repeatable, Broker, General;
            DescribeTopicPartitions: metadata::describe_topic_partitions, Inline, Repeatable, Broker, General;
            ShareGroupHeartbeat: share_groups::heartbeat, Inline, Once, Broker, General;
            ShareGroupDescribe: share_groups::describe, Inline, Repeatable, Broker, General;
            ShareFetch: share_fetch::fetch, AwaitsRecords, Once, Broker, Processing;
            ShareAcknowledge: share_fetch::acknowledge, Inline, Once, Broker, General;
            AddRaftVoter: quorum::add_voter, Inline, ChangesMetadata, All, General;
            RemoveRaftVoter: quorum::remove_voter, Inline, ChangesMetadata, All, General;
            InitializeShareGroupState: share_state::initialize, Inline, Once, Broker, General;
            ReadShareGroupState: share_state::read, Inline, Repeatable, Broker, General;
            WriteShareGroupState: share_state::write, Inline, Once, Broker, General;
            DeleteShareGroupState: share_state::delete, Inline, Once, Broker, General;
            ReadShareGroupStateSummary: share_state::summarize, Inline, Repeatable, Broker, General;
            StreamsGroupHeartbeat: streams_groups::heartbeat, Inline, Once, Broker, General;
            StreamsGroupDescribe: streams_groups::describe, Inline, Repeatable, Broker, General;
            DescribeShareGroupOffsets: share_offsets::describe, Inline, Repeatable, Broker, General;
            AlterShareGroupOffsets: share_offsets::alter, Inline, Once, Broker, General;
            DeleteShareGroupOffsets: share_offsets::delete, Inline, Once, Broker, General;
            UnregisterController: quorum::unregister_controller, Inline, ChangesMetadata, All, General;
            // Corelog's own APIs, which are not advertised.
            CorelogRemoteStorage: remote::serve, Inline, ChangesMetadata, Broker, General;
            CorelogOperations: operations::serve, Inline, ChangesMetadata, Broker, General;
            CorelogMirrors: mirrors::serve, Inline, ChangesMetadata, Broker, General;
            CorelogSchemas: schemas::serve, Inline, Once, Broker, General;
            CorelogLag: lag::serve, Inline, Repeatable, Broker, General;
            CorelogNodeStats: node_stats::serve, Inline, Repeatable, Broker, General;
            CorelogDiagnostics: diagnostics::serve, Inline, Once, Broker, General;
            CorelogSummary: summary::serve, Inline, Repeatable, Broker, General;
        }
    };
}
pub(crate) use with_api_table;

/// The columns of an API's row, except for the handler.
struct Properties {
    execution: Execution,
    effect: Effect,
    listeners: Listeners,
    memory_pool: MemoryPool,
}

macro_rules! define_apis {
    ($($api:ident: $handler:path, $execution:ident, $effect:ident, $listeners:ident, $pool:ident;)*) => {
        /// An API that the broker supports.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[expect(missing_docs, reason = "the variants are documented on ApiKey")]
        pub enum Api {
            $($api,)*
        }

        const KEYS: &[ApiKey] = &[$(ApiKey::$api,)*];

        /// The properties of each API, by its discriminant.
        const PROPERTIES: &[Properties] = &[$(Properties {
            execution: Execution::$execution,
            effect: Effect::$effect,
            listeners: Listeners::$listeners,
            memory_pool: MemoryPool::$pool,
        },)*];

        impl Api {
            /// Returns the API for `key`, or `None` if it is not supported.
            pub fn of(key: ApiKey) -> Option<Api> {
                match key {
                    $(ApiKey::$api => Some(Api::$api),)*
                    _ => None,
                }
            }
        }
    };
}

with_api_table!(define_apis);

/// Returns the keys of the supported Kafka APIs, in ascending order. Corelog's own APIs are not among them.
pub fn served() -> impl Iterator<Item = ApiKey> {
    KEYS.iter().copied().filter(|key| key.is_kafka())
}

impl Api {
    pub(crate) fn execution(self) -> Execution {
        PROPERTIES[self as usize].execution
    }

    pub(crate) fn effect(self) -> Effect {
        PROPERTIES[self as usize].effect
    }

    pub(crate) fn memory_pool(self) -> MemoryPool {
        PROPERTIES[self as usize].memory_pool
    }

    /// Returns true if the API is available on listeners of `endpoint_type`.
    pub fn is_supported_on(self, endpoint_type: EndpointType) -> bool {
        endpoint_type == EndpointType::Broker || PROPERTIES[self as usize].listeners == Listeners::All
    }
}
