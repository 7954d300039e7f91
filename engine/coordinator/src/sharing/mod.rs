//! The partition leader's side of share groups (KIP-932): in-flight record state and share sessions.

pub mod partition;
pub mod session;
