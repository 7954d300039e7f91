//! Simulated file operations. They take time, can fail, and continue even if their future is dropped.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;

use super::disk::{Disk, Inode};
use super::executor::{Event, Sim};
use super::faults::{FaultClass, Faults};
use super::pages::{SECTOR, WriteDurability};
use super::profile::Access;
use super::random::Random;
use super::{CrashKind, SimIo};
use crate::io::buffer::{BLOCK, Buffer};
use crate::io::fault::flush_error;
use crate::io::local::{Sender, oneshot};
use crate::io::{DirEntry, DiskSpace, OpenMode};

/// An open file. Operations in flight keep the file open and its lock held.
pub(super) struct OpenFile {
    inode: Inode,
    writable: bool,
    /// Whether the inode is locked. Shared by all open files of the inode.
    lock: Rc<Cell<bool>>,
    holds_lock: Cell<bool>,
    _open: Open,
}

/// A guard that adds one to the simulated process's count of open files, and subtracts it again when dropped.
struct Open(Rc<Cell<usize>>);

impl Open {
    fn new(count: &Rc<Cell<usize>>) -> Open {
        count.set(count.get() + 1);
        Open(count.clone())
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if self.holds_lock.get() {
            self.lock.set(false);
        }
    }
}

type ResultSender<T> = Sender<io::Result<T>>;

pub(super) enum FileAction {
    Read { position: u64, buffer: Buffer, done: Sender<(io::Result<usize>, Buffer)> },
    Write { position: u64, bytes: Bytes, durability: WriteDurability, done: ResultSender<usize> },
    Sync { limit: u64, done: ResultSender<()> },
    Allocate { end: u64, done: ResultSender<()> },
    Truncate { len: u64, done: ResultSender<()> },
}

pub(super) enum PathAction {
    Open { path: PathBuf, mode: OpenMode, done: ResultSender<Rc<OpenFile>> },
    CreateDir { path: PathBuf, done: ResultSender<()> },
    ReadDir { path: PathBuf, done: ResultSender<Vec<DirEntry>> },
    Rename { from: PathBuf, to: PathBuf, done: ResultSender<()> },
    Remove { path: PathBuf, directory: bool, done: ResultSender<()> },
    SyncDir { path: PathBuf, limit: u64, done: ResultSender<()> },
}

pub(super) struct DiskOperation {
    node: usize,
    on: Target,
    /// The errno with which the test wants this operation to fail, if any. It is ignored if it does not apply to the
    /// operation, such as ENOSPC for a read.
    planned: Option<i32>,
}

enum Target {
    File(Rc<OpenFile>, FileAction),
    Path(PathAction),
}

/// The files that stay open after a simulated process has exited, because disk operations on them are still in flight.
/// The process's other files are closed at exit.
#[derive(Default)]
struct OrphanedFiles(BTreeMap<*const OpenFile, Rc<OpenFile>>);

impl OrphanedFiles {
    fn adopt(&mut self, file: &Rc<OpenFile>, disk: &Disk) -> Rc<OpenFile> {
        let adopt = || {
            let lock = disk.lock_of(file.inode).unwrap_or_default();
            let holds_lock = Cell::new(file.holds_lock.get() && !lock.replace(true));
            let _open = Open::new(&Rc::default());
            Rc::new(OpenFile { inode: file.inode, writable: file.writable, lock, holds_lock, _open })
        };
        self.0.entry(Rc::as_ptr(file)).or_insert_with(adopt).clone()
    }
}

/// A file opened on a simulated disk.
#[derive(Clone)]
pub struct SimFile {
    io: SimIo,
    file: Rc<OpenFile>,
}

fn os_error(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

const CODE_EIO: i32 = libc::EIO;

impl SimFile {
    async fn execute<T>(&self, action: impl FnOnce(Sender<T>) -> FileAction) -> T {
        let (done, result) = oneshot();
        self.io.check_alive().await;
        self.io.sim.submit(self.io.node, Target::File(self.file.clone(), action(done)));
        match result.await {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }

    /// Performs a single read into `buffer`. Like the system call, it may be short or interrupted.
    pub(crate) async fn read_once(&self, position: u64, buffer: Buffer) -> (io::Result<usize>, Buffer) {
        assert_direct(position, buffer.as_ptr(), buffer.len());
        self.execute(|done| FileAction::Read { position, buffer, done }).await
    }

    /// Performs a single write, which may be short or interrupted. `durable` simulates RWF_DSYNC.
    pub(crate) async fn write_once(&self, position: u64, bytes: Bytes, durable: bool) -> io::Result<usize> {
        assert_direct(position, bytes.as_ptr(), bytes.len());
        if !self.file.writable {
            return Err(os_error(libc::EBADF));
        }
        let durability = if durable { WriteDurability::Durable } else { WriteDurability::Cached };
        self.execute(|done| FileAction::Write { position, bytes, durability, done }).await
    }

    /// Makes completed writes durable; see [`crate::io::File::sync`].
    pub(crate) async fn sync(&self) -> io::Result<()> {
        let limit = self.io.sim.disks.borrow()[self.io.node].clock();
        self.execute(|done| FileAction::Sync { limit, done }).await
    }

    /// Reserves disk space for a range of the file; see [`crate::io::File::allocate`].
    pub(crate) async fn allocate(&self, position: u64, len: u64) -> io::Result<()> {
        if !self.file.writable {
            return Err(os_error(libc::EBADF));
        }
        self.execute(|done| FileAction::Allocate { end: position + len, done }).await
    }

    /// Sets the file's length; see [`crate::io::File::truncate`].
    pub(crate) async fn truncate(&self, len: u64) -> io::Result<()> {
        if !self.file.writable {
            return Err(os_error(libc::EINVAL));
        }
        self.execute(|done| FileAction::Truncate { len, done }).await
    }

    /// Returns the file's length in bytes; see [`crate::io::File::len`].
    pub(crate) async fn len(&self) -> io::Result<u64> {
        self.io.check_alive().await;
        Ok(self.io.sim.disks.borrow()[self.io.node].len(self.file.inode))
    }

    /// Returns false if the file has been unlinked; see [`crate::io::File::is_linked`].
    pub(crate) fn is_linked(&self) -> bool {
        self.io.sim.disks.borrow()[self.io.node].is_linked(self.file.inode)
    }

    /// Checks for other descriptors of the file; see [`crate::io::File::is_open_elsewhere`].
    pub(crate) fn is_open_elsewhere(&self) -> io::Result<bool> {
        // The inode and this open file each hold one reference.
        Ok(Rc::strong_count(&self.file.lock) > 2)
    }

    /// Tries to lock the file exclusively; see [`crate::io::File::try_lock`].
    pub(crate) fn try_lock(&self) -> io::Result<bool> {
        if self.file.holds_lock.get() {
            return Ok(true);
        }
        let free = !self.file.lock.replace(true);
        self.file.holds_lock.set(free);
        Ok(free)
    }
}

/// Asserts the alignment that direct I/O requires. A violation, which the kernel would reject with EINVAL, is a bug in
/// the caller.
fn assert_direct(position: u64, memory: *const u8, len: usize) {
    assert_eq!(position % BLOCK as u64, 0, "direct I/O requires a block-aligned position");
    assert_eq!(memory as usize % BLOCK, 0, "direct I/O requires block-aligned memory");
    assert_eq!(len % BLOCK, 0, "direct I/O requires a length in whole blocks");
}

impl SimIo {
    async fn execute_path_action<T>(&self, action: impl FnOnce(ResultSender<T>) -> PathAction) -> io::Result<T> {
        let (done, result) = oneshot();
        self.check_alive().await;
        self.sim.submit(self.node, Target::Path(action(done)));
        match result.await {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }

    /// Opens a file for direct I/O; see [`crate::io::Io::open`].
    pub(crate) async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<SimFile> {
        let path = path.to_owned();
        let file = self.execute_path_action(|done| PathAction::Open { path, mode, done }).await?;
        Ok(SimFile { io: self.clone(), file })
    }

    /// Creates a directory; see [`crate::io::Io::create_dir`].
    pub(crate) async fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.execute_path_action(|done| PathAction::CreateDir { path: path.to_owned(), done }).await
    }

    /// Lists a directory; see [`crate::io::Io::read_dir`].
    pub(crate) async fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.execute_path_action(|done| PathAction::ReadDir { path: path.to_owned(), done }).await
    }

    /// Renames a file or directory; see [`crate::io::Io::rename`].
    pub(crate) async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.execute_path_action(|done| PathAction::Rename { from: from.to_owned(), to: to.to_owned(), done }).await
    }

    /// Removes a file; see [`crate::io::Io::remove_file`].
    pub(crate) async fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.execute_path_action(|done| PathAction::Remove { path: path.to_owned(), directory: false, done }).await
    }

    /// Returns the length of a regular file that has one name; see [`crate::io::Io::unshared_len`].
    pub(crate) fn unshared_len(&self, path: &Path) -> Option<u64> {
        self.sim.disks.borrow()[self.node].unshared_len(path)
    }

    /// Removes an empty directory; see [`crate::io::Io::remove_dir`].
    pub(crate) async fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.execute_path_action(|done| PathAction::Remove { path: path.to_owned(), directory: true, done }).await
    }

    /// Makes a directory's entries durable; see [`crate::io::Io::sync_dir`].
    pub(crate) async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let limit = self.sim.disks.borrow()[self.node].clock();
        self.execute_path_action(|done| PathAction::SyncDir { path: path.to_owned(), limit, done }).await
    }

    /// Returns the filesystem's size and free space; see [`crate::io::Io::disk_space`].
    pub(crate) async fn disk_space(&self, path: &Path) -> io::Result<DiskSpace> {
        self.sim.disks.borrow()[self.node].space(path)
    }
}

impl Target {
    /// Returns the inode and the kind of the operation's access to `disk`, or `None` if it only uses cached metadata.
    fn access(&self, disk: &Disk) -> Option<(Inode, Access)> {
        let discard = |inode, len| {
            let bytes = disk.len(inode).saturating_sub(len);
            (bytes > 0).then_some((inode, Access::Discard { bytes }))
        };
        match self {
            Target::File(file, FileAction::Read { buffer, .. }) => {
                Some((file.inode, Access::Transfer { bytes: buffer.len() as u64 }))
            }
            Target::File(file, FileAction::Write { position, bytes, durability, .. }) => {
                let bytes = bytes.len() as u64;
                let commits = *durability == WriteDurability::Durable && !disk.is_written(file.inode, position + bytes);
                Some((
                    file.inode,
                    if commits { Access::FirstDurableWrite { bytes } } else { Access::Transfer { bytes } },
                ))
            }
            Target::File(file, FileAction::Sync { .. }) => Some((file.inode, Access::Flush)),
            Target::File(file, FileAction::Truncate { len, .. }) => discard(file.inode, *len),
            Target::Path(PathAction::SyncDir { path, .. }) => Some((disk.resolve(path).ok()?, Access::Flush)),
            Target::Path(PathAction::Remove { path, .. }) => {
                discard(disk.resolve(path).ok().filter(|inode| !disk.is_directory(*inode))?, 0)
            }
            Target::File(_, FileAction::Allocate { .. }) | Target::Path(_) => None,
        }
    }

    /// Returns true if the operation ends with a flush of the device.
    fn flushes(&self) -> bool {
        matches!(
            self,
            Target::File(_, FileAction::Sync { .. } | FileAction::Write { durability: WriteDurability::Durable, .. })
                | Target::Path(PathAction::SyncDir { .. })
        )
    }

    /// Returns how long this operation waits for a hanging `disk` if it is submitted at `now`, in nanoseconds.
    fn hang_ns(&self, disk: &Disk, now: u64) -> u64 {
        if let (Target::File(file, _), Some((inode, until))) = (self, disk.hung_file)
            && file.inode == inode
            && until.0 > now.max(disk.hangs_until.0)
        {
            return until.0 - now;
        }
        let is_affected = disk.hung_mount.as_ref().is_none_or(|mount| match self {
            Target::File(file, _) => disk.is_on(file.inode, mount),
            Target::Path(
                PathAction::Open { path, .. }
                | PathAction::CreateDir { path, .. }
                | PathAction::ReadDir { path, .. }
                | PathAction::Rename { to: path, .. }
                | PathAction::Remove { path, .. }
                | PathAction::SyncDir { path, .. },
            ) => path.starts_with(mount),
        });
        if is_affected { disk.hangs_until.0.saturating_sub(now) } else { 0 }
    }
}

/// Whether fault injection lets an operation proceed or fails it with an errno.
enum FaultOutcome {
    Proceed,
    Fail(i32),
}

impl Sim {
    fn submit(&self, node: usize, on: Target) {
        let (id, extra_ns, access_ns) = {
            let mut operations = self.operations.borrow_mut();
            let id = self.next_operation.replace(self.next_operation.get() + 1);
            let removal_ns = match &on {
                Target::Path(PathAction::Remove { path, directory: false, .. }) => {
                    self.disks.borrow()[node].removal_time(path)
                }
                _ => 0,
            };
            let size = match &on {
                Target::File(_, FileAction::Read { buffer, .. }) => buffer.len(),
                Target::File(_, FileAction::Write { bytes, .. }) => {
                    self.disks.borrow_mut()[node].written_bytes += bytes.len() as u64;
                    bytes.len()
                }
                _ => 0,
            };
            self.trace_event(8, id, size as u64);
            let planned = self.disks.borrow_mut()[node].count_operation();
            let gray_ns = self.machines.borrow_mut()[node].gray.delay_operation(self.now(), on.flushes());
            let hang_ns = on.hang_ns(&self.disks.borrow()[node], self.now());
            let disk = &mut self.disks.borrow_mut()[node];
            let now = crate::io::Instant(self.now());
            let access_ns = on.access(disk).and_then(|(inode, access)| disk.access_time(now, inode, access));
            operations.insert(id, DiskOperation { node, on, planned });
            (id, removal_ns + hang_ns + gray_ns, access_ns)
        };
        let delay = self.disk_delay(node, access_ns) + extra_ns;
        self.schedule(delay, Event::Disk(id));
    }

    /// Returns the bytes of the reads that are in flight on `node`.
    pub(super) fn read_bytes_in_flight(&self, node: usize) -> usize {
        let bytes = |operation: &DiskOperation| match &operation.on {
            Target::File(_, FileAction::Read { buffer, .. }) if operation.node == node => buffer.len(),
            _ => 0,
        };
        self.operations.borrow().values().map(bytes).sum()
    }

    /// Returns the duration of an operation in nanoseconds. `access_ns` is its time on a disk with a profile.
    fn disk_delay(&self, node: usize, access_ns: Option<u64>) -> u64 {
        let faults = self.faults.borrow();
        let random = &mut self.disks.borrow_mut()[node].random;
        let usual = random.between(10_000, 150_000);
        if random.with_probability(faults.stall) {
            self.count(FaultClass::Stall);
            return random.between(1_000_000_000, 10_000_000_000);
        }
        if random.with_probability(faults.slow_disk) {
            self.count(FaultClass::SlowDisk);
            return usual * random.between(20, 1000) + access_ns.unwrap_or(0);
        }
        access_ns.unwrap_or(usual)
    }

    pub(super) fn complete_disk(&self, id: u64) {
        // A crash may already have removed the operation.
        let Some(operation) = self.operations.borrow_mut().remove(&id) else { return };
        let DiskOperation { node, on, planned } = operation;
        self.trace_event(9, id, node as u64);
        let planned = planned.filter(|code| can_fail(&self.disks.borrow()[node], &on, *code));
        if planned.is_some() {
            self.count(FaultClass::Planned);
            self.trace_event(11, id, node as u64);
        }
        match on {
            Target::File(file, action) => self.complete_file_action(node, &file, action, planned),
            Target::Path(action) => self.complete_path_action(node, action, planned),
        }
    }

    fn complete_file_action(&self, node: usize, file: &OpenFile, action: FileAction, planned: Option<i32>) {
        let faults = self.faults.borrow();
        let mut disks = self.disks.borrow_mut();
        let disk = &mut disks[node];
        // Release the borrows before sending a result, because sending may run destructors.
        match action {
            FileAction::Read { position, mut buffer, done } => {
                let result = match planned {
                    Some(code) => Err(os_error(code)),
                    None => self.read(&faults, disk, file, position, &mut buffer),
                };
                drop((disks, faults));
                done.send((result, buffer));
            }
            FileAction::Write { position, bytes, durability, done } => {
                let result = match planned {
                    Some(code) => Err(fail_write(disk, file, position, &bytes, code)),
                    None => self.write(&faults, disk, file, position, &bytes, durability),
                };
                drop((disks, faults));
                done.send(result);
            }
            FileAction::Sync { limit, done } => {
                let result = match planned {
                    Some(code) => Err(self.fail_sync(disk, file, limit, code)),
                    None => self.sync(&faults, disk, file, limit),
                };
                drop((disks, faults));
                done.send(result);
            }
            FileAction::Allocate { end, done } => {
                let memory = self.inject_retryable_error(&faults, &mut disk.random);
                // Like XFS, fail on a full disk even if the range is already allocated.
                let is_full = disk.is_full(file.inode) || disk.exceeds_capacity(file.inode, end);
                let space = memory.and_then(|()| self.inject_enospc(&faults, disk, file, end, is_full));
                let result = match planned {
                    Some(code) => Err(os_error(code)),
                    None => space.map(|()| disk.allocate(file.inode, end)),
                };
                drop((disks, faults));
                done.send(result);
            }
            FileAction::Truncate { len, done } => {
                let result = match planned {
                    Some(code) => Err(os_error(code)),
                    None => {
                        self.inject_retryable_error(&faults, &mut disk.random).map(|()| disk.truncate(file.inode, len))
                    }
                };
                drop((disks, faults));
                done.send(result);
            }
        }
    }

    fn complete_path_action(&self, node: usize, action: PathAction, planned: Option<i32>) {
        let mut disks = self.disks.borrow_mut();
        let disk = &mut disks[node];
        let errno = planned.or_else(|| self.inject_path_error(disk, &action));
        let check_injected = || errno.map_or(Ok(()), |code| Err(os_error(code)));
        match action {
            PathAction::Open { path, mode, done } => {
                let opened = check_injected().and_then(|()| disk.open(&path, mode)).map(|(inode, lock)| {
                    let writable = mode != OpenMode::Read;
                    let _open = Open::new(&disk.open_files);
                    disk.max_open_files = disk.max_open_files.max(disk.open_files.get());
                    Rc::new(OpenFile { inode, writable, lock, holds_lock: Cell::new(false), _open })
                });
                drop(disks);
                done.send(opened);
            }
            PathAction::CreateDir { path, done } => done.send(check_injected().and_then(|()| disk.create_dir(&path))),
            PathAction::ReadDir { path, done } => done.send(check_injected().and_then(|()| disk.read_dir(&path))),
            PathAction::Rename { from, to, done } => done.send(check_injected().and_then(|()| disk.rename(&from, &to))),
            PathAction::Remove { path, directory, done } => {
                done.send(check_injected().and_then(|()| disk.remove(&path, directory)))
            }
            PathAction::SyncDir { path, limit, done } => {
                // Without a descriptor the directory was not even opened.
                let needs_descriptor = matches!(errno, Some(libc::EMFILE | libc::ENFILE));
                let flushed =
                    check_injected().map_err(|error| if needs_descriptor { error } else { flush_error(error) });
                done.send(flushed.and_then(|()| disk.sync_dir(&path, limit)));
            }
        }
    }

    /// Returns the errno to inject into a directory operation, if any. A failed operation has no effect.
    fn inject_path_error(&self, disk: &mut Disk, action: &PathAction) -> Option<i32> {
        let path_error = match action {
            PathAction::Open { path, mode: OpenMode::Create | OpenMode::CreateNew, .. }
                if disk.resolve(path).is_ok() =>
            {
                None
            }
            PathAction::Open { path, mode: OpenMode::Create | OpenMode::CreateNew, .. }
            | PathAction::CreateDir { path, .. }
            | PathAction::Remove { path, .. } => disk.path_errors(path),
            PathAction::Rename { from, to, .. } => disk.path_errors(from).or_else(|| disk.path_errors(to)),
            _ => None,
        };
        if path_error.is_some() {
            self.count(FaultClass::Planned);
            return path_error;
        }
        let faults = self.faults.borrow();
        // An existing directory entry needs no new space.
        let is_new = |path: &Path| if disk.resolve(path).is_err() { faults.no_space } else { 0.0 };
        let new_name = match action {
            PathAction::Open { path, mode: OpenMode::Create | OpenMode::CreateNew, .. } => is_new(path),
            PathAction::CreateDir { path, .. } | PathAction::Rename { to: path, .. } => is_new(path),
            _ => 0.0,
        };
        let transient = (faults.transient, FaultClass::Transient, transient_errno(&faults, &mut disk.random));
        let space = (new_name, FaultClass::NoSpace, libc::ENOSPC);
        let descriptor_errno =
            if faults.no_descriptors > 0.0 && disk.random.coin() { libc::EMFILE } else { libc::ENFILE };
        let descriptor = (faults.no_descriptors, FaultClass::NoDescriptors, descriptor_errno);
        let memory = (faults.no_memory, FaultClass::NoMemory, libc::ENOMEM);
        let eio = (faults.write_error, FaultClass::WriteError, CODE_EIO);
        let unsynced = (faults.sync_error, FaultClass::SyncError, CODE_EIO);
        let candidates = match action {
            PathAction::Open { mode: OpenMode::Create | OpenMode::CreateNew, .. } => {
                vec![transient, space, descriptor, memory]
            }
            PathAction::CreateDir { .. } => vec![transient, space, memory],
            PathAction::Open { .. } | PathAction::ReadDir { .. } => vec![transient, descriptor, memory],
            PathAction::Rename { .. } => vec![transient, space, eio, memory],
            PathAction::Remove { .. } => vec![transient, eio, memory],
            PathAction::SyncDir { .. } => vec![unsynced, descriptor],
        };
        let (_, class, code) = candidates.into_iter().find(|(p, ..)| disk.random.with_probability(*p))?;
        self.count(class);
        Some(code)
    }

    /// Randomly injects EINTR, EAGAIN or ENOMEM: errors that have no effect and can be retried.
    fn inject_retryable_error(&self, faults: &Faults, random: &mut Random) -> io::Result<()> {
        if random.with_probability(faults.transient) {
            self.count(FaultClass::Transient);
            return Err(os_error(transient_errno(faults, random)));
        }
        self.inject_enomem(faults, random)
    }

    fn inject_enomem(&self, faults: &Faults, random: &mut Random) -> io::Result<()> {
        if random.with_probability(faults.no_memory) {
            self.count(FaultClass::NoMemory);
            return Err(os_error(libc::ENOMEM));
        }
        Ok(())
    }

    /// Randomly decides whether a read, write or flush fails, and with which errno. `eio` and `canceled` are the
    /// probabilities of EIO and ECANCELED.
    fn draw_fault(
        &self,
        faults: &Faults,
        random: &mut Random,
        eio: f64,
        class: FaultClass,
        canceled: f64,
    ) -> FaultOutcome {
        if random.with_probability(faults.transient) {
            self.count(FaultClass::Transient);
            return FaultOutcome::Fail(if random.coin() { libc::EINTR } else { libc::EAGAIN });
        }
        if random.with_probability(canceled) {
            self.count(FaultClass::Canceled);
            return FaultOutcome::Fail(libc::ECANCELED);
        }
        if random.with_probability(eio) {
            self.count(class);
            return FaultOutcome::Fail(CODE_EIO);
        }
        FaultOutcome::Proceed
    }

    fn read(
        &self,
        faults: &Faults,
        disk: &mut Disk,
        file: &OpenFile,
        position: u64,
        buffer: &mut [u8],
    ) -> io::Result<usize> {
        let outcome = self.draw_fault(faults, &mut disk.random, faults.read_error, FaultClass::ReadError, 0.0);
        if let FaultOutcome::Fail(code) = outcome {
            return Err(os_error(code));
        }
        self.inject_enomem(faults, &mut disk.random)?;
        if disk.is_unreadable(file.inode, position, buffer.len()) {
            self.count(FaultClass::UnreadableRead);
            return Err(os_error(CODE_EIO));
        }
        let blocks = (buffer.len() / BLOCK) as u64;
        let mut len = buffer.len();
        if blocks > 1 && disk.random.with_probability(faults.short_read) {
            self.count(FaultClass::ShortRead);
            len = disk.random.between(1, blocks - 1) as usize * BLOCK;
        }
        Ok(disk.read(file.inode, position, &mut buffer[..len]))
    }

    fn check_space(&self, faults: &Faults, disk: &mut Disk, file: &OpenFile, end: u64) -> io::Result<()> {
        self.inject_enospc(faults, disk, file, end, disk.exceeds_capacity(file.inode, end))
    }

    fn inject_enospc(
        &self,
        faults: &Faults,
        disk: &mut Disk,
        file: &OpenFile,
        end: u64,
        is_full: bool,
    ) -> io::Result<()> {
        if is_full || (disk.grows(file.inode, end) && disk.random.with_probability(faults.no_space)) {
            self.count(FaultClass::NoSpace);
            return Err(os_error(libc::ENOSPC));
        }
        Ok(())
    }

    fn write(
        &self,
        faults: &Faults,
        disk: &mut Disk,
        file: &OpenFile,
        position: u64,
        bytes: &[u8],
        durability: WriteDurability,
    ) -> io::Result<usize> {
        let outcome =
            self.draw_fault(faults, &mut disk.random, faults.write_error, FaultClass::WriteError, faults.canceled);
        self.check_space(faults, disk, file, position + bytes.len() as u64)?;
        if let FaultOutcome::Fail(code) = outcome {
            return Err(fail_write(disk, file, position, bytes, code));
        }
        self.inject_enomem(faults, &mut disk.random)?;
        if disk.is_unwritable(file.inode, position, bytes.len()) {
            self.count(FaultClass::UnreadableRead);
            return Err(os_error(CODE_EIO));
        }
        let sectors = (bytes.len() / SECTOR) as u64;
        let mut bytes = bytes;
        if sectors > 1 && disk.random.with_probability(faults.short_write) {
            self.count(FaultClass::ShortWrite);
            bytes = &bytes[..disk.random.between(1, sectors - 1) as usize * SECTOR];
        }
        let may_corrupt = |disk: &Disk| disk.path_of(file.inode).is_some_and(|path| faults.may_corrupt(&path));
        if disk.random.with_probability(faults.lost_write) && may_corrupt(disk) {
            self.count(FaultClass::LostWrite);
            disk.lose_write(file.inode, position, bytes.len(), durability);
        } else if disk.random.with_probability(faults.misdirected_write) && may_corrupt(disk) {
            self.misdirect(faults, disk, file, position, bytes, durability);
        } else {
            disk.write(file.inode, position, bytes, durability);
        }
        Ok(bytes.len())
    }

    /// Simulates a disk that writes `bytes` to the wrong place: a random position in a random file.
    ///
    /// That file must be large enough, and the test must allow corrupting it. If there is no such file, the write goes
    /// to the right place.
    fn misdirect(
        &self,
        faults: &Faults,
        disk: &mut Disk,
        file: &OpenFile,
        position: u64,
        bytes: &[u8],
        durability: WriteDurability,
    ) {
        let len = bytes.len() as u64;
        let fits = |(_, path, file_len): &(Inode, PathBuf, u64)| *file_len >= len && faults.may_corrupt(path);
        let files: Vec<_> = disk.files().into_iter().filter(fits).collect();
        let target = (!files.is_empty()).then(|| {
            let (inode, _, file_len) = &files[disk.random.below(files.len() as u64) as usize];
            (*inode, disk.random.between(0, (file_len - len) / BLOCK as u64) * BLOCK as u64)
        });
        match target.filter(|target| *target != (file.inode, position)) {
            Some((inode, elsewhere)) => {
                self.count(FaultClass::MisdirectedWrite);
                disk.lose_write(file.inode, position, bytes.len(), durability);
                disk.misdirect(inode, elsewhere, bytes);
            }
            None => disk.write(file.inode, position, bytes, durability),
        }
    }

    fn sync(&self, faults: &Faults, disk: &mut Disk, file: &OpenFile, limit: u64) -> io::Result<()> {
        match self.draw_fault(faults, &mut disk.random, faults.sync_error, FaultClass::SyncError, faults.canceled) {
            FaultOutcome::Fail(CODE_EIO) => Err(self.fail_sync(disk, file, limit, CODE_EIO)),
            // fdatasync can be cancelled but is never interrupted.
            FaultOutcome::Fail(libc::EINTR | libc::EAGAIN) | FaultOutcome::Proceed => {
                disk.sync(file.inode, limit);
                Ok(())
            }
            FaultOutcome::Fail(code) => Err(os_error(code)),
        }
    }

    /// Fails a flush with errno `code`. With EIO, some of the unflushed data is lost.
    fn fail_sync(&self, disk: &mut Disk, file: &OpenFile, limit: u64, code: i32) -> io::Error {
        if code == CODE_EIO {
            let lost = disk.fail_sync(file.inode, limit);
            self.coverage.borrow_mut().add(FaultClass::SyncErrorDropped, lost);
        }
        os_error(code)
    }

    /// Decides the outcome of the disk operations that were in flight when a simulated process exited. Each is
    /// completed, partly applied or discarded. If `crash` is a power loss, the disk may then also lose unflushed data.
    pub(super) fn settle_operations(&self, node: usize, crash: Option<CrashKind>) {
        let operations = std::mem::take(&mut *self.operations.borrow_mut());
        let (left, others): (Vec<_>, Vec<_>) =
            operations.into_iter().partition(|(_, operation)| operation.node == node);
        self.operations.borrow_mut().extend(others);
        self.disks.borrow_mut()[node].release_files();
        let mut orphans = OrphanedFiles::default();
        for (id, operation) in left {
            let coin = self.disks.borrow_mut()[node].random.coin();
            let continues = crash.is_none() || (crash == Some(CrashKind::Kill) && coin);
            match operation.on {
                // The kernel finishes submitted operations before it closes the file.
                Target::File(file, action) if continues => {
                    self.coverage.borrow_mut().add(FaultClass::KillInFlight, u64::from(crash.is_some()));
                    let file = orphans.adopt(&file, &self.disks.borrow()[node]);
                    let on = Target::File(file, action);
                    self.operations.borrow_mut().insert(id, DiskOperation { node, on, planned: None });
                }
                // A process does not exit until its last system call has returned.
                Target::Path(action) if continues => self.complete_path_action(node, action, None),
                Target::File(file, FileAction::Write { position, bytes, .. }) => {
                    self.tear_write(node, &file, position, &bytes)
                }
                _ => {}
            }
        }
        match crash {
            Some(CrashKind::PowerLoss) => {
                self.disks.borrow_mut()[node].lose_power(false, &mut self.coverage.borrow_mut())
            }
            Some(CrashKind::TotalPowerLoss) => {
                self.disks.borrow_mut()[node].lose_power(true, &mut self.coverage.borrow_mut());
            }
            Some(CrashKind::Kill) | None => {}
        }
    }

    /// Simulates a write interrupted by a crash: a random subset of its sectors, possibly none, is written.
    fn tear_write(&self, node: usize, file: &OpenFile, position: u64, bytes: &[u8]) {
        let disk = &mut self.disks.borrow_mut()[node];
        if !disk.exceeds_capacity(file.inode, position + bytes.len() as u64) && disk.random.coin() {
            disk.write_torn(file.inode, position, bytes);
        }
    }
}

/// Picks EINTR or EAGAIN as the errno of an interrupted operation.
fn transient_errno(faults: &Faults, random: &mut Random) -> i32 {
    if faults.transient > 0.0 && random.coin() { libc::EINTR } else { libc::EAGAIN }
}

/// Returns true if the operation is of a kind that can fail with errno `code`.
fn can_fail(disk: &Disk, on: &Target, code: i32) -> bool {
    match (code, on) {
        (libc::ENOSPC | libc::EDQUOT, Target::File(file, action)) => match action {
            FileAction::Write { position, bytes, .. } => disk.grows(file.inode, position + bytes.len() as u64),
            FileAction::Allocate { end, .. } => disk.grows(file.inode, *end),
            FileAction::Read { .. } | FileAction::Sync { .. } | FileAction::Truncate { .. } => false,
        },
        (libc::ENOSPC | libc::EDQUOT, Target::Path(action)) => match action {
            PathAction::Open { path, mode: OpenMode::Create | OpenMode::CreateNew, .. } => disk.resolve(path).is_err(),
            PathAction::CreateDir { path, .. } | PathAction::Rename { to: path, .. } => disk.resolve(path).is_err(),
            _ => false,
        },
        (libc::EMFILE | libc::ENFILE, Target::Path(action)) => {
            matches!(action, PathAction::Open { .. } | PathAction::ReadDir { .. } | PathAction::SyncDir { .. })
        }
        (libc::EMFILE | libc::ENFILE, Target::File(..)) => false,
        _ => true,
    }
}

/// Fails a write with errno `code`. With EIO, some of its sectors may still be written.
fn fail_write(disk: &mut Disk, file: &OpenFile, position: u64, bytes: &[u8], code: i32) -> io::Error {
    if code == CODE_EIO && !disk.exceeds_capacity(file.inode, position + bytes.len() as u64) {
        disk.write_torn(file.inode, position, bytes);
    }
    os_error(code)
}
