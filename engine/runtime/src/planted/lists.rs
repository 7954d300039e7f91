//! The planted bugs that each simulation must detect.

use super::Bug;

impl Bug {
    /// The deliberate bugs that let a client use memory that is not charged. The generator of requests must detect
    /// them.
    pub const MEMORY_BUGS: [Bug; 2] = [Bug::CopiesMemberIdPerPartition, Bug::UnboundedOffsetCommit];

    /// The deliberate bugs in tiered storage that the server's randomized simulation must detect. Scripted test
    /// scenarios cover additional ones.
    pub const TIERED_BUGS: [Bug; 8] = [
        Bug::EvictsBeforeCommit,
        Bug::CommitsBeforePuts,
        Bug::SweepsNextCommit,
        Bug::DeletesAfterCommitTimeout,
        Bug::DeletesBeforeCommit,
        Bug::UploadsOpenTransactions,
        Bug::AbortedByOwnMarkers,
        Bug::RemoteReadSkips,
    ];

    /// The deliberate bugs that only several features together reveal, and that the combined workload must detect.
    pub const COMBINED_BUGS: [Bug; 12] = [
        Bug::CommitsUnlistedTransaction,
        Bug::PlanIgnoresDiskOverhead,
        Bug::RestoreInheritsRetention,
        Bug::AddedSharePartitionStartsAtEnd,
        Bug::ShareStartOnlyInMemory,
        Bug::ArchivesAfterFailedDeadLetter,
        Bug::SlowConsumerMissesBlock,
        Bug::RegistrationWithoutMarks,
        Bug::FirstMarkLeads,
        Bug::FetchReadsAcknowledged,
        Bug::LatestOffsetDoesNotWait,
        Bug::WindowIgnored,
    ];

    /// The bugs that need a mirror with a damaged source or a short disk.
    pub const MIRROR_DISASTER_BUGS: [Bug; 3] =
        [Bug::MirrorDisplacesOwnRecords, Bug::MirrorTrustsDamagedSource, Bug::MirrorReportsStaleEnd];

    /// The deliberate bugs in the metadata quorum that the engine's cluster tests enable and must detect.
    pub const QUORUM_BUGS: [Bug; 9] = [
        Bug::OlderDiskVotes,
        Bug::AbandonWithEntry,
        Bug::AbandonKeepsDirectory,
        Bug::OfferBeforeDurable,
        Bug::IdentityNotDurable,
        Bug::RetryExecutedTwice,
        Bug::AcknowledgesEntryEarly,
        Bug::DecidesBeforeOwnEntry,
        Bug::RepliesBeforeCommit,
    ];

    /// The deliberate multi-broker bugs that the server's randomized simulation must detect. Scripted test scenarios
    /// cover additional ones.
    pub const CLUSTER_BUGS: [Bug; 4] =
        [Bug::AckPastHole, Bug::RepeatsEndedTransaction, Bug::AcknowledgesWithoutFollowers, Bug::CatchUpPastTombstones];

    /// The deliberate bugs in the replication of compacted logs that the server's randomized simulation must detect.
    /// They mirror bugs in the compaction model in `engine/model`.
    pub const COMPACTED_REPLICA_BUGS: [Bug; 3] = [Bug::AppendByBase, Bug::RebuildAsCatchUp, Bug::RebuildMixed];

    /// The deliberate bugs in partition replication that the engine's cluster tests enable and must detect. They are
    /// based on the replication model in `engine/model`.
    pub const REPLICATION_BUGS: [Bug; 39] = [
        Bug::UncleanDespiteElr,
        Bug::AlterBeforeCommit,
        Bug::ExpandBehindAll,
        Bug::HwOverCommittedIsr,
        Bug::AckBeforeDurable,
        Bug::HwUnderMinIsr,
        Bug::ExpandBehindEpochStart,
        Bug::TruncateToHw,
        Bug::ZombieAppend,
        Bug::EmptyDiskStays,
        Bug::MatchOffsetOnly,
        Bug::StaleElr,
        Bug::AlterWithoutIncarnation,
        Bug::RestartKeepsEpoch,
        Bug::DropPendingOnReject,
        Bug::MinIsrOverMaximal,
        Bug::NewLeaderExposes,
        Bug::FollowerHwUnmatched,
        Bug::AckUnmatched,
        Bug::AckWithoutIncarnation,
        Bug::EmptyLastIsrStays,
        Bug::UnregisteredFollows,
        Bug::StaleRegistrationLeads,
        Bug::ShrinkBeforeCommit,
        Bug::NoWithdraw,
        Bug::ElrNeverElected,
        Bug::UncleanUnmarked,
        Bug::HwKeptAcrossUnclean,
        Bug::UncleanNotInAppend,
        Bug::SettleWithoutEcho,
        Bug::AlterWhilePending,
        Bug::RegisterWhilePending,
        Bug::ResumeOnlyIfFenced,
        Bug::AlterByFencedLeader,
        Bug::UncleanIfLeaderless,
        Bug::RegisterBeforeRevoke,
        Bug::MinIsrBeforeElr,
        Bug::HwSkipsPending,
        Bug::LateRegistration,
    ];

    /// The deliberate bugs in forming a new cluster that the engine's cluster tests enable and must detect. They mirror
    /// bugs in the bootstrap model in `engine/model`.
    pub const BOOTSTRAP_BUGS: [Bug; 10] = [
        Bug::OneRound,
        Bug::HolderAccepts,
        Bug::OnlyInitiatorOffers,
        Bug::BootstrapWithMajority,
        Bug::AbandonUnchecked,
        Bug::AbandonUnheard,
        Bug::StaleHello,
        Bug::LateOffer,
        Bug::AcceptByNode,
        Bug::ListsNotCompared,
    ];

    /// The deliberate authentication and authorization bugs that the server's security simulation enables and must
    /// detect.
    pub const SECURITY_BUGS: [Bug; 4] =
        [Bug::DenyAfterAllow, Bug::DecisionOutlivesChange, Bug::TokenAfterExpiry, Bug::IdentityOutlivesFailure];

    /// The deliberate bugs that show only with retention, compaction, truncation or a log move between disks. The
    /// engine's node tests enable them.
    pub const LOG_BUGS: [Bug; 46] = [
        Bug::StartAheadOfJournal,
        Bug::TombstoneBeforeItsHorizon,
        Bug::CompactedBeforeFlush,
        Bug::LastOfProducerDropped,
        Bug::AbortOutlivesMarker,
        Bug::MarkerBeforeItsData,
        Bug::OlderGenerationSurvives,
        Bug::IndexOffByOneBatch,
        Bug::MoveForgetsTheLatest,
        Bug::MovedBeforeFlush,
        Bug::OlderDirectoryWins,
        Bug::TruncationForgottenByReplay,
        Bug::TruncationDropsWholeRange,
        Bug::TruncationKeepsProducers,
        Bug::NoTruncationInCheckpoint,
        Bug::OlderTruncationDropped,
        Bug::CheckpointTruncationEnough,
        Bug::AppendKeepsTruncationCount,
        Bug::LostTruncationIgnored,
        Bug::NoTruncationAtRecovery,
        Bug::SegmentsTruncatedEarly,
        Bug::TruncationCountsBeforeDurable,
        Bug::CheckpointBeforeTruncation,
        Bug::TruncationRecycledEarly,
        Bug::RecycledByEnd,
        Bug::OwnerEpochIgnored,
        Bug::TakenOverWithoutCopy,
        Bug::RestApart,
        Bug::HolesAfterThePass,
        Bug::CleanOverCorruption,
        Bug::SettledEarly,
        Bug::CleanAboveStable,
        Bug::OffsetsChanged,
        Bug::TombstoneRemovalNotDurable,
        Bug::AbortNotCounted,
        Bug::CommitNotCounted,
        Bug::HolesAtTheBound,
        Bug::NextFileUnannounced,
        Bug::LostMarkerForgotten,
        Bug::ShortFileIsTornEnd,
        Bug::DirectoryTakenByName,
        Bug::SalvageTrustsBatchCrc,
        Bug::CheckpointAfterFailedFlush,
        Bug::OldDirectoryRemovalNotRetried,
        Bug::ReadEndsAtRemovedSegment,
        Bug::TruncationKeepsCorruptExtent,
    ];

    /// The deliberate bugs in general broker code, which belong to none of the more specific `*_BUGS` lists.
    pub const BROKER_BUGS: [Bug; 47] = [
        Bug::AcknowledgeBeforeFlush,
        Bug::WriteWithoutFlush,
        Bug::AcknowledgePastGap,
        Bug::NoIncarnationGuard,
        Bug::NoCrcAtRecovery,
        Bug::RetryFailedFlush,
        Bug::TruncateAtCorruptMiddle,
        Bug::ForgetProducerState,
        Bug::RecycleBeforeSegmentFlush,
        Bug::CheckpointAheadOfFlush,
        Bug::ServeBeforeRecoveryFlush,
        Bug::HighWatermarkIsLogEnd,
        Bug::DuplicateAcknowledgedEarly,
        Bug::SnapshotHoldsBatchPastEnd,
        Bug::ProducerIdReused,
        Bug::ExtentBeforeSegmentFlush,
        Bug::AssignBeforeRevoke,
        Bug::FencedGenerationCommits,
        Bug::CoordinatorRespondsEarly,
        Bug::MarkerOfPreviousEpochAccepted,
        Bug::StableOffsetAheadOfOpenTransaction,
        Bug::DirectoryForgottenAfterFullDisk,
        Bug::CloseWithoutFlush,
        Bug::EmfileIsDiskFailure,
        Bug::BadFileIsDiskFailure,
        Bug::PruneBeforeSnapshotIsWhole,
        Bug::SnapshotLeavesOutPending,
        Bug::CheckpointLeavesOutProducer,
        Bug::CopyFaultEndsStart,
        Bug::EvictionStopsAtPinned,
        Bug::RemovedTopicKeepsTail,
        Bug::LongWorkNeverYields,
        Bug::ExhaustionFailsJournal,
        Bug::ReaderSkipsCorruption,
        Bug::ReservedByAnnouncement,
        Bug::StuckDirectoryIsDiskFailure,
        Bug::UnwritablePartitionPinsJournal,
        Bug::UnwritablePartitionHoldsMemory,
        Bug::QueueWaitsForItsHead,
        Bug::StartKeepsNoReserve,
        Bug::InterruptedStartCounts,
        Bug::BackpressureBeforeDecision,
        Bug::ChangeWaitsForUnlinks,
        Bug::ProducersWithoutBound,
        Bug::SessionsWithoutBound,
        Bug::ResponsesWithoutBound,
        Bug::LargeBatchNotAdopted,
    ];
}
