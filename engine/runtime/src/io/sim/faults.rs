//! The simulator's fault classes, their probabilities, and counters of injected faults.
//!
//! Each class has its own probability, so that a seed can enable a subset of the classes (swarm testing). A run with
//! every fault enabled would hide bugs that need one fault in an otherwise healthy system.

use std::fmt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use super::random::Random;

/// A predicate that returns true for the files that the simulator may corrupt. It covers both damage to stored data and
/// writes that are lost or go to the wrong place.
pub type PathFilter = Rc<dyn Fn(&Path) -> bool>;

/// The probability with which the simulator injects each kind of fault, in `0.0..=1.0`. Probabilities are per operation
/// unless stated otherwise.
#[derive(Clone)]
pub struct Faults {
    /// Probability that a disk read returns fewer blocks than requested (at least one).
    pub short_read: f64,
    /// Probability that a disk write stores fewer sectors than requested (at least one).
    pub short_write: f64,
    /// Probability that a disk operation fails with EINTR or EAGAIN, with no effect.
    pub transient: f64,
    /// Probability that a read fails with EIO.
    pub read_error: f64,
    /// Probability that a write fails with EIO. Any part of the data may still be written.
    pub write_error: f64,
    /// Probability that a flush fails with EIO. The file's unflushed writes may be lost even if a later flush succeeds.
    pub sync_error: f64,
    /// Probability that a write or flush fails with ECANCELED, with no effect.
    pub canceled: f64,
    /// Probability that growing, creating or renaming a file fails with ENOSPC even though the disk has space.
    pub no_space: f64,
    /// Probability that opening a file, or listing or flushing a directory, fails with EMFILE or ENFILE.
    pub no_descriptors: f64,
    /// Probability that a disk operation fails with ENOMEM and changes nothing.
    ///
    /// This never applies to flushes, because after a failed flush it is unknown which data is durable. To fail a flush
    /// with ENOMEM, use [`super::World::fail_operations`].
    pub no_memory: f64,
    /// Probability, per node and `Faults::PERIODIC_FAULT_INTERVAL`, that a few sectors become unreadable, either
    /// permanently or until rewritten.
    pub unreadable: f64,
    /// Probability that a disk operation takes 20 to 1000 times as long as usual.
    pub slow_disk: f64,
    /// Probability that a disk operation stalls for 1 to 10 s.
    pub stall: f64,
    /// Probability that a write and its flush succeed without the data being stored.
    pub lost_write: f64,
    /// Probability that a write goes to the wrong block, in the same or another file.
    pub misdirected_write: f64,
    /// Probability, per node and `Faults::PERIODIC_FAULT_INTERVAL`, that a stored bit flips.
    pub bit_flip: f64,
    /// Restricts corruption to matching files. `None` allows all files.
    pub corruption_filter: Option<PathFilter>,
    /// Probability that a network read or write transfers only part of its data. It is also the probability that a
    /// written buffer arrives in two pieces.
    pub chunking: f64,
    /// Probability that a network delivery takes up to [`Faults::network_delay_max`] instead of under a millisecond.
    pub network_delay: f64,
    /// The maximum latency that the `network_delay` fault injects.
    pub network_delay_max: Duration,
    /// Probability that a write resets its connection.
    pub reset: f64,
    /// Probability that an accept fails with ECONNABORTED or EMFILE.
    pub accept_error: f64,
    /// Probability, per `Faults::PERIODIC_FAULT_INTERVAL`, of a temporary one-way or two-way network partition
    /// between two nodes.
    pub partition: f64,
    /// Probability, per node and `Faults::PERIODIC_FAULT_INTERVAL`, that the wall clock jumps by up to a year in
    /// either direction.
    pub clock_jump: f64,
    /// Probability that an inter-core message is delayed by up to 1 ms.
    pub slow_mail: f64,
}

impl Faults {
    /// How often, on average, the simulator decides whether to inject timer-driven faults, such as bit flips and
    /// network partitions.
    pub(crate) const PERIODIC_FAULT_INTERVAL: Duration = Duration::from_millis(250);

    /// Returns a configuration without faults. Scheduling order and latency still vary with the seed.
    pub fn none() -> Faults {
        Faults {
            short_read: 0.0,
            short_write: 0.0,
            transient: 0.0,
            read_error: 0.0,
            write_error: 0.0,
            sync_error: 0.0,
            canceled: 0.0,
            no_space: 0.0,
            no_descriptors: 0.0,
            no_memory: 0.0,
            unreadable: 0.0,
            slow_disk: 0.0,
            stall: 0.0,
            lost_write: 0.0,
            misdirected_write: 0.0,
            bit_flip: 0.0,
            corruption_filter: None,
            chunking: 0.0,
            network_delay: 0.0,
            network_delay_max: Duration::from_millis(50),
            reset: 0.0,
            accept_error: 0.0,
            partition: 0.0,
            clock_jump: 0.0,
            slow_mail: 0.0,
        }
    }

    /// Returns random fault probabilities derived from `seed`. Each kind of fault has about a 50% chance of being
    /// enabled at all.
    ///
    /// Lost writes, misdirected writes and bit flips can be enabled only if `corruption` is true. Descriptor
    /// exhaustion, memory exhaustion and unreadable sectors are left for the caller to enable.
    pub fn swarm(seed: u64, corruption: bool) -> Faults {
        let mut random = Random::stream(seed, 0x5357_4152_4d21);
        let network_delay_max = Duration::from_millis(1 + random.below(200));
        let mut draw = |max: f64| {
            let on = random.coin();
            let rate = max * (random.below(1000) + 1) as f64 / 1000.0;
            if on { rate } else { 0.0 }
        };
        let mut faults = Faults {
            short_read: draw(0.1),
            short_write: draw(0.1),
            transient: draw(0.1),
            read_error: draw(0.001),
            write_error: draw(0.0005),
            sync_error: draw(0.002),
            canceled: draw(0.0005),
            no_space: draw(0.0005),
            no_descriptors: 0.0,
            no_memory: 0.0,
            unreadable: 0.0,
            slow_disk: draw(0.02),
            stall: draw(0.001),
            lost_write: draw(0.0005),
            misdirected_write: draw(0.0005),
            bit_flip: draw(0.05),
            corruption_filter: None,
            chunking: draw(0.5),
            network_delay: draw(0.1),
            network_delay_max,
            reset: draw(0.002),
            accept_error: draw(0.05),
            partition: draw(0.05),
            clock_jump: draw(0.02),
            slow_mail: draw(0.1),
        };
        if !corruption {
            faults.lost_write = 0.0;
            faults.misdirected_write = 0.0;
            faults.bit_flip = 0.0;
        }
        faults
    }

    pub(super) fn may_corrupt(&self, path: &Path) -> bool {
        self.corruption_filter.as_ref().is_none_or(|filter| filter(path))
    }
}

/// A kind of fault that the simulator can inject. Used to count how often each kind occurred in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(usize)]
#[allow(missing_docs)] // The variants mirror the fields of `Faults` or are self-explanatory.
pub enum FaultClass {
    ShortRead,
    ShortWrite,
    Transient,
    ReadError,
    WriteError,
    SyncError,
    SyncErrorDropped,
    Canceled,
    NoSpace,
    NoDescriptors,
    NoMemory,
    Unreadable,
    UnreadableRead,
    LostFile,
    ShortenedFile,
    Planned,
    SlowDisk,
    Stall,
    LostWrite,
    MisdirectedWrite,
    BitFlip,
    Chunking,
    NetworkDelay,
    Reset,
    AcceptError,
    Partition,
    ClockJump,
    SlowMail,
    Pause,
    Kill,
    KillInFlight,
    PowerLoss,
    LostUnsynced,
    TornSector,
    LostName,
    LostLength,
}

const CLASSES: [FaultClass; 36] = [
    FaultClass::ShortRead,
    FaultClass::ShortWrite,
    FaultClass::Transient,
    FaultClass::ReadError,
    FaultClass::WriteError,
    FaultClass::SyncError,
    FaultClass::SyncErrorDropped,
    FaultClass::Canceled,
    FaultClass::NoSpace,
    FaultClass::NoDescriptors,
    FaultClass::NoMemory,
    FaultClass::Unreadable,
    FaultClass::UnreadableRead,
    FaultClass::LostFile,
    FaultClass::ShortenedFile,
    FaultClass::Planned,
    FaultClass::SlowDisk,
    FaultClass::Stall,
    FaultClass::LostWrite,
    FaultClass::MisdirectedWrite,
    FaultClass::BitFlip,
    FaultClass::Chunking,
    FaultClass::NetworkDelay,
    FaultClass::Reset,
    FaultClass::AcceptError,
    FaultClass::Partition,
    FaultClass::ClockJump,
    FaultClass::SlowMail,
    FaultClass::Pause,
    FaultClass::Kill,
    FaultClass::KillInFlight,
    FaultClass::PowerLoss,
    FaultClass::LostUnsynced,
    FaultClass::TornSector,
    FaultClass::LostName,
    FaultClass::LostLength,
];

/// Counts how many faults of each kind the simulator has injected.
#[derive(Clone, PartialEq, Eq)]
pub struct Coverage([u64; CLASSES.len()]);

impl Default for Coverage {
    fn default() -> Coverage {
        Coverage([0; CLASSES.len()])
    }
}

impl Coverage {
    pub(super) fn add(&mut self, class: FaultClass, times: u64) {
        self.0[class as usize] += times;
    }

    /// Returns how many faults of kind `class` the simulator has injected.
    pub fn count(&self, class: FaultClass) -> u64 {
        self.0[class as usize]
    }

    /// Iterates over all kinds of fault, each with the number of times that it was injected.
    pub fn iter(&self) -> impl Iterator<Item = (FaultClass, u64)> + '_ {
        CLASSES.iter().map(|class| (*class, self.count(*class)))
    }

    /// Adds the counts of injected faults from another simulation run to these counts.
    pub fn merge(&mut self, other: &Coverage) {
        for (mine, theirs) in self.0.iter_mut().zip(other.0) {
            *mine += theirs;
        }
    }
}

impl fmt::Debug for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}
