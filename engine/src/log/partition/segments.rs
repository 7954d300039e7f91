//! Which segments a log has, replaces and gives up, and the one that is open.
//!
//! Invariants: they are in order, and only the last one may take batches. The files of one that the log does not have any more
//! stay until no durable checkpoint names it.

use std::io;
use std::ops::Deref;

use super::open_files::Place;
use crate::log::PartitionId;
use crate::log::segment::{ActiveSegment, Segment, SegmentName};

/// Whether the durable checkpoint names segments that are not the log's any more: their files must stay until it does not.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outdated {
    No,
    /// It does until the one is durable that is being written.
    Until,
    Yes,
}

/// The segments of a log, oldest first.
pub(crate) struct Segments {
    /// Of the unsealed one as the checkpoint has it.
    list: Vec<Segment>,
    /// The unsealed segment's files, once it has been opened. Boxed, for idle logs have none.
    pub(super) active: Option<Box<ActiveSegment>>,
    /// What entitles the log to have them open.
    pub(super) place: Option<Place>,
    outdated: Outdated,
}

impl Deref for Segments {
    type Target = [Segment];

    fn deref(&self) -> &[Segment] {
        &self.list
    }
}

impl Segments {
    /// As a checkpoint has them.
    pub(super) fn restore(list: Vec<Segment>) -> Segments {
        Segments { list, active: None, place: None, outdated: Outdated::No }
    }

    /// No file is open from now on.
    pub(super) fn close(&mut self) {
        (self.active, self.place) = (None, None);
    }

    /// Whether no durable checkpoint names one that is not the log's any more.
    pub(super) fn are_as_checkpointed(&self) -> bool {
        self.outdated == Outdated::No
    }

    /// What a checkpoint says of them that is written now.
    pub(super) fn record(&mut self) -> Vec<Segment> {
        if self.outdated == Outdated::Yes {
            self.outdated = Outdated::Until;
        }
        self.list.clone()
    }

    /// It is durable.
    pub(super) fn on_checkpoint(&mut self) {
        if self.outdated == Outdated::Until {
            self.outdated = Outdated::No;
        }
    }

    /// Whether the segment is still one of them.
    pub(super) fn has(&self, name: SegmentName) -> bool {
        self.list.iter().any(|segment| segment.name() == name)
    }

    /// Where these are among them; `None` if they are not there any more, or not as they were.
    pub(super) fn place_of(&self, segments: &[Segment]) -> Option<usize> {
        let at = self.list.iter().position(|segment| segment.name() == segments[0].name())?;
        // A log that was cut has shorter ones under the same names.
        let is_same =
            |(now, then): (&Segment, &Segment)| now.name() == then.name() && now.end_offset == then.end_offset;
        let are_there = at + segments.len() <= self.list.len() && self.list[at..].iter().zip(segments).all(is_same);
        are_there.then_some(at)
    }

    /// Those from `at` on, as many as `old`, are that one from now on, or nothing.
    pub(super) fn replace(&mut self, at: usize, old: &[Segment], mut new: Option<Segment>) {
        if planted!(OlderGenerationSurvives) {
            new = old.first().copied();
        }
        self.list.splice(at..at + old.len(), new);
        self.outdated = Outdated::Yes;
    }

    /// How many lie before the log's start. One that is not sealed does when nothing is written to it any more, and what is
    /// drained `ends` before the start.
    pub(super) fn old(&self, log_start_offset: i64, drained_end_offset: i64, is_draining: bool) -> usize {
        let ends = !is_draining && drained_end_offset <= log_start_offset;
        // An empty one at the end is where the log goes on.
        let is_next = |segment: &Segment| segment.size == 0 && segment.base_offset == drained_end_offset;
        let is_old = |segment: &&Segment| {
            segment.end_offset <= log_start_offset && (segment.sealed || ends) && !is_next(segment)
        };
        self.list.iter().take_while(is_old).count()
    }

    /// Gives the first ones up; gives their bytes, `None` if there are none.
    pub(super) fn give_up(&mut self, old: usize) -> Option<u64> {
        if old == self.list.len() {
            self.close();
        }
        if old == 0 {
            return None;
        }
        self.outdated = Outdated::Yes;
        Some(self.list.drain(..old).map(|segment| segment.size).sum())
    }

    /// They end before that one from now on, with `last` in its place.
    pub(super) fn end_before(&mut self, first_gone: SegmentName, last: Option<Segment>) {
        let count = self.list.iter().position(|segment| segment.name() == first_gone);
        self.list.truncate(count.expect("while a log is cut nobody removes what is above"));
        self.list.extend(last);
        self.close();
        self.outdated = Outdated::Yes;
    }

    /// The file of that one is as short as it says.
    pub(super) fn lost_excess(&mut self, name: SegmentName) {
        let same = self.list.iter_mut().find(|known| known.name() == name);
        same.into_iter().for_each(|known| known.has_excess = false);
    }

    /// Changes when they were received; whether any was.
    pub(super) fn change_ages(&mut self, change: impl Fn(u32) -> u32) -> bool {
        let mut is_changed = false;
        for segment in &mut self.list {
            let received_s = change(segment.received_s);
            is_changed |= received_s != segment.received_s;
            segment.received_s = received_s;
        }
        if let Some(active) = &mut self.active {
            active.segment.received_s = change(active.segment.received_s);
        }
        is_changed
    }

    /// That one was received then, if not later.
    pub(super) fn note_age(&mut self, base_offset: i64, received_s: u32) {
        let active = self.active.iter_mut().map(|active| &mut active.segment);
        let same = self.list.iter_mut().chain(active).filter(|segment| segment.base_offset == base_offset);
        same.for_each(|segment| segment.received_s = segment.received_s.max(received_s));
    }

    #[cfg(test)]
    pub(super) fn list_mut(&mut self) -> &mut Vec<Segment> {
        &mut self.list
    }

    /// A new one takes the next batches.
    pub(super) fn begin(&mut self, active: ActiveSegment) {
        self.list.push(active.segment);
        self.active = Some(Box::new(active));
    }

    /// The last one is open again.
    pub(super) fn reopened(&mut self, active: ActiveSegment) {
        self.set_last(active.segment);
        self.active = Some(Box::new(active));
    }

    /// The active one's files are sealed: the next bytes go to another one.
    pub(super) fn seal_active(&mut self) {
        let active = self.active.take().expect("a segment is being sealed");
        self.set_last(Segment { sealed: true, ..active.segment });
    }

    /// The last one takes no more batches, though it is neither cut to its length nor indexed as a sealed one is: its file
    /// failed. What of it can be read is served, and the rest is answered as damaged.
    pub(super) fn leave_last(&mut self, id: PartitionId, why: &io::Error) {
        self.active = None;
        let Some(last) = self.list.last().copied() else { return };
        tracing::error!(partition = %id, segment = last.base_offset, "a segment takes no more batches, the log goes on in a new one: {why}");
        match last.size {
            // A new one has its name.
            0 => drop(self.list.pop()),
            _ => self.set_last(Segment { sealed: true, ..last }),
        }
    }

    /// That is the last one, or what has become of it.
    pub(super) fn set_last(&mut self, segment: Segment) {
        match self.list.last_mut() {
            Some(last) if last.base_offset == segment.base_offset => {
                assert!(
                    !last.sealed && last.end_offset <= segment.end_offset,
                    "a segment only grows, until it is sealed: {last:?}, {segment:?}"
                );
                *last = segment;
            }
            last => {
                assert!(last.is_none_or(|last| last.base_offset < segment.base_offset), "segments are in order");
                self.list.push(segment);
            }
        }
    }
}
