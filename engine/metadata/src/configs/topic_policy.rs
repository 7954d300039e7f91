//! The topic rules: cluster-wide configs that limit how clients create, change and delete topics.
//!
//! This module parses the rules, and judges single values. The controller's module `policy` applies them to requests.
//!
//! Invariant: no rule has an effect below [`Version::V4`], at which every node is known to enforce it.

pub mod patterns;

use std::collections::BTreeSet;

use engine_runtime::version::Version;

use super::topic_configs::{self, Deletes, TopicConfigDef};
use super::{ConfigType, list};
use crate::{MetadataImage, features};

/// The beginning of the name of every rule.
pub const PREFIX: &str = "topic.policy.";
/// The rule with the values that topic configs must not have.
pub const FORBIDDEN: &str = "topic.policy.config.forbidden";
/// The rule with the ranges of numeric topic configs.
pub const RANGES: &str = "topic.policy.config.ranges";
/// The rule with the most partitions of one topic.
pub const MAX_PARTITIONS: &str = "topic.policy.max.partitions";
/// The rule with the fewest replicas of a partition.
pub const MIN_REPLICATION_FACTOR: &str = "topic.policy.min.replication.factor";
/// The rule with the pattern for the names of new topics.
pub const NAME_PATTERN: &str = "topic.policy.name.pattern";
/// The rule with the pattern for the names of protected topics.
pub const PROTECTED_PATTERN: &str = "topic.policy.protected.pattern";

/// The most bytes of a rule or a value that a message quotes. One request can cause thousands of messages.
const MAX_QUOTED_BYTES: usize = 200;
/// A ratio is compared as a whole number of these parts of 1.
const RATIO_PARTS: f64 = 1e15;

/// Cuts `text` for a message.
pub fn quote(text: &str) -> String {
    let end = text.floor_char_boundary(MAX_QUOTED_BYTES);
    format!("{}{}", &text[..end], if end < text.len() { "..." } else { "" })
}

/// Returns the value of the rule `name`, if it is in effect.
fn rule<'i>(image: &'i MetadataImage, name: &str) -> Option<&'i str> {
    let value = image.cluster_configs.get(name)?;
    (features::version(image) >= Version::V4).then(|| value.trim())
}

/// Checks that the cluster can enforce the cluster-wide config `name` with `value`. A value that is stored already
/// passes, because AlterConfigs repeats the values that it keeps.
///
/// # Errors
/// A message with the remedy.
pub fn check_level(image: &MetadataImage, name: &str, value: &str) -> Result<(), String> {
    let level = features::version(image);
    let is_stored = image.cluster_configs.get(name).is_some_and(|stored| stored == value);
    if level >= Version::V4 || !name.starts_with(PREFIX) || is_stored {
        return Ok(());
    }
    Err(format!(
        "{} needs corelog.version 4, because an older node would ignore it, but the cluster is at level {level}. \
         Upgrade every node, and then run `corelog cluster upgrade`.",
        quote(name)
    ))
}

/// The value of a topic config, in a form in which all spellings of the same value are equal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// A number. No limit is [`i64::MAX`].
    Number(i64),
    /// The elements of a list, or the one word of any other config.
    Words(BTreeSet<String>),
}

impl Value {
    /// Returns the meaning of `text`, which must be a valid value of the config `def`.
    pub fn of(def: &TopicConfigDef, text: &str) -> Value {
        match (number(def, text), def.config.kind) {
            (Some(number), _) => Value::Number(number),
            (None, ConfigType::Boolean) => Value::Words([text.trim().to_ascii_lowercase()].into()),
            (None, _) => Value::Words(list(text).map(str::to_owned).collect()),
        }
    }

    /// Returns true if this value is `other`, or is a list with the elements of `other`.
    fn includes(&self, other: &Value) -> bool {
        match (self, other) {
            (Value::Words(words), Value::Words(others)) if !others.is_empty() => words.is_superset(others),
            _ => self == other,
        }
    }
}

/// Returns `text` as a [`Value::Number`], or `None` unless both it and the config `def` are numeric.
fn number(def: &TopicConfigDef, text: &str) -> Option<i64> {
    let text = text.trim();
    match def.config.kind {
        ConfigType::Double => text.parse().ok().filter(|it: &f64| it.is_finite()).map(|it| (it * RATIO_PARTS) as i64),
        ConfigType::Int | ConfigType::Short | ConfigType::Long => match (text.parse().ok()?, def.deletes) {
            (..0, Deletes::IfLowered) | (-1, Deletes::OnlyLocalCopies) => Some(i64::MAX),
            (number, _) => Some(number),
        },
        _ => None,
    }
}

/// One element of [`RANGES`] or [`FORBIDDEN`].
#[derive(Debug, Clone)]
pub struct ConfigRule {
    /// The topic config that the rule limits.
    pub def: &'static TopicConfigDef,
    condition: Condition,
    /// The range or the value as the operator has written it.
    text: String,
}

#[derive(Debug, Clone)]
enum Condition {
    Between(i64, i64),
    Not(Value),
}

impl ConfigRule {
    /// Splits `NAME=TEXT`. `form` describes the expected element.
    fn split<'e>(element: &'e str, form: &str) -> Result<(&'static TopicConfigDef, &'e str), String> {
        let (name, text) = element.split_once('=').ok_or_else(|| format!("Each element must be {form}"))?;
        let name = name.trim();
        match (topic_configs::find(name), topic_configs::find_by_synonym(name)) {
            (Some(def), _) => Ok((def, text.trim())),
            (None, Some(def)) => Err(format!("{name} is a broker config; use the topic config {}", def.config.name)),
            (None, None) => Err(format!("There is no topic config {}", quote(name))),
        }
    }

    fn parse_range(element: &str) -> Result<ConfigRule, String> {
        const FORM: &str = "NAME=MIN..MAX, NAME=MIN.. or NAME=..MAX, with commas only between elements";
        let (def, text) = ConfigRule::split(element, FORM)?;
        let name = def.config.name;
        if def.config.default.and_then(|default| number(def, default)).is_none() {
            return Err(format!("{name} is not a number; name its unwanted values in {FORBIDDEN}"));
        }
        let bounds = text.split_once("..").map(|(min, max)| (min.trim(), max.trim()));
        let (min, max) = bounds.filter(|it| *it != ("", "")).ok_or_else(|| format!("Each element must be {FORM}"))?;
        let bound = |text: &str, if_open: i64| match text {
            "" => Ok(if_open),
            _ => number(def, text).ok_or_else(|| {
                format!("'{}' is not a plain number. Only `corelog cluster config set` converts units", quote(text))
            }),
        };
        let min = bound(min, i64::MIN)?;
        let max = bound(max, i64::MAX)?;
        if min > max {
            return Err("The minimum is above the maximum. A retention of -1 counts as infinite".to_owned());
        }
        Ok(ConfigRule { def, condition: Condition::Between(min, max), text: quote(text) })
    }

    fn parse_forbidden(element: &str) -> Result<ConfigRule, String> {
        let (def, text) = ConfigRule::split(element, "NAME=VALUE; repeat the name to forbid several values")?;
        def.config.check(text)?;
        Ok(ConfigRule { def, condition: Condition::Not(Value::of(def, text)), text: quote(text) })
    }

    /// Checks the effective `value` of the rule's config.
    ///
    /// # Errors
    /// A sentence that names the rule.
    pub fn check(&self, value: &str) -> Result<(), String> {
        let name = self.def.config.name;
        let text = &self.text;
        match (&self.condition, Value::of(self.def, value)) {
            (Condition::Between(min, max), Value::Number(number)) if !(*min..=*max).contains(&number) => {
                let meaning = if number == i64::MAX { " (no limit)" } else { "" };
                Err(format!("{name} would be {}{meaning}, but the rule {RANGES} allows only {text}.", quote(value)))
            }
            (Condition::Not(forbidden), actual) if actual.includes(forbidden) => {
                Err(format!("{name} would be '{}', but the rule {FORBIDDEN} has {name}={text}.", quote(value)))
            }
            _ => Ok(()),
        }
    }
}

/// Validates a value of [`RANGES`]. The error has the invalid element and the reason.
pub(super) fn check_ranges(value: &str) -> Result<(), (&str, String)> {
    let mut names = BTreeSet::new();
    for element in list(value) {
        let name = ConfigRule::parse_range(element).map_err(|reason| (element, reason))?.def.config.name;
        if !names.insert(name) {
            return Err((element, format!("{name} has more than one range")));
        }
    }
    Ok(())
}

/// Validates a value of [`FORBIDDEN`]. The error has the invalid element and the reason.
pub(super) fn check_forbidden(value: &str) -> Result<(), (&str, String)> {
    list(value).try_for_each(|element| ConfigRule::parse_forbidden(element).map(drop).map_err(|it| (element, it)))
}

/// The rules in effect, other than the [`patterns`].
#[derive(Debug, Clone)]
pub struct TopicRules {
    /// The value of [`MIN_REPLICATION_FACTOR`].
    pub min_replication_factor: Option<usize>,
    /// The value of [`MAX_PARTITIONS`].
    pub max_partitions: Option<usize>,
    /// The elements of [`RANGES`] and [`FORBIDDEN`].
    pub configs: Vec<ConfigRule>,
}

impl TopicRules {
    /// Returns the rules of the cluster. An image holds only valid ones.
    pub fn of(image: &MetadataImage) -> TopicRules {
        let elements = |name| list(rule(image, name).unwrap_or_default());
        let ranges = elements(RANGES).map(ConfigRule::parse_range);
        let forbidden = elements(FORBIDDEN).map(ConfigRule::parse_forbidden);
        TopicRules {
            min_replication_factor: rule(image, MIN_REPLICATION_FACTOR).and_then(|it| it.parse().ok()),
            max_partitions: rule(image, MAX_PARTITIONS).and_then(|it| it.parse().ok()),
            configs: ranges.chain(forbidden).flatten().collect(),
        }
    }

    /// Returns true if any rule is in effect, including the patterns.
    pub fn exist_in(image: &MetadataImage) -> bool {
        let all = [FORBIDDEN, RANGES, MAX_PARTITIONS, MIN_REPLICATION_FACTOR, NAME_PATTERN, PROTECTED_PATTERN];
        all.into_iter().any(|name| rule(image, name).is_some())
    }
}
