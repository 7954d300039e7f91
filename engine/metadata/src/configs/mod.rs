//! Config definitions: types, defaults and validation.
//!
//! Values are stored as text under Kafka's config names. Each is validated before it becomes a record, so every value
//! in an image parses. Error messages match Kafka's `ConfigDef.java` and `LogConfig.java`, because tools display them.

pub mod broker_configs;
pub mod config_docs;
pub mod dynamic_configs;
pub mod effective;
pub mod reference;
pub mod resource_configs;
pub mod topic_configs;
pub mod topic_policy;

use engine_runtime::link::field::variants;
use wire::protocol::decoder::MAX_STRING_BYTES;

/// Maximum length of a config value set by a request, including the result of an APPEND. This is the longest string
/// that fits in a response.
pub const MAX_VALUE_BYTES: usize = MAX_STRING_BYTES;

/// The topic and group configs that Kafka defines as internal. DescribeConfigs lists them only when they are set.
pub const LISTED_ONLY_IF_SET: [&str; 7] = [
    "consumer.assignor.offload.enable",
    "internal.segment.bytes",
    "share.assignor.offload.enable",
    "streams.acceptable.recovery.lag",
    "streams.assignor.offload.enable",
    "streams.num.warmup.replicas",
    "streams.task.offset.interval.ms",
];

/// A config's type, with the code that DescribeConfigs gives it (`DescribeConfigsResponse.ConfigType`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i8)]
pub enum ConfigType {
    /// `true` or `false`, case-insensitive.
    Boolean = 1,
    /// A text string.
    String = 2,
    /// A signed 32-bit integer.
    Int = 3,
    /// A signed 16-bit integer.
    Short = 4,
    /// A signed 64-bit integer.
    Long = 5,
    /// A double-precision floating-point number.
    Double = 6,
    /// A comma-separated list of strings.
    List = 7,
    /// A Java class name.
    Class = 8,
    /// A secret, which is never returned to clients.
    Password = 9,
}
variants!(ConfigType {
    1 => Boolean,
    2 => String,
    3 => Int,
    4 => Short,
    5 => Long,
    6 => Double,
    7 => List,
    8 => Class,
    9 => Password,
});

impl ConfigType {
    /// Kafka's name of the type.
    pub(crate) fn name(self) -> &'static str {
        match self {
            ConfigType::Boolean => "BOOLEAN",
            ConfigType::String => "STRING",
            ConfigType::Int => "INT",
            ConfigType::Short => "SHORT",
            ConfigType::Long => "LONG",
            ConfigType::Double => "DOUBLE",
            ConfigType::List => "LIST",
            ConfigType::Class => "CLASS",
            ConfigType::Password => "PASSWORD",
        }
    }

    /// The code of the type on the wire.
    pub fn code(self) -> i8 {
        self as i8
    }
}

/// A constraint on a config's value, in addition to its type.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Constraint {
    /// Any value of the type.
    Any,
    /// An integer greater than or equal to this one.
    AtLeast(i64),
    /// An integer in this inclusive range.
    Between(i64, i64),
    /// A number from 0 to 1.
    Ratio,
    /// A gzip compression level: −1, or 1 to 9.
    GzipLevel,
    /// One of these strings. For a list, this applies to each element.
    OneOf(&'static [&'static str]),
    /// One of these strings, case-insensitive.
    OneOfAnyCase(&'static [&'static str]),
    /// `*`, or a list of `partition:broker`.
    ThrottledReplicas,
    /// `earliest`, `latest`, or `by_duration:` followed by an ISO 8601 duration.
    ShareOffsetReset,
    /// A list of `listener:protocol`. The listener named `PLAINTEXT` must use the PLAINTEXT protocol.
    ProtocolMap,
    /// A regular expression for topic names.
    TopicPattern,
    /// A list of `config=min..max` for topic configs.
    ConfigRanges,
    /// A list of `config=value` for topic configs.
    ConfigValues,
}

/// The definition of a config.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ConfigDef {
    /// The config's name in Kafka.
    pub name: &'static str,
    /// The data type of the value.
    pub kind: ConfigType,
    /// The default value, if there is one.
    pub default: Option<&'static str>,
    /// The constraint on the value.
    pub constraint: Constraint,
    /// The config's meaning, and whether it has an effect.
    pub description: Description,
}

/// The description of a config, for DescribeConfigs and for the reference pages in `server/docs`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Description {
    /// The lines of a doc comment, each of which begins with a space.
    text: &'static str,
    /// For a broker config that a topic config defines under another name: the name of that topic config.
    default_for: Option<&'static str>,
    has_effect: bool,
}

impl Description {
    /// Describes a config that takes effect.
    const fn supported(text: &'static str) -> Description {
        Description { text, default_for: None, has_effect: true }
    }

    /// Describes a config that is only stored and reported, because tools set it.
    const fn ignored(text: &'static str) -> Description {
        Description { text, default_for: None, has_effect: false }
    }
}

/// Builds a table of config definitions with the calling module's function `def`.
///
/// A row is a doc comment, which users read as the config's description, and then `supported(...)` or `ignored(...)`
/// with the remaining arguments of `def`.
macro_rules! configs {
    ($($(#[doc = $line:literal])+ $effect:ident($($column:expr),+),)*) => {
        &[$(def(Description::$effect(concat!($($line),+)), $($column),+)),*]
    };
}
use configs;

impl ConfigDef {
    /// Stands for a broker config with an unknown name, whose value may be a secret.
    pub const UNKNOWN: ConfigDef = ConfigDef {
        name: "",
        kind: ConfigType::Password,
        default: None,
        constraint: Constraint::Any,
        description: Description::ignored(""),
    };

    /// Validates a value against the config's type and constraint.
    ///
    /// # Errors
    /// Returns the error message for the client, worded as in Kafka.
    pub(crate) fn check(&self, value: &str) -> Result<(), String> {
        match self.kind {
            ConfigType::Boolean => self.check_boolean(value),
            ConfigType::Int => self.check_integer(value, i32::MIN.into(), i32::MAX.into()),
            ConfigType::Short => self.check_integer(value, i16::MIN.into(), i16::MAX.into()),
            ConfigType::Long => self.check_integer(value, i64::MIN, i64::MAX),
            ConfigType::Double => self.check_double(value),
            ConfigType::List => self.check_list(value),
            ConfigType::String | ConfigType::Class => self.check_text(value.trim()),
            ConfigType::Password => Ok(()),
        }
    }

    fn invalid<T>(&self, value: &str, reason: &str) -> Result<T, String> {
        Err(format!("Invalid value {value} for configuration {}: {reason}", self.name))
    }

    fn check_boolean(&self, value: &str) -> Result<(), String> {
        if parse_boolean(value).is_none() {
            return self.invalid(value, "Expected value to be either true or false");
        }
        Ok(())
    }

    fn check_integer(&self, value: &str, smallest: i64, largest: i64) -> Result<(), String> {
        let number = match value.trim().parse::<i64>() {
            Ok(number) if (smallest..=largest).contains(&number) => number,
            _ => return self.invalid(value, &format!("Not a number of type {}", self.kind.name())),
        };
        match self.constraint {
            Constraint::AtLeast(min) | Constraint::Between(min, _) if number < min => {
                self.invalid(value, &format!("Value must be at least {min}"))
            }
            Constraint::Between(_, max) if number > max => {
                self.invalid(value, &format!("Value must be no more than {max}"))
            }
            Constraint::GzipLevel if number != -1 && !(1..=9).contains(&number) => {
                self.invalid(value, "Value must be between 1 and 9 or equal to -1")
            }
            _ => Ok(()),
        }
    }

    fn check_double(&self, value: &str) -> Result<(), String> {
        let number = match value.trim().parse::<f64>() {
            Ok(number) if number.is_finite() => number,
            _ => return self.invalid(value, "Not a number of type DOUBLE"),
        };
        match self.constraint {
            Constraint::Ratio if number < 0.0 => self.invalid(value, "Value must be at least 0"),
            Constraint::Ratio if number > 1.0 => self.invalid(value, "Value must be no more than 1"),
            _ => Ok(()),
        }
    }

    fn check_list(&self, value: &str) -> Result<(), String> {
        let invalid_element = |(element, reason): (&str, String)| self.invalid(&topic_policy::quote(element), &reason);
        match self.constraint {
            Constraint::ThrottledReplicas if !are_throttled_replicas(value) => self.invalid(
                value,
                &format!(
                    "{} must be the literal '*' or a list of replicas in the following format: \
                     [partitionId]:[brokerId],[partitionId]:[brokerId],...",
                    self.name
                ),
            ),
            Constraint::OneOf(_) => list(value).try_for_each(|element| self.check_text(element)),
            Constraint::ConfigRanges => topic_policy::check_ranges(value).or_else(invalid_element),
            Constraint::ConfigValues => topic_policy::check_forbidden(value).or_else(invalid_element),
            _ => Ok(()),
        }
    }

    fn check_text(&self, value: &str) -> Result<(), String> {
        match self.constraint {
            Constraint::OneOf(texts) if !texts.contains(&value) => {
                self.invalid(value, &format!("String must be one of: {}", texts.join(", ")))
            }
            Constraint::OneOfAnyCase(texts) if !texts.iter().any(|text| text.eq_ignore_ascii_case(value)) => {
                self.invalid(value, &format!("String must be one of (case insensitive): {}", texts.join(", ")))
            }
            Constraint::ShareOffsetReset if !is_offset_reset(value) => self.invalid(
                value,
                "Value must be 'latest', 'earliest' or of the format 'by_duration:<duration>', where the duration is \
                 in ISO8601 format",
            ),
            Constraint::TopicPattern => {
                topic_policy::patterns::check_text(value).or_else(|it| self.invalid(&topic_policy::quote(value), &it))
            }
            Constraint::ProtocolMap => match list(value).find(|element| !is_mapped(element)) {
                Some(element) => self.invalid(
                    element,
                    "Each entry must be LISTENER:PROTOCOL, and the listener named PLAINTEXT must use the \
                     PLAINTEXT protocol",
                ),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }
}

fn parse_boolean(value: &str) -> Option<bool> {
    let value = value.trim();
    if value.eq_ignore_ascii_case("true") {
        return Some(true);
    }
    value.eq_ignore_ascii_case("false").then_some(false)
}

fn are_throttled_replicas(value: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_replica = |element: &str| {
        element.split_once(':').is_some_and(|(partition, broker)| is_number(partition) && is_number(broker))
    };
    let value = value.trim();
    value == "*" || list(value).all(is_replica)
}

fn is_mapped(element: &str) -> bool {
    let Some((listener, protocol)) = element.split_once(':') else {
        return false;
    };
    let protocols: &[&str] = match listener {
        "PLAINTEXT" => &["PLAINTEXT"],
        _ => &["PLAINTEXT", "SASL_PLAINTEXT", "SASL_SSL", "SSL"],
    };
    protocols.iter().any(|known| known.eq_ignore_ascii_case(protocol))
}

fn is_offset_reset(value: &str) -> bool {
    let duration = value.strip_prefix("by_duration:");
    matches!(value, "earliest" | "latest") || duration.and_then(duration_ms).is_some()
}

/// Parses a non-negative ISO 8601 duration into milliseconds. Accepts the `PnDTnHnMn.nS` form of `java.time.Duration`.
pub(crate) fn duration_ms(text: &str) -> Option<i64> {
    let upper = text.to_ascii_uppercase();
    let (days, time) = match upper.strip_prefix('P')?.split_once('T') {
        Some((_, "")) => return None,
        Some((days, time)) => (days, time),
        None => (upper.strip_prefix('P')?, ""),
    };
    if days.is_empty() && time.is_empty() {
        return None;
    }
    let mut total = match days {
        "" => 0,
        days => days.strip_suffix('D')?.parse::<u32>().ok().map(|days| i64::from(days) * 86_400_000)?,
    };
    let mut rest = time;
    for (unit, unit_ms) in [('H', 3_600_000), ('M', 60_000)] {
        if let Some((number, after)) = rest.split_once(unit) {
            total += i64::from(number.parse::<u32>().ok()?) * unit_ms;
            rest = after;
        }
    }
    if !rest.is_empty() {
        let seconds = rest.strip_suffix('S')?.parse::<f64>().ok()?;
        if !seconds.is_finite() || !(0.0..4e9).contains(&seconds) {
            return None;
        }
        total += (seconds * 1000.0) as i64;
    }
    Some(total)
}

/// Splits a comma-separated value into its trimmed, non-empty elements.
pub fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|element| !element.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_like_java() {
        for (text, ms) in
            [("PT1H", 3_600_000), ("P1D", 86_400_000), ("P1DT2H3M4.5S", 93_784_500), ("pt0s", 0), ("PT90M", 5_400_000)]
        {
            assert_eq!(duration_ms(text), Some(ms), "{text}");
        }
        for text in ["", "P", "PT", "1H", "PT1D", "P1H", "PT-1H", "PT1", "P1DT", "PTinfS"] {
            assert_eq!(duration_ms(text), None, "{text}");
        }
    }

    #[test]
    fn validation_errors_match_kafka() {
        let rejected = |name: &str, value: &str| {
            let def = topic_configs::find(name).expect("the topic config is defined");
            def.config.check(value).expect_err("the invalid value is rejected")
        };
        let cases = [
            ("retention.ms", "-5", "Invalid value -5 for configuration retention.ms: Value must be at least -1"),
            ("segment.bytes", "10", "Invalid value 10 for configuration segment.bytes: Value must be at least 1048576"),
            ("segment.bytes", "x", "Invalid value x for configuration segment.bytes: Not a number of type INT"),
            (
                "segment.bytes",
                "3000000000",
                "Invalid value 3000000000 for configuration segment.bytes: Not a number of type INT",
            ),
            (
                "cleanup.policy",
                "delete,purge",
                "Invalid value purge for configuration cleanup.policy: String must be one of: compact, delete",
            ),
            (
                "preallocate",
                "yes",
                "Invalid value yes for configuration preallocate: Expected value to be either true or false",
            ),
            (
                "min.cleanable.dirty.ratio",
                "1.5",
                "Invalid value 1.5 for configuration min.cleanable.dirty.ratio: Value must be no more than 1",
            ),
            (
                "compression.gzip.level",
                "0",
                "Invalid value 0 for configuration compression.gzip.level: Value must be between 1 and 9 or equal to -1",
            ),
            (
                "compression.zstd.level",
                "23",
                "Invalid value 23 for configuration compression.zstd.level: Value must be no more than 22",
            ),
        ];
        for (name, value, message) in cases {
            assert_eq!(rejected(name, value), message);
        }
        assert!(rejected("leader.replication.throttled.replicas", "1:").contains("must be the literal '*'"));
        for value in ["", "*", "0:1", "0:1,12:3"] {
            let def =
                topic_configs::find("leader.replication.throttled.replicas").expect("the topic config is defined");
            def.config.check(value).expect("the valid value is accepted");
        }
    }
}
