//! Planted bugs: deliberate defects that verify that the simulation tests would detect them.
//!
//! This module is compiled only with the `planted` feature, which only those tests enable, so the broker binary
//! contains none of it. At most one bug is enabled at a time, per thread.

use std::cell::Cell;

/// A deliberate defect that a test can enable. Each variant describes the incorrect behaviour. Names in parentheses
/// refer to the equivalent bug in a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A journal write is treated as durable as soon as it is submitted.
    AcknowledgeBeforeFlush,
    /// The first matching allow ACL grants access before deny ACLs on other patterns are checked.
    DenyAfterAllow,
    /// A client stays authorized for an operation after the ACLs change.
    DecisionOutlivesChange,
    /// An expired delegation token is accepted.
    TokenAfterExpiry,
    /// A client keeps its principal after failing re-authentication.
    IdentityOutlivesFailure,
    /// A follower catches up across a range from which the leader has removed tombstones (`catch-up-across` in the
    /// `compaction` model).
    CatchUpPastTombstones,
    /// A replicated append starts at its first batch's offset instead of where the previous append ended
    /// (`frame-by-base`).
    AppendByBase,
    /// A follower that is copying a compacted log from scratch checks for missed tombstones as if it were only catching
    /// up (model bug `restart-as-proposed`).
    RebuildAsCatchUp,
    /// A follower that is copying a compacted log from scratch continues under a new leader, regardless of how far that
    /// leader has compacted (model bug `rebuild-mixed`).
    RebuildMixed,
    /// A rebuilt replica does not inherit the offset up to which its leader has removed tombstones
    /// (`gone-not-inherited`).
    TombstoneRemovalNotInherited,
    /// A follower that stops copying a compacted log from scratch, and catches up normally, keeps the former leader's
    /// `settled` offset. It then wrongly assumes that all values deleted by tombstones below that offset are gone
    /// (model bug `settled-kept`).
    SettledKept,
    /// A follower does not inherit the offset below which its leader's log has compaction gaps (`holes-not-inherited`).
    HolesNotInherited,
    /// A follower underestimates how far compaction has left offset gaps in its log: it records the lower offset up to
    /// which tombstones are fully applied (model bug `holes-as-settled`).
    HolesAsSettled,
    /// A follower serves a compacted range before it has the newer records that superseded the removed ones
    /// (`serve-below-holes`).
    ServesBelowHoles,
    /// A follower compacts a range before it has the newer records that superseded those its leader removed
    /// (`clean-below-holes`).
    CleansBelowHoles,
    /// A replica keeps a transaction open until it sees the marker, even if the leader has compacted the marker away
    /// (`transactions-stay-open`).
    TransactionsStayOpen,
    /// A leader proposes adding a follower to the ISR regardless of its log end offset (`expand-behind-source`).
    ExpandBehindAll,
    /// A follower whose journal has lost records keeps acknowledging later ones (`ack-past-hole` and `hole-matches-any`
    /// in the `replication` model).
    AckPastHole,
    /// Lost records are repaired with batches from any leader epoch (`repair-any-epoch` in the `replication` model).
    RepairAnyEpoch,
    /// A follower appends compacted batches before it has durably recorded how far the leader had compacted them.
    /// Violates rules K5 and K7 of the compaction model.
    BoundsNotCheckpointed,
    /// A batch that reuses a sequence number from a completed transaction is acknowledged as a duplicate.
    RepeatsEndedTransaction,
    /// A transaction coordinator reports that a producer has no transaction, without verifying that it is still the
    /// coordinator.
    DeposedCoordinatorRejects,
    /// Keep-alives that were queued while the process was paused are treated as fresh.
    WaitingKeepAliveCounts,
    /// A replica keeps its compacted log after an unclean leader election, instead of starting over with an empty one.
    /// Violates rule K10 of the compaction model.
    HolesKeptAcrossUnclean,
    /// An acks=all request is acknowledged as soon as the leader has the batch.
    AcknowledgesWithoutFollowers,
    /// The controller executes a retried request a second time.
    RetryExecutedTwice,
    /// A journal write is not flushed.
    WriteWithoutFlush,
    /// A journal write is treated as durable although an earlier one is not.
    AcknowledgePastGap,
    /// Recovery accepts stale data left from a previous use of a recycled journal file.
    NoIncarnationGuard,
    /// Recovery does not verify the checksums of journal and segment data.
    NoCrcAtRecovery,
    /// A failed durable write is retried, and the retry's success is trusted.
    RetryFailedFlush,
    /// Recovery mistakes corruption in the middle of the journal for a final write interrupted by a crash, and stops
    /// there.
    TruncateAtCorruptMiddle,
    /// Producer state starts empty after a restart.
    ForgetProducerState,
    /// The offsets of records lost in a corrupt journal write are reassigned to new records.
    IgnorePreviousDirectory,
    /// A journal file is recycled before the segments that hold its data are flushed.
    RecycleBeforeSegmentFlush,
    /// A checkpoint records a segment end that has not been flushed.
    CheckpointAheadOfFlush,
    /// The broker serves requests before the data that recovery read and rewrote is flushed.
    ServeBeforeRecoveryFlush,
    /// Consumers can read up to the log end offset instead of the high watermark.
    HighWatermarkIsLogEnd,
    /// A duplicate batch is acknowledged before the original is durable.
    DuplicateAcknowledgedEarly,
    /// A checkpoint's producer state includes batches beyond the checkpoint's log end offset.
    SnapshotHoldsBatchPastEnd,
    /// A producer id is handed out before the allocation of its id block is durable.
    ProducerIdReused,
    /// For batches written directly to a segment, the journal records their location before the segment is flushed.
    ExtentBeforeSegmentFlush,
    /// A partition is assigned to a consumer group member before its previous owner has revoked it.
    AssignBeforeRevoke,
    /// Offset commits from a stale group generation are accepted.
    FencedGenerationCommits,
    /// A coordinator responds before its state change is durable.
    CoordinatorRespondsEarly,
    /// A partition accepts a transaction marker with a stale epoch.
    MarkerOfPreviousEpochAccepted,
    /// The last stable offset passes an open transaction.
    StableOffsetAheadOfOpenTransaction,
    /// After a flush fails on a full disk, the pending directory flush is forgotten.
    DirectoryForgottenAfterFullDisk,
    /// A segment that is closed to free its file descriptors is not flushed first.
    CloseWithoutFlush,
    /// The log start offset advances, and old segments are deleted, before the change is in the journal.
    StartAheadOfJournal,
    /// Compaction removes a tombstone without waiting for its delete horizon.
    TombstoneBeforeItsHorizon,
    /// A compacted segment replaces the original segments before it is flushed.
    CompactedBeforeFlush,
    /// Compaction removes a producer's last batch entirely instead of keeping its header.
    LastOfProducerDropped,
    /// Compaction treats a producer's committed records as aborted if they follow an aborted transaction.
    AbortOutlivesMarker,
    /// Compaction removes a transaction's marker before its records.
    MarkerBeforeItsData,
    /// After compaction has merged several segments, the first original segment is kept instead of the merged one.
    OlderGenerationSurvives,
    /// An index lookup returns the batch after the one that contains the requested offset.
    IndexOffByOneBatch,
    /// Moving a log to another disk omits the records appended during the copy.
    MoveForgetsTheLatest,
    /// A log's copy on another disk replaces the original before it is flushed.
    MovedBeforeFlush,
    /// If a crash during a move leaves two directories for a log, startup picks the old one.
    OlderDirectoryWins,
    /// Journal replay ignores a truncation and restores the truncated records.
    TruncationForgottenByReplay,
    /// A truncation also removes earlier batches that share a segment checksum with the first truncated batch.
    TruncationDropsWholeRange,
    /// Producer state is not rolled back after a truncation.
    TruncationKeepsProducers,
    /// A checkpoint does not record which truncation its segments reflect (`no-truncation-in-checkpoint` in the `truncation`
    /// model).
    NoTruncationInCheckpoint,
    /// Journal replay skips everything written before the last truncation (`older-truncation-dropped`).
    OlderTruncationDropped,
    /// Journal replay skips everything written before the truncation that the checkpoint records
    /// (`checkpoint-truncation-enough`).
    CheckpointTruncationEnough,
    /// Journal entries appended after a log truncation are treated as if they had been written before it (model bug
    /// `append-keeps-truncation`).
    AppendKeepsTruncationCount,
    /// A log truncation is ignored if the journal write that recorded it is corrupt (model bug
    /// `lost-truncation-ignored`).
    LostTruncationIgnored,
    /// Recovery does not apply truncations made since the checkpoint to the segments (`no-truncation-at-recovery`).
    NoTruncationAtRecovery,
    /// Segment files are truncated before the truncation is in the journal (`segments-truncated-early`).
    SegmentsTruncatedEarly,
    /// A truncation takes effect before it is durable (`recycled-by-undurable-truncation`).
    TruncationCountsBeforeDurable,
    /// A checkpoint records a truncation that its segments do not reflect (`checkpoint-before-truncation`,
    /// `checkpoint-mixed`).
    CheckpointBeforeTruncation,
    /// A journal file that contains a truncation is recycled before a checkpoint records the truncation
    /// (`truncation-recycled-early`).
    TruncationRecycledEarly,
    /// A journal file can be reused while a log still needs its records, because only the file with the log's last
    /// record is protected (model bug `recycled-by-end`).
    RecycledByEnd,
    /// Recovery replays obsolete journal entries, written before a later startup moved the log to a new journal file
    /// (model bug `ownership-ignored`).
    OwnerEpochIgnored,
    /// A log moves to another journal without the records that are not yet in a segment (`move-undrained`).
    TakenOverWithoutCopy,
    /// When a truncation splits batches that share one checksum, the surviving batches and the truncation go into
    /// separate journal writes, so a crash can persist only one (model bug `rest-apart`).
    RestApart,
    /// A log can be truncated within the range that is being compacted (`holes-after-the-pass` in the `compaction`
    /// model).
    HolesAfterThePass,
    /// Compaction drops unreadable records (`clean-over-corruption`).
    CleanOverCorruption,
    /// Compaction can remove a tombstone before all the values that it deletes (`settled-early`).
    SettledEarly,
    /// Compaction processes records beyond the last stable offset (`clean-above-hw`).
    CleanAboveStable,
    /// Compaction renumbers records to close offset gaps (`offsets-changed`).
    OffsetsChanged,
    /// A checkpoint does not record the offset up to which tombstones have been removed (`gone-not-durable`).
    TombstoneRemovalNotDurable,
    /// Compaction removes an abort marker without recording that a follower that missed it must rebuild its log, as it
    /// does for a tombstone (model bug `abort-not-counted`).
    AbortNotCounted,
    /// Compaction records the removal of a commit marker like that of a tombstone, which needlessly makes lagging
    /// followers rebuild their logs (model bug `markers-in-d`).
    CommitCounted,
    /// A log can be truncated immediately after the end of its compacted range (`holes-at-the-bound`).
    HolesAtTheBound,
    /// A journal file does not record that a newer file follows it, so the loss of the newer file goes unnoticed.
    NextFileUnannounced,
    /// A transaction whose marker was lost from the journal gets the outcome of the producer's next transaction.
    LostMarkerForgotten,
    /// If the newest journal file has been shortened, recovery treats that as the normal end of the journal.
    ShortFileIsTornEnd,
    /// A log adopts a directory with a matching name without checking the identity stored in it.
    DirectoryTakenByName,
    /// Running out of file descriptors is treated as a fatal disk failure.
    EmfileIsDiskFailure,
    /// One segment that cannot be opened is treated as a disk failure for the whole core.
    BadFileIsDiskFailure,
    /// A coordinator's old log records are deleted before its snapshot is complete.
    PruneBeforeSnapshotIsWhole,
    /// A coordinator's old log records are deleted although they hold offset commits of open transactions.
    SnapshotLeavesOutPending,
    /// An incremental checkpoint omits a producer that changed after an earlier increment included it.
    CheckpointLeavesOutProducer,
    /// Startup fails if a block is unreadable in just one of a checkpoint's two copies.
    MirrorFaultEndsStart,
    /// A Fetch request's waiters on other cores are not cancelled when the request completes.
    WaiterOutlivesFetch,
    /// Eviction from the cache of recent batches stops at the first buffer whose data is not yet in a segment, instead
    /// of skipping it.
    EvictionStopsAtPinned,
    /// The cache of recent batches retains data of deleted topics.
    RemovedTopicKeepsTail,
    /// Long-running work never yields to other tasks.
    LongWorkNeverYields,
    /// Running out of memory during a journal write is treated as a fatal disk failure.
    ExhaustionFailsJournal,
    /// A read silently skips batches that fail their segment checksum.
    ReaderSkipsCorruption,
    /// A request reserves memory for its declared size, including memory needed by small requests, and is never
    /// evicted.
    ReservedByAnnouncement,
    /// Failing to rename a partition's directory stops the broker.
    StuckDirectoryIsDiskFailure,
    /// The records of a partition whose segments are unwritable are copied to a newer journal file only if space
    /// happens to be free. They can thus block the reuse of the old file.
    UnwritablePartitionPinsJournal,
    /// An unwritable partition's memory is counted as if it were about to be freed by writing to segments.
    UnwritablePartitionHoldsMemory,
    /// Queued produce requests get a response only after all requests ahead of them have.
    QueueWaitsForItsHead,
    /// Startup does not reserve disk space for the next startup.
    StartKeepsNoReserve,
    /// Files written by an interrupted startup are kept, so the next startup needs as much disk space again.
    InterruptedStartCounts,
    /// Coordinators wait for journal space even for requests that turn out to write nothing.
    BackpressureBeforeDecision,
    /// A topic deletion takes effect only after its files are unlinked.
    ChangeWaitsForUnlinks,
    /// Producer state ignores the memory limit.
    ProducersWithoutBound,
    /// Fetch sessions ignore the memory limit.
    SessionsWithoutBound,
    /// Records read for responses ignore the memory limit.
    ResponsesWithoutBound,
    /// Startup does not create a larger journal file for a batch that exceeds the normal file size.
    LargeBatchNotAdopted,
    /// A coordinator detects an oversized record only after changing its state, and has to reload the state.
    LargeRecordReloads,
    /// The high watermark ignores a follower whose addition to the ISR is pending (`hw-committed-isr`).
    HwOverCommittedIsr,
    /// A follower acknowledges records before they are durable (`ack-before-durable`).
    AckBeforeDurable,
    /// The high watermark advances while the ISR is smaller than `min.insync.replicas` (`hw-under-min-isr`).
    HwUnderMinIsr,
    /// A follower joins the ISR before reaching the start offset of the leader's epoch (`expand-behind-epoch-start`).
    ExpandBehindEpochStart,
    /// A new follower truncates its log to its high watermark (`truncate-to-hw`).
    TruncateToHw,
    /// A follower accepts an append from a stale leader epoch (`zombie-append`).
    ZombieAppend,
    /// A broker stays in the ISR or ELR after restarting with an empty or outdated disk (`empty-disk-stays`).
    EmptyDiskStays,
    /// A follower matches an append by offset only, ignoring the epoch of the preceding record (`match-offset-only`).
    MatchOffsetOnly,
    /// The ELR is not cleared when the ISR regains its minimum size (`stale-elr`).
    StaleElr,
    /// A broker joins the ISR although it has restarted since the leader saw it catch up (model bug
    /// `alter-without-incarnation`).
    AlterWithoutIncarnation,
    /// A restarted broker registers without being fenced first (`restart-keeps-epoch`, `register-before-fence`).
    RestartKeepsEpoch,
    /// A leader forgets its pending ISR additions when the controller rejects the change (`drop-pending-on-reject`).
    DropPendingOnReject,
    /// Pending ISR additions count towards `min.insync.replicas` (`min-isr-over-maximal`).
    MinIsrOverMaximal,
    /// A new leader immediately exposes its possibly stale high watermark (`new-leader-exposes-known-hw`).
    NewLeaderExposes,
    /// A follower adopts the high watermark before its log is known to match the leader's (`follower-hw-unmatched`).
    FollowerHwUnmatched,
    /// A follower acknowledges records that are not known to match the leader's log (`ack-unmatched`).
    AckUnmatched,
    /// A follower's acknowledgements still count after it restarts (`ack-without-incarnation`).
    AckWithoutIncarnation,
    /// The last ISR member stays in the ISR after restarting with an empty disk (model bug `empty-last-isr-stays`).
    EmptyLastIsrStays,
    /// A broker accepts replicated appends before it has applied its own registration (`unregistered-follows`).
    UnregisteredFollows,
    /// A broker takes on leader and follower roles from metadata that predates its restart
    /// (`stale-registration-leads`).
    StaleRegistrationLeads,
    /// A leader uses a proposed ISR before the controller has committed it (`alter-before-commit`).
    AlterBeforeCommit,
    /// A leader stops waiting for a follower before its removal from the ISR is committed (`shrink-before-commit`).
    ShrinkBeforeCommit,
    /// A rejected ISR change is retried forever instead of being withdrawn (`no-withdraw`).
    NoWithdraw,
    /// Leaders are elected only from the ISR, never from the ELR (`elr-never-elected`).
    ElrNeverElected,
    /// A replica outside the ISR and ELR is elected although an ELR member is available.
    UncleanDespiteElr,
    /// An unclean leader election is not recorded as unclean (`unclean-unmarked`).
    UncleanUnmarked,
    /// A replica keeps its high watermark across an unclean leader election (`hw-kept-across-unclean`).
    HwKeptAcrossUnclean,
    /// Followers learn of an unclean election only from metadata, not from the leader's appends
    /// (`unclean-not-in-append`).
    UncleanNotInAppend,
    /// Fenced brokers are removed from the ISR without proof that any remaining member is still alive (model bugs
    /// `settle-without-echo`, `fence-one-by-one`).
    SettleWithoutEcho,
    /// The controller accepts a leader's ISR change while a fenced member's removal is pending (`alter-while-pending`).
    AlterWhilePending,
    /// A broker registers while its removal from an ISR is pending (`registration-keeps-pending`,
    /// `register-while-pending`).
    RegisterWhilePending,
    /// The high watermark ignores an ISR member that is fenced but not yet removed (`hw-skips-pending`).
    HwSkipsPending,
    /// The controller accepts a broker registration no matter how long ago it was sent.
    LateRegistration,
    /// A new cluster is formed on the basis of a node's report that its disk is empty, however old that report is
    /// (model bug `stale-hello`).
    StaleHello,
    /// A node accepts a delayed invitation to a new cluster, although it has since confirmed to a later bootstrap
    /// attempt that it has no cluster (model bug `late-offer`).
    LateOffer,
    /// A node becomes an initial voter of a new cluster whose voter list has its node id but a different directory id
    /// (model bug `accept-by-node`).
    AcceptByNode,
    /// Nodes with different controller lists bootstrap a cluster together (`lists-not-compared`).
    ListsNotCompared,
    /// Bootstrap does not reconfirm all directory ids after one of them changes (`one-round`).
    OneRound,
    /// A node that has joined one newly formed cluster accepts an invitation to another (model bug `holder-accepts`).
    HolderAccepts,
    /// Nodes learn a new cluster's id and voters only from the node that created it, never from each other (model bug
    /// `only-initiator-offers`).
    OnlyInitiatorOffers,
    /// Bootstrap requires only a majority of the listed controllers instead of all (`bootstrap-with-majority`).
    BootstrapWithMajority,
    /// A bootstrap is aborted although it can still reach a majority (`abandon-unchecked`).
    AbandonUnchecked,
    /// Aborting a bootstrap treats an unreachable node's directory as lost (`abandon-without-all-heard`).
    AbandonUnheard,
    /// A bootstrap is aborted although the Raft log already has an entry (`abandon-with-entry`).
    AbandonWithEntry,
    /// A node keeps its directory id after aborting a bootstrap (`abandon-keeps-directory`).
    AbandonKeepsDirectory,
    /// A node announces a new cluster's id and voters before it has stored them durably (model bug
    /// `offer-before-durable`).
    OfferBeforeDurable,
    /// A new node does not persist its directory id (`identity-not-durable`).
    IdentityNotDurable,
    /// A voter acknowledges an entry or grants a vote before persisting it.
    AcknowledgesEntryEarly,
    /// A voter restored from an older copy of its disk ignores other voters' evidence that it has lost entries. It
    /// keeps voting until a leader's heartbeat reveals the loss.
    OlderDiskVotes,
    /// A new quorum leader handles requests before it has applied the entries committed by earlier leaders.
    DecidesBeforeOwnEntry,
    /// The controller replies as soon as it has proposed a change, before the change is committed.
    RepliesBeforeCommit,
}

impl Bug {
    /// Bugs in quorum members, planted by the engine's cluster tests.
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

    /// Multi-broker bugs that the server's randomized simulation detects. Its scripted scenarios plant additional ones.
    pub const CLUSTER_BUGS: [Bug; 4] =
        [Bug::AckPastHole, Bug::RepeatsEndedTransaction, Bug::AcknowledgesWithoutFollowers, Bug::CatchUpPastTombstones];

    /// Multi-replica bugs from the `compaction` model that the server's randomized simulation detects.
    pub const COMPACTED_REPLICA_BUGS: [Bug; 3] = [Bug::AppendByBase, Bug::RebuildAsCatchUp, Bug::RebuildMixed];

    /// Bugs from the `replication` model, planted by the engine's cluster tests.
    pub const REPLICATION_BUGS: [Bug; 34] = [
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
        Bug::HwSkipsPending,
        Bug::LateRegistration,
    ];

    /// Bugs from the bootstrap model, planted by the engine's cluster tests.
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

    /// Authentication and authorization bugs, planted by the server's security simulation.
    pub const SECURITY_BUGS: [Bug; 4] =
        [Bug::DenyAfterAllow, Bug::DecisionOutlivesChange, Bug::TokenAfterExpiry, Bug::IdentityOutlivesFailure];

    /// Bugs that require retention, compaction, truncation or a log move, planted by the engine's node tests.
    pub const LOG_BUGS: [Bug; 41] = [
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
        Bug::CommitCounted,
        Bug::HolesAtTheBound,
        Bug::NextFileUnannounced,
        Bug::LostMarkerForgotten,
        Bug::ShortFileIsTornEnd,
        Bug::DirectoryTakenByName,
    ];

    /// General broker bugs that belong to none of the other lists.
    pub const BROKER_BUGS: [Bug; 50] = [
        Bug::AcknowledgeBeforeFlush,
        Bug::WriteWithoutFlush,
        Bug::AcknowledgePastGap,
        Bug::NoIncarnationGuard,
        Bug::NoCrcAtRecovery,
        Bug::RetryFailedFlush,
        Bug::TruncateAtCorruptMiddle,
        Bug::ForgetProducerState,
        Bug::IgnorePreviousDirectory,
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
        Bug::MirrorFaultEndsStart,
        Bug::WaiterOutlivesFetch,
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
        Bug::LargeRecordReloads,
    ];
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Enables `bug` on the current thread, or disables all bugs if it is `None`.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Returns true if `bug` is enabled on the current thread.
pub fn is(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}
