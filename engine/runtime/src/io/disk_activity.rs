//! Counts a core's operations that modify each disk, so that a disk which stops completing them can be detected.
//!
//! Reads do not count, because a cache can serve them while the disk hangs. Neither do removals and truncations, which
//! can take seconds on a healthy disk. Counting reads no clock.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The writes, flushes and file creations of one core below one directory.
#[derive(Debug)]
pub struct DiskActivity {
    dir: PathBuf,
    started: Cell<u64>,
    ended: Cell<u64>,
}

impl DiskActivity {
    pub(super) fn new(dir: PathBuf) -> Rc<DiskActivity> {
        Rc::new(DiskActivity { dir, started: Cell::new(0), ended: Cell::new(0) })
    }

    /// Returns the one of `disks` that holds `path`. If their directories are nested, that is the innermost.
    pub(super) fn of<'a>(disks: &'a [Rc<DiskActivity>], path: &Path) -> Option<&'a Rc<DiskActivity>> {
        disks.iter().filter(|disk| path.starts_with(&disk.dir)).max_by_key(|disk| disk.dir.as_os_str().len())
    }

    /// Returns the directory whose disk is watched.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the number of operations that have completed, failed or been abandoned.
    pub fn ended(&self) -> u64 {
        self.ended.get()
    }

    /// Returns true if an operation is in flight.
    pub fn is_busy(&self) -> bool {
        self.started.get() > self.ended.get()
    }
}

/// Counts an operation as in flight until it is dropped.
pub(super) struct Operation<'a>(Option<&'a DiskActivity>);

impl<'a> Operation<'a> {
    /// Starts an operation on `disk`, which is `None` for a disk that is not watched.
    pub(super) fn on(disk: Option<&'a Rc<DiskActivity>>) -> Operation<'a> {
        Operation(disk.map(Rc::as_ref).inspect(|disk| disk.started.update(|started| started + 1)))
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.0.inspect(|disk| disk.ended.update(|ended| ended + 1));
    }
}
