//! The description of every config, which DescribeConfigs returns when the client asks for documentation.
//!
//! Each config of every resource type is in one of two tables, sorted by name: configs that take effect, and configs
//! that are only stored and reported because tools set them. `server/docs/configuration.md` lists both.

use std::borrow::Cow;

/// Names and descriptions of the configs that take effect.
pub(crate) const SUPPORTED: &[(&str, &str)] = &[
    ("advertised.listeners", "The listener addresses that the broker gives to clients to connect to."),
    ("allow.everyone.if.no.acl.found", "Whether all users may access a resource that has no ACLs."),
    (
        "authorizer.class.name",
        "The authorizer. Empty disables authorization; the class name of Kafka's StandardAuthorizer enables ACLs.",
    ),
    (
        "auto.balancer.enable",
        "Whether the active controller starts a rebalance by itself when the nodes are unevenly loaded. It pauses while \
         a node is down or another reassignment runs, and never moves a partition that was assigned explicitly. Set it \
         for the whole cluster.",
    ),
    (
        "auto.create.topics.enable",
        "Whether a missing topic is created when a client requests its metadata and allows automatic creation.",
    ),
    (
        "auto.leader.rebalance.enable",
        "Whether partition leadership automatically moves back to the preferred replicas.",
    ),
    (
        "balancer.throttled.rate",
        "The bytes per second that each broker sends, and receives, for a decommission, a rebalance or a change of the \
         replica count that was started without a throttle of its own. 0 means no limit. Set it for the whole cluster.",
    ),
    ("broker.heartbeat.interval.ms", "The interval between a broker's heartbeats to the controllers."),
    ("broker.id", "The id of this broker. An older name for node.id."),
    ("broker.rack", "The rack of this broker, used for rack-aware replica placement and follower fetching."),
    (
        "broker.session.timeout.ms",
        "How long the controller waits for a heartbeat before it fences a broker. A broker whose process has \
         exited is fenced immediately.",
    ),
    (
        "cleanup.policy",
        "How old records are removed. 'delete' removes them according to retention.ms and retention.bytes. \
         'compact' keeps the latest record of each key and requires every record to have a key.",
    ),
    (
        "compression.gzip.level",
        "The compression level used when the broker recompresses batches with gzip. -1 selects gzip's default.",
    ),
    ("compression.lz4.level", "The compression level used when the broker recompresses batches with LZ4."),
    (
        "compression.type",
        "The compression codec of stored batches. 'producer' keeps the producer's codec; any other value \
         recompresses batches that use a different one.",
    ),
    ("compression.zstd.level", "The compression level used when the broker recompresses batches with Zstandard."),
    (
        "connection.failed.authentication.delay.ms",
        "The delay before the broker responds to a failed authentication and closes the connection.",
    ),
    ("connections.max.idle.ms", "How long a connection may be idle before the broker closes it."),
    (
        "connections.max.reauth.ms",
        "The time after which a client must reauthenticate. Otherwise its next request closes the \
         connection. 0 disables the limit.",
    ),
    (
        "consumer.assignment.interval.ms",
        "The minimum time between two target assignments of this consumer group. 0 assigns after every change.",
    ),
    ("consumer.heartbeat.interval.ms", "The heartbeat interval for members of this consumer group."),
    (
        "consumer.session.timeout.ms",
        "How long a member of this consumer group may go without a heartbeat before it is removed.",
    ),
    (
        "controlled.shutdown.enable",
        "Whether a broker transfers partition leadership to other brokers before it shuts down.",
    ),
    (
        "controller.auto.replace.disk",
        "Whether the active controller restores the quorum vote of a node that has started on a new disk, as `corelog \
         cluster replace-disk` does. It waits until the node has the metadata and all other voters are healthy. Set it \
         on all controllers.",
    ),
    (
        "controller.quorum.auto.join.enable",
        "Whether a controller makes itself a voter. If true, a controller that is not an initial voter refuses to \
         start; use `corelog cluster add-controller`.",
    ),
    (
        "controller.quota.window.num",
        "The number of sample windows used to measure the controller mutation rate for quotas.",
    ),
    ("controller.quota.window.size.seconds", "The length of each sample window for controller mutation quotas."),
    (
        "corelog.version.max",
        "The highest level of the feature corelog.version that this node supports. A new cluster starts at this level, \
         so it can still be rolled back to an older release. The default is the highest level of the installed release.",
    ),
    ("default.replication.factor", "The replication factor of topics created without an explicit one."),
    ("delegation.token.expiry.time.ms", "How long a delegation token is valid before it must be renewed."),
    ("delegation.token.max.lifetime.ms", "The maximum lifetime of a delegation token, including renewals."),
    (
        "delegation.token.secret.key",
        "The secret used to generate and verify delegation tokens. It must be the same on all brokers. If \
         unset, delegation tokens are disabled.",
    ),
    ("delete.retention.ms", "How long tombstones are retained after compaction first processes them."),
    ("delete.topic.enable", "Whether topics may be deleted."),
    (
        "durability",
        "When produce requests are acknowledged. 'flushed' waits until the records are on stable storage. \
         'relaxed' acknowledges before the flush, except for transactional records.",
    ),
    ("fetch.max.bytes", "The maximum number of bytes in a Fetch response. A single larger batch is still returned."),
    (
        "follower.replication.throttled.rate",
        "The maximum rate, in bytes per second, at which all leaders together send data to this broker's \
         throttled replicas.",
    ),
    (
        "follower.replication.throttled.replicas",
        "The replicas whose catch-up is limited by their broker's follower.replication.throttled.rate, as a \
         list of partition:broker or '*'.",
    ),
    (
        "group.consumer.assignment.interval.ms",
        "The default minimum time between two target assignments of a consumer group.",
    ),
    ("group.consumer.assignors", "The broker-side assignors available to consumer groups. The first is the default."),
    ("group.consumer.heartbeat.interval.ms", "The default heartbeat interval for members of consumer groups."),
    (
        "group.consumer.max.assignment.interval.ms",
        "The maximum assignment interval that can be configured for a consumer group.",
    ),
    (
        "group.consumer.max.heartbeat.interval.ms",
        "The maximum heartbeat interval that can be configured for a consumer group.",
    ),
    (
        "group.consumer.max.session.timeout.ms",
        "The maximum session timeout that can be configured for a consumer group.",
    ),
    ("group.consumer.max.size", "The maximum number of members in a consumer group."),
    (
        "group.consumer.migration.policy",
        "Whether groups may be converted between the classic and the consumer protocol, and in which direction.",
    ),
    (
        "group.consumer.min.assignment.interval.ms",
        "The minimum assignment interval that can be configured for a consumer group.",
    ),
    (
        "group.consumer.min.heartbeat.interval.ms",
        "The minimum heartbeat interval that can be configured for a consumer group.",
    ),
    (
        "group.consumer.min.session.timeout.ms",
        "The minimum session timeout that can be configured for a consumer group.",
    ),
    (
        "group.consumer.regex.refresh.interval.ms",
        "The interval at which regex subscriptions are resolved again even if no topic has changed.",
    ),
    (
        "group.consumer.session.timeout.ms",
        "The default time that a consumer group member may go without a heartbeat before it is removed.",
    ),
    ("group.coordinator.rebalance.protocols", "The enabled group rebalance protocols."),
    (
        "group.initial.rebalance.delay.ms",
        "How long the first rebalance of an empty classic group waits for more members.",
    ),
    ("group.max.session.timeout.ms", "The maximum session timeout that a member of a classic group may request."),
    ("group.max.size", "The maximum number of members in a classic group."),
    ("group.min.session.timeout.ms", "The minimum session timeout that a member of a classic group may request."),
    ("group.share.assignment.interval.ms", "The default minimum time between two target assignments of a share group."),
    (
        "group.share.delivery.count.limit",
        "The default limit on delivery attempts for a record in a share group, after which the record is archived.",
    ),
    ("group.share.heartbeat.interval.ms", "The default heartbeat interval for members of share groups."),
    (
        "group.share.max.assignment.interval.ms",
        "The maximum assignment interval that can be configured for a share group.",
    ),
    (
        "group.share.max.delivery.count.limit",
        "The maximum delivery count limit that can be configured for a share group.",
    ),
    (
        "group.share.max.heartbeat.interval.ms",
        "The maximum heartbeat interval that can be configured for a share group.",
    ),
    (
        "group.share.max.partition.max.record.locks",
        "The maximum limit on in-flight records that can be configured for a share group.",
    ),
    (
        "group.share.max.record.lock.duration.ms",
        "The maximum record lock duration that can be configured for a share group.",
    ),
    ("group.share.max.session.timeout.ms", "The maximum session timeout that can be configured for a share group."),
    ("group.share.max.share.sessions", "The maximum number of share sessions that the broker keeps."),
    ("group.share.max.size", "The maximum number of members in a share group."),
    (
        "group.share.min.assignment.interval.ms",
        "The minimum assignment interval that can be configured for a share group.",
    ),
    (
        "group.share.min.delivery.count.limit",
        "The minimum delivery count limit that can be configured for a share group.",
    ),
    (
        "group.share.min.heartbeat.interval.ms",
        "The minimum heartbeat interval that can be configured for a share group.",
    ),
    (
        "group.share.min.partition.max.record.locks",
        "The minimum limit on in-flight records that can be configured for a share group.",
    ),
    (
        "group.share.min.record.lock.duration.ms",
        "The minimum record lock duration that can be configured for a share group.",
    ),
    ("group.share.min.session.timeout.ms", "The minimum session timeout that can be configured for a share group."),
    ("group.share.partition.max.record.locks", "The default limit on in-flight records per share partition."),
    (
        "group.share.record.lock.duration.ms",
        "The default time for which records acquired by a share group member stay locked.",
    ),
    (
        "group.share.session.timeout.ms",
        "The default time that a share group member may go without a heartbeat before it is removed.",
    ),
    (
        "group.streams.assignment.interval.ms",
        "The default assignment interval reported in the configs of streams groups.",
    ),
    (
        "group.streams.heartbeat.interval.ms",
        "The default heartbeat interval reported in the configs of streams groups.",
    ),
    (
        "group.streams.max.assignment.interval.ms",
        "The maximum assignment interval that can be configured for a streams group.",
    ),
    (
        "group.streams.max.heartbeat.interval.ms",
        "The maximum heartbeat interval that can be configured for a streams group.",
    ),
    ("group.streams.max.session.timeout.ms", "The maximum session timeout that can be configured for a streams group."),
    (
        "group.streams.min.assignment.interval.ms",
        "The minimum assignment interval that can be configured for a streams group.",
    ),
    (
        "group.streams.min.heartbeat.interval.ms",
        "The minimum heartbeat interval that can be configured for a streams group.",
    ),
    ("group.streams.min.session.timeout.ms", "The minimum session timeout that can be configured for a streams group."),
    ("group.streams.session.timeout.ms", "The default session timeout reported in the configs of streams groups."),
    ("internal.segment.bytes", "If positive, replaces segment.bytes, without its minimum of 1 MiB. Meant for tests."),
    (
        "internal.topic.min.retention.ms",
        "How long the records of an internal topic stay readable after a coordinator's snapshot has replaced them. A \
         lag monitor that is less far behind sees every commit and deletion.",
    ),
    (
        "leader.imbalance.check.interval.seconds",
        "The interval at which the controller moves leadership back to the preferred replicas. A broker that has \
         restarted does not wait for this interval.",
    ),
    (
        "leader.replication.throttled.rate",
        "The maximum rate, in bytes per second, at which this broker sends throttled replication traffic as a \
         leader.",
    ),
    (
        "leader.replication.throttled.replicas",
        "The replicas for which replication is throttled on the leader side, as a list of partition:broker or '*'.",
    ),
    ("listener.security.protocol.map", "The security protocol of each listener, as a list of LISTENER:PROTOCOL."),
    ("listeners", "The names and addresses of the listeners on which the broker accepts connections."),
    (
        "local.retention.bytes",
        "The bytes per partition of a tiered topic that stay on the local disk after their upload. -2 means retention.bytes.",
    ),
    (
        "local.retention.ms",
        "How long the records of a tiered topic stay on the local disk after their upload. -2 means retention.ms.",
    ),
    ("log.cleaner.backoff.ms", "How long the log cleaner sleeps when there is nothing to compact."),
    (
        "log.cleaner.dedupe.buffer.size",
        "The total memory, in bytes, for key deduplication during compaction. A log with more keys than fit \
         is compacted in several passes.",
    ),
    (
        "log.cleaner.delete.retention.ms",
        "How long compaction retains tombstones. The default for the topic config delete.retention.ms.",
    ),
    ("log.cleaner.enable", "Whether log compaction is enabled."),
    (
        "log.cleaner.io.max.bytes.per.second",
        "The maximum rate at which compaction reads and writes, in bytes per second.",
    ),
    (
        "log.cleaner.max.compaction.lag.ms",
        "The maximum time that a record stays uncompacted. The default for the topic config max.compaction.lag.ms.",
    ),
    (
        "log.cleaner.min.cleanable.ratio",
        "The fraction of a log that must be uncompacted before compaction runs. The default for the topic \
         config min.cleanable.dirty.ratio.",
    ),
    (
        "log.cleaner.min.compaction.lag.ms",
        "The minimum age of a record before it can be compacted. The default for the topic config \
         min.compaction.lag.ms.",
    ),
    (
        "log.cleanup.policy",
        "Whether old records are deleted, compacted or both. The default for the topic config cleanup.policy.",
    ),
    ("log.dir", "A single data directory. log.dirs takes precedence and is always set."),
    ("log.dirs", "The directories in which the broker stores its data."),
    (
        "log.index.size.max.bytes",
        "The index size at which a new segment is rolled. The default for the topic config segment.index.bytes.",
    ),
    (
        "log.initial.task.delay.ms",
        "The delay before the first retention check after startup. If unset, it is log.retention.check.interval.ms.",
    ),
    ("log.local.retention.bytes", "The default for the topic config local.retention.bytes."),
    ("log.local.retention.ms", "The default for the topic config local.retention.ms."),
    (
        "log.message.timestamp.after.max.ms",
        "How far a record's timestamp may be ahead of the broker's clock. The default for the topic config \
         message.timestamp.after.max.ms.",
    ),
    (
        "log.message.timestamp.before.max.ms",
        "How far a record's timestamp may be behind the broker's clock. The default for the topic config \
         message.timestamp.before.max.ms.",
    ),
    (
        "log.message.timestamp.type",
        "Whether records carry the producer's timestamp (CreateTime) or the broker's (LogAppendTime). The \
         default for the topic config message.timestamp.type.",
    ),
    ("log.remote.copy.lag.bytes", "The default for the topic config remote.copy.lag.bytes."),
    ("log.remote.copy.lag.ms", "The default for the topic config remote.copy.lag.ms."),
    (
        "log.retention.bytes",
        "The number of bytes retained per partition. The default for the topic config retention.bytes.",
    ),
    ("log.retention.check.interval.ms", "The interval between checks for segments that retention can delete."),
    (
        "log.retention.hours",
        "How long records are retained, in hours. log.retention.minutes and log.retention.ms take precedence.",
    ),
    ("log.retention.minutes", "How long records are retained, in minutes. log.retention.ms takes precedence."),
    ("log.retention.ms", "How long records are retained. The default for the topic config retention.ms."),
    ("log.roll.hours", "The segment age, in hours, at which a new segment is rolled. log.roll.ms takes precedence."),
    (
        "log.roll.jitter.hours",
        "The maximum random jitter subtracted from the segment roll time, in hours. log.roll.jitter.ms takes \
         precedence.",
    ),
    (
        "log.roll.jitter.ms",
        "The maximum random jitter subtracted from the segment roll time. The default for the topic config \
         segment.jitter.ms.",
    ),
    ("log.roll.ms", "The segment age at which a new segment is rolled. The default for the topic config segment.ms."),
    (
        "log.scrub.interval.ms",
        "The period over which the background scrub reads all stored records once to detect corruption \
         early. -1 disables the scrub.",
    ),
    (
        "log.segment.bytes",
        "The segment size at which a new segment is rolled. The default for the topic config segment.bytes.",
    ),
    ("max.compaction.lag.ms", "The maximum time that a record stays uncompacted."),
    ("max.connection.creation.rate", "The maximum number of new connections accepted per second."),
    ("max.connections", "The maximum number of open connections."),
    ("max.connections.per.ip", "The maximum number of open connections from one IP address."),
    (
        "max.connections.per.ip.overrides",
        "Overrides of max.connections.per.ip for individual IP addresses, as a list of ADDRESS:NUMBER.",
    ),
    (
        "max.decompressed.message.bytes",
        "The maximum size of one record of a compressed batch after decompression, checked when it is produced.",
    ),
    (
        "max.incremental.fetch.session.cache.slots",
        "The maximum number of incremental fetch sessions that the broker keeps.",
    ),
    ("max.message.bytes", "The maximum size of a record batch as stored, including its header."),
    ("max.request.partition.size.limit", "The maximum number of partitions in one DescribeTopicPartitions response."),
    ("message.max.bytes", "The maximum size of a record batch. The default for the topic config max.message.bytes."),
    ("message.timestamp.after.max.ms", "How far a record's timestamp may be ahead of the broker's clock."),
    ("message.timestamp.before.max.ms", "How far a record's timestamp may be behind the broker's clock."),
    (
        "message.timestamp.type",
        "Whether records carry the producer's timestamp (CreateTime) or the broker's (LogAppendTime).",
    ),
    (
        "metrics.kafka.exporter.enable",
        "Whether /metrics also has the topic, partition and group metrics under the names that kafka_exporter uses.",
    ),
    (
        "metrics.max.series",
        "The maximum number of series that one metric with a topic, partition or group label has on a node. The rest is combined into one series with the label value (other).",
    ),
    ("metrics.partitions.enable", "Whether /metrics has series for each partition that the broker leads."),
    ("min.cleanable.dirty.ratio", "The fraction of a log that must be uncompacted before compaction runs."),
    ("min.compaction.lag.ms", "The minimum age of a record before it can be compacted."),
    (
        "min.insync.replicas",
        "The minimum ISR size for committing records and accepting acks=all, capped at the replica count. If not set at any level, it is 2 for partitions with three or more replicas and 1 otherwise. If nodes have different values, the highest applies.",
    ),
    ("node.id", "The id of this node."),
    ("num.partitions", "The default number of partitions for a new topic."),
    (
        "offset.metadata.max.bytes",
        "The maximum length of the metadata string in an offset commit, counted in UTF-16 code units.",
    ),
    ("offsets.retention.check.interval.ms", "The interval between checks for expired committed offsets."),
    ("offsets.retention.minutes", "How long committed offsets are retained after their group becomes empty."),
    ("offsets.topic.num.partitions", "The number of partitions with which the consumer offsets topic is created."),
    (
        "offsets.topic.replication.factor",
        "The replication factor of the consumer offsets topic. A smaller cluster starts with one replica per \
         broker and adds replicas as brokers join.",
    ),
    ("offsets.topic.segment.bytes", "The segment size with which the consumer offsets topic is created."),
    ("process.roles", "The roles of this process: broker, controller or both."),
    (
        "producer.id.expiration.check.interval.ms",
        "The maximum interval between checks for expired producers. At most an eighth of producer.id.expiration.ms \
         is used.",
    ),
    ("producer.id.expiration.ms", "How long a partition retains the state of a producer id after its last write."),
    ("quota.window.num", "The number of sample windows used to measure usage for client quotas."),
    ("quota.window.size.seconds", "The length of each sample window for client quotas."),
    (
        "remote.backup.interval.ms",
        "The interval at which changed metadata and group offsets are saved in the remote store.",
    ),
    (
        "remote.copy.lag.bytes",
        "The bytes of newer records after which a sealed segment is uploaded, unless remote.copy.lag.ms passes first. \
         0 uploads at once, and -1 means local.retention.bytes.",
    ),
    (
        "remote.copy.lag.ms",
        "The age at which a sealed segment is uploaded, unless remote.copy.lag.bytes is reached first. 0 uploads at \
         once, and -1 means local.retention.ms.",
    ),
    (
        "remote.fetch.max.wait.ms",
        "How long a fetch waits for evicted records, whatever its own wait. It waits longer if that has been in vain.",
    ),
    ("remote.list.offsets.request.timeout.ms", "How long an offset lookup by timestamp waits for the remote store."),
    ("remote.log.copy.disable", "Whether uploads of this tiered topic are stopped. Reads and retention continue."),
    (
        "remote.log.delete.on.disable",
        "Must be true to switch tiered storage off, which deletes the topic's remote records.",
    ),
    (
        "remote.log.manager.copier.thread.pool.size",
        "The number of partitions that a broker uploads at a time; at least one per shard.",
    ),
    (
        "remote.log.manager.copy.max.bytes.per.second",
        "The maximum rate at which a broker writes to the remote store, in bytes per second.",
    ),
    (
        "remote.log.manager.expiration.thread.pool.size",
        "The number of deletions and listings that a broker has in flight; at least one per shard.",
    ),
    (
        "remote.log.manager.fetch.max.bytes.per.second",
        "The maximum rate at which a broker reads from the remote store, in bytes per second.",
    ),
    ("remote.log.manager.task.interval.ms", "The interval at which a leader uploads a partition's sealed segments."),
    ("remote.log.reader.threads", "A quarter of the reads from the remote store that a broker has in flight."),
    ("remote.log.storage.system.enable", "Whether topics can use tiered storage. --remote-store sets it to true."),
    ("remote.storage.enable", "Whether the topic's sealed segments are uploaded to the remote store."),
    (
        "replica.alter.log.dirs.io.max.bytes.per.second",
        "The maximum rate at which partitions are moved between data directories, in bytes per second.",
    ),
    ("replica.lag.time.max.ms", "How long a follower may lag before it is removed from the ISR."),
    (
        "replica.selector.class",
        "If set to Kafka's RackAwareReplicaSelector class, consumers are directed to a follower in their own rack.",
    ),
    (
        "retention.bytes",
        "The number of bytes retained per partition; -1 means no limit. The oldest segment is deleted when \
         at least this much data remains without it.",
    ),
    (
        "retention.ms",
        "How long records are retained; -1 means no limit. A segment is deleted when its newest record is \
         older than this.",
    ),
    (
        "retention.time",
        "The time from which retention.ms is measured. 'received' uses the time at which the leader first \
         received the record, or the record's timestamp if that is later and not in the future. 'record' uses the \
         record's timestamp, as Kafka does.",
    ),
    ("sasl.enabled.mechanisms", "The SASL mechanisms that clients may use."),
    ("sasl.jaas.config", "The users of a listener's SASL/PLAIN mechanism, each given as user_NAME=\"PASSWORD\"."),
    (
        "sasl.oauthbearer.allow.unverified.audience",
        "Whether the broker may start with a JWKS but without sasl.oauthbearer.expected.audience, and then accept \
         tokens with any audience.",
    ),
    (
        "sasl.oauthbearer.allow.unverified.issuer",
        "Whether the broker may start with a JWKS but without sasl.oauthbearer.expected.issuer, and then accept \
         tokens with any issuer.",
    ),
    (
        "sasl.oauthbearer.clock.skew.seconds",
        "The allowed clock difference between the broker and the OAuth token issuer.",
    ),
    ("sasl.oauthbearer.expected.audience", "The accepted audiences. An OAuth token must name at least one of them."),
    ("sasl.oauthbearer.expected.issuer", "The issuer that an OAuth token must name."),
    ("sasl.oauthbearer.jwks.endpoint.refresh.ms", "The interval at which the OAuth signing keys (JWKS) are refreshed."),
    (
        "sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms",
        "The maximum delay between retries after fetching the OAuth signing keys (JWKS) fails.",
    ),
    (
        "sasl.oauthbearer.jwks.endpoint.retry.backoff.ms",
        "The initial delay before a retry after fetching the OAuth signing keys (JWKS) fails.",
    ),
    (
        "sasl.oauthbearer.jwks.endpoint.url",
        "The URL of the OAuth signing keys (JWKS): https, file, or http on the local machine. If unset, all \
         OAuth tokens are rejected.",
    ),
    (
        "sasl.oauthbearer.jwt.validator.class",
        "The OAuth token validator. Only Kafka's built-in classes are accepted, and tokens are validated \
         whichever is named.",
    ),
    ("sasl.oauthbearer.scope.claim.name", "The name of the OAuth token claim that holds the scope."),
    ("sasl.oauthbearer.sub.claim.name", "The name of the OAuth token claim that holds the principal."),
    (
        "sasl.server.callback.handler.class",
        "The SASL server callback handler. Only Kafka's built-in classes are accepted.",
    ),
    ("sasl.server.max.receive.size", "The maximum request size, in bytes, before SASL authentication completes."),
    ("segment.bytes", "The segment size at which a new segment is rolled."),
    ("segment.index.bytes", "The index size at which a new segment is rolled."),
    ("segment.jitter.ms", "The maximum random jitter subtracted from segment.ms."),
    ("segment.ms", "The segment age at which a new segment is rolled."),
    (
        "server.max.startup.time.ms",
        "How long a node may take to join its cluster and recover its logs before it exits. If unset, there is no \
         limit.",
    ),
    (
        "share.assignment.interval.ms",
        "The minimum time between two target assignments of this share group. 0 assigns after every change.",
    ),
    (
        "share.auto.offset.reset",
        "Where a share group starts in a partition that it has not consumed before: 'earliest', 'latest', or \
         'by_duration:' followed by an ISO 8601 duration.",
    ),
    (
        "share.coordinator.cold.partition.snapshot.interval.ms",
        "The interval at which idle share partitions get a new snapshot, so that older state records can be \
         pruned.",
    ),
    (
        "share.coordinator.snapshot.update.records.per.snapshot",
        "The number of update records written between two snapshots of a share partition's state.",
    ),
    (
        "share.coordinator.state.topic.min.isr",
        "The minimum ISR size of the share group state topic. Takes precedence over broker-level min.insync.replicas. If nodes have different values, the highest applies.",
    ),
    (
        "share.coordinator.state.topic.num.partitions",
        "The number of partitions with which the share group state topic is created.",
    ),
    (
        "share.coordinator.state.topic.prune.interval.ms",
        "The interval at which obsolete records are pruned from the share group state topic.",
    ),
    (
        "share.coordinator.state.topic.replication.factor",
        "The replication factor of the share group state topic. A smaller cluster starts with one replica \
         per broker and adds replicas as brokers join.",
    ),
    (
        "share.coordinator.state.topic.segment.bytes",
        "The segment size with which the share group state topic is created.",
    ),
    (
        "share.delivery.count.limit",
        "The maximum number of delivery attempts for a record in this share group, after which the record is archived.",
    ),
    ("share.heartbeat.interval.ms", "The heartbeat interval for members of this share group."),
    (
        "share.isolation.level",
        "Whether this share group receives transactional records only after they are committed \
         (read_committed) or receives all records (read_uncommitted).",
    ),
    (
        "share.partition.max.record.locks",
        "The maximum number of records that this share group has in flight per partition.",
    ),
    (
        "share.record.lock.duration.ms",
        "How long records acquired by a member of this share group stay locked without an acknowledgement.",
    ),
    ("share.renew.acknowledge.enable", "Whether members of this share group may renew their record locks."),
    (
        "share.session.timeout.ms",
        "How long a member of this share group may go without a heartbeat before it is removed.",
    ),
    (
        "socket.connection.setup.timeout.ms",
        "The time that a new connection has to complete both the TLS handshake and SASL authentication.",
    ),
    ("socket.request.max.bytes", "The maximum size of a request, in bytes."),
    ("ssl.allow.dn.changes", "Whether a dynamic key store update may change the certificate's distinguished name."),
    (
        "ssl.allow.san.changes",
        "Whether a dynamic key store update may drop subject alternative names of the current certificate.",
    ),
    ("ssl.cipher.suites", "The enabled TLS cipher suites."),
    ("ssl.client.auth", "Whether TLS clients must present a certificate: 'required', 'requested' or 'none'."),
    ("ssl.enabled.protocols", "The enabled TLS protocol versions."),
    ("ssl.key.password", "The password of the private key in the key store. Defaults to ssl.keystore.password."),
    ("ssl.keystore.certificate.chain", "The broker's certificate chain, in PEM format."),
    ("ssl.keystore.key", "The broker's private key, in PEM format."),
    (
        "ssl.keystore.location",
        "The path of a file with the broker's private key and certificate chain. The file is checked for \
         changes every 10 seconds.",
    ),
    ("ssl.keystore.password", "The password of a JKS or PKCS#12 key store."),
    ("ssl.keystore.type", "The key store format: PEM, PKCS12 or JKS. With any of these, the file's content decides."),
    (
        "ssl.principal.mapping.rules",
        "The rules that map a client certificate's distinguished name to a principal name.",
    ),
    ("ssl.truststore.certificates", "The CA certificates trusted to sign client certificates, in PEM format."),
    (
        "ssl.truststore.location",
        "The path of a file with the CA certificates trusted to sign client certificates. The file is \
         checked for changes every 10 seconds.",
    ),
    ("ssl.truststore.password", "The password of a JKS or PKCS#12 trust store."),
    (
        "ssl.truststore.type",
        "The trust store format: PEM, PKCS12 or JKS. With any of these, the file's content decides.",
    ),
    ("super.users", "The principals that bypass all ACL checks, separated by semicolons."),
    ("transaction.max.timeout.ms", "The maximum transaction timeout that a producer may request."),
    (
        "transaction.partition.verification.enable",
        "Whether the broker verifies that a partition was added to the transaction before it appends \
         transactional records.",
    ),
    (
        "transaction.state.log.min.isr",
        "The minimum ISR size of the transaction state topic. Takes precedence over broker-level min.insync.replicas. If nodes have different values, the highest applies.",
    ),
    (
        "transaction.state.log.num.partitions",
        "The number of partitions with which the transaction state topic is created.",
    ),
    (
        "transaction.state.log.replication.factor",
        "The replication factor of the transaction state topic. A smaller cluster starts with one replica \
         per broker and adds replicas as brokers join.",
    ),
    ("transaction.state.log.segment.bytes", "The segment size with which the transaction state topic is created."),
    ("transactional.id.expiration.ms", "How long an unused transactional id is retained."),
    (
        "unclean.leader.election.enable",
        "Whether an out-of-sync replica may become leader if no eligible replica returns within \
         broker.session.timeout.ms. This can lose acknowledged records.",
    ),
];

/// Names and descriptions of the configs that are stored and reported for compatibility but have no effect.
pub(crate) const IGNORED: &[(&str, &str)] = &[
    ("background.threads", "The number of threads for background tasks."),
    ("consumer.assignor.offload.enable", "Whether a separate thread assigns the partitions of this consumer group."),
    ("controller.performance.always.log.threshold.ms", "The duration above which a controller event is logged."),
    ("controller.performance.sample.period.ms", "The interval between log messages about controller performance."),
    ("controller.quorum.fetch.max.bytes", "The maximum size of a fetch from the metadata log."),
    ("controller.quorum.fetch.snapshot.max.bytes", "The maximum size of a fetch from a metadata snapshot."),
    ("cordoned.log.dirs", "The data directories that get no new partitions. See --retire-dir."),
    (
        "delete.records.purgatory.purge.interval.requests",
        "The purge interval of the DeleteRecords purgatory, in requests.",
    ),
    ("errors.deadletterqueue.auto.create.topics.enable", "Whether missing dead-letter topics are created."),
    ("errors.deadletterqueue.group.enable", "Whether share groups may use this topic as a dead-letter queue."),
    ("errors.deadletterqueue.topic.name.prefix", "The required prefix of the names of dead-letter topics."),
    ("fetch.purgatory.purge.interval.requests", "The purge interval of the Fetch purgatory, in requests."),
    ("file.delete.delay.ms", "The delay before a deleted segment's file is removed from disk."),
    (
        "flush.messages",
        "The number of records after which a log is flushed. By default, Corelog flushes every record before \
         acknowledging it; see durability.",
    ),
    (
        "flush.ms",
        "The time after which a log is flushed. By default, Corelog flushes every record before acknowledging \
         it; see durability.",
    ),
    ("follower.fetch.last.tiered.offset.enable", "Whether an empty follower skips the records in tiered storage."),
    ("group.consumer.assignor.offload.enable", "Whether a separate thread assigns the partitions of consumer groups."),
    ("group.coordinator.append.linger.ms", "How long the group coordinator accumulates records before appending them."),
    ("group.coordinator.background.threads", "The number of background threads of the group coordinator."),
    ("group.coordinator.cached.buffer.max.bytes", "The largest buffer that the group coordinator reuses."),
    ("group.coordinator.threads", "The number of group coordinator threads."),
    ("group.share.assignor.offload.enable", "Whether a separate thread assigns the partitions of share groups."),
    ("group.share.assignors", "The partition assignor for share groups."),
    ("group.share.dlq.manager.class.name", "The Java class that writes to dead-letter topics."),
    ("group.share.enable", "Whether share groups are enabled. The feature share.version decides that."),
    ("group.share.initialize.retry.interval.ms", "The delay before share group state is initialized again."),
    ("group.share.persister.class.name", "The Java class that stores share group state."),
    ("group.streams.acceptable.recovery.lag", "The lag up to which a streams task counts as caught up."),
    ("group.streams.assignor.offload.enable", "Whether a separate thread assigns the tasks of streams groups."),
    ("group.streams.assignors", "The task assignors for streams groups."),
    ("group.streams.initial.rebalance.delay.ms", "The delay before the first assignment of a streams group."),
    ("group.streams.max.size", "The maximum number of members in a streams group."),
    (
        "group.streams.max.standby.replicas",
        "The maximum number of standby replicas that can be configured for a streams group.",
    ),
    ("group.streams.max.warmup.replicas", "The upper limit for the warm-up tasks of a streams group."),
    ("group.streams.min.task.offset.interval.ms", "The lower limit for streams.task.offset.interval.ms."),
    ("group.streams.num.standby.replicas", "The default number of standby replicas per task in streams groups."),
    ("group.streams.num.warmup.replicas", "The default number of warm-up tasks in streams groups."),
    ("group.streams.rack.aware.assignment.tags", "The client tags over which standby tasks are spread."),
    ("group.streams.task.offset.interval.ms", "The default interval between reports of task offsets."),
    ("group.streams.topology.description.plugin.class", "The Java class that stores the topologies of streams groups."),
    ("index.interval.bytes", "The number of log bytes between two offset index entries."),
    ("internal.metadata.delete.delay.millis", "The delay before a file of the metadata log is deleted."),
    ("internal.metadata.log.segment.bytes", "The segment size of the metadata log."),
    ("internal.metadata.max.batch.size.in.bytes", "The maximum size of a batch in the metadata log."),
    ("internal.metadata.max.fetch.size.in.bytes", "The maximum size of a read from the metadata log."),
    ("interval.ms", "The interval at which clients push the metrics of this subscription."),
    ("log.cleaner.io.buffer.load.factor", "The maximum load factor of the log cleaner's deduplication buffer."),
    ("log.cleaner.io.buffer.size", "The memory for the log cleaner's I/O buffers, in bytes."),
    ("log.cleaner.threads", "The number of log cleaner threads."),
    (
        "log.flush.interval.messages",
        "The number of records after which a log is flushed. The default for the topic config flush.messages.",
    ),
    ("log.flush.interval.ms", "The time after which a log is flushed. The default for the topic config flush.ms."),
    ("log.flush.scheduler.interval.ms", "The interval between checks for logs that need a flush."),
    (
        "log.index.interval.bytes",
        "The number of log bytes between two offset index entries. The default for the topic config \
         index.interval.bytes.",
    ),
    ("log.preallocate", "Whether new segment files are preallocated. The default for the topic config preallocate."),
    (
        "log.segment.delete.delay.ms",
        "The delay before a deleted segment's file is removed from disk. The default for the topic config \
         file.delete.delay.ms.",
    ),
    ("match", "The clients that this metrics subscription applies to, as a list of attribute=regex patterns."),
    ("metric.reporters", "The metrics reporter classes. Corelog exposes its metrics over HTTP instead."),
    ("metrics", "The name prefixes of the client metrics in this subscription."),
    ("num.io.threads", "The number of request handler threads."),
    ("num.network.threads", "The number of network threads."),
    ("num.recovery.threads.per.data.dir", "The number of threads per data directory for log recovery at startup."),
    ("num.replica.fetchers", "The number of replica fetcher threads per source broker."),
    ("offsets.commit.timeout.ms", "How long an offset commit waits for replication."),
    ("offsets.load.buffer.size", "The read buffer size for loading the consumer offsets topic."),
    ("offsets.topic.compression.codec", "The compression codec of the consumer offsets topic."),
    ("preallocate", "Whether new segment files are preallocated."),
    ("principal.builder.class", "The class that derives the principal of an authenticated client."),
    ("producer.purgatory.purge.interval.requests", "The purge interval of the Produce purgatory, in requests."),
    ("queued.max.requests", "The maximum number of requests queued for the request handler threads."),
    (
        "remote.log.index.file.cache.total.size.bytes",
        "The size of the local cache for index files from tiered storage.",
    ),
    ("remote.log.index.file.cache.ttl.ms", "How long an unused index file from tiered storage stays cached."),
    ("remote.log.manager.follower.thread.pool.size", "The number of threads with which followers read tiered storage."),
    ("remote.log.manager.task.retry.backoff.max.ms", "The maximum delay before a tiered storage task is retried."),
    ("remote.log.manager.task.retry.backoff.ms", "The initial delay before a tiered storage task is retried."),
    (
        "remote.log.manager.task.retry.jitter",
        "The random variation of the delay before a tiered storage task is retried.",
    ),
    ("replica.fetch.backoff.ms", "How long a follower waits after a fetch error."),
    ("replica.fetch.max.bytes", "The maximum number of bytes that a follower fetches per partition."),
    ("replica.fetch.min.bytes", "The minimum number of bytes that a follower's fetch waits for."),
    ("replica.fetch.response.max.bytes", "The maximum size of a fetch response to a follower."),
    ("replica.fetch.wait.max.ms", "The maximum time that a follower's fetch waits for data."),
    ("replica.high.watermark.checkpoint.interval.ms", "The interval at which high watermarks are saved to disk."),
    ("replica.socket.receive.buffer.bytes", "The socket receive buffer size for replication connections."),
    ("replica.socket.timeout.ms", "How long a follower waits for a response from its leader."),
    ("request.timeout.ms", "How long the broker waits for a response from another node."),
    ("sasl.kerberos.kinit.cmd", "The path of the Kerberos kinit command."),
    ("sasl.kerberos.min.time.before.relogin", "The minimum time between two Kerberos login attempts."),
    ("sasl.kerberos.principal.to.local.rules", "The rules that map Kerberos principals to short names."),
    ("sasl.kerberos.service.name", "The Kerberos service name of the broker."),
    ("sasl.kerberos.ticket.renew.jitter", "The random jitter added to the renewal time of a Kerberos ticket."),
    (
        "sasl.kerberos.ticket.renew.window.factor",
        "The fraction of a Kerberos ticket's lifetime after which it is renewed.",
    ),
    ("sasl.login.refresh.buffer.seconds", "How long before its expiry a login credential must be refreshed."),
    ("sasl.login.refresh.min.period.seconds", "The minimum time before a login credential is refreshed."),
    ("sasl.login.refresh.window.factor", "The fraction of a login credential's lifetime after which it is refreshed."),
    ("sasl.login.refresh.window.jitter", "The random jitter added to the refresh time of a login credential."),
    ("sasl.mechanism.inter.broker.protocol", "The SASL mechanism for inter-broker connections."),
    ("share.assignor.offload.enable", "Whether a separate thread assigns the partitions of this share group."),
    ("share.coordinator.append.linger.ms", "How long the share coordinator accumulates records before appending them."),
    ("share.coordinator.cached.buffer.max.bytes", "The largest buffer that the share coordinator reuses."),
    ("share.coordinator.load.buffer.size", "The read buffer size for loading the share group state topic."),
    ("share.coordinator.state.topic.compression.codec", "The compression codec of the share group state topic."),
    ("share.coordinator.threads", "The number of share coordinator threads."),
    ("share.coordinator.write.timeout.ms", "How long a share coordinator write waits for replication."),
    ("share.fetch.purgatory.purge.interval.requests", "The purge interval of the ShareFetch purgatory, in requests."),
    ("socket.listen.backlog.size", "The maximum number of connections waiting to be accepted."),
    ("socket.receive.buffer.bytes", "The socket receive buffer size (SO_RCVBUF)."),
    ("socket.send.buffer.bytes", "The socket send buffer size (SO_SNDBUF)."),
    (
        "ssl.endpoint.identification.algorithm",
        "The algorithm used to verify the host name in a TLS peer's certificate.",
    ),
    ("ssl.keymanager.algorithm", "The algorithm of the Java TLS key manager."),
    ("ssl.protocol", "The preferred TLS protocol version."),
    ("ssl.provider", "The Java security provider for TLS."),
    ("ssl.secure.random.implementation", "The random number generator implementation for TLS."),
    ("ssl.trustmanager.algorithm", "The algorithm of the Java TLS trust manager."),
    ("streams.acceptable.recovery.lag", "The lag up to which a task of this streams group counts as caught up."),
    (
        "streams.assignment.interval.ms",
        "The minimum time between two target assignments of this streams group. 0 assigns after every change.",
    ),
    ("streams.assignor.offload.enable", "Whether a separate thread assigns the tasks of this streams group."),
    ("streams.heartbeat.interval.ms", "The heartbeat interval for members of this streams group."),
    ("streams.num.standby.replicas", "The number of standby replicas per task in this streams group."),
    ("streams.num.warmup.replicas", "The number of warm-up tasks in this streams group."),
    (
        "streams.session.timeout.ms",
        "How long a member of this streams group may go without a heartbeat before it is removed.",
    ),
    ("streams.task.offset.interval.ms", "The interval between reports of task offsets in this streams group."),
    (
        "transaction.abort.timed.out.transaction.cleanup.interval.ms",
        "The interval between checks for timed-out transactions.",
    ),
    (
        "transaction.remove.expired.transaction.cleanup.interval.ms",
        "The interval between checks for expired transactional ids.",
    ),
    ("transaction.state.log.load.buffer.size", "The read buffer size for loading the transaction state topic."),
    (
        "transaction.two.phase.commit.enable",
        "Whether transactions may take part in a two-phase commit run by an external coordinator.",
    ),
    (
        "unclean.leader.election.interval.ms",
        "The interval between checks for unclean elections. Corelog checks after every change of brokers or \
         configs.",
    ),
    ("unstable.api.versions.enable", "Whether API versions that are still in development are served."),
    ("unstable.feature.versions.enable", "Whether feature levels that are still in development can be enabled."),
];

/// Returns true if the config `name` has an effect in Corelog.
pub fn has_effect(name: &str) -> bool {
    SUPPORTED.binary_search_by_key(&name, |(name, _)| *name).is_ok()
}

/// Returns the description of a config, or `None` if the name is unknown.
pub fn documentation(name: &str) -> Option<Cow<'static, str>> {
    let find = |table: &'static [(&str, &str)]| {
        let index = table.binary_search_by_key(&name, |(name, _)| *name).ok()?;
        Some(table[index].1)
    };
    let ignored = || {
        Some(
            format!("{} This config is accepted for compatibility and has no effect in this broker.", find(IGNORED)?)
                .into(),
        )
    };
    find(SUPPORTED).map(Cow::Borrowed).or_else(ignored)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::broker_configs::{BROKER_CONFIGS, INTERNAL_CONFIGS};
    use super::super::resource_configs::{CLIENT_METRICS_CONFIGS, GROUP_CONFIGS};
    use super::super::topic_configs::TOPIC_CONFIGS;
    use super::*;

    #[test]
    fn every_config_has_one_description() {
        let brokers = BROKER_CONFIGS.iter().chain(INTERNAL_CONFIGS).map(|def| def.config.name);
        let topics = TOPIC_CONFIGS.iter().map(|def| def.config.name);
        let others = GROUP_CONFIGS.iter().chain(CLIENT_METRICS_CONFIGS).map(|def| def.config.name);
        let configs: BTreeSet<_> = brokers.chain(topics).chain(others).collect();
        let documented: BTreeSet<_> = SUPPORTED.iter().chain(IGNORED).map(|(name, _)| *name).collect();
        assert_eq!(documented, configs);
        assert_eq!(documented.len(), SUPPORTED.len() + IGNORED.len(), "no config is in both tables");
        assert!(SUPPORTED.is_sorted() && IGNORED.is_sorted());
    }

    #[test]
    fn documentation_marks_ignored_configs() {
        let text = |name| documentation(name).expect("the config is documented");
        assert!(
            text("log.cleaner.threads")
                .ends_with("This config is accepted for compatibility and has no effect in this broker.")
        );
        assert_eq!(text("num.partitions"), "The default number of partitions for a new topic.");
        assert_eq!(documentation("no.such.config"), None);
    }
}
