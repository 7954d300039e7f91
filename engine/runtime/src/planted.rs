//! Planted bugs: deliberate defects that verify that the simulation tests would detect them.
//!
//! This module is compiled only with the `planted` feature, which only those tests enable, so the broker binary
//! contains none of it. At most one bug is enabled at a time, per thread.

mod lists;

use std::cell::Cell;

/// A deliberate bug that a test can enable, to prove that the test detects it.
///
/// Each variant describes the incorrect behaviour. Some also name the same bug in the protocol model checker,
/// `engine/model`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Deliberate bug: a journal write is treated as durable as soon as it is submitted.
    AcknowledgeBeforeFlush,
    /// Deliberate bug: the first matching allow ACL grants access before deny ACLs on other patterns are checked.
    DenyAfterAllow,
    /// Deliberate bug: a client stays authorized for an operation after the ACLs change.
    DecisionOutlivesChange,
    /// Deliberate bug: an expired delegation token is accepted.
    TokenAfterExpiry,
    /// Deliberate bug: a client keeps its principal after failing re-authentication.
    IdentityOutlivesFailure,
    /// Deliberate bug: a lagging follower keeps its log although the leader has compacted away tombstones that the
    /// follower never received. It thus keeps deleted values.
    ///
    /// The compaction model in `engine/model` calls it `catch-up-across`.
    CatchUpPastTombstones,
    /// Deliberate bug: a leader sends a follower the wrong start offset for replicated data. It uses the first batch's
    /// base offset instead of the end of the previous send. The two differ if compaction left an offset gap.
    ///
    /// The compaction model in `engine/model` calls it `frame-by-base`.
    AppendByBase,
    /// Deliberate bug: a follower that is rebuilding a compacted log from scratch needlessly starts over. It does so
    /// whenever the leader has removed tombstones beyond the follower's log end. Only a follower that is catching up
    /// with an existing log needs that rule.
    ///
    /// The compaction model in `engine/model` calls it `restart-as-proposed`.
    RebuildAsCatchUp,
    /// Deliberate bug: a follower that is rebuilding a compacted log from scratch mixes data from two leaders. After a
    /// leader change, it continues without checking how far the new leader has compacted. It can then miss a tombstone.
    ///
    /// The compaction model in `engine/model` calls it `rebuild-mixed`.
    RebuildMixed,
    /// Deliberate bug: a follower that copies a compacted log from scratch does not record the offset up to which the
    /// leader had removed tombstones.
    ///
    /// The compaction model in `engine/model` calls it `gone-not-inherited`.
    TombstoneRemovalNotInherited,
    /// Deliberate bug: a follower keeps the former leader's `settled` offset when the leader changes while it is
    /// copying a compacted log. That offset promises that the values deleted by earlier tombstones are gone. The data
    /// from the new leader may still contain them.
    ///
    /// The compaction model in `engine/model` calls it `settled-kept`.
    SettledKept,
    /// Deliberate bug: a follower that copies compacted batches does not record how far their holes extend. Holes are
    /// the offset gaps left by the leader's compaction.
    ///
    /// The compaction model in `engine/model` calls it `holes-not-inherited`.
    HolesNotInherited,
    /// Deliberate bug: a follower underestimates how far the holes in its log extend. Holes are the offset gaps left by
    /// the leader's compaction. The follower assumes that they end at the leader's `settled` offset, which only says
    /// how far tombstones have been applied and can be lower.
    ///
    /// The compaction model in `engine/model` calls it `holes-as-settled`.
    HolesAsSettled,
    /// Deliberate bug: a follower serves reads before it has caught up past the holes (offset gaps) left by the
    /// leader's compaction. A key can then appear to be missing: its old record was removed, and the newer one has not
    /// arrived yet.
    ///
    /// The compaction model in `engine/model` calls it `serve-below-holes`.
    ServesBelowHoles,
    /// Deliberate bug: a follower compacts its log before it has caught up past the holes (offset gaps) left by the
    /// leader's compaction. Until then, its log may have neither a key's old record nor the newer one.
    ///
    /// The compaction model in `engine/model` calls it `clean-below-holes`.
    CleansBelowHoles,
    /// Deliberate bug: a replica keeps a transaction open until it sees the marker, even if the leader has compacted
    /// the marker away.
    ///
    /// The compaction model in `engine/model` calls it `transactions-stay-open`.
    TransactionsStayOpen,
    /// Deliberate bug: a leader proposes adding a follower to the ISR no matter how far behind the follower is.
    ///
    /// The compaction model in `engine/model` calls it `expand-behind-source`.
    ExpandBehindAll,
    /// Deliberate bug: a follower that has lost records from the middle of its log keeps acknowledging later offsets to
    /// the leader.
    ///
    /// The replication model in `engine/model` has it as two bugs, `ack-past-hole` and `hole-matches-any`.
    AckPastHole,
    /// Deliberate bug: a replica replaces lost records with another replica's batches without checking that they have
    /// the same leader epoch.
    ///
    /// The replication model in `engine/model` calls it `repair-any-epoch`.
    RepairAnyEpoch,
    /// Deliberate bug: a follower appends compacted batches before its checkpoint records how far the leader had
    /// compacted them. This violates rules K5 and K7 in `engine/model/src/compaction.rs`.
    BoundsNotCheckpointed,
    /// Deliberate bug: a batch that reuses a sequence number from a completed transaction is acknowledged as a
    /// duplicate. It should be rejected, because it may hold different records.
    RepeatsEndedTransaction,
    /// Deliberate bug: a transaction coordinator that has been replaced rejects a request with INVALID_TXN_STATE, based
    /// on its stale state. It should first verify that it is still the coordinator.
    DeposedCoordinatorRejects,
    /// Deliberate bug: after a process pause, a leader takes old keep-alives that were queued in its sockets as proof
    /// that it is still in contact with its followers.
    WaitingKeepAliveCounts,
    /// Deliberate bug: a replica keeps its compacted log after an unclean leader election, instead of starting over
    /// with an empty one. This violates rule K10 in `engine/model/src/compaction.rs`.
    HolesKeptAcrossUnclean,
    /// Deliberate bug: an acks=all request is acknowledged as soon as the leader has the batch.
    AcknowledgesWithoutFollowers,
    /// Deliberate bug: the controller executes a retried request a second time.
    RetryExecutedTwice,
    /// Deliberate bug: a journal write is not flushed.
    WriteWithoutFlush,
    /// Deliberate bug: a write to the journal (write-ahead log) is acknowledged as durable while an earlier write is
    /// not durable yet.
    AcknowledgePastGap,
    /// Deliberate bug: recovery accepts stale data in a journal file. Journal files are reused, and recovery does not
    /// check which use (incarnation) of the file wrote the data.
    NoIncarnationGuard,
    /// Deliberate bug: recovery does not verify the checksums of journal and segment data.
    NoCrcAtRecovery,
    /// Deliberate bug: a write whose flush failed is retried, and the retry's success is taken as proof that the data
    /// is durable.
    RetryFailedFlush,
    /// Deliberate bug: recovery mistakes corruption in the middle of the write-ahead journal for a final write
    /// interrupted by a crash, and stops there.
    TruncateAtCorruptMiddle,
    /// Deliberate bug: producer state starts empty after a restart.
    ForgetProducerState,
    /// Deliberate bug: the offsets of records lost in a corrupt journal write are given to new records. Each write
    /// carries a list (directory) of what the previous write held, and recovery ignores that list.
    IgnorePreviousDirectory,
    /// Deliberate bug: a journal (write-ahead log) file is reused before the segments to which its records were copied
    /// are flushed.
    RecycleBeforeSegmentFlush,
    /// Deliberate bug: a recovery checkpoint counts data as stored in a segment before that data is flushed.
    CheckpointAheadOfFlush,
    /// Deliberate bug: a checkpoint that is under way repeats a segment flush that has failed in another task, and
    /// takes the success as proof that the data is durable.
    CheckpointAfterFailedFlush,
    /// Deliberate bug: the broker serves requests before the data that recovery read and rewrote is flushed.
    ServeBeforeRecoveryFlush,
    /// Deliberate bug: consumers can read up to the log end offset instead of the high watermark.
    HighWatermarkIsLogEnd,
    /// Deliberate bug: a duplicate batch is acknowledged before the original is durable.
    DuplicateAcknowledgedEarly,
    /// Deliberate bug: a checkpoint's producer state includes batches beyond the checkpoint's log end offset.
    SnapshotHoldsBatchPastEnd,
    /// Deliberate bug: a restart forgets which blocks of producer ids were allocated.
    ProducerIdReused,
    /// Deliberate bug: the write-ahead journal points to segment data that is not flushed yet. Large batches go
    /// directly to their segment, and the journal stores only their location, called an extent.
    ExtentBeforeSegmentFlush,
    /// Deliberate bug: a direct segment write overwrites the data in the file's last, partly filled block.
    DirectWriteDropsLastBlock,
    /// Deliberate bug: a segment is sealed, and so truncated, before it counts the direct writes that were made to it.
    RollCutsUnsettledWrite,
    /// Deliberate bug: a log bypasses the journal before a checkpoint covers its earlier batches, so that startup has
    /// to copy its extents.
    ExtentBeforeCheckpoint,
    /// Deliberate bug: the checkpoint of a startup omits the producer state from the extents that it covers.
    ExtentProducersNotCheckpointed,
    /// Deliberate bug: recovery does not add the transactions that extents abort to the transaction index.
    ExtentAbortsForgotten,
    /// Deliberate bug: a checkpoint omits the index entries that are not in the index file, so that their CRCs are
    /// later computed from the disk.
    IndexEntriesNotCheckpointed,
    /// Deliberate bug: a partition is assigned to a consumer group member before its previous owner has revoked it.
    AssignBeforeRevoke,
    /// Deliberate bug: offset commits from a stale group generation are accepted.
    FencedGenerationCommits,
    /// Deliberate bug: a coordinator responds before its state change is durable.
    CoordinatorRespondsEarly,
    /// Deliberate bug: a partition accepts a transaction marker with a stale epoch.
    MarkerOfPreviousEpochAccepted,
    /// Deliberate bug: the last stable offset passes an open transaction.
    StableOffsetAheadOfOpenTransaction,
    /// Deliberate bug: when a segment flush fails on a full disk, the retry omits the `fsync` of the partition's
    /// directory, which new files need.
    DirectoryForgottenAfterFullDisk,
    /// Deliberate bug: a segment that is closed to free its file descriptors is not flushed first.
    CloseWithoutFlush,
    /// Deliberate bug: the log start offset advances, and old segments are deleted, before the change is in the
    /// write-ahead journal.
    StartAheadOfJournal,
    /// Deliberate bug: compaction removes a tombstone without waiting for its delete horizon.
    TombstoneBeforeItsHorizon,
    /// Deliberate bug: a compacted segment replaces the original segments before it is flushed.
    CompactedBeforeFlush,
    /// Deliberate bug: compaction removes a producer's last batch entirely instead of keeping its header.
    LastOfProducerDropped,
    /// Deliberate bug: compaction treats a producer's committed records as aborted if they follow an aborted
    /// transaction.
    AbortOutlivesMarker,
    /// Deliberate bug: compaction gives the index entry of a skipped abort marker to the producer's next abort marker,
    /// and reads list that entry.
    AbortEntryMisplaced,
    /// Deliberate bug: compaction removes a transaction's marker before its records.
    MarkerBeforeItsData,
    /// Deliberate bug: after compaction has merged several segments, the first original segment is kept instead of the
    /// merged one.
    OlderGenerationSurvives,
    /// Deliberate bug: an index lookup returns the batch after the one that contains the requested offset.
    IndexOffByOneBatch,
    /// Deliberate bug: moving a log to another disk omits the records appended during the copy.
    MoveForgetsTheLatest,
    /// Deliberate bug: a log's copy on another disk replaces the original before it is flushed.
    MovedBeforeFlush,
    /// Deliberate bug: if a crash interrupts a log's move between disks and leaves two directories, startup picks the
    /// old one.
    OlderDirectoryWins,
    /// Deliberate bug: a moved log's old directory stays on its disk if its removal meets a shortage of descriptors.
    OldDirectoryRemovalNotRetried,
    /// Deliberate bug: a read returns no batches if compaction has removed the last segment, although the log continues
    /// in the tail.
    ReadEndsAtRemovedSegment,
    /// Deliberate bug: a corrupt extent stays at the end of its segment's file after a truncation of its offsets.
    TruncationKeepsCorruptExtent,
    /// Deliberate bug: journal replay ignores a truncation and restores the truncated records.
    TruncationForgottenByReplay,
    /// Deliberate bug: a log truncation removes too much. Consecutive batches in a segment share one checksum, and the
    /// whole group is dropped even if the truncation point lies inside it.
    TruncationDropsWholeRange,
    /// Deliberate bug: producer state is not rolled back after a truncation.
    TruncationKeepsProducers,
    /// Deliberate bug: a checkpoint omits how many times a log has been truncated, so recovery cannot tell which
    /// truncations are already applied to the segments.
    ///
    /// The truncation model in `engine/model` calls it `no-truncation-in-checkpoint`.
    NoTruncationInCheckpoint,
    /// Deliberate bug: recovery skips all journal entries written before a log's last truncation, even for records that
    /// the truncation kept.
    ///
    /// The truncation model in `engine/model` calls it `older-truncation-dropped`.
    OlderTruncationDropped,
    /// Deliberate bug: recovery skips all journal entries written before a log's last checkpointed truncation, even for
    /// records that the truncation kept.
    ///
    /// The truncation model in `engine/model` calls it `checkpoint-truncation-enough`.
    CheckpointTruncationEnough,
    /// Deliberate bug: recovery treats journal entries appended after a log truncation as if they had been written
    /// before it, so the truncation discards them too.
    ///
    /// The truncation model in `engine/model` calls it `append-keeps-truncation`.
    AppendKeepsTruncationCount,
    /// Deliberate bug: a log truncation is ignored if the write-ahead journal write that recorded it is corrupt.
    ///
    /// The truncation model in `engine/model` calls it `lost-truncation-ignored`.
    LostTruncationIgnored,
    /// Deliberate bug: recovery does not truncate the segment files of a log that was truncated after the last
    /// checkpoint.
    ///
    /// The truncation model in `engine/model` calls it `no-truncation-at-recovery`.
    NoTruncationAtRecovery,
    /// Deliberate bug: segment files are truncated before the truncation is in the write-ahead journal.
    ///
    /// The truncation model in `engine/model` calls it `segments-truncated-early`.
    SegmentsTruncatedEarly,
    /// Deliberate bug: a log truncation takes effect before it is durable.
    ///
    /// The truncation model in `engine/model` calls it `recycled-by-undurable-truncation`.
    TruncationCountsBeforeDurable,
    /// Deliberate bug: a checkpoint claims that a log truncation has been applied to the segment files when it has not.
    ///
    /// The truncation model in `engine/model` has it as two bugs, `checkpoint-before-truncation` and
    /// `checkpoint-mixed`.
    CheckpointBeforeTruncation,
    /// Deliberate bug: a journal file is reused while it holds the only record of a log truncation, which no checkpoint
    /// includes yet.
    ///
    /// The truncation model in `engine/model` calls it `truncation-recycled-early`.
    TruncationRecycledEarly,
    /// Deliberate bug: a journal file can be overwritten while it holds records that are not in a segment yet. Each log
    /// protects only the newest file with such records, instead of all of them.
    ///
    /// The truncation model in `engine/model` calls it `recycled-by-end`.
    RecycledByEnd,
    /// Deliberate bug: recovery replays obsolete journal entries. Each startup copies the entries that a log still
    /// needs into a new journal file, under a higher number called the owner epoch. Entries with an older epoch should
    /// be ignored.
    ///
    /// The truncation model in `engine/model` calls it `ownership-ignored`.
    OwnerEpochIgnored,
    /// Deliberate bug: when startup assigns a partition to another journal (write-ahead log), it does not copy over the
    /// records that are not in a segment yet.
    ///
    /// The truncation model in `engine/model` calls it `move-undrained`.
    TakenOverWithoutCopy,
    /// Deliberate bug: a broker that becomes a replica again gets a new slot. Another shard then creates a second log,
    /// which loses against the first at the next recovery.
    ReturningReplicaChangesSlot,
    /// Deliberate bug: a log truncation takes two journal writes instead of one, so a crash can leave it half done.
    /// When a truncation cuts through batches that share one checksum, the rest of those batches must be written
    /// together with it.
    ///
    /// The truncation model in `engine/model` calls it `rest-apart`.
    RestApart,
    /// Deliberate bug: a compaction pass does not record in advance where it will leave holes (offset gaps). The log
    /// can therefore be truncated within the range that is being compacted, which can lose a key.
    ///
    /// The compaction model in `engine/model` calls it `holes-after-the-pass`.
    HolesAfterThePass,
    /// Deliberate bug: compaction drops unreadable records.
    ///
    /// The compaction model in `engine/model` calls it `clean-over-corruption`.
    CleanOverCorruption,
    /// Deliberate bug: compaction considers a tombstone fully applied (settled) while older values of its key are still
    /// in the log. It can then remove the tombstone too early.
    ///
    /// The compaction model in `engine/model` calls it `settled-early`.
    SettledEarly,
    /// Deliberate bug: compaction processes records beyond the last stable offset.
    ///
    /// The compaction model in `engine/model` calls it `clean-above-hw`.
    CleanAboveStable,
    /// Deliberate bug: compaction renumbers records to close offset gaps.
    ///
    /// The compaction model in `engine/model` calls it `offsets-changed`.
    OffsetsChanged,
    /// Deliberate bug: a checkpoint omits the offset up to which compaction has removed tombstones, so a restart
    /// forgets it.
    ///
    /// The compaction model in `engine/model` calls it `gone-not-durable`.
    TombstoneRemovalNotDurable,
    /// Deliberate bug: compaction does not keep track of having removed an abort marker. A follower that missed the
    /// marker therefore never learns that it must copy the log from scratch.
    ///
    /// The compaction model in `engine/model` calls it `abort-not-counted`.
    AbortNotCounted,
    /// Deliberate bug: compaction does not keep track of having removed a commit marker. On a follower that missed the
    /// marker, the producer's next abort marker then undoes the committed tombstones.
    ///
    /// The compaction model in `engine/model` calls it `commit-not-counted`.
    CommitNotCounted,
    /// Deliberate bug: compaction sets `holes`, the offset below which the log must no longer be truncated, too low. It
    /// uses the end of the compacted range instead of the end of all committed records.
    ///
    /// The compaction model in `engine/model` calls it `holes-at-the-bound`.
    HolesAtTheBound,
    /// Deliberate bug: a journal file does not record that a newer file follows it, so the loss of the newer file goes
    /// unnoticed.
    NextFileUnannounced,
    /// Deliberate bug: a transaction whose marker was lost from the write-ahead journal gets the outcome of the
    /// producer's next transaction.
    LostMarkerForgotten,
    /// Deliberate bug: recovery does not notice that the newest journal file is shorter than its header says. It treats
    /// the point where the file was cut off as the normal end of the journal.
    ShortFileIsTornEnd,
    /// Deliberate bug: a log uses an existing directory because the name matches, without checking which partition its
    /// `partition.metadata` file names.
    DirectoryTakenByName,
    /// Deliberate bug: a batch of a corrupt checksum range is served if its own CRC holds, although the disk may have
    /// written another partition's batch there.
    SalvageTrustsBatchCrc,
    /// Deliberate bug: running out of file descriptors is treated as a fatal disk failure.
    EmfileIsDiskFailure,
    /// Deliberate bug: one segment that cannot be opened is treated as a disk failure for all partitions on the same
    /// CPU core.
    BadFileIsDiskFailure,
    /// Deliberate bug: a coordinator's old log records are deleted before its snapshot is complete.
    PruneBeforeSnapshotIsWhole,
    /// Deliberate bug: a coordinator's old log records are deleted although they hold offset commits of open
    /// transactions.
    SnapshotLeavesOutPending,
    /// Deliberate bug: an incremental checkpoint omits a change to a producer's state if an earlier incremental
    /// checkpoint already included that producer.
    CheckpointLeavesOutProducer,
    /// Deliberate bug: startup fails if a block is unreadable in just one of a checkpoint's two copies.
    CopyFaultEndsStart,
    /// Deliberate bug: when a subscription ends, its watchers stay with their partitions.
    WaiterOutlivesFetch,
    /// Deliberate bug: a subscription misses a new high watermark.
    LostMarkOfHighWatermark,
    /// Deliberate bug: a subscription of a `read_committed` consumer misses a new high watermark while a transaction
    /// holds the last stable offset back.
    LostMarkOfHiddenRecords,
    /// Deliberate bug: a subscription misses a new local log start offset.
    LostMarkOfLogStart,
    /// Deliberate bug: a subscription misses a deletion in the remote tier.
    LostMarkOfRemoteStart,
    /// Deliberate bug: a subscription misses the truncation of a log.
    LostMarkOfTruncation,
    /// Deliberate bug: a subscription misses a change of leader and the deletion of a topic.
    LostMarkOfLeaderChange,
    /// Deliberate bug: a subscription misses the expiry of the broker's lease.
    LostMarkOfLeaseExpiry,
    /// Deliberate bug: a subscription misses a change of the ACLs or of the preferred read replica.
    LostMarkOfMetadata,
    /// Deliberate bug: a subscription forgets a partition whose records did not fit into the response.
    LostMarkOfWithheldRecords,
    /// Deliberate bug: a share consumer's subscription misses records that another member has released.
    LostMarkOfReleasedRecords,
    /// Deliberate bug: a connection skips the verification of a transaction's first batch after an earlier transaction.
    VerificationOutlivesTransaction,
    /// Deliberate bug: eviction from the cache of recent batches stops at the first buffer that cannot be evicted,
    /// instead of skipping it. A buffer cannot be evicted until its data is written to a segment.
    EvictionStopsAtPinned,
    /// Deliberate bug: the cache of recent batches retains data of deleted topics.
    RemovedTopicKeepsTail,
    /// Deliberate bug: long-running work never yields to other tasks.
    LongWorkNeverYields,
    /// Deliberate bug: running out of memory during a journal write is treated as a fatal disk failure.
    ExhaustionFailsJournal,
    /// Deliberate bug: a read silently skips batches that fail their segment checksum.
    ReaderSkipsCorruption,
    /// Deliberate bug: a client that sends a request slowly can starve others of memory. The request's whole declared
    /// size is reserved before the bytes arrive, small requests get no separate memory, and the slow client is never
    /// disconnected.
    ReservedByAnnouncement,
    /// Deliberate bug: failing to rename a partition's directory stops the broker.
    StuckDirectoryIsDiskFailure,
    /// Deliberate bug: a partition that cannot write to its segments can block the reuse of an old journal file. Its
    /// records should be copied to a newer journal file, but this bug copies them only if space happens to be free.
    UnwritablePartitionPinsJournal,
    /// Deliberate bug: the broker counts on memory being freed that an unwritable partition keeps holding. Batches stay
    /// in memory until they are written to a segment, which that partition cannot do.
    UnwritablePartitionHoldsMemory,
    /// Deliberate bug: a queued produce request does not time out at its deadline. It gets a response only after all
    /// requests ahead of it.
    QueueWaitsForItsHead,
    /// Deliberate bug: a parked batch is appended without new checks of its producer, its transaction and its topic.
    ParkedBatchSkipsChecks,
    /// Deliberate bug: the broker does not set aside the disk space that it needs to start again if the disk fills up.
    StartKeepsNoReserve,
    /// Deliberate bug: recovery keeps the redundant journal files that an interrupted startup wrote, so each further
    /// attempt needs additional disk space.
    InterruptedStartCounts,
    /// Deliberate bug: while the write-ahead journal is full, coordinators reject even those requests that would write
    /// nothing.
    BackpressureBeforeDecision,
    /// Deliberate bug: a topic deletion takes effect only after its files are unlinked.
    ChangeWaitsForUnlinks,
    /// Deliberate bug: producer state ignores the memory limit.
    ProducersWithoutBound,
    /// Deliberate bug: fetch sessions ignore the memory limit.
    SessionsWithoutBound,
    /// Deliberate bug: records read for responses ignore the memory limit.
    ResponsesWithoutBound,
    /// Deliberate bug: when startup copies recovered batches into new journal files, it does not create a larger file
    /// for a batch that exceeds the normal file size.
    LargeBatchNotAdopted,
    /// Deliberate bug: a coordinator detects an oversized record only after changing its state, and has to reload the
    /// state.
    LargeRecordReloads,
    /// Deliberate bug: the high watermark ignores a follower whose addition to the ISR is pending.
    ///
    /// The replication model in `engine/model` calls it `hw-committed-isr`.
    HwOverCommittedIsr,
    /// Deliberate bug: a follower acknowledges records before they are durable.
    ///
    /// The replication model in `engine/model` calls it `ack-before-durable`.
    AckBeforeDurable,
    /// Deliberate bug: the high watermark advances while the ISR is smaller than `min.insync.replicas`.
    ///
    /// The replication model in `engine/model` calls it `hw-under-min-isr`.
    HwUnderMinIsr,
    /// Deliberate bug: a follower joins the ISR before reaching the start offset of the leader's epoch.
    ///
    /// The replication model in `engine/model` calls it `expand-behind-epoch-start`.
    ExpandBehindEpochStart,
    /// Deliberate bug: a new follower truncates its log to its high watermark.
    ///
    /// The replication model in `engine/model` calls it `truncate-to-hw`.
    TruncateToHw,
    /// Deliberate bug: a follower accepts replicated records from a former leader, whose leader epoch is stale.
    ///
    /// The replication model in `engine/model` calls it `zombie-append`.
    ZombieAppend,
    /// Deliberate bug: a broker stays in the ISR or ELR (eligible leader replicas) after restarting with an empty or
    /// outdated disk.
    ///
    /// The replication model in `engine/model` calls it `empty-disk-stays`.
    EmptyDiskStays,
    /// Deliberate bug: a follower checks only the offset when deciding whether replicated records continue its log. It
    /// ignores the leader epoch of the preceding record.
    ///
    /// The replication model in `engine/model` calls it `match-offset-only`.
    MatchOffsetOnly,
    /// Deliberate bug: the ELR (eligible leader replicas) is not cleared when the ISR regains its minimum size.
    ///
    /// The replication model in `engine/model` calls it `stale-elr`.
    StaleElr,
    /// Deliberate bug: a broker joins the ISR although it has restarted since the leader saw it catch up.
    ///
    /// The replication model in `engine/model` calls it `alter-without-incarnation`.
    AlterWithoutIncarnation,
    /// Deliberate bug: a restarted broker registers without being fenced first.
    ///
    /// The replication model in `engine/model` has it as two bugs, `restart-keeps-epoch` and `register-before-fence`.
    RestartKeepsEpoch,
    /// Deliberate bug: a leader forgets its pending ISR additions when the controller rejects the change.
    ///
    /// The replication model in `engine/model` calls it `drop-pending-on-reject`.
    DropPendingOnReject,
    /// Deliberate bug: pending ISR additions count towards `min.insync.replicas`.
    ///
    /// The replication model in `engine/model` calls it `min-isr-over-maximal`.
    MinIsrOverMaximal,
    /// Deliberate bug: a new leader immediately exposes its possibly stale high watermark.
    ///
    /// The replication model in `engine/model` calls it `new-leader-exposes-known-hw`.
    NewLeaderExposes,
    /// Deliberate bug: a follower adopts the high watermark before its log is known to match the leader's.
    ///
    /// The replication model in `engine/model` calls it `follower-hw-unmatched`.
    FollowerHwUnmatched,
    /// Deliberate bug: a follower acknowledges records that are not known to match the leader's log.
    ///
    /// The replication model in `engine/model` calls it `ack-unmatched`.
    AckUnmatched,
    /// Deliberate bug: a leader still counts the acknowledgements that a follower sent before the follower restarted.
    ///
    /// The replication model in `engine/model` calls it `ack-without-incarnation`.
    AckWithoutIncarnation,
    /// Deliberate bug: the last ISR member stays in the ISR after restarting with an empty disk.
    ///
    /// The replication model in `engine/model` calls it `empty-last-isr-stays`.
    EmptyLastIsrStays,
    /// Deliberate bug: a broker acts as a follower before its own registration appears in its copy of the cluster
    /// metadata.
    ///
    /// The replication model in `engine/model` calls it `unregistered-follows`.
    UnregisteredFollows,
    /// Deliberate bug: a broker takes on leader and follower roles from metadata that predates its restart.
    ///
    /// The replication model in `engine/model` calls it `stale-registration-leads`.
    StaleRegistrationLeads,
    /// Deliberate bug: a leader uses a proposed ISR before the controller has committed it.
    ///
    /// The replication model in `engine/model` calls it `alter-before-commit`.
    AlterBeforeCommit,
    /// Deliberate bug: a leader stops waiting for a follower before its removal from the ISR is committed.
    ///
    /// The replication model in `engine/model` calls it `shrink-before-commit`.
    ShrinkBeforeCommit,
    /// Deliberate bug: a rejected ISR change is retried forever instead of being withdrawn.
    ///
    /// The replication model in `engine/model` calls it `no-withdraw`.
    NoWithdraw,
    /// Deliberate bug: the controller replaces a running leader without a handover (handover H1 and H2).
    PlannedElectionIsDirect,
    /// Deliberate bug: a handover requests its election before the ISR has flushed the target (handover H5).
    HandoverBeforeFlush,
    /// Deliberate bug: a leader fails its waiting batches when it begins its own next epoch (handover H9).
    NewEpochFailsWaiters,
    /// Deliberate bug: an unclean election takes the first unfenced replica instead of the newest log (election N3).
    UncleanTakesFirst,
    /// Deliberate bug: a forced election takes the controller's first choice without comparing logs (election N4).
    ForcedElectionAsksNobody,
    /// Deliberate bug: a leader counts a stopping follower towards the minimum ISR size (stopping G1).
    StoppingFollowerCounts,
    /// Deliberate bug: a leader acknowledges `acks=1` below the minimum ISR size without flagging the ELR (stopping G2).
    AcksOneWithoutFlag,
    /// Deliberate bug: a leader that is alone in its ISR acknowledges before its flush (relaxed E2).
    EarlyAckWithOneMember,
    /// Deliberate bug: a leader counts receipts although the topic was made relaxed below level 3 (relaxed E7).
    EarlyAckWithoutFlag,
    /// Deliberate bug: a batch that a broker has built, such as a dead letter, is acknowledged before its flush.
    EarlyAckOfInternalBatch,
    /// Deliberate bug: consumers of a relaxed topic see the acknowledged records above the high watermark.
    FetchReadsAcknowledged,
    /// Deliberate bug: a relaxed topic acknowledges any amount of unflushed records.
    WindowIgnored,
    /// Deliberate bug: ListOffsets does not wait for the records that were acknowledged before their flush.
    LatestOffsetDoesNotWait,
    /// Deliberate bug: a leader measures a follower's lag by its receipts, and so misses a slow disk.
    LagByReceipts,
    /// Deliberate bug: a follower joins the ISR without the acknowledged records above the high watermark (relaxed E3).
    JoinAtHighWatermark,
    /// Deliberate bug: the first marked replica to return becomes the leader (relaxed E5).
    FirstMarkLeads,
    /// Deliberate bug: a restarted replica of a relaxed partition gets no mark (relaxed E4).
    RegistrationWithoutMarks,
    /// Deliberate bug: leaders are elected only from the ISR, never from the ELR (eligible leader replicas).
    ///
    /// The replication model in `engine/model` calls it `elr-never-elected`.
    ElrNeverElected,
    /// Deliberate bug: a replica outside the ISR and ELR (eligible leader replicas) is elected although an ELR member
    /// is available.
    UncleanDespiteElr,
    /// Deliberate bug: an unclean leader election is not recorded as unclean.
    ///
    /// The replication model in `engine/model` calls it `unclean-unmarked`.
    UncleanUnmarked,
    /// Deliberate bug: a replica keeps its high watermark across an unclean leader election.
    ///
    /// The replication model in `engine/model` calls it `hw-kept-across-unclean`.
    HwKeptAcrossUnclean,
    /// Deliberate bug: followers learn of an unclean election only from the cluster metadata. The leader should also
    /// announce it with the records that it sends them.
    ///
    /// The replication model in `engine/model` calls it `unclean-not-in-append`.
    UncleanNotInAppend,
    /// Deliberate bug: fenced brokers are removed from the ISR without proof that any remaining member is still alive.
    /// The proof is a heartbeat that echoes a nonce from the controller.
    ///
    /// The replication model in `engine/model` has it as two bugs, `settle-without-echo` and `fence-one-by-one`.
    SettleWithoutEcho,
    /// Deliberate bug: the controller accepts a leader's ISR change while a fenced broker is still waiting to be
    /// removed from that ISR.
    ///
    /// The replication model in `engine/model` calls it `alter-while-pending`.
    AlterWhilePending,
    /// Deliberate bug: the controller lets a fenced broker register again before it has finished removing that broker
    /// from an ISR.
    ///
    /// The replication model in `engine/model` has it as two bugs, `registration-keeps-pending` and
    /// `register-while-pending`.
    RegisterWhilePending,
    /// Deliberate bug: a new controller finishes its predecessor's partition changes only if some broker is fenced.
    ///
    /// The replication model in `engine/model` has it as two bugs, `resume-only-if-fenced` and
    /// `controller-forgets-failover`.
    ResumeOnlyIfFenced,
    /// Deliberate bug: the controller accepts an ISR change from a fenced leader that a failover has not reached yet.
    ///
    /// The replication model in `engine/model` calls it `alter-by-fenced-leader`.
    AlterByFencedLeader,
    /// Deliberate bug: the controller holds an unclean election although a later entry would elect a leader cleanly.
    ///
    /// The replication model in `engine/model` calls it `unclean-if-leaderless`.
    UncleanIfLeaderless,
    /// Deliberate bug: a broker with an empty disk is registered before it has left every ISR and ELR.
    ///
    /// The replication model in `engine/model` calls it `register-before-revoke`.
    RegisterBeforeRevoke,
    /// Deliberate bug: a lower `min.insync.replicas` is committed although some ELRs have not been cleared for it.
    ///
    /// The replication model in `engine/model` calls it `min-before-elr`.
    MinIsrBeforeElr,
    /// Deliberate bug: the high watermark advances without waiting for a broker that is fenced but still in the ISR.
    ///
    /// The replication model in `engine/model` calls it `hw-skips-pending`.
    HwSkipsPending,
    /// Deliberate bug: the controller accepts a broker registration no matter how long ago it was sent.
    LateRegistration,
    /// Deliberate bug: a new cluster is formed on the basis of a node's report that its disk is empty, however old that
    /// report is.
    ///
    /// The bootstrap model in `engine/model` calls it `stale-hello`.
    StaleHello,
    /// Deliberate bug: a node accepts a delayed invitation from an earlier attempt to form a cluster. It should refuse,
    /// because it has since declared itself available for a later attempt.
    ///
    /// The bootstrap model in `engine/model` calls it `late-offer`.
    LateOffer,
    /// Deliberate bug: a node becomes an initial voter of a new cluster whose voter list has its node id but a
    /// different directory id.
    ///
    /// The bootstrap model in `engine/model` calls it `accept-by-node`.
    AcceptByNode,
    /// Deliberate bug: nodes with different controller lists bootstrap a cluster together.
    ///
    /// The bootstrap model in `engine/model` calls it `lists-not-compared`.
    ListsNotCompared,
    /// Deliberate bug: a cluster is formed without a full second round of confirmations. If one node's directory id
    /// changes meanwhile, every node should confirm again that it belongs to no cluster. With this bug, only that node
    /// does.
    ///
    /// The bootstrap model in `engine/model` calls it `one-round`.
    OneRound,
    /// Deliberate bug: a node that has joined one newly formed cluster accepts an invitation to another.
    ///
    /// The bootstrap model in `engine/model` calls it `holder-accepts`.
    HolderAccepts,
    /// Deliberate bug: nodes learn a new cluster's id and voters only from the node that created it, never from each
    /// other.
    ///
    /// The bootstrap model in `engine/model` calls it `only-initiator-offers`.
    OnlyInitiatorOffers,
    /// Deliberate bug: a new cluster is formed with only a majority of the configured controllers, instead of all of
    /// them.
    ///
    /// The bootstrap model in `engine/model` calls it `bootstrap-with-majority`.
    BootstrapWithMajority,
    /// Deliberate bug: an attempt to form a cluster is aborted although its initial voters can still reach a majority.
    ///
    /// The bootstrap model in `engine/model` calls it `abandon-unchecked`.
    AbandonUnchecked,
    /// Deliberate bug: an attempt to form a cluster is aborted without hearing from every node. A node that is merely
    /// unreachable counts as having lost its disk.
    ///
    /// The bootstrap model in `engine/model` calls it `abandon-without-all-heard`.
    AbandonUnheard,
    /// Deliberate bug: an attempt to form a cluster is aborted although the Raft log already has an entry.
    ///
    /// The bootstrap model in `engine/model` calls it `abandon-with-entry`.
    AbandonWithEntry,
    /// Deliberate bug: after aborting an attempt to form a cluster, a node keeps its directory id instead of generating
    /// a new one.
    ///
    /// The bootstrap model in `engine/model` calls it `abandon-keeps-directory`.
    AbandonKeepsDirectory,
    /// Deliberate bug: a node announces a new cluster's id and voters before it has stored them durably.
    ///
    /// The bootstrap model in `engine/model` calls it `offer-before-durable`.
    OfferBeforeDurable,
    /// Deliberate bug: a new node does not persist its directory id.
    ///
    /// The bootstrap model in `engine/model` calls it `identity-not-durable`.
    IdentityNotDurable,
    /// Deliberate bug: a voter acknowledges an entry or grants a vote before persisting it.
    AcknowledgesEntryEarly,
    /// Deliberate bug: a voter restored from an older copy of its disk ignores other voters' evidence that it has lost
    /// entries. It keeps voting until a leader's heartbeat reveals the loss.
    OlderDiskVotes,
    /// Deliberate bug: a new quorum leader handles requests before it has applied the entries committed by earlier
    /// leaders.
    DecidesBeforeOwnEntry,
    /// Deliberate bug: the controller replies as soon as it has proposed a change, before the change is committed.
    RepliesBeforeCommit,
    /// Deliberate bug: a leader evicts segments as soon as their objects are written, before the commit (TS10).
    EvictsBeforeCommit,
    /// Deliberate bug: an upload round is committed while its objects are still being written (TS7).
    CommitsBeforePuts,
    /// Deliberate bug: the controller accepts a change of the remote pointer from a deposed leader (TS5).
    CommitFromAnyEpoch,
    /// Deliberate bug: a sweep deletes the objects that were written for the next commit (TS13).
    SweepsNextCommit,
    /// Deliberate bug: a round's objects are deleted when its commit times out, although it may still apply (TS5).
    DeletesAfterCommitTimeout,
    /// Deliberate bug: the objects that a new manifest drops are deleted before it is committed (TS7).
    DeletesBeforeCommit,
    /// Deliberate bug: segments above the last stable offset are uploaded (TS8).
    UploadsOpenTransactions,
    /// Deliberate bug: an object's index lists only the aborted transactions whose markers are in the object (TS2).
    AbortedByOwnMarkers,
    /// Deliberate bug: a read below the local start continues at the first local record (TS18).
    RemoteReadSkips,
    /// Deliberate bug: a follower resumes above the remote tier without its producers and leader epochs (TS14).
    ResumesWithoutState,
    /// Deliberate bug: a follower empties its log before it has the log state with which it resumes (TS14).
    ResetsBeforeStateLoads,
    /// Deliberate bug: a follower restarts without the log state unless there are remote records (TS15), and a leader
    /// commits an open transaction that began below the remote end, unless the store has it as aborted (TS17).
    CommitsUnlistedTransaction,
    /// Deliberate bug: a plan counts only records and journals against `--max-disk`, and so moves too much to a broker.
    PlanIgnoresDiskOverhead,
    /// Deliberate bug: a restored topic expires its records by the new cluster's default retention (TS26).
    RestoreInheritsRetention,
    /// Deliberate bug: a share group starts an added partition at its end, and not at offset 0.
    AddedSharePartitionStartsAtEnd,
    /// Deliberate bug: a share partition's start offset is not stored before the first acknowledgement.
    ShareStartOnlyInMemory,
    /// Deliberate bug: a record is archived although the write of its dead letter has failed.
    ArchivesAfterFailedDeadLetter,
    /// Deliberate bug: a mirror appends without checking the log end again after a wait (M3).
    MirrorAppendsAfterStaleCheck,
    /// Deliberate bug: a mirror takes an empty response for a gap up to the high watermark (M4).
    MirrorFillsEmptyResponse,
    /// Deliberate bug: a local transaction marker takes an offset in a mirrored partition (M5).
    MirrorWritesLocalMarker,
    /// Deliberate bug: a mirror sets the log start offset to the offset at which it resumes (M6).
    MirrorStartsAtResumeOffset,
    /// Deliberate bug: a mirror follows a new log start offset only as far as its log is committed then (M6).
    MirrorStartNotRetried,
    /// Deliberate bug: a mirror skips deleted offsets without a reset marker (M7).
    MirrorSkipKeepsTransactions,
    /// Deliberate bug: a mirror continues after a change of leader without comparing the logs (M10).
    MirrorSkipsDivergenceCheck,
    /// Deliberate bug: a mirror continues with a recreated topic (M11).
    MirrorMatchesTopicByName,
    /// Deliberate bug: a mirror continues although it may have missed a tombstone or a marker (M12).
    MirrorIgnoresCompaction,
    /// Deliberate bug: group offsets wait for the high watermark instead of the last stable offset (M14).
    MirrorOffsetsAtHighWatermark,
    /// Deliberate bug: a mirrored offset replaces a newer or a local one (M15).
    MirrorOverwritesCommit,
    /// Deliberate bug: a reset marker makes a partition forget no producer (M17).
    MirrorSealsWithoutReset,
    /// Deliberate bug: a reset marker also drops the producer state that checkpoints store (M17).
    MirrorResetDropsDrainedState,
    /// Deliberate bug: a sealed partition is writable before its markers are committed (M18).
    MirrorWritableBeforeCommit,
    /// Deliberate bug: a promotion waits only for the high watermarks that it has seen first (M19).
    MirrorPromotesOnOldWatermark,
    /// Deliberate bug: a topic is attached although it has records beyond the other side's cut (M21).
    MirrorAttachesBeyondCut,
    /// Deliberate bug: a consumer's leader epoch of the source is looked up in the local log (M23).
    MirrorLooksUpSourceEpoch,
    /// Deliberate bug: `--max-disk` deletes a cluster's own records to give a copy more space (M25).
    MirrorDisplacesOwnRecords,
    /// Deliberate bug: ACLs, configs and group offsets are copied from a source that has lost its history (M26).
    MirrorTrustsDamagedSource,
    /// Deliberate bug: the last known end of a silent source counts as its current end (M27).
    MirrorReportsStaleEnd,
    /// Deliberate bug: a mirror trusts a time of completeness that is in the future, so a long absence looks like none
    /// after its clock has gone back (M12).
    MirrorTrustsFutureTime,
    /// Deliberate bug: a mirror stops a partition whose log ends with a skip if the source does not know the skip's
    /// leader epoch (M10).
    MirrorRequiresEpochOfSkip,
    /// Deliberate bug: a mirror stops a partition as diverged without confirming that the source's answer was about the
    /// same topic id (M10).
    MirrorStopsWithoutTopicId,
    /// Deliberate bug: a follower whose log starts inside a mirror's filler takes the rest of the filler for missing
    /// batches, and aborts.
    FollowerRejectsPartialFiller,
    /// Deliberate bug: the leader of `_schemas` appends a change although the log has grown since it was read.
    RegistryAppendsWithoutCondition,
    /// Deliberate bug: the schema registry does not store the next id, so it reuses an id that compaction has removed.
    RegistryForgetsNextId,
    /// Deliberate bug: the schema registry reports an id as unknown without catching up.
    RegistryAnswersWithoutCatchingUp,
    /// Deliberate bug: a broker reports that `_schemas` does not exist without asking the controller.
    RegistryTrustsStaleMetadata,
    /// Deliberate bug: the schema registry begins with id 1 in a cluster that has restored or mirrored records without
    /// their schemas (G11).
    RegistryRestartsIds,
    /// Deliberate bug: the schema registry uses ids that the metadata has not reserved (G11).
    RegistryReservesNoIds,
    /// Deliberate bug: an initial voter forms a cluster without asking the other bootstrap servers (F10).
    BootstrapWithoutWitnesses,
    /// Deliberate bug: a consumer gets evicted records only if it fetches again before the loaded block expires (TS19).
    SlowConsumerMissesBlock,
    /// Deliberate bug: the loads of a fetch evict a cached block that the same fetch is about to read (TS19).
    FetchEvictsOwnBlock,
    /// Deliberate bug: a successful load does not end the series of failures of its offset, so a later reader gets an
    /// error at the first new failure (TS22).
    FailuresOutliveLoad,
    /// Deliberate bug: the failures of an outage count as evidence that an object is lost (TS22).
    OutageCountsAsLoss,
    /// Deliberate bug: the objects of an unfinished first upload in a restored cluster look like those of a lost
    /// manifest, so the next restore freezes the partition (TS26).
    FirstUploadLooksLikeLostManifest,
    /// Deliberate bug: switching tiering off keeps the remote end, although the objects are deleted (TS23).
    SwitchOffKeepsEnd,
    /// Deliberate bug: a frozen partition evicts segments (TS25).
    EvictsWhileFrozen,
    /// Deliberate bug: a new leader compares only its end offset with the remote tier, not its leader epoch (TS16).
    RemoteMatchByOffset,
    /// Deliberate bug: a new leader ignores the log start offset in a pointer that names no objects (TS16).
    NoFloorWithoutObjects,
    /// Deliberate bug: a transaction that began in the remote tier stays open after its marker was lost (TS17).
    LostMarkerNotRestored,
    /// Deliberate bug: `--max-disk` deletes segments of a tiered log that are not uploaded (TS11).
    MaxDiskDeletesTiered,
    /// Deliberate bug: retention counts a segment twice if both tiers have it (TS12).
    TiersCountedTwice,
    /// Deliberate bug: an outage of the store is reported to consumers as OFFSET_OUT_OF_RANGE (TS22).
    OutageIsOutOfRange,
    /// Deliberate bug: a load from the store is cancelled when the fetch that started it returns (TS19).
    LoadEndsWithRequest,
    /// Deliberate bug: bytes from the store are served without verifying their checksum (TS3).
    RemoteChecksumIgnored,
    /// Deliberate bug: a consumer group holds an uncharged copy of the member id for each assigned partition, and an
    /// upgrade keeps partitions that do not exist. Ids have no length limit.
    CopiesMemberIdPerPartition,
    /// Deliberate bug: an offset commit writes a record for every element, also for a repeated partition, and the size
    /// of the step has no limit. Ids have no length limit.
    UnboundedOffsetCommit,
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Enables `bug` on the current thread, or disables all bugs if it is `None`.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Enables the bug of [`Bug::MEMORY_BUGS`] with this name on the current thread, or disables all bugs if there is none.
pub fn plant_by_name(name: &str) {
    plant(Bug::MEMORY_BUGS.into_iter().find(|bug| format!("{bug:?}") == name));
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
