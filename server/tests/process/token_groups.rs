//! ACLs for the groups that an OAuth token lists.
