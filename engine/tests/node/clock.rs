//! Tests that a temporarily wrong wall clock does not make retention delete recent records.

use std::rc::Rc;
use std::time::Duration;

use engine::node::NodeConfig;
use engine_metadata::Settings;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const DAY_MS: i64 = 86_400_000;

/// Starts a broker with one day of retention, checked every second.
fn start(world: &Rc<World>, node: NodeId) -> Broker {
    let settings = [("log.retention.check.interval.ms".to_owned(), "1000".to_owned())].into();
    let settings = Settings::new(1, settings).expect("valid settings");
    let config = NodeConfig { settings, ..TestNode::config(1) };
    Broker::start(world.clone(), node, config, 1, &[("segment.ms", "1000"), ("retention.ms", "86400000")])
}

/// Appends a record with a very old timestamp, so that its age is measured from its arrival.
fn append(broker: &Broker, number: i64) {
    let mut batch = BatchBuilder::new();
    batch.append(1000 + number, None, Some(&[1; 600_000]), &[]);
    assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
    broker.world.run_for(Duration::from_secs(3));
}

#[test]
fn clock_steps_do_not_expire_records() {
    for (first, then) in [(-2 * DAY_MS, 2 * DAY_MS), (2 * DAY_MS, -2 * DAY_MS)] {
        let world = Rc::new(World::new(1, Faults::none()));
        let node = world.add_node();
        let broker = start(&world, node);
        (0..3).for_each(|number| append(&broker, number));
        world.jump_wall_clock(node, first);
        world.run_for(Duration::from_secs(10));
        (3..6).for_each(|number| append(&broker, number));
        world.jump_wall_clock(node, then);
        world.run_for(Duration::from_secs(60));
        assert_eq!(broker.offset_at(0, -2, false).offset, 0, "after steps of {first} and {then} ms");
    }
}

/// Models a wrong hardware clock that time synchronization corrects soon after each start. Appends before the
/// correction must not confirm the wrong time.
#[test]
fn wrong_clock_at_each_start_does_not_expire_records() {
    for behind_first in [false, true] {
        let world = Rc::new(World::new(1, Faults::none()));
        let node = world.add_node();
        let mut broker = start(&world, node);
        (0..3).for_each(|number| append(&broker, number));
        if behind_first {
            world.jump_wall_clock(node, -400 * DAY_MS);
            append(&broker, 3);
            world.jump_wall_clock(node, 400 * DAY_MS);
            append(&broker, 4);
        }
        for number in 0..3 {
            drop(broker);
            world.crash(node, CrashKind::Kill);
            world.jump_wall_clock(node, 30 * DAY_MS);
            broker = start(&world, node);
            append(&broker, 10 + number);
            world.run_for(Duration::from_mins(10));
            assert_eq!(broker.offset_at(0, -2, false).offset, 0, "start {number}");
            world.jump_wall_clock(node, -30 * DAY_MS);
            world.run_for(Duration::from_mins(2));
        }
    }
}

#[test]
fn short_run_with_clock_behind_does_not_expire_records() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let mut broker = start(&world, node);
    (0..3).for_each(|number| append(&broker, number));
    broker.set_topic_config("retention.ms", "7200000");
    for jump_ms in [-DAY_MS / 4, DAY_MS / 4] {
        broker.stop();
        world.jump_wall_clock(node, jump_ms);
        broker = start(&world, node);
        world.run_for(Duration::from_secs(10));
    }
    assert_eq!(broker.offset_at(0, -2, false).offset, 0);
}

/// No records are lost if the clock is corrected within an hour. After that, the broker trusts the clock.
#[test]
#[ignore = "long"]
fn clock_jump_across_restart_is_trusted_after_an_hour() {
    for is_corrected in [true, false] {
        let world = Rc::new(World::new(1, Faults::none()));
        let node = world.add_node();
        let broker = start(&world, node);
        (0..3).for_each(|number| append(&broker, number));
        drop(broker);
        world.crash(node, CrashKind::Kill);
        world.jump_wall_clock(node, 400 * DAY_MS);
        let broker = start(&world, node);
        world.run_for(Duration::from_mins(50));
        assert_eq!(broker.offset_at(0, -2, false).offset, 0);
        if is_corrected {
            world.jump_wall_clock(node, -400 * DAY_MS);
        }
        world.run_for(Duration::from_hours(2));
        assert_eq!(broker.offset_at(0, -2, false).offset, if is_corrected { 0 } else { 3 });
    }
}
