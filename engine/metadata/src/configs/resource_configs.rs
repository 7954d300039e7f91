//! Definitions and validation of group configs and client metrics subscription configs.
//!
//! A group or subscription needs no creation here. It exists as a config resource once a config is set for it, and has
//! the defaults until then. Broker configs set the allowed range of group configs. This module does not track groups;
//! the coordinators read the stored values.

use std::collections::BTreeMap;

use engine_runtime::link::field::variants;

use super::broker_configs::BrokerValues;
use super::{ConfigDef, ConfigType as T, Constraint as V, Description, configs};
use crate::dead_letters;

/// A config resource type other than topic or broker. The discriminants are the codes of Kafka's `ConfigResource.Type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(i8)]
pub enum ResourceKind {
    /// A client metrics subscription (KIP-714).
    ClientMetrics = 16,
    /// A group of any protocol.
    Group = 32,
}
variants!(ResourceKind { 16 => ClientMetrics, 32 => Group });

impl ResourceKind {
    /// Returns the config definitions of this resource type, sorted by name.
    pub fn configs(self) -> &'static [ResourceConfigDef] {
        match self {
            ResourceKind::ClientMetrics => CLIENT_METRICS_CONFIGS,
            ResourceKind::Group => GROUP_CONFIGS,
        }
    }

    fn noun(self) -> &'static str {
        match self {
            ResourceKind::ClientMetrics => "client metrics",
            ResourceKind::Group => "group",
        }
    }
}

/// The definition of a group or client metrics config.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ResourceConfigDef {
    /// The config's name, type, default and constraint.
    pub config: ConfigDef,
    /// The names of the broker configs that set this config's default, minimum and maximum, if any. An empty name
    /// means no limit.
    pub broker: Option<[&'static str; 3]>,
}

const fn def(
    description: Description,
    name: &'static str,
    kind: T,
    default: &'static str,
    constraint: V,
    broker: Option<[&'static str; 3]>,
) -> ResourceConfigDef {
    ResourceConfigDef { config: ConfigDef { name, kind, default: Some(default), constraint, description }, broker }
}

/// The configs of a group, sorted by name.
pub(crate) const GROUP_CONFIGS: &[ResourceConfigDef] = configs! {
    /// The minimum time between two target assignments of this consumer group. 0 assigns after every change.
    supported("consumer.assignment.interval.ms", T::Int, "1000", V::AtLeast(0),
        Some(["group.consumer.assignment.interval.ms", "group.consumer.min.assignment.interval.ms",
        "group.consumer.max.assignment.interval.ms"])),
    /// Whether a separate thread assigns the partitions of this consumer group.
    ignored("consumer.assignor.offload.enable", T::Boolean, "true", V::Any, None),
    /// The heartbeat interval for members of this consumer group.
    supported("consumer.heartbeat.interval.ms", T::Int, "5000", V::AtLeast(1),
        Some(["group.consumer.heartbeat.interval.ms", "group.consumer.min.heartbeat.interval.ms",
        "group.consumer.max.heartbeat.interval.ms"])),
    /// How long a member of this consumer group may go without a heartbeat before it is removed.
    supported("consumer.session.timeout.ms", T::Int, "45000", V::AtLeast(1),
        Some(["group.consumer.session.timeout.ms", "group.consumer.min.session.timeout.ms",
        "group.consumer.max.session.timeout.ms"])),
    /// Whether the dead letters of this share group have the key, value and headers of their records.
    supported("errors.deadletterqueue.copy.record.enable", T::Boolean, "false", V::Any, None),
    /// The topic that receives a dead letter for each record that this share group rejects or fails to process. Empty
    /// for none.
    supported("errors.deadletterqueue.topic.name", T::String, "", V::Any, None),
    /// The minimum time between two target assignments of this share group. 0 assigns after every change.
    supported("share.assignment.interval.ms", T::Int, "1000", V::AtLeast(0),
        Some(["group.share.assignment.interval.ms", "group.share.min.assignment.interval.ms",
        "group.share.max.assignment.interval.ms"])),
    /// Whether a separate thread assigns the partitions of this share group.
    ignored("share.assignor.offload.enable", T::Boolean, "true", V::Any, None),
    /// Where a share group starts in a partition that it has not consumed before: 'earliest', 'latest', or
    /// 'by_duration:' followed by an ISO 8601 duration.
    supported("share.auto.offset.reset", T::String, "latest", V::ShareOffsetReset, None),
    /// The maximum number of delivery attempts for a record in this share group, after which the record is archived.
    supported("share.delivery.count.limit", T::Int, "5", V::AtLeast(2),
        Some(["group.share.delivery.count.limit", "group.share.min.delivery.count.limit",
        "group.share.max.delivery.count.limit"])),
    /// The heartbeat interval for members of this share group.
    supported("share.heartbeat.interval.ms", T::Int, "5000", V::AtLeast(1),
        Some(["group.share.heartbeat.interval.ms", "group.share.min.heartbeat.interval.ms",
        "group.share.max.heartbeat.interval.ms"])),
    /// Whether this share group receives transactional records only after they are committed (read_committed) or
    /// receives all records (read_uncommitted).
    supported("share.isolation.level", T::String, "read_uncommitted", V::OneOf(&["read_committed", "read_uncommitted"]),
        None),
    /// The maximum number of records that this share group has in flight per partition.
    supported("share.partition.max.record.locks", T::Int, "2000", V::AtLeast(100),
        Some(["group.share.partition.max.record.locks", "group.share.min.partition.max.record.locks",
        "group.share.max.partition.max.record.locks"])),
    /// How long records acquired by a member of this share group stay locked without an acknowledgement.
    supported("share.record.lock.duration.ms", T::Int, "30000", V::AtLeast(1000),
        Some(["group.share.record.lock.duration.ms", "group.share.min.record.lock.duration.ms",
        "group.share.max.record.lock.duration.ms"])),
    /// Whether members of this share group may renew their record locks.
    supported("share.renew.acknowledge.enable", T::Boolean, "true", V::Any, None),
    /// How long a member of this share group may go without a heartbeat before it is removed.
    supported("share.session.timeout.ms", T::Int, "45000", V::AtLeast(1),
        Some(["group.share.session.timeout.ms", "group.share.min.session.timeout.ms",
        "group.share.max.session.timeout.ms"])),
    /// The lag up to which a task of this streams group counts as caught up.
    supported("streams.acceptable.recovery.lag", T::Long, "10000", V::AtLeast(0),
        Some(["group.streams.acceptable.recovery.lag", "", ""])),
    /// The minimum time between two target assignments of this streams group. 0 assigns after every change.
    supported("streams.assignment.interval.ms", T::Int, "1000", V::AtLeast(0),
        Some(["group.streams.assignment.interval.ms", "group.streams.min.assignment.interval.ms",
        "group.streams.max.assignment.interval.ms"])),
    /// The task assignor of this streams group.
    supported("streams.assignor.name", T::String, "sticky", V::OneOf(&["sticky"]), None),
    /// Whether a separate thread assigns the tasks of this streams group.
    ignored("streams.assignor.offload.enable", T::Boolean, "true", V::Any, None),
    /// The heartbeat interval for members of this streams group.
    supported("streams.heartbeat.interval.ms", T::Int, "5000", V::AtLeast(1),
        Some(["group.streams.heartbeat.interval.ms", "group.streams.min.heartbeat.interval.ms",
        "group.streams.max.heartbeat.interval.ms"])),
    /// How long this streams group waits for more members before its first assignment.
    supported("streams.initial.rebalance.delay.ms", T::Int, "3000", V::AtLeast(0),
        Some(["group.streams.initial.rebalance.delay.ms", "", ""])),
    /// The number of standby replicas per task in this streams group.
    supported("streams.num.standby.replicas", T::Int, "0", V::AtLeast(0),
        Some(["group.streams.num.standby.replicas", "", "group.streams.max.standby.replicas"])),
    /// The number of warm-up tasks in this streams group.
    ignored("streams.num.warmup.replicas", T::Int, "2", V::AtLeast(0), None),
    /// The client tags, such as a zone, in which the processes that hold a task and its standbys should differ.
    supported("streams.rack.aware.assignment.tags", T::List, "", V::Any,
        Some(["group.streams.rack.aware.assignment.tags", "", ""])),
    /// How long a member of this streams group may go without a heartbeat before it is removed.
    supported("streams.session.timeout.ms", T::Int, "45000", V::AtLeast(1),
        Some(["group.streams.session.timeout.ms", "group.streams.min.session.timeout.ms",
        "group.streams.max.session.timeout.ms"])),
    /// The interval between reports of task offsets in this streams group.
    supported("streams.task.offset.interval.ms", T::Int, "60000", V::AtLeast(1),
        Some(["group.streams.task.offset.interval.ms", "group.streams.min.task.offset.interval.ms", ""])),
};

/// The configs of a client metrics subscription (KIP-714), sorted by name.
pub(crate) const CLIENT_METRICS_CONFIGS: &[ResourceConfigDef] = configs! {
    /// The interval at which clients push the metrics of this subscription.
    ignored("interval.ms", T::Int, "300000", V::Between(100, 3_600_000), None),
    /// The clients that this metrics subscription applies to, as a list of attribute=regex patterns.
    ignored("match", T::List, "", V::Any, None),
    /// The name prefixes of the client metrics in this subscription.
    ignored("metrics", T::List, "", V::Any, None),
};

/// Looks up a config of the given resource type by name.
pub fn find(kind: ResourceKind, name: &str) -> Option<&'static ResourceConfigDef> {
    kind.configs().iter().find(|def| def.config.name == name)
}

/// The client attributes that a metrics subscription can match (Kafka's `ClientMetricsConfigs.ALLOWED_MATCH_PARAMS`).
const CLIENT_ATTRIBUTES: [&str; 7] = [
    "client_instance_id",
    "client_id",
    "client_software_name",
    "client_software_version",
    "client_source_address",
    "client_source_port",
    "client_rack",
];

/// Validates a subscription's list of `attribute=regex` (KIP-714), splitting it as Kafka does. The Java regexes are
/// neither validated nor evaluated.
fn check_match(value: &str) -> Result<(), String> {
    let is_valid = |element: &&str| {
        // Java's `split` drops trailing empty strings.
        let mut parts = element.trim_end_matches('=').split('=');
        let name = parts.next().unwrap_or_default();
        CLIENT_ATTRIBUTES.contains(&name.trim()) && parts.count() == 1
    };
    match value.split(',').map(str::trim).find(|element| !is_valid(element)) {
        Some(element) if !value.trim().is_empty() => Err(format!("Illegal client matching pattern: {element}")),
        _ => Ok(()),
    }
}

/// Validates one group or client metrics config in isolation: its name must be known and its value valid. Other configs
/// and the broker's limits are not considered. Configs read from the metadata log get only this check.
///
/// # Errors
/// Returns the error message for the client.
pub fn check_one(kind: ResourceKind, name: &str, value: &str) -> Result<(), String> {
    let def = find(kind, name).ok_or_else(|| format!("Unknown {} config name: {name}", kind.noun()))?;
    match name {
        dead_letters::TOPIC_NAME => dead_letters::check_name(value).and_then(|()| def.config.check(value)),
        "streams.assignor.name" => {
            def.config.check(value).map_err(|reason| format!("'{value}' is not a registered task assignor. {reason}"))
        }
        "streams.rack.aware.assignment.tags"
            if value.contains(',') && value.split(',').any(|it| it.trim().is_empty()) =>
        {
            Err(format!("{name} must not have an empty element"))
        }
        _ => def.config.check(value),
    }
}

/// Validates all configs of a resource: individually, against the broker's limits, and against each other.
///
/// # Errors
/// Returns the error message for the client.
pub fn check(kind: ResourceKind, settings: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> Result<(), String> {
    for (name, value) in settings {
        check_one(kind, name, value)?;
        let def = find(kind, name).expect("a config has no definition although its name was validated");
        check_limits(def, value, broker)?;
    }
    if kind == ResourceKind::ClientMetrics {
        check_match(settings.get("match").map_or("", String::as_str))?;
    }
    for family in ["consumer", "share", "streams"] {
        let heartbeat = format!("{family}.heartbeat.interval.ms");
        let session = format!("{family}.session.timeout.ms");
        if kind == ResourceKind::Group
            && (settings.contains_key(&heartbeat) || settings.contains_key(&session))
            && number(&session, settings, broker) <= number(&heartbeat, settings, broker)
        {
            return Err(format!("{session} must be greater than {heartbeat}"));
        }
    }
    Ok(())
}

fn check_limits(def: &ResourceConfigDef, value: &str, broker: &BrokerValues<'_>) -> Result<(), String> {
    let Some([_, min, max]) = def.broker.filter(|[_, min, max]| !min.is_empty() || !max.is_empty()) else {
        return Ok(());
    };
    let value: i64 = value.trim().parse().expect("an integer config failed to parse although it was validated");
    let name = def.config.name;
    if broker.known_number(min).is_some_and(|limit| value < limit) {
        return Err(format!("{name} must be greater than or equal to {min}"));
    }
    if broker.known_number(max).is_some_and(|limit| value > limit) {
        return Err(format!("{name} must be less than or equal to {max}"));
    }
    Ok(())
}

/// Returns a config's effective value: the resource's override, else the broker's value, else the default.
pub fn resolve(def: &ResourceConfigDef, settings: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> String {
    let inherited = def.broker.and_then(|[name, ..]| broker.text(name)).or(def.config.default);
    settings.get(def.config.name).map(String::as_str).or(inherited).unwrap_or_default().to_owned()
}

/// Returns the effective value of an integer group config. As in Kafka, an override that was stored before the broker's
/// limits were narrowed is moved to the nearest limit.
///
/// # Panics
/// If `name` is not an integer group config.
pub fn number(name: &str, settings: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> i64 {
    let def = find(ResourceKind::Group, name)
        .expect("the requested group config is missing from the table of config definitions");
    let value: i64 = resolve(def, settings, broker)
        .trim()
        .parse()
        .expect("a stored config value failed to parse although it was validated");
    let Some([_, min, max]) = def.broker else { return value };
    value.max(broker.known_number(min).unwrap_or(value)).min(broker.known_number(max).unwrap_or(i64::MAX))
}

/// The value of the group config `share.auto.offset.reset`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShareOffsetReset {
    /// The end of the log.
    Latest,
    /// The log start offset.
    Earliest,
    /// The first record whose timestamp is at most this many milliseconds old.
    ByDuration(i64),
}

impl ShareOffsetReset {
    /// Returns the value that applies to `group`.
    pub fn of(image: &crate::MetadataImage, group: &str) -> ShareOffsetReset {
        let value = image.resource_config(ResourceKind::Group, group).and_then(|it| it.get("share.auto.offset.reset"));
        let value = value.map_or("latest", |value| value.trim());
        match value.strip_prefix("by_duration:").and_then(super::duration_ms) {
            Some(ms) => ShareOffsetReset::ByDuration(ms),
            None if value == "earliest" => ShareOffsetReset::Earliest,
            None => ShareOffsetReset::Latest,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_sorted_and_defaults_valid() {
        for kind in [ResourceKind::ClientMetrics, ResourceKind::Group] {
            let configs = kind.configs();
            assert!(configs.is_sorted_by(|a, b| a.config.name < b.config.name));
            for def in configs {
                let default = def.config.default.expect("every config has a default");
                def.config.check(default).unwrap_or_else(|reason| panic!("{reason}"));
            }
        }
    }

    #[test]
    fn stored_overrides_are_moved_within_broker_limits() {
        let name = "share.delivery.count.limit";
        for (stored, effective) in [("1", 2), ("7", 7), ("20", 10)] {
            assert_eq!(
                number(name, &[(name.to_owned(), stored.to_owned())].into(), &BrokerValues::default()),
                effective
            );
        }
    }

    #[test]
    fn group_configs_respect_broker_limits() {
        let broker = BrokerValues::default();
        let check = |settings: &[(&str, &str)]| {
            let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            check(ResourceKind::Group, &settings, &broker)
        };
        check(&[("consumer.session.timeout.ms", "50000")]).expect("a value within the limits is accepted");
        check(&[("consumer.session.timeout.ms", "1")]).expect_err("a value below the minimum is rejected");
        check(&[("consumer.heartbeat.interval.ms", "15001")]).expect_err("a value above the maximum is rejected");
        check(&[("consumer.pause.ms", "1")]).expect_err("an unknown config is rejected");
        for (value, valid) in [("latest", true), ("by_duration:PT1H", true), ("by_duration:1h", false), ("x", false)] {
            assert_eq!(check(&[("share.auto.offset.reset", value)]).is_ok(), valid, "{value}");
        }
    }
}
