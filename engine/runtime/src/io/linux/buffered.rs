//! Gives files in the page cache the durability of files with direct I/O.
//!
//! When Linux fails to write a dirty page, it marks the page clean and keeps serving it. It reports the error once per
//! open file, to whichever flush asks first, and forgets the error when it evicts the inode (Rebello et al., "Can
//! Applications Recover from fsync Failures?", 2020). This module therefore keeps four rules:
//!
//! - A file has one flush at a time. A task of its own runs the flush, so a dropped future cannot discard the error.
//!   The requests that arrive during a flush share the next one.
//! - Every flush error is final, also ENOSPC. All later flushes on that filesystem fail on this core, so the
//!   engine stops acknowledging even if the flush was one that no write waits for.
//! - A descriptor that has written stays open until a flush has covered its writes.
//! - The first open of an existing file flushes it and then drops its cached pages. Recovery thus reads only data that
//!   is on stable storage, whether the previous process was killed before a flush or stopped after a failed one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::rc::{Rc, Weak};

use super::{Core, descriptor};
use crate::io::Class;
use crate::io::driver::op::Op;
use crate::io::fault::flush_error;
use crate::io::local::{Sender, oneshot};

/// The device and inode numbers of a file.
type InodeId = (u64, u64);

/// The files that one core uses through the page cache.
#[derive(Default)]
pub(super) struct Inodes {
    open: RefCell<BTreeMap<InodeId, Weak<Inode>>>,
    /// Files whose cached pages all come from this process. That stays true if an inode number is reused for a new file.
    known: RefCell<BTreeSet<InodeId>>,
    /// The error number of the first failed flush, by device.
    failed: RefCell<BTreeMap<u64, i32>>,
}

/// The limit on [`Inodes::known`], which takes under 1 MiB. Forgetting a file costs one needless flush.
const MAX_KNOWN_FILES: usize = 32 << 10;

/// The flush state that all descriptors of one file share.
struct Inode {
    core: Rc<Core>,
    id: InodeId,
    /// The descriptors that the next flush must cover.
    dirty: RefCell<Vec<Rc<fs::File>>>,
    /// The requests that the next flush completes.
    waiting: RefCell<Vec<Sender<()>>>,
    is_flushing: Cell<bool>,
}

/// One open descriptor of a file that uses the page cache.
pub(super) struct BufferedFile {
    inode: Rc<Inode>,
    file: Rc<fs::File>,
}

impl BufferedFile {
    /// Takes over a newly opened `file`. If an earlier process may have left pages of it in the page cache, flushes and
    /// drops them.
    pub(super) async fn open(core: &Rc<Core>, file: Rc<fs::File>) -> io::Result<BufferedFile> {
        let metadata = file.metadata()?;
        let id = (metadata.dev(), metadata.ino());
        let opened = BufferedFile { inode: Inode::get(core, id), file };
        if metadata.len() > 0 && !core.inodes.known.borrow().contains(&id) {
            opened.flush().await?;
            core.start(Op::DropCache { file: descriptor(&opened.file) }).await.0?;
        }
        let mut known = core.inodes.known.borrow_mut();
        if known.insert(id) && known.len() > MAX_KNOWN_FILES {
            known.pop_first();
        }
        Ok(opened)
    }

    /// Records a completed write.
    pub(super) fn mark_dirty(&self) {
        let mut dirty = self.inode.dirty.borrow_mut();
        if !dirty.iter().any(|file| Rc::ptr_eq(file, &self.file)) {
            dirty.push(self.file.clone());
        }
    }

    /// Makes all completed writes to the file durable, through whichever descriptor of this core they were made.
    pub(super) async fn flush(&self) -> io::Result<()> {
        let (sender, flushed) = oneshot();
        self.mark_dirty();
        self.inode.waiting.borrow_mut().push(sender);
        self.inode.start_flush();
        let cancelled = flushed.await.is_none().then_some(libc::ECANCELED);
        self.inode.failure().or(cancelled).map_or(Ok(()), |code| Err(flush_error(io::Error::from_raw_os_error(code))))
    }
}

impl Drop for BufferedFile {
    fn drop(&mut self) {
        let is_dirty = self.inode.dirty.borrow().iter().any(|file| Rc::ptr_eq(file, &self.file));
        let is_deleted = || self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
        // The last descriptor of a deleted file has nothing to protect.
        if is_dirty && !(Rc::strong_count(&self.inode) == 1 && is_deleted()) {
            self.inode.start_flush();
        }
    }
}

impl Inode {
    fn get(core: &Rc<Core>, id: InodeId) -> Rc<Inode> {
        let mut open = core.inodes.open.borrow_mut();
        open.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let inode = Rc::new(Inode {
                core: core.clone(),
                id,
                dirty: RefCell::default(),
                waiting: RefCell::default(),
                is_flushing: Cell::new(false),
            });
            open.insert(id, Rc::downgrade(&inode));
            inode
        })
    }

    /// Returns the error number of a failed flush on this file's device.
    fn failure(&self) -> Option<i32> {
        self.core.inodes.failed.borrow().get(&self.id.0).copied()
    }

    fn start_flush(self: &Rc<Self>) {
        if !self.is_flushing.replace(true) {
            self.core.spawn(Class::Foreground, Box::pin(self.clone().flush_until_clean()));
        }
    }

    async fn flush_until_clean(self: Rc<Self>) {
        while !self.dirty.borrow().is_empty() {
            let waiting = self.waiting.take();
            for file in self.dirty.take() {
                if self.failure().is_some() {
                    break;
                }
                let result = self.core.start(Op::Sync { file: descriptor(&file), metadata: false }).await.0;
                if let Err(error) = result {
                    let (device, inode) = self.id;
                    tracing::error!(
                        device,
                        inode,
                        "a buffered file cannot be flushed ({error}); no further write to its filesystem is \
                         acknowledged. Check the device, then restart the node"
                    );
                    self.core.inodes.failed.borrow_mut().insert(device, error.raw_os_error().unwrap_or(libc::EIO));
                }
            }
            waiting.into_iter().for_each(|request| request.send(()));
        }
        self.is_flushing.set(false);
    }
}

impl Drop for Inode {
    fn drop(&mut self) {
        self.core.inodes.open.borrow_mut().remove(&self.id);
    }
}

#[cfg(all(test, feature = "faults"))]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "the tests inspect files from outside")]

    use std::os::fd::AsRawFd;
    use std::path::PathBuf;
    use std::process::Command;
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::io::buffer::{BLOCK, Buffer};
    use crate::io::fault::DiskFault;
    use crate::io::linux::{CoreSpec, DirectIo, IoOptions, run};
    use crate::io::{Io, OpenMode};

    /// Runs `body` with buffered I/O and a path for a new file. It runs in a child process, because `faults` reach the
    /// driver through the environment.
    fn with_faults(faults: &str, body: impl AsyncFn(Io, PathBuf) + Copy + Send + 'static) {
        let program = std::env::current_exe().expect("the test binary has a path");
        if std::env::var_os("CORELOG_FAULT").is_none() {
            let name = std::thread::current().name().expect("a test thread has a name").to_owned();
            let child = Command::new(program).args([&name, "--exact"]).env("CORELOG_FAULT", faults).output();
            let child = child.expect("the test binary runs");
            let output = String::from_utf8_lossy(&child.stdout) + String::from_utf8_lossy(&child.stderr);
            return assert!(output.contains(" 1 passed"), "{output}");
        }
        let path = std::env::temp_dir().join(format!("corelog-buffered-{}", std::process::id()));
        let options = IoOptions { direct_io: DirectIo::Off, ..IoOptions::default() };
        let own = path.clone();
        let main = move |io| {
            let path = own.clone();
            async move { body(io, path).await }
        };
        run(options, vec![CoreSpec::new("core", None, Duration::ZERO)], main).expect("the core starts");
        fs::remove_file(path).expect("the test has created the file");
    }

    fn block() -> Bytes {
        Buffer::zeroed(BLOCK).freeze()
    }

    #[track_caller]
    fn assert_failed_flush<T>(result: io::Result<T>) {
        assert_eq!(result.err().map(|error| DiskFault::classify(&error)), Some(DiskFault::Flush));
    }

    #[test]
    fn one_failed_flush_fails_concurrent_and_later_ones() {
        with_faults("enospc:sync:1", async |io: Io, path: PathBuf| {
            let file = io.open(&path, OpenMode::CreateNew).await.expect("the file is created");
            let writes = futures_lite::future::zip(
                file.write_durable_at(0, block()),
                file.write_durable_at(BLOCK as u64, block()),
            );
            let (first, second) = writes.await;
            [first, second, file.sync().await].into_iter().for_each(assert_failed_flush);
        });
    }

    #[test]
    fn error_of_a_dropped_flush_is_kept() {
        with_faults("eio:sync:1", async |io: Io, path: PathBuf| {
            let file = io.open(&path, OpenMode::CreateNew).await.expect("the file is created");
            file.write_at(0, block()).await.expect("the write succeeds");
            assert!(crate::io::local::poll_now(file.sync()).is_none());
            io.yield_now().await;
            assert_failed_flush(file.sync().await);
        });
    }

    #[test]
    fn closing_a_written_file_flushes_it_and_keeps_the_error() {
        with_faults("eio:sync:1", async |io: Io, path: PathBuf| {
            let file = io.open(&path, OpenMode::CreateNew).await.expect("the file is created");
            file.write_at(0, block()).await.expect("the write succeeds");
            drop(file);
            let file = io.open(&path, OpenMode::ReadWrite).await.expect("the file opens");
            assert_failed_flush(file.sync().await);
        });
    }

    #[test]
    fn failed_flush_of_a_reader_fails_the_writes_to_other_files() {
        with_faults("eio:sync:1", async |io: Io, path: PathBuf| {
            fs::write(&path, [7; BLOCK]).expect("the file is created");
            assert_failed_flush(io.open(&path, OpenMode::Read).await);
            let other = path.with_extension("other");
            let file = io.open(&other, OpenMode::CreateNew).await.expect("the file is created");
            fs::remove_file(other).expect("the file exists");
            assert_failed_flush(file.write_durable_at(0, block()).await);
        });
    }

    #[test]
    fn only_the_first_open_flushes() {
        with_faults("eio:sync:2", async |io: Io, path: PathBuf| {
            fs::write(&path, [7; BLOCK]).expect("the file is created");
            for _ in 0..3 {
                io.open(&path, OpenMode::Read).await.expect("only the second flush fails");
            }
        });
    }

    /// Returns true if the first page of `file` is in the page cache.
    #[expect(unsafe_code, reason = "the standard library has no mincore")]
    fn is_cached(file: &fs::File) -> bool {
        let mut state = 0;
        // SAFETY: the mapping is never accessed, and `state` has one byte for its one page.
        unsafe {
            let page = libc::mmap(std::ptr::null_mut(), 1, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0);
            assert_eq!((libc::mincore(page, 1, &raw mut state), libc::munmap(page, 1)), (0, 0));
        }
        state & 1 == 1
    }

    #[test]
    fn opening_drops_the_pages_that_an_earlier_process_left() {
        with_faults("", async |io: Io, path: PathBuf| {
            fs::write(&path, [7; BLOCK]).expect("the file is created");
            let outside = fs::File::open(&path).expect("the file exists");
            assert!(is_cached(&outside));
            let file = io.open(&path, OpenMode::Read).await.expect("the file opens");
            // In tmpfs, the page cache is the only copy.
            let kind = Command::new("stat").args(["-f", "-c%T"]).arg(&path).output().expect("stat runs").stdout;
            assert!(!is_cached(&outside) || kind.starts_with(b"tmpfs"));
            assert_eq!(file.read_at(0, BLOCK).await.expect("the read succeeds")[..], [7; BLOCK]);
        });
    }
}
