//! Deterministic simulation of the whole broker under load and faults, checked against the responses that its clients
//! received.
//!
//! A seed determines one history. The first workload runs a broker of one to four shards with idempotent and plain
//! producers, consumers and an admin client, all over the Kafka protocol. The faults are crashes and power losses (also
//! during startup), failing, slow and full disks, lost connections, clock jumps and a different core count at each
//! start. Odd seeds also corrupt data at rest.
//!
//! The second workload covers groups and transactions, with the same faults except corruption at rest. Transactional
//! producers write to several partitions, vanish and are fenced by their successors. Requests arrive twice, late or out
//! of order. Readers use both isolation levels, members of a classic and a KIP-848 group vanish and return, observers
//! fetch committed offsets, and an operator sends stale markers. `checker::Transactions` (I6) and `checker::Groups`
//! (I8) check the history.
//!
//! Two suites do not use random faults. `injection` fails each disk operation of a script in turn. `uneven` mixes idle
//! and hot partitions, bursts, hours of inactivity and abusive clients, and requires prompt responses for other
//! clients.
//!
//! `replicated` has the cluster workloads, of which `combined` mixes all features;
//! `secured` and `guarded` cover SASL and ACLs. `wire` sends single requests to a broker without random faults.
//!
//! `cargo test --workspace --test simulation` runs few seeds of each workload, and the nightly script many. `SEEDS` sets
//! the count, `SEED` the first seed (default 0) and `THREADS` the parallelism (default 2). `SEED=123 cargo test -p
//! corelog --test simulation NAME` replays one seed of the named test; add `CORELOG_LOG=info` for the broker's log.

mod classic;
mod clients;
mod cluster;
mod connection;
mod consumer;
mod coordinators;
mod guarded;
mod injection;
mod ledger;
mod members;
mod offsets;
mod operator;
#[cfg(feature = "planted")]
mod planted;
mod producer;
mod readers;
mod reconciling;
mod replicated;
mod report;
mod runs;
mod scripted_client;
mod secured;
mod seed;
mod shared;
mod sole_member;
mod subscriber;
mod transactions;
mod uneven;
mod wire;

use std::cell::RefCell;
use std::fmt;
use std::rc::{Rc, Weak};

use engine_runtime::io::Instant;
use engine_runtime::io::sim::{FaultClass, World};
use report::{WorkloadSpec, any_but_corruption, any_fault, run_seeds};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Producers and consumers.
const RECORDS: WorkloadSpec = WorkloadSpec {
    test: "acknowledged_records_are_kept",
    run_seed: seed::run_seed,
    min_acknowledged: seed::MIN_ACKNOWLEDGED,
    injects: any_fault,
};
/// Groups and transactions.
const COORDINATORS: WorkloadSpec = WorkloadSpec {
    test: "groups_and_transactions_stay_consistent",
    run_seed: coordinators::run_seed,
    min_acknowledged: coordinators::MIN_ACKNOWLEDGED,
    injects: any_but_corruption,
};
/// A share group.
const SHARING: WorkloadSpec = WorkloadSpec {
    test: "share_group_keeps_locks_and_limits",
    run_seed: replicated::sharing::single_node::run_seed,
    min_acknowledged: replicated::sharing::single_node::MIN_ACCEPTED,
    // The checker measures lock durations.
    injects: |class| any_but_corruption(class) && class != FaultClass::ClockJump,
};

/// A cluster of three brokers.
const THREE_BROKERS: WorkloadSpec = WorkloadSpec {
    test: "three_brokers_keep_acknowledged_records",
    run_seed: replicated::run_three_brokers,
    min_acknowledged: replicated::MIN_ACKNOWLEDGED,
    injects: any_but_corruption,
};
/// A cluster of five brokers.
const FIVE_BROKERS: WorkloadSpec = WorkloadSpec {
    test: "five_brokers_keep_acknowledged_records",
    run_seed: replicated::run_five_brokers,
    ..THREE_BROKERS
};
/// Bit flips on one of three replicas.
const REPAIRS: WorkloadSpec = WorkloadSpec {
    test: "corruption_on_one_replica_is_repaired",
    run_seed: replicated::run_corruption,
    injects: |class| class == FaultClass::BitFlip,
    ..THREE_BROKERS
};
/// A compacted partition whose replicas are reassigned and crash.
const COMPACTED: WorkloadSpec = WorkloadSpec {
    test: "compacted_replicas_converge",
    run_seed: replicated::compacted::run_seed,
    min_acknowledged: 100,
    injects: |class| class == FaultClass::Kill,
};
/// Disaster recovery in which one of three voters is forced to continue standalone.
const UNSAFE_RECOVERY: WorkloadSpec = WorkloadSpec {
    test: "cluster_recovers_after_force_standalone",
    run_seed: replicated::unsafe_recovery::run_seed,
    ..COMPACTED
};
/// Transactions and offset commits on three brokers.
const MOVING_COORDINATORS: WorkloadSpec = WorkloadSpec {
    test: "three_brokers_keep_transactions_and_offsets",
    run_seed: replicated::run_coordinators,
    min_acknowledged: replicated::MIN_IN_TRANSACTIONS,
    injects: any_but_corruption,
};

/// Drains, decommissions, rebalances and changes of the replica count on five brokers.
const OPERATIONS: WorkloadSpec = WorkloadSpec {
    test: "operations_finish_and_keep_records",
    run_seed: replicated::operations::run_seed,
    injects: |class| any_but_corruption(class) && !matches!(class, FaultClass::NoDescriptors | FaultClass::NoMemory),
    ..MOVING_COORDINATORS
};

/// Three brokers with tiered storage and a faulty store.
const TIERED: WorkloadSpec = WorkloadSpec {
    test: "tiered_records_survive_store_faults",
    run_seed: replicated::tiered::run_seed,
    min_acknowledged: replicated::MIN_IN_TRANSACTIONS,
    injects: any_but_corruption,
};

/// A single node with tiered storage and a faulty store.
const TIERED_NODE: WorkloadSpec =
    WorkloadSpec { test: "tiered_node_survives_store_faults", run_seed: replicated::tiered::run_single_node, ..TIERED };

/// A random subset of all features, under all faults except corruption.
const COMBINED: WorkloadSpec = WorkloadSpec {
    test: "features_work_in_combination",
    run_seed: replicated::combined::run_seed,
    min_acknowledged: replicated::combined::MIN_ACKNOWLEDGED,
    injects: any_but_corruption,
};

/// The combined workload on a cluster that is mirrored, and after a promotion or a failover on its mirror.
const MIRRORED: WorkloadSpec = WorkloadSpec {
    test: "mirror_takes_over_from_its_source",
    run_seed: replicated::combined::mirrored::run_seed,
    ..COMBINED
};

/// The schema registries of three brokers.
const SCHEMAS: WorkloadSpec = WorkloadSpec {
    test: "registries_never_give_an_id_two_schemas",
    run_seed: replicated::schemas::run_seed,
    min_acknowledged: replicated::schemas::MIN_REGISTERED,
    injects: any_but_corruption,
};

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

thread_local! {
    /// The simulation running on this thread.
    static WORLD: RefCell<Weak<World>> = const { RefCell::new(Weak::new()) };
}

/// Formats log timestamps as seconds of virtual time.
struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, to: &mut Writer<'_>) -> fmt::Result {
        match WORLD.with_borrow(Weak::upgrade) {
            Some(world) => write!(to, "{:.6}", world.now().since(Instant::default()).as_secs_f64()),
            None => Ok(()),
        }
    }
}

/// Enables broker logging if `CORELOG_LOG` is set, for example to `debug`.
fn init_logging() {
    if let Ok(filter) = std::env::var("CORELOG_LOG") {
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_timer(VirtualTime).with_target(false);
        subscriber.try_init().ok();
    }
}

/// Makes log lines on this thread use the virtual time of `world`.
fn use_virtual_log_time(world: &Rc<World>) {
    WORLD.set(Rc::downgrade(world));
}

/// Runs `seeds` seeds, or those selected by `SEED` and `SEEDS`, and panics if any fails.
fn check_workload(kind: WorkloadSpec, seeds: u64) {
    init_logging();
    let first = env_number("SEED");
    let seeds = env_number("SEEDS").unwrap_or(if first.is_some() { 1 } else { seeds });
    let first = first.unwrap_or(0);
    let threads = env_number("THREADS").unwrap_or(2);
    let report = run_seeds(kind, first..first + seeds, threads as usize);
    println!("{report}");
    let failures = report.failures();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Seeded tests of one broker. Scripts select them by the name of this module.
mod node_seeds {
    use super::*;

    #[test]
    fn acknowledged_records_are_kept() {
        check_workload(RECORDS, 100);
    }

    #[test]
    fn groups_and_transactions_stay_consistent() {
        check_workload(COORDINATORS, 30);
    }

    #[test]
    fn one_node_combines_features() {
        let run_seed = replicated::combined::run_single_node;
        check_workload(WorkloadSpec { test: "one_node_combines_features", run_seed, ..COMBINED }, 2);
    }

    /// Regression tests of the checker: a partition that a second restore freezes, and a segment that a crash removes.
    #[test]
    fn frozen_partition_and_undrained_segment_are_no_loss() {
        let workload = WorkloadSpec { run_seed: replicated::combined::run_single_node, ..COMBINED };
        for seed in [52, 79] {
            assert_eq!(run_seeds(workload, seed..seed + 1, 1).failures(), Vec::<String>::new());
        }
    }

    #[test]
    fn tiered_node_survives_store_faults() {
        check_workload(TIERED_NODE, 6);
    }

    #[test]
    fn share_group_keeps_locks_and_limits() {
        check_workload(SHARING, 8);
    }

    #[test]
    fn records_are_kept_over_sasl() {
        let run_seed = |seed| guarded::run_seed(RECORDS.run_seed, seed);
        check_workload(WorkloadSpec { test: "records_are_kept_over_sasl", run_seed, ..RECORDS }, 8);
    }

    /// Regression test: a partition moves between two data directories three times while descriptors are short.
    #[test]
    fn moves_leave_no_old_directory() {
        let workload = WorkloadSpec { run_seed: |seed| guarded::run_seed(RECORDS.run_seed, seed), ..RECORDS };
        assert_eq!(run_seeds(workload, 392..393, 1).failures(), Vec::<String>::new());
    }

    #[test]
    fn coordinators_stay_consistent_over_sasl() {
        let run_seed = |seed| guarded::run_seed(COORDINATORS.run_seed, seed);
        check_workload(WorkloadSpec { test: "coordinators_stay_consistent_over_sasl", run_seed, ..COORDINATORS }, 4);
    }
}

/// Seeded tests of a cluster. Scripts select them by the name of this module.
mod cluster_seeds {
    use super::*;

    #[test]
    fn three_brokers_keep_acknowledged_records() {
        check_workload(THREE_BROKERS, 8);
    }

    #[test]
    fn features_work_in_combination() {
        check_workload(COMBINED, 6);
    }

    #[test]
    fn mirror_takes_over_from_its_source() {
        check_workload(MIRRORED, 2);
    }

    #[test]
    fn registries_never_give_an_id_two_schemas() {
        check_workload(SCHEMAS, 3);
    }

    #[test]
    fn corruption_on_one_replica_is_repaired() {
        check_workload(REPAIRS, 2);
    }

    #[test]
    fn compacted_replicas_converge() {
        check_workload(COMPACTED, 6);
    }

    #[test]
    fn cluster_recovers_after_force_standalone() {
        check_workload(UNSAFE_RECOVERY, 4);
    }

    #[test]
    fn five_brokers_keep_acknowledged_records() {
        check_workload(FIVE_BROKERS, 2);
    }

    #[test]
    fn three_brokers_keep_transactions_and_offsets() {
        check_workload(MOVING_COORDINATORS, 4);
    }

    #[test]
    fn operations_finish_and_keep_records() {
        check_workload(OPERATIONS, 2);
    }

    #[test]
    fn decommissioned_node_stops_although_its_id_is_freed_at_once() {
        assert_eq!(run_seeds(OPERATIONS, 116..117, 1).failures(), Vec::<String>::new());
    }

    #[test]
    fn tiered_records_survive_store_faults() {
        check_workload(TIERED, 3);
    }

    #[test]
    fn tiered_cluster_recovers_after_force_standalone() {
        let (test, run_seed) =
            ("tiered_cluster_recovers_after_force_standalone", replicated::tiered::scenarios::force_standalone);
        check_workload(WorkloadSpec { test, run_seed, min_acknowledged: 20, ..UNSAFE_RECOVERY }, 2);
    }

    /// Regression test: a corrupt extent stayed at the end of its segment's file after its offsets were replicated again.
    #[test]
    fn truncation_removes_a_corrupt_extent_from_its_file() {
        assert_eq!(run_seeds(REPAIRS, 35..36, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: the mirror's clock went back during a restart, so a long absence looked like none.
    #[test]
    fn mirror_misses_no_tombstone_after_its_clock_has_gone_back() {
        assert_eq!(run_seeds(MIRRORED, 70..71, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: the follower took the rest of the filler for missing batches, and aborted.
    #[test]
    fn follower_copies_a_log_that_starts_inside_a_filler() {
        assert_eq!(run_seeds(MIRRORED, 84..85, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: the checker accepted the fillers of a skip, but not the gap that compaction makes of them.
    #[test]
    fn mirror_may_compact_the_fillers_of_a_skip() {
        assert_eq!(run_seeds(MIRRORED, 180..181, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: the epoch check, which names its topic, took a recreated topic for a diverged one.
    #[test]
    fn topic_that_is_recreated_during_the_epoch_check_has_not_diverged() {
        assert_eq!(run_seeds(MIRRORED, 469..470, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: the source's next leader did not know the epoch of the skip, and the partition stopped.
    #[test]
    fn skip_to_the_end_of_the_source_survives_its_election() {
        assert_eq!(run_seeds(MIRRORED, 295..296, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: the checker accepted the fillers of a skip only until the failover.
    #[test]
    fn fillers_of_a_skip_may_outlive_a_failover() {
        assert_eq!(run_seeds(MIRRORED, 45..46, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: the operator kept a rate at which every copy of a compacted topic stopped.
    #[test]
    fn compacted_topic_is_promoted_once_the_rate_is_lifted() {
        assert_eq!(run_seeds(MIRRORED, 15..16, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: the last backup was older than the topic `_schemas`, and the restored cluster began with id 1.
    #[test]
    fn restore_without_schemas_reuses_no_id() {
        assert_eq!(run_seeds(COMBINED, 130..131, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: the checker did not count a startup reserve that could not be created.
    #[test]
    fn missing_startup_reserve_counts_against_max_disk() {
        assert_eq!(run_seeds(COMBINED, 109..110, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: each fetch evicted the block that the previous one had loaded for one of its partitions.
    #[test]
    fn fetch_does_not_evict_its_own_remote_blocks() {
        assert_eq!(run_seeds(COMBINED, 285..286, 1).failures(), Vec::<String>::new());
    }

    /// Regression test: a read kept returning the error of an outage although its load had succeeded since.
    #[test]
    fn remote_read_failure_is_forgotten_after_a_successful_load() {
        assert_eq!(run_seeds(TIERED, 331..332, 1).failures(), Vec::<String>::new());
    }

    #[test]
    fn cluster_stays_consistent_over_sasl() {
        let run_seed = |seed| guarded::run_seed(MOVING_COORDINATORS.run_seed, seed);
        check_workload(WorkloadSpec { test: "cluster_stays_consistent_over_sasl", run_seed, ..MOVING_COORDINATORS }, 2);
    }
}

#[test]
fn seeds_are_deterministic() {
    assert_eq!(replicated::run_three_brokers(7).trace, replicated::run_three_brokers(7).trace, "seed 7 of a cluster");
    for seed in [7, 8] {
        assert_eq!(seed::run_seed(seed).trace, seed::run_seed(seed).trace, "seed {seed}");
        assert_eq!(
            coordinators::run_seed(seed).trace,
            coordinators::run_seed(seed).trace,
            "seed {seed} of coordinators"
        );
    }
}
