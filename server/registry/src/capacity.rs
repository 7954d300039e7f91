//! Limits the size of the registry, and the share of it that one topic or one user can take (G18).
//!
//! A share is a multiple of the space that stays free. It shrinks as the registry fills, so a small subject still fits
//! after the large ones have been stopped. The registry stores no authors: a user's subjects are those it may write.

use engine_metadata::acls::Operation;

use crate::error::Error;
use crate::session::{Scope, Session};
use crate::state::State;

/// The most live records on a node of any size, in bytes. One backup can hold them.
const MAX_RECORD_BYTES: usize = 96 << 20;
/// The share of a user, as a multiple of the free space. That of a topic is the free space itself.
const USER_SHARE: usize = 7;

impl Session<'_> {
    /// Checks that the state may grow by `bytes`, and returns the bytes that are free afterwards.
    pub(crate) fn check_capacity(&self, state: &State, bytes: usize) -> Result<usize, Error> {
        let free = |limit: usize, used: usize| {
            let reason = || format!("The registry has reached its limit of {} MiB", limit >> 20);
            let subjects = state.subjects.keys().map(|subject| &**subject);
            limit.checked_sub(used + bytes).ok_or_else(|| self.no_space(state, &reason(), subjects))
        };
        let for_records = free(MAX_RECORD_BYTES, state.record_bytes)?;
        Ok(for_records.min(free(self.max_state_bytes, state.bytes.max(state.record_bytes))?))
    }

    /// Checks that `subject` may grow by `bytes` within the shares of its topic and of the caller.
    pub(crate) fn check_shares(&self, state: &State, subject: &str, bytes: usize) -> Result<(), Error> {
        let free = self.check_capacity(state, bytes)?;
        let check = |owner: &str, share: usize, has: &dyn Fn(Scope<'_>) -> bool| {
            let subjects = || state.subjects.keys().map(|it| &**it).filter(|it| has(Scope::of(Some(*it))));
            let is_all_within_share = state.bytes.max(state.record_bytes) <= share;
            if is_all_within_share || subjects().map(|it| state.bytes_of(it)).sum::<usize>() <= share {
                return Ok(());
            }
            let reason = format!("The subjects {owner} have used up their share of the registry");
            Err(self.no_space(state, &reason, subjects()))
        };
        check("of this topic", free, &|scope| scope == Scope::of(Some(subject)))?;
        if self.permissions.allows(Operation::Alter, Scope::Cluster) {
            return Ok(());
        }
        check("that this user may write", USER_SHARE * free, &|scope| self.permissions.allows(Operation::Write, scope))
    }

    /// Returns an error that names the largest of those `subjects` that the caller may read.
    fn no_space<'s>(&self, state: &State, reason: &str, subjects: impl Iterator<Item = &'s str>) -> Error {
        let largest = subjects.filter(|it| self.may_read(it)).map(|it| (state.bytes_of(it), it)).max();
        let largest = largest.map_or_else(String::new, |(bytes, subject)| {
            format!(" The largest subject that you may read is {subject}, with {} KiB.", bytes.div_ceil(1 << 10))
        });
        let remedy = if self.max_state_bytes < MAX_RECORD_BYTES { ", or raise --memory" } else { "" };
        Error::not_permitted(format!("{reason}.{largest} Delete versions permanently{remedy}."))
    }
}
