//! Translates an error into one that the clients of a request's API and version understand.
//!
//! A client treats a code that is newer than itself as a fatal, unknown error. Handlers report the precise error, and
//! [`Encoder::respond_to`](super::Encoder::respond_to) applies this table to every error code of a response.

use super::{ApiKey, ErrorCode};

impl ErrorCode {
    /// Returns the error that stands for this one in a response to `version` of `api`.
    #[must_use]
    pub fn for_version(self, api: ApiKey, version: i16) -> ErrorCode {
        use ApiKey as A;
        use ErrorCode as E;
        match (self, api, version) {
            // The client refreshes its metadata and tries again.
            (E::KafkaStorageError, A::Produce, ..4) | (E::KafkaStorageError, A::Fetch, ..6) => E::NotLeaderOrFollower,
            (E::OffsetNotAvailable, A::ListOffsets, ..5) => E::LeaderNotAvailable,
            // In Kafka, only a follower sends this error, and consumers fetch from followers since version 11.
            (E::OffsetNotAvailable, A::Fetch, ..11) => E::NotLeaderOrFollower,

            // KIP-588. Only the transaction coordinator's own APIs have the newer error.
            (E::ProducerFenced, A::InitProducerId, ..4)
            | (E::ProducerFenced, A::AddPartitionsToTxn | A::AddOffsetsToTxn | A::EndTxn, ..2)
            | (E::ProducerFenced, A::Produce | A::TxnOffsetCommit, _) => E::InvalidProducerEpoch,

            // KIP-890: the errors of the check that a partition belongs to the transaction.
            (E::TransactionAbortable, A::Produce, ..11) | (E::TransactionAbortable, A::TxnOffsetCommit, ..4) => {
                E::InvalidTxnState
            }
            // Every producer retries this error, and without a refresh of its metadata.
            (E::ConcurrentTransactions, A::Produce, ..12)
            | (E::CoordinatorLoadInProgress | E::CoordinatorNotAvailable | E::NotCoordinator, A::Produce, _) => {
                E::NotEnoughReplicas
            }
            (E::ConcurrentTransactions, A::TxnOffsetCommit, ..5) => E::CoordinatorNotAvailable,

            // KAFKA-7296.
            (E::CoordinatorLoadInProgress, A::TxnOffsetCommit, ..2) => E::CoordinatorNotAvailable,
            // The member joins again.
            (E::CoordinatorLoadInProgress, A::SyncGroup, _) => E::RebalanceInProgress,
            // Membership is unknown while the coordinator loads, so the member counts as valid.
            (E::CoordinatorLoadInProgress, A::Heartbeat, _) => E::None,
            // The group is described as dead.
            (E::GroupIdNotFound, A::DescribeGroups, ..6) => E::None,

            (E::TopicDeletionDisabled, A::DeleteTopics, ..3)
            | (E::MismatchedEndpointType | E::UnsupportedEndpointType, A::DescribeCluster, 0) => E::InvalidRequest,
            _ => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_sent_unchanged_from_the_version_that_knows_it() {
        use ApiKey as A;
        use ErrorCode as E;
        for (error, api, first_version, older_error) in [
            (E::KafkaStorageError, A::Produce, 4, E::NotLeaderOrFollower),
            (E::KafkaStorageError, A::Fetch, 6, E::NotLeaderOrFollower),
            (E::OffsetNotAvailable, A::ListOffsets, 5, E::LeaderNotAvailable),
            (E::OffsetNotAvailable, A::Fetch, 11, E::NotLeaderOrFollower),
            (E::ProducerFenced, A::InitProducerId, 4, E::InvalidProducerEpoch),
            (E::ProducerFenced, A::AddPartitionsToTxn, 2, E::InvalidProducerEpoch),
            (E::ProducerFenced, A::AddOffsetsToTxn, 2, E::InvalidProducerEpoch),
            (E::ProducerFenced, A::EndTxn, 2, E::InvalidProducerEpoch),
            (E::TransactionAbortable, A::Produce, 11, E::InvalidTxnState),
            (E::TransactionAbortable, A::TxnOffsetCommit, 4, E::InvalidTxnState),
            (E::ConcurrentTransactions, A::Produce, 12, E::NotEnoughReplicas),
            (E::ConcurrentTransactions, A::TxnOffsetCommit, 5, E::CoordinatorNotAvailable),
            (E::CoordinatorLoadInProgress, A::TxnOffsetCommit, 2, E::CoordinatorNotAvailable),
            (E::GroupIdNotFound, A::DescribeGroups, 6, E::None),
            (E::TopicDeletionDisabled, A::DeleteTopics, 3, E::InvalidRequest),
            (E::MismatchedEndpointType, A::DescribeCluster, 1, E::InvalidRequest),
        ] {
            assert!(api.versions().contains(&(first_version - 1)), "{api:?} has no older version");
            for version in api.versions() {
                let expected = if version < first_version { older_error } else { error };
                assert_eq!(error.for_version(api, version), expected, "{api:?} {version}");
            }
        }
    }

    /// A handler that needs the final error translates it before the encoder does.
    #[test]
    fn a_second_translation_changes_nothing() {
        for api in ApiKey::ALL {
            for version in api.versions() {
                for sent in ErrorCode::ALL.iter().map(|error| error.for_version(api, version)) {
                    assert_eq!(sent.for_version(api, version), sent, "{api:?} {version}");
                }
            }
        }
    }
}
