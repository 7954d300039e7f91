//! Tests of a separate journal directory.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::node::{JournalLocation, NodeConfig, node_mailboxes};
use engine_runtime::io::OpenMode;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_storage::shard::message::Read;
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const PARTITIONS: i32 = 4;
const CRASHES: [CrashKind; 3] = [CrashKind::Kill, CrashKind::PowerLoss, CrashKind::TotalPowerLoss];

fn plain() -> NodeConfig {
    NodeConfig { data_dirs: vec!["/data".into(), "/more".into()], journal_bytes: 1 << 20, ..TestNode::config(2) }
}

fn separate(dir: &str) -> NodeConfig {
    NodeConfig { journal_location: JournalLocation::Separate(dir.into()), ..plain() }
}

fn retiring(dir: &str) -> NodeConfig {
    NodeConfig { journal_location: JournalLocation::Retiring(dir.into()), ..plain() }
}

/// Starts a node, kills it, and returns the error of its startup, if any. Another process has locked the file `locked`.
pub(crate) fn start_error(
    world: &World,
    node: NodeId,
    config: NodeConfig,
    locked: Option<&'static str>,
) -> Option<String> {
    let (config, result) = (Arc::new(config), Rc::new(RefCell::new(None)));
    let mut mailboxes: Vec<_> = node_mailboxes(&config).into_iter().map(Some).collect();
    world.start(node, config.cores(), |io| {
        let mailbox = mailboxes[io.core()].take().expect("a core starts once");
        let (config, result) = (config.clone(), result.clone());
        async move {
            let file = io.open(Path::new(locked.unwrap_or("/none")), OpenMode::Read).await;
            file.iter().for_each(|file| drop(file.try_lock()));
            let started = engine::node::start(io, mailbox, config).await;
            result.replace(Some(started.err().map(|error| error.to_string())));
            std::future::pending().await
        }
    });
    assert!(world.run_until(Duration::from_secs(600), || result.borrow().is_some()));
    world.crash(node, CrashKind::Kill);
    result.take().flatten()
}

struct Machine {
    world: Rc<World>,
    node: NodeId,
    /// The number of acknowledged records in each partition.
    records: i64,
}

impl Machine {
    /// Returns a machine whose broker ran with `config` and left its records only in the journals.
    fn after(seed: u64, config: NodeConfig) -> Machine {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        ["/fast", "/other"].iter().for_each(|dir| world.mount_disk(node, dir.as_ref(), 1 << 30));
        let mut machine = Machine { world, node, records: 0 };
        machine.run(config);
        machine
    }

    /// Starts the broker and checks that it has all records.
    fn start(&self, config: NodeConfig) -> Broker {
        let broker = Broker::start(self.world.clone(), self.node, config, PARTITIONS, &[]);
        for (partition, offset) in (0..PARTITIONS).flat_map(|index| (0..self.records).map(move |at| (index, at))) {
            let parts = vec![broker.read_from(partition, offset)];
            let part = &broker.read_parts(Read { read_committed: false, max_bytes: 1, min_one_batch: true, parts })[0];
            assert_eq!((part.error, part.records.is_empty()), (ErrorCode::None, false), "{partition} at {offset}");
        }
        broker
    }

    /// Starts the broker, appends a record to each partition, and cuts the power.
    fn run(&mut self, config: NodeConfig) {
        let (broker, mut batch) = (self.start(config), BatchBuilder::new());
        batch.append(0, None, Some(b"value"), &[]);
        (0..PARTITIONS).for_each(|index| assert_eq!(broker.append_one(broker.id(index), &batch), ErrorCode::None));
        self.records += 1;
        self.world.crash(self.node, CrashKind::TotalPowerLoss);
    }

    /// Returns the error with which the startup fails, if any. Another process has locked the file `locked`.
    fn try_start(&self, config: NodeConfig, locked: Option<&'static str>) -> Option<String> {
        start_error(&self.world, self.node, config, locked)
    }

    fn assert_refused(&self, config: NodeConfig, expected: &str) {
        let error = self.try_start(config, None).unwrap_or_default();
        assert!(error.contains(expected), "expected {expected:?} in {error:?}");
    }

    fn copy(&self, from: &str, to: &str) {
        for (path, _) in self.world.files(self.node) {
            if let Ok(name) = path.strip_prefix(from) {
                self.world.put_file(self.node, &Path::new(to).join(name), &self.content(&path));
            }
        }
    }

    fn content(&self, path: impl AsRef<Path>) -> Vec<u8> {
        self.world.file_content(self.node, path.as_ref()).expect("the file exists")
    }

    /// Returns whether `/data`, `/more` and `/fast` have journal files.
    fn layout(&self) -> [bool; 3] {
        let mut files = self.world.files(self.node);
        files.retain(|(path, _)| path.extension().is_some_and(|extension| extension == "journal"));
        ["/data", "/more", "/fast"].map(|dir| files.iter().any(|(path, _)| path.starts_with(dir)))
    }
}

#[test]
fn directory_is_adopted_moved_and_retired() {
    let mut machine = Machine::after(1, plain());
    machine.run(separate("/fast"));
    assert_eq!(machine.layout(), [false, false, true]);
    machine.run(NodeConfig { shards: 3, ..separate("/fast") });
    machine.run(retiring("/fast"));
    assert_eq!(machine.layout(), [true, true, false]);
    for config in [retiring("/fast"), retiring("/gone"), plain(), separate("/fast")] {
        machine.run(config);
    }
    machine.copy("/fast", "/other");
    machine.run(separate("/other"));
    machine.assert_refused(separate("/fast"), "different points in time");
}

#[test]
fn wrong_configurations_are_refused() {
    let mut machine = Machine::after(1, separate("/fast"));
    for config in [
        plain(),
        NodeConfig { accept_loss: true, ..plain() },
        separate("/other"),
        retiring("/other"),
        retiring("/gone"),
    ] {
        machine.assert_refused(config, "--journal-dir /fast");
    }
    machine.assert_refused(separate("/gone"), "mount its device");
    machine.assert_refused(separate("/more"), "is a data directory");
    let data_dirs = vec!["/data".into(), "/more".into(), "/fast".into()];
    machine.assert_refused(NodeConfig { data_dirs, ..plain() }, "is a journal directory");
    let error = machine.try_start(separate("/fast"), Some("/fast/@lock")).unwrap_or_default();
    assert!(error.contains("stop the other broker"), "{error}");

    let second = |dir| NodeConfig { data_dirs: vec!["/second".into()], accept_loss: true, ..separate(dir) };
    machine.assert_refused(second("/fast"), "belong to other data directories");
    assert_eq!(machine.try_start(second("/other"), None), None);
    machine.assert_refused(separate("/other"), "belong to other data directories");
    machine.run(separate("/fast"));
}

#[test]
fn copies_of_a_running_node_are_refused() {
    let config = |data: &str, journal| NodeConfig { data_dirs: vec![data.into()], ..separate(journal) };
    let mut machine = Machine::after(1, config("/data", "/fast"));
    let broker = machine.start(config("/data", "/fast"));
    machine.copy("/fast", "/other");
    machine.copy("/data", "/copy");
    machine.world.run_for(Duration::from_secs(11));
    broker.stop();
    machine.assert_refused(config("/data", "/other"), "different points in time");
    machine.assert_refused(config("/copy", "/fast"), "different points in time");
    machine.run(config("/copy", "/other"));
}

#[test]
fn lost_device_is_replaced_with_accept_loss() {
    let mut machine = Machine::after(1, separate("/fast"));
    machine.start(separate("/fast")).stop();
    let segments = |machine: &Machine| {
        let files = machine.world.files(machine.node).into_iter();
        files.filter(|(path, _)| path.to_string_lossy().contains("/t-")).collect::<Vec<_>>()
    };
    let before = segments(&machine);
    machine.records = 0;
    machine.run(NodeConfig { accept_loss: true, ..separate("/other") });
    machine.run(separate("/other"));
    assert!(!before.is_empty() && segments(&machine) == before, "the old segments must be kept");
    machine.assert_refused(separate("/fast"), "belong to other data directories");
}

#[test]
fn replacement_of_a_lost_device_can_be_lost_too() {
    let mut machine = Machine::after(1, separate("/fast"));
    machine.start(separate("/fast")).stop();
    for (earlier_losses, dir) in ["/second", "/third", "/fourth"].into_iter().enumerate() {
        machine.world.mount_disk(machine.node, dir.as_ref(), 1 << 30);
        machine.assert_refused(separate(dir), "--accept-loss");
        machine.records = 0;
        machine.run(NodeConfig { accept_loss: true, ..separate(dir) });
        machine.start(separate(dir)).stop();
        let mut kept = machine.world.files(machine.node);
        kept.retain(|(path, _)| path.to_string_lossy().contains("/@quarantine/"));
        kept.retain(|(path, _)| path.extension().is_some_and(|extension| extension == "log"));
        assert_eq!(kept.len(), earlier_losses * PARTITIONS as usize);
    }
}

#[test]
#[ignore = "long"]
fn adoption_and_retirement_are_crash_safe() {
    for (before, change) in [(plain(), separate("/fast")), (separate("/fast"), retiring("/fast"))] {
        for round in 0.. {
            let mut machine = Machine::after(round, before.clone());
            let (world, node) = (machine.world.clone(), machine.node);
            let until = world.disk_operations(node) + 2 * round;
            let started = TestNode::start(&world, node, change.clone(), |_| async {});
            world.run_until(Duration::from_secs(5), || world.disk_operations(node) >= until);
            world.crash(node, CRASHES[round as usize % 3]);
            // A start without a flag may be refused, but must lose nothing.
            if round % 5 == 0 && machine.try_start(plain(), None).is_none() {
                machine.run(plain());
            }
            machine.start(if round % 2 == 0 { separate("/fast") } else { retiring("/fast") });
            if started.core().is_some() {
                break;
            }
        }
    }
}

#[test]
fn token_change_is_crash_safe() {
    let machine = Machine::after(1, separate("/fast"));
    let (world, node) = (&machine.world, machine.node);
    for round in 0..60 {
        machine.start(separate("/fast"));
        world.run_for(Duration::from_secs(9));
        let old = machine.content("/data/@metadata/journal-dir");
        assert!(world.run_until(Duration::from_secs(2), || machine.content("/data/@metadata/journal-dir") != old));
        let until = world.disk_operations(node) + round / 3;
        world.run_until(Duration::from_secs(1), || world.disk_operations(node) >= until);
        world.crash(node, CRASHES[round as usize % 3]);
    }
}

#[test]
fn starts_with_flipped_bits_and_full_disks() {
    let machine = Machine::after(1, separate("/fast"));
    let (world, node) = (&machine.world, machine.node);
    for _ in 0..4 {
        for file in ["/data/@metadata/journal-dir", "/fast/@journal-owner"] {
            world.flip_bit(node, file.as_ref()).expect("the file exists");
        }
        // Startup needs space to restore this copy of the metadata log.
        world.lose_file(node, "/data/@metadata/log-b".as_ref()).expect("the file exists");
        world.fill_disk(node, 0);
        machine.start(separate("/fast"));
        world.crash(node, CrashKind::PowerLoss);
        world.set_disk_capacity(node, 1 << 30);
        machine.start(separate("/fast")).stop();
    }
}

#[test]
fn inspection_finds_and_checks_the_directory() {
    let machine = Machine::after(1, separate("/fast"));
    machine.copy("/fast", "/other");
    machine.start(separate("/fast")).stop();
    let verify = |dirs: &[&str]| {
        let dirs: Vec<PathBuf> = dirs.iter().map(PathBuf::from).collect();
        machine.world.block_on(machine.node, |io| async move {
            let mut text = String::new();
            let mut emit = |line| text.push_str(&format!("{line}\n"));
            engine::inspect::verify(&io, &dirs, false, &mut |_, _| {}, &mut emit).await.expect("no faults");
            text
        })
    };
    assert_eq!([verify(&["/data", "/more"]), verify(&["/data", "/more", "/fast"])], ["", ""]);
    assert!(verify(&["/data", "/more", "/other"]).contains("different points in time"));
}
