//! The results of a diagnosis. Their sentences contain names from the cluster, which are untrusted.

use std::collections::BTreeMap;

use serde::Serialize;
use units::count;

use super::command::{Command, Subject};
use super::words::join;
use crate::admin::metadata::TopicPartition;

/// The most findings in an explanation, and the most partitions that one finding lists.
const MAX_LISTED: usize = 100;

/// How bad a finding is, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum Severity {
    /// Requests of clients fail or wait now.
    Critical,
    /// Redundancy is reduced, or consumers make too little progress.
    Warning,
    /// Nothing is broken. A notice does not make its subject unhealthy.
    Notice,
}

/// The stable code of a finding. `server/docs/troubleshooting.md` describes each one.
///
/// The order is that of the output: by severity, and causes before their effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cause {
    NoQuorum,
    DiskFailed,
    DiskFull,
    DirectoryFull,
    DirectoryOffline,
    CoreStalled,
    SigningKeysMissing,
    CertificateExpired,
    GroupsNeedUpgrade,
    OnlyReplicaDown,
    LastInSyncReplicaDown,
    AllReplicasDown,
    ReplicaAwaited,
    NoLeader,
    LeaderDown,
    LeaderCannotWrite,
    PartitionFrozen,
    BelowMinIsr,
    IsrCannotShrink,
    HangingTransaction,
    CoordinatorUnavailable,
    GroupBlockedByPartition,
    WouldLoseQuorum,
    WouldGoOffline,
    WouldFallBelowMinIsr,

    UnknownNode,
    NodeDown,
    NodeFenced,
    NodeUnreachable,
    NodeSlow,
    NodeLeftIsr,
    VoteLost,
    AuthorizerMissing,
    GroupsClaimDiffers,
    CertificateExpiring,
    CorruptRecords,
    UploadsStalled,
    DeadLettersStalled,
    TooManyProducers,
    ConsumersStarved,
    NodeCatchingUp,
    UnderReplicated,
    ReplicaCatchingUp,
    MoveStuck,
    LongTransaction,
    GroupBlockedByTransaction,
    OffsetsDeleted,
    TopologyNotReady,
    RebalanceStuck,
    MemberStuck,
    PartitionStuck,
    NoMembers,
    GroupThrottled,
    LagRising,
    MirrorStopped,
    MirrorFailing,

    DiskNearlyFull,
    DiskAtIopsLimit,
    DiskWritesTwice,
    NodeDecommissioning,
    NodeDecommissioned,
    NodeDrained,
    HandoverWaiting,
    MoveThrottled,
    Moving,
    TooFewReplicas,
    NodeEmpty,
    Skewed,
    NotPreferredLeader,
    OpenTransaction,
    NoRecentCommit,
    Rebalancing,
    LagSteady,
    LagFalling,
    UnassignedPartitions,
    IdleMembers,
    MirrorPaused,
    PromotionWaiting,
    MirroredTopic,
    ReadOnlyTopic,
}

impl Cause {
    /// Returns true for a problem of an application, which does not make the cluster itself unhealthy.
    pub(super) fn is_of_clients(self) -> bool {
        self == Cause::HangingTransaction || (Cause::LongTransaction..=Cause::LagRising).contains(&self)
    }

    /// Returns true for a problem of a mirror, which does not make the cluster itself unhealthy either.
    pub(super) fn is_of_mirrors(self) -> bool {
        matches!(self, Cause::MirrorStopped | Cause::MirrorFailing)
    }

    fn severity(self) -> Severity {
        match self {
            _ if self < Cause::UnknownNode => Severity::Critical,
            _ if self < Cause::DiskNearlyFull => Severity::Warning,
            _ => Severity::Notice,
        }
    }
}

/// Something that an operator can do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Step {
    /// An imperative clause in lower case, without a full stop.
    pub action: String,
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub command: Option<Command>,
}

/// One problem, with its reasons and remedies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Finding {
    pub cause: Cause,
    pub severity: Severity,
    /// One sentence on what is wrong.
    pub summary: String,
    /// Sentences on why.
    pub details: Vec<String>,
    /// The recommended step, followed by alternatives.
    pub next: Vec<Step>,
    /// The first partitions with this problem. The sentences describe the first one.
    pub partitions: Vec<TopicPartition>,
    /// The number of partitions with this problem. 0 for a finding about a node or group.
    pub partition_count: usize,
    /// The nodes or the producer at fault. Findings with the same cause and the same culprits are merged.
    #[serde(skip)]
    pub(super) culprits: Vec<i64>,
}

impl Finding {
    pub(super) fn new(cause: Cause, summary: String) -> Finding {
        let (details, next, partitions, culprits) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        Finding { cause, severity: cause.severity(), summary, details, next, partitions, partition_count: 0, culprits }
    }

    /// Marks the finding as one about the partition `id`, caused by the nodes `culprits`.
    pub(super) fn of(self, id: &TopicPartition, culprits: &[i32]) -> Finding {
        let mut culprits: Vec<i64> = culprits.iter().map(|id| i64::from(*id)).collect();
        culprits.sort_unstable();
        Finding { partitions: vec![id.clone()], partition_count: 1, culprits, ..self }
    }

    pub(super) fn detail(self, sentence: impl Into<String>) -> Finding {
        self.details([sentence.into()])
    }

    pub(super) fn details(mut self, sentences: impl IntoIterator<Item = String>) -> Finding {
        self.details.extend(sentences);
        self
    }

    pub(super) fn step(mut self, action: impl Into<String>, command: impl Into<Option<Command>>) -> Finding {
        self.next.push(Step { action: action.into(), command: command.into() });
        self
    }

    /// Merges findings about partitions, so that one fault gives one finding however many partitions it affects.
    pub(super) fn merge(findings: impl IntoIterator<Item = Finding>) -> Vec<Finding> {
        let mut merged = BTreeMap::<_, Finding>::new();
        for finding in findings {
            let key = (finding.cause, finding.culprits.clone());
            match merged.get_mut(&key) {
                Some(first) => first.partitions.extend(finding.partitions),
                None => drop(merged.insert(key, finding)),
            }
        }
        let finish = |mut finding: Finding| {
            finding.partition_count = finding.partitions.len();
            if let [_, others @ ..] = &finding.partitions[..]
                && !others.is_empty()
            {
                let sentence =
                    format!("The same applies to {}: {}.", count(others.len(), "other partition"), join(others));
                finding.details.push(sentence);
                for step in &mut finding.next {
                    if let Some(Command::ElectPreferred(partition)) = &mut step.command {
                        *partition = None;
                    }
                }
            }
            finding.partitions.truncate(MAX_LISTED);
            finding
        };
        merged.into_values().map(finish).collect()
    }
}

/// All findings about one subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Explanation {
    pub subject: Subject,
    /// True if all findings are notices.
    pub healthy: bool,
    /// One sentence on the state of the subject.
    pub summary: String,
    /// Worst first.
    pub findings: Vec<Finding>,
    /// The number of further findings.
    pub omitted_findings: usize,
    /// One sentence for each kind of fact that could not be read, with the reason.
    pub unknown: Vec<String>,
}

impl Explanation {
    /// Returns one sentence for each finding that is worse than a notice.
    pub(crate) fn problems(&self) -> Vec<String> {
        let sentence = |it: &Finding| match it.partition_count {
            0 | 1 => it.summary.clone(),
            all => format!("{} The same applies to {}.", it.summary, count(all - 1, "other partition")),
        };
        self.findings.iter().filter(|it| it.severity != Severity::Notice).map(sentence).collect()
    }

    /// `summarize` receives the number of findings that are worse than a notice.
    pub(super) fn new(
        subject: Subject,
        mut findings: Vec<Finding>,
        unknown: &[String],
        summarize: impl FnOnce(usize) -> String,
    ) -> Explanation {
        findings.sort_by_key(|it| (it.cause, std::cmp::Reverse(it.partition_count)));
        let problems = findings.iter().filter(|it| it.severity != Severity::Notice).count();
        let omitted_findings = findings.len().saturating_sub(MAX_LISTED);
        findings.truncate(MAX_LISTED);
        let (healthy, summary, unknown) = (problems == 0, summarize(problems), unknown.to_vec());
        Explanation { subject, healthy, summary, findings, omitted_findings, unknown }
    }
}
