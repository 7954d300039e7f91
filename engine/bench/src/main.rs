//! `journal-bench` compares two ways to make appends durable on io_uring. One is a write-ahead journal shared by all
//! partitions, as in the broker. The other is one file per partition. No clients, records or logs are involved.
//!
//! Each partition appends a batch, waits until it is durable, and repeats. With the journal, concurrent appends are
//! combined into one write. With files, each append is a separate write, padded to whole blocks and flushed with
//! RWF_DSYNC. Both checksum their data and overwrite pre-written files, so flushes never update filesystem metadata.
//!
//! The benchmark alternates between the two, because disk performance drifts from minute to minute.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use engine_runtime::io::buffer::{BLOCK, Buffer};
use engine_runtime::io::linux::{self, CoreSpec, IoOptions};
use engine_runtime::io::local::{Notify, Sender, oneshot};
use engine_runtime::io::{Class, File, Io, OpenMode};
use engine_storage::log::PartitionId;
use engine_storage::log::journal::commit_group::{Entry, EntryKind};
use engine_storage::log::journal::{DiskFailure, Journal, JournalConfig, JournalStart, file_name};
use hdrhistogram::Histogram;
use wire::protocol::Uuid;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Size in bytes of each file of the benchmark's write-ahead journal.
const JOURNAL_FILE_BYTES: u64 = 64 << 20;
const PARTITION_FILE_BYTES: u64 = 8 << 20;
/// Number of write-ahead journal files created before the benchmark starts, so that none is created while it is
/// measuring.
const JOURNAL_FILES_READY: u32 = 4;
/// Clock ticks per second in `/proc` (USER_HZ, fixed by the Linux ABI).
const TICKS_PER_SECOND: f64 = 100.0;

/// Compare the throughput and CPU cost of durable commits: one shared journal versus one file per partition.
///
/// Prints CSV. cpu_us_per_commit is the CPU time of this process; machine_cpu_us_per_commit is that of the whole
/// machine, including kernel threads and other processes. Latency is measured from the append until the data is
/// durable.
#[derive(Debug, Clone, Parser)]
#[command(name = "journal-bench", version)]
struct Settings {
    /// Directory on the disk to measure. The test files are removed afterwards
    #[arg(long, value_name = "DIR", default_value = "journal-bench-data")]
    dir: PathBuf,
    /// Partition counts to benchmark, one measurement each. A partition flushes each write before it starts the next
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,16,64")]
    partitions: Vec<usize>,
    /// Size of each commit (one append that is flushed to disk)
    #[arg(long, value_name = "BYTES", default_value_t = 170)]
    bytes: usize,
    /// Duration of each measurement of disk write throughput, excluding warm-up
    #[arg(long, value_name = "SECONDS", default_value_t = 2.0)]
    seconds: f64,
    /// Time to write to the disk before each measurement starts, as a warm-up
    #[arg(long, value_name = "SECONDS", default_value_t = 0.5)]
    warmup: f64,
    /// Number of benchmark rounds. Each compares one write-ahead log for all partitions with one file per partition
    #[arg(long, value_name = "N", default_value_t = 2)]
    rounds: usize,
}

#[derive(Debug, Clone, Copy)]
enum Layout {
    Journal,
    Files,
}

impl Layout {
    fn name(self) -> &'static str {
        match self {
            Layout::Journal => "journal",
            Layout::Files => "file-per-partition",
        }
    }
}

fn main() -> Result<()> {
    let settings = Settings::parse();
    validate(&settings)?;
    println!(
        "round,layout,partitions,bytes,seconds,commits,commits_per_s,cpu_us_per_commit,machine_cpu_us_per_commit,p50_us,p99_us,max_us"
    );
    for round in 1..=settings.rounds {
        for &partitions in &settings.partitions {
            for layout in [Layout::Journal, Layout::Files] {
                let outcome = measure(&settings, layout, partitions).with_context(|| {
                    format!("failed to measure layout {} with {partitions} partitions", layout.name())
                })?;
                print(round, layout, partitions, settings.bytes, &outcome);
            }
        }
    }
    Ok(())
}

fn validate(settings: &Settings) -> Result<()> {
    ensure!(settings.partitions.iter().all(|n| (1..=1024).contains(n)), "--partitions must be between 1 and 1024");
    ensure!((1..=1 << 20).contains(&settings.bytes), "--bytes must be between 1 and {}", 1 << 20);
    ensure!(settings.seconds > 0.0 && settings.seconds <= 3600.0, "--seconds must be above 0 and at most 3600");
    ensure!((0.0..=3600.0).contains(&settings.warmup), "--warmup must be between 0 and 3600");
    Ok(())
}

/// The result of measuring one storage layout (a shared journal, or a file per partition) with one partition count.
struct Outcome {
    seconds: f64,
    commits: u64,
    cpu_s: f64,
    machine_cpu_s: f64,
    latencies_ns: Histogram<u64>,
}

fn print(round: usize, layout: Layout, partitions: usize, bytes: usize, outcome: &Outcome) {
    let Outcome { seconds, commits, cpu_s, machine_cpu_s, latencies_ns } = outcome;
    let each = |cpu_s: f64| cpu_s * 1e6 / (*commits).max(1) as f64;
    let us = |quantile| latencies_ns.value_at_quantile(quantile) as f64 / 1e3;
    println!(
        "{round},{},{partitions},{bytes},{seconds:.3},{commits},{:.0},{:.2},{:.2},{:.0},{:.0},{:.0}",
        layout.name(),
        *commits as f64 / seconds,
        each(*cpu_s),
        each(*machine_cpu_s),
        us(0.5),
        us(0.99),
        us(1.0),
    );
}

#[allow(clippy::disallowed_methods, reason = "directories are created and removed outside the measurement")]
fn measure(settings: &Settings, layout: Layout, partitions: usize) -> Result<Outcome> {
    let dir = settings.dir.join(format!("{}-{}", std::process::id(), layout.name()));
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let result = Arc::new(Mutex::new(None));
    let (slot, settings, data) = (result.clone(), settings.clone(), dir.clone());
    let started =
        linux::run(IoOptions::default(), vec![CoreSpec::new("journal-bench", None, Duration::ZERO)], move |io| {
            let slot = slot.clone();
            let settings = settings.clone();
            let data = data.clone();
            async move {
                let outcome = on_core(&io, &settings, &data, layout, partitions).await;
                *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(outcome);
            }
        });
    std::fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    started?;
    let outcome = result.lock().unwrap_or_else(PoisonError::into_inner).take();
    outcome.context("interrupted")?
}

async fn on_core(io: &Io, settings: &Settings, dir: &Path, layout: Layout, partitions: usize) -> Result<Outcome> {
    let commits: Commits = match layout {
        Layout::Journal => Commits::Journal(Rc::new(JournalCommits::begin(io, dir, partitions).await?)),
        Layout::Files => Commits::Files(Rc::new(FileCommits::begin(io, dir, partitions).await?)),
    };
    let meter = Rc::new(Meter::new(partitions)?);
    for partition in 0..partitions {
        let (io, commits, meter, bytes) = (io.clone(), commits.clone(), meter.clone(), settings.bytes);
        io.clone().spawn(Class::Foreground, async move {
            if let Err(error) = commit_repeatedly(&io, &commits, &meter, partition, bytes).await {
                meter.error.borrow_mut().get_or_insert(error);
            }
            meter.running.set(meter.running.get() - 1);
            meter.ended.notify();
        });
    }
    io.sleep(Duration::from_secs_f64(settings.warmup)).await;
    let (started_at, own, machine) = (io.now(), process_cpu_seconds()?, machine_cpu_seconds()?);
    meter.counting.set(true);
    io.sleep(Duration::from_secs_f64(settings.seconds)).await;
    meter.counting.set(false);
    let seconds = io.now().since(started_at).as_secs_f64();
    let (cpu_s, machine_cpu_s) = (process_cpu_seconds()? - own, machine_cpu_seconds()? - machine);
    meter.stop.set(true);
    meter.ended.wait_until(|| (meter.running.get() == 0).then_some(())).await;
    let failed = meter.error.borrow_mut().take();
    failed.map_or(Ok(()), Err)?;
    let latencies_ns = meter.latencies_ns.borrow().clone();
    Ok(Outcome { seconds, commits: latencies_ns.len(), cpu_s, machine_cpu_s, latencies_ns })
}

/// The latency measurements and control flags shared by the benchmark's writer tasks. There is one such task per
/// partition.
struct Meter {
    /// How long each append took to become durable, in nanoseconds. Recorded only while the benchmark is measuring, as
    /// indicated by `counting`.
    latencies_ns: RefCell<Histogram<u64>>,
    counting: Cell<bool>,
    stop: Cell<bool>,
    /// Number of the benchmark's writer tasks, one per partition, that are still running.
    running: Cell<usize>,
    ended: Notify,
    error: RefCell<Option<anyhow::Error>>,
}

impl Meter {
    fn new(partitions: usize) -> Result<Meter> {
        Ok(Meter {
            latencies_ns: RefCell::new(Histogram::new_with_bounds(1_000, 600_000_000_000, 3)?),
            counting: Cell::new(false),
            stop: Cell::new(false),
            running: Cell::new(partitions),
            ended: Notify::default(),
            error: RefCell::new(None),
        })
    }
}

async fn commit_repeatedly(io: &Io, to: &Commits, meter: &Meter, partition: usize, bytes: usize) -> Result<()> {
    let payload = vec![partition as u8; bytes];
    while !meter.stop.get() {
        let from = io.now();
        match to {
            Commits::Journal(journal) => journal.commit(partition, &payload).await?,
            Commits::Files(files) => files.commit(partition, &payload).await?,
        }
        if meter.counting.get() {
            meter.latencies_ns.borrow_mut().saturating_record(io.now().since(from).as_nanos() as u64);
        }
    }
    Ok(())
}

#[derive(Clone)]
enum Commits {
    Journal(Rc<JournalCommits>),
    Files(Rc<FileCommits>),
}

/// The benchmark variant that makes appends durable through the broker's journal, a write-ahead log shared by all
/// partitions.
struct JournalCommits {
    journal: Journal,
    failure: DiskFailure,
    /// For each partition, the channel that wakes its writer task once its append is durable; `None` if no append is
    /// pending.
    waiting: Rc<RefCell<Vec<Option<Sender<()>>>>>,
    offsets: RefCell<Vec<i64>>,
}

impl JournalCommits {
    async fn begin(io: &Io, dir: &Path, partitions: usize) -> Result<JournalCommits> {
        let mut ready = Vec::new();
        for number in 0..JOURNAL_FILES_READY {
            ready.push(prewritten_file(io, &dir.join(file_name(number)), JOURNAL_FILE_BYTES).await?);
        }
        let mut id = [0; 16];
        id[..8].copy_from_slice(&io.random_u64().to_le_bytes());
        let start = JournalStart { journal: id, file_sequence: 1, last_sequence: 0, last_crc: 0 };
        let config = JournalConfig::fixed(dir.to_owned(), JOURNAL_FILE_BYTES);
        let failure = DiskFailure::default();
        let journal = Journal::new(io.clone(), config, start, ready, JOURNAL_FILES_READY, failure.clone());
        journal.start().await?;
        let waiting = Rc::new(RefCell::new(Vec::new()));
        waiting.borrow_mut().resize_with(partitions, || None);
        io.spawn(Class::Foreground, notify_durable(journal.clone(), waiting.clone()));
        Ok(JournalCommits { journal, failure, waiting, offsets: RefCell::new(vec![0; partitions]) })
    }

    async fn commit(&self, partition: usize, payload: &[u8]) -> Result<()> {
        self.journal.wait_for_capacity(payload.len()).await;
        let (sender, durable) = oneshot();
        self.waiting.borrow_mut()[partition] = Some(sender);
        self.journal.append(self.next_entry(partition), payload, |_| {});
        durable.await.with_context(|| {
            format!("a journal append was never confirmed as durable (journal failed: {})", self.failure.is_set())
        })
    }

    fn next_entry(&self, partition: usize) -> Entry {
        let offset = &mut self.offsets.borrow_mut()[partition];
        *offset += 1;
        Entry {
            kind: EntryKind::Append,
            id: PartitionId { topic_id: Uuid([7; 16]), partition: partition as i32 },
            owner_epoch: 1,
            base_offset: *offset - 1,
            end_offset: *offset,
            received_s: 0,
            truncations: 0,
            length: 0,
            crc: 0,
        }
    }
}

/// Wakes each partition's writer task once its append is durable in the write-ahead journal. Also releases old journal
/// files right away, since the benchmark never reads them.
async fn notify_durable(journal: Journal, waiting: Rc<RefCell<Vec<Option<Sender<()>>>>>) {
    loop {
        let durable = journal.next_durable().await;
        for entry in &durable.group.entries {
            let sender = waiting.borrow_mut()[entry.id.partition as usize].take();
            sender.expect("every journal entry has a waiting partition").send(());
        }
        journal.release_before(durable.file_sequence);
        journal.notify_applied();
    }
}

/// The benchmark variant that gives each partition its own file. Each append is written and flushed separately.
struct FileCommits(RefCell<Vec<(File, u64)>>);

impl FileCommits {
    async fn begin(io: &Io, dir: &Path, partitions: usize) -> Result<FileCommits> {
        let mut files = Vec::new();
        for partition in 0..partitions {
            files.push((prewritten_file(io, &dir.join(format!("{partition}.log")), PARTITION_FILE_BYTES).await?, 0));
        }
        Ok(FileCommits(RefCell::new(files)))
    }

    async fn commit(&self, partition: usize, payload: &[u8]) -> Result<()> {
        let mut block = Buffer::with_capacity(4 + payload.len());
        block.extend_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        block.extend_from_slice(payload);
        block.pad_to_block();
        let (file, position) = {
            let (file, position) = &mut self.0.borrow_mut()[partition];
            if *position + block.len() as u64 > PARTITION_FILE_BYTES {
                *position = 0;
            }
            let at = *position;
            *position += block.len() as u64;
            (file.clone(), at)
        };
        Ok(file.write_durable_at(position, block.freeze()).await?)
    }
}

/// Creates a file of `size` bytes, fills it with zeros and flushes it.
async fn prewritten_file(io: &Io, path: &Path, size: u64) -> Result<File> {
    let file = io.open(path, OpenMode::Create).await.with_context(|| format!("cannot open {}", path.display()))?;
    file.allocate(0, size).await?;
    let zeros = Buffer::zeroed(256 * BLOCK).freeze();
    let mut position = 0;
    while position < size {
        let len = (size - position).min(zeros.len() as u64);
        file.write_at(position, zeros.slice(..len as usize)).await?;
        position += len;
    }
    file.sync().await?;
    Ok(file)
}

/// Returns this process's CPU time in seconds, including io_uring workers. It is the sum of utime and stime, fields 14
/// and 15 of `/proc/self/stat`.
fn process_cpu_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").context("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(')').context("/proc/self/stat has no command name field")?;
    sum(fields.split_whitespace().skip(11).take(2))
}

/// Returns the machine's busy CPU time in seconds: user, nice, system, irq and softirq.
fn machine_cpu_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/stat").context("/proc/stat")?;
    let line = stat.lines().next().context("/proc/stat is empty")?;
    let fields: Vec<&str> = line.split_whitespace().collect();
    ensure!(fields.len() > 7, "the first line of /proc/stat has too few fields");
    sum(fields[1..4].iter().chain(&fields[6..8]).copied())
}

fn sum<'a>(fields: impl Iterator<Item = &'a str>) -> Result<f64> {
    let mut ticks = 0.0;
    for field in fields {
        ticks += field.parse::<f64>().context("invalid CPU time in /proc")?;
    }
    Ok(ticks / TICKS_PER_SECOND)
}
