//! The causes for which a run fails, and their remedies.

use std::{fmt, io};

use anyhow::Error;
use engine_client::error::code_of;
use serde::{Deserialize, Serialize};
use wire::protocol::ErrorCode;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cause {
    /// Only the statistics of a broker tell this apart from [`Cause::StorageError`].
    FullDisk,
    StorageError,
    Unreachable,
    NoResponse,
    NoLeader,
    TooFewReplicas,
    TooLarge,
    Denied,
    /// Only throttle times tell this apart from [`Cause::NoResponse`].
    Quota,
    /// Any other error code of a broker.
    Rejected,
    DeletedRecords,
    WrongRecords,
    TooFewRecords,
    NothingMeasured,
    LateStart,
    Interrupted,
    /// Another process of a split sweep has failed or was interrupted.
    OtherProcess,
    #[serde(other)]
    Other,
}

impl Cause {
    pub(crate) fn of(error: &Error) -> Cause {
        use ErrorCode as E;
        if let Some(failure) = error.downcast_ref::<Failure>() {
            return failure.cause;
        }
        match code_of(error) {
            Some(E::KafkaStorageError) => Cause::StorageError,
            Some(E::RequestTimedOut) => Cause::NoResponse,
            Some(E::NotLeaderOrFollower | E::LeaderNotAvailable) => Cause::NoLeader,
            Some(E::NotEnoughReplicas | E::NotEnoughReplicasAfterAppend) => Cause::TooFewReplicas,
            Some(E::MessageTooLarge | E::RecordListTooLarge) => Cause::TooLarge,
            Some(E::OffsetOutOfRange) => Cause::DeletedRecords,
            Some(
                E::TopicAuthorizationFailed
                | E::GroupAuthorizationFailed
                | E::ClusterAuthorizationFailed
                | E::TransactionalIdAuthorizationFailed,
            ) => Cause::Denied,
            Some(_) => Cause::Rejected,
            None if error.is::<io::Error>() => Cause::Unreachable,
            None => Cause::Other,
        }
    }

    /// Returns a failure with this cause.
    pub(crate) fn with(self, message: impl Into<String>) -> Failure {
        Failure { cause: self, message: message.into() }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Cause::FullDisk => "a full disk",
            Cause::StorageError => "a full or failed disk",
            Cause::Unreachable => "a stopped or unreachable broker",
            Cause::NoResponse => "a broker that did not respond in time",
            Cause::NoLeader => "a partition without a leader",
            Cause::TooFewReplicas => "too few in-sync replicas",
            Cause::TooLarge => "a batch above the topic's size limit",
            Cause::Denied => "a missing permission",
            Cause::Quota => "a client quota",
            Cause::Rejected => "a rejected request",
            Cause::DeletedRecords => "records deleted before they were read",
            Cause::WrongRecords => "missing, duplicated, reordered or corrupt records",
            Cause::TooFewRecords => "fewer records than --records",
            Cause::NothingMeasured => "no record after the warm-up",
            Cause::LateStart => "a missed start time",
            Cause::Interrupted => "an interruption",
            Cause::OtherProcess => "another process of the sweep",
            Cause::Other => "an unexpected response",
        }
    }

    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Cause::FullDisk => "Free some space, or write less with --max-bytes, or with --records for `produce`.",
            Cause::StorageError => "Check the broker's log and its free disk space.",
            Cause::Unreachable => "Check that the broker is running, and read the end of its log.",
            Cause::NoResponse => "Check the brokers' logs, disks and network, or raise --timeout.",
            Cause::NoLeader => "Check that the brokers and a majority of the controllers are running.",
            Cause::TooFewReplicas => "Check that all brokers are running, or lower the topic's min.insync.replicas.",
            Cause::TooLarge => "Send smaller records or batches, or raise max.message.bytes with --topic-config.",
            Cause::Denied => "Grant this user the ACLs for the run's topics, groups and transactional ids.",
            Cause::Quota => {
                "Raise the quota (see `corelog quota list`), lower --rate, or raise --duration and --timeout."
            }
            Cause::Rejected => "Look up the error code, and check the topic's configs and the broker's log.",
            Cause::DeletedRecords => "Raise the topic's retention or the broker's --max-disk, or add consumers.",
            Cause::WrongRecords => {
                "Unless compaction, retention or another producer explains this, it is a fault of the cluster. Keep \
                 the brokers' logs, and repeat a `run` with --keep-topics."
            }
            Cause::TooFewRecords => "Check that the topic has that many after --from, or raise --duration.",
            Cause::NothingMeasured => "Raise --duration or --rate, or shorten --warmup.",
            Cause::LateStart => "Choose a later --start-at.",
            Cause::Interrupted => "Let the run finish. If it does not, check the brokers' logs.",
            Cause::OtherProcess => "Read the output of the other processes, and start all of them again.",
            Cause::Other => "Read the broker's log.",
        }
    }
}

/// An error with a known cause.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) cause: Cause,
    pub(crate) message: String,
}

impl Failure {
    /// Describes `error` after `subject`, which names the client or the broker.
    pub(crate) fn of(subject: impl fmt::Display, error: &Error) -> Failure {
        Cause::of(error).with(format!("{subject}: {error:#}"))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}
