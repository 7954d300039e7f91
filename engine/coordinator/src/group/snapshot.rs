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
use crate::snapshots::{SnapshotChunk, SnapshotProgress};
use crate::{Context, Record, Step};

/// The position at which a partly written snapshot resumes. A snapshot writes all groups to the coordinator's log
/// again, a few at a time, so that older records can be deleted.
#[derive(Debug, Default)]
pub(super) enum SnapshotCursor {
    /// No group has been written to the snapshot yet.
    #[default]
    Start,
    /// Only part of the group with this id has been written to the snapshot.
    Within(String, GroupPart),
    /// The snapshot has written all groups up to and including the one with this id.
    Group(String),
    /// All groups have been written to the snapshot.
    Done,
}

/// The records of a group that a snapshot writes next. Each variant holds the last key written, if there is one.
#[derive(Debug, Clone)]
pub(super) enum GroupPart {
    Baselines(Option<String>),
    Regexes(Option<String>),
    /// The group's own records, and then those of its members.
    Members(Option<String>),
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

fn bound_after(last: &Option<String>) -> Bound<&str> {
    last.as_deref().map_or(Bound::Unbounded, Bound::Excluded)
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
            if !self.snapshots.begin(groups + self.offsets.size_bytes() + self.baselines.record_bytes() as u64) {
                return;
            }
            self.snapshot_cursor = SnapshotCursor::Start;
            self.offsets.begin_snapshot();
        }
        let mut chunk = self.snapshots.next_chunk();
        self.write_groups(context, &mut chunk, step);
        let progress = match self.snapshot_cursor {
            SnapshotCursor::Done => self.offsets.continue_snapshot(&mut chunk, step),
            _ => SnapshotProgress::More,
        };
        self.snapshots.finish_chunk(context.now_ms, progress, step);
    }

    fn write_groups(&mut self, context: &Context<'_>, chunk: &mut SnapshotChunk, step: &mut Step) {
        while !chunk.is_full() {
            let from = match &self.snapshot_cursor {
                SnapshotCursor::Start => Bound::Unbounded,
                SnapshotCursor::Within(group, _) => Bound::Included(group.as_str()),
                SnapshotCursor::Group(group) => Bound::Excluded(group.as_str()),
                SnapshotCursor::Done => return,
            };
            let Some((id, group)) = self.groups.range::<str, _>((from, Bound::Unbounded)).next() else {
                self.snapshot_cursor = SnapshotCursor::Done;
                return;
            };
            let part = match &self.snapshot_cursor {
                SnapshotCursor::Within(of, part) if of == id => part.clone(),
                // If the group was deleted since the last chunk, its tombstones are already in the log.
                _ => GroupPart::Baselines(None),
            };
            chunk.count_visit();
            let mut push_next = |(key, record): (&str, Record)| {
                chunk.push(step, record);
                Some(key.to_owned())
            };
            let next = match (&part, group) {
                (GroupPart::Baselines(last), _) => {
                    let written = self.baselines.first_record(id, bound_after(last)).map(&mut push_next);
                    Some(written.map_or(GroupPart::Regexes(None), GroupPart::Baselines))
                }
                (GroupPart::Regexes(last), Group::Consumer(group)) => {
                    let written =
                        group.first_regex_record(bound_after(last), context.wall_clock_ms).map(&mut push_next);
                    Some(written.map_or(GroupPart::Members(None), GroupPart::Regexes))
                }
                (GroupPart::Regexes(_), _) => Some(GroupPart::Members(None)),
                (GroupPart::Members(last), group) => match_group!(
                    group,
                    group => {
                        group.record().into_iter().for_each(|record| chunk.push(step, record));
                        None
                    },
                    group => {
                        let written = group.write_snapshot(context.topics, last.as_deref(), chunk, step);
                        written.map(|it| GroupPart::Members(Some(it)))
                    }
                ),
            };
            self.snapshot_cursor = match next {
                Some(part) => SnapshotCursor::Within(id.clone(), part),
                None => SnapshotCursor::Group(id.clone()),
            };
        }
    }
}

impl Group {
    /// Returns the estimated size of the group's records, in bytes.
    fn size_bytes(&self) -> u64 {
        match_group!(self, group => group.record().map_or(0, |it| it.size_bytes() as u64), group => group.size_bytes())
    }
}
