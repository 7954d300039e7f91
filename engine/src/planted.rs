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
    /// A lagging follower keeps its log although the leader has compacted away tombstones that the follower never
    /// received. It thus keeps deleted values (`catch-up-across` in the `compaction` model).
    CatchUpPastTombstones,
    /// A leader declares that the data it sends to a follower starts at the first batch's base offset, instead of where
    /// the previous send ended. The two differ if compaction left an offset gap (model bug `frame-by-base`).
    AppendByBase,
    /// A follower that is copying a compacted log from scratch needlessly starts over when the leader has removed
    /// tombstones beyond the follower's log end. That check is meant only for a follower catching up with an existing
    /// log (model bug `restart-as-proposed`).
    RebuildAsCatchUp,
    /// A follower that is copying a compacted log from scratch continues after a leader change, without checking how
    /// far the new leader has compacted. It can then miss a tombstone (model bug `rebuild-mixed`).
    RebuildMixed,
    /// A follower that copies a compacted log from scratch does not record the offset up to which the leader had
    /// removed tombstones (model bug `gone-not-inherited`).
    TombstoneRemovalNotInherited,
    /// A follower wrongly assumes that its log no longer has the values that its tombstones delete. This happens when a
    /// leader change interrupts its copying of a compacted log: it keeps the former leader's compaction progress, the
    /// `settled` offset (model bug `settled-kept`).
    SettledKept,
    /// A follower that copies compacted batches does not record the offset below which the leader's compaction may have
    /// removed records (model bug `holes-not-inherited`).
    HolesNotInherited,
    /// A follower underestimates the offset below which the leader's compaction may have removed records. It uses the
    /// leader's `settled` offset instead, up to which tombstones are fully applied and which can be lower (model bug
    /// `holes-as-settled`).
    HolesAsSettled,
    /// A follower serves reads from a compacted log too early. The leader has removed a key's old record, and the
    /// follower has not received the newer one yet (model bug `serve-below-holes`).
    ServesBelowHoles,
    /// A follower compacts its log too early. The leader has removed a key's old record, and the follower has not
    /// received the newer one yet (model bug `clean-below-holes`).
    CleansBelowHoles,
    /// A replica keeps a transaction open until it sees the marker, even if the leader has compacted the marker away
    /// (`transactions-stay-open`).
    TransactionsStayOpen,
    /// A leader proposes adding a follower to the ISR regardless of its log end offset (`expand-behind-source`).
    ExpandBehindAll,
    /// A follower that has lost records from the middle of its log keeps acknowledging later offsets to the leader
    /// (`ack-past-hole` and `hole-matches-any` in the `replication` model).
    AckPastHole,
    /// A replica replaces lost records with another replica's batches without checking that they have the same leader
    /// epoch (`repair-any-epoch` in the `replication` model).
    RepairAnyEpoch,
    /// A follower appends compacted batches before it has durably recorded how far the leader had compacted them.
    /// Violates rules K5 and K7 of the compaction model.
    BoundsNotCheckpointed,
    /// A batch that reuses a sequence number from a completed transaction is acknowledged as a duplicate.
    RepeatsEndedTransaction,
    /// A transaction coordinator reports that a producer has no transaction, without verifying that it is still the
    /// coordinator.
    DeposedCoordinatorRejects,
    /// After a process pause, a leader takes old keep-alives that were queued in its sockets as proof that it is still
    /// in contact with its followers.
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
    /// A write to the journal (write-ahead log) is acknowledged as durable while an earlier write is not durable yet.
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
    /// When records are lost to corruption in the journal (write-ahead log), their offsets are given to new records.
    IgnorePreviousDirectory,
    /// A journal (write-ahead log) file is reused before the segments to which its records were copied are flushed.
    RecycleBeforeSegmentFlush,
    /// A recovery checkpoint counts data as stored in a segment before that data is flushed.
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
    /// The journal (write-ahead log) points to segment data that is not flushed yet. This affects large batches, which
    /// go directly to their segment while the journal stores only their location.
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
    /// When a segment flush fails on a full disk, the retry omits the `fsync` of the partition's directory, which new
    /// files need.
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
    /// A log truncation removes too much. Consecutive batches in a segment share one checksum, and the whole group is
    /// dropped even if the truncation point lies inside it.
    TruncationDropsWholeRange,
    /// Producer state is not rolled back after a truncation.
    TruncationKeepsProducers,
    /// A checkpoint omits how many times a log has been truncated, so recovery cannot tell which truncations are
    /// already applied to the segments (`no-truncation-in-checkpoint` in the `truncation` model).
    NoTruncationInCheckpoint,
    /// Recovery skips all journal entries written before a log's last truncation, even for records that the truncation
    /// kept (model bug `older-truncation-dropped`).
    OlderTruncationDropped,
    /// Recovery skips all journal entries written before a log's last checkpointed truncation, even for records that
    /// the truncation kept (model bug `checkpoint-truncation-enough`).
    CheckpointTruncationEnough,
    /// Journal entries appended after a log truncation are treated as if they had been written before it (model bug
    /// `append-keeps-truncation`).
    AppendKeepsTruncationCount,
    /// A log truncation is ignored if the journal write that recorded it is corrupt (model bug
    /// `lost-truncation-ignored`).
    LostTruncationIgnored,
    /// Recovery does not truncate the segment files of a log that was truncated after the last checkpoint (model bug
    /// `no-truncation-at-recovery`).
    NoTruncationAtRecovery,
    /// Segment files are truncated before the truncation is in the journal (`segments-truncated-early`).
    SegmentsTruncatedEarly,
    /// A log truncation takes effect before it is durable (model bug `recycled-by-undurable-truncation`).
    TruncationCountsBeforeDurable,
    /// A checkpoint claims that a log truncation has been applied to the segment files when it has not (model bugs
    /// `checkpoint-before-truncation`, `checkpoint-mixed`).
    CheckpointBeforeTruncation,
    /// A journal file is reused while it holds the only record of a log truncation, which no checkpoint includes yet
    /// (model bug `truncation-recycled-early`).
    TruncationRecycledEarly,
    /// A journal file can be overwritten while it holds records that are not in a segment yet. Each log protects only
    /// the newest file with such records, instead of all of them (model bug `recycled-by-end`).
    RecycledByEnd,
    /// Recovery replays obsolete journal entries. Each startup copies the entries that a log still needs into a new
    /// journal file, after which the originals should be ignored (model bug `ownership-ignored`).
    OwnerEpochIgnored,
    /// When startup assigns a partition to another journal (write-ahead log), it does not copy over the records that
    /// are not in a segment yet (model bug `move-undrained`).
    TakenOverWithoutCopy,
    /// A log truncation is not crash-atomic. If it cuts through a group of batches that share one checksum, the
    /// surviving batches must go into the same journal write as the truncation. This bug uses two writes (model bug
    /// `rest-apart`).
    RestApart,
    /// A log can be truncated within the range that is being compacted (`holes-after-the-pass` in the `compaction`
    /// model).
    HolesAfterThePass,
    /// Compaction drops unreadable records (`clean-over-corruption`).
    CleanOverCorruption,
    /// Compaction can remove a tombstone while older values of its key are still in the log (model bug
    /// `settled-early`).
    SettledEarly,
    /// Compaction processes records beyond the last stable offset (`clean-above-hw`).
    CleanAboveStable,
    /// Compaction renumbers records to close offset gaps (`offsets-changed`).
    OffsetsChanged,
    /// A checkpoint omits the offset up to which compaction has removed tombstones, so a restart forgets it (model bug
    /// `gone-not-durable`).
    TombstoneRemovalNotDurable,
    /// Compaction removes an abort marker without recording the removal. As with a tombstone, that record is what makes
    /// a follower that missed the marker copy the log from scratch (model bug `abort-not-counted`).
    AbortNotCounted,
    /// A follower that missed a commit marker, because compaction removed it, needlessly copies the log from scratch.
    /// The removal is recorded as if it were that of a tombstone (model bug `markers-in-d`).
    CommitCounted,
    /// Compaction protects only the compacted range from later truncation, instead of everything that was committed at
    /// the time (model bug `holes-at-the-bound`).
    HolesAtTheBound,
    /// A journal file does not record that a newer file follows it, so the loss of the newer file goes unnoticed.
    NextFileUnannounced,
    /// A transaction whose marker was lost from the journal gets the outcome of the producer's next transaction.
    LostMarkerForgotten,
    /// Recovery does not notice that the newest journal file is shorter than its header says, and takes the cut for the
    /// normal end of the journal.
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
    /// An incremental checkpoint omits a change to a producer's state if an earlier incremental checkpoint already
    /// included that producer.
    CheckpointLeavesOutProducer,
    /// Startup fails if a block is unreadable in just one of a checkpoint's two copies.
    MirrorFaultEndsStart,
    /// When a Fetch request completes, its long polls for partitions on other cores are not cancelled.
    WaiterOutlivesFetch,
    /// Eviction from the cache of recent batches stops at the first buffer that cannot be evicted, instead of skipping
    /// it. A buffer cannot be evicted until its data is written to a segment.
    EvictionStopsAtPinned,
    /// The cache of recent batches retains data of deleted topics.
    RemovedTopicKeepsTail,
    /// Long-running work never yields to other tasks.
    LongWorkNeverYields,
    /// Running out of memory during a journal write is treated as a fatal disk failure.
    ExhaustionFailsJournal,
    /// A read silently skips batches that fail their segment checksum.
    ReaderSkipsCorruption,
    /// A client that sends a request slowly can starve others of memory. The request's whole declared size is reserved
    /// before the bytes arrive, small requests get no separate memory, and the slow client is never disconnected.
    ReservedByAnnouncement,
    /// Failing to rename a partition's directory stops the broker.
    StuckDirectoryIsDiskFailure,
    /// A partition that cannot write to its segments can block the reuse of an old journal file. Its records should be
    /// copied to a newer journal file, but this bug copies them only if space happens to be free.
    UnwritablePartitionPinsJournal,
    /// The broker expects the memory of a partition's buffered batches to be freed soon, although the partition cannot
    /// write them to its segments.
    UnwritablePartitionHoldsMemory,
    /// A queued produce request does not time out at its deadline. It gets a response only after all requests ahead of
    /// it.
    QueueWaitsForItsHead,
    /// Startup does not reserve disk space for the next startup.
    StartKeepsNoReserve,
    /// Recovery keeps the redundant journal files that an interrupted startup wrote, so each further attempt needs
    /// additional disk space.
    InterruptedStartCounts,
    /// While the journal (write-ahead log) is full, coordinators delay even those requests that write nothing.
    BackpressureBeforeDecision,
    /// A topic deletion takes effect only after its files are unlinked.
    ChangeWaitsForUnlinks,
    /// Producer state ignores the memory limit.
    ProducersWithoutBound,
    /// Fetch sessions ignore the memory limit.
    SessionsWithoutBound,
    /// Records read for responses ignore the memory limit.
    ResponsesWithoutBound,
    /// When startup copies recovered batches into new journal files, it does not create a larger file for a batch that
    /// exceeds the normal file size.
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
    /// The controller lets a fenced broker register again before it has finished removing that broker from an ISR
    /// (model bugs `registration-keeps-pending`, `register-while-pending`).
    RegisterWhilePending,
    /// The high watermark advances without waiting for a broker that is fenced but still in the ISR (model bug
    /// `hw-skips-pending`).
    HwSkipsPending,
    /// The controller accepts a broker registration no matter how long ago it was sent.
    LateRegistration,
    /// A new cluster is formed on the basis of a node's report that its disk is empty, however old that report is
    /// (model bug `stale-hello`).
    StaleHello,
    /// A node accepts a delayed invitation from an earlier attempt to form a cluster. It should refuse, because it has
    /// since told a later attempt that it has no cluster (model bug `late-offer`).
    LateOffer,
    /// A node becomes an initial voter of a new cluster whose voter list has its node id but a different directory id
    /// (model bug `accept-by-node`).
    AcceptByNode,
    /// Nodes with different controller lists bootstrap a cluster together (`lists-not-compared`).
    ListsNotCompared,
    /// When a node's directory id changes while a cluster is being formed, only that node confirms again that it has no
    /// cluster. All nodes should (model bug `one-round`).
    OneRound,
    /// A node that has joined one newly formed cluster accepts an invitation to another (model bug `holder-accepts`).
    HolderAccepts,
    /// Nodes learn a new cluster's id and voters only from the node that created it, never from each other (model bug
    /// `only-initiator-offers`).
    OnlyInitiatorOffers,
    /// Bootstrap requires only a majority of the listed controllers instead of all (`bootstrap-with-majority`).
    BootstrapWithMajority,
    /// An attempt to form a cluster is aborted although its initial voters can still reach a majority (model bug
    /// `abandon-unchecked`).
    AbandonUnchecked,
    /// When deciding whether an attempt to form a cluster may be aborted, a node that is merely unreachable counts as
    /// having lost its disk (model bug `abandon-without-all-heard`).
    AbandonUnheard,
    /// An attempt to form a cluster is aborted although the Raft log already has an entry (model bug
    /// `abandon-with-entry`).
    AbandonWithEntry,
    /// After aborting an attempt to form a cluster, a node keeps its directory id instead of generating a new one
    /// (model bug `abandon-keeps-directory`).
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
    /// They come from the `compaction` model.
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

    /// The deliberate bugs that show only with retention, compaction, truncation or a log move between disks. The
    /// engine's node tests enable them.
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

    /// The deliberate bugs in general broker code, which belong to none of the more specific `*_BUGS` lists.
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

/// Returns the number of failing runs after which a test stops trying further seeds.
///
/// One failure proves that the enabled bug is detected. There is no limit if no bug is enabled on this thread, or if
/// the environment variable `COUNT_ALL` is set in order to measure the detection rate.
pub fn max_detections() -> usize {
    if PLANTED.get().is_some() && std::env::var_os("COUNT_ALL").is_none() { 1 } else { usize::MAX }
}
