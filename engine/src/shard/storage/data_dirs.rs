//! The data directories that a shard's partitions are spread over.
//!
//! A partition stays where its directory is, whatever disks there are. A new one goes where there is most room for each that is
//! there already. How much of each producers may fill is dealt out by `disk_quota.rs`.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::max_disk::MaxDisk;
use crate::io::Io;
use crate::limits::full_below;
use crate::shard::message::{DirRoom, DirUse};

/// Where a start has found a partition's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Found {
    /// The number of the data directory.
    pub data_dir: usize,
    /// Whether it has not the partition's usual name there.
    pub is_other: bool,
}

struct DataDir {
    path: PathBuf,
    /// Partitions of this shard.
    partitions: Cell<usize>,
    free_bytes: Cell<u64>,
    /// The bytes that producers may still fill here.
    room: Cell<u64>,
    /// How much a batch needs that waits for more.
    wanted: Cell<u64>,
    /// Whether one has waited for room in vain since there was some.
    is_short: Cell<bool>,
    /// Whether there is no room, nor is any to come.
    is_full: Cell<bool>,
}

/// All of them, in the order in which the operator names them.
pub(crate) struct DataDirs {
    all: Vec<Rc<DataDir>>,
    /// So many, the first ones, are not to be emptied.
    lasting: usize,
    /// Where this shard begins, so that the first partitions of all shards do not meet.
    first: usize,
}

/// A partition's place in one of them.
pub(crate) struct Home {
    number: usize,
    dir: Rc<DataDir>,
}

impl Home {
    /// The number of the data directory.
    pub(crate) fn number(&self) -> usize {
        self.number
    }

    /// Its path.
    pub(crate) fn path(&self) -> &Path {
        &self.dir.path
    }

    /// Whether it takes no more batches until something goes.
    pub(crate) fn is_full(&self) -> bool {
        self.dir.is_full.get()
    }

    /// Whether a batch of that size fits into what producers may fill.
    pub(crate) fn has_room(&self, size: usize) -> bool {
        self.dir.room.get() >= size as u64
    }

    /// Whether one has waited for room in vain since there was some. Then a batch of that size need not, but is to be known of.
    pub(crate) fn is_short_of(&self, size: usize) -> bool {
        self.want_room(size);
        self.dir.is_short.get()
    }

    /// One has waited for room in vain.
    pub(crate) fn note_short(&self) {
        self.dir.is_short.set(true);
    }

    /// A batch of that size waits for room. Others may wait for less, or take what comes: who still waits says so again.
    pub(crate) fn want_room(&self, size: usize) {
        self.dir.wanted.update(|wanted| wanted.max(size as u64));
    }

    /// A batch of that size has been appended.
    pub(crate) fn fill(&self, size: usize) {
        self.dir.room.update(|room| room.checked_sub(size as u64).expect("a batch has its room"));
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        let partitions = self.dir.partitions.get();
        self.dir.partitions.set(partitions.checked_sub(1).expect("each partition was counted"));
    }
}

impl DataDirs {
    /// Those at these paths, of which nobody knows yet how full they are.
    pub(crate) fn new(paths: &[PathBuf], lasting: usize, shard: usize) -> DataDirs {
        let dir = |path: &PathBuf| DataDir {
            path: path.clone(),
            partitions: Cell::default(),
            free_bytes: Cell::new(1),
            room: Cell::default(),
            wanted: Cell::default(),
            is_short: Cell::default(),
            is_full: Cell::default(),
        };
        DataDirs { all: paths.iter().map(|path| Rc::new(dir(path))).collect(), lasting, first: shard % lasting }
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// The numbers of all.
    pub(super) fn numbers(&self) -> Vec<usize> {
        (0..self.len()).collect()
    }

    /// Whether the one with that number is not to be emptied.
    pub(crate) fn lasts(&self, number: usize) -> bool {
        number < self.lasting
    }

    /// The path of the one with that number.
    pub(crate) fn path(&self, number: usize) -> &Path {
        &self.all[number].path
    }

    /// A partition is there.
    pub(crate) fn home(&self, number: usize) -> Home {
        let dir = self.all[number].clone();
        dir.partitions.set(dir.partitions.get() + 1);
        Home { number, dir }
    }

    /// Where a new partition goes.
    pub(crate) fn roomiest(&self) -> Home {
        let crowd = |number: usize| {
            let dir = &self.all[number];
            (dir.partitions.get() + 1) as f64 / dir.free_bytes.get().max(1) as f64
        };
        let in_turn = (0..self.lasting).map(|at| (self.first + at) % self.lasting);
        let roomiest = in_turn.min_by(|one, other| crowd(*one).total_cmp(&crowd(*other)));
        self.home(roomiest.expect("there is a data directory"))
    }

    /// Where a partition of that size goes whose disk is to be emptied: as a new one, unless it might not fit there. Its bytes
    /// count as taken until the next look.
    pub(crate) fn roomiest_for(&self, bytes: u64) -> Home {
        let free = |number: &usize| self.all[*number].free_bytes.get();
        let mut home = self.roomiest();
        if free(&home.number) < bytes + full_below(u64::MAX) {
            home = self.home((0..self.lasting).max_by_key(free).expect("there is a data directory"));
        }
        home.dir.free_bytes.update(|free| free.saturating_sub(bytes));
        home
    }

    /// Whether a partition of that size fits there, and nothing has to go for it.
    ///
    /// # Errors
    /// The lack of room.
    pub(crate) async fn check_room(
        &self,
        io: &Io,
        number: usize,
        bytes: u64,
        bound: Option<MaxDisk>,
    ) -> io::Result<()> {
        let space = io.disk_space(self.path(number)).await?;
        let used = space.bytes.saturating_sub(space.bytes_available);
        let most = bound.map_or(space.bytes, |bound| bound.low_water_of(space.bytes));
        let room = most.saturating_sub(used).min(space.bytes_available);
        match room >= bytes + full_below(space.bytes) {
            true => Ok(()),
            false => Err(io::Error::from_raw_os_error(libc::ENOSPC)),
        }
    }

    /// Looks how much room there is for new partitions.
    pub(crate) async fn look(&self, io: &Io) {
        for dir in &self.all {
            if let Ok(space) = io.disk_space(&dir.path).await {
                dir.free_bytes.set(space.bytes_available);
            }
        }
    }

    /// What producers may still fill, after half of it is given back, and what batches wait for.
    pub(super) fn give_room_back(&self) -> Vec<DirUse> {
        let of_dir = |dir: &Rc<DataDir>| {
            dir.room.update(|room| room / 2);
            DirUse { room: dir.room.get(), wanted: dir.wanted.take(), ..DirUse::default() }
        };
        self.all.iter().map(of_dir).collect()
    }

    /// There is more room in each; whether one has run full.
    pub(super) fn take_room(&self, rooms: &[DirRoom]) -> bool {
        assert_eq!(rooms.len(), self.all.len(), "a quota grant must cover every data directory");
        let mut has_run_full = false;
        for (dir, DirRoom { more, is_full, free_bytes }) in self.all.iter().zip(rooms) {
            dir.room.update(|room| room + more);
            dir.is_short.update(|is_short| is_short && *more == 0);
            free_bytes.iter().for_each(|free_bytes| dir.free_bytes.set(*free_bytes));
            has_run_full |= !dir.is_full.replace(*is_full) && *is_full;
        }
        has_run_full
    }

    /// Whether none of them takes batches.
    pub(crate) fn are_full(&self) -> bool {
        self.all.iter().all(|dir| dir.is_full.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_partitions_are_spread_by_the_room_that_there_is() {
        let dirs = DataDirs::new(&["/a".into(), "/b".into(), "/c".into(), "/to-be-emptied".into()], 3, 4);
        let spread = |count: usize| {
            let homes: Vec<Home> = (0..count).map(|_| dirs.roomiest()).collect();
            let at = |number| homes.iter().filter(|home| home.number() == number).count();
            ([at(0), at(1), at(2)], homes[0].number())
        };
        assert_eq!(spread(9), ([3, 3, 3], 1), "the second shard of three begins with the second one");
        assert_eq!(spread(1).0.iter().sum::<usize>(), 1, "those that are gone do not count");
        dirs.all.iter().zip([4, 1, 0]).for_each(|(dir, free)| dir.free_bytes.set(free * 1_000));
        assert_eq!(spread(10), ([8, 2, 0], 0));
    }

    #[test]
    fn a_partition_whose_disk_is_emptied_goes_where_it_fits() {
        let dirs = DataDirs::new(&["/a".into(), "/b".into(), "/to-be-emptied".into()], 2, 0);
        dirs.all.iter().zip([30, 13]).for_each(|(dir, free)| dir.free_bytes.set(free << 30));
        let _crowd: Vec<Home> = (0..9).map(|_| dirs.home(0)).collect();
        assert_eq!([16, 10, 10].map(|size| dirs.roomiest_for(size << 30).number()), [0, 1, 0]);
    }
}
