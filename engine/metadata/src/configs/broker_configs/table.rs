//! The definitions of the broker configs. The macro `configs!` explains the form of a row.

use engine_runtime::version::Version;

use super::UpdateMode::{self, ClusterWide, Dynamic, Fixed, PerBroker};
use super::{ABSENT_NODES, BrokerConfigDef, MAX_VERSION, STANDARD_AUTHORIZER};
use crate::configs::{ConfigDef, ConfigType as T, Constraint as V, Description, configs, topic_policy};

/// The only accepted value of `metric.reporters`.
const JMX_REPORTER: &str = "org.apache.kafka.common.metrics.JmxReporter";
/// The only accepted value of `replica.selector.class`.
const RACK_AWARE_SELECTOR: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
/// The only accepted value of `principal.builder.class`.
const PRINCIPAL_BUILDER: &str = "org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder";

/// The accepted values of `authorizer.class.name`. The last is that of a Kafka with ZooKeeper, and has the same rules.
const AUTHORIZERS: &[&str] = &["", STANDARD_AUTHORIZER, "kafka.security.authorizer.AclAuthorizer"];
/// The accepted values of `sasl.server.callback.handler.class`. Custom handlers are rejected, because they would
/// validate credentials differently.
const CALLBACK_HANDLERS: &[&str] = &[
    "org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallbackHandler",
    // The name of the same class in Kafka 3.
    "org.apache.kafka.common.security.oauthbearer.secured.OAuthBearerValidatorCallbackHandler",
    "org.apache.kafka.common.security.plain.internals.PlainServerCallbackHandler",
    "org.apache.kafka.common.security.scram.internals.ScramServerCallbackHandler",
];
/// The accepted values of `sasl.oauthbearer.jwt.validator.class`.
const JWT_VALIDATORS: &[&str] = &[
    "org.apache.kafka.common.security.oauthbearer.BrokerJwtValidator",
    "org.apache.kafka.common.security.oauthbearer.DefaultJwtValidator",
];

const fn def(
    description: Description,
    name: &'static str,
    kind: T,
    default: Option<&'static str>,
    constraint: V,
    update: UpdateMode,
) -> BrokerConfigDef {
    BrokerConfigDef { config: ConfigDef { name, kind, default, constraint, description }, update }
}

/// The configs that DescribeConfigs always lists, sorted by name. A topic config can define a further one.
pub(super) const CONFIGS: &[BrokerConfigDef] = configs! {
    /// The listener addresses that the broker gives to clients to connect to.
    supported("advertised.listeners", T::String, None, V::Any, Fixed),
    /// Whether all users may access a resource that has no ACLs.
    supported("allow.everyone.if.no.acl.found", T::Boolean, Some("false"), V::Any, Fixed),
    /// The authorizer. Empty disables authorization; the class name of Kafka's StandardAuthorizer enables ACLs.
    supported("authorizer.class.name", T::String, Some(""), V::OneOf(AUTHORIZERS), Fixed),
    /// Whether a missing topic is created when a client requests its metadata and allows automatic creation.
    supported("auto.create.topics.enable", T::Boolean, Some("true"), V::Any, Fixed),
    /// Whether partition leadership automatically moves back to the preferred replicas.
    supported("auto.leader.rebalance.enable", T::Boolean, Some("true"), V::Any, Fixed),
    /// The number of threads for background tasks.
    ignored("background.threads", T::Int, Some("10"), V::AtLeast(1), Dynamic),
    /// The interval between a broker's heartbeats to the controllers.
    supported("broker.heartbeat.interval.ms", T::Int, Some("300"), V::AtLeast(10), Fixed),
    /// The id of this broker. An older name for node.id.
    supported("broker.id", T::Int, Some("-1"), V::Any, Fixed),
    /// The rack of this broker, used for rack-aware replica placement and follower fetching.
    supported("broker.rack", T::String, None, V::Any, Fixed),
    /// How long the controller waits for a heartbeat before it fences a broker. A broker whose process has exited is
    /// fenced immediately.
    supported("broker.session.timeout.ms", T::Int, Some("2000"), V::AtLeast(100), Fixed),
    /// The delay before the broker responds to a failed authentication and closes the connection.
    supported("connection.failed.authentication.delay.ms", T::Int, Some("100"), V::AtLeast(0), Fixed),
    /// How long a connection may be idle before the broker closes it.
    supported("connections.max.idle.ms", T::Long, Some("600000"), V::Any, Fixed),
    /// The time after which a client must reauthenticate. Otherwise its next request closes the connection. 0 disables
    /// the limit.
    supported("connections.max.reauth.ms", T::Long, Some("0"), V::AtLeast(0), Fixed),
    /// Whether a broker transfers partition leadership to other brokers before it shuts down.
    supported("controlled.shutdown.enable", T::Boolean, Some("true"), V::Any, Fixed),
    /// The number of sample windows used to measure the controller mutation rate for quotas.
    supported("controller.quota.window.num", T::Int, Some("11"), V::AtLeast(1), Fixed),
    /// The length of each sample window for controller mutation quotas.
    supported("controller.quota.window.size.seconds", T::Int, Some("1"), V::AtLeast(1), Fixed),
    /// The data directories of this broker that get no new replicas, or * for all.
    supported("cordoned.log.dirs", T::List, Some(""), V::Any, PerBroker),
    /// The replication factor of topics created without an explicit one.
    supported("default.replication.factor", T::Int, Some("1"), V::AtLeast(1), Fixed),
    /// How long a delegation token is valid before it must be renewed.
    supported("delegation.token.expiry.time.ms", T::Long, Some("86400000"), V::AtLeast(1), Fixed),
    /// The maximum lifetime of a delegation token, including renewals.
    supported("delegation.token.max.lifetime.ms", T::Long, Some("604800000"), V::AtLeast(1), Fixed),
    /// The secret used to generate and verify delegation tokens. It must be the same on all brokers. If unset,
    /// delegation tokens are disabled.
    supported("delegation.token.secret.key", T::Password, None, V::Any, Fixed),
    /// The purge interval of the DeleteRecords purgatory, in requests.
    ignored("delete.records.purgatory.purge.interval.requests", T::Int, Some("1"), V::Any, Fixed),
    /// Whether topics may be deleted.
    supported("delete.topic.enable", T::Boolean, Some("true"), V::Any, Fixed),
    /// The maximum number of bytes in a Fetch response. A single larger batch is still returned.
    supported("fetch.max.bytes", T::Int, Some("57671680"), V::AtLeast(1_024), Fixed),
    /// The purge interval of the Fetch purgatory, in requests.
    ignored("fetch.purgatory.purge.interval.requests", T::Int, Some("1000"), V::Any, Fixed),
    /// The default minimum time between two target assignments of a consumer group.
    supported("group.consumer.assignment.interval.ms", T::Int, Some("1000"), V::AtLeast(0), Dynamic),
    /// The broker-side assignors available to consumer groups. The first is the default.
    supported("group.consumer.assignors", T::List, Some("uniform,range"), V::OneOf(&["uniform", "range"]), Fixed),
    /// The default heartbeat interval for members of consumer groups.
    supported("group.consumer.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    /// The maximum assignment interval that can be configured for a consumer group.
    supported("group.consumer.max.assignment.interval.ms", T::Int, Some("15000"), V::AtLeast(0), Fixed),
    /// The maximum heartbeat interval that can be configured for a consumer group.
    supported("group.consumer.max.heartbeat.interval.ms", T::Int, Some("15000"), V::AtLeast(1), Fixed),
    /// The maximum session timeout that can be configured for a consumer group.
    supported("group.consumer.max.session.timeout.ms", T::Int, Some("60000"), V::AtLeast(1), Fixed),
    /// The maximum number of members in a consumer group.
    supported("group.consumer.max.size", T::Int, Some("2147483647"), V::AtLeast(1), Fixed),
    /// Whether groups may be converted between the classic and the consumer protocol, and in which direction.
    supported("group.consumer.migration.policy", T::String, Some("bidirectional"),
        V::OneOfAnyCase(&["DISABLED", "DOWNGRADE", "UPGRADE", "BIDIRECTIONAL"]), Fixed),
    /// The minimum assignment interval that can be configured for a consumer group.
    supported("group.consumer.min.assignment.interval.ms", T::Int, Some("0"), V::AtLeast(0), Fixed),
    /// The minimum heartbeat interval that can be configured for a consumer group.
    supported("group.consumer.min.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    /// The minimum session timeout that can be configured for a consumer group.
    supported("group.consumer.min.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    /// The default time that a consumer group member may go without a heartbeat before it is removed.
    supported("group.consumer.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    /// How long the group coordinator accumulates records before appending them.
    ignored("group.coordinator.append.linger.ms", T::Int, Some("5"), V::AtLeast(-1), Fixed),
    /// The enabled group rebalance protocols.
    supported("group.coordinator.rebalance.protocols", T::List, Some("classic,consumer,streams"),
        V::OneOf(&["consumer", "classic", "share", "streams"]), Fixed),
    /// The number of group coordinator threads.
    ignored("group.coordinator.threads", T::Int, Some("4"), V::AtLeast(1), Fixed),
    /// How long the first rebalance of an empty classic group waits for more members.
    supported("group.initial.rebalance.delay.ms", T::Int, Some("3000"), V::Any, Fixed),
    /// The maximum session timeout that a member of a classic group may request.
    supported("group.max.session.timeout.ms", T::Int, Some("1800000"), V::Any, Fixed),
    /// The maximum number of members in a classic group.
    supported("group.max.size", T::Int, Some("2147483647"), V::AtLeast(1), Fixed),
    /// The minimum session timeout that a member of a classic group may request.
    supported("group.min.session.timeout.ms", T::Int, Some("6000"), V::Any, Fixed),
    /// The default minimum time between two target assignments of a share group.
    supported("group.share.assignment.interval.ms", T::Int, Some("1000"), V::AtLeast(0), Dynamic),
    /// The partition assignor for share groups.
    ignored("group.share.assignors", T::List, Some("simple"), V::OneOf(&["simple"]), Fixed),
    /// The default limit on delivery attempts for a record in a share group, after which the record is archived.
    supported("group.share.delivery.count.limit", T::Int, Some("5"), V::Between(2, 10), Fixed),
    /// The default heartbeat interval for members of share groups.
    supported("group.share.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    /// The maximum assignment interval that can be configured for a share group.
    supported("group.share.max.assignment.interval.ms", T::Int, Some("15000"), V::AtLeast(0), Fixed),
    /// The maximum delivery count limit that can be configured for a share group.
    supported("group.share.max.delivery.count.limit", T::Int, Some("10"), V::Between(5, 25), Fixed),
    /// The maximum heartbeat interval that can be configured for a share group.
    supported("group.share.max.heartbeat.interval.ms", T::Int, Some("15000"), V::AtLeast(1), Fixed),
    /// The maximum limit on in-flight records that can be configured for a share group.
    supported("group.share.max.partition.max.record.locks", T::Int, Some("4000"), V::Between(2_000, 10_000), Fixed),
    /// The maximum record lock duration that can be configured for a share group.
    supported("group.share.max.record.lock.duration.ms", T::Int, Some("60000"), V::Between(30_000, 3_600_000), Fixed),
    /// The maximum session timeout that can be configured for a share group.
    supported("group.share.max.session.timeout.ms", T::Int, Some("60000"), V::AtLeast(1), Fixed),
    /// The maximum number of share sessions that the broker keeps.
    supported("group.share.max.share.sessions", T::Int, Some("2000"), V::AtLeast(1), Fixed),
    /// The maximum number of members in a share group.
    supported("group.share.max.size", T::Int, Some("200"), V::Between(1, 1_000), Fixed),
    /// The minimum assignment interval that can be configured for a share group.
    supported("group.share.min.assignment.interval.ms", T::Int, Some("0"), V::AtLeast(0), Fixed),
    /// The minimum delivery count limit that can be configured for a share group.
    supported("group.share.min.delivery.count.limit", T::Int, Some("2"), V::Between(2, 5), Fixed),
    /// The minimum heartbeat interval that can be configured for a share group.
    supported("group.share.min.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    /// The minimum limit on in-flight records that can be configured for a share group.
    supported("group.share.min.partition.max.record.locks", T::Int, Some("100"), V::Between(100, 2_000), Fixed),
    /// The minimum record lock duration that can be configured for a share group.
    supported("group.share.min.record.lock.duration.ms", T::Int, Some("15000"), V::Between(1_000, 30_000), Fixed),
    /// The minimum session timeout that can be configured for a share group.
    supported("group.share.min.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    /// The default limit on in-flight records per share partition.
    supported("group.share.partition.max.record.locks", T::Int, Some("2000"), V::Between(100, 10_000), Fixed),
    /// The default time for which records acquired by a share group member stay locked.
    supported("group.share.record.lock.duration.ms", T::Int, Some("30000"), V::Between(1_000, 3_600_000), Fixed),
    /// The default time that a share group member may go without a heartbeat before it is removed.
    supported("group.share.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    /// The default minimum time between two target assignments of a streams group.
    supported("group.streams.assignment.interval.ms", T::Int, Some("1000"), V::AtLeast(0), Dynamic),
    /// The default heartbeat interval for members of streams groups.
    supported("group.streams.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    /// The maximum assignment interval that can be configured for a streams group.
    supported("group.streams.max.assignment.interval.ms", T::Int, Some("15000"), V::AtLeast(0), Fixed),
    /// The maximum heartbeat interval that can be configured for a streams group.
    supported("group.streams.max.heartbeat.interval.ms", T::Int, Some("15000"), V::AtLeast(1), Fixed),
    /// The maximum session timeout that can be configured for a streams group.
    supported("group.streams.max.session.timeout.ms", T::Int, Some("60000"), V::AtLeast(1), Fixed),
    /// The maximum number of members in a streams group.
    supported("group.streams.max.size", T::Int, Some("2147483647"), V::AtLeast(1), Fixed),
    /// The maximum number of standby replicas that can be configured for a streams group.
    supported("group.streams.max.standby.replicas", T::Int, Some("2"), V::AtLeast(0), Fixed),
    /// The minimum assignment interval that can be configured for a streams group.
    supported("group.streams.min.assignment.interval.ms", T::Int, Some("0"), V::AtLeast(0), Fixed),
    /// The minimum heartbeat interval that can be configured for a streams group.
    supported("group.streams.min.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    /// The minimum session timeout that can be configured for a streams group.
    supported("group.streams.min.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    /// The default number of standby replicas per task in streams groups.
    supported("group.streams.num.standby.replicas", T::Int, Some("0"), V::AtLeast(0), Fixed),
    /// The default time that a streams group member may go without a heartbeat before it is removed.
    supported("group.streams.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    /// The interval at which the controller moves leadership back to the preferred replicas. A broker that has
    /// restarted does not wait for this interval.
    supported("leader.imbalance.check.interval.seconds", T::Long, Some("300"), V::AtLeast(1), Fixed),
    /// The security protocol of each listener, as a list of LISTENER:PROTOCOL.
    supported("listener.security.protocol.map", T::String,
        Some("SASL_SSL:SASL_SSL,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT"), V::ProtocolMap, PerBroker),
    /// The names and addresses of the listeners on which the broker accepts connections.
    supported("listeners", T::String, Some("PLAINTEXT://:9092"), V::Any, Fixed),
    /// How long the log cleaner sleeps when there is nothing to compact.
    supported("log.cleaner.backoff.ms", T::Long, Some("15000"), V::AtLeast(0), Dynamic),
    /// The total memory, in bytes, for key deduplication during compaction. A log with more keys than fit is compacted
    /// in several passes.
    supported("log.cleaner.dedupe.buffer.size", T::Long, Some("134217728"), V::Any, Dynamic),
    /// How long compaction retains tombstones. The default for the topic config delete.retention.ms.
    supported("log.cleaner.delete.retention.ms", T::Long, Some("86400000"), V::AtLeast(0), Dynamic),
    /// Whether log compaction is enabled.
    supported("log.cleaner.enable", T::Boolean, Some("true"), V::Any, Fixed),
    /// The maximum load factor of the log cleaner's deduplication buffer.
    ignored("log.cleaner.io.buffer.load.factor", T::Double, Some("0.9"), V::Any, Dynamic),
    /// The memory for the log cleaner's I/O buffers, in bytes.
    ignored("log.cleaner.io.buffer.size", T::Int, Some("524288"), V::AtLeast(0), Dynamic),
    /// The maximum rate at which compaction reads and writes, in bytes per second.
    supported("log.cleaner.io.max.bytes.per.second", T::Double, Some("1.7976931348623157E308"), V::Any, Dynamic),
    /// The maximum time that a record stays uncompacted. The default for the topic config max.compaction.lag.ms.
    supported("log.cleaner.max.compaction.lag.ms", T::Long, Some("9223372036854775807"), V::AtLeast(1), Dynamic),
    /// The fraction of a log that must be uncompacted before compaction runs. The default for the topic config
    /// min.cleanable.dirty.ratio.
    supported("log.cleaner.min.cleanable.ratio", T::Double, Some("0.5"), V::Ratio, Dynamic),
    /// The minimum age of a record before it can be compacted. The default for the topic config min.compaction.lag.ms.
    supported("log.cleaner.min.compaction.lag.ms", T::Long, Some("0"), V::AtLeast(0), Dynamic),
    /// The number of log cleaner threads.
    ignored("log.cleaner.threads", T::Int, Some("1"), V::AtLeast(0), Dynamic),
    /// Whether old records are deleted, compacted or both. The default for the topic config cleanup.policy.
    supported("log.cleanup.policy", T::List, Some("delete"), V::OneOf(&["compact", "delete"]), Dynamic),
    /// A single data directory. log.dirs takes precedence and is always set.
    supported("log.dir", T::String, None, V::Any, Fixed),
    /// The directories in which the broker stores its data.
    supported("log.dirs", T::String, None, V::Any, Fixed),
    /// The default for the topic config flush.messages.
    supported("log.flush.interval.messages", T::Long, Some("9223372036854775807"), V::AtLeast(1), Dynamic),
    /// The time after which a log is flushed. The default for the topic config flush.ms.
    ignored("log.flush.interval.ms", T::Long, None, V::Any, Dynamic),
    /// The interval between checks for logs that need a flush.
    ignored("log.flush.scheduler.interval.ms", T::Long, Some("9223372036854775807"), V::Any, Fixed),
    /// The number of log bytes between two offset index entries. The default for the topic config index.interval.bytes.
    ignored("log.index.interval.bytes", T::Int, Some("4096"), V::AtLeast(0), Dynamic),
    /// The index size at which a new segment is rolled. The default for the topic config segment.index.bytes.
    supported("log.index.size.max.bytes", T::Int, Some("10485760"), V::AtLeast(4), Dynamic),
    /// How far a record's timestamp may be ahead of the broker's clock. The default for the topic config
    /// message.timestamp.after.max.ms.
    supported("log.message.timestamp.after.max.ms", T::Long, Some("3600000"), V::AtLeast(0), Dynamic),
    /// How far a record's timestamp may be behind the broker's clock. The default for the topic config
    /// message.timestamp.before.max.ms.
    supported("log.message.timestamp.before.max.ms", T::Long, Some("9223372036854775807"), V::AtLeast(0), Dynamic),
    /// Whether records carry the producer's timestamp (CreateTime) or the broker's (LogAppendTime). The default for the
    /// topic config message.timestamp.type.
    supported("log.message.timestamp.type", T::String, Some("CreateTime"), V::OneOf(&["CreateTime", "LogAppendTime"]),
        Dynamic),
    /// Whether new segment files are preallocated. The default for the topic config preallocate.
    ignored("log.preallocate", T::Boolean, Some("false"), V::Any, Dynamic),
    /// The number of bytes retained per partition. The default for the topic config retention.bytes.
    supported("log.retention.bytes", T::Long, Some("-1"), V::Any, Dynamic),
    /// The interval between checks for segments that retention can delete.
    supported("log.retention.check.interval.ms", T::Long, Some("300000"), V::AtLeast(1), Fixed),
    /// How long records are retained, in hours. log.retention.minutes and log.retention.ms take precedence.
    supported("log.retention.hours", T::Int, Some("168"), V::Any, Fixed),
    /// How long records are retained, in minutes. log.retention.ms takes precedence.
    supported("log.retention.minutes", T::Int, None, V::Any, Fixed),
    /// How long records are retained. The default for the topic config retention.ms.
    supported("log.retention.ms", T::Long, None, V::Any, Dynamic),
    /// The segment age, in hours, at which a new segment is rolled. log.roll.ms takes precedence.
    supported("log.roll.hours", T::Int, Some("168"), V::AtLeast(1), Fixed),
    /// The maximum random jitter subtracted from the segment roll time, in hours. log.roll.jitter.ms takes precedence.
    supported("log.roll.jitter.hours", T::Int, Some("0"), V::AtLeast(0), Fixed),
    /// The maximum random jitter subtracted from the segment roll time. The default for the topic config
    /// segment.jitter.ms.
    supported("log.roll.jitter.ms", T::Long, None, V::Any, Dynamic),
    /// The segment age at which a new segment is rolled. The default for the topic config segment.ms.
    supported("log.roll.ms", T::Long, None, V::Any, Dynamic),
    /// The segment size at which a new segment is rolled. The default for the topic config segment.bytes.
    supported("log.segment.bytes", T::Int, Some("1073741824"), V::AtLeast(1_048_576), Dynamic),
    /// The delay before a deleted segment's file is removed from disk. The default for the topic config
    /// file.delete.delay.ms.
    ignored("log.segment.delete.delay.ms", T::Long, Some("60000"), V::AtLeast(0), Dynamic),
    /// The maximum number of new connections accepted per second, on all listeners together. A listener can also have
    /// its own limit.
    supported("max.connection.creation.rate", T::Int, Some("2147483647"), V::AtLeast(1), Dynamic),
    /// The maximum number of open connections.
    supported("max.connections", T::Int, Some("2147483647"), V::AtLeast(1), Dynamic),
    /// The maximum number of open connections from one IP address.
    supported("max.connections.per.ip", T::Int, Some("2147483647"), V::AtLeast(0), Dynamic),
    /// Overrides of max.connections.per.ip for individual IP addresses, as a list of ADDRESS:NUMBER. Of several entries
    /// for one address, the last counts.
    supported("max.connections.per.ip.overrides", T::String, Some(""), V::Any, Dynamic),
    /// The maximum number of incremental fetch sessions that the broker keeps.
    supported("max.incremental.fetch.session.cache.slots", T::Int, Some("1000"), V::AtLeast(0), Fixed),
    /// The maximum number of partitions in one DescribeTopicPartitions response.
    supported("max.request.partition.size.limit", T::Int, Some("2000"), V::AtLeast(1), Fixed),
    /// The maximum size of a record batch. The default for the topic config max.message.bytes.
    supported("message.max.bytes", T::Int, Some("1048588"), V::AtLeast(0), Dynamic),
    /// The metrics reporter classes. Corelog exposes its metrics over HTTP instead.
    ignored("metric.reporters", T::List, Some(JMX_REPORTER), V::OneOf(&[JMX_REPORTER]), Dynamic),
    /// The id of this node.
    supported("node.id", T::Int, None, V::AtLeast(0), Fixed),
    /// The number of request handler threads.
    ignored("num.io.threads", T::Int, Some("8"), V::AtLeast(1), Dynamic),
    /// The number of network threads.
    ignored("num.network.threads", T::Int, Some("3"), V::AtLeast(1), Dynamic),
    /// The default number of partitions for a new topic.
    supported("num.partitions", T::Int, Some("1"), V::AtLeast(1), Fixed),
    /// The number of threads per data directory for log recovery at startup.
    ignored("num.recovery.threads.per.data.dir", T::Int, Some("2"), V::AtLeast(1), Dynamic),
    /// The number of replica fetcher threads per source broker.
    ignored("num.replica.fetchers", T::Int, Some("1"), V::Any, Dynamic),
    /// The maximum length of the metadata string in an offset commit, counted in UTF-16 code units.
    supported("offset.metadata.max.bytes", T::Int, Some("4096"), V::Any, Fixed),
    /// How long an offset commit waits for replication.
    ignored("offsets.commit.timeout.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    /// The read buffer size for loading the consumer offsets topic.
    ignored("offsets.load.buffer.size", T::Int, Some("5242880"), V::AtLeast(1), Fixed),
    /// The interval between checks for expired committed offsets.
    supported("offsets.retention.check.interval.ms", T::Long, Some("600000"), V::AtLeast(1), Fixed),
    /// How long committed offsets are retained after their group becomes empty.
    supported("offsets.retention.minutes", T::Int, Some("10080"), V::AtLeast(1), Fixed),
    /// The compression codec of the consumer offsets topic.
    ignored("offsets.topic.compression.codec", T::Int, Some("0"), V::Between(0, 4), Fixed),
    /// The number of partitions with which the consumer offsets topic is created.
    supported("offsets.topic.num.partitions", T::Int, Some("50"), V::AtLeast(1), Fixed),
    /// The replication factor of the consumer offsets topic. A smaller cluster starts with one replica per broker and
    /// adds replicas as brokers join.
    supported("offsets.topic.replication.factor", T::Short, Some("3"), V::AtLeast(1), Fixed),
    /// The segment size with which the consumer offsets topic is created.
    supported("offsets.topic.segment.bytes", T::Int, Some("104857600"), V::AtLeast(1), Fixed),
    /// The class that derives the principal of an authenticated client.
    ignored("principal.builder.class", T::Class, Some(PRINCIPAL_BUILDER), V::OneOf(&[PRINCIPAL_BUILDER]), PerBroker),
    /// The roles of this process: broker, controller or both.
    supported("process.roles", T::List, None, V::OneOf(&["broker", "controller"]), Fixed),
    /// How long a partition retains the state of a producer id after its last write.
    supported("producer.id.expiration.ms", T::Int, Some("86400000"), V::AtLeast(1), Dynamic),
    /// The purge interval of the Produce purgatory, in requests.
    ignored("producer.purgatory.purge.interval.requests", T::Int, Some("1000"), V::Any, Fixed),
    /// The maximum number of requests queued for the request handler threads.
    ignored("queued.max.requests", T::Int, Some("500"), V::AtLeast(1), Fixed),
    /// The number of sample windows used to measure usage for client quotas.
    supported("quota.window.num", T::Int, Some("11"), V::AtLeast(1), Fixed),
    /// The length of each sample window for client quotas.
    supported("quota.window.size.seconds", T::Int, Some("1"), V::AtLeast(1), Fixed),
    /// How long a fetch waits for evicted records, whatever its own wait. It waits longer if that has been in vain.
    supported("remote.fetch.max.wait.ms", T::Int, Some("500"), V::AtLeast(1), Dynamic),
    /// How long an offset lookup by timestamp waits for the remote store.
    supported("remote.list.offsets.request.timeout.ms", T::Long, Some("30000"), V::AtLeast(1), Dynamic),
    /// The size of the local cache for index files from tiered storage.
    ignored("remote.log.index.file.cache.total.size.bytes", T::Long, Some("1073741824"), V::AtLeast(1), Dynamic),
    /// The number of partitions that a broker uploads at a time; at least one per shard.
    supported("remote.log.manager.copier.thread.pool.size", T::Int, Some("10"), V::AtLeast(1), Dynamic),
    /// The maximum rate at which a broker writes to the remote store, in bytes per second.
    supported("remote.log.manager.copy.max.bytes.per.second", T::Long, Some("9223372036854775807"), V::AtLeast(1),
        Dynamic),
    /// The number of deletions and listings that a broker has in flight; at least one per shard.
    supported("remote.log.manager.expiration.thread.pool.size", T::Int, Some("10"), V::AtLeast(1), Dynamic),
    /// The maximum rate at which a broker reads from the remote store, in bytes per second.
    supported("remote.log.manager.fetch.max.bytes.per.second", T::Long, Some("9223372036854775807"), V::AtLeast(1),
        Dynamic),
    /// The interval at which a leader uploads a partition's sealed segments.
    supported("remote.log.manager.task.interval.ms", T::Long, Some("30000"), V::AtLeast(1), Fixed),
    /// A quarter of the reads from the remote store that a broker has in flight.
    supported("remote.log.reader.threads", T::Int, Some("10"), V::AtLeast(1), Dynamic),
    /// Whether topics can use tiered storage. --remote-store sets it to true.
    supported("remote.log.storage.system.enable", T::Boolean, Some("false"), V::Any, Fixed),
    /// How long a follower waits after a fetch error.
    ignored("replica.fetch.backoff.ms", T::Int, Some("1000"), V::AtLeast(0), Fixed),
    /// The maximum number of bytes that a follower fetches per partition.
    ignored("replica.fetch.max.bytes", T::Int, Some("1048576"), V::AtLeast(0), Fixed),
    /// The minimum number of bytes that a follower's fetch waits for.
    ignored("replica.fetch.min.bytes", T::Int, Some("1"), V::Any, Fixed),
    /// The maximum size of a fetch response to a follower.
    ignored("replica.fetch.response.max.bytes", T::Int, Some("10485760"), V::AtLeast(0), Fixed),
    /// The maximum time that a follower's fetch waits for data.
    ignored("replica.fetch.wait.max.ms", T::Int, Some("500"), V::Any, Fixed),
    /// The interval at which high watermarks are saved to disk.
    ignored("replica.high.watermark.checkpoint.interval.ms", T::Long, Some("5000"), V::Any, Fixed),
    /// How long a follower may lag before it is removed from the ISR.
    supported("replica.lag.time.max.ms", T::Long, Some("30000"), V::Any, Fixed),
    /// If set to Kafka's RackAwareReplicaSelector class, consumers are directed to a follower in their own rack.
    supported("replica.selector.class", T::String, None, V::OneOf(&[RACK_AWARE_SELECTOR]), Fixed),
    /// The socket receive buffer size for replication connections.
    ignored("replica.socket.receive.buffer.bytes", T::Int, Some("65536"), V::Any, Fixed),
    /// How long a follower waits for a response from its leader.
    ignored("replica.socket.timeout.ms", T::Int, Some("30000"), V::Any, Fixed),
    /// How long the broker waits for a response from another node.
    ignored("request.timeout.ms", T::Int, Some("30000"), V::Any, Fixed),
    /// The SASL mechanisms that clients may use.
    supported("sasl.enabled.mechanisms", T::List, Some("SCRAM-SHA-256,SCRAM-SHA-512"), V::Any, PerBroker),
    /// The users of a listener's SASL/PLAIN mechanism, each given as user_NAME="PASSWORD".
    supported("sasl.jaas.config", T::Password, None, V::Any, Fixed),
    /// The path of the Kerberos kinit command.
    ignored("sasl.kerberos.kinit.cmd", T::String, Some("/usr/bin/kinit"), V::Any, PerBroker),
    /// The minimum time between two Kerberos login attempts.
    ignored("sasl.kerberos.min.time.before.relogin", T::Long, Some("60000"), V::Any, PerBroker),
    /// The rules that map Kerberos principals to short names.
    ignored("sasl.kerberos.principal.to.local.rules", T::List, Some("DEFAULT"), V::Any, PerBroker),
    /// The Kerberos service name of the broker.
    ignored("sasl.kerberos.service.name", T::String, None, V::Any, PerBroker),
    /// The random jitter added to the renewal time of a Kerberos ticket.
    ignored("sasl.kerberos.ticket.renew.jitter", T::Double, Some("0.05"), V::Any, PerBroker),
    /// The fraction of a Kerberos ticket's lifetime after which it is renewed.
    ignored("sasl.kerberos.ticket.renew.window.factor", T::Double, Some("0.8"), V::Any, PerBroker),
    /// How long before its expiry a login credential must be refreshed.
    ignored("sasl.login.refresh.buffer.seconds", T::Short, Some("300"), V::Between(0, 3_600), PerBroker),
    /// The minimum time before a login credential is refreshed.
    ignored("sasl.login.refresh.min.period.seconds", T::Short, Some("60"), V::Between(0, 900), PerBroker),
    /// The fraction of a login credential's lifetime after which it is refreshed.
    ignored("sasl.login.refresh.window.factor", T::Double, Some("0.8"), V::Any, PerBroker),
    /// The random jitter added to the refresh time of a login credential.
    ignored("sasl.login.refresh.window.jitter", T::Double, Some("0.05"), V::Any, PerBroker),
    /// The SASL mechanism for inter-broker connections.
    ignored("sasl.mechanism.inter.broker.protocol", T::String, Some("GSSAPI"), V::Any, PerBroker),
    /// Whether the broker may start with a JWKS but without sasl.oauthbearer.expected.audience, and then accept tokens
    /// with any audience.
    supported("sasl.oauthbearer.allow.unverified.audience", T::Boolean, Some("false"), V::Any, Fixed),
    /// Whether the broker may start with a JWKS but without sasl.oauthbearer.expected.issuer, and then accept tokens
    /// with any issuer.
    supported("sasl.oauthbearer.allow.unverified.issuer", T::Boolean, Some("false"), V::Any, Fixed),
    /// The allowed clock difference between the broker and the OAuth token issuer.
    supported("sasl.oauthbearer.clock.skew.seconds", T::Int, Some("30"), V::AtLeast(0), Fixed),
    /// The accepted audiences. An OAuth token must name at least one of them.
    supported("sasl.oauthbearer.expected.audience", T::List, None, V::Any, Fixed),
    /// The issuer that an OAuth token must name.
    supported("sasl.oauthbearer.expected.issuer", T::String, None, V::Any, Fixed),
    /// The interval at which the OAuth signing keys (JWKS) are refreshed.
    supported("sasl.oauthbearer.jwks.endpoint.refresh.ms", T::Long, Some("3600000"), V::AtLeast(1), Fixed),
    /// The maximum delay between retries after fetching the OAuth signing keys (JWKS) fails.
    supported("sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms", T::Long, Some("10000"), V::AtLeast(1), Fixed),
    /// The initial delay before a retry after fetching the OAuth signing keys (JWKS) fails.
    supported("sasl.oauthbearer.jwks.endpoint.retry.backoff.ms", T::Long, Some("100"), V::AtLeast(1), Fixed),
    /// The URL of the OAuth signing keys (JWKS): https, file, or http on the local machine. If unset, all OAuth tokens
    /// are rejected.
    supported("sasl.oauthbearer.jwks.endpoint.url", T::String, None, V::Any, Fixed),
    /// The OAuth token validator. Only Kafka's built-in classes are accepted, and tokens are validated whichever is
    /// named.
    supported("sasl.oauthbearer.jwt.validator.class", T::Class, None, V::OneOf(JWT_VALIDATORS), Fixed),
    /// The name of the OAuth token claim that holds the scope.
    supported("sasl.oauthbearer.scope.claim.name", T::String, Some("scope"), V::Any, Fixed),
    /// The name of the OAuth token claim that holds the principal.
    supported("sasl.oauthbearer.sub.claim.name", T::String, Some("sub"), V::Any, Fixed),
    /// The SASL server callback handler. Only Kafka's built-in classes are accepted.
    supported("sasl.server.callback.handler.class", T::Class, None, V::OneOf(CALLBACK_HANDLERS), Fixed),
    /// The maximum request size, in bytes, before SASL authentication completes.
    supported("sasl.server.max.receive.size", T::Int, Some("524288"), V::AtLeast(1), Fixed),
    /// How long the share coordinator accumulates records before appending them.
    ignored("share.coordinator.append.linger.ms", T::Int, Some("5"), V::AtLeast(-1), Fixed),
    /// The read buffer size for loading the share group state topic.
    ignored("share.coordinator.load.buffer.size", T::Int, Some("5242880"), V::AtLeast(1), Fixed),
    /// The number of update records written between two snapshots of a share partition's state.
    supported("share.coordinator.snapshot.update.records.per.snapshot", T::Int, Some("500"), V::AtLeast(0), Fixed),
    /// The compression codec of the share group state topic.
    ignored("share.coordinator.state.topic.compression.codec", T::Int, Some("0"), V::Between(0, 4), Fixed),
    /// The minimum ISR size of the share group state topic. Takes precedence over broker-level min.insync.replicas. If
    /// nodes have different values, the highest applies.
    supported("share.coordinator.state.topic.min.isr", T::Short, Some("2"), V::AtLeast(1), Fixed),
    /// The number of partitions with which the share group state topic is created.
    supported("share.coordinator.state.topic.num.partitions", T::Int, Some("50"), V::AtLeast(1), Fixed),
    /// The replication factor of the share group state topic. A smaller cluster starts with one replica per broker and
    /// adds replicas as brokers join.
    supported("share.coordinator.state.topic.replication.factor", T::Short, Some("3"), V::AtLeast(1), Fixed),
    /// The segment size with which the share group state topic is created.
    supported("share.coordinator.state.topic.segment.bytes", T::Int, Some("104857600"), V::AtLeast(1), Fixed),
    /// The number of share coordinator threads.
    ignored("share.coordinator.threads", T::Int, Some("1"), V::AtLeast(1), Fixed),
    /// How long a share coordinator write waits for replication.
    ignored("share.coordinator.write.timeout.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    /// The purge interval of the ShareFetch purgatory, in requests.
    ignored("share.fetch.purgatory.purge.interval.requests", T::Int, Some("1000"), V::Any, Fixed),
    /// The time that a new connection has to complete both the TLS handshake and SASL authentication.
    supported("socket.connection.setup.timeout.ms", T::Long, Some("10000"), V::AtLeast(1), Fixed),
    /// The maximum number of connections waiting to be accepted.
    ignored("socket.listen.backlog.size", T::Int, Some("50"), V::AtLeast(1), Fixed),
    /// The socket receive buffer size (SO_RCVBUF).
    ignored("socket.receive.buffer.bytes", T::Int, Some("102400"), V::Any, Fixed),
    /// The maximum size of a request, in bytes.
    supported("socket.request.max.bytes", T::Int, Some("104857600"), V::AtLeast(1), Fixed),
    /// The socket send buffer size (SO_SNDBUF).
    ignored("socket.send.buffer.bytes", T::Int, Some("102400"), V::Any, Fixed),
    /// Whether a dynamic key store update may change the certificate's distinguished name.
    supported("ssl.allow.dn.changes", T::Boolean, Some("false"), V::Any, Fixed),
    /// Whether a dynamic key store update may drop subject alternative names of the current certificate.
    supported("ssl.allow.san.changes", T::Boolean, Some("false"), V::Any, Fixed),
    /// The enabled TLS cipher suites.
    supported("ssl.cipher.suites", T::List, Some(""), V::Any, PerBroker),
    /// Whether TLS clients must present a certificate: 'required', 'requested' or 'none'.
    supported("ssl.client.auth", T::String, Some("none"), V::OneOf(&["required", "requested", "none"]), PerBroker),
    /// The enabled TLS protocol versions.
    supported("ssl.enabled.protocols", T::List, Some("TLSv1.2,TLSv1.3"), V::Any, PerBroker),
    /// The algorithm used to verify the host name in a TLS peer's certificate.
    ignored("ssl.endpoint.identification.algorithm", T::String, Some("https"), V::Any, PerBroker),
    /// The password of the private key in the key store. Defaults to ssl.keystore.password.
    supported("ssl.key.password", T::Password, None, V::Any, PerBroker),
    /// The algorithm of the Java TLS key manager.
    ignored("ssl.keymanager.algorithm", T::String, Some("SunX509"), V::Any, PerBroker),
    /// The broker's certificate chain, in PEM format.
    supported("ssl.keystore.certificate.chain", T::Password, None, V::Any, PerBroker),
    /// The broker's private key, in PEM format.
    supported("ssl.keystore.key", T::Password, None, V::Any, PerBroker),
    /// The path of a file with the broker's private key and certificate chain. The file is checked for changes every 10
    /// seconds.
    supported("ssl.keystore.location", T::String, None, V::Any, PerBroker),
    /// The password of a JKS or PKCS#12 key store.
    supported("ssl.keystore.password", T::Password, None, V::Any, PerBroker),
    /// The key store format: PEM, PKCS12 or JKS. With any of these, the file's content decides.
    supported("ssl.keystore.type", T::String, Some("PEM"), V::Any, PerBroker),
    /// The rules that map a client certificate's distinguished name to a principal name.
    supported("ssl.principal.mapping.rules", T::String, Some("DEFAULT"), V::Any, Fixed),
    /// The preferred TLS protocol version.
    ignored("ssl.protocol", T::String, Some("TLSv1.3"), V::Any, PerBroker),
    /// The Java security provider for TLS.
    ignored("ssl.provider", T::String, None, V::Any, PerBroker),
    /// The random number generator implementation for TLS.
    ignored("ssl.secure.random.implementation", T::String, None, V::Any, PerBroker),
    /// The algorithm of the Java TLS trust manager.
    ignored("ssl.trustmanager.algorithm", T::String, Some("PKIX"), V::Any, PerBroker),
    /// The CA certificates trusted to sign client certificates, in PEM format.
    supported("ssl.truststore.certificates", T::Password, None, V::Any, PerBroker),
    /// The path of a file with the CA certificates trusted to sign client certificates. The file is checked for changes
    /// every 10 seconds.
    supported("ssl.truststore.location", T::String, None, V::Any, PerBroker),
    /// The password of a JKS or PKCS#12 trust store.
    supported("ssl.truststore.password", T::Password, None, V::Any, PerBroker),
    /// The trust store format: PEM, PKCS12 or JKS. With any of these, the file's content decides.
    supported("ssl.truststore.type", T::String, Some("PEM"), V::Any, PerBroker),
    /// The principals that bypass all ACL checks, separated by semicolons.
    supported("super.users", T::String, Some(""), V::Any, Fixed),
    /// The interval between checks for timed-out transactions.
    ignored("transaction.abort.timed.out.transaction.cleanup.interval.ms", T::Int, Some("10000"), V::AtLeast(1), Fixed),
    /// The maximum transaction timeout that a producer may request.
    supported("transaction.max.timeout.ms", T::Int, Some("900000"), V::AtLeast(1), Fixed),
    /// Whether the broker verifies that a partition was added to the transaction before it appends transactional
    /// records.
    supported("transaction.partition.verification.enable", T::Boolean, Some("true"), V::Any, Dynamic),
    /// The interval between checks for expired transactional ids.
    ignored("transaction.remove.expired.transaction.cleanup.interval.ms", T::Int, Some("3600000"), V::AtLeast(1),
        Fixed),
    /// The read buffer size for loading the transaction state topic.
    ignored("transaction.state.log.load.buffer.size", T::Int, Some("5242880"), V::AtLeast(1), Fixed),
    /// The minimum ISR size of the transaction state topic. Takes precedence over broker-level min.insync.replicas. If
    /// nodes have different values, the highest applies.
    supported("transaction.state.log.min.isr", T::Int, Some("2"), V::AtLeast(1), Fixed),
    /// The number of partitions with which the transaction state topic is created.
    supported("transaction.state.log.num.partitions", T::Int, Some("50"), V::AtLeast(1), Fixed),
    /// The replication factor of the transaction state topic. A smaller cluster starts with one replica per broker and
    /// adds replicas as brokers join.
    supported("transaction.state.log.replication.factor", T::Short, Some("3"), V::AtLeast(1), Fixed),
    /// The segment size with which the transaction state topic is created.
    supported("transaction.state.log.segment.bytes", T::Int, Some("104857600"), V::AtLeast(1), Fixed),
    /// Whether transactions may take part in a two-phase commit run by an external coordinator.
    ignored("transaction.two.phase.commit.enable", T::Boolean, Some("false"), V::Any, Fixed),
    /// How long an unused transactional id is retained.
    supported("transactional.id.expiration.ms", T::Int, Some("604800000"), V::AtLeast(1), Fixed),
};

/// Kafka's internal configs, its newer configs for features that Corelog does not have, and Corelog's own, sorted by
/// name. DescribeConfigs lists them only when they are set.
pub const INTERNAL_CONFIGS: &[BrokerConfigDef] = configs! {
    /// Whether the active controller starts a rebalance by itself when the nodes are unevenly loaded. It pauses while a
    /// node is down or another reassignment runs, and never moves a partition that was assigned explicitly. Set it for
    /// the whole cluster.
    supported("auto.balancer.enable", T::Boolean, Some("false"), V::Any, Dynamic),
    /// Whether the controller degrades a broker whose disk, network or pauses delay commits. That broker hands over its
    /// leaderships, and leaves every ISR that keeps its minimum size and two members. With `false`, the controller only
    /// names the broker. Set it for the whole cluster.
    supported("auto.broker.degrade.enable", T::Boolean, Some("true"), V::Any, Dynamic),
    /// The bytes per second that each broker sends, and receives, for a decommission, a rebalance or a change of the
    /// replica count that was started without a throttle of its own. 0 means no limit. Set it for the whole cluster.
    supported("balancer.throttled.rate", T::Long, Some("104857600"), V::AtLeast(0), Dynamic),
    /// Whether the active controller restores the quorum vote of a node that has started on a new disk, as `corelog
    /// cluster replace-disk` does. It waits until the node has the metadata and all other voters are healthy. Set it on
    /// all controllers.
    supported("controller.auto.replace.disk", T::Boolean, Some("false"), V::Any, Fixed),
    /// The duration above which a controller event is logged.
    ignored("controller.performance.always.log.threshold.ms", T::Long, Some("2000"), V::AtLeast(0), Fixed),
    /// The interval between log messages about controller performance.
    ignored("controller.performance.sample.period.ms", T::Long, Some("60000"), V::AtLeast(100), Fixed),
    /// Whether a node with the controller role makes itself a voter at its first start.
    supported("controller.quorum.auto.join.enable", T::Boolean, Some("false"), V::Any, Fixed),
    /// The maximum size of a fetch from the metadata log.
    ignored("controller.quorum.fetch.max.bytes", T::Int, Some("1048576"), V::AtLeast(1), Fixed),
    /// The maximum size of a fetch from a metadata snapshot.
    ignored("controller.quorum.fetch.snapshot.max.bytes", T::Int, Some("1048576"), V::AtLeast(1), Fixed),
    /// The ids of nodes that are permanently gone or have lost their disks. A cluster below level 3 of corelog.version
    /// then raises its level without waiting for them. Set it on all controllers, and remove it afterwards.
    supported(ABSENT_NODES, T::List, Some(""), V::Any, Fixed),
    /// The highest level of the feature corelog.version that this node supports. A new cluster starts at this level, so
    /// it can still be rolled back to the previous release. The default is the highest level of the installed release.
    supported(MAX_VERSION, T::Int, None, V::AtLeast(Version::OLDEST_RUNNING.0 as i64), Fixed),
    /// The durability that a new topic gets unless its creation sets one. 'relaxed' is stored in the topic, so a change
    /// affects no existing topic. Internal, mirrored and restored topics, the topic _schemas, and topics with
    /// flush.messages=1 never get it. The active controller's value applies, so set it for the whole cluster.
    supported("default.topic.durability", T::String, Some("flushed"), V::OneOf(&["flushed", "relaxed"]), Dynamic),
    /// Whether missing dead-letter topics are created.
    supported("errors.deadletterqueue.auto.create.topics.enable", T::Boolean, Some("false"), V::Any, Fixed),
    /// The required prefix of the names of dead-letter topics.
    supported("errors.deadletterqueue.topic.name.prefix", T::String, Some("dlq."), V::Any, Fixed),
    /// Whether an empty follower skips the records in tiered storage.
    ignored("follower.fetch.last.tiered.offset.enable", T::Boolean, Some("false"), V::Any, Fixed),
    /// The maximum rate, in bytes per second, at which all leaders together send data to this broker's throttled
    /// replicas.
    supported("follower.replication.throttled.rate", T::Long, Some("9223372036854775807"), V::AtLeast(0), Dynamic),
    /// Whether a separate thread assigns the partitions of consumer groups.
    ignored("group.consumer.assignor.offload.enable", T::Boolean, Some("true"), V::Any, Fixed),
    /// The interval at which regex subscriptions are resolved again even if no topic has changed.
    supported("group.consumer.regex.refresh.interval.ms", T::Int, Some("600000"), V::AtLeast(10_000), Fixed),
    /// The number of background threads of the group coordinator.
    ignored("group.coordinator.background.threads", T::Int, Some("2"), V::AtLeast(1), Fixed),
    /// The largest buffer that the group coordinator reuses.
    ignored("group.coordinator.cached.buffer.max.bytes", T::Int, Some("1048588"), V::AtLeast(524_288), Fixed),
    /// Whether a separate thread assigns the partitions of share groups.
    ignored("group.share.assignor.offload.enable", T::Boolean, Some("true"), V::Any, Fixed),
    /// The Java class that writes to dead-letter topics.
    ignored("group.share.dlq.manager.class.name", T::String, None, V::Any, Fixed),
    /// Whether share groups are enabled. The feature share.version decides that.
    ignored("group.share.enable", T::Boolean, Some("false"), V::Any, Fixed),
    /// The delay before share group state is initialized again.
    ignored("group.share.initialize.retry.interval.ms", T::Int, Some("30000"), V::AtLeast(1), Fixed),
    /// The Java class that stores share group state.
    ignored("group.share.persister.class.name", T::String, None, V::Any, Fixed),
    /// The lag up to which a streams task counts as caught up.
    supported("group.streams.acceptable.recovery.lag", T::Long, Some("10000"), V::AtLeast(0), Fixed),
    /// Whether a separate thread assigns the tasks of streams groups.
    ignored("group.streams.assignor.offload.enable", T::Boolean, Some("true"), V::Any, Fixed),
    /// The task assignors for streams groups.
    ignored("group.streams.assignors", T::List, Some("sticky"), V::OneOf(&["sticky"]), Fixed),
    /// The delay before the first assignment of a streams group.
    supported("group.streams.initial.rebalance.delay.ms", T::Int, Some("3000"), V::AtLeast(0), Fixed),
    /// The upper limit for the warm-up tasks of a streams group.
    ignored("group.streams.max.warmup.replicas", T::Int, Some("20"), V::AtLeast(0), Fixed),
    /// The lower limit for streams.task.offset.interval.ms.
    supported("group.streams.min.task.offset.interval.ms", T::Int, Some("15000"), V::AtLeast(1), Fixed),
    /// The default number of warm-up tasks in streams groups.
    ignored("group.streams.num.warmup.replicas", T::Int, Some("2"), V::AtLeast(0), Fixed),
    /// The client tags over which standby tasks are spread.
    supported("group.streams.rack.aware.assignment.tags", T::List, Some(""), V::Any, Fixed),
    /// The default interval between reports of task offsets.
    supported("group.streams.task.offset.interval.ms", T::Int, Some("60000"), V::AtLeast(1), Fixed),
    /// The Java class that stores the topologies of streams groups.
    ignored("group.streams.topology.description.plugin.class", T::Class, None, V::Any, Fixed),
    /// The delay before a file of the metadata log is deleted.
    ignored("internal.metadata.delete.delay.millis", T::Long, Some("60000"), V::Any, Fixed),
    /// The segment size of the metadata log.
    ignored("internal.metadata.log.segment.bytes", T::Int, None, V::Any, Fixed),
    /// The maximum size of a batch in the metadata log.
    ignored("internal.metadata.max.batch.size.in.bytes", T::Int, Some("8388608"), V::Any, Fixed),
    /// The maximum size of a read from the metadata log.
    ignored("internal.metadata.max.fetch.size.in.bytes", T::Int, Some("8388608"), V::Any, Fixed),
    /// How long the records of an internal topic stay readable after a coordinator's snapshot has replaced them. A lag
    /// monitor that is less far behind sees every commit and deletion.
    supported("internal.topic.min.retention.ms", T::Int, Some("120000"), V::AtLeast(0), Dynamic),
    /// The maximum rate, in bytes per second, at which this broker sends throttled replication traffic as a leader.
    supported("leader.replication.throttled.rate", T::Long, Some("9223372036854775807"), V::AtLeast(0), Dynamic),
    /// The delay before the first retention check after startup. If unset, it is log.retention.check.interval.ms.
    supported("log.initial.task.delay.ms", T::Long, None, V::AtLeast(0), Fixed),
    /// The period over which the background scrub reads all stored records once to detect corruption early. -1 disables
    /// the scrub.
    supported("log.scrub.interval.ms", T::Long, Some("604800000"), V::AtLeast(-1), Dynamic),
    /// Whether /metrics also has the topic, partition and group metrics under the names that kafka_exporter uses.
    supported("metrics.kafka.exporter.enable", T::Boolean, Some("false"), V::Any, Dynamic),
    /// The maximum number of series that one metric with a topic, partition or group label has on a node. The rest is
    /// combined into one series with the label value (other).
    supported("metrics.max.series", T::Int, Some("2000"), V::AtLeast(0), Dynamic),
    /// Whether /metrics has series for each partition that the broker leads.
    supported("metrics.partitions.enable", T::Boolean, Some("false"), V::Any, Dynamic),
    /// The maximum interval between checks for expired producers. At most an eighth of producer.id.expiration.ms is
    /// used.
    supported("producer.id.expiration.check.interval.ms", T::Int, Some("600000"), V::AtLeast(1), Fixed),
    /// How long a partition's leader remembers an idle producer even if its memory for producers is full. Keep it at or
    /// above the producers' delivery.timeout.ms, so that their retries are recognized.
    supported("producer.id.expiration.min.ms", T::Int, Some("300000"), V::AtLeast(1), Fixed),
    /// The interval at which changed metadata and group offsets are saved in the remote store.
    supported("remote.backup.interval.ms", T::Long, Some("300000"), V::AtLeast(100), Fixed),
    /// How long an unused index file from tiered storage stays cached.
    ignored("remote.log.index.file.cache.ttl.ms", T::Long, Some("900000"), V::AtLeast(-1), Fixed),
    /// The number of threads with which followers read tiered storage.
    ignored("remote.log.manager.follower.thread.pool.size", T::Int, Some("2"), V::AtLeast(1), Fixed),
    /// The maximum delay before a tiered storage task is retried.
    ignored("remote.log.manager.task.retry.backoff.max.ms", T::Long, Some("30000"), V::AtLeast(1), Fixed),
    /// The initial delay before a tiered storage task is retried.
    ignored("remote.log.manager.task.retry.backoff.ms", T::Long, Some("500"), V::AtLeast(1), Fixed),
    /// The random variation of the delay before a tiered storage task is retried.
    ignored("remote.log.manager.task.retry.jitter", T::Double, Some("0.2"), V::Ratio, Fixed),
    /// The maximum rate at which partitions are moved between data directories, in bytes per second.
    supported("replica.alter.log.dirs.io.max.bytes.per.second", T::Long, Some("9223372036854775807"), V::AtLeast(0),
        Dynamic),
    /// The OAuth token claim that holds the principal if the token omits the claim of sasl.oauthbearer.sub.claim.name.
    supported("sasl.oauthbearer.fallback.sub.claim.name", T::String, None, V::Any, Fixed),
    /// The OAuth token claim that lists the user's groups: a name, or a path such as $.realm_access.roles. The ACLs for
    /// Group:NAME then apply to the user. Set it for all OAuth listeners of all nodes.
    supported("sasl.oauthbearer.groups.claim.name", T::String, None, V::Any, Fixed),
    /// How long a node may take to join its cluster and recover its logs before it exits. If unset, there is no limit.
    supported("server.max.startup.time.ms", T::Long, None, V::AtLeast(0), Fixed),
    /// The largest buffer that the share coordinator reuses.
    ignored("share.coordinator.cached.buffer.max.bytes", T::Int, Some("1048588"), V::AtLeast(524_288), Fixed),
    /// The interval at which idle share partitions get a new snapshot, so that older state records can be pruned.
    supported("share.coordinator.cold.partition.snapshot.interval.ms", T::Int, Some("300000"), V::AtLeast(1), Fixed),
    /// The interval at which obsolete records are pruned from the share group state topic.
    supported("share.coordinator.state.topic.prune.interval.ms", T::Int, Some("300000"), V::AtLeast(1), Fixed),
    /// A topic rule: the values that topic configs must not get, such as
    /// unclean.leader.election.enable=true,durability=relaxed.
    supported(topic_policy::FORBIDDEN, T::List, None, V::ConfigValues, ClusterWide),
    /// A topic rule: the ranges of numeric topic configs, such as
    /// retention.ms=3600000..2592000000,min.insync.replicas=2.. with both ends included. A retention of -1 is infinite.
    supported(topic_policy::RANGES, T::List, None, V::ConfigRanges, ClusterWide),
    /// A topic rule: the most partitions that one topic may get.
    supported(topic_policy::MAX_PARTITIONS, T::Int, None, V::AtLeast(1), ClusterWide),
    /// A topic rule: the fewest replicas with which a topic may be created, or to which it may be reduced.
    supported(topic_policy::MIN_REPLICATION_FACTOR, T::Short, None, V::AtLeast(1), ClusterWide),
    /// A topic rule: a regular expression that the whole name of a new topic must match.
    supported(topic_policy::NAME_PATTERN, T::String, None, V::TopicPattern, ClusterWide),
    /// A topic rule: a regular expression for the whole names of the topics that cannot be deleted or trimmed, and
    /// whose retention cannot be shortened.
    supported(topic_policy::PROTECTED_PATTERN, T::String, None, V::TopicPattern, ClusterWide),
    /// The interval between checks for unclean elections. Corelog checks after every change of brokers or configs.
    ignored("unclean.leader.election.interval.ms", T::Long, Some("300000"), V::AtLeast(1), Fixed),
    /// Whether API versions that are still in development are served.
    ignored("unstable.api.versions.enable", T::Boolean, Some("false"), V::Any, Fixed),
    /// Whether feature levels that are still in development can be enabled.
    ignored("unstable.feature.versions.enable", T::Boolean, Some("false"), V::Any, Fixed),
};
