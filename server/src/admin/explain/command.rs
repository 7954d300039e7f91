//! The subjects of explanations, and the commands that findings recommend.

use std::fmt;

use credentials::shell;
use serde::{Serialize, Serializer};

use crate::admin::metadata::TopicPartition;

/// The thing to explain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", tag = "kind", content = "id")]
pub(crate) enum Subject {
    Cluster,
    Node(i32),
    Topic(String),
    Partition(TopicPartition),
    Group(String),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Cluster => write!(f, "the cluster"),
            Subject::Node(id) => write!(f, "node {id}"),
            Subject::Topic(name) => write!(f, "topic {name}"),
            Subject::Partition(id) => write!(f, "partition {id}"),
            Subject::Group(name) => write!(f, "group {name}"),
        }
    }
}

/// A `corelog` command. It is serialized as its command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Command {
    Explain(Subject),
    Status,
    WaitUntilHealthy,
    WaitUntilOkToStop(Vec<i32>),
    Decommission(i32),
    Drain(i32),
    LeaveIsr(i32),
    Undrain(i32),
    ReplaceDisk(i32),
    AddController(i32),
    Rebalance,
    WaitForMoves,
    CancelMoves,
    /// Elects the preferred leader of one partition, or of all.
    ElectPreferred(Option<TopicPartition>),
    ElectUnclean(TopicPartition),
    ListTopics,
    ListQuotas,
    SetReplicas(String, usize),
    SetPartitions(String, usize),
    SetMinIsr(String, usize),
    SetRelaxed(String),
    /// Removes the topic's lists of throttled replicas.
    RemoveThrottle(String),
    SetOperationThrottle(u64, u64),
    ReadRecord(TopicPartition, i64),
    DescribeGroup(String),
    DeleteGroup(String),
    DeleteGroupOffsets(String, String),
    /// Moves a group's offset in one partition to a position such as `earliest` or `+1`.
    Seek(String, TopicPartition, String),
    AbortTransaction(String),
    AbortProducer(TopicPartition, i64),
    FindHanging(String),
    RemoteStatus,
    AdoptAll,
    MirrorStatus(String),
    ResumeMirror(String),
    /// Promotes one topic of a mirror, or all.
    Promote(String, Option<String>),
    CancelPromotion(String),
    /// Makes one topic of a mirror writable without its source.
    FailOver(String, String),
    /// Deletes one topic of a mirror, so that it is copied again.
    Resync(String, String),
    UnsetReadOnly(String),
}

impl Command {
    /// Returns the arguments after `corelog`. `extra` are further flags, such as those that select the cluster.
    pub(crate) fn arguments(&self, extra: &[(&'static str, String)]) -> Vec<String> {
        let (path, operands, flags) = self.parts();
        // A name may begin with a hyphen.
        let flags = flags.iter().chain(extra).flat_map(|(flag, value)| match value.as_str() {
            "" => vec![(*flag).to_owned()],
            _ if value.starts_with('-') => vec![format!("{flag}={value}")],
            _ => vec![(*flag).to_owned(), value.clone()],
        });
        let path = path.split(' ').map(str::to_owned);
        match operands.iter().any(|operand| operand.starts_with('-')) {
            true => path.chain(flags).chain(["--".to_owned()]).chain(operands).collect(),
            false => path.chain(operands).chain(flags).collect(),
        }
    }

    /// Returns the command line for a POSIX shell. Names come from the cluster, so they are quoted where needed.
    pub(crate) fn line(&self, extra: &[(&'static str, String)]) -> String {
        let quoted = self.arguments(extra).into_iter().map(|word| format!(" {}", shell::quote(&word)));
        format!("corelog{}", String::from_iter(quoted))
    }

    /// Returns the subcommand, its positional arguments and its flags. A flag without a value has an empty one.
    fn parts(&self) -> (&'static str, Vec<String>, Vec<(&'static str, String)>) {
        macro_rules! parts {
            ($path:literal $(, $operand:expr)* $(; $($flag:literal = $value:expr),*)?) => {
                ($path, vec![$($operand.to_string()),*], vec![$($(($flag, $value.to_string())),*)?])
            };
        }
        match self {
            Command::Explain(Subject::Cluster) => parts!("explain"),
            Command::Explain(Subject::Node(id)) => parts!("explain node", id),
            Command::Explain(Subject::Topic(name)) => parts!("explain topic", name),
            Command::Explain(Subject::Partition(id)) => parts!("explain partition", id),
            Command::Explain(Subject::Group(name)) => parts!("explain group", name),
            Command::Status => parts!("cluster status"),
            Command::WaitUntilHealthy => parts!("cluster health"; "--wait" = "10m"),
            Command::WaitUntilOkToStop(ids) => {
                ("node ok-to-stop", ids.iter().map(i32::to_string).collect(), vec![("--wait", "10m".to_owned())])
            }
            Command::Decommission(id) => parts!("node decommission", id),
            Command::Drain(id) => parts!("node drain", id),
            Command::LeaveIsr(id) => parts!("node drain", id; "--leave-isr" = ""),
            Command::Undrain(id) => parts!("node undrain", id),
            Command::ReplaceDisk(id) => parts!("cluster replace-disk", id),
            Command::AddController(id) => parts!("cluster add-controller", id),
            Command::Rebalance => parts!("cluster rebalance"),
            Command::WaitForMoves => parts!("cluster moves"; "--wait" = ""),
            Command::CancelMoves => parts!("cluster moves"; "--cancel" = ""),
            Command::ElectPreferred(None) => parts!("cluster elect"),
            Command::ElectPreferred(Some(id)) => parts!("cluster elect", id),
            Command::ElectUnclean(id) => parts!("cluster elect", id; "--unclean" = ""),
            Command::ListTopics => parts!("topic list"),
            Command::ListQuotas => parts!("quota list"),
            Command::SetReplicas(topic, replicas) => parts!("topic alter", topic; "--replicas" = replicas),
            Command::SetPartitions(topic, partitions) => parts!("topic alter", topic; "--partitions" = partitions),
            Command::SetMinIsr(topic, min) => {
                parts!("topic alter", topic; "--config" = format!("min.insync.replicas={min}"))
            }
            Command::SetRelaxed(topic) => parts!("topic alter", topic; "--config" = "durability=relaxed"),
            Command::RemoveThrottle(topic) => parts!("topic alter", topic;
                "--unset" = "leader.replication.throttled.replicas",
                "--unset" = "follower.replication.throttled.replicas"),
            Command::SetOperationThrottle(id, rate) => {
                parts!("cluster moves", id; "--throttle" = format!("{}MiB/s", rate.div_ceil(1 << 20)))
            }
            Command::ReadRecord(id, offset) => {
                parts!("topic consume", id.topic; "--partition" = id.partition, "--from" = offset, "--max-records" = 1)
            }
            Command::DescribeGroup(group) => parts!("group describe", group),
            Command::DeleteGroup(group) => parts!("group delete", group),
            Command::DeleteGroupOffsets(group, topic) => parts!("group delete", group; "--topic" = topic),
            Command::Seek(group, id, to) => {
                parts!("group seek", group; "--topic" = format!("{}:{}", id.topic, id.partition), "--to" = to)
            }
            Command::AbortTransaction(id) => parts!("txn abort", id),
            Command::AbortProducer(id, producer) => parts!("txn abort"; "--partition" = id, "--producer-id" = producer),
            Command::RemoteStatus => parts!("remote status"),
            Command::AdoptAll => parts!("remote adopt"; "--all" = ""),
            Command::FindHanging(topic) => parts!("txn list"; "--hanging" = "", "--topic" = topic),
            Command::MirrorStatus(mirror) => parts!("mirror status", mirror),
            Command::ResumeMirror(mirror) => parts!("mirror alter", mirror; "--resume" = ""),
            Command::Promote(mirror, None) => parts!("mirror promote", mirror),
            Command::Promote(mirror, Some(topic)) => parts!("mirror promote", mirror; "--topics" = pattern_of(topic)),
            Command::CancelPromotion(mirror) => parts!("mirror promote", mirror; "--cancel" = ""),
            Command::FailOver(mirror, topic) => parts!("mirror failover", mirror; "--topics" = pattern_of(topic)),
            Command::Resync(mirror, topic) => parts!("mirror resync", mirror; "--topics" = pattern_of(topic)),
            Command::UnsetReadOnly(topic) => parts!("topic alter", topic; "--unset" = "read.only"),
        }
    }
}

/// Returns the regular expression that matches only `topic`. The dot is the only special character in a topic's name.
fn pattern_of(topic: &str) -> String {
    topic.replace('.', "\\.")
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.line(&[]))
    }
}
