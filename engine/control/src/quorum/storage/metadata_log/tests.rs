use std::cell::RefCell;
use std::rc::Rc;

use engine_runtime::io::sim::{CrashKind, FaultClass, Faults, NodeId, World};

use super::*;

const DIRECTORY: &str = "/@metadata";

fn directory() -> &'static Path {
    Path::new(DIRECTORY)
}

fn file(which: usize) -> PathBuf {
    directory().join(NAMES[which])
}

/// Returns a payload that starts with `number`, padded so that frame sizes vary from one block to a few.
fn payload(number: u64) -> Bytes {
    let mut bytes = number.to_le_bytes().to_vec();
    bytes.resize(8 + (number as usize * 1009) % 9000, number as u8);
    Bytes::from(bytes)
}

fn number(payload: &Bytes) -> u64 {
    let number = u64::from_le_bytes(payload[..8].try_into().expect("8 bytes"));
    assert_eq!(*payload, self::payload(number), "the payload is unchanged");
    number
}

/// Returns the numbers encoded in the recovered payloads.
fn numbers(recovered: &Recovered) -> Vec<u64> {
    recovered.batches.iter().map(|batch| number(&batch.payload)).collect()
}

/// Opens the log on `node` and returns its recovered contents.
fn reopen(world: &World, node: NodeId) -> Result<Recovered, MetadataLogError> {
    world.block_on(node, async |io: Io| MetadataLog::open(&io, directory()).await.map(|(_, recovered)| recovered))
}

fn append_some(world: &World, node: NodeId, count: u64) {
    world.block_on(node, async move |io: Io| {
        let (mut log, _) = MetadataLog::open(&io, directory()).await.expect("the log opens");
        for number in 0..count {
            assert_eq!(log.append(0, 1, payload(number)).await.expect("no faults"), number as i64);
        }
    });
    world.stop(node);
}

/// Appends until the log fails, compacting occasionally, and records the acknowledged numbers.
async fn append_forever(io: Io, acknowledged: Rc<RefCell<Vec<u64>>>) {
    let Ok((mut log, recovered)) = MetadataLog::open(&io, directory()).await else { return };
    let mut all = numbers(&recovered);
    assert_eq!(log.last_index() + 1, all.len() as i64);
    // Records exposed by recovery must be as durable as acknowledged ones.
    *acknowledged.borrow_mut() = all.clone();
    loop {
        let next = all.len() as u64;
        if log.append(0, 1, payload(next)).await.is_err() {
            if log.has_failed() {
                return;
            }
            io.sleep(Duration::from_millis(1)).await;
            continue;
        }
        all.push(next);
        acknowledged.borrow_mut().push(next);
        if io.random_u64().is_multiple_of(8) {
            let snapshot = all.iter().map(|number| (1, payload(*number))).collect();
            if log.compact(0, snapshot).await.is_err() && log.has_failed() {
                return;
            }
        }
    }
}

#[test]
#[ignore = "long"]
fn no_crash_loses_or_invents_a_batch() {
    let (mut crashes, mut total, mut repairs) = (0, 0, 0);
    for seed in 0..150 {
        let faults = match seed % 3 {
            0 => Faults::none(),
            1 => Faults::swarm(seed, false),
            // Slow writes of a killed process are still in flight when the next one starts.
            _ => Faults { slow_disk: 0.3, ..Faults::none() },
        };
        let world = World::new(seed, faults.clone());
        let node = world.add_node();
        let acknowledged = Rc::new(RefCell::new(Vec::new()));
        for round in 0..6u64 {
            let acknowledged = acknowledged.clone();
            world.start(node, 1, move |io| append_forever(io, acknowledged.clone()));
            let kind = if (seed + round) % 2 == 0 { CrashKind::PowerLoss } else { CrashKind::Kill };
            let delay = Duration::from_micros((seed * 7919 + round * 104_729) % 40_000);
            world.crash_after(node, kind, delay);
            world.run_until(Duration::from_secs(60), || !world.is_running(node));
            if world.is_running(node) {
                world.crash(node, kind);
            }
            crashes += 1;
        }
        world.set_faults(Faults::none());
        if seed % 2 == 0 {
            world.run_for(Duration::from_secs(20));
            world.flip_bit(node, &file(seed as usize / 2 % 2));
        }
        let recovered = reopen(&world, node).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let found = numbers(&recovered);
        total += found.len();
        repairs += recovered.repairs.len();
        let expected: Vec<u64> = (0..found.len() as u64).collect();
        assert_eq!(found, expected, "seed {seed}: batches are in order and contiguous");
        let acknowledged = acknowledged.borrow();
        let last = acknowledged.last().map_or(0, |last| last + 1);
        assert!(found.len() as u64 >= last, "seed {seed}: {last} were acknowledged, {} found", found.len());
    }
    assert_eq!(crashes, 900);
    assert!(total > 10_000 && repairs > 30, "{total} batches, {repairs} repairs");
}

/// Appends until the process is killed, leaving slow writes in flight.
fn kill_during_appends(seed: u64) -> (World, NodeId) {
    let world = World::new(seed, Faults { slow_disk: 0.3, ..Faults::none() });
    let node = world.add_node();
    world.start(node, 1, async |io: Io| {
        let (mut log, _) = MetadataLog::open(&io, directory()).await.expect("a new log");
        for number in 0..u64::MAX {
            // Each frame fits in one sector, so an interrupted write often leaves it intact.
            log.append(0, 1, Bytes::copy_from_slice(&u64::to_le_bytes(number))).await.expect("no faults");
        }
    });
    world.crash_after(node, CrashKind::Kill, Duration::from_millis(2000 + seed * 7));
    assert!(world.run_until(Duration::from_secs(60), || !world.is_running(node)));
    world.set_faults(Faults::none());
    (world, node)
}

/// Returns the numbers in a log of 8-byte payloads.
fn small_numbers(recovered: &Recovered) -> Vec<u64> {
    let number = |batch: &Batch| u64::from_le_bytes(batch.payload[..].try_into().expect("8 bytes"));
    recovered.batches.iter().map(number).collect()
}

#[test]
fn late_writes_of_dead_process_do_not_overwrite_new_appends() {
    for seed in 0..100 {
        let (world, node) = kill_during_appends(seed);
        let expected = world.block_on(node, async |io: Io| {
            let (mut log, recovered) = MetadataLog::open(&io, directory()).await.expect("the log opens");
            let mut all = small_numbers(&recovered);
            for number in 1000..1003 {
                log.append(1, 1, Bytes::copy_from_slice(&u64::to_le_bytes(number))).await.expect("no faults");
                all.push(number);
            }
            all
        });
        world.stop(node);
        world.run_for(Duration::from_secs(20));
        let recovered = reopen(&world, node).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(small_numbers(&recovered), expected, "seed {seed}");
        assert!(recovered.repairs.is_empty(), "seed {seed}: {:?}", recovered.repairs);
    }
}

#[test]
fn recovered_batches_are_made_durable() {
    for seed in 0..40 {
        let world = World::new(seed, Faults::none());
        let node = world.add_node();
        // Simulate a kill between write and flush: the frame is complete but only in volatile caches.
        world.block_on(node, async |io: Io| {
            let (mut log, _) = MetadataLog::open(&io, directory()).await.expect("the log opens");
            log.append(0, 1, payload(0)).await.expect("no faults");
            let batch = Batch { term: 0, index: 1, count: 1, payload: payload(1) };
            let bytes = frame::encode(&log.next, &batch).0.freeze();
            for file in &log.files {
                file.write_at(log.position, bytes.clone()).await.expect("no faults");
            }
        });
        world.crash(node, CrashKind::Kill);
        let exposed = numbers(&reopen(&world, node).expect("the log opens"));
        assert_eq!(exposed, [0, 1]);
        world.crash(node, CrashKind::PowerLoss);
        let found = numbers(&reopen(&world, node).unwrap_or_else(|error| panic!("seed {seed}: {error}")));
        assert_eq!(found, exposed, "seed {seed}");
    }
}

#[test]
#[ignore = "long"]
fn one_flipped_bit_loses_nothing_and_is_repaired() {
    for seed in 0..60 {
        let world = World::new(seed, Faults::none());
        let node = world.add_node();
        append_some(&world, node, 12);
        let hit = file(seed as usize % 2);
        world.flip_bit(node, &hit).expect("a flushed byte");
        let recovered = reopen(&world, node).expect("the other copy is intact");
        assert_eq!(numbers(&recovered), (0..12).collect::<Vec<_>>(), "seed {seed}");
        assert_eq!(recovered.repairs.len(), 1, "seed {seed}");
        world.stop(node);
        let (a, b) = (world.file_content(node, &file(0)), world.file_content(node, &file(1)));
        let trimmed = |content: Option<Vec<u8>>| {
            let content = content.expect("the file exists");
            let end = content.iter().rposition(|byte| *byte != 0).expect("the file has a header");
            content[..=end].to_vec()
        };
        assert_eq!(trimmed(a), trimmed(b), "seed {seed}");
        assert_eq!(reopen(&world, node).expect("the log opens").repairs, Vec::<String>::new());
        assert_eq!(world.coverage().count(FaultClass::BitFlip), 1);
    }
}

/// Flips one bit of the byte at `position` in a file.
fn corrupt_byte(world: &World, node: NodeId, path: PathBuf, position: u64) {
    world.block_on(node, async move |io: Io| {
        let file = io.open(&path, OpenMode::ReadWrite).await.expect("the file exists");
        let block = position / BLOCK as u64 * BLOCK as u64;
        let mut bytes = file.read_at(block, BLOCK).await.expect("no faults");
        bytes[(position - block) as usize] ^= 1;
        file.write_at(block, bytes.freeze()).await.expect("no faults");
        file.sync().await.expect("no faults");
    });
    world.stop(node);
}

#[test]
fn corruption_in_both_copies_fails_open() {
    let open_corrupted = |positions: [u64; 2]| {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        append_some(&world, node, 12);
        corrupt_byte(&world, node, file(0), positions[0]);
        corrupt_byte(&world, node, file(1), positions[1]);
        reopen(&world, node)
    };
    let second_frame = 2 * BLOCK as u64;
    // Different frames are corrupt, so each copy can repair the other.
    let recovered = open_corrupted([second_frame + 20, BLOCK as u64 + 20]).expect("the log opens");
    assert_eq!(numbers(&recovered), (0..12).collect::<Vec<_>>());
    assert_eq!(recovered.repairs.len(), 2);
    let error =
        open_corrupted([second_frame + 20, second_frame + 60]).expect_err("the same frame is corrupt in both copies");
    assert!(matches!(error, MetadataLogError::Corrupt { position } if position == second_frame), "{error}");
    let error = open_corrupted([20, 30]).expect_err("no header");
    assert!(matches!(error, MetadataLogError::NoHeader(_)), "{error}");
}

#[test]
fn torn_append_is_discarded() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    append_some(&world, node, 12);
    // The last frame's final block is bad in both copies, as after a torn append.
    let content = world.file_content(node, &file(0)).expect("the file exists");
    let end = content.iter().rposition(|byte| *byte != 0).expect("the file has a header") as u64;
    corrupt_byte(&world, node, file(0), end);
    corrupt_byte(&world, node, file(1), end);
    let recovered = reopen(&world, node).expect("the log opens without its last frame");
    assert_eq!(numbers(&recovered), (0..11).collect::<Vec<_>>());
    assert_eq!(recovered.repairs.len(), 2);
}

#[test]
fn unreadable_block_in_one_copy_loses_nothing() {
    let open_without = |blocks: [Option<u64>; 2]| {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        append_some(&world, node, 12);
        for (which, block) in blocks.into_iter().enumerate() {
            let Some(block) = block else { continue };
            assert!(world.make_unreadable(node, &file(which), block..block + BLOCK as u64, false));
        }
        let content = world.file_content(node, &file(0)).expect("the file exists");
        let end = content.iter().rposition(|byte| *byte != 0).expect("the file has a header") as u64;
        (end / BLOCK as u64 * BLOCK as u64, content.len() as u64, reopen(&world, node))
    };
    let (last, length, _) = open_without([None, None]);
    assert!(length > last + 2 * BLOCK as u64, "the files are preallocated beyond their contents");
    let behind = last + BLOCK as u64;
    for block in (0..=behind).step_by(BLOCK) {
        for blocks in [[Some(block), None], [None, Some(block)]] {
            let recovered = open_without(blocks).2.expect("one copy is intact");
            assert_eq!(numbers(&recovered), (0..12).collect::<Vec<_>>(), "without {blocks:?}");
        }
    }
    // The unreadable block might have held acknowledged records.
    let error = open_without([Some(last), Some(last)]).2.expect_err("neither copy is readable");
    assert!(matches!(error, MetadataLogError::Unreadable { .. }), "{error}");
}

#[test]
fn missing_copy_is_rebuilt() {
    for lost in 0..2 {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        append_some(&world, node, 5);
        world.block_on(node, async move |io: Io| io.remove_file(&file(lost)).await.expect("the file exists"));
        world.stop(node);
        assert_eq!(numbers(&reopen(&world, node).expect("the other copy is intact")), [0, 1, 2, 3, 4]);
        world.stop(node);
        world.block_on(node, async move |io: Io| io.remove_file(&file(1 - lost)).await.expect("the file exists"));
        world.stop(node);
        assert_eq!(numbers(&reopen(&world, node).expect("the rebuilt copy is intact")), [0, 1, 2, 3, 4]);
    }
}

#[test]
fn corrupt_snapshot_is_not_mistaken_for_torn_append() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    append_some(&world, node, 3);
    world.block_on(node, async |io: Io| {
        let (mut log, _) = MetadataLog::open(&io, directory()).await.expect("the log opens");
        log.compact(0, (0..3).map(|number| (1, payload(number))).collect()).await.expect("no faults");
        assert_eq!(log.last_index(), 2);
        assert_eq!(log.append(0, 1, payload(3)).await.expect("no faults"), 3);
        log.compact(0, (0..4).map(|number| (1, payload(number))).collect()).await.expect("no faults");
    });
    world.stop(node);
    let recovered = reopen(&world, node).expect("the log opens");
    assert_eq!(numbers(&recovered), [0, 1, 2, 3]);
    world.stop(node);
    let content = world.file_content(node, &file(0)).expect("the file exists");
    let end = content.iter().rposition(|byte| *byte != 0).expect("the file has a header") as u64;
    corrupt_byte(&world, node, file(0), end);
    corrupt_byte(&world, node, file(1), end);
    let error = reopen(&world, node).expect_err("a snapshot cannot be torn, so it is corrupt");
    assert!(matches!(error, MetadataLogError::Corrupt { .. }), "{error}");
}

#[test]
fn full_disk_rejects_appends_until_space_is_free() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.set_disk_capacity(node, 3 << 20);
    let appended = world.block_on(node, async |io: Io| {
        let (mut log, _) = MetadataLog::open(&io, directory()).await.expect("the log opens");
        let mut appended = 0;
        loop {
            match log.append(0, 1, payload(appended)).await {
                Ok(_) => appended += 1,
                Err(error) => {
                    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
                    assert!(!log.has_failed());
                    return appended;
                }
            }
        }
    });
    assert!(appended > 50);
    world.stop(node);
    world.set_disk_capacity(node, 1 << 30);
    let next = world.block_on(node, async move |io: Io| {
        let (mut log, recovered) = MetadataLog::open(&io, directory()).await.expect("the log opens");
        assert_eq!(numbers(&recovered).len() as u64, appended);
        log.append(0, 1, payload(appended)).await.expect("the disk has space")
    });
    assert_eq!(next, appended as i64);
}

#[test]
fn rebuilt_copy_keeps_preallocated_space() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    append_some(&world, node, 60);
    world.lose_file(node, &file(0)).expect("the file exists");
    let (mut log, _) =
        world.block_on(node, async |io| MetadataLog::open(&io, directory()).await.expect("the log opens"));
    world.fill_disk(node, 0);
    world.block_on(node, async move |_| log.append(0, 1, payload(60)).await.expect("space was preallocated"));
}

#[test]
fn open_preallocates_space_for_appends() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.block_on(node, async |io: Io| {
        let (mut log, _) = MetadataLog::open(&io, directory()).await.expect("the log opens");
        log.append(0, 1, payload(0)).await.expect("no faults");
        log.compact(0, vec![(1, payload(0))]).await.expect("no faults");
    });
    world.stop(node);
    world.fill_disk(node, 1 << 20);
    let (mut log, _) =
        world.block_on(node, async |io| MetadataLog::open(&io, directory()).await.expect("the log opens"));
    world.fill_disk(node, 0);
    world.block_on(node, async move |_| log.append(0, 1, payload(1)).await.expect("space was preallocated"));
}

/// Appends and compacts twice while the `nth` disk operation after opening fails with errno `code`. Returns the number
/// of operations, and the error that made the log unusable, if any.
fn run_with_exhaustion(nth: u64, code: i32) -> (u64, Option<String>) {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    append_some(&world, node, 3);
    let (mut log, _) =
        world.block_on(node, async |io| MetadataLog::open(&io, directory()).await.expect("the log opens"));
    let before = world.disk_operations(node);
    world.fail_operations(node, before + nth..before + nth + 1, code);
    let failed = world.block_on(node, async move |_| {
        for next in [3, 4] {
            // An append rejected before anything was written can be retried.
            while let Err(error) = log.append(0, 1, payload(next)).await {
                if log.has_failed() {
                    return Some(error.to_string());
                }
            }
            let snapshot: Vec<_> = (0..=next).map(|number| (1, payload(number))).collect();
            while let Err(error) = log.compact(0, snapshot.clone()).await {
                if log.has_failed() {
                    return Some(error.to_string());
                }
            }
        }
        None
    });
    let operations = world.disk_operations(node) - before;
    world.crash(node, CrashKind::TotalPowerLoss);
    world.fail_operations(node, 0..0, 0);
    let found = numbers(&reopen(&world, node).expect("the log opens"));
    assert!(found.starts_with(&[0, 1, 2]), "{found:?} after {code} at {nth}");
    assert!(failed.is_some() || found == [0, 1, 2, 3, 4], "{found:?} after {code} at {nth}");
    (operations, failed)
}

#[test]
fn exhaustion_at_any_operation_is_retried() {
    let (operations, _) = run_with_exhaustion(u64::MAX / 2, libc::ENOMEM);
    let mut failed_flushes = 0;
    for nth in 0..operations {
        for code in [libc::ENOSPC, libc::EMFILE, libc::ENOMEM] {
            let Some(error) = run_with_exhaustion(nth, code).1 else { continue };
            assert!(
                error.contains("a flush failed"),
                "the log became unusable after errno {code} at operation {nth}: {error}"
            );
            failed_flushes += 1;
        }
    }
    assert!(failed_flushes > 0, "some failures hit a directory flush");
}

#[test]
fn exhaustion_during_read_is_not_corruption() {
    for nth in 0..40 {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        append_some(&world, node, 60);
        world.crash(node, CrashKind::Kill);
        let first = world.disk_operations(node) + nth;
        world.fail_operations(node, first..first + 3, libc::ENOMEM);
        // A failed open may abort this startup; the next one recovers everything.
        let Ok(found) = reopen(&world, node) else { continue };
        assert_eq!((found.was_repaired, numbers(&found).len()), (false, 60), "operation {nth}: {:?}", found.repairs);
    }
}

#[test]
#[ignore = "long"]
fn a_log_that_grows_during_its_inspection_is_not_corrupt() {
    let mut misleading_reads = 0;
    for seed in 0..20 {
        let world = World::new(seed, Faults::none());
        let node = world.add_node();
        append_some(&world, node, 1);
        misleading_reads += world.block_on(node, async move |io: Io| {
            io.spawn(engine_runtime::io::Class::Foreground, append_forever(io.clone(), Rc::default()));
            let mut misleading_reads = 0;
            for _ in 0..20 {
                let copies = UnlockedCopies::read(&io, directory()).await.expect("no faults");
                misleading_reads += usize::from(!copies.merge(directory()).is_ok_and(|it| it.1.is_empty()));
                let (_, corrupt) = MetadataLog::inspect(&io, directory()).await.expect("the log is intact");
                assert!(corrupt.is_empty(), "seed {seed}: {corrupt:?}");
            }
            misleading_reads
        });
    }
    assert!(misleading_reads > 0, "no read overlapped enough writes");
}
