//! Bugs put in on purpose, so that the simulator can show that it would find them.
//!
//! Compiled only under the feature `planted`, which only the simulator's tests enable; the broker's binary
//! holds nothing of it. One bug at a time is on, for the current thread.

use std::cell::Cell;

/// A bug that can be switched on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A group counts as durable when its write was submitted.
    AcknowledgeBeforeFlush,
    /// The first pattern that allows something settles it, before others are asked whether they deny it.
    DenyAfterAllow,
    /// What a client was once allowed it stays allowed, whatever becomes of the ACLs.
    DecisionOutlivesChange,
    /// A delegation token that has expired is taken.
    TokenAfterExpiry,
    /// A client whose re-authentication has failed goes on as who it was.
    IdentityOutlivesFailure,
    /// A follower goes on over a range from which the leader has removed tombstones (`catch-up-across` of the model `compaction`).
    CatchUpPastTombstones,
    /// An append begins with its first batch, and not where the last one has ended (`frame-by-base`).
    AppendByBase,
    /// A rebuild's later appends are judged as a catch-up (`restart-as-proposed`).
    RebuildAsCatchUp,
    /// A rebuild goes on from any leader (`rebuild-mixed`).
    RebuildMixed,
    /// Who is rebuilt does not learn which tombstones are gone (`gone-not-inherited`).
    GoneNotInherited,
    /// A rebuild that goes on as a catch-up keeps its Q (`settled-kept`).
    SettledKept,
    /// A follower does not learn where its leader has holes (`holes-not-inherited`).
    HolesNotInherited,
    /// Appends carry Q in the place of H (`holes-as-settled`).
    HolesAsSettled,
    /// A follower shows records before it has all that has replaced those that it lacks (`serve-below-holes`).
    ServesBelowHoles,
    /// Or compacts them (`clean-below-holes`).
    CleansBelowHoles,
    /// A transaction is open until its marker is seen (`transactions-stay-open`).
    TransactionsStayOpen,
    /// A follower is asked into the ISR wherever its log ends (`expand-behind-source`).
    ExpandBehindAll,
    /// A follower whose journal has lost records goes on behind them (`ack-past-hole`, `hole-matches-any` of the model `replication`).
    AckPastHole,
    /// A hole is filled with batches of any epoch (`repair-any-epoch` of the model `replication`).
    RepairAnyEpoch,
    /// A follower takes batches before the bounds that come with them are durable (K5, K7).
    BoundsNotCheckpointed,
    /// A batch with the sequence of one in a transaction that has ended is answered as its repetition.
    RepeatsEndedTransaction,
    /// A coordinator tells a producer that it has no transaction, without proof that it still is the coordinator.
    DeposedCoordinatorRefuses,
    /// Keep-alives that have waited while the process stood still count as if they were new.
    WaitingKeepAliveCounts,
    /// A compacted replica goes on with its log after an unclean election (K10).
    HolesKeptAcrossUnclean,
    /// acks=all is answered when the leader has the batch.
    AcknowledgesAlone,
    /// A request that is sent to the controller again is decided again.
    AskedTwice,
    /// A group is written without its flush.
    WriteWithoutFlush,
    /// A group counts as durable although one before it is not.
    AcknowledgePastGap,
    /// Groups of an earlier use of a file are accepted at recovery.
    NoIncarnationGuard,
    /// Groups and runs are believed without their checksum.
    NoCrcAtRecovery,
    /// A failed durable write is tried again, and its success believed.
    RetryFailedFlush,
    /// Recovery stops at a corrupt group as if it were torn.
    TruncateAtCorruptMiddle,
    /// Producer state starts empty after a restart.
    ForgetProducerState,
    /// A corrupt group's offsets are given to other records.
    IgnorePreviousDirectory,
    /// A journal file is used again before the segments that hold its bytes are flushed.
    RecycleBeforeSegmentFlush,
    /// A checkpoint names a segment end that is not flushed.
    CheckpointAheadOfFlush,
    /// Recovery serves before what it read, and has written anew, is flushed.
    ServeBeforeRecoveryFlush,
    /// Consumers see the log end.
    HighWatermarkIsLogEnd,
    /// A duplicate is answered although its original is not durable.
    DuplicateAnsweredEarly,
    /// The checkpoint's producer state holds batches that the checkpoint's log end cuts off.
    SnapshotHoldsCutOffBatch,
    /// A producer id is answered before its block is durable.
    ProducerIdReused,
    /// The journal names batches of a segment that are not flushed.
    ExtentBeforeSegmentFlush,
    /// A partition of a consumer group is given to a member before another has given it up.
    AssignBeforeRevoke,
    /// Offsets of a member whose generation is over are accepted.
    FencedGenerationCommits,
    /// A coordinator answers before what it has decided is durable.
    CoordinatorAnswersEarly,
    /// A partition takes a transaction marker of an epoch that has passed.
    MarkerOfPreviousEpochAccepted,
    /// The last stable offset passes an open transaction.
    StableOffsetAheadOfOpenTransaction,
    /// A flush that a full disk refuses forgets that the directory has new names.
    DirectoryForgottenAfterFullDisk,
    /// A segment that gives up its descriptors to another is closed without a flush.
    CloseWithoutFlush,
    /// A log begins later, and its old segments go, before that is in the journal.
    StartAheadOfJournal,
    /// Compaction removes a tombstone as soon as it sees it.
    TombstoneBeforeItsHorizon,
    /// A segment that compaction has written takes the place of others before it is flushed.
    CompactedBeforeFlush,
    /// The last batch of a producer goes with its records.
    LastOfProducerDropped,
    /// To compaction, what a producer commits after a transaction that was aborted is aborted too.
    AbortOutlivesMarker,
    /// A transaction's marker goes before its records.
    MarkerBeforeItsData,
    /// Of the segments that compaction has written anew as one the first stays instead of that.
    OlderGenerationSurvives,
    /// A reader is led to the batch after the one that has its offset.
    IndexOffByOneBatch,
    /// A log goes to another disk without what came while it was copied.
    MoveForgetsTheLatest,
    /// A log's copy on another disk takes its place before it is flushed.
    MovedBeforeFlush,
    /// Of two directories of a log that a crash has left, a start takes the one that was moved away from.
    OlderDirectoryWins,
    /// A replay takes what was written before a log was cut, as if it had not been.
    CutForgottenByReplay,
    /// A cut takes the whole run of a segment in which it lies.
    CutForgetsRestOfRun,
    /// After a cut producers are remembered as they were before.
    CutKeepsProducers,
    /// A checkpoint does not say of which cut its segments are (`no-cut-in-checkpoint` of the model `truncation`).
    NoCutInCheckpoint,
    /// A replay takes nothing that was written before the last cut (`older-cut-dropped`).
    OlderCutDropped,
    /// A replay takes nothing that was written before the checkpoint's cut (`checkpoint-cut-enough`).
    CheckpointCutEnough,
    /// Appends behind a cut count as if they carried the number before it (`append-keeps-cut`).
    AppendKeepsCut,
    /// A cut whose group is destroyed does not count (`lost-cut-ignored`).
    LostCutIgnored,
    /// A start leaves segments as the checkpoint has them, whatever was cut since (`no-cut-at-recovery`).
    NoCutAtRecovery,
    /// The files of a segment are cut before the cut is in the journal (`segments-cut-early`).
    SegmentsCutEarly,
    /// A cut is acted on before it is durable (`recycled-by-undurable-cut`).
    CutCountsBeforeDurable,
    /// A checkpoint names a cut that its segments are not of (`checkpoint-before-cut`, `checkpoint-mixed`).
    CheckpointBeforeCut,
    /// The journal file with a cut is used again although no checkpoint names the cut (`cut-recycled-early`).
    CutRecycledEarly,
    /// A log needs only the journal file with its end (`recycled-by-end`).
    RecycledByEnd,
    /// Entries of an earlier ownership are replayed (`ownership-ignored`).
    OwnershipIgnored,
    /// A log changes its journal without what is in no segment (`move-undrained`).
    TakenOverWithoutCopy,
    /// What a cut takes too much of a run stands in a group of its own (`rest-apart`).
    RestApart,
    /// A log may be cut while it is compacted (`holes-after-the-pass` of the model `compaction`).
    HolesAfterThePass,
    /// Compaction leaves out what it cannot read (`clean-over-damage`).
    CleanOverDamage,
    /// Tombstones may go before all that they delete has gone (`settled-early`).
    SettledEarly,
    /// Compaction works on what is not decided yet (`clean-above-hw`).
    CleanAboveStable,
    /// Compaction closes the gaps (`offsets-changed`).
    OffsetsChanged,
    /// A checkpoint does not say which tombstones have gone (`gone-not-durable`).
    GoneNotDurable,
    /// Nobody notes that an abort marker has gone (`abort-not-counted`).
    AbortNotCounted,
    /// A commit marker that goes counts as a tombstone (`markers-in-d`).
    CommitCounted,
    /// A log may be cut right behind what is compacted (`holes-at-the-bound`).
    HolesAtTheBound,
    /// No file of the journal says that another follows it.
    NextFileUnannounced,
    /// A transaction whose marker the journal has lost ends as the next one of its producer does.
    LostMarkerForgotten,
    /// A journal whose newest file was shortened ends there.
    ShortFileIsTornEnd,
    /// A log takes the directory of its name for its own, whatever that says.
    DirectoryTakenByName,
    /// A lack of file descriptors ends the log.
    EmfileIsDiskFailure,
    /// A segment that cannot be opened ends the log of its whole core.
    BadFileIsDiskFailure,
    /// A coordinator's log is given up before its state is written anew as a whole.
    PruneBeforeSnapshotIsWhole,
    /// A coordinator's log is given up although open transactions have offsets in it.
    SnapshotLeavesOutPending,
    /// A frame of changes leaves out a producer that has changed since an earlier frame had it.
    CheckpointLeavesOutProducer,
    /// A block of one mirror of a checkpoint that cannot be read ends the start.
    MirrorFaultEndsStart,
    /// What a Fetch has other cores wait for is not cancelled when it ends.
    WaiterOutlivesFetch,
    /// Nothing leaves the tail cache after a buffer that holds what is in no segment yet.
    EvictionStopsAtPinned,
    /// The tail cache keeps what it holds of topics that are gone.
    RemovedTopicKeepsTail,
    /// Long work does not let others run.
    LongWorkInOneTurn,
    /// A lack of memory at a write of the journal ends the log.
    LackEndsJournal,
    /// A reader goes on after a damaged run as if there were nothing in it.
    ReaderPassesOverDamage,
    /// A request takes memory by what it announces, from what small ones need too, and nobody makes room.
    ReservedByAnnouncement,
    /// A partition's directory that cannot be renamed ends the broker.
    StuckDirectoryIsDiskFailure,
    /// What an unwritable partition has in the journal is copied only where there happens to be room.
    UnwritablePartitionPinsJournal,
    /// What an unwritable partition has in memory counts as if it were about to be drained.
    UnwritablePartitionHoldsMemory,
    /// Queued produce requests are answered only when what stands before them has been.
    QueueWaitsForItsHead,
    /// A start keeps no room for the next one.
    StartKeepsNoReserve,
    /// What a start has written that was cut off counts for the next one, which needs as much room again.
    CutOffStartCounts,
    /// Coordinators ask for room before they know whether they need any.
    RoomBeforeDecision,
    /// A topic's deletion is in force only when its files are unlinked.
    ChangeWaitsForUnlinks,
    /// Producers are remembered whatever memory there is.
    ProducersWithoutBound,
    /// So are fetch sessions.
    SessionsWithoutBound,
    /// Records are read for an answer whatever memory there is.
    AnswersWithoutBound,
    /// A start has no file made for a batch that its journal's ordinary ones do not take.
    LargeBatchNotAdopted,
    /// A coordinator learns that a record is too large when it has decided, and loads its state anew.
    LargeRecordReloads,
    /// The high watermark does not wait for a follower that was asked into the ISR (`hw-committed-isr`).
    HwOverCommittedIsr,
    /// A follower acknowledges what it has in memory (`ack-before-durable`).
    AckBeforeDurable,
    /// The high watermark moves while the ISR is below its minimum (`hw-under-min-isr`).
    HwUnderMinIsr,
    /// A follower joins the ISR behind the start of the leader's epoch (`expand-behind-epoch-start`).
    ExpandBehindEpochStart,
    /// A new follower cuts its log at its high watermark (`truncate-to-hw`).
    TruncateToHw,
    /// A follower takes an append of an older epoch than it knows (`zombie-append`).
    ZombieAppend,
    /// A broker keeps its seats with a blank or older disk (`blank-disk-stays`).
    BlankDiskStays,
    /// An append fits whatever the epoch before it is (`match-offset-only`).
    MatchOffsetOnly,
    /// The ELR stays when the ISR is at its minimum again (`stale-elr`).
    StaleElr,
    /// Any process of a broker joins the ISR for the one that was in sync (`alter-without-incarnation`).
    AlterWithoutIncarnation,
    /// A broker registers without being fenced (`restart-keeps-epoch`, `register-before-fence`).
    RestartKeepsEpoch,
    /// A leader forgets whom it has asked for when that is refused (`drop-pending-on-reject`).
    DropPendingOnReject,
    /// Those that were asked for count towards the ISR's minimum (`min-isr-over-maximal`).
    MinIsrOverMaximal,
    /// A new leader shows its high watermark at once (`new-leader-exposes-known-hw`).
    NewLeaderExposes,
    /// A follower takes the high watermark before its log is known to fit (`follower-hw-unmatched`).
    FollowerHwUnmatched,
    /// A follower acknowledges more than is known to fit (`ack-unmatched`).
    AckUnmatched,
    /// What one process of a follower has acknowledged counts for the next (`ack-without-incarnation`).
    AckWithoutIncarnation,
    /// The last member of the ISR keeps its seat with a blank disk (`blank-last-isr-stays`).
    BlankLastIsrStays,
    /// A process takes appends before it has applied its registration (`unregistered-follows`).
    UnregisteredFollows,
    /// A process takes roles from metadata that is older than itself (`stale-registration-leads`).
    StaleRegistrationLeads,
    /// A leader takes the ISR that it asks for as granted (`alter-before-commit`).
    AlterBeforeCommit,
    /// A leader does not wait for whom it has asked out (`shrink-before-commit`).
    ShrinkBeforeCommit,
    /// A refused change of the ISR is only ever repeated (`no-withdraw`).
    NoWithdraw,
    /// Only members of the ISR are elected (`elr-never-elected`).
    ElrNeverElected,
    /// A replica without a seat is elected beside a member of the ELR (`unclean-beside-a-seat`).
    UncleanBesideSeat,
    /// An unclean election does not say that it is one (`unclean-unmarked`).
    UncleanUnmarked,
    /// A high watermark outlives an unclean election (`hw-kept-across-unclean`).
    HwKeptAcrossUnclean,
    /// Only metadata tells of an unclean election (`unclean-not-in-append`).
    UncleanNotInAppend,
    /// The fenced leave the ISR although nobody has outlived them (`settle-without-echo`, `fence-one-by-one`).
    SettleWithoutEcho,
    /// An ISR is changed for its leader while a removal is pending (`alter-while-pending`).
    AlterWhilePending,
    /// A broker registers while its removal is pending (`registration-keeps-pending`, `register-while-pending`).
    RegisterWhilePending,
    /// A leader does not wait for a fenced member of the ISR (`hw-skips-pending`).
    HwSkipsPending,
    /// A registration is decided whenever it was sent.
    LateRegistration,
    /// A blank hello counts for a founding whenever it was sent (`stale-hello`).
    StaleHello,
    /// An offer from before a second round is accepted after it (`late-offer`).
    LateOffer,
    /// A founding is accepted by another directory than it names (`accept-by-node`).
    AcceptByNode,
    /// Nodes with different lists found together (`lists-not-compared`).
    ListsNotCompared,
    /// Directories are not asked anew when one of them is another (`one-round`).
    OneRound,
    /// Who holds a founding accepts another (`holder-accepts`).
    HolderAccepts,
    /// Only the founder offers a founding (`founder-alone-offers`).
    FounderAloneOffers,
    /// Most of the listed nodes are enough to found (`found-with-majority`).
    FoundWithMajority,
    /// A founding is given up that still has a majority (`abandon-unchecked`).
    AbandonUnchecked,
    /// A directory that is not heard counts as lost (`abandon-without-all-heard`).
    AbandonUnheard,
    /// A founding is given up although the log has an entry (`abandon-with-entry`).
    AbandonWithEntry,
    /// Who gives up a founding keeps its directory id (`abandon-keeps-directory`).
    AbandonKeepsDirectory,
    /// A founding is offered before it is durable (`offer-before-durable`).
    OfferBeforeDurable,
    /// A blank node's directory id is not stored (`identity-not-durable`).
    IdentityNotDurable,
    /// A voter acknowledges an entry, or gives its vote, before that is durable.
    AcknowledgesEntryEarly,
    /// An older copy of a voter's disk votes until it meets the leader under which it had more.
    OlderDiskVotes,
    /// A new leader of the quorum decides before it has applied what its predecessors committed.
    DecidesBeforeOwnEntry,
    /// The controller replies when it has proposed.
    RepliesBeforeCommit,
}

impl Bug {
    /// Errors of a member of the quorum: `engine/tests/cluster` plants them.
    pub const OF_QUORUM: [Bug; 9] = [
        Bug::OlderDiskVotes,
        Bug::AbandonWithEntry,
        Bug::AbandonKeepsDirectory,
        Bug::OfferBeforeDurable,
        Bug::IdentityNotDurable,
        Bug::AskedTwice,
        Bug::AcknowledgesEntryEarly,
        Bug::DecidesBeforeOwnEntry,
        Bug::RepliesBeforeCommit,
    ];

    /// Errors of a cluster's brokers that seeds of the simulation of `server` find. Its scenarios plant some more.
    pub const OF_CLUSTERS: [Bug; 4] =
        [Bug::AckPastHole, Bug::RepeatsEndedTransaction, Bug::AcknowledgesAlone, Bug::CatchUpPastTombstones];

    /// Errors of the model `compaction` that need several replicas, and that seeds of the simulation of `server` find.
    pub const OF_COMPACTED_REPLICAS: [Bug; 3] = [Bug::AppendByBase, Bug::RebuildAsCatchUp, Bug::RebuildMixed];

    /// Errors of the model `replication`: `engine/tests/cluster` plants them.
    pub const OF_REPLICATION: [Bug; 34] = [
        Bug::UncleanBesideSeat,
        Bug::AlterBeforeCommit,
        Bug::ExpandBehindAll,
        Bug::HwOverCommittedIsr,
        Bug::AckBeforeDurable,
        Bug::HwUnderMinIsr,
        Bug::ExpandBehindEpochStart,
        Bug::TruncateToHw,
        Bug::ZombieAppend,
        Bug::BlankDiskStays,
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
        Bug::BlankLastIsrStays,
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

    /// Errors of the model `founding`: `engine/tests/cluster` plants them.
    pub const OF_FOUNDING: [Bug; 10] = [
        Bug::OneRound,
        Bug::HolderAccepts,
        Bug::FounderAloneOffers,
        Bug::FoundWithMajority,
        Bug::AbandonUnchecked,
        Bug::AbandonUnheard,
        Bug::StaleHello,
        Bug::LateOffer,
        Bug::AcceptByNode,
        Bug::ListsNotCompared,
    ];

    /// Those of who may do what: `server/tests/simulation/secured.rs` plants them.
    pub const OF_SECURITY: [Bug; 4] =
        [Bug::DenyAfterAllow, Bug::DecisionOutlivesChange, Bug::TokenAfterExpiry, Bug::IdentityOutlivesFailure];

    /// Those that only logs which grow old, are cut or move show: `engine/tests/node` plants them.
    pub const OF_LOGS: [Bug; 41] = [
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
        Bug::CutForgottenByReplay,
        Bug::CutForgetsRestOfRun,
        Bug::CutKeepsProducers,
        Bug::NoCutInCheckpoint,
        Bug::OlderCutDropped,
        Bug::CheckpointCutEnough,
        Bug::AppendKeepsCut,
        Bug::LostCutIgnored,
        Bug::NoCutAtRecovery,
        Bug::SegmentsCutEarly,
        Bug::CutCountsBeforeDurable,
        Bug::CheckpointBeforeCut,
        Bug::CutRecycledEarly,
        Bug::RecycledByEnd,
        Bug::OwnershipIgnored,
        Bug::TakenOverWithoutCopy,
        Bug::RestApart,
        Bug::HolesAfterThePass,
        Bug::CleanOverDamage,
        Bug::SettledEarly,
        Bug::CleanAboveStable,
        Bug::OffsetsChanged,
        Bug::GoneNotDurable,
        Bug::AbortNotCounted,
        Bug::CommitCounted,
        Bug::HolesAtTheBound,
        Bug::NextFileUnannounced,
        Bug::LostMarkerForgotten,
        Bug::ShortFileIsTornEnd,
        Bug::DirectoryTakenByName,
    ];

    /// All others.
    pub const OF_BROKERS: [Bug; 50] = [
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
        Bug::DuplicateAnsweredEarly,
        Bug::SnapshotHoldsCutOffBatch,
        Bug::ProducerIdReused,
        Bug::ExtentBeforeSegmentFlush,
        Bug::AssignBeforeRevoke,
        Bug::FencedGenerationCommits,
        Bug::CoordinatorAnswersEarly,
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
        Bug::LongWorkInOneTurn,
        Bug::LackEndsJournal,
        Bug::ReaderPassesOverDamage,
        Bug::ReservedByAnnouncement,
        Bug::StuckDirectoryIsDiskFailure,
        Bug::UnwritablePartitionPinsJournal,
        Bug::UnwritablePartitionHoldsMemory,
        Bug::QueueWaitsForItsHead,
        Bug::StartKeepsNoReserve,
        Bug::CutOffStartCounts,
        Bug::RoomBeforeDecision,
        Bug::ChangeWaitsForUnlinks,
        Bug::ProducersWithoutBound,
        Bug::SessionsWithoutBound,
        Bug::AnswersWithoutBound,
        Bug::LargeBatchNotAdopted,
        Bug::LargeRecordReloads,
    ];
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Switches one bug on, or all off.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Whether `bug` is on.
pub fn is(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}
