//! Topic config definitions and validation.
//!
//! The table is that of Kafka 4.4's `LogConfig.java`, with Corelog's `DURABILITY`, [`READ_ONLY`], [`REGISTRY_OWNER`] and
//! [`RETENTION_TIME`], and Confluent's configs for schema validation. One row holds everything about a config: its
//! description, its constraint, its broker-wide default, whether it can delete records, and its typed field.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::str::FromStr;

use wire::record::Codec;

use super::{ConfigDef, ConfigType as T, Constraint as V, Description, configs, list};

/// The config that sets when produce requests are acknowledged: `flushed` once the records are on stable storage,
/// `relaxed` before that.
pub const DURABILITY: &str = "durability";

/// The config with which a topic rejects producers.
pub const READ_ONLY: &str = "read.only";

/// The config that reserves a topic for Corelog's schema registry. Its values are those of [`RegistryOwner`].
pub const REGISTRY_OWNER: &str = "schema.registry.owner";

/// The value of [`REGISTRY_OWNER`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryOwner {
    /// The topic accepts producers.
    None,
    /// Only the schema registry writes the topic.
    Corelog,
    /// Only a restore writes the topic, and has not finished.
    Restore,
}

impl RegistryOwner {
    /// Returns the value of the config.
    pub fn name(self) -> &'static str {
        match self {
            RegistryOwner::None => "none",
            RegistryOwner::Corelog => "corelog",
            RegistryOwner::Restore => "restore",
        }
    }

    fn parse(text: &str) -> RegistryOwner {
        let owners = [RegistryOwner::Corelog, RegistryOwner::Restore];
        owners.into_iter().find(|owner| owner.name() == text.trim()).unwrap_or(RegistryOwner::None)
    }
}

/// The config that sets how retention measures a record's age: `received` from its arrival at the broker, `record` from
/// its timestamp.
pub const RETENTION_TIME: &str = "retention.time";

/// A broker config that provides the default of a topic config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Synonym {
    /// The broker config's name.
    pub name: &'static str,
    /// The multiplier that converts the broker config's unit to the topic config's unit.
    pub factor: i64,
}

impl Synonym {
    /// Converts a broker value to the topic config's unit. A negative time means "no limit" in any unit.
    pub(crate) fn scale(&self, value: &str) -> String {
        if self.factor == 1 {
            return value.to_owned();
        }
        let number: i64 =
            value.trim().parse().expect("a stored config value failed to parse although it was validated");
        if number < 0 { "-1".to_owned() } else { number.saturating_mul(self.factor).to_string() }
    }
}

/// Which changes of a topic config can delete records.
///
/// The admin tools ask for confirmation before such a change. Unless this is `Never`, a node also stops at a value that
/// it cannot parse, because the default could delete records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deletes {
    /// No value deletes a record that the other configs promise to keep.
    Never,
    /// A lower limit. A negative value is no limit.
    IfLowered,
    /// A lower limit, if the topic is compacted.
    IfLoweredAndCompacted,
    /// Any change.
    IfChanged,
    /// A change to `true`.
    IfEnabled,
    /// A change from `true`.
    IfDisabled,
    /// The config deletes only local copies of records that the remote store has, which needs no confirmation.
    OnlyLocalCopies,
}

/// The definition of a topic config.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TopicConfigDef {
    /// The config's name, type, default and constraint.
    pub config: ConfigDef,
    inheritance: Inheritance,
    /// Which changes of the config can delete records.
    pub deletes: Deletes,
}

impl TopicConfigDef {
    /// Returns true unless changing the config from `old` to `new` is known to keep all records. A missing value is
    /// unknown if a broker config can provide it, and otherwise the default.
    pub fn may_delete_records(&self, old: Option<&str>, new: Option<&str>) -> bool {
        let default = self.config.default.filter(|_| self.synonyms().is_empty());
        let [old, new] = [old, new].map(|value| value.or(default).map(str::trim));
        // A negative limit is no limit.
        let limit = |value: Option<&str>| Some(u64::try_from(value?.parse::<i64>().ok()?).unwrap_or(u64::MAX));
        let is = |value: Option<&str>, text| value.is_some_and(|it| it.eq_ignore_ascii_case(text));
        match self.deletes {
            Deletes::Never | Deletes::OnlyLocalCopies => false,
            Deletes::IfLowered | Deletes::IfLoweredAndCompacted => {
                limit(new).is_none_or(|new| new < limit(old).unwrap_or(u64::MAX))
            }
            Deletes::IfChanged => new.is_none() || new != old,
            Deletes::IfEnabled => !is(old, "true") && !is(new, "false"),
            Deletes::IfDisabled => !is(old, "false") && !is(new, "true"),
        }
    }

    /// Returns the broker config that this topic config defines with [`define_broker_default`], if any.
    pub(super) fn broker_default(&self) -> Option<ConfigDef> {
        let Inheritance::Defined([Synonym { name, .. }]) = self.inheritance else { return None };
        let mut config = ConfigDef { name, ..self.config };
        if name != self.config.name {
            config.description.default_for = Some(self.config.name);
        }
        Some(config)
    }

    /// Returns the broker configs that provide the default, in order of precedence (Kafka's
    /// `ServerTopicConfigSynonyms.java`).
    pub fn synonyms(&self) -> &[Synonym] {
        match &self.inheritance {
            Inheritance::Listed(synonyms) => synonyms,
            Inheritance::Defined(synonym) => synonym,
        }
    }
}

/// The broker configs that provide the default of a topic config.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Inheritance {
    /// Rows of the table of broker configs.
    Listed(&'static [Synonym]),
    /// A broker config without a row of its own.
    Defined([Synonym; 1]),
}

/// Defines the dynamic broker config `name` as the default of a topic config, with the same type, default and
/// constraint.
const fn define_broker_default(name: &'static str) -> Inheritance {
    Inheritance::Defined([Synonym { name, factor: 1 }])
}

/// Names the rows of the table of broker configs that provide the default, each with its factor unless that is 1.
macro_rules! from {
    ($($name:literal $(* $factor:literal)?),*) => {
        Inheritance::Listed(&[$(Synonym { name: $name, factor: 1 $(* $factor)? }),*])
    };
}

const fn def(
    description: Description,
    name: &'static str,
    kind: T,
    default: &'static str,
    constraint: V,
    inheritance: Inheritance,
    deletes: Deletes,
) -> TopicConfigDef {
    let config = ConfigDef { name, kind, default: Some(default), constraint, description };
    TopicConfigDef { config, inheritance, deletes }
}

/// Defines [`TOPIC_CONFIGS`] and [`TopicConfig`]. The rows are those of `configs!`. A row that ends in `=> field: type`
/// also adds a field with the config's parsed value. The block `derived` adds the fields that need more than parsing.
macro_rules! topic_configs {
    (
        $($(#[doc = $line:literal])+ $effect:ident($name:expr, $($column:expr),+) $(=> $field:ident: $type:ty)?,)*
        ;
        derived($text:ident) { $($(#[$doc:meta])+ $derived:ident: $derived_type:ty = $value:expr,)* }
    ) => {
        /// All topic configs, sorted by name.
        pub const TOPIC_CONFIGS: &[TopicConfigDef] = configs! {
            $($(#[doc = $line])+ $effect($name, $($column),+),)*
        };

        /// A topic's effective configs, parsed into typed values. Sizes are in bytes and times in milliseconds.
        #[derive(Debug, Clone, Copy, PartialEq)]
        pub struct TopicConfig {
            $($(#[doc = concat!("The value of the config ", stringify!($name), ".")] pub $field: $type,)?)*
            $($(#[$doc])+ pub $derived: $derived_type,)*
        }

        impl TopicConfig {
            /// Parses the values that `text` returns for the names of the configs. They must be trimmed and valid.
            pub(super) fn parse($text: &dyn Fn(&str) -> String) -> TopicConfig {
                TopicConfig { $($($field: parse($text($name)),)?)* $($derived: $value,)* }
            }
        }
    };
}

fn parse<Value: FromStr<Err: Debug>>(mut text: String) -> Value {
    text.make_ascii_lowercase();
    text.parse().expect("a stored config value failed to parse although it was validated")
}

const CODECS: V = V::OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]);
const MAX: &str = "9223372036854775807";

topic_configs! {
    /// How old records are removed. 'delete' removes them according to retention.ms and retention.bytes. 'compact'
    /// keeps the latest record of each key and requires every record to have a key.
    supported("cleanup.policy", T::List, "delete", V::OneOf(&["compact", "delete"]), from!["log.cleanup.policy"],
        Deletes::IfChanged),
    /// The compression level used when the broker recompresses batches with gzip. -1 selects gzip's default.
    supported("compression.gzip.level", T::Int, "-1", V::GzipLevel, define_broker_default("compression.gzip.level"),
        Deletes::Never) => compression_gzip_level: i32,
    /// The compression level used when the broker recompresses batches with LZ4.
    supported("compression.lz4.level", T::Int, "9", V::Between(1, 17), define_broker_default("compression.lz4.level"),
        Deletes::Never) => compression_lz4_level: i32,
    /// The compression codec of stored batches. 'producer' keeps the producer's codec; any other value recompresses
    /// batches that use a different one.
    supported("compression.type", T::String, "producer", CODECS, define_broker_default("compression.type"),
        Deletes::Never),
    /// The compression level used when the broker recompresses batches with Zstandard.
    supported("compression.zstd.level", T::Int, "3", V::Between(-131_072, 22),
        define_broker_default("compression.zstd.level"), Deletes::Never) => compression_zstd_level: i32,
    /// Whether each key that is not null must begin with the id of a schema of the subject TOPIC-key.
    supported("confluent.key.schema.validation", T::Boolean, "false", V::Any, from![], Deletes::Never)
        => validates_key_schema: bool,
    /// Whether each value that is not null must begin with the id of a schema of the subject TOPIC-value.
    supported("confluent.value.schema.validation", T::Boolean, "false", V::Any, from![], Deletes::Never)
        => validates_value_schema: bool,
    /// How long tombstones are retained after compaction first processes them.
    supported("delete.retention.ms", T::Long, "86400000", V::AtLeast(0), from!["log.cleaner.delete.retention.ms"],
        Deletes::IfLoweredAndCompacted) => delete_retention_ms: i64,
    /// When produce requests are acknowledged. 'flushed' waits until the records are on stable storage. 'relaxed'
    /// acknowledges before the flush, except for transactional records and with flush.messages=1. A partition can then
    /// lose its last 200 ms and 4 MiB if its replicas crash together; kill -9 counts as a crash. For acks=all with
    /// followers, 'relaxed' must have been set at corelog.version 3. See also default.topic.durability.
    supported(DURABILITY, T::String, "flushed", V::OneOf(&["flushed", "relaxed"]), from![], Deletes::Never),
    /// Whether share groups may use this topic as a dead-letter queue.
    supported("errors.deadletterqueue.group.enable", T::Boolean, "false", V::Any, from![], Deletes::Never),
    /// The delay before a deleted segment's file is removed from disk.
    ignored("file.delete.delay.ms", T::Long, "60000", V::AtLeast(0), from!["log.segment.delete.delay.ms"],
        Deletes::Never),
    /// With 1, records are flushed before they are acknowledged, even with durability=relaxed. Other values have no
    /// effect, because Corelog starts every flush at once.
    supported("flush.messages", T::Long, MAX, V::AtLeast(1), from!["log.flush.interval.messages"], Deletes::Never),
    /// The time after which a log is flushed. By default, Corelog flushes every record before acknowledging it; see
    /// durability.
    ignored("flush.ms", T::Long, MAX, V::AtLeast(0), from!["log.flush.interval.ms", "log.flush.scheduler.interval.ms"],
        Deletes::Never),
    /// The replicas whose catch-up is limited by their broker's follower.replication.throttled.rate, as a list of
    /// partition:broker or '*'.
    supported("follower.replication.throttled.replicas", T::List, "", V::ThrottledReplicas, from![], Deletes::Never),
    /// The number of log bytes between two offset index entries.
    ignored("index.interval.bytes", T::Int, "4096", V::AtLeast(0), from!["log.index.interval.bytes"], Deletes::Never),
    /// If positive, replaces segment.bytes, without its minimum of 1 MiB. Meant for tests.
    supported("internal.segment.bytes", T::Int, "-1", V::Any, from![], Deletes::Never),
    /// The replicas for which replication is throttled on the leader side, as a list of partition:broker or '*'.
    supported("leader.replication.throttled.replicas", T::List, "", V::ThrottledReplicas, from![], Deletes::Never),
    /// The bytes per partition of a tiered topic that stay on the local disk after their upload. -2 means
    /// retention.bytes.
    supported("local.retention.bytes", T::Long, "-2", V::AtLeast(-2),
        define_broker_default("log.local.retention.bytes"), Deletes::OnlyLocalCopies) => local_retention_bytes: i64,
    /// How long the records of a tiered topic stay on the local disk after their upload. -2 means retention.ms.
    supported("local.retention.ms", T::Long, "-2", V::AtLeast(-2), define_broker_default("log.local.retention.ms"),
        Deletes::OnlyLocalCopies) => local_retention_ms: i64,
    /// The maximum time that a record stays uncompacted.
    supported("max.compaction.lag.ms", T::Long, MAX, V::AtLeast(1), from!["log.cleaner.max.compaction.lag.ms"],
        Deletes::Never) => max_compaction_lag_ms: i64,
    /// The maximum size of one record of a compressed batch after decompression, checked when it is produced.
    supported("max.decompressed.message.bytes", T::Int, "2147483639", V::Between(1, 2_147_483_639),
        define_broker_default("max.decompressed.message.bytes"), Deletes::Never) => max_decompressed_message_bytes: i32,
    /// The maximum size of a record batch as stored, including its header.
    supported("max.message.bytes", T::Int, "1048588", V::AtLeast(0), from!["message.max.bytes"], Deletes::Never)
        => max_message_bytes: i32,
    /// How far a record's timestamp may be ahead of the broker's clock.
    supported("message.timestamp.after.max.ms", T::Long, "3600000", V::AtLeast(0),
        from!["log.message.timestamp.after.max.ms"], Deletes::Never) => message_timestamp_after_max_ms: i64,
    /// How far a record's timestamp may be behind the broker's clock.
    supported("message.timestamp.before.max.ms", T::Long, MAX, V::AtLeast(0),
        from!["log.message.timestamp.before.max.ms"], Deletes::Never) => message_timestamp_before_max_ms: i64,
    /// Whether records carry the producer's timestamp (CreateTime) or the broker's (LogAppendTime).
    supported("message.timestamp.type", T::String, "CreateTime", V::OneOf(&["CreateTime", "LogAppendTime"]),
        from!["log.message.timestamp.type"], Deletes::Never),
    /// The fraction of a log that must be uncompacted before compaction runs.
    supported("min.cleanable.dirty.ratio", T::Double, "0.5", V::Ratio, from!["log.cleaner.min.cleanable.ratio"],
        Deletes::Never) => min_cleanable_dirty_ratio: f64,
    /// The minimum age of a record before it can be compacted.
    supported("min.compaction.lag.ms", T::Long, "0", V::AtLeast(0), from!["log.cleaner.min.compaction.lag.ms"],
        Deletes::IfLoweredAndCompacted) => min_compaction_lag_ms: i64,
    /// The minimum ISR size for committing records and accepting acks=all, capped at the replica count. If not set at
    /// any level, it is 2 for partitions with three or more replicas and 1 otherwise. If nodes have different values,
    /// the highest applies.
    supported("min.insync.replicas", T::Int, "1", V::AtLeast(1), define_broker_default("min.insync.replicas"),
        Deletes::Never),
    /// Whether new segment files are preallocated.
    ignored("preallocate", T::Boolean, "false", V::Any, from!["log.preallocate"], Deletes::Never),
    /// Whether the topic rejects producers with POLICY_VIOLATION. Open transactions still end. Set this on the source
    /// of a mirror before you promote the mirror.
    supported(READ_ONLY, T::Boolean, "false", V::Any, from![], Deletes::Never) => is_read_only: bool,
    /// The bytes of newer records after which a sealed segment is uploaded, unless remote.copy.lag.ms passes first. 0
    /// uploads at once, and -1 means local.retention.bytes.
    supported("remote.copy.lag.bytes", T::Long, "-1", V::AtLeast(-1),
        define_broker_default("log.remote.copy.lag.bytes"), Deletes::Never) => remote_copy_lag_bytes: i64,
    /// The age at which a sealed segment is uploaded, unless remote.copy.lag.bytes is reached first. 0 uploads at once,
    /// and -1 means local.retention.ms.
    supported("remote.copy.lag.ms", T::Long, "0", V::AtLeast(-1), define_broker_default("log.remote.copy.lag.ms"),
        Deletes::Never) => remote_copy_lag_ms: i64,
    /// Whether uploads of this tiered topic are stopped. Reads and retention continue.
    supported("remote.log.copy.disable", T::Boolean, "false", V::Any, from![], Deletes::Never)
        => remote_copy_disable: bool,
    /// Must be true to switch tiered storage off, which deletes the topic's remote records.
    supported("remote.log.delete.on.disable", T::Boolean, "false", V::Any, from![], Deletes::Never)
        => remote_delete_on_disable: bool,
    /// Whether the topic's sealed segments are uploaded to the remote store.
    supported("remote.storage.enable", T::Boolean, "false", V::Any, from![], Deletes::IfDisabled) => is_tiered: bool,
    /// The number of bytes retained per partition; -1 means no limit. The oldest segment is deleted when at least this
    /// much data remains without it.
    supported("retention.bytes", T::Long, "-1", V::Any, from!["log.retention.bytes"], Deletes::IfLowered)
        => retention_bytes: i64,
    /// How long records are retained; -1 means no limit. A segment is deleted when its newest record is older than
    /// this.
    supported("retention.ms", T::Long, "604800000", V::AtLeast(-1),
        from!["log.retention.ms", "log.retention.minutes" * 60_000, "log.retention.hours" * 3_600_000],
        Deletes::IfLowered) => retention_ms: i64,
    /// The time from which retention.ms is measured. 'received' uses the time at which the leader first received the
    /// record, or the record's timestamp if that is later and not in the future. 'record' uses the record's timestamp,
    /// as Kafka does.
    supported(RETENTION_TIME, T::String, "received", V::OneOf(&["received", "record"]), from![], Deletes::IfChanged),
    /// The writer of the topic _schemas. With 'corelog', the built-in schema registry writes it, and producers get
    /// POLICY_VIOLATION. A restore from the remote store sets 'restore' until it has written the schemas.
    supported(REGISTRY_OWNER, T::String, "none", V::OneOf(&["none", "corelog", "restore"]), from![], Deletes::Never),
    /// The segment size at which a new segment is rolled.
    supported("segment.bytes", T::Int, "1073741824", V::AtLeast(1 << 20), from!["log.segment.bytes"], Deletes::Never),
    /// The index size at which a new segment is rolled.
    supported("segment.index.bytes", T::Int, "10485760", V::AtLeast(4), from!["log.index.size.max.bytes"],
        Deletes::Never) => segment_index_bytes: i32,
    /// The maximum random jitter subtracted from segment.ms.
    supported("segment.jitter.ms", T::Long, "0", V::AtLeast(0),
        from!["log.roll.jitter.ms", "log.roll.jitter.hours" * 3_600_000], Deletes::Never) => segment_jitter_ms: i64,
    /// The segment age at which a new segment is rolled.
    supported("segment.ms", T::Long, "604800000", V::AtLeast(1), from!["log.roll.ms", "log.roll.hours" * 3_600_000],
        Deletes::Never) => segment_ms: i64,
    /// Whether an out-of-sync replica may become leader if no eligible replica returns within
    /// broker.session.timeout.ms. This can lose acknowledged records.
    supported("unclean.leader.election.enable", T::Boolean, "false", V::Any,
        define_broker_default("unclean.leader.election.enable"), Deletes::IfEnabled),
    ;
    derived(text) {
        /// Whether old segments are deleted (`cleanup.policy`).
        delete: bool = list(&text("cleanup.policy")).any(|element| element == "delete"),
        /// Whether the log is compacted (`cleanup.policy`).
        compact: bool = list(&text("cleanup.policy")).any(|element| element == "compact"),
        /// The codec that batches are recompressed with; `None` keeps the producer's codec (`compression.type`).
        compression: Option<Codec> = codec(&text("compression.type")),
        /// Whether the broker sets batch timestamps (`message.timestamp.type` is LogAppendTime).
        log_append_time: bool = text("message.timestamp.type") == "LogAppendTime",
        /// The size at which a segment is rolled.
        segment_bytes: i32 = match parse::<i32>(text("internal.segment.bytes")) {
            ..=0 => parse(text("segment.bytes")),
            bytes => bytes,
        },
        /// Whether retention uses record timestamps rather than the time of receipt (`retention.time` is `record`).
        retention_by_record_time: bool = text(RETENTION_TIME) == "record",
        /// Whether produce requests are acknowledged before the flush (`durability` is `relaxed`, and `flush.messages`
        /// is not 1).
        durability_relaxed: bool = text(DURABILITY) == "relaxed" && parse::<i64>(text("flush.messages")) != 1,
        /// Whether the topic accepts only conditional appends (`schema.registry.owner` is not `none`).
        is_registry: bool = RegistryOwner::parse(&text(REGISTRY_OWNER)) != RegistryOwner::None,
    }
}

fn codec(name: &str) -> Option<Codec> {
    match name {
        "uncompressed" => Some(Codec::None),
        "gzip" => Some(Codec::Gzip),
        "snappy" => Some(Codec::Snappy),
        "lz4" => Some(Codec::Lz4),
        "zstd" => Some(Codec::Zstd),
        _ => None,
    }
}

impl TopicConfig {
    /// Validates the local retention of a tiered topic against its total retention and its upload delay.
    ///
    /// # Errors
    /// Returns the error message for the client.
    pub fn check_local_retention(&self) -> Result<(), String> {
        let limits = [
            ("bytes", self.local_retention_bytes, self.retention_bytes),
            ("ms", self.local_retention_ms, self.retention_ms),
        ];
        for ((unit, local, total), lag) in limits.into_iter().zip([self.remote_copy_lag_bytes, self.remote_copy_lag_ms])
        {
            let local = if local == -2 { total } else { local };
            if (0..lag).contains(&local) {
                return Err(format!(
                    "Invalid value {lag} for configuration remote.copy.lag.{unit}: Value must not exceed \
                     local.retention.{unit} (effective value: {local})"
                ));
            }
        }
        for (unit, local, total) in limits.into_iter().filter(|(_, local, _)| *local != -2) {
            if total >= 0 && (local == -1 || local > total) {
                return Err(format!(
                    "Invalid value {local} for configuration local.retention.{unit}: Value must not be unlimited or \
                     more than retention.{unit}, which is {total}"
                ));
            }
            if self.remote_copy_disable && local != total {
                return Err(format!(
                    "When `remote.log.copy.disable` is set to true, the `local.retention.{unit}` and \
                     `retention.{unit}` must be set to the identical value because there will be no more logs copied \
                     to the remote storage."
                ));
            }
        }
        Ok(())
    }
}

/// Looks up a topic config by name.
pub fn find(name: &str) -> Option<&'static TopicConfigDef> {
    let index = TOPIC_CONFIGS.binary_search_by(|def| def.config.name.cmp(name)).ok()?;
    Some(&TOPIC_CONFIGS[index])
}

/// Returns the topic config whose default the broker config `name` provides.
pub fn find_by_synonym(name: &str) -> Option<&'static TopicConfigDef> {
    TOPIC_CONFIGS.iter().find(|def| def.synonyms().iter().any(|synonym| synonym.name == name))
}

/// Returns true if ignoring a value of the config `name` could delete records. `name` is a topic config or a broker
/// config. One that the table does not cover, such as a config of a later version, is judged by its name.
pub fn can_delete_records(name: &str) -> bool {
    match find(name).or_else(|| find_by_synonym(name)) {
        Some(def) => def.deletes != Deletes::Never,
        None => name.contains("retention") || name.contains("cleanup.policy"),
    }
}

/// Validates all configs of a topic, individually and against each other.
///
/// # Errors
/// Returns the error message for the client.
pub fn check(settings: &BTreeMap<String, String>) -> Result<(), String> {
    check_each(settings)?;
    let is_only_compacted = settings.get("cleanup.policy").is_some_and(|policy| list(policy).eq(["compact"]));
    if registry_owner(settings) == RegistryOwner::Corelog && !is_only_compacted {
        return Err(format!(
            "A topic with {REGISTRY_OWNER}=corelog needs cleanup.policy=compact, because retention would delete schemas."
        ));
    }
    check_compaction_lags(settings)
}

/// Checks that each config is known and that its value is valid on its own.
pub fn check_each(settings: &BTreeMap<String, String>) -> Result<(), String> {
    for name in settings.keys() {
        find(name).ok_or_else(|| format!("Unknown topic config name: {name}"))?;
    }
    for (name, value) in settings {
        find(name).expect("a topic config has no definition although its name was validated").config.check(value)?;
    }
    Ok(())
}

/// Returns true if a topic with these configs of its own has `remote.storage.enable=true`.
pub fn is_tiered(settings: &BTreeMap<String, String>) -> bool {
    settings.get("remote.storage.enable").is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

/// Returns true if a topic with the overrides `settings` has `read.only`.
pub fn is_read_only(settings: &BTreeMap<String, String>) -> bool {
    settings.get(READ_ONLY).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

/// Returns the value of [`REGISTRY_OWNER`] for a topic with the overrides `settings`.
pub fn registry_owner(settings: &BTreeMap<String, String>) -> RegistryOwner {
    settings.get(REGISTRY_OWNER).map_or(RegistryOwner::None, |value| RegistryOwner::parse(value))
}

fn check_compaction_lags(settings: &BTreeMap<String, String>) -> Result<(), String> {
    let value = |name: &str| {
        let set = settings.get(name).map(String::as_str);
        let text = set.or(find(name)?.config.default)?;
        text.trim().parse::<i64>().ok()
    };
    let min = value("min.compaction.lag.ms");
    let max = value("max.compaction.lag.ms");
    match (min, max) {
        (Some(min), Some(max)) if min > max => {
            Err(format!("conflict topic config setting min.compaction.lag.ms ({min}) > max.compaction.lag.ms ({max})"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::broker_configs;
    use super::*;

    #[test]
    fn the_table_is_sorted_and_its_defaults_are_valid() {
        assert!(TOPIC_CONFIGS.is_sorted_by(|a, b| a.config.name < b.config.name));
        for def in TOPIC_CONFIGS {
            def.config
                .check(def.config.default.expect("every topic config has a default"))
                .expect("the default is valid");
            for synonym in def.synonyms() {
                broker_configs::find(synonym.name).expect("a synonym is a broker config");
            }
        }
    }

    #[test]
    fn settings_are_checked_together() {
        let check = |pairs: &[(&str, &str)]| {
            let settings = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            check(&settings)
        };
        check(&[("cleanup.policy", "compact,delete"), ("retention.ms", "-1")]).expect("valid settings");
        assert_eq!(check(&[("nosuch", "1")]), Err("Unknown topic config name: nosuch".to_owned()));
        for name in ["unclean.leader.election.enable", "remote.log.copy.disable", "remote.log.delete.on.disable"] {
            check(&[(name, "true")]).expect("the config is accepted");
        }
        check(&[("min.compaction.lag.ms", "10"), ("max.compaction.lag.ms", "9")])
            .expect_err("a minimum lag above the maximum is rejected");
        check(&[("durability", "maybe")]).expect_err("an unknown durability is rejected");
    }
}
