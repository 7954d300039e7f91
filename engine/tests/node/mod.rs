//! Simulation tests of a single engine node. They send requests directly to its shards, without a network, and check
//! the responses and crash recovery.

mod appends;
mod backpressure;
mod broker;
mod cache;
mod clock;
mod committed;
mod compaction;
mod corruption;
mod crash;
mod data_dirs;
mod deletion;
mod disk_limit;
mod formats;
mod full_disk;
mod idle_partitions;
mod implausible;
mod journal_dir;
mod journal_growth;
mod latency;
mod lifecycle;
mod log_lines;
mod maintenance;
mod oversized;
mod parking;
mod prevalidation;
mod rate_limits;
mod reads;
mod salvage;
mod segments;
mod slots;
mod slow_path;
mod test_node;
mod transaction_coordinator;
mod transactions;
mod trash;
mod waiters;
mod write_once;
mod written;

/// Asserts that each test case fails when its bug is planted.
#[cfg(feature = "planted")]
fn assert_found(cases: &[(engine_runtime::planted::Bug, fn())]) {
    let is_missed = |(bug, case): &&(_, fn())| {
        engine_runtime::planted::plant(Some(*bug));
        let is_missed = std::panic::catch_unwind(case).is_ok();
        engine_runtime::planted::plant(None);
        is_missed
    };
    let missed: Vec<_> = cases.iter().filter(is_missed).map(|(bug, _)| bug).collect();
    assert!(missed.is_empty(), "undetected planted bugs: {missed:?}");
}
