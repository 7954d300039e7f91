//! The errors of the admin client.

use credentials::shell;
pub(crate) use credentials::spelling::did_you_mean;
use serde::{Serialize, Serializer};
use wire::protocol::{ApiError, ApiKey, ErrorCode};

pub(crate) type AdminResult<T> = Result<T, AdminError>;

const REFUSED_DELETION: &str = "The broker refuses to delete the records (POLICY_VIOLATION). If the rule \
                                topic.policy.protected.pattern matches the topic, only its retention deletes records";

/// The class of a failure. Each class corresponds to one HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum ErrorKind {
    /// No connection could be made, or it broke before the response.
    Unreachable,
    /// The broker or the controller quorum did not respond in time.
    Timeout,
    /// A leader, a coordinator or enough replicas are missing for now.
    Unavailable,
    /// The TLS handshake or the SASL login failed.
    Unauthenticated,
    /// An ACL is missing.
    Denied,
    NotFound,
    AlreadyExists,
    /// The request is valid, but not in the current state. For example, the group still has members.
    Conflict,
    Invalid,
    /// The broker is too old, is not Corelog, or has the feature disabled.
    Unsupported,
    /// The operation needs more memory than the client may use now.
    Overloaded,
    Other,
}

/// A failed operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[error("{message}")]
pub(crate) struct AdminError {
    pub kind: ErrorKind,
    /// The broker's error code, if the error comes from a response. Serialized as Kafka's name for it.
    #[serde(serialize_with = "code_name")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub code: Option<ErrorCode>,
    /// Whole sentences for the operator, with the remedy if one is known. Parts of it come from the cluster.
    pub message: String,
    /// True if a change was sent and its outcome is unknown.
    pub may_have_changed: bool,
    #[serde(skip)]
    pub(super) detail: Detail,
}

/// A fact that the message of an [`AdminError`] states, and that its code does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    None,
    /// A broker warns that the change may still take effect.
    UnknownOutcome,
    /// The message names the missing ACL.
    MissingAcl,
    /// A broker's read for a mirror has failed with OFFSET_OUT_OF_RANGE.
    OffsetOutOfRange,
}

impl Detail {
    /// Decodes a broker's message. The responses are frozen, and have no field for the detail. No other code may
    /// depend on the text of an error.
    fn from_response(code: ErrorCode, message: &str) -> Detail {
        if kind_of(code) == ErrorKind::Denied && message.starts_with(ApiError::PERMISSION_DENIED) {
            Detail::MissingAcl
        } else if code == ErrorCode::NetworkException && message.contains(ErrorCode::OffsetOutOfRange.name()) {
            Detail::OffsetOutOfRange
        } else if message.contains(ApiError::UNKNOWN_OUTCOME) {
            Detail::UnknownOutcome
        } else {
            Detail::None
        }
    }
}

fn code_name<S: Serializer>(code: &Option<ErrorCode>, serializer: S) -> Result<S::Ok, S::Error> {
    code.map(ErrorCode::name).serialize(serializer)
}

impl From<AdminError> for String {
    fn from(error: AdminError) -> String {
        error.message
    }
}

impl AdminError {
    /// Creates an error. A missing full stop is added to `message`.
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> AdminError {
        AdminError {
            kind,
            code: None,
            message: sentence(message.into()),
            may_have_changed: false,
            detail: Detail::None,
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> AdminError {
        AdminError::new(ErrorKind::Invalid, message)
    }

    /// Creates the error for a broker's error code. Without `message`, the code is described.
    pub(crate) fn from_code(code: ErrorCode, message: Option<&str>) -> AdminError {
        let message = message.filter(|message| !message.is_empty()).map_or_else(|| describe(code), str::to_owned);
        let detail = Detail::from_response(code, &message);
        AdminError { code: Some(code), detail, ..AdminError::new(kind_of(code), message) }
    }

    /// Appends a sentence, such as a remedy.
    pub(crate) fn and(self, text: impl AsRef<str>) -> AdminError {
        AdminError { message: sentence(format!("{} {}", self.message, text.as_ref())), ..self }
    }

    /// Puts `subject` and a colon before the message.
    pub(crate) fn about(self, subject: impl std::fmt::Display) -> AdminError {
        AdminError { message: format!("{subject}: {}", self.message), ..self }
    }

    /// Returns true if the same request may succeed soon, possibly on another broker.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.kind, ErrorKind::Unreachable | ErrorKind::Unavailable)
    }

    /// Returns true if a reader or writer of an existing topic should try again. A new leader may not know the topic
    /// yet, and a hung one may be replaced.
    pub(super) fn may_pass(&self) -> bool {
        self.is_transient() || matches!(self.kind, ErrorKind::Timeout | ErrorKind::NotFound)
    }

    /// Returns true if a broker's read for a mirror has failed because the log start has passed it.
    pub(crate) fn is_below_log_start(&self) -> bool {
        self.detail == Detail::OffsetOutOfRange
    }

    /// Marks the outcome of a change as unknown, and says so unless the broker's message does.
    pub(crate) fn with_unknown_outcome(self) -> AdminError {
        let is_stated = self.may_have_changed || self.detail == Detail::UnknownOutcome;
        let error =
            if is_stated { self } else { self.and("The change may have been made; check before you repeat it") };
        AdminError { may_have_changed: true, ..error }
    }

    /// Removes a broker's warning about an unknown outcome from the error of a request that changes nothing.
    pub(super) fn without_unknown_outcome(self) -> AdminError {
        if self.detail != Detail::UnknownOutcome {
            return self;
        }
        let message = self.message.replace(ApiError::UNKNOWN_OUTCOME, "").trim_end().to_owned();
        AdminError { message, detail: Detail::None, ..self }
    }

    /// Replaces the message of an authorization failure with one that names the missing ACL, unless it has one.
    pub(super) fn with_missing_acl(self, api: ApiKey, name: Option<&str>) -> AdminError {
        if self.detail == Detail::MissingAcl { self } else { self.replace_missing_acl(api, name) }
    }

    /// Like [`AdminError::with_missing_acl`], but also replaces a message that names another ACL.
    pub(super) fn replace_missing_acl(self, api: ApiKey, name: Option<&str>) -> AdminError {
        let (resource, flag) = match self.code {
            Some(ErrorCode::TopicAuthorizationFailed) => ("topic", "--topic"),
            Some(ErrorCode::GroupAuthorizationFailed) => ("group", "--group"),
            Some(ErrorCode::TransactionalIdAuthorizationFailed) => ("transactional id", "--transactional-id"),
            Some(ErrorCode::ClusterAuthorizationFailed) => ("cluster", "--cluster"),
            _ => return self,
        };
        let (resource, flag) = match name {
            _ if resource == "cluster" => ("the cluster".to_owned(), flag.to_owned()),
            Some(name) => (format!("the {resource} {name}"), shell::flag(flag, name)),
            None => (format!("the {resource}"), format!("{flag} NAME")),
        };
        let (operation, argument) = required_operation(api);
        let message = format!(
            "Permission denied: this needs {operation} on {resource}. An administrator can allow it with \
             `corelog acl set --user NAME --operation {argument} {flag}`."
        );
        AdminError { message, detail: Detail::MissingAcl, ..self }
    }
}

fn sentence(mut text: String) -> String {
    text.truncate(text.trim_end().len());
    if !text.ends_with(['.', '?']) {
        text.push('.');
    }
    text
}

/// Converts the error fields of a response.
pub(crate) fn check_error(code: i16, message: Option<&str>) -> AdminResult<()> {
    match ErrorCode::from_code(code) {
        Some(ErrorCode::None) => Ok(()),
        Some(code) => Err(AdminError::from_code(code, message)),
        None => Err(AdminError::new(
            ErrorKind::Other,
            message.map_or_else(|| format!("The broker returned the unknown error {code}"), str::to_owned),
        )),
    }
}

/// Converts the error fields of one topic, group or other resource in a response of `api`. An authorization failure
/// names the ACL that is missing on the resource `name`.
pub(crate) fn check_resource(api: ApiKey, name: &str, code: i16, message: Option<&str>) -> AdminResult<()> {
    // A DeleteRecords response has no message.
    let is_refused_deletion = api == ApiKey::DeleteRecords && code == ErrorCode::PolicyViolation.code();
    let message = message.or(is_refused_deletion.then_some(REFUSED_DELETION));
    check_error(code, message).map_err(|error| error.with_missing_acl(api, Some(name)))
}

/// Returns the ACL operation that `api` needs, by Kafka's name and as an argument of `corelog acl`.
fn required_operation(api: ApiKey) -> (&'static str, &'static str) {
    use ApiKey as A;
    match api {
        A::Produce => ("Write", "write"),
        A::InitProducerId => ("IdempotentWrite", "idempotent-write"),
        A::Fetch | A::OffsetCommit | A::ConsumerGroupHeartbeat | A::DescribeProducers | A::AlterShareGroupOffsets => {
            ("Read", "read")
        }
        A::CreateTopics => ("Create", "create"),
        A::DeleteTopics | A::DeleteRecords | A::DeleteGroups | A::OffsetDelete => ("Delete", "delete"),
        A::DescribeConfigs | A::DescribeClientQuotas | A::ListConfigResources => {
            ("DescribeConfigs", "describe-configs")
        }
        A::IncrementalAlterConfigs | A::AlterClientQuotas => ("AlterConfigs", "alter-configs"),
        A::Metadata | A::ListOffsets | A::FindCoordinator | A::OffsetFetch => ("Describe", "describe"),
        _ if api.name().contains("Describe") || api.name().starts_with("List") => ("Describe", "describe"),
        _ => ("Alter", "alter"),
    }
}

fn kind_of(code: ErrorCode) -> ErrorKind {
    use ErrorCode as E;
    match code {
        E::RequestTimedOut => ErrorKind::Timeout,
        E::SaslAuthenticationFailed | E::UnsupportedSaslMechanism | E::IllegalSaslState => ErrorKind::Unauthenticated,
        E::TopicAuthorizationFailed
        | E::GroupAuthorizationFailed
        | E::ClusterAuthorizationFailed
        | E::TransactionalIdAuthorizationFailed
        | E::DelegationTokenAuthorizationFailed => ErrorKind::Denied,
        E::UnknownTopicOrPartition
        | E::UnknownTopicId
        | E::GroupIdNotFound
        | E::TransactionalIdNotFound
        | E::ResourceNotFound
        | E::LogDirNotFound
        | E::BrokerIdNotRegistered
        | E::ControllerIdNotRegistered
        | E::VoterNotFound => ErrorKind::NotFound,
        E::TopicAlreadyExists | E::DuplicateVoter => ErrorKind::AlreadyExists,
        E::NonEmptyGroup
        | E::GroupSubscribedToTopic
        | E::UnknownMemberId
        | E::RebalanceInProgress
        | E::ReassignmentInProgress
        | E::NoReassignmentInProgress
        | E::ElectionNotNeeded
        | E::InvalidProducerEpoch
        | E::OutOfOrderSequenceNumber
        | E::ProducerFenced => ErrorKind::Conflict,
        E::UnsupportedVersion | E::SecurityDisabled | E::TopicDeletionDisabled => ErrorKind::Unsupported,
        E::OffsetOutOfRange
        | E::CorruptMessage
        | E::MessageTooLarge
        | E::RecordListTooLarge
        | E::PolicyViolation
        | E::DuplicateResource
        | E::UnacceptableCredential => ErrorKind::Invalid,
        _ if code.retriable() => ErrorKind::Unavailable,
        _ if code.name().starts_with("INVALID_") => ErrorKind::Invalid,
        _ => ErrorKind::Other,
    }
}

fn describe(code: ErrorCode) -> String {
    use ErrorCode as E;
    let text = match code {
        E::RequestTimedOut => "The request timed out in the cluster; run `corelog cluster status`",
        E::LeaderNotAvailable => "The partition has no leader; run `corelog cluster status`",
        E::NotLeaderOrFollower => "The partition's leader is changing; try again",
        E::NotEnoughReplicas | E::NotEnoughReplicasAfterAppend => {
            "Fewer replicas than min.insync.replicas are in sync; run `corelog cluster status`"
        }
        E::CoordinatorNotAvailable | E::NotCoordinator | E::CoordinatorLoadInProgress => {
            "The coordinator is not available; run `corelog cluster status`"
        }
        E::UnknownTopicOrPartition | E::UnknownTopicId => "The topic or partition does not exist",
        E::OffsetOutOfRange => "The offset is outside the partition's log",
        E::KafkaStorageError => "The broker's disk is full or has failed",
        E::MessageTooLarge => "The record batch is larger than the topic's max.message.bytes",
        E::UnsupportedSaslMechanism => "The listener does not offer this sasl.mechanism; check --command-config",
        E::IllegalSaslState => "The listener does not use SASL; check security.protocol in --command-config",
        _ => "The broker returned an error",
    };
    format!("{text} ({})", code.name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_names_the_missing_acl_once() {
        let error = check_resource(ApiKey::DeleteTopics, "orders", 29, Some("Authorization failed.")).unwrap_err();
        let error = error.with_missing_acl(ApiKey::Metadata, None);
        assert_eq!(error.kind, ErrorKind::Denied);
        assert!(error.message.contains("needs Delete on the topic orders"), "{error}");
    }

    #[test]
    fn a_name_in_the_message_is_not_taken_for_a_detail() {
        let timeout = AdminError::from_code(ErrorCode::RequestTimedOut, None).about(ApiError::UNKNOWN_OUTCOME);
        assert!(timeout.with_unknown_outcome().message.ends_with("check before you repeat it."));
        let denial =
            AdminError::from_code(ErrorCode::GroupAuthorizationFailed, None).about(ApiError::PERMISSION_DENIED);
        assert!(denial.with_missing_acl(ApiKey::DeleteGroups, None).message.contains("needs Delete on the group"));
    }

    #[test]
    fn only_a_failed_read_for_a_mirror_is_below_the_log_start() {
        let message = Some("The source does not serve the partition: OFFSET_OUT_OF_RANGE.");
        assert!(AdminError::from_code(ErrorCode::NetworkException, message).is_below_log_start());
        assert!(!AdminError::from_code(ErrorCode::InvalidRequest, message).is_below_log_start());
        assert!(!AdminError::from_code(ErrorCode::NetworkException, None).is_below_log_start());
    }

    #[test]
    fn the_warning_of_a_broker_is_shown_once_and_only_for_a_change() {
        let message = format!("No controller responded. {}", ApiError::UNKNOWN_OUTCOME);
        let error = AdminError::from_code(ErrorCode::RequestTimedOut, Some(&message));
        assert_eq!(error.clone().with_unknown_outcome().message, message);
        assert_eq!(error.without_unknown_outcome().message, "No controller responded.");
    }
}
