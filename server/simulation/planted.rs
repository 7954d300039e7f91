//! Checks that the simulation detects deliberately planted bugs. Each bug runs until a seed detects it. With
//! `COUNT_ALL=1` every seed runs, and the output shows how many detect the bug.
//!
//! Run `cargo test --profile sim --workspace --features planted --test simulation planted -- --nocapture`. `SEEDS` sets
//! the maximum number of seeds per bug and `BUG` selects one bug.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use engine_runtime::planted::{Bug, max_detections, plant};

use crate::replicated::tiered::scenarios as tiered;
use crate::replicated::{
    commit_empty_txn_at_isolated_coordinator, compacted, disk_limit, resume_deposed_coordinator, slots,
};
use crate::report::{WorkloadSpec, check_seed, panic_message};
use crate::{
    COMBINED, COMPACTED, COORDINATORS, MIRROR_DISASTERS, MOVING_COORDINATORS, RECORDS, REPAIRS, THREE_BROKERS, TIERED,
    env_number,
};

/// Bugs that need the group and transaction workload.
const COORDINATOR_BUGS: [Bug; 7] = [
    Bug::AssignBeforeRevoke,
    Bug::FencedGenerationCommits,
    Bug::CoordinatorRespondsEarly,
    Bug::MarkerOfPreviousEpochAccepted,
    Bug::StableOffsetAheadOfOpenTransaction,
    Bug::PruneBeforeSnapshotIsWhole,
    Bug::SnapshotLeavesOutPending,
];

/// Bugs that need an error at one specific disk operation, each with the stride at which errors are injected.
const INJECTION_BUGS: [(Bug, u64); 4] = [
    (Bug::DirectoryForgottenAfterFullDisk, 3),
    (Bug::EmfileIsDiskFailure, 3),
    (Bug::ExhaustionFailsJournal, 13),
    (Bug::LargeBatchNotAdopted, 13),
];

/// Bugs that need a crash while the disk is full.
const FULL_DISK_BUGS: [Bug; 3] =
    [Bug::StartKeepsNoReserve, Bug::InterruptedStartCounts, Bug::BackpressureBeforeDecision];

/// Bugs that need the abusive clients or topic deletions of the uneven-load tests.
const UNEVEN_LOAD_BUGS: [Bug; 7] = [
    Bug::RemovedTopicKeepsTail,
    Bug::LongWorkNeverYields,
    Bug::ReservedByAnnouncement,
    Bug::ChangeWaitsForUnlinks,
    Bug::ProducersWithoutBound,
    Bug::SessionsWithoutBound,
    Bug::ResponsesWithoutBound,
];

/// Bugs that need a directory that cannot be modified.
const STUCK_DIRECTORY_BUGS: [Bug; 4] = [
    Bug::StuckDirectoryIsDiskFailure,
    Bug::UnwritablePartitionPinsJournal,
    Bug::UnwritablePartitionHoldsMemory,
    Bug::QueueWaitsForItsHead,
];

/// Seeds to try per bug. Most bugs are detected within a few dozen seeds, the rarest by about one in a thousand.
const MAX_SEEDS: u64 = 2_000;

/// Returns the text by which a failure of the combined workload is known to be the effect of `bug`.
fn symptom(bug: Option<Bug>) -> &'static str {
    match bug {
        Some(Bug::CommitsUnlistedTransaction) => "uncommitted record",
        Some(Bug::PlanIgnoresDiskOverhead | Bug::RestoreInheritsRetention) => "lost record",
        Some(Bug::AddedSharePartitionStartsAtEnd | Bug::ShareStartOnlyInMemory) => "never received",
        Some(Bug::ArchivesAfterFailedDeadLetter) => "no dead letter",
        Some(Bug::SlowConsumerMissesBlock) => "the slow consumer is stuck",
        Some(Bug::RegistrationWithoutMarks | Bug::FirstMarkLeads) => "the electable broker",
        Some(Bug::FetchReadsAcknowledged) => "was visible",
        Some(Bug::LatestOffsetDoesNotWait) => "stale latest offset",
        Some(Bug::WindowIgnored) => "exceeds the window",
        Some(Bug::MirrorDisplacesOwnRecords) => "M25",
        Some(Bug::MirrorTrustsDamagedSource) => "M26",
        Some(Bug::MirrorReportsStaleEnd) => "M27",
        _ => "",
    }
}

/// Returns the seeds that detect the bug, and the failure message of the first.
fn detecting_seeds(kind: WorkloadSpec, bug: Option<Bug>, seeds: u64, threads: usize) -> (Vec<u64>, String) {
    let next = AtomicU64::new(0);
    let found = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                plant(bug);
                while let Some(seed) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < seeds) {
                    if let Err(failures) = check_seed(kind, seed)
                        && failures[0].contains(symptom(bug))
                    {
                        found.lock().expect("the lock is not poisoned").push((seed, failures[0].clone()));
                    }
                    if found.lock().expect("the lock is not poisoned").len() >= max_detections() {
                        break;
                    }
                }
            });
        }
    });
    let mut found = found.into_inner().expect("the lock is not poisoned");
    found.sort();
    let description = found.first().map_or(String::new(), |(_, description)| description.clone());
    (found.into_iter().map(|(seed, _)| seed).collect(), description)
}

#[test]
fn planted_bugs_are_found() {
    let seeds = env_number("SEEDS").unwrap_or(MAX_SEEDS);
    let threads = env_number("THREADS").unwrap_or(2) as usize;
    let only = std::env::var("BUG").ok();
    std::panic::set_hook(Box::new(|_| {}));
    let mut missed = Vec::new();
    let bugs: Vec<Bug> = match &only {
        Some(only) => {
            let all = Bug::BROKER_BUGS
                .into_iter()
                .chain(Bug::LOG_BUGS)
                .chain(Bug::CLUSTER_BUGS)
                .chain(Bug::COMPACTED_REPLICA_BUGS)
                .chain(Bug::TIERED_BUGS)
                .chain(Bug::COMBINED_BUGS)
                .chain(Bug::MIRROR_DISASTER_BUGS);
            all.filter(|bug| *only == format!("{bug:?}")).collect()
        }
        None => [
            &Bug::BROKER_BUGS[..],
            &Bug::CLUSTER_BUGS,
            &Bug::COMPACTED_REPLICA_BUGS,
            &Bug::TIERED_BUGS,
            &Bug::COMBINED_BUGS,
            &Bug::MIRROR_DISASTER_BUGS,
        ]
        .concat(),
    };
    assert!(!bugs.is_empty(), "BUG names no bug of these workloads");
    for bug in bugs {
        let every = INJECTION_BUGS.iter().find(|(of_injection, _)| *of_injection == bug).map(|(_, every)| *every);
        if every.is_some()
            || bug == Bug::BadFileIsDiskFailure
            || STUCK_DIRECTORY_BUGS.contains(&bug)
            || FULL_DISK_BUGS.contains(&bug)
        {
            let found = match every {
                Some(every) => crate::injection::found(bug, every),
                None if STUCK_DIRECTORY_BUGS.contains(&bug) => crate::injection::stuck::failures_with_bug(bug),
                None if FULL_DISK_BUGS.contains(&bug) => crate::injection::full::failures_with_bug(bug),
                None => crate::injection::bad_file_failures_with_bug(bug),
            };
            println!("{bug:?}: {} failing runs; {:.90}", found.len(), found.first().map_or("-", String::as_str));
            if found.is_empty() {
                missed.push(bug);
            }
            continue;
        }
        let kind = if COORDINATOR_BUGS.contains(&bug) {
            COORDINATORS
        } else if bug == Bug::RepeatsEndedTransaction {
            MOVING_COORDINATORS
        } else if Bug::MIRROR_DISASTER_BUGS.contains(&bug) {
            MIRROR_DISASTERS
        } else if Bug::COMBINED_BUGS.contains(&bug) {
            COMBINED
        } else if Bug::TIERED_BUGS.contains(&bug) {
            TIERED
        } else if bug == Bug::AckPastHole {
            REPAIRS
        } else if Bug::COMPACTED_REPLICA_BUGS.contains(&bug) {
            COMPACTED
        } else if Bug::CLUSTER_BUGS.contains(&bug) {
            THREE_BROKERS
        } else {
            RECORDS
        };
        let (found, description) = match UNEVEN_LOAD_BUGS.contains(&bug) {
            true => crate::uneven::detecting_seeds(bug, seeds),
            false => detecting_seeds(kind, Some(bug), seeds, threads),
        };
        let first = found.first().map_or("-".to_owned(), u64::to_string);
        println!("{bug:?}: first seed {first}, {} of {seeds} seeds; {description:.90}", found.len());
        if found.is_empty() {
            missed.push(bug);
        }
    }
    drop(std::panic::take_hook());
    assert!(missed.is_empty(), "not found in {seeds} seeds: {missed:?}");
}

#[test]
fn planted_bugs_of_clusters_are_found_by_scenarios() {
    let scenarios: [(Bug, fn(), &str); 10] = [
        (Bug::DeposedCoordinatorRejects, commit_empty_txn_at_isolated_coordinator, "reported a fatal producer error"),
        (Bug::WaitingKeepAliveCounts, resume_deposed_coordinator, "right: NotCoordinator"),
        (Bug::BoundsNotCheckpointed, compacted::elect_replica_of_compacted_log, "(Keyed, 0) on broker 3"),
        (Bug::HolesNotInherited, compacted::read_follower_after_crash, "a state that never existed"),
        (Bug::TombstoneRemovalNotInherited, compacted::elect_replica_of_compacted_log, "(Keyed, 0) on broker 3"),
        (Bug::HolesKeptAcrossUnclean, compacted::elect_partial_replica, "(Risky, 0) on broker 3"),
        (Bug::CleansBelowHoles, compacted::elect_partial_replica, "a partial replica is not compacted"),
        (Bug::ServesBelowHoles, compacted::read_follower_after_crash, "a state that never existed"),
        (Bug::TransactionsStayOpen, compacted::miss_a_commit_marker, "a transaction is open"),
        (Bug::ReturningReplicaChangesSlot, slots::move_away_and_back, "has had two records"),
    ];
    assert_detected(&scenarios);
}

#[test]
fn planted_bugs_of_planned_moves_are_found_by_scenarios() {
    use crate::replicated::gray::planned_moves::{drain_leader_with_narrow_uplink, remove_slow_follower};
    assert_detected(&[
        (Bug::PlannedElectionIsDirect, drain_leader_with_narrow_uplink, "has lost offset"),
        (Bug::HandoverBeforeFlush, drain_leader_with_narrow_uplink, "has lost offset"),
        (Bug::NewEpochFailsWaiters, remove_slow_follower, "has repeated records"),
    ]);
}

#[test]
fn planted_bugs_of_stops_and_elections_are_found_by_scenarios() {
    use crate::replicated::gray::{clean_stops, newest_log};
    assert_detected(&[
        (Bug::UncleanTakesFirst, newest_log::elect_unclean_among_two, "an older log has won"),
        (Bug::ForcedElectionAsksNobody, newest_log::force_election_beside_lagging_nominee, "an older log has won"),
        (Bug::StoppingFollowerCounts, clean_stops::restart_needed_follower, "has repeated records"),
        (Bug::AcksOneWithoutFlag, clean_stops::stop_followers_and_then_leader, "has lost offset"),
    ]);
}

#[test]
fn planted_bugs_of_relaxed_topics_are_found_by_scenarios() {
    use crate::replicated::gray::relaxed;
    assert_detected(&[
        (Bug::EarlyAckWithOneMember, relaxed::stop_the_only_follower, "the only copy"),
        (Bug::EarlyAckWithoutFlag, relaxed::relax_a_topic_without_receipts, "without marks"),
        (Bug::EarlyAckOfInternalBatch, crate::wire::share_groups::dead_letters::reject_into_relaxed_queue, "early"),
        (Bug::FetchReadsAcknowledged, relaxed::write_and_read_during_a_flush, "an unflushed record"),
        (Bug::LatestOffsetDoesNotWait, relaxed::write_and_read_during_a_flush, "the latest offset misses"),
        (Bug::WindowIgnored, relaxed::stall_one_follower, "the window has admitted"),
        (Bug::LagByReceipts, relaxed::slow_down_a_follower_of_relaxed_topics, "the removal of the slow follower"),
        (Bug::FirstMarkLeads, relaxed::return_the_only_copy_last, "leads without"),
        (Bug::RegistrationWithoutMarks, relaxed::return_the_only_copy_last, "leads without"),
    ]);
}

#[test]
fn planted_bugs_of_tiered_storage_are_found_by_scenarios() {
    assert_detected(&[
        (Bug::CommitFromAnyEpoch, tiered::change_pointer_in_old_epoch, "a deposed leader"),
        (Bug::ResumesWithoutState, tiered::rebuild_replica, "accepted twice"),
        (Bug::ResetsBeforeStateLoads, tiered::rebuild_replica, "accepted twice"),
        (Bug::EvictsWhileFrozen, || drop(tiered::force_standalone(0)), "a frozen partition"),
        (Bug::RemoteMatchByOffset, tiered::elect_diverged_replica, "the uploaded records win"),
        (Bug::NoFloorWithoutObjects, tiered::elect_replica_below_log_start, "deleted offsets"),
        (Bug::LostMarkerNotRestored, tiered::lose_abort_marker, "retries timed out"),
        (
            Bug::CommitsUnlistedTransaction,
            || tiered::transactions::delete_first_records(tiered::transactions::Deletion::Retention, true),
            "aborted records were delivered",
        ),
        (Bug::MaxDiskDeletesTiered, tiered::fill_disk_during_outage, "not uploaded"),
        (Bug::PlanIgnoresDiskOverhead, disk_limit::decommission_without_space, "reason.contains(\"space\")"),
        (Bug::TiersCountedTwice, tiered::retain_bytes_of_both_tiers, "within retention.bytes"),
        (Bug::OutageIsOutOfRange, tiered::read_from_failing_then_slow_store, "returned OffsetOutOfRange"),
        (Bug::RemoteChecksumIgnored, tiered::corrupt_an_object, "served a corrupt"),
        (Bug::SwitchOffKeepsEnd, tiered::switch_off_and_on, "the uploaded records are deleted"),
        (Bug::LoadEndsWithRequest, tiered::read_from_failing_then_slow_store, "does not serve"),
    ]);
}

#[test]
fn planted_bugs_of_remote_reads_are_found_by_scenarios() {
    use crate::wire::tiered::reads;
    assert_detected(&[
        (Bug::FetchEvictsOwnBlock, reads::a_fetch_does_not_evict_the_block_that_it_is_about_to_read, "its own block"),
        (Bug::FailuresOutliveLoad, reads::an_outage_is_forgotten_after_a_successful_load, "the old outage"),
        (Bug::OutageCountsAsLoss, reads::one_miss_after_an_outage_is_no_lost_object, "counts as a loss"),
    ]);
}

#[test]
fn planted_bugs_of_restores_are_found_by_scenarios() {
    use crate::replicated::tiered::restore::scenarios as restore;
    assert_detected(&[
        (Bug::RegistryRestartsIds, restore::a_restore_without_schemas_reuses_no_id, "names two schemas"),
        (
            Bug::FirstUploadLooksLikeLostManifest,
            restore::unfinished_first_uploads_do_not_look_like_a_lost_manifest,
            "has never had a manifest",
        ),
    ]);
}

#[test]
fn planted_bugs_of_mirroring_are_found_by_scenarios() {
    use crate::replicated::mirrored::{hostile, scenarios as mirror};
    const DIFFERS: &str = "the copy differs";
    assert_detected(&[
        (Bug::MirrorAppendsAfterStaleCheck, mirror::pause_during_an_append, DIFFERS),
        (Bug::MirrorFillsEmptyResponse, mirror::share_a_small_response, DIFFERS),
        (Bug::MirrorWritesLocalMarker, mirror::send_a_marker_to_a_copy, DIFFERS),
        (Bug::MirrorStartsAtResumeOffset, mirror::follow_the_log_start, DIFFERS),
        (Bug::MirrorStartNotRetried, mirror::follow_the_log_start, DIFFERS),
        (Bug::MirrorSkipKeepsTransactions, mirror::skip_an_open_transaction, DIFFERS),
        (Bug::MirrorSkipsDivergenceCheck, mirror::elect_an_unclean_source_leader, "spliced"),
        (Bug::MirrorMatchesTopicByName, mirror::recreate_the_source_topic, "spliced"),
        (Bug::MirrorIgnoresCompaction, mirror::miss_a_tombstone, "waiting for a stop"),
        (Bug::MirrorOffsetsAtHighWatermark, mirror::commit_with_open_output, "ahead of the output"),
        (Bug::MirrorOverwritesCommit, mirror::commit_on_both_sides, "rewound"),
        (Bug::MirrorSealsWithoutReset, mirror::reuse_a_producer_id, "taken for a duplicate"),
        (Bug::MirrorResetDropsDrainedState, mirror::crash_after_sealing, "aborted records"),
        (Bug::MirrorWritableBeforeCommit, mirror::seal_with_a_paused_follower, "before its markers"),
        (Bug::MirrorPromotesOnOldWatermark, mirror::promote_during_writes, "the tail is lost"),
        (Bug::MirrorAttachesBeyondCut, mirror::fail_back, "the attach has the wrong result"),
        (Bug::MirrorLooksUpSourceEpoch, mirror::ask_for_a_source_epoch, "reads the log again"),
        (Bug::FollowerRejectsPartialFiller, mirror::start_a_follower_inside_a_filler, "offset gaps may occur only"),
        (
            Bug::MirrorStopsWithoutTopicId,
            hostile::topic_that_is_recreated_during_the_epoch_check_has_not_diverged,
            "left: Diverged",
        ),
    ]);
}

#[test]
fn planted_bugs_of_the_schema_registry_are_found_by_scenarios() {
    use crate::replicated::schemas;
    assert_detected(&[
        (Bug::RegistryAppendsWithoutCondition, schemas::race_for_an_id, "names two schemas"),
        (Bug::RegistryForgetsNextId, schemas::compact_the_highest_id, "names two schemas"),
        (Bug::RegistryReservesNoIds, schemas::delete_the_topic, "names two schemas"),
        (Bug::RegistryAnswersWithoutCatchingUp, schemas::look_up_a_new_id, "schema is missing"),
        (Bug::RegistryTrustsStaleMetadata, schemas::ask_an_isolated_broker, "schema is missing"),
    ]);
}

#[test]
fn planted_bugs_of_groups_are_found_by_scenarios() {
    use crate::wire::{groups, share_groups::starts};
    assert_detected(&[
        (Bug::LargeRecordReloads, groups::oversized_group_record_fails_sync_group, "right: -1"),
        (Bug::AddedSharePartitionStartsAtEnd, starts::an_added_partition_starts_at_its_first_record, "(1, 0, 4, 1)"),
    ]);
}

#[test]
fn planted_lost_wake_ups_are_found_by_scenarios() {
    use crate::replicated::subscriptions as cluster;
    use crate::wire::{share_groups, subscriptions as single};
    const LOST: &str = "lost wake-up";
    assert_detected(&[
        (Bug::LostMarkOfHighWatermark, single::fetch_sees_acknowledged_records_at_once, LOST),
        (Bug::LostMarkOfHiddenRecords, single::committed_reader_sees_the_high_watermark_of_an_open_transaction, LOST),
        (Bug::LostMarkOfLogStart, single::fetch_sees_a_new_log_start, LOST),
        (Bug::LostMarkOfRemoteStart, single::fetch_sees_a_deletion_in_the_remote_tier, LOST),
        (Bug::LostMarkOfTruncation, single::fetch_sees_a_truncation, LOST),
        (Bug::LostMarkOfMetadata, single::fetch_sees_a_new_acl, LOST),
        (Bug::LostMarkOfWithheldRecords, single::withheld_records_arrive_without_a_further_change, LOST),
        (Bug::LostMarkOfLeaderChange, cluster::idle_consumer_learns_of_a_new_leader, LOST),
        (Bug::LostMarkOfLeaseExpiry, cluster::idle_consumer_learns_that_the_lease_has_expired, LOST),
        (Bug::LostMarkOfReleasedRecords, share_groups::idle_member_receives_records_that_another_member_releases, LOST),
        (Bug::WaiterOutlivesFetch, single::watchers_end_with_their_session_or_connection, "watchers are left"),
        (
            Bug::VerificationOutlivesTransaction,
            single::only_the_first_batch_of_each_transaction_is_verified,
            "verified",
        ),
    ]);
}

/// Checks that each scenario panics with the given text if its bug is planted.
fn assert_detected(scenarios: &[(Bug, fn(), &str)]) {
    let is_missed = |(bug, scenario, expected): &(Bug, fn(), &str)| {
        plant(Some(*bug));
        !std::panic::catch_unwind(scenario).is_err_and(|panic| panic_message(&*panic).contains(expected))
    };
    let missed: Vec<Bug> = scenarios.iter().copied().filter(is_missed).map(|(bug, ..)| bug).collect();
    assert_eq!(missed, []);
}
