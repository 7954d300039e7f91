//! A node of the engine in simulation, asked without a network: what its shards answer, and what crashes leave.

mod appends;
mod broker;
mod chance;
mod clock;
mod committed;
mod compaction;
mod copies;
mod crash;
mod damage;
mod data_dirs;
mod deletion;
mod disk_bound;
mod formats;
mod full_disk;
mod life;
mod reads;
mod room;
mod segments;
mod slow_lane;
mod test_node;
mod transaction_coordinator;
mod transactions;
mod upkeep;
mod waiters;
mod written;

/// Each of these cases fails with its bug.
#[cfg(feature = "planted")]
fn assert_found(cases: &[(engine::planted::Bug, fn())]) {
    let is_missed = |(bug, case): &&(_, fn())| {
        engine::planted::plant(Some(*bug));
        let is_missed = std::panic::catch_unwind(case).is_ok();
        engine::planted::plant(None);
        is_missed
    };
    let missed: Vec<_> = cases.iter().filter(is_missed).map(|(bug, _)| bug).collect();
    assert!(missed.is_empty(), "{missed:?} go unnoticed");
}
