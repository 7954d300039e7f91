//! The groups that an identity provider lists for a user. An ACL for `Group:NAME` applies to each member.

use std::fmt;
use std::sync::Arc;

use engine_runtime::memory::heap::{block_bytes, shared_bytes};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::WILDCARD;

/// The start of a group's principal.
pub const GROUP_PREFIX: &str = "Group:";

/// Returns false for the names that no ACL can mean. `Group:*` in particular is no wildcard.
pub(super) fn is_group_name(name: &str) -> bool {
    !name.is_empty() && name != WILDCARD
}

/// A sorted set of group names, without `Group:`. Clones share the names. It is serialized as a list.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserGroups(Option<Arc<Names>>);

/// At least one name. One string holds all of them, because each connection has its own set.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Names {
    text: Box<str>,
    /// The start and the end of each name in `text`.
    bounds: Box<[(u32, u32)]>,
}

impl Names {
    fn at(&self, (start, end): (u32, u32)) -> &str {
        &self.text[start as usize..end as usize]
    }
}

impl UserGroups {
    /// The empty set.
    pub const NONE: &UserGroups = &UserGroups(None);

    /// Returns true if the user is in no group.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Iterates over the names in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().flat_map(|names| names.bounds.iter().map(|bounds| names.at(*bounds)))
    }

    /// Returns the heap memory of the set in bytes.
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |names| UserGroups::bytes_for(names.bounds.len(), names.text.len()))
    }

    /// Returns the heap memory of `count` names that have `text_bytes` together.
    pub const fn bytes_for(count: usize, text_bytes: usize) -> usize {
        shared_bytes(size_of::<Names>()) + block_bytes(text_bytes) + block_bytes(count * size_of::<(u32, u32)>())
    }

    /// Returns the first name that does not sort before `name`.
    pub(super) fn first_from(&self, name: &str) -> Option<&str> {
        let names = self.0.as_ref()?;
        let index = names.bounds.partition_point(|bounds| names.at(*bounds) < name);
        names.bounds.get(index).map(|bounds| names.at(*bounds))
    }

    /// Returns true if `principal` is that of one of these groups.
    pub(super) fn has_principal(&self, principal: &str) -> bool {
        principal.strip_prefix(GROUP_PREFIX).is_some_and(|name| self.first_from(name) == Some(name))
    }
}

impl<'a> FromIterator<&'a str> for UserGroups {
    /// Leaves out the names that no ACL can mean.
    fn from_iter<I: IntoIterator<Item = &'a str>>(names: I) -> UserGroups {
        let mut names = Vec::from_iter(names.into_iter().filter(|name| is_group_name(name)));
        if names.is_empty() {
            return UserGroups(None);
        }
        names.sort_unstable();
        names.dedup();
        let mut end = 0;
        let bounds = names.iter().map(|name| {
            let start = end;
            end += name.len() as u32;
            (start, end)
        });
        UserGroups(Some(Arc::new(Names { bounds: bounds.collect(), text: names.concat().into() })))
    }
}

impl fmt::Debug for UserGroups {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_list().entries(self.iter()).finish()
    }
}

impl Serialize for UserGroups {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

impl<'de> Deserialize<'de> for UserGroups {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<UserGroups, D::Error> {
        Ok(Vec::<String>::deserialize(deserializer)?.iter().map(String::as_str).collect())
    }
}
