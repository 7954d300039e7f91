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
//! `replicated` has the cluster workloads; `secured` and `guarded` cover SASL and ACLs.
//!
//! `cargo test -p corelog --test simulation` runs 200 seeds of the first workload and 100 of the second. `SEEDS` sets
//! the count, `SEED` the first seed (default 0) and `THREADS` the parallelism (default 2). `SEED=123 cargo test -p
//! corelog --test simulation NAME` replays one seed of the named test; add `CORELOG_LOG=info` for the broker's log.

mod alone;
mod caller;
mod chance;
mod classic;
mod clients;
mod cluster;
mod connection;
mod consumer;
mod coordinators;
mod guarded;
mod injection;
mod ledger;
mod lives;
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
mod secured;
mod seed;
mod shared;
mod transactions;
mod uneven;

use std::cell::RefCell;
use std::fmt;
use std::rc::{Rc, Weak};

use engine::io::Instant;
use engine::io::sim::World;
use report::{Kind, run_seeds};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// Producers and consumers.
const RECORDS: Kind = Kind {
    test: "acknowledged_records_are_kept",
    live: seed::live,
    least_acknowledged: seed::LEAST_ACKNOWLEDGED,
    damages: true,
};
/// Groups and transactions.
const COORDINATORS: Kind = Kind {
    test: "coordinators_keep_their_word",
    live: coordinators::live,
    least_acknowledged: coordinators::LEAST_ACKNOWLEDGED,
    damages: false,
};

/// A cluster of three brokers.
const THREE: Kind = Kind {
    test: "three_brokers_keep_what_they_acknowledge",
    live: replicated::live_of_three,
    least_acknowledged: replicated::LEAST_ACKNOWLEDGED,
    damages: false,
};
/// A cluster of five brokers.
const FIVE: Kind = Kind { test: "five_brokers_keep_what_they_acknowledge", live: replicated::live_of_five, ..THREE };
/// Bit flips on one of three replicas.
const REPAIRS: Kind = Kind { test: "damage_on_one_replica_is_repaired", live: replicated::live_of_damage, ..THREE };
/// A compacted partition whose replicas are reassigned and crash.
const COMPACTED: Kind = Kind {
    test: "replicas_of_a_compacted_log_are_alike",
    live: replicated::compacted::live,
    least_acknowledged: 100,
    damages: false,
};
/// Disaster recovery in which one of three voters is forced to continue standalone.
const RESCUED: Kind =
    Kind { test: "a_voter_that_goes_on_alone_gets_the_others_back", live: replicated::rescue::live, ..COMPACTED };
/// Transactions and offset commits on three brokers.
const MOVING_COORDINATORS: Kind = Kind {
    test: "three_brokers_keep_transactions_and_offsets",
    live: replicated::live_of_coordinators,
    least_acknowledged: replicated::LEAST_IN_TRANSACTIONS,
    damages: false,
};

fn setting(name: &str) -> Option<u64> {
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
fn show_log() {
    if let Ok(filter) = std::env::var("CORELOG_LOG") {
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_timer(VirtualTime).with_target(false);
        subscriber.try_init().ok();
    }
}

/// Makes log lines on this thread use the virtual time of `world`.
fn log_time_of(world: &Rc<World>) {
    WORLD.set(Rc::downgrade(world));
}

/// Runs `seeds` seeds, or those selected by `SEED` and `SEEDS`, and panics if any fails.
fn keeps_its_promises(kind: Kind, seeds: u64) {
    show_log();
    let first = setting("SEED");
    let seeds = setting("SEEDS").unwrap_or(if first.is_some() { 1 } else { seeds });
    let first = first.unwrap_or(0);
    let threads = setting("THREADS").unwrap_or(2);
    let report = run_seeds(kind, first..first + seeds, threads as usize);
    println!("{report}");
    let red = report.red();
    assert!(red.is_empty(), "{}", red.join("\n"));
}

#[test]
fn acknowledged_records_are_kept() {
    keeps_its_promises(RECORDS, 200);
}

#[test]
fn coordinators_keep_their_word() {
    keeps_its_promises(COORDINATORS, 100);
}

#[test]
fn three_brokers_keep_what_they_acknowledge() {
    keeps_its_promises(THREE, 24);
}

#[test]
fn damage_on_one_replica_is_repaired() {
    keeps_its_promises(REPAIRS, 4);
}

#[test]
fn replicas_of_a_compacted_log_are_alike() {
    keeps_its_promises(COMPACTED, 20);
}

#[test]
fn a_voter_that_goes_on_alone_gets_the_others_back() {
    keeps_its_promises(RESCUED, 8);
}

#[test]
fn five_brokers_keep_what_they_acknowledge() {
    keeps_its_promises(FIVE, 6);
}

#[test]
fn three_brokers_keep_transactions_and_offsets() {
    keeps_its_promises(MOVING_COORDINATORS, 12);
}

#[test]
fn records_are_kept_over_sasl() {
    let live = |seed| guarded::live(RECORDS.live, seed);
    keeps_its_promises(Kind { test: "records_are_kept_over_sasl", live, ..RECORDS }, 16);
}

#[test]
fn groups_and_transactions_hold_over_sasl() {
    let live = |seed| guarded::live(COORDINATORS.live, seed);
    keeps_its_promises(Kind { test: "groups_and_transactions_hold_over_sasl", live, ..COORDINATORS }, 8);
}

#[test]
fn a_cluster_holds_over_sasl() {
    let live = |seed| guarded::live(MOVING_COORDINATORS.live, seed);
    keeps_its_promises(Kind { test: "a_cluster_holds_over_sasl", live, ..MOVING_COORDINATORS }, 2);
}

#[test]
fn a_seed_is_one_history() {
    assert_eq!(replicated::live_of_three(7).trace, replicated::live_of_three(7).trace, "seed 7 of a cluster");
    for seed in [7, 8] {
        assert_eq!(seed::live(seed).trace, seed::live(seed).trace, "seed {seed}");
        assert_eq!(coordinators::live(seed).trace, coordinators::live(seed).trace, "seed {seed} of coordinators");
    }
}
