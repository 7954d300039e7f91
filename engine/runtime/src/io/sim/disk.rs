//! A node's simulated disk. It tracks both the state that the process sees and the durable state; a flush makes them
//! equal.
//!
//! Files consist of sparse pages that record their unflushed sectors. Directory changes are queued until the directory
//! is flushed. A rename is a single change, so it is atomic. Injected corruption is recorded with one bit per sector.
//!
//! This module has no notion of time or tasks: the caller decides when an operation takes effect.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use super::faults::{Coverage, FaultClass};
use super::pages::{FileData, PAGE, SECTOR, WriteDurability};
use super::profile::{Access, DiskProfile, DiskQueue};
use super::random::Random;
use crate::io::{DirEntry, DiskSpace, Instant, OpenMode};

const ROOT: u64 = 0;
/// Extra inodes that the simulated disk may accumulate before it garbage-collects (sweeps) the unreferenced ones. A
/// sweep runs when the inode count exceeds twice the count after the previous sweep, plus this number.
const SWEEP_SLACK: usize = 64;

pub(super) type Inode = u64;
#[derive(Default)]
struct Directory {
    entries: BTreeMap<String, Inode>,
    durable: BTreeMap<String, Inode>,
}

enum Kind {
    File(FileData),
    Directory(Directory),
}

struct Node {
    kind: Kind,
    /// Index of the filesystem that contains this inode.
    filesystem: usize,
    /// Whether the inode is locked (flock). Each open file holds a clone, so the reference count shows whether the
    /// inode is open.
    lock: Rc<Cell<bool>>,
}

impl Node {
    fn new(kind: Kind, filesystem: usize) -> Node {
        Node { kind, filesystem, lock: Rc::default() }
    }
}

/// Capacity and usage of a simulated filesystem, in bytes.
struct Filesystem {
    capacity: u64,
    used: u64,
    /// `None` for a disk without limits.
    queue: Option<DiskQueue>,
}

enum DirectoryChange {
    Link { directory: Inode, name: String, inode: Inode },
    Unlink { directory: Inode, name: String },
    Rename { from: (Inode, String), to: (Inode, String), inode: Inode },
}

impl DirectoryChange {
    /// Returns the directory that must be flushed (fsync) to make this change durable. For a rename, that is the
    /// destination directory.
    fn directory(&self) -> Inode {
        match self {
            DirectoryChange::Link { directory, .. } | DirectoryChange::Unlink { directory, .. } => *directory,
            DirectoryChange::Rename { to, .. } => to.0,
        }
    }
}

/// A create, remove or rename that is not yet durable because its directory has not been flushed. Its sequence number,
/// `changed_at`, determines whether a given flush covers it.
struct PendingChange {
    changed_at: u64,
    change: DirectoryChange,
}

/// A file range that the simulator corrupted and that has not been overwritten since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptRange {
    /// The file's current path, or `None` if it has been removed.
    pub path: Option<PathBuf>,
    /// The corrupt byte range, aligned to sectors.
    pub range: Range<u64>,
}

pub(super) struct Disk {
    nodes: BTreeMap<Inode, Node>,
    next: Inode,
    pending: Vec<PendingChange>,
    /// A counter that gives each change to the simulated disk a sequence number. A flush uses it to tell which changes
    /// were made before the flush was requested.
    clock: u64,
    /// The root filesystem, followed by any mounted ones.
    filesystems: Vec<Filesystem>,
    sweep_at: usize,
    /// How long the removal of a file takes for each byte, in nanoseconds.
    pub(super) removal_ns: u64,
    /// The total size of all writes so far.
    pub(super) written_bytes: u64,
    /// The time until which the simulated disk is stalled. Newly submitted operations do not complete before then.
    pub(super) hangs_until: Instant,
    /// The mount point of the only filesystem that stalls, or `None` if all do.
    pub(super) hung_mount: Option<PathBuf>,
    /// A file that is stalled by itself, and the end of that stall.
    pub(super) hung_file: Option<(Inode, Instant)>,
    /// Number of disk operations submitted so far.
    pub(super) operations: u64,
    /// Sequence numbers of the operations that are scheduled to fail, and the errno to return.
    pub(super) planned: Option<(Range<u64>, i32)>,
    /// Paths at or below which every create, rename and remove fails, with the errno to return.
    pub(super) path_errors: Vec<(PathBuf, i32)>,
    /// The files that the simulator has corrupted since the test last took this list. A file stays listed even if its
    /// corrupt bytes are overwritten.
    pub(super) corrupted: Vec<Inode>,
    pub(super) random: Random,
    /// Number of files that the current process has open. `max_open_files` is the peak.
    pub(super) open_files: Rc<Cell<usize>>,
    pub(super) max_open_files: usize,
}

fn os_error(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

impl Disk {
    pub(super) fn new(random: Random) -> Disk {
        let root = Node::new(Kind::Directory(Directory::default()), 0);
        Disk {
            nodes: BTreeMap::from([(ROOT, root)]),
            next: ROOT + 1,
            pending: Vec::new(),
            clock: 0,
            filesystems: vec![Filesystem { capacity: 1 << 40, used: 0, queue: None }],
            sweep_at: SWEEP_SLACK,
            removal_ns: 0,
            written_bytes: 0,
            hangs_until: Instant::default(),
            hung_mount: None,
            hung_file: None,
            operations: 0,
            planned: None,
            path_errors: Vec::new(),
            corrupted: Vec::new(),
            random,
            open_files: Rc::default(),
            max_open_files: 0,
        }
    }

    /// Returns the sequence number of the latest change to the simulated disk. A flush requested now must make all
    /// changes up to this number durable.
    pub(super) fn clock(&self) -> u64 {
        self.clock
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Sets the speed of the filesystem that contains `path`, or of each filesystem. Queued operations keep their
    /// times.
    pub(super) fn set_profile(&mut self, path: Option<&Path>, profile: DiskProfile) {
        let only = path.map(|path| self.filesystem_of(self.resolve(path).expect("the path of the disk must exist")));
        for (number, filesystem) in self.filesystems.iter_mut().enumerate() {
            if only.is_none_or(|only| only == number) {
                filesystem.queue.get_or_insert(DiskQueue::new(profile)).profile = profile;
            }
        }
    }

    /// Queues an access to `inode` at `now`, and returns the nanoseconds until it ends. Returns `None` if the disk has
    /// no profile.
    pub(super) fn access_time(&mut self, now: Instant, inode: Inode, access: Access) -> Option<u64> {
        let number = self.filesystem_of(inode);
        Some(self.filesystems[number].queue.as_mut()?.submit(now, access, &mut self.random))
    }

    /// Returns true if the page with the byte before `end` has been written before.
    pub(super) fn is_written(&self, inode: Inode, end: u64) -> bool {
        self.file(inode).pages.contains_key(&(end.saturating_sub(1) / PAGE as u64))
    }

    /// Returns the extra time that removing the file takes, in nanoseconds.
    pub(super) fn removal_time(&self, path: &Path) -> u64 {
        let file = self.resolve(path).ok().filter(|inode| !self.is_directory(*inode));
        file.map_or(0, |inode| self.len(inode) * self.removal_ns)
    }

    /// Mounts a new filesystem of `capacity` bytes at `path`, creating the directory if necessary.
    pub(super) fn mount(&mut self, path: &Path, capacity: u64) {
        let mut ancestors: Vec<&Path> = path.ancestors().collect();
        ancestors.reverse();
        for dir in ancestors.iter().skip(1) {
            // The directory may already exist.
            let _ = self.create_dir(dir);
        }
        ancestors.iter().for_each(|dir| {
            self.sync_dir(dir, u64::MAX).expect("the mount point and its ancestors must be directories")
        });
        let inode = self.resolve(path).expect("the mount point is missing right after it was created");
        assert!(
            self.directory(inode).is_ok_and(|dir| dir.entries.is_empty()),
            "the mount point must be an empty directory"
        );
        self.filesystems.push(Filesystem { capacity, used: 0, queue: None });
        self.nodes.get_mut(&inode).expect("the mount point resolved to an inode that does not exist").filesystem =
            self.filesystems.len() - 1;
    }

    /// Sets the capacity of every filesystem.
    pub(super) fn set_capacity(&mut self, bytes: u64) {
        self.filesystems.iter_mut().for_each(|filesystem| filesystem.capacity = bytes);
    }

    /// Resizes the filesystem that contains `path` (all filesystems if `None`) so that only `spare` bytes are free.
    pub(super) fn fill(&mut self, path: Option<&Path>, spare: u64) {
        let only =
            path.map(|path| self.filesystem_of(self.resolve(path).expect("the path of the disk to fill must exist")));
        for (number, filesystem) in self.filesystems.iter_mut().enumerate() {
            if only.is_none_or(|only| only == number) {
                filesystem.capacity = filesystem.used + spare;
            }
        }
    }

    /// Returns true if `inode` is on the filesystem that is mounted at `mount`.
    pub(super) fn is_on(&self, inode: Inode, mount: &Path) -> bool {
        self.resolve(mount).is_ok_and(|root| self.filesystem_of(root) == self.filesystem_of(inode))
    }

    fn filesystem_of(&self, inode: Inode) -> usize {
        self.nodes[&inode].filesystem
    }

    /// Assigns the next sequence number to a disk operation. Returns the errno with which the test has scheduled that
    /// operation to fail, if any.
    pub(super) fn count_operation(&mut self) -> Option<i32> {
        let number = self.operations;
        self.operations += 1;
        self.planned.as_ref().filter(|(numbers, _)| numbers.contains(&number)).map(|(_, code)| *code)
    }

    /// Returns the errno injected for creating, renaming or removing `path`, if any.
    pub(super) fn path_errors(&self, path: &Path) -> Option<i32> {
        self.path_errors.iter().find(|(path_errors, _)| path.starts_with(path_errors)).map(|(_, code)| *code)
    }

    pub(super) fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        let number = self.filesystem_of(self.resolve(path)?);
        let Filesystem { capacity, used, .. } = self.filesystems[number];
        let bytes_available = capacity.saturating_sub(used);
        Ok(DiskSpace { id: number as u64, bytes: capacity, bytes_available, files_available: u64::MAX })
    }

    // Directory operations.

    fn directory(&self, inode: Inode) -> io::Result<&Directory> {
        match self.nodes.get(&inode).map(|node| &node.kind) {
            Some(Kind::Directory(directory)) => Ok(directory),
            Some(Kind::File(_)) => Err(os_error(libc::ENOTDIR)),
            None => Err(os_error(libc::ENOENT)),
        }
    }

    fn directory_mut(&mut self, inode: Inode) -> &mut Directory {
        match self.nodes.get_mut(&inode).map(|node| &mut node.kind) {
            Some(Kind::Directory(directory)) => directory,
            _ => unreachable!("inode {inode} was expected to be a directory, but is missing or is a file"),
        }
    }

    pub(super) fn resolve(&self, path: &Path) -> io::Result<Inode> {
        let mut inode = ROOT;
        for component in path.components() {
            if let Component::Normal(name) = component {
                let name = name.to_str().ok_or_else(|| os_error(libc::EINVAL))?;
                inode = *self.directory(inode)?.entries.get(name).ok_or_else(|| os_error(libc::ENOENT))?;
            }
        }
        Ok(inode)
    }

    fn parent(&self, path: &Path) -> io::Result<(Inode, String)> {
        let name = path.file_name().and_then(|name| name.to_str()).ok_or_else(|| os_error(libc::EINVAL))?;
        let parent = self.resolve(path.parent().unwrap_or(Path::new("/")))?;
        self.directory(parent)?;
        Ok((parent, name.to_owned()))
    }

    fn look_up(&self, directory: Inode, name: &str) -> Option<Inode> {
        self.directory(directory).ok()?.entries.get(name).copied()
    }

    fn link(&mut self, directory: Inode, name: String, kind: Kind) -> Inode {
        let inode = self.next;
        self.next += 1;
        self.nodes.insert(inode, Node::new(kind, self.filesystem_of(directory)));
        self.directory_mut(directory).entries.insert(name.clone(), inode);
        self.change(DirectoryChange::Link { directory, name, inode });
        self.sweep_if_many();
        inode
    }

    fn change(&mut self, change: DirectoryChange) {
        let changed_at = self.tick();
        self.pending.push(PendingChange { changed_at, change });
    }

    pub(super) fn is_directory(&self, inode: Inode) -> bool {
        matches!(self.nodes.get(&inode).map(|node| &node.kind), Some(Kind::Directory(_)))
    }

    /// Opens or creates a file. Returns its inode and its lock flag, which all open handles share.
    pub(super) fn open(&mut self, path: &Path, mode: OpenMode) -> io::Result<(Inode, Rc<Cell<bool>>)> {
        let (parent, name) = self.parent(path)?;
        let inode = match (self.look_up(parent, &name), mode) {
            (Some(_), OpenMode::CreateNew) => return Err(os_error(libc::EEXIST)),
            (Some(inode), _) if self.is_directory(inode) => return Err(os_error(libc::EISDIR)),
            (Some(inode), _) => inode,
            (None, OpenMode::Create | OpenMode::CreateNew) => self.link(parent, name, Kind::File(FileData::default())),
            (None, _) => return Err(os_error(libc::ENOENT)),
        };
        Ok((inode, self.nodes[&inode].lock.clone()))
    }

    pub(super) fn create_dir(&mut self, path: &Path) -> io::Result<()> {
        let (parent, name) = self.parent(path)?;
        if self.look_up(parent, &name).is_some() {
            return Err(os_error(libc::EEXIST));
        }
        self.link(parent, name, Kind::Directory(Directory::default()));
        Ok(())
    }

    pub(super) fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let entries = &self.directory(self.resolve(path)?)?.entries;
        let entry =
            |(name, inode): (&String, &Inode)| DirEntry { name: name.clone(), is_dir: self.is_directory(*inode) };
        Ok(entries.iter().map(entry).collect())
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let from = self.parent(from)?;
        let to = self.parent(to)?;
        let inode = self.look_up(from.0, &from.1).ok_or_else(|| os_error(libc::ENOENT))?;
        if self.filesystem_of(inode) != self.filesystem_of(to.0) {
            return Err(os_error(libc::EXDEV));
        }
        if let Some(replaced) = self.look_up(to.0, &to.1) {
            if replaced == inode {
                return Ok(());
            }
            match (self.is_directory(inode), self.is_directory(replaced)) {
                (false, true) => return Err(os_error(libc::EISDIR)),
                (true, false) => return Err(os_error(libc::ENOTDIR)),
                (true, true) if !self.directory(replaced)?.entries.is_empty() => return Err(os_error(libc::ENOTEMPTY)),
                _ => self.release_space(replaced),
            }
        }
        self.directory_mut(from.0).entries.remove(&from.1);
        self.directory_mut(to.0).entries.insert(to.1.clone(), inode);
        self.change(DirectoryChange::Rename { from, to, inode });
        Ok(())
    }

    pub(super) fn remove(&mut self, path: &Path, directory: bool) -> io::Result<()> {
        let (parent, name) = self.parent(path)?;
        let inode = self.look_up(parent, &name).ok_or_else(|| os_error(libc::ENOENT))?;
        match &self.nodes[&inode].kind {
            Kind::File(_) if directory => return Err(os_error(libc::ENOTDIR)),
            Kind::Directory(_) if !directory => return Err(os_error(libc::EISDIR)),
            Kind::Directory(removed) if !removed.entries.is_empty() => return Err(os_error(libc::ENOTEMPTY)),
            _ => {}
        }
        self.release_space(inode);
        self.directory_mut(parent).entries.remove(&name);
        self.change(DirectoryChange::Unlink { directory: parent, name });
        Ok(())
    }

    /// Simulates an fsync of a directory. Changes to the disk are numbered in order, and the directory's changes up to
    /// number `limit` become durable.
    pub(super) fn sync_dir(&mut self, path: &Path, limit: u64) -> io::Result<()> {
        let directory = self.resolve(path)?;
        self.directory(directory)?;
        let (synced, pending): (Vec<_>, Vec<_>) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|pending| pending.changed_at <= limit && pending.change.directory() == directory);
        self.pending = pending;
        for PendingChange { change, .. } in synced {
            // The file cannot come back under its old name once its new one is durable.
            if let DirectoryChange::Rename { from, inode, .. } = &change {
                let old = |p: &PendingChange| matches!(&p.change, DirectoryChange::Link { directory, name, inode: linked } if linked == inode && *directory == from.0 && *name == from.1);
                self.pending.retain(|pending| !old(pending));
            }
            self.make_durable(change);
        }
        self.sweep_if_many();
        Ok(())
    }

    fn make_durable(&mut self, change: DirectoryChange) {
        match change {
            DirectoryChange::Link { directory, name, inode } => {
                self.update_durable_entries(directory, |names| names.insert(name, inode));
            }
            DirectoryChange::Unlink { directory, name } => {
                self.update_durable_entries(directory, |names| names.remove(&name))
            }
            DirectoryChange::Rename { from, to, inode } => {
                self.update_durable_entries(from.0, |names| {
                    (names.get(&from.1) == Some(&inode)).then(|| names.remove(&from.1)).flatten()
                });
                self.update_durable_entries(to.0, |names| names.insert(to.1, inode));
            }
        }
    }

    /// Applies `change` to the durable version of a directory's entries, which is the version that survives a power
    /// loss. Does nothing if the directory no longer exists.
    fn update_durable_entries(
        &mut self,
        directory: Inode,
        change: impl FnOnce(&mut BTreeMap<String, Inode>) -> Option<Inode>,
    ) {
        if let Some(Node { kind: Kind::Directory(directory), .. }) = self.nodes.get_mut(&directory) {
            change(&mut directory.durable);
        }
    }

    fn sweep_if_many(&mut self) {
        if self.nodes.len() > self.sweep_at {
            self.sweep();
            self.sweep_at = 2 * self.nodes.len() + SWEEP_SLACK;
        }
    }

    /// Frees the inodes of the simulated disk that are no longer reachable. An inode is kept if it is open, if a
    /// directory lists it, or if a directory could list it again after a power loss.
    fn sweep(&mut self) {
        let mut live = BTreeSet::from([ROOT]);
        for node in self.nodes.values() {
            if let Kind::Directory(directory) = &node.kind {
                live.extend(directory.entries.values());
                live.extend(directory.durable.values());
            }
        }
        for pending in &self.pending {
            if let DirectoryChange::Link { inode, .. } | DirectoryChange::Rename { inode, .. } = &pending.change {
                live.insert(*inode);
            }
        }
        self.nodes.retain(|inode, node| live.contains(inode) || Rc::strong_count(&node.lock) > 1);
    }

    // File contents.

    fn file(&self, inode: Inode) -> &FileData {
        match self.nodes.get(&inode).map(|node| &node.kind) {
            Some(Kind::File(file)) => file,
            _ => unreachable!("inode {inode} of an open file is missing or is a directory"),
        }
    }

    fn file_mut(&mut self, inode: Inode) -> &mut FileData {
        match self.nodes.get_mut(&inode).map(|node| &mut node.kind) {
            Some(Kind::File(file)) => file,
            _ => unreachable!("inode {inode} of an open file is missing or is a directory"),
        }
    }

    fn release_space(&mut self, inode: Inode) {
        if !self.is_directory(inode) {
            let freed = std::mem::take(&mut self.file_mut(inode).allocated);
            self.filesystem_mut(inode).used -= freed;
        }
    }

    fn filesystem_mut(&mut self, inode: Inode) -> &mut Filesystem {
        let number = self.filesystem_of(inode);
        &mut self.filesystems[number]
    }

    /// Returns true if growing the file to `end` bytes would exceed its filesystem's capacity.
    pub(super) fn exceeds_capacity(&self, inode: Inode, end: u64) -> bool {
        let more = end.next_multiple_of(PAGE as u64).saturating_sub(self.file(inode).allocated);
        let filesystem = &self.filesystems[self.filesystem_of(inode)];
        more > 0 && filesystem.used + more > filesystem.capacity
    }

    /// Returns true if the file's filesystem has no free space.
    pub(super) fn is_full(&self, inode: Inode) -> bool {
        let filesystem = &self.filesystems[self.filesystem_of(inode)];
        filesystem.used >= filesystem.capacity
    }

    /// Returns true if any directory has an entry for `inode`.
    pub(super) fn is_linked(&self, inode: Inode) -> bool {
        self.nodes.values().any(|node| match &node.kind {
            Kind::Directory(directory) => directory.entries.values().any(|named| *named == inode),
            _ => false,
        })
    }

    pub(super) fn unshared_len(&self, path: &Path) -> Option<u64> {
        let inode = self.resolve(path).ok().filter(|inode| !self.is_directory(*inode))?;
        let directories = self.nodes.values().filter_map(|node| match &node.kind {
            Kind::Directory(directory) => Some(directory),
            Kind::File(_) => None,
        });
        let names = directories.flat_map(|directory| directory.entries.values()).filter(|named| **named == inode);
        (names.count() == 1).then(|| self.len(inode))
    }

    pub(super) fn hard_link(&mut self, existing: &Path, new: &Path) -> io::Result<()> {
        let (inode, (directory, name)) = (self.resolve(existing)?, self.parent(new)?);
        self.directory_mut(directory).entries.insert(name.clone(), inode);
        self.make_durable(DirectoryChange::Link { directory, name, inode });
        Ok(())
    }

    pub(super) fn grows(&self, inode: Inode, end: u64) -> bool {
        end > self.file(inode).allocated
    }

    fn charge(&mut self, inode: Inode, end: u64) {
        let end = end.next_multiple_of(PAGE as u64);
        let file = self.file_mut(inode);
        let more = end.saturating_sub(file.allocated);
        file.allocated += more;
        self.filesystem_mut(inode).used += more;
    }

    pub(super) fn len(&self, inode: Inode) -> u64 {
        self.file(inode).len
    }

    pub(super) fn read(&self, inode: Inode, position: u64, target: &mut [u8]) -> usize {
        let file = self.file(inode);
        let len = file.len.saturating_sub(position).min(target.len() as u64) as usize;
        let first = position / PAGE as u64;
        for (index, target) in target[..len].chunks_mut(PAGE).enumerate() {
            match file.pages.get(&(first + index as u64)).and_then(|page| page.current.as_ref()) {
                Some(content) => target.copy_from_slice(&content[..target.len()]),
                None => target.fill(0),
            }
        }
        len
    }

    /// Writes whole sectors. The caller has checked for space.
    pub(super) fn write(&mut self, inode: Inode, position: u64, bytes: &[u8], durability: WriteDurability) {
        self.store(inode, position, bytes, durability, false);
        self.extend_to(inode, position + bytes.len() as u64);
        if durability == WriteDurability::Durable {
            self.file_mut(inode).commit_len();
        }
    }

    /// Like [`Disk::write`], but writes only a random subset of the sectors.
    pub(super) fn write_torn(&mut self, inode: Inode, position: u64, bytes: &[u8]) {
        for (index, sector) in bytes.chunks(SECTOR).enumerate() {
            if self.random.coin() {
                self.write(inode, position + (index * SECTOR) as u64, sector, WriteDurability::Cached);
            }
        }
    }

    /// Simulates a lost write: the old contents remain and are recorded as corrupt.
    pub(super) fn lose_write(&mut self, inode: Inode, position: u64, len: usize, durability: WriteDurability) {
        self.mark_corrupt(inode, position..position + len as u64);
        self.extend_to(inode, position + len as u64);
        if durability == WriteDurability::Durable {
            self.file_mut(inode).commit_len();
        }
    }

    /// Simulates a write that the disk sends to the wrong place: stores `bytes` at `position` and records them as
    /// corrupt. The file's length is unchanged.
    pub(super) fn misdirect(&mut self, inode: Inode, position: u64, bytes: &[u8]) {
        self.corrupted.push(inode);
        self.store(inode, position, bytes, WriteDurability::Durable, true);
    }

    fn store(
        &mut self,
        inode: Inode,
        mut position: u64,
        mut bytes: &[u8],
        durability: WriteDurability,
        corruption: bool,
    ) {
        let now = self.tick();
        let file = self.file_mut(inode);
        while !bytes.is_empty() {
            let within = position as usize % PAGE;
            let (piece, rest) = bytes.split_at(bytes.len().min(PAGE - within));
            file.store_in_page(position / PAGE as u64, within, piece, durability, corruption, now);
            position += piece.len() as u64;
            bytes = rest;
        }
    }

    fn extend_to(&mut self, inode: Inode, end: u64) {
        self.charge(inode, end);
        let file = self.file_mut(inode);
        file.len = file.len.max(end);
    }

    pub(super) fn allocate(&mut self, inode: Inode, end: u64) {
        self.tick();
        self.extend_to(inode, end);
    }

    pub(super) fn truncate(&mut self, inode: Inode, len: u64) {
        let now = self.tick();
        let file = self.file_mut(inode);
        file.truncate(len, now);
        let kept = len.next_multiple_of(PAGE as u64);
        let freed = file.allocated.saturating_sub(kept);
        file.allocated -= freed;
        self.filesystem_mut(inode).used -= freed;
    }

    /// Simulates an fsync of a file. Changes to the disk are numbered in order, and the file's writes up to number
    /// `limit` become durable.
    pub(super) fn sync(&mut self, inode: Inode, limit: u64) {
        let file = self.file_mut(inode);
        let pages = &mut file.pages;
        file.dirty.retain(|index| {
            let page = pages.get_mut(index).expect("every page in the dirty set must exist");
            if page.dirtied <= limit {
                page.flush();
            }
            page.dirty != 0
        });
        file.commit_len();
    }

    /// Simulates a failed flush, and returns the number of pages whose writes are lost. Each dirty page that should
    /// have been flushed gets one of these outcomes at random:
    /// - It reverts to its old contents immediately.
    /// - It reverts at the next power failure, even if later flushes succeed.
    /// - It stays dirty and can still be flushed.
    pub(super) fn fail_sync(&mut self, inode: Inode, limit: u64) -> u64 {
        let Disk { nodes, random, .. } = self;
        let Some(Kind::File(file)) = nodes.get_mut(&inode).map(|node| &mut node.kind) else { return 0 };
        let pages = &mut file.pages;
        let mut lost = 0;
        file.dirty.retain(|index| {
            let page = pages.get_mut(index).expect("every page in the dirty set must exist");
            if page.dirtied <= limit {
                match random.below(3) {
                    0 => page.revert(page.dirty),
                    1 => page.unflushable |= page.dirty,
                    _ => return true,
                }
                lost += 1;
            }
            page.dirty != 0
        });
        lost
    }

    // Crashes and corruption.

    /// Simulates a power failure. Each unflushed sector, directory change and file length is independently kept or
    /// lost; with `total`, all are lost. The process must already have exited.
    pub(super) fn lose_power(&mut self, total: bool, coverage: &mut Coverage) {
        self.lose_directory_changes(total, coverage);
        let Disk { nodes, random, filesystems, .. } = self;
        filesystems.iter_mut().for_each(|filesystem| filesystem.used = 0);
        // Some crashes lose all unflushed data and some lose none; most lose a part.
        let survival = if total { None } else { Some([0.0, 0.5, 0.5, 0.9, 1.0][random.below(5) as usize]) };
        for node in nodes.values_mut() {
            if let Kind::File(file) = &mut node.kind {
                file.lose_power(survival, random, coverage);
                filesystems[node.filesystem].used += file.allocated;
            }
        }
    }

    /// Releases all open files and file locks of a simulated process that has exited. Any of its file handles that have
    /// not been dropped yet no longer hold a lock.
    pub(super) fn release_files(&mut self) {
        self.open_files = Rc::default();
        self.nodes.values_mut().for_each(|node| node.lock = Rc::default());
    }

    pub(super) fn lock_of(&self, inode: Inode) -> Option<Rc<Cell<bool>>> {
        self.nodes.get(&inode).map(|node| node.lock.clone())
    }

    fn lose_directory_changes(&mut self, total: bool, coverage: &mut Coverage) {
        let pending = std::mem::take(&mut self.pending);
        // A journaling file system keeps a prefix of its changes; POSIX does not guarantee this.
        let in_order = self.random.coin();
        let kept = self.random.between(0, pending.len() as u64) as usize;
        for (index, PendingChange { change, .. }) in pending.into_iter().enumerate() {
            let survives = !total && if in_order { index < kept } else { self.random.coin() };
            if survives {
                self.make_durable(change);
            } else {
                coverage.add(FaultClass::LostName, 1);
            }
        }
        let mut live = BTreeSet::new();
        self.restore_directory(ROOT, &mut live);
        self.nodes.retain(|inode, _| live.contains(inode));
    }

    /// Rolls a directory tree back to its durable entries after a simulated power loss. A file that appears in several
    /// directories is kept in only one. `live` collects the inodes that remain.
    fn restore_directory(&mut self, inode: Inode, live: &mut BTreeSet<Inode>) {
        live.insert(inode);
        let mut names = self.directory_mut(inode).durable.clone();
        names.retain(|_, child| self.nodes.contains_key(child) && !live.contains(child));
        for child in names.values() {
            if self.is_directory(*child) {
                self.restore_directory(*child, live);
            } else {
                live.insert(*child);
            }
        }
        let directory = self.directory_mut(inode);
        directory.entries = names.clone();
        directory.durable = names;
    }

    /// Flips a random bit in a flushed page. Returns the position of the affected sector, or `None` if there is no such
    /// page.
    pub(super) fn flip_bit(&mut self, inode: Inode) -> Option<u64> {
        let Disk { nodes, random, .. } = self;
        let Some(Kind::File(file)) = nodes.get_mut(&inode).map(|node| &mut node.kind) else { return None };
        let clean: Vec<u64> = file
            .pages
            .iter()
            .filter(|(_, page)| page.dirty == 0 && page.current.is_some())
            .map(|(index, _)| *index)
            .collect();
        if clean.is_empty() {
            return None;
        }
        let index = clean[random.below(clean.len() as u64) as usize];
        let valid = (file.len - index * PAGE as u64).min(PAGE as u64);
        let byte = random.below(valid) as usize;
        let page = file.pages.get_mut(&index).expect("the page chosen for a bit flip must exist");
        let content = page.current.as_mut().expect("the page chosen for a bit flip must have content");
        content[byte] ^= 1 << random.below(8);
        page.corruption |= 1 << (byte / SECTOR);
        self.corrupted.push(inode);
        Some(index * PAGE as u64 + (byte / SECTOR * SECTOR) as u64)
    }

    /// Returns true if the range contains an unreadable sector.
    pub(super) fn is_unreadable(&self, inode: Inode, position: u64, len: usize) -> bool {
        self.file(inode).is_unreadable(position, len)
    }

    /// Returns true if a write to this byte range must fail because it contains a permanently bad sector. Otherwise it
    /// also repairs the range's unreadable sectors, as overwriting them would.
    pub(super) fn is_unwritable(&mut self, inode: Inode, position: u64, len: usize) -> bool {
        self.file_mut(inode).is_unwritable(position, len)
    }

    /// Makes sectors unreadable, either permanently or until they are rewritten, and records them as corrupt.
    pub(super) fn make_unreadable(&mut self, inode: Inode, range: Range<u64>, permanent: bool) {
        self.mark_corrupt(inode, range.clone());
        let sectors = range.start / SECTOR as u64..range.end.div_ceil(SECTOR as u64);
        self.file_mut(inode).unreadable.extend(sectors.map(|sector| (sector, permanent)));
    }

    /// Makes up to eight consecutive sectors at a random position in the file unreadable. Returns the byte position of
    /// the first, or `None` if the file has no whole durable sector.
    pub(super) fn make_random_sectors_unreadable(&mut self, inode: Inode) -> Option<u64> {
        let sectors = self.file(inode).durable_len.min(self.file(inode).len) / SECTOR as u64;
        if sectors == 0 {
            return None;
        }
        let first = self.random.below(sectors);
        let end = (first + self.random.between(1, 8)).min(sectors);
        let permanent = self.random.coin();
        self.make_unreadable(inode, first * SECTOR as u64..end * SECTOR as u64, permanent);
        Some(first * SECTOR as u64)
    }

    /// Durably removes a file, as a filesystem repair might.
    pub(super) fn lose_file(&mut self, path: &Path) -> io::Result<()> {
        self.remove(path, false)?;
        self.sync_dir(path.parent().unwrap_or(Path::new("/")), u64::MAX)
    }

    /// Durably creates or replaces a file, including its parent directories.
    pub(super) fn put_file(&mut self, path: &Path, content: &[u8]) {
        let mut ancestors: Vec<&Path> = path.ancestors().skip(1).collect();
        ancestors.reverse();
        for dir in ancestors.iter().skip(1) {
            // The directory may already exist.
            let _ = self.create_dir(dir);
        }
        let (inode, _) = self
            .open(path, OpenMode::Create)
            .expect("cannot create the simulated file after creating its parent directories");
        self.truncate(inode, 0);
        let mut sectors = content.to_vec();
        sectors.resize(content.len().next_multiple_of(SECTOR), 0);
        self.write(inode, 0, &sectors, WriteDurability::Durable);
        self.truncate(inode, content.len() as u64);
        self.sync(inode, u64::MAX);
        ancestors
            .iter()
            .for_each(|dir| self.sync_dir(dir, u64::MAX).expect("the file's ancestors must be directories"));
    }

    /// Durably truncates a file to `len` bytes.
    pub(super) fn shorten_file(&mut self, path: &Path, len: u64) -> io::Result<()> {
        let inode = self.resolve(path)?;
        self.truncate(inode, len);
        self.sync(inode, u64::MAX);
        Ok(())
    }

    fn mark_corrupt(&mut self, inode: Inode, range: Range<u64>) {
        self.corrupted.push(inode);
        let file = self.file_mut(inode);
        for sector in range.start / SECTOR as u64..range.end.div_ceil(SECTOR as u64) {
            let per_page = (PAGE / SECTOR) as u64;
            let page = file.pages.entry(sector / per_page).or_default();
            page.corruption |= 1 << (sector % per_page);
            page.durable_corruption |= 1 << (sector % per_page);
        }
    }

    /// All files with their paths and lengths.
    pub(super) fn files(&self) -> Vec<(Inode, PathBuf, u64)> {
        let mut found = Vec::new();
        self.collect_files(ROOT, Path::new("/"), &mut found);
        found
    }

    /// Returns the file's current path, or `None` if it has been removed.
    pub(super) fn path_of(&self, inode: Inode) -> Option<PathBuf> {
        self.files().into_iter().find_map(|(found, path, _)| (found == inode).then_some(path))
    }

    fn collect_files(&self, inode: Inode, path: &Path, found: &mut Vec<(Inode, PathBuf, u64)>) {
        match &self.nodes[&inode].kind {
            Kind::File(file) => found.push((inode, path.to_owned(), file.len)),
            Kind::Directory(directory) => {
                for (name, child) in &directory.entries {
                    self.collect_files(*child, &path.join(name), found);
                }
            }
        }
    }

    /// Returns the file's corrupt ranges that overlap `range`, with adjacent ranges merged.
    pub(super) fn corrupt_ranges(&self, inode: Inode, range: Range<u64>) -> Vec<Range<u64>> {
        let mut found: Vec<Range<u64>> = Vec::new();
        let Some(Node { kind: Kind::File(file), .. }) = self.nodes.get(&inode) else { return found };
        if range.is_empty() {
            return found;
        }
        for (index, page) in file.pages.range(range.start / PAGE as u64..range.end.div_ceil(PAGE as u64)) {
            for sector in (0..PAGE / SECTOR).filter(|sector| page.corruption & (1 << sector) != 0) {
                let start = index * PAGE as u64 + (sector * SECTOR) as u64;
                let end = start + SECTOR as u64;
                match found.last_mut() {
                    _ if end <= range.start || start >= range.end => {}
                    Some(last) if last.end == start => last.end = end,
                    _ => found.push(start..end),
                }
            }
        }
        found
    }

    /// Returns all corrupt ranges on the disk. Files that are removed but still open have no path.
    pub(super) fn all_corrupt_ranges(&self) -> Vec<CorruptRange> {
        let paths: BTreeMap<Inode, PathBuf> = self.files().into_iter().map(|(inode, path, _)| (inode, path)).collect();
        let of_file = |inode: &Inode| {
            let path = paths.get(inode).cloned();
            self.corrupt_ranges(*inode, 0..u64::MAX - PAGE as u64)
                .into_iter()
                .map(move |range| CorruptRange { path: path.clone(), range })
        };
        self.nodes.keys().flat_map(of_file).collect()
    }
}
