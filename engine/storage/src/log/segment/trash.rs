//! Frees the disk space of deleted log files in paced steps.
//!
//! Unlinking a large file can stall the durable writes of its device for hundreds of milliseconds. Such a file is
//! therefore renamed to `@trash-<random number>` in its data directory. One task per filesystem then shortens it step
//! by step, and unlinks it. Each step takes a turn in the device's scheduler. The task also pauses after a step,
//! because a filesystem can do the work later, where the scheduler does not see it. Startup unlinks the files that the
//! previous run left.
//!
//! Invariant: a file is shortened only if its rename is durable, it has no other name, and no other descriptor of any
//! process refers to it. In every doubtful case the file is unlinked instead, which no reader can notice.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine_runtime::io::fault::{DiskFault, retry_on_exhaustion};
use engine_runtime::io::{Class, Instant, Io, OpenMode};

use crate::log::journal::device::Device;

/// Name prefix of the files in the trash. It is part of the on-disk format.
pub(crate) const PREFIX: &str = "@trash-";
/// The pause after a step, as a multiple of the step's duration.
const PAUSE_FACTOR: u32 = 3;
/// The shortest pause at normal speed. Some filesystems discard blocks in the background, so a step can seem free.
const MIN_PAUSE: Duration = Duration::from_millis(5);
/// The longest pause. It limits the delay until the task notices that the space is needed.
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// Steps grow and pauses shrink by one more factor for each backlog of this many normal steps.
const STEPS_PER_SPEEDUP: u64 = 2048;
/// The speedup also rises by one for each multiple of this many bytes of writes in flight. A step queues behind those
/// writes, so small steps would free space more slowly than producers fill it. Benchmark: `produce-large+retention`.
const WRITE_BYTES_PER_SPEEDUP: usize = 256 << 10;
/// How long after its deletion a file may stay open elsewhere before it is unlinked as a whole.
const READER_TIMEOUT: Duration = Duration::from_secs(30);

/// The deleted files of a node whose space is not free yet. All shards share it. The default value has no data
/// directories, and unlinks every file at once.
#[derive(Default)]
pub struct Trash {
    step_bytes: u64,
    /// Each data directory and its state. A lock is never held across I/O, and no request takes one.
    dirs: Vec<(PathBuf, Mutex<Backlog>)>,
}

#[derive(Default)]
struct Backlog {
    files: VecDeque<TrashedFile>,
    /// Total size of `files` and of the file that is being shortened.
    bytes: u64,
    /// False while the space is needed, and before the disk is first measured.
    is_paced: bool,
    has_task: bool,
}

struct TrashedFile {
    number: u64,
    bytes: u64,
    deleted_at: Instant,
}

impl Trash {
    /// Creates an empty trash that normally frees `step_bytes` (at least 1) at a time.
    pub fn new(data_dirs: &[PathBuf], step_bytes: u64) -> Trash {
        assert!(step_bytes > 0, "a deletion step must free at least one byte");
        Trash { step_bytes, dirs: data_dirs.iter().map(|dir| (dir.clone(), Mutex::default())).collect() }
    }

    fn backlog(&self, dir: usize) -> MutexGuard<'_, Backlog> {
        self.dirs[dir].1.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path(&self, dir: usize, number: u64) -> PathBuf {
        self.dirs[dir].0.join(format!("{PREFIX}{number:016x}"))
    }

    /// Returns the bytes still to be freed in the data directories with the indexes `dirs`.
    pub(crate) fn bytes_in(&self, dirs: &[usize]) -> u64 {
        dirs.iter().map(|dir| self.backlog(*dir).bytes).sum()
    }

    /// Removes `path`, a file in a subdirectory of a data directory. Behaves like [`Io::remove_file`], except that the
    /// space of a file above one step is freed later.
    pub(crate) async fn remove_file(&self, io: &Io, path: &Path) -> io::Result<()> {
        let parent = path.parent().expect("a log file must be in a directory");
        let dir = self.dirs.iter().position(|(dir, _)| parent.parent() == Some(dir));
        let Some(dir) = dir.filter(|dir| self.backlog(*dir).is_paced) else { return io.remove_file(path).await };
        let Some(bytes) = io.unshared_len(path).filter(|bytes| *bytes > self.step_bytes) else {
            return io.remove_file(path).await;
        };
        let number = io.random_u64();
        let renamed = self.path(dir, number);
        if io.rename(path, &renamed).await.is_err() {
            return io.remove_file(path).await;
        }
        for changed in [parent, &self.dirs[dir].0] {
            if let Err(error) = retry_on_exhaustion(io, "deleting a file", async || io.sync_dir(changed).await).await {
                unlink(io, &renamed).await;
                return Err(error);
            }
        }
        let mut backlog = self.backlog(dir);
        backlog.bytes += bytes;
        backlog.files.push_back(TrashedFile { number, bytes, deleted_at: io.now() });
        Ok(())
    }

    /// Starts to free the backlog of `dirs`, the indexes of all data directories on `device`. With `is_urgent`,
    /// files are unlinked at once until the next call. One core must call this regularly.
    pub(crate) fn reclaim(self: &Arc<Self>, io: &Io, device: &Device, dirs: &[usize], is_urgent: bool) {
        dirs.iter().for_each(|dir| self.backlog(*dir).is_paced = !is_urgent);
        if self.bytes_in(dirs) == 0 || dirs.iter().any(|dir| self.backlog(*dir).has_task) {
            return;
        }
        dirs.iter().for_each(|dir| self.backlog(*dir).has_task = true);
        let (this, task_io, dirs) = (self.clone(), io.clone(), dirs.to_vec());
        let device = device.clone();
        io.spawn(Class::Background, async move {
            while this.bytes_in(&dirs) > 0 {
                for dir in &dirs {
                    let for_backlog = this.bytes_in(&dirs) / this.step_bytes / STEPS_PER_SPEEDUP;
                    let for_load = (device.write_bytes_in_flight(task_io.now()) / WRITE_BYTES_PER_SPEEDUP) as u64;
                    this.step(&task_io, &device, *dir, 1 + for_backlog + for_load).await;
                }
            }
            dirs.iter().for_each(|dir| this.backlog(*dir).has_task = false);
        });
    }

    /// Shortens or unlinks the first file of data directory `dir`, if there is one, and then pauses.
    async fn step(&self, io: &Io, device: &Device, dir: usize, speedup: u64) {
        let Some(mut file) = self.backlog(dir).files.pop_front() else { return };
        let path = self.path(dir, file.number);
        let is_paced = self.backlog(dir).is_paced;
        let mut left = if is_paced { file.bytes.saturating_sub(self.step_bytes * speedup) } else { 0 };
        let turn = if is_paced { Some(device.wait_to_free(io, file.bytes - left).await) } else { None };
        let started = io.now();
        if left > 0 {
            match shorten(io, &path, left).await {
                Ok(()) => {}
                Err(error) if may_pass(&error) && started.since(file.deleted_at) < READER_TIMEOUT => {
                    self.backlog(dir).files.push_back(file);
                    drop(turn);
                    return io.sleep(MIN_PAUSE).await;
                }
                Err(error) => {
                    tracing::debug!(file = %path.display(), "freeing a deleted file at once: {error}");
                    left = 0;
                }
            }
        }
        if left == 0 {
            unlink(io, &path).await;
        }
        drop(turn);
        self.backlog(dir).bytes -= std::mem::replace(&mut file.bytes, left) - left;
        if left > 0 {
            self.backlog(dir).files.push_front(file);
        }
        if is_paced {
            let pause = (io.now().since(started) * PAUSE_FACTOR).max(MIN_PAUSE);
            io.sleep(pause.div_f64(speedup as f64).min(MAX_PAUSE)).await;
        }
    }
}

/// Returns true if waiting can resolve `error`. A full disk does not count, because unlinking is its remedy.
fn may_pass(error: &io::Error) -> bool {
    match error.kind() {
        io::ErrorKind::ResourceBusy => true,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => false,
        _ => DiskFault::exhausted(error).is_some(),
    }
}

/// Truncates a file to `len` bytes, unless it has another name or is open elsewhere.
async fn shorten(io: &Io, path: &Path, len: u64) -> io::Result<()> {
    let file = io.open(path, OpenMode::ReadWrite).await?;
    if io.unshared_len(path).is_none() {
        return Err(io::ErrorKind::TooManyLinks.into());
    }
    if file.is_open_elsewhere()? {
        return Err(io::ErrorKind::ResourceBusy.into());
    }
    file.truncate_without_blocking(io, len).await?;
    // Filesystems discard blocks when they commit. Without a flush, many steps would reach the device together. No
    // data depends on this flush.
    file.sync().await
}

async fn unlink(io: &Io, path: &Path) {
    match retry_on_exhaustion(io, "deleting a file", async || io.remove_file(path).await).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!("failed to delete the file {} ({error}); will retry at the next startup", path.display());
        }
        _ => {}
    }
}

/// Unlinks the deleted files that an earlier run left in `data_dir`. Their renames may not be durable, so they must not
/// be shortened.
///
/// # Errors
/// If the directory cannot be listed or flushed.
pub async fn remove_leftovers(io: &Io, data_dir: &Path) -> io::Result<()> {
    let mut entries = io.read_dir(data_dir).await?;
    entries.retain(|entry| !entry.is_dir && entry.name.starts_with(PREFIX));
    for entry in &entries {
        unlink(io, &data_dir.join(&entry.name)).await;
    }
    // Startup may need the space, which some filesystems release only after a flush.
    if entries.is_empty() { Ok(()) } else { io.sync_dir(data_dir).await }
}
