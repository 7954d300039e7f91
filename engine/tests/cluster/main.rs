//! The cluster's protocols as the engine decides them.
//!
//! `quorum.rs` has the metadata cores of several nodes live in the simulated world, with its sockets and disks. The others have
//! clocks, networks and disks that are only values.
//! `replication/` has the controller and the replicas of brokers live through faults, and holds the invariants of the model
//! `replication` after each event; `founding.rs` has nodes found a cluster. A seed takes milliseconds: `SEEDS=n` lives more of them, from
//! `SEED` on. With `--features planted` the models' errors are put in.

#[path = "../node/chance.rs"]
mod chance;
mod founding;
mod quorum;
mod replication;

use std::ops::Range;
use std::panic::catch_unwind;
use std::time::Duration;

use bytes::Bytes;
use engine::link::field::Field;
use engine::link::frame::{self, Header, Sender};

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// So many from 0 on, unless the environment says otherwise.
fn seeds(count: u64) -> Range<u64> {
    let setting = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let first = setting("SEED");
    let count = setting("SEEDS").unwrap_or(if first.is_some() { 1 } else { count });
    first.unwrap_or(0)..first.unwrap_or(0) + count
}

/// Those of the seeds whose lives go wrong.
fn failing(seeds: Range<u64>, live: fn(u64)) -> impl Iterator<Item = u64> {
    seeds.filter(move |seed| catch_unwind(|| live(*seed)).is_err())
}

/// What arrives of a message that is sent.
fn through_a_frame<M: Field>(sender: &Sender, message: &M) -> (Sender, M) {
    let frame = frame::encode(sender, message).concat();
    let (header, body) = frame.split_first_chunk().expect("a frame has a header");
    let header = Header::parse(header, usize::MAX).expect("it is whole");
    (header.sender, header.message(Bytes::copy_from_slice(body)).expect("it is a message"))
}

/// Puts each bug in, and tells which seeds and which scenarios see it.
#[cfg(feature = "planted")]
fn assert_found(bugs: &[engine::planted::Bug], seeds: Range<u64>, live: fn(u64), scenarios: &[(&str, fn())]) {
    let mut missed: Vec<&engine::planted::Bug> = Vec::new();
    for bug in bugs.iter().filter(|bug| std::env::var("BUG").ok().is_none_or(|only| only == format!("{bug:?}"))) {
        engine::planted::plant(Some(*bug));
        let found: Vec<u64> = failing(seeds.clone(), live).collect();
        let seen: Vec<_> =
            scenarios.iter().filter(|(_, run)| catch_unwind(run).is_err()).map(|(name, _)| name).collect();
        engine::planted::plant(None);
        println!("{bug:?}: {} of {} seeds, first {:?}; {seen:?}", found.len(), seeds.end - seeds.start, found.first());
        missed.extend((found.is_empty() && seen.is_empty()).then_some(bug));
    }
    assert!(missed.is_empty(), "nothing sees {missed:?}");
}
