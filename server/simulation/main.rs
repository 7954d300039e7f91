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
//! `cargo test --workspace --test simulation` runs one seed of each workload, CI runs those of the modules `ci_seeds`,
//! and the nightly script runs many. `SEEDS` sets the count, `SEED` the first seed (default 0) and `THREADS` the
//! parallelism (default 2). `SEED=123 cargo test --workspace --test simulation NAME` replays one seed of the named
//! test; add `CORELOG_LOG=info` for the broker's log.

mod aborts;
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
    run_seed: seed::run_seed,
    min_acknowledged: seed::MIN_ACKNOWLEDGED,
    injects: any_fault,
    situations: &[],
};
/// Groups and transactions.
const COORDINATORS: WorkloadSpec = WorkloadSpec {
    run_seed: coordinators::run_seed,
    min_acknowledged: coordinators::MIN_ACKNOWLEDGED,
    injects: any_but_corruption,
    situations: &[],
};
/// A share group.
const SHARING: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::sharing::single_node::run_seed,
    min_acknowledged: replicated::sharing::single_node::MIN_ACCEPTED,
    // The checker measures lock durations.
    injects: |class| any_but_corruption(class) && class != FaultClass::ClockJump,
    situations: &[],
};

/// A cluster of three brokers.
const THREE_BROKERS: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::run_three_brokers,
    min_acknowledged: replicated::MIN_ACKNOWLEDGED,
    injects: any_but_corruption,
    situations: &[replicated::OUTAGE_READS],
};
/// A cluster of five brokers.
const FIVE_BROKERS: WorkloadSpec = WorkloadSpec { run_seed: replicated::run_five_brokers, ..THREE_BROKERS };
/// Bit flips on one of three replicas.
const REPAIRS: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::run_corruption,
    injects: |class| class == FaultClass::BitFlip,
    situations: &[],
    ..THREE_BROKERS
};
/// A compacted partition whose replicas are reassigned and crash.
const COMPACTED: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::compacted::run_seed,
    min_acknowledged: 100,
    injects: |class| class == FaultClass::Kill,
    situations: &[],
};
/// Disaster recovery in which one of three voters is forced to continue standalone.
const UNSAFE_RECOVERY: WorkloadSpec = WorkloadSpec { run_seed: replicated::unsafe_recovery::run_seed, ..COMPACTED };
/// Transactions and offset commits on three brokers.
const MOVING_COORDINATORS: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::run_coordinators,
    min_acknowledged: replicated::MIN_IN_TRANSACTIONS,
    injects: any_but_corruption,
    situations: &[replicated::OUTAGE_COMMITS],
};

/// Drains, decommissions, rebalances and changes of the replica count on five brokers.
const OPERATIONS: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::operations::run_seed,
    injects: |class| any_but_corruption(class) && !matches!(class, FaultClass::NoDescriptors | FaultClass::NoMemory),
    situations: &[],
    ..MOVING_COORDINATORS
};

/// Three brokers with tiered storage and a faulty store.
const TIERED: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::tiered::run_seed,
    min_acknowledged: replicated::MIN_IN_TRANSACTIONS,
    injects: any_but_corruption,
    situations: &[],
};

/// A single node with tiered storage and a faulty store.
const TIERED_NODE: WorkloadSpec = WorkloadSpec { run_seed: replicated::tiered::run_single_node, ..TIERED };

/// A random subset of all features, under all faults except corruption.
const COMBINED: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::combined::run_seed,
    min_acknowledged: replicated::combined::MIN_ACKNOWLEDGED,
    injects: any_but_corruption,
    situations: &replicated::combined::relaxed::SITUATIONS,
};

/// The combined workload on a cluster that is mirrored, and after a promotion or a failover on its mirror.
const MIRRORED: WorkloadSpec =
    WorkloadSpec { run_seed: replicated::combined::mirrored::run_seed, situations: &[], ..COMBINED };

/// A mirror whose source is restored, rebuilt or cut off, with full disks, `--max-disk` and a return to the source.
const MIRROR_DISASTERS: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::mirrored::disasters::run_seed,
    min_acknowledged: replicated::mirrored::disasters::MIN_RECORDS,
    injects: |_| false,
    situations: &[],
};

/// The schema registries of three brokers.
const SCHEMAS: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::schemas::run_seed,
    min_acknowledged: replicated::schemas::MIN_REGISTERED,
    injects: any_but_corruption,
    situations: &[],
};

/// One sick node in a cluster with default settings, judged by latency and progress too.
const GRAY: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::gray::run_seed,
    min_acknowledged: 1_000,
    injects: |class| matches!(class, FaultClass::Pause | FaultClass::PowerLoss),
    situations: &[],
};

/// Planned moves only, with slow followers and narrow links. No record may be lost or repeated.
const PLANNED_MOVES: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::gray::planned_moves::run_seed,
    min_acknowledged: 1_000,
    injects: |_| false,
    situations: &[],
};

/// Clean stops of any nodes in any order. No record may be lost or repeated.
const CLEAN_STOPS: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::gray::clean_stops::run_seed,
    min_acknowledged: 200,
    injects: |_| false,
    situations: replicated::gray::clean_stops::SITUATIONS,
};
/// Clean restarts of a single node.
const CLEAN_RESTARTS: WorkloadSpec = WorkloadSpec {
    run_seed: replicated::gray::clean_stops::run_single_node,
    situations: replicated::gray::clean_stops::NODE_SITUATIONS,
    ..CLEAN_STOPS
};

/// The combined workload on a single node.
const COMBINED_NODE: WorkloadSpec =
    WorkloadSpec { run_seed: replicated::combined::run_single_node, situations: &[], ..COMBINED };

/// Disaster recovery of a cluster with tiered storage.
const TIERED_UNSAFE_RECOVERY: WorkloadSpec =
    WorkloadSpec { run_seed: replicated::tiered::scenarios::force_standalone, min_acknowledged: 20, ..UNSAFE_RECOVERY };

/// [`RECORDS`] with SASL and ACLs.
const RECORDS_OVER_SASL: WorkloadSpec =
    WorkloadSpec { run_seed: |seed| guarded::run_seed(RECORDS.run_seed, seed), ..RECORDS };
/// [`COORDINATORS`] with SASL and ACLs.
const COORDINATORS_OVER_SASL: WorkloadSpec =
    WorkloadSpec { run_seed: |seed| guarded::run_seed(COORDINATORS.run_seed, seed), ..COORDINATORS };
/// [`MOVING_COORDINATORS`] with SASL and ACLs.
const CLUSTER_OVER_SASL: WorkloadSpec =
    WorkloadSpec { run_seed: |seed| guarded::run_seed(MOVING_COORDINATORS.run_seed, seed), ..MOVING_COORDINATORS };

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

/// Runs `seeds` seeds, or those selected by `SEED` and `SEEDS`, and panics if any fails. `test` is the name of the
/// test function, for the command that replays a seed.
fn check_workload(test: &'static str, kind: WorkloadSpec, seeds: u64) {
    init_logging();
    let threads = env_number("THREADS").unwrap_or(2);
    let report = run_seeds(test, kind, testkit::selected_seeds(seeds), threads as usize);
    println!("{report}");
    let failures = report.failures();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Defines a module with two tests for each row `name: workload, seeds;`. The test `name` runs one seed, and the long
/// test `ci_seeds::name` runs `seeds`. Scripts select the tests by the names of these modules.
macro_rules! seeded_tests {
    (mod $module:ident { $($name:ident: $workload:expr, $seeds:literal;)* }) => {
        mod $module {
            use super::*;

            $(#[test]
            fn $name() {
                check_workload(stringify!($name), $workload, 1);
            })*

            mod ci_seeds {
                use super::*;

                $(#[test]
                #[ignore = "long"]
                fn $name() {
                    check_workload(stringify!($name), $workload, $seeds);
                })*
            }
        }
    };
}

seeded_tests!(mod node_seeds {
    acknowledged_records_are_kept: RECORDS, 100;
    groups_and_transactions_stay_consistent: COORDINATORS, 30;
    one_node_combines_features: COMBINED_NODE, 2;
    tiered_node_survives_store_faults: TIERED_NODE, 6;
    restarts_repeat_nothing: CLEAN_RESTARTS, 8;
    share_group_keeps_locks_and_limits: SHARING, 8;
    records_are_kept_over_sasl: RECORDS_OVER_SASL, 8;
    coordinators_stay_consistent_over_sasl: COORDINATORS_OVER_SASL, 4;
});

seeded_tests!(mod cluster_seeds {
    three_brokers_keep_acknowledged_records: THREE_BROKERS, 8;
    features_work_in_combination: COMBINED, 6;
    mirror_takes_over_from_its_source: MIRRORED, 2;
    mirror_survives_its_worst_day: MIRROR_DISASTERS, 12;
    registries_never_give_an_id_two_schemas: SCHEMAS, 3;
    gray_faults_delay_no_producer: GRAY, 3;
    planned_moves_lose_and_repeat_nothing: PLANNED_MOVES, 8;
    clean_stops_lose_and_repeat_nothing: CLEAN_STOPS, 12;
    corruption_on_one_replica_is_repaired: REPAIRS, 2;
    compacted_replicas_converge: COMPACTED, 6;
    cluster_recovers_after_force_standalone: UNSAFE_RECOVERY, 4;
    five_brokers_keep_acknowledged_records: FIVE_BROKERS, 2;
    three_brokers_keep_transactions_and_offsets: MOVING_COORDINATORS, 4;
    operations_finish_and_keep_records: OPERATIONS, 2;
    tiered_records_survive_store_faults: TIERED, 3;
    tiered_cluster_recovers_after_force_standalone: TIERED_UNSAFE_RECOVERY, 2;
    cluster_stays_consistent_over_sasl: CLUSTER_OVER_SASL, 2;
});

#[test]
#[ignore = "long"]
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
