//! Plans and applies changes of a group's offsets.

use std::collections::{BTreeMap, BTreeSet};

use credentials::shell;
use serde::Serialize;

use super::{GroupDescription, GroupKind, GroupPartition};
use crate::admin::offsets::{LogRanges, OffsetSpec, Position, check_not_a_time};
use crate::admin::{AdminClient, AdminError, AdminResult, ErrorKind, TopicPartition};

/// The position to which a group is moved in each partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SeekTarget {
    Earliest,
    Latest,
    /// The first record with at least this timestamp in milliseconds, or the end if there is none.
    Time(i64),
    /// The committed offset plus this number.
    Shift(i64),
    Offset(i64),
}

impl SeekTarget {
    /// Returns the target in a form that the parser reads back, and in words.
    fn understood(self) -> UnderstoodTarget {
        let position = match self {
            SeekTarget::Earliest => Position::Earliest,
            SeekTarget::Latest => Position::Latest,
            SeekTarget::Time(ms) => Position::Time(ms),
            SeekTarget::Offset(offset) => Position::Offset(offset),
            SeekTarget::Shift(by) => {
                let side = if by < 0 { "before" } else { "after" };
                let description = format!("{} {side} the committed one", units::count(by.unsigned_abs(), "offset"));
                return UnderstoodTarget { text: format!("{by:+}"), description };
            }
        };
        position.into()
    }
}

impl From<Position> for UnderstoodTarget {
    fn from(position: Position) -> UnderstoodTarget {
        UnderstoodTarget { text: position.to_string(), description: position.describe() }
    }
}

/// A position or the target of a seek, as it was understood.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct UnderstoodTarget {
    /// A form that means the same at any time and in any zone, such as `2026-03-01T12:00:00Z`.
    pub text: String,
    /// Such as `offset 1,200` or `2026-03-01T12:00:00Z (7 d ago)`.
    pub description: String,
}

/// Some partitions of a topic, or all of them if `partitions` is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TopicSelection {
    pub topic: String,
    pub partitions: Vec<i32>,
}

/// New offsets for a group.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct OffsetPlan {
    pub group: String,
    pub kind: GroupKind,
    /// True if the group does not exist yet.
    pub creates_group: bool,
    /// Why the plan cannot be applied now.
    pub conflict: Option<AdminError>,
    /// Null if the offsets come from another group.
    pub to: Option<UnderstoodTarget>,
    /// Sorted by topic and partition.
    pub changes: Vec<OffsetChange>,
}

#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct OffsetChange {
    pub topic: String,
    pub partition: i32,
    pub old: Option<i64>,
    pub new: i64,
    /// The high watermark.
    pub end: i64,
    /// True if the requested offset is outside the log, so that `new` is the nearest one inside it.
    pub is_clamped: bool,
    /// The text to commit with the offset.
    #[serde(skip)]
    pub(super) metadata: String,
}

impl OffsetPlan {
    fn new(
        name: &str,
        group: Option<&GroupDescription>,
        new_kind: GroupKind,
        changes: Vec<OffsetChange>,
    ) -> OffsetPlan {
        let (kind, conflict) = group.map_or((new_kind, None), |group| (group.kind, group.check_stopped().err()));
        OffsetPlan { group: name.to_owned(), kind, creates_group: group.is_none(), conflict, to: None, changes }
    }
}

/// Returns the partitions in which `group` has an offset.
fn committed(group: Option<&GroupDescription>) -> BTreeMap<TopicPartition, &GroupPartition> {
    let partitions = group.into_iter().flat_map(|group| &group.partitions);
    partitions.filter(|it| it.committed.is_some()).map(|it| (it.id(), it)).collect()
}

impl AdminClient {
    /// Plans to move a group in the partitions of `topics`, or in all its partitions if there are none. With `topics`,
    /// the group need not exist.
    pub(crate) fn plan_seek(&self, name: &str, to: SeekTarget, topics: &[TopicSelection]) -> AdminResult<OffsetPlan> {
        let group = if topics.is_empty() { Some(self.measured_group(name)?) } else { self.find_group(name)? };
        let old = committed(group.as_ref());
        // A partition with only a baseline has no offset to shift.
        let has_baseline = |it: &&GroupPartition| it.lag_from.is_some() && !matches!(to, SeekTarget::Shift(_));
        let with_baseline =
            group.iter().flat_map(|group| &group.partitions).filter(has_baseline).map(GroupPartition::id);
        let ids =
            if topics.is_empty() { old.keys().cloned().chain(with_baseline).collect() } else { self.select(topics)? };
        if ids.is_empty() {
            return Err(AdminError::invalid(format!("Group {name} has no offsets; name the topics with --topic")));
        }
        let starts = self.every_offset(ids.iter().cloned(), OffsetSpec::Earliest)?;
        let ends = self.every_offset(ids.iter().cloned(), OffsetSpec::Latest)?;
        if let SeekTarget::Offset(offset) | SeekTarget::Shift(offset) = to {
            check_not_a_time(offset, ends.values().copied())?;
        }
        let by_time = match to {
            SeekTarget::Time(ms) => self.every_offset(ids.iter().cloned(), OffsetSpec::Timestamp(ms))?,
            _ => BTreeMap::new(),
        };
        let change = |id: TopicPartition| {
            let (old, start, end) = (old.get(&id).and_then(|it| it.committed), starts[&id], ends[&id]);
            let no_offset = || AdminError::invalid(format!("Group {name} has no offset in {id} to count from"));
            let wanted = match to {
                SeekTarget::Earliest => start,
                SeekTarget::Latest => end,
                SeekTarget::Time(_) => Some(by_time[&id]).filter(|offset| (0..end).contains(offset)).unwrap_or(end),
                SeekTarget::Shift(by) => old.ok_or_else(no_offset)?.saturating_add(by),
                SeekTarget::Offset(offset) => offset,
            };
            let (new, TopicPartition { topic, partition }) = (wanted.min(end).max(start), id);
            Ok(OffsetChange { topic, partition, old, new, end, is_clamped: new != wanted, metadata: String::new() })
        };
        let changes: Vec<_> = ids.into_iter().map(change).collect::<AdminResult<_>>()?;
        if let SeekTarget::Time(_) = to {
            let skipped = starts.iter().zip(&changes).map(|((id, start), change)| {
                (id.clone(), change.old.map_or(*start, |old| old.max(*start))..change.new)
            });
            self.check_ages(LogRanges::from_iter(skipped))?;
        }
        Ok(OffsetPlan {
            to: Some(to.understood()),
            ..OffsetPlan::new(name, group.as_ref(), GroupKind::Classic, changes)
        })
    }

    /// Plans to give the group `to` the offsets that `from` has in `topics`, or in all topics if there are none.
    pub(crate) fn plan_copy(&self, from: &str, to: &str, topics: &[TopicSelection]) -> AdminResult<OffsetPlan> {
        if from == to {
            return Err(AdminError::invalid("The two groups must differ"));
        }
        let mut source = self.measured_group(from)?;
        let target = self.find_group(to)?;
        let selected = self.select(topics)?;
        // A share group starts at the baseline of a partition without older records, such as an added one.
        for partition in
            source.partitions.iter_mut().filter(|it| source.kind == GroupKind::Share && it.not_started == 0)
        {
            partition.committed = partition.committed.or(partition.lag_from);
        }
        let (mut copied, old) = (committed(Some(&source)), committed(target.as_ref()));
        copied.retain(|id, _| topics.is_empty() || selected.contains(id));
        if copied.is_empty() {
            let operand = shell::last_operand(from);
            let message = format!("Group {from} has no such offsets to copy; run `corelog group describe {operand}`");
            return Err(AdminError::new(ErrorKind::NotFound, message));
        }
        let ends = self.every_offset(copied.keys().cloned(), OffsetSpec::Latest)?;
        let changes = copied.into_iter().filter_map(|(id, it)| {
            let (old, new, end) = (old.get(&id).and_then(|it| it.committed), it.committed?, ends[&id]);
            let TopicPartition { topic, partition } = id;
            Some(OffsetChange { topic, partition, old, new, end, is_clamped: false, metadata: it.metadata.clone() })
        });
        let kind = if source.kind == GroupKind::Share { GroupKind::Share } else { GroupKind::Classic };
        Ok(OffsetPlan::new(to, target.as_ref(), kind, changes.collect()))
    }

    /// Applies the offsets of an earlier plan, given as the old and the new offset of each partition.
    pub(crate) fn set_offsets(
        &self,
        name: &str,
        offsets: BTreeMap<TopicPartition, (Option<i64>, i64)>,
    ) -> AdminResult<()> {
        let changes = offsets.into_iter().map(|(TopicPartition { topic, partition }, (old, new))| OffsetChange {
            topic,
            partition,
            old,
            new,
            end: new,
            is_clamped: false,
            metadata: String::new(),
        });
        self.apply_offsets(&OffsetPlan::new(
            name,
            self.find_group(name)?.as_ref(),
            GroupKind::Classic,
            changes.collect(),
        ))
    }

    /// Stores the offsets of `plan`, unless the group has members or has committed other offsets since it was made.
    /// A plan that has failed halfway can be applied again.
    pub(crate) fn apply_offsets(&self, plan: &OffsetPlan) -> AdminResult<()> {
        let group = self.find_group(&plan.group)?;
        group.iter().try_for_each(GroupDescription::check_stopped)?;
        let current = committed(group.as_ref());
        for change in &plan.changes {
            let id = TopicPartition::new(&change.topic, change.partition);
            if ![change.old, Some(change.new)].contains(&current.get(&id).and_then(|it| it.committed)) {
                let message = format!(
                    "The offset of group {} in {id} has changed since the preview. Nothing was changed; try again",
                    plan.group
                );
                return Err(AdminError::new(ErrorKind::Conflict, message));
            }
        }
        self.store_offsets(&plan.group, plan.kind, &plan.changes)
    }

    fn select(&self, topics: &[TopicSelection]) -> AdminResult<BTreeSet<TopicPartition>> {
        let mut ids = BTreeSet::new();
        let names = Vec::from_iter(topics.iter().map(|it| it.topic.as_str()));
        for (info, selection) in self.named_topics(&names)?.iter().zip(topics) {
            ids.extend(info.select(&selection.partitions)?);
        }
        Ok(ids)
    }
}
