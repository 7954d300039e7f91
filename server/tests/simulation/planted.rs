//! Checks that the simulation detects deliberately planted bugs. Each bug runs with many seeds; the output shows the
//! first seed that detects it and how many do.
//!
//! Run `cargo test -p corelog --features planted --test simulation planted --
//! --nocapture`. `SEEDS` sets the seeds per bug (default 200) and `BUG` selects one bug.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use engine::planted::{Bug, plant};

use crate::replicated::{commit_nothing_at_a_coordinator_that_is_cut_off, compacted, wake_a_coordinator};
use crate::report::{Kind, judge, text_of};
use crate::{COMPACTED, COORDINATORS, MOVING_COORDINATORS, RECORDS, REPAIRS, THREE, setting};

/// Bugs that need the group and transaction workload.
const OF_COORDINATORS: [Bug; 7] = [
    Bug::AssignBeforeRevoke,
    Bug::FencedGenerationCommits,
    Bug::CoordinatorAnswersEarly,
    Bug::MarkerOfPreviousEpochAccepted,
    Bug::StableOffsetAheadOfOpenTransaction,
    Bug::PruneBeforeSnapshotIsWhole,
    Bug::SnapshotLeavesOutPending,
];

/// Bugs that need an error at one specific disk operation, each with the stride at which errors are injected.
const OF_INJECTION: [(Bug, u64); 4] = [
    (Bug::DirectoryForgottenAfterFullDisk, 3),
    (Bug::EmfileIsDiskFailure, 3),
    (Bug::LackEndsJournal, 13),
    (Bug::LargeBatchNotAdopted, 13),
];

/// Bugs that need a crash while the disk is full.
const OF_FULL_DISKS: [Bug; 3] = [Bug::StartKeepsNoReserve, Bug::CutOffStartCounts, Bug::RoomBeforeDecision];

/// Bugs that need the abusive clients or topic deletions of the uneven-load tests.
const OF_UNEVEN: [Bug; 9] = [
    Bug::WaiterOutlivesFetch,
    Bug::RemovedTopicKeepsTail,
    Bug::LongWorkInOneTurn,
    Bug::ReservedByAnnouncement,
    Bug::ChangeWaitsForUnlinks,
    Bug::ProducersWithoutBound,
    Bug::SessionsWithoutBound,
    Bug::AnswersWithoutBound,
    Bug::LargeRecordReloads,
];

/// Bugs that need a directory that cannot be modified.
const OF_STUCK: [Bug; 4] = [
    Bug::StuckDirectoryIsDiskFailure,
    Bug::UnwritablePartitionPinsJournal,
    Bug::UnwritablePartitionHoldsMemory,
    Bug::QueueWaitsForItsHead,
];

/// A bug that about one seed in a thousand detects. It gets ten times as many seeds.
const RARE: Bug = Bug::IgnorePreviousDirectory;

/// Returns the seeds that detect the bug, and the failure message of the first.
fn found_by(kind: Kind, bug: Option<Bug>, seeds: u64, threads: usize) -> (Vec<u64>, String) {
    let next = AtomicU64::new(0);
    let found = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                plant(bug);
                while let Some(seed) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < seeds) {
                    if let Err(wrong) = judge(kind, seed) {
                        found.lock().expect("the lock is not poisoned").push((seed, wrong[0].clone()));
                    }
                }
            });
        }
    });
    let mut found = found.into_inner().expect("the lock is not poisoned");
    found.sort();
    let what = found.first().map_or(String::new(), |(_, what)| what.clone());
    (found.into_iter().map(|(seed, _)| seed).collect(), what)
}

#[test]
fn planted_bugs_are_found() {
    let seeds = setting("SEEDS").unwrap_or(200);
    let threads = setting("THREADS").unwrap_or(2) as usize;
    let only = std::env::var("BUG").ok();
    std::panic::set_hook(Box::new(|_| {}));
    let mut missed = Vec::new();
    let bugs: Vec<Bug> = match &only {
        Some(only) => {
            let all = Bug::OF_BROKERS
                .into_iter()
                .chain(Bug::OF_LOGS)
                .chain(Bug::OF_CLUSTERS)
                .chain(Bug::OF_COMPACTED_REPLICAS);
            all.filter(|bug| *only == format!("{bug:?}")).collect()
        }
        None => [&Bug::OF_BROKERS[..], &Bug::OF_CLUSTERS, &Bug::OF_COMPACTED_REPLICAS].concat(),
    };
    for bug in bugs {
        let every = OF_INJECTION.iter().find(|(of_injection, _)| *of_injection == bug).map(|(_, every)| *every);
        if every.is_some()
            || bug == Bug::BadFileIsDiskFailure
            || OF_STUCK.contains(&bug)
            || OF_FULL_DISKS.contains(&bug)
        {
            let found = match every {
                Some(every) => crate::injection::found(bug, every),
                None if OF_STUCK.contains(&bug) => crate::injection::stuck::found(bug),
                None if OF_FULL_DISKS.contains(&bug) => crate::injection::full::found(bug),
                None => crate::injection::found_by_bad_files(bug),
            };
            println!("{bug:?}: {} failing runs; {:.90}", found.len(), found.first().map_or("-", String::as_str));
            if found.is_empty() {
                missed.push(bug);
            }
            continue;
        }
        let seeds = if bug == RARE { 10 * seeds } else { seeds };
        let kind = if OF_COORDINATORS.contains(&bug) {
            COORDINATORS
        } else if bug == Bug::RepeatsEndedTransaction {
            MOVING_COORDINATORS
        } else if bug == Bug::AckPastHole {
            REPAIRS
        } else if Bug::OF_COMPACTED_REPLICAS.contains(&bug) {
            COMPACTED
        } else if Bug::OF_CLUSTERS.contains(&bug) {
            THREE
        } else {
            RECORDS
        };
        let (found, what) = match OF_UNEVEN.contains(&bug) {
            true => crate::uneven::found(bug, seeds),
            false => found_by(kind, Some(bug), seeds, threads),
        };
        let first = found.first().map_or("-".to_owned(), u64::to_string);
        println!("{bug:?}: first seed {first}, {} of {seeds} seeds; {what:.90}", found.len());
        if found.is_empty() {
            missed.push(bug);
        }
    }
    drop(std::panic::take_hook());
    assert!(missed.is_empty(), "not found in {seeds} seeds: {missed:?}");
}

#[test]
fn planted_bugs_of_clusters_are_found_by_scenarios() {
    let scenarios: [(Bug, fn(), &str); 9] = [
        (Bug::DeposedCoordinatorRefuses, commit_nothing_at_a_coordinator_that_is_cut_off, "reported a fatal producer error"),
        (Bug::WaitingKeepAliveCounts, wake_a_coordinator, "right: NotCoordinator"),
        (Bug::BoundsNotCheckpointed, compacted::lead_with_a_copy, "only compaction leaves a gap"),
        (Bug::HolesNotInherited, compacted::read_a_copy_after_its_crash, "a state that never existed"),
        (Bug::GoneNotInherited, compacted::lead_with_a_copy, "(Keyed, 0) on broker 3"),
        (Bug::HolesKeptAcrossUnclean, compacted::elect_half_a_copy, "(Risky, 0) on broker 3"),
        (Bug::CleansBelowHoles, compacted::elect_half_a_copy, "a partial replica is not compacted"),
        (Bug::ServesBelowHoles, compacted::read_a_copy_after_its_crash, "a state that never existed"),
        (Bug::TransactionsStayOpen, compacted::miss_a_commit_marker, "a transaction is open"),
    ];
    let is_missed = |(bug, scenario, expected): &(Bug, fn(), &str)| {
        plant(Some(*bug));
        !std::panic::catch_unwind(scenario).is_err_and(|panic| text_of(&*panic).contains(expected))
    };
    let missed: Vec<Bug> = scenarios.into_iter().filter(is_missed).map(|(bug, ..)| bug).collect();
    assert_eq!(missed, []);
}
