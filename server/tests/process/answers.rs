//! The commands that say who has access, and how much each node stores.
