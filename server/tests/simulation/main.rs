//! The whole broker in simulation, under load and faults, judged by what its clients were told.
//!
//! One seed is one history: a broker of one to four shards, idempotent and plain producers, consumers and an
//! admin, all over Kafka's protocol; crashes and power losses, also while it starts, failing, slow and full disks,
//! lost connections, jumping clocks, other cores in each life. Every odd seed also damages the disk at rest.
//!
//! A second workload has groups and transactions for the same broker with the same faults, and nothing damaged at
//! rest: producers that append to several lists in a transaction, vanish, and are fenced by who takes their place;
//! requests that come twice, late or out of order; readers of committed and of all records; members of a classic and
//! of a KIP-848 group that vanish and come back as if nothing had been; observers of committed offsets; an operator
//! whose markers are too late. It is judged by `checker::Transactions` (I6) and `checker::Groups` (I8).
//!
//! Two more do not draw their faults. Scripted lives (`injection.rs`) meet each error at each disk operation in turn.
//! Uneven ones (`uneven.rs`) have idle beside hot partitions, bursts, hours of silence and clients that are a nuisance,
//! and ask that others are answered soon.
//!
//! Clusters have workloads of their own (`replicated.rs`), and so have SASL and ACLs (`secured.rs`, `guarded.rs`).
//!
//! `cargo test -p corelog --test simulation` runs 200 seeds of the first and 100 of the second; `SEEDS=5000` more of
//! them, from `SEED` on (0), on `THREADS` (2). `SEED=123 cargo test -p corelog --test simulation NAME` replays one of
//! the workload with the test of that name, `CORELOG_LOG=info` with what its broker says.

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

/// A cluster of three.
const THREE: Kind = Kind {
    test: "three_brokers_keep_what_they_acknowledge",
    live: replicated::live_of_three,
    least_acknowledged: replicated::LEAST_ACKNOWLEDGED,
    damages: false,
};
/// One of five.
const FIVE: Kind = Kind { test: "five_brokers_keep_what_they_acknowledge", live: replicated::live_of_five, ..THREE };
/// Flipped bits on one of three.
const REPAIRS: Kind = Kind { test: "damage_on_one_replica_is_repaired", live: replicated::live_of_damage, ..THREE };
/// A compacted log whose replicas come and go.
const COMPACTED: Kind = Kind {
    test: "replicas_of_a_compacted_log_are_alike",
    live: replicated::compacted::live,
    least_acknowledged: 100,
    damages: false,
};
/// One voter of three that goes on alone.
const RESCUED: Kind =
    Kind { test: "a_voter_that_goes_on_alone_gets_the_others_back", live: replicated::rescue::live, ..COMPACTED };
/// Transactions and offsets on three.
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
    /// The world that lives on this thread.
    static WORLD: RefCell<Weak<World>> = const { RefCell::new(Weak::new()) };
}

/// The time in that world, in seconds.
struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, to: &mut Writer<'_>) -> fmt::Result {
        match WORLD.with_borrow(Weak::upgrade) {
            Some(world) => write!(to, "{:.6}", world.now().since(Instant::default()).as_secs_f64()),
            None => Ok(()),
        }
    }
}

/// `CORELOG_LOG=debug` shows what a seed's broker says, and when.
fn show_log() {
    if let Ok(filter) = std::env::var("CORELOG_LOG") {
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_timer(VirtualTime).with_target(false);
        subscriber.try_init().ok();
    }
}

/// From now on what is logged on this thread happens in that world.
fn log_time_of(world: &Rc<World>) {
    WORLD.set(Rc::downgrade(world));
}

/// Lives so many seeds, or those that the environment names.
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
