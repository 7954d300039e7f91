//! Group coordinator settings. Each field corresponds to a Kafka broker config.

use engine_runtime::limits::MAX_GROUP_MEMBERS;

use super::assignor::Assignor;

/// The settings of the group coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupConfig {
    /// How long a new classic group waits for more members (`group.initial.rebalance.delay.ms`).
    pub initial_rebalance_delay_ms: u64,
    /// Shortest session timeout that a classic member may request (`group.min.session.timeout.ms`).
    pub min_session_timeout_ms: i32,
    /// Longest session timeout that a classic member may request (`group.max.session.timeout.ms`).
    pub max_session_timeout_ms: i32,
    /// Maximum number of members in a classic group (`group.max.size`).
    pub max_size: usize,
    /// Maximum length of a committed offset's metadata (`offset.metadata.max.bytes`).
    pub max_metadata_len: usize,
    /// How long committed offsets are retained, in milliseconds (`offsets.retention.minutes`).
    pub retention_ms: i64,
    /// Interval between checks for expired offsets (`offsets.retention.check.interval.ms`).
    pub retention_check_interval_ms: u64,
    /// Settings for consumer groups (KIP-848).
    pub consumer: ConsumerConfig,
    /// Settings for share groups (KIP-932).
    pub share: MembershipConfig,
    /// Settings for streams groups (KIP-1071).
    pub streams: StreamsConfig,
}

/// The settings that consumer groups, share groups and streams groups each have. `TYPE` is the type of the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MembershipConfig {
    /// How long a member may go without a heartbeat (`group.TYPE.session.timeout.ms`).
    pub session_timeout_ms: u64,
    /// The heartbeat interval given to members (`group.TYPE.heartbeat.interval.ms`).
    pub heartbeat_interval_ms: i32,
    /// Maximum number of members (`group.TYPE.max.size`).
    pub max_size: usize,
}

/// The settings for streams groups (KIP-1071). A group config can override each of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamsConfig {
    /// The timeouts and the maximum size.
    pub membership: MembershipConfig,
    /// The number of standby tasks for each task with state (`group.streams.num.standby.replicas`).
    pub standby_replicas: usize,
    /// How long an empty group waits for more members (`group.streams.initial.rebalance.delay.ms`).
    pub initial_rebalance_delay_ms: u64,
    /// The client tags in which the holders of a task should differ, separated by commas
    /// (`group.streams.rack.aware.assignment.tags`).
    pub rack_aware_tags: String,
    /// How often members report the offsets of their state (`group.streams.task.offset.interval.ms`).
    pub task_offset_interval_ms: i32,
    /// The acceptable lag in heartbeat responses (`group.streams.acceptable.recovery.lag`), in records.
    pub acceptable_recovery_lag: i64,
}

/// The settings for consumer groups (KIP-848).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerConfig {
    /// The timeouts and the maximum size.
    pub membership: MembershipConfig,
    /// The enabled assignors (`group.consumer.assignors`). The first is the default.
    pub assignors: Vec<Assignor>,
    /// How often each subscription regex is matched against the topic names again
    /// (`group.consumer.regex.refresh.interval.ms`).
    pub regex_refresh_ms: u64,
    /// Whether a classic group may be upgraded to a consumer group (`group.consumer.migration.policy`).
    pub may_upgrade: bool,
    /// Whether a consumer group may be downgraded to a classic group (`group.consumer.migration.policy`).
    pub may_downgrade: bool,
}

impl GroupConfig {
    /// Builds the settings from `number` and `text`, which look up a broker config by its Kafka name.
    pub fn new(number: impl Fn(&'static str) -> i64, text: impl Fn(&'static str) -> String) -> GroupConfig {
        let int = |name| i32::try_from(number(name)).unwrap_or(i32::MAX);
        let positive = |name| u64::try_from(number(name)).unwrap_or(0);
        let max_size = |name| usize::try_from(number(name)).unwrap_or(0).min(MAX_GROUP_MEMBERS);
        let assignors = text("group.consumer.assignors");
        let policy = text("group.consumer.migration.policy").to_ascii_lowercase();
        let allows = |direction: &str| policy == "bidirectional" || policy == direction;
        let membership = |[session, heartbeat, size]: [&'static str; 3]| MembershipConfig {
            session_timeout_ms: positive(session),
            heartbeat_interval_ms: int(heartbeat),
            max_size: max_size(size),
        };
        let consumer = ConsumerConfig {
            membership: membership([
                "group.consumer.session.timeout.ms",
                "group.consumer.heartbeat.interval.ms",
                "group.consumer.max.size",
            ]),
            assignors: assignors.split(',').filter_map(|name| Assignor::from_name(name.trim())).collect(),
            regex_refresh_ms: positive("group.consumer.regex.refresh.interval.ms"),
            may_upgrade: allows("upgrade"),
            may_downgrade: allows("downgrade"),
        };
        GroupConfig {
            initial_rebalance_delay_ms: positive("group.initial.rebalance.delay.ms"),
            min_session_timeout_ms: int("group.min.session.timeout.ms"),
            max_session_timeout_ms: int("group.max.session.timeout.ms"),
            max_size: max_size("group.max.size"),
            max_metadata_len: usize::try_from(number("offset.metadata.max.bytes")).unwrap_or(0),
            retention_ms: number("offsets.retention.minutes").saturating_mul(60_000),
            retention_check_interval_ms: positive("offsets.retention.check.interval.ms").max(1),
            consumer,
            share: membership([
                "group.share.session.timeout.ms",
                "group.share.heartbeat.interval.ms",
                "group.share.max.size",
            ]),
            streams: StreamsConfig {
                membership: membership([
                    "group.streams.session.timeout.ms",
                    "group.streams.heartbeat.interval.ms",
                    "group.streams.max.size",
                ]),
                standby_replicas: positive("group.streams.num.standby.replicas") as usize,
                initial_rebalance_delay_ms: positive("group.streams.initial.rebalance.delay.ms"),
                rack_aware_tags: text("group.streams.rack.aware.assignment.tags"),
                task_offset_interval_ms: int("group.streams.task.offset.interval.ms"),
                acceptable_recovery_lag: number("group.streams.acceptable.recovery.lag"),
            },
        }
    }
}

impl Default for GroupConfig {
    /// Kafka's defaults.
    fn default() -> GroupConfig {
        let membership =
            MembershipConfig { session_timeout_ms: 45_000, heartbeat_interval_ms: 5000, max_size: i32::MAX as usize };
        GroupConfig {
            initial_rebalance_delay_ms: 3000,
            min_session_timeout_ms: 6000,
            max_session_timeout_ms: 1_800_000,
            max_size: i32::MAX as usize,
            max_metadata_len: 4096,
            retention_ms: 7 * 24 * 3_600_000,
            retention_check_interval_ms: 600_000,
            consumer: ConsumerConfig {
                membership,
                assignors: vec![Assignor::Uniform, Assignor::Range],
                regex_refresh_ms: 600_000,
                may_upgrade: true,
                may_downgrade: true,
            },
            share: MembershipConfig { max_size: 200, ..membership },
            streams: StreamsConfig {
                membership,
                standby_replicas: 0,
                initial_rebalance_delay_ms: 3000,
                rack_aware_tags: String::new(),
                task_offset_interval_ms: 60_000,
                acceptable_recovery_lag: 10_000,
            },
        }
    }
}
