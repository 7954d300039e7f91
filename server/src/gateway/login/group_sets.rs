//! Charges the groups of logins to the memory of the HTTP server.
//!
//! Logins with equal groups share one set. A user can thus log in any number of times without using up the memory.

use std::sync::{Arc, Mutex, Weak};

use corelog_broker::http_memory::{Charge, HttpMemory};
use engine_metadata::acls::UserGroups;

/// All sets together may use the HTTP server's memory limit divided by this number.
const MEMORY_DIVISOR: usize = 4;

/// The groups of one or more logins.
pub(super) struct GroupSet {
    pub groups: UserGroups,
    memory: Charge,
}

impl std::fmt::Debug for GroupSet {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.groups.fmt(out)
    }
}

/// The sets that are in use. The limits on sessions and on verified secrets also limit their number.
#[derive(Default)]
pub(super) struct GroupSets(Mutex<Vec<Weak<GroupSet>>>);

impl GroupSets {
    /// Returns the set with `groups`, or `None` if it is new and there is no memory for it.
    pub(super) fn share(&self, groups: UserGroups, memory: &Arc<HttpMemory>) -> Option<Arc<GroupSet>> {
        let mut sets = self.0.lock().expect("the lock of the group sets is not poisoned");
        sets.retain(|set| set.strong_count() > 0);
        let mut bytes = groups.bytes();
        for set in sets.iter().filter_map(Weak::upgrade) {
            if set.groups == groups {
                return Some(set);
            }
            bytes += set.memory.bytes();
        }
        if bytes > memory.limit() / MEMORY_DIVISOR {
            return None;
        }
        let set = Arc::new(GroupSet { groups, memory: memory.empty_charge() });
        set.memory.force_grow(set.groups.bytes());
        sets.push(Arc::downgrade(&set));
        Some(set)
    }
}
