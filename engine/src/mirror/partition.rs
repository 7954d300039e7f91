//! Decides what one mirrored partition fetches, checks and appends. Does no I/O and reads no clock.
//!
//! After every change of a leader or a connection, the partition proves that the source's log continues the local one
//! (M10). It first asks where the source's epoch of its last batch ends. It then fetches that batch again and compares
//! it. Only then does it copy. The local log end is its only cursor.
//!
//! Invariants: a batch is appended only if the position has its source epoch (M9). Only a later batch, or the source's
//! log start, proves a gap (M4).

use std::ops::Range;

use engine_metadata::mirrors::{Position, Stop, StopReason};
use engine_runtime::limits::MAX_LOG_END_OFFSET;
use engine_storage::shard::{BatchSummary, MirroredLog};
use wire::record::control::{is_reset_marker, parse_marker};
use wire::record::{BatchError, BatchView, batches};

/// The most offsets between the log start and a new batch. Each 2³¹ of them take a segment, even without records.
const MAX_SPAN: i64 = 1 << 48;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unchecked,
    /// The epochs agree, or cannot be compared.
    EpochChecked,
    /// The next fetch begins with this local batch.
    Overlap(BatchSummary),
    /// The source has rejected this fetch offset.
    OutOfRange(i64),
    /// The source's log begins at this offset, which is at or beyond the local log end.
    Resume(i64),
    Copying,
}

/// The next request that a partition needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// The end of this epoch on the source, for [`PartitionCopy::on_epoch_end`].
    EpochEnd(i32),
    /// The last local batch, for [`PartitionCopy::on_last_batch`].
    LastBatch,
    /// The source's earliest and latest offsets, for [`PartitionCopy::on_offsets`].
    Offsets,
    /// The records from this offset on, for [`PartitionCopy::plan`].
    Fetch(i64),
}

/// The reason why a partition cannot continue now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The partition must stop (M11).
    Stop(Stop),
    /// The source's answers contradict each other. The partition starts again with new metadata.
    Retry(&'static str),
}

fn stop<T>(reason: StopReason, detail: String) -> Result<T, Failure> {
    Err(Failure::Stop(Stop { reason, detail }))
}

/// One partition of a Fetch response without an error.
#[derive(Debug, Clone, Copy)]
pub struct Fetched<'a> {
    /// The source's log start offset.
    pub start: i64,
    /// The source's last stable offset, or −1.
    pub stable_end: i64,
    /// The source's high watermark.
    pub end: i64,
    /// Unchecked batches. The last may be incomplete.
    pub records: &'a [u8],
}

/// The local facts for a decision.
#[derive(Debug, Clone, Copy)]
pub struct Local<'a> {
    /// The leader's log.
    pub log: MirroredLog,
    /// The position in the leader's metadata.
    pub position: &'a Position,
    /// The local leader epoch.
    pub leader_epoch: i32,
    /// The time at which the log last had all records of the source, as far as this leader knows, or 0. Like `now_ms`,
    /// it is in milliseconds since the Unix epoch.
    pub caught_up_ms: i64,
    /// The current time.
    pub now_ms: i64,
}

/// The changes to the log that a response calls for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Plan {
    /// Nothing may be appended until the log is committed and the metadata has this position.
    Record(Position),
    /// The steps, in the order of the fields.
    Append {
        /// True if the source has deleted every local offset. All in-sync replicas must then delete them too.
        deletes_log: bool,
        /// True if offsets are skipped, so that a reset marker must end the open transactions (M7).
        resets: bool,
        /// The offset that fillers must reach, at least the log end.
        fill_to: i64,
        /// The checked batches in [`Fetched::records`]. Fillers cover the gaps, and the batches without records.
        batches: Range<usize>,
    },
}

/// A time up to which a log has missed no tombstone (M12). See [`Position::complete_ms`].
#[derive(Debug, Clone, Copy, Default)]
struct Completeness {
    ms: i64,
    /// See [`Position::empty_epoch`]. A first copy can take a value from one replica of the source, although another
    /// replica has long removed the value and its tombstone.
    empty_epoch: Option<i32>,
}

/// The state of one partition's copy on its leader.
#[derive(Debug, Clone)]
pub struct PartitionCopy {
    stage: Stage,
    /// The source's current leader epoch, which every request names, or −1.
    source_epoch: i32,
    /// The last batch that this leader has read or appended.
    last: Option<BatchSummary>,
    /// The source's log start offset in the last response after the checks.
    source_start: i64,
    /// The log end at the last time when the source had no batch to compare it with.
    unverified_end: i64,
    /// The last time at which the log had no records.
    empty: Completeness,
    /// True if the log ended with skipped offsets when the current check began.
    ends_with_skip: bool,
}

impl Default for PartitionCopy {
    fn default() -> PartitionCopy {
        PartitionCopy {
            stage: Stage::Unchecked,
            source_epoch: -1,
            last: None,
            source_start: 0,
            unverified_end: 0,
            empty: Completeness::default(),
            ends_with_skip: false,
        }
    }
}

impl PartitionCopy {
    /// Begins again with a source leader in `source_epoch`.
    pub fn restart(&mut self, source_epoch: i32) {
        self.source_epoch = source_epoch;
        self.stage = Stage::Unchecked;
        if planted!(MirrorSkipsDivergenceCheck) {
            self.stage = Stage::Copying;
        }
    }

    /// Returns the source's leader epoch that requests must name.
    pub fn source_epoch(&self) -> i32 {
        self.source_epoch
    }

    /// Returns true once the source's log is known to continue the local one.
    pub fn is_checked(&self) -> bool {
        self.stage == Stage::Copying
    }

    /// Returns true if the source has deleted every local offset, so that the next response empties the log (M7).
    pub fn is_resuming(&self) -> bool {
        matches!(self.stage, Stage::Resume(_))
    }

    /// Returns the offset to which the local log start must advance, as far as the log is committed (M6).
    pub fn wanted_start(&self) -> i64 {
        self.source_start
    }

    /// Returns the offset below which no record may be kept for a group, because it precedes a skip (M7).
    pub fn required_start(&self, position: &Position) -> i64 {
        self.unverified_end.max(position.skipped_end)
    }

    /// Returns the next request.
    ///
    /// # Errors
    /// If the partition cannot be checked.
    pub fn next(&mut self, log: &MirroredLog, position: &Position) -> Result<Next, Failure> {
        if self.stage == Stage::Unchecked {
            check_attachment(log, position)?;
            self.ends_with_skip = log.end == position.skipped_end;
            if planted!(MirrorRequiresEpochOfSkip) {
                self.ends_with_skip = false;
            }
            let epoch = position.last_epoch(log.end, log.last_leader_epoch);
            if (0..epoch).contains(&self.source_epoch) {
                return Err(Failure::Retry("the source reports an older leader epoch than that of the copied records"));
            }
            if epoch >= 0 && log.end > 0 {
                return Ok(Next::EpochEnd(epoch));
            }
            self.stage = Stage::EpochChecked;
        }
        if self.stage == Stage::EpochChecked {
            match self.last.filter(|last| last.end_offset == log.end) {
                _ if log.start >= log.end => self.stage = Stage::Copying,
                Some(last) => self.stage = Stage::Overlap(last),
                None => return Ok(Next::LastBatch),
            }
        }
        Ok(if matches!(self.stage, Stage::OutOfRange(_)) { Next::Offsets } else { Next::Fetch(self.fetch_offset(log)) })
    }

    fn fetch_offset(&self, log: &MirroredLog) -> i64 {
        match self.stage {
            Stage::Overlap(_) => log.end - 1,
            Stage::Resume(offset) => offset.max(log.end),
            _ => log.end,
        }
    }

    /// Handles the source's answer about the epoch `asked`: the largest epoch up to that one, and its end offset.
    ///
    /// # Errors
    /// If the source does not have the last local batch in that epoch.
    pub fn on_epoch_end(&mut self, log: &MirroredLog, asked: i32, (epoch, end): (i32, i64)) -> Result<(), Failure> {
        if !continues(asked, log.end, self.ends_with_skip, (epoch, end)) {
            let detail = format!(
                "the copy has offsets up to {} from the source's leader epoch {asked}, but on the source epoch \
                 {epoch} ends at offset {end}, as after an unclean election",
                log.end
            );
            return stop(StopReason::Diverged, detail);
        }
        self.stage = Stage::EpochChecked;
        Ok(())
    }

    /// Handles the last local batch, or its absence.
    pub fn on_last_batch(&mut self, last: Option<BatchSummary>) {
        self.last = last;
        self.stage = last.map_or(Stage::Copying, Stage::Overlap);
    }

    /// Handles OFFSET_OUT_OF_RANGE.
    pub fn on_out_of_range(&mut self, log: &MirroredLog) {
        self.stage = Stage::OutOfRange(self.fetch_offset(log));
    }

    /// Handles the source's log start offset and high watermark.
    ///
    /// # Errors
    /// If the source's log does not reach the local log end.
    pub fn on_offsets(&mut self, log: &MirroredLog, earliest: i64, latest: i64) -> Result<(), Failure> {
        match self.stage {
            Stage::OutOfRange(rejected) if earliest > rejected => self.stage = Stage::Resume(earliest),
            _ if latest < log.end => {
                let detail = format!("the copy ends at offset {}, but the source's log ends at {latest}", log.end);
                return stop(StopReason::Diverged, detail);
            }
            _ => return Err(Failure::Retry("the source has rejected an offset that it has")),
        }
        Ok(())
    }

    /// Checks a response to the fetch that [`PartitionCopy::next`] has asked for.
    ///
    /// # Errors
    /// If the first new batch is invalid, or the logs differ. A later invalid batch is left for the next fetch.
    pub fn plan(&mut self, local: &Local<'_>, fetched: &Fetched<'_>) -> Result<Plan, Failure> {
        let log = &local.log;
        if !(0 <= fetched.start && fetched.start <= fetched.end && fetched.end < MAX_LOG_END_OFFSET) {
            return Err(Failure::Retry("the source reports impossible offsets"));
        }
        let nothing = Plan::Append { deletes_log: false, resets: false, fill_to: log.end, batches: 0..0 };
        let mut from = 0;
        match self.stage {
            Stage::Overlap(last) => {
                let Some(first) = checked_batch(fetched.records, log.end - 1)? else { return Ok(nothing) };
                check_overlap(last, BatchSummary::of(&first))?;
                from = if first.last_offset() < log.end { first.total_size() } else { 0 };
            }
            Stage::Resume(offset) if fetched.start < offset => {
                return Err(Failure::Retry("the source's log start offset has moved back"));
            }
            Stage::Resume(_) | Stage::Copying => {}
            stage => unreachable!("a partition does not fetch in the stage {stage:?}"),
        }
        if matches!(self.stage, Stage::Resume(_)) {
            self.unverified_end = log.end;
        }
        let is_resuming = matches!(self.stage, Stage::Resume(offset) if offset > log.end);
        self.stage = if is_resuming { self.stage } else { Stage::Copying };
        self.source_start = fetched.start;
        if planted!(MirrorStartsAtResumeOffset) {
            self.source_start = log.end;
        }
        let first = checked_batch(&fetched.records[from..], log.end)?;
        let mut next = match &first {
            Some(first) => Some((first.partition_leader_epoch(), first.base_offset().max(log.end))),
            // The end of a log is the boundary of a batch, so fillers can reach it.
            None => {
                (fetched.start == fetched.end && fetched.start > log.end).then_some((self.source_epoch, fetched.end))
            }
        };
        if planted!(MirrorFillsEmptyResponse) && next.is_none() && fetched.end > log.end {
            next = Some((local.position.epoch, fetched.end));
        }
        let Some((epoch, fill_to)) = next else { return Ok(nothing) };
        let is_deleted = fetched.start > log.end || fetched.start == log.end && self.unverified_end == log.end;
        let skips = fetched.start > log.end && fill_to > log.end;
        if is_deleted || log.start >= log.end {
            self.empty = Completeness { ms: local.now_ms, empty_epoch: Some(self.source_epoch) };
        }
        check_gap(log.start, log.end..fill_to, fetched.end)?;
        let to = from + self.usable_bytes(local, &fetched.records[from..], epoch, fetched.end)?;
        if let Some(position) = self.position_before(local, epoch, skips.then_some(fill_to)) {
            return Ok(Plan::Record(position));
        }
        self.stage = Stage::Copying;
        let mut resets = skips && log.end > 0;
        if planted!(MirrorSkipKeepsTransactions) {
            resets = false;
        }
        // The leader may have deleted its log already, but has not waited for its followers then.
        let deletes_log = resets || is_deleted && log.start < log.end;
        Ok(Plan::Append { deletes_log, resets, fill_to, batches: from..to })
    }

    /// Returns the length of the leading batches that are valid and have the source epoch `epoch`.
    fn usable_bytes(&self, local: &Local<'_>, records: &[u8], epoch: i32, source_end: i64) -> Result<usize, Failure> {
        let mut may_have_missed = self.may_have_missed_removals(local);
        if planted!(MirrorIgnoresCompaction) {
            may_have_missed = false;
        }
        let mut end = local.log.end;
        let mut bytes = 0;
        for batch in batches(records).map_while(Result::ok).take_while(|it| it.partition_leader_epoch() == epoch) {
            let is_first = bytes == 0;
            // The caller has checked the syntax of the first batch.
            let checked = if is_first { Ok(()) } else { check_syntax(&batch, end) };
            let checked = checked.and_then(|()| check_gap(local.log.start, end..batch.base_offset(), source_end));
            let checked = checked.and_then(|()| check_place(&batch, end, is_first, may_have_missed));
            match checked {
                Err(failure) if is_first => return Err(failure),
                Err(_) => break,
                Ok(()) => bytes += batch.total_size(),
            }
            end = batch.last_offset() + 1;
        }
        Ok(bytes)
    }

    /// Returns true if the source of a compacted log may have removed a tombstone or a marker that the copy needs
    /// (M12).
    fn may_have_missed_removals(&self, local: &Local<'_>) -> bool {
        let behind_ms = local.now_ms.saturating_sub(self.completeness(local).ms);
        local.log.delete_retention_ms.is_some_and(|retention_ms| behind_ms > retention_ms / 2)
    }

    /// Returns the last time at which the log was empty or complete, or 0. A time in the future proves nothing: the
    /// clock has gone back since, or was another leader's. A small difference between clocks is tolerated.
    fn completeness(&self, local: &Local<'_>) -> Completeness {
        let mut latest_ms = local.now_ms.saturating_add(local.log.delete_retention_ms.unwrap_or(0) / 8);
        if planted!(MirrorTrustsFutureTime) {
            latest_ms = i64::MAX;
        }
        let stored = Completeness { ms: local.position.complete_ms, empty_epoch: local.position.empty_epoch };
        let caught_up = Completeness { ms: local.caught_up_ms, empty_epoch: None };
        let times = [self.empty, stored, caught_up].into_iter().filter(|time| time.ms <= latest_ms);
        let valid = times.filter(|time| time.empty_epoch.is_none_or(|epoch| epoch == self.source_epoch));
        valid.max_by_key(|time| time.ms).unwrap_or_default()
    }

    /// Returns the position that the metadata needs before batches of `epoch` follow, and before a skip to `skip_end`.
    fn position_before(&self, local: &Local<'_>, epoch: i32, skip_end: Option<i64>) -> Option<Position> {
        let Local { log, position, leader_epoch, .. } = *local;
        let skip_end = skip_end.filter(|end| *end > position.skipped_end);
        let is_current = position.epoch == epoch && position.first_offset <= log.end && position.attachment.is_none();
        if is_current && position.version > 0 && skip_end.is_none() {
            return None;
        }
        // The offsets below the first record of a new copy have never been part of the mirror.
        let skipped =
            skip_end.filter(|_| log.end > 0).map_or(0, |end| (end - log.end.max(position.skipped_end)) as u64);
        let own_start = if position.attachment.is_some() { log.start } else { 0 };
        let Completeness { ms: complete_ms, empty_epoch } = self.completeness(local);
        Some(Position {
            version: position.version.wrapping_add(1),
            epoch,
            first_offset: log.end,
            previous_epoch: position.last_epoch(log.end, log.last_leader_epoch),
            leader_epoch,
            complete_ms,
            empty_epoch,
            skipped_offsets: position.skipped_offsets.saturating_add(skipped),
            skipped_end: skip_end.unwrap_or(position.skipped_end).max(own_start),
            attachment: None,
            stop: None,
        })
    }

    /// Returns a position with a current [`Position::complete_ms`], if the next leader will need one (M12).
    pub fn refreshed_position(&self, local: &Local<'_>) -> Option<Position> {
        let position = local.position;
        let Completeness { ms: complete_ms, empty_epoch } = self.completeness(local);
        let is_due = (complete_ms - position.complete_ms).abs() > local.log.delete_retention_ms? / 8
            || empty_epoch != position.empty_epoch;
        // Before the check, the source's epoch can be from outdated metadata.
        let is_certain = self.is_checked() || position.empty_epoch.is_none();
        (is_due && is_certain && position.version > 0).then(|| Position {
            version: position.version.wrapping_add(1),
            complete_ms,
            empty_epoch,
            ..position.clone()
        })
    }

    /// Notes the last batch that has been appended.
    pub fn on_appended(&mut self, last: BatchSummary) {
        self.last = Some(last);
    }

    /// Returns true if `log`, which has the batches of `fetched`, has all records of the source.
    pub fn is_caught_up(&self, log: &MirroredLog, fetched: &Fetched<'_>) -> bool {
        self.is_checked() && log.end >= fetched.end
    }

    /// Returns the offset below which the open transactions have committed, if a log that is caught up has one that the
    /// source has ended (M12). `is_corelog` describes the source.
    ///
    /// A replica of Corelog can have the records of a committed transaction without its marker (compaction K9). Any
    /// other marker goes at least `delete.retention.ms` after its records.
    ///
    /// # Errors
    /// If the missing marker may have been an abort marker.
    pub fn find_missing_markers(
        &self,
        local: &Local<'_>,
        fetched: &Fetched<'_>,
        is_corelog: bool,
    ) -> Result<Option<i64>, Failure> {
        if planted!(MirrorIgnoresCompaction) {
            return Ok(None);
        }
        // Kafka reads the two offsets one after the other. A marker between them is not in the response.
        let stable_end = if fetched.stable_end <= fetched.end { fetched.stable_end } else { -1 };
        let is_checked = self.is_caught_up(&local.log, fetched);
        match local.log.first_open_offset.filter(|first| is_checked && (*first).max(fetched.start) < stable_end) {
            None => Ok(None),
            Some(_)
                if is_corelog && local.log.delete_retention_ms.is_some() && !self.may_have_missed_removals(local) =>
            {
                Ok(Some(stable_end))
            }
            Some(first) => stop(
                StopReason::MissedCompaction,
                format!("the source has ended the transaction at offset {first}, but no longer has its marker"),
            ),
        }
    }
}

/// Returns false if the source's answer about the epoch `asked` shows that it does not have a log that ends at
/// `log_end` in that epoch. The answer is the largest epoch up to that one, and its end offset.
pub(super) fn continues(asked: i32, log_end: i64, ends_with_skip: bool, (epoch, end): (i32, i64)) -> bool {
    // A skip can have an epoch in which the source wrote nothing. The source's other replicas do not know that epoch.
    let has_epoch = epoch == asked || epoch < asked && ends_with_skip;
    end < 0 || has_epoch && end >= log_end
}

/// Checks that an attached log has only batches that the source has copied from it (M21).
fn check_attachment(log: &MirroredLog, position: &Position) -> Result<(), Failure> {
    if planted!(MirrorAttachesBeyondCut) {
        return Ok(());
    }
    let Some((cut, epoch)) = position.attachment else { return Ok(()) };
    if log.end > cut || epoch >= 0 && log.last_leader_epoch.is_some_and(|last| last != epoch) {
        let detail = format!("the attached log has records that the source did not have at its cut, offset {cut}");
        return stop(StopReason::Diverged, detail);
    }
    Ok(())
}

/// Compares the last local batch with the source's first batch from that batch's last offset on. Compaction on either
/// side leaves nothing to compare.
fn check_overlap(local: BatchSummary, source: BatchSummary) -> Result<(), Failure> {
    if !local.has_records || !source.has_records || source.base_offset >= local.end_offset {
        return Ok(());
    }
    let has_same_offsets = source.base_offset == local.base_offset && source.end_offset == local.end_offset;
    if has_same_offsets && local.original_crc.zip(source.original_crc).is_none_or(|(own, other)| own == other) {
        return Ok(());
    }
    stop(StopReason::Diverged, format!("the source has other records than the copy at offset {}", local.end_offset - 1))
}

/// Returns the first batch of `records` if it is complete. It must reach `offset`.
fn checked_batch(records: &[u8], offset: i64) -> Result<Option<BatchView<'_>>, Failure> {
    match BatchView::parse(records) {
        Ok(batch) => check_syntax(&batch, offset).map(|()| Some(batch)),
        Err(BatchError::Truncated { .. }) => Ok(None),
        Err(BatchError::UnsupportedMagic(magic @ (0 | 1))) => {
            stop(StopReason::InvalidBatch, format!("the source has the old message format {magic} at offset {offset}"))
        }
        Err(_) => stop(StopReason::InvalidBatch, format!("the source has sent a malformed batch at offset {offset}")),
    }
}

/// Checks the format of a batch that must reach `offset` (M3).
fn check_syntax(batch: &BatchView<'_>, offset: i64) -> Result<(), Failure> {
    let attributes = batch.attributes();
    let delta = i64::from(batch.last_offset_delta());
    let has_valid_offsets = delta >= 0 && (0..MAX_LOG_END_OFFSET - delta - 1).contains(&batch.base_offset());
    // Only a reset marker has the highest producer id.
    let has_id = (0..i64::MAX).contains(&batch.producer_id()) || is_reset_marker(batch);
    let has_producer = has_id && batch.producer_epoch() >= 0;
    let defect = match i64::from(batch.record_count()) {
        _ if !batch.crc_ok() => "a wrong CRC",
        _ if !has_valid_offsets => "impossible offsets",
        _ if batch.last_offset() < offset => "offsets that do not ascend",
        count if !(0..=delta + 1).contains(&count) => "an impossible record count",
        0 => return Ok(()),
        _ if attributes.codec().is_none() => "an unknown compression codec",
        _ if attributes.is_transactional() && !has_producer => "a transaction without a producer",
        _ if attributes.is_control() && (delta > 0 || parse_marker(batch).is_err()) => "a malformed marker",
        _ => return Ok(()),
    };
    stop(StopReason::InvalidBatch, format!("the source has sent a batch with {defect} at offset {offset}"))
}

/// Checks that fillers may cover `gap`, which can be empty, in a log that starts at `log_start` (M4).
fn check_gap(log_start: i64, gap: Range<i64>, source_end: i64) -> Result<(), Failure> {
    if gap.end - log_start > MAX_SPAN {
        let detail =
            format!("the source continues at offset {}, too far from the copy's start at {log_start}", gap.end);
        return stop(StopReason::InvalidBatch, detail);
    }
    // No CRC covers a base offset. A batch without a gap may exceed the high watermark, which Kafka reads first.
    if !gap.is_empty() && gap.end > source_end {
        return Err(Failure::Retry("the source skips to an offset beyond its high watermark"));
    }
    Ok(())
}

/// Checks that a batch can follow the offset `end`.
fn check_place(batch: &BatchView<'_>, end: i64, is_first: bool, may_have_missed: bool) -> Result<(), Failure> {
    if batch.base_offset() < end && (batch.record_count() > 0 || !is_first) {
        return stop(StopReason::Diverged, format!("the copy ends at offset {end}, inside a batch of the source"));
    }
    if may_have_missed && (batch.base_offset() > end || batch.record_count() <= batch.last_offset_delta()) {
        let detail = format!(
            "the source has compacted offset {end}, and the copy may have missed a tombstone: it was behind for half \
             of the source's delete.retention.ms, or the source's leader changed during the first copy"
        );
        return stop(StopReason::MissedCompaction, detail);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
