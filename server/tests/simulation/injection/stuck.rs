//! Tests with directories that cannot be modified (as after `chattr +i`, or with a permanent EIO) and with foreign
//! files in the data directory. Neither may affect anything else, before or after a restart.

use engine::protocol::messages::produce::{PartitionProduceData, ProduceRequest, ProduceResponse, TopicProduceData};
use engine::protocol::{ErrorCode, Records};
use engine::record::BatchBuilder;

use super::*;
use crate::clients::{Topic, error};
use crate::connection::Connection;

/// A script that leaves partitions with segments that roll after 20 ms, so later writes need a new file.
const ROLLING: Script = Script {
    journal_bytes: 1 << 20,
    ..script("stuck", 1, &[Create("t", 2, "20"), Append("t", 0, 16, 20_000), Append("t", 1, 16, 20_000), Wait(1500)])
};

fn path(name: &str) -> std::path::PathBuf {
    Path::new(DATA_DIR).join(name)
}

impl Life {
    fn lived(script: &'static Script, number: u64) -> Result<Life, String> {
        let mut life = Life::begin(script, number);
        life.start_in_peace()?;
        for step in script.steps {
            life.step(*step)?;
        }
        Ok(life)
    }

    /// Cuts the power, discarding everything unflushed, and checks that the restarted broker lost no acknowledged data.
    fn live_on(&mut self) -> Result<(), String> {
        self.crash(CrashKind::TotalPowerLoss);
        self.start_in_peace()?;
        self.check(true)
    }

    fn files_in(&self, name: &str) -> usize {
        let files = self.cluster.world.files(self.cluster.broker);
        files.iter().filter(|(file, _)| file.starts_with(path(name))).count()
    }

    fn stick(&self, name: &str, code: Option<i32>) {
        self.cluster.world.stick_names(self.cluster.broker, &path(name), code);
    }
}

/// Deletes and recreates a topic whose directory cannot be removed.
fn delete_stuck(code: i32) -> Result<(), String> {
    let mut life = Life::lived(&ROLLING, 1)?;
    life.stick("t-0", Some(code));
    life.step(Delete("t"))?;
    life.step(Create("t", 2, "20"))?;
    life.step(Append("t", 0, 16, 20_000))?;
    life.step(Append("t", 1, 16, 20_000))?;
    life.live_on()?;
    life.step(Append("t", 0, 16, 20_000))?;
    // The first topic's leftovers must be removed as soon as possible, without touching the second topic.
    life.stick("t-0", None);
    life.live_on()?;
    if life.files_in("t-0") > 0 {
        return Err("the directory still exists although it can now be removed".to_owned());
    }
    life.live_on()?;
    life.step(Delete("t"))?;
    life.watch(QUIET, || false)?;
    let names = life.cluster.world.files(life.cluster.broker);
    match names.iter().find(|(file, _)| file.ends_with("partition.metadata")) {
        Some((left, _)) => Err(format!("{} was not removed", left.display())),
        None => Ok(()),
    }
}

/// Runs this module's cases with `bug` planted and returns the failures.
#[cfg(feature = "planted")]
pub(crate) fn found(bug: engine::planted::Bug) -> Vec<String> {
    engine::planted::plant(Some(bug));
    let lives: [fn() -> Result<(), String>; 5] = [
        || delete_stuck(libc::EIO),
        || write_beside_stuck(90_000),
        || write_beside_stuck(20_000),
        write_beside_many_stuck,
        || wait_after_another(libc::EMFILE, ErrorCode::RequestTimedOut),
    ];
    let lived = lives.map(|live| catch_unwind(live).unwrap_or_else(|_| Err("panicked".to_owned())));
    engine::planted::plant(None);
    lived.into_iter().filter_map(Result::err).collect()
}

#[test]
fn a_directory_that_cannot_be_removed_costs_itself_alone() {
    show_log();
    for code in [libc::EIO, libc::EPERM, libc::EBUSY] {
        assert_eq!(delete_stuck(code), Ok(()), "error {code}");
    }
}

/// Writes batches of `bytes` bytes to a partition that cannot create segments, then checks that another partition
/// sustains a long load.
fn write_beside_stuck(bytes: usize) -> Result<(), String> {
    let mut life = Life::lived(&ROLLING, 1)?;
    life.stick("t-0", Some(libc::EIO));
    life.attempt(Append("t", 0, 12, bytes), FULL_PATIENCE)?;
    life.step(Append("t", 1, 200, 20_000))?;
    life.step(Append("t", 1, 4, 90_000))?;
    life.step(Append("t", 1, 200, 20_000))?;
    life.crash(CrashKind::Kill);
    life.start_in_peace()?;
    life.step(Append("t", 1, 200, 20_000))?;
    life.stick("t-0", None);
    life.watch(QUIET, || false)?;
    life.check(true)?;
    life.live_on()
}

/// Checks that produce works while unwritable partitions hold enough data to fill the memory budget for undrained
/// batches.
fn write_beside_many_stuck() -> Result<(), String> {
    const MANY: i32 = 12;
    let mut life = Life::lived(&ROLLING, 1)?;
    life.step(Create("many", MANY, "20"))?;
    for partition in 0..MANY {
        life.step(Append("many", partition, 8, 20_000))?;
    }
    life.step(Wait(1500))?;
    (0..MANY).for_each(|partition| life.stick(&format!("many-{partition}"), Some(libc::EIO)));
    for partition in 0..MANY {
        life.attempt(Append("many", partition, 1, 20_000), FULL_PATIENCE)?;
    }
    life.step(Append("t", 1, 50, 20_000))?;
    (0..MANY).for_each(|partition| life.stick(&format!("many-{partition}"), None));
    life.watch(QUIET, || false)?;
    life.check(true)
}

#[test]
fn partitions_that_cannot_be_written_keep_no_other_from_produce() {
    show_log();
    assert_eq!(write_beside_many_stuck(), Ok(()));
    for bytes in [20_000, 90_000] {
        assert_eq!(write_beside_stuck(bytes), Ok(()), "batches of {bytes} bytes");
    }
}

#[test]
fn a_start_leaves_the_operators_files_alone() {
    show_log();
    let mut life = Life::lived(&ROLLING, 1).expect("the script succeeds without faults");
    life.crash(CrashKind::Kill);
    let backup =
        ["backup-2026/all.tar", "backup-2026/old-1/all.tar", "t-7/00000000000000000000.log.gz", "logs-1/app.log"];
    life.cluster.world.block_on(life.cluster.broker, |io| async move {
        for dir in ["backup-2026", "backup-2026/old-1", "t-7", "logs-1", "mount-0"] {
            io.create_dir(&path(dir)).await.expect("the directory is created");
        }
        for file in backup {
            io.open(&path(file), OpenMode::Create).await.expect("the file is created");
        }
        io.sync_dir(Path::new(DATA_DIR)).await.expect("the directory sync succeeds");
    });
    life.crash(CrashKind::Kill);
    let count = |life: &Life| ["backup-2026", "t-7", "logs-1"].map(|name| life.files_in(name));
    for _ in 0..2 {
        life.start_in_peace().expect("foreign files do not prevent startup");
        assert_eq!(count(&life), [2, 1, 1]);
        life.crash(CrashKind::Kill);
    }
    life.start_in_peace().expect("the broker starts without faults");
    // A topic with a colliding name must not touch the foreign files, even when it is deleted.
    life.step(Create("logs", 2, STILL)).expect("the topic name is free");
    life.step(Append("logs", 1, 16, 20_000)).expect("the partition uses its alternative directory");
    life.watch(QUIET, || false).expect("the broker keeps running");
    life.check(true).expect("no acknowledged data is lost");
    life.step(Delete("logs")).expect("the topic is deleted");
    life.watch(QUIET, || false).expect("the broker keeps running");
    assert_eq!(count(&life), [2, 1, 1]);
}

const THREE_CORES: Script =
    script("three_cores", 3, &[Create("t", 6, STILL), Append("t", 0, 3, 5_000), Append("t", 3, 3, 5_000)]);

#[test]
fn a_journal_that_cannot_be_removed_keeps_no_broker_from_starting() {
    show_log();
    let mut life = Life::lived(&THREE_CORES, 1).expect("the script succeeds without faults");
    life.crash(CrashKind::Kill);
    life.shards = 1;
    life.stick("@journal/2", Some(libc::EIO));
    for partition in 0..6 {
        life.start_in_peace().expect("the broker starts and recovers the undeletable journal");
        life.step(Append("t", partition, 8, 20_000)).expect("the partition accepts writes");
        life.live_on().expect("no acknowledged data is lost");
        life.crash(CrashKind::Kill);
    }
    life.stick("@journal/2", None);
    life.start_in_peace().expect("the broker starts without faults");
    assert_eq!(life.files_in("@journal/2"), 0, "the old journal is removed as soon as possible");
    life.check(true).expect("no acknowledged data is lost");
}

/// Produces one batch with the given timeout. Returns the error code, or `None` if the connection fails.
async fn produce(io: &Io, address: std::net::SocketAddr, topic: &Topic, timeout_ms: i32) -> Option<ErrorCode> {
    let mut connection = Connection::open(io, address, 0).await.ok()?;
    let mut builder = BatchBuilder::new();
    builder.append(io.wall_clock_ms(), None, Some(&[7; 20_000]), &[]);
    let records = Some(Records::Chunks(vec![builder.finish().into()]));
    let partition_data = vec![PartitionProduceData { index: 0, records }];
    let data = TopicProduceData { topic_id: topic.id, partition_data, ..Default::default() };
    let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms, topic_data: vec![data] };
    let answer = connection.ask(&request, 13).await.ok()?;
    Some(error(answer.message::<ProduceResponse<'_>>().responses[0].partition_responses[0].error_code))
}

/// Number of clients with a one-day timeout. Together they do not exhaust the memory for small requests.
const PATIENT: u64 = 30;
const HASTY: u64 = 40;

/// Checks that requests with a 3 s timeout fail on time with `expected`, although requests with a one-day timeout are
/// queued ahead of them.
fn wait_after_another(code: i32, wanted: ErrorCode) -> Result<(), String> {
    let life = Life::lived(&ROLLING, 1)?;
    let (world, broker, address) = (&life.cluster.world, life.cluster.broker, life.cluster.address);
    let topic = life.known.topics.borrow()[0].clone();
    let from = world.disk_operations(broker);
    world.fail_operations(broker, from..u64::MAX, code);
    let io = world.io(life.cluster.clients, 0);
    let told: Rc<RefCell<Vec<Option<ErrorCode>>>> = Rc::default();
    for client in 0..PATIENT + HASTY {
        let (io, topic, told, clock) = (io.clone(), topic.clone(), told.clone(), io.clone());
        let timeout_ms = if client < PATIENT { 86_400_000 } else { 3_000 };
        clock.spawn(Class::Foreground, async move {
            io.sleep(Duration::from_millis(client * 5)).await;
            let answer = produce(&io, address, &topic, timeout_ms).await;
            if client >= PATIENT {
                told.borrow_mut().push(answer);
            }
        });
    }
    world.run_for(Duration::from_secs(20));
    let told = told.borrow();
    match told.len() == HASTY as usize && told.iter().all(|told| *told == Some(wanted)) {
        true => Ok(()),
        false => Err(format!("{} of {HASTY} requests completed: {told:?}", told.len())),
    }
}

#[test]
fn nobody_waits_for_the_patience_of_another() {
    show_log();
    assert_eq!(wait_after_another(libc::EMFILE, ErrorCode::RequestTimedOut), Ok(()));
    assert_eq!(wait_after_another(libc::ENOSPC, ErrorCode::KafkaStorageError), Ok(()));
}
