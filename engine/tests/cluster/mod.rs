//! Randomized tests of the engine's cluster protocols.
//!
//! - `links` sends frames over one simulated connection.
//! - `quorum` runs the metadata cores of several nodes in the simulator, with simulated sockets and disks.
//! - `replication` injects faults into a controller and its brokers, and checks the invariants of the `replication`
//!   model after each event.
//! - `bootstrap` forms the first quorum.
//!
//! The last two use plain values for clocks, networks and disks, so a seed takes milliseconds. `SEEDS=n` runs `n`
//! seeds, starting at `SEED`. With `--features planted`, the models' planted bugs are injected into the engine.

mod bootstrap;
mod links;
mod quorum;
mod replication;

use std::ops::Range;
use std::panic::catch_unwind;
use std::time::Duration;

use bytes::Bytes;
use engine_runtime::link::field::Field;
use engine_runtime::link::frame::{self, Header, Sender};
use engine_runtime::version::Version;

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Runs each seed and yields those that panic.
fn failing_seeds(seeds: Range<u64>, run_seed: fn(u64)) -> impl Iterator<Item = u64> {
    seeds.filter(move |seed| catch_unwind(|| run_seed(*seed)).is_err())
}

fn encode_frame(sender: &Sender, message: &impl Field) -> Vec<Bytes> {
    frame::encode(sender, Version::LATEST, message).expect("the latest version has every message")
}

/// Encodes a message as a frame and returns the decoded sender and message.
fn frame_round_trip<M: Field>(sender: &Sender, message: &M) -> (Sender, M) {
    let frame = encode_frame(sender, message).concat();
    let (header, body) = frame.split_first_chunk().expect("a frame has a header");
    let header = Header::parse(header, usize::MAX).expect("the frame header is valid");
    (header.sender, header.message(Bytes::copy_from_slice(body)).expect("the frame body decodes"))
}

/// Plants each bug in turn and prints the seeds and scenarios that detect it. Panics if a bug goes undetected.
#[cfg(feature = "planted")]
fn assert_found(
    bugs: &[engine_runtime::planted::Bug],
    seeds: Range<u64>,
    run_seed: fn(u64),
    scenarios: &[(&str, fn())],
) {
    let mut missed: Vec<&engine_runtime::planted::Bug> = Vec::new();
    for bug in bugs.iter().filter(|bug| std::env::var("BUG").ok().is_none_or(|only| only == format!("{bug:?}"))) {
        engine_runtime::planted::plant(Some(*bug));
        let seen: Vec<_> =
            scenarios.iter().filter(|(_, run)| catch_unwind(run).is_err()).map(|(name, _)| name).collect();
        let wanted = engine_runtime::planted::max_detections().saturating_sub(seen.len());
        let found: Vec<u64> = failing_seeds(seeds.clone(), run_seed).take(wanted).collect();
        engine_runtime::planted::plant(None);
        println!("{bug:?}: {} of {} seeds, first {:?}; {seen:?}", found.len(), seeds.end - seeds.start, found.first());
        missed.extend((found.is_empty() && seen.is_empty()).then_some(bug));
    }
    assert!(missed.is_empty(), "undetected planted bugs: {missed:?}");
}
