//! Gray faults: one node is sick, but not dead. These tests judge latency and progress as well as safety.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`fault`] | The faults, which the nemesis uses too |
//! | [`producer`] | An open-loop producer that records latencies, and the check of its acknowledged records |
//! | [`rig`] | A cluster with default settings under load, and the record of the controller's verdicts |
//! | [`latency`] | One fault on one node: the matrix and the seeded workload |
//! | [`degraded`] | Returns, deaths and restarts while a node is degraded |
//! | [`healthy`] | Clusters in which no node may be named |
//! | [`rejoining`] | The copy and the return of a restarted broker |
//! | [`planned_moves`] | Changes of leaders and replicas, which must neither lose nor repeat a record |
//! | [`clean_stops`] | Stops of any nodes in any order, which must neither lose nor repeat a record |
//! | [`newest_log`] | Stuck followers in a handover, and forced, unclean and post-restore elections |
//! | [`relaxed`] | Early acknowledgements, their window, and the elections after crashes |

pub(crate) mod clean_stops;
mod degraded;
mod fault;
mod healthy;
mod latency;
pub(crate) mod newest_log;
pub(crate) mod planned_moves;
mod producer;
mod rejoining;
pub(crate) mod relaxed;
mod rig;

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

pub(super) use self::fault::GrayFault;
pub(crate) use self::latency::run_seed;
pub(super) use self::rig::{KAFKA_TIMING, verdicts};
use crate::report::panic_message;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Runs `check` for each case, prints a line with the measurements that it has noted, and then fails if a case has
/// panicked. If `CASE` is set, only the cases whose names contain all its words run.
fn check_cases<C: Debug>(title: &str, cases: impl IntoIterator<Item = C>, check: fn(C, &mut Vec<String>)) {
    let filter = std::env::var("CASE").unwrap_or_default();
    let mut failed = Vec::new();
    for case in cases {
        let name = format!("{title} {case:?}").replace(", ", ",");
        if !filter.split_whitespace().all(|word| name.contains(word)) {
            continue;
        }
        let mut notes = Vec::new();
        let result = catch_unwind(AssertUnwindSafe(|| check(case, &mut notes)));
        if let Err(panic) = &result {
            notes.push(panic_message(&**panic).replace('\n', " "));
            failed.push(format!("CASE='{name}'"));
        }
        println!("gray {} {name}: {}", if result.is_ok() { "ok    " } else { "FAILED" }, notes.join("; "));
    }
    assert!(failed.is_empty(), "these cases failed:\n{}", failed.join("\n"));
}
