//! Recovers a log's extents where they are, without copying their batches.
//!
//! A writer begins only from a state that a checkpoint has. The extents since that checkpoint therefore come before all
//! batches that are only in the journal, and continue the checkpointed segments. Recovery verifies each extent, and moves
//! the segments, their indexes, the leader epochs and the producer state over it, as the writer did. The startup's
//! checkpoint then saves the result, before anything drains, rolls, trims or prunes.

use std::io;
use std::ops::Range;
use std::path::Path;

use engine_runtime::io::Io;
use engine_runtime::limits::is_plausible_count;
use wire::record::batch::batches;

use crate::log::journal::commit_group::Entry;
use crate::log::partition::SharedLog;
use crate::log::partition::directory::{self, DirOwnership};
use crate::log::recovery::ReplayStep;
use crate::log::segment::chunk::batches_in;
use crate::log::segment::extension::{SegmentExtension, tolerate};
use crate::log::segment::extent::{Extent, ExtentReader};
use crate::log::segment::{Segment, producer_snapshot};

/// Returns the number of leading `steps` that [`replay_in_place`] may apply.
pub(crate) fn steps_in_place(steps: &[ReplayStep]) -> usize {
    let leading = steps.iter().take_while(|step| matches!(step, ReplayStep::Extent(..) | ReplayStep::Corrupt(_)));
    steps[..leading.count()].iter().rposition(|step| matches!(step, ReplayStep::Extent(..))).map_or(0, |last| last + 1)
}

/// Applies the leading extents of `steps` to `log`, which has just been restored, and removes them. Returns the offsets
/// that were found to be lost.
///
/// An extent that does not continue the segments remains in `steps`, with all that follow it. That happens only if the
/// newest checkpoint is lost. The caller must then copy those batches.
///
/// # Errors
/// On a disk failure.
pub(crate) async fn replay_in_place(
    io: &Io,
    log: &SharedLog,
    steps: &mut Vec<ReplayStep>,
) -> io::Result<Vec<Range<i64>>> {
    // In another partition's directory, the batches would not be found and would be marked as lost permanently.
    directory::check_ownership(io, log).await?;
    let dir = log.borrow().dir().clone();
    let name = log.borrow().name.clone();
    let last = log.borrow().segments().last().filter(|last| !last.sealed).cloned();
    let mut replay = ExtentReplay {
        io,
        log,
        dir: &dir,
        current: last.map(SegmentExtension::new),
        corrupt: Vec::new(),
        is_listed: true,
        is_damaged: false,
    };
    let mut reader = ExtentReader::new(io, &dir, &name);
    let mut lost = Vec::new();
    let mut done = 0;
    let mut count = steps_in_place(steps);
    while done < count {
        let intact_end = log.borrow().log_end_offset();
        match &steps[done] {
            ReplayStep::Extent(entry, extent) if replay.continues(entry, extent) => {
                match reader.read(extent, read_limit(&steps[done..count], extent)).await? {
                    Some(bytes) if starts_at(&bytes, entry.base_offset) => {
                        replay.add(entry, extent, &batches_in(&bytes, entry.base_offset..entry.end_offset)).await?;
                    }
                    Some(_) => break,
                    None => {
                        let parts = reader.split(extent, entry.base_offset..entry.end_offset);
                        if parts.len() > 1 {
                            let entry = *entry;
                            let step = |(offsets, extent): (Range<i64>, Extent)| {
                                let entry = Entry { base_offset: offsets.start, end_offset: offsets.end, ..entry };
                                ReplayStep::Extent(entry, extent)
                            };
                            count += parts.len() - 1;
                            steps.splice(done..=done, parts.into_iter().map(step));
                            continue;
                        }
                        replay.add_corrupt(intact_end..entry.end_offset, extent).await?;
                        lost.push(intact_end..entry.end_offset);
                    }
                }
            }
            ReplayStep::Corrupt(end) => {
                log.borrow_mut().mark_corrupt(*end);
                lost.push(intact_end..*end);
            }
            _ => break,
        }
        done += 1;
    }
    steps.drain(..done);
    // New batches stay away from a damaged segment.
    replay.finish_segment(replay.is_damaged).await?;
    Ok(lost)
}

fn starts_at(bytes: &[u8], base_offset: i64) -> bool {
    batches(bytes).flatten().next().is_some_and(|batch| batch.base_offset() == base_offset)
}

/// Returns how far it pays to read ahead in the segment of `first`, the extent of the first of `steps`.
fn read_limit(steps: &[ReplayStep], first: &Extent) -> u64 {
    let following = steps.iter().take(64).map_while(|step| match step {
        ReplayStep::Extent(_, extent) if extent.segment == first.segment => Some(extent.end_position()),
        _ => None,
    });
    following.last().unwrap_or(0)
}

struct ExtentReplay<'a> {
    io: &'a Io,
    log: &'a SharedLog,
    dir: &'a Path,
    /// The log's last segment, unless it is sealed.
    current: Option<SegmentExtension>,
    /// The extents of a listed segment that have failed their CRC check since the last intact one, with their offsets.
    corrupt: Vec<(Range<i64>, Extent)>,
    /// True if the checkpoint lists `current`.
    is_listed: bool,
    /// True if some extent of `current` is lost or corrupt.
    is_damaged: bool,
}

impl ExtentReplay<'_> {
    /// Returns true if `extent` lies where the writer would have put the batches of `entry`, allowing for lost extents
    /// before it.
    fn continues(&self, entry: &Entry, extent: &Extent) -> bool {
        let (end_offset, size) = match self.current.as_ref().map(SegmentExtension::segment) {
            Some(segment) if segment.base_offset == extent.segment => (segment.end_offset, segment.size),
            _ => {
                let log = self.log.borrow();
                let last = self.current.as_ref().map(SegmentExtension::segment).or(log.segments().last());
                if extent.segment < log.drained_end_offset
                    || last.is_some_and(|last| extent.segment <= last.base_offset)
                {
                    return false;
                }
                (extent.segment, 0)
            }
        };
        let is_plausible = is_plausible_count(extent.segment) && extent.end_position() <= u64::from(u32::MAX);
        let offset_order = entry.base_offset.cmp(&end_offset);
        is_plausible && offset_order.is_ge() && extent.position.cmp(&size) == offset_order
    }

    /// Adds `bytes`, the verified batches of `extent` that `entry` keeps.
    async fn add(&mut self, entry: &Entry, extent: &Extent, bytes: &[u8]) -> io::Result<()> {
        self.enter_segment(extent.segment).await?;
        let current = self.current.as_mut().expect("the extent's segment has been begun");
        self.is_damaged |= extent.position > current.segment().size;
        for (offsets, corrupt) in self.corrupt.drain(..) {
            if corrupt.position >= current.segment().size && corrupt.end_position() <= extent.position {
                current.add_corrupt(offsets, &corrupt, &[]);
            }
        }
        let aborted = self.log.borrow_mut().replay_in_place(entry, bytes);
        current.add(extent.position, bytes, entry.received_s, &aborted);
        Ok(())
    }

    /// Marks `offsets` as lost, because their `extent` is missing or has failed its CRC check.
    async fn add_corrupt(&mut self, offsets: Range<i64>, extent: &Extent) -> io::Result<()> {
        self.enter_segment(extent.segment).await?;
        self.is_damaged = true;
        self.log.borrow_mut().mark_corrupt(offsets.end);
        if self.is_listed {
            self.corrupt.push((offsets, *extent));
        } else {
            // Unless the log lists the segment, its file would be pruned, although it may be readable later.
            let aborted = self.log.borrow_mut().advance_drained_end(std::iter::empty(), offsets.end);
            self.current.as_mut().expect("the extent's segment has been begun").add_corrupt(offsets, extent, &aborted);
        }
        Ok(())
    }

    /// Makes the segment at `base_offset` the current one. Seals the previous one.
    async fn enter_segment(&mut self, base_offset: i64) -> io::Result<()> {
        if self.current.as_ref().is_some_and(|current| current.segment().base_offset == base_offset) {
            return Ok(());
        }
        self.finish_segment(true).await?;
        let mut segment = Segment::new(base_offset).owned_by(self.log.borrow().id);
        let known = self.log.borrow().producers.at_drained_end();
        let name = self.log.borrow().name.clone();
        let stored = producer_snapshot::store(self.io, &name, known, self.dir, &segment).await;
        segment.producers = tolerate(stored)?.unwrap_or_default();
        // The snapshot may be a new file.
        self.log.borrow_mut().directory_dirty = true;
        self.current = Some(SegmentExtension::new(segment));
        self.is_listed = false;
        self.is_damaged = false;
        self.corrupt.clear();
        Ok(())
    }

    /// Puts the extended segment into the log's list.
    async fn finish_segment(&mut self, seal: bool) -> io::Result<()> {
        let Some(current) = self.current.take() else { return Ok(()) };
        let mut earlier = self.log.borrow().segments().to_vec();
        earlier.retain(|segment| segment.base_offset < current.segment().base_offset);
        let segment = current.finish(self.io, self.dir, &earlier, seal).await?;
        let mut log = self.log.borrow_mut();
        log.segments.set_last(segment);
        // The checkpoint may have listed no segment. The next roll must not choose another directory.
        if log.dir_ownership == DirOwnership::None {
            log.dir_ownership = DirOwnership::Unchecked;
        }
        Ok(())
    }
}
