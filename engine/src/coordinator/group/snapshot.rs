//! Writes a snapshot: appends all groups and committed offsets to the coordinator's log again, so that older records
//! can be deleted. See [`super::super::snapshots`].
//!
//! A snapshot is written in small chunks, and a large group may span several. Groups come first, in id order, and
//! offsets follow.
//!
//! Invariant: the snapshot contains only group state that was already persisted, never the in-memory state of an
//! unfinished rebalance.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::{Group, GroupCoordinator};
use crate::coordinator::snapshots::{SnapshotChunk, SnapshotProgress};
use crate::coordinator::{Context, Record, Step};

/// The position at which a partly written snapshot resumes. A snapshot writes all groups to the coordinator's log
/// again, a few at a time, so that older records can be deleted.
#[derive(Debug, Default)]
pub(super) enum SnapshotCursor {
    /// No group has been written to the snapshot yet.
    #[default]
    Start,
    /// Only part of a group has been written to the snapshot. Holds the group id and the id of the last member written.
    Member(String, String),
    /// The snapshot has written all groups up to and including the one with this id.
    Group(String),
    /// All groups have been written to the snapshot.
    Done,
}

/// Returns the ids of the group members that a snapshot still has to write: those that sort after `after`, or all if it
/// is `None`. Includes former members that still have a target assignment in `targets`.
pub(super) fn ids_after<'a, M, T>(
    members: &'a BTreeMap<String, M>,
    targets: &'a BTreeMap<String, T>,
    after: Option<&str>,
) -> BTreeSet<&'a str> {
    let from = || (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
    let members = members.range::<str, _>(from()).map(|(id, _)| id.as_str());
    members.chain(targets.range::<str, _>(from()).map(|(id, _)| id.as_str())).collect()
}

impl GroupCoordinator {
    /// Notes that `records` were appended to the coordinator's log, starting at `first_offset`. The coordinator tracks
    /// the log's growth to decide when to write the next snapshot of its state.
    pub(crate) fn on_appended(&mut self, first_offset: i64, records: &[Record]) {
        for (offset, record) in (first_offset..).zip(records) {
            self.snapshots.track_record(offset, record.size_bytes());
        }
    }

    /// Writes the next few records of the current snapshot. If none is in progress, starts one provided that the log
    /// has grown enough.
    ///
    /// A snapshot appends all groups and committed offsets to the log again, so that older records can be deleted.
    pub(super) fn continue_snapshot(&mut self, context: &Context<'_>, step: &mut Step) {
        if !self.snapshots.is_running() {
            let groups: u64 = self.groups.iter().map(|(id, group)| id.len() as u64 + group.size_bytes()).sum();
            if !self.snapshots.begin(groups + self.offsets.size_bytes() + self.baselines.bytes() as u64) {
                return;
            }
            self.snapshot_cursor = SnapshotCursor::Start;
            self.offsets.begin_snapshot();
        }
        let mut chunk = self.snapshots.next_chunk();
        self.write_groups(context.wall_clock_ms, &mut chunk, step);
        let progress = match self.snapshot_cursor {
            SnapshotCursor::Done => self.offsets.continue_snapshot(&mut chunk, step),
            _ => SnapshotProgress::More,
        };
        self.snapshots.finish_chunk(context.now_ms, progress, step);
    }

    fn write_groups(&mut self, now_ms: i64, chunk: &mut SnapshotChunk, step: &mut Step) {
        while !chunk.is_full() {
            let (from, after) = match &self.snapshot_cursor {
                SnapshotCursor::Start => (Bound::Unbounded, None),
                SnapshotCursor::Member(group, member) => (Bound::Included(group.as_str()), Some((group, member))),
                SnapshotCursor::Group(group) => (Bound::Excluded(group.as_str()), None),
                SnapshotCursor::Done => return,
            };
            let Some((id, group)) = self.groups.range::<str, _>((from, Bound::Unbounded)).next() else {
                self.snapshot_cursor = SnapshotCursor::Done;
                return;
            };
            // If the group was deleted since the last chunk, its tombstones are already in the log.
            let after = after.filter(|(of, _)| *of == id).map(|(_, member)| member.as_str());
            chunk.count_visit();
            if after.is_none() {
                self.baselines.records(id).for_each(|record| chunk.push(step, record));
            }
            let last = match group {
                Group::Classic(group) => {
                    group.record().into_iter().for_each(|record| chunk.push(step, record));
                    None
                }
                Group::Consumer(group) => group.write_snapshot(after, now_ms, chunk, step),
                Group::Share(group) => group.write_snapshot(after, chunk, step),
            };
            self.snapshot_cursor = match last {
                Some(member) => SnapshotCursor::Member(id.clone(), member),
                None => SnapshotCursor::Group(id.clone()),
            };
        }
    }
}

impl Group {
    /// Returns the estimated size of the group's records, in bytes.
    fn size_bytes(&self) -> u64 {
        match self {
            Group::Classic(group) => group.record().map_or(0, |record| record.size_bytes() as u64),
            Group::Consumer(group) => group.size_bytes(),
            Group::Share(group) => group.size_bytes(),
        }
    }
}
