//! Selects the seeds of a randomized test.

use std::ops::Range;

/// Returns the seeds to run: `SEEDS` seeds, starting at `SEED`.
///
/// Without either environment variable, the result is `0..count`. `SEED` alone selects that one seed.
///
/// # Panics
/// If a variable is set and is not a number.
pub fn selected_seeds(count: u64) -> Range<u64> {
    let first = variable("SEED");
    let count = variable("SEEDS").unwrap_or(if first.is_some() { 1 } else { count });
    let first = first.unwrap_or(0);
    first..first + count
}

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is '{text}'; expected a number")))
}
