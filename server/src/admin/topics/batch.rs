//! Sends the creations or deletions of many topics in one request, of which a quota may admit only a part.

use crate::admin::client::{is_postponed, leaves_outcome_unknown};
use crate::admin::routing::omitted;
use crate::admin::{AdminError, AdminResult};

/// The most topics in one request.
pub(super) const MAX_TOPICS: usize = 500;

/// Calls `send` with `topics`, and again with those that a quota has postponed. Returns the outcome of each, in order.
/// The results of `send` must have passed through [`require_progress`].
pub(super) fn send_until_admitted<Topic, T>(
    topics: &[Topic],
    send: impl Fn(&[&Topic]) -> AdminResult<Vec<AdminResult<T>>>,
) -> Vec<AdminResult<T>> {
    let mut outcomes = Vec::from_iter(topics.iter().map(|_| Err(omitted())));
    let mut pending = Vec::from_iter(0..topics.len());
    while !pending.is_empty() {
        match send(&Vec::from_iter(pending.iter().map(|at| &topics[*at]))) {
            Ok(results) => pending.iter().zip(results).for_each(|(at, result)| outcomes[*at] = result),
            Err(error) => pending.drain(..).for_each(|at| outcomes[at] = Err(error.clone())),
        }
        pending.retain(|at| outcomes[*at].as_ref().is_err_and(is_postponed));
    }
    outcomes
}

/// Returns the results of one response if at least one is final. Otherwise fails, so that the client waits and repeats
/// the request, if that is safe for every topic.
pub(super) fn require_progress<T>(results: Vec<AdminResult<T>>) -> AdminResult<Vec<AdminResult<T>>> {
    let is_open = |error: &AdminError| is_postponed(error) || leaves_outcome_unknown(error);
    if results.iter().all(|result| result.as_ref().is_err_and(is_open)) {
        let errors = results.into_iter().filter_map(Result::err);
        return Err(errors.min_by_key(is_postponed).unwrap_or_else(omitted));
    }
    let marked = |error| if leaves_outcome_unknown(&error) { error.with_unknown_outcome() } else { error };
    Ok(results.into_iter().map(|result| result.map_err(marked)).collect())
}
