//! English phrases for the findings.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use units::{count, duration, number};

/// The most items that a sentence names.
const MAX_NAMED: usize = 4;

/// Returns `a`, `a and b` or `a, b and c`. Of many items, names the first few and counts the rest.
pub(super) fn join(items: impl IntoIterator<Item = impl Display>) -> String {
    let mut items = items.into_iter();
    let mut named: Vec<String> = items.by_ref().take(MAX_NAMED).map(|item| item.to_string()).collect();
    named.extend(Some(items.count()).filter(|more| *more > 0).map(|more| format!("{} more", number(more))));
    match named.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => named.concat(),
    }
}

/// Returns `node 1` or `nodes 1 and 2`.
pub(super) fn nodes(ids: &[i32]) -> String {
    format!("{} {}", agree(ids.len(), "node", "nodes"), join(BTreeSet::from_iter(ids)))
}

/// Returns the form of a word that agrees with `amount`.
pub(super) fn agree<'a>(amount: usize, singular: &'a str, plural: &'a str) -> &'a str {
    if amount == 1 { singular } else { plural }
}

/// Returns `1 replica is` or `2 replicas are`.
pub(super) fn count_is(amount: usize, noun: &str) -> String {
    format!("{} {}", count(amount, noun), agree(amount, "is", "are"))
}

pub(super) fn capitalized(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().into_iter().flat_map(char::to_uppercase).chain(chars).collect()
}

pub(super) fn millis(ms: u64) -> String {
    duration(Duration::from_millis(ms))
}

/// Returns an estimated time, which is at least a second.
pub(super) fn about(seconds: f64) -> String {
    format!("about {}", duration(Duration::from_secs(seconds.ceil().max(1.0) as u64)))
}
