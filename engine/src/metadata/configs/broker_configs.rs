//! Broker config definitions and the resolution of their effective values.
//!
//! The table has the Kafka 4.1 configs that affect Corelog or that tools set, and all group, offset and transaction
//! configs. It uses Kafka's names and, for most configs, Kafka's defaults.
//!
//! A value can be set at three levels. In order of precedence they are: dynamic for one broker, dynamic for the cluster
//! (both stored in the metadata log), and static (given at startup). Topics inherit from these values unless they
//! override them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::topic_configs::{self, TOPIC_CONFIGS};
use super::{ConfigDef, ConfigType as T, Constraint as V, list};
use crate::version::Version;

/// Whether, and at which scope, a broker config can be changed at runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdateMode {
    /// Changing the config requires a restart.
    Fixed,
    /// Changeable at runtime, per broker or cluster-wide (Kafka's `DynamicBrokerConfig.AllDynamicConfigs`).
    Dynamic,
    /// Changeable at runtime, but only per broker (Kafka's `DynamicBrokerConfig.PerBrokerConfigs`).
    PerBroker,
}

use UpdateMode::{Dynamic, Fixed, PerBroker};

/// The only supported class for `authorizer.class.name`.
pub const STANDARD_AUTHORIZER: &str = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";

/// The only accepted value of `metric.reporters`.
const JMX_REPORTER: &str = "org.apache.kafka.common.metrics.JmxReporter";
/// The only accepted value of `replica.selector.class`.
const RACK_AWARE_SELECTOR: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
/// The only accepted value of `principal.builder.class`.
const PRINCIPAL_BUILDER: &str = "org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder";

/// The accepted values of `sasl.server.callback.handler.class`. Custom handlers are rejected, because they would
/// validate credentials differently.
const CALLBACK_HANDLERS: &[&str] = &[
    "org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallbackHandler",
    "org.apache.kafka.common.security.plain.internals.PlainServerCallbackHandler",
    "org.apache.kafka.common.security.scram.internals.ScramServerCallbackHandler",
];
/// The accepted values of `sasl.oauthbearer.jwt.validator.class`.
const JWT_VALIDATORS: &[&str] = &[
    "org.apache.kafka.common.security.oauthbearer.BrokerJwtValidator",
    "org.apache.kafka.common.security.oauthbearer.DefaultJwtValidator",
];
/// The SASL mechanism prefixes used in per-listener config names.
const MECHANISMS: [&str; 4] = ["plain.", "scram-sha-256.", "scram-sha-512.", "oauthbearer."];

/// The name of the config that sets the minimum ISR size for acks=all.
pub(crate) const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";

/// The definition of a broker config.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct BrokerConfigDef {
    /// The config's name, type, default and constraint.
    pub config: ConfigDef,
    /// Whether the config can be changed at runtime.
    pub update: UpdateMode,
}

const fn def(
    name: &'static str,
    kind: T,
    default: Option<&'static str>,
    valid: V,
    update: UpdateMode,
) -> BrokerConfigDef {
    BrokerConfigDef { config: ConfigDef::new(name, kind, default, valid), update }
}

/// All broker configs, sorted by name.
pub(crate) const BROKER_CONFIGS: &[BrokerConfigDef] = &[
    def("advertised.listeners", T::String, None, V::Any, Fixed),
    def("allow.everyone.if.no.acl.found", T::Boolean, Some("false"), V::Any, Fixed),
    def("authorizer.class.name", T::String, Some(""), V::OneOf(&["", STANDARD_AUTHORIZER]), Fixed),
    def("auto.create.topics.enable", T::Boolean, Some("true"), V::Any, Fixed),
    def("auto.leader.rebalance.enable", T::Boolean, Some("true"), V::Any, Fixed),
    def("background.threads", T::Int, Some("10"), V::AtLeast(1), Dynamic),
    def("broker.heartbeat.interval.ms", T::Int, Some("300"), V::AtLeast(10), Fixed),
    def("broker.id", T::Int, Some("-1"), V::Any, Fixed),
    def("broker.rack", T::String, None, V::Any, Fixed),
    def("broker.session.timeout.ms", T::Int, Some("2000"), V::AtLeast(100), Fixed),
    def("compression.gzip.level", T::Int, Some("-1"), V::GzipLevel, Dynamic),
    def("compression.lz4.level", T::Int, Some("9"), V::Between(1, 17), Dynamic),
    def(
        "compression.type",
        T::String,
        Some("producer"),
        V::OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
        Dynamic,
    ),
    def("compression.zstd.level", T::Int, Some("3"), V::Between(-131_072, 22), Dynamic),
    def("connection.failed.authentication.delay.ms", T::Int, Some("100"), V::AtLeast(0), Fixed),
    def("connections.max.idle.ms", T::Long, Some("600000"), V::Any, Fixed),
    def("connections.max.reauth.ms", T::Long, Some("0"), V::AtLeast(0), Fixed),
    def("controlled.shutdown.enable", T::Boolean, Some("true"), V::Any, Fixed),
    def("controller.quota.window.num", T::Int, Some("11"), V::AtLeast(1), Fixed),
    def("controller.quota.window.size.seconds", T::Int, Some("1"), V::AtLeast(1), Fixed),
    def("default.replication.factor", T::Int, Some("1"), V::AtLeast(1), Fixed),
    def("delegation.token.expiry.time.ms", T::Long, Some("86400000"), V::AtLeast(1), Fixed),
    def("delegation.token.max.lifetime.ms", T::Long, Some("604800000"), V::AtLeast(1), Fixed),
    def("delegation.token.secret.key", T::Password, None, V::Any, Fixed),
    def("delete.records.purgatory.purge.interval.requests", T::Int, Some("1"), V::Any, Fixed),
    def("delete.topic.enable", T::Boolean, Some("true"), V::Any, Fixed),
    def("fetch.max.bytes", T::Int, Some("57671680"), V::AtLeast(1_024), Fixed),
    def("fetch.purgatory.purge.interval.requests", T::Int, Some("1000"), V::Any, Fixed),
    def("group.consumer.assignment.interval.ms", T::Int, Some("1000"), V::AtLeast(0), Dynamic),
    def("group.consumer.assignors", T::List, Some("uniform,range"), V::OneOf(&["uniform", "range"]), Fixed),
    def("group.consumer.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    def("group.consumer.max.assignment.interval.ms", T::Int, Some("15000"), V::AtLeast(0), Fixed),
    def("group.consumer.max.heartbeat.interval.ms", T::Int, Some("15000"), V::AtLeast(1), Fixed),
    def("group.consumer.max.session.timeout.ms", T::Int, Some("60000"), V::AtLeast(1), Fixed),
    def("group.consumer.max.size", T::Int, Some("2147483647"), V::AtLeast(1), Fixed),
    def(
        "group.consumer.migration.policy",
        T::String,
        Some("bidirectional"),
        V::OneOfAnyCase(&["DISABLED", "DOWNGRADE", "UPGRADE", "BIDIRECTIONAL"]),
        Fixed,
    ),
    def("group.consumer.min.assignment.interval.ms", T::Int, Some("0"), V::AtLeast(0), Fixed),
    def("group.consumer.min.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    def("group.consumer.min.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    def("group.consumer.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    def("group.coordinator.append.linger.ms", T::Int, Some("5"), V::AtLeast(-1), Fixed),
    def(
        "group.coordinator.rebalance.protocols",
        T::List,
        Some("classic,consumer,streams"),
        V::OneOf(&["consumer", "classic", "share", "streams"]),
        Fixed,
    ),
    def("group.coordinator.threads", T::Int, Some("4"), V::AtLeast(1), Fixed),
    def("group.initial.rebalance.delay.ms", T::Int, Some("3000"), V::Any, Fixed),
    def("group.max.session.timeout.ms", T::Int, Some("1800000"), V::Any, Fixed),
    def("group.max.size", T::Int, Some("2147483647"), V::AtLeast(1), Fixed),
    def("group.min.session.timeout.ms", T::Int, Some("6000"), V::Any, Fixed),
    def("group.share.assignment.interval.ms", T::Int, Some("1000"), V::AtLeast(0), Dynamic),
    def("group.share.assignors", T::List, Some("simple"), V::OneOf(&["simple"]), Fixed),
    def("group.share.delivery.count.limit", T::Int, Some("5"), V::Between(2, 10), Fixed),
    def("group.share.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    def("group.share.max.assignment.interval.ms", T::Int, Some("15000"), V::AtLeast(0), Fixed),
    def("group.share.max.delivery.count.limit", T::Int, Some("10"), V::Between(5, 25), Fixed),
    def("group.share.max.heartbeat.interval.ms", T::Int, Some("15000"), V::AtLeast(1), Fixed),
    def("group.share.max.partition.max.record.locks", T::Int, Some("4000"), V::Between(2_000, 10_000), Fixed),
    def("group.share.max.record.lock.duration.ms", T::Int, Some("60000"), V::Between(30_000, 3_600_000), Fixed),
    def("group.share.max.session.timeout.ms", T::Int, Some("60000"), V::AtLeast(1), Fixed),
    def("group.share.max.share.sessions", T::Int, Some("2000"), V::AtLeast(1), Fixed),
    def("group.share.max.size", T::Int, Some("200"), V::Between(1, 1_000), Fixed),
    def("group.share.min.assignment.interval.ms", T::Int, Some("0"), V::AtLeast(0), Fixed),
    def("group.share.min.delivery.count.limit", T::Int, Some("2"), V::Between(2, 5), Fixed),
    def("group.share.min.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    def("group.share.min.partition.max.record.locks", T::Int, Some("100"), V::Between(100, 2_000), Fixed),
    def("group.share.min.record.lock.duration.ms", T::Int, Some("15000"), V::Between(1_000, 30_000), Fixed),
    def("group.share.min.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    def("group.share.partition.max.record.locks", T::Int, Some("2000"), V::Between(100, 10_000), Fixed),
    def("group.share.record.lock.duration.ms", T::Int, Some("30000"), V::Between(1_000, 3_600_000), Fixed),
    def("group.share.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    def("group.streams.assignment.interval.ms", T::Int, Some("1000"), V::AtLeast(0), Dynamic),
    def("group.streams.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    def("group.streams.max.assignment.interval.ms", T::Int, Some("15000"), V::AtLeast(0), Fixed),
    def("group.streams.max.heartbeat.interval.ms", T::Int, Some("15000"), V::AtLeast(1), Fixed),
    def("group.streams.max.session.timeout.ms", T::Int, Some("60000"), V::AtLeast(1), Fixed),
    def("group.streams.max.size", T::Int, Some("2147483647"), V::AtLeast(1), Fixed),
    def("group.streams.max.standby.replicas", T::Int, Some("2"), V::AtLeast(0), Fixed),
    def("group.streams.min.assignment.interval.ms", T::Int, Some("0"), V::AtLeast(0), Fixed),
    def("group.streams.min.heartbeat.interval.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    def("group.streams.min.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    def("group.streams.num.standby.replicas", T::Int, Some("0"), V::AtLeast(0), Fixed),
    def("group.streams.session.timeout.ms", T::Int, Some("45000"), V::AtLeast(1), Fixed),
    def("leader.imbalance.check.interval.seconds", T::Long, Some("300"), V::AtLeast(1), Fixed),
    def(
        "listener.security.protocol.map",
        T::String,
        Some("SASL_SSL:SASL_SSL,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT"),
        V::ProtocolMap,
        PerBroker,
    ),
    def("listeners", T::String, Some("PLAINTEXT://:9092"), V::Any, Fixed),
    def("log.cleaner.backoff.ms", T::Long, Some("15000"), V::AtLeast(0), Dynamic),
    def("log.cleaner.dedupe.buffer.size", T::Long, Some("134217728"), V::Any, Dynamic),
    def("log.cleaner.delete.retention.ms", T::Long, Some("86400000"), V::AtLeast(0), Dynamic),
    def("log.cleaner.enable", T::Boolean, Some("true"), V::Any, Fixed),
    def("log.cleaner.io.buffer.load.factor", T::Double, Some("0.9"), V::Any, Dynamic),
    def("log.cleaner.io.buffer.size", T::Int, Some("524288"), V::AtLeast(0), Dynamic),
    def("log.cleaner.io.max.bytes.per.second", T::Double, Some("1.7976931348623157E308"), V::Any, Dynamic),
    def("log.cleaner.max.compaction.lag.ms", T::Long, Some("9223372036854775807"), V::AtLeast(1), Dynamic),
    def("log.cleaner.min.cleanable.ratio", T::Double, Some("0.5"), V::Ratio, Dynamic),
    def("log.cleaner.min.compaction.lag.ms", T::Long, Some("0"), V::AtLeast(0), Dynamic),
    def("log.cleaner.threads", T::Int, Some("1"), V::AtLeast(0), Dynamic),
    def("log.cleanup.policy", T::List, Some("delete"), V::OneOf(&["compact", "delete"]), Dynamic),
    def("log.dir", T::String, None, V::Any, Fixed),
    def("log.dirs", T::String, None, V::Any, Fixed),
    def("log.flush.interval.messages", T::Long, Some("9223372036854775807"), V::AtLeast(1), Dynamic),
    def("log.flush.interval.ms", T::Long, None, V::Any, Dynamic),
    def("log.flush.scheduler.interval.ms", T::Long, Some("9223372036854775807"), V::Any, Fixed),
    def("log.index.interval.bytes", T::Int, Some("4096"), V::AtLeast(0), Dynamic),
    def("log.index.size.max.bytes", T::Int, Some("10485760"), V::AtLeast(4), Dynamic),
    def("log.local.retention.bytes", T::Long, Some("-2"), V::AtLeast(-2), Dynamic),
    def("log.local.retention.ms", T::Long, Some("-2"), V::AtLeast(-2), Dynamic),
    def("log.message.timestamp.after.max.ms", T::Long, Some("3600000"), V::AtLeast(0), Dynamic),
    def("log.message.timestamp.before.max.ms", T::Long, Some("9223372036854775807"), V::AtLeast(0), Dynamic),
    def(
        "log.message.timestamp.type",
        T::String,
        Some("CreateTime"),
        V::OneOf(&["CreateTime", "LogAppendTime"]),
        Dynamic,
    ),
    def("log.preallocate", T::Boolean, Some("false"), V::Any, Dynamic),
    def("log.remote.copy.lag.bytes", T::Long, Some("-1"), V::AtLeast(-1), Dynamic),
    def("log.remote.copy.lag.ms", T::Long, Some("0"), V::AtLeast(-1), Dynamic),
    def("log.retention.bytes", T::Long, Some("-1"), V::Any, Dynamic),
    def("log.retention.check.interval.ms", T::Long, Some("300000"), V::AtLeast(1), Fixed),
    def("log.retention.hours", T::Int, Some("168"), V::Any, Fixed),
    def("log.retention.minutes", T::Int, None, V::Any, Fixed),
    def("log.retention.ms", T::Long, None, V::Any, Dynamic),
    def("log.roll.hours", T::Int, Some("168"), V::AtLeast(1), Fixed),
    def("log.roll.jitter.hours", T::Int, Some("0"), V::AtLeast(0), Fixed),
    def("log.roll.jitter.ms", T::Long, None, V::Any, Dynamic),
    def("log.roll.ms", T::Long, None, V::Any, Dynamic),
    def("log.segment.bytes", T::Int, Some("1073741824"), V::AtLeast(1_048_576), Dynamic),
    def("log.segment.delete.delay.ms", T::Long, Some("60000"), V::AtLeast(0), Dynamic),
    def("max.connection.creation.rate", T::Int, Some("2147483647"), V::AtLeast(1), Dynamic),
    def("max.connections", T::Int, Some("2147483647"), V::AtLeast(1), Dynamic),
    def("max.connections.per.ip", T::Int, Some("2147483647"), V::AtLeast(0), Dynamic),
    def("max.connections.per.ip.overrides", T::String, Some(""), V::Any, Dynamic),
    def("max.decompressed.message.bytes", T::Int, Some("2147483639"), V::Between(1, 2_147_483_639), Dynamic),
    def("max.incremental.fetch.session.cache.slots", T::Int, Some("1000"), V::AtLeast(0), Fixed),
    def("max.request.partition.size.limit", T::Int, Some("2000"), V::AtLeast(1), Fixed),
    def("message.max.bytes", T::Int, Some("1048588"), V::AtLeast(0), Dynamic),
    def("metric.reporters", T::List, Some(JMX_REPORTER), V::OneOf(&[JMX_REPORTER]), Dynamic),
    def("min.insync.replicas", T::Int, Some("1"), V::AtLeast(1), Dynamic),
    def("node.id", T::Int, None, V::AtLeast(0), Fixed),
    def("num.io.threads", T::Int, Some("8"), V::AtLeast(1), Dynamic),
    def("num.network.threads", T::Int, Some("3"), V::AtLeast(1), Dynamic),
    def("num.partitions", T::Int, Some("1"), V::AtLeast(1), Fixed),
    def("num.recovery.threads.per.data.dir", T::Int, Some("2"), V::AtLeast(1), Dynamic),
    def("num.replica.fetchers", T::Int, Some("1"), V::Any, Dynamic),
    def("offset.metadata.max.bytes", T::Int, Some("4096"), V::Any, Fixed),
    def("offsets.commit.timeout.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    def("offsets.load.buffer.size", T::Int, Some("5242880"), V::AtLeast(1), Fixed),
    def("offsets.retention.check.interval.ms", T::Long, Some("600000"), V::AtLeast(1), Fixed),
    def("offsets.retention.minutes", T::Int, Some("10080"), V::AtLeast(1), Fixed),
    def("offsets.topic.compression.codec", T::Int, Some("0"), V::Between(0, 4), Fixed),
    def("offsets.topic.num.partitions", T::Int, Some("50"), V::AtLeast(1), Fixed),
    def("offsets.topic.replication.factor", T::Short, Some("3"), V::AtLeast(1), Fixed),
    def("offsets.topic.segment.bytes", T::Int, Some("104857600"), V::AtLeast(1), Fixed),
    def("principal.builder.class", T::Class, Some(PRINCIPAL_BUILDER), V::OneOf(&[PRINCIPAL_BUILDER]), PerBroker),
    def("process.roles", T::List, None, V::OneOf(&["broker", "controller"]), Fixed),
    def("producer.id.expiration.ms", T::Int, Some("86400000"), V::AtLeast(1), Dynamic),
    def("producer.purgatory.purge.interval.requests", T::Int, Some("1000"), V::Any, Fixed),
    def("queued.max.requests", T::Int, Some("500"), V::AtLeast(1), Fixed),
    def("quota.window.num", T::Int, Some("11"), V::AtLeast(1), Fixed),
    def("quota.window.size.seconds", T::Int, Some("1"), V::AtLeast(1), Fixed),
    def("remote.fetch.max.wait.ms", T::Int, Some("500"), V::AtLeast(1), Dynamic),
    def("remote.list.offsets.request.timeout.ms", T::Long, Some("30000"), V::AtLeast(1), Dynamic),
    def("remote.log.index.file.cache.total.size.bytes", T::Long, Some("1073741824"), V::AtLeast(1), Dynamic),
    def("remote.log.manager.copier.thread.pool.size", T::Int, Some("10"), V::AtLeast(1), Dynamic),
    def("remote.log.manager.copy.max.bytes.per.second", T::Long, Some("9223372036854775807"), V::AtLeast(1), Dynamic),
    def("remote.log.manager.expiration.thread.pool.size", T::Int, Some("10"), V::AtLeast(1), Dynamic),
    def("remote.log.manager.fetch.max.bytes.per.second", T::Long, Some("9223372036854775807"), V::AtLeast(1), Dynamic),
    def("remote.log.manager.task.interval.ms", T::Long, Some("30000"), V::AtLeast(1), Fixed),
    def("remote.log.reader.threads", T::Int, Some("10"), V::AtLeast(1), Dynamic),
    def("remote.log.storage.system.enable", T::Boolean, Some("false"), V::Any, Fixed),
    def("replica.fetch.backoff.ms", T::Int, Some("1000"), V::AtLeast(0), Fixed),
    def("replica.fetch.max.bytes", T::Int, Some("1048576"), V::AtLeast(0), Fixed),
    def("replica.fetch.min.bytes", T::Int, Some("1"), V::Any, Fixed),
    def("replica.fetch.response.max.bytes", T::Int, Some("10485760"), V::AtLeast(0), Fixed),
    def("replica.fetch.wait.max.ms", T::Int, Some("500"), V::Any, Fixed),
    def("replica.high.watermark.checkpoint.interval.ms", T::Long, Some("5000"), V::Any, Fixed),
    def("replica.lag.time.max.ms", T::Long, Some("30000"), V::Any, Fixed),
    def("replica.selector.class", T::String, None, V::OneOf(&[RACK_AWARE_SELECTOR]), Fixed),
    def("replica.socket.receive.buffer.bytes", T::Int, Some("65536"), V::Any, Fixed),
    def("replica.socket.timeout.ms", T::Int, Some("30000"), V::Any, Fixed),
    def("request.timeout.ms", T::Int, Some("30000"), V::Any, Fixed),
    def("sasl.enabled.mechanisms", T::List, Some("SCRAM-SHA-256,SCRAM-SHA-512"), V::Any, PerBroker),
    def("sasl.jaas.config", T::Password, None, V::Any, Fixed),
    def("sasl.kerberos.kinit.cmd", T::String, Some("/usr/bin/kinit"), V::Any, PerBroker),
    def("sasl.kerberos.min.time.before.relogin", T::Long, Some("60000"), V::Any, PerBroker),
    def("sasl.kerberos.principal.to.local.rules", T::List, Some("DEFAULT"), V::Any, PerBroker),
    def("sasl.kerberos.service.name", T::String, None, V::Any, PerBroker),
    def("sasl.kerberos.ticket.renew.jitter", T::Double, Some("0.05"), V::Any, PerBroker),
    def("sasl.kerberos.ticket.renew.window.factor", T::Double, Some("0.8"), V::Any, PerBroker),
    def("sasl.login.refresh.buffer.seconds", T::Short, Some("300"), V::Between(0, 3_600), PerBroker),
    def("sasl.login.refresh.min.period.seconds", T::Short, Some("60"), V::Between(0, 900), PerBroker),
    def("sasl.login.refresh.window.factor", T::Double, Some("0.8"), V::Any, PerBroker),
    def("sasl.login.refresh.window.jitter", T::Double, Some("0.05"), V::Any, PerBroker),
    def("sasl.mechanism.inter.broker.protocol", T::String, Some("GSSAPI"), V::Any, PerBroker),
    def("sasl.oauthbearer.allow.unverified.audience", T::Boolean, Some("false"), V::Any, Fixed),
    def("sasl.oauthbearer.allow.unverified.issuer", T::Boolean, Some("false"), V::Any, Fixed),
    def("sasl.oauthbearer.clock.skew.seconds", T::Int, Some("30"), V::AtLeast(0), Fixed),
    def("sasl.oauthbearer.expected.audience", T::List, None, V::Any, Fixed),
    def("sasl.oauthbearer.expected.issuer", T::String, None, V::Any, Fixed),
    def("sasl.oauthbearer.jwks.endpoint.refresh.ms", T::Long, Some("3600000"), V::AtLeast(1), Fixed),
    def("sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms", T::Long, Some("10000"), V::AtLeast(1), Fixed),
    def("sasl.oauthbearer.jwks.endpoint.retry.backoff.ms", T::Long, Some("100"), V::AtLeast(1), Fixed),
    def("sasl.oauthbearer.jwks.endpoint.url", T::String, None, V::Any, Fixed),
    def("sasl.oauthbearer.jwt.validator.class", T::Class, None, V::OneOf(JWT_VALIDATORS), Fixed),
    def("sasl.oauthbearer.scope.claim.name", T::String, Some("scope"), V::Any, Fixed),
    def("sasl.oauthbearer.sub.claim.name", T::String, Some("sub"), V::Any, Fixed),
    def("sasl.server.callback.handler.class", T::Class, None, V::OneOf(CALLBACK_HANDLERS), Fixed),
    def("sasl.server.max.receive.size", T::Int, Some("524288"), V::AtLeast(1), Fixed),
    def("share.coordinator.append.linger.ms", T::Int, Some("5"), V::AtLeast(-1), Fixed),
    def("share.coordinator.load.buffer.size", T::Int, Some("5242880"), V::AtLeast(1), Fixed),
    def("share.coordinator.snapshot.update.records.per.snapshot", T::Int, Some("500"), V::AtLeast(0), Fixed),
    def("share.coordinator.state.topic.compression.codec", T::Int, Some("0"), V::Between(0, 4), Fixed),
    def("share.coordinator.state.topic.min.isr", T::Short, Some("2"), V::AtLeast(1), Fixed),
    def("share.coordinator.state.topic.num.partitions", T::Int, Some("50"), V::AtLeast(1), Fixed),
    def("share.coordinator.state.topic.replication.factor", T::Short, Some("3"), V::AtLeast(1), Fixed),
    def("share.coordinator.state.topic.segment.bytes", T::Int, Some("104857600"), V::AtLeast(1), Fixed),
    def("share.coordinator.threads", T::Int, Some("1"), V::AtLeast(1), Fixed),
    def("share.coordinator.write.timeout.ms", T::Int, Some("5000"), V::AtLeast(1), Fixed),
    def("share.fetch.purgatory.purge.interval.requests", T::Int, Some("1000"), V::Any, Fixed),
    def("socket.connection.setup.timeout.ms", T::Long, Some("10000"), V::AtLeast(1), Fixed),
    def("socket.listen.backlog.size", T::Int, Some("50"), V::AtLeast(1), Fixed),
    def("socket.receive.buffer.bytes", T::Int, Some("102400"), V::Any, Fixed),
    def("socket.request.max.bytes", T::Int, Some("104857600"), V::AtLeast(1), Fixed),
    def("socket.send.buffer.bytes", T::Int, Some("102400"), V::Any, Fixed),
    def("ssl.allow.dn.changes", T::Boolean, Some("false"), V::Any, Fixed),
    def("ssl.allow.san.changes", T::Boolean, Some("false"), V::Any, Fixed),
    def("ssl.cipher.suites", T::List, Some(""), V::Any, PerBroker),
    def("ssl.client.auth", T::String, Some("none"), V::OneOf(&["required", "requested", "none"]), PerBroker),
    def("ssl.enabled.protocols", T::List, Some("TLSv1.2,TLSv1.3"), V::Any, PerBroker),
    def("ssl.endpoint.identification.algorithm", T::String, Some("https"), V::Any, PerBroker),
    def("ssl.key.password", T::Password, None, V::Any, PerBroker),
    def("ssl.keymanager.algorithm", T::String, Some("SunX509"), V::Any, PerBroker),
    def("ssl.keystore.certificate.chain", T::Password, None, V::Any, PerBroker),
    def("ssl.keystore.key", T::Password, None, V::Any, PerBroker),
    def("ssl.keystore.location", T::String, None, V::Any, PerBroker),
    def("ssl.keystore.password", T::Password, None, V::Any, PerBroker),
    def("ssl.keystore.type", T::String, Some("PEM"), V::Any, PerBroker),
    def("ssl.principal.mapping.rules", T::String, Some("DEFAULT"), V::Any, Fixed),
    def("ssl.protocol", T::String, Some("TLSv1.3"), V::Any, PerBroker),
    def("ssl.provider", T::String, None, V::Any, PerBroker),
    def("ssl.secure.random.implementation", T::String, None, V::Any, PerBroker),
    def("ssl.trustmanager.algorithm", T::String, Some("PKIX"), V::Any, PerBroker),
    def("ssl.truststore.certificates", T::Password, None, V::Any, PerBroker),
    def("ssl.truststore.location", T::String, None, V::Any, PerBroker),
    def("ssl.truststore.password", T::Password, None, V::Any, PerBroker),
    def("ssl.truststore.type", T::String, Some("PEM"), V::Any, PerBroker),
    def("super.users", T::String, Some(""), V::Any, Fixed),
    def("transaction.abort.timed.out.transaction.cleanup.interval.ms", T::Int, Some("10000"), V::AtLeast(1), Fixed),
    def("transaction.max.timeout.ms", T::Int, Some("900000"), V::AtLeast(1), Fixed),
    def("transaction.partition.verification.enable", T::Boolean, Some("true"), V::Any, Dynamic),
    def("transaction.remove.expired.transaction.cleanup.interval.ms", T::Int, Some("3600000"), V::AtLeast(1), Fixed),
    def("transaction.state.log.load.buffer.size", T::Int, Some("5242880"), V::AtLeast(1), Fixed),
    def("transaction.state.log.min.isr", T::Int, Some("2"), V::AtLeast(1), Fixed),
    def("transaction.state.log.num.partitions", T::Int, Some("50"), V::AtLeast(1), Fixed),
    def("transaction.state.log.replication.factor", T::Short, Some("3"), V::AtLeast(1), Fixed),
    def("transaction.state.log.segment.bytes", T::Int, Some("104857600"), V::AtLeast(1), Fixed),
    def("transaction.two.phase.commit.enable", T::Boolean, Some("false"), V::Any, Fixed),
    def("transactional.id.expiration.ms", T::Int, Some("604800000"), V::AtLeast(1), Fixed),
    def("unclean.leader.election.enable", T::Boolean, Some("false"), V::Any, Dynamic),
];

/// The static config that makes a node act like a build whose newest [`Version`] is the config's value.
pub const MAX_VERSION: &str = "corelog.version.max";

/// Kafka's internal configs, its newer configs for features that Corelog does not have, and Corelog's own, sorted by
/// name. DescribeConfigs lists them only when they are set.
pub(crate) const INTERNAL_CONFIGS: &[BrokerConfigDef] = &[
    def("auto.balancer.enable", T::Boolean, Some("false"), V::Any, Dynamic),
    def("balancer.throttled.rate", T::Long, Some("104857600"), V::AtLeast(0), Dynamic),
    def("controller.auto.replace.disk", T::Boolean, Some("false"), V::Any, Fixed),
    def("controller.performance.always.log.threshold.ms", T::Long, Some("2000"), V::AtLeast(0), Fixed),
    def("controller.performance.sample.period.ms", T::Long, Some("60000"), V::AtLeast(100), Fixed),
    def("controller.quorum.auto.join.enable", T::Boolean, Some("false"), V::Any, Fixed),
    def("controller.quorum.fetch.max.bytes", T::Int, Some("1048576"), V::AtLeast(1), Fixed),
    def("controller.quorum.fetch.snapshot.max.bytes", T::Int, Some("1048576"), V::AtLeast(1), Fixed),
    def("cordoned.log.dirs", T::List, Some(""), V::Any, Fixed),
    def(MAX_VERSION, T::Int, None, V::AtLeast(1), Fixed),
    def("errors.deadletterqueue.auto.create.topics.enable", T::Boolean, Some("false"), V::Any, Fixed),
    def("errors.deadletterqueue.topic.name.prefix", T::String, Some("dlq."), V::Any, Fixed),
    def("follower.fetch.last.tiered.offset.enable", T::Boolean, Some("false"), V::Any, Fixed),
    def("follower.replication.throttled.rate", T::Long, Some("9223372036854775807"), V::AtLeast(0), Dynamic),
    def("group.consumer.assignor.offload.enable", T::Boolean, Some("true"), V::Any, Fixed),
    def("group.consumer.regex.refresh.interval.ms", T::Int, Some("600000"), V::AtLeast(10_000), Fixed),
    def("group.coordinator.background.threads", T::Int, Some("2"), V::AtLeast(1), Fixed),
    def("group.coordinator.cached.buffer.max.bytes", T::Int, Some("1048588"), V::AtLeast(524_288), Fixed),
    def("group.share.assignor.offload.enable", T::Boolean, Some("true"), V::Any, Fixed),
    def("group.share.dlq.manager.class.name", T::String, None, V::Any, Fixed),
    def("group.share.enable", T::Boolean, Some("false"), V::Any, Fixed),
    def("group.share.initialize.retry.interval.ms", T::Int, Some("30000"), V::AtLeast(1), Fixed),
    def("group.share.persister.class.name", T::String, None, V::Any, Fixed),
    def("group.streams.acceptable.recovery.lag", T::Long, Some("10000"), V::AtLeast(0), Fixed),
    def("group.streams.assignor.offload.enable", T::Boolean, Some("true"), V::Any, Fixed),
    def("group.streams.assignors", T::List, Some("sticky"), V::Any, Fixed),
    def("group.streams.initial.rebalance.delay.ms", T::Int, Some("3000"), V::AtLeast(0), Fixed),
    def("group.streams.max.warmup.replicas", T::Int, Some("20"), V::AtLeast(0), Fixed),
    def("group.streams.min.task.offset.interval.ms", T::Int, Some("15000"), V::AtLeast(1), Fixed),
    def("group.streams.num.warmup.replicas", T::Int, Some("2"), V::AtLeast(0), Fixed),
    def("group.streams.rack.aware.assignment.tags", T::List, Some(""), V::Any, Fixed),
    def("group.streams.task.offset.interval.ms", T::Int, Some("60000"), V::AtLeast(1), Fixed),
    def("group.streams.topology.description.plugin.class", T::Class, None, V::Any, Fixed),
    def("internal.metadata.delete.delay.millis", T::Long, Some("60000"), V::Any, Fixed),
    def("internal.metadata.log.segment.bytes", T::Int, None, V::Any, Fixed),
    def("internal.metadata.max.batch.size.in.bytes", T::Int, Some("8388608"), V::Any, Fixed),
    def("internal.metadata.max.fetch.size.in.bytes", T::Int, Some("8388608"), V::Any, Fixed),
    def("internal.topic.min.retention.ms", T::Int, Some("120000"), V::AtLeast(0), Dynamic),
    def("leader.replication.throttled.rate", T::Long, Some("9223372036854775807"), V::AtLeast(0), Dynamic),
    def("log.initial.task.delay.ms", T::Long, None, V::AtLeast(0), Fixed),
    def("log.scrub.interval.ms", T::Long, Some("604800000"), V::AtLeast(-1), Dynamic),
    def("metrics.kafka.exporter.enable", T::Boolean, Some("false"), V::Any, Dynamic),
    def("metrics.max.series", T::Int, Some("2000"), V::AtLeast(0), Dynamic),
    def("metrics.partitions.enable", T::Boolean, Some("false"), V::Any, Dynamic),
    def("producer.id.expiration.check.interval.ms", T::Int, Some("600000"), V::AtLeast(1), Fixed),
    def("remote.backup.interval.ms", T::Long, Some("300000"), V::AtLeast(100), Fixed),
    def("remote.log.index.file.cache.ttl.ms", T::Long, Some("900000"), V::AtLeast(-1), Fixed),
    def("remote.log.manager.follower.thread.pool.size", T::Int, Some("2"), V::AtLeast(1), Fixed),
    def("remote.log.manager.task.retry.backoff.max.ms", T::Long, Some("30000"), V::AtLeast(1), Fixed),
    def("remote.log.manager.task.retry.backoff.ms", T::Long, Some("500"), V::AtLeast(1), Fixed),
    def("remote.log.manager.task.retry.jitter", T::Double, Some("0.2"), V::Ratio, Fixed),
    def("replica.alter.log.dirs.io.max.bytes.per.second", T::Long, Some("9223372036854775807"), V::AtLeast(0), Dynamic),
    def("server.max.startup.time.ms", T::Long, None, V::AtLeast(0), Fixed),
    def("share.coordinator.cached.buffer.max.bytes", T::Int, Some("1048588"), V::AtLeast(524_288), Fixed),
    def("share.coordinator.cold.partition.snapshot.interval.ms", T::Int, Some("300000"), V::AtLeast(1), Fixed),
    def("share.coordinator.state.topic.prune.interval.ms", T::Int, Some("300000"), V::AtLeast(1), Fixed),
    def("unclean.leader.election.interval.ms", T::Long, Some("300000"), V::AtLeast(1), Fixed),
    def("unstable.api.versions.enable", T::Boolean, Some("false"), V::Any, Fixed),
    def("unstable.feature.versions.enable", T::Boolean, Some("false"), V::Any, Fixed),
];

/// Looks up a broker config by its exact name.
pub(crate) fn find(name: &str) -> Option<&'static BrokerConfigDef> {
    let find_in = |table: &'static [BrokerConfigDef]| {
        let index = table.binary_search_by(|def| def.config.name.cmp(name)).ok()?;
        Some(&table[index])
    };
    find_in(BROKER_CONFIGS).or_else(|| find_in(INTERNAL_CONFIGS))
}

/// Returns the `<config>` part of `listener.name.<listener>.[<mechanism>.]<config>`, or `None` if the name has no
/// listener prefix.
pub fn strip_listener_prefix(name: &str) -> Option<&str> {
    let (_, config) = name.strip_prefix("listener.name.")?.split_once('.')?;
    Some(MECHANISMS.iter().find_map(|mechanism| config.strip_prefix(mechanism)).unwrap_or(config))
}

/// Returns true if `name` is a known broker config, with or without a listener prefix.
pub fn is_known(name: &str) -> bool {
    find_ignoring_listener(name).is_some()
}

/// Returns true if the config holds a password or key.
pub fn is_secret(name: &str) -> bool {
    find_ignoring_listener(name).is_some_and(|def| def.config.kind == T::Password)
}

/// Returns true if the config's value is safe to display. Unknown configs are not, because they may hold secrets.
pub fn is_safe_to_display(name: &str) -> bool {
    is_known(name) && !is_secret(name)
}

/// Returns the prefix of a listener's own configs, `listener.name.<listener>.`.
pub fn listener_prefix(listener: &str) -> String {
    format!("listener.name.{}.", listener.to_ascii_lowercase())
}

/// Returns the default value of a broker config, if it has one.
pub fn default_of(name: &str) -> Option<&'static str> {
    find(name)?.config.default
}

/// Looks up a broker config, ignoring any listener prefix.
pub(crate) fn find_ignoring_listener(name: &str) -> Option<&'static BrokerConfigDef> {
    find(strip_listener_prefix(name).unwrap_or(name))
}

/// Returns `name` followed by the configs that set the same value in coarser units, in order of precedence. For
/// example, `log.roll.ms` is followed by `log.roll.hours`.
pub(crate) fn synonyms(name: &'static str) -> Vec<&'static str> {
    let family = TOPIC_CONFIGS.iter().find(|def| def.synonyms.iter().any(|synonym| synonym.name == name));
    match family {
        Some(def) => def.synonyms.iter().map(|synonym| synonym.name).skip_while(|other| *other != name).collect(),
        None => vec![name],
    }
}

/// Validates the broker configs given at startup. Each must be known and valid. A value that sets the default of a
/// topic config must also be valid for that topic config.
///
/// # Errors
/// Returns a message that names the first invalid config.
pub(crate) fn check(values: &BTreeMap<String, String>) -> Result<(), String> {
    if let Some(name) = values.keys().find(|name| !is_known(name)) {
        return Err(format!("Unknown broker config name: {name}"));
    }
    check_dynamic(values)
}

/// Pairs of static configs in which the first must not exceed the second (Kafka's `GroupCoordinatorConfig` and
/// `ShareGroupConfig`).
const ORDERED_PAIRS: &[(&str, &str)] = &[
    ("group.consumer.min.heartbeat.interval.ms", "group.consumer.max.heartbeat.interval.ms"),
    ("group.consumer.min.heartbeat.interval.ms", "group.consumer.heartbeat.interval.ms"),
    ("group.consumer.heartbeat.interval.ms", "group.consumer.max.heartbeat.interval.ms"),
    ("group.consumer.min.session.timeout.ms", "group.consumer.max.session.timeout.ms"),
    ("group.consumer.min.session.timeout.ms", "group.consumer.session.timeout.ms"),
    ("group.consumer.session.timeout.ms", "group.consumer.max.session.timeout.ms"),
    ("group.share.min.heartbeat.interval.ms", "group.share.max.heartbeat.interval.ms"),
    ("group.share.min.heartbeat.interval.ms", "group.share.heartbeat.interval.ms"),
    ("group.share.heartbeat.interval.ms", "group.share.max.heartbeat.interval.ms"),
    ("group.share.min.session.timeout.ms", "group.share.max.session.timeout.ms"),
    ("group.share.min.session.timeout.ms", "group.share.session.timeout.ms"),
    ("group.share.session.timeout.ms", "group.share.max.session.timeout.ms"),
    ("group.share.min.record.lock.duration.ms", "group.share.record.lock.duration.ms"),
    ("group.share.record.lock.duration.ms", "group.share.max.record.lock.duration.ms"),
    ("group.share.min.delivery.count.limit", "group.share.delivery.count.limit"),
    ("group.share.delivery.count.limit", "group.share.max.delivery.count.limit"),
    ("group.share.min.partition.max.record.locks", "group.share.partition.max.record.locks"),
    ("group.share.partition.max.record.locks", "group.share.max.partition.max.record.locks"),
    ("group.share.max.size", "group.share.max.share.sessions"),
    ("group.streams.min.heartbeat.interval.ms", "group.streams.max.heartbeat.interval.ms"),
    ("group.streams.min.heartbeat.interval.ms", "group.streams.heartbeat.interval.ms"),
    ("group.streams.heartbeat.interval.ms", "group.streams.max.heartbeat.interval.ms"),
    ("group.streams.min.session.timeout.ms", "group.streams.max.session.timeout.ms"),
    ("group.streams.min.session.timeout.ms", "group.streams.session.timeout.ms"),
    ("group.streams.session.timeout.ms", "group.streams.max.session.timeout.ms"),
    ("group.streams.num.standby.replicas", "group.streams.max.standby.replicas"),
    ("group.consumer.min.assignment.interval.ms", "group.consumer.assignment.interval.ms"),
    ("group.consumer.assignment.interval.ms", "group.consumer.max.assignment.interval.ms"),
    ("group.share.min.assignment.interval.ms", "group.share.assignment.interval.ms"),
    ("group.share.assignment.interval.ms", "group.share.max.assignment.interval.ms"),
    ("group.streams.min.assignment.interval.ms", "group.streams.assignment.interval.ms"),
    ("group.streams.assignment.interval.ms", "group.streams.max.assignment.interval.ms"),
];

/// Pairs of configs in which the first must be less than the second.
const STRICTLY_ORDERED_PAIRS: &[(&str, &str)] = &[
    ("group.consumer.heartbeat.interval.ms", "group.consumer.session.timeout.ms"),
    ("group.share.heartbeat.interval.ms", "group.share.session.timeout.ms"),
    ("group.streams.heartbeat.interval.ms", "group.streams.session.timeout.ms"),
];

/// The list-valued broker configs that must not be empty. Each name is paired with an element that the list must
/// contain, or with `None` if any element will do.
const REQUIRED_ELEMENTS: &[(&str, Option<&str>)] = &[
    ("group.consumer.assignors", None),
    ("group.coordinator.rebalance.protocols", Some("classic")),
    ("group.share.assignors", None),
];

/// Checks that the broker's startup configs are consistent with each other, for example that a minimum does not exceed
/// its maximum.
fn check_consistency(values: &BrokerValues<'_>) -> Result<(), String> {
    check_retention(values)?;
    check_addresses(values)?;
    check_bounds(values)?;
    for (low, high) in STRICTLY_ORDERED_PAIRS {
        if values.number(low) >= values.number(high) {
            return Err(format!("{low} must be less than {high}"));
        }
    }
    for (name, needed) in REQUIRED_ELEMENTS {
        if !values.list(name).any(|element| needed.is_none_or(|needed| needed == element)) {
            return Err(format!(
                "the list in broker config {name} must contain {}",
                needed.unwrap_or("at least one element")
            ));
        }
    }
    Ok(())
}

/// Checks that each config lies between the configs that set its minimum and maximum.
///
/// # Errors
/// Returns the error message for the client.
pub(crate) fn check_bounds(values: &BrokerValues<'_>) -> Result<(), String> {
    match ORDERED_PAIRS.iter().find(|(low, high)| values.number(low) > values.number(high)) {
        Some((low, high)) => Err(format!("{high} must be greater than or equal to {low}")),
        None => Ok(()),
    }
}

/// Rejects a retention time of 0, as `KafkaConfig.validateValues` does. An operator who meant "unlimited" would lose
/// all data.
///
/// # Errors
/// Returns Kafka's error message.
pub(crate) fn check_retention(values: &BrokerValues<'_>) -> Result<(), String> {
    match synonyms("log.retention.ms").into_iter().find_map(|name| values.text(name)) {
        Some(time) if time.parse() == Ok(0) => {
            Err("log.retention.ms must be unlimited (-1) or, greater than or equal to 1".to_owned())
        }
        _ => Ok(()),
    }
}

/// Validates the per-IP connection limits: overrides must use IP addresses, and a default limit of 0 needs at least one
/// override.
///
/// # Errors
/// Returns a message that describes the problem.
pub(crate) fn check_addresses(values: &BrokerValues<'_>) -> Result<(), String> {
    let overrides: Option<Vec<_>> = values.list("max.connections.per.ip.overrides").map(parse_ip_limit).collect();
    match overrides.ok_or(
        "max.connections.per.ip.overrides must be a list of ADDRESS:NUMBER, with IP addresses rather than \
             host names",
    )?[..]
    {
        [] if values.number("max.connections.per.ip") == 0 => {
            Err("max.connections.per.ip can be set to zero only if max.connections.per.ip.overrides property is set."
                .to_owned())
        }
        _ => Ok(()),
    }
}

fn parse_ip_limit(entry: &str) -> Option<(IpAddr, u32)> {
    let (address, limit) = entry.rsplit_once(':')?;
    let address = if address.trim() == "localhost" { "127.0.0.1" } else { address.trim().trim_matches(['[', ']']) };
    Some((address.parse().ok()?, limit.trim().parse().ok()?))
}

/// Validates dynamic configs like [`check`], but skips unknown names.
///
/// # Errors
/// Returns a message that names the first invalid config.
pub(crate) fn check_dynamic(values: &BTreeMap<String, String>) -> Result<(), String> {
    for (name, value) in values {
        let Some(def) = find_ignoring_listener(name) else { continue };
        def.config.check(value)?;
        check_as_topic_config(name, value)?;
    }
    Ok(())
}

fn check_as_topic_config(name: &str, value: &str) -> Result<(), String> {
    for def in TOPIC_CONFIGS {
        if let Some(synonym) = def.synonyms.iter().find(|synonym| synonym.name == name) {
            let setting = BTreeMap::from([(def.config.name.to_owned(), synonym.scale(value))]);
            topic_configs::check(&setting).map_err(|reason| format!("{name} cannot be {value}: {reason}"))?;
        }
    }
    Ok(())
}

/// The broker's startup settings, shared by all cores.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Settings {
    /// This broker's id.
    pub node_id: i32,
    /// The validated static configs, by Kafka config name.
    pub static_configs: BTreeMap<String, String>,
}

impl std::fmt::Debug for Settings {
    /// Omits the config values, because some are secrets.
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Settings").field("node_id", &self.node_id).finish_non_exhaustive()
    }
}

impl Settings {
    /// Validates the static configs and adds `node.id` and `broker.id` to them.
    ///
    /// # Errors
    /// Returns an error message for the operator.
    pub fn new(node_id: i32, mut static_configs: BTreeMap<String, String>) -> Result<Arc<Settings>, String> {
        if node_id < 0 {
            return Err(format!("node.id is {node_id}; it must be at least 0."));
        }
        for name in ["node.id", "broker.id"] {
            static_configs.insert(name.to_owned(), node_id.to_string());
        }
        check(&static_configs)?;
        let settings = Settings { node_id, static_configs };
        check_consistency(&BrokerValues::new(&settings, None, &BTreeMap::new()))?;
        Ok(Arc::new(settings))
    }

    /// Returns the newest version that this node may use: the build's latest, unless [`MAX_VERSION`] is lower.
    pub fn max_version(&self) -> Version {
        let limit = self.static_configs.get(MAX_VERSION).and_then(|level| level.trim().parse().ok());
        limit.map_or(Version::LATEST, Version::from_level).clamp(Version::OLDEST, Version::LATEST)
    }
}

/// Where a value comes from, with the code that DescribeConfigs gives it (`DescribeConfigsResponse.ConfigSource`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(i8)]
pub enum ConfigSource {
    /// A topic-level override.
    DynamicTopic = 1,
    /// A dynamic config of this broker.
    DynamicBroker = 2,
    /// A dynamic cluster-wide default.
    DynamicDefaultBroker = 3,
    /// A static config given at startup.
    StaticBroker = 4,
    /// The built-in default.
    Default = 5,
    /// The level of a broker's logger.
    BrokerLogger = 6,
    /// A config of a client metrics subscription.
    ClientMetrics = 7,
    /// A group-level override.
    Group = 8,
}

impl ConfigSource {
    /// The code of the source on the wire.
    pub fn code(self) -> i8 {
        self as i8
    }
}

/// The broker configs from one source: per-broker dynamic, cluster-wide dynamic, or static.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Level<'a> {
    /// The level: per-broker dynamic, cluster-wide dynamic or static.
    pub source: ConfigSource,
    /// The values, by config name.
    pub values: &'a BTreeMap<String, String>,
}

/// A view of a broker's effective configs. A lookup tries the per-broker dynamic configs, then the cluster-wide dynamic
/// configs, then the static ones.
#[derive(Debug, Clone, Copy, Default)]
pub struct BrokerValues<'a> {
    levels: [Option<Level<'a>>; 3],
}

impl<'a> BrokerValues<'a> {
    /// Layers the broker's `own` dynamic configs over the `cluster` defaults and the static `settings`.
    pub(in crate::metadata) fn new(
        settings: &'a Settings,
        own: Option<&'a BTreeMap<String, String>>,
        cluster: &'a BTreeMap<String, String>,
    ) -> BrokerValues<'a> {
        let level = |source, values| Some(Level { source, values });
        BrokerValues {
            levels: [
                own.and_then(|values| level(ConfigSource::DynamicBroker, values)),
                level(ConfigSource::DynamicDefaultBroker, cluster),
                level(ConfigSource::StaticBroker, &settings.static_configs),
            ],
        }
    }

    /// Returns this view with one set of dynamic configs replaced by `values`: the per-broker set if `is_own` is true,
    /// otherwise the cluster-wide set.
    pub(crate) fn with(mut self, is_own: bool, values: &'a BTreeMap<String, String>) -> BrokerValues<'a> {
        let source = if is_own { ConfigSource::DynamicBroker } else { ConfigSource::DynamicDefaultBroker };
        self.levels[usize::from(!is_own)] = Some(Level { source, values });
        self
    }

    /// Iterates over the sources of config values in order of precedence: per-broker dynamic, cluster-wide dynamic,
    /// static.
    pub(crate) fn levels(&self) -> impl Iterator<Item = Level<'a>> + use<'a> {
        self.levels.into_iter().flatten()
    }

    /// Returns the effective value, or `None` if the config is unset and has no default.
    pub fn text(&self, name: &str) -> Option<&'a str> {
        let set = self.levels().find_map(|level| level.values.get(name));
        set.map(|value| value.trim()).or_else(|| find(name)?.config.default)
    }

    /// Returns the effective value of an integer config.
    ///
    /// # Panics
    /// If `name` is not an integer config with a default.
    pub fn number(&self, name: &str) -> i64 {
        let text = self.text(name).expect("the requested broker config must exist and have a default");
        text.parse().expect("a stored config value failed to parse although it was validated")
    }

    /// Returns the effective values of all configs that are explicitly set, whether dynamically or at startup.
    pub fn all_set(&self) -> BTreeMap<String, String> {
        self.levels.iter().rev().flatten().flat_map(|level| level.values.clone()).collect()
    }

    /// Returns the connection limit `name` for a listener: the lower of the listener's own value and the broker-wide
    /// value.
    pub fn listener_limit(&self, listener: &str, name: &str) -> i64 {
        let own = listener_prefix(listener) + name;
        let own = self.levels().find_map(|level| level.values.get(&own));
        let own = own.map(|value| {
            value.trim().parse().expect("a stored config value failed to parse although it was validated")
        });
        own.unwrap_or(i64::MAX).min(self.number(name))
    }

    /// Returns the maximum number of connections allowed from `address`.
    pub fn max_connections_from(&self, address: IpAddr) -> i64 {
        let own =
            self.list("max.connections.per.ip.overrides").filter_map(parse_ip_limit).find(|(of, _)| *of == address);
        own.map_or_else(|| self.number("max.connections.per.ip"), |(_, limit)| limit.into())
    }

    /// Returns the effective value of an integer config, or `None` if it is unknown or has no value.
    pub(crate) fn known_number(&self, name: &str) -> Option<i64> {
        find(name)?;
        self.text(name)?.parse().ok()
    }

    /// Returns the elements of a list config's effective value.
    ///
    /// # Panics
    /// If the config has neither a value nor a default.
    pub fn list(&self, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        list(self.text(name).expect("the requested broker config must exist and have a default"))
    }

    /// Returns the effective value of a boolean config.
    ///
    /// # Panics
    /// If the config has neither a value nor a default.
    pub fn boolean(&self, name: &str) -> bool {
        self.text(name).expect("the requested broker config must exist and have a default").eq_ignore_ascii_case("true")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::MetadataImage;

    #[test]
    fn the_table_is_sorted_and_its_defaults_are_valid() {
        for table in [BROKER_CONFIGS, INTERNAL_CONFIGS] {
            assert!(table.is_sorted_by(|a, b| a.config.name < b.config.name));
        }
        for def in BROKER_CONFIGS.iter().chain(INTERNAL_CONFIGS) {
            if let Some(default) = def.config.default {
                def.config.check(default).unwrap_or_else(|reason| panic!("{reason}"));
            }
        }
    }

    #[test]
    fn more_specific_level_takes_precedence() {
        let statics = BTreeMap::from([("num.partitions".to_owned(), "3".to_owned())]);
        let settings = Settings::new(7, statics).expect("valid settings");
        let mut image = MetadataImage::default();
        let number = |image: &MetadataImage, name| image.broker_values(&settings).number(name);
        assert_eq!(number(&image, "num.partitions"), 3);
        assert_eq!(number(&image, "message.max.bytes"), 1_048_588);
        image.cluster_configs.insert("message.max.bytes".to_owned(), "2000".to_owned());
        assert_eq!(number(&image, "message.max.bytes"), 2000);
        image.broker_configs.insert(8, BTreeMap::from([("message.max.bytes".to_owned(), "1000".to_owned())]));
        assert_eq!(number(&image, "message.max.bytes"), 2000);
        image.broker_configs.insert(7, BTreeMap::from([("message.max.bytes".to_owned(), "3000".to_owned())]));
        assert_eq!(number(&image, "message.max.bytes"), 3000);
    }

    #[test]
    fn broker_values_must_be_valid_topic_defaults() {
        let rejected = |name: &str, value: &str| {
            Settings::new(0, BTreeMap::from([(name.to_owned(), value.to_owned())]))
                .expect_err("the invalid value is rejected")
        };
        rejected("log.roll.ms", "0");
        rejected("log.retention.ms", "-2");
        for unit in ["ms", "minutes", "hours"] {
            assert!(rejected(&format!("log.retention.{unit}"), "0").contains("must be unlimited (-1) or"));
        }
        rejected("no.such.config", "1");
        rejected("listener.name.a.plain.sasl.server.callback.handler.class", "com.example.Mine");
    }

    #[test]
    fn inconsistent_group_settings_are_rejected() {
        let with = |name: &str, value: &str| Settings::new(0, BTreeMap::from([(name.to_owned(), value.to_owned())]));
        for (name, value) in [
            ("group.consumer.session.timeout.ms", "44999"),
            ("group.consumer.session.timeout.ms", "60001"),
            ("group.consumer.min.heartbeat.interval.ms", "5001"),
            ("group.share.max.heartbeat.interval.ms", "4999"),
            ("group.share.record.lock.duration.ms", "60001"),
            ("group.share.max.share.sessions", "199"),
            ("group.consumer.assignors", ""),
            ("group.consumer.assignors", "uniform,mine"),
            ("group.consumer.migration.policy", "sideways"),
            ("group.coordinator.rebalance.protocols", "consumer"),
            ("group.coordinator.rebalance.protocols", "classic,quick"),
        ] {
            with(name, value).expect_err(&format!("{name} must not be {value}"));
        }
        for (name, value) in [
            ("group.consumer.session.timeout.ms", "60000"),
            ("group.consumer.migration.policy", "Upgrade"),
            ("group.coordinator.rebalance.protocols", "classic"),
        ] {
            with(name, value).unwrap_or_else(|reason| panic!("{name}={value} should be accepted: {reason}"));
        }
    }
}
