//! Topic config definitions and validation.
//!
//! The table is that of Kafka 4.4's `LogConfig.java`, with Corelog's
//! [`DURABILITY`] and [`RETENTION_TIME`]. Configs without an effect are stored and reported because tools set them (see
//! `super::config_docs::IGNORED`).

use std::collections::BTreeMap;

use super::{ConfigDef, ConfigType as T, Constraint as V};

/// The config that sets when produce requests are acknowledged: `flushed` once the records are on stable storage,
/// `relaxed` before that.
pub(crate) const DURABILITY: &str = "durability";

/// The config that sets how retention measures a record's age: `received` from its arrival at the broker, `record` from
/// its timestamp.
pub(crate) const RETENTION_TIME: &str = "retention.time";

/// A broker config that provides the default of a topic config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Synonym {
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

/// The definition of a topic config.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct TopicConfigDef {
    /// The config's name, type, default and constraint.
    pub config: ConfigDef,
    /// The broker configs that provide the default, in order of precedence (Kafka's `ServerTopicConfigSynonyms.java`).
    pub synonyms: &'static [Synonym],
}

const fn def(
    name: &'static str,
    kind: T,
    default: &'static str,
    valid: V,
    synonyms: &'static [Synonym],
) -> TopicConfigDef {
    TopicConfigDef { config: ConfigDef::new(name, kind, Some(default), valid), synonyms }
}

macro_rules! from {
    ($($name:literal $(* $factor:literal)?),*) => {
        &[$(Synonym { name: $name, factor: 1 $(* $factor)? }),*]
    };
}

const CODECS: V = V::OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]);
const MAX: &str = "9223372036854775807";

/// All topic configs, sorted by name.
pub(crate) const TOPIC_CONFIGS: &[TopicConfigDef] = &[
    def("cleanup.policy", T::List, "delete", V::OneOf(&["compact", "delete"]), from!["log.cleanup.policy"]),
    def("compression.gzip.level", T::Int, "-1", V::GzipLevel, from!["compression.gzip.level"]),
    def("compression.lz4.level", T::Int, "9", V::Between(1, 17), from!["compression.lz4.level"]),
    def("compression.type", T::String, "producer", CODECS, from!["compression.type"]),
    def("compression.zstd.level", T::Int, "3", V::Between(-131_072, 22), from!["compression.zstd.level"]),
    def("delete.retention.ms", T::Long, "86400000", V::AtLeast(0), from!["log.cleaner.delete.retention.ms"]),
    def(DURABILITY, T::String, "flushed", V::OneOf(&["flushed", "relaxed"]), from![]),
    def("errors.deadletterqueue.group.enable", T::Boolean, "false", V::Any, from![]),
    def("file.delete.delay.ms", T::Long, "60000", V::AtLeast(0), from!["log.segment.delete.delay.ms"]),
    def("flush.messages", T::Long, MAX, V::AtLeast(1), from!["log.flush.interval.messages"]),
    def("flush.ms", T::Long, MAX, V::AtLeast(0), from!["log.flush.interval.ms", "log.flush.scheduler.interval.ms"]),
    def("follower.replication.throttled.replicas", T::List, "", V::ThrottledReplicas, from![]),
    def("index.interval.bytes", T::Int, "4096", V::AtLeast(0), from!["log.index.interval.bytes"]),
    def("internal.segment.bytes", T::Int, "-1", V::Any, from![]),
    def("leader.replication.throttled.replicas", T::List, "", V::ThrottledReplicas, from![]),
    def("local.retention.bytes", T::Long, "-2", V::AtLeast(-2), from!["log.local.retention.bytes"]),
    def("local.retention.ms", T::Long, "-2", V::AtLeast(-2), from!["log.local.retention.ms"]),
    def("max.compaction.lag.ms", T::Long, MAX, V::AtLeast(1), from!["log.cleaner.max.compaction.lag.ms"]),
    def(
        "max.decompressed.message.bytes",
        T::Int,
        "2147483639",
        V::Between(1, 2_147_483_639),
        from!["max.decompressed.message.bytes"],
    ),
    def("max.message.bytes", T::Int, "1048588", V::AtLeast(0), from!["message.max.bytes"]),
    def(
        "message.timestamp.after.max.ms",
        T::Long,
        "3600000",
        V::AtLeast(0),
        from!["log.message.timestamp.after.max.ms"],
    ),
    def("message.timestamp.before.max.ms", T::Long, MAX, V::AtLeast(0), from!["log.message.timestamp.before.max.ms"]),
    def(
        "message.timestamp.type",
        T::String,
        "CreateTime",
        V::OneOf(&["CreateTime", "LogAppendTime"]),
        from!["log.message.timestamp.type"],
    ),
    def("min.cleanable.dirty.ratio", T::Double, "0.5", V::Ratio, from!["log.cleaner.min.cleanable.ratio"]),
    def("min.compaction.lag.ms", T::Long, "0", V::AtLeast(0), from!["log.cleaner.min.compaction.lag.ms"]),
    def("min.insync.replicas", T::Int, "1", V::AtLeast(1), from!["min.insync.replicas"]),
    def("preallocate", T::Boolean, "false", V::Any, from!["log.preallocate"]),
    def("remote.copy.lag.bytes", T::Long, "-1", V::AtLeast(-1), from!["log.remote.copy.lag.bytes"]),
    def("remote.copy.lag.ms", T::Long, "0", V::AtLeast(-1), from!["log.remote.copy.lag.ms"]),
    def("remote.log.copy.disable", T::Boolean, "false", V::Any, from![]),
    def("remote.log.delete.on.disable", T::Boolean, "false", V::Any, from![]),
    def("remote.storage.enable", T::Boolean, "false", V::Any, from![]),
    def("retention.bytes", T::Long, "-1", V::Any, from!["log.retention.bytes"]),
    def(
        "retention.ms",
        T::Long,
        "604800000",
        V::AtLeast(-1),
        from!["log.retention.ms", "log.retention.minutes" * 60_000, "log.retention.hours" * 3_600_000],
    ),
    def(RETENTION_TIME, T::String, "received", V::OneOf(&["received", "record"]), from![]),
    def("segment.bytes", T::Int, "1073741824", V::AtLeast(1 << 20), from!["log.segment.bytes"]),
    def("segment.index.bytes", T::Int, "10485760", V::AtLeast(4), from!["log.index.size.max.bytes"]),
    def(
        "segment.jitter.ms",
        T::Long,
        "0",
        V::AtLeast(0),
        from!["log.roll.jitter.ms", "log.roll.jitter.hours" * 3_600_000],
    ),
    def("segment.ms", T::Long, "604800000", V::AtLeast(1), from!["log.roll.ms", "log.roll.hours" * 3_600_000]),
    def("unclean.leader.election.enable", T::Boolean, "false", V::Any, from!["unclean.leader.election.enable"]),
];

/// Looks up a topic config by name.
pub(crate) fn find(name: &str) -> Option<&'static TopicConfigDef> {
    let index = TOPIC_CONFIGS.binary_search_by(|def| def.config.name.cmp(name)).ok()?;
    Some(&TOPIC_CONFIGS[index])
}

/// Validates all configs of a topic, individually and against each other.
///
/// # Errors
/// Returns the error message for the client.
pub(crate) fn check(settings: &BTreeMap<String, String>) -> Result<(), String> {
    check_each(settings)?;
    check_compaction_lags(settings)
}

/// Checks that each config is known and that its value is valid on its own.
pub(crate) fn check_each(settings: &BTreeMap<String, String>) -> Result<(), String> {
    for name in settings.keys() {
        find(name).ok_or_else(|| format!("Unknown topic config name: {name}"))?;
    }
    for (name, value) in settings {
        find(name).expect("a topic config has no definition although its name was validated").config.check(value)?;
    }
    Ok(())
}

/// Returns true if a topic with these configs of its own has `remote.storage.enable=true`.
pub(crate) fn is_tiered(settings: &BTreeMap<String, String>) -> bool {
    settings.get("remote.storage.enable").is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

fn check_compaction_lags(settings: &BTreeMap<String, String>) -> Result<(), String> {
    let value = |name: &str| {
        let set = settings.get(name).map(String::as_str);
        let text = set.or(find(name)?.config.default)?;
        text.trim().parse::<i64>().ok()
    };
    let (min, max) = (value("min.compaction.lag.ms"), value("max.compaction.lag.ms"));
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
        assert_eq!(TOPIC_CONFIGS.len(), 38 + 2);
        assert!(TOPIC_CONFIGS.is_sorted_by(|a, b| a.config.name < b.config.name));
        for def in TOPIC_CONFIGS {
            def.config
                .check(def.config.default.expect("every topic config has a default"))
                .expect("the default is valid");
            for synonym in def.synonyms {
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
