//! A stopping broker answers every request that it has begun.
