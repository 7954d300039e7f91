//! Orders the groups by their number of members, so that the largest is known without a scan.

use std::collections::{BTreeMap, BTreeSet};

use engine_runtime::stats::limits::Limit;

use super::Group;

/// The limit that applies to a group's type, and the group's number of members.
pub(super) type GroupSize = (Limit, usize);

impl Group {
    /// Returns the group's size, or `None` if it has no members.
    pub(super) fn size(&self) -> Option<GroupSize> {
        let size = match_group!(
            self,
            group => (Limit::ClassicGroupMembers, group.members().len()),
            group => (group.member_limit(), group.len())
        );
        (size.1 > 0).then_some(size)
    }
}

/// The groups that have members, as (number of members, group id), for each type of group.
#[derive(Default)]
pub(super) struct GroupSizes(BTreeMap<Limit, BTreeSet<(usize, String)>>);

impl GroupSizes {
    /// Records that the size of group `id` has changed from `before` to `after`.
    pub(super) fn update(&mut self, id: &str, before: Option<GroupSize>, after: Option<GroupSize>) {
        if before == after {
            return;
        }
        if let Some((limit, members)) = before {
            let was_listed = self.0.entry(limit).or_default().remove(&(members, id.to_owned()));
            assert!(was_listed, "a group must be listed under its previous size");
        }
        if let Some((limit, members)) = after {
            self.0.entry(limit).or_default().insert((members, id.to_owned()));
        }
    }

    /// Returns the number of members and the id of the largest group to which `limit` applies.
    pub(super) fn largest(&self, limit: Limit) -> Option<(usize, &str)> {
        self.0.get(&limit)?.last().map(|(members, id)| (*members, id.as_str()))
    }
}
