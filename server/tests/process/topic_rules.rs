//! Topic rules and protected topics.
